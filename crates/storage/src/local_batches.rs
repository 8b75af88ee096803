//! Lets a worker find out whether a log has records for which a remote copy has only placeholders.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::Offset;

use crate::disk::{DiskRef, OpenMode};
use crate::placeholder::is_placeholder;
use crate::scan::Scanner;

pub struct LocalBatches {
    pub(crate) disk: DiskRef,
    /// The offsets that each segment serves, and its file.
    pub(crate) segments: Vec<(Range<Offset>, PathBuf)>,
}

impl LocalBatches {
    /// Returns the first intact batch that lies in one of these ranges and is no placeholder.
    pub fn find_records(&self, ranges: &[Range<Offset>]) -> io::Result<Option<Offset>> {
        let is_wanted =
            |offsets: &Range<Offset>| ranges.iter().any(|of| of.start.max(offsets.start) < of.end.min(offsets.end));
        for (served, path) in self.segments.iter().filter(|(offsets, _)| is_wanted(offsets)) {
            let file = self.disk.open(path, OpenMode::Read)?;
            let (mut scanner, mut at) = (Scanner::new(file.clone(), file.len()?), 0);
            while let Some((found, header)) = scanner.next_intact(at)? {
                if !is_placeholder(&header) && is_wanted(&(header.base_offset.max(served.start)..header.next_offset()))
                {
                    return Ok(Some(header.base_offset));
                }
                at = found + header.size() as u64;
            }
        }
        Ok(None)
    }
}
