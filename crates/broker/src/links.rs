//! Connections that this node opens to others: version negotiation, requests in flight, time-outs.
//!
//! A link belongs to one [`Peer`], a purpose and an address, so that a slow fetch never delays a vote. Links do not
//! retry: a lost link hands every request it held back to its owner, who knows what still makes sense.

mod log_in;

use std::collections::{BTreeMap, VecDeque};

use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::codec::{Decode, Request};
use protocol::header::{decode_response_header, encode_request};
use protocol::messages::{ApiVersionsRequest, ApiVersionsResponse};
use protocol::time::Now;
use protocol::wire::{EncodeError, Reader};
use security::Nonces;
use security::sasl::{self, Login};

use crate::effect::{Effect, Frame, LinkId};

/// Requests that may wait on one link; owners keep far fewer in flight, so that reaching it is a defect.
const REQUESTS_MAX: usize = 4096;
const CONNECT_TIMEOUT: &str = "socket.connection.setup.timeout.ms";
/// Where the file does not set it. A dead host that answers nothing must not hold a request longer.
/// DIFFERS: Kafka waits 10 s, and twice as long after each failure, up to `socket.connection.setup.timeout.max.ms`.
const CONNECT_TIMEOUT_MS: i64 = 5_000;
const CLIENT_SOFTWARE: &str = "zwirn";
/// Where no connection comes about the next attempt waits, each time twice as long, as Kafka's do.
/// DIFFERS: Kafka's waits begin with 50 ms and end only with time. Here the peer's own connection ends them as well.
const MISSED_MIN_MS: i64 = 20;
const MISSED_MAX_MS: i64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Votes and fetches of the metadata quorum.
    Quorum,
    /// Requests of this broker to the active controller.
    Control,
    /// What clients change of users and rights: the controller's answers wait for all brokers, and nothing may wait behind
    /// them.
    Access,
    /// Fetches of this broker from a partition leader.
    Replication,
    /// Transactions: coordinators to partition leaders, and the other way round.
    Transactions,
    /// Probes of a partition leader, which must not queue behind a fetch.
    Handover,
    /// Finding out whether a broker's process still listens.
    Watch,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub purpose: Purpose,
    /// The listener that is spoken with, by its name: it says whether this node has to log in, and by what.
    pub listener: String,
    pub host: String,
    pub port: u16,
}

/// Why a request came back without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The other side closed, or could not be reached.
    Disconnected,
    /// Nobody listens there: the process is gone, or not yet there.
    Refused,
    TimedOut,
    /// The peer knows no version of this request that we know.
    UnsupportedVersion,
}

/// What became of an attempt to speak with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It has said which versions it knows.
    Made,
    Refused,
    /// No connection came about, for another reason.
    Unreached,
    /// It takes connections, or has taken this one, and does not answer.
    Silent,
    /// The connection closed after it had been made.
    Lost,
    /// It answers, and belongs to another cluster.
    Foreign,
    /// It does not let this node log in.
    Denied,
    /// It waits for a log-in, and nobody vouches for this node.
    Unvouched,
    /// It lets this node in, and not take part.
    Unauthorized,
}

/// Makes the frame, with a correlation id and the client id, once the version is known.
type Build = Box<dyn FnOnce(i16, i32, &str) -> Result<Vec<u8>, EncodeError> + Send>;

/// A request to another node.
pub struct Outgoing {
    pub key: ApiKey,
    /// Those that the other side may choose from.
    versions: (i16, i16),
    build: Build,
}

impl Outgoing {
    /// In any version that the codec knows.
    pub fn new<M: Request + Send + 'static>(message: M) -> Outgoing {
        Outgoing::within((i16::MIN, i16::MAX), message)
    }

    pub fn within<M: Request + Send + 'static>((min, max): (i16, i16), message: M) -> Outgoing {
        let versions = (min.max(*M::VERSIONS.start()), max.min(*M::VERSIONS.end()));
        let build: Build =
            Box::new(move |version, id, client| encode_request(M::KEY, version, id, Some(client), &message));
        Outgoing { key: M::KEY, versions, build }
    }

    /// The newest version, and a frame in it.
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
    /// Nobody was there a moment ago.
    Waiting,
    Connecting,
    Negotiating,
    /// The mechanism has been named; then, the exchange is under way.
    LoggingIn(Option<sasl::Client>),
    Up,
}

/// Attempts that came to nothing, since the last one that did not.
#[derive(Clone, Copy, Debug)]
struct Misses {
    in_a_row: u32,
    last_ms: i64,
}

impl Misses {
    fn over_ms(&self) -> i64 {
        self.last_ms + (MISSED_MIN_MS << (self.in_a_row - 1).min(16)).min(MISSED_MAX_MS)
    }
}

struct Link<P> {
    peer: Peer,
    state: State,
    versions: BTreeMap<i16, (i16, i16)>,
    deadline_ms: i64,
    /// When to log in anew: the peer takes nothing more some time after this.
    renew_ms: i64,
    queue: VecDeque<Queued<P>>,
    in_flight: BTreeMap<i32, InFlight<P>>,
    correlation_next: i32,
}

/// An answer that belongs to one of our requests. The body starts at `body_at` of the frame.
pub struct Answered<P> {
    pub pending: P,
    pub version: i16,
    pub body_at: usize,
}

/// What has gone over the links of the metadata quorum (`raft-channel-metrics`).
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumChannel {
    pub requests: u64,
    pub responses: u64,
    pub bytes_out: u64,
    pub bytes_in: u64,
}

pub struct Links<P> {
    pub quorum_channel: QuorumChannel,
    /// The node id, as Kafka's brokers do.
    client_id: String,
    /// For TCP and ApiVersions together.
    connect_timeout_ms: i64,
    /// By the names of listeners.
    logins: BTreeMap<String, Login>,
    nonces: Nonces,
    next: u64,
    by_id: BTreeMap<LinkId, Link<P>>,
    by_peer: BTreeMap<Peer, LinkId>,
    /// Of watches there are none: their first refusal is news, and they have waits of their own.
    misses: BTreeMap<Peer, Misses>,
    /// What the controller that was last spoken with understands, by API.
    controller_versions: BTreeMap<i16, (i16, i16)>,
    /// Requests that came back.
    failed: VecDeque<(P, Failure)>,
    /// What became of attempts, and of connections.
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
            misses: BTreeMap::new(),
            controller_versions: BTreeMap::new(),
            failed: VecDeque::new(),
            contacts: VecDeque::new(),
        }
    }

    pub fn set_secret(&mut self, secret: [u8; 32]) {
        self.nonces = Nonces::new(secret);
    }

    /// By what the next connections log in.
    pub fn set_logins(&mut self, config: &NodeConfig) {
        self.logins.clone_from(&config.sasl.logins);
    }

    /// The versions of an API that the controller takes, as far as one was spoken with.
    pub fn of_controller(&self, key: ApiKey) -> Option<(i16, i16)> {
        if self.controller_versions.is_empty() {
            return Some((0, i16::MAX));
        }
        self.controller_versions.get(&(key as i16)).copied()
    }

    /// Sends a request, opening the link if there is none.
    pub fn request(
        &mut self,
        peer: &Peer,
        request: Outgoing,
        (pending, timeout_ms): (P, i64),
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let id = self.link_to(peer, now, effects);
        let link = self.by_id.get_mut(&id).expect("link_to made or found it");
        if link.queue.len() + link.in_flight.len() >= REQUESTS_MAX {
            self.failed.push_back((pending, Failure::Disconnected));
            return;
        }
        link.queue.push_back(Queued { request, pending, timeout_ms });
        self.drain(id, now, effects);
    }

    fn link_to(&mut self, peer: &Peer, now: Now, effects: &mut Vec<Effect>) -> LinkId {
        if let Some(id) = self.by_peer.get(peer) {
            return *id;
        }
        let id = LinkId(self.next);
        self.next += 1;
        let link = Link {
            peer: peer.clone(),
            state: State::Waiting,
            versions: BTreeMap::new(),
            deadline_ms: self.misses.get(peer).map_or(now.mono_ms, Misses::over_ms),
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

    /// Another node has connected to this one: it may be one that was gone.
    pub fn somebody_came(&mut self) {
        for misses in self.misses.values_mut() {
            misses.in_a_row = 1;
        }
        for link in self.by_id.values_mut().filter(|link| matches!(link.state, State::Waiting)) {
            link.deadline_ms = self.misses.get(&link.peer).map_or(i64::MIN, Misses::over_ms);
        }
    }

    /// A request that came back without an answer.
    pub fn next_failed(&mut self) -> Option<(P, Failure)> {
        self.failed.pop_front()
    }

    /// News of a peer.
    pub fn next_contact(&mut self) -> Option<(Peer, Contact)> {
        self.contacts.pop_front()
    }

    pub fn purpose(&self, id: LinkId) -> Option<Purpose> {
        self.by_id.get(&id).map(|link| link.peer.purpose)
    }

    pub fn up(&mut self, id: LinkId, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        link.state = State::Negotiating;
        self.misses.remove(&link.peer);
        let hello = ApiVersionsRequest {
            client_software_name: CLIENT_SOFTWARE.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        // Version 3 is the newest that every broker since 2.4 reads; ours needs nothing of a newer one.
        let frame = encode_request(ApiKey::ApiVersions, 3, -1, Some(&self.client_id), &hello)
            .expect("a fixed small message fits its fields");
        effects.push(Effect::Send { link: id, frame: Frame { bytes: frame, ..Frame::default() } });
    }

    /// Takes a frame of the other side; `None` if it was the link's own, or nonsense (the link is then closed).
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
            tracing::warn!(peer = %link.peer.host, port = link.peer.port, "peer answered what was not asked");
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
            if link.peer.purpose != Purpose::Watch {
                let before = self.misses.get(&link.peer).map_or(0, |misses| misses.in_a_row);
                let misses = Misses { in_a_row: before.saturating_add(1), last_ms: now.mono_ms };
                // Addresses that nobody asks for any more.
                self.misses.retain(|_, misses| misses.last_ms + 2 * MISSED_MAX_MS > now.mono_ms);
                self.misses.insert(link.peer.clone(), misses);
            }
        }
        self.forget(id, failure);
    }

    /// Closes the link to a peer that has not answered in time, if there is one; its requests come back as disconnected.
    pub fn give_up(&mut self, peer: &Peer, effects: &mut Vec<Effect>) {
        if let Some(id) = self.by_peer.get(peer).copied() {
            self.on_silence(id);
            self.drop_link(id, Failure::Disconnected, effects);
        }
    }

    /// Closes all links of a purpose; their requests come back as disconnected.
    pub fn close_all(&mut self, purpose: Purpose, effects: &mut Vec<Effect>) {
        let ids: Vec<LinkId> = self.by_peer.iter().filter(|(p, _)| p.purpose == purpose).map(|(_, id)| *id).collect();
        for id in ids {
            self.drop_link(id, Failure::Disconnected, effects);
        }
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
        let renewal = |link: &Link<P>| if link.in_flight.is_empty() { link.renew_ms } else { i64::MAX };
        self.by_id.values().map(|link| link.deadline().min(renewal(link))).min().unwrap_or(i64::MAX)
    }

    fn on_silence(&mut self, id: LinkId) {
        let Some(link) = self.by_id.get(&id).filter(|link| !matches!(link.state, State::Waiting)) else { return };
        let contact = match link.state {
            State::Connecting => Contact::Unreached,
            State::LoggingIn(Some(sasl::Client::Away)) => Contact::Unvouched,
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
        // Before it logs in anew, nothing may be under way.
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
            match build(version, correlation, &self.client_id) {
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

    /// Asks somebody who is not there, again after each refusal; returns when connections were tried.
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
    fn who_is_gone_is_asked_less_often_until_somebody_comes() {
        let (config, _) = NodeConfig::from_text(FILE, "f", &[]).expect("valid");
        let mut links = Links::new(&config);
        let tried = attempts(&mut links, Purpose::Quorum, (0, 10_000));
        assert_eq!(tried[..7], [0, 20, 60, 140, 300, 620, 1_120]);
        assert_eq!(tried.len(), 24, "twice a second in the end");
        links.somebody_came();
        assert_eq!(attempts(&mut links, Purpose::Quorum, (10_000, 10_050)), [10_000, 10_040]);
        let watched = attempts(&mut Links::new(&config), Purpose::Watch, (0, 50));
        assert_eq!(watched.len(), 50, "whoever watches decides when to ask");
    }

    #[test]
    fn a_host_that_is_silent_is_given_up_when_the_file_says() {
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
    fn who_waits_for_its_own_log_in_does_not_blame_the_other() {
        let (config, _) = NodeConfig::from_text(FILE, "f", &[]).expect("valid");
        let (mut links, mut effects) = (Links::new(&config), Vec::new());
        let peer = Peer { purpose: Purpose::Control, listener: "C".to_owned(), host: "h".to_owned(), port: 9093 };
        let now = Now { mono_ms: 0, wall_ms: 0 };
        links.request(&peer, Outgoing::new(ApiVersionsRequest::default()), ((), 2_000), now, &mut effects);
        for link in links.by_id.values_mut() {
            link.state = State::LoggingIn(Some(sasl::Client::Away));
        }
        links.tick(Now { mono_ms: 60_000, ..now }, &mut effects);
        assert_eq!(links.contacts.pop_front(), Some((peer.clone(), Contact::Unvouched)));
        // Nor does one that has no name to log in by.
        links.logins.insert("C".to_owned(), sasl::Login::nobody(sasl::Mechanism::Plain));
        links.request(&peer, Outgoing::new(ApiVersionsRequest::default()), ((), 2_000), now, &mut effects);
        let id = *links.by_id.keys().next().expect("a link");
        links.log_in(id, now, &mut effects);
        assert_eq!(links.contacts.pop_front(), Some((peer, Contact::Unvouched)));
    }
}
