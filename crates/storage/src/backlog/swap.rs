//! The three steps on disk that make a move's copy the replica. They run in the lanes of two log directories, and each
//! runs only if the one before it has succeeded. The copy therefore never gets the partition's name while the original has it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use super::lane::{Change, Lane, rename_error};
use crate::disk::Disk;
use crate::disposal::Permit;
use crate::log::StorageError;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    SyncCopy,
    RetireOriginal,
    PromoteCopy,
}

pub(crate) struct SwapPaths {
    /// The segments of the copy that are not synced yet.
    pub unsynced: Vec<PathBuf>,
    pub copy: PathBuf,
    /// The copy's new name.
    pub replica: PathBuf,
    pub original: PathBuf,
    /// The original's new name.
    pub retired: PathBuf,
}

#[derive(Default)]
struct Progress {
    last_done: Option<Step>,
    is_original_renamed: bool,
    failure: Option<String>,
}

pub struct Swap {
    paths: SwapPaths,
    source: Arc<Lane>,
    target: Arc<Lane>,
    permit: Permit,
    progress: Mutex<Progress>,
}

impl Swap {
    pub(super) fn begin(paths: SwapPaths, source: Arc<Lane>, target: Arc<Lane>, permit: Permit) -> Arc<Swap> {
        let swap = Arc::new(Swap { paths, source, target, permit, progress: Mutex::default() });
        // A step waits only for one that was queued before it, so two swaps in opposite directions cannot deadlock.
        for step in [Step::SyncCopy, Step::RetireOriginal, Step::PromoteCopy] {
            swap.lane(step).put(Change::Swap(swap.clone(), step));
        }
        swap
    }

    pub fn has_failed(&self) -> bool {
        self.progress().failure.is_some()
    }

    /// Returns the original's directory while it has the partition's name. The next start would serve it.
    pub fn original(&self) -> Option<&Path> {
        (!self.progress().is_original_renamed).then_some(&self.paths.original)
    }

    /// Returns a path on the disk that the swap waits for.
    pub fn awaited_path(&self) -> &Path {
        if self.progress().last_done == Some(Step::SyncCopy) { &self.paths.original } else { &self.paths.copy }
    }

    /// Runs the steps that are left, and returns whether all have succeeded.
    pub(crate) fn finish(&self) -> io::Result<()> {
        self.await_step(Step::PromoteCopy);
        self.failure().map_or(Ok(()), Err)
    }

    /// The error names the cause and the directory that has the records.
    pub fn failure(&self) -> Option<io::Error> {
        let cause = self.progress().failure.clone()?;
        let (copy, replica) = (self.paths.copy.display(), self.paths.replica.display());
        let records = match self.original() {
            Some(original) => format!("{} has all acknowledged records", original.display()),
            None => format!("{copy} has all acknowledged records and must be renamed to {replica}"),
        };
        let message = format!("the move to this log directory has failed ({cause}); {records}");
        Some(io::Error::new(io::ErrorKind::InvalidData, message))
    }

    pub(super) fn path(&self, step: Step) -> &Path {
        if step == Step::RetireOriginal { &self.paths.original } else { &self.paths.copy }
    }

    pub(super) fn rename(&self, step: Step) -> Option<(&Path, &Path)> {
        match step {
            Step::SyncCopy => None,
            Step::RetireOriginal => Some((&self.paths.original, &self.paths.retired)),
            Step::PromoteCopy => Some((&self.paths.copy, &self.paths.replica)),
        }
    }

    /// A failure goes to the step's own lane, whichever caller is running it.
    pub(super) fn run(&self, step: Step) {
        match step {
            Step::SyncCopy => {}
            Step::RetireOriginal => self.await_step(Step::SyncCopy),
            Step::PromoteCopy => self.await_step(Step::RetireOriginal),
        }
        if self.has_failed() {
            return;
        }
        let lane = self.lane(step);
        match self.execute(step, lane.disk()) {
            Ok(()) => self.progress().last_done = Some(step),
            Err(error) => {
                let error = StorageError { path: self.path(step).to_owned(), error };
                self.progress().failure = Some(error.to_string());
                lane.note_failure(Err(error.into()));
            }
        }
    }

    fn execute(&self, step: Step, disk: &dyn Disk) -> io::Result<()> {
        if let Some((from, to)) = self.rename(step) {
            disk.rename(from, to, self.permit).map_err(rename_error)?;
            self.progress().is_original_renamed = true;
            return disk.sync_dir(to.parent().unwrap_or(Path::new("/")));
        }
        if disk.exists(&self.paths.replica) {
            let message = format!("{} is in the way", self.paths.replica.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        self.paths.unsynced.iter().try_for_each(|segment| disk.sync_file_later(segment))?;
        disk.sync_dir(&self.paths.copy)
    }

    fn await_step(&self, step: Step) {
        let is_it =
            |change: &Change| matches!(change, Change::Swap(swap, its) if std::ptr::eq(&**swap, self) && *its == step);
        self.lane(step).settle_all(&is_it).expect("a step reports its failure to its lane");
    }

    fn lane(&self, step: Step) -> &Lane {
        if step == Step::RetireOriginal { &self.source } else { &self.target }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("not poisoned")
    }
}
