//! Applies a leader's responses to this broker's followers (rules 12 to 15).

use chronicle::LOG_START_TAG;
use locks::Queue;
use protocol::codec::decode_all;
use protocol::enums::list_offsets_timestamp;
use protocol::error::ErrorCode;
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::list_offsets_response::ListOffsetsPartitionResponse;
use protocol::messages::{FetchResponse, ListOffsetsRequest};
use protocol::wire::{Records, UnknownTags};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::{FetchPosition, FetchResult, FetcherOutcome, FollowerAppend, Partition};
use storage::quarantine::Reason;
use storage::{AppendError, EpochEnd, EpochEntry, LeaderStart, Log, Payload, StorageError, Truncation};

use super::fetchers::{FetcherId, Fetchers};
use crate::links::Peer;
use crate::replicas::pacing::{Chunk, Pacer};
use crate::replicas::throttles::Throttles;
use crate::replicas::upkeep::rollback::RollbackGuard;
use crate::replicas::{Agenda, LogDirs, Notice, Outcome, PeerRequest, Purgatory, Replica, ReplicaTable, World};

/// Metadata reaches brokers at different times, so a follower retries soon after a metadata mismatch.
const METADATA_BACKOFF_MS: i64 = 20;
/// A follower whose disk is behind drops the fetched records and asks again after this time.
const CONGESTION_BACKOFF_MS: i64 = 50;
/// A follower that cannot fetch without its leader's log start repeats a failed ListOffsets request after this time.
const OFFSETS_BACKOFF_MS: i64 = 100;
/// A follower with a full disk fetches this often. It drops the records, and takes the offsets that let it delete its own.
const FULL_BACKOFF_MS: i64 = 5_000;
/// Only an operator can end a denial, and each attempt logs a warning.
const DENIAL_BACKOFF_MS: i64 = 10_000;

/// This field of a partition in a fetch response has the leader's [`storage::Log::compacted_end`].
pub(in crate::replicas) const COMPACTED_END_TAG: u32 = chronicle::TAG + 15;

fn tagged_compacted_end(tags: &UnknownTags) -> Option<Offset> {
    let bytes = tags.get(COMPACTED_END_TAG)?;
    bytes.first_chunk().map(|offset| Offset(i64::from_be_bytes(*offset)))
}

/// This field of a partition in a fetch response has the leader's [`storage::Log::epochs_for_copy`]. A follower always gets it. A mirror
/// asks for it with an empty field of this number in its request.
pub(crate) const EPOCHS_TAG: u32 = chronicle::TAG + 17;
/// One response can span all epochs of an old, small log. This many take 1 MiB.
const TAGGED_EPOCHS_MAX: usize = 1 << 16;

#[inline]
pub(in crate::replicas) fn add_epochs_tag(tags: UnknownTags, epochs: &[EpochEntry]) -> UnknownTags {
    if epochs.is_empty() {
        return tags;
    }
    let fields = epochs.iter().take(TAGGED_EPOCHS_MAX).flat_map(|entry| [entry.epoch.0.into(), entry.start_offset.0]);
    tags.and(EPOCHS_TAG, &fields.flat_map(i64::to_be_bytes).collect::<Vec<_>>())
}

pub(super) fn tagged_epochs(tags: &UnknownTags) -> Option<Vec<EpochEntry>> {
    let bytes = tags.get(EPOCHS_TAG)?;
    let entry = |[epoch, start]: &[[u8; 8]; 2]| {
        let epoch = LeaderEpoch(u32::try_from(i64::from_be_bytes(*epoch)).ok()?.try_into().ok()?);
        Some(EpochEntry { epoch, start_offset: Offset(i64::from_be_bytes(*start)) })
    };
    bytes.as_chunks().0.as_chunks().0.iter().take(TAGGED_EPOCHS_MAX).map(entry).collect()
}

fn tagged_start(offset: Offset, tags: &UnknownTags) -> Option<LeaderStart> {
    tags.get(LOG_START_TAG).and_then(|bytes| LeaderStart::from_tag(offset, bytes))
}

/// A start without a reason counts as a user's deletion.
pub(crate) fn leader_start(offset: Offset, tags: &UnknownTags) -> LeaderStart {
    tagged_start(offset, tags).unwrap_or(LeaderStart::requested(offset))
}

pub(super) fn diverging_epoch(data: &PartitionData<'_>) -> Option<EpochEnd> {
    let (epoch, end_offset) = (LeaderEpoch(data.diverging_epoch.epoch), Offset(data.diverging_epoch.end_offset));
    (epoch.is_known() && end_offset.is_known()).then_some(EpochEnd { epoch, end_offset })
}

/// Returns the tagged fields that explain a log start. If delete-records alone explains it, only a tool needs them.
pub(crate) fn log_start_tags(log: &Log, is_for_tool: bool) -> UnknownTags {
    let start = log.start_as_leader().or(is_for_tool.then(|| LeaderStart::requested(log.log_start_offset())));
    start.map(|start| UnknownTags::one(LOG_START_TAG, &start.to_tag())).unwrap_or_default()
}

/// A follower's ListOffsets request for the end or the start of its leader's log.
pub(crate) struct OffsetQuery {
    pub leader: NodeId,
    pub key: PartitionKey,
    pub asks_latest: bool,
    /// The follower's leader epoch and log end. The response is outdated if either has changed.
    position: (LeaderEpoch, Offset),
}

/// Appends the records of a fetch response. Work that needs a pause becomes a [`Notice`].
pub(in crate::replicas) struct ResponseHandler<'a> {
    pub table: &'a ReplicaTable,
    pub dirs: &'a LogDirs,
    pub fetchers: &'a Fetchers,
    pub throttles: &'a Throttles,
    pub pacer: &'a Pacer,
    pub rollback: &'a RollbackGuard,
    pub notices: &'a Queue<Notice>,
}

impl ResponseHandler<'_> {
    #[inline]
    pub fn on_fetch_answer(
        &self,
        id: FetcherId,
        version: i16,
        body: Payload<'_>,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) {
        let Some(mut fetcher) = self.fetchers.lock(id) else { return };
        agenda.fetchers.push(id);
        let leader = id.leader;
        let mut response: FetchResponse<'_> = match decode_all(body.bytes(), version) {
            Ok(response) => response,
            Err(error) => {
                tracing::warn!(leader = leader.0, %error, "a fetch response cannot be read");
                return fetcher.on_failure(world.now.mono_ms + world.config.replica_fetch_backoff_ms);
            }
        };
        let (source, mut is_denied) = (self.fetchers.source(id), false);
        if let Some(source) = source {
            source.translate_response(&mut response, world);
            fetcher.on_source_response(&response, body.len(), world.now);
        }
        let outcome = fetcher.on_response(&response, &mut |part| {
            is_denied |= part.data.error_code == ErrorCode::TopicAuthorizationFailed as i16;
            let bytes = part.data.records.as_ref().map_or(0, Records::len);
            agenda.outcomes.push(Outcome::BytesReplicated { topic: part.key.topic_id, bytes });
            match source {
                Some(_) => self.on_source_fetched(part, body, agenda, world),
                None => self.on_fetched(leader, part, body, agenda, world),
            }
        });
        if let Err(code) = outcome {
            tracing::debug!(leader = leader.0, error = code.name(), "the fetch session is reset");
            let is_session = matches!(
                code,
                ErrorCode::FetchSessionIdNotFound
                    | ErrorCode::InvalidFetchSessionEpoch
                    | ErrorCode::FetchSessionTopicIdError
            );
            if !is_session {
                fetcher.on_failure(world.now.mono_ms + world.config.replica_fetch_backoff_ms);
            }
        }
        if is_denied {
            self.notices.extend(id.peer(world).map(|peer| Notice::Outcome(Outcome::FetchDenied(peer))));
        }
    }

    fn on_fetched(
        &self,
        leader: NodeId,
        part: FetchResult<'_>,
        body: Payload<'_>,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) -> FetcherOutcome {
        let FetchResult { key, position: asked, data } = part;
        let later = |ms: i64| FetcherOutcome::Backoff { until_ms: world.now.mono_ms + ms };
        if self.rollback.is_new_pause(key.topic_id, &data.unknown_tags) {
            self.notices.push(Notice::RetentionPaused(key.topic_id, data.unknown_tags.clone()));
        }
        let Some(mut replica) = self.table.visit(key) else { return FetcherOutcome::Unchanged };
        let partition = &mut replica.partition;
        if asked.leader_epoch != partition.leader_epoch() || asked.offset != partition.log().end_offset() {
            // The role changed while the request was in flight, so the response is stale.
            return FetcherOutcome::Moved;
        }
        if data.error_code != 0 {
            return later(self.on_refusal(leader, partition, ErrorCode::from_i16(data.error_code), world));
        }
        if let Some(ends) = diverging_epoch(data) {
            return self.on_divergence(partition, asked, ends, world);
        }
        let is_full = self.table.is_full(key);
        let records = body.narrowed_to(data.records.as_ref().filter(|_| !is_full).map_or(&[][..], |r| r.bytes()));
        if let Err(backoff) = self.reserve_room(&replica, records.len(), world) {
            return backoff;
        }
        let partition = &mut replica.partition;
        let (log_start, high_watermark) = (Offset(data.log_start_offset), Offset(data.high_watermark));
        let start = tagged_start(log_start, &data.unknown_tags);
        if let Some(wait_ms) = self.align_start(partition, log_start, start, world) {
            return later(wait_ms);
        }
        start.into_iter().for_each(|start| partition.log_mut().follow_requested_start(start.requested));
        partition.log_mut().set_leaders_compacted_end(tagged_compacted_end(&data.unknown_tags));
        partition.log_mut().set_leaders_epochs(tagged_epochs(&data.unknown_tags).unwrap_or_default());
        let fed = partition.append_as_follower(
            asked.offset,
            records,
            high_watermark,
            start.unwrap_or(LeaderStart::requested(log_start)),
            asked.leader_epoch,
            world.now,
        );
        if partition.log().lacks_epoch_at(log_start) {
            self.notices.push(Notice::AskOffset { leader, key, asks_latest: false });
        }
        let fed = match fed {
            Ok(fed) => fed,
            Err(error) => return self.on_append_error(partition, asked.offset, log_start, error, world),
        };
        self.report_log_start(key, &fed);
        if fed.appended || fed.high_watermark_moved {
            agenda.touch(key);
        }
        if is_full {
            return later(FULL_BACKOFF_MS);
        }
        let chunk = Chunk { offset: asked.offset, end: high_watermark, bytes: records.len() };
        self.on_appended(&mut replica, chunk, &fed, world)
    }

    /// Lowers the start of an empty log to its leader's. Returns how long the follower waits for that before it takes records.
    #[inline]
    fn align_start(
        &self,
        partition: &mut Partition,
        log_start: Offset,
        start: Option<LeaderStart>,
        world: &World<'_>,
    ) -> Option<i64> {
        if lacks_remote_head(partition.log(), log_start) {
            let start = start.unwrap_or(LeaderStart::requested(log_start));
            self.notices.push(Notice::Truncate(partition.key, Truncation::StartOver(start)));
            return Some(world.config.replica_fetch_backoff_ms);
        }
        if partition.log_mut().lower_start_if_empty(log_start) {
            self.notices.push(Notice::CheckDamage(partition.key));
        }
        partition.log_mut().poll_lowered_start().then_some(CONGESTION_BACKOFF_MS)
    }

    #[inline]
    pub(super) fn reserve_room(
        &self,
        replica: &Replica,
        bytes: usize,
        world: &World<'_>,
    ) -> Result<(), FetcherOutcome> {
        let later = |ms: i64| Err(FetcherOutcome::Backoff { until_ms: world.now.mono_ms + ms });
        if bytes == 0 {
            return Ok(());
        }
        if replica.is_congested() {
            return later(CONGESTION_BACKOFF_MS);
        }
        if !self.dirs.reserve_space(replica.dir(), bytes) && !self.dirs.may_use_reserve(replica) {
            self.dirs.notice_full(&"there is no free space for the leader's records", world.now);
            return later(world.config.replica_fetch_backoff_ms);
        }
        Ok(())
    }

    pub(super) fn report_log_start(&self, key: PartitionKey, fed: &FollowerAppend) {
        if fed.log_start_moved {
            self.notices.push(Notice::LogStartMoved(key));
        }
        if fed.log_start_held {
            self.notices.push(Notice::Outcome(Outcome::LogStartHeld(key)));
        }
    }

    /// Returns how long the follower waits.
    #[cold]
    fn on_refusal(&self, leader: NodeId, partition: &Partition, error: ErrorCode, world: &World<'_>) -> i64 {
        let (key, backoff_ms) = (partition.key, world.config.replica_fetch_backoff_ms);
        match error {
            ErrorCode::OffsetOutOfRange => {
                self.notices.push(Notice::AskOffset { leader, key, asks_latest: true });
                world.config.request_timeout_ms
            }
            ErrorCode::OffsetMovedToTieredStorage => {
                self.notices.push(Notice::Outcome(Outcome::MovedToRemote(key)));
                backoff_ms
            }
            error => backoff_after(error, &partition.topic, key.partition, backoff_ms),
        }
    }

    fn on_append_error(
        &self,
        partition: &Partition,
        offset: Offset,
        leaders_start: Offset,
        error: AppendError,
        world: &World<'_>,
    ) -> FetcherOutcome {
        match error {
            AppendError::Storage(error) => return self.fail_fetch(error, world),
            // The log's last batch is suspect, and ends in the middle of one of the leader's.
            AppendError::Unexpected { expected, got } if got < expected && ends_in_hole(partition.log(), expected) => {
                self.notices.push(Notice::Truncate(partition.key, Truncation::To(got, Reason::Damaged)));
            }
            // The leader knows no epochs below its log start, so a diverged log was cut only there, within the leader's first batch.
            // A shorter log starts over.
            AppendError::Unexpected { expected, got } if got < expected && expected == leaders_start => {
                let to = expected - 1;
                self.notices.push(Notice::Truncate(partition.key, Truncation::To(to, partition.divergence_reason(to))));
            }
            error => {
                tracing::error!(topic = partition.topic, partition = partition.key.partition, offset = offset.0, %error, "the leader sent a damaged batch, so this replica cannot catch up; check the leader's segment with zwirn dump-log");
            }
        }
        FetcherOutcome::Backoff { until_ms: world.now.mono_ms + world.config.replica_fetch_backoff_ms }
    }

    /// Decides when a partition whose fetched records were appended is fetched again.
    fn on_appended(
        &self,
        replica: &mut Replica,
        chunk: Chunk,
        fed: &FollowerAppend,
        world: &World<'_>,
    ) -> FetcherOutcome {
        let key = replica.partition.key;
        let throttle_ms =
            if replica.throttled().following { self.throttles.received(chunk.bytes, world.now) } else { 0 };
        let has_caught_up = replica.update_lag(chunk.end, throttle_ms > 0);
        let partition = &replica.partition;
        let wait_ms = self.pacer.on_received(partition, chunk, world).max(throttle_ms);
        if wait_ms > 0 && !has_caught_up {
            return FetcherOutcome::Backoff { until_ms: world.now.mono_ms + wait_ms };
        }
        let needs_flush = partition.log().needs_flush();
        // The high watermark of a restarted leader can be far behind its log end, and a full response leaves out its records.
        let has_all = has_caught_up && chunk.end >= chunk.offset;
        if has_all && replica.partition.log_mut().on_caught_up(world.now) {
            self.notices.push(Notice::CheckDamage(key));
        }
        if needs_flush {
            // The next fetch offset acknowledges these records, so fetching resumes only after the flush.
            return FetcherOutcome::Backoff { until_ms: i64::MAX };
        }
        if has_caught_up && self.table.is_refilling(key) {
            self.notices.push(Notice::Refilled(key));
        }
        // The leader learns of a new log start from our next fetch.
        if fed.appended || fed.log_start_moved { FetcherOutcome::Moved } else { FetcherOutcome::Unchanged }
    }

    fn on_divergence(
        &self,
        partition: &mut Partition,
        asked: FetchPosition,
        ends: EpochEnd,
        world: &World<'_>,
    ) -> FetcherOutcome {
        let key = partition.key;
        match partition.log_mut().adopt_epoch_if_empty(ends) {
            Ok(true) => return FetcherOutcome::Moved,
            Ok(false) => {}
            Err(error) => return self.fail_fetch(error, world),
        }
        tracing::info!(topic = %partition.topic, partition = key.partition, our_end = asked.offset.0, epoch = ends.epoch.0, leaders_end = ends.end_offset.0, "the log diverges from the leader's");
        let to = partition.divergence_point(ends);
        // The truncation ends the backoff.
        self.notices.push(Notice::Truncate(key, Truncation::To(to, partition.divergence_reason(to))));
        FetcherOutcome::Backoff { until_ms: world.now.mono_ms + world.config.replica_fetch_backoff_ms }
    }

    pub(super) fn fail_fetch(&self, error: storage::StorageError, world: &World<'_>) -> FetcherOutcome {
        self.notices.push(Notice::StorageFailed(error));
        FetcherOutcome::Backoff { until_ms: world.now.mono_ms + world.config.replica_fetch_backoff_ms }
    }
}

/// Builds a follower's ListOffsets request. The response to one for the log end leads to another for the log start.
#[cold]
pub(super) fn ask_offset(
    partition: &Partition,
    leader: NodeId,
    peer: Peer,
    asks_latest: bool,
    world: &World<'_>,
) -> Outcome {
    let key = partition.key;
    let asked = ListOffsetsPartition {
        partition_index: key.partition,
        current_leader_epoch: partition.leader_epoch().0,
        timestamp: if asks_latest { list_offsets_timestamp::LATEST } else { list_offsets_timestamp::EARLIEST },
        ..Default::default()
    };
    let topic =
        ListOffsetsTopic { name: partition.topic.clone().into(), partitions: vec![asked], ..Default::default() };
    let request = ListOffsetsRequest { replica_id: world.config.node_id.0, topics: vec![topic], ..Default::default() };
    let position = (partition.leader_epoch(), partition.log().end_offset());
    Outcome::Send(PeerRequest::ListOffsets { query: OffsetQuery { leader, key, asks_latest, position }, peer, request })
}

impl Fetchers {
    /// Rule 15: the local log end is outside the leader's log.
    pub fn ask_offset(
        &mut self,
        leader: NodeId,
        key: PartitionKey,
        asks_latest: bool,
        table: &ReplicaTable,
        purgatory: &mut Purgatory,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let Some(peer) = self.id_of(leader, key).peer(world) else {
            return self.on_offsets_failure(key, table, purgatory, world);
        };
        outcomes.extend(table.partition(key).map(|partition| ask_offset(&partition, leader, peer, asks_latest, world)));
    }

    /// Returns the truncation that the leader's offset requires.
    pub fn on_leader_offset(
        &mut self,
        OffsetQuery { leader, key, asks_latest, position }: OffsetQuery,
        part: &ListOffsetsPartitionResponse,
        table: &mut ReplicaTable,
        purgatory: &mut Purgatory,
        failures: &mut Vec<StorageError>,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> Option<Truncation> {
        let replica = table.get_mut(key).filter(|r| r.partition.followed_leader() == Some(leader))?;
        let (end, offset) = (replica.partition.log().end_offset(), Offset(part.offset));
        if position != (replica.partition.leader_epoch(), end) {
            self.resume_fetching(leader, key, table, purgatory);
        } else if asks_latest && offset < end {
            // An unclean election chose a leader with a shorter log.
            tracing::warn!(topic = %replica.partition.topic, partition = key.partition, our_end = end.0, leaders_end = part.offset, "the leader's log is shorter; truncating to its end offset");
            let reason = replica.partition.divergence_reason(offset);
            return Some(Truncation::To(offset, reason));
        } else if asks_latest {
            self.ask_offset(leader, key, false, table, purgatory, outcomes, world);
        } else {
            replica.partition.start_asked_epoch = position.0;
            let start = leader_start(offset, &part.unknown_tags);
            if offset > end {
                tracing::warn!(topic = %replica.partition.topic, partition = key.partition, our_end = end.0, leaders_start = part.offset, "the leader's log starts after the local log end; restarting the log at that offset");
                return Some(Truncation::StartOver(start));
            }
            let log = replica.partition.log_mut();
            if lacks_remote_head(log, offset) {
                return Some(Truncation::StartOver(start));
            }
            log.lower_start_if_empty(offset);
            let first = EpochEntry { epoch: LeaderEpoch(part.leader_epoch), start_offset: offset };
            failures.extend(log.adopt_first_epoch(first).err());
            self.resume_fetching(leader, key, table, purgatory);
        }
        None
    }

    fn resume_fetching(&mut self, leader: NodeId, key: PartitionKey, table: &ReplicaTable, purgatory: &mut Purgatory) {
        purgatory.touch(key);
        if table.may_fetch(key) {
            self.resume(leader, key);
        }
    }

    pub fn on_offsets_denied(
        &mut self,
        query: &OffsetQuery,
        table: &ReplicaTable,
        purgatory: &mut Purgatory,
        world: &World<'_>,
    ) {
        self.on_offsets_failure(query.key, table, purgatory, world);
        self.back_off(query.leader, query.key, world.now.mono_ms + DENIAL_BACKOFF_MS);
        if let Some(partition) = table.partition(query.key) {
            tracing::warn!(topic = %partition.topic, partition = query.key.partition, leader = query.leader.0, "the follower cannot catch up, because its leader denies ListOffsets; grant this broker DESCRIBE on the topic");
        }
    }

    /// Resumes fetching a partition that was paused for the ListOffsets request.
    pub fn on_offsets_failure(
        &mut self,
        key: PartitionKey,
        table: &ReplicaTable,
        purgatory: &mut Purgatory,
        world: &World<'_>,
    ) {
        let follower = table.partition(key).and_then(|p| Some((p.followed_leader()?, p.must_ask_start())));
        let Some((leader, asks_again)) = follower else { return };
        self.resume_fetching(leader, key, table, purgatory);
        if asks_again {
            self.back_off(leader, key, world.now.mono_ms + OFFSETS_BACKOFF_MS);
        }
    }
}

/// A tiered log that has lost its remote head gets it back like a new replica.
#[inline]
fn lacks_remote_head(log: &Log, leader_start: Offset) -> bool {
    log.config().is_tiered && log.is_empty_above(leader_start)
}

fn ends_in_hole(log: &Log, end: Offset) -> bool {
    log.end_offset() == end && log.damage().is_some_and(|damage| damage.overlaps(&(end - 1..end)))
}

/// Returns whether the error means that the leader and this broker have different metadata. The next update resolves
/// that.
fn is_metadata_mismatch(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::NotLeaderOrFollower
            | ErrorCode::FencedLeaderEpoch
            | ErrorCode::UnknownLeaderEpoch
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::InconsistentTopicId
    )
}

/// Returns how long a follower waits after its leader has rejected a fetch, and logs an unexpected error.
fn backoff_after(error: ErrorCode, topic: &str, partition: i32, backoff_ms: i64) -> i64 {
    if is_metadata_mismatch(error) {
        return METADATA_BACKOFF_MS;
    }
    // The leader returns an authorization failure for every partition, and the fetcher reports it once.
    if error != ErrorCode::TopicAuthorizationFailed {
        tracing::warn!(topic = %topic, partition, error = error.name(), "the leader rejected the fetch");
    }
    backoff_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{append, at, config, key, table, world};

    #[test]
    fn an_outdated_log_end_of_the_leader_truncates_nothing() {
        let (image, config, leader) = (metadata::MetadataImage::default(), config(""), NodeId(2));
        let (mut table, mut fetchers) = (table(&config, &[&[1, 2]]), Fetchers::new(&config));
        let partition = &mut append(&mut table, 0).partition;
        let mut state = partition.state().clone();
        (state.leader, state.leader_epoch) = (Some(leader), LeaderEpoch(3));
        partition.apply(state, at(0)).unwrap();
        for (epoch, end, truncates) in [(1, 1, false), (3, 0, false), (3, 1, true)] {
            let query =
                OffsetQuery { leader, key: key(0), asks_latest: true, position: (LeaderEpoch(epoch), Offset(end)) };
            let response = ListOffsetsPartitionResponse { offset: 0, ..Default::default() };
            let (purgatory, failures, outcomes) = &mut Default::default();
            let world = world(&image, &config, 0);
            let truncation =
                fetchers.on_leader_offset(query, &response, &mut table, purgatory, failures, outcomes, &world);
            assert_eq!(truncation.is_some(), truncates, "epoch {epoch}, log end {end}");
        }
    }
}
