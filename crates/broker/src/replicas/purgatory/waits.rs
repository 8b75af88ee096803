//! Requests that wait until each of their partitions reaches an offset, or until they time out.

use std::collections::{BTreeMap, BTreeSet};

use protocol::PartitionKey;
use protocol::time::Now;
use rustc_hash::FxHashMap;

/// A response that is complete except for the results of its waiting parts.
pub(crate) trait Delayed {
    /// The result of a part that completes before the timeout.
    type End: Copy;
    /// `at` is the part's position in the response.
    fn end(&mut self, at: (usize, usize), end: Self::End);
    fn time_out(&mut self, at: (usize, usize));
}

/// The offset that one partition of a request has to reach.
pub(crate) struct AwaitedOffset {
    pub key: PartitionKey,
    /// The partition's position in the response.
    pub at: (usize, usize),
    pub offset: i64,
}

struct Wait<A> {
    answer: A,
    parts_left: usize,
    deadline_ms: i64,
}

/// One partition of a waiting request.
#[derive(Clone, Copy, Debug)]
struct Part {
    wait: u64,
    /// The part's position in the response. For a produce request, these are the topic and partition indexes.
    at: (usize, usize),
    /// The offset that releases it.
    offset: i64,
}

/// Invariants: each part refers to an existing wait, and each wait has `parts_left` parts.
pub(crate) struct Waits<A> {
    next: u64,
    waits: FxHashMap<u64, Wait<A>>,
    by_partition: FxHashMap<PartitionKey, Vec<Part>>,
    deadlines: BTreeSet<(i64, u64)>,
}

impl<A> Default for Waits<A> {
    fn default() -> Self {
        Self { next: 0, waits: FxHashMap::default(), by_partition: FxHashMap::default(), deadlines: BTreeSet::new() }
    }
}

impl<A: Delayed> Waits<A> {
    pub fn next_deadline(&self) -> i64 {
        self.deadlines.first().map_or(i64::MAX, |(at, _)| *at)
    }

    pub fn len(&self) -> usize {
        self.waits.len()
    }

    /// Returns whether any request waits for this partition.
    pub fn is_awaited(&self, key: PartitionKey) -> bool {
        self.by_partition.contains_key(&key)
    }

    /// The requests that wait for this partition.
    pub fn of(&self, key: PartitionKey) -> impl Iterator<Item = &A> {
        self.by_partition.get(&key).into_iter().flatten().map(|part| &self.waits[&part.wait].answer)
    }

    pub fn keys(&self) -> Vec<PartitionKey> {
        let mut keys: Vec<PartitionKey> = self.by_partition.keys().copied().collect();
        keys.sort_unstable();
        keys
    }

    pub fn add(&mut self, answer: A, parts: &[AwaitedOffset], deadline_ms: i64) {
        let id = self.next;
        self.next += 1;
        for AwaitedOffset { key, at, offset } in parts {
            self.by_partition.entry(*key).or_default().push(Part { wait: id, at: *at, offset: *offset });
        }
        self.deadlines.insert((deadline_ms, id));
        self.waits.insert(id, Wait { answer, parts_left: parts.len(), deadline_ms });
    }

    /// Checks the parts that wait for a partition. `outcome` returns the result for an offset, or `None` to keep
    /// waiting.
    pub fn settle(&mut self, key: PartitionKey, mut outcome: impl FnMut(i64) -> Option<A::End>) -> Vec<A> {
        let Some(parts) = self.by_partition.get_mut(&key) else { return Vec::new() };
        let mut done = Vec::new();
        parts.retain(|part| {
            let Some(end) = outcome(part.offset) else { return true };
            let wait = self.waits.get_mut(&part.wait).expect("parts name waits");
            wait.answer.end(part.at, end);
            wait.parts_left -= 1;
            if wait.parts_left == 0 {
                self.deadlines.remove(&(wait.deadline_ms, part.wait));
                done.extend(self.waits.remove(&part.wait).map(|wait| wait.answer));
            }
            false
        });
        if parts.is_empty() {
            self.by_partition.remove(&key);
        }
        done
    }

    /// Returns the expired requests, with their unfinished parts marked as timed out.
    pub fn expire(&mut self, now: Now) -> Vec<A> {
        let mut late = BTreeSet::new();
        while let Some((at, id)) = self.deadlines.first().copied() {
            if at > now.mono_ms {
                break;
            }
            self.deadlines.pop_first();
            late.insert(id);
        }
        if late.is_empty() {
            return Vec::new();
        }
        for parts in self.by_partition.values_mut() {
            for part in parts.iter().filter(|p| late.contains(&p.wait)) {
                if let Some(wait) = self.waits.get_mut(&part.wait) {
                    wait.answer.time_out(part.at);
                }
            }
            parts.retain(|p| !late.contains(&p.wait));
        }
        self.by_partition.retain(|_, parts| !parts.is_empty());
        late.iter().filter_map(|id| self.waits.remove(id)).map(|wait| wait.answer).collect()
    }

    pub fn check(&self) {
        let mut parts: BTreeMap<u64, usize> = BTreeMap::new();
        self.by_partition.values().flatten().for_each(|part| *parts.entry(part.wait).or_default() += 1);
        let expected = self.waits.iter().map(|(id, wait)| (*id, wait.parts_left));
        assert_eq!(parts, expected.collect(), "each request waits for as many parts as it has left");
        assert_eq!(self.deadlines.len(), self.waits.len(), "each request has one deadline");
    }
}
