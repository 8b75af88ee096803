//! Writes each log directory's offset checkpoint files, which the next start reads.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use metadata::config::NodeConfig;
use protocol::Offset;
use protocol::time::Now;
use storage::checkpoint::OffsetLines;
use storage::{Checkpoints, Log};

use crate::replicas::dirs::OfflineLog;
use crate::replicas::periodic::Periodic;
use crate::replicas::{LogDirs, Replica, ReplicaTable, UnclaimedLogs};

/// DIFFERS: Kafka checkpoints recovery points and log start offsets every
/// `log.flush.offset.checkpoint.interval.ms` and `log.flush.start.offset.checkpoint.interval.ms`, by default
/// once a minute. Zwirn writes changed ones together with the high watermarks, at the shortest of the three
/// intervals, so that a crash leaves less to recover.
fn checkpoint_interval_ms(config: &NodeConfig) -> i64 {
    config
        .replica_high_watermark_checkpoint_interval_ms
        .min(config.log_flush_offset_checkpoint_interval_ms)
        .min(config.log_flush_start_offset_checkpoint_interval_ms)
        .max(100)
}

/// A group of checkpoint files that are built together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::replicas) enum Content {
    Offsets,
    Retention,
}

/// Knows when the checkpoints are due and what is on disk, so that only changed files are written.
pub(in crate::replicas) struct CheckpointWriter {
    timer: Periodic,
    /// The files as they were last written.
    written: BTreeMap<PathBuf, Vec<u8>>,
    /// The directories whose checkpoints are being written.
    running: BTreeSet<usize>,
    /// The directories that were busy when their checkpoints were due.
    postponed: BTreeSet<usize>,
    /// The hashes of the values in each directory's files.
    hashes: BTreeMap<(usize, Content), u64>,
}

impl CheckpointWriter {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let interval_ms = checkpoint_interval_ms(config);
        let (written, running, postponed, hashes) = Default::default();
        Self { timer: Periodic::new(interval_ms, interval_ms, now), written, running, postponed, hashes }
    }

    pub fn next_deadline(&self) -> i64 {
        self.timer.due_ms()
    }

    pub fn is_due(&mut self, now: Now) -> bool {
        self.timer.is_due(now)
    }

    pub fn hurry(&mut self, now: Now) {
        self.timer.hurry(now);
    }

    pub fn run_by(&mut self, due_ms: i64, now: Now) {
        self.timer.run_by(due_ms, now);
    }

    pub fn postpone(&mut self, dir: usize) {
        self.postponed.insert(dir);
    }

    /// A postponed round may have to lower a recovery point, so it does not wait for the next interval.
    pub fn resume(&mut self, dir: usize, now: Now) {
        if self.postponed.remove(&dir) {
            self.hurry(now);
        }
    }

    pub fn has_written(&self, path: &Path) -> bool {
        self.written.contains_key(path)
    }

    pub fn is_writing(&self, dir: usize) -> bool {
        self.running.contains(&dir)
    }

    /// Returns whether the files have to be built again.
    pub fn update_hash(&mut self, dir: usize, content: Content, hash: u64) -> bool {
        self.hashes.insert((dir, content), hash) != Some(hash)
    }

    /// Returns the files whose content has changed.
    pub fn changed_files(&mut self, mut files: Vec<(PathBuf, Vec<u8>)>) -> Vec<(PathBuf, Vec<u8>)> {
        files.retain(|(path, content)| self.written.get(path) != Some(content));
        self.written.extend(files.iter().cloned());
        files
    }

    /// Returns the files that a worker has to write, if there are any.
    pub fn begin(&mut self, dir: usize, files: Vec<(PathBuf, Vec<u8>)>) -> Option<Vec<(PathBuf, Vec<u8>)>> {
        let changed = Some(self.changed_files(files)).filter(|changed| !changed.is_empty())?;
        self.running.insert(dir);
        Some(changed)
    }

    /// After a failure the files may not be on disk, so the next round writes them again.
    pub fn end(&mut self, dir: usize, path: &Path, has_succeeded: bool) {
        self.running.remove(&dir);
        if !has_succeeded {
            self.hashes.retain(|(index, _), _| *index != dir);
            self.written.retain(|file, _| file.parent() != Some(path));
        }
    }
}

/// The owners of the logs whose offsets the checkpoints list.
pub(super) struct OffsetSources<'a> {
    pub table: &'a ReplicaTable,
    pub unclaimed: &'a UnclaimedLogs,
    pub dirs: &'a LogDirs,
}

impl OffsetSources<'_> {
    /// Passes on all logs of a directory with their partition names and high watermarks. This includes unclaimed logs,
    /// because no log is claimed before the metadata is replayed.
    fn for_each_log(&self, index: usize, mut add: impl FnMut((&str, i32), &Log, Offset)) {
        for (key, replica) in self.table.iter() {
            if let Some(log) = replica.log_in(index).filter(|_| self.original_in(index, &replica).is_none()) {
                add((&replica.partition.topic, key.partition), log, replica.partition.high_watermark());
            }
        }
        for ((topic, partition), found) in self.unclaimed.iter().filter(|(_, found)| found.dir == index) {
            add((topic, *partition), &found.log, found.high_watermark);
        }
    }

    /// Passes on the logs of a directory that are not open.
    fn for_each_closed_log(&self, index: usize, mut add: impl FnMut((&str, i32), &OfflineLog)) {
        for ((topic, partition), log) in self.dirs.offline_logs().iter().filter(|(_, log)| log.dir == index) {
            add((topic, *partition), log);
        }
        for (key, replica) in self.table.iter() {
            if let Some(original) = self.original_in(index, &replica) {
                add((&replica.partition.topic, key.partition), &original);
            }
        }
    }

    fn original_in(&self, index: usize, replica: &Replica) -> Option<OfflineLog> {
        self.dirs.original_of(replica).filter(|original| original.dir == index)
    }

    pub fn offset_files(&self, index: usize, recovery_point: fn(&Log) -> Offset) -> Vec<(PathBuf, Vec<u8>)> {
        let mut out = Checkpoints::<OffsetLines>::default();
        self.for_each_log(index, |name, log, high_watermark| {
            out.high_watermarks.push(name, high_watermark.min(log.end_offset()));
            out.recovery_points.push(name, recovery_point(log));
            log.cleaned_upto().into_iter().for_each(|offset| out.cleaned.push(name, offset));
            log.epochs_checksum().into_iter().for_each(|checksum| out.epochs_checksums.push(name, Offset(checksum)));
            log.start_checkpoint().into_iter().for_each(|offset| out.log_starts.push(name, offset));
        });
        self.for_each_closed_log(index, |name, log| {
            out.recovery_points.push(name, log.recovery_point.max(Offset::ZERO));
            log.log_start.into_iter().for_each(|offset| out.log_starts.push(name, offset));
        });
        self.dirs[index].checkpoints(&out)
    }

    /// Covers everything in [`OffsetSources::offset_files`], and costs an idle broker far less.
    pub fn offsets_hash(&self, index: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.for_each_log(index, |name, log, high_watermark| {
            let (start, epochs) = (log.start_checkpoint(), log.epochs_checksum());
            (name, high_watermark.min(log.end_offset()), log.recovery_point(), log.cleaned_upto(), start, epochs)
                .hash(&mut hasher);
        });
        self.for_each_closed_log(index, |name, log| (name, log.recovery_point, log.log_start).hash(&mut hasher));
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{at, config};

    #[test]
    fn unchanged_files_are_written_again_only_where_the_write_failed() {
        let mut writer = CheckpointWriter::new(&config(""), at(0));
        for (dir, path, fails) in [(0, Path::new("/a"), false), (1, Path::new("/b"), true)] {
            let files = vec![(path.join("offsets"), vec![1])];
            assert!(writer.update_hash(dir, Content::Offsets, 7));
            assert!(writer.begin(dir, files.clone()).is_some());
            writer.end(dir, path, !fails);
            assert_eq!(writer.update_hash(dir, Content::Offsets, 7), fails);
            assert_eq!((writer.begin(dir, files).is_some(), writer.is_writing(dir)), (fails, fails));
        }
        assert!(!writer.update_hash(0, Content::Offsets, 7));
    }
}
