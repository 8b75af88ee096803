//! Finds the intact batches behind damaged bytes.
//!
//! A batch's checksum covers neither its base offset nor its length. A wrong length fails the checksum anyway. A wrong base
//! offset makes the batch overlap a neighbour, unless it lands in a gap that compaction has left.
//!
//! A valid checksum does not prove that a batch belongs to the file. A record's value can hold batches, and a compressed
//! message of format 0 or 1 can hold its inner messages verbatim. The search therefore judges *runs* of adjacent batches. A
//! run counts if it reaches the end of the file, if it is longer than a record, or if a damaged batch fits between it and
//! the next run that counts.

use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::records::{Batch, BatchHeader, HEADER_LEN, LOG_OVERHEAD, MESSAGE_LEN_MIN, Scratch};

use super::{READ_BYTES, Scanner};
use crate::scrub::{Boundary, Defect};

/// A search ends once failed checksums have covered the file this many times. Without a bound, a file full of false
/// headers would take quadratic time.
const WASTED_PASSES_MAX: u64 = 8;
/// A larger batch is read only if a header follows it, because a damaged length can ask for the whole file.
const UNCONFIRMED_BYTES_MAX: usize = 4 << 20;
/// A search looks this far beyond its first find. That is twice the default of `max.message.bytes`.
const LOOKAHEAD_BYTES: u64 = 2 << 20;
/// Every format has its magic byte here.
const MAGIC_AT: usize = 16;

/// The result of reading a file at a batch boundary.
pub(crate) enum Step {
    Intact(BatchHeader),
    /// The damage reaches to the next intact batch, or to the end.
    Damaged(Defect, Boundary),
}

/// The batches that a search may return.
#[derive(Clone)]
struct Wanted {
    offsets: Range<Offset>,
    /// A valid checksum suffices for a batch of format 2. A salvage prefers a false batch to a lost one.
    is_salvage: bool,
}

/// Adjacent batches with valid checksums.
#[derive(Clone, Copy)]
struct Run {
    at: u64,
    first: BatchHeader,
    end: Boundary,
}

impl Scanner {
    /// Verifies the batch at a boundary. No batch of the file reaches beyond `end_offset`.
    pub(crate) fn step(&mut self, here: Boundary, end_offset: Offset) -> io::Result<Step> {
        let wanted = Wanted { offsets: here.offset.saturating_add(1)..end_offset, is_salvage: false };
        let (defect, found) = match self.header_at(here.at)? {
            Some(header) if self.is_worth_reading(here.at, &header)? => {
                if !self.has_valid_checksum(here.at, &header)? {
                    (Defect::Checksum, self.search_behind(here.at, &wanted)?)
                } else if let Some(after) = self.end_of_overlap(here, &header, end_offset)? {
                    (Defect::Offset, self.search(after, None, &wanted)?)
                } else {
                    return Ok(Step::Intact(header));
                }
            }
            _ => (Defect::Header, self.search(here.at + 1, None, &wanted)?),
        };
        let to = match found {
            Some((at, header)) => {
                let first_offset = self.offsets_of(at, &header)?.start;
                Boundary { at, offset: first_offset.clamp(wanted.offsets.start, header.base_offset) }
            }
            None => Boundary { at: self.end, offset: end_offset },
        };
        Ok(Step::Damaged(defect, to))
    }

    /// Finds the first batch with a valid checksum at or after a position, skipping damaged bytes.
    pub fn next_intact(&mut self, from: u64) -> io::Result<Option<(u64, BatchHeader)>> {
        if let Some(header) = self.header_at(from)?
            && self.passes_checksum(from, &header)?
        {
            return Ok(Some((from, header)));
        }
        self.search_behind(from, &Wanted { offsets: Offset::MIN..Offset::MAX, is_salvage: true })
    }

    fn is_worth_reading(&mut self, at: u64, header: &BatchHeader) -> io::Result<bool> {
        let after = at + header.size() as u64;
        Ok(header.size() <= UNCONFIRMED_BYTES_MAX || after == self.end || self.peek_header(after)?.is_some())
    }

    /// If the offsets of a batch contradict its neighbours, this returns the position behind the batches in doubt.
    fn end_of_overlap(&mut self, here: Boundary, header: &BatchHeader, end_offset: Offset) -> io::Result<Option<u64>> {
        let after = here.at + header.size() as u64;
        if header.base_offset < here.offset || header.next_offset() > end_offset {
            return Ok(Some(after));
        }
        if header.base_offset > here.offset
            && let Some(next) = self.header_at(after)?.filter(|next| next.base_offset < header.next_offset())
            && self.is_worth_reading(after, &next)?
            && self.has_valid_checksum(after, &next)?
        {
            // Behind a real gap, either of the two overlapping batches may be the damaged one.
            let own = self.offsets_of(here.at, header)?;
            let has_no_gap = self.offsets_of(after, &next)?.start == here.offset.saturating_add(own.end - own.start);
            return Ok(Some(after + if has_no_gap { 0 } else { next.size() as u64 }));
        }
        Ok(None)
    }

    /// The offsets of an intact batch. The header of a compressed message of format 0 or 1 has only the last one.
    fn offsets_of(&mut self, at: u64, header: &BatchHeader) -> io::Result<Range<Offset>> {
        if header.is_wrapper() {
            let mut scratch = Scratch::default();
            let batch = Batch::parse(self.bytes_at(at, header.size())?);
            let records = batch.and_then(|batch| batch.records(&mut scratch)).into_iter().flatten();
            let mut offsets = records.map_while(Result::ok).map(|record| record.offset);
            if let Some(first) = offsets.next().filter(|first| first.is_known()) {
                return Ok(first..offsets.fold(first, Offset::max).saturating_add(1));
            }
        }
        Ok(header.base_offset..header.next_offset())
    }

    /// Searches behind a batch that is not intact. If its length leads to an intact batch, its contents are passed over.
    fn search_behind(&mut self, from: u64, wanted: &Wanted) -> io::Result<Option<(u64, BatchHeader)>> {
        let Some(damaged) = self.header_at(from)? else { return self.search(from + 1, None, wanted) };
        let after = from + damaged.size() as u64;
        let may_follow = |next: &BatchHeader| next.base_offset >= damaged.next_offset() && next.magic >= damaged.magic;
        let next = self.header_at(after)?.filter(|next| wanted.includes(next) && may_follow(next));
        let is_confirmed = match next {
            Some(next) => {
                let goes_back = |later: BatchHeader| later.base_offset < next.next_offset();
                !self.peek_header(after + next.size() as u64)?.is_some_and(goes_back)
                    && self.is_worth_reading(after, &next)?
                    && self.passes_checksum(after, &next)?
            }
            None => after == self.end,
        };
        if !is_confirmed {
            return self.search(from + 1, Some(Boundary { at: after, offset: damaged.next_offset() }), wanted);
        }
        // A damaged length can lead to a later batch. The skipped batches then lead there too.
        let offsets =
            damaged.next_offset().max(wanted.offsets.start)..next.map_or(wanted.offsets.end, |n| n.base_offset);
        let (skipped, mut at) = (Wanted { offsets, ..*wanted }, from + 1);
        while let Some((start, first)) = self.next_candidate(at..after, &skipped)? {
            let run = self.follow(start, first, after)?;
            if run.end.at >= after {
                return Ok(Some((run.at, run.first)));
            }
            at = run.end.at;
        }
        Ok(next.map(|next| (after, next)))
    }

    /// Returns the first batch of the first run from a position on that belongs to the file. `damaged` is where the header
    /// of the damaged batch, if it has one, says that the batch ends.
    fn search(
        &mut self,
        mut at: u64,
        mut damaged: Option<Boundary>,
        wanted: &Wanted,
    ) -> io::Result<Option<(u64, BatchHeader)>> {
        let (mut doubtful, mut certain) = (Vec::<Run>::new(), None);
        while let Some((start, first)) = self.next_candidate(at..self.end, wanted)? {
            // A batch that lies within both the bytes and the offsets of a damaged one is a part of it.
            let contains =
                |end: Boundary| start < end.at && first.base_offset < end.offset && end.offset <= wanted.offsets.end;
            let is_adjacent = doubtful.last().is_some_and(|run| run.end.at == start);
            if damaged.is_some_and(contains) && !is_adjacent && !wanted.trusts(&first) {
                at = start + first.size() as u64;
                continue;
            }
            let is_known = wanted.trusts(&first) || self.confirmed_runs.contains(&start);
            let horizon = (doubtful.first().map_or(start, |run| run.at) + LOOKAHEAD_BYTES).min(self.end);
            let run = self.follow(start, first, if is_known { start } else { horizon })?;
            if is_known || run.end.at >= horizon {
                certain = Some(run);
                break;
            }
            doubtful.push(run);
            damaged = self.header_at(run.end.at)?.map(|header| run.end.after(&header));
            at = run.end.at;
        }
        if !doubtful.is_empty() {
            self.confirmed_runs.clear();
        }
        let begins_old = !doubtful.is_empty() && self.peek_header(0)?.is_some_and(|first| first.is_old());
        for run in doubtful.into_iter().rev() {
            let (has_room, next_offset) = match certain {
                Some(next) => {
                    (next.at - run.end.at >= MESSAGE_LEN_MIN as u64, self.offsets_of(next.at, &next.first)?.start)
                }
                None => (true, wanted.offsets.end),
            };
            // The damaged batch had an offset, unless it was a compressed message and the next run is its content.
            let has_offsets = run.end.offset < next_offset || (run.end.offset == next_offset && run.first.is_wrapper());
            // Among batches of format 2, a short run of old messages is a record's value.
            let has_format = !run.first.is_old() || begins_old || certain.is_some_and(|next| next.first.is_old());
            if has_room && has_offsets && has_format {
                self.confirmed_runs.insert(run.at);
                certain = Some(run);
            }
        }
        Ok(certain.map(|run| (run.at, run.first)))
    }

    /// Follows the run that begins with an intact batch, at most to the batch that reaches `horizon`.
    fn follow(&mut self, at: u64, first: BatchHeader, horizon: u64) -> io::Result<Run> {
        let mut run = Run { at, first, end: Boundary { at: at + first.size() as u64, offset: first.next_offset() } };
        while run.end.at < horizon
            && let Some(next) = self.header_at(run.end.at)?
            && self.is_worth_reading(run.end.at, &next)?
            && self.passes_checksum(run.end.at, &next)?
        {
            let after = run.end.at + next.size() as u64;
            // A damaged base offset disturbs the order once. If the file stays behind the run's first batch, the run was the
            // value of an old message, which ends with its value.
            let is_behind = |header: BatchHeader| header.base_offset < first.next_offset();
            if is_behind(next) && self.peek_header(after)?.is_none_or(|later| later.base_offset < run.end.offset) {
                break;
            }
            run.end = Boundary { at: after, offset: next.next_offset() };
        }
        Ok(run)
    }

    /// Finds the first batch with a valid checksum that is followed by the end or by a header that continues its offsets.
    fn next_candidate(&mut self, mut positions: Range<u64>, wanted: &Wanted) -> io::Result<Option<(u64, BatchHeader)>> {
        while self.wasted_bytes <= WASTED_PASSES_MAX * self.end
            && let Some(at) = self.next_possible_header(positions.clone())?
        {
            positions.start = at + 1;
            let Some(header) = self.header_at(at)?.filter(|header| wanted.includes(header)) else { continue };
            if !self.is_well_formed(at, &header)? {
                continue;
            }
            let after = at + header.size() as u64;
            let is_continued = wanted.trusts(&header)
                || after == self.end
                || self.peek_header(after)?.is_some_and(|next| next.base_offset >= header.next_offset());
            if is_continued && self.passes_checksum(at, &header)? {
                return Ok(Some((at, header)));
            }
        }
        Ok(None)
    }

    /// Skips the positions whose magic byte or length rules out a batch.
    fn next_possible_header(&mut self, Range { mut start, end }: Range<u64>) -> io::Result<Option<u64>> {
        while start < end {
            let lengths = (MESSAGE_LEN_MIN - LOG_OVERHEAD) as u64..self.end.saturating_sub(start);
            let bytes = self.bytes_at(start, READ_BYTES.start / 2)?;
            let is_possible = |head: &[u8]| {
                head[MAGIC_AT] <= 2
                    && lengths.contains(&u32::from_be_bytes([head[8], head[9], head[10], head[11]]).into())
            };
            match bytes.windows(MAGIC_AT + 1).position(is_possible) {
                Some(skipped) => return Ok(Some(start + skipped as u64).filter(|at| *at < end)),
                None if bytes.len() <= MAGIC_AT => break,
                None => start += (bytes.len() - MAGIC_AT) as u64,
            }
        }
        Ok(None)
    }

    /// Checks what is cheaper than a checksum. Almost any run of small numbers parses as the header of an old message, but
    /// the lengths of its key and its value rarely add up.
    fn is_well_formed(&mut self, at: u64, header: &BatchHeader) -> io::Result<bool> {
        if !header.is_old() {
            let has_count = (-1..=header.last_offset_delta).contains(&header.records_count.saturating_sub(1));
            return Ok(has_count && (0..0x80).contains(&header.attributes));
        }
        let end = at + header.size() as u64;
        // The key follows the attributes and, in format 1, the timestamp.
        let mut field = at + MAGIC_AT as u64 + if header.magic == 0 { 2 } else { 10 };
        for _ in ["key", "value"] {
            let mut length = [0; 4];
            if field + 4 > end || self.peek(field, &mut length)? < 4 || i32::from_be_bytes(length) < -1 {
                return Ok(false);
            }
            field += 4 + i32::from_be_bytes(length).max(0) as u64;
        }
        Ok(field == end && header.base_offset.is_known())
    }

    fn passes_checksum(&mut self, at: u64, header: &BatchHeader) -> io::Result<bool> {
        let is_valid = self.has_valid_checksum(at, header)?;
        self.wasted_bytes += if is_valid { 0 } else { header.size() as u64 };
        Ok(is_valid)
    }

    /// Like [`Scanner::header_at`], but it leaves the buffer where it is.
    fn peek_header(&self, at: u64) -> io::Result<Option<BatchHeader>> {
        let mut bytes = [0; HEADER_LEN];
        let len = self.peek(at, &mut bytes)?;
        Ok(BatchHeader::parse(&bytes[..len]).ok().filter(|header| at + header.size() as u64 <= self.end))
    }

    fn peek(&self, at: u64, out: &mut [u8]) -> io::Result<usize> {
        let skip = at.checked_sub(self.buffer_at).and_then(|skip| usize::try_from(skip).ok());
        let Some(buffered) = skip.and_then(|skip| self.buffer.get(skip..)?.get(..out.len())) else {
            return if at < self.end { self.file.read_at(out, at) } else { Ok(0) };
        };
        out.copy_from_slice(buffered);
        Ok(out.len())
    }
}

impl Wanted {
    fn includes(&self, header: &BatchHeader) -> bool {
        header.base_offset >= self.offsets.start && header.next_offset() <= self.offsets.end
    }

    fn trusts(&self, header: &BatchHeader) -> bool {
        self.is_salvage && !header.is_old()
    }
}
