//! Gives a prepared batch the producer id, epoch and sequence number of an idempotent producer.

use protocol::records::{CRC_AT, crc32c};

/// The checksum covers a batch from its attributes on.
const ATTRIBUTES_AT: usize = 21;
/// The epoch and the base sequence follow the producer id.
const PRODUCER_ID_AT: usize = 43;

pub struct Producer {
    id: i64,
    epoch: i16,
    /// The next sequence number for each of the connection's partitions.
    sequences: Vec<i32>,
}

impl Producer {
    /// Brokers accept any id from a producer without transactions. This one is unique on the machine.
    pub fn new(number: usize, partitions: usize) -> Producer {
        Producer { id: i64::from(std::process::id()) << 32 | number as i64, epoch: 0, sequences: vec![0; partitions] }
    }

    pub fn epoch(&self) -> i16 {
        self.epoch
    }

    /// Starts all sequences again if a batch of the current epoch was refused, as Java's producer does.
    pub fn on_refused(&mut self, epoch: i16) {
        if epoch == self.epoch {
            self.epoch += 1;
            self.sequences.fill(0);
        }
    }

    pub fn stamp(&mut self, batch: &mut [u8], partition: usize, records: i32) {
        let sequence = &mut self.sequences[partition];
        let fields = [&self.id.to_be_bytes()[..], &self.epoch.to_be_bytes(), &sequence.to_be_bytes()].concat();
        batch[PRODUCER_ID_AT..][..fields.len()].copy_from_slice(&fields);
        *sequence = sequence.wrapping_add(records) & i32::MAX;
        let crc = crc32c(&batch[ATTRIBUTES_AT..]);
        batch[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
    }
}
