//! Reads the partitions in a fetch's plan, and records in the session what was sent.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::FetchTopic;
use protocol::wire::{Records, UnknownTags, Uuid};
use replication::{ReadFailure, ReadResult, Reader, RecordSource, SessionEntry};
use security::acl::{Operation, ResourceType};
use storage::{COPY_BYTES_MAX, LoadedRecords, ReadPlan, StorageError};

use super::fetch_plan::{Action, PlannedPartition, ReadyFetch, read_request};
use crate::effect::Region;
use crate::replicas::following::responses::{COMPACTED_END_TAG, EPOCHS_TAG, encode_epochs};
use crate::replicas::purgatory::{FetchSource, FetchWait};
use crate::replicas::{Outcome, Replicas, World};

/// The content of a fetch response.
#[derive(Default)]
pub(crate) struct FetchResult {
    pub partitions: Vec<(PartitionKey, Result<PartitionRead, ErrorCode>)>,
    /// The locations of the external records in `partitions`.
    pub regions: Vec<Region>,
    /// For a fetch by topic names: the names of the topics in `partitions`.
    pub names: BTreeMap<Uuid, String>,
    /// For a fetch by topic names: the partitions of topics that do not exist.
    pub unknown: Vec<(String, i32, ErrorCode)>,
    pub bytes: u64,
}

pub(crate) struct PartitionRead {
    pub state: ReadResult,
    pub records: Records<'static>,
    pub preferred_replica: Option<i32>,
    pub tags: UnknownTags,
    /// It is −1 for a consumer, and if delete-records alone explains the log start.
    requested_start: i64,
    /// The throttle or the response size limit has held back some records.
    has_more: bool,
}

impl PartitionRead {
    fn is_news(&self, entry: &SessionEntry) -> bool {
        !self.records.is_empty()
            || self.state.diverging.is_some_and(|end| end.epoch >= 0)
            || self.preferred_replica.is_some()
            || self.offsets() != entry.sent()
    }

    fn offsets(&self) -> [i64; 3] {
        [self.state.high_watermark, self.state.log_start, self.requested_start]
    }
}

impl Replicas {
    pub fn read(&mut self, fetch: &mut ReadyFetch, world: &World<'_>) -> FetchResult {
        let plan = fetch.plan.take().unwrap_or_else(|| self.plan_fetch(&fetch.wait, world));
        let mut loaded = std::mem::take(&mut fetch.wait.loaded);
        let (wait, mut result) = (&fetch.wait, FetchResult::default());
        for part in &plan.partitions {
            if result.bytes >= u64::from(wait.max_bytes.max(1)) && !wait.is_full {
                break;
            }
            let read = self.read_partition(part, loaded.remove(&part.key), wait, &mut result, world);
            if read.is_ok() {
                self.note_early_follower(part, wait, world);
            }
            self.note_sent(part.key, read.as_ref().ok(), wait);
            if wait.is_full || read.as_ref().map_or(true, |read| read.is_news(&part.entry)) {
                result.partitions.push((part.key, read));
            }
        }
        if wait.reply.version < FetchTopic::TOPIC_ID_SINCE {
            self.add_names(wait, &mut result, world);
        }
        result
    }

    fn read_partition(
        &mut self,
        &PlannedPartition { key, ref entry, action }: &PlannedPartition,
        loaded: Option<Result<LoadedRecords, ErrorCode>>,
        wait: &FetchWait,
        result: &mut FetchResult,
        world: &World<'_>,
    ) -> Result<PartitionRead, ErrorCode> {
        let loaded = loaded.filter(|_| action == Action::Loaded).transpose()?;
        let replica = match self.table.get_mut(key) {
            _ if action == Action::Deny => return Err(ErrorCode::TopicAuthorizationFailed),
            None => return Err(self.missing(key, wait.reply.version >= FetchTopic::TOPIC_ID_SINCE, world.image)),
            Some(replica) => replica,
        };
        let is_withheld = matches!(action, Action::Throttle | Action::Redirect(_))
            // An earlier partition of this response may have used up the budget for copies.
            || self.pacer.holds_fetch(&replica.partition, (wait.reader, entry.offset), world);
        let left = u64::from(wait.max_bytes).saturating_sub(result.bytes) as u32;
        let bytes_max = if is_withheld { 0 } else { entry.bytes_max.min(left) };
        let request = read_request(entry, wait.isolation, bytes_max, result.bytes == 0 && !is_withheld);
        let source = match (action, loaded) {
            (Action::Read, _) => RecordSource::Log,
            (_, Some(records)) if replica.partition.log().still_has(&records) => RecordSource::Loaded(records),
            _ => RecordSource::Withheld,
        };
        let mut state = match replica.partition.read(&request, wait.reader, source) {
            Ok(state) => state,
            Err(ReadFailure::Code(ErrorCode::OffsetOutOfRange)) => {
                return Err(self.on_out_of_range(key, entry.offset, wait));
            }
            Err(failure) => return Err(self.on_read_failure(key, failure, world)),
        };
        let is_empty = state.plan.is_none() && state.diverging.is_none();
        let has_more =
            is_withheld || (is_empty && replica.partition.readable_bytes(&request, wait.reader, None, 1) > 0);
        let records = match state.plan.take().map(|plan| records_of(plan, &mut result.regions)) {
            None => Records::EMPTY,
            Some(Ok(records)) => records,
            Some(Err(error)) => {
                self.failures.push(StorageError { path: replica.partition.log().dir().to_owned(), error });
                return Err(ErrorCode::KafkaStorageError);
            }
        };
        result.bytes += records.len() as u64;
        if !records.is_empty() && replica.throttled().leading && self.throttles.limits_leader() {
            self.throttles.sent(records.len() as u64, world.now);
        }
        self.pacer.on_sent(&replica.partition, (wait.reader, entry.offset), records.len(), world);
        let preferred_replica = if let Action::Redirect(id) = action { Some(id) } else { None };
        let is_follower = matches!(wait.reader, Reader::Follower { .. });
        let compacted_end = replica.partition.log().compacted_end().filter(|end| is_follower && entry.offset < *end);
        let is_copied = is_follower && !records.is_empty();
        let epochs =
            if is_copied { encode_epochs(replica.partition.log().epochs_for_copy(entry.offset)) } else { None };
        let requested_start = replica.partition.log().requested_start().filter(|_| is_follower).unwrap_or(-1);
        let is_news = entry.log_start < state.log_start || entry.sent_requested_start != requested_start;
        let tags =
            if requested_start >= 0 && is_news { self.log_start_tags(key, false) } else { UnknownTags::default() };
        let tags = if is_follower { self.rollback.add_pause_tag(key.topic_id, tags) } else { tags };
        let tags = if let Some(end) = compacted_end { tags.and(COMPACTED_END_TAG, &end.to_be_bytes()) } else { tags };
        let tags = if let Some(epochs) = epochs { tags.and(EPOCHS_TAG, &epochs) } else { tags };
        Ok(PartitionRead { state, records, preferred_replica, tags, requested_start, has_more })
    }

    /// Returns the error for an offset outside the log, and reports a consumer that has fallen behind its start.
    #[cold]
    #[inline(never)]
    fn on_out_of_range(&mut self, key: PartitionKey, offset: i64, wait: &FetchWait) -> ErrorCode {
        let Some(log) = self.get(key).map(|partition| partition.log()) else { return ErrorCode::OffsetOutOfRange };
        // DIFFERS: A Kafka leader that was replaced while it was cut off or frozen answers OFFSET_OUT_OF_RANGE to a
        // reader of its successor's records, which then resets its position. Zwirn sends that reader to the current
        // leader.
        if offset > log.end_offset() && self.peers.may_be_replaced() {
            return ErrorCode::NotLeaderOrFollower;
        }
        let log_start = log.log_start_offset();
        if let Some(conn) = wait.reply.to.conn()
            && !matches!(wait.reader, Reader::Follower { .. })
            && (0..log_start).contains(&offset)
        {
            self.outcomes.push(Outcome::ConsumerOvertaken { conn, key, offset, log_start });
        }
        ErrorCode::OffsetOutOfRange
    }

    #[cold]
    pub(in crate::replicas) fn on_read_failure(
        &mut self,
        key: PartitionKey,
        failure: ReadFailure,
        world: &World<'_>,
    ) -> ErrorCode {
        match failure {
            ReadFailure::Code(ErrorCode::CorruptMessage) => {
                self.check_damage(key, world);
                // A retriable error makes the reader get the records after the repair, or from another replica.
                let is_retriable = self.awaits_repair(key);
                if is_retriable { ErrorCode::KafkaStorageError } else { ErrorCode::CorruptMessage }
            }
            ReadFailure::Code(code) => code,
            ReadFailure::Storage(error) => {
                self.failures.push(error);
                ErrorCode::KafkaStorageError
            }
        }
    }

    /// A follower that fetched before this broker knew of its leadership does not have to fetch again to be counted.
    fn note_early_follower(&mut self, part: &PlannedPartition, wait: &FetchWait, world: &World<'_>) {
        if let Reader::Follower { id, broker_epoch } = wait.reader
            && self.get(part.key).is_some_and(|partition| partition.is_position_unknown(id))
        {
            let read = read_request(&part.entry, wait.isolation, 0, false);
            self.note_fetch(part.key, &read, id, part.entry.log_start, broker_epoch, world);
        }
    }

    /// `read` is `None` after an error. A partition with records or an error stays ready until its reader moves on, so
    /// that a repeated fetch gets them again.
    fn note_sent(&mut self, key: PartitionKey, read: Option<&PartitionRead>, wait: &FetchWait) {
        let FetchSource::Session(id) = wait.source else { return };
        let Some(session) = self.sessions.get_mut(id) else { return };
        let Some(read) = read else { return session.record_sent(key, [-1; 3]) };
        session.record_sent(key, read.offsets());
        if !read.records.is_empty() {
            session.move_to_back(key);
        } else if !read.has_more {
            session.mark_idle(key);
        }
    }

    fn add_names(&mut self, wait: &FetchWait, result: &mut FetchResult, world: &World<'_>) {
        let Some(session) = wait.source.session(&mut self.sessions) else { return };
        for (key, _) in &result.partitions {
            result
                .names
                .entry(key.topic_id)
                .or_insert_with(|| session.name_of(key.topic_id).unwrap_or_default().to_owned());
        }
        let rights = wait.rights(world);
        result.unknown.extend(session.missing().map(|(name, partition)| {
            let may_read = rights.may(Operation::Read, ResourceType::Topic, name);
            let code = if may_read { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::TopicAuthorizationFailed };
            (name.to_owned(), partition, code)
        }));
    }
}

/// Copies a short range, and leaves a long one in its file for sendfile.
pub(in crate::replicas) fn records_of(plan: ReadPlan, regions: &mut Vec<Region>) -> std::io::Result<Records<'static>> {
    let is_long = plan.len > COPY_BYTES_MAX && plan.loaded.is_none();
    let Some(file) = plan.file.as_ref().filter(|file| is_long && file.raw_fd().is_some()) else {
        return Ok(Records::Inline(plan.bytes()?.into()));
    };
    regions.push(Region { file: file.clone(), at: plan.at, len: plan.len });
    Ok(Records::External { len: plan.len, id: regions.len() as u64 - 1 })
}
