//! One partition's remote segments, as the records of `__remote_log_metadata` describe them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset};
use remote::RemoteSegment;
use storage::EpochEntry;

use crate::coverage::{end_of, epoch_spans};
use crate::record::{Annotations, MetadataRecord, SegmentState};

/// How a copy was made. It decides between copies of the same offsets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Provenance {
    pub annotations: Annotations,
    /// Readers prefer the copy with the higher rank. It is the order in which the copies have begun, so one that a deposed leader finishes
    /// late replaces none of its successor's. The copies of a series all have the rank of the first.
    pub rank: u64,
    /// The number of the record that has finished the copy.
    pub finish_order: u64,
}

impl Provenance {
    /// Whether `old` must not stand in for this copy where they overlap, because it could hide records or revive deleted keys.
    pub fn supersedes(&self, old: &Provenance) -> bool {
        let Annotations { has_placeholders, is_cleaned, .. } = old.annotations;
        self.rank > old.rank && (has_placeholders || is_cleaned || self.annotations.is_cleaned)
    }
}

pub(crate) struct Entry {
    pub segment: Arc<RemoteSegment>,
    pub provenance: Provenance,
}

#[derive(Default)]
pub struct Catalog {
    /// The segments by state, start offset and id.
    entries: BTreeMap<(SegmentState, Offset, Uuid), Entry>,
    /// The rest of each segment's key in `entries`.
    places: BTreeMap<Uuid, (SegmentState, Offset)>,
    /// For each epoch, the span of its records in finished segments that the log start has passed.
    deleted_spans: BTreeMap<LeaderEpoch, Range<Offset>>,
    /// The greatest [`end_of`] a deleted segment that its leader's log start had passed.
    passed_end: (Option<LeaderEpoch>, Offset),
    /// The finish order and the rank of each broker's last copy.
    last_copies: BTreeMap<NodeId, (u64, u64)>,
    records: u64,
    is_partition_deleted: bool,
    /// This changes with the finished segments.
    version: u64,
}

impl Catalog {
    /// As in Kafka, a record that repeats a state or goes back to an earlier one has no effect.
    pub fn apply(&mut self, record: MetadataRecord) {
        use SegmentState::{CopyFinished, CopyStarted, DeleteFinished, DeleteStarted};
        self.records += 1;
        let (id, custom, new, annotations) = match record {
            MetadataRecord::CopyStarted(segment) if self.places.contains_key(&segment.id) => return,
            MetadataRecord::CopyStarted(segment) => {
                let provenance = Provenance { rank: self.records, ..Provenance::default() };
                return self.insert(CopyStarted, Entry { segment, provenance });
            }
            MetadataRecord::PartitionDeleted { .. } => return self.is_partition_deleted = true,
            MetadataRecord::Update { id, custom, state, annotations, .. } => (id, custom, state, annotations),
        };
        let Some((old, start)) = self.places.remove(&id) else { return };
        let mut entry = self.entries.remove(&(old, start, id)).expect("each place has an entry");
        let Entry { segment, provenance } = &mut entry;
        let state = match (old, new) {
            (CopyStarted, CopyFinished) => {
                Arc::make_mut(segment).custom = custom;
                let series = self.last_copies.get(&segment.broker).filter(|(finished, _)| provenance.rank < *finished);
                let rank = series.map_or(provenance.rank, |(_, rank)| *rank);
                *provenance = Provenance { annotations, rank, finish_order: self.records };
                self.last_copies.insert(segment.broker, (self.records, rank));
                // A restore of the cluster's metadata can bring a deleted topic back.
                self.is_partition_deleted = false;
                new
            }
            (CopyFinished, DeleteStarted) if annotations.is_replaced => {
                provenance.annotations.is_replaced = true;
                old
            }
            (CopyFinished, DeleteStarted) => {
                provenance.annotations.is_purge = annotations.is_purge;
                if annotations.is_passed {
                    self.passed_end = self.passed_end.max(end_of(segment));
                }
                // An Apache Kafka leader completes the deletion of a replaced copy wherever the log starts.
                if !annotations.is_purge && !provenance.annotations.is_replaced {
                    self.note_deleted(segment);
                }
                new
            }
            (CopyStarted, DeleteStarted) => new,
            (DeleteStarted, DeleteFinished) => return,
            _ => old,
        };
        self.version += u64::from(old == CopyFinished || state == CopyFinished);
        self.insert(state, entry);
    }

    fn insert(&mut self, state: SegmentState, entry: Entry) {
        let (id, start) = (entry.segment.id, entry.segment.start);
        self.places.insert(id, (state, start));
        self.entries.insert((state, start, id), entry);
    }

    fn note_deleted(&mut self, segment: &RemoteSegment) {
        for (epoch, offsets) in epoch_spans(&segment.epochs, segment.end) {
            let span = self.deleted_spans.entry(epoch).or_insert(offsets.clone());
            *span = span.start.min(offsets.start)..span.end.max(offsets.end);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether a broker has recorded the deletion of the partition's topic.
    pub fn is_partition_deleted(&self) -> bool {
        self.is_partition_deleted
    }

    /// The segments in this state, in the order of their starts.
    pub fn segments(&self, state: SegmentState) -> impl Iterator<Item = &Arc<RemoteSegment>> {
        self.entries(state).map(|entry| &entry.segment)
    }

    pub(crate) fn entries(&self, state: SegmentState) -> impl Iterator<Item = &Entry> {
        let [first, last] = [(state, Offset::MIN, Uuid([0; 16])), (state, Offset::MAX, Uuid([u8::MAX; 16]))];
        self.entries.range(first..=last).map(|(_, entry)| entry)
    }

    pub fn topic(&self) -> Option<&str> {
        self.entries.values().next().map(|entry| entry.segment.topic.as_str())
    }

    pub(crate) fn state(&self, id: Uuid) -> Option<SegmentState> {
        self.places.get(&id).map(|(state, _)| *state)
    }

    fn provenance(&self, id: Uuid) -> Provenance {
        let entry = self.places.get(&id).map(|(state, start)| &self.entries[&(*state, *start, id)]);
        entry.map(|entry| entry.provenance).unwrap_or_default()
    }

    /// Whether a leader has found later copies of all the segment's offsets.
    pub fn is_replaced(&self, id: Uuid) -> bool {
        self.provenance(id).annotations.is_replaced
    }

    /// Whether the copy `old` must not stand in for `new` where they overlap.
    pub fn supersedes(&self, new: Uuid, old: Uuid) -> bool {
        self.provenance(new).supersedes(&self.provenance(old))
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Whether a deleted segment has shown that an epoch begins below an offset.
    pub(crate) fn begins_below(&self, epoch: LeaderEpoch, offset: Offset) -> bool {
        self.deleted_spans.get(&epoch).is_some_and(|span| span.start < offset)
    }

    /// Whether a leader's log start has passed a later segment than this one.
    pub(crate) fn is_passed(&self, segment: &RemoteSegment) -> bool {
        self.passed_end > end_of(segment)
    }

    /// The offset up to which some leader has deleted remote records of the log with these epochs. Its log start was at least that.
    pub(crate) fn deleted_end(&self, epochs: &[EpochEntry], log_end: Offset) -> Offset {
        let ends = epoch_spans(epochs, log_end).filter_map(|(epoch, offsets)| {
            Some(offsets.end.min(self.deleted_spans.get(&epoch)?.end)).filter(|end| *end > offsets.start)
        });
        ends.max().unwrap_or(Offset::ZERO)
    }
}
