//! Records as JSON: one whole record, or a partition's records from an offset, from a time or from its end.

use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::records::Record;
use serde_json::{Value, json};

use crate::api::{ApiError, Result, Session};
use crate::request::Request;
use crate::schema::{self, Decoder};
use crate::search::{self, FETCH_BYTES, Filter, LogReader, RECORDS_MAX, ReadError, TopicSource};
use crate::topics::require_topic;
use crate::{offsets, share_groups};

/// In a list, a key, a value and all headers together are each cut after this many bytes.
pub const PREVIEW_BYTES: usize = 16 << 10;
/// The same limit for a single record. Brokers accept records of 1 MiB by default.
const WHOLE_BYTES: usize = 16 << 20;
/// Each header counts as this much in addition to its content, which bounds their number.
const HEADER_BYTES: usize = 128;
const READ_TIME: Duration = Duration::from_secs(5);

pub fn read_one(session: &mut Session, topic: &str, partition: &str, offset: &str) -> Result<Value> {
    let (Ok(partition), Ok(offset @ 0..)) = (partition.parse::<i32>(), offset.parse::<i64>()) else {
        return Err(ApiError::invalid("the partition and the offset must be numbers"));
    };
    require_topic(&mut session.client, topic)?;
    let missing = || ApiError::not_found(format!("{topic}-{partition} has no record at offset {offset}"));
    if offset >= offset_at(session, topic, partition, LATEST)? {
        return Err(missing());
    }
    let (mut decoder, mut found) = (Decoder::new(session.shared.registry.as_ref()), None);
    let mut reader = LogReader::new(TopicSource { client: &mut session.client, topic }, &session.shared.budget);
    reader.read(partition, offset, offset..offset + 1, 1, |record| {
        found.insert(record_json(partition, record, WHOLE_BYTES, &mut decoder)).1
    })?;
    found.map(|(json, _)| json).ok_or_else(missing)
}

pub fn read(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    let partitions: Vec<i32> = require_topic(&mut session.client, topic)?.partitions.keys().copied().collect();
    let named = request.number::<i32>("partition");
    let partition = named.unwrap_or_else(|| first_with_records(session, topic, &partitions));
    let limit = request.number("limit").unwrap_or(50).clamp(1, RECORDS_MAX);
    let (text, offset, time) = (request.text("q"), request.number::<i64>("offset"), request.number::<i64>("time"));
    let (start, end) = (offset_at(session, topic, partition, EARLIEST)?, offset_at(session, topic, partition, LATEST)?);
    let from = match (offset, time) {
        (Some(offset), _) => offset,
        // The offset is -1 if no record is at or after that time.
        (None, Some(time)) => Some(offset_at(session, topic, partition, time)?).filter(|at| *at >= 0).unwrap_or(end),
        (None, None) if text.is_some() => start,
        (None, None) => end - limit as i64,
    };
    let from = from.min(end).max(start);
    let (found, next) = if text.is_some() && named.is_none() && offset.is_none() {
        let filter = Filter::containing(text, time.map(|ms| ms.max(0)));
        let (mut found, is_complete) = search::everywhere(session, topic, filter, (limit, READ_TIME))?;
        found.reverse();
        (found, if is_complete { end } else { from })
    } else {
        read_forwards(session, (topic, partition), from..end, Filter::containing(text, None), limit)?
    };
    Ok(json!({ "partition": partition, "start": start, "end": end, "from": from, "next": next, "records": found }))
}

/// Returns the matches, and the offset at which to continue.
fn read_forwards(
    session: &mut Session,
    (topic, partition): (&str, i32),
    offsets: std::ops::Range<i64>,
    mut filter: Filter,
    limit: usize,
) -> Result<(Vec<Value>, i64)> {
    let mut decoder = Decoder::new(session.shared.registry.as_ref());
    let mut reader = LogReader::new(TopicSource { client: &mut session.client, topic }, &session.shared.budget);
    let (mut found, mut next, deadline) = (Vec::new(), offsets.start, Instant::now() + READ_TIME);
    while found.len() < limit && next < offsets.end && Instant::now() < deadline {
        let read = reader.read(partition, next, next..offsets.end, FETCH_BYTES, |record| {
            let spent = decoder.spent;
            if found.len() < limit && filter.matches(record, &mut decoder) == Ok(true) {
                found.push(record_json(partition, record, PREVIEW_BYTES, &mut decoder).0);
                next = record.offset + 1;
            }
            decoder.spent - spent
        });
        match read {
            Ok(_) if found.len() == limit => {}
            Ok(progress) => next = progress.next_offset.min(offsets.end),
            Err(ReadError::Deleted { start }) => next = start,
            Err(ReadError::Throttled) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok((found, next))
}

fn offset_at(session: &mut Session, topic: &str, partition: i32, time: i64) -> Result<i64> {
    if session.client.metadata.partition(topic, partition).is_none() {
        return Err(ApiError::not_found(format!("the partition {topic}-{partition} does not exist")));
    }
    let found = offsets::of_topic(&mut session.client, topic, [partition].into_iter(), time).remove(&partition);
    found.ok_or_else(|| format!("no leader of {topic}-{partition} answers").into())
}

fn first_with_records(session: &mut Session, topic: &str, partitions: &[i32]) -> i32 {
    let mut look_up = |time: i64| offsets::of_topic(&mut session.client, topic, partitions.iter().copied(), time);
    let (starts, ends) = (look_up(EARLIEST), look_up(LATEST));
    let has_records =
        |partition: &i32| starts.get(partition).zip(ends.get(partition)).is_some_and(|(start, end)| start < end);
    partitions.iter().copied().find(has_records).unwrap_or(0)
}

/// Returns the record, and about how many bytes of content that has.
pub fn record_json(partition: i32, record: &Record<'_>, bytes_max: usize, decoder: &mut Decoder<'_>) -> (Value, usize) {
    let (mut headers, mut header_bytes) = (Vec::new(), 0);
    for (name, value) in record.headers.clone() {
        let Some(room) = bytes_max.checked_sub(header_bytes + name.len()) else { break };
        header_bytes += HEADER_BYTES + name.len() + value.map_or(0, <[u8]>::len).min(room);
        headers
            .push(json!({ "name": String::from_utf8_lossy(name), "value": value.map(|value| raw_json(value, room)) }));
    }
    let mut size = header_bytes;
    let mut content = |bytes: &[u8]| {
        let mut json = raw_json(bytes, bytes_max);
        size += bytes.len().min(bytes_max);
        if let Some((id, _)) = schema::split(bytes) {
            json["schema_id"] = id.into();
        }
        match decoder.decode(bytes) {
            Some(Ok(decoded)) => {
                size += decoded.json.len().min(bytes_max);
                json["format"] = decoded.format.into();
                json["decoded"] = raw_json(decoded.json.as_bytes(), bytes_max);
            }
            Some(Err(why)) => json["decode_error"] = why.into(),
            None => {}
        }
        json
    };
    let mut json = json!({
        "partition": partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": record.key.map(&mut content),
        "value": record.value.map(&mut content),
        "headers": headers,
        "header_count": record.headers.len(),
    });
    if let Some(origin) = share_groups::origin(record) {
        json["dead_letter"] = origin;
    }
    (json, size)
}

/// Returns valid UTF-8 as text, and anything else as hexadecimal digits.
fn raw_json(bytes: &[u8], bytes_max: usize) -> Value {
    let head = &bytes[..bytes.len().min(bytes_max)];
    let head = match std::str::from_utf8(head) {
        // The cut fell inside a character.
        Err(error) if error.error_len().is_none() && head.len() < bytes.len() => &head[..error.valid_up_to()],
        _ => head,
    };
    let is_cut = head.len() < bytes.len();
    match std::str::from_utf8(head) {
        Ok(text) => json!({ "text": text, "size": bytes.len(), "is_cut": is_cut }),
        Err(_) => json!({ "hex": schema::hex(head), "size": bytes.len(), "is_cut": is_cut }),
    }
}
