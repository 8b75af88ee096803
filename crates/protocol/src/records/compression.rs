//! The compression codecs and their decoders. Every decoder has a limit on its output size.

use std::io::Read;

use zstd::zstd_safe::{DCtx, ResetDirective};

use super::{DECOMPRESSED_BYTES_MAX, RecordError, gzip, lz4};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum Compression {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Compression {
    pub fn from_id(id: i8) -> Result<Compression, RecordError> {
        match id {
            0 => Ok(Compression::None),
            1 => Ok(Compression::Gzip),
            2 => Ok(Compression::Snappy),
            3 => Ok(Compression::Lz4),
            4 => Ok(Compression::Zstd),
            other => Err(RecordError::UnknownCompression(other)),
        }
    }

    pub fn parse(name: &str) -> Option<Compression> {
        match name {
            "none" | "uncompressed" => Some(Compression::None),
            "gzip" => Some(Compression::Gzip),
            "snappy" => Some(Compression::Snappy),
            "lz4" => Some(Compression::Lz4),
            "zstd" => Some(Compression::Zstd),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Compression::None => "none",
            Compression::Gzip => "gzip",
            Compression::Snappy => "snappy",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        }
    }
}

/// Buffers that are reused from batch to batch.
#[derive(Debug)]
pub struct Scratch {
    buf: Vec<u8>,
    /// Holds one lz4 block, which is at most 4 MiB.
    block: Vec<u8>,
    zstd: ZstdContext,
    /// The work that the validation of produced batches may still do, in decompressed bytes.
    allowance: usize,
    /// The size of a buffer that is reused and does not grow for a produced batch.
    room: Option<usize>,
}

impl Default for Scratch {
    fn default() -> Self {
        let (buf, block, zstd) = Default::default();
        Scratch { buf, block, zstd, allowance: usize::MAX, room: None }
    }
}

impl Scratch {
    /// Returns one whose buffer never moves for batches up to this size. The buffer is only address space until a batch fills it, while one
    /// that grows leaves its smaller predecessors to the allocator for a while. The owner frees the memory by dropping it.
    pub fn with_room_for(bytes: usize) -> Scratch {
        Scratch { buf: Vec::with_capacity(bytes + 1), room: Some(bytes), ..Scratch::default() }
    }

    /// Limits the work on the produced batches that follow. A batch that needs more, or more room, fails and leaves an allowance of 0.
    pub fn set_allowance(&mut self, bytes: usize) {
        self.allowance = bytes;
    }

    pub fn allowance(&self) -> usize {
        self.allowance
    }

    /// Returns the batch that was decompressed last, without a second copy of a large one.
    pub(super) fn take_unpacked(&mut self) -> Vec<u8> {
        if self.buf.len() > SCRATCH_KEPT_MAX { std::mem::take(&mut self.buf) } else { self.buf.clone() }
    }

    pub(super) fn spend(&mut self, bytes: usize) -> Result<(), RecordError> {
        spend(&mut self.allowance, bytes)
    }

    /// Decompresses a producer's batch within the allowance. A failed attempt costs the bytes that it has produced.
    pub(super) fn unpack_produced(&mut self, compression: Compression, bytes: &[u8]) -> Result<&[u8], RecordError> {
        // Input of many tiny blocks takes long and yields little.
        self.spend(CODEC_SETUP_BYTES + 4 * bytes.len())?;
        if compression == Compression::Zstd {
            self.spend(2 * CODEC_SETUP_BYTES * zstd_blocks(bytes).saturating_sub(1))?;
        }
        let max = self.allowance.min(self.room.unwrap_or(DECOMPRESSED_BYTES_MAX));
        let result = unpack(compression, bytes, Strictness::Strict, max, self).map(drop);
        self.spend(match result {
            Err(RecordError::ExpandsBeyond(_)) if max < DECOMPRESSED_BYTES_MAX => self.allowance,
            Err(RecordError::ExpandsBeyond(_)) => max,
            _ => self.buf.len(),
        })?;
        result.map(|()| &self.buf[..])
    }
}

/// Starting a codec, or building the tables of a block, takes about as long as decompressing and checking this many bytes.
pub(super) const CODEC_SETUP_BYTES: usize = 2048;

pub(super) fn spend(allowance: &mut usize, bytes: usize) -> Result<(), RecordError> {
    *allowance = allowance.saturating_sub(bytes);
    if *allowance == 0 { Err(RecordError::OverAllowance) } else { Ok(()) }
}

/// Counts the blocks of a series of zstd frames (RFC 8878), as far as their headers are complete. A dozen bytes can make the decoder
/// build all its tables, and the library does not report blocks.
fn zstd_blocks(mut rest: &[u8]) -> usize {
    let skip = |rest: &mut &[u8], len: usize| *rest = rest.get(len..).unwrap_or_default();
    let mut blocks = 0;
    loop {
        let descriptor = match *rest {
            [0x28, 0xb5, 0x2f, 0xfd, descriptor, ..] => descriptor,
            [0x50..=0x5f, 0x2a, 0x4d, 0x18, a, b, c, d, ..] => {
                skip(&mut rest, (u32::from_le_bytes([a, b, c, d]) as usize).saturating_add(8));
                continue;
            }
            _ => return blocks,
        };
        // A frame has a window descriptor, or else at least one byte for its content size.
        let is_single_segment = descriptor & 0x20 != 0;
        let size_len =
            if descriptor >> 6 == 0 { 1 } else { (1 << (descriptor >> 6)) + usize::from(!is_single_segment) };
        skip(&mut rest, 5 + size_len + (1 << (descriptor & 3)) / 2);
        while let [a, b, c, ..] = *rest {
            let (header, is_run) = (u32::from_le_bytes([a, b, c, 0]) as usize, a & 6 == 2);
            skip(&mut rest, 3 + if is_run { 1 } else { header >> 3 });
            blocks += 1;
            if header & 1 != 0 {
                break;
            }
        }
        let checksum_len = usize::from(descriptor & 4);
        skip(&mut rest, checksum_len);
    }
}

/// zstd's decoder state, which includes a window of megabytes.
#[derive(Default)]
struct ZstdContext(Option<DCtx<'static>>);

impl std::fmt::Debug for ZstdContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ZstdContext")
    }
}

impl ZstdContext {
    fn decode(&mut self, bytes: &[u8], max: usize, out: &mut Vec<u8>) -> Result<(), RecordError> {
        let mut context = self.0.take().unwrap_or_default();
        let result = read_bounded(zstd::stream::read::Decoder::with_context(bytes, &mut context), max, out);
        if context.sizeof() <= SCRATCH_KEPT_MAX && context.reset(ResetDirective::SessionOnly).is_ok() {
            self.0 = Some(context);
        }
        result
    }
}

/// `Lenient` decodes everything that `Strict` accepts, to the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strictness {
    /// A producer's batch must be readable by Kafka's Java consumer, which would otherwise never get past it.
    Strict,
    /// A stored batch may have been accepted by Apache Kafka or by an earlier Zwirn.
    Lenient,
}

/// A larger buffer is freed before the next use, so that one huge batch does not hold its memory forever.
const SCRATCH_KEPT_MAX: usize = 4 << 20;

/// Java's gzip and snappy decoders recurse for each empty stream, and thousands of them overflow the stack.
pub(super) const EMPTY_STREAMS_MAX: usize = 100;

pub(super) fn broken(error: impl std::fmt::Display) -> RecordError {
    RecordError::Decompression(error.to_string())
}

/// Decompresses `bytes` and fails if the result exceeds `max` bytes.
pub fn decompress<'s>(
    compression: Compression,
    bytes: &'s [u8],
    max: usize,
    scratch: &'s mut Scratch,
) -> Result<&'s [u8], RecordError> {
    if compression == Compression::None {
        Ok(bytes)
    } else {
        unpack(compression, bytes, Strictness::Lenient, max, scratch)
    }
}

/// Like [`decompress`], but the result is always in `scratch`.
pub(super) fn unpack<'s>(
    compression: Compression,
    bytes: &[u8],
    strictness: Strictness,
    max: usize,
    scratch: &'s mut Scratch,
) -> Result<&'s [u8], RecordError> {
    if scratch.buf.capacity() > SCRATCH_KEPT_MAX && scratch.room.is_none() {
        scratch.buf = Vec::new();
    }
    let out = &mut scratch.buf;
    out.clear();
    match compression {
        Compression::None => out.extend_from_slice(bytes.get(..max).unwrap_or(bytes)),
        Compression::Gzip => gzip::decode(bytes, strictness, max, &mut scratch.allowance, out)?,
        Compression::Lz4 => lz4::decode(bytes, strictness, max, &mut scratch.block, out)?,
        Compression::Zstd => scratch.zstd.decode(bytes, max, out)?,
        Compression::Snappy => unsnap(bytes, strictness, max, out)?,
    }
    Ok(out)
}

pub(super) fn check_limit(len: usize, max: usize) -> Result<(), RecordError> {
    if len > max { Err(RecordError::ExpandsBeyond(max)) } else { Ok(()) }
}

pub(super) fn read_bounded(reader: impl Read, max: usize, out: &mut Vec<u8>) -> Result<(), RecordError> {
    reader.take(max.saturating_sub(out.len()) as u64 + 1).read_to_end(out).map_err(broken)?;
    check_limit(out.len(), max)
}

/// The Java library (xerial) frames snappy data as a magic number, two versions and length-prefixed blocks.
pub(super) const XERIAL_MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const XERIAL_HEADER_LEN: usize = 16;

fn unsnap(bytes: &[u8], strictness: Strictness, max: usize, out: &mut Vec<u8>) -> Result<(), RecordError> {
    if !bytes.starts_with(&XERIAL_MAGIC) {
        return unsnap_block(bytes, max, out);
    }
    let (mut rest, mut headers_in_a_row) = (bytes, 0);
    // Java ignores trailing bytes that are too few for a length.
    while let Some((len, after)) = rest.split_first_chunk::<4>() {
        // Several streams may follow each other, each with its header.
        if let Some(header) = rest.strip_prefix(&XERIAL_MAGIC) {
            // Java's consumer accepts any version in the first header only.
            let is_too_old = header.first_chunk().is_some_and(|version| i32::from_be_bytes(*version) < 1);
            if strictness == Strictness::Strict && is_too_old && rest.len() < bytes.len() {
                return Err(broken("a snappy stream has a version below 1"));
            }
            rest = rest.get(XERIAL_HEADER_LEN..).ok_or_else(|| broken("snappy header is cut off"))?;
            headers_in_a_row += 1;
            if strictness == Strictness::Strict && headers_in_a_row > EMPTY_STREAMS_MAX {
                return Err(broken("the snappy data has too many empty streams"));
            }
            continue;
        }
        headers_in_a_row = 0;
        let len = u32::from_be_bytes(*len) as usize;
        let block = after.get(..len).ok_or_else(|| broken("snappy block is cut off"))?;
        unsnap_block(block, max, out)?;
        rest = after.get(len..).unwrap_or_default();
    }
    Ok(())
}

fn unsnap_block(block: &[u8], max: usize, out: &mut Vec<u8>) -> Result<(), RecordError> {
    let len = snap::raw::decompress_len(block).map_err(broken)?;
    let at = out.len();
    // A block of n bytes expands to at most about 64 n bytes, so a false length cannot cause a huge allocation.
    if len > block.len().saturating_mul(64) + 64 {
        return Err(RecordError::Decompression(format!("snappy block announces {len} bytes")));
    }
    check_limit(at + len, max)?;
    out.resize(at + len, 0);
    let target = out.get_mut(at..).unwrap_or_default();
    snap::raw::Decoder::new().decompress(block, target).map_err(broken)?;
    Ok(())
}
