//! Finds the logs that were renamed to `-stray`, and opens one again for `zwirn metadata adopt`.

use std::io;
use std::path::{Path, PathBuf};

use protocol::time::Now;
use protocol::wire::Uuid;

use crate::disk::DiskRef;
use crate::log::StorageError;
use crate::recovery::read_topic_id;
use crate::{DirKind, Evidence, LeaderEpochs, Log, LogConfig, OpenOptions, disposal, parse_partition_dir};

/// A stray's line of `log-start-offset-checkpoint`, as a decimal number.
pub(crate) const START_FILE: &str = "zwirn-stray-start";
/// The name of a stray's [`StrayKind`].
const KIND_FILE: &str = "zwirn-stray-kind";

/// Why a log has become a stray.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrayKind {
    /// The partition has moved to other brokers. The log may have keys whose tombstones are gone, so nothing opens it again.
    Outdated,
    /// The metadata was lost or restored, and the broker has had no other log of the partition since.
    Orphaned,
    /// Any other reason, or none is known. Only an adoption, a restore or a recovery opens the log.
    Other,
}

impl StrayKind {
    fn name(self) -> &'static str {
        match self {
            StrayKind::Outdated => "outdated\n",
            StrayKind::Orphaned => "orphaned\n",
            StrayKind::Other => "",
        }
    }

    /// A disk that cannot take this change reports that with its next write.
    pub fn save(self, disk: &DiskRef, dir: &Path) {
        let _ = disk.replace_later(&dir.join(KIND_FILE), self.name().into());
    }

    fn load(disk: &DiskRef, dir: &Path) -> StrayKind {
        let name = disk.read_head(&dir.join(KIND_FILE), 32).unwrap_or_default();
        let kind = [StrayKind::Outdated, StrayKind::Orphaned].into_iter().find(|kind| kind.name().as_bytes() == name);
        kind.unwrap_or(StrayKind::Other)
    }
}

impl Log {
    pub fn adopted_end(&self) -> i64 {
        self.adopted_end
    }

    /// Call this before the directory is set aside, so that an adoption brings back no deleted records.
    pub fn save_start_for_adoption(&self) {
        let (path, start) = (self.dir.join(START_FILE), self.start_checkpoint());
        // A disk that cannot take this change reports that with its next write.
        let _ = self.disk.replace_later(&path, format!("{}\n", start.unwrap_or(-1)).into_bytes());
        if start.is_some() {
            let _ = self.disk.sync_file_later(&path).and_then(|()| self.disk.sync_dir_later(&self.dir));
        }
    }

    /// The start that the log had as a stray, or −1 if it has since deleted that segment.
    pub(crate) fn load_stray_start(&self) -> i64 {
        let text = self.disk.read_head(&self.dir.join(START_FILE), 32).unwrap_or_default();
        let start = String::from_utf8_lossy(&text).trim().parse().ok();
        start.filter(|start| *start >= self.first_segment_base()).unwrap_or(-1)
    }
}

#[derive(Clone, Debug)]
pub struct StrayLog {
    pub path: PathBuf,
    /// A name of more than 200 characters may be shortened.
    pub topic: String,
    pub partition: i32,
    pub topic_id: Uuid,
    /// The latest epoch in `leader-epoch-checkpoint`, or −1.
    pub leader_epoch: i32,
    pub bytes: u64,
    pub kind: StrayKind,
}

impl StrayLog {
    /// Lists the strays of a log directory that name their topic's id. The most recent log of each partition comes last.
    pub fn list(disk: &DiskRef, log_dir: &Path) -> io::Result<Vec<StrayLog>> {
        let mut strays = Vec::new();
        for entry in disk.read_dir(log_dir)? {
            let Some((topic, partition, DirKind::Stray)) = parse_partition_dir(&entry.name) else { continue };
            let path = log_dir.join(&entry.name);
            let Some(topic_id) = read_topic_id(&**disk, &path)?.filter(|id| !id.is_reserved()) else { continue };
            let bytes =
                disk.read_dir(&path)?.iter().filter(|file| file.name.ends_with(".log")).map(|file| file.len).sum();
            let leader_epoch = LeaderEpochs::open(disk.clone(), &path).latest().map_or(-1, |latest| latest.epoch);
            let kind = StrayKind::load(disk, &path);
            strays.push(StrayLog { path, topic, partition, topic_id, leader_epoch, bytes, kind });
        }
        strays.sort_by_key(StrayLog::recency);
        Ok(strays)
    }

    /// Like [`StrayLog::list`], but without the outdated logs.
    pub fn list_adoptable(disk: &DiskRef, log_dir: &Path) -> io::Result<Vec<StrayLog>> {
        let mut strays = StrayLog::list(disk, log_dir)?;
        strays.retain(|stray| stray.kind != StrayKind::Outdated);
        Ok(strays)
    }

    /// Orders the logs of one partition.
    pub fn recency(&self) -> (bool, i32, u64) {
        (self.bytes > 0, self.leader_epoch, self.bytes)
    }

    /// Verifies every batch, because no checkpoint describes the log any more, and renames its directory.
    pub(crate) fn adopt(&self, disk: &DiskRef, to: &Path, config: LogConfig, now: Now) -> Result<Log, StorageError> {
        tracing::warn!(dir = %self.path.display(), bytes = self.bytes, "the stray log is verified and becomes a replica again");
        let failed = |error| StorageError { path: self.path.clone(), error };
        disposal::restore_log(&**disk, &self.path, to).map_err(failed)?;
        let options =
            OpenOptions { topic_id: None, evidence: Evidence::Unknown, recovery_point: -1, log_start_offset: -1, now };
        let mut log = Log::open(disk.clone(), to, config, &options)?;
        // The topic's cleanup policy is lost. A repair would fill the cleaner's gaps with deleted keys.
        if !log.gaps.is_empty() {
            log.set_cleaned_upto(Some(log.log_start_offset()));
        }
        // The log may be much older than the other replicas, and the `delete.retention.ms` of that time is unknown.
        log.watch_for_gaps();
        log.adopted_end = log.end_offset();
        Ok(log)
    }
}
