//! The listening sockets, which follow the configuration as it changes at run time.

use std::io;
use std::sync::Arc;

use metadata::config::{Listener, NodeConfig};
use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};

use crate::client_sockets::{ClientSockets, Registration, SocketKind};
use crate::connection_limits::AcceptRate;
use crate::metrics::Growth;

/// The connections of a removed listener get this long to send their pending responses.
const DRAIN_MS: i64 = 1_000;
/// DIFFERS: Kafka does not start if it cannot open a listener that was added at run time. Zwirn serves on the other
/// listeners and retries every 10 s.
const RETRY_MS: i64 = 10_000;

pub struct OpenListener {
    pub token: Token,
    pub listener: Listener,
    _registration: Option<Registration>,
    socket: TcpListener,
    /// Connections may be waiting (edge-triggered).
    pub waiting: bool,
    /// The number of its open connections.
    pub connections: usize,
    /// The number of connections that it has ever accepted.
    pub taken: u64,
    pub taken_growth: Growth,
    accept_rate: AcceptRate,
}

/// Invariant: no two of `open` and `opening` have the same name.
#[derive(Default)]
pub struct ListenerSet {
    pub open: Vec<OpenListener>,
    /// Workers are opening these.
    opening: Vec<Listener>,
    /// The tokens of removed listeners, and when their connections are closed.
    leaving: Vec<(Token, i64)>,
    retry_ms: Option<i64>,
    sockets: Arc<ClientSockets>,
}

impl OpenListener {
    /// Whether the listener's own `max.connection.creation.rate` allows another connection now.
    pub fn may_accept(&mut self, config: &NodeConfig, now_ms: i64) -> bool {
        self.accept_rate.set_rate(config.limits_of(&self.listener.name).creation_rate);
        self.accept_rate.allows(now_ms)
    }

    /// Whether the listener has reached its own `max.connections`.
    pub fn is_full(&self, config: &NodeConfig) -> bool {
        let connections_max = config.limits_of(&self.listener.name).connections;
        connections_max < i32::MAX && self.connections >= connections_max.max(0) as usize
    }

    /// Counts an accepted connection that passed the limits.
    pub fn connected(&mut self) {
        self.connections += 1;
        self.taken += 1;
    }

    pub fn accept(&mut self) -> io::Result<(TcpStream, std::net::SocketAddr)> {
        let accepted = self.socket.accept()?;
        self.accept_rate.record();
        Ok(accepted)
    }
}

impl ListenerSet {
    pub fn new(sockets: Arc<ClientSockets>) -> ListenerSet {
        ListenerSet { sockets, ..ListenerSet::default() }
    }

    /// The name of an open listener.
    pub fn name(&self, token: Token) -> Option<&str> {
        self.open.iter().find(|open| open.token == token).map(|open| open.listener.name.as_str())
    }

    /// The connections that `max.connections` counts.
    pub fn broker_connections(&self) -> usize {
        self.broker_listeners().map(|open| open.connections).sum()
    }

    /// Whether the node's `max.connections` and `max.connection.creation.rate` spare the open listener `at`. As in Kafka, they
    /// spare the inter-broker listener only if clients have another one.
    /// DIFFERS: Kafka applies `max.connections` and `max.connection.creation.rate` to a controller's listeners too.
    /// Zwirn does not, so that the quorum can always connect.
    pub fn is_protected(&self, at: usize, config: &NodeConfig) -> bool {
        let listener = &self.open[at].listener;
        listener.kind_is_controller
            || listener.name == config.inter_broker_listener_name && self.broker_listeners().count() > 1
    }

    fn broker_listeners(&self) -> impl Iterator<Item = &OpenListener> {
        self.open.iter().filter(|open| !open.listener.kind_is_controller)
    }

    pub fn add(
        &mut self,
        listener: Listener,
        mut socket: TcpListener,
        token: Token,
        registry: &Registry,
    ) -> io::Result<()> {
        registry.register(&mut socket, token, Interest::READABLE)?;
        let (accept_rate, taken_growth) = (AcceptRate::new(i32::MAX, 0), Growth::default());
        self.open.push(OpenListener {
            token,
            _registration: (!listener.kind_is_controller).then(|| self.sockets.register(&socket, SocketKind::Listener)),
            listener,
            socket,
            waiting: true,
            connections: 0,
            taken: 0,
            taken_growth,
            accept_rate,
        });
        Ok(())
    }

    /// Returns whether the token belongs to a listener.
    pub fn on_event(&mut self, token: Token) -> bool {
        let found = self.open.iter_mut().find(|open| open.token == token);
        found.map(|open| open.waiting = true).is_some()
    }

    /// Counts a closed connection. Its listener may already be gone.
    pub fn disconnected(&mut self, listener: Token) {
        if let Some(open) = self.open.iter_mut().find(|open| open.token == listener) {
            open.connections -= 1;
        }
    }

    /// Closes the listeners that the configuration no longer has, and returns those that have to be opened.
    pub fn follow(&mut self, wanted: &[Listener], now_ms: i64) -> Vec<Listener> {
        self.retry_ms = None;
        let leaving = &mut self.leaving;
        self.open.retain(|open| {
            let stays = wanted.contains(&open.listener);
            if !stays {
                tracing::info!("{} is closed", name_of(&open.listener));
                leaving.push((open.token, now_ms + DRAIN_MS));
            }
            stays
        });
        let is_here = |l: &Listener| self.open.iter().map(|open| &open.listener).chain(&self.opening).any(|o| o == l);
        let missing: Vec<Listener> = wanted.iter().filter(|listener| !is_here(listener)).cloned().collect();
        self.opening.extend(missing.iter().cloned());
        missing
    }

    /// A worker has finished opening the listener, which may no longer be wanted.
    pub fn opened(&mut self, listener: &Listener, is_open: bool, now_ms: i64) {
        self.opening.retain(|other| other != listener);
        if !is_open {
            self.retry_ms = Some(now_ms + RETRY_MS);
        }
    }

    pub fn is_retry_due(&self, now_ms: i64) -> bool {
        self.retry_ms.is_some_and(|at| at <= now_ms)
    }

    /// Returns the removed listeners whose connections have to be closed now.
    pub fn left(&mut self, now_ms: i64) -> Vec<Token> {
        self.leaving.extract_if(.., |(_, at)| *at <= now_ms).map(|(token, _)| token).collect()
    }
}

pub fn name_of(listener: &Listener) -> String {
    format!("{}://{}:{}", listener.name, listener.host.as_deref().unwrap_or(""), listener.port)
}
