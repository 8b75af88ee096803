//! Runs the event loops, and keeps a stalled thread from stalling clients.
//!
//! A loop's thread runs the writes of its requests itself, without the node lock, because a hand-over to another thread
//! would cost more than the write. During each write the loop's state lies in a slot. If the write does not return, the
//! watchdog gives that state to a new thread, and the directory's later writes go to its own threads.
//!
//! A loop can still stall elsewhere. The watchdog then closes the clients' connections, so that they look for the new
//! leaders instead of waiting for their own timeouts.

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use broker::{Job, Output, WorkId};
use parking_lot::Mutex;
use storage::WriteWork;

use crate::client_sockets::ClientSockets;
use crate::disk_threads::DiskThreads;
use crate::shared::NodeLock;
use crate::{clock, logging};

/// The watchdog looks at the slots this often while loops are writing. It replaces a thread at the second look.
const TICK: Duration = Duration::from_millis(10);
/// After this many ticks without a write, the watchdog ticks only every [`IDLE_TICK`].
const IDLE_AFTER_TICKS: u32 = 3;
const IDLE_TICK: Duration = Duration::from_millis(500);
/// A loop that has not gone round for this long has stalled. By then the cluster has moved the node's leaderships.
const STALL: Duration = Duration::from_secs(3);
/// A new thread gets the stack size of the main thread.
const STACK_BYTES: usize = 8 << 20;

pub trait EventLoop: Send {
    /// Handles one batch of events with the node locked. Returns the exit code once the node has stopped.
    fn step(&mut self) -> Option<ExitCode>;
    fn node(&mut self) -> &mut NodeLock;
}

/// An event loop with the writes that it has yet to run or report.
struct LoopState {
    events: Box<dyn EventLoop>,
    writes: VecDeque<(WorkId, WriteWork)>,
    outputs: Vec<(WorkId, Output)>,
}

struct Slot {
    name: String,
    /// The state during a write, with the number and the disk of that write.
    parked: Mutex<Option<(u64, usize, LoopState)>>,
    writes: AtomicU64,
    steps: AtomicU64,
}

pub struct Watchdog {
    slots: Mutex<Vec<Arc<Slot>>>,
    disks: Arc<DiskThreads>,
    pub sockets: Arc<ClientSockets>,
    thread: OnceLock<thread::Thread>,
    is_idle: AtomicBool,
    exit: Sender<ExitCode>,
}

/// The watchdog's last view of a slot.
#[derive(Clone, Copy, Default)]
struct Sample {
    writes: u64,
    steps: u64,
    stalled: Duration,
}

impl Watchdog {
    /// The receiver gets the exit code, from whichever thread runs the first loop at the end.
    pub fn start(disks: Arc<DiskThreads>) -> io::Result<(Arc<Watchdog>, Receiver<ExitCode>)> {
        let (exit, exited) = channel();
        let (slots, sockets, thread, is_idle) = Default::default();
        let watchdog = Arc::new(Watchdog { slots, disks, sockets, thread, is_idle, exit });
        let own = watchdog.clone();
        let handle = thread::Builder::new().name("watchdog".to_owned()).spawn(move || own.watch())?;
        watchdog.thread.get_or_init(|| handle.thread().clone());
        Ok((watchdog, exited))
    }

    /// Runs a loop on the calling thread until the node stops or another thread takes the loop over.
    pub fn run(self: &Arc<Self>, name: String, events: Box<dyn EventLoop>) {
        let (parked, writes, steps) = Default::default();
        let slot = Arc::new(Slot { name, parked, writes, steps });
        self.slots.lock().push(slot.clone());
        self.drive(&slot, LoopState { events, writes: VecDeque::new(), outputs: Vec::new() });
    }

    fn drive(&self, slot: &Slot, mut state: LoopState) {
        let _guard = ExitOnPanic;
        loop {
            while let Some((id, work)) = state.writes.pop_front() {
                match self.write(slot, state, id, work) {
                    Some(same) => state = same,
                    None => return,
                }
            }
            let node = state.events.node();
            node.lock();
            for (id, output) in state.outputs.drain(..) {
                node.done(id, output, clock::now());
            }
            if let Some(code) = state.events.step() {
                return self.exit.send(code).expect("the main thread waits for it");
            }
            slot.steps.fetch_add(1, Ordering::Relaxed);
            let node = state.events.node();
            state.writes.extend(node.take_writes());
            if !state.writes.is_empty() {
                node.unlock();
            }
        }
    }

    /// Returns the state, unless the watchdog has given it to another thread.
    fn write(&self, slot: &Slot, state: LoopState, id: WorkId, work: WriteWork) -> Option<LoopState> {
        let disk = self.disks.index_of(Some(work.path()));
        if self.disks.is_slow(disk) {
            self.disks.submit(id, Job::Write(work));
            return Some(state);
        }
        let number = slot.writes.fetch_add(1, Ordering::SeqCst) + 1;
        *slot.parked.lock() = Some((number, disk, state));
        if self.is_idle.load(Ordering::SeqCst) && self.is_idle.swap(false, Ordering::SeqCst) {
            self.thread.get().into_iter().for_each(thread::Thread::unpark);
        }
        let output = Output::Write(work.run());
        let parked = slot.parked.lock().take_if(|(own, ..)| *own == number);
        let Some((_, _, mut state)) = parked else {
            self.disks.on_stalled_write_done(disk, id, output);
            return None;
        };
        state.outputs.push((id, output));
        Some(state)
    }

    fn watch(self: Arc<Self>) {
        let (mut samples, mut quiet_ticks, mut was_stalled) = (Vec::<Sample>::new(), 0, false);
        loop {
            let before = Instant::now();
            match quiet_ticks > IDLE_AFTER_TICKS && !was_stalled {
                true => thread::park_timeout(IDLE_TICK),
                false => thread::sleep(TICK),
            }
            // A pause of the whole process says nothing about the loops.
            let passed = before.elapsed().min(IDLE_TICK);
            // A write that begins after this line either shows below or wakes this thread.
            self.is_idle.store(quiet_ticks >= IDLE_AFTER_TICKS, Ordering::SeqCst);
            quiet_ticks = (quiet_ticks + 1).min(IDLE_AFTER_TICKS + 1);
            let slots = self.slots.lock().clone();
            samples.resize(slots.len(), Sample::default());
            for (slot, last) in slots.iter().zip(&mut samples) {
                let (writes, steps) = (slot.writes.load(Ordering::SeqCst), slot.steps.load(Ordering::Relaxed));
                if self.replace_if_stalled(slot, *last) || writes != last.writes {
                    quiet_ticks = 0;
                }
                let stalled = if steps == last.steps { last.stalled + passed } else { Duration::ZERO };
                *last = Sample { writes, steps, stalled };
            }
            let stalled = slots.iter().zip(&samples).find(|(_, sample)| sample.stalled >= STALL);
            match (stalled, was_stalled) {
                (Some((slot, _)), false) => tracing::error!(
                    thread = slot.name,
                    "an event loop has not run for {STALL:?}, so the node closes its clients' connections and they look for other brokers; check the disks"
                ),
                (None, true) => tracing::warn!("all event loops run again, and the node accepts clients"),
                _ => {}
            }
            was_stalled = stalled.is_some();
            if was_stalled {
                self.sockets.close_all();
            }
        }
    }

    /// Replaces the slot's thread if it is in the same write as at the last look. Returns whether it is in a write.
    fn replace_if_stalled(self: &Arc<Self>, slot: &Arc<Slot>, last: Sample) -> bool {
        let mut parked = slot.parked.lock();
        let Some((_, disk, state)) = parked.take_if(|(number, ..)| *number == last.writes) else {
            return parked.is_some();
        };
        self.disks.on_write_stalled(disk);
        drop(parked);
        let (watchdog, slot) = (self.clone(), slot.clone());
        let successor = thread::Builder::new().name(slot.name.clone()).stack_size(STACK_BYTES);
        if let Err(error) = successor.spawn(move || watchdog.drive(&slot, state)) {
            logging::end(&format!("a write has stalled, and the node cannot start a thread in its place: {error}"));
        }
        true
    }
}

/// A loop that has panicked may have left the node inconsistent, so the other threads must not continue.
struct ExitOnPanic;

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            logging::end("an event loop has panicked");
        }
    }
}
