//! Reads that may wait for the disk. Each directory's workers run their own part, so that only the request or background
//! task that needs a disk waits for it. Clients' reads wait in a [`ReadQueue`] first.

use std::collections::{BTreeMap, BTreeSet};

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use storage::{COPY_BYTES_MAX, ColdRead, ReadAnswer};

use super::read_queue::{ReadQueries, ReadQuery, ReadQueue, ReadStep, RemoteQuery, Turn};
use crate::client_key::ClientKey;
use crate::effect::{ConnId, Job};
use crate::gateway::Context;
use crate::memory::MEMORY_RETRY_MS;
use crate::replicas::lifecycle::future_replicas::CopyId;
use crate::replicas::{Outcome, ReplicaTable, Task, World};

/// A directory counts as stalled once its oldest read has run for this long, and three times as long as its slowest recent one.
/// Otherwise a slow disk's reads would always be given up.
pub(in crate::replicas) const STALLED_READ_MS: i64 = 500;
const STALLED_READ_MS_MAX: i64 = 10_000;
const RECENT_MS: i64 = 30_000;

/// The result of each read. A partition that this broker no longer has is missing.
pub(crate) type ReadResults = BTreeMap<PartitionKey, Result<ReadAnswer, ErrorCode>>;

/// The operation that resumes when all its reads have completed.
pub(in crate::replicas) enum Continuation {
    /// The waiting fetch with this id. It takes each directory's results as they come.
    Fetch(u64),
    Retention,
    Copy(CopyId),
    Other(Reader),
    /// The reader's searches continue in remote storage first.
    RemoteSearch(Reader, RemoteSearch),
}

pub(in crate::replicas) struct RemoteSearch {
    /// The tiered partitions and their timestamps.
    pub(super) queries: Vec<(PartitionKey, Option<i64>)>,
    pub(super) client: ReadClient,
    pub(super) timeout_ms: i64,
}

/// A reader outside this component.
pub(crate) enum Reader {
    /// A ListOffsets request searches for timestamps.
    Offsets { cx: Context, body: Vec<u8> },
    /// A coordinator is loading this partition of an internal topic.
    Shard(PartitionKey),
    /// A share partition waits with the operation that has this id.
    SharePartition(u64),
    /// A mirror needs the last batch of this partition.
    Mirror(PartitionKey),
}

/// A client's reads are canceled when their owner goes away.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadOwner {
    Connection(ConnId),
    /// The waiting fetch with this id.
    Fetch(u64),
    /// The cached share partition with this generation.
    SharePartition(u64),
}

/// One directory's part of an operation's reads.
pub(crate) struct ReadPart {
    operation: u64,
    dir: usize,
    began_ms: i64,
    keys: Vec<PartitionKey>,
    /// This is set for a step of a client's reads.
    turn: Option<Turn>,
}

/// A part of an operation that tiered storage reads.
#[derive(Clone, Copy)]
pub(crate) struct RemoteRead {
    pub operation: u64,
    pub key: PartitionKey,
    pub query: RemoteQuery,
    pub client: ClientKey,
    /// Only a fetch's reads wait for their own client's responses. A share partition's read serves all members of its group.
    pub is_for_fetch: bool,
}

/// The client in whose turn a read runs.
#[derive(Clone, Copy)]
pub(super) struct ReadClient {
    pub client: ClientKey,
    pub owner: Option<ReadOwner>,
}

/// The results with which an operation resumes. Only a fetch resumes before its last part has ended.
pub(in crate::replicas) struct Completion {
    pub then: Continuation,
    pub results: ReadResults,
    pub is_last: bool,
}

struct Operation {
    then: Continuation,
    owner: Option<ReadOwner>,
    parts_left: usize,
    /// A read returns a whole batch, however few bytes it has asked for.
    remote_bytes: u64,
    results: ReadResults,
}

#[derive(Default)]
pub(in crate::replicas) struct ColdReads {
    next: u64,
    operations: BTreeMap<u64, Operation>,
    by_owner: BTreeSet<(ReadOwner, u64)>,
    /// The directory, the start time and the operation of each running part, and whether it reads for a follower.
    running: BTreeMap<(usize, i64, u64), bool>,
    /// By directory: the duration and the end of the slowest recent part.
    slowest: BTreeMap<usize, (i64, i64)>,
    /// By directory. An operation's waiting steps count as one of its parts.
    queues: BTreeMap<usize, ReadQueue>,
    /// The memory of sealed segments' indexes at the last count, and what reads have added since.
    index_bytes: usize,
    /// Reads have waited for remote storage since this time, and none has brought records.
    remote_pending_ms: Option<i64>,
    /// Steps wait for their clients' memory, and are tried again at this time.
    retry_ms: Option<i64>,
}

impl ColdReads {
    /// A follower waits no longer for a slow disk, because writes to its other partitions wait for it. Only followers' reads count
    /// for it, or a consumer's long reads would keep it from catching up.
    pub fn is_stalled(&self, dir: usize, is_consumer: bool, now: Now) -> bool {
        let usual_ms = if is_consumer { 3 * self.slowest_ms(dir, now) } else { 0 };
        let limit_ms = usual_ms.clamp(STALLED_READ_MS, STALLED_READ_MS_MAX);
        let mut overdue = self.running.range((dir, i64::MIN, 0)..=(dir, now.mono_ms - limit_ms, u64::MAX));
        overdue.any(|(_, is_for_follower)| is_consumer || *is_for_follower)
    }

    fn slowest_ms(&self, dir: usize, now: Now) -> i64 {
        self.slowest.get(&dir).filter(|(_, ended_ms)| now.mono_ms - ended_ms < RECENT_MS).map_or(0, |(ms, _)| *ms)
    }

    /// Records the part's duration, and takes its partitions. [`ColdReads::add_results`] follows.
    pub fn end_part(&mut self, part: &mut ReadPart, now: Now) -> Vec<PartitionKey> {
        self.running.remove(&(part.dir, part.began_ms, part.operation));
        let ms = now.mono_ms - part.began_ms;
        if ms > self.slowest_ms(part.dir, now) / 2 {
            self.slowest.insert(part.dir, (ms, now.mono_ms));
        }
        std::mem::take(&mut part.keys)
    }

    /// Reads without waiting for any client's turn, and resumes `then` when all reads have completed. There must be at least one.
    pub fn read_first(
        &mut self,
        reads: Vec<(PartitionKey, ColdRead)>,
        then: Continuation,
        table: &ReplicaTable,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (operation, parts) = self.add_operation(table, reads, then, None);
        for (dir, reads) in parts {
            self.begin_part(dir, operation, reads, None, now, outcomes);
        }
    }

    /// Reads for the waiting fetch with this id. A broker's fetch has no client, and waits for no turn.
    pub fn read_for_fetch(
        &mut self,
        id: u64,
        queries: ReadQueries,
        client: Option<ClientKey>,
        table: &ReplicaTable,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let now = world.now;
        if let Some(client) = client {
            return self.queue_reads(
                queries,
                Continuation::Fetch(id),
                ReadClient { client, owner: Some(ReadOwner::Fetch(id)) },
                table,
                world,
                outcomes,
            );
        }
        let (operation, parts) = self.begin_operation(table, queries, Continuation::Fetch(id), None, now, outcomes);
        for (dir, queries) in parts {
            self.begin_part(dir, operation, prepare_reads(queries, table), None, now, outcomes);
        }
    }

    pub(super) fn queue_reads(
        &mut self,
        queries: ReadQueries,
        then: Continuation,
        ReadClient { client, owner }: ReadClient,
        table: &ReplicaTable,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (operation, parts) =
            self.begin_operation(table, queries, then, Some(ReadClient { client, owner }), world.now, outcomes);
        for (dir, queries) in parts {
            self.queues.entry(dir).or_default().add(client, operation, queries);
            self.begin_steps(dir, table, world, outcomes);
        }
    }

    /// Begins the operation's reads of remote storage. Returns its id, and the other queries by directory.
    fn begin_operation(
        &mut self,
        table: &ReplicaTable,
        mut queries: ReadQueries,
        then: Continuation,
        client: Option<ReadClient>,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) -> (u64, BTreeMap<usize, ReadQueries>) {
        let remote: ReadQueries = queries.extract_if(.., |(_, query)| matches!(query, ReadQuery::Remote(_))).collect();
        let ReadClient { client, owner } = client.unwrap_or(ReadClient { client: ClientKey::default(), owner: None });
        let is_for_fetch = matches!(then, Continuation::Fetch(_));
        let (operation, parts) = self.add_operation(table, queries, then, owner);
        for (key, query) in remote {
            let ReadQuery::Remote(query) = query else { continue };
            self.operations.entry(operation).and_modify(|of| of.parts_left += 1);
            if matches!(query, RemoteQuery::Records { .. }) {
                self.remote_pending_ms.get_or_insert(now.mono_ms);
            }
            outcomes.push(Outcome::RemoteRead(RemoteRead { operation, key, query, client, is_for_fetch }));
        }
        (operation, parts)
    }

    /// Continues a search in the remote heads of its partitions. Returns it if it is complete.
    pub fn search_remote_heads(
        &mut self,
        (reader, RemoteSearch { queries, client, timeout_ms }): (Reader, RemoteSearch),
        results: ReadResults,
        table: &ReplicaTable,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) -> Option<(Reader, ReadResults)> {
        let query = |(key, timestamp)| match results.get(&key) {
            Some(Ok(ReadAnswer::Offset(local))) if !table.log(key)?.remote_head().is_empty() => {
                Some((key, ReadQuery::Remote(RemoteQuery::Search { timestamp, local: *local, timeout_ms })))
            }
            _ => None,
        };
        let queries: ReadQueries = queries.into_iter().filter_map(query).collect();
        if queries.is_empty() {
            return Some((reader, results));
        }
        let (operation, _) =
            self.begin_operation(table, queries, Continuation::Other(reader), Some(client), now, outcomes);
        self.operations.entry(operation).and_modify(|of| of.results = results);
        None
    }

    /// The time until which a fetch that has other records waits for remote storage. A stalled store delays it only until
    /// its reads have begun, or have found the records of an earlier fetch.
    pub fn remote_wait_end_ms(&self, world: &World<'_>) -> i64 {
        let now_ms = world.now.mono_ms;
        (self.remote_pending_ms.unwrap_or(now_ms) + world.config.remote_fetch_max_wait_ms).max(now_ms + 1)
    }

    /// Whether the read's owner has not canceled it.
    pub fn awaits(&self, read: &RemoteRead) -> bool {
        let owner = self.operations.get(&read.operation).and_then(|operation| operation.owner);
        owner.is_none_or(|owner| self.by_owner.contains(&(owner, read.operation)))
    }

    pub fn remote_bytes_of(&self, read: &RemoteRead) -> u64 {
        self.operations.get(&read.operation).map_or(0, |operation| operation.remote_bytes)
    }

    pub fn add_remote_result(&mut self, read: RemoteRead, result: Result<ReadAnswer, ErrorCode>) -> Option<Completion> {
        if let Ok(ReadAnswer::Records(records)) = &result {
            self.remote_pending_ms = None;
            self.operations.entry(read.operation).and_modify(|of| of.remote_bytes += u64::from(records.plan.len));
        }
        self.end_part_of(read.operation, [(read.key, result)].into())
    }

    /// Returns the operation's id, and its items by directory.
    fn add_operation<T>(
        &mut self,
        table: &ReplicaTable,
        items: Vec<(PartitionKey, T)>,
        then: Continuation,
        owner: Option<ReadOwner>,
    ) -> (u64, BTreeMap<usize, Vec<(PartitionKey, T)>>) {
        let mut parts: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (key, item) in items {
            parts.entry(table.dir_of(key)).or_default().push((key, item));
        }
        let id = self.next;
        self.next += 1;
        self.by_owner.extend(owner.map(|owner| (owner, id)));
        self.operations
            .insert(id, Operation { then, owner, parts_left: parts.len(), results: BTreeMap::new(), remote_bytes: 0 });
        (id, parts)
    }

    fn begin_part(
        &mut self,
        dir: usize,
        operation: u64,
        reads: Vec<(PartitionKey, ColdRead)>,
        turn: Option<Turn>,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (keys, reads) = reads.into_iter().unzip();
        let is_fetch = matches!(self.operations[&operation].then, Continuation::Fetch(_));
        self.running.insert((dir, now.mono_ms, operation), is_fetch && turn.is_none());
        let part = ReadPart { operation, dir, began_ms: now.mono_ms, keys, turn };
        outcomes.push(Outcome::Run(Task::ColdReads(part), Job::ColdReads(reads)));
    }

    fn begin_steps(&mut self, dir: usize, table: &ReplicaTable, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        let lacks_memory = |client| world.memory.responses().is_used_up(client, usize::MAX);
        while let Some(ReadStep { turn, operation, queries, has_more }) =
            self.queues.entry(dir).or_default().begin_step(lacks_memory)
        {
            self.operations.entry(operation).and_modify(|of| of.parts_left += usize::from(has_more));
            self.begin_part(dir, operation, prepare_reads(queries, table), Some(turn), world.now, outcomes);
        }
        if self.queues[&dir].may_wait_for_memory() {
            self.retry_ms.get_or_insert(world.now.mono_ms + MEMORY_RETRY_MS);
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.retry_ms.unwrap_or(i64::MAX)
    }

    pub fn retry(&mut self, table: &ReplicaTable, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        if self.retry_ms.take_if(|at_ms| *at_ms <= world.now.mono_ms).is_some() {
            for dir in Vec::from_iter(self.queues.keys().copied()) {
                self.begin_steps(dir, table, world, outcomes);
            }
        }
    }

    /// Drops the owner's reads that have not begun.
    pub fn cancel(&mut self, owner: ReadOwner, outcomes: &mut Vec<Outcome>) {
        let owned = self.by_owner.extract_if((owner, 0)..=(owner, u64::MAX), |_| true);
        for (_, id) in owned.collect::<Vec<_>>() {
            let mut operation = self.operations.remove(&id).expect("an owner's operations exist");
            for queue in self.queues.values_mut() {
                operation.parts_left -= usize::from(queue.cancel(id));
            }
            match operation {
                Operation { parts_left: 1.., .. } => drop(self.operations.insert(id, operation)),
                Operation { then: Continuation::RemoteSearch(reader, _), .. } => {
                    outcomes.push(Outcome::Read(reader, ReadResults::new()));
                }
                Operation { then: Continuation::Other(reader), results, .. } => {
                    outcomes.push(Outcome::Read(reader, results));
                }
                _ => {}
            }
        }
    }

    pub fn count_indexes(&mut self, table: &ReplicaTable) {
        self.index_bytes = table.values().map(|replica| replica.partition.log().sealed_index_bytes()).sum();
    }

    /// Adds the results of a part to its operation, and begins the next steps in its directory.
    pub fn add_results(
        &mut self,
        part: ReadPart,
        results: ReadResults,
        table: &ReplicaTable,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> Option<Completion> {
        // The next steps find the indexes that this one has loaded.
        if let Some(turn) = part.turn {
            let is_kept = |result: &_| matches!(result, Ok(ReadAnswer::Records(it)) if it.plan.memory() > COPY_BYTES_MAX as usize);
            self.queues.entry(part.dir).or_default().end_step(turn, results.values().any(is_kept));
            self.begin_steps(part.dir, table, world, outcomes);
        }
        self.end_part_of(part.operation, results)
    }

    fn end_part_of(&mut self, id: u64, results: ReadResults) -> Option<Completion> {
        let mut operation = self.operations.remove(&id).expect("it waits for this part");
        operation.parts_left -= 1;
        operation.results.extend(results);
        if operation.parts_left > 0 {
            let partial = match operation.then {
                Continuation::Fetch(id) => Some(Completion {
                    then: Continuation::Fetch(id),
                    results: std::mem::take(&mut operation.results),
                    is_last: false,
                }),
                _ => None,
            };
            self.operations.insert(id, operation);
            return partial;
        }
        if let Some(owner) = operation.owner {
            self.by_owner.remove(&(owner, id));
        }
        Some(Completion { then: operation.then, results: operation.results, is_last: true })
    }

    /// Drops the indexes that a read has loaded if other state needs their memory.
    pub fn limit_indexes(&mut self, read: &mut ColdRead, world: &World<'_>) {
        let bytes = self.index_bytes + read.index_bytes();
        if bytes <= world.memory.budget().buffer() / 2 || world.memory.surplus() == 0 {
            self.index_bytes = bytes;
            world.memory.set(crate::memory::Use::Indexes, bytes);
        } else {
            read.drop_indexes();
        }
    }

    pub fn index_bytes(&self) -> usize {
        self.index_bytes
    }
}

fn prepare_reads(queries: ReadQueries, table: &ReplicaTable) -> Vec<(PartitionKey, ColdRead)> {
    queries.into_iter().filter_map(|(key, query)| Some((key, query.into_read(&*table.partition(key)?)?))).collect()
}
