//! Unblocks librdkafka clients that wait for another broker. They ask for metadata and coordinators again when any connection closes.
//!
//! DIFFERS: Kafka lets the clients of a frozen broker wait for their timeouts. Once that broker is evacuated and leads nothing, Zwirn's
//! other brokers close librdkafka's connections and omit the broker from its metadata. librdkafka 2.10 and later then drops the
//! broker and retries its requests elsewhere.
//!
//! DIFFERS: librdkafka caches a group's coordinator. If that broker has left the cluster, `send_offsets_to_transaction`
//! waits for it and looks up the new coordinator only when another connection closes (librdkafka issue 5511). Kafka
//! leaves such a producer waiting. After a broker has left, Zwirn closes a librdkafka client's connection if no EndTxn
//! follows AddOffsetsToTxn within 500 ms. A client that is merely slow reconnects.

use std::collections::{BTreeSet, VecDeque};

use protocol::time::Now;

use super::{Context, Gateway};
use crate::effect::ConnId;

/// Most clients send the offsets last and end the transaction within milliseconds.
const STUCK_AFTER_MS: i64 = 500;
/// How long librdkafka caches an unused coordinator (`metadata.max.age.ms`).
const COORDINATOR_CACHE_MS: i64 = 15 * 60_000;
/// The first close waits until all brokers have heard of the evacuation, because the client may ask any of them.
const CLOSE_DELAY_MS: i64 = 300;
/// The closes are spread over this time, or over a millisecond for each connection. A client may ask the frozen broker for metadata, so
/// its connections to different brokers are separate chances.
const CLOSE_SPREAD_MS: i64 = 2_000;
/// A connection with a request under way is looked at again this often, and is spared after that many attempts.
const BUSY_RETRY_MS: i64 = 50;
const BUSY_ATTEMPTS_MAX: u8 = 100;

#[derive(Default)]
pub(super) struct StuckClients {
    /// When a broker last left the cluster, as far as this node knows.
    broker_left_ms: Option<i64>,
    /// The connections to check, ordered by deadline.
    checks: VecDeque<(i64, ConnId)>,
    /// The connections to close after an evacuation, each with its time and its attempts so far.
    closes: BTreeSet<(i64, ConnId, u8)>,
}

impl StuckClients {
    pub fn next_deadline(&self) -> i64 {
        let check_ms = self.checks.front().map_or(i64::MAX, |(at_ms, _)| *at_ms);
        self.closes.first().map_or(check_ms, |(at_ms, ..)| check_ms.min(*at_ms))
    }
}

impl Gateway {
    /// Notes that a broker was fenced or removed. A node that has just started assumes so too.
    pub fn broker_left(&mut self, now: Now) {
        self.stuck.broker_left_ms = Some(now.mono_ms);
    }

    /// Plans a close of each librdkafka connection. A share consumer is spared, because its close would release its records.
    pub fn broker_deserted(&mut self, rng: &mut fastrand::Rng, now: Now) {
        let all = self.connections.select(|connection| connection.is_librdkafka && !connection.is_share_consumer);
        let (from_ms, spread_ms) = (now.mono_ms + CLOSE_DELAY_MS, CLOSE_SPREAD_MS.max(all.len() as i64));
        self.stuck.closes = all.into_iter().map(|conn| (from_ms + rng.i64(0..spread_ms), conn, 0)).collect();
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

    /// Returns the connections that the node has to close now.
    pub fn take_stuck_clients(&mut self, now: Now) -> Vec<ConnId> {
        let mut stuck = Vec::new();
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
                stuck.push(conn);
            }
        }
        while let Some((_, conn, attempts)) = self.stuck.closes.first().copied().filter(|due| due.0 <= now.mono_ms) {
            self.stuck.closes.pop_first();
            match self.connections.get(conn) {
                Some(connection) if connection.can_close_harmlessly() => stuck.push(conn),
                Some(_) if attempts < BUSY_ATTEMPTS_MAX => {
                    self.stuck.closes.insert((now.mono_ms + BUSY_RETRY_MS, conn, attempts + 1));
                }
                _ => {}
            }
        }
        stuck
    }
}
