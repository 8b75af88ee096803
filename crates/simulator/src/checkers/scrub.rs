//! Checks the scrub: it finds nothing on a disk without flipped bits, and a node does not serve a batch that it knows to be
//! damaged. `bit_flips.rs` checks that repairs come in time and what they quarantine.

use std::collections::BTreeSet;
use std::path::PathBuf;

use broker::NodeStatus;
use storage::mem::MemDisk;

use super::{Checker, Violations};
use crate::client::TOPIC;

/// A batch of [`TOPIC`] with a flipped bit. A node has at most one.
pub struct Flip {
    pub node: i32,
    pub partition: i32,
    pub offset: i64,
    /// The batch as it is now.
    pub bytes: Vec<u8>,
    /// The time since which the node's current process has reported a damaged range.
    pub known_ms: Option<i64>,
}

#[derive(Default)]
pub struct Scrub {
    /// The flips that are still in a segment.
    pub flips: Vec<Flip>,
    flipped_nodes: BTreeSet<i32>,
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

impl Scrub {
    pub fn on_flipped(&mut self, flip: Flip) {
        self.flipped_nodes.insert(flip.node);
        self.flips.push(flip);
    }

    pub fn has_flip(&self, node: i32) -> bool {
        self.flips.iter().any(|flip| flip.node == node)
    }

    /// Call this after each turn of a node.
    pub fn check(&mut self, status: &NodeStatus, now_ms: i64, violations: &mut Violations) {
        let (id, Some(broker)) = (status.node_id, &status.broker) else { return };
        if (broker.scrub.ranges_found > 0 || broker.scrub.read_errors > 0) && !self.flipped_nodes.contains(&id) {
            violations.report(Checker::Scrub, format!("the scrub of node {id} reports damage on a healthy disk"));
        }
        for flip in self.flips.iter_mut().filter(|flip| flip.node == id) {
            flip.known_ms = (broker.scrub.damaged_ranges > 0).then(|| flip.known_ms.unwrap_or(now_ms));
        }
    }

    pub fn forget_repaired(&mut self, node: i32, disk: &MemDisk) {
        self.flips.retain(|flip| {
            let segments = || disk.files_with(&PathBuf::from(format!("/data/{TOPIC}-{}", flip.partition)), ".log");
            flip.node != node || segments().iter().any(|segment| contains(segment, &flip.bytes))
        });
    }

    /// Checks a node's response to a fetch that was sent at `sent_ms`.
    pub fn on_fetched(&self, node: i32, sent_ms: i64, response: &[u8], violations: &mut Violations) {
        let mut known =
            self.flips.iter().filter(|flip| flip.node == node && flip.known_ms.is_some_and(|ms| ms < sent_ms));
        if let Some(Flip { partition, offset, .. }) = known.find(|flip| contains(response, &flip.bytes)) {
            violations.report(
                Checker::Scrub,
                format!("node {node} serves offset {offset} of partition {partition}, which it knows to be damaged"),
            );
        }
    }
}
