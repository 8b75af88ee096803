//! The memory of groups and transactional ids, by the client for which each of them counts.
//!
//! A client that has no room begins nothing new, but what it has begun must be able to finish. What it adds from then on therefore
//! counts as the memory of another holder, to which [`Memory::room`] applies again.

use std::collections::BTreeMap;

use coordinator::transactions::TRANSACTIONS_TOPIC;
use coordinator::{Charge, Growth, OFFSETS_TOPIC, Sender};
use metadata::MetadataImage;
use protocol::NodeId;

use super::Coordinators;
use crate::client_key::ClientKey;
use crate::memory::{Holdings, Memory, Use};
use crate::world::World;

/// While memory is short, the oldest overdue offsets expire this often.
const SHED_INTERVAL_MS: i64 = 1_000;

/// A change of a shard's memory.
pub(crate) enum Resize {
    Changed(i32, Charge),
    Dropped(i32),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StateKind {
    Group,
    Transaction,
}

/// Invariants: `holdings` is the sum of `by_shard`, which has no zeros; no client holds less than its entry in `admitted`.
#[derive(Default)]
pub(super) struct CoordinatorMemory {
    holdings: Holdings,
    by_shard: BTreeMap<(StateKind, i32, ClientKey), usize>,
    /// The clients without room, each with the least that it has held since, and what it has taken over from a load.
    admitted: BTreeMap<ClientKey, usize>,
    /// The sender of the request that is being handled.
    pub caller: ClientKey,
    is_caller_stopped: bool,
    /// The partition of the latest request to a group, until its growth is counted.
    unmeasured: Option<i32>,
    shed_due_ms: i64,
}

impl CoordinatorMemory {
    /// Returns the greatest growth for which a client has memory.
    pub fn growth_max(&mut self, client: ClientKey, memory: &Memory) -> Growth {
        if self.holdings.room(client, Use::Coordinators, memory) > 0 {
            self.admitted.remove(&client);
            return Growth::Begins;
        }
        let own = self.holdings.held_by(client);
        let since = if own == 0 { 0 } else { own - *self.admitted.entry(client).or_insert(own) };
        match memory.room(Use::Coordinators, self.holdings.total(), since) {
            0 => Growth::None,
            _ => Growth::Continues,
        }
    }

    pub fn apply(&mut self, kind: StateKind, resizes: Vec<Resize>) {
        for resize in resizes {
            match resize {
                Resize::Changed(partition, Charge { client, bytes, inherited }) => {
                    let client = ClientKey::from_number(client);
                    self.admitted.entry(client).and_modify(|admitted| *admitted += inherited);
                    self.change((kind, partition, client), bytes);
                }
                Resize::Dropped(partition) => {
                    let [first, last] = [0, u64::MAX].map(|client| (kind, partition, ClientKey::from_number(client)));
                    for (key, bytes) in Vec::from_iter(self.by_shard.range(first..=last).map(|(k, v)| (*k, *v))) {
                        self.change(key, -bytes.cast_signed());
                    }
                }
            }
        }
    }

    fn change(&mut self, key @ (.., client): (StateKind, i32, ClientKey), bytes: isize) {
        let held = self.by_shard.entry(key).or_default();
        *held = held.checked_add_signed(bytes).expect("a shard frees only what it has charged");
        if *held == 0 {
            self.by_shard.remove(&key);
        }
        match bytes {
            0.. => self.holdings.add(client, bytes.unsigned_abs()),
            _ => self.holdings.remove(client, bytes.unsigned_abs()),
        }
        if let Some(admitted) = self.admitted.get_mut(&client) {
            *admitted = self.holdings.held_by(client).min(*admitted);
            if *admitted == 0 {
                self.admitted.remove(&client);
            }
        }
    }
}

impl Coordinators {
    /// Begins a request, and returns the greatest growth that it may cause. One turn can have many requests, so the growth by the
    /// previous one is counted first.
    pub fn set_caller(&mut self, caller: ClientKey, world: &World<'_>) -> Growth {
        if let Some(partition) = self.memory.unmeasured.take() {
            self.groups.runtime.measure(partition);
            self.memory.apply(StateKind::Group, self.groups.runtime.take_resizes());
        }
        let growth_max = self.memory.growth_max(caller, world.memory);
        (self.memory.caller, self.memory.is_caller_stopped) = (caller, growth_max == Growth::None);
        growth_max
    }

    pub(super) fn note_group_call(&mut self, partition: i32) -> Sender {
        self.memory.unmeasured = Some(partition);
        self.sender()
    }

    /// The client whose request is being handled.
    pub(super) fn sender(&self) -> Sender {
        let (key, may_assign) = (self.memory.caller.number(), !self.memory.is_caller_stopped);
        Sender { key, may_assign, may_operate: self.has_share_room(key), request_bytes: 0 }
    }

    /// Offsets that Apache Kafka would have expired by now make room before any client is refused. Their loss makes a group skip or
    /// repeat records, so they stay while they take little.
    pub(super) fn maybe_shed_overdue_offsets(&mut self, world: &World<'_>) {
        if world.now.mono_ms < self.memory.shed_due_ms {
            return;
        }
        self.memory.shed_due_ms = world.now.mono_ms + SHED_INTERVAL_MS;
        let overdue_bytes = || self.serving_groups().map(|shard| shard.overdue_offset_bytes()).sum::<usize>();
        if world.memory.surplus() > 0 && overdue_bytes() > world.memory.budget().buffer() {
            self.groups.runtime.for_each_loaded(|shard| shard.shed_overdue_offsets(world.now));
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory.holdings.total()
    }

    /// A coordinator cannot refuse a load. This broker therefore keeps room to lead half of the partitions that it replicates, which is its
    /// part after one of three replicas has failed. If it has to lead them all, they still fit the other half of its memory limit.
    pub fn failover_bytes(&self, image: &MetadataImage, node: NodeId) -> usize {
        let topics = [OFFSETS_TOPIC, TRANSACTIONS_TOPIC].into_iter().filter_map(|name| image.topic(name));
        let own = topics.flat_map(|topic| topic.partitions.values()).filter(|state| state.replicas.contains(&node));
        let (led, all) = own.fold((0, 0), |(led, all), state| (led + usize::from(state.leader == node), all + 1usize));
        self.memory_bytes() / led.max(1) * all.saturating_sub(2 * led).min(led) / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: usize = 64 << 10;

    /// Lets a client grow for as long as it may, and returns by how much.
    fn grow(held: &mut CoordinatorMemory, client: ClientKey, growth: Growth, memory: &Memory) -> usize {
        let (charge, mut bytes) = (Charge { client: client.number(), bytes: STEP.cast_signed(), inherited: 0 }, 0);
        while held.growth_max(client, memory) >= growth {
            held.apply(StateKind::Group, vec![Resize::Changed(0, charge)]);
            bytes += STEP;
        }
        bytes
    }

    #[test]
    fn a_client_without_room_can_continue_by_a_bounded_amount_even_if_others_fill_the_ledger() {
        for of_others in [0, 15 << 20] {
            let memory = Memory::new(&crate::replicas::tests::config("zwirn.memory.max.bytes=268435456"));
            let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [10, 0, 0, host].into()));
            let mut held = CoordinatorMemory::default();
            assert_eq!(grow(&mut held, heavy, Growth::Begins, &memory) >> 20, 180);
            memory.set(Use::Producers, of_others);
            let loaded = Charge { client: heavy.number(), bytes: 3 << 20, inherited: 3 << 20 };
            held.apply(StateKind::Group, Vec::from_iter((of_others > 0).then_some(Resize::Changed(1, loaded))));
            assert_eq!(grow(&mut held, heavy, Growth::Continues, &memory) >> 20, if of_others == 0 { 10 } else { 2 });
            assert_eq!(held.growth_max(light, &memory), Growth::Begins);
            held.apply(StateKind::Group, vec![Resize::Dropped(0), Resize::Dropped(1)]);
            assert!(held.holdings.total() == 0 && held.by_shard.is_empty() && held.admitted.is_empty());
        }
    }
}
