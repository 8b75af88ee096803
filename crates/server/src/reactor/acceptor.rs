//! Accepts connections within their limits, and opens and closes listeners as the configuration changes.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use broker::{ConnId, HostFault};
use metadata::config::{Listener, NodeConfig};
use mio::Token;
use mio::net::{TcpListener, TcpStream};

use super::context::Context;
use super::handshaker::encryption_of;
use crate::channel::{Channel, Purpose};
use crate::client_sockets::SocketKind;
use crate::complaints::Complaints;
use crate::connection_limits::{AcceptRate, DescriptorReserve, has_host_names, per_ip_max};
use crate::frame::Limit;
use crate::listening::{ListenerSet, OpenListener, name_of};
use crate::secured::TlsContexts;
use crate::shared::ThreadMessage;
use crate::workers::{Job, Workers};
use crate::{clock, sockets};

/// An address gets no more connections than this while the process is near its memory limit.
const CONNECTIONS_NEAR_MEMORY_LIMIT: i32 = 100;

/// One listener's share of a turn.
const ACCEPTS_MAX: usize = 128;

pub struct Acceptor {
    /// The configuration that the listeners and limits reflect.
    config: Arc<NodeConfig>,
    listening: ListenerSet,
    /// The open connections of each address, on all threads.
    per_ip: HashMap<IpAddr, i32>,
    per_ip_max: HashMap<IpAddr, i32>,
    accept_rate: AcceptRate,
    complaints: Complaints,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Anybody,
    /// There is no room for a client, but the peer may be one of the cluster's nodes.
    NodesOnly,
    /// The text names the limit.
    Refused(&'static str),
}

impl Acceptor {
    /// `sockets` has a socket for each listener of `config`.
    pub fn new(
        cx: &mut Context,
        config: Arc<NodeConfig>,
        sockets: Vec<TcpListener>,
        now_ms: i64,
    ) -> io::Result<Acceptor> {
        let mut listening = ListenerSet::new(cx.node.shared().watchdog.sockets.clone());
        for (listener, socket) in config.listeners.iter().zip(sockets) {
            listening.add(listener.clone(), socket, cx.node.shared().new_token(), cx.poll.registry())?;
        }
        Ok(Acceptor {
            listening,
            per_ip: HashMap::new(),
            per_ip_max: per_ip_max(&config.max_connections_per_ip_overrides, true),
            accept_rate: AcceptRate::new(config.max_connection_creation_rate, now_ms),
            complaints: Complaints::default(),
            config,
        })
    }

    pub fn listeners(&self) -> &ListenerSet {
        &self.listening
    }

    /// Returns whether the token belongs to a listener.
    pub fn on_event(&mut self, token: Token) -> bool {
        self.listening.on_event(token)
    }

    /// Whether connections may be waiting to be accepted.
    pub fn has_backlog(&self) -> bool {
        self.listening.open.iter().any(|open| open.waiting)
    }

    pub fn accept_all(&mut self, cx: &mut Context, keys: &TlsContexts) {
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
                        self.accept(cx, keys, at, stream, address.ip().to_canonical());
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => self.listening.open[at].waiting = false,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        // The process is probably out of file descriptors. The next housekeeping retries the backlog.
                        let open = &mut self.listening.open[at];
                        tracing::warn!(%error, listener = open.listener.name, "the listener cannot accept a connection");
                        open.waiting = false;
                        cx.report_if_out_of_descriptors(&error, "accept connections");
                    }
                }
            }
        }
    }

    /// `at` is the listener's index among the open listeners.
    fn accept(&mut self, cx: &mut Context, keys: &TlsContexts, at: usize, mut stream: TcpStream, peer: IpAddr) {
        let OpenListener { listener, token: by, .. } = &self.listening.open[at];
        let (by, place) = (*by, self.config.listeners.iter().position(|other| other == listener));
        let place = place.expect("only listeners of the configuration are open");
        let admission = self.admission(cx, at, &stream, peer);
        if let Admission::Refused(limit) = admission {
            cx.metrics.refused += 1;
            return tracing::debug!(%peer, limit, "connection refused");
        }
        let listener = &self.listening.open[at].listener;
        let encryption = match encryption_of(&listener.name, &self.config, keys) {
            Ok(encryption) => encryption,
            Err(error) => return tracing::error!(%peer, listener = listener.name, error, "connection refused"),
        };
        let token = cx.node.shared().new_token();
        let prepared = sockets::configure(&stream, &self.config, None).and_then(|()| cx.register(&mut stream, token));
        if let Err(error) = prepared {
            return tracing::debug!(%peer, %error, "the connection broke right after it was accepted");
        }
        let id = ConnId(token.0 as u64);
        let purpose = Purpose::Conn { id, listener: by, peer };
        let frame_max = Limit(self.config.socket_request_max_bytes.max(0) as usize, "socket.request.max.bytes");
        let mut channel = Channel::new(stream, purpose, frame_max, clock::mono_ms());
        channel.encryption = encryption;
        if !self.listening.open[at].listener.kind_is_controller {
            let sockets = cx.node.shared().watchdog.sockets.clone();
            channel.registration = Some(sockets.register(&channel.stream, SocketKind::Connection));
        }
        cx.channels.insert(token, channel);
        *self.per_ip.entry(peer).or_default() += 1;
        self.listening.open[at].connected();
        cx.metrics.accepted += 1;
        cx.node.accepted(id, place, peer, clock::now());
        if admission == Admission::NodesOnly {
            cx.node.accepted_over_limit(id, clock::now());
        }
    }

    /// `at` is the listener's index among the open listeners.
    fn admission(&self, cx: &mut Context, at: usize, stream: &TcpStream, peer: IpAddr) -> Admission {
        let (open, config) = (&self.listening.open[at], &self.config);
        if open.is_full(config) {
            return Admission::Refused("listener.name.<listener>.max.connections");
        }
        let from_peer = self.per_ip.get(&peer).copied().unwrap_or(0);
        if from_peer >= self.per_ip_max.get(&peer).copied().unwrap_or(config.max_connections_per_ip) {
            return Admission::Refused("max.connections.per.ip");
        }
        let is_controller = open.listener.kind_is_controller;
        let is_inter_broker = open.listener.name == config.inter_broker_listener_name;
        let no_room = |limit| if is_inter_broker { Admission::NodesOnly } else { Admission::Refused(limit) };
        let (reserve, descriptor) = (DescriptorReserve::current(), stream.as_raw_fd());
        if !reserve.allows_client(descriptor) {
            cx.report_if_out_of_descriptors(&rustix::io::Errno::MFILE.into(), "accept connections");
            return match reserve.allows_node(descriptor) {
                true if is_controller => Admission::Anybody,
                true => no_room("ulimit -n"),
                false => Admission::Refused("ulimit -n"),
            };
        }
        let is_full = self.listening.broker_connections() >= config.max_connections.max(0) as usize;
        if is_full && !self.listening.is_protected(at, config) {
            no_room("max.connections")
        } else if from_peer >= CONNECTIONS_NEAR_MEMORY_LIMIT && cx.node.shared().is_near_memory_limit {
            no_room("the memory limit")
        } else {
            Admission::Anybody
        }
    }

    pub fn on_closed(&mut self, listener: Token, peer: IpAddr) {
        self.listening.disconnected(listener);
        if let Some(count) = self.per_ip.get_mut(&peer) {
            *count -= 1;
            if *count == 0 {
                self.per_ip.remove(&peer);
            }
        }
    }

    pub fn follow_config(&mut self, config: Arc<NodeConfig>, workers: &Workers) {
        let previous = std::mem::replace(&mut self.config, config);
        let overrides = &self.config.max_connections_per_ip_overrides;
        if *overrides != previous.max_connections_per_ip_overrides {
            self.per_ip_max = per_ip_max(overrides, false);
            if has_host_names(overrides) {
                workers.submit(Job::ResolveLimits { overrides: overrides.clone() });
            }
        }
        self.accept_rate.set_rate(self.config.max_connection_creation_rate);
        self.follow_listeners(workers);
    }

    /// A worker has resolved the host names in `overrides`.
    pub fn on_limits_resolved(&mut self, overrides: &str, limits: HashMap<IpAddr, i32>) {
        if overrides == self.config.max_connections_per_ip_overrides {
            self.per_ip_max = limits;
        }
    }

    pub fn housekeeping(&mut self, cx: &mut Context, workers: &Workers, now_ms: i64) {
        for open in &mut self.listening.open {
            open.waiting = true;
            open.taken_growth.note(open.taken as f64, now_ms);
        }
        if self.listening.is_retry_due(now_ms) {
            self.follow_listeners(workers);
        }
        for removed in self.listening.left(now_ms) {
            // This thread gets the message too, because its mailbox may hold one of the listener's connections.
            cx.node.shared().post_to_all(|| ThreadMessage::CloseListener(removed));
        }
    }

    fn follow_listeners(&mut self, workers: &Workers) {
        let backlog = self.config.socket_listen_backlog_size;
        for listener in self.listening.follow(&self.config.listeners, clock::mono_ms()) {
            workers.submit(Job::Listen { listener, backlog });
        }
    }

    pub fn on_listening(&mut self, cx: &mut Context, listener: Listener, result: Result<TcpListener, String>) {
        let is_wanted = self.config.listeners.contains(&listener);
        let token = cx.node.shared().new_token();
        let opened = result.and_then(|socket| match is_wanted {
            true => self
                .listening
                .add(listener.clone(), socket, token, cx.poll.registry())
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

    /// On a SASL listener, only the end of the SASL login counts as a success.
    pub fn count_log_in(&self, cx: &mut Context, listener: Token, is_successful: bool) {
        let Some(name) = self.listening.name(listener) else { return };
        let has_more = self.config.protocols.get(name).is_some_and(|protocol| protocol.has_login());
        let counts = cx.metrics.log_ins.of(name, "TLS");
        match is_successful {
            true => counts.successful += u64::from(!has_more),
            false => counts.failed += 1,
        }
    }

    /// Logs why a client's connection is closed, unless the same was just logged for that peer.
    pub fn complain(&mut self, cx: &mut Context, listener: Token, peer: IpAddr, why: &str) {
        let listener = self.listening.name(listener).unwrap_or_default();
        if let Some(suppressed) = self.complaints.may_say(listener, (peer, why), clock::mono_ms()) {
            let why = &*security::abbreviate(why);
            tracing::warn!(%peer, listener, why, suppressed, "connection closed");
            if is_worth_recording(why) {
                cx.report(HostFault::ConnectionRejected { listener, peer, why });
            }
        }
    }
}

/// Whether a connection was closed for an expired certificate or an oversized request. Port scanners and clients of other
/// protocols cause most other closes, which stay in the log.
fn is_worth_recording(why: &str) -> bool {
    let is_expiry = why.contains("certificate") && (why.contains("expired on") || why.contains("certificate expired"));
    is_expiry || (why.ends_with("(socket.request.max.bytes)") && !why.contains("of -") && !why.contains("of 0 "))
}
