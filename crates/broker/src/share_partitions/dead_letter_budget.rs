//! The memory and the worker that the dead letters of all share partitions share.

use std::collections::{BTreeMap, VecDeque};

use super::CacheKey;
use crate::client_queues::ClientQueues;
use crate::effect::DeadLetterEncoding;
use crate::limits::ClientKey;

/// No read begins while the reads, encodings and produce requests may hold this much memory.
const MEMORY_BYTES_MAX: usize = 64 << 20;

/// Memory belongs to an operation and not to its share partition, because the operation keeps it after an unload.
///
/// Invariant: `reserved_bytes` is the sum of `reservations`.
#[derive(Default)]
pub(super) struct DeadLetterBudget {
    reserved_bytes: usize,
    /// The bytes of each running operation, by its id.
    reservations: BTreeMap<u64, usize>,
    /// The share partitions that wait for memory, oldest first.
    waiting: VecDeque<CacheKey>,
    /// The worker also validates producers' batches, so it gets one encoding at a time.
    encodings: ClientQueues<(u64, DeadLetterEncoding)>,
    running_encoding: Option<u64>,
}

impl DeadLetterBudget {
    pub fn has_work(&self) -> bool {
        self.may_admit() || (self.running_encoding.is_none() && self.encodings.first().is_some())
    }

    fn may_admit(&self) -> bool {
        !self.waiting.is_empty() && self.reserved_bytes < MEMORY_BYTES_MAX
    }

    pub fn wait(&mut self, key: CacheKey) {
        self.waiting.push_back(key);
    }

    pub fn stop_waiting(&mut self, key: CacheKey) {
        self.waiting.retain(|waiting| *waiting != key);
    }

    /// Returns the next share partition that may begin a read.
    pub fn admit(&mut self) -> Option<CacheKey> {
        self.may_admit().then(|| self.waiting.pop_front())?
    }

    pub fn reserve(&mut self, operation: u64, bytes: usize) {
        self.reserved_bytes += bytes;
        self.reservations.insert(operation, bytes);
    }

    pub fn release(&mut self, operation: u64) {
        self.reserved_bytes -= self.reservations.remove(&operation).unwrap_or(0);
        self.running_encoding.take_if(|running| *running == operation);
    }

    pub fn add_encoding(&mut self, client: ClientKey, operation: u64, work: DeadLetterEncoding) {
        self.encodings.update(client, |queue| queue.push_back((operation, work)));
    }

    /// Returns the encoding of the client whose turn it is, unless one is running.
    pub fn begin_encoding(&mut self) -> Option<(u64, DeadLetterEncoding)> {
        let client = self.encodings.first().filter(|_| self.running_encoding.is_none())?;
        let (operation, work) = self.encodings.update(client, VecDeque::pop_front)?;
        self.encodings.end_turn(client);
        self.running_encoding = Some(operation);
        Some((operation, work))
    }

    pub fn check(&self, is_running: impl Fn(&u64) -> bool) {
        assert_eq!(self.reservations.values().sum::<usize>(), self.reserved_bytes);
        assert!(self.reservations.keys().all(is_running), "a reservation ends with its operation");
    }
}
