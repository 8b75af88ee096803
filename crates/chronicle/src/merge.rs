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
                | EventKind::TopicChanged { .. }
                | EventKind::ConfigChanged { .. }
        )
    }
}

/// Returns each committed change once, and each node's own events in their order.
pub fn merge(recordings: Vec<Recording>) -> Vec<MergedEvent> {
    let mut committed: BTreeMap<i64, MergedEvent> = BTreeMap::new();
    let mut own: Vec<MergedEvent> = Vec::new();
    for Recording { node, events } in recordings {
        for event in events {
            let entry = MergedEvent { node, at_ms: event.at_ms, event };
            match entry.event.kind.is_committed() {
                true => drop(committed.entry(entry.event.offset).or_insert(entry)),
                false => own.push(entry),
            }
        }
    }
    let mut latest_ms = i64::MIN;
    for entry in committed.values_mut() {
        latest_ms = latest_ms.max(entry.at_ms);
        entry.at_ms = latest_ms;
    }
    for entry in &mut own {
        let applied = committed.range(..=entry.event.offset).next_back();
        entry.at_ms = entry.at_ms.max(applied.map_or(i64::MIN, |(_, applied)| applied.at_ms));
    }
    own.sort_by_key(|entry| (entry.node, entry.event.seq));
    own.dedup_by_key(|entry| (entry.node, entry.event.seq));
    let mut all: Vec<MergedEvent> = committed.into_values().chain(own).collect();
    all.sort_by_key(|entry| {
        (entry.at_ms, entry.event.offset, !entry.event.kind.is_committed(), entry.node, entry.event.seq)
    });
    all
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
