//! DeleteRecords requests that wait for every replica's log start to follow (KIP-107; `DelayedDeleteRecords`).

use protocol::error::ErrorCode;
use protocol::messages::DeleteRecordsResponse;
use replication::PartitionKey;

use super::Delayed;
use crate::gateway::ReplyTo;
use crate::replicas::{Outcome, Replicas};
use crate::world::World;

/// The low watermark in a response if it is unknown.
pub(crate) const NO_LOW_WATERMARK: i64 = -1;

pub(crate) struct DeleteWait {
    pub reply: ReplyTo,
    /// The complete response. Partitions that still wait have a timeout error and their initial low watermark.
    pub response: DeleteRecordsResponse<'static>,
}

impl Delayed for DeleteWait {
    /// The low watermark, or the error if this broker no longer leads the partition.
    type End = Result<i64, ErrorCode>;

    fn end(&mut self, at: (usize, usize), low_watermark: Self::End) {
        let part = self.response.topics.get_mut(at.0).and_then(|topic| topic.partitions.get_mut(at.1));
        let part = part.expect("a wait names parts of its own response");
        (part.low_watermark, part.error_code) = match low_watermark {
            Ok(low) => (low, 0),
            Err(code) => (NO_LOW_WATERMARK, code.into()),
        };
    }

    fn time_out(&mut self, _: (usize, usize)) {}
}

impl Replicas {
    pub fn wait_for_deleted(
        &mut self,
        wait: DeleteWait,
        waiting: &[(PartitionKey, (usize, usize), i64)],
        deadline_ms: i64,
    ) {
        self.deletes.add(wait, waiting, deadline_ms);
    }

    /// Returns the smallest log start offset among the partition's replicas on active brokers.
    pub fn low_watermark(&self, key: PartitionKey, world: &World<'_>) -> Result<i64, ErrorCode> {
        let partition = self.get(key).filter(|_| self.is_published);
        let low = partition.and_then(|p| p.low_watermark(|id| world.image.is_active_broker(id)));
        low.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    pub(in crate::replicas) fn settle_deletes(&mut self, key: PartitionKey, world: &World<'_>) {
        if !self.deletes.is_awaited(key) {
            return;
        }
        let low_watermark = self.low_watermark(key, world);
        let outcome =
            |offset| low_watermark.map_or_else(|code| Some(Err(code)), |low| (low >= offset).then_some(Ok(low)));
        for wait in self.deletes.settle(key, outcome) {
            self.outcomes.push(Outcome::DeleteRecordsDone(wait));
        }
    }

    pub(in crate::replicas) fn expire_deletes(&mut self, world: &World<'_>) {
        for wait in self.deletes.expire(world.now) {
            self.outcomes.push(Outcome::DeleteRecordsDone(wait));
        }
    }

    pub(in crate::replicas) fn fail_deletes(&mut self) {
        for key in self.deletes.keys() {
            for wait in self.deletes.settle(key, |_| Some(Err(ErrorCode::NotLeaderOrFollower))) {
                self.outcomes.push(Outcome::DeleteRecordsDone(wait));
            }
        }
    }
}
