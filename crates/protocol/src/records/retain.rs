//! Rewrites a batch for log compaction, like `MemoryRecords.filterTo`. The remaining records keep their offsets,
//! timestamps and producer fields.

use super::builder::write_record_start;
use super::compression::broken;
use super::encoder::Encoder;
use super::header::{ATTRIBUTES_AT, COMPRESSION_MASK, DELETE_HORIZON, MAGIC};
use super::record::Record;
use super::{BatchHeader, CRC_AT, HEADER_LEN, LOG_OVERHEAD, RecordError, TimestampType, crc32c};
use crate::wire::Writer;

/// The encoder gets the records in pieces of this size, so that a large batch is not in memory twice.
const PIECE_BYTES: usize = 1 << 20;

/// Appends a batch with the `records` for which `keep` is true, and returns its header.
///
/// A delete horizon replaces the base timestamp, and the timestamp deltas become relative to it (KIP-534). Messages of
/// formats 0 and 1 become a batch of format 2. At least one record must be kept.
pub fn retain<'a>(
    header: &BatchHeader,
    records: impl Iterator<Item = Result<Record<'a>, RecordError>>,
    keep: &[bool],
    delete_horizon_ms: Option<i64>,
    out: &mut Vec<u8>,
) -> Result<BatchHeader, RecordError> {
    let mut encoder = Encoder::new(header.compression()?, None, 0, Vec::new()).map_err(broken)?;
    let mut piece = Writer::new();
    let write = |encoder: &mut Encoder, piece: Writer| {
        encoder.write(&piece.finish_inline().expect("a piece fits")).map_err(broken)
    };
    let mut base_timestamp = delete_horizon_ms;
    // A batch keeps its offset range. Messages of the old formats have none.
    let mut base_offset = (!header.is_old()).then_some(header.base_offset);
    let (mut max_timestamp, mut last_offset_delta, mut count) = (-1, 0, 0);
    for (record, keep) in records.zip(keep) {
        let record = record?;
        if !keep {
            continue;
        }
        let base = *base_timestamp.get_or_insert(record.timestamp);
        let offset_delta = record.offset.0.wrapping_sub(base_offset.get_or_insert(record.offset).0);
        let offset_delta = i32::try_from(offset_delta).map_err(|_| RecordError::Malformed("offsets out of range"))?;
        if header.is_old() && (offset_delta < last_offset_delta || record.offset > header.base_offset) {
            return Err(RecordError::Malformed("offsets of wrapped messages are not in order"));
        }
        last_offset_delta = offset_delta;
        max_timestamp = max_timestamp.max(record.timestamp);
        count += 1;
        let tail = record.tail();
        write_record_start(&mut piece, record.timestamp.wrapping_sub(base), offset_delta, tail.len());
        if piece.len() + tail.len() <= PIECE_BYTES {
            piece.raw(&tail);
        } else {
            write(&mut encoder, std::mem::replace(&mut piece, Writer::new()))?;
            encoder.write(&tail).map_err(broken)?;
        }
    }
    assert!(count > 0, "the caller keeps at least one record");
    write(&mut encoder, piece)?;
    let body = encoder.finish().map_err(broken)?;
    let horizon_bit = if delete_horizon_ms.is_some() { DELETE_HORIZON } else { 0 };
    let kept = BatchHeader {
        magic: MAGIC,
        base_offset: base_offset.unwrap_or(header.base_offset),
        last_offset_delta: if header.is_old() { last_offset_delta } else { header.last_offset_delta },
        attributes: header.attributes & !DELETE_HORIZON | horizon_bit,
        base_timestamp: base_timestamp.unwrap_or(-1),
        max_timestamp: match header.timestamp_type() {
            TimestampType::LogAppendTime => header.max_timestamp,
            TimestampType::CreateTime => max_timestamp,
        },
        records_count: count,
        ..*header
    };
    Ok(finish(kept, &body, out))
}

/// Appends a batch without records, which preserves the producer's state and the last offset (KAFKA-5413).
pub fn retain_empty(header: &BatchHeader, out: &mut Vec<u8>) -> Result<BatchHeader, RecordError> {
    let empty = BatchHeader {
        magic: MAGIC,
        attributes: header.attributes & !(DELETE_HORIZON | COMPRESSION_MASK),
        base_timestamp: -1,
        records_count: 0,
        ..*header
    };
    Ok(finish(empty, &[], out))
}

/// Writes the header and body and fills in the length and the checksum.
fn finish(mut header: BatchHeader, body: &[u8], out: &mut Vec<u8>) -> BatchHeader {
    let at = out.len();
    header.write(out);
    debug_assert_eq!(out.len() - at, HEADER_LEN);
    out.extend_from_slice(body);
    let batch = out.get_mut(at..).expect("written above");
    header.batch_length = (batch.len() - LOG_OVERHEAD) as i32;
    batch[8..12].copy_from_slice(&header.batch_length.to_be_bytes());
    header.crc = crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&header.crc.to_be_bytes());
    header
}
