//! The replicas' steps of a produce request, in their order.
//!
//! `handlers/produce.rs` asks whether a partition is writable, appends to it and lets the request wait. The driver runs the queued
//! write (`dirs/write_queue.rs`) and reports it here. `purgatory/produce.rs` then releases the response.

use std::io;

use locks::{ReadGuard, WriteGuard};
use metadata::config::TopicConfig;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::Partition;
use storage::{StorageError, WriteWork};

use super::{Agenda, AwaitedOffset, HoldReason, MarkerWait, Notice, ProduceWait, Replicas, World};
use crate::effect::WriteId;

impl Replicas {
    /// This is the fast path of [`Replicas::hold_reason`].
    pub fn accepts_append(&self, key: PartitionKey, batch: &[u8], world: &World<'_>) -> bool {
        !self.handovers.is_draining()
            && self.table.get(key).is_some_and(|r| {
                r.partition.is_leader()
                    && !r.is_congested()
                    && !self.producer_memory.delays(r.partition.log(), batch, world.memory)
            })
    }

    /// Recalls the forgotten producers of these batches, and makes room for the new ones.
    pub fn prepare_producers<'a>(
        &mut self,
        batches: impl Iterator<Item = (PartitionKey, &'a [u8])>,
        world: &World<'_>,
    ) {
        self.producer_memory.prepare_for(batches, &self.table, &self.dirs, &mut self.outcomes, world);
    }

    pub fn is_congested(&self, key: PartitionKey) -> bool {
        self.table.get(key).is_some_and(|replica| replica.is_congested())
    }

    /// Returns why a request should wait before its append.
    pub fn hold_reason(&self, key: PartitionKey, world: &World<'_>) -> Option<HoldReason> {
        let for_producers = || self.producer_memory.is_awaited(key).then_some(HoldReason::Congestion);
        self.handovers
            .hold_reason(key, &self.table, world)
            .or_else(for_producers)
            .filter(|_| self.service.is_published())
    }

    pub fn check_leader(&mut self, key: PartitionKey, world: &World<'_>) {
        if self.service.is_published() {
            self.handovers.check_leader(key, &self.table, world);
        }
    }

    /// Returns the configuration of a partition that this broker leads and serves.
    pub fn led_config(&self, key: PartitionKey) -> Option<ReadGuard<'_, TopicConfig>> {
        let replica =
            self.table.get(key).filter(|replica| self.service.is_published() && replica.partition.is_leader())?;
        Some(ReadGuard::map(replica, |replica| replica.topic_config()))
    }

    /// Locks a partition. A caller that changes it must touch it.
    pub fn visit(&self, key: PartitionKey) -> Option<WriteGuard<'_, Partition>> {
        self.table.visit(key).map(|replica| WriteGuard::map(replica, |replica| &mut replica.partition))
    }

    /// Locks a partition if clients may append `len` bytes to it on this broker.
    pub fn writable(
        &self,
        key: PartitionKey,
        by_id: bool,
        len: usize,
        world: &World<'_>,
    ) -> Result<WriteGuard<'_, Partition>, ErrorCode> {
        let Some(replica) = self.table.visit(key) else { return Err(self.missing(key, by_id, world.image)) };
        if !self.service.is_published() || !replica.partition.is_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.dirs.reserve_space(replica.dir(), len) && !self.dirs.may_use_reserve(&replica) {
            let error = format!("{} has no free space", self.dirs[replica.dir()].path.display());
            self.dirs.notice_full(&error, world.now);
            return Err(ErrorCode::KafkaStorageError);
        }
        Ok(WriteGuard::map(replica, |replica| &mut replica.partition))
    }

    /// The next pause handles the error.
    pub fn report_failure(&self, error: StorageError) {
        self.notices.push(Notice::StorageFailed(error));
    }

    /// Returns the request if it does not have to wait.
    pub fn wait_for_produced(
        &self,
        wait: ProduceWait,
        for_followers: bool,
        waiting: Vec<AwaitedOffset>,
        deadline_ms: i64,
        agenda: &mut Agenda,
    ) -> Option<ProduceWait> {
        self.purgatory.wait_for_produced(wait, for_followers, waiting, deadline_ms, &self.table, agenda)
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
    pub fn next_write(&self, now: Now) -> Option<(WriteId, WriteWork)> {
        self.dirs.next_write(now)
    }

    /// The work has ended, and [`Replicas::on_log_written`] follows for each of its logs. Returns when it began.
    pub fn on_write_done(&self, id: WriteId, space: Option<(u64, u64)>) -> i64 {
        let (began_ms, has_measured) = self.dirs.on_write_done(id, space);
        if has_measured {
            self.notices.push(Notice::SpaceMeasured(id.dir));
        }
        began_ms
    }

    pub fn retry_writes(&self, id: WriteId, now: Now) {
        self.dirs.retry_writes(id, now);
    }

    pub fn on_log_written(&self, dir: usize, key: PartitionKey, result: io::Result<()>, agenda: &mut Agenda, now: Now) {
        let Some(mut replica) = self.table.visit(key) else { return };
        let noted = match replica.future.as_mut().filter(|future| future.dir == dir) {
            Some(future) => future.log.on_written(),
            None => replica.partition.on_written(now),
        };
        // No other thread may acknowledge the records before the witness has them.
        self.dirs.record_written_end(&replica);
        match (result, replica.log_in(dir)) {
            (Err(error), Some(log)) => self.report_failure(StorageError { path: log.dir().to_owned(), error }),
            _ => noted.err().into_iter().for_each(|error| self.report_failure(error)),
        }
        let log = replica.partition.log();
        if log.has_blocked_writes() && replica.partition.is_leader() {
            let written_end = log.written_end();
            self.purgatory.resolve_produces(key, &mut agenda.outcomes, |end| {
                (end > written_end).then_some(ErrorCode::KafkaStorageError)
            });
        }
        if replica.future.is_some() {
            self.notices.push(Notice::FutureBehind(key));
        }
        let fetcher = self.fetchers.waiting_for(&replica.partition);
        drop(replica);
        agenda.touch(key);
        if let Some(id) = fetcher {
            self.fetchers.on_ackable(id, key);
            agenda.fetchers.push(id);
        }
    }
}
