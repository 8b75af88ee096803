//! The page at `/` of the HTTP endpoint and its API, `/api/v1` (docs/page.md).
//!
//! The server hands over every connection whose request it does not answer itself. A thread of this crate then queries the
//! cluster as an ordinary client, through a listener of the node and with the visitor's credentials. The page therefore shows
//! only what the visitor may see, and it cannot block the node. Threads and waits are bounded, all memory
//! draws on one budget (`memory.rs`), and a child process parses schemas and the content of records (`decoder`).
//!
//! The console serves only connections from this machine unless the configuration allows others. It always refuses
//! cross-site requests.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod access;
mod actions;
mod api;
mod cluster;
mod consume;
mod decoder;
mod events;
mod group_offsets;
mod groups;
mod lag;
mod live;
mod load;
mod memory;
mod mirrors;
mod offsets;
mod parameters;
mod records;
mod request;
mod response;
mod schema;
mod search;
mod share_groups;
mod situation;
mod slots;
mod streams_groups;
mod topics;

use std::io::Read;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use access::{AccessError, ClusterAccess};
use api::{ApiError, Session};
pub use consume::consume;
pub use decoder::{Launcher, exercise_decoders, serve_decoder};
use memory::{Account, MemoryBudget, SessionMemory, THREAD_BYTES};
use metadata::config::NodeConfig;
pub use request::RequestHead;
use request::{CSRF_HEADER, Request};
use response::{PacedSocket, Response, UNAUTHORIZED};
use slots::Slots;

/// Each connection has a thread. A browser keeps one open for live updates and a few more briefly.
const CONNECTIONS_MAX: usize = 48;
const ADDRESS_CONNECTIONS_MAX: usize = 40;
/// The live streams of a user at an address. The rest of the address's connections remain for the other users of a proxy.
const VISITOR_STREAMS_MAX: usize = 32;
/// After a refusal, this much of the body is read and dropped. Unread bytes would reset the connection and destroy the reply.
const DISCARDED_BYTES_MAX: u64 = 1 << 20;

const API: &str = "/api/v1/";

const PAGE: &str = include_str!("../page/index.html");
const SCRIPT: &str = include_str!("../page/page.js");
const STYLE: &str = include_str!("../page/page.css");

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

pub struct Console {
    open: Arc<AtomicUsize>,
    addresses: Slots<IpAddr>,
    memory: Arc<MemoryBudget>,
    launcher: Launcher,
    shared: Arc<OnceLock<Arc<Shared>>>,
}

/// The state that all visitors share. It holds nothing that depends on a visitor's rights.
pub(crate) struct Shared {
    budget: search::Budget,
    memory: Arc<MemoryBudget>,
    processes: decoder::ProcessPool,
    registry: Option<schema::Registry>,
    streams: Slots<(IpAddr, Option<String>)>,
}

impl Shared {
    fn new(config: &NodeConfig, memory: Arc<MemoryBudget>, launcher: Launcher) -> Shared {
        let budget = search::Budget::new(config.zwirn_console_search_max_bytes_per_second);
        Shared {
            budget,
            memory,
            processes: decoder::ProcessPool::new(launcher),
            registry: schema::Registry::of(config),
            streams: Slots::new(VISITOR_STREAMS_MAX),
        }
    }
}

impl Console {
    /// All visitors together can make the page hold `memory_bytes`. Records of 1 MiB need a budget of 32 MiB.
    pub fn new(memory_bytes: usize, launcher: Launcher) -> Console {
        Console {
            open: Arc::default(),
            addresses: Slots::new(ADDRESS_CONNECTIONS_MAX),
            memory: MemoryBudget::new(memory_bytes),
            launcher,
            shared: Arc::default(),
        }
    }

    /// This does not block.
    pub fn serve(&self, connection: Connection, head: RequestHead) {
        let (open, shared, memory, launcher) =
            (self.open.clone(), self.shared.clone(), self.memory.clone(), self.launcher);
        let account = memory.account();
        let slot = self.addresses.take(connection.peer);
        let admitted = match open.fetch_add(1, Ordering::Relaxed) {
            CONNECTIONS_MAX.. => {
                Err(format!("the page has reached its limit of {CONNECTIONS_MAX} connections; try again"))
            }
            _ if slot.is_none() => {
                Err(format!("this address has reached its limit of {ADDRESS_CONNECTIONS_MAX} connections; try again"))
            }
            _ => account.lease(THREAD_BYTES).map_err(|shortage| shortage.0),
        };
        let lease = match admitted {
            Ok(lease) => lease,
            Err(why) => {
                open.fetch_sub(1, Ordering::Relaxed);
                let _ =
                    Response::error("503 Service Unavailable", &why).send(&connection.stream, head.method != "HEAD");
                return;
            }
        };
        let serve = move || {
            // This may read a trust store, so it does not run on the endpoint's thread.
            let shared = shared.get_or_init(|| Arc::new(Shared::new(&connection.config, memory, launcher)));
            let _ = connection.respond(head, shared, account);
            drop((lease, slot));
            open.fetch_sub(1, Ordering::Relaxed);
        };
        // If the thread cannot start, the connection closes.
        if std::thread::Builder::new().name("console".to_owned()).spawn(serve).is_err() {
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Connection {
    fn respond(&self, head: RequestHead, shared: &Arc<Shared>, account: Arc<Account>) -> std::io::Result<()> {
        let (stream, with_body) = (&self.stream, head.method != "HEAD");
        stream.set_nonblocking(false)?;
        let (mut request, memory) = (Request::new(head), SessionMemory::new(account));
        let mut input = self.body_start.as_slice().chain(PacedSocket::new(stream));
        let admitted = match self.refusal(&request) {
            Some(why) => Err(ApiError::forbidden(why)),
            None => request.read_body(&mut input, &memory.account),
        };
        let _body_lease = match admitted {
            Ok(lease) => lease,
            Err(error) => {
                Response::from(memory.end_query().unwrap_or(error)).send(stream, with_body)?;
                stream.shutdown(Shutdown::Write)?;
                let unread = request.unread_bytes().min(DISCARDED_BYTES_MAX);
                return std::io::copy(&mut input.take(unread), &mut std::io::sink()).map(drop);
            }
        };
        let response = match (request.is_read_only(), request.path.as_str()) {
            (is_read_only, path) if path.starts_with(API) => match self.open_session(&request, shared, memory) {
                Ok(mut session) => match path.strip_prefix("/api/v1/live/").filter(|_| is_read_only) {
                    Some(route) => match shared.streams.take((self.peer, session.user.clone())) {
                        Some(_slot) => return live::stream(stream, &mut session, route, &request),
                        None => {
                            let why =
                                format!("this visitor has reached its limit of {VISITOR_STREAMS_MAX} live streams");
                            Response::error("503 Service Unavailable", &why)
                        }
                    },
                    None => api::respond(&mut session, &path[API.len()..], &request),
                },
                Err(refusal) => refusal,
            },
            // A browser prompts for credentials when the page itself answers 401.
            (true, "/") => match self.open_session(&request, shared, memory) {
                Err(refusal) if refusal.status == UNAUTHORIZED => refusal,
                _ => Response::file("text/html; charset=utf-8", PAGE),
            },
            (true, "/page.js") => Response::file("text/javascript; charset=utf-8", SCRIPT),
            (true, "/page.css") => Response::file("text/css; charset=utf-8", STYLE),
            _ => Response::error("404 Not Found", "try /, /healthz, /readyz, /can-stop or /metrics"),
        };
        response.send(stream, with_body)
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

    fn open_session(
        &self,
        request: &Request,
        shared: &Arc<Shared>,
        memory: Arc<SessionMemory>,
    ) -> Result<Session, Response> {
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
        match access.connect(request, self.peer, &memory) {
            Ok(client) => Ok(Session {
                client,
                node_clients: Default::default(),
                timestamps: Default::default(),
                shared: shared.clone(),
                memory,
                node: self.config.node_id.0,
                user: request.credentials().map(|(name, _)| name).filter(|_| access.needs_login()),
                may_write: self.config.zwirn_console_write_enable,
            }),
            Err(AccessError::Unauthenticated(why)) => Err(Response::error(UNAUTHORIZED, &why)),
            Err(AccessError::Forbidden(why)) => Err(forbidden(why)),
            Err(AccessError::Unavailable(why)) => Err(memory.end_query().unwrap_or(why.into()).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// None of the routes used here connects to the cluster.
    fn exchange(line: &str, headers: &str) -> String {
        let mut response = String::new();
        let console = Console::new(32 << 20, decoder::tests::in_thread);
        open(&console, 1, line, headers).read_to_string(&mut response).unwrap();
        response
    }

    /// The console sees a client at 127.0.0.`host`.
    fn open(console: &Console, host: u8, line: &str, headers: &str) -> TcpStream {
        let text = "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
                    controller.listener.names=CONTROLLER\nlisteners=PLAINTEXT://127.0.0.1:1\n\
                    zwirn.console.allowed.hosts=ui.example\n";
        let config = Arc::new(NodeConfig::from_text(text, "f", &[]).expect("valid").0);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, peer) = (listener.accept().unwrap().0, [127, 0, 0, host].into());
        let connection = Connection { stream, peer, is_encrypted: false, body_start: Vec::new(), config };
        console.serve(connection, request::tests::head(line, headers));
        client
    }

    #[test]
    fn the_streams_of_one_visitor_leave_room_for_others() {
        let (console, mut clients) = (Console::new(32 << 20, decoder::tests::in_thread), Vec::new());
        let mut is_served = |host, line: &str| {
            let (mut client, mut status) = (open(&console, host, line, "host: localhost"), [0; 12]);
            client.read_exact(&mut status).unwrap();
            clients.push(client);
            status.ends_with(b"200")
        };
        let stream = "GET /api/v1/live/?a=visitor";
        assert_eq!((0..CONNECTIONS_MAX).take_while(|_| is_served(1, stream)).count(), VISITOR_STREAMS_MAX);
        assert!(is_served(1, "GET /page.css") && is_served(2, stream));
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
