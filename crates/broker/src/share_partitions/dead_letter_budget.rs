//! The memory and the worker that the dead letters of all share partitions share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::CacheKey;
use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;
use crate::effect::DeadLetterEncoding;
use crate::memory::Holdings;

/// Operations can wait for another broker for many seconds. Beyond the limit, a client that holds nothing may therefore begin
/// one read of at most this size, while fewer than [`RESERVE_CLIENTS`] hold memory or all hold less than twice the limit.
const RESERVE_READ_BYTES: usize = 4 << 20;
const RESERVE_CLIENTS: usize = 16;
/// A client's turn ends after one remote read, after this many local ones, or when it has its part of the memory.
const TURN_READS: u64 = 16;
/// A client's turn on the worker ends after this many bytes, to which each encoding adds [`ENCODING_BYTES_MIN`] at least.
const TURN_BYTES: usize = 8 << 20;
const ENCODING_BYTES_MIN: usize = 64 << 10;

/// The place of the originals that a read asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Local,
    Remote,
}

#[derive(Default)]
struct Pool {
    reserved: Holdings,
    /// The share partitions that wait for memory, each with the size of its read.
    waiting: ClientQueues<(CacheKey, usize)>,
}

/// Memory belongs to an operation and not to its share partition, because the operation keeps it after an unload.
///
/// Invariant: the pools hold the sum of `reservations`.
#[derive(Default)]
pub(super) struct DeadLetterBudget {
    /// No read begins while the reads, encodings and produce requests may hold this much, and one client gets a quarter. Remote reads can
    /// wait for a quota or a hung store for minutes, so they have a quarter of their own.
    bytes_max: usize,
    /// By [`Tier`]. Encodings and produce requests draw on the local pool.
    pools: [Pool; 2],
    /// The pool, the client and the bytes of each running operation, by its id.
    reservations: BTreeMap<u64, (Tier, ClientKey, usize)>,
    /// These no longer wait. One pass removes them all, because thousands can be unloaded at once.
    withdrawn: BTreeSet<CacheKey>,
    reads: u64,
    /// The worker also validates producers' batches, so it gets one encoding at a time.
    encodings: ClientQueues<(u64, DeadLetterEncoding)>,
    running_encoding: Option<u64>,
    turn_bytes: usize,
}

impl DeadLetterBudget {
    pub fn new(bytes_max: usize) -> DeadLetterBudget {
        DeadLetterBudget { bytes_max, ..Default::default() }
    }

    pub fn bytes(&self) -> usize {
        self.pools.iter().map(|pool| pool.reserved.total()).sum()
    }

    pub fn has_work(&self) -> bool {
        let can_encode = self.running_encoding.is_none() && self.encodings.first().is_some();
        can_encode || !self.withdrawn.is_empty() || self.next_client().is_some()
    }

    /// A remote read needs room in both pools, because its records move to the local one.
    fn next_client(&self) -> Option<(Tier, ClientKey)> {
        let [local, remote] = &self.pools;
        let total = local.reserved.total();
        let has_reserve = local.reserved.clients() < RESERVE_CLIENTS || total < 2 * self.bytes_max;
        let has_room =
            |(client, queue): &(ClientKey, &VecDeque<(CacheKey, usize)>)| match local.reserved.held_by(*client) {
                held if total < self.bytes_max => held < self.bytes_max / 4,
                held => held == 0 && queue[0].1 <= RESERVE_READ_BYTES && has_reserve,
            };
        let next_of = |tier: Tier| Some((tier, self.pools[tier as usize].waiting.iter().find(has_room)?.0));
        let next_remote = (remote.reserved.total() < self.bytes_max / 4).then(|| next_of(Tier::Remote));
        next_remote.flatten().or_else(|| next_of(Tier::Local))
    }

    pub fn wait(&mut self, tier: Tier, client: ClientKey, key: CacheKey, bytes: usize) {
        self.remove_withdrawn();
        self.pools[tier as usize].waiting.update(client, |queue| queue.push_back((key, bytes)));
    }

    pub fn stop_waiting(&mut self, key: CacheKey) {
        self.withdrawn.insert(key);
    }

    fn remove_withdrawn(&mut self) {
        if !self.withdrawn.is_empty() {
            let withdrawn = std::mem::take(&mut self.withdrawn);
            self.pools.iter_mut().for_each(|pool| pool.waiting.retain(|(key, _)| !withdrawn.contains(key)));
        }
    }

    /// Returns the next share partition that may begin a read.
    pub fn admit(&mut self) -> Option<(Tier, CacheKey)> {
        self.remove_withdrawn();
        let (tier, client) = self.next_client()?;
        let waiting = &mut self.pools[tier as usize].waiting;
        self.reads += u64::from(tier == Tier::Local);
        if tier == Tier::Remote || self.reads.is_multiple_of(TURN_READS) {
            waiting.end_turn(client);
        }
        waiting.update(client, VecDeque::pop_front).map(|(key, _)| (tier, key))
    }

    pub fn reserve(&mut self, client: ClientKey, operation: u64, bytes: usize) {
        self.reserve_in(Tier::Local, client, operation, bytes);
    }

    pub fn reserve_in(&mut self, tier: Tier, client: ClientKey, operation: u64, bytes: usize) {
        let Pool { reserved, waiting } = &mut self.pools[tier as usize];
        reserved.add(client, bytes);
        if reserved.held_by(client) >= self.bytes_max / 4 {
            waiting.end_turn(client);
        }
        self.reservations.insert(operation, (tier, client, bytes));
    }

    pub fn release(&mut self, operation: u64) {
        if let Some((tier, client, bytes)) = self.reservations.remove(&operation) {
            self.pools[tier as usize].reserved.remove(client, bytes);
        }
        self.running_encoding.take_if(|running| *running == operation);
    }

    pub fn add_encoding(&mut self, client: ClientKey, operation: u64, work: DeadLetterEncoding) {
        self.encodings.update(client, |queue| queue.push_back((operation, work)));
    }

    /// Returns the encoding of the client whose turn it is, unless one is running.
    pub fn begin_encoding(&mut self) -> Option<(u64, DeadLetterEncoding)> {
        let client = self.encodings.first().filter(|_| self.running_encoding.is_none())?;
        let (operation, work) = self.encodings.update(client, VecDeque::pop_front)?;
        self.running_encoding = Some(operation);
        Some((operation, work))
    }

    pub fn count_encoding(&mut self, operation: u64, bytes: usize) {
        self.turn_bytes += bytes.max(ENCODING_BYTES_MIN);
        if let Some((_, client, _)) = self.reservations.get(&operation).filter(|_| self.turn_bytes >= TURN_BYTES) {
            self.encodings.end_turn(*client);
            self.turn_bytes = 0;
        }
    }

    pub fn check(&self, is_running: impl Fn(&u64) -> bool) {
        assert_eq!(self.reservations.values().map(|(.., bytes)| bytes).sum::<usize>(), self.bytes());
        assert!(self.reservations.keys().all(is_running), "a reservation ends with its operation");
    }
}

#[cfg(test)]
mod tests {
    use protocol::PartitionKey;

    use super::*;

    #[test]
    fn small_encodings_share_a_turn() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let (mut budget, mut order) = (DeadLetterBudget::new(64 << 20), Vec::new());
        for (id, client) in (0..).zip([heavy, heavy, light, light, light]) {
            budget.reserve(client, id, 1);
            budget.add_encoding(client, id, Box::new(|| unreachable!()));
        }
        while let Some((id, _)) = budget.begin_encoding() {
            order.push(id);
            budget.count_encoding(id, if id < 2 { 90 << 20 } else { 100 });
            budget.release(id);
        }
        assert_eq!(order, [0, 2, 3, 4, 1]);
    }

    #[test]
    fn a_partition_that_is_unloaded_loses_its_place() {
        let (mut budget, client) = (DeadLetterBudget::new(64 << 20), ClientKey::default());
        let key = |group| (PartitionKey::new(Default::default(), 0), group);
        (0..3).for_each(|group| budget.wait(Tier::Local, client, key(group), 1));
        (0..2).for_each(|group| budget.stop_waiting(key(group)));
        budget.wait(Tier::Local, client, key(0), 1);
        assert_eq!(std::iter::from_fn(|| Some(budget.admit()?.1)).collect::<Vec<_>>(), [key(2), key(0)]);
        assert!(!budget.has_work());
    }

    #[test]
    fn the_waiting_operations_of_many_clients_leave_room_for_a_local_read() {
        let client = |group: u64| ClientKey::of(None, [127, 0, 0, (group % 16) as u8].into());
        let key = |group| (PartitionKey::new(Default::default(), 0), group);
        for (tier, expected) in [(Tier::Remote, 16), (Tier::Local, 64)] {
            let (mut budget, mut admitted) = (DeadLetterBudget::new(64 << 20), 0);
            (0..80).for_each(|group| budget.wait(tier, client(group), key(group), 1 << 20));
            while let Some((_, (_, group))) = budget.admit() {
                budget.reserve_in(tier, client(group), group, 1 << 20);
                admitted += 1;
            }
            assert!((expected..expected + 16).contains(&admitted), "{admitted}");
            budget.wait(Tier::Local, ClientKey::default(), key(80), 1 << 20);
            assert_eq!(budget.admit(), Some((Tier::Local, key(80))));
        }
    }

    #[test]
    fn a_small_read_passes_another_client_and_a_large_one_waits_for_two_operations() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let key = |group| (PartitionKey::new(Default::default(), 0), group);
        let (small, large) = (1 << 20, 64 << 20);
        for (bytes, light_bytes, expected_waits) in [(small, large, 0), (large, small, 0), (large, large, 2)] {
            let mut budget = DeadLetterBudget::new(64 << 20);
            (1..1_000).for_each(|group| budget.wait(Tier::Local, heavy, key(group), bytes));
            while let Some((_, (_, group))) = budget.admit() {
                budget.reserve(heavy, group, bytes);
            }
            assert!(!budget.has_work());
            budget.wait(Tier::Local, light, key(0), light_bytes);
            let mut waits = 0;
            loop {
                match budget.admit() {
                    Some((_, (_, 0))) => break,
                    Some((_, (_, group))) => budget.reserve(heavy, group, bytes),
                    None => {
                        waits += 1;
                        budget.release(waits);
                    }
                }
            }
            assert_eq!(waits, expected_waits);
        }
    }
}
