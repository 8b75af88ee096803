//! Finds the leader epochs of a log's own history in the remote segments, for a log whose epoch file is lost or damaged.

use std::cmp::Reverse;
use std::sync::Arc;

use protocol::{LeaderEpoch, Offset};
use remote::RemoteSegment;
use storage::{EpochEntry, Log};

use crate::coverage::{Coverage, epoch_at, epoch_spans};
use crate::{Catalog, SegmentState};

/// Returns the epochs for which the log's first one stands in, and the offset at which they end.
pub(crate) fn head_epochs(catalog: &Catalog, log: &Log) -> Option<(Vec<EpochEntry>, Offset)> {
    let (epochs, local_start) = (log.epochs().entries(), log.local_start());
    let end = epochs.get(1).map_or(Offset::MAX, |second| second.start_offset).min(log.first_batch_offset());
    let next = epoch_at(epochs, end)?;
    // If the first local segments are lost too, the copies may end among them. No batch then shows the epoch at the local start.
    let copy_ends = catalog.segments(SegmentState::CopyFinished).map(|segment| segment.end);
    let mut ends = Vec::from_iter(copy_ends.filter(|at| (local_start + 1..end).contains(at)).chain([end]));
    ends.sort();
    let found = ends.into_iter().rev().map(|end| (epochs_below(catalog, end, next), end)).find(|of| !of.0.is_empty());
    let found = found.or_else(|| (local_start < end).then(|| (latest_epochs(catalog, local_start, next), local_start)));
    let stand_in = epoch_at(epochs, log.log_start_offset());
    found.filter(|(found, _)| found.iter().any(|entry| Some(entry.epoch) != stand_in))
}

/// No checksum covers the epoch file or its copy in a remote segment, but the metadata have one. A record that agrees with the log proves
/// all earlier ones of its segment and of its epoch. Returns the corrected epochs and their end, if the record at `anchor` or its extent
/// contradicts the log's own.
pub(crate) fn corrected_epochs(
    catalog: &Catalog,
    log: &Log,
    coverage: &Coverage,
    anchor: Offset,
) -> Option<(Vec<EpochEntry>, Offset)> {
    let own = log.epochs().entries();
    let agreed_end = coverage.at(anchor).map(|extent| extent.offsets.end);
    let next = epoch_at(own, agreed_end.map_or(anchor, |end| end - 1))?;
    let mut proven = walk_back(catalog, agreed_end.unwrap_or(anchor), next, |epoch, next, _| epoch == next);
    let end = agreed_end.unwrap_or(anchor).min(log.local_start());
    proven.retain(|entry| entry.start_offset < end);
    let first = proven.first()?;
    let earlier = own.iter().take_while(|of| of.epoch <= first.epoch && of.start_offset < first.start_offset);
    let mut epochs = Vec::from_iter(earlier.chain(&proven).copied());
    epochs.dedup_by_key(|entry| entry.epoch);
    let mut changes = own.iter().chain(&epochs).map(|of| of.start_offset.max(log.log_start_offset()));
    changes
        .any(|at| at < end && epoch_at(&epochs, at).is_some_and(|epoch| Some(epoch) != epoch_at(own, at)))
        .then_some((epochs, end))
}

/// Epochs that were rebuilt from the remaining batches lack those that began in a hole. Returns the epochs to use around an offset in it, and
/// their end. `is_listed` says that a copy of the offset agrees with the log's own epochs.
pub(crate) fn hole_epochs(
    catalog: &Catalog,
    log: &Log,
    offset: Offset,
    is_listed: bool,
) -> Option<(Vec<EpochEntry>, Offset)> {
    let (epochs, may_lack_epoch) = (log.epochs().entries(), !is_listed && log.epochs().may_be_rebuilt());
    if let Some(head) = may_lack_epoch.then(|| head_epochs(catalog, log)).flatten().filter(|(_, end)| offset < *end) {
        return Some(head);
    }
    let next = epochs.iter().find(|entry| entry.start_offset > offset)?;
    let found = epochs_below(catalog, next.start_offset, next.epoch);
    // An epoch that the log lacks altogether may belong to an abandoned history.
    let epoch = epoch_at(&found, offset);
    let is_proven = epoch.is_some() && found.last().is_some_and(|last| last.epoch == next.epoch);
    (is_proven || (may_lack_epoch && epoch > epoch_at(epochs, offset))).then_some((found, next.start_offset))
}

/// Returns the epochs of the segments that lead up to `end`. The log's record at `end` has the epoch `next`.
pub(crate) fn epochs_below(catalog: &Catalog, end: Offset, next: LeaderEpoch) -> Vec<EpochEntry> {
    let epochs_at = |offset| {
        let holds = move |segment: &&Arc<RemoteSegment>| (segment.start..segment.end).contains(&offset);
        catalog.segments(SegmentState::CopyFinished).filter(holds).filter_map(move |of| epoch_at(&of.epochs, offset))
    };
    // A segment of an earlier history continues with other records than the log.
    let is_foreign = epochs_at(end - 1).all(|epoch| epoch != next) && epochs_at(end).any(|epoch| epoch < next);
    if is_foreign { Vec::new() } else { latest_epochs(catalog, end, next) }
}

/// Walks back from `end` through the segments of the latest history that can precede the epoch `next`.
fn latest_epochs(catalog: &Catalog, end: Offset, next: LeaderEpoch) -> Vec<EpochEntry> {
    // The log's own segments may be deleted, while those of an earlier history remain.
    walk_back(catalog, end, next, |epoch, next, end| {
        epoch == next || (epoch < next && !catalog.begins_below(next, end))
    })
}

/// Collects the epochs of the segments before `end`, where the record has the epoch `next`. `may_precede` gets the epochs on both sides
/// of an offset, and that offset.
fn walk_back(
    catalog: &Catalog,
    end: Offset,
    next: LeaderEpoch,
    may_precede: impl Fn(LeaderEpoch, LeaderEpoch, Offset) -> bool,
) -> Vec<EpochEntry> {
    let mut by_end: Vec<_> = catalog.segments(SegmentState::CopyFinished).collect();
    by_end.sort_by_key(|segment| Reverse(segment.end));
    let (mut waiting, mut reaching) = (by_end.into_iter().peekable(), Vec::new());
    let (mut spans, mut end, mut next) = (Vec::new(), end, next);
    loop {
        reaching.extend(std::iter::from_fn(|| waiting.next_if(|segment| segment.end >= end)));
        reaching.retain(|segment| segment.start < end);
        let fits = |epoch: &LeaderEpoch| may_precede(*epoch, next, end);
        let epoch = |segment: &RemoteSegment| epoch_at(&segment.epochs, end - 1).filter(fits);
        let Some(segment) = reaching.iter().filter(|of| epoch(of).is_some()).max_by_key(|of| epoch(of)) else { break };
        for (epoch, offsets) in epoch_spans(&segment.epochs, end).rev() {
            spans.push(EpochEntry { epoch, start_offset: offsets.start });
            (end, next) = (offsets.start, epoch);
        }
    }
    spans.reverse();
    spans.dedup_by_key(|entry| entry.epoch);
    spans
}
