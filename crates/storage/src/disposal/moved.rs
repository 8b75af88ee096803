//! Takes the records that no other replica may have out of a log whose partition has moved away. The log is closed, so only its
//! files count, and they need not be intact.

use std::io;
use std::path::PathBuf;

use protocol::Offset;
use protocol::time::Now;
use protocol::wire::Uuid;

use super::{Piece, TailCut};
use crate::checkpoint::is_full;
use crate::disk::{DiskRef, OpenMode};
use crate::index::{IndexEntry, Position};
use crate::quarantine::{Entry, Reason};
use crate::scan::Scanner;
use crate::segment::base_of;

const INDEX_BYTES_MAX: usize = 16 << 20;

/// The records of a log from an offset on, and the reason under which the quarantine keeps them.
pub type UnconfirmedTail = (Offset, Reason);

pub struct MovedLog {
    pub disk: DiskRef,
    pub dir: PathBuf,
    pub topic_id: Uuid,
    pub tail: UnconfirmedTail,
    pub now: Now,
}

impl MovedLog {
    /// Moves the tail to the quarantine, durably. The caller then deletes the log. Whole segments are renamed, so this needs no free space.
    pub fn quarantine_tail(&self) -> io::Result<Vec<Entry>> {
        let (from, reason) = self.tail;
        let mut files = self.disk.read_dir(&self.dir)?;
        files.retain(|file| ["log", "log.swap", "log.kept"].iter().any(|suffix| base_of(&file.name, suffix).is_some()));
        let first = files.iter().rposition(|file| base_of(&file.name, "log").is_some_and(|base| base <= from));
        let whole: Vec<Piece> = files[first.unwrap_or(0)..]
            .iter()
            .map(|file| Piece { path: self.dir.join(&file.name), from: 0, end: file.len })
            .collect();
        let mut exact = whole.clone();
        if let Some(base) = first.and_then(|first| base_of(&files[first].name, "log")).filter(|base| *base < from) {
            exact[0].from = self.position_of(from, base, &exact[0])?;
        }
        let prepare = |pieces| {
            let cut =
                TailCut::new(self.disk.clone(), Entry::template(&self.dir, self.topic_id, reason, self.now), pieces);
            cut.prepare(true).map(|()| cut)
        };
        let entries =
            prepare(exact).or_else(|error| if is_full(&error) { prepare(whole) } else { Err(error) })?.commit()?;
        self.disk.sync_dir(self.dir.parent().unwrap_or(&self.dir))?;
        Ok(entries)
    }

    /// The position of the first batch that reaches `offset` or is damaged. The index only says where the search begins.
    fn position_of(&self, offset: Offset, base: Offset, segment: &Piece) -> io::Result<u64> {
        let mut scanner = Scanner::new(self.disk.open(&segment.path, OpenMode::Read)?, segment.end);
        let mut end_if_below = |at: u64| -> io::Result<Option<u64>> {
            let Some(header) = scanner.header_at(at)?.filter(|header| header.last_offset() < offset) else {
                return Ok(None);
            };
            Ok(scanner.has_valid_checksum(at, &header)?.then_some(at + header.size() as u64))
        };
        let index = self.disk.read_head(&segment.path.with_extension("index"), INDEX_BYTES_MAX).unwrap_or_default();
        let entries = index.chunks(Position::SIZE).filter_map(|bytes| Position::decode(bytes, base));
        let hint = entries.filter(|entry| entry.offset < offset).map(|entry| u64::from(entry.at)).max();
        let mut at = end_if_below(hint.filter(|at| *at < segment.end).unwrap_or(0))?.unwrap_or(0);
        while at < segment.end
            && let Some(end) = end_if_below(at)?
        {
            at = end;
        }
        Ok(at)
    }
}
