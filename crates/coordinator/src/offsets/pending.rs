//! The offsets of open transactions, and those of ended ones that have not moved yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{CommittedOffset, OffsetView, TopicPartition};
use crate::footprint::of_map;
use crate::machine::Ticket;

/// One write of one partition's offset. The order of the fields is that of the index.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PendingKey {
    pub producer_id: i64,
    pub written: Ticket,
    pub group: String,
    pub partition: TopicPartition,
}

#[derive(Default)]
struct GroupOffsets {
    /// By partition and producer id, in the order of their writes. The last one counts, but the log may still refuse it.
    versions: BTreeMap<(TopicPartition, i64), Vec<CommittedOffset>>,
    count: usize,
}

/// Invariant: `by_producer` indexes exactly the offsets of `by_group`, and no inner collection is empty.
#[derive(Default)]
pub(super) struct PendingOffsets {
    by_group: BTreeMap<String, GroupOffsets>,
    by_producer: BTreeSet<PendingKey>,
}

impl PendingOffsets {
    pub fn put(&mut self, mut key: PendingKey, offset: CommittedOffset, is_committed: impl Fn(Ticket) -> bool) {
        self.by_producer.insert(key.clone());
        let group = self.by_group.entry(key.group.clone()).or_default();
        let versions =
            group.versions.entry((key.partition.clone(), key.producer_id)).or_insert_with(|| Vec::with_capacity(1));
        group.count -= versions.len();
        versions.pop_if(|last| last.written == offset.written);
        versions.push(offset);
        let count = versions.partition_point(|version| is_committed(version.written)).saturating_sub(1);
        for replaced in versions.drain(..count) {
            key.written = replaced.written;
            self.by_producer.remove(&key);
        }
        versions.shrink_to(2 * versions.len());
        group.count += versions.len();
    }

    /// The key must exist.
    pub fn remove(&mut self, key: &PendingKey) -> CommittedOffset {
        self.by_producer.remove(key);
        let entry = (key.partition.clone(), key.producer_id);
        let group = self.by_group.get_mut(&key.group).expect("the group has the key");
        let versions = group.versions.get_mut(&entry).expect("the partition has the key");
        let removed = versions.remove(versions.partition_point(|version| version.written < key.written));
        if versions.is_empty() {
            group.versions.remove(&entry);
        }
        group.count -= 1;
        if group.count == 0 {
            self.by_group.remove(&key.group);
        }
        removed
    }

    /// Returns the producer's first offset among the writes in `tickets`.
    pub fn first_of(&self, producer_id: i64, tickets: Range<Ticket>) -> Option<PendingKey> {
        let (group, partition) = (String::new(), (String::new(), i32::MIN));
        let first =
            self.by_producer.range(PendingKey { producer_id, written: tickets.start, group, partition }..).next();
        first.filter(|key| key.producer_id == producer_id && key.written < tickets.end).cloned()
    }

    /// Returns the keys of a partition's offsets whose producer id and ticket `is_wanted` accepts.
    pub fn keys_of(
        &self,
        group: &str,
        topic: &str,
        partition: i32,
        is_wanted: impl Fn(i64, Ticket) -> bool,
    ) -> Vec<PendingKey> {
        let all = self.of_partition(group, topic, partition).map(|(producer_id, offset)| (producer_id, offset.written));
        let key = |(producer_id, written)| PendingKey {
            producer_id,
            written,
            group: group.to_owned(),
            partition: (topic.to_owned(), partition),
        };
        all.filter(|(producer_id, written)| is_wanted(*producer_id, *written)).map(key).collect()
    }

    /// Removes the offsets of a write that the log refused.
    pub fn withdraw(&mut self, producer_id: i64, written: Ticket) {
        while let Some(key) = self.first_of(producer_id, written..Ticket(written.0 + 1)) {
            self.remove(&key);
        }
    }

    /// Returns a partition's offsets with their producer ids.
    pub fn of_partition(
        &self,
        group: &str,
        topic: &str,
        partition: i32,
    ) -> impl Iterator<Item = (i64, OffsetView<'_>)> + use<'_> {
        let entry = move |producer_id| ((topic.to_owned(), partition), producer_id);
        let range = self.by_group.get(group).map(|offsets| offsets.versions.range(entry(i64::MIN)..=entry(i64::MAX)));
        range
            .into_iter()
            .flatten()
            .flat_map(|((_, producer_id), all)| all.iter().map(|offset| (*producer_id, offset.view())))
    }

    /// Removes the pending offsets that were written before a deletion. A later non-transactional commit does not
    /// remove them: readers of stable offsets still wait until the transaction ends. Returns whether there were any.
    pub fn delete(&mut self, group: &str, topic: &str, partition: i32, written: Ticket) -> bool {
        let keys = self.keys_of(group, topic, partition, |_, ticket| ticket < written);
        keys.iter().for_each(|key| _ = self.remove(key));
        !keys.is_empty()
    }

    pub fn delete_group(&mut self, group: &str, written: Ticket) {
        for (topic, partition) in self.partitions_of(group) {
            self.delete(group, &topic, partition, written);
        }
    }

    pub fn has(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.of_partition(group, topic, partition).next().is_some()
    }

    pub fn group_ids(&self) -> impl Iterator<Item = &String> {
        self.by_group.keys()
    }

    pub fn of_group(&self, group: &str) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> + use<'_> {
        let offsets = self.by_group.get(group).into_iter().flat_map(|offsets| &offsets.versions);
        offsets.flat_map(|(((topic, partition), _), all)| {
            all.iter().map(|offset| (topic.as_str(), *partition, offset.view()))
        })
    }

    /// Each offset counts generously, for its entries in both collections.
    pub fn bytes_of(&self, group: &str) -> usize {
        let Some(offsets) = self.by_group.get(group) else { return 0 };
        let of_entry = |(topic, _, offset): (&str, i32, OffsetView<'_>)| {
            1_000 + group.len() + 2 * topic.len() + offset.metadata.len()
        };
        of_map(&offsets.versions) + self.of_group(group).map(of_entry).sum::<usize>()
    }

    pub fn count_of(&self, group: &str) -> usize {
        self.by_group.get(group).map_or(0, |offsets| offsets.count)
    }

    pub fn has_group(&self, group: &str) -> bool {
        self.by_group.contains_key(group)
    }

    pub fn partitions_of(&self, group: &str) -> BTreeSet<TopicPartition> {
        self.of_group(group).map(|(topic, partition, _)| (topic.to_owned(), partition)).collect()
    }

    pub fn check(&self) {
        for PendingKey { producer_id, written, group, partition } in &self.by_producer {
            let versions = &self.by_group[group].versions[&(partition.clone(), *producer_id)];
            assert!(versions.iter().any(|version| version.written == *written), "the index has a removed offset");
        }
        assert!(self.group_ids().all(|group| self.of_group(group).count() == self.count_of(group)), "a count is wrong");
        let count: usize = self.by_group.values().map(|offsets| offsets.count).sum();
        assert_eq!(self.by_producer.len(), count, "the index lacks offsets");
    }
}
