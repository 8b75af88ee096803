//! Rewrites a produced batch with the topic's codec. That can take a minute, so the caller may pause between pieces.

use super::builder::seal;
use super::compression::CODEC_SETUP_BYTES;
use super::encoder::{CostFactors, Encoder};
use super::header::COMPRESSION_MASK;
use super::{Batch, BatchHeader, Compression, HEADER_LEN, RecordError, Scratch};

/// One piece is a whole number of lz4's and snappy's blocks.
const PIECE_BYTES: usize = 64 << 10;
/// zstd's higher levels build tables of up to this many times their input, and of this size at most.
const ZSTD_TABLES: (usize, usize) = (16, 128 << 20);

pub struct Recompression {
    header: BatchHeader,
    /// The uncompressed records.
    plain: Vec<u8>,
    /// The encoder has the bytes before this one.
    position: usize,
    encoder: Encoder,
    encoder_bytes: usize,
    bytes_max: usize,
    /// The work that the least favourable data takes beyond the usual work, which the allowance has paid.
    pub(super) extra_work_max: usize,
}

impl Recompression {
    /// The new batch keeps the records and the rest of the header, and may have `bytes_max`. `level` must be valid for the codec.
    pub(super) fn new(
        batch: &Batch<'_>,
        (compression, level): (Compression, Option<i32>),
        bytes_max: usize,
        scratch: &mut Scratch,
    ) -> Result<Recompression, RecordError> {
        let mut header = batch.header;
        let records = batch.produced_bytes(scratch)?;
        let (work, factors) = (HEADER_LEN + records.len() + CODEC_SETUP_BYTES, CostFactors::of(compression, level));
        scratch.spend(work * factors.usual)?;
        let plain = match header.compression()? {
            Compression::None => batch.bytes[HEADER_LEN..].to_vec(),
            _ => scratch.take_unpacked(),
        };
        header.attributes = header.attributes & !COMPRESSION_MASK | compression as i16;
        let encoder = Encoder::new(compression, level, plain.len(), vec![0; HEADER_LEN]);
        let has_tables = compression == Compression::Zstd && level > Some(zstd::DEFAULT_COMPRESSION_LEVEL);
        Ok(Recompression {
            header,
            position: 0,
            encoder: encoder.expect("writing to memory"),
            encoder_bytes: if has_tables { (plain.len() * ZSTD_TABLES.0).min(ZSTD_TABLES.1) } else { 0 },
            plain,
            bytes_max,
            extra_work_max: work.saturating_mul(factors.worst - factors.usual),
        })
    }

    /// An estimate of the memory that it holds between two pieces.
    pub fn memory(&self) -> usize {
        self.plain.len() + self.encoder_bytes + self.encoder.output_len()
    }

    /// Compresses the next piece. Returns false if none is left, or if the batch has become too large.
    pub fn advance(&mut self) -> bool {
        let is_wanted = self.encoder.output_len() <= self.bytes_max;
        let rest = self.plain.get(self.position..).filter(|_| is_wanted).unwrap_or_default();
        let Some(piece) = rest.chunks(PIECE_BYTES).next() else { return false };
        self.encoder.write(piece).expect("writing to memory");
        self.position += piece.len();
        self.position < self.plain.len()
    }

    /// Compresses the remaining pieces. The error is the limit that the batch exceeds.
    pub(super) fn into_batch(mut self) -> Result<Vec<u8>, usize> {
        while self.advance() {}
        let out = (self.position == self.plain.len()).then(|| self.encoder.finish().expect("writing to memory"));
        let mut out = out.filter(|out| out.len() <= self.bytes_max).ok_or(self.bytes_max)?;
        out.shrink_to_fit();
        Ok(seal(self.header, out))
    }
}

/// Rewrites a batch in one go, whatever its size.
pub fn recompress(
    batch: &Batch<'_>,
    to: Compression,
    level: Option<i32>,
    scratch: &mut Scratch,
) -> Result<Vec<u8>, RecordError> {
    Recompression::new(batch, (to, level), usize::MAX, scratch)?.into_batch().map_err(RecordError::ExpandsBeyond)
}
