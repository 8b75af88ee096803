//! The steps of a rebuild, which a worker runs. Each one decides, for the next offsets, which batches the new segments get.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{Batch, BatchHeader, Batches, set_partition_leader_epoch};
use protocol::{LeaderEpoch, Offset};

use super::compacted::{Cancellations, Choice, CompactedMerge};
use super::cursor::{IntactBatch, first_offset};
use super::doubts::{Doubts, StepSummary, hull};
use super::local::OldSegments;
use super::lost_markers::{LostMarkerSearch, PeerMarker};
use super::output::Output;
use super::source::SourceReport;
use super::strays::{Strays, may_hide_election};
use crate::damage::{Hole, HoleKind};
use crate::disk::DiskRef;
use crate::disposal::{Piece, TailCut};
use crate::placeholder::{is_placeholder, is_thinned};
use crate::quarantine::{self, Entry};
use crate::scan::differ_in_one_bit;
use crate::scrub::{has_listed_epoch, listed_epoch};
use crate::{EpochEntry, Log};

/// A step copies about this much, and a source should send about as much at once.
pub const STEP_BYTES: u64 = 4 << 20;
/// This many decoded bytes count as one byte of a step.
const UNPACKED_PER_BYTE: u64 = 16;
/// This many gaps in one answer are the work of a cleaner, whatever the topic's policy is today.
const COMPACTED_GAPS_MIN: usize = 3;
/// Further lost ranges are merged into the last one.
const LOST_RANGES_MAX: usize = 16;
/// Further markers of other replicas are ignored.
const PEER_MARKERS_MAX: usize = 64 << 10;

pub enum RebuildInput {
    /// The step needs no other replica; see [`Rebuild::wanted_offset`].
    Local,
    /// The answer of another replica. Below `trusted_end` its leader epochs overrule the local ones. It follows this
    /// replica and has nothing to truncate below `matched_end`.
    Source { batches: Vec<u8>, report: SourceReport, trusted_end: Offset, matched_end: Offset },
    /// No replica that answers has the offsets below `until`. With `is_final`, all of them have answered.
    NoSource { until: Offset, is_final: bool },
}

#[derive(Debug, PartialEq, Eq)]
pub enum RebuildStep {
    Advanced,
    /// The source has nothing for the offsets below this one.
    SourceLacks(Offset),
    /// The source's next batch has another leader epoch than this log had there.
    SourceDiverges,
    /// The source's log is compacted, so the rebuild must start again and replace the whole log.
    SourceIsCompacted,
    /// The rebuild must start again with these offsets as a further hole.
    MoreDamage(Range<Offset>),
    /// The pass has kept records whose tombstones or markers may be gone, so the rebuild must start again and drop them.
    CancelsRecords(Cancellations),
    /// Only a replica that has not answered can have these offsets.
    Blocked(Range<Offset>),
    /// The new segments are on disk, and so are the quarantine's copies of the old ones.
    Complete,
}

/// Invariant: `output` has the chosen batches of all offsets below `next`.
pub struct Rebuild {
    pub(super) disk: DiskRef,
    pub(super) dir: PathBuf,
    pub(super) generation: Arc<()>,
    /// The offsets of the segments to replace.
    pub(super) offsets: Range<Offset>,
    pub(super) log_end: Offset,
    pub(super) next: Offset,
    /// Gaps may be a cleaner's work, so the other replica is asked for every offset.
    pub(super) is_compacted: bool,
    pub(super) compacted: CompactedMerge,
    pub(super) doubts: Doubts,
    /// The next answer is not the primary source's. It is used up to the end of these offsets, or up to a hole that begins among them.
    pub(super) answer_limit: Option<Range<Offset>>,
    pub(super) epochs: Vec<EpochEntry>,
    pub(super) has_other_epochs: bool,
    pub(super) old: OldSegments,
    pub(super) strays: Strays,
    pub(super) output: Output,
    pub(super) input: RebuildInput,
    pub(super) lost: Vec<Range<Offset>>,
    pub(super) peer_markers: Vec<PeerMarker>,
    /// Only the pass that gives up lost offsets has this.
    pub(super) marker_search: Option<Box<LostMarkerSearch>>,
    pub(super) template: Entry,
    pub(super) quarantined: Vec<Entry>,
}

impl Rebuild {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.offsets.clone()
    }

    pub fn is_compacted(&self) -> bool {
        self.is_compacted
    }

    /// The offset from which the next step needs another replica's batches, or `None` if it needs none.
    pub fn wanted_offset(&self) -> Option<Offset> {
        let needs_source = !self.is_giving_up() && (self.is_compacted || self.is_in_hole());
        Some(self.next).filter(|next| *next < self.offsets.end && needs_source)
    }

    /// The offsets from `offset` to the end of the holes that it lies in.
    pub fn hole_at(&self, offset: Offset) -> Range<Offset> {
        offset..self.old.holes_in(&(offset..offset + 1)).map(|hole| hole.offsets.end).max().unwrap_or(self.offsets.end)
    }

    /// The next step uses its answer only below this offset, and only up to the next hole.
    pub(super) fn limit_answer(&mut self, end: Offset) {
        self.answer_limit = Some(self.next + i64::from(self.is_in_hole())..end);
    }

    /// Returns how far towards `end` the answer may be used. Reading the next old batch can reveal a hole.
    fn usable_end(&mut self, end: Offset) -> io::Result<Offset> {
        let Some(limit) = self.answer_limit.clone() else { return Ok(end) };
        self.old_batch()?;
        let hole_starts = self.old.holes_in(&limit).map(|hole| hole.offsets.start);
        Ok(hole_starts.filter(|start| *start >= limit.start).fold(end.min(limit.end), Offset::min))
    }

    pub fn set_input(&mut self, input: RebuildInput) {
        self.input = input;
    }

    /// The offsets for which no replica and no quarantine has a batch.
    pub fn lost_offsets(&self) -> &[Range<Offset>] {
        &self.lost
    }

    /// The offsets among which a compacted log may have kept deleted keys or aborted records, because its source has holes too.
    pub fn doubtful_offsets(&self) -> Option<Range<Offset>> {
        self.doubts.offsets(self.compacted.drops_transactions())
    }

    /// The entries exist whether or not the new segments are swapped in.
    pub fn take_quarantined(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.quarantined)
    }

    pub fn run(&mut self) -> io::Result<RebuildStep> {
        if self.next >= self.offsets.end {
            return self.compacted.finish().map_or_else(|| self.finish(), |next| Ok(RebuildStep::CancelsRecords(next)));
        }
        let (begun, written_end, records) = (self.next, self.output.end, self.output.records);
        // Suspect batches lie in a hole of their source.
        let is_sound = matches!(self.input, RebuildInput::Source { report, .. } if !report.is_suspect);
        let is_from_primary = is_sound && self.answer_limit.is_none();
        let step = match std::mem::replace(&mut self.input, RebuildInput::Local) {
            RebuildInput::Local if self.is_giving_up() => self.give_up()?,
            RebuildInput::Local => self.copy_intact()?,
            RebuildInput::Source { batches, report, trusted_end, matched_end } => {
                self.merge(&batches, &report, trusted_end, matched_end)?
            }
            RebuildInput::NoSource { until, is_final } => self.fill_alone(until.min(self.offsets.end), is_final)?,
        };
        if matches!(step, RebuildStep::SourceLacks(_) | RebuildStep::SourceDiverges) {
            self.compacted.on_source_hole();
        }
        if self.is_compacted {
            let offsets = begun..self.next;
            let inside = |hole: &Hole| hole.offsets.start.max(begun)..hole.offsets.end.min(offsets.end);
            self.doubts.on_step(&StepSummary {
                local_holes: self.old.holes_in(&offsets).map(inside).reduce(hull),
                offsets,
                records_written: self.output.records - records,
                is_from_primary,
                has_vanished: self.compacted.vanished_end() > begun,
            });
        }
        self.answer_limit = None;
        self.old.forget_holes_below(self.next);
        self.drop_unchanged()?;
        if self.output.end > written_end {
            self.check_room(0)?;
        }
        Ok(step)
    }

    /// A rebuild never takes the space that producers and the quarantine need.
    fn check_room(&self, wanted: u64) -> io::Result<()> {
        match self.disk.space(&self.dir) {
            Ok((free, total)) if free < quarantine::headroom_bytes(total) + wanted => {
                Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no room for the new segments"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn is_in_hole(&self) -> bool {
        self.old.has_hole_in(self.next..self.next + 1)
    }

    pub(super) fn old_batch(&mut self) -> io::Result<Option<IntactBatch>> {
        self.old.seek(self.next, self.output.end)
    }

    pub(super) fn keep(&mut self, found: &IntactBatch) -> io::Result<()> {
        let home = self.old.on_kept(found);
        self.next = found.header.next_offset();
        self.compacted.on_written(&found.header);
        self.output.append(&self.old.batch(found)?, found.first_offset, Some(home))
    }

    /// The batch is not in the old segments in this form.
    fn add(&mut self, batch: &Batch<'_>) -> io::Result<()> {
        let first_offset = first_offset(&batch.header, self.next);
        self.next = batch.header.next_offset();
        self.compacted.on_written(&batch.header);
        self.output.append(batch, first_offset, None)
    }

    /// Copies the old batches up to the next hole. In a log that is not compacted, every gap is one.
    fn copy_intact(&mut self) -> io::Result<RebuildStep> {
        let mut bytes = 0;
        while self.next < self.offsets.end && bytes < STEP_BYTES {
            match self.old_batch()? {
                _ if self.is_in_hole() => break,
                Some(found) if found.first_offset <= self.next => {
                    bytes += found.header.size() as u64;
                    self.keep(&found)?;
                }
                later => {
                    let end = later.map_or(self.offsets.end, |found| found.first_offset);
                    self.old.add_hole(self.next..end, HoleKind::Missing);
                }
            }
        }
        Ok(RebuildStep::Advanced)
    }

    fn merge(
        &mut self,
        bytes: &[u8],
        report: &SourceReport,
        trusted_end: Offset,
        matched_end: Offset,
    ) -> io::Result<RebuildStep> {
        let batches = intact_prefix(bytes);
        if !self.is_compacted && (report.is_compacted || looks_compacted(&batches)) {
            return Ok(RebuildStep::SourceIsCompacted);
        }
        let (begun, mut budget) = (self.next, STEP_BYTES);
        if report.hole_end > begun {
            return Ok(RebuildStep::SourceLacks(report.hole_end));
        }
        if self.usable_end(Offset::MAX)? <= begun {
            return Ok(RebuildStep::Advanced);
        }
        let stop = |work: &Rebuild, step| Ok(if work.next > begun { RebuildStep::Advanced } else { step });
        for batch in batches.iter().filter(|batch| batch.header.last_offset() >= begun) {
            let (header, first_offset) = (&batch.header, first_offset(&batch.header, self.next));
            if first_offset > self.next && !self.is_compacted {
                return stop(self, RebuildStep::SourceLacks(first_offset));
            }
            let has_passed = self.pass_source_gap(first_offset, &mut budget)?;
            if !has_passed || self.usable_end(Offset::MAX)? <= self.next || self.wanted_offset().is_none() {
                return Ok(RebuildStep::Advanced);
            }
            if is_placeholder(header) {
                let end = self.note_placeholders(&batches, first_offset);
                return stop(self, RebuildStep::SourceLacks(end));
            }
            if first_offset < self.output.end || header.next_offset() > self.offsets.end {
                // The old batches on that side have wrong offsets, unless they come from a source or lie beyond the log.
                let is_before = first_offset < self.output.end;
                let is_new = if is_before { self.output.last.is_none() } else { self.offsets.end < self.log_end };
                return match is_new {
                    true => Ok(RebuildStep::MoreDamage(first_offset..header.next_offset())),
                    false => stop(self, RebuildStep::SourceLacks(header.next_offset())),
                };
            }
            if let Some(offsets) = self.find_misplaced(header)? {
                return Ok(RebuildStep::MoreDamage(offsets));
            }
            // A follower that waits at this log's damage neither fetches nor truncates, so its answer is final.
            let is_matched = header.next_offset() <= matched_end;
            let has_own_batch = self.old_batch()?.is_some_and(|old| old.first_offset <= self.next);
            let is_trusted = header.next_offset() <= trusted_end || (is_matched && !has_own_batch);
            if let Some(end) = self.end_of_diverged(&batches, header, report) {
                return stop(self, RebuildStep::SourceLacks(end));
            }
            match self.merge_batch(batch, report.is_suspect, is_trusted)? {
                true => {}
                false if is_matched => return stop(self, RebuildStep::SourceLacks(header.next_offset())),
                false => return stop(self, RebuildStep::SourceDiverges),
            }
            budget = budget.saturating_sub(self.compacted.take_unpacked_bytes() / UNPACKED_PER_BYTE);
            if budget == 0 {
                return Ok(RebuildStep::Advanced);
            }
        }
        let is_whole = batches.iter().map(|batch| batch.bytes.len()).sum::<usize>() == bytes.len();
        if self.is_compacted && is_whole {
            self.pass_source_gap(report.end, &mut budget)?;
        }
        stop(self, RebuildStep::SourceLacks(if is_whole { report.end.max(begun + 1) } else { begun + 1 }))
    }

    /// Returns the end of the batches from `first` on that the source has truncated into its quarantine, and that may belong to another
    /// history than this log's.
    fn end_of_diverged(&self, batches: &[Batch<'_>], first: &BatchHeader, report: &SourceReport) -> Option<Offset> {
        let is_truncated = report.is_suspect && first.base_offset >= report.log_end;
        let hole = self.hole_at(self.next);
        if is_truncated && may_hide_election(&hole, &self.epochs) {
            return Some(hole.end);
        }
        let rest = is_truncated.then_some(batches)?.iter().map(|batch| &batch.header);
        let rest = rest.filter(|later| later.base_offset >= first.base_offset);
        rest.take_while(|later| !has_listed_epoch(later, &self.epochs)).last().map(BatchHeader::next_offset)
    }

    /// Notes the markers among the source's placeholders that follow each other from this offset on, and returns their end.
    fn note_placeholders(&mut self, batches: &[Batch<'_>], mut end: Offset) -> Offset {
        for Batch { header, bytes } in batches {
            if header.base_offset == end && is_placeholder(header) {
                let (offset, producer_id) = (header.base_offset, header.producer_id);
                let marker = Log::marker_of(bytes).map(|(kind, _)| PeerMarker { offset, producer_id, kind });
                self.peer_markers.extend(marker.filter(|_| self.peer_markers.len() < PEER_MARKERS_MAX));
                end = header.next_offset();
            }
        }
        end
    }

    /// Handles the old batches that the source's cleaner has removed. Returns false if the budget has ended before `end`.
    fn pass_source_gap(&mut self, end: Offset, budget: &mut u64) -> io::Result<bool> {
        let mut end = end.min(self.offsets.end);
        while self.next < end {
            end = self.usable_end(end)?;
            let Some(found) = self.old_batch()?.filter(|found| found.header.last_offset() < end) else { break };
            if *budget == 0 {
                return Ok(false);
            }
            *budget = budget.saturating_sub(found.header.size() as u64);
            self.note_vanished(self.next..found.header.next_offset());
            if !self.old.is_damaged_in(found.first_offset..found.header.next_offset()) {
                self.combine(Some(found), None)?;
                *budget = budget.saturating_sub(self.compacted.take_unpacked_bytes() / UNPACKED_PER_BYTE);
            }
            self.next = found.header.next_offset();
        }
        self.note_vanished(self.next..end);
        self.next = self.next.max(end);
        Ok(true)
    }

    fn note_vanished(&mut self, offsets: Range<Offset>) {
        let ends = self.old.damage_in(&offsets).map(|hole| hole.offsets.end.min(offsets.end));
        ends.max().into_iter().for_each(|end| self.compacted.on_vanished(end));
    }

    /// A cleaner keeps the offsets and the producer of a batch. If another batch overlaps the source's, a flipped bit has moved one
    /// of them, and its real place would pass for a compaction gap. This returns the offsets of the old batch's segment then.
    fn find_misplaced(&mut self, source: &BatchHeader) -> io::Result<Option<Range<Offset>>> {
        let is_comparable = self.is_compacted && !source.is_old() && has_listed_epoch(source, &self.epochs);
        let Some(old) = self.old_batch()?.map(|found| found.header).filter(|old| is_comparable && !old.is_old()) else {
            return Ok(None);
        };
        let identity = |h: &BatchHeader| (h.base_offset, h.last_offset_delta, h.producer_id, h.base_sequence);
        let is_other = old.base_offset < source.next_offset() && identity(&old) != identity(source);
        Ok((is_other && !self.old.has_hole_in(old.base_offset..old.next_offset())).then(|| self.old.current_offsets()))
    }

    /// Returns false if the batch may belong to another history of the partition.
    fn merge_batch(&mut self, batch: &Batch<'_>, is_suspect: bool, is_trusted: bool) -> io::Result<bool> {
        let header = &batch.header;
        let old = self.old_batch()?.filter(|found| found.first_offset <= header.last_offset());
        let same_place =
            old.filter(|old| old.header.last_offset() == header.last_offset() && !is_placeholder(&old.header));
        let is_identical = match &same_place {
            Some(found) => self.old.batch(found)?.bytes == batch.bytes,
            None => false,
        };
        let is_listed = has_listed_epoch(header, &self.epochs);
        let is_below_epochs = self.epochs.first().is_none_or(|first| header.last_offset() < first.start_offset);
        self.has_other_epochs |= (is_trusted && !is_listed) || is_below_epochs;
        let offsets = first_offset(header, self.next)..header.next_offset();
        let is_sparse = self.old.holes_in(&offsets).any(|hole| hole.kind == HoleKind::Sparse);
        let (is_in_hole, is_damaged) = (self.old.has_hole_in(offsets.clone()), self.old.is_damaged_in(offsets));
        if is_thinned(header) && (is_in_hole || !is_identical) {
            self.note_vanished(header.base_offset..header.next_offset());
        }
        match same_place {
            Some(found) if is_sparse && is_listed && (is_suspect || !is_damaged) => {
                let choice = self.compacted.unite(&self.old.batch(&found)?, batch, is_suspect).unwrap_or(Choice::Local);
                self.write_choice(choice, same_place, Some(batch))?;
            }
            Some(found) if is_identical || is_suspect => self.keep(&found)?,
            Some(found) if !is_damaged && !is_listed => self.keep(&found)?,
            _ if !is_listed && !is_trusted => return Ok(false),
            _ if is_in_hole || old.is_some() != same_place.is_some() => self.add(batch)?,
            _ => self.combine(same_place, Some(batch))?,
        }
        self.next = header.next_offset();
        Ok(true)
    }

    /// Both logs are compacted and intact here, and their batches differ.
    fn combine(&mut self, old: Option<IntactBatch>, source: Option<&Batch<'_>>) -> io::Result<()> {
        let local = match &old {
            Some(found) => Some(self.old.batch(found)?),
            None => None,
        };
        // A batch whose records cannot be decoded stays as it is.
        let choice = self.compacted.choose(local.as_ref(), source).unwrap_or(Choice::Local);
        self.write_choice(choice, old, source)
    }

    fn write_choice(&mut self, choice: Choice, old: Option<IntactBatch>, source: Option<&Batch<'_>>) -> io::Result<()> {
        match (choice, old, source) {
            (Choice::Local, Some(found), _) => self.keep(&found),
            (Choice::Source, _, Some(batch)) => self.add(batch),
            (Choice::Filtered(bytes), ..) => self.add(&Batch::parse(&bytes).map_err(io::Error::other)?),
            _ => Ok(()),
        }
    }

    /// Takes whatever this broker has for the offsets below `until`.
    fn fill_alone(&mut self, until: Offset, is_final: bool) -> io::Result<RebuildStep> {
        self.compacted.on_source_hole();
        let mut bytes = 0;
        while self.next < until && bytes < STEP_BYTES && self.wanted_offset().is_some() {
            let old = self.old_batch_to_keep(until)?;
            if let Some(found) = old.filter(|found| found.first_offset <= self.next) {
                let offsets = self.next..found.header.next_offset();
                if !is_final && self.old.holes_in(&offsets).any(|hole| hole.kind.is_suspicion()) {
                    return Ok(RebuildStep::Blocked(offsets));
                }
                bytes += found.header.size() as u64;
                match self.is_moved_copy(&found) {
                    true => self.next = found.header.next_offset(),
                    false if self.old.has_hole_in(offsets) => self.keep_last_copy(&found)?,
                    false => self.keep(&found)?,
                }
                continue;
            }
            let mut gap = self.next..old.map_or(self.offsets.end, |found| found.first_offset);
            let hole_start = self.old.holes_in(&gap).map(|hole| hole.offsets.start.max(gap.start)).min();
            let Some(hole_start) = hole_start.filter(|start| *start < until) else {
                self.next = gap.end.min(until);
                continue;
            };
            let stray = self.strays.find(&(hole_start..gap.end), self.output.end)?;
            let stray = stray.filter(|(_, found)| found.first_offset < until);
            gap = hole_start..stray.map_or(gap.end.min(until), |(_, found)| found.first_offset);
            // A replica that has not answered may have better batches than a quarantine entry too.
            if !is_final && (!gap.is_empty() || stray.is_some()) {
                return Ok(RebuildStep::Blocked(gap));
            }
            self.next = self.next.max(gap.end);
            self.note_vanished(gap.clone());
            self.note_lost(gap);
            if let Some(stray) = stray {
                bytes += stray.1.header.size() as u64;
                self.next = stray.1.header.next_offset();
                self.output.append(&self.strays.batch(&stray)?, stray.1.first_offset, None)?;
            }
        }
        Ok(RebuildStep::Advanced)
    }

    /// Keeps a batch in a hole that no other replica has. It gets its listed leader epoch back if one flipped bit explains the
    /// difference or the log has never reached its own, because followers would refuse it or truncate it again and again.
    /// Otherwise the list takes the batch's epoch.
    fn keep_last_copy(&mut self, found: &IntactBatch) -> io::Result<()> {
        let own = found.header.partition_leader_epoch;
        let is_wrong =
            |listed: &LeaderEpoch| (listed.0 ^ own.0).count_ones() == 1 || self.epochs.iter().all(|e| e.epoch < own);
        let Some(epoch) = listed_epoch(&found.header, &self.epochs).filter(is_wrong) else {
            self.has_other_epochs |= !has_listed_epoch(&found.header, &self.epochs);
            return self.keep(found);
        };
        let mut bytes = self.old.batch(found)?.bytes.to_vec();
        set_partition_leader_epoch(&mut bytes, epoch);
        self.add(&Batch::parse(&bytes).map_err(io::Error::other)?)
    }

    /// Passes over a placeholder if a source, which lacks only the offsets below `until`, or a stray may have records of it.
    fn old_batch_to_keep(&mut self, until: Offset) -> io::Result<Option<IntactBatch>> {
        let found = self.old_batch()?;
        let Some(old) = found.filter(|old| old.first_offset <= self.next && is_placeholder(&old.header)) else {
            return Ok(found);
        };
        let end = old.header.next_offset();
        let is_outdated = end > until || self.strays.find(&(self.next..end), self.output.end)?.is_some();
        if is_outdated { self.old.seek(end, self.output.end) } else { Ok(found) }
    }

    /// Whether this is the batch that was just written, at the offsets to which a flipped bit has moved it.
    fn is_moved_copy(&self, found: &IntactBatch) -> bool {
        let is_copy = |last: BatchHeader| {
            BatchHeader { base_offset: last.base_offset, ..found.header } == last
                && differ_in_one_bit(last.base_offset, found.header.base_offset)
                && found.first_offset > last.next_offset()
        };
        self.is_in_hole() && self.output.last.is_some_and(is_copy)
    }

    pub(super) fn note_lost(&mut self, gap: Range<Offset>) {
        // A mere suspicion does not turn the gaps of a compacted log into losses, but a batch that nothing has replaced does.
        let misplaced = &self.old.misplaced;
        let drops_batch = self.output.end <= misplaced.start
            && misplaced.end > gap.start.max(misplaced.start)
            && misplaced.end <= gap.end;
        let is_known =
            !self.is_compacted || drops_batch || self.old.holes_in(&gap).any(|hole| !hole.kind.is_suspicion());
        let is_full = self.lost.len() == LOST_RANGES_MAX;
        match self.lost.last_mut() {
            _ if gap.is_empty() || !is_known => {}
            Some(last) if last.end == gap.start || is_full => last.end = gap.end,
            _ => self.lost.push(gap),
        }
    }

    fn drop_unchanged(&mut self) -> io::Result<()> {
        let old = &self.old.segments;
        let find = |base| old.binary_search_by_key(&base, |old| old.offsets.start).ok().map(|index| &old[index]);
        self.output.drop_unchanged(|base| find(base).map(|old| old.size - old.deleted_bytes))
    }

    /// An old segment goes to the quarantine unless the new ones have all of its bytes.
    fn finish(&mut self) -> io::Result<RebuildStep> {
        self.output.finish()?;
        self.drop_unchanged()?;
        self.output.sync()?;
        let incomplete = self.old.segments.iter().filter(|old| old.deleted_bytes + old.kept_bytes < old.size);
        let pieces: Vec<Piece> =
            incomplete.map(|old| Piece { path: old.path.clone(), from: old.deleted_bytes, end: old.size }).collect();
        if !pieces.is_empty() {
            self.check_room(pieces.iter().map(|piece| piece.end - piece.from).sum())?;
            TailCut::new(self.disk.clone(), self.template.clone(), pieces).copy_only(&mut self.quarantined)?;
        }
        Ok(RebuildStep::Complete)
    }
}

/// A broker of Apache Kafka sends its bytes unchecked, and may end with a part of a batch.
fn intact_prefix(bytes: &[u8]) -> Vec<Batch<'_>> {
    let mut batches: Vec<Batch<'_>> = Vec::new();
    for batch in Batches::new(bytes).map_while(Result::ok).take_while(|batch| batch.verify_crc().is_ok()) {
        if batches.last().is_some_and(|last| batch.header.base_offset < last.header.next_offset()) {
            // Either of the two may have a damaged base offset.
            batches.pop();
            break;
        }
        batches.push(batch);
    }
    batches
}

fn looks_compacted(batches: &[Batch<'_>]) -> bool {
    let is_gap =
        |pair: &&[Batch<'_>]| !pair[1].header.is_old() && pair[1].header.base_offset > pair[0].header.next_offset();
    batches.windows(2).filter(is_gap).count() >= COMPACTED_GAPS_MIN
        || batches.iter().any(|batch| is_thinned(&batch.header))
}
