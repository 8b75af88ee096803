//! What must be true whatever happens: one file each. They see the cluster from outside, as clients and as somebody
//! who can look into every disk.

pub mod acknowledged;
pub mod acls;
pub mod compacted;
pub mod groups;
pub mod high_watermark;
pub mod leaders;
pub mod pipeline;
pub mod quorum;
pub mod replicas;
pub mod transactions;

#[derive(Default)]
pub struct Checkers {
    pub acknowledged: acknowledged::Acknowledged,
    pub groups: groups::Groups,
    pub high_watermark: high_watermark::HighWatermark,
    pub leaders: leaders::Leaders,
    pub pipeline: pipeline::Pipeline,
    pub quorum: quorum::QuorumRecords,
    pub replicas: replicas::Replicas,
    pub acls: acls::Acls,
    pub transactions: transactions::Transactions,
    pub violations: Vec<String>,
}

impl Checkers {
    pub fn violation(&mut self, what: String) {
        self.violations.push(what);
    }

    /// What some of them have found by themselves.
    pub fn collect(&mut self) {
        self.violations.extend(self.groups.take_violations());
        self.violations.extend(self.pipeline.take_violations());
        self.violations.extend(self.transactions.take_violations());
    }
}

/// A seeded hash of bytes, for comparing them later.
pub fn hash(bytes: &[u8]) -> u64 {
    use std::hash::Hasher;
    let mut hasher = rustc_hash::FxHasher::default();
    hasher.write(bytes);
    hasher.finish()
}
