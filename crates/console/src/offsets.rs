//! Offset lookups that do not wait for partitions without a leader.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::enums::replica_id;
use tools::client::Client;
use tools::client::consumer::TopicPartition;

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
    let client = &session.client;
    let keys = topics.into_iter().flat_map(|topic| {
        let partitions = client.metadata.topics.get(topic).into_iter().flat_map(|known| known.partitions.keys());
        partitions.map(move |partition| (topic, *partition))
    });
    let by_leader = client.by_leader(keys);
    let leaders: Vec<i32> = by_leader.keys().copied().collect();
    let found = session.ask_each(&leaders, timeout, |client, node| {
        let mut ask = |time| client.offsets_of_broker(node, replica_id::CONSUMER, &by_leader[&node], time);
        let (starts, ends) = (ask(EARLIEST)?, ask(LATEST)?);
        let range = |(key, start): (TopicPartition, i64)| ends.get(&key).map(|end| (key, start.min(*end)..*end));
        Some(starts.into_iter().filter_map(range).collect::<Vec<_>>())
    });
    found.into_values().flatten().collect()
}

/// See [`Client::waiting_records`]. The client's metadata must have the topics.
pub fn waiting<'a>(
    session: &mut Session,
    partitions: impl IntoIterator<Item = (&'a str, i32)>,
) -> BTreeMap<TopicPartition, i64> {
    let by_leader = session.client.by_leader(partitions);
    let leaders: Vec<i32> = by_leader.keys().copied().collect();
    let found = session.ask_each(&leaders, TIMEOUT, |client, node| client.waiting_records(node, &by_leader[&node]));
    found.into_values().flatten().collect()
}

/// Limits the retries of the calls in `query`.
pub fn with_timeout<T>(client: &mut Client, timeout: Duration, query: impl FnOnce(&mut Client) -> T) -> T {
    let usual = std::mem::replace(&mut client.settings.api_timeout, timeout);
    let result = query(client);
    client.settings.api_timeout = usual;
    result
}
