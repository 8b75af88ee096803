//! Checks that an acknowledged ACL change is in effect. Every node that was reachable during the
//! change authorizes later requests by the new ACL, and so does every later process of any node. No
//! node returns to an older ACL.
//!
//! A *toggle* is one ACL that decides whether clients may describe one topic. A node that was
//! stalled, partitioned or starting during a change may use the old ACL until it has replayed as
//! much metadata as the other nodes had at the time of the response.

use std::collections::BTreeMap;

use broker::NodeStatus;

use super::{Checker, Violations};

/// A node that was impaired this shortly before a change may still count as unreachable.
const RECOVERY_MS: i64 = 200;

/// A node id and its incarnation.
type Process = (i32, u32);

struct Change {
    is_allowed: bool,
    sent_ms: i64,
    /// The highest offset that any node had replayed when the change was requested.
    sent_offset: i64,
    /// `None` if the response is outstanding or lost. The change may then take effect at any time,
    /// or never.
    acknowledgement: Option<Acknowledgement>,
}

struct Acknowledgement {
    /// A process that has replayed this offset must apply the change.
    offset: i64,
    /// These processes must apply it immediately.
    awaited: Vec<Process>,
}

#[derive(Clone, Copy, Default)]
struct NodeState {
    incarnation: u32,
    /// The metadata offset that the node has replayed.
    applied: i64,
    impaired_ms: i64,
}

/// For each toggle, the oldest change by which a node may authorize a request.
pub struct Expectation {
    process: Process,
    changes: Vec<usize>,
}

impl Expectation {
    pub fn toggles(&self) -> usize {
        self.changes.len()
    }
}

/// A node's latest decisions for all toggles, and the time of the request.
struct Decisions {
    sent_ms: i64,
    allowed: Vec<bool>,
}

#[derive(Default)]
pub struct Acls {
    /// The history of each toggle.
    toggles: Vec<Vec<Change>>,
    nodes: BTreeMap<i32, NodeState>,
    /// The highest offset that any process has replayed. A response can arrive after the nodes that had its change have restarted.
    highest_applied: i64,
    /// The latest change that each process was seen to apply, by toggle.
    last_applied: BTreeMap<(Process, usize), usize>,
    decisions: BTreeMap<i32, Decisions>,
    pub changes: usize,
}

impl Acls {
    pub fn check(&mut self, status: &NodeStatus, incarnation: u32, now_ms: i64) {
        let known = self.nodes.entry(status.node_id).or_default();
        (known.incarnation, known.applied) = (incarnation, status.metadata_offset);
        self.highest_applied = self.highest_applied.max(status.metadata_offset);
        if !status.is_ready() {
            known.impaired_ms = now_ms;
        }
    }

    pub fn on_impaired(&mut self, node: i32, now_ms: i64) {
        self.nodes.entry(node).or_default().impaired_ms = now_ms;
    }

    pub fn is_enabled(&self) -> bool {
        !self.toggles.is_empty()
    }

    pub fn toggles(&self) -> usize {
        self.toggles.len()
    }

    /// Adds a toggle whose state all nodes know.
    pub fn add_toggle(&mut self, is_allowed: bool) {
        let acknowledgement = Some(Acknowledgement { offset: -1, awaited: Vec::new() });
        self.toggles.push(vec![Change { is_allowed, sent_ms: 0, sent_offset: -1, acknowledgement }]);
    }

    /// The admin has sent a request that flips a toggle.
    pub fn on_change_sent(&mut self, toggle: usize, now_ms: i64) {
        let sent_offset = self.highest_applied;
        let history = &mut self.toggles[toggle];
        let is_allowed = history.last().is_some_and(|last| !last.is_allowed);
        history.push(Change { is_allowed, sent_ms: now_ms, sent_offset, acknowledgement: None });
    }

    /// That request was acknowledged.
    pub fn on_change_acknowledged(&mut self, toggle: usize, violations: &mut Violations) {
        let offset = self.highest_applied;
        let change = self.toggles[toggle].last_mut().expect("a change was requested");
        let mut awaited = Vec::new();
        for (id, known) in self.nodes.iter().filter(|(_, known)| known.impaired_ms + RECOVERY_MS < change.sent_ms) {
            if known.applied <= change.sent_offset {
                violations.report(
                    Checker::Acls,
                    format!("a change of toggle {toggle} was acknowledged before node {id} replayed it"),
                );
            }
            awaited.push((*id, known.incarnation));
        }
        change.acknowledgement = Some(Acknowledgement { offset, awaited });
        self.changes += 1;
    }

    /// Call this when a request is sent to the node.
    pub fn expectation(&self, node: i32) -> Expectation {
        let known = self.nodes.get(&node).copied().unwrap_or_default();
        let process = (node, known.incarnation);
        let holds = |change: &Change| {
            let acknowledgement = change.acknowledgement.as_ref();
            acknowledgement.is_some_and(|a| a.offset <= known.applied || a.awaited.contains(&process))
        };
        let changes = self.toggles.iter().map(|history| history.iter().rposition(holds).unwrap_or(0)).collect();
        Expectation { process, changes }
    }

    /// Checks a node's decisions for all toggles.
    pub fn on_decisions(
        &mut self,
        expectation: &Expectation,
        allowed: Vec<bool>,
        sent_ms: i64,
        violations: &mut Violations,
    ) {
        let (node, incarnation) = expectation.process;
        // Skip the check if the node has restarted since the request.
        let is_same = self.nodes.get(&node).is_some_and(|known| known.incarnation == incarnation);
        for (toggle, is_allowed) in allowed.iter().enumerate().filter(|_| is_same) {
            let last_applied = self.last_applied.entry((expectation.process, toggle)).or_default();
            let from = expectation.changes[toggle].max(*last_applied);
            match self.toggles[toggle][from..].iter().position(|change| change.is_allowed == *is_allowed) {
                Some(after) => *last_applied = from + after,
                None => violations.report(Checker::Acls, format!(
                    "node {node} decided allowed={is_allowed} for toggle {toggle} at {sent_ms}, which change {from} had superseded"
                )),
            }
        }
        self.decisions.insert(node, Decisions { sent_ms, allowed });
    }

    /// Returns a problem unless all nodes apply the same, latest ACLs. No toggle may have changed
    /// after `since_ms`.
    pub fn find_disagreement(&self, nodes: i32, since_ms: i64) -> Option<String> {
        let mut agreed: Option<&Vec<bool>> = None;
        for node in 1..=nodes {
            let decisions = self
                .decisions
                .get(&node)
                .filter(|decisions| decisions.sent_ms >= since_ms && decisions.allowed.len() == self.toggles.len());
            let Some(decisions) = decisions else { return Some(format!("node {node} has not answered a probe")) };
            if agreed.is_some_and(|agreed| *agreed != decisions.allowed) {
                return Some(format!("node {node} applies different ACLs: {:?}, not {agreed:?}", decisions.allowed));
            }
            agreed = Some(&decisions.allowed);
        }
        let last = self.toggles.iter().map(|history| history.last().expect("a history is never empty"));
        let wrong = last
            .zip(agreed?)
            .position(|(last, is_allowed)| last.acknowledgement.is_some() && last.is_allowed != *is_allowed);
        wrong.map(|toggle| format!("toggle {toggle} does not match its last change"))
    }
}
