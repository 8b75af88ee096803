//! Allows one request at a time to each peer, with timeouts and backoff (Kafka's `RequestManager`).
//!
//! Fetches have a stricter rule. None is sent while any request is in flight, because the responses to two fetches of
//! the same offset would both be appended.

use std::collections::BTreeMap;

use protocol::NodeId;

use crate::types::Endpoint;

/// The destination of a request. Bootstrap servers have ids below -1, because their node ids are unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    pub endpoint: Endpoint,
}

impl Peer {
    pub fn is_bootstrap(&self) -> bool {
        self.id < NodeId::NONE
    }
}

/// Id of the first bootstrap server; the following ones count down.
pub const FIRST_BOOTSTRAP_ID: i32 = -2;

/// The maximum backoff after an authorization failure.
const DENIED_MS_MAX: i64 = 5_000;

/// Identifies a request until it is answered or abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestToken(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connection {
    Awaiting { token: RequestToken, until_ms: i64 },
    BackingOff { until_ms: i64 },
}

#[derive(Debug)]
pub struct Peers {
    /// A peer without an entry is ready.
    connections: BTreeMap<NodeId, Connection>,
    bootstrap: Vec<Peer>,
    request_timeout_ms: i64,
    retry_backoff_ms: i64,
    /// The backoff after the last authorization failure. A successful response resets it.
    denied_ms: i64,
    token_next: u64,
    /// The requests that have timed out. The owner may close their connections.
    abandoned: Vec<(NodeId, RequestToken)>,
}

impl Peers {
    pub fn new(bootstrap: Vec<Peer>, request_timeout_ms: i64, retry_backoff_ms: i64) -> Self {
        Self {
            connections: BTreeMap::new(),
            bootstrap,
            request_timeout_ms,
            retry_backoff_ms,
            denied_ms: 0,
            token_next: 1,
            abandoned: Vec::new(),
        }
    }

    /// Abandons timed-out requests, which puts their peers in backoff, and ends expired backoffs. Every turn calls this
    /// first.
    pub fn expire(&mut self, now_ms: i64) {
        let (abandoned, backoff_ms) = (&mut self.abandoned, self.retry_backoff_ms);
        self.connections.retain(|&id, connection| match *connection {
            Connection::Awaiting { token, until_ms } if until_ms <= now_ms => {
                abandoned.push((id, token));
                *connection = Connection::BackingOff { until_ms: now_ms + backoff_ms };
                true
            }
            Connection::BackingOff { until_ms } => until_ms > now_ms,
            Connection::Awaiting { .. } => true,
        });
    }

    pub fn take_abandoned(&mut self) -> Vec<(NodeId, RequestToken)> {
        std::mem::take(&mut self.abandoned)
    }

    pub fn is_ready(&self, id: NodeId) -> bool {
        !self.connections.contains_key(&id)
    }

    pub fn is_backing_off(&self, id: NodeId) -> bool {
        matches!(self.connections.get(&id), Some(Connection::BackingOff { .. }))
    }

    pub fn has_any_in_flight(&self) -> bool {
        self.connections.values().any(|c| matches!(c, Connection::Awaiting { .. }))
    }

    pub fn on_sent(&mut self, id: NodeId, now_ms: i64) -> RequestToken {
        assert!(self.is_ready(id), "a second request to peer {id}");
        let token = RequestToken(self.token_next);
        self.token_next += 1;
        self.connections.insert(id, Connection::Awaiting { token, until_ms: now_ms + self.request_timeout_ms });
        token
    }

    /// Returns the peer of a pending request, or `None` if its response is late.
    pub fn awaiting(&self, token: RequestToken) -> Option<NodeId> {
        self.connections.iter().find_map(|(&id, connection)| match connection {
            Connection::Awaiting { token: t, .. } if *t == token => Some(id),
            _ => None,
        })
    }

    /// Completes a request. Does nothing if a role change has already dropped it.
    pub fn on_result(&mut self, token: RequestToken, good: bool, now_ms: i64) {
        let Some(id) = self.awaiting(token) else { return };
        if good {
            self.denied_ms = 0;
            self.connections.remove(&id);
        } else {
            self.connections.insert(id, Connection::BackingOff { until_ms: now_ms + self.retry_backoff_ms });
        }
    }

    /// Doubles the backoff after each authorization failure, because retries fail until an operator changes something.
    pub fn on_denied(&mut self, token: RequestToken, now_ms: i64) {
        let Some(id) = self.awaiting(token) else { return };
        self.denied_ms = (2 * self.denied_ms).clamp(self.retry_backoff_ms, DENIED_MS_MAX.max(self.retry_backoff_ms));
        self.connections.insert(id, Connection::BackingOff { until_ms: now_ms + self.denied_ms });
    }

    pub fn reset(&mut self, id: NodeId) {
        self.connections.remove(&id);
    }

    /// Drops all pending requests and backoffs after a role change.
    pub fn reset_all(&mut self) {
        self.connections.clear();
    }

    /// Lets the request in flight to this peer time out now.
    pub fn abandon(&mut self, id: NodeId, now_ms: i64) {
        if let Some(Connection::Awaiting { until_ms, .. }) = self.connections.get_mut(&id) {
            *until_ms = now_ms;
        }
    }

    pub fn has_bootstrap_besides(&self, endpoint: &Endpoint) -> bool {
        self.bootstrap.iter().any(|peer| peer.endpoint != *endpoint)
    }

    /// Picks a bootstrap server to ask for the leader, unless a request is in flight.
    pub fn ready_bootstrap(&self, avoided: Option<&Endpoint>, rng: &mut fastrand::Rng) -> Option<Peer> {
        if self.bootstrap.is_empty() || self.has_any_in_flight() {
            return None;
        }
        let start = rng.usize(..self.bootstrap.len());
        let (before, from) = self.bootstrap.split_at(start);
        from.iter().chain(before).find(|peer| self.is_ready(peer.id) && Some(&peer.endpoint) != avoided).cloned()
    }

    /// When [`Peers::expire`] has something to do next.
    pub fn next_deadline(&self) -> i64 {
        let until = |connection: &Connection| match *connection {
            Connection::Awaiting { until_ms, .. } | Connection::BackingOff { until_ms } => until_ms,
        };
        self.connections.values().map(until).min().unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_after_each_authorization_failure() {
        let mut peers = Peers::new(Vec::new(), 2_000, 20);
        let (mut now_ms, mut waits) = (0, Vec::new());
        for _ in 0..10 {
            let token = peers.on_sent(NodeId(1), now_ms);
            peers.on_denied(token, now_ms);
            let asked_ms = now_ms;
            while !peers.is_ready(NodeId(1)) {
                now_ms += 20;
                peers.expire(now_ms);
            }
            waits.push(now_ms - asked_ms);
        }
        assert_eq!(waits, [20, 40, 80, 160, 320, 640, 1_280, 2_560, 5_000, 5_000]);
        let token = peers.on_sent(NodeId(1), now_ms);
        peers.on_result(token, true, now_ms);
        let token = peers.on_sent(NodeId(1), now_ms);
        peers.on_denied(token, now_ms);
        peers.expire(now_ms + 20);
        assert!(peers.is_ready(NodeId(1)));
    }
}
