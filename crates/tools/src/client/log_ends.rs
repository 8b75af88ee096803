//! Finds the records that a leader has accepted and that consumers cannot see yet.

use std::collections::BTreeMap;
use std::time::Duration;

use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::enums::replica_id;
use protocol::messages::ListOffsetsRequest;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};

use super::consumer::TopicPartition;
use super::{Client, Target};

/// Healthy followers copy a record within these pauses.
const RECHECK_MS: [u64; 3] = [10, 40, 150];

/// Partition numbers by topic.
pub type PartitionList<'a> = BTreeMap<&'a str, Vec<i32>>;

fn list<'a>(keys: impl IntoIterator<Item = &'a TopicPartition>) -> PartitionList<'a> {
    let mut list = PartitionList::new();
    keys.into_iter().for_each(|(topic, partition)| list.entry(topic).or_default().push(*partition));
    list
}

impl Client {
    /// Groups partitions by their leaders in the cached metadata, and leaves out those without one.
    pub fn by_leader<'a>(&self, keys: impl IntoIterator<Item = (&'a str, i32)>) -> BTreeMap<i32, PartitionList<'a>> {
        let mut lists: BTreeMap<i32, PartitionList<'a>> = BTreeMap::new();
        for (topic, partition) in keys {
            if let Some(leader) = self.metadata.leader(topic, partition) {
                lists.entry(leader).or_default().entry(topic).or_default().push(partition);
            }
        }
        lists
    }

    /// Sends one ListOffsets request. A partition with an error has no entry.
    pub fn offsets_of_broker(
        &mut self,
        node: i32,
        replica_id: i32,
        partitions: &PartitionList<'_>,
        timestamp: i64,
    ) -> Option<BTreeMap<TopicPartition, i64>> {
        let partition =
            |number: &i32| ListOffsetsPartition { partition_index: *number, timestamp, ..Default::default() };
        let build = |_: i16| {
            let topics = partitions.iter().map(|(name, numbers)| ListOffsetsTopic {
                name: (*name).into(),
                partitions: numbers.iter().map(partition).collect(),
                ..Default::default()
            });
            ListOffsetsRequest { replica_id, topics: topics.collect(), ..Default::default() }
        };
        let answer = self.once(Target::Broker(node), build).ok()?;
        let topics = answer.get().ok()?.topics;
        let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p)));
        let known = all.filter(|(_, p)| p.error_code == 0 && p.offset >= 0);
        Some(known.map(|(topic, p)| ((topic.name.to_string(), p.partition_index), p.offset)).collect())
    }

    /// Counts the records that stay above the high watermark, because the ISR is too small or a follower is stalled. Producers
    /// with `acks=1` have seen them acknowledged. A partition has no entry if its count is unknown.
    pub fn waiting_records(
        &mut self,
        leader: i32,
        partitions: &PartitionList<'_>,
    ) -> Option<BTreeMap<TopicPartition, i64>> {
        let mut log_ends = self.offsets_of_broker(leader, replica_id::DEBUGGING, partitions, LATEST)?;
        let mut counts = BTreeMap::new();
        for pause_ms in [0].into_iter().chain(RECHECK_MS) {
            if log_ends.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(pause_ms));
            let ends = self.offsets_of_broker(leader, replica_id::CONSUMER, &list(log_ends.keys()), LATEST)?;
            log_ends.retain(|key, log_end| {
                let count = ends.get(key).map(|end| (*log_end - end).max(0));
                counts.extend(count.map(|count| (key.clone(), count)));
                count != Some(0)
            });
        }
        Some(counts)
    }
}
