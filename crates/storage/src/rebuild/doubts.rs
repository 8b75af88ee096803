//! Finds the records of a compacted rebuild that may be deleted or aborted ones.
//!
//! A record is safe if one of the logs that have it is intact behind it, because the result gets that log's tombstones and
//! markers. It is also safe if the result lacks no record in that log's later holes. No doubt arises if the primary source has no hole.

use std::ops::Range;

use protocol::Offset;

/// One step of a pass.
pub(super) struct StepSummary {
    pub offsets: Range<Offset>,
    pub records_written: i64,
    pub is_from_primary: bool,
    /// These offsets reach from the first local hole of the step to the end of the last.
    pub local_holes: Option<Range<Offset>>,
    /// The result lacks records of a local hole.
    pub has_vanished: bool,
}

/// Each range covers all offsets of its kind so far.
#[derive(Default)]
pub(super) struct Doubts {
    /// The primary source has a hole here, and the local log has records.
    local_only: Option<Range<Offset>>,
    /// The local log has a hole here.
    imported: Option<Range<Offset>>,
    /// Both have a hole here, and a third log has records.
    third_party: Option<Range<Offset>>,
    written: Option<Range<Offset>>,
    doubtful: Option<Range<Offset>>,
}

impl Doubts {
    pub fn on_step(&mut self, step: &StepSummary) {
        let is_sparse = step.records_written < step.offsets.end - step.offsets.start;
        let written = Some(step.offsets.clone()).filter(|_| step.records_written > 0);
        extend(&mut self.written, &written);
        if !step.is_from_primary {
            extend(&mut self.local_only, &written);
            extend(&mut self.third_party, &written.and(step.local_holes.clone()));
        } else if written.is_some() {
            extend(&mut self.imported, &step.local_holes);
        }
        if is_sparse {
            extend(&mut self.doubtful, &self.third_party);
        }
        if is_sparse && !step.is_from_primary {
            extend(&mut self.doubtful, &self.imported);
        }
        if step.has_vanished {
            extend(&mut self.doubtful, if step.is_from_primary { &self.local_only } else { &self.written });
        }
    }

    /// A dropped transaction may have had the tombstone of any record that only one log has.
    pub fn offsets(&self, drops_transactions: bool) -> Option<Range<Offset>> {
        let unshared =
            self.local_only.iter().chain(&self.imported).filter(|_| drops_transactions && self.local_only.is_some());
        self.doubtful.iter().chain(unshared).cloned().reduce(hull)
    }
}

fn extend(range: &mut Option<Range<Offset>>, other: &Option<Range<Offset>>) {
    *range = range.iter().chain(other).cloned().reduce(hull);
}

pub(super) fn hull(a: Range<Offset>, b: Range<Offset>) -> Range<Offset> {
    a.start.min(b.start)..a.end.max(b.end)
}
