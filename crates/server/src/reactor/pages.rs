//! The HTTP routes for health and metrics.

use std::hash::RandomState;

use broker::NodeStatus;

use super::context::Context;
use super::lifecycle::Lifecycle;
use crate::clock;
use crate::http::{Audience, HttpHandle, HttpSettings, Reply, Route};
use crate::listening::ListenerSet;
use crate::metrics::{self, Facts, Growth, IdleTime, ListenerFacts, Names, Process};
use crate::secured::TlsContexts;
use crate::workers::{Job, Workers};

/// Reports whether the node serves clients. A load balancer drops a node that is not ready, so a state that all brokers can
/// have at once while they serve, such as a full disk, only changes the text. `behind` counts the replicas that the route waits for.
fn readiness(status: &NodeStatus, is_stopping: bool, route: Route, behind: usize) -> Reply {
    match &status.broker {
        _ if is_stopping => Reply::text(503, "shutting down\n"),
        // Strimzi's probe expects 204, and Kubernetes accepts any 2xx.
        _ if status.is_ready() && route == Route::StrimziReady => Reply::text(204, ""),
        Some(broker) if status.is_ready() && broker.is_full() => {
            let dirs: Vec<_> = broker.dirs.iter().map(|dir| dir.path.display().to_string()).collect();
            let text =
                format!("no room for records in {} until topics are deleted or retention has run", dirs.join(", "));
            match route {
                Route::InSync => Reply::text(503, format!("there is {text}\n")),
                _ => Reply::text(200, format!("ready, but there is {text}\n")),
            }
        }
        _ if status.is_ready() && behind > 0 => {
            Reply::text(503, format!("{behind} replicas here are offline or not in sync yet\n"))
        }
        _ if status.is_ready() && status.health.has_lost_controller => {
            Reply::text(200, "ready, but no controller answers this broker\n")
        }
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
        _ if status.is_fenced_and_cut_off() => Reply::text(503, "the broker is fenced, and no controller answers it\n"),
        _ if status.health.has_outdated_access => Reply::text(503, "the broker's ACLs and credentials are outdated\n"),
        Some(broker) => Reply::text(503, format!("the broker is {:?}\n", broker.state)),
        None => Reply::text(503, "the metadata quorum has no leader yet\n"),
    }
}

/// The state of the routes.
pub struct Pages {
    /// This is `None` if the node has no HTTP address.
    http: Option<HttpHandle>,
    /// The endpoint's questions that wait for the end of a turn or for another node.
    open: Vec<Route>,
    names: Names,
    /// It is random, so nobody can test a guessed name against an alias.
    alias_key: RandomState,
    /// The growth of the metadata log.
    growth: Growth,
    idle_time: IdleTime,
}

/// The other services that the routes report on.
pub struct Sources<'a> {
    pub lifecycle: &'a Lifecycle,
    pub listeners: &'a ListenerSet,
    pub keys: &'a TlsContexts,
}

impl Pages {
    pub fn new(http: Option<HttpHandle>, names: Names) -> Self {
        Pages {
            http,
            open: Vec::new(),
            names,
            alias_key: RandomState::new(),
            growth: Growth::default(),
            idle_time: IdleTime::default(),
        }
    }

    pub fn take_questions(&mut self) {
        self.open.extend(self.http.iter().flat_map(HttpHandle::questions));
    }

    pub fn on_metrics_page(&self, audience: Audience, body: String) {
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        self.reply(Route::Metrics(audience), Reply { status: 200, content_type, body });
    }

    fn reply(&self, route: Route, reply: Reply) {
        if let Some(http) = &self.http {
            http.reply(route, reply);
        }
    }

    pub fn answer(&mut self, cx: &mut Context, workers: &Workers, sources: &Sources<'_>) {
        if self.open.is_empty() {
            return;
        }
        // A status is consistent only while no other thread changes the replicas.
        cx.node.pause();
        for route in std::mem::take(&mut self.open) {
            match route {
                Route::Health => self.reply(route, Reply::text(200, "ok\n")),
                Route::Ready | Route::InSync | Route::StrimziReady => {
                    let behind = if route == Route::InSync { cx.node.replicas_behind() } else { 0 };
                    self.reply(
                        route,
                        readiness(&cx.node.status(), sources.lifecycle.is_shutting_down(), route, behind),
                    );
                }
                // The status is 200 if an orchestrator may restart this node now.
                Route::CanStop(audience) => match cx.node.can_stop(clock::now()) {
                    Some(verdict) => {
                        let status = if verdict.may_stop { 200 } else { 503 };
                        let (node, answer) = (verdict.node, if verdict.may_stop { "yes" } else { "no" });
                        let text = match audience {
                            Audience::Trusted => verdict.lines.join("\n"),
                            Audience::Anonymous => format!("{answer}: `zwirn can-stop {node}` gives the details"),
                        };
                        self.reply(route, Reply::text(status, text + "\n"));
                    }
                    None => self.open.push(route),
                },
                Route::Metrics(audience) => {
                    cx.node.watch_lag(clock::now());
                    let facts = Box::new(self.facts(cx, sources));
                    let alias_key = (audience == Audience::Anonymous).then(|| self.alias_key.clone());
                    workers.submit(Job::MakePage { facts, names: self.names.clone(), alias_key });
                }
            }
        }
    }

    /// Passes the current configuration and keys to the endpoint.
    pub fn follow(&self, settings: HttpSettings) {
        if let Some(http) = &self.http {
            http.follow(settings);
        }
    }

    /// Samples counters at regular intervals, so that rates do not depend on scrapes.
    pub fn note_growth(&mut self, cx: &mut Context, now_ms: i64) {
        self.growth.note(cx.node.quorum_status().log_end as f64, now_ms);
        self.idle_time.add(cx.node.shared().idle(), now_ms);
    }

    /// Only copies values, because requests wait while this runs.
    fn facts(&self, cx: &mut Context, sources: &Sources<'_>) -> Facts {
        let listeners = sources.listeners.open.iter().map(|open| ListenerFacts {
            name: open.listener.name.clone(),
            open: open.connections,
            taken: open.taken,
            taken_per_second: open.taken_growth.per_second(),
        });
        let links = cx.node.shared().links.len();
        let (idle, now) = (cx.node.shared().idle(), clock::now());
        Facts {
            node: cx.node.status(),
            traffic: cx.node.traffic().clone(),
            log_ins: cx.node.log_ins().clone(),
            cluster: cx.node.config().roles.controller.then(|| cx.node.cluster_status()),
            groups: cx.node.group_status(),
            group_counts: cx.node.group_counts(),
            share_coordinator: cx.node.share_coordinator_status(),
            metrics: cx.metrics.clone(),
            listeners: listeners.collect(),
            links,
            receive_bytes: cx.channels.receive_bytes(),
            idle,
            lock_times: cx.node.times(),
            idle_nanos: self.idle_time.nanos,
            metadata_per_second: self.growth.per_second(),
            certificates: sources.keys.expiries().map(|(name, ending)| (name.to_owned(), ending.clone())).collect(),
            uptime_ms: sources.lifecycle.uptime_ms(now.mono_ms),
            now_ms: now.wall_ms,
            process: Process::default(),
            clients: metrics::clients(cx.node.client_series()),
        }
    }
}
