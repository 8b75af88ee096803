//! The log's part of compaction: it computes the dirty ratio and the cleanable range, and swaps in
//! cleaned segments (`LogCleanerManager`, `LogToClean`, `LocalLog.replaceSegments`).

use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use protocol::Offset;
use protocol::time::Now;

use super::filter::PassParams;
use super::work::{CleanLimits, CleanWork, RewrittenGroup, Source};
use crate::Log;
use crate::disposal::{self, SideFiles};
use crate::log::StorageError;
use crate::segment::{Segment, TimeSource, file_name};

/// The range of a log that can be compacted now.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cleanable {
    pub(super) first_dirty: Offset,
    /// This is always the base offset of a segment.
    pub(super) first_uncleanable: Offset,
    pub clean_bytes: u64,
    pub dirty_bytes: u64,
    /// The dirty ratio, from 0 to 1.
    pub ratio: f64,
    /// A record has waited for `max.compaction.lag.ms`, or the ratio exceeds
    /// `min.cleanable.dirty.ratio`, or size retention needs the pass.
    pub is_due: bool,
    /// The caller sets this to keep tombstones and markers beyond their delete horizon.
    pub keeps_tombstones: bool,
    /// The caller sets this to the time by which its clock may be ahead. Delete horizons pass that much later.
    pub clock_lag_ms: i64,
}

impl Log {
    /// The offset below which the last pass has compacted the log, or `None` if there was no pass.
    pub fn cleaned_upto(&self) -> Option<Offset> {
        self.cleaned_upto
    }

    /// Restores the value from `cleaner-offset-checkpoint`.
    pub fn set_cleaned_upto(&mut self, offset: Option<Offset>) {
        self.cleaned_upto = offset;
    }

    /// Compaction would erase the signs of damage, and may rely on records that are wrong.
    pub fn is_compaction_paused(&self) -> bool {
        let has_new_gaps = self.lost_end.as_ref().is_some_and(|lost| lost.hole().is_some());
        let is_damaged =
            self.damage.is_some() || self.withholds_ranges() || self.unreadable_segments().next().is_some();
        is_damaged || self.has_stale_producers() || has_new_gaps
    }

    /// Returns the cleanable range, or `None` if it is empty. It excludes the active segment,
    /// everything from the last stable offset on, and whatever `min.compaction.lag.ms` protects.
    pub fn cleanable(&mut self, last_stable_offset: Offset, now: Now) -> Result<Option<Cleanable>, StorageError> {
        // A broker's file can make a tiered topic compacted. The cleaner would drop the tombstones of remote values.
        if self.is_compaction_paused() || !self.remote_head().is_empty() {
            return Ok(None);
        }
        let end = self.next_offset;
        // A checkpoint outside the log's range is stale and is ignored.
        let known = self.cleaned_upto.filter(|offset| (self.log_start..=end).contains(offset));
        let first_dirty = known.unwrap_or(self.log_start);
        let active = *self.segments.keys().next_back().expect("a log has a segment");
        let mut limit = last_stable_offset.min(self.first_unsealed());
        if self.config.min_compaction_lag_ms > 0 {
            limit = limit.min(self.first_too_young(first_dirty, active, now));
        }
        let limit = limit.max(first_dirty);
        let first_uncleanable = match limit {
            limit if limit > active => active,
            limit => self.segments.range(..=limit).next_back().map_or(active, |(base, _)| *base),
        };
        let clean_bytes: u64 = self.segments.range(..first_dirty).map(|(_, segment)| u64::from(segment.size)).sum();
        let dirty = self.overlapping(first_dirty.min(first_uncleanable), first_uncleanable);
        let dirty_bytes: u64 = dirty.map(|(_, segment)| u64::from(segment.size)).sum();
        if clean_bytes + dirty_bytes == 0 {
            return Ok(None);
        }
        let ratio = dirty_bytes as f64 / (clean_bytes + dirty_bytes) as f64;
        let has_waited = dirty_bytes > 0 && self.has_waited_too_long(first_dirty, active, now)?;
        let is_due = dirty_bytes > 0 && (has_waited || ratio > self.config.min_cleanable_ratio);
        let found = Cleanable {
            first_dirty,
            first_uncleanable,
            clean_bytes,
            dirty_bytes,
            ratio,
            is_due,
            keeps_tombstones: false,
            clock_lag_ms: 0,
        };
        let is_at_limit = !is_due && self.size_limit().is_some_and(|limit| self.counted_size() >= limit);
        Ok(Some(if is_at_limit { self.before_size_retention(found) } else { found }))
    }

    /// Size retention waits for a pass that is due. Tombstones must not delay that pass, and retention has to know their size.
    fn before_size_retention(&self, found: Cleanable) -> Cleanable {
        let Cleanable { first_dirty, first_uncleanable, dirty_bytes, .. } = found;
        let clean_end = self.base_of_segment(first_dirty).min(first_uncleanable);
        let clean = || self.segments.range(..clean_end).map(|(_, segment)| segment);
        if clean().any(|segment| segment.tombstone_bytes.is_none()) {
            // The dirty section keeps its old values until it is due.
            return Cleanable {
                first_dirty: clean_end,
                first_uncleanable: clean_end,
                dirty_bytes: 0,
                is_due: true,
                ..found
            };
        }
        let live_bytes: u64 = clean().map(|segment| segment.live_bytes()).sum();
        let is_due = dirty_bytes as f64 > (live_bytes + dirty_bytes) as f64 * self.config.min_cleanable_ratio;
        Cleanable { is_due, ..found }
    }

    /// The segment that contains `from`, and the later ones that begin below `to`.
    fn overlapping(&self, from: Offset, to: Offset) -> impl Iterator<Item = (&Offset, &Segment)> {
        self.segments.range(self.range_of(from, to)).map(|(base, segment)| (base, &**segment))
    }

    fn range_of(&self, from: Offset, to: Offset) -> impl RangeBounds<Offset> + use<> {
        if from >= to {
            return to..to;
        }
        self.segments.range(..=from).next_back().map_or(Offset::MIN, |(base, _)| *base)..to
    }

    fn first_too_young(&mut self, from: Offset, active: Offset, now: Now) -> Offset {
        let lag_ms = self.config.min_compaction_lag_ms;
        if lag_ms <= 0 {
            return Offset::MAX;
        }
        let range = self.range_of(from, active);
        let mut young = self
            .segments
            .range_mut(range)
            .filter_map(|(base, segment)| (segment.latest_ms() > now.wall_ms.saturating_sub(lag_ms)).then_some(*base));
        young.next().unwrap_or(Offset::MAX)
    }

    fn has_waited_too_long(&mut self, from: Offset, active: Offset, now: Now) -> Result<bool, StorageError> {
        let lag_ms = self.config.max_compaction_lag_ms;
        if lag_ms == i64::MAX {
            return Ok(false);
        }
        let dir = self.dir.clone();
        let range = self.range_of(from, active);
        for (_, segment) in self.segments.range_mut(range) {
            let first = segment.first_batch_timestamp().map_err(|error| StorageError { path: dir.clone(), error })?;
            if first.is_some_and(|first| first > 0 && first < now.wall_ms.saturating_sub(lag_ms)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Starts a pass over the range that [`Log::cleanable`] returned, and cancels any running pass.
    pub fn begin_cleaning(&mut self, range: &Cleanable, limits: CleanLimits, now: Now) -> CleanWork {
        self.cancel_cleaning();
        self.cleaned_upto = Some(range.first_dirty);
        let cancelled = Arc::default();
        self.cleaning = Some(Arc::clone(&cancelled));
        let source = |segment: &Segment| Source { base: segment.base_offset, from: 0, size: segment.size };
        let sources = self.segments.range(..range.first_uncleanable);
        CleanWork {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            config: self.config.clone(),
            limits,
            params: PassParams {
                producers: self.producers.clone(),
                upper_bound: range.first_uncleanable,
                now_ms: now.wall_ms,
                delete_retention_ms: self.config.delete_retention_ms,
                keeps_tombstones: range.keeps_tombstones,
                clock_lag_ms: range.clock_lag_ms,
                foreign_horizons_from: self.config.is_mirrored.then_some(range.first_dirty),
            },
            log_start: self.log_start,
            first_dirty: range.first_dirty,
            sources: sources.map(|(_, segment)| source(segment)).collect(),
            later: self.segments.range(range.first_uncleanable..).map(|(_, segment)| source(segment)).collect(),
            unflushed: self.overlapping(self.recovery_point, self.written_end()).map(|(base, _)| *base).collect(),
            cancelled,
            has_swapped: false,
            stats: super::CleanStats::default(),
            pass: None,
        }
    }

    /// Whether a pass reads this log.
    pub fn is_being_cleaned(&self) -> bool {
        self.cleaning.is_some()
    }

    /// Cancels the running pass, because segments that it may have read were truncated or removed.
    pub fn cancel_cleaning(&mut self) {
        if let Some(cancelled) = self.cleaning.take() {
            cancelled.store(true, Ordering::Relaxed);
        }
    }

    fn is_cleaned_by(&self, work: &CleanWork) -> bool {
        self.cleaning.as_ref().is_some_and(|mark| Arc::ptr_eq(mark, &work.cancelled))
    }

    /// Replaces a group's segments with their cleaned segment. Returns false if the log has changed
    /// meanwhile, in which case the pass must end.
    pub fn swap_in(&mut self, work: &mut CleanWork, new: &RewrittenGroup, now: Now) -> Result<bool, StorageError> {
        let is_sealed = new.old.last().is_some_and(|last| *last < self.first_unsealed());
        let (Some(base), true) = (new.old.first().copied(), self.is_cleaned_by(work) && is_sealed) else {
            work.forget(new);
            return Ok(false);
        };
        let dir = self.dir.clone();
        let failed = |error| StorageError { path: dir.clone(), error };
        self.on_segments_rewritten((base, 0), new.old[new.old.len() - 1]);
        let pending = disposal::replace_segments(&*self.disk, &dir, &new.old).map_err(failed)?;
        let due_ms = now.mono_ms.saturating_add(self.config.file_delete_delay_ms);
        self.pending_deletions.extend(pending.into_iter().map(|file| (due_ms, file)));
        let (mut created_ms, mut modified_ms) = (now.wall_ms, now.wall_ms);
        for old in &new.old {
            let Some(segment) = self.segments.remove(old) else { continue };
            (created_ms, modified_ms) = (segment.created_ms, segment.modified_ms);
            self.size -= u64::from(segment.size);
            // The state in this snapshot is also in a later one, or can be replayed from the
            // batches.
            let snapshot = dir.join(file_name(*old, "snapshot"));
            if *old != base {
                self.disk.remove_side_file_later(&snapshot).map_err(failed)?;
            }
        }
        let mut segment =
            Segment::open(&self.writes, &dir, base, new.size, &self.config, created_ms).map_err(failed)?;
        // The cleaned segment keeps the modification time of the originals.
        segment.modified_ms = modified_ms;
        (segment.max_timestamp, segment.time_source) = (new.max_timestamp, TimeSource::Batches);
        segment.tombstone_bytes = new.tombstone_bytes.map(|bytes| bytes as u32);
        self.disk.set_modified_later(&dir.join(file_name(base, "log")), modified_ms).map_err(failed)?;
        self.size += u64::from(segment.size);
        self.snapshot_bytes = self.snapshot_bytes.min(self.size);
        self.segments.insert(base, segment);
        work.has_swapped = true;
        self.check();
        Ok(true)
    }

    /// Records the end of a pass. Returns false if the log has changed meanwhile.
    pub fn on_cleaned(&mut self, work: &CleanWork, end_offset: Offset) -> bool {
        let is_ours = self.is_cleaned_by(work);
        if is_ours {
            self.cleaning = None;
            self.cleaned_upto = Some(end_offset);
        }
        is_ours
    }
}
