//! Checks the copies of the leader's local records that a follower leaves out when it continues behind a remote segment.
// DIFFERS: Kafka trusts those copies, although a move then deletes the last local records. Here their objects have to be complete.

use std::ops::Range;
use std::sync::Arc;

use protocol::Offset;
use remote::{Depth, RemoteSegment, SegmentStore};
use storage::EpochEntry;

use crate::coverage::agreed_end;
use crate::read::ReadError;

pub struct SkippedRecords {
    offsets: Range<Offset>,
    /// The copies with any of these offsets, of all histories, in the order of their starts.
    copies: Vec<Arc<RemoteSegment>>,
}

impl SkippedRecords {
    pub(crate) fn new(offsets: Range<Offset>, mut copies: Vec<Arc<RemoteSegment>>) -> SkippedRecords {
        copies.sort_by_key(|copy| copy.start);
        SkippedRecords { offsets, copies }
    }

    pub fn copy_count(&self) -> usize {
        self.copies.len()
    }

    /// Succeeds if each offset has a copy in the history of these epochs whose objects can be read.
    pub(crate) fn check(&self, store: &SegmentStore, epochs: &[EpochEntry]) -> Result<(), ReadError> {
        let (mut reach, mut failure) = (self.offsets.start, None);
        for copy in &self.copies {
            let end = agreed_end(copy, epochs, self.offsets.end).filter(|end| (copy.start..*end).contains(&reach));
            let Some(end) = end else { continue };
            match store.verify(copy, Depth::Objects) {
                Ok(()) => (reach, failure) = (end, None),
                Err(error) => failure = Some(ReadError::of(copy)(error)),
            }
        }
        if reach >= self.offsets.end {
            return Ok(());
        }
        let mut failure = failure.unwrap_or_else(|| ReadError::unlisted(reach));
        failure.error.message.insert_str(0, &format!("the leader may have the last copy of offset {reach}: "));
        Err(failure)
    }
}
