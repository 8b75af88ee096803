//! Detects that another broker's process has exited.
//!
//! A process that exits closes its connections and refuses new ones, which peers see within a millisecond. An address
//! may, however, belong to a port forwarder or another program, or be unreachable from here. Each node therefore keeps
//! a connection to every unfenced broker, at an address where that broker has confirmed its id and cluster. A refusal
//! counts only after such a connection has broken.
//!
//! Other modules act on the result: the `controller` component fences the broker, and other nodes briefly hold
//! metadata requests about its partitions (`doubts.rs`). Silence is left to the `health` component.

use std::collections::{BTreeMap, BTreeSet};

use metadata::MetadataImage;
use metadata::config::{NodeConfig, SecurityProtocol};
use metadata::image::{BrokerRegistration, Endpoint};
use protocol::codec::decode_all;
use protocol::enums::{config_resource_type, endpoint_type};
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::{
    ApiVersionsRequest, DescribeClusterRequest, DescribeClusterResponse, DescribeConfigsRequest,
    DescribeConfigsResponse,
};
use protocol::time::Now;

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

/// The requests that a watch sends to a broker's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchQuestion {
    /// Checks the cluster id.
    Cluster,
    /// Checks the node id. Only the broker itself describes its configuration.
    Node,
    /// Probes whether the broker is alive.
    Sign,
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

/// Listener, host and port.
type Place = (String, String, u16);

#[derive(Debug)]
struct Watch {
    /// The registration that is watched.
    epoch: i64,
    places: Vec<Place>,
    /// The index of the current or most recent address.
    at: usize,
    state: PeerState,
    /// When the connection broke, for `Broken` and `Gone`.
    broken_ms: i64,
    /// Failures since the last answer.
    attempts: u32,
    /// The time of the next attempt. It is `i64::MAX` while a request is in flight or none is needed.
    due_ms: i64,
    /// The numbers of probes sent and answered. At most one is in flight.
    signs: (u64, u64),
    is_sign_wanted: bool,
}

/// Invariant: exactly the unfenced brokers of the image have a watch, except this node itself.
#[derive(Default)]
pub(super) struct Watches {
    all: BTreeMap<i32, Watch>,
    /// Brokers that were fenced without a controlled shutdown.
    lost: BTreeMap<i32, Lost>,
    /// Counts changes of any state.
    pub changes: u64,
}

struct Lost {
    /// Until this time, each client's metadata lists the broker once more.
    until_ms: i64,
    told: BTreeSet<ConnId>,
}

impl Watches {
    pub fn next_deadline(&self) -> i64 {
        self.all.values().map(|watch| watch.due_ms).min().unwrap_or(i64::MAX)
    }

    /// Follows the image.
    fn update(&mut self, image: &MetadataImage, config: &NodeConfig, listed_ms: i64, now: Now) {
        let wanted = |id: &i32| image.brokers.get(id).filter(|broker| !broker.fenced && broker.id != config.node_id);
        let lost = &mut self.lost;
        lost.retain(|_, lost| lost.until_ms > now.mono_ms);
        self.all.retain(|id, _| {
            // A broker that has already restarted is briefly fenced too.
            if image.brokers.get(id).is_some_and(|broker| broker.fenced && !broker.in_controlled_shutdown) {
                lost.insert(*id, Lost { until_ms: now.mono_ms + listed_ms, told: BTreeSet::new() });
            }
            wanted(id).is_some()
        });
        for broker in image.brokers.keys().filter_map(wanted) {
            let places = places(broker, config);
            let is_same = |watch: &Watch| watch.epoch == broker.epoch && watch.places == places;
            if !self.all.get(&broker.id).is_some_and(is_same) {
                self.all.insert(broker.id, Watch::new(broker.epoch, places, now));
            }
        }
        self.changes += 1;
    }

    fn get(&mut self, broker: i32, epoch: i64) -> Option<&mut Watch> {
        self.all.get_mut(&broker).filter(|watch| watch.epoch == epoch)
    }

    /// Whether the process of this registration is known to have exited within the last `within_ms`.
    pub fn is_gone(&self, broker: i32, epoch: i64, within_ms: i64, now: Now) -> bool {
        let watch = self.all.get(&broker).filter(|watch| watch.epoch == epoch && watch.state == PeerState::Gone);
        watch.is_some_and(|watch| now.mono_ms - watch.broken_ms < within_ms)
    }

    /// The brokers that may be dead. A broken connection counts for `moment_ms`. A refusal counts for `session_ms`,
    /// because a controller may have to be elected before it can fence the broker.
    pub fn in_doubt(&self, moment_ms: i64, session_ms: i64, now: Now) -> impl Iterator<Item = i32> {
        let is_in_doubt = move |watch: &Watch| match watch.state {
            PeerState::Broken => now.mono_ms - watch.broken_ms < moment_ms,
            PeerState::Gone => now.mono_ms - watch.broken_ms < session_ms,
            PeerState::Answers | PeerState::Unproven => false,
        };
        self.all.iter().filter(move |(_, watch)| is_in_doubt(watch)).map(|(id, _)| *id)
    }

    /// Whether the broker is believed alive but has not yet answered this probe.
    pub fn owes(&self, broker: i32, sign: u64) -> bool {
        self.all.get(&broker).is_some_and(|watch| watch.state == PeerState::Answers && watch.signs.1 < sign)
    }

    /// The broker has sent a request, so a refusal at its address does not mean that it has died.
    pub fn spoke(&mut self, broker: i32, now: Now) {
        let Some(watch) = self.all.get_mut(&broker) else { return };
        if watch.state == PeerState::Gone && now.mono_ms - watch.broken_ms > UNDER_WAY_MS {
            watch.state = PeerState::Unproven;
            watch.attempts = 0;
        }
    }

    /// Whether this client's metadata still lists a fenced broker.
    pub fn lists_once_more(&mut self, broker: i32, client: ConnId, now: Now) -> bool {
        self.lost.get_mut(&broker).is_some_and(|lost| now.mono_ms < lost.until_ms && lost.told.insert(client))
    }

    pub fn check(&self, world: &World<'_>) {
        let watched = world.image.brokers.values().filter(|broker| !broker.fenced && broker.id != world.config.node_id);
        let watches = self.all.iter().map(|(id, watch)| (*id, watch.epoch));
        assert!(
            watches.eq(watched.map(|broker| (broker.id, broker.epoch))),
            "exactly the other unfenced brokers are watched"
        );
    }
}

/// The addresses at which this node can reach a broker, with the inter-broker listener first.
fn places(broker: &BrokerRegistration, config: &NodeConfig) -> Vec<Place> {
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
    let mut endpoints: Vec<_> = broker.endpoints.iter().filter(is_open).collect();
    endpoints.sort_by_key(|endpoint| endpoint.name != config.inter_broker_listener_name);
    endpoints.into_iter().map(|endpoint| (endpoint.name.clone(), endpoint.host.clone(), endpoint.port)).collect()
}

impl Watch {
    fn new(epoch: i64, places: Vec<Place>, now: Now) -> Watch {
        let due_ms = if places.is_empty() { i64::MAX } else { now.mono_ms };
        Watch {
            epoch,
            places,
            at: 0,
            state: PeerState::Unproven,
            broken_ms: i64::MIN,
            attempts: 0,
            due_ms,
            signs: (0, 0),
            is_sign_wanted: false,
        }
    }

    fn peer(&self) -> Option<Peer> {
        let (listener, host, port) = self.places.get(self.at)?.clone();
        Some(Peer { purpose: Purpose::Watch, listener, host, port })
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
                self.at = (self.at + 1) % self.places.len().max(1);
            }
        }
        // The backoff starts only after all addresses have been tried.
        let rounds = self.attempts / u32::try_from(self.places.len()).unwrap_or(1).max(1);
        let wait_ms = if self.at > 0 { 0 } else { RETRY_MIN_MS << rounds.min(10) };
        self.due_ms = now.mono_ms + wait_ms.min(RETRY_MAX_MS);
        false
    }
}

impl Peers {
    /// Updates the watches after broker registrations have changed.
    pub fn watch_brokers(&mut self, world: &World<'_>) {
        // A fenced broker stays listed for as long as Apache Kafka would take to notice its death.
        let listed_ms = world.config.broker_session_timeout_ms;
        self.watches.update(world.image, world.config, listed_ms, world.now);
    }

    pub(super) fn poll_watches(&mut self, now: Now) {
        if self.watches.next_deadline() > now.mono_ms {
            return;
        }
        let due = self.watches.all.iter_mut().filter(|(_, watch)| watch.due_ms <= now.mono_ms);
        let mut asked = Vec::new();
        for (broker, watch) in due {
            watch.due_ms = i64::MAX;
            asked.extend(watch.peer().map(|peer| (*broker, watch.epoch, peer)));
        }
        for (broker, epoch, peer) in asked {
            let question = Question::Watch { broker, epoch, question: WatchQuestion::Cluster };
            let request = DescribeClusterRequest { endpoint_type: endpoint_type::BROKER, ..Default::default() };
            self.outcomes.push(Outcome::Ask(peer, Outgoing::within((0, 1), request), question));
        }
    }

    /// Probes these brokers. Returns those that are expected to answer, each with the number of its probe.
    pub(super) fn ask_for_signs(&mut self, brokers: &BTreeSet<i32>) -> Vec<(i32, u64)> {
        let mut wanted = Vec::new();
        for broker in brokers {
            let Some(watch) = self.watches.all.get_mut(broker).filter(|watch| watch.state == PeerState::Answers) else {
                continue;
            };
            // A probe that is already in flight may have been answered before the client's request arrived.
            watch.is_sign_wanted = true;
            wanted.push((*broker, watch.signs.0 + 1));
            self.ask_for_sign(*broker);
        }
        wanted
    }

    fn ask_for_sign(&mut self, broker: i32) {
        let Some(watch) = self.watches.all.get_mut(&broker) else { return };
        let Some(peer) = watch.peer().filter(|_| watch.is_sign_wanted && watch.signs.0 == watch.signs.1) else {
            return;
        };
        watch.is_sign_wanted = false;
        watch.signs.0 += 1;
        let question = Question::Watch { broker, epoch: watch.epoch, question: WatchQuestion::Sign };
        let request = ApiVersionsRequest {
            client_software_name: "zwirn".into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        self.outcomes.push(Outcome::Ask(peer, Outgoing::within((3, 3), request), question));
    }

    pub(super) fn on_watch_answer(
        &mut self,
        (broker, epoch): (i32, i64),
        question: WatchQuestion,
        (version, body): (i16, &[u8]),
        now: Now,
    ) {
        let is_right = match question {
            WatchQuestion::Cluster => decode_all::<DescribeClusterResponse<'_>>(body, version)
                .is_ok_and(|answer| answer.error_code == 0 && answer.cluster_id == self.cluster_id),
            WatchQuestion::Node => decode_all::<DescribeConfigsResponse<'_>>(body, version)
                .is_ok_and(|answer| answer.results.first().is_some_and(|result| result.error_code == 0)),
            WatchQuestion::Sign => true,
        };
        let Some(watch) = self.watches.get(broker, epoch) else { return };
        let peer = watch.peer().filter(|_| is_right);
        match (peer, question) {
            (None, _) => {
                watch.state = PeerState::Unproven;
                watch.on_failure(Failure::UnsupportedVersion, now);
            }
            (Some(peer), WatchQuestion::Cluster) => {
                let resource = DescribeConfigsResource {
                    resource_type: config_resource_type::BROKER,
                    resource_name: broker.to_string().into(),
                    configuration_keys: Some(vec![NODE_ID.into()]),
                    ..Default::default()
                };
                let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
                let question = Question::Watch { broker, epoch, question: WatchQuestion::Node };
                self.outcomes.push(Outcome::Ask(peer, Outgoing::within((1, 4), request), question));
            }
            (Some(_), WatchQuestion::Node) => {
                watch.state = PeerState::Answers;
                watch.attempts = 0;
                watch.signs.1 = watch.signs.0;
                self.watches.changes += 1;
            }
            (Some(_), WatchQuestion::Sign) => {
                watch.signs.1 = watch.signs.0;
                self.watches.changes += 1;
                self.ask_for_sign(broker);
            }
        }
    }

    /// An idle connection to this address closed.
    pub fn on_watch_lost(&mut self, peer: &Peer, now: Now) {
        for watch in self.watches.all.values_mut() {
            if watch.state == PeerState::Answers && watch.peer().as_ref() == Some(peer) {
                watch.on_broken(now);
                self.watches.changes += 1;
            }
        }
    }

    pub(super) fn on_watch_failure(
        &mut self,
        (broker, epoch): (i32, i64),
        question: WatchQuestion,
        failure: Failure,
        now: Now,
    ) {
        let Some(watch) = self.watches.get(broker, epoch) else { return };
        if question == WatchQuestion::Sign {
            // The lost connection has been handled separately.
            watch.signs.1 = watch.signs.0;
            return;
        }
        let is_gone = watch.on_failure(failure, now);
        self.watches.changes += 1;
        if is_gone {
            tracing::debug!(broker, "the broker's address refuses connections");
            self.outcomes.push(Outcome::Refused(broker));
        }
    }
}
