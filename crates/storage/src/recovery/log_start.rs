//! Decides where a recovered log starts. A log start moves only for a reason that a user gave, because followers delete
//! what lies below their leader's.

use std::io;

use super::{Evidence, OpenOptions};
use crate::Log;
use crate::damage::{Hole, HoleKind};
use crate::disk::{DirEntry, OpenMode};
use crate::disposal::SideFiles;
use crate::scan::{Checksums, Scanner};
use crate::segment::base_of;

/// This empty file says that nothing explains why the log starts above 0. Apache Kafka ignores it.
const UNCONFIRMED_FILE: &str = "zwirn-unconfirmed-start";

impl Log {
    /// The offset up to which an interrupted deletion has come. Call this before its leftovers are removed.
    pub(super) fn deleted_end(&self, files: &[DirEntry]) -> i64 {
        let first = files.iter().find_map(|file| base_of(&file.name, "log")).unwrap_or(i64::MAX);
        let mut deleted = files.iter().filter_map(|file| Some((base_of(&file.name, "log.deleted")?, file)));
        let Some((base, file)) = deleted.rfind(|(base, _)| *base < first) else { return -1 };
        let walk = self
            .disk
            .open(&self.dir.join(&file.name), OpenMode::Read)
            .and_then(|opened| Scanner::new(opened, file.len).walk(0, base, Checksums::Skip, |_| Ok(())));
        walk.map_or(-1, |walk| walk.next_offset)
    }

    /// Kafka and Zwirn both move the first entry of `leader-epoch-checkpoint` along with the log start offset. That file is
    /// deleted with its topic, so it independently confirms where the log starts.
    // DIFFERS: Kafka applies a line of `log-start-offset-checkpoint` by the topic's name alone. Here the partition's own
    // leader epochs must confirm it. If they do not, deleted records may reappear, but no record is hidden or deleted.
    pub(super) fn recover_log_start(
        &mut self,
        options: &OpenOptions,
        files: &[DirEntry],
        deleted_end: i64,
    ) -> io::Result<()> {
        let (first, checkpoint) = (self.first_segment_base(), options.log_start_offset);
        let epochs_start = self.epochs.entries().first().map(|entry| entry.start_offset);
        // Messages of formats 0 and 1 have no epochs, and no topic is created with them any more.
        let is_old = epochs_start.is_none() && self.last_batch()?.is_some_and(|last| last.partition_leader_epoch < 0);
        let confirmed = match epochs_start {
            Some(start) => checkpoint.min(start),
            None if checkpoint <= first || checkpoint > self.next_offset => 0,
            None if options.evidence == Evidence::CleanShutdown || is_old => checkpoint,
            None => 0,
        };
        self.log_start = confirmed.max(first);
        if self.log_start < checkpoint {
            tracing::warn!(dir = %self.dir.display(), checkpoint, log_start = self.log_start, "the log does not confirm its line in log-start-offset-checkpoint; the line is ignored");
        }
        self.is_start_unconfirmed = files.iter().any(|file| file.name == UNCONFIRMED_FILE);
        let is_explained = checkpoint >= first || deleted_end >= first || is_old;
        match epochs_start {
            _ if is_explained => {}
            Some(start) if (0..first).contains(&start) => self.keep_start(start),
            Some(_) => {}
            // A log without records has no epochs.
            None if self.is_start_unconfirmed || self.size == 0 => {}
            None => self.note_unconfirmed_start()?,
        }
        self.next_offset = self.next_offset.max(self.log_start);
        Ok(())
    }

    // DIFFERS: A Kafka replica that has lost its oldest segments starts at the next one, and if it leads, its followers
    // delete their copies. Here it keeps its start and gets the records back.
    fn keep_start(&mut self, start: i64) {
        let first = self.first_segment_base();
        self.log_start = start;
        let problem = format!("{} has no segment for offsets {start} to {}", self.dir.display(), first - 1);
        self.add_hole(Hole { offsets: start..first, kind: HoleKind::Gap }, problem);
    }

    /// Another replica has the records from `start` to `end`. If nothing explains why this log starts later, it has lost
    /// its oldest segments. Returns whether that is so.
    #[inline]
    pub fn on_replica_start(&mut self, start: i64, end: i64) -> bool {
        let has_lost = self.is_start_unconfirmed && (0..self.log_start).contains(&start) && end > start;
        if has_lost {
            self.keep_start(start.min(self.first_segment_base()));
        }
        has_lost
    }

    pub(crate) fn note_unconfirmed_start(&mut self) -> io::Result<()> {
        self.is_start_unconfirmed = true;
        self.disk.replace_later(&self.dir.join(UNCONFIRMED_FILE), Vec::new())
    }

    /// A user has set the log start, or the other replicas have been asked for what lay below it.
    pub(crate) fn confirm_start(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.is_start_unconfirmed) {
            true => self.disk.remove_side_file_later(&self.dir.join(UNCONFIRMED_FILE)),
            false => Ok(()),
        }
    }
}
