//! The node: all broker and controller logic as one state machine, without sockets, threads or clocks.
//!
//! Its driver, the server or the simulator, reports events ([`Node::frame`], [`Node::closed`], [`Node::link_frame`],
//! …), calls [`Node::turn`] after each batch of events, and then carries out [`Node::take_effects`]. The node only
//! connects its components: it gives each one a [`World`](crate::world::World) and passes their outcomes on.
//!
//! The methods with `&mut self` run in a *pause*, in which one thread has the node to itself. Between pauses, any number of threads
//! run produce and fetch traffic at once ([`Node::thread`]).

/// Borrows the fields that a `World` needs, and leaves the components free to be borrowed mutably.
macro_rules! world {
    ($node:expr, $now:expr) => {
        $crate::world::World {
            image: &$node.image,
            offset: $node.quorum.applied(),
            config: &$node.config,
            broker: $node.registration.broker(),
            is_active_controller: $node.controller.is_active(),
            barrier: &$node.barrier,
            memory: &$node.memory,
            now: $now,
        }
    };
}

/// Borrows the fields that a `Call` needs, and leaves the components free to be borrowed mutably.
macro_rules! call {
    ($node:expr, $cx:expr, $now:expr) => {
        &$crate::handlers::Call {
            cx: $cx,
            acls: $node.knows_acls($cx.kind).then_some(&$node.image),
            world: world!($node, $now),
            cluster_id: $node.registration.cluster_id(),
        }
    };
}

/// Borrows the components that report conditions, and leaves the recorder free to be borrowed mutably.
macro_rules! condition_sources {
    ($node:expr) => {
        $crate::handlers::recording::ConditionSources {
            quorum: &$node.quorum,
            peers: &$node.peers,
            replicas: &$node.replicas,
            coordinators: &$node.coordinators,
            shares: &$node.shares,
            gateway: &$node.gateway,
            topic_creation: &$node.topic_creation,
            remote_logs: &$node.remote_logs,
            mirrors: &$node.mirrors,
        }
    };
}

mod dispatch;
mod health;
mod long_requests;
mod metadata_location;
mod observation;
mod outbound;
mod outcomes;
mod overflow;
mod publish;
mod recording;
mod remote_logs;
mod requests;
mod shares;
mod start;
mod stop;
mod thread;
mod turn_schedule;
mod work;

use std::net::IpAddr;
use std::sync::Arc;

use locks::{Mutex, Padded, Queue};
use metadata::config::NodeConfig;
use metadata::{MetadataDelta, MetadataImage};
use protocol::time::Now;
use security::Nonces;
use storage::Payload;

use crate::auto_topic_creation::AutoTopicCreation;
use crate::can_stop::StopCheck;
use crate::controller::ActiveController;
use crate::coordinators::Coordinators;
use crate::effect::{ConnId, Effect, LinkId, ListenerKind};
use crate::forwarding::Forwarder;
use crate::gateway::{ConnectionRights, Gateway, Reply};
use crate::health::Health;
use crate::limits::Limit;
use crate::links::{Contact, Links, Purpose};
use crate::load::LoadHistory;
use crate::loggers::Loggers;
use crate::long_responses::LongResponses;
use crate::memory::Memory;
use crate::metadata_barrier::MetadataBarrier;
use crate::mirrors::Mirrors;
use crate::peers::Peers;
use crate::quorum::MetadataQuorum;
use crate::recorder::Recorder;
use crate::registration::Registration;
use crate::remote_logs::RemoteLogs;
use crate::replicas::Replicas;
use crate::request_holds::RequestHolds;
use crate::share_partitions::SharePartitions;
use crate::thread_state::ThreadState;
use outbound::{Loopback, Pending};
use stop::Shutdown;
use thread::Deferred;
use turn_schedule::TurnSchedule;
use work::Tasks;

pub use metadata_location::check_metadata_location;
pub use overflow::OVER_LIMIT;
pub use recording::HostFault;
pub use start::StartError;
pub use thread::{Attempt, NodeThread};

/// A node that still has work after this many rounds continues in the next turn, so that input is not starved.
const ROUNDS_MAX: usize = 16;

/// Invariant: `image` holds exactly the committed records up to `quorum.applied()`, and `delta` names the changes among them that
/// are not published yet.
pub struct Node {
    /// `file_config` with the dynamic settings applied.
    config: Arc<NodeConfig>,
    file_config: Arc<NodeConfig>,
    image: MetadataImage,
    delta: MetadataDelta,
    barrier: MetadataBarrier,
    memory: Arc<Memory>,

    gateway: Gateway,
    links: Mutex<Links<Pending>>,
    loopback: Loopback,
    forwarder: Forwarder,
    quorum: MetadataQuorum,
    controller: ActiveController,
    peers: Peers,
    health: Health,
    registration: Registration,
    replicas: Replicas,
    coordinators: Coordinators,
    shares: SharePartitions,
    remote_logs: RemoteLogs,
    mirrors: Mirrors,
    topic_creation: AutoTopicCreation,
    holds: RequestHolds,
    long_responses: LongResponses,
    worker_queues: long_requests::WorkerQueues,
    recorder: Recorder,
    load: LoadHistory,
    loggers: Loggers,
    stop_check: StopCheck,
    overflow: overflow::Overflow,

    tasks: Tasks,
    schedule: TurnSchedule,
    effects: Queue<Effect>,
    rng: fastrand::Rng,
    /// A pause uses the first one.
    threads: Vec<Padded<Mutex<ThreadState>>>,
    deferred: Queue<Deferred>,
    shutdown: Shutdown,
    has_failed: bool,
}

impl Node {
    /// Returns the number of a further network thread. The node starts with thread 0.
    pub fn add_thread(&mut self) -> usize {
        let (thread, on_append) = (self.threads.len(), self.threads[0].0.get_mut().on_append);
        self.threads.push(Padded(Mutex::new(ThreadState { on_append, ..ThreadState::default() })));
        thread
    }

    /// Returns a thread's access to the data path.
    #[inline]
    pub fn thread(&self, thread: usize) -> NodeThread<'_> {
        NodeThread::new(self, thread, true)
    }

    /// The caller must have the node to itself.
    #[inline]
    fn first_thread(&self) -> NodeThread<'_> {
        NodeThread::new(self, 0, false)
    }

    /// Whether a thread has left work that only a pause can do. The thread must then pause before it offers another frame.
    #[inline]
    pub fn needs_pause(&self) -> bool {
        !self.deferred.is_empty() || self.replicas.has_notices()
    }

    /// A driver that uses [`Node::thread`] calls this first in each pause.
    pub fn begin_pause(&mut self, now: Now) {
        self.schedule.require_full_turn();
        self.catch_up(now);
    }

    /// Runs `hook` in each append of a produce request, under the replica's lock. A benchmark sleeps there.
    pub fn set_append_hook(&mut self, hook: fn()) {
        self.threads.iter_mut().for_each(|state| state.0.get_mut().on_append = Some(hook));
    }

    /// Registers a new connection. `listener` is an index into the listeners of [`Node::config`].
    pub fn accepted(&mut self, conn: ConnId, listener: usize, peer: IpAddr, now: Now) {
        self.schedule.require_full_turn();
        let kind = self.listener_kind(listener);
        let name = self.config.listeners.get(listener).map_or("", |listener| &listener.name);
        if kind == ListenerKind::Controller || name == self.config.inter_broker_listener_name {
            self.links.get_mut().on_peer_connected();
        }
        self.gateway.accepted(conn, (name, kind), peer, &world!(self, now));
    }

    /// Reports the peer's verified TLS certificate. `subject` is its distinguished name in RFC 2253 format. The driver
    /// calls this before the first frame, if at all.
    pub fn identified(&mut self, conn: ConnId, subject: &str) {
        if let Err(reason) = self.gateway.identified(conn, subject, &self.config) {
            self.gateway.close(conn, reason, self.effects.get_mut());
        }
    }

    /// Sets the secret that SASL nonces and the mirrors' keys derive from. Until this is called, they derive from the seed.
    pub fn set_secret(&mut self, secret: [u8; 32]) {
        let mut nonces = Nonces::new(secret);
        self.links.get_mut().set_secret(nonces.split());
        self.mirrors.keys.set_secret(nonces.split());
        self.gateway.set_secrets(nonces, self.registration.cluster_id());
    }

    /// Returns `None` if the connection has closed.
    pub fn peer_of(&self, conn: ConnId) -> Option<IpAddr> {
        self.gateway.client_of(conn).map(|(_, peer)| peer)
    }

    /// Whether the client has authenticated or does not need to.
    pub fn is_authenticated(&self, conn: ConnId) -> bool {
        self.gateway.is_authenticated(conn)
    }

    /// Whether the connection's next frame is a bare SASL message. It may hold a password, and is not a request.
    pub fn expects_bare_token(&self, conn: ConnId) -> bool {
        self.gateway.expects_bare_token(conn)
    }

    /// Returns the connection's frame size limit and the configuration key that sets it.
    pub fn frame_bytes_max(&self, conn: ConnId) -> (i32, &'static str) {
        match self.is_authenticated(conn) {
            true => (self.config.socket_request_max_bytes, "socket.request.max.bytes"),
            false => (self.config.sasl_server_max_receive_size, "sasl.server.max.receive.size"),
        }
    }

    /// Whether the driver may read the next request of a connection.
    pub fn may_read(&self, conn: ConnId) -> bool {
        self.gateway.may_read(conn)
    }

    /// Reports that the driver has stopped reading the connection. [`Node::take_resumed`] names it once it may be read again.
    pub fn pause_reading(&self, conn: ConnId) {
        self.gateway.pause(conn);
    }

    /// Returns the paused connections that may be read again, in the order in which the driver should read them.
    #[inline]
    pub fn take_resumed(&self) -> Option<Vec<ConnId>> {
        self.gateway.take_resumed()
    }

    pub fn rights_of(&self, conn: ConnId) -> ConnectionRights {
        self.gateway.rights_of(conn, self.config.authorizer.is_some())
    }

    /// Reports that the driver is about to close a connection that holds too much of its memory.
    pub fn evicted(&mut self, conn: ConnId, limit: Limit, now: Now) {
        self.gateway.report_limit(Some(conn), "closed a connection", limit, now);
    }

    /// The driver counts its frames and the output that its sockets have not taken, and measures the process.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Reports the thread time of the connection's last request, which began at `now`.
    pub fn request_took(&mut self, conn: ConnId, nanos: u64, now: Now) {
        self.gateway.request_took(conn, nanos, now);
    }

    /// Does the same for a request that [`NodeThread::frame`] has taken.
    #[inline]
    pub fn traffic_took(&self, conn: ConnId, nanos: u64, now: Now) {
        self.gateway.charge_time(conn, nanos, now);
    }

    /// Returns the reason for which the node is going to close the connection after a delay.
    pub fn pending_close_reason(&self, conn: ConnId) -> Option<String> {
        self.gateway.pending_close_reason(conn)
    }

    /// Reports that the peer has closed the connection, although the driver has not read it to its end.
    pub fn hung_up(&mut self, conn: ConnId) {
        if self.gateway.is_open(conn) {
            self.holds.on_hung_up(conn, self.rights_of(conn).client);
        }
    }

    /// Reports that the peer closed the connection or that it broke.
    pub fn closed(&mut self, conn: ConnId, now: Now) {
        self.schedule.require_full_turn();
        let closed = self.gateway.closed(conn);
        self.forget_waiting(conn);
        if let Some(Some(broker)) = closed {
            self.fence_if_dead(broker, now);
        }
    }

    /// Drops the closed connection's delayed requests where they hold resources.
    fn forget_waiting(&mut self, conn: ConnId) {
        self.quorum.forget_connection(conn);
        self.holds.on_closed(conn);
        for request in self.replicas.forget_connection(conn, |conn| self.gateway.is_open(conn)) {
            self.reply(request, Reply::Nothing);
        }
        if let Some(request) = self.holds.take(conn) {
            self.coordinators.abandon_verification(conn, request.cx.client_key());
            self.reply(request.cx.reply, Reply::Nothing);
        }
        for request in self.long_responses.forget_connection(conn) {
            self.reply(request, Reply::Nothing);
        }
    }

    pub fn link_purpose(&self, link: LinkId) -> Option<Purpose> {
        self.links.lock().purpose(link)
    }

    pub fn link_up(&mut self, link: LinkId, _now: Now) {
        self.links.get_mut().up(link, self.effects.get_mut());
    }

    pub fn link_down(&mut self, link: LinkId, refused: bool, now: Now) {
        self.schedule.require_full_turn();
        self.links.get_mut().down(link, refused, now);
        // Requests in the same turn must already see the broker as suspect.
        self.drain_contacts(now);
    }

    /// Handles a response to one of this node's requests. `frame` excludes the length prefix.
    pub fn link_frame(&mut self, link: LinkId, frame: Payload<'_>, now: Now) {
        if self.first_thread().link_frame(link, frame, now) {
            return self.catch_up(now);
        }
        self.schedule.require_full_turn();
        let answered = self.links.get_mut().frame(link, &frame, now, self.effects.get_mut());
        let Some(answered) = answered else { return };
        let body = frame.slice(answered.body_at..frame.len());
        self.on_response(answered.pending, answered.version, body, now);
        self.catch_up(now);
    }

    /// Ends a batch of events: runs everything that is due and completes the delayed requests that are ready.
    pub fn turn(&mut self, now: Now) {
        if self.has_failed || self.has_stopped() {
            return;
        }
        let is_short = self.schedule.has_traffic()
            && (0..self.threads.len()).all(|thread| NodeThread::new(self, thread, false).turn(now));
        if !is_short {
            self.full_turn(now);
        }
        if cfg!(debug_assertions) {
            self.check(now);
        }
    }

    #[inline(never)]
    fn full_turn(&mut self, now: Now) {
        self.schedule.require_full_turn();
        self.catch_up(now);
        if let [first, others @ ..] = &mut self.threads[..] {
            others.iter_mut().for_each(|other| first.0.get_mut().agenda.append(&mut other.0.get_mut().agenda));
            first.0.get_mut().resumed_work = Default::default();
        }
        self.check_clocks(now);
        if self.memory.begin_count(now.mono_ms) {
            self.count_memory();
        }
        self.replay_if_due(now);
        self.links.get_mut().tick(now, self.effects.get_mut());
        self.gateway.end_throttles(now, self.effects.get_mut());
        let stuck = self.gateway.take_stuck_clients(now);
        self.disconnect(stuck, "the close unblocks a client that may be waiting for a departed broker");
        self.replicas.refresh_throttles(now);
        self.shares.begin_turn();
        self.holds.begin_turn();
        self.quorum.tick(now);
        self.quorum.maybe_scrub(&self.config, now);
        if self.health.next_deadline() <= now.mono_ms {
            self.drive_health(now);
        }
        // Each step may give the others work: a commit publishes a partition, which asks for an ISR change, which this
        // node as controller appends.
        let is_idle = (0..ROUNDS_MAX).any(|_| {
            let mut busy = self.drain_failures(now);
            busy |= self.drive_quorum(now);
            busy |= self.follow_access(now);
            busy |= self.drive_controller(now);
            busy |= self.drain_loopback(now);
            busy |= self.drive_barrier(now);
            busy |= self.drive_broker(now);
            busy |= self.remote_logs.next_deadline() <= now.mono_ms && self.drive_remote_logs(now);
            busy |= self.mirrors.next_deadline() <= now.mono_ms && self.drive_mirrors(now);
            busy |= self.shares.is_active() && self.drive_shares(now);
            busy |= self.drive_coordinators(now);
            busy |= self.drive_forwarder(now);
            busy |= self.drive_peers(now);
            !busy
        });
        self.drive_long_responses(now);
        if self.worker_queues.next_deadline() <= now.mono_ms {
            self.poll_validations(now);
        }
        self.poll_shutdown(now);
        self.poll_writes(now);
        self.poll_backlog(now);
        self.poll_recorder(now);
        if is_idle && matches!(self.shutdown, Shutdown::No) {
            self.schedule =
                TurnSchedule::after_full_turn(self.components_deadline(), self.replicas.needs_polling(), now);
        }
    }

    fn drain_contacts(&mut self, now: Now) {
        while let Some((peer, contact)) = self.links.get_mut().next_contact() {
            match (contact, peer.purpose) {
                (_, purpose) if purpose.is_of_other_cluster() => self.mirrors.on_contact(&peer, contact),
                (Contact::Lost, Purpose::Probe) => self.peers.on_link_lost(&peer, now),
                // The controller may consider a broker dead once it has lost its connection.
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
        while let Some((pending, failure)) = self.links.get_mut().next_failed() {
            busy = true;
            self.on_request_failed(pending, failure, now);
        }
        busy
    }

    /// The time at which [`Node::turn`] must run even if no event arrives.
    pub fn next_deadline(&self) -> i64 {
        if self.has_failed || self.has_stopped() {
            return i64::MAX;
        }
        if self.needs_pause() {
            return i64::MIN;
        }
        self.schedule.next_deadline().unwrap_or_else(|| self.components_deadline()).min(self.replicas.fetch_deadline())
    }

    fn components_deadline(&self) -> i64 {
        if self.quorum.is_replay_due {
            return i64::MIN;
        }
        let mut at = self
            .links
            .lock()
            .next_deadline()
            .min(self.quorum.raft().next_deadline())
            .min(self.forwarder.next_deadline());
        at = at.min(self.controller.next_deadline());
        at = at.min(self.registration.next_deadline()).min(self.mirrors.next_deadline());
        at = at.min(self.replicas.next_deadline()).min(self.coordinators.next_deadline());
        at = at.min(self.gateway.next_deadline()).min(self.holds.next_deadline());
        at = at.min(self.peers.next_deadline()).min(self.recorder.next_deadline());
        at = at.min(self.health.next_deadline()).min(self.shares.next_deadline());
        let at = at.min(self.remote_logs.next_deadline()).min(self.long_responses.next_deadline());
        at.min(self.worker_queues.next_deadline()).min(self.barrier.next_deadline()).min(self.shutdown_deadline())
    }

    pub fn take_effects(&self) -> Vec<Effect> {
        self.effects.take()
    }

    /// Like [`Node::take_effects`], but the node keeps the memory of the driver's empty list.
    pub fn swap_effects(&self, empty: &mut Vec<Effect>) {
        self.effects.swap(empty);
    }

    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// The effective configuration: the file with the dynamic settings applied.
    pub fn config(&self) -> &Arc<NodeConfig> {
        &self.config
    }

    /// Asserts the invariants of all components. Debug builds call it after each turn, and so does the simulator.
    pub fn check(&self, now: Now) {
        if self.has_failed {
            return;
        }
        self.gateway.check();
        self.links.lock().check();
        self.quorum.check();
        self.peers.check(&world!(self, now));
        self.registration.check();
        self.replicas.check();
        self.coordinators.check();
        self.shares.check();
        self.topic_creation.check();
        self.recorder.check();
        self.forwarder.check();
        self.holds.check();
        self.controller.check(&self.quorum);
    }

    /// Describes a request that waits although its answer is ready, or work that the node would begin late. Call it after a turn.
    pub fn lost_wakeup(&self, now: Now) -> Option<String> {
        let turn_ms = self.schedule.next_deadline().filter(|_| !self.has_failed)?;
        self.replicas.lost_wakeup(&world!(self, now)).or_else(|| {
            let due_ms =
                if self.tasks.is_backlog_waiting() { now.mono_ms } else { self.components_deadline().max(now.mono_ms) };
            (due_ms < turn_ms).then(|| format!("work is due {} ms before the next full turn", turn_ms - due_ms))
        })
    }

    /// Stops the node after an invariant or the disk has failed, because its state can no longer be trusted.
    fn fail(&mut self, message: String) {
        if !self.has_failed {
            tracing::error!(node = self.config.node_id.0, error = message, "the node stops");
            self.record(chronicle::EventKind::NodeFailed { error: message.clone() }, self.recorder.last_turn());
            self.has_failed = true;
            self.replicas.on_node_failed();
            self.effects.get_mut().push(Effect::Fatal { message });
        }
    }
}
