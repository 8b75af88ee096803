//! The file system as this project needs it: a trait with two implementations, the real disk (`real.rs`) and the
//! simulator's, which loses what was not synced.
//!
//! Every call is synchronous. What may be slow, an fsync of log data or a cold read, is handed out as a value
//! ([`crate::FlushWork`]) that the owner of the threads runs where it likes; what changes a directory and is not waited
//! for is asked for with the `*_later` methods, which [`crate::Backlog`] collects into such a value.
//!
//! Whatever can destroy bytes takes a [`Permit`]; see [`crate::disposal`].

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disposal::{Permit, SideFiles};

pub type DiskRef = Arc<dyn Disk>;
pub type FileRef = Arc<dyn DiskFile>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Must exist; reads only.
    Read,
    /// Must exist.
    ReadWrite,
    /// Created empty if missing, kept as it is otherwise.
    Create,
    /// Created, or emptied.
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
    /// When a file's contents last changed, by the machine's clock.
    pub modified_ms: i64,
}

/// Chooses files by their names.
pub type NameFilter = Box<dyn Fn(&str) -> bool + Send + Sync>;

pub trait Disk: Send + Sync {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef>;
    /// Entries in name order, so that what follows from them is the same everywhere.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    fn exists(&self, path: &Path) -> bool;
    fn is_link(&self, _path: &Path) -> bool {
        false
    }
    /// Atomic within a file system; durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()>;
    fn remove_file(&self, path: &Path, permit: Permit) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path, permit: Permit) -> io::Result<()>;
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes a frozen snapshot read-only (mode 0400), as Kafka does.
    fn set_read_only(&self, path: &Path) -> io::Result<()>;
    /// Says when a file's contents last changed: a copy of old records is as old as they are. Free to do nothing.
    fn set_modified(&self, _path: &Path, _modified_ms: i64) -> io::Result<()> {
        Ok(())
    }
    /// Takes the advisory lock that Kafka takes on `.lock`; held until the value is dropped. `WouldBlock` if another
    /// process holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// Bytes free and total in the file system of `path`.
    fn space(&self, path: &Path) -> io::Result<(u64, u64)>;

    /// Where the machine's memory keeps what is said about a directory. That file is opened as any other; it outlives
    /// processes, as completed writes do, flushed or not, and goes with them when the machine goes down. Another
    /// directory, a copy among them, has another. `None` where there is no such memory.
    fn memory_of(&self, dir: &Path) -> Option<PathBuf>;
    /// A line that says where a directory is and who uses it, for [`Disk::is_gone`].
    fn whereabouts(&self, _dir: &Path) -> Option<String> {
        None
    }
    /// Whether the directory that a file of the machine's memory is about is gone for certain, and its user as well.
    fn is_gone(&self, _memory: &Path, _whereabouts: &str) -> bool {
        false
    }

    // Changes that nobody waits for. A disk by itself makes them at once.

    /// Nothing happens where there is no such file.
    fn rename_later(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.rename(from, to, permit))
    }

    /// A file whose directory is there. It stays as it was if the disk is full, and may do so if the process dies: for
    /// what is checked against other files.
    fn replace_later(&self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        unless_missing(crate::checkpoint::replace_unless_full(self, path, &bytes))
    }

    fn remove_file_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.remove_file(path, permit))
    }

    fn remove_dir_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        unless_missing(self.remove_dir_all(path, permit))
    }

    /// Those files of a directory whose names are chosen.
    fn remove_files_later(&self, dir: &Path, which: NameFilter, permit: Permit) -> io::Result<()> {
        for entry in self.read_dir(dir)?.iter().filter(|entry| which(&entry.name)) {
            self.remove_file_later(&dir.join(&entry.name), permit)?;
        }
        Ok(())
    }

    fn sync_dir_later(&self, path: &Path) -> io::Result<()> {
        self.sync_dir(path)
    }

    /// Nothing happens where there is no such file.
    fn sync_file_later(&self, path: &Path) -> io::Result<()> {
        unless_missing(self.open(path, OpenMode::Read).and_then(|file| file.sync()))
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

    /// Kafka's way to replace a small file: `<path>.tmp`, fsync, rename, fsync of the directory.
    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut tmp = path.as_os_str().to_owned();
        tmp.push(".tmp");
        let tmp = PathBuf::from(tmp);
        let file = self.create_side_file(&tmp)?;
        file.write_at(&mut [IoSlice::new(bytes)], 0)?;
        file.sync()?;
        self.rename_side_file(&tmp, path)?;
        match path.parent() {
            Some(dir) => self.sync_dir(dir),
            None => Ok(()),
        }
    }
}

pub(crate) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[allow(clippy::len_without_is_empty, reason = "a file's length, asked of the kernel")]
pub trait DiskFile: Send + Sync {
    /// Reads until `buf` is full or the file ends; returns the bytes read.
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize>;
    /// Writes all of `bufs`, one behind the other. Leaves the slices advanced.
    fn write_at(&self, bufs: &mut [IoSlice<'_>], at: u64) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    fn set_len(&self, len: u64, permit: Permit) -> io::Result<()>;
    /// Data and what is needed to read it back (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Reserves blocks up to `end` without changing the length; a hint, and free to do nothing.
    fn preallocate(&self, end: u64) -> io::Result<()>;
    /// Whether a read there would find everything in memory, as far as can be told at little cost.
    fn is_in_memory(&self, _at: u64, _len: u64) -> bool {
        true
    }
    /// For sendfile; `None` where there is no such thing.
    fn raw_fd(&self) -> Option<i32>;
}
