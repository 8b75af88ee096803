//! The last step of a move to another log directory (KIP-113): the copy takes over the original's
//! state and name.

use std::path::Path;

use crate::Log;
use crate::disposal;
use crate::log::StorageError;

impl Log {
    /// Takes over the state that a complete copy cannot derive from its batches: epochs without
    /// records, producers whose last batches were deleted or compacted, and transaction
    /// verifications in progress. Neither log may have queued writes.
    pub fn take_over(&mut self, original: &mut Log) -> Result<(), StorageError> {
        assert_eq!(self.next_offset, original.next_offset, "{}: the copy has a different log end", self.dir.display());
        self.epochs.copy_from(&original.epochs).map_err(|e| self.failed(e))?;
        if original.config.is_tiered {
            (self.config.is_tiered, self.epochs.noted_start) = (true, original.epochs.noted_start);
            self.save_tiered_mark();
        }
        self.producers = original.producers.clone();
        self.producers.end_offset = self.next_offset;
        self.verifications = std::mem::take(&mut original.verifications);
        self.held_snapshot = None;
        let (path, bytes) = self.producers.snapshot(&self.dir);
        self.disk.replace_later(&path, bytes).map_err(|e| self.failed(e))?;
        let offset = self.next_offset;
        if self.interim_snapshot != Some(offset) {
            self.remove_interim_snapshot()?;
        }
        self.interim_snapshot = (!self.segments.contains_key(&offset)).then_some(offset);
        self.snapshot_bytes = self.size;
        if let Some(damage) = original.damage.clone() {
            self.add_damage(damage);
        }
        self.lost_end = original.lost_end.take();
        original.requested_start().into_iter().for_each(|offset| self.set_requested_start(offset));
        original.pending_replay.take().into_iter().for_each(|pending| self.note_stale_producers(pending.repaired));
        // A start prefers the original until both directories are renamed, and the next flush waits for that.
        self.flushing.holds_acknowledgements = true;
        self.sync_in_background().map_err(|e| self.failed(e))
    }

    /// Durably renames the log's directory within its parent.
    pub fn rename_to(&mut self, to: &Path) -> Result<(), StorageError> {
        self.cancel_cleaning();
        self.invalidate_checks();
        disposal::rename_log(&*self.disk, &self.dir, to).map_err(|e| self.failed(e))?;
        self.dir = to.to_owned();
        self.epochs.moved_to(to);
        for segment in self.segments.values_mut() {
            segment.moved_to(to);
        }
        self.pending_deletions.iter_mut().for_each(|(_, pending)| pending.moved_to(to));
        // The next flush waits for the new name.
        self.dir_is_dirty = true;
        Ok(())
    }

    /// Syncs what was copied since the last flush, before the rename that retires the original.
    fn sync_in_background(&self) -> std::io::Result<()> {
        let mut unflushed = self.segments.values().filter(|s| self.segment_end(s.base_offset) > self.recovery_point);
        unflushed.try_for_each(|segment| self.disk.sync_file_later(segment.path()))?;
        self.disk.sync_dir_later(&self.dir)
    }
}
