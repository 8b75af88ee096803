//! Probes other nodes and measures their silence.
//!
//! A silence counts from the first probe that got no answer. It is judged against the delays that this node has lately seen
//! in itself and in the other peers, so the limit rises when all machines are busy.

use std::collections::BTreeMap;

use protocol::time::Now;

use super::probe::Answer;
use super::recent_max::RecentMax;
use crate::links::{Failure, Peer};

/// A peer is silent after this time without an answer, or after [`JITTER_FACTOR`] times the largest recent delay.
const SILENCE_MIN_MS: i64 = 1_000;
const SILENCE_MAX_MS: i64 = 6_000;
const JITTER_FACTOR: i64 = 3;
/// A tick that is this late means that this node has stalled. It then restarts its peers' silence timers.
pub(super) const STALL_MS: i64 = 500;
/// Within this time after a stall, a node has either caught up with the metadata or found that it is cut off.
const CATCH_UP_MS: i64 = 2_000;
/// The interval of the probes to a peer that has not shown that it takes part.
const RETRY_MS: i64 = 2_000;
/// A peer's complaint about this node counts after this time. A complaint about a past stall ends sooner.
const COMPLAINT_MS: i64 = 200;

type Jitter = RecentMax<15_000>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// A broker with the epoch of its registration.
    Broker(i32, i64),
    /// The controller listener of the quorum's leader.
    Controller(i32),
}

impl Target {
    pub fn node(self) -> i32 {
        let (Target::Broker(id, _) | Target::Controller(id)) = self;
        id
    }
}

struct Monitor {
    peer: Peer,
    /// The last answer. Without one the peer may run Apache Kafka, and is never found silent.
    answer: Option<Answer>,
    is_in_flight: bool,
    next_ms: i64,
    unanswered_since_ms: Option<i64>,
    /// The last attempt to connect was refused.
    is_refused: bool,
    /// The time since which each answer has said that this node is silent.
    complains_since_ms: Option<i64>,
    round_trips: Jitter,
}

#[derive(Default)]
pub(super) struct Monitors {
    all: BTreeMap<Target, Monitor>,
    lateness: Jitter,
    /// The end of this node's last stall.
    stalled_ms: Option<i64>,
}

impl Monitors {
    pub fn len(&self) -> usize {
        self.all.len()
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
            for monitor in self.all.values_mut() {
                monitor.unanswered_since_ms = monitor.unanswered_since_ms.map(|_| now.mono_ms);
                monitor.answer.iter_mut().for_each(|answer| answer.disk_delays.clear());
            }
        }
    }

    /// Keeps exactly these targets. `peer` returns a target's address.
    pub fn set_targets(&mut self, targets: &[Target], peer: impl Fn(Target) -> Option<Peer>) {
        let mut known = std::mem::take(&mut self.all);
        for (target, peer) in targets.iter().filter_map(|target| Some((*target, peer(*target)?))) {
            let monitor = known.remove(&target).filter(|monitor| monitor.peer == peer).unwrap_or(Monitor {
                peer,
                answer: None,
                is_in_flight: false,
                next_ms: i64::MIN,
                unanswered_since_ms: None,
                is_refused: false,
                complains_since_ms: None,
                round_trips: Jitter::default(),
            });
            self.all.insert(target, monitor);
        }
    }

    /// Returns the targets to probe now. Each has at most one probe in flight.
    pub fn take_due(&mut self, now: Now) -> impl Iterator<Item = (Target, Peer)> {
        let due = self.all.iter_mut().filter(move |(_, m)| !m.is_in_flight && m.next_ms <= now.mono_ms);
        due.map(move |(target, monitor)| {
            monitor.is_in_flight = true;
            monitor.unanswered_since_ms.get_or_insert(now.mono_ms);
            (*target, monitor.peer.clone())
        })
    }

    pub fn on_answer(&mut self, target: Target, answer: Option<Answer>, now: Now) {
        let Some(monitor) = self.all.get(&target) else { return };
        let round_trip_ms = now.mono_ms - monitor.unanswered_since_ms.unwrap_or(now.mono_ms);
        let is_usual = round_trip_ms < SILENCE_MIN_MS || round_trip_ms < self.limit_ms(Some(target), now);
        let monitor = self.all.get_mut(&target).expect("found above");
        // The first round trip includes the connection's setup.
        if is_usual && monitor.answer.is_some() {
            monitor.round_trips.record(round_trip_ms, now);
        }
        (monitor.is_in_flight, monitor.unanswered_since_ms, monitor.is_refused) = (false, None, false);
        monitor.answer = answer.filter(|answer| answer.node == target.node());
        let complains = monitor.answer.as_ref().is_some_and(|answer| answer.silent_ms > 0);
        monitor.complains_since_ms = complains.then(|| monitor.complains_since_ms.unwrap_or(now.mono_ms));
        if monitor.answer.is_none() {
            monitor.next_ms = now.mono_ms + RETRY_MS;
        }
    }

    pub fn on_failure(&mut self, target: Target, failure: Failure, now: Now) {
        let Some(monitor) = self.all.get_mut(&target) else { return };
        (monitor.is_in_flight, monitor.is_refused) = (false, failure == Failure::Refused);
        if monitor.answer.is_none() {
            monitor.next_ms = now.mono_ms + RETRY_MS;
        }
    }

    /// A peer's own delays do not raise its limit. Otherwise a broker on a bad network would never be found silent.
    fn limit_ms(&self, target: Option<Target>, now: Now) -> i64 {
        let others = self.all.iter().filter(|(other, _)| Some(other.node()) != target.map(Target::node));
        let jitter_ms = others.map(|(_, monitor)| monitor.round_trips.get(now)).fold(self.lateness.get(now), i64::max);
        (JITTER_FACTOR * jitter_ms).clamp(SILENCE_MIN_MS, SILENCE_MAX_MS)
    }

    /// Returns the length of the target's silence, if that is beyond the limit.
    pub fn silent_ms(&self, target: Target, now: Now) -> Option<i64> {
        let monitor = self.all.get(&target).filter(|monitor| monitor.answer.is_some())?;
        let ms = now.mono_ms - monitor.unanswered_since_ms?;
        (ms >= SILENCE_MIN_MS && ms >= self.limit_ms(Some(target), now)).then_some(ms)
    }

    pub fn is_refused(&self, target: Target) -> bool {
        self.all.get(&target).is_some_and(|monitor| monitor.is_refused)
    }

    /// Returns the time for which the target has found this node silent, unless this node has just stalled.
    pub fn complaint_ms(&self, target: Target, now: Now) -> Option<i64> {
        let monitor = self.all.get(&target).filter(|_| self.awake_ms(now) >= SILENCE_MIN_MS)?;
        let is_lasting = now.mono_ms - monitor.complains_since_ms? >= COMPLAINT_MS;
        monitor.answer.as_ref().filter(|_| is_lasting).map(|answer| answer.silent_ms)
    }

    /// The targets that take part, each with its last answer.
    pub fn answers(&self) -> impl Iterator<Item = (Target, &Answer)> {
        self.all.iter().filter_map(|(target, monitor)| Some((*target, monitor.answer.as_ref()?)))
    }
}
