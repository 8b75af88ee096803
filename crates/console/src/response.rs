//! Writes responses. JSON goes from its tree straight to the socket, because its text can be six times as large.

use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::api::ApiError;
use crate::memory::Lease;

/// A client that neither reads nor sends for this long is disconnected.
pub const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// A body or a response may take [`IO_TIMEOUT`] and a second for each of this many bytes.
const BYTES_PER_SECOND_MIN: f64 = (128 << 10) as f64;

pub const UNAUTHORIZED: &str = "401 Unauthorized";

/// The page loads nothing from other origins, and no site may frame it.
pub const HEADERS: &str = "Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
     X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\nCross-Origin-Resource-Policy: same-origin\r\n\
     Cache-Control: no-store\r\nConnection: close\r\n";

/// A JSON tree with its share of the memory budget.
pub struct LeasedJson {
    pub json: Value,
    pub lease: Lease,
}

pub struct Response {
    pub status: &'static str,
    body: Body,
}

enum Body {
    File {
        content_type: &'static str,
        text: &'static str,
    },
    /// A short reply needs no lease of its own.
    Json {
        json: Value,
        _lease: Option<Lease>,
    },
}

impl Response {
    pub fn json(json: Value) -> Response {
        Response { status: "200 OK", body: Body::Json { json, _lease: None } }
    }

    pub fn leased(LeasedJson { json, lease }: LeasedJson) -> Response {
        Response { status: "200 OK", body: Body::Json { json, _lease: Some(lease) } }
    }

    pub fn error(status: &'static str, why: &str) -> Response {
        Response { status, ..Response::json(json!({ "error": why })) }
    }

    pub fn file(content_type: &'static str, text: &'static str) -> Response {
        Response { status: "200 OK", body: Body::File { content_type, text } }
    }

    pub fn send(&self, socket: &TcpStream, with_body: bool) -> io::Result<()> {
        let (content_type, length) = match &self.body {
            Body::File { content_type, text } => (*content_type, text.len()),
            Body::Json { json, .. } => {
                let mut length = 0;
                inspect_text(json, |bytes| length += bytes.len());
                ("application/json", length)
            }
        };
        let status = self.status;
        let more =
            if status == UNAUTHORIZED { "WWW-Authenticate: Basic realm=\"Zwirn\", charset=\"UTF-8\"\r\n" } else { "" };
        write_paced(socket, |out| {
            write!(
                out,
                "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n{more}{HEADERS}\r\n"
            )?;
            match &self.body {
                _ if !with_body => Ok(()),
                Body::File { text, .. } => out.write_all(text.as_bytes()),
                Body::Json { json, .. } => Ok(serde_json::to_writer(out, json)?),
            }
        })
    }
}

impl From<ApiError> for Response {
    fn from(error: ApiError) -> Response {
        Response::error(error.status, &error.message)
    }
}

/// Passes the JSON text to `inspect` in pieces.
pub fn inspect_text(json: &Value, inspect: impl FnMut(&[u8])) {
    struct Sink<F>(F);
    impl<F: FnMut(&[u8])> Write for Sink<F> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            (self.0)(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    // Neither a tree nor this sink can fail.
    let _ = serde_json::to_writer(Sink(inspect), json);
}

/// Writes one response or event. After a failure the connection is closed, because it ends in the middle of that.
pub fn write_paced(
    socket: &TcpStream,
    write: impl FnOnce(&mut BufWriter<PacedSocket<'_>>) -> io::Result<()>,
) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(32 << 10, PacedSocket::new(socket));
    write(&mut out).and_then(|()| out.flush()).inspect_err(|_| drop(socket.shutdown(std::net::Shutdown::Both)))
}

/// A socket with a minimum speed, so that a client that trickles bytes cannot keep its thread and memory.
pub struct PacedSocket<'a> {
    socket: &'a TcpStream,
    deadline: Instant,
}

impl PacedSocket<'_> {
    pub fn new(socket: &TcpStream) -> PacedSocket<'_> {
        PacedSocket { socket, deadline: Instant::now() + IO_TIMEOUT }
    }

    /// `transfer` gets its timeout.
    fn pace(&mut self, transfer: impl FnOnce(&TcpStream, Duration) -> io::Result<usize>) -> io::Result<usize> {
        let left = self.deadline.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        let bytes = transfer(self.socket, left.min(IO_TIMEOUT))?;
        self.deadline += Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
        Ok(bytes)
    }
}

impl Read for PacedSocket<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        self.pace(|mut socket, timeout| socket.set_read_timeout(Some(timeout)).and_then(|()| socket.read(room)))
    }
}

impl Write for PacedSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pace(|mut socket, timeout| socket.set_write_timeout(Some(timeout)).and_then(|()| socket.write(bytes)))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_client_that_has_fallen_behind_the_minimum_speed_is_cut_off_although_it_still_sends() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"ab").unwrap();
        let socket = listener.accept().unwrap().0;
        let mut paced = PacedSocket::new(&socket);
        assert_eq!(paced.read(&mut [0]).unwrap(), 1);
        paced.deadline -= IO_TIMEOUT + Duration::from_secs(1);
        assert_eq!(paced.read(&mut [0]).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
