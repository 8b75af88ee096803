//! Reports the faults that only the server sees to the node's recorder, for `zwirn why`.

use std::io;

use broker::HostFault;
use protocol::time::Now;
use storage::checkpoint::has_too_many_files;

use super::Reactor;
use crate::{clock, platform};

impl Reactor {
    pub(super) fn report_if_out_of_descriptors(&mut self, error: &io::Error, action: &str) {
        if has_too_many_files(error) {
            self.node.report(HostFault::OutOfDescriptors { action, limit: platform::file_limit() }, clock::now());
            self.touched = true;
        }
    }

    pub(super) fn report_host_faults(&mut self, now: Now) {
        if let Some(error) = self.dials.socket_error.take() {
            self.report_if_out_of_descriptors(&error, "connect to other nodes");
        }
        for (listener, expiry) in self.secured.expiries().filter(|(_, expiry)| expiry.has_passed(now.wall_ms)) {
            let (subject, not_after_ms) = (expiry.subject.as_str(), expiry.not_after.saturating_mul(1_000));
            self.node.report(HostFault::CertificateExpired { listener, subject, not_after_ms }, now);
        }
    }
}

/// Whether a connection was closed for an expired certificate or an oversized request. Port scanners and clients of other
/// protocols cause most other closes, which stay in the log.
pub(super) fn is_worth_recording(why: &str) -> bool {
    let is_expiry = why.contains("certificate") && (why.contains("expired on") || why.contains("certificate expired"));
    is_expiry || (why.ends_with("(socket.request.max.bytes)") && !why.contains("of -") && !why.contains("of 0 "))
}
