//! One socket of the event loop: its incoming frames, its outgoing bytes, and the reasons to stop reading it.

use std::io::{self, ErrorKind, Read};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{Attempt, Charge, ClientKey, ConnId, ConnectionRights, Inspection, LinkId, Memory, Node};
use mio::Token;
use mio::net::TcpStream;
use protocol::api::ApiKey;
use protocol::records::Scratch;
use protocol::time::Now;
use storage::Payload;
use tls::Session;

use crate::channels::{Lane, ReadyQueue};
use crate::client_sockets::Registration;
use crate::clock;
use crate::frame::{Budget, Delivery, FrameError, FrameReader, GROWTH_BYTES_MIN, Limit, Room, frames};
use crate::handshakes::HandshakeInput;
use crate::logging;
use crate::metrics::Metrics;
use crate::node_lock::NodeLock;
use crate::output::{Output, Progress, Staging};

/// Above this much unsent output, the node stops reading from the peer until the peer reads its responses.
const OUTPUT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Other connections get their turn once the frames of one read have taken this long.
const READ_TIME: Duration = Duration::from_millis(2);
/// A TLS read before the login takes this much, so that it is short whatever its records are.
const LOGIN_READ_BYTES: usize = 1 << 10;
/// See [`TurnClock`].
const TURN_MS_MAX: i64 = 10;
/// A connection that outlasts its peer's close by this many checks, which are half a second apart, is abandoned.
const ABANDONED_CHECKS: u8 = 2;
/// A request that an abandoned connection skips counts like a small one that the node handles.
const SKIP_TIME: Duration = Duration::from_micros(5);
/// A frame with a reservation makes progress each time that it gets this fraction of its length.
const PROGRESS_STEPS: usize = 16;
/// The work on the compressed batches of one read, in decompressed bytes. The node deals with the rest.
const INSPECTED_BYTES_MAX: usize = 12 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// A client, broker or controller opened the connection. `listener` is the socket that accepted it.
    Conn { id: ConnId, listener: Token, peer: IpAddr },
    /// This node opened the connection.
    Link { id: LinkId, connected: bool },
}

/// The reason why reading stopped, which decides when it resumes.
#[derive(Debug)]
pub enum ReadEnd {
    /// The socket is empty. Reading resumes at its next readiness event.
    Drained,
    /// The socket may have more bytes.
    More,
    /// The node or the output is full.
    Paused,
    /// The frame needs a reservation of memory.
    Exhausted,
    /// The peer closed.
    Closed,
    /// The network or the peer broke the connection.
    Broken(io::Error),
    /// The peer sent bytes that are not a valid frame.
    Refused(FrameError),
}

/// The state of a frame's claim in [`crate::reservations`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reservation {
    None,
    /// The frame has waited during this many checks for slow senders.
    Waiting {
        checks: u8,
    },
    /// The frame had `bytes` when it last made progress, which was `checks` checks for slow senders ago.
    Granted {
        bytes: usize,
        checks: u8,
    },
}

/// The TLS layer between the socket and the frames.
pub enum Encryption {
    None,
    /// The TLS handshake is in progress. `session` is `None` while a worker has it.
    Handshaking {
        session: Option<Box<Session>>,
        /// The handshake's deadline, or the remaining time while a worker has the session.
        until_ms: i64,
        input: Box<HandshakeInput>,
    },
    Session(Box<Session>),
}

impl Encryption {
    pub fn handshaking(session: Option<Session>, until_ms: i64) -> Encryption {
        Encryption::Handshaking { session: session.map(Box::new), until_ms, input: Box::default() }
    }

    pub fn has_output(&self) -> bool {
        matches!(self, Encryption::Session(session) if session.has_output())
    }
}

pub struct Channel {
    pub registration: Option<Registration>,
    pub stream: TcpStream,
    pub encryption: Encryption,
    pub purpose: Purpose,
    pub reader: FrameReader,
    pub output: Output,
    /// The part of the output's memory that counts against `client`.
    pub charge: Charge,
    /// Readiness is edge-triggered and reported only once, so this flag remembers it.
    pub readable: bool,
    /// The channel is in its thread's `ready` queue.
    pub is_queued: bool,
    /// The peer will send no more: read until the end, however short the reads.
    pub hung_up: bool,
    /// The number of checks since then, up to [`ABANDONED_CHECKS`].
    hung_up_checks: u8,
    pub write_blocked: bool,
    /// The channel is paused until its peer has read enough of the output.
    pub waits_for_reader: bool,
    pub last_active_ms: i64,
    pub last_written_ms: i64,
    /// The last write that found the socket full.
    pub blocked_ms: i64,
    pub reservation: Reservation,
    /// Only an authenticated client's records are inspected, and only an authorized client's are decompressed.
    pub is_authenticated: bool,
    may_decompress: bool,
    /// It carries replication or the quorum, and may use their reserve of memory.
    pub is_from_node: bool,
    pub client: ClientKey,
    /// The work that this channel has caused since the threads last compared their load, in bytes.
    pub work: u64,
}

impl Channel {
    pub fn new(stream: TcpStream, purpose: Purpose, frame_max: Limit, now_ms: i64) -> Channel {
        Channel {
            registration: None,
            stream,
            encryption: Encryption::None,
            reader: match purpose {
                Purpose::Link { .. } => FrameReader::of_responses(frame_max),
                Purpose::Conn { .. } => FrameReader::new(frame_max),
            },
            purpose,
            output: Output::default(),
            charge: Charge::default(),
            readable: false,
            is_queued: false,
            hung_up: false,
            hung_up_checks: 0,
            write_blocked: false,
            waits_for_reader: false,
            last_active_ms: now_ms,
            last_written_ms: now_ms,
            blocked_ms: now_ms,
            reservation: Reservation::None,
            is_authenticated: false,
            may_decompress: false,
            is_from_node: matches!(purpose, Purpose::Link { .. }),
            client: ClientKey::default(),
            work: 0,
        }
    }

    /// The client whose long reads count against this connection. A node's connection has none.
    pub fn lane_client(&self) -> Option<ClientKey> {
        (!self.is_from_node).then_some(self.client)
    }

    /// Whether the node wants no more requests from the peer now, or the peer is not reading its responses.
    pub fn is_held_back(&self, node: &Node) -> bool {
        match self.purpose {
            Purpose::Conn { id, .. } => self.is_output_full() || !node.may_read(id),
            Purpose::Link { .. } => false,
        }
    }

    #[inline]
    pub fn count_output(&mut self, memory: &Arc<Memory>) {
        let bytes = if self.is_from_node { 0 } else { self.output.memory() };
        if bytes != self.charge.bytes() {
            self.charge.set(memory, self.client, bytes);
        }
    }

    pub fn is_output_full(&self) -> bool {
        self.output.bytes() >= OUTPUT_BYTES_MAX
    }

    /// Returns the number of successive checks at which a frame with a reservation has made no progress.
    pub fn check_progress(&mut self, is_excused: bool) -> u8 {
        let Reservation::Granted { bytes, checks } = &mut self.reservation else { return 0 };
        if is_excused || self.reader.kept() >= *bytes + self.reader.announced() / PROGRESS_STEPS {
            (*bytes, *checks) = (self.reader.kept(), 0);
        } else {
            *checks = checks.saturating_add(1);
        }
        *checks
    }

    /// Returns the number of checks at which a client's frame has waited for its reservation.
    pub fn check_wait(&mut self) -> u8 {
        let Reservation::Waiting { checks } = &mut self.reservation else { return 0 };
        *checks = checks.saturating_add(u8::from(!self.is_from_node));
        *checks
    }

    /// Returns true at the check that finds the connection abandoned.
    pub fn check_hang_up(&mut self) -> bool {
        if !self.hung_up || self.is_abandoned() {
            return false;
        }
        self.hung_up_checks += 1;
        self.is_abandoned()
    }

    /// The peer has closed the connection, but requests that wait keep this side from reading to its end. The channel then skips
    /// its requests, apart from those of [`Node::outlives_client`].
    ///
    /// DIFFERS: Kafka keeps a connection that its client has closed until the waiting request ends or `connections.max.idle.ms`
    /// passes. Zwirn skips most of its unread requests after a second, and closes it.
    fn is_abandoned(&self) -> bool {
        self.hung_up_checks == ABANDONED_CHECKS
    }

    /// Whether the connection has to wait while the node holds it back.
    fn has_to_wait(&self) -> bool {
        !self.is_abandoned() || frames(self.reader.own()).next().is_some_and(Node::outlives_client)
    }

    /// Writes as much as the socket accepts; see `Output::write`.
    pub fn write(&mut self, staging: &mut Staging<'_>, share: usize) -> io::Result<(usize, Progress)> {
        match &mut self.encryption {
            Encryption::Session(session) => self.output.write_encrypted(&mut self.stream, session, staging, share),
            _ => self.output.write(&self.stream, staging, share),
        }
    }

    /// Reads once from the socket, without the node lock. It adds the time for decryption and inspections to `took`.
    pub fn receive(&mut self, at: &mut Intake<'_>, took: &mut Duration) -> Result<Received, ReadEnd> {
        if self.reader.has_frame() {
            // The node has to take the buffered frame first.
            return Ok(Received::default());
        }
        loop {
            let has_reservation = self.reservation != Reservation::None;
            let (room, is_shared) = match self.reader.make_room(at.budget, has_reservation) {
                Room::Shared if !at.budget.has_room(0) => (&mut at.scratch[..GROWTH_BYTES_MIN], true),
                Room::Shared => (&mut at.scratch[..], true),
                Room::Own => (self.reader.spare(), false),
                Room::Exhausted => return Err(ReadEnd::Exhausted),
            };
            let wanted = room.len();
            let read = match &mut self.encryption {
                // Key updates and tiny records cost a hundred times as much as their bytes suggest.
                Encryption::Session(session) => {
                    let bytes_max =
                        if self.is_authenticated || self.is_from_node { usize::MAX } else { LOGIN_READ_BYTES };
                    timed(took, || session.read_once(&mut self.stream, at.wire, room, bytes_max))
                }
                _ => self.stream.read(room).map(Some),
            };
            let len = match read {
                Ok(None) => return Err(ReadEnd::More),
                Ok(Some(0)) => return Err(ReadEnd::Closed),
                Ok(Some(n)) => n,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(ReadEnd::Drained),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(ReadEnd::Broken(error)),
            };
            self.last_active_ms = at.now_ms;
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
                Some(records) => {
                    records.set_allowance(if self.may_decompress { INSPECTED_BYTES_MAX } else { 0 });
                    timed(took, || frames(bytes).map(|frame| Inspection::of(frame, records)).collect())
                }
                None => Vec::new(),
            };
            return Ok(Received { len, is_shared, is_last: is_empty && !self.hung_up, inspections });
        }
    }

    /// Passes each whole frame to the node in place. `scratch` is the thread's buffer, and the part that the read used.
    pub fn hand_on(
        &mut self,
        received: Received,
        scratch: (&mut Arc<Vec<u8>>, Range<usize>),
        at: &mut HandOn<'_>,
    ) -> ReadEnd {
        let purpose = self.purpose;
        if let Purpose::Conn { id, .. } = purpose {
            let (most, key) = at.node.frame_bytes_max(id);
            self.reader.set_limit(Limit(most.max(0) as usize, key));
            ConnectionRights {
                is_authenticated: self.is_authenticated,
                may_decompress: self.may_decompress,
                is_from_node: self.is_from_node,
                client: self.client,
            } = at.node.rights_of(id);
        }
        // An earlier read of this pass may have sent the client to the slow lane.
        let is_out_of_turn = at.lane == Lane::Ordinary && self.lane_client().is_some_and(|it| at.ready.is_slow(it));
        let is_held_back = is_out_of_turn || self.is_held_back(at.node);
        let (mut inspections, is_abandoned) = (received.inspections.into_iter(), self.is_abandoned());
        let mut take = |frame: Payload<'_>| match is_held_back {
            _ if is_abandoned && !is_out_of_turn && !Node::outlives_client(&frame) => {
                inspections.next();
                at.took += SKIP_TIME;
                Delivery::Taken { is_secret: true, wants_more: at.took < READ_TIME }
            }
            true => Delivery::Retry,
            false => {
                at.frames += 1;
                let inspection = inspections.next().unwrap_or_default();
                hand_on(purpose, (frame, inspection), (at.node, at.metrics), (&mut at.took, at.turn))
            }
        };
        let taken = match received.is_shared {
            true => self.reader.feed(scratch, at.budget, &mut take),
            false => self.reader.pump(at.budget, &mut take),
        };
        match taken {
            Err(error) => ReadEnd::Refused(error),
            Ok(()) if self.is_held_back(at.node) && self.has_to_wait() => ReadEnd::Paused,
            // The buffer may still hold whole frames that the node did not accept.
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

fn timed<T>(total: &mut Duration, work: impl FnOnce() -> T) -> T {
    let before = Instant::now();
    let result = work();
    *total += before.elapsed();
    result
}

/// The result of one read.
#[derive(Debug, Default)]
pub struct Received {
    pub len: usize,
    /// The bytes are in the thread's buffer, not in the connection's own.
    pub is_shared: bool,
    /// The socket has no more for now.
    is_last: bool,
    /// One inspection per whole frame, or none if the read did not inspect records.
    inspections: Vec<Inspection>,
}

/// The thread's resources that a read uses.
pub struct Intake<'a> {
    /// The unused part of the thread's buffer.
    pub scratch: &'a mut [u8],
    pub wire: &'a mut [u8],
    pub budget: &'a mut Budget,
    pub now_ms: i64,
    /// Scratch space for records, if they are inspected before the node gets them.
    pub records: Option<&'a mut Scratch>,
}

/// The state that `Channel::hand_on` uses.
pub struct HandOn<'a> {
    pub node: &'a mut NodeLock,
    pub budget: &'a mut Budget,
    pub metrics: &'a mut Metrics,
    pub ready: &'a ReadyQueue,
    pub lane: Lane,
    /// The number of frames passed to the node so far.
    pub frames: usize,
    /// The time that the node has taken for the requests among them.
    pub took: Duration,
    pub turn: &'a mut TurnClock,
}

/// Ends a turn by the time that has passed, because each request can wait for another thread's pause.
#[derive(Default)]
pub struct TurnClock {
    first_request_ms: Option<i64>,
    pub is_over: bool,
}

impl TurnClock {
    fn on_request(&mut self, now: Now) {
        self.is_over = now.mono_ms - *self.first_request_ms.get_or_insert(now.mono_ms) >= TURN_MS_MAX;
    }
}

fn hand_on(
    purpose: Purpose,
    (frame, inspection): (Payload<'_>, Inspection),
    (node, metrics): (&mut NodeLock, &mut Metrics),
    (total, turn): (&mut Duration, &mut TurnClock),
) -> Delivery {
    let (id, peer) = match purpose {
        Purpose::Conn { id, peer, .. } => (id, peer),
        Purpose::Link { id, .. } => {
            if !(node.share() && node.step(|thread| thread.link_frame(id, frame, clock::now()))) {
                node.link_frame(id, frame, clock::now());
            }
            return Delivery::Taken { is_secret: false, wants_more: true };
        }
    };
    let Offer { is_taken, is_token, now, took } = offer(id, frame, inspection, node);
    *total += took;
    turn.on_request(now);
    if !is_taken {
        return Delivery::Retry;
    }
    let request = if is_token { &[] } else { frame.bytes() };
    metrics.count_request(request, took, now.mono_ms);
    logging::log_request(peer, request);
    let is_secret = is_token || frame.starts_with(&(ApiKey::SaslAuthenticate as i16).to_be_bytes());
    Delivery::Taken { is_secret, wants_more: *total < READ_TIME && !turn.is_over && node.may_read(id) }
}

struct Offer {
    is_taken: bool,
    /// The frame was a bare SASL message.
    is_token: bool,
    now: Now,
    /// The wait for a pause does not count.
    took: Duration,
}

/// Passes a request to the node, in a pause unless it is ordinary traffic.
#[inline]
fn offer(conn: ConnId, frame: Payload<'_>, mut inspection: Inspection, node: &mut NodeLock) -> Offer {
    if Node::is_traffic(&frame) && node.share() {
        let before = Instant::now();
        let now = clock::at(before);
        match node.step(|thread| (thread.frame(conn, frame, inspection, now), before.elapsed())) {
            (Attempt::NeedsPause(unused), _) => inspection = unused,
            (Attempt::Retry, took) => return Offer { is_taken: false, is_token: false, now, took },
            (Attempt::Taken, took) => {
                node.traffic_took(conn, took.as_nanos() as u64, now);
                return Offer { is_taken: true, is_token: false, now, took };
            }
        }
    }
    node.pause();
    let before = Instant::now();
    let (now, is_token) = (clock::at(before), node.expects_bare_token(conn));
    let is_taken = node.inspected_frame(conn, frame, inspection, now);
    let took = before.elapsed();
    if is_taken {
        node.request_took(conn, took.as_nanos() as u64, now);
    }
    Offer { is_taken, is_token, now, took }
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
