//! Runs the replays that build a log's producer state again after a repair, one log at a time.

use std::collections::BTreeSet;
use std::io;

use protocol::PartitionKey;
use protocol::time::Now;
use storage::rebuild::{ProducerReplay, ReplayStep};

use crate::effect::Job;
use crate::replicas::{Outcome, Replicas, Task, World};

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
}

impl Replicas {
    #[inline]
    pub(in crate::replicas) fn poll_replays(&mut self, world: &World<'_>) {
        if world.now.mono_ms >= self.replays.next_deadline() {
            self.begin_replay(world.now);
        }
    }

    #[cold]
    fn begin_replay(&mut self, now: Now) {
        if let Some((key, replay)) = self.replays.paused.take() {
            return self.continue_replay(key, replay, ReplayStep::Unwritten, now);
        }
        let is_stale =
            |key: &PartitionKey| self.table.get(*key).is_some_and(|r| r.partition.log().has_stale_producers());
        self.replays.stale.retain(|key| is_stale(key) || self.table.is_lent(*key));
        let (later, earlier): (Vec<_>, Vec<_>) =
            self.replays.stale.iter().partition(|key| Some(**key) > self.replays.last);
        match later.into_iter().chain(earlier).find_map(|key| Some((key, self.get(key)?.log().begin_replay(now)?))) {
            Some((key, replay)) => self.run_replay(key, replay),
            None => self.replays.schedule(now.mono_ms + RETRY_MS),
        }
    }

    fn run_replay(&mut self, key: PartitionKey, replay: Box<ProducerReplay>) {
        (self.replays.is_running, self.replays.due_ms, self.replays.last) = (true, None, Some(key));
        self.outcomes.push(Outcome::Run(Task::Replay(key), Job::Replay(replay)));
    }

    pub(in crate::replicas) fn on_replay_step(
        &mut self,
        key: PartitionKey,
        replay: Box<ProducerReplay>,
        step: io::Result<ReplayStep>,
        world: &World<'_>,
    ) {
        self.replays.is_running = false;
        match step {
            Ok(ReplayStep::Unwritten) => {
                self.replays.paused = Some((key, replay));
                self.replays.schedule(world.now.mono_ms + UNWRITTEN_MS);
            }
            Ok(step) => {
                self.continue_replay(key, replay, step, world.now);
                self.check_damage(key, world);
            }
            Err(error) => {
                tracing::warn!(dir = %replay.path().display(), %error, "the producer state cannot be built again yet");
                self.on_repair_error(key, &error, world);
                self.replays.schedule(world.now.mono_ms + RETRY_MS);
            }
        }
    }

    fn continue_replay(&mut self, key: PartitionKey, mut replay: Box<ProducerReplay>, step: ReplayStep, now: Now) {
        let log = self.table.get_mut(key).filter(|_| self.is_published).map(|replica| replica.partition.log_mut());
        match log.map_or(Ok(false), |log| log.continue_replay(&mut replay, step)) {
            Ok(true) => return self.run_replay(key, replay),
            Ok(false) => {}
            Err(error) => self.failures.push(error),
        }
        // The last stable offset may have moved.
        self.purgatory.touch(key);
        self.replays.schedule(now.mono_ms + if matches!(step, ReplayStep::Damaged(_)) { RETRY_MS } else { 0 });
    }
}
