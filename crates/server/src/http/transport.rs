//! A non-blocking HTTP connection with or without TLS. Every call fails with `WouldBlock` until the socket's next event.

use std::io::{self, ErrorKind, Read, Take, Write};

use mio::net::TcpStream;
use tls::Session;

/// A connection carries one request.
const RECEIVED_BYTES_MAX: u64 = 1 << 20;
/// A TLS connection may send this much beyond its plaintext and a quarter of that. Records without plaintext, such as key updates,
/// would occupy the endpoint's thread.
const OVERHEAD_BYTES_MAX: u64 = 48 << 10;
/// A session holds the encrypted form of this many bytes at most.
const ENCRYPT_BYTES_MAX: usize = 16 << 10;

pub struct Transport {
    socket: Take<TcpStream>,
    /// The bytes that the socket may deliver in all. Plaintext raises this limit.
    bytes_max: u64,
    session: Option<Box<Session>>,
}

impl Transport {
    pub fn new(socket: TcpStream, session: Option<Session>) -> Transport {
        Transport {
            socket: socket.take(OVERHEAD_BYTES_MAX),
            bytes_max: OVERHEAD_BYTES_MAX,
            session: session.map(Box::new),
        }
    }

    pub fn socket(&mut self) -> &mut TcpStream {
        self.socket.get_mut()
    }

    pub fn into_socket(self) -> TcpStream {
        self.socket.into_inner()
    }

    pub fn is_encrypted(&self) -> bool {
        self.session.is_some()
    }

    pub fn has_answered_hello(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.has_answered())
    }

    pub fn received_bytes(&self) -> usize {
        (self.bytes_max - self.socket.limit()) as usize
    }

    /// Finishes the handshake first. `wire` needs [`tls::WIRE_BYTES`].
    pub fn read(&mut self, wire: &mut [u8], room: &mut [u8]) -> io::Result<usize> {
        let len = self.read_plaintext(wire, room)?;
        let earned = ((len + len / 4) as u64).min(RECEIVED_BYTES_MAX - self.bytes_max);
        self.bytes_max += earned;
        self.socket.set_limit(self.socket.limit() + earned);
        Ok(len)
    }

    fn read_plaintext(&mut self, wire: &mut [u8], room: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.read(room) };
        while session.is_handshaking() {
            session.flush(self.socket.get_mut())?;
            let len = self.socket.read(wire)?;
            if len == 0 {
                return Ok(0);
            }
            let advanced = session.advance_handshake(&wire[..len]);
            // This also sends the alert of a failed handshake.
            unless_blocked(session.flush(self.socket.get_mut()))?;
            advanced.map_err(io::Error::other)?;
        }
        unless_blocked(session.flush(self.socket.get_mut()))?;
        session.read(&mut self.socket, wire, room)
    }

    /// Sends `bytes` from `*sent` on, and advances `sent`. It succeeds once the socket has taken everything.
    pub fn write(&mut self, bytes: &[u8], sent: &mut usize) -> io::Result<()> {
        let socket = self.socket.get_mut();
        let Some(session) = &mut self.session else { return write_plain(socket, bytes, sent) };
        session.flush(socket)?;
        for piece in bytes[*sent..].chunks(ENCRYPT_BYTES_MAX) {
            session.write(piece)?;
            *sent += piece.len();
            session.flush(socket)?;
        }
        Ok(())
    }

    /// Marks the end of a complete reply.
    pub fn finish(&mut self) {
        if let Some(session) = &mut self.session {
            session.close(self.socket.get_mut());
        }
    }
}

/// Like [`Transport::write`], for any non-blocking socket.
pub fn write_plain(socket: &mut impl Write, bytes: &[u8], sent: &mut usize) -> io::Result<()> {
    while *sent < bytes.len() {
        *sent += socket.write(&bytes[*sent..])?;
    }
    Ok(())
}

pub fn unless_blocked(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(error) })
}
