//! The bounds of a log's latest batches, for a reader that must know them without a read.

use protocol::Offset;

use super::TailBatch;
use crate::{Log, ReadPlan};

#[derive(Clone, Copy, Debug)]
pub struct CachedBatch {
    pub base_offset: Offset,
    pub next_offset: Offset,
    /// Its position in the active segment.
    pub at: u32,
    pub bytes: u32,
    pub is_control: bool,
}

impl Log {
    /// An offset that lies behind all batches of a plan. It is that of the next batch if the position cache has one.
    pub fn end_of_plan(&self, plan: &ReadPlan) -> Offset {
        let active = self.segments.last_key_value().filter(|(base, _)| **base <= plan.base_offset);
        let Some((_, active)) = active else { return self.segment_end(plan.base_offset) };
        let end = plan.at + u64::from(plan.len);
        if end >= u64::from(active.size) {
            return Offset::MAX;
        }
        let next = active.tail.get(active.tail.partition_point(|batch| u64::from(batch.at) < end));
        next.map_or(Offset::MAX, |batch| batch.base_offset)
    }

    /// Returns the batches from `offset`'s to the log end, or none if the position cache does not cover that offset.
    pub fn cached_batches(&self, offset: Offset) -> impl Iterator<Item = CachedBatch> {
        let active = self.segments.values().next_back().filter(|active| active.cached_batch(offset).is_some());
        active.into_iter().flat_map(move |active| {
            (active.tail.partition_point(|batch| batch.next_offset() <= offset)..active.tail.len()).map(|index| {
                let batch @ TailBatch { base_offset, at, is_control, .. } = active.tail[index];
                let end = active.tail.get(index + 1).map_or(active.size, |next| next.at);
                CachedBatch { base_offset, next_offset: batch.next_offset(), at, bytes: end - at, is_control }
            })
        })
    }
}
