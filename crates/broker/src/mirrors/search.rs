//! Finds the source's last batch below a copy's end, after the source's cleaner has removed the copy's last one. A restored source uses
//! its leader epochs again, so only a batch can show that both logs have the same history.

use std::ops::Range;

use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::{FetchRequest, FetchResponse};
use protocol::records::{BatchHeader, Batches};
use protocol::{LeaderEpoch, Offset};

use super::fault::Fault;
use crate::links::Outgoing;

#[derive(Clone)]
pub(super) struct BatchSearch {
    /// The copy's end.
    pub end: Offset,
    /// A batch after `found` can end only at these offsets.
    unknown: Range<Offset>,
    pub found: Option<BatchHeader>,
}

impl BatchSearch {
    pub fn new(copy: Range<Offset>) -> Self {
        BatchSearch { end: copy.end, unknown: copy.start..copy.end - 1, found: None }
    }

    pub fn is_done(&self) -> bool {
        self.unknown.is_empty()
    }

    /// The distance from the end doubles until a batch is found, and a binary search follows.
    fn next_offset(&self) -> Offset {
        let Range { start, end } = self.unknown;
        (start + (end - start) / 2).max(end - (self.end - end))
    }

    pub fn request(&self, topic: &str, partition: i32, epoch: LeaderEpoch) -> Outgoing {
        let (current_leader_epoch, fetch_offset) = (epoch.0, self.next_offset().0);
        let partitions = vec![FetchPartition {
            partition,
            current_leader_epoch,
            fetch_offset,
            partition_max_bytes: 1,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: topic.to_owned().into(), partitions, ..Default::default() }];
        let version = FetchTopic::TOPIC_ID_SINCE - 1;
        Outgoing::within(
            (version, version),
            FetchRequest { replica_id: -1, session_epoch: -1, max_bytes: 1, topics, ..Default::default() },
        )
    }

    pub fn on_response(&mut self, response: &FetchResponse<'_>) -> Result<(), Fault> {
        let (offset, no_batch) =
            (self.next_offset(), || Fault::Transient("the source sends no batch to compare with the copy"));
        let data = response.responses.iter().flat_map(|topic| &topic.partitions).next().ok_or_else(no_batch)?;
        let first = data.records.as_ref().and_then(|records| Batches::new(records.bytes()).next()?.ok());
        match (ErrorCode::from_i16(data.error_code), first.map(|batch| batch.header)) {
            (ErrorCode::None, Some(header)) if header.base_offset >= self.end => self.unknown.end = offset,
            (ErrorCode::None, Some(header)) => {
                (self.found, self.unknown.start) = (Some(header), header.next_offset().max(offset + 1))
            }
            (ErrorCode::None, None) => return Err(no_batch()),
            (ErrorCode::OffsetOutOfRange, _) => self.unknown.start = offset + 1,
            (code, _) => return Err(Fault::of_code(code)),
        }
        Ok(())
    }
}
