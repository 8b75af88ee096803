//! Measures the silence of other nodes.
//!
//! A silence counts from the first probe that got no answer. It is judged against the delays that this node has lately seen
//! in itself and in the other peers, so the limit rises when all machines are busy.

use protocol::time::Now;

use super::monitors::{Monitors, Target};
use super::probe::Answer;
use super::recent_max::RecentMax;
use crate::links::Failure;

/// A peer is silent after this time without an answer, or after [`JITTER_FACTOR`] times the largest recent delay.
const SILENCE_MIN_MS: i64 = 1_000;
const SILENCE_MAX_MS: i64 = 6_000;
const JITTER_FACTOR: i64 = 3;
/// A tick that is this late means that this node has stalled. It then restarts its peers' silence timers.
pub(crate) const STALL_MS: i64 = 500;
/// Within this time after a stall, a node has either caught up with the metadata or found that it is cut off.
const CATCH_UP_MS: i64 = 2_000;
/// The interval of the probes to a peer that has not shown that it takes part.
const RETRY_MS: i64 = 2_000;
/// A peer's complaint about this node counts after this time. A complaint about a past stall ends sooner.
const COMPLAINT_MS: i64 = 200;

pub(super) type Jitter = RecentMax<15_000>;

#[derive(Default)]
pub(super) struct Silence {
    /// The last answer. Without one the peer may run Apache Kafka, and is never found silent.
    answer: Option<Answer>,
    retry_ms: i64,
    unanswered_since_ms: Option<i64>,
    /// The last probe ended with this failure.
    failure: Option<Failure>,
    /// The time since which each answer has said that this node is silent.
    complains_since_ms: Option<i64>,
    round_trips: Jitter,
}

impl Silence {
    pub fn is_probe_due(&self, now: Now) -> bool {
        self.answer.is_some() || self.retry_ms <= now.mono_ms
    }

    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub fn on_probe_sent(&mut self, now: Now) {
        self.unanswered_since_ms.get_or_insert(now.mono_ms);
    }

    pub fn on_failure(&mut self, failure: Failure, now: Now) {
        (self.failure, self.retry_ms) = (Some(failure), now.mono_ms + RETRY_MS);
    }
}

impl Monitors {
    fn silence(&self, target: Target) -> Option<&Silence> {
        self.all.get(&target)?.silence.as_ref()
    }

    fn silences(&self) -> impl Iterator<Item = (Target, &Silence)> {
        self.all.iter().filter_map(|(target, m)| Some((*target, m.silence.as_ref()?)))
    }

    pub fn measured_count(&self) -> usize {
        self.silences().count()
    }

    /// The time for which this node has run without a stall.
    pub fn awake_ms(&self, now: Now) -> i64 {
        now.mono_ms - self.stalled_ms.unwrap_or(0)
    }

    pub fn has_just_stalled(&self, now: Now) -> bool {
        self.stalled_ms.is_some_and(|at_ms| now.mono_ms - at_ms < CATCH_UP_MS)
    }

    /// This node runs `late_ms` after it was due.
    pub fn on_tick(&mut self, late_ms: i64, now: Now) {
        // A delay beyond the limit is a fault. It says nothing about the usual delays.
        if late_ms < self.limit_ms(None, now) {
            self.lateness.record(late_ms, now);
        }
        if late_ms >= STALL_MS {
            self.stalled_ms = Some(now.mono_ms);
            for silence in self.all.values_mut().filter_map(|m| m.silence.as_mut()) {
                silence.unanswered_since_ms = silence.unanswered_since_ms.map(|_| now.mono_ms);
                silence.answer.iter_mut().for_each(|answer| answer.disk_delays.clear());
            }
        }
    }

    pub(super) fn record_answer(&mut self, target: Target, answer: Option<Answer>, now: Now) {
        // A probe from before the measurement had no tagged field, so its answer says nothing.
        let Some(since_ms) = self.silence(target).and_then(|silence| silence.unanswered_since_ms) else { return };
        let round_trip_ms = now.mono_ms - since_ms;
        let is_usual = round_trip_ms < SILENCE_MIN_MS || round_trip_ms < self.limit_ms(Some(target), now);
        let silence = self.all.get_mut(&target).and_then(|m| m.silence.as_mut()).expect("found above");
        // The first round trip includes the connection's setup.
        if is_usual && silence.answer.is_some() {
            silence.round_trips.record(round_trip_ms, now);
        }
        (silence.answer, silence.unanswered_since_ms, silence.failure) = (answer, None, None);
        let complains = silence.answer.as_ref().is_some_and(|answer| answer.silent_ms > 0);
        silence.complains_since_ms = complains.then(|| silence.complains_since_ms.unwrap_or(now.mono_ms));
        silence.retry_ms = now.mono_ms + RETRY_MS;
    }

    /// A peer's own delays do not raise its limit. Otherwise a broker on a bad network would never be found silent.
    fn limit_ms(&self, target: Option<Target>, now: Now) -> i64 {
        let others = self.silences().filter(|(other, _)| Some(other.node()) != target.map(Target::node));
        let jitter_ms = others.map(|(_, silence)| silence.round_trips.get(now)).fold(self.lateness.get(now), i64::max);
        (JITTER_FACTOR * jitter_ms).clamp(SILENCE_MIN_MS, SILENCE_MAX_MS)
    }

    /// Returns the length of the target's silence, if that is beyond the limit.
    pub fn silent_ms(&self, target: Target, now: Now) -> Option<i64> {
        let silence = self.silence(target).filter(|silence| silence.answer.is_some())?;
        let ms = now.mono_ms - silence.unanswered_since_ms?;
        (ms >= SILENCE_MIN_MS && ms >= self.limit_ms(Some(target), now)).then_some(ms)
    }

    pub fn is_refused(&self, target: Target) -> bool {
        self.silence(target).is_some_and(|silence| silence.failure == Some(Failure::Refused))
    }

    /// Returns the time for which the target has found this node silent, unless this node has just stalled.
    pub fn complaint_ms(&self, target: Target, now: Now) -> Option<i64> {
        let silence = self.silence(target).filter(|_| self.awake_ms(now) >= SILENCE_MIN_MS)?;
        let is_lasting = now.mono_ms - silence.complains_since_ms? >= COMPLAINT_MS;
        silence.answer.as_ref().filter(|_| is_lasting).map(|answer| answer.silent_ms)
    }

    /// The targets that take part, each with its last answer.
    pub fn answers(&self) -> impl Iterator<Item = (Target, &Answer)> {
        self.silences().filter_map(|(target, silence)| Some((target, silence.answer.as_ref()?)))
    }
}
