//! Observes clients for `zwirn why`: those that are throttled or refused, members that leave a group but stay connected,
//! and clients that never arrive at the advertised address. The broker itself decides nothing by this.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use chronicle::{EventKind, STALLED_MS};
use coordinator::{OFFSETS_TOPIC, partition_of};
use locks::Mutex;
use protocol::api::ApiKey;
use protocol::codec::Decode;
use protocol::enums::coordinator_type;
use protocol::messages::{FindCoordinatorRequest, MetadataRequest};
use protocol::time::Now;
use protocol::wire::Reader;
use rustc_hash::FxBuildHasher;

use super::request::client_id;
use super::{Context, Gateway, Head};
use crate::effect::{ConnId, ListenerKind};
use crate::limits::SMALL_FRAME_BYTES;
use crate::world::World;

/// A consumer that is being closed ends its connections within this time after it has left its group.
const CLOSE_MS: i64 = 3_000;
/// The limit on each of the two lists. Further clients are not observed until there is room.
const CLIENTS_MAX: usize = 200;
/// The recorder takes and dates the events in a full turn. That follows within this time, or at once if there are this many.
const EVENT_DELAY_MS: i64 = 20;
const EVENTS_MAX: usize = 256;
/// At most this many clients are remembered as able to reach this broker.
const ARRIVALS_MAX: usize = 20_000;
/// Longer names are cut, because clients choose them. `chronicle::access` relies on this length.
const NAME_CHARS_MAX: usize = 250;
/// Only a connection's first lookups are decoded.
const LOOKUPS_DECODED_MAX: u8 = 8;
/// A client that cannot connect asks again at once. One that merely refreshes its metadata does so every few minutes.
const RETRY_MS: i64 = 5_000;
const RETRIES_MIN: u32 = 2;
/// A listener counts as used for this long after a connection, because clients may be short-lived.
const LISTENER_USE_MS: i64 = 10 * 60_000;
/// A client is forgotten this long after its last lookup.
const FORGET_MS: i64 = 10 * 60_000;

/// A client that has asked where to connect, and has sent no other request since.
struct Lookup {
    conn: ConnId,
    listener: usize,
    topic: String,
    group: String,
    /// No other broker can serve the client.
    is_only_here: bool,
    first_ms: i64,
    last_ms: i64,
    retries: u32,
}

#[derive(Default)]
pub(super) struct Observations {
    pub events: Mutex<Vec<EventKind>>,
    event_count: AtomicUsize,
    /// The members that have left without a reason, each with the time at which its connection is checked.
    departures: VecDeque<(i64, ConnId, EventKind)>,
    /// The lookups by the client's address and id.
    lookups: BTreeMap<(IpAddr, String), Lookup>,
    /// Hashes of the address and id of the clients that have sent more than lookups.
    arrivals: BTreeSet<u64>,
    /// When each listener last accepted a connection.
    accepted_ms: BTreeMap<String, i64>,
}

pub(super) fn cut(name: &str) -> String {
    name.chars().take(NAME_CHARS_MAX).collect()
}

impl Gateway {
    /// Takes the events about clients, for the recorder.
    pub fn take_events(&mut self) -> Vec<EventKind> {
        *self.observations.event_count.get_mut() = 0;
        std::mem::take(self.observations.events.get_mut())
    }

    pub fn report(&self, event: EventKind) {
        let mut events = self.observations.events.lock();
        events.push(event);
        self.observations.event_count.store(events.len(), Relaxed);
    }

    /// The time by which the recorder should take the events.
    #[inline]
    pub fn events_deadline(&self, now: Now) -> i64 {
        match self.observations.event_count.load(Relaxed) {
            0 => i64::MAX,
            1..EVENTS_MAX => now.mono_ms + EVENT_DELAY_MS,
            _ => now.mono_ms,
        }
    }

    /// Returns the client id and the address of a connection.
    pub fn client_of(&self, conn: ConnId) -> Option<(&str, IpAddr)> {
        self.connections.get(conn).map(|connection| (connection.client_id.as_str(), connection.peer))
    }

    /// Notes that a member leaves its group. `reason` is the one that it gave, if any.
    pub fn note_departure(&mut self, cx: &Context, group: &str, member: &str, reason: Option<&str>, now: Now) {
        let (member, reason) = (member.chars().take(2 * NAME_CHARS_MAX).collect(), reason.unwrap_or_default());
        let event = EventKind::MemberLeft { member, reason: cut(reason), group: cut(group) };
        match cx.reply.to.conn() {
            _ if !reason.is_empty() => self.report(event),
            Some(conn) if self.observations.departures.len() < CLIENTS_MAX => {
                self.observations.departures.push_back((now.mono_ms + CLOSE_MS, conn, event));
            }
            _ => {}
        }
    }

    /// Reports the departed members that are still connected, and forgets old lookups.
    pub fn survey(&mut self, now: Now) {
        self.connections.memory.expire_orphans(now.mono_ms);
        while let Some((_, conn, event)) =
            self.observations.departures.pop_front_if(|(at_ms, ..)| *at_ms <= now.mono_ms)
        {
            if self.connections.get(conn).is_some() {
                self.report(event);
            }
        }
        self.observations.lookups.retain(|_, lookup| now.mono_ms - lookup.last_ms < FORGET_MS);
    }

    pub(super) fn note_client_id(&mut self, conn: ConnId, frame: &[u8]) {
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.client_id = cut(&client_id(frame));
        }
    }

    /// Follows the requests of a connection until the first one that is neither a login nor a lookup.
    #[cold]
    pub(super) fn observe_bootstrap(&mut self, conn: ConnId, head: &Head, frame: &[u8], world: &World<'_>) {
        use ApiKey::{ApiVersions, GetTelemetrySubscriptions, PushTelemetry, SaslAuthenticate, SaslHandshake};
        let is_lookup = matches!(head.key, ApiKey::Metadata | ApiKey::FindCoordinator);
        let is_login = matches!(head.key, ApiVersions | SaslHandshake | SaslAuthenticate);
        self.note_client_id(conn, frame);
        let Some(connection) = self.connections.get(conn) else { return };
        let (listener, lookups) = (connection.listener, connection.lookups.unwrap_or(0));
        if is_login
            || matches!(head.key, GetTelemetrySubscriptions | PushTelemetry)
            || (is_lookup && lookups >= LOOKUPS_DECODED_MAX)
        {
            return;
        }
        let key = (connection.peer, connection.client_id.clone());
        let hash = FxBuildHasher.hash_one(&key);
        let is_second_connection = |lookup: &Lookup| lookup.conn != conn && self.connections.get(lookup.conn).is_some();
        let has_arrived = match head.key {
            _ if connection.kind == ListenerKind::Controller || self.observations.arrivals.contains(&hash) => true,
            // A producer may send this to its bootstrap address.
            ApiKey::InitProducerId => self.observations.lookups.get(&key).is_some_and(is_second_connection),
            _ => !is_lookup,
        };
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.lookups = (!has_arrived).then_some(lookups + u8::from(is_lookup));
        }
        let Observations { lookups, arrivals, .. } = &mut self.observations;
        if has_arrived {
            lookups.remove(&key);
            if arrivals.insert(hash) && arrivals.len() > ARRIVALS_MAX {
                arrivals.pop_first();
            }
        } else if is_lookup
            && frame.len() <= SMALL_FRAME_BYTES
            && let Some(wanted) = wanted_here(head, frame, world)
        {
            self.note_lookup(key, (conn, listener), wanted, world.now.mono_ms);
        }
    }

    fn note_lookup(
        &mut self,
        key: (IpAddr, String),
        (conn, listener): (ConnId, usize),
        wanted: (String, String, bool),
        now_ms: i64,
    ) {
        let (all, (topic, group, is_only_here)) = (&mut self.observations.lookups, wanted);
        let earlier = all.remove(&key);
        // A retry comes on a new connection, because the client has given up on the addresses that it was given.
        let is_retry = |earlier: &Lookup| earlier.conn != conn && now_ms - earlier.last_ms <= RETRY_MS;
        let retries =
            earlier.as_ref().map_or(0, |earlier| earlier.retries.saturating_add(u32::from(is_retry(earlier))));
        let first_ms = earlier.as_ref().map_or(now_ms, |earlier| earlier.first_ms);
        let or_earlier =
            |name: String, earlier: Option<&String>| earlier.filter(|_| name.is_empty()).cloned().unwrap_or(name);
        let topic = or_earlier(topic, earlier.as_ref().map(|earlier| &earlier.topic));
        let group = or_earlier(group, earlier.as_ref().map(|earlier| &earlier.group));
        if all.len() < CLIENTS_MAX {
            all.insert(key, Lookup { conn, listener, topic, group, is_only_here, first_ms, last_ms: now_ms, retries });
        }
    }

    pub(super) fn note_accept(&mut self, listener: &str, now: Now) {
        match self.observations.accepted_ms.get_mut(listener) {
            Some(ms) => *ms = now.mono_ms,
            None => drop(self.observations.accepted_ms.insert(listener.to_owned(), now.mono_ms)),
        }
    }

    fn is_in_use(&self, listener: &str, now: Now) -> bool {
        let is_on = |index| self.connections.listener(Some(index)) == Some(listener);
        self.observations.accepted_ms.get(listener).is_some_and(|ms| now.mono_ms - ms < LISTENER_USE_MS)
            || !self.connections.select(|conn| conn.is_client() && is_on(conn.listener)).is_empty()
    }

    /// Returns each unfenced broker that lacks a listener on which this one has clients, with the listener's name.
    pub fn missing_listeners(&self, world: &World<'_>) -> Vec<(i32, String)> {
        let own = world.image.brokers.get(&world.config.node_id).into_iter().flat_map(|broker| &broker.endpoints);
        let mut missing = Vec::new();
        for name in own.map(|endpoint| &endpoint.name) {
            let lacking =
                world.image.brokers.values().filter(|broker| !broker.fenced && broker.endpoint(name).is_none());
            if lacking.clone().next().is_some() && self.is_in_use(name, world.now) {
                missing.extend(lacking.map(|broker| (broker.id.0, name.clone())));
            }
        }
        missing
    }

    /// Returns the clients that need this broker, know its advertised address and have not come there.
    pub fn stranded_clients(&self, world: &World<'_>) -> Vec<EventKind> {
        let Some(broker) = world.image.brokers.get(&world.config.node_id) else { return Vec::new() };
        let is_suspect = |(_, lookup): &(_, &Lookup)| {
            let is_waiting = lookup.is_only_here && self.connections.get(lookup.conn).is_some();
            world.now.mono_ms - lookup.first_ms >= STALLED_MS / 2 && (is_waiting || lookup.retries >= RETRIES_MIN)
        };
        let event = |((peer, client), lookup): (&(IpAddr, String), &Lookup)| {
            let listener = self.connections.listener(Some(lookup.listener))?;
            let endpoint = broker.endpoint(listener)?;
            Some(EventKind::StrandedClient {
                client: client.clone(),
                host: peer.to_string(),
                listener: listener.to_owned(),
                address: format!("{}:{}", endpoint.host, endpoint.port),
                topic: lookup.topic.clone(),
                group: lookup.group.clone(),
                ago_ms: world.now.mono_ms - lookup.first_ms,
            })
        };
        self.observations.lookups.iter().filter(is_suspect).filter_map(event).collect()
    }
}

/// Returns the topic or the group of a lookup if this broker serves it, and whether no other broker does.
fn wanted_here(head: &Head, frame: &[u8], world: &World<'_>) -> Option<(String, String, bool)> {
    let (body, local) = (&mut Reader::new(frame.get(head.body_at..)?), world.config.node_id);
    if head.key == ApiKey::FindCoordinator {
        let request = FindCoordinatorRequest::decode(body, head.version).ok()?;
        let group = request.coordinator_keys.first().unwrap_or(&request.key);
        let offsets = world.image.topic(OFFSETS_TOPIC).filter(|_| request.key_type == coordinator_type::GROUP)?;
        let home = offsets.partitions.get(&partition_of(group, offsets.partition_count()))?;
        return (home.leader == local).then(|| (String::new(), cut(group), true));
    }
    let request = MetadataRequest::decode(body, head.version).ok()?;
    let mut topics = request.topics.iter().flatten().filter_map(|topic| world.image.topic(topic.name.as_deref()?));
    let topic = topics.next()?;
    let led = topic.partitions.values().filter(|partition| partition.leader == local).count();
    (led > 0).then(|| (topic.name.clone(), String::new(), led == topic.partitions.len()))
}
