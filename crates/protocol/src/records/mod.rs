//! Record batches of format v2, which clients produce, replicas copy and segment files store. Old segments may also
//! contain messages of formats v0 and v1 (`old.rs`), each of which counts as a batch.
//!
//! A batch is opaque between socket and file. Only `base_offset` and `partition_leader_epoch` are patched on the way,
//! and the checksum covers neither. Everything else is read in place.

mod builder;
mod compression;
mod control;
mod encoder;
mod gzip;
mod header;
mod lz4;
mod old;
mod recompression;
mod record;
mod retain;
mod validate;

#[cfg(test)]
mod tests;

pub use builder::{BatchBuilder, BatchSpec};
pub use compression::{Compression, Scratch, decompress};
pub use control::{ControlRecordType, control_key, end_txn_marker};
pub use header::sequence_after;
pub use header::{
    BatchHeader, CRC_AT, HEADER_LEN, LOG_OVERHEAD, TimestampType, set_base_offset, set_create_time,
    set_log_append_time, set_partition_leader_epoch,
};
pub use old::MESSAGE_LEN_MIN;
pub use recompression::{Recompression, recompress};
pub use record::{Headers, Record, RecordIter};
pub use retain::{retain, retain_empty};
pub use validate::{
    BatchSummary, Preparation, RecordFault, Rules, ValidatedBatch, ValidationError, begin_preparation,
    finish_preparation, inspect, prepare, validate,
};

use std::fmt;

/// The largest decompressed size of one batch. It bounds the memory that a decompression bomb can claim.
pub const DECOMPRESSED_BYTES_MAX: usize = 100 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// Magic 0 and 1 cannot be produced since Kafka 4.0 (KIP-724). No format above 2 exists.
    UnsupportedMagic(i8),
    /// The batch length is impossible.
    BadSize(i32),
    /// The batch is longer than the available bytes.
    Incomplete,
    WrongCrc {
        stored: u32,
        computed: u32,
    },
    UnknownCompression(i8),
    Decompression(String),
    /// The decompressed data would be longer than this.
    ExpandsBeyond(usize),
    /// See [`Scratch::set_allowance`].
    OverAllowance,
    /// A record's fields do not match its length, or the record count is wrong.
    Malformed(&'static str),
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnsupportedMagic(magic) => write!(f, "record batch has magic {magic}, which is not supported"),
            Self::BadSize(size) => write!(f, "record batch size {size} is impossible"),
            Self::Incomplete => write!(f, "record batch is cut off"),
            Self::WrongCrc { stored, computed } => {
                write!(f, "record batch is corrupt (stored crc = {stored}, computed crc = {computed})")
            }
            Self::UnknownCompression(id) => write!(f, "unknown compression codec {id}"),
            Self::Decompression(reason) => write!(f, "record batch does not decompress: {reason}"),
            Self::ExpandsBeyond(max) => write!(f, "record batch decompresses to more than the limit of {max} bytes"),
            Self::OverAllowance => {
                write!(f, "the request's batches exceed the limit on decompressed or rewritten bytes")
            }
            Self::Malformed(what) => write!(f, "record batch is malformed: {what}"),
        }
    }
}

impl std::error::Error for RecordError {}

impl RecordError {
    /// Whether the batch may decompress under a higher limit.
    pub fn is_over_limit(&self) -> bool {
        matches!(self, Self::ExpandsBeyond(_))
    }
}

/// CRC-32C, as Kafka computes it.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// The [`crc32c`] of bytes that come in pieces.
pub struct Crc32c(crc_fast::Digest);

impl Default for Crc32c {
    fn default() -> Self {
        Crc32c(crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi))
    }
}

impl Crc32c {
    pub fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    pub fn value(&self) -> u32 {
        self.0.finalize() as u32
    }
}

/// Verifies the checksum of a batch of format 2 that is read in pieces.
pub struct BatchChecksum {
    crc: Crc32c,
    /// The checksum does not cover the beginning of the header.
    skipped_bytes_left: usize,
}

impl Default for BatchChecksum {
    fn default() -> Self {
        BatchChecksum { crc: Crc32c::default(), skipped_bytes_left: header::ATTRIBUTES_AT }
    }
}

impl BatchChecksum {
    pub fn add(&mut self, piece: &[u8]) {
        self.crc.add(piece.get(self.skipped_bytes_left..).unwrap_or_default());
        self.skipped_bytes_left = self.skipped_bytes_left.saturating_sub(piece.len());
    }

    pub fn matches(&self, header: &BatchHeader) -> bool {
        self.crc.value() == header.crc
    }
}

/// One whole batch, header included.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    pub header: BatchHeader,
    pub bytes: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Parses the batch at the start of `bytes` and ignores what follows it.
    pub fn parse(bytes: &'a [u8]) -> Result<Batch<'a>, RecordError> {
        let header = BatchHeader::parse(bytes)?;
        let bytes = bytes.get(..header.size()).ok_or(RecordError::Incomplete)?;
        Ok(Batch { header, bytes })
    }

    /// Returns the full size of the batch at the start of `bytes`, even if it is truncated. Returns `None` without a
    /// valid header.
    pub fn size_at(bytes: &[u8]) -> Option<usize> {
        BatchHeader::parse(bytes).ok().map(|header| header.size())
    }

    pub fn verify_crc(&self) -> Result<(), RecordError> {
        let computed = match self.header.is_old() {
            false => crc32c(self.bytes.get(header::ATTRIBUTES_AT..).unwrap_or_default()),
            true => old::crc_of(self.bytes),
        };
        if computed == self.header.crc {
            Ok(())
        } else {
            Err(RecordError::WrongCrc { stored: self.header.crc, computed })
        }
    }

    /// Iterates over the records. A compressed batch is decompressed into `scratch`.
    pub fn records<'s>(&self, scratch: &'s mut Scratch) -> Result<RecordIter<'s>, RecordError>
    where
        'a: 's,
    {
        self.records_up_to(DECOMPRESSED_BYTES_MAX, scratch)
    }

    /// As [`Batch::records`], but it fails if the batch decompresses to more than `max` bytes.
    pub fn records_up_to<'s>(&self, max: usize, scratch: &'s mut Scratch) -> Result<RecordIter<'s>, RecordError>
    where
        'a: 's,
    {
        if self.header.is_old() {
            return Ok(RecordIter::old(self.header, old::Messages::of(&self.header, self.bytes, max, scratch)?));
        }
        let payload = self.bytes.get(HEADER_LEN..).ok_or(RecordError::Incomplete)?;
        let bytes = compression::decompress(self.header.compression()?, payload, max, scratch)?;
        Ok(RecordIter::new(self.header, bytes))
    }

    /// Returns the encoded records of a producer's batch of format 2. It fails if Kafka's Java consumer could not
    /// decompress them.
    fn produced_bytes<'s>(&self, scratch: &'s mut Scratch) -> Result<&'s [u8], RecordError>
    where
        'a: 's,
    {
        let payload = self.bytes.get(HEADER_LEN..).ok_or(RecordError::Incomplete)?;
        let bytes = match self.header.compression()? {
            Compression::None => return Ok(payload),
            codec => scratch.unpack_produced(codec, payload)?,
        };
        // A cleaner gives the records new timestamp deltas, and has to be able to read the result.
        const RECORD_GROWTH_MAX: usize = 10;
        let count = (self.header.records_count.unsigned_abs() as usize).min(bytes.len());
        match bytes.len() + RECORD_GROWTH_MAX * count {
            ..=DECOMPRESSED_BYTES_MAX => Ok(bytes),
            _ => Err(RecordError::ExpandsBeyond(DECOMPRESSED_BYTES_MAX)),
        }
    }
}

/// Iterates over the batches in a buffer. A truncated last batch ends the iteration without an error, as in a fetch
/// response.
#[derive(Clone, Debug)]
pub struct Batches<'a> {
    rest: &'a [u8],
}

impl<'a> Batches<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The bytes that the iterator has not returned. After the iteration they are empty or a truncated batch.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }
}

impl<'a> Iterator for Batches<'a> {
    type Item = Result<Batch<'a>, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        match Batch::parse(self.rest) {
            Ok(batch) => {
                self.rest = self.rest.get(batch.bytes.len()..).unwrap_or_default();
                Some(Ok(batch))
            }
            Err(RecordError::Incomplete) => None,
            Err(error) => {
                self.rest = &[];
                Some(Err(error))
            }
        }
    }
}
