//! The clients' connections whose output did not fit into a pass of writes.
//!
//! One append can answer thousands of a client's fetches at once. Clients therefore take turns, and so do short and long outputs.

use std::collections::VecDeque;

use broker::{ClientKey, ClientQueues};
use mio::Token;

/// A write of this size takes little more than its system call.
const SHORT_BYTES: usize = 16 * 1024;

#[derive(Default)]
pub struct WriteBacklog {
    /// The connections with short outputs, and those with long ones.
    lanes: [ClientQueues<Token>; 2],
    next_lane: usize,
}

impl WriteBacklog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| lane.first().is_none())
    }

    pub fn push(&mut self, token: Token, client: ClientKey, bytes: usize) {
        self.lanes[usize::from(bytes > SHORT_BYTES)].update(client, |queue| queue.push_back(token));
    }

    pub fn pop(&mut self) -> Option<Token> {
        let mut lanes = [self.next_lane, 1 - self.next_lane].into_iter();
        let (lane, client) = lanes.find_map(|lane| Some((lane, self.lanes[lane].first()?)))?;
        self.next_lane = 1 - lane;
        let token = self.lanes[lane].update(client, VecDeque::pop_front);
        self.lanes[lane].end_turn(client);
        token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_clients_and_short_outputs_pass_a_crowd() {
        let [crowd, other] = [1, 2].map(|host| ClientKey::of(None, [10, 0, 0, host].into()));
        let mut backlog = WriteBacklog::default();
        (0..4).for_each(|token| backlog.push(Token(token), crowd, 1 << 20));
        backlog.push(Token(10), other, 1 << 20);
        backlog.push(Token(20), crowd, 100);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| Some(backlog.pop()?.0))), [20, 0, 10, 1, 2, 3]);
        assert!(backlog.is_empty());
    }
}
