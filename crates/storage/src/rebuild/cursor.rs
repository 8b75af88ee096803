//! Reads the intact batches of one file in the order of their offsets, and steps over everything else.

use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Compression};

use crate::damage::HoleKind;
use crate::disk::FileRef;
use crate::scan::{ReadMode, Scanner, Step, differ_in_one_bit};
use crate::scrub::{Boundary, Defect};

/// A batch with a valid checksum, whose offsets no neighbour contradicts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IntactBatch {
    pub header: BatchHeader,
    pub at: u64,
    /// See [`first_offset`].
    pub first_offset: Offset,
}

pub(crate) struct BatchCursor {
    scanner: Scanner,
    len: u64,
    /// The position after the last batch that was passed.
    at: u64,
    /// The offsets that the remaining batches may have.
    offsets: Range<Offset>,
    head: Option<IntactBatch>,
    /// The kind of damage between the last batch that was passed and the head, or the end of the file.
    skipped: Option<HoleKind>,
}

impl BatchCursor {
    pub fn new(file: FileRef, bytes: Range<u64>, offsets: Range<Offset>) -> BatchCursor {
        BatchCursor::with_scanner(Scanner::new(file, bytes.end), bytes, offsets)
    }

    /// A cursor that sees the disk and not the page cache. No other thread may use `file`.
    pub fn direct(file: FileRef, bytes: Range<u64>, offsets: Range<Offset>) -> BatchCursor {
        BatchCursor::with_scanner(Scanner::with_mode(file, bytes.end, ReadMode::Disk), bytes, offsets)
    }

    fn with_scanner(scanner: Scanner, bytes: Range<u64>, offsets: Range<Offset>) -> BatchCursor {
        BatchCursor { scanner, len: bytes.end, at: bytes.start, offsets, head: None, skipped: None }
    }

    /// Moves forward to the first intact batch whose last offset is at least `offset`.
    pub fn seek(&mut self, offset: Offset) -> io::Result<Option<IntactBatch>> {
        loop {
            match self.head {
                Some(head) if head.header.last_offset() >= offset => return Ok(Some(head)),
                Some(head) => self.pass(head.at, &head.header),
                None if self.at == self.len => return Ok(None),
                None => {}
            }
            self.pass_unverified(offset)?;
            self.head = self.find_intact()?;
            if self.head.is_none() {
                self.at = self.len;
            }
        }
    }

    /// The offsets that the bytes directly before the last result of [`BatchCursor::seek`] may have held, if any were skipped.
    pub fn skipped(&self) -> Option<(Range<Offset>, HoleKind)> {
        Some((self.offsets.start..self.head.map_or(self.offsets.end, |head| head.first_offset), self.skipped?))
    }

    /// Whether one flipped bit would explain the offsets of the head, and no later batch confirms them.
    pub fn ends_with_jump(&self) -> bool {
        self.head.is_some_and(|head| {
            head.at + head.header.size() as u64 == self.len
                && head.at > 0
                && differ_in_one_bit(head.first_offset, self.offsets.start)
        })
    }

    pub fn batch(&mut self, found: &IntactBatch) -> io::Result<Batch<'_>> {
        let batch = Batch::parse(self.scanner.bytes_at(found.at, found.header.size())?).ok();
        let intact = batch.filter(|batch| batch.header == found.header && batch.verify_crc().is_ok());
        intact.ok_or_else(|| io::Error::other("a batch has changed while it was read"))
    }

    fn pass(&mut self, at: u64, header: &BatchHeader) {
        (self.at, self.offsets.start) = (at + header.size() as u64, header.next_offset());
        (self.head, self.skipped) = (None, None);
    }

    /// Batches below `offset` need no checksum as long as each one ends where the next one begins.
    fn pass_unverified(&mut self, offset: Offset) -> io::Result<()> {
        while let Some(header) = self.scanner.header_at(self.at)?
            && (header.base_offset >= self.offsets.start && header.last_offset() < offset)
            && let Some(next) = self.scanner.header_at(self.at + header.size() as u64)?
            && next.base_offset == header.next_offset()
        {
            self.pass(self.at, &header);
        }
        Ok(())
    }

    fn find_intact(&mut self) -> io::Result<Option<IntactBatch>> {
        let mut here = Boundary { at: self.at, offset: self.offsets.start };
        while here.at < self.len {
            match self.scanner.step(here, self.offsets.end)? {
                Step::Intact(header) => {
                    return Ok(Some(IntactBatch {
                        header,
                        at: here.at,
                        first_offset: first_offset(&header, here.offset),
                    }));
                }
                Step::Damaged(defect, to) => {
                    let kind = if defect == Defect::Offset { HoleKind::Suspect } else { HoleKind::Missing };
                    (self.skipped, here) = (self.skipped.filter(|kind| *kind == HoleKind::Missing).or(Some(kind)), to);
                }
            }
        }
        Ok(None)
    }
}

/// A compressed message of format 0 or 1 carries only its last offset, and is taken to begin at `expected`.
pub(super) fn first_offset(header: &BatchHeader, expected: Offset) -> Offset {
    let is_wrapper = header.is_old() && header.compression().is_ok_and(|compression| compression != Compression::None);
    if is_wrapper { expected.min(header.base_offset) } else { header.base_offset }
}
