//! The endpoint's thread. It accepts every connection, and bounds their number and memory by closing others.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, TryRecvError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mio::net::{TcpListener, TcpStream, UnixStream};
use mio::{Events, Interest, Poll, Token, Waker};
use rustix::event::{PollFd, PollFlags, Timespec};
use tls::{Session, WIRE_BYTES};

use super::connection::{Connection, Step};
use super::occupancy::Occupancy;
use super::transport::Transport;
use super::{Handoff, HandoffSink, Http, HttpSettings, Message, Reply, Route};
use crate::address_queue::AddressQueue;
use crate::clock;
use crate::http_head::RequestHead;

const WAKER: Token = Token(0);
const LISTENERS: Token = Token(1);
const BOTH: Interest = Interest::READABLE.add(Interest::WRITABLE);
/// The open connections get a turn after this many new ones from a listener.
const ACCEPTS_MAX: usize = 64;
/// Unfinished handshakes and heads hold this much together. Beyond it, the largest one is closed.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// The endpoint keeps this many descriptors open, and gives them up for connections when the process has no others.
const SPARE_DESCRIPTORS: usize = 8;
/// While a client still receives a metrics page of at most this age, others get the same page. Slow readers therefore
/// hold few pages in memory.
const METRICS_SHARED_MS: i64 = 2_000;
/// A large page is shared for longer, so that the pages of slow readers grow by at most this many bytes in a millisecond.
const METRICS_BYTES_PER_MS: usize = 8 << 10;
/// Two ticks of the kernel's clock take at most this long.
const SILENCE_ERROR_MS: i64 = 20;
const TICK_MS: i64 = 500;

/// The endpoint's side of its channels to the node's loop.
pub struct NodeLink {
    pub ask: Sender<Route>,
    pub waker: Arc<Waker>,
    pub inbox: Receiver<Message>,
}

/// Invariant: `occupancy` and `buffered_bytes` describe exactly `connections`. Only `insert` and `take` change the three.
pub struct Endpoint {
    poll: Poll,
    listeners: Vec<TcpListener>,
    /// The time at which to accept again. It is `None` while the backlogs are empty.
    accept_ms: Option<i64>,
    spares: Vec<OwnedFd>,
    connections: BTreeMap<Token, Connection>,
    connections_max: usize,
    occupancy: Occupancy,
    buffered_bytes: usize,
    /// The connections with an event during their handshake, oldest first. A step takes milliseconds, so one runs after each poll. Otherwise
    /// a probe would wait in the kernel's backlog for all earlier handshakes.
    handshakes: AddressQueue<Token, Token>,
    token_last: usize,
    /// The time from which the last accepted connection counts as idle.
    arrival_ms: i64,
    wire: Vec<u8>,
    settings: HttpSettings,
    handoffs: HandoffSink,
    node: NodeLink,
    /// The questions that the node's loop has not answered yet.
    asked: BTreeSet<Route>,
    /// The last metrics page of each audience, and the time until which scrapes share it.
    pages: BTreeMap<Route, (Weak<Reply>, i64)>,
}

impl Endpoint {
    pub fn new(
        http: Http,
        settings: HttpSettings,
        node: NodeLink,
        connections_max: usize,
    ) -> io::Result<(Endpoint, Waker)> {
        let (Http { mut listeners, handoffs }, poll) = (http, Poll::new()?);
        listeners
            .iter_mut()
            .try_for_each(|listener| poll.registry().register(listener, LISTENERS, Interest::READABLE))?;
        let waker = Waker::new(poll.registry(), WAKER)?;
        let endpoint = Endpoint {
            poll,
            listeners,
            accept_ms: None,
            spares: Vec::new(),
            connections: BTreeMap::new(),
            connections_max,
            occupancy: Occupancy::default(),
            buffered_bytes: 0,
            handshakes: AddressQueue::default(),
            token_last: LISTENERS.0,
            arrival_ms: i64::MIN,
            wire: vec![0; WIRE_BYTES],
            settings,
            handoffs,
            node,
            asked: BTreeSet::new(),
            pages: BTreeMap::new(),
        };
        Ok((endpoint, waker))
    }

    pub fn run(mut self) {
        // One poll reports every connection, so none is closed for a plain request that has arrived.
        let (mut events, mut tick_ms) = (Events::with_capacity(2 * self.connections_max + 16), 0);
        while self.take_messages() {
            if clock::mono_ms() >= tick_ms {
                tick_ms = clock::mono_ms() + TICK_MS;
                self.close_overdue();
            }
            if self.accept_ms.is_some_and(|at_ms| at_ms <= clock::mono_ms()) {
                self.accept_ms = (0..self.listeners.len()).filter_map(|at| self.accept(at)).min();
            }
            let spares = std::iter::from_fn(|| self.listeners[0].as_fd().try_clone_to_owned().ok());
            self.spares.extend(spares.take(SPARE_DESCRIPTORS - self.spares.len()));
            let wait_ms = self.accept_ms.unwrap_or(tick_ms).min(tick_ms) - clock::mono_ms();
            let wait_ms = if self.handshakes.is_empty() { wait_ms } else { 0 };
            // Only a signal makes this fail.
            let _ = self.poll.poll(&mut events, Some(Duration::from_millis(wait_ms.max(0) as u64)));
            for event in &events {
                match event.token() {
                    WAKER => {}
                    LISTENERS => self.accept_ms = Some(clock::mono_ms()),
                    token => self.on_event(token),
                }
            }
            self.handshakes.pop().into_iter().for_each(|token| self.advance(token));
        }
    }

    /// Returns false once the node has stopped.
    fn take_messages(&mut self) -> bool {
        loop {
            match self.node.inbox.try_recv() {
                Ok(Message::Settings(settings)) => self.settings = settings,
                Ok(Message::Reply(route, reply)) => self.on_reply(route, Arc::new(reply)),
                Err(error) => return error == TryRecvError::Empty,
            }
        }
    }

    /// A request that arrived after the question waits for the next reply, so that no probe sees an older state.
    /// Scrapes share the page instead, or slow readers would hold two pages for each overlap.
    fn on_reply(&mut self, route: Route, reply: Arc<Reply>) {
        self.asked.remove(&route);
        // The reply may free connections before their grace has ended.
        self.accept_ms = self.accept_ms.map(|_| clock::mono_ms());
        let is_page = matches!(route, Route::Metrics(_));
        if is_page {
            let shared_ms = METRICS_SHARED_MS.max((reply.body.len() / METRICS_BYTES_PER_MS) as i64);
            self.pages.insert(route, (Arc::downgrade(&reply), clock::mono_ms() + shared_ms));
        }
        let waiting = self.connections.iter_mut().filter_map(|(token, open)| Some((*token, open.mark_asked(route)?)));
        for (token, is_covered) in waiting.collect::<Vec<_>>() {
            if is_covered || is_page { self.answer(token, reply.clone()) } else { self.ask(route) }
        }
    }

    fn ask(&mut self, route: Route) {
        if self.asked.insert(route) && self.node.ask.send(route).is_ok() {
            let _ = self.node.waker.wake();
        }
    }

    fn answer(&mut self, token: Token, reply: Arc<Reply>) {
        if let Some(mut connection) = self.take(token) {
            connection.answer(reply);
            self.drive(token, connection);
        }
    }

    /// Returns the time at which to continue, or `None` if the listener's backlog is empty.
    fn accept(&mut self, at: usize) -> Option<i64> {
        for _ in 0..ACCEPTS_MAX {
            if self.connections.len() >= self.connections_max {
                // Room is made only for a connection that waits. Otherwise the last one could lose its place before its first step.
                if !has_backlog(&self.listeners[at]) {
                    return None;
                }
                if let Err(at_ms) = self.make_room() {
                    return Some(at_ms);
                }
            }
            match self.listeners[at].accept() {
                Ok((socket, peer)) => self.begin(socket, peer.ip().to_canonical()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                // Without a free descriptor, `accept` fails even if no connection waits.
                Err(_) if !has_backlog(&self.listeners[at]) => return None,
                Err(_) if self.spares.pop().is_some() => {}
                Err(_) => {
                    if let Err(at_ms) = self.make_room() {
                        return Some(at_ms);
                    }
                }
            }
        }
        Some(clock::mono_ms())
    }

    /// The error is the time at which a connection may be closed.
    fn make_room(&mut self) -> Result<(), i64> {
        self.occupancy.victim(clock::mono_ms()).map(|token| self.abort(token))
    }

    /// If a step fails, the connection closes.
    fn begin(&mut self, mut socket: TcpStream, peer: IpAddr) {
        let session = self.settings.tls.as_ref().and_then(|server| Session::server(server).ok());
        if session.is_none() && !self.settings.config.zwirn_http_tls_listener.is_empty() {
            return;
        }
        self.token_last += 1;
        let token = Token(self.token_last);
        if socket.set_nodelay(true).and_then(|()| self.poll.registry().register(&mut socket, token, BOTH)).is_ok() {
            let mut connection = Connection::new(Transport::new(socket, session), peer, clock::mono_ms());
            // The kernel measures silence in coarse ticks, which must not make a connection older than those before it.
            self.arrival_ms = self.arrival_ms.clamp(connection.progress_ms, connection.progress_ms + SILENCE_ERROR_MS);
            connection.progress_ms = self.arrival_ms;
            self.insert(token, connection);
            self.on_event(token);
        }
    }

    fn on_event(&mut self, token: Token) {
        match self.connections.get(&token).filter(|connection| connection.may_be_in_handshake()) {
            Some(connection) => self.handshakes.insert(connection.peer, token, token),
            None => self.advance(token),
        }
    }

    fn advance(&mut self, token: Token) {
        if let Some(connection) = self.take(token) {
            self.drive(token, connection);
        }
    }

    /// Advances a connection, and keeps it unless it has ended.
    fn drive(&mut self, token: Token, mut connection: Connection) {
        match connection.advance(&mut self.wire, &self.settings.config, clock::mono_ms()) {
            Step::Wait => self.insert(token, connection),
            Step::Close => {}
            Step::HandOff(head, body_start) => drop(self.hand_off(token, connection, head, body_start)),
            Step::Ask(route) => {
                let recent = self.pages.get(&route).filter(|(_, until_ms)| clock::mono_ms() < *until_ms);
                if let Some(page) = recent.and_then(|(page, _)| page.upgrade()) {
                    connection.answer(page);
                    return self.drive(token, connection);
                }
                if !self.asked.contains(&route) {
                    connection.mark_asked(route);
                    self.ask(route);
                }
                self.insert(token, connection);
            }
        }
        while self.buffered_bytes > BUFFERED_BYTES_MAX {
            let largest = self.connections.iter().max_by_key(|(_, open)| open.buffered_bytes());
            self.abort(*largest.expect("a connection holds the bytes").0);
        }
    }

    fn hand_off(
        &mut self,
        token: Token,
        mut connection: Connection,
        head: RequestHead,
        body_start: Vec<u8>,
    ) -> io::Result<()> {
        let (peer, is_encrypted) = (connection.peer, connection.transport.is_encrypted());
        let stream = if is_encrypted {
            let (mut ours, theirs) = UnixStream::pair()?;
            // The new socket's first event resumes the connection.
            self.poll.registry().register(&mut ours, token, BOTH)?;
            connection.relay(ours);
            self.insert(token, connection);
            OwnedFd::from(theirs).into()
        } else {
            self.poll.registry().deregister(connection.transport.socket())?;
            connection.transport.into_socket().into()
        };
        let (config, memory_bytes) =
            (self.settings.config.clone(), 2 * broker::MemoryBudget::of(&self.settings.config).buffer());
        (self.handoffs)(Handoff { stream, peer, is_encrypted, head, body_start, config, memory_bytes });
        Ok(())
    }

    fn close_overdue(&mut self) {
        let now_ms = clock::mono_ms();
        let overdue = self.connections.iter().filter(|(_, open)| open.is_overdue(now_ms)).map(|(token, _)| *token);
        overdue.collect::<Vec<_>>().into_iter().for_each(|token| self.abort(token));
    }

    /// Resets the connection, so that the kernel drops its unsent bytes too.
    fn abort(&mut self, token: Token) {
        if let Some(mut connection) = self.take(token) {
            let _ = socket2::SockRef::from(&*connection.transport.socket()).set_linger(Some(Duration::ZERO));
        }
    }

    fn insert(&mut self, token: Token, connection: Connection) {
        self.occupancy.insert(connection.group(), connection.progress_ms, token);
        self.buffered_bytes += connection.buffered_bytes();
        self.connections.insert(token, connection);
    }

    fn take(&mut self, token: Token) -> Option<Connection> {
        let connection = self.connections.remove(&token)?;
        self.occupancy.remove(connection.group(), connection.progress_ms, token);
        self.handshakes.remove(connection.peer, token);
        self.buffered_bytes -= connection.buffered_bytes();
        Some(connection)
    }
}

fn has_backlog(listener: &TcpListener) -> bool {
    rustix::event::poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}
