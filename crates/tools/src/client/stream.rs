//! The two halves of a connection, with or without TLS. Different threads may read and write.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tls::{Session, WIRE_BYTES};

/// `fill_buf` tells whether bytes have arrived without consuming them.
pub type Reader = BufReader<Incoming>;

pub struct Incoming {
    socket: Arc<TcpStream>,
    tls: Option<Decrypting>,
}

struct Decrypting {
    session: Arc<Mutex<Session>>,
    /// Encrypted bytes from the socket.
    received: Vec<u8>,
    /// The part of `received` that the session has not consumed.
    rest: Range<usize>,
    wire: Vec<u8>,
}

pub struct Writer {
    pub socket: Arc<TcpStream>,
    session: Option<Arc<Mutex<Session>>>,
}

/// Performs the handshake if `tls` is given. The socket's timeouts bound each wait.
pub fn open(socket: TcpStream, tls: Option<&tls::Client>, host: &str) -> io::Result<(Reader, Writer)> {
    let socket = Arc::new(socket);
    let session = match tls {
        None => None,
        Some(tls) => Some(Arc::new(Mutex::new(Session::connect(tls, host, &mut &*socket).map_err(name_key)?))),
    };
    let decrypting = session.clone().map(|session| Decrypting {
        session,
        received: vec![0; WIRE_BYTES],
        rest: 0..0,
        wire: vec![0; WIRE_BYTES],
    });
    let reader = BufReader::new(Incoming { socket: socket.clone(), tls: decrypting });
    Ok((reader, Writer { socket, session }))
}

fn name_key(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => io::Error::new(error.kind(), format!("{error} (security.protocol)")),
        _ => error,
    }
}

/// A panic ends the process, so the lock is never poisoned.
fn lock(session: &Mutex<Session>) -> MutexGuard<'_, Session> {
    session.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Incoming {
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }
}

impl Read for Incoming {
    /// It waits for the socket without the session's lock, which a writer may need meanwhile.
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let mut socket = &*self.socket;
        let Some(tls) = &mut self.tls else { return socket.read(room) };
        loop {
            let mut piece = Piece(&tls.received[tls.rest.clone()]);
            let read = lock(&tls.session).read(&mut piece, &mut tls.wire, room);
            tls.rest.start = tls.rest.end - piece.0.len();
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
            tls.rest = 0..0;
            tls.rest.end = socket.read(&mut tls.received)?;
            if tls.rest.is_empty() {
                return Ok(0);
            }
        }
    }
}

/// Received bytes. After them a read fails with `WouldBlock` instead of reporting the end of the stream.
struct Piece<'a>(&'a [u8]);

impl Read for Piece<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        match self.0.is_empty() {
            true => Err(ErrorKind::WouldBlock.into()),
            false => self.0.read(room),
        }
    }
}

impl Writer {
    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut socket = &*self.socket;
        let Some(session) = &self.session else { return socket.write_all(bytes) };
        let mut encrypted = Vec::with_capacity(bytes.len() + bytes.len() / 64 + 256);
        {
            let mut session = lock(session);
            session.write(bytes)?;
            session.flush(&mut encrypted)?;
        }
        // The lock is released here: the peer may not read until our reader has taken its responses.
        socket.write_all(&encrypted)
    }

    /// Closes both directions, which wakes a thread that waits in a read.
    pub fn shut_down(&mut self) {
        self.send_close_notify();
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    fn send_close_notify(&mut self) {
        let Some(session) = &self.session else { return };
        // A peer that has stopped reading must not delay the close.
        if self.socket.set_write_timeout(Some(Duration::from_millis(1))).is_ok() {
            lock(session).close(&mut &*self.socket);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.send_close_notify();
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tls/tests/data");

    fn keys(pairs: &'static [(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        |key| pairs.iter().find(|(name, _)| *name == key).map(|(_, value)| value.replace("DATA", DATA))
    }

    /// Echoes its input, and reads more only after the echo is sent.
    fn echo(listener: &TcpListener) -> io::Result<()> {
        let keys = keys(&[("ssl.keystore.location", "DATA/node.jks"), ("ssl.keystore.password", "changeit")]);
        let mut session = Session::server(&tls::Server::load(&keys).expect("a key")).expect("a session");
        let (socket, _) = listener.accept()?;
        let (mut wire, mut room) = (vec![0; WIRE_BYTES], vec![0; WIRE_BYTES]);
        while session.is_handshaking() {
            let len = (&socket).read(&mut wire)?;
            session.advance_handshake(&wire[..len]).map_err(io::Error::other)?;
            session.flush(&mut &socket)?;
        }
        loop {
            match session.read(&mut &socket, &mut wire, &mut room) {
                Ok(0) => return Ok(()),
                Ok(len) => {
                    session.write(&room[..len])?;
                    session.flush(&mut &socket)?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    #[test]
    fn a_writer_that_waits_does_not_stop_the_reader() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let server = thread::spawn(move || echo(&listener));
        let keys = keys(&[("ssl.truststore.location", "DATA/ca.pem")]);
        let tls = tls::Client::load(&keys).expect("an authority");
        let (mut reader, mut writer) =
            open(TcpStream::connect(address).expect("listens"), Some(&tls), "127.0.0.1").expect("trusted");
        // More than the buffers of both sockets hold.
        let sent: Vec<u8> = (0..16u32 << 20).map(|i| (i % 251) as u8).collect();
        let expected = sent.clone();
        let reading = thread::spawn(move || {
            let mut received = vec![0; expected.len()];
            reader.read_exact(&mut received).expect("all comes back");
            assert!(received == expected);
        });
        sent.chunks(1 << 20).for_each(|chunk| writer.write_all(chunk).expect("the other side reads"));
        reading.join().expect("the same");
        writer.shut_down();
        server.join().expect("no panic").expect("no fault");
    }
}
