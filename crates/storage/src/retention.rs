//! Shortens a log at its start: retention, and records that a user has deleted.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use protocol::Offset;
use protocol::time::Now;

use crate::disk::{Disk, OpenMode};
use crate::disposal::{self, Deletion, SideFiles};
use crate::log::StorageError;
use crate::scan::Scanner;
use crate::segment::{Segment, TimeSource, base_of};
use crate::{ColdRead, LeaderStart, Log};

/// Each deleted segment pays for listing this many segments' files, and one more for each of its KiB.
const LISTED_PER_DELETION: usize = 256;

/// Reads the largest timestamp of a segment from its batches.
pub struct AgeCheck {
    path: PathBuf,
    size: u32,
    max_timestamp: OnceLock<i64>,
}

impl AgeCheck {
    pub(crate) fn run(&self, disk: &dyn Disk) -> io::Result<i64> {
        if let Some(known) = self.max_timestamp.get() {
            return Ok(*known);
        }
        let (summary, _) =
            Scanner::new(disk.open(&self.path, OpenMode::Read)?, u64::from(self.size)).summarize(0, Offset::ZERO)?;
        Ok(*self.max_timestamp.get_or_init(|| summary.max_timestamp))
    }
}

impl Segment {
    /// The check that must confirm that the segment is older than `cutoff_ms`, unless that is certain.
    // DIFFERS: Kafka's retention trusts the last entry of the time index. Here the segment's last batches and the time of its
    // file must both agree with it; otherwise all batches are read before the segment is deleted.
    fn needed_age_check(&mut self, cutoff_ms: i64) -> Option<Arc<AgeCheck>> {
        let is_certain = match self.time_source {
            TimeSource::Batches => true,
            TimeSource::IndexAndTail => self.modified_ms < cutoff_ms,
            TimeSource::Index => self.size == 0,
        };
        if is_certain {
            return None;
        }
        let (path, size) = (self.path().to_owned(), self.size);
        self.age_check.take_if(|check| check.size != size || check.path != path);
        Some(
            self.age_check
                .get_or_insert_with(|| Arc::new(AgeCheck { path, size, max_timestamp: OnceLock::new() }))
                .clone(),
        )
    }

    /// Without `may_read`, a segment whose age is not known yet has not expired.
    fn has_expired(&mut self, disk: &dyn Disk, cutoff_ms: i64, may_read: bool) -> io::Result<bool> {
        if !(may_read || self.knows_largest_timestamp()) || self.latest_ms() >= cutoff_ms {
            return Ok(false);
        }
        match self.needed_age_check(cutoff_ms) {
            Some(check) if may_read => {
                let latest = check.run(disk)?;
                Ok(if latest < 0 { self.modified_ms } else { latest } < cutoff_ms)
            }
            check => Ok(check.is_none()),
        }
    }
}

impl Log {
    /// Hides the records below `offset` from readers, and deletes the segments that hold no others.
    pub fn set_log_start(&mut self, offset: Offset, now: Now) -> Result<(), StorageError> {
        self.move_start(LeaderStart::requested(offset.min(self.next_offset)), now)
    }

    /// Moves the log start past records that are gone, although no user is known to have deleted them.
    pub fn skip_missing_start(&mut self, offset: Offset, now: Now) -> Result<(), StorageError> {
        if offset <= self.log_start {
            return Ok(());
        }
        // Remote storage may have the records.
        if self.config.is_tiered {
            return self.offload(offset.min(self.next_offset), now);
        }
        self.move_start(LeaderStart::unrequested(offset.min(self.next_offset)), now)
    }

    fn move_start(&mut self, start: LeaderStart, now: Now) -> Result<(), StorageError> {
        self.note_new_start(start);
        if start.offset > self.log_start_offset() {
            self.delete_below(start.offset, Deletion::BelowLogStart, now)?;
        }
        Ok(())
    }

    pub fn size_limit(&self) -> Option<u64> {
        self.config.size_limit()
    }

    /// The size that retention compares with its limit. A damaged segment may have foreign bytes, so it does not count.
    pub(crate) fn counted_size(&self) -> u64 {
        let is_damaged = self.damage.is_some() || self.damaged_ranges().next().is_some();
        match is_damaged || (self.config.compact && self.size_limit().is_some_and(|limit| self.size >= limit)) {
            true => self.segments.keys().map(|base| self.counted_size_of(*base)).sum(),
            false => self.size,
        }
    }

    // DIFFERS: In Kafka, the tombstones of a compacted log count towards `retention.bytes`. Here those that the cleaner has kept do
    // not, because a repair or a lagging replica keeps them for longer, and they would push out live keys.
    pub(crate) fn counted_size_of(&self, base: Offset) -> u64 {
        let has_hole = self.damage().is_some_and(|damage| damage.overlaps(&(base..self.segment_end(base))));
        match &self.segments[&base] {
            _ if has_hole || self.has_damaged_range(base) => 0,
            segment if self.config.compact => segment.live_bytes(),
            segment => u64::from(segment.size),
        }
    }

    /// The size of a compacted log's sealed segments that the cleaner cannot reach, because they end above the last stable offset.
    // DIFFERS: In Kafka, an open transaction stops compaction, and size retention then deletes live keys. Here the segments behind it do not count.
    fn unstable_size(&self, high_watermark: Offset) -> u64 {
        let first = self.base_of_segment(self.last_stable_offset(high_watermark));
        let sealed = self.segments.range(first..).rev().skip(1).filter(|_| self.config.compact);
        sealed.map(|(base, _)| self.counted_size_of(*base)).sum()
    }

    pub(crate) fn retention_cutoff_ms(&self, now: Now) -> Option<i64> {
        (self.config.delete && self.config.retention_ms >= 0)
            .then(|| now.wall_ms.saturating_sub(self.config.retention_ms))
    }

    /// Returns the part of the oldest segment that [`Log::apply_retention`] would have to read.
    pub fn cold_retention(&mut self, now: Now) -> Option<ColdRead> {
        let cutoff_ms = self.retention_cutoff_ms(now).filter(|_| self.remote_head().is_empty())?;
        let oldest = self.segments.values_mut().next()?;
        if oldest.knows_largest_timestamp() && oldest.latest_ms() >= cutoff_ms {
            return None;
        }
        let check = oldest.needed_age_check(cutoff_ms).filter(|check| check.max_timestamp.get().is_none())?;
        Some(self.cold_age(self.first_segment_base(), check))
    }

    /// Applies time and size retention below the high watermark, and returns whether a segment was deleted. Only the oldest
    /// segment is read to learn its age, so another call may delete more.
    pub fn apply_retention(&mut self, high_watermark: Offset, now: Now) -> Result<bool, StorageError> {
        self.expire(high_watermark, self.size_limit(), now)
    }

    /// Like [`Log::apply_retention`], but without `retention.bytes`.
    pub fn apply_time_retention(&mut self, high_watermark: Offset, now: Now) -> Result<bool, StorageError> {
        self.expire(high_watermark, None, now)
    }

    fn expire(&mut self, high_watermark: Offset, limit: Option<u64>, now: Now) -> Result<bool, StorageError> {
        // The remote head expires first.
        if !self.remote_head().is_empty() {
            return Ok(false);
        }
        let (cutoff_ms, config) = (self.retention_cutoff_ms(now), self.config.clone());
        let is_backfill = |of: &mut Segment| config.keeps_backfill(of.latest_ms(), of.modified_ms, now.wall_ms);
        let (end, oldest) = (self.next_offset, self.first_segment_base());
        // Nothing else would free the last segment of a log without retention, such as a mirror's copy.
        let is_emptied = !self.config.delete && self.user_deleted_end() >= end;
        // If the whole active segment has expired, it is rolled so that it can be deleted too.
        let active = self.active();
        let keeps_nothing =
            limit == Some(0) || cutoff_ms.is_some_and(|ms| active.latest_ms() < ms && !is_backfill(active));
        if end <= high_watermark && active.size > 0 && (keeps_nothing || is_emptied) {
            self.roll(end, now)?;
        }
        let (mut base, mut size) = (oldest, self.counted_size().saturating_sub(self.unstable_size(high_watermark)));
        while self.segment_end(base) <= high_watermark.max(self.log_start).min(end) {
            let next_base = self.segment_end(base);
            // Nothing shows the age of the records in a hole, and the followers would delete their copies.
            let is_held = self.damage().is_some_and(|damage| damage.overlaps(&(self.log_start..next_base)));
            size = size.saturating_sub(self.counted_size_of(base));
            let segment = self.segments.get_mut(&base).expect("a base offset of this log");
            // A crash may have left segments below the log start. Size retention keeps at least the limit.
            let is_surplus = limit.is_some_and(|limit| size >= limit);
            if next_base > self.log_start && !is_surplus {
                let expired = cutoff_ms.map_or(Ok(false), |ms| segment.has_expired(&*self.disk, ms, base == oldest));
                let expired = expired.map(|expired| expired && !is_backfill(segment));
                if !expired.map_err(|e| self.failed(e))? || is_held {
                    break;
                }
            }
            base = next_base;
        }
        if base > oldest {
            let segments = self.segments.range(..base).count();
            let offset = base.max(self.log_start);
            self.note_new_start(LeaderStart::unrequested(offset));
            self.delete_below(offset, Deletion::Retention, now)?;
            tracing::info!(dir = %self.dir.display(), segments, log_start = self.log_start.0, "retention deleted segments");
        }
        Ok(base > oldest)
    }

    pub(crate) fn delete_below(&mut self, offset: Offset, reason: Deletion, now: Now) -> Result<(), StorageError> {
        let offsets = self.log_start_offset()..=self.next_offset;
        assert!(offsets.contains(&offset), "{}: the new log start {offset} is outside {offsets:?}", self.dir.display());
        self.log_start = self.log_start.max(offset);
        // The epochs change first. Recovery takes segments that are missing above their start for a loss.
        self.epochs.truncate_from_start(offset).map_err(|e| self.failed(e))?;
        self.delete_hidden(reason, now)
    }

    /// The local start has moved.
    pub(crate) fn delete_hidden(&mut self, reason: Deletion, now: Now) -> Result<(), StorageError> {
        if self.unconfirmed_offsets().is_some_and(|offsets| offsets.end <= self.log_start) {
            tracing::info!(dir = %self.dir.display(), log_start = self.log_start.0, "the log start is known again");
        }
        self.trim_damage();
        self.dir_is_dirty = true;
        self.delete_hidden_segments(reason, now).map_err(|e| self.failed(e))
    }

    /// Deletes the segments below the log start offset. Those that are still being sealed follow later.
    pub(crate) fn delete_hidden_segments(&mut self, reason: Deletion, now: Now) -> io::Result<()> {
        let (oldest, mut deleted) = (self.first_segment_base(), Vec::new());
        // No replay can rebuild the snapshot at the local start of a tiered log, so it is on disk before the earlier segments go.
        let kept = self.segments.range(..=self.log_start.min(self.first_unsealed())).next_back().map(|(base, _)| *base);
        if let Some(kept) = kept.filter(|kept| *kept > oldest && self.config.is_tiered) {
            self.disk.sync_file_later(&self.dir.join(crate::segment::file_name(kept, "snapshot")))?;
            self.disk.sync_dir_later(&self.dir)?;
        }
        while self.segment_end(self.first_segment_base()) <= self.log_start {
            if self.first_segment_base() >= self.first_unsealed() {
                self.unwritten.deletion = Some((reason, now));
                break;
            }
            let (base, mut segment) = self.segments.pop_first().expect("two segments");
            self.size -= u64::from(segment.size);
            self.dir_is_dirty = true;
            segment.close_later()?;
            deleted.push((base, segment.size));
            let pending = disposal::delete_segment(&*self.disk, &self.dir, base, reason)?;
            self.pending_deletions
                .extend(pending.map(|file| (now.mono_ms.saturating_add(self.config.file_delete_delay_ms), file)));
        }
        if self.first_segment_base() > oldest {
            self.cancel_cleaning();
            self.remove_snapshots_of(&deleted)?;
        }
        Ok(())
    }

    /// Only a listing finds the snapshots within segments. It delays the disk's other changes, so a few tiny segments among many cause none.
    fn remove_snapshots_of(&mut self, deleted: &[(Offset, u32)]) -> io::Result<()> {
        let allowance: usize = deleted.iter().map(|(_, size)| LISTED_PER_DELETION + (size >> 10) as usize).sum();
        if allowance >= self.segments.len() + self.pending_deletions.len() {
            return self.remove_snapshots(self.first_segment_base());
        }
        let path = |base| self.dir.join(crate::segment::file_name(base, "snapshot"));
        deleted.iter().try_for_each(|(base, _)| self.disk.remove_side_file_later(&path(*base)))
    }

    /// Producer snapshots below an offset cover records that are gone.
    pub(crate) fn remove_snapshots(&mut self, below: Offset) -> io::Result<()> {
        let is_below = move |name: &str| base_of(name, "snapshot").is_some_and(|offset| offset < below);
        self.disk.remove_side_files_later(&self.dir, Box::new(is_below))
    }

    /// Runs the periodic tasks, such as removing the files whose deletion delay has passed.
    pub fn poll(&mut self, now: Now) -> Result<(), StorageError> {
        let is_due = |(due_ms, _): &(i64, _)| *due_ms <= now.mono_ms;
        // The last entry keeps the line of `start_checkpoint` for as long as a segment may have its old name.
        let keeps_last = self.pending_deletions.last().is_some_and(is_due) && self.disk.has_pending_rename(&self.dir);
        let count = self.pending_deletions.len() - usize::from(keeps_last);
        let due: Vec<_> = self.pending_deletions.extract_if(..count, |deletion| is_due(deletion)).collect();
        due.iter().try_for_each(|(_, pending)| pending.finish(&*self.disk)).map_err(|e| self.failed(e))?;
        if !due.is_empty() {
            // A full disk may have refused these files when the segments were deleted.
            self.save_requested_start();
            self.epochs.save().map_err(|e| self.failed(e))?;
        }
        self.release_idle_segments().map_err(|e| self.failed(e))?;
        self.poll_snapshots(now)
    }

    /// Removes expired producers, and packs idle ones. This visits all producers, so call it only every
    /// `producer.id.expiration.check.interval.ms`.
    pub fn expire_producers(&mut self, now: Now) {
        self.producers.expire(self.producers_expired_before(now));
        self.producers.pack_idle();
        self.verifications.expire(now.wall_ms, self.config.producer_expiration_ms);
    }
}
