//! Records below a log's start that are on their way to the quarantine. A rename takes a whole segment out of the log, in order
//! with the deletions around it. A worker then reads it, because an entry's name describes its records. The worker copies the
//! records that share a segment with later ones.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use protocol::Offset;

use super::{PERMIT, Piece, TailCut};
use crate::disk::{Disk, DiskRef, unless_missing};
use crate::quarantine::Entry;
use crate::segment::{Segment, base_of, file_name};

const SUFFIX: &str = "log.kept";

pub(crate) fn is_kept_segment(name: &str) -> bool {
    base_of(name, SUFFIX).is_some()
}

/// Renames a segment's records in the background. The caller then deletes its other files.
pub(crate) fn keep_segment(disk: &dyn Disk, dir: &Path, base: Offset) -> io::Result<()> {
    disk.rename_later(&dir.join(file_name(base, "log")), &dir.join(file_name(base, SUFFIX)), PERMIT)
}

/// The offsets of a segment that the log start has passed.
pub(crate) struct HiddenRecords {
    pub segment: Box<Segment>,
    pub offsets: Range<Offset>,
    pub cutoff_ms: i64,
}

impl HiddenRecords {
    /// Returns their batches from the first one that has not expired.
    fn unexpired(&mut self) -> io::Result<Option<Piece>> {
        let Range { start, end } = self.offsets;
        let first = self.segment.boundary_before_timestamp(self.cutoff_ms)?;
        let mut at = first.at.max(self.segment.boundary_before(start)?.at);
        let (mut scanner, mut from) = (self.segment.scanner()?, None);
        while let Some(header) = scanner.header_at(at)?.filter(|header| header.base_offset < end) {
            if header.last_offset() >= start && header.max_timestamp >= self.cutoff_ms {
                from.get_or_insert(at);
            }
            at += header.size() as u64;
        }
        Ok(from.map(|from| Piece { path: self.segment.path().to_owned(), from, end: at }))
    }
}

/// Brings the kept records of a partition's directory to the quarantine.
pub struct KeptRecords {
    pub(crate) disk: DiskRef,
    pub(crate) dir: PathBuf,
    pub(crate) template: Entry,
    /// A segment whose records are all older than this is deleted instead.
    pub(crate) cutoff_ms: i64,
    pub(crate) hidden: Option<HiddenRecords>,
}

impl KeptRecords {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the new entries. After an error the other segments stay where they are, until the next run or start.
    pub fn run(mut self) -> Vec<Entry> {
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
        let copied = self.hidden.take().map_or(Ok(None), |mut hidden| hidden.unexpired()).and_then(|piece| {
            TailCut::new(self.disk.clone(), self.template.clone(), Vec::from_iter(piece)).copy_only(&mut entries)
        });
        if let Err(error) = unless_missing(copied) {
            tracing::warn!(dir = %self.dir.display(), %error, "the records that the leader has expired cannot be checked or copied to the quarantine; they stay in their segment");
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
