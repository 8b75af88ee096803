//! The batches that a tiered partition has ever had, and the check of what clients observe against them.

use std::collections::BTreeMap;
use std::fmt::Display;

use protocol::records::{Batch, ControlRecordType};
use protocol::wire::Uuid;

use super::{Checker, Violations, hash};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    #[default]
    Unlimited,
    Ms(i64),
    Bytes(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchId {
    pub base: i64,
    pub epoch: i32,
}

struct KnownBatch {
    end: i64,
    timestamp: i64,
    size: u64,
    producer_id: i64,
    /// The hash and the checksum, once the batch was seen below a high watermark.
    committed: Option<(u64, u32)>,
    marker: Option<ControlRecordType>,
}

/// These are checked once the disks and the store have been read again.
pub enum Observation {
    /// The offsets below `end` cannot be read.
    Hidden { end: i64, by: String },
    /// A search for the timestamp of a batch that was just read has returned this offset, or -1.
    Search { timestamp: i64, batch: BatchId, found: i64 },
    /// A `read_committed` consumer has taken or dropped a transactional batch.
    Filtered { batch: BatchId, is_taken: bool },
}

pub struct History {
    pub topic_id: Uuid,
    pub is_deleted: bool,
    retention: Retention,
    /// An unclean election may replace committed batches.
    pub may_diverge: bool,
    batches: BTreeMap<BatchId, KnownBatch>,
    /// The checksum of each acknowledged batch, by base offset.
    acknowledged: BTreeMap<i64, u32>,
    /// A user has asked for the deletion of the offsets below this one.
    requested_start: i64,
    /// The store has had the offsets below this one.
    pub copied_end: i64,
    /// Size retention also counts the bytes that a replica has not written yet.
    pub unwritten_bytes: u64,
    /// Size retention may remove the batches that begin below this offset.
    surplus_end: i64,
    required_start: i64,
    observations: Vec<Observation>,
}

fn first_at(base: i64) -> BatchId {
    BatchId { base, epoch: i32::MIN }
}

impl History {
    pub fn new(topic_id: Uuid, retention: Retention, may_diverge: bool) -> History {
        History {
            topic_id,
            is_deleted: false,
            retention,
            may_diverge,
            batches: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            requested_start: 0,
            copied_end: 0,
            unwritten_bytes: 0,
            surplus_end: 0,
            required_start: 0,
            observations: Vec::new(),
        }
    }

    /// Such a batch counts only towards the size of the log.
    pub fn on_uncommitted(&mut self, batch: &Batch<'_>) -> BatchId {
        let id = BatchId { base: batch.header.base_offset.0, epoch: batch.header.partition_leader_epoch.0 };
        self.batches.entry(id).or_insert_with(|| describe(batch));
        id
    }

    pub fn on_committed(&mut self, batch: &Batch<'_>, source: &dyn Display, violations: &mut Violations) -> BatchId {
        let (id, content) = (self.on_uncommitted(batch), (hash(batch.bytes), batch.header.crc));
        let known = self.batches.get_mut(&id).expect("added above");
        if known.committed.is_none() {
            *known = KnownBatch { committed: Some(content), ..describe(batch) };
        }
        let rivals = self.batches.range(first_at(id.base)..first_at(id.base + 1));
        let mut contents = rivals.filter(|(of, _)| **of == id || !self.may_diverge).filter_map(|(_, of)| of.committed);
        let is_refuted = self.acknowledged.get(&id.base).is_some_and(|crc| *crc != content.1);
        if contents.any(|known| known != content) || is_refuted {
            let what = format!("{source} has other records at offset {} of the topic {}", id.base, self.topic_id);
            violations.report(Checker::RemoteReads, what);
        }
        id
    }

    pub fn on_acknowledged(&mut self, base: i64, crc: u32) {
        if !self.may_diverge {
            self.acknowledged.insert(base, crc);
        }
    }

    pub fn on_delete_records(&mut self, end: i64) {
        self.requested_start = self.requested_start.max(end);
    }

    pub fn observe(&mut self, observation: Observation) {
        self.observations.push(observation);
    }

    /// The offsets from this one on must exist, as of the last check.
    pub fn required_start(&self) -> i64 {
        if self.is_deleted { i64::MAX } else { self.required_start }
    }

    pub fn may_be_gone(&self, id: BatchId, now_ms: i64) -> bool {
        let batch = &self.batches[&id];
        self.is_deleted || batch.end <= self.requested_start || self.has_expired(id, batch, now_ms)
    }

    fn has_expired(&self, id: BatchId, batch: &KnownBatch, now_ms: i64) -> bool {
        id.base < self.surplus_end || matches!(self.retention, Retention::Ms(ms) if batch.timestamp < now_ms - ms)
    }

    fn committed_from(&self, base: i64) -> impl Iterator<Item = (&BatchId, &KnownBatch)> {
        self.batches.range(first_at(base)..).filter(|(_, batch)| batch.committed.is_some())
    }

    pub fn check(&mut self, now_ms: i64, mut report: impl FnMut(Checker, String)) {
        if let Retention::Bytes(limit) = self.retention {
            let mut size = std::mem::take(&mut self.unwritten_bytes);
            let fills = |(_, batch): &(&BatchId, &KnownBatch)| {
                size += batch.size;
                size >= limit
            };
            self.surplus_end = self.batches.iter().rev().find(fills).map_or(0, |(id, _)| id.base).max(self.surplus_end);
        }
        if self.retention != Retention::Unlimited {
            // Delete-records may have asked for an offset within a batch.
            let from = self.batches.range(..first_at(self.required_start)).next_back().map_or(0, |(id, _)| id.base);
            let expired = self.committed_from(from).filter(|(id, of)| self.has_expired(**id, of, now_ms));
            self.required_start = expired.map(|(_, batch)| batch.end).fold(self.required_start, i64::max);
        }
        self.required_start = self.required_start.max(self.requested_start);
        for observation in std::mem::take(&mut self.observations) {
            if let Some((checker, what)) = self.refute(observation) {
                report(checker, what);
            }
        }
    }

    fn refute(&self, observation: Observation) -> Option<(Checker, String)> {
        let start = self.required_start();
        match observation {
            Observation::Hidden { end, by } => (end > start).then(|| {
                let what = format!("{by} hides offset {}, although the offsets from {start} on must exist", end - 1);
                (Checker::RemoteRetention, what)
            }),
            // ListOffsets has no topic id, so the successor of a deleted topic may have answered.
            Observation::Search { .. } if self.may_diverge || self.is_deleted => None,
            Observation::Search { timestamp, batch, found } => {
                let first = self.committed_from(start).find(|(_, of)| of.timestamp >= timestamp).map(|(id, _)| id.base);
                let is_late = batch.base >= start && first.is_some_and(|first| found < 0 || found > first);
                let at_found = self.committed_from(found).next().filter(|(id, _)| id.base == found);
                (is_late || at_found.is_some_and(|(_, of)| of.timestamp < timestamp)).then(|| {
                    (Checker::RemoteReads, format!("the search for {timestamp} finds offset {found} and not {first:?}"))
                })
            }
            Observation::Filtered { batch, is_taken } => {
                let producer_id = self.batches[&batch].producer_id;
                let mut later = self.committed_from(batch.base).filter(|(_, of)| of.producer_id == producer_id);
                let marker = later.find_map(|(_, of)| of.marker)?;
                (is_taken != (marker == ControlRecordType::Commit)).then(|| {
                    let verb = if is_taken { "takes" } else { "drops" };
                    let what =
                        format!("a read_committed consumer {verb} offset {}, whose marker is {marker:?}", batch.base);
                    (Checker::RemoteReads, what)
                })
            }
        }
    }
}

fn describe(batch: &Batch<'_>) -> KnownBatch {
    let marker = || ControlRecordType::parse(batch.records(&mut Default::default()).ok()?.next()?.ok()?.key?);
    KnownBatch {
        end: batch.header.next_offset().0,
        timestamp: batch.header.max_timestamp,
        size: batch.bytes.len() as u64,
        producer_id: batch.header.producer_id,
        committed: None,
        marker: batch.header.is_control().then(marker).flatten(),
    }
}
