//! A replica's log in two log directories of one broker at once: the copy that is being made follows the original, and
//! takes its place (KIP-113).

use protocol::time::Now;
use storage::quarantine::Reason;
use storage::{Log, StorageError};

use crate::partition::Partition;

impl Partition {
    /// Brings a copy into line with what became of the log since it was copied: begun anew, cut off, deleted at its
    /// beginning. What is left of the copy is a part of the log; whether it is all of it is the answer.
    ///
    /// As between a follower and its leader, a common offset with the same epoch proves that everything before it is
    /// common (KIP-101), so that nobody has to tell the copy of a truncation.
    pub fn align_copy(&self, copy: &mut Log, now: Now) -> Result<bool, StorageError> {
        let (start, end) = (self.log.log_start_offset(), self.log.end_offset());
        if copy.end_offset() < start || copy.log_start_offset() > start {
            copy.truncate_fully_and_start_at(start, now)?;
        }
        copy.set_log_start(start, now)?;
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

    /// A copy that holds everything takes the log's place; returns the log that was.
    pub fn replace_log(&mut self, mut copy: Log) -> Result<Log, StorageError> {
        copy.take_over(&mut self.log)?;
        copy.on_high_watermark(self.high_watermark);
        let old = std::mem::replace(&mut self.log, copy);
        self.check();
        Ok(old)
    }
}
