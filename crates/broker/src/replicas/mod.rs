//! This broker's replicas: their logs and directories, future replicas, the log cleaner, the replica fetchers, and the
//! purgatory of delayed requests.
//!
//! [`Replicas`] receives the cluster state with each call ([`World`]) and returns actions for the node ([`Outcome`]).
//! It produces the content of responses and does not handle connections.

mod conditions;
mod dirs;
mod fetch;
mod following;
mod health;
mod invariants;
mod leading;
mod lifecycle;
mod outcome;
mod pacing;
mod purgatory;
mod repair;
mod table;
mod throttles;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use metadata::MetadataImage;
use metadata::config::{NodeConfig, TopicConfig};
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::{FetchSessions, Fetcher, Partition, PartitionKey};
use storage::disposal::PendingDeletion;
use storage::{Backlog, DirectoryWrites, DiskRef, FlushWork, Log, LogDir, StorageError};

use crate::effect::{ConnId, Job, Output};
use crate::gateway::ReplyTo;
use crate::health::PeerHealth;
use crate::limits::MemoryBudget;
use crate::planted::PlantedFaults;
use crate::random::random_uuid;
use crate::status::{BrokerStatus, IsrChanges, PartitionStatus, Waiting};
use crate::world::BrokerState;
use crate::world::World;
use dirs::disk_space::DiskSpace;
use dirs::write_queue::DirectoryQueue;
use fetch::cold_reads::{ColdReads, ReadPart};
use leading::handover::Handovers;
use lifecycle::assignments::Assignments;
use lifecycle::dir_failures::Offline;
use lifecycle::future_replicas::{FutureReplica, FutureReplicas};
use lifecycle::new_replicas::NewReplicas;
use pacing::Pacer;
use purgatory::{FetchWaits, Waits};
use repair::ranges::RangeRepairs;
use repair::rebuilds::Repairs;
use repair::replays::Replays;
use repair::replica_report::DamageList;
use table::availability::Restrictions;
use throttles::{ThrottleState, Throttles};
use upkeep::Periodic;
use upkeep::cleaner::{CleanId, Cleaner};
use upkeep::scrub::{Scrub, ScrubStep};

pub(crate) use fetch::cold_reads::{ReadOwner, ReadResults, Reader};
pub(crate) use fetch::fetch_plan::ReadyFetch;
pub(crate) use fetch::read_queue::ReadQuery;
pub(crate) use fetch::reading::PartitionRead;
pub(crate) use leading::handover::{HoldReason, LEADER_CHECK_MS, Probe};
pub(crate) use outcome::{Outcome, PeerRequest};
pub(crate) use purgatory::{DeleteWait, FetchSource, FetchWait, MarkerWait, NO_LOW_WATERMARK, ProduceWait};
pub(crate) use repair::sources::{REPAIR_FETCH_TIMEOUT_MS, REPAIR_REPLICA_ID, RepairId};

/// A list that has grown beyond this is freed after its use.
const REUSED_ENTRIES_MAX: usize = 256;

/// The purpose of a job that a worker runs for the replicas.
pub(crate) enum Task {
    Flush(FlushOf),
    ColdReads(ReadPart),
    /// A client waits for a page of a quarantine entry.
    ReadQuarantine(ReplyTo),
    Truncate(PartitionKey),
    Clean(CleanId),
    CreateLogs,
    Scrub(ScrubStep),
    Compare(repair::comparison::ComparisonTask),
    /// It overwrites a damaged range.
    Patch,
    Rebuild(PartitionKey),
    /// Another replica waits for these batches.
    ReadForRepair(ReplyTo, PartitionKey),
    Replay(PartitionKey),
    QuarantineKept,
    /// A client waits for the stray logs of the directories with these ids.
    ListStrays(ReplyTo, Vec<protocol::wire::Uuid>),
}

/// The subject of a flush.
pub(crate) enum FlushOf {
    Partition {
        key: PartitionKey,
        upto: i64,
    },
    /// A future replica's log.
    FutureReplica {
        key: PartitionKey,
        upto: i64,
    },
    /// The bytes that a truncation is about to remove from a log.
    Quarantine(PartitionKey),
    /// The checkpoint files of the directory with this index.
    Checkpoints(usize),
    /// Logs that are being closed, or their final checkpoints.
    Closing(usize),
    /// A directory's clean shutdown marker.
    Mark(usize),
}

/// A log found on disk at start that the image has not (yet) claimed.
struct UnclaimedLog {
    log: Log,
    dir: usize,
    high_watermark: i64,
    /// The log belongs to a future replica.
    is_future: bool,
}

/// A replica on this broker.
struct Replica {
    partition: Partition,
    /// Index into the node's log directories.
    dir: usize,
    topic_config: Arc<TopicConfig>,
    throttled: ThrottleState,
    /// The lag in records as of the last fetch response.
    behind: i64,
    /// The copy in the target directory, while the replica is being moved.
    future: Option<Box<FutureReplica>>,
    /// The segment count when the last flush began.
    flushed_segments: usize,
    is_flushing: bool,
    /// The replica has an entry in `flushes`.
    is_flush_due: bool,
    /// The time since which its unflushed tail has been large enough to slow down recovery.
    unflushed_since_ms: Option<i64>,
    /// A worker copies the end of its log to the quarantine.
    is_quarantining: bool,
    /// The log's end before and after the last truncation that a leader asked for.
    last_truncation: (i64, i64),
    /// The number of rebuilds that have changed its log.
    rebuilds: u32,
    watermarks: conditions::WatermarkSamples,
}

impl Replica {
    pub fn new(partition: Partition, dir: usize, topic_config: Arc<TopicConfig>) -> Self {
        let flushed_segments = partition.log().segment_count();
        let throttled = ThrottleState::default();
        Self {
            partition,
            dir,
            topic_config,
            throttled,
            behind: 0,
            future: None,
            flushed_segments,
            is_flushing: false,
            is_flush_due: false,
            unflushed_since_ms: None,
            is_quarantining: false,
            last_truncation: (-1, -1),
            rebuilds: 0,
            watermarks: Default::default(),
        }
    }

    /// Returns its current or future log in a directory.
    fn log_in(&self, dir: usize) -> Option<&Log> {
        match &self.future {
            _ if self.dir == dir => Some(self.partition.log()),
            Some(future) if future.dir == dir => Some(&future.log),
            _ => None,
        }
    }
}

/// Invariant: a follower is in exactly one fetcher, that of its leader, unless `may_fetch` excludes it.
pub(crate) struct Replicas {
    pub producer_memory: leading::producer_memory::ProducerMemory,
    disk: DiskRef,
    /// This is `disk`, with the methods that order changes between directories.
    backlog: Arc<Backlog>,
    rng: fastrand::Rng,
    planted: PlantedFaults,
    /// The pending actions for [`Replicas::take_outcomes`].
    outcomes: Vec<Outcome>,
    /// The node is stopping because of a failure.
    has_failed: bool,
    log_dirs: Vec<LogDir>,
    /// The queued writes of each log directory.
    queues: Vec<DirectoryQueue>,
    offline: Offline,
    restrictions: Restrictions,
    damage_list: DamageList,
    incomplete: dirs::reports::IncompleteLogs,
    rollback: upkeep::rollback::RollbackGuard,
    repairs: Repairs,
    range_repairs: RangeRepairs,
    replays: Replays,
    scrub: Scrub,
    space: DiskSpace,
    futures: FutureReplicas,
    assignments: Assignments,
    cleaner: Cleaner,
    throttles: Throttles,
    pacer: Pacer,
    all: BTreeMap<PartitionKey, Box<Replica>>,
    /// I/O errors that could not be handled where they occurred.
    failures: Vec<StorageError>,
    /// The logs by topic and partition. A replica usually has one, but an interrupted move leaves two.
    unclaimed: BTreeMap<(String, i32), Vec<UnclaimedLog>>,
    new: NewReplicas,
    fetchers: BTreeMap<i32, Fetcher>,
    sessions: FetchSessions,
    produces: Waits<ProduceWait>,
    /// Produce requests with acks=1 that wait for their write, or for a flush because of `flush.messages`.
    flushed_produces: Waits<ProduceWait>,
    /// Transaction markers that wait for replication.
    markers: Waits<MarkerWait>,
    deletes: Waits<DeleteWait>,
    fetches: FetchWaits,
    reads: ColdReads,
    /// The replicas whose logs workers are truncating. They are not in `all` meanwhile.
    truncating: BTreeMap<PartitionKey, following::truncation::LentReplica>,
    /// The truncations that the fetch response at hand calls for.
    diverged: Vec<(PartitionKey, storage::Truncation)>,
    handovers: Handovers,
    quarantine: repair::quarantine::Ledger,
    /// Partitions whose log, high watermark or role has changed since the waiting requests were last checked.
    /// A key may be listed more than once.
    touched: Vec<PartitionKey>,
    /// Led partitions whose ISR may need to change.
    isr_candidates: BTreeSet<PartitionKey>,
    isr_refusals: leading::isr::Refusals,
    isr_changes: IsrChanges,
    peers: PeerHealth,
    /// The time at which the wait of each follower's latest fetch ends.
    fetch_ends_ms: BTreeMap<i32, i64>,
    /// Log directories of deleted partitions, and when to remove them.
    pending_deletions: Vec<(i64, PendingDeletion)>,
    /// Partitions to flush, for example because they have rolled a segment.
    to_flush: BTreeSet<PartitionKey>,
    /// The flushes that `flush.ms` has scheduled, by due time.
    flushes: BTreeSet<(i64, PartitionKey)>,
    /// Checkpoint files as they were last written.
    written: BTreeMap<PathBuf, Vec<u8>>,
    /// Directories whose checkpoints are being written.
    checkpointing: BTreeSet<usize>,
    /// The hashes of the offsets and of the retention settings in each directory's checkpoints.
    checkpoint_hashes: BTreeMap<usize, (u64, u64)>,
    /// The metadata has been published, and this broker serves its partitions.
    is_published: bool,
    /// The metadata has been published. Unlike `is_published`, this stays set during shutdown.
    was_published: bool,
    isr_check: Periodic,
    checkpoint: Periodic,
    retention: Periodic,
    clock_jump: upkeep::retention::ClockJump,
    /// Expires the state of idle producers.
    expiration: Periodic,
}

/// A node's log directories at startup.
pub(crate) struct Directories {
    pub backlog: Arc<Backlog>,
    pub online: Vec<LogDir>,
    /// Configured directories that could not be opened.
    pub missing: Vec<PathBuf>,
}

/// DIFFERS: Kafka checkpoints recovery points and log start offsets every
/// `log.flush.offset.checkpoint.interval.ms` and `log.flush.start.offset.checkpoint.interval.ms`, by default
/// once a minute. Zwirn writes changed ones together with the high watermarks, at the shortest of the three
/// intervals, so that a crash leaves less to recover.
fn checkpoint_interval_ms(config: &NodeConfig) -> i64 {
    config
        .replica_high_watermark_checkpoint_interval_ms
        .min(config.log_flush_offset_checkpoint_interval_ms)
        .min(config.log_flush_start_offset_checkpoint_interval_ms)
        .max(100)
}

impl Replicas {
    pub fn new(config: &NodeConfig, dirs: Directories, rng: fastrand::Rng, planted: PlantedFaults, now: Now) -> Self {
        let isr_check_ms = config.replica_lag_time_max_ms / 2;
        let checkpoint_ms = checkpoint_interval_ms(config);
        let expiration_ms = config.producer_id_expiration_check_interval_ms;
        let share = MemoryBudget::of(config).writes() / config.log_dirs.len().max(1);
        let queue = |dir: &LogDir| DirectoryQueue::new(DirectoryWrites::new(&dirs.backlog, &dir.path, share));
        Self {
            producer_memory: Default::default(),
            queues: dirs.online.iter().map(queue).collect(),
            space: DiskSpace::new(&*dirs.backlog, &dirs.online),
            disk: dirs.backlog.clone(),
            backlog: dirs.backlog,
            rng,
            planted,
            outcomes: Vec::new(),
            has_failed: false,
            scrub: Scrub::new(dirs.online.len()),
            log_dirs: dirs.online,
            offline: Offline { missing: dirs.missing, ..Offline::default() },
            restrictions: Restrictions::default(),
            damage_list: DamageList::default(),
            rollback: Default::default(),
            incomplete: Default::default(),
            repairs: Repairs::default(),
            range_repairs: RangeRepairs::default(),
            replays: Replays::default(),
            futures: FutureReplicas::new(config),
            assignments: Assignments::default(),
            cleaner: Cleaner::new(config, now),
            throttles: Throttles::new(config),
            pacer: Pacer::default(),
            all: BTreeMap::new(),
            failures: Vec::new(),
            unclaimed: BTreeMap::new(),
            new: NewReplicas::default(),
            fetchers: BTreeMap::new(),
            sessions: FetchSessions::new(config.max_incremental_fetch_session_cache_slots.max(0) as usize),
            produces: Waits::default(),
            flushed_produces: Waits::default(),
            markers: Waits::default(),
            deletes: Waits::default(),
            fetches: FetchWaits::default(),
            reads: ColdReads::default(),
            truncating: BTreeMap::new(),
            diverged: Vec::new(),
            handovers: Handovers::default(),
            quarantine: repair::quarantine::Ledger::default(),
            touched: Vec::new(),
            isr_candidates: BTreeSet::new(),
            isr_refusals: Default::default(),
            isr_changes: IsrChanges::default(),
            peers: PeerHealth::default(),
            fetch_ends_ms: BTreeMap::new(),
            pending_deletions: Vec::new(),
            to_flush: BTreeSet::new(),
            flushes: BTreeSet::new(),
            written: BTreeMap::new(),
            checkpointing: BTreeSet::new(),
            checkpoint_hashes: BTreeMap::new(),
            is_published: false,
            was_published: false,
            isr_check: Periodic::new(isr_check_ms, isr_check_ms, now),
            checkpoint: Periodic::new(checkpoint_ms, checkpoint_ms, now),
            retention: Periodic::new(config.log_initial_task_delay_ms, config.log_retention_check_interval_ms, now),
            clock_jump: Default::default(),
            expiration: Periodic::new(expiration_ms, expiration_ms, now),
        }
    }

    pub fn get(&self, key: PartitionKey) -> Option<&Partition> {
        self.all.get(&key).map(|r| &r.partition)
    }

    /// This serves queries that may read the log. A caller that changes the partition must call [`Replicas::touch`].
    pub fn get_mut(&mut self, key: PartitionKey) -> Option<&mut Partition> {
        self.all.get_mut(&key).map(|r| &mut r.partition)
    }

    /// Returns a partition that this broker leads and serves, and its topic's configuration.
    pub fn led(&mut self, key: PartitionKey) -> Option<(&mut Partition, &TopicConfig)> {
        let replica = self.all.get_mut(&key).filter(|r| self.is_published && r.partition.is_leader())?;
        Some((&mut replica.partition, &replica.topic_config))
    }

    pub fn count_producers(&mut self) {
        self.producer_memory =
            leading::producer_memory::ProducerMemory::count(self.all.values().map(|replica| &replica.partition));
    }

    pub fn leaders(&self) -> impl Iterator<Item = (PartitionKey, &Partition)> {
        let leaders = self.all.iter().filter(|(_, replica)| replica.partition.is_leader());
        leaders.map(|(key, replica)| (*key, &replica.partition))
    }

    /// Marks a partition as changed, so that its waiting requests are checked again.
    pub fn touch(&mut self, key: PartitionKey) {
        self.touched.push(key);
    }

    /// Marks all partitions as changed, so that waiting fetches are authorized again.
    pub fn touch_all(&mut self) {
        self.touched.extend(self.all.keys());
    }

    /// Queues a log's I/O error for the next turn.
    pub fn note_failure(&mut self, error: StorageError) {
        self.failures.push(error);
    }

    pub fn is_published(&self) -> bool {
        self.is_published
    }

    /// This stays true during shutdown, when the node still has valid metadata.
    pub fn was_published(&self) -> bool {
        self.was_published
    }

    /// Starts serving after the first metadata publication. Logs that are still unclaimed are strays.
    pub fn on_published(&mut self, world: &World<'_>) {
        if !self.is_published {
            (self.is_published, self.was_published) = (true, true);
            self.set_strays_aside(world);
            self.start_scrub(world);
        }
    }

    /// Discards the recorded log ends, which cannot be trusted after the node has failed.
    pub fn on_node_failed(&mut self) {
        self.has_failed = true;
        self.log_dirs.iter_mut().for_each(LogDir::forget_notes);
    }

    fn fail(&mut self, message: String) {
        self.has_failed = true;
        self.outcomes.push(Outcome::Fail(message));
    }

    fn flush(&mut self, of: FlushOf, work: FlushWork) {
        self.outcomes.push(Outcome::Run(Task::Flush(of), Job::Flush(work)));
    }

    pub fn take_outcomes(&mut self) -> Option<Vec<Outcome>> {
        (!self.outcomes.is_empty()).then(|| std::mem::take(&mut self.outcomes))
    }

    /// Takes the emptied list back, which saves an allocation for each request.
    pub fn reuse_outcomes(&mut self, empty: Vec<Outcome>) {
        if self.outcomes.is_empty() && empty.capacity() <= REUSED_ENTRIES_MAX {
            self.outcomes = empty;
        }
    }

    /// A job of [`Outcome::Run`] has ended.
    pub fn done(&mut self, task: Task, output: Output, world: &World<'_>) {
        match (task, output) {
            (Task::Flush(of), Output::Flush(result)) => self.flushed(of, result, world),
            (Task::ColdReads(part), Output::ColdReads(reads)) => self.on_cold_reads(part, reads, world),
            (Task::ReadQuarantine(reply), Output::Read(result)) => {
                self.outcomes.push(Outcome::QuarantineRead(reply, result))
            }
            (Task::Truncate(key), Output::Truncate(work)) => self.on_truncated(key, *work, world),
            (Task::Clean(id), Output::Clean(work, result)) => self.cleaned(id, work, result, world),
            (Task::CreateLogs, Output::Logs(logs)) => self.logs_made(logs, world),
            (Task::Scrub(step), Output::Scrub(results)) => self.on_scrubbed(step, results, world),
            (Task::Compare(task), output) => self.on_comparison_work(task, output, world),
            (Task::Patch, Output::Patch(result)) => self.on_patched(*result, world),
            (Task::Rebuild(key), Output::Rebuild(work, step)) => self.on_rebuild_step(key, work, step, world),
            (Task::ReadForRepair(reply, key), Output::ReadForRepair(answer)) => {
                self.on_read_for_repair(reply, key, answer.map(|answer| *answer), world)
            }
            (Task::QuarantineKept, Output::Quarantined(entries)) => self.on_kept_segments_moved(entries, world),
            (Task::ListStrays(reply, ids), Output::Strays(result)) => self.on_strays_listed(reply, &ids, result),
            (Task::Replay(key), Output::Replay(replay, step)) => self.on_replay_step(key, replay, step, world),
            _ => unreachable!("the driver returns the output of the job that it was given"),
        }
    }

    fn flushed(&mut self, of: FlushOf, result: io::Result<()>, world: &World<'_>) {
        match of {
            FlushOf::Partition { key, upto } => self.on_partition_flushed(key, upto, result, world),
            FlushOf::FutureReplica { key, upto } => self.on_copy_flushed(key, upto, result, world),
            FlushOf::Quarantine(key) => self.on_truncation_prepared(key, result, world),
            FlushOf::Checkpoints(dir) => self.on_checkpoints_written(dir, result, world),
            FlushOf::Closing(dir) => self.on_closed(dir, result, world),
            FlushOf::Mark(dir) => self.on_marked(dir, result),
        }
    }

    /// Runs everything that is due, and returns whether there was any work.
    pub fn drive(&mut self, world: &World<'_>) -> bool {
        if !self.is_published {
            return false;
        }
        self.poll_disk_space(world);
        if !self.failures.is_empty() {
            let failures = std::mem::take(&mut self.failures);
            self.handle_failures(failures, world);
        }
        self.poll_scrub(world);
        self.poll_range_repairs(world);
        self.poll_repairs(world);
        self.poll_replays(world);
        self.poll_pacer(world);
        let mut busy = self.settle_touched(world);
        self.drive_fetchers(world);
        self.poll_handovers(world);
        busy |= self.poll_isr_changes(world);
        self.flush_in_background(world);
        self.expire_waits(world);
        self.poll_upkeep(world);
        self.poll_cleaner(world);
        self.poll_moves(world);
        busy | self.poll_assignments(world)
    }

    /// Runs the part of [`Replicas::drive`] that produce and fetch traffic needs. Returns false, and does nothing, if the rest
    /// has urgent work too.
    pub fn drive_traffic(&mut self, world: &World<'_>) -> bool {
        if !self.is_published || !self.failures.is_empty() || !self.isr_candidates.is_empty() {
            return false;
        }
        self.settle_touched(world);
        self.fetch_due(world);
        self.flush_in_background(world);
        true
    }

    /// The earliest of the timers that traffic sets.
    pub fn traffic_deadline(&self) -> i64 {
        let at = self.fetchers.values().map(Fetcher::next_deadline).fold(self.next_wait_deadline(), i64::min);
        at.min(self.flushes.first().map_or(i64::MAX, |(at_ms, _)| *at_ms)).min(self.pacer.next_deadline())
    }

    /// Schedules a flush if the partition's log has rolled a segment or the flush settings require one.
    pub fn note_growth(&mut self, key: PartitionKey, now: Now) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        let segments = replica.partition.log().segment_count();
        // Retention lowers the count, and the next roll is measured from there.
        replica.flushed_segments = replica.flushed_segments.min(segments);
        let log = replica.partition.log();
        if segments > replica.flushed_segments || log.needs_flush() {
            self.to_flush.insert(key);
        }
        // DIFFERS: Kafka enforces a topic's `flush.ms` only if `log.flush.scheduler.interval.ms` is also set. Zwirn
        // always enforces it.
        let flush_ms = replica.topic_config.flush_ms;
        if flush_ms < i64::MAX && !replica.is_flush_due && log.recovery_point() < log.end_offset() {
            replica.is_flush_due = true;
            self.flushes.insert((now.mono_ms.saturating_add(flush_ms), key));
        }
    }

    pub fn forget_connection(&mut self, conn: ConnId) {
        for id in self.fetches.of_connection(conn) {
            self.drop_fetch(id);
        }
        self.cancel_reads(ReadOwner::Connection(conn));
    }

    pub fn next_deadline(&self) -> i64 {
        let mut at = self.queues.iter().map(DirectoryQueue::next_deadline).fold(self.next_wait_deadline(), i64::min);
        at = at.min(self.flushes.first().map_or(i64::MAX, |(at_ms, _)| *at_ms));
        if self.is_published {
            let periodic = [&self.isr_check, &self.checkpoint, &self.retention, &self.expiration];
            at = periodic.into_iter().map(Periodic::due_ms).fold(at, i64::min);
            at = at.min(self.cleaner.next_deadline()).min(self.space.next_deadline());
            at = at.min(self.futures.next_deadline()).min(self.assignments.next_deadline());
            at = at.min(self.handovers.next_deadline()).min(self.isr_refusals.next_deadline());
            at = at.min(self.repairs.next_deadline()).min(self.replays.next_deadline());
            at = at.min(self.scrub.next_deadline()).min(self.range_repairs.next_deadline());
            at = at.min(self.pacer.next_deadline());
            at = at.min(self.fetchers.values().map(Fetcher::next_deadline).min().unwrap_or(i64::MAX));
        }
        for key in &self.isr_candidates {
            at = at.min(self.get(*key).map_or(i64::MAX, Partition::isr_retry_ms));
        }
        at
    }

    /// Returns the high watermark of a local replica.
    pub fn end_of(&self, key: PartitionKey) -> Option<i64> {
        self.all.get(&key).map(|replica| replica.partition.high_watermark())
    }

    /// Returns this component's part of the broker's status.
    pub fn status(&self, broker: BrokerState, config: &NodeConfig) -> BrokerStatus {
        let dirs = self.online_dirs(config).map(|index| self.space.status(index, &self.log_dirs[index].path));
        BrokerStatus {
            state: broker.state,
            epoch: broker.epoch,
            partitions: self.partition_status(),
            cleaner: self.cleaner.status,
            copies: self.pacer.status(),
            quarantine: self.quarantine_status(),
            isr_changes: self.isr_changes,
            offline_dirs: self.offline_dir_count(),
            damaged_replicas: self.damaged_replicas(),
            topics_with_paused_retention: self.rollback.held_count(),
            scrub: self.scrub_status(),
            offline_replicas: self.restrictions.offline().len(),
            topics_waited_for: Vec::new(),
            streams_rebalances: 0,
            cordoned_dirs: config.log_dirs.iter().filter(|dir| config.is_cordoned(dir)).count(),
            dirs: dirs.collect(),
            waiting: Waiting {
                produces: self.produces.len() + self.flushed_produces.len(),
                fetches: self.fetches.len(),
                deletes: self.deletes.len(),
            },
            fetch_sessions: self.sessions.len(),
            fetch_session_partitions: self.sessions.partitions(),
            shares: Default::default(),
        }
    }

    pub fn refresh_throttles(&mut self, now: Now) {
        self.throttles.refresh(now);
    }

    /// Returns the error for a partition that this broker does not serve.
    pub fn missing(&self, key: PartitionKey, by_id: bool, image: &MetadataImage) -> ErrorCode {
        match (image.partition(key.0, key.1).is_some(), by_id) {
            (true, _) => self.absence(key),
            // Before the first publication this broker cannot know what exists, so the client should try another one.
            (false, _) if !self.is_published => ErrorCode::NotLeaderOrFollower,
            (false, true) if !image.topics.contains_key(&key.0) => ErrorCode::UnknownTopicId,
            (false, _) => ErrorCode::UnknownTopicOrPartition,
        }
    }

    fn partition_status(&self) -> Vec<PartitionStatus> {
        let status = |(key, replica): (&PartitionKey, &Replica)| {
            let p = &replica.partition;
            PartitionStatus {
                topic: p.topic.clone(),
                topic_id: key.0,
                partition: key.1,
                leader: p.leader(),
                leader_epoch: p.leader_epoch(),
                is_leader: p.is_leader(),
                isr: p.state().isr.clone(),
                replicas: p.state().replicas.len(),
                is_preferred: p.leader().is_some() && p.state().replicas.first().copied() == p.leader(),
                under_min_isr: p.is_under_min_isr(),
                at_min_isr: p.state().isr.len() == p.effective_min_isr(),
                high_watermark: p.high_watermark(),
                log_end: p.log().written_end(),
                log_start: p.log().log_start_offset(),
                size_bytes: p.log().size_bytes(),
                segments: p.log().segment_count(),
                last_stable_offset: p.last_stable_offset(),
                behind: p.followed_leader().map(|_| replica.behind),
            }
        };
        self.all.iter().map(|(key, replica)| status((key, replica))).collect()
    }
}
