//! Runs the replays that build a log's producer state again after a repair, one log at a time.

use std::collections::BTreeSet;
use std::io;

use protocol::PartitionKey;
use protocol::time::Now;
use storage::rebuild::{ProducerReplay, ReplayStep};

use super::RepairContext;
use super::rebuilds::Rebuilds;
use super::replica_report::DamageList;
use crate::effect::Job;
use crate::replicas::{Outcome, Task, World};

/// A replay that has met unwritten appends continues after this time.
const UNWRITTEN_MS: i64 = 20;
/// A log that cannot be replayed yet is tried again after this time, or when a repair ends.
const RETRY_MS: i64 = 5_000;

#[derive(Default)]
pub(in crate::replicas) struct Replays {
    stale: BTreeSet<PartitionKey>,
    /// The logs take turns.
    last: Option<PartitionKey>,
    paused: Option<(PartitionKey, Box<ProducerReplay>)>,
    is_running: bool,
    due_ms: Option<i64>,
}

impl Replays {
    pub fn next_deadline(&self) -> i64 {
        self.due_ms.unwrap_or(i64::MAX)
    }

    pub fn add(&mut self, key: PartitionKey, now: Now) {
        if self.stale.insert(key) {
            self.hurry(now);
        }
    }

    pub fn hurry(&mut self, now: Now) {
        self.schedule(now.mono_ms);
    }

    fn schedule(&mut self, at_ms: i64) {
        self.due_ms = Some(at_ms).filter(|_| !self.is_running && !self.stale.is_empty());
    }

    #[inline]
    pub fn poll(&mut self, cx: &mut RepairContext<'_>, world: &World<'_>) {
        if world.now.mono_ms >= self.next_deadline() {
            self.begin_replay(cx, world.now);
        }
    }

    #[cold]
    fn begin_replay(&mut self, cx: &mut RepairContext<'_>, now: Now) {
        if let Some((key, replay)) = self.paused.take() {
            return self.continue_replay(key, replay, ReplayStep::Unwritten, cx, now);
        }
        let is_stale = |key: &PartitionKey| cx.table.get(*key).is_some_and(|r| r.partition.log().has_stale_producers());
        self.stale.retain(|key| is_stale(key) || cx.table.is_lent(*key));
        let (later, earlier): (Vec<_>, Vec<_>) = self.stale.iter().partition(|key| Some(**key) > self.last);
        match later
            .into_iter()
            .chain(earlier)
            .find_map(|key| Some((key, cx.table.partition(key)?.log().begin_replay(now)?)))
        {
            Some((key, replay)) => self.run_replay(key, replay, cx.outcomes),
            None => self.schedule(now.mono_ms + RETRY_MS),
        }
    }

    fn run_replay(&mut self, key: PartitionKey, replay: Box<ProducerReplay>, outcomes: &mut Vec<Outcome>) {
        (self.is_running, self.due_ms, self.last) = (true, None, Some(key));
        outcomes.push(Outcome::Run(Task::Replay(key), Job::Replay(replay)));
    }

    pub fn on_replay_step(
        &mut self,
        key: PartitionKey,
        replay: Box<ProducerReplay>,
        step: io::Result<ReplayStep>,
        damage_list: &mut DamageList,
        rebuilds: &mut Rebuilds,
        cx: &mut RepairContext<'_>,
        world: &World<'_>,
    ) {
        self.is_running = false;
        match step {
            Ok(ReplayStep::Unwritten) => {
                self.paused = Some((key, replay));
                self.schedule(world.now.mono_ms + UNWRITTEN_MS);
            }
            Ok(step) => {
                self.continue_replay(key, replay, step, cx, world.now);
                rebuilds.check_damage(key, damage_list, self, cx, world);
            }
            Err(error) => {
                tracing::warn!(dir = %replay.path().display(), %error, "the producer state cannot be built again yet");
                rebuilds.on_repair_error(key, &error, damage_list, self, cx, world);
                self.schedule(world.now.mono_ms + RETRY_MS);
            }
        }
    }

    fn continue_replay(
        &mut self,
        key: PartitionKey,
        mut replay: Box<ProducerReplay>,
        step: ReplayStep,
        cx: &mut RepairContext<'_>,
        now: Now,
    ) {
        let log =
            cx.table.get_mut(key).filter(|_| cx.service.is_published()).map(|replica| replica.partition.log_mut());
        match log.map_or(Ok(false), |log| log.continue_replay(&mut replay, step)) {
            Ok(true) => return self.run_replay(key, replay, cx.outcomes),
            Ok(false) => {}
            Err(error) => cx.failures.push(error),
        }
        // The last stable offset may have moved.
        cx.purgatory.touch(key);
        self.schedule(now.mono_ms + if matches!(step, ReplayStep::Damaged(_)) { RETRY_MS } else { 0 });
    }

    /// Has everything that was built from the damaged bytes built again.
    pub fn on_records_restored(
        &mut self,
        key: PartitionKey,
        is_rebuilt: bool,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        self.add(key, world.now);
        self.hurry(world.now);
        outcomes.push(Outcome::RecordsRestored { key, is_rebuilt });
    }
}
