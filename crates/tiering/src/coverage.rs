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

use crate::catalog::{Entry, Provenance};

/// The segments that were found missing or damaged, each with the number of its last failure. Readers try such copies in turn.
pub(crate) type Suspects = BTreeMap<Uuid, u64>;

/// Offsets that are read from one segment.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub segment: Arc<RemoteSegment>,
    pub provenance: Provenance,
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

    /// Whether an offset has another epoch in the log, although a later one agrees.
    fn contradicts(&self, epochs: &[EpochEntry]) -> bool {
        let spans = epoch_spans(&self.segment.epochs, self.offsets.end);
        spans.filter(|(_, span)| span.end > self.offsets.start).any(|(epoch, span)| {
            [span.start.max(self.offsets.start), span.end - 1].into_iter().any(|at| epoch_at(epochs, at) != Some(epoch))
        })
    }

    /// A part of a segment has no known size. It counts as nothing, so that retention keeps too much rather than too little.
    pub fn counted_size(&self) -> u64 {
        if self.offsets == (self.segment.start..self.segment.end) { u64::from(self.segment.size) } else { 0 }
    }
}

/// The extents of a log in order. They do not overlap, and may have gaps. No question about a log passes over all of them.
pub(crate) struct Coverage {
    extents: Vec<Extent>,
    /// The sum of the counted sizes before each extent, and then of all.
    sizes: Vec<u64>,
    /// These include the offsets before the first extent and after the last.
    gaps: Vec<Range<Offset>>,
    /// The starts of the extents that contradict the log's epochs.
    disputed: Vec<Offset>,
}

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

/// The epoch of a segment's last offset, and its end. A segment of a later history has the greater value.
pub fn end_of(segment: &RemoteSegment) -> (Option<LeaderEpoch>, Offset) {
    (epoch_at(&segment.epochs, segment.end - 1), segment.end)
}

/// The offset up to which a segment belongs to the log with these epochs.
pub(crate) fn agreed_end(segment: &RemoteSegment, epochs: &[EpochEntry], log_end: Offset) -> Option<Offset> {
    epoch_spans(&segment.epochs, segment.end).rev().find_map(|(epoch, theirs)| {
        let ours = span_at(epochs, epochs.binary_search_by_key(&epoch, |entry| entry.epoch).ok()?, log_end);
        Some(theirs.end.min(ours.end)).filter(|end| *end > theirs.start.max(ours.start))
    })
}

/// Returns the part of a segment that belongs to the log with these epochs.
pub(crate) fn agreed_extent(entry: &Entry, epochs: &[EpochEntry], log_end: Offset) -> Option<Extent> {
    let Entry { segment, provenance } = entry;
    let end = agreed_end(segment, epochs, log_end)?;
    let start = segment.start.max(segment.epochs.first()?.start_offset).max(epochs.first()?.start_offset);
    let (provenance, is_whole) = (*provenance, end == segment.end);
    (start < end).then(|| Extent {
        segment: segment.clone(),
        provenance,
        offsets: start..end,
        is_whole,
        is_suspect: false,
    })
}

/// Those copies of one offset that no other supersedes.
pub(crate) fn current_copies<'a>(copies: &[&'a Extent]) -> impl Iterator<Item = &'a Extent> {
    copies
        .iter()
        .copied()
        .filter(|old| !copies.iter().any(|new| new.is_whole && new.provenance.supersedes(&old.provenance)))
}

/// Chooses one of the copies for each offset. They are in the order of their starts.
// DIFFERS: Kafka looks an offset up in the segment with the greatest start, and finds nothing if that one ends earlier. Here any
// segment that holds the offset serves it, and an intact one goes first.
fn choose_extents(copies: &[Extent], suspects: &Suspects) -> Vec<Extent> {
    let (mut waiting, mut begun, mut chosen) = (copies, Vec::new(), Vec::with_capacity(copies.len()));
    let mut at = Offset::MIN;
    loop {
        let (reached, later) = waiting.split_at(waiting.iter().take_while(|next| next.offsets.start <= at).count());
        waiting = later;
        begun.extend(reached);
        begun.retain(|extent: &&Extent| extent.offsets.end > at);
        let rank = |of: &&Extent| (Reverse(suspects.get(&of.segment.id)), of.is_whole, of.provenance.rank);
        let Some(best) = current_copies(&begun).max_by_key(rank) else {
            let Some(next) = waiting.first() else { return chosen };
            at = next.offsets.start;
            continue;
        };
        let is_suspect = suspects.contains_key(&best.segment.id);
        let mut overlapping = waiting.iter().take_while(|next| next.offsets.start < best.offsets.end);
        let successor =
            overlapping.find(|next| is_suspect || !best.is_whole || next.provenance.supersedes(&best.provenance));
        let end = successor.map_or(best.offsets.end, |next| next.offsets.start);
        chosen.push(Extent { offsets: at..end, is_suspect, ..best.clone() });
        at = end;
    }
}

impl Coverage {
    /// `copies` are the agreed extents of the finished segments, in the order of their starts.
    pub fn new(copies: &[Extent], suspects: &Suspects, epochs: &[EpochEntry]) -> Coverage {
        let extents = choose_extents(copies, suspects);
        let (mut sizes, mut gaps) = (Vec::with_capacity(extents.len() + 1), Vec::new());
        let (mut size, mut end) = (0, Offset::MIN);
        for extent in &extents {
            sizes.push(size);
            gaps.extend(Some(end..extent.offsets.start).filter(|gap| !gap.is_empty()));
            (size, end) = (size + extent.counted_size(), extent.offsets.end);
        }
        sizes.push(size);
        gaps.push(end..Offset::MAX);
        let disputed = extents.iter().filter(|of| of.contradicts(epochs)).map(|of| of.offsets.start).collect();
        Coverage { extents, sizes, gaps, disputed }
    }

    /// The start of the last extent before `end` that shows a wrong entry among the log's epochs.
    pub fn last_dispute(&self, end: Offset) -> Option<Offset> {
        self.disputed.iter().copied().rfind(|start| *start < end)
    }

    fn count_upto(&self, offset: Offset) -> usize {
        self.extents.partition_point(|extent| extent.offsets.end <= offset)
    }

    /// The counted size of the extents that end among these offsets or at their end.
    pub fn size(&self, offsets: Range<Offset>) -> u64 {
        self.sizes[self.count_upto(offsets.end)] - self.sizes[self.count_upto(offsets.start)]
    }

    /// The extents that end after an offset.
    pub fn from(&self, offset: Offset) -> &[Extent] {
        &self.extents[self.count_upto(offset)..]
    }

    /// The extents that end after the start of these offsets, and begin before their end.
    pub fn overlapping(&self, offsets: Range<Offset>) -> &[Extent] {
        let extents = self.from(offsets.start);
        &extents[..extents.partition_point(|extent| extent.offsets.start < offsets.end)]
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
        let clipped = self.gaps.iter().map(|gap| gap.start.max(offsets.start)..gap.end.min(offsets.end));
        clipped.filter(|gap| !gap.is_empty()).collect()
    }
}
