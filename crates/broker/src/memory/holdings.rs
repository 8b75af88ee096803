//! The memory of one kind, by the client that holds it.

use std::collections::BTreeMap;

use super::{Memory, Use, room_within};
use crate::client_key::ClientKey;

/// Invariant: `total` is the sum of `by_client`, which has no zeros.
#[derive(Default)]
pub(crate) struct Holdings {
    total: usize,
    by_client: BTreeMap<ClientKey, usize>,
}

impl Holdings {
    pub fn total(&self) -> usize {
        self.total
    }

    pub fn held_by(&self, client: ClientKey) -> usize {
        self.by_client.get(&client).copied().unwrap_or(0)
    }

    /// The number of clients that hold memory.
    pub fn clients(&self) -> usize {
        self.by_client.len()
    }

    /// The most that one client holds.
    pub fn largest(&self) -> usize {
        self.by_client.values().copied().max().unwrap_or(0)
    }

    /// The bytes that a client may add, if these are all holdings of `kind`.
    pub fn room(&self, client: ClientKey, kind: Use, memory: &Memory) -> usize {
        memory.room(kind, self.total, self.held_by(client))
    }

    /// Whether a client may add `more` to holdings that have a fixed limit.
    pub fn allows(&self, client: ClientKey, more: usize, limit: usize) -> bool {
        more <= room_within(limit, self.total, self.held_by(client))
    }

    pub fn add(&mut self, client: ClientKey, bytes: usize) {
        if bytes > 0 {
            self.total += bytes;
            *self.by_client.entry(client).or_default() += bytes;
        }
    }

    pub fn remove(&mut self, client: ClientKey, bytes: usize) {
        self.total -= bytes;
        match self.held_by(client) - bytes {
            0 => self.by_client.remove(&client),
            left => self.by_client.insert(client, left),
        };
    }
}
