//! Sequential reads of a file of batches that may be damaged anywhere.

mod resync;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use protocol::records::{Batch, BatchChecksum, BatchHeader, HEADER_LEN, LOG_OVERHEAD, Scratch};
use protocol::{LeaderEpoch, Offset};

use crate::disk::FileRef;
use crate::unpacking::with_records;

pub(crate) use resync::Step;

/// The read-ahead starts small, because most scans look at a few headers, and doubles with each read.
const READ_BYTES: Range<usize> = 8 << 10..256 << 10;
/// A larger batch is verified in pieces, because every thread of every disk may be reading one.
pub(crate) const WHOLE_BATCH_BYTES_MAX: usize = 2 << 20;
/// A disk fails in units of this size or less.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// A failing read can take seconds, so a scan gives up after this many.
const BAD_BLOCKS_MAX: usize = 16;
/// This text fills the blocks that the disk cannot read. Zeros could be the right content.
const FILLER: &[u8; 16] = b"(cannot be read)";

/// Where a scan takes its bytes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// The scan reads through the page cache and fills it.
    Cache,
    /// The scan uses what the page cache has, and adds nothing to it.
    CacheOrDisk,
    Disk,
    /// The scan reads the disk, and replaces a few unreadable blocks with [`FILLER`].
    Salvage,
}

/// A buffered view of the bytes of a file below `end`.
pub struct Scanner {
    file: FileRef,
    mode: ReadMode,
    end: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    read_bytes: usize,
    /// The size of the false batches whose checksums the searches have computed.
    wasted_bytes: u64,
    /// The positions of runs that the last search has confirmed. They spare the next searches their lookahead.
    confirmed_runs: BTreeSet<u64>,
    /// The numbers of the blocks that [`ReadMode::Salvage`] has replaced.
    bad_blocks: BTreeSet<u64>,
}

/// A summary of the intact batches in a file range. Offsets, epochs and the timestamp are −1 if there are none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub first_epoch: LeaderEpoch,
    pub last_epoch: LeaderEpoch,
    pub max_timestamp: i64,
}

impl Summary {
    pub const EMPTY: Summary = Summary {
        first_offset: Offset::NONE,
        last_offset: Offset::NONE,
        first_epoch: LeaderEpoch::NONE,
        last_epoch: LeaderEpoch::NONE,
        max_timestamp: -1,
    };
}

/// Whether one flipped bit explains the difference. No checksum covers a batch's base offset.
pub(crate) fn differ_in_one_bit(a: Offset, b: Offset) -> bool {
    (a.0 ^ b.0).count_ones() == 1
}

/// Follows the offsets of a file's batches, and corrects one that a flipped bit has lowered. Its records would pass for deleted ones.
pub struct OffsetChain {
    /// The end of the last batch whose offset was confirmed.
    expected: Offset,
    previous_end: Option<Offset>,
}

impl OffsetChain {
    pub fn new(first_offset: Offset) -> OffsetChain {
        OffsetChain { expected: first_offset, previous_end: None }
    }

    /// `header` belongs to the next intact batch, which lies at position `at`.
    pub fn correct(&mut self, scanner: &mut Scanner, at: u64, mut header: BatchHeader) -> io::Result<BatchHeader> {
        let is_lowered = header.base_offset < self.expected && differ_in_one_bit(header.base_offset, self.expected);
        if is_lowered
            && !header.is_old()
            && scanner.header_at(at + header.size() as u64)?.is_none_or(|next| next.base_offset != header.next_offset())
        {
            header.base_offset = self.expected;
        }
        if header.base_offset == self.expected || Some(header.base_offset) == self.previous_end {
            self.expected = header.next_offset();
        }
        self.previous_end = Some(header.next_offset());
        Ok(header)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checksums {
    Verify,
    Skip,
}

/// The result of following batches until the file ends or a batch is bad.
pub(crate) struct Walk {
    /// The position after the last good batch.
    pub position: u64,
    pub is_complete: bool,
    pub next_offset: Offset,
    pub last: Option<BatchHeader>,
    /// The last offsets that a batch skipped.
    pub last_gap: Option<Range<Offset>>,
}

impl Scanner {
    pub fn new(file: FileRef, end: u64) -> Scanner {
        let (buffer, confirmed_runs, bad_blocks) = Default::default();
        let (mode, read_bytes) = (ReadMode::Cache, READ_BYTES.start);
        Scanner { file, mode, end, buffer, buffer_at: 0, read_bytes, wasted_bytes: 0, confirmed_runs, bad_blocks }
    }

    /// A scanner for a caller that reads every byte, and that shares `file` with no other thread.
    pub(crate) fn with_mode(file: FileRef, end: u64, mode: ReadMode) -> Scanner {
        Scanner { mode, read_bytes: READ_BYTES.end, ..Scanner::new(file, end) }
    }

    /// A scanner that adds nothing to the page cache. No other thread may use `file`.
    pub fn uncached(file: FileRef, end: u64) -> Scanner {
        Scanner::with_mode(file, end, ReadMode::CacheOrDisk)
    }

    /// Returns fewer than `len` bytes at the end of the file.
    pub fn bytes_at(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let left = usize::try_from(self.end.saturating_sub(at)).unwrap_or(usize::MAX);
        let len = len.min(left);
        if at < self.buffer_at || at + len as u64 > self.buffer_at + self.buffer.len() as u64 {
            // Reading ahead is wasted on a caller that skips from header to header of large batches.
            if self.mode == ReadMode::Cache && at > self.buffer_at + (self.buffer.len() + READ_BYTES.start) as u64 {
                self.read_bytes = READ_BYTES.start;
            }
            self.buffer.resize(len.max(self.read_bytes).min(left), 0);
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES.end);
            let read = match self.mode {
                ReadMode::Cache => self.file.read_at(&mut self.buffer, at),
                ReadMode::CacheOrDisk if self.file.is_in_memory(at, self.buffer.len() as u64) => {
                    self.file.read_at(&mut self.buffer, at)
                }
                ReadMode::CacheOrDisk | ReadMode::Disk => self.file.read_direct_at(&mut self.buffer, at),
                ReadMode::Salvage => self.read_blocks(at),
            };
            self.buffer.truncate(*read.as_ref().unwrap_or(&0));
            self.buffer_at = at;
            read?;
        }
        let rest = &self.buffer[(at - self.buffer_at) as usize..];
        Ok(&rest[..len.min(rest.len())])
    }

    /// Fills the buffer one block at a time.
    #[cold]
    fn read_blocks(&mut self, from: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < self.buffer.len() {
            let at = from + filled as u64;
            let (block, skipped) = (at / BLOCK_BYTES, (at % BLOCK_BYTES) as usize);
            let len = (BLOCK_BYTES as usize - skipped).min(self.buffer.len() - filled);
            let part = &mut self.buffer[filled..filled + len];
            match (!self.bad_blocks.contains(&block)).then(|| self.file.read_direct_at(part, at)) {
                Some(Ok(read)) if read < len => return Ok(filled + read),
                Some(Ok(_)) => {}
                Some(Err(error)) if self.bad_blocks.len() >= BAD_BLOCKS_MAX => return Err(error),
                _ => {
                    self.bad_blocks.insert(block);
                    part.iter_mut().zip(FILLER.iter().cycle().skip(skipped)).for_each(|(byte, filler)| *byte = *filler);
                }
            }
            filled += len;
        }
        Ok(filled)
    }

    /// Whether [`ReadMode::Salvage`] has replaced any of these bytes.
    pub(crate) fn has_replaced(&self, bytes: Range<u64>) -> bool {
        self.bad_blocks.range(bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)).next().is_some()
    }

    /// The header at a position, if it is well formed and its batch fits into the file.
    pub fn header_at(&mut self, at: u64) -> io::Result<Option<BatchHeader>> {
        let header = BatchHeader::parse(self.bytes_at(at, HEADER_LEN)?).ok();
        Ok(header.filter(|header| at + header.size() as u64 <= self.end))
    }

    pub fn has_valid_checksum(&mut self, at: u64, header: &BatchHeader) -> io::Result<bool> {
        self.verify(at, header, |_| {})
    }

    /// Returns whether a batch has a valid checksum. `each` gets the bytes that the checksum was computed from.
    pub(crate) fn verify(&mut self, at: u64, header: &BatchHeader, mut each: impl FnMut(&[u8])) -> io::Result<bool> {
        if header.size() <= WHOLE_BATCH_BYTES_MAX || header.is_old() {
            let bytes = self.bytes_at(at, header.size())?;
            each(bytes);
            return Ok(Batch::parse(bytes).is_ok_and(|batch| batch.verify_crc().is_ok()));
        }
        let mut checksum = BatchChecksum::default();
        for done in (0..header.size()).step_by(READ_BYTES.end) {
            let len = READ_BYTES.end.min(header.size() - done);
            let piece = self.bytes_at(at + done as u64, len)?;
            if piece.len() < len {
                return Ok(false);
            }
            checksum.add(piece);
            each(piece);
        }
        Ok(checksum.matches(header))
    }

    /// Calls `each` for the batches from a position on, whose offsets must rise from `expected`.
    pub(crate) fn walk(
        &mut self,
        from: u64,
        expected: Offset,
        checksums: Checksums,
        mut each: impl FnMut(&BatchHeader) -> io::Result<()>,
    ) -> io::Result<Walk> {
        let mut walk = Walk { position: from, is_complete: false, next_offset: expected, last: None, last_gap: None };
        while let Some(header) = self.header_at(walk.position)?.filter(|header| header.base_offset >= walk.next_offset)
        {
            if checksums == Checksums::Verify && !self.has_valid_checksum(walk.position, &header)? {
                break;
            }
            let end = walk.position + header.size() as u64;
            // A compressed message of format 0 or 1 carries only its last offset.
            if header.base_offset > walk.next_offset && !header.is_old() {
                // If the next batch goes back into the skipped range, the jump is a damaged base
                // offset.
                let skipped = walk.next_offset + 1..header.next_offset();
                if self.header_at(end)?.is_some_and(|next| skipped.contains(&next.base_offset)) {
                    break;
                }
                if from == 0 || walk.last.is_some() {
                    walk.last_gap = Some(walk.next_offset..header.base_offset);
                }
            }
            each(&header)?;
            (walk.position, walk.next_offset, walk.last) = (end, header.next_offset(), Some(header));
        }
        walk.is_complete = walk.position == self.end;
        Ok(walk)
    }

    /// Whether the bytes from a position on look like an interrupted write: the start of one batch, and nothing intact.
    pub(crate) fn is_torn_from(&mut self, from: u64) -> io::Result<bool> {
        let is_short = match self.header_at(from)? {
            // A file system may extend a file before it has written the data.
            Some(header) => self.is_zero_from(from + header.size() as u64 - 8)?,
            None => true,
        };
        Ok(is_short && self.next_intact(from)?.is_none())
    }

    /// Whether `inner` lies inside a batch at `from` whose write was interrupted. A batch that is found there is a record's value.
    pub(crate) fn is_inside_torn_batch(&mut self, from: u64, inner: u64) -> io::Result<bool> {
        let Some(header) = BatchHeader::parse(self.bytes_at(from, HEADER_LEN)?).ok().filter(|it| !it.is_old()) else {
            return Ok(false);
        };
        let end = from + header.size() as u64;
        // The kernel interrupts a write between two pages. In a file of any other length, the batch's own length is damaged.
        let is_short = if end > self.end { self.end.is_multiple_of(BLOCK_BYTES) } else { self.is_zero_from(end - 8)? };
        if !is_short || !(from + HEADER_LEN as u64..end).contains(&inner) {
            return Ok(false);
        }
        // Only the length is damaged if the batch is complete before `inner`. A producer can forge the checksum of a part, but not its records.
        let mut bytes = self.bytes_at(from, (inner - from) as usize)?.to_vec();
        let length = (bytes.len() - LOG_OVERHEAD) as i32;
        bytes[8..LOG_OVERHEAD].copy_from_slice(&length.to_be_bytes());
        let has_records = |batch: Batch<'_>| {
            with_records(&batch, &mut Scratch::default(), |mut all| all.all(|it| it.is_ok())) == Ok(true)
        };
        Ok(!Batch::parse(&bytes).is_ok_and(|batch| batch.verify_crc().is_ok() && has_records(batch)))
    }

    /// Summarizes everything from a position on, and counts the bytes of the intact batches. None of them belongs below `floor`.
    pub fn summarize(&mut self, mut from: u64, floor: Offset) -> io::Result<(Summary, u64)> {
        let (mut summary, mut chain) = (Summary::EMPTY, OffsetChain::new(floor));
        let mut intact_bytes = 0;
        while let Some((at, header)) = self.next_intact(from)? {
            let header = chain.correct(self, at, header)?;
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
