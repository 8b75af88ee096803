//! The requests in flight on one connection: whether the next one may begin, and the order of their responses.
//!
//! Kafka clients pipeline requests and match responses by order. Apache Kafka does not read a connection's next request
//! before it has answered the previous one, and clients rely on that: a client that commits an offset and then fetches
//! it sees its commit. Zwirn does the same, except for requests that may be pipelined ([`Flow::admits`]): a
//! Produce request that waits for followers does not delay the next append. Each request has a slot, and responses are
//! sent in slot order.

use std::collections::VecDeque;

use protocol::api::ApiKey;

use crate::effect::{Frame, Origin};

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

pub(super) struct Flow {
    /// The connection is not read before this time, because it is throttled or about to be closed.
    muted_until_ms: Option<i64>,
    /// If set, the connection is closed when the mute ends.
    closes_after_mute: Option<Box<DelayedClose>>,
    /// Whether the in-flight requests allow another pipelined request.
    is_pipelined: bool,
    /// Set while the next request waits for admission. The value says whether it may be pipelined.
    held_back: Option<bool>,
    /// The driver has stopped reading, and waits until [`Flow::resumes`] is true.
    is_paused: bool,
    /// The client has sent records with acks=0, and would not notice if it lost the next ones.
    has_unanswered: bool,
    /// It returns to [`IN_FLIGHT_MAX`] when the only request in flight is answered.
    in_flight_max: usize,
    slot_first: u64,
    answers: VecDeque<Answer>,
}

impl Default for Flow {
    fn default() -> Flow {
        Flow {
            muted_until_ms: None,
            closes_after_mute: None,
            is_pipelined: false,
            held_back: None,
            is_paused: false,
            has_unanswered: false,
            in_flight_max: IN_FLIGHT_MAX,
            slot_first: 0,
            answers: VecDeque::new(),
        }
    }
}

impl Flow {
    /// Whether the client is waiting for a response.
    pub fn is_waiting(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Whether a close would neither lose records, make the client repeat a write, nor end a throttle.
    pub fn can_close_harmlessly(&self) -> bool {
        let is_fetch = |answer: &Answer| matches!(answer, Answer::Waiting(Origin { key: ApiKey::Fetch, .. }, _));
        !self.has_unanswered && self.muted_until_ms.is_none() && self.answers.iter().all(is_fetch)
    }

    #[inline]
    pub fn may_read(&self) -> bool {
        self.answers.len() < self.in_flight_max
            && self.muted_until_ms.is_none()
            && self.held_back.is_none_or(|pipelined| self.can_admit(pipelined))
    }

    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    /// Returns true once when a paused connection may be read again.
    #[inline]
    pub fn resumes(&mut self) -> bool {
        let resumes = self.is_paused && self.may_read();
        self.is_paused &= !resumes;
        resumes
    }

    fn can_admit(&self, pipelined: bool) -> bool {
        self.answers.is_empty() || (pipelined && self.is_pipelined)
    }

    /// Whether the next request may be handled now. If not, the driver stops reading the connection and submits the
    /// request again later.
    #[inline]
    pub fn admits(&mut self, pipelined: bool) -> bool {
        let is_admitted = self.can_admit(pipelined);
        self.held_back = (!is_admitted).then_some(pipelined);
        if is_admitted {
            self.is_pipelined = pipelined;
        }
        is_admitted
    }

    /// The request that [`Flow::admits`] has held back will not come again.
    pub fn withdraw_request(&mut self) {
        self.held_back = None;
    }

    /// Sets whether another request may be handled while the current ones are in flight.
    pub fn set_pipelined(&mut self, is_pipelined: bool) {
        self.is_pipelined = is_pipelined;
    }

    pub fn muted_until_ms(&self) -> Option<i64> {
        self.muted_until_ms
    }

    pub fn pending_close(&self) -> Option<&DelayedClose> {
        self.closes_after_mute.as_deref()
    }

    /// An existing longer mute stays in effect.
    pub fn mute(&mut self, until_ms: i64, then: Option<DelayedClose>) {
        self.muted_until_ms = self.muted_until_ms.max(Some(until_ms));
        self.closes_after_mute = then.map(Box::new).or(self.closes_after_mute.take());
    }

    /// Returns the close that is due instead, if there is one.
    pub fn unmute(&mut self) -> Option<DelayedClose> {
        self.muted_until_ms = None;
        self.closes_after_mute.take().map(|close| *close)
    }

    /// Reserves the next response slot. `throttle` holds the offset of the response's throttle time field and the value to write.
    #[inline]
    pub fn take_slot(&mut self, asked: Origin, throttle: Option<(usize, i32)>) -> Slot {
        self.answers.push_back(Answer::Waiting(asked, throttle));
        Slot(self.slot_first + self.answers.len() as u64 - 1)
    }

    /// Lowers the limit on requests in flight, because a response of this size has to wait.
    pub fn note_waiting_response(&mut self, bytes: usize) {
        self.in_flight_max = self.in_flight_max.min((WAITING_RESPONSE_BYTES / bytes.max(1)).max(IN_FLIGHT_MIN));
    }

    /// Fills a slot with its response, or with none for acks=0. Returns whether that waits behind another.
    #[inline]
    pub fn answer(&mut self, slot: Slot, frame: Option<Frame>) -> bool {
        let place = (slot.0 - self.slot_first) as usize;
        if self.answers.len() == 1 {
            self.in_flight_max = IN_FLIGHT_MAX;
        }
        let answer = self.answers.get_mut(place).expect("a slot is answered once");
        let Answer::Waiting(asked, throttle) = *answer else { unreachable!("a slot is answered once") };
        *answer = match frame {
            Some(mut frame) => {
                if let Some((at, ms)) = throttle {
                    raise_throttle_time(&mut frame.bytes, at, ms);
                }
                Answer::Ready(asked, frame)
            }
            None => {
                self.has_unanswered = true;
                Answer::Nothing
            }
        };
        place > 0
    }

    /// Takes the first slot if it has been answered.
    #[inline]
    pub fn pop_answered(&mut self) -> Option<(Slot, Option<(Origin, Frame)>)> {
        let first = self.answers.pop_front_if(|answer| !matches!(answer, Answer::Waiting(..)))?;
        self.slot_first += 1;
        Some((
            Slot(self.slot_first - 1),
            if let Answer::Ready(asked, frame) = first { Some((asked, frame)) } else { None },
        ))
    }

    /// The slots whose responses wait behind others.
    pub fn answered_slots(&self) -> impl Iterator<Item = Slot> {
        let answered =
            (self.slot_first..).zip(&self.answers).filter(|(_, answer)| !matches!(answer, Answer::Waiting(..)));
        answered.map(|(slot, _)| Slot(slot))
    }

    pub fn check(&self) {
        assert!(!(self.is_paused && self.may_read()), "the driver hears of each connection that it may read again");
        assert!(
            matches!(self.answers.front(), None | Some(Answer::Waiting(..))),
            "a finished response is sent at once"
        );
    }
}

/// Raises the throttle time at offset `at` to at least `ms`.
fn raise_throttle_time(bytes: &mut [u8], at: usize, ms: i32) {
    let Some(field) = bytes.get_mut(at..at + 4) else { return };
    let told = i32::from_be_bytes([field[0], field[1], field[2], field[3]]);
    field.copy_from_slice(&ms.max(told).to_be_bytes());
}
