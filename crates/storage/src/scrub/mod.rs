//! A log's part of the scrub (docs/repair.md): how far the current pass has come, which segments readers have failed on,
//! and the damaged ranges that wait for a repair.
//!
//! Nothing here reads a file. The log plans [`SegmentCheck`]s and [`Patch`]es, a worker runs them, and the log takes the
//! results. A result is dropped if the log's segments were rewritten in between.

mod check;
mod copy;
#[cfg(test)]
mod tests;
mod times;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use protocol::Offset;
use protocol::time::Now;

pub use check::{Boundary, CheckResult, DamagedRange, Defect, RANGE_BYTES_MAX, RangeId, SegmentCheck};
pub(crate) use check::{has_listed_epoch, listed_epoch};
pub use copy::{CopyProgress, RangeCopy};
use times::{LatestBatch, TimeCheck};

use crate::checkpoint::has_too_many_files;
use crate::damage::HoleKind;
pub use crate::disposal::{Patch, PatchResult, StoredTimes};
use crate::quarantine::Reason;
use crate::scan::ReadMode;
use crate::segment::{Segment, file_name};
use crate::{EpochEntry, Log, OutOfRange, ReadPlan, StorageError};

/// Opening a file and seeking counts as reading this many bytes, so that many small files are paced too.
pub const FILE_COST_BYTES: u64 = 32 << 10;
/// The kernel has written a segment back this long after its last append.
const WRITEBACK_MS: i64 = 60_000;
/// Further damage is ignored until some of these ranges are repaired.
const RANGES_MAX: usize = 1024;
/// A segment that passes this many checks in a row while readers fail on it is rebuilt as a whole.
const FRUITLESS_CHECKS_MAX: u32 = 3;

/// Invariant: each range lies in a segment that has not been rewritten since it was found.
#[derive(Default)]
pub(crate) struct ScrubState {
    /// Checks carry this token, and each rewrite of a segment replaces it.
    generation: Arc<()>,
    pass: Option<Pass>,
    /// The segments that are checked ahead of the pass, by base offset.
    suspects: BTreeMap<Offset, Boundary>,
    /// Suspects are checked at least up to this offset, because a start may not know the earlier high watermark.
    suspects_end: Offset,
    /// The segments whose last check has ended with an I/O error.
    unreadable: BTreeSet<Offset>,
    /// The last suspect in which nothing was found, and how often in a row.
    fruitless: (Offset, u32),
    ranges: BTreeMap<RangeId, KnownRange>,
    pub ignores_epochs: bool,
    /// The first offsets of the ranges whose leader epochs have started a rebuild.
    rebuilt_epochs: BTreeSet<Offset>,
    /// Nothing runs this log's checks.
    is_exempt: bool,
}

#[derive(Clone, Copy)]
struct Pass {
    segment: Offset,
    next: Boundary,
    /// The high watermark at the start of the pass. Without this bound a pass could chase a growing log for ever.
    until: Offset,
    /// This describes the segment's batches before `next`. It is `None` if one of them is damaged.
    latest: Option<LatestBatch>,
}

impl Pass {
    fn at_start_of(segment: Offset, until: Offset) -> Pass {
        Pass { segment, next: Boundary::start_of(segment), until, latest: Some(LatestBatch::default()) }
    }
}

struct KnownRange {
    range: DamagedRange,
    is_withheld: bool,
}

impl Log {
    /// Declares that the log has no scrub. A failed read then marks it as damaged, which its next start sees.
    pub fn exempt_from_scrub(&mut self) {
        self.scrub.is_exempt = true;
    }

    /// Starts a pass over the segment that holds `from` and all later ones.
    pub fn begin_scrub(&mut self, from: Offset, high_watermark: Offset) {
        self.scrub.pass = Some(Pass::at_start_of(self.base_of_segment(from), high_watermark));
    }

    /// The base offset of the segment that the pass has reached, or `None` after the pass.
    pub fn scrub_position(&self) -> Option<Offset> {
        self.scrub.pass.map(|pass| pass.segment)
    }

    /// Plans the next checks of the pass and subtracts their cost from `budget`, which must be positive. The pass has ended
    /// if there are none.
    pub fn plan_scrub(&mut self, high_watermark: Offset, budget: &mut u64, now: Now) -> Vec<SegmentCheck> {
        let Some(pass) = self.scrub.pass else { return Vec::new() };
        let (until, mut checks) = (pass.until.min(high_watermark), Vec::new());
        for (base, segment) in self.segments.range(pass.segment..).take_while(|(base, _)| **base < until) {
            let Pass { next: from, latest, .. } =
                if *base == pass.segment { pass } else { Pass::at_start_of(*base, until) };
            // A direct read of recent appends would force their writeback. It also holds the file's lock, which appends need.
            let is_recent = (now.wall_ms - segment.modified_ms).abs() < WRITEBACK_MS;
            let is_damaged = self.has_damaged_range(*base) || self.scrub.unreadable.contains(base);
            let mode = match is_recent && !is_damaged {
                true if self.segment_end(*base) == Offset::MAX => ReadMode::Cache,
                true => ReadMode::CacheOrDisk,
                false => ReadMode::Disk,
            };
            let check = self.plan_check(segment, from, high_watermark, budget, mode);
            let times = latest.and_then(|latest| TimeCheck::plan(segment, latest));
            checks.extend(check.map(|check| SegmentCheck { stop_offset: until, times, ..check }));
            if *budget == 0 {
                break;
            }
        }
        if checks.is_empty() {
            self.scrub.pass = None;
        }
        checks
    }

    /// Notes that a read has failed in the segment that holds an offset. The broker checks that segment at once.
    pub fn note_damage(&mut self, offset: Offset, what: &str) {
        if self.scrub.is_exempt {
            return self.note_damaged_segment(offset, what);
        }
        let base = self.base_of_segment(offset);
        if !self.has_damaged_range(base) && !self.scrub.suspects.contains_key(&base) {
            tracing::debug!(file = %self.segment_path(base).display(), what, "the segment is checked ahead of the scrub");
            self.scrub.suspects.insert(base, Boundary::start_of(base));
        }
    }

    /// Has a segment checked as a whole in which an earlier process knew of damage.
    pub fn note_earlier_damage(&mut self, segment: Offset) {
        self.note_damage(segment, "was damaged before the restart");
        self.scrub.suspects_end = self.scrub.suspects_end.max(self.segment_end(segment).min(self.next_offset));
    }

    /// The base offsets of the segments that the scrub cannot read.
    pub fn unreadable_segments(&self) -> impl Iterator<Item = Offset> {
        self.scrub.unreadable.iter().copied().filter(|base| self.segments.contains_key(base))
    }

    pub fn has_suspects(&self) -> bool {
        !self.scrub.suspects.is_empty()
    }

    /// Plans the next check of a suspect segment.
    pub fn plan_suspect_check(&mut self, high_watermark: Offset, mut budget: u64) -> Option<SegmentCheck> {
        let end = high_watermark.max(self.scrub.suspects_end);
        while let Some((&base, &from)) = self.scrub.suspects.first_key_value() {
            let plan = |segment| self.plan_check(segment, from, end, &mut budget, ReadMode::Disk);
            match self.segments.get(&base).map(Box::as_ref).and_then(plan) {
                Some(check) => return Some(SegmentCheck { is_suspect: true, ..check }),
                None => self.end_suspicion(base),
            }
        }
        self.scrub.suspects_end = Offset::ZERO;
        None
    }

    fn plan_check(
        &self,
        segment: &Segment,
        from: Boundary,
        high_watermark: Offset,
        budget: &mut u64,
        mode: ReadMode,
    ) -> Option<SegmentCheck> {
        let (base, high_watermark) = (segment.base_offset, high_watermark.min(self.written_end()));
        let whole = Boundary { at: u64::from(segment.size), offset: self.segment_end(base).min(self.next_offset) };
        let committed = segment.cached_position(high_watermark).filter(|_| high_watermark < whole.offset);
        let end = committed.map_or(whole, |at| Boundary { at: u64::from(at), offset: high_watermark });
        if from.at >= end.at || from.offset >= high_watermark {
            return None;
        }
        let bytes = (end.at - from.at).min(*budget);
        *budget = budget.saturating_sub(bytes + FILE_COST_BYTES);
        Some(SegmentCheck {
            disk: self.disk.clone(),
            path: segment.path().to_owned(),
            generation: self.scrub.generation.clone(),
            segment: base,
            from,
            end,
            stop_at: from.at + bytes,
            stop_offset: high_watermark,
            high_watermark,
            epochs: if self.scrub.ignores_epochs { Vec::new() } else { self.epochs_between(from.offset, end.offset) },
            mode,
            is_suspect: false,
            times: None,
        })
    }

    /// The leader epochs with which a read compares its batches. There are none once the scrub has found a difference, because
    /// the repair then decides what readers get.
    pub(crate) fn epochs_for_read(&self, from: Offset, to: Offset) -> Vec<EpochEntry> {
        let is_known = self.damaged_ranges().any(|range| range.defect == Defect::LeaderEpoch);
        if is_known || self.scrub.is_exempt || self.scrub.ignores_epochs {
            Vec::new()
        } else {
            self.epochs_between(from, to)
        }
    }

    fn epochs_between(&self, from: Offset, to: Offset) -> Vec<EpochEntry> {
        let entries = self.epochs.entries();
        let first = entries.partition_point(|entry| entry.start_offset <= from).saturating_sub(1);
        entries[first..].iter().take_while(|entry| entry.start_offset < to).copied().collect()
    }

    /// Takes a worker's result, and returns the damaged ranges that are new. After an error the segment is skipped.
    pub fn on_checked(&mut self, result: CheckResult) -> io::Result<Vec<DamagedRange>> {
        let CheckResult { check, reached, ranges, error } = result;
        let base = check.segment;
        if !Arc::ptr_eq(&check.generation, &self.scrub.generation) || !self.segments.contains_key(&base) {
            return Ok(Vec::new());
        }
        let is_done = error.is_some() || reached.at >= check.end.at || reached.offset >= check.stop_offset;
        let found = self.replace_ranges(&check, reached, ranges);
        match &error {
            Some(error) if error.kind() == io::ErrorKind::NotFound || has_too_many_files(error) => {}
            Some(_) => drop(self.scrub.unreadable.insert(base)),
            None if is_done => drop(self.scrub.unreadable.remove(&base)),
            None => {}
        }
        match (check.is_suspect, &mut self.scrub.pass) {
            (true, _) if error.is_some() => drop(self.scrub.suspects.remove(&base)),
            (true, _) if is_done => self.end_suspicion(base),
            (true, _) => drop(self.scrub.suspects.insert(base, reached)),
            (false, Some(pass)) if is_done => *pass = Pass::at_start_of(base + 1, pass.until),
            (false, Some(pass)) => {
                let latest = check.times.as_ref().map(|times| times.latest);
                *pass = Pass { segment: base, next: reached, latest, until: pass.until };
            }
            (false, None) => {}
        }
        let segment = self.segments.get_mut(&base).filter(|segment| u64::from(segment.size) == reached.at);
        if let Some((times, segment)) = check.times.zip(segment)
            && times.apply(segment)?
        {
            self.write_indexes(base)?;
        }
        error.filter(|_| found.is_empty()).map_or(Ok(found), Err)
    }

    /// A known range that the check has not found again was restored by hand, or its damage has changed.
    fn replace_ranges(
        &mut self,
        check: &SegmentCheck,
        reached: Boundary,
        mut new: Vec<DamagedRange>,
    ) -> Vec<DamagedRange> {
        let checked = (check.segment, check.from.at)..(check.segment, reached.at);
        let (known, start) = (&mut self.scrub.ranges, self.log_start);
        known.retain(|_, known| known.range.to.offset > start);
        known.retain(|id, known| !checked.contains(id) || new.iter().any(|range| range.is_same(&known.range)));
        let is_ignored = |range: &DamagedRange| range.defect == Defect::LeaderEpoch && self.scrub.ignores_epochs;
        new.retain(|range| range.to.offset > start && !known.contains_key(&range.id()) && !is_ignored(range));
        new.truncate(RANGES_MAX.saturating_sub(known.len()));
        for range in &new {
            known.insert(
                range.id(),
                KnownRange { range: range.clone(), is_withheld: range.defect != Defect::Unreadable },
            );
        }
        if !new.is_empty() {
            self.cancel_cleaning();
        }
        new
    }

    fn end_suspicion(&mut self, base: Offset) {
        self.scrub.suspects.remove(&base);
        let is_explained = !self.segments.contains_key(&base) || self.has_damaged_range(base);
        let (last, count) = self.scrub.fruitless;
        self.scrub.fruitless = match (is_explained, last == base) {
            (true, _) => (base, 0),
            (false, true) => (base, count + 1),
            (false, false) => (base, 1),
        };
        if self.scrub.fruitless.1 >= FRUITLESS_CHECKS_MAX {
            self.scrub.fruitless.1 = 0;
            self.note_damaged_segment(base, "cannot be read by offset");
        }
    }

    /// The segments from `first` to `last` were cut or replaced. A pass continues behind them, because the cleaner
    /// and a follower verify what they write.
    pub(crate) fn on_segments_rewritten(&mut self, first: RangeId, last: Offset) {
        let state = &mut self.scrub;
        state.generation = Arc::default();
        state
            .ranges
            .retain(|_, known| !(first < (known.range.segment, known.range.to.at) && known.range.segment <= last));
        state.suspects.retain(|base, _| !(first.0..=last).contains(base));
        state.unreadable.retain(|base| !(first <= (*base, 0) && *base <= last));
        if let Some(pass) = state.pass.as_mut().filter(|p| first < (p.segment, p.next.at) && p.segment <= last) {
            *pass = Pass::at_start_of(pass.segment + 1, pass.until);
        }
    }

    /// Identifies the state of the log's files. A truncation, a compaction, a repair or a rename replaces it; appends do not.
    pub(crate) fn generation(&self) -> &Arc<()> {
        &self.scrub.generation
    }

    /// Checks and reads that are running no longer describe the files.
    pub(crate) fn invalidate_checks(&mut self) {
        self.scrub.generation = Arc::default();
    }

    /// The ranges that are known to be damaged and are still part of the log.
    pub fn damaged_ranges(&self) -> impl Iterator<Item = &DamagedRange> {
        let ranges = self.scrub.ranges.values().map(|known| &known.range);
        ranges.filter(|range| range.defect != Defect::Unreadable && self.is_in_log(range))
    }

    pub fn damaged_range(&self, id: RangeId) -> Option<&DamagedRange> {
        self.scrub.ranges.get(&id).map(|known| &known.range).filter(|range| self.is_in_log(range))
    }

    pub(crate) fn has_damaged_range(&self, segment: Offset) -> bool {
        self.damaged_ranges().any(|range| range.segment == segment)
    }

    fn is_in_log(&self, range: &DamagedRange) -> bool {
        range.to.offset > self.log_start && self.segments.contains_key(&range.segment)
    }

    #[inline]
    pub(crate) fn withheld_ranges(&self) -> impl Iterator<Item = &DamagedRange> {
        self.scrub.ranges.values().filter(|known| known.is_withheld).map(|known| &known.range)
    }

    pub(crate) fn withholds_ranges(&self) -> bool {
        self.withheld_ranges().any(|range| self.is_in_log(range))
    }

    /// Ends a read of a segment before the next damaged range. It refuses one that begins in such a range, or that would
    /// skip offsets which a rebuild may still fill.
    pub(crate) fn withhold_damage(
        &self,
        base: Offset,
        offset: Offset,
        mut plan: ReadPlan,
    ) -> Result<ReadPlan, OutOfRange> {
        if self.damage.as_ref().is_some_and(|damage| damage.overlaps(&(offset..plan.base_offset))) {
            return Err(OutOfRange::Damaged);
        }
        if self.scrub.ranges.is_empty() {
            return Ok(plan);
        }
        for DamagedRange { segment, from, to, .. } in self.withheld_ranges() {
            // A damaged header can send the search for an offset into the next segment.
            if (from.offset..to.offset).contains(&offset) || (*segment == base && (from.at..to.at).contains(&plan.at)) {
                return Err(OutOfRange::Damaged);
            }
            if *segment == base && plan.at < from.at {
                plan.len = u64::from(plan.len).min(from.at - plan.at) as u32;
            }
        }
        Ok(plan)
    }

    /// Lets readers have a range although it is not repaired.
    pub fn release_range(&mut self, id: RangeId) {
        self.scrub.ranges.entry(id).and_modify(|known| known.is_withheld = false);
    }

    /// Stops comparing the batches with `leader-epoch-checkpoint`, which is only a cache and may be the wrong one of the two.
    pub fn ignore_epochs(&mut self) {
        self.scrub.ignores_epochs = true;
        self.scrub.ranges.retain(|_, known| known.range.defect != Defect::LeaderEpoch);
    }

    pub fn forget_range(&mut self, id: RangeId) {
        self.scrub.ranges.remove(&id);
        self.scrub.fruitless.1 = 0;
        self.invalidate_checks();
    }

    /// The segment's time index and the producer state may have been built from the damaged bytes, or without them.
    pub fn on_patched(
        &mut self,
        range: &DamagedRange,
        copy: &RangeCopy,
        times: StoredTimes,
    ) -> Result<(), StorageError> {
        self.note_stale_producers(range.from.offset..range.to.offset);
        let Some(segment) = self.segments.get_mut(&range.segment) else { return Ok(()) };
        if segment.adopt_time_index(times.0) && segment.restore_times(copy.headers_if_exact(range)) {
            self.write_indexes(range.segment).map_err(|e| self.failed(e))?;
        }
        Ok(())
    }

    fn write_indexes(&mut self, base: Offset) -> io::Result<()> {
        let is_active = self.segment_end(base) == Offset::MAX;
        let segment = self.segments.get_mut(&base).expect("the caller has changed it");
        // The segment counts as unsealed until the files are written, so it keeps its indexes in memory until then.
        if is_active { segment.activate() } else { segment.seal().and_then(|()| self.on_rolled(base)) }
    }

    /// Asks for a rebuild, because the range cannot be repaired in place.
    pub fn give_up_range(&mut self, range: &DamagedRange) {
        let offsets = range.from.offset..range.to.offset.max(range.from.offset + 1);
        let kind = if range.defect == Defect::LeaderEpoch { HoleKind::Suspect } else { HoleKind::Missing };
        self.scrub.rebuilt_epochs.extend((kind == HoleKind::Suspect).then_some(offsets.start));
        self.note_hole(offsets, kind, &format!("is damaged at position {}", range.from.at));
    }

    /// Whether a rebuild has ended without settling the leader epoch of this range.
    pub fn has_survived_rebuild(&self, range: &DamagedRange) -> bool {
        self.damage.is_none() && self.scrub.rebuilt_epochs.contains(&range.from.offset)
    }

    /// Whether the cleaner may have removed batches, so that replicas need not have the same ones.
    pub fn may_be_compacted(&self) -> bool {
        self.is_compacted() || self.has_copied_gap
    }

    /// The log must not be truncated while the patch runs.
    pub fn plan_patch(&self, range: &DamagedRange, copy: RangeCopy, now: Now) -> Patch {
        let sealed = self.segments.get(&range.segment).filter(|_| self.segment_end(range.segment) < Offset::MAX);
        Patch {
            disk: self.disk.clone(),
            path: self.segment_path(range.segment),
            range: range.clone(),
            copy,
            epochs: self.epochs_between(range.from.offset, range.to.offset),
            template: self.quarantine_template(Reason::Damaged, now),
            modified_ms: sealed.map(|segment| segment.modified_ms),
            time_index: sealed.filter(|s| !s.time_index.is_loaded()).map(|s| s.time_index.excerpt(|_| false)),
        }
    }

    pub fn segment_path(&self, base: Offset) -> PathBuf {
        self.dir.join(file_name(base, "log"))
    }

    pub(crate) fn base_of_segment(&self, offset: Offset) -> Offset {
        self.segments.range(..=offset).next_back().map_or(self.first_segment_base(), |(base, _)| *base)
    }
}
