//! The rules for a log that was once compacted.
//!
//! Replicas are cleaned differently. A reader that got a value from one of them, and the later offsets from another that has dropped the
//! tombstone, would see a deleted key again. So a replica offloads its cleaned segments together, and only if their copies come from one
//! replica of its own history. Otherwise it first copies them all again, as a *series*. Its further records are no reason for that, because it
//! may have missed their tombstones.

use protocol::records::HEADER_LEN;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset};
use remote::RemoteSegment;
use storage::{EpochEnd, LocalSegment, Log};

use crate::coverage::{Coverage, Extent};
use crate::{Annotations, MetadataRecord, Replica, SegmentState};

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

/// Whether the log has lost the first of its cleaned segments, and would serve another replica's in their place. Its own bound can be too
/// high, so the copy has to confirm that the cleaned offsets go on.
pub(crate) fn lacks_first_segments(log: &Log, coverage: &Coverage) -> bool {
    let head = log.remote_head();
    let horizon = || coverage.at(head.end - 1)?.provenance.annotations.horizon;
    !head.is_empty()
        && log.compacted_end().is_some_and(|bound| head.end < bound.min(log.end_offset()))
        && horizon().is_some_and(|horizon| head.end < horizon.end_offset)
}

#[derive(Clone, Copy)]
pub(crate) struct SeriesPlan {
    /// The offset that the series needs next.
    pub position: Offset,
    /// The present copies are mixed, or were cleaned in another history. The replica must not offload against them.
    pub is_replacement: bool,
}

/// A replica's copies of its cleaned segments. They finish in one batch of metadata.
#[derive(Default)]
pub(crate) struct Series {
    /// This is `None` unless the replica needs a series.
    end: Option<Offset>,
    uploaded: Vec<(RemoteSegment, Annotations)>,
}

impl Series {
    /// Returns `None` if the replica needs no series.
    pub fn plan(
        &mut self,
        replica: &Replica<'_>,
        local: &[LocalSegment],
        coverage: &Coverage,
        broker: NodeId,
    ) -> Option<SeriesPlan> {
        let (log, start) = (replica.log, replica.log.local_start());
        let (copies, copied_end) = (coverage.from(start), coverage.reach(start, Extent::is_sound));
        let (bound, is_all_local) = (log.compacted_end().unwrap_or(start), log.remote_head().is_empty());
        let is_cleaned = |extent: &&Extent| extent.provenance.annotations.is_cleaned;
        let own_end = cleaned_end(log, local).filter(|_| is_all_local);
        let end = own_end.max(copies.iter().rfind(is_cleaned).map(|extent| extent.offsets.end));
        let cleaned = copies.iter().filter(|extent| is_cleaned(extent) || extent.offsets.start < bound);
        let mut neighbours = cleaned.clone().zip(cleaned.skip(1));
        let is_mixed =
            is_all_local && end <= Some(copied_end) && neighbours.any(|(earlier, later)| are_mixed(earlier, later));
        let mut horizons = copies.iter().filter_map(|extent| extent.provenance.annotations.horizon);
        // Cleaned segments behind a remote head would make a mix themselves.
        let is_replacement = is_mixed || ((is_all_local || bound <= start) && horizons.any(|end| has_lost(log, end)));
        // A follower that is behind replaces a lost copy with as much as it has.
        let stable = local.iter().map(|of| of.offsets.end).rfind(|end| *end <= replica.last_stable_offset);
        let end = if replica.is_leader || (is_replacement && replica.has_heard_leader) { end } else { end.min(stable) };
        self.end = end.filter(|end| {
            let is_foreign = |of: &Extent| of.offsets.start < *end && !is_copy_of(&of.segment, local, broker);
            is_replacement || (copied_end < *end && copies.iter().any(is_foreign))
        });
        let position = self.uploaded.last().map_or(start, |(last, _)| last.end.max(start));
        self.end.map(|_| SeriesPlan { position, is_replacement })
    }

    /// The annotations of a copy that begins now.
    pub fn annotations(&self, replica: &Replica<'_>, start: Offset) -> Annotations {
        let log = replica.log;
        let is_cleaned = self.end.is_some() || cleaned_end(log, &log.local_segments()) > Some(start);
        let end = log.compacted_end().filter(|_| is_cleaned).map(|end| end.min(replica.high_watermark));
        let horizon = end.and_then(|end| Some(EpochEnd { epoch: log.epochs().epoch_at(end - 1)?, end_offset: end }));
        Annotations { is_cleaned, horizon, ..Annotations::default() }
    }

    /// Whether a rebuild or a truncation has changed a segment since the series has copied it.
    pub fn is_outdated(&self, log: &Log, local: &[LocalSegment]) -> bool {
        self.uploaded.iter().any(|(copy, _)| copy.start >= log.local_start() && !is_copy_of(copy, local, copy.broker))
    }

    /// Returns the records that finish the series, or a copy that belongs to none.
    pub fn add(&mut self, segment: RemoteSegment, annotations: Annotations) -> Option<Vec<MetadataRecord>> {
        let is_complete = self.end.is_none_or(|end| segment.end >= end);
        self.uploaded.push((segment, annotations));
        let finish = |(segment, annotations)| MetadataRecord::update(&segment, SegmentState::CopyFinished, annotations);
        is_complete.then(|| std::mem::take(self).uploaded.into_iter().map(finish).collect())
    }

    pub fn ids(&self) -> impl Iterator<Item = Uuid> {
        self.uploaded.iter().map(|(segment, _)| segment.id)
    }
}

/// Whether two copies may come from differently cleaned logs. A broker that has learnt of the compaction between them has rebuilt its log.
fn are_mixed(earlier: &Extent, later: &Extent) -> bool {
    let is_cleaned = |extent: &Extent| extent.provenance.annotations.is_cleaned;
    earlier.segment.broker != later.segment.broker || (is_cleaned(later) && !is_cleaned(earlier))
}

/// Whether an election has replaced the last record of another replica's history. A log that only lags has no later epoch.
fn has_lost(log: &Log, end: EpochEnd) -> bool {
    log.latest_epoch() > Some(end.epoch)
        && log.epochs().epoch_at(end.end_offset.saturating_sub(1)).is_some_and(|epoch| epoch != end.epoch)
}

/// The broker's log may have been replaced or cleaned since it has made a copy.
fn is_copy_of(copy: &RemoteSegment, local: &[LocalSegment], broker: NodeId) -> bool {
    let source = local.get(local.partition_point(|segment| segment.offsets.end < copy.end));
    // The copy of an empty segment has one empty batch.
    let is_same = |of: &LocalSegment| (of.offsets.end, of.size.max(HEADER_LEN as u64)) == (copy.end, copy.size.into());
    copy.broker == broker && source.is_some_and(is_same)
}
