//! Decodes one LZ4 frame. Bytes after the frame are ignored, as in Kafka.

use xxhash_rust::xxh32::xxh32;

use super::RecordError;
use super::compression::{Strictness, broken, check_limit};

const MAGIC: u32 = 0x184d_2204;
/// Kafka's Java clients need version 1 and independent blocks, without a dictionary or the reserved bit.
const FIXED_FLAGS_MASK: u8 = 0xe3;
const FIXED_FLAGS: u8 = 0x60;
const BLOCK_CHECKSUM: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const CONTENT_CHECKSUM: u8 = 0x04;
/// This bit of a block's length says that the block is not compressed.
const RAW_BLOCK: u32 = 1 << 31;

struct Frame<'a> {
    rest: &'a [u8],
    is_strict: bool,
}

struct Descriptor {
    flags: u8,
    block_max: usize,
    content_size: Option<u64>,
}

/// Decodes `bytes` into the empty `out`. `block` is working memory that the caller keeps between calls.
pub(super) fn decode(
    bytes: &[u8],
    strictness: Strictness,
    max: usize,
    block: &mut Vec<u8>,
    out: &mut Vec<u8>,
) -> Result<(), RecordError> {
    let mut frame = Frame { rest: bytes, is_strict: strictness == Strictness::Strict };
    let descriptor = frame.descriptor()?;
    if block.len() < descriptor.block_max {
        *block = vec![0; descriptor.block_max];
    }
    let block = block.get_mut(..descriptor.block_max).unwrap_or_default();
    let mut had_empty_block = false;
    while frame.is_strict || (frame.rest.len() >= 4 && !had_empty_block) {
        let word = frame.u32()?;
        if word & !RAW_BLOCK == 0 {
            return if frame.is_strict { frame.trailer(word, &descriptor, out) } else { Ok(()) };
        }
        if had_empty_block {
            return Err(broken("the lz4 frame continues after an empty block"));
        }
        let data = frame.block(word, &descriptor)?;
        let data = if word & RAW_BLOCK == 0 { frame.expand(data, block)? } else { data };
        had_empty_block = data.is_empty();
        check_limit(out.len() + data.len(), max)?;
        out.extend_from_slice(data);
    }
    Ok(())
}

fn truncated() -> RecordError {
    broken("the lz4 frame is cut off")
}

impl<'a> Frame<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], RecordError> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn u32(&mut self) -> Result<u32, RecordError> {
        self.array().map(u32::from_le_bytes)
    }

    fn descriptor(&mut self) -> Result<Descriptor, RecordError> {
        if self.u32()? != MAGIC {
            return Err(broken("the data is not an lz4 frame"));
        }
        let start = self.rest;
        let [flags, size] = self.array()?;
        if flags & FIXED_FLAGS_MASK != FIXED_FLAGS {
            return Err(broken("the lz4 frame needs version 1, independent blocks and no dictionary"));
        }
        if !matches!(size, 0x40 | 0x50 | 0x60 | 0x70) {
            return Err(broken("the lz4 frame has an invalid block size"));
        }
        let content_size = if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(self.array()?)) };
        let covered = start.get(..start.len() - self.rest.len()).unwrap_or_default();
        let [checksum] = self.array()?;
        // Stored messages of format 0 have a wrong checksum here (KAFKA-3160).
        if self.is_strict && checksum != (xxh32(covered, 0) >> 8) as u8 {
            return Err(broken("the lz4 header checksum is wrong"));
        }
        Ok(Descriptor { flags, block_max: 1 << (8 + 2 * (size >> 4)), content_size })
    }

    fn block(&mut self, word: u32, descriptor: &Descriptor) -> Result<&'a [u8], RecordError> {
        let len = (word & !RAW_BLOCK) as usize;
        if len > descriptor.block_max {
            return Err(broken("an lz4 block exceeds the frame's block size"));
        }
        let data = self.rest.split_off(..len).ok_or_else(truncated)?;
        if descriptor.flags & BLOCK_CHECKSUM != 0 && self.u32()? != xxh32(data, 0) {
            return Err(broken("an lz4 block checksum is wrong"));
        }
        Ok(data)
    }

    /// Java clients use liblz4, which rejects a match too close to the end of a block. lz4_flex reads such a block.
    fn expand<'b>(&self, data: &[u8], block: &'b mut [u8]) -> Result<&'b [u8], RecordError> {
        let len = match lzzzz::lz4::decompress(data, block) {
            Ok(len) => len,
            Err(_) if self.is_strict => return Err(broken("an lz4 block is malformed")),
            Err(_) => lz4_flex::block::decompress_into(data, block).map_err(broken)?,
        };
        Ok(block.get(..len).unwrap_or_default())
    }

    fn trailer(&mut self, end_mark: u32, descriptor: &Descriptor, content: &[u8]) -> Result<(), RecordError> {
        let checksum = if descriptor.flags & CONTENT_CHECKSUM == 0 { None } else { Some(self.u32()?) };
        // DIFFERS: Kafka stores an lz4 frame whose content size or content checksum is wrong. Consumers that verify them
        // cannot read it, so Zwirn rejects it.
        if descriptor.content_size.is_some_and(|size| size != content.len() as u64) {
            return Err(broken("the lz4 content size is wrong"));
        }
        // Java also stops at an empty raw block. The bytes after such a block are not the checksum.
        if end_mark == 0 && checksum.is_some_and(|checksum| checksum != xxh32(content, 0)) {
            return Err(broken("the lz4 content checksum is wrong"));
        }
        Ok(())
    }
}
