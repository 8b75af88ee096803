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
/// A healthy disk may need this long for a roll. Producers decide how many there are, so that time does not count towards an evacuation.
const ROLL_MS: i64 = 10;

/// The writes of one log directory.
pub(super) struct DirectoryQueue {
    writes: Arc<DirectoryWrites>,
    state: Mutex<QueueState>,
    /// The time at which the queue has work even without new writes. Every turn reads it, and only the holder of `state` sets it.
    due_ms: AtomicI64,
}

struct QueueState {
    /// Each running work by its number, with its start time and the directory's created segments at that time.
    running: BTreeMap<u64, (i64, u64)>,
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
        let Some(&(began_ms, segments)) = self.state.lock().running.values().next() else { return 0 };
        let rolls = (self.writes.created_segments() - segments) as i64;
        (now.mono_ms - began_ms - rolls * ROLL_MS).max(0)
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
        state.running.insert(number, (now.mono_ms, self.writes.created_segments()));
        if measures {
            state.measurement = Measurement::Running(number);
        }
        Some((WriteId { dir, number }, self.writes.take_work(measures)))
    }

    /// Returns when the work began, and whether it was to measure the free space.
    #[inline]
    pub fn end(&self, number: u64) -> (i64, bool) {
        let mut state = self.state.lock();
        let (began_ms, _) = state.running.remove(&number).expect("the work was running");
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{at, key};

    #[test]
    fn the_time_of_finished_rolls_is_no_delay_of_the_disk() {
        let disk = Arc::new(storage::mem::MemDisk::default());
        let mut log = storage::Log::create(disk.clone(), "/a/t-0".as_ref(), None, Default::default(), at(0)).unwrap();
        let queue = DirectoryQueue::new(DirectoryWrites::new(&storage::Backlog::new(disk, &[]), "/a".as_ref(), 0));
        log.defer_writes(queue.writes(), key(0));
        (1..=10).for_each(|offset| log.roll(protocol::Offset(offset), at(0)).unwrap());
        let (id, work) = queue.poll(0, at(0)).unwrap();
        assert_eq!(queue.delay_ms(at(80)), 80);
        work.run();
        assert_eq!([80, 2_000].map(|ms| queue.delay_ms(at(ms))), [0, 1_900]);
        assert_eq!(queue.end(id.number).0, 0, "`why` reports the whole duration");
    }
}
