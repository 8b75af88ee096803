//! The event loop, which every network thread runs. It waits for sockets and timers, passes the events to the node, and
//! carries out the node's effects. The first thread also has the [`Services`]. A busy thread hands connections to further
//! threads (`balancer.rs`).
//!
//! A turn delivers all events, runs the appends that they have queued (`watchdog.rs`), lets the node finish its turn, carries out effects until none are left, and writes the
//! output. A request is answered in the turn that read it, unless it waits for other nodes. Sockets are edge-triggered
//! and registered for both interests from the start, which saves system calls.

mod acceptor;
mod balancer;
mod context;
mod dialer;
mod handshaker;
mod lifecycle;
mod logins;
mod pages;
mod services;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use broker::{Effect, Job, Node, Work};
use metadata::config::NodeConfig;
use mio::{Events, Poll, Waker};

use crate::dial::Target;
use crate::load_meter::LoadMeter;
use crate::node_lock::NodeLock;
use crate::shared::{FIRST, Shared, ThreadMessage, WAKER};
use crate::watchdog::{EventLoop, STACK_BYTES, Watchdog};
use crate::workers::Workers;
use crate::{clock, denial_limit, logging};

pub use balancer::Placement;
use context::Context;
pub use services::Resources;
use services::Services;

/// A sleep needs no processor, so `cargo xtask bench threads` can show with two that appends run side by side.
const SLOW_APPENDS: &str = "ZWIRN_SLOW_APPENDS";
const EVENTS_MAX: usize = 1024;
const HOUSEKEEPING_MS: i64 = 500;
/// At shutdown, the other threads get this long to write the last responses.
const DRAIN_MS: u32 = 1_000;

/// A node whose first event loop is ready to run.
pub struct Server {
    first: Reactor,
    exited: Receiver<ExitCode>,
}

impl Server {
    pub fn new(mut node: Node, resources: Resources, placement: Placement) -> io::Result<Server> {
        if std::env::var_os(SLOW_APPENDS).is_some_and(|value| value == "1") {
            tracing::warn!("every append sleeps for 1 ms; use {SLOW_APPENDS} only for benchmarks");
            node.set_append_hook(|| std::thread::sleep(Duration::from_millis(1)));
        }
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let workers = Workers::start(waker.clone(), &resources.config)?;
        let (watchdog, exited) = Watchdog::start(workers.disks.clone())?;
        let node = NodeLock::first(node, Shared::new(waker.clone(), watchdog));
        let mut first = Reactor::new(Context::new(FIRST, poll, node), placement);
        first.housekeeping_ms = resources.started_ms + HOUSEKEEPING_MS;
        first.services = Some(Box::new(Services::start(&mut first.cx, resources, workers, waker)?));
        if let Placement::Rotating { threads } = placement {
            tracing::warn!(threads, "connections rotate among the network threads; use this only for tests");
            (1..threads).try_for_each(|_| first.start_thread())?;
        }
        Ok(Server { first, exited })
    }

    pub fn run(self) -> ExitCode {
        self.first.run();
        self.exited.recv().expect("the watchdog keeps the sender")
    }
}

struct Reactor {
    cx: Context,
    /// Only the first thread has these.
    services: Option<Box<Services>>,
    events: Events,
    load: LoadMeter,
    placement: Placement,
    is_balance_due: bool,
    housekeeping_ms: i64,
    /// The configuration at the last turn. A change wakes the first thread, which applies it.
    config: Arc<NodeConfig>,
}

impl EventLoop for Reactor {
    fn step(&mut self) -> Option<ExitCode> {
        if let Some(pass) = self.cx.channels.continue_turn(&mut self.cx.node) {
            self.cx.deliver(pass);
            return None;
        }
        self.finish_turn();
        if self.services.as_ref().is_some_and(|services| services.has_node_stopped()) {
            self.drain();
            return Some(ExitCode::SUCCESS);
        }
        let timeout = self.timeout();
        self.handle_events(timeout);
        None
    }

    fn node(&mut self) -> &mut NodeLock {
        &mut self.cx.node
    }
}

impl Reactor {
    fn new(cx: Context, placement: Placement) -> Reactor {
        Reactor {
            config: cx.node.config().clone(),
            cx,
            services: None,
            events: Events::with_capacity(EVENTS_MAX),
            load: LoadMeter::default(),
            placement,
            is_balance_due: false,
            housekeeping_ms: 0,
        }
    }

    fn run(mut self) {
        let watchdog = self.cx.node.shared().watchdog.clone();
        watchdog.run(thread_name(self.cx.thread), Box::new(self));
    }

    /// The new thread's mailbox exists when this returns.
    fn start_thread(&mut self) -> io::Result<()> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let placement = self.placement;
        self.cx.node.add_thread(waker, |cell, thread| {
            let run = move || Reactor::new(Context::new(thread, poll, NodeLock::at(cell, thread)), placement).run();
            std::thread::Builder::new().name(thread_name(thread)).stack_size(STACK_BYTES).spawn(run).map(drop)
        })
    }

    fn timeout(&mut self) -> Duration {
        let cx = &mut self.cx;
        let services_ms = self.services.as_ref().map_or(i64::MAX, |services| services.next_deadline());
        if cx.needs_turn || cx.has_unreported_closes() || !cx.node.writes.is_empty() {
            return Duration::ZERO;
        }
        let (node_ms, mut shared) = (cx.node.next_deadline(), cx.node.shared());
        if !shared.may_sleep(cx.thread) {
            return Duration::ZERO;
        }
        let at = shared.back_at(cx.thread, self.housekeeping_ms.min(services_ms), node_ms);
        Duration::from_millis(at.saturating_sub(clock::mono_ms()).clamp(0, HOUSEKEEPING_MS) as u64)
    }

    /// Writes the last turn's output, waits for events, and passes them to the node.
    fn handle_events(&mut self, timeout: Duration) {
        let Reactor { cx, services, events, load, .. } = self;
        let (broken, polled, pass) =
            cx.node.unlocked(|| cx.channels.wait((&mut cx.poll, events), timeout, load, &mut cx.metrics));
        if let Err(error) = polled
            && error.kind() != ErrorKind::Interrupted
        {
            logging::end(&format!("waiting for events failed: {error}"));
        }
        cx.node.shared().woke(cx.thread);
        cx.begin_turn();
        cx.close_all(broken);
        if let Some(services) = services {
            services.on_events(cx, events);
        }
        cx.deliver(pass);
        if let Some(services) = services {
            services.continue_handshakes(cx);
        }
        // The readable bytes have been read by now. A paused connection must not hide that its peer has died.
        let broken = cx.channels.report_hang_ups(&mut cx.node);
        cx.close_all(broken);
        if clock::mono_ms() >= self.housekeeping_ms {
            self.housekeeping();
        }
    }

    /// Runs the node's turn and carries out its effects. Their output is written after the node is unlocked.
    fn finish_turn(&mut self) {
        let evicted = self.cx.channels.evict_slow_readers(&mut self.cx.node);
        self.cx.close_all(evicted);
        self.cx.needs_turn = false;
        self.cx.node.finish_turn();
        while let Some(message) = self.cx.next_message() {
            self.on_message(message);
        }
        self.balance();
        let cx = &mut self.cx;
        if let Some(services) = &mut self.services {
            services.after_turn(cx);
        }
        if !Arc::ptr_eq(&self.config, cx.node.config()) {
            self.config = cx.node.config().clone();
            cx.node.shared().wake(FIRST);
        }
        cx.channels.has_company = cx.node.has_company();
        cx.channels.resume_all(cx.thread, &mut cx.node);
    }

    fn on_message(&mut self, message: ThreadMessage) {
        let cx = &mut self.cx;
        match message {
            ThreadMessage::Send { token, frame } => cx.channels.send(token, frame),
            ThreadMessage::Close(token, reason) => cx.close(token, reason),
            ThreadMessage::Drop(token) => cx.on_closed(token, None),
            ThreadMessage::Adopt(token, channel) => cx.adopt(token, *channel),
            ThreadMessage::Reserved(token) => cx.channels.on_reserved(token),
            ThreadMessage::Resume(token) => cx.channels.resume(token),
            ThreadMessage::Effect(effect) => self.carry_out(effect),
            ThreadMessage::CloseListener(listener) => cx.close_all(cx.channels.by(listener)),
            ThreadMessage::Finish => {
                cx.channels.write_all(&mut cx.metrics);
                cx.node.shared().unfinished -= 1;
            }
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        let cx = &mut self.cx;
        match (effect, &mut self.services) {
            (Effect::Run { id, work: Work::Job(Job::Write(work)) }, _) => cx.node.writes.push((id, work)),
            (Effect::Fatal { message }, _) => {
                // The node has announced its failure to its peers. It stays paused, so that no thread uses it again.
                cx.node.pause();
                cx.channels.write_all(&mut cx.metrics);
                logging::end(&message)
            }
            (Effect::Connect { link, listener, host, port }, Some(services)) => {
                services.connect(cx, link, Target { listener, host, port })
            }
            (Effect::Disconnect { link }, Some(services)) => services.disconnect(cx, link, clock::now()),
            (Effect::Run { id, work }, Some(services)) => services.start_work(cx, id, work),
            (Effect::Stopped, Some(services)) => services.on_node_stopped(),
            _ => unreachable!("each effect is routed to a thread that can carry it out"),
        }
    }

    /// Moves connections to other threads, and starts a thread if necessary.
    fn balance(&mut self) {
        // The plan also publishes this thread's load, which the metrics need with either placement.
        let plan = std::mem::take(&mut self.is_balance_due).then(|| balancer::plan(&mut self.cx, &self.load.take()));
        if let Placement::Rotating { threads } = self.placement {
            return balancer::rotate(&mut self.cx, threads, clock::mono_ms());
        }
        let Some(plan) = plan.flatten() else { return };
        if plan.needs_new_thread(&mut self.cx)
            && let Err(error) = self.start_thread()
        {
            return tracing::warn!(%error, "the node cannot start another network thread");
        }
        plan.carry_out(&mut self.cx);
    }

    fn housekeeping(&mut self) {
        // This reads a file, so it comes before the pause.
        let resident = self.services.as_ref().and_then(|_| crate::available_memory::resident());
        if self.services.is_some() {
            self.cx.node.pause();
        }
        let now = clock::now();
        self.housekeeping_ms = now.mono_ms + HOUSEKEEPING_MS;
        self.is_balance_due = true;
        let cx = &mut self.cx;
        cx.close_all(cx.channels.idle(cx.node.config().connections_max_idle_ms, now.mono_ms));
        let threads = cx.node.shared().threads();
        cx.channels.configure(&cx.node, threads);
        cx.channels.drain_abandoned(&mut cx.node);
        let evicted = cx.channels.evict_slow_senders(&mut cx.node);
        cx.close_all(evicted);
        // The first thread keeps the totals of the metrics.
        match &mut self.services {
            Some(services) => {
                cx.metrics.add(&std::mem::take(&mut cx.node.shared().metrics), now.mono_ms);
                if let Some(bytes) = resident {
                    cx.node.memory().measured(bytes);
                    cx.node.shared().is_near_memory_limit =
                        crate::available_memory::is_near_limit(bytes, cx.node.config());
                }
                services.housekeeping(cx, now);
            }
            None => cx.node.shared().metrics.add(&std::mem::take(&mut cx.metrics), now.mono_ms),
        }
    }

    /// Gives all threads a moment to write the last responses of a stopped node.
    fn drain(&mut self) {
        let Context { node, channels, metrics, .. } = &mut self.cx;
        let others = FIRST + 1..node.shared().threads();
        node.shared().unfinished = others.len();
        others.for_each(|thread| node.shared().post_to(thread, ThreadMessage::Finish));
        channels.write_all(metrics);
        for _ in 0..DRAIN_MS {
            if node.shared().unfinished == 0 {
                break;
            }
            node.unlocked(|| std::thread::sleep(Duration::from_millis(1)));
        }
        denial_limit::poll(i64::MAX);
        tracing::info!("stopped");
    }
}

fn thread_name(thread: usize) -> String {
    format!("network-{thread}")
}
