//! Finds the events that explain another event.

use std::collections::BTreeMap;

use crate::event::EventKind;
use crate::hosts;
use crate::merge::MergedEvent;
use crate::text::{duration, sanitize};

/// A problem on a node counts as a cause for this long afterwards.
const CAUSE_WINDOW_MS: i64 = 5_000;
const TOGETHER_MS: i64 = 1_000;
/// An upper estimate of `broker.session.timeout.ms`, after which the controller fences a silent broker.
const SESSION_MS: i64 = 12_000;
/// A controlled shutdown ends within this time.
const SHUTDOWN_MS: i64 = 40_000;
/// Without the controller's own event, records within this distance are assumed to belong to one decision. A fencing
/// record is the last of its batch.
const BATCH_RECORDS_MAX: i64 = 10_000;

/// The clauses of an explanation, and the indexes of the events that support it.
#[derive(Debug, Default)]
pub struct Reason {
    pub clauses: Vec<String>,
    pub events: Vec<usize>,
}

impl Reason {
    fn of(clauses: impl Into<String>, at: usize) -> Reason {
        Reason { clauses: vec![clauses.into()], events: vec![at] }
    }

    fn and(mut self, other: Reason) -> Reason {
        self.clauses.extend(other.clauses);
        self.events.extend(other.events);
        self
    }

    /// Returns `: first clause; second clause`, or an empty string.
    pub fn suffix(&self) -> String {
        if self.clauses.is_empty() { String::new() } else { format!(": {}", self.clauses.join("; ")) }
    }
}

/// How a broker went out of service.
pub enum Departure {
    Fenced,
    Leaving,
    Restarted,
}

/// All events, with indexes of those that can explain others.
pub struct Reasons<'a> {
    all: &'a [MergedEvent],
    /// The controllers' decisions, keyed by the offset of their last record.
    decisions: BTreeMap<i64, usize>,
    /// `FellBehind` events, keyed by topic, partition, partition epoch and follower.
    behind: BTreeMap<(&'a str, i32, i32, i32), usize>,
    /// `BrokerChanged` events, keyed by broker and offset.
    changes: BTreeMap<(i32, i64), usize>,
    /// Pauses, disk problems and connection failures of all nodes.
    problems: Vec<usize>,
    /// The starts, registrations, stops and fatal errors of each node.
    lifecycle: BTreeMap<i32, Vec<usize>>,
    /// Topic deletions, keyed by topic and offset.
    deletions: BTreeMap<(&'a str, i64), usize>,
    /// The time of each committed change by its controller's clock, keyed by offset.
    written_ms: BTreeMap<i64, i64>,
    /// The time of each node's newest event of its own.
    latest_ms: BTreeMap<i32, i64>,
}

impl<'a> Reasons<'a> {
    pub fn new(all: &'a [MergedEvent]) -> Self {
        let mut reasons = Reasons {
            all,
            decisions: BTreeMap::new(),
            behind: BTreeMap::new(),
            changes: BTreeMap::new(),
            problems: Vec::new(),
            lifecycle: BTreeMap::new(),
            deletions: BTreeMap::new(),
            written_ms: BTreeMap::new(),
            latest_ms: BTreeMap::new(),
        };
        for (at, entry) in all.iter().enumerate() {
            match entry.event.kind.is_committed() {
                true => reasons.written_ms.insert(entry.event.offset, entry.event.at_ms),
                false => reasons.latest_ms.insert(entry.node, entry.at_ms),
            };
            match &entry.event.kind {
                // A later controller may overwrite uncommitted records, so the later decision wins.
                EventKind::Decided { last, .. } => drop(reasons.decisions.insert(*last, at)),
                EventKind::FellBehind { topic, partition, partition_epoch, follower, .. } => {
                    reasons.behind.insert((topic, *partition, *partition_epoch, *follower), at);
                }
                EventKind::DiskReplaced { broker } => {
                    reasons.lifecycle.entry(*broker).or_default().push(at);
                    reasons.changes.insert((*broker, entry.event.offset), at);
                }
                EventKind::BrokerChanged { broker, change } => {
                    // A registration proves a start even if the broker's own events are missing.
                    reasons.lifecycle.entry(*broker).or_default().extend((change == "registered").then_some(at));
                    reasons.changes.insert((*broker, entry.event.offset), at);
                }
                EventKind::Started { .. } | EventKind::Stopping { .. } | EventKind::NodeFailed { .. } => {
                    reasons.lifecycle.entry(entry.node).or_default().push(at);
                }
                EventKind::TopicChanged { topic, is_there: false, .. } => {
                    reasons.deletions.insert((topic, entry.event.offset), at);
                }
                EventKind::OutOfDescriptors { .. } | EventKind::CertificateExpired { .. } => reasons.problems.push(at),
                EventKind::StoodStill { .. }
                | EventKind::SlowDisk { .. }
                | EventKind::DirectoryFailed { .. }
                | EventKind::DirectoryFull { .. }
                | EventKind::OutOfReach { .. } => reasons.problems.push(at),
                _ => {}
            }
        }
        reasons
    }

    /// Returns the decision that wrote the record at `offset`.
    pub fn decision(&self, offset: i64) -> Option<(usize, &EventKind)> {
        let (_, at) = self.decisions.range(offset..).next()?;
        let what = &self.all[*at].event.kind;
        // A controller that lost its quorum made decisions whose offsets its successor has used for other records.
        let is_same_time = |ms: &i64| ms.abs_diff(self.all[*at].event.at_ms) <= TOGETHER_MS.unsigned_abs();
        let was_committed = self.written_ms.get(&offset).is_none_or(is_same_time);
        (was_committed && matches!(what, EventKind::Decided { first, .. } if *first <= offset)).then_some((*at, what))
    }

    /// Returns the latest deletion of a topic before `offset`.
    pub fn deletion(&self, topic: &str, offset: i64) -> Option<usize> {
        self.deletions.range((topic, i64::MIN)..(topic, offset)).next_back().map(|(_, at)| *at)
    }

    /// Returns a node's last start, stop or fatal error up to `at_ms`, and its first one afterwards.
    fn lifecycle_around(&self, node: i32, at_ms: i64) -> (Option<usize>, Option<usize>) {
        let events = self.lifecycle.get(&node).map_or(&[][..], Vec::as_slice);
        let (before, after) = events.split_at(events.partition_point(|at| self.all[*at].at_ms <= at_ms));
        (before.last().copied(), after.first().copied())
    }

    /// Returns the event in which the node was told to stop, if it was stopping at `at_ms`.
    pub fn stop(&self, node: i32, at_ms: i64) -> Option<usize> {
        let (before, after) = self.lifecycle_around(node, at_ms);
        // The node's clock may be a little ahead.
        [before, after].into_iter().flatten().find(|at| {
            let entry = &self.all[*at];
            matches!(entry.event.kind, EventKind::Stopping { .. })
                && (-TOGETHER_MS / 4..SHUTDOWN_MS).contains(&(at_ms - entry.at_ms))
        })
    }

    /// Explains why a node's process was not running at `at_ms`, if the node itself has said so.
    fn end_of_process(&self, node: i32, at_ms: i64) -> Option<Reason> {
        let at = self.stop(node, at_ms).or(self.lifecycle_around(node, at_ms).0)?;
        match self.all[at].event.kind {
            EventKind::Stopping { .. } => Some(Reason::of("it had been told to stop", at)),
            EventKind::NodeFailed { .. } => Some(Reason::of("it had stopped itself after a fatal error", at)),
            _ => None,
        }
    }

    /// Whether the node's own events show that one process ran from `from_ms` to `to_ms`.
    fn was_running(&self, node: i32, from_ms: i64, to_ms: i64) -> bool {
        let until_ms = self.lifecycle_around(node, from_ms).1.map_or(i64::MAX, |at| self.all[at].at_ms);
        let is_own = |entry: &&MergedEvent| entry.node == node && !entry.event.kind.is_committed();
        let later = &self.all[self.all.partition_point(|entry| entry.at_ms < to_ms)..];
        self.latest_ms.get(&node).is_some_and(|latest_ms| *latest_ms >= to_ms)
            && later.iter().find(is_own).is_some_and(|entry| entry.at_ms < until_ms)
    }

    /// Returns ` at the request of User:alice from 10.0.0.1`, or an empty string.
    pub fn requester(&self, offset: i64) -> (String, Vec<usize>) {
        match self.decision(offset) {
            Some((at, EventKind::Decided { by, .. })) if !by.is_empty() => {
                (format!(" at the request of {}", sanitize(by)), vec![at])
            }
            _ => (String::new(), Vec::new()),
        }
    }

    /// Explains why the record at `offset` fenced a broker.
    pub fn explain_fencing(&self, broker: i32, offset: i64, at_ms: i64) -> Reason {
        let before = self.changes.range((broker, i64::MIN)..(broker, offset)).next_back().map(|(_, at)| *at);
        let leaving = before.filter(
            |at| matches!(&self.all[*at].event.kind, EventKind::BrokerChanged { change, .. } if change == "leaving"),
        );
        let leaving = leaving.or_else(|| self.stop(broker, at_ms));
        let Some((at, EventKind::Decided { cause, silent_ms, .. })) = self.decision(offset) else {
            // The deciding controller's recording is missing. It may be the node that was stopped.
            return match leaving {
                Some(at) => Reason::of("it was stopped cleanly", at),
                None => self.problems(broker, at_ms - CAUSE_WINDOW_MS, at_ms),
            };
        };
        match cause.as_str() {
            "gone" => match self.end_of_process(broker, at_ms) {
                Some(reason) => Reason::of("its process had ended", at).and(reason),
                None => Reason::of("its process had ended: its connections closed and its port refused new ones", at),
            },
            "session" => {
                Reason::of(format!("the controller had received no heartbeat from it for {}", duration(*silent_ms)), at)
                    .and(self.problems(broker, at_ms - silent_ms - CAUSE_WINDOW_MS, at_ms))
            }
            "BrokerRegistration" => Reason::of("it was restarted", at),
            _ if leaving.is_some() => Reason::of("it was stopped cleanly", at),
            _ => Reason::of("it reported that it cannot serve", at).and(self.problems(
                broker,
                at_ms - CAUSE_WINDOW_MS,
                at_ms + CAUSE_WINDOW_MS,
            )),
        }
    }

    /// Finds the event in which a broker was fenced or began a controlled shutdown, as part of the decision that wrote
    /// the record at `offset`.
    pub fn departure(&self, broker: i32, offset: i64, at_ms: i64) -> Option<(usize, Departure)> {
        let (first, last) = match self.decision(offset) {
            Some((_, EventKind::Decided { first, last, .. })) => (*first, *last),
            _ => (offset - BATCH_RECORDS_MAX, offset + BATCH_RECORDS_MAX),
        };
        let changes = self.changes.range((broker, first)..=(broker, last));
        let (_, at) =
            changes.min_by_key(|((_, other), at)| (self.all[**at].at_ms.abs_diff(at_ms), other.abs_diff(offset)))?;
        let entry = &self.all[*at];
        match &entry.event.kind {
            _ if (entry.at_ms - at_ms).abs() > TOGETHER_MS => None,
            EventKind::BrokerChanged { change, .. } if change == "fenced" => Some((*at, Departure::Fenced)),
            EventKind::BrokerChanged { change, .. } if change == "leaving" => Some((*at, Departure::Leaving)),
            EventKind::BrokerChanged { change, .. } if change == "registered" => Some((*at, Departure::Restarted)),
            EventKind::DiskReplaced { .. } => Some((*at, Departure::Restarted)),
            _ => None,
        }
    }

    /// Explains the ISR shrink that led to this partition epoch, from what the leader knew about the follower.
    pub fn explain_lag(&self, topic: &str, partition: i32, epoch: i32, follower: i32, at_ms: i64) -> Option<Reason> {
        let at = *self.behind.get(&(topic, partition, epoch - 1, follower))?;
        let EventKind::FellBehind { missing_records, behind_ms, last_fetch_ms, .. } = &self.all[at].event.kind else {
            return None;
        };
        let mut reason = Reason::of(format!("it had not caught up with the leader for {}", duration(*behind_ms)), at);
        reason.clauses.push(match last_fetch_ms {
            ..0 => "it had never fetched from this leader".to_owned(),
            ms => format!("its last fetch was {} earlier", duration(*ms)),
        });
        if *missing_records > 0 {
            reason.clauses.push(format!("it was {missing_records} records behind"));
        }
        let problems =
            self.problems(follower, at_ms - behind_ms - CAUSE_WINDOW_MS, at_ms).and(self.leader_pause(at, *behind_ms));
        // The follower stopped fetching, although it ran, reports no problem and kept its session. That points to the network.
        let has_stopped_fetching = *last_fetch_ms < 0 || *last_fetch_ms + TOGETHER_MS >= *behind_ms;
        let was_running =
            || self.was_running(follower, at_ms - behind_ms, at_ms) && !self.is_fenced_soon(follower, at_ms);
        if problems.clauses.is_empty() && has_stopped_fetching && was_running() {
            reason
                .clauses
                .push("it was running and reports no problem, so check the network between the two brokers".to_owned());
        }
        Some(reason.and(problems))
    }

    /// Finds a pause of the leader within `behind_ms` before its `FellBehind` event. No follower could fetch meanwhile.
    fn leader_pause(&self, fell_behind: usize, behind_ms: i64) -> Reason {
        let (leader, to_ms) = (self.all[fell_behind].node, self.all[fell_behind].at_ms);
        let pause = self.problems.iter().rev().find_map(|at| match &self.all[*at] {
            entry if entry.node != leader || !(to_ms - behind_ms..=to_ms).contains(&entry.at_ms) => None,
            entry => match entry.event.kind {
                EventKind::StoodStill { ms } => {
                    Some(Reason::of(format!("the leader itself was paused for {}", duration(ms)), *at))
                }
                _ => None,
            },
        });
        pause.unwrap_or_default()
    }

    fn is_fenced_soon(&self, broker: i32, at_ms: i64) -> bool {
        let changes = self.changes.range((broker, i64::MIN)..=(broker, i64::MAX)).map(|(_, at)| &self.all[*at]);
        changes.into_iter().any(|entry| {
            let is_fencing = matches!(&entry.event.kind, EventKind::BrokerChanged { change, .. } if change == "fenced");
            is_fencing && (at_ms - CAUSE_WINDOW_MS..at_ms + SESSION_MS).contains(&entry.at_ms)
        })
    }

    /// Returns a node's problems in a period, the longest of each kind. Connection failures are omitted if the node
    /// reports a problem of its own, which explains them.
    pub fn problems(&self, node: i32, from_ms: i64, to_ms: i64) -> Reason {
        if let Some(reason) = self.end_of_process(node, to_ms) {
            return reason;
        }
        let mut own: BTreeMap<u8, (i64, String, usize)> = BTreeMap::new();
        let mut reach: BTreeMap<u8, (i64, String, usize)> = BTreeMap::new();
        for at in &self.problems {
            let entry = &self.all[*at];
            let is_own = entry.node == node;
            let (lasted_ms, text, found) = match &entry.event.kind {
                EventKind::StoodStill { ms } if is_own => {
                    (*ms, format!("its process was paused or busy for {}", duration(*ms)), &mut own)
                }
                EventKind::SlowDisk { ms, .. } if is_own => {
                    (*ms, format!("its disk took {} for a write", duration(*ms)), &mut own)
                }
                EventKind::DirectoryFailed { dir, .. } if is_own => {
                    (0, format!("its log directory {} failed", sanitize(dir)), &mut own)
                }
                EventKind::DirectoryFull { dir } if is_own => {
                    (0, format!("its log directory {} is full", sanitize(dir)), &mut own)
                }
                EventKind::OutOfReach { node: other, ms, why, .. } if *other == node => {
                    (*ms, format!("node {} could not reach it for {}: {why}", entry.node, duration(*ms)), &mut reach)
                }
                EventKind::OutOfReach { node: other, ms, why, .. } if is_own => {
                    (*ms, format!("it could not reach node {other} for {}: {why}", duration(*ms)), &mut reach)
                }
                other if is_own && let Some((ms, text)) = hosts::clause(other) => (ms, text, &mut own),
                _ => continue,
            };
            // The pause between two records of a repeated event grows with the length of its episode.
            let until_ms =
                entry.at_ms.saturating_add(entry.event.kind.repeats().map_or(0, |(repeats, _)| repeats.span_ms));
            if until_ms < from_ms || entry.at_ms - lasted_ms > to_ms {
                continue;
            }
            let known = found.entry(entry.event.kind.id()).or_insert((-1, String::new(), 0));
            if lasted_ms > known.0 {
                *known = (lasted_ms, text, *at);
            }
        }
        let found = if own.is_empty() { reach } else { own };
        let (clauses, events) = found.into_values().map(|(_, text, at)| (text, at)).unzip();
        Reason { clauses, events }
    }

    /// Whether a later event reports the same outage with a longer duration.
    pub fn is_repeated(&self, at: usize) -> bool {
        let entry = &self.all[at];
        let EventKind::OutOfReach { node, address, .. } = &entry.event.kind else { return false };
        self.problems.iter().filter(|later| **later > at).any(|later| {
            let later = &self.all[*later];
            let is_same = matches!(&later.event.kind, EventKind::OutOfReach { node: n, address: a, ms, .. }
                if (n, a) == (node, address) && later.at_ms - ms <= entry.at_ms);
            later.node == entry.node && is_same
        })
    }
}
