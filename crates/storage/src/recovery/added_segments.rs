//! Refuses a log that has gained segments since its clean shutdown, if they do not continue it.
//!
//! DIFFERS: Kafka serves any segment that appears behind a closed log, and its followers copy it. Here the replica stays offline if
//! a gap precedes such segments, because they are most likely another partition's.

use std::io;

use protocol::Offset;

use crate::Log;
use crate::disk::DirEntry;
use crate::segment::file_name;

/// This file repeats the refusal at later starts, which no longer know where the closed log ended.
const FILE: &str = "zwirn-added-segments";

impl Log {
    pub(super) fn refuse_added_segments(&self, closed_end: Offset) -> io::Result<()> {
        let gap = self.gaps.iter().find(|gap| gap.start == closed_end && self.segments.contains_key(&gap.end));
        // An empty log may be the place for a backup.
        let Some(gap) = gap.filter(|_| closed_end > self.first_segment_base()) else { return Ok(()) };
        let finding = format!(
            "the log ended at offset {closed_end} at its clean shutdown, but now has segments from {} on",
            file_name(gap.end, "log")
        );
        self.disk.write_atomically(&self.dir.join(FILE), format!("{finding}\n").as_bytes())?;
        Err(refusal(&finding))
    }

    pub(super) fn check_earlier_refusal(&self, files: &[DirEntry]) -> io::Result<()> {
        match files.iter().any(|file| file.name == FILE) {
            true => Err(refusal("an earlier start found added segments")),
            false => Ok(()),
        }
    }
}

fn refusal(finding: &str) -> io::Error {
    let message =
        format!("{finding}. Move them away if they are another partition's, and delete {FILE}, which names them");
    io::Error::new(io::ErrorKind::InvalidData, message)
}
