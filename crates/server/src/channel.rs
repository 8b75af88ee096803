//! One socket of the loop: its frames in, its bytes out, and why it is not read just now.

use std::io::{self, ErrorKind, Read};
use std::net::IpAddr;

use broker::{ConnId, Inspection, LinkId, Node};
use mio::Token;
use mio::net::TcpStream;
use protocol::records::Scratch;
use tls::Session;

use crate::clock;
use crate::frame::{Budget, Delivery, FrameError, FrameReader, Limit, Room, frames};
use crate::logging;
use crate::metrics::Metrics;
use crate::output::{Output, Progress};

/// A peer that does not take its answers is not read on until it does.
const OUTPUT_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Opened by a client, a broker or a controller; with the token of the socket that took it.
    Conn { id: ConnId, listener: Token, peer: IpAddr },
    /// Opened by us.
    Link { id: LinkId, connected: bool },
}

/// Why reading stopped, and so when it goes on.
#[derive(Debug)]
pub enum ReadEnd {
    /// Nothing more is there; the socket's readiness will say.
    Drained,
    /// There may be more.
    More,
    /// The node or the output is full.
    Paused,
    /// The budget of receive memory is used up, see `Room::Exhausted`.
    Exhausted { missing: usize, growth: usize },
    /// The peer closed.
    Closed,
    /// The network or the peer broke it.
    Broken(io::Error),
    /// The peer sent what no frame can be.
    Refused(FrameError),
}

/// What is between the socket and the frames.
pub enum Encryption {
    None,
    /// TLS is being agreed on; a worker has the session, if it is not here.
    Handshaking {
        session: Option<Box<Session>>,
        /// The client's time ends then; while a worker has the session, what is left of that time.
        until_ms: i64,
    },
    Session(Box<Session>),
}

impl Encryption {
    pub fn handshaking(session: Session, until_ms: i64) -> Encryption {
        Encryption::Handshaking { session: Some(Box::new(session)), until_ms }
    }

    pub fn has_output(&self) -> bool {
        matches!(self, Encryption::Session(session) if session.has_output())
    }
}

pub struct Channel {
    pub stream: TcpStream,
    pub encryption: Encryption,
    pub purpose: Purpose,
    pub reader: FrameReader,
    pub output: Output,
    /// Readiness is told once (edge-triggered); this remembers it.
    pub readable: bool,
    /// Its thread will look at it.
    pub is_queued: bool,
    /// The peer will send no more: read until the end, however short the reads.
    pub hung_up: bool,
    pub write_blocked: bool,
    pub last_active_ms: i64,
    /// Last time its unfinished frame grew.
    pub last_read_ms: i64,
    /// A client that is let in: only for such a one records are looked at, which may mean to decompress them.
    pub is_authenticated: bool,
    /// What it made its thread do since the threads last looked, in bytes.
    pub work: u64,
}

impl Channel {
    pub fn new(stream: TcpStream, purpose: Purpose, frame_max: Limit, now_ms: i64) -> Channel {
        Channel {
            stream,
            encryption: Encryption::None,
            purpose,
            reader: FrameReader::new(frame_max),
            output: Output::default(),
            readable: false,
            is_queued: false,
            hung_up: false,
            write_blocked: false,
            last_active_ms: now_ms,
            last_read_ms: now_ms,
            is_authenticated: false,
            work: 0,
        }
    }

    /// The node wants no more of it now, or it does not take its answers.
    pub fn is_held_back(&self, node: &Node) -> bool {
        match self.purpose {
            Purpose::Conn { id, .. } => self.output.bytes() >= OUTPUT_BYTES_MAX || !node.may_read(id),
            Purpose::Link { .. } => false,
        }
    }

    /// Writes what the socket takes; see `Output::write`.
    pub fn write(&mut self, wire: &mut [u8]) -> io::Result<(usize, Progress)> {
        match &mut self.encryption {
            Encryption::Session(session) => self.output.write_encrypted(&mut self.stream, session, wire),
            _ => self.output.write(&self.stream),
        }
    }

    /// Reads once from the socket, without the node.
    pub fn receive(&mut self, at: &mut Intake<'_>) -> Result<Received, ReadEnd> {
        if self.reader.has_frame() {
            // The node has to take it first.
            return Ok(Received::default());
        }
        loop {
            let (room, is_shared) = match self.reader.make_room(at.budget, at.over_budget) {
                Room::Shared => (&mut at.scratch[..], true),
                Room::Own => (self.reader.spare(), false),
                Room::Exhausted { missing, growth } => return Err(ReadEnd::Exhausted { missing, growth }),
            };
            let wanted = room.len();
            let read = match &mut self.encryption {
                Encryption::Session(session) => session.read(&mut self.stream, at.wire, room),
                _ => self.stream.read(room),
            };
            let len = match read {
                Ok(0) => return Err(ReadEnd::Closed),
                Ok(n) => n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(ReadEnd::Drained),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(ReadEnd::Broken(error)),
            };
            self.last_active_ms = at.now_ms;
            self.last_read_ms = at.now_ms;
            if !is_shared {
                self.reader.advance(len);
            }
            // A short read means that the socket is empty (epoll(7)), unless its end was announced already.
            let is_empty = match &self.encryption {
                Encryption::Session(session) => session.is_drained(),
                _ => len < wanted,
            };
            let bytes = if is_shared { &at.scratch[..len] } else { self.reader.own() };
            let inspections = match at.records.as_deref_mut().filter(|_| self.is_authenticated) {
                Some(records) => frames(bytes).map(|frame| Inspection::of(frame, records)).collect(),
                None => Vec::new(),
            };
            return Ok(Received { len, is_shared, is_last: is_empty && !self.hung_up, inspections });
        }
    }

    /// Gives the node each whole frame where it lies: in `bytes`, if they were read into the thread's buffer.
    pub fn hand_on(&mut self, received: Received, bytes: &mut [u8], at: &mut HandOn<'_>) -> ReadEnd {
        let purpose = self.purpose;
        if let Purpose::Conn { id, .. } = purpose {
            let (most, key) = at.node.frame_bytes_max(id);
            self.reader.set_limit(Limit(most.max(0) as usize, key));
            self.is_authenticated = at.node.is_authenticated(id);
        }
        let is_held_back = self.is_held_back(at.node);
        let mut inspections = received.inspections.into_iter();
        let mut take = |frame: &mut [u8]| match is_held_back {
            true => Delivery::Retry,
            false => {
                at.frames += 1;
                hand_on(purpose, (frame, inspections.next().unwrap_or_default()), at.node, at.metrics)
            }
        };
        let taken = match received.is_shared {
            true => self.reader.feed(bytes, at.budget, &mut take),
            false => self.reader.pump(at.budget, &mut take),
        };
        match taken {
            Err(error) => ReadEnd::Refused(error),
            Ok(()) if self.is_held_back(at.node) => ReadEnd::Paused,
            // What was kept may hold whole frames, if the node wanted no more of them.
            Ok(()) if received.is_last && !self.reader.has_frame() => ReadEnd::Drained,
            Ok(()) => ReadEnd::More,
        }
    }
}

impl Drop for Channel {
    /// OpenSSL and Java report a TLS connection that ends without close_notify as an error.
    fn drop(&mut self) {
        if let Encryption::Session(session) = &mut self.encryption {
            session.close(&mut self.stream);
        }
    }
}

/// What one read has brought.
#[derive(Debug, Default)]
pub struct Received {
    pub len: usize,
    /// Into the thread's buffer, not the connection's own.
    pub is_shared: bool,
    /// The socket has no more for now.
    is_last: bool,
    /// Of each whole frame, if there was somebody to look.
    inspections: Vec<Inspection>,
}

/// What reading needs of the thread.
pub struct Intake<'a> {
    /// What is left of it.
    pub scratch: &'a mut [u8],
    pub wire: &'a mut [u8],
    pub budget: &'a mut Budget,
    pub now_ms: i64,
    pub over_budget: bool,
    /// For records, if they are to be looked at before the node has them.
    pub records: Option<&'a mut Scratch>,
}

/// What handing on needs.
pub struct HandOn<'a> {
    pub node: &'a mut Node,
    pub budget: &'a mut Budget,
    pub metrics: &'a mut Metrics,
    /// Handed on so far.
    pub frames: usize,
}

fn hand_on(
    purpose: Purpose,
    (frame, inspection): (&mut [u8], Inspection),
    node: &mut Node,
    metrics: &mut Metrics,
) -> Delivery {
    let now = clock::now();
    match purpose {
        Purpose::Conn { id, peer, .. } => {
            let before = std::time::Instant::now();
            if !node.inspected_frame(id, frame, inspection, now) {
                return Delivery::Retry;
            }
            let took = before.elapsed();
            metrics.count_request(frame, took, now.mono_ms);
            logging::log_request(peer, frame);
            if node.wants_request_times() {
                node.request_took(id, took.as_nanos() as u64, now);
            }
            if node.may_read(id) { Delivery::Continue } else { Delivery::Pause }
        }
        Purpose::Link { id, .. } => {
            node.link_frame(id, frame, now);
            Delivery::Continue
        }
    }
}

/// Whether a connection attempt has ended, and how.
pub fn connect_result(stream: &TcpStream) -> Option<io::Result<()>> {
    match stream.take_error() {
        Ok(Some(error)) | Err(error) => return Some(Err(error)),
        Ok(None) => {}
    }
    match stream.peer_addr() {
        Ok(_) => Some(Ok(())),
        Err(error) if error.kind() == ErrorKind::NotConnected => None,
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => None,
        Err(error) => Some(Err(error)),
    }
}
