//! Shortens a log at its end. The bytes go to the quarantine.

use std::io;
use std::path::Path;
use std::sync::Arc;

use protocol::Offset;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::damage::{Hole, HoleKind};
use crate::disposal::{Piece, TailCut};
use crate::log::StorageError;
use crate::quarantine::{Entry, Reason};
use crate::segment::{Segment, file_name};
use crate::writes::Write;
use crate::{FlushWork, LeaderStart, Log, RemoteState, free_space, txn_index};

/// An unflushed tail up to this size is copied without an fsync, so that an ordinary failover waits for none.
const INLINE_BYTES_MAX: u64 = 8 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// See [`Log::truncate_to`].
    To(Offset, Reason),
    /// The leader's log starts behind this log's end.
    StartOver(LeaderStart),
    /// The leader has the records behind this log's end only in remote storage.
    SkipToRemoteEnd(Arc<RemoteState>),
}

/// A log that a worker truncates. Its owner has an empty stand-in meanwhile, which it must not use.
pub struct TruncationWork {
    log: Log,
    truncation: Truncation,
    now: Now,
    result: Result<Option<FlushWork>, StorageError>,
}

impl TruncationWork {
    pub fn path(&self) -> &Path {
        &self.log.dir
    }

    pub fn run(&mut self) {
        let (log, now) = (&mut self.log, self.now);
        self.result = match self.truncation {
            Truncation::To(offset, reason) => match log.prepare_truncation(offset, reason, now) {
                Ok(None) => log.truncate_to(offset, reason, now).map(|()| None),
                other => other,
            },
            Truncation::StartOver(start) => log.start_over(start, now).map(|()| None),
            Truncation::SkipToRemoteEnd(ref state) => {
                let kept =
                    (!state.covers_log).then(|| log.prepare_truncation(log.log_start, Reason::ExpiredByLeader, now));
                match kept.unwrap_or(Ok(None)) {
                    Ok(None) => log.continue_behind(state, now).map(|()| None),
                    other => other,
                }
            }
        };
    }
}

impl Log {
    pub fn begin_truncation(&mut self, truncation: Truncation, now: Now) -> Box<TruncationWork> {
        self.cancel_cleaning();
        let stand_in = Log::new(self.disk.clone(), self.dir.clone(), self.config.clone(), self.epochs.clone());
        Box::new(TruncationWork { log: std::mem::replace(self, stand_in), truncation, now, result: Ok(None) })
    }

    /// Takes the log back. If this returns work, the log is unchanged: see [`Log::prepare_truncation`].
    pub fn end_truncation(&mut self, work: TruncationWork) -> Result<Option<FlushWork>, StorageError> {
        *self = work.log;
        work.result
    }

    /// The quarantine entries that this log has made since the last call.
    pub fn take_quarantined(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.quarantined)
    }

    /// Returns work that has to run before [`Log::truncate_to`], or `None` if the log can be truncated now. Records that
    /// were flushed must be on disk in the quarantine before they leave the log.
    pub fn prepare_truncation(
        &mut self,
        offset: Offset,
        reason: Reason,
        now: Now,
    ) -> Result<Option<FlushWork>, StorageError> {
        if offset >= self.next_offset {
            return Ok(None);
        }
        self.finish_writes()?;
        let cut = self.cut_from(offset, reason, now).map_err(|e| self.failed(e))?.1;
        let bytes: u64 = cut.pieces.iter().map(|piece| piece.end - piece.from).sum();
        let is_ready = cut.is_prepared() || (offset >= self.recovery_point && bytes <= INLINE_BYTES_MAX);
        self.prepared_cut = Some(cut.clone());
        Ok((!is_ready).then(|| FlushWork {
            path: self.dir.clone(),
            cut: Some(cut),
            ..FlushWork::replace(self.disk.clone(), Vec::new())
        }))
    }

    /// Moves every batch with an offset at or beyond `offset` to the quarantine. The log then ends
    /// after its last remaining batch.
    pub fn truncate_to(&mut self, offset: Offset, reason: Reason, now: Now) -> Result<(), StorageError> {
        if offset >= self.next_offset {
            // A leader that wrote nothing left an epoch at the very end, which its successor does not know.
            return self.epochs.truncate_from_end(offset).map_err(|e| self.failed(e));
        }
        self.write_directly(|log| log.cut_tail(offset, reason, now))
    }

    /// Like [`Log::truncate_to`], for a log that no later flush may sync. The copies are synced now.
    fn quarantine_tail(&mut self, offset: Offset, reason: Reason, now: Now) -> Result<(), StorageError> {
        self.prepare_truncation(offset, reason, now)?;
        self.prepared_cut.as_ref().map_or(Ok(()), |cut| cut.prepare(true)).map_err(|e| self.failed(e))?;
        self.truncate_to(offset, reason, now)
    }

    fn start_over(&mut self, start: LeaderStart, now: Now) -> Result<(), StorageError> {
        // A mirror's copy that its source has overtaken may have the last copy of its records, and so may a paused log.
        if (self.config.is_mirrored || self.config.is_retention_paused)
            && start.requested < start.offset
            && self.size > 0
        {
            self.note_new_start(start);
            self.quarantine_tail(self.log_start, Reason::ExpiredByLeader, now)?;
        }
        self.write_directly(|log| log.follow_start(start, now))?;
        self.truncate_fully_and_start_at(start.offset, now)
    }

    fn cut_tail(&mut self, offset: Offset, reason: Reason, now: Now) -> Result<(), StorageError> {
        tracing::info!(dir = %self.dir.display(), from = self.next_offset.0, to = offset.0, "truncating the log");
        let ((base, at), cut) = self.cut_from(offset, reason, now).map_err(|e| self.failed(e))?;
        if !cut.is_prepared() {
            cut.prepare(false).map_err(|e| self.failed(e))?;
            self.unsynced_copies.extend(cut.copies().map(|entry| entry.path()));
            self.is_parent_synced = false;
        }
        self.note_compacted_values(offset, reason).map_err(|e| self.failed(e))?;
        self.commit_truncation(&cut, (base, at), (offset.max(Offset::ZERO), reason), now)
            .map_err(|e| self.failed_midway(&e))
    }

    /// Asks for a rebuild if a cleaner may have removed values in favour of the records from `offset` on. A crash must not separate the cut
    /// from this note, so the note comes first.
    // DIFFERS: A Kafka replica that truncates records which its cleaner has seen keeps neither value of their keys. Here a rebuild gets
    // the earlier ones back.
    fn note_compacted_values(&mut self, offset: Offset, reason: Reason) -> io::Result<()> {
        // The cleaner's offset is too low after an interrupted pass, a rebuild or a copy, so all committed records count. The copy of a move
        // has its original's offset, which can lie beyond its end.
        let is_committed = reason == Reason::LostByLeader && self.is_compacted();
        let is_cleaned = self.cleaned_upto.is_some_and(|upto| (offset + 1..=self.next_offset).contains(&upto));
        if offset <= self.log_start || !(is_committed || is_cleaned) {
            return Ok(());
        }
        let problem =
            format!("{} has truncated records for which a cleaner may have removed earlier values", self.dir.display());
        self.add_hole(Hole { offsets: self.log_start..offset, kind: HoleKind::Sparse }, problem);
        if self.is_damage_stored() { self.sync_damage() } else { Ok(()) }
    }

    pub(crate) fn failed_midway(&self, error: &io::Error) -> StorageError {
        self.failed(free_space::interrupted("a truncation did not finish", error))
    }

    /// The segment and position at which a truncation cuts, and the cut itself.
    fn cut_from(&mut self, offset: Offset, reason: Reason, now: Now) -> io::Result<((Offset, u32), Arc<TailCut>)> {
        let first = self.first_segment_base();
        let (base, at) = match self.segments.range_mut(..=offset).next_back().filter(|_| offset > self.log_start) {
            Some((base, _)) if *base == offset => (offset, 0),
            Some((base, segment)) => (*base, segment.cut_position(offset)?),
            None => (first, 0),
        };
        let pieces = self.segments.range(base..).map(|(of, segment)| segment.piece(if *of == base { at } else { 0 }));
        let pieces: Vec<Piece> = pieces.collect();
        let prepared = self.prepared_cut.take_if(|cut| cut.pieces == pieces);
        self.abandon_cut();
        Ok(((base, at), prepared.unwrap_or_else(|| Arc::new(self.tail_cut(pieces, reason, now)))))
    }

    /// The copies of a cut that will not be committed must still be reported as quarantine entries.
    pub(crate) fn abandon_cut(&mut self) {
        if let Some(cut) = self.prepared_cut.take() {
            self.quarantined.extend(cut.copies());
        }
    }

    pub(crate) fn tail_cut(&self, pieces: Vec<Piece>, reason: Reason, now: Now) -> TailCut {
        TailCut::new(self.disk.clone(), self.quarantine_template(reason, now), pieces)
    }

    /// The fields that all of this log's quarantine entries share.
    pub(crate) fn quarantine_template(&self, reason: Reason, now: Now) -> Entry {
        Entry::template(&self.dir, self.topic_id.unwrap_or(Uuid::ZERO), reason, now)
    }

    fn commit_truncation(
        &mut self,
        cut: &TailCut,
        (base, at): (Offset, u32),
        (offset, reason): (Offset, Reason),
        now: Now,
    ) -> io::Result<()> {
        self.cancel_cleaning();
        // Other records get the offsets that a user had deleted.
        if self.requested_start > Some(offset) {
            self.set_requested_start(offset);
        }
        self.on_segments_rewritten((base, u64::from(at)), Offset::MAX);
        self.adopted_end = self.adopted_end.min(offset);
        self.quarantined.extend(cut.commit()?);
        if at == 0 && base == self.first_segment_base() {
            // The producers within a remote head are unknown, and after an unclean election its last segment may end in another
            // history. Such a log gets its remote head back like a new replica.
            let keeps_head =
                !self.remote_head().is_empty() && offset >= self.log_start && reason != Reason::LostByLeader;
            return match keeps_head {
                true => self.reset_behind_head(now),
                false => self.reset_to(offset.min(self.log_start_offset()), now),
            };
        }
        self.segments.retain(|of, _| *of < base || (*of == base && at > 0));
        self.dir_is_dirty |= cut.pieces.iter().any(|piece| piece.from == 0);
        let (&last, segment) = self.segments.iter_mut().next_back().expect("the first segment stays");
        // An end that lay beyond the last batch would make a follower skip the offsets in between.
        let end = segment.reopen(if last == base { at } else { segment.size }, offset)?;
        let end = end.min(offset).max(self.log_start);
        segment.modified_ms = now.wall_ms;
        txn_index::truncate(&*self.disk, &self.dir.join(file_name(last, "txnindex")), end)?;
        self.unwritten_aborts.retain(|aborted| aborted.last_offset < end);
        self.next_offset = end;
        self.trim_damage();
        self.cleaned_upto = self.cleaned_upto.map(|upto| upto.min(end));
        self.recovery_point = self.recovery_point.min(end);
        self.flushing.upto = self.flushing.upto.min(end);
        self.mark_unsynced(last);
        self.size = self.segments.values().map(|s| u64::from(s.size)).sum();
        self.epochs.truncate_from_end(end)?;
        // This lists the directory, which first runs its pending changes. If the process dies now,
        // the leader epoch file must not be older than the cut.
        self.recover_producers(Offset::MAX, now)?;
        self.check();
        Ok(())
    }

    /// Empties the log and continues at an offset. If the log ends at or below it, its records lie below the new log start
    /// and are deleted. Otherwise they go to the quarantine.
    pub fn truncate_fully_and_start_at(&mut self, offset: Offset, now: Now) -> Result<(), StorageError> {
        tracing::info!(dir = %self.dir.display(), from = self.next_offset.0, to = offset.0, "emptying the log and restarting it at a new offset");
        if offset < self.next_offset {
            self.truncate_to(self.log_start.min(offset), Reason::Diverged, now)?;
        }
        self.cancel_cleaning();
        self.abandon_cut();
        self.write_directly(|log| log.reset_to(offset, now).map_err(|e| log.failed_midway(&e)))
    }

    fn reset_to(&mut self, offset: Offset, now: Now) -> io::Result<()> {
        // Old epochs beside the new segment would look as if the first segments had been lost.
        self.epochs.remove()?;
        self.reset_segments(offset, now)?;
        self.remove_snapshots(Offset::MAX)
    }

    pub(crate) fn reset_segments(&mut self, offset: Offset, now: Now) -> io::Result<()> {
        self.begin_segments_at(offset, now)?;
        self.cleaned_upto = self.cleaned_upto.map(|upto| upto.min(offset));
        (self.log_start, self.next_offset, self.recovery_point, self.flushing.upto) = (offset, offset, offset, offset);
        self.trim_damage();
        self.unwritten_aborts.clear();
        self.producers.clear(offset);
        self.held_snapshot = None;
        Ok(())
    }

    /// Replaces the segments, which hold nothing at or above the log start, with an empty one.
    pub(crate) fn begin_segments_at(&mut self, base_offset: Offset, now: Now) -> io::Result<()> {
        self.on_segments_rewritten((Offset::MIN, 0), Offset::MAX);
        self.active_aborts.clear();
        for segment in self.segments.values().rev() {
            self.writes.submit(Write::DeleteSegment(segment.shared_file().clone()))?;
        }
        let segment = Segment::create(&self.writes, &self.dir, base_offset, &self.config, now.wall_ms)?;
        self.segments = [(base_offset, segment)].into();
        self.size = 0;
        self.dir_is_dirty = true;
        self.is_blank = false;
        self.on_rolled(base_offset)
    }
}
