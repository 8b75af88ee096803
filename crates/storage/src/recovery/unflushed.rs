//! Verifies the segments that a crash may have damaged, and finds the end of the log.

use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

use super::sealed::check_indexes;
use super::{Evidence, OpenOptions};
use crate::Log;
use crate::damage::{Damage, HoleKind};
use crate::disk::DirEntry;
use crate::disposal::{self, Piece};
use crate::flush::UNFLUSHED;
use crate::quarantine::Reason;
use crate::rebuild::BatchCursor;
use crate::scan::{Checksums, Walk, differ_in_one_bit};
use crate::segment::{Segment, TimeSource, base_of, file_name};

/// This stands for a recovery point that the log does not reach. Unlike −1, it says that the log's end was never flushed.
const OUTDATED: Offset = Offset(-2);

impl Log {
    /// Returns the base offset of the first segment that was verified batch by batch, and the end of the log.
    pub(super) fn recover_segments(
        &mut self,
        options: &OpenOptions,
        files: &[DirEntry],
    ) -> io::Result<(Offset, Offset)> {
        self.unflushed_marks = files.iter().filter_map(|file| base_of(&file.name, UNFLUSHED)).collect();
        self.drop_abandoned_rolls(options.now)?;
        let flushed = self.segments.range(..options.recovery_point).next_back().map(|(base, _)| *base);
        let mut from = match options.evidence {
            Evidence::CleanShutdown => self.active().base_offset,
            _ => flushed.unwrap_or(self.first_segment_base()),
        };
        let mut last = self.verify_from(from, options)?;
        if options.evidence == Evidence::CleanShutdown && self.restore_last_offset(&last, options.recovery_point)? {
            let active = self.active().base_offset;
            last = self.verify_from(active, options)?;
        }
        // Such a recovery point is an earlier topic's, or older than a truncation.
        let is_outdated = options.evidence != Evidence::CleanShutdown && last.next_offset < options.recovery_point;
        if is_outdated {
            from = self.first_segment_base();
            last = self.verify_from(from, &OpenOptions { recovery_point: OUTDATED, ..options.clone() })?;
        }
        for base in self.segments.range(..from).map(|(base, _)| *base).collect::<Vec<_>>() {
            self.check_sealed(base, options.now)?;
        }
        if options.evidence != Evidence::CleanShutdown {
            self.mark_unsynced(from);
        }
        let active = self.active().base_offset;
        // A hole further down does not make the log shorter than it was, and the replica may lead while it fills it.
        self.has_lost_records |= self.holes().iter().any(|h| h.kind == HoleKind::Suspect && h.offsets.end > active);
        // The checksum does not cover a base offset, and only the recovery point can confirm that of the last batch.
        match last.last_gap.filter(|_| last.next_offset != options.recovery_point) {
            Some(gap) if last.last.is_some_and(|last| last.base_offset == gap.end) => {
                self.has_lost_records |=
                    options.evidence == Evidence::CleanShutdown || differ_in_one_bit(gap.start, gap.end);
                let what = format!("ends with a jump from offset {} to {}", gap.start, gap.end);
                self.note_hole(gap.start..last.next_offset, HoleKind::Suspect, &what);
            }
            Some(gap) if gap.end > options.recovery_point => self.note_gap(active, gap),
            _ => {}
        }
        self.raised_end = self.find_raised_end(last.next_offset)?;
        Ok((from, last.next_offset))
    }

    /// Corrects the last batch's offset if one bit has raised it, and both the batch before it and the end of the closed log give the
    /// true one. After a crash, an outdated recovery point could fit a compaction gap by chance.
    // DIFFERS: If a flipped bit raises the offset of a log's last batch, Kafka continues the log behind it. Here a start after an orderly
    // stop corrects the offset.
    fn restore_last_offset(&mut self, walk: &Walk, recovery_point: Offset) -> io::Result<bool> {
        let (Some(gap), Some(last)) = (&walk.last_gap, walk.last) else { return Ok(false) };
        let is_flip = last.base_offset == gap.end && differ_in_one_bit(gap.start, gap.end);
        if !is_flip || walk.next_offset - (gap.end - gap.start) != recovery_point {
            return Ok(false);
        }
        let (file, position) = (self.active().path().to_owned(), walk.position - last.size() as u64);
        tracing::warn!(file = %file.display(), position, found = gap.end.0, offset = gap.start.0, "a flipped bit in the last batch's offset is corrected; check the disk");
        disposal::restore_base_offset(&*self.disk, &file, position, gap.start).map(|()| true)
    }

    /// The hole of a jump outlasts a restart, while the index or a roll can hide the jump itself.
    fn find_raised_end(&mut self, end: Offset) -> io::Result<Option<Range<Offset>>> {
        let hole = self.holes().iter().rfind(|hole| hole.kind == HoleKind::Suspect && hole.offsets.end == end);
        let Some(start) = hole.map(|hole| hole.offsets.start) else { return Ok(None) };
        // A requested rebuild makes a hole of the whole log, which in a compacted one can begin with a gap.
        let is_whole_log = start <= self.first_segment_base() && self.segments.len() > 1;
        let Some((_, segment)) = self.segments.range_mut(..=start).next_back().filter(|_| !is_whole_log) else {
            return Ok(None);
        };
        let at = segment.position_of(start)?;
        let last = segment.header_at(at)?.filter(|batch| batch.next_offset() == end && batch.base_offset > start);
        let raise = last.map(|last| last.base_offset.0 ^ start.0).filter(|bits| bits.count_ones() == 1);
        Ok(raise.map(|raise| end - raise..end))
    }

    /// The end offset with which this log competes in an election. A bit that seems to have flipped in its last batch does not count.
    pub fn plausible_end(&self) -> Offset {
        let is_suspect = |ends: &&Range<Offset>| {
            ends.end == self.next_offset && self.damage().is_some_and(|damage| damage.overlaps(ends))
        };
        self.raised_end.as_ref().filter(is_suspect).map_or(self.next_offset, |ends| ends.start)
    }

    /// A roll that failed half-way leaves an empty segment, and smaller batches may still have gone to the one before.
    fn drop_abandoned_rolls(&mut self, now: Now) -> io::Result<()> {
        let empty: Vec<Offset> = self.segments.values().filter(|s| s.size == 0).map(|s| s.base_offset).collect();
        for base in empty {
            let Some((before, segment)) = self.segments.range_mut(..base).next_back() else { continue };
            let from = segment.last_index_entries().0.flatten().map_or(0, |entry| u64::from(entry.at));
            let walk = segment.scanner()?.walk(from, *before, Checksums::Verify, |_| Ok(()))?;
            segment.close();
            if walk.next_offset > base && walk.last_gap.is_none() {
                self.cut_segments(&[base], Reason::Diverged, now)?;
            }
        }
        Ok(())
    }

    /// Verifies the segments from this one on, and returns the walk of the last.
    fn verify_from(&mut self, mut base: Offset, options: &OpenOptions) -> io::Result<Walk> {
        loop {
            let mut walk = self.reindex(base, options)?;
            if !walk.is_complete {
                self.cut_at_damage(base, &walk, options)?;
            }
            if options.evidence == Evidence::Unknown && self.undo_lost_truncation(base, &walk, options)? {
                walk = self.reindex(base, options)?;
            }
            self.check_boundary(base, &walk, options)?;
            let next = self.later_segments(base).next();
            let segment = self.segments.get_mut(&base).expect("a cut keeps its first segment");
            let Some(next) = next else { return segment.activate().map(|()| walk) };
            segment.retire();
            segment.seal()?;
            segment.close();
            base = next;
        }
    }

    fn later_segments(&self, base: Offset) -> impl Iterator<Item = Offset> {
        self.segments.range((Excluded(base), Unbounded)).map(|(base, _)| *base)
    }

    /// Walks a segment up to its end or its first bad batch, and brings its indexes up to date.
    fn reindex(&mut self, base: Offset, options: &OpenOptions) -> io::Result<Walk> {
        let next_base = self.segment_end(base);
        let segment = self.segments.get_mut(&base).expect("listed by the caller");
        let suggests_loss = next_base < Offset::MAX && check_indexes(segment, next_base)?.suggests_loss;
        let (size, mut scanner) = (segment.size, segment.scanner()?);
        let resumed = match options.evidence {
            Evidence::CleanShutdown => segment.resume_below(Offset::MAX)?,
            Evidence::SameBoot => segment.resume_below(options.recovery_point)?,
            Evidence::Unknown => None,
        };
        if resumed.is_none() {
            segment.forget()?;
        }
        let (from, expected) = (u64::from(segment.size), resumed.unwrap_or(base));
        // A log that ends where it was closed is served as Kafka serves it: a bad checksum costs one batch, not the rest.
        let is_as_closed = options.evidence == Evidence::CleanShutdown && {
            let walk = scanner.walk(from, expected, Checksums::Skip, |_| Ok(()))?;
            walk.is_complete && (options.recovery_point <= Offset::ZERO || walk.next_offset == options.recovery_point)
        };
        let checksums = if is_as_closed { Checksums::Skip } else { Checksums::Verify };
        let mut unflushed_from = None;
        let mut walk = scanner.walk(from, expected, checksums, |header| {
            if header.next_offset() > options.recovery_point {
                unflushed_from.get_or_insert(u64::from(segment.size));
            }
            segment.note(header, &self.config)
        })?;
        // A failed fsync discards the witness, so the start after it has no evidence.
        if let Some(at) = unflushed_from.filter(|_| options.evidence == Evidence::Unknown) {
            let rewrite = || disposal::rewrite_lost_pages(&*self.disk, segment.path(), at..walk.position);
            // The first fsync may report an old error that nobody has seen. The second attempt compares the disk again.
            rewrite().or_else(|_| rewrite())?;
        }
        let mut holes = Vec::new();
        while !walk.is_complete && keeps_later_batches((self.topic_id, self.damage.as_ref()), &walk, options) {
            let bytes = walk.position..u64::from(size);
            let found = BatchCursor::new(segment.file()?, bytes, walk.next_offset..next_base).seek(Offset::MIN)?;
            let epoch = walk.last.map_or(LeaderEpoch::NONE, |last| last.partition_leader_epoch);
            let Some(found) = found.filter(|f| f.at > walk.position && f.header.partition_leader_epoch >= epoch) else {
                break;
            };
            let may_be_torn = options.evidence != Evidence::CleanShutdown
                && walk.next_offset >= options.recovery_point
                && next_base == Offset::MAX
                && !self.damage.as_ref().is_some_and(|damage| damage.overlaps(&(walk.next_offset..found.first_offset)));
            if may_be_torn && scanner.is_inside_torn_batch(walk.position, found.at)? {
                break;
            }
            holes.push((walk.position, walk.next_offset..found.first_offset.max(walk.next_offset + 1)));
            // Readers verify what the position cache does not cover.
            segment.retire();
            segment.size = found.at as u32;
            walk = scanner.walk(found.at, found.first_offset, Checksums::Verify, |h| segment.note(h, &self.config))?;
        }
        segment.size = size;
        self.unflushed_bytes += if options.evidence == Evidence::CleanShutdown { 0 } else { walk.position - from };
        let is_verified = size == 0 || (from == 0 && !is_as_closed);
        segment.time_source = if is_verified { TimeSource::Batches } else { TimeSource::Index };
        if suggests_loss && walk.is_complete && !self.unflushed_marks.contains(&next_base) {
            self.note_shortened(base, &walk);
        }
        for (position, offsets) in holes {
            self.note_hole(offsets, HoleKind::Missing, &format!("is damaged at position {position}"));
            self.sync_damage()?;
        }
        Ok(walk)
    }

    // DIFFERS: Kafka deletes everything behind the first bad batch that recovery finds. Here the intact batches behind it stay
    // in the log, unless a power failure has hit the part that was never flushed. Whatever is cut goes to the quarantine.
    fn cut_at_damage(&mut self, base: Offset, walk: &Walk, options: &OpenOptions) -> io::Result<()> {
        let later: Vec<Offset> = self.later_segments(base).collect();
        let was_flushed = options.evidence == Evidence::CleanShutdown || walk.next_offset < options.recovery_point;
        let mut scanner = self.segments.get_mut(&base).expect("listed by the caller").scanner()?;
        let is_torn = !was_flushed && later.is_empty() && scanner.is_torn_from(walk.position)?;
        let is_padding = scanner.is_zero_from(walk.position)?;
        if !is_torn && !is_padding {
            let file = self.dir.join(file_name(base, "log"));
            tracing::warn!(file = %file.display(), position = walk.position, offset = walk.next_offset.0, "the segment is damaged and is cut here");
            self.has_lost_records = true;
        }
        if later.first().is_some_and(|next| *next != walk.next_offset) {
            match was_flushed
                || !options.recovery_point.is_known()
                || keeps_later_batches((self.topic_id, self.damage.as_ref()), walk, options)
            {
                true => {
                    let what = format!("was damaged at position {}", walk.position);
                    self.note_hole(walk.next_offset..later[0], HoleKind::Missing, &what);
                }
                false => self.cut_segments(&later, Reason::Damaged, options.now)?,
            }
        }
        let reason = if is_torn { Reason::TornWrite } else { Reason::Damaged };
        self.cut_segment(base, walk.position, reason, options.now).map(drop)
    }

    /// A power failure can undo a truncation and keep what was appended after it. The old bytes then show as segments of an
    /// earlier epoch, or as a tail that overlaps the next segment. Returns whether this segment was shortened.
    fn undo_lost_truncation(&mut self, base: Offset, walk: &Walk, options: &OpenOptions) -> io::Result<bool> {
        let Some(last) = walk.last else { return Ok(false) };
        for next in self.later_segments(base).collect::<Vec<_>>() {
            let segment = self.segments.get_mut(&next).expect("listed above");
            let first = segment.header_at(0)?.filter(|first| !first.is_old());
            let is_older = first.is_some_and(|first| first.partition_leader_epoch < last.partition_leader_epoch);
            // The checksum does not cover an epoch, so a segment that continues the offsets is only suspected.
            if is_older && (next == walk.next_offset || walk.last_gap.is_some()) {
                self.note_damaged_segment(base, "is followed by a segment of an earlier leader epoch");
            } else if is_older {
                self.cut_segments(&[next], Reason::Diverged, options.now)?;
                continue;
            }
            if next >= walk.next_offset {
                break;
            }
            let at = self.segments.get_mut(&base).expect("listed by the caller").cut_position(next)?;
            if walk.last_gap.is_some() {
                self.note_damaged_segment(base, "had offsets that belong to a later segment");
            }
            return self.cut_segment(base, u64::from(at), Reason::Damaged, options.now).map(|_| true);
        }
        Ok(false)
    }

    /// A gap between two segments is either a lost tail or the work of a cleaner.
    fn check_boundary(&mut self, base: Offset, walk: &Walk, options: &OpenOptions) -> io::Result<()> {
        let Some(next) = self.later_segments(base).next().filter(|next| *next != walk.next_offset) else {
            return Ok(());
        };
        let was_unflushed = options.evidence == Evidence::Unknown && walk.next_offset >= options.recovery_point;
        if next < walk.next_offset {
            self.note_overlap(base, walk);
        } else if was_unflushed && self.unflushed_marks.contains(&next) {
            self.cut_segments(&self.later_segments(base).collect::<Vec<_>>(), Reason::TornWrite, options.now)?;
        } else if was_unflushed && options.recovery_point != Offset::NONE {
            let what = format!("may have lost offsets {} to {}", walk.next_offset, next - 1);
            self.note_skipped_offsets(walk.next_offset..next, &what);
        } else {
            self.note_gap(base, walk.next_offset..next);
        }
        Ok(())
    }

    /// Moves whole segments to the quarantine.
    fn cut_segments(&mut self, bases: &[Offset], reason: Reason, now: Now) -> io::Result<()> {
        let pieces =
            bases.iter().filter_map(|base| self.segments.remove(base)).map(|segment| segment.piece(0)).collect();
        self.cut(pieces, reason, now)
    }

    /// Moves the end of a segment to the quarantine. The segment stays in the log, even if it is empty then.
    pub(super) fn cut_segment(&mut self, base: Offset, at: u64, reason: Reason, now: Now) -> io::Result<&mut Segment> {
        let mut segment = self.segments.remove(&base).expect("listed by the caller");
        self.cut(vec![segment.piece(at as u32)], reason, now)?;
        match at {
            0 => segment = Segment::create(&self.writes, &self.dir, base, &self.config, now.wall_ms)?,
            at => segment.size = at as u32,
        }
        self.mark_unsynced(base);
        Ok(self.segments.entry(base).or_insert(segment))
    }

    fn cut(&mut self, pieces: Vec<Piece>, reason: Reason, now: Now) -> io::Result<()> {
        let cut = self.tail_cut(pieces, reason, now);
        cut.prepare(true)?;
        self.quarantined.extend(cut.commit()?);
        self.has_lost_records |= !reason.is_routine() && !self.quarantined.is_empty();
        self.dir_is_dirty = true;
        Ok(())
    }
}

/// Whether the intact batches behind the damage that has ended a walk stay in the log. A power failure keeps any subset of
/// the unflushed pages, so the log ends there unless the damage is older. The metadata log cannot have holes at all.
fn keeps_later_batches(
    (topic_id, damage): (Option<Uuid>, Option<&Damage>),
    walk: &Walk,
    options: &OpenOptions,
) -> bool {
    let point = options.recovery_point;
    let may_be_torn = options.evidence == Evidence::Unknown && walk.next_offset >= point && point != Offset::NONE;
    let is_on_record = damage.is_some_and(|damage| damage.overlaps(&(walk.next_offset..walk.next_offset + 1)));
    (is_on_record || !may_be_torn) && !topic_id.is_some_and(|id| id.is_reserved())
}
