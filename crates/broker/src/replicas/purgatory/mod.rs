//! Delayed requests (`DelayedOperationPurgatory`). Each kind has a file, which decides when its response is released.

mod delete_records;
mod fetch;
mod produce;
mod waits;

use super::REUSED_ENTRIES_MAX;
use crate::status::Waiting;
use fetch::FetchWaits;
use protocol::PartitionKey;
use waits::{Delayed, Waits};

pub(crate) use delete_records::{DeleteWait, NO_LOW_WATERMARK};
pub(crate) use fetch::{FetchSource, FetchWait};
pub(crate) use produce::{MarkerWait, ProduceWait};
pub(crate) use waits::AwaitedOffset;

#[derive(Default)]
pub(super) struct Purgatory {
    /// Produce requests with acks=all.
    produces: Waits<ProduceWait>,
    /// Produce requests with acks=1 that wait for their write, or for a flush because of `flush.messages`.
    flushed_produces: Waits<ProduceWait>,
    /// Transaction markers that wait for replication.
    markers: Waits<MarkerWait>,
    deletes: Waits<DeleteWait>,
    fetches: FetchWaits,
    /// Partitions whose log, high watermark or role has changed since the waiting requests were last checked.
    /// A key may be listed more than once.
    touched: Vec<PartitionKey>,
}

impl Purgatory {
    /// Marks a partition as changed, so that its waiting requests are checked again.
    #[inline]
    pub fn touch(&mut self, key: PartitionKey) {
        self.touched.push(key);
    }

    pub fn touch_all(&mut self, keys: impl IntoIterator<Item = PartitionKey>) {
        self.touched.extend(keys);
    }

    /// Takes the changed partitions, in order and each once.
    #[inline]
    pub fn take_touched(&mut self) -> Option<Vec<PartitionKey>> {
        if self.touched.is_empty() {
            return None;
        }
        let mut touched = std::mem::take(&mut self.touched);
        touched.sort_unstable();
        touched.dedup();
        Some(touched)
    }

    /// Takes the emptied list back, which saves an allocation for each request.
    #[inline]
    pub fn reuse_touched(&mut self, empty: Vec<PartitionKey>) {
        if self.touched.is_empty() && empty.capacity() <= REUSED_ENTRIES_MAX {
            self.touched = empty;
        }
    }

    /// The waiting fetches. Their plans decide when they end (`fetch/fetch_plan.rs`).
    pub fn fetches(&mut self) -> &mut FetchWaits {
        &mut self.fetches
    }

    pub fn next_deadline(&self) -> i64 {
        let produces = self.produces.next_deadline().min(self.flushed_produces.next_deadline());
        produces.min(self.fetches.next_deadline()).min(self.deletes.next_deadline()).min(self.markers.next_deadline())
    }

    pub fn status(&self) -> Waiting {
        Waiting {
            produces: self.produces.len() + self.flushed_produces.len(),
            fetches: self.fetches.len(),
            deletes: self.deletes.len(),
        }
    }

    pub fn check(&self) {
        self.produces.check();
        self.flushed_produces.check();
        self.markers.check();
        self.deletes.check();
        self.fetches.check();
    }
}
