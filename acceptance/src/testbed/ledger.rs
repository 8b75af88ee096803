//! The ledger keeps every batch that was sent to a partition, and judges acknowledgements, fetch responses and segment
//! files by it. It shares no code with the product.
//!
//! A partition has one idempotent producer, which retries each batch until it is acknowledged. A record's offset must
//! therefore equal its sequence number, and any loss, duplicate or reordering breaks that equality.

use std::fs;
use std::path::Path;
use std::time::Instant;

use super::unix_time;
use crate::batch::{Batch, crc32c, record};
use crate::cluster::files_under;
use crate::env::expect;
use crate::takeover::Random;

/// The broker sets the base offset and the leader epoch, which lie before this position.
const MAGIC_AT: usize = 16;
const HEADER_BYTES: usize = 61;

struct Entry {
    sequence: i64,
    bytes: Vec<u8>,
    created: Instant,
}

#[derive(Clone, Copy)]
pub struct Acknowledgement {
    pub batch_created: Instant,
    pub received: Instant,
}

pub struct Ledger {
    producer_id: i64,
    random: Random,
    entries: Vec<Entry>,
    /// The number of records that were sent.
    pub sent: i64,
    /// One for each of the first entries.
    pub acknowledgements: Vec<Acknowledgement>,
    /// The records below this offset were acknowledged or served to the consumer.
    pub committed: i64,
    /// The number of fetch responses with a batch that a consumer rejects.
    pub corrupt_responses: usize,
    /// The first violation.
    pub violation: Option<String>,
    /// The reason why the producer last had to retry.
    pub last_error: String,
}

impl Ledger {
    pub fn new(producer_id: i64) -> Ledger {
        Ledger {
            producer_id,
            random: Random(producer_id as u64),
            entries: Vec::new(),
            sent: 0,
            acknowledgements: Vec::new(),
            committed: 0,
            corrupt_responses: 0,
            violation: None,
            last_error: String::new(),
        }
    }

    /// Adds up to three batches, which the producer sends without waiting in between. The first batch goes alone, because
    /// a broker accepts any sequence number from a producer that it does not know.
    pub fn add_batches(&mut self) {
        for _ in 0..if self.entries.is_empty() { 1 } else { 1 + self.random.below(3) } {
            let (count, now_ms) = (1 + self.random.below(4) as i32, unix_time().as_millis() as i64);
            let mut records = Vec::new();
            for delta in 0..count {
                let value = format!("{}/{};", self.producer_id, self.sent + i64::from(delta));
                records.extend(record(delta, 0, None, Some(value.repeat(1 + self.random.below(12)).as_bytes())));
            }
            let batch = Batch {
                last_offset_delta: count - 1,
                base_timestamp: now_ms,
                max_timestamp: now_ms,
                producer_id: self.producer_id,
                producer_epoch: 0,
                base_sequence: self.sent as i32,
                count,
                records,
                ..Batch::good()
            };
            self.entries.push(Entry { sequence: self.sent, bytes: batch.bytes(), created: Instant::now() });
            self.sent += i64::from(count);
        }
    }

    pub fn unacknowledged(&self) -> Vec<Vec<u8>> {
        self.entries[self.acknowledgements.len()..].iter().map(|entry| entry.bytes.clone()).collect()
    }

    /// The number of acknowledged records.
    pub fn acknowledged(&self) -> i64 {
        self.entries.get(self.acknowledgements.len()).map_or(self.sent, |entry| entry.sequence)
    }

    /// Records the acknowledgement of the oldest batch that has none.
    pub fn acknowledge(&mut self, base_offset: i64) {
        let entry = &self.entries[self.acknowledgements.len()];
        if let Err(violation) = check_offset(entry.sequence, base_offset) {
            self.violation.get_or_insert(format!("in an acknowledgement, {violation}"));
        }
        self.acknowledgements.push(Acknowledgement { batch_created: entry.created, received: Instant::now() });
        self.committed = self.committed.max(self.acknowledged());
    }

    /// Checks the records of a response to a fetch at `offset`, and returns the next offset to fetch. Like a consumer, it
    /// stops at an incomplete batch and rejects one with a wrong checksum.
    pub fn check_response(&mut self, mut offset: i64, records: &[u8]) -> i64 {
        let first = self.entries.partition_point(|entry| entry.sequence <= offset).saturating_sub(1);
        for (index, batch) in (first..).zip(batches(records)) {
            match self.check_batch(index, batch) {
                Ok(()) => offset = self.entries.get(index + 1).map_or(self.sent, |next| next.sequence),
                Err(_) if !is_intact(batch) => {
                    self.corrupt_responses += 1;
                    break;
                }
                Err(violation) => {
                    self.violation.get_or_insert(format!("in a fetch response, {violation}"));
                    break;
                }
            }
            self.committed = self.committed.max(offset);
        }
        offset
    }

    /// Checks that a replica's segments hold the records below `end`. Returns the leader epoch of each batch.
    pub fn check_replica(&self, dir: &Path, end: i64) -> Result<Vec<i32>, String> {
        let (wanted, mut epochs) = (self.entries.partition_point(|entry| entry.sequence < end), Vec::new());
        for segment in files_under(dir, ".log") {
            let failed = |error: String| format!("{}: {error}", segment.display());
            let bytes = fs::read(&segment).map_err(|e| failed(e.to_string()))?;
            for batch in batches(&bytes).take(wanted - epochs.len()) {
                self.check_batch(epochs.len(), batch).map_err(failed)?;
                epochs.push(i32::from_be_bytes(field(batch, 12)));
            }
        }
        let missing = || self.entries[epochs.len()].sequence;
        expect(epochs.len() == wanted, || format!("{} lacks offsets {} to {}", dir.display(), missing(), end - 1))?;
        Ok(epochs)
    }

    fn check_batch(&self, index: usize, batch: &[u8]) -> Result<(), String> {
        let offset = i64::from_be_bytes(field(batch, 0));
        let expected = self.entries.get(index).ok_or_else(|| format!("offset {offset} was never written"))?;
        if offset == expected.sequence && batch[MAGIC_AT..] == expected.bytes[MAGIC_AT..] {
            return Ok(());
        }
        expect(is_intact(batch), || format!("the batch at offset {} is corrupt", expected.sequence))?;
        expect(offset == expected.sequence, || format!("offset {offset} stands where {} belongs", expected.sequence))?;
        check_offset(i64::from(i32::from_be_bytes(field(batch, 53))), offset)?;
        Err(format!("the batch at offset {offset} is not the one that was sent"))
    }
}

fn check_offset(sequence: i64, offset: i64) -> Result<(), String> {
    let cause = if offset < sequence { "lost or reordered" } else { "duplicated or foreign" };
    expect(offset == sequence, || format!("record {sequence} has offset {offset}: records are {cause}"))
}

/// Splits a segment or a response into batches by their length fields, up to the first that does not fit.
pub fn batches(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = 12 + u32::from_be_bytes(field(bytes.get(..HEADER_BYTES)?, 8)) as usize;
        bytes.split_off(..length).filter(|batch| batch.len() >= HEADER_BYTES)
    })
}

fn is_intact(batch: &[u8]) -> bool {
    batch[MAGIC_AT] == 2 && crc32c(&batch[21..]).to_be_bytes() == field(batch, 17)
}

fn field<const N: usize>(batch: &[u8], at: usize) -> [u8; N] {
    *batch[at..].first_chunk().expect("the field is in the header")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves the ledger's batches in this order, with consecutive offsets.
    fn serve(order: &[usize], change: impl FnOnce(&mut [u8])) -> Ledger {
        let mut ledger = Ledger::new(7);
        (0..4).for_each(|_| ledger.add_batches());
        let (mut records, mut offset) = (Vec::new(), 0i64);
        for &index in order {
            let bytes = &ledger.entries[index].bytes;
            records.extend([&offset.to_be_bytes(), &bytes[8..]].concat());
            offset += i64::from(i32::from_be_bytes(field(bytes, 57)));
        }
        change(&mut records);
        ledger.check_response(0, &records);
        ledger
    }

    #[test]
    fn only_the_batches_that_were_sent_pass_in_their_order() {
        let intact = serve(&[0, 1, 2], |_| {});
        assert_eq!((intact.violation, intact.committed), (None, intact.entries[3].sequence));
        for (order, cause) in [([0, 2, 3], "lost"), ([0, 2, 1], "reordered"), ([0, 1, 1], "duplicated")] {
            assert!(serve(&order, |_| {}).violation.is_some_and(|violation| violation.contains(cause)), "{cause}");
        }
        assert!(serve(&[0], |batch| batch[7] ^= 4).violation.is_some(), "the checksum does not cover the offset");
        let corrupt = serve(&[0], |batch| batch[HEADER_BYTES + 8] ^= 1);
        assert_eq!((corrupt.corrupt_responses, corrupt.committed), (1, 0));
    }
}
