//! Delayed requests (`DelayedOperationPurgatory`). Each kind has a file, which decides when its response is released.

mod delete_records;
mod fetch;
mod produce;
mod waits;

use crate::gateway::ReplyTo;
use crate::status::Waiting;
use fetch::FetchWaits;
use protocol::PartitionKey;
use waits::{Delayed, Waits};

pub(crate) use delete_records::{DeleteWait, NO_LOW_WATERMARK};
pub(crate) use fetch::FetchWait;
pub(crate) use produce::{MarkerWait, ProduceWait};
pub(crate) use waits::{AwaitedOffset, ResponsePosition};

/// The purgatory looks for the writes of closed connections once it holds twice as many as after the last search, and this many more.
const SWEEP_WRITES: usize = 512;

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
    /// The partitions that a pause has changed. Traffic lists its own in an [`Agenda`](super::Agenda).
    touched: Vec<PartitionKey>,
    /// The produce and delete requests that the last sweep has kept.
    swept_len: usize,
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

    pub fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    pub fn take_touched(&mut self) -> Vec<PartitionKey> {
        super::agenda::take_distinct(&mut self.touched)
    }

    /// The waiting fetches. Their plans decide when they end (`fetch/fetch_plan.rs`).
    pub fn fetches(&self) -> &FetchWaits {
        &self.fetches
    }

    pub fn fetches_mut(&mut self) -> &mut FetchWaits {
        &mut self.fetches
    }

    /// The next timeout that needs a pause. Any thread ends the fetches that wait for records.
    pub fn next_deadline(&self) -> i64 {
        self.next_produce_deadline()
            .min(self.fetches.next_cold_check_ms())
            .min(self.deletes.next_deadline())
            .min(self.markers.next_deadline())
    }

    #[inline]
    pub fn next_produce_deadline(&self) -> i64 {
        self.produces.next_deadline().min(self.flushed_produces.next_deadline())
    }

    /// Removes and returns the produce and delete requests of closed connections, if they may have piled up. Their changes stay in the log.
    pub fn sweep(&mut self, is_closed: impl Fn(ReplyTo) -> bool) -> Vec<ReplyTo> {
        let len = self.produces.len() + self.flushed_produces.len() + self.deletes.len();
        self.swept_len = self.swept_len.min(len);
        if len < 2 * self.swept_len + SWEEP_WRITES {
            return Vec::new();
        }
        let mut removed = Vec::new();
        for waits in [&mut self.produces, &mut self.flushed_produces] {
            removed.extend(waits.remove_abandoned(|wait| is_closed(wait.reply)).into_iter().map(|wait| wait.reply));
        }
        removed.extend(self.deletes.remove_abandoned(|wait| is_closed(wait.reply)).into_iter().map(|wait| wait.reply));
        self.swept_len = len - removed.len();
        removed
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
