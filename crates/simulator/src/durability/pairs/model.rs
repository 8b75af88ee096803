//! Models the acknowledged writes, and tracks which of them the cluster may have lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::clients::Record;

#[derive(Clone)]
pub struct Entry {
    pub record: Record,
    pub is_aborted: bool,
}

/// An idempotent producer's last batch.
#[derive(Clone)]
pub struct LastBatch {
    pub base_offset: i64,
    pub bytes: Vec<u8>,
}

#[derive(Clone)]
pub struct GroupOffset {
    /// A deleted group has none.
    pub committed: Option<i64>,
    /// The records of `__consumer_offsets` that hold the last change.
    pub stored_at: Range<i64>,
}

#[derive(Clone, Default)]
pub struct Model {
    pub topic: &'static str,
    pub is_compacted: bool,
    /// Every acknowledged record, by its offset.
    pub entries: BTreeMap<i64, Entry>,
    pub markers: BTreeSet<i64>,
    pub last_batches: BTreeMap<i64, LastBatch>,
    pub groups: BTreeMap<String, GroupOffset>,
    pub end: i64,
    /// Every replica has checkpointed this high watermark. A leader with too small an ISR need not serve more.
    pub checkpointed_end: i64,
    /// Delete-records has removed the records below this offset.
    pub deleted_below: i64,
    /// A file that holds the log start is lost, so those records may be served again.
    pub may_undelete: bool,
    /// Retention may remove the records below this offset.
    pub expired_below: i64,
    /// The cleaner may have processed the records below this offset.
    pub cleaned_below: i64,
    /// The damage has left no intact copy of these offsets.
    pub lost: BTreeSet<i64>,
    /// The brokers have had the evidence and the time to write the lost markers again.
    pub are_markers_restored: bool,
}

impl Model {
    pub fn append(&mut self, record: Record, is_aborted: bool) {
        self.end = record.offset + 1;
        self.entries.insert(record.offset, Entry { record, is_aborted });
    }

    /// The last committed record of each key.
    pub fn latest(&self) -> BTreeMap<&[u8], &Record> {
        let committed = self.entries.values().filter(|entry| !entry.is_aborted);
        committed.map(|entry| (&entry.record.key[..], &entry.record)).collect()
    }

    /// Whether neither a user's request nor the damage explains the absence of this offset.
    pub fn is_retained(&self, offset: i64) -> bool {
        offset >= self.deleted_below.max(self.expired_below) && !self.lost.contains(&offset)
    }

    /// The offsets that a `read_uncommitted` consumer must get.
    pub fn required(&self) -> BTreeSet<i64> {
        let latest = self.latest();
        let is_live = |record: &Record| record.value.is_some() && latest.get(&record.key[..]) == Some(&record);
        let records = self.entries.values().map(|entry| &entry.record);
        let kept = records.filter(|record| record.offset >= self.cleaned_below || is_live(record));
        kept.map(|record| record.offset).filter(|offset| self.is_retained(*offset)).collect()
    }

    /// A transaction without its marker has no defined outcome.
    pub fn has_lost_marker(&self) -> bool {
        !self.are_markers_restored && !self.markers.is_disjoint(&self.lost)
    }
}
