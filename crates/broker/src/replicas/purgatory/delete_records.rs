//! DeleteRecords requests that wait for every replica's log start to follow (KIP-107; `DelayedDeleteRecords`).

use protocol::error::ErrorCode;
use protocol::messages::DeleteRecordsResponse;
use protocol::time::Now;
use protocol::{Offset, PartitionKey};

use super::{AwaitedOffset, Delayed, Purgatory, ResponsePosition};
use crate::gateway::ReplyTo;
use crate::replicas::Outcome;

/// The low watermark in a response if it is unknown.
pub(crate) const NO_LOW_WATERMARK: i64 = -1;

pub(crate) struct DeleteWait {
    pub reply: ReplyTo,
    /// The complete response. Partitions that still wait have a timeout error and their initial low watermark.
    pub response: DeleteRecordsResponse<'static>,
}

impl Delayed for DeleteWait {
    /// The low watermark, or the error if this broker no longer leads the partition.
    type End = Result<Offset, ErrorCode>;

    fn end(&mut self, at: ResponsePosition, low_watermark: Self::End) {
        let part = self.response.topics.get_mut(at.outer).and_then(|topic| topic.partitions.get_mut(at.inner));
        let part = part.expect("a wait names parts of its own response");
        (part.low_watermark, part.error_code) = match low_watermark {
            Ok(low) => (low.0, 0),
            Err(code) => (NO_LOW_WATERMARK, code.into()),
        };
    }

    fn time_out(&mut self, _: ResponsePosition) {}
}

impl Purgatory {
    pub fn wait_for_deleted(&mut self, wait: DeleteWait, waiting: &[AwaitedOffset], deadline_ms: i64) {
        self.deletes.add(wait, waiting, deadline_ms);
    }

    pub fn settle_deletes(
        &self,
        key: PartitionKey,
        low_watermark: Result<Offset, ErrorCode>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let outcome =
            |offset| low_watermark.map_or_else(|code| Some(Err(code)), |low| (low >= offset).then_some(Ok(low)));
        self.deletes.settle(key, outcome, |wait| outcomes.push(Outcome::DeleteRecordsDone(wait)));
    }

    pub fn expire_deletes(&mut self, now: Now, outcomes: &mut Vec<Outcome>) {
        self.deletes.expire(now, |wait| outcomes.push(Outcome::DeleteRecordsDone(wait)));
    }

    pub fn fail_deletes(&mut self, outcomes: &mut Vec<Outcome>) {
        for key in self.deletes.keys() {
            self.settle_deletes(key, Err(ErrorCode::NotLeaderOrFollower), outcomes);
        }
    }

    #[inline]
    pub fn has_waiting_deletes(&self, key: PartitionKey) -> bool {
        self.deletes.is_awaited(key)
    }

    pub fn touch_deletes(&mut self) {
        self.touched.extend(self.deletes.keys());
    }
}
