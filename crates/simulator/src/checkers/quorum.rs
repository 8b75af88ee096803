//! Checks that committed metadata records never change on any disk.

use std::collections::BTreeMap;
use std::path::Path;

use broker::NodeStatus;
use protocol::records::Batches;
use storage::mem::MemDisk;

use super::{Checker, Violations, hash};

#[derive(Default)]
pub struct QuorumRecords {
    /// The end offset and hash of each batch, by base offset.
    committed: BTreeMap<i64, (i64, u64)>,
}

impl QuorumRecords {
    pub fn check(&mut self, status: &NodeStatus, disk: &MemDisk, dir: &str, violations: &mut Violations) {
        let id = status.node_id;
        for bytes in disk.files_with(Path::new(dir), ".log") {
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                let (base, next) = (batch.header.base_offset.0, batch.header.next_offset().0);
                if next > status.quorum.high_watermark {
                    break;
                }
                let seen = (next, hash(batch.bytes));
                let known = *self.committed.entry(base).or_insert(seen);
                if known != seen {
                    violations.report(
                        Checker::Quorum,
                        format!("node {id} has different metadata at committed offset {base}"),
                    );
                    return;
                }
            }
        }
    }

    pub fn count(&self) -> usize {
        self.committed.len()
    }
}
