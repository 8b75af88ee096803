//! The batches that stand in for offsets which every replica has lost (docs/repair.md).
//!
//! A placeholder is an empty batch, or the marker of a transaction that ended among those offsets. Both are ordinary batches
//! to clients and to Apache Kafka, so followers, cleaners and later starts all draw the same conclusions from them.

use std::ops::Range;

use protocol::records::{
    BatchBuilder, BatchHeader, BatchSpec, ControlRecordType, control_key, retain_empty, set_base_offset,
    set_partition_leader_epoch,
};
use protocol::{LeaderEpoch, Offset};

/// Markers and batches without a producer have no sequence, so this field is free. Cleaners preserve it.
const BASE_SEQUENCE: i32 = -2;
/// An empty batch covers at most this many offsets, which a segment's index can address.
pub(crate) const OFFSETS_MAX: i64 = 1 << 30;

pub fn is_placeholder(header: &BatchHeader) -> bool {
    header.base_sequence == BASE_SEQUENCE && (header.records_count == 0 || header.is_control())
}

/// Whether a cleaner has removed records of the batch.
pub fn is_thinned(header: &BatchHeader) -> bool {
    !header.is_old() && header.records_count <= header.last_offset_delta && !is_placeholder(header)
}

pub(crate) fn empty_batch(offsets: Range<Offset>, leader_epoch: LeaderEpoch) -> Vec<u8> {
    batch_without_records(offsets, leader_epoch, BASE_SEQUENCE)
}

/// A batch as a cleaner leaves it. It is no placeholder, so it reports no loss.
pub(crate) fn emptied_batch(offset: Offset, leader_epoch: LeaderEpoch) -> Vec<u8> {
    batch_without_records(offset..offset + 1, leader_epoch, -1)
}

/// The batch has no timestamp, because a lookup by time in Apache Kafka fails in a segment whose newest batch is empty.
fn batch_without_records(offsets: Range<Offset>, leader_epoch: LeaderEpoch, base_sequence: i32) -> Vec<u8> {
    let header = BatchHeader {
        magic: 2,
        base_offset: offsets.start,
        batch_length: 0,
        partition_leader_epoch: leader_epoch,
        crc: 0,
        attributes: 0,
        last_offset_delta: (offsets.end - offsets.start - 1) as i32,
        base_timestamp: -1,
        max_timestamp: -1,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence,
        records_count: 0,
    };
    let mut bytes = Vec::new();
    retain_empty(&header, &mut bytes).expect("the batch is not compressed");
    bytes
}

/// The fields of a marker that come from its transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MarkerSpec {
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub coordinator_epoch: i32,
    pub timestamp: i64,
}

impl MarkerSpec {
    pub fn build(&self, kind: ControlRecordType, offset: Offset, leader_epoch: LeaderEpoch) -> Vec<u8> {
        let mut bytes = self.encode(kind, BASE_SEQUENCE);
        set_base_offset(&mut bytes, offset);
        set_partition_leader_epoch(&mut bytes, leader_epoch);
        bytes
    }

    pub fn encode(&self, kind: ControlRecordType, base_sequence: i32) -> Vec<u8> {
        let mut builder = BatchBuilder::new(BatchSpec {
            producer_id: self.producer_id,
            producer_epoch: self.producer_epoch,
            base_sequence,
            transactional: true,
            control: true,
            ..BatchSpec::default()
        });
        let [a, b, c, d] = self.coordinator_epoch.max(0).to_be_bytes();
        builder.append(self.timestamp, Some(&control_key(kind)), Some(&[0, 0, a, b, c, d]), &[]);
        builder.build()
    }
}
