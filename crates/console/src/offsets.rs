//! Offset lookups that do not wait for partitions without a leader.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use tools::client::consumer::TopicPartition;
use tools::client::lag::LogRange;
use tools::client::{Client, OffsetQuery};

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
    ask_leaders(session, topics, timeout, |client, query| {
        let (starts, ends) = (query.offsets(client, EARLIEST)?, query.offsets(client, LATEST)?);
        let range = |(key, start): (_, i64)| ends.get(&key).map(|end| (key, start.min(*end)..*end));
        Some(starts.into_iter().filter_map(range).collect())
    })
}

/// Like [`bounds`], with the number of records that consumers cannot see until the followers have them.
pub fn bounds_and_waiting<'a>(
    session: &mut Session,
    topics: impl IntoIterator<Item = &'a str>,
) -> BTreeMap<TopicPartition, LogRange> {
    ask_leaders(session, topics, TIMEOUT, |client, query| {
        let (starts, log_ends) = (query.offsets(client, EARLIEST)?, query.log_ends(client)?);
        let range = |(key, end)| {
            let range = LogRange::new(*starts.get(&key)?, end, *log_ends.get(&key)?);
            Some((key, range))
        };
        Some(query.offsets(client, LATEST)?.into_iter().filter_map(range).collect())
    })
}

fn ask_leaders<'a, T: Send>(
    session: &mut Session,
    topics: impl IntoIterator<Item = &'a str>,
    timeout: Duration,
    ask: impl Fn(&mut Client, &OffsetQuery<'_>) -> Option<Vec<(TopicPartition, T)>> + Sync,
) -> BTreeMap<TopicPartition, T> {
    let metadata = &session.client.metadata;
    let keys = topics.into_iter().flat_map(|topic| {
        let partitions = metadata.topics.get(topic).into_iter().flat_map(|known| known.partitions.keys());
        partitions.map(move |partition| (topic, *partition))
    });
    let queries = OffsetQuery::by_leader(metadata, keys);
    let leaders: Vec<i32> = queries.keys().copied().collect();
    session.ask_each(&leaders, timeout, |client, node| ask(client, &queries[&node])).into_values().flatten().collect()
}

/// Limits the retries of the calls in `query`.
pub fn with_timeout<T>(client: &mut Client, timeout: Duration, query: impl FnOnce(&mut Client) -> T) -> T {
    let usual = std::mem::replace(&mut client.settings.api_timeout, timeout);
    let result = query(client);
    client.settings.api_timeout = usual;
    result
}
