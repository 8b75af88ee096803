//! The memory and the worker that the dead letters of all share partitions share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::CacheKey;
use crate::client_queues::ClientQueues;
use crate::effect::DeadLetterEncoding;
use crate::limits::{ClientKey, MemoryLedger};

/// No read begins while the reads, encodings and produce requests may hold this much memory.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// No read of a client begins while its operations may hold this much.
const CLIENT_BYTES_MAX: usize = MEMORY_BYTES_MAX / 4;
/// Operations can wait for a remote store or another broker for many seconds. Beyond [`MEMORY_BYTES_MAX`], a client that holds nothing
/// may therefore begin one read of at most this size, while fewer than [`RESERVE_CLIENTS`] hold memory.
const RESERVE_READ_BYTES: usize = 4 << 20;
const RESERVE_CLIENTS: usize = 16;
/// A client's turn ends after this many reads, or when it reaches [`CLIENT_BYTES_MAX`].
const TURN_READS: u64 = 16;
/// A client's turn on the worker ends after this many bytes, to which each encoding adds [`ENCODING_BYTES_MIN`] at least.
const TURN_BYTES: usize = 8 << 20;
const ENCODING_BYTES_MIN: usize = 64 << 10;

/// Memory belongs to an operation and not to its share partition, because the operation keeps it after an unload.
///
/// Invariant: `reserved` holds the sum of `reservations`.
#[derive(Default)]
pub(super) struct DeadLetterBudget {
    reserved: MemoryLedger,
    /// The client and the bytes of each running operation, by its id.
    reservations: BTreeMap<u64, (ClientKey, usize)>,
    /// The share partitions that wait for memory, each with the size of its read.
    waiting: ClientQueues<(CacheKey, usize)>,
    /// These no longer wait. One pass removes them all, because thousands can be unloaded at once.
    withdrawn: BTreeSet<CacheKey>,
    reads: u64,
    /// The worker also validates producers' batches, so it gets one encoding at a time.
    encodings: ClientQueues<(u64, DeadLetterEncoding)>,
    running_encoding: Option<u64>,
    turn_bytes: usize,
}

impl DeadLetterBudget {
    pub fn has_work(&self) -> bool {
        let can_encode = self.running_encoding.is_none() && self.encodings.first().is_some();
        can_encode || !self.withdrawn.is_empty() || self.next_client().is_some()
    }

    fn next_client(&self) -> Option<ClientKey> {
        let has_room =
            |(client, queue): &(ClientKey, &VecDeque<(CacheKey, usize)>)| match self.reserved.held_by(*client) {
                held if self.reserved.total() < MEMORY_BYTES_MAX => held < CLIENT_BYTES_MAX,
                held => held == 0 && queue[0].1 <= RESERVE_READ_BYTES && self.reserved.clients() < RESERVE_CLIENTS,
            };
        self.waiting.iter().find(has_room).map(|(client, _)| client)
    }

    pub fn wait(&mut self, client: ClientKey, key: CacheKey, bytes: usize) {
        self.remove_withdrawn();
        self.waiting.update(client, |queue| queue.push_back((key, bytes)));
    }

    pub fn stop_waiting(&mut self, key: CacheKey) {
        self.withdrawn.insert(key);
    }

    fn remove_withdrawn(&mut self) {
        if !self.withdrawn.is_empty() {
            let withdrawn = std::mem::take(&mut self.withdrawn);
            self.waiting.retain(|(key, _)| !withdrawn.contains(key));
        }
    }

    /// Returns the next share partition that may begin a read.
    pub fn admit(&mut self) -> Option<CacheKey> {
        self.remove_withdrawn();
        let client = self.next_client()?;
        self.reads += 1;
        if self.reads.is_multiple_of(TURN_READS) {
            self.waiting.end_turn(client);
        }
        self.waiting.update(client, VecDeque::pop_front).map(|(key, _)| key)
    }

    pub fn reserve(&mut self, client: ClientKey, operation: u64, bytes: usize) {
        self.reserved.add(client, bytes);
        if self.reserved.held_by(client) >= CLIENT_BYTES_MAX {
            self.waiting.end_turn(client);
        }
        self.reservations.insert(operation, (client, bytes));
    }

    pub fn release(&mut self, operation: u64) {
        if let Some((client, bytes)) = self.reservations.remove(&operation) {
            self.reserved.remove(client, bytes);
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
        if let Some((client, _)) = self.reservations.get(&operation).filter(|_| self.turn_bytes >= TURN_BYTES) {
            self.encodings.end_turn(*client);
            self.turn_bytes = 0;
        }
    }

    pub fn check(&self, is_running: impl Fn(&u64) -> bool) {
        assert_eq!(self.reservations.values().map(|(_, bytes)| bytes).sum::<usize>(), self.reserved.total());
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
        let (mut budget, mut order) = (DeadLetterBudget::default(), Vec::new());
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
        let (mut budget, client) = (DeadLetterBudget::default(), ClientKey::default());
        let key = |group| (PartitionKey::new(Default::default(), 0), group);
        (0..3).for_each(|group| budget.wait(client, key(group), 1));
        (0..2).for_each(|group| budget.stop_waiting(key(group)));
        budget.wait(client, key(0), 1);
        assert_eq!(std::iter::from_fn(|| budget.admit()).collect::<Vec<_>>(), [key(2), key(0)]);
        assert!(!budget.has_work());
    }

    #[test]
    fn a_small_read_passes_another_client_and_a_large_one_waits_for_two_operations() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let key = |group| (PartitionKey::new(Default::default(), 0), group);
        let (small, large) = (1 << 20, MEMORY_BYTES_MAX);
        for (bytes, light_bytes, expected_waits) in [(small, large, 0), (large, small, 0), (large, large, 2)] {
            let mut budget = DeadLetterBudget::default();
            (1..1_000).for_each(|group| budget.wait(heavy, key(group), bytes));
            while let Some((_, group)) = budget.admit() {
                budget.reserve(heavy, group, bytes);
            }
            assert!(!budget.has_work());
            budget.wait(light, key(0), light_bytes);
            let mut waits = 0;
            loop {
                match budget.admit() {
                    Some((_, 0)) => break,
                    Some((_, group)) => budget.reserve(heavy, group, bytes),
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
