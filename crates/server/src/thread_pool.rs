//! A queue of jobs with its threads. Every worker of the node belongs to such a pool. A thread starts when a job finds no idle one, and
//! ends when it has reached its age and finds no job.
//!
//! The age counts from the thread's start and not from its last job. The allocator keeps pages of every size that a thread has used until the
//! thread ends, so the workers that a trickle of jobs kept alive would hold several times the memory of an idle node's state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::{Condvar, Mutex};

use crate::platform;

const AGE_MAX: Duration = Duration::from_secs(30);
const BACKGROUND_NICE: i32 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Normal,
    /// The event loops and the other workers get the processor first.
    Background,
}

/// The submitters bound the queue. Nothing joins the threads, so that a hanging job cannot keep the node from stopping.
pub struct ThreadPool<J> {
    name: String,
    threads_max: usize,
    priority: Priority,
    age_max: Duration,
    run: Box<dyn Fn(J) + Send + Sync>,
    state: Mutex<State<J>>,
    wanted: Condvar,
}

/// Invariants: `idle` is at most `threads`, and a job waits only while the pool has a thread.
struct State<J> {
    jobs: VecDeque<J>,
    threads: usize,
    threads_min: usize,
    idle: usize,
}

impl<J: Send + 'static> ThreadPool<J> {
    pub fn new(
        name: String,
        threads_max: usize,
        priority: Priority,
        run: impl Fn(J) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let state = Mutex::new(State { jobs: VecDeque::new(), threads: 0, threads_min: 0, idle: 0 });
        Arc::new(ThreadPool {
            name,
            threads_max,
            priority,
            age_max: AGE_MAX,
            run: Box::new(run),
            state,
            wanted: Condvar::new(),
        })
    }

    /// Starts a thread that the pool keeps, so that [`ThreadPool::submit`] never fails.
    pub fn keep_thread(self: Arc<Self>) -> io::Result<Arc<Self>> {
        let mut state = self.state.lock();
        state.threads_min += 1;
        self.spawn(&mut state)?;
        drop(state);
        Ok(self)
    }

    /// Returns the job if the pool has no thread and the process cannot start one.
    pub fn submit(self: &Arc<Self>, job: J) -> Result<(), Box<(J, io::Error)>> {
        let mut state = self.state.lock();
        if state.jobs.len() < state.idle {
            self.wanted.notify_one();
        } else if state.threads < self.threads_max {
            match self.spawn(&mut state) {
                Ok(()) => {}
                Err(error) if state.threads == 0 => return Err(Box::new((job, error))),
                Err(error) => tracing::debug!(%error, pool = self.name, "the node cannot start another thread"),
            }
        }
        state.jobs.push_back(job);
        Ok(())
    }

    fn spawn(self: &Arc<Self>, state: &mut State<J>) -> io::Result<()> {
        let own = self.clone();
        thread::Builder::new().name(self.name.clone()).spawn(move || own.serve())?;
        state.threads += 1;
        Ok(())
    }

    fn serve(&self) {
        if self.priority == Priority::Background {
            platform::lower_thread_priority(BACKGROUND_NICE);
        }
        let end = Instant::now() + self.age_max;
        while let Some(job) = self.next_job(end) {
            (self.run)(job);
        }
    }

    /// Returns `None` if the thread has to end.
    fn next_job(&self, end: Instant) -> Option<J> {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            let is_old = Instant::now() >= end;
            if is_old && state.threads > state.threads_min {
                state.threads -= 1;
                return None;
            }
            state.idle += 1;
            match is_old {
                true => self.wanted.wait(&mut state),
                false => _ = self.wanted.wait_until(&mut state, end),
            }
            state.idle -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::mpsc::channel;

    use super::*;

    type Task = Box<dyn FnOnce() + Send>;

    fn pool(threads_max: usize) -> Arc<ThreadPool<Task>> {
        let mut pool = ThreadPool::new("test".to_owned(), threads_max, Priority::Normal, |task: Task| task());
        Arc::get_mut(&mut pool).unwrap().age_max = Duration::from_millis(200);
        pool
    }

    /// Returns when this many jobs have run at the same time.
    fn run_together(pool: &Arc<ThreadPool<Task>>, count: usize) {
        let barrier = Arc::new(Barrier::new(count + 1));
        for barrier in vec![barrier.clone(); count] {
            assert!(pool.submit(Box::new(move || _ = barrier.wait())).is_ok());
        }
        barrier.wait();
    }

    fn repeat_until_threads(pool: &ThreadPool<Task>, threads: usize, step: impl Fn()) {
        let has_shrunk = (0..20_000).any(|_| {
            step();
            thread::sleep(Duration::from_millis(1));
            pool.state.lock().threads == threads
        });
        assert!(has_shrunk, "the pool has {} threads", pool.state.lock().threads);
    }

    #[test]
    fn the_threads_of_a_burst_end_although_jobs_keep_coming() {
        let pool = pool(8);
        for _ in 0..2 {
            run_together(&pool, 8);
            repeat_until_threads(&pool, 1, || run_together(&pool, 1));
            repeat_until_threads(&pool, 0, || {});
        }
    }

    #[test]
    fn a_thread_ends_although_it_is_never_idle_for_long() {
        let (pool, (done, results)) = (pool(1), channel());
        let thread_of_job = || {
            let done = done.clone();
            assert!(pool.submit(Box::new(move || done.send(thread::current().id()).unwrap())).is_ok());
            thread::sleep(Duration::from_millis(1));
            results.recv().unwrap()
        };
        let first = thread_of_job();
        assert!((0..20_000).any(|_| thread_of_job() != first));
    }

    #[test]
    fn jobs_beyond_the_limit_wait_and_a_kept_thread_stays() {
        let (pool, gate, (done, results)) = (pool(2).keep_thread().unwrap(), Arc::new(Mutex::new(0)), channel());
        let closed = gate.lock();
        for _ in 0..5 {
            let (gate, done) = (gate.clone(), done.clone());
            assert!(pool.submit(Box::new(move || done.send(*gate.lock()).unwrap())).is_ok());
        }
        assert_eq!(pool.state.lock().threads, 2);
        drop((closed, done));
        assert_eq!(results.iter().count(), 5);
        repeat_until_threads(&pool, 1, || {});
        thread::sleep(2 * pool.age_max);
        assert_eq!(pool.state.lock().threads, 1);
    }
}
