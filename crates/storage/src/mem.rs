//! An in-memory disk for tests. Written data survives the process, but only synced data is sure to
//! survive a power loss: files track their synced contents, and directories their synced entries.
//! The disk fails, fills up or loses power only when a test asks for it.

mod contents;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::disk::{DirEntry, Disk, DiskFile, FileRef, OpenMode};
use crate::disposal::Permit;
use crate::paths::{is_child, is_within};
use contents::Contents;

type File = Arc<Mutex<Contents>>;

/// The directory that stands for shared memory. A power loss empties it.
const MEMORY: &str = "/memory";

/// The prefix of the entries for fsyncs in the result of [`MemDisk::serve`].
pub const FSYNC: &str = "fsync of";

/// The kind of operation that a planted fault fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Opening a file or listing a directory, as wrong permissions do.
    Open,
    Read,
    /// Writing, or creating, renaming or removing a file.
    Write,
    Sync,
}

#[derive(Default)]
struct Tree {
    files: BTreeMap<PathBuf, File>,
    synced_names: BTreeMap<PathBuf, File>,
    /// Renames between two directories that are not durable yet. A journal keeps both halves or neither.
    moves: Vec<(PathBuf, PathBuf, File)>,
    /// Files and directories that stand for symbolic links, and whether each target can be reached.
    links: BTreeMap<PathBuf, bool>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    /// Each fault fails one kind of operation below a path with this error.
    faults: Vec<(PathBuf, Op, io::ErrorKind)>,
    /// After this many more writes and syncs, all of them fail with this error.
    writes_left: Option<(u64, io::ErrorKind)>,
    /// Only the first of those fails.
    fails_once: bool,
    /// The files below this path may hold this many bytes in total.
    capacity: Option<(PathBuf, u64)>,
    /// At least this much of the capacity is free, so most writes need not count the files.
    free_at_least: usize,
    /// The sizes of [`Disk::allocate`]. They count while their files exist.
    allocations: BTreeMap<PathBuf, u64>,
    /// The machine's wall clock.
    now_ms: i64,
    /// The blocking operations during [`MemDisk::serve`].
    blocking: Option<Vec<String>>,
}

impl Tree {
    /// The files directly in a directory. The map is sorted by path, so a directory's contents are
    /// adjacent.
    fn files_in<'a>(
        files: &'a BTreeMap<PathBuf, File>,
        dir: &'a Path,
    ) -> impl Iterator<Item = (&'a PathBuf, &'a File)> {
        let below = files.range::<Path, _>((Bound::Excluded(dir), Bound::Unbounded));
        below.take_while(move |(path, _)| is_within(path, dir)).filter(move |(path, _)| is_child(path, dir))
    }

    fn is_unreachable(&self, path: &Path) -> bool {
        self.links.iter().any(|(link, is_reachable)| !is_reachable && path.starts_with(link))
    }

    /// A fault or link that was planted on a file disappears with the file.
    fn forget_name(&mut self, path: &Path) {
        self.links.remove(path);
        self.faults.retain(|(of, op, _)| *op != Op::Open || of != path);
    }

    fn sync_names(&mut self, dir: &Path) {
        let concerns = |(from, to, _): &mut (PathBuf, PathBuf, File)| [from.parent(), to.parent()].contains(&Some(dir));
        for (from, to, file) in self.moves.extract_if(.., concerns) {
            self.synced_names.remove(&from);
            self.synced_names.insert(to, file);
        }
        // Few names change between two syncs, and both lists are sorted.
        let (mut gone, mut new) = (Vec::new(), Vec::new());
        let mut synced = Tree::files_in(&self.synced_names, dir).peekable();
        for (path, file) in Tree::files_in(&self.files, dir) {
            while let Some((old, _)) = synced.next_if(|(old, _)| old.as_os_str() != path.as_os_str() && *old < path) {
                gone.push(old.clone());
            }
            if !synced.next_if(|(old, _)| *old == path).is_some_and(|(_, old)| Arc::ptr_eq(old, file)) {
                new.push((path.clone(), Arc::clone(file)));
            }
        }
        gone.extend(synced.map(|(path, _)| path.clone()));
        gone.iter().for_each(|path| _ = self.synced_names.remove(path));
        self.synced_names.extend(new);
    }

    fn record_blocking(&mut self, what: &str, path: &Path) {
        if let Some(blocking) = &mut self.blocking {
            blocking.push(format!("{what} {}", path.display()));
        }
    }
}

#[derive(Clone, Default)]
pub struct MemDisk {
    tree: Arc<Mutex<Tree>>,
}

struct MemFile {
    disk: MemDisk,
    path: PathBuf,
    contents: File,
}

struct MemLock {
    tree: Arc<Mutex<Tree>>,
    path: PathBuf,
}

impl Drop for MemLock {
    fn drop(&mut self) {
        self.tree.lock().expect("not poisoned").locks.remove(&self.path);
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

impl MemDisk {
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.tree.lock().expect("not poisoned")
    }

    /// A disk of another machine with the same files, but without locks and faults.
    pub fn copy(&self) -> MemDisk {
        let tree = self.tree();
        let copied = |(path, contents): (&PathBuf, &File)| {
            (path.clone(), Arc::new(Mutex::new(contents.lock().expect("not poisoned").clone())))
        };
        let files = tree.files.iter().filter(|(path, _)| !path.starts_with(MEMORY)).map(copied);
        let files: BTreeMap<PathBuf, File> = files.collect();
        let synced_names = files.clone();
        let tree = Tree { files, synced_names, dirs: tree.dirs.clone(), ..Tree::default() };
        MemDisk { tree: Arc::new(Mutex::new(tree)) }
    }

    /// A clone of the machine with its shared memory and unsynced changes, but without locks and
    /// faults.
    pub fn fork(&self) -> MemDisk {
        let tree = self.tree();
        let mut copies = BTreeMap::new();
        let mut copy = |file: &File| -> File {
            let new = || Arc::new(Mutex::new(file.lock().expect("not poisoned").clone()));
            copies.entry(Arc::as_ptr(file)).or_insert_with(new).clone()
        };
        let tree = Tree {
            files: tree.files.iter().map(|(path, file)| (path.clone(), copy(file))).collect(),
            synced_names: tree.synced_names.iter().map(|(path, file)| (path.clone(), copy(file))).collect(),
            moves: tree.moves.iter().map(|(from, to, file)| (from.clone(), to.clone(), copy(file))).collect(),
            dirs: tree.dirs.clone(),
            now_ms: tree.now_ms,
            ..Tree::default()
        };
        MemDisk { tree: Arc::new(Mutex::new(tree)) }
    }

    /// Creates a file and its directory, and syncs both.
    pub fn put(&self, path: impl Into<PathBuf>, data: &[u8]) {
        let path = path.into();
        let mut contents = Contents::default();
        contents.write(data, 0);
        contents.sync();
        let file = Arc::new(Mutex::new(contents));
        let mut tree = self.tree();
        tree.dirs.extend(path.ancestors().skip(1).map(Path::to_owned));
        if !path.starts_with(MEMORY) {
            tree.synced_names.insert(path.clone(), file.clone());
        }
        tree.files.insert(path, file);
        tree.free_at_least = 0;
    }

    /// Flips bits of one byte of a file, in the page cache and on the disk. Open handles see the change.
    pub fn flip_bits(&self, path: &Path, at: usize, mask: u8) {
        self.tree().files[path].lock().expect("not poisoned").flip_bits(at, mask);
    }

    /// Makes the block around a position unreadable until one write replaces all of it.
    pub fn break_sector(&self, path: &Path, at: u64) {
        self.tree().files[path].lock().expect("not poisoned").bad_blocks.push(at - at % crate::scan::BLOCK_BYTES);
    }

    /// Flips bits in the page cache alone. Together with [`MemDisk::flip_bits`], it leaves intact pages over a damaged disk.
    pub fn flip_cached_bits(&self, path: &Path, at: usize, mask: u8) {
        self.tree().files[path].lock().expect("not poisoned").cached_flips.push((at, mask));
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        *self.tree() = Tree::default();
    }

    /// Runs `work` as a node's request thread, and also returns the blocking operations that it
    /// performed.
    pub fn serve<T>(&self, work: impl FnOnce() -> T) -> (T, Vec<String>) {
        self.tree().blocking = Some(Vec::new());
        let done = work();
        (done, self.tree().blocking.take().unwrap_or_default())
    }

    /// Simulates a power loss, which drops a random part of the unsynced changes.
    pub fn lose_power(&self, rng: &mut fastrand::Rng) {
        let mut tree = self.tree();
        tree.locks.clear();
        let dirs: Vec<PathBuf> = tree.dirs.iter().filter(|dir| !dir.starts_with(MEMORY)).cloned().collect();
        for dir in dirs {
            // A directory's changes reach the disk together or not at all.
            if rng.bool() {
                tree.sync_names(&dir);
            }
        }
        tree.moves.clear();
        tree.free_at_least = 0;
        tree.files = tree.synced_names.clone();
        for file in tree.files.values() {
            file.lock().expect("not poisoned").lose_power(rng);
        }
    }

    /// The next read of each file has to wait for the disk.
    pub fn drop_page_cache(&self) {
        self.tree().files.values().for_each(|file| file.lock().expect("not poisoned").is_cold = true);
    }

    /// The contents of the files in `dir` whose names have this ending, sorted by name.
    pub fn files_with(&self, dir: &Path, ending: &str) -> Vec<Vec<u8>> {
        let tree = self.tree();
        let has_ending = |path: &Path| path.as_os_str().to_string_lossy().ends_with(ending);
        let files = Tree::files_in(&tree.files, dir).filter(|(path, _)| has_ending(path));
        files.map(|(_, file)| file.lock().expect("not poisoned").data.clone()).collect()
    }

    /// Sets the machine's clock, which does not advance by itself.
    pub fn set_time(&self, now_ms: i64) {
        self.tree().now_ms = now_ms;
    }

    /// The paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.tree().files.keys().cloned().collect()
    }

    /// From now on `op` fails on every path that begins with `path`.
    pub fn plant(&self, path: impl Into<PathBuf>, op: Op, error: io::ErrorKind) {
        self.tree().faults.push((path.into(), op, error));
    }

    /// From now on the file or directory behaves like a symbolic link to another volume, which may not be mounted.
    pub fn make_link(&self, path: impl Into<PathBuf>, is_mounted: bool) {
        self.tree().links.insert(path.into(), is_mounted);
    }

    /// Lets this many more writes and syncs succeed, and fails all later ones.
    pub fn fail_after(&self, writes: u64, error: io::ErrorKind) {
        let mut tree = self.tree();
        (tree.writes_left, tree.fails_once) = (Some((writes, error)), false);
    }

    /// Lets this many more writes and syncs succeed, and fails only the next one.
    pub fn fail_once_after(&self, writes: u64, error: io::ErrorKind) {
        let mut tree = self.tree();
        (tree.writes_left, tree.fails_once) = (Some((writes, error)), true);
    }

    /// Returns the remainder of the count given to [`MemDisk::fail_after`].
    pub fn operations_left(&self) -> u64 {
        self.tree().writes_left.map_or(u64::MAX, |(left, _)| left)
    }

    pub fn heal(&self) {
        let mut tree = self.tree();
        tree.writes_left = None;
        tree.faults.clear();
        tree.links.values_mut().for_each(|is_reachable| *is_reachable = true);
        tree.capacity = None;
    }

    /// Lets the files below `path` grow by only this many bytes in total.
    pub fn limit_free_space(&self, path: impl Into<PathBuf>, bytes: u64) {
        let path = path.into();
        let allocated = std::mem::take(&mut self.tree().allocations);
        allocated.keys().for_each(|file| _ = self.tree().files.remove(file));
        let used = self.used(&path);
        let mut tree = self.tree();
        (tree.capacity, tree.free_at_least) = (Some((path, used + bytes)), 0);
    }

    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check(from, Op::Write)?;
        let mut tree = self.tree();
        tree.record_blocking("renaming of", from);
        if let Some(contents) = tree.files.remove(from) {
            if from.parent() != to.parent() {
                tree.moves.push((from.to_owned(), to.to_owned(), contents.clone()));
            }
            tree.forget_name(from);
            tree.forget_name(to);
            tree.files.insert(to.to_owned(), contents);
            return Ok(());
        }
        if !tree.dirs.contains(from) {
            return Err(not_found(from));
        }
        // A directory is renamed with all its contents, and that is durable at once.
        let moved = |path: PathBuf| match path.strip_prefix(from) {
            Ok(rest) if rest.as_os_str().is_empty() => to.to_owned(),
            Ok(rest) => to.join(rest),
            Err(_) => path,
        };
        let renamed = |names: &mut BTreeMap<PathBuf, File>| {
            *names = std::mem::take(names).into_iter().map(|(path, file)| (moved(path), file)).collect();
        };
        tree.dirs = std::mem::take(&mut tree.dirs).into_iter().map(moved).collect();
        tree.forget_name(from);
        renamed(&mut tree.files);
        renamed(&mut tree.synced_names);
        Ok(())
    }

    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.check(path, Op::Write)?;
        self.tree().forget_name(path);
        self.tree().files.remove(path).map(|_| ()).ok_or_else(|| not_found(path))
    }

    pub fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.check(path, Op::Write)?;
        let mut tree = self.tree();
        if !tree.dirs.contains(path) {
            return Err(not_found(path));
        }
        tree.files.retain(|file, _| !file.starts_with(path));
        tree.synced_names.retain(|file, _| !file.starts_with(path));
        tree.dirs.retain(|dir| !dir.starts_with(path));
        Ok(())
    }

    fn used(&self, below: &Path) -> u64 {
        let tree = self.tree();
        let files = tree.files.iter().filter(|(path, _)| is_within(path, below));
        let allocated = tree.allocations.iter().filter(|(path, _)| tree.files.contains_key(*path));
        files
            .map(|(_, c)| c.lock().expect("not poisoned").data.len() as u64)
            .chain(allocated.map(|(_, len)| *len))
            .sum()
    }

    fn check(&self, path: &Path, op: Op) -> io::Result<()> {
        let mut tree = self.tree();
        if matches!(op, Op::Write | Op::Open) && !is_within(path, Path::new(MEMORY)) {
            tree.record_blocking("access to", path);
        }
        if let (Op::Write | Op::Sync, Some((left, error))) = (op, tree.writes_left) {
            tree.writes_left = (left > 0 || !tree.fails_once).then_some((left.saturating_sub(1), error));
            if left == 0 {
                return Err(io::Error::new(error, format!("planted: {}", path.display())));
            }
        }
        if op == Op::Open && tree.is_unreachable(path) {
            return Err(not_found(path));
        }
        match tree.faults.iter().find(|(prefix, of, _)| *of == op && path.starts_with(prefix)) {
            Some((_, _, error)) => Err(io::Error::new(*error, format!("planted: {}", path.display()))),
            None => Ok(()),
        }
    }

    /// How many of `more` bytes still fit.
    fn bytes_that_fit(&self, path: &Path, more: usize) -> usize {
        let capacity = self.tree().capacity.clone();
        let Some((below, capacity)) = capacity.filter(|(below, _)| path.starts_with(below)) else { return more };
        let mut free = self.tree().free_at_least;
        if free < more {
            free = usize::try_from(capacity.saturating_sub(self.used(&below))).unwrap_or(usize::MAX);
        }
        self.tree().free_at_least = free.saturating_sub(more);
        more.min(free)
    }
}

impl Disk for MemDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef> {
        self.check(path, if mode == OpenMode::Read { Op::Read } else { Op::Write })?;
        self.check(path, Op::Open)?;
        let mut tree = self.tree();
        let existing = tree.files.get(path).cloned();
        let contents = match (existing, mode) {
            (Some(contents), OpenMode::Truncate(_)) => {
                let mut emptied = contents.lock().expect("not poisoned");
                emptied.set_len(0);
                emptied.modified_ms = tree.now_ms;
                drop(emptied);
                contents
            }
            (Some(contents), _) => contents,
            (None, OpenMode::Create | OpenMode::Truncate(_)) => {
                if path.parent().is_some_and(|dir| !tree.dirs.contains(dir)) {
                    return Err(not_found(path));
                }
                let mut contents = Contents::default();
                contents.modified_ms = tree.now_ms;
                let contents = Arc::new(Mutex::new(contents));
                tree.files.insert(path.to_owned(), contents.clone());
                contents
            }
            (None, _) => return Err(not_found(path)),
        };
        Ok(Arc::new(MemFile { disk: self.clone(), path: path.to_owned(), contents }))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.check(path, Op::Read)?;
        self.check(path, Op::Open)?;
        let mut tree = self.tree();
        tree.record_blocking("listing of", path);
        if !tree.dirs.contains(path) {
            return Err(not_found(path));
        }
        let mut out = Vec::new();
        for (file, contents) in Tree::files_in(&tree.files, path) {
            let contents = contents.lock().expect("not poisoned");
            out.push(DirEntry {
                name: file.file_name().unwrap_or_default().to_string_lossy().into(),
                is_dir: false,
                is_unreachable: tree.is_unreachable(file),
                len: contents.len,
                allocated_bytes: 0,
                modified_ms: contents.modified_ms,
            });
        }
        let later = tree.dirs.range::<Path, _>((Bound::Excluded(path), Bound::Unbounded));
        for dir in later.take_while(|dir| is_within(dir, path)) {
            if is_child(dir, path) {
                out.push(DirEntry {
                    name: dir.file_name().unwrap_or_default().to_string_lossy().into(),
                    is_dir: !tree.is_unreachable(dir),
                    is_unreachable: tree.is_unreachable(dir),
                    len: 0,
                    allocated_bytes: 0,
                    modified_ms: 0,
                });
            }
        }
        out.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(out)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.check(path, Op::Write)?;
        let mut tree = self.tree();
        for dir in path.ancestors() {
            tree.dirs.insert(dir.to_owned());
        }
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        let tree = self.tree();
        (tree.files.contains_key(path) || tree.dirs.contains(path)) && !tree.is_unreachable(path)
    }

    fn is_link(&self, path: &Path) -> bool {
        self.tree().links.contains_key(path)
    }

    fn rename(&self, from: &Path, to: &Path, _: Permit) -> io::Result<()> {
        MemDisk::rename(self, from, to)
    }

    fn remove_file(&self, path: &Path, _: Permit) -> io::Result<()> {
        MemDisk::remove_file(self, path)
    }

    fn remove_dir_all(&self, path: &Path, _: Permit) -> io::Result<()> {
        MemDisk::remove_dir_all(self, path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.check(path, Op::Sync)?;
        let mut tree = self.tree();
        tree.record_blocking(FSYNC, path);
        tree.sync_names(path);
        Ok(())
    }

    fn set_read_only(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn set_modified(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.check(path, Op::Write)?;
        let contents = self.tree().files.get(path).cloned().ok_or_else(|| not_found(path))?;
        contents.lock().expect("not poisoned").modified_ms = modified_ms;
        Ok(())
    }

    fn witness_path(&self, dir: &Path) -> Option<PathBuf> {
        self.tree().dirs.insert(MEMORY.into());
        Some(Path::new(MEMORY).join(dir.to_string_lossy().replace('/', "-")))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.check(path, Op::Write)?;
        if !self.tree().locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemLock { tree: self.tree.clone(), path: path.to_owned() }))
    }

    fn allocate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        // A disk without a limit does not count its bytes.
        if self.tree().capacity.as_ref().is_some_and(|(below, _)| path.starts_with(below)) {
            self.open(path, OpenMode::Create)?;
            let mut tree = self.tree();
            tree.allocations.insert(path.to_owned(), bytes);
            tree.free_at_least = 0;
        }
        Ok(())
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.check(path, Op::Read)?;
        let capacity = self.tree().capacity.clone();
        let Some((below, capacity)) = capacity.filter(|(below, _)| path.starts_with(below)) else {
            return Ok((1 << 40, 1 << 40));
        };
        Ok((capacity.saturating_sub(self.used(&below)), capacity))
    }
}

impl MemFile {
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().expect("not poisoned")
    }
}

impl DiskFile for MemFile {
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.disk.check(&self.path, Op::Read)?;
        if std::mem::take(&mut self.contents().is_cold) {
            self.disk.tree().record_blocking("read of", &self.path);
        }
        self.contents().check_blocks(at, buf.len())?;
        Ok(self.contents().read_cached(buf, at))
    }

    fn read_direct_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.disk.check(&self.path, Op::Read)?;
        self.disk.tree().record_blocking("direct read of", Path::new("a file"));
        self.contents().check_blocks(at, buf.len())?;
        Ok(self.contents().read(buf, at))
    }

    fn write_at(&self, bufs: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
        self.disk.check(&self.path, Op::Write)?;
        let mut at = usize::try_from(at).map_err(|_| io::ErrorKind::InvalidInput)?;
        for buf in bufs.iter() {
            let grows = (at + buf.len()).saturating_sub(self.contents().data.len());
            let missing = grows - self.disk.bytes_that_fit(&self.path, grows);
            // Like a real disk, a full one writes what fits and then fails.
            let fits = &buf[..buf.len().saturating_sub(missing)];
            let now_ms = self.disk.tree().now_ms;
            let mut contents = self.contents();
            contents.modified_ms = now_ms;
            contents.write(fits, at);
            if missing > 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            at += fits.len();
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.check(&self.path, Op::Read)?;
        Ok(self.contents().len)
    }

    fn set_len(&self, len: u64, _: Permit) -> io::Result<()> {
        self.disk.check(&self.path, Op::Write)?;
        let now_ms = self.disk.tree().now_ms;
        let mut contents = self.contents();
        contents.modified_ms = now_ms;
        contents.set_len(len);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.check(&self.path, Op::Sync)?;
        self.disk.tree().record_blocking(FSYNC, Path::new("a file"));
        self.contents().sync();
        Ok(())
    }

    fn drop_cache(&self) {
        self.contents().cached_flips.clear();
    }

    fn is_in_memory(&self, _at: u64, _len: u64) -> bool {
        !self.contents().is_cold
    }

    fn raw_fd(&self) -> Option<i32> {
        None
    }
}
