//! Inbound connections. Only a pause opens or closes one, or changes what the node knows about its peer. Any thread may admit and
//! answer its requests (`flow.rs`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use locks::{Mutex, Queue};
use protocol::NodeId;
use protocol::api::ApiKey;
use protocol::time::Now;
use rustc_hash::FxHashMap;
use security::Principal;

use super::flow::{DelayedClose, Flow, Slot};
use super::login::Session;
use super::quotas::QuotaUse;
use super::request_memory::RequestMemory;
use crate::client_key::ClientKey;
use crate::effect::{ConnId, Effect, Frame, ListenerKind, Origin};

pub(super) struct Connection {
    /// See [`Connections::listener`].
    pub listener: usize,
    pub kind: ListenerKind,
    pub peer: IpAddr,
    pub principal: Arc<Principal>,
    /// `None` if the listener does not use SASL.
    pub session: Option<Box<Session>>,
    /// The broker that registered or sent heartbeats on this connection. A close can signal its death.
    pub broker: Option<NodeId>,
    pub quota: Mutex<QuotaUse>,
    /// Whether the client is librdkafka or is built on it.
    pub is_librdkafka: bool,
    /// When the producer counts as stuck unless its transaction ends first. See `stuck_clients`.
    pub is_stuck_at_ms: Option<i64>,
    /// The client's software name and version, if client telemetry is enabled.
    pub software: Option<(String, String)>,
    /// Whether a follower replicates over this connection. Client quotas do not apply to followers.
    is_follower: AtomicBool,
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
    pub may_produce: AtomicBool,
    /// Whether it has sent share requests, whose sessions end with it.
    pub is_share_consumer: bool,
    /// The number of Metadata and FindCoordinator requests, until the client is known to reach this node.
    pub lookups: Option<u8>,
    flow: Mutex<Flow>,
}

/// The holder of a connection's flow may lock the other fields, and the node's effects.
///
/// Invariant: `muted` holds exactly the muted connections, with the times at which they are unmuted.
pub(super) struct Connections {
    open: FxHashMap<ConnId, Connection>,
    /// The names of all listeners that ever accepted a connection. A listener can be removed while its requests are in
    /// flight.
    listeners: Vec<String>,
    muted: Mutex<BTreeSet<(i64, ConnId)>>,
    anonymous: Arc<Principal>,
    pub memory: RequestMemory,
    /// The closed connections of share consumers, until the node takes them.
    pub closed_share_consumers: Vec<ConnId>,
    /// The paused connections that may be read again, until the driver takes them.
    pub resumed: Queue<ConnId>,
}

impl Default for Connections {
    fn default() -> Self {
        let anonymous = Arc::new(Principal::anonymous());
        Connections {
            open: FxHashMap::default(),
            listeners: Vec::new(),
            muted: Mutex::default(),
            anonymous,
            memory: RequestMemory::default(),
            closed_share_consumers: Vec::new(),
            resumed: Queue::default(),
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
            quota: Mutex::default(),
            is_librdkafka: false,
            is_stuck_at_ms: None,
            software: None,
            is_follower: AtomicBool::new(false),
            is_node: false,
            claims_to_be_link: false,
            client_id: String::new(),
            committer: Default::default(),
            was_slow: false,
            may_produce: AtomicBool::new(false),
            is_share_consumer: false,
            lookups: Some(0),
            flow: Mutex::default(),
        };
        let before = self.open.insert(conn, fresh);
        assert!(before.is_none(), "the driver reused connection {conn:?}");
    }

    pub fn closed(&mut self, conn: ConnId) -> Option<Connection> {
        let mut closed = self.open.remove(&conn)?;
        let flow = closed.flow.get_mut();
        if let Some(until_ms) = flow.muted_until_ms() {
            self.muted.get_mut().remove(&(until_ms, conn));
        }
        flow.answered_slots().for_each(|slot| self.memory.release((conn, slot)));
        self.memory.on_closed(conn);
        self.closed_share_consumers.extend(closed.is_share_consumer.then_some(conn));
        Some(closed)
    }

    pub fn get(&self, conn: ConnId) -> Option<&Connection> {
        self.open.get(&conn)
    }

    /// Returns the ids in ascending order.
    pub fn select(&self, is_wanted: impl Fn(&Connection) -> bool) -> BTreeSet<ConnId> {
        self.open.iter().filter(|(_, connection)| is_wanted(connection)).map(|(id, _)| *id).collect()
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
    pub fn has_broker_connection(&self, broker: NodeId) -> bool {
        self.open.values().any(|conn| conn.broker == Some(broker))
    }

    #[inline]
    pub fn may_read(&self, conn: ConnId) -> bool {
        self.open.get(&conn).is_some_and(|connection| connection.flow.lock().may_read())
    }

    /// Every change that can make [`Flow::may_read`] true goes through here.
    #[inline]
    fn change<R>(&self, id: ConnId, change: impl FnOnce(&Connection, &mut Flow) -> R) -> Option<R> {
        let connection = self.open.get(&id)?;
        let mut flow = connection.flow.lock();
        let result = change(connection, &mut flow);
        if flow.resumes() {
            self.resumed.push(id);
        }
        Some(result)
    }

    pub fn pause(&self, id: ConnId) {
        self.change(id, |_, flow| flow.pause());
    }

    pub fn withdraw_request(&self, id: ConnId) {
        self.change(id, |_, flow| flow.withdraw_request());
    }

    pub fn set_pipelined(&self, id: ConnId, is_pipelined: bool) {
        self.change(id, |_, flow| flow.set_pipelined(is_pipelined));
    }

    /// Mutes the connection until `until_ms`. An existing longer mute stays in effect.
    pub fn mute(&self, id: ConnId, until_ms: i64) {
        self.mute_then(id, until_ms, None);
    }

    /// Mutes the connection until `at_ms` and then closes it.
    pub fn mute_and_close(&self, id: ConnId, delayed_close: DelayedClose, at_ms: i64) {
        self.mute_then(id, at_ms, Some(delayed_close));
    }

    fn mute_then(&self, id: ConnId, until_ms: i64, then: Option<DelayedClose>) {
        self.change(id, |_, flow| {
            let mut muted = self.muted.lock();
            flow.muted_until_ms().into_iter().for_each(|old_ms| _ = muted.remove(&(old_ms, id)));
            flow.mute(until_ms, then);
            muted.extend(flow.muted_until_ms().map(|new_ms| (new_ms, id)));
        });
    }

    /// Unmutes the connections whose time is up. Returns the next one that must be closed instead; call it until it
    /// returns `None`.
    pub fn unmute(&mut self, now_ms: i64) -> Option<(ConnId, DelayedClose)> {
        while let Some((_, id)) = self.muted.get_mut().first().copied().filter(|(until_ms, _)| *until_ms <= now_ms) {
            self.muted.get_mut().pop_first();
            if let Some(delayed_close) = self.change(id, |_, flow| flow.unmute()).expect("a mute connection is open") {
                return Some((id, delayed_close));
            }
        }
        None
    }

    pub fn next_deadline(&self) -> i64 {
        self.muted.lock().first().map_or(i64::MAX, |(until_ms, _)| *until_ms)
    }

    /// Returns `None` if the connection is closed.
    pub fn take_slot(&self, conn: ConnId, key: ApiKey, throttle: Option<(usize, i32)>, now: Now) -> Option<Slot> {
        self.open.get(&conn).map(|connection| connection.take_slot(key, throttle, now))
    }

    /// Fills a slot with its response (none for acks=0) and sends all responses that are now at the head of the queue. `emit` runs
    /// under the connection's lock, so it gets them in order whichever threads answer.
    #[inline]
    pub fn answer(&self, id: ConnId, slot: Slot, frame: Option<Frame>, mut emit: impl FnMut(Effect)) {
        let answered = self.change(id, |connection, flow| {
            let bytes = frame.as_ref().map(Frame::memory);
            if let (true, Some(bytes)) = (flow.answer(slot, frame), bytes.filter(|_| connection.is_client())) {
                flow.note_waiting_response(bytes);
            }
            while let Some((slot, response)) = flow.pop_answered() {
                // A response that waits behind another is about as large as its request was, so the request counts until now.
                self.memory.release((id, slot));
                if let Some((asked, frame)) = response {
                    emit(Effect::Respond {
                        conn: id,
                        frame,
                        asked: Some(Origin { by_follower: connection.is_follower(), ..asked }),
                    });
                }
            }
        });
        if answered.is_none() {
            self.memory.release((id, slot));
        }
    }

    pub fn check(&self) {
        let muted = self.open.iter().filter_map(|(id, conn)| Some((conn.flow.lock().muted_until_ms()?, *id)));
        assert_eq!(muted.collect::<BTreeSet<_>>(), *self.muted.lock(), "the index lists exactly the muted connections");
        self.open.values().for_each(|conn| conn.flow.lock().check());
    }
}

impl Connection {
    pub fn client_key(&self) -> ClientKey {
        ClientKey::of(Some(&self.principal), self.peer)
    }

    #[inline]
    pub fn is_follower(&self) -> bool {
        self.is_follower.load(Relaxed)
    }

    pub fn note_follower(&self) {
        self.is_follower.store(true, Relaxed);
    }

    #[inline]
    pub fn is_client(&self) -> bool {
        !self.is_node && !self.is_follower()
    }

    /// Whether the client is waiting for a response.
    pub fn is_waiting(&self) -> bool {
        self.flow.lock().is_waiting()
    }

    /// See [`Flow::can_close_harmlessly`].
    pub fn can_close_harmlessly(&self) -> bool {
        self.flow.lock().can_close_harmlessly()
    }

    pub fn pending_close_reason(&self) -> Option<String> {
        self.flow.lock().pending_close().map(|close| close.reason.clone())
    }

    /// See [`Flow::admits`].
    #[inline]
    pub fn admits(&self, pipelined: bool) -> bool {
        self.flow.lock().admits(pipelined)
    }

    #[inline]
    pub fn take_slot(&self, key: ApiKey, throttle: Option<(usize, i32)>, now: Now) -> Slot {
        self.flow.lock().take_slot(Origin { key, by_follower: false, at_ms: now.mono_ms }, throttle)
    }

    pub fn note_waiting_response(&self, bytes: usize) {
        if self.is_client() {
            self.flow.lock().note_waiting_response(bytes);
        }
    }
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
                connections.answer(conn, last, Some(frame), drop);
            }
        }
        assert_eq!((slots.len(), connections.memory.total()), (8, 7));
        connections.answer(conn, slots[0], None, drop);
        assert!(connections.may_read(conn) && connections.memory.total() == 0);
        let [_, second] = [(); 2].map(|()| connections.take_slot(conn, ApiKey::Produce, None, Now::default()).unwrap());
        connections.memory.charge((conn, second), ClientKey::default(), 1, false);
        connections.answer(conn, second, None, drop);
        connections.closed(conn);
        assert_eq!(connections.memory.total(), 0, "an answered request ends with its connection");
    }

    #[test]
    fn responses_carry_the_longer_throttle_time() {
        let mut connections = Connections::default();
        connections.opened(ConnId(1), "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        let told = |own: i32, of_quota: i32| {
            let slot = connections
                .take_slot(ConnId(1), ApiKey::Metadata, Some((2, of_quota)), Now::default())
                .expect("it is open");
            let bytes = [&[9, 9], &own.to_be_bytes()[..], &[9]].concat();
            let mut effects = Vec::new();
            connections
                .answer(ConnId(1), slot, Some(Frame { bytes, ..Frame::default() }), |effect| effects.push(effect));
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
            assert!(!connections.get(conn).unwrap().admits(false));
            connections.pause(conn);
            if is_muted {
                connections.mute(conn, 10);
            }
            connections.answer(conn, slot, None, drop);
            assert_eq!(connections.resumed.is_empty(), is_muted);
            connections.unmute(10);
            assert_eq!(connections.resumed.take(), [conn]);
        }
        connections.take_slot(conn, ApiKey::Produce, None, Now::default());
        assert!(!connections.get(conn).unwrap().admits(true));
        connections.pause(conn);
        connections.set_pipelined(conn, true);
        assert_eq!(connections.resumed.take(), [conn]);
    }
}
