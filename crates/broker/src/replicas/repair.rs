//! Replicas whose logs are damaged or incomplete (rule 22).
//!
//! DIFFERS: Kafka keeps a damaged replica in the ISR and lets it lead. In Zwirn it withdraws if another replica is in
//! sync, moves its log to the quarantine from the damaged segment on, and copies those records again. Otherwise it
//! serves what it has.
//!
//! This repairs missing and shortened files, and the damaged ranges that `range_repair.rs` cannot patch.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use metadata::image::{self, DIRECTORY_LOST};
use replication::PartitionKey;
use storage::Truncation;
use storage::quarantine::Reason;

use super::disk_space::is_served_elsewhere;
use super::{Outcome, Replicas, World};

const POLL_MS: i64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No other replica is in sync, so this one works as usual.
    Serving,
    /// The replica neither serves nor fetches, and is reported to the controller as lost.
    Withdrawn,
    /// The log was cut and the replica fetches. A controller of Apache Kafka may have left it in the ELR; it then stays
    /// lost until it has caught up, so that it cannot be elected with a short log.
    Refilling { is_lost: bool },
}

/// Invariant: a log is cut for a repair only while the committed metadata rules out its election and a leader has
/// answered.
#[derive(Default)]
pub(super) struct Repairs {
    stages: BTreeMap<PartitionKey, Stage>,
    due_ms: i64,
}

impl Repairs {
    pub fn next_deadline(&self) -> i64 {
        if self.stages.is_empty() { i64::MAX } else { self.due_ms }
    }

    pub fn is_withdrawn(&self, key: PartitionKey) -> bool {
        self.stages.get(&key) == Some(&Stage::Withdrawn)
    }

    pub fn is_lost(&self, key: PartitionKey) -> bool {
        matches!(self.stages.get(&key), Some(Stage::Withdrawn | Stage::Refilling { is_lost: true }))
    }

    pub fn forget(&mut self, key: PartitionKey) {
        self.stages.remove(&key);
    }
}

impl Replicas {
    /// The number of replicas that wait for either kind of repair.
    pub(super) fn damaged_replicas(&self) -> usize {
        let with_ranges = self.damaged_segments().map(|(key, _)| key);
        with_ranges.chain(self.repairs.stages.keys().copied()).collect::<BTreeSet<_>>().len()
    }

    /// Begins or advances the repair of a replica, if its log knows of damage.
    pub(super) fn check_damage(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        if replica.partition.log().has_suspects() {
            self.scrub.add_suspect(key);
        }
        let Some(damage) = replica.partition.log().damage() else { return };
        if replica.reported_damage.replace(damage.from) != Some(damage.from) {
            let (topic, partition, problem) = (replica.partition.topic.clone(), key.1, damage.problem.clone());
            tracing::error!(
                topic,
                partition,
                problem,
                "the replica is damaged; it copies the records again if another replica is in sync, and otherwise serves what it has"
            );
            self.outcomes.push(Outcome::Event(EventKind::ReplicaDamaged { topic, partition, problem }));
        }
        if self.repairs.stages.is_empty() {
            self.repairs.due_ms = world.now.mono_ms + POLL_MS;
        }
        self.repairs.stages.entry(key).or_insert(Stage::Serving);
        self.advance_repair(key, world);
    }

    /// Stops reporting a refilling replica as lost, because it has caught up or has left the ELR.
    pub(super) fn report_found(&mut self, key: PartitionKey) {
        if let Some(Stage::Refilling { is_lost: is_lost @ true }) = self.repairs.stages.get_mut(&key) {
            *is_lost = false;
            self.report_directory(key);
        }
    }

    /// An empty log that replaces one in a missing directory must not inherit its place in the ELR.
    pub(super) fn refill_if_replaced(&mut self, key: PartitionKey, state: &image::Partition, world: &World<'_>) {
        let assigned = state.directory_of(world.config.node_id).filter(|id| !id.is_reserved());
        let is_replaced = assigned.is_some_and(|id| self.log_dirs.iter().all(|dir| dir.id != id));
        let is_empty = self.get(key).is_some_and(|partition| partition.log().end_offset() == 0);
        if is_replaced && is_empty && state.replicas.len() > 1 && is_in_elr(key, world) {
            self.repairs.stages.insert(key, Stage::Refilling { is_lost: true });
        }
    }

    pub(super) fn poll_repairs(&mut self, world: &World<'_>) {
        if world.now.mono_ms >= self.repairs.next_deadline() {
            self.repairs.due_ms = world.now.mono_ms + POLL_MS;
            for key in self.repairs.stages.keys().copied().collect::<Vec<_>>() {
                self.advance_repair(key, world);
                self.accept_if_sole(key, world);
            }
        }
    }

    fn advance_repair(&mut self, key: PartitionKey, world: &World<'_>) {
        let (Some(&stage), Some(partition)) = (self.repairs.stages.get(&key), self.get(key)) else { return };
        let is_in_sync = partition.state().isr.contains(&world.config.node_id);
        // Before metadata.version 3.7 a replica cannot leave the ISR by itself.
        let can_withdraw = (can_report_lost(world) || !is_in_sync) && is_served_elsewhere(key, world);
        // A replica that starts with damage also gives up its place in the ELR to a complete one that is still down.
        let can_withdraw =
            can_withdraw || ((!self.was_published || stage == Stage::Withdrawn) && shares_elr(key, world));
        let log = partition.log();
        match stage {
            Stage::Refilling { is_lost: false } if is_in_sync => {
                self.compare_after_repair(key, log.log_start_offset()..log.end_offset(), world);
                self.all.entry(key).and_modify(|replica| replica.reported_damage = None);
                self.end_repair(key, world);
            }
            Stage::Refilling { is_lost: true } if !is_in_elr(key, world) => self.report_found(key),
            Stage::Refilling { .. } => {}
            _ if log.damage().is_none_or(|damage| damage.until <= log.log_start_offset()) => {
                self.end_repair(key, world)
            }
            Stage::Serving if can_withdraw => {
                self.cancel_move(key, world);
                self.set_stage(key, Some(Stage::Withdrawn), world);
                self.advance_repair(key, world);
            }
            Stage::Withdrawn if !can_withdraw => self.set_stage(key, Some(Stage::Serving), world),
            Stage::Withdrawn if is_out_of_elections(key, world) => {
                if let Some(leader) = partition.followed_leader() {
                    self.ask_offset(leader, key, false, world);
                }
            }
            Stage::Serving | Stage::Withdrawn => {}
        }
    }

    /// A partition with one replica has nothing to repair it from.
    pub(super) fn accept_if_sole(&mut self, key: PartitionKey, world: &World<'_>) {
        let is_sole = self.get(key).is_some_and(|partition| partition.state().replicas.len() == 1);
        if is_sole && self.repairs.stages.contains_key(&key) {
            self.end_repair(key, world);
        }
    }

    fn end_repair(&mut self, key: PartitionKey, world: &World<'_>) {
        let failure = self.get_mut(key).and_then(|partition| partition.clear_damage().err());
        self.failures.extend(failure);
        self.set_stage(key, None, world);
    }

    fn set_stage(&mut self, key: PartitionKey, stage: Option<Stage>, world: &World<'_>) {
        self.repairs.forget(key);
        self.repairs.stages.extend(stage.map(|stage| (key, stage)));
        self.sync_fetcher(key, world);
        self.touched.push(key);
        if can_report_lost(world) {
            self.report_directory(key);
        }
    }

    /// Truncates a withdrawn replica at the damage, once its leader has reported its log start offset.
    pub(super) fn cut_damage(&mut self, key: PartitionKey, leader_start: i64, world: &World<'_>) {
        let Some(log) = self.get(key).map(|partition| partition.log()) else { return };
        let Some(damage) = log.damage().filter(|_| is_out_of_elections(key, world)) else { return };
        if damage.until <= leader_start {
            // The damaged records are deleted anyway, and the next fetch moves the log start past them.
            return self.end_repair(key, world);
        }
        let from = damage.from.max(log.log_start_offset());
        self.truncate(key, Truncation::To(from, Reason::Damaged), world);
    }

    pub(super) fn on_damage_cut(&mut self, key: PartitionKey, world: &World<'_>) {
        self.set_stage(key, Some(Stage::Refilling { is_lost: is_in_elr(key, world) }), world);
    }
}

pub(super) fn can_report_lost(world: &World<'_>) -> bool {
    world.image.metadata_version().has_directories()
}

fn is_in_elr(key: PartitionKey, world: &World<'_>) -> bool {
    world.image.partition(key.0, key.1).is_some_and(|state| state.elr.contains(&world.config.node_id))
}

fn shares_elr(key: PartitionKey, world: &World<'_>) -> bool {
    let Some(state) = world.image.partition(key.0, key.1) else { return false };
    let local = world.config.node_id;
    let has_other = state.elr.iter().any(|id| *id != local && state.directory_of(*id) != Some(DIRECTORY_LOST));
    has_other && (state.elr.contains(&local) || state.isr.contains(&local))
}

fn is_out_of_elections(key: PartitionKey, world: &World<'_>) -> bool {
    let local = world.config.node_id;
    world.image.partition(key.0, key.1).is_some_and(|state| {
        !state.isr.contains(&local) && (!can_report_lost(world) || state.directory_of(local) == Some(DIRECTORY_LOST))
    })
}
