//! Keeps one monitor for each peer. Its link and its probes show whether the peer's process has exited, whether a leader is
//! alive right now (`doubts.rs`), and whether the peer is silent (`silence.rs`).
//!
//! A process that exits closes its connections and refuses new ones, which peers see within a millisecond. An address
//! may, however, belong to a port forwarder or another program, or be unreachable from here. Each node therefore keeps
//! a connection to every unfenced broker, at an address where that broker has confirmed its id and cluster. A refusal
//! counts only after such a connection has broken.
//!
//! Silence is measured on the inter-broker listener, which replication uses. A broker that has identified itself only at another
//! address therefore has a second link.

use std::collections::{BTreeMap, BTreeSet};

use metadata::config::SecurityProtocol;
use metadata::image::{BrokerRegistration, Endpoint};
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::enums::{config_resource_type, endpoint_type};
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::{
    DescribeClusterRequest, DescribeClusterResponse, DescribeConfigsRequest, DescribeConfigsResponse,
};
use protocol::time::Now;

use super::probe::{Answer, Probe};
use super::silence::{Jitter, Silence};
use super::{Outcome, Peers, Question};
use crate::effect::ConnId;
use crate::links::{Failure, Outgoing, Peer, Purpose};
use crate::world::World;

/// A dying process may still accept a few connections from its backlog, while a busy one answers eventually.
const ATTEMPTS_MAX: u32 = 20;
/// The backoff between rounds of attempts to reach a broker doubles within these bounds.
const RETRY_MIN_MS: i64 = 100;
const RETRY_MAX_MS: i64 = 60_000;
/// A heartbeat that was in flight when the process died is handled within this time after the connection broke.
const UNDER_WAY_MS: i64 = 100;
const NODE_ID: &str = "node.id";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// A broker with the epoch of its registration.
    Broker(NodeId, i64),
    /// The controller listener of the quorum's leader.
    Controller(NodeId),
}

impl Target {
    pub fn node(self) -> NodeId {
        let (Target::Broker(id, _) | Target::Controller(id)) = self;
        id
    }
}

/// The requests that identify the broker at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdentityCheck {
    /// Checks the cluster id.
    Cluster,
    /// Checks the node id. Only the broker itself describes its configuration.
    Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerState {
    /// The broker has not been identified at any address, or its address refuses although it is alive. Refusals mean
    /// nothing.
    Unproven,
    /// The broker has identified itself, and the connection is open.
    Answers,
    /// That connection broke, and the next attempt will decide.
    Broken,
    /// That connection broke, and the next one was refused.
    Gone,
}

struct Path {
    peer: Peer,
    is_probe_wanted: bool,
    /// The number of the probe in flight.
    in_flight: Option<u64>,
    /// The number of the last probe that was answered.
    answered: u64,
}

pub(super) struct Monitor {
    paths: Vec<Path>,
    /// The path on which the broker has identified itself, or is asked to.
    at: usize,
    state: PeerState,
    /// When the connection broke, for `Broken` and `Gone`.
    broken_ms: i64,
    /// Failures since the last answer.
    attempts: u32,
    /// The time of the next identity check. It is `i64::MAX` while a request is in flight or none is needed.
    due_ms: i64,
    /// The measurements on the first path, while the `health` component wants them.
    pub silence: Option<Silence>,
}

/// Invariant: the brokers that have a monitor are exactly the unfenced ones of the image, except this node itself.
#[derive(Default)]
pub(crate) struct Monitors {
    pub(super) all: BTreeMap<Target, Monitor>,
    /// This node's own delays.
    pub(super) lateness: Jitter,
    /// The end of this node's last stall.
    pub(super) stalled_ms: Option<i64>,
    /// Probes are numbered across all paths, so that a late answer never counts for a new monitor.
    probes_sent: u64,
    /// Brokers that were fenced without a controlled shutdown.
    lost: BTreeMap<NodeId, Lost>,
    /// Counts changes of any state.
    pub(super) changes: u64,
}

struct Lost {
    /// Until this time, each client's metadata lists the broker once more.
    until_ms: i64,
    told: BTreeSet<ConnId>,
}

impl Monitors {
    pub fn next_deadline(&self) -> i64 {
        self.all.values().map(|monitor| monitor.due_ms).min().unwrap_or(i64::MAX)
    }

    /// Follows the brokers' registrations.
    pub fn update(&mut self, world: &World<'_>) {
        let (image, now) = (world.image, world.now);
        self.lost.retain(|_, lost| lost.until_ms > now.mono_ms);
        let mut known: BTreeMap<_, _> =
            self.all.extract_if(.., |target, _| matches!(target, Target::Broker(..))).collect();
        for id in known.keys().map(|target| target.node()) {
            // A broker that has already restarted is briefly fenced too.
            if image.brokers.get(&id).is_some_and(|broker| broker.fenced && !broker.in_controlled_shutdown) {
                // It stays listed for as long as Apache Kafka would take to notice its death.
                let until_ms = now.mono_ms + world.config.broker_session_timeout_ms;
                self.lost.insert(id, Lost { until_ms, told: BTreeSet::new() });
            }
        }
        for broker in image.brokers.values().filter(|broker| !broker.fenced && broker.id != world.config.node_id) {
            let (target, peers) = (Target::Broker(broker.id, broker.epoch), addresses(broker, world));
            let same = known.remove(&target).filter(|monitor| monitor.paths.iter().map(|path| &path.peer).eq(&peers));
            self.all.insert(target, same.unwrap_or_else(|| Monitor::new(peers, now.mono_ms)));
        }
        self.changes += 1;
    }

    /// Measures the silence of exactly these peers, and probes those that are due.
    pub fn measure(&mut self, brokers: &BTreeSet<Target>, controller: Option<(Target, Peer)>, now: Now) {
        self.all.retain(|target, monitor| {
            matches!(target, Target::Broker(..))
                || controller.as_ref().is_some_and(|(wanted, peer)| wanted == target && monitor.peer() == Some(peer))
        });
        if let Some((target, peer)) = controller {
            // The quorum's own links notice a controller's refusals, so it needs no identity check.
            self.all.entry(target).or_insert_with(|| Monitor::new(vec![peer], i64::MAX));
        }
        for (target, monitor) in &mut self.all {
            let is_measured = matches!(target, Target::Controller(_)) || brokers.contains(target);
            monitor.silence = is_measured.then(|| monitor.silence.take().unwrap_or_default());
            if let (Some(silence), Some(path)) = (&monitor.silence, monitor.paths.first_mut()) {
                path.is_probe_wanted |= path.in_flight.is_none() && silence.is_probe_due(now);
            }
        }
    }

    /// Probes those of the brokers that are believed alive. Returns each with the lowest number that its probe can have.
    pub(super) fn probe(&mut self, brokers: &BTreeSet<NodeId>) -> Vec<(Target, u64)> {
        let mut probes = Vec::new();
        for (target, monitor) in &mut self.all {
            if monitor.state == PeerState::Answers && brokers.contains(&target.node()) {
                // A probe that is already in flight may have been answered before the client's request arrived.
                monitor.paths[monitor.at].is_probe_wanted = true;
                probes.push((*target, self.probes_sent + 1));
            }
        }
        probes
    }

    /// Whether the process of this registration is known to have exited within the last `within_ms`.
    pub fn is_gone(&self, broker: NodeId, epoch: i64, within_ms: i64, now: Now) -> bool {
        let monitor = self.all.get(&Target::Broker(broker, epoch)).filter(|monitor| monitor.state == PeerState::Gone);
        monitor.is_some_and(|monitor| now.mono_ms - monitor.broken_ms < within_ms)
    }

    /// The brokers that may be dead. A broken connection counts for `moment_ms`. A refusal counts for `session_ms`,
    /// because a controller may have to be elected before it can fence the broker.
    pub fn in_doubt(&self, moment_ms: i64, session_ms: i64, now: Now) -> impl Iterator<Item = NodeId> {
        let is_in_doubt = move |monitor: &Monitor| match monitor.state {
            PeerState::Broken => now.mono_ms - monitor.broken_ms < moment_ms,
            PeerState::Gone => now.mono_ms - monitor.broken_ms < session_ms,
            PeerState::Answers | PeerState::Unproven => false,
        };
        self.all.iter().filter(move |(_, monitor)| is_in_doubt(monitor)).map(|(target, _)| target.node())
    }

    /// Whether the broker is believed alive but has not yet answered this probe or a later one.
    pub fn awaits_answer(&self, target: Target, probe: u64) -> bool {
        self.all.get(&target).is_some_and(|m| m.state == PeerState::Answers && m.paths[m.at].answered < probe)
    }

    /// The broker has sent a request, so a refusal at its address does not mean that it has died.
    pub fn on_request_from(&mut self, broker: NodeId, now: Now) {
        let Some((_, monitor)) = self.all.iter_mut().find(|(target, _)| target.node() == broker) else { return };
        if monitor.state == PeerState::Gone && now.mono_ms - monitor.broken_ms > UNDER_WAY_MS {
            monitor.state = PeerState::Unproven;
            monitor.attempts = 0;
        }
    }

    /// Whether this client's metadata still lists a fenced broker.
    pub fn lists_once_more(&mut self, broker: NodeId, client: ConnId, now: Now) -> bool {
        self.lost.get_mut(&broker).is_some_and(|lost| now.mono_ms < lost.until_ms && lost.told.insert(client))
    }

    pub fn check(&self, world: &World<'_>) {
        let others = world.image.brokers.values().filter(|broker| !broker.fenced && broker.id != world.config.node_id);
        let targets = self.all.keys().copied().filter(|target| matches!(target, Target::Broker(..)));
        assert!(targets.eq(others.map(|b| Target::Broker(b.id, b.epoch))), "the other unfenced brokers have monitors");
    }
}

/// The addresses at which this node can reach a broker, with the inter-broker listener first.
fn addresses(broker: &BrokerRegistration, world: &World<'_>) -> Vec<Peer> {
    let config = world.config;
    let is_for_replication = |e: &Endpoint| world.broker.is_some() && e.name == config.inter_broker_listener_name;
    let is_open = |e: &&Endpoint| {
        let needs = SecurityProtocol::from_number(e.security_protocol);
        // A controller has no settings for brokers' listeners, but its own settings for a listener of that name may
        // work.
        needs.is_some_and(|needs| {
            let has_login = || config.sasl.logins.get(&e.name).is_some_and(|login| !login.is_nobody());
            (!needs.has_login() || has_login())
                && (!needs.has_tls() || config.protocols.get(&e.name).is_some_and(|protocol| protocol.has_tls()))
        })
    };
    let mut endpoints: Vec<_> = broker.endpoints.iter().filter(|e| is_for_replication(e) || is_open(e)).collect();
    endpoints.sort_by_key(|endpoint| endpoint.name != config.inter_broker_listener_name);
    let peer =
        |e: &Endpoint| Peer { purpose: Purpose::Probe, listener: e.name.clone(), host: e.host.clone(), port: e.port };
    endpoints.into_iter().map(peer).collect()
}

impl Monitor {
    fn new(peers: Vec<Peer>, due_ms: i64) -> Monitor {
        let path = |peer| Path { peer, is_probe_wanted: false, in_flight: None, answered: 0 };
        let paths = peers.into_iter().map(path).collect();
        Monitor { paths, at: 0, state: PeerState::Unproven, broken_ms: i64::MIN, attempts: 0, due_ms, silence: None }
    }

    fn peer(&self) -> Option<&Peer> {
        self.paths.get(self.at).map(|path| &path.peer)
    }

    /// Returns the index of the probe's path.
    fn end_probe(&mut self, number: u64) -> Option<usize> {
        self.paths.iter_mut().position(|path| path.in_flight.take_if(|sent| *sent == number).is_some())
    }

    fn on_broken(&mut self, now: Now) {
        self.state = PeerState::Broken;
        self.broken_ms = now.mono_ms;
        self.attempts = 0;
        self.due_ms = now.mono_ms;
    }

    /// Returns whether this failure proves that the broker's process has exited.
    fn on_failure(&mut self, failure: Failure, now: Now) -> bool {
        self.attempts += 1;
        match (self.state, failure) {
            (PeerState::Broken, Failure::Refused) => {
                self.state = PeerState::Gone;
                self.attempts = 0;
                self.due_ms = now.mono_ms + RETRY_MIN_MS;
                return true;
            }
            (PeerState::Broken, Failure::Disconnected) if self.attempts < ATTEMPTS_MAX => {
                self.due_ms = now.mono_ms + i64::from(self.attempts) * 2;
                return false;
            }
            (PeerState::Gone, Failure::Refused) => {}
            _ => {
                self.state = PeerState::Unproven;
                self.at = (self.at + 1) % self.paths.len().max(1);
            }
        }
        // The backoff starts only after all addresses have been tried.
        let rounds = self.attempts / u32::try_from(self.paths.len()).unwrap_or(1).max(1);
        let wait_ms = if self.at > 0 { 0 } else { RETRY_MIN_MS << rounds.min(10) };
        self.due_ms = now.mono_ms + wait_ms.min(RETRY_MAX_MS);
        false
    }
}

impl Peers {
    /// A probe leaves before an identity check, which the peer may delay like a client's request.
    pub(super) fn poll_monitors(&mut self, world: &World<'_>) {
        for (&target, monitor) in &mut self.monitors.all {
            for (index, path) in monitor.paths.iter_mut().enumerate() {
                if path.in_flight.is_some() || !std::mem::take(&mut path.is_probe_wanted) {
                    continue;
                }
                self.monitors.probes_sent += 1;
                let number = *path.in_flight.insert(self.monitors.probes_sent);
                let probe = monitor.silence.as_mut().filter(|_| index == 0).map(|silence| {
                    silence.on_probe_sent(world.now);
                    Probe { sender: world.config.node_id, offset: world.offset }
                });
                self.outcomes.push(Outcome::Ask(
                    path.peer.clone(),
                    Probe::request(probe),
                    Question::Probe(target, number),
                ));
            }
            if monitor.due_ms <= world.now.mono_ms {
                monitor.due_ms = i64::MAX;
                let Some(peer) = monitor.peer().cloned() else { continue };
                let request = DescribeClusterRequest { endpoint_type: endpoint_type::BROKER, ..Default::default() };
                let question = Question::Identity(target, IdentityCheck::Cluster);
                self.outcomes.push(Outcome::Ask(peer, Outgoing::within((0, 1), request), question));
            }
        }
    }

    pub(super) fn on_probe_answer(&mut self, target: Target, number: u64, (version, body): (i16, &[u8]), now: Now) {
        let Some(monitor) = self.monitors.all.get_mut(&target) else { return };
        let Some(index) = monitor.end_probe(number) else { return };
        monitor.paths[index].answered = number;
        let Some(silence) = monitor.silence.as_ref().filter(|_| index == 0) else { return };
        // The path works again, so the identity check need not wait for its backoff.
        if silence.has_failed() && monitor.state == PeerState::Unproven && monitor.due_ms != i64::MAX {
            (monitor.at, monitor.due_ms) = (0, now.mono_ms);
        }
        let mut answer = Answer::decode(version, body).filter(|answer| answer.node == target.node());
        if let Some(answer) = answer.as_mut().filter(|answer| !answer.lost.is_empty()) {
            self.outcomes.push(Outcome::LostLeaderships(std::mem::take(&mut answer.lost)));
        }
        self.monitors.record_answer(target, answer, now);
    }

    pub(super) fn on_probe_failure(&mut self, target: Target, number: u64, failure: Failure, now: Now) {
        let Some(monitor) = self.monitors.all.get_mut(&target) else { return };
        let Some(index) = monitor.end_probe(number) else { return };
        if let (0, Some(silence)) = (index, &mut monitor.silence) {
            silence.on_failure(failure, now);
        }
        // A link that closes during a reauthentication reports no loss.
        if index == monitor.at && monitor.state == PeerState::Answers {
            monitor.on_broken(now);
            self.monitors.changes += 1;
        }
    }

    pub(super) fn on_identity_answer(
        &mut self,
        target: Target,
        check: IdentityCheck,
        (version, body): (i16, &[u8]),
        now: Now,
    ) {
        let is_right = match check {
            IdentityCheck::Cluster => decode_all::<DescribeClusterResponse<'_>>(body, version)
                .is_ok_and(|answer| answer.error_code == 0 && answer.cluster_id == self.cluster_id),
            IdentityCheck::Node => decode_all::<DescribeConfigsResponse<'_>>(body, version)
                .is_ok_and(|answer| answer.results.first().is_some_and(|result| result.error_code == 0)),
        };
        let Some(monitor) = self.monitors.all.get_mut(&target) else { return };
        match (monitor.peer().filter(|_| is_right).cloned(), check) {
            (None, _) => self.on_identity_failure(target, Failure::UnsupportedVersion, now),
            (Some(peer), IdentityCheck::Cluster) => {
                let resource = DescribeConfigsResource {
                    resource_type: config_resource_type::BROKER,
                    resource_name: target.node().to_string().into(),
                    configuration_keys: Some(vec![NODE_ID.into()]),
                    ..Default::default()
                };
                let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
                let question = Question::Identity(target, IdentityCheck::Node);
                self.outcomes.push(Outcome::Ask(peer, Outgoing::within((1, 4), request), question));
            }
            (Some(_), IdentityCheck::Node) => {
                (monitor.state, monitor.attempts) = (PeerState::Answers, 0);
                self.monitors.changes += 1;
            }
        }
    }

    pub(super) fn on_identity_failure(&mut self, target: Target, failure: Failure, now: Now) {
        self.monitors.changes += 1;
        if self.monitors.all.get_mut(&target).is_some_and(|monitor| monitor.on_failure(failure, now)) {
            tracing::debug!(broker = target.node().0, "the broker's address refuses connections");
            self.outcomes.push(Outcome::Refused(target.node()));
        }
    }

    /// An established connection to this address has closed.
    pub fn on_link_lost(&mut self, peer: &Peer, now: Now) {
        for monitor in self.monitors.all.values_mut() {
            if monitor.state == PeerState::Answers && monitor.peer() == Some(peer) {
                monitor.on_broken(now);
                self.monitors.changes += 1;
            }
        }
    }
}
