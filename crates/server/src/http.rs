//! The HTTP/1.1 endpoint: serves health and metrics, and hands all other requests over to the console's threads. It takes
//! one request per connection and a bounded number of connections.

use std::collections::HashMap;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use metadata::config::NodeConfig;

use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};

use crate::http_head::{self, RequestHead};
use crate::ip_family::IpPreference;
use crate::output::{Output, Progress, Staging};
use crate::sockets;

const CONNECTIONS_MAX: usize = 64;
/// A client that neither sends its request nor reads the reply is disconnected after this long.
const IDLE_MS: i64 = 10_000;
/// Only paths below this accept other methods than GET and HEAD.
const API: &str = "/api/";

/// A connection whose request the server does not answer itself.
pub struct Handoff {
    /// This carries plain text even if the client uses TLS.
    pub stream: std::net::TcpStream,
    pub peer: IpAddr,
    pub is_encrypted: bool,
    pub head: RequestHead,
    /// The bytes that were read beyond the head.
    pub body_start: Vec<u8>,
    /// The node's current configuration.
    pub config: Arc<NodeConfig>,
}

pub type HandoffSink = Box<dyn Fn(Handoff) + Send>;

/// A route's answer to a request.
pub enum Answer {
    Reply(Reply),
    /// The reply is not ready. The route is called again after the next turn.
    Later,
    /// The console replies.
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

/// A newly accepted connection.
pub struct HttpStream {
    pub stream: TcpStream,
    pub is_encrypted: bool,
}

struct Client {
    stream: TcpStream,
    peer: IpAddr,
    is_encrypted: bool,
    received: Vec<u8>,
    output: Output,
    since_ms: i64,
    /// The route has no reply for this request yet.
    is_waiting: bool,
}

pub struct Http {
    listeners: Vec<(Token, TcpListener)>,
    clients: HashMap<Token, Client>,
    handoffs: HandoffSink,
}

impl Http {
    pub fn open(addresses: &[SocketAddr], handoffs: HandoffSink) -> Result<Http, String> {
        let open = |address: &SocketAddr| {
            let socket = sockets::open(*address, 16, IpPreference::from_env());
            // `register` assigns the token.
            socket.map(|socket| (Token(usize::MAX), socket)).map_err(|error| {
                format!("health and metrics: cannot listen on {address}: {error}; choose another port")
            })
        };
        // A wildcard comes last, so that it leaves IPv6 to another address with the same port.
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| address.ip().is_unspecified());
        let listeners = addresses.iter().map(open).collect::<Result<_, _>>()?;
        Ok(Http { listeners, clients: HashMap::new(), handoffs })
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

    /// `begin` wraps an accepted socket, for example in TLS. If it fails, the connection closes.
    pub fn accept(
        &mut self,
        registry: &Registry,
        now_ms: i64,
        begin: impl Fn(TcpStream) -> std::io::Result<HttpStream>,
        mut token: impl FnMut() -> Token,
    ) {
        let Http { listeners, clients, .. } = self;
        let taken = listeners.iter().flat_map(|(_, listener)| std::iter::from_fn(|| listener.accept().ok()));
        for (stream, peer) in taken {
            // Beyond the limit the connection closes, and monitoring rightly reports the endpoint as down.
            if clients.len() >= CONNECTIONS_MAX {
                continue;
            }
            let Ok(HttpStream { mut stream, is_encrypted }) = begin(stream) else { continue };
            let token = token();
            let both = Interest::READABLE | Interest::WRITABLE;
            if registry.register(&mut stream, token, both).is_ok() {
                let client = Client {
                    stream,
                    peer: peer.ip().to_canonical(),
                    is_encrypted,
                    received: Vec::new(),
                    output: Output::default(),
                    since_ms: now_ms,
                    is_waiting: false,
                };
                clients.insert(token, client);
            }
        }
    }

    /// The connections that wait for a reply, which the last turn may have produced.
    pub fn waiting(&self) -> Vec<Token> {
        self.clients.iter().filter(|(_, client)| client.is_waiting).map(|(token, _)| *token).collect()
    }

    /// Advances a connection that has an event or waits for its reply. `answer` is the route for a path.
    pub fn on_event(
        &mut self,
        token: Token,
        registry: &Registry,
        config: &Arc<NodeConfig>,
        answer: impl FnOnce(&str) -> Answer,
    ) {
        let Some(client) = self.clients.get_mut(&token) else { return };
        let step = client.drive(answer);
        if matches!(step, Step::Wait) {
            return;
        }
        if let (Some(mut client), Step::HandOff(head, head_len)) = (self.clients.remove(&token), step)
            && registry.deregister(&mut client.stream).is_ok()
        {
            let Client { stream, peer, is_encrypted, mut received, .. } = client;
            let (body_start, config) = (received.split_off(head_len), config.clone());
            (self.handoffs)(Handoff { stream: stream.into(), peer, is_encrypted, head, body_start, config });
        }
    }

    pub fn close_idle(&mut self, now_ms: i64) {
        self.clients.retain(|_, client| now_ms - client.since_ms < IDLE_MS);
    }
}

/// The next step for a connection after an event.
enum Step {
    Wait,
    Close,
    /// With the head's length in bytes.
    HandOff(RequestHead, usize),
}

impl Client {
    fn drive(&mut self, answer: impl FnOnce(&str) -> Answer) -> Step {
        if self.output.is_empty() {
            let (reply, with_body) = match self.read_head() {
                Err(step) => return step,
                Ok(Err(431)) => (Reply::text(431, "the request's head is too large\n"), true),
                Ok(Err(status)) => (Reply::text(status, "the request is not valid HTTP/1.1\n"), true),
                Ok(Ok((head, len))) => {
                    let answer = match head.method.as_str() {
                        "GET" | "HEAD" => answer(&head.path),
                        _ if head.path.starts_with(API) => Answer::Elsewhere,
                        _ => Reply::text(405, "this path accepts only GET and HEAD\n").into(),
                    };
                    self.is_waiting = matches!(answer, Answer::Later);
                    match answer {
                        Answer::Reply(reply) => (reply, head.method != "HEAD"),
                        Answer::Later => return Step::Wait,
                        Answer::Elsewhere => return Step::HandOff(head, len),
                    }
                }
            };
            self.output.push_bytes(render(&reply, with_body));
        }
        loop {
            match self.output.write(&self.stream, &mut Staging::new(&mut [])) {
                Ok((_, Progress::More)) => {}
                Ok((_, Progress::Blocked)) => return Step::Wait,
                Ok((_, Progress::Empty)) | Err(_) => return Step::Close,
            }
        }
    }

    /// Reads until the head is complete or known to be invalid. The inner error is the status for an invalid head.
    fn read_head(&mut self) -> Result<Result<(RequestHead, usize), u16>, Step> {
        let mut buffer = [0; 4096];
        loop {
            if let Some(parsed) = http_head::parse(&self.received).transpose() {
                return Ok(parsed);
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(Step::Close),
                Ok(n) => self.received.extend_from_slice(&buffer[..n]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(Step::Wait),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return Err(Step::Close),
            }
        }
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
    let allow = if *status == 405 { "Allow: GET, HEAD\r\n" } else { "" };
    let mut bytes = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n{allow}Connection: close\r\n\r\n"
    )
    .into_bytes();
    if with_body {
        bytes.extend_from_slice(body.as_bytes());
    }
    bytes
}
