//! A producer's socket, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};

use mio::net::TcpStream;
use tls::{Session, WIRE_BYTES};

pub struct Stream {
    socket: TcpStream,
    /// The session and its buffer for encrypted input.
    tls: Option<(Session, Vec<u8>)>,
}

impl Stream {
    pub fn new(socket: TcpStream, session: Option<Session>) -> Stream {
        Stream { socket, tls: session.map(|session| (session, vec![0; WIRE_BYTES])) }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some((session, wire)) => session.read(&mut self.socket, wire, buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Stream {
    /// With TLS, the caller has to flush once the socket is writable again.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some((session, _)) = &mut self.tls else { return self.socket.write(bytes) };
        session.flush(&mut self.socket)?;
        session.write(bytes)?;
        match session.flush(&mut self.socket) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |(session, _)| session.flush(&mut self.socket))
    }
}
