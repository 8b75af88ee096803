//! Records as JSON: one whole record, or a partition's records from an offset, from a time or from its end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::records::Record;
use serde_json::{Value, json};

use crate::api::{ApiError, Result, Session};
use crate::decoder::Decoder;
use crate::memory::{Account, Lease, OBJECT_BYTES, Shortage, tree_bytes};
use crate::request::Request;
use crate::response::LeasedJson;
use crate::schema;
use crate::search::{self, FETCH_BYTES, Filter, Keep, Matcher, RECORDS_MAX, ReadError};
use crate::topics::require_topic;
use crate::{offsets, share_groups};

/// In a list, a key, a value and all headers together are each cut after this many bytes.
pub const PREVIEW_BYTES: usize = 16 << 10;
/// The same limit for a single record. Brokers accept records of 1 MiB by default.
const WHOLE_BYTES: usize = 16 << 20;
/// Each header counts as this much in addition to its content, which bounds their number.
const HEADER_BYTES: usize = 128;
const READ_TIME: Duration = Duration::from_secs(5);

/// The records of one response.
#[derive(Default)]
pub struct RecordList(pub Vec<LeasedJson>);

/// A list ends with the record that reaches this size, and the visitor's next request continues it.
pub fn list_bytes_max(account: &Arc<Account>) -> usize {
    account.limit() / 8
}

impl RecordList {
    pub fn has_room(&self, limit: usize, account: &Arc<Account>) -> bool {
        self.0.len() < limit
            && self.0.iter().map(|record| record.lease.bytes()).sum::<usize>() < list_bytes_max(account)
    }

    /// Moves the records into an object. `json!` would copy them.
    pub fn into_field_of(self, mut object: Value) -> Value {
        object["records"] = self.0.into_iter().map(|record| record.json).collect();
        object
    }
}

pub fn read_one(session: &mut Session, topic: &str, partition: &str, offset: &str) -> Result<Value> {
    let (Ok(partition), Ok(offset @ 0..)) = (partition.parse::<i32>(), offset.parse::<i64>()) else {
        return Err(ApiError::invalid("the partition and the offset must be numbers"));
    };
    require_topic(&mut session.client, topic)?;
    let missing = || ApiError::not_found(format!("{topic}-{partition} has no record at offset {offset}"));
    if offset >= offset_at(session, topic, partition, LATEST)? {
        return Err(missing());
    }
    let ((mut reader, mut decoder), mut found) = (session.read(topic), None);
    reader.read_batch(partition, offset..offset + 1, |record| {
        Ok(found.insert(record_json(partition, record, WHOLE_BYTES, &mut decoder)?).lease.bytes())
    })?;
    found.map(|record| record.json).ok_or_else(missing)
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
        found.0.reverse();
        (found, if is_complete { end } else { from })
    } else {
        read_forwards(session, (topic, partition), from..end, Filter::containing(text, None), limit)?
    };
    Ok(found.into_field_of(json!({ "partition": partition, "start": start, "end": end, "from": from, "next": next })))
}

/// Returns the matches, and the offset at which to continue.
fn read_forwards(
    session: &mut Session,
    (topic, partition): (&str, i32),
    offsets: std::ops::Range<i64>,
    mut filter: Filter,
    limit: usize,
) -> Result<(RecordList, i64)> {
    let (mut reader, mut decoder) = session.read(topic);
    let account = decoder.account().clone();
    let (mut found, mut next, deadline) = (RecordList::default(), offsets.start, Instant::now() + READ_TIME);
    while found.has_room(limit, &account) && next < offsets.end && Instant::now() < deadline {
        let mut fetch = match reader.fetch(partition, next, FETCH_BYTES) {
            Ok(fetch) => fetch,
            Err(ReadError::Deleted { start }) => {
                next = start;
                continue;
            }
            Err(ReadError::Throttled) => break,
            Err(error) => return Err(error.into()),
        };
        let mut matcher = Matcher::new(&mut filter, &mut decoder, Keep::Oldest(limit - found.0.len()));
        let progress = fetch.visit(next..offsets.end, |record| matcher.examine(record))?;
        let (matches, work) = matcher.finish()?;
        fetch.charge(work);
        fetch.revisit(&matches.offsets, |record| {
            let spent = decoder.spent();
            if found.has_room(limit, &account) {
                found.0.push(record_json(partition, record, PREVIEW_BYTES, &mut decoder)?);
                next = record.offset + 1;
            }
            Ok(decoder.spent() - spent)
        })?;
        // This route has no field for the records that it had to leave out.
        progress.skipped.map_or(Ok(()), |(_, shortage)| Err(shortage))?;
        if found.has_room(limit, &account) {
            next = progress.next_offset.min(offsets.end);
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

/// The tree is built by assignment, because `json!` would copy its large strings.
pub fn record_json(
    partition: i32,
    record: &Record<'_>,
    bytes_max: usize,
    decoder: &mut Decoder<'_>,
) -> std::result::Result<LeasedJson, Shortage> {
    let mut lease = decoder.account().lease(OBJECT_BYTES)?;
    let (offset, timestamp, header_count) = (record.offset, record.timestamp, record.headers.len());
    let mut json =
        json!({ "partition": partition, "offset": offset, "timestamp": timestamp, "header_count": header_count });
    let (mut headers, mut header_bytes) = (Vec::new(), 0);
    for (name, value) in record.headers.clone() {
        let Some(room) = bytes_max.checked_sub(header_bytes + name.len()) else { break };
        header_bytes += HEADER_BYTES + name.len() + value.map_or(0, <[u8]>::len).min(room);
        // An invalid byte becomes three.
        lease.grow(OBJECT_BYTES + HEADER_BYTES + 3 * name.len())?;
        let mut header = json!({});
        header["name"] = String::from_utf8_lossy(name).into();
        header["value"] = value.map(|value| raw_json(value, room, &mut lease)).transpose()?.into();
        headers.push(header);
    }
    json["headers"] = headers.into();
    for (name, bytes) in [("key", record.key), ("value", record.value)] {
        json[name] = bytes.map(|bytes| content_json(bytes, bytes_max, decoder, &mut lease)).transpose()?.into();
    }
    if let Some(origin) = share_groups::origin(record) {
        lease.grow(tree_bytes(&origin))?;
        json["dead_letter"] = origin;
    }
    Ok(LeasedJson { json, lease })
}

fn content_json(
    bytes: &[u8],
    bytes_max: usize,
    decoder: &mut Decoder<'_>,
    lease: &mut Lease,
) -> std::result::Result<Value, Shortage> {
    let mut json = raw_json(bytes, bytes_max, lease)?;
    if let Some((id, _)) = schema::split(bytes) {
        json["schema_id"] = id.into();
    }
    let decoded = decoder.decode(bytes, |format, text| (format.to_owned(), raw_json(text, bytes_max, lease)));
    match decoded {
        Some(Ok((format, Ok(decoded)))) => (json["format"], json["decoded"]) = (format.into(), decoded),
        Some(Ok((_, Err(Shortage(why)))) | Err(why)) => json["decode_error"] = why.into(),
        None => {}
    }
    Ok(json)
}

/// Returns valid UTF-8 as text, and anything else as hexadecimal digits.
fn raw_json(bytes: &[u8], bytes_max: usize, lease: &mut Lease) -> std::result::Result<Value, Shortage> {
    let head = &bytes[..bytes.len().min(bytes_max)];
    let head = match std::str::from_utf8(head) {
        // The cut fell inside a character.
        Err(error) if error.error_len().is_none() && head.len() < bytes.len() => &head[..error.valid_up_to()],
        _ => head,
    };
    let (text, mut json) =
        (std::str::from_utf8(head), json!({ "size": bytes.len(), "is_cut": head.len() < bytes.len() }));
    lease.grow(OBJECT_BYTES + head.len() * if text.is_ok() { 1 } else { 2 })?;
    match text {
        Ok(text) => json["text"] = text.into(),
        Err(_) => json["hex"] = schema::hex(head).into(),
    }
    Ok(json)
}
