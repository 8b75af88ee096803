//! An additional network thread, which serves the connections that other threads hand to it.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{Effect, Job, Work};
use metadata::config::NodeConfig;
use mio::{Events, Interest, Poll, Token, Waker};
use protocol::time::Now;

use crate::channel::{Purpose, ReadEnd};
use crate::channels::{Channels, Pass};
use crate::clock;
use crate::logging;
use crate::metrics::{Idle, Metrics};
use crate::platform::{self, ThreadTimes};
use crate::shared::{FIRST, NodeLock, ThreadMessage};
use crate::watchdog::EventLoop;

const WAKER: Token = Token(0);
const EVENTS_MAX: usize = 1024;
const HOUSEKEEPING_MS: i64 = 500;

pub struct NetworkThread {
    number: usize,
    poll: Poll,
    /// This is `None` during a step.
    events: Option<Events>,
    node: NodeLock,
    channels: Channels,
    metrics: Metrics,
    load: LoadMeter,
    housekeeping_ms: i64,
    is_balance_due: bool,
    /// The last configuration seen. A change wakes the first thread, which applies it.
    config: Arc<NodeConfig>,
}

/// Measures how busy a thread is.
#[derive(Default)]
pub struct LoadMeter {
    /// The time in waits since the last sample.
    slept: Duration,
    idle: Idle,
    /// The time and the scheduler's totals at the last sample.
    last_sample: Option<(Instant, ThreadTimes)>,
}

/// How a thread spent its time since the last sample, as fractions.
pub struct LoadSample {
    /// This excludes waiting for the node's lock.
    pub running: f64,
    pub queued: f64,
    /// The idle fraction of about the last minute.
    pub idle: f64,
}

impl LoadMeter {
    /// Every wait for events goes through this.
    pub fn sleep<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        let done = wait();
        self.slept += start.elapsed();
        done
    }

    pub fn take(&mut self) -> LoadSample {
        let (now, spent) = (Instant::now(), platform::thread_times());
        let (since, before) = self.last_sample.replace((now, spent)).unwrap_or((now, spent));
        let share = |spent: Duration| spent.as_secs_f64() / (now - since).as_secs_f64().max(1e-3);
        self.idle.passed(now - since, share(std::mem::take(&mut self.slept)).min(1.0));
        LoadSample {
            running: share(spent.running.saturating_sub(before.running)),
            queued: share(spent.queued.saturating_sub(before.queued)),
            idle: self.idle.0,
        }
    }
}

/// Moves connections to a less busy thread, starting that thread if necessary. The mailbox must be empty: a message for
/// a moved connection would be lost or arrive too late.
pub fn balance(number: usize, poll: &Poll, node: &mut NodeLock, channels: &mut Channels, load: &mut LoadMeter) {
    let mut works = channels.take_work();
    let sample = load.take();
    let work = works.iter().map(|(_, work)| work).sum();
    let Some(transfer) = node.shared().plan_transfer(number, work, &sample) else { return };
    if transfer.to == node.shared_ref().threads() {
        if let Err(error) = NetworkThread::start(node) {
            return tracing::warn!(%error, "the node cannot start another network thread");
        }
    }
    works.sort_unstable_by_key(|(_, work)| std::cmp::Reverse(*work));
    let mut left = transfer.work;
    for (token, work) in works {
        if work > left {
            continue;
        }
        let Some(mut channel) = channels.give(token) else { continue };
        // The new thread gets no events unless the socket leaves this poll first.
        if let Err(error) = poll.registry().deregister(&mut channel.stream) {
            tracing::warn!(%error, "the node cannot move a connection to another thread");
            channels.adopt(token, channel);
            return;
        }
        left -= work;
        node.shared().record_transfer(number, transfer.to, work);
        node.shared().hand_over(token, channel, transfer.to);
    }
}

/// Registers a connection from another thread. If that fails, the connection closes like any broken one.
pub fn adopt(poll: &Poll, channels: &mut Channels, token: Token, mut channel: crate::channel::Channel) {
    let both = Interest::READABLE | Interest::WRITABLE;
    if let Err(error) = poll.registry().register(&mut channel.stream, token, both) {
        tracing::warn!(%error, "the node cannot move a connection to another thread");
        let _ = channel.stream.shutdown(std::net::Shutdown::Both);
    }
    channels.adopt(token, channel);
}

impl NetworkThread {
    /// The new thread's mailbox exists when this returns.
    fn start(node: &mut NodeLock) -> std::io::Result<()> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let number = node.shared_ref().threads();
        let mutex = node.mutex();
        let config = node.config().clone();
        let watchdog = node.shared_ref().watchdog.clone();
        let channels = Channels::new(node.shared_ref());
        let work = move || {
            let mut thread = NetworkThread {
                events: Some(Events::with_capacity(EVENTS_MAX)),
                number,
                poll,
                node: NodeLock::at(mutex),
                channels,
                metrics: Metrics::default(),
                load: LoadMeter::default(),
                housekeeping_ms: 0,
                is_balance_due: false,
                config,
            };
            thread.channels.has_company = true;
            watchdog.run(format!("network-{number}"), Box::new(thread));
        };
        std::thread::Builder::new().name(format!("network-{number}")).spawn(work)?;
        node.shared().add_thread(waker);
        Ok(())
    }

    fn handle_events(&mut self, events: &mut Events) {
        let timeout = self.timeout();
        let NetworkThread { poll, node, channels, metrics, load, .. } = self;
        let (broken, polled, pass) = node.unlocked(|| channels.wait((poll, events), timeout, load, metrics));
        if let Err(error) = polled
            && error.kind() != std::io::ErrorKind::Interrupted
        {
            tracing::error!(%error, "waiting for events failed");
        }
        self.node.shared().woke(self.number);
        for token in broken {
            self.on_closed(token, None);
        }
        self.deliver(pass);
        for event in events.iter().filter(|event| event.is_error()) {
            self.on_closed(event.token(), None);
        }
        self.housekeeping();
    }

    fn deliver(&mut self, pass: Pass) {
        for (token, end) in self.channels.hand_on(&mut self.node, pass, &mut self.metrics) {
            self.on_over(token, end);
        }
    }

    fn timeout(&mut self) -> Duration {
        if !self.node.shared().may_sleep(self.number) || !self.node.writes.is_empty() {
            return Duration::ZERO;
        }
        let at = self.node.shared().back_at(self.number, self.housekeeping_ms);
        Duration::from_millis(at.saturating_sub(clock::mono_ms()).clamp(0, HOUSEKEEPING_MS) as u64)
    }

    /// Messages come first, because they are older than the node's new effects.
    fn finish_turn(&mut self) {
        for token in self.channels.evict_slow_readers(self.number, &mut self.node) {
            self.on_closed(token, None);
        }
        for message in self.node.shared().take_messages(self.number) {
            match message {
                ThreadMessage::Adopt(token, channel) => adopt(&self.poll, &mut self.channels, token, *channel),
                ThreadMessage::Send(token, frame) => self.channels.send(token, frame),
                ThreadMessage::Close(token, reason) => self.close(token, reason),
                ThreadMessage::Reserved(token) => self.channels.on_reserved(token),
                ThreadMessage::Resume(token) => self.channels.resume(token),
                ThreadMessage::Drop(token) => {
                    self.channels.remove(token);
                    self.node.shared().closed(token);
                }
                ThreadMessage::CloseListener(listener) => {
                    for token in self.channels.by(listener) {
                        self.on_closed(token, None);
                    }
                }
                ThreadMessage::Finish => {
                    self.channels.write(&mut self.metrics);
                    self.node.shared().unfinished -= 1;
                }
                ThreadMessage::Effect(_) | ThreadMessage::Closed(..) => {}
            }
        }
        if std::mem::take(&mut self.is_balance_due) {
            balance(self.number, &self.poll, &mut self.node, &mut self.channels, &mut self.load);
        }
        let now = clock::now();
        self.node.turn(now);
        while let Some(effect) = self.node.next_effect() {
            self.carry_out(effect, now);
        }
        if !Arc::ptr_eq(&self.config, self.node.config()) {
            self.config = self.node.config().clone();
            self.node.shared().wake(FIRST);
        }
        self.channels.resume_all(self.number, &mut self.node);
    }

    fn carry_out(&mut self, effect: Effect, now: Now) {
        let message = match effect {
            Effect::Respond { conn, frame, asked } => {
                if let Some(asked) = asked {
                    self.metrics.answered(asked, now.mono_ms);
                }
                return self.send(Token(conn.0 as usize), frame);
            }
            Effect::Send { link, frame } => {
                if let Some(token) = self.node.shared_ref().links.get(&link).copied() {
                    self.send(token, frame);
                }
                return;
            }
            Effect::Close { conn, reason } => {
                let token = Token(conn.0 as usize);
                match self.node.shared_ref().owner(token) == self.number {
                    true => return self.close(token, reason),
                    false => return self.node.shared().post(token, ThreadMessage::Close(token, reason)),
                }
            }
            Effect::Run { id, work: Work::Job(Job::Write(work)) } => return self.node.writes.push((id, work)),
            Effect::Fatal { message } => logging::end(&message),
            other => ThreadMessage::Effect(other),
        };
        self.node.shared().post_to(FIRST, message);
    }

    fn send(&mut self, token: Token, frame: broker::Frame) {
        match self.node.shared_ref().owner(token) == self.number {
            true => self.channels.send(token, frame),
            false => self.node.shared().post(token, ThreadMessage::Send(token, frame)),
        }
    }

    fn close(&mut self, token: Token, reason: String) {
        if let Some(Purpose::Conn { .. }) = self.channels.get(token).map(|channel| channel.purpose) {
            // Responses to earlier requests still go out if the socket takes them.
            self.channels.write_one(token, &mut self.metrics);
            self.on_closed(token, Some(reason));
        }
    }

    fn on_over(&mut self, token: Token, end: ReadEnd) {
        let complaint = match end {
            ReadEnd::Refused(error) => Some(error.to_string()),
            ReadEnd::Broken(error) => {
                tracing::debug!(%error, "a connection broke while reading");
                None
            }
            _ => None,
        };
        self.on_closed(token, complaint);
    }

    /// Cleans up a connection that either side has closed.
    fn on_closed(&mut self, token: Token, complaint: Option<String>) {
        let Some(channel) = self.channels.remove(token) else { return };
        let now = clock::now();
        match channel.purpose {
            Purpose::Conn { id, .. } => self.node.closed(id, now),
            Purpose::Link { id, .. } => {
                self.node.shared().links.remove(&id);
                self.node.link_down(id, false, now);
            }
        }
        self.node.shared().closed(token);
        self.node.shared().post_to(FIRST, ThreadMessage::Closed(channel.purpose, complaint));
    }

    fn housekeeping(&mut self) {
        let now_ms = clock::mono_ms();
        if now_ms < self.housekeeping_ms {
            return;
        }
        self.housekeeping_ms = now_ms + HOUSEKEEPING_MS;
        let idle_ms = self.node.config().connections_max_idle_ms;
        let slow = self.channels.evict_slow_senders(&mut self.node);
        for token in self.channels.idle(idle_ms, now_ms).into_iter().chain(slow) {
            self.on_closed(token, None);
        }
        let counted = std::mem::take(&mut self.metrics);
        self.node.shared().metrics.add(&counted, now_ms);
        self.is_balance_due = true;
    }
}

impl EventLoop for NetworkThread {
    fn step(&mut self) -> Option<ExitCode> {
        if let Some(pass) = self.channels.continue_turn(&mut self.node) {
            self.deliver(pass);
            return None;
        }
        self.finish_turn();
        let mut events = self.events.take().expect("the last step has returned them");
        self.handle_events(&mut events);
        self.events = Some(events);
        None
    }

    fn node(&mut self) -> &mut NodeLock {
        &mut self.node
    }
}
