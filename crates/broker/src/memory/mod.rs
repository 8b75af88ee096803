//! The node's memory budget, as two ledgers: one for state that stays, and one for requests and responses that pass.
//!
//! Each component counts its own memory and knows who holds it. It reports the sum here, and asks [`Memory::room`] before it lets a
//! holder grow. No kind has a share of its own, so each can use what the others leave. Whatever the process has beyond those
//! counts is measured, and counts as state.
//!
//! The budget is half of the process's limit. The other half is for replication and the quorum, which no ledger delays, for the
//! reserve of small holders, and for one large batch that is being unpacked.

mod holdings;
mod responses;

use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};

use locks::Mutex;
use metadata::config::NodeConfig;

pub(crate) use holdings::Holdings;
pub(crate) use responses::MEMORY_RETRY_MS;
pub use responses::{Charge, UNCOUNTED_RESPONSE_BYTES};

/// A holder may have this many times what remains free, so the largest ones are the first to stop growing.
const FREE_FACTOR: usize = 16;
/// The node collects its components' counts this often.
const COUNT_INTERVAL_MS: i64 = 250;
/// Memory that no component counts must show in this many measurements in a row, so that a burst of work refuses no state.
const MEASUREMENTS: usize = 10;

/// The size of the budget, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    pub fn of(config: &NodeConfig) -> MemoryBudget {
        let bytes = u64::try_from(config.zwirn_memory_max_bytes).unwrap_or(config.available_memory);
        MemoryBudget(usize::try_from(bytes).unwrap_or(usize::MAX).max(256 << 20))
    }

    pub fn total(self) -> usize {
        self.0
    }

    /// The size of a buffer or cache whose work only gets slower when it is full, and of the largest piece that one turn builds.
    pub fn buffer(self) -> usize {
        (self.0 / 16).min(128 << 20)
    }

    /// Each ledger always has this much, and so do the small holders beyond it.
    fn quarter(self) -> usize {
        self.0 / 4
    }
}

/// A kind of memory. The first ones are in the ledger for requests, and the others in the ledger for state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    /// Requests that have arrived in part.
    Frames,
    /// The whole length of the large ones among them.
    Reserved,
    /// Requests that wait for their response.
    Requests,
    /// Requests whose handlers have not run yet.
    Holds,
    /// Responses that are being built in slices.
    Lists,
    /// Responses that their clients have not read yet, and the records that are loaded for them.
    Responses,
    /// Appends that wait for a disk.
    Writes,
    DeadLetters,
    /// Groups, offsets and transactional ids.
    Coordinators,
    /// The room that the coordinators keep for the partitions of a broker that fails.
    Failover,
    /// Consumers' fetch sessions.
    Sessions,
    /// Share sessions and the state of their partitions.
    SharePartitions,
    /// The share coordinator's ranges.
    ShareState,
    Producers,
    /// The indexes of sealed segments that are being read.
    Indexes,
    RemoteCache,
    /// Resident memory that no component counts, less a quarter of the budget: partitions, metadata, connections, the page.
    Other,
}

/// The kinds in their order, each with its label in the metrics.
const KINDS: [(Use, &str); Use::Other as usize + 1] = [
    (Use::Frames, "frames"),
    (Use::Reserved, "reserved_frames"),
    (Use::Requests, "requests"),
    (Use::Holds, "held_requests"),
    (Use::Lists, "lists"),
    (Use::Responses, "responses"),
    (Use::Writes, "writes"),
    (Use::DeadLetters, "dead_letters"),
    (Use::Coordinators, "coordinators"),
    (Use::Failover, "failover"),
    (Use::Sessions, "sessions"),
    (Use::SharePartitions, "share_sessions"),
    (Use::ShareState, "share_state"),
    (Use::Producers, "producers"),
    (Use::Indexes, "indexes"),
    (Use::RemoteCache, "remote_cache"),
    (Use::Other, "other"),
];
const FIRST_STATE: usize = Use::Coordinators as usize;

/// The bytes that a kind uses, and those that the other kinds leave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShare {
    pub name: &'static str,
    pub used: usize,
    pub limit: usize,
}

pub struct Memory {
    budget: MemoryBudget,
    used: [AtomicUsize; KINDS.len()],
    next_count_ms: AtomicI64,
    /// The latest measurements of what no component counts, the newest first.
    uncounted: Mutex<[usize; MEASUREMENTS]>,
    readers: Mutex<responses::Readers>,
}

impl Memory {
    pub fn new(config: &NodeConfig) -> Memory {
        Memory {
            budget: MemoryBudget::of(config),
            used: Default::default(),
            next_count_ms: AtomicI64::new(i64::MIN),
            uncounted: Default::default(),
            readers: Default::default(),
        }
    }

    pub fn budget(&self) -> MemoryBudget {
        self.budget
    }

    /// The count of a kind, for an owner that changes it from several threads.
    #[inline]
    pub fn counter(&self, kind: Use) -> &AtomicUsize {
        &self.used[kind as usize]
    }

    #[inline]
    pub fn used(&self, kind: Use) -> usize {
        self.counter(kind).load(Relaxed)
    }

    pub fn set(&self, kind: Use, bytes: usize) {
        self.counter(kind).store(bytes, Relaxed);
    }

    /// Whether the node has to collect its components' counts now.
    #[inline]
    pub(crate) fn begin_count(&self, now_ms: i64) -> bool {
        let is_due = self.next_count_ms.load(Relaxed) <= now_ms;
        if is_due {
            self.next_count_ms.store(now_ms + COUNT_INTERVAL_MS, Relaxed);
        }
        is_due
    }

    /// Takes a measurement of the process's memory, without the pages of files.
    pub fn measured(&self, resident: usize) {
        let counted = self.requests() + self.state() - self.used(Use::Other) - self.used(Use::Failover);
        let mut uncounted = self.uncounted.lock();
        uncounted.rotate_right(1);
        uncounted[0] = resident.saturating_sub(counted);
        let lasting = uncounted.iter().min().map_or(0, |bytes| bytes.saturating_sub(self.budget.quarter()));
        // The counted kinds keep a quarter, because nothing can refuse or drop this memory.
        self.set(Use::Other, lasting.min(2 * self.budget.quarter()));
    }

    fn requests(&self) -> usize {
        self.used(Use::Frames).max(self.used(Use::Reserved)) + self.complete_requests()
    }

    fn complete_requests(&self) -> usize {
        self.used[Use::Requests as usize..FIRST_STATE].iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    fn state(&self) -> usize {
        self.used[FIRST_STATE..].iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    fn state_limit(&self) -> usize {
        3 * self.budget.quarter()
    }

    /// The bytes of the budget that the state does not use, and at least a quarter.
    fn left_by_state(&self) -> usize {
        self.budget.total().saturating_sub(self.state()).max(self.budget.quarter())
    }

    /// The size of the ledger for requests.
    pub fn requests_limit(&self) -> usize {
        self.left_by_state().min(2 * self.budget.quarter())
    }

    /// The size of the kind's ledger, and what the other kinds use of it.
    fn ledger_of(&self, kind: Use) -> (usize, usize) {
        let (limit, total) = match kind < Use::Coordinators {
            true => (self.requests_limit(), self.requests()),
            false => (self.state_limit(), self.state()),
        };
        (limit, total.saturating_sub(self.used(kind)))
    }

    /// The bytes of this kind's ledger that the other kinds do not use.
    pub fn limit(&self, kind: Use) -> usize {
        let (limit, others) = self.ledger_of(kind);
        limit.saturating_sub(others)
    }

    /// Notes that a kind uses `total` bytes, and returns how many a holder may add that has `own` of them. A holder is usually a client.
    ///
    /// One holder can get 16/17 of a ledger. Small holders may exceed the ledger together, so that no large one locks them out.
    pub(crate) fn room(&self, kind: Use, total: usize, own: usize) -> usize {
        self.set(kind, total);
        let (limit, others) = self.ledger_of(kind);
        let reserve = (limit + self.budget.quarter()).saturating_sub(others + total);
        let as_small = (self.budget.total() / 128).saturating_sub(own).min(reserve);
        room_within(limit, others + total, own).max(as_small)
    }

    /// The most that all lists under construction may take, and so the largest response other than a fetch's.
    pub(crate) fn lists_limit(&self) -> usize {
        (self.requests_limit() / 2).min(256 << 20)
    }

    /// The bytes of state that should be dropped now, because it can be rebuilt or is idle. That begins before any holder is refused.
    pub(crate) fn surplus(&self) -> usize {
        self.state().saturating_sub(self.state_limit() / 8 * 7)
    }

    /// The bytes that clients' large frames may reserve together. They may take all that the state leaves, because one of them can be
    /// larger than the ledger for requests.
    pub fn room_for_large_frames(&self) -> usize {
        self.left_by_state().saturating_sub(self.complete_requests())
    }

    pub(crate) fn shares(&self, has_store: bool) -> Vec<MemoryShare> {
        KINDS
            .into_iter()
            .filter(|(kind, _)| has_store || *kind != Use::RemoteCache)
            .map(|(kind, name)| MemoryShare { name, used: self.used(kind), limit: self.limit(kind) })
            .collect()
    }
}

/// The bytes that a holder of `own` may add, if all holders together have `total` of `limit`.
pub(crate) fn room_within(limit: usize, total: usize, own: usize) -> usize {
    limit.saturating_sub(total).saturating_mul(FREE_FACTOR).saturating_sub(own) / (FREE_FACTOR + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    pub(super) fn smallest() -> Memory {
        Memory::new(&crate::replicas::tests::config("zwirn.memory.max.bytes=268435456"))
    }

    /// Lets one more holder take all that it may, and returns how much that is.
    fn fill(memory: &Memory, kind: Use) -> usize {
        let (before, mut own) = (memory.used(kind), 0);
        while let more @ 1.. = memory.room(kind, before + own, own) {
            own += more;
        }
        own
    }

    #[test]
    fn each_kind_can_use_what_the_others_leave() {
        assert!(KINDS.iter().enumerate().all(|(at, (kind, _))| *kind as usize == at));
        for (kind, _) in &KINDS[FIRST_STATE..] {
            assert_eq!(fill(&smallest(), *kind) / MIB, 180);
        }
        let memory = smallest();
        memory.set(Use::Producers, 107 * MIB);
        assert_eq!(memory.surplus(), 0);
        assert_eq!(fill(&memory, Use::Coordinators) / MIB, 80);
        assert_eq!((memory.surplus() / MIB, memory.requests_limit() / MIB), (19, 69));
    }

    #[test]
    fn large_holders_of_all_kinds_lock_out_no_small_one_and_the_sum_is_bounded() {
        let memory = smallest();
        let kinds = &KINDS[Use::Requests as usize..];
        kinds.iter().rev().for_each(|(kind, _)| _ = fill(&memory, *kind));
        assert!(kinds.iter().all(|(kind, _)| fill(&memory, *kind) == 2 * MIB));
        kinds.iter().cycle().take(1_000).for_each(|(kind, _)| _ = fill(&memory, *kind));
        assert_eq!((memory.state(), memory.requests()), (256 * MIB, 128 * MIB));
    }

    #[test]
    fn lasting_memory_that_nobody_counts_is_state() {
        let memory = smallest();
        memory.set(Use::Coordinators, 50 * MIB);
        let limits = [(200, MEASUREMENTS - 1), (200, 1), (2_000, MEASUREMENTS), (100, 1)].map(|(mib, times)| {
            (0..times).for_each(|_| memory.measured(mib * MIB));
            memory.limit(Use::Coordinators) / MIB
        });
        assert_eq!(limits, [192, 106, 64, 192]);
    }
}
