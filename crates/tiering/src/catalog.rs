//! One partition's remote segments, as the records of `__remote_log_metadata` describe them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};
use remote::RemoteSegment;
use storage::EpochEntry;

use crate::coverage::epoch_spans;
use crate::record::{MetadataRecord, SegmentState};

#[derive(Default)]
pub struct Catalog {
    segments: BTreeMap<Uuid, (Arc<RemoteSegment>, SegmentState)>,
    /// The version at which each listed copy has finished.
    finish_order: BTreeMap<Uuid, u64>,
    /// For each epoch, the span of its records in finished segments that were deleted since.
    deleted_spans: BTreeMap<LeaderEpoch, Range<Offset>>,
    is_partition_deleted: bool,
    /// This changes with the set of finished segments.
    version: u64,
}

impl Catalog {
    /// As in Kafka, a record that repeats a state or goes back to an earlier one has no effect.
    pub fn apply(&mut self, record: MetadataRecord) {
        use SegmentState::{CopyFinished, CopyStarted, DeleteFinished, DeleteStarted};
        let (id, custom, new) = match record {
            MetadataRecord::CopyStarted(segment) => {
                self.segments.entry(segment.id).or_insert((segment, CopyStarted));
                return;
            }
            MetadataRecord::PartitionDeleted { .. } => return self.is_partition_deleted = true,
            MetadataRecord::Update { id, custom, state, .. } => (id, custom, state),
        };
        let Some((segment, state)) = self.segments.get_mut(&id) else { return };
        match (*state, new) {
            (CopyStarted, CopyFinished) => {
                Arc::make_mut(segment).custom = custom;
                self.finish_order.insert(id, self.version);
                // A restore of the cluster's metadata can bring a deleted topic back.
                self.is_partition_deleted = false;
            }
            (CopyStarted, DeleteStarted) => return *state = new,
            (CopyFinished, DeleteStarted) => {
                self.finish_order.remove(&id);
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
        self.segments.values().filter(move |(_, of)| *of == state).map(|(segment, _)| segment)
    }

    pub fn topic(&self) -> Option<&str> {
        self.segments.values().next().map(|(segment, _)| segment.topic.as_str())
    }

    pub(crate) fn state(&self, id: Uuid) -> Option<SegmentState> {
        self.segments.get(&id).map(|(_, state)| *state)
    }

    pub(crate) fn finish_order(&self, id: Uuid) -> Option<u64> {
        self.finish_order.get(&id).copied()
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
