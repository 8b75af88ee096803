//! Finds the remote segments that a log does not read.

use std::collections::BTreeSet;
use std::sync::Arc;

use protocol::wire::Uuid;
use remote::RemoteSegment;
use storage::Log;

use crate::Catalog;
use crate::SegmentState::{CopyFinished, CopyStarted};
use crate::coverage::{Coverage, Extent, agreed_extent};

/// The segments from which the log reads some offset.
pub(crate) fn used_ids(log: &Log, coverage: &Coverage) -> BTreeSet<Uuid> {
    coverage.from(log.log_start_offset()).iter().map(|extent| extent.segment.id).collect()
}

pub(crate) struct UnusedCopies<'a> {
    catalog: &'a Catalog,
    log: &'a Log,
    coverage: &'a Coverage,
    finished: Vec<&'a Arc<RemoteSegment>>,
}

impl<'a> UnusedCopies<'a> {
    pub fn new(catalog: &'a Catalog, log: &'a Log, coverage: &'a Coverage) -> UnusedCopies<'a> {
        let used = used_ids(log, coverage);
        let finished = catalog.segments(CopyFinished).filter(|segment| !used.contains(&segment.id)).collect();
        UnusedCopies { catalog, log, coverage, finished }
    }

    /// The copies that have expired or were abandoned. A broker that has begun a copy since `cutoff_ms` may still finish all of its own.
    pub fn deletable(&self, has_expired: impl Fn(&RemoteSegment) -> bool, cutoff_ms: i64) -> Vec<Arc<RemoteSegment>> {
        let started = || self.catalog.segments(CopyStarted);
        let active: BTreeSet<_> = started().filter(|of| of.copied_ms > cutoff_ms).map(|of| of.broker).collect();
        // Kafka reads the copy that has finished last, and has a gap if a deletion crosses a late finish.
        let is_covered = |of: &RemoteSegment| {
            self.coverage.reach(of.start.max(self.log.log_start_offset()), Extent::is_sound) >= of.end
        };
        let abandoned = started().filter(|of| !active.contains(&of.broker) && (has_expired(of) || is_covered(of)));
        let mut all =
            Vec::from_iter(self.finished.iter().copied().filter(|of| has_expired(of)).chain(abandoned).cloned());
        all.sort_by_key(|segment| segment.start);
        all
    }

    /// The copies that Apache Kafka still lists, although later ones have all their offsets. Kafka reads the segment with the greatest
    /// start, which can be a lost or superseded one.
    pub fn replaced(&self, count_max: usize) -> Vec<Arc<RemoteSegment>> {
        let listed = |segment: &Arc<RemoteSegment>| {
            let extent = agreed_extent(segment, self.log.epochs().entries(), self.log.end_offset());
            extent.filter(|extent| extent.is_whole && !self.catalog.flags(segment.id).is_replaced)
        };
        let candidates = Vec::from_iter(self.finished.iter().copied().filter_map(listed));
        if candidates.is_empty() {
            return Vec::new();
        }
        let mut all = Vec::from_iter(self.catalog.segments(CopyFinished).filter_map(listed));
        all.sort_by_key(|extent| extent.offsets.start);
        // A copy that has finished late may have taken another one's place in Kafka's index, and would leave a gap there.
        let is_later = |new: Uuid, old: Uuid| {
            self.catalog.rank(new) > self.catalog.rank(old)
                && self.catalog.finish_order(new) > self.catalog.finish_order(old)
        };
        let is_covered = |old: &Extent| {
            let mut end = old.offsets.start;
            for new in
                all.iter().filter(|new| new.offsets.end > old.offsets.start && is_later(new.segment.id, old.segment.id))
            {
                if new.offsets.start > end || end >= old.offsets.end {
                    break;
                }
                end = end.max(new.offsets.end);
            }
            end >= old.offsets.end
        };
        candidates.into_iter().filter(is_covered).take(count_max).map(|extent| extent.segment).collect()
    }
}
