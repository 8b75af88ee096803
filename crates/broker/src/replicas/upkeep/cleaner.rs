//! Chooses the next log to compact and handles the result (`LogCleaner`, `LogCleanerManager`). A worker does the
//! compaction; this module only swaps in the new segments.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use metadata::config::NodeConfig;
use protocol::time::Now;
use replication::PartitionKey;
use storage::{CleanLimits, CleanStep, CleanWork, Cleanable, RewrittenGroup, StorageError};

use crate::effect::Job;
use crate::replicas::{Outcome, Replica, Replicas, Task, World};
use crate::status::CleanerStatus;

/// The longest backoff for a log whose compaction fails. It starts at the cleaner's own backoff and doubles with each
/// failure.
const BACKOFF_MAX_MS: i64 = 600_000;
const BACKOFF_MIN_MS: i64 = 1_000;

/// Identifies one pass of the cleaner over a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CleanId(u64);

struct Backoff {
    failures: u32,
    until_ms: i64,
}

struct ActivePass {
    key: PartitionKey,
    begun_ms: i64,
    keeps_tombstones: bool,
}

/// Invariant: a partition has at most one pass in progress.
pub(crate) struct Cleaner {
    running: BTreeMap<CleanId, ActivePass>,
    resting: BTreeMap<PartitionKey, Backoff>,
    /// Logs that another replica's rebuild reads, each with the time at which its compaction may continue.
    held: BTreeMap<PartitionKey, i64>,
    next: u64,
    threads: usize,
    backoff_ms: i64,
    due_ms: i64,
    pub status: CleanerStatus,
}

impl Cleaner {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let is_enabled = config.log_cleaner_enable && config.roles.broker;
        Self {
            running: BTreeMap::new(),
            resting: BTreeMap::new(),
            held: BTreeMap::new(),
            next: 0,
            threads: if is_enabled { config.log_cleaner_threads.max(0) as usize } else { 0 },
            backoff_ms: config.log_cleaner_backoff_ms.max(1),
            due_ms: now.mono_ms,
            status: CleanerStatus::default(),
        }
    }

    /// Passes in progress keep their settings.
    pub fn on_config(&mut self, config: &NodeConfig) {
        if self.threads > 0 {
            self.threads = config.log_cleaner_threads.max(1) as usize;
        }
        let backoff_ms = config.log_cleaner_backoff_ms.max(1);
        self.due_ms -= (self.backoff_ms - backoff_ms).max(0);
        self.backoff_ms = backoff_ms;
    }

    pub fn next_deadline(&self) -> i64 {
        if self.running.len() < self.threads { self.due_ms } else { i64::MAX }
    }

    pub fn hold(&mut self, key: PartitionKey, until_ms: i64) {
        self.held.insert(key, until_ms);
    }

    fn is_paused(&self, replica: &Replica, now: Now) -> bool {
        let key = &replica.partition.key;
        let rests = self.resting.get(key).is_some_and(|resting| now.mono_ms < resting.until_ms);
        let is_held = self.held.get(key).is_some_and(|until_ms| now.mono_ms < *until_ms);
        rests || is_held || replica.future.is_some() || replica.partition.log().is_compaction_paused()
    }

    /// Whether a log with a size limit waits for compaction. Size retention would then delete keys that fit into the compacted log.
    pub(in crate::replicas) fn has_backlog(&self, replica: &mut Replica, now: Now) -> bool {
        let has_limit = replica.partition.log().size_limit().is_some();
        if !replica.topic_config.cleanup_policy.compact || !has_limit || self.threads == 0 {
            return false;
        }
        let stable = replica.partition.last_stable_offset();
        self.is_paused(replica, now)
            || !matches!(
                replica.partition.log_mut().cleanable(stable, now),
                Ok(None | Some(Cleanable { is_due: false, .. }))
            )
    }

    // DIFFERS: after Kafka's log cleaner fails on a partition, it skips that partition until the broker restarts, and
    // the log keeps growing (KAFKA-19895). Zwirn retries the compaction with exponential backoff.
    fn rest(&mut self, key: PartitionKey, now: Now) -> i64 {
        let failures = self.resting.get(&key).map_or(0, |resting| resting.failures) + 1;
        let rest_ms =
            self.backoff_ms.max(BACKOFF_MIN_MS).saturating_mul(1 << (failures - 1).min(16)).min(BACKOFF_MAX_MS);
        self.resting.insert(key, Backoff { failures, until_ms: now.mono_ms + rest_ms });
        self.status.failures += 1;
        rest_ms
    }

    pub fn check(&self) {
        let partitions: BTreeSet<PartitionKey> = self.running.values().map(|running| running.key).collect();
        assert_eq!(partitions.len(), self.running.len(), "a partition has at most one pass under way");
    }
}

/// Whether a replica outside the ISR runs or is being added. It may have copied values whose tombstones it has not reached yet.
// DIFFERS: Kafka drops tombstones and transaction markers after `delete.retention.ms` in any case, so a replica whose copy takes
// longer keeps deleted keys and aborted records. Here they stay until that replica is in sync.
fn has_lagging_replica(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(state) = world.image.partition(key.0, key.1) else { return false };
    let is_running = |id| world.image.brokers.get(id).is_some_and(|broker| !broker.fenced);
    state.replicas.iter().any(|id| !state.isr.contains(id) && (state.adding.contains(id) || is_running(id)))
}

impl Replicas {
    /// Starts passes while a log needs one and a cleaner thread is free.
    pub(in crate::replicas) fn poll_cleaner(&mut self, world: &World<'_>) {
        if world.now.mono_ms < self.cleaner.next_deadline() {
            return;
        }
        while self.cleaner.running.len() < self.cleaner.threads {
            match self.dirtiest_log(world) {
                Ok(Some((key, what))) => self.begin_cleaning(key, what, world),
                Ok(None) => {
                    self.cleaner.due_ms = world.now.mono_ms + self.cleaner.backoff_ms;
                    return self.apply_retention_to_compacted(world);
                }
                Err(error) => {
                    self.cleaner.due_ms = world.now.mono_ms + self.cleaner.backoff_ms;
                    return self.storage_failed(error, world);
                }
            }
        }
    }

    /// Names the logs that exceed `retention.bytes` because their compaction is paused.
    pub(in crate::replicas) fn report_suspended_size_retention(&self, now: Now) {
        for replica in self.all.values().filter(|replica| replica.topic_config.cleanup_policy.compact) {
            let (partition, bytes) = (&replica.partition, replica.partition.log().size_bytes());
            if partition.log().size_limit().is_some_and(|limit| bytes > limit) && self.cleaner.is_paused(replica, now) {
                tracing::warn!(topic = %partition.topic, partition = partition.key.1, bytes, "the log exceeds retention.bytes, which does not apply while its compaction is paused; see docs/self-healing.md");
            }
        }
    }

    fn dirtiest_log(&mut self, world: &World<'_>) -> Result<Option<(PartitionKey, Cleanable)>, StorageError> {
        self.cleaner.resting.retain(|key, _| self.all.contains_key(key));
        self.cleaner.held.retain(|_, until_ms| world.now.mono_ms < *until_ms);
        let mut dirtiest: Option<(PartitionKey, Cleanable)> = None;
        let mut ratio_max: f64 = 0.0;
        for (key, replica) in &mut self.all {
            let is_free = !replica.partition.log().is_being_cleaned();
            if !replica.topic_config.cleanup_policy.compact || !is_free || self.rollback.holds(key.0) {
                continue;
            }
            // Its last pass may have been cancelled and still be running.
            let is_busy = self.cleaner.running.values().any(|running| running.key == *key);
            if is_busy || self.cleaner.is_paused(replica, world.now) {
                continue;
            }
            let stable = replica.partition.last_stable_offset();
            let Some(found) = replica.partition.log_mut().cleanable(stable, world.now)? else { continue };
            ratio_max = ratio_max.max(found.ratio);
            if found.is_due && dirtiest.as_ref().is_none_or(|(_, most)| found.ratio > most.ratio) {
                dirtiest = Some((*key, found));
            }
        }
        self.cleaner.status.dirty_percent_max = (ratio_max * 100.0) as u32;
        self.cleaner.status.resting = self.cleaner.resting.len();
        Ok(dirtiest)
    }

    fn begin_cleaning(&mut self, key: PartitionKey, mut what: Cleanable, world: &World<'_>) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        what.keeps_tombstones = has_lagging_replica(key, world);
        let threads = self.cleaner.threads.max(1);
        let limits = CleanLimits {
            map_bytes: world.config.log_cleaner_dedupe_buffer_size / threads as i64,
            load_factor: world.config.log_cleaner_io_buffer_load_factor,
            io_bytes: world.config.log_cleaner_io_buffer_size.max(0) as usize / threads / 2,
        };
        tracing::debug!(topic = %replica.partition.topic, partition = key.1, dirty_bytes = what.dirty_bytes, clean_bytes = what.clean_bytes, "compaction begins");
        let work = replica.partition.log_mut().begin_cleaning(&what, limits, world.now);
        let id = CleanId(self.cleaner.next);
        self.cleaner.next += 1;
        self.cleaner
            .running
            .insert(id, ActivePass { key, begun_ms: world.now.mono_ms, keeps_tombstones: what.keeps_tombstones });
        self.clean(id, Box::new(work));
        // After a crash, the stored high watermark shows whether a truncation takes records that this pass has seen.
        self.checkpoint.hurry(world.now);
    }

    fn clean(&mut self, id: CleanId, work: Box<CleanWork>) {
        self.outcomes.push(Outcome::Run(Task::Clean(id), Job::Clean(work)));
    }

    /// A worker has finished one step of a pass.
    pub(in crate::replicas) fn cleaned(
        &mut self,
        id: CleanId,
        mut work: Box<CleanWork>,
        result: io::Result<CleanStep>,
        world: &World<'_>,
    ) {
        let Some(running) = self.cleaner.running.get(&id) else { return };
        let (key, begun_ms) = (running.key, running.begun_ms);
        let is_overtaken = !running.keeps_tombstones && has_lagging_replica(key, world);
        if let Some(partition) = self.get_mut(key).filter(|_| is_overtaken) {
            partition.log_mut().cancel_cleaning();
        }
        match result {
            Ok(CleanStep::Rewritten(new)) => match self.swap_in(key, &mut work, &new, world) {
                Ok(true) => return self.clean(id, work),
                Ok(false) => {}
                Err(error) => self.storage_failed(error, world),
            },
            Ok(CleanStep::Finished { end_offset }) => {
                self.on_cleaned(key, &work, end_offset, world.now.mono_ms - begun_ms)
            }
            Ok(CleanStep::Cancelled) => {}
            Err(error) => {
                let rest_ms = self.cleaner.rest(key, world.now);
                tracing::error!(dir = %work.dir().display(), %error, rest_ms, "a log could not be compacted");
                if let Some(replica) = self.all.get_mut(&key) {
                    let log = replica.partition.log_mut();
                    log.cancel_cleaning();
                    // The other replicas go on compacting, and drop tombstones that readers of this one still need.
                    if let Some(damaged) = storage::DamagedSegment::behind(&error) {
                        log.note_damage(damaged.base, "cannot be compacted");
                        self.check_damage(key, world);
                    }
                }
                // Only operating system errors count as storage failures. Corrupt records leave the directory online.
                if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::NotFound {
                    self.storage_failed(StorageError { path: work.dir().to_owned(), error }, world);
                }
            }
        }
        self.cleaner.running.remove(&id);
        // Another log may already need a pass.
        self.cleaner.due_ms = world.now.mono_ms;
    }

    fn swap_in(
        &mut self,
        key: PartitionKey,
        work: &mut CleanWork,
        new: &RewrittenGroup,
        world: &World<'_>,
    ) -> Result<bool, StorageError> {
        let Some(replica) = self.all.get_mut(&key) else {
            work.forget(new);
            return Ok(false);
        };
        let swapped = replica.partition.log_mut().swap_in(work, new, world.now)?;
        self.note_growth(key, world.now);
        Ok(swapped)
    }

    fn on_cleaned(&mut self, key: PartitionKey, work: &CleanWork, end_offset: i64, took_ms: i64) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        if !replica.partition.log_mut().on_cleaned(work, end_offset) {
            return;
        }
        let stats = work.stats();
        let (topic, bytes_read, bytes_written) = (&replica.partition.topic, stats.bytes_read, stats.bytes_written);
        tracing::info!(%topic, partition = key.1, end_offset, bytes_read, bytes_written, took_ms, "log is compacted");
        if stats.keyless > 0 {
            tracing::warn!(%topic, partition = key.1, records = stats.keyless, "records without a key were dropped");
        }
        self.cleaner.resting.remove(&key);
        let status = &mut self.cleaner.status;
        status.passes += 1;
        status.bytes_read += bytes_read;
        status.bytes_written += bytes_written;
        status.pass_ms_max = status.pass_ms_max.max(took_ms);
        self.write_checkpoints();
    }
}
