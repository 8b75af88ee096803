//! Decides where a recovered log starts. A log start moves only for a reason that a user gave, because followers delete
//! what lies below their leader's.

use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::time::Now;

use super::{Evidence, OpenOptions};
use crate::checkpoint::read_offset;
use crate::damage::{DAMAGE_FILE, Hole, HoleKind};
use crate::disk::{DirEntry, OpenMode, Receipt};
use crate::log::StorageError;
use crate::scan::{Checksums, Scanner};
use crate::segment::base_of;
use crate::stray_logs::START_FILE;
use crate::{EpochEnd, EpochEntry, Log};

impl Log {
    /// The offset up to which an interrupted deletion has come. Call this before its leftovers are removed.
    pub(super) fn deleted_end(&self, files: &[DirEntry]) -> Offset {
        let first = files.iter().find_map(|file| base_of(&file.name, "log")).unwrap_or(Offset::MAX);
        let mut deleted = files.iter().filter_map(|file| Some((base_of(&file.name, "log.deleted")?, file)));
        let Some((base, file)) = deleted.rfind(|(base, _)| *base < first) else { return Offset::NONE };
        let walk = self
            .disk
            .open(&self.dir.join(&file.name), OpenMode::Read)
            .and_then(|opened| Scanner::new(opened, file.len).walk(0, base, Checksums::Skip, |_| Ok(())));
        walk.map_or(Offset::NONE, |walk| walk.next_offset)
    }

    /// Reads [`START_FILE`]. That file is never updated, so it counts only while the log confirms that its start has not fallen.
    pub(super) fn load_saved_start(&mut self) -> io::Result<Option<Offset>> {
        let confirmed = match self.epochs.entries().first().map(|entry| entry.start_offset) {
            Some(epochs_start) => epochs_start,
            None if self.size == 0 || self.has_only_old_messages()? => self.next_offset,
            None => return Ok(None),
        };
        let start = read_offset(&*self.disk, &self.dir.join(START_FILE));
        Ok(start.filter(|start| (self.first_segment_base()..=confirmed).contains(start)))
    }

    /// Messages of formats 0 and 1 have no epochs, and no topic is created with them any more.
    fn has_only_old_messages(&mut self) -> io::Result<bool> {
        Ok(self.last_batch()?.is_some_and(|last| !last.partition_leader_epoch.is_known()))
    }

    /// Kafka and Zwirn both move the first entry of `leader-epoch-checkpoint` along with the log start offset. That file is
    /// deleted with its topic, so it independently confirms where the log starts.
    // DIFFERS: Kafka applies a line of `log-start-offset-checkpoint` by the topic's name alone. Here the partition's own
    // leader epochs must confirm it. If they do not, deleted records may reappear, but no record is hidden or deleted.
    pub(super) fn recover_log_start(&mut self, options: &OpenOptions, deleted_end: Offset) -> io::Result<()> {
        let (first, mut checkpoint) = (self.first_segment_base(), options.log_start_offset);
        let epochs_start = self.epochs.entries().first().map(|entry| entry.start_offset);
        // A tiered log always has a line, which a crash may have left behind the start.
        if self.config.is_tiered {
            checkpoint = checkpoint.max(self.requested_start.min(epochs_start).unwrap_or(Offset::NONE));
        }
        let is_old = epochs_start.is_none() && self.has_only_old_messages()?;
        let confirmed = match epochs_start {
            Some(start) => checkpoint.min(start),
            None if checkpoint <= first || checkpoint > self.next_offset => Offset::ZERO,
            None if options.evidence == Evidence::CleanShutdown || is_old => checkpoint,
            None => Offset::ZERO,
        };
        self.log_start = confirmed.max(first);
        if self.log_start < checkpoint {
            tracing::warn!(dir = %self.dir.display(), checkpoint = checkpoint.0, log_start = self.log_start.0, "the log does not confirm its line in log-start-offset-checkpoint; the line is ignored");
        }
        // The line may be from before the start fell, unless the epochs show a deletion beyond the unconfirmed offsets.
        let has_fallen =
            self.unconfirmed_offsets().is_some_and(|hole| hole.start < self.log_start && confirmed <= hole.end);
        // So may a tiered log's line above its epochs, which are written first and are the only evidence of the remote head.
        let has_head = self.config.is_tiered && epochs_start.is_some_and(|start| start < first);
        let is_explained = checkpoint.max(Offset::ZERO) >= first && !has_fallen && !has_head;
        // See `start_checkpoint`. A line that is only outdated costs a question to the other replicas.
        let has_moved_epochs = match epochs_start {
            Some(start) if !is_explained && start > first => self.epoch_of(first)?.is_some(),
            start => start == Some(first),
        };
        let has_lower_line =
            (checkpoint == Offset::ZERO && !self.config.is_tiered) || (checkpoint.is_known() && !has_moved_epochs);
        let may_have_head = self.config.is_tiered || self.config.may_be_tiered;
        match (self.unconfirmed_offsets(), epochs_start) {
            _ if is_explained => {}
            // A remote head may lie before the unconfirmed offsets.
            (Some(offsets), Some(start))
                if may_have_head && (checkpoint.max(Offset::ZERO)..offsets.start).contains(&start) =>
            {
                self.keep_start(start..offsets.start, HoleKind::Gap, &format!("has no segment for offset {start}"));
            }
            (Some(offsets), None) if may_have_head && checkpoint.max(Offset::ZERO) < offsets.start => {
                self.keep_unconfirmed_start(checkpoint)?;
            }
            (Some(offsets), _) => self.log_start = self.log_start.min(offsets.start.max(Offset::ZERO)),
            // The cleaner leaves the same files. `check_against_metadata` accepts them unless the log is compacted.
            (_, start) if deleted_end >= first && start.is_none_or(|start| start < first) => {
                self.has_deletion_leftovers = true;
                self.keep_unconfirmed_start(start.unwrap_or(checkpoint))?;
            }
            (_, Some(start)) if (Offset::ZERO..first).contains(&start) => {
                let problem = format!("has no segment for offsets {start} to {}", first - 1);
                self.keep_start(start..first, HoleKind::Gap, &problem);
            }
            // A log without records has no epochs.
            _ if self.size > 0 && (has_lower_line || (epochs_start.is_none() && !is_old)) => {
                self.keep_unconfirmed_start(checkpoint)?;
            }
            // All records of an idle tiered log can be in remote storage.
            (_, None) if self.config.may_be_tiered && (checkpoint.is_known() || self.config.is_tiered) => {
                let start = checkpoint.max(self.requested_start.unwrap_or_default());
                if start < first {
                    self.keep_unconfirmed_start(start)?;
                }
            }
            _ => {}
        }
        self.next_offset = self.next_offset.max(self.log_start);
        Ok(())
    }

    // DIFFERS: A Kafka replica that has lost its oldest segments starts at the next one, and if it leads, its followers
    // delete their copies. Here it keeps its start and gets the records back.
    fn keep_start(&mut self, offsets: Range<Offset>, kind: HoleKind, problem: &str) {
        self.log_start = offsets.start;
        self.add_hole(Hole { offsets, kind }, format!("{} {problem}", self.dir.display()));
    }

    fn keep_unconfirmed_start(&mut self, start: Offset) -> io::Result<()> {
        let first = self.first_segment_base();
        let problem = format!("may have lost the segments below offset {first}");
        self.keep_start(start.max(Offset::ZERO)..first, HoleKind::Unconfirmed, &problem);
        // The epochs are about to be rebuilt from the batches, and would confirm the later start.
        self.sync_damage()
    }

    /// The log's line in `log-start-offset-checkpoint`.
    // DIFFERS: Kafka checkpoints a log start only if it lies within the first segment. Zwirn also does for a log that begins
    // with messages of formats 0 and 1, because no leader epoch shows its start, and until its deleted segments are removed,
    // because their renames run in the background and can fail.
    pub fn start_checkpoint(&self) -> Option<Offset> {
        if self.config.is_tiered {
            return Some(self.log_start_offset());
        }
        let has_epoch = self.size == 0 || self.epochs.epoch_at(self.log_start).is_some();
        let is_deleting = self.log_start > Offset::ZERO && !self.pending_deletions.is_empty();
        Some(self.log_start).filter(|start| *start > self.first_segment_base() || !has_epoch || is_deleting)
    }

    /// Gives a log without records the epoch that ends at its start in the leader's log, if `leader_end` is that one. A
    /// truncation would leave it without any. Returns whether the log now agrees with the leader's.
    pub fn adopt_epoch_if_empty(&mut self, leader_end: EpochEnd) -> Result<bool, StorageError> {
        let is_earlier = self.latest_epoch().is_some_and(|latest| leader_end.epoch < latest);
        let adopts = is_earlier
            && self.size == 0
            && self.remote_head().is_empty()
            && self.log_start > Offset::ZERO
            && leader_end.end_offset == self.log_start;
        if adopts {
            self.epochs.forget_from(Offset::MIN);
            self.epochs.assign(leader_end.epoch, self.log_start).map_err(|e| self.failed(e))?;
        }
        Ok(adopts)
    }

    /// Whether the log has begun again at this offset and has had no record since. Its end cannot be compared with another log's.
    #[inline]
    pub fn lacks_epoch_at(&self, start: Offset) -> bool {
        self.size == 0
            && start > Offset::ZERO
            && start == self.log_start
            && self.latest_epoch().is_none()
            && self.damage.is_none()
    }

    /// Gives a log that [lacks one](Log::lacks_epoch_at) the epoch with which its leader's log starts.
    // DIFFERS: A Kafka follower that has begun again at its leader's start has no epoch until it gets a record. An unclean recovery
    // would rank it below every stale replica.
    pub fn adopt_first_epoch(&mut self, first: EpochEntry) -> Result<(), StorageError> {
        match self.lacks_epoch_at(first.start_offset) {
            true => self.epochs.assign(first.epoch, first.start_offset).map_err(|e| self.failed(e)),
            false => Ok(()),
        }
    }

    /// A log without records and epochs cannot tell whether its leader's records below its start are those that were
    /// deleted here, or those of an unclean election. Returns whether the log now lacks them.
    #[inline]
    pub fn lower_start_if_empty(&mut self, leader_start: Offset) -> bool {
        let is_lower = self.is_empty_above(leader_start);
        if is_lower {
            self.keep_start(leader_start..self.log_start, HoleKind::Unconfirmed, "starts later than the leader's log");
            self.store_lowered_start();
        }
        is_lower
    }

    /// Whether [`Log::poll_lowered_start`] has yet to find the lowered start on disk.
    #[inline]
    pub fn has_pending_start(&self) -> bool {
        self.flushing.lowered_start.is_some()
    }

    /// Returns whether the log must not fetch, append or rebuild yet, because its lowered start is not on disk. After a crash it would
    /// keep the later start, and its followers would delete the earlier records. A write that has failed is queued again.
    #[inline]
    pub fn poll_lowered_start(&mut self) -> bool {
        match self.flushing.lowered_start.as_ref().map(|receipt| receipt.get().copied()) {
            None | Some(None) => {}
            Some(Some(true)) => self.flushing.lowered_start = None,
            Some(Some(false)) => self.store_lowered_start(),
        }
        self.has_pending_start()
    }

    /// If the damage has been cleared, for example by a truncation, the epochs show the start.
    #[cold]
    fn store_lowered_start(&mut self) {
        let (path, bytes) = match &self.damage {
            Some(damage) => (self.dir.join(DAMAGE_FILE), damage.format()),
            None => self.epochs.file(),
        };
        // The receipt shows a failure.
        let _ = self.disk.store_later(&path, bytes, self.flushing.lowered_start.insert(Receipt::default()).clone());
    }

    #[inline]
    pub fn is_empty_above(&self, leader_start: Offset) -> bool {
        (Offset::ZERO..self.log_start).contains(&leader_start) && self.size == 0 && self.latest_epoch().is_none()
    }

    /// The offsets at the log start that may have been deleted or lost.
    #[inline]
    pub fn unconfirmed_offsets(&self) -> Option<Range<Offset>> {
        self.holes().iter().find(|hole| hole.kind == HoleKind::Unconfirmed).map(|hole| hole.offsets.clone())
    }

    /// Takes the [unconfirmed offsets](Log::unconfirmed_offsets) below `start` for deleted.
    pub fn confirm_start(&mut self, start: Offset, now: Now) -> Result<(), StorageError> {
        self.unconfirmed_offsets().map_or(Ok(()), |offsets| self.skip_missing_start(start.min(offsets.end), now))
    }
}
