//! Drives upkeep, repairs and moves between log directories, and handles the results that reach beyond one of them.
//!
//! A storage failure that a step returns is handled here, before the next step looks up its replica. One that a step queues in
//! `failures` waits for the next turn, and its replica stays online until then.

use std::io;

use metadata::MetadataDelta;
use metadata::config::{NodeConfig, TopicConfig};
use metadata::controller::DamagedPeers;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use storage::compare::{DigestRefusal, DigestRequest};
use storage::disposal::Deletion;
use storage::quarantine::Entry;
use storage::rebuild::{Rebuild, RebuildStep};
use storage::{CleanStep, CleanWork, Log, StorageError};

use super::dirs::DirFailure;
use super::following::truncation;
use super::lifecycle::future_replicas::{self, Alignment};
use super::lifecycle::lifecycle_context;
use super::repair::sources::{RepairId, Response};
use super::repair::{comparison, repair_context};
use super::upkeep::cleaner::CleanId;
use super::upkeep::expiry_clock::ExpiryClock;
use super::upkeep::{CleanerResult, RetentionResult, retention};
use super::{FlushOf, Replicas, World};
use crate::gateway::{Reply, ReplyTo};

impl Replicas {
    pub(super) fn flushed(&mut self, of: FlushOf, result: io::Result<()>, world: &World<'_>) {
        match of {
            // The flush says nothing about a replica that has been opened since.
            FlushOf::Partition { key, incarnation, .. } | FlushOf::Quarantine(key, incarnation)
                if self.table.incarnation(key) != Some(incarnation) => {}
            FlushOf::Partition { key, upto, .. } => self.on_partition_flushed(key, upto, result, world),
            FlushOf::FutureReplica { key, dir, upto } => {
                let result = self.futures.on_copy_flushed(key, &dir, upto, result, &mut self.table, world);
                result.unwrap_or_else(|DirFailure { dir, why }| self.directory_failed(dir, &why, world));
            }
            FlushOf::Quarantine(key, _) => {
                if truncation::on_prepared(
                    key,
                    result,
                    &mut self.table,
                    &mut self.fetchers,
                    self.service,
                    &mut self.failures,
                ) {
                    self.check_damage(key, world);
                }
            }
            FlushOf::Checkpoints(dir) => {
                let result = self.upkeep.on_checkpoints_written(dir, result, &mut self.dirs, &mut self.outcomes, world);
                result.unwrap_or_else(|DirFailure { dir, why }| self.directory_failed(dir, &why, world));
            }
            FlushOf::Closing(dir) => self.on_closed(dir, result, world),
            FlushOf::Mark(dir) => self.dirs.on_marked(dir, result),
        }
    }

    pub(super) fn on_partition_flushed(
        &mut self,
        key: PartitionKey,
        upto: Offset,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        if let Some(pending) = self.table.pending_truncation(key) {
            pending.flushed = Some((upto, result));
            return;
        }
        // The result is irrelevant for a replica that is deleted or offline.
        let Some(replica) = self.table.get_mut(key) else { return };
        if let Err(error) = result {
            let (dir, error) = (replica.dir(), StorageError { path: replica.partition.log().dir().to_owned(), error });
            // Data that the kernel failed to write may be lost, and a second fsync would not report that.
            if !self.confine_failure(dir, &error, world) || self.table.contains(key) {
                self.directory_failed(
                    dir,
                    &format!("{} cannot be flushed: {}", error.path.display(), error.error),
                    world,
                );
            }
            return;
        }
        replica.on_flushed(upto);
        // The touch also asks for the next flush, which traffic does not do while one is running.
        self.purgatory.touch(key);
    }

    /// Runs the periodic tasks that are due.
    pub(super) fn poll_upkeep(&mut self, world: &World<'_>) {
        if self.upkeep.are_checkpoints_due(world.now) {
            self.write_checkpoints();
            self.repair.ledger_mut().maintain(
                &self.table,
                &self.dirs,
                self.upkeep.rollback(),
                self.upkeep.clock(),
                &mut self.outcomes,
                world,
            );
            let failures = self.upkeep.maintain_logs(
                &mut self.table,
                &mut self.dirs,
                self.repair.ledger_mut(),
                &mut self.outcomes,
                world,
            );
            self.handle_failures(failures, world);
            self.reads.count_indexes(&self.table);
            self.reopen_replicas(world);
            self.dirs.poll_moved_logs(&mut self.outcomes, world.now);
            // An operator who lowers the retention on a full disk does not wait for the next check.
            if self.table.has_full() {
                self.apply_retention(|_| true, world);
            }
        }
        if self.upkeep.is_retention_due(world.now) {
            self.upkeep.rollback().report_held_retention(world);
            if let Some(ms) = self.upkeep.clock().ahead_ms(world.now).filter(|ms| *ms > 0) {
                tracing::warn!(ms, "this broker's clock is ahead of the cluster's, so records expire by the cluster's");
            }
            self.apply_retention(|_| true, world);
            self.upkeep.report_suspended_size_retention(&self.table, world.now);
        }
        self.upkeep.poll_producers(&mut self.table, world.now);
        self.producer_memory.poll(&mut self.table, &self.dirs, self.upkeep.clock(), &mut self.outcomes, world);
    }

    /// Kafka applies retention to compacted logs whenever its cleaner is idle.
    fn apply_retention_to_compacted(&mut self, world: &World<'_>) {
        self.apply_retention(|topic| topic.cleanup_policy.compact && topic.cleanup_policy.delete, world);
    }

    fn apply_retention(&mut self, which: impl Fn(&TopicConfig) -> bool, world: &World<'_>) {
        let of_them = self.table.iter().filter(|(_, replica)| which(replica.topic_config()));
        let mut keys: Vec<PartitionKey> = of_them.map(|(key, _)| *key).collect();
        let unread = retention::read_oldest_segments(
            &keys,
            &mut self.table,
            &mut self.reads,
            self.upkeep.clock(),
            &mut self.outcomes,
            world,
        );
        keys.retain(|key| unread.binary_search(key).is_err());
        self.retain(&keys, world);
    }

    pub(super) fn retain(&mut self, keys: &[PartitionKey], world: &World<'_>) {
        let RetentionResult { changed_logs, failures } = self.upkeep.delete_expired(keys, &mut self.table, world);
        self.purgatory.touch_all(changed_logs.iter().copied());
        // The leader needs each follower's log start for DeleteRecords and for rack-aware reads.
        changed_logs.iter().for_each(|key| self.fetchers.sync(*key, &self.table));
        self.handle_failures(failures, world);
        // The next segment may have expired too.
        retention::read_oldest_segments(
            &changed_logs,
            &mut self.table,
            &mut self.reads,
            self.upkeep.clock(),
            &mut self.outcomes,
            world,
        );
    }

    /// Changes the start of a log or rolls it, for tiered storage.
    pub fn change_log(
        &mut self,
        key: PartitionKey,
        change: &dyn Fn(&mut Log) -> Result<(), StorageError>,
        world: &World<'_>,
    ) {
        let Some(partition) = self.table.partition_mut(key) else { return };
        let failure = partition.move_log_start(change).err();
        self.purgatory.touch(key);
        self.fetchers.sync(key, &self.table);
        self.handle_failures(failure, world);
        self.check_damage(key, world);
    }

    /// A follower that has lost its remote head takes the rest of its leader's log start, and a mirror takes its source's.
    pub fn follow_log_start(&mut self, key: PartitionKey, world: &World<'_>) {
        let follower = self.table.partition_mut(key).filter(|partition| partition.upstream().is_some());
        match follower.map_or(Ok(false), |partition| partition.follow_log_start(world.now)) {
            Ok(true) => {
                self.purgatory.touch(key);
                self.on_log_start_moved(key, world.now);
            }
            Ok(false) => {}
            Err(error) => self.storage_failed(error, world),
        }
    }

    pub(super) fn poll_cleaner(&mut self, world: &World<'_>) {
        match self.upkeep.poll_cleaner(&mut self.table, &mut self.outcomes, world) {
            Ok(true) => self.apply_retention_to_compacted(world),
            Ok(false) => {}
            Err(error) => self.storage_failed(error, world),
        }
    }

    pub(super) fn on_cleaner_step(
        &mut self,
        id: CleanId,
        work: Box<CleanWork>,
        result: io::Result<CleanStep>,
        world: &World<'_>,
    ) {
        let CleanerResult { needs_checkpoints, damaged_log, failure } =
            self.upkeep.on_cleaner_step(id, work, result, &mut self.table, &mut self.outcomes, world);
        if needs_checkpoints {
            self.write_checkpoints();
        }
        if let Some(key) = damaged_log {
            self.check_damage(key, world);
        }
        self.handle_failures(failure, world);
    }

    #[inline]
    pub(super) fn poll_repairs(&mut self, world: &World<'_>) {
        if world.now.mono_ms >= self.upkeep.scrub().next_deadline() {
            self.repair.drive_scrub(&mut repair_context!(self), world);
        }
        if world.now.mono_ms >= self.repair.next_deadline() {
            self.drive_repairs(world);
        }
    }

    #[cold]
    fn drive_repairs(&mut self, world: &World<'_>) {
        self.repair.poll_ranges(&mut repair_context!(self), world);
        while self.repair.is_rebuild_due(world.now) {
            let Some(due) = self.repair.prepare_due_rebuild(&mut repair_context!(self), world) else { continue };
            if due.is_new_pass {
                self.write_checkpoints();
            }
            self.repair.begin_rebuild_attempt(due.key, &self.table, &mut self.outcomes, world);
        }
        self.repair.poll_replays(&mut repair_context!(self), world);
    }

    pub(super) fn on_rebuild_step(
        &mut self,
        key: PartitionKey,
        work: Box<Rebuild>,
        step: io::Result<RebuildStep>,
        world: &World<'_>,
    ) {
        if self.repair.on_rebuild_step(key, work, step, &mut repair_context!(self), world) {
            let result = self.futures.restart_move(key, &mut lifecycle_context!(self), world);
            self.handle_failures(result.err(), world);
            self.repair.on_records_restored(key, true, &mut self.outcomes, world);
        }
    }

    pub fn alter_log_dir(&mut self, topic: &str, partition: i32, path: &str, world: &World<'_>) -> ErrorCode {
        let result = self.futures.alter_log_dir(topic, partition, path, &mut lifecycle_context!(self), world);
        result.unwrap_or_else(|error| {
            self.storage_failed(error, world);
            ErrorCode::KafkaStorageError
        })
    }

    /// Advances a move, and returns when it is due again.
    fn advance_move(&mut self, key: PartitionKey, world: &World<'_>) -> i64 {
        let (has_caught_up, is_complete) = match future_replicas::align_copy(key, &mut self.table, world) {
            Alignment::Idle { until_ms } => return until_ms,
            Alignment::Failed { error, retry_ms } => {
                self.storage_failed(error, world);
                return retry_ms;
            }
            Alignment::Behind => (false, false),
            Alignment::CaughtUp => (true, false),
            Alignment::Complete => (true, true),
        };
        if has_caught_up && future_replicas::settle_move(key, is_complete, &mut lifecycle_context!(self), world) {
            match self.futures.finish_move(key, &mut self.purgatory, &mut lifecycle_context!(self), world) {
                Ok(()) => self.write_checkpoints(),
                Err(error) => self.storage_failed(error, world),
            }
        }
        self.futures.continue_move(
            key,
            is_complete,
            &mut self.table,
            &mut self.reads,
            &mut self.throttles,
            &mut self.outcomes,
            world,
        )
    }

    pub(super) fn poll_moves(&mut self, world: &World<'_>) {
        if self.futures.is_empty() {
            return;
        }
        self.futures.schedule_queued(world.now);
        for key in self.futures.due_moves(world.now) {
            let next_ms = self.advance_move(key, world);
            self.futures.reschedule(key, next_ms);
        }
        self.futures.schedule_queued(world.now);
    }

    pub fn serve_digest(
        &mut self,
        request: &DigestRequest,
        reply: ReplyTo,
        world: &World<'_>,
    ) -> Result<(), DigestRefusal> {
        comparison::serve_digest(request, reply, &mut repair_context!(self), world)
    }

    pub fn on_peer_digest(&mut self, answer: Option<(i16, &[u8])>, world: &World<'_>) {
        self.repair.on_peer_digest(answer, self.upkeep.scrub_mut(), &mut self.outcomes, world)
    }

    pub(super) fn on_quarantined(&mut self, entries: Vec<Entry>, world: &World<'_>) {
        self.repair.ledger_mut().on_quarantined(entries, &self.dirs, &mut self.outcomes, world)
    }

    pub fn read_quarantined(&mut self, id: i64, position: u64, len: u32, reply: ReplyTo) {
        self.repair.ledger().read_page(id, position, len, reply, &self.dirs, &mut self.outcomes)
    }

    pub fn delete_quarantined(&mut self, id: i64, reason: Deletion) -> Option<Entry> {
        self.repair.ledger_mut().delete(id, reason, &self.dirs)
    }

    pub(super) fn check_damage(&mut self, key: PartitionKey, world: &World<'_>) {
        self.repair.check_damage(key, &mut repair_context!(self), world)
    }

    pub fn set_damaged_peers(&mut self, peers: Option<DamagedPeers>) {
        self.repair.set_damaged_peers(peers)
    }

    pub fn serve_repair(&mut self, request: &FetchRequest<'_>, reply: ReplyTo, world: &World<'_>) -> Option<Reply> {
        self.repair.serve_repair(request, reply, &mut repair_context!(self), world)
    }

    pub fn on_log_start_moved(&mut self, key: PartitionKey, now: Now) {
        self.upkeep.on_log_start_moved(key, &self.table, now)
    }

    fn write_checkpoints(&mut self) {
        self.upkeep.write_checkpoints(&self.table, &self.dirs, &self.unclaimed, self.service, &mut self.outcomes)
    }

    pub fn expiry_clock(&self) -> &ExpiryClock {
        self.upkeep.clock()
    }

    pub fn expiry_clock_mut(&mut self) -> &mut ExpiryClock {
        self.upkeep.clock_mut()
    }

    /// The time by which the partition's records expire.
    pub fn retention_now(&self, key: PartitionKey, now: Now) -> Now {
        self.expiry_clock().now_for(self.table.log(key).map_or(0, |log| log.config().retention_ms), now)
    }

    pub fn load_retention(&mut self, config: &NodeConfig, has_history: impl FnMut(Offset, Option<i64>) -> bool) {
        self.upkeep.rollback_mut().load(
            config,
            has_history,
            &self.dirs,
            &self.unclaimed,
            &self.new,
            self.repair.ledger(),
        )
    }

    pub fn mark_metadata_unconfirmed(&mut self, config: &NodeConfig) {
        self.upkeep.rollback_mut().mark_metadata_unconfirmed(config, &self.dirs)
    }

    pub fn review_retention(&mut self, delta: &MetadataDelta, time: Option<i64>, world: &World<'_>) {
        self.upkeep.review_retention(delta, time, self.service, world)
    }

    pub fn on_repair_fetched(&mut self, id: RepairId, answer: Result<Response, String>, world: &World<'_>) {
        self.repair.on_repair_fetched(id, answer, &mut repair_context!(self), world)
    }
}
