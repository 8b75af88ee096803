//! A simulated client. It sends one request at a time over one connection, and retries on another
//! node after a failure.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::codec::{Message, Request};
use protocol::error::ErrorCode;
use protocol::header::{decode_response, encode_request};
use protocol::messages::metadata_request::MetadataRequestTopic;
use protocol::messages::{MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::acl_admin::AclAdmin;
use crate::acl_probe::AclProbe;
use crate::bit_flips::FlipReader;
use crate::checkers::{Checker, Checkers};
use crate::config_changer::ConfigChanger;
use crate::consumer::Consumer;
use crate::creator::Creator;
use crate::network::{CLIENT_PORT, INTERNAL_PORT};
use crate::producer::Producer;
use crate::reader::Reader;
use crate::reassigner::Reassigner;
use crate::share::ShareClient;
use crate::tiered::TieredClient;
use crate::transactor::Transactor;
use crate::worker::Worker;

/// The topic of the plain producers, and the input of the transactional loops.
pub const TOPIC: &str = "journal";
/// The topic of the transactional producers.
pub const LEDGER: &str = "ledger";
/// The output of the transactional loops.
pub const OUTPUT: &str = "output";
pub const PARTITIONS: i32 = 2;
const METADATA_VERSION: i16 = 13;

/// After this time the client gives up the request and its connection. Kafka's clients wait for 30
/// s.
const REQUEST_TIMEOUT_MS: i64 = 1_500;
const BACKOFF_MS: i64 = 50;
/// Shorter than the nodes' `connections.max.reauth.ms`.
const SESSION_MS: i64 = 2_000;
/// The correlation id of login requests. Their responses are ignored: if a login fails, so does the
/// next request.
const LOGIN: i32 = 0;

/// An action that a client asks the simulator to perform.
pub enum Action {
    /// Connects to a node's port, and closes the previous connection.
    Dial(i32, u16),
    /// Sends a frame over the current connection, which may still be connecting.
    Send(Vec<u8>),
    Close,
    WakeAt(i64),
    /// Writes a line to the trace.
    Note(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    AnyNode,
    Node(i32),
    Leader(&'static str, i32),
}

/// A role's next request and its destination.
pub struct ClientRequest {
    pub to: To,
    pub key: ApiKey,
    pub frame: Vec<u8>,
    pub timeout_ms: i64,
}

impl ClientRequest {
    pub fn new(to: To, key: ApiKey, frame: Vec<u8>) -> Self {
        ClientRequest { to, key, frame, timeout_ms: REQUEST_TIMEOUT_MS }
    }
}

/// A response, the node that sent it, and the time of its request.
pub struct Reply<'a> {
    pub key: ApiKey,
    pub frame: &'a [u8],
    pub node: i32,
    pub sent_ms: i64,
    pub now: Now,
}

pub enum Role {
    Creator(Creator),
    Reassigner(Reassigner),
    ConfigChanger(ConfigChanger),
    Producer(Producer),
    Consumer(Consumer),
    Transactor(Box<Transactor>),
    Reader(Reader),
    Worker(Box<Worker>),
    AclAdmin(Box<AclAdmin>),
    AclProbe(AclProbe),
    FlipReader(FlipReader),
    Share(Box<ShareClient>),
    Tiered(Box<TieredClient>),
}

impl Role {
    /// The topics for which the role needs metadata.
    fn topics(&self) -> Vec<&'static str> {
        match self {
            Role::Creator(_) | Role::Reassigner(_) | Role::ConfigChanger(_) | Role::AclAdmin(_) | Role::AclProbe(_) => {
                Vec::new()
            }
            Role::Producer(_) | Role::Consumer(_) | Role::FlipReader(_) => vec![TOPIC],
            Role::Transactor(_) => vec![LEDGER],
            Role::Reader(reader) => vec![reader.topic],
            Role::Worker(_) => vec![TOPIC, OUTPUT],
            Role::Share(client) => client.topics(),
            Role::Tiered(client) => client.topics(),
        }
    }

    /// Returns the next request, or the time at which there will be one.
    fn next_request(
        &mut self,
        known: Option<&MetadataCache>,
        now: Now,
        checkers: &mut Checkers,
    ) -> Result<ClientRequest, i64> {
        let metadata_cache = match (&mut *self, known) {
            (Role::Creator(creator), _) => return creator.next_request(now),
            (Role::Reassigner(reassigner), _) => return reassigner.next_request(now),
            (Role::ConfigChanger(changer), _) => return changer.next_request(now),
            (Role::AclAdmin(acl_admin), _) => return acl_admin.next_request(now, &mut checkers.acls),
            (Role::AclProbe(acl_probe), _) => return acl_probe.next_request(now, checkers),
            (role, None) => return Ok(metadata_request(&role.topics())),
            (_, Some(metadata_cache)) => metadata_cache,
        };
        match self {
            Role::Creator(_) | Role::Reassigner(_) | Role::ConfigChanger(_) | Role::AclAdmin(_) | Role::AclProbe(_) => {
                unreachable!("these roles need no metadata")
            }
            Role::Producer(producer) => producer.next_request(metadata_cache, now),
            Role::Consumer(consumer) => Ok(consumer.next_request(metadata_cache)),
            Role::FlipReader(reader) => reader.next_request(metadata_cache, now, checkers),
            Role::Reader(reader) => Ok(reader.next_request(metadata_cache)),
            Role::Transactor(transactor) => transactor.next_request(metadata_cache, now, checkers),
            Role::Worker(worker) => worker.next_request(metadata_cache, now, checkers),
            Role::Tiered(client) => client.next_request(metadata_cache, now),
            Role::Share(client) => client.next_request(metadata_cache, now, checkers),
        }
    }

    fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let (frame, now) = (reply.frame, reply.now);
        match self {
            Role::Creator(creator) => creator.on_response(frame, now),
            Role::Reassigner(reassigner) => reassigner.on_response(frame, now),
            Role::ConfigChanger(changer) => changer.on_response(frame, now),
            Role::Producer(producer) => producer.on_response(reply.key, frame, now, checkers),
            Role::Consumer(consumer) => consumer.on_response(frame, checkers),
            Role::Reader(reader) => reader.on_response(reply, checkers),
            Role::Transactor(transactor) => transactor.on_response(reply, checkers),
            Role::Worker(worker) => worker.on_response(reply, checkers),
            Role::AclAdmin(acl_admin) => acl_admin.on_response(reply.key, frame, now, checkers),
            Role::AclProbe(acl_probe) => acl_probe.on_response(reply, checkers),
            Role::Tiered(client) => client.on_response(reply, checkers),
            Role::Share(client) => client.on_response(reply, checkers),
            Role::FlipReader(_) => {
                checkers.scrub.on_fetched(reply.node, reply.sent_ms, frame, &mut checkers.violations);
                Ok(())
            }
        }
    }

    /// The last request got no response, so its outcome is unknown.
    fn on_lost(&mut self, now: Now) {
        match self {
            Role::Transactor(transactor) => transactor.on_lost(now),
            Role::Worker(worker) => worker.on_lost(now),
            Role::Tiered(client) => client.on_lost(),
            Role::Share(client) => client.on_lost(),
            _ => {}
        }
    }
}

struct InFlight {
    key: ApiKey,
    correlation: i32,
    sent_ms: i64,
    deadline_ms: i64,
}

/// The partitions' leaders as of the last Metadata response.
#[derive(Default)]
pub struct MetadataCache {
    topics: BTreeMap<String, TopicLeaders>,
}

#[derive(Default)]
struct TopicLeaders {
    id: Uuid,
    leaders: BTreeMap<i32, i32>,
}

impl MetadataCache {
    pub fn topic_id(&self, topic: &str) -> Uuid {
        self.topics.get(topic).map_or(Uuid::ZERO, |entry| entry.id)
    }

    pub fn leader(&self, topic: &str, partition: i32) -> Option<i32> {
        self.topics.get(topic)?.leaders.get(&partition).copied()
    }
}

pub struct Client {
    pub role: Role,
    rng: fastrand::Rng,
    metadata_cache: Option<MetadataCache>,
    /// The highest known leader epoch of each partition. A broker with stale metadata reports older
    /// ones.
    epochs: BTreeMap<(Uuid, i32), i32>,
    in_flight: Option<InFlight>,
    connected_to: Option<i32>,
    /// When a client that logs in has to reauthenticate.
    session_end_ms: Option<i64>,
    nodes: i32,
    /// The lower bound for its request timeouts.
    pub timeout_min_ms: i64,
    correlation: i32,
    actions: Vec<Action>,
}

impl Client {
    pub fn new(role: Role, nodes: i32, seed: u64) -> Self {
        Client {
            role,
            rng: fastrand::Rng::with_seed(seed),
            metadata_cache: None,
            epochs: BTreeMap::new(),
            in_flight: None,
            connected_to: None,
            session_end_ms: None,
            nodes,
            timeout_min_ms: 0,
            correlation: 0,
            actions: Vec::new(),
        }
    }

    /// A client that logs in with the nodes' credentials, and so is a super user.
    pub fn super_user(role: Role, nodes: i32, seed: u64) -> Self {
        Client { session_end_ms: Some(0), ..Client::new(role, nodes, seed) }
    }

    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Sends the next request, or fails the one in flight if it has timed out.
    pub fn on_wake(&mut self, now: Now, checkers: &mut Checkers) {
        if let Some(in_flight) = &self.in_flight {
            if now.mono_ms >= in_flight.deadline_ms {
                self.fail(now);
            }
            return;
        }
        checkers.transactions.set_now(now.mono_ms);
        let client_request = match self.role.next_request(self.metadata_cache.as_ref(), now, checkers) {
            Ok(client_request) => client_request,
            Err(at_ms) => return self.actions.push(Action::WakeAt(at_ms)),
        };
        let any_node = self.rng.i32(1..=self.nodes);
        let to = match client_request.to {
            To::AnyNode => Some(self.connected_to.unwrap_or(any_node)),
            To::Node(node) => Some(node),
            To::Leader(topic, partition) => self.metadata_cache.as_ref().and_then(|d| d.leader(topic, partition)),
        };
        let Some(to) = to else {
            self.fail(now);
            return;
        };
        if self.connected_to != Some(to) || self.session_end_ms.is_some_and(|end_ms| now.mono_ms >= end_ms) {
            self.dial(to, now);
        }
        self.correlation += 1;
        let mut frame = client_request.frame;
        // The correlation id follows the length, the API key and the version.
        frame[8..12].copy_from_slice(&self.correlation.to_be_bytes());
        let deadline_ms = now.mono_ms + client_request.timeout_ms.max(self.timeout_min_ms);
        let (key, correlation) = (client_request.key, self.correlation);
        self.in_flight = Some(InFlight { key, correlation, sent_ms: now.mono_ms, deadline_ms });
        self.actions.push(Action::Send(frame));
        self.actions.push(Action::WakeAt(deadline_ms));
    }

    fn dial(&mut self, node: i32, now: Now) {
        self.connected_to = Some(node);
        let Some(end_ms) = &mut self.session_end_ms else { return self.actions.push(Action::Dial(node, CLIENT_PORT)) };
        *end_ms = now.mono_ms + SESSION_MS;
        self.actions.push(Action::Dial(node, INTERNAL_PORT));
        let handshake = SaslHandshakeRequest { mechanism: "PLAIN".into() };
        self.actions.push(Action::Send(frame(ApiKey::SaslHandshake, 1, &handshake)));
        let login = SaslAuthenticateRequest { auth_bytes: b"\0n\0p".into(), ..Default::default() };
        self.actions.push(Action::Send(frame(ApiKey::SaslAuthenticate, 1, &login)));
    }

    pub fn on_frame(&mut self, frame: &[u8], now: Now, checkers: &mut Checkers) {
        let correlation = frame.first_chunk().map_or(-1, |bytes| i32::from_be_bytes(*bytes));
        if correlation == LOGIN {
            return;
        }
        let Some(in_flight) = self.in_flight.take() else { return };
        if correlation != in_flight.correlation {
            checkers.violation(
                Checker::Protocol,
                format!("a response has correlation id {correlation}, expected {}", in_flight.correlation),
            );
        }
        checkers.transactions.set_now(now.mono_ms);
        let node = self.connected_to.unwrap_or(0);
        let reply = Reply { key: in_flight.key, frame, node, sent_ms: in_flight.sent_ms, now };
        let result = match in_flight.key {
            ApiKey::Metadata => self.on_metadata(frame),
            _ => self.role.on_response(&reply, checkers),
        };
        checkers.collect();
        match result {
            Ok(()) => self.actions.push(Action::WakeAt(now.mono_ms)),
            Err(reason) => {
                let of = self.connected_to.unwrap_or(0);
                self.actions.push(Action::Note(format!("node {of} returned {reason}")));
                // The leader has probably changed, or is about to.
                self.metadata_cache = None;
                self.actions.push(Action::WakeAt(now.mono_ms + self.rng.i64(1..BACKOFF_MS)));
            }
        }
    }

    pub fn on_closed(&mut self, now: Now) {
        self.connected_to = None;
        self.metadata_cache = None;
        if self.in_flight.take().is_some_and(|in_flight| in_flight.key != ApiKey::Metadata) {
            self.role.on_lost(now);
        }
        self.actions.push(Action::WakeAt(now.mono_ms + self.rng.i64(1..BACKOFF_MS)));
    }

    fn fail(&mut self, now: Now) {
        self.actions.push(Action::Close);
        self.on_closed(now);
    }

    fn on_metadata(&mut self, frame: &[u8]) -> Result<(), String> {
        let (_, response) =
            decode_response::<MetadataRequest<'_>>(frame, METADATA_VERSION).map_err(|e| e.to_string())?;
        let mut metadata_cache = MetadataCache::default();
        for topic in &response.topics {
            accept(topic.error_code)?;
            let mut entry = TopicLeaders { id: topic.topic_id, leaders: BTreeMap::new() };
            for partition in topic.partitions.iter().filter(|partition| partition.leader_id >= 0) {
                let known = self.epochs.entry((topic.topic_id, partition.partition_index)).or_default();
                if partition.leader_epoch >= *known {
                    *known = partition.leader_epoch;
                    entry.leaders.insert(partition.partition_index, partition.leader_id);
                }
            }
            let name = topic.name.as_deref().unwrap_or_default();
            metadata_cache.topics.insert(name.to_owned(), entry);
        }
        self.metadata_cache = Some(metadata_cache);
        Ok(())
    }
}

pub fn accept(code: i16) -> Result<(), String> {
    match ErrorCode::from_i16(code) {
        ErrorCode::None => Ok(()),
        error => Err(error.to_string()),
    }
}

pub fn frame<M: Message>(key: ApiKey, version: i16, message: &M) -> Vec<u8> {
    encode_request(key, version, LOGIN, Some("simulated"), message).expect("our own requests can be encoded")
}

pub fn decoded<'a, R: Request>(frame: &'a [u8], version: i16) -> Result<R::Response<'a>, String> {
    decode_response::<R>(frame, version).map(|(_, response)| response).map_err(|error| error.to_string())
}

fn metadata_request(topics: &[&'static str]) -> ClientRequest {
    let topic = |name: &&'static str| MetadataRequestTopic { name: Some((*name).into()), ..Default::default() };
    let topics = Some(topics.iter().map(topic).collect());
    let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    ClientRequest::new(To::AnyNode, ApiKey::Metadata, frame(ApiKey::Metadata, METADATA_VERSION, &request))
}
