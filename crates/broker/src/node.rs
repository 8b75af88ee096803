//! The node: everything of a broker and controller above sockets, threads and clocks, as one state machine.
//!
//! Its driver, the server or the simulator, tells it what happened ([`Node::frame`], [`Node::closed`],
//! [`Node::link_frame`], [`Node::flushed`], …), calls [`Node::turn`] once all events of a moment are in, and then does
//! what [`Node::take_effects`] says. Nothing in here waits, reads a clock or starts a thread. Fields by owner:
//! the gateway and the links (who talks to us, to whom we talk), the quorum and the image it replicates, the active
//! controller if this node is it, and the replicas if this node is a broker.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use metadata::config::NodeConfig;
use metadata::{MetadataDelta, MetadataImage};
use protocol::api::ApiKey;
use protocol::records::Scratch;
use protocol::time::Now;
use protocol::wire::Uuid;
use raft::RequestToken;
use replication::PartitionKey;
use security::Nonces;
use security::scram::Credential;
use security::tokens::CredentialWork;
use storage::{Backlog, CleanStep, CleanWork, Log, NewLog, StorageError};

use crate::active::ActiveController;
use crate::auto_topic_creation::AutoTopicCreation;
use crate::control::{ControlChannel, ControlOp};
use crate::coordinators::{CoordinatorOp, Coordinators, PlantedRuntimeFaults};
use crate::effect::{CleanId, ConnId, Effect, FlushId, LinkId, ListenerKind, ReadId};
use crate::gateway::Gateway;
use crate::handlers::Openings;
use crate::inspection::Inspection;
use crate::links::{Contact, Failure, Links, Purpose};
use crate::loopback::Loopback;
use crate::peers::{self, Peers};
use crate::produce_holds::ProduceHolds;
use crate::quorum::{self, MetadataQuorum};
use crate::recorder::Recorder;
use crate::registration::Registration;
use crate::replicas::{self, Replicas};
use crate::status::{BrokerStatus, NodeStatus, Observed};
use crate::stop::Shutdown;
use crate::world::world;

/// Faults planted on purpose, one at a time, to prove that the simulator's checkers notice them. A test sets them;
/// no configuration key does.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlantedFaults {
    pub raft: raft::PlantedFaults,
    pub replication: replication::PlantedFaults,
    pub transactions: coordinator::transactions::PlantedTransactionFaults,
    pub groups: coordinator::PlantedGroupFaults,
    pub runtime: PlantedRuntimeFaults,
    /// Records are acknowledged before `flush.messages` has them flushed.
    pub ignore_flush_messages: bool,
}

/// What a request of ours was for.
pub(crate) enum Pending {
    Quorum {
        token: RequestToken,
        key: ApiKey,
    },
    Control(ControlOp),
    Coordinators(CoordinatorOp),
    /// Its answer says nothing.
    Nothing,
    /// A follower's fetch from a leader.
    Fetch {
        leader: i32,
    },
    /// Where a leader's log begins or ends, for a replica that fell out of its range.
    Offsets {
        leader: i32,
        key: PartitionKey,
        asks_latest: bool,
    },
    Probe(Box<replicas::Probe>),
    Peer(peers::Question),
}

/// What a flush was for.
pub(crate) enum FlushOf {
    Quorum(quorum::FlushOf),
    Replicas(replicas::FlushOf),
    /// Of directories, by [`storage::Backlog`].
    Changes,
    /// Of the recorder's file.
    Recording,
}

/// Invariants: `image` holds exactly the committed records up to `quorum.applied()`; `delta` what of them the replicas have
/// not been told; `active` is there only while the quorum says that this node leads.
pub struct Node {
    /// What holds now: `file_config`, and what operators have set over it.
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) file_config: Arc<NodeConfig>,
    pub(crate) backlog: Arc<Backlog>,
    /// A worker is at the backlog.
    pub(crate) is_tidying: bool,
    pub(crate) rng: fastrand::Rng,
    pub(crate) effects: Vec<Effect>,
    pub(crate) cluster_id: String,

    pub(crate) gateway: Gateway,
    pub(crate) links: Links<Pending>,
    pub(crate) control: ControlChannel,
    pub(crate) openings: Openings,
    pub(crate) loopback: Loopback,

    pub(crate) quorum: MetadataQuorum,
    pub(crate) image: MetadataImage,
    pub(crate) delta: MetadataDelta,
    pub(crate) active: Option<Box<ActiveController>>,
    pub(crate) peers: Peers,

    pub(crate) registration: Registration,
    pub(crate) replicas: Replicas,
    pub(crate) coordinators: Coordinators,
    pub(crate) topic_creation: AutoTopicCreation,
    pub(crate) produce_holds: ProduceHolds,
    pub(crate) observed: Observed,
    pub(crate) recorder: Recorder,

    /// Reused by every decompression.
    pub(crate) scratch: Scratch,
    /// Of the frame that is being handed on.
    pub(crate) inspection: Inspection,
    /// With the time at which each began.
    pub(crate) flushes: BTreeMap<FlushId, (FlushOf, i64)>,
    pub(crate) flush_next: u64,
    pub(crate) shutdown: Shutdown,
    pub(crate) has_failed: bool,
}

impl Node {
    /// `listener` is its place in [`Node::config`].
    pub fn accepted(&mut self, conn: ConnId, listener: usize, peer: IpAddr, now: Now) {
        let kind = self.listener_kind(listener);
        let name = self.config.listeners.get(listener).map_or("", |listener| &listener.name);
        if kind == ListenerKind::Controller || name == self.config.inter_broker_listener_name {
            self.links.somebody_came();
        }
        self.gateway.accepted(conn, (name, kind), peer, &world!(self, now));
    }

    /// The other side of a TLS connection has proved that a certificate is its own; `subject` is the name in it, written
    /// as RFC 2253 has it. Comes before the first frame, if at all.
    pub fn identified(&mut self, conn: ConnId, subject: &str) {
        if let Err(reason) = self.gateway.identified(conn, subject, &self.config) {
            self.gateway.close(conn, reason, &mut self.effects);
        }
    }

    /// What cannot be foretold while others log in is made of this. Until it is called, it is made of the seed.
    pub fn set_secret(&mut self, secret: [u8; 32]) {
        let mut nonces = Nonces::new(secret);
        self.links.set_secret(nonces.split());
        self.gateway.set_nonces(nonces);
    }

    /// Whether a client has logged in, or need not.
    pub fn is_let_in(&self, conn: ConnId) -> bool {
        self.gateway.is_let_in(conn)
    }

    /// The most that a client may send in one frame, and the key that says so.
    pub fn frame_bytes_max(&self, conn: ConnId) -> (i32, &'static str) {
        match self.is_let_in(conn) {
            true => (self.config.socket_request_max_bytes, "socket.request.max.bytes"),
            false => (self.config.sasl_server_max_receive_size, "sasl.server.max.receive.size"),
        }
    }

    /// Whether the driver may read the next request of a connection.
    pub fn may_read(&self, conn: ConnId) -> bool {
        self.gateway.may_read(conn)
    }

    /// Whether the driver is to measure how long requests take, and say so by [`Node::request_took`].
    pub fn wants_request_times(&self) -> bool {
        self.gateway.wants_request_times()
    }

    /// The request that came last by this connection kept a thread busy for so long.
    pub fn request_took(&mut self, conn: ConnId, nanos: u64, now: Now) {
        self.gateway.request_took(conn, nanos, now);
    }

    /// The other side closed, or the connection broke.
    pub fn closed(&mut self, conn: ConnId, now: Now) {
        let Some(broker) = self.gateway.closed(conn) else { return };
        self.forget_waiting(conn);
        if let Some(broker) = broker {
            self.judge_broker(broker, now);
        }
    }

    /// Drops what the gone connection still waits for, where waiting costs something.
    fn forget_waiting(&mut self, conn: ConnId) {
        self.quorum.forget_connection(conn);
        self.replicas.forget_connection(conn);
        self.coordinators.forget_connection(conn);
    }

    /// Whether the node fetches from a partition's leader over this link.
    pub fn follows_by(&self, link: LinkId) -> bool {
        self.links.purpose(link) == Some(Purpose::Replication)
    }

    pub fn link_up(&mut self, link: LinkId, _now: Now) {
        self.links.up(link, &mut self.effects);
    }

    pub fn link_down(&mut self, link: LinkId, refused: bool, now: Now) {
        self.links.down(link, refused, now);
        // Questions that come in the same moment are to find a broker in doubt.
        self.drain_contacts(now);
    }

    /// An answer to a request of ours; `frame` is without its length bytes.
    pub fn link_frame(&mut self, link: LinkId, frame: &mut [u8], now: Now) {
        let Some(answered) = self.links.frame(link, frame, now, &mut self.effects) else { return };
        let body = frame.get(answered.body_at..).unwrap_or_default();
        self.on_answer(answered.pending, answered.version, body, now);
    }

    pub(crate) fn on_answer(&mut self, pending: Pending, version: i16, body: &[u8], now: Now) {
        match pending {
            Pending::Quorum { token, key } => self.quorum.on_answer(token, key, version, body, now),
            Pending::Control(op) => self.on_control_answer(op, version, body, now),
            Pending::Coordinators(op) => {
                self.coordinators.on_answer(op, version, body, &mut self.replicas, &world!(self, now));
            }
            Pending::Fetch { leader } => self.replicas.on_fetch_answer(leader, version, body, &world!(self, now)),
            Pending::Offsets { leader, key, asks_latest } => {
                self.replicas.on_offsets_answer(leader, key, asks_latest, version, body, &world!(self, now));
            }
            Pending::Nothing => {}
            Pending::Probe(probe) => self.replicas.on_probe_result(&probe, Some((version, body)), now),
            Pending::Peer(question) => self.peers.on_answer(question, (version, body), now),
        }
    }

    pub(crate) fn on_request_failed(&mut self, pending: Pending, failure: Failure, now: Now) {
        match pending {
            Pending::Quorum { token, key } => self.quorum.on_failure(token, key, failure, now),
            Pending::Control(op) => self.on_control_failure(op, failure, now),
            Pending::Coordinators(op) => self.coordinators.on_failure(op, failure, &world!(self, now)),
            Pending::Fetch { leader } => self.replicas.on_fetch_failure(leader, failure, &world!(self, now)),
            Pending::Offsets { key, .. } => self.replicas.on_offsets_failure(key),
            Pending::Nothing => {}
            Pending::Probe(probe) => self.replicas.on_probe_result(&probe, None, now),
            Pending::Peer(question) => self.peers.on_failure(question, failure, now),
        }
    }

    /// An fsync asked for by [`Effect::Flush`] has ended.
    pub fn flushed(&mut self, id: FlushId, result: io::Result<()>, now: Now) {
        let Some((of, began_ms)) = self.flushes.remove(&id) else { return };
        self.note_slow_disk(&of, began_ms, now);
        match of {
            FlushOf::Quorum(of) => self.quorum.flushed(of, result, now),
            FlushOf::Replicas(of) => self.replicas.flushed(of, result, &world!(self, now)),
            FlushOf::Changes => self.on_directories_changed(result, now),
            FlushOf::Recording => self.recorder.written(&result, now),
        }
    }

    /// A read asked for by [`Effect::Read`] has ended.
    pub fn bytes_read(&mut self, id: ReadId, result: io::Result<Vec<u8>>, now: Now) {
        self.replicas.on_read(id, result, &world!(self, now));
    }

    /// Work asked for by [`Effect::MakeLogs`] has ended.
    pub fn logs_made(&mut self, made: Vec<(NewLog, Result<Log, StorageError>)>, now: Now) {
        self.replicas.logs_made(made, &world!(self, now));
    }

    /// Work asked for by [`Effect::MakeCredential`] has ended.
    pub fn credential_made(&mut self, work: CredentialWork, credential: Credential, now: Now) {
        let held = self.gateway.credential_made(work, credential, &world!(self, now));
        self.handle_held(held, now);
    }

    /// Work asked for by [`Effect::Clean`] has come to the end of a step.
    pub fn cleaned(&mut self, id: CleanId, work: Box<CleanWork>, result: io::Result<CleanStep>, now: Now) {
        self.replicas.cleaned(id, work, result, &world!(self, now));
    }

    /// One worker at a time: the changes have an order.
    fn poll_backlog(&mut self, now: Now) {
        if !self.is_tidying
            && let Some(work) = self.backlog.work()
        {
            self.is_tidying = true;
            self.flush(FlushOf::Changes, work, now);
        }
    }

    pub(crate) fn on_directories_changed(&mut self, result: io::Result<()>, now: Now) {
        self.is_tidying = false;
        let Err(error) = result else { return };
        match error.downcast::<StorageError>() {
            Ok(error) => self.replicas.storage_failed(error, &world!(self, now)),
            Err(error) => self.fail(format!("log.dirs: {error}")),
        }
    }

    /// The end of a moment: what is due is done, and everybody whose wait is over gets an answer.
    pub fn turn(&mut self, now: Now) {
        if self.has_failed || self.has_stopped() {
            return;
        }
        if let Some(late) = self.lateness(now) {
            self.tell(late, now);
        }
        self.links.tick(now, &mut self.effects);
        self.gateway.end_throttles(now, &mut self.effects);
        self.gateway.free_stuck_producers(now, &mut self.effects);
        self.replicas.look_at_throttles(now);
        self.quorum.tick(now);
        // Each step may give the others work: a commit publishes a partition, which asks for an ISR change, which this
        // node as controller appends.
        for _ in 0..ROUNDS_MAX {
            let mut busy = self.drain_failures(now);
            busy |= self.drive_quorum(now);
            busy |= self.drive_controller(now);
            busy |= self.drain_loopback(now);
            busy |= self.drive_broker(now);
            busy |= self.drive_coordinators(now);
            busy |= self.drive_peers(now);
            if !busy {
                break;
            }
        }
        self.poll_forwards(now);
        self.poll_shutdown(now);
        self.poll_backlog(now);
        self.poll_recorder(now);
    }

    fn drain_contacts(&mut self, now: Now) {
        while let Some((peer, contact)) = self.links.next_contact() {
            match (contact, peer.purpose) {
                (Contact::Lost, Purpose::Watch) => self.peers.on_watch_lost(&peer, now),
                // The controller may take a broker that it cannot hear for one that is gone.
                (Contact::Lost, Purpose::Control) => {
                    self.registration.broker_mut().into_iter().for_each(|broker| broker.on_lost(now));
                }
                (Contact::Lost, _) => {}
                _ => self.peers.on_contact(&peer, contact, self.quorum.raft(), &world!(self, now)),
            }
        }
    }

    fn drain_failures(&mut self, now: Now) -> bool {
        let mut busy = false;
        self.drain_contacts(now);
        while let Some((pending, failure)) = self.links.next_failed() {
            busy = true;
            self.on_request_failed(pending, failure, now);
        }
        busy
    }

    /// When [`Node::turn`] has something to do even if nothing happens.
    pub fn next_deadline(&self) -> i64 {
        if self.has_failed || self.has_stopped() {
            return i64::MAX;
        }
        let mut at =
            self.links.next_deadline().min(self.quorum.raft().next_deadline()).min(self.control.next_deadline());
        at = at.min(self.active.as_ref().map_or(i64::MAX, |a| a.next_deadline()));
        at = at.min(self.registration.next_deadline());
        at = at.min(self.replicas.next_deadline()).min(self.coordinators.next_deadline());
        at = at.min(self.gateway.next_deadline()).min(self.produce_holds.next_deadline());
        at = at.min(self.peers.next_deadline()).min(self.recorder.next_deadline());
        at.min(self.shutdown_deadline())
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// What holds now, with what operators have set over the file.
    pub fn config(&self) -> &Arc<NodeConfig> {
        &self.config
    }

    pub fn status(&self) -> NodeStatus {
        let broker = self.registration.broker().map(|broker| BrokerStatus {
            topics_waited_for: self.topic_creation.waited_for(&self.image),
            ..self.replicas.status(broker, &self.config)
        });
        NodeStatus {
            node_id: self.config.node_id,
            broker,
            quorum: self.quorum_status(),
            active_controller: self.active.is_some(),
            metadata_offset: self.quorum.applied(),
            connections: self.gateway.connection_count(),
        }
    }
}

/// Rounds of one turn; a node that still has work after that goes on in the next turn, so that input is not starved.
const ROUNDS_MAX: usize = 16;

pub(crate) fn random_uuid(rng: &mut fastrand::Rng) -> Uuid {
    loop {
        let mut bytes = [0; 16];
        rng.fill(&mut bytes);
        let id = Uuid::from_random(bytes);
        // Kafka avoids a leading dash, which command lines would take for a flag.
        if !id.to_string().starts_with('-') {
            return id;
        }
    }
}
