//! Health and metrics over HTTP/1.1: GET without a body, one request per connection, a bounded number of them. What is asked
//! of the page and its API goes on with the visitors' own threads.

use std::collections::HashMap;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use metadata::config::NodeConfig;

use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};

use crate::ip_family::IpPreference;
use crate::output::{Output, Progress};
use crate::sockets;

const CONNECTIONS_MAX: usize = 64;
/// Request line and headers.
const HEAD_BYTES_MAX: usize = 8 * 1024;
/// A peer that neither asks nor reads is let go after this.
const IDLE_MS: i64 = 10_000;

/// A connection whose request is not the server's own.
pub struct Visitor {
    /// Whatever is said over TLS comes and goes here in the clear.
    pub stream: std::net::TcpStream,
    pub peer: IpAddr,
    pub is_encrypted: bool,
    /// The head of its request, and what has come behind it.
    pub request: Vec<u8>,
    /// Of this node, as it is now.
    pub config: Arc<NodeConfig>,
}

pub type Visitors = Box<dyn Fn(Visitor)>;

/// What other methods than GET may be for.
const API: &str = "/api/";

/// What becomes of a request.
pub enum Answer {
    Reply(Reply),
    /// There is none yet: the same is asked again after the next turn.
    Later,
    /// Somebody else gives it.
    Elsewhere,
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Self {
        Answer::Reply(reply)
    }
}

pub struct Reply {
    pub status: u16,
    pub content_type: &'static str,
    pub body: String,
}

impl Reply {
    pub fn text(status: u16, body: impl Into<String>) -> Reply {
        Reply { status, content_type: "text/plain; charset=utf-8", body: body.into() }
    }
}

/// A connection as it is taken.
pub struct Taken {
    pub stream: TcpStream,
    pub is_encrypted: bool,
}

struct Client {
    stream: TcpStream,
    peer: IpAddr,
    is_encrypted: bool,
    head: Vec<u8>,
    output: Output,
    since_ms: i64,
    /// There is no answer to its request yet.
    is_waiting: bool,
}

pub struct Http {
    listeners: Vec<(Token, TcpListener)>,
    clients: HashMap<Token, Client>,
    visitors: Visitors,
}

impl Http {
    pub fn open(addresses: &[SocketAddr], visitors: Visitors) -> Result<Http, String> {
        let open = |address: &SocketAddr| {
            let socket = sockets::open(*address, 16, IpPreference::from_env());
            // The token is given with `register`.
            socket.map(|socket| (Token(usize::MAX), socket)).map_err(|error| {
                format!("health and metrics: cannot listen on {address}: {error}; choose another port")
            })
        };
        // A wildcard comes last, so that it leaves IPv6 to another address with the same port.
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| address.ip().is_unspecified());
        let listeners = addresses.iter().map(open).collect::<Result<_, _>>()?;
        Ok(Http { listeners, clients: HashMap::new(), visitors })
    }

    pub fn local_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.listeners.iter().filter_map(|(_, listener)| listener.local_addr().ok())
    }

    pub fn register(&mut self, registry: &Registry, mut token: impl FnMut() -> Token) -> std::io::Result<()> {
        self.listeners.iter_mut().try_for_each(|(own, listener)| {
            *own = token();
            registry.register(listener, *own, Interest::READABLE)
        })
    }

    pub fn listens_by(&self, token: Token) -> bool {
        self.listeners.iter().any(|(own, _)| *own == token)
    }

    pub fn has(&self, token: Token) -> bool {
        self.clients.contains_key(&token)
    }

    /// `begin` makes of a socket what is read and written; where it fails nobody is served.
    pub fn accept(
        &mut self,
        registry: &Registry,
        now_ms: i64,
        begin: impl Fn(TcpStream) -> std::io::Result<Taken>,
        mut token: impl FnMut() -> Token,
    ) {
        let Http { listeners, clients, .. } = self;
        let taken = listeners.iter().flat_map(|(_, listener)| std::iter::from_fn(|| listener.accept().ok()));
        for (stream, peer) in taken {
            // Beyond the limit the peer sees a close, which monitoring reports as down: it is.
            if clients.len() >= CONNECTIONS_MAX {
                continue;
            }
            let Ok(Taken { mut stream, is_encrypted }) = begin(stream) else { continue };
            let token = token();
            let both = Interest::READABLE | Interest::WRITABLE;
            if registry.register(&mut stream, token, both).is_ok() {
                let client = Client {
                    stream,
                    peer: peer.ip().to_canonical(),
                    is_encrypted,
                    head: Vec::new(),
                    output: Output::default(),
                    since_ms: now_ms,
                    is_waiting: false,
                };
                clients.insert(token, client);
            }
        }
    }

    /// Those whose answer is still to be found: whoever has had a turn since may have it.
    pub fn waiting(&self) -> Vec<Token> {
        self.clients.iter().filter(|(_, client)| client.is_waiting).map(|(token, _)| *token).collect()
    }

    /// Something happened on a connection, or it waits; `answer` makes the page of a path.
    pub fn on_event(
        &mut self,
        token: Token,
        registry: &Registry,
        config: &Arc<NodeConfig>,
        answer: impl FnOnce(&str) -> Answer,
    ) {
        let Some(client) = self.clients.get_mut(&token) else { return };
        let mut is_visitor = false;
        if client.drive(answer, &mut is_visitor) {
            return;
        }
        if let Some(mut client) = self.clients.remove(&token).filter(|_| is_visitor)
            && registry.deregister(&mut client.stream).is_ok()
        {
            let Client { stream, peer, is_encrypted, head: request, .. } = client;
            (self.visitors)(Visitor { stream: stream.into(), peer, is_encrypted, request, config: config.clone() });
        }
    }

    pub fn close_idle(&mut self, now_ms: i64) {
        self.clients.retain(|_, client| now_ms - client.since_ms < IDLE_MS);
    }
}

impl Client {
    /// Whether the connection goes on.
    fn drive(&mut self, answer: impl FnOnce(&str) -> Answer, is_visitor: &mut bool) -> bool {
        if self.output.is_empty() {
            match self.read_head() {
                Some(Head::Partial) => return true,
                Some(Head::Get { path, with_body }) => {
                    let answer = answer(&path);
                    self.is_waiting = matches!(answer, Answer::Later);
                    *is_visitor = matches!(answer, Answer::Elsewhere);
                    let Answer::Reply(reply) = answer else { return self.is_waiting };
                    self.output.push_bytes(render(&reply, with_body));
                }
                Some(Head::OfApi) => {
                    *is_visitor = true;
                    return false;
                }
                Some(Head::Bad(status)) => self.output.push_bytes(render(&Reply::text(status, "GET only\n"), true)),
                None => return false,
            }
        }
        loop {
            match self.output.write(&self.stream) {
                Ok((_, Progress::More)) => {}
                Ok((_, Progress::Blocked)) => return true,
                Ok((_, Progress::Empty)) | Err(_) => return false,
            }
        }
    }

    /// `None` when the peer is gone.
    fn read_head(&mut self) -> Option<Head> {
        let mut buffer = [0; 1024];
        loop {
            if let Some(head) = parse(&self.head) {
                return Some(head);
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(n) => self.head.extend_from_slice(&buffer[..n]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Some(Head::Partial),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Head {
    Partial,
    Get {
        path: String,
        with_body: bool,
    },
    /// By another method, which the server has no use for.
    OfApi,
    Bad(u16),
}

/// `None` until the head is complete.
fn parse(head: &[u8]) -> Option<Head> {
    let Some(end) = head.windows(4).position(|bytes| bytes == b"\r\n\r\n") else {
        return (head.len() > HEAD_BYTES_MAX).then_some(Head::Bad(431));
    };
    let line = head[..end].split(|&b| b == b'\r').next().unwrap_or_default();
    let Ok(line) = std::str::from_utf8(line) else { return Some(Head::Bad(400)) };
    let words: Vec<&str> = line.split(' ').collect();
    let [method, target, version] = words[..] else { return Some(Head::Bad(400)) };
    if !version.starts_with("HTTP/1.") || !target.starts_with('/') {
        return Some(Head::Bad(400));
    }
    let path = target.split('?').next().unwrap_or(target).to_owned();
    match method {
        "GET" => Some(Head::Get { path, with_body: true }),
        "HEAD" => Some(Head::Get { path, with_body: false }),
        _ if path.starts_with(API) => Some(Head::OfApi),
        _ => Some(Head::Bad(405)),
    }
}

fn render(reply: &Reply, with_body: bool) -> Vec<u8> {
    let reason = match reply.status {
        200 => "OK",
        204 => "No Content",
        404 => "Not Found",
        405 => "Method Not Allowed",
        431 => "Request Header Fields Too Large",
        503 => "Service Unavailable",
        _ => "Bad Request",
    };
    let Reply { status, content_type, body } = reply;
    let length = body.len();
    let mut bytes = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    )
    .into_bytes();
    if with_body {
        bytes.extend_from_slice(body.as_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads() {
        let get = |path: &str, with_body| Some(Head::Get { path: path.to_owned(), with_body });
        assert_eq!(parse(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"), get("/metrics", true));
        assert_eq!(parse(b"HEAD /readyz?verbose HTTP/1.0\r\n\r\n"), get("/readyz", false));
        assert_eq!(parse(b"GET /metrics HTTP/1.1\r\nHost: x\r\n"), None);
        assert_eq!(parse(b"POST /metrics HTTP/1.1\r\n\r\n"), Some(Head::Bad(405)));
        assert_eq!(parse(b"DELETE /api/v1/topics/a HTTP/1.1\r\n\r\n"), Some(Head::OfApi));
        assert_eq!(parse(b"\x16\x03\x01 \r\n\r\n"), Some(Head::Bad(400)));
        assert_eq!(parse(&[b'a'; HEAD_BYTES_MAX + 1]), Some(Head::Bad(431)));
    }
}
