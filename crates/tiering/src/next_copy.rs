//! Chooses the local segment that a replica copies next.

use protocol::{NodeId, Offset};
use storage::{LocalSegment, Log};

use crate::coverage::{Coverage, Extent};
use crate::{Catalog, Replica};

pub(crate) struct NextCopy<'a> {
    /// The active segment has to be rolled first.
    pub segment: &'a LocalSegment,
    /// The first offset that needs the copy.
    pub position: Offset,
}

/// The end of the offsets that a cleaner may have processed, while all of them are local.
///
/// Replicas are cleaned differently. A reader that got a value from one of them, and the later offsets from another that has dropped the
/// tombstone, would see a deleted key again.
// DIFFERS: In Kafka, a new leader of a once compacted log continues behind its predecessor's copies, which can revive deleted keys. Here
// one replica copies all the cleaned offsets, and each replica offloads them together.
pub(crate) fn cleaned_end(log: &Log) -> Option<Offset> {
    let end = log.compacted_end()?.min(log.end_offset());
    (end > log.local_start() && log.remote_head().is_empty()).then_some(end)
}

/// The oldest `count` segments, extended to the [`cleaned_end`] unless there are none.
pub(crate) fn oldest<'a>(local: &'a [LocalSegment], count: usize, log: &Log) -> &'a [LocalSegment] {
    let end = cleaned_end(log).filter(|_| count > 0).unwrap_or(Offset::MIN);
    &local[..count.max(local.partition_point(|segment| segment.offsets.start < end))]
}

impl<'a> NextCopy<'a> {
    // DIFFERS: In Kafka only a leader copies, and only once. Here any replica that still has the records replaces a lost copy.
    pub fn choose(
        replica: &Replica<'_>,
        local: &'a [LocalSegment],
        catalog: &Catalog,
        coverage: &Coverage,
        broker: NodeId,
        wall_ms: i64,
    ) -> Option<NextCopy<'a>> {
        let (log, start) = (replica.log, replica.log.local_start());
        let mut position = coverage.reach(start, Extent::is_sound);
        // Some leader has copied beyond the position, so its copy of that offset is lost, unless it has deleted it.
        let later = coverage.from(position).iter().rfind(|extent| extent.is_whole || extent.is_suspect);
        let is_deleted = || {
            coverage.at(position).is_none() && catalog.deleted_end(log.epochs().entries(), log.end_offset()) > position
        };
        let copied_end = later.filter(|_| !is_deleted()).map(|extent| extent.offsets.end);
        if !replica.policy.copies || !(replica.is_leader || copied_end.is_some()) {
            return None;
        }
        if replica.is_leader && cleaned_end(log).is_some_and(|end| position < end) {
            position = coverage.reach(start, |extent| extent.is_sound() && extent.segment.broker == broker);
        }
        // After an unclean election, the segment that reaches the local start may end in another history. A new replica then needs a copy.
        let is_urgent =
            copied_end.is_some() || (position == start && coverage.at(start - 1).is_some_and(|of| !of.is_whole));
        let due = if is_urgent { local.len() } else { replica.policy.copy_lag.count_exceeding(local, wall_ms) };
        let segment = oldest(local, due, log).iter().find(|segment| segment.offsets.contains(&position))?;
        // The export of a compacted log needs the markers of its open transactions, which a stale follower may lack.
        let stable_end =
            replica.last_stable_offset.max(copied_end.filter(|_| !log.may_be_compacted()).unwrap_or(start));
        let is_ready = match segment.is_sealed {
            true => segment.offsets.end <= stable_end,
            false => is_urgent && local.last() == Some(segment) && segment.size > 0,
        };
        is_ready.then_some(NextCopy { segment, position })
    }
}
