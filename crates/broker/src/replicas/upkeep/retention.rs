//! Schedules time and size retention, and the expiry of idle producers.

use metadata::config::NodeConfig;
use protocol::PartitionKey;
use protocol::time::Now;
use storage::{Log, StorageError};

use super::cleaner::Cleaner;
use super::expiry_clock::ExpiryClock;
use crate::replicas::fetch::cold_reads::{ColdReads, Continuation};
use crate::replicas::periodic::Periodic;
use crate::replicas::{Outcome, ReplicaTable, World};

pub(in crate::replicas) struct RetentionSchedule {
    segments: Periodic,
    producers: Periodic,
}

impl RetentionSchedule {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let expiration_ms = config.producer_id_expiration_check_interval_ms;
        Self {
            segments: Periodic::new(config.log_initial_task_delay_ms, config.log_retention_check_interval_ms, now),
            producers: Periodic::new(expiration_ms, expiration_ms, now),
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.segments.due_ms().min(self.producers.due_ms())
    }

    pub fn is_due(&mut self, now: Now) -> bool {
        self.segments.is_due(now)
    }

    pub fn poll_producers(&mut self, table: &mut ReplicaTable, clock: &ExpiryClock, now: Now) {
        if self.producers.is_due(now) {
            for replica in table.values_mut() {
                let log = replica.partition.log_mut();
                log.expire_producers(clock.now_for(log.config().producer_expiration_ms, now));
            }
        }
    }

    /// Applies retention to one log, and returns whether that deleted a segment.
    pub fn apply(
        &self,
        key: PartitionKey,
        table: &mut ReplicaTable,
        cleaner: &Cleaner,
        clock: &ExpiryClock,
        now: Now,
    ) -> Result<bool, StorageError> {
        let is_full = table.is_full(key);
        let Some(replica) = table.get_mut(key) else { return Ok(false) };
        // The cleaner is using the files. The next check covers this log.
        if replica.partition.log().is_being_cleaned() {
            return Ok(false);
        }
        let has_backlog = cleaner.has_backlog(replica, clock, now);
        let partition = &mut replica.partition;
        // A full follower takes no records, so it may keep the high watermark from reaching the end of its last segment.
        let is_stuck = is_full && !partition.is_leader();
        let end = if is_stuck { partition.log().written_end() } else { partition.high_watermark() };
        let apply = if has_backlog { Log::apply_time_retention } else { Log::apply_retention };
        let now = clock.now_for(partition.log().config().retention_ms, now);
        partition.move_log_start(|log| apply(log, end, now))
    }
}

/// Has a worker read the oldest segments whose age must be confirmed. Returns their logs, in order.
pub(in crate::replicas) fn read_oldest_segments(
    keys: &[PartitionKey],
    table: &mut ReplicaTable,
    cold_reads: &mut ColdReads,
    clock: &ExpiryClock,
    outcomes: &mut Vec<Outcome>,
    world: &World<'_>,
) -> Vec<PartitionKey> {
    let unread = |key: &PartitionKey| {
        let log = table.partition_mut(*key)?.log_mut();
        Some((*key, log.cold_retention(clock.now_for(log.config().retention_ms, world.now))?))
    };
    let reads: Vec<_> = keys.iter().filter_map(unread).collect();
    let later = reads.iter().map(|(key, _)| *key).collect();
    // Each log has its own operation, so that none waits for another's disk.
    for read in reads {
        cold_reads.read_first(vec![read], Continuation::Retention, table, world.now, outcomes);
    }
    later
}
