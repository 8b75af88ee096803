//! Changes of files that hold no record data: indexes, checkpoints, snapshots, marks, a cleaner's unfinished output.

use std::io;
use std::path::Path;

use super::{PERMIT, Permit};
use crate::disk::{Disk, FileRef, NameFilter, OpenMode, unless_missing};
use crate::quarantine;

fn holds_records(name: &[u8]) -> bool {
    [".log", ".log.swap", ".log.deleted", ".log.kept", quarantine::SUFFIX]
        .iter()
        .any(|suffix| name.ends_with(suffix.as_bytes()))
}

fn permit_for(path: &Path) -> Permit {
    assert!(!holds_records(path.as_os_str().as_encoded_bytes()), "{} is not a side file", path.display());
    PERMIT
}

/// Each method panics if it is given the path of record data.
pub trait SideFiles: Disk {
    /// Creates the file, or empties it.
    fn create_side_file(&self, path: &Path) -> io::Result<FileRef> {
        self.open(path, OpenMode::Truncate(permit_for(path)))
    }

    /// Keeps the first `keep` bytes and fills the file with zeros up to `len`. A missing file is created.
    fn resize_side_file(&self, path: &Path, keep: u64, len: u64) -> io::Result<()> {
        let (permit, file) = (permit_for(path), self.open(path, OpenMode::Create)?);
        if keep < len && file.len()? > keep {
            file.set_len(keep, permit)?;
        }
        file.set_len(len, permit)
    }

    fn rename_side_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        permit_for(from);
        self.rename(from, to, permit_for(to))
    }

    fn rename_side_file_later(&self, from: &Path, to: &Path) -> io::Result<()> {
        permit_for(from);
        self.rename_later(from, to, permit_for(to))
    }

    /// A missing file is no error.
    fn remove_side_file(&self, path: &Path) -> io::Result<()> {
        unless_missing(self.remove_file(path, permit_for(path)))
    }

    fn remove_side_file_later(&self, path: &Path) -> io::Result<()> {
        self.remove_file_later(path, permit_for(path))
    }

    fn remove_side_files_later(&self, dir: &Path, which: NameFilter) -> io::Result<()> {
        self.remove_files_later(dir, Box::new(move |name| which(name) && !holds_records(name.as_bytes())), PERMIT)
    }
}

impl<D: Disk + ?Sized> SideFiles for D {}
