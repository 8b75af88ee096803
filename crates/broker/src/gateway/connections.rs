//! Connections that others opened to us: who is on the other side, which request may be carried out next, and the order
//! in which answers leave.
//!
//! Kafka's clients send requests ahead of the answers and match answers by order. Apache Kafka does not read a
//! connection's next request before the last one is answered, and clients count on it: one that commits an offset and then
//! asks for it finds what was committed. So it is here, except for requests that may be pipelined
//! ([`Connections::admits`]): a produce request that waits for its followers does not hold up the next one's append. Each
//! request has a slot, and answers leave in the order of the slots.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use protocol::api::ApiKey;
use protocol::time::Now;
use rustc_hash::FxHashMap;
use security::Principal;

use super::login::Session;
use super::quotas::QuotaClient;
use crate::effect::{ConnId, Effect, Frame, ListenerKind, Origin};

/// Requests of one connection that may wait for their answers. Clients default to 5 (`max.in.flight.requests`),
/// librdkafka to far more; beyond this the connection is not read until an answer leaves.
pub const IN_FLIGHT_MAX: usize = 256;

/// A request's place in the order of answers of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot(u64);

enum Answer {
    /// With the throttle time that the answer is to tell, and where in it that stands.
    Waiting(Origin, Option<(usize, i32)>),
    Ready(Origin, Frame),
    /// acks=0: the request has no answer.
    Nothing,
}

/// How a connection ends that was let in for too long.
pub(super) struct Farewell {
    /// For the log.
    pub reason: String,
    /// To its last request, if there is something to say.
    pub answer: Option<(Slot, Frame)>,
}

pub(super) struct Connection {
    /// See [`Connections::listener`].
    pub listener: usize,
    pub kind: ListenerKind,
    pub peer: IpAddr,
    pub principal: Arc<Principal>,
    /// `None` where nobody has to log in.
    pub session: Option<Box<Session>>,
    /// The broker that registered or sent heartbeats here: its death is seen by the close of this connection.
    pub broker: Option<i32>,
    /// Who sent its last request, while quotas ask for it.
    pub client: Option<Arc<QuotaClient>>,
    /// Or a client that is built on it.
    pub is_librdkafka: bool,
    /// Unless its transaction ends before: see `stuck_producers`.
    pub is_stuck_at_ms: Option<i64>,
    /// Name and version of its software, where clients' metrics are wanted.
    pub software: Option<(String, String)>,
    /// A broker replicates over it: quotas are for clients.
    pub is_follower: bool,
    /// Not read before this time, for its client is over a quota.
    muted_until_ms: i64,
    /// It is closed when it would be read again.
    closes_after_mute: Option<Farewell>,
    /// The requests that wait for their answers may be pipelined, and so may another one.
    is_pipelined: bool,
    /// A request has come and could not be carried out yet; whether it may be pipelined.
    held_back: Option<bool>,
    slot_first: u64,
    answers: VecDeque<Answer>,
}

/// Invariant: `muted` holds, with their times, exactly the connections that are not read for the sake of a quota.
pub(super) struct Connections {
    open: FxHashMap<ConnId, Connection>,
    /// Names of all listeners that took a connection: a listener may go while its requests are being answered.
    listeners: Vec<String>,
    muted: BTreeSet<(i64, ConnId)>,
    anonymous: Arc<Principal>,
}

const NOT_MUTED: i64 = i64::MIN;

impl Default for Connections {
    fn default() -> Self {
        let anonymous = Arc::new(Principal::anonymous());
        Connections { open: FxHashMap::default(), listeners: Vec::new(), muted: BTreeSet::new(), anonymous }
    }
}

impl Connections {
    /// `listener` is its name.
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
            muted_until_ms: NOT_MUTED,
            closes_after_mute: None,
            is_pipelined: false,
            held_back: None,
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

    /// Whether some open connection is the one by which this broker speaks to us.
    pub fn speaks_for(&self, broker: i32) -> bool {
        self.open.values().any(|conn| conn.broker == Some(broker))
    }

    pub fn may_read(&self, conn: ConnId) -> bool {
        let open = self.open.get(&conn);
        open.is_some_and(|conn| {
            conn.answers.len() < IN_FLIGHT_MAX
                && conn.muted_until_ms == NOT_MUTED
                && conn.held_back.is_none_or(|pipelined| conn.has_place(pipelined))
        })
    }

    /// Whether the next request may be carried out now. If not, the connection is not read until that is so, and the
    /// request comes again then.
    pub fn admits(&mut self, id: ConnId, pipelined: bool) -> bool {
        let Some(conn) = self.open.get_mut(&id) else { return true };
        let is_admitted = conn.has_place(pipelined);
        conn.held_back = (!is_admitted).then_some(pipelined);
        if is_admitted {
            conn.is_pipelined = pipelined;
        }
        is_admitted
    }

    /// Whether another request may be carried out while those of now wait for their answers.
    pub fn set_pipelined(&mut self, id: ConnId, is_pipelined: bool) {
        if let Some(conn) = self.open.get_mut(&id) {
            conn.is_pipelined = is_pipelined;
        }
    }

    /// The connection is not read until then, or until later if that was said before.
    pub fn mute(&mut self, id: ConnId, until_ms: i64) {
        let Some(conn) = self.open.get_mut(&id).filter(|conn| conn.muted_until_ms < until_ms) else { return };
        self.muted.remove(&(conn.muted_until_ms, id));
        conn.muted_until_ms = until_ms;
        self.muted.insert((until_ms, id));
    }

    /// The connection is not read until then, and closed then.
    pub fn mute_and_close(&mut self, id: ConnId, farewell: Farewell, at_ms: i64) {
        self.mute(id, at_ms);
        if let Some(conn) = self.open.get_mut(&id) {
            conn.closes_after_mute = Some(farewell);
        }
    }

    /// Those that have been mute long enough are read again. Returns one that is to be closed instead; call it until there
    /// is none.
    pub fn unmute(&mut self, now_ms: i64) -> Option<(ConnId, Farewell)> {
        while let Some((_, id)) = self.muted.first().copied().filter(|(until_ms, _)| *until_ms <= now_ms) {
            self.muted.pop_first();
            let conn = self.open.get_mut(&id).expect("a mute connection is open");
            conn.muted_until_ms = NOT_MUTED;
            if let Some(farewell) = conn.closes_after_mute.take() {
                return Some((id, farewell));
            }
        }
        None
    }

    pub fn next_deadline(&self) -> i64 {
        self.muted.first().map_or(i64::MAX, |(until_ms, _)| *until_ms)
    }

    /// Takes the next place in the order of answers; `None` if the connection is gone. The answer may have to tell a
    /// throttle time: where in its frame, and how long.
    pub fn take_slot(&mut self, conn: ConnId, key: ApiKey, throttle: Option<(usize, i32)>, now: Now) -> Option<Slot> {
        let conn = self.open.get_mut(&conn)?;
        let asked = Origin { key, by_follower: false, at_ms: now.mono_ms };
        conn.answers.push_back(Answer::Waiting(asked, throttle));
        Some(Slot(conn.slot_first + conn.answers.len() as u64 - 1))
    }

    /// Puts an answer (or, for acks=0, none) into its place and releases all that are now first in order.
    pub fn answer(&mut self, id: ConnId, slot: Slot, frame: Option<Frame>, effects: &mut Vec<Effect>) {
        let Some(conn) = self.open.get_mut(&id) else { return };
        let place = (slot.0 - conn.slot_first) as usize;
        let answer = conn.answers.get_mut(place).expect("a slot is answered once");
        let Answer::Waiting(asked, throttle) = answer else { unreachable!("a slot is answered once") };
        let (asked, throttle) = (Origin { by_follower: conn.is_follower, ..*asked }, *throttle);
        *answer = frame.map_or(Answer::Nothing, |mut frame| {
            if let Some((at, ms)) = throttle {
                tell_throttle(&mut frame.bytes, at, ms);
            }
            Answer::Ready(asked, frame)
        });
        while let Some(first) = conn.answers.pop_front_if(|a| !matches!(a, Answer::Waiting(..))) {
            conn.slot_first += 1;
            if let Answer::Ready(asked, frame) = first {
                effects.push(Effect::Respond { conn: id, frame, asked: Some(asked) });
            }
        }
    }

    pub fn check(&self) {
        let muted = self.open.iter().filter(|(_, conn)| conn.muted_until_ms != NOT_MUTED);
        let muted: BTreeSet<(i64, ConnId)> = muted.map(|(id, conn)| (conn.muted_until_ms, *id)).collect();
        assert_eq!(muted, self.muted, "the index lists exactly the muted connections");
        for conn in self.open.values() {
            assert!(
                matches!(conn.answers.front(), None | Some(Answer::Waiting(..))),
                "a finished response is sent at once"
            );
        }
    }
}

impl Connection {
    /// For an answer.
    pub fn is_waiting(&self) -> bool {
        !self.answers.is_empty()
    }

    fn has_place(&self, pipelined: bool) -> bool {
        self.answers.is_empty() || (pipelined && self.is_pipelined)
    }
}

/// The longer of two throttle times is told: the one that the answer has, and this.
fn tell_throttle(bytes: &mut [u8], at: usize, ms: i32) {
    let Some(field) = bytes.get_mut(at..at + 4) else { return };
    let told = i32::from_be_bytes([field[0], field[1], field[2], field[3]]);
    field.copy_from_slice(&ms.max(told).to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_rest_and_are_read_again() {
        let mut connections = Connections::default();
        let (a, b, c) = (ConnId(1), ConnId(2), ConnId(3));
        for conn in [a, b, c] {
            connections.opened(conn, "PLAINTEXT", ListenerKind::Broker, IpAddr::from([127, 0, 0, 1]), None);
        }
        connections.mute(a, 200);
        connections.mute(a, 100);
        connections.mute_and_close(b, Farewell { reason: "too many".to_owned(), answer: None }, 150);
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
    fn answers_tell_the_longer_throttle() {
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
}
