//! Schedules time and size retention.

use chronicle::EventKind;
use metadata::config::TopicConfig;
use protocol::time::Now;
use replication::PartitionKey;
use storage::{Log, StorageError};

use crate::replicas::fetch::cold_reads::Continuation;
use crate::replicas::table::availability::Availability;
use crate::replicas::{Outcome, Replicas, World};

/// For this long after a jump of the clock, retention tells apart the records that expire only because of it.
const JUMP_WATCH_MS: i64 = 60 * 60_000;

/// The sum of the clock's recent jumps.
#[derive(Default)]
pub(in crate::replicas) struct ClockJump {
    ms: i64,
    until_ms: i64,
}

impl ClockJump {
    fn recent_ms(&self, now: Now) -> i64 {
        if now.mono_ms < self.until_ms { self.ms } else { 0 }
    }
}

/// Applies retention, and returns whether it deleted a segment and whether only the clock's jump made it do so.
fn expire(log: &mut Log, end: i64, has_backlog: bool, jump_ms: i64, now: Now) -> Result<(bool, bool), StorageError> {
    let apply = if has_backlog { Log::apply_time_retention } else { Log::apply_retention };
    let without_jump = Now { wall_ms: now.wall_ms.saturating_sub(jump_ms), ..now };
    let can_compare = jump_ms > 0 && log.cold_retention(without_jump).is_none();
    // The next check deletes the rest, because the age of the next segment may have to be read first.
    if can_compare && apply(log, end, without_jump)? {
        return Ok((true, false));
    }
    Ok((apply(log, end, now)?, can_compare))
}

impl Replicas {
    pub fn on_clock_jump(&mut self, ms: i64, now: Now) {
        let ms = self.clock_jump.recent_ms(now).saturating_add(ms);
        self.clock_jump = ClockJump { ms, until_ms: now.mono_ms + JUMP_WATCH_MS };
    }

    /// Kafka applies retention to compacted logs whenever its cleaner is idle.
    pub(in crate::replicas) fn apply_retention_to_compacted(&mut self, world: &World<'_>) {
        self.apply_retention(|topic| topic.cleanup_policy.compact && topic.cleanup_policy.delete, world);
    }

    pub(in crate::replicas) fn apply_retention(&mut self, which: impl Fn(&TopicConfig) -> bool, world: &World<'_>) {
        let of_them = self.all.iter().filter(|(_, replica)| which(&replica.topic_config));
        let mut keys: Vec<PartitionKey> = of_them.map(|(key, _)| *key).collect();
        let unread = self.retain_later(&keys, world);
        keys.retain(|key| unread.binary_search(key).is_err());
        self.retain(&keys, world);
    }

    /// Has a worker read the oldest segments whose age must be confirmed. Returns their logs, in order.
    fn retain_later(&mut self, keys: &[PartitionKey], world: &World<'_>) -> Vec<PartitionKey> {
        let unread = |key: &PartitionKey| Some((*key, self.get_mut(*key)?.log_mut().cold_retention(world.now)?));
        let reads: Vec<_> = keys.iter().filter_map(unread).collect();
        let later = reads.iter().map(|(key, _)| *key).collect();
        // Each log has its own operation, so that none waits for another's disk.
        for read in reads {
            self.read_first(vec![read], Continuation::Retention, world.now);
        }
        later
    }

    pub(in crate::replicas) fn retain(&mut self, keys: &[PartitionKey], world: &World<'_>) {
        let mut changed = Vec::new();
        let mut failed = Vec::new();
        for key in keys {
            let is_full = matches!(self.availability(*key), Availability::Full(_));
            let Some(replica) = self.all.get_mut(key) else { continue };
            // The cleaner is using the files. The next check covers this log.
            if replica.partition.log().is_being_cleaned() {
                continue;
            }
            let has_backlog = self.cleaner.has_backlog(replica, world.now);
            let (partition, jump_ms) = (&mut replica.partition, self.clock_jump.recent_ms(world.now));
            // A full follower does not fetch, so its high watermark would never reach the end of its last segment.
            let is_stuck = is_full && !partition.is_leader();
            let end = if is_stuck { partition.log().written_end() } else { partition.high_watermark() };
            let from = partition.log().log_start_offset();
            match partition.move_log_start(|log| expire(log, end, has_backlog, jump_ms, world.now)) {
                Ok((true, is_early)) => {
                    changed.push(*key);
                    let (topic, to) = (partition.topic.clone(), partition.log().log_start_offset());
                    let what = EventKind::ExpiredEarly { topic, partition: key.1, from, to, jump_ms };
                    self.outcomes.extend((is_early && to > from).then_some(Outcome::Event(what)));
                }
                Ok((false, _)) => {}
                Err(error) => failed.push(error),
            }
        }
        self.touched.extend(&changed);
        // The leader needs each follower's log start for DeleteRecords and for rack-aware reads.
        changed.iter().for_each(|key| self.sync_fetcher(*key, world));
        self.handle_failures(failed, world);
        // The next segment may have expired too.
        self.retain_later(&changed, world);
    }
}
