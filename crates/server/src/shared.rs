//! The state that network threads share apart from the node: the owner of each connection, and each thread's mailbox. Its lock is held
//! only for moments.
//!
//! One thread does everything until it is busy. It then hands connections to further threads, up to the sum of `num.network.threads`
//! and `num.io.threads`, as long as a processor is free. A quiet node therefore wakes no second thread for a response, and a busy
//! node uses the spare processors.

use std::collections::VecDeque;
use std::sync::Arc;

use broker::{Effect, Frame, LinkId};
use metadata::config::NodeConfig;
use mio::{Token, Waker};
use rustc_hash::FxHashMap;

use crate::channel::{Channel, Purpose};
use crate::load_meter::LoadSample;
use crate::metrics::Metrics;
use crate::reservations::{FrameRoom, Reservations, Sender};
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
    Send {
        token: Token,
        frame: Frame,
    },
    Close(Token, String),
    /// The node no longer wants this link.
    Drop(Token),
    /// The receiver owns this connection from now on.
    Adopt(Token, Box<Channel>),
    /// The connection's frame has got its reservation of memory.
    Reserved(Token),
    /// The node wants requests from this paused connection again.
    Resume(Token),
    /// The receiver carries out this effect, which concerns no connection.
    Effect(Effect),
    /// The receiver closes the connections of this removed listener.
    CloseListener(Token),
    /// The node has stopped. The receiver writes its pending output and decrements [`Shared::unfinished`].
    Finish,
}

impl ThreadMessage {
    /// The connection whose owner must get the message.
    fn token(&self) -> Option<Token> {
        use ThreadMessage::*;
        match self {
            Send { token, .. } | Close(token, _) | Drop(token) | Adopt(token, _) | Reserved(token) | Resume(token) => {
                Some(*token)
            }
            Effect(_) | CloseListener(_) | Finish => None,
        }
    }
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
}

pub struct Shared {
    pub watchdog: Arc<Watchdog>,
    pub links: FxHashMap<LinkId, Token>,
    /// The owners of the connections that the first thread has handed over.
    owners: FxHashMap<Token, usize>,
    token_last: Token,
    closed: VecDeque<ClosedChannel>,
    states: Vec<ThreadState>,
    /// The thread that has asked for these wake-ups makes them after it has unlocked the node.
    pub wakeups: Vec<Arc<Waker>>,
    /// The processors that this process may use. A thread beyond them would preempt the holder of a lock.
    processors: usize,
    /// The counts of the other threads, until the first thread collects them.
    pub metrics: Metrics,
    /// The number of threads that have not yet handled [`ThreadMessage::Finish`].
    pub unfinished: usize,
    /// A thread is about to end the process, so the node's later effects are dropped.
    pub has_failed: bool,
    pub is_near_memory_limit: bool,
    pub reservations: Reservations,
}

/// The thread that should get connections, and how much work they should amount to.
pub struct Transfer {
    pub to: usize,
    pub work: u64,
}

impl Shared {
    pub fn new(waker: Arc<Waker>, watchdog: Arc<Watchdog>) -> Shared {
        let mut shared = Shared {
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
            has_failed: false,
            is_near_memory_limit: false,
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
        };
        self.states.push(state);
        self.states.len() - 1
    }

    pub fn threads(&self) -> usize {
        self.states.len()
    }

    pub fn reserve_frame(&mut self, token: Token, sender: Sender, bytes: usize) {
        self.grant(|reservations| reservations.request(token, sender, bytes));
    }

    pub fn release_frame(&mut self, token: Token) {
        self.grant(|reservations| reservations.release(token));
    }

    pub fn resize_reservations(&mut self, room: FrameRoom) {
        self.grant(|reservations| reservations.resize(room));
    }

    fn grant(&mut self, change: impl FnOnce(&mut Reservations) -> Vec<Token>) {
        for granted in change(&mut self.reservations) {
            self.post(granted, ThreadMessage::Reserved(granted));
        }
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

    pub fn take_messages(&mut self, thread: usize, inbox: &mut VecDeque<ThreadMessage>) {
        inbox.append(&mut self.states[thread].mailbox);
    }

    pub fn wake(&mut self, thread: usize) {
        let state = &mut self.states[thread];
        if std::mem::take(&mut state.is_asleep) {
            self.wakeups.push(state.waker.clone());
        }
    }

    /// Moves a connection to another thread, which also gets its waiting and later messages.
    pub fn hand_over(&mut self, token: Token, channel: Channel, to: usize) {
        let from = self.owner(token);
        match to {
            FIRST => drop(self.owners.remove(&token)),
            _ => drop(self.owners.insert(token, to)),
        }
        self.post_to(to, ThreadMessage::Adopt(token, Box::new(channel)));
        for message in std::mem::take(&mut self.states[from].mailbox) {
            if let ThreadMessage::CloseListener(listener) = message {
                // The other thread may already have closed its own connections of that listener.
                self.post_to(to, ThreadMessage::CloseListener(listener));
            }
            self.post_to(if message.token() == Some(token) { to } else { from }, message);
        }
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
    pub fn back_at(&mut self, thread: usize, own_ms: i64, node_ms: i64) -> i64 {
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
    pub fn plan_transfer(
        &mut self,
        thread: usize,
        work: u64,
        sample: &LoadSample,
        config: &NodeConfig,
    ) -> Option<Transfer> {
        let wanted = config.num_network_threads.saturating_add(config.num_io_threads).max(1) as usize;
        let anyway = config.zwirn_network_threads_min.max(1) as usize;
        let useful = if sample.queued > CROWDED { self.states.len() } else { self.processors };
        let threads_max = useful.max(anyway).min(wanted);
        let busy = sample.running + sample.queued;
        let state = &mut self.states[thread];
        (state.work, state.busy, state.idle) = (work, busy, sample.idle);
        // The thread counts can be lowered at run time.
        if thread != FIRST && (thread >= wanted || busy + self.states[FIRST].busy < QUIET) {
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
