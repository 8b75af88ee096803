//! Searches in a segment, by offset and by timestamp.
//!
//! A search by offset follows the headers from an index entry on. If they contradict each other, it starts again, verifies
//! each batch and passes over damaged bytes.

use std::io;

use protocol::Offset;
use protocol::records::BatchHeader;

use super::{Segment, TailBatch};
use crate::scan::Step;
use crate::scrub::Boundary;

impl Segment {
    /// The segment's indexes cannot address this offset or a later one.
    pub(crate) fn offset_limit(&self) -> Offset {
        self.base_offset.saturating_add(i64::from(i32::MAX) + 1)
    }

    /// Finds the first batch whose last offset is at or above `offset`. If there is none, `Err` holds the segment's end, or
    /// the position of damaged bytes that may have held the offset.
    pub(super) fn locate(&mut self, offset: Offset) -> io::Result<Result<TailBatch, u32>> {
        if self.cached_position(offset).is_some() {
            return self.locate_by_headers(offset);
        }
        let found = self.locate_by_headers(offset)?;
        let is_sound = match found {
            // A batch with a damaged header can claim the offsets of the next one.
            Ok(batch) => {
                let size = self.header_at(batch.at)?.map_or(0, |header| header.size() as u32);
                self.header_at(batch.at + size)?.is_none_or(|next| next.base_offset >= batch.next_offset())
            }
            Err(at) => at >= self.size,
        };
        if is_sound { Ok(found) } else { self.locate_verified(offset, self.offset_limit()) }
    }

    /// Like [`Segment::locate`], but it trusts no batch without its checksum. The next segment begins at `next_base`.
    pub(super) fn locate_verified(&mut self, offset: Offset, next_base: Offset) -> io::Result<Result<TailBatch, u32>> {
        let (mut here, mut scanner) = (self.boundary_before(offset)?, self.scanner()?);
        while here.at < u64::from(self.size) {
            here = match scanner.step(here, next_base.min(self.offset_limit()))? {
                Step::Intact(header) if header.last_offset() >= offset => {
                    return Ok(Ok(TailBatch::on_disk(here.at as u32, &header)));
                }
                Step::Intact(header) => here.after(&header),
                Step::Damaged(_, to) if offset < to.offset => return Ok(Err(here.at as u32)),
                Step::Damaged(_, to) => to,
            };
        }
        Ok(Err(self.size))
    }

    /// Like [`Segment::locate`], but it ends at the first damaged header.
    pub(super) fn locate_by_headers(&mut self, offset: Offset) -> io::Result<Result<TailBatch, u32>> {
        if self.tail.front().is_some_and(|first| first.base_offset <= offset) {
            return Ok(self.cached_batch(offset).ok_or(self.size));
        }
        if self.size == 0 {
            return Ok(Err(0));
        }
        self.load_index()?;
        let (mut at, mut next) = self.confirmed_start(offset)?;
        let (mut expected, mut disorder_at, mut previous) = (self.base_offset, None, None);
        while let Some(header) = next {
            let end = at.saturating_add(header.size() as u32);
            // Logs rarely return to an old format, but a damaged length can lead to such a message in a record's value.
            if let Some((at, before)) = previous.filter(|(_, before): &(u32, BatchHeader)| header.magic < before.magic)
                && !self.scanner()?.has_valid_checksum(u64::from(at), &before)?
            {
                return Ok(Err(at));
            }
            if header.base_offset < expected {
                disorder_at.get_or_insert(at);
            } else if header.last_offset() >= offset {
                // The checksum does not cover base offsets, so the neighbours have to confirm a gap.
                let is_gap = header.base_offset > offset;
                if is_gap && self.header_at(end)?.is_some_and(|next| next.base_offset < header.next_offset()) {
                    disorder_at.get_or_insert(at);
                }
                if let Some((at, header)) = previous.filter(|_| is_gap)
                    && !self.scanner()?.has_valid_checksum(u64::from(at), &header)?
                {
                    disorder_at.get_or_insert(at);
                }
                let batch = TailBatch::on_disk(at, &header);
                return Ok(disorder_at.filter(|_| is_gap).map_or(Ok(batch), Err));
            }
            previous = Some((at, header));
            (at, expected, next) = (end, expected.max(header.next_offset()), self.header_at(end)?);
        }
        Ok(Err(disorder_at.unwrap_or(at)))
    }

    /// The nearest index position before an offset that the batch there confirms, and the header of
    /// that batch.
    pub(super) fn search_start(&mut self, offset: Offset) -> io::Result<(u32, Option<BatchHeader>)> {
        let mut candidate = self.index.floor_entry(offset);
        while let Some(entry) = candidate {
            candidate = self.index.floor_entry(entry.offset - 1);
            // Older followers of Apache Kafka index a run of batches by its first position and its last offset.
            let offsets = candidate.map_or(self.base_offset, |before| before.offset + 1)..=entry.offset;
            if let Some(header) = self.header_at(entry.at)?.filter(|header| offsets.contains(&header.last_offset())) {
                return Ok((entry.at, Some(header)));
            }
        }
        Ok((0, self.header_at(0)?))
    }

    /// Like [`Segment::search_start`], but it goes back one more entry if the batch ends below the offset of its entry. A
    /// damaged base offset explains that too, and only the batch before it can show which is the case.
    fn confirmed_start(&mut self, offset: Offset) -> io::Result<(u32, Option<BatchHeader>)> {
        let (at, header) = self.search_start(offset)?;
        let is_exact = |header: &BatchHeader| self.index.floor(header.last_offset()) == at;
        match header.filter(|header| !is_exact(header)) {
            // A damaged header must not send the search forward.
            Some(header) => self.search_start(header.last_offset().min(offset)),
            None => Ok((at, header)),
        }
    }

    /// A place at or before the batch of an offset, from which a search can verify the batches.
    pub(crate) fn boundary_before(&mut self, offset: Offset) -> io::Result<Boundary> {
        self.load_index()?;
        let (at, header) = self.confirmed_start(offset)?;
        let offset = header.filter(|_| at > 0).map_or(self.base_offset, |header| header.base_offset);
        Ok(Boundary { at: u64::from(at), offset })
    }

    /// A place before the first batch whose largest timestamp is at or above `timestamp`.
    pub(crate) fn boundary_before_timestamp(&mut self, timestamp: i64) -> io::Result<Boundary> {
        self.load_time_index()?;
        let mut entry = self.time_index.floor_entry(timestamp);
        while let Some(stamp) = entry {
            // No checksum covers an entry, so its batch has to confirm it.
            let at = self.position_of(stamp.offset)?;
            if self.header_at(at)?.is_some_and(|header| header.max_timestamp == stamp.timestamp) {
                return self.boundary_before(stamp.offset);
            }
            entry = self.time_index.floor_entry(stamp.timestamp);
        }
        Ok(Boundary { at: 0, offset: self.base_offset })
    }
}
