//! Hands the queued writes of one log directory to the driver, and tracks those that are running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use locks::Mutex;
use protocol::time::Now;
use storage::{DirectoryWrites, WriteWork};

use crate::effect::WriteId;

/// A failed write is repeated after this time. It may have failed for lack of space or of file descriptors.
const RETRY_MS: i64 = 250;

/// The writes of one log directory.
pub(super) struct DirectoryQueue {
    writes: Arc<DirectoryWrites>,
    state: Mutex<QueueState>,
    /// The time at which the queue has work even without new writes. Every turn reads it, and only the holder of `state` sets it.
    due_ms: AtomicI64,
}

struct QueueState {
    /// The start time of each running work, by its number.
    running: BTreeMap<u64, i64>,
    next: u64,
    measurement: Measurement,
    retry_ms: i64,
}

/// The state of the periodic measurement of free space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Measurement {
    Done,
    Wanted,
    Running(u64),
}

impl DirectoryQueue {
    pub fn new(writes: Arc<DirectoryWrites>) -> Self {
        let state =
            QueueState { running: BTreeMap::new(), next: 0, measurement: Measurement::Done, retry_ms: i64::MAX };
        DirectoryQueue { writes, state: Mutex::new(state), due_ms: AtomicI64::new(i64::MAX) }
    }

    pub fn measure(&mut self) {
        let state = self.state.get_mut();
        if state.measurement == Measurement::Done {
            (state.measurement, *self.due_ms.get_mut()) = (Measurement::Wanted, i64::MIN);
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.state.lock().retry_ms
    }

    pub fn writes(&self) -> &Arc<DirectoryWrites> {
        &self.writes
    }

    pub fn delay_ms(&self, now: Now) -> i64 {
        self.state.lock().running.first_key_value().map_or(0, |(_, began_ms)| now.mono_ms - began_ms)
    }

    pub fn is_busy(&self) -> bool {
        !self.state.lock().running.is_empty() || self.writes.has_work()
    }

    /// Begins the queued writes, and the failed ones once their backoff has ended.
    #[inline]
    pub fn poll(&self, dir: usize, now: Now) -> Option<(WriteId, WriteWork)> {
        if !self.writes.has_work() && now.mono_ms < self.due_ms.load(Relaxed) {
            return None;
        }
        let mut state = self.state.lock();
        if state.retry_ms <= now.mono_ms {
            state.retry_ms = i64::MAX;
            self.writes.retry();
        }
        self.due_ms.store(state.retry_ms, Relaxed);
        let (number, measures) = (state.next, state.measurement == Measurement::Wanted);
        if !self.writes.has_work() && !measures {
            return None;
        }
        state.next += 1;
        state.running.insert(number, now.mono_ms);
        if measures {
            state.measurement = Measurement::Running(number);
        }
        Some((WriteId { dir, number }, self.writes.take_work(measures)))
    }

    /// Returns when the work began, and whether it was to measure the free space.
    #[inline]
    pub fn end(&self, number: u64) -> (i64, bool) {
        let mut state = self.state.lock();
        let began_ms = state.running.remove(&number).expect("the work was running");
        let measures = state.measurement == Measurement::Running(number);
        if measures {
            state.measurement = Measurement::Done;
        }
        (began_ms, measures)
    }

    pub fn retry_later(&self, now: Now) {
        let mut state = self.state.lock();
        state.retry_ms = state.retry_ms.min(now.mono_ms + RETRY_MS);
        self.due_ms.fetch_min(state.retry_ms, Relaxed);
    }
}
