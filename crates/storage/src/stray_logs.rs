//! Finds the logs that were renamed to `-stray`, and opens one again for `zwirn metadata adopt`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

use crate::disk::{DiskRef, OpenMode};
use crate::log::StorageError;
use crate::recovery::read_topic_id;
use crate::scan::Scanner;
use crate::segment::{base_of, file_name};
use crate::{DirKind, Evidence, LeaderEpochs, Log, LogConfig, OpenOptions, disposal, parse_partition_dir};

/// The line of `log-start-offset-checkpoint`, as a decimal number, that a log had when it became a stray or moved to this directory.
pub(crate) const START_FILE: &str = "zwirn-stray-start";
/// The name of a stray's [`StrayKind`].
const KIND_FILE: &str = "zwirn-stray-kind";

/// Why a log has become a stray.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StrayKind {
    /// The partition has moved to other brokers, or the log is a move's copy of another stray. It may have keys whose tombstones are
    /// gone, so nothing opens it again. It stays until the quarantine has the records that no other replica may have.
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
    pub fn adopted_end(&self) -> Offset {
        self.adopted_end
    }

    /// Call this before the directory is set aside.
    pub fn save_start_for_adoption(&self) {
        StrayLog::save_start(&self.disk, &self.dir, self.start_checkpoint());
    }
}

#[derive(Clone, Debug)]
pub struct StrayLog {
    pub path: PathBuf,
    /// A name of more than 200 characters may be shortened.
    pub topic: String,
    pub partition: i32,
    /// It is zero if `partition.metadata` is missing or damaged. Such a log is reported, but not adopted.
    pub topic_id: Uuid,
    /// The latest epoch in `leader-epoch-checkpoint` or else in the batches, or −1.
    pub leader_epoch: LeaderEpoch,
    pub bytes: u64,
    /// The log has never had a record. One whose records are all deleted is not blank.
    pub is_blank: bool,
    pub kind: StrayKind,
}

impl StrayLog {
    /// Stores a log's line of `log-start-offset-checkpoint` in its directory, so that an adoption brings back no deleted records.
    pub fn save_start(disk: &DiskRef, dir: &Path, start: Option<Offset>) {
        let path = dir.join(START_FILE);
        // A disk that cannot take this change reports that with its next write.
        let _ = disk.replace_later(&path, format!("{}\n", start.unwrap_or(Offset::NONE)).into_bytes());
        if start.is_some() {
            let _ = disk.sync_file_later(&path).and_then(|()| disk.sync_dir_later(dir));
        }
    }

    /// Lists the strays of a log directory, except those with neither a topic id nor records.
    pub fn list(disk: &DiskRef, log_dir: &Path) -> io::Result<Vec<io::Result<StrayLog>>> {
        let mut strays = Vec::new();
        for entry in disk.read_dir(log_dir)? {
            let Some((topic, partition, DirKind::Stray)) = parse_partition_dir(&entry.name) else { continue };
            let path = log_dir.join(&entry.name);
            let stray = StrayLog::read(disk, &path, topic, partition)
                .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            strays.extend(
                Some(stray).filter(|stray| !matches!(stray, Ok(StrayLog { topic_id: Uuid::ZERO, bytes: 0, .. }))),
            );
        }
        Ok(strays)
    }

    fn read(disk: &DiskRef, dir: &Path, topic: String, partition: i32) -> io::Result<StrayLog> {
        let topic_id = read_topic_id(&**disk, dir)?.filter(|id| !id.is_reserved()).unwrap_or(Uuid::ZERO);
        let segments = segments_in(disk, dir)?;
        let (bytes, is_blank) =
            (segments.values().sum(), segments.iter().all(|segment| segment == (&Offset::ZERO, &0)));
        let leader_epoch = match LeaderEpochs::open(disk.clone(), dir).latest() {
            Some(latest) => latest.epoch,
            None => read_end(disk, dir).map_or(LeaderEpoch::NONE, |(epoch, _)| epoch),
        };
        let (path, kind) = (dir.to_owned(), StrayKind::load(disk, dir));
        Ok(StrayLog { path, topic, partition, topic_id, leader_epoch, bytes, is_blank, kind })
    }

    /// Returns the most complete log of each partition that is not outdated, with the index of its directory.
    pub fn list_adoptable(disk: &DiskRef, log_dirs: &[PathBuf]) -> io::Result<Vec<(usize, StrayLog)>> {
        let mut best: BTreeMap<_, (usize, StrayLog)> = BTreeMap::new();
        for (index, log_dir) in log_dirs.iter().enumerate() {
            for stray in StrayLog::list(disk, log_dir)? {
                let stray = stray?;
                let key =
                    (stray.topic_id, stray.partition, (stray.topic_id == Uuid::ZERO).then(|| stray.topic.clone()));
                if stray.replaces(best.get(&key).map(|(_, known)| known), disk) {
                    best.insert(key, (index, stray));
                }
            }
        }
        Ok(best.into_values().collect())
    }

    /// Whether this log may be adopted, and is more complete than another one of its partition. The sizes show nothing, because
    /// retention and compaction shrink a log.
    pub fn replaces(&self, other: Option<&StrayLog>, disk: &DiskRef) -> bool {
        let rank = |stray: &StrayLog| (!stray.is_blank, stray.leader_epoch);
        // A log that cannot be read wins, so that its adoption fails instead of hiding it.
        let end = |stray: &StrayLog| (read_end(disk, &stray.path).map_or(Offset::MAX, |(_, end)| end), stray.bytes);
        let is_ahead = |other| rank(self).cmp(&rank(other)).then_with(|| end(self).cmp(&end(other))).is_gt();
        self.kind != StrayKind::Outdated && other.is_none_or(is_ahead)
    }

    /// Verifies every batch, because no checkpoint describes the log any more, and renames its directory.
    pub(crate) fn adopt(&self, disk: &DiskRef, to: &Path, config: LogConfig, now: Now) -> Result<Log, StorageError> {
        tracing::warn!(dir = %self.path.display(), bytes = self.bytes, "the stray log is verified and becomes a replica again");
        let failed = |error| StorageError { path: self.path.clone(), error };
        disposal::restore_log(&**disk, &self.path, to).map_err(failed)?;
        let options = OpenOptions {
            topic_id: None,
            evidence: Evidence::Unknown,
            recovery_point: Offset::NONE,
            log_start_offset: Offset::NONE,
            epochs_checksum: None,
            now,
        };
        let mut log = Log::open(disk.clone(), to, config, &options)?;
        // The topic's cleanup policy is lost. A repair would fill the cleaner's gaps with deleted keys.
        if !log.gaps.is_empty() {
            log.set_cleaned_upto(Some(log.local_start()));
        }
        // The log may be much older than the other replicas, and the `delete.retention.ms` of that time is unknown.
        log.watch_for_gaps();
        log.adopted_end = log.end_offset();
        Ok(log)
    }
}

/// The leader epoch of a log's last intact batch, and the log's end offset.
fn read_end(disk: &DiskRef, dir: &Path) -> io::Result<(LeaderEpoch, Offset)> {
    let segments = segments_in(disk, dir)?;
    let active = segments.keys().next_back().copied().unwrap_or(Offset::ZERO);
    let Some((base, len)) = segments.into_iter().rfind(|(_, len)| *len > 0) else {
        return Ok((LeaderEpoch::NONE, active));
    };
    let file = disk.open(&dir.join(file_name(base, "log")), OpenMode::Read)?;
    let (summary, _) = Scanner::uncached(file, len).summarize(0, base)?;
    Ok((summary.last_epoch, active.max(summary.last_offset.saturating_add(1))))
}

/// The size of each segment, by base offset.
fn segments_in(disk: &DiskRef, dir: &Path) -> io::Result<BTreeMap<Offset, u64>> {
    Ok(disk.read_dir(dir)?.iter().filter_map(|file| Some((base_of(&file.name, "log")?, file.len))).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::records::{BatchBuilder, BatchSpec};

    use super::*;
    use crate::mem::{MemDisk, Op};

    const LENGTH_BYTE: usize = 9;

    /// Writes a stray with one segment, whose last leader epoch is `epoch`.
    fn put(disk: &MemDisk, log_dir: &str, epoch: i32, offsets: std::ops::Range<i64>) {
        let dir = Path::new(log_dir).join(format!("t-0.{:032}-stray", 1));
        let batch = |base_offset| {
            let mut builder = BatchBuilder::new(BatchSpec {
                base_offset: Offset(base_offset),
                partition_leader_epoch: LeaderEpoch(epoch),
                ..BatchSpec::default()
            });
            builder.append(0, None, Some(b"value"), &[]);
            builder.build()
        };
        disk.put(
            dir.join(file_name(Offset(offsets.start), "log")),
            &offsets.clone().flat_map(batch).collect::<Vec<u8>>(),
        );
        disk.put(dir.join("leader-epoch-checkpoint"), format!("0\n1\n{epoch} {}\n", offsets.start).as_bytes());
        disk.put(dir.join("partition.metadata"), format!("version: 0\ntopic_id: {}", Uuid([7; 16])).as_bytes());
    }

    #[test]
    fn a_stray_without_a_topic_id_is_listed_beside_its_rival_and_an_unreadable_one_fails_the_list() {
        let (disk, dirs) = (MemDisk::new(), ["/a", "/b"].map(PathBuf::from));
        put(&disk, "/a", 0, 0..1);
        put(&disk, "/b", 0, 0..5);
        let stray = format!("/b/t-0.{:032}-stray", 1);
        disk.put(Path::new(&stray).join("partition.metadata"), b"");
        let list = || StrayLog::list_adoptable(&(Arc::new(disk.clone()) as DiskRef), &dirs);
        let found: Vec<_> = list().expect("memory").iter().map(|(dir, stray)| (*dir, stray.topic_id)).collect();
        assert_eq!(found, [(1, Uuid::ZERO), (0, Uuid([7; 16]))]);
        disk.plant(&stray, Op::Open, io::ErrorKind::PermissionDenied);
        assert!(list().is_err_and(|error| error.to_string().contains(&stray)));
    }

    #[test]
    fn the_most_complete_stray_is_adopted_whatever_its_size_or_damage() {
        for (loser, winner) in
            [((0, 0..10), (0, 8..11)), ((0, 0..10), (0, 30..30)), ((0, 0..10), (1, 5..6)), ((2, 0..0), (0, 0..1))]
        {
            let disk = MemDisk::new();
            put(&disk, "/loser", loser.0, loser.1);
            put(&disk, "/winner", winner.0, winner.1.clone());
            if winner.1.end - winner.1.start > 1 {
                let segment = format!("/winner/t-0.{:032}-stray/{}", 1, file_name(Offset(winner.1.start), "log"));
                disk.flip_bits(Path::new(&segment), LENGTH_BYTE, 1);
                disk.put(Path::new(&segment).with_file_name("leader-epoch-checkpoint"), b"");
            }
            for dirs in [["/loser", "/winner"], ["/winner", "/loser"]] {
                let found = StrayLog::list_adoptable(&(Arc::new(disk.clone()) as DiskRef), &dirs.map(PathBuf::from));
                let found: Vec<&str> = found.expect("memory").iter().map(|(dir, _)| dirs[*dir]).collect();
                assert_eq!(found, ["/winner"]);
            }
        }
    }
}
