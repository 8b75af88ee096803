//! Looks for batches outside their place in the log: in the quarantine, and in segments that reach beyond their successor.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::Offset;
use protocol::records::Batch;

use super::cursor::{BatchCursor, IntactBatch};
use crate::EpochEntry;
use crate::disk::{DiskRef, OpenMode};
use crate::placeholder::is_placeholder;
use crate::quarantine::{Entry, Reason};
use crate::scrub::has_listed_epoch;

struct StrayFile {
    path: PathBuf,
    len: u64,
    offsets: Range<Offset>,
    /// A leader has had other records at these offsets, or none.
    is_truncated: bool,
    cursor: Option<BatchCursor>,
}

/// Epochs that were read from the remaining batches change right behind a hole, although the election may lie within it.
pub(super) fn may_hide_election(hole: &Range<Offset>, epochs: &[EpochEntry]) -> bool {
    epochs.iter().any(|entry| entry.start_offset == hole.end)
}

/// Searches must have rising offsets.
pub(super) struct Strays {
    disk: DiskRef,
    files: Vec<StrayFile>,
    /// A batch with another leader epoch than these belongs to a history that was truncated.
    epochs: Vec<EpochEntry>,
}

impl Strays {
    pub fn new(disk: DiskRef, quarantine: &[Entry], epochs: Vec<EpochEntry>) -> Strays {
        let mut strays = Strays { disk, files: Vec::new(), epochs };
        for entry in quarantine {
            // Damaged bytes before the first intact batch count as at least one offset.
            let offsets = entry.summary.first_offset.saturating_sub(1).max(Offset::ZERO)
                ..entry.summary.last_offset.saturating_add(1);
            let is_truncated = matches!(entry.reason, Reason::Diverged | Reason::LostByLeader);
            strays.files.push(StrayFile { path: entry.path(), len: entry.bytes, offsets, is_truncated, cursor: None });
        }
        strays
    }

    pub fn add(&mut self, path: PathBuf, len: u64, offsets: Range<Offset>) {
        self.files.push(StrayFile { path, len, offsets, is_truncated: false, cursor: None });
    }

    /// The first batch that ends within `wanted` and does not begin below `floor`, and the number of its file.
    pub fn find(&mut self, wanted: &Range<Offset>, floor: Offset) -> io::Result<Option<(usize, IntactBatch)>> {
        let mut best: Option<(usize, IntactBatch)> = None;
        let may_hide_election = may_hide_election(wanted, &self.epochs);
        for (number, file) in self.files.iter_mut().enumerate() {
            if file.is_truncated && may_hide_election {
                continue;
            }
            if file.offsets.end <= wanted.start || file.offsets.start >= wanted.end {
                file.cursor = None;
                continue;
            }
            let cursor = match &mut file.cursor {
                Some(cursor) => cursor,
                // The entry may have been purged or evicted.
                None => match self.disk.open(&file.path, OpenMode::Read) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    opened => file.cursor.insert(BatchCursor::new(opened?, 0..file.len, file.offsets.clone())),
                },
            };
            let mut offset = wanted.start;
            while let Some(found) = cursor.seek(offset)?.filter(|found| found.header.next_offset() <= wanted.end) {
                if found.first_offset >= floor
                    && has_listed_epoch(&found.header, &self.epochs)
                    && !is_placeholder(&found.header)
                    && !cursor.ends_with_jump()
                {
                    best = best.filter(|(_, best)| best.first_offset <= found.first_offset).or(Some((number, found)));
                    break;
                }
                offset = found.header.next_offset();
            }
        }
        Ok(best)
    }

    pub fn batch(&mut self, (number, found): &(usize, IntactBatch)) -> io::Result<Batch<'_>> {
        self.files[*number].cursor.as_mut().expect("the search has opened it").batch(found)
    }
}
