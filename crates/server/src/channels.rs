//! The open connections of one thread: which of them are ready to read or write, and why the others are paused.

mod backlog;
mod memory;
mod ready;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker::{Frame, Memory, Node, UNCOUNTED_RESPONSE_BYTES};
use mio::event::Event;
use mio::{Events, Poll, Token};
use protocol::records::Scratch;
use rustc_hash::{FxHashMap, FxHashSet};

use self::backlog::{OutputKind, WriteBacklog};
use self::memory::{ReaderScan, change_reservations};
use self::ready::LONG_READ;
pub use self::ready::{Lane, ReadyQueue};
use crate::channel::{Channel, Encryption, HandOn, Intake, Purpose, ReadEnd, Received, Reservation, TurnClock};
use crate::clock;
use crate::frame::Budget;
use crate::load_meter::LoadMeter;
use crate::metrics::Metrics;
use crate::node_lock::NodeLock;
use crate::output::{self, Progress, Staging};
use crate::reservations::FrameRoom;
use crate::shared::ThreadMessage;

const SCRATCH_BYTES: usize = 256 * 1024;
/// Queued writes keep the scratch buffers that hold their records. The thread runs them once this many are in use.
const SCRATCHES_MAX: usize = 4;
/// A further read in the same pass needs this much free space in the scratch buffer.
const ROOM_BYTES_MIN: usize = 64 * 1024;
/// A turn ends after reading this many bytes, so that responses get sent.
const TURN_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A turn also ends after this many frames and closes, because responses can be many times larger than tiny requests.
const TURN_FRAMES_MAX: usize = 1000;
/// It also ends once its requests have taken this long.
const TURN_TIME: Duration = Duration::from_millis(4);
/// The work that a system call counts as, in addition to the bytes that it moves.
const CALL_WORK: u64 = 8 * 1024;
/// A pass of writes postpones clients' output after this much work.
const PASS_WORK_MAX: u64 = TURN_FRAMES_MAX as u64 * CALL_WORK;
/// A quiet turn sends this much of the records that workers have loaded, which takes about as long as a produce request.
const SLICE_BYTES: u64 = 64 * 1024;

pub struct Channels {
    all: FxHashMap<Token, Channel>,
    /// The last pass has read into the first buffer.
    scratches: VecDeque<Arc<Vec<u8>>>,
    /// The bytes and frames of this turn, if it was interrupted to run writes.
    interrupted: Option<(usize, usize)>,
    /// Reads use this buffer for encrypted bytes, and writes for their [`Staging`].
    wire: Vec<u8>,
    budget: Budget,
    memory: Arc<Memory>,
    reader_scan: ReaderScan,
    /// Connections that the node or their own unsent output holds back.
    paused: FxHashSet<Token>,
    ready: ReadyQueue,
    /// Connections that have bytes to write.
    dirty: Vec<Token>,
    backlog: WriteBacklog,
    /// Connections that have loaded records to write. Their readers are behind anyway, so the other connections go first.
    catching_up: VecDeque<Token>,
    /// The work of all connections since the last slice.
    work: u64,
    /// Connections whose TLS handshake can continue.
    handshaking: Vec<Token>,
    /// The channels whose peers have closed them in this turn, each with whether it is broken too.
    hung_up: Vec<(Token, bool)>,
    /// Other threads share the node, so this thread does as much as it can where it delays no pause.
    pub has_company: bool,
    records: Scratch,
}

/// One read of each connection that was ready.
pub type Pass = Vec<ChannelRead>;

pub struct ChannelRead {
    token: Token,
    lane: Lane,
    /// The time for decryption and inspections, which a read without a result can take too.
    took: Duration,
    result: Result<(Received, Range<usize>), ReadEnd>,
}

impl Channels {
    pub fn new(node: &mut NodeLock) -> Channels {
        let (node, shared) = node.with_shared();
        Channels {
            all: FxHashMap::default(),
            scratches: VecDeque::new(),
            interrupted: None,
            wire: vec![0; SCRATCH_BYTES.max(Staging::BYTES)],
            budget: Budget::new(node.memory().clone(), FrameRoom::of(node).share / 2),
            memory: node.memory().clone(),
            reader_scan: ReaderScan::default(),
            paused: FxHashSet::default(),
            ready: ReadyQueue::default(),
            dirty: Vec::new(),
            backlog: WriteBacklog::new(node.config(), shared.threads()),
            catching_up: VecDeque::new(),
            work: 0,
            handshaking: Vec::new(),
            hung_up: Vec::new(),
            has_company: false,
            records: Scratch::default(),
        }
    }

    pub fn configure(&mut self, node: &Node, threads: usize) {
        self.backlog.configure(node.config(), threads);
        self.reader_scan = ReaderScan::default();
    }

    pub fn iter(&self) -> impl Iterator<Item = (Token, &Channel)> {
        self.all.iter().map(|(token, channel)| (*token, channel))
    }

    pub fn get(&self, token: Token) -> Option<&Channel> {
        self.all.get(&token)
    }

    pub fn get_mut(&mut self, token: Token) -> Option<&mut Channel> {
        self.all.get_mut(&token)
    }

    pub fn insert(&mut self, token: Token, channel: Channel) {
        self.all.insert(token, channel);
    }

    /// The memory that the unfinished frames of all threads hold.
    pub fn receive_bytes(&self) -> usize {
        self.budget.used()
    }

    /// Whether any connection has work that can be done right away.
    pub fn has_work(&self) -> bool {
        let has_output = !self.dirty.is_empty() || !self.backlog.is_empty() || !self.catching_up.is_empty();
        has_output || !self.ready.is_empty() || !self.handshaking.is_empty()
    }

    /// Records a socket's readiness. It ignores a link whose TCP connection is not established yet.
    pub fn on_event(&mut self, event: &Event) {
        let Some(channel) = self.all.get_mut(&event.token()) else { return };
        let is_tls_pending = matches!(channel.encryption, Encryption::Handshaking { .. });
        if matches!(channel.purpose, Purpose::Link { connected: false, .. }) && !is_tls_pending {
            return;
        }
        if event.is_read_closed() || event.is_error() {
            channel.hung_up = true;
            self.hung_up.push((event.token(), event.is_error()));
        }
        if event.is_writable() && channel.write_blocked {
            channel.write_blocked = false;
            self.dirty.push(event.token());
        }
        if event.is_readable() || event.is_read_closed() || event.is_error() {
            self.is_readable(event.token());
        }
    }

    pub fn is_readable(&mut self, token: Token) {
        if let Some(channel) = self.all.get_mut(&token) {
            channel.readable = true;
            queue(&mut self.ready, token, channel);
        }
    }

    pub fn is_dirty(&mut self, token: Token) {
        self.dirty.push(token);
    }

    pub fn take_handshaking(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.handshaking)
    }

    /// Removes the channel and all state about it.
    pub fn remove(&mut self, token: Token) -> Option<Channel> {
        let mut channel = self.all.remove(&token)?;
        channel.reader.discard(&mut self.budget);
        self.paused.remove(&token);
        Some(channel)
    }

    pub fn send(&mut self, token: Token, frame: Frame) {
        let Some(channel) = self.all.get_mut(&token) else { return };
        let was_empty = channel.output.is_empty();
        channel.output.push(frame);
        let is_large = channel.output.memory() > UNCOUNTED_RESPONSE_BYTES;
        if is_large {
            channel.count_output(&self.memory);
        }
        // A channel that had output is on a list, or its socket is full. The backlog has to learn that the output has grown.
        if was_empty || (is_large && !channel.write_blocked && !self.backlog.is_empty()) {
            self.dirty.push(token);
        }
    }

    /// Passes `pass` and further reads to the node, and releases the node lock while it reads. Returns the connections
    /// that have ended.
    pub fn hand_on(&mut self, node: &mut NodeLock, mut pass: Pass, metrics: &mut Metrics) -> Vec<(Token, ReadEnd)> {
        let (mut over, (mut bytes, mut frames)) = (Vec::new(), self.interrupted.take().unwrap_or_default());
        let (mut took, mut turn) = (Duration::ZERO, TurnClock::default());
        loop {
            for ChannelRead { token, lane, took: receiving, result } in pass {
                let Some(channel) = self.all.get_mut(&token) else { continue };
                took += receiving;
                let end = match result {
                    Err(end) if receiving.is_zero() => end,
                    Err(end) => {
                        self.ready.count(channel.lane_client(), lane, receiving, 0, clock::mono_ms);
                        end
                    }
                    Ok((received, place)) => {
                        bytes += received.len;
                        metrics.bytes_in += received.len as u64;
                        let work = received.len as u64 + CALL_WORK;
                        let (budget, ready, turn) = (&mut self.budget, &self.ready, &mut turn);
                        let mut at =
                            HandOn { node, budget, metrics, ready, lane, frames: 0, took: Duration::ZERO, turn };
                        let end = channel.hand_on(received, (&mut self.scratches[0], place), &mut at);
                        let handling = at.took;
                        (frames, took) = (frames + at.frames, took + handling);
                        self.ready.count(channel.lane_client(), lane, receiving + handling, work, clock::mono_ms);
                        if channel.reservation != Reservation::None && channel.reader.kept() == 0 {
                            channel.reservation = Reservation::None;
                            change_reservations(node, |shared| shared.release_frame(token));
                        }
                        end
                    }
                };
                if let Some(end) = self.on_read(token, end, node) {
                    over.push((token, end));
                    frames += 1;
                }
            }
            // Connections that are still ready wait for the next turn, unless this turn has done little work.
            let is_long = bytes >= TURN_BYTES_MAX || frames >= TURN_FRAMES_MAX || took >= TURN_TIME || turn.is_over;
            if self.ready.is_empty() || is_long {
                return over;
            }
            if self.scratches.iter().filter(|scratch| Arc::strong_count(scratch) > 1).count() == SCRATCHES_MAX {
                self.interrupted = Some((bytes, frames));
                return over;
            }
            pass = node.unlocked(|| self.receive());
        }
    }

    /// Reads on if [`Channels::hand_on`] has stopped only to have its writes run.
    pub fn continue_turn(&mut self, node: &mut NodeLock) -> Option<Pass> {
        self.interrupted.is_some().then(|| node.unlocked(|| self.receive()))
    }

    /// Moves a buffer that no write uses to the front.
    fn free_scratch(&mut self) {
        match self.scratches.iter().position(|scratch| Arc::strong_count(scratch) == 1) {
            Some(free) => self.scratches.swap(0, free),
            None => {
                self.scratches.truncate(SCRATCHES_MAX - 1);
                self.scratches.push_front(Arc::new(vec![0; SCRATCH_BYTES]));
            }
        }
    }

    /// Writes pending output, waits for events and reads new input, all without the node lock. Returns the
    /// connections that broke while writing.
    pub fn wait(
        &mut self,
        (poll, events): (&mut Poll, &mut Events),
        timeout: Duration,
        load: &mut LoadMeter,
        metrics: &mut Metrics,
    ) -> (Vec<Token>, io::Result<()>, Pass) {
        let broken = self.write(PASS_WORK_MAX, metrics);
        let timeout = if self.has_work() { Duration::ZERO } else { timeout };
        let polled = load.sleep(|| poll.poll(events, Some(timeout)));
        events.iter().for_each(|event| self.on_event(event));
        (broken, polled, self.receive())
    }

    /// Reads once from each ready connection while the buffer has space and no read is long, without the node lock. A thread that has the
    /// node to itself does one read per pass, so the bytes are still in the CPU cache when the node gets them.
    pub fn receive(&mut self) -> Pass {
        if self.ready.is_empty() {
            return Pass::new();
        }
        self.free_scratch();
        let Channels { all, scratches, wire, budget, paused, ready, handshaking, work, .. } = self;
        let scratch = Arc::get_mut(&mut scratches[0]).expect("no write uses it");
        let has_company = self.has_company;
        let mut records = has_company.then_some(&mut self.records);
        let now_ms = clock::mono_ms();
        let (mut pass, mut filled, mut total, mut is_long) = (Pass::new(), 0, Duration::ZERO, false);
        while (pass.is_empty() || has_company && !is_long && scratch.len() - filled >= ROOM_BYTES_MIN)
            && let Some((token, lane)) = ready.pop(|token| all.get(&token)?.lane_client(), now_ms)
        {
            let Some(channel) = all.get_mut(&token) else { continue };
            channel.is_queued = false;
            if !channel.readable
                || paused.contains(&token)
                || matches!(channel.reservation, Reservation::Waiting { .. })
            {
                continue;
            }
            if matches!(channel.encryption, Encryption::Handshaking { .. }) {
                handshaking.push(token);
                continue;
            }
            let (scratch, records) = (&mut scratch[filled..], records.as_deref_mut());
            let (mut at, mut took) = (Intake { scratch, wire, budget, now_ms, records }, Duration::ZERO);
            let result = channel.receive(&mut at, &mut took).map(|received| {
                channel.work += received.len as u64 + CALL_WORK;
                *work += received.len as u64 + CALL_WORK;
                let start = filled;
                filled += if received.is_shared { received.len } else { 0 };
                (received, start..filled)
            });
            total += took;
            is_long = lane == Lane::Slow || total >= LONG_READ;
            pass.push(ChannelRead { token, lane, took, result });
        }
        pass
    }

    /// Records why reading stopped, and returns the reason if the connection has ended.
    fn on_read(&mut self, token: Token, end: ReadEnd, node: &mut NodeLock) -> Option<ReadEnd> {
        let channel = self.all.get_mut(&token)?;
        if channel.encryption.has_output() {
            self.dirty.push(token);
        }
        match end {
            ReadEnd::Drained => channel.readable = false,
            ReadEnd::More => queue(&mut self.ready, token, channel),
            ReadEnd::Paused => {
                self.paused.insert(token);
                channel.waits_for_reader = channel.is_output_full();
                if let (Purpose::Conn { id, .. }, false) = (channel.purpose, channel.waits_for_reader) {
                    node.pause_reading(id);
                }
            }
            ReadEnd::Exhausted => self.reserve_frame(token, node),
            ReadEnd::Closed | ReadEnd::Broken(_) | ReadEnd::Refused(_) => return Some(end),
        }
        None
    }

    /// Writes as much of a stopping node's output as the sockets accept.
    pub fn write_all(&mut self, metrics: &mut Metrics) {
        self.write(u64::MAX, metrics);
    }

    /// Writes pending output without the node lock, and returns the broken connections. Clients' output that exceeds `work_max`
    /// waits for later passes, unless that would take too much memory.
    fn write(&mut self, work_max: u64, metrics: &mut Metrics) -> Vec<Token> {
        // A connection that uses up its share is listed again.
        let (count, mut wire) = (self.dirty.len(), std::mem::take(&mut self.wire));
        let (mut staging, mut broken) = (Staging::new(&mut wire), Vec::new());
        let (has_backlog, work_before) = (!self.backlog.is_empty(), self.work);
        for at in 0..count {
            let token = self.dirty[at];
            if (has_backlog || self.work - work_before >= work_max)
                && let Some(channel) = self.all.get(&token)
                && let Some(client) = channel.lane_client()
            {
                self.backlog.push(token, client, &channel.output);
            } else if !self.write_channel(token, None, &mut staging, metrics) {
                broken.push(token);
            }
        }
        self.dirty.drain(..count);
        if !self.backlog.is_empty() {
            for kind in [OutputKind::InMemory, OutputKind::InFiles] {
                let work_before = self.work;
                while (self.work - work_before < work_max / 2 || self.backlog.is_full(kind))
                    && let Some(token) = self.backlog.pop(kind)
                {
                    if !self.write_channel(token, None, &mut staging, metrics) {
                        broken.push(token);
                    }
                }
            }
        }
        // A busy turn sends as much as it has moved for others, so that readers that catch up get half of the thread.
        let mut left = std::mem::take(&mut self.work).clamp(SLICE_BYTES, output::TURN_BYTES_MAX as u64);
        while left > 0
            && let Some(token) = self.catching_up.pop_front()
        {
            if !self.write_channel(token, Some(left as usize), &mut staging, metrics) {
                broken.push(token);
            }
            left = left.saturating_sub(std::mem::take(&mut self.work));
        }
        self.wire = wire;
        broken
    }

    /// Writes what the socket of a closing connection still accepts.
    pub fn write_one(&mut self, token: Token, metrics: &mut Metrics) {
        let mut wire = std::mem::take(&mut self.wire);
        self.write_channel(token, Some(output::TURN_BYTES_MAX), &mut Staging::new(&mut wire), metrics);
        self.wire = wire;
    }

    /// Returns false if the connection broke. Loaded records are written only with a `slice`, and wait for one otherwise.
    fn write_channel(
        &mut self,
        token: Token,
        slice: Option<usize>,
        staging: &mut Staging<'_>,
        metrics: &mut Metrics,
    ) -> bool {
        let Some(channel) = self.all.get_mut(&token) else { return true };
        if matches!(channel.encryption, Encryption::Handshaking { .. }) {
            self.handshaking.push(token);
            return true;
        }
        if channel.write_blocked || matches!(channel.purpose, Purpose::Link { connected: false, .. }) {
            return true;
        }
        if slice.is_none() && channel.output.has_loaded_records() {
            if !self.catching_up.contains(&token) {
                self.catching_up.push_back(token);
            }
            return true;
        }
        let written = channel.write(staging, slice.unwrap_or(output::TURN_BYTES_MAX));
        channel.count_output(&self.memory);
        match written {
            Ok((n, progress)) => {
                metrics.bytes_out += n as u64;
                if n > 0 {
                    channel.last_active_ms = clock::mono_ms();
                    channel.last_written_ms = channel.last_active_ms;
                    channel.work += n as u64 + CALL_WORK;
                    self.work += n as u64 + CALL_WORK;
                }
                match progress {
                    Progress::Empty => {}
                    Progress::Blocked => (channel.write_blocked, channel.blocked_ms) = (true, clock::mono_ms()),
                    // Other connections get their turn first.
                    Progress::More => self.dirty.push(token),
                }
                if channel.waits_for_reader && !channel.is_output_full() {
                    channel.waits_for_reader = false;
                    self.resume(token);
                }
                true
            }
            Err(error) => {
                tracing::debug!(%error, "a connection broke while writing");
                false
            }
        }
    }

    /// Resumes the connections that the node reports, on whichever thread they are. This is the thread `thread`.
    #[inline]
    pub fn resume_all(&mut self, thread: usize, node: &mut NodeLock) {
        let Some(resumed) = node.take_resumed() else { return };
        let mut shared = node.shared();
        for token in resumed.into_iter().map(|conn| Token(conn.0 as usize)) {
            match shared.owner(token) == thread {
                true => self.resume(token),
                false => shared.post(token, ThreadMessage::Resume(token)),
            }
        }
    }

    /// Queues a paused connection. If it still cannot be read, the attempt pauses it again.
    pub fn resume(&mut self, token: Token) {
        if self.paused.remove(&token)
            && let Some(channel) = self.all.get_mut(&token)
        {
            queue(&mut self.ready, token, channel);
        }
    }

    /// Tells the node of the connections that their peers have closed and that are not read to their end. Returns the broken ones.
    #[inline]
    pub fn report_hang_ups(&mut self, node: &mut NodeLock) -> Vec<Token> {
        let mut broken = Vec::new();
        while let Some((token, is_broken)) = self.hung_up.pop() {
            match self.all.get(&token).map(|channel| channel.purpose) {
                Some(_) if is_broken => broken.push(token),
                Some(Purpose::Conn { id, .. }) => node.hung_up(id),
                _ => {}
            }
        }
        broken
    }

    /// Reads on to the end of the connections that were held back since their peers closed them.
    pub fn drain_abandoned(&mut self, node: &mut NodeLock) {
        for (token, channel) in &mut self.all {
            if let Purpose::Conn { id, .. } = channel.purpose
                && channel.check_hang_up()
            {
                node.withdraw_request(id);
                self.paused.remove(token);
                queue(&mut self.ready, *token, channel);
            }
        }
    }

    /// Returns the client connections that have been idle for too long.
    pub fn idle(&self, limit_ms: i64, now_ms: i64) -> Vec<Token> {
        let is_idle = |channel: &Channel| {
            matches!(channel.purpose, Purpose::Conn { .. })
                && limit_ms >= 0
                && now_ms - channel.last_active_ms > limit_ms
        };
        self.all.iter().filter(|(_, channel)| is_idle(channel)).map(|(token, _)| *token).collect()
    }

    /// Returns the connections that `listener` accepted.
    pub fn by(&self, listener: Token) -> Vec<Token> {
        let is_by = |c: &Channel| matches!(c.purpose, Purpose::Conn { listener: by, .. } if by == listener);
        self.all.iter().filter(|(_, channel)| is_by(channel)).map(|(token, _)| *token).collect()
    }

    /// Returns and resets the work that each connection has caused.
    pub fn take_work(&mut self) -> Vec<(Token, u64)> {
        self.all.iter_mut().map(|(token, channel)| (*token, std::mem::take(&mut channel.work))).collect()
    }

    /// Removes a channel for another thread, unless it is connecting, in a handshake, or about to get a message for its
    /// reservation.
    pub fn give(&mut self, token: Token) -> Option<Channel> {
        let channel = self.all.get(&token)?;
        let is_settled = !matches!(channel.encryption, Encryption::Handshaking { .. })
            && !matches!(channel.purpose, Purpose::Link { connected: false, .. })
            && !matches!(channel.reservation, Reservation::Waiting { .. });
        let channel = if is_settled { self.all.remove(&token)? } else { return None };
        self.paused.remove(&token);
        Some(channel)
    }

    /// Takes a channel from another thread. It goes on both lists, which is harmless if it has nothing to do.
    pub fn adopt(&mut self, token: Token, mut channel: Channel) {
        (channel.is_queued, channel.write_blocked) = (false, false);
        self.all.insert(token, channel);
        self.is_readable(token);
        self.dirty.push(token);
    }
}

/// Queues a channel at most once, because two reads of it in one pass could not be told apart.
fn queue(ready: &mut ReadyQueue, token: Token, channel: &mut Channel) {
    if !std::mem::replace(&mut channel.is_queued, true) {
        ready.push(token);
    }
}
