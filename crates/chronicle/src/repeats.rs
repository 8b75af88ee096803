//! Events that can occur with every request. A recorder folds their repeats into one event with running totals, and an
//! explanation shows only the latest totals of each episode.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::NAMES_MAX;
use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::text::duration;

/// How often an event has occurred in its episode. The count is 0 in recordings of release 0.1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repeats {
    pub count: i64,
    /// The time from the first to the latest occurrence.
    pub span_ms: i64,
}

impl Repeats {
    pub const ONCE: Repeats = Repeats { count: 1, span_ms: 0 };

    /// Returns ` (12 times in 4.1 s)`, or an empty string.
    pub(crate) fn suffix(&self) -> String {
        if self.count > 1 { format!(" ({} times in {})", self.count, duration(self.span_ms)) } else { String::new() }
    }
}

impl EventKind {
    /// Returns the totals of a repeatable event, and the fields that its repeats have in common.
    pub fn repeats(&self) -> Option<(Repeats, [&str; 3])> {
        Some(match self {
            EventKind::Throttled { repeats, user, client, quota, .. } => (*repeats, [quota, user, client]),
            EventKind::WriteRefused { repeats, error, topic, client, .. } => (*repeats, [error, topic, client]),
            EventKind::ProducerFenced { repeats, transactional_id, .. } => (*repeats, ["fenced", transactional_id, ""]),
            EventKind::OutOfDescriptors { repeats, .. } => (*repeats, ["descriptors", "", ""]),
            EventKind::CertificateExpired { repeats, listener, subject, .. } => {
                (*repeats, ["certificate", listener, subject])
            }
            EventKind::ConnectionRejected { repeats, listener, host, .. } => (*repeats, ["connection", listener, host]),
            EventKind::ClientLimited { repeats, user, host, why, .. } => (*repeats, [why, user, host]),
            EventKind::RecordsArchived { repeats, group, topic, cause, .. } => (*repeats, [cause, group, topic]),
            EventKind::RecordLocksExpired { repeats, group, topic, .. } => (*repeats, ["locks", group, topic]),
            EventKind::DeadLettersLost { repeats, group, topic, reason, .. } => (*repeats, [reason, group, topic]),
            EventKind::ShareStateFailed { repeats, group, topic, error, .. } => (*repeats, [error, group, topic]),
            EventKind::ShareSessionRefused { repeats, .. } => (*repeats, ["share sessions", "", ""]),
            EventKind::ReaderOvertaken { repeats, topic, group, client, .. } => (*repeats, [topic, client, group]),
            _ => return None,
        })
    }

    /// Adds the totals of `earlier`, which is the same event and first occurred `span_ms` ago.
    pub fn absorb(&mut self, earlier: EventKind, span_ms: i64) {
        let count = earlier.repeats().map_or(0, |(repeats, _)| repeats.count) + 1;
        let repeats = match (self, earlier) {
            (
                EventKind::Throttled { ms_max, topics, repeats, .. },
                EventKind::Throttled { ms_max: ms, topics: old, .. },
            ) => {
                *ms_max = ms.max(*ms_max);
                unite(topics, old);
                repeats
            }
            (EventKind::WriteRefused { partitions, repeats, .. }, EventKind::WriteRefused { partitions: old, .. }) => {
                unite(partitions, old);
                repeats
            }
            (EventKind::ProducerFenced { topics, repeats, .. }, EventKind::ProducerFenced { topics: old, .. }) => {
                unite(topics, old);
                repeats
            }
            (EventKind::RecordsArchived { records, repeats, .. }, EventKind::RecordsArchived { records: old, .. })
            | (
                EventKind::RecordLocksExpired { records, repeats, .. },
                EventKind::RecordLocksExpired { records: old, .. },
            ) => {
                *records = records.saturating_add(old);
                repeats
            }
            (
                EventKind::DeadLettersLost { partition, first_offset, last_offset, records, repeats, .. },
                EventKind::DeadLettersLost {
                    partition: of, first_offset: first, last_offset: last, records: old, ..
                },
            ) => {
                if *partition == of {
                    (*first_offset, *last_offset) = (first.min(*first_offset), last.max(*last_offset));
                }
                *records = records.saturating_add(old);
                repeats
            }
            (
                EventKind::OutOfDescriptors { repeats, .. }
                | EventKind::ShareStateFailed { repeats, .. }
                | EventKind::ReaderOvertaken { repeats, .. }
                | EventKind::ShareSessionRefused { repeats, .. }
                | EventKind::CertificateExpired { repeats, .. }
                | EventKind::ClientLimited { repeats, .. }
                | EventKind::ConnectionRejected { repeats, .. },
                _,
            ) => repeats,
            _ => return,
        };
        *repeats = Repeats { count, span_ms };
    }
}

fn unite<T: Ord>(items: &mut Vec<T>, others: Vec<T>) {
    items.extend(others);
    items.sort();
    items.dedup();
    items.truncate(NAMES_MAX);
}

/// Returns the indexes of the events whose totals a later event includes.
pub(crate) fn superseded(all: &[MergedEvent]) -> BTreeSet<usize> {
    let mut latest = BTreeMap::new();
    let mut out = BTreeSet::new();
    for (at, entry) in all.iter().enumerate() {
        let Some((repeats, key)) = entry.event.kind.repeats() else { continue };
        let earlier = latest.insert((entry.node, key), (at, repeats.count));
        out.extend(earlier.filter(|(_, count)| repeats.count > 1 && repeats.count >= *count).map(|(at, _)| at));
    }
    out
}
