//! The simulated hosts, network, clients and clock. The seed determines
//! the order of all events.

mod disks;
mod remote_store;
mod threads;

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::IpAddr;
use std::sync::Arc;

use broker::{ConnId, Effect, Job, Node, NodeStatus, Output, PlantedFaults, Work, WorkId};
use metadata::config::NodeConfig;
use metadata::health::explicit_session_ms;
use protocol::time::Now;
use storage::mem::{FSYNC, MemDisk};

use crate::checkers::{Checker, Checkers, compacted};
use crate::client::{Action, Client};
use crate::coordinators::COORDINATORS;
use crate::forbidden;
use crate::membership::{HEARTBEAT_MS, SESSION_MS};
use crate::network::{CLIENT_PORT, CONTROLLER_PORT, End, INTERNAL_PORT, Item, Network, PipeId};
use crate::plan::Plan;
use crate::trace::Trace;
pub use disks::{first_segment_base, partition_dir};
pub use remote_store::RemoteStore;
use threads::{THREADS, Traffic};

const DATA_DIR: &str = "/data";
const METADATA_LOG: &str = "__cluster_metadata-0";
const CLUSTER_ID: &str = "c2ltdWxhdGVkY2x1c3RlcQ";
/// The ports in the order of the nodes' listeners.
const PORTS: [u16; 3] = [CLIENT_PORT, CONTROLLER_PORT, INTERNAL_PORT];
/// The delay before a blocked delivery is retried.
const RETRY_MS: i64 = 20;
/// A disk with at least this latency stalls its node.
const HANGING_DISK_MS: i64 = 500;
/// A node that needs more turns than this within one millisecond is in a livelock.
const TURNS_MAX: usize = 1_000;

pub struct Host {
    config: Arc<NodeConfig>,
    pub disk: MemDisk,
    pub node: Option<Node>,
    pub incarnation: u32,
    pub is_powered: bool,
    pub is_paused: bool,
    /// If set, every disk operation takes this long.
    pub slow_disk_ms: Option<i64>,
    /// When the pending slow operations complete. They stay slow even if the disk is fast again.
    disk_hangs_until_ms: i64,
    conn_next: u64,
    /// The node's view of the cluster as last printed in the trace.
    view: String,
    /// A node that is due again at once gets its turn a millisecond later.
    not_before_ms: i64,
    /// The events of this millisecond that wait for the network threads.
    traffic: Vec<Traffic>,
}

impl Host {
    /// Whether the node is down, is paused or has a slow disk.
    pub fn is_impaired(&self) -> bool {
        self.node.is_none() || self.is_paused || self.slow_disk_ms.is_some()
    }

    pub fn has_topic(&self, name: &str) -> bool {
        self.node.as_ref().is_some_and(|node| node.image().topics.values().any(|topic| topic.name == name))
    }
}

enum Event {
    Dial(PipeId),
    /// Delivers a connection's next item to one of its ends.
    Deliver(PipeId, usize),
    /// A simulated disk finishes a job.
    Run {
        node: i32,
        incarnation: u32,
        id: WorkId,
        job: Box<Job>,
    },
    /// The store's job with this number has its effect, or ends.
    Remote(u64),
    Wake(usize),
}

struct Queued {
    at_ms: i64,
    seq: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    /// Reverses the order, so that the max-heap yields the earliest event first.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at_ms, other.seq).cmp(&(self.at_ms, self.seq))
    }
}

pub struct World {
    pub now: Now,
    pub rng: fastrand::Rng,
    pub hosts: BTreeMap<i32, Host>,
    pub net: Network,
    pub store: Option<RemoteStore>,
    pub clients: Vec<Client>,
    pub checkers: Checkers,
    pub trace: Trace,
    pub flush_ms: (i64, i64),
    pub planted: PlantedFaults,
    /// Each node has several network threads.
    pub has_threads: bool,
    /// The number of outgoing connections that nodes have closed.
    pub disconnects: usize,
    /// The number of log cleaner steps, over all nodes and restarts.
    compactions: usize,
    queue: BinaryHeap<Queued>,
    seq: u64,
    touched: BTreeSet<i32>,
}

/// Settings with which nodes authenticate to each other by SASL, and again every few seconds.
fn sasl_settings(id: i32) -> String {
    let entry = "org.apache.kafka.common.security.plain.PlainLoginModule required username=n password=p user_n=p;";
    format!(
        "listeners=PLAINTEXT://host{id}:{CLIENT_PORT},CONTROLLER://host{id}:{CONTROLLER_PORT},\
         INTERNAL://host{id}:{INTERNAL_PORT}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT,INTERNAL:SASL_PLAINTEXT\n\
         inter.broker.listener.name=INTERNAL\nsasl.enabled.mechanisms=PLAIN\nconnections.max.reauth.ms=4000\n\
         sasl.mechanism.controller.protocol=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n\
         listener.name.controller.plain.sasl.jaas.config={entry}\n\
         listener.name.internal.plain.sasl.jaas.config={entry}\n"
    )
}

/// ACLs apply to clients. The nodes are super users.
const AUTHORIZER_SETTINGS: &str =
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:n\n";

const SHORT_TIMEOUTS: &str =
    "replica.lag.time.max.ms=1500\nbroker.session.timeout.ms=3000\nbroker.heartbeat.interval.ms=500\n";

/// Small indexes make segments roll often, and short timeouts make much happen in a minute.
fn properties(id: i32, nodes: i32, plan: &Plan) -> String {
    let timeout_ms = if plan.has_short_timeouts() { 1_500 } else { 30_000 };
    let flush_messages = if plan.is_flushed { 1 } else { i64::MAX };
    let fetchers = plan.replica_fetchers();
    let voters: Vec<String> = (1..=nodes).map(|n| format!("{n}@host{n}:{CONTROLLER_PORT}")).collect();
    format!(
        "process.roles=broker,controller\nnode.id={id}\n\
         listeners=PLAINTEXT://host{id}:{CLIENT_PORT},CONTROLLER://host{id}:{CONTROLLER_PORT}\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters={}\nlog.dirs={DATA_DIR}\n\
         min.insync.replicas=2\ndefault.replication.factor={nodes}\nnum.replica.fetchers={fetchers}\n\
         log.index.size.max.bytes=400\nlog.index.interval.bytes=100\n\
         metadata.log.max.record.bytes.between.snapshots=4000\nlog.cleaner.backoff.ms=300\nrequest.timeout.ms={timeout_ms}\n\
         zwirn.scrub.interval.ms=1000\nzwirn.scrub.bytes.per.second=100000000\n\
         log.cleaner.min.cleanable.ratio=0.1\nlog.flush.interval.messages={flush_messages}\n\
         offsets.topic.num.partitions={COORDINATORS}\ntransaction.state.log.num.partitions={COORDINATORS}\n\
         transaction.abort.timed.out.transaction.cleanup.interval.ms=700\n\
         group.initial.rebalance.delay.ms=100\ngroup.min.session.timeout.ms=1000\n\
         group.consumer.session.timeout.ms={SESSION_MS}\ngroup.consumer.min.session.timeout.ms=1000\n\
         group.consumer.heartbeat.interval.ms={HEARTBEAT_MS}\ngroup.consumer.min.heartbeat.interval.ms=100\n{}{}{}",
        voters.join(","),
        if plan.has_default_timeouts() { "" } else { SHORT_TIMEOUTS },
        if plan.has_sasl() { sasl_settings(id) } else { String::new() },
        if plan.has_authorizer() { AUTHORIZER_SETTINGS } else { "" }
    )
}

impl World {
    pub fn new(seed: u64, nodes: i32, planted: PlantedFaults) -> Self {
        let mut world = World {
            now: Now { mono_ms: 1_000, wall_ms: 1_700_000_000_000 },
            rng: fastrand::Rng::with_seed(seed),
            hosts: BTreeMap::new(),
            net: Network::default(),
            store: Plan::of(seed).tiered().map(|scenario| scenario.store()),
            clients: Vec::new(),
            checkers: Checkers::default(),
            trace: Trace::default(),
            flush_ms: (0, 4),
            planted,
            has_threads: false,
            disconnects: 0,
            compactions: 0,
            queue: BinaryHeap::new(),
            seq: 0,
            touched: BTreeSet::new(),
        };
        for id in 1..=nodes {
            let disk = MemDisk::default();
            testing::format(&disk, CLUSTER_ID, id, &[DATA_DIR]);
            let text = properties(id, nodes, &Plan::of(seed))
                + &crate::replacement::settings(seed)
                + &crate::tiered::settings(seed)
                + &crate::share::settings(seed)
                + &crate::membership::streams::settings(seed);
            let (config, _) = NodeConfig::from_text(&text, "server.properties", &[]).expect("a valid configuration");
            world.checkers.evacuations.explicit_session_ms = Some(explicit_session_ms(&config)).filter(|ms| *ms > 0);
            let host = Host {
                config: Arc::new(config),
                disk,
                node: None,
                incarnation: 0,
                is_powered: true,
                is_paused: false,
                slow_disk_ms: None,
                disk_hangs_until_ms: 0,
                conn_next: 0,
                not_before_ms: 0,
                traffic: Vec::new(),
                view: String::new(),
            };
            world.hosts.insert(id, host);
            if world.store.is_some() {
                world.replace_log_dirs(id);
            }
        }
        world
    }

    pub fn add_client(&mut self, client: Client) {
        self.clients.push(client);
        self.post(0, Event::Wake(self.clients.len() - 1));
    }

    pub fn wake_clients(&mut self) {
        for client in 0..self.clients.len() {
            self.post(0, Event::Wake(client));
        }
    }

    fn post(&mut self, delay_ms: i64, event: Event) {
        self.seq += 1;
        self.queue.push(Queued { at_ms: self.now.mono_ms + delay_ms, seq: self.seq, event });
    }

    fn delay(&mut self) -> i64 {
        let delay_ms = self.rng.i64(self.net.delay_ms.0..=self.net.delay_ms.1);
        self.aligned(delay_ms)
    }

    fn disk_delay(&mut self, id: i32) -> i64 {
        let usual = self.rng.i64(self.flush_ms.0..=self.flush_ms.1);
        let usual = self.aligned(usual);
        let host = self.hosts.get_mut(&id).expect("a known host");
        let delay = host.slow_disk_ms.unwrap_or(usual);
        if delay >= HANGING_DISK_MS {
            host.disk_hangs_until_ms = host.disk_hangs_until_ms.max(self.now.mono_ms + delay);
        }
        delay
    }

    pub fn note(&mut self, what: &str) {
        self.trace.event(self.now.mono_ms, what, &[]);
    }

    // Time.

    /// Runs until `at_ms` or the first violation.
    pub fn run_until(&mut self, at_ms: i64) {
        while self.checkers.violations.is_empty() && self.step(at_ms) {}
    }

    /// Runs the next millisecond that has an event. Returns false if that is after `until_ms`.
    fn step(&mut self, until_ms: i64) -> bool {
        let event_at = self.queue.peek().map_or(i64::MAX, |queued| queued.at_ms);
        let deadline = |host: &Host| match &host.node {
            Some(node) if !host.is_paused => node.next_deadline().max(host.not_before_ms),
            _ => i64::MAX,
        };
        let due_at = self.hosts.values().map(deadline).min().unwrap_or(i64::MAX);
        let at = event_at.min(due_at).max(self.now.mono_ms);
        let passed = at.min(until_ms) - self.now.mono_ms;
        self.now = Now { mono_ms: self.now.mono_ms + passed, wall_ms: self.now.wall_ms + passed };
        self.hosts.values().for_each(|host| host.disk.set_time(self.now.wall_ms));
        if at > until_ms {
            return false;
        }
        while self.queue.peek().is_some_and(|queued| queued.at_ms <= at) {
            let event = self.queue.pop().expect("it was peeked").event;
            self.deliver(event);
        }
        let due: Vec<i32> = self.hosts.iter().filter(|(_, h)| deadline(h) <= at).map(|(&id, _)| id).collect();
        self.touched.extend(due);
        for id in std::mem::take(&mut self.touched) {
            self.turn(id);
            if !self.hosts[&id].traffic.is_empty() {
                self.run_threads(id);
                self.turn(id);
            }
        }
        self.report_impaired_nodes();
        self.check_store_if_due();
        true
    }

    /// Tells the checkers which nodes have a fault at the moment.
    fn report_impaired_nodes(&mut self) {
        for (id, host) in &self.hosts {
            let hangs = host.is_paused || self.now.mono_ms < host.disk_hangs_until_ms;
            if self.net.is_impaired(*id) || hangs || host.node.is_none() {
                self.checkers.evacuations.on_impaired(*id, self.now.mono_ms);
                self.checkers.acls.on_impaired(*id, self.now.mono_ms);
            } else if self.checkers.acls.is_enabled() && self.net.awaits_retransmission(*id, self.now.mono_ms) {
                self.checkers.acls.on_impaired(*id, self.now.mono_ms);
            }
        }
    }

    /// Runs `what` as the node's request thread, which must not touch a disk. The exception is the metadata log, whose
    /// snapshots, truncations and older records do, though never with an fsync.
    fn notify<T>(&mut self, id: i32, what: impl FnOnce(&mut Node) -> T) -> Option<T> {
        let host = self.hosts.get_mut(&id).expect("a known host");
        let node = host.node.as_mut()?;
        let (done, waited) = host.disk.serve(|| what(node));
        let is_metadata = waited.iter().any(|waited| waited.contains(METADATA_LOG));
        let is_move = waited.iter().any(|waited| disks::belongs_to_move(&host.disk, waited));
        if let Some(waited) =
            waited.into_iter().filter(|_| !is_move).find(|waited| !is_metadata || waited.starts_with(FSYNC))
        {
            self.checkers.violation(Checker::Blocking, format!("node {id} blocks its request thread on {waited}"));
        }
        Some(done)
    }

    /// One loop turn of a node's driver.
    fn turn(&mut self, id: i32) {
        let now = self.now;
        for round in 0.. {
            if self.hosts[&id].is_paused {
                return;
            }
            let turn = |node: &mut Node| {
                node.turn(now);
                node.check(now);
                node.take_effects()
            };
            let Some(effects) = self.notify(id, turn) else { return };
            self.hosts.get_mut(&id).expect("a known host").not_before_ms = now.mono_ms + 1;
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.execute(id, effect);
            }
            if round == TURNS_MAX {
                self.checkers.violation(Checker::Liveness, format!("node {id} never becomes idle"));
                return;
            }
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if let Some(node) = &host.node {
            if let Some(what) = node.lost_wakeup(now) {
                self.checkers.violations.report(Checker::Wakeups, format!("on node {id}, {what}"));
            }
            let status = node.status();
            self.checkers.leaders.check(&status, &mut self.checkers.violations);
            self.checkers.candidates.check(node, &status, &mut self.checkers.violations);
            self.checkers.evacuations.check(node, &status, now.mono_ms, &mut self.checkers.violations);
            self.checkers.scrub.check(&status, now.mono_ms, &mut self.checkers.violations);
            self.checkers.share.observe(&status, now.mono_ms);
            self.checkers.acls.check(&status, host.incarnation, now.mono_ms);
            if self.trace.is_printed {
                let view = view(node, &status);
                if view != host.view {
                    host.view.clone_from(&view);
                    self.note(&format!("node {id}: {view}"));
                }
            }
        }
    }

    /// Checks the contents of all disks. This is too slow to do after every event.
    pub fn check_disks(&mut self) {
        self.forget_repaired_flips();
        for host in self.hosts.values() {
            let Some(node) = &host.node else { continue };
            let status = node.status();
            self.checkers.quorum.check(
                &status,
                &host.disk,
                "/data/__cluster_metadata-0",
                &mut self.checkers.violations,
            );
            if !self.checkers.scrub.has_flip(status.node_id) {
                self.checkers.replicas.check(&status, &host.disk, &mut self.checkers.violations);
            }
            if self.checkers.acls.is_enabled() {
                forbidden::check(node, &mut self.checkers.violations);
            }
        }
    }

    pub fn forget_repaired_flips(&mut self) {
        self.hosts.iter().for_each(|(id, host)| self.checkers.scrub.forget_repaired(*id, &host.disk));
    }

    /// Checks the result of compaction, once the cluster is idle.
    pub fn check_compaction(&mut self) {
        let Checkers { acknowledged, violations, .. } = &mut self.checkers;
        for host in self.hosts.values() {
            let Some(node) = &host.node else { continue };
            let status = node.status();
            compacted::check(&status, &host.disk, acknowledged, violations);
            if self.compactions == 0 && compacted::has_work_for_cleaner(&status, &host.disk) {
                violations.report(Checker::Compacted, "the log cleaner never ran".to_owned());
            }
        }
    }

    /// Prints every node's partition states to the trace.
    pub fn print_statuses(&self) {
        let statuses = self.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status);
        for status in statuses.filter(|_| self.trace.is_printed) {
            for partition in status.broker.iter().flat_map(|broker| &broker.partitions) {
                let (id, p) = (status.node_id, partition);
                let (epoch, start, high_watermark, end) = (p.leader_epoch, p.log_start, p.high_watermark, p.log_end);
                let leads = if p.is_leader { "leads" } else { "has" };
                eprintln!(
                    "node {id} {leads} {}-{} epoch {epoch}: {start} to {high_watermark} to {end}, ISR {:?}",
                    p.topic, p.partition, p.isr
                );
            }
        }
    }

    // Events.

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Dial(pipe) => self.on_dial(pipe),
            Event::Deliver(pipe, side) => self.on_deliver(pipe, side),
            Event::Run { node, incarnation, id, job } => self.on_run(node, incarnation, id, job),
            Event::Remote(number) => self.continue_remote_job(number),
            Event::Wake(client) => {
                let now = self.now;
                self.clients[client].on_wake(now, &mut self.checkers);
                self.checkers.collect();
                self.run_actions(client);
            }
        }
    }

    fn on_run(&mut self, node: i32, incarnation: u32, id: WorkId, job: Box<Job>) {
        let host = &self.hosts[&node];
        if host.incarnation != incarnation || host.node.is_none() {
            return;
        }
        if host.is_paused {
            return self.post(RETRY_MS, Event::Run { node, incarnation, id, job });
        }
        let (now, output) = (self.now, job.run());
        self.compactions += usize::from(matches!(output, Output::Clean(..)));
        self.trace.event(now.mono_ms, "~done", &[node as u8]);
        if matches!(output, Output::Write(_)) {
            return self.submit(node, Traffic::Written(id, output));
        }
        self.notify(node, |node| node.done(id, output, now));
        self.touched.insert(node);
    }

    fn start_work(&mut self, node: i32, incarnation: u32, id: WorkId, work: Work) {
        let output = match work {
            Work::Job(job @ (Job::DeriveCredential(_) | Job::ProveScram(_))) => job.run(),
            Work::Job(Job::Remote(store, job))
                if !matches!(*job, tiering::Job::Export(..) | tiering::Job::Snapshot(_, None)) =>
            {
                return self.start_remote_job(node, id, Job::Remote(store, job));
            }
            Work::Job(job) => {
                let delay = self.disk_delay(node);
                return self.post(delay, Event::Run { node, incarnation, id, job: Box::new(job) });
            }
            // No port is ever in use on a simulated host.
            Work::TryConfig(_) => Output::Trial(Ok(())),
            Work::VerifyLogin { .. } | Work::ContinueLogin { .. } => {
                unreachable!("the simulator uses no external identity provider")
            }
        };
        if let Some(node) = &mut self.hosts.get_mut(&node).expect("a known host").node {
            node.done(id, output, self.now);
        }
    }

    fn on_dial(&mut self, id: PipeId) {
        let Some(pipe) = self.net.pipes.get(&id) else { return };
        let ([from, target], port) = (pipe.machines, pipe.port);
        let is_cut = self.net.delays(id, 1, self.now.mono_ms, &mut self.rng);
        let host = self.hosts.get_mut(&target).expect("a known host");
        if is_cut || !host.is_powered {
            return self.post(RETRY_MS, Event::Dial(id));
        }
        let Some(node) = &mut host.node else {
            return self.push(id, 0, Item::Refused);
        };
        host.conn_next += 1;
        let conn = ConnId(host.conn_next);
        // The kernel accepts connections even while the process is paused.
        let listener = PORTS.iter().position(|own| *own == port).expect("a known port");
        node.accepted(conn, listener, IpAddr::from([10, 0, 0, from as u8]), self.now);
        let end = End::Conn { node: target, incarnation: host.incarnation, conn };
        let pipe = self.net.pipes.get_mut(&id).expect("looked up above");
        pipe.ends[1] = Some(end);
        // Deliver what the other side has already sent.
        for _ in 0..pipe.queues[1].len() {
            self.post(0, Event::Deliver(id, 1));
        }
        self.push(id, 0, Item::Up);
    }

    /// Sends an item to one end of a connection.
    fn push(&mut self, id: PipeId, side: usize, item: Item) {
        let delay = self.delay();
        if self.net.send(id, side, item, self.now.mono_ms) {
            self.post(delay, Event::Deliver(id, side));
        }
    }

    fn on_deliver(&mut self, id: PipeId, side: usize) {
        let Some(end) = self.net.pipes.get(&id).and_then(|pipe| pipe.ends[side]) else { return };
        if self.net.delays(id, side, self.now.mono_ms, &mut self.rng) {
            return self.post(RETRY_MS, Event::Deliver(id, side));
        }
        if let End::Link { node, incarnation, .. } | End::Conn { node, incarnation, .. } = end {
            self.flush_pipe(node, (id, side));
            let (host, pipe) = (&self.hosts[&node], &self.net.pipes[&id]);
            if !host.is_powered || host.is_paused {
                return self.post(RETRY_MS, Event::Deliver(id, side));
            }
            let Some(running) = host.node.as_ref().filter(|_| host.incarnation == incarnation) else {
                // A host resets a connection that it does not know.
                return self.close(end);
            };
            if let End::Conn { conn, .. } = end {
                let is_frame = matches!(pipe.queues[side].front(), Some(Item::Frame(_)));
                if is_frame && !running.may_read(conn) {
                    return self.post(1, Event::Deliver(id, side));
                }
            }
        }
        let pipe = self.net.pipes.get_mut(&id).expect("looked up above");
        let Some(item) = pipe.queues[side].pop_front() else { return };
        if matches!(item, Item::Closed | Item::Refused) {
            pipe.ends[side] = None;
            // The other end of a broken connection gets its own notification.
            if pipe.ends[1 - side].is_none() {
                self.net.pipes.remove(&id);
            }
        }
        self.arrive(end, item, (id, side));
    }

    fn arrive(&mut self, end: End, item: Item, pipe: (PipeId, usize)) {
        let now = self.now;
        match end {
            End::Client { client } => {
                match item {
                    Item::Up => {}
                    Item::Refused | Item::Closed => self.clients[client].on_closed(now),
                    Item::Frame(bytes) => {
                        self.trace.event(now.mono_ms, "~to client", &bytes);
                        self.clients[client].on_frame(&bytes, now, &mut self.checkers);
                    }
                }
                self.run_actions(client);
            }
            End::Link { node: id, link, .. } => {
                match item {
                    Item::Up => _ = self.notify(id, |node| node.link_up(link, now)),
                    Item::Refused => _ = self.notify(id, |node| node.link_down(link, true, now)),
                    Item::Closed => _ = self.notify(id, |node| node.link_down(link, false, now)),
                    Item::Frame(frame) => {
                        self.trace.event(now.mono_ms, "~to link", &frame);
                        self.submit(id, Traffic::Response { link, frame, pipe });
                    }
                }
                self.touched.insert(id);
            }
            End::Conn { node: id, conn, .. } => {
                match item {
                    Item::Up | Item::Refused => {}
                    Item::Closed => _ = self.notify(id, |node| node.closed(conn, now)),
                    Item::Frame(frame) => {
                        self.trace.event(now.mono_ms, "~to node", &frame);
                        self.submit(id, Traffic::Request { conn, frame, pipe });
                    }
                }
                self.touched.insert(id);
            }
        }
    }

    // Effects of nodes and actions of clients.

    fn execute(&mut self, id: i32, effect: Effect) {
        let incarnation = self.hosts[&id].incarnation;
        match effect {
            Effect::Respond { conn, frame, .. } => {
                if let Some((pipe, side)) = self.net.find(End::Conn { node: id, incarnation, conn }) {
                    self.push(pipe, 1 - side, Item::Frame(testing::assemble(&frame)));
                }
            }
            Effect::Close { conn, .. } => self.close(End::Conn { node: id, incarnation, conn }),
            Effect::Connect { link, host, port, .. } => {
                let target = host.trim_start_matches("host").parse().expect("a known host");
                let pipe = self.net.dial(End::Link { node: id, incarnation, link }, target, port);
                let delay = self.delay();
                self.post(delay, Event::Dial(pipe));
            }
            Effect::Send { link, frame } => {
                if let Some((pipe, side)) = self.net.find(End::Link { node: id, incarnation, link }) {
                    self.push(pipe, 1 - side, Item::Frame(testing::assemble(&frame)));
                }
            }
            Effect::Disconnect { link } => {
                self.disconnects += 1;
                self.close(End::Link { node: id, incarnation, link });
            }
            Effect::Run { id: work_id, work } => self.start_work(id, incarnation, work_id, work),
            Effect::Stopped => self.kill(id),
            Effect::Fatal { message } => {
                // A node stops before it applies a second history, so the quorum's checker would not see that.
                let checker =
                    if message.contains("has committed records") { Checker::Quorum } else { Checker::Liveness };
                self.checkers.violation(checker, format!("node {id} stopped with a fatal error: {message}"));
                self.kill(id);
            }
        }
    }

    /// Closes one end. Its sent data still arrives, and its incoming data is dropped.
    fn close(&mut self, end: End) {
        let Some((id, side)) = self.net.find(end) else { return };
        let pipe = self.net.pipes.get_mut(&id).expect("found above");
        pipe.queues[side].clear();
        pipe.ends[side] = None;
        if pipe.ends[1 - side].is_some() {
            self.push(id, 1 - side, Item::Closed);
        } else {
            self.net.pipes.remove(&id);
        }
    }

    fn run_actions(&mut self, client: usize) {
        for action in self.clients[client].take_actions() {
            match action {
                Action::Dial(node, port) => {
                    self.close(End::Client { client });
                    let pipe = self.net.dial(End::Client { client }, node, port);
                    let delay = self.delay();
                    self.post(delay, Event::Dial(pipe));
                }
                Action::Send(frame) => {
                    if let Some((pipe, side)) = self.net.find(End::Client { client }) {
                        // The frame is queued until the connection is accepted, because it has no
                        // other end before that.
                        self.push(pipe, 1 - side, Item::Frame(frame[4..].to_vec()));
                    }
                }
                Action::Close => self.close(End::Client { client }),
                Action::Note(what) => self.note(&format!("client {client}: {what}")),
                Action::WakeAt(at_ms) => {
                    let delay = (at_ms - self.now.mono_ms).max(0);
                    self.post(delay, Event::Wake(client));
                }
            }
        }
    }

    // Host faults.

    pub fn start(&mut self, id: i32) {
        let (now, planted, seed) = (self.now, self.planted, self.rng.u64(..));
        let host = self.hosts.get_mut(&id).expect("a known host");
        if !host.is_powered || host.node.is_some() {
            return;
        }
        host.incarnation += 1;
        host.is_paused = false;
        host.not_before_ms = 0;
        match Node::start_with(host.config.clone(), Arc::new(host.disk.clone()), seed, planted, now) {
            Ok(mut node) => {
                (1..THREADS).filter(|_| self.has_threads).for_each(|_| _ = node.add_thread());
                self.store.iter().for_each(|store| node.set_remote_store(store.open()));
                host.node = Some(node);
            }
            Err(error) => self.checkers.violation(Checker::Liveness, format!("node {id} does not start: {error}")),
        }
        self.note(&format!("start {id}"));
        self.touched.insert(id);
    }

    /// Starts a controlled shutdown. The process ends when the node reports that it has stopped.
    pub fn stop(&mut self, id: i32) {
        let now = self.now;
        if let Some(node) = &mut self.hosts.get_mut(&id).expect("a known host").node {
            node.shutdown(now);
        }
        self.touched.insert(id);
        self.note(&format!("stop {id}"));
    }

    /// Kills the process. Its kernel closes its connections.
    pub fn kill(&mut self, id: i32) {
        self.end_remote_jobs(id);
        let host = self.hosts.get_mut(&id).expect("a known host");
        host.node = None;
        host.is_paused = false;
        // The node may start again within this millisecond.
        self.checkers.evacuations.on_impaired(id, self.now.mono_ms);
        self.note(&format!("kill {id}"));
        for (pipe, side) in self.net.of_machine(id) {
            if let Some(end) = self.net.pipes[&pipe].ends[side] {
                self.close(end);
            }
        }
    }

    /// Powers a host off, which loses its unsynced writes. Its peers are not notified.
    pub fn cut_power(&mut self, id: i32) {
        self.end_remote_jobs(id);
        let host = self.hosts.get_mut(&id).expect("a known host");
        host.node = None;
        host.is_paused = false;
        host.is_powered = false;
        host.disk.lose_power(&mut self.rng);
        for (pipe, side) in self.net.of_machine(id) {
            let pipe = self.net.pipes.get_mut(&pipe).expect("listed");
            // The host's incoming data is dropped.
            pipe.queues[side].clear();
        }
        self.note(&format!("power off {id}"));
    }

    pub fn pause(&mut self, id: i32, is_paused: bool) {
        let host = self.hosts.get_mut(&id).expect("a known host");
        host.is_paused = is_paused && host.node.is_some();
        self.touched.insert(id);
        self.note(&format!("{} {id}", if is_paused { "pause" } else { "resume" }));
    }

    /// Ends the faults of a host, and starts its node if that is down.
    pub fn restore(&mut self, id: i32) {
        let host = self.hosts.get_mut(&id).expect("a known host");
        host.is_powered = true;
        host.slow_disk_ms = None;
        if host.is_paused {
            self.pause(id, false);
        }
        self.start(id);
    }

    /// Breaks a random connection and notifies both ends.
    pub fn break_connection(&mut self) {
        let ids: Vec<PipeId> = self.net.pipes.keys().copied().collect();
        let Some(&id) = self.rng.choice(&ids) else { return };
        let pipe = self.net.pipes.get_mut(&id).expect("listed");
        pipe.queues.iter_mut().for_each(|queue| queue.clear());
        self.push(id, 0, Item::Closed);
        self.push(id, 1, Item::Closed);
        self.note("a connection breaks");
    }
}

/// A node's view of the quorum and the partitions, for the trace.
fn view(node: &Node, status: &NodeStatus) -> String {
    let quorum = &status.quorum;
    let mut out =
        format!("quorum {:?}@{}{}", quorum.leader, quorum.epoch, if status.active_controller { " active" } else { "" });
    for topic in node.image().topics.values() {
        for (number, p) in &topic.partitions {
            let (last, elr) = (&p.last_known_elr, &p.elr);
            out += &format!(", {number}: {}@{} isr {:?} elr {elr:?} last {last:?}", p.leader, p.leader_epoch, p.isr);
        }
    }
    for partition in status.broker.iter().flat_map(|broker| &broker.partitions).filter(|p| p.is_leader) {
        out += &format!(", leads {} {:?}", partition.partition, partition.isr);
    }
    out
}
