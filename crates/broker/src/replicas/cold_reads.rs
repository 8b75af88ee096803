//! Reads that may wait for the disk. Each directory's workers run their own part, so that only the request or background
//! task that needs a disk waits for it.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::PartitionKey;
use storage::{ColdRead, OutOfRange, ReadAnswer};

use super::future_replicas::CopyId;
use super::searches::{Search, SearchQueue, SearchStep};
use super::{Outcome, Replicas, Task, World};
use crate::effect::{ConnId, Job};
use crate::gateway::Context;
use crate::limits::{ClientKey, MemoryBudget};

/// A directory whose oldest read has run for this long counts as stalled.
pub(super) const STALLED_READ_MS: i64 = 500;

/// The result of each read. A partition that this broker no longer has is missing.
pub(crate) type ReadResults = BTreeMap<PartitionKey, Result<ReadAnswer, ErrorCode>>;

/// The operation that resumes when all its reads have completed.
pub(super) enum Continuation {
    /// The waiting fetch with this id. It takes each directory's results as they come.
    Fetch(u64),
    Retention,
    Copy(CopyId),
    Other(Reader),
}

/// A reader outside this component.
pub(crate) enum Reader {
    /// A ListOffsets request searches for timestamps.
    Offsets { cx: Context, body: Vec<u8> },
    /// A coordinator is loading this partition of an internal topic.
    Shard(PartitionKey),
    /// A share partition waits with the operation that has this id.
    SharePartition(u64),
}

/// One directory's part of an operation's reads.
pub(crate) struct ReadPart {
    operation: u64,
    dir: usize,
    keys: Vec<PartitionKey>,
    /// This is set for a step of a search.
    searcher: Option<ClientKey>,
}

struct Operation {
    then: Continuation,
    parts_left: usize,
    results: ReadResults,
}

#[derive(Default)]
pub(super) struct ColdReads {
    next: u64,
    operations: BTreeMap<u64, Operation>,
    /// The start time of each running part, by directory and operation.
    running: BTreeMap<(usize, u64), i64>,
    /// By directory. A waiting search counts as one part of its operation.
    searches: BTreeMap<usize, SearchQueue>,
    /// The memory of sealed segments' indexes at the last count, and what reads have added since.
    index_bytes: usize,
}

impl ColdReads {
    pub fn is_stalled(&self, dir: usize, now: Now) -> bool {
        let oldest = self.running.range((dir, 0)..(dir + 1, 0)).next();
        oldest.is_some_and(|(_, began_ms)| now.mono_ms - began_ms >= STALLED_READ_MS)
    }
}

impl Replicas {
    /// [`Outcome::Read`] follows when everything has been read.
    pub fn read_for(&mut self, reads: Vec<(PartitionKey, ColdRead)>, reader: Reader, now: Now) {
        self.read_first(reads, Continuation::Other(reader), now);
    }

    /// Resumes `then` when all reads have completed. There must be at least one.
    pub(super) fn read_first(&mut self, reads: Vec<(PartitionKey, ColdRead)>, then: Continuation, now: Now) {
        let (operation, parts) = self.begin_operation(reads, then);
        for (dir, reads) in parts {
            self.begin_part((dir, operation), reads, None, now);
        }
    }

    /// Searches at least one partition by timestamp. [`Outcome::Read`] follows.
    pub fn search_for(&mut self, queries: Vec<(PartitionKey, Option<i64>)>, cx: &Context, body: &[u8], now: Now) {
        let reader = Reader::Offsets { cx: cx.clone(), body: body.to_vec() };
        let (operation, parts) = self.begin_operation(queries, Continuation::Other(reader));
        for (dir, queries) in parts {
            let search = Search { operation, conn: cx.reply.to.conn(), queries };
            self.reads.searches.entry(dir).or_default().add(cx.client_key(), search);
            self.begin_search_steps(dir, now);
        }
    }

    /// Returns the operation's id, and its items by directory.
    fn begin_operation<T>(
        &mut self,
        items: Vec<(PartitionKey, T)>,
        then: Continuation,
    ) -> (u64, BTreeMap<usize, Vec<(PartitionKey, T)>>) {
        let mut parts: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (key, item) in items {
            parts.entry(self.all[&key].dir).or_default().push((key, item));
        }
        let operation = self.reads.next;
        self.reads.next += 1;
        self.reads.operations.insert(operation, Operation { then, parts_left: parts.len(), results: BTreeMap::new() });
        (operation, parts)
    }

    fn begin_part(
        &mut self,
        (dir, operation): (usize, u64),
        reads: Vec<(PartitionKey, ColdRead)>,
        searcher: Option<ClientKey>,
        now: Now,
    ) {
        let (keys, reads) = reads.into_iter().unzip();
        self.reads.running.insert((dir, operation), now.mono_ms);
        let part = ReadPart { operation, dir, keys, searcher };
        self.outcomes.push(Outcome::Run(Task::ColdReads(part), Job::ColdReads(reads)));
    }

    fn begin_search_steps(&mut self, dir: usize, now: Now) {
        while let Some(SearchStep { client, search, has_more }) =
            self.reads.searches.entry(dir).or_default().begin_step()
        {
            self.reads.operations.entry(search.operation).and_modify(|of| of.parts_left += usize::from(has_more));
            let read = |(key, timestamp)| Some((key, self.get(key)?.log().cold_search(timestamp)));
            let reads = search.queries.into_iter().filter_map(read).collect();
            self.begin_part((dir, search.operation), reads, Some(client), now);
        }
    }

    pub(super) fn cancel_searches(&mut self, conn: ConnId) {
        let canceled: Vec<u64> = self.reads.searches.values_mut().flat_map(|queue| queue.cancel(conn)).collect();
        for id in canceled {
            let mut operation = self.reads.operations.remove(&id).expect("it waits for this search");
            operation.parts_left -= 1;
            match operation {
                Operation { then: Continuation::Other(reader), parts_left: 0, results } => {
                    self.outcomes.push(Outcome::Read(reader, results));
                }
                operation => drop(self.reads.operations.insert(id, operation)),
            }
        }
    }

    pub(super) fn on_cold_reads(&mut self, part: ReadPart, reads: Vec<ColdRead>, world: &World<'_>) {
        self.reads.running.remove(&(part.dir, part.operation));
        if let Some(client) = part.searcher {
            self.reads.searches.entry(part.dir).or_default().end_step(client);
            self.begin_search_steps(part.dir, world.now);
        }
        let mut operation = self.reads.operations.remove(&part.operation).expect("it waits for this part");
        operation.parts_left -= 1;
        for (key, read) in part.keys.into_iter().zip(reads) {
            operation.results.extend(self.finish_read(key, read, world).map(|result| (key, result)));
        }
        if let Continuation::Fetch(id) = operation.then {
            self.on_fetch_loaded(id, std::mem::take(&mut operation.results), operation.parts_left == 0, world);
        }
        if operation.parts_left > 0 {
            self.reads.operations.insert(part.operation, operation);
            return;
        }
        match operation.then {
            Continuation::Fetch(_) => {}
            Continuation::Retention => {
                let read = operation.results.into_iter().filter(|(_, result)| result.is_ok());
                self.retain(&read.map(|(key, _)| key).collect::<Vec<_>>(), world);
            }
            Continuation::Copy(id) => self.on_copy_read(id, operation.results.into_values().next(), world),
            Continuation::Other(reader) => self.outcomes.push(Outcome::Read(reader, operation.results)),
        }
    }

    pub(super) fn count_indexes(&mut self) {
        self.reads.index_bytes = self.all.values().map(|replica| replica.partition.log().sealed_index_bytes()).sum();
    }

    fn finish_read(
        &mut self,
        key: PartitionKey,
        mut read: ColdRead,
        world: &World<'_>,
    ) -> Option<Result<ReadAnswer, ErrorCode>> {
        match self.reads.index_bytes + read.index_bytes() {
            bytes if bytes <= MemoryBudget::of(world.config).indexes() => self.reads.index_bytes = bytes,
            _ => read.drop_indexes(),
        }
        // The logs of a stopping broker take no more writes, not even of rebuilt indexes.
        let log = self.all.get_mut(&key).filter(|_| self.is_published)?.partition.log_mut();
        let result = log.finish_read(read);
        self.check_damage(key, world);
        Some(result.map_err(|error: OutOfRange| self.on_read_failure(key, error.into(), world)))
    }
}
