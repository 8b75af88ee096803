//! Checks that all in-sync replicas of a partition are identical below the high watermark. Replicas
//! outside the ISR are skipped: a power loss can bring back truncated records below the
//! checkpointed high watermark, and they stay until the leader reports the divergence.

use std::collections::BTreeMap;

use broker::{NodeStatus, PartitionStatus};
use protocol::records::Batches;
use storage::mem::MemDisk;

use super::{Checker, Violations, hash};
use crate::client::TOPIC;
use crate::tiered::{ARCHIVE, TOPICS};
use crate::world::{first_segment_base, partition_dir};

#[derive(Default)]
pub struct Replicas {
    /// The end offset and hash of each batch when it was first seen below a high watermark, by
    /// topic, partition and base offset.
    committed: BTreeMap<(String, i32, i64), (i64, u64)>,
    /// Each replica compacts on its own schedule, so replicas may differ and have gaps. The
    /// internal topics are always compacted.
    pub is_compacted: bool,
    /// The segments of the workload's topics may begin behind the log start. `remote_logs.rs` checks the offsets before them.
    pub is_tiered: bool,
}

impl Replicas {
    pub fn check(&mut self, status: &NodeStatus, disk: &MemDisk, violations: &mut Violations) {
        // A replica stays in the ISR while it rebuilds a missing segment.
        let is_rebuilding = status.broker.as_ref().is_some_and(|broker| broker.damaged_replicas > 0);
        for partition in status.broker.iter().flat_map(|broker| &broker.partitions) {
            self.check_partition((status.node_id, is_rebuilding), partition, disk, violations);
        }
    }

    fn check_partition(
        &mut self,
        (id, is_rebuilding): (i32, bool),
        partition: &PartitionStatus,
        disk: &MemDisk,
        violations: &mut Violations,
    ) {
        if !partition.isr.contains(&id) {
            return;
        }
        let (topic, number) = (&partition.topic, partition.partition);
        let is_compacted = topic.starts_with("__") || (topic == TOPIC && self.is_compacted);
        let dir = partition_dir(disk, topic, number).unwrap_or_default();
        // The backlog renames a rebuilt segment just after the log has swapped it in.
        let is_rebuilding = is_rebuilding || !disk.files_with(&dir, ".log.rebuilt.cleaned").is_empty();
        let mut expected = partition.log_start;
        if self.is_tiered && TOPICS.contains(&topic.as_str()) {
            expected = first_segment_base(disk, &dir).unwrap_or(expected);
        }
        for bytes in disk.files_with(&dir, ".log") {
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                let (base, next) = (batch.header.base_offset.0, batch.header.next_offset().0);
                if next > partition.high_watermark {
                    return;
                }
                // A share coordinator moves the log start within a segment.
                if next <= partition.log_start && !(self.is_tiered && base == expected) {
                    continue;
                }
                if base < expected || (base > expected && !is_compacted && !is_rebuilding) {
                    violations.report(
                        Checker::Replicas,
                        format!("{topic}-{number} on node {id} continues at {base}, expected {expected}"),
                    );
                    return;
                }
                expected = next;
                // That topic's offsets may be used again, so `history.rs` compares its batches.
                if is_compacted || topic == ARCHIVE {
                    continue;
                }
                let seen = (next, hash(batch.bytes));
                let known = *self.committed.entry((topic.clone(), number, base)).or_insert(seen);
                if known != seen {
                    violations.report(
                        Checker::Replicas,
                        format!("node {id} has different records at {base} of {topic}-{number}"),
                    );
                    return;
                }
            }
        }
        if expected < partition.high_watermark && !is_compacted {
            let high_watermark = partition.high_watermark;
            violations.report(
                Checker::Replicas,
                format!("{topic}-{number} on node {id} ends at {expected}, below {high_watermark}"),
            );
        }
    }
}
