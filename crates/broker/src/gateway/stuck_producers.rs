//! Unblocks transactional librdkafka producers that wait for a broker that has left the cluster.
//!
//! DIFFERS: librdkafka caches a group's coordinator. If that broker has left the cluster, `send_offsets_to_transaction`
//! waits for it and looks up the new coordinator only when another connection closes (librdkafka issue 5511). Kafka
//! leaves such a producer waiting. After a broker has left, Zwirn closes a librdkafka client's connection if no EndTxn
//! follows AddOffsetsToTxn within 500 ms. A client that is merely slow reconnects.

use std::collections::VecDeque;

use protocol::time::Now;

use super::{Context, Gateway};
use crate::effect::{ConnId, Effect};

/// Most clients send the offsets last and end the transaction within milliseconds.
const STUCK_AFTER_MS: i64 = 500;
/// How long librdkafka caches an unused coordinator (`metadata.max.age.ms`).
const COORDINATOR_CACHE_MS: i64 = 15 * 60_000;

#[derive(Default)]
pub(super) struct StuckProducers {
    /// When a broker last left the cluster, as far as this node knows.
    broker_left_ms: Option<i64>,
    /// The connections to check, ordered by deadline.
    checks: VecDeque<(i64, ConnId)>,
}

impl StuckProducers {
    pub fn next_deadline(&self) -> i64 {
        self.checks.front().map_or(i64::MAX, |(at_ms, _)| *at_ms)
    }
}

impl Gateway {
    /// Notes that a broker was fenced or removed. A node that has just started assumes so too.
    pub fn broker_left(&mut self, now: Now) {
        self.stuck.broker_left_ms = Some(now.mono_ms);
    }

    pub fn is_librdkafka(&self, conn: ConnId) -> bool {
        self.connections.get(conn).is_some_and(|connection| connection.is_librdkafka)
    }

    /// Notes that a client has added a group's offsets to its transaction and will send them to the group coordinator
    /// next.
    pub fn offsets_added(&mut self, cx: &Context, now: Now) {
        let is_over = self.stuck.broker_left_ms.is_none_or(|from_ms| from_ms + COORDINATOR_CACHE_MS < now.mono_ms);
        let Some(conn) = cx.reply.to.conn().filter(|_| !is_over) else { return };
        if let Some(connection) = self.connections.get_mut(conn).filter(|connection| connection.is_librdkafka) {
            let at_ms = now.mono_ms + STUCK_AFTER_MS;
            connection.is_stuck_at_ms = Some(at_ms);
            self.stuck.checks.push_back((at_ms, conn));
        }
    }

    /// Cancels the check: a producer that ends its transaction is not stuck.
    pub fn transaction_ends(&mut self, cx: &Context) {
        if let Some(connection) = cx.reply.to.conn().and_then(|conn| self.connections.get_mut(conn)) {
            connection.is_stuck_at_ms = None;
        }
    }

    pub fn free_stuck_producers(&mut self, now: Now, effects: &mut Vec<Effect>) {
        while let Some((at_ms, conn)) = self.stuck.checks.pop_front_if(|(at_ms, _)| *at_ms <= now.mono_ms) {
            let Some(connection) = self.connections.get_mut(conn).filter(|c| c.is_stuck_at_ms == Some(at_ms)) else {
                continue;
            };
            if connection.is_waiting() {
                // The client is still waiting for a response from this node.
                let at_ms = now.mono_ms + STUCK_AFTER_MS;
                connection.is_stuck_at_ms = Some(at_ms);
                self.stuck.checks.push_back((at_ms, conn));
            } else {
                let reason = "the close unblocks a producer that may be waiting for a departed broker".to_owned();
                self.close(conn, reason, effects);
            }
        }
    }
}
