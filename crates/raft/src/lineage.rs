//! Tells the histories of one cluster id apart. Offsets and epochs cannot, because both repeat after all controllers are formatted,
//! or restored from the same backup.
//!
//! Snapshots and the quorum's messages carry a [`Lineage`] in tagged fields, which Apache Kafka ignores.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::Offset;
use protocol::wire::UnknownTags;

const SKIPPED_TAG: u32 = 0x5a57;
const IDS_TAG: u32 = 0x5a58;
/// A message has this field if its sender leads.
const LEADER_TAG: u32 = 0x5a59;
/// A field's further entries are ignored.
const RECOVERIES_MAX: usize = 1024;

/// The origin of a node's metadata. Each snapshot passes it on to the next, except one of Apache Kafka or of an earlier release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The offsets that recoveries have left out. A node with committed changes among them has another history.
    pub skipped: Vec<Range<Offset>>,
    /// The history ids by offset. An id is the checksum of the first committed batch after a format or a recovery, which has the time of
    /// that election.
    pub ids: BTreeMap<Offset, u32>,
}

fn pairs_in(tags: &UnknownTags, wanted: u32) -> impl Iterator<Item = (i64, i64)> {
    let bytes = tags.get(wanted).unwrap_or_default();
    let pairs = bytes.as_chunks::<8>().0.as_chunks::<2>().0.iter().take(RECOVERIES_MAX);
    pairs.map(|[first, second]| (i64::from_be_bytes(*first), i64::from_be_bytes(*second)))
}

fn with_pairs(tags: UnknownTags, tag: u32, pairs: impl Iterator<Item = [i64; 2]>) -> UnknownTags {
    let bytes: Vec<u8> = pairs.flatten().flat_map(i64::to_be_bytes).collect();
    if bytes.is_empty() { tags } else { tags.and(tag, &bytes) }
}

pub(crate) fn is_from_leader(tags: &UnknownTags) -> bool {
    tags.contains(LEADER_TAG)
}

impl Lineage {
    pub(crate) fn from_tags(tags: &UnknownTags) -> Lineage {
        Lineage {
            skipped: pairs_in(tags, SKIPPED_TAG).map(|(start, end)| Offset(start)..Offset(end)).collect(),
            ids: pairs_in(tags, IDS_TAG).map(|(offset, id)| (Offset(offset), id as u32)).collect(),
        }
    }

    pub(crate) fn to_tags(&self, is_leader: bool) -> UnknownTags {
        let tags =
            with_pairs(UnknownTags::default(), SKIPPED_TAG, self.skipped.iter().map(|gap| [gap.start.0, gap.end.0]));
        let tags = with_pairs(tags, IDS_TAG, self.ids.iter().map(|(offset, id)| [offset.0, (*id).into()]));
        if is_leader { tags.and(LEADER_TAG, &[]) } else { tags }
    }

    /// The offset at which the latest recovery has started this history, or 0.
    pub(crate) fn recovered_start(&self) -> Offset {
        self.skipped.last().map_or(Offset::ZERO, |gap| gap.end.saturating_add(1))
    }

    /// The recovery's gap that contains this offset.
    pub(crate) fn gap_at(&self, offset: Offset) -> Option<&Range<Offset>> {
        self.skipped.iter().find(|gap| gap.contains(&offset))
    }

    /// An offset from which the two have separate histories, so that neither continues the other.
    pub(crate) fn fork(&self, other: &Lineage) -> Option<Offset> {
        let differing = self.ids.iter().find(|(offset, id)| other.ids.get(offset).is_some_and(|theirs| theirs != *id));
        differing.map(|(offset, _)| *offset).or(self.skipped_by(other)).or(other.skipped_by(self))
    }

    /// Finds a recovery that has committed records here, and that `other` has left out. A recovery that has not run yet gives way.
    fn skipped_by(&self, other: &Lineage) -> Option<Offset> {
        let has_run = |gap: &&Range<Offset>| self.ids.contains_key(&gap.end.saturating_add(1));
        let is_left_out = |gap: &&Range<Offset>| other.gap_at(gap.end).is_some();
        self.skipped.iter().filter(has_run).find(is_left_out).map(|gap| gap.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage(skipped: &[(i64, i64)], ids: &[(i64, u32)]) -> Lineage {
        Lineage {
            skipped: skipped.iter().map(|(start, end)| Offset(*start)..Offset(*end)).collect(),
            ids: ids.iter().map(|(offset, id)| (Offset(*offset), *id)).collect(),
        }
    }

    #[test]
    fn histories_fork_only_if_neither_continues_the_other() {
        let restored = lineage(&[(50, 999)], &[(0, 7), (1000, u32::MAX)]);
        assert_eq!(Lineage::from_tags(&restored.to_tags(true)), restored);
        for (case, other, fork) in [
            ("an empty node", lineage(&[], &[]), None),
            ("before the restore", lineage(&[], &[(0, 7)]), None),
            ("restored, and not started yet", lineage(&[(50, 999)], &[(0, 7)]), None),
            ("restored to a lower offset, and not started yet", lineage(&[(40, 990)], &[(0, 7)]), None),
            ("recovered again", lineage(&[(50, 999), (1100, 1999)], &[(0, 7), (1000, u32::MAX), (2000, 9)]), None),
            ("recovered from a copy of Apache Kafka", lineage(&[(1100, 1999)], &[(2000, 9)]), None),
            ("formatted", lineage(&[], &[(0, 8)]), Some(Offset(0))),
            ("restored from the same backup", lineage(&[(50, 999)], &[(0, 7), (1000, 9)]), Some(Offset(1000))),
            ("restored from an older backup", lineage(&[(40, 990)], &[(0, 7), (991, 9)]), Some(Offset(40))),
            ("restored over this one", lineage(&[(50, 1999)], &[(0, 7)]), Some(Offset(50))),
        ] {
            assert_eq!((restored.fork(&other), other.fork(&restored)), (fork, fork), "{case}");
        }
    }
}
