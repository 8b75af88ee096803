//! Runs steps on real threads, but only one at a time. A seed decides which thread continues at each acquisition of a lock,
//! so an interleaving replays exactly, and a deadlock becomes a panic.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

pub type Step<'a> = Box<dyn FnOnce() + Send + 'a>;

/// A run draws one of these, and switches threads at one in that many acquisitions.
const SWITCH_ODDS: [u32; 3] = [2, 6, 20];

thread_local! {
    /// This spares all other threads the slower access to `PLACE`.
    static IS_SCHEDULED: Cell<bool> = const { Cell::new(false) };
    static PLACE: RefCell<Option<(Arc<Scheduler>, usize)>> = const { RefCell::new(None) };
}

struct Scheduler {
    state: Mutex<State>,
    /// Each thread waits on its own.
    turns: Vec<Condvar>,
}

struct State {
    rng: fastrand::Rng,
    switch_odds: u32,
    running: usize,
    unfinished: Vec<usize>,
    /// The threads that have found their lock taken since any thread last made progress.
    blocked: Vec<usize>,
}

/// Returns when all steps have ended. A step's panic continues in the caller.
pub fn interleave(seed: u64, steps: Vec<Step<'_>>) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (switch_odds, running) = (SWITCH_ODDS[rng.usize(..SWITCH_ODDS.len())], rng.usize(..steps.len().max(1)));
    let state = State { rng, switch_odds, running, unfinished: (0..steps.len()).collect(), blocked: Vec::new() };
    let scheduler =
        Arc::new(Scheduler { state: Mutex::new(state), turns: steps.iter().map(|_| Condvar::new()).collect() });
    let first_panic = Mutex::new(None);
    std::thread::scope(|scope| {
        let run = |(thread, step)| {
            PLACE.set(Some((scheduler.clone(), thread)));
            scheduler.await_turn(thread);
            IS_SCHEDULED.set(true);
            if let Err(panic) = catch_unwind(AssertUnwindSafe(step)) {
                first_panic.lock().get_or_insert(panic);
            }
            IS_SCHEDULED.set(false);
            scheduler.finish(thread);
        };
        let mut steps = steps.into_iter().enumerate();
        let own = steps.next();
        steps.for_each(|step| drop(scope.spawn(move || run(step))));
        own.into_iter().for_each(run);
    });
    if let Some(panic) = first_panic.into_inner() {
        resume_unwind(panic);
    }
}

#[inline]
pub(crate) fn acquire<G>(attempt: impl Fn() -> Option<G>, wait: impl FnOnce() -> G) -> G {
    if IS_SCHEDULED.get() { acquire_in_turn(attempt) } else { wait() }
}

#[cold]
#[inline(never)]
fn acquire_in_turn<G>(attempt: impl Fn() -> Option<G>) -> G {
    let mut is_blocked = false;
    loop {
        offer_turn(is_blocked);
        match attempt() {
            Some(guard) => return guard,
            None => is_blocked = true,
        }
    }
}

fn offer_turn(is_blocked: bool) {
    let (scheduler, thread) = PLACE.with_borrow(|place| place.clone().expect("a scheduled thread has a place"));
    let mut state = scheduler.state.lock();
    if is_blocked {
        state.blocked.push(thread);
    } else {
        state.blocked.clear();
        let odds = state.switch_odds;
        if state.rng.u32(..odds) > 0 {
            return;
        }
    }
    assert!(scheduler.pass_turn(&mut state), "the network threads are in a deadlock");
    drop(state);
    scheduler.await_turn(thread);
}

impl Scheduler {
    fn await_turn(&self, thread: usize) {
        self.turns[thread].wait_while(&mut self.state.lock(), |state| state.running != thread);
    }

    /// Returns false if no thread can run.
    fn pass_turn(&self, state: &mut State) -> bool {
        let ready: Vec<usize> =
            state.unfinished.iter().copied().filter(|thread| !state.blocked.contains(thread)).collect();
        let Some(next) = state.rng.choice(ready) else { return false };
        state.running = next;
        self.turns[next].notify_one();
        true
    }

    fn finish(&self, thread: usize) {
        let mut state = self.state.lock();
        state.unfinished.retain(|other| *other != thread);
        state.blocked.clear();
        self.pass_turn(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_find_a_lost_update_and_replay_it() {
        let sum = |seed| {
            let counter = crate::Mutex::new(0);
            let add = || {
                let value = *counter.lock();
                *counter.lock() = value + 1;
            };
            interleave(seed, vec![Box::new(add), Box::new(add), Box::new(add)]);
            counter.into_inner()
        };
        let sums: Vec<i32> = (0..200).map(sum).collect();
        assert_eq!(BTreeSet::from_iter(sums.clone()), [1, 2, 3].into());
        assert_eq!(sums, (0..200).map(sum).collect::<Vec<_>>());
    }

    #[test]
    fn only_opposite_orders_of_locks_end_in_a_deadlock() {
        let deadlocks = |is_opposite: bool| {
            let locks = [(); 2].map(crate::Mutex::new);
            let step = |first: usize| -> Step<'_> {
                let locks = &locks;
                Box::new(move || drop((locks[first].lock(), locks[1 - first].lock())))
            };
            let run = |seed| interleave(seed, vec![step(0), step(usize::from(is_opposite))]);
            (0..100).filter(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err()).count()
        };
        assert_eq!(deadlocks(false), 0);
        assert!(deadlocks(true) > 0);
    }
}
