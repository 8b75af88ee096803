//! Segments below a log's start that are on their way to the quarantine. A rename takes such a segment out of the log, in order
//! with the deletions around it. A worker then reads it, because an entry's name describes its records.

use std::io;
use std::path::{Path, PathBuf};

use super::{PERMIT, Piece, TailCut};
use crate::disk::{Disk, DiskRef, unless_missing};
use crate::quarantine::Entry;
use crate::segment::{base_of, file_name};

const SUFFIX: &str = "log.kept";

pub(crate) fn is_kept_segment(name: &str) -> bool {
    base_of(name, SUFFIX).is_some()
}

/// Renames a segment's records in the background. The caller then deletes its other files.
pub(crate) fn keep_segment(disk: &dyn Disk, dir: &Path, base: i64) -> io::Result<()> {
    disk.rename_later(&dir.join(file_name(base, "log")), &dir.join(file_name(base, SUFFIX)), PERMIT)
}

/// Moves the kept segments of a partition's directory to the quarantine.
pub struct KeptSegments {
    pub(crate) disk: DiskRef,
    pub(crate) dir: PathBuf,
    pub(crate) template: Entry,
    /// A segment whose records are all older than this is deleted instead.
    pub(crate) cutoff_ms: i64,
}

impl KeptSegments {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the new entries. After an error the other segments stay where they are, until the next run or start.
    pub fn run(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        let result = self.disk.read_dir(&self.dir).and_then(|files| {
            files.iter().filter(|file| is_kept_segment(&file.name)).try_for_each(|file| {
                let piece = Piece { path: self.dir.join(&file.name), from: 0, end: file.len };
                unless_missing(self.dispose(piece).map(|new| entries.extend(new)))
            })
        });
        if let Err(error) = unless_missing(result) {
            tracing::warn!(dir = %self.dir.display(), %error, "the .kept segments cannot be moved to the quarantine; they stay until the next start");
        }
        entries
    }

    fn dispose(&self, piece: Piece) -> io::Result<Vec<Entry>> {
        let cut = TailCut::new(self.disk.clone(), self.template.clone(), vec![piece]);
        cut.prepare(true)?;
        let has_expired = |entry: &Entry| (0..self.cutoff_ms).contains(&entry.summary.max_timestamp);
        if !cut.entries().any(has_expired) {
            return cut.commit();
        }
        cut.copies().try_for_each(|copy| self.disk.remove_file(&copy.path(), PERMIT))?;
        self.disk.remove_file(&cut.pieces[0].path, PERMIT).map(|()| Vec::new())
    }
}
