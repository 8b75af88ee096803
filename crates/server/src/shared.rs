//! The state that network threads share: the node, the owner of each connection, and each thread's mailbox.
//!
//! A thread locks the node while it delivers requests and takes responses. It unlocks the node while it reads, writes
//! to sockets and segments, encrypts or waits. One thread does everything until it is busy. It then hands connections to further threads, up to
//! the sum of `num.network.threads` and `num.io.threads`, as long as a processor is free. A quiet node therefore wakes
//! no second thread for a response, and a busy node uses the spare processors.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use broker::{Effect, Frame, LinkId, MemoryBudget, Node, WorkId};
use mio::{Token, Waker};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use storage::WriteWork;

use crate::channel::{Channel, Purpose};
use crate::clock;
use crate::load_meter::LoadSample;
use crate::metrics::Metrics;
use crate::reservations::{Reservations, Sender};
use crate::watchdog::Watchdog;

/// The first thread also accepts and opens connections, and handles signals, workers and timers.
pub const FIRST: usize = 0;
pub const WAKER: Token = Token(0);
/// Listeners and connections get the tokens after this one.
pub const SIGNALS: Token = Token(1);
/// A thread that is busy for this fraction of the time hands connections to another.
const BUSY: f64 = 0.6;
/// A thread returns its connections if it and the first thread together are less busy than this.
const QUIET: f64 = 0.2;

/// If a thread waits for a processor for this fraction of the time, another thread would only wait too.
const CROWDED: f64 = 0.1;

/// A message from one network thread to another.
pub enum ThreadMessage {
    Send(Token, Frame),
    Close(Token, String),
    /// The node no longer wants this link.
    Drop(Token),
    /// The receiver owns this connection from now on.
    Adopt(Token, Box<Channel>),
    /// The connection's frame has got its reservation of memory.
    Reserved(Token),
    /// The node wants requests from this paused connection again.
    Resume(Token),
    /// Only the first thread can carry out this effect.
    Effect(Effect),
    /// The receiver closes the connections of this removed listener.
    CloseListener(Token),
    /// The node has stopped. The receiver writes its pending output and decrements [`Shared::unfinished`].
    Finish,
}

/// A closed connection or link, for which the first thread's services may still have state.
pub struct ClosedChannel {
    pub purpose: Purpose,
    /// The reason, if it should be logged.
    pub complaint: Option<String>,
}

/// The state of one thread that the other threads see.
struct ThreadState {
    mailbox: VecDeque<ThreadMessage>,
    waker: Arc<Waker>,
    is_asleep: bool,
    /// The thread wakes up by this time.
    until_ms: i64,
    /// The recent work of its connections, in bytes.
    work: u64,
    /// The fraction of time that this work took.
    busy: f64,
    idle: f64,
    /// The memory of its connections' output.
    unsent_bytes: usize,
}

pub struct Shared {
    node: Node,
    pub watchdog: Arc<Watchdog>,
    pub links: FxHashMap<LinkId, Token>,
    /// The owners of the connections that the first thread has handed over.
    owners: FxHashMap<Token, usize>,
    token_last: Token,
    closed: VecDeque<ClosedChannel>,
    states: Vec<ThreadState>,
    /// These threads are woken after the node is unlocked. Before that they would only wait for the lock.
    wakeups: Vec<Arc<Waker>>,
    /// The processors that this process may use. A thread beyond them would preempt the holder of the lock.
    processors: usize,
    /// The counts of the other threads, until the first thread collects them.
    pub metrics: Metrics,
    /// The number of threads that have not yet handled [`ThreadMessage::Finish`].
    pub unfinished: usize,
    /// The time for which any thread has held the lock.
    pub lock_held: Duration,
    /// The memory of all threads' incomplete frames, which they count without the lock.
    pub frame_bytes: Arc<AtomicUsize>,
    pub reservations: Reservations,
}

/// The thread that should get connections, and how much work they should amount to.
pub struct Transfer {
    pub to: usize,
    pub work: u64,
}

impl Shared {
    pub fn new(node: Node, waker: Arc<Waker>, watchdog: Arc<Watchdog>) -> Shared {
        let mut shared = Shared {
            node,
            watchdog,
            links: FxHashMap::default(),
            owners: FxHashMap::default(),
            token_last: SIGNALS,
            closed: VecDeque::new(),
            states: Vec::new(),
            wakeups: Vec::new(),
            processors: std::thread::available_parallelism().map_or(usize::MAX, usize::from),
            metrics: Metrics::default(),
            unfinished: 0,
            lock_held: Duration::ZERO,
            frame_bytes: Arc::default(),
            reservations: Reservations::default(),
        };
        shared.add_thread(waker);
        shared
    }

    /// Returns the new thread's number.
    pub fn add_thread(&mut self, waker: Arc<Waker>) -> usize {
        let state = ThreadState {
            mailbox: VecDeque::new(),
            waker,
            is_asleep: false,
            until_ms: 0,
            work: 0,
            busy: 0.0,
            idle: 1.0,
            unsent_bytes: 0,
        };
        self.states.push(state);
        self.states.len() - 1
    }

    pub fn threads(&self) -> usize {
        self.states.len()
    }

    /// The share of the memory budget for incomplete frames.
    pub fn frame_share(&self) -> usize {
        let config = self.node.config();
        let most = usize::try_from(config.queued_max_request_bytes).ok().filter(|&bytes| bytes > 0);
        most.unwrap_or(MemoryBudget::of(config).frames())
    }

    pub fn reserve_frame(&mut self, token: Token, sender: Sender, bytes: usize) {
        for granted in self.reservations.request(token, sender, bytes, self.frame_share()) {
            self.post(granted, ThreadMessage::Reserved(granted));
        }
    }

    pub fn release_frame(&mut self, token: Token) {
        for granted in self.reservations.release(token) {
            self.post(granted, ThreadMessage::Reserved(granted));
        }
    }

    /// Records the memory of a thread's output, and returns that of all threads.
    pub fn set_unsent_bytes(&mut self, thread: usize, bytes: usize) -> usize {
        self.states[thread].unsent_bytes = bytes;
        let total = self.states.iter().map(|state| state.unsent_bytes).sum();
        self.node.set_unsent_bytes(total);
        total
    }

    /// The average idle fraction of all threads.
    pub fn idle(&self) -> f64 {
        self.states.iter().map(|state| state.idle).sum::<f64>() / self.states.len() as f64
    }

    /// Tokens are never reused.
    pub fn new_token(&mut self) -> Token {
        self.token_last.0 += 1;
        self.token_last
    }

    pub fn owner(&self, token: Token) -> usize {
        self.owners.get(&token).copied().unwrap_or(FIRST)
    }

    /// Sends a message to the thread that owns the connection.
    pub fn post(&mut self, token: Token, message: ThreadMessage) {
        self.post_to(self.owner(token), message);
    }

    pub fn post_to(&mut self, thread: usize, message: ThreadMessage) {
        self.states[thread].mailbox.push_back(message);
        self.wake(thread);
    }

    pub fn post_to_all(&mut self, message: impl Fn() -> ThreadMessage) {
        (0..self.states.len()).for_each(|thread| self.post_to(thread, message()));
    }

    pub fn next_message(&mut self, thread: usize) -> Option<ThreadMessage> {
        self.states[thread].mailbox.pop_front()
    }

    pub fn wake(&mut self, thread: usize) {
        let state = &mut self.states[thread];
        if std::mem::take(&mut state.is_asleep) {
            self.wakeups.push(state.waker.clone());
        }
    }

    /// Moves a connection to another thread, which also gets all later messages for it.
    pub fn hand_over(&mut self, token: Token, channel: Channel, to: usize) {
        assert!(self.states[self.owner(token)].mailbox.is_empty(), "a message for a moved connection would be lost");
        match to {
            FIRST => drop(self.owners.remove(&token)),
            _ => drop(self.owners.insert(token, to)),
        }
        self.post_to(to, ThreadMessage::Adopt(token, Box::new(channel)));
    }

    pub fn on_closed(&mut self, token: Token, closed: ClosedChannel) {
        self.owners.remove(&token);
        self.release_frame(token);
        self.closed.push_back(closed);
        self.wake(FIRST);
    }

    pub fn next_closed(&mut self) -> Option<ClosedChannel> {
        self.closed.pop_front()
    }

    /// Marks the thread as asleep, unless its mailbox has messages.
    pub fn may_sleep(&mut self, thread: usize) -> bool {
        let state = &mut self.states[thread];
        state.is_asleep = state.mailbox.is_empty();
        state.is_asleep
    }

    /// Returns when the thread must wake up: at its own deadline, or at the node's if no other thread wakes up in time
    /// for that.
    pub fn back_at(&mut self, thread: usize, own_ms: i64) -> i64 {
        let node_ms = self.node.next_deadline();
        let mut others = self.states.iter().enumerate().filter(|(other, _)| *other != thread);
        let is_met = others.any(|(_, state)| state.is_asleep && state.until_ms <= node_ms);
        let until_ms = if is_met { own_ms } else { own_ms.min(node_ms) };
        self.states[thread].until_ms = until_ms;
        until_ms
    }

    pub fn woke(&mut self, thread: usize) {
        self.states[thread].is_asleep = false;
    }

    /// Decides whether a thread should hand connections to another, which may not have been started yet.
    pub fn plan_transfer(&mut self, thread: usize, work: u64, sample: &LoadSample) -> Option<Transfer> {
        let config = self.node.config();
        let wanted = config.num_network_threads.saturating_add(config.num_io_threads).max(1) as usize;
        let anyway = config.zwirn_network_threads_min.max(1) as usize;
        let useful = if sample.queued > CROWDED { self.states.len() } else { self.processors };
        let threads_max = useful.max(anyway).min(wanted);
        let busy = sample.running + sample.queued;
        let state = &mut self.states[thread];
        (state.work, state.busy, state.idle) = (work, busy, sample.idle);
        if thread != FIRST && busy + self.states[FIRST].busy < QUIET {
            return Some(Transfer { to: FIRST, work: u64::MAX });
        }
        if busy < BUSY {
            return None;
        }
        let works = (0..threads_max).map(|other| (self.states.get(other).map_or(0, |state| state.work), other));
        let (least, to) = works.min()?;
        // A small difference is not worth the move.
        (work > least + least / 4).then(|| Transfer { to, work: (work - least) / 2 })
    }

    /// Records moved work at once, so that no third thread acts on the old figures.
    pub fn record_transfer(&mut self, from: usize, to: usize, work: u64) {
        self.states[from].work = self.states[from].work.saturating_sub(work);
        self.states[to].work += work;
    }
}

/// A thread's lock on the node. The thread holds it except during [`NodeLock::unlocked`] and its writes.
pub struct NodeLock {
    mutex: &'static Mutex<Shared>,
    held: Option<MutexGuard<'static, Shared>>,
    locked_at: Instant,
    /// The effects that this thread has yet to carry out. The last one comes first.
    effects: Vec<Effect>,
    /// The writes that this thread's turns have emitted.
    pub writes: Vec<(WorkId, WriteWork)>,
}

impl NodeLock {
    /// The shared state lives as long as the process.
    pub fn first(shared: Shared) -> NodeLock {
        NodeLock::at(Box::leak(Box::new(Mutex::new(shared))))
    }

    pub fn at(mutex: &'static Mutex<Shared>) -> NodeLock {
        NodeLock { mutex, held: Some(mutex.lock()), locked_at: Instant::now(), effects: Vec::new(), writes: Vec::new() }
    }

    pub fn lock(&mut self) {
        if self.held.is_none() {
            (self.held, self.locked_at) = (Some(self.mutex.lock()), Instant::now());
        }
    }

    pub fn unlock(&mut self) {
        let Some(mut shared) = self.held.take() else { return };
        shared.lock_held += self.locked_at.elapsed();
        let wakeups = std::mem::take(&mut shared.wakeups);
        drop(shared);
        for waker in wakeups {
            // If this fails, the thread still wakes up for its next housekeeping.
            let _ = waker.wake();
        }
    }

    /// Returns the node's effects in order, among them those that earlier ones have caused.
    pub fn next_effect(&mut self) -> Option<Effect> {
        if self.effects.is_empty() {
            self.held.as_mut().expect(HELD).node.swap_effects(&mut self.effects);
            self.effects.reverse();
        }
        self.effects.pop()
    }

    /// Takes the writes that this thread has to run.
    pub fn take_writes(&mut self) -> impl Iterator<Item = (WorkId, WriteWork)> {
        let now = clock::at(self.locked_at);
        while let Some(write) = self.next_write(now) {
            self.writes.push(write);
        }
        self.writes.drain(..)
    }

    pub fn mutex(&self) -> &'static Mutex<Shared> {
        self.mutex
    }

    /// Runs `work` with the node unlocked.
    pub fn unlocked<R>(&mut self, work: impl FnOnce() -> R) -> R {
        self.unlock();
        let done = work();
        self.lock();
        done
    }

    pub fn shared(&mut self) -> &mut Shared {
        self.held.as_mut().expect(HELD)
    }

    pub fn shared_ref(&self) -> &Shared {
        self.held.as_ref().expect(HELD)
    }
}

const HELD: &str = "a loop uses the node only with the lock";

impl Deref for NodeLock {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.shared_ref().node
    }
}

impl DerefMut for NodeLock {
    fn deref_mut(&mut self) -> &mut Node {
        &mut self.shared().node
    }
}
