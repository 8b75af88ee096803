//! Checks that the quorum and every partition have at most one leader per epoch.

use std::collections::BTreeMap;

use broker::NodeStatus;
use protocol::wire::Uuid;

use super::{Checker, Violations};

#[derive(Default)]
pub struct Leaders {
    quorum: BTreeMap<i32, i32>,
    partitions: BTreeMap<(String, i32, i32, Uuid), i32>,
}

impl Leaders {
    /// The leader of the highest epoch in which any node has led the partition.
    pub fn latest(&self, topic: &str, partition: i32) -> Option<i32> {
        let (first, last) =
            ((topic.to_owned(), partition, i32::MIN, Uuid::ZERO), (topic.to_owned(), partition, i32::MAX, Uuid::ZERO));
        self.partitions.range(first..=last).next_back().map(|(_, leader)| *leader)
    }

    pub fn check(&mut self, status: &NodeStatus, violations: &mut Violations) {
        let id = status.node_id;
        if status.quorum.is_leader {
            let epoch = status.quorum.epoch;
            let known = *self.quorum.entry(epoch).or_insert(id);
            if known != id {
                violations
                    .report(Checker::Leaders, format!("epoch {epoch} of the quorum has two leaders, {known} and {id}"));
            }
        }
        let partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
        for partition in partitions.filter(|partition| partition.is_leader) {
            let key = (partition.topic.clone(), partition.partition, partition.leader_epoch, partition.topic_id);
            let known = *self.partitions.entry(key).or_insert(id);
            if known != id {
                let (topic, number, epoch) = (&partition.topic, partition.partition, partition.leader_epoch);
                violations.report(
                    Checker::Leaders,
                    format!("epoch {epoch} of {topic}-{number} has two leaders, {known} and {id}"),
                );
            }
        }
    }
}
