//! The pending changes of one log directory, in order.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use super::swap::{Step, Swap};
use crate::checkpoint::is_full;
use crate::disk::{Content, Disk, DiskRef, NameFilter, Receipt};
use crate::disposal::Permit;
use crate::free_space;
use crate::log::StorageError;
use crate::paths::is_within;
use crate::writes::{SegmentFile, WriteQueue};

/// The limit of changes for one run of a worker, because other work waits for that worker.
const CHANGES_PER_RUN: usize = 256;

pub(super) enum Replacement {
    Unsynced(Content),
    /// A caller waits for the file.
    Synced(Vec<u8>, Receipt),
}

pub(super) enum Change {
    Rename {
        from: PathBuf,
        to: PathBuf,
        permit: Permit,
    },
    Replace {
        path: PathBuf,
        with: Replacement,
    },
    RemoveFile(PathBuf, Permit),
    RemoveDir(PathBuf, Permit),
    RemoveFiles {
        dir: PathBuf,
        which: NameFilter,
        permit: Permit,
    },
    SyncFile(PathBuf),
    SyncDir(PathBuf),
    SetModified(PathBuf, i64),
    /// Waits for the running write of a log that was given up, and closes its files.
    AwaitWrites {
        dir: PathBuf,
        queue: Arc<WriteQueue>,
        _files: Vec<Arc<SegmentFile>>,
    },
    Swap(Arc<Swap>, Step),
}

impl Change {
    /// Returns the old and the new name if the change is a rename.
    pub fn rename(&self) -> Option<(&Path, &Path)> {
        match self {
            Change::Rename { from, to, .. } => Some((from, to)),
            Change::Swap(swap, step) => swap.rename(*step),
            _ => None,
        }
    }

    /// Whether the change affects what a path refers to.
    fn affects(&self, path: &Path) -> bool {
        let is_related = |changed: &Path| is_within(path, changed) || is_within(changed, path);
        match self {
            Change::RemoveFile(changed, _) | Change::RemoveDir(changed, _) | Change::Replace { path: changed, .. } => {
                is_related(changed)
            }
            Change::RemoveFiles { dir, which, .. } => {
                path == dir || path.strip_prefix(dir).is_ok_and(|rest| which(&rest.to_string_lossy()))
            }
            Change::AwaitWrites { dir, .. } => is_related(dir),
            Change::Swap(swap, step @ Step::RestoreOriginal) => is_related(swap.path(*step)),
            _ => self.rename().is_some_and(|(from, to)| is_related(from) || is_related(to)),
        }
    }

    /// Whether a sync of `dir` must cover the change.
    pub fn is_within(&self, dir: &Path) -> bool {
        match self {
            Change::RemoveFile(path, _) | Change::RemoveDir(path, _) | Change::Replace { path, .. } => {
                path.parent() == Some(dir)
            }
            Change::RemoveFiles { dir: changed, .. } => changed == dir,
            _ => self.rename().is_some_and(|(from, to)| from.parent() == Some(dir) || to.parent() == Some(dir)),
        }
    }

    pub fn path(&self) -> &Path {
        match self {
            Change::Rename { from: path, .. }
            | Change::Replace { path, .. }
            | Change::RemoveFile(path, _)
            | Change::RemoveDir(path, _)
            | Change::RemoveFiles { dir: path, .. }
            | Change::SyncFile(path)
            | Change::SyncDir(path)
            | Change::SetModified(path, _)
            | Change::AwaitWrites { dir: path, .. } => path,
            Change::Swap(swap, step) => swap.path(*step),
        }
    }

    fn execute(&self, disk: &dyn Disk) -> io::Result<()> {
        match self {
            Change::Rename { from, to, permit } => disk.rename_later(from, to, *permit).map_err(rename_error),
            Change::Replace { path, with: Replacement::Unsynced(content) } => disk.stream_later(path, content.clone()),
            Change::Replace { path, with: Replacement::Synced(bytes, receipt) } => {
                disk.store_later(path, bytes.clone(), receipt.clone())
            }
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
            Change::SetModified(path, modified_ms) => disk.set_modified_later(path, *modified_ms),
            Change::AwaitWrites { queue, .. } => {
                queue.await_cancellation();
                Ok(())
            }
            Change::Swap(swap, step) => {
                swap.run(*step);
                Ok(())
            }
        }
    }

    /// Returns the directory in which the change renames or removes a file.
    fn edited_dir(&self) -> Option<&Path> {
        self.path().parent().filter(|_| matches!(self, Change::Rename { .. } | Change::RemoveFile(..)))
    }

    fn replaces_segment(&self) -> bool {
        self.rename().is_some_and(|(_, to)| to.extension().is_some_and(|suffix| suffix == "log"))
    }
}

/// The log already uses the new name, so even a full disk is a failure.
pub(super) fn rename_error(error: io::Error) -> io::Error {
    match is_full(&error) {
        true => free_space::interrupted("the rename failed", &error),
        false => error,
    }
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Change>,
    /// The change that is being executed. It is no longer in `waiting`.
    running: Option<Arc<Change>>,
    /// The number of changes that have begun.
    started: u64,
    /// The failures that the node has yet to hear of: every failed rename, and otherwise only the first.
    failures: VecDeque<io::Error>,
    /// The logs in which a segment could not be replaced, so its file is not the one that the log describes. Nothing is read,
    /// renamed, replaced or removed there, and the next recovery finishes or undoes the replacement.
    inconsistent_logs: BTreeSet<PathBuf>,
}

impl State {
    fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || self.running.is_some() || !self.failures.is_empty()
    }

    fn is_in_inconsistent_log(&self, path: &Path) -> bool {
        !self.inconsistent_logs.is_empty() && path.parent().is_some_and(|dir| self.inconsistent_logs.contains(dir))
    }

    fn check_readable(&self, path: &Path) -> io::Result<()> {
        match self.is_in_inconsistent_log(path) {
            true => Err(io::Error::new(io::ErrorKind::InvalidData, "a segment of this log could not be renamed")),
            false => Ok(()),
        }
    }

    /// Drops the later renames and removals in the same log. The original segments of a compaction must stay if their
    /// replacement could not be renamed.
    fn drop_changes_after(&mut self, failed: &Change, dir: &Path) {
        let is_dropped = |later: &Change| later.edited_dir() == Some(dir);
        if failed.replaces_segment() || self.waiting.iter().any(|later| is_dropped(later) && later.replaces_segment()) {
            self.inconsistent_logs.insert(dir.to_owned());
        }
        self.waiting.retain(|later| !is_dropped(later));
    }
}

/// Invariant: `has_changes` is false only while there is neither a waiting nor a running change, nor a failure.
pub(crate) struct Lane {
    disk: DiskRef,
    root: PathBuf,
    /// This lock is never held during I/O.
    state: Mutex<State>,
    done: Condvar,
    has_changes: AtomicBool,
    /// A worker has been asked to run the lane.
    is_claimed: AtomicBool,
}

impl Lane {
    pub fn new(disk: DiskRef, root: PathBuf) -> Lane {
        let (state, done, has_changes, is_claimed) = Default::default();
        Lane { disk, root, state, done, has_changes, is_claimed }
    }

    /// The disk without the backlog.
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    pub fn has_work(&self) -> bool {
        self.has_changes.load(Ordering::Acquire) && {
            let state = self.state();
            !state.waiting.is_empty() || !state.failures.is_empty()
        }
    }

    #[inline]
    pub fn needs_worker(&self) -> bool {
        self.has_changes.load(Ordering::Acquire) && !self.is_claimed.load(Ordering::Acquire) && self.has_work()
    }

    pub(super) fn has_pending(&self, is_it: impl Fn(&Change) -> bool) -> bool {
        let state = self.state();
        state.running.as_deref().into_iter().chain(&state.waiting).any(is_it)
    }

    pub(super) fn allow_recovery(&self, dir: &Path) {
        self.state().inconsistent_logs.remove(dir);
    }

    /// Returns whether the caller is the one that has to start a worker.
    pub fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::AcqRel)
    }

    pub fn finish(&self) -> io::Result<()> {
        let mut result = Ok(());
        while self.has_changes.load(Ordering::Acquire) {
            result = result.and(self.run());
        }
        result
    }

    pub fn await_writes(&self, dir: &Path, queue: Arc<WriteQueue>, _files: Vec<Arc<SegmentFile>>) {
        self.put(Change::AwaitWrites { dir: dir.to_owned(), queue, _files });
    }

    pub fn run(&self) -> io::Result<()> {
        for _ in 0..CHANGES_PER_RUN {
            match self.run_next(self.state()) {
                None => break,
                Some((change, Err(error))) => self.note_failure_of(&change, error),
                Some((_, Ok(()))) => {}
            }
        }
        let mut state = self.state();
        let failure = state.failures.pop_front();
        self.is_claimed.store(false, Ordering::Release);
        self.has_changes.store(state.is_busy(), Ordering::Release);
        failure.map_or(Ok(()), Err)
    }

    /// Stores a failure for a run to report, unless another one is waiting.
    pub(super) fn note_failure(&self, error: io::Error) {
        let mut state = self.state();
        if state.failures.is_empty() {
            state.failures.push_back(error);
        }
        self.has_changes.store(true, Ordering::Release);
    }

    fn note_failure_of(&self, change: &Change, error: io::Error) {
        // `run_next` has stored that of a rename.
        if change.rename().is_none() {
            self.note_failure(error);
        }
    }

    /// Waits for the running change if there is one, and otherwise executes the next.
    fn run_next(&self, mut state: MutexGuard<'_, State>) -> Option<(Arc<Change>, io::Result<()>)> {
        if let Some(running) = state.running.clone() {
            drop(self.done.wait(state).expect("not poisoned"));
            return Some((running, Ok(())));
        }
        let change = Arc::new(next_change(&mut state.waiting)?);
        let is_edit = change.edited_dir().is_some() || matches!(*change, Change::Replace { .. });
        if is_edit && state.is_in_inconsistent_log(change.path()) {
            self.has_changes.store(state.is_busy(), Ordering::Release);
            return Some((change, Ok(())));
        }
        state.running = Some(change.clone());
        state.started += 1;
        drop(state);
        let mut result = change.execute(&*self.disk);
        // Every deletion begins with a rename, and a new name can need a block.
        let lacks_space = result.as_ref().is_err_and(free_space::was_caused_by_full_disk);
        if lacks_space && free_space::release_spare(&*self.disk, &self.root) {
            result = change.execute(&*self.disk);
        }
        let failed = |error| io::Error::from(StorageError { path: change.path().to_owned(), error });
        let mut state = self.state();
        state.running = None;
        match (&result, &*change) {
            (Err(error), Change::Rename { from, .. }) => {
                // The log already uses the new name, so the node must hear of this whichever caller ran the change.
                state.failures.push_back(failed(free_space::copy_error(error)));
                // The logs in the root are independent of each other.
                if let Some(dir) = from.parent().filter(|dir| *dir != self.root) {
                    state.drop_changes_after(&change, dir);
                }
            }
            (Ok(()), Change::Rename { from, .. }) => drop(state.inconsistent_logs.remove(from)),
            _ => {}
        }
        self.has_changes.store(state.is_busy(), Ordering::Release);
        drop(state);
        self.done.notify_all();
        let result = result.map_err(failed);
        Some((change, result))
    }

    pub(super) fn put(&self, change: Change) {
        self.put_all([change]);
    }

    /// No change begins before all are queued, so a failure can drop the later ones.
    pub(super) fn put_all(&self, changes: impl IntoIterator<Item = Change>) {
        let mut state = self.state();
        state.waiting.extend(changes);
        self.has_changes.store(true, Ordering::Release);
    }

    /// Uses an existing file under its current name, so that the reader of a newly compacted
    /// segment does not wait for its renames.
    pub fn with_current_name<T>(&self, path: &Path, operation: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        if self.has_changes.load(Ordering::Acquire) {
            let state = self.state();
            state.check_readable(path)?;
            let (name, started) = (current_name(&state, path), state.started);
            drop(state);
            // A change that has begun meanwhile may have given the name to another file.
            if let Some(Ok(used)) = name.map(|name| operation(&name))
                && self.state().started == started
            {
                return Ok(used);
            }
        }
        self.settle(path)?;
        self.state().check_readable(path)?;
        operation(path)
    }

    /// Runs the queue until no pending change affects a path.
    pub fn settle(&self, path: &Path) -> io::Result<()> {
        self.settle_all(&|change| change.affects(path))
    }

    pub(super) fn settle_all(&self, is_due: &dyn Fn(&Change) -> bool) -> io::Result<()> {
        // The node needs the lock to add a change, so each search begins where the last one's result should be by now.
        let mut number: u64 = 0;
        while self.has_changes.load(Ordering::Acquire) {
            let state = self.state();
            let near = (number.saturating_sub(state.started) as usize + 1).min(state.waiting.len());
            match (0..near).rev().chain(near..state.waiting.len()).find(|at| is_due(&state.waiting[*at])) {
                Some(at) => number = state.started + at as u64,
                None if state.running.as_deref().is_some_and(is_due) => {}
                None => break,
            }
            match self.run_next(state) {
                Some((change, done)) if is_due(&change) => done?,
                // The failed change may be on another disk, so it must not fail this caller.
                Some((change, Err(error))) => self.note_failure_of(&change, error),
                _ => {}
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
        match change.rename() {
            Some((from, to)) if is_within(&name, to) => {
                let inner = name.strip_prefix(to).ok()?;
                name = if inner.as_os_str().is_empty() { from.to_owned() } else { from.join(inner) };
            }
            _ if change.affects(&name) => return None,
            _ => {}
        }
    }
    state.running.as_ref().is_none_or(|change| !change.affects(&name)).then_some(name)
}
