//! Serves fetches. A request is applied to its session (`sessions.rs`) and planned (`fetch_plan.rs`). It may wait in the
//! purgatory or for a disk (`cold_reads.rs`), and is then read (`reading.rs`).
//!
//! This file has the entry points for fetches, for share partitions' reads and for the responses to this broker's own fetches.

pub(super) mod cold_reads;
pub(super) mod fetch_plan;
pub(super) mod read_queue;
pub(super) mod reading;
pub(super) mod rechecks;
mod session_update;
pub(super) mod sessions;

use locks::ReadGuard;
use metadata::MetadataImage;
use protocol::PartitionKey;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::{FetchRequest, ListOffsetsResponse};
use protocol::time::Now;
use protocol::wire::Records;
use replication::{Partition, ReadRequest, ReadResult, Reader, RecordSource};
use storage::{ColdRead, OutOfRange, Payload, ReadAnswer, ReadPlan};

use super::following::fetchers::FetcherId;
use super::following::responses::{OffsetQuery, ResponseHandler};
use super::lifecycle::lifecycle_context;
use super::{Agenda, FetchSource, FetchWait, Outcome, Replicas, World};
use crate::client_key::ClientKey;
use crate::effect::Region;
use crate::gateway::Context;
use crate::links::Failure;
use cold_reads::{Completion, Continuation, ReadClient, ReadOwner, ReadPart, ReadResults, RemoteRead, RemoteSearch};
use fetch_plan::{FetchPlanner, ReadyFetch};
use read_queue::{ReadQueries, ReadQuery};
use reading::{FetchReader, FetchResult};

/// A search that has no timeout of its own waits this long for remote storage.
const REMOTE_SEARCH_MS: i64 = 30_000;

impl Replicas {
    #[inline]
    fn response_handler(&self) -> ResponseHandler<'_> {
        ResponseHandler {
            table: &self.table,
            dirs: &self.dirs,
            fetchers: &self.fetchers,
            throttles: &self.throttles,
            pacer: &self.pacer,
            rollback: self.upkeep.rollback(),
            notices: &self.notices,
        }
    }

    #[inline]
    fn reader(&self) -> FetchReader<'_> {
        FetchReader {
            table: &self.table,
            purgatory: &self.purgatory,
            throttles: &self.throttles,
            pacer: &self.pacer,
            peers: &self.peers,
            rollback: self.upkeep.rollback(),
            repair: &self.repair,
            service: self.service,
            planted: &self.planted,
            notices: &self.notices,
        }
    }

    #[inline]
    pub(super) fn planner(&self) -> FetchPlanner<'_> {
        FetchPlanner {
            table: &self.table,
            purgatory: &self.purgatory,
            sessions: &self.sessions,
            reads: &self.reads,
            throttles: &self.throttles,
            pacer: &self.pacer,
            damaged_peers: self.repair.damaged_peers(),
            planted: &self.planted,
            notices: &self.notices,
        }
    }

    pub fn read(&self, fetch: &mut ReadyFetch, agenda: &mut Agenda, world: &World<'_>) -> FetchResult {
        let plan = fetch.plan.take().unwrap_or_else(|| self.planner().plan_fetch(&fetch.wait, world));
        self.reader().read(fetch, plan, agenda, world)
    }

    /// Reads for the node itself. [`Outcome::Read`] follows when everything has been read.
    pub fn read_for(&mut self, reads: Vec<(PartitionKey, ColdRead)>, reader: cold_reads::Reader, now: Now) {
        self.reads.read_first(reads, Continuation::Other(reader), &self.table, now, &mut self.outcomes);
    }

    /// Searches at least one partition by timestamp. [`Outcome::Read`] follows.
    pub fn search_for(
        &mut self,
        queries: Vec<(PartitionKey, Option<i64>)>,
        cx: &Context,
        body: &[u8],
        timeout_ms: i64,
        world: &World<'_>,
    ) {
        let reader = cold_reads::Reader::Offsets { cx: cx.clone(), body: body.to_vec() };
        let queries = queries.into_iter().map(|(key, timestamp)| (key, ReadQuery::Search(timestamp))).collect();
        let client = ReadClient { client: cx.client_key(), owner: cx.reply.to.conn().map(ReadOwner::Connection) };
        self.queue_reads(queries, reader, client, timeout_ms, world);
    }

    /// A search of a tiered log waits `timeout_ms` for remote storage.
    fn queue_reads(
        &mut self,
        queries: ReadQueries,
        reader: cold_reads::Reader,
        client: ReadClient,
        timeout_ms: i64,
        world: &World<'_>,
    ) {
        let remote = Vec::from_iter(queries.iter().filter_map(|(key, query)| match query {
            ReadQuery::Search(timestamp) if self.table.log(*key)?.config().is_tiered => Some((*key, *timestamp)),
            _ => None,
        }));
        let then = match remote.is_empty() {
            true => Continuation::Other(reader),
            false => Continuation::RemoteSearch(reader, RemoteSearch { queries: remote, client, timeout_ms }),
        };
        self.reads.queue_reads(queries, then, client, &self.table, world, &mut self.outcomes);
    }

    /// Reads one partition in a client's turn. [`Outcome::Read`] follows, without a result if the read is canceled.
    pub fn read_in_turn(
        &mut self,
        key: PartitionKey,
        query: ReadQuery,
        reader: cold_reads::Reader,
        client: ClientKey,
        owner: ReadOwner,
        world: &World<'_>,
    ) {
        self.queue_reads(
            vec![(key, query)],
            reader,
            ReadClient { client, owner: Some(owner) },
            REMOTE_SEARCH_MS,
            world,
        );
    }

    pub fn cancel_reads(&mut self, owner: ReadOwner) {
        self.reads.cancel(owner, &mut self.outcomes);
    }

    pub(super) fn on_cold_reads(&mut self, mut part: ReadPart, reads: Vec<ColdRead>, world: &World<'_>) {
        let keys = self.reads.end_part(&mut part, world.now);
        let finish = |(key, read)| Some((key, self.finish_read(key, read, world)?));
        let results: ReadResults = keys.into_iter().zip(reads).filter_map(finish).collect();
        let completion = self.reads.add_results(part, results, &self.table, &mut self.outcomes, world);
        self.resume_after_reads(completion, world);
    }

    pub fn awaits_remote_read(&self, read: &RemoteRead) -> bool {
        self.reads.awaits(read)
    }

    /// The bytes that the read's operation has got from remote storage so far.
    pub fn remote_bytes_of(&self, read: &RemoteRead) -> u64 {
        self.reads.remote_bytes_of(read)
    }

    pub fn on_remote_read(&mut self, read: RemoteRead, result: Result<ReadAnswer, ErrorCode>, world: &World<'_>) {
        let completion = self.reads.add_remote_result(read, result);
        self.resume_after_reads(completion, world);
    }

    fn resume_after_reads(&mut self, completion: Option<Completion>, world: &World<'_>) {
        let Some(Completion { then, results, is_last }) = completion else { return };
        match then {
            Continuation::Fetch(id) => self.on_fetch_loaded(id, results, is_last, world),
            Continuation::Retention => {
                let read = results.into_iter().filter(|(_, result)| result.is_ok());
                self.retain(&read.map(|(key, _)| key).collect::<Vec<_>>(), world);
            }
            Continuation::Copy(id) => {
                let result = self.futures.on_copy_read(
                    id,
                    results.into_values().next(),
                    &mut self.throttles,
                    &mut lifecycle_context!(self),
                    world,
                );
                self.handle_failures(result.err(), world);
            }
            Continuation::Other(reader) => self.outcomes.push(Outcome::Read(reader, results)),
            Continuation::RemoteSearch(reader, search) => {
                let complete = self.reads.search_remote_heads(
                    (reader, search),
                    results,
                    &self.table,
                    world.now,
                    &mut self.outcomes,
                );
                self.outcomes.extend(complete.map(|(reader, results)| Outcome::Read(reader, results)));
            }
        }
    }

    fn finish_read(
        &mut self,
        key: PartitionKey,
        mut read: ColdRead,
        world: &World<'_>,
    ) -> Option<Result<ReadAnswer, ErrorCode>> {
        self.reads.limit_indexes(&mut read, world);
        // The logs of a stopping broker take no more writes, not even of rebuilt indexes.
        let log = self.table.get_mut(key).filter(|_| self.service.is_published())?.partition.log_mut();
        let result = log.finish_read(read);
        self.check_damage(key, world);
        Some(result.map_err(|error: OutOfRange| self.reader().on_read_failure(key, error.into())))
    }

    /// Returns a partition that this broker leads and serves, or the error for its reader.
    pub fn leader_for_reads(
        &self,
        key: PartitionKey,
        image: &MetadataImage,
    ) -> Result<ReadGuard<'_, Partition>, ErrorCode> {
        let partition = self.get(key).ok_or_else(|| self.missing(key, true, image))?;
        let is_served = self.service.is_published() && partition.is_leader();
        if is_served { Ok(partition) } else { Err(ErrorCode::NotLeaderOrFollower) }
    }

    /// Returns `None` if a worker has to read the records first.
    pub fn read_if_hot(
        &mut self,
        key: PartitionKey,
        request: &ReadRequest,
        world: &World<'_>,
    ) -> Result<Option<ReadResult>, ErrorCode> {
        let reader = Reader::Consumer { from_any_replica: false };
        let Some(partition) = self.get_mut(key).filter(|partition| !partition.is_cold(request, reader, world.now))
        else {
            return Ok(None);
        };
        let read = partition.read(request, reader, RecordSource::Log);
        read.map(Some).map_err(|failure| self.reader().on_read_failure(key, failure))
    }

    /// Copies a short range, and adds a long one to `regions`.
    pub fn records_of(
        &self,
        key: PartitionKey,
        plan: ReadPlan,
        regions: &mut Vec<Region>,
    ) -> Result<Records<'static>, ErrorCode> {
        reading::records_of(plan, regions).map_err(|error| self.reader().on_unreadable_file(key, error))
    }

    pub fn on_fetch_failure(&mut self, id: FetcherId, failure: Failure, world: &World<'_>) {
        self.fetchers.on_failure(id, failure, world, &mut self.outcomes);
    }

    pub fn attach_source(&mut self, key: PartitionKey, route: super::SourceRoute, fetch: replication::SourceFetch) {
        self.fetchers.attach_source(key, route, fetch, &mut self.table);
    }

    pub fn detach_source(&mut self, key: PartitionKey) {
        self.fetchers.detach_source(key, &mut self.table);
    }

    /// Returns the high watermark of a source that has confirmed the local log, and when it has last answered.
    pub fn source_answer(&self, key: PartitionKey) -> Option<(protocol::Offset, i64)> {
        self.fetchers.source_answer(key, &self.table)
    }

    pub fn on_offsets_answer(&mut self, query: OffsetQuery, version: i16, body: &[u8], world: &World<'_>) {
        let (key, leader) = (query.key, query.leader);
        let response: Option<ListOffsetsResponse<'_>> = decode_all(body, version).ok();
        let part = response.as_ref().and_then(|r| r.topics.first()).and_then(|t| t.partitions.first());
        if part.is_some_and(|part| part.error_code == ErrorCode::TopicAuthorizationFailed as i16) {
            return self.fetchers.on_offsets_denied(&query, &self.table, &mut self.purgatory, world);
        }
        let Some(part) = part.filter(|p| p.error_code == 0 && p.partition_index == key.partition && p.offset >= 0)
        else {
            return self.on_offsets_failure(key, world);
        };
        let truncation = self.fetchers.on_leader_offset(
            query,
            part,
            &mut self.table,
            &mut self.purgatory,
            &mut self.failures,
            &mut self.outcomes,
            world,
        );
        match truncation {
            Some(truncation) => {
                // The truncation ends this backoff, unless a repair or the end of a move interrupts it.
                self.fetchers.back_off(leader, key, world.now.mono_ms + world.config.replica_fetch_backoff_ms);
                self.truncate(key, truncation, world);
            }
            // A lowered log start leaves a hole.
            None => self.check_damage(key, world),
        }
    }

    pub fn begin_fetch(&self, wait: FetchWait, agenda: &mut Agenda, world: &World<'_>) -> Option<ReadyFetch> {
        self.planner().begin_fetch(wait, agenda, world)
    }

    pub fn fetch_source(
        &self,
        request: &FetchRequest<'_>,
        reader: Reader,
        cx: &Context,
        world: &World<'_>,
    ) -> Result<(FetchSource, bool), ErrorCode> {
        reading::fetch_source(request, reader, cx, &self.sessions, &self.notices, world)
    }

    pub fn note_follower(&self, request: &FetchRequest<'_>, reader: Reader, agenda: &mut Agenda, world: &World<'_>) {
        self.reader().note_follower(request, reader, agenda, world)
    }

    pub fn on_fetch_answer(
        &self,
        id: FetcherId,
        version: i16,
        body: Payload<'_>,
        agenda: &mut Agenda,
        world: &World<'_>,
    ) {
        self.response_handler().on_fetch_answer(id, version, body, agenda, world)
    }

    pub fn on_offsets_failure(&mut self, key: PartitionKey, world: &World<'_>) {
        self.fetchers.on_offsets_failure(key, &self.table, &mut self.purgatory, world)
    }
}
