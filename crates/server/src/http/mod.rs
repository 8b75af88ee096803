//! The HTTP/1.1 endpoint. It answers health probes and `/metrics`, and hands all other requests over to the console's threads.
//!
//! The endpoint has its own thread (`endpoint.rs`), so connections and TLS handshakes cost the node's loop nothing. The loop gets
//! one question for each [`Route`] at a time, however many clients wait for it. `/healthz` is such a question too, so a node whose
//! loop hangs fails its probe.

mod connection;
mod endpoint;
mod occupancy;
#[cfg(test)]
mod tests;
mod transport;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use metadata::config::NodeConfig;
use mio::Waker;
use mio::net::TcpListener;
use security::Secret;

use crate::http_head::RequestHead;
use crate::ip_family::IpPreference;
use crate::sockets;

/// A probe that finds the kernel's backlog full is delayed by a second or more.
const BACKLOG: i32 = 4096;
/// The kernel would otherwise hold megabytes for each client that does not read.
const SEND_BUFFER_BYTES: usize = 128 << 10;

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
    /// The page's share of the node's memory budget.
    pub memory_bytes: usize,
}

pub type HandoffSink = Box<dyn Fn(Handoff) + Send>;

/// The paths that the node's loop answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    Health,
    Ready,
    /// Like `Ready`, but the replicas must also be in sync. A script for rolling restarts waits for this before it stops the next node.
    InSync,
    /// Like `Ready`, with the status that Strimzi's probe expects.
    StrimziReady,
    CanStop(Audience),
    Metrics(Audience),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// The node has no authorizer, or the client has sent `zwirn.http.token`.
    Trusted,
    /// The client learns no name that ACLs protect.
    Anonymous,
}

impl Audience {
    /// A wrong token is no error, because scrapers and proxies may send one that is meant for another service.
    fn of(head: &RequestHead, config: &NodeConfig) -> Audience {
        let credentials = head.headers.get("authorization").and_then(|value| value.split_once(' '));
        let sent =
            credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, token)| token.trim());
        let has_token =
            sent.zip(config.zwirn_http_token.as_deref()).is_some_and(|(sent, own)| Secret::from(own).is(sent));
        if has_token || config.authorizer.is_none() { Audience::Trusted } else { Audience::Anonymous }
    }
}

impl Route {
    fn of(head: &RequestHead, config: &NodeConfig) -> Option<Route> {
        Some(match head.path.as_str() {
            "/healthz" => Route::Health,
            "/readyz" => Route::Ready,
            "/readyz/in-sync" => Route::InSync,
            "/v1/ready" | "/v1/ready/" => Route::StrimziReady,
            "/can-stop" => Route::CanStop(Audience::of(head, config)),
            "/metrics" => Route::Metrics(Audience::of(head, config)),
            _ => return None,
        })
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

/// The parts of the node's state that the endpoint follows.
#[derive(Clone)]
pub struct HttpSettings {
    pub config: Arc<NodeConfig>,
    /// The keys of `zwirn.http.tls.listener`.
    pub tls: Option<tls::Server>,
}

/// A message from the node's loop to the endpoint.
enum Message {
    Reply(Route, Reply),
    Settings(HttpSettings),
}

/// The endpoint's sockets, before its thread starts.
pub struct Http {
    listeners: Vec<TcpListener>,
    handoffs: HandoffSink,
}

/// The loop's side of a running endpoint. Dropping it ends the endpoint's thread.
pub struct HttpHandle {
    questions: Receiver<Route>,
    messages: Sender<Message>,
    waker: Waker,
}

impl Http {
    pub fn open(addresses: &[SocketAddr], handoffs: HandoffSink) -> Result<Http, String> {
        let open = |address: &SocketAddr| {
            sockets::open(*address, BACKLOG, IpPreference::from_env())
                .and_then(|socket| {
                    socket2::SockRef::from(&socket).set_send_buffer_size(SEND_BUFFER_BYTES).map(|()| socket)
                })
                .map_err(|error| {
                    format!("health and metrics: cannot listen on {address}: {error}; choose another port")
                })
        };
        // A wildcard comes last, so that it leaves IPv6 to another address with the same port.
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| address.ip().is_unspecified());
        Ok(Http { listeners: addresses.iter().map(open).collect::<Result<_, _>>()?, handoffs })
    }

    pub fn local_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.listeners.iter().filter_map(|listener| listener.local_addr().ok())
    }

    /// Starts the thread if there is an address. It wakes `node` after each question.
    pub fn start(
        self,
        settings: HttpSettings,
        node: Arc<Waker>,
        connections_max: usize,
    ) -> io::Result<Option<HttpHandle>> {
        if self.listeners.is_empty() {
            return Ok(None);
        }
        let ((ask, questions), (messages, inbox)) = (channel(), channel());
        let node = endpoint::NodeLink { ask, waker: node, inbox };
        let (endpoint, waker) = endpoint::Endpoint::new(self, settings, node, connections_max)?;
        std::thread::Builder::new().name("http".to_owned()).spawn(move || endpoint.run())?;
        Ok(Some(HttpHandle { questions, messages, waker }))
    }
}

impl HttpHandle {
    /// Each question needs exactly one [`HttpHandle::reply`].
    pub fn questions(&self) -> impl Iterator<Item = Route> {
        self.questions.try_iter()
    }

    pub fn reply(&self, route: Route, reply: Reply) {
        self.send(Message::Reply(route, reply));
    }

    pub fn follow(&self, settings: HttpSettings) {
        self.send(Message::Settings(settings));
    }

    fn send(&self, message: Message) {
        // The thread outlives this handle.
        let _ = self.messages.send(message);
        let _ = self.waker.wake();
    }
}
