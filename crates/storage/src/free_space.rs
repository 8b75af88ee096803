//! Keeps room on a full disk for the writes that free it: a deletion needs a metadata record, and an upload a record in
//! `__remote_log_metadata`.
//!
//! Clients' records leave a *reserve* free. Other programs do not, so each log directory also holds a *spare file*. That file has
//! blocks and no content. It is removed when the reserve is nearly gone, and returns when the disk has plenty of space.

use std::path::Path;
use std::{fmt, io};

use crate::checkpoint::{has_too_many_files, is_full};
use crate::disposal::SideFiles;
use crate::{Disk, StorageError, quarantine};

/// Apache Kafka ignores this file.
const SPARE_FILE: &str = "zwirn-spare";

pub fn reserve_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 100).min(64 << 20)
}

fn spare_bytes(disk_bytes: u64) -> u64 {
    (reserve_bytes(disk_bytes) / 2).min(4 << 20)
}

/// Whether the rest of the reserve belongs to the metadata log alone.
pub fn is_exhausted(free_bytes: u64, disk_bytes: u64) -> bool {
    free_bytes <= spare_bytes(disk_bytes) / 4
}

/// Removes or restores a log directory's spare file, and returns the free and the total bytes of its disk.
pub fn measure(disk: &dyn Disk, log_dir: &Path) -> io::Result<(u64, u64)> {
    let (free, total) = disk.space(log_dir)?;
    let (path, spare) = (log_dir.join(SPARE_FILE), spare_bytes(total));
    if free <= spare / 2 && release_spare(disk, log_dir) {
        return disk.space(log_dir);
    }
    if total < u64::MAX && free > quarantine::headroom_bytes(total) + spare && !disk.exists(&path) {
        // A file system that cannot allocate blocks has only the reserve.
        let _ = disk.allocate(&path, spare);
    }
    Ok((free, total))
}

/// Returns whether the directory had a spare file.
pub(crate) fn release_spare(disk: &dyn Disk, log_dir: &Path) -> bool {
    let path = log_dir.join(SPARE_FILE);
    disk.exists(&path) && disk.remove_side_file(&path).is_ok()
}

/// Like [`is_full`], but a lack of file descriptors does not count.
pub fn is_out_of_space(error: &io::Error) -> bool {
    is_full(error) && !has_too_many_files(error)
}

#[derive(Debug)]
struct InterruptedByFullDisk(String);

impl fmt::Display for InterruptedByFullDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InterruptedByFullDisk {}

/// Returns the error of a change that has stopped halfway. The files no longer match the open log, so even a full disk closes it.
pub(crate) fn interrupted(what: &str, cause: &io::Error) -> io::Error {
    with_cause(io::ErrorKind::InvalidData, format!("{what}: {cause}"), cause)
}

pub(crate) fn copy_error(error: &io::Error) -> io::Error {
    with_cause(error.kind(), error.to_string(), error)
}

fn with_cause(kind: io::ErrorKind, text: String, cause: &io::Error) -> io::Error {
    if was_caused_by_full_disk(cause) {
        io::Error::new(kind, InterruptedByFullDisk(text))
    } else {
        io::Error::new(kind, text)
    }
}

/// Whether the log that had this error can be opened again once there is space.
pub fn was_caused_by_full_disk(error: &io::Error) -> bool {
    is_full(error)
        || error.get_ref().is_some_and(|inner| match inner.downcast_ref::<StorageError>() {
            Some(inner) => was_caused_by_full_disk(&inner.error),
            None => inner.is::<InterruptedByFullDisk>(),
        })
}
