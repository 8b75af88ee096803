//! The HTTP routes for health and metrics.

use broker::NodeStatus;

use crate::clock;
use crate::http::{HttpHandle, HttpSettings, Reply, Route};
use crate::metrics::{self, Facts, Growth, IdleTime, ListenerFacts, Names, Process};
use crate::workers::Job;

use super::Reactor;

/// Reports whether the node serves clients.
fn readiness(status: &NodeStatus, is_stopping: bool, route: Route) -> Reply {
    match &status.broker {
        _ if is_stopping => Reply::text(503, "shutting down\n"),
        Some(broker) if broker.is_full() => {
            let dirs: Vec<_> = broker.dirs.iter().map(|dir| dir.path.display().to_string()).collect();
            let text = "no room for records until topics are deleted or retention has run";
            Reply::text(503, format!("{}: {text}\n", dirs.join(", ")))
        }
        Some(broker) if status.is_ready() && route == Route::InSync && broker.behind(status.node_id) > 0 => {
            let count = broker.behind(status.node_id);
            Reply::text(503, format!("{count} replicas here are not in sync yet\n"))
        }
        // Strimzi's probe expects 204, and Kubernetes accepts any 2xx.
        _ if status.is_ready() && route == Route::StrimziReady => Reply::text(204, ""),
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

/// The state of the routes.
pub(super) struct Pages {
    /// This is `None` if the node has no HTTP address.
    http: Option<HttpHandle>,
    /// The endpoint's questions that wait for the end of a turn or for another node.
    open: Vec<Route>,
    names: Names,
    /// The growth of the metadata log.
    growth: Growth,
    idle_time: IdleTime,
}

impl Pages {
    pub fn new(http: Option<HttpHandle>, names: Names) -> Self {
        Pages { http, open: Vec::new(), names, growth: Growth::default(), idle_time: IdleTime::default() }
    }

    pub fn take_questions(&mut self) {
        self.open.extend(self.http.iter().flat_map(HttpHandle::questions));
    }

    pub fn on_metrics_page(&self, body: String) {
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        self.reply(Route::Metrics, Reply { status: 200, content_type, body });
    }

    fn reply(&self, route: Route, reply: Reply) {
        if let Some(http) = &self.http {
            http.reply(route, reply);
        }
    }
}

impl Reactor {
    pub(super) fn answer_http(&mut self) {
        if self.pages.open.is_empty() {
            return;
        }
        for route in std::mem::take(&mut self.pages.open) {
            match route {
                Route::Health => self.pages.reply(route, Reply::text(200, "ok\n")),
                Route::Ready | Route::InSync | Route::StrimziReady => {
                    self.pages.reply(route, readiness(&self.node.status(), self.shutting_down, route));
                }
                // The status is 200 if an orchestrator may restart this node now.
                Route::CanStop => match self.node.can_stop(clock::now()) {
                    Some(verdict) => {
                        let status = if verdict.may_stop { 200 } else { 503 };
                        self.pages.reply(route, Reply::text(status, verdict.lines.join("\n") + "\n"));
                    }
                    None => self.pages.open.push(route),
                },
                Route::Metrics => {
                    self.node.watch_lag(clock::now());
                    let facts = Box::new(self.facts());
                    self.workers.submit(Job::MakePage { facts, names: self.pages.names.clone() });
                }
            }
        }
    }

    /// Passes the current configuration and keys to the endpoint.
    pub(super) fn update_http(&self) {
        if let Some(http) = &self.pages.http {
            http.follow(HttpSettings { config: self.config.clone(), tls: self.secured.of_pages().cloned() });
        }
    }

    /// Samples counters at regular intervals, so that rates do not depend on scrapes.
    pub(super) fn note_growth(&mut self, now_ms: i64) {
        self.pages.growth.note(self.node.quorum_status().log_end as f64, now_ms);
        self.pages.idle_time.add(self.node.shared_ref().idle(), now_ms);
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
            idle_nanos: self.pages.idle_time.nanos,
            metadata_per_second: self.pages.growth.per_second(),
            certificates: self.secured.expiries().map(|(name, ending)| (name.to_owned(), ending.clone())).collect(),
            uptime_ms: now.mono_ms - self.started_ms,
            now_ms: now.wall_ms,
            process: Process::default(),
            clients: metrics::clients(self.node.client_series()),
        }
    }
}
