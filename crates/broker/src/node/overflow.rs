//! Connections above the node's limit on a listener that clients share with brokers. The node keeps such a connection only if
//! its first request is the greeting of a registered node, so a client that leaks connections cannot stop replication.
//!
//! The greeting precedes the login and proves nothing. It therefore grants no rights, only one of a few further connections.

use std::collections::BTreeMap;

use protocol::NodeId;
use protocol::time::Now;

use super::Node;
use crate::effect::ConnId;
use crate::limits::FETCHERS_PER_LEADER_MAX;
use crate::links::greeting_node;

/// The reason with which the node closes a connection that may not exceed the limit.
pub const OVER_LIMIT: &str = "the node has no room for another client (max.connections, ulimit -n or its memory limit)";
/// This many connections may wait for their first request, each for this long. A further one replaces the oldest.
const PENDING_MAX: usize = 32;
const PENDING_MS: i64 = 2_000;
/// A node has at most one link to this listener for each purpose and each fetcher.
const PER_NODE_MAX: usize = 16 + FETCHERS_PER_LEADER_MAX as usize;

/// Both maps may still hold connections that have closed.
#[derive(Default)]
pub(super) struct Overflow {
    /// The time at which each connection was accepted. Connection ids rise, so the oldest comes first.
    pending: BTreeMap<ConnId, i64>,
    /// The node that each admitted connection has named.
    admitted: BTreeMap<ConnId, NodeId>,
}

impl Node {
    /// Marks a connection that the driver has just accepted as one above the limit.
    /// DIFFERS: at `max.connections`, a Kafka broker with one listener makes other brokers wait like clients. Zwirn closes
    /// the connections of clients, and admits up to 48 further ones for each of the cluster's nodes.
    pub fn accepted_over_limit(&mut self, conn: ConnId, now: Now) {
        self.overflow.pending.retain(|conn, _| self.gateway.is_open(*conn));
        self.overflow.pending.insert(conn, now.mono_ms);
        self.expire_over_limit(now);
    }

    /// Closes the connections above the limit that have not sent a request in time.
    pub fn expire_over_limit(&mut self, now: Now) {
        while let Some((&conn, &since_ms)) = self.overflow.pending.first_key_value()
            && (now.mono_ms - since_ms >= PENDING_MS || self.overflow.pending.len() > PENDING_MAX)
        {
            self.overflow.pending.remove(&conn);
            self.gateway.close(conn, OVER_LIMIT.to_owned(), self.effects.get_mut());
        }
    }

    /// Closes a connection above the limit unless its first frame admits it. Returns whether it did.
    #[inline]
    pub(super) fn refuses_over_limit(&mut self, conn: ConnId, frame: &[u8]) -> bool {
        !self.overflow.pending.is_empty() && self.overflow.pending.remove(&conn).is_some() && !self.admit(conn, frame)
    }

    #[cold]
    fn admit(&mut self, conn: ConnId, frame: &[u8]) -> bool {
        let (admitted, image) = (&mut self.overflow.admitted, &self.image);
        admitted.retain(|conn, _| self.gateway.is_open(*conn));
        let node = greeting_node(frame)
            .filter(|node| image.brokers.contains_key(node) || image.controllers.contains_key(node))
            .filter(|node| admitted.values().filter(|other| *other == node).count() < PER_NODE_MAX);
        match node {
            Some(node) => drop(admitted.insert(conn, node)),
            None => self.gateway.close(conn, OVER_LIMIT.to_owned(), self.effects.get_mut()),
        }
        node.is_some()
    }
}
