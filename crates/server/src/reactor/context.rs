//! The context holds an event loop's sockets and its lock on the node. The methods here route the node's effects, close a
//! connection or move it, and keep the node and the other threads informed.

use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::time::{Duration, Instant};

use broker::{Effect, HostFault, Job, LinkId, Node, Work};
use mio::net::TcpStream;
use mio::{Interest, Poll, Token};
use storage::checkpoint::has_too_many_files;

use crate::channel::{Channel, Purpose, ReadEnd};
use crate::channels::{Channels, Pass};
use crate::metrics::Metrics;
use crate::node_lock::NodeLock;
use crate::shared::{ClosedChannel, FIRST, ThreadMessage};
use crate::{clock, platform};

/// The node gets this much time in each turn to drop what waits on clients' closed connections. A client can close thousands at once.
pub const CLOSE_TIME: Duration = Duration::from_millis(4);

pub struct Context {
    /// The number of this loop's thread.
    pub thread: usize,
    pub poll: Poll,
    pub node: NodeLock,
    pub channels: Channels,
    pub metrics: Metrics,
    /// The node got an event after its turn, so the loop must not sleep.
    pub needs_turn: bool,
    /// This list is empty between calls, and keeps its memory.
    effects: Vec<Effect>,
    /// The messages that this thread has taken and has yet to handle.
    inbox: VecDeque<ThreadMessage>,
    /// The clients' connections whose sockets are closed, and which the node still takes for open.
    closes: VecDeque<(Token, ClosedChannel)>,
    /// The part of [`CLOSE_TIME`] that this turn has used.
    pub close_time: Duration,
}

impl Context {
    pub fn new(thread: usize, poll: Poll, mut node: NodeLock) -> Context {
        let (channels, (metrics, effects, inbox, closes, close_time)) = (Channels::new(&mut node), Default::default());
        Context { thread, poll, node, channels, metrics, needs_turn: false, effects, inbox, closes, close_time }
    }

    pub fn register(&self, stream: &mut TcpStream, token: Token) -> io::Result<()> {
        self.poll.registry().register(stream, token, Interest::READABLE | Interest::WRITABLE)
    }

    /// Passes received frames to the node, and closes the connections that have ended.
    pub fn deliver(&mut self, pass: Pass) {
        for (token, end) in self.channels.hand_on(&mut self.node, pass, &mut self.metrics) {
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
    }

    /// Returns this thread's next message. When it has none, it first routes the node's effects, among them those that earlier
    /// messages have caused.
    pub fn next_message(&mut self) -> Option<ThreadMessage> {
        if self.inbox.is_empty() {
            self.route_effects(Node::swap_effects);
        }
        self.inbox.pop_front()
    }

    /// Effects are taken and posted under one lock, behind all older messages. Each connection therefore gets its own in order,
    /// whichever threads route them.
    pub fn route_effects(&mut self, take: impl FnOnce(&Node, &mut Vec<Effect>)) {
        let (node, mut shared) = self.node.with_shared();
        shared.take_messages(self.thread, &mut self.inbox);
        take(node, &mut self.effects);
        let now_ms = if self.effects.is_empty() { 0 } else { clock::mono_ms() };
        for effect in self.effects.drain(..) {
            if shared.has_failed {
                break;
            }
            shared.has_failed = matches!(effect, Effect::Fatal { .. });
            let (thread, message) = match effect {
                Effect::Respond { conn, frame, asked } => {
                    asked.into_iter().for_each(|asked| self.metrics.answered(asked, now_ms));
                    let token = Token(conn.0 as usize);
                    (shared.owner(token), ThreadMessage::Send { token, frame })
                }
                Effect::Send { link, frame } => {
                    let Some(&token) = shared.links.get(&link) else { continue };
                    (shared.owner(token), ThreadMessage::Send { token, frame })
                }
                Effect::Close { conn, reason } => {
                    self.metrics.refused += u64::from(reason == broker::OVER_LIMIT);
                    let token = Token(conn.0 as usize);
                    (shared.owner(token), ThreadMessage::Close(token, reason))
                }
                Effect::Run { work: Work::Job(Job::Write(_)), .. } | Effect::Fatal { .. } => {
                    (self.thread, ThreadMessage::Effect(effect))
                }
                effect => (FIRST, ThreadMessage::Effect(effect)),
            };
            match message {
                message if thread != self.thread => shared.post_to(thread, message),
                ThreadMessage::Send { token, frame } if self.inbox.is_empty() => self.channels.send(token, frame),
                message => self.inbox.push_back(message),
            }
        }
    }

    /// Closes a connection of this thread at the node's request.
    pub fn close(&mut self, token: Token, reason: String) {
        // Responses to earlier requests still go out if the socket takes them.
        self.channels.write_one(token, &mut self.metrics);
        self.on_closed(token, Some(reason));
    }

    /// Closes a link on whichever thread has it, without telling the node.
    pub fn drop_link(&mut self, link: LinkId) {
        let Some(token) = self.node.shared().links.remove(&link) else { return };
        match self.channels.get(token) {
            Some(_) => self.on_closed(token, None),
            // The link may also be in this thread's own mailbox.
            None => self.node.shared().post(token, ThreadMessage::Drop(token)),
        }
    }

    /// Closes connections of this thread without a log line.
    pub fn close_all(&mut self, tokens: impl IntoIterator<Item = Token>) {
        tokens.into_iter().for_each(|token| self.on_closed(token, None));
    }

    /// Cleans up a connection of this thread that either side has closed. The first thread logs the complaint.
    pub fn on_closed(&mut self, token: Token, complaint: Option<String>) {
        let Some(Channel { purpose, is_from_node, .. }) = self.channels.remove(token) else { return };
        let complaint = match purpose {
            // A failed login is logged even if the client does not wait for the refusal.
            Purpose::Conn { id, .. } => complaint.or_else(|| self.node.pending_close_reason(id)),
            Purpose::Link { .. } => complaint,
        };
        let closed = ClosedChannel { purpose, complaint };
        // The close of a node's connection can be the first sign of its death.
        if is_from_node {
            return self.report_close(token, closed);
        }
        self.closes.push_back((token, closed));
        self.report_closes();
    }

    pub fn has_unreported_closes(&self) -> bool {
        !self.closes.is_empty()
    }

    /// Begins a turn with the closes for which the last one had no time.
    pub fn begin_turn(&mut self) {
        self.close_time = Duration::ZERO;
        self.report_closes();
    }

    fn report_closes(&mut self) {
        while self.close_time < CLOSE_TIME
            && let Some((token, closed)) = self.closes.pop_front()
        {
            self.node.pause();
            let before = Instant::now();
            self.report_close(token, closed);
            self.close_time += before.elapsed();
        }
    }

    fn report_close(&mut self, token: Token, closed: ClosedChannel) {
        let purpose = closed.purpose;
        // The first thread and the node must learn of it together.
        self.node.pause();
        self.node.shared().on_closed(token, closed);
        match purpose {
            Purpose::Conn { id, .. } => self.node.closed(id, clock::now()),
            Purpose::Link { id, .. } => {
                // The node may already have given the link up.
                if self.node.shared().links.remove(&id).is_some() {
                    self.node.link_down(id, false, clock::now());
                }
            }
        }
        self.needs_turn = true;
    }

    /// Moves a connection to another thread, and returns false if it cannot move now.
    pub fn hand_over(&mut self, token: Token, to: usize) -> bool {
        assert!(self.inbox.is_empty(), "a message for a moved connection would be lost");
        let Some(mut channel) = self.channels.give(token) else { return false };
        // The new thread gets no events unless the socket leaves this poll first.
        if let Err(error) = self.poll.registry().deregister(&mut channel.stream) {
            tracing::warn!(%error, "the node cannot move a connection to another thread");
            self.channels.adopt(token, channel);
            return false;
        }
        self.node.shared().hand_over(token, channel, to);
        true
    }

    /// Registers a connection from another thread. If that fails, the connection closes like any broken one.
    pub fn adopt(&mut self, token: Token, mut channel: Channel) {
        if let Err(error) = self.register(&mut channel.stream, token) {
            tracing::warn!(%error, "the node cannot move a connection to another thread");
            let _ = channel.stream.shutdown(Shutdown::Both);
        }
        self.channels.adopt(token, channel);
    }

    /// Records a fault that only the server sees, for `zwirn why`.
    pub fn report(&mut self, fault: HostFault<'_>) {
        self.node.report(fault, clock::now());
        self.needs_turn = true;
    }

    pub fn report_if_out_of_descriptors(&mut self, error: &io::Error, action: &str) {
        if has_too_many_files(error) {
            self.report(HostFault::OutOfDescriptors { action, limit: platform::file_limit() });
        }
    }
}
