//! The offsets of open transactions. They are invisible until the transaction's commit marker is in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::{CommittedOffset, GroupPartition, TopicPartition};
use crate::footprint::of_map;
use crate::machine::Ticket;

/// Invariant: `by_producer` indexes exactly the entries of `by_group`, and no inner collection is empty.
#[derive(Default)]
pub(super) struct PendingOffsets {
    /// Each group's offsets by partition and producer id, in the order of their writes. The last one counts, but the log may still
    /// refuse it.
    by_group: BTreeMap<String, BTreeMap<(TopicPartition, i64), Vec<CommittedOffset>>>,
    by_producer: BTreeMap<i64, BTreeMap<String, BTreeSet<TopicPartition>>>,
}

impl PendingOffsets {
    pub fn put(
        &mut self,
        producer_id: i64,
        group: &str,
        key: TopicPartition,
        offset: CommittedOffset,
        is_committed: impl Fn(Ticket) -> bool,
    ) {
        self.by_producer.entry(producer_id).or_default().entry(group.to_owned()).or_default().insert(key.clone());
        let versions = self
            .by_group
            .entry(group.to_owned())
            .or_default()
            .entry((key, producer_id))
            .or_insert_with(|| Vec::with_capacity(1));
        versions.pop_if(|last| last.written == offset.written);
        versions.push(offset);
        versions.drain(..versions.partition_point(|version| is_committed(version.written)).saturating_sub(1));
        versions.shrink_to(2 * versions.len());
    }

    /// Removes the offsets whose tickets `is_wanted` accepts, and returns the last.
    pub fn remove_if(
        &mut self,
        group: &str,
        entry: &(TopicPartition, i64),
        is_wanted: impl Fn(Ticket) -> bool,
    ) -> Option<CommittedOffset> {
        let offsets = self.by_group.get_mut(group)?;
        let versions = offsets.get_mut(entry)?;
        let removed = versions.extract_if(.., |offset| is_wanted(offset.written)).last();
        if !versions.is_empty() {
            return removed;
        }
        offsets.remove(entry);
        if offsets.is_empty() {
            self.by_group.remove(group);
        }
        let groups = self.by_producer.get_mut(&entry.1).expect("the index has every entry");
        if groups.get_mut(group).is_some_and(|keys| keys.remove(&entry.0) && keys.is_empty()) {
            groups.remove(group);
        }
        if groups.is_empty() {
            self.by_producer.remove(&entry.1);
        }
        removed
    }

    /// Removes the offsets of a write that the log refused.
    pub fn withdraw(&mut self, producer_id: i64, group: &str, written: Ticket) {
        let keys = self.by_producer.get(&producer_id).and_then(|groups| groups.get(group));
        for key in keys.cloned().unwrap_or_default() {
            self.remove_if(group, &(key, producer_id), |ticket| ticket == written);
        }
    }

    fn entries_of(&self, group: &str, topic: &str, partition: i32) -> impl Iterator<Item = &(TopicPartition, i64)> {
        let entry = move |producer_id| ((topic.to_owned(), partition), producer_id);
        let range = self.by_group.get(group).map(|offsets| offsets.range(entry(i64::MIN)..=entry(i64::MAX)));
        range.into_iter().flatten().map(|(entry, _)| entry)
    }

    /// Removes the pending offsets that were written before a deletion. A later non-transactional commit does not
    /// remove them: readers of stable offsets still wait until the transaction ends.
    pub fn delete(&mut self, group: &str, topic: &str, partition: i32, written: Ticket) {
        for entry in self.entries_of(group, topic, partition).cloned().collect::<Vec<_>>() {
            self.remove_if(group, &entry, |ticket| ticket < written);
        }
    }

    pub fn delete_group(&mut self, group: &str, written: Ticket) {
        for (topic, partition) in self.partitions_of(group) {
            self.delete(group, &topic, partition, written);
        }
    }

    pub fn has(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.entries_of(group, topic, partition).next().is_some()
    }

    pub fn group_ids(&self) -> impl Iterator<Item = &String> {
        self.by_group.keys()
    }

    pub fn of_group(&self, group: &str) -> impl Iterator<Item = (&str, i32, &CommittedOffset)> {
        let offsets = self.by_group.get(group).into_iter().flatten();
        offsets.flat_map(|(((topic, partition), _), all)| all.iter().map(|offset| (topic.as_str(), *partition, offset)))
    }

    /// Each offset counts as if its producer had no other, because the index then takes the most.
    pub fn bytes_of(&self, group: &str) -> usize {
        let Some(offsets) = self.by_group.get(group) else { return 0 };
        let of_entry = |(topic, _, offset): (&str, i32, &CommittedOffset)| {
            1_000 + group.len() + 2 * topic.len() + offset.metadata.len()
        };
        of_map(offsets) + self.of_group(group).map(of_entry).sum::<usize>()
    }

    pub fn count_of(&self, group: &str) -> usize {
        self.by_group.get(group).map_or(0, BTreeMap::len)
    }

    pub fn has_group(&self, group: &str) -> bool {
        self.by_group.contains_key(group)
    }

    pub fn partitions_of(&self, group: &str) -> BTreeSet<TopicPartition> {
        self.by_group.get(group).into_iter().flat_map(BTreeMap::keys).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the producer's first `count` groups and partitions behind `cursor`.
    pub fn keys_after(&self, producer_id: i64, cursor: Option<&GroupPartition>, count: usize) -> Vec<GroupPartition> {
        let from = cursor.map_or(Unbounded, |(group, _)| Included(group));
        let groups = self.by_producer.get(&producer_id).map(|groups| groups.range::<String, _>((from, Unbounded)));
        let keys = groups.into_iter().flatten().flat_map(|(group, keys)| {
            let from = cursor.filter(|(of, _)| of == group).map_or(Unbounded, |(_, key)| Excluded(key));
            keys.range((from, Unbounded)).map(|key| (group.clone(), key.clone()))
        });
        keys.take(count).collect()
    }

    pub fn check(&self) {
        let mut indexed = 0;
        for (producer_id, groups) in &self.by_producer {
            assert!(!groups.is_empty(), "producer {producer_id} has an entry without groups");
            for (group, keys) in groups {
                assert!(!keys.is_empty(), "producer {producer_id} has an entry without offsets");
                assert!(keys.iter().all(|key| self.by_group[group].contains_key(&(key.clone(), *producer_id))));
                indexed += keys.len();
            }
        }
        assert_eq!(indexed, self.by_group.values().map(BTreeMap::len).sum::<usize>(), "the index lacks offsets");
    }
}
