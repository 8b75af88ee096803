//! Watches a compacted log that fetches its lost end again. If the leader's cleaner has removed records there, they may have
//! been the tombstones or abort markers of records that this log still has. A rebuild then drops those too.

use std::ops::Range;

use protocol::Offset;
use protocol::records::BatchHeader;
use protocol::time::Now;

use crate::Log;
use crate::damage::{Hole, HoleKind};
use crate::placeholder::is_thinned;

pub(crate) struct LostEnd {
    /// This estimates when the lost records were written. Producers' timestamps and a cut of the file can make it too late.
    written_after_ms: i64,
    /// These offsets reach from the first fetched gap to the last.
    gaps: Option<Range<Offset>>,
}

impl LostEnd {
    /// `expected` is the offset behind the previous batch.
    pub fn on_fetched(&mut self, header: &BatchHeader, expected: Offset) {
        let end = if is_thinned(header) { header.next_offset() } else { header.base_offset };
        if end > expected && !header.is_old() {
            self.gaps = Some(self.gaps.as_ref().map_or(expected, |gaps| gaps.start.min(expected))..end);
        }
    }

    pub fn hole(&self) -> Option<Hole> {
        self.gaps.clone().map(|offsets| Hole { offsets, kind: HoleKind::Suspect })
    }
}

impl Log {
    /// Begins to watch the log if it may have lost its end. `is_incomplete` is the broker's own evidence. Returns whether the
    /// cleaner's offset was reset, because it belongs to a longer version of the log.
    // DIFFERS: A Kafka follower that has lost the end of a compacted log keeps the keys and aborted records whose tombstones
    // and markers its leader has dropped. Here a rebuild removes them.
    pub fn check_for_lost_end(&mut self, is_incomplete: bool) -> bool {
        let is_reset = self.cleaned_upto.is_some_and(|upto| upto > self.next_offset);
        if is_reset {
            self.cleaned_upto = Some(self.log_start);
        }
        let is_shortened = is_incomplete || is_reset || self.has_lost_records || self.ends_before_recovery_point;
        if is_shortened && self.is_compacted() && self.next_offset > self.log_start {
            let last = self.segments.values_mut().rfind(|segment| segment.size > 0);
            let written_after_ms = last.map_or(i64::MAX, |segment| segment.latest_ms().min(segment.modified_ms));
            self.lost_end = Some(Box::new(LostEnd { written_after_ms, gaps: None }));
        }
        is_reset
    }

    /// Whether the log may still turn out to need a rebuild once it has caught up.
    pub fn is_refetching(&self) -> bool {
        self.lost_end.as_ref().is_some_and(|lost| lost.written_after_ms > i64::MIN || lost.gaps.is_some())
    }

    /// A rebuild or an adoption brings in records. If this log lags, the leader may drop their tombstones before it has fetched them.
    pub(crate) fn watch_for_gaps(&mut self) {
        let gaps = self.lost_end.take().and_then(|lost| lost.gaps);
        self.lost_end = Some(Box::new(LostEnd { written_after_ms: i64::MIN, gaps }));
    }

    /// The log has all of the leader's records, or leads. Returns whether it now needs a rebuild. It needs none if no lost
    /// tombstone can have expired yet.
    #[inline]
    pub fn on_caught_up(&mut self, now: Now) -> bool {
        let is_old =
            |lost: &LostEnd| now.wall_ms.saturating_sub(lost.written_after_ms) >= self.config.delete_retention_ms;
        let Some(hole) = self.lost_end.take().filter(|lost| is_old(lost)).and_then(|lost| lost.hole()) else {
            return false;
        };
        // A running rebuild does not know this hole, and would remove it.
        self.invalidate_checks();
        let problem =
            format!("{} has fetched offsets whose tombstones the leader may have dropped", self.dir.display());
        self.add_hole(hole, problem);
        true
    }
}
