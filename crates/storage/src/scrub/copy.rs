//! Collects other replicas' batches for a damaged range, and decides whether they fit its place exactly.

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Batches, CRC_AT};

use super::check::{DamagedRange, Defect, has_listed_epoch};
use crate::EpochEntry;

/// A replica that has compacted less has more batches between the same offsets. A copy may exceed its range by this much.
const SURPLUS_BYTES_MAX: u64 = 16 << 20;
const FURTHER_FETCH_BYTES: u64 = 1 << 20;
/// A message of format 0 or 1 has its checksum here.
const OLD_CRC_AT: usize = 12;

/// Invariant: `bytes` holds whole batches with valid checksums and rising offsets, all within the range's offsets.
#[derive(Clone)]
pub struct RangeCopy {
    bytes: Vec<u8>,
    /// The offset after the last batch.
    next_offset: Offset,
    /// No replica serves offsets below this.
    log_start: Offset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyProgress {
    Complete,
    /// The copy has grown, and the next fetch continues it.
    Partial,
    /// The response has no batch at the fetch offset.
    Absent,
    /// The batch at the fetch offset is damaged too.
    Damaged,
}

impl RangeCopy {
    pub fn new(range: &DamagedRange, log_start: Offset) -> RangeCopy {
        RangeCopy { bytes: Vec::new(), next_offset: range.from.offset, log_start }
    }

    pub fn fetch_offset(&self) -> Offset {
        self.next_offset.max(self.log_start)
    }

    /// If the range's size was not enough, its gaps may hold many batches on the source.
    pub fn fetch_bytes(&self, range: &DamagedRange) -> u64 {
        range.bytes().max(if self.bytes.is_empty() { 0 } else { FURTHER_FETCH_BYTES })
    }

    /// Adds the intact batches at the start of a fetch response.
    pub fn extend(&mut self, range: &DamagedRange, records: &[u8]) -> CopyProgress {
        let mut progress = CopyProgress::Absent;
        for batch in Batches::new(records) {
            let is_intact =
                |batch: &Batch<'_>| batch.header.base_offset >= self.next_offset && batch.verify_crc().is_ok();
            let Some(Batch { header, bytes }) = batch.ok().filter(is_intact) else {
                return if progress == CopyProgress::Partial { progress } else { CopyProgress::Damaged };
            };
            let is_too_large = (self.bytes.len() + bytes.len()) as u64 > range.bytes() + SURPLUS_BYTES_MAX;
            if header.next_offset() > range.to.offset || is_too_large {
                return CopyProgress::Complete;
            }
            self.bytes.extend_from_slice(bytes);
            (self.next_offset, progress) = (header.next_offset(), CopyProgress::Partial);
            if self.next_offset == range.to.offset {
                return CopyProgress::Complete;
            }
        }
        progress
    }

    /// The batches that belong in the place of `old`, the damaged bytes, or `None` unless they fill it exactly.
    ///
    /// Batches that no cleaner has touched are the same on every replica, so their offsets and their size identify them.
    /// Any other batch must share its checksum or its content with the damaged one at its position.
    pub(crate) fn fit(&self, range: &DamagedRange, old: &[u8]) -> Option<Vec<Batch<'_>>> {
        let batches: Vec<Batch<'_>> = Batches::new(&self.bytes).flatten().collect();
        let records: i64 = batches.iter().map(|batch| i64::from(batch.header.records_count)).sum();
        if records == range.to.offset - range.from.offset && self.bytes.len() as u64 == range.bytes() {
            return Some(batches);
        }
        let (mut at, mut fitting) = (0, Vec::new());
        for batch in batches {
            if old.get(at..at + batch.bytes.len()).is_some_and(|old| is_same_batch(&batch, old, range.defect)) {
                at += batch.bytes.len();
                fitting.push(batch);
            }
        }
        (at as u64 == range.bytes()).then_some(fitting)
    }

    /// The headers of the batches, unless the copy has more of them than the range.
    pub(crate) fn headers_if_exact(&self, range: &DamagedRange) -> impl Iterator<Item = BatchHeader> {
        let bytes = if self.bytes.len() as u64 == range.bytes() { &self.bytes[..] } else { &[] };
        Batches::new(bytes).flatten().map(|batch| batch.header)
    }

    /// A replica that missed an unclean election can have other records at the same offsets, but not of the same epochs.
    pub(crate) fn has_epochs(batches: &[Batch<'_>], epochs: &[EpochEntry]) -> bool {
        batches.iter().all(|batch| has_listed_epoch(&batch.header, epochs))
    }
}

/// `old` has the batch's length.
fn is_same_batch(batch: &Batch<'_>, old: &[u8], defect: Defect) -> bool {
    let crc_at = if batch.header.is_old() { OLD_CRC_AT } else { CRC_AT };
    let [has_offset, has_crc, has_content] =
        [0..8, crc_at..crc_at + 4, crc_at + 4..old.len()].map(|part| batch.bytes[part.clone()] == old[part]);
    (has_offset && (has_crc || has_content)) || (defect == Defect::Offset && has_crc && has_content)
}
