//! The only module that removes, shortens or overwrites record data.
//!
//! Every method of [`Disk`] that can destroy bytes takes a [`Permit`], and only this module can make one. Other modules have
//! five ways in:
//!
//! - They delete what a user asked to have deleted, and state a [`Deletion`].
//! - They take anything else out of a log with a [`TailCut`], which keeps the bytes in the quarantine.
//! - They overwrite damaged bytes with a [`Patch`], which keeps the old ones in the quarantine too. Only a flipped bit in a base
//!   offset is corrected without one.
//! - They swap in a rebuilt segment, after the quarantine has got the old one.
//! - They change indexes, checkpoints and snapshots through [`SideFiles`], which refuses the paths of record data.

mod head;
mod leftovers;
mod moved;
mod patch;
mod side_files;
mod tail;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::Offset;
use protocol::wire::Uuid;

use crate::backlog::{Backlog, CopiedLog, OriginalLog, Swap};
use crate::disk::{Disk, DiskFile, unless_missing};
use crate::log_dir::{DirKind, hex, parse_partition_dir};
use crate::quarantine::Entry;
use crate::segment::{CLEANED, DELETED, FILE_SUFFIXES, REBUILT, REBUILT_SUFFIXES, SWAP, file_name};

pub use head::{add_segment, quarantine_segments};
pub(crate) use leftovers::finish_interrupted_work;
pub use moved::{MovedLog, UnconfirmedTail};
pub use patch::{Patch, PatchResult, StoredTimes};
pub(crate) use patch::{restore_base_offset, rewrite_lost_pages};
pub use side_files::SideFiles;
pub(crate) use tail::{Piece, TailCut};

const DIR_NAME_MAX: usize = 255;

/// The right to remove, shorten or rename a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit(());

const PERMIT: Permit = Permit(());

/// Tests damage disks with this. `cargo xtask tidy` refuses it in the product.
pub const TEST_PERMIT: Permit = PERMIT;

/// Why record data may be deleted for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The topic's `retention.ms` or `retention.bytes` has run out.
    Retention,
    /// The records lie below the log start offset that a user, the leader or a metadata snapshot has set.
    BelowLogStart,
    /// Remote storage has a verified copy, and the topic's local retention has run out.
    Offloaded,
    /// A compacted segment that is on disk replaces the records.
    Compacted,
    /// A rebuilt segment that is on disk replaces the records, and the quarantine has those that it lacks.
    Rebuilt,
    /// The committed metadata no longer has the topic's id.
    TopicDeleted,
    /// The committed metadata no longer assigns the partition to this broker.
    Reassigned,
    /// A move between log directories has finished or was cancelled, and the other directory has the replica.
    Duplicate,
    /// An operator has purged the quarantine entry.
    Purged,
    /// The quarantine exceeds its limit, or its disk is nearly full.
    QuarantineFull,
}

/// A file or directory that was renamed for deletion. It is removed after `file.delete.delay.ms`.
#[derive(Debug)]
pub struct PendingDeletion {
    path: PathBuf,
    is_dir: bool,
}

impl PendingDeletion {
    /// Resumes a deletion that an earlier process began; `None` unless the directory's name says so.
    pub fn resume(dir: &Path) -> Option<PendingDeletion> {
        let (_, _, kind) = parse_partition_dir(dir.file_name()?.to_str()?)?;
        (kind == DirKind::Deleted).then(|| PendingDeletion { path: dir.to_owned(), is_dir: true })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn moved_to(&mut self, dir: &Path) {
        self.path = dir.join(self.path.file_name().unwrap_or_default());
    }

    pub fn finish(&self, disk: &dyn Disk) -> io::Result<()> {
        match self.is_dir {
            true => disk.remove_dir_later(&self.path, PERMIT),
            false => disk.remove_file_later(&self.path, PERMIT),
        }
    }
}

/// Renames the files of a segment to `.deleted` in the background.
pub(crate) fn delete_segment(
    disk: &dyn Disk,
    dir: &Path,
    base: Offset,
    reason: Deletion,
) -> io::Result<[PendingDeletion; 4]> {
    tracing::debug!(dir = %dir.display(), segment = base.0, ?reason, "deleting a segment");
    disk.rename_all_later(segment_renames(dir, base, "", DELETED).into(), PERMIT)?;
    Ok(deleted_files(dir, base))
}

fn deleted_files(dir: &Path, base: Offset) -> [PendingDeletion; 4] {
    FILE_SUFFIXES.map(|suffix| PendingDeletion { path: dir.join(file_name(base, suffix) + DELETED), is_dir: false })
}

/// Deletes a segment before it returns.
pub(crate) fn delete_segment_now(disk: &dyn Disk, log: &Path, reason: Deletion) -> io::Result<()> {
    tracing::debug!(segment = %log.display(), ?reason, "deleting a segment");
    remove_segment(disk, log, |log| unless_missing(disk.remove_file(log, PERMIT)))
}

/// The order survives a crash: recovery takes an offset or time index without its segment as a sign of loss, and a segment
/// needs its index of aborted transactions.
fn remove_segment(disk: &dyn Disk, log: &Path, remove_log: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    disk.remove_side_file(&log.with_extension("index"))?;
    disk.remove_side_file(&log.with_extension("timeindex"))?;
    remove_log(log)?;
    disk.remove_side_file(&log.with_extension("txnindex"))
}

/// Replaces segments with the `.cleaned` segment that has the base offset of the first, in Kafka's order of renames.
pub(crate) fn replace_segments(disk: &dyn Disk, dir: &Path, old: &[Offset]) -> io::Result<Vec<PendingDeletion>> {
    let Some(&base) = old.first() else { return Ok(Vec::new()) };
    tracing::debug!(dir = %dir.display(), segments = ?old, reason = ?Deletion::Compacted, "deleting segments");
    let mut renames = Vec::from(segment_renames(dir, base, CLEANED, SWAP));
    renames.extend(old.iter().flat_map(|old| segment_renames(dir, *old, "", DELETED)));
    renames.extend(segment_renames(dir, base, SWAP, ""));
    disk.rename_all_later(renames, PERMIT)?;
    Ok(old.iter().flat_map(|old| deleted_files(dir, *old)).collect())
}

/// Puts a rebuilt segment into its place in the background. The caller has copied an old segment there to the quarantine,
/// unless the new segments have all of its bytes.
pub(crate) fn rename_rebuilt_segment(disk: &dyn Disk, dir: &Path, base: Offset) -> io::Result<()> {
    let rename = |suffix| (dir.join(file_name(base, suffix) + REBUILT), dir.join(file_name(base, suffix)));
    disk.rename_all_later(REBUILT_SUFFIXES.map(rename).into(), PERMIT)
}

fn segment_renames(dir: &Path, base: Offset, from: &str, to: &str) -> [(PathBuf, PathBuf); 4] {
    FILE_SUFFIXES.map(|suffix| (dir.join(file_name(base, suffix) + from), dir.join(file_name(base, suffix) + to)))
}

/// Drops what lies beyond the last append to a segment: a part of a write that has just failed.
pub(crate) fn trim_to_appended(file: &dyn DiskFile, appended_bytes: u32) -> io::Result<()> {
    file.set_len(u64::from(appended_bytes), PERMIT)
}

/// Renames a partition's directory to `-delete` in the background. `unique` becomes part of the name.
pub fn delete_log(disk: &dyn Disk, dir: &Path, reason: Deletion, unique: Uuid) -> io::Result<PendingDeletion> {
    tracing::debug!(dir = %dir.display(), ?reason, "deleting a log");
    Ok(PendingDeletion { path: retire(disk, dir, "delete", unique)?, is_dir: true })
}

/// Renames a partition's directory to `-stray` in the background, and returns its new path.
pub fn set_aside(disk: &dyn Disk, dir: &Path, unique: Uuid) -> io::Result<PathBuf> {
    retire(disk, dir, "stray", unique)
}

/// Gives a stray directory its name back, durably and at once. A rename cannot replace a directory that has files.
pub(crate) fn restore_log(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to, PERMIT)?;
    disk.sync_dir(to.parent().unwrap_or(Path::new("/")))
}

/// Renames a moved replica's `original` to `-delete` in the background, and then gives its `copy` the partition's name.
pub(crate) fn swap_logs(
    backlog: &Backlog,
    copy: CopiedLog,
    original: OriginalLog,
    unique: Uuid,
) -> (Arc<Swap>, PendingDeletion) {
    tracing::debug!(dir = %original.dir.display(), reason = ?Deletion::Duplicate, "deleting a log");
    let path = retired_path(&original.dir, "delete", unique);
    (backlog.swap(copy, original, path.clone(), PERMIT), PendingDeletion { path, is_dir: true })
}

fn retire(disk: &dyn Disk, dir: &Path, suffix: &str, unique: Uuid) -> io::Result<PathBuf> {
    let to = retired_path(dir, suffix, unique);
    rename_log(disk, dir, &to).map(|()| to)
}

fn retired_path(dir: &Path, suffix: &str, unique: Uuid) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let (topic, partition, _) = parse_partition_dir(&name).unwrap_or((name, 0, DirKind::Replica));
    let tail = format!("-{partition}.{}-{suffix}", hex(unique));
    dir.with_file_name(format!("{}{tail}", &topic[..topic.floor_char_boundary(DIR_NAME_MAX - tail.len())]))
}

/// Renames a partition's directory durably in the background. A rename cannot replace a directory that has files.
pub(crate) fn rename_log(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename_later(from, to, PERMIT)?;
    disk.sync_dir_later(to.parent().unwrap_or(Path::new("/")))
}

/// Deletes an entry of the quarantine in the background.
pub fn delete_quarantined(disk: &dyn Disk, entry: &Entry, reason: Deletion) -> io::Result<()> {
    tracing::debug!(file = %entry.path().display(), ?reason, "deleting a quarantine entry");
    disk.remove_file_later(&entry.path(), PERMIT)
}
