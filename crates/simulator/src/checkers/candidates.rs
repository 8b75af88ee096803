//! Checks that every member of an ISR or an ELR has all records below the high watermark. The controller may elect such a replica at
//! any time, so this checker reports a possible loss without the unlucky election that the clients would need to see it.

use std::collections::BTreeMap;

use broker::{Node, NodeStatus};
use protocol::wire::Uuid;

use super::{Checker, Violations};

#[derive(Default)]
struct PartitionView {
    /// The ISR and the ELR in the latest state that any node has replayed.
    candidates: Vec<i32>,
    partition_epoch: i32,
    /// The highest value that any leader has had.
    high_watermark: i64,
    /// An upper bound of each replica's log end.
    log_ends: BTreeMap<i32, i64>,
}

#[derive(Default)]
pub struct Candidates {
    pub is_enabled: bool,
    partitions: BTreeMap<(Uuid, i32), PartitionView>,
}

impl Candidates {
    pub fn check(&mut self, node: &Node, status: &NodeStatus, violations: &mut Violations) {
        let Some(broker) = status.broker.as_ref().filter(|_| self.is_enabled) else { return };
        for replica in &broker.partitions {
            let view = self.partitions.entry((replica.topic_id, replica.partition)).or_default();
            let end = view.log_ends.entry(status.node_id).or_default();
            // A restarted broker may have lost records that the controller does not know of yet, and a repair may be restoring some.
            let is_settled = status.is_ready() && broker.damaged_replicas == 0;
            *end = if is_settled { replica.log_end } else { replica.log_end.max(*end) };
            if replica.is_leader {
                view.high_watermark = view.high_watermark.max(replica.high_watermark);
            }
        }
        for (id, topic) in &node.image().topics {
            for (number, state) in &topic.partitions {
                let view = self.partitions.entry((*id, *number)).or_default();
                if state.partition_epoch >= view.partition_epoch {
                    view.partition_epoch = state.partition_epoch;
                    view.candidates = state.isr.iter().chain(&state.elr).map(|id| id.0).collect();
                }
                let (name, high_watermark) = (&topic.name, view.high_watermark);
                let mut ends = view.log_ends.iter();
                if let Some((id, end)) = ends.find(|(id, end)| view.candidates.contains(id) && **end < high_watermark) {
                    let what = format!(
                        "node {id} may be elected for {name}-{number} with a log that ends at {end}, below {high_watermark}"
                    );
                    violations.report(Checker::Candidates, what);
                }
            }
        }
    }
}
