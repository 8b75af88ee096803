//! All replicas of a partition that are in sync are equal, byte for byte, below the high watermark. One that has lost power
//! may have got records back that it had cut off, below the high watermark that it remembers, until its leader tells it so.

use std::collections::BTreeMap;
use std::path::PathBuf;

use broker::{NodeStatus, PartitionStatus};
use protocol::records::Batches;
use storage::mem::MemDisk;

use super::hash;
use crate::client::TOPIC;

#[derive(Default)]
pub struct Replicas {
    /// By topic, partition and base offset: where the batch ends, and its hash, as first seen below a high watermark.
    committed: BTreeMap<(String, i32, i64), (i64, u64)>,
    /// Each replica is compacted at its own time: they need not be equal, and have gaps.
    /// So are the internal topics, always.
    pub is_compacted: bool,
}

impl Replicas {
    pub fn check(&mut self, status: &NodeStatus, disk: &MemDisk, violations: &mut Vec<String>) {
        for partition in status.broker.iter().flat_map(|broker| &broker.partitions) {
            self.check_partition(status.node_id, partition, disk, violations);
        }
    }

    fn check_partition(&mut self, id: i32, partition: &PartitionStatus, disk: &MemDisk, violations: &mut Vec<String>) {
        if !partition.isr.contains(&id) {
            return;
        }
        let (topic, number) = (&partition.topic, partition.partition);
        let is_compacted = topic.starts_with("__") || (topic == TOPIC && self.is_compacted);
        let dir = PathBuf::from(format!("/data/{topic}-{number}"));
        let mut expected = partition.log_start;
        for bytes in disk.files_with(&dir, ".log") {
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                let (base, next) = (batch.header.base_offset, batch.header.next_offset());
                if next > partition.high_watermark {
                    return;
                }
                if base < expected || (base > expected && !is_compacted) {
                    violations.push(format!("node {id} has {topic}-{number} go on at {base} where {expected} is due"));
                    return;
                }
                expected = next;
                if is_compacted {
                    continue;
                }
                let seen = (next, hash(batch.bytes));
                let known = *self.committed.entry((topic.clone(), number, base)).or_insert(seen);
                if known != seen {
                    violations.push(format!("node {id} has other records at {base} of {topic}-{number} than others"));
                    return;
                }
            }
        }
        if expected < partition.high_watermark && !is_compacted {
            let high_watermark = partition.high_watermark;
            violations.push(format!("node {id} has {topic}-{number} only to {expected}, below {high_watermark}"));
        }
    }
}
