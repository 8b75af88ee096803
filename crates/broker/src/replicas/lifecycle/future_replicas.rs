//! Moves replicas between this broker's log directories (KIP-113, KIP-858).
//!
//! A `-future` copy follows the replica's appends, truncations and deletions. Once it has caught up, it is flushed and
//! its directory is reported to the controller. When the image shows the new directory, appends pause until the copy is
//! complete, and it replaces the replica. Until then the move can be cancelled.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use metadata::config::NodeConfig;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::Uuid;
use storage::disposal::Deletion;
use storage::{AppendError, Log, ReadAnswer, RecordQuery, StorageError};

use crate::replicas::fetch::cold_reads::Continuation;
use crate::replicas::{FlushOf, Replicas, World, random_uuid};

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
    target: i64,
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
pub(crate) struct FutureReplicas {
    pub due: BTreeMap<PartitionKey, i64>,
    /// Moves that wait for a free read slot.
    queue: VecDeque<PartitionKey>,
    reading: BTreeMap<CopyId, PartitionKey>,
    next: u64,
    /// The limit on concurrent reads (`num.replica.alter.log.dirs.threads`).
    reads_max: usize,
    /// The preferred directories of replicas that do not exist yet.
    preferred: BTreeMap<(String, i32), usize>,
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

    fn queue_up(&mut self, key: PartitionKey) {
        if !self.queue.contains(&key) {
            self.queue.push_back(key);
        }
    }

    /// Schedules the longest-waiting moves for the free read slots.
    fn schedule_queued(&mut self, now: Now) {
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
}

impl FutureReplica {
    /// `is_announced` is set if the controller has already assigned the replica to `dir`.
    pub fn new(log: Log, dir: usize, is_announced: bool) -> Self {
        Self { log, dir, is_announced, reading: None, target: i64::MAX, stage: Stage::Copying }
    }

    pub fn pauses_appends(&self) -> bool {
        matches!(self.stage, Stage::Pausing { .. })
    }
}

impl Replicas {
    /// The checks run in the same order as in `ReplicaManager.alterReplicaLogDirs`.
    pub fn alter_log_dir(&mut self, topic: &str, partition: i32, path: &str, world: &World<'_>) -> ErrorCode {
        if storage::future_dir(topic, partition, Uuid::ZERO).len() > DIR_NAME_MAX {
            return ErrorCode::InvalidTopicException;
        }
        let dir = match self.directory_named(path, world) {
            Ok(dir) => dir,
            Err(code) => return code,
        };
        // DIFFERS: Kafka 4.3.1 reports a `cordoned.log.dirs` from the configuration file to the controller, but ignores
        // it in AlterReplicaLogDirs, in DescribeLogDirs and when it places a replica, until the key is set dynamically.
        // Zwirn applies it in all of these.
        if world.config.is_cordoned(&self.dirs[dir].path) {
            return ErrorCode::InvalidReplicaAssignment;
        }
        let key = world.image.partition_key(topic, partition);
        if key.is_some_and(|key| self.table.is_offline(key)) {
            return ErrorCode::KafkaStorageError;
        }
        let dirs_of = |key| {
            self.table.get(key).map(|replica| (key, replica.dir(), replica.future.as_ref().map(|future| future.dir)))
        };
        let Some((key, current, target)) = key.and_then(dirs_of) else {
            // The replica may be created soon.
            self.futures.prefer(topic, partition, dir);
            return match key.is_some_and(|key| world.image.partition(key.topic_id, key.partition).is_some()) {
                true => ErrorCode::ReplicaNotAvailable,
                false => ErrorCode::UnknownTopicOrPartition,
            };
        };
        self.futures.take_preferred(topic, partition);
        match target {
            Some(to) if to == dir => return ErrorCode::None,
            Some(_) => self.cancel_move(key, world),
            None => {}
        }
        if current == dir {
            return ErrorCode::None;
        }
        // An offline directory may already hold a copy, and there must not be two.
        if self.dirs.offline_count() > 0 {
            return ErrorCode::KafkaStorageError;
        }
        self.table.availability(key).move_error().unwrap_or_else(|| self.begin_move(key, dir, world))
    }

    fn directory_named(&self, path: &str, world: &World<'_>) -> Result<usize, ErrorCode> {
        let Some(path) = world.config.log_dirs.iter().find(|dir| dir.as_os_str() == path) else {
            return Err(ErrorCode::LogDirNotFound);
        };
        let found = self.dirs.iter().position(|dir| dir.path == *path);
        found.filter(|index| self.dirs.is_online(*index)).ok_or(ErrorCode::KafkaStorageError)
    }

    /// Creates the future replica in `dir`.
    fn begin_move(&mut self, key: PartitionKey, dir: usize, world: &World<'_>) -> ErrorCode {
        let id = random_uuid(&mut self.rng);
        let Some(replica) = self.table.get_mut(key) else { return ErrorCode::ReplicaNotAvailable };
        let (topic, original) = (&replica.partition.topic, replica.partition.log());
        let path = self.dirs[dir].path.join(storage::future_dir(topic, key.partition, id));
        let config = original.config().clone();
        let begun = Log::create(self.dirs.disk().clone(), &path, Some(key.topic_id), config, world.now);
        let begun = begun.and_then(|mut log| {
            log.inherit_compaction(original);
            replica.partition.align_copy(&mut log, world.now).map(|_| log)
        });
        match begun {
            Ok(mut log) => {
                log.defer_writes(self.dirs.writes(dir), key);
                let (from, to) = (self.dirs[replica.dir()].path.display(), self.dirs[dir].path.display());
                tracing::info!(%topic, partition = key.partition, %from, %to, bytes = original.size_bytes(), "replica is moving to another log directory");
                // The copy could not catch up while the cleaner is swapping segments.
                replica.partition.log_mut().cancel_cleaning();
                replica.future = Some(Box::new(FutureReplica::new(log, dir, false)));
                self.futures.due.insert(key, world.now.mono_ms);
                ErrorCode::None
            }
            Err(error) => {
                // The next start would otherwise find the partial copy.
                let _ = self.dirs.delete_log(&path, Deletion::Duplicate, id, world.now.mono_ms);
                self.storage_failed(error, world);
                ErrorCode::KafkaStorageError
            }
        }
    }

    /// Starts a move again, because its copy may have bytes that a rebuild or the cleaner has replaced.
    pub(in crate::replicas) fn restart_move(&mut self, key: PartitionKey, world: &World<'_>) {
        if let Some(dir) = self.table.get(key).and_then(|replica| Some(replica.future.as_ref()?.dir)) {
            self.cancel_move(key, world);
            self.begin_move(key, dir, world);
        }
    }

    /// Deletes the future replica. The replica stays in its current directory.
    pub(in crate::replicas) fn cancel_move(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(replica) = self.table.get_mut(key) else { return };
        let Some(mut future) = replica.future.take() else { return };
        future.log.cancel_writes();
        self.futures.forget(key);
        let delay_ms = replica.topic_config().file_delete_delay_ms;
        tracing::info!(topic = %replica.partition.topic, partition = key.partition, copy = %future.log.dir().display(), "the move to another log directory is cancelled");
        if future.is_announced {
            self.report_directory(key);
        }
        self.delete_log(future.log, Deletion::Duplicate, delay_ms, world);
    }

    /// Drops the future replicas in a failed directory. Their originals are unaffected.
    pub(in crate::replicas) fn drop_moves_into(&mut self, dir: usize) {
        let mut announced = Vec::new();
        for (key, replica) in self.table.iter_mut() {
            let Some(future) = replica.future.take_if(|future| future.dir == dir) else { continue };
            self.futures.forget(*key);
            announced.extend(future.is_announced.then_some(*key));
            tracing::warn!(topic = %replica.partition.topic, partition = key.partition, "the replica's move is cancelled because the target log directory failed");
        }
        for key in announced {
            self.report_directory(key);
        }
    }

    pub(in crate::replicas) fn poll_moves(&mut self, world: &World<'_>) {
        if self.futures.due.is_empty() {
            return;
        }
        self.futures.schedule_queued(world.now);
        let due = self.futures.due.iter().filter(|(_, at)| **at <= world.now.mono_ms).map(|(key, _)| *key);
        let due: Vec<PartitionKey> = due.take(MOVES_PER_TURN_MAX).collect();
        for key in due {
            let next_ms = self.advance_move(key, world);
            if let Some(at) = self.futures.due.get_mut(&key) {
                *at = next_ms;
            }
        }
        self.futures.schedule_queued(world.now);
    }

    /// Advances a move, and returns when it is due again.
    fn advance_move(&mut self, key: PartitionKey, world: &World<'_>) -> i64 {
        let Some(replica) = self.table.get_mut(key) else { return i64::MAX };
        let Some(future) = &mut replica.future else { return i64::MAX };
        if matches!(future.stage, Stage::Pausing { until_ms } if until_ms <= world.now.mono_ms) {
            future.stage = Stage::Settled { pause_ms: world.now.mono_ms + PAUSE_BACKOFF_MS };
        }
        // The end of the read or write makes the move due again.
        let idle_ms = if let Stage::Pausing { until_ms } = future.stage { until_ms } else { i64::MAX };
        if future.reading.is_some() || future.log.has_queued_writes() {
            return idle_ms;
        }
        let is_complete = match replica.partition.align_copy(&mut future.log, world.now) {
            Ok(is_complete) => is_complete,
            Err(error) => {
                self.storage_failed(error, world);
                return world.now.mono_ms + BACKOFF_MS;
            }
        };
        if is_complete || future.log.end_offset() >= future.target {
            self.settle_move(key, is_complete, world);
        }
        match is_complete {
            true => world.now.mono_ms + RECHECK_MS,
            false => self.copy_chunk(key, world).min(world.now.mono_ms + PAUSE_MS),
        }
    }

    /// Has a worker read the next chunk, and returns when the move is due again.
    fn copy_chunk(&mut self, key: PartitionKey, world: &World<'_>) -> i64 {
        let piece_bytes = u32::try_from(world.config.replica_fetch_max_bytes).unwrap_or(1).max(1);
        let Some(replica) = self.table.get_mut(key) else { return i64::MAX };
        let Some(future) = &mut replica.future else { return i64::MAX };
        let wait_ms = self.throttles.copy_wait_ms(world.now);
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
        if self.futures.reading.len() >= self.futures.reads_max {
            self.futures.queue_up(key);
            return i64::MAX;
        }
        let id = CopyId(self.futures.next);
        self.futures.next += 1;
        self.futures.reading.insert(id, key);
        future.reading = Some(id);
        self.reads.read_first(vec![(key, read)], Continuation::Copy(id), &self.table, world.now, &mut self.outcomes);
        i64::MAX
    }

    /// Handles the result of a worker's read from the original log.
    pub(in crate::replicas) fn on_copy_read(
        &mut self,
        id: CopyId,
        result: Option<Result<ReadAnswer, ErrorCode>>,
        world: &World<'_>,
    ) {
        let Some(key) = self.futures.reading.remove(&id) else { return };
        let Some(replica) = self.table.get_mut(key) else { return };
        // The move may have been cancelled and restarted.
        let Some(future) = replica.future.as_mut().filter(|future| future.reading == Some(id)) else { return };
        future.reading = None;
        let has_grown = match result {
            Some(Ok(ReadAnswer::Records(records)))
                if self.dirs.reserve_space(future.dir, records.plan.len as usize) =>
            {
                self.append_to_copy(key, records.plan.loaded.unwrap_or_default(), world)
            }
            Some(Ok(ReadAnswer::Records(_))) => {
                self.dirs.notice_full(&"the target directory of a replica move has no free space", world.now);
                false
            }
            Some(Err(ErrorCode::CorruptMessage)) => {
                let (topic, offset) = (&replica.partition.topic, future.log.end_offset());
                tracing::error!(%topic, partition = key.partition, offset, "a damaged batch blocks the move to another log directory");
                false
            }
            _ => false,
        };
        // The end of the copy's write makes the move due again.
        if let Some(at) = self.futures.due.get_mut(&key).filter(|_| !has_grown) {
            *at = world.now.mono_ms + BACKOFF_MS;
        }
    }

    /// Returns whether the copy has grown. The next step detects whether the original was truncated meanwhile.
    fn append_to_copy(&mut self, key: PartitionKey, bytes: Vec<u8>, world: &World<'_>) -> bool {
        let Some(replica) = self.table.get_mut(key) else { return false };
        let Some(future) = &mut replica.future else { return false };
        let before = future.log.end_offset();
        let bytes = std::sync::Arc::new(bytes);
        future.log.set_leaders_compacted_end(replica.partition.log().compacted_end());
        let appended = future.log.append_as_follower(storage::Payload::shared(&bytes), i32::MAX, world.now);
        self.failures
            .extend(future.log.adopt_epoch_starts(before, replica.partition.log().epochs_for_copy(before)).err());
        let has_grown = future.log.end_offset() > before;
        self.throttles.copied(bytes.len(), world.now);
        match appended {
            Ok(_) => has_grown,
            Err(AppendError::Storage(error)) => {
                self.storage_failed(error, world);
                false
            }
            Err(error) => {
                let topic = &replica.partition.topic;
                tracing::warn!(%topic, partition = key.partition, offset = before, %error, "records are not copied to another log directory");
                has_grown
            }
        }
    }

    /// Runs the remaining steps for a copy that has caught up: announce it, flush it, pause appends and swap it in.
    fn settle_move(&mut self, key: PartitionKey, is_complete: bool, world: &World<'_>) {
        let Some(replica) = self.table.get_mut(key) else { return };
        // A flush of the original that completes after the swap must not count as a flush of the copy.
        let is_ready = is_complete && !replica.is_flushing() && !replica.partition.log().has_queued_writes();
        let Some(future) = &mut replica.future else { return };
        let has_directories = world.image.metadata_version().has_directories();
        if !future.is_announced && has_directories {
            future.is_announced = true;
            self.assignments.want(key, self.dirs[future.dir].id);
        }
        let assigned =
            world.image.partition(key.topic_id, key.partition).and_then(|p| p.directory_of(world.config.node_id));
        let is_agreed = assigned == Some(self.dirs[future.dir].id) || !has_directories;
        match future.stage {
            Stage::Copying => match future.log.begin_flush() {
                Some(work) => {
                    future.stage = Stage::Flushing;
                    self.flush(FlushOf::FutureReplica { key, upto: work.upto }, work);
                }
                None => future.stage = Stage::Settled { pause_ms: i64::MIN },
            },
            Stage::Flushing => {}
            _ if is_agreed && is_ready && !future.log.has_queued_writes() => self.finish_move(key, world),
            Stage::Settled { pause_ms } if is_agreed && pause_ms <= world.now.mono_ms => {
                future.stage = Stage::Pausing { until_ms: world.now.mono_ms + PAUSE_MS };
            }
            Stage::Settled { .. } | Stage::Pausing { .. } => {}
        }
    }

    pub(in crate::replicas) fn on_copy_flushed(
        &mut self,
        key: PartitionKey,
        upto: i64,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        let Some(replica) = self.table.get_mut(key) else { return };
        // This flush does not apply to a move that was cancelled and restarted.
        let Some(future) = replica.future.as_mut().filter(|future| future.stage == Stage::Flushing) else { return };
        if let Err(error) = result {
            let (dir, log) = (future.dir, future.log.dir().display());
            let why = format!("{log} cannot be flushed: {error}");
            return self.directory_failed(dir, &why, world);
        }
        future.log.on_flushed(upto);
        future.stage = Stage::Settled { pause_ms: i64::MIN };
        self.futures.hurry(key, world.now);
    }

    /// Replaces the replica with its copy. The old directory is renamed before the new one, because Kafka refuses to
    /// start if it finds both. A start that finds only the copy, in the directory that the image names, promotes it, as
    /// Kafka does.
    fn finish_move(&mut self, key: PartitionKey, world: &World<'_>) {
        let id = random_uuid(&mut self.rng);
        let Some(replica) = self.table.get_mut(key) else { return };
        let Some(future) = replica.future.take() else { return };
        self.futures.forget(key);
        let FutureReplica { mut log, dir, .. } = *future;
        log.inherit_compaction(replica.partition.log());
        let to = self.dirs[dir].path.join(storage::partition_dir(&replica.partition.topic, key.partition));
        let mut failed = Vec::new();
        let mut old = match replica.partition.replace_log(log) {
            Ok(old) => old,
            Err(error) => {
                // The copy is lost with its directory, and the replica stays where it was.
                self.report_directory(key);
                return self.storage_failed(error, world);
            }
        };
        let from = old.dir().to_owned();
        old.cancel_writes();
        // The copy is synced before the original is retired.
        self.dirs.backlog().order(&to, &from);
        let due_ms = world.now.mono_ms + replica.topic_config().file_delete_delay_ms;
        if let Err(error) = self.dirs.delete_log(&from, Deletion::Duplicate, id, due_ms) {
            // The replica is already safe in its new directory.
            failed.push(StorageError { path: from.clone(), error });
        }
        self.dirs.backlog().order(&from, &to);
        failed.extend(replica.partition.log_mut().rename_to(&to).err());
        replica.on_moved(dir);
        let (topic, end) = (&replica.partition.topic, replica.partition.log().end_offset());
        tracing::info!(%topic, partition = key.partition, from = %from.display(), to = %to.display(), end, "replica has moved to another log directory");
        // The records copied since the flush need another one.
        self.flushes.request(key);
        self.purgatory.touch(key);
        self.write_checkpoints();
        for error in failed {
            self.storage_failed(error, world);
        }
    }
}
