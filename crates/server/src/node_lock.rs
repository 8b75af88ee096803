//! A network thread's access to the node.
//!
//! A thread that is alone has the node to itself. Once it has company, all threads share the node for produce and fetch traffic. Any
//! other use needs `&mut Node`, and so *pauses* the node: it waits until the other threads have finished their current step, and they
//! wait until it is done. A thread holds no lock on the node while it reads, writes to sockets and segments, encrypts or sleeps.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use broker::{Node, NodeThread, Output, WorkId};
use mio::Waker;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use storage::WriteWork;

use crate::shared::{FIRST, Shared};
use crate::{clock, logging};

#[derive(Clone, Copy, Default)]
pub struct LockTimes {
    /// The time for which one thread has had the node to itself.
    pub exclusive: Duration,
    /// The time for which threads had to stay away because of a pause. It includes the wait for their current steps.
    pub paused: Duration,
    pub pauses: u64,
}

struct GuardedNode {
    node: Node,
    times: LockTimes,
    last_pause_end: Instant,
}

/// It lives as long as the process. The order of locks is the node, then `shared`.
pub struct NodeCell {
    node: RwLock<GuardedNode>,
    shared: Mutex<Shared>,
    has_company: AtomicBool,
    /// A thread is about to pause the node for a full turn, so the others do not have to.
    is_turn_claimed: AtomicBool,
}

enum Access {
    None,
    Shared(RwLockReadGuard<'static, GuardedNode>),
    /// The time is that at which the thread asked for a pause. A thread that is alone needs none.
    Exclusive(RwLockWriteGuard<'static, GuardedNode>, Option<Instant>),
}

/// The thread has access except during [`NodeLock::unlocked`] and its writes. `deref_mut` begins a pause, and other threads' pauses
/// may come first.
pub struct NodeLock {
    cell: &'static NodeCell,
    thread: usize,
    access: Access,
    locked_at: Instant,
    wakeups: Vec<Arc<Waker>>,
    /// The writes that this thread has to run.
    pub writes: Vec<(WorkId, WriteWork)>,
}

impl NodeLock {
    pub fn first(node: Node, shared: Shared) -> NodeLock {
        let node = RwLock::new(GuardedNode { node, times: LockTimes::default(), last_pause_end: Instant::now() });
        let (has_company, is_turn_claimed) = Default::default();
        NodeLock::at(
            Box::leak(Box::new(NodeCell { node, shared: Mutex::new(shared), has_company, is_turn_claimed })),
            FIRST,
        )
    }

    pub fn at(cell: &'static NodeCell, thread: usize) -> NodeLock {
        let (wakeups, writes) = Default::default();
        let mut lock = NodeLock { cell, thread, access: Access::None, locked_at: Instant::now(), wakeups, writes };
        lock.lock();
        lock
    }

    /// Registers a further thread, which `start` starts with the cell and its number.
    pub fn add_thread<E>(
        &mut self,
        waker: Arc<Waker>,
        start: impl FnOnce(&'static NodeCell, usize) -> Result<(), E>,
    ) -> Result<(), E> {
        self.pause();
        self.cell.has_company.store(true, Relaxed);
        start(self.cell, self.shared().threads())?;
        assert_eq!(self.deref_mut().add_thread(), self.shared().add_thread(waker), "both count the threads alike");
        Ok(())
    }

    #[inline]
    pub fn has_company(&self) -> bool {
        self.cell.has_company.load(Relaxed)
    }

    pub fn lock(&mut self) {
        if let Access::None = self.access {
            self.access = match self.has_company() {
                true => Access::Shared(self.cell.node.read()),
                false => Access::Exclusive(self.cell.node.write(), None),
            };
            self.locked_at = Instant::now();
        }
    }

    pub fn unlock(&mut self) {
        drop(self.end_exclusive());
        for waker in self.wakeups.drain(..) {
            // If this fails, the thread still wakes up for its next housekeeping.
            let _ = waker.wake();
        }
    }

    /// Runs `work` with the node unlocked.
    pub fn unlocked<R>(&mut self, work: impl FnOnce() -> R) -> R {
        self.unlock();
        let done = work();
        self.lock();
        done
    }

    /// Takes the node for this thread alone. A caller that reads the clock for the node does so afterwards.
    #[inline]
    pub fn pause(&mut self) {
        if !self.is_exclusive() {
            self.begin_pause();
        }
    }

    #[inline]
    fn is_exclusive(&self) -> bool {
        matches!(self.access, Access::Exclusive(..))
    }

    fn begin_pause(&mut self) {
        self.access = Access::None;
        let asked_at = Instant::now();
        let mut guarded = self.cell.node.write();
        self.locked_at = Instant::now();
        guarded.node.begin_pause(clock::at(self.locked_at));
        self.access = Access::Exclusive(guarded, Some(asked_at));
    }

    /// Gives up the thread's access, and returns the guard if that was exclusive.
    fn end_exclusive(&mut self) -> Option<RwLockWriteGuard<'static, GuardedNode>> {
        let Access::Exclusive(mut guarded, asked_at) = std::mem::replace(&mut self.access, Access::None) else {
            return None;
        };
        let now = Instant::now();
        guarded.times.exclusive += now - self.locked_at;
        if let Some(asked_at) = asked_at {
            // Threads that queue for a pause wait at the same time.
            let since = asked_at.max(std::mem::replace(&mut guarded.last_pause_end, now));
            guarded.times.paused += now - since;
            guarded.times.pauses += 1;
        }
        Some(guarded)
    }

    /// Ends this thread's pause, or lets another thread's begin. Returns false if the thread is alone.
    #[inline]
    pub fn share(&mut self) -> bool {
        if !self.has_company() {
            return false;
        }
        match &mut self.access {
            Access::Shared(guarded) => RwLockReadGuard::bump(guarded),
            _ => self.access = Access::Shared(RwLockWriteGuard::downgrade(self.end_exclusive().expect(HELD))),
        }
        true
    }

    /// Runs a step of the data path while the node is shared, and then whatever the step has left for a pause.
    #[inline]
    pub fn step<R>(&mut self, step: impl FnOnce(&mut NodeThread<'_>) -> R) -> R {
        let result = step(&mut self.access.guarded().node.thread(self.thread));
        if self.needs_pause() {
            self.pause();
        }
        result
    }

    /// Reports finished work.
    pub fn on_done(&mut self, id: WorkId, output: Output) {
        let declined = match self.is_exclusive() {
            true => Some(output),
            false => self.step(|thread| thread.done(id, output, clock::now())),
        };
        if let Some(output) = declined {
            self.deref_mut().done(id, output, clock::now());
        }
    }

    /// Ends a batch of this thread's events.
    pub fn finish_turn(&mut self) {
        if !self.is_exclusive() && self.step(|thread| thread.turn(clock::now())) && !self.is_exclusive() {
            return;
        }
        // The thread with the claim gets its pause after this one has let go, and does this one's work too.
        if !self.is_exclusive() && self.cell.is_turn_claimed.swap(true, Relaxed) {
            return;
        }
        self.pause();
        self.cell.is_turn_claimed.store(false, Relaxed);
        self.deref_mut().turn(clock::now());
        if let Some(levels) = self.take_log_levels() {
            logging::set_levels(&levels);
        }
        self.share();
    }

    /// Takes the writes that this thread has to run.
    pub fn take_writes(&mut self) -> impl Iterator<Item = (WorkId, WriteWork)> {
        let now = clock::at(self.locked_at);
        while let Some(write) = self.next_write(now) {
            self.writes.push(write);
        }
        self.writes.drain(..)
    }

    /// The guard borrows this lock, so the thread cannot begin a pause while it has the guard.
    #[inline]
    pub fn shared(&mut self) -> SharedGuard<'_> {
        self.with_shared().1
    }

    #[inline]
    pub fn with_shared(&mut self) -> (&Node, SharedGuard<'_>) {
        (&self.access.guarded().node, SharedGuard { shared: self.cell.shared.lock(), wakeups: &mut self.wakeups })
    }

    pub fn times(&self) -> LockTimes {
        self.access.guarded().times
    }
}

const HELD: &str = "a loop uses the node only with the lock";

impl Access {
    #[inline]
    fn guarded(&self) -> &GuardedNode {
        match self {
            Access::Shared(guarded) => guarded,
            Access::Exclusive(guarded, _) => guarded,
            Access::None => unreachable!("{HELD}"),
        }
    }
}

impl Deref for NodeLock {
    type Target = Node;

    #[inline]
    fn deref(&self) -> &Node {
        &self.access.guarded().node
    }
}

impl DerefMut for NodeLock {
    #[inline]
    fn deref_mut(&mut self) -> &mut Node {
        self.pause();
        let Access::Exclusive(guarded, _) = &mut self.access else { unreachable!("the pause has begun") };
        &mut guarded.node
    }
}

pub struct SharedGuard<'a> {
    shared: MutexGuard<'static, Shared>,
    wakeups: &'a mut Vec<Arc<Waker>>,
}

impl Deref for SharedGuard<'_> {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl DerefMut for SharedGuard<'_> {
    fn deref_mut(&mut self) -> &mut Shared {
        &mut self.shared
    }
}

impl Drop for SharedGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.shared.wakeups.is_empty() {
            self.wakeups.append(&mut self.shared.wakeups);
        }
    }
}
