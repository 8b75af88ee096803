//! Lets a worker find out whether a log has records that a remote copy lacks. It reads the log only where the copy skips offsets.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::Offset;
use protocol::records::BatchHeader;

use crate::disk::{DiskRef, OpenMode};
use crate::placeholder::is_placeholder;
use crate::scan::Scanner;

pub struct LocalBatches {
    pub(crate) disk: DiskRef,
    /// The offsets that each segment serves, and its file.
    pub(crate) segments: Vec<(Range<Offset>, PathBuf)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyContent {
    Complete,
    /// The log has records in a gap of the copy, or more records in one of its batches.
    Sparse,
    /// The copy has a placeholder for the log's batch at this offset.
    Placeholder(Offset),
}

pub struct CopyComparison<'a> {
    disk: &'a DiskRef,
    /// The segments that the comparison has not passed.
    segments: &'a [(Range<Offset>, PathBuf)],
    /// The first of them, and the position of its next batch.
    cursor: Option<(Scanner, u64)>,
    /// The end of the copy's last batch.
    end: Offset,
    content: io::Result<CopyContent>,
}

impl LocalBatches {
    pub fn compare_from(&self, start: Offset) -> CopyComparison<'_> {
        let content = Ok(CopyContent::Complete);
        CopyComparison { disk: &self.disk, segments: &self.segments, cursor: None, end: start, content }
    }
}

impl CopyComparison<'_> {
    /// Takes the copy's next batch.
    pub fn add(&mut self, copy: &BatchHeader) {
        let offsets = copy.base_offset..copy.next_offset();
        // A compressed message of format 0 or 1 carries only its last offset.
        if !copy.is_old() {
            self.check(self.end..offsets.start, 0, false);
            if is_placeholder(copy) || i64::from(copy.records_count) < offsets.end - offsets.start {
                self.check(offsets.clone(), copy.records_count, is_placeholder(copy));
            }
        }
        self.end = offsets.end;
    }

    pub fn finish(mut self, end: Offset) -> io::Result<CopyContent> {
        self.check(self.end..end, 0, false);
        self.content
    }

    /// The copy has `count` records among these offsets. A cleaner drops a marker only after the records of its transaction.
    fn check(&mut self, offsets: Range<Offset>, count: i32, is_placeholder: bool) {
        let is_open = match self.content {
            Ok(CopyContent::Complete) => true,
            Ok(CopyContent::Sparse) => is_placeholder,
            Ok(CopyContent::Placeholder(_)) | Err(_) => false,
        };
        let is_missing = |local: &BatchHeader| is_placeholder || (!local.is_control() && local.records_count > count);
        if is_open
            && !offsets.is_empty()
            && let Some(found) = self.find(offsets, is_missing).transpose()
        {
            self.content =
                found.map(|at| if is_placeholder { CopyContent::Placeholder(at) } else { CopyContent::Sparse });
        }
    }

    /// Moves on to the first intact batch among these offsets that is wanted and is no placeholder.
    fn find(&mut self, offsets: Range<Offset>, is_wanted: impl Fn(&BatchHeader) -> bool) -> io::Result<Option<Offset>> {
        while let Some((served, path)) = self.segments.first().filter(|(served, _)| served.start < offsets.end) {
            let start = served.start.max(offsets.start);
            if self.cursor.is_none() && start < served.end {
                let file = self.disk.open(path, OpenMode::Read)?;
                self.cursor = Some((Scanner::new(file.clone(), file.len()?), 0));
            }
            while let Some((scanner, at)) = self.cursor.as_mut().filter(|_| start < served.end)
                && let Some((found, header)) = scanner.next_intact(*at)?
            {
                if header.base_offset >= offsets.end {
                    *at = found;
                    return Ok(None);
                }
                *at = found + header.size() as u64;
                if header.next_offset() > start && !is_placeholder(&header) && is_wanted(&header) {
                    return Ok(Some(header.base_offset));
                }
            }
            (self.segments, self.cursor) = (&self.segments[1..], None);
        }
        Ok(None)
    }
}
