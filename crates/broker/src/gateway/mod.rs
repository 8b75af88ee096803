//! Inbound connections and their state: request admission, response order, quotas, client telemetry and traffic
//! counters.
//!
//! [`Gateway`] turns a frame into a [`Context`] and sends the response to that context's destination. It knows nothing
//! about the handlers.

mod admission;
mod client;
mod committers;
mod connections;
mod early;
mod flow;
mod inspection;
mod log_ins;
mod login;
mod login_queue;
mod observations;
mod otlp;
mod quotas;
mod reply;
mod request;
mod request_frame;
mod request_memory;
mod revocation;
mod stuck_clients;
mod telemetry;
mod token_logins;
mod traffic;
mod turns;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use metadata::config::NodeConfig;
use metadata::{MetadataDelta, MetadataImage};
use protocol::NodeId;
use security::{Nonces, Principal};

use crate::effect::{ConnId, Effect, ListenerKind};
use crate::world::World;
use admission::Admission;
use connections::Connections;
use early::Startup;
use observations::Observations;
use quotas::Quotas;
use revocation::Revocations;
use stuck_clients::StuckClients;
use telemetry::Telemetry;
use token_logins::TokenLogins;

pub use admission::ConnectionRights;
pub(crate) use admission::RequestCost;
pub(crate) use admission::UNCOUNTED_BYTES;
pub(crate) use client::Client;
pub use flow::IN_FLIGHT_MAX;
pub use inspection::Inspection;
pub(crate) use inspection::place_in;
pub use log_ins::{LogInCounts, LogIns};
pub use login_queue::LoginQueue;
pub(crate) use quotas::{Kind, QuotaClient};
pub(crate) use reply::{Destination, ListSlice, LocalId, Reply, ReplyTo, applied_offset_of};
pub(crate) use request::{Context, Counter, Head, Verdict, client_id};
pub(crate) use request_frame::{HeldRequest, RequestFrame};
pub(crate) use revocation::OUTDATED_ACCESS;
pub use telemetry::ClientSeries;

/// A user's name has to fit into envelopes, records and error messages.
const USER_BYTES_MAX: usize = 8 << 10;
const LONG_USER: &str = "the user's name is longer than 8 KiB";
pub use traffic::{TopicTraffic, Traffic};

pub(crate) struct Gateway {
    connections: Connections,
    admission: Admission,
    startup: Startup,
    quotas: Quotas,
    observations: Observations,
    telemetry: Telemetry,
    traffic: Traffic,
    log_ins: LogIns,
    nonces: Nonces,
    /// It keys the salts of unknown SCRAM users until the metadata have a key. A client learns it only after its login.
    cluster_id: String,
    token_logins: TokenLogins,
    revocations: Revocations,
    stuck: StuckClients,
    /// Responses to this node's own requests, queued until the node collects them.
    local_answers: VecDeque<(LocalId, Vec<u8>)>,
}

impl Gateway {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            connections: Connections::default(),
            admission: Admission::default(),
            startup: Startup::new(config.authorizer.is_some()),
            quotas: Quotas::new(config),
            observations: Observations::default(),
            telemetry: Telemetry::new(config.zwirn_client_telemetry_enable, config.telemetry_max_bytes),
            traffic: Traffic::default(),
            log_ins: LogIns::default(),
            nonces: Nonces::new([0; 32]),
            cluster_id: String::new(),
            token_logins: TokenLogins::default(),
            revocations: Revocations::default(),
            stuck: StuckClients::default(),
            local_answers: VecDeque::new(),
        }
    }

    pub fn set_secrets(&mut self, nonces: Nonces, cluster_id: &str) {
        (self.nonces, self.cluster_id) = (nonces, cluster_id.to_owned());
    }

    /// Returns an unpredictable key.
    pub fn draw_key(&mut self) -> String {
        self.nonces.draw()
    }

    /// Registers a new connection. `listener` is the listener's name.
    pub fn accepted(&mut self, conn: ConnId, (listener, kind): (&str, ListenerKind), peer: IpAddr, world: &World<'_>) {
        let session = world.config.sasl.listeners.contains_key(listener).then(Box::default);
        self.connections.opened(conn, listener, kind, peer, session);
        self.note_accept(listener, world.now);
        self.throttle_connection(conn, peer, world.now);
    }

    /// Sets a connection's principal from its TLS certificate, unless the listener uses SASL. The error says why the
    /// subject is rejected.
    pub fn identified(&mut self, conn: ConnId, subject: &str, config: &NodeConfig) -> Result<(), String> {
        let Some(connection) = self.connections.get(conn).filter(|connection| connection.session.is_none()) else {
            return Ok(());
        };
        let listener = self.connections.listener(Some(connection.listener)).unwrap_or_default();
        let Some(tls) = config.tls.get(listener) else { return Ok(()) };
        let name = tls.principals.apply(subject).ok_or_else(|| {
            format!("no rule in ssl.principal.mapping.rules matches {subject}; DEFAULT matches every name")
        })?;
        if name.len() > USER_BYTES_MAX {
            return Err(LONG_USER.to_owned());
        }
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.principal = Arc::new(Principal::user(&name));
        }
        Ok(())
    }

    /// Handles a close by the peer. Returns `None` if this node had already closed the connection, and otherwise the
    /// broker that used it, if any.
    pub fn closed(&mut self, conn: ConnId) -> Option<Option<NodeId>> {
        self.admission.delayed.remove(&conn);
        let connection = self.connections.closed(conn)?;
        self.token_logins.on_closed(connection.peer, conn);
        Some(connection.broker)
    }

    /// Closes the connection. Its pending requests get no response.
    pub fn close(&mut self, conn: ConnId, reason: String, effects: &mut Vec<Effect>) {
        if self.closed(conn).is_some() {
            effects.push(Effect::Close { conn, reason });
        }
    }

    pub fn pending_close_reason(&self, conn: ConnId) -> Option<String> {
        self.connections.get(conn)?.pending_close_reason()
    }

    pub fn is_open(&self, conn: ConnId) -> bool {
        self.connections.get(conn).is_some()
    }

    pub fn log_ins(&self) -> &LogIns {
        &self.log_ins
    }

    /// Whether the driver may read the next request of a connection.
    pub fn may_read(&self, conn: ConnId) -> bool {
        self.connections.may_read(conn)
    }

    pub fn pause(&self, conn: ConnId) {
        self.connections.pause(conn);
    }

    #[inline]
    pub fn take_resumed(&self) -> Option<Vec<ConnId>> {
        (!self.connections.resumed.is_empty()).then(|| self.take_resumed_in_order())
    }

    pub fn connection_count(&self) -> usize {
        self.connections.count()
    }

    /// The name of a request's listener, or `None` if the request did not arrive through one.
    pub fn listener(&self, listener: Option<usize>) -> Option<&str> {
        self.connections.listener(listener)
    }

    /// The listener whose addresses a response names. Requests without a listener get the inter-broker one.
    pub fn listener_name<'a>(&'a self, listener: Option<usize>, config: &'a NodeConfig) -> &'a str {
        self.listener(listener).unwrap_or(&config.inter_broker_listener_name)
    }

    /// Applies a metadata change to quotas, telemetry subscriptions and traffic counters, and notes what it may have revoked.
    pub fn apply_delta(&mut self, delta: &MetadataDelta, image: &MetadataImage) {
        if delta.concerns_quotas() {
            self.quotas.update(image);
        }
        self.telemetry.apply_delta(delta, image);
        self.traffic.apply_delta(delta);
        self.revocations.apply_delta(delta);
    }

    pub fn next_deadline(&self) -> i64 {
        self.connections.next_deadline().min(self.stuck.next_deadline()).min(self.admission.turns.next_deadline())
    }

    // Connections from other brokers.

    /// Associates the connection with a broker, so that its close can signal the broker's death.
    pub fn note_broker(&mut self, to: Destination, broker: NodeId) {
        if let Some(connection) = to.conn().and_then(|conn| self.connections.get_mut(conn)) {
            connection.broker = Some(broker);
        }
    }

    /// Whether an open connection is associated with this broker.
    pub fn has_broker_connection(&self, broker: NodeId) -> bool {
        self.connections.has_broker_connection(broker)
    }

    /// Marks the connection as a follower's replication connection.
    pub fn note_follower(&self, to: Destination) {
        if let Some(connection) = to.conn().and_then(|conn| self.connections.get(conn)) {
            connection.note_follower();
        }
    }

    /// Makes [`Gateway::take_closed_share_consumers`] report the connection's close, whichever side closes it.
    pub fn note_share_consumer(&mut self, to: Destination) {
        let Some(conn) = to.conn() else { return };
        match self.connections.get_mut(conn) {
            Some(connection) => connection.is_share_consumer = true,
            // The request was held while its connection closed.
            None => self.connections.closed_share_consumers.push(conn),
        }
    }

    pub fn take_closed_share_consumers(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.connections.closed_share_consumers)
    }

    pub fn check(&self) {
        self.connections.check();
        self.telemetry.check();
    }
}
