//! Builds a batch from records, for Zwirn's own producers, control batches and the metadata log.

use super::header::{ATTRIBUTES_AT, MAGIC, attributes};
use super::{BatchHeader, CRC_AT, Compression, HEADER_LEN, LOG_OVERHEAD, TimestampType, crc32c, encoder};
use crate::wire::Writer;
use crate::{LeaderEpoch, Offset};

/// The header fields that do not derive from the records.
#[derive(Clone, Copy, Debug)]
pub struct BatchSpec {
    pub base_offset: Offset,
    pub partition_leader_epoch: LeaderEpoch,
    pub compression: Compression,
    /// The compression level. `None` selects the codec's default.
    pub level: Option<i32>,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub base_sequence: i32,
    pub transactional: bool,
    pub control: bool,
}

impl Default for BatchSpec {
    fn default() -> Self {
        Self {
            base_offset: Offset::ZERO,
            partition_leader_epoch: LeaderEpoch::NONE,
            compression: Compression::None,
            level: None,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            transactional: false,
            control: false,
        }
    }
}

#[derive(Debug)]
pub struct BatchBuilder {
    spec: BatchSpec,
    base_timestamp: i64,
    max_timestamp: i64,
    count: i32,
    /// Room for the header, and then the uncompressed records.
    batch: Writer,
}

impl BatchBuilder {
    pub fn new(spec: BatchSpec) -> Self {
        Self { spec, base_timestamp: -1, max_timestamp: -1, count: 0, batch: Writer::reuse(vec![0; HEADER_LEN]) }
    }

    pub fn count(&self) -> i32 {
        self.count
    }

    /// Size so far, before compression.
    pub fn size(&self) -> usize {
        self.batch.len()
    }

    pub fn append(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) {
        let of_headers = headers.iter().map(|(key, value)| sized_len(Some(key)) + sized_len(*value));
        let len = sized_len(key) + sized_len(value) + varint_len(headers.len() as i64) + of_headers.sum::<usize>();
        self.begin_record(timestamp, len);
        sized(&mut self.batch, key);
        sized(&mut self.batch, value);
        self.batch.varint(headers.len() as i32);
        for (key, value) in headers {
            sized(&mut self.batch, Some(key));
            sized(&mut self.batch, *value);
        }
    }

    fn begin_record(&mut self, timestamp: i64, tail_len: usize) {
        if self.count == 0 {
            self.base_timestamp = timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);
        // Producers may send any timestamp, so the delta wraps. Readers wrap in the same way.
        let delta = timestamp.wrapping_sub(self.base_timestamp);
        write_record_start(&mut self.batch, delta, self.count, tail_len);
        self.count += 1;
    }

    /// Returns the encoded batch. It must contain at least one record.
    pub fn build(self) -> Vec<u8> {
        let spec = self.spec;
        let (header, mut out) = self.into_plain();
        if spec.compression != Compression::None {
            let plain = std::mem::replace(&mut out, vec![0; HEADER_LEN]);
            encoder::compress(spec.compression, spec.level, &plain[HEADER_LEN..], &mut out).expect("writing to memory");
        }
        seal(header, out)
    }

    /// Returns a header without length and checksum, and the uncompressed records behind room for it.
    pub(super) fn into_plain(self) -> (BatchHeader, Vec<u8>) {
        assert!(self.count > 0, "a batch holds at least one record");
        let spec = self.spec;
        let header = BatchHeader {
            magic: MAGIC,
            base_offset: spec.base_offset,
            batch_length: 0,
            partition_leader_epoch: spec.partition_leader_epoch,
            crc: 0,
            attributes: attributes(spec.compression, TimestampType::CreateTime, spec.transactional, spec.control),
            last_offset_delta: self.count - 1,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: spec.producer_id,
            producer_epoch: spec.producer_epoch,
            base_sequence: spec.base_sequence,
            records_count: self.count,
        };
        (header, self.batch.finish_inline().expect("plain bytes fit"))
    }
}

/// Writes the fields of a record that precede its key. `tail_len` is the length of the rest.
pub(super) fn write_record_start(out: &mut Writer, timestamp_delta: i64, offset_delta: i32, tail_len: usize) {
    out.varint((1 + varint_len(timestamp_delta) + varint_len(offset_delta.into()) + tail_len) as i32);
    out.i8(0);
    out.varlong(timestamp_delta);
    out.varint(offset_delta);
}

/// Writes the header, with the length and the checksum, into the room at the start of `out`.
pub(super) fn seal(mut header: BatchHeader, mut out: Vec<u8>) -> Vec<u8> {
    header.batch_length = (out.len() - LOG_OVERHEAD) as i32;
    let mut start = Vec::with_capacity(HEADER_LEN);
    header.write(&mut start);
    out[..HEADER_LEN].copy_from_slice(&start);
    let crc = crc32c(&out[ATTRIBUTES_AT..]);
    out[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
    out
}

/// The length of a zigzag varint or varlong.
fn varint_len(value: i64) -> usize {
    (((value << 1) ^ (value >> 63)) as u64 | 1).ilog2() as usize / 7 + 1
}

fn sized_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| varint_len(bytes.len() as i64) + bytes.len())
}

pub(super) fn sized(w: &mut Writer, bytes: Option<&[u8]>) {
    match bytes {
        None => w.varint(-1),
        Some(bytes) => {
            w.varint(bytes.len() as i32);
            w.raw(bytes);
        }
    }
}
