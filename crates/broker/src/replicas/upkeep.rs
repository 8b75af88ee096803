//! What is due without anybody asking: flushes in the background, checkpoints, retention, files whose time has come.

use std::io;
use std::path::PathBuf;

use protocol::time::Now;
use replication::PartitionKey;
use storage::StorageError;

use super::{FlushOf, Replicas, World};

/// Something that is done again and again.
pub(super) struct Periodic {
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

    /// Whether it is time; the next time is a period from now.
    pub fn is_due(&mut self, now: Now) -> bool {
        let is_due = now.mono_ms >= self.due_ms;
        if is_due {
            self.due_ms = now.mono_ms + self.period_ms;
        }
        is_due
    }
}

impl Replicas {
    /// A sealed segment is flushed once, in the background, so that a crash leaves little to look at; others when
    /// `flush.ms` says so.
    pub(super) fn flush_in_background(&mut self, world: &World<'_>) {
        while let Some((_, key)) = self.flushes.first().copied().filter(|(at_ms, _)| *at_ms <= world.now.mono_ms) {
            self.flushes.pop_first();
            if let Some(replica) = self.all.get_mut(&key) {
                replica.is_flush_due = false;
                self.grown.insert(key);
            }
        }
        let mut work = Vec::new();
        let mut failed = Vec::new();
        for key in std::mem::take(&mut self.grown) {
            let Some(replica) = self.all.get_mut(&key) else { continue };
            if replica.is_flushing {
                self.grown.insert(key);
                continue;
            }
            replica.flushed_segments = replica.partition.log().segment_count();
            match replica.partition.log_mut().begin_flush() {
                Ok(Some(flush)) => {
                    replica.is_flushing = true;
                    work.push((key, flush));
                }
                Ok(None) => {}
                Err(error) => failed.push(error),
            }
        }
        for (key, flush) in work {
            self.flush(FlushOf::Partition { key, upto: flush.upto }, flush);
        }
        self.all_failed(failed, world);
    }

    pub(super) fn all_failed(&mut self, errors: Vec<StorageError>, world: &World<'_>) {
        for error in errors {
            self.storage_failed(error, world);
        }
    }

    pub(super) fn on_partition_flushed(
        &mut self,
        key: PartitionKey,
        upto: i64,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        // Nobody relies any more on what is deleted or offline.
        let Some(replica) = self.all.get_mut(&key) else { return };
        if let Err(error) = result {
            // What the kernel could not write may be lost, and a second fsync would not say so.
            let (dir, log) = (replica.dir, replica.partition.log().dir().display());
            let why = format!("{log} cannot be flushed: {error}");
            return self.directory_failed(dir, &why, world);
        }
        replica.is_flushing = false;
        let had_promised = replica.partition.log().promised_end();
        replica.partition.on_flushed(upto);
        if replica.partition.log().promised_end() == had_promised {
            return;
        }
        self.touched.insert(key);
        if let Some(leader) = replica.partition.followed() {
            self.resume_fetching(leader, key);
        }
    }

    /// Checkpoints, retention, and files whose time has come.
    pub(super) fn poll_upkeep(&mut self, world: &World<'_>) {
        if self.checkpoint.is_due(world.now) {
            self.write_checkpoints();
            self.maintain_quarantine(world);
            self.remove_doomed(world);
            self.reopen_replicas(world);
        }
        if self.retention.is_due(world.now) {
            self.apply_retention(|_| true, world);
        }
        if self.expiration.is_due(world.now) {
            for replica in self.all.values_mut() {
                replica.partition.log_mut().expire_producers(world.now);
            }
        }
    }

    fn remove_doomed(&mut self, world: &World<'_>) {
        let (due, later) = std::mem::take(&mut self.doomed).into_iter().partition(|d| d.0 <= world.now.mono_ms);
        self.doomed = later;
        let due: Vec<(i64, PathBuf)> = due;
        for (_, path) in due {
            if let Err(error) = self.disk.remove_dir_later(&path) {
                tracing::warn!(path = %path.display(), %error, "a deleted partition's directory cannot be removed");
            }
        }
        let mut failed = Vec::new();
        for replica in self.all.values_mut() {
            failed.extend(replica.partition.tick(world.now).err());
            failed.extend(replica.future.as_mut().and_then(|future| future.log.poll(world.now).err()));
        }
        self.all_failed(failed, world);
    }
}
