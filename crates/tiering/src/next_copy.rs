//! Chooses the local segment that a replica copies next.

use protocol::Offset;
use storage::LocalSegment;

use crate::cleaned::{SeriesPlan, oldest};
use crate::coverage::{Coverage, Extent};
use crate::{Catalog, Replica};

pub(crate) struct NextCopy<'a> {
    /// If this is the active segment, the caller rolls it first.
    pub segment: &'a LocalSegment,
    /// The first offset that needs the copy.
    pub position: Offset,
}

impl<'a> NextCopy<'a> {
    // DIFFERS: In Kafka only a leader copies, and only once. Here any replica that still has the records replaces a lost copy.
    pub fn choose(
        replica: &Replica<'_>,
        local: &'a [LocalSegment],
        catalog: &Catalog,
        coverage: &Coverage,
        series: Option<SeriesPlan>,
        wall_ms: i64,
    ) -> Option<NextCopy<'a>> {
        let (log, start) = (replica.log, replica.log.local_start());
        let position = coverage.reach(start, Extent::is_sound);
        // Some leader has copied beyond the position, so its copy of that offset is lost, unless it has deleted it.
        let later = coverage.from(position);
        let is_passed = later.iter().any(|extent| extent.is_whole || extent.is_suspect);
        let is_deleted = || {
            coverage.at(position).is_none() && catalog.deleted_end(log.epochs().entries(), log.end_offset()) > position
        };
        let copied_end = later.last().filter(|_| is_passed && !is_deleted()).map(|extent| extent.offsets.end);
        // A follower that cannot fetch may have only a part of the cleaned segments, and none of the tombstones.
        let is_current = replica.is_leader || replica.has_heard_leader;
        let is_replacement = copied_end.is_some() || (is_current && series.is_some_and(|series| series.is_replacement));
        if !replica.policy.copies || !(replica.is_leader || is_replacement) {
            return None;
        }
        let position = series.map_or(position, |series| series.position);
        // After an unclean election, the segment that reaches the local start may end in another history. A new replica then needs a copy.
        let is_urgent = is_replacement || (position == start && coverage.at(start - 1).is_some_and(|of| !of.is_whole));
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
