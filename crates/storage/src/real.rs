//! The real disk. This is the only module of the crate that calls the operating system.

mod memory;
mod platform;

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::FlockOperation;

use crate::damage::concerns_one_file;
use crate::disk::{DirEntry, Disk, DiskFile, FileRef, OpenMode};
use crate::disposal::Permit;

/// The kernel reads ahead and evicts pages in pieces of about this size.
const PROBE_BYTES: usize = 64 << 10;

#[derive(Clone, Default)]
pub struct RealDisk {
    writeback: Option<Arc<Writeback>>,
}

struct Writeback {
    step_bytes: u64,
    start: Box<dyn Fn(DirtyRange) + Send + Sync>,
}

/// Whole steps of a file on a local file system, which a write has just completed.
pub struct DirtyRange {
    /// A range that waits keeps neither a descriptor nor the blocks of a deleted file.
    pub file: Weak<File>,
    pub device: u64,
    pub bytes: Range<u64>,
}

struct RealFile {
    file: Arc<File>,
    is_local: bool,
    knows_memory: bool,
    writeback: Option<Arc<Writeback>>,
}

impl RealDisk {
    /// Returns a disk whose writers call `start` whenever they reach a multiple of `step_bytes`. That call must not wait.
    pub fn with_writeback(step_bytes: u64, start: impl Fn(DirtyRange) + Send + Sync + 'static) -> RealDisk {
        RealDisk { writeback: Some(Arc::new(Writeback { step_bytes, start: Box::new(start) })) }
    }
}

impl RealFile {
    fn on_written(&self, from: u64, end: u64) {
        let Some(Writeback { step_bytes, start }) = self.writeback.as_deref() else { return };
        let bytes = from - from % step_bytes..end - end % step_bytes;
        if !bytes.is_empty()
            && (self.is_local || platform::is_local(&self.file))
            && let Ok(meta) = self.file.metadata()
        {
            start(DirtyRange { file: Arc::downgrade(&self.file), device: meta.dev(), bytes });
        }
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef> {
        let mut options = OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::ReadWrite => options.write(true),
            OpenMode::Create => options.write(true).create(true),
            OpenMode::Truncate(_) => options.write(true).create(true).truncate(true),
        };
        let file = options.open(path).map_err(|error| match concerns_one_file(&error) {
            true => io::Error::new(error.kind(), format!("{}: {error}", path.display())),
            false => error,
        })?;
        // Only segments are read under the node lock, and these two questions may themselves wait for the file system.
        let is_local = path.extension().is_some_and(|suffix| suffix == "log") && platform::is_local(&file);
        let knows_memory = is_local && platform::is_cached(&file, 0).is_some();
        Ok(Arc::new(RealFile { file: Arc::new(file), is_local, knows_memory, writeback: self.writeback.clone() }))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut out = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let meta = match entry.metadata() {
                // The file was removed during the listing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Ok(meta) if meta.is_symlink() => fs::metadata(entry.path()),
                meta => meta,
            };
            let Ok(meta) = meta else {
                out.push(DirEntry { name, is_unreachable: true, ..DirEntry::default() });
                continue;
            };
            let modified = meta.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            let modified_ms = i64::try_from(modified.as_millis()).unwrap_or(i64::MAX);
            let (is_dir, len, allocated_bytes) = (meta.is_dir(), meta.len(), meta.blocks().saturating_mul(512));
            out.push(DirEntry { name, is_dir, is_unreachable: false, len, allocated_bytes, modified_ms });
        }
        out.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(out)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn is_link(&self, path: &Path) -> bool {
        path.is_symlink()
    }

    fn rename(&self, from: &Path, to: &Path, _: Permit) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path, _: Permit) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path, _: Permit) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        platform::sync_all(&File::open(path)?)
    }

    fn set_read_only(&self, path: &Path) -> io::Result<()> {
        fs::set_permissions(path, fs::Permissions::from_mode(0o400))
    }

    fn set_modified(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        let since = Duration::from_millis(u64::try_from(modified_ms).unwrap_or(0));
        File::open(path)?.set_modified(UNIX_EPOCH + since)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        // Java's FileChannel takes a POSIX record lock, so this also excludes a Kafka broker on the
        // same directory.
        rustix::fs::fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
            rustix::io::Errno::ACCESS | rustix::io::Errno::AGAIN => io::ErrorKind::WouldBlock.into(),
            other => io::Error::from(other),
        })?;
        Ok(Box::new(file))
    }

    fn witness_path(&self, dir: &Path) -> Option<PathBuf> {
        memory::of(dir)
    }

    fn location(&self, dir: &Path) -> Option<String> {
        memory::location(dir)
    }

    fn is_gone(&self, memory: &Path, location: &str) -> bool {
        memory::is_gone(memory, location)
    }

    fn run_on_threads(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        std::thread::scope(|scope| {
            // The other threads do the share of one that cannot start.
            (1..threads)
                .for_each(|n| _ = std::thread::Builder::new().name(format!("recovery-{n}")).spawn_scoped(scope, work));
            work()
        })
    }

    fn device(&self, path: &Path) -> Option<u64> {
        std::fs::metadata(path).ok().map(|metadata| std::os::unix::fs::MetadataExt::dev(&metadata))
    }

    fn allocate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        platform::allocate(&OpenOptions::new().write(true).create_new(true).open(path)?, bytes)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(path)?;
        // Some FUSE mounts and ramfs report no size.
        if stat.f_blocks == 0 {
            return Ok((u64::MAX, u64::MAX));
        }
        Ok((stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize))
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buf.len() {
            match self.file.read_at(&mut buf[read..], at + read as u64) {
                Ok(0) => break,
                Ok(n) => read += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn read_direct_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        platform::read_direct(&self.file, buf, at)?.map_or_else(|| self.read_at(buf, at), Ok)
    }

    fn write_at(&self, bufs: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
        if let [one] = bufs {
            return self.file.write_all_at(one, at).map(|()| self.on_written(at, at + one.len() as u64));
        }
        let mut bufs = bufs;
        let mut at = at;
        IoSlice::advance_slices(&mut bufs, 0);
        while !bufs.is_empty() {
            match rustix::io::pwritev(&self.file, bufs, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    self.on_written(at, at + n as u64);
                    at += n as u64;
                    IoSlice::advance_slices(&mut bufs, n);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64, _: Permit) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        platform::sync_data(&self.file)
    }

    fn release_blocks(&self) -> io::Result<()> {
        let meta = self.file.metadata()?;
        let modified = meta.modified()?;
        // Only the file's owner may set its time. For anyone else the first call fails, before the time has changed.
        self.file.set_modified(modified)?;
        self.file.set_len(meta.len())?;
        self.file.set_modified(modified)
    }

    fn drop_cache(&self) {
        platform::drop_cache(&self.file);
    }

    fn is_local(&self) -> bool {
        self.is_local
    }

    fn knows_memory(&self) -> bool {
        self.knows_memory
    }

    fn is_in_memory(&self, at: u64, len: u64) -> bool {
        let is_cached = |at: u64| self.knows_memory && platform::is_cached(&self.file, at) == Some(true);
        let last = at.saturating_add(len.saturating_sub(1));
        (at..last).step_by(PROBE_BYTES).all(is_cached) && is_cached(last)
    }

    fn raw_fd(&self) -> Option<i32> {
        Some(self.file.as_raw_fd())
    }
}
