//! Background work: flushes, checkpoints, retention, compaction and the scrub. Each has a type with its own schedule. This file
//! polls them, and passes their results to the other parts of [`Replicas`].

pub(super) mod checkpoints;
pub(super) mod cleaner;
pub(super) mod flushes;
pub(super) mod retention;
pub(super) mod rollback;
pub(super) mod scrub;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;

use chronicle::EventKind;
use metadata::config::TopicConfig;
use protocol::PartitionKey;
use protocol::time::Now;
use storage::checkpoint::{has_too_many_files, is_full};
use storage::scrub::CheckResult;
use storage::{CleanStep, CleanWork, FlushWork, Log, RewrittenGroup, StorageError};

use crate::effect::Job;
use crate::replicas::fetch::cold_reads::Continuation;
use crate::replicas::{FlushOf, Outcome, Replicas, Task, World};
use checkpoints::{Content, OffsetSources};
use cleaner::CleanId;
use scrub::ScrubStep;

impl Replicas {
    pub(super) fn on_partition_flushed(
        &mut self,
        key: PartitionKey,
        upto: i64,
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
        if replica.on_flushed(upto) {
            self.purgatory.touch(key);
            self.fetchers.waiting_for(&replica.partition).into_iter().for_each(|id| self.fetchers.on_ackable(id, key));
        }
        // Traffic does not ask for a flush while one is running.
        if replica.wants_flush() {
            self.flushes.request(key);
        }
    }

    /// Runs the periodic tasks that are due.
    pub(super) fn poll_upkeep(&mut self, world: &World<'_>) {
        if self.checkpoints.is_due(world.now) {
            self.write_checkpoints();
            self.maintain_quarantine(world);
            self.scrub.collect_suspects(&self.table);
            self.flushes.flush_largest_tails(&self.table, self.dirs.len());
            self.finish_deletions(world);
            self.reads.count_indexes(&self.table);
            storage::free_search_buffers();
            self.reopen_replicas(world);
        }
        if self.retention.is_due(world.now) {
            self.report_held_retention(world);
            self.apply_retention(|_| true, world);
            self.cleaner.report_suspended_size_retention(&self.table, world.now);
        }
        self.retention.poll_producers(&mut self.table, world.now);
    }

    fn finish_deletions(&mut self, world: &World<'_>) {
        if let Some(due_ms) = self.dirs.finish_deletions(world.now) {
            self.checkpoints.run_by(due_ms, world.now);
        }
        let (mut failed, mut entries) = (Vec::new(), Vec::new());
        for replica in self.table.values_mut() {
            entries.extend(replica.partition.log_mut().take_quarantined());
            entries.extend(replica.future.iter_mut().flat_map(|future| future.log.take_quarantined()));
            failed.extend(replica.partition.tick(world.now).err());
            failed.extend(replica.future.as_mut().and_then(|future| future.log.poll(world.now).err()));
        }
        self.on_quarantined(entries, world);
        self.handle_failures(failed, world);
    }

    // Checkpoints.

    fn offset_sources(&self) -> OffsetSources<'_> {
        OffsetSources { table: &self.table, unclaimed: &self.unclaimed, dirs: &self.dirs }
    }

    /// Covers everything in [`Replicas::retention_files`].
    fn retention_hash(&self, index: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.retention_in(index).map(|topics| topics.for_each(|topic| topic.hash(&mut hasher))).hash(&mut hasher);
        self.rollback.applied.hash(&mut hasher);
        hasher.finish()
    }

    /// A start within the first segment survives a kill only once it is in the checkpoint.
    pub fn on_log_start_moved(&mut self, key: PartitionKey, now: Now) {
        if self.get(key).is_some_and(|p| p.log().log_start_offset() > p.log().first_segment_base()) {
            self.checkpoints.hurry(now);
        }
    }

    /// A worker writes the files, because an fsync of a small file takes as long as a thousand appends.
    pub(super) fn write_checkpoints(&mut self) {
        for index in 0..self.dirs.len() {
            let lacks_log = self.table.lent().any(|(_, replica)| replica.dir() == index);
            if !self.dirs.is_online(index) || self.checkpoints.is_writing(index) || lacks_log {
                self.checkpoints.postpone(index);
                continue;
            }
            let (offsets, retention) = (self.offset_sources().offsets_hash(index), self.retention_hash(index));
            let mut files = Vec::new();
            if self.checkpoints.update_hash(index, Content::Offsets, offsets) {
                files = self.offset_sources().offset_files(index, Log::recovery_point);
            }
            if self.checkpoints.update_hash(index, Content::Retention, retention) {
                files.extend(self.retention_files(index));
            }
            if let Some(changed) = self.checkpoints.begin(index, files) {
                let work = FlushWork::checkpoint(self.dirs.disk().clone(), &self.dirs[index], changed);
                self.flush(FlushOf::Checkpoints(index), work);
            }
        }
    }

    pub(super) fn on_checkpoints_written(&mut self, index: usize, result: io::Result<()>, world: &World<'_>) {
        let dir = &self.dirs[index].path;
        self.checkpoints.end(index, dir, result.is_ok());
        self.checkpoints.resume(index, world.now);
        let Err(error) = result else { return };
        let why = format!("{}: checkpoints cannot be written: {error}", dir.display());
        match is_full(&error) {
            _ if has_too_many_files(&error) => self.dirs.notice_too_many_files(&why, world.now, &mut self.outcomes),
            true => self.dirs.notice_full(&why, world.now),
            false => self.directory_failed(index, &why, world),
        }
    }

    /// Builds the checkpoints that are valid once the directory's logs are closed.
    pub(super) fn last_checkpoints(&mut self, index: usize) -> FlushWork {
        let mut files = self.offset_sources().offset_files(index, Log::written_end);
        files.extend(self.retention_files(index));
        let changed = self.checkpoints.changed_files(files);
        FlushWork::checkpoint(self.dirs.disk().clone(), &self.dirs[index], changed)
    }

    // Retention.

    pub fn on_clock_jump(&mut self, ms: i64, now: Now) {
        self.retention.on_clock_jump(ms, now);
    }

    /// Kafka applies retention to compacted logs whenever its cleaner is idle.
    pub(super) fn apply_retention_to_compacted(&mut self, world: &World<'_>) {
        self.apply_retention(|topic| topic.cleanup_policy.compact && topic.cleanup_policy.delete, world);
    }

    pub(super) fn apply_retention(&mut self, which: impl Fn(&TopicConfig) -> bool, world: &World<'_>) {
        let of_them = self.table.iter().filter(|(_, replica)| which(replica.topic_config()));
        let mut keys: Vec<PartitionKey> = of_them.map(|(key, _)| *key).collect();
        let unread = self.retain_later(&keys, world);
        keys.retain(|key| unread.binary_search(key).is_err());
        self.retain(&keys, world);
    }

    /// Has a worker read the oldest segments whose age must be confirmed. Returns their logs, in order.
    fn retain_later(&mut self, keys: &[PartitionKey], world: &World<'_>) -> Vec<PartitionKey> {
        let unread = |key: &PartitionKey| Some((*key, self.get_mut(*key)?.log_mut().cold_retention(world.now)?));
        let reads: Vec<_> = keys.iter().filter_map(unread).collect();
        let later = reads.iter().map(|(key, _)| *key).collect();
        // Each log has its own operation, so that none waits for another's disk.
        for read in reads {
            self.reads.read_first(vec![read], Continuation::Retention, &self.table, world.now, &mut self.outcomes);
        }
        later
    }

    pub(super) fn retain(&mut self, keys: &[PartitionKey], world: &World<'_>) {
        let mut changed = Vec::new();
        let mut failed = Vec::new();
        for key in keys {
            match self.retention.apply(*key, &mut self.table, &self.cleaner, world.now, &mut self.outcomes) {
                Ok(true) => changed.push(*key),
                Ok(false) => {}
                Err(error) => failed.push(error),
            }
        }
        self.purgatory.touch_all(changed.iter().copied());
        // The leader needs each follower's log start for DeleteRecords and for rack-aware reads.
        changed.iter().for_each(|key| self.fetchers.sync(*key, &self.table));
        self.handle_failures(failed, world);
        // The next segment may have expired too.
        self.retain_later(&changed, world);
    }

    // Compaction.

    /// Starts passes while a log needs one and a cleaner thread is free.
    pub(super) fn poll_cleaner(&mut self, world: &World<'_>) {
        while world.now.mono_ms >= self.cleaner.next_deadline() {
            match self.cleaner.next_pass(&mut self.table, &self.rollback, world) {
                Ok(Some((id, work))) => self.clean(id, work),
                Ok(None) => return self.apply_retention_to_compacted(world),
                Err(error) => return self.storage_failed(error, world),
            }
            // After a crash, the stored high watermark shows whether a truncation takes records that this pass has seen.
            self.checkpoints.hurry(world.now);
        }
    }

    fn clean(&mut self, id: CleanId, work: Box<CleanWork>) {
        self.outcomes.push(Outcome::Run(Task::Clean(id), Job::Clean(work)));
    }

    /// A worker has finished one step of a pass.
    pub(super) fn cleaned(
        &mut self,
        id: CleanId,
        mut work: Box<CleanWork>,
        result: io::Result<CleanStep>,
        world: &World<'_>,
    ) {
        let Some(key) = self.cleaner.on_step(id, &mut self.table, world) else { return };
        match result {
            Ok(CleanStep::Rewritten(new)) => match self.swap_in(key, &mut work, &new, world) {
                Ok(true) => return self.clean(id, work),
                Ok(false) => {}
                Err(error) => self.storage_failed(error, world),
            },
            Ok(CleanStep::Finished { end_offset }) => {
                if let Some(replica) = self.table.get_mut(key)
                    && self.cleaner.on_finished(id, replica, &work, end_offset, world.now)
                {
                    self.write_checkpoints();
                }
            }
            Ok(CleanStep::Cancelled) => {}
            Err(error) => {
                self.cleaner.on_failed(key, &work, &error, world.now);
                if let Some(replica) = self.table.get_mut(key) {
                    let log = replica.partition.log_mut();
                    log.cancel_cleaning();
                    // The other replicas go on compacting, and drop tombstones that readers of this one still need.
                    if let Some(damaged) = storage::DamagedSegment::behind(&error) {
                        log.note_damage(damaged.base, "cannot be compacted");
                        self.check_damage(key, world);
                    }
                }
                // Only operating system errors count as storage failures. Corrupt records leave the directory online.
                if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::NotFound {
                    self.storage_failed(StorageError { path: work.dir().to_owned(), error }, world);
                }
            }
        }
        self.cleaner.end_pass(id, world.now);
    }

    fn swap_in(
        &mut self,
        key: PartitionKey,
        work: &mut CleanWork,
        new: &RewrittenGroup,
        world: &World<'_>,
    ) -> Result<bool, StorageError> {
        let Some(replica) = self.table.get_mut(key) else {
            work.forget(new);
            return Ok(false);
        };
        let swapped = replica.partition.log_mut().swap_in(work, new, world.now)?;
        self.note_growth(key, world.now);
        Ok(swapped)
    }

    // The scrub.

    /// Saves a directory's known damage and the position of its pass.
    pub(super) fn save_scrub(&mut self, dir: usize) {
        let unreadable = self.damage_reports().filter_map(|(key, _)| self.get(key));
        let unreadable =
            unreadable.flat_map(|p| p.log().unreadable_segments().map(|segment| (p.key, segment)).collect::<Vec<_>>());
        let damaged = self.damaged_segments().chain(unreadable).filter(|(key, _)| self.table.dir_of(*key) == dir);
        self.scrub.save(dir, damaged.collect(), &self.dirs);
    }

    #[inline]
    pub(super) fn poll_scrub(&mut self, world: &World<'_>) {
        if world.now.mono_ms >= self.scrub.next_deadline() {
            self.drive_scrub(world);
        }
    }

    #[cold]
    fn drive_scrub(&mut self, world: &World<'_>) {
        let comparisons_due_ms = self.drive_comparisons(world);
        self.scrub.begin_poll(comparisons_due_ms, &self.table);
        for dir in 0..self.dirs.len() {
            if !self.dirs.is_online(dir) {
                continue;
            }
            while let Some(key) = self.scrub.poll_suspects(dir, &mut self.table, world.now, &mut self.outcomes) {
                self.purgatory.touch(key);
                self.check_damage(key, world);
            }
            if self.scrub.poll_pass(dir, &mut self.table, world, &mut self.outcomes) {
                self.save_scrub(dir);
            }
        }
    }

    pub(super) fn on_scrubbed(&mut self, step: ScrubStep, results: Vec<CheckResult>, world: &World<'_>) {
        let (dir, keys) = self.scrub.end_step(step, world.now);
        for (key, result) in keys.into_iter().zip(results) {
            let Some(replica) = self.table.get_mut(key).filter(|_| self.is_published) else { continue };
            self.scrub.counters().bytes += result.bytes();
            let segment = result.segment();
            match replica.partition.log_mut().on_checked(result) {
                Ok(ranges) if ranges.is_empty() => self.update_damage_report(key),
                Ok(ranges) => self.on_ranges_found(key, &ranges, world),
                Err(error) => {
                    self.on_scrub_error(key, segment, error);
                    self.update_damage_report(key);
                    self.save_scrub(dir);
                }
            }
        }
    }

    /// Only a missing file is handled like a reader's error. An unreadable sector that no reader needs must not take the
    /// whole directory offline.
    pub(super) fn on_scrub_error(&mut self, key: PartitionKey, segment: i64, error: io::Error) {
        let Some(partition) = self.table.partition(key) else { return };
        let (topic, path) = (partition.topic.clone(), partition.log().segment_path(segment));
        if error.kind() == io::ErrorKind::NotFound {
            return self.failures.push(StorageError { path, error });
        }
        let (partition, file, error) = (key.partition, path.display().to_string(), error.to_string());
        tracing::error!(
            topic,
            partition,
            file,
            error,
            "the scrub cannot read the segment and skips it; check the disk"
        );
        self.scrub.counters().read_errors += 1;
        self.outcomes.push(Outcome::Event(EventKind::SegmentUnreadable { topic, partition, file, error }));
    }
}
