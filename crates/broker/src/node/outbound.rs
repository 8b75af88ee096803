//! The node's own requests: where each one goes, and which component gets its response or failure.
//!
//! The node may itself be the controller, coordinator or leader that it asks. It then encodes and dispatches the request like any
//! other, so that there is one path.
//!
//! No request waits for a peer that the cluster has given up. [`Node::stop_waiting_for`] fails those to an evacuated or fenced broker,
//! and a change of the quorum's leader fails those to the controller. Each owner then looks for the new leader, as after any failure.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::image::Endpoint;
use protocol::api::ApiKey;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::header::{decode_response_header, encode_request};
use protocol::messages::{CreateTopicsRequest, CreateTopicsResponse, EnvelopeResponse};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader, Uuid};
use protocol::{NodeId, PartitionKey};
use raft::RequestToken;
use storage::Payload;

use super::Node;
use crate::apis::waits_for_brokers;
use crate::auto_topic_creation::{Creation, Creator};
use crate::coordinators::CoordinatorOp;
use crate::effect::ListenerKind;
use crate::forwarding::Forward;
use crate::gateway::{Client, Destination, Head, LocalId, Reply};
use crate::health::Standing;
use crate::links::{Failure, Outgoing, Peer, Purpose};
use crate::mirrors::ResponseSlot;
use crate::replicas::parse_repair_response;
use crate::{peers, registration, remote_logs, replicas};

/// A shorter heartbeat interval does not make a busy controller faster.
const HEARTBEAT_TIMEOUT_MIN_MS: i64 = 1_000;

/// The purpose of a request that is under way.
#[derive(Default)]
pub(super) enum Pending {
    Quorum {
        token: RequestToken,
        key: ApiKey,
    },
    Controller(ControllerRequest),
    Coordinators(CoordinatorOp),
    /// Nothing needs the response.
    #[default]
    Ignored,
    /// A follower's fetch from a leader.
    Fetch(replicas::FetcherId),
    /// A replica that is out of range asks where its leader's log starts or ends.
    Offsets(replicas::OffsetQuery),
    Probe(Box<replicas::Probe>),
    RepairFetch(replicas::RepairId),
    Digest,
    /// A share partition waits with the operation that has this id, for this partition of the dead-letter topic.
    DeadLetters(u64, PartitionKey),
    RemoteLogs(remote_logs::Request),
    Mirrors(ResponseSlot),
    Peer(peers::Question),
    /// `/can-stop` asks whether this broker answers.
    StopCheck(NodeId),
    /// `/can-stop` asks whether this broker reaches the remote store.
    StoreCheck(NodeId),
}

impl Pending {
    /// Probes measure the peer, and a follower's fetches move with the metadata.
    fn delays_its_owner(&self) -> bool {
        !matches!(self, Pending::Ignored | Pending::Peer(_) | Pending::Fetch(_))
    }
}

/// The purpose of a request to the active controller.
pub(super) enum ControllerRequest {
    Registration(registration::Request),
    /// It changes the ISRs of these partitions, each at its partition epoch.
    AlterPartition(Vec<(PartitionKey, i32)>),
    AllocateProducerIds,
    /// It creates topics that clients or this node need.
    AutoCreate {
        creation: AutoCreation,
        is_enveloped: bool,
    },
    /// It assigns each of these replicas to its directory.
    AssignDirectories(Vec<(PartitionKey, Uuid)>),
    /// `/can-stop` needs to know which voters have caught up.
    DescribeQuorum,
    /// It shows whether this broker's metadata are current.
    MetadataBarrier,
    /// It removes a deleted user's delegation token. The gateway repeats it until the token is gone.
    RevokeToken,
    Forward(Box<Forward>),
    Mirrors(ResponseSlot),
}

/// The node's requests to itself.
#[derive(Default)]
pub(super) struct Loopback {
    next: u64,
    pending: BTreeMap<LocalId, (Pending, ApiKey, i16)>,
    failed: Vec<Pending>,
}

impl Loopback {
    /// This node is no longer the active controller. Its requests to itself may or may not have taken effect.
    pub fn fail_controller_requests(&mut self) {
        let taken = self.pending.extract_if(.., |_, (pending, ..)| matches!(pending, Pending::Controller(_)));
        self.failed.extend(taken.map(|(_, (pending, ..))| pending));
    }
}

impl Node {
    /// The request may fail before this returns.
    pub(super) fn send_to_controller(&mut self, purpose: ControllerRequest, request: Outgoing, now: Now) {
        // A late heartbeat is useless. The next one may find another connection or another controller.
        let timeout_ms = match request.key {
            ApiKey::BrokerHeartbeat => self.config.broker_heartbeat_interval_ms.max(HEARTBEAT_TIMEOUT_MIN_MS),
            _ => self.config.controller_socket_timeout_ms,
        };
        let is_large = request.key == ApiKey::Envelope || matches!(purpose, ControllerRequest::Mirrors(_));
        let link = if is_large { Purpose::Forwarding } else { Purpose::Control };
        if self.controller.is_active() {
            self.send_to_self(Pending::Controller(purpose), request, now);
        } else if let Some(peer) = self.controller_peer(link) {
            self.links.get_mut().request(
                &peer,
                request,
                (Pending::Controller(purpose), timeout_ms),
                now,
                self.effects.get_mut(),
            );
        } else {
            self.on_controller_failure(purpose, Failure::Disconnected, now);
        }
    }

    pub(super) fn send_forward(&mut self, forward: Box<Forward>, now: Now) {
        let (to, charge) = (forward.reply, forward.charge);
        let purpose = if waits_for_brokers(to.key) { Purpose::Access } else { Purpose::Forwarding };
        if to.to.conn().is_some_and(|conn| !self.gateway.is_open(conn)) {
            self.forwarder.end(*forward, Reply::Nothing);
        } else if forward.deadline_ms <= now.mono_ms {
            self.forwarder.refuse(*forward, ErrorCode::RequestTimedOut);
        } else if self.controller.is_active() {
            let (request, client) = (forward.request(), forward.client.clone());
            let pending = Pending::Controller(ControllerRequest::Forward(forward));
            if let Err(error) = self.dispatch_own(pending, Some(&client), Payload::from(&request), now) {
                self.forwarder.release(charge);
                self.finish(to, Err(error));
            }
        } else if let Some(peer) = self.controller_peer(purpose) {
            // A timeout closes the link and repeats all clients' requests on it, so it does not depend on this one's deadline.
            let (envelope, timeout_ms) = (Outgoing::new(forward.envelope()), crate::forwarding::TIMEOUT_MS);
            let pending = Pending::Controller(ControllerRequest::Forward(forward));
            self.links.get_mut().request(&peer, envelope, (pending, timeout_ms), now, self.effects.get_mut());
        } else {
            self.forwarder.retry_later(forward, now);
        }
    }

    /// Returns `None` while no leader is known, and while this node leads the quorum but is not active yet.
    fn controller_peer(&self, purpose: Purpose) -> Option<Peer> {
        let (leader, endpoint) = self.quorum.raft().leader_endpoint()?;
        let (listener, host) = (self.quorum.raft().config().listener_name.clone(), endpoint.host);
        (leader != self.config.node_id).then_some(Peer { purpose, listener, host, port: endpoint.port })
    }

    pub(super) fn send_to_broker(&mut self, broker: NodeId, op: CoordinatorOp, request: Outgoing, now: Now) {
        let purpose = match op {
            CoordinatorOp::ShareState(_) => Purpose::ShareState,
            CoordinatorOp::Verify(_) | CoordinatorOp::Predecessor { .. } => Purpose::Verification,
            CoordinatorOp::EndOffsets | CoordinatorOp::ShareEndOffsets(_) | CoordinatorOp::ShareStart(_) => {
                Purpose::EndOffsets
            }
            _ => Purpose::Transactions,
        };
        self.ask_broker(broker, purpose, request, (Pending::Coordinators(op), self.config.request_timeout_ms), now);
    }

    /// `pending` comes with the request's timeout.
    pub(super) fn ask_broker(
        &mut self,
        broker: NodeId,
        purpose: Purpose,
        request: Outgoing,
        pending: (Pending, i64),
        now: Now,
    ) {
        if broker == self.config.node_id {
            return self.send_to_self(pending.0, request, now);
        }
        let Some(endpoint) = self.endpoint_of(broker) else {
            return self.on_request_failed(pending.0, Failure::Disconnected, now);
        };
        let peer = Peer { purpose, listener: endpoint.name.clone(), host: endpoint.host.clone(), port: endpoint.port };
        self.links.get_mut().request(&peer, request, pending, now, self.effects.get_mut());
    }

    fn endpoint_of(&self, broker: NodeId) -> Option<&Endpoint> {
        self.image.brokers.get(&broker)?.endpoint(&self.config.inter_broker_listener_name)
    }

    /// DIFFERS: Kafka's requests to a frozen broker, such as transaction markers, wait for `request.timeout.ms`. Zwirn's end when that
    /// broker is evacuated or fenced.
    pub(super) fn stop_waiting_for(&mut self, broker: NodeId, standing: Standing) {
        let Some(endpoint) = self.endpoint_of(broker).cloned() else { return };
        let (links, image) = (self.links.get_mut(), &self.image);
        let Standing::Replaced { is_silent } = standing else {
            return links
                .close_if(|peer| peer.is_at(&endpoint) && peer.purpose != Purpose::Probe, self.effects.get_mut());
        };
        let has_moved =
            |key: PartitionKey| image.partition(key.topic_id, key.partition).is_none_or(|p| p.leader != broker);
        links.abandon(|peer, pending| {
            peer.is_at(&endpoint)
                && match pending {
                    // These writes have no producer id, so a second attempt can store their records twice. A replaced leader that runs
                    // finds out whether its successor has them (rule 19).
                    Pending::DeadLetters(_, key) | Pending::RemoteLogs(remote_logs::Request::Produce(key)) => {
                        is_silent && has_moved(*key)
                    }
                    _ => pending.delays_its_owner(),
                }
        });
    }

    /// Returns the APIs of the requests for which a component waits at this broker.
    pub fn requests_waiting_for(&self, broker: NodeId) -> Vec<ApiKey> {
        let (endpoint, links) = (self.endpoint_of(broker), self.links.lock());
        let is_there = |peer: &Peer| endpoint.is_some_and(|endpoint| peer.is_at(endpoint));
        let waiting = links.requests().filter(|(peer, _, pending)| is_there(peer) && pending.delays_its_owner());
        waiting.map(|(_, key, _)| key).collect()
    }

    fn send_to_self(&mut self, pending: Pending, request: Outgoing, now: Now) {
        let key = request.key;
        // A worker or a queued write keeps a shared frame without copying it.
        let frame = Arc::new(request.newest(&self.config.node_id.to_string()).1);
        let request = Payload::shared(&frame).slice(4..frame.len());
        if let Err(error) = self.dispatch_own(pending, None, request, now) {
            unreachable!("this node cannot read its own {}: {error}", key.name());
        }
    }

    /// `frame` is header and body. It is a client's request if `client` is given. A malformed request gets no response.
    pub(super) fn dispatch_own(
        &mut self,
        pending: Pending,
        client: Option<&Client>,
        frame: Payload<'_>,
        now: Now,
    ) -> Result<(), DecodeError> {
        let (id, head) = (LocalId(self.loopback.next), Head::parse(&frame)?);
        self.loopback.next += 1;
        self.loopback.pending.insert(id, (pending, head.key, head.version));
        let mut cx = self.gateway.for_controller(Destination::Local(id), client, &head, &frame);
        // A node fetches a topic from itself, and never the metadata log.
        if head.key == ApiKey::Fetch && client.is_none() {
            cx.kind = ListenerKind::Broker;
        }
        let reply =
            self.dispatch(&cx, frame, head.body_at, now).inspect_err(|_| drop(self.loopback.pending.remove(&id)))?;
        self.reply(cx.reply, reply);
        Ok(())
    }

    /// Delivers the responses that this node gave itself, and returns whether there were any.
    pub(super) fn drain_loopback(&mut self, now: Now) -> bool {
        let mut any = !self.loopback.failed.is_empty();
        if any {
            for pending in std::mem::take(&mut self.loopback.failed) {
                self.on_request_failed(pending, Failure::Disconnected, now);
            }
        }
        while let Some((id, frame)) = self.gateway.next_local_answer() {
            any = true;
            match self.loopback.pending.remove(&id) {
                None => {}
                Some((Pending::Controller(ControllerRequest::Forward(forward)), ..)) => {
                    match frame.is_empty() {
                        true => self.forwarder.refuse(*forward, ErrorCode::UnknownServerError),
                        false => self.forwarder.on_response(*forward, frame),
                    }
                    self.settle_forwarder(now);
                }
                Some((pending, ..)) if frame.is_empty() => self.on_request_failed(pending, Failure::Disconnected, now),
                Some((pending, key, version)) => {
                    self.on_response(pending, version, body_of(&frame, key, version).into(), now)
                }
            }
        }
        any
    }

    pub(super) fn on_response(&mut self, pending: Pending, version: i16, payload: Payload<'_>, now: Now) {
        let body = payload.bytes();
        match pending {
            Pending::Quorum { token, key } => self.quorum.on_answer(token, key, version, body, now),
            Pending::Controller(purpose) => self.on_controller_response(purpose, version, body, now),
            Pending::Coordinators(op) => {
                self.coordinators.on_answer(op, version, body, &mut self.replicas, &world!(self, now));
            }
            Pending::Fetch(id) => self.first_thread().on_fetch_answer(id, version, payload, now),
            Pending::Offsets(query) => {
                self.replicas.on_offsets_answer(query, version, body, &world!(self, now));
            }
            Pending::Ignored => {}
            Pending::Probe(probe) => self.replicas.on_probe_result(&probe, Some((version, body)), now),
            Pending::RepairFetch(id) => {
                self.replicas.on_repair_fetched(id, parse_repair_response(Some((version, body))), &world!(self, now))
            }
            Pending::StopCheck(broker) => self.stop_check.on_broker_result(broker, Some((version, body)), now),
            Pending::StoreCheck(broker) => self.stop_check.on_store_result(broker, Some((version, body)), now),
            Pending::Digest => self.replicas.on_peer_digest(Some((version, body)), &world!(self, now)),
            Pending::DeadLetters(id, _) => {
                self.shares.on_dead_letters_produced(id, Some((version, body)), &world!(self, now))
            }
            Pending::RemoteLogs(of) => self.remote_logs.on_response(of, Some((version, body)), &world!(self, now)),
            Pending::Mirrors(slot) => self.mirrors.on_response(slot, Some((version, body))),
            Pending::Peer(question) => self.peers.on_answer(question, (version, body), now),
        }
    }

    pub(super) fn on_request_failed(&mut self, pending: Pending, failure: Failure, now: Now) {
        match pending {
            Pending::Quorum { token, key } => self.quorum.on_failure(token, key, failure, now),
            Pending::Controller(purpose) => self.on_controller_failure(purpose, failure, now),
            Pending::Coordinators(op) => self.coordinators.on_failure(op, failure, &world!(self, now)),
            Pending::Fetch(id) => self.replicas.on_fetch_failure(id, failure, &world!(self, now)),
            Pending::Offsets(query) => self.replicas.on_offsets_failure(query.key, &world!(self, now)),
            Pending::Ignored => {}
            Pending::Probe(probe) => self.replicas.on_probe_result(&probe, None, now),
            Pending::RepairFetch(id) => {
                self.replicas.on_repair_fetched(id, parse_repair_response(None), &world!(self, now))
            }
            Pending::StopCheck(broker) => self.stop_check.on_broker_result(broker, None, now),
            Pending::StoreCheck(broker) => self.stop_check.on_store_result(broker, None, now),
            Pending::Digest => self.replicas.on_peer_digest(None, &world!(self, now)),
            Pending::DeadLetters(id, _) => self.shares.on_dead_letters_produced(id, None, &world!(self, now)),
            Pending::RemoteLogs(of) => self.remote_logs.on_response(of, None, &world!(self, now)),
            Pending::Mirrors(slot) => self.mirrors.on_response(slot, None),
            Pending::Peer(question) => self.peers.on_failure(question, failure, now),
        }
    }

    fn on_controller_response(&mut self, purpose: ControllerRequest, version: i16, body: &[u8], now: Now) {
        let world = &world!(self, now);
        let result = match purpose {
            ControllerRequest::Registration(request) => {
                self.registration.on_response(request, (version, body), &mut self.replicas, world)
            }
            ControllerRequest::AlterPartition(changes) => {
                decode_all(body, version).map(|r| self.replicas.on_partitions_altered(&changes, &r, world))
            }
            ControllerRequest::AllocateProducerIds => {
                decode_all(body, version).map(|r| self.coordinators.on_producer_ids(&r))
            }
            ControllerRequest::AutoCreate { creation, is_enveloped } => {
                return self.on_topics_created(&creation, is_enveloped, (version, body), now);
            }
            ControllerRequest::AssignDirectories(assignments) => {
                decode_all(body, version).map(|r| self.replicas.on_directories_assigned(&assignments, &r, world))
            }
            ControllerRequest::DescribeQuorum => {
                decode_all(body, version).map(|r| self.stop_check.on_quorum_described(&r, world))
            }
            ControllerRequest::MetadataBarrier => {
                let response = decode_all(body, version);
                self.barrier.on_response(response.as_ref().ok(), now);
                response.map(drop)
            }
            ControllerRequest::RevokeToken => Ok(()),
            ControllerRequest::Mirrors(slot) => return self.mirrors.on_response(slot, Some((version, body))),
            ControllerRequest::Forward(forward) => self.forwarder.on_envelope_response(forward, body, world),
        };
        if let Err(error) = result {
            tracing::error!(%error, "the controller's response cannot be read");
        }
        self.settle_forwarder(now);
    }

    fn on_controller_failure(&mut self, purpose: ControllerRequest, failure: Failure, now: Now) {
        // Forwarded requests have a long timeout, so a late heartbeat is the first sign that their connection is dead too.
        if failure == Failure::TimedOut && matches!(purpose, ControllerRequest::Registration(_)) {
            self.links.get_mut().close_all(Purpose::Forwarding, self.effects.get_mut());
        }
        let world = &world!(self, now);
        match purpose {
            ControllerRequest::Registration(request) => self.registration.on_failure(request, failure, world),
            ControllerRequest::AlterPartition(changes) => self.replicas.on_alter_partition_failed(&changes, world),
            ControllerRequest::AllocateProducerIds => self.coordinators.on_producer_ids_failed(),
            ControllerRequest::AutoCreate { creation, .. } => self.end_creation(&creation, None, now),
            ControllerRequest::AssignDirectories(_) => self.replicas.on_assignment_failed(world),
            // The check times out by itself.
            ControllerRequest::DescribeQuorum => {}
            ControllerRequest::RevokeToken => {}
            ControllerRequest::MetadataBarrier => self.barrier.on_response(None, now),
            ControllerRequest::Mirrors(slot) => self.mirrors.on_response(slot, None),
            ControllerRequest::Forward(forward) if failure == Failure::Refused => {
                self.forwarder.retry_later(forward, now)
            }
            ControllerRequest::Forward(forward) => self.forwarder.repeat_later(forward, now),
        }
    }

    /// Returns whether it has sent a query.
    pub(super) fn drive_barrier(&mut self, now: Now) -> bool {
        self.barrier.advance(self.quorum.applied(), now);
        let Some(query) = self.barrier.poll_query(now) else { return false };
        self.send_to_controller(ControllerRequest::MetadataBarrier, Outgoing::new(query), now);
        true
    }
}

pub(crate) enum AutoCreation {
    Missing(Vec<String>),
    /// The internal topics of a streams group.
    Streams(Creation),
}

/// Every controller since Kafka 2.8 knows this version.
const CREATE_TOPICS_VERSION: i16 = 7;

impl Node {
    pub(super) fn create_streams_topics(&mut self, now: Now) {
        if let Some((creation, request, creator)) = self.topic_creation.streams.take_request() {
            self.create_topics(AutoCreation::Streams(creation), request, creator, now);
        }
    }

    /// With a creator, the request travels like one that this broker forwards.
    pub(super) fn create_topics(
        &mut self,
        creation: AutoCreation,
        request: CreateTopicsRequest<'static>,
        creator: Option<Creator>,
        now: Now,
    ) {
        let purpose = |is_enveloped| ControllerRequest::AutoCreate { creation, is_enveloped };
        let Some(Creator { client, client_id }) = creator else {
            return self.send_to_controller(purpose(false), Outgoing::new(request), now);
        };
        let frame = encode_request(
            ApiKey::CreateTopics,
            CREATE_TOPICS_VERSION,
            0,
            Some(&client_id[..client_id.floor_char_boundary(i16::MAX as usize)]),
            &request,
        );
        let frame = frame.expect("the names and configs of a request fit the same fields of CreateTopics");
        self.send_as_client(purpose(!self.controller.is_active()), &client, &frame, now);
    }

    /// Sends a request to the controller in the name of a client. `frame` begins with its length.
    pub(super) fn send_as_client(&mut self, purpose: ControllerRequest, client: &Client, frame: &[u8], now: Now) {
        let request = frame.get(4..).expect("a frame begins with its length");
        if self.controller.is_active() {
            self.dispatch_own(Pending::Controller(purpose), Some(client), request.into(), now)
                .expect("this node can read its own request");
        } else {
            self.send_to_controller(purpose, Outgoing::new(client.envelope(request.to_vec())), now);
        }
    }

    fn on_topics_created(
        &mut self,
        creation: &AutoCreation,
        is_enveloped: bool,
        (version, body): (i16, &[u8]),
        now: Now,
    ) {
        let envelope = is_enveloped.then(|| decode_all::<EnvelopeResponse<'_>>(body, version).unwrap_or_default());
        let response: Option<CreateTopicsResponse<'_>> = match &envelope {
            None => decode_all(body, version).ok(),
            Some(envelope) => {
                let mut reader = Reader::new(envelope.response_data.as_deref().unwrap_or_default());
                let header = decode_response_header(&mut reader, ApiKey::CreateTopics, CREATE_TOPICS_VERSION);
                header.and_then(|_| decode_all(reader.rest(), CREATE_TOPICS_VERSION)).ok()
            }
        };
        self.end_creation(creation, response.as_ref(), now);
    }

    fn end_creation(&mut self, creation: &AutoCreation, response: Option<&CreateTopicsResponse<'_>>, now: Now) {
        match creation {
            AutoCreation::Missing(names) => {
                self.topic_creation.end(names);
                response.into_iter().for_each(|response| self.topic_creation.on_answer(response, &self.config, now));
            }
            AutoCreation::Streams(creation) => self.topic_creation.streams.end(creation, response, now),
        }
    }
}

/// Skips the header of a response that this node has written.
fn body_of(frame: &[u8], key: ApiKey, version: i16) -> &[u8] {
    let mut reader = Reader::new(frame.get(4..).unwrap_or_default());
    decode_response_header(&mut reader, key, version).expect("this node wrote the header");
    frame.get(4 + reader.position()..).unwrap_or_default()
}
