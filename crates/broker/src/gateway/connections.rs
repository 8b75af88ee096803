//! Inbound connections: the peer's identity, request admission and response order.
//!
//! Kafka clients pipeline requests and match responses by order. Apache Kafka does not read a connection's next request
//! before it has answered the previous one, and clients rely on that: a client that commits an offset and then fetches
//! it sees its commit. Zwirn does the same, except for requests that may be pipelined ([`Connections::admits`]): a
//! Produce request that waits for followers does not delay the next append. Each request has a slot, and responses are
//! sent in slot order.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use protocol::api::ApiKey;
use protocol::time::Now;
use rustc_hash::FxHashMap;
use security::Principal;

use super::login::Session;
use super::quotas::QuotaClient;
use super::request_memory::RequestMemory;
use crate::effect::{ConnId, Effect, Frame, ListenerKind, Origin};
use crate::limits::ClientKey;

/// The limit on a connection's in-flight requests. Java clients default to 5 (`max.in.flight.requests`), librdkafka to
/// far more. At the limit, the connection is not read until a response is sent.
pub const IN_FLIGHT_MAX: usize = 256;
/// A client whose responses are large gets a lower limit, so that those which wait behind a slow one take about this much.
const WAITING_RESPONSE_BYTES: usize = 128 << 10;
const IN_FLIGHT_MIN: usize = 5;

/// A request's position in its connection's response order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(u64);

impl Slot {
    pub(super) const FIRST: Slot = Slot(0);
}

enum Answer {
    /// The response is pending. The option holds the offset of its throttle time field and the value to write.
    Waiting(Origin, Option<(usize, i32)>),
    Ready(Origin, Frame),
    /// The request has no response (acks=0).
    Nothing,
}

/// A close that takes effect when the connection's mute ends.
pub(super) struct DelayedClose {
    /// The reason to log.
    pub reason: String,
    /// The response to the last request, if any. It is sent before the close.
    pub answer: Option<(Slot, Frame)>,
}

pub(super) struct Connection {
    /// See [`Connections::listener`].
    pub listener: usize,
    pub kind: ListenerKind,
    pub peer: IpAddr,
    pub principal: Arc<Principal>,
    /// `None` if the listener does not use SASL.
    pub session: Option<Box<Session>>,
    /// The broker that registered or sent heartbeats on this connection. A close can signal its death.
    pub broker: Option<i32>,
    /// The sender of the last request. It is set only while quotas exist.
    pub client: Option<Arc<QuotaClient>>,
    /// Whether a consumer has sent a Fetch and a ShareFetch on it while quotas existed.
    pub has_fetched: [bool; 2],
    /// Whether the client is librdkafka or is built on it.
    pub is_librdkafka: bool,
    /// When the producer counts as stuck unless its transaction ends first. See `stuck_producers`.
    pub is_stuck_at_ms: Option<i64>,
    /// The client's software name and version, if client telemetry is enabled.
    pub software: Option<(String, String)>,
    /// Whether a follower replicates over this connection. Client quotas do not apply to followers.
    pub is_follower: bool,
    /// Whether it has sent a request that only nodes may send.
    pub is_node: bool,
    /// Whether it began as the links of Zwirn's nodes do. Any client can do that.
    pub claims_to_be_link: bool,
    /// The beginning of the client id in its first requests.
    pub client_id: String,
    pub committer: super::committers::Committer,
    /// Whether it has sent a long request. Its delayed requests then come after those of the client's other connections.
    pub was_slow: bool,
    /// Whether all topics of its last produce request were authorized.
    pub may_produce: bool,
    /// Whether it has sent share requests, whose sessions end with it.
    pub is_share_consumer: bool,
    /// The number of Metadata and FindCoordinator requests, until the client is known to reach this node.
    pub lookups: Option<u8>,
    /// The connection is not read before this time, because it is throttled or about to be closed.
    muted_until_ms: i64,
    /// If set, the connection is closed when the mute ends.
    closes_after_mute: Option<DelayedClose>,
    /// Whether the in-flight requests allow another pipelined request.
    is_pipelined: bool,
    /// Set while the next request waits for admission. The value says whether it may be pipelined.
    held_back: Option<bool>,
    /// The driver has stopped reading, and waits for the connection to appear in [`Connections::resumed`].
    is_paused: bool,
    /// It returns to [`IN_FLIGHT_MAX`] when the only request in flight is answered.
    in_flight_max: usize,
    slot_first: u64,
    answers: VecDeque<Answer>,
}

/// Invariant: `muted` holds exactly the muted connections, with the times at which they are unmuted.
pub(super) struct Connections {
    open: FxHashMap<ConnId, Connection>,
    /// The names of all listeners that ever accepted a connection. A listener can be removed while its requests are in
    /// flight.
    listeners: Vec<String>,
    muted: BTreeSet<(i64, ConnId)>,
    anonymous: Arc<Principal>,
    pub memory: RequestMemory,
    /// The closed connections of share consumers, until the node takes them.
    pub closed_share_consumers: Vec<ConnId>,
    /// The paused connections that may be read again, until the driver takes them.
    pub resumed: Vec<ConnId>,
}

const NOT_MUTED: i64 = i64::MIN;

impl Default for Connections {
    fn default() -> Self {
        let anonymous = Arc::new(Principal::anonymous());
        Connections {
            open: FxHashMap::default(),
            listeners: Vec::new(),
            muted: BTreeSet::new(),
            anonymous,
            memory: RequestMemory::default(),
            closed_share_consumers: Vec::new(),
            resumed: Vec::new(),
        }
    }
}

impl Connections {
    /// Registers a new connection. `listener` is the listener's name.
    pub fn opened(
        &mut self,
        conn: ConnId,
        listener: &str,
        kind: ListenerKind,
        peer: IpAddr,
        session: Option<Box<Session>>,
    ) {
        let listener = self.listeners.iter().position(|name| name == listener).unwrap_or_else(|| {
            self.listeners.push(listener.to_owned());
            self.listeners.len() - 1
        });
        let fresh = Connection {
            listener,
            kind,
            peer,
            principal: self.anonymous.clone(),
            session,
            broker: None,
            client: None,
            is_librdkafka: false,
            is_stuck_at_ms: None,
            software: None,
            is_follower: false,
            is_node: false,
            has_fetched: [false; 2],
            claims_to_be_link: false,
            client_id: String::new(),
            committer: Default::default(),
            was_slow: false,
            may_produce: false,
            is_share_consumer: false,
            lookups: Some(0),
            muted_until_ms: NOT_MUTED,
            closes_after_mute: None,
            is_pipelined: false,
            held_back: None,
            is_paused: false,
            in_flight_max: IN_FLIGHT_MAX,
            slot_first: 0,
            answers: VecDeque::new(),
        };
        let before = self.open.insert(conn, fresh);
        assert!(before.is_none(), "the driver reused connection {conn:?}");
    }

    pub fn closed(&mut self, conn: ConnId) -> Option<Connection> {
        let closed = self.open.remove(&conn)?;
        if closed.muted_until_ms != NOT_MUTED {
            self.muted.remove(&(closed.muted_until_ms, conn));
        }
        let answered =
            (closed.slot_first..).zip(&closed.answers).filter(|(_, answer)| !matches!(answer, Answer::Waiting(..)));
        answered.for_each(|(slot, _)| self.memory.release((conn, Slot(slot))));
        self.memory.on_closed(conn);
        self.closed_share_consumers.extend(closed.is_share_consumer.then_some(conn));
        Some(closed)
    }

    pub fn get(&self, conn: ConnId) -> Option<&Connection> {
        self.open.get(&conn)
    }

    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        self.open.get_mut(&conn)
    }

    /// The name of a connection's listener.
    pub fn listener(&self, listener: Option<usize>) -> Option<&str> {
        self.listeners.get(listener?).map(String::as_str)
    }

    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Whether an open connection is associated with this broker.
    pub fn has_broker_connection(&self, broker: i32) -> bool {
        self.open.values().any(|conn| conn.broker == Some(broker))
    }

    pub fn may_read(&self, conn: ConnId) -> bool {
        self.open.get(&conn).is_some_and(Connection::may_read)
    }

    pub fn pause(&mut self, id: ConnId) {
        if let Some(conn) = self.open.get_mut(&id) {
            conn.is_paused = true;
            conn.resume(id, &mut self.resumed);
        }
    }

    /// Whether the next request may be handled now. If not, the driver stops reading the connection and submits the
    /// request again later.
    pub fn admits(&mut self, id: ConnId, pipelined: bool) -> bool {
        let Some(conn) = self.open.get_mut(&id) else { return true };
        let is_admitted = conn.can_admit(pipelined);
        conn.held_back = (!is_admitted).then_some(pipelined);
        if is_admitted {
            conn.is_pipelined = pipelined;
        }
        is_admitted
    }

    /// Sets whether another request may be handled while the current ones are in flight.
    pub fn set_pipelined(&mut self, id: ConnId, is_pipelined: bool) {
        if let Some(conn) = self.open.get_mut(&id) {
            conn.is_pipelined = is_pipelined;
            conn.resume(id, &mut self.resumed);
        }
    }

    /// Mutes the connection until `until_ms`. An existing longer mute stays in effect.
    pub fn mute(&mut self, id: ConnId, until_ms: i64) {
        let Some(conn) = self.open.get_mut(&id).filter(|conn| conn.muted_until_ms < until_ms) else { return };
        self.muted.remove(&(conn.muted_until_ms, id));
        conn.muted_until_ms = until_ms;
        self.muted.insert((until_ms, id));
    }

    /// Mutes the connection until `at_ms` and then closes it.
    pub fn mute_and_close(&mut self, id: ConnId, delayed_close: DelayedClose, at_ms: i64) {
        self.mute(id, at_ms);
        if let Some(conn) = self.open.get_mut(&id) {
            conn.closes_after_mute = Some(delayed_close);
        }
    }

    /// Unmutes the connections whose time is up. Returns the next one that must be closed instead; call it until it
    /// returns `None`.
    pub fn unmute(&mut self, now_ms: i64) -> Option<(ConnId, DelayedClose)> {
        while let Some((_, id)) = self.muted.first().copied().filter(|(until_ms, _)| *until_ms <= now_ms) {
            self.muted.pop_first();
            let conn = self.open.get_mut(&id).expect("a mute connection is open");
            conn.muted_until_ms = NOT_MUTED;
            if let Some(delayed_close) = conn.closes_after_mute.take() {
                return Some((id, delayed_close));
            }
            conn.resume(id, &mut self.resumed);
        }
        None
    }

    pub fn next_deadline(&self) -> i64 {
        self.muted.first().map_or(i64::MAX, |(until_ms, _)| *until_ms)
    }

    /// Reserves the next response slot, or returns `None` if the connection is closed. `throttle` holds the offset of
    /// the response's throttle time field and the value to write.
    pub fn take_slot(&mut self, conn: ConnId, key: ApiKey, throttle: Option<(usize, i32)>, now: Now) -> Option<Slot> {
        let conn = self.open.get_mut(&conn)?;
        let asked = Origin { key, by_follower: false, at_ms: now.mono_ms };
        conn.answers.push_back(Answer::Waiting(asked, throttle));
        Some(Slot(conn.slot_first + conn.answers.len() as u64 - 1))
    }

    /// Fills a slot with its response (none for acks=0) and sends all responses that are now at the head of the queue.
    pub fn answer(&mut self, id: ConnId, slot: Slot, frame: Option<Frame>, effects: &mut Vec<Effect>) {
        let Some(conn) = self.open.get_mut(&id) else { return self.memory.release((id, slot)) };
        let place = (slot.0 - conn.slot_first) as usize;
        match &frame {
            Some(frame) if place > 0 => conn.note_waiting_response(frame.bytes.len()),
            _ if conn.answers.len() == 1 => conn.in_flight_max = IN_FLIGHT_MAX,
            _ => {}
        }
        let answer = conn.answers.get_mut(place).expect("a slot is answered once");
        let Answer::Waiting(asked, throttle) = answer else { unreachable!("a slot is answered once") };
        let (asked, throttle) = (Origin { by_follower: conn.is_follower, ..*asked }, *throttle);
        *answer = frame.map_or(Answer::Nothing, |mut frame| {
            if let Some((at, ms)) = throttle {
                raise_throttle_time(&mut frame.bytes, at, ms);
            }
            Answer::Ready(asked, frame)
        });
        while let Some(first) = conn.answers.pop_front_if(|a| !matches!(a, Answer::Waiting(..))) {
            // A response that waits behind another is about as large as its request was, so the request counts until now.
            self.memory.release((id, Slot(conn.slot_first)));
            conn.slot_first += 1;
            if let Answer::Ready(asked, frame) = first {
                effects.push(Effect::Respond { conn: id, frame, asked: Some(asked) });
            }
        }
        conn.resume(id, &mut self.resumed);
    }

    pub fn check(&self) {
        let muted = self.open.iter().filter(|(_, conn)| conn.muted_until_ms != NOT_MUTED);
        let muted: BTreeSet<(i64, ConnId)> = muted.map(|(id, conn)| (conn.muted_until_ms, *id)).collect();
        assert_eq!(muted, self.muted, "the index lists exactly the muted connections");
        for conn in self.open.values() {
            assert!(!(conn.is_paused && conn.may_read()), "the driver hears of each connection that it may read again");
            assert!(
                matches!(conn.answers.front(), None | Some(Answer::Waiting(..))),
                "a finished response is sent at once"
            );
        }
    }
}

impl Connection {
    pub fn client_key(&self) -> ClientKey {
        ClientKey::of(Some(&self.principal), self.peer)
    }

    /// Whether the client is waiting for a response.
    pub fn is_waiting(&self) -> bool {
        !self.answers.is_empty()
    }

    pub fn note_waiting_response(&mut self, bytes: usize) {
        if !self.is_node && !self.is_follower {
            self.in_flight_max = self.in_flight_max.min((WAITING_RESPONSE_BYTES / bytes.max(1)).max(IN_FLIGHT_MIN));
        }
    }

    fn may_read(&self) -> bool {
        self.answers.len() < self.in_flight_max
            && self.muted_until_ms == NOT_MUTED
            && self.held_back.is_none_or(|pipelined| self.can_admit(pipelined))
    }

    /// Every change that can make [`Connection::may_read`] true ends with this call.
    #[inline]
    fn resume(&mut self, id: ConnId, resumed: &mut Vec<ConnId>) {
        if self.is_paused && self.may_read() {
            self.is_paused = false;
            resumed.push(id);
        }
    }

    fn can_admit(&self, pipelined: bool) -> bool {
        self.answers.is_empty() || (pipelined && self.is_pipelined)
    }
}

/// Raises the throttle time at offset `at` to at least `ms`.
fn raise_throttle_time(bytes: &mut [u8], at: usize, ms: i32) {
    let Some(field) = bytes.get_mut(at..at + 4) else { return };
    let told = i32::from_be_bytes([field[0], field[1], field[2], field[3]]);
    field.copy_from_slice(&ms.max(told).to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn muted_connections_are_read_again() {
        let mut connections = Connections::default();
        let (a, b, c) = (ConnId(1), ConnId(2), ConnId(3));
        for conn in [a, b, c] {
            connections.opened(conn, "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        }
        connections.mute(a, 200);
        connections.mute(a, 100);
        connections.mute_and_close(b, DelayedClose { reason: "too many".to_owned(), answer: None }, 150);
        connections.mute(c, 50);
        connections.closed(c);
        assert!(!connections.may_read(a) && !connections.may_read(b));
        assert_eq!(connections.next_deadline(), 150);
        assert!(connections.unmute(149).is_none());
        assert_eq!(connections.unmute(200).map(|(conn, _)| conn), Some(b));
        connections.closed(b);
        assert!(connections.unmute(200).is_none());
        assert!(connections.may_read(a), "the longer of two times counts, and it is over");
        assert_eq!(connections.next_deadline(), i64::MAX);
    }

    #[test]
    fn a_client_cannot_queue_many_large_responses_behind_a_slow_one() {
        let (mut connections, conn) = (Connections::default(), ConnId(1));
        connections.opened(conn, "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        let mut slots = Vec::new();
        while connections.may_read(conn) {
            slots.extend(connections.take_slot(conn, ApiKey::Produce, None, Now::default()));
            if let [_, .., last] = slots[..] {
                connections.memory.charge((conn, last), ClientKey::default(), 1, false);
                let frame = Frame { bytes: vec![0; 16 << 10], ..Frame::default() };
                connections.answer(conn, last, Some(frame), &mut Vec::new());
            }
        }
        assert_eq!((slots.len(), connections.memory.total()), (8, 7));
        connections.answer(conn, slots[0], None, &mut Vec::new());
        assert!(connections.may_read(conn) && connections.memory.total() == 0);
        let [_, second] = [(); 2].map(|()| connections.take_slot(conn, ApiKey::Produce, None, Now::default()).unwrap());
        connections.memory.charge((conn, second), ClientKey::default(), 1, false);
        connections.answer(conn, second, None, &mut Vec::new());
        connections.closed(conn);
        assert_eq!(connections.memory.total(), 0, "an answered request ends with its connection");
    }

    #[test]
    fn responses_carry_the_longer_throttle_time() {
        let mut connections = Connections::default();
        connections.opened(ConnId(1), "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        let mut told = |own: i32, of_quota: i32| {
            let slot = connections
                .take_slot(ConnId(1), ApiKey::Metadata, Some((2, of_quota)), Now::default())
                .expect("it is open");
            let bytes = [&[9, 9], &own.to_be_bytes()[..], &[9]].concat();
            let mut effects = Vec::new();
            connections.answer(ConnId(1), slot, Some(Frame { bytes, ..Frame::default() }), &mut effects);
            let Some(Effect::Respond { frame, .. }) = effects.pop() else { panic!("an answer leaves") };
            i32::from_be_bytes(frame.bytes[2..6].try_into().expect("four bytes"))
        };
        assert_eq!((told(0, 70), told(90, 70)), (70, 90));
    }

    #[test]
    fn a_paused_connection_is_reported_once_when_its_last_obstacle_ends() {
        let (mut connections, conn) = (Connections::default(), ConnId(1));
        connections.opened(conn, "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        for is_muted in [false, true] {
            let slot = connections.take_slot(conn, ApiKey::Fetch, None, Now::default()).unwrap();
            assert!(!connections.admits(conn, false));
            connections.pause(conn);
            connections.mute(conn, if is_muted { 10 } else { NOT_MUTED });
            connections.answer(conn, slot, None, &mut Vec::new());
            assert_eq!(connections.resumed.is_empty(), is_muted);
            connections.unmute(10);
            assert_eq!(std::mem::take(&mut connections.resumed), [conn]);
        }
        connections.take_slot(conn, ApiKey::Produce, None, Now::default());
        assert!(!connections.admits(conn, true));
        connections.pause(conn);
        connections.set_pipelined(conn, true);
        assert_eq!(connections.resumed, [conn]);
    }
}
