//! Reads a partition's records from an offset, from a time or from its end, optionally filtered by a search text.

use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use serde_json::{Value, json};
use tools::client::consumer::{Consumer, FetchConfig, Message, Reset, TopicPartition};
use tools::client::{Client, Topics};

use crate::api::{Result, text};
use crate::request::Request;

const RECORDS_MAX: usize = 200;
/// A key, value or header is cut after this many bytes. The response also has its full size.
const BYTES_SHOWN: usize = 16 << 10;
const SEARCH_TIME: Duration = Duration::from_secs(5);

pub fn read(client: &mut Client, topic: &str, request: &Request) -> Result<Value> {
    let partition = match request.number("partition") {
        Some(partition) => partition,
        None => first_with_records(client, topic)?,
    };
    let limit = request.number("limit").unwrap_or(50).clamp(1, RECORDS_MAX);
    let wanted = request.text("q").map(str::to_lowercase);
    let key: TopicPartition = (topic.to_owned(), partition);
    let mut offset_at = |timestamp: i64| {
        let found = client.offsets(&[(key.clone(), timestamp)], false).remove(&key);
        found.unwrap_or_else(|| Err(tools::client::ClientError::Network("no answer".to_owned()))).map_err(text)
    };
    let (start, end) = (offset_at(EARLIEST)?.offset, offset_at(LATEST)?.offset);
    let from = match (request.number::<i64>("offset"), request.number::<i64>("time")) {
        (Some(offset), _) => offset,
        // The offset is -1 if no record is at or after that time.
        (None, Some(time)) => match offset_at(time)?.offset {
            ..0 => end,
            offset => offset,
        },
        (None, None) if wanted.is_some() => start,
        (None, None) => end - limit as i64,
    };
    let from = from.clamp(start, end);
    let config = FetchConfig { reset: Reset::Earliest, max_wait: Duration::from_millis(200), ..Default::default() };
    let mut consumer = Consumer::new(Client::new(client.settings.clone()), config);
    consumer.client.metadata = client.metadata.clone();
    consumer.assign(topic, partition, Some(from));
    let until = Instant::now() + SEARCH_TIME;
    let (mut found, mut next) = (Vec::new(), from);
    while found.len() < limit && next < end && Instant::now() < until {
        consumer
            .poll(Duration::from_millis(200), |message| {
                next = message.record.offset + 1;
                if wanted.as_ref().is_none_or(|wanted| contains_text(message, wanted)) {
                    found.push(record_json(message));
                }
                found.len() < limit && Instant::now() < until
            })
            .map_err(text)?;
        // The position also moves past transaction markers and the gaps that compaction leaves.
        next = consumer.positions().get(&key).copied().filter(|_| found.len() < limit).unwrap_or(next).max(next);
    }
    Ok(json!({ "partition": partition, "start": start, "end": end, "from": from, "next": next, "records": found }))
}

/// The default partition is the first one that has records.
fn first_with_records(client: &mut Client, topic: &str) -> Result<i32> {
    client.refresh("describeTopics", Topics::Named(&[topic]), false).map_err(text)?;
    let partitions = client.metadata.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.iter());
    let led = partitions.filter(|(_, partition)| partition.leader >= 0).map(|(number, _)| (topic.to_owned(), *number));
    let led: Vec<TopicPartition> = led.collect();
    let mut offsets = |time: i64| {
        let wanted: Vec<(TopicPartition, i64)> = led.iter().map(|key| (key.clone(), time)).collect();
        client.offsets(&wanted, false)
    };
    let (starts, ends) = (offsets(EARLIEST), offsets(LATEST));
    let has_some = |key: &&TopicPartition| match (starts.get(*key), ends.get(*key)) {
        (Some(Ok(start)), Some(Ok(end))) => start.offset < end.offset,
        _ => false,
    };
    Ok(led.iter().find(has_some).map_or(0, |(_, number)| *number))
}

fn contains_text(message: &Message<'_>, wanted: &str) -> bool {
    let fits = |bytes: Option<&[u8]>| {
        bytes.is_some_and(|bytes| String::from_utf8_lossy(bytes).to_lowercase().contains(wanted))
    };
    fits(message.record.key) || fits(message.record.value)
}

fn record_json(message: &Message<'_>) -> Value {
    let record = &message.record;
    let headers = record.headers.clone().map(|(name, value)| json!({ "name": name, "value": bytes(value) }));
    json!({
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": bytes(record.key),
        "value": bytes(record.value),
        "headers": headers.collect::<Vec<Value>>(),
    })
}

/// Returns valid UTF-8 as text, and anything else as hexadecimal digits.
fn bytes(bytes: Option<&[u8]>) -> Value {
    let Some(bytes) = bytes else { return Value::Null };
    let head = &bytes[..bytes.len().min(BYTES_SHOWN)];
    let head = match std::str::from_utf8(head) {
        // The cut fell inside a character.
        Err(error) if error.error_len().is_none() && head.len() < bytes.len() => &head[..error.valid_up_to()],
        _ => head,
    };
    match std::str::from_utf8(head) {
        Ok(text) => json!({ "text": text, "size": bytes.len() }),
        Err(_) => {
            json!({ "hex": head.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), "size": bytes.len() })
        }
    }
}
