//! Periodic tasks: background flushes, checkpoints, retention and delayed file deletion.

pub(super) mod checkpoints;
pub(super) mod cleaner;
pub(super) mod retention;
pub(super) mod rollback;
pub(super) mod scrub;

use std::io;

use protocol::time::Now;
use replication::PartitionKey;
use storage::StorageError;

use crate::replicas::{FlushOf, Replicas, World};

/// Recovery verifies what was not flushed. At each checkpoint the log with the most such bytes is flushed, if it has
/// this many.
const UNFLUSHED_BYTES_MIN: u64 = 16 << 20;
/// It waits this long first, so that the kernel has written most of them back by itself.
const UNFLUSHED_MS_MIN: i64 = 60_000;
/// The checkpoints follow a deletion or truncation after this long, so that one write covers many.
const HURRY_MS: i64 = 50;

/// The schedule of a periodic task.
pub(in crate::replicas) struct Periodic {
    due_ms: i64,
    period_ms: i64,
}

impl Periodic {
    pub fn new(first_ms: i64, period_ms: i64, now: Now) -> Self {
        Self { due_ms: now.mono_ms + first_ms, period_ms }
    }

    pub fn due_ms(&self) -> i64 {
        self.due_ms
    }

    pub fn hurry(&mut self, now: Now) {
        self.run_by(now.mono_ms, now);
    }

    /// Runs the task at this time at the latest, but never moves it closer than [`HURRY_MS`].
    fn run_by(&mut self, due_ms: i64, now: Now) {
        self.due_ms = self.due_ms.min(due_ms.max(now.mono_ms + HURRY_MS));
    }

    /// Returns whether the task is due, and if so schedules the next run one period from now.
    pub fn is_due(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= self.due_ms;
        if is_due {
            self.due_ms = now.mono_ms + self.period_ms;
        }
        is_due
    }
}

impl Replicas {
    /// Flushes each sealed segment once in the background, so that a crash leaves little to recover. Active segments
    /// are flushed according to `flush.ms`.
    pub(in crate::replicas) fn flush_in_background(&mut self, world: &World<'_>) {
        while let Some((_, key)) = self.flushes.first().copied().filter(|(at_ms, _)| *at_ms <= world.now.mono_ms) {
            self.flushes.pop_first();
            if let Some(replica) = self.all.get_mut(&key) {
                replica.is_flush_due = false;
                self.to_flush.insert(key);
            }
        }
        if self.to_flush.is_empty() {
            return;
        }
        for key in std::mem::take(&mut self.to_flush) {
            let Some(replica) = self.all.get_mut(&key) else { continue };
            if replica.is_flushing || replica.partition.log().is_rolling() {
                self.to_flush.insert(key);
                continue;
            }
            replica.flushed_segments = replica.partition.log().segment_count();
            if let Some(work) = replica.partition.log_mut().begin_flush() {
                (replica.is_flushing, replica.unflushed_since_ms) = (true, None);
                self.flush(FlushOf::Partition { key, upto: work.upto }, work);
            }
        }
    }

    // DIFFERS: Kafka flushes a log only when it rolls, so a crash leaves up to a segment of each partition to verify.
    // At each checkpoint, Zwirn also flushes one large log tail per log directory that has been unflushed for a minute.
    fn flush_largest_tails(&mut self, now: Now) {
        let mut largest = vec![None; self.log_dirs.len()];
        for (key, replica) in &mut self.all {
            let bytes = replica.partition.log().unflushed_bytes();
            if bytes >= UNFLUSHED_BYTES_MIN
                && now.mono_ms - *replica.unflushed_since_ms.get_or_insert(now.mono_ms) >= UNFLUSHED_MS_MIN
            {
                largest[replica.dir] = largest[replica.dir].max(Some((bytes, *key)));
            }
        }
        self.to_flush.extend(largest.into_iter().flatten().map(|(_, key)| key));
    }

    pub(in crate::replicas) fn handle_failures(&mut self, errors: Vec<StorageError>, world: &World<'_>) {
        for error in errors {
            self.storage_failed(error, world);
        }
    }

    pub(in crate::replicas) fn on_partition_flushed(
        &mut self,
        key: PartitionKey,
        upto: i64,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        if let Some(lent) = self.truncating.get_mut(&key) {
            lent.flushed = Some((upto, result));
            return;
        }
        // The result is irrelevant for a replica that is deleted or offline.
        let Some(replica) = self.all.get_mut(&key) else { return };
        if let Err(error) = result {
            let (dir, error) = (replica.dir, StorageError { path: replica.partition.log().dir().to_owned(), error });
            // Data that the kernel failed to write may be lost, and a second fsync would not report that.
            if !self.confine_failure(dir, &error, world) || self.all.contains_key(&key) {
                self.directory_failed(
                    dir,
                    &format!("{} cannot be flushed: {}", error.path.display(), error.error),
                    world,
                );
            }
            return;
        }
        replica.is_flushing = false;
        let had_promised = replica.partition.log().ackable_end();
        replica.partition.on_flushed(upto);
        if replica.partition.log().ackable_end() == had_promised {
            return;
        }
        self.touched.push(key);
        self.resume_if_ackable(key);
    }

    /// Runs the periodic tasks that are due.
    pub(in crate::replicas) fn poll_upkeep(&mut self, world: &World<'_>) {
        if self.checkpoint.is_due(world.now) {
            self.write_checkpoints();
            self.maintain_quarantine(world);
            self.collect_suspects();
            self.flush_largest_tails(world.now);
            self.finish_deletions(world);
            self.count_indexes();
            storage::free_search_buffers();
            self.reopen_replicas(world);
        }
        if self.retention.is_due(world.now) {
            self.report_held_retention(world);
            self.apply_retention(|_| true, world);
            self.report_suspended_size_retention(world.now);
        }
        if self.expiration.is_due(world.now) {
            for replica in self.all.values_mut() {
                replica.partition.log_mut().expire_producers(world.now);
            }
        }
    }

    fn finish_deletions(&mut self, world: &World<'_>) {
        for (_, pending) in self.pending_deletions.extract_if(.., |(due_ms, _)| *due_ms <= world.now.mono_ms) {
            if let Err(error) = pending.finish(&*self.disk) {
                tracing::warn!(path = %pending.path().display(), %error, "a deleted partition's directory cannot be removed");
            }
        }
        if let Some(due_ms) = self.pending_deletions.iter().map(|(due_ms, _)| *due_ms).min() {
            self.checkpoint.run_by(due_ms, world.now);
        }
        let (mut failed, mut entries) = (Vec::new(), Vec::new());
        for replica in self.all.values_mut() {
            entries.extend(replica.partition.log_mut().take_quarantined());
            entries.extend(replica.future.iter_mut().flat_map(|future| future.log.take_quarantined()));
            failed.extend(replica.partition.tick(world.now).err());
            failed.extend(replica.future.as_mut().and_then(|future| future.log.poll(world.now).err()));
        }
        self.on_quarantined(entries, world);
        self.handle_failures(failed, world);
    }
}
