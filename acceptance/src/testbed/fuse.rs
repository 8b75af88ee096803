//! A FUSE file system that passes requests through to a directory, and remembers how much of each file is synced. It
//! implements the operations that the two brokers use, in the layouts of `linux/fuse.h` 7.31.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::io::Errno;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const MKDIR: u32 = 9;
const UNLINK: u32 = 10;
const RMDIR: u32 = 11;
const RENAME: u32 = 12;
const LINK: u32 = 13;
const OPEN: u32 = 14;
pub const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const OPENDIR: u32 = 27;
const READDIR: u32 = 28;
const RELEASEDIR: u32 = 29;
const FSYNCDIR: u32 = 30;
const CREATE: u32 = 35;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;

const ROOT: u64 = 1;
const BLOCK_BYTES: u64 = 4096;
const WRITE_BYTES_MAX: u32 = 128 << 10;
pub const REQUEST_BYTES_MAX: usize = WRITE_BYTES_MAX as usize + 4096;
/// The kernel caches names and attributes for this long.
pub const CACHE_TIME: Duration = Duration::from_secs(1);

/// A request from the kernel.
pub struct Request(pub Vec<u8>);

impl Request {
    const HEADER_BYTES: usize = 40;

    pub fn opcode(&self) -> u32 {
        u32::from_ne_bytes(self.bytes(4))
    }

    pub fn is_write_or_sync(&self) -> bool {
        matches!(self.opcode(), WRITE | FSYNC | FSYNCDIR)
    }

    pub fn is_modification(&self) -> bool {
        self.is_write_or_sync() || matches!(self.opcode(), SETATTR | MKDIR | UNLINK | RMDIR | RENAME | LINK | CREATE)
    }

    /// Returns the reply, unless the request has none.
    pub fn reply(&self, result: io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let (errno, body) = match result {
            Ok(body) => (0, body),
            Err(error) => (error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()), Vec::new()),
        };
        let header = words(&[16 + body.len() as u32, -errno as u32]);
        let has_reply = !matches!(self.opcode(), FORGET | BATCH_FORGET | INTERRUPT);
        has_reply.then(|| [&header, &self.0[8..16], &body].concat())
    }

    fn node(&self) -> u64 {
        u64::from_ne_bytes(self.bytes(16))
    }

    fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("the kernel sends complete requests")
    }

    fn u32(&self, at: usize) -> u32 {
        u32::from_ne_bytes(self.bytes(Self::HEADER_BYTES + at))
    }

    fn u64(&self, at: usize) -> u64 {
        u64::from_ne_bytes(self.bytes(Self::HEADER_BYTES + at))
    }

    fn rest(&self, at: usize) -> &[u8] {
        &self.0[Self::HEADER_BYTES + at..]
    }

    fn name(&self, at: usize) -> &OsStr {
        OsStr::from_bytes(self.rest(at).split(|byte| *byte == 0).next().unwrap_or_default())
    }
}

struct Inode {
    /// The open file keeps its inode number, which is also its FUSE node id, from being reused.
    file: File,
    lookups: u64,
    is_segment: bool,
}

pub struct FileSystem {
    inodes: HashMap<u64, Inode>,
    /// The encoded entries of each open directory.
    listings: HashMap<u64, Vec<Vec<u8>>>,
    next_handle: u64,
    /// The length at its last fsync of each file that has been written since, by inode number.
    pub synced_lengths: HashMap<u64, u64>,
    pub is_full: bool,
}

impl FileSystem {
    pub fn new(backing: &Path) -> io::Result<FileSystem> {
        let inodes = HashMap::from([(ROOT, Inode { file: File::open(backing)?, lookups: 1, is_segment: false })]);
        let (listings, synced_lengths) = Default::default();
        Ok(FileSystem { inodes, listings, next_handle: 0, synced_lengths, is_full: false })
    }

    pub fn is_segment_write(&self, request: &Request) -> bool {
        request.opcode() == WRITE && self.inodes.get(&request.node()).is_some_and(|inode| inode.is_segment)
    }

    /// Returns the body of the reply.
    pub fn handle(&mut self, request: &Request) -> io::Result<Vec<u8>> {
        let node = request.node();
        match request.opcode() {
            INIT => return Ok(init()),
            LOOKUP => return self.entry(&self.path(node, request.name(0))?),
            GETATTR => return self.attributes(node),
            SETATTR => return self.set_attributes(request),
            OPEN => return Ok(longs(&[0, 0])),
            READ => return self.read(request),
            WRITE => return self.write(request),
            STATFS => return Ok(self.statfs()),
            OPENDIR => return self.open_dir(node),
            READDIR => return Ok(self.read_dir(request)),
            MKDIR | CREATE | LINK => return self.create(request),
            FORGET => self.forget(node, request.u64(0)),
            BATCH_FORGET => (0..request.u32(0) as usize)
                .for_each(|i| self.forget(request.u64(8 + 16 * i), request.u64(16 + 16 * i))),
            UNLINK => fs::remove_file(self.path(node, request.name(0))?)?,
            RMDIR => fs::remove_dir(self.path(node, request.name(0))?)?,
            RENAME => {
                let (old, new) = (request.name(8), request.name(9 + request.name(8).len()));
                fs::rename(self.path(node, old)?, self.path(request.u64(0), new)?)?;
            }
            FSYNC => drop(self.synced_lengths.remove(&node)),
            RELEASEDIR => drop(self.listings.remove(&request.u64(0))),
            RELEASE | FSYNCDIR => {}
            _ => return Err(Errno::NOSYS.into()),
        }
        Ok(Vec::new())
    }

    fn file(&self, node: u64) -> io::Result<&File> {
        self.inodes.get(&node).map(|inode| &inode.file).ok_or_else(|| Errno::STALE.into())
    }

    /// The path goes through the directory's descriptor, so it survives renames.
    fn path(&self, parent: u64, name: &OsStr) -> io::Result<PathBuf> {
        Ok(Path::new(&format!("/proc/self/fd/{}", self.file(parent)?.as_raw_fd())).join(name))
    }

    fn entry(&mut self, path: &Path) -> io::Result<Vec<u8>> {
        let file = File::options().read(true).write(!fs::metadata(path)?.is_dir()).open(path)?;
        let (metadata, is_segment) = (file.metadata()?, path.extension().is_some_and(|suffix| suffix == "log"));
        self.inodes.entry(metadata.ino()).or_insert(Inode { file, lookups: 0, is_segment }).lookups += 1;
        let seconds = CACHE_TIME.as_secs();
        Ok([longs(&[metadata.ino(), 0, seconds, seconds, 0]), encode_attributes(&metadata)].concat())
    }

    fn forget(&mut self, node: u64, lookups: u64) {
        let Some(inode) = self.inodes.get_mut(&node).filter(|_| node != ROOT) else { return };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        if inode.lookups == 0 {
            self.inodes.remove(&node);
        }
    }

    fn attributes(&self, node: u64) -> io::Result<Vec<u8>> {
        Ok([longs(&[CACHE_TIME.as_secs(), 0]), encode_attributes(&self.file(node)?.metadata()?)].concat())
    }

    fn set_attributes(&mut self, request: &Request) -> io::Result<Vec<u8>> {
        const SIZE: u32 = 1 << 3;
        const MTIME: u32 = 1 << 5;
        const MTIME_NOW: u32 = 1 << 8;
        let (node, valid, size) = (request.node(), request.u32(0), request.u64(16));
        if valid & SIZE != 0 {
            self.file(node)?.set_len(size)?;
            self.synced_lengths.entry(node).and_modify(|synced| *synced = size.min(*synced));
        }
        if valid & MTIME_NOW != 0 {
            self.file(node)?.set_modified(SystemTime::now())?;
        } else if valid & MTIME != 0 {
            self.file(node)?.set_modified(UNIX_EPOCH + Duration::new(request.u64(40), request.u32(60)))?;
        }
        self.attributes(node)
    }

    fn create(&mut self, request: &Request) -> io::Result<Vec<u8>> {
        if self.is_full {
            return Err(Errno::NOSPC.into());
        }
        let path = self.path(request.node(), request.name(if request.opcode() == CREATE { 16 } else { 8 }))?;
        match request.opcode() {
            MKDIR => fs::create_dir(&path)?,
            LINK => {
                use rustix::fs::{AtFlags, CWD, linkat};
                linkat(self.file(request.u64(0))?, "", CWD, &path, AtFlags::EMPTY_PATH)?;
            }
            _ => {
                // A deleted file may have had the same inode number.
                self.synced_lengths.remove(&File::create_new(&path)?.metadata()?.ino());
                return Ok([self.entry(&path)?, longs(&[0, 0])].concat());
            }
        }
        self.entry(&path)
    }

    fn read(&self, request: &Request) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; request.u32(16) as usize];
        let count = self.file(request.node())?.read_at(&mut bytes, request.u64(8))?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// On a full disk a write still fills the file's last block.
    fn write(&mut self, request: &Request) -> io::Result<Vec<u8>> {
        let (file, position, mut bytes) = (self.file(request.node())?, request.u64(8), request.rest(40));
        let length = file.metadata()?.len();
        if self.is_full {
            let room = length.next_multiple_of(BLOCK_BYTES).saturating_sub(position) as usize;
            bytes = &bytes[..bytes.len().min(room)];
            if bytes.is_empty() {
                return Err(Errno::NOSPC.into());
            }
        }
        file.write_all_at(bytes, position)?;
        self.synced_lengths.entry(request.node()).or_insert(length);
        Ok(words(&[bytes.len() as u32, 0]))
    }

    fn statfs(&self) -> Vec<u8> {
        let blocks = (100 << 30) / BLOCK_BYTES;
        let free = if self.is_full { 0 } else { blocks / 10 * 9 };
        let sizes = words(&[BLOCK_BYTES as u32, 255, BLOCK_BYTES as u32, 0, 0, 0, 0, 0, 0, 0]);
        [longs(&[blocks, free, free, blocks, blocks]), sizes].concat()
    }

    fn open_dir(&mut self, node: u64) -> io::Result<Vec<u8>> {
        const DT_DIR: u32 = 4;
        const DT_REG: u32 = 8;
        let mut listing = Vec::new();
        for (next, entry) in (1..).zip(fs::read_dir(self.path(node, OsStr::new("."))?)?) {
            let entry = entry?;
            let (name, kind) = (entry.file_name(), if entry.file_type()?.is_dir() { DT_DIR } else { DT_REG });
            let mut bytes = [longs(&[entry.ino(), next]), words(&[name.len() as u32, kind])].concat();
            bytes.extend(name.as_bytes());
            bytes.resize(bytes.len().next_multiple_of(8), 0);
            listing.push(bytes);
        }
        self.next_handle += 1;
        self.listings.insert(self.next_handle, listing);
        Ok(longs(&[self.next_handle, 0]))
    }

    fn read_dir(&self, request: &Request) -> Vec<u8> {
        let mut bytes = Vec::new();
        for entry in self.listings.get(&request.u64(0)).into_iter().flatten().skip(request.u64(8) as usize) {
            if bytes.len() + entry.len() > request.u32(16) as usize {
                break;
            }
            bytes.extend(entry);
        }
        bytes
    }
}

fn init() -> Vec<u8> {
    const ASYNC_READ: u32 = 1;
    const BIG_WRITES: u32 = 1 << 5;
    const PARALLEL_DIROPS: u32 = 1 << 18;
    let mut bytes = words(&[7, 31, WRITE_BYTES_MAX, ASYNC_READ | BIG_WRITES | PARALLEL_DIROPS, 0, WRITE_BYTES_MAX, 1]);
    bytes.resize(64, 0);
    bytes
}

fn encode_attributes(of: &Metadata) -> Vec<u8> {
    let mut bytes = longs(&[of.ino(), of.size(), of.blocks(), of.atime() as u64, of.mtime() as u64, of.ctime() as u64]);
    bytes.extend(words(&[of.atime_nsec() as u32, of.mtime_nsec() as u32, of.ctime_nsec() as u32]));
    bytes.extend(words(&[of.mode(), of.nlink() as u32, of.uid(), of.gid(), 0, BLOCK_BYTES as u32, 0]));
    bytes
}

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}

fn longs(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}
