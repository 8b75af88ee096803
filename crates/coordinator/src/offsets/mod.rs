//! The committed offsets of all groups of a shard. This module sees a group only through [`crate::kind::GroupKind`].

mod commit;
mod committed;
mod delete;
mod endings;
mod expiry;
mod pending;
#[cfg(test)]
mod tests;
mod transactional;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use self::commit::OffsetTopic;
pub(crate) use self::commit::fail_commit;
use self::committed::Offsets;
pub use self::committed::{CommittedOffset, OffsetView};
pub(crate) use self::committed::{OffsetChange, TopicPartition, parse_record};
pub(crate) use self::delete::{DeletedTopics, write_tombstones};
use self::endings::Endings;
pub(crate) use self::expiry::ExpiryPass;
use self::pending::PendingOffsets;
use crate::context::{Context, OnCommit};
use crate::events::Commit;
use crate::footprint::ChangedGroups;
use crate::machine::Ticket;

/// Invariants: every group in `committed` has at least one offset; the tickets in `timeouts` increase.
#[derive(Default)]
pub(crate) struct OffsetStore {
    committed: BTreeMap<String, Offsets>,
    pending: PendingOffsets,
    endings: Endings,
    pub changed: ChangedGroups,
    /// The offset commits that clients wait for, with the times at which they time out. Both increase along the queue.
    timeouts: VecDeque<(i64, Ticket)>,
}

impl OffsetStore {
    pub fn get(&self, group: &str, topic: &str, partition: i32) -> Option<OffsetView<'_>> {
        let moved = self.committed.get(group).and_then(|offsets| offsets.get(topic, partition));
        if self.endings.is_empty() {
            return moved;
        }
        let unmoved = self.pending_outcomes(group, topic, partition).filter(|(outcome, _)| *outcome == Some(true));
        unmoved.map(|(_, offset)| offset).chain(moved).max_by_key(|offset| offset.written)
    }

    /// Unlike [`OffsetStore::of_group`], this includes the offsets of committed transactions that have not moved yet.
    pub fn all_of(&self, group: &str) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> + use<'_> {
        let has_unmoved = !self.endings.is_empty() && self.pending.has_group(group);
        let merged = has_unmoved.then(|| {
            let all = self.of_group(group).chain(self.pending.of_group(group));
            let partitions = BTreeSet::from_iter(all.map(|(topic, partition, _)| (topic, partition))).into_iter();
            Vec::from_iter(partitions.filter_map(|(topic, p)| Some((topic, p, self.get(group, topic, p)?))))
        });
        merged.into_iter().flatten().chain(self.of_group(group).take_while(move |_| !has_unmoved))
    }

    pub fn of_group(&self, group: &str) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> + use<'_> {
        self.committed.get(group).into_iter().flat_map(Offsets::iter)
    }

    pub fn commits(&self, group: &str) -> impl Iterator<Item = (&str, i32, OffsetView<'_>, Commit)> + use<'_> {
        self.committed.get(group).into_iter().flat_map(Offsets::commits)
    }

    pub fn topics_of(&self, group: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.committed.get(group).into_iter().flat_map(Offsets::topics)
    }

    /// The number of offsets that [`OffsetStore::all_of`] may visit.
    pub fn stored_count(&self, group: &str) -> usize {
        self.committed.get(group).map_or(0, Offsets::count) + self.pending.count_of(group)
    }

    pub fn count(&self) -> usize {
        self.committed.values().map(Offsets::count).sum()
    }

    /// Returns the groups that have committed offsets, and then those that have pending ones.
    pub fn group_ids(&self) -> impl Iterator<Item = &String> {
        self.committed.keys().chain(self.pending.group_ids())
    }

    /// Applies the commits and deletions of the write `written`. Returns whether it committed any offset.
    pub fn apply(&mut self, group: &str, changes: Vec<OffsetChange>, written: Ticket) -> bool {
        let (mut has_commit, mut changed, mut has_dropped_pending) = (false, 0, false);
        // Most commits find their group, and need no copy of its id.
        let offsets = match self.committed.get_mut(group) {
            Some(offsets) => offsets,
            None => self.committed.entry(group.to_owned()).or_default(),
        };
        for (topic, partition, offset) in changes {
            has_commit |= offset.is_some();
            if offset.is_none() {
                has_dropped_pending |= self.pending.delete(group, &topic, partition, written);
            }
            changed += offsets.put(&topic, partition, offset);
        }
        self.changed.note(group, if has_dropped_pending { ChangedGroups::LARGE } else { changed });
        if offsets.is_empty() {
            self.committed.remove(group);
        }
        has_commit
    }

    /// An estimate of the memory of a group's committed and pending offsets. It has room for at least `reserved` offsets.
    pub fn bytes_of(&self, group: &str, reserved: usize) -> usize {
        let committed = self.committed.get(group).map_or(0, |offsets| offsets.bytes(group));
        committed.max(Offsets::bytes_for(group, reserved)) + self.pending.bytes_of(group)
    }

    pub fn check(&self) {
        assert!(self.committed.values().all(|offsets| !offsets.is_empty()), "a group has an entry without offsets");
        assert!(self.timeouts.iter().map(|(_, ticket)| ticket).is_sorted(), "commit timeouts are out of order");
        self.pending.check();
    }
}

/// Returns the group's non-transactional offsets that are written but not yet committed.
pub(crate) fn uncommitted_of<'a>(
    group: &'a str,
    cx: &'a Context,
) -> impl Iterator<Item = (&'a str, i32, OffsetView<'a>)> {
    let changes = cx.writes_of(group).flat_map(|(_, action)| match action {
        OnCommit::Offsets { offsets, .. } => &offsets[..],
        _ => &[],
    });
    changes.filter_map(|(topic, partition, offset)| Some((topic.as_str(), *partition, offset.as_ref()?.view())))
}
