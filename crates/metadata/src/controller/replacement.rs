//! Recreates the replicas of a broker that has been gone for `zwirn.replacement.delay.ms`, and those that a live broker
//! has been unable to serve for as long.
//!
//! A replacement is an ordinary reassignment, so it survives a change of controller, and the old replica stays assigned
//! until the new one is in sync. Only the timers are lost with a controller; its successor starts them again.
//!
//! DIFFERS: Kafka leaves the replicas of a lost broker under-replicated until an operator reassigns them. Zwirn's
//! controller reassigns them if `zwirn.replacement.delay.ms` is set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use faults::Fault;
use protocol::messages::{BrokerHeartbeatRequest, MetadataRecord};
use protocol::time::Now;
use protocol::{NodeId, PartitionKey};

use super::Controller;
use super::capacity::CapacityReport;
use super::placement::usable_brokers;
use crate::image::{MetadataImage, Partition};
use crate::planner::{BrokerState, Departures, Layout, Obstacle, PartitionState, Plan, Room};

const DELAY_KEY: &str = "zwirn.replacement.delay.ms";
const BROKERS_MAX_KEY: &str = "zwirn.replacement.max.brokers";
const ROUND_MS: i64 = 1_000;
/// The controller lets a broker receive this many replicas at a time.
const COPIES_MAX: usize = 20;

/// Bugs that the simulator plants to prove that its checker notices them. All are off in a real node.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlantedReplacementFaults {
    /// A broker's return does not reset its timer.
    pub keep_timer: Fault,
    pub ignore_max_brokers: Fault,
}

/// A step of a replacement that the operator should know of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplacementNotice {
    Started {
        broker: NodeId,
        gone_ms: i64,
        replicas: usize,
    },
    /// The controller has begun to recreate a live broker's offline replicas elsewhere.
    HealingStarted {
        broker: NodeId,
        offline_ms: i64,
        replicas: usize,
    },
    /// Some partitions cannot leave the broker. `example` names one of them.
    Blocked {
        broker: NodeId,
        obstacle: Obstacle,
        partitions: usize,
        example: String,
    },
    /// More brokers are gone than `zwirn.replacement.max.brokers` allows.
    Suspended {
        gone: Vec<NodeId>,
        brokers_max: usize,
    },
    /// The broker came back while it still had replicas.
    Returned {
        broker: NodeId,
    },
    Finished {
        broker: NodeId,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplacementStatus {
    /// The partitions that are due for a replacement and cannot get one.
    pub blocked: usize,
    /// The reassignments that this controller has started.
    pub started: u64,
}

/// A broker that has replicas and neither a session nor, perhaps, a registration. Or a live one with offline replicas.
struct Absence {
    since_ms: i64,
    is_being_replaced: bool,
    /// The obstacles that have been reported and still exist.
    obstacles: BTreeSet<Obstacle>,
}

impl Absence {
    fn new(now: Now) -> Absence {
        Absence { since_ms: now.mono_ms, is_being_replaced: false, obstacles: BTreeSet::new() }
    }
}

#[derive(Default)]
pub(super) struct Replacement {
    /// The delay and the broker limit, or `None` if the feature is off.
    policy: Option<(i64, usize)>,
    next_round_ms: i64,
    absences: BTreeMap<NodeId, Absence>,
    failed_dirs: BTreeMap<NodeId, Absence>,
    reports: BTreeMap<NodeId, CapacityReport>,
    /// The brokers of the last `Suspended` notice, while it holds.
    suspended_for: Vec<NodeId>,
    notices: Vec<ReplacementNotice>,
    status: ReplacementStatus,
    planted: PlantedReplacementFaults,
}

impl Replacement {
    pub fn next_deadline(&self) -> i64 {
        if self.policy.is_some() { self.next_round_ms } else { i64::MAX }
    }

    /// Any heartbeat ends an absence, even that of a broker which stays fenced while it recovers its logs.
    pub fn on_heartbeat(&mut self, request: &BrokerHeartbeatRequest) {
        let broker = NodeId(request.broker_id);
        match CapacityReport::decode(&request.unknown_tags) {
            Some(report) => self.reports.insert(broker, report),
            None => self.reports.remove(&broker),
        };
        if !self.planted.keep_timer.is_on()
            && self.absences.remove(&broker).is_some_and(|absence| absence.is_being_replaced)
        {
            self.notices.push(ReplacementNotice::Returned { broker });
        }
    }
}

impl Controller {
    pub fn plant_replacement_faults(&mut self, planted: PlantedReplacementFaults) {
        self.replacement.planted = planted;
    }

    pub fn take_replacement_notices(&mut self) -> Vec<ReplacementNotice> {
        std::mem::take(&mut self.replacement.notices)
    }

    pub fn replacement_status(&self) -> ReplacementStatus {
        self.replacement.status
    }

    pub(super) fn read_replacement_policy(&mut self) {
        let values = self.settings.node.values_with(self.dynamic_configs());
        let number = |key: &str| values.get(key).and_then(|value| value.trim().parse::<i64>().ok());
        // After a session timeout, every live broker has found this controller and reported its capacity.
        let delay_ms =
            number(DELAY_KEY).filter(|ms| *ms >= 0).map(|ms| ms.max(self.settings.node.broker_session_timeout_ms));
        let policy = delay_ms.map(|ms| (ms, number(BROKERS_MAX_KEY).unwrap_or(1) as usize));
        self.replacement.policy = policy;
        if policy.is_none() {
            self.replacement.absences.clear();
            self.replacement.failed_dirs.clear();
            self.replacement.suspended_for.clear();
            self.replacement.status.blocked = 0;
        }
    }

    /// Runs a round if one is due, and returns the records of the reassignments that it starts.
    pub fn replace_absent_brokers(&mut self, now: Now) -> Vec<Vec<u8>> {
        let state = &mut self.replacement;
        let Some((delay_ms, brokers_max)) = state.policy.filter(|_| now.mono_ms >= state.next_round_ms) else {
            return Vec::new();
        };
        (state.next_round_ms, state.status.blocked) = (now.mono_ms + ROUND_MS, 0);
        let gone = self.track_absences(now);
        let failed_dirs = self.track_failed_dirs(now, delay_ms);
        let state = &mut self.replacement;
        let is_due = |id: &NodeId| now.mono_ms - state.absences[id].since_ms >= delay_ms;
        let due: BTreeSet<NodeId> = gone.keys().copied().filter(is_due).collect();
        let suspended_for = std::mem::take(&mut state.suspended_for);
        if due.is_empty() && (failed_dirs.is_empty() || gone.len() > brokers_max) {
            return Vec::new();
        }
        // Several absences suggest a lost rack or network. Copying all their data would overload the survivors.
        if gone.len() > brokers_max && !state.planted.ignore_max_brokers.is_on() {
            state.status.blocked = due.iter().map(|id| gone[id]).sum();
            state.suspended_for = gone.into_keys().collect();
            if state.suspended_for != suspended_for {
                state.notices.push(ReplacementNotice::Suspended { gone: state.suspended_for.clone(), brokers_max });
            }
            return Vec::new();
        }
        let (layout, keys) = self.layout();
        let departures = Departures { brokers: due, failed_dirs, ignores_racks: false };
        let plan = layout.replace(&departures, false);
        let records = self.start_replacements(&layout, &keys, &plan.moves);
        self.note_replacements(&layout, &departures, &plan, now);
        self.replacement.status.blocked = plan.obstacles.len();
        records
    }

    fn note_replacements(&mut self, layout: &Layout, departures: &Departures, plan: &Plan, now: Now) {
        for &broker in departures.brokers.iter().chain(&departures.failed_dirs) {
            let is_on_broker = |index: &usize| departures.of(&layout.partitions[*index]).contains(&broker);
            let (state, is_gone) = (&mut self.replacement, departures.brokers.contains(&broker));
            let absences = if is_gone { &mut state.absences } else { &mut state.failed_dirs };
            let absence = absences.get_mut(&broker).expect("a due broker is tracked");
            if plan.moves.keys().any(is_on_broker) && !std::mem::replace(&mut absence.is_being_replaced, true) {
                let (ms, replicas) =
                    (now.mono_ms - absence.since_ms, (0..layout.partitions.len()).filter(is_on_broker).count());
                state.notices.push(match is_gone {
                    true => ReplacementNotice::Started { broker, gone_ms: ms, replicas },
                    false => ReplacementNotice::HealingStarted { broker, offline_ms: ms, replicas },
                });
            }
            let mut blocked: BTreeMap<Obstacle, Vec<usize>> = BTreeMap::new();
            for (index, obstacle) in plan.obstacles.iter().filter(|(index, _)| is_on_broker(index)) {
                blocked.entry(*obstacle).or_default().push(*index);
            }
            let reported = std::mem::replace(&mut absence.obstacles, blocked.keys().copied().collect());
            for (obstacle, indexes) in blocked.into_iter().filter(|(obstacle, _)| !reported.contains(obstacle)) {
                let (partitions, example) = (indexes.len(), layout.partitions[indexes[0]].name());
                state.notices.push(ReplacementNotice::Blocked { broker, obstacle, partitions, example });
            }
        }
    }

    /// Returns the unfenced brokers that have had offline replicas for the whole delay.
    fn track_failed_dirs(&mut self, now: Now, delay_ms: i64) -> BTreeSet<NodeId> {
        let partitions = self.image.topics.values().flat_map(|topic| topic.partitions.values());
        let mut failed: BTreeSet<NodeId> =
            partitions.flat_map(|partition| offline_replicas(&self.image, partition)).collect();
        let state = &mut self.replacement;
        failed.retain(|id| !state.absences.contains_key(id));
        state.failed_dirs.retain(|id, _| failed.contains(id));
        failed
            .retain(|id| now.mono_ms - state.failed_dirs.entry(*id).or_insert(Absence::new(now)).since_ms >= delay_ms);
        failed
    }

    /// Updates the absences, and returns the number of replicas of each broker that is gone now.
    fn track_absences(&mut self, now: Now) -> BTreeMap<NodeId, usize> {
        let mut replicas: BTreeMap<NodeId, usize> = BTreeMap::new();
        for partition in self.image.topics.values().flat_map(|topic| topic.partitions.values()) {
            partition.replicas.iter().for_each(|id| *replicas.entry(*id).or_default() += 1);
        }
        let state = &mut self.replacement;
        for (broker, absence) in state.absences.extract_if(.., |id, _| !replicas.contains_key(id)) {
            state.notices.extend(absence.is_being_replaced.then_some(ReplacementNotice::Finished { broker }));
        }
        state.reports.retain(|id, _| self.image.brokers.contains_key(id));
        replicas.retain(|id, _| self.sessions.get(*id).is_none_or(|session| session.contact_ms.is_none()));
        for id in replicas.keys() {
            state.absences.entry(*id).or_insert(Absence::new(now));
        }
        replicas
    }

    /// Returns the cluster for the planner, and the key of each partition. Only the sizes of partitions with a replica
    /// out of sync are known, so the load of a broker is mostly its number of replicas.
    fn layout(&self) -> (Layout, Vec<PartitionKey>) {
        let (mut layout, mut keys, reports) = (Layout::default(), Vec::new(), &self.replacement.reports);
        let usable = usable_brokers(&self.image, |id| self.sessions.is_shutting_down(id));
        for (id, broker) in &self.image.brokers {
            let takes_replicas = broker.is_active() && usable.iter().any(|usable| usable.id == *id);
            let room = takes_replicas.then(|| reports.get(id).map_or_else(Room::unknown, |report| report.room.clone()));
            layout.brokers.insert(*id, BrokerState { rack: broker.rack.clone(), is_alive: !broker.fenced, room });
        }
        for topic in self.image.topics.values() {
            for (number, p) in &topic.partitions {
                keys.push(PartitionKey::new(topic.id, *number));
                let bytes =
                    reports.get(&p.leader).map_or(0, |report| report.size(PartitionKey::new(topic.id, *number)));
                for id in p.adding.iter().filter(|id| !p.isr.contains(id)) {
                    let disk = reports
                        .get(id)
                        .and_then(|report| report.dirs.iter().position(|dir| Some(*dir) == p.directory_of(*id)));
                    layout
                        .brokers
                        .get_mut(id)
                        .and_then(|broker| broker.room.as_mut())
                        .into_iter()
                        .for_each(|room| room.take_from(disk, bytes));
                }
                layout.partitions.push(PartitionState {
                    topic: topic.name.clone(),
                    number: *number,
                    replicas: p.replicas.iter().copied().filter(|id| !p.removing.contains(id)).collect(),
                    adding: p.adding.clone(),
                    removing: p.removing.clone(),
                    isr: p.isr.clone(),
                    leader: p.has_leader().then_some(p.leader),
                    offline: offline_replicas(&self.image, p).collect(),
                    bytes,
                });
            }
        }
        (layout, keys)
    }

    /// Starts the moves whose targets have a free slot. The partitions with the fewest in-sync replicas come first. Among
    /// those, the tiered ones come last, because they keep their slots while the store is down.
    fn start_replacements(
        &mut self,
        layout: &Layout,
        keys: &[PartitionKey],
        moves: &BTreeMap<usize, Vec<NodeId>>,
    ) -> Vec<Vec<u8>> {
        let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
        for p in layout.partitions.iter().filter(|p| p.leader.is_some()) {
            p.adding.iter().filter(|id| !p.isr.contains(id)).for_each(|id| *copies.entry(*id).or_default() += 1);
        }
        let mut moves: Vec<(&usize, &Vec<NodeId>)> = moves.iter().collect();
        moves.sort_by_key(|(index, _)| {
            let partition = &layout.partitions[**index];
            (partition.isr.len(), self.image.is_tiered(&partition.topic), Reverse(partition.bytes))
        });
        let (mut encoded, mut brokers) = (Vec::new(), layout.brokers.clone());
        for (index, wanted) in moves {
            let targets = wanted.iter().filter(|id| !layout.partitions[*index].replicas.contains(id));
            if targets.clone().any(|id| copies.get(id).is_some_and(|count| *count >= COPIES_MAX)) {
                continue;
            }
            let PartitionKey { topic_id: topic, partition: number } = keys[*index];
            let partition = self.image.partition(topic, number).expect("the layout was built from this image");
            let record = self.start_reassignment(topic, number, partition, wanted, false);
            let mut record = record.expect("a plan names registered brokers and keeps the replication factor");
            for id in targets.clone().filter(|id| !partition.replicas.contains(id)) {
                let room = brokers.get_mut(id).and_then(|broker| broker.room.as_mut());
                let disk = room.map(|room| room.take(layout.partitions[*index].bytes));
                let dirs = self.replacement.reports.get(id).map(|report| &report.dirs).filter(|dirs| dirs.len() > 1);
                let dir = dirs
                    .zip(disk)
                    .and_then(|(dirs, disk)| dirs.get(disk))
                    .filter(|dir| self.image.brokers[id].log_dirs.contains(dir));
                let place = wanted.iter().position(|other| other == id);
                let assigned = record.as_mut().and_then(|record| record.directories.as_mut()?.get_mut(place?));
                assigned.zip(dir).into_iter().for_each(|(assigned, dir)| *assigned = *dir);
            }
            encoded.extend(self.emit(record.into_iter().map(MetadataRecord::PartitionChange).collect()));
            targets.for_each(|id| *copies.entry(*id).or_default() += 1);
            self.replacement.status.started += 1;
        }
        encoded
    }
}

/// Returns the unfenced brokers that cannot serve their replica of the partition.
fn offline_replicas(image: &MetadataImage, partition: &Partition) -> impl Iterator<Item = NodeId> {
    let is_offline =
        |id: &NodeId| image.brokers.get(id).is_some_and(|b| !b.fenced && !b.has_online(partition.directory_of(*id)));
    partition.replicas.iter().copied().filter(|id| !partition.isr.contains(id)).filter(is_offline)
}
