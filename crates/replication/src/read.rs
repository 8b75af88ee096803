//! Reads from a replica. Consumers read up to the high watermark or the last stable offset, and
//! followers up to the log end.

use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::{
    AbortedTxn, ColdRead, EpochEnd, LoadedRecords, OutOfRange, ReadPlan, RecordQuery, StorageError, TimestampOffset,
};

use crate::partition::{Partition, Role};
use crate::source::Access;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Followers read everything that is written.
    LogEnd,
    HighWatermark,
    /// `isolation.level=read_committed`
    Committed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    Follower {
        id: NodeId,
        broker_epoch: i64,
    },
    /// With `from_any_replica` the client supports KIP-392 and may read from a follower.
    Consumer {
        from_any_replica: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    pub offset: Offset,
    pub bytes_max: u32,
    /// If set, the first batch is returned even if it exceeds `bytes_max`, so that the reader makes
    /// progress (KIP-74).
    pub whole_first: bool,
    pub isolation: Isolation,
    /// Both epochs are −1 if the request has none.
    pub leader_epoch: LeaderEpoch,
    pub last_fetched_epoch: LeaderEpoch,
}

pub struct ReadResult {
    pub high_watermark: Offset,
    pub last_stable_offset: Offset,
    pub log_start: Offset,
    /// If the reader's log diverges from this one, this is set and no records are returned (rule
    /// 12).
    pub diverging: Option<EpochEnd>,
    pub plan: Option<ReadPlan>,
    pub aborted: Vec<AbortedTxn>,
}

#[derive(Debug)]
pub enum ReadFailure {
    Code(ErrorCode),
    Storage(StorageError),
}

impl From<ErrorCode> for ReadFailure {
    fn from(code: ErrorCode) -> Self {
        ReadFailure::Code(code)
    }
}

impl From<OutOfRange> for ReadFailure {
    fn from(error: OutOfRange) -> Self {
        match error {
            OutOfRange::OffsetOutOfRange => ReadFailure::Code(ErrorCode::OffsetOutOfRange),
            OutOfRange::Damaged => ReadFailure::Code(ErrorCode::CorruptMessage),
            OutOfRange::Storage(error) => ReadFailure::Storage(error),
        }
    }
}

/// Where a fetch gets a partition's records.
pub enum RecordSource {
    /// They are at the end of the log, in memory.
    Log,
    /// A worker has read them.
    Loaded(LoadedRecords),
    /// The fetch gets only the partition's offsets.
    Withheld,
}

/// A ListOffsets timestamp, with variants for its special negative values. A search carries the result of
/// [`storage::Log::cold_search`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampQuery {
    Latest,
    Earliest,
    /// The record with the largest timestamp (KIP-734).
    MaxTimestamp(Option<TimestampOffset>),
    /// KIP-405. Without tiered storage this equals `Earliest`.
    EarliestLocal,
    /// The last offset in remote storage (KIP-1005).
    LatestTiered,
    /// The first offset that is not in remote storage yet (KIP-1023).
    EarliestPendingUpload,
    At(Option<TimestampOffset>),
}

impl Partition {
    pub fn readable_end(&self, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::LogEnd => self.log.written_end(),
            Isolation::HighWatermark => self.high_watermark,
            Isolation::Committed => self.last_stable_offset(),
        }
    }

    /// A follower waits at damage as at the log end, so that it learns the high watermark: Apache Kafka serves the leader's repair
    /// only up to there. It also waits at suspect batches, because its copy would pass for a sound one and confirm them. Past the
    /// high watermark it gets those, because the repair could not read its log there.
    fn end_of_read(&self, request: &ReadRequest) -> Offset {
        let end = self.readable_end(request.isolation);
        match request.isolation {
            Isolation::LogEnd if self.log.is_unreadable_at(request.offset) => end.min(request.offset),
            Isolation::LogEnd if request.offset <= self.high_watermark => {
                end.min(self.log.next_suspect_offset(request.offset).unwrap_or(Offset::MAX))
            }
            _ => end,
        }
    }

    fn check_reader(&self, reader: Reader, claimed_epoch: LeaderEpoch) -> Result<(), ErrorCode> {
        self.check_epoch(claimed_epoch)?;
        match (&self.role, reader) {
            // The replica may be so new that this leader's metadata lacks it. One that sends no
            // epoch is told to refresh its own metadata.
            (Role::Leader(_), Reader::Follower { id, .. }) if !self.is_replica(id) => match claimed_epoch {
                LeaderEpoch(..0) => Err(ErrorCode::NotLeaderOrFollower),
                _ => Err(ErrorCode::UnknownLeaderEpoch),
            },
            (Role::Leader(_), _) | (Role::Follower { .. }, Reader::Consumer { from_any_replica: true }) => Ok(()),
            _ => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Plans the read for a fetch. This does not update a follower's position;
    /// [`Partition::on_follower_fetch`] does.
    pub fn read(
        &mut self,
        request: &ReadRequest,
        reader: Reader,
        source: RecordSource,
    ) -> Result<ReadResult, ReadFailure> {
        self.check_reader(reader, request.leader_epoch)?;
        let in_log = (self.log.log_start_offset()..=self.log.end_offset()).contains(&request.offset);
        if !in_log && !self.is_leader() {
            // DIFFERS: For an offset outside a follower's log Kafka returns OFFSET_OUT_OF_RANGE, so
            // a consumer with stale metadata resets its position only because a replica lags. Here
            // the follower returns NOT_LEADER_OR_FOLLOWER.
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        let mut result = ReadResult {
            high_watermark: self.high_watermark,
            last_stable_offset: self.last_stable_offset(),
            log_start: self.log.log_start_offset(),
            diverging: None,
            plan: None,
            aborted: Vec::new(),
        };
        if self.diverges(request) {
            let ends = self.end_of_epoch(request.last_fetched_epoch);
            result.diverging = Some(ends.ok_or(ErrorCode::OffsetOutOfRange)?);
            return Ok(result);
        }
        if request.offset < self.log.local_start() && in_log && matches!(reader, Reader::Follower { .. }) {
            return Err(ErrorCode::OffsetMovedToTieredStorage.into());
        }
        let upto = self.end_of_read(request);
        match source {
            // The high watermark may have passed older records since the fetch was planned.
            RecordSource::Log
                if self.log.knows_position(request.offset)
                    && !self.log.remote_head().contains(&request.offset)
                    && self.knows_aborts(request) => {}
            RecordSource::Loaded(loaded) if in_log && (request.whole_first || loaded.plan.len <= request.bytes_max) => {
                return Ok(ReadResult { plan: Some(loaded.plan), aborted: loaded.aborted, ..result });
            }
            _ => return if in_log { Ok(result) } else { Err(ErrorCode::OffsetOutOfRange.into()) },
        }
        let plan = self.log.read(request.offset, request.bytes_max, request.whole_first, Some(upto))?;
        if request.isolation == Isolation::Committed && plan.len > 0 {
            let upto = upto.min(self.log.end_of_plan(&plan));
            result.aborted = self.log.aborted_transactions(request.offset, upto).map_err(ReadFailure::Storage)?;
        }
        result.plan = (plan.len > 0).then_some(plan);
        Ok(result)
    }

    /// Whether a worker has to read the records for this request first.
    pub fn is_cold(&self, request: &ReadRequest, reader: Reader, now: Now) -> bool {
        (self.log.local_start()..self.end_of_read(request)).contains(&request.offset)
            && !(self.log.is_hot(request.offset, now) && self.knows_aborts(request))
            && self.check_reader(reader, request.leader_epoch).is_ok()
            && !self.diverges(request)
    }

    /// Whether the records for a consumer's request have to come from remote storage.
    #[inline]
    pub fn is_remote(&self, request: &ReadRequest, reader: Reader) -> bool {
        request.offset < self.log.local_start()
            && request.offset >= self.log.log_start_offset()
            && matches!(reader, Reader::Consumer { .. })
            && self.check_reader(reader, request.leader_epoch).is_ok()
            && !self.diverges(request)
    }

    /// Whether the log has the aborted transactions in memory that this request needs.
    fn knows_aborts(&self, request: &ReadRequest) -> bool {
        request.isolation != Isolation::Committed || self.log.knows_aborts(request.offset)
    }

    pub fn cold_read(&self, request: &ReadRequest) -> Option<ColdRead> {
        self.log.cold_read(self.record_query(request))
    }

    pub fn record_query(&self, request: &ReadRequest) -> RecordQuery {
        RecordQuery {
            offset: request.offset,
            upto: self.end_of_read(request),
            bytes_max: request.bytes_max,
            with_aborted: request.isolation == Isolation::Committed,
            with_bytes: false,
        }
    }

    /// Whether the reader's log diverges from this one in its last fetched epoch.
    pub(crate) fn diverges(&self, request: &ReadRequest) -> bool {
        if !request.last_fetched_epoch.is_known() {
            return false;
        }
        let ends = self.end_of_epoch(request.last_fetched_epoch);
        ends.is_none_or(|ends| ends.epoch < request.last_fetched_epoch || ends.end_offset < request.offset)
    }

    /// The bytes that a delayed fetch would return, counted up to `enough`. An error counts as
    /// enough, so that the fetch completes and reports it. So does the remote head.
    pub fn readable_bytes(
        &self,
        request: &ReadRequest,
        reader: Reader,
        loaded: Option<&LoadedRecords>,
        enough: u64,
    ) -> u64 {
        if self.check_reader(reader, request.leader_epoch).is_err() {
            return u64::MAX;
        }
        let (start, end) = (self.log.local_start(), self.log.end_offset());
        if request.offset < start || request.offset > end || self.diverges(request) {
            return u64::MAX;
        }
        let upto = self.end_of_read(request);
        if request.offset >= upto { 0 } else { self.log.bytes_from(request.offset, upto, loaded, enough) }
    }

    /// Rule 4 and KIP-79, 207, 734: looks up an offset by timestamp. A follower answers only with
    /// `from_any_replica`.
    pub fn offset_for(
        &self,
        query: TimestampQuery,
        isolation: Isolation,
        leader_epoch: LeaderEpoch,
        from_any_replica: bool,
    ) -> Result<Option<TimestampOffset>, ErrorCode> {
        self.check_epoch(leader_epoch)?;
        let upto = self.readable_end(isolation);
        let is_high_watermark_stale = match &self.role {
            // KIP-207: a new leader's high watermark may still be below its predecessor's, and
            // returning it could move a consumer's position backwards.
            Role::Leader(leader) => isolation != Isolation::LogEnd && self.high_watermark < leader.epoch_start,
            Role::Follower { .. } if from_any_replica => false,
            _ => return Err(ErrorCode::NotLeaderOrFollower),
        };
        let epoch_at = |offset: Offset| self.log.epochs().epoch_at(offset).filter(|e| e.is_known());
        let at = |offset: Offset| TimestampOffset { timestamp: -1, offset, leader_epoch: epoch_at(offset) };
        let copied_end = self.copied_end.filter(|_| self.log.config().is_tiered);
        match query {
            TimestampQuery::Earliest => Ok(Some(at(self.log.log_start_offset()))),
            TimestampQuery::EarliestLocal => Ok(Some(at(self.log.local_start()))),
            TimestampQuery::LatestTiered => {
                Ok(copied_end.filter(|end| *end > self.log.log_start_offset()).map(|end| at(end - 1)))
            }
            // DIFFERS: Kafka knows no first offset that is pending upload while the active segment is empty. Zwirn answers the log end.
            TimestampQuery::EarliestPendingUpload => Ok(copied_end.map(|end| at(end.max(self.log.local_start())))),
            TimestampQuery::Latest if is_high_watermark_stale => Err(ErrorCode::OffsetNotAvailable),
            // A copy has no batch of its leader's epoch.
            TimestampQuery::Latest if self.access == Access::Mirror => Ok(Some(at(upto))),
            TimestampQuery::Latest => {
                let leader_epoch = Some(self.state.leader_epoch).filter(|e| e.is_known());
                Ok(Some(TimestampOffset { timestamp: -1, offset: upto, leader_epoch }))
            }
            TimestampQuery::MaxTimestamp(found) => Ok(found.filter(|found| found.offset < upto)),
            TimestampQuery::At(found) => {
                let found = found.filter(|found| found.offset < upto);
                if found.is_none() && is_high_watermark_stale {
                    return Err(ErrorCode::OffsetNotAvailable);
                }
                Ok(found)
            }
        }
    }

    /// Answers OffsetForLeaderEpoch (rule 12). Returns `None` if the epoch is newer than any that
    /// this leader knows.
    pub fn end_offset_for_epoch(
        &self,
        claimed: LeaderEpoch,
        epoch: LeaderEpoch,
    ) -> Result<Option<EpochEnd>, ErrorCode> {
        self.check_epoch(claimed)?;
        if !self.is_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        Ok(self.end_of_epoch(epoch))
    }

    #[inline]
    fn end_of_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        self.log.epochs().end_offset_for(epoch, self.log.end_offset()).or_else(|| self.end_of_later_epoch(epoch))
    }

    /// This follower's fetch offset, log start offset and last epoch. The epoch is −1 if the log
    /// has none.
    pub fn fetch_position(&self) -> (Offset, Offset, LeaderEpoch) {
        let end = self.log.end_offset();
        (end, self.log.log_start_offset(), self.log.latest_epoch().unwrap_or(LeaderEpoch::NONE))
    }

    pub fn tick(&mut self, now: Now) -> Result<(), StorageError> {
        self.log.poll(now)?;
        Ok(())
    }
}
