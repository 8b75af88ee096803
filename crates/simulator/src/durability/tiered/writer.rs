//! Idempotent and transactional producers, and the check of what consumers get from their records.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::records::{BatchBuilder, BatchSpec};

use crate::durability::pairs::clients;
use crate::durability::rig::{Rig, STEP_MS, TOPIC};

/// The producers below this id are transactional.
const TRANSACTIONAL: i64 = 2;
/// An idempotent producer stops after about this many offsets, so that only snapshots know of it.
const PRODUCER_OFFSETS: i64 = 20;

enum Write {
    Batch { producer: i64, values: Vec<Vec<u8>>, bytes: Vec<u8> },
    Marker { producer: i64, commits: bool },
}

#[derive(Default)]
pub struct Writer {
    has_transactions: bool,
    /// This write is repeated until it is acknowledged.
    pending: Option<Write>,
    sequences: BTreeMap<i64, i32>,
    /// The values that a `read_committed` consumer must get, by offset.
    committed: BTreeMap<i64, Vec<u8>>,
    open: BTreeMap<i64, Vec<(i64, Vec<u8>)>>,
    /// Each idempotent producer's last batch, and its offset.
    last_batches: BTreeMap<i64, (Vec<u8>, i64)>,
    offsets: Range<i64>,
}

impl Writer {
    pub fn new(has_transactions: bool) -> Writer {
        Writer { has_transactions, ..Writer::default() }
    }

    /// The acknowledged offsets that nobody has asked to delete.
    pub fn offsets(&self) -> Range<i64> {
        self.offsets.clone()
    }

    /// A replica without its snapshots forgets the producers that have no local batch.
    pub fn excuse_retries(&mut self) {
        self.last_batches.clear();
    }

    pub fn give_up_below(&mut self, offset: i64) {
        self.offsets.start = self.offsets.start.max(offset.min(self.offsets.end));
    }

    pub fn delete_records(&mut self, rig: &mut Rig, offset: i64) {
        // The damage that may follow a failed deletion could take a part of a transaction.
        if let Some(leader) = rig.leader(TOPIC) {
            rig.delete_records(offset.min(self.offsets.end));
            let start = clients::log_start(rig, rig.leader(TOPIC).unwrap_or(leader), TOPIC);
            self.offsets.start = self.offsets.start.max(start.unwrap_or(offset.min(self.offsets.end)));
        }
    }

    pub fn write(&mut self, rig: &mut Rig, rng: &mut fastrand::Rng) {
        if self.pending.is_none() {
            self.pending = Some(match rng.i64(0..2 * TRANSACTIONAL) {
                producer if self.open.contains_key(&producer) && rng.bool() => {
                    Write::Marker { producer, commits: rng.bool() }
                }
                producer if producer < TRANSACTIONAL && self.has_transactions => self.batch(rig, producer, rng),
                _ => self.batch(rig, TRANSACTIONAL + self.offsets.end / PRODUCER_OFFSETS, rng),
            });
        }
        self.send(rig);
    }

    fn batch(&mut self, rig: &Rig, producer: i64, rng: &mut fastrand::Rng) -> Write {
        let (count, sequence) = (rng.i32(1..4), self.sequences.entry(producer).or_default());
        let base_sequence = std::mem::replace(sequence, *sequence + count);
        let mut builder = BatchBuilder::new(BatchSpec {
            producer_id: producer,
            producer_epoch: 0,
            base_sequence,
            transactional: producer < TRANSACTIONAL,
            ..Default::default()
        });
        let values: Vec<_> =
            (base_sequence..*sequence).map(|number| format!("{producer}/{number}").into_bytes()).collect();
        values.iter().for_each(|value| builder.append(rig.cluster.now.wall_ms, None, Some(value), &[]));
        Write::Batch { producer, values, bytes: builder.build() }
    }

    fn send(&mut self, rig: &mut Rig) -> Option<()> {
        match self.pending.as_ref()? {
            Write::Batch { producer, values, bytes } => {
                let base = rig.produce(TOPIC, bytes.clone())?;
                let records = (base..).zip(values.iter().cloned());
                self.offsets.end = base + values.len() as i64;
                if *producer < TRANSACTIONAL {
                    self.open.entry(*producer).or_default().extend(records);
                } else {
                    self.committed.extend(records);
                    self.last_batches.insert(*producer, (bytes.clone(), base));
                }
            }
            Write::Marker { producer, commits } => {
                rig.end_transaction(TOPIC, *producer, *commits)?;
                self.offsets.end += 1;
                self.committed.extend(self.open.remove(producer).into_iter().flatten().filter(|_| *commits));
            }
        }
        self.pending.take().map(drop)
    }

    /// Ends all transactions.
    pub fn finish(&mut self, rig: &mut Rig, rng: &mut fastrand::Rng, patience_ms: i64) -> Result<(), String> {
        for _ in 0..patience_ms / STEP_MS {
            let marker = self.open.keys().next().map(|id| Write::Marker { producer: *id, commits: rng.bool() });
            self.pending = self.pending.take().or(marker);
            if self.pending.is_none() {
                return Ok(());
            }
            self.send(rig);
            rig.run(STEP_MS);
        }
        Err("the partition accepts no write".to_owned())
    }

    /// Reads the whole log, and repeats the producers' last batches.
    pub fn check(&self, rig: &mut Rig, leader: i32) -> Result<(), String> {
        let records = super::consume(rig, leader, self.offsets())?;
        let read: BTreeMap<_, _> = records.into_iter().filter_map(|of| Some((of.offset, of.value?))).collect();
        if let Some(offset) = self.offsets().find(|offset| read.get(offset) != self.committed.get(offset)) {
            let (got, expected) = (read.get(&offset), self.committed.get(&offset));
            return Err(format!("a consumer gets {got:?} instead of {expected:?} at offset {offset}"));
        }
        for (bytes, offset) in self.last_batches.values().filter(|(_, offset)| *offset >= self.offsets.start) {
            let again = rig.produce(TOPIC, bytes.clone());
            if again != Some(*offset) {
                return Err(format!("a retry of the batch at offset {offset} gets {again:?}"));
            }
        }
        Ok(())
    }
}
