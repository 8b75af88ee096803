//! Produces one record, which the request either contains or names. The node copies a named record itself, so its bytes stay
//! exact and its size is not limited by the request's.

use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use protocol::error::ErrorCode;
use protocol::messages::ProduceRequest;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::murmur2;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::{Records, Uuid};
use serde_json::{Value, json};
use tools::client::{Client, ClientError, Target};

use super::body::Body;
use super::{Action, ActionError, Result, counted, offsets_at, outcome};
use crate::api::{ApiError, Session};
use crate::memory::Lease;
use crate::topics::require_topic;

/// This is below the client's request timeout, so that the leader's own error arrives.
const ACK_TIMEOUT_MS: i32 = 2_500;
const PREVIEW_BYTES: usize = 200;
const HEADERS_LISTED_MAX: usize = 20;
/// A record is held once as it is, and is copied into the batch and into the request.
const COPIES: usize = 5;
const HEADER_OVERHEAD_BYTES: usize = 32;

type Bytes = Option<Vec<u8>>;

struct NewRecord {
    key: Bytes,
    value: Bytes,
    headers: Vec<(Vec<u8>, Bytes)>,
}

pub fn produce(action: &mut Action<'_>, topic: &str, json: &Value) -> Result<String> {
    let body = Body::of(json, &["partition", "key", "value", "headers", "copy"])?;
    let mut partition: Option<i32> = body.natural("partition")?;
    let mut lease = action.session.memory.account.empty_lease();
    let record = match body.get("copy") {
        None => parse(body)?,
        Some(_) if ["key", "value", "headers"].iter().any(|name| body.has(name)) => {
            return Err("copy contradicts key, value and headers; give only one of the two forms".into());
        }
        Some(source) => {
            let source = Body::of(source, &["partition", "offset"])?;
            let source = source.natural("partition")?.zip(source.natural("offset")?);
            let (number, offset) = source.ok_or("copy needs a partition and an offset")?;
            action.partitions(topic, Some(vec![number]))?;
            partition.get_or_insert(number);
            let (record, is_committed) = read(action.session, topic, number, offset, &mut lease)?;
            if !is_committed {
                action.warn("The record's transaction is not committed, but every consumer will read the copy.");
            }
            record
        }
    };
    let partitions = action.partitions(topic, partition.map(|number| vec![number]))?;
    if require_topic(&mut action.session.client, topic)?.internal || metadata::is_system_topic(topic) {
        return Err(ActionError::conflict(format!("only the brokers write to the internal topic {topic}")));
    }
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    let partition = choose_partition(&action.session.client, topic, &partitions, record.key.as_deref(), now_ms);
    let leader = action.session.client.metadata.leader(topic, partition);
    let leader = leader.ok_or_else(|| ActionError::conflict(format!("{topic}-{partition} has no leader")))?;
    let policy = action.session.client.cleanup_policy(topic);
    if record.key.is_none() && policy.as_ref().is_some_and(|policy| policy.contains("compact")) {
        return Err(format!("{topic} is compacted, so a record needs a key").into());
    } else if record.key.is_some() && body.has("copy") && policy.is_none_or(|policy| policy.contains("compact")) {
        action.warn("In a compacted topic, the copy replaces any newer value or tombstone of its key.");
    }
    describe(action, &record);
    if !action.is_dry_run {
        action.report["offset"] = send(&mut action.session.client, leader, (topic, partition), &record, now_ms)?.into();
    }
    let mut pinned = json.clone();
    (pinned["partition"], action.report["partition"]) = (partition.into(), partition.into());
    action.pin(pinned);
    Ok(format!("This appends one record to {topic}-{partition}."))
}

fn parse(body: Body<'_>) -> Result<NewRecord> {
    if !body.has("value") {
        return Err("value is missing; a tombstone needs an explicit null".into());
    }
    let header = |header: &Value| {
        let header = Body::of(header, &["name", "value"])?;
        Ok((header.text("name")?.ok_or("a header has no name")?.as_bytes().to_vec(), bytes(header, "value")?))
    };
    let headers = body.typed("headers", "a list of objects with a name and a value", Value::as_array)?;
    let headers = headers.into_iter().flatten().map(header).collect::<Result<_>>()?;
    Ok(NewRecord { key: bytes(body, "key")?, value: bytes(body, "value")?, headers })
}

fn bytes(body: Body<'_>, name: &str) -> Result<Bytes> {
    let expected = r#"a string, null, or an object with one valid field "text", "hex" or "base64""#;
    body.typed(name, expected, |value| match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Object(fields) if fields.len() == 1 => match fields.iter().next()? {
            (name, Value::String(text)) if name == "text" => Some(text.as_bytes().to_vec()),
            (name, Value::String(text)) if name == "hex" => from_hex(text),
            (name, Value::String(text)) if name == "base64" => STANDARD.decode(text).ok(),
            _ => None,
        },
        _ => None,
    })
}

/// White space is allowed, because the page shows hexadecimal digits in groups.
fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_digit(16)).collect::<Option<Vec<u32>>>()?;
    digits.chunks(2).map(|pair| Some((pair[0] * 16 + pair.get(1)?) as u8)).collect()
}

fn read(
    session: &mut Session,
    topic: &str,
    partition: i32,
    offset: i64,
    lease: &mut Lease,
) -> Result<(NewRecord, bool)> {
    let mut found = None;
    if offset < offsets_at(&mut session.client, topic, &[partition], tools::client::consumer::LATEST)?[&partition] {
        let (mut reader, _) = session.read(topic);
        let mut fetch = reader.fetch(partition, offset, 1).map_err(ApiError::from)?;
        let read = fetch.revisit(&[offset].into(), |record, outcome| {
            let size = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
            let headers = record.headers.clone().map(|(name, value)| HEADER_OVERHEAD_BYTES + name.len() + size(value));
            let total = size(record.key) + size(record.value) + headers.sum::<usize>();
            lease.grow(COPIES * total)?;
            let own = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
            let headers = record.headers.clone().map(|(name, value)| (name.to_vec(), own(value))).collect();
            let copy = NewRecord { key: own(record.key), value: own(record.value), headers };
            found = Some((copy, outcome.is_none_or(|outcome| outcome == "committed")));
            Ok(total)
        });
        read.map_err(ApiError::from)?;
    }
    found.ok_or_else(|| ActionError::not_found(format!("{topic}-{partition} has no record at offset {offset}")))
}

/// A key selects the partition as in the Java client. A record without one goes to any partition that has a leader.
fn choose_partition(client: &Client, topic: &str, partitions: &[i32], key: Option<&[u8]>, now_ms: i64) -> i32 {
    let mut candidates = partitions.to_vec();
    candidates.retain(|partition| key.is_some() || client.metadata.leader(topic, *partition).is_some());
    let index = key.map_or(now_ms as usize, |key| (murmur2(key) & i32::MAX) as usize);
    candidates.get(index % candidates.len().max(1)).or(partitions.first()).copied().unwrap_or(0)
}

fn describe(action: &mut Action<'_>, record: &NewRecord) {
    action.record_change("key", (), preview(record.key.as_deref()));
    action.record_change("value", (), preview(record.value.as_deref()));
    for (name, value) in record.headers.iter().take(HEADERS_LISTED_MAX) {
        let name = String::from_utf8_lossy(&name[..name.len().min(PREVIEW_BYTES)]);
        action.record_change(format!("header {name}"), (), preview(value.as_deref()));
    }
    action.change_count += record.headers.len().saturating_sub(HEADERS_LISTED_MAX);
    if record.value.is_none() {
        action.warn("The value is null. In a compacted topic, this deletes the earlier records with the same key.");
    }
}

fn preview(bytes: Option<&[u8]>) -> Value {
    let Some(bytes) = bytes else { return json!("null") };
    let head = &bytes[..bytes.len().min(PREVIEW_BYTES)];
    let more = if head.len() < bytes.len() { "…" } else { "" };
    let shown = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => format!("\"{}{more}\"", &text[..text.floor_char_boundary(head.len())]),
        _ => format!("hex {}{more}", head.iter().map(|byte| format!("{byte:02x}")).collect::<String>()),
    };
    format!("{shown} ({})", counted(bytes.len(), "byte")).into()
}

/// Returns the record's offset. The request is sent once, because a retry could write the record twice.
fn send(client: &mut Client, leader: i32, (topic, index): (&str, i32), record: &NewRecord, now_ms: i64) -> Result<i64> {
    let headers: Vec<_> = record.headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref())).collect();
    let mut batch = BatchBuilder::new(BatchSpec::default());
    batch.append(now_ms, record.key.as_deref(), record.value.as_deref(), &headers);
    let (batch, id) = (batch.build(), client.metadata.topics.get(topic).map_or(Uuid::ZERO, |topic| topic.id));
    let build = |version: i16| {
        let (name, topic_id) = if version >= TopicProduceData::TOPIC_ID_SINCE { ("", id) } else { (topic, Uuid::ZERO) };
        let records = Some(Records::Inline(batch.as_slice().into()));
        let partition_data = vec![PartitionProduceData { index, records, ..Default::default() }];
        let topic_data = vec![TopicProduceData { name: name.into(), topic_id, partition_data, ..Default::default() }];
        ProduceRequest { acks: -1, timeout_ms: ACK_TIMEOUT_MS, topic_data, ..Default::default() }
    };
    let result = client.once(Target::Broker(leader), build).and_then(|answer| {
        let result = answer.get()?.responses.pop().and_then(|mut topic| topic.partition_responses.pop());
        let result = result.ok_or_else(|| ClientError::Malformed("the leader's response has no result".to_owned()))?;
        outcome(result.error_code, result.error_message.as_deref()).map(|()| result.base_offset)
    });
    use ErrorCode::{KafkaStorageError, NotEnoughReplicasAfterAppend, NotLeaderOrFollower, RequestTimedOut};
    result.map_err(|error| match error.code() {
        None | Some(RequestTimedOut | NotEnoughReplicasAfterAppend | NotLeaderOrFollower | KafkaStorageError) => {
            ActionError("502 Bad Gateway", format!("the record may or may not have been written: {error}"))
        }
        Some(_) => error.into(),
    })
}
