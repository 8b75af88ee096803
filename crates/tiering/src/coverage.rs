//! Decides which remote segment holds each offset of a log.
//!
//! Segments overlap, because replicas roll at different offsets, and after an unclean election some belong to another history. As between
//! replicas, an offset with the same leader epoch in a segment and in the log proves that they agree up to there (KIP-101).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};
use remote::RemoteSegment;
use storage::EpochEntry;

use crate::{Catalog, SegmentState};

/// The segments that were found missing or damaged, each with the number of its last failure. Readers try such copies in turn.
pub(crate) type Suspects = BTreeMap<Uuid, u64>;

/// Offsets that are read from one segment.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub segment: Arc<RemoteSegment>,
    pub offsets: Range<Offset>,
    /// The segment agrees with the log up to its end, so its producer snapshot belongs to the log too.
    pub is_whole: bool,
    /// A read or a verification has found the segment missing or damaged.
    pub is_suspect: bool,
}

impl Extent {
    /// Only such an extent makes a local copy unnecessary.
    pub fn is_sound(&self) -> bool {
        self.is_whole && !self.is_suspect
    }
}

/// The extents of a log in order. They do not overlap, and may have gaps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage(Arc<[Extent]>);

/// The offsets of each epoch that has any.
pub(crate) fn epoch_spans(
    epochs: &[EpochEntry],
    end: Offset,
) -> impl DoubleEndedIterator<Item = (LeaderEpoch, Range<Offset>)> {
    (0..epochs.len()).map(move |at| (epochs[at].epoch, span_at(epochs, at, end))).filter(|(_, span)| !span.is_empty())
}

fn span_at(epochs: &[EpochEntry], at: usize, end: Offset) -> Range<Offset> {
    epochs[at].start_offset..epochs.get(at + 1).map_or(end, |next| next.start_offset.min(end))
}

pub(crate) fn epoch_at(epochs: &[EpochEntry], offset: Offset) -> Option<LeaderEpoch> {
    epochs[..epochs.partition_point(|entry| entry.start_offset <= offset)].last().map(|entry| entry.epoch)
}

/// Returns the part of a segment that belongs to the log with these epochs.
pub(crate) fn agreed_extent(segment: &Arc<RemoteSegment>, epochs: &[EpochEntry], log_end: Offset) -> Option<Extent> {
    let end = epoch_spans(&segment.epochs, segment.end).rev().find_map(|(epoch, theirs)| {
        let ours = span_at(epochs, epochs.binary_search_by_key(&epoch, |entry| entry.epoch).ok()?, log_end);
        Some(theirs.end.min(ours.end)).filter(|end| *end > theirs.start.max(ours.start))
    })?;
    let start = segment.start.max(segment.epochs.first()?.start_offset).max(epochs.first()?.start_offset);
    let extent =
        Extent { segment: segment.clone(), offsets: start..end, is_whole: end == segment.end, is_suspect: false };
    (start < end).then_some(extent)
}

/// Those copies of one offset that no other supersedes.
pub(crate) fn current_copies<'a>(copies: &'a [Extent], catalog: &Catalog) -> impl Iterator<Item = &'a Extent> {
    copies
        .iter()
        .filter(|old| !copies.iter().any(|new| new.is_whole && catalog.supersedes(new.segment.id, old.segment.id)))
}

impl Coverage {
    // DIFFERS: Kafka looks an offset up in the segment with the greatest start, and finds nothing if that one ends earlier. Here any
    // segment that holds the offset serves it, and an intact one goes first.
    pub fn new(catalog: &Catalog, suspects: &Suspects, epochs: &[EpochEntry], log_end: Offset) -> Coverage {
        let finished = catalog.segments(SegmentState::CopyFinished);
        let agreed = finished.filter_map(|segment| agreed_extent(segment, epochs, log_end));
        let mut all: Vec<Extent> =
            agreed.map(|extent| Extent { is_suspect: suspects.contains_key(&extent.segment.id), ..extent }).collect();
        all.sort_by_key(|extent| extent.offsets.start);
        let (mut waiting, mut begun, mut chosen) = (&all[..], Vec::new(), Vec::new());
        let mut at = Offset::MIN;
        loop {
            let (reached, later) = waiting.split_at(waiting.partition_point(|next| next.offsets.start <= at));
            waiting = later;
            begun.extend_from_slice(reached);
            begun.retain(|extent| extent.offsets.end > at);
            let next_start = waiting.first().map(|next| next.offsets.start);
            let rank = |Extent { segment, is_whole, .. }: &&Extent| {
                (Reverse(suspects.get(&segment.id)), *is_whole, catalog.rank(segment.id))
            };
            at = match (current_copies(&begun, catalog).max_by_key(rank), next_start) {
                (None, None) => return Coverage(chosen.into()),
                (None, Some(next_start)) => next_start,
                (Some(best), _) => {
                    let mut overlapping = waiting.iter().take_while(|next| next.offsets.start < best.offsets.end);
                    let successor = overlapping
                        .find(|next| !best.is_sound() || catalog.supersedes(next.segment.id, best.segment.id));
                    let offsets = at..successor.map_or(best.offsets.end, |next| next.offsets.start);
                    chosen.push(Extent { offsets: offsets.clone(), ..best.clone() });
                    offsets.end
                }
            };
        }
    }

    /// The extents that end after an offset.
    pub fn from(&self, offset: Offset) -> &[Extent] {
        &self.0[self.0.partition_point(|extent| extent.offsets.end <= offset)..]
    }

    pub fn at(&self, offset: Offset) -> Option<&Extent> {
        self.from(offset).first().filter(|extent| extent.offsets.start <= offset)
    }

    /// The offset up to which accepted extents follow each other from `offset` on.
    pub fn reach(&self, offset: Offset, accepts: impl Fn(&Extent) -> bool) -> Offset {
        let mut end = offset;
        for extent in self.from(offset) {
            if extent.offsets.start > end || !accepts(extent) {
                break;
            }
            end = extent.offsets.end;
        }
        end
    }

    /// The ranges among these offsets that no extent holds.
    pub fn gaps(&self, offsets: Range<Offset>) -> Vec<Range<Offset>> {
        let (mut gaps, mut at) = (Vec::new(), offsets.start);
        for extent in self.from(offsets.start).iter().take_while(|extent| extent.offsets.start < offsets.end) {
            gaps.push(at..extent.offsets.start);
            at = extent.offsets.end;
        }
        gaps.push(at..offsets.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}
