//! Directory changes that no caller waits for. [`Backlog`] is a [`Disk`] that queues them for a
//! worker.
//!
//! A rename, a listing and above all the fsync of a directory can take arbitrarily long. Code that
//! retires a log or deletes segments therefore uses the `*_later` methods of [`Disk`]. Each log
//! directory has its own queue, whose changes run in order, so a slow disk delays no other. A caller that uses a path with a pending change
//! first runs the queue up to that change.

mod lane;
mod swap;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::FlushWork;
use crate::disk::{
    Content, DirEntry, Disk, DiskFile, DiskRef, FileRef, NameFilter, OpenMode, Receipt, write_through_tmp,
};
use crate::disposal::Permit;
pub(crate) use lane::Lane;
use lane::{Change, Replacement};
pub(crate) use swap::CopiedLog;
pub use swap::{OriginalLog, Swap};

pub struct Backlog {
    disk: DiskRef,
    /// The longest root comes first. The last lane takes all other paths.
    lanes: Vec<Arc<Lane>>,
}

impl Backlog {
    /// `roots` are the log directories.
    pub fn new(disk: DiskRef, roots: &[PathBuf]) -> Arc<Backlog> {
        let mut roots: Vec<PathBuf> = roots.iter().cloned().chain([PathBuf::new()]).collect();
        roots.sort_by_key(|root| std::cmp::Reverse(root.as_os_str().len()));
        let lanes = roots.into_iter().map(|root| Arc::new(Lane::new(disk.clone(), root))).collect();
        Arc::new(Backlog { disk, lanes })
    }

    pub(crate) fn lane(&self, path: &Path) -> &Arc<Lane> {
        self.lanes.iter().find(|lane| path.starts_with(lane.root())).expect("every path begins with the empty one")
    }

    fn put(&self, change: Change) {
        self.lane(change.path()).put(change);
    }

    /// Call this before a closed log is opened again, because a failed rename locks its files.
    pub fn allow_recovery(&self, dir: &Path) {
        self.lane(dir).allow_recovery(dir);
    }

    /// Whether any change waits for a worker.
    pub fn has_work(&self) -> bool {
        self.lanes.iter().any(|lane| lane.has_work())
    }

    /// Whether [`Backlog::work`] would return any.
    #[inline]
    pub fn needs_worker(&self) -> bool {
        self.lanes.iter().any(|lane| lane.needs_worker())
    }

    /// Returns work that runs the next changes of a directory for which no such work is running.
    pub fn work(&self) -> Option<FlushWork> {
        let lane = self.lanes.iter().find(|lane| lane.has_work() && lane.claim())?;
        Some(FlushWork::of_backlog(self.disk.clone(), lane.clone()))
    }

    /// Attempts every remaining change. Otherwise the next start would find files under their old
    /// names.
    pub fn finish(&self) -> io::Result<()> {
        self.lanes.iter().map(|lane| lane.finish()).fold(Ok(()), Result::and)
    }
}

impl Disk for Backlog {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileRef> {
        match mode {
            OpenMode::Read | OpenMode::ReadWrite => {
                self.lane(path).with_current_name(path, |name| self.disk.open(name, mode))
            }
            OpenMode::Create | OpenMode::Truncate(_) => {
                self.lane(path).settle(path)?;
                self.disk.open(path, mode)
            }
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.lane(path).settle(path)?;
        self.disk.read_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.lane(path).settle(path)?;
        self.disk.create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        // A failed change has left the path as it was.
        let _ = self.lane(path).settle(path);
        self.disk.exists(path)
    }

    fn is_link(&self, path: &Path) -> bool {
        self.disk.is_link(path)
    }

    fn rename(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        self.lane(from).settle(from)?;
        self.lane(to).settle(to)?;
        self.disk.rename(from, to, permit)
    }

    fn remove_file(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.lane(path).settle(path)?;
        self.disk.remove_file(path, permit)
    }

    fn remove_dir_all(&self, path: &Path, permit: Permit) -> io::Result<()> {
        self.lane(path).settle(path)?;
        self.disk.remove_dir_all(path, permit)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The directory itself may still have a pending rename.
        let names = |change: &Change| change.rename().is_some_and(|(_, to)| path.starts_with(to));
        self.lane(path).settle_all(&|change| change.is_within(path) || names(change))?;
        self.disk.sync_dir(path)
    }

    fn stream_atomically(&self, path: &Path, fill: &dyn Fn(&dyn DiskFile) -> io::Result<()>) -> io::Result<()> {
        // A pending replacement uses the same temporary file.
        self.lane(path).settle(path)?;
        write_through_tmp(self, path, fill)
    }

    fn set_read_only(&self, path: &Path) -> io::Result<()> {
        self.lane(path).settle(path)?;
        self.disk.set_read_only(path)
    }

    fn set_modified(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.lane(path).settle(path)?;
        self.disk.set_modified(path, modified_ms)
    }

    fn set_modified_later(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.put(Change::SetModified(path.to_owned(), modified_ms));
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.disk.lock(path)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.disk.space(path)
    }

    fn device(&self, path: &Path) -> Option<u64> {
        self.disk.device(path)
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

    fn run_on_threads(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        self.disk.run_on_threads(threads, work)
    }

    fn has_pending_rename(&self, dir: &Path) -> bool {
        self.lane(dir).has_pending(|change| change.rename().is_some_and(|(from, _)| from.parent() == Some(dir)))
    }

    fn has_pending_sync(&self, path: &Path) -> bool {
        self.lane(path)
            .has_pending(|change| matches!(change, Change::SyncFile(_) | Change::SyncDir(_) | Change::Swap(..)))
    }

    fn rename_later(&self, from: &Path, to: &Path, permit: Permit) -> io::Result<()> {
        self.put(Change::Rename { from: from.to_owned(), to: to.to_owned(), permit });
        Ok(())
    }

    fn rename_all_later(&self, renames: Vec<(PathBuf, PathBuf)>, permit: Permit) -> io::Result<()> {
        if let Some(lane) = renames.first().map(|(from, _)| self.lane(from)) {
            lane.put_all(renames.into_iter().map(|(from, to)| Change::Rename { from, to, permit }));
        }
        Ok(())
    }

    fn stream_later(&self, path: &Path, content: Content) -> io::Result<()> {
        self.put(Change::Replace { path: path.to_owned(), with: Replacement::Unsynced(content) });
        Ok(())
    }

    fn store_later(&self, path: &Path, bytes: Vec<u8>, receipt: Receipt) -> io::Result<()> {
        self.put(Change::Replace { path: path.to_owned(), with: Replacement::Synced(bytes, receipt) });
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
    use crate::StorageError;
    use crate::disposal::TEST_PERMIT;
    use crate::mem::{MemDisk, Op};

    fn file(disk: &dyn Disk, path: &str, content: &[u8]) {
        disk.create_dir_all(Path::new(path).parent().expect("a directory")).expect("free space");
        disk.write_atomically(Path::new(path), content).expect("free space");
    }

    #[test]
    fn changes_wait_for_a_worker_and_keep_their_order() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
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
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
        file(&*backlog, "/d/a.swap", b"compacted");
        backlog.rename_later(Path::new("/d/a.swap"), Path::new("/d/a"), TEST_PERMIT).expect("queued");
        backlog.set_modified_later(Path::new("/d/a"), 1_234).expect("it exists");
        backlog.work().expect("changes").run().expect("a healthy disk");
        let found = inner.read_dir(Path::new("/d")).expect("it exists");
        assert_eq!(found.iter().map(|f| (f.name.as_str(), f.modified_ms)).collect::<Vec<_>>(), [("a", 1_234)]);
    }

    #[test]
    fn syncing_a_directory_runs_its_pending_rename() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
        file(&*backlog, "/d/t-0.future/a", b"copied");
        backlog.rename_later(Path::new("/d/t-0.future"), Path::new("/d/t-0"), TEST_PERMIT).expect("queued");
        backlog.sync_dir(Path::new("/d/t-0")).expect("it exists");
        assert_eq!(inner.paths(), [PathBuf::from("/d/t-0/a")]);
    }

    #[test]
    fn reusing_a_name_runs_its_pending_changes_first() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
        file(&*backlog, "/d/t-0/a", b"old");
        file(&*backlog, "/d/u-0/a", b"another");
        backlog.rename_later(Path::new("/d/t-0"), Path::new("/d/t-0-delete"), TEST_PERMIT).expect("queued");
        backlog.remove_dir_later(Path::new("/d/u-0"), TEST_PERMIT).expect("queued");
        file(&*backlog, "/d/t-0/a", b"new");
        assert_eq!(inner.read(Path::new("/d/t-0/a")).expect("it exists"), b"new");
        assert_eq!(inner.read(Path::new("/d/t-0-delete/a")).expect("it exists"), b"old");
        assert!(inner.exists(Path::new("/d/u-0/a")), "the unrelated change is still pending");
        backlog.replace_later(Path::new("/d/t-0/a"), b"queued".to_vec()).expect("queued");
        file(&*backlog, "/d/t-0/a", b"newest");
        assert_eq!(inner.read(Path::new("/d/t-0/a")).expect("it exists"), b"newest");
        backlog.finish().expect("a healthy disk");
        assert!(!inner.exists(Path::new("/d/u-0/a")));
    }

    #[test]
    fn opening_a_file_does_not_wait_for_its_renames() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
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
    fn a_swap_that_fails_leaves_the_original_with_its_name() {
        for (fault, names) in [
            (None, ["/d/retired/a", "/e/t-0/a"]),
            (Some(("/e/copy/a", Op::Sync)), ["/d/t-0/a", "/e/copy/a"]),
            (Some(("/d/t-0", Op::Write)), ["/d/t-0/a", "/e/copy/a"]),
            (Some(("/d", Op::Sync)), ["/d/t-0/a", "/e/copy/a"]),
            (Some(("/e/copy", Op::Write)), ["/d/t-0/a", "/e/copy/a"]),
        ] {
            let inner = MemDisk::new();
            let backlog = Backlog::new(Arc::new(inner.clone()), &["/d".into(), "/e".into()]);
            ["/d/t-0/a", "/e/copy/a"].into_iter().for_each(|path| file(&*backlog, path, b""));
            fault.into_iter().for_each(|(path, op)| inner.plant(path, op, io::ErrorKind::Other));
            let copy = CopiedLog {
                dir: "/e/copy".into(),
                new_dir: "/e/t-0".into(),
                open_segments: Vec::new(),
                closed_segments: vec!["/e/copy/a".into()],
                has_new_files: true,
                start_files: Vec::new(),
            };
            let original = OriginalLog { dir: "/d/t-0".into(), log_start: protocol::Offset::ZERO };
            let swap = backlog.swap(copy, original, "/d/retired".into(), TEST_PERMIT);
            assert_eq!((swap.finish().is_ok(), backlog.finish().is_ok()), (fault.is_none(), fault.is_none()));
            assert_eq!(inner.paths(), names.map(PathBuf::from), "{fault:?}");
            assert_eq!(swap.original().is_some(), fault.is_some());
        }
    }

    #[test]
    fn a_log_that_cannot_be_renamed_does_not_hold_back_another() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &["/d".into()]);
        for name in ["/d/t-0", "/d/u-0"] {
            file(&*backlog, &format!("{name}/a"), b"");
            backlog.rename_later(Path::new(name), Path::new(&format!("{name}-delete")), TEST_PERMIT).expect("queued");
        }
        inner.plant("/d/t-0", Op::Write, io::ErrorKind::PermissionDenied);
        assert!(backlog.finish().is_err() && inner.exists(Path::new("/d/u-0-delete/a")));
    }

    #[test]
    fn a_log_whose_segment_cannot_be_replaced_is_neither_read_nor_changed() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &["/d".into()]);
        ["/d/t-0/0.log", "/d/t-0/0.cleaned"].into_iter().for_each(|path| inner.put(path, b""));
        let before = inner.paths();
        let renames = [("0.cleaned", "0.swap"), ("0.log", "0.deleted"), ("0.swap", "0.log")];
        let renames = renames.map(|(from, to)| (Path::new("/d/t-0").join(from), Path::new("/d/t-0").join(to)));
        backlog.rename_all_later(renames.to_vec(), TEST_PERMIT).expect("queued");
        inner.plant("/d/t-0/0.cleaned", Op::Write, io::ErrorKind::StorageFull);
        assert!(backlog.sync_dir(Path::new("/d/t-0")).is_err());
        assert!(backlog.read(Path::new("/d/t-0/0.log")).is_err());
        backlog.remove_file_later(Path::new("/d/t-0/0.log"), TEST_PERMIT).expect("queued");
        assert!(backlog.work().expect("a failure").run().is_err(), "the node hears of it although a caller has");
        assert_eq!(inner.paths(), before);
        backlog.rename_later(Path::new("/d/t-0"), Path::new("/d/t-0-delete"), TEST_PERMIT).expect("queued");
        backlog.finish().expect("a healthy disk");
        inner.put("/d/t-0/0.log", b"new");
        assert_eq!(backlog.read(Path::new("/d/t-0/0.log")).expect("another log has the name"), b"new");
    }

    #[test]
    fn a_failure_names_its_path_and_does_not_block_later_changes() {
        let inner = MemDisk::new();
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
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
        let backlog = Backlog::new(Arc::new(inner.clone()), &[]);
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
