//! Schedules time and size retention, and the expiry of idle producers.

use chronicle::EventKind;
use metadata::config::NodeConfig;
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use storage::{Log, StorageError};

use super::cleaner::Cleaner;
use crate::replicas::fetch::cold_reads::{ColdReads, Continuation};
use crate::replicas::periodic::Periodic;
use crate::replicas::table::availability::Availability;
use crate::replicas::{Outcome, ReplicaTable, World};

/// For this long after a jump of the clock, retention tells apart the records that expire only because of it.
const JUMP_WATCH_MS: i64 = 60 * 60_000;

/// The sum of the clock's recent jumps.
#[derive(Default)]
struct ClockJump {
    ms: i64,
    until_ms: i64,
}

impl ClockJump {
    fn recent_ms(&self, now: Now) -> i64 {
        if now.mono_ms < self.until_ms { self.ms } else { 0 }
    }
}

/// Applies retention, and returns whether it deleted a segment and whether only the clock's jump made it do so.
fn expire(log: &mut Log, end: Offset, has_backlog: bool, jump_ms: i64, now: Now) -> Result<(bool, bool), StorageError> {
    let apply = if has_backlog { Log::apply_time_retention } else { Log::apply_retention };
    let without_jump = Now { wall_ms: now.wall_ms.saturating_sub(jump_ms), ..now };
    let can_compare = jump_ms > 0 && log.cold_retention(without_jump).is_none();
    // The next check deletes the rest, because the age of the next segment may have to be read first.
    if can_compare && apply(log, end, without_jump)? {
        return Ok((true, false));
    }
    Ok((apply(log, end, now)?, can_compare))
}

pub(in crate::replicas) struct RetentionSchedule {
    segments: Periodic,
    producers: Periodic,
    clock_jump: ClockJump,
}

impl RetentionSchedule {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let expiration_ms = config.producer_id_expiration_check_interval_ms;
        Self {
            segments: Periodic::new(config.log_initial_task_delay_ms, config.log_retention_check_interval_ms, now),
            producers: Periodic::new(expiration_ms, expiration_ms, now),
            clock_jump: ClockJump::default(),
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.segments.due_ms().min(self.producers.due_ms())
    }

    pub fn is_due(&mut self, now: Now) -> bool {
        self.segments.is_due(now)
    }

    pub fn poll_producers(&mut self, table: &mut ReplicaTable, now: Now) {
        if self.producers.is_due(now) {
            for replica in table.values_mut() {
                replica.partition.log_mut().expire_producers(now);
            }
        }
    }

    pub fn on_clock_jump(&mut self, ms: i64, now: Now) {
        let ms = self.clock_jump.recent_ms(now).saturating_add(ms);
        self.clock_jump = ClockJump { ms, until_ms: now.mono_ms + JUMP_WATCH_MS };
    }

    /// Applies retention to one log, and returns whether that deleted a segment.
    pub fn apply(
        &self,
        key: PartitionKey,
        table: &mut ReplicaTable,
        cleaner: &Cleaner,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) -> Result<bool, StorageError> {
        let is_full = matches!(table.availability(key), Availability::Full(_));
        let Some(replica) = table.get_mut(key) else { return Ok(false) };
        // The cleaner is using the files. The next check covers this log.
        if replica.partition.log().is_being_cleaned() {
            return Ok(false);
        }
        let has_backlog = cleaner.has_backlog(replica, now);
        let (partition, jump_ms) = (&mut replica.partition, self.clock_jump.recent_ms(now));
        // A full follower does not fetch, so its high watermark would never reach the end of its last segment.
        let is_stuck = is_full && !partition.is_leader();
        let end = if is_stuck { partition.log().written_end() } else { partition.high_watermark() };
        let from = partition.log().log_start_offset();
        let (has_deleted, is_early) = partition.move_log_start(|log| expire(log, end, has_backlog, jump_ms, now))?;
        if has_deleted {
            let (topic, to) = (partition.topic.clone(), partition.log().log_start_offset());
            let what = EventKind::ExpiredEarly { topic, partition: key.partition, from: from.0, to: to.0, jump_ms };
            outcomes.extend((is_early && to > from).then_some(Outcome::Event(what)));
        }
        Ok(has_deleted)
    }
}

/// Has a worker read the oldest segments whose age must be confirmed. Returns their logs, in order.
pub(in crate::replicas) fn read_oldest_segments(
    keys: &[PartitionKey],
    table: &mut ReplicaTable,
    cold_reads: &mut ColdReads,
    outcomes: &mut Vec<Outcome>,
    world: &World<'_>,
) -> Vec<PartitionKey> {
    let unread = |key: &PartitionKey| Some((*key, table.partition_mut(*key)?.log_mut().cold_retention(world.now)?));
    let reads: Vec<_> = keys.iter().filter_map(unread).collect();
    let later = reads.iter().map(|(key, _)| *key).collect();
    // Each log has its own operation, so that none waits for another's disk.
    for read in reads {
        cold_reads.read_first(vec![read], Continuation::Retention, table, world.now, outcomes);
    }
    later
}
