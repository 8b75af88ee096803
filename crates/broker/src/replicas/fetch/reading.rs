//! Begins a fetch in its session, reads the partitions in its plan, and records in the session what was sent.

use std::collections::BTreeMap;

use locks::Queue;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::FetchTopic;
use protocol::wire::{Records, UnknownTags, Uuid};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::{
    FetchSession, Isolation, ReadFailure, ReadRequest, ReadResult, Reader, RecordSource, SessionEntry, SessionOwner,
};
use security::acl::{Operation, ResourceType};
use storage::{COPY_BYTES_MAX, LoadedRecords, ReadPlan, StorageError};

use super::fetch_plan::{Action, FetchPlan, PlannedPartition, ReadyFetch, read_request};
use crate::effect::Region;
use crate::gateway::Context;
use crate::health::PeerHealth;
use crate::planted::PlantedFaults;
use crate::replicas::following::responses::{COMPACTED_END_TAG, add_epochs_tag, log_start_tags};
use crate::replicas::pacing::Pacer;
use crate::replicas::throttles::Throttles;
use crate::replicas::upkeep::rollback::RollbackGuard;
use crate::replicas::{
    Agenda, FetchSource, FetchWait, Notice, Outcome, Purgatory, Repair, Replica, ReplicaTable, ServiceState, Sessions,
    World,
};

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
    pub preferred_replica: Option<NodeId>,
    pub tags: UnknownTags,
    /// It is −1 for a consumer, and if delete-records alone explains the log start.
    requested_start: Offset,
    /// The throttle or the response size limit has held back some records.
    has_more: bool,
}

impl PartitionRead {
    fn is_news(&self, entry: &SessionEntry) -> bool {
        !self.records.is_empty()
            || self.state.diverging.is_some_and(|end| end.epoch.is_known())
            || self.preferred_replica.is_some()
            || self.offsets() != entry.sent()
    }

    fn offsets(&self) -> [Offset; 3] {
        [self.state.high_watermark, self.state.log_start, self.requested_start]
    }
}

/// The state of a partition that the last response sent to the reader.
#[derive(Clone, Copy)]
pub(in crate::replicas) struct SentState {
    offsets: [Offset; 3],
    has_records: bool,
    /// The partition has nothing more to report. One with records or an error stays ready until its reader moves on, so that a
    /// repeated fetch gets them again.
    is_idle: bool,
}

impl SentState {
    fn of(read: &Result<PartitionRead, ErrorCode>) -> SentState {
        let Ok(read) = read else {
            return SentState { offsets: [Offset::NONE; 3], has_records: false, is_idle: false };
        };
        let has_records = !read.records.is_empty();
        SentState { offsets: read.offsets(), has_records, is_idle: !has_records && !read.has_more }
    }
}

/// Reads a fetch's partitions, and records a follower's position. Several threads may read at once.
pub(in crate::replicas) struct FetchReader<'a> {
    pub table: &'a ReplicaTable,
    pub purgatory: &'a Purgatory,
    pub throttles: &'a Throttles,
    pub pacer: &'a Pacer,
    pub peers: &'a PeerHealth,
    pub rollback: &'a RollbackGuard,
    pub repair: &'a Repair,
    pub service: ServiceState,
    pub planted: &'a PlantedFaults,
    pub notices: &'a Queue<Notice>,
}

impl FetchReader<'_> {
    /// Rule 3: a follower's fetch offset reports its log end.
    #[inline]
    pub fn note_follower(&self, request: &FetchRequest<'_>, reader: Reader, agenda: &mut Agenda, world: &World<'_>) {
        for topic in &request.topics {
            for p in &topic.partitions {
                let Some(mut replica) = self.table.visit(PartitionKey::new(topic.topic_id, p.partition)) else {
                    continue;
                };
                let read = ReadRequest {
                    offset: Offset(p.fetch_offset),
                    bytes_max: p.partition_max_bytes.cast_unsigned(),
                    whole_first: false,
                    isolation: Isolation::LogEnd,
                    leader_epoch: LeaderEpoch(p.current_leader_epoch),
                    last_fetched_epoch: LeaderEpoch(p.last_fetched_epoch),
                };
                self.note_fetch(&mut replica, &read, reader, Offset(p.log_start_offset), agenda, world);
            }
        }
    }

    fn note_fetch(
        &self,
        Replica { partition, .. }: &mut Replica,
        read: &ReadRequest,
        reader: Reader,
        log_start: Offset,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) {
        let (Reader::Follower { id, broker_epoch }, key) = (reader, partition.key) else { return };
        // A late fetch from before a restart may name records that the follower has lost since (KIP-903).
        if partition.has_later_fetch(id, broker_epoch)
            && world.image.brokers.get(&id).is_none_or(|b| b.epoch != broker_epoch)
        {
            return;
        }
        let moved = partition.on_follower_fetch(read, id, log_start, broker_epoch, world.now);
        if moved || self.purgatory.has_waiting_deletes(key) {
            agenda.touch(key);
        }
        // A former leader's probe asks beyond the log end. It is no position, and an idle partition gets no later one.
        if partition.might_expand(id) && read.offset <= partition.log().end_offset() {
            // Rule 26: a follower that asks for no records has a full disk, and the controller would refuse it.
            match read.bytes_max {
                0 => _ = partition.discard_stale_positions(|other| other == id, world.now),
                _ => self.notices.push(Notice::ReviewIsr(key)),
            }
        }
        // A follower that has lost its oldest segments keeps its start, so its start shows what was deleted.
        if partition.log().unconfirmed_offsets().is_some_and(|offsets| offsets.start < log_start) {
            let failure = partition.move_log_start(|log| log.confirm_start(log_start, world.now)).err();
            self.notices.extend([Notice::CheckDamage(key)].into_iter().chain(failure.map(Notice::StorageFailed)));
        }
    }

    #[inline]
    pub fn read(
        &self,
        fetch: &mut ReadyFetch,
        mut plan: FetchPlan,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) -> FetchResult {
        let mut loaded = std::mem::take(&mut fetch.wait.loaded);
        let (wait, mut result) = (&fetch.wait, FetchResult::default());
        for part in &mut plan.partitions {
            if result.bytes >= u64::from(wait.max_bytes.max(1)) && !wait.is_full {
                break;
            }
            let read = self.read_partition(part, loaded.remove(&part.key), wait, &mut result, agenda, world);
            part.sent = Some(SentState::of(&read));
            if wait.is_full || read.as_ref().map_or(true, |read| read.is_news(&part.entry)) {
                result.partitions.push((part.key, read));
            }
        }
        if self.planted.forget_changes_during_read.is_on() {
            plan.changes = u64::MAX;
        }
        wait.source.update(|session| note_sent(session, &plan));
        if wait.reply.version < FetchTopic::TOPIC_ID_SINCE {
            // Only the session has the names.
            if wait.source.inspect(|session| add_names(session, wait, &mut result, self.service, world)).is_none() {
                return FetchResult::default();
            }
        }
        result
    }

    fn read_partition(
        &self,
        &PlannedPartition { key, ref entry, action, .. }: &PlannedPartition,
        loaded: Option<Result<LoadedRecords, ErrorCode>>,
        wait: &FetchWait,
        result: &mut FetchResult,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) -> Result<PartitionRead, ErrorCode> {
        let loaded = loaded.filter(|_| action == Action::Loaded).transpose()?;
        if action == Action::Deny {
            return Err(ErrorCode::TopicAuthorizationFailed);
        }
        let by_id = wait.reply.version >= FetchTopic::TOPIC_ID_SINCE;
        let mut replica =
            self.table.visit(key).ok_or_else(|| self.table.missing(key, by_id, world.image, self.service))?;
        let is_withheld = matches!(action, Action::Throttle | Action::Redirect(_))
            // An earlier partition of this response may have used up the budget for copies.
            || self.pacer.holds_fetch(&replica.partition, wait.reader, entry.offset, world);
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
            Err(failure) => {
                drop(replica);
                return Err(match failure {
                    ReadFailure::Code(ErrorCode::OffsetOutOfRange) => self.on_out_of_range(key, entry.offset, wait),
                    failure => self.on_read_failure(key, failure),
                });
            }
        };
        let (plan, partition) = (state.plan.take(), &replica.partition);
        let is_empty = plan.is_none() && state.diverging.is_none();
        let has_more = is_withheld || (is_empty && partition.readable_bytes(&request, wait.reader, None, 1) > 0);
        let bytes = plan.as_ref().map_or(0, |plan| plan.len as usize);
        if bytes > 0 && replica.throttled().leading {
            self.throttles.sent(bytes as u64, world.now);
        }
        self.pacer.on_sent(partition, wait.reader, entry.offset, bytes, world);
        let (mut tags, mut requested_start) = (UnknownTags::default(), Offset::NONE);
        if let Reader::Follower { id, .. } = wait.reader {
            (tags, requested_start) = self.tags_for_follower(&replica, entry);
            // A follower that fetched before this broker knew of its leadership does not have to fetch again to be counted.
            if partition.is_position_unknown(id) {
                let position = read_request(entry, wait.isolation, entry.bytes_max, false);
                self.note_fetch(&mut replica, &position, wait.reader, entry.log_start, agenda, world);
            }
        }
        let epochs =
            if wait.needs_epochs && bytes > 0 { replica.partition.log().epochs_for_copy(entry.offset) } else { &[] };
        let tags = add_epochs_tag(tags, epochs);
        // Only a pause shortens or replaces a file, so the bytes stay in place without the replica's lock.
        drop(replica);
        let records = match plan {
            None => Ok(Records::EMPTY),
            // The node's own request has no socket to send a file to.
            Some(plan) if wait.reply.to.conn().is_none() => plan.bytes().map(|bytes| Records::Inline(bytes.into())),
            Some(plan) => records_of(plan, &mut result.regions),
        };
        let records = records.map_err(|error| self.on_unreadable_file(key, error))?;
        result.bytes += records.len() as u64;
        let preferred_replica = if let Action::Redirect(id) = action { Some(id) } else { None };
        Ok(PartitionRead { state, records, preferred_replica, tags, requested_start, has_more })
    }

    /// Returns Zwirn's tagged fields, and the log start that delete-records has asked for.
    fn tags_for_follower(&self, replica: &Replica, entry: &SessionEntry) -> (UnknownTags, Offset) {
        let log = replica.partition.log();
        let requested_start = log.requested_start().unwrap_or(Offset::NONE);
        let is_news = entry.log_start < log.log_start_offset() || entry.sent_requested_start != requested_start;
        let tags =
            if requested_start.is_known() && is_news { log_start_tags(log, false) } else { UnknownTags::default() };
        let mut tags = self.rollback.add_pause_tag(replica.partition.key.topic_id, tags);
        if let Some(end) = log.compacted_end().filter(|end| entry.log_start.min(entry.offset) < *end) {
            tags = tags.and(COMPACTED_END_TAG, &end.0.to_be_bytes());
        }
        (tags, requested_start)
    }

    #[cold]
    pub fn on_unreadable_file(&self, key: PartitionKey, error: std::io::Error) -> ErrorCode {
        let path = self.table.partition(key).map(|partition| partition.log().dir().to_owned()).unwrap_or_default();
        self.on_read_failure(key, ReadFailure::Storage(StorageError { path, error }))
    }

    /// Returns the error for an offset outside the log, and reports a consumer that has fallen behind its start.
    #[cold]
    #[inline(never)]
    fn on_out_of_range(&self, key: PartitionKey, offset: Offset, wait: &FetchWait) -> ErrorCode {
        let Some(partition) = self.table.partition(key) else { return ErrorCode::OffsetOutOfRange };
        let log = partition.log();
        // DIFFERS: A Kafka leader that was replaced while it was cut off or frozen answers OFFSET_OUT_OF_RANGE to a
        // reader of its successor's records, which then resets its position. Zwirn sends that reader to the current
        // leader.
        if offset > log.end_offset() && self.peers.may_be_replaced() {
            return ErrorCode::NotLeaderOrFollower;
        }
        let log_start = log.log_start_offset();
        if let Some(conn) = wait.reply.to.conn()
            && !matches!(wait.reader, Reader::Follower { .. })
            && (Offset::ZERO..log_start).contains(&offset)
        {
            self.notices.push(Notice::Outcome(Outcome::ConsumerOvertaken { conn, key, offset, log_start }));
        }
        ErrorCode::OffsetOutOfRange
    }

    #[cold]
    pub fn on_read_failure(&self, key: PartitionKey, failure: ReadFailure) -> ErrorCode {
        match failure {
            ReadFailure::Code(ErrorCode::CorruptMessage) => {
                self.notices.push(Notice::CheckDamage(key));
                // A retriable error makes the reader get the records after the repair, or from another replica.
                let is_retriable = self.repair.awaits_repair(key, self.table);
                if is_retriable { ErrorCode::KafkaStorageError } else { ErrorCode::CorruptMessage }
            }
            ReadFailure::Code(code) => code,
            ReadFailure::Storage(error) => {
                self.notices.push(Notice::StorageFailed(error));
                ErrorCode::KafkaStorageError
            }
        }
    }
}

/// Returns the partitions that a request reads, and whether its response is a full one.
pub(in crate::replicas) fn fetch_source(
    request: &FetchRequest<'_>,
    reader: Reader,
    cx: &Context,
    sessions: &Sessions,
    notices: &Queue<Notice>,
    world: &World<'_>,
) -> Result<(FetchSource, bool), ErrorCode> {
    let owner = match reader {
        Reader::Follower { id, .. } => {
            if world.image.brokers.contains_key(&id) {
                sessions.on_follower_fetch(id, world.now.mono_ms + i64::from(request.max_wait_ms.max(0)));
            }
            SessionOwner::Follower
        }
        // Only a new session needs the client.
        Reader::Consumer { .. } if request.session_epoch != 0 => SessionOwner::Consumer(0),
        Reader::Consumer { .. } => SessionOwner::Consumer(cx.client_key().number()),
    };
    let mut orphans = Vec::new();
    let source = sessions.begin(request, cx, owner, world, &mut orphans);
    orphans.into_iter().for_each(|(id, code)| notices.push(Notice::RefuseFetch(id, code)));
    source
}

fn note_sent(session: &mut FetchSession, plan: &FetchPlan) {
    for (key, sent) in plan.partitions.iter().filter_map(|part| Some((part.key, part.sent?))) {
        session.record_sent(key, sent.offsets);
        if sent.has_records {
            session.move_to_back(key);
        } else if sent.is_idle {
            session.mark_idle(key, plan.changes);
        }
    }
}

fn add_names(
    session: &FetchSession,
    wait: &FetchWait,
    result: &mut FetchResult,
    service: ServiceState,
    world: &World<'_>,
) {
    for (key, _) in &result.partitions {
        result
            .names
            .entry(key.topic_id)
            .or_insert_with(|| session.name_of(key.topic_id).unwrap_or_default().to_owned());
    }
    let rights = wait.rights(world);
    result.unknown.extend(session.missing_in_order().map(|(name, partition)| {
        let may_read = rights.may(Operation::Read, ResourceType::Topic, name);
        let code = if may_read { service.unknown_partition_error() } else { ErrorCode::TopicAuthorizationFailed };
        (name.to_owned(), partition, code)
    }));
}

/// Copies a short range. A long one stays in its file for sendfile, or in the buffer into which a worker has read it.
pub(in crate::replicas) fn records_of(plan: ReadPlan, regions: &mut Vec<Region>) -> std::io::Result<Records<'static>> {
    let len = plan.len;
    regions.push(match plan {
        ReadPlan { loaded: Some(bytes), .. } if len > COPY_BYTES_MAX => Region::Loaded(bytes),
        ReadPlan { file: Some(file), at, .. } if len > COPY_BYTES_MAX && file.raw_fd().is_some() => {
            Region::File { file, at, len }
        }
        _ => return Ok(Records::Inline(plan.bytes()?.into())),
    });
    Ok(Records::External { len, id: regions.len() as u64 - 1 })
}
