//! Merges the entries of one partition in the order of leader epoch and offset. Memory holds one batch of each overlapping entry.

use std::collections::BTreeMap;
use std::io;

use chronicle::quarantine::EntryInfo;
use protocol::Offset;
use protocol::records::BatchHeader;
use storage::FileRef;

use super::failure;
use super::replay::possible_places;
use super::salvage::{EntryReader, Piece};

/// A leader epoch and a base offset. A cleaner changes neither.
type Position = (i32, i64);

/// One entry's copy of a data batch.
pub struct BatchCopy {
    pub entry_index: usize,
    pub header: BatchHeader,
    pub bytes: Vec<u8>,
    /// See [`possible_places`].
    pub places: Vec<i64>,
}

pub struct Merge<'a> {
    entries: &'a [EntryInfo],
    open_file: &'a dyn Fn(&EntryInfo) -> FileRef,
    /// Each entry's next batch, by its position and the entry's index. The value is `None` until the merge reaches the entry.
    heads: BTreeMap<(Position, usize), Option<(EntryReader, BatchCopy)>>,
    pub damaged_bytes: u64,
}

impl<'a> Merge<'a> {
    pub fn new(entries: &'a [EntryInfo], open_file: &'a dyn Fn(&EntryInfo) -> FileRef) -> Self {
        let start = |entry: &EntryInfo| (entry.first_epoch.min(entry.last_epoch), entry.first_offset.saturating_sub(1));
        let heads = entries.iter().enumerate().map(|(index, entry)| ((start(entry), index), None)).collect();
        Merge { entries, open_file, heads, damaged_bytes: 0 }
    }

    /// Returns all batches at the next position. The list is empty if the merge has only opened entries there.
    pub fn next_copies(&mut self) -> Result<Option<Vec<BatchCopy>>, String> {
        let Some(&(position, _)) = self.heads.keys().next() else { return Ok(None) };
        let later = self.heads.split_off(&(position, usize::MAX));
        let mut copies = Vec::new();
        for ((_, index), head) in std::mem::replace(&mut self.heads, later) {
            let (entry, (reader, copy)) = (&self.entries[index], head.unzip());
            let reader = reader.unwrap_or_else(|| EntryReader::new((self.open_file)(entry), entry));
            let end = copy.as_ref().map(|copy| copy.header.next_offset());
            self.advance(index, reader, position, end).map_err(|error| failure(entry, error))?;
            copies.extend(copy);
        }
        Ok(Some(copies))
    }

    fn advance(
        &mut self,
        entry_index: usize,
        mut reader: EntryReader,
        previous: Position,
        mut previous_end: Option<Offset>,
    ) -> io::Result<()> {
        let position = |header: BatchHeader| (header.partition_leader_epoch.0, header.base_offset.0);
        while let (following, Some(piece)) = (reader.following_header()?, reader.next_piece()?) {
            match piece {
                Piece::Damage { len, .. } => self.damaged_bytes += len,
                Piece::Batch(batch) if batch.header.is_control() => previous_end = Some(batch.header.next_offset()),
                Piece::Batch(batch) => {
                    let (header, own) = (batch.header, position(batch.header));
                    let places = possible_places(&header, previous_end, following.map(|next| next.base_offset));
                    let copy = BatchCopy { entry_index, header, bytes: batch.bytes.to_vec(), places };
                    // A batch whose position a flipped bit has raised must not hold back the rest of its entry.
                    let is_raised = following.map(position).is_some_and(|next| previous < next && next < own);
                    self.heads.insert((if is_raised { previous } else { own }, entry_index), Some((reader, copy)));
                    break;
                }
            }
        }
        Ok(())
    }
}
