//! One partition's remote segments, as the records of `__remote_log_metadata` describe them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset};
use remote::RemoteSegment;
use storage::EpochEntry;

use crate::coverage::epoch_spans;
use crate::record::{Annotations, MetadataRecord, SegmentState};

struct Entry {
    segment: Arc<RemoteSegment>,
    state: SegmentState,
    flags: Annotations,
    /// See [`Catalog::rank`].
    rank: u64,
    /// The number of the record that has finished the copy.
    finish_order: Option<u64>,
}

#[derive(Default)]
pub struct Catalog {
    segments: BTreeMap<Uuid, Entry>,
    /// For each epoch, the span of its records in finished segments that the log start has passed.
    deleted_spans: BTreeMap<LeaderEpoch, Range<Offset>>,
    /// The finish order and the rank of each broker's last copy.
    last_copies: BTreeMap<NodeId, (u64, u64)>,
    records: u64,
    is_partition_deleted: bool,
    /// This changes with the set of finished segments.
    version: u64,
}

impl Catalog {
    /// As in Kafka, a record that repeats a state or goes back to an earlier one has no effect.
    pub fn apply(&mut self, record: MetadataRecord) {
        use SegmentState::{CopyFinished, CopyStarted, DeleteFinished, DeleteStarted};
        self.records += 1;
        let (id, custom, new, new_flags) = match record {
            MetadataRecord::CopyStarted(segment) => {
                let (flags, rank) = (Annotations::default(), self.records);
                let entry = Entry { segment, state: CopyStarted, flags, rank, finish_order: None };
                self.segments.entry(entry.segment.id).or_insert(entry);
                return;
            }
            MetadataRecord::PartitionDeleted { .. } => return self.is_partition_deleted = true,
            MetadataRecord::Update { id, custom, state, flags, .. } => (id, custom, state, flags),
        };
        let Some(Entry { segment, state, flags, rank, finish_order }) = self.segments.get_mut(&id) else { return };
        match (*state, new) {
            (CopyStarted, CopyFinished) => {
                Arc::make_mut(segment).custom = custom;
                (*flags, *finish_order) = (new_flags, Some(self.records));
                let series = self.last_copies.get(&segment.broker).filter(|(finished, _)| *rank < *finished);
                *rank = series.map_or(*rank, |(_, rank)| *rank);
                self.last_copies.insert(segment.broker, (self.records, *rank));
                // A restore of the cluster's metadata can bring a deleted topic back.
                self.is_partition_deleted = false;
            }
            (CopyStarted, DeleteStarted) => return *state = new,
            (CopyFinished, DeleteStarted) if new_flags.is_replaced => return flags.is_replaced = true,
            (CopyFinished, DeleteStarted) if new_flags.is_purge => flags.is_purge = true,
            // An Apache Kafka leader completes this deletion wherever the log starts.
            (CopyFinished, DeleteStarted) if flags.is_replaced => {}
            (CopyFinished, DeleteStarted) => {
                for (epoch, offsets) in epoch_spans(&segment.epochs, segment.end) {
                    let span = self.deleted_spans.entry(epoch).or_insert(offsets.clone());
                    *span = span.start.min(offsets.start)..span.end.max(offsets.end);
                }
            }
            (DeleteStarted, DeleteFinished) => return drop(self.segments.remove(&id)),
            _ => return,
        }
        *state = new;
        self.version += 1;
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn len(&self) -> usize {
        self.segments.len()
    }

    /// Whether a broker has recorded the deletion of the partition's topic.
    pub fn is_partition_deleted(&self) -> bool {
        self.is_partition_deleted
    }

    pub fn segments(&self, state: SegmentState) -> impl Iterator<Item = &Arc<RemoteSegment>> {
        self.segments.values().filter(move |entry| entry.state == state).map(|entry| &entry.segment)
    }

    pub fn topic(&self) -> Option<&str> {
        self.segments.values().next().map(|entry| entry.segment.topic.as_str())
    }

    pub(crate) fn state(&self, id: Uuid) -> Option<SegmentState> {
        self.segments.get(&id).map(|entry| entry.state)
    }

    /// Readers prefer the copy with the higher rank. It is the order in which the copies have begun, so one that a deposed leader finishes
    /// late replaces none of its successor's. The copies of a series all have the rank of the first.
    pub(crate) fn rank(&self, id: Uuid) -> Option<u64> {
        self.segments.get(&id).map(|entry| entry.rank)
    }

    pub(crate) fn finish_order(&self, id: Uuid) -> Option<u64> {
        self.segments.get(&id)?.finish_order
    }

    pub(crate) fn flags(&self, id: Uuid) -> Annotations {
        self.segments.get(&id).map(|entry| entry.flags).unwrap_or_default()
    }

    /// Whether `old` must not stand in for `new` where they overlap, because it could hide records or revive deleted keys.
    pub fn supersedes(&self, new: Uuid, old: Uuid) -> bool {
        let flags = self.flags(old);
        self.rank(new) > self.rank(old) && (flags.has_placeholders || flags.is_cleaned || self.flags(new).is_cleaned)
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Whether a deleted segment has shown that an epoch begins below an offset.
    pub(crate) fn begins_below(&self, epoch: LeaderEpoch, offset: Offset) -> bool {
        self.deleted_spans.get(&epoch).is_some_and(|span| span.start < offset)
    }

    /// The offset up to which some leader has deleted remote records of the log with these epochs. Its log start was at least that.
    pub(crate) fn deleted_end(&self, epochs: &[EpochEntry], log_end: Offset) -> Offset {
        let ends = epoch_spans(epochs, log_end).filter_map(|(epoch, offsets)| {
            Some(offsets.end.min(self.deleted_spans.get(&epoch)?.end)).filter(|end| *end > offsets.start)
        });
        ends.max().unwrap_or(Offset::ZERO)
    }
}
