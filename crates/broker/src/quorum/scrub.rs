//! Paces the scrub of the metadata log and its snapshots.

use std::io;

use metadata::config::NodeConfig;
use protocol::time::Now;
use raft::FileCheck;

use super::{MetadataQuorum, Outcome};

/// The metadata gets this fraction of `zwirn.scrub.bytes.per.second`, because its small batches cost more CPU.
const RATE_DIVISOR: u64 = 16;

#[derive(Default)]
pub(super) struct Scrub {
    /// The files that this pass has not finished, except the one that a worker is reading.
    checks: Vec<FileCheck>,
    /// This is `None` before the first turn, and `i64::MAX` while a worker is reading.
    due_ms: Option<i64>,
}

impl MetadataQuorum {
    pub fn maybe_scrub(&mut self, config: &NodeConfig, now: Now) {
        let (scrub, next_pass_ms) = (&mut self.scrub, now.mono_ms.saturating_add(config.zwirn_scrub_interval_ms));
        // The start has verified the files.
        if now.mono_ms < *scrub.due_ms.get_or_insert(next_pass_ms) || !config.zwirn_scrub_enable {
            return;
        }
        if scrub.checks.is_empty() {
            scrub.checks = self.raft.plan_scrub();
        }
        let check = scrub.checks.pop();
        scrub.due_ms = Some(if check.is_some() { i64::MAX } else { next_pass_ms });
        self.outcomes.extend(check.map(|check| Outcome::Scrub(Box::new(check))));
    }

    pub fn on_scrubbed(&mut self, check: FileCheck, result: io::Result<u64>, config: &NodeConfig, now: Now) {
        let bytes = *result.as_ref().unwrap_or(&0);
        match result {
            Err(error) => self.raft.on_scrub_error(&check, &error, now),
            Ok(_) if !check.is_done() => self.scrub.checks.push(check),
            Ok(_) => {}
        }
        let step_ms = (bytes * RATE_DIVISOR * 1_000 / config.zwirn_scrub_bytes_per_second.unsigned_abs()) as i64;
        let pause_ms = if self.scrub.checks.is_empty() { step_ms.max(config.zwirn_scrub_interval_ms) } else { step_ms };
        self.scrub.due_ms = Some(now.mono_ms.saturating_add(pause_ms));
    }
}
