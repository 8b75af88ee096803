//! The replicas' steps of a produce request, in their order.
//!
//! `handlers/produce.rs` asks whether a partition is writable, appends to it and lets the request wait. The driver runs the queued
//! write (`dirs/write_queue.rs`) and reports it here. `purgatory/produce.rs` then releases the response.

use std::io;

use metadata::config::TopicConfig;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::Partition;
use storage::{StorageError, WriteWork};

use super::{AwaitedOffset, HoldReason, MarkerWait, ProduceWait, Replicas, World};
use crate::effect::WriteId;

impl Replicas {
    /// This is the fast path of [`Replicas::hold_reason`].
    pub fn accepts_appends(&self, key: PartitionKey) -> bool {
        !self.handovers.is_draining()
            && self.table.get(key).is_some_and(|r| r.partition.is_leader() && !r.is_congested())
    }

    /// Returns why a request should wait before its append.
    pub fn hold_reason(&self, key: PartitionKey, world: &World<'_>) -> Option<HoldReason> {
        self.handovers.hold_reason(key, &self.table, world).filter(|_| self.is_published)
    }

    pub fn check_leader(&mut self, key: PartitionKey, world: &World<'_>) {
        if self.is_published {
            self.handovers.check_leader(key, &self.table, world);
        }
    }

    /// Returns the partition and its topic's configuration if clients may append `len` bytes to it on this broker.
    pub fn writable(
        &mut self,
        key: PartitionKey,
        by_id: bool,
        len: usize,
        world: &World<'_>,
    ) -> Result<(&mut Partition, &TopicConfig), ErrorCode> {
        let Some(replica) = self.table.get(key) else { return Err(self.missing(key, by_id, world.image)) };
        if !self.is_published || !replica.partition.is_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.dirs.reserve_space(replica.dir(), len) {
            let error = format!("{} has no free space", self.dirs[replica.dir()].path.display());
            self.dirs.notice_full(&error, world.now);
            return Err(ErrorCode::KafkaStorageError);
        }
        self.led(key).ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// Returns the request if it does not have to wait.
    pub fn wait_for_produced(
        &mut self,
        wait: ProduceWait,
        for_followers: bool,
        waiting: Vec<AwaitedOffset>,
        deadline_ms: i64,
    ) -> Option<ProduceWait> {
        self.purgatory.wait_for_produced(wait, for_followers, waiting, deadline_ms, &self.table)
    }

    pub fn wait_for_marked(
        &mut self,
        wait: MarkerWait,
        waiting: Vec<AwaitedOffset>,
        deadline_ms: i64,
    ) -> Option<MarkerWait> {
        self.purgatory.wait_for_marked(wait, waiting, deadline_ms, &self.table)
    }

    #[inline]
    pub fn next_write(&mut self, now: Now) -> Option<(WriteId, WriteWork)> {
        self.dirs.next_write(now)
    }

    /// The work has ended, and [`Replicas::on_log_written`] follows for each of its logs. Returns when it began.
    pub fn on_write_done(&mut self, id: WriteId, space: Option<(u64, u64)>, world: &World<'_>) -> i64 {
        let (began_ms, has_measured) = self.dirs.on_write_done(id, space);
        if has_measured {
            self.on_space_measured(id.dir, world);
        }
        began_ms
    }

    pub fn retry_writes(&mut self, id: WriteId, now: Now) {
        self.dirs.retry_writes(id, now);
    }

    pub fn on_log_written(&mut self, id: WriteId, key: PartitionKey, result: io::Result<()>, world: &World<'_>) {
        let Some(replica) = self.table.get_mut(key) else { return };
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
            self.purgatory.resolve_produces(key, &mut self.outcomes, |end| {
                (end > written_end).then_some(ErrorCode::KafkaStorageError)
            });
        }
        self.purgatory.touch(key);
        self.futures.hurry(key, world.now);
        self.fetchers.resume_if_ackable(&replica.partition);
        if let Some(error) = failure {
            self.storage_failed(error, world);
        }
    }

    pub fn note_produce_latency(&mut self, ms: i64) {
        self.pacer.note_produce_latency(ms);
    }
}
