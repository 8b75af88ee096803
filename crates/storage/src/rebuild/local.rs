//! Reads the segments that a rebuild replaces, and notes the holes that it finds in them. A segment that equals its replacement
//! stays, so the reads bypass the page cache, which may hide damage.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use protocol::Offset;
use protocol::records::Batch;

use super::cursor::{BatchCursor, IntactBatch};
use crate::damage::{Hole, HoleKind};
use crate::disk::{DiskRef, OpenMode};
use crate::placeholder::is_placeholder;

#[derive(Clone)]
pub(super) struct OldSegment {
    /// It reaches from the base offset to that of the next segment.
    pub offsets: Range<Offset>,
    pub path: PathBuf,
    pub size: u64,
    /// The bytes at its beginning that lie below the log start.
    pub deleted_bytes: u64,
    /// The bytes that the replacement has unchanged.
    pub kept_bytes: u64,
}

/// Searches must have rising offsets.
pub(super) struct OldSegments {
    disk: DiskRef,
    pub segments: Vec<OldSegment>,
    /// The index of the segment that the cursor reads.
    current: usize,
    cursor: Option<BatchCursor>,
    log_start: Offset,
    holes: Vec<Hole>,
    /// The offsets at which the last batch with impossible offsets may belong.
    pub misplaced: Range<Offset>,
}

impl OldSegments {
    pub fn new(disk: DiskRef, segments: Vec<OldSegment>, holes: Vec<Hole>, log_start: Offset) -> OldSegments {
        OldSegments {
            disk,
            segments,
            current: 0,
            cursor: None,
            log_start,
            holes,
            misplaced: Offset::ZERO..Offset::ZERO,
        }
    }

    /// The first intact batch that reaches `offset`. A batch that begins below `floor` overlaps one that was already
    /// chosen, and its offsets become a hole.
    pub fn seek(&mut self, mut offset: Offset, floor: Offset) -> io::Result<Option<IntactBatch>> {
        while let Some(segment) = self.segments.get_mut(self.current) {
            let cursor = match &mut self.cursor {
                Some(cursor) => cursor,
                None => {
                    let file = self.disk.open(&segment.path, OpenMode::Read)?;
                    self.cursor.insert(BatchCursor::direct(file, 0..segment.size, segment.offsets.clone()))
                }
            };
            let name_file =
                |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", segment.path.display()));
            let (found, skipped) = (cursor.seek(offset).map_err(name_file)?, cursor.skipped());
            match found {
                Some(found) if found.first_offset <= self.log_start => segment.deleted_bytes = found.at,
                Some(_) => {}
                None => (self.current, self.cursor) = (self.current + 1, None),
            }
            if let Some((offsets, kind)) = skipped {
                let offsets = offsets.start.max(self.log_start)..offsets.end;
                if kind == HoleKind::Suspect {
                    self.misplaced = offsets.clone();
                }
                self.add_hole(offsets, kind);
            }
            // Another replica may have the records again.
            if let Some(found) = found.filter(|found| is_placeholder(&found.header)) {
                self.add_hole(found.first_offset..found.header.next_offset(), HoleKind::Lost);
            }
            match found {
                Some(found) if found.first_offset >= floor => return Ok(Some(found)),
                Some(found) => {
                    offset = found.header.next_offset();
                    self.add_hole(floor..offset, HoleKind::Suspect);
                }
                None => {}
            }
        }
        Ok(None)
    }

    /// `found` must be the result of the last search.
    pub fn batch(&mut self, found: &IntactBatch) -> io::Result<Batch<'_>> {
        self.cursor.as_mut().expect("the search has opened it").batch(found)
    }

    /// The replacement has the batch that the last search has found. Returns the base offset of its segment.
    pub fn on_kept(&mut self, found: &IntactBatch) -> Offset {
        let segment = &mut self.segments[self.current];
        segment.kept_bytes += found.header.size() as u64;
        segment.offsets.start
    }

    /// The offsets of the segment in which the last search has found a batch.
    pub fn current_offsets(&self) -> Range<Offset> {
        self.segments[self.current].offsets.clone()
    }

    pub fn add_hole(&mut self, offsets: Range<Offset>, kind: HoleKind) {
        let hole = Hole { offsets, kind };
        if !hole.offsets.is_empty() && self.holes.last() != Some(&hole) {
            self.holes.push(hole);
        }
    }

    /// Holes that end at or below `offset` no longer matter.
    pub fn forget_holes_below(&mut self, offset: Offset) {
        self.holes.retain(|hole| hole.offsets.end > offset);
    }

    pub fn holes_in<'a>(&'a self, offsets: &'a Range<Offset>) -> impl Iterator<Item = &'a Hole> {
        self.holes.iter().filter(|hole| hole.overlaps(offsets))
    }

    /// The holes in which the log may have wrong batches, or lack tombstones and markers.
    pub fn damage_in<'a>(&'a self, offsets: &'a Range<Offset>) -> impl Iterator<Item = &'a Hole> {
        self.holes_in(offsets).filter(|hole| hole.kind != HoleKind::Sparse)
    }

    pub fn is_damaged_in(&self, offsets: Range<Offset>) -> bool {
        self.damage_in(&offsets).next().is_some()
    }

    /// The parts of a gap that no replica has, in order.
    pub fn lost_in(&self, gap: Range<Offset>) -> Vec<Range<Offset>> {
        let holes = self.holes_in(&gap).map(|hole| hole.offsets.start.max(gap.start)..hole.offsets.end.min(gap.end));
        joined(holes.collect())
    }

    /// A hole about which the other replicas have not been asked.
    pub fn new_damage(&self) -> Option<Range<Offset>> {
        self.holes.iter().find(|hole| hole.kind != HoleKind::Lost).map(|hole| hole.offsets.clone())
    }

    /// The base offset of the first segment.
    pub fn first_offset(&self) -> Offset {
        self.segments.first().map_or(Offset::MAX, |segment| segment.offsets.start)
    }

    /// The first search begins with the segment that holds this offset.
    pub fn skip_to(&mut self, offset: Offset) {
        self.current = self.segments.partition_point(|segment| segment.offsets.end <= offset);
    }

    pub fn has_hole_in(&self, offsets: Range<Offset>) -> bool {
        self.holes_in(&offsets).next().is_some()
    }
}

/// Sorts the ranges, and joins those that overlap.
pub(super) fn joined(mut ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|later, earlier| {
        let overlaps = later.start < earlier.end;
        earlier.end = if overlaps { earlier.end.max(later.end) } else { earlier.end };
        overlaps
    });
    ranges
}
