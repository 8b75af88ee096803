//! Frees the resources of sealed segments that nobody has used for a whole interval between two polls.

use std::io;

use crate::Log;

impl Log {
    pub(crate) fn release_idle_segments(&mut self) -> io::Result<()> {
        let first_unsealed = self.first_unsealed();
        for (_, segment) in self.segments.range_mut(..first_unsealed) {
            if !std::mem::take(&mut segment.was_used) {
                segment.close_later()?;
            }
        }
        Ok(())
    }
}
