//! Finds silent and slow peers (docs/self-healing.md). Each broker probes the other brokers, and each node probes the
//! quorum's leader. The cost does not depend on the number of partitions.
//!
//! [`Health`] only observes. The active controller compares the brokers' reports and evacuates, and the voters replace a
//! silent quorum leader.

mod access_age;
mod disk_test;
mod given_up;
mod lost_leaderships;

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use metadata::MetadataImage;
use metadata::config::NodeConfig;
use metadata::health::{
    Evacuation, EvacuationMode, HealthReport, Observation, Scope, Symptom, explicit_session_ms, has_explicit_lag_time,
};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};
use raft::Quorum;

use crate::links::{Peer, Purpose};
use crate::peers::{Answer, Monitors, Probe, STALL_MS, Target};
use crate::planted::PlantedHealthFaults;
use crate::status::HealthStatus;
use crate::world::{State, World};
use access_age::AccessAge;
use disk_test::{Comparison, DiskTest, NOTABLE_MS};
use given_up::GivenUp;
use lost_leaderships::LostLeaderships;

pub(crate) use given_up::Standing;

/// The interval of the probes. In a large cluster it grows, so that a node sends at most one in [`PROBE_GAP_MS`].
const PROBE_MS: i64 = 250;
const PROBE_GAP_MS: i64 = 20;
/// The interval at which a node without peers looks for some.
const IDLE_MS: i64 = 2_000;
/// A broker with observations has lost the controller if its heartbeats get no response for this long.
const UNHEARD_MS: i64 = 500;
/// A broker keeps reporting for this long that a peer's disk is slow like its own.
const REPEAT_MS: i64 = 3_000;
/// A node gives up early on at most one quorum leader in this time. A successor that is slow to start gets the full fetch
/// timeout.
const FAILOVER_PAUSE_MS: i64 = 10_000;
/// After this much silence of the quorum's leader, the quorum's own timeouts take over.
const FAILOVER_MS: i64 = 6_000;
const QUORUM_TIMEOUTS: [&str; 3] = [
    "controller.quorum.fetch.timeout.ms",
    "controller.quorum.election.timeout.ms",
    "controller.quorum.request.timeout.ms",
];

pub(crate) enum Outcome {
    /// The controller needs this broker's report now.
    Report,
    /// The result goes to [`Health::on_disk_tested`].
    TestDisks,
    QuorumLeaderSilent(NodeId),
    /// The replicas' view of the other brokers has changed.
    Peers(PeerHealth),
    /// Clients may be waiting in vain. This broker has been replaced as the leader of the partitions in `lost`.
    ReleaseClients {
        lost: BTreeSet<PartitionKey>,
    },
    /// This node's requests must not wait for the broker.
    GivenUp(NodeId, Standing),
    /// [`Health::is_deserted`] has become true for a broker, whose clients may be waiting for it.
    Deserted,
}

/// The state of the brokers, as far as the replicas act on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerHealth {
    /// These replicas are to stay out of the ISRs. They may be this broker's own.
    pub evacuated: Vec<(NodeId, Scope)>,
    /// The brokers that do not answer this one.
    pub silent: BTreeSet<NodeId>,
    /// Those of them that may have taken over from this broker, which does not reach the controller either.
    pub out_of_touch: BTreeSet<NodeId>,
    /// This broker has just stalled, and has had no time to learn what the others did meanwhile.
    pub has_stalled: bool,
}

impl PeerHealth {
    /// Whether another broker may have taken over from this one without its knowledge.
    pub fn may_be_replaced(&self) -> bool {
        self.has_stalled || !self.out_of_touch.is_empty()
    }
}

#[derive(Default)]
pub(crate) struct Health {
    planted: PlantedHealthFaults,
    /// It is `None` before the first tick.
    due_ms: Option<i64>,
    access: AccessAge,
    disk_test: DiskTest,
    leaderships: LostLeaderships,
    observations: Vec<Observation>,
    /// The peers whose disks were lately as slow as this broker's, each with the time of the observation.
    slow_peers: BTreeMap<NodeId, (Observation, i64)>,
    /// The time since which `observations` has not been empty.
    observing_since_ms: Option<i64>,
    /// The controller's list.
    evacuations: Vec<Evacuation>,
    peers: PeerHealth,
    given_up: GivenUp,
    /// The target whose silence makes this node give up on the quorum's leader.
    quorum_leader: Option<Target>,
    /// The quorum leader that this node last gave up on, and the time.
    failover: Option<(NodeId, i64)>,
    status: HealthStatus,
}

impl Health {
    pub fn new(planted: PlantedHealthFaults) -> Self {
        Self { planted, ..Self::default() }
    }

    pub fn next_deadline(&self) -> i64 {
        self.due_ms.unwrap_or(0)
    }

    /// Whether this node has stalled since its last tick.
    pub fn is_overdue(&self, now: Now) -> bool {
        self.due_ms.is_some_and(|due_ms| now.mono_ms - due_ms >= STALL_MS)
    }

    /// Looks for new peers at once.
    pub fn hurry(&mut self, now: Now) {
        self.due_ms = self.due_ms.map(|due_ms| due_ms.min(now.mono_ms));
    }

    /// A broker with symptoms may have lost leaderships.
    pub fn on_partitions_changed(&mut self, now: Now) {
        if !self.observations.is_empty() {
            self.hurry(now);
        }
    }

    /// Call this at [`Health::next_deadline`]. `disk_delays` has the wait of the oldest write in each log directory.
    pub fn tick(
        &mut self,
        monitors: &mut Monitors,
        disk_delays: &[(Uuid, i64)],
        raft: &Quorum,
        world: &World<'_>,
    ) -> Vec<Outcome> {
        let (now, mode) = (world.now, EvacuationMode::of(world.image, world.config));
        let late_ms =
            self.due_ms.filter(|_| !self.planted.ignore_own_stall.is_on()).map_or(0, |due_ms| now.mono_ms - due_ms);
        monitors.on_tick(late_ms, now);
        self.probe_targets(monitors, mode, raft, world);
        let interval_ms = PROBE_MS.max(PROBE_GAP_MS * monitors.measured_count() as i64);
        self.due_ms = Some(now.mono_ms + if monitors.measured_count() == 0 { IDLE_MS } else { interval_ms });
        self.disk_test
            .on_own_delay(self.own_delays(monitors, disk_delays, now).map(|(_, ms)| ms).max().unwrap_or(0), now);
        self.leaderships.on_applied(world.offset);
        self.status.is_fenced =
            is_fenced(world.config.node_id, world) || monitors.answers().any(|(_, answer)| answer.is_sender_fenced);

        let mut outcomes = Vec::new();
        let is_peer_slow = |(target, answer): (Target, &Answer)| {
            matches!(target, Target::Broker(..)) && !answer.disk_delays.is_empty()
        };
        if monitors.answers().any(is_peer_slow) && self.disk_test.start(now) {
            outcomes.push(Outcome::TestDisks);
        }
        let mut observations = self.observe(monitors, world);
        self.repeat_slow_peers(&mut observations, now);
        if !observations.is_empty() || !self.observations.is_empty() {
            outcomes.push(Outcome::Report);
        }
        self.observing_since_ms = (!observations.is_empty()).then(|| self.observing_since_ms.unwrap_or(now.mono_ms));
        self.observations = observations;
        outcomes.extend(self.poll_peers(monitors, mode, world));
        if !self.planted.wait_for_given_up.is_on() {
            let changes = self.given_up.poll(world.config.node_id, &self.peers, world.image);
            outcomes.extend(changes.standings.into_iter().map(|(id, standing)| Outcome::GivenUp(id, standing)));
            outcomes.extend(changes.has_new_desertion.then_some(Outcome::Deserted));
        }
        if mode == EvacuationMode::Act {
            outcomes.extend(self.poll_quorum_leader(monitors, now));
            outcomes.extend(self.poll_clients(world));
        }
        outcomes
    }

    fn probe_targets(&mut self, monitors: &mut Monitors, mode: EvacuationMode, raft: &Quorum, world: &World<'_>) {
        let (config, mut targets) = (world.config, BTreeSet::new());
        if mode != EvacuationMode::Off && world.broker.is_some_and(|broker| broker.state == State::Running) {
            let others = world.image.brokers.values().filter(|b| b.is_active() && b.id != config.node_id);
            let others = others.filter(|broker| broker.endpoint(&config.inter_broker_listener_name).is_some());
            targets.extend(others.map(|broker| Target::Broker(broker.id, broker.epoch)));
        }
        let leader = raft.leader_endpoint().filter(|(id, _)| *id != config.node_id);
        // Fewer than three voters cannot replace their leader.
        let may_fail_over =
            mode == EvacuationMode::Act && raft.voters().len() >= 3 && !has_explicit_quorum_timeout(config);
        // One probe serves for a node that is a broker too.
        let as_broker = |id: NodeId| targets.iter().copied().find(|target| target.node() == id);
        self.quorum_leader =
            leader.as_ref().filter(|_| may_fail_over).map(|(id, _)| as_broker(*id).unwrap_or(Target::Controller(*id)));
        let controller = self.quorum_leader.filter(|target| matches!(target, Target::Controller(_))).zip(leader);
        let controller = controller.map(|(target, (_, at))| {
            let listener = raft.config().listener_name.clone();
            (target, Peer { purpose: Purpose::Probe, listener, host: at.host, port: at.port })
        });
        monitors.measure(&targets, controller, world.now);
    }

    /// A write that waited while this whole node was stalled says nothing about the disk.
    fn own_delays(
        &self,
        monitors: &Monitors,
        disk_delays: &[(Uuid, i64)],
        now: Now,
    ) -> impl Iterator<Item = (Uuid, i64)> {
        let is_late = now.mono_ms - self.due_ms.unwrap_or(now.mono_ms) >= NOTABLE_MS;
        let awake_ms = if is_late { 0 } else { monitors.awake_ms(now) };
        disk_delays.iter().map(move |(directory, ms)| (*directory, awake_ms.min(*ms)))
    }

    fn observe(&self, monitors: &Monitors, world: &World<'_>) -> Vec<Observation> {
        let mut observations = Vec::new();
        for (target, answer) in monitors.answers() {
            let Target::Broker(broker, epoch) = target else { continue };
            let mut observe = |symptom, for_ms| observations.push(Observation { broker, epoch, symptom, for_ms });
            // The silence has to be longer than both this node and the operator allow.
            if let Some(ms) =
                monitors.silent_ms(target, world.now).filter(|ms| *ms >= explicit_session_ms(world.config))
            {
                observe(Symptom::Silent, ms);
                continue;
            }
            if let Some(ms) = monitors.complaint_ms(target, world.now) {
                observe(Symptom::CannotReachReporter, ms);
            }
            for (directory, ms) in &answer.disk_delays {
                match self.disk_test.compare(*ms, world.now) {
                    Comparison::Inconclusive => {}
                    Comparison::BothAreSlow if !self.planted.ignore_own_disk.is_on() => {
                        observe(Symptom::SlowDiskLikeOwn, *ms)
                    }
                    _ => observe(Symptom::SlowDisk(*directory), *ms),
                }
            }
        }
        observations
    }

    /// When all disks are slow, commits delay the heartbeats. A delay shows only during part of each write, so all of them
    /// could miss it, and the operator would get no warning.
    fn repeat_slow_peers(&mut self, observations: &mut Vec<Observation>, now: Now) {
        for observation in observations.extract_if(.., |o| o.symptom == Symptom::SlowDiskLikeOwn) {
            self.slow_peers.insert(observation.broker, (observation, now.mono_ms));
        }
        self.slow_peers.retain(|_, (_, at_ms)| now.mono_ms - *at_ms < REPEAT_MS);
        observations.extend(self.slow_peers.values().map(|(observation, _)| *observation));
    }

    fn poll_peers(&mut self, monitors: &Monitors, mode: EvacuationMode, world: &World<'_>) -> Option<Outcome> {
        let now = world.now;
        self.evacuations.retain(|evacuation| is_registered(evacuation, world) && !evacuation.is_over(now));
        let heard_ms = world.broker?.heard_ms;
        let is_unheard = self.observing_since_ms.is_some_and(|ms| now.mono_ms - ms.max(heard_ms) >= UNHEARD_MS);
        let silent =
            || self.observations.iter().filter(|o| mode == EvacuationMode::Act && o.symptom == Symptom::Silent);
        // A broker whose port refuses connections has stopped, so it cannot have taken over.
        let may_run = |o: &&Observation| !monitors.is_refused(Target::Broker(o.broker, o.epoch));
        // A node without peers has missed nothing in a stall.
        let has_peers = monitors.measured_count() > 0
            || world.image.brokers.values().any(|broker| broker.is_active() && broker.id != world.config.node_id);
        let peers = PeerHealth {
            evacuated: self.evacuations.iter().filter(|e| e.is_held(now)).map(|e| (e.broker, e.scope)).collect(),
            silent: silent().map(|o| o.broker).collect(),
            out_of_touch: silent().filter(|_| is_unheard).filter(may_run).map(|o| o.broker).collect(),
            has_stalled: has_peers && monitors.has_just_stalled(now),
        };
        (peers != self.peers).then(|| {
            self.peers.clone_from(&peers);
            Outcome::Peers(peers)
        })
    }

    fn poll_quorum_leader(&mut self, monitors: &Monitors, now: Now) -> Option<Outcome> {
        let (target, leader) = self.quorum_leader.map(|target| (target, target.node()))?;
        monitors.silent_ms(target, now).filter(|ms| *ms < FAILOVER_MS)?;
        let recent = self.failover.filter(|(_, at_ms)| now.mono_ms - at_ms < FAILOVER_PAUSE_MS);
        let (given_up, _) = *self.failover.insert(recent.unwrap_or((leader, now.mono_ms)));
        (given_up == leader).then_some(Outcome::QuorumLeaderSilent(leader))
    }

    fn poll_clients(&self, world: &World<'_>) -> Option<Outcome> {
        let lost: BTreeSet<PartitionKey> = self.leaderships.own(world.now).collect();
        let is_evacuated = self.peers.evacuated.iter().any(|(broker, _)| *broker == world.config.node_id);
        let is_needed = is_evacuated || !lost.is_empty() || !self.peers.out_of_touch.is_empty();
        (is_needed && !self.planted.keep_clients_waiting.is_on()).then_some(Outcome::ReleaseClients { lost })
    }

    /// Whether the broker is evacuated, silent and leads nothing, so that no client has a use for it.
    pub fn is_deserted(&self, broker: NodeId) -> bool {
        self.given_up.is_deserted(broker)
    }

    /// Whether a peer knows of a successor that leads a partition of the topic in place of this broker.
    pub fn has_lost_leadership(&self, topic_id: Uuid) -> bool {
        self.leaderships.any_own(topic_id)
    }

    /// Whether a peer knows of a successor that leads the partition in place of this broker.
    pub fn is_replaced(&self, key: PartitionKey) -> bool {
        self.leaderships.is_own(key)
    }

    /// Whether this broker may be missing changes of the metadata.
    pub fn is_cut_off(&self, world: &World<'_>) -> bool {
        world.has_lost_controller() || self.peers.may_be_replaced() || self.leaderships.own(world.now).next().is_some()
    }

    /// Returns `None` if this node does not take part.
    pub fn answer(
        &self,
        monitors: &Monitors,
        probe: Probe,
        disk_delays: &[(Uuid, i64)],
        world: &World<'_>,
    ) -> Option<Answer> {
        let complaint = self.observations.iter().find(|o| o.broker == probe.sender && o.symptom == Symptom::Silent);
        (EvacuationMode::of(world.image, world.config) != EvacuationMode::Off).then(|| Answer {
            node: world.config.node_id,
            silent_ms: complaint.map_or(0, |observation| observation.for_ms),
            disk_delays: self
                .own_delays(monitors, disk_delays, world.now)
                .filter(|(_, ms)| *ms >= NOTABLE_MS)
                .collect(),
            lost: self.leaderships.of_sender(probe),
            is_sender_fenced: world.offset > probe.offset && is_fenced(probe.sender, world),
            access_offset: self.access.changed_offset(),
        })
    }

    /// The published metadata up to `offset` have changed an ACL or a credential.
    pub fn on_access_changed(&mut self, offset: Offset) {
        self.access.on_changed(offset);
    }

    /// Returns why this broker may no longer rely on its ACLs and credentials. Call it with each tick.
    pub fn poll_outdated_access(&mut self, monitors: &Monitors, world: &World<'_>) -> Option<&'static str> {
        self.access.poll(monitors, world)
    }

    pub fn on_lost_leaderships(&mut self, lost: Vec<(PartitionKey, Offset)>, now: Now) {
        self.leaderships.on_answer(lost, now);
    }

    pub fn on_disk_tested(&mut self, has_succeeded: bool, now: Now) {
        self.disk_test.on_done(has_succeeded, now);
    }

    /// Returns the report for a heartbeat, or `None` if this node does not take part.
    pub fn report(&self, world: &World<'_>) -> Option<HealthReport> {
        (EvacuationMode::of(world.image, world.config) != EvacuationMode::Off).then(|| HealthReport {
            min_isr: world.config.min_insync_replicas,
            has_explicit_lag_time: has_explicit_lag_time(world.config),
            observations: self.observations.clone(),
            evacuations: self.evacuations.clone(),
        })
    }

    /// Takes the list of a heartbeat response. The next tick acts on it, and is due at once if an evacuation is new.
    pub fn on_evacuations(&mut self, evacuations: Vec<Evacuation>, world: &World<'_>) {
        let mut held = evacuations.iter().filter(|e| e.is_held(world.now) && is_registered(e, world));
        if held.any(|e| !self.peers.evacuated.contains(&(e.broker, e.scope))) {
            self.hurry(world.now);
        }
        self.evacuations = evacuations;
    }

    /// Notes a committed metadata change.
    pub fn on_committed(&mut self, what: &EventKind, offset: Offset, image: &MetadataImage) {
        if let EventKind::PartitionChanged { topic, partition, leader_before, leader, .. } = what
            && leader != leader_before
            && let Some(id) = image.topic_ids.get(topic)
        {
            self.leaderships.on_leader_replaced(PartitionKey::new(*id, *partition), NodeId(*leader_before), offset);
        }
    }

    /// Counts the actions that this node records.
    pub fn on_event(&mut self, what: &EventKind) {
        let status = &mut self.status;
        match what {
            EventKind::Evacuated { hold_ms, leaderships, evictions, .. } => {
                status.evacuations += u64::from(*hold_ms >= 0);
                status.leaders_moved += *leaderships as u64;
                status.isr_evictions += *evictions as u64;
            }
            EventKind::ClientsReleased { connections } => status.connections_closed += *connections as u64,
            EventKind::EvacuationWithheld { .. } => status.evacuations_withheld += 1,
            _ => {}
        }
    }

    pub fn status(&self, world: &World<'_>) -> HealthStatus {
        let distinct = |brokers: &mut dyn Iterator<Item = NodeId>| brokers.collect::<BTreeSet<NodeId>>().len();
        HealthStatus {
            has_lost_controller: world.has_lost_controller(),
            suspected_brokers: distinct(&mut self.observations.iter().map(|observation| observation.broker)),
            evacuated_brokers: distinct(&mut self.peers.evacuated.iter().map(|(broker, _)| *broker)),
            ..self.status
        }
    }
}

fn is_registered(evacuation: &Evacuation, world: &World<'_>) -> bool {
    world.image.brokers.get(&evacuation.broker).is_some_and(|broker| broker.epoch == evacuation.epoch)
}

fn is_fenced(broker: NodeId, world: &World<'_>) -> bool {
    world.image.brokers.get(&broker).is_none_or(|broker| broker.fenced)
}

fn has_explicit_quorum_timeout(config: &NodeConfig) -> bool {
    QUORUM_TIMEOUTS.iter().any(|key| config.properties.contains_key(*key))
}
