//! The log directories: which of them work, their free space, their queued writes and their pending deletions.
//!
//! Everything else refers to a directory by its index in [`LogDirs`].

mod disk_space;
mod moved_logs;
mod reports;
mod write_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use chronicle::EventKind;
use metadata::config::NodeConfig;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use storage::disposal::{self, Deletion, PendingDeletion};
use storage::{Backlog, DirectoryWrites, DiskRef, FlushWork, Log, LogDir, LogEnd, WriteWork};

use super::{Outcome, Replica};
use crate::effect::WriteId;
use crate::memory::MemoryBudget;
use disk_space::DiskSpace;
use moved_logs::MovedLogs;
pub(super) use moved_logs::WaitingLog;
use write_queue::DirectoryQueue;

/// A broker writes this file to compare its disks with a peer's. Nothing reads it.
const DISK_TEST_FILE: &str = "zwirn-disk-test";

/// A node's log directories at startup.
pub(crate) struct Directories {
    pub backlog: Arc<Backlog>,
    pub online: Vec<LogDir>,
    /// Configured directories that could not be opened.
    pub missing: Vec<PathBuf>,
}

/// The topic name and the partition in the name of a log's directory. Topics with different ids may share it.
pub(crate) type LogName = (String, i32);

/// An error that has to take the directory with this index offline.
pub(super) struct DirFailure {
    pub dir: usize,
    pub why: String,
}

/// A log that cannot be used until it is recovered.
pub(crate) struct OfflineLog {
    /// Index into the node's log directories.
    pub dir: usize,
    pub path: PathBuf,
    /// It is `None` if `partition.metadata` does not name one.
    pub topic_id: Option<Uuid>,
    pub is_future: bool,
    /// The checkpoints keep these two for the next start.
    pub log_start: Option<Offset>,
    pub recovery_point: Offset,
    /// The time of the next attempt to open a log that a full disk has closed. Any other log waits for a restart.
    pub retry_ms: Option<i64>,
}

/// Invariant: no open replica is in a `failed` directory.
pub(crate) struct LogDirs {
    disk: DiskRef,
    /// This is `disk`, with the methods that order changes between directories.
    backlog: Arc<Backlog>,
    dirs: Vec<LogDir>,
    /// The queued writes of each directory.
    queues: Vec<DirectoryQueue>,
    space: DiskSpace,
    /// The directories that have failed at run time or while their logs were loaded.
    failed: BTreeSet<usize>,
    /// Configured directories that could not be opened at startup.
    missing: Vec<PathBuf>,
    /// Logs that are offline in a working directory, by topic and partition.
    offline_logs: BTreeMap<LogName, OfflineLog>,
    /// The directories that were too full for the last writes of a shutdown.
    unclosed: BTreeSet<usize>,
    /// The directories of deleted logs, and when to remove them.
    pending_deletions: Vec<(i64, PendingDeletion)>,
    moved_logs: MovedLogs,
}

impl LogDirs {
    pub fn new(config: &NodeConfig, Directories { backlog, online, missing }: Directories) -> Self {
        let share = MemoryBudget::of(config).buffer() / config.log_dirs.len().max(1);
        let queue = |dir: &LogDir| DirectoryQueue::new(DirectoryWrites::new(&backlog, &dir.path, share));
        Self {
            queues: online.iter().map(queue).collect(),
            space: DiskSpace::new(&*backlog, &online),
            disk: backlog.clone(),
            backlog,
            dirs: online,
            failed: BTreeSet::new(),
            missing,
            offline_logs: BTreeMap::new(),
            unclosed: BTreeSet::new(),
            pending_deletions: Vec::new(),
            moved_logs: MovedLogs::default(),
        }
    }

    pub fn disk(&self) -> &DiskRef {
        &self.disk
    }

    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// The count includes the directories that have failed since the start.
    pub fn len(&self) -> usize {
        self.dirs.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &LogDir> {
        self.dirs.iter()
    }

    pub fn index_of(&self, path: &Path) -> Option<usize> {
        let within = self.dirs.iter().enumerate().filter(|(_, dir)| path.starts_with(&dir.path));
        within.max_by_key(|(_, dir)| dir.path.as_os_str().len()).map(|(index, _)| index)
    }

    pub fn disk_test(&self, config: &NodeConfig) -> FlushWork {
        let files = self.online(config).map(|dir| (self.dirs[dir].path.join(DISK_TEST_FILE), b"\n".to_vec()));
        FlushWork::replace(self.disk.clone(), files.collect())
    }

    // Failures.

    pub fn is_online(&self, index: usize) -> bool {
        !self.failed.contains(&index)
    }

    /// Returns the working directories that can hold replicas.
    pub fn online(&self, config: &NodeConfig) -> impl Iterator<Item = usize> + Clone {
        let serves = |index: &usize| self.is_online(*index) && config.log_dirs.contains(&self.dirs[*index].path);
        (0..self.dirs.len()).filter(serves)
    }

    pub fn offline_count(&self) -> usize {
        self.failed.len() + self.missing.len()
    }

    /// Takes a directory offline. Nothing in it is deleted afterwards.
    pub fn set_failed(&mut self, index: usize) {
        self.failed.insert(index);
        self.moved_logs.drop_dir(index);
        self.pending_deletions.retain(|(_, pending)| !pending.path().starts_with(&self.dirs[index].path));
    }

    pub fn offline_logs(&self) -> &BTreeMap<LogName, OfflineLog> {
        &self.offline_logs
    }

    /// Describes the log that the replica's move replaces, for as long as the next start might serve that one.
    pub(in crate::replicas) fn original_of(&self, replica: &Replica) -> Option<OfflineLog> {
        let original = replica.partition.log().original()?;
        Some(OfflineLog {
            dir: self.index_of(&original.dir)?,
            path: original.dir.clone(),
            topic_id: Some(replica.partition.key.topic_id),
            is_future: false,
            log_start: Some(original.log_start),
            recovery_point: Offset::ZERO,
            retry_ms: None,
        })
    }

    pub fn offline_log_mut(&mut self, name: &LogName) -> Option<&mut OfflineLog> {
        self.offline_logs.get_mut(name)
    }

    pub fn add_offline_log(&mut self, name: LogName, log: OfflineLog) {
        self.offline_logs.insert(name, log);
    }

    pub fn take_offline_logs(
        &mut self,
        is_wanted: impl Fn(&LogName, &OfflineLog) -> bool,
    ) -> Vec<(LogName, OfflineLog)> {
        self.offline_logs.extract_if(.., |name, log| is_wanted(name, log)).collect()
    }

    // Writes.

    pub fn writes(&self, index: usize) -> &Arc<DirectoryWrites> {
        self.queues[index].writes()
    }

    /// The write queue of the directory with this path.
    pub fn writes_of(&self, path: &Path) -> Option<&Arc<DirectoryWrites>> {
        Some(self.writes(self.index_of(path)?))
    }

    /// How long the oldest unfinished write of a directory has waited, less an allowance for rolls; 0 if there is none.
    pub fn write_delay_ms(&self, index: usize, now: Now) -> i64 {
        self.queues[index].delay_ms(now)
    }

    /// Whether any write is running or ready to.
    pub fn is_writing(&self) -> bool {
        self.queues.iter().enumerate().any(|(dir, queue)| self.is_online(dir) && queue.is_busy())
    }

    /// Returns work for a directory that has queued writes.
    #[inline]
    pub fn next_write(&self, now: Now) -> Option<(WriteId, WriteWork)> {
        self.queues.iter().enumerate().find_map(|(dir, queue)| queue.poll(dir, now))
    }

    /// Returns when the work began, and whether it has made the periodic measurement. `space` is the free and the total bytes.
    #[inline]
    pub fn on_write_done(&self, id: WriteId, space: Option<(u64, u64)>) -> (i64, bool) {
        let (began_ms, is_periodic) = self.queues[id.dir].end(id.number);
        let Some((free, total)) = space else { return (began_ms, false) };
        self.space.on_measured(id.dir, free, total, self.writes(id.dir).queued_bytes());
        (began_ms, is_periodic)
    }

    pub fn retry_writes(&self, id: WriteId, now: Now) {
        self.queues[id.dir].retry_later(now);
    }

    pub fn next_retry_ms(&self) -> i64 {
        self.queues.iter().map(DirectoryQueue::next_deadline).fold(i64::MAX, i64::min)
    }

    pub fn queued_bytes(&self) -> usize {
        self.queues.iter().map(|queue| queue.writes().queued_bytes() as usize).sum()
    }

    // Free space.

    pub fn space(&self) -> &DiskSpace {
        &self.space
    }

    /// Takes `len` bytes from a directory's budget for records. If they do not fit, the directory counts as full.
    #[inline]
    pub fn reserve_space(&self, index: usize, len: usize) -> bool {
        self.space.has_space(index, len)
    }

    /// Whether the replica takes records although its directory is full. No segment leaves for remote storage without them.
    #[cold]
    pub(in crate::replicas) fn may_use_reserve(&self, replica: &Replica) -> bool {
        replica.partition.topic == metadata::REMOTE_METADATA_TOPIC
            && !self.space.is_exhausted(replica.dir())
            && !replica.partition.log().has_blocked_writes()
    }

    /// DIFFERS: Kafka takes a full log directory offline, or stops if it is the only one, and the disk is still full
    /// after a restart. Zwirn refuses client appends while some free space remains, moves leaderships to other in-sync
    /// replicas and keeps everything else running. It uses space that retention or topic deletion frees at once.
    pub fn notice_full(&self, error: &dyn fmt::Display, now: Now) {
        if self.space.should_log(now) {
            tracing::error!(%error, "the disk is full: nothing is appended until topics are deleted or retention has run");
        }
    }

    /// DIFFERS: when it runs out of file descriptors, Kafka takes the log directory offline, and stops if it is the
    /// only one. Zwirn fails only the operation that needed another file, and a retry may succeed.
    pub fn notice_too_many_files(&mut self, error: &dyn fmt::Display, now: Now, outcomes: &mut Vec<Outcome>) {
        let (action, repeats) = ("open a file".to_owned(), chronicle::Repeats::ONCE);
        outcomes.push(Outcome::Event(EventKind::OutOfDescriptors { action, limit: 0, repeats }));
        if self.space.should_log(now) {
            tracing::error!(%error, "too many files are open: raise the limit (ulimit -n, LimitNOFILE of a service) and restart this node");
        }
    }

    /// Marks a directory as full after a write has failed despite the last measurement.
    pub fn found_full(&mut self, path: &Path) {
        if let Some(index) = self.index_of(path) {
            self.space.on_write_failed(index);
        }
    }

    #[inline]
    pub fn poll_space(&mut self, config: &NodeConfig, now: Now) {
        if self.space.is_measurement_due(now) {
            for index in self.online(config).collect::<Vec<_>>() {
                self.queues[index].measure();
            }
        }
    }

    /// Measures the directories that are short of space again.
    pub fn measure_short_dirs(&mut self) {
        for (index, queue) in self.queues.iter_mut().enumerate() {
            if self.space.shortfall(index) > 0 {
                queue.measure();
            }
        }
    }

    /// Reports the directories that have filled up or recovered, and returns the full ones. Returns `None` if none is or was full.
    pub fn review_full_dirs(&mut self, config: &NodeConfig, outcomes: &mut Vec<Outcome>) -> Option<BTreeSet<usize>> {
        let dirs: BTreeSet<usize> = self.online(config).filter(|index| self.space.is_full(*index)).collect();
        let before = self.space.replace_reported(dirs.clone());
        if dirs.is_empty() && before.is_empty() {
            return None;
        }
        for index in dirs.difference(&before) {
            let dir = self.dirs[*index].path.display().to_string();
            tracing::warn!(
                dir,
                "no free space; the broker asks the controller to move partitions to other in-sync replicas"
            );
            outcomes.push(Outcome::Event(EventKind::DirectoryFull { dir }));
        }
        for index in before.difference(&dirs).filter(|index| self.is_online(**index)) {
            tracing::info!(dir = %self.dirs[*index].path.display(), "free space is available; replication resumes");
        }
        Some(dirs)
    }

    // Deletions.

    /// Renames a log's directory now, with `id` in its new name, and removes it at `due_ms`.
    pub fn delete_log(&mut self, path: &Path, reason: Deletion, id: Uuid, due_ms: i64) -> io::Result<()> {
        self.pending_deletions.push((due_ms, disposal::delete_log(&*self.disk, path, reason, id)?));
        Ok(())
    }

    pub(in crate::replicas) fn moved_logs(&self) -> &MovedLogs {
        &self.moved_logs
    }

    pub(in crate::replicas) fn moved_logs_mut(&mut self) -> &mut MovedLogs {
        &mut self.moved_logs
    }

    pub fn poll_moved_logs(&mut self, outcomes: &mut Vec<Outcome>, now: Now) {
        self.moved_logs.poll(outcomes, now);
    }

    pub fn schedule_deletion(&mut self, deletion: PendingDeletion, due_ms: i64) {
        self.pending_deletions.push((due_ms, deletion));
    }

    /// Schedules the removal of a directory if an earlier process has renamed it for deletion.
    pub fn resume_deletion(&mut self, path: &Path, now: Now) {
        self.pending_deletions.extend(PendingDeletion::resume(path).map(|pending| (now.mono_ms, pending)));
    }

    /// Removes the deleted logs that are due, and returns when the next one is.
    pub fn finish_deletions(&mut self, now: Now) -> Option<i64> {
        for (_, pending) in self.pending_deletions.extract_if(.., |(due_ms, _)| *due_ms <= now.mono_ms) {
            if let Err(error) = pending.finish(&*self.disk) {
                tracing::warn!(path = %pending.path().display(), %error, "a deleted partition's directory cannot be removed");
            }
        }
        self.pending_deletions.iter().map(|(due_ms, _)| *due_ms).min()
    }

    // The witness and the clean shutdown marker.

    /// Records the log's end before any write is acknowledged, so that the next start knows what must have survived a
    /// kill.
    #[inline]
    pub(super) fn record_written_end(&self, replica: &Replica) {
        self.note_log(replica.dir(), replica.partition.key, Some(LogEnd::of(replica.partition.log())));
    }

    /// Does the same for a replica that may have been truncated, moved or removed.
    pub(super) fn record_log_end(&self, key: PartitionKey, replica: Option<&Replica>) {
        for index in 0..self.dirs.len() {
            self.note_log(
                index,
                key,
                replica.filter(|replica| replica.dir() == index).map(|r| LogEnd::of(r.partition.log())),
            );
        }
    }

    #[inline]
    fn note_log(&self, index: usize, key: PartitionKey, reached: Option<LogEnd>) {
        if let Err(error) = self.dirs[index].note_log(key, reached) {
            let dir = self.dirs[index].path.display();
            tracing::warn!(%dir, %error, "log ends cannot be recorded; a crash will be treated as a power loss");
        }
    }

    /// Removes the log's recorded end. An unclaimed log has no replica that would do so.
    pub fn forget_log(&mut self, log: &Log) {
        let name = log.dir().file_name().unwrap_or_default().to_string_lossy();
        let (Some(topic), Some((_, partition, _))) = (log.topic_id(), storage::parse_partition_dir(&name)) else {
            return;
        };
        if let Some(index) = self.index_of(log.dir()) {
            // If this fails, all recorded log ends are discarded.
            let _ = self.dirs[index].note_log(PartitionKey::new(topic, partition), None);
        }
    }

    /// Records the broker epoch in each directory. If that fails, the next start treats a crash as possible data loss.
    pub fn note_registered(&mut self, incarnation: Uuid, broker_epoch: i64) {
        let failed = &self.failed;
        let online = self.dirs.iter_mut().enumerate().filter(|(index, _)| !failed.contains(index));
        for (_, dir) in online {
            if let Err(error) = dir.note_registered(incarnation, broker_epoch) {
                tracing::warn!(dir = %dir.path.display(), %error, "the broker epoch cannot be recorded");
            }
        }
    }

    pub fn is_closed_cleanly(&self, dir: usize) -> bool {
        self.is_online(dir) && !self.unclosed.contains(&dir)
    }

    pub fn on_marked(&mut self, dir: usize, result: io::Result<()>) {
        match result {
            Ok(()) => self.dirs[dir].forget_notes(),
            Err(error) => {
                let dir = self.dirs[dir].path.display();
                tracing::error!(%dir, %error, "the clean shutdown marker cannot be written");
            }
        }
    }

    /// Discards the recorded log ends of all directories.
    pub fn forget_notes(&mut self) {
        self.dirs.iter_mut().for_each(LogDir::forget_notes);
    }

    pub fn restore_clean_marks(&mut self) {
        self.dirs.iter_mut().for_each(LogDir::restore_clean_mark);
    }

    /// The directory was too full for the last writes. Its witness stays, as it does after a kill, and shows the next start that no
    /// record is missing.
    pub fn set_unclosed(&mut self, index: usize, error: &io::Error) {
        if self.unclosed.insert(index) {
            let dir = self.dirs[index].path.display();
            tracing::warn!(%dir, %error, "the directory is not closed cleanly, so the next start recovers its logs");
        }
    }

    /// Returns the work that writes a directory's shutdown marker.
    pub fn shutdown_mark(&self, dir: usize, broker_epoch: i64) -> FlushWork {
        // An offline log was not closed, so the next start has to recover it.
        let unclosed = || self.offline_logs.iter().filter(|(_, log)| log.dir == dir).map(|(name, _)| name);
        let mark = match unclosed().next() {
            None => self.dirs[dir].clean_mark(broker_epoch),
            Some(_) => self.dirs[dir].partial_mark(broker_epoch, unclosed()),
        };
        FlushWork::replace(self.disk.clone(), vec![mark])
    }
}

impl Index<usize> for LogDirs {
    type Output = LogDir;

    fn index(&self, index: usize) -> &LogDir {
        &self.dirs[index]
    }
}

impl IndexMut<usize> for LogDirs {
    fn index_mut(&mut self, index: usize) -> &mut LogDir {
        &mut self.dirs[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{at, config, log_dirs};

    #[test]
    fn a_full_directory_is_reported_once_and_recovers_with_a_margin() {
        let (mut dirs, config, mut outcomes) = (log_dirs(), config(""), Vec::new());
        // This disk has a reserve of 1,000 bytes.
        dirs.space.on_measured(1, 1_500, 100_000, 100);
        assert_eq!([300, 200].map(|len| dirs.reserve_space(1, len)), [true, false], "queued bytes count as used");
        for (free, full) in [(1_500, Some(vec![1])), (2_200, Some(vec![1])), (2_201, Some(vec![])), (2_201, None)] {
            dirs.space.on_measured(1, free, 100_000, 0);
            assert_eq!(dirs.review_full_dirs(&config, &mut outcomes).map(Vec::from_iter), full);
        }
        assert!(matches!(outcomes[..], [Outcome::Event(EventKind::DirectoryFull { .. })]));
    }

    #[test]
    fn a_hung_directory_gets_one_measurement_and_delays_no_shutdown_once_it_has_failed() {
        let (mut dirs, config) = (log_dirs(), config(""));
        for (ms, expected) in [(0, vec![0, 1]), (5_000, vec![0])] {
            dirs.poll_space(&config, at(ms));
            let ids: Vec<WriteId> = std::iter::from_fn(|| dirs.next_write(at(ms))).map(|(id, _)| id).collect();
            assert_eq!(ids.iter().map(|id| id.dir).collect::<Vec<_>>(), expected);
            assert_eq!(dirs.on_write_done(ids[0], Some((1 << 30, 1 << 30))), (ms, true));
        }
        assert_eq!([0, 1].map(|dir| dirs.write_delay_ms(dir, at(6_000))), [0, 6_000]);
        assert!(dirs.is_writing());
        dirs.set_failed(1);
        assert!(!dirs.is_writing());
    }
}
