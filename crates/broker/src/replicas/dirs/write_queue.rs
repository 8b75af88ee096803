//! Hands the queued writes of one log directory to the driver, and tracks those that are running.

use std::collections::BTreeMap;
use std::sync::Arc;

use protocol::time::Now;
use storage::{DirectoryWrites, WriteWork};

use crate::effect::WriteId;

/// A failed write is repeated after this time. It may have failed for lack of space or of file descriptors.
const RETRY_MS: i64 = 250;

/// The writes of one log directory.
pub(super) struct DirectoryQueue {
    writes: Arc<DirectoryWrites>,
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
        DirectoryQueue { writes, running: BTreeMap::new(), next: 0, measurement: Measurement::Done, retry_ms: i64::MAX }
    }

    pub fn measure(&mut self) {
        if self.measurement == Measurement::Done {
            self.measurement = Measurement::Wanted;
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.retry_ms
    }

    pub fn writes(&self) -> &Arc<DirectoryWrites> {
        &self.writes
    }

    pub fn delay_ms(&self, now: Now) -> i64 {
        self.running.first_key_value().map_or(0, |(_, began_ms)| now.mono_ms - began_ms)
    }

    pub fn is_busy(&self) -> bool {
        !self.running.is_empty() || self.writes.has_work()
    }

    /// Queues the failed writes again once their backoff has ended, and returns whether there is work.
    #[inline]
    pub fn poll_ready(&mut self, now: Now) -> bool {
        if self.retry_ms <= now.mono_ms {
            self.retry_ms = i64::MAX;
            self.writes.retry();
        }
        self.writes.has_work() || self.measurement == Measurement::Wanted
    }

    #[inline]
    pub fn begin(&mut self, dir: usize, now: Now) -> (WriteId, WriteWork) {
        let (number, measures) = (self.next, self.measurement == Measurement::Wanted);
        self.next += 1;
        self.running.insert(number, now.mono_ms);
        if measures {
            self.measurement = Measurement::Running(number);
        }
        (WriteId { dir, number }, self.writes.take_work(measures))
    }

    /// Returns when the work began, and whether it was to measure the free space.
    #[inline]
    pub fn end(&mut self, number: u64) -> (i64, bool) {
        let began_ms = self.running.remove(&number).expect("the work was running");
        let measures = self.measurement == Measurement::Running(number);
        if measures {
            self.measurement = Measurement::Done;
        }
        (began_ms, measures)
    }

    pub fn retry_later(&mut self, now: Now) {
        self.retry_ms = self.retry_ms.min(now.mono_ms + RETRY_MS);
    }
}
