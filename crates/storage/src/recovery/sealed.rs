//! Checks segments that were flushed. Only the end of each is read, unless it contradicts the indexes or the next segment.

use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::time::Now;

use crate::Log;
use crate::damage::HoleKind;
use crate::disk::DirEntry;
use crate::quarantine::Reason;
use crate::rebuild::BatchCursor;
use crate::scan::{Checksums, Walk, differ_in_one_bit};
use crate::segment::{Segment, TimeSource, file_name};

/// A segment with more damaged places than this is suspect as a whole.
const PLACES_MAX: usize = 32;

/// How the last entries of a segment's indexes compare with its batches.
pub(super) struct IndexCheck {
    walk: Walk,
    is_usable: bool,
    /// The indexes describe batches that the file does not have, in a way that one damaged index does not explain.
    pub suggests_loss: bool,
}

impl Log {
    // DIFFERS: Kafka does not look into flushed segments at its start. Here each one must end where its indexes and the next
    // segment say, so that a replica with a missing or shortened segment does not count as in sync.
    pub(super) fn check_sealed(&mut self, base: Offset, now: Now) -> io::Result<()> {
        let next_base = self.segment_end(base);
        let segment = self.segments.get_mut(&base).expect("listed by the caller");
        let IndexCheck { mut walk, is_usable, suggests_loss } = check_indexes(segment, next_base)?;
        let mut is_cut = false;
        if !is_usable {
            let mut scanner = segment.scanner()?;
            walk = scanner.walk(0, base, Checksums::Verify, |_| Ok(()))?;
            is_cut = !walk.is_complete && scanner.next_intact(walk.position)?.is_none();
        }
        segment.close();
        let what = || format!("is damaged at position {}", walk.position);
        if is_cut && walk.next_offset < next_base {
            // In a compacted log, the gap would otherwise pass for the cleaner's work.
            self.note_hole(walk.next_offset..next_base, HoleKind::Missing, &what());
        } else if !walk.is_complete && !is_cut {
            self.note_unreadable_places(base, &what())?;
        } else if walk.next_offset > next_base {
            self.note_overlap(base, &walk);
        } else if suggests_loss {
            self.note_shortened(base, &walk);
        } else {
            self.note_gap(base, walk.next_offset..next_base);
        }
        let needs_indexes = is_cut || (!is_usable && walk.is_complete && walk.next_offset <= next_base);
        if !needs_indexes || (walk.next_offset < next_base && !self.is_damage_stored()) {
            return Ok(());
        }
        if is_cut {
            // Readers can skip the hole once the unreadable rest is removed.
            let had_lost_records = self.has_lost_records;
            self.cut_segment(base, walk.position, Reason::Damaged, now)?;
            // The log still has its end, so the replica may lead while it fills the hole.
            self.has_lost_records = had_lost_records;
        }
        let segment = self.segments.get_mut(&base).expect("listed by the caller");
        segment.rebuild_indexes()?;
        segment.close();
        Ok(())
    }

    /// The intact batches between the places stay trusted, because a rebuild may need their tombstones. If offsets contradict
    /// each other, the file may be another log's, and all of it is suspect.
    fn note_unreadable_places(&mut self, base: Offset, what: &str) -> io::Result<()> {
        let offsets = base..self.segment_end(base);
        let segment = self.segments.get_mut(&base).expect("listed by the caller");
        let mut cursor = BatchCursor::new(segment.file()?, 0..u64::from(segment.size), offsets);
        segment.close();
        let (mut places, mut next, mut end) = (Vec::new(), Some(base), base);
        while let Some(offset) = next.filter(|_| places.len() <= PLACES_MAX) {
            next = cursor.seek(offset)?.map(|found| found.header.next_offset());
            places.extend(cursor.skipped());
            end = next.or(places.last().map(|(offsets, _)| offsets.end)).map_or(end, |reached| reached.max(end));
        }
        if next.is_none() {
            self.note_gap(base, end..self.segment_end(base));
        }
        let is_exact = |(offsets, kind): &(Range<Offset>, HoleKind)| *kind == HoleKind::Missing && !offsets.is_empty();
        match (1..=PLACES_MAX).contains(&places.len()) && places.iter().all(is_exact) {
            true => places.into_iter().for_each(|(offsets, kind)| self.note_hole(offsets, kind, what)),
            false => self.note_damaged_segment(base, what),
        }
        Ok(())
    }

    /// A copy of a compacted segment beside the segments that it has replaced overlaps all of them.
    pub(super) fn note_overlap(&mut self, base: Offset, walk: &Walk) {
        let is_flip = walk.last_gap.as_ref().is_some_and(|gap| {
            walk.last.is_some_and(|last| last.base_offset == gap.end) && differ_in_one_bit(gap.start, gap.end)
        });
        let end = if is_flip { self.segment_end(base) } else { walk.next_offset };
        self.note_hole(base..end, HoleKind::Suspect, "has offsets that belong to a later segment");
    }

    /// The file may also be another log's, so all of it is suspect.
    pub(super) fn note_shortened(&mut self, base: Offset, walk: &Walk) {
        let (what, missing) = ("lacks batches that its indexes name", walk.next_offset..self.segment_end(base));
        self.note_damaged_segment(base, what);
        if !missing.is_empty() {
            self.note_hole(missing, HoleKind::Missing, what);
        }
    }

    /// Compaction may explain a gap. [`Log::check_against_metadata`] decides.
    pub(super) fn note_gap(&mut self, base: Offset, gap: Range<Offset>) {
        // A follower leaves a gap between segments where an index could not address the next batch.
        if !gap.is_empty() && gap.end - base < i64::from(i32::MAX) {
            self.gaps.push(gap);
        }
    }
}

pub(super) fn check_indexes(segment: &mut Segment, next_base: Offset) -> io::Result<IndexCheck> {
    let (position, stamp) = segment.last_index_entries();
    let (entry, latest) = (position.flatten(), stamp.flatten().filter(|stamp| stamp.timestamp >= 0));
    let (mut has_entry, mut has_latest, mut max_timestamp) = (entry.is_none(), false, -1);
    let mut first_offset = Offset::MAX;
    let mut scanner = segment.scanner()?;
    let from = entry.map_or(0, |entry| u64::from(entry.at));
    let mut walk = scanner.walk(from, segment.base_offset, Checksums::Skip, |header| {
        has_entry |= entry.is_some_and(|entry| entry.offset == header.last_offset());
        has_latest |= latest.is_some_and(|latest| latest.timestamp == header.max_timestamp);
        max_timestamp = max_timestamp.max(header.max_timestamp);
        first_offset = first_offset.min(header.base_offset);
        Ok(())
    })?;
    if !has_entry {
        first_offset = segment.base_offset;
        walk = scanner.walk(0, segment.base_offset, Checksums::Skip, |header| {
            has_latest |= latest.is_some_and(|latest| latest.timestamp == header.max_timestamp);
            Ok(())
        })?;
    }
    // Where timestamps are out of order, the latest one may lie before the batches that were read.
    let lacks_latest = !has_latest && latest.is_some_and(|latest| from == 0 || latest.offset >= first_offset);
    let times_fit = stamp.is_some() && !lacks_latest && max_timestamp <= latest.map_or(-1, |latest| latest.timestamp);
    let is_usable = position.is_some() && has_entry && times_fit && walk.is_complete && walk.next_offset <= next_base;
    if is_usable {
        segment.max_timestamp = latest;
        segment.time_source = if has_latest { TimeSource::IndexAndTail } else { TimeSource::Index };
    }
    let named = [entry.map(|entry| entry.offset), latest.map(|latest| latest.offset)];
    let names_the_gap = named.into_iter().flatten().any(|offset| (walk.next_offset..next_base).contains(&offset));
    Ok(IndexCheck { suggests_loss: names_the_gap || (!has_entry && lacks_latest), walk, is_usable })
}

/// This file repeats the refusal at later starts, which no longer know where the closed log ended.
const ADDED_SEGMENTS_FILE: &str = "zwirn-added-segments";

impl Log {
    /// Refuses a log that has gained segments since its clean shutdown, if they do not continue it.
    // DIFFERS: Kafka serves any segment that appears behind a closed log, and its followers copy it. Here the replica stays offline if
    // a gap precedes such segments, because they are most likely another partition's.
    pub(super) fn refuse_added_segments(&self, closed_end: Offset) -> io::Result<()> {
        let gap = self.gaps.iter().find(|gap| gap.start == closed_end && self.segments.contains_key(&gap.end));
        // An empty log may be the place for a backup.
        let Some(gap) = gap.filter(|_| closed_end > self.first_segment_base()) else { return Ok(()) };
        let finding = format!(
            "the log ended at offset {closed_end} at its clean shutdown, but now has segments from {} on",
            file_name(gap.end, "log")
        );
        self.disk.write_atomically(&self.dir.join(ADDED_SEGMENTS_FILE), format!("{finding}\n").as_bytes())?;
        Err(refusal(&finding))
    }

    pub(super) fn check_earlier_refusal(&self, files: &[DirEntry]) -> io::Result<()> {
        match files.iter().any(|file| file.name == ADDED_SEGMENTS_FILE) {
            true => Err(refusal("an earlier start found added segments")),
            false => Ok(()),
        }
    }
}

fn refusal(finding: &str) -> io::Error {
    let message = format!(
        "{finding}. Move them away if they are another partition's, and delete {ADDED_SEGMENTS_FILE}, which names them"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}
