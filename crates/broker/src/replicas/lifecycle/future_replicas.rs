//! Moves replicas between this broker's log directories (KIP-113, KIP-858).
//!
//! A `-future` copy follows the replica's appends, truncations and deletions. Once it has caught up, it is flushed and
//! its directory is reported to the controller. When the image shows the new directory, appends pause until the copy is
//! complete, and it replaces the replica. Until then the move can be cancelled.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;

use metadata::config::NodeConfig;
use metadata::image;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use storage::disposal::Deletion;
use storage::{AppendError, Log, ReadAnswer, RecordQuery, StorageError};

use super::assignments::Assignments;
use super::{LifecycleContext, removal};
use crate::replicas::dirs::{DirFailure, LogName};
use crate::replicas::fetch::cold_reads::{ColdReads, Continuation};
use crate::replicas::throttles::Throttles;
use crate::replicas::{FlushOf, LogDirs, Outcome, Purgatory, ReplicaTable, UnclaimedLog, World, random_uuid};

/// Appends pause for at most this long while the copy takes the last records.
const PAUSE_MS: i64 = 1_000;
/// After a pause that was too short, appends continue for this long before the next one.
const PAUSE_BACKOFF_MS: i64 = 10_000;
/// The most moves that one turn advances.
const MOVES_PER_TURN_MAX: usize = 32;
/// A copy that has caught up is checked again after this time, unless its replica changes earlier.
const RECHECK_MS: i64 = 20;
/// The delay after an error that may be temporary, such as a full disk or an unreadable batch.
const BACKOFF_MS: i64 = 1_000;
/// The most preferred directories kept for replicas that do not exist yet. Further preferences are dropped.
const PREFERRED_MAX: usize = 10_000;
const TOPIC_NAME_MAX: usize = 249;
const DIR_NAME_MAX: usize = 255;

/// Identifies one read for a future replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyId(u64);

/// A replica's copy in another directory.
pub(crate) struct FutureReplica {
    pub log: Log,
    /// Index into the node's log directories.
    pub dir: usize,
    /// This directory has been reported to the controller, possibly before a restart.
    pub is_announced: bool,
    reading: Option<CopyId>,
    /// The original's written end when the last read began. A copy that reaches it has caught up.
    target: Offset,
    stage: Stage,
}

/// The progress of the flush that must complete before a copy replaces its original.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The copy has not caught up yet.
    Copying,
    Flushing,
    /// Appends may pause from this time on.
    Settled {
        pause_ms: i64,
    },
    Pausing {
        until_ms: i64,
    },
}

/// Invariants: `due` contains exactly the replicas with a `FutureReplica`. A move that waits for a read or for the disk
/// has no deadline.
#[derive(Default)]
pub(in crate::replicas) struct FutureReplicas {
    due: BTreeMap<PartitionKey, i64>,
    /// Moves that wait for a free read slot.
    queue: VecDeque<PartitionKey>,
    reading: BTreeMap<CopyId, PartitionKey>,
    next: u64,
    /// The limit on concurrent reads (`num.replica.alter.log.dirs.threads`).
    reads_max: usize,
    /// The preferred directories of replicas that do not exist yet.
    preferred: BTreeMap<LogName, usize>,
}

/// The state of a copy compared with its original.
pub(in crate::replicas) enum Alignment {
    /// The move waits for a read or a write, or has ended.
    Idle {
        until_ms: i64,
    },
    Failed {
        error: StorageError,
        retry_ms: i64,
    },
    Behind,
    /// The copy has all records that the original had when the last read began.
    CaughtUp,
    Complete,
}

impl FutureReplicas {
    pub fn new(config: &NodeConfig) -> Self {
        let reads_max = config.num_replica_alter_log_dirs_threads.unwrap_or(config.log_dirs.len() as i32);
        Self { reads_max: reads_max.max(1) as usize, ..Self::default() }
    }

    pub fn next_deadline(&self) -> i64 {
        self.due.values().copied().min().unwrap_or(i64::MAX)
    }

    /// Makes the replica's move due now, if it has one.
    pub fn hurry(&mut self, key: PartitionKey, now: Now) {
        if let Some(at) = self.due.get_mut(&key) {
            *at = (*at).min(now.mono_ms);
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.due.keys()
    }

    pub fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    /// Returns the moves that this turn advances.
    pub fn due_moves(&self, now: Now) -> Vec<PartitionKey> {
        let due = self.due.iter().filter(|(_, at)| **at <= now.mono_ms).map(|(key, _)| *key);
        due.take(MOVES_PER_TURN_MAX).collect()
    }

    /// A move that has ended meanwhile stays unscheduled.
    pub fn reschedule(&mut self, key: PartitionKey, due_ms: i64) {
        if let Some(at) = self.due.get_mut(&key) {
            *at = due_ms;
        }
    }

    fn queue_up(&mut self, key: PartitionKey) {
        if !self.queue.contains(&key) {
            self.queue.push_back(key);
        }
    }

    /// Schedules the longest-waiting moves for the free read slots.
    pub fn schedule_queued(&mut self, now: Now) {
        for _ in self.reading.len()..self.reads_max {
            let Some(key) = self.queue.pop_front() else { return };
            self.hurry(key, now);
        }
    }

    pub fn forget(&mut self, key: PartitionKey) {
        self.due.remove(&key);
    }

    /// Takes the preferred directory of a replica that is about to be created.
    pub fn take_preferred(&mut self, topic: &str, partition: i32) -> Option<usize> {
        if self.preferred.is_empty() {
            return None;
        }
        self.preferred.remove(&(topic.to_owned(), partition))
    }

    pub fn prefer(&mut self, topic: &str, partition: i32, dir: usize) {
        let is_plausible = topic.len() <= TOPIC_NAME_MAX && partition >= 0;
        if is_plausible && self.preferred.len() < PREFERRED_MAX {
            self.preferred.insert((topic.to_owned(), partition), dir);
        }
    }

    /// The checks run in the same order as in `ReplicaManager.alterReplicaLogDirs`.
    pub fn alter_log_dir(
        &mut self,
        topic: &str,
        partition: i32,
        path: &str,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<ErrorCode, StorageError> {
        if storage::future_dir(topic, partition, Uuid::ZERO).len() > DIR_NAME_MAX {
            return Ok(ErrorCode::InvalidTopicException);
        }
        let dir = match directory_named(path, cx.dirs, world) {
            Ok(dir) => dir,
            Err(code) => return Ok(code),
        };
        // DIFFERS: Kafka 4.3.1 reports a `cordoned.log.dirs` from the configuration file to the controller, but ignores
        // it in AlterReplicaLogDirs, in DescribeLogDirs and when it places a replica, until the key is set dynamically.
        // Zwirn applies it in all of these.
        if world.config.is_cordoned(&cx.dirs[dir].path) {
            return Ok(ErrorCode::InvalidReplicaAssignment);
        }
        let key = world.image.partition_key(topic, partition);
        if key.is_some_and(|key| cx.table.is_offline(key)) {
            return Ok(ErrorCode::KafkaStorageError);
        }
        let dirs_of = |key| {
            cx.table.get(key).map(|replica| (key, replica.dir(), replica.future.as_ref().map(|future| future.dir)))
        };
        let Some((key, current, target)) = key.and_then(dirs_of) else {
            // The replica may be created soon.
            self.prefer(topic, partition, dir);
            return Ok(match key.is_some_and(|key| world.image.partition(key.topic_id, key.partition).is_some()) {
                true => ErrorCode::ReplicaNotAvailable,
                false => ErrorCode::UnknownTopicOrPartition,
            });
        };
        self.take_preferred(topic, partition);
        match target {
            Some(to) if to == dir => return Ok(ErrorCode::None),
            Some(_) => self.cancel_move(key, cx, world),
            None => {}
        }
        if current == dir {
            return Ok(ErrorCode::None);
        }
        // An offline directory may already hold a copy, and there must not be two.
        if cx.dirs.offline_count() > 0 {
            return Ok(ErrorCode::KafkaStorageError);
        }
        match cx.table.availability(key).move_error() {
            Some(code) => Ok(code),
            None => self.begin_move(key, dir, cx, world),
        }
    }

    /// Creates the future replica in `dir`.
    fn begin_move(
        &mut self,
        key: PartitionKey,
        dir: usize,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<ErrorCode, StorageError> {
        let id = random_uuid(cx.rng);
        let Some(replica) = cx.table.get_mut(key) else { return Ok(ErrorCode::ReplicaNotAvailable) };
        let (topic, original) = (&replica.partition.topic, replica.partition.log());
        let path = cx.dirs[dir].path.join(storage::future_dir(topic, key.partition, id));
        let config = original.config().clone();
        let begun = Log::create(cx.dirs.disk().clone(), &path, Some(key.topic_id), config, world.now);
        let begun = begun.and_then(|mut log| {
            log.inherit_compaction(original);
            replica.partition.align_copy(&mut log, world.now).map(|_| log)
        });
        match begun {
            Ok(mut log) => {
                log.defer_writes(cx.dirs.writes(dir), key);
                let (from, to) = (cx.dirs[replica.dir()].path.display(), cx.dirs[dir].path.display());
                tracing::info!(%topic, partition = key.partition, %from, %to, bytes = original.size_bytes(), "replica is moving to another log directory");
                // The copy could not catch up while the cleaner is swapping segments.
                replica.partition.log_mut().cancel_cleaning();
                replica.future = Some(Box::new(FutureReplica::new(log, dir, false)));
                self.due.insert(key, world.now.mono_ms);
                Ok(ErrorCode::None)
            }
            Err(error) => {
                // The next start would otherwise find the partial copy.
                let _ = cx.dirs.delete_log(&path, Deletion::Duplicate, id, world.now.mono_ms);
                Err(error)
            }
        }
    }

    /// Starts a move again, because its copy may have bytes that a rebuild or the cleaner has replaced.
    pub fn restart_move(
        &mut self,
        key: PartitionKey,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        if let Some(dir) = cx.table.get(key).and_then(|replica| Some(replica.future.as_ref()?.dir)) {
            self.cancel_move(key, cx, world);
            self.begin_move(key, dir, cx, world)?;
        }
        Ok(())
    }

    /// Deletes the future replica. The replica stays in its current directory.
    pub fn cancel_move(&mut self, key: PartitionKey, cx: &mut LifecycleContext<'_>, world: &World<'_>) {
        let Some(replica) = cx.table.get_mut(key) else { return };
        let Some(mut future) = replica.future.take() else { return };
        future.log.cancel_writes();
        self.forget(key);
        let delay_ms = replica.topic_config().file_delete_delay_ms;
        tracing::info!(topic = %replica.partition.topic, partition = key.partition, copy = %future.log.dir().display(), "the move to another log directory is cancelled");
        if future.is_announced {
            cx.assignments.report_directory(key, cx.table, cx.dirs);
        }
        removal::delete_log(future.log, Deletion::Duplicate, delay_ms, cx, world);
    }

    /// Drops the future replicas in a failed directory. Their originals are unaffected.
    pub fn drop_moves_into(
        &mut self,
        dir: usize,
        table: &mut ReplicaTable,
        dirs: &LogDirs,
        assignments: &mut Assignments,
    ) {
        let mut announced = Vec::new();
        for (key, replica) in table.iter_mut() {
            let Some(future) = replica.future.take_if(|future| future.dir == dir) else { continue };
            self.forget(*key);
            announced.extend(future.is_announced.then_some(*key));
            tracing::warn!(topic = %replica.partition.topic, partition = key.partition, "the replica's move is cancelled because the target log directory failed");
        }
        for key in announced {
            assignments.report_directory(key, table, dirs);
        }
    }

    /// Has a worker read the next chunk, and returns when the move is due again.
    fn copy_chunk(
        &mut self,
        key: PartitionKey,
        table: &mut ReplicaTable,
        cold_reads: &mut ColdReads,
        throttles: &mut Throttles,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> i64 {
        let piece_bytes = u32::try_from(world.config.replica_fetch_max_bytes).unwrap_or(1).max(1);
        let Some(replica) = table.get_mut(key) else { return i64::MAX };
        let Some(future) = &mut replica.future else { return i64::MAX };
        let wait_ms = throttles.copy_wait_ms(world.now);
        if wait_ms > 0 && !future.pauses_appends() {
            return world.now.mono_ms + wait_ms;
        }
        let log = replica.partition.log();
        future.target = log.written_end();
        let query = RecordQuery {
            offset: future.log.end_offset(),
            upto: future.target,
            bytes_max: piece_bytes,
            with_aborted: false,
            with_bytes: true,
        };
        let Some(read) = log.cold_read(query) else { return world.now.mono_ms + BACKOFF_MS };
        if self.reading.len() >= self.reads_max {
            self.queue_up(key);
            return i64::MAX;
        }
        let id = CopyId(self.next);
        self.next += 1;
        self.reading.insert(id, key);
        future.reading = Some(id);
        cold_reads.read_first(vec![(key, read)], Continuation::Copy(id), table, world.now, outcomes);
        i64::MAX
    }

    /// Handles the result of a worker's read from the original log.
    pub fn on_copy_read(
        &mut self,
        id: CopyId,
        result: Option<Result<ReadAnswer, ErrorCode>>,
        throttles: &mut Throttles,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let Some(key) = self.reading.remove(&id) else { return Ok(()) };
        let Some(replica) = cx.table.get_mut(key) else { return Ok(()) };
        // The move may have been cancelled and restarted.
        let Some(future) = replica.future.as_mut().filter(|future| future.reading == Some(id)) else { return Ok(()) };
        future.reading = None;
        let has_grown = match result {
            Some(Ok(ReadAnswer::Records(records))) if cx.dirs.reserve_space(future.dir, records.plan.len as usize) => {
                append_to_copy(key, records.plan.loaded.unwrap_or_default(), cx.table, throttles, world)
            }
            Some(Ok(ReadAnswer::Records(_))) => {
                cx.dirs.notice_full(&"the target directory of a replica move has no free space", world.now);
                Ok(false)
            }
            Some(Err(ErrorCode::CorruptMessage)) => {
                let (topic, offset) = (&replica.partition.topic, future.log.end_offset());
                tracing::error!(%topic, partition = key.partition, offset = offset.0, "a damaged batch blocks the move to another log directory");
                Ok(false)
            }
            _ => Ok(false),
        };
        // The end of the copy's write makes the move due again.
        if !matches!(has_grown, Ok(true)) {
            self.reschedule(key, world.now.mono_ms + BACKOFF_MS);
        }
        has_grown.map(drop)
    }

    pub fn on_copy_flushed(
        &mut self,
        key: PartitionKey,
        copy: &Path,
        upto: Offset,
        result: io::Result<()>,
        table: &mut ReplicaTable,
        world: &World<'_>,
    ) -> Result<(), DirFailure> {
        let Some(replica) = table.get_mut(key) else { return Ok(()) };
        // This flush does not apply to a move that was cancelled and restarted.
        let Some(future) = replica.future.as_mut().filter(|future| future.log.dir() == copy) else {
            return Ok(());
        };
        if let Err(error) = result {
            let (dir, log) = (future.dir, future.log.dir().display());
            let why = format!("{log} cannot be flushed: {error}");
            return Err(DirFailure { dir, why });
        }
        future.log.on_flushed(upto);
        future.stage = Stage::Settled { pause_ms: i64::MIN };
        self.hurry(key, world.now);
        Ok(())
    }

    /// Replaces the replica with its copy. The old directory is renamed before the new one, because Kafka refuses to
    /// start if it finds both. A start that finds only the copy, in the directory that the image names, promotes it, as
    /// Kafka does.
    ///
    /// `settle_move` must just have returned true. After a swap, the caller writes the checkpoints.
    pub fn finish_move(
        &mut self,
        key: PartitionKey,
        purgatory: &mut Purgatory,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let id = random_uuid(cx.rng);
        let replica = cx.table.get_mut(key).expect("its move has just settled");
        let future = replica.future.take().expect("its move has just settled");
        self.forget(key);
        let FutureReplica { mut log, dir, .. } = *future;
        log.inherit_compaction(replica.partition.log());
        let to = cx.dirs[dir].path.join(storage::partition_dir(&replica.partition.topic, key.partition));
        let mut old = match replica.partition.replace_log(log) {
            Ok(old) => old,
            Err(error) => {
                // The copy is lost with its directory, and the replica stays where it was.
                cx.assignments.report_directory(key, cx.table, cx.dirs);
                return Err(error);
            }
        };
        let from = old.dir().to_owned();
        old.cancel_writes();
        let deletion = replica.partition.log_mut().begin_swap(cx.dirs.backlog(), &old, &to, id);
        let due_ms = world.now.mono_ms.saturating_add(replica.topic_config().file_delete_delay_ms);
        cx.dirs.schedule_deletion(deletion, due_ms);
        replica.on_moved(dir);
        let (topic, end) = (&replica.partition.topic, replica.partition.log().end_offset());
        tracing::info!(%topic, partition = key.partition, from = %from.display(), to = %to.display(), end = end.0, "replica has moved to another log directory");
        // The records copied since the flush need another one.
        cx.upkeep.request_flush(key);
        purgatory.touch(key);
        Ok(())
    }

    /// Copies more records unless the copy is complete, and returns when the move is due again.
    pub fn continue_move(
        &mut self,
        key: PartitionKey,
        is_complete: bool,
        table: &mut ReplicaTable,
        cold_reads: &mut ColdReads,
        throttles: &mut Throttles,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> i64 {
        match is_complete {
            true => world.now.mono_ms + RECHECK_MS,
            false => {
                self.copy_chunk(key, table, cold_reads, throttles, outcomes, world).min(world.now.mono_ms + PAUSE_MS)
            }
        }
    }

    /// Resumes a move that the last shutdown interrupted.
    ///
    /// DIFFERS: if a restart interrupts a move between log directories that the controller has already accepted, Kafka
    /// promotes the future replica at once and loses the records that only the original had. Zwirn finishes copying
    /// first.
    pub fn resume_move(
        &mut self,
        key: PartitionKey,
        copy: UnclaimedLog,
        state: &image::Partition,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let assigned = state.directory_of(world.config.node_id);
        let Some(replica) = cx.table.get_mut(key) else { return Ok(()) };
        let mut log = copy.log;
        log.update_config(replica.partition.log().config().clone());
        // The cleaner has run while the copy's directory was away, and may have dropped tombstones of keys that the copy has.
        let original = replica.partition.log();
        let is_outdated = log.cleaned_upto() != original.cleaned_upto() && log.end_offset() <= original.end_offset();
        log.defer_writes(cx.dirs.writes(copy.dir), key);
        let is_announced = assigned == Some(cx.dirs[copy.dir].id);
        tracing::info!(topic = %replica.partition.topic, partition = key.partition, copy = %log.dir().display(), "the move to another log directory has resumed");
        replica.future = Some(Box::new(FutureReplica::new(log, copy.dir, is_announced)));
        self.due.insert(key, world.now.mono_ms);
        if is_outdated {
            self.restart_move(key, cx, world)?;
        }
        Ok(())
    }
}

impl FutureReplica {
    /// `is_announced` is set if the controller has already assigned the replica to `dir`.
    pub fn new(log: Log, dir: usize, is_announced: bool) -> Self {
        Self { log, dir, is_announced, reading: None, target: Offset::MAX, stage: Stage::Copying }
    }

    pub fn pauses_appends(&self) -> bool {
        matches!(self.stage, Stage::Pausing { .. })
    }
}

fn directory_named(path: &str, dirs: &LogDirs, world: &World<'_>) -> Result<usize, ErrorCode> {
    let Some(path) = world.config.log_dirs.iter().find(|dir| dir.as_os_str() == path) else {
        return Err(ErrorCode::LogDirNotFound);
    };
    let found = dirs.iter().position(|dir| dir.path == *path);
    found.filter(|index| dirs.is_online(*index)).ok_or(ErrorCode::KafkaStorageError)
}

/// Makes a copy follow its original's truncations and deletions.
pub(in crate::replicas) fn align_copy(key: PartitionKey, table: &mut ReplicaTable, world: &World<'_>) -> Alignment {
    let Some(replica) = table.get_mut(key) else { return Alignment::Idle { until_ms: i64::MAX } };
    let Some(future) = &mut replica.future else { return Alignment::Idle { until_ms: i64::MAX } };
    if matches!(future.stage, Stage::Pausing { until_ms } if until_ms <= world.now.mono_ms) {
        future.stage = Stage::Settled { pause_ms: world.now.mono_ms + PAUSE_BACKOFF_MS };
    }
    // The end of the read or write makes the move due again.
    let idle_ms = if let Stage::Pausing { until_ms } = future.stage { until_ms } else { i64::MAX };
    if future.reading.is_some() || future.log.has_queued_writes() {
        return Alignment::Idle { until_ms: idle_ms };
    }
    match replica.partition.align_copy(&mut future.log, world.now) {
        Ok(true) => Alignment::Complete,
        Ok(false) if future.log.end_offset() >= future.target => Alignment::CaughtUp,
        Ok(false) => Alignment::Behind,
        Err(error) => Alignment::Failed { error, retry_ms: world.now.mono_ms + BACKOFF_MS },
    }
}

/// Returns whether the copy has grown. The next step detects whether the original was truncated meanwhile.
fn append_to_copy(
    key: PartitionKey,
    bytes: Vec<u8>,
    table: &mut ReplicaTable,
    throttles: &mut Throttles,
    world: &World<'_>,
) -> Result<bool, StorageError> {
    let Some(replica) = table.get_mut(key) else { return Ok(false) };
    let Some(future) = &mut replica.future else { return Ok(false) };
    let before = future.log.end_offset();
    let bytes = std::sync::Arc::new(bytes);
    future.log.set_leaders_compacted_end(replica.partition.log().compacted_end());
    future.log.set_leaders_epochs(replica.partition.log().epochs_for_copy(before).to_vec());
    let appended = future.log.append_as_follower(storage::Payload::shared(&bytes), LeaderEpoch::MAX, world.now);
    let has_grown = future.log.end_offset() > before;
    throttles.copied(bytes.len(), world.now);
    match appended {
        Ok(_) => Ok(has_grown),
        Err(AppendError::Storage(error)) => Err(error),
        Err(error) => {
            let topic = &replica.partition.topic;
            tracing::warn!(%topic, partition = key.partition, offset = before.0, %error, "records are not copied to another log directory");
            Ok(has_grown)
        }
    }
}

/// Runs the remaining steps for a copy that has caught up: announce it, flush it and pause appends.
/// Returns whether the copy can replace the replica now.
pub(in crate::replicas) fn settle_move(
    key: PartitionKey,
    is_complete: bool,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) -> bool {
    let Some(replica) = cx.table.get_mut(key) else { return false };
    // A flush of the original that completes after the swap must not count as a flush of the copy.
    let original = replica.partition.log();
    let is_ready = is_complete && !replica.is_flushing() && !original.has_queued_writes() && original.swap().is_none();
    let Some(future) = &mut replica.future else { return false };
    let has_directories = world.image.metadata_version().has_directories();
    if !future.is_announced && has_directories {
        future.is_announced = true;
        cx.assignments.want(key, cx.dirs[future.dir].id);
    }
    let assigned =
        world.image.partition(key.topic_id, key.partition).and_then(|p| p.directory_of(world.config.node_id));
    let is_agreed = assigned == Some(cx.dirs[future.dir].id) || !has_directories;
    match future.stage {
        Stage::Copying => match future.log.begin_flush() {
            Some(work) => {
                future.stage = Stage::Flushing;
                let of = FlushOf::FutureReplica { key, dir: future.log.dir().to_owned(), upto: work.upto };
                cx.outcomes.push(Outcome::flush(of, work));
            }
            None => future.stage = Stage::Settled { pause_ms: i64::MIN },
        },
        Stage::Flushing => {}
        _ if is_agreed && is_ready && !future.log.has_queued_writes() => return true,
        Stage::Settled { pause_ms } if is_agreed && pause_ms <= world.now.mono_ms => {
            future.stage = Stage::Pausing { until_ms: world.now.mono_ms + PAUSE_MS };
        }
        Stage::Settled { .. } | Stage::Pausing { .. } => {}
    }
    false
}
