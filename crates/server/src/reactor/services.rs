//! The duties that only the first thread has. Each service owns its state, and this file routes events, effects and the
//! workers' results to them.

use std::io;
use std::sync::Arc;

use broker::{LinkId, Output, Work, WorkId};
use metadata::config::NodeConfig;
use mio::net::TcpListener;
use mio::{Events, Waker};
use protocol::time::Now;

use super::acceptor::Acceptor;
use super::context::Context;
use super::dialer::Dialer;
use super::handshaker::{Handshaker, Outcome};
use super::lifecycle::Lifecycle;
use super::logins::Logins;
use super::pages::{Pages, Sources};
use crate::channel::Purpose;
use crate::connection_limits::DescriptorReserve;
use crate::credential_providers::CredentialProviders;
use crate::dial::Target;
use crate::http::{Http, HttpSettings};
use crate::metrics::Names;
use crate::secured::TlsContexts;
use crate::shared::{ClosedChannel, SIGNALS, WAKER};
use crate::signals::Signals;
use crate::supervisor::Supervisor;
use crate::workers::{Job, JobResult, Workers};
use crate::{clock, denial_limit};

/// The process opens these resources before its event loop starts.
pub struct Resources {
    /// The configuration that they were opened for.
    pub config: Arc<NodeConfig>,
    pub listeners: Vec<TcpListener>,
    pub http: Http,
    pub names: Names,
    pub keys: TlsContexts,
    pub providers: CredentialProviders,
    pub signals: Signals,
    pub supervisor: Supervisor,
    pub started_ms: i64,
}

pub struct Services {
    /// The configuration that the services have applied.
    config: Arc<NodeConfig>,
    workers: Workers,
    acceptor: Acceptor,
    dialer: Dialer,
    handshaker: Handshaker,
    logins: Logins,
    pages: Pages,
    lifecycle: Lifecycle,
    has_node_stopped: bool,
}

impl Services {
    pub fn start(cx: &mut Context, resources: Resources, workers: Workers, waker: Arc<Waker>) -> io::Result<Services> {
        let Resources { config, listeners, http, names, keys, providers, mut signals, supervisor, started_ms } =
            resources;
        signals.register(cx.poll.registry(), SIGNALS)?;
        let http =
            http.start(http_settings(&config, &keys), waker, DescriptorReserve::current().http_connections_max())?;
        Ok(Services {
            acceptor: Acceptor::new(cx, config.clone(), listeners, started_ms)?,
            dialer: Dialer::default(),
            handshaker: Handshaker::new(keys),
            logins: Logins::new(providers),
            pages: Pages::new(http, names),
            lifecycle: Lifecycle::new(signals, supervisor, started_ms),
            has_node_stopped: false,
            config,
            workers,
        })
    }

    pub fn next_deadline(&self) -> i64 {
        if self.acceptor.has_backlog() { 0 } else { self.lifecycle.next_deadline() }
    }

    pub fn on_events(&mut self, cx: &mut Context, events: &Events) {
        for event in events {
            match event.token() {
                WAKER => self.on_workers(cx),
                SIGNALS => self.lifecycle.on_signal(&mut cx.node),
                token if self.acceptor.on_event(token) => {}
                _ => self.dialer.on_event(cx, &mut self.handshaker, event),
            }
            self.route_handshake_outcomes(cx);
        }
        if self.acceptor.has_backlog() {
            // The limits must not count closed connections, and the node finds a listener by its index in the configuration.
            cx.node.pause();
            self.catch_up(cx);
            self.acceptor.accept_all(cx, self.handshaker.keys());
        }
    }

    pub fn continue_handshakes(&mut self, cx: &mut Context) {
        for token in cx.channels.take_handshaking() {
            self.handshaker.on_ready(cx, self.acceptor.listeners(), token);
            self.route_handshake_outcomes(cx);
        }
    }

    pub fn after_turn(&mut self, cx: &mut Context) {
        self.catch_up(cx);
        let sources =
            Sources { lifecycle: &self.lifecycle, listeners: self.acceptor.listeners(), keys: self.handshaker.keys() };
        self.pages.answer(cx, &self.workers, &sources);
        self.lifecycle.maybe_announce_start(&cx.node);
    }

    pub fn housekeeping(&mut self, cx: &mut Context, now: Now) {
        self.catch_up(cx);
        self.acceptor.housekeeping(cx, &self.workers, now.mono_ms);
        cx.node.expire_over_limit(now);
        self.pages.note_growth(cx, now.mono_ms);
        cx.node.sample_load(now);
        denial_limit::poll(now.mono_ms);
        self.handshaker.housekeeping(cx, &self.config, &self.workers, now);
        self.route_handshake_outcomes(cx);
        self.dialer.housekeeping(cx, now);
    }

    pub fn connect(&mut self, cx: &mut Context, link: LinkId, target: Target) {
        self.dialer.connect(cx, &self.workers, link, target);
    }

    pub fn disconnect(&mut self, cx: &mut Context, link: LinkId, now: Now) {
        self.dialer.disconnect(cx, link, now.mono_ms);
    }

    pub fn on_node_stopped(&mut self) {
        self.has_node_stopped = true;
    }

    pub fn has_node_stopped(&self) -> bool {
        self.has_node_stopped
    }

    pub fn start_work(&mut self, cx: &mut Context, id: WorkId, work: Work) {
        match work {
            Work::Job(job) => self.workers.submit(Job::Node { id, job }),
            Work::TryConfig(trial) => {
                let backlog = self.config.socket_listen_backlog_size;
                let keys = self.handshaker.keys().to_check(trial.tls, &self.config);
                self.workers.submit(Job::TryConfig { id, listeners: trial.listeners, backlog, keys });
            }
            Work::VerifyLogin { conn, listener, mechanism, message } => {
                self.logins.verify_login(cx, &self.workers, id, conn, (listener, mechanism), message)
            }
            Work::ContinueLogin { link, listener, host, message } => {
                self.logins.produce_login(cx, &self.workers, id, link, (&listener, host), message)
            }
        }
    }

    fn on_workers(&mut self, cx: &mut Context) {
        self.pages.take_questions();
        for done in self.workers.take_results() {
            match done {
                JobResult::Node { id, output, took } => {
                    if matches!(output, Output::Flush(_)) {
                        cx.metrics.flushed(took, clock::mono_ms());
                    }
                    cx.node.on_done(id, output);
                }
                JobResult::PageMade { audience, page } => self.pages.on_metrics_page(audience, page),
                JobResult::Listening { listener, result } => self.acceptor.on_listening(cx, listener, result),
                JobResult::HandshakeStep { token, session, result } => {
                    self.handshaker.on_step(cx, token, session, result)
                }
                JobResult::LookedAtKeys { found } => {
                    self.handshaker.on_keys_reloaded(found);
                    self.pages.follow(http_settings(&self.config, self.handshaker.keys()));
                }
                JobResult::LoginVerified { id, conn, exchange, verdict } => {
                    self.logins.on_login_verified(cx, &self.workers, id, conn, exchange, verdict)
                }
                JobResult::LoginProduced { id, link, exchange, next } => {
                    self.logins.on_login_produced(cx, id, link, exchange, next)
                }
                JobResult::ResolvedLimits { overrides, limits } => self.acceptor.on_limits_resolved(&overrides, limits),
                JobResult::Resolved { host, addresses } => self.dialer.on_resolved(cx, &host, addresses),
            }
        }
    }

    fn route_handshake_outcomes(&mut self, cx: &mut Context) {
        while let Some(outcome) = self.handshaker.next_outcome() {
            match outcome {
                Outcome::Run(step) => self.workers.submit(*step),
                Outcome::ClientDone { listener, is_successful } => {
                    self.acceptor.count_log_in(cx, listener, is_successful)
                }
                Outcome::LinkUp(token, link) => self.dialer.on_link_up(cx, token, link),
                Outcome::LinkFailed(token, link, why) => self.dialer.on_handshake_failed(cx, token, link, &why),
            }
        }
    }

    /// Applies the closed connections and the configuration changes that any thread has seen.
    fn catch_up(&mut self, cx: &mut Context) {
        while let Some(closed) = { cx.node.shared().next_closed() } {
            self.on_closed(cx, closed);
        }
        if !Arc::ptr_eq(&self.config, cx.node.config()) {
            self.follow_config(cx.node.config().clone());
        }
    }

    fn on_closed(&mut self, cx: &mut Context, closed: ClosedChannel) {
        match closed.purpose {
            Purpose::Conn { id, listener, peer } => {
                if let Some(why) = closed.complaint {
                    self.acceptor.complain(cx, listener, peer, &why);
                }
                cx.metrics.closed += 1;
                self.acceptor.on_closed(listener, peer);
                self.logins.on_closed(peer, id);
            }
            Purpose::Link { id, .. } => {
                if let Some(error) = closed.complaint {
                    tracing::warn!(%error, "connection to another node closed");
                }
                self.dialer.disconnect(cx, id, clock::mono_ms());
                self.logins.on_link_closed(id);
            }
        }
    }

    fn follow_config(&mut self, config: Arc<NodeConfig>) {
        self.workers.set_cleaner_rate(config.log_cleaner_io_max_bytes_per_second);
        self.handshaker.follow_config(&config, &self.workers, self.lifecycle.is_starting());
        self.logins.follow_config(&config);
        self.acceptor.follow_config(config.clone(), &self.workers);
        self.pages.follow(http_settings(&config, self.handshaker.keys()));
        self.config = config;
    }
}

fn http_settings(config: &Arc<NodeConfig>, keys: &TlsContexts) -> HttpSettings {
    HttpSettings { config: config.clone(), tls: keys.of_pages().cloned() }
}
