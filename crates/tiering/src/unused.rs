//! Finds the remote segments that a log does not read.

use std::collections::BTreeSet;
use std::sync::Arc;

use protocol::Offset;
use remote::RemoteSegment;

use crate::SegmentState::CopyStarted;
use crate::coverage::{Coverage, Extent};
use crate::{Amount, Catalog};

/// The finished segments that serve no offset.
#[derive(Default)]
pub(crate) struct UnusedCopies {
    /// These have no record of the log. They lie below its start, or belong to another history.
    pub foreign: Vec<Arc<RemoteSegment>>,
    /// Replicas roll at different offsets, so a change of leader leaves segments that others cover.
    pub duplicates: Vec<Arc<RemoteSegment>>,
    /// The duplicates that Apache Kafka still lists, although later copies have all their offsets. Kafka reads the segment with the greatest
    /// start, which can be a lost or superseded one.
    pub replaced: Vec<Arc<RemoteSegment>>,
    /// The other finished segments.
    pub used: Amount,
}

impl UnusedCopies {
    /// `copies` are those from which the coverage was made.
    pub fn new(copies: &[Extent], foreign: Vec<Arc<RemoteSegment>>, coverage: &Coverage) -> UnusedCopies {
        let mut unused = UnusedCopies { foreign, ..UnusedCopies::default() };
        let (mut chosen, mut others) = (coverage.from(Offset::MIN), copies);
        for copy in copies {
            for rest in [&mut chosen, &mut others] {
                *rest = &rest[rest.iter().take_while(|of| of.offsets.end <= copy.offsets.start).count()..];
            }
            let mut overlapping = chosen.iter().take_while(|of| of.offsets.start < copy.offsets.end);
            if overlapping.any(|of| Arc::ptr_eq(&of.segment, &copy.segment)) {
                unused.used.add(Amount::of([u64::from(copy.segment.size)].into_iter()));
            } else {
                unused.duplicates.push(copy.segment.clone());
                unused.replaced.extend(is_replaced(copy, others).then(|| copy.segment.clone()));
            }
        }
        unused
    }

    /// The copies that have expired or were abandoned. A broker that has begun a copy since `cutoff_ms` may still finish all of its own.
    pub fn deletable(
        &self,
        catalog: &Catalog,
        has_expired: impl Fn(&RemoteSegment) -> bool,
        is_covered: impl Fn(&RemoteSegment) -> bool,
        cutoff_ms: i64,
    ) -> Vec<Arc<RemoteSegment>> {
        let started = || catalog.segments(CopyStarted);
        let active: BTreeSet<_> = started().filter(|of| of.copied_ms > cutoff_ms).map(|of| of.broker).collect();
        // Kafka reads the copy that has finished last, and has a gap if a deletion crosses a late finish.
        let abandoned = started().filter(|of| !active.contains(&of.broker) && (has_expired(of) || is_covered(of)));
        let expired = self.foreign.iter().chain(&self.duplicates).filter(|of| has_expired(of));
        let mut all = Vec::from_iter(expired.chain(abandoned).cloned());
        all.sort_by_key(|segment| segment.start);
        all
    }
}

/// `others` are in the order of their starts.
fn is_replaced(old: &Extent, others: &[Extent]) -> bool {
    let is_listed = |of: &Extent| of.is_whole && !of.provenance.annotations.is_replaced;
    // A copy that has finished late may have taken another one's place in Kafka's index, and would leave a gap there.
    let is_later = |Extent { provenance: new, .. }: &Extent| {
        new.rank > old.provenance.rank && new.finish_order > old.provenance.finish_order
    };
    let overlapping = others.iter().take_while(|new| new.offsets.start < old.offsets.end);
    let reach = |end: Offset, new: &Extent| if new.offsets.start <= end { end.max(new.offsets.end) } else { end };
    is_listed(old)
        && overlapping.filter(|new| is_listed(new) && is_later(new)).fold(old.offsets.start, reach) >= old.offsets.end
}
