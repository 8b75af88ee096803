//! Work that waits in one queue for each client. The clients take turns, so that many connections give a client no more turns.

use std::collections::VecDeque;

use crate::client_key::ClientKey;

/// The clients in the order of their turns. Invariant: no client's queue is empty.
pub struct ClientQueues<T>(VecDeque<(ClientKey, VecDeque<T>)>);

impl<T> Default for ClientQueues<T> {
    fn default() -> Self {
        ClientQueues(VecDeque::new())
    }
}

impl<T> ClientQueues<T> {
    pub fn iter(&self) -> impl Iterator<Item = (ClientKey, &VecDeque<T>)> {
        self.0.iter().map(|(client, queue)| (*client, queue))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (ClientKey, &mut [T])> {
        self.0.iter_mut().map(|(client, queue)| (*client, queue.make_contiguous()))
    }

    /// The client that is next.
    pub fn first(&self) -> Option<ClientKey> {
        self.0.front().map(|(client, _)| *client)
    }

    /// Changes a client's queue. A new client is the last, and the others keep their places.
    pub fn update<R>(&mut self, client: ClientKey, change: impl FnOnce(&mut VecDeque<T>) -> R) -> R {
        let at = self.0.iter().position(|(other, _)| *other == client).unwrap_or_else(|| {
            self.0.push_back((client, VecDeque::new()));
            self.0.len() - 1
        });
        let result = change(&mut self.0[at].1);
        if self.0[at].1.is_empty() {
            self.0.remove(at);
        }
        result
    }

    /// Moves the client behind all others.
    pub fn end_turn(&mut self, client: ClientKey) {
        let own = self.0.iter().position(|(other, _)| *other == client).and_then(|at| self.0.remove(at));
        self.0.extend(own);
    }

    pub fn retain(&mut self, mut is_kept: impl FnMut(&T) -> bool) {
        self.0.retain_mut(|(_, queue)| {
            queue.retain(&mut is_kept);
            !queue.is_empty()
        });
    }
}
