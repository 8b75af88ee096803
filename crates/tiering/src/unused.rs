//! Finds the remote segments that a log does not read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::wire::Uuid;
use remote::RemoteSegment;
use storage::Log;

use crate::Catalog;
use crate::SegmentState::{CopyFinished, CopyStarted};
use crate::coverage::{Coverage, Extent, agreed_extent};

fn unread<'a>(
    catalog: &'a Catalog,
    log: &Log,
    coverage: &Coverage,
) -> impl Iterator<Item = &'a Arc<RemoteSegment>> + use<'a> {
    let used: BTreeSet<Uuid> = coverage.from(log.log_start_offset()).iter().map(|extent| extent.segment.id).collect();
    catalog.segments(CopyFinished).filter(move |segment| !used.contains(&segment.id))
}

pub(crate) fn expired_copies(
    catalog: &Catalog,
    log: &Log,
    coverage: &Coverage,
    has_expired: impl Fn(&RemoteSegment) -> bool,
) -> Vec<Arc<RemoteSegment>> {
    let unused = unread(catalog, log, coverage).chain(catalog.segments(CopyStarted));
    unused.filter(|segment| has_expired(segment)).cloned().collect()
}

/// The unfinished copies of the brokers that have begun none since `cutoff_ms`, as far as other copies have the same records. Kafka reads the
/// copy that has finished last, and has a gap if a deletion crosses that record.
pub(crate) fn abandoned_copies<'a>(
    catalog: &'a Catalog,
    log: &'a Log,
    coverage: &'a Coverage,
    cutoff_ms: i64,
) -> impl Iterator<Item = Arc<RemoteSegment>> {
    let active: BTreeSet<_> =
        catalog.segments(CopyStarted).filter(|of| of.copied_ms > cutoff_ms).map(|of| of.broker).collect();
    let is_covered =
        |of: &RemoteSegment| coverage.reach(of.start.max(log.log_start_offset()), Extent::is_sound) >= of.end;
    catalog.segments(CopyStarted).filter(move |of| !active.contains(&of.broker) && is_covered(of)).cloned()
}

/// The copies that Apache Kafka still lists, although later ones have all their offsets. Kafka reads the segment with the greatest start,
/// which can be a lost or superseded one.
pub(crate) fn replaced_copies<'a>(
    catalog: &'a Catalog,
    log: &'a Log,
    coverage: &Coverage,
) -> impl Iterator<Item = &'a Arc<RemoteSegment>> + use<'a> {
    let whole = |of| agreed_extent(of, log.epochs().entries(), log.end_offset()).filter(|extent| extent.is_whole);
    let listed = move |of: &'a Arc<RemoteSegment>| whole(of).filter(|_| !catalog.flags(of.id).is_replaced);
    let mut by_start = None;
    unread(catalog, log, coverage).filter(move |old| {
        let Some(Extent { offsets, .. }) = listed(old) else { return false };
        let all = by_start.get_or_insert_with(|| {
            let extents = catalog.segments(CopyFinished).filter_map(listed);
            BTreeMap::from_iter(extents.map(|of| ((of.offsets.start, of.segment.id), of.offsets.end)))
        });
        let begun = all.iter().take_while(|((start, _), _)| *start < offsets.end);
        let later = begun
            .filter(|((_, id), end)| **end > offsets.start && catalog.finish_order(*id) > catalog.finish_order(old.id));
        later.fold(offsets.start, |at, ((start, _), end)| if *start <= at { at.max(*end) } else { at }) >= offsets.end
    })
}
