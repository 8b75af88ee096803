//! Offset lookups that do not wait for partitions without a leader.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::enums::replica_id;
use protocol::messages::ListOffsetsRequest;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use tools::client::consumer::TopicPartition;
use tools::client::{Client, Target};

use crate::api::Session;

/// A lookup follows leader changes, or waits for a leader, for this long.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// A lookup by time may wait for remote storage.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the offsets at a time, `EARLIEST` or `LATEST`. A partition whose leader does not answer has no entry. The client's
/// metadata must have the topics.
pub fn look_up(
    client: &mut Client,
    partitions: impl IntoIterator<Item = TopicPartition>,
    time: i64,
) -> BTreeMap<TopicPartition, i64> {
    let led = partitions.into_iter().filter(|(topic, partition)| client.metadata.leader(topic, *partition).is_some());
    let wanted: Vec<(TopicPartition, i64)> = led.map(|key| (key, time)).collect();
    let timeout = if time >= 0 { SEARCH_TIMEOUT } else { TIMEOUT };
    let found = with_timeout(client, timeout, |client| client.offsets(&wanted, false));
    found.into_iter().filter_map(|(key, found)| Some((key, found.ok()?.offset))).collect()
}

pub fn of_topic(
    client: &mut Client,
    topic: &str,
    partitions: impl Iterator<Item = i32>,
    time: i64,
) -> BTreeMap<i32, i64> {
    let found = look_up(client, partitions.map(|partition| (topic.to_owned(), partition)), time);
    found.into_iter().map(|((_, partition), offset)| (partition, offset)).collect()
}

/// Returns the start offset and the high watermark of the topics' partitions. All leaders are asked at once, and a partition whose
/// leader does not answer has no entry. The client's metadata must have the topics.
pub fn bounds<'a>(
    session: &mut Session,
    topics: impl IntoIterator<Item = &'a str>,
    timeout: Duration,
) -> BTreeMap<TopicPartition, Range<i64>> {
    let metadata = &session.client.metadata;
    let mut by_leader: BTreeMap<i32, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
    for topic in topics {
        for partition in metadata.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.keys()) {
            if let Some(leader) = metadata.leader(topic, *partition) {
                by_leader.entry(leader).or_default().entry(topic).or_default().push(*partition);
            }
        }
    }
    let leaders: Vec<i32> = by_leader.keys().copied().collect();
    let found = session.ask_each(&leaders, timeout, |client, node| {
        let mut ask = |time| ask_broker(client, node, replica_id::CONSUMER, &by_leader[&node], time);
        let (starts, ends) = (ask(EARLIEST)?, ask(LATEST)?);
        let range = |(key, start): (TopicPartition, i64)| ends.get(&key).map(|end| (key, start.min(*end)..*end));
        Some(starts.into_iter().filter_map(range).collect::<Vec<_>>())
    });
    found.into_values().flatten().collect()
}

/// Sends one ListOffsets request. A partition with an error has no entry.
pub fn ask_broker(
    client: &mut Client,
    node: i32,
    replica_id: i32,
    partitions: &BTreeMap<&str, Vec<i32>>,
    timestamp: i64,
) -> Option<BTreeMap<TopicPartition, i64>> {
    let partition = |number: &i32| ListOffsetsPartition { partition_index: *number, timestamp, ..Default::default() };
    let build = |_: i16| {
        let topics = partitions.iter().map(|(name, numbers)| ListOffsetsTopic {
            name: (*name).into(),
            partitions: numbers.iter().map(partition).collect(),
            ..Default::default()
        });
        ListOffsetsRequest { replica_id, topics: topics.collect(), ..Default::default() }
    };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let topics = answer.get().ok()?.topics;
    let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p)));
    let known = all.filter(|(_, p)| p.error_code == 0 && p.offset >= 0);
    Some(known.map(|(topic, p)| ((topic.name.to_string(), p.partition_index), p.offset)).collect())
}

/// Limits the retries of the calls in `query`.
pub fn with_timeout<T>(client: &mut Client, timeout: Duration, query: impl FnOnce(&mut Client) -> T) -> T {
    let usual = std::mem::replace(&mut client.settings.api_timeout, timeout);
    let result = query(client);
    client.settings.api_timeout = usual;
    result
}
