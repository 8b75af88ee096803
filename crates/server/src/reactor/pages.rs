//! The HTTP routes for health and metrics.

use broker::{Node, NodeStatus};
use mio::Token;

use crate::clock;
use crate::encrypted_http;
use crate::http::{Answer, HttpStream, Reply};
use crate::metrics::{self, Facts, Growth, IdleTime, ListenerFacts, Names, Process};
use crate::workers::Job;

use super::Reactor;

/// Answers 200 if an orchestrator may restart this node now.
fn can_stop(node: &mut Node) -> Answer {
    match node.can_stop(clock::now()) {
        Some(verdict) => Reply::text(if verdict.may_stop { 200 } else { 503 }, verdict.lines.join("\n") + "\n").into(),
        None => Answer::Later,
    }
}

/// Like `/readyz`, but all replicas must also be in sync. A rolling restart waits for this before it stops the next
/// node.
const IN_SYNC: &str = "/readyz/in-sync";

/// Reports whether the node serves clients.
fn readiness(status: &NodeStatus, is_stopping: bool, path: &str) -> Reply {
    match &status.broker {
        _ if is_stopping => Reply::text(503, "shutting down\n"),
        Some(broker) if broker.is_full() => {
            let dirs: Vec<_> = broker.dirs.iter().map(|dir| dir.path.display().to_string()).collect();
            let text = "no room for records until topics are deleted or retention has run";
            Reply::text(503, format!("{}: {text}\n", dirs.join(", ")))
        }
        Some(broker) if status.is_ready() && path == IN_SYNC && broker.behind(status.node_id) > 0 => {
            let count = broker.behind(status.node_id);
            Reply::text(503, format!("{count} replicas here are not in sync yet\n"))
        }
        // Strimzi's probe expects 204, and Kubernetes accepts any 2xx.
        _ if status.is_ready() && path.starts_with("/v1") => Reply::text(204, ""),
        Some(broker) if status.is_ready() && broker.offline_dirs > 0 => {
            let count = broker.offline_dirs;
            Reply::text(200, format!("ready, without {count} of its log directories: see its log\n"))
        }
        Some(broker) if status.is_ready() && !broker.topics_waited_for.is_empty() => {
            let missing = broker.topics_waited_for.iter().map(|(topic, why)| format!("{topic}: {why}\n"));
            let missing: String = missing.collect();
            Reply::text(200, format!("ready, but clients wait for topics that cannot be created\n{missing}"))
        }
        _ if status.is_ready() => Reply::text(200, "ready\n"),
        Some(broker) => Reply::text(503, format!("the broker is {:?}\n", broker.state)),
        None => Reply::text(503, "the metadata quorum has no leader yet\n"),
    }
}

/// The state of `/metrics`, which a worker renders.
pub(super) struct MetricsPage {
    names: Names,
    /// Requests that arrive during the rendering share its result.
    is_under_way: bool,
    /// The finished page, kept for one turn for the waiting requests.
    made: Option<String>,
    /// The growth of the metadata log.
    growth: Growth,
    idle_time: IdleTime,
}

impl MetricsPage {
    pub fn new(names: Names) -> Self {
        MetricsPage {
            names,
            is_under_way: false,
            made: None,
            growth: Growth::default(),
            idle_time: IdleTime::default(),
        }
    }
}

impl Reactor {
    pub(super) fn accept_http(&mut self) {
        let Reactor { http, poll, token_next, secured, config, .. } = self;
        let begin = |stream| match config.zwirn_http_tls_listener.is_empty() {
            true => Ok(HttpStream { stream, is_encrypted: false }),
            false => encrypted_http::begin(stream, secured.of_pages()),
        };
        http.accept(poll.registry(), clock::mono_ms(), begin, || {
            *token_next += 1;
            Token(*token_next - 1)
        });
    }

    /// Resumes the requests that waited for a turn, a worker or another node.
    pub(super) fn resume_http(&mut self) {
        for token in self.http.waiting() {
            self.on_http(token);
        }
        self.metrics_page.made = None;
    }

    pub(super) fn on_http(&mut self, token: Token) {
        let Reactor { http, node, metrics_page, shutting_down, config, poll, .. } = self;
        let mut is_wanted = false;
        http.on_event(token, poll.registry(), config, |path| match path {
            "/can-stop" => can_stop(node),
            "/healthz" => Reply::text(200, "ok\n").into(),
            "/readyz" | IN_SYNC | "/v1/ready" | "/v1/ready/" => readiness(&node.status(), *shutting_down, path).into(),
            "/metrics" => match &metrics_page.made {
                Some(body) => {
                    let content_type = "text/plain; version=0.0.4; charset=utf-8";
                    Reply { status: 200, content_type, body: body.clone() }.into()
                }
                None => {
                    is_wanted = true;
                    Answer::Later
                }
            },
            _ => Answer::Elsewhere,
        });
        if is_wanted && !self.metrics_page.is_under_way {
            self.metrics_page.is_under_way = true;
            self.node.watch_lag(clock::now());
            let facts = Box::new(self.facts());
            self.workers.submit(Job::MakePage { facts, names: self.metrics_page.names.clone() });
        }
    }

    pub(super) fn on_metrics_page(&mut self, body: String) {
        self.metrics_page.is_under_way = false;
        self.metrics_page.made = Some(body);
    }

    /// Samples counters at regular intervals, so that rates do not depend on scrapes.
    pub(super) fn note_growth(&mut self, now_ms: i64) {
        self.metrics_page.growth.note(self.node.quorum_status().log_end as f64, now_ms);
        self.metrics_page.idle_time.add(self.node.shared_ref().idle(), now_ms);
        for open in &mut self.listening.open {
            open.taken_growth.note(open.taken as f64, now_ms);
        }
    }

    /// Only copies values, because requests wait while this runs.
    fn facts(&self) -> Facts {
        let listeners = self.listening.open.iter().map(|open| ListenerFacts {
            name: open.listener.name.clone(),
            open: open.connections,
            taken: open.taken,
            taken_per_second: open.taken_growth.per_second(),
        });
        let now = clock::now();
        Facts {
            node: self.node.status(),
            traffic: self.node.traffic().clone(),
            log_ins: self.node.log_ins().clone(),
            cluster: self.config.roles.controller.then(|| self.node.cluster_status()),
            groups: self.node.group_status(),
            share_coordinator: self.node.share_coordinator_status(),
            metrics: self.metrics.clone(),
            listeners: listeners.collect(),
            links: self.node.shared_ref().links.len(),
            receive_bytes: self.channels.receive_bytes(),
            idle: self.node.shared_ref().idle(),
            lock_held: self.node.shared_ref().lock_held,
            idle_nanos: self.metrics_page.idle_time.nanos,
            metadata_per_second: self.metrics_page.growth.per_second(),
            certificates: self.secured.expiries().map(|(name, ending)| (name.to_owned(), ending.clone())).collect(),
            uptime_ms: now.mono_ms - self.started_ms,
            now_ms: now.wall_ms,
            process: Process::default(),
            clients: metrics::clients(self.node.client_series()),
        }
    }
}
