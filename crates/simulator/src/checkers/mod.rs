//! The invariants that must hold under any fault, one checker per file. Checkers observe the
//! cluster from outside, through the clients and the contents of the disks.

pub mod acknowledged;
pub mod acls;
pub mod candidates;
pub mod compacted;
pub mod evacuations;
pub mod groups;
pub mod high_watermark;
pub mod history;
pub mod leaders;
pub mod pipeline;
pub mod quorum;
pub mod remote_logs;
pub mod replacements;
pub mod replicas;
pub mod scrub;
pub mod share;
pub mod starvation;
pub mod strays;
pub mod transactions;
mod violations;

pub use violations::{Checker, Violations};

#[derive(Default)]
pub struct Checkers {
    pub acknowledged: acknowledged::Acknowledged,
    pub candidates: candidates::Candidates,
    pub evacuations: evacuations::Evacuations,
    pub groups: groups::Groups,
    pub high_watermark: high_watermark::HighWatermark,
    pub leaders: leaders::Leaders,
    pub pipeline: pipeline::Pipeline,
    pub quorum: quorum::QuorumRecords,
    pub remote_logs: remote_logs::RemoteLogs,
    pub replicas: replicas::Replicas,
    pub scrub: scrub::Scrub,
    pub share: share::ShareGroup,
    pub starvation: starvation::Starvation,
    pub strays: strays::Strays,
    pub acls: acls::Acls,
    pub transactions: transactions::Transactions,
    pub violations: Violations,
}

impl Checkers {
    pub fn violation(&mut self, checker: Checker, what: String) {
        self.violations.report(checker, what);
    }

    /// Collects the violations that some checkers store themselves.
    pub fn collect(&mut self) {
        self.violations.report_all(Checker::Groups, self.groups.take_violations());
        self.violations.report_all(Checker::Pipeline, self.pipeline.take_violations());
        self.violations.report_all(Checker::Share, self.share.take_violations());
        self.violations.report_all(Checker::Transactions, self.transactions.take_violations());
    }
}

/// Hashes bytes for a later comparison. The result is the same in every run.
pub fn hash(bytes: &[u8]) -> u64 {
    use std::hash::Hasher;
    let mut hasher = rustc_hash::FxHasher::default();
    hasher.write(bytes);
    hasher.finish()
}
