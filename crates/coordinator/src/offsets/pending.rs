//! The offsets of open transactions. They are invisible until the transaction's commit marker is in the log.

use std::collections::{BTreeMap, BTreeSet};

use super::{CommittedOffset, TopicPartition};
use crate::footprint::of_map;
use crate::machine::Ticket;

/// Offsets by producer id and group. Invariant: `of_group` lists exactly the producers that have pending offsets in
/// each group.
#[derive(Default)]
pub(super) struct PendingOffsets {
    by_producer: BTreeMap<i64, BTreeMap<String, BTreeMap<TopicPartition, CommittedOffset>>>,
    of_group: BTreeMap<String, BTreeSet<i64>>,
}

impl PendingOffsets {
    pub fn put(&mut self, producer_id: i64, group: &str, key: TopicPartition, offset: CommittedOffset) {
        let groups = self.by_producer.entry(producer_id).or_default();
        groups.entry(group.to_owned()).or_default().insert(key, offset);
        self.of_group.entry(group.to_owned()).or_default().insert(producer_id);
    }

    /// Removes the offsets of a write that the log refused.
    pub fn withdraw(&mut self, producer_id: i64, group: &str, written: Ticket) {
        if let Some(offsets) = self.by_producer.get_mut(&producer_id).and_then(|groups| groups.get_mut(group)) {
            offsets.retain(|_, pending| pending.written != written);
        }
        self.remove_if_empty(producer_id, group);
    }

    fn remove_if_empty(&mut self, producer_id: i64, group: &str) {
        let Some(groups) = self.by_producer.get_mut(&producer_id) else { return };
        if groups.get(group).is_none_or(BTreeMap::is_empty) {
            groups.remove(group);
            if groups.is_empty() {
                self.by_producer.remove(&producer_id);
            }
            if let Some(producers) = self.of_group.get_mut(group) {
                producers.remove(&producer_id);
                if producers.is_empty() {
                    self.of_group.remove(group);
                }
            }
        }
    }

    /// Removes the pending offsets that were written before a deletion. A later non-transactional commit does not
    /// remove them: readers of stable offsets still wait until the transaction ends.
    pub fn delete(&mut self, group: &str, topic: &str, partition: i32, written: Ticket) {
        let key = (topic.to_owned(), partition);
        for producer in self.of_group.get(group).cloned().unwrap_or_default() {
            let offsets = self.by_producer.get_mut(&producer).and_then(|groups| groups.get_mut(group));
            if let Some(offsets) = offsets {
                if offsets.get(&key).is_some_and(|pending| pending.written < written) {
                    offsets.remove(&key);
                }
            }
            self.remove_if_empty(producer, group);
        }
    }

    pub fn delete_group(&mut self, group: &str, written: Ticket) {
        for (topic, partition) in self.partitions_of(group) {
            self.delete(group, &topic, partition, written);
        }
    }

    pub fn has(&self, group: &str, topic: &str, partition: i32) -> bool {
        let Some(producers) = self.of_group.get(group) else { return false };
        let key = (topic.to_owned(), partition);
        producers.iter().any(|p| self.by_producer.get(p).and_then(|g| g.get(group)?.get(&key)).is_some())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, TopicPartition, &CommittedOffset)> {
        let groups = self.by_producer.values().flatten();
        groups.flat_map(|(group, offsets)| offsets.iter().map(move |(key, o)| (group.as_str(), key.clone(), o)))
    }

    pub fn bytes_of(&self, group: &str) -> usize {
        let producers = self.of_group.get(group).into_iter().flatten();
        let of_producer = |offsets: &BTreeMap<TopicPartition, CommittedOffset>| {
            let of_texts: usize = offsets.iter().map(|((topic, _), offset)| topic.len() + offset.metadata.len()).sum();
            600 + group.len() + of_map(offsets) + of_texts
        };
        producers.filter_map(|producer| self.by_producer.get(producer)?.get(group)).map(of_producer).sum()
    }

    pub fn has_group(&self, group: &str) -> bool {
        self.of_group.contains_key(group)
    }

    pub fn partitions_of(&self, group: &str) -> BTreeSet<TopicPartition> {
        let producers = self.of_group.get(group).into_iter().flatten();
        let offsets = producers.filter_map(|p| self.by_producer.get(p)?.get(group));
        offsets.flat_map(|offsets| offsets.keys().cloned()).collect()
    }

    /// Removes and returns the producer's offsets that were written before `before`.
    pub fn take(&mut self, producer_id: i64, before: Ticket) -> Vec<(String, TopicPartition, CommittedOffset)> {
        let Some(groups) = self.by_producer.get_mut(&producer_id) else { return Vec::new() };
        let mut taken = Vec::new();
        for (group, offsets) in &mut *groups {
            let of_transaction = offsets.extract_if(.., |_, pending| pending.written < before);
            taken.extend(of_transaction.map(|(key, offset)| (group.clone(), key, offset)));
        }
        let names: Vec<String> = groups.keys().cloned().collect();
        for group in names {
            self.remove_if_empty(producer_id, &group);
        }
        taken
    }

    pub fn check(&self) {
        let mut entries = 0;
        for (producer_id, groups) in &self.by_producer {
            assert!(!groups.is_empty(), "producer {producer_id} has an entry without groups");
            for (group, offsets) in groups {
                assert!(!offsets.is_empty(), "producer {producer_id} has an entry without offsets");
                let is_indexed = self.of_group.get(group).is_some_and(|producers| producers.contains(producer_id));
                assert!(is_indexed, "producer {producer_id} is missing from the index of {group}");
                entries += 1;
            }
        }
        assert_eq!(entries, self.of_group.values().map(BTreeSet::len).sum::<usize>(), "the index has stale producers");
    }
}
