//! Selects the groups that the metrics and the page's lag trends cover. The node visits their offsets every few seconds in one pause,
//! and the memory budget alone would let one client store millions.

use coordinator::{GroupShard, GroupSummary};

use super::Coordinators;
use crate::status::GroupCounts;

/// The monitored groups have about this many offsets, and each group counts as [`GROUP_WEIGHT`] more.
const OFFSETS_MAX: usize = 200_000;
const GROUP_WEIGHT: usize = 2;

fn summaries(coordinators: &Coordinators) -> impl Iterator<Item = GroupSummary<'_>> {
    coordinators.serving_groups().flat_map(GroupShard::summaries)
}

/// The groups with members come first.
pub(crate) fn monitored_groups(coordinators: &Coordinators) -> impl Iterator<Item = GroupSummary<'_>> {
    let (active, empty) = (summaries(coordinators), summaries(coordinators));
    let groups = active.filter(|group| group.members > 0).chain(empty.filter(|group| group.members == 0));
    groups.scan(0, |weight, group| {
        let has_room = *weight < OFFSETS_MAX;
        *weight += GROUP_WEIGHT + group.offsets().count();
        has_room.then_some(group)
    })
}

pub(crate) fn group_counts(coordinators: &Coordinators) -> GroupCounts {
    let offsets = coordinators.serving_groups().map(GroupShard::offset_count).sum();
    let mut counts = GroupCounts { offsets, ..Default::default() };
    summaries(coordinators)
        .for_each(|group| *counts.by_kind_and_state.entry((group.kind, group.state)).or_default() += 1);
    counts
}
