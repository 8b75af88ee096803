//! The TLS state of one connection. It turns bytes from the network into plaintext, and plaintext into bytes to send.
//!
//! Records are decrypted in place. A session's own memory is bounded: it holds the start of a record or handshake message,
//! plaintext that did not fit the caller's buffer, and encrypted bytes that are not sent yet.

use std::io::{self, ErrorKind, Read, Write};

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{AlertDescription, CertificateError, Error};

use crate::certificate::subject_of;
use crate::{Client, Server};

/// The size of the buffer that [`Session::read`] works in: two records of the maximum size.
pub const WIRE_BYTES: usize = 40 * 1024;
const RECORD_BYTES_MAX: usize = 16 * 1024 + 2048 + 5;
const PLAIN_BYTES_MAX: usize = 16 * 1024;
/// The most that encryption adds to a record.
const RECORD_OVERHEAD: usize = 64;
/// A chain of certificates is a handshake message of 64 KiB at most.
const KEPT_BYTES_MAX: usize = 128 * 1024;

enum Side {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

impl Side {
    /// If this is true, the next step only produces output.
    fn wants_write(&self) -> bool {
        match self {
            Side::Client(connection) => connection.wants_write(),
            Side::Server(connection) => connection.wants_write(),
        }
    }

    /// Advances the connection by one step, and returns how many of `bytes` it consumed.
    fn step(&mut self, bytes: &mut [u8], sink: &mut Sink<'_>, output: &mut Vec<u8>) -> (usize, Result<Step, Error>) {
        match self {
            Side::Client(connection) => step(connection.process_tls_records(bytes), sink, output),
            Side::Server(connection) => step(connection.process_tls_records(bytes), sink, output),
        }
    }
}

/// This type is not `Debug`, because it holds secrets.
pub struct Session {
    side: Side,
    /// The start of a record whose rest has not arrived.
    kept: Vec<u8>,
    plain: Buffer,
    output: Buffer,
    has_received: bool,
    has_answered: bool,
    is_ended: bool,
    is_broken: bool,
    /// The last read emptied the socket.
    is_drained: bool,
}

/// A queue of bytes.
#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    at: usize,
}

impl Buffer {
    fn rest(&self) -> &[u8] {
        &self.bytes[self.at..]
    }

    fn consume(&mut self, n: usize) {
        self.at += n;
        if self.at == self.bytes.len() {
            *self = Buffer::default();
        }
    }
}

/// Receives plaintext: it fills the caller's buffer and keeps the excess.
struct Sink<'a> {
    room: &'a mut [u8],
    filled: usize,
    beyond: &'a mut Vec<u8>,
}

impl Sink<'_> {
    fn take(&mut self, bytes: &[u8]) {
        let n = bytes.len().min(self.room.len() - self.filled);
        self.room[self.filled..self.filled + n].copy_from_slice(&bytes[..n]);
        self.filled += n;
        self.beyond.extend_from_slice(&bytes[n..]);
    }
}

impl Session {
    pub fn server(of: &Server) -> Result<Session, String> {
        let connection = UnbufferedServerConnection::new(of.config.clone()).map_err(|error| error.to_string())?;
        Ok(Session::new(Side::Server(connection)))
    }

    /// `host` is the name or address that the server's certificate must be valid for.
    pub fn client(of: &Client, host: &str) -> Result<Session, String> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| format!("{host} is not a valid host name"))?;
        let connection = UnbufferedClientConnection::new(of.config.clone(), name).map_err(|error| error.to_string())?;
        Ok(Session::new(Side::Client(connection)))
    }

    /// Performs a client's handshake over a blocking stream. The stream's own timeouts bound each wait.
    pub fn connect(client: &Client, host: &str, stream: &mut (impl Read + Write)) -> io::Result<Session> {
        let invalid = |why: String| io::Error::new(ErrorKind::InvalidData, why);
        let mut session = Session::client(client, host).map_err(invalid)?;
        let mut received = vec![0; WIRE_BYTES];
        let mut len = 0;
        loop {
            let advanced = session.advance_handshake(&received[..len]);
            // A failed handshake still sends its alert.
            let flushed = session.flush(stream);
            advanced.map_err(invalid)?;
            flushed?;
            if !session.is_handshaking() {
                return Ok(session);
            }
            len = stream.read(&mut received)?;
            if len == 0 {
                let why = "the server closed the connection during the TLS handshake; it may expect plain text";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
            }
        }
    }

    fn new(side: Side) -> Session {
        let (plain, output) = Default::default();
        Session {
            side,
            kept: Vec::new(),
            plain,
            output,
            has_received: false,
            has_answered: false,
            is_ended: false,
            is_broken: false,
            is_drained: false,
        }
    }

    pub fn is_handshaking(&self) -> bool {
        match &self.side {
            Side::Client(connection) => connection.is_handshaking(),
            Side::Server(connection) => connection.is_handshaking(),
        }
    }

    /// Whether the peer's hello has been answered, which is most of a handshake's work.
    pub fn has_answered(&self) -> bool {
        self.has_answered
    }

    /// Returns the subject of the peer's certificate, if it sent one.
    pub fn peer(&self) -> Option<String> {
        let chain = match &self.side {
            Side::Client(connection) => connection.peer_certificates(),
            Side::Server(connection) => connection.peer_certificates(),
        };
        subject_of(chain?.first()?)
    }

    /// Advances the handshake with bytes from the peer, which may take a millisecond or two. The reply, which may be an
    /// alert, waits for `flush`.
    pub fn advance_handshake(&mut self, received: &[u8]) -> Result<(), String> {
        let mut bytes = std::mem::take(&mut self.kept);
        bytes.extend_from_slice(received);
        if bytes.len() > KEPT_BYTES_MAX {
            return Err("a TLS handshake message is too long".to_owned());
        }
        let result = self.take(&mut bytes, &mut []).map(drop);
        self.has_answered |= self.has_output();
        result
    }

    /// Works like `Read::read`. It reads the network through `wire`, which needs at least [`WIRE_BYTES`].
    ///
    /// A peer can send records without plaintext for ever, such as key updates. A thread that serves others has to limit `network`, or
    /// use [`Session::read_once`].
    pub fn read(&mut self, network: &mut impl Read, wire: &mut [u8], room: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(len) = self.read_once(network, wire, room, usize::MAX)? {
                return Ok(len);
            }
        }
    }

    /// Reads the network once at most, and up to `bytes_max`. It returns `None` if that gave no plaintext, and the network may have more bytes.
    pub fn read_once(
        &mut self,
        network: &mut impl Read,
        wire: &mut [u8],
        room: &mut [u8],
        bytes_max: usize,
    ) -> io::Result<Option<usize>> {
        let ready = self.plain.rest();
        if !ready.is_empty() || self.is_ended {
            let n = ready.len().min(room.len());
            room[..n].copy_from_slice(&ready[..n]);
            self.plain.consume(n);
            return Ok(Some(n));
        }
        let kept = self.kept.len();
        // Reading little more than the caller's buffer holds keeps the excess small.
        let end = wire.len().min(kept + room.len().max(RECORD_BYTES_MAX).min(bytes_max));
        if end <= kept {
            return Err(io::Error::new(ErrorKind::InvalidData, "a TLS message is too long"));
        }
        let n = network.read(&mut wire[kept..end])?;
        if n == 0 {
            return Ok(Some(0));
        }
        self.is_drained = n < end - kept;
        wire[..kept].copy_from_slice(&self.kept);
        self.kept.clear();
        match self.take(&mut wire[..kept + n], room).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))? {
            0 if self.is_ended => Ok(Some(0)),
            0 if self.is_drained => Err(ErrorKind::WouldBlock.into()),
            0 => Ok(None),
            len => Ok(Some(len)),
        }
    }

    /// Whether the next read needs new bytes from the network.
    pub fn is_drained(&self) -> bool {
        self.is_drained && self.plain.rest().is_empty()
    }

    /// Processes `bytes`, keeps an incomplete last record, and returns the number of bytes written to `room`.
    fn take(&mut self, bytes: &mut [u8], room: &mut [u8]) -> Result<usize, String> {
        if self.is_broken {
            return Err("the connection has failed before".to_owned());
        }
        let first = bytes.first().copied().filter(|_| !self.has_received);
        self.has_received |= !bytes.is_empty();
        let mut sink = Sink { room, filled: 0, beyond: &mut self.plain.bytes };
        let mut at = 0;
        let result = loop {
            let (used, step) = self.side.step(&mut bytes[at..], &mut sink, &mut self.output.bytes);
            at += used;
            match step {
                Ok(Step::Again) => {}
                Ok(Step::Ended) => self.is_ended = true,
                Ok(Step::Waits) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let filled = sink.filled;
        if let Err(error) = result {
            // This collects the alert for the peer. rustls must not be called after that: it would find the same error
            // and panic, because it has already sent an alert.
            while self.side.wants_write() {
                let _ = self.side.step(&mut bytes[at..], &mut sink, &mut self.output.bytes);
            }
            self.is_broken = true;
            return Err(explain(&error, first));
        }
        self.kept.extend_from_slice(&bytes[at..]);
        Ok(filled)
    }

    /// Encrypts `bytes`, which then wait for `flush`. The handshake must be complete.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_broken {
            return Err(ErrorKind::NotConnected.into());
        }
        let mut is_written = false;
        while !is_written {
            // rustls remembers how far it has parsed an incomplete record, so it needs those bytes again.
            let (side, output) = (&mut self.side, &mut self.output.bytes);
            is_written = match side {
                Side::Client(connection) => encrypt(connection.process_tls_records(&mut self.kept), bytes, output),
                Side::Server(connection) => encrypt(connection.process_tls_records(&mut self.kept), bytes, output),
            }?;
        }
        Ok(())
    }

    /// Sends close_notify if the network takes it, so that the peer can tell an orderly close from a truncation. The
    /// session cannot be used afterwards.
    pub fn close(&mut self, network: &mut impl Write) {
        let was_broken = std::mem::replace(&mut self.is_broken, true);
        if was_broken || self.is_handshaking() {
            return;
        }
        let output = &mut self.output.bytes;
        match &mut self.side {
            Side::Client(connection) => queue_close_notify(connection.process_tls_records(&mut self.kept), output),
            Side::Server(connection) => queue_close_notify(connection.process_tls_records(&mut self.kept), output),
        }
        // The peer may be gone already.
        let _ = self.flush(network);
    }

    /// Whether output waits for `flush`.
    pub fn has_output(&self) -> bool {
        !self.output.rest().is_empty()
    }

    /// Sends pending output. It fails with `WouldBlock` if the network did not take all of it.
    pub fn flush(&mut self, network: &mut impl Write) -> io::Result<()> {
        while self.has_output() {
            match network.write(self.output.rest()) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(n) => self.output.consume(n),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Runs a handshake in memory between the two configurations, without checking host names.
pub fn check_trust(client: &Client, server: &Server) -> Result<(), String> {
    let mut sides = [Session::client(&client.without_name_check(), "localhost")?, Session::server(server)?];
    sides[0].advance_handshake(&[])?;
    while sides.iter().any(|side| side.is_handshaking() || side.has_output()) {
        let mut is_silent = true;
        for (from, to) in [(0, 1), (1, 0)] {
            let mut wire = Vec::new();
            sides[from].flush(&mut wire).map_err(|error| error.to_string())?;
            is_silent &= wire.is_empty();
            sides[to].advance_handshake(&wire)?;
        }
        if is_silent {
            return Err("the handshake stalls".to_owned());
        }
    }
    Ok(())
}

enum Step {
    Again,
    /// The peer has sent close_notify.
    Ended,
    /// The connection needs more bytes from the peer, or plaintext to send.
    Waits,
}

fn step<D>(
    status: UnbufferedStatus<'_, '_, D>,
    sink: &mut Sink<'_>,
    output: &mut Vec<u8>,
) -> (usize, Result<Step, Error>) {
    let UnbufferedStatus { mut discard, state } = status;
    let step = match state {
        Ok(ConnectionState::ReadTraffic(mut traffic)) => loop {
            match traffic.next_record() {
                Some(Ok(record)) => {
                    sink.take(record.payload);
                    discard += record.discard;
                }
                Some(Err(error)) => break Err(error),
                None => break Ok(Step::Again),
            }
        },
        Ok(ConnectionState::EncodeTlsData(mut data)) => {
            let from = output.len();
            if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                output.resize(from + size.required_size, 0);
                data.encode(&mut output[from..]).map(|_| Step::Again).map_err(|error| Error::General(error.to_string()))
            } else {
                Ok(Step::Again)
            }
        }
        Ok(ConnectionState::TransmitTlsData(data)) => {
            data.done();
            Ok(Step::Again)
        }
        Ok(ConnectionState::PeerClosed) => Ok(Step::Ended),
        Ok(_) => Ok(Step::Waits),
        Err(error) => Err(error),
    };
    (discard, step)
}

fn queue_close_notify<D>(status: UnbufferedStatus<'_, '_, D>, output: &mut Vec<u8>) {
    if let Ok(ConnectionState::WriteTraffic(mut traffic)) = status.state {
        let mut record = [0; 4 * RECORD_OVERHEAD];
        let len = traffic.queue_close_notify(&mut record).unwrap_or(0);
        output.extend_from_slice(&record[..len]);
    }
}

/// Returns whether `bytes` are in `output` now. If not, rustls had records of its own to send first.
fn encrypt<D>(status: UnbufferedStatus<'_, '_, D>, bytes: &[u8], output: &mut Vec<u8>) -> io::Result<bool> {
    let mut traffic = match status.state {
        Ok(ConnectionState::WriteTraffic(traffic)) => traffic,
        state => {
            let mut sink = Sink { room: &mut [], filled: 0, beyond: &mut Vec::new() };
            let (_, step) = step(UnbufferedStatus { discard: 0, state }, &mut sink, output);
            return match step.map_err(io::Error::other)? {
                Step::Again => Ok(false),
                Step::Ended | Step::Waits => Err(ErrorKind::NotConnected.into()),
            };
        }
    };
    let from = output.len();
    let mut size = bytes.len() + bytes.len().div_ceil(PLAIN_BYTES_MAX) * RECORD_OVERHEAD;
    loop {
        output.resize(from + size, 0);
        match traffic.encrypt(bytes, &mut output[from..]) {
            Ok(n) => {
                output.truncate(from + n);
                return Ok(true);
            }
            // A key update needs extra space.
            Err(EncryptError::InsufficientSize(needed)) if needed.required_size > size => size = needed.required_size,
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}

/// Describes a failure and its remedy for the operator of this side. `first` is the first byte that the peer sent.
fn explain(error: &Error, first: Option<u8>) -> String {
    let remedy = match error {
        // The byte starts neither a handshake record nor an alert.
        Error::InvalidMessage(_) if first.is_some_and(|first| first != 0x16 && first != 0x15) => {
            return "the peer sends plain text on a TLS connection; set security.protocol=SSL there".to_owned();
        }
        Error::InvalidCertificate(CertificateError::Other(rejection)) => {
            return format!("invalid peer certificate: {rejection}");
        }
        Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::CertificateUnknown | AlertDescription::BadCertificate,
        ) => "; the peer rejects the certificate of ssl.keystore.location: it is untrusted, expired or for other hosts",
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "; the certificate of ssl.keystore.location has expired, or one of the clocks is wrong"
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "; the peer requires a certificate: set ssl.keystore.location"
        }
        Error::NoCertificatesPresented => "; ssl.client.auth=required needs one",
        Error::PeerIncompatible(_) => "; compare ssl.enabled.protocols and ssl.cipher.suites on both sides",
        _ => "",
    };
    format!("{error}{remedy}")
}
