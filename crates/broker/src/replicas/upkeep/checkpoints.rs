//! Writes each log directory's offset checkpoint files, which the next start reads.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;

use protocol::time::Now;
use replication::PartitionKey;
use storage::checkpoint::{OffsetLines, has_too_many_files, is_full};
use storage::{Checkpoints, FlushWork, Log};

use crate::replicas::{FlushOf, Replicas, World};

impl Replicas {
    /// Returns all logs of a directory with their partition names and high watermarks. This includes unclaimed logs,
    /// because no log is claimed before the metadata is replayed.
    fn logs_in(&self, dir: usize) -> impl Iterator<Item = ((&str, i32), &Log, i64)> {
        let claimed = self.all.iter().filter_map(move |(key, replica)| {
            let name = (replica.partition.topic.as_str(), key.1);
            replica.log_in(dir).map(|log| (name, log, replica.partition.high_watermark()))
        });
        let found = self.unclaimed.iter().flat_map(|(name, found)| found.iter().map(move |found| (name, found)));
        let found = found.filter(move |(_, found)| found.dir == dir);
        claimed.chain(found.map(|(name, found)| ((name.0.as_str(), name.1), &found.log, found.high_watermark)))
    }

    fn offset_files(&self, index: usize, recovery_point: fn(&Log) -> i64) -> Vec<(PathBuf, Vec<u8>)> {
        let mut out = Checkpoints::<OffsetLines>::default();
        for (name, log, high_watermark) in self.logs_in(index) {
            out.high_watermarks.push(name, high_watermark.min(log.end_offset()));
            out.recovery_points.push(name, recovery_point(log));
            log.cleaned_upto().into_iter().for_each(|offset| out.cleaned.push(name, offset));
            log.epochs_checksum().into_iter().for_each(|checksum| out.epochs_checksums.push(name, checksum));
            log.start_checkpoint().into_iter().for_each(|offset| out.log_starts.push(name, offset));
        }
        for ((topic, partition), log) in self.offline.logs.iter().filter(|(_, log)| log.dir == index) {
            out.recovery_points.push((topic, *partition), log.recovery_point.max(0));
            log.log_start.into_iter().for_each(|offset| out.log_starts.push((topic, *partition), offset));
        }
        self.log_dirs[index].checkpoints(&out)
    }

    /// Covers everything in [`Replicas::offset_files`], and costs an idle broker far less.
    fn offsets_hash(&self, index: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (name, log, high_watermark) in self.logs_in(index) {
            let (start, epochs) = (log.start_checkpoint(), log.epochs_checksum());
            (name, high_watermark.min(log.end_offset()), log.recovery_point(), log.cleaned_upto(), start, epochs)
                .hash(&mut hasher);
        }
        for (name, log) in self.offline.logs.iter().filter(|(_, log)| log.dir == index) {
            (name, log.recovery_point, log.log_start).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Covers everything in [`Replicas::retention_files`].
    fn retention_hash(&self, index: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.retention_in(index).map(|topics| topics.for_each(|topic| topic.hash(&mut hasher))).hash(&mut hasher);
        self.rollback.applied.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the files whose content has changed.
    fn changed_files(&mut self, mut files: Vec<(PathBuf, Vec<u8>)>) -> Vec<(PathBuf, Vec<u8>)> {
        files.retain(|(path, content)| self.written.get(path) != Some(content));
        self.written.extend(files.iter().cloned());
        files
    }

    /// A start within the first segment survives a kill only once it is in the checkpoint.
    pub fn on_log_start_moved(&mut self, key: PartitionKey, now: Now) {
        if self.get(key).is_some_and(|p| p.log().log_start_offset() > p.log().first_segment_base()) {
            self.checkpoint.hurry(now);
        }
    }

    /// A worker writes the files, because an fsync of a small file takes as long as a thousand appends.
    pub(in crate::replicas) fn write_checkpoints(&mut self) {
        for index in 0..self.log_dirs.len() {
            let lacks_log = self.truncating.values().any(|lent| lent.replica.dir == index);
            if !self.is_online(index) || self.checkpointing.contains(&index) || lacks_log {
                continue;
            }
            let (offsets, retention) = (self.offsets_hash(index), self.retention_hash(index));
            let (before, mut files) = (self.checkpoint_hashes.insert(index, (offsets, retention)), Vec::new());
            if before.is_none_or(|(before, _)| before != offsets) {
                files = self.offset_files(index, Log::recovery_point);
            }
            if before.is_none_or(|(_, before)| before != retention) {
                files.extend(self.retention_files(index));
            }
            let changed = self.changed_files(files);
            if !changed.is_empty() {
                self.checkpointing.insert(index);
                let work = FlushWork::checkpoint(self.disk.clone(), &self.log_dirs[index], changed);
                self.flush(FlushOf::Checkpoints(index), work);
            }
        }
    }

    pub(in crate::replicas) fn on_checkpoints_written(
        &mut self,
        index: usize,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        self.checkpointing.remove(&index);
        let Err(error) = result else { return };
        let dir = self.log_dirs[index].path.clone();
        // The files may not be on disk, so the next round writes them again.
        self.checkpoint_hashes.remove(&index);
        self.written.retain(|path, _| path.parent() != Some(&dir));
        let why = format!("{}: checkpoints cannot be written: {error}", dir.display());
        match is_full(&error) {
            _ if has_too_many_files(&error) => self.notice_too_many_files(&why, world),
            true => self.notice_full(&why, world),
            false => self.directory_failed(index, &why, world),
        }
    }

    /// Builds the checkpoints that are valid once the directory's logs are closed.
    pub(in crate::replicas) fn last_checkpoints(&mut self, index: usize) -> FlushWork {
        let mut files = self.offset_files(index, Log::written_end);
        files.extend(self.retention_files(index));
        let changed = self.changed_files(files);
        FlushWork::checkpoint(self.disk.clone(), &self.log_dirs[index], changed)
    }
}
