//! Runs the event loops, and keeps a stalled thread from stalling clients.
//!
//! A loop's thread runs the writes of its requests itself, without the node lock, because a hand-over to another thread
//! would cost more than the write. During each write the loop's state lies in a slot. If the write does not return, the
//! watchdog gives that state to a new thread, and the directory's later writes go to its own threads.
//!
//! The watchdog sleeps until an alarm. Loops that write keep postponing it, so a healthy node wakes it only twice a second.
//!
//! A loop can still stall elsewhere. The watchdog then closes the clients' connections, so that they look for the new
//! leaders instead of waiting for their own timeouts.

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use std::{io, thread};

use broker::{Job, Output, WorkId};
use parking_lot::Mutex;
use storage::WriteWork;

use crate::alarm::Alarm;
use crate::client_sockets::ClientSockets;
use crate::disk_threads::DiskThreads;
use crate::node_lock::NodeLock;
use crate::{clock, logging};

/// The watchdog replaces a thread whose write has taken this long, at the latest after twice this time.
const WRITE_MS_MAX: i64 = 10;
/// The watchdog checks this often that the loops go round.
const SAMPLE_MS: i64 = 500;
/// While a loop is stalled, the watchdog closes new connections this often.
const STALLED_SAMPLE_MS: i64 = 10;
/// A loop that has not gone round for this long has stalled. By then the cluster has moved the node's leaderships.
const STALL: Duration = Duration::from_secs(3);
/// A new thread gets the stack size of the main thread.
pub const STACK_BYTES: usize = 8 << 20;

pub trait EventLoop: Send {
    /// Handles one batch of events with access to the node. Returns the exit code once the node has stopped.
    fn step(&mut self) -> Option<ExitCode>;
    fn node(&mut self) -> &mut NodeLock;
}

/// An event loop with the writes that it has yet to run or report.
struct LoopState {
    events: Box<dyn EventLoop>,
    writes: VecDeque<(WorkId, WriteWork)>,
    outputs: Vec<(WorkId, Output)>,
}

/// A loop whose thread is in a write.
struct ParkedLoop {
    write: u64,
    begun_ms: i64,
    disk: usize,
    state: LoopState,
}

struct Slot {
    name: String,
    parked: Mutex<Option<ParkedLoop>>,
    writes: AtomicU64,
    steps: AtomicU64,
}

pub struct Watchdog {
    /// This lock also orders the settings of the alarm.
    slots: Mutex<Vec<Arc<Slot>>>,
    disks: Arc<DiskThreads>,
    pub sockets: Arc<ClientSockets>,
    alarm: Alarm,
    /// The alarm comes in time for every write that begins before this time.
    covered_until_ms: AtomicI64,
    next_sample_ms: AtomicI64,
    exit: Sender<ExitCode>,
}

/// The watchdog's last view of a slot.
#[derive(Clone, Copy, Default)]
struct Sample {
    steps: u64,
    stalled: Duration,
}

impl Watchdog {
    /// The receiver gets the exit code, from whichever thread runs the first loop at the end.
    pub fn start(disks: Arc<DiskThreads>) -> io::Result<(Arc<Watchdog>, Receiver<ExitCode>)> {
        let (exit, exited) = channel();
        let (slots, sockets, covered_until_ms, next_sample_ms) = Default::default();
        let alarm = Alarm::new()?;
        let watchdog = Arc::new(Watchdog { slots, disks, sockets, alarm, covered_until_ms, next_sample_ms, exit });
        let own = watchdog.clone();
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || own.watch())?;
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
                node.on_done(id, output);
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
        let write = slot.writes.fetch_add(1, Ordering::Relaxed);
        let begun_ms = clock::mono_ms();
        *slot.parked.lock() = Some(ParkedLoop { write, begun_ms, disk, state });
        if begun_ms >= self.covered_until_ms.load(Ordering::SeqCst) {
            self.set_alarm();
        }
        let output = Output::Write(work.run());
        let parked = slot.parked.lock().take_if(|parked| parked.write == write);
        let Some(ParkedLoop { mut state, .. }) = parked else {
            self.disks.on_stalled_write_done(disk, id, output);
            return None;
        };
        state.outputs.push((id, output));
        Some(state)
    }

    /// Sets the alarm for the oldest running write, or for the next sample if that comes first.
    fn set_alarm(&self) {
        let slots = self.slots.lock();
        // A write that begins after this line either shows below or sets the alarm itself.
        self.covered_until_ms.store(0, Ordering::SeqCst);
        let oldest_ms = slots.iter().filter_map(|slot| Some(slot.parked.lock().as_ref()?.begun_ms)).min();
        let sample_ms = self.next_sample_ms.load(Ordering::Relaxed);
        let due_ms = oldest_ms.map_or(sample_ms, |begun_ms| sample_ms.min(begun_ms + 2 * WRITE_MS_MAX));
        self.alarm.set(Duration::from_millis((due_ms - clock::mono_ms()).max(0) as u64));
        self.covered_until_ms.store(oldest_ms.map_or(0, |begun_ms| begun_ms + WRITE_MS_MAX), Ordering::SeqCst);
    }

    fn watch(self: Arc<Self>) {
        let (mut samples, mut sampled_ms, mut is_stalled) = (Vec::new(), clock::mono_ms(), false);
        loop {
            let (now_ms, slots) = (clock::mono_ms(), self.slots.lock().clone());
            slots.iter().for_each(|slot| self.replace_if_stalled(slot, now_ms));
            if now_ms >= self.next_sample_ms.load(Ordering::Relaxed) {
                // A pause of the whole process says nothing about the loops.
                let passed = Duration::from_millis((now_ms - sampled_ms).min(SAMPLE_MS) as u64);
                is_stalled = self.sample(&slots, &mut samples, passed, is_stalled);
                sampled_ms = now_ms;
                let interval_ms = if is_stalled { STALLED_SAMPLE_MS } else { SAMPLE_MS };
                self.next_sample_ms.store(now_ms + interval_ms, Ordering::Relaxed);
            }
            self.set_alarm();
            self.alarm.wait();
        }
    }

    /// Closes the clients' connections if a loop has stalled, and returns whether one has.
    fn sample(&self, slots: &[Arc<Slot>], samples: &mut Vec<Sample>, passed: Duration, was_stalled: bool) -> bool {
        samples.resize(slots.len(), Sample::default());
        for (slot, last) in slots.iter().zip(samples.iter_mut()) {
            let steps = slot.steps.load(Ordering::Relaxed);
            *last = Sample { steps, stalled: if steps == last.steps { last.stalled + passed } else { Duration::ZERO } };
        }
        let stalled = slots.iter().zip(samples).find(|(_, sample)| sample.stalled >= STALL);
        match (&stalled, was_stalled) {
            (Some((slot, _)), false) => tracing::error!(
                thread = slot.name,
                "an event loop has not run for {STALL:?}, so the node closes its clients' connections and they look for other brokers; its thread waits for a disk or has too much work"
            ),
            (None, true) => tracing::warn!("all event loops run again, and the node accepts clients"),
            _ => {}
        }
        if stalled.is_some() {
            self.sockets.close_all();
        }
        stalled.is_some()
    }

    fn replace_if_stalled(self: &Arc<Self>, slot: &Arc<Slot>, now_ms: i64) {
        let mut parked = slot.parked.lock();
        let Some(ParkedLoop { disk, state, .. }) = parked.take_if(|parked| now_ms - parked.begun_ms >= WRITE_MS_MAX)
        else {
            return;
        };
        self.disks.on_write_stalled(disk);
        drop(parked);
        let (watchdog, slot) = (self.clone(), slot.clone());
        let successor = thread::Builder::new().name(slot.name.clone()).stack_size(STACK_BYTES);
        if let Err(error) = successor.spawn(move || watchdog.drive(&slot, state)) {
            logging::end(&format!("a write has stalled, and the node cannot start a thread in its place: {error}"));
        }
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
