//! Watches a compacted log that fetches its lost end again. If the leader's cleaner has removed records there, they may have
//! been the tombstones or abort markers of records that this log still has. A rebuild then drops those too.

use std::ops::Range;

use protocol::records::BatchHeader;

use crate::Log;
use crate::damage::{Hole, HoleKind};
use crate::placeholder::is_thinned;

#[derive(Default)]
pub(crate) struct LostEnd {
    /// These offsets reach from the first fetched gap to the last.
    gaps: Option<Range<i64>>,
}

impl LostEnd {
    /// `expected` is the offset behind the previous batch.
    pub fn on_fetched(&mut self, header: &BatchHeader, expected: i64) {
        let end = if is_thinned(header) { header.next_offset() } else { header.base_offset };
        if end > expected && !header.is_old() {
            self.gaps = Some(self.gaps.as_ref().map_or(expected, |gaps| gaps.start.min(expected))..end);
        }
    }
}

impl Log {
    /// Begins to watch the log if it may have lost its end. `is_incomplete` is the broker's own evidence. Returns whether the
    /// cleaner's offset was reset, because it belongs to a longer version of the log.
    // DIFFERS: A Kafka follower only fetches the rest, and keeps the deleted keys and aborted records.
    pub fn check_for_lost_end(&mut self, is_incomplete: bool) -> bool {
        let is_reset = self.cleaned_upto.is_some_and(|upto| upto > self.next_offset);
        if is_reset {
            self.cleaned_upto = Some(self.log_start);
        }
        let is_shortened = is_incomplete || is_reset || self.has_lost_records || self.ends_before_recovery_point;
        if is_shortened && self.is_compacted() && self.next_offset > self.log_start {
            self.lost_end = Some(Box::default());
        }
        is_reset
    }

    /// The log has reached the leader's high watermark, or leads. Returns whether it now needs a rebuild.
    #[inline]
    pub fn on_caught_up(&mut self) -> bool {
        let Some(offsets) = self.lost_end.take().and_then(|lost_end| lost_end.gaps) else { return false };
        let problem = format!("{} had lost its end, which the leader has compacted since", self.dir.display());
        self.add_hole(Hole { offsets, kind: HoleKind::Suspect }, problem);
        true
    }
}
