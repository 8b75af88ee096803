//! Records as JSON: one whole record, or a partition's records from an offset, from a time or from its end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::records::Record;
use serde_json::{Value, json};

use crate::api::{ApiError, Result, Session};
use crate::decoder::{Decoded, Decoder, Format, Formats, Part, is_binary, lenient_text};
use crate::memory::{Account, Lease, OBJECT_BYTES, Shortage, tree_bytes};
use crate::request::Request;
use crate::response::LeasedJson;
use crate::schema::{self, SchemaId};
use crate::search::{self, Examined, FETCH_BYTES, Filter, Keep, Matcher, RECORDS_MAX, ReadError};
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

/// Returns the formats that a request has chosen for keys and values.
pub fn formats(topic: &str, request: &Request) -> Result<Formats> {
    Formats::of(topic, ["key_format", "value_format"].map(|name| request.text(name))).map_err(ApiError::invalid)
}

/// Refuses a parameter that is not a number, because ignoring it would answer another question.
pub fn number<T: std::str::FromStr>(request: &Request, name: &str) -> Result<Option<T>> {
    let parse = |text: &str| text.parse().map_err(|_| ApiError::invalid(format!("the {name} must be a whole number")));
    request.text(name).map(parse).transpose()
}

pub fn read_one(
    session: &mut Session,
    topic: &str,
    (partition, offset): (&str, &str),
    request: &Request,
) -> Result<Value> {
    let (Ok(partition), Ok(offset @ 0..)) = (partition.parse::<i32>(), offset.parse::<i64>()) else {
        return Err(ApiError::invalid("the partition and the offset must be numbers"));
    };
    require_topic(&mut session.client, topic)?;
    let missing = || ApiError::not_found(format!("{topic}-{partition} has no record at offset {offset}"));
    if offset >= offset_at(session, topic, partition, LATEST)? {
        return Err(missing());
    }
    let ((mut reader, mut decoder), mut found) = (session.read(topic), None);
    decoder.formats = formats(topic, request)?;
    reader.fetch(partition, offset, 1)?.revisit(&[offset].into(), |record, outcome| {
        Ok(found.insert(record_json(partition, record, outcome, WHOLE_BYTES, &mut decoder)?).lease.bytes())
    })?;
    found.map(|record| record.json).ok_or_else(missing)
}

pub fn read(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    let partitions: Vec<i32> = require_topic(&mut session.client, topic)?.partitions.keys().copied().collect();
    let (named, formats) = (number::<i32>(request, "partition")?, formats(topic, request)?);
    let partition = named.unwrap_or_else(|| first_with_records(session, topic, &partitions));
    let limit = request.number("limit").unwrap_or(50).clamp(1, RECORDS_MAX);
    let (text, offset, time) = (request.text("q"), number::<i64>(request, "offset")?, number::<i64>(request, "time")?);
    let (start, end) = (offset_at(session, topic, partition, EARLIEST)?, offset_at(session, topic, partition, LATEST)?);
    let from = match (offset, time) {
        (Some(offset), _) => offset,
        // The offset is -1 if no record is at or after that time.
        (None, Some(time)) => Some(offset_at(session, topic, partition, time)?).filter(|at| *at >= 0).unwrap_or(end),
        (None, None) if text.is_some() => start,
        (None, None) => end - limit as i64,
    };
    let from = from.min(end).max(start);
    let mut json = json!({ "partition": partition, "start": start, "end": end, "from": from });
    if text.is_some() && named.is_none() && offset.is_none() {
        let filter = Filter::containing(text, time.map(|ms| ms.max(0)));
        let (mut result, is_complete) = search::everywhere(session, (topic, formats), filter, (limit, READ_TIME))?;
        result.records.0.reverse();
        (json["next"], json["is_complete"]) = (if is_complete { end } else { from }.into(), is_complete.into());
        json["undecoded"] = result.undecoded_json();
        return Ok(result.records.into_field_of(json));
    }
    let filter = Filter::containing(text, None);
    let (found, next, examined) = read_forwards(session, (topic, partition, formats), from..end, filter, limit)?;
    (json["next"], json["is_complete"]) = (next.into(), (next >= end).into());
    json["undecoded"] = examined.tally(from..next).undecoded_json(examined.reason.as_deref());
    Ok(found.into_field_of(json))
}

/// Returns the matches, the offset at which to continue, and the records that were read.
fn read_forwards(
    session: &mut Session,
    (topic, partition, formats): (&str, i32, Formats),
    offsets: std::ops::Range<i64>,
    mut filter: Filter,
    limit: usize,
) -> Result<(RecordList, i64, Examined)> {
    let ((mut reader, mut decoder), mut examined) = (session.read(topic), Examined::default());
    decoder.formats = formats;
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
        let mut matcher = Matcher::new(&mut filter, &mut decoder, Keep::Oldest(limit - found.0.len()), &mut examined);
        let progress = fetch.visit(next..offsets.end, |record| matcher.examine(record))?;
        let (matches, work) = matcher.finish()?;
        fetch.charge(work);
        fetch.revisit(&matches.offsets, |record, outcome| {
            let spent = decoder.spent();
            if found.has_room(limit, &account) {
                found.0.push(record_json(partition, record, outcome, PREVIEW_BYTES, &mut decoder)?);
                next = record.offset.0 + 1;
            }
            Ok(decoder.spent() - spent)
        })?;
        progress.skipped.map_or(Ok(()), |(_, shortage)| Err(shortage))?;
        if found.has_room(limit, &account) {
            next = progress.next_offset.min(offsets.end);
        }
    }
    Ok((found, next, examined))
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

/// `outcome` is that of the record's transaction. The tree is built by assignment, because `json!` would copy its large strings.
pub fn record_json(
    partition: i32,
    record: &Record<'_>,
    outcome: Option<&str>,
    bytes_max: usize,
    decoder: &mut Decoder<'_>,
) -> std::result::Result<LeasedJson, Shortage> {
    let mut lease = decoder.account().lease(OBJECT_BYTES)?;
    let (offset, timestamp, header_count) = (record.offset, record.timestamp, record.headers.len());
    let mut json =
        json!({ "partition": partition, "offset": offset.0, "timestamp": timestamp, "header_count": header_count });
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
    for (name, part) in ["key", "value"].into_iter().zip(decoder.parts(record)) {
        json[name] = part.map(|part| content_json(part, bytes_max, decoder, &mut lease)).transpose()?.into();
    }
    if let Some(outcome) = outcome {
        json["transaction"] = outcome.into();
    }
    if let Some(origin) = share_groups::origin(record) {
        lease.grow(tree_bytes(&origin))?;
        json["dead_letter"] = origin;
    }
    Ok(LeasedJson { json, lease })
}

fn content_json(
    mut part: Part<'_>,
    bytes_max: usize,
    decoder: &mut Decoder<'_>,
    lease: &mut Lease,
) -> std::result::Result<Value, Shortage> {
    let mut json = raw_json(part.bytes, bytes_max, lease)?;
    match part.frame().map(|frame| frame.id) {
        Some(SchemaId::Number(id)) => json["schema_id"] = id.into(),
        Some(guid) => json["schema_guid"] = guid.to_string().into(),
        None => {}
    }
    let is_cut = matches!(part.format, Format::Auto | Format::Text | Format::Hex) && part.bytes.len() > bytes_max;
    if is_cut {
        part.bytes = &part.bytes[..bytes_max];
    }
    let is_latin1 = part.format == Format::Auto && json["hex"].is_string() && !is_binary(part.bytes);
    let is_converted = is_latin1 || matches!(part.format, Format::Text | Format::Hex);
    let _converted = decoder.account().lease(if is_converted { 2 * part.bytes.len() } else { 0 })?;
    let mut show = |Decoded { format, text, gap }: Decoded<'_>| match raw_json(text, bytes_max, lease) {
        Ok(decoded) => {
            (json["format"], json["decoded"]) = (format.into(), decoded);
            if is_cut {
                json["decoded"]["is_cut"] = true.into();
            }
            gap.map(str::to_owned)
        }
        Err(Shortage(why)) => Some(why),
    };
    let error = match (decoder.decode(&part, &mut show), part.as_integer()) {
        (Some(result), _) => result.unwrap_or_else(Some),
        // Only the first byte tells an integer from short text or a hash.
        (None, Some(number)) if !is_cut && matches!(part.bytes[0], 0 | 0xff) => {
            show(Decoded { format: number.format, text: number.text.as_bytes(), gap: None })
        }
        _ if is_converted => {
            let format = if is_latin1 { "Latin-1" } else { "text" };
            show(Decoded { format, text: lenient_text(part.bytes).as_bytes(), gap: None })
        }
        _ => None,
    };
    if let Some(why) = error {
        json["decode_error"] = why.into();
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
