//! Flushes. A [`FlushWork`] lists what must reach the disk, and runs on a thread that may block.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use protocol::Offset;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::backlog::{Lane, Swap};
use crate::checkpoint::{is_full, replace_unless_full};
use crate::damage::DAMAGE_FILE;
use crate::disk::{DiskRef, FileRef, OpenMode, Receipt, unless_missing};
use crate::disposal::{SideFiles, TailCut};
use crate::recovery::PARTITION_METADATA;
use crate::segment::{FILE_SUFFIXES, file_name};
use crate::writes::Write;
use crate::{Evidence, Log, LogDir, MetaProperties, OpenOptions, StorageError};

/// With `flush.messages=1`, an empty file with this suffix marks a segment until the one before it is flushed. If recovery
/// finds a gap before a marked segment, nothing behind the gap was acknowledged, and the log ends there.
pub(crate) const UNFLUSHED: &str = "unflushed";
/// The kernel writes a dirty page back within this time, and a checkpoint does not stay outdated for that long.
const DOUBTFUL_MS: i64 = 15 * 60_000;

/// How far a log's flushes have come beyond what its recovery point says.
#[derive(Default)]
pub(crate) struct FlushProgress {
    /// The offset up to which the latest flush covers the log. A truncation lowers it.
    pub upto: Offset,
    /// See [`Log::distrust_recovery_point`].
    is_recovery_point_doubtful: bool,
    /// The next flush waits for this swap. Until then only flushed records are acknowledged, as with `flush.messages=1`.
    pub swap: Option<Arc<Swap>>,
    /// See [`Log::poll_lowered_start`].
    pub lowered_start: Option<Receipt>,
}

pub struct FlushWork {
    pub(crate) disk: DiskRef,
    /// A path on the disk that the work uses.
    pub(crate) path: PathBuf,
    pub(crate) files: Vec<FileRef>,
    /// Further files to sync, if they exist.
    pub(crate) names: Vec<PathBuf>,
    /// A file to rename once its content is synced.
    pub(crate) rename: Option<Box<(PathBuf, PathBuf)>>,
    /// Directories that got new entries.
    pub(crate) dirs: Vec<PathBuf>,
    /// A truncation whose bytes are to be copied to the quarantine.
    pub(crate) cut: Option<Arc<TailCut>>,
    /// Small files to replace, each with its new content.
    pub(crate) replacements: Vec<(PathBuf, Vec<u8>)>,
    /// The log directory of those files, and the id that it had at the start.
    pub(crate) log_dir: Option<Box<(PathBuf, Uuid)>>,
    pub(crate) backlog: Option<Arc<Lane>>,
    /// The work fails unless this swap succeeds.
    pub(crate) swap: Option<Arc<Swap>>,
    /// Logs to close.
    pub(crate) closing: Mutex<Vec<Log>>,
    /// After the run, everything below this offset is on disk.
    pub upto: Offset,
}

impl fmt::Debug for FlushWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FlushWork {{ {} files, upto: {} }}", self.files.len(), self.upto)
    }
}

impl FlushWork {
    /// Work that replaces files atomically and durably.
    pub fn replace(disk: DiskRef, replacements: Vec<(PathBuf, Vec<u8>)>) -> Self {
        Self {
            disk,
            path: replacements.first().map(|(path, _)| path.clone()).unwrap_or_default(),
            files: Vec::new(),
            names: Vec::new(),
            rename: None,
            dirs: Vec::new(),
            cut: None,
            replacements,
            log_dir: None,
            backlog: None,
            swap: None,
            closing: Mutex::new(Vec::new()),
            upto: Offset::ZERO,
        }
    }

    /// Like [`FlushWork::replace`], but it fails if another disk has been mounted on the directory, whose files describe other logs.
    pub fn checkpoint(disk: DiskRef, dir: &LogDir, replacements: Vec<(PathBuf, Vec<u8>)>) -> Self {
        Self { log_dir: Some(Box::new((dir.path.clone(), dir.id))), ..Self::replace(disk, replacements) }
    }

    /// See [`Log::close`].
    pub fn close(disk: DiskRef, logs: Vec<Log>) -> Self {
        let path = logs.first().map(|log| log.dir.clone()).unwrap_or_default();
        Self { path, closing: Mutex::new(logs), ..Self::replace(disk, Vec::new()) }
    }

    /// Work that syncs a temporary file and durably renames it to its final name.
    pub fn publish(disk: DiskRef, file: FileRef, from: PathBuf, to: PathBuf) -> Self {
        let dirs = to.parent().map(Path::to_owned).into_iter().collect();
        Self {
            path: to.clone(),
            files: vec![file],
            rename: Some(Box::new((from, to))),
            dirs,
            ..Self::replace(disk, Vec::new())
        }
    }

    pub(crate) fn of_backlog(disk: DiskRef, lane: Arc<Lane>) -> Self {
        Self { path: lane.root().to_owned(), backlog: Some(lane), ..Self::replace(disk, Vec::new()) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Such work spends its time waiting for the disk, and needs little memory or CPU.
    pub fn syncs_open_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// A run that failed for lack of file descriptors can be repeated.
    pub fn run(&self) -> io::Result<()> {
        if let Some(backlog) = &self.backlog {
            return backlog.run();
        }
        if let Some(cut) = &self.cut {
            return cut.prepare(true);
        }
        let mut closing = self.closing.lock().expect("not poisoned");
        while let Some(log) = closing.last_mut() {
            log.close()?;
            closing.pop();
        }
        if let Some(swap) = &self.swap {
            swap.finish()?;
        }
        // Records whose sync fails may be lost, so the error must not pass for that of a full disk.
        let sync_failed =
            |error| if self.rename.is_none() && is_full(&error) { io::Error::other(error) } else { error };
        for file in &self.files {
            file.sync().map_err(sync_failed)?;
        }
        for name in &self.names {
            unless_missing(self.disk.open(name, OpenMode::Read).and_then(|file| file.sync().map_err(sync_failed)))?;
        }
        if let Some((from, to)) =
            self.rename.as_deref().filter(|(from, to)| self.disk.exists(from) || !self.disk.exists(to))
        {
            self.disk.rename_side_file(from, to)?;
        }
        if let Some((dir, id)) = self.log_dir.as_deref()
            && let Ok(Some(meta)) = MetaProperties::read(&*self.disk, dir)
            && meta.directory_id.is_some_and(|found| found != *id)
        {
            return Err(io::Error::other("another disk has been mounted here; restart the broker"));
        }
        for (path, content) in &self.replacements {
            self.disk.write_atomically(path, content)?;
        }
        self.dirs.iter().try_for_each(|dir| self.disk.sync_dir(dir))
    }
}

impl Log {
    pub(crate) fn mark_unsynced(&mut self, base: Offset) {
        self.unsynced_from = Some(self.unsynced_from.map_or(base, |from| from.min(base)));
        self.was_written = true;
    }

    pub(crate) fn before_roll(&mut self, next_base: Offset) -> io::Result<()> {
        let sealed = self.active().base_offset;
        self.mark_unsynced(sealed);
        if self.config.flush_messages == 1 && self.needs_flush() && next_base == self.next_offset {
            self.writes.submit(Write::CreateMark(self.dir.join(file_name(next_base, UNFLUSHED))))?;
            self.unflushed_marks.push(next_base);
        }
        Ok(())
    }

    /// No record counts as flushed until the next flush, which syncs the last segments again. A crash can leave a recovery point
    /// that describes other records: those before a truncation, or those of a deleted topic with the same name.
    pub fn distrust_recovery_point(&mut self) {
        let written = || self.segments.values().filter(|segment| segment.size > 0);
        let Some(last_ms) = written().map(|segment| segment.modified_ms).max() else { return };
        let first = written().find(|segment| segment.modified_ms >= last_ms.saturating_sub(DOUBTFUL_MS));
        self.mark_unsynced(first.expect("the last one is found").base_offset);
        (self.dir_is_dirty, self.is_parent_synced, self.flushing.is_recovery_point_doubtful) = (true, false, true);
    }

    /// The records below this offset are known to be on disk.
    #[inline]
    pub fn synced_end(&self) -> Offset {
        if self.flushing.is_recovery_point_doubtful { Offset::ZERO } else { self.recovery_point }
    }

    /// Roughly what recovery would verify if the process died now.
    pub fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes
    }

    /// The work that makes everything written so far durable. It is `None` if that is durable already, and while
    /// [`Log::is_rolling`].
    pub fn begin_flush(&mut self) -> Option<FlushWork> {
        let work = self.flush_work().filter(|_| !self.is_rolling())?;
        (self.unsynced_from, self.unflushed_bytes, self.flushing.upto) = (None, 0, work.upto);
        (self.dir_is_dirty, self.is_parent_synced) = (false, true);
        self.epochs.on_flush_begun();
        self.unsynced_copies.clear();
        Some(work)
    }

    pub(crate) fn flush_work(&self) -> Option<FlushWork> {
        if self.recovery_point >= self.written_end() && !self.dir_is_dirty && self.unsynced_from.is_none() {
            return None;
        }
        let from = self.segments.range(..=self.recovery_point).next_back().map_or(Offset::MIN, |(base, _)| *base);
        let (path, upto) = (self.dir.clone(), self.written_end());
        let swap = self.flushing.swap.clone();
        let mut work = FlushWork { path, upto, swap, ..FlushWork::replace(self.disk.clone(), Vec::new()) };
        for (base, segment) in self.segments.range(from.min(self.unsynced_from.unwrap_or(Offset::MAX))..) {
            match segment.opened() {
                Some(file) => work.files.push(file.clone()),
                None => work.names.push(segment.path().to_owned()),
            }
            // Recovery rebuilds the indexes of the active segment after a power failure.
            if self.segment_end(*base) < Offset::MAX {
                work.names.extend(FILE_SUFFIXES[1..].iter().map(|suffix| self.dir.join(file_name(*base, suffix))));
            }
        }
        work.names.extend_from_slice(&self.unsynced_copies);
        work.names.extend(self.epochs.unsynced().map(Path::to_owned));
        if self.dir_is_dirty || self.epochs.unsynced().is_some() {
            work.names.push(self.dir.join(PARTITION_METADATA));
            work.names.extend(self.damage.is_some().then(|| self.dir.join(DAMAGE_FILE)));
            work.dirs.push(self.dir.clone());
        }
        work.dirs.extend(self.dir.parent().filter(|_| !self.is_parent_synced).map(Path::to_owned));
        Some(work)
    }

    /// A flush of everything below `upto` has succeeded.
    pub fn on_flushed(&mut self, upto: Offset) {
        // The flush does not cover records that were appended after a truncation during it.
        self.recovery_point = self.recovery_point.max(upto.min(self.flushing.upto));
        (self.flushing.is_recovery_point_doubtful, self.flushing.swap) = (false, None);
        let unflushed = self.recovery_point.saturating_add(1)..=self.next_offset;
        for base in self.unflushed_marks.extract_if(.., |base| !unflushed.contains(base)) {
            // A mark that stays has no effect below the recovery point.
            let _ = self.disk.remove_side_file_later(&self.dir.join(file_name(base, UNFLUSHED)));
        }
    }

    /// The offset up to which records may be acknowledged. At most `flush.messages` − 1 records
    /// below it are unflushed, and none is unwritten. It ends a batch, because it can become the high watermark.
    pub fn ackable_end(&self) -> Offset {
        let written_end = self.written_end();
        if self.exceeds_flush_messages(written_end) { self.synced_end() } else { written_end }
    }

    /// Whether the log needs a flush before all its records can be acknowledged.
    pub fn needs_flush(&self) -> bool {
        self.exceeds_flush_messages(self.next_offset)
    }

    #[inline]
    fn exceeds_flush_messages(&self, end: Offset) -> bool {
        let unflushed_max = if self.flushing.swap.is_some() { 0 } else { self.config.flush_messages - 1 };
        self.synced_end().saturating_add(unflushed_max) < end
    }

    /// Flushes on the calling thread.
    pub fn flush_now(&mut self) -> Result<(), StorageError> {
        self.finish_writes()?;
        if let Some(work) = self.flush_work() {
            work.run().map_err(|e| self.failed(e))?;
            self.begin_flush();
            self.on_flushed(work.upto);
        }
        Ok(())
    }

    /// Closes the log for a clean shutdown. Every record is then on disk, and the next start needs
    /// no scan.
    // DIFFERS: At shutdown Kafka syncs the active segment of every log. Here a log without changes
    // is not synced.
    pub fn close(&mut self) -> Result<(), StorageError> {
        self.cancel_cleaning();
        match self.finish_writes() {
            Err(failure) if is_full(&failure.error) => self.reopen()?,
            written => written?,
        }
        self.writes.set_deferred(false);
        if !self.is_blank {
            self.write_aborts().map_err(|e| self.failed(e))?;
            self.flush_now()?;
            self.producers.end_offset = self.next_offset;
            let (path, content) = (self.producers.snapshot_path(&self.dir), self.producers.clone().into_snapshot());
            replace_unless_full(&*self.disk, &path, &content).map_err(|e| self.failed(e))?;
        }
        let sealed = self.active().seal();
        sealed.map_err(|e| self.failed(e))?;
        // The next start checks the offset index against the batches, and cannot check these two as cheaply.
        let active = self.active().base_offset;
        let names = ["timeindex", "txnindex"].map(|suffix| self.dir.join(file_name(active, suffix))).to_vec();
        let has_aborts = self.disk.exists(&names[1]);
        let dirs = has_aborts.then(|| self.dir.clone()).into_iter().collect();
        let work = FlushWork { names, dirs, ..FlushWork::replace(self.disk.clone(), Vec::new()) };
        if self.was_written && self.size > 0 { work.run().map_err(|e| self.failed(e)) } else { Ok(()) }
    }

    /// Gives up the records that do not fit on the disk. None of them was acknowledged or read.
    fn reopen(&mut self) -> Result<(), StorageError> {
        self.cancel_writes();
        let options = OpenOptions {
            topic_id: self.topic_id,
            evidence: Evidence::SameBoot,
            recovery_point: self.recovery_point,
            log_start_offset: self.log_start_offset(),
            epochs_checksum: None,
            now: Now { mono_ms: 0, wall_ms: self.active().modified_ms },
        };
        *self = Log::open(self.disk.clone(), &self.dir, self.config.clone(), &options)?;
        Ok(())
    }
}
