//! Messages of formats 0 and 1. They occur in logs from before Kafka 0.11 and in logs written with an old
//! `log.message.format.version`. Zwirn reads them in place and never writes them, and producers cannot send them
//! (KIP-724).
//!
//! Each message counts as a batch. A compressed message is a wrapper whose value contains messages, and its offset is
//! that of the last inner message.

use super::header::{COMPRESSION_MASK, LOG_APPEND_TIME, bytes_at};
use super::{BatchHeader, Compression, LOG_OVERHEAD, Record, RecordError, Scratch, TimestampType, compression};
use crate::wire::Reader;
use crate::{LeaderEpoch, Offset};

/// The size of the smallest message of format 0, including its offset and size fields.
pub const MESSAGE_LEN_MIN: usize = LOG_OVERHEAD + OVERHEAD_0;
const OVERHEAD_0: usize = 14;
const OVERHEAD_1: usize = 22;
const CRC_AT: usize = 12;
/// The checksum covers the bytes from here to the end.
const MAGIC_AT: usize = 16;
const ATTRIBUTES_AT: usize = 17;
const TIMESTAMP_AT: usize = 18;
const NO_TIMESTAMP: i64 = -1;

/// Presents a message as a batch header without producer and leader epoch. The record count is 1 even for a wrapper,
/// which does not store a count.
pub(super) fn header(bytes: &[u8], magic: i8) -> Result<BatchHeader, RecordError> {
    let offset = bytes_at(bytes, 0).map(i64::from_be_bytes).ok_or(RecordError::Incomplete)?;
    let size = bytes_at(bytes, 8).map(i32::from_be_bytes).ok_or(RecordError::Incomplete)?;
    let overhead = if magic == 0 { OVERHEAD_0 } else { OVERHEAD_1 };
    if size < overhead as i32 {
        return Err(RecordError::BadSize(size));
    }
    if offset.checked_add(1).is_none() {
        return Err(RecordError::Malformed("offsets out of range"));
    }
    let [attributes] = bytes_at(bytes, ATTRIBUTES_AT).ok_or(RecordError::Incomplete)?;
    let (known, timestamp) = match magic {
        0 => (COMPRESSION_MASK, NO_TIMESTAMP),
        _ => {
            let timestamp = bytes_at(bytes, TIMESTAMP_AT).map(i64::from_be_bytes);
            (COMPRESSION_MASK | LOG_APPEND_TIME, timestamp.ok_or(RecordError::Incomplete)?)
        }
    };
    Ok(BatchHeader {
        magic,
        base_offset: Offset(offset),
        batch_length: size,
        partition_leader_epoch: LeaderEpoch::NONE,
        crc: bytes_at(bytes, CRC_AT).map(u32::from_be_bytes).ok_or(RecordError::Incomplete)?,
        attributes: i16::from(attributes) & known,
        last_offset_delta: 0,
        base_timestamp: timestamp,
        max_timestamp: timestamp,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        records_count: 1,
    })
}

/// Iterates over one plain message or the inner messages of a wrapper.
#[derive(Clone)]
pub(super) struct Messages<'a> {
    rest: &'a [u8],
    /// The inner offsets are relative to this offset.
    base_offset: i64,
    /// The wrapper's timestamp, if its type is LogAppendTime.
    append_time: Option<i64>,
}

impl<'a> Messages<'a> {
    pub fn of<'s>(
        header: &BatchHeader,
        bytes: &'a [u8],
        max: usize,
        scratch: &'s mut Scratch,
    ) -> Result<Messages<'s>, RecordError>
    where
        'a: 's,
    {
        let append_time = (header.timestamp_type() == TimestampType::LogAppendTime).then_some(header.max_timestamp);
        let codec = header.compression()?;
        if codec == Compression::None {
            return Ok(Messages { rest: bytes, base_offset: 0, append_time });
        }
        if codec == Compression::Zstd {
            return Err(RecordError::Malformed("zstd in a message of an old format"));
        }
        let wrapped =
            Message::parse(bytes)?.value.ok_or(RecordError::Malformed("a compressed message without a value"))?;
        let rest = compression::unpack(codec, wrapped, compression::Strictness::Lenient, max, scratch)?;
        let mut last = None;
        let mut at = rest;
        while let Some(message) = next(&mut at)? {
            last = Some(message.offset);
        }
        let last = last.ok_or(RecordError::Malformed("a compressed message without messages"))?;
        // Format 1 numbers inner messages from 0. Some clients left the wrapper's own offset at 0.
        let base_offset = match (header.magic, header.base_offset.0) {
            (0, _) | (_, 0) => 0,
            (_, offset) => offset
                .checked_sub(last)
                .filter(|base| *base >= 0 && last >= 0)
                .ok_or(RecordError::Malformed("a compressed message whose offset is below that of its messages"))?,
        };
        Ok(Messages { rest, base_offset, append_time })
    }

    pub fn next(&mut self) -> Result<Option<Record<'a>>, RecordError> {
        let Some(message) = next(&mut self.rest)? else { return Ok(None) };
        let timestamp = message.timestamp.map_or(NO_TIMESTAMP, |own| self.append_time.unwrap_or(own));
        let offset = Offset(self.base_offset.wrapping_add(message.offset));
        Ok(Some(Record::old((offset, timestamp), &message)))
    }
}

pub(super) struct Message<'a> {
    offset: i64,
    is_compressed: bool,
    /// Format 0 has no timestamp.
    timestamp: Option<i64>,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub bytes: &'a [u8],
}

pub(super) fn stored_crc(message: &[u8]) -> u32 {
    bytes_at(message, CRC_AT).map_or(0, u32::from_be_bytes)
}

/// CRC-32 as in zip files.
pub(super) fn crc_of(message: &[u8]) -> u32 {
    let covered = message.get(MAGIC_AT..).unwrap_or_default();
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, covered) as u32
}

/// Reads the next message. A truncated message ends the sequence, as the protocol specifies for message sets.
fn next<'a>(rest: &mut &'a [u8]) -> Result<Option<Message<'a>>, RecordError> {
    let Some(size) = bytes_at(rest, 8).map(i32::from_be_bytes) else { return Ok(None) };
    let size = usize::try_from(size).ok().filter(|size| *size >= OVERHEAD_0).ok_or(RecordError::BadSize(size))?;
    let Some((message, after)) = rest.split_at_checked(LOG_OVERHEAD + size) else { return Ok(None) };
    *rest = after;
    match Message::parse(message)? {
        nested if nested.is_compressed => Err(RecordError::Malformed("a compressed message within another")),
        message => Ok(Some(message)),
    }
}

impl<'a> Message<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Message<'a>, RecordError> {
        let broken = |_| RecordError::Malformed("a message's fields do not match its length");
        let mut r = Reader::new(bytes);
        let offset = r.i64().map_err(broken)?;
        let _ = r.take(MAGIC_AT - 8).map_err(broken)?;
        let magic = r.i8().map_err(broken)?;
        let is_compressed = i16::from(r.i8().map_err(broken)?) & COMPRESSION_MASK != 0;
        let timestamp = match magic {
            0 => None,
            1 => Some(r.i64().map_err(broken)?),
            other => return Err(RecordError::UnsupportedMagic(other)),
        };
        let mut sized = || match r.i32()? {
            ..0 => Ok(None),
            len => r.take(len as usize).map(Some),
        };
        let key = sized().map_err(broken)?;
        let value = sized().map_err(broken)?;
        Ok(Message { offset, is_compressed, timestamp, key, value, bytes })
    }
}
