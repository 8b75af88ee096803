//! Orders TLS handshakes when more clients connect than the CPUs can serve.
//!
//! Handshakes that have begun go before new ones. Otherwise none would finish until all had begun, and in a large crowd
//! every client would time out. Only a few are with the workers at a time. The others wait here, where they can be
//! ordered and where a client that leaves costs nothing.

use std::collections::VecDeque;

use mio::Token;
use tls::Session;

/// This keeps all workers busy until the loop's next turn.
const AT_WORK_MAX: usize = 16;

/// The priority of a handshake, highest first.
#[derive(Clone, Copy, Debug)]
pub enum Rank {
    /// The server has answered the hello, and that work should not be wasted.
    Answered,
    /// A crowd of clients must not keep nodes from connecting to each other.
    OfCluster,
    Other,
}

/// `S` is a [`Session`].
pub struct Handshakes<S = Box<Session>> {
    /// There is one queue for each rank.
    waiting: [VecDeque<(Token, S)>; 3],
    at_work: usize,
}

impl<S> Default for Handshakes<S> {
    fn default() -> Self {
        Self { waiting: [const { VecDeque::new() }; 3], at_work: 0 }
    }
}

impl<S> Handshakes<S> {
    pub fn wait(&mut self, token: Token, session: S, rank: Rank) {
        self.waiting[rank as usize].push_back((token, session));
    }

    /// Returns the next handshake, if the workers have capacity.
    pub fn next(&mut self) -> Option<(Token, S)> {
        if self.at_work >= AT_WORK_MAX {
            return None;
        }
        self.waiting.iter_mut().find_map(VecDeque::pop_front)
    }

    /// Counts a handshake that was given to a worker.
    pub fn sent(&mut self) {
        self.at_work += 1;
    }

    pub fn came_back(&mut self) {
        self.at_work -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn started_handshakes_finish_before_new_ones_begin() {
        let mut handshakes = Handshakes::default();
        (0..100).for_each(|client| handshakes.wait(Token(client), (), Rank::Other));
        let (mut order, mut at_work) = (Vec::new(), VecDeque::new());
        loop {
            while let Some((Token(client), ())) = handshakes.next() {
                handshakes.sent();
                at_work.push_back(client);
            }
            assert!(at_work.len() <= AT_WORK_MAX);
            let Some(client) = at_work.pop_front() else { break };
            handshakes.came_back();
            // Each client needs two steps, and sends its second at once.
            order.push(client);
            if order.iter().filter(|other| **other == client).count() == 1 {
                handshakes.wait(Token(client), (), Rank::Answered);
            }
        }
        assert_eq!(order.len(), 200);
        for client in 0..100 {
            let is_in = order.iter().rposition(|other| *other == client).expect("all are");
            let begun = order[..is_in].iter().collect::<std::collections::BTreeSet<_>>().len();
            assert!(begun <= client + 1 + AT_WORK_MAX, "{client} is in when {begun} have begun");
        }
    }
}
