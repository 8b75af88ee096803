//! The event loop. One thread waits for sockets, signals, workers and timers, passes the events to the node, and
//! carries out the node's effects. When it gets busy, further threads take over some sockets (`network_thread.rs`).
//!
//! A turn delivers all events, runs the appends that they have queued (`watchdog.rs`), lets the node finish its turn, carries out effects until none are left, and writes the
//! output. A request is answered in the turn that read it, unless it waits for other nodes. Sockets are edge-triggered
//! and registered for both interests from the start, which saves system calls.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use broker::{ConnId, Effect, Frame, LinkId, Node, Output, Work, WorkId};
use metadata::config::{Listener, NodeConfig};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use protocol::time::Now;

use crate::channel::{Channel, Encryption, Purpose, ReadEnd, connect_result};
use crate::channels::{Channels, Pass};
use crate::client_sockets::SocketKind;
use crate::clock;
use crate::complaints::Complaints;
use crate::connection_limits::{AcceptRate, DescriptorReserve, has_host_names, per_ip_max};
use crate::credential_providers::CredentialProviders;
use crate::denial_limit;
use crate::dial::{Dials, Target};
use crate::frame::Limit;
use crate::handshakes::Handshakes;
use crate::http::{Http, HttpSettings};
use crate::listening::{ListenerSet, OpenListener, name_of};
use crate::logging;
use crate::metrics::{Metrics, Names};
use crate::network_thread::{self, LoadMeter};
use crate::secured::TlsContexts;
use crate::shared::{FIRST, NodeLock, Shared, ThreadMessage};
use crate::signals::{self, SignalAction, Signals};
use crate::sockets;
use crate::supervisor::Supervisor;
use crate::watchdog::{EventLoop, Watchdog};
use crate::workers::{Job, JobResult, Workers};

mod admission;
mod faults;
mod handshake;
mod links;
mod logins;
mod pages;

use admission::Admission;

const WAKER: Token = Token(0);
const SIGNALS: Token = Token(1);
/// Listeners and connections get the following tokens, which are never reused.
const TOKEN_FIRST: usize = 2;

const EVENTS_MAX: usize = 1024;
/// One listener's share of a turn.
const ACCEPTS_MAX: usize = 128;
const HOUSEKEEPING_MS: i64 = 500;
/// At shutdown, the other threads get this long to write the last responses.
const DRAIN_MS: u32 = 1_000;
/// The loop checks the node's status this often until the node is ready.
const START_POLL_MS: i64 = 10;

pub struct Reactor {
    poll: Poll,
    /// This is `None` during a step.
    events: Option<Events>,
    node: NodeLock,
    config: Arc<NodeConfig>,
    listening: ListenerSet,
    pages: pages::Pages,
    signals: Signals,
    pub(crate) supervisor: Supervisor,
    workers: Workers,
    dials: Dials,
    channels: Channels,
    per_ip: HashMap<IpAddr, i32>,
    per_ip_max: HashMap<IpAddr, i32>,
    accept_rate: AcceptRate,
    token_next: usize,
    secured: TlsContexts,
    handshakes: Handshakes,
    providers: CredentialProviders,
    logins: logins::Logins,
    complaints: Complaints,
    metrics: Metrics,
    load: LoadMeter,
    is_balance_due: bool,
    started_ms: i64,
    housekeeping_ms: i64,
    has_logged_start: bool,
    status_at_ms: i64,
    shutting_down: bool,
    /// The node got an event after its turn and needs another turn.
    touched: bool,
    exit: Option<ExitCode>,
    exited: Option<Receiver<ExitCode>>,
}

impl Reactor {
    pub fn new(
        node: Node,
        config: Arc<NodeConfig>,
        listeners: Vec<TcpListener>,
        (http, names): (Http, Names),
        (secured, providers): (TlsContexts, CredentialProviders),
        now: Now,
    ) -> io::Result<Reactor> {
        let poll = Poll::new()?;
        let signals = Signals::open(poll.registry(), SIGNALS)?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let mut workers = Workers::start(waker.clone(), &config)?;
        let (watchdog, exited) = Watchdog::start(workers.disks.clone())?;
        if providers.are_needed() {
            workers.start_login_threads()?;
        }
        let mut listening = ListenerSet::new(watchdog.sockets.clone());
        let mut token_next = TOKEN_FIRST;
        for (listener, socket) in config.listeners.iter().zip(listeners) {
            listening.add(listener.clone(), socket, Token(token_next), poll.registry())?;
            token_next += 1;
        }
        let settings = HttpSettings { config: config.clone(), tls: secured.of_pages().cloned() };
        let http = http.start(settings, waker.clone(), DescriptorReserve::current().http_connections_max())?;
        let shared = Shared::new(node, waker, watchdog);
        Ok(Reactor {
            channels: Channels::new(&shared),
            poll,
            events: Some(Events::with_capacity(EVENTS_MAX)),
            node: NodeLock::first(shared),
            token_next,
            listening,
            pages: pages::Pages::new(http, names),
            signals,
            supervisor: Supervisor::default(),
            workers,
            dials: Dials::default(),
            per_ip: HashMap::new(),
            per_ip_max: per_ip_max(&config.max_connections_per_ip_overrides, true),
            accept_rate: AcceptRate::new(config.max_connection_creation_rate, now.mono_ms),
            secured,
            handshakes: Handshakes::default(),
            providers,
            logins: logins::Logins::default(),
            complaints: Complaints::default(),
            metrics: Metrics::default(),
            load: LoadMeter::default(),
            is_balance_due: false,
            started_ms: now.mono_ms,
            housekeeping_ms: now.mono_ms + HOUSEKEEPING_MS,
            has_logged_start: false,
            status_at_ms: now.mono_ms,
            shutting_down: false,
            touched: false,
            exit: None,
            exited: Some(exited),
            config,
        })
    }

    pub fn run(mut self) -> ExitCode {
        let (watchdog, exited) = (self.node.shared_ref().watchdog.clone(), self.exited.take().expect("it runs once"));
        watchdog.run(format!("network-{FIRST}"), Box::new(self));
        exited.recv().expect("the watchdog keeps the sender")
    }

    fn handle_events(&mut self, events: &mut Events) {
        let timeout = self.timeout();
        let Reactor { poll, node, channels, metrics, load, .. } = self;
        let (broken, polled, pass) = node.unlocked(|| channels.wait((poll, events), timeout, load, metrics));
        if let Err(error) = polled
            && error.kind() != ErrorKind::Interrupted
        {
            tracing::error!(%error, "waiting for events failed");
            self.exit = Some(ExitCode::FAILURE);
            return;
        }
        self.node.shared().woke(FIRST);
        for token in broken {
            self.on_closed(token, clock::now());
        }
        for event in events.iter() {
            self.on_event(event);
        }
        self.accept_all();
        self.deliver(pass);
        for token in self.channels.take_handshaking() {
            if self.write_handshake(token) {
                self.queue_handshake(token);
            }
        }
        // The readable bytes have been read by now. A paused connection must not hide that its peer has died.
        for event in events.iter().filter(|event| event.is_error()) {
            self.on_closed(event.token(), clock::now());
        }
        self.housekeeping();
    }

    fn deliver(&mut self, pass: Pass) {
        for (token, end) in self.channels.hand_on(&mut self.node, pass, &mut self.metrics) {
            self.on_over(token, end);
        }
    }

    fn timeout(&mut self) -> Duration {
        let has_messages = !self.node.shared().may_sleep(FIRST);
        if has_messages
            || self.touched
            || !self.node.writes.is_empty()
            || self.listening.open.iter().any(|open| open.waiting)
        {
            return Duration::ZERO;
        }
        let mut at = self.node.shared().back_at(FIRST, self.housekeeping_ms);
        if !self.has_logged_start {
            at = at.min(self.status_at_ms);
        }
        let now_ms = clock::mono_ms();
        Duration::from_millis(at.saturating_sub(now_ms).clamp(0, HOUSEKEEPING_MS) as u64)
    }

    fn on_event(&mut self, event: &mio::event::Event) {
        let token = event.token();
        match token {
            WAKER => self.on_workers(),
            SIGNALS => self.on_signal(),
            _ if self.listening.on_event(token) => {}
            _ => self.on_dialled(token, event),
        }
    }

    /// Handles the result of a connection attempt. `Channels::wait` handles the events of established connections.
    fn on_dialled(&mut self, token: Token, event: &mio::event::Event) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        let is_tls_pending = matches!(channel.encryption, Encryption::Handshaking { .. });
        if let Purpose::Link { id, connected: false } = channel.purpose
            && !is_tls_pending
        {
            match connect_result(&channel.stream) {
                None => {}
                Some(Ok(())) => {
                    self.on_connected(token, id);
                    self.channels.on_event(event);
                }
                Some(Err(error)) => {
                    self.forget(token);
                    let next = self.dials.failed(id, &error);
                    self.dial(id, next);
                }
            }
        }
    }

    fn on_over(&mut self, token: Token, end: ReadEnd) {
        match end {
            ReadEnd::Broken(error) => tracing::debug!(%error, "a connection broke while reading"),
            ReadEnd::Refused(error) => match self.channels.get(token).map(|channel| channel.purpose) {
                Some(purpose @ Purpose::Conn { .. }) => self.complain(purpose, &error.to_string()),
                _ => tracing::warn!(%error, "connection to another node closed"),
            },
            _ => {}
        }
        self.on_closed(token, clock::now());
    }

    /// Cleans up a connection that either side has closed.
    fn on_closed(&mut self, token: Token, now: Now) {
        let Some(purpose) = self.forget(token) else { return };
        self.touched = true;
        match purpose {
            Purpose::Conn { id, .. } => self.node.closed(id, now),
            Purpose::Link { id, .. } => {
                self.node.shared().links.remove(&id);
                self.dials.abandon(id, now.mono_ms);
                self.node.link_down(id, false, now);
            }
        }
    }

    /// Drops the socket and the loop's state for it.
    fn forget(&mut self, token: Token) -> Option<Purpose> {
        let channel = self.channels.remove(token)?;
        self.node.shared().closed(token);
        self.count_out(channel.purpose);
        Some(channel.purpose)
    }

    fn count_out(&mut self, purpose: Purpose) {
        if let Purpose::Link { id, .. } = purpose {
            self.providers.link_closed(id);
        }
        if let Purpose::Conn { id, peer, listener } = purpose {
            self.providers.closed(id);
            self.logins.on_closed(peer, id);
            self.metrics.closed += 1;
            self.listening.disconnected(listener);
            if let Some(count) = self.per_ip.get_mut(&peer) {
                *count -= 1;
                if *count == 0 {
                    self.per_ip.remove(&peer);
                }
            }
        }
    }

    fn accept_all(&mut self) {
        for at in 0..self.listening.open.len() {
            let mut taken = 0;
            while self.listening.open[at].waiting && taken < ACCEPTS_MAX {
                let (now_ms, is_protected) = (clock::mono_ms(), self.listening.is_protected(at, &self.config));
                let is_early = !is_protected && !self.accept_rate.allows(now_ms);
                if is_early || !self.listening.open[at].may_accept(&self.config, now_ms) {
                    // The next housekeeping continues with the backlog.
                    self.listening.open[at].waiting = false;
                    break;
                }
                taken += 1;
                match self.listening.open[at].accept() {
                    Ok((stream, address)) => {
                        if !is_protected {
                            self.accept_rate.record();
                        }
                        self.accept(at, stream, address.ip().to_canonical());
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => self.listening.open[at].waiting = false,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        // The process is probably out of file descriptors. The next housekeeping retries the backlog.
                        let open = &mut self.listening.open[at];
                        tracing::warn!(%error, listener = open.listener.name, "the listener cannot accept a connection");
                        open.waiting = false;
                        self.report_if_out_of_descriptors(&error, "accept connections");
                    }
                }
            }
        }
    }

    /// `at` is the listener's index among the open listeners.
    fn accept(&mut self, at: usize, mut stream: TcpStream, peer: IpAddr) {
        let OpenListener { listener, token: by, .. } = &self.listening.open[at];
        let (by, place) = (*by, self.config.listeners.iter().position(|other| other == listener));
        let place = place.expect("only listeners of the configuration are open");
        let admission = self.admission(at, &stream, peer);
        if let Admission::Refused(limit) = admission {
            self.metrics.refused += 1;
            return tracing::debug!(%peer, limit, "connection refused");
        }
        let listener = &self.listening.open[at].listener;
        let encryption = match self.encryption_of(&listener.name) {
            Ok(encryption) => encryption,
            Err(error) => return tracing::error!(%peer, listener = listener.name, error, "connection refused"),
        };
        let token = self.new_token();
        let both = Interest::READABLE | Interest::WRITABLE;
        let prepared = sockets::configure(&stream, &self.config, false)
            .and_then(|()| self.poll.registry().register(&mut stream, token, both));
        if let Err(error) = prepared {
            return tracing::debug!(%peer, %error, "the connection broke right after it was accepted");
        }
        let id = ConnId(token.0 as u64);
        let purpose = Purpose::Conn { id, listener: by, peer };
        let frame_max = Limit(self.config.socket_request_max_bytes.max(0) as usize, "socket.request.max.bytes");
        let mut channel = Channel::new(stream, purpose, frame_max, clock::mono_ms());
        channel.encryption = encryption;
        if !self.listening.open[at].listener.kind_is_controller {
            let sockets = &self.node.shared_ref().watchdog.sockets;
            channel.registration = Some(sockets.register(&channel.stream, SocketKind::Connection));
        }
        self.channels.insert(token, channel);
        *self.per_ip.entry(peer).or_default() += 1;
        self.listening.open[at].connected();
        self.metrics.accepted += 1;
        self.node.accepted(id, place, peer, clock::now());
        if admission == Admission::NodesOnly {
            self.node.accepted_over_limit(id, clock::now());
        }
    }

    /// Applies dynamic configuration changes.
    fn follow_config(&mut self) {
        if Arc::ptr_eq(&self.config, self.node.config()) {
            return;
        }
        let previous = std::mem::replace(&mut self.config, self.node.config().clone());
        let overrides = &self.config.max_connections_per_ip_overrides;
        if *overrides != previous.max_connections_per_ip_overrides {
            self.per_ip_max = per_ip_max(overrides, false);
            if has_host_names(overrides) {
                self.workers.submit(Job::ResolveLimits { overrides: overrides.clone() });
            }
        }
        self.accept_rate.set_rate(self.config.max_connection_creation_rate);
        self.workers.set_cleaner_rate(self.config.log_cleaner_io_max_bytes_per_second);
        if let Err(error) = self.workers.want_cleaners(self.config.log_cleaner_threads.max(0) as usize) {
            tracing::error!(%error, "log.cleaner.threads: the node cannot start another thread");
        }
        self.secured.keep(&self.config, &self.workers, clock::mono_ms(), true);
        self.providers.follow(&self.config);
        if let Some(Err(error)) = self.providers.are_needed().then(|| self.workers.start_login_threads()) {
            tracing::error!(%error, "the node cannot start a thread for logins");
        }
        self.follow_listeners();
        self.update_http();
    }

    fn follow_listeners(&mut self) {
        let backlog = self.config.socket_listen_backlog_size;
        for listener in self.listening.follow(&self.config.listeners, clock::mono_ms()) {
            self.workers.submit(Job::Listen { listener, backlog });
        }
    }

    fn on_listening(&mut self, listener: Listener, result: Result<TcpListener, String>) {
        let is_wanted = self.config.listeners.contains(&listener);
        let token = self.new_token();
        let opened = result.and_then(|socket| match is_wanted {
            true => self
                .listening
                .add(listener.clone(), socket, token, self.poll.registry())
                .map_err(|error| error.to_string()),
            false => Ok(()),
        });
        match &opened {
            Ok(()) if is_wanted => tracing::info!("listening on {}", name_of(&listener)),
            Ok(()) => {}
            Err(error) => tracing::error!("{error}"),
        }
        self.listening.opened(&listener, opened.is_ok(), clock::mono_ms());
    }

    fn new_token(&mut self) -> Token {
        self.token_next += 1;
        Token(self.token_next - 1)
    }

    /// Runs the node's turn and carries out its effects. Their output is written after the node is unlocked.
    fn finish_turn(&mut self) {
        let now = clock::now();
        for token in self.channels.evict_slow_readers(FIRST, &mut self.node) {
            self.on_closed(token, now);
        }
        self.touched = false;
        // Messages come first, because they are older than the node's new effects.
        for message in self.node.shared().take_messages(FIRST) {
            self.on_message(message, now);
        }
        if std::mem::take(&mut self.is_balance_due) {
            network_thread::balance(FIRST, &self.poll, &mut self.node, &mut self.channels, &mut self.load);
        }
        self.node.turn(now);
        // A request's measured time includes this turn.
        let now = clock::now();
        while let Some(effect) = self.node.next_effect() {
            self.carry_out(effect, now);
        }
        self.answer_http();
        self.follow_config();
        if let Some(levels) = self.node.take_log_levels() {
            logging::set_levels(&levels);
        }
        self.log_started();
        self.channels.has_company = self.node.shared_ref().threads() > 1;
        self.channels.resume_all(FIRST, &mut self.node);
    }

    fn on_message(&mut self, message: ThreadMessage, now: Now) {
        match message {
            ThreadMessage::Send(token, frame) => self.channels.send(token, frame),
            ThreadMessage::Close(token, reason) => self.close(token, &reason),
            ThreadMessage::Reserved(token) => self.channels.on_reserved(token),
            ThreadMessage::Resume(token) => self.channels.resume(token),
            ThreadMessage::Effect(effect) => self.carry_out(effect, now),
            ThreadMessage::Adopt(token, channel) => {
                network_thread::adopt(&self.poll, &mut self.channels, token, *channel)
            }
            ThreadMessage::Closed(purpose, complaint) => {
                if let Some(complaint) = complaint {
                    self.complain(purpose, &complaint);
                }
                self.count_out(purpose);
            }
            // The first thread sends these itself.
            ThreadMessage::Drop(_) | ThreadMessage::CloseListener(_) | ThreadMessage::Finish => {}
        }
    }

    fn carry_out(&mut self, effect: Effect, now: Now) {
        match effect {
            Effect::Respond { conn, frame, asked } => {
                let token = Token(conn.0 as usize);
                if let Some(asked) = asked {
                    self.metrics.answered(asked, now.mono_ms);
                }
                self.send(token, frame);
            }
            Effect::Send { link, frame } => {
                if let Some(token) = self.node.shared_ref().links.get(&link).copied() {
                    self.send(token, frame);
                }
            }
            Effect::Close { conn, reason } => {
                let token = Token(conn.0 as usize);
                self.metrics.refused += u64::from(reason == broker::OVER_LIMIT);
                match self.node.shared_ref().owner(token) {
                    FIRST => self.close(token, &reason),
                    _ => self.node.shared().post(token, ThreadMessage::Close(token, reason)),
                }
            }
            Effect::Connect { link, listener, host, port } => self.connect(link, Target { listener, host, port }),
            Effect::Disconnect { link } => {
                self.dials.abandon(link, now.mono_ms);
                self.drop_link(link);
            }
            Effect::Run { id, work } => self.start_work(id, work),
            Effect::Stopped => self.stop(),
            Effect::Fatal { message } => {
                // The node has announced its failure to its peers.
                self.channels.write(&mut self.metrics);
                logging::end(&message)
            }
        }
    }

    fn send(&mut self, token: Token, frame: Frame) {
        match self.node.shared_ref().owner(token) {
            FIRST => self.channels.send(token, frame),
            _ => self.node.shared().post(token, ThreadMessage::Send(token, frame)),
        }
    }

    fn close(&mut self, token: Token, reason: &str) {
        if let Some(purpose @ Purpose::Conn { .. }) = self.channels.get(token).map(|channel| channel.purpose) {
            self.complain(purpose, reason);
            // Responses to earlier requests still go out if the socket takes them.
            self.channels.write_one(token, &mut self.metrics);
            self.on_closed(token, clock::now());
        }
    }

    fn drop_link(&mut self, link: LinkId) {
        let Some(token) = self.node.shared().links.remove(&link) else { return };
        match self.node.shared_ref().owner(token) {
            FIRST => drop(self.forget(token)),
            _ => self.node.shared().post(token, ThreadMessage::Drop(token)),
        }
    }

    fn start_work(&mut self, id: WorkId, work: Work) {
        match work {
            Work::Job(broker::Job::Write(work)) => self.node.writes.push((id, work)),
            Work::Job(job) => self.workers.submit(Job::Node { id, job }),
            Work::TryConfig(trial) => {
                let backlog = self.config.socket_listen_backlog_size;
                let keys = self.secured.to_check(trial.tls, &self.config);
                self.workers.submit(Job::TryConfig { id, listeners: trial.listeners, backlog, keys });
            }
            Work::VerifyLogin { conn, listener, mechanism, message } => {
                self.verify_login(id, conn, (listener, mechanism), message)
            }
            Work::ContinueLogin { link, listener, host, message } => {
                self.produce_login(id, link, (&listener, host), message)
            }
        }
    }

    fn on_workers(&mut self) {
        self.pages.take_questions();
        for done in self.workers.take_results() {
            match done {
                JobResult::Node { id, output, took } => {
                    let now = clock::now();
                    if matches!(output, Output::Flush(_)) {
                        self.metrics.flushed(took, now.mono_ms);
                    }
                    self.node.done(id, output, now);
                }
                JobResult::PageMade { page } => self.pages.on_metrics_page(page),
                JobResult::Listening { listener, result } => self.on_listening(listener, result),
                JobResult::HandshakeStep { token, session, result } => self.on_handshake_step(token, session, result),
                JobResult::LookedAtKeys { found } => {
                    self.secured.found(found);
                    self.update_http();
                }
                JobResult::LoginVerified { id, conn, exchange, verdict } => {
                    self.on_login_verified(id, conn, exchange, verdict)
                }
                JobResult::LoginProduced { id, link, exchange, next } => {
                    self.on_login_produced(id, link, exchange, next)
                }
                JobResult::ResolvedLimits { overrides, limits } => {
                    if overrides == self.config.max_connections_per_ip_overrides {
                        self.per_ip_max = limits;
                    }
                }
                JobResult::Resolved { host, addresses } => self.on_resolved(&host, addresses),
            }
        }
    }

    fn on_signal(&mut self) {
        for asked in self.signals.take() {
            match asked {
                SignalAction::Stop(signal) if self.shutting_down => {
                    tracing::info!(
                        "{signal} received again: the node is still shutting down; kill -9 would force an unclean shutdown"
                    );
                }
                SignalAction::Stop(signal) => {
                    self.shutting_down = true;
                    self.supervisor.stopping();
                    tracing::info!("Terminating process due to signal {signal}: shutting down");
                    self.node.shutdown(clock::now());
                }
                SignalAction::Threads => signals::log_threads(),
            }
        }
    }

    /// The node has stopped. Its last responses get a moment to leave.
    fn stop(&mut self) {
        let others = self.node.shared_ref().threads() - 1;
        self.node.shared().unfinished = others;
        self.node.shared().post_to_others(|| ThreadMessage::Finish);
        self.channels.write(&mut self.metrics);
        for _ in 0..DRAIN_MS {
            if self.node.shared_ref().unfinished == 0 {
                break;
            }
            self.node.unlocked(|| std::thread::sleep(Duration::from_millis(1)));
        }
        denial_limit::poll(i64::MAX);
        tracing::info!("stopped");
        self.exit = Some(ExitCode::SUCCESS);
    }

    fn log_started(&mut self) {
        if self.has_logged_start || clock::mono_ms() < self.status_at_ms {
            return;
        }
        let now_ms = clock::mono_ms();
        self.status_at_ms = now_ms + START_POLL_MS;
        if self.node.status().is_ready() {
            self.has_logged_start = true;
            self.supervisor.ready();
            let ms = now_ms - self.started_ms;
            // Test harnesses wait for this line in Kafka's wording.
            let node = self.config.node_id;
            tracing::info!(target: "kafka.server.KafkaRaftServer", ms, "[KafkaRaftServer nodeId={node}] Kafka Server started");
            // Older harnesses wait for the line of Kafka's ZooKeeper releases.
            tracing::info!(target: "kafka.server.KafkaServer", "[KafkaServer id={node}] started");
        }
    }

    fn housekeeping(&mut self) {
        if clock::mono_ms() < self.housekeeping_ms {
            return;
        }
        let now = clock::now();
        self.housekeeping_ms = now.mono_ms + HOUSEKEEPING_MS;
        for open in &mut self.listening.open {
            open.waiting = true;
        }
        if self.listening.is_retry_due(now.mono_ms) {
            self.follow_listeners();
        }
        for gone in self.listening.left(now.mono_ms) {
            for token in self.channels.by(gone) {
                self.on_closed(token, now);
            }
            self.node.shared().post_to_others(|| ThreadMessage::CloseListener(gone));
        }
        self.node.expire_over_limit(now);
        self.note_growth(now.mono_ms);
        self.node.sample_load(now);
        denial_limit::poll(now.mono_ms);
        self.close_endless_handshakes(now.mono_ms);
        self.secured.keep(&self.config, &self.workers, now.mono_ms, false);
        self.secured.warn_of_expiries(now.wall_ms);
        self.report_host_faults(now);
        self.expire_dials(now);
        for token in self.channels.idle(self.config.connections_max_idle_ms, now.mono_ms) {
            self.on_closed(token, now);
        }
        for token in self.channels.evict_slow_senders(&mut self.node) {
            self.on_closed(token, now);
        }
        let counted = std::mem::take(&mut self.node.shared().metrics);
        self.metrics.add(&counted, now.mono_ms);
        self.is_balance_due = true;
    }
}

impl EventLoop for Reactor {
    fn step(&mut self) -> Option<ExitCode> {
        if let Some(pass) = self.channels.continue_turn(&mut self.node) {
            self.deliver(pass);
            return None;
        }
        self.finish_turn();
        if self.exit.is_none() {
            let mut events = self.events.take().expect("the last step has returned them");
            self.handle_events(&mut events);
            self.events = Some(events);
        }
        self.exit
    }

    fn node(&mut self) -> &mut NodeLock {
        &mut self.node
    }
}
