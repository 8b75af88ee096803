//! The rules for a log that was once compacted.
//!
//! Replicas are cleaned differently. A reader that got a value from one of them, and the later offsets from another that has dropped the
//! tombstone, would see a deleted key again.

use protocol::wire::Uuid;
use protocol::{NodeId, Offset};
use remote::RemoteSegment;
use storage::{LocalSegment, Log};

use crate::coverage::{Coverage, Extent};
use crate::{Catalog, MetadataRecord, SegmentState, UpdateFlags};

/// The end of the local segments that a cleaner may have processed.
// DIFFERS: In Kafka, a new leader of a once compacted log continues behind its predecessor's copies, which can revive deleted keys. Here
// one replica copies all the cleaned offsets, and each replica offloads them together.
pub(crate) fn cleaned_end(log: &Log, local: &[LocalSegment]) -> Option<Offset> {
    let bound = log.compacted_end()?;
    // A log that Apache Kafka has tiered may have been compacted long ago, and only the cleaner's offset shows that.
    let end = if log.remote_head().is_empty() { bound } else { log.cleaned_upto()? };
    let last =
        local.iter().rfind(|segment| segment.offsets.start.max(log.local_start()) < end.min(segment.offsets.end));
    last.map(|segment| segment.offsets.end)
}

/// The oldest `count` segments, extended to the [`cleaned_end`] once any of the cleaned ones is among them or is gone.
pub(crate) fn oldest<'a>(local: &'a [LocalSegment], count: usize, log: &Log) -> &'a [LocalSegment] {
    let end = cleaned_end(log, local).filter(|_| count > 0 || !log.remote_head().is_empty()).unwrap_or(Offset::MIN);
    &local[..count.max(local.partition_point(|segment| segment.offsets.start < end))]
}

/// A leader's copies of its cleaned segments, which supersede the incomplete ones of other replicas. They finish in one batch of metadata.
#[derive(Default)]
pub(crate) struct Series {
    /// This is `None` unless the leader is copying a series.
    end: Option<Offset>,
    uploaded: Vec<(RemoteSegment, UpdateFlags)>,
}

impl Series {
    /// Returns the offset that a leader's series needs next, or `None` if it needs no series.
    pub fn position(
        &mut self,
        log: &Log,
        local: &[LocalSegment],
        catalog: &Catalog,
        coverage: &Coverage,
        broker: NodeId,
    ) -> Option<Offset> {
        let (start, copies) = (log.local_start(), coverage.from(log.local_start()));
        // The broker's log may have been replaced or cleaned since it has made a copy.
        let is_own = |copy: &RemoteSegment| {
            let source = local.get(local.partition_point(|segment| segment.offsets.end < copy.end));
            copy.broker == broker && source.is_some_and(|of| (of.offsets.end, of.size) == (copy.end, copy.size.into()))
        };
        let last_cleaned = copies.iter().rfind(|extent| catalog.flags(extent.segment.id).is_cleaned);
        let own_end = cleaned_end(log, local).filter(|_| log.remote_head().is_empty());
        self.end = own_end.max(last_cleaned.map(|extent| extent.offsets.end)).filter(|end| {
            coverage.reach(start, Extent::is_sound) < *end
                && copies.iter().any(|extent| extent.offsets.start < *end && !is_own(&extent.segment))
        });
        self.end.map(|_| self.uploaded.last().map_or(start, |(last, _)| last.end.max(start)))
    }

    /// Returns the records that finish the series, or a copy that belongs to none.
    pub fn add(&mut self, segment: RemoteSegment, flags: UpdateFlags) -> Option<Vec<MetadataRecord>> {
        let is_complete = self.end.is_none_or(|end| segment.end >= end);
        self.uploaded.push((segment, flags));
        let finish = |(segment, flags)| MetadataRecord::update(&segment, SegmentState::CopyFinished, flags);
        is_complete.then(|| std::mem::take(self).uploaded.into_iter().map(finish).collect())
    }

    pub fn ids(&self) -> impl Iterator<Item = Uuid> {
        self.uploaded.iter().map(|(segment, _)| segment.id)
    }
}
