//! Sequential reads of a file of batches that may be damaged anywhere.

use std::io;
use std::ops::Range;

use protocol::records::{Batch, BatchHeader, HEADER_LEN};

use crate::disk::FileRef;

/// The read-ahead starts small, because most scans look at a few headers, and doubles with each read.
const READ_BYTES: Range<usize> = 8 << 10..256 << 10;
/// A search for the next intact batch ends once failed checksums have covered the file this many times. Without a bound,
/// a file full of false headers would take quadratic time.
const WASTED_PASSES_MAX: u64 = 8;

/// A buffered view of the bytes of a file below `end`.
pub struct Scanner {
    file: FileRef,
    end: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    read_bytes: usize,
    wasted_bytes: u64,
}

/// What the intact batches in a range of a file hold. Offsets, epochs and the timestamp are −1 if there are none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub first_offset: i64,
    pub last_offset: i64,
    pub first_epoch: i32,
    pub last_epoch: i32,
    pub max_timestamp: i64,
}

impl Scanner {
    pub fn new(file: FileRef, end: u64) -> Scanner {
        Scanner { file, end, buffer: Vec::new(), buffer_at: 0, read_bytes: READ_BYTES.start, wasted_bytes: 0 }
    }

    /// Returns fewer than `len` bytes at the end of the file.
    pub fn bytes_at(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let left = usize::try_from(self.end.saturating_sub(at)).unwrap_or(usize::MAX);
        let len = len.min(left);
        if at < self.buffer_at || at + len as u64 > self.buffer_at + self.buffer.len() as u64 {
            self.buffer.resize(len.max(self.read_bytes).min(left), 0);
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES.end);
            let read = self.file.read_at(&mut self.buffer, at);
            self.buffer.truncate(*read.as_ref().unwrap_or(&0));
            self.buffer_at = at;
            read?;
        }
        let rest = &self.buffer[(at - self.buffer_at) as usize..];
        Ok(&rest[..len.min(rest.len())])
    }

    /// The header at a position, if it is well formed and its batch fits into the file.
    pub fn header_at(&mut self, at: u64) -> io::Result<Option<BatchHeader>> {
        let header = BatchHeader::parse(self.bytes_at(at, HEADER_LEN)?).ok();
        Ok(header.filter(|header| at + header.size() as u64 <= self.end))
    }

    pub fn has_valid_checksum(&mut self, at: u64, header: &BatchHeader) -> io::Result<bool> {
        Ok(Batch::parse(self.bytes_at(at, header.size())?).is_ok_and(|batch| batch.verify_crc().is_ok()))
    }

    /// Finds the first batch with a valid checksum at or after a position, skipping damaged bytes.
    pub fn next_intact(&mut self, from: u64) -> io::Result<Option<(u64, BatchHeader)>> {
        for at in from..self.end {
            let Some(header) = self.header_at(at)? else { continue };
            // Almost any run of small numbers looks like a message of format 0 or 1.
            let is_plausible = !header.is_old()
                && (0..0x80).contains(&header.attributes)
                && (-1..=header.last_offset_delta).contains(&header.records_count.saturating_sub(1));
            if at > from && !is_plausible {
                continue;
            }
            if self.has_valid_checksum(at, &header)? {
                return Ok(Some((at, header)));
            }
            self.wasted_bytes += header.size() as u64;
            if self.wasted_bytes > WASTED_PASSES_MAX * self.end {
                break;
            }
        }
        Ok(None)
    }

    /// Summarizes everything from a position on, and counts the bytes of the intact batches.
    pub fn summarize(&mut self, mut from: u64) -> io::Result<(Summary, u64)> {
        let mut summary =
            Summary { first_offset: -1, last_offset: -1, first_epoch: -1, last_epoch: -1, max_timestamp: -1 };
        let mut intact_bytes = 0;
        while let Some((at, header)) = self.next_intact(from)? {
            if intact_bytes == 0 || header.base_offset < summary.first_offset {
                (summary.first_offset, summary.first_epoch) = (header.base_offset, header.partition_leader_epoch);
            }
            if header.last_offset() > summary.last_offset {
                (summary.last_offset, summary.last_epoch) = (header.last_offset(), header.partition_leader_epoch);
            }
            summary.max_timestamp = summary.max_timestamp.max(header.max_timestamp);
            intact_bytes += header.size() as u64;
            from = at + header.size() as u64;
        }
        Ok((summary, intact_bytes))
    }

    /// Whether the file holds only zeros from a position on, as a preallocated segment does after its last batch.
    pub fn is_zero_from(&mut self, from: u64) -> io::Result<bool> {
        for at in (from..self.end).step_by(READ_BYTES.start) {
            if self.bytes_at(at, READ_BYTES.start)?.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
