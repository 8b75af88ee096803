//! The records in flight of share groups: who holds them, how often they were delivered, and why they were given up.
//!
//! Only a partition's leader knows these, and only while the group has a session there. Apache Kafka reports none.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use chronicle::queues::{DeadLetter, QueuePartition, QueueReport, RecordRange, TAG};
use protocol::messages::DescribeClusterRequest;
use protocol::records::Record;
use protocol::wire::UnknownTags;
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::{Client, Resource, Target};

use crate::api::Session;

const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const RANGES_MAX: usize = 200;
const DEAD_LETTERS_MAX: usize = 50;
/// The view of a record asks its leader about this many share groups.
const GROUPS_MAX: usize = 20;
/// A value of a dead letter's header is cut after this many bytes.
const HEADER_BYTES_MAX: usize = 1_000;

fn report(client: &mut Client, node: i32, group: &str) -> Option<QueueReport> {
    let build =
        |_: i16| DescribeClusterRequest { unknown_tags: UnknownTags::one(TAG, group.as_bytes()), ..Default::default() };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let response = answer.get().ok()?;
    QueueReport::decode(response.unknown_tags.get(TAG)?).ok()
}

/// Returns a group's records in flight and its latest dead letters. The client's metadata must have the partitions.
pub fn deliveries<'a>(
    session: &mut Session,
    group: &str,
    partitions: impl Iterator<Item = &'a TopicPartition>,
) -> Value {
    let leaders: Vec<Option<i32>> = partitions.map(|key| session.client.metadata.leader(&key.0, key.1)).collect();
    let has_offline = leaders.contains(&None);
    let mut leaders: Vec<i32> = leaders.into_iter().flatten().collect();
    leaders.sort_unstable();
    leaders.dedup();
    let reports = session.ask_each(&leaders, NODE_TIMEOUT, |client, node| report(client, node, group));
    leaders.retain(|node| !reports.contains_key(node));
    let is_partial = has_offline || !leaders.is_empty();
    let loaded = || reports.values().flat_map(|report| &report.partitions);
    let mut ranges: Vec<_> = loaded().flat_map(|p| p.ranges.iter().map(move |range| (p, range))).collect();
    // Records that keep failing come first.
    ranges.sort_by_key(|(p, range)| (Reverse(range.delivery_count), &p.topic, p.partition, range.first_offset));
    let mut letters: Vec<_> =
        loaded().flat_map(|p| p.dead_letters.iter().rev().map(move |letter| (p, letter))).collect();
    letters.sort_by_key(|(_, letter)| Reverse(letter.at_ms));
    let partition = |p: &QueuePartition| {
        json!({
            "topic": p.topic,
            "partition": p.partition,
            "start_offset": p.start_offset,
            "acquired": p.acquired,
            "available": p.available,
            "is_full": p.end_offset.saturating_sub(p.start_offset) >= i64::from(p.lock_limit),
        })
    };
    let resource = Resource { kind: Resource::GROUP, name: group.to_owned() };
    // The visitor may lack DESCRIBE_CONFIGS.
    let configs = session.client.describe_configs(&resource).unwrap_or_default();
    let topic = configs.into_iter().find(|config| config.name == "errors.deadletterqueue.topic.name");
    let in_flight = ranges.iter().take(RANGES_MAX).map(|(p, range)| range_json(p, range));
    let mut json = json!({
        "in_flight": session.memory.collect_rows(in_flight),
        "is_truncated": ranges.len() > RANGES_MAX || reports.values().any(|report| report.is_truncated),
        "dead_letters": letters.iter().take(DEAD_LETTERS_MAX).map(|(p, l)| dead_letter_json(p, l)).collect::<Vec<_>>(),
        "dead_letter_topic": topic.and_then(|config| config.value).filter(|name| !name.is_empty()),
        "missing": leaders,
        "is_partial": is_partial,
    });
    json["partitions"] = session.memory.collect_rows(loaded().map(partition));
    json
}

fn range_json(partition: &QueuePartition, range: &RecordRange) -> Value {
    json!({
        "topic": partition.topic,
        "partition": partition.partition,
        "first_offset": range.first_offset,
        "last_offset": range.last_offset,
        "state": range.state.name(),
        "delivery_count": range.delivery_count,
        "delivery_limit": partition.delivery_limit,
        "member": range.member,
        "client": range.client,
        "host": range.host,
        "lock_left_ms": range.lock_left_ms,
    })
}

fn dead_letter_json(partition: &QueuePartition, letter: &DeadLetter) -> Value {
    json!({
        "topic": partition.topic,
        "partition": partition.partition,
        "first_offset": letter.first_offset,
        "last_offset": letter.last_offset,
        "state": "given-up",
        "delivery_count": letter.delivery_count,
        "cause": letter.cause.name(),
        "client": letter.client,
        "host": letter.host,
        "at_ms": letter.at_ms,
        "dead_letter_topic": Some(&letter.topic).filter(|name| !name.is_empty()),
    })
}

/// Returns what the partition's leader knows about one record, by share group.
pub fn record_states(
    session: &mut Session,
    groups: &[&str],
    key: &TopicPartition,
    offset: i64,
) -> BTreeMap<String, Value> {
    let leader: Vec<i32> =
        session.client.metadata.leader(&key.0, key.1).filter(|_| !groups.is_empty()).into_iter().collect();
    let states = session.ask_each(&leader, NODE_TIMEOUT, |client, node| {
        let reports = groups.iter().take(GROUPS_MAX).map_while(|group| Some((*group, report(client, node, group)?)));
        Some(
            reports
                .filter_map(|(group, report)| Some((group.to_owned(), record_state(&report, key, offset)?)))
                .collect(),
        )
    });
    states.into_values().next().unwrap_or_default()
}

fn record_state(report: &QueueReport, key: &TopicPartition, offset: i64) -> Option<Value> {
    let p = report.partitions.iter().find(|p| p.topic == key.0 && p.partition == key.1)?;
    if let Some(range) = p.ranges.iter().find(|range| (range.first_offset..=range.last_offset).contains(&offset)) {
        return Some(range_json(p, range));
    }
    if let Some(letter) =
        p.dead_letters.iter().rfind(|letter| (letter.first_offset..=letter.last_offset).contains(&offset))
    {
        return Some(dead_letter_json(p, letter));
    }
    let is_listed = !report.is_truncated || p.ranges.last().is_some_and(|range| offset < range.first_offset);
    match offset >= p.end_offset.max(p.start_offset) {
        true => Some(json!({ "state": "new" })),
        false => (offset < p.start_offset || is_listed).then(|| json!({ "state": "finished" })),
    }
}

/// Returns the origin of a record that a broker has written to a dead-letter topic (KIP-1191).
pub fn origin(record: &Record<'_>) -> Option<Value> {
    let header = |wanted: &str| {
        let mut headers = record.headers.clone();
        let (_, value) = headers.find(|(name, _)| name.strip_prefix(b"__dlq.errors.") == Some(wanted.as_bytes()))?;
        value.map(|value| String::from_utf8_lossy(&value[..value.len().min(HEADER_BYTES_MAX)]))
    };
    let number = |name: &str| header(name)?.parse::<i64>().ok();
    Some(json!({
        "topic": header("topic")?,
        "partition": number("partition")?,
        "offset": number("offset")?,
        "group": header("group"),
        "delivery_count": number("delivery.count"),
        "message": header("message"),
    }))
}
