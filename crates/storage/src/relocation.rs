//! The last step of a move to another log directory (KIP-113): the copy takes over the original's
//! state and name.

use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::wire::Uuid;

use crate::backlog::CopiedLog;
use crate::disposal::{self, PendingDeletion};
use crate::log::StorageError;
use crate::stray_logs::START_FILE;
use crate::{Backlog, Log, OriginalLog, Swap};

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
        let (path, content) = (self.producers.snapshot_path(&self.dir), self.producers.clone().into_snapshot());
        self.disk.stream_later(&path, content).map_err(|e| self.failed(e))?;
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
        Ok(())
    }

    /// Retires the `original` and gives this copy the name `to`, in the background. A start prefers the original while it has
    /// its name, so the log acknowledges no new record until a flush has seen the swap succeed.
    pub fn begin_swap(&mut self, backlog: &Backlog, original: &Log, to: &Path, unique: Uuid) -> PendingDeletion {
        let unflushed = || self.segments.values().filter(|s| self.segment_end(s.base_offset) > self.recovery_point);
        let copy = CopiedLog {
            dir: self.dir.clone(),
            new_dir: to.to_owned(),
            open_segments: unflushed().filter_map(|segment| segment.opened().cloned()).collect(),
            closed_segments: unflushed().filter(|s| s.opened().is_none()).map(|s| s.path().to_owned()).collect(),
            has_new_files: self.dir_is_dirty,
            start_files: self.start_files(),
        };
        let original = OriginalLog { dir: original.dir.clone(), log_start: original.log_start_offset() };
        let (swap, deletion) = disposal::swap_logs(backlog, copy, original, unique);
        self.flushing.swap = Some(swap);
        self.on_renamed(to);
        deletion
    }

    /// Returns the log's line of `log-start-offset-checkpoint` as a file of its own, and the epochs that confirm it.
    fn start_files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let Some(start) = self.start_checkpoint().filter(|start| *start > Offset::ZERO) else { return Vec::new() };
        vec![self.epochs.file(), (self.dir.join(START_FILE), format!("{start}\n").into_bytes())]
    }

    /// Returns the swap that is running or has failed.
    pub fn swap(&self) -> Option<&Swap> {
        self.flushing.swap.as_deref()
    }

    /// Returns the log that this one replaces, for as long as the next start might serve that one instead.
    pub fn original(&self) -> Option<&OriginalLog> {
        self.swap()?.original()
    }

    /// Durably renames the log's directory within its parent.
    pub fn rename_to(&mut self, to: &Path) -> Result<(), StorageError> {
        self.cancel_cleaning();
        disposal::rename_log(&*self.disk, &self.dir, to).map_err(|e| self.failed(e))?;
        self.on_renamed(to);
        Ok(())
    }

    fn on_renamed(&mut self, to: &Path) {
        self.invalidate_checks();
        self.dir = to.to_owned();
        self.epochs.moved_to(to);
        for segment in self.segments.values_mut() {
            segment.moved_to(to);
        }
        self.pending_deletions.iter_mut().for_each(|(_, pending)| pending.moved_to(to));
        // The next flush waits for the new name.
        (self.dir_is_dirty, self.is_parent_synced) = (true, false);
    }
}
