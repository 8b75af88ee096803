//! Hands the queued writes of each log directory to the driver, and completes what has waited for them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::PartitionKey;
use storage::{DirectoryWrites, StorageError, WriteWork};

use crate::effect::WriteId;
use crate::replicas::{Replica, Replicas, World};

/// A failed write is repeated after this time. It may have failed for lack of space or of file descriptors.
const RETRY_MS: i64 = 250;

/// The writes of one log directory.
pub(in crate::replicas) struct DirectoryQueue {
    pub writes: Arc<DirectoryWrites>,
    /// The start time of each running work, by its number.
    running: BTreeMap<u64, i64>,
    next: u64,
    measurement: Measurement,
    retry_ms: i64,
}

/// The state of the periodic measurement of free space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Measurement {
    Done,
    Wanted,
    Running(u64),
}

impl DirectoryQueue {
    pub fn new(writes: Arc<DirectoryWrites>) -> Self {
        DirectoryQueue { writes, running: BTreeMap::new(), next: 0, measurement: Measurement::Done, retry_ms: i64::MAX }
    }

    pub fn measure(&mut self) {
        if self.measurement == Measurement::Done {
            self.measurement = Measurement::Wanted;
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.retry_ms
    }
}

impl Replica {
    /// Whether appends should wait, because the disk is behind or the replica is about to change its directory.
    pub(in crate::replicas) fn is_congested(&self) -> bool {
        self.partition.log().is_congested(1) || self.future.as_ref().is_some_and(|future| future.pauses_appends())
    }
}

impl Replicas {
    /// The write queue of the directory with this path.
    pub fn writes_of(&self, path: &std::path::Path) -> Option<&Arc<DirectoryWrites>> {
        Some(&self.queues[self.directory_of_path(path)?].writes)
    }

    /// How long the oldest unfinished write of a log directory has waited; 0 if there is none.
    pub fn write_delay_ms(&self, dir: usize, now: Now) -> i64 {
        self.queues[dir].running.first_key_value().map_or(0, |(_, began_ms)| now.mono_ms - began_ms)
    }

    /// Whether any write is running or ready to.
    pub fn is_writing(&self) -> bool {
        let is_busy = |queue: &DirectoryQueue| !queue.running.is_empty() || queue.writes.has_work();
        self.queues.iter().enumerate().any(|(dir, queue)| self.is_online(dir) && is_busy(queue))
    }

    /// Returns work for a directory that has queued writes.
    #[inline]
    pub fn next_write(&mut self, now: Now) -> Option<(WriteId, WriteWork)> {
        let (dir, queue) = self.queues.iter_mut().enumerate().find_map(|(dir, queue)| {
            if queue.retry_ms <= now.mono_ms {
                queue.retry_ms = i64::MAX;
                queue.writes.retry();
            }
            (queue.writes.has_work() || queue.measurement == Measurement::Wanted).then_some((dir, queue))
        })?;
        let (number, measures) = (queue.next, queue.measurement == Measurement::Wanted);
        queue.next += 1;
        queue.running.insert(number, now.mono_ms);
        if measures {
            queue.measurement = Measurement::Running(number);
        }
        Some((WriteId { dir, number }, queue.writes.take_work(measures)))
    }

    /// The work has ended, and [`Replicas::on_log_written`] follows for each of its logs. Returns when it began.
    pub fn on_write_done(&mut self, id: WriteId, space: Option<(u64, u64)>, world: &World<'_>) -> i64 {
        let queue = &mut self.queues[id.dir];
        let began_ms = queue.running.remove(&id.number).expect("the work was running");
        let is_periodic = queue.measurement == Measurement::Running(id.number);
        if is_periodic {
            queue.measurement = Measurement::Done;
        }
        if let Some(space) = space {
            self.on_space_measured(id.dir, space, is_periodic, world);
        }
        began_ms
    }

    pub fn retry_writes(&mut self, id: WriteId, now: Now) {
        let queue = &mut self.queues[id.dir];
        queue.retry_ms = queue.retry_ms.min(now.mono_ms + RETRY_MS);
    }

    pub fn on_log_written(&mut self, id: WriteId, key: PartitionKey, result: io::Result<()>, world: &World<'_>) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        let noted = match replica.future.as_mut().filter(|future| future.dir == id.dir) {
            Some(future) => future.log.on_written(),
            None => replica.partition.on_written(world.now),
        };
        let failure = match (result, replica.log_in(id.dir)) {
            (Err(error), Some(log)) => Some(StorageError { path: log.dir().to_owned(), error }),
            _ => noted.err(),
        };
        let log = replica.partition.log();
        if log.has_blocked_writes() && replica.partition.is_leader() {
            let written_end = log.written_end();
            self.resolve_produces(key, |end| (end > written_end).then_some(ErrorCode::KafkaStorageError));
        }
        self.touched.push(key);
        self.futures.hurry(key, world.now);
        self.resume_if_ackable(key);
        if let Some(error) = failure {
            self.storage_failed(error, world);
        }
    }

    /// A follower fetches again once it can acknowledge all that it has.
    pub(in crate::replicas) fn resume_if_ackable(&mut self, key: PartitionKey) {
        let Some(partition) = self.get(key).filter(|p| p.log().ackable_end() == p.log().end_offset()) else { return };
        if let Some(fetcher) = partition.followed_leader().and_then(|leader| self.fetchers.get_mut(&leader)) {
            fetcher.on_written(key);
        }
    }
}
