//! What somebody was told of a change of rights holds: whatever is asked after the answer is decided by the new rule, on
//! every node that could hear of it, and in every later life of a node; and no node goes back to an older rule.
//!
//! A rule is a door that is open to clients or not. A node that hung, was cut off or had only just started while a door was
//! changed is not waited for: it may go by the old rule until it has replayed as much as others had by the time of the answer.

use std::collections::BTreeMap;

use broker::NodeStatus;

/// A node that was in trouble so short a time before a change may still be thought to be.
const AFTERMATH_MS: i64 = 200;

/// A node's process, by the node and which of its lives it is.
type Process = (i32, u32);

struct Change {
    is_open: bool,
    asked_ms: i64,
    /// `None`: nobody knows whether and when it takes effect.
    answered: Option<Answered>,
}

struct Answered {
    /// Whoever has replayed this goes by the change.
    offset: i64,
    /// And so do these from the beginning.
    awaited: Vec<Process>,
}

#[derive(Clone, Copy, Default)]
struct Known {
    incarnation: u32,
    /// How far it has replayed the metadata.
    applied: i64,
    troubled_ms: i64,
}

/// What a question to a node must be decided by, or by what came later: a change of each door.
pub struct Due {
    process: Process,
    changes: Vec<usize>,
}

impl Due {
    pub fn doors(&self) -> usize {
        self.changes.len()
    }
}

/// What a node said last of all doors, and when it was asked.
struct Said {
    asked_ms: i64,
    open: Vec<bool>,
}

#[derive(Default)]
pub struct Acls {
    /// The history of each door.
    doors: Vec<Vec<Change>>,
    nodes: BTreeMap<i32, Known>,
    /// The change by which a process went last, by door.
    followed: BTreeMap<(Process, usize), usize>,
    said: BTreeMap<i32, Said>,
    pub changes: usize,
}

impl Acls {
    pub fn check(&mut self, status: &NodeStatus, incarnation: u32, now_ms: i64) {
        let known = self.nodes.entry(status.node_id).or_default();
        (known.incarnation, known.applied) = (incarnation, status.metadata_offset);
        if !status.is_ready() {
            known.troubled_ms = now_ms;
        }
    }

    pub fn on_impaired(&mut self, node: i32, now_ms: i64) {
        self.nodes.entry(node).or_default().troubled_ms = now_ms;
    }

    pub fn is_enabled(&self) -> bool {
        !self.doors.is_empty()
    }

    pub fn doors(&self) -> usize {
        self.doors.len()
    }

    /// Another door, of which everybody knows how it is.
    pub fn add_door(&mut self, is_open: bool) {
        let answered = Some(Answered { offset: -1, awaited: Vec::new() });
        self.doors.push(vec![Change { is_open, asked_ms: 0, answered }]);
    }

    /// Somebody wants a door the other way.
    pub fn on_asked(&mut self, door: usize, now_ms: i64) {
        let history = &mut self.doors[door];
        let is_open = history.last().is_some_and(|last| !last.is_open);
        history.push(Change { is_open, asked_ms: now_ms, answered: None });
    }

    /// And has been told that it is.
    pub fn on_answered(&mut self, door: usize) {
        let change = self.doors[door].last_mut().expect("it was asked for");
        let is_well = |known: &Known| known.troubled_ms + AFTERMATH_MS < change.asked_ms;
        let awaited = self.nodes.iter().filter(|(_, known)| is_well(known)).map(|(id, known)| (*id, known.incarnation));
        let offset = self.nodes.values().map(|known| known.applied).max().unwrap_or(-1);
        change.answered = Some(Answered { offset, awaited: awaited.collect() });
        self.changes += 1;
    }

    /// To be called when a node is asked.
    pub fn due(&self, node: i32) -> Due {
        let known = self.nodes.get(&node).copied().unwrap_or_default();
        let process = (node, known.incarnation);
        let holds = |change: &Change| {
            let answered = change.answered.as_ref();
            answered.is_some_and(|a| a.offset <= known.applied || a.awaited.contains(&process))
        };
        let changes = self.doors.iter().map(|history| history.iter().rposition(holds).unwrap_or(0)).collect();
        Due { process, changes }
    }

    /// How a node decided about each door.
    pub fn on_said(&mut self, due: &Due, open: Vec<bool>, asked_ms: i64, violations: &mut Vec<String>) {
        let (node, incarnation) = due.process;
        // The one that was asked has died, and another one has answered.
        let is_same = self.nodes.get(&node).is_some_and(|known| known.incarnation == incarnation);
        for (door, is_open) in open.iter().enumerate().filter(|_| is_same) {
            let followed = self.followed.entry((due.process, door)).or_default();
            let from = due.changes[door].max(*followed);
            match self.doors[door][from..].iter().position(|change| change.is_open == *is_open) {
                Some(after) => *followed = from + after,
                None => violations.push(format!(
                    "node {node} has door {door} open: {is_open}, asked at {asked_ms}; that was over with change {from} of it"
                )),
            }
        }
        self.said.insert(node, Said { asked_ms, open });
    }

    /// Once no door is changed any more, from `since_ms` on: all nodes go by the same rules, and by the last ones.
    pub fn what_differs(&self, nodes: i32, since_ms: i64) -> Option<String> {
        let mut agreed: Option<&Vec<bool>> = None;
        for node in 1..=nodes {
            let said =
                self.said.get(&node).filter(|said| said.asked_ms >= since_ms && said.open.len() == self.doors.len());
            let Some(said) = said else { return Some(format!("node {node} has not said who may do what")) };
            if agreed.is_some_and(|agreed| *agreed != said.open) {
                return Some(format!("node {node} goes by other rules: {:?}, not {agreed:?}", said.open));
            }
            agreed = Some(&said.open);
        }
        let last = self.doors.iter().map(|history| history.last().expect("it has a beginning"));
        let wrong = last.zip(agreed?).position(|(last, is_open)| last.answered.is_some() && last.is_open != *is_open);
        wrong.map(|door| format!("door {door} is not as it was left"))
    }
}
