//! The connections that may have bytes to read, in the order of their turns.
//!
//! Connections take turns, so a client with a hundred connections and expensive requests would delay each other request a hundred times.
//! After a long read, or many short ones while a crowd waits, all connections of that client therefore share one turn in a slow lane.
//! The other lane gets as much time, if it needs it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broker::{ClientKey, ClientQueues};
use mio::Token;

/// A read is long if its requests take this long.
pub const LONG_READ: Duration = Duration::from_millis(1);
/// While more connections than this wait, a client's reads add up to a long one.
const CROWD: usize = 100;
/// A client stays in the slow lane for this long after a long read.
const SLOW_MS: i64 = 100;
const CREDIT_MAX: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lane {
    #[default]
    Ordinary,
    Slow,
}

#[derive(Default)]
pub struct ReadyQueue {
    /// New connections join this lane, and change to the other when their turn comes.
    ordinary: VecDeque<Token>,
    slow: ClientQueues<Token>,
    /// Each has the time at which it leaves the slow lane.
    slow_clients: Vec<(ClientKey, i64)>,
    /// The time that each client has used since the crowd formed, or since it was last sent to the slow lane.
    crowd_times: BTreeMap<ClientKey, Duration>,
    /// The time that the ordinary lane may use before the slow lane's next turn.
    credit: Duration,
}

impl ReadyQueue {
    pub fn is_empty(&self) -> bool {
        self.ordinary.is_empty() && self.slow.first().is_none()
    }

    pub fn push(&mut self, token: Token) {
        self.ordinary.push_back(token);
    }

    pub fn is_slow(&self, client: ClientKey) -> bool {
        self.slow_clients.iter().any(|(slow, _)| *slow == client)
    }

    /// `client_of` returns `None` for the connections of nodes, which always stay in the ordinary lane.
    pub fn pop(&mut self, client_of: impl Fn(Token) -> Option<ClientKey>, now_ms: i64) -> Option<(Token, Lane)> {
        self.slow_clients.retain(|(_, until_ms)| now_ms < *until_ms);
        loop {
            if let Some(client) = self.slow.first().filter(|_| self.credit.is_zero() || self.ordinary.is_empty()) {
                self.slow.end_turn(client);
                return self.slow.update(client, VecDeque::pop_front).map(|token| (token, Lane::Slow));
            }
            let token = self.ordinary.pop_front()?;
            let client = if self.slow_clients.is_empty() { None } else { client_of(token) };
            match client.filter(|client| self.is_slow(*client)) {
                Some(client) => self.slow.update(client, |queue| queue.push_back(token)),
                None => return Some((token, Lane::Ordinary)),
            }
        }
    }

    /// Counts a read whose requests `took` that long. Nobody times the rest of its `work`, so a byte counts as a nanosecond.
    pub fn count(
        &mut self,
        client: Option<ClientKey>,
        lane: Lane,
        took: Duration,
        work: u64,
        now_ms: impl Fn() -> i64,
    ) {
        let cost = took + Duration::from_nanos(work);
        let long = client.filter(|client| self.count_in_crowd(*client, cost) || took >= LONG_READ);
        if let Some(client) = long {
            self.slow_clients.retain(|(slow, _)| *slow != client);
            self.slow_clients.push((client, now_ms() + SLOW_MS));
        }
        self.credit = match lane == Lane::Slow || long.is_some() {
            true => (self.credit + cost).min(CREDIT_MAX),
            false => self.credit.saturating_sub(cost),
        };
    }

    /// Returns whether the client's reads have added up to a long one.
    #[inline]
    fn count_in_crowd(&mut self, client: ClientKey, cost: Duration) -> bool {
        if self.ordinary.len() <= CROWD {
            self.crowd_times.clear();
            return false;
        }
        let used = self.crowd_times.entry(client).or_default();
        *used += cost;
        *used >= LONG_READ && self.crowd_times.remove(&client).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tokens below 100 belong to one client, those below 200 to a second, and so on. Those from 900 belong to nodes.
    fn client_of(token: Token) -> Option<ClientKey> {
        (token.0 < 900).then(|| ClientKey::of(None, [10, 0, 0, (token.0 / 100) as u8].into()))
    }

    fn read(queue: &mut ReadyQueue, micros: u64, now_ms: i64) -> usize {
        let (token, lane) = queue.pop(client_of, now_ms).expect("a ready connection");
        queue.count(client_of(token), lane, Duration::from_micros(micros), 0, || now_ms);
        token.0
    }

    fn queue_of(tokens: impl IntoIterator<Item = usize>) -> ReadyQueue {
        let mut queue = ReadyQueue::default();
        tokens.into_iter().for_each(|token| queue.push(Token(token)));
        queue
    }

    #[test]
    fn others_pass_the_connections_of_a_client_with_a_long_read() {
        let mut queue = queue_of((0..60).chain([100, 900]));
        assert_eq!([10_000, 10, 10, 10_000].map(|micros| read(&mut queue, micros, 0)), [0, 100, 900, 1]);
        // A second slow client waits for one read of the first.
        [100, 101, 102].into_iter().for_each(|token| queue.push(Token(token)));
        assert_eq!([5_000; 5].map(|micros| read(&mut queue, micros, 0)), [100, 2, 101, 3, 102]);
    }

    #[test]
    fn others_pass_a_crowd_of_short_reads() {
        let mut queue = queue_of((0..100).cycle().take(1_000).chain([100]));
        assert_eq!([300; 5].map(|micros| read(&mut queue, micros, 0)), [0, 1, 2, 3, 100]);
    }

    #[test]
    fn the_slow_lane_gets_half_of_a_busy_thread_until_its_client_leaves_it() {
        let mut queue = queue_of((0..3).chain(900..920));
        let order = [2_000, 1_000, 1_000, 2_000, 1_000, 1_000, 10].map(|micros| read(&mut queue, micros, 0));
        assert_eq!(order, [0, 900, 901, 1, 902, 903, 2]);
        let mut queue = queue_of([0, 1, 100]);
        assert_eq!([read(&mut queue, 2_000, 0), read(&mut queue, 10, SLOW_MS)], [0, 1]);
    }
}
