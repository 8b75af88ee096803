//! Writes the topic, and keeps the ledger in step with what users ask for.

use std::path::Path;

use protocol::records::{BatchBuilder, BatchSpec};
use storage::mem::MemDisk;

use super::ledger::{Ledger, Record, RecordId, in_file};
use super::rig::{Rig, TOPIC};

/// The files of this topic stand in for "another partition's".
pub const OTHER_TOPIC: &str = "other";
/// The other topic is written first. Each of its batches has these keys.
const OTHER_KEYS: [u32; 3] = [0, 1, 2];
const OTHER_BATCHES: u32 = 10;
const HOUR_MS: i64 = 3_600_000;
/// The first batches of a topic are older than its retention. They end in the middle of its second segment.
const EXPIRED_BATCHES: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Plain,
    Compacted,
    /// Committed and aborted transactions in a compacted topic.
    Transactional,
}

#[derive(Clone)]
pub struct Workload {
    pub content: Content,
    pub ledger: Ledger,
    configs: Vec<(&'static str, &'static str)>,
    /// Batches written to the present topic.
    batches: u32,
    next_id: RecordId,
}

impl Workload {
    pub fn new(content: Content, more: &[(&'static str, &'static str)]) -> Workload {
        let policy = if content == Content::Plain { "delete" } else { "compact" };
        let mut configs = vec![("internal.segment.bytes", "1000"), ("cleanup.policy", policy)];
        configs.extend([("retention.ms", "-1"), ("min.cleanable.dirty.ratio", "1")]);
        configs.extend(more);
        Workload { content, ledger: Ledger::default(), configs, batches: 0, next_id: 0 }
    }

    /// Creates the topic, after deleting it if it exists.
    pub fn create(&mut self, rig: &mut Rig, replicas: &[i32]) {
        rig.delete_topic();
        (self.ledger, self.batches) = (Ledger::default(), 0);
        rig.create(TOPIC, replicas, &self.configs);
    }

    /// The other topic has other batch sizes, times and outcomes of transactions.
    pub fn write_other(&mut self, rig: &mut Rig, replicas: &[i32]) {
        rig.create(OTHER_TOPIC, replicas, &self.configs);
        for number in 0..OTHER_BATCHES {
            let batch = self.batch(number, &OTHER_KEYS, rig.cluster.now.wall_ms - 5 * HOUR_MS);
            rig.produce(OTHER_TOPIC, batch);
            if self.content == Content::Transactional {
                rig.end_transaction(OTHER_TOPIC, i64::from(number), false);
            }
        }
    }

    /// Forgets the other topic's keys if a file has its records.
    pub fn forget_foreign_keys(&mut self, disk: &MemDisk, path: &Path) {
        if in_file(disk, path).iter().any(|(id, _)| *id < OTHER_BATCHES * OTHER_KEYS.len() as u32) {
            self.ledger.records.retain(|_, record| !OTHER_KEYS.contains(&record.key));
        }
    }

    fn batch(&mut self, number: u32, keys: &[u32], timestamp: i64) -> Vec<u8> {
        let transactional = self.content == Content::Transactional;
        let spec = BatchSpec {
            producer_id: number.into(),
            producer_epoch: 0,
            base_sequence: 0,
            transactional,
            ..Default::default()
        };
        // The cleaner keeps the last batch of each producer, so only batches without one leave gaps.
        let mut builder =
            BatchBuilder::new(if self.content == Content::Compacted { BatchSpec::default() } else { spec });
        for key in keys {
            let value = [&self.next_id.to_be_bytes()[..], &[b'x'; 60]].concat();
            builder.append(timestamp, Some(&key.to_be_bytes()), Some(&value), &[]);
            self.next_id += 1;
        }
        builder.build()
    }

    /// Writes batches of two records, and returns whether all were acknowledged.
    pub fn write(&mut self, rig: &mut Rig, batches: u32) -> bool {
        (0..batches).all(|_| self.write_batch(rig).is_some())
    }

    fn write_batch(&mut self, rig: &mut Rig) -> Option<()> {
        let (number, first_id) = (self.batches, self.next_id);
        self.batches += 1;
        let is_aborted = self.content == Content::Transactional && number % 3 == 2;
        let keys = match number {
            // An aborted transaction overwrites the keys of the committed one before it.
            _ if is_aborted => [2 * number, 2 * number + 1],
            // Compaction removes these batches, which leaves gaps inside and between segments.
            _ if number % 4 == 3 || number % 8 == 1 => [0, 1],
            _ => [2 * number + 2, 2 * number + 3],
        };
        let is_expired = self.content == Content::Plain && number < EXPIRED_BATCHES;
        rig.run(1);
        let batch = self.batch(number, &keys, rig.cluster.now.wall_ms - if is_expired { 2 * HOUR_MS } else { 0 });
        // A write that is not acknowledged may still be stored.
        if self.content != Content::Plain && !is_aborted {
            self.ledger.records.retain(|_, record| !keys.contains(&record.key));
        }
        let base_offset = rig.produce(TOPIC, batch)?;
        if self.content == Content::Transactional {
            rig.end_transaction(TOPIC, number.into(), !is_aborted)?;
        }
        if !is_aborted && !is_expired {
            let record = |(i, key): (u32, u32)| (first_id + i, Record { offset: base_offset + i64::from(i), key });
            self.ledger.records.extend((0..).zip(keys).map(record));
        }
        Some(())
    }

    pub fn delete_records(&mut self, rig: &mut Rig, below: i64) {
        if self.content == Content::Plain {
            self.ledger.records.retain(|_, record| record.offset >= below);
            rig.delete_records(below);
        }
    }

    /// Lets retention or compaction run, whichever the topic has.
    pub fn clean(&self, rig: &mut Rig) {
        let (name, on, off) = match self.content {
            Content::Plain => ("retention.ms", HOUR_MS.to_string(), "-1"),
            _ => ("min.cleanable.dirty.ratio", "0".to_owned(), "1"),
        };
        rig.set(name, &on);
        rig.run(2_100);
        rig.set(name, off);
    }
}
