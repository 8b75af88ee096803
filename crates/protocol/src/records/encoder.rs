//! Compresses as Kafka's Java code does, all at once or piece by piece.

use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

use super::Compression;
use super::compression::XERIAL_MAGIC;

/// Kafka's block size for snappy.
const XERIAL_BLOCK: usize = 32 << 10;
/// This `compression.lz4.level` selects the fast compressor. Every other level selects the high-compression one.
const LZ4_FAST: i32 = 9;
/// The levels of the high-compression compressor. Kafka's levels 13 to 17 behave like 12.
const LZ4_LEVELS: (i32, i32) = (2, 12);

/// How many times longer compressing a byte takes than decompressing and checking it.
#[derive(Clone, Copy)]
pub(super) struct CostFactors {
    pub usual: usize,
    /// Text of a few symbols makes the higher levels follow every match.
    pub worst: usize,
}

impl CostFactors {
    pub fn of(compression: Compression, level: Option<i32>) -> CostFactors {
        let (usual, worst) = match (compression, level) {
            (Compression::Zstd, Some(16..)) => (128, 128),
            (Compression::Zstd, Some(7..)) => (8, 32),
            (Compression::Gzip, Some(7..)) => (8, 128),
            (Compression::Gzip, _) => (8, 16),
            (Compression::Lz4, Some(10..)) => (32, 512),
            (Compression::Lz4, Some(level)) if level != LZ4_FAST => (32, 32),
            _ => (2, 2),
        };
        CostFactors { usual, worst }
    }
}

/// Each variant appends to its own buffer.
pub(super) enum Encoder {
    Plain(Vec<u8>),
    Gzip(flate2::write::GzEncoder<Vec<u8>>),
    Snappy(Vec<u8>),
    Lz4(lz4_flex::frame::FrameEncoder<Vec<u8>>),
    /// The lock only makes the type `Sync`.
    Lz4High(Mutex<lzzzz::lz4f::WriteCompressor<Vec<u8>>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    /// The encoder will get `len` bytes in all. `level` must be valid for the codec's configuration key; `None` selects the default.
    pub fn new(compression: Compression, level: Option<i32>, len: usize, mut out: Vec<u8>) -> io::Result<Encoder> {
        Ok(match compression {
            Compression::None => Encoder::Plain(out),
            Compression::Gzip => {
                let level = level.and_then(|level| u32::try_from(level).ok());
                let level =
                    level.map_or(flate2::Compression::default(), |level| flate2::Compression::new(level.min(9)));
                Encoder::Gzip(flate2::write::GzEncoder::new(out, level))
            }
            Compression::Snappy => {
                out.extend_from_slice(&XERIAL_MAGIC);
                out.extend_from_slice(&1i32.to_be_bytes());
                out.extend_from_slice(&1i32.to_be_bytes());
                Encoder::Snappy(out)
            }
            Compression::Lz4 if level.is_some_and(|level| level != LZ4_FAST) => {
                let (least, most) = LZ4_LEVELS;
                let preferences = lzzzz::lz4f::PreferencesBuilder::new()
                    .compression_level(level.unwrap_or(LZ4_FAST).clamp(least, most))
                    .block_size(lzzzz::lz4f::BlockSize::Max64KB)
                    .block_mode(lzzzz::lz4f::BlockMode::Independent)
                    .build();
                Encoder::Lz4High(Mutex::new(lzzzz::lz4f::WriteCompressor::new(out, preferences)?))
            }
            Compression::Lz4 => {
                let info = lz4_flex::frame::FrameInfo::new()
                    .block_size(lz4_flex::frame::BlockSize::Max64KB)
                    .block_mode(lz4_flex::frame::BlockMode::Independent);
                Encoder::Lz4(lz4_flex::frame::FrameEncoder::with_frame_info(info, out))
            }
            Compression::Zstd => {
                let level = level.unwrap_or(zstd::DEFAULT_COMPRESSION_LEVEL);
                let mut encoder = zstd::stream::write::Encoder::new(out, level)?;
                if level > zstd::DEFAULT_COMPRESSION_LEVEL {
                    // Without the input size, high levels allocate for the worst case: about 800 MiB at level 22.
                    encoder.set_pledged_src_size(Some(len as u64))?;
                    encoder.include_contentsize(false)?;
                }
                Encoder::Zstd(encoder)
            }
        })
    }

    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Encoder::Plain(out) => out.write_all(bytes),
            Encoder::Gzip(encoder) => encoder.write_all(bytes),
            Encoder::Snappy(out) => bytes.chunks(XERIAL_BLOCK).try_for_each(|block| {
                let block = snap::raw::Encoder::new().compress_vec(block).map_err(io::Error::other)?;
                out.extend_from_slice(&(block.len() as u32).to_be_bytes());
                out.write_all(&block)
            }),
            Encoder::Lz4(encoder) => encoder.write_all(bytes),
            Encoder::Lz4High(encoder) => encoder.get_mut().unwrap_or_else(PoisonError::into_inner).write_all(bytes),
            Encoder::Zstd(encoder) => encoder.write_all(bytes),
        }
    }

    /// The length of the buffer, which lacks the codec's current block.
    pub fn output_len(&self) -> usize {
        match self {
            Encoder::Plain(out) | Encoder::Snappy(out) => out.len(),
            Encoder::Gzip(encoder) => encoder.get_ref().len(),
            Encoder::Lz4(encoder) => encoder.get_ref().len(),
            Encoder::Lz4High(encoder) => encoder.lock().unwrap_or_else(PoisonError::into_inner).get_ref().len(),
            Encoder::Zstd(encoder) => encoder.get_ref().len(),
        }
    }

    pub fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Encoder::Plain(out) | Encoder::Snappy(out) => Ok(out),
            Encoder::Gzip(encoder) => encoder.finish(),
            Encoder::Lz4(encoder) => encoder.finish().map_err(io::Error::other),
            Encoder::Lz4High(encoder) => Ok(encoder.into_inner().unwrap_or_else(PoisonError::into_inner).into_inner()),
            Encoder::Zstd(encoder) => encoder.finish(),
        }
    }
}

/// Appends to `out`.
pub(super) fn compress(
    compression: Compression,
    level: Option<i32>,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let mut encoder = Encoder::new(compression, level, bytes.len(), std::mem::take(out))?;
    encoder.write(bytes)?;
    *out = encoder.finish()?;
    Ok(())
}
