//! TLS for the HTTP endpoint. Each connection has a thread that does the handshake and relays plain text through a
//! socket pair. The endpoint treats the other end of the pair as an ordinary connection.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, poll};
use tls::{Server, Session, WIRE_BYTES};

use crate::http::HttpStream;

/// A client that neither sends nor reads for this long is disconnected.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

pub fn begin(socket: TcpStream, server: Option<&Server>) -> io::Result<HttpStream> {
    let server = server.ok_or_else(|| io::Error::other("the listener's keys are not loaded"))?;
    let mut session = Session::server(server).map_err(io::Error::other)?;
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    let (inner, outer) = UnixStream::pair()?;
    // An error closes both sockets, which the client and the endpoint notice.
    let relay = move || {
        let _ = relay(&socket, &mut session, &outer);
        session.close(&mut &socket);
    };
    std::thread::Builder::new().name("http-tls".to_owned()).spawn(relay)?;
    inner.set_nonblocking(true)?;
    let stream = TcpStream::from_std(std::net::TcpStream::from(OwnedFd::from(inner)));
    Ok(HttpStream { stream, is_encrypted: true })
}

fn relay(mut network: &std::net::TcpStream, session: &mut Session, mut endpoint: &UnixStream) -> io::Result<()> {
    let (mut received, mut wire, mut room) = (vec![0; WIRE_BYTES], vec![0; WIRE_BYTES], vec![0; WIRE_BYTES]);
    // The whole handshake has a deadline. Otherwise a client that trickles bytes would keep a thread after the endpoint
    // has stopped counting its connection.
    let until = Instant::now() + IO_TIMEOUT;
    while session.is_handshaking() {
        let len = network.read(&mut received)?;
        if len == 0 || Instant::now() >= until {
            return Ok(());
        }
        let advanced = session.advance_handshake(&received[..len]);
        // This also sends the alert of a failed handshake.
        session.flush(&mut network)?;
        advanced.map_err(io::Error::other)?;
    }
    // The first request may have come with the end of the handshake.
    let mut len = 0;
    loop {
        let mut piece = Piece(&received[..len]);
        loop {
            match session.read(&mut piece, &mut wire, &mut room) {
                Ok(0) => return Ok(()),
                Ok(n) => endpoint.write_all(&room[..n])?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        len = 0;
        let mut ready = [PollFd::new(&network, PollFlags::IN), PollFd::new(&endpoint, PollFlags::IN)];
        poll(&mut ready, None)?;
        let [from_network, from_endpoint] = ready.map(|fd| !fd.revents().is_empty());
        if from_endpoint {
            match endpoint.read(&mut room)? {
                0 => return Ok(()),
                n => session.write(&room[..n])?,
            }
            session.flush(&mut network)?;
        }
        if from_network {
            len = network.read(&mut received)?;
            if len == 0 {
                return Ok(());
            }
        }
    }
}

/// Bytes received from the network. Their end reads as `WouldBlock`, because more may follow.
struct Piece<'a>(&'a [u8]);

impl Read for Piece<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        match self.0.is_empty() {
            true => Err(ErrorKind::WouldBlock.into()),
            false => self.0.read(room),
        }
    }
}
