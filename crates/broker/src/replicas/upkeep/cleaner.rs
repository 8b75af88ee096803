//! Chooses the next log to compact and handles the result (`LogCleaner`, `LogCleanerManager`). A worker does the
//! compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use metadata::config::NodeConfig;
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use storage::{CleanLimits, CleanWork, Cleanable, StorageError};

use super::expiry_clock::ExpiryClock;
use super::rollback::RollbackGuard;
use crate::replicas::{Replica, ReplicaTable, World};
use crate::status::CleanerStatus;

/// The longest backoff for a log whose compaction fails. It starts at the cleaner's own backoff and doubles with each
/// failure.
const BACKOFF_MAX_MS: i64 = 600_000;
const BACKOFF_MIN_MS: i64 = 1_000;
/// A log that has waited this much longer for its pass comes first, whatever the dirty ratios.
const AGEING_MS: f64 = 300_000.0;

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
pub(in crate::replicas) struct Cleaner {
    running: BTreeMap<CleanId, ActivePass>,
    resting: BTreeMap<PartitionKey, Backoff>,
    /// Logs that another replica's rebuild reads, each with the time at which its compaction may continue.
    held: BTreeMap<PartitionKey, i64>,
    /// The time since which each log has been waiting for a pass.
    due_since_ms: BTreeMap<PartitionKey, i64>,
    next: u64,
    threads: usize,
    backoff_ms: i64,
    due_ms: i64,
    status: CleanerStatus,
}

impl Cleaner {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let is_enabled = config.log_cleaner_enable && config.roles.broker;
        Self {
            running: BTreeMap::new(),
            resting: BTreeMap::new(),
            held: BTreeMap::new(),
            due_since_ms: BTreeMap::new(),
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
    pub fn has_backlog(&self, replica: &mut Replica, clock: &ExpiryClock, now: Now) -> bool {
        let has_limit = replica.partition.log().size_limit().is_some();
        if !replica.topic_config().cleanup_policy.compact || !has_limit || self.threads == 0 {
            return false;
        }
        self.is_paused(replica, now)
            || !matches!(cleanable(replica, clock, now), Ok(None | Some(Cleanable { is_due: false, .. })))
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

    pub fn status(&self) -> CleanerStatus {
        self.status
    }

    /// Begins a pass over the dirtiest log. If there is none, the cleaner backs off.
    pub fn next_pass(
        &mut self,
        table: &mut ReplicaTable,
        rollback: &RollbackGuard,
        clock: &ExpiryClock,
        world: &World<'_>,
    ) -> Result<Option<(CleanId, Box<CleanWork>)>, StorageError> {
        let dirtiest = self.dirtiest_log(table, rollback, clock, world);
        if !matches!(dirtiest, Ok(Some(_))) {
            self.due_ms = world.now.mono_ms + self.backoff_ms;
        }
        Ok(dirtiest?.and_then(|(key, what)| Some(self.begin_pass(table.get_mut(key)?, what, world))))
    }

    /// Returns the partition of a pass. The pass is cancelled if it drops tombstones that a replica needs by now.
    pub fn on_step(&self, id: CleanId, table: &mut ReplicaTable, world: &World<'_>) -> Option<PartitionKey> {
        let pass = self.running.get(&id)?;
        let is_overtaken = !pass.keeps_tombstones && has_lagging_replica(pass.key, world);
        if let Some(partition) = table.partition_mut(pass.key).filter(|_| is_overtaken) {
            partition.log_mut().cancel_cleaning();
        }
        Some(pass.key)
    }

    /// Names the logs that exceed `retention.bytes` because their compaction is paused.
    pub fn report_suspended_size_retention(&self, table: &ReplicaTable, now: Now) {
        for replica in table.values().filter(|replica| replica.topic_config().cleanup_policy.compact) {
            let (partition, bytes) = (&replica.partition, replica.partition.log().size_bytes());
            if partition.log().size_limit().is_some_and(|limit| bytes > limit) && self.is_paused(&replica, now) {
                tracing::warn!(topic = %partition.topic, partition = partition.key.partition, bytes, "the log exceeds retention.bytes, which does not apply while its compaction is paused; see docs/self-healing.md");
            }
        }
    }

    // DIFFERS: Kafka's cleaner always takes the log with the highest dirty ratio, so busy topics can keep it from the others. In Zwirn
    // a log's priority grows while it waits.
    fn dirtiest_log(
        &mut self,
        table: &mut ReplicaTable,
        rollback: &RollbackGuard,
        clock: &ExpiryClock,
        world: &World<'_>,
    ) -> Result<Option<(PartitionKey, Cleanable)>, StorageError> {
        self.resting.retain(|key, _| table.contains(*key));
        self.held.retain(|_, until_ms| world.now.mono_ms < *until_ms);
        let mut dirtiest: Option<(PartitionKey, Cleanable)> = None;
        let (mut ratio_max, mut priority_max) = (0.0_f64, -1.0);
        let waiting = std::mem::take(&mut self.due_since_ms);
        for (key, replica) in table.iter_mut() {
            let is_free = !replica.partition.log().is_being_cleaned();
            if !replica.topic_config().cleanup_policy.compact || !is_free || rollback.holds(key.topic_id) {
                continue;
            }
            // Its last pass may have been cancelled and still be running.
            let is_busy = self.running.values().any(|running| running.key == *key);
            if is_busy || self.is_paused(replica, world.now) {
                continue;
            }
            let Some(found) = cleanable(replica, clock, world.now)? else { continue };
            ratio_max = ratio_max.max(found.ratio);
            let since_ms = waiting.get(key).copied().unwrap_or(world.now.mono_ms);
            self.due_since_ms.extend(found.is_due.then_some((*key, since_ms)));
            let priority = found.ratio + (world.now.mono_ms - since_ms) as f64 / AGEING_MS;
            if found.is_due && priority > priority_max {
                (dirtiest, priority_max) = (Some((*key, found)), priority);
            }
        }
        self.status.dirty_percent_max = (ratio_max * 100.0) as u32;
        self.status.resting = self.resting.len();
        Ok(dirtiest)
    }

    fn begin_pass(
        &mut self,
        replica: &mut Replica,
        mut what: Cleanable,
        world: &World<'_>,
    ) -> (CleanId, Box<CleanWork>) {
        let key = replica.partition.key;
        self.due_since_ms.remove(&key);
        what.keeps_tombstones = has_lagging_replica(key, world);
        let threads = self.threads.max(1);
        let limits = CleanLimits {
            // Smaller maps only take more passes.
            map_bytes: world.config.log_cleaner_dedupe_buffer_size.min((world.memory.budget().total() / 8) as i64)
                / threads as i64,
            load_factor: world.config.log_cleaner_io_buffer_load_factor,
            io_bytes: world.config.log_cleaner_io_buffer_size.max(0) as usize / threads / 2,
        };
        tracing::debug!(topic = %replica.partition.topic, partition = key.partition, dirty_bytes = what.dirty_bytes, clean_bytes = what.clean_bytes, "compaction begins");
        let work = replica.partition.log_mut().begin_cleaning(&what, limits, world.now);
        let id = CleanId(self.next);
        self.next += 1;
        self.running
            .insert(id, ActivePass { key, begun_ms: world.now.mono_ms, keeps_tombstones: what.keeps_tombstones });
        (id, Box::new(work))
    }

    /// Returns whether the log has accepted the result of the pass.
    pub fn on_finished(
        &mut self,
        id: CleanId,
        replica: &mut Replica,
        work: &CleanWork,
        end_offset: Offset,
        now: Now,
    ) -> bool {
        let (key, took_ms) = (replica.partition.key, now.mono_ms - self.running[&id].begun_ms);
        if !replica.partition.log_mut().on_cleaned(work, end_offset) {
            return false;
        }
        let stats = work.stats();
        let (topic, bytes_read, bytes_written) = (&replica.partition.topic, stats.bytes_read, stats.bytes_written);
        tracing::info!(%topic, partition = key.partition, end_offset = end_offset.0, bytes_read, bytes_written, took_ms, "log is compacted");
        if stats.keyless > 0 {
            tracing::warn!(%topic, partition = key.partition, records = stats.keyless, "records without a key were dropped");
        }
        self.resting.remove(&key);
        let status = &mut self.status;
        status.passes += 1;
        status.bytes_read += bytes_read;
        status.bytes_written += bytes_written;
        status.pass_ms_max = status.pass_ms_max.max(took_ms);
        true
    }

    pub fn on_failed(&mut self, key: PartitionKey, work: &CleanWork, error: &io::Error, now: Now) {
        let rest_ms = self.rest(key, now);
        tracing::error!(dir = %work.dir().display(), %error, rest_ms, "a log could not be compacted");
    }

    pub fn end_pass(&mut self, id: CleanId, now: Now) {
        self.running.remove(&id);
        // Another log may already need a pass.
        self.due_ms = now.mono_ms;
    }
}

fn cleanable(replica: &mut Replica, clock: &ExpiryClock, now: Now) -> Result<Option<Cleanable>, StorageError> {
    let (stable, log) = (replica.partition.last_stable_offset(), replica.partition.log_mut());
    let mut found = log.cleanable(stable, clock.now_for(log.config().min_compaction_lag_ms, now))?;
    if let Some(found) = &mut found {
        found.clock_lag_ms = now.wall_ms - clock.now_for(log.config().delete_retention_ms, now).wall_ms;
    }
    Ok(found)
}

/// Whether a replica outside the ISR runs or is being added. It may have copied values whose tombstones it has not reached yet.
// DIFFERS: Kafka drops tombstones and transaction markers after `delete.retention.ms` in any case, so a replica whose copy takes
// longer keeps deleted keys and aborted records. Here they stay until that replica is in sync.
fn has_lagging_replica(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(state) = world.image.partition(key.topic_id, key.partition) else { return false };
    let is_running = |id| world.image.brokers.get(id).is_some_and(|broker| !broker.fenced);
    state.replicas.iter().any(|id| !state.isr.contains(id) && (state.adding.contains(id) || is_running(id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{append, at, config, key, table, world};

    #[test]
    fn a_log_that_has_waited_passes_one_that_is_always_as_dirty() {
        let (config, image) = (config("log.cleanup.policy=compact"), Default::default());
        let (mut cleaner, mut table) = (Cleaner::new(&config, at(0)), table(&config, &[&[1], &[1]]));
        for partition in [0, 1] {
            let log = append(&mut table, partition).partition.log_mut();
            log.roll(log.end_offset(), at(0)).unwrap();
        }
        let order = [0, 1, 2].map(|ms| {
            let (id, _) = cleaner
                .next_pass(&mut table, &Default::default(), &Default::default(), &world(&image, &config, ms))
                .unwrap()
                .unwrap();
            let key = cleaner.running[&id].key;
            table.partition_mut(key).unwrap().log_mut().cancel_cleaning();
            cleaner.end_pass(id, at(ms));
            key.partition
        });
        assert_eq!(order, [0, 1, 0]);
    }

    #[test]
    fn a_failed_log_is_paused_for_a_time_that_doubles_up_to_a_limit() {
        let config = config("log.cleaner.backoff.ms=200000");
        let (mut cleaner, mut table) = (Cleaner::new(&config, at(0)), table(&config, &[&[1], &[1]]));
        for until_ms in [200_000, 400_000, BACKOFF_MAX_MS] {
            cleaner.rest(key(0), at(0));
            assert_eq!(
                [until_ms - 1, until_ms].map(|ms| cleaner.is_paused(&table.get(key(0)).unwrap(), at(ms))),
                [true, false]
            );
        }
        assert!(!cleaner.is_paused(append(&mut table, 1), at(0)));
    }
}
