//! Frees the descriptors and indexes of sealed segments that nobody has used for a whole interval between two polls.

use std::collections::BTreeSet;
use std::io;

use protocol::Offset;

use super::Segment;
use crate::Log;

impl Segment {
    /// The memory of its indexes. The excerpts of a detached copy do not count.
    pub(crate) fn index_bytes(&self) -> usize {
        self.index.heap_bytes() + self.time_index.heap_bytes()
    }

    /// The largest timestamp stays, so that retention and the cleaner need no read.
    pub(super) fn unload_indexes(&mut self) {
        self.index.unload();
        self.max_timestamp = self.max_timestamp.or(self.last_stamp());
        if self.max_timestamp.is_some() {
            self.time_index.unload();
        }
    }
}

impl Log {
    /// The memory of the sealed segments' indexes at the last [`Log::poll`].
    pub fn sealed_index_bytes(&self) -> usize {
        self.sealed_index_bytes
    }

    pub(crate) fn release_idle_segments(&mut self) -> io::Result<()> {
        // A running patch relies on a time index that was loaded when it began.
        let damaged: BTreeSet<Offset> = self.damaged_ranges().map(|range| range.segment).collect();
        let first_unsealed = self.first_unsealed();
        self.sealed_index_bytes = 0;
        for (base, segment) in self.segments.range_mut(..first_unsealed) {
            if !std::mem::take(&mut segment.was_used) {
                segment.close_later()?;
                if !damaged.contains(base) {
                    segment.unload_indexes();
                }
            }
            self.sealed_index_bytes += segment.index_bytes();
        }
        Ok(())
    }
}
