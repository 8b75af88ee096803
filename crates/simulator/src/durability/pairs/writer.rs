//! Writes the log under test, and records each acknowledgement in the [`Model`].

use std::collections::BTreeMap;

use coordinator::OFFSETS_TOPIC;
use protocol::records::{Batch, BatchBuilder, BatchSpec, RecordError};

use super::clients::{self, Isolation, Record};
use super::judge::{PATIENCE_MS, retry};
use super::model::{GroupOffset, LastBatch, Model};
use crate::durability::damage::Files;
use crate::durability::rig::{Rig, TOPIC};

const HOUR_MS: i64 = 3_600_000;
/// A segment holds about seven batches.
const SEGMENT_BYTES: &str = "1500";
const DELETE_RETENTION_MS: i64 = 5_000;
/// The steps of the first half of the log, which is compacted or partly deleted before the second half is written.
pub const FIRST_HALF: i64 = 22;
pub const STEPS: i64 = 54;
/// The records of the steps before this one are older than the retention that [`Writer::let_time_pass`] sets.
const EXPIRED_STEPS: i64 = 26;
/// The steps from this one on delete keys.
const FIRST_DELETION: i64 = 44;
/// This producer's transaction spans most of the second half, and is aborted.
const SLOW_PRODUCER: i64 = 900;
const FILLING_PRODUCER: i64 = 901;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Plain,
    /// A compacted topic with tombstones.
    Compacted,
    Transactional,
    CompactedTransactional,
    /// A partition of `__consumer_offsets` with commits and deleted groups.
    Offsets,
    /// Messages of format 1, as Apache Kafka wrote them before 0.11.
    OldMessages,
}

impl Content {
    pub const ALL: [Content; 6] = [
        Content::Plain,
        Content::Compacted,
        Content::Transactional,
        Content::CompactedTransactional,
        Content::Offsets,
        Content::OldMessages,
    ];

    pub fn is_compacted(self) -> bool {
        matches!(self, Content::Compacted | Content::CompactedTransactional | Content::Offsets)
    }

    pub fn is_transactional(self) -> bool {
        matches!(self, Content::Transactional | Content::CompactedTransactional)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transaction {
    None,
    Commits,
    Aborts,
}

#[derive(Clone)]
pub struct Writer {
    pub content: Content,
    pub model: Model,
    /// The next sequence of each producer.
    sequences: BTreeMap<i64, i32>,
    /// The end of the records with old timestamps.
    old_below: i64,
}

impl Writer {
    pub fn create(rig: &mut Rig, content: Content, replicas: &[i32]) -> Writer {
        let topic = if content == Content::Offsets { OFFSETS_TOPIC } else { TOPIC };
        if content == Content::Offsets {
            // Groups can commit offsets only for a topic that exists.
            rig.create(TOPIC, replicas, &[]);
        }
        let delete_retention_ms = DELETE_RETENTION_MS.to_string();
        let configs = [
            ("cleanup.policy", if content.is_compacted() { "compact" } else { "delete" }),
            ("internal.segment.bytes", SEGMENT_BYTES),
            ("min.insync.replicas", if replicas.len() > 1 { "2" } else { "1" }),
            ("retention.ms", "-1"),
            ("min.cleanable.dirty.ratio", "1"),
            ("delete.retention.ms", &delete_retention_ms),
            ("file.delete.delay.ms", "60000"),
        ];
        rig.create(topic, replicas, &configs);
        let model = Model { topic, is_compacted: content.is_compacted(), ..Model::default() };
        Writer { content, model, sequences: BTreeMap::new(), old_below: 0 }
    }

    /// Writes one step of the log's history.
    pub fn step(&mut self, rig: &mut Rig, step: i64) -> Result<(), String> {
        // The deleted keys were written all over the log, by steps that are not hot.
        let deleted = (step >= FIRST_DELETION && self.model.is_compacted).then(|| (step - FIRST_DELETION) * 4);
        // Compaction removes the batches of the hot steps, which leaves gaps.
        let is_hot = step % 4 == 3;
        if self.content == Content::Offsets {
            let group = if is_hot { "hot".to_owned() } else { format!("g{}", step % 36) };
            self.change_group(rig, &group, Some(step))?;
            let deleted = deleted.filter(|step| step % 8 == 0).map(|step| format!("g{step}"));
            return deleted.map_or(Ok(()), |group| self.change_group(rig, &group, None));
        }
        let transaction = match self.content.is_transactional() {
            true if step % 6 == 2 => Transaction::Aborts,
            true if step % 3 == 1 => Transaction::Commits,
            _ => Transaction::None,
        };
        // An aborted transaction overwrites the keys of the step before it.
        let owner = if transaction == Transaction::Aborts { step - 1 } else { step };
        let name = if is_hot { "hot".to_owned() } else { format!("k{owner}") };
        let mut records = vec![(format!("{name}a"), true), (format!("{name}b"), true)];
        records.extend(deleted.map(|step| (format!("k{step}a"), false)));
        // Idempotent producers take turns, so every segment has the last batch of one.
        let producer = if transaction == Transaction::None { step / 4 } else { 800 + step % 2 };
        let is_old = !self.model.is_compacted && step < EXPIRED_STEPS;
        self.produce(rig, (producer, transaction), &records, is_old)?;
        if transaction != Transaction::None {
            self.end_transaction(rig, producer, transaction == Transaction::Commits)?;
        }
        match step {
            _ if !self.content.is_transactional() => Ok(()),
            FIRST_HALF => self.produce(rig, (SLOW_PRODUCER, Transaction::Aborts), &[("k0b".to_owned(), true)], is_old),
            FIRST_DELETION => {
                self.end_transaction(rig, SLOW_PRODUCER, false)?;
                // The cleaner keeps a producer's last batch and its marker, so the aborted one must not be the last.
                self.produce(rig, (SLOW_PRODUCER, Transaction::Commits), &[("slow".to_owned(), true)], false)?;
                self.end_transaction(rig, SLOW_PRODUCER, true)
            }
            _ => Ok(()),
        }
    }

    /// Returns segments of old messages, which no producer can write any more.
    pub fn old_segments(&mut self, timestamp: i64) -> Files {
        let mut segments = Files::new();
        for offset in 0..100 {
            if offset % 20 == 0 {
                segments.push((format!("{offset:020}.log").into(), Vec::new()));
            }
            let record = Record { offset, key: format!("k{offset}").into(), value: Some(value_at(offset)) };
            segments.last_mut().expect("a segment").1.extend(old_message(&record, timestamp));
            self.model.append(record, false);
        }
        segments
    }

    /// Writes one batch with acks=all that overwrites the hot keys.
    pub fn write_hot(&mut self, rig: &mut Rig) -> Result<(), String> {
        if self.content == Content::Offsets {
            return self.change_group(rig, "hot", Some(1_000 + self.model.end));
        }
        let records = [("hota".to_owned(), true), ("hotb".to_owned(), true)];
        self.produce(rig, (FILLING_PRODUCER, Transaction::None), &records, false)
    }

    /// Each record is a key and whether it has a value.
    fn produce(
        &mut self,
        rig: &mut Rig,
        (producer_id, transaction): (i64, Transaction),
        records: &[(String, bool)],
        is_old: bool,
    ) -> Result<(), String> {
        let sequence = self.sequences.entry(producer_id).or_default();
        let base_sequence = std::mem::replace(sequence, *sequence + records.len() as i32);
        let transactional = transaction != Transaction::None;
        let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence, transactional, ..Default::default() };
        let (mut builder, base_offset) = (BatchBuilder::new(spec), self.model.end);
        let timestamp = rig.cluster.now.wall_ms - if is_old { 2 * HOUR_MS } else { 0 };
        for (offset, (key, has_value)) in (base_offset..).zip(records) {
            let value = has_value.then(|| value_at(offset));
            builder.append(timestamp, Some(key.as_bytes()), value.as_deref(), &[]);
            self.model.append(Record { offset, key: key.clone().into(), value }, transaction == Transaction::Aborts);
        }
        let bytes = builder.build();
        let offset = retry(rig, |rig| rig.produce(TOPIC, bytes.clone())).ok_or_else(|| refused("acks=all"))?;
        if offset != base_offset {
            return Err(format!("a new batch gets offset {offset}, but the acknowledged records end at {base_offset}"));
        }
        if !transactional {
            self.model.last_batches.insert(producer_id, LastBatch { base_offset, bytes });
        }
        if is_old {
            self.old_below = self.model.end;
        }
        Ok(())
    }

    fn end_transaction(&mut self, rig: &mut Rig, producer: i64, commits: bool) -> Result<(), String> {
        rig.end_transaction(TOPIC, producer, commits).ok_or("a marker is refused")?;
        self.model.markers.insert(self.model.end);
        self.model.end += 1;
        Ok(())
    }

    /// Commits an offset or deletes the group, and reads the records that the coordinator has written for that.
    fn change_group(&mut self, rig: &mut Rig, group: &str, committed: Option<i64>) -> Result<(), String> {
        let change = |rig: &mut Rig| {
            let leader = rig.leader(OFFSETS_TOPIC)?;
            let result = match committed {
                Some(offset) => clients::commit_offset(rig, leader, group, offset),
                None => clients::delete_group(rig, leader, group),
            };
            result.ok().map(|()| leader)
        };
        let leader = retry(rig, change).ok_or_else(|| refused("OffsetCommit"))?;
        let (start, mut records) = (self.model.end, Vec::new());
        let (mut position, source) = (start, (leader, OFFSETS_TOPIC));
        while let Ok(next) = clients::poll(rig, source, (position, Isolation::ReadUncommitted), &mut records) {
            position = next;
        }
        if records.is_empty() {
            return Err(format!("on leader {leader}, an acknowledged commit cannot be read at offset {start}"));
        }
        records.into_iter().for_each(|record| self.model.append(record, false));
        self.model.groups.insert(group.to_owned(), GroupOffset { committed, stored_at: start..self.model.end });
        Ok(())
    }

    /// Compacts the log once, and merges its segments in pairs.
    pub fn compact(&mut self, rig: &mut Rig) {
        let topic = self.model.topic;
        rig.set_on_topic(topic, "internal.segment.bytes", "3000");
        rig.set_on_topic(topic, "min.cleanable.dirty.ratio", "0");
        rig.run(2_500);
        rig.set_on_topic(topic, "min.cleanable.dirty.ratio", "1");
        rig.set_on_topic(topic, "internal.segment.bytes", SEGMENT_BYTES);
        self.model.cleaned_below = self.model.end;
    }

    /// Returns after the brokers have renamed the segments below `offset`, and before they remove those files.
    pub fn delete_records(&mut self, rig: &mut Rig, offset: i64) {
        rig.delete_records(offset);
        rig.run(1_500);
        self.model.deleted_below = offset;
    }

    /// Enables retention and compaction, and writes until tombstones and markers have expired.
    pub fn let_time_pass(&mut self, rig: &mut Rig) -> Result<(), String> {
        if self.model.is_compacted {
            rig.set_on_topic(self.model.topic, "min.cleanable.dirty.ratio", "0");
            self.model.cleaned_below = i64::MAX;
        } else {
            rig.set_on_topic(self.model.topic, "retention.ms", &HOUR_MS.to_string());
            self.model.expired_below = self.old_below;
        }
        // Each round rolls a segment and so causes a pass. A marker needs three: they remove its records, set its
        // deadline, and remove it.
        for _ in 0..if self.model.is_compacted { 3 } else { 1 } {
            (0..8).try_for_each(|_| self.write_hot(rig))?;
            rig.run(DELETE_RETENTION_MS + 1_500);
        }
        Ok(())
    }
}

fn value_at(offset: i64) -> Vec<u8> {
    format!("value {offset:<54}").into_bytes()
}

fn old_message(record: &Record, timestamp: i64) -> Vec<u8> {
    let sized = |bytes: &[u8]| [&(bytes.len() as i32).to_be_bytes(), bytes].concat();
    let (checksum, magic_and_attributes, value) = ([0; 4], [1, 0], record.value.as_deref().unwrap_or_default());
    let body = [&checksum[..], &magic_and_attributes, &timestamp.to_be_bytes(), &sized(&record.key), &sized(value)];
    let mut message = [&record.offset.to_be_bytes()[..], &sized(&body.concat())].concat();
    if let Err(RecordError::WrongCrc { computed, .. }) = Batch::parse(&message).expect("a message").verify_crc() {
        message[12..16].copy_from_slice(&computed.to_be_bytes());
    }
    message
}

fn refused(request: &str) -> String {
    format!("{request} fails for {} s", PATIENCE_MS / 1000)
}
