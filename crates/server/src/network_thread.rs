//! A thread that serves connections which another has given it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::Effect;
use metadata::config::NodeConfig;
use mio::{Events, Interest, Poll, Token, Waker};
use protocol::time::Now;

use crate::channel::{Purpose, ReadEnd};
use crate::channels::Channels;
use crate::clock;
use crate::logging;
use crate::metrics::{Idle, Metrics};
use crate::platform::{self, ThreadTimes};
use crate::reactor::receive_bytes_max;
use crate::shared::{FIRST, Letter, Seat};

const WAKER: Token = Token(0);
const EVENTS_MAX: usize = 1024;
const HOUSEKEEPING_MS: i64 = 500;

pub struct NetworkThread {
    number: usize,
    poll: Poll,
    seat: Seat,
    channels: Channels,
    metrics: Metrics,
    hours: Hours,
    housekeeping_ms: i64,
    is_balance_due: bool,
    /// As the first thread may know it.
    config: Arc<NodeConfig>,
}

/// How much of its time a thread works.
#[derive(Default)]
pub struct Hours {
    woke: Option<Instant>,
    idle: Idle,
    /// When it last asked, and what the system said then.
    asked: Option<(Instant, ThreadTimes)>,
}

/// What became of a thread's time since it last asked, in shares of it.
pub struct Day {
    /// Not while it waited for others to let the node go.
    pub worked: f64,
    pub queued: f64,
    /// Of about the last minute: there was nothing to do.
    pub idle: f64,
}

impl Hours {
    /// Around every wait.
    pub fn sleep<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        if let Some(woke) = self.woke {
            self.idle.passed(start - woke, false);
        }
        let done = wait();
        let woke = Instant::now();
        self.idle.passed(woke - start, true);
        self.woke = Some(woke);
        done
    }

    pub fn take(&mut self) -> Day {
        let (now, spent) = (Instant::now(), platform::thread_times());
        let (since, before) = self.asked.replace((now, spent)).unwrap_or((now, spent));
        let share = |spent: Duration| spent.as_secs_f64() / (now - since).as_secs_f64().max(1e-3);
        Day {
            worked: share(spent.running.saturating_sub(before.running)),
            queued: share(spent.queued.saturating_sub(before.queued)),
            idle: self.idle.0,
        }
    }
}

/// Gives connections to a thread that has less to do, which is begun if there is none yet. No letter may be waiting: what it
/// brings for a connection would be lost, or come too late.
pub fn balance(number: usize, poll: &Poll, seat: &mut Seat, channels: &mut Channels, hours: &mut Hours) {
    let mut works = channels.take_work();
    let day = hours.take();
    let work = works.iter().map(|(_, work)| work).sum();
    let Some(relief) = seat.shared().relief(number, work, &day) else { return };
    if relief.to == seat.seen().threads() {
        if let Err(error) = NetworkThread::start(seat) {
            return tracing::warn!(%error, "a further network thread cannot be started");
        }
    }
    works.sort_unstable_by_key(|(_, work)| std::cmp::Reverse(*work));
    let mut left = relief.work;
    for (token, work) in works {
        if work > left {
            continue;
        }
        let Some(mut channel) = channels.give(token) else { continue };
        // Without this the new thread would not hear of it.
        if let Err(error) = poll.registry().deregister(&mut channel.stream) {
            tracing::warn!(%error, "a connection cannot change its thread");
            channels.adopt(token, channel);
            return;
        }
        left -= work;
        seat.shared().relieved(number, relief.to, work);
        seat.shared().hand_over(token, channel, relief.to);
    }
}

/// Registers a connection that another thread has given away. A failure ends it like any other.
pub fn adopt(poll: &Poll, channels: &mut Channels, token: Token, mut channel: crate::channel::Channel) {
    let both = Interest::READABLE | Interest::WRITABLE;
    if let Err(error) = poll.registry().register(&mut channel.stream, token, both) {
        tracing::warn!(%error, "a connection cannot change its thread");
        let _ = channel.stream.shutdown(std::net::Shutdown::Both);
    }
    channels.adopt(token, channel);
}

impl NetworkThread {
    /// Its desk is there when this returns.
    fn start(seat: &mut Seat) -> std::io::Result<()> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let number = seat.seen().threads();
        let place = seat.place();
        let config = seat.config().clone();
        let work = move || {
            let thread = NetworkThread {
                number,
                poll,
                seat: Seat::at(place),
                channels: Channels::new(receive_bytes_max(&config)),
                metrics: Metrics::default(),
                hours: Hours::default(),
                housekeeping_ms: 0,
                is_balance_due: false,
                config,
            };
            thread.run()
        };
        std::thread::Builder::new().name(format!("network-{number}")).spawn(work)?;
        seat.shared().add_thread(waker);
        Ok(())
    }

    fn run(mut self) {
        self.channels.has_company = true;
        let mut events = Events::with_capacity(EVENTS_MAX);
        loop {
            self.finish_turn();
            let timeout = self.timeout();
            let NetworkThread { poll, seat, channels, metrics, hours, .. } = &mut self;
            let (broken, polled, pass) = seat.away(|| channels.wait((poll, &mut events), timeout, hours, metrics));
            if let Err(error) = polled
                && error.kind() != std::io::ErrorKind::Interrupted
            {
                tracing::error!(%error, "waiting for events failed");
            }
            self.seat.shared().woke(self.number);
            for token in broken {
                self.on_closed(token, None);
            }
            let over = self.channels.hand_on(&mut self.seat, pass, &mut self.metrics);
            for (token, end) in over {
                self.on_over(token, end);
            }
            for event in events.iter().filter(|event| event.is_error()) {
                self.on_closed(event.token(), None);
            }
            self.keep_house();
        }
    }

    fn timeout(&mut self) -> Duration {
        let held_back = self.channels.held_back();
        if !self.seat.shared().may_sleep(self.number, held_back) {
            return Duration::ZERO;
        }
        let at = self.seat.shared().back_at(self.number, self.housekeeping_ms);
        Duration::from_millis(at.saturating_sub(clock::now().mono_ms).clamp(0, HOUSEKEEPING_MS) as u64)
    }

    /// Letters first: what they bring is older than what the node says now.
    fn finish_turn(&mut self) {
        for letter in self.seat.shared().take_letters(self.number) {
            match letter {
                Letter::Adopt(token, channel) => adopt(&self.poll, &mut self.channels, token, *channel),
                Letter::Send(token, frame) => self.channels.send(token, frame),
                Letter::Close(token, reason) => self.close(token, reason),
                Letter::Drop(token) => {
                    self.channels.remove(token);
                    self.seat.shared().closed(token);
                }
                Letter::Leave(listener) => {
                    for token in self.channels.by(listener) {
                        self.on_closed(token, None);
                    }
                }
                Letter::Finish => {
                    self.channels.write(&mut self.metrics);
                    self.seat.shared().unfinished -= 1;
                }
                Letter::Effect(_) | Letter::Gone(..) => {}
            }
        }
        if std::mem::take(&mut self.is_balance_due) {
            balance(self.number, &self.poll, &mut self.seat, &mut self.channels, &mut self.hours);
        }
        let now = clock::now();
        self.seat.turn(now);
        loop {
            let effects = self.seat.take_effects();
            if effects.is_empty() {
                break;
            }
            effects.into_iter().for_each(|effect| self.carry_out(effect, now));
        }
        if !Arc::ptr_eq(&self.config, self.seat.config()) {
            self.config = self.seat.config().clone();
            self.seat.shared().wake(FIRST);
        }
        self.seat.shared().wake_resumed();
        self.channels.resume(&self.seat);
    }

    fn carry_out(&mut self, effect: Effect, now: Now) {
        let letter = match effect {
            Effect::Respond { conn, frame, asked } => {
                if let Some(asked) = asked {
                    self.metrics.answered(asked, now.mono_ms);
                }
                return self.send(Token(conn.0 as usize), frame);
            }
            Effect::Send { link, frame } => {
                if let Some(token) = self.seat.seen().links.get(&link).copied() {
                    self.send(token, frame);
                }
                return;
            }
            Effect::Close { conn, reason } => {
                let token = Token(conn.0 as usize);
                match self.seat.seen().owner(token) == self.number {
                    true => return self.close(token, reason),
                    false => return self.seat.shared().post(token, Letter::Close(token, reason)),
                }
            }
            Effect::Fatal { message } => logging::end(&message),
            other => Letter::Effect(other),
        };
        self.seat.shared().post_to(FIRST, letter);
    }

    fn send(&mut self, token: Token, frame: broker::Frame) {
        match self.seat.seen().owner(token) == self.number {
            true => self.channels.send(token, frame),
            false => self.seat.shared().post(token, Letter::Send(token, frame)),
        }
    }

    fn close(&mut self, token: Token, reason: String) {
        if let Some(Purpose::Conn { .. }) = self.channels.get(token).map(|channel| channel.purpose) {
            // Answers to what came before the cause still go out if the socket takes them.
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

    /// The other side is gone, or has to go.
    fn on_closed(&mut self, token: Token, complaint: Option<String>) {
        let Some(channel) = self.channels.remove(token) else { return };
        let now = clock::now();
        match channel.purpose {
            Purpose::Conn { id, .. } => self.seat.closed(id, now),
            Purpose::Link { id, .. } => {
                self.seat.shared().links.remove(&id);
                self.seat.link_down(id, false, now);
            }
        }
        self.seat.shared().closed(token);
        self.seat.shared().post_to(FIRST, Letter::Gone(channel.purpose, complaint));
    }

    fn keep_house(&mut self) {
        let now_ms = clock::now().mono_ms;
        if now_ms < self.housekeeping_ms {
            return;
        }
        self.housekeeping_ms = now_ms + HOUSEKEEPING_MS;
        let idle_ms = self.seat.config().connections_max_idle_ms;
        for token in self.channels.idle(idle_ms, now_ms).into_iter().chain(self.channels.stalled(now_ms)) {
            self.on_closed(token, None);
        }
        let counted = std::mem::take(&mut self.metrics);
        self.seat.shared().metrics.add(&counted, now_ms);
        self.is_balance_due = true;
    }
}
