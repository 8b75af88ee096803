//! The fingerprints of a range of a log.

use std::collections::BTreeSet;

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, ControlRecordType, Record, RecordError, Scratch};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::placeholder::{is_placeholder, is_thinned};
use crate::unpacking::with_records;

/// A digest ends after this many fingerprints, even within a batch.
pub(super) const FINGERPRINTS_MAX: usize = 32 << 10;
/// A digest ends with the batch in which its records reach this size after decompression.
pub(super) const UNPACKED_BYTES_MAX: usize = 32 << 20;
/// This bit of a batch's hash says that its transaction is aborted.
pub(super) const ABORTED_BIT: u64 = 1 << 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granularity {
    /// Each batch has a fingerprint, and nothing is decompressed.
    Batch,
    /// Each record that a `read_committed` consumer gets has a fingerprint. The cleaner's rewrites do not change it.
    Record,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestQuery {
    pub granularity: Granularity,
    pub from: Offset,
    pub until: Offset,
}

/// Brokers of different releases compare these, so the hashes must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint {
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub hash: u64,
    /// The hash of a record's key.
    pub key: Option<u64>,
    pub is_tombstone: bool,
}

/// Describes a replica from the query's first offset up to `next_offset`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    pub(super) log_start: Offset,
    pub(super) last_stable_offset: Offset,
    pub(super) next_offset: Offset,
    pub(super) bytes: u64,
    pub(super) fingerprints: Vec<Fingerprint>,
    pub(super) was_cleaned: bool,
}

impl Digest {
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The size of the batches that were read.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether a cleaner has rewritten one of the batches, or the broker has a cleaner offset for the log.
    pub fn was_cleaned(&self) -> bool {
        self.was_cleaned
    }

    /// Whether the digest makes progress, and its fingerprints are in order and within its range.
    pub fn answers(&self, query: &DigestQuery) -> bool {
        let is_in_range = |f: &Fingerprint| {
            (query.from..self.next_offset).contains(&f.last_offset) && f.first_offset <= f.last_offset
        };
        (self.next_offset > query.from && self.next_offset <= query.until)
            && self.fingerprints.iter().all(is_in_range)
            && self.fingerprints.is_sorted_by(|a, b| a.last_offset < b.last_offset)
    }
}

/// A batch fails its checksum, is out of order or cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedBatch;

impl From<RecordError> for DamagedBatch {
    fn from(_: RecordError) -> DamagedBatch {
        DamagedBatch
    }
}

/// Builds a digest from consecutive batches.
pub struct DigestBuilder {
    granularity: Granularity,
    until: Offset,
    digest: Digest,
    /// The offset behind the previous batch.
    expected_offset: Offset,
    /// The first offset and producer id of each aborted transaction that has not begun, in descending order.
    later_aborts: Vec<(Offset, i64)>,
    /// The producers whose current transaction is aborted.
    aborting: BTreeSet<i64>,
    unpacked_bytes: usize,
}

impl DigestBuilder {
    pub fn new(query: DigestQuery, log_start: Offset, last_stable_offset: Offset) -> DigestBuilder {
        let next_offset = query.from.max(log_start.min(query.until));
        DigestBuilder {
            granularity: query.granularity,
            until: query.until.min(last_stable_offset),
            digest: Digest {
                log_start,
                last_stable_offset,
                next_offset,
                bytes: 0,
                fingerprints: Vec::new(),
                was_cleaned: false,
            },
            expected_offset: Offset::ZERO,
            later_aborts: Vec::new(),
            aborting: BTreeSet::new(),
            unpacked_bytes: 0,
        }
    }

    /// Takes the first offset and producer id of each aborted transaction that overlaps the range.
    pub fn set_aborted(&mut self, aborted: impl Iterator<Item = (Offset, i64)>) {
        self.later_aborts = aborted.collect();
        self.later_aborts.sort_unstable_by(|a, b| b.cmp(a));
    }

    pub fn next_offset(&self) -> Offset {
        self.digest.next_offset
    }

    /// Whether the digest takes no further batch.
    pub fn is_full(&self) -> bool {
        self.digest.next_offset >= self.until
            || self.digest.fingerprints.len() >= FINGERPRINTS_MAX
            || self.unpacked_bytes >= UNPACKED_BYTES_MAX
    }

    /// After an error the digest ends before the batch.
    pub fn add(&mut self, batch: &Batch<'_>, scratch: &mut Scratch) -> Result<(), DamagedBatch> {
        let header = &batch.header;
        batch.verify_crc()?;
        if header.base_offset < self.expected_offset {
            return Err(DamagedBatch);
        }
        self.expected_offset = header.next_offset();
        self.digest.bytes += batch.bytes.len() as u64;
        // Only a cleaner sets a delete horizon.
        self.digest.was_cleaned |= header.delete_horizon_ms().is_some() || is_thinned(header);
        if self.is_full() || header.last_offset() < self.digest.next_offset {
            return Ok(());
        }
        let is_aborted = self.track_transactions(batch, scratch)?;
        let mut next_offset = header.next_offset();
        match self.granularity {
            _ if is_placeholder(header) => {}
            Granularity::Batch if next_offset <= self.until => {
                self.digest.fingerprints.push(batch_fingerprint(header, is_aborted));
            }
            Granularity::Record if !is_aborted && !header.is_control() => {
                let known = self.digest.fingerprints.len();
                let added = self.add_records(batch, scratch);
                next_offset = added.inspect_err(|_| self.digest.fingerprints.truncate(known))?;
            }
            _ => {}
        }
        self.skip_to(next_offset);
        Ok(())
    }

    /// Notes that the log has no further batch below an offset.
    pub fn skip_to(&mut self, offset: Offset) {
        self.digest.next_offset = self.digest.next_offset.max(offset.min(self.until));
    }

    pub fn finish(self) -> Digest {
        self.digest
    }

    /// Returns whether the batch has records of an aborted transaction.
    fn track_transactions(&mut self, batch: &Batch<'_>, scratch: &mut Scratch) -> Result<bool, DamagedBatch> {
        let header = &batch.header;
        while let Some((_, producer)) = self.later_aborts.pop_if(|(first, _)| *first <= header.last_offset()) {
            self.aborting.insert(producer);
        }
        let is_aborting = header.is_transactional() && self.aborting.contains(&header.producer_id);
        if is_aborting && header.is_control() {
            let key = batch.records(scratch)?.next().transpose()?.and_then(|record| record.key);
            if key.and_then(ControlRecordType::parse) == Some(ControlRecordType::Abort) {
                self.aborting.remove(&header.producer_id);
            }
        }
        Ok(is_aborting && !header.is_control())
    }

    /// Returns the offset at which the next digest continues.
    fn add_records(&mut self, batch: &Batch<'_>, scratch: &mut Scratch) -> Result<Offset, DamagedBatch> {
        let mut next_offset = self.digest.next_offset;
        with_records(batch, scratch, |records| {
            for record in records {
                let record = record?;
                self.unpacked_bytes += record.size();
                if !(next_offset..self.until.min(batch.header.next_offset())).contains(&record.offset) {
                    continue;
                }
                if self.digest.fingerprints.len() >= FINGERPRINTS_MAX {
                    return Ok(next_offset);
                }
                next_offset = record.offset + 1;
                self.digest.fingerprints.push(record_fingerprint(record));
            }
            Ok(batch.header.next_offset())
        })?
    }
}

fn batch_fingerprint(header: &BatchHeader, is_aborted: bool) -> Fingerprint {
    // A cleaner may keep the header of an aborted batch and drop the transaction from the index.
    let aborted_bit = if is_aborted && header.records_count > 0 { ABORTED_BIT } else { 0 };
    let hash = u64::from(header.crc) | aborted_bit | (header.size() as u64) << 33;
    let (first_offset, last_offset) = (header.base_offset, header.last_offset());
    Fingerprint { first_offset, last_offset, hash, key: None, is_tombstone: false }
}

fn record_fingerprint(record: Record<'_>) -> Fingerprint {
    let chain =
        |hash: u64, field: Option<&[u8]>| xxh3_64_with_seed(field.unwrap_or(b""), hash ^ field.is_none() as u64);
    let mut hash = chain(xxh3_64(&record.timestamp.to_be_bytes()), record.value);
    for (name, value) in record.headers {
        hash = chain(chain(hash, Some(name)), value);
    }
    let (key, is_tombstone) = (record.key.map(xxh3_64), record.value.is_none());
    Fingerprint { first_offset: record.offset, last_offset: record.offset, hash, key, is_tombstone }
}
