//! Walks over the batches of a segment that arrives in blocks, and verifies them.
//!
//! A batch's checksum covers neither its length, its base offset nor its leader epoch. The neighbouring batches and the
//! segment's metadata have to confirm those.

use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use protocol::records::{Batch, BatchChecksum, BatchHeader, HEADER_LEN};
use protocol::{LeaderEpoch, Offset};

use crate::indexes::epoch_at;
use crate::{ErrorKind, RemoteSegment, StoreError};

/// The next header has to confirm a greater length before the batch is fetched and copied.
const UNCONFIRMED_BYTES_MAX: usize = 8 << 20;

/// Consecutive bytes of a segment.
pub(crate) struct Block {
    pub start: u64,
    pub bytes: Arc<Vec<u8>>,
}

impl Block {
    fn range(&self) -> Range<u64> {
        self.start..self.start + self.bytes.len() as u64
    }
}

pub(crate) trait BlockSource {
    /// Returns the block that holds a position within the segment.
    fn block_at(&mut self, at: u64) -> Result<Block, StoreError>;
}

/// The start of a batch, or the segment's end. All batches before `at` end at or below `offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Boundary {
    pub at: u64,
    pub offset: Offset,
}

impl Boundary {
    pub fn start_of(segment: &RemoteSegment) -> Boundary {
        Boundary { at: 0, offset: segment.start }
    }
}

pub(crate) struct Scanner<'a> {
    segment: &'a RemoteSegment,
    /// The file's name in messages.
    name: String,
    source: &'a mut dyn BlockSource,
    /// The last two blocks. A look at the next header may need a new block before the current batch is done.
    blocks: Vec<Block>,
    here: Boundary,
}

impl<'a> Scanner<'a> {
    pub fn new(segment: &'a RemoteSegment, name: String, source: &'a mut dyn BlockSource) -> Scanner<'a> {
        Scanner { segment, name, source, blocks: Vec::new(), here: Boundary::start_of(segment) }
    }

    pub fn boundary(&self) -> Boundary {
        self.here
    }

    pub fn move_to(&mut self, boundary: Boundary) {
        self.here = boundary;
    }

    /// Moves to the position of an entry of the offset index if the batch there confirms the entry.
    pub fn move_to_entry(&mut self, offset: Offset, at: u64) -> Result<bool, StoreError> {
        let Some(header) = self.header_at(at)? else { return Ok(false) };
        // Older followers of Apache Kafka index a run of batches by its first position and its last offset.
        let fits =
            header.last_offset() == offset || (header.last_offset() < offset && self.is_continued(at, &header)?);
        if fits {
            self.here = Boundary { at, offset: header.base_offset.max(self.segment.start) };
        }
        Ok(fits)
    }

    /// Returns the header of the next batch, or `None` at the segment's end. [`Scanner::take`] verifies the batch.
    pub fn peek(&mut self) -> Result<Option<BatchHeader>, StoreError> {
        if self.here.at >= u64::from(self.segment.size) {
            return Ok(None);
        }
        let header = self.header_at(self.here.at)?.ok_or_else(|| self.damage("has an invalid header"))?;
        // The first batch may begin before the segment does.
        let first = if self.here.at == 0 { header.last_offset() } else { header.base_offset };
        if first < self.here.offset || !header.base_offset.is_known() || header.next_offset() > self.segment.end {
            return Err(self.damage(format_args!("claims offsets {} to {}", header.base_offset, header.last_offset())));
        }
        Ok(Some(header))
    }

    /// Moves to the first batch that ends after `offset`, and returns its header.
    pub fn skip_to(&mut self, offset: Offset) -> Result<Option<BatchHeader>, StoreError> {
        loop {
            match self.skip_intact_to(offset) {
                Err(error) if error.kind == ErrorKind::Damaged && self.pass_damage(offset)? => {}
                result => return result,
            }
        }
    }

    /// Looks for the next intact batch, and returns whether the damage before it lies below `offset`.
    fn pass_damage(&mut self, offset: Offset) -> Result<bool, StoreError> {
        let (damaged, size) = (self.here, u64::from(self.segment.size));
        let end = if damaged.offset < offset { size.min(damaged.at + UNCONFIRMED_BYTES_MAX as u64) } else { 0 };
        let mut next = damaged.at + 1;
        while next < end {
            self.here.at = next;
            // A header has its length in its first bytes, and salvaged blocks have long runs of zeros.
            let block = self.block_at(next)?;
            let zeros = block.bytes[(next - block.start) as usize..].iter().take_while(|byte| **byte == 0).count();
            let at = next + zeros.saturating_sub(HEADER_LEN) as u64;
            (self.here.at, next) = (at, at + 1);
            let is_later = |header: &BatchHeader| (damaged.offset + 1..self.segment.end).contains(&header.base_offset);
            let Some(header) = self.header_at(at)?.filter(is_later) else { continue };
            if self.check_epoch(&header).is_err() {
                continue;
            }
            // A record's value can look like a batch, but hardly one that another header follows.
            let end = at + header.size() as u64;
            let following =
                if end == size { Some(header.next_offset()) } else { self.header_at(end)?.map(|of| of.base_offset) };
            let Some(following) = following.filter(|offset| *offset >= header.next_offset()) else { continue };
            if following > header.next_offset() {
                // Compaction has left a gap, so nothing confirms this batch's offset.
                self.pass(&header);
                return Ok(following <= offset);
            }
            self.here.offset = header.base_offset;
            return Ok(header.base_offset <= offset);
        }
        Ok(false)
    }

    fn skip_intact_to(&mut self, offset: Offset) -> Result<Option<BatchHeader>, StoreError> {
        while let Some(header) = self.peek()? {
            if header.last_offset() >= offset {
                return Ok(Some(header));
            }
            // The content of a skipped batch does not matter, but damage in its header could hide the wanted offset.
            if self.is_continued(self.here.at, &header)? { self.pass(&header) } else { self.take(&header, None)? }
        }
        Ok(None)
    }

    /// Verifies the batch that [`Scanner::peek`] has returned, appends it to `out`, and moves past it.
    pub fn take(&mut self, header: &BatchHeader, out: Option<&mut Vec<u8>>) -> Result<(), StoreError> {
        self.check_epoch(header)?;
        self.check_neighbour(header)?;
        let is_intact = match out {
            Some(out) => self.copy_verified(header, out)?,
            None if header.is_old() => self.copy_verified(header, &mut Vec::new())?,
            None => {
                let mut checksum = BatchChecksum::default();
                self.for_pieces(self.here.at, header.size(), |piece| checksum.add(piece))?;
                checksum.matches(header)
            }
        };
        if !is_intact {
            return Err(self.damage("has a wrong checksum"));
        }
        self.pass(header);
        Ok(())
    }

    fn pass(&mut self, header: &BatchHeader) {
        self.here = Boundary { at: self.here.at + header.size() as u64, offset: header.next_offset() };
    }

    /// Leaves `out` unchanged unless the batch is intact.
    fn copy_verified(&mut self, header: &BatchHeader, out: &mut Vec<u8>) -> Result<bool, StoreError> {
        let start = out.len();
        let copied = self.for_pieces(self.here.at, header.size(), |piece| out.extend_from_slice(piece));
        let is_intact = copied.is_ok() && Batch { header: *header, bytes: &out[start..] }.verify_crc().is_ok();
        if !is_intact {
            out.truncate(start);
        }
        copied.map(|()| is_intact)
    }

    fn check_epoch(&self, header: &BatchHeader) -> Result<(), StoreError> {
        let (epoch, epochs) = (header.partition_leader_epoch, &self.segment.epochs);
        // Records that were written in an old format have no epoch. The metadata lack the epochs of deleted records.
        let fits = epoch == LeaderEpoch::NONE
            || match epoch_at(epochs, header.last_offset()) {
                Some(expected) => epoch == expected,
                None => epoch.is_known() && epochs.first().is_none_or(|first| epoch <= first.epoch),
            };
        if fits { Ok(()) } else { Err(self.damage(format_args!("has leader epoch {epoch}, unlike the metadata"))) }
    }

    /// A batch that does not continue its predecessor follows a gap that compaction has left, or its base offset is damaged.
    fn check_neighbour(&mut self, header: &BatchHeader) -> Result<(), StoreError> {
        if header.base_offset == self.here.offset && header.size() <= UNCONFIRMED_BYTES_MAX {
            return Ok(());
        }
        let end = self.here.at + header.size() as u64;
        let next = match self.header_at(end)? {
            Some(next) => next.base_offset,
            None if end == u64::from(self.segment.size) => self.segment.end,
            None => return Err(self.damage("is not followed by a valid header")),
        };
        // A first batch that begins early and leaves a gap of the same size belongs at the segment's start.
        let is_lowered = header.base_offset < self.here.offset
            && next.saturating_since(header.next_offset()) == self.here.offset - header.base_offset;
        if next < header.next_offset() || is_lowered {
            let claimed = header.base_offset;
            return Err(self.damage(format_args!("claims offset {claimed}, which does not fit the next one, {next}")));
        }
        Ok(())
    }

    /// Whether the next batch begins exactly where this one ends.
    fn is_continued(&mut self, at: u64, header: &BatchHeader) -> Result<bool, StoreError> {
        Ok(self.header_at(at + header.size() as u64)?.is_some_and(|next| next.base_offset == header.next_offset()))
    }

    /// The header at a position, if it is well formed and its batch fits into the segment.
    fn header_at(&mut self, at: u64) -> Result<Option<BatchHeader>, StoreError> {
        let left = u64::from(self.segment.size).saturating_sub(at) as usize;
        let (mut bytes, mut len) = ([0; HEADER_LEN], 0);
        self.for_pieces(at, HEADER_LEN.min(left), |piece| {
            bytes[len..len + piece.len()].copy_from_slice(piece);
            len += piece.len();
        })?;
        Ok(BatchHeader::parse(&bytes[..len]).ok().filter(|header| header.size() <= left))
    }

    fn for_pieces(&mut self, mut at: u64, len: usize, mut each: impl FnMut(&[u8])) -> Result<(), StoreError> {
        let end = at + len as u64;
        while at < end {
            let block = self.block_at(at)?;
            let until = end.min(block.range().end);
            each(&block.bytes[(at - block.start) as usize..(until - block.start) as usize]);
            at = until;
        }
        Ok(())
    }

    fn block_at(&mut self, at: u64) -> Result<&Block, StoreError> {
        if let Some(held) = self.blocks.iter().position(|block| block.range().contains(&at)) {
            return Ok(&self.blocks[held]);
        }
        self.blocks.retain(|block| block.range().contains(&self.here.at));
        let block = self.source.block_at(at)?;
        if !block.range().contains(&at) {
            return Err(self.damage("is cut short"));
        }
        self.blocks.push(block);
        Ok(&self.blocks[self.blocks.len() - 1])
    }

    fn damage(&self, fault: impl Display) -> StoreError {
        let Boundary { at, offset } = self.here;
        StoreError::damaged(format!("the batch for offset {offset} at position {at} {fault}")).about(&self.name)
    }
}
