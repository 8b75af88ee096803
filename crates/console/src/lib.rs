//! The page at `/` of the HTTP endpoint and its API, `/api/v1` (docs/page.md).
//!
//! The server hands over every connection whose request it does not answer itself. A thread of this crate then queries the
//! cluster as an ordinary client, through a listener of the node and with the visitor's credentials. The page therefore shows
//! only what the visitor may see, and it cannot block the node. Threads, waits and responses are bounded.
//!
//! The console serves only connections from this machine unless the configuration allows others. It always refuses
//! cross-site requests.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod access;
mod actions;
mod api;
mod cluster;
mod events;
mod groups;
mod lag;
mod live;
mod load;
mod offsets;
mod records;
mod request;
mod schema;
mod search;
mod share_groups;
mod situation;
mod streams_groups;
mod topics;

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use access::{AccessError, ClusterAccess};
use api::Session;
use metadata::config::NodeConfig;
pub use request::RequestHead;
use request::{CSRF_HEADER, Request};

/// Each connection has a thread. A browser keeps one open for live updates and a few more briefly.
const CONNECTIONS_MAX: usize = 48;
/// A client that neither reads nor finishes its request for this long is disconnected.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

const API: &str = "/api/v1/";
const UNAUTHORIZED: &str = "401 Unauthorized";

const PAGE: &str = include_str!("../page/index.html");
const SCRIPT: &str = include_str!("../page/page.js");
const STYLE: &str = include_str!("../page/page.css");

pub(crate) struct Response {
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl Response {
    fn json(body: serde_json::Value) -> Response {
        Response { status: "200 OK", content_type: "application/json", body: body.to_string() }
    }

    fn error(status: &'static str, why: &str) -> Response {
        let body = serde_json::json!({ "error": why }).to_string();
        Response { status, content_type: "application/json", body }
    }

    fn file(content_type: &'static str, body: &str) -> Response {
        Response { status: "200 OK", content_type, body: body.to_owned() }
    }
}

/// The page loads nothing from other origins, and no site may frame it.
const HEADERS: &str = "Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
     X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\nCross-Origin-Resource-Policy: same-origin\r\n\
     Cache-Control: no-store\r\nConnection: close\r\n";

/// A connection that the server has handed over.
pub struct Connection {
    /// This carries plain text even if the client uses TLS.
    pub stream: TcpStream,
    pub peer: IpAddr,
    pub is_encrypted: bool,
    /// The bytes that the server has read beyond the head.
    pub body_start: Vec<u8>,
    pub config: Arc<NodeConfig>,
}

#[derive(Default)]
pub struct Console {
    open: Arc<AtomicUsize>,
    shared: Arc<OnceLock<Arc<Shared>>>,
}

/// The state that all visitors share. It holds nothing that depends on a visitor's rights.
pub(crate) struct Shared {
    budget: search::Budget,
    registry: Option<schema::Registry>,
}

impl Shared {
    fn new(config: &NodeConfig) -> Shared {
        let budget = search::Budget::new(config.zwirn_console_search_max_bytes_per_second);
        Shared { budget, registry: schema::Registry::of(config) }
    }
}

impl Console {
    pub fn serve(&self, connection: Connection, head: RequestHead) {
        let (open, shared) = (self.open.clone(), self.shared.clone());
        if open.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX {
            open.fetch_sub(1, Ordering::Relaxed);
            let busy = Response::error("503 Service Unavailable", "the page has too many open connections");
            let _ = send(&connection.stream, &busy, head.method != "HEAD");
            return;
        }
        let serve = move || {
            // This may read a trust store, so it does not run on the node's thread.
            let shared = shared.get_or_init(|| Arc::new(Shared::new(&connection.config)));
            let _ = connection.respond(head, shared);
            open.fetch_sub(1, Ordering::Relaxed);
        };
        // If the thread cannot start, the connection closes.
        if std::thread::Builder::new().name("console".to_owned()).spawn(serve).is_err() {
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Connection {
    fn respond(&self, head: RequestHead, shared: &Arc<Shared>) -> std::io::Result<()> {
        let (stream, with_body) = (&self.stream, head.method != "HEAD");
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        let request = match Request::read(head, self.body_start.as_slice().chain(stream)) {
            Ok(request) => request,
            Err(why) => return send(stream, &Response::error("400 Bad Request", why), with_body),
        };
        if let Some(why) = self.refusal(&request) {
            return send(stream, &Response::error("403 Forbidden", &why), with_body);
        }
        let response = match (request.is_read_only(), request.path.as_str()) {
            (is_read_only, path) if path.starts_with(API) => match self.open_session(&request, shared) {
                Ok(mut session) => match path.strip_prefix("/api/v1/live/").filter(|_| is_read_only) {
                    Some(route) => return live::stream(stream, &mut session, route, &request),
                    None => api::respond(&mut session, &path[API.len()..], &request),
                },
                Err(refusal) => refusal,
            },
            // A browser prompts for credentials when the page itself answers 401.
            (true, "/") => match self.open_session(&request, shared) {
                Err(refusal) if refusal.status == UNAUTHORIZED => refusal,
                _ => Response::file("text/html; charset=utf-8", PAGE),
            },
            (true, "/page.js") => Response::file("text/javascript; charset=utf-8", SCRIPT),
            (true, "/page.css") => Response::file("text/css; charset=utf-8", STYLE),
            _ => Response::error("404 Not Found", "try /, /healthz, /readyz, /can-stop or /metrics"),
        };
        send(stream, &response, with_body)
    }

    fn is_local(&self) -> bool {
        self.peer.is_loopback()
    }

    /// The reason to refuse a request regardless of its credentials.
    fn refusal(&self, request: &Request) -> Option<String> {
        let config = &self.config;
        let advertised: Vec<&str> = config.advertised_listeners.iter().map(|endpoint| endpoint.host.as_str()).collect();
        let allowed = &config.zwirn_console_allowed_hosts;
        let why = if !self.is_local() && !config.zwirn_console_remote_enable {
            "the page is served only to this machine; use ssh -L or kubectl port-forward, or set \
             zwirn.console.remote.enable=true"
        } else if !request.has_known_host(&advertised, allowed) {
            "the Host header does not name this node; if a proxy uses that name, add it to zwirn.console.allowed.hosts"
        } else if request.is_cross_site(allowed) {
            "the request comes from another site; if that site is your proxy, add its name to zwirn.console.allowed.hosts"
        } else if request.is_read_only() {
            return None;
        } else if !config.zwirn_console_write_enable {
            "the page is read-only; set zwirn.console.write.enable=true in the node's file to allow changes"
        } else if !request.has_csrf_header() {
            return Some(format!("a request that changes something needs the header {CSRF_HEADER}, with any value"));
        } else {
            return None;
        };
        Some(why.to_owned())
    }

    fn open_session(&self, request: &Request, shared: &Arc<Shared>) -> Result<Session, Response> {
        let forbidden = |why: &str| Response::error("403 Forbidden", why);
        let access = ClusterAccess::of(&self.config).ok_or_else(|| {
            forbidden(
                "the page needs a listener that accepts passwords or needs no login, and this node has none; \
                 zwirn why and the other tools log in with --command-config",
            )
        })?;
        if access.is_encrypted() && access.needs_login() && !self.is_encrypted && !self.is_local() {
            return Err(forbidden(
                "the password would cross the network unencrypted; set zwirn.http.tls.listener and use HTTPS",
            ));
        }
        match access.connect(request) {
            Ok(client) => Ok(Session {
                client,
                node_clients: Default::default(),
                timestamps: Default::default(),
                shared: shared.clone(),
                node: self.config.node_id,
                user: request.credentials().map(|(name, _)| name).filter(|_| access.needs_login()),
                may_write: self.config.zwirn_console_write_enable,
            }),
            Err(AccessError::Unauthenticated(why)) => Err(Response::error(UNAUTHORIZED, &why)),
            Err(AccessError::Forbidden(why)) => Err(forbidden(why)),
            Err(AccessError::Unavailable(why)) => Err(Response::error("502 Bad Gateway", &why)),
        }
    }
}

fn send(mut stream: &TcpStream, response: &Response, with_body: bool) -> std::io::Result<()> {
    let Response { status, content_type, body } = response;
    let length = body.len();
    let more =
        if *status == UNAUTHORIZED { "WWW-Authenticate: Basic realm=\"Zwirn\", charset=\"UTF-8\"\r\n" } else { "" };
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n{more}{HEADERS}\r\n");
    stream.write_all(head.as_bytes())?;
    if with_body { stream.write_all(body.as_bytes()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// None of the routes used here connects to the cluster.
    fn exchange(line: &str, headers: &str) -> String {
        let text = "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
                    controller.listener.names=CONTROLLER\nlisteners=PLAINTEXT://127.0.0.1:1\n\
                    zwirn.console.allowed.hosts=ui.example\n";
        let config = Arc::new(NodeConfig::from_text(text, "f", &[]).expect("valid").0);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, peer) = listener.accept().unwrap();
        let connection = Connection { stream, peer: peer.ip(), is_encrypted: false, body_start: Vec::new(), config };
        Console::default().serve(connection, request::tests::head(line, headers));
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn head_is_get_without_the_body() {
        for (path, status) in [("/", 200), ("/page.css", 200), ("/api/v1/visitor", 200), ("/nothing", 404)] {
            let [get, head] = ["GET", "HEAD"].map(|method| exchange(&format!("{method} {path}"), "host: localhost"));
            assert!(get.starts_with(&format!("HTTP/1.1 {status} ")) && get.len() > head.len(), "{get}");
            assert_eq!(get.split_inclusive("\r\n\r\n").next(), Some(head.as_str()));
        }
    }

    #[test]
    fn event_streams_ask_proxies_not_to_buffer() {
        let head = exchange("HEAD /api/v1/live/visitor", "host: localhost");
        assert!(head.contains("\r\nX-Accel-Buffering: no\r\n") && head.ends_with("\r\n\r\n"), "{head}");
    }

    #[test]
    fn a_combined_stream_takes_few_queries_with_plain_names() {
        let status =
            |query: &str| exchange(&format!("HEAD /api/v1/live/?{query}"), "host: localhost")[9..12].to_owned();
        assert_eq!(status("a=visitor&b=visitor"), "200");
        assert_eq!(["", "a%0Adata=visitor", "a=1&b=1&c=1&d=1&e=1"].map(status), ["400"; 3]);
    }

    #[test]
    fn the_key_allows_a_proxys_host_name() {
        assert!(exchange("GET /page.css", "host: ui.example").starts_with("HTTP/1.1 200 "));
        let refusal = exchange("GET /page.css", "host: other.example");
        assert!(refusal.starts_with("HTTP/1.1 403 ") && refusal.contains("zwirn.console.allowed.hosts"), "{refusal}");
    }
}
