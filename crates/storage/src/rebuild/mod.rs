//! Replaces damaged segments: a [`Rebuild`] writes new ones beside them, from the other replicas, the old segments and the
//! quarantine, and the log swaps them in once they are complete (docs/repair.md). Until then the log is unchanged.
//!
//! This file plans a rebuild and does the swap, and reads nothing. `work.rs` has the rules of the merge, `selection.rs`
//! chooses the replica to ask, `source.rs` is that replica's side, and `give_up.rs` handles the offsets that no replica has.

mod compacted;
mod cursor;
mod doubts;
mod give_up;
mod local;
mod lost_markers;
mod output;
mod replay;
mod selection;
mod source;
mod strays;
#[cfg(test)]
mod tests;
mod work;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use protocol::Offset;
use protocol::time::Now;

pub use compacted::Cancellations;
pub(crate) use cursor::BatchCursor;
pub(crate) use lost_markers::PeerMarker;
pub(crate) use replay::{PendingReplay, REPLAY_FILE};
pub use replay::{ProducerReplay, ReplayStep};
pub use selection::{AnswerVerdict, NextStep, SourceId, SourceSelection};
pub use source::{SourceAnswer, SourceRead, SourceReport};
pub use work::{Rebuild, RebuildInput, RebuildStep, STEP_BYTES};

use crate::Log;
use crate::damage::{Hole, HoleKind};
use crate::disposal::{self, Deletion, SideFiles};
use crate::log::StorageError;
use crate::quarantine::{Entry, Reason};
use crate::segment::{REBUILT, Segment, TimeSource};
use compacted::CompactedMerge;
use doubts::Doubts;
use local::{OldSegment, OldSegments, joined};
use output::{NewSegment, Output};
use strays::Strays;

/// Selects the part of a damaged log that a rebuild replaces.
#[derive(Clone, Debug, Default)]
pub struct RebuildScope {
    /// Another replica has shown that the log is compacted.
    pub is_compacted: bool,
    /// See [`RebuildStep::CancelsRecords`].
    pub cancellations: Cancellations,
    /// The log end when the first pass over a compacted log began. Later passes do not roll the log again.
    pub log_end: Option<Offset>,
    /// Separate damaged places take turns, so that one which has to wait delays no other.
    pub turn: usize,
}

impl Log {
    /// Plans the replacement of one damaged place, or of a whole compacted log. Returns `None` if the log has no damage, and
    /// while the segment with the damage is being sealed.
    pub fn begin_rebuild(
        &mut self,
        scope: &mut RebuildScope,
        quarantine: &[Entry],
        now: Now,
    ) -> Result<Option<Box<Rebuild>>, StorageError> {
        self.trim_damage();
        let spans = self.spans_of(self.holes().iter().filter(|hole| hole.kind != HoleKind::Lost));
        if spans.is_empty() {
            return Ok(self.begin_giving_up(now));
        }
        let is_compacted = scope.is_compacted || self.is_compacted();
        let span = if is_compacted { spans.last() } else { spans.get(scope.turn % spans.len().max(1)) };
        let mut offsets = span.expect("there is one").clone();
        if is_compacted {
            // Any gap may have had the tombstone or marker of a record that the source supplies. That includes the gaps of the
            // active segment, and those that a lagging replica has yet to fetch.
            let log_end = scope.log_end.map_or(self.next_offset, |end| end.min(self.next_offset));
            (scope.log_end, offsets.end) = (Some(log_end), offsets.end.max(log_end));
            self.watch_for_gaps();
        }
        if offsets.end > self.active().base_offset {
            self.roll(self.next_offset, now)?;
            offsets.end = self.next_offset;
        }
        if offsets.end > self.first_unsealed() {
            return Ok(None);
        }
        if is_compacted {
            offsets = self.first_segment_base().min(self.log_start)..self.first_unsealed();
            // The next pass must compare the restored records with all later ones before it drops a tombstone.
            self.cleaned_upto = self.cleaned_upto.map(|_| self.log_start);
        }
        self.cancel_cleaning();
        Ok(Some(Box::new(self.plan_rebuild(offsets, RebuildScope { is_compacted, ..scope.clone() }, quarantine, now))))
    }

    /// All holes are lost offsets. The pass waits for the roll that has followed their discovery.
    fn begin_giving_up(&mut self, now: Now) -> Option<Box<Rebuild>> {
        let offsets = self.spans_of(self.holes().iter()).into_iter().next()?;
        if self.first_unsealed() < self.active().base_offset {
            return None;
        }
        if offsets.end > self.first_unsealed() {
            self.widen_damage(offsets);
            return None;
        }
        self.cancel_cleaning();
        let mut rebuild = self.plan_rebuild(offsets.clone(), RebuildScope::default(), &[], now);
        rebuild.marker_search = Some(Box::new(self.lost_marker_search(offsets)));
        Some(Box::new(rebuild))
    }

    /// The offsets of the segments that these holes lie in. A gap between two segments concerns neither of them.
    fn spans_of<'a>(&self, holes: impl Iterator<Item = &'a Hole>) -> Vec<Range<Offset>> {
        let span = |hole: &Hole| {
            let Range { start, end } = hole.offsets;
            let base = if hole.kind == HoleKind::Gap { start } else { self.base_of_segment(start).min(start) };
            base..self.segment_end(end - 1)
        };
        joined(holes.map(span).collect())
    }

    fn old_segments(&self, offsets: Range<Offset>) -> OldSegments {
        let old = self.segments.range(offsets).map(|(base, segment)| OldSegment {
            offsets: *base..self.segment_end(*base),
            path: segment.path().to_owned(),
            size: u64::from(segment.size),
            deleted_bytes: 0,
            kept_bytes: 0,
        });
        OldSegments::new(self.disk.clone(), old.collect(), self.holes().to_vec(), self.log_start)
    }

    fn plan_rebuild(&self, offsets: Range<Offset>, scope: RebuildScope, quarantine: &[Entry], now: Now) -> Rebuild {
        let old = self.old_segments(offsets.clone());
        let epochs = self.epochs.entries().to_vec();
        let mut strays = Strays::new(self.disk.clone(), quarantine, epochs.clone());
        for (offsets, old) in old.segments.iter().map(|old| (old.offsets.clone(), old)) {
            if self.holes().iter().any(|hole| hole.kind == HoleKind::Suspect && hole.offsets.start == offsets.start) {
                strays.add(old.path.clone(), old.size, offsets.start..self.next_offset);
            }
        }
        // The log may start in the middle of its first batch.
        let is_first = offsets.start <= self.first_segment_base() && offsets.start <= self.log_start;
        let floor = if is_first { Offset::ZERO } else { offsets.start };
        let bases = old.segments.iter().map(|old| old.offsets.start).collect();
        Rebuild {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            generation: self.generation().clone(),
            log_end: self.next_offset,
            next: offsets.start.max(self.log_start),
            is_compacted: scope.is_compacted,
            compacted: CompactedMerge::new(scope.cancellations),
            doubts: Doubts::default(),
            answer_limit: None,
            epochs,
            has_other_epochs: false,
            old,
            strays,
            output: Output::new(self.disk.clone(), &self.dir, &self.config, bases, (offsets.start, floor)),
            offsets,
            input: RebuildInput::Local,
            lost: Vec::new(),
            peer_markers: Vec::new(),
            marker_search: None,
            template: self.quarantine_template(Reason::Damaged, now),
            quarantined: Vec::new(),
        }
    }

    /// Whether the segments that a rebuild replaces are still as they were, or lie below the log start by now.
    pub fn is_rebuilt_by(&self, rebuild: &Rebuild) -> bool {
        let is_there =
            |old: &OldSegment| self.segments.contains_key(&old.offsets.start) || old.offsets.end <= self.log_start;
        Arc::ptr_eq(&rebuild.generation, self.generation()) && rebuild.old.segments.iter().all(is_there)
    }

    /// See [`RebuildStep::MoreDamage`].
    pub fn widen_damage(&mut self, offsets: Range<Offset>) {
        self.note_hole(offsets, HoleKind::Suspect, "does not fit the batches of another replica");
        self.trim_damage();
    }

    /// Swaps in the segments of a complete rebuild, and returns whether any of them differs from the old one. Each rename
    /// replaces one segment as a whole, and the holes stay on record until the last one is on disk.
    pub fn swap_in_rebuild(&mut self, rebuild: &Rebuild, now: Now) -> Result<bool, StorageError> {
        assert!(self.is_rebuilt_by(rebuild), "{}: the rebuild is outdated", self.dir.display());
        let Output { end, gap_end, .. } = rebuild.output;
        let gap_end = if end < rebuild.offsets.end { Some(rebuild.offsets.end) } else { gap_end };
        gap_end.filter(|_| rebuild.is_compacted).into_iter().for_each(|end| self.on_gaps_copied(end));
        // After such a failure the files no longer match this value.
        let failed = |error| io::Error::new(io::ErrorKind::InvalidData, format!("a rebuild did not finish: {error}"));
        let is_changed = self.replace_rebuilt_segments(rebuild, now).map_err(|error| self.failed(failed(error)))?;
        if rebuild.is_compacted && is_changed {
            self.watch_for_gaps();
        }
        if !rebuild.is_giving_up() && !rebuild.lost.is_empty() {
            // The snapshot at this roll keeps what the producer state knows about the lost batches.
            self.roll(self.next_offset, now)?;
        }
        Ok(is_changed)
    }

    fn replace_rebuilt_segments(&mut self, rebuild: &Rebuild, now: Now) -> io::Result<bool> {
        let (offsets, new) = (&rebuild.offsets, &rebuild.output.segments);
        let (mut is_changed, mut end) = (false, offsets.end);
        for segment in new.iter().rev() {
            if !segment.is_unchanged && end > self.log_start {
                self.swap_in_segment(segment, now)?;
                is_changed = true;
            }
            end = segment.base;
        }
        let is_spanned = |base: &Offset| new.binary_search_by_key(base, |segment| segment.base).is_err();
        for base in rebuild.old.segments.iter().map(|old| old.offsets.start).filter(is_spanned) {
            if self.segments.remove(&base).is_some() {
                let pending = disposal::delete_segment(&*self.disk, &self.dir, base, Deletion::Rebuilt)?;
                self.pending_deletions.extend(pending.map(|file| (now.mono_ms, file)));
            }
        }
        self.size = self.segments.values().map(|segment| u64::from(segment.size)).sum();
        self.snapshot_bytes = self.snapshot_bytes.min(self.size);
        self.on_segments_rewritten((offsets.start.min(end), 0), offsets.end - 1);
        if rebuild.has_other_epochs {
            let (start, epochs) = (self.log_start_offset(), &rebuild.output.epochs);
            // A later epoch may stand in for the lost ones of the remote head. The first rebuilt epoch takes its place.
            let has_stand_in = (start + 1..=self.log_start).contains(&offsets.start)
                && epochs.first().is_some_and(|first| self.epochs.epoch_at(start) > Some(first.epoch));
            let from = if has_stand_in { start } else { offsets.start };
            self.epochs.splice(from..rebuild.output.end, epochs, self.next_offset)?;
            if self.config.is_tiered {
                self.epochs.truncate_from_start(start)?;
            }
        }
        let lost = if rebuild.is_giving_up() { &[][..] } else { &rebuild.lost };
        if offsets.start <= self.log_start && lost.first().is_none_or(|lost| lost.start > self.log_start) {
            self.start_at_first_segment()?;
        }
        self.disk.sync_dir_later(&self.dir)?;
        // A crash may have ended an earlier rebuild between its swap and this point.
        self.note_stale_producers(offsets.clone());
        self.replace_holes(offsets, lost, &rebuild.peer_markers);
        self.check();
        Ok(is_changed)
    }

    fn swap_in_segment(&mut self, new: &NewSegment, now: Now) -> io::Result<()> {
        disposal::rename_rebuilt_segment(&*self.disk, &self.dir, new.base)?;
        let mut segment = Segment::open(&self.writes, &self.dir, new.base, new.size, &self.config, now.wall_ms)?;
        (segment.max_timestamp, segment.time_source) = (new.max_timestamp, TimeSource::Batches);
        if let Some(old) = self.segments.get_mut(&new.base) {
            // Records without timestamps keep their age.
            segment.modified_ms = old.modified_ms;
            self.disk.set_modified_later(segment.path(), old.modified_ms)?;
            old.close_later()?;
        } else if let Some((_, next)) = self.segments.range_mut(new.base..).next() {
            // Placeholders have no timestamps, and must not keep retention from the later segments.
            segment.modified_ms = next.modified_ms.min(next.latest_ms());
            self.disk.set_modified_later(segment.path(), segment.modified_ms)?;
        }
        self.segments.insert(new.base, segment);
        Ok(())
    }
}

impl Rebuild {
    /// Lets the rebuild use the copy of a move between directories, which may have been made before the damage.
    pub fn add_copy(&mut self, copy: &Log) {
        let written_end = copy.written_end();
        for (base, segment) in copy.segments.range(..written_end) {
            let end = copy.segment_end(*base).min(written_end);
            let written = segment.cached_position(end).filter(|_| end == written_end).unwrap_or(segment.size);
            self.strays.add(segment.path().to_owned(), u64::from(written), *base..end);
        }
    }

    /// Has the backlog remove the new files that were not swapped in. The next start removes any that remain.
    pub fn discard(self) {
        let _ = self.disk.remove_side_files_later(&self.dir, Box::new(|name| name.ends_with(REBUILT)));
    }
}
