//! Checks that the controller evacuates only brokers with a fault, and that it keeps to the limits of an eviction.

use std::collections::BTreeMap;

use broker::{Node, NodeStatus};
use chronicle::{EventKind, Recording, evacuation};

use super::{Checker, Violations};

/// The evidence of a fault can outlast it by a probe's timeout and a reconnection.
const AFTERMATH_MS: i64 = 7_000;
/// `min.insync.replicas` in all runs.
const ISR_MIN: usize = 2;

#[derive(Default)]
pub struct Evacuations {
    /// `broker.session.timeout.ms` if the run sets it. Such a run sets `replica.lag.time.max.ms` too.
    pub explicit_session_ms: Option<i64>,
    /// The last time at which each node had a fault.
    impaired_ms: BTreeMap<i32, i64>,
    /// The number of evacuations that each node had begun at its last turn.
    counts: BTreeMap<i32, u64>,
    /// The number of evacuations in the whole run.
    pub total: u64,
}

impl Evacuations {
    pub fn on_impaired(&mut self, node: i32, now_ms: i64) {
        self.impaired_ms.insert(node, now_ms);
    }

    /// Checks the evacuations that the node has begun in this turn.
    pub fn check(&mut self, node: &Node, status: &NodeStatus, now_ms: i64, violations: &mut Violations) {
        let before = self.counts.insert(status.node_id, status.health.evacuations).unwrap_or(0);
        let new = status.health.evacuations.saturating_sub(before);
        if new == 0 {
            return;
        }
        self.total += new;
        let mut events = node.recording().events;
        events.retain(|event| matches!(event.kind, EventKind::Evacuated { hold_ms: 0.., .. }));
        for event in events.iter().rev().take(new as usize) {
            let EventKind::Evacuated { broker, symptom, ms, witnesses, .. } = &event.kind else { continue };
            let mut fail = |why: &str| {
                violations.report(Checker::Evacuations, format!("broker {broker} was evacuated ({symptom}) {why}"))
            };
            if self.impaired_ms.get(broker).is_none_or(|at_ms| now_ms - at_ms > AFTERMATH_MS) {
                fail("without a fault");
            }
            if witnesses.len() < 2 {
                fail("on the word of one broker");
            }
            if symptom != "disk" && self.explicit_session_ms.is_some_and(|session_ms| *ms < session_ms) {
                fail("before the configured session timeout");
            }
        }
    }

    /// Checks the ISRs that evacuations have left behind.
    pub fn check_evictions(&self, recordings: &[Recording], violations: &mut Violations) {
        let events = || recordings.iter().flat_map(|recording| &recording.events);
        for decision in events() {
            let EventKind::Decided { first, last, cause, .. } = &decision.kind else { continue };
            if cause != evacuation::CAUSE {
                continue;
            }
            // A later controller may have written other records at these offsets.
            for change in events().filter(|e| (first..=last).contains(&&e.offset) && e.at_ms == decision.at_ms) {
                let EventKind::PartitionChanged { topic, partition, isr_before, isr, unclean, .. } = &change.kind
                else {
                    continue;
                };
                let may_shrink = isr.len() >= ISR_MIN && self.explicit_session_ms.is_none();
                if *unclean || (isr.len() < isr_before.len() && !may_shrink) {
                    violations.report(
                        Checker::Evacuations,
                        format!("an evacuation took the ISR of {topic}-{partition} from {isr_before:?} to {isr:?}"),
                    );
                }
            }
        }
    }
}
