//! ListOffsets requests to one broker, without retries.

use std::collections::BTreeMap;

use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::enums::replica_id;
use protocol::messages::ListOffsetsRequest;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};

use super::consumer::TopicPartition;
use super::{Client, Metadata, Target};

/// The partition numbers of each topic that one broker is asked about.
#[derive(Default)]
pub struct OffsetQuery<'a> {
    pub node: i32,
    pub partitions: BTreeMap<&'a str, Vec<i32>>,
}

impl<'a> OffsetQuery<'a> {
    /// Groups partitions by their leaders, and leaves out those without one.
    pub fn by_leader(metadata: &Metadata, keys: impl IntoIterator<Item = (&'a str, i32)>) -> BTreeMap<i32, Self> {
        let mut queries: BTreeMap<i32, Self> = BTreeMap::new();
        for (topic, partition) in keys {
            if let Some(node) = metadata.leader(topic, partition) {
                let query = queries.entry(node).or_insert_with(|| Self { node, ..Self::default() });
                query.partitions.entry(topic).or_default().push(partition);
            }
        }
        queries
    }

    /// Returns the offsets that a consumer gets. A partition with an error has no entry.
    pub fn offsets(&self, client: &mut Client, timestamp: i64) -> Option<BTreeMap<TopicPartition, i64>> {
        self.send(client, replica_id::CONSUMER, timestamp)
    }

    /// Returns the ends of the broker's logs. A leader's can have `acks=1` records above the high watermark, which stay there while
    /// the ISR is too small or a follower is stalled. Read them before the high watermarks, so that newer records do not count as such.
    pub fn log_ends(&self, client: &mut Client) -> Option<BTreeMap<TopicPartition, i64>> {
        self.send(client, replica_id::DEBUGGING, LATEST)
    }

    fn send(&self, client: &mut Client, replica_id: i32, timestamp: i64) -> Option<BTreeMap<TopicPartition, i64>> {
        let partition =
            |number: &i32| ListOffsetsPartition { partition_index: *number, timestamp, ..Default::default() };
        let build = |_: i16| {
            let topics = self.partitions.iter().map(|(name, numbers)| ListOffsetsTopic {
                name: (*name).into(),
                partitions: numbers.iter().map(partition).collect(),
                ..Default::default()
            });
            ListOffsetsRequest { replica_id, topics: topics.collect(), ..Default::default() }
        };
        let answer = client.once(Target::Broker(self.node), build).ok()?;
        let topics = answer.get().ok()?.topics;
        let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p)));
        let known = all.filter(|(_, p)| p.error_code == 0 && p.offset >= 0);
        Some(known.map(|(topic, p)| ((topic.name.to_string(), p.partition_index), p.offset)).collect())
    }
}
