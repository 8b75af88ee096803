//! Reads a sealed segment in pieces of whole batches.

use std::ops::Range;
use std::path::Path;
use std::{fmt, io};

use protocol::Offset;
use protocol::records::{Batch, Batches, HEADER_LEN, RecordError};

use crate::disk::{DiskRef, FileRef, OpenMode};
use crate::segment::file_name;

/// The smallest piece, regardless of the configuration.
const PIECE_BYTES_MIN: usize = 4096;

/// The cause of an error with which damaged bytes have ended a pass.
#[derive(Debug)]
pub struct DamagedSegment {
    pub base: Offset,
    message: String,
}

impl DamagedSegment {
    pub(super) fn error(base: Offset, problem: impl fmt::Display) -> io::Error {
        let message = format!("{} is damaged: {problem}", file_name(base, "log"));
        io::Error::new(io::ErrorKind::InvalidData, DamagedSegment { base, message })
    }

    pub fn behind(error: &io::Error) -> Option<&DamagedSegment> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for DamagedSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for DamagedSegment {}

pub(super) struct SegmentReader {
    file: FileRef,
    base: Offset,
    size: u64,
    at: u64,
    piece_bytes: usize,
    buf: Vec<u8>,
}

impl SegmentReader {
    pub fn open(
        disk: &DiskRef,
        (dir, base): (&Path, Offset),
        bytes: Range<u32>,
        piece_bytes: usize,
    ) -> io::Result<SegmentReader> {
        let file = disk.open(&dir.join(file_name(base, "log")), OpenMode::Read)?;
        let piece_bytes = piece_bytes.max(PIECE_BYTES_MIN);
        Ok(SegmentReader {
            file,
            base,
            size: u64::from(bytes.end),
            at: u64::from(bytes.start),
            piece_bytes,
            buf: Vec::new(),
        })
    }

    /// Returns one or more whole batches, or `None` at the end of the segment.
    pub fn next_piece(&mut self) -> io::Result<Option<&[u8]>> {
        let left = self.size - self.at;
        if left == 0 {
            return Ok(None);
        }
        let mut wanted = (self.piece_bytes as u64).min(left);
        let whole = loop {
            self.buf.resize(wanted as usize, 0);
            let n = self.file.read_at(&mut self.buf, self.at)?;
            self.buf.truncate(n);
            let mut batches = Batches::new(&self.buf);
            if let Some(Err(error)) = batches.find(Result::is_err) {
                return Err(self.damaged(&error));
            }
            let whole = n - batches.rest().len();
            if whole > 0 {
                break whole;
            }
            let needed = Batch::size_at(&self.buf).unwrap_or(HEADER_LEN) as u64;
            if needed > left || needed <= wanted {
                return Err(self.damaged(&RecordError::Incomplete));
            }
            wanted = needed;
        };
        self.at += whole as u64;
        Ok(self.buf.get(..whole))
    }

    fn damaged(&self, error: &RecordError) -> io::Error {
        DamagedSegment::error(self.base, format_args!("{error} behind position {}", self.at))
    }
}
