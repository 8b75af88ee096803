//! The steps on disk that make a move's copy the replica. They run in the lanes of two log directories, and each
//! runs only if the one before it has succeeded. After a failure the original keeps the partition's name, or gets it back.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use protocol::Offset;

use super::lane::{Change, Lane, rename_error};
use crate::checkpoint::{has_too_many_files, is_full};
use crate::disk::{Disk, FileRef};
use crate::disposal::Permit;
use crate::free_space;
use crate::log::StorageError;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    SyncCopy,
    RetireOriginal,
    PromoteCopy,
    /// This step does nothing after a success. The original's removal is queued behind it.
    RestoreOriginal,
}

/// The log that a move replaces.
pub struct OriginalLog {
    pub dir: PathBuf,
    pub log_start: Offset,
}

/// The copy, and what has to be synced before it is the only one. Open files need no free file descriptor.
pub(crate) struct CopiedLog {
    pub dir: PathBuf,
    pub new_dir: PathBuf,
    pub open_segments: Vec<FileRef>,
    pub closed_segments: Vec<PathBuf>,
    pub has_new_files: bool,
    /// The paths and contents of the files that keep the log start until the target directory's checkpoint has it.
    pub start_files: Vec<(PathBuf, Vec<u8>)>,
}

#[derive(Default)]
struct Progress {
    last_done: Option<Step>,
    is_original_renamed: bool,
    /// The original's rename could not be synced for lack of file descriptors.
    needs_sync: bool,
    failure: Option<io::Error>,
}

pub struct Swap {
    copy: CopiedLog,
    original: OriginalLog,
    /// The original's new name.
    retired: PathBuf,
    source: Arc<Lane>,
    target: Arc<Lane>,
    permit: Permit,
    progress: Mutex<Progress>,
}

impl super::Backlog {
    pub(crate) fn swap(&self, copy: CopiedLog, original: OriginalLog, retired: PathBuf, permit: Permit) -> Arc<Swap> {
        let (source, target) = (self.lane(&original.dir).clone(), self.lane(&copy.dir).clone());
        let swap = Arc::new(Swap { copy, original, retired, source, target, permit, progress: Mutex::default() });
        // A step waits only for one that was queued before it, so two swaps in opposite directions cannot deadlock.
        for step in [Step::SyncCopy, Step::RetireOriginal, Step::PromoteCopy, Step::RestoreOriginal] {
            swap.lane(step).put(Change::Swap(swap.clone(), step));
        }
        swap
    }
}

impl Swap {
    pub fn has_failed(&self) -> bool {
        self.progress().failure.is_some()
    }

    /// Returns the original for as long as the next start might serve it.
    pub fn original(&self) -> Option<&OriginalLog> {
        let progress = self.progress();
        (progress.last_done != Some(Step::PromoteCopy) || progress.needs_sync).then_some(&self.original)
    }

    /// Returns a path on the disk that the swap waits for.
    pub fn awaited_path(&self) -> &Path {
        if self.progress().last_done == Some(Step::SyncCopy) { &self.original.dir } else { &self.copy.dir }
    }

    /// Runs the steps that are left. It can be repeated if it has failed for lack of file descriptors.
    pub(crate) fn finish(&self) -> io::Result<()> {
        self.await_step(Step::PromoteCopy);
        self.failure().map_or(Ok(()), Err)?;
        if self.progress().needs_sync {
            sync_parent(self.source.disk(), &self.retired)?;
            self.progress().needs_sync = false;
        }
        Ok(())
    }

    pub fn failure(&self) -> Option<io::Error> {
        let what =
            format!("the move from {}, which has all acknowledged records, has failed", self.original.dir.display());
        self.progress().failure.as_ref().map(|cause| free_space::interrupted(&what, cause))
    }

    pub(super) fn path(&self, step: Step) -> &Path {
        if step.is_on_source() { &self.original.dir } else { &self.copy.dir }
    }

    /// Returns the rename that the step makes if all goes well.
    pub(super) fn rename(&self, step: Step) -> Option<(&Path, &Path)> {
        match step {
            Step::RetireOriginal => Some((&self.original.dir, &self.retired)),
            Step::PromoteCopy => Some((&self.copy.dir, &self.copy.new_dir)),
            Step::SyncCopy | Step::RestoreOriginal => None,
        }
    }

    /// A failure goes to the step's own lane, whichever caller is running it.
    pub(super) fn run(&self, step: Step) {
        match step {
            Step::SyncCopy => {}
            Step::RetireOriginal => self.await_step(Step::SyncCopy),
            Step::PromoteCopy => self.await_step(Step::RetireOriginal),
            Step::RestoreOriginal => return self.restore_original(),
        }
        if self.has_failed() {
            return;
        }
        let lane = self.lane(step);
        match self.execute(step, lane.disk()) {
            Ok(()) => self.progress().last_done = Some(step),
            Err(error) => {
                let error = StorageError { path: self.path(step).to_owned(), error };
                tracing::error!(original = %self.original.dir.display(), %error, "the move to another log directory has failed, and the original has all acknowledged records");
                let error = io::Error::from(error);
                self.progress().failure = Some(free_space::copy_error(&error));
                lane.note_failure(error);
            }
        }
    }

    fn execute(&self, step: Step, disk: &dyn Disk) -> io::Result<()> {
        let Some((from, to)) = self.rename(step) else { return self.sync_copy(disk) };
        disk.rename(from, to, self.permit).map_err(rename_error)?;
        // The log's flush syncs the copy's new name. If that fails, the directory has failed after the move.
        if step == Step::PromoteCopy {
            return Ok(());
        }
        self.progress().is_original_renamed = true;
        match sync_parent(disk, to) {
            Err(error) if has_too_many_files(&error) => self.progress().needs_sync = true,
            synced => synced?,
        }
        Ok(())
    }

    fn sync_copy(&self, disk: &dyn Disk) -> io::Result<()> {
        let CopiedLog { dir, new_dir, open_segments, closed_segments, has_new_files, start_files } = &self.copy;
        if disk.exists(new_dir) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{} is in the way", new_dir.display())));
        }
        open_segments.iter().try_for_each(|file| file.sync())?;
        closed_segments.iter().try_for_each(|segment| disk.sync_file_later(segment))?;
        for (path, bytes) in start_files {
            // The checkpoint follows soon, so a lack of space or file descriptors does not take the replica offline.
            disk.write_atomically(path, bytes).or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })?;
        }
        if *has_new_files { disk.sync_dir(dir) } else { Ok(()) }
    }

    fn restore_original(&self) {
        self.await_step(Step::PromoteCopy);
        if !self.has_failed() || !self.progress().is_original_renamed {
            return;
        }
        let (disk, dir) = (self.source.disk(), &self.original.dir);
        match disk.rename(&self.retired, dir, self.permit) {
            Ok(()) => self.source.put(Change::SyncDir(self.source.root().to_owned())),
            Err(error) => {
                let (copy, new_name) = (self.copy.dir.display(), self.copy.new_dir.display());
                tracing::error!(original = %dir.display(), %error, %copy, %new_name, "the original cannot get its name back; the copy is complete, so rename it before you restart this node");
            }
        }
    }

    fn await_step(&self, step: Step) {
        let is_it =
            |change: &Change| matches!(change, Change::Swap(swap, its) if std::ptr::eq(&**swap, self) && *its == step);
        self.lane(step).settle_all(&is_it).expect("a step reports its failure to its lane");
    }

    fn lane(&self, step: Step) -> &Lane {
        if step.is_on_source() { &self.source } else { &self.target }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("not poisoned")
    }
}

impl Step {
    fn is_on_source(self) -> bool {
        matches!(self, Step::RetireOriginal | Step::RestoreOriginal)
    }
}

fn sync_parent(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.sync_dir(dir.parent().unwrap_or(Path::new("/")))
}
