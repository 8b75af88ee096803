//! Directory changes that no caller waits for. [`Backlog`] is a [`Disk`] that queues them for a
//! worker.
//!
//! A rename, a listing and above all the fsync of a directory can take arbitrarily long. Code that
//! retires a log or deletes segments therefore uses the `*_later` methods of [`Disk`]. The changes
//! run in the order in which they were queued. A caller that uses a path with a pending change
//! first runs the queue up to that change.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use crate::FlushWork;
use crate::checkpoint::is_full;
use crate::disk::{DirEntry, Disk, DiskRef, FileRef, NameFilter, OpenMode};
use crate::disposal::Permit;
use crate::log::StorageError;

/// The limit of changes for one run of a worker, because other work waits for that worker.
const CHANGES_PER_RUN: usize = 256;

enum Change {
    Rename { from: PathBuf, to: PathBuf, permit: Permit },
    Replace { path: PathBuf, bytes: Vec<u8> },
    RemoveFile(PathBuf, Permit),
    RemoveDir(PathBuf, Permit),
    RemoveFiles { dir: PathBuf, which: NameFilter, permit: Permit },
    SyncFile(PathBuf),
    SyncDir(PathBuf),
}

impl Change {
    /// Whether the change affects what a path refers to.
    fn affects(&self, path: &Path) -> bool {
        let is_related = |changed: &Path| path.starts_with(changed) || changed.starts_with(path);
        match self {
            Change::Rename { from, to, .. } => is_related(from) || is_related(to),
            Change::RemoveFile(changed, _) | Change::RemoveDir(changed, _) | Change::Replace { path: changed, .. } => {
                is_related(changed)
            }
            Change::RemoveFiles { dir, which, .. } => {
                path == dir || path.strip_prefix(dir).is_ok_and(|rest| which(&rest.to_string_lossy()))
            }
            Change::SyncFile(_) | Change::SyncDir(_) => false,
        }
    }

    /// Whether a sync of `dir` must cover the change.
    fn is_within(&self, dir: &Path) -> bool {
        match self {
            Change::Rename { from, to, .. } => from.parent() == Some(dir) || to.parent() == Some(dir),
            Change::RemoveFile(path, _) | Change::RemoveDir(path, _) | Change::Replace { path, .. } => {
                path.parent() == Some(dir)
            }
            Change::RemoveFiles { dir: changed, .. } => changed == dir,
            Change::SyncFile(_) | Change::SyncDir(_) => false,
        }
    }

    fn path(&self) -> &Path {
        match self {
            Change::Rename { from: path, .. }
            | Change::Replace { path, .. }
            | Change::RemoveFile(path, _)
            | Change::RemoveDir(path, _)
            | Change::RemoveFiles { dir: path, .. }
            | Change::SyncFile(path)
            | Change::SyncDir(path) => path,
        }
    }

    fn execute(&self, disk: &dyn Disk) -> io::Result<()> {
        match self {
            // The log already uses the new name, so even a full disk is a failure here.
            Change::Rename { from, to, permit } => {
                disk.rename_later(from, to, *permit).map_err(|error| match is_full(&error) {
                    true => io::Error::new(io::ErrorKind::InvalidData, format!("the rename failed: {error}")),
                    false => error,
                })
            }
            Change::Replace { path, bytes } => disk.replace_later(path, bytes.clone()),
            Change::RemoveFile(path, permit) => disk.remove_file_later(path, *permit),
            Change::RemoveDir(path, permit) => disk.remove_dir_later(path, *permit),
            Change::RemoveFiles { dir, which, permit } => {
                for entry in disk.read_dir(dir)?.iter().filter(|entry| which(&entry.name)) {
                    disk.remove_file_later(&dir.join(&entry.name), *permit)?;
                }
                Ok(())
            }
            Change::SyncFile(path) => disk.sync_file_later(path),
            Change::SyncDir(path) => disk.sync_dir(path),
        }
    }

    /// Whether this change must be dropped after `failed`. The original segments of a compaction
    /// must stay if their replacement could not be renamed.
    fn depends_on(&self, failed: &Change) -> bool {
        matches!(failed, Change::Rename { .. })
            && matches!(self, Change::Rename { .. } | Change::RemoveFile(..))
            && self.path().parent() == failed.path().parent()
    }
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Change>,
    /// The change that is being executed. It is no longer in `waiting`.
    running: Option<Arc<Change>>,
    /// The first unreported failure. It happened in a caller that was running the queue for an
    /// unrelated path.
    failure: Option<io::Error>,
}

impl State {
    fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || self.running.is_some() || self.failure.is_some()
    }
}

/// Invariant: `has_changes` is false only while there is neither a waiting nor a running change, nor a failure.
pub struct Backlog {
    disk: DiskRef,
    state: Mutex<State>,
    done: Condvar,
    has_changes: AtomicBool,
}

impl Backlog {
    pub fn new(disk: DiskRef) -> Arc<Backlog> {
        Arc::new(Backlog {
            disk,
            state: Mutex::new(State::default()),
            done: Condvar::new(),
            has_changes: AtomicBool::new(false),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Returns work that runs the next changes, or `None` if there are none.
    pub fn work(self: &Arc<Self>) -> Option<FlushWork> {
        let has_any = self.has_changes.load(Ordering::Acquire) && {
            let state = self.state();
            !state.waiting.is_empty() || state.failure.is_some()
        };
        has_any.then(|| FlushWork::of_backlog(self.disk.clone(), self.clone()))
    }

    /// Attempts every remaining change. Otherwise the next start would find files under their old
    /// names.
    pub fn finish(&self) -> io::Result<()> {
        let mut result = Ok(());
        while self.has_changes.load(Ordering::Acquire) {
            result = result.and(self.run());
        }
        result
    }

    pub(crate) fn run(&self) -> io::Result<()> {
        for _ in 0..CHANGES_PER_RUN {
            match self.run_next(self.state()) {
                None => break,
                Some((_, done)) => self.note_failure(done),
            }
        }
        let mut state = self.state();
        let failure = state.failure.take();
        self.has_changes.store(state.is_busy(), Ordering::Release);
        failure.map_or(Ok(()), Err)
    }

    /// Stores a failure for the next run to report.
    fn note_failure(&self, done: io::Result<()>) {
        let Err(error) = done else { return };
        let mut state = self.state();
        state.failure.get_or_insert(error);
        self.has_changes.store(true, Ordering::Release);
    }

    /// Waits for the running change if there is one, and otherwise executes the next.
    fn run_next(&self, mut state: MutexGuard<'_, State>) -> Option<(Arc<Change>, io::Result<()>)> {
        if let Some(running) = state.running.clone() {
            drop(self.done.wait(state).expect("not poisoned"));
            return Some((running, Ok(())));
        }
        let change = Arc::new(next_change(&mut state.waiting)?);
        state.running = Some(change.clone());
        drop(state);
        let result = change.execute(&*self.disk);
        let mut state = self.state();
        state.running = None;
        if result.is_err() {
            state.waiting.retain(|later| !later.depends_on(&change));
        }
        self.has_changes.store(state.is_busy(), Ordering::Release);
        drop(state);
        self.done.notify_all();
        let result = result.map_err(|error| StorageError { path: change.path().to_owned(), error }.into());
        Some((change, result))
    }

    fn put(&self, change: Change) {
        let mut state = self.state();
        state.waiting.push_back(change);
        self.has_changes.store(true, Ordering::Release);
    }

    /// Uses an existing file under its current name, so that the reader of a newly compacted
    /// segment does not wait for its renames.
    fn with_current_name<T>(&self, path: &Path, operation: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        if self.has_changes.load(Ordering::Acquire) {
            let state = self.state();
            if let Some(name) = current_name(&state, path)
                && let Ok(used) = operation(&name)
            {
                return Ok(used);
            }
        }
        self.settle(path)?;
        operation(path)
    }

    /// Runs the queue until no pending change affects a path.
    fn settle(&self, path: &Path) -> io::Result<()> {
        self.settle_all(&|change| change.affects(path))
    }

    fn settle_all(&self, is_due: &dyn Fn(&Change) -> bool) -> io::Result<()> {
        while self.has_changes.load(Ordering::Acquire) {
            let state = self.state();
            let mut all = state.waiting.iter().chain(state.running.as_deref());
            if !all.any(is_due) {
                break;
            }
            match self.run_next(state) {
                Some((change, done)) if is_due(&change) => done?,
                // The failed change may be on another disk, so it must not fail this caller.
                Some((_, done)) => self.note_failure(done),
                None => {}
            }
        }
        Ok(())
    }
}

/// Pops the next change. A directory sync is skipped if only renames in that directory separate it
/// from another one.
fn next_change(waiting: &mut VecDeque<Change>) -> Option<Change> {
    loop {
        let change = waiting.pop_front()?;
        let Change::SyncDir(dir) = &change else { return Some(change) };
        let is_of_dir = |next: &&Change| matches!(next, Change::Rename { from, .. } if from.parent() == Some(dir));
        let next = waiting.iter().find(|next| !is_of_dir(next));
        if !matches!(next, Some(Change::SyncDir(again)) if again == dir) {
            return Some(change);
        }
    }
}

/// The current name of the file that will be at `path` after all changes, or `None` if anything but
/// renames affects it.
fn current_name(state: &State, path: &Path) -> Option<PathBuf> {
    let mut name = path.to_owned();
    for change in state.waiting.iter().rev() {
        match change {
            Change::Rename { from, to, .. } if name.starts_with(to) => {
                let inner = name.strip_prefix(to).ok()?;
                name = if inner.as_os_str().is_empty() { from.clone() } else { from.join(inner) };
            }
            change if change.affects(&name) => return None,
            _ => {}
        }
    }
    state.running.as_ref().is_none_or(|change| !change.affects(&name)).then_some(name)
}

impl Disk for Backlog {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef> {
        match mode {
            OpenMode::Read | OpenMode::ReadWrite => self.with_current_name(path, |name| self.disk.open(name, mode)),
            OpenMode::Create | OpenMode::Truncate(_) => {
                self.settle(path)?;
                self.disk.open(path, mode)
            }
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.settle(path)?;
        self.disk.read_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.settle(path)?;
        self.disk.create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        // A failed change has left the path as it was.
        let _ = self.settle(path);
        self.disk.exists(path)
    }

    fn is_link(&self, path: &Path) -> bool {
        self.disk.is_link(path)
    }

    fn rename(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        self.settle(from)?;
        self.settle(to)?;
        self.disk.rename(from, to, permit)
    }

    fn remove_file(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.settle(path)?;
        self.disk.remove_file(path, permit)
    }

    fn remove_dir_all(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.settle(path)?;
        self.disk.remove_dir_all(path, permit)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The directory itself may still have a pending rename.
        let names = |change: &Change| matches!(change, Change::Rename { to, .. } if path.starts_with(to));
        self.settle_all(&|change| change.is_within(path) || names(change))?;
        self.disk.sync_dir(path)
    }

    fn set_read_only(&self, path: &Path) -> io::Result<()> {
        self.settle(path)?;
        self.disk.set_read_only(path)
    }

    fn set_modified(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.with_current_name(path, |name| self.disk.set_modified(name, modified_ms))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.disk.lock(path)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.disk.space(path)
    }

    fn witness_path(&self, dir: &Path) -> Option<PathBuf> {
        self.disk.witness_path(dir)
    }

    fn location(&self, dir: &Path) -> Option<String> {
        self.disk.location(dir)
    }

    fn is_gone(&self, memory: &Path, location: &str) -> bool {
        self.disk.is_gone(memory, location)
    }

    fn rename_later(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        self.put(Change::Rename { from: from.to_owned(), to: to.to_owned(), permit });
        Ok(())
    }

    fn replace_later(&self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        self.put(Change::Replace { path: path.to_owned(), bytes });
        Ok(())
    }

    fn remove_file_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.put(Change::RemoveFile(path.to_owned(), permit));
        Ok(())
    }

    fn remove_dir_later(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.put(Change::RemoveDir(path.to_owned(), permit));
        Ok(())
    }

    fn remove_files_later(&self, dir: &Path, which: NameFilter, permit: Permit) -> io::Result<()> {
        self.put(Change::RemoveFiles { dir: dir.to_owned(), which, permit });
        Ok(())
    }

    fn sync_file_later(&self, path: &Path) -> io::Result<()> {
        self.put(Change::SyncFile(path.to_owned()));
        Ok(())
    }

    fn sync_dir_later(&self, path: &Path) -> io::Result<()> {
        self.put(Change::SyncDir(path.to_owned()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disposal::TEST_PERMIT;
    use crate::mem::{MemDisk, Op};

    fn file(disk: &dyn Disk, path: &str, content: &[u8]) {
        disk.create_dir_all(Path::new(path).parent().expect("a directory")).expect("free space");
        disk.write_atomically(Path::new(path), content).expect("free space");
    }

    #[test]
    fn changes_wait_for_a_worker_and_keep_their_order() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/t-0/a", b"old");
        backlog.rename_later(Path::new("/d/t-0"), Path::new("/d/t-0-delete"), TEST_PERMIT).expect("queued");
        backlog.sync_dir_later(Path::new("/d")).expect("queued");
        backlog.remove_dir_later(Path::new("/d/t-0-delete"), TEST_PERMIT).expect("queued");
        assert_eq!(inner.paths(), [PathBuf::from("/d/t-0/a")]);
        backlog.work().expect("changes").run().expect("a healthy disk");
        assert!(inner.paths().is_empty() && backlog.work().is_none());
    }

    #[test]
    fn a_modification_time_can_be_set_before_a_pending_rename() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/a.swap", b"compacted");
        backlog.rename_later(Path::new("/d/a.swap"), Path::new("/d/a"), TEST_PERMIT).expect("queued");
        backlog.set_modified(Path::new("/d/a"), 1_234).expect("it exists");
        backlog.work().expect("changes").run().expect("a healthy disk");
        let found = inner.read_dir(Path::new("/d")).expect("it exists");
        assert_eq!(found.iter().map(|f| (f.name.as_str(), f.modified_ms)).collect::<Vec<_>>(), [("a", 1_234)]);
    }

    #[test]
    fn syncing_a_directory_runs_its_pending_rename() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/t-0.future/a", b"copied");
        backlog.rename_later(Path::new("/d/t-0.future"), Path::new("/d/t-0"), TEST_PERMIT).expect("queued");
        backlog.sync_dir(Path::new("/d/t-0")).expect("it exists");
        assert_eq!(inner.paths(), [PathBuf::from("/d/t-0/a")]);
    }

    #[test]
    fn reusing_a_name_runs_its_pending_changes_first() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/t-0/a", b"old");
        file(&*backlog, "/d/u-0/a", b"another");
        backlog.rename_later(Path::new("/d/t-0"), Path::new("/d/t-0-delete"), TEST_PERMIT).expect("queued");
        backlog.remove_dir_later(Path::new("/d/u-0"), TEST_PERMIT).expect("queued");
        file(&*backlog, "/d/t-0/a", b"new");
        assert_eq!(inner.read(Path::new("/d/t-0/a")).expect("it exists"), b"new");
        assert_eq!(inner.read(Path::new("/d/t-0-delete/a")).expect("it exists"), b"old");
        assert!(inner.exists(Path::new("/d/u-0/a")), "the unrelated change is still pending");
        backlog.finish().expect("a healthy disk");
        assert!(!inner.exists(Path::new("/d/u-0/a")));
    }

    #[test]
    fn opening_a_file_does_not_wait_for_its_renames() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/a", b"old");
        file(&*backlog, "/d/a.new", b"new");
        for (from, to) in [("/d/a.new", "/d/a.swap"), ("/d/a", "/d/a.old"), ("/d/a.swap", "/d/a"), ("/d", "/e")] {
            backlog.rename_later(Path::new(from), Path::new(to), TEST_PERMIT).expect("queued");
        }
        let read = |path: &str| backlog.read(Path::new(path)).map_err(|error| error.kind());
        assert_eq!((read("/e/a"), read("/e/a.old")), (Ok(b"new".to_vec()), Ok(b"old".to_vec())));
        assert_eq!(inner.paths(), [PathBuf::from("/d/a"), PathBuf::from("/d/a.new")], "nothing was renamed for that");
        assert_eq!(read("/d/a"), Err(io::ErrorKind::NotFound));
        assert_eq!((read("/e/a"), backlog.work().is_none()), (Ok(b"new".to_vec()), true));
    }

    #[test]
    fn a_failure_names_its_path_and_does_not_block_later_changes() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/a", b"");
        file(&*backlog, "/e/a", b"");
        inner.plant("/d", Op::Write, io::ErrorKind::Other);
        backlog.remove_file_later(Path::new("/d/a"), TEST_PERMIT).expect("queued");
        backlog.remove_file_later(Path::new("/e/a"), TEST_PERMIT).expect("queued");
        let error = backlog.work().expect("changes").run().expect_err("a disk that fails");
        assert_eq!(error.downcast::<StorageError>().expect("a path").path, Path::new("/d/a"));
        assert_eq!(inner.paths(), [PathBuf::from("/d/a")]);
    }

    #[test]
    fn a_failure_on_one_disk_does_not_fail_a_caller_on_another() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()));
        file(&*backlog, "/d/a", b"");
        file(&*backlog, "/e/a", b"");
        inner.plant("/d", Op::Write, io::ErrorKind::Other);
        backlog.remove_file_later(Path::new("/d/a"), TEST_PERMIT).expect("queued");
        backlog.rename_later(Path::new("/e/a"), Path::new("/e/b"), TEST_PERMIT).expect("queued");
        assert!(backlog.open(Path::new("/e/b"), OpenMode::Read).is_ok());
        let error = backlog.work().expect("a failure to report").run().expect_err("a disk that fails");
        assert_eq!(error.downcast::<StorageError>().expect("a path").path, Path::new("/d/a"));
        assert!(backlog.work().is_none());
        backlog.remove_file_later(Path::new("/d/a"), TEST_PERMIT).expect("queued");
        backlog.remove_file_later(Path::new("/e/b"), TEST_PERMIT).expect("queued");
        assert!(backlog.finish().is_err() && !inner.exists(Path::new("/e/b")), "the rest is done");
    }
}
