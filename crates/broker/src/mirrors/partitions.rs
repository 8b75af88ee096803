//! Schedules the partitions of one mirror that this broker leads, and sends their requests to the controller together.

use std::collections::{BTreeMap, BTreeSet};

use metadata::mirror::{Action, CutReport, StoredLag};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::Access;

use super::copy::{IDLE_MS, POLL_MS, PartitionCopy, Step};
use super::fault::Fault;
use super::promotion::Promotion;
use super::requests::{Context, ResponseSlot};
use super::source::Source;
use crate::replicas::Replicas;
use crate::world::World;

/// Further partitions wait for the next turn, so that clients come between.
const STEPS_MAX: usize = 1_000;
/// A partition repeats its request to the controller if the metadata have not changed after this time.
const COMMAND_RETRY_MS: i64 = 250;

enum Task {
    Copy(Box<PartitionCopy>),
    Promotion(Promotion),
}

/// Invariant: `timers` and `due_ms` have the same entries, and each task has one between two turns.
#[derive(Default)]
pub(super) struct LedPartitions {
    /// Each task has the leader epoch of its last step.
    tasks: BTreeMap<PartitionKey, (LeaderEpoch, Task)>,
    timers: BTreeSet<(i64, PartitionKey)>,
    due_ms: BTreeMap<PartitionKey, i64>,
    epochs: BTreeMap<PartitionKey, LeaderEpoch>,
    cuts: BTreeMap<PartitionKey, CutReport>,
    lags: BTreeMap<PartitionKey, Option<StoredLag>>,
    command: Option<ResponseSlot>,
}

impl LedPartitions {
    pub fn topic_ids(&self) -> impl Iterator<Item = Uuid> {
        self.tasks.keys().map(|key| key.topic_id)
    }

    pub fn fault(&self, key: PartitionKey) -> Option<&Fault> {
        if let (_, Task::Copy(copy)) = self.tasks.get(&key)? { copy.fault() } else { None }
    }

    pub fn has_faults(&self) -> bool {
        self.tasks.keys().any(|key| self.fault(*key).is_some())
    }

    fn schedule(&mut self, key: PartitionKey, at_ms: i64) {
        if let Some(old_ms) = self.due_ms.insert(key, at_ms) {
            self.timers.remove(&(old_ms, key));
        }
        self.timers.insert((at_ms, key));
    }

    /// Has the partition looked at in the next turn, whether or not this broker leads it.
    pub fn wake(&mut self, key: PartitionKey, now: Now) {
        self.schedule(key, self.due_ms.get(&key).map_or(now.mono_ms, |ms| now.mono_ms.min(*ms)));
    }

    pub fn wake_all(&mut self, now: Now) {
        Vec::from_iter(self.tasks.keys().copied()).into_iter().for_each(|key| self.wake(key, now));
    }

    pub fn wake_copy(&mut self, key: PartitionKey, now: Now) -> Option<&mut PartitionCopy> {
        self.wake(key, now);
        if let (_, Task::Copy(copy)) = self.tasks.get_mut(&key)? { Some(copy) } else { None }
    }

    pub fn recover(&mut self, topic: Uuid, now: Now) {
        for key in Vec::from_iter(self.tasks.range(PartitionKey::topic_range(topic)).map(|(key, _)| *key)) {
            self.wake_copy(key, now).into_iter().for_each(|copy| copy.recover(now));
        }
    }

    pub fn disconnect_all(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        for (_, task) in self.tasks.values_mut() {
            if let Task::Copy(copy) = task {
                copy.disconnect(replicas, world.now);
            }
        }
    }

    /// Returns when to look again.
    pub fn drive(&mut self, source: &mut Source, replicas: &mut Replicas, cx: &mut Context<'_>) -> i64 {
        let now_ms = cx.now_ms();
        let due = self.timers.iter().take_while(|(at_ms, _)| *at_ms <= now_ms).take(STEPS_MAX);
        for (at_ms, key) in Vec::from_iter(due.copied()) {
            match self.step(key, source, replicas, cx) {
                // The idle partitions share their turns.
                Some(IDLE_MS) => self.schedule(key, now_ms + IDLE_MS - now_ms.rem_euclid(IDLE_MS)),
                Some(wait_ms) => self.schedule(key, now_ms + wait_ms),
                None => drop((self.timers.remove(&(at_ms, key)), self.due_ms.remove(&key), self.tasks.remove(&key))),
            }
        }
        if self.command.as_ref().is_none_or(ResponseSlot::is_filled) {
            self.command = match (take_some(&mut self.cuts), self.epochs.is_empty()) {
                (cuts, _) if !cuts.is_empty() => Some(cx.command(Action::RecordCuts(cuts))),
                (_, false) => Some(cx.command(Action::RaiseEpochs(take_some(&mut self.epochs)))),
                _ => (!self.lags.is_empty()).then(|| cx.command(Action::RecordLags(take_some(&mut self.lags)))),
            };
        }
        self.timers.first().map_or(i64::MAX, |(at_ms, _)| (now_ms + 1).max(*at_ms))
    }

    /// Returns how long the partition waits, or `None` if this broker has nothing more to do for it.
    fn step(
        &mut self,
        key: PartitionKey,
        source: &mut Source,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) -> Option<i64> {
        let (image, now) = (cx.world.image, cx.world.now);
        image.mirrors.topics.get(&key.topic_id).filter(|topic| topic.mirror == cx.mirror)?;
        let epoch =
            image.partition(key.topic_id, key.partition).filter(|p| p.leader == cx.world.config.node_id)?.leader_epoch;
        // A worker may be creating or truncating the log.
        let Some((partition, _)) = replicas.led(key).filter(|(p, _)| p.leader_epoch() == epoch) else {
            return Some(5 * POLL_MS);
        };
        let (known_epoch, old) = self.tasks.remove(&key).unzip();
        let mut task = match (partition.access(), old) {
            (Access::Writable | Access::Fenced, _) => return None,
            (Access::Mirror, Some(task @ Task::Copy(_))) | (Access::Promoting, Some(task @ Task::Promotion(_))) => task,
            (Access::Mirror, _) => Task::Copy(Box::new(PartitionCopy::new(partition, cx.world))),
            (Access::Promoting, Some(Task::Copy(copy))) => Task::Promotion(Promotion::new(copy.source_end())),
            (Access::Promoting, None) => Task::Promotion(Promotion::new(Offset::NONE)),
        };
        match &mut task {
            _ if known_epoch == Some(epoch) => {}
            Task::Copy(copy) => copy.restart(replicas, now),
            Task::Promotion(promotion) => promotion.restart(),
        }
        let wait_ms = match &mut task {
            Task::Copy(copy) => match copy.step(source, replicas, cx) {
                Step::WaitMs(ms) => ms,
                Step::RaiseEpoch(epoch) => {
                    self.epochs.insert(key, epoch);
                    COMMAND_RETRY_MS
                }
            },
            Task::Promotion(promotion) => promotion.step(key, replicas, cx.world).map_or(POLL_MS, |cut| {
                self.cuts.insert(key, CutReport { leader_epoch: epoch, cut });
                COMMAND_RETRY_MS
            }),
        };
        if let (Task::Copy(copy), Some(partition)) = (&task, replicas.get(key)) {
            self.lags.extend(copy.lag_to_store(partition.log(), cx.world).map(|lag| (key, lag)));
        }
        self.tasks.insert(key, (epoch, task));
        Some(wait_ms)
    }
}

fn take_some<T>(map: &mut BTreeMap<PartitionKey, T>) -> BTreeMap<PartitionKey, T> {
    std::iter::from_fn(|| map.pop_first()).take(STEPS_MAX).collect()
}
