//! The node's budget for reading records. All visitors share one byte rate, and take turns in the order of their arrival.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// This many fetches are read and scanned at once.
const CONCURRENT_MAX: usize = 2;
/// A fetch that takes longer waits for a quota or a frozen broker, and does not count until it returns.
const FETCH_TIME_MAX: Duration = Duration::from_millis(250);
/// A fetch costs at least this much, which bounds the number of requests per second.
const FETCH_BYTES_MIN: usize = 32 << 10;
/// A few bytes of a batch can take long to decode, so others get their turns after this much of that work.
const DECODED_BYTES_MAX: usize = 8 << 20;
/// The scheduler gives a thread with this value a tenth of a normal thread's weight.
const NICE: i32 = 10;

pub struct Budget {
    bytes_per_second: f64,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    tickets: u64,
    /// The ticket whose turn is next.
    next: u64,
    running: usize,
    /// The start of each running turn's fetch that has not returned, oldest first.
    fetches: Vec<Instant>,
    /// The rate has covered all earlier turns at this time.
    free_at: Instant,
}

/// The permission for one fetch and its scan. Dropping it charges `bytes` to the budget.
pub struct Turn<'a> {
    budget: &'a Budget,
    began: Instant,
    pub bytes: usize,
    decoded_bytes: usize,
}

impl Budget {
    pub fn new(bytes_per_second: i64) -> Budget {
        let state = Mutex::new(State { tickets: 0, next: 0, running: 0, fetches: Vec::new(), free_at: Instant::now() });
        Budget { bytes_per_second: bytes_per_second.max(1) as f64, state, changed: Condvar::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn take_turn(&self) -> Turn<'_> {
        self.await_turn();
        Turn { budget: self, began: Instant::now(), bytes: 0, decoded_bytes: 0 }
    }

    fn await_turn(&self) {
        let mut state = self.state();
        let ticket = state.tickets;
        state.tickets += 1;
        loop {
            state =
                self.changed.wait_while(state, |state| state.next != ticket).unwrap_or_else(PoisonError::into_inner);
            let stalled = state.fetches.partition_point(|began| began.elapsed() >= FETCH_TIME_MAX);
            let wait = match state.running - stalled < CONCURRENT_MAX {
                true => state.free_at.checked_duration_since(Instant::now()),
                false => Some(
                    FETCH_TIME_MAX.saturating_sub(state.fetches.get(stalled).map_or(Duration::ZERO, Instant::elapsed)),
                ),
            };
            let Some(wait) = wait else { break };
            state = self.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
        state.next += 1;
        state.running += 1;
        self.changed.notify_all();
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.end(self.bytes + self.decoded_bytes);
    }
}

impl Turn<'_> {
    pub fn fetch<T>(&mut self, fetch: impl FnOnce() -> T) -> T {
        let began = *self.budget.state().fetches.push_mut(Instant::now());
        let result = fetch();
        self.budget.state().fetches.extract_if(.., |other| *other == began).next();
        result
    }

    /// Charges the work on a record in addition to `bytes`.
    pub fn add_decoding(&mut self, bytes: usize) {
        self.decoded_bytes += bytes;
        if self.decoded_bytes > DECODED_BYTES_MAX {
            self.end(self.decoded_bytes);
            self.budget.await_turn();
            (self.began, self.decoded_bytes) = (Instant::now(), 0);
        }
    }

    fn end(&self, bytes: usize) {
        let cost = Duration::from_secs_f64(bytes.max(FETCH_BYTES_MIN) as f64 / self.budget.bytes_per_second);
        let mut state = self.budget.state();
        state.free_at = state.free_at.max(self.began) + cost;
        state.running -= 1;
        self.budget.changed.notify_all();
    }
}

/// Runs `work` on a new thread that yields the CPU to the node's threads.
pub fn in_background<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    let run = || {
        // Other systems would lower the priority of the whole process.
        if cfg!(target_os = "linux") {
            let _ = rustix::process::nice(NICE);
        }
        work()
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().name("search".to_owned()).spawn_scoped(scope, run).ok()?.join().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn fetches_that_hang_do_not_keep_others_from_their_turn() {
        let budget = Budget::new(1 << 30);
        let running = budget
            .take_turn()
            .fetch(|| budget.take_turn().fetch(|| budget.take_turn().fetch(|| budget.state().running)));
        assert_eq!(running, CONCURRENT_MAX + 1);
        assert!(budget.state().fetches.is_empty());
    }

    #[test]
    fn all_searches_share_the_rate_and_two_run_at_once() {
        let (start, budget, running) = (Instant::now(), Budget::new(1 << 30), AtomicUsize::new(0));
        let search = || {
            for _ in 0..8 {
                let mut turn = budget.take_turn();
                assert!(running.fetch_add(1, Ordering::SeqCst) < CONCURRENT_MAX);
                std::thread::yield_now();
                turn.bytes = 1 << 20;
                running.fetch_sub(1, Ordering::SeqCst);
            }
        };
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(search))));
        // The turns have read 64 MiB, a sixteenth of the bytes per second.
        assert!(budget.state().free_at >= start + Duration::from_millis(62));
    }
}
