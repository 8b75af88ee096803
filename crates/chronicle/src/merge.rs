//! Merges the recordings of several nodes into causal order, even if their clocks disagree.
//!
//! The metadata log orders the committed events for all nodes. Every other event carries the metadata offset that its
//! node had applied, and is placed after that offset. Clocks decide the remaining order.

use std::collections::BTreeMap;

use crate::event::{Event, EventKind};

/// The events of one node.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    pub node: i32,
    pub events: Vec<Event>,
}

/// An event in the merged order of all nodes.
#[derive(Clone, Debug)]
pub struct MergedEvent {
    /// The node that recorded the event. For committed metadata it is any one of the nodes.
    pub node: i32,
    /// The event's time, raised if necessary to the time of its cause.
    pub at_ms: i64,
    pub event: Event,
}

impl EventKind {
    /// Whether the event comes from the metadata log, which every node reads.
    pub fn is_committed(&self) -> bool {
        matches!(
            self,
            EventKind::PartitionChanged { .. }
                | EventKind::BrokerChanged { .. }
                | EventKind::DiskReplaced { .. }
                | EventKind::TopicChanged { .. }
                | EventKind::PartitionsAdded { .. }
                | EventKind::ConfigChanged { .. }
                | EventKind::ResourceConfigChanged { .. }
                | EventKind::MirrorChanged { .. }
        )
    }
}

/// Returns each committed change once, and each node's own events in their order.
pub fn merge(recordings: Vec<Recording>) -> Vec<MergedEvent> {
    let mut committed: BTreeMap<i64, MergedEvent> = BTreeMap::new();
    let mut own: Vec<MergedEvent> = Vec::new();
    for Recording { node, events } in recordings {
        for event in events {
            let Some((node, event)) = unwrap_announcement(node, event) else { continue };
            let entry = MergedEvent { node, at_ms: event.at_ms, event };
            match entry.event.kind.is_committed() {
                true => {
                    let is_better =
                        |known: &MergedEvent| has_old_values(&entry.event.kind) && !has_old_values(&known.event.kind);
                    if committed.get(&entry.event.offset).is_none_or(is_better) {
                        committed.insert(entry.event.offset, entry);
                    }
                }
                false => own.push(entry),
            }
        }
    }
    // A node that lost its last events reuses their sequence numbers.
    own.sort_by_key(|entry| (entry.node, entry.event.seq, entry.event.at_ms));
    own.dedup_by(|a, b| a.node == b.node && a.event == b.event);
    undo_clock_jumps(&mut own, &mut committed);
    let mut latest_ms = i64::MIN;
    for entry in committed.values_mut() {
        latest_ms = latest_ms.max(entry.at_ms);
        entry.at_ms = latest_ms;
    }
    for entry in &mut own {
        let applied = committed.range(..=entry.event.offset).next_back();
        entry.at_ms = entry.at_ms.max(applied.map_or(i64::MIN, |(_, applied)| applied.at_ms));
    }
    let mut all: Vec<MergedEvent> = committed.into_values().chain(own).collect();
    all.sort_by_key(|entry| {
        (entry.at_ms, entry.event.offset, !entry.event.kind.is_committed(), entry.node, entry.event.seq)
    });
    all
}

/// Nodes of earlier releases record the same change without its old values.
fn has_old_values(what: &EventKind) -> bool {
    matches!(what, EventKind::ConfigChanged { has_values: true, .. } | EventKind::TopicChanged { partitions: 1.., .. })
}

/// Returns an announced event as one of the node that announced it.
fn unwrap_announcement(node: i32, event: Event) -> Option<(i32, Event)> {
    match &event.kind {
        EventKind::Announced { node, event } => Some((*node, Event::from_bytes(event).ok()??)),
        _ => Some((node, event)),
    }
}

/// Corrects the times of events that were recorded while a clock was ahead, once it has been set back. Otherwise they would
/// stay the newest events, and raise the times of all later metadata changes.
fn undo_clock_jumps(own: &mut [MergedEvent], committed: &mut BTreeMap<i64, MergedEvent>) {
    let mut forward: Option<usize> = None;
    for at in 0..own.len() {
        let EventKind::ClockJumped { ms } = own[at].event.kind else { continue };
        if ms > 0 {
            forward = Some(at);
        } else if let Some(from) = forward.take().filter(|from| own[*from].node == own[at].node) {
            let ahead = own[from].at_ms..=own[at].at_ms.saturating_sub(ms);
            let offsets = own[from].event.offset..=own[at].event.offset.max(own[from].event.offset);
            let written = committed.range_mut(offsets).map(|(_, entry)| entry);
            for entry in own[from..at].iter_mut().chain(written).filter(|entry| ahead.contains(&entry.at_ms)) {
                entry.at_ms = entry.at_ms.saturating_add(ms);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fenced(seq: i64, offset: i64, at_ms: i64) -> Event {
        Event { seq, at_ms, offset, kind: EventKind::BrokerChanged { broker: 2, change: "fenced".to_owned() } }
    }

    #[test]
    fn a_slow_clock_does_not_put_the_effect_before_its_cause() {
        let truncated = EventKind::Truncated { topic: "t".to_owned(), partition: 0, from: 9, to: 5, leader: 1 };
        // The clock of node 2 is 5 s behind.
        let second = vec![fenced(1, 10, 7_000), Event { seq: 2, at_ms: 2_100, offset: 10, kind: truncated }];
        let first = vec![
            fenced(1, 10, 7_000),
            Event { seq: 2, at_ms: 7_050, offset: 10, kind: EventKind::StoodStill { ms: 1 } },
            fenced(3, 11, 7_060),
        ];
        let merged = merge(vec![Recording { node: 2, events: second }, Recording { node: 1, events: first }]);
        let names: Vec<&str> = merged.iter().map(|entry| entry.event.kind.name()).collect();
        assert_eq!(names, ["BrokerChanged", "Truncated", "StoodStill", "BrokerChanged"]);
        assert_eq!(merged[1].at_ms, 7_000);
    }
}
