//! Reads that may wait for the disk. Each directory's workers run their own part, so that only the request or background
//! task that needs a disk waits for it.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::PartitionKey;
use storage::{ColdRead, OutOfRange, ReadAnswer};

use super::future_replicas::CopyId;
use super::{Outcome, Replicas, Task, World};
use crate::effect::Job;
use crate::gateway::Context;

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
        let mut parts: BTreeMap<usize, (Vec<PartitionKey>, Vec<ColdRead>)> = BTreeMap::new();
        for (key, read) in reads {
            parts.entry(self.all[&key].dir).or_default().extend([(key, read)]);
        }
        let operation = self.reads.next;
        self.reads.next += 1;
        self.reads.operations.insert(operation, Operation { then, parts_left: parts.len(), results: BTreeMap::new() });
        for (dir, (keys, reads)) in parts {
            self.reads.running.insert((dir, operation), now.mono_ms);
            self.outcomes.push(Outcome::Run(Task::ColdReads(ReadPart { operation, dir, keys }), Job::ColdReads(reads)));
        }
    }

    pub(super) fn on_cold_reads(&mut self, part: ReadPart, reads: Vec<ColdRead>, world: &World<'_>) {
        self.reads.running.remove(&(part.dir, part.operation));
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

    fn finish_read(
        &mut self,
        key: PartitionKey,
        read: ColdRead,
        world: &World<'_>,
    ) -> Option<Result<ReadAnswer, ErrorCode>> {
        // The logs of a stopping broker take no more writes, not even of rebuilt indexes.
        let log = self.all.get_mut(&key).filter(|_| self.is_published)?.partition.log_mut();
        let result = log.finish_read(read);
        self.check_damage(key, world);
        Some(result.map_err(|error: OutOfRange| self.on_read_failure(key, error.into(), world)))
    }
}
