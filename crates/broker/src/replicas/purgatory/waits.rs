//! Requests that wait until each of their partitions reaches an offset, or until they time out. Any thread may complete them.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};

use locks::{Mutex, Striped};
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use rustc_hash::FxHashMap;

/// A response that is complete except for the results of its waiting parts.
pub(crate) trait Delayed {
    /// The result of a part that completes before the timeout.
    type End: Copy;
    /// `at` is the part's position in the response.
    fn end(&mut self, at: ResponsePosition, end: Self::End);
    fn time_out(&mut self, at: ResponsePosition);
}

/// The position of a partition in a response.
#[derive(Clone, Copy)]
pub(crate) struct ResponsePosition {
    /// The index of the topic, or of the transaction marker.
    pub outer: usize,
    /// The index of the partition in that topic or marker.
    pub inner: usize,
}

/// The offset that one partition of a request has to reach.
pub(crate) struct AwaitedOffset {
    pub key: PartitionKey,
    /// The partition's position in the response.
    pub at: ResponsePosition,
    pub offset: Offset,
}

/// Only its parts refer to a wait, so the last part takes the answer.
struct Wait<A> {
    answer: Mutex<A>,
    deadline_ms: i64,
}

/// One partition of a waiting request.
struct Part<A> {
    wait: Arc<Wait<A>>,
    /// The part's position in the response. For a produce request, these are the topic and partition indexes.
    at: ResponsePosition,
    /// The offset that releases it.
    offset: Offset,
}

/// Invariants: `count` is the number of waits; no wait has a deadline before `deadline_ms`.
pub(crate) struct Waits<A> {
    by_partition: Striped<FxHashMap<PartitionKey, Vec<Part<A>>>>,
    count: AtomicUsize,
    /// Timeouts are rare, so a completed wait leaves its deadline here until [`Waits::expire`] looks for the next one.
    deadline_ms: AtomicI64,
}

impl<A> Default for Waits<A> {
    fn default() -> Self {
        Self { by_partition: Striped::default(), count: AtomicUsize::new(0), deadline_ms: AtomicI64::new(i64::MAX) }
    }
}

impl<A: Delayed> Waits<A> {
    #[inline]
    pub fn next_deadline(&self) -> i64 {
        if self.len() == 0 { i64::MAX } else { self.deadline_ms.load(Relaxed) }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.count.load(Relaxed)
    }

    /// Returns whether any request waits for this partition.
    #[inline]
    pub fn is_awaited(&self, key: PartitionKey) -> bool {
        self.len() > 0 && self.by_partition.lock(key).contains_key(&key)
    }

    /// Passes each request that waits for this partition to `inspect`, with the offset that it waits for.
    pub fn for_each_of(&self, key: PartitionKey, mut inspect: impl FnMut(&A, Offset)) {
        let stripe = self.by_partition.lock(key);
        stripe.get(&key).into_iter().flatten().for_each(|part| inspect(&part.wait.answer.lock(), part.offset));
    }

    pub fn keys(&self) -> Vec<PartitionKey> {
        let mut keys = Vec::new();
        self.by_partition.iter().for_each(|stripe| keys.extend(stripe.keys()));
        keys.sort_unstable();
        keys
    }

    /// The caller must touch the partitions afterwards, because another thread may have advanced them since it looked.
    pub fn add(&self, answer: A, parts: &[AwaitedOffset], deadline_ms: i64) {
        assert!(!parts.is_empty(), "a request without parts would never end");
        self.count.fetch_add(1, Relaxed);
        if deadline_ms < self.deadline_ms.load(Relaxed) {
            self.deadline_ms.fetch_min(deadline_ms, Relaxed);
        }
        // `repeat_n` gives the original to the last part, so this thread keeps no reference.
        let waits = std::iter::repeat_n(Arc::new(Wait { answer: Mutex::new(answer), deadline_ms }), parts.len());
        for (&AwaitedOffset { key, at, offset }, wait) in parts.iter().zip(waits) {
            self.by_partition.lock(key).entry(key).or_default().push(Part { wait, at, offset });
        }
    }

    /// Checks the parts that wait for a partition. `outcome` returns the result for an offset, or `None` to keep
    /// waiting. `on_done` gets the requests that are complete.
    #[inline]
    pub fn settle(&self, key: PartitionKey, outcome: impl Fn(Offset) -> Option<A::End>, mut on_done: impl FnMut(A)) {
        if self.len() == 0 {
            return;
        }
        let mut stripe = self.by_partition.lock(key);
        let Some(parts) = stripe.get_mut(&key) else { return };
        let ends =
            |part: &mut Part<A>| outcome(part.offset).map(|end| part.wait.answer.lock().end(part.at, end)).is_some();
        parts.extract_if(.., ends).filter_map(|part| self.release(part)).for_each(&mut on_done);
        if parts.is_empty() {
            stripe.remove(&key);
        }
    }

    fn release(&self, part: Part<A>) -> Option<A> {
        let wait = Arc::into_inner(part.wait)?;
        self.count.fetch_sub(1, Relaxed);
        Some(wait.answer.into_inner())
    }

    /// Passes the expired requests to `on_done`, with their unfinished parts marked as timed out.
    pub fn expire(&mut self, now: Now, mut on_done: impl FnMut(A)) {
        if self.next_deadline() > now.mono_ms {
            return;
        }
        let mut next_ms = i64::MAX;
        for mut stripe in self.by_partition.iter() {
            stripe.retain(|_, parts| {
                for part in parts.extract_if(.., |part| part.wait.deadline_ms <= now.mono_ms) {
                    part.wait.answer.lock().time_out(part.at);
                    self.release(part).into_iter().for_each(&mut on_done);
                }
                next_ms = parts.iter().map(|part| part.wait.deadline_ms).fold(next_ms, i64::min);
                !parts.is_empty()
            });
        }
        *self.deadline_ms.get_mut() = next_ms;
    }

    /// Removes the requests whose responses nobody will read, and returns them.
    pub fn remove_abandoned(&mut self, is_abandoned: impl Fn(&A) -> bool) -> Vec<A> {
        let mut removed = Vec::new();
        for mut stripe in self.by_partition.iter() {
            stripe.retain(|_, parts| {
                let abandoned = parts.extract_if(.., |part| is_abandoned(&part.wait.answer.lock()));
                removed.extend(abandoned.filter_map(|part| self.release(part)));
                !parts.is_empty()
            });
        }
        removed
    }

    pub fn check(&self) {
        if self.len() == 0 {
            return;
        }
        let mut waits = Vec::new();
        for stripe in self.by_partition.iter() {
            for part in stripe.values().flatten() {
                assert!(self.next_deadline() <= part.wait.deadline_ms, "no timeout is late");
                waits.push(Arc::as_ptr(&part.wait));
            }
        }
        waits.sort_unstable();
        waits.dedup();
        assert_eq!(waits.len(), self.len(), "each waiting request has a part");
    }
}
