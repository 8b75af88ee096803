//! Reads of data that is not in memory. A worker loads the data first, so that only the request or background task that
//! needs it waits for the disk.

use std::io;

use replication::PartitionKey;
use storage::{ColdRead, ReadWork};

use super::{Outcome, Replicas, Task, World};
use crate::effect::Job;
use crate::gateway::{Context, ReplyTo};

/// The operation that resumes when a read completes.
pub(crate) enum Continuation {
    /// The waiting fetch with this id.
    Fetch(u64),
    /// Retention of these logs.
    Retention(Vec<PartitionKey>),
    /// A client waits for a page of a quarantine entry.
    Quarantine(ReplyTo),
    Other(Reader),
}

/// A reader outside this component.
pub(crate) enum Reader {
    /// A timestamp lookup takes two steps: it reads the time indexes, and then the batches that they point to.
    Offsets { cx: Context, body: Vec<u8>, step: u8 },
    /// A coordinator is loading this partition of an internal topic.
    Shard(PartitionKey),
}

impl Replicas {
    /// [`Outcome::Read`] follows when everything has been read.
    pub fn read_for(&mut self, reads: Vec<ColdRead>, reader: Reader) {
        self.read_first(reads, Continuation::Other(reader));
    }

    /// Resumes `then` when all reads have completed.
    pub(super) fn read_first(&mut self, reads: Vec<ColdRead>, then: Continuation) {
        self.begin_read(ReadWork::Warm(reads), then);
    }

    pub(super) fn begin_read(&mut self, work: ReadWork, then: Continuation) {
        self.outcomes.push(Outcome::Run(Task::Read(then), Job::Read(work)));
    }

    pub(super) fn on_read(&mut self, then: Continuation, result: io::Result<Vec<u8>>, world: &World<'_>) {
        match then {
            Continuation::Fetch(id) => self.on_fetch_warm(id, world),
            // The logs are already closed.
            Continuation::Retention(_) if !self.is_published => {}
            Continuation::Retention(keys) => self.retain(&keys, world),
            Continuation::Quarantine(reply) => self.outcomes.push(Outcome::QuarantineRead(reply, result)),
            Continuation::Other(reader) => self.outcomes.push(Outcome::Read(reader)),
        }
    }

    /// Returns the disk read that this step of a timestamp lookup needs. A `timestamp` of `None` selects the latest
    /// record.
    pub fn cold_times(&mut self, key: PartitionKey, timestamp: Option<i64>, step: u8) -> Option<ColdRead> {
        let log = self.all.get_mut(&key)?.partition.log_mut();
        if step == 0 { log.cold_times(timestamp) } else { log.cold_at_timestamp(timestamp) }
    }
}
