//! Moves a replica between two log directories of a broker (KIP-113). The future log copies the
//! current log and then replaces it.

use protocol::time::Now;
use storage::quarantine::Reason;
use storage::{Log, StorageError};

use crate::partition::Partition;

impl Partition {
    /// Applies the log's resets, truncations and start offset to its copy, so that the copy is a
    /// prefix of the log. Returns whether the copy is complete.
    ///
    /// As between a follower and its leader, an offset with the same epoch in both logs proves that
    /// they agree up to it (KIP-101). The copy therefore needs no notification of truncations.
    pub fn align_copy(&self, copy: &mut Log, now: Now) -> Result<bool, StorageError> {
        let (start, end) = (self.log.local_start(), self.log.end_offset());
        if copy.end_offset() < start || copy.local_start() > start {
            copy.truncate_fully_and_start_at(start, now)?;
            copy.inherit_producers(&self.log)?;
        }
        copy.follow_local_start(&self.log, now)?;
        while let Some(latest) = copy.epochs().latest() {
            let copy_end = copy.end_offset();
            let cut = match self.log.epochs().end_offset_for(latest.epoch, end) {
                Some(ends) if ends.epoch == latest.epoch && ends.end_offset >= copy_end => break,
                Some(ends) if ends.epoch == latest.epoch => ends.end_offset,
                Some(ends) => {
                    let common = copy.epochs().end_offset_for(ends.epoch, copy_end);
                    common.map_or(latest.start_offset, |common| common.end_offset).min(ends.end_offset)
                }
                None => latest.start_offset,
            };
            copy.truncate_to(cut, Reason::Diverged, now)?;
            if (copy.end_offset(), copy.epochs().latest()) == (copy_end, Some(latest)) {
                break;
            }
        }
        if copy.end_offset() > end {
            copy.truncate_to(end, Reason::Diverged, now)?;
        }
        Ok(copy.end_offset() == end)
    }

    /// Replaces the log with a complete copy, and returns the old log.
    pub fn replace_log(&mut self, mut copy: Log) -> Result<Log, StorageError> {
        copy.take_over(&mut self.log)?;
        copy.on_high_watermark(self.high_watermark);
        let old = std::mem::replace(&mut self.log, copy);
        self.check();
        Ok(old)
    }
}
