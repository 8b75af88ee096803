//! The connections that this node opens to other nodes: version negotiation, requests in flight and timeouts.
//!
//! A link belongs to one [`Peer`], which is a purpose and an address, so that a slow fetch never delays a vote. Links
//! do not retry: a lost link returns each of its requests to the owner, which decides whether to send it again.

mod log_in;

use std::collections::{BTreeMap, VecDeque};

use metadata::config::NodeConfig;
use metadata::image::Endpoint;
use protocol::NodeId;
use protocol::api::ApiKey;
use protocol::codec::{Decode, Request};
use protocol::header::{decode_request_header, decode_response_header, encode_request};
use protocol::messages::{ApiVersionsRequest, ApiVersionsResponse};
use protocol::time::Now;
use protocol::wire::{EncodeError, Reader, UnknownTags};
use security::Nonces;
use security::sasl::{self, Login};

use crate::effect::{Effect, Frame, LinkId};

/// The number of requests that may wait on one link. Owners keep fewer in flight, so reaching it is a bug.
pub(crate) const REQUESTS_MAX: usize = 4096;
const CONNECT_TIMEOUT: &str = "socket.connection.setup.timeout.ms";
/// The connection timeout if the file sets none. A dead host that sends nothing must not hold a request any longer.
/// DIFFERS: Kafka's connection timeout starts at 10 s and doubles after each failure, up to
/// `socket.connection.setup.timeout.max.ms`. Zwirn's is a constant 5 s by default.
const CONNECT_TIMEOUT_MS: i64 = 5_000;
const CLIENT_SOFTWARE: &str = "zwirn";
/// The backoff after a failed connection attempt doubles each time, as in Kafka.
/// DIFFERS: Kafka's reconnect backoff starts at 50 ms and always runs to its end. Zwirn's starts at 20 ms, and an
/// incoming connection from another node resets it.
const BACKOFF_MIN_MS: i64 = 20;
const BACKOFF_MAX_MS: i64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Votes and fetches of the metadata quorum.
    Quorum,
    /// Requests of this broker to the active controller.
    Control,
    /// Clients' requests to the active controller, which must not delay this broker's heartbeats and ISR changes.
    Forwarding,
    /// Forwarded changes of users and ACLs. The controller's responses wait for all brokers, so no other request may
    /// queue behind them.
    Access,
    /// Fetches of this broker from a partition leader, by the fetcher with this index.
    Replication(u8),
    /// Requests between transaction coordinators and partition leaders, in both directions.
    Transactions,
    /// Checks of a producer's transaction, which must not queue behind another transaction's markers.
    Verification,
    /// A group coordinator's requests for end offsets, which must not queue behind markers either.
    EndOffsets,
    /// Probes of a partition leader, which must not queue behind a fetch.
    Handover,
    /// Fetches of the batches that replace a damaged range.
    Repair,
    /// Requests for the digest of a replica, which wait for its disk.
    Comparison,
    /// Produce requests with dead letters, which wait for the followers of their topic.
    DeadLetters,
    /// Checks of whether a node's process still listens, and of how promptly it answers.
    Probe,
    /// Requests to a share coordinator, which wait for the replication of their records.
    ShareState,
    /// Requests for a sign of life before this node is stopped. Their timeout must not close another link.
    StopCheck,
    /// Requests for `__remote_log_metadata`, and a follower's questions before it skips to remote storage.
    RemoteLogs,
    /// Requests for the state of the mirrors that another broker leads.
    Mirrors,
    /// A mirror's requests to a broker of its source, apart from fetches.
    Source,
    /// A mirror's fetches from a broker of its source, by the fetcher with this index.
    SourceFetch(u8),
}

impl Purpose {
    pub fn is_of_other_cluster(self) -> bool {
        matches!(self, Purpose::Source | Purpose::SourceFetch(_))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub purpose: Purpose,
    /// The name of the peer's listener, which determines whether and how this node logs in.
    pub listener: String,
    pub host: String,
    pub port: u16,
}

impl Peer {
    pub fn is_at(&self, endpoint: &Endpoint) -> bool {
        (&self.listener, &self.host, self.port) == (&endpoint.name, &endpoint.host, endpoint.port)
    }
}

/// Why a request came back without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The peer closed the connection or could not be reached.
    Disconnected,
    /// The connection was refused: the process has exited or has not started yet.
    Refused,
    TimedOut,
    /// The peer and this node have no version of this request in common.
    UnsupportedVersion,
}

/// The result of an attempt to reach a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The peer has answered ApiVersions.
    Made,
    Refused,
    /// The connection failed for another reason.
    Unreached,
    /// The peer accepted the connection but does not answer.
    Silent,
    /// The connection closed after it had been made.
    Lost,
    /// The peer belongs to another cluster.
    Foreign,
    /// The peer rejected this node's login.
    Denied,
    /// The peer requires a login, and this node has no credentials or token for it.
    NoCredentials,
    /// The peer accepted the login but denies this node's requests.
    Unauthorized,
}

/// Encodes the frame from the version, the correlation id and the client id.
type Build = Box<dyn FnOnce(i16, i32, &str) -> Result<Vec<u8>, EncodeError> + Send + Sync>;

/// A request to another node.
pub struct Outgoing {
    pub key: ApiKey,
    /// The range of versions that this node can send.
    versions: (i16, i16),
    build: Build,
}

impl Outgoing {
    /// The request may use any version that the codec knows.
    pub fn new<M: Request + Send + Sync + 'static>(message: M) -> Outgoing {
        Outgoing::within((i16::MIN, i16::MAX), message)
    }

    pub fn within<M: Request + Send + Sync + 'static>(versions: (i16, i16), message: M) -> Outgoing {
        Outgoing::for_version(versions, |_| message)
    }

    /// Leaves out the request's own tagged fields if the peer's version has none.
    pub fn with_optional_tags<M: Request + Send + Sync + 'static>(
        mut message: M,
        tags: fn(&mut M) -> &mut UnknownTags,
    ) -> Outgoing {
        Outgoing::for_version((i16::MIN, i16::MAX), move |version| {
            if version < M::FLEXIBLE_FROM {
                *tags(&mut message) = UnknownTags::default();
            }
            message
        })
    }

    fn for_version<M: Request>(
        (min, max): (i16, i16),
        message: impl FnOnce(i16) -> M + Send + Sync + 'static,
    ) -> Outgoing {
        let versions = (min.max(*M::VERSIONS.start()), max.min(*M::VERSIONS.end()));
        let build: Build =
            Box::new(move |version, id, client| encode_request(M::KEY, version, id, Some(client), &message(version)));
        Outgoing { key: M::KEY, versions, build }
    }

    /// Returns the newest version and the frame encoded in it.
    pub fn newest(self, client_id: &str) -> (i16, Vec<u8>) {
        let version = self.versions.1;
        (version, (self.build)(version, 0, client_id).expect("a request of our own fits its newest version"))
    }
}

struct Queued<P> {
    request: Outgoing,
    pending: P,
    timeout_ms: i64,
}

struct InFlight<P> {
    key: ApiKey,
    version: i16,
    deadline_ms: i64,
    pending: P,
}

enum State {
    /// The link waits for its reconnect backoff to end.
    Waiting,
    Connecting,
    Negotiating,
    /// `None` during the SASL handshake, and the client's state during authentication.
    LoggingIn(Option<sasl::Client>),
    Up,
}

/// The failed attempts since the last successful one.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    in_a_row: u32,
    last_ms: i64,
}

impl Backoff {
    fn over_ms(&self) -> i64 {
        self.last_ms + (BACKOFF_MIN_MS << (self.in_a_row - 1).min(16)).min(BACKOFF_MAX_MS)
    }
}

struct Link<P> {
    peer: Peer,
    client_id: String,
    state: State,
    versions: BTreeMap<i16, (i16, i16)>,
    deadline_ms: i64,
    /// The time to reauthenticate. The peer ends the session some time after it.
    renew_ms: i64,
    queue: VecDeque<Queued<P>>,
    in_flight: BTreeMap<i32, InFlight<P>>,
    correlation_next: i32,
}

/// A response to one of this node's requests. The body starts at `body_at` in the frame.
pub struct Answered<P> {
    pub pending: P,
    pub version: i16,
    pub body_at: usize,
}

/// The traffic on the metadata quorum's links (`raft-channel-metrics`).
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumChannel {
    pub requests: u64,
    pub responses: u64,
    pub bytes_out: u64,
    pub bytes_in: u64,
}

pub struct Links<P> {
    pub quorum_channel: QuorumChannel,
    /// This is the node id, as in Kafka's brokers.
    client_id: String,
    /// The timeout covers the TCP connection and ApiVersions together.
    connect_timeout_ms: i64,
    /// The credentials, by listener name.
    logins: BTreeMap<String, Login>,
    nonces: Nonces,
    next: u64,
    by_id: BTreeMap<LinkId, Link<P>>,
    by_peer: BTreeMap<Peer, LinkId>,
    /// Probes have no entry: their first refusal matters, and they have their own backoff.
    backoff: BTreeMap<Peer, Backoff>,
    /// The API versions of the most recently contacted controller.
    controller_versions: BTreeMap<i16, (i16, i16)>,
    /// Requests that failed, until their owners take them.
    failed: VecDeque<(P, Failure)>,
    /// The results of attempts and the losses of connections, until the node takes them.
    contacts: VecDeque<(Peer, Contact)>,
}

impl<P> Links<P> {
    pub fn new(config: &NodeConfig) -> Self {
        let is_set = config.properties.contains_key(CONNECT_TIMEOUT);
        Self {
            quorum_channel: QuorumChannel::default(),
            client_id: config.node_id.to_string(),
            connect_timeout_ms: if is_set { config.socket_connection_setup_timeout_ms } else { CONNECT_TIMEOUT_MS },
            logins: config.sasl.logins.clone(),
            nonces: Nonces::new([0; 32]),
            next: 0,
            by_id: BTreeMap::new(),
            by_peer: BTreeMap::new(),
            backoff: BTreeMap::new(),
            controller_versions: BTreeMap::new(),
            failed: VecDeque::new(),
            contacts: VecDeque::new(),
        }
    }

    pub fn set_secret(&mut self, secret: [u8; 32]) {
        self.nonces = Nonces::new(secret);
    }

    /// Sets the credentials for future connections.
    pub fn set_logins(&mut self, config: &NodeConfig) {
        self.logins.clone_from(&config.sasl.logins);
    }

    /// The versions of an API that the controller supports. Before the first contact, all versions count as supported.
    pub fn of_controller(&self, key: ApiKey) -> Option<(i16, i16)> {
        if self.controller_versions.is_empty() {
            return Some((0, i16::MAX));
        }
        self.controller_versions.get(&(key as i16)).copied()
    }

    /// Sends a request, opening the link if there is none. Returns the time at which the links need a turn for it.
    pub fn request(
        &mut self,
        peer: &Peer,
        request: Outgoing,
        (pending, timeout_ms): (P, i64),
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> i64 {
        let id = self.link_to(peer, now, effects);
        let link = self.by_id.get_mut(&id).expect("link_to made or found it");
        if link.queue.len() + link.in_flight.len() >= REQUESTS_MAX {
            self.failed.push_back((pending, Failure::Disconnected));
            return now.mono_ms;
        }
        let is_up = matches!(link.state, State::Up) && now.mono_ms < link.renew_ms;
        link.queue.push_back(Queued { request, pending, timeout_ms });
        self.drain(id, now, effects);
        if is_up && self.failed.is_empty() { now.mono_ms + timeout_ms } else { now.mono_ms }
    }

    fn link_to(&mut self, peer: &Peer, now: Now, effects: &mut Vec<Effect>) -> LinkId {
        if let Some(id) = self.by_peer.get(peer) {
            return *id;
        }
        let id = LinkId(self.next);
        self.next += 1;
        let link = Link {
            peer: peer.clone(),
            // Another cluster would take a node id for one of its own.
            client_id: if peer.purpose.is_of_other_cluster() { &peer.listener } else { &self.client_id }.clone(),
            state: State::Waiting,
            versions: BTreeMap::new(),
            deadline_ms: self.backoff.get(peer).map_or(now.mono_ms, Backoff::over_ms),
            renew_ms: i64::MAX,
            queue: VecDeque::new(),
            in_flight: BTreeMap::new(),
            correlation_next: 0,
        };
        self.by_id.insert(id, link);
        self.by_peer.insert(peer.clone(), id);
        self.dial_due(now, effects);
        id
    }

    fn dial_due(&mut self, now: Now, effects: &mut Vec<Effect>) {
        for (id, link) in &mut self.by_id {
            if matches!(link.state, State::Waiting) && link.deadline_ms <= now.mono_ms {
                link.state = State::Connecting;
                link.deadline_ms = now.mono_ms.saturating_add(self.connect_timeout_ms);
                let Peer { listener, host, port, .. } = link.peer.clone();
                effects.push(Effect::Connect { link: *id, listener, host, port });
            }
        }
    }

    /// Resets the backoffs, because an incoming connection may come from a peer that has just restarted.
    pub fn on_peer_connected(&mut self) {
        for backoff in self.backoff.values_mut() {
            backoff.in_a_row = 1;
        }
        for link in self.by_id.values_mut().filter(|link| matches!(link.state, State::Waiting)) {
            link.deadline_ms = self.backoff.get(&link.peer).map_or(i64::MIN, Backoff::over_ms);
        }
    }

    /// Takes the next request that failed without a response.
    pub fn next_failed(&mut self) -> Option<(P, Failure)> {
        self.failed.pop_front()
    }

    /// Takes the next result of a contact with a peer.
    pub fn next_contact(&mut self) -> Option<(Peer, Contact)> {
        self.contacts.pop_front()
    }

    /// Returns the peers of these purposes to which a request can be sent at once.
    pub fn connected_peers(&self, purposes: &[Purpose]) -> Vec<Peer> {
        let is_wanted = |link: &&Link<P>| matches!(link.state, State::Up) && purposes.contains(&link.peer.purpose);
        self.by_id.values().filter(is_wanted).map(|link| link.peer.clone()).collect()
    }

    pub fn purpose(&self, id: LinkId) -> Option<Purpose> {
        self.by_id.get(&id).map(|link| link.peer.purpose)
    }

    pub fn up(&mut self, id: LinkId, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        link.state = State::Negotiating;
        self.backoff.remove(&link.peer);
        let hello = ApiVersionsRequest {
            client_software_name: CLIENT_SOFTWARE.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        // Version 3 is the newest that every broker since 2.4 reads, and this node needs nothing from a later one.
        let frame = encode_request(ApiKey::ApiVersions, 3, -1, Some(&link.client_id), &hello)
            .expect("a fixed small message fits its fields");
        effects.push(Effect::Send { link: id, frame: Frame { bytes: frame, ..Frame::default() } });
    }

    /// Returns the purpose of the request that a frame answers, if the link is up.
    pub fn awaited(&self, id: LinkId, frame: &[u8]) -> Option<&P> {
        let link = self.by_id.get(&id).filter(|link| matches!(link.state, State::Up))?;
        link.in_flight.get(&i32::from_be_bytes(*frame.first_chunk()?)).map(|request| &request.pending)
    }

    /// Handles a frame from the peer. Returns `None` if the link consumed it, or if it was invalid and the link has
    /// closed.
    pub fn frame(&mut self, id: LinkId, frame: &[u8], now: Now, effects: &mut Vec<Effect>) -> Option<Answered<P>> {
        let link = self.by_id.get_mut(&id)?;
        if matches!(link.state, State::Negotiating) {
            let Some(versions) = negotiated(frame) else {
                tracing::warn!(peer = %link.peer.host, port = link.peer.port, "peer sent no valid ApiVersions response");
                self.drop_link(id, Failure::Disconnected, effects);
                return None;
            };
            if link.peer.purpose == Purpose::Control {
                self.controller_versions.clone_from(&versions);
            }
            link.versions = versions;
            self.log_in(id, now, effects);
            return None;
        }
        if matches!(link.state, State::LoggingIn(_)) {
            if let Err(why) = self.on_login_answer(id, frame, now, effects) {
                self.on_denied(id, Contact::Denied, &why, effects);
            }
            return None;
        }
        let correlation = frame.first_chunk::<4>().map(|bytes| i32::from_be_bytes(*bytes));
        let Some(request) = correlation.and_then(|c| link.in_flight.remove(&c)) else {
            tracing::warn!(peer = %link.peer.host, port = link.peer.port, "peer sent an unexpected response");
            self.drop_link(id, Failure::Disconnected, effects);
            return None;
        };
        if link.peer.purpose == Purpose::Quorum {
            self.quorum_channel.responses += 1;
            self.quorum_channel.bytes_in += frame.len() as u64;
        }
        let mut reader = Reader::new(frame);
        if decode_response_header(&mut reader, request.key, request.version).is_err() {
            self.failed.push_back((request.pending, Failure::Disconnected));
            self.drop_link(id, Failure::Disconnected, effects);
            return None;
        }
        let body_at = reader.position();
        self.renew(id, now, effects);
        Some(Answered { pending: request.pending, version: request.version, body_at })
    }

    pub fn down(&mut self, id: LinkId, refused: bool, now: Now) {
        let (failure, contact) = match refused {
            true => (Failure::Refused, Contact::Refused),
            false => (Failure::Disconnected, Contact::Unreached),
        };
        if let Some(link) = self.by_id.get(&id).filter(|link| matches!(link.state, State::Connecting)) {
            self.contacts.push_back((link.peer.clone(), contact));
            if link.peer.purpose != Purpose::Probe {
                let before = self.backoff.get(&link.peer).map_or(0, |backoff| backoff.in_a_row);
                let backoff = Backoff { in_a_row: before.saturating_add(1), last_ms: now.mono_ms };
                // Addresses that are no longer being tried are dropped.
                self.backoff.retain(|_, backoff| backoff.last_ms + 2 * BACKOFF_MAX_MS > now.mono_ms);
                self.backoff.insert(link.peer.clone(), backoff);
            }
        }
        self.forget(id, failure);
    }

    /// Closes the link to a peer that has not answered in time. Its requests fail as disconnected.
    pub fn give_up(&mut self, peer: &Peer, effects: &mut Vec<Effect>) {
        if let Some(id) = self.by_peer.get(peer).copied() {
            self.on_silence(id);
            self.drop_link(id, Failure::Disconnected, effects);
        }
    }

    /// Closes all links of a purpose. Their requests fail as disconnected.
    pub fn close_all(&mut self, purpose: Purpose, effects: &mut Vec<Effect>) {
        self.close_if(|peer| peer.purpose == purpose, effects);
    }

    pub fn close_if(&mut self, is_closed: impl Fn(&Peer) -> bool, effects: &mut Vec<Effect>) {
        let ids: Vec<LinkId> = self.by_peer.iter().filter(|(p, _)| is_closed(p)).map(|(_, id)| *id).collect();
        for id in ids {
            self.drop_link(id, Failure::Disconnected, effects);
        }
    }

    /// Fails the selected requests as disconnected, and leaves their links open. A request that is sent again therefore cannot overtake
    /// its first attempt, whose late response goes to `P::default()`.
    pub fn abandon(&mut self, is_selected: impl Fn(&Peer, &P) -> bool)
    where
        P: Default,
    {
        for Link { peer, in_flight, queue, .. } in self.by_id.values_mut() {
            for request in in_flight.values_mut().filter(|request| is_selected(peer, &request.pending)) {
                self.failed.push_back((std::mem::take(&mut request.pending), Failure::Disconnected));
            }
            for request in std::mem::take(queue) {
                match is_selected(peer, &request.pending) {
                    true => self.failed.push_back((request.pending, Failure::Disconnected)),
                    false => queue.push_back(request),
                }
            }
        }
    }

    /// Returns the requests that are queued or in flight.
    pub fn requests(&self) -> impl Iterator<Item = (&Peer, ApiKey, &P)> {
        self.by_id.values().flat_map(|link| {
            let queued = link.queue.iter().map(|it| (&link.peer, it.request.key, &it.pending));
            link.in_flight.values().map(|it| (&link.peer, it.key, &it.pending)).chain(queued)
        })
    }

    pub fn tick(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.next_deadline() > now.mono_ms {
            return;
        }
        let due = |link: &Link<P>| link.renew_ms <= now.mono_ms;
        let ids: Vec<LinkId> = self.by_id.iter().filter(|(_, link)| due(link)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.renew(id, now, effects));
        self.dial_due(now, effects);
        let late: Vec<LinkId> =
            self.by_id.iter().filter(|(_, link)| link.deadline() <= now.mono_ms).map(|(id, _)| *id).collect();
        for id in late {
            self.on_silence(id);
            self.drop_link(id, Failure::TimedOut, effects);
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.by_id.values().map(Link::next_deadline).min().unwrap_or(i64::MAX)
    }

    /// A closed link needs a turn at once, which returns its requests.
    pub fn deadline_of(&self, id: LinkId, now: Now) -> i64 {
        self.by_id.get(&id).map_or(now.mono_ms, Link::next_deadline)
    }

    fn on_silence(&mut self, id: LinkId) {
        let Some(link) = self.by_id.get(&id).filter(|link| !matches!(link.state, State::Waiting)) else { return };
        let contact = match link.state {
            State::Connecting => Contact::Unreached,
            State::LoggingIn(Some(sasl::Client::Away)) => Contact::NoCredentials,
            _ => Contact::Silent,
        };
        self.contacts.push_back((link.peer.clone(), contact));
    }

    fn drop_link(&mut self, id: LinkId, failure: Failure, effects: &mut Vec<Effect>) {
        if self.by_id.get(&id).is_some_and(|link| !matches!(link.state, State::Waiting)) {
            effects.push(Effect::Disconnect { link: id });
        }
        self.forget(id, failure);
    }

    fn forget(&mut self, id: LinkId, failure: Failure) {
        let Some(link) = self.by_id.remove(&id) else { return };
        self.by_peer.remove(&link.peer);
        for (_, request) in link.in_flight {
            self.failed.push_back((request.pending, failure));
        }
        for request in link.queue {
            self.failed.push_back((request.pending, failure));
        }
        if matches!(link.state, State::Up) {
            self.contacts.push_back((link.peer, Contact::Lost));
        }
    }

    fn drain(&mut self, id: LinkId, now: Now, effects: &mut Vec<Effect>) {
        self.renew(id, now, effects);
        let Some(link) = self.by_id.get_mut(&id) else { return };
        // Reauthentication needs a link with no request in flight.
        if !matches!(link.state, State::Up) || link.renew_ms <= now.mono_ms {
            return;
        }
        while let Some(Queued { request: Outgoing { key, versions, build }, pending, timeout_ms }) =
            link.queue.pop_front()
        {
            let theirs = link.versions.get(&(key as i16)).copied().unwrap_or((0, -1));
            let version = theirs.1.min(versions.1);
            if version < theirs.0 || version < versions.0 {
                self.failed.push_back((pending, Failure::UnsupportedVersion));
                continue;
            }
            let correlation = link.correlation_next;
            link.correlation_next = link.correlation_next.wrapping_add(1) & i32::MAX;
            match build(version, correlation, &link.client_id) {
                Ok(bytes) => {
                    if link.peer.purpose == Purpose::Quorum {
                        self.quorum_channel.requests += 1;
                        self.quorum_channel.bytes_out += bytes.len() as u64;
                    }
                    effects.push(Effect::Send { link: id, frame: Frame { bytes, ..Frame::default() } });
                }
                Err(error) => {
                    tracing::error!(api = key.name(), version, %error, "request does not fit the peer's version");
                    self.failed.push_back((pending, Failure::UnsupportedVersion));
                    continue;
                }
            }
            let in_flight = InFlight { key, version, deadline_ms: now.mono_ms + timeout_ms, pending };
            link.in_flight.insert(correlation, in_flight);
        }
    }

    pub fn check(&self) {
        for (peer, id) in &self.by_peer {
            assert!(
                self.by_id.get(id).is_some_and(|link| link.peer == *peer),
                "the index by peer names that peer's link"
            );
        }
        assert_eq!(self.by_peer.len(), self.by_id.len(), "each link belongs to one peer");
    }
}

impl<P> Link<P> {
    fn deadline(&self) -> i64 {
        match self.state {
            State::Up => self.in_flight.values().map(|r| r.deadline_ms).min().unwrap_or(i64::MAX),
            _ => self.deadline_ms,
        }
    }

    /// A reauthentication waits until no request is in flight.
    fn next_deadline(&self) -> i64 {
        self.deadline().min(if self.in_flight.is_empty() { self.renew_ms } else { i64::MAX })
    }
}

/// Returns the node id in a frame that is the first request of a link, as [`Links::up`] writes it.
pub fn greeting_node(frame: &[u8]) -> Option<NodeId> {
    const GREETING_BYTES_MAX: usize = 256;
    let is_greeting =
        frame.starts_with(&(ApiKey::ApiVersions as i16).to_be_bytes()) && frame.len() <= GREETING_BYTES_MAX;
    let mut reader = Reader::new(is_greeting.then_some(frame)?);
    let header = decode_request_header(&mut reader).ok().filter(|header| header.correlation_id == -1)?;
    let hello = ApiVersionsRequest::decode(&mut reader, 3).ok()?;
    header.client_id?.parse().ok().filter(|_| &*hello.client_software_name == CLIENT_SOFTWARE)
}

fn negotiated(frame: &[u8]) -> Option<BTreeMap<i16, (i16, i16)>> {
    let mut reader = Reader::new(frame);
    decode_response_header(&mut reader, ApiKey::ApiVersions, 3).ok()?;
    let response = ApiVersionsResponse::decode(&mut reader, 3).ok()?;
    if response.error_code != 0 {
        return None;
    }
    Some(response.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
                        controller.listener.names=C\nlistener.security.protocol.map=C:PLAINTEXT,PLAINTEXT:PLAINTEXT\n";

    /// Sends a request to a peer that refuses every connection, and returns the times of the attempts.
    fn attempts(links: &mut Links<()>, purpose: Purpose, (from_ms, to_ms): (i64, i64)) -> Vec<i64> {
        let peer = Peer { purpose, listener: "C".to_owned(), host: "h".to_owned(), port: 9093 };
        let (mut tried, mut effects) = (Vec::new(), Vec::new());
        for mono_ms in from_ms..to_ms {
            let now = Now { mono_ms, wall_ms: 0 };
            if links.by_peer.is_empty() {
                links.request(&peer, Outgoing::new(ApiVersionsRequest::default()), ((), 60_000), now, &mut effects);
            }
            links.tick(now, &mut effects);
            for effect in std::mem::take(&mut effects) {
                let Effect::Connect { link, .. } = effect else { panic!("only connections are wanted") };
                tried.push(mono_ms);
                links.down(link, true, now);
                assert_eq!(links.next_failed(), Some(((), Failure::Refused)));
            }
        }
        tried
    }

    #[test]
    fn the_backoff_grows_until_another_node_connects() {
        let (config, _) = NodeConfig::from_text(FILE, "f", &[]).expect("valid");
        let mut links = Links::new(&config);
        let tried = attempts(&mut links, Purpose::Quorum, (0, 10_000));
        assert_eq!(tried[..7], [0, 20, 60, 140, 300, 620, 1_120]);
        assert_eq!(tried.len(), 24, "twice a second in the end");
        links.on_peer_connected();
        assert_eq!(attempts(&mut links, Purpose::Quorum, (10_000, 10_050)), [10_000, 10_040]);
        let probed = attempts(&mut Links::new(&config), Purpose::Probe, (0, 50));
        assert_eq!(probed.len(), 50, "a monitor has its own backoff");
    }

    #[test]
    fn a_silent_host_times_out_as_configured() {
        let now = Now { mono_ms: 1_000, wall_ms: 0 };
        for (more, timeout_ms) in [("", 5_000), ("socket.connection.setup.timeout.ms=20000\n", 20_000)] {
            let (config, _) = NodeConfig::from_text(&format!("{FILE}{more}"), "f", &[]).expect("valid");
            let mut links = Links::new(&config);
            let host = "h".to_owned();
            let peer = Peer { purpose: Purpose::Control, listener: "C".to_owned(), host, port: 9093 };
            let request = Outgoing::new(ApiVersionsRequest::default());
            let mut effects = Vec::new();
            links.request(&peer, request, ("a question", 60_000), now, &mut effects);
            let due = Now { mono_ms: now.mono_ms + timeout_ms, ..now };
            links.tick(Now { mono_ms: due.mono_ms - 1, ..now }, &mut effects);
            assert!(links.failed.is_empty());
            links.tick(due, &mut effects);
            assert_eq!(links.failed.pop_front(), Some(("a question", Failure::TimedOut)));
        }
    }

    #[test]
    fn missing_credentials_are_not_blamed_on_the_peer() {
        let (config, _) = NodeConfig::from_text(FILE, "f", &[]).expect("valid");
        let (mut links, mut effects) = (Links::new(&config), Vec::new());
        let peer = Peer { purpose: Purpose::Control, listener: "C".to_owned(), host: "h".to_owned(), port: 9093 };
        let now = Now { mono_ms: 0, wall_ms: 0 };
        links.request(&peer, Outgoing::new(ApiVersionsRequest::default()), ((), 2_000), now, &mut effects);
        for link in links.by_id.values_mut() {
            link.state = State::LoggingIn(Some(sasl::Client::Away));
        }
        links.tick(Now { mono_ms: 60_000, ..now }, &mut effects);
        assert_eq!(links.contacts.pop_front(), Some((peer.clone(), Contact::NoCredentials)));
        // The same holds for a node without credentials.
        links.logins.insert("C".to_owned(), sasl::Login::nobody(sasl::Mechanism::Plain));
        links.request(&peer, Outgoing::new(ApiVersionsRequest::default()), ((), 2_000), now, &mut effects);
        let id = *links.by_id.keys().next().expect("a link");
        links.log_in(id, now, &mut effects);
        assert_eq!(links.contacts.pop_front(), Some((peer, Contact::NoCredentials)));
    }
}
