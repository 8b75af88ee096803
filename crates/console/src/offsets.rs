//! Offset lookups that do not wait for partitions without a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use tools::client::Client;
use tools::client::consumer::TopicPartition;

/// A lookup follows leader changes for this long.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the offsets at a time, `EARLIEST` or `LATEST`. A partition whose leader does not answer has no entry. The client's
/// metadata must have the topics.
pub fn look_up(
    client: &mut Client,
    partitions: impl IntoIterator<Item = TopicPartition>,
    time: i64,
) -> BTreeMap<TopicPartition, i64> {
    let led = partitions.into_iter().filter(|(topic, partition)| client.metadata.leader(topic, *partition).is_some());
    let wanted: Vec<(TopicPartition, i64)> = led.map(|key| (key, time)).collect();
    let found = with_timeout(client, TIMEOUT, |client| client.offsets(&wanted, false));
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

/// Limits the retries of the calls in `query`.
pub fn with_timeout<T>(client: &mut Client, timeout: Duration, query: impl FnOnce(&mut Client) -> T) -> T {
    let usual = std::mem::replace(&mut client.settings.api_timeout, timeout);
    let result = query(client);
    client.settings.api_timeout = usual;
    result
}
