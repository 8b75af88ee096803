//! The file system interface. It has a real implementation (`real.rs`) and one in memory
//! (`mem.rs`), which can lose unsynced data.
//!
//! Every call is synchronous. Writes, fsyncs and cold reads are returned as values ([`crate::WriteWork`],
//! [`crate::FlushWork`], [`crate::ReadWork`]) that the driver runs without the node. Directory changes
//! that no caller waits for use the `*_later` methods, and [`crate::Backlog`] collects them into
//! such a value.
//!
//! Every method that can destroy data takes a [`Permit`]; see [`crate::disposal`].

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use crate::disposal::{Permit, SideFiles};

pub type DiskRef = Arc<dyn Disk>;
/// Whether [`Disk::store_later`] has stored its file. It is empty until the attempt has ended.
pub type Receipt = Arc<OnceLock<bool>>;
pub type FileRef = Arc<dyn DiskFile>;
/// Fills an empty file, whose bytes so need not be in memory at once.
pub type Content = Arc<dyn Fn(&dyn DiskFile) -> io::Result<()> + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates the file if it is missing, and keeps existing contents.
    Create,
    /// Creates the file or empties it.
    Truncate(Permit),
}

/// For a symbolic link, the fields describe its target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirEntry {
    pub name: String,
    pub is_dir: bool,
    /// Only the name is known, as for a link to a volume that is not mounted.
    pub is_unreachable: bool,
    pub len: u64,
    /// The disk space that the file takes, or 0 if that is unknown.
    pub allocated_bytes: u64,
    /// The file's modification time.
    pub modified_ms: i64,
}

/// Selects files by name.
pub type NameFilter = Box<dyn Fn(&str) -> bool + Send + Sync>;

pub trait Disk: Send + Sync {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef>;
    /// Lists the entries sorted by name, so that results do not depend on the file system.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    fn exists(&self, path: &Path) -> bool;
    fn is_link(&self, _path: &Path) -> bool {
        false
    }
    /// The rename is atomic within a file system, and durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()>;
    fn remove_file(&self, path: &Path, permit: Permit) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path, permit: Permit) -> io::Result<()>;
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes a frozen snapshot read-only (mode 0400), as Kafka does.
    fn set_read_only(&self, path: &Path) -> io::Result<()>;
    /// Sets a file's modification time, so that a copy of old records keeps their age. It may do
    /// nothing.
    fn set_modified(&self, _path: &Path, _modified_ms: i64) -> io::Result<()> {
        Ok(())
    }
    /// Takes the advisory lock that Kafka takes on `.lock`, and holds it until the value is
    /// dropped. Fails with `WouldBlock` if another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// The free and total bytes of the file system of `path`.
    fn space(&self, path: &Path) -> io::Result<(u64, u64)>;
    /// Creates an empty file that takes this much space. It may do nothing, as in a [`crate::Backlog`].
    fn allocate(&self, _path: &Path, _bytes: u64) -> io::Result<()> {
        Ok(())
    }
    /// A number that is equal for the paths of one file system.
    fn device(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// The path of a directory's witness file, which lives in shared memory. Like unflushed writes,
    /// it survives the process but not a reboot. Each directory has its own, even a copy. Returns
    /// `None` if the machine has no such memory.
    fn witness_path(&self, dir: &Path) -> Option<PathBuf>;
    /// A line that identifies a directory and the process that uses it, for [`Disk::is_gone`].
    fn location(&self, _dir: &Path) -> Option<String> {
        None
    }
    /// Whether both the directory and the process that a witness file describes are certainly gone.
    fn is_gone(&self, _memory: &Path, _whereabouts: &str) -> bool {
        false
    }

    /// Calls `work` on up to `threads` threads, one of which is the caller's, and waits for all of them.
    fn run_on_threads(&self, _threads: usize, work: &(dyn Fn() + Sync)) {
        work()
    }

    // Deferred changes. Without a `Backlog` they run immediately.

    /// A missing file is not an error.
    fn rename_later(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.rename(from, to, permit))
    }

    /// Renames files of one directory in this order, and stops at the first failure.
    fn rename_all_later(&self, renames: Vec<(PathBuf, PathBuf)>, permit: Permit) -> io::Result<()> {
        renames.iter().try_for_each(|(from, to)| self.rename_later(from, to, permit))
    }

    /// Replaces a file in an existing directory. The old contents stay if the disk is full, and may
    /// stay after a crash, so use this only for files that recovery validates.
    fn replace_later(&self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        self.stream_later(path, Arc::new(move |file| file.write_at(&mut [IoSlice::new(&bytes)], 0)))
    }

    /// Does what [`Disk::replace_later`] does.
    fn stream_later(&self, path: &Path, content: Content) -> io::Result<()> {
        unless_missing(crate::checkpoint::replace_unless_full(self, path, &content))
    }

    /// Replaces a file durably. A full disk is no error, and shows only in the receipt.
    fn store_later(&self, path: &Path, bytes: Vec<u8>, receipt: Receipt) -> io::Result<()> {
        let result = self.write_atomically(path, &bytes);
        let _ = receipt.set(result.is_ok());
        unless_missing(result).or_else(|error| if crate::checkpoint::is_full(&error) { Ok(()) } else { Err(error) })
    }

    fn remove_file_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.remove_file(path, permit))
    }

    fn remove_dir_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.remove_dir_all(path, permit))
    }

    /// Removes the files of a directory that `which` selects.
    fn remove_files_later(&self, dir: &Path, which: NameFilter, permit: Permit) -> io::Result<()> {
        for entry in self.read_dir(dir)?.iter().filter(|entry| which(&entry.name)) {
            self.remove_file_later(&dir.join(&entry.name), permit)?;
        }
        Ok(())
    }

    fn set_modified_later(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        unless_missing(self.set_modified(path, modified_ms))
    }

    fn sync_dir_later(&self, path: &Path) -> io::Result<()> {
        self.sync_dir(path)
    }

    /// A missing file is not an error.
    fn sync_file_later(&self, path: &Path) -> io::Result<()> {
        unless_missing(self.open(path, OpenMode::Read).and_then(|file| file.sync()))
    }

    /// Whether a file in this directory has yet to get its new name.
    fn has_pending_rename(&self, _dir: &Path) -> bool {
        false
    }

    /// Whether an operation on this path might first have to wait for a sync that was left to a worker.
    fn has_pending_sync(&self, _path: &Path) -> bool {
        false
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read_head(path, usize::MAX)
    }

    fn read_head(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let mut out = vec![0; (file.len()? as usize).min(bytes_max)];
        let n = file.read_at(&mut out, 0)?;
        out.truncate(n);
        Ok(out)
    }

    /// Replaces a small file as Kafka does: it writes and syncs `<path>.tmp`, renames it, and syncs
    /// the directory.
    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.stream_atomically(path, &|file| file.write_at(&mut [IoSlice::new(bytes)], 0))
    }

    /// Does what [`Disk::write_atomically`] does.
    fn stream_atomically(&self, path: &Path, fill: &dyn Fn(&dyn DiskFile) -> io::Result<()>) -> io::Result<()> {
        write_through_tmp(self, path, fill)
    }
}

pub(crate) fn write_through_tmp(
    disk: &(impl Disk + ?Sized),
    path: &Path,
    fill: &dyn Fn(&dyn DiskFile) -> io::Result<()>,
) -> io::Result<()> {
    let tmp = path.with_added_extension("tmp");
    let file = disk.create_side_file(&tmp)?;
    fill(&*file)?;
    file.sync()?;
    disk.rename_side_file(&tmp, path)?;
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}

pub(crate) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[allow(clippy::len_without_is_empty, reason = "the length needs a system call")]
pub trait DiskFile: Send + Sync {
    /// Reads until `buf` is full or the file ends, and returns the number of bytes read.
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize>;
    /// Like `read_at`, but past the page cache if the file system allows that. No other thread may use this handle.
    fn read_direct_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.read_at(buf, at)
    }
    /// Writes all of `bufs` in order, and leaves the slices advanced.
    fn write_at(&self, bufs: &mut [IoSlice<'_>], at: u64) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    fn set_len(&self, len: u64, permit: Permit) -> io::Result<()>;
    /// Syncs the data and the metadata needed to read it (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Frees the blocks beyond the end of a file that nobody is writing. Its bytes and its modification time stay.
    fn release_blocks(&self) -> io::Result<()> {
        Ok(())
    }
    /// Drops the file's clean pages from the page cache, if the system allows that.
    fn drop_cache(&self) {}
    /// Whether reading what was just written cannot wait for a device or a server.
    fn is_local(&self) -> bool {
        true
    }
    /// Whether the file system can tell what is in the page cache.
    fn knows_memory(&self) -> bool {
        true
    }
    /// A cheap estimate of whether a range is in the page cache. It is false if that is unknown.
    fn is_in_memory(&self, _at: u64, _len: u64) -> bool {
        true
    }
    /// The descriptor for sendfile, if the file has one.
    fn raw_fd(&self) -> Option<i32>;
}
