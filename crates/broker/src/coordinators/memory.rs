//! The memory of groups and transactional ids, by the client that made each of them grow. That client is not stored, so a loaded
//! group belongs to nobody until it grows again.

use std::collections::BTreeMap;

use coordinator::{Footprint, Sender};

use super::Coordinators;
use crate::limits::ClientKey;
use crate::memory::{Holdings, Use};
use crate::world::World;

/// The latest callers of at least this many ids are remembered until their requests have taken effect.
const CALLERS_MAX: usize = 10_000;
const SMALL_TRANSACTION_BYTES: usize = 64 << 10;

/// A change of a shard's memory.
pub(crate) enum Resize {
    Changed(i32, Footprint),
    Dropped(i32),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StateKind {
    Group,
    Transaction,
}

/// How a request can make a coordinator hold more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// It adds a group, a member, an offset or a transactional id.
    Adds,
    /// It replaces one, and the replacement may be larger.
    Replaces,
}

/// Invariant: `ledger` holds the sum of `owners`.
#[derive(Default)]
pub(super) struct CoordinatorMemory {
    ledger: Holdings,
    /// By the shard's partition and the id's key.
    owners: BTreeMap<(StateKind, i32, u64), (ClientKey, usize)>,
    /// The sender of the request that is being handled.
    caller: ClientKey,
    /// The partition of the latest request to a group, until its growth is counted.
    unmeasured: Option<i32>,
    /// The current and the previous generation of the ids' latest callers.
    callers: [BTreeMap<(StateKind, u64), ClientKey>; 2],
}

impl CoordinatorMemory {
    pub fn note_call(&mut self, kind: StateKind, id: &str) {
        self.callers[0].insert((kind, Footprint::key_of(id)), self.caller);
        if self.callers[0].len() >= CALLERS_MAX {
            self.callers[1] = std::mem::take(&mut self.callers[0]);
        }
    }

    /// A client that has used up its share can add nothing, but its groups keep working until the memory is a quarter beyond
    /// `limit`. That must not lock out the clients that hold little, so they may add until it is half beyond. A failover can bring
    /// another broker's full share, so loaded state counts for them only towards three times the limit.
    fn allows(&self, client: ClientKey, growth: Growth, limit: usize) -> bool {
        let ledger = &self.ledger;
        let (total, is_small) = (ledger.total(), ledger.held_by(client) <= limit / 16);
        match growth {
            Growth::Adds if is_small => {
                total <= limit + limit / 2 + ledger.held_by(ClientKey::default()).min(limit + limit / 2)
            }
            Growth::Adds => ledger.allows(client, 0, limit),
            Growth::Replaces => is_small || total <= limit + limit / 4,
        }
    }

    /// A loaded transactional id has no owner, and is judged by its own `bytes`.
    fn may_extend(&self, owner: ClientKey, bytes: usize, limit: usize) -> bool {
        let is_small = owner == ClientKey::default() && bytes <= SMALL_TRANSACTION_BYTES;
        (is_small && self.ledger.total() <= 2 * limit + limit / 2) || self.allows(owner, Growth::Replaces, limit)
    }

    /// Whether the owner of a transactional id may make its transaction grow. A leader asks for that in its name.
    pub fn may_extend_transaction(&self, partition: i32, id: &str, limit: usize) -> bool {
        let owner = self.owners.get(&(StateKind::Transaction, partition, Footprint::key_of(id)));
        owner.is_none_or(|(client, bytes)| self.may_extend(*client, *bytes, limit))
    }

    fn latest_caller(&self, kind: StateKind, key: u64) -> Option<ClientKey> {
        self.callers.iter().find_map(|callers| callers.get(&(kind, key))).copied()
    }

    pub fn client_of_transaction(&self, partition: i32, id: &str) -> ClientKey {
        let (kind, key) = (StateKind::Transaction, Footprint::key_of(id));
        self.latest_caller(kind, key).or_else(|| Some(self.owners.get(&(kind, partition, key))?.0)).unwrap_or_default()
    }

    pub fn apply(&mut self, kind: StateKind, resizes: Vec<Resize>) {
        for resize in resizes {
            match resize {
                Resize::Changed(partition, footprint) => self.set(kind, partition, footprint),
                Resize::Dropped(partition) => {
                    let of_shard = (kind, partition, 0)..=(kind, partition, u64::MAX);
                    for (_, (owner, bytes)) in self.owners.extract_if(of_shard, |_, _| true) {
                        self.ledger.remove(owner, bytes);
                    }
                }
            }
        }
    }

    fn set(&mut self, kind: StateKind, partition: i32, Footprint { key, bytes }: Footprint) {
        let (owner, before) = self.owners.remove(&(kind, partition, key)).unwrap_or_default();
        self.ledger.remove(owner, before);
        if bytes > 0 {
            let owner = self.latest_caller(kind, key).filter(|_| bytes > before).unwrap_or(owner);
            self.ledger.add(owner, bytes);
            self.owners.insert((kind, partition, key), (owner, bytes));
        }
    }
}

impl Coordinators {
    /// Begins a request. One turn can have many, so the growth by the previous one is counted first.
    pub fn set_caller(&mut self, caller: ClientKey) {
        if let Some(partition) = self.memory.unmeasured.take() {
            self.groups.runtime.measure(partition);
            self.memory.apply(StateKind::Group, self.groups.runtime.take_resizes());
        }
        self.memory.caller = caller;
    }

    pub(super) fn note_group_call(&mut self, group: &str, partition: i32, world: &World<'_>) -> Sender {
        self.memory.note_call(StateKind::Group, group);
        self.memory.unmeasured = Some(partition);
        self.sender(world)
    }

    /// The client whose request is being handled.
    pub(super) fn sender(&self, world: &World<'_>) -> Sender {
        let (client, limit) = (self.memory.caller, world.memory.limit(Use::Coordinators));
        let (key, may_assign) = (client.number(), self.has_memory_for(client, Growth::Replaces, limit));
        Sender { key, may_assign, may_operate: self.has_share_room(key), request_bytes: 0 }
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory.ledger.total()
    }

    pub fn has_memory_for(&self, client: ClientKey, growth: Growth, limit: usize) -> bool {
        self.memory.allows(client, growth, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_clients_groups_from_another_broker_lock_out_nobody() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [10, 0, 0, host].into()));
        let (mut memory, limit) = (CoordinatorMemory::default(), 100 << 20);
        [heavy, ClientKey::default()].into_iter().for_each(|client| memory.ledger.add(client, 80 << 20));
        assert!(memory.allows(light, Growth::Adds, limit) && !memory.allows(heavy, Growth::Replaces, limit));
        assert!(memory.may_extend(ClientKey::default(), 1_000, limit) && !memory.may_extend(heavy, 1_000, limit));
    }
}
