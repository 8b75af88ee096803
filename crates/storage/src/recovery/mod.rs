//! Opens a log.
//!
//! The batches are the only primary source. Indexes, checkpoints and snapshots are caches: they are checked against the
//! batches, and a wrong one costs time. Bytes that recovery takes out of a log go to the quarantine.

mod epochs;
mod log_start;
mod producers;
mod sealed;
mod unflushed;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use protocol::Offset;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::compacted_end::COMPACTED_END_FILE;
use crate::damage::{DAMAGE_FILE, Hole, HoleKind};
use crate::disk::{DirEntry, Disk, DiskRef};
use crate::disposal::{self, SideFiles};
use crate::epochs::LeaderEpochs;
use crate::log::StorageError;
use crate::rebuild::REPLAY_FILE;
use crate::requested_start::REQUESTED_START_FILE;
use crate::segment::{Segment, base_of};
use crate::{Log, LogConfig, stray_logs};

pub(crate) const PARTITION_METADATA: &str = "partition.metadata";
const PARTITION_METADATA_BYTES_MAX: usize = 4096;

/// How the last process that used the log ended. It decides how much recovery reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The log was closed. Recovery reads only the end of each segment.
    CleanShutdown,
    /// The process died and the machine stayed up. Writeback may have failed, so recovery verifies every batch above the
    /// recovery point.
    SameBoot,
    /// Power may have failed. Recovery verifies and reindexes every segment that was not completely flushed.
    Unknown,
}

/// The offsets come from the log directory's checkpoints. Those are keyed by name and may describe an earlier topic.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// If this is `None`, the id in `partition.metadata` is used.
    pub topic_id: Option<Uuid>,
    pub evidence: Evidence,
    /// Everything below was flushed. It is −1 if the checkpoint file is missing or damaged.
    pub recovery_point: Offset,
    /// It is −1 if the checkpoint has no line for the log.
    pub log_start_offset: Offset,
    /// The stored [`Log::epochs_checksum`].
    pub epochs_checksum: Option<i64>,
    pub now: Now,
}

impl Log {
    /// Creates a log. If the directory turns out to have segments, they are recovered in full.
    pub fn create(
        disk: DiskRef,
        dir: &Path,
        topic_id: Option<Uuid>,
        config: LogConfig,
        now: Now,
    ) -> Result<Log, StorageError> {
        let evidence = if disk.exists(dir) { Evidence::Unknown } else { Evidence::CleanShutdown };
        disk.create_dir_all(dir).map_err(|error| StorageError { path: dir.to_owned(), error })?;
        Log::open(
            disk,
            dir,
            config,
            &OpenOptions {
                topic_id,
                evidence,
                recovery_point: Offset::NONE,
                log_start_offset: Offset::NONE,
                epochs_checksum: None,
                now,
            },
        )
    }

    /// Opens and recovers a log. A directory without segments becomes an empty log.
    pub fn open(disk: DiskRef, dir: &Path, config: LogConfig, options: &OpenOptions) -> Result<Log, StorageError> {
        let epochs = LeaderEpochs::open(disk.clone(), dir);
        let mut log = Log::new(disk, dir.to_owned(), config, epochs);
        log.recover(options).map_err(|e| log.failed(e))?;
        log.check();
        Ok(log)
    }

    /// Opens these logs on up to `threads` threads, and returns them in the same order. Once their producers take
    /// `producer_bytes_max`, the remaining logs forget their idle ones.
    pub fn open_all(
        disk: &DiskRef,
        logs: &[(PathBuf, OpenOptions)],
        config: &LogConfig,
        threads: usize,
        producer_bytes_max: usize,
    ) -> Vec<Result<Box<Log>, StorageError>> {
        let (next, opened) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
        let (producer_bytes, forgotten) = (AtomicUsize::new(0), Mutex::new(None));
        disk.run_on_threads(threads.min(logs.len()), &|| {
            while let index = next.fetch_add(1, Ordering::Relaxed)
                && let Some((dir, options)) = logs.get(index)
            {
                let mut log = Log::open(disk.clone(), dir, config.clone(), options).map(Box::new);
                if let Ok(log) = &mut log
                    && let bytes = log.producer_bytes()
                    && producer_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > producer_bytes_max
                {
                    let root = dir.parent().unwrap_or(dir);
                    log.forget_idle_now(&mut forgotten.lock().expect("not poisoned"), root);
                }
                opened.lock().expect("not poisoned").insert(index, log);
            }
        });
        opened.into_inner().expect("not poisoned").into_values().collect()
    }

    fn recover(&mut self, options: &OpenOptions) -> io::Result<()> {
        let is_clean = options.evidence == Evidence::CleanShutdown;
        // A clean shutdown has synced the names of the files, if the log had any record.
        self.dir_is_dirty = !is_clean;
        let mut files = self.disk.read_dir(&self.dir)?;
        self.check_earlier_refusal(&files)?;
        // The epochs move before the segments are renamed, so only a power failure leaves them behind.
        let deleted_end = if options.evidence == Evidence::Unknown { self.deleted_end(&files) } else { Offset::NONE };
        if disposal::finish_interrupted_work(&*self.disk, &self.dir, &files)? {
            files = self.disk.read_dir(&self.dir)?;
        }
        let is_rebuild_requested = files.iter().any(|file| file.name == DAMAGE_FILE) && !self.load_damage();
        if files.iter().any(|file| file.name == REQUESTED_START_FILE) {
            self.load_requested_start();
        }
        self.load_tiered_mark(&files);
        if files.iter().any(|file| file.name == COMPACTED_END_FILE) {
            self.load_compacted_end();
        }
        if files.iter().any(|file| file.name == REPLAY_FILE) {
            self.load_pending_replay();
        }
        self.load_segments(&files, options)?;
        self.load_topic_id(options.topic_id)?;
        let (scanned_from, end) = self.recover_segments(options, &files)?;
        self.next_offset = end;
        if is_clean {
            self.refuse_added_segments(options.recovery_point)?;
        }
        // A request is no evidence of a lost end, so the replica stays eligible for elections.
        if is_rebuild_requested {
            self.suspect_whole_log();
        }
        self.size = self.segments.values().map(|s| u64::from(s.size)).sum();
        self.drop_adopted_epochs(&files)?;
        let stored_epochs = self.epochs.entries().to_vec();
        let has_confirmed_epochs = self.has_confirmed_epochs(options);
        if !has_confirmed_epochs {
            self.drop_contradicted_epochs(&stored_epochs, options)?;
        }
        let has_saved_start = files.iter().any(|file| file.name == stray_logs::START_FILE);
        let saved_start = if has_saved_start { self.load_saved_start()? } else { None };
        let log_start_offset = options.log_start_offset.max(saved_start.unwrap_or(Offset::NONE));
        self.recover_log_start(&OpenOptions { log_start_offset, ..*options }, deleted_end)?;
        self.remove_orphan_txn_indexes(&files)?;
        self.ends_before_recovery_point = self.next_offset < options.recovery_point;
        if is_clean && self.ends_before_recovery_point {
            tracing::warn!(dir = %self.dir.display(), end = end.0, expected = options.recovery_point.0, "the log is shorter than it was at its clean shutdown");
            self.has_lost_records = true;
        }
        self.recovery_point = match options.recovery_point {
            _ if is_clean => self.next_offset,
            point if point > self.next_offset => scanned_from.min(self.next_offset),
            point => point.max(Offset::ZERO),
        };
        // The epoch file and the indexes of aborted transactions do not show whether a power failure has shortened them.
        let rebuild_from = if options.evidence == Evidence::Unknown { scanned_from } else { Offset::MAX };
        self.recover_epochs(rebuild_from, &stored_epochs, has_confirmed_epochs)?;
        if self.epochs.entries() != stored_epochs {
            self.epochs.save()?;
        }
        self.recover_producers(rebuild_from.max(self.log_start), options.now)?;
        self.quarantine_kept_segments(&files, options);
        self.is_blank = is_clean && self.next_offset == Offset::ZERO && self.damage.is_none();
        self.dir_is_dirty |= self.is_blank;
        self.is_parent_synced = self.recovery_point > Offset::ZERO;
        let active = self.active().base_offset;
        self.segments.values_mut().filter(|s| s.size == 0 || s.base_offset != active).for_each(|s| s.close());
        Ok(())
    }

    /// Earlier releases gave a segment this name on its way to the quarantine. After an error it stays for the next start.
    fn quarantine_kept_segments(&mut self, files: &[DirEntry], options: &OpenOptions) {
        for file in files.iter().filter(|file| base_of(&file.name, "log.kept").is_some()) {
            let piece = disposal::Piece { path: self.dir.join(&file.name), from: 0, end: file.len };
            let template = self.quarantine_template(crate::quarantine::Reason::ExpiredByLeader, options.now);
            let cut = disposal::TailCut::new(self.disk.clone(), template, vec![piece]);
            match cut.prepare(true).and_then(|()| cut.commit()) {
                Ok(entries) => self.quarantined.extend(entries),
                Err(error) => {
                    tracing::warn!(dir = %self.dir.display(), file = file.name, %error, "the file cannot be moved to the quarantine")
                }
            }
        }
    }

    fn load_segments(&mut self, files: &[DirEntry], options: &OpenOptions) -> io::Result<()> {
        let now_ms = options.now.wall_ms;
        for (base, file) in files.iter().filter_map(|file| Some((base_of(&file.name, "log")?, file))) {
            if file.is_unreachable || file.is_dir {
                let path = self.dir.join(&file.name);
                let message = format!("{} is neither a readable file nor a link to one", path.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            let mut segment = Segment::open(&self.writes, &self.dir, base, file.len, &self.config, now_ms)?;
            segment.modified_ms = file.modified_ms;
            segment.release_reserved_blocks(file);
            self.segments.insert(base, segment);
        }
        for suffix in ["index", "timeindex"] {
            for (base, file) in files.iter().filter_map(|file| Some((base_of(&file.name, suffix)?, file))) {
                if self.segments.contains_key(&base) {
                    continue;
                }
                // The leader epochs reveal missing first segments, and the log's end reveals missing last ones.
                if base > self.first_segment_base() && self.segment_end(base) < Offset::MAX {
                    self.note_missing_segment(base);
                }
                if self.is_damage_stored() {
                    self.disk.remove_side_file_later(&self.dir.join(&file.name))?;
                }
            }
        }
        if self.segments.is_empty() {
            self.segments
                .insert(Offset::ZERO, Segment::create(&self.writes, &self.dir, Offset::ZERO, &self.config, now_ms)?);
        }
        Ok(())
    }

    /// The index of a missing segment stays while a repair may need it: it knows the aborts among lost offsets.
    fn remove_orphan_txn_indexes(&self, files: &[DirEntry]) -> io::Result<()> {
        let missing = [self.missing_offsets(), self.gaps.clone()].concat();
        let is_orphan = |base| !self.segments.contains_key(&base) && !missing.iter().any(|gap| gap.contains(&base));
        let mut orphans = files.iter().filter(|file| base_of(&file.name, "txnindex").is_some_and(is_orphan));
        orphans.try_for_each(|file| self.disk.remove_side_file_later(&self.dir.join(&file.name)))
    }

    // DIFFERS: Kafka does not start if `partition.metadata` is empty or malformed. Here the log is adopted by the topic of its
    // name and counts as damaged until its records have been compared with another replica's.
    fn load_topic_id(&mut self, expected: Option<Uuid>) -> io::Result<()> {
        self.topic_id = read_topic_id(&*self.disk, &self.dir)?;
        match (self.topic_id, expected) {
            (None, Some(id)) => self.write_topic_id(id),
            _ => Ok(()),
        }
    }

    /// Gives a log that was found without a topic id to the topic of its name. The records may be an earlier topic's.
    pub fn adopt(&mut self, id: Uuid) -> Result<(), StorageError> {
        if self.size > 0 {
            let problem = format!("{} did not name the topic", self.dir.join(PARTITION_METADATA).display());
            self.add_hole(Hole { offsets: self.log_start..self.next_offset, kind: HoleKind::Suspect }, problem);
        }
        self.write_topic_id(id).map_err(|e| self.failed(e))
    }

    fn write_topic_id(&mut self, id: Uuid) -> io::Result<()> {
        // The log's first flush syncs the file. Syncing it here would cost a new topic one fsync for each partition.
        let text = format!("version: 0\ntopic_id: {id}");
        self.disk.replace_later(&self.dir.join(PARTITION_METADATA), text.into_bytes())?;
        self.topic_id = Some(id);
        self.dir_is_dirty = true;
        Ok(())
    }
}

pub fn read_topic_id(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Uuid>> {
    let bytes = match disk.read_head(&dir.join(PARTITION_METADATA), PARTITION_METADATA_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    Ok(String::from_utf8_lossy(&bytes).lines().find_map(|line| Uuid::parse(line.strip_prefix("topic_id:")?.trim())))
}
