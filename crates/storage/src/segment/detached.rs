//! Copies of a segment for a worker's read, and the verification of what such a read returns.

use std::collections::VecDeque;
use std::io;

use protocol::Offset;
use protocol::records::BatchHeader;
use protocol::time::Now;

use super::{Segment, TailBatch};
use crate::cold::{COPY_BYTES_MAX, KEPT_BYTES_MAX, RecordQuery};
use crate::log::ReadPlan;
use crate::scan::WHOLE_BATCH_BYTES_MAX;
use crate::writes::WriteQueue;

/// A batch stays in the page cache for at least this long after its write. Later, a cached page may be one that read-ahead has loaded
/// from a damaged disk.
const FRESH_SECONDS: u32 = 5;

impl Segment {
    /// See [`crate::Log::is_hot`].
    pub(crate) fn is_hot(&self, offset: Offset, now: Now) -> bool {
        let (Some(first), Some(file)) = (self.cached_batch(offset), self.opened()) else { return false };
        ((now.wall_ms / 1_000) as u32).wrapping_sub(first.written_seconds) < FRESH_SECONDS && file.is_local()
    }

    /// A copy that can search for `offset`, or for `timestamp` from there. It takes only that part of a loaded index, and
    /// it writes nothing.
    pub(crate) fn detach(&self, offset: Offset, timestamp: Option<i64>) -> Box<Segment> {
        // Without the time index, the caller cannot know the offset at which a search by timestamp begins.
        let knows_offset = timestamp.is_none() || self.time_index.is_loaded();
        Box::new(Segment {
            writes: WriteQueue::discarding(self.writes.disk().clone()),
            file: self.file.for_reader(),
            index: match knows_offset {
                true => self.index.excerpt(|entry| entry.offset <= offset),
                false => self.index.unloaded_copy(),
            },
            time_index: self.time_index.excerpt(|entry| timestamp.is_none_or(|wanted| entry.timestamp < wanted)),
            age_check: None,
            tombstone_bytes: None,
            was_used: false,
            tail: VecDeque::from_iter(self.cached_batch(offset).filter(|_| timestamp.is_none())),
            ..*self
        })
    }

    /// Makes a detached copy give back no index entries, unless it has rebuilt them.
    pub(crate) fn drop_loaded_indexes(&mut self) {
        if !self.writes.has_discarded() {
            self.unload_indexes();
        }
    }

    /// Keeps what a detached copy has read. Returns whether it has rebuilt the indexes, whose files are then due.
    pub(crate) fn adopt_indexes(&mut self, mut detached: Box<Segment>) -> bool {
        let is_rebuilt = detached.writes.has_discarded();
        if is_rebuilt {
            detached.index.mark_unwritten();
            detached.time_index.mark_unwritten();
            self.time_source = detached.time_source;
        }
        // The segment may have unloaded an index of which the copy has only an excerpt.
        if is_rebuilt || (!self.index.is_loaded() && detached.index.is_complete()) {
            self.index = detached.index;
        }
        if is_rebuilt {
            (self.time_index, self.max_timestamp) = (detached.time_index, detached.max_timestamp);
        } else if !self.time_index.is_loaded() {
            self.max_timestamp = self.max_timestamp.or(detached.max_timestamp);
            if detached.time_index.is_complete() {
                self.time_index = detached.time_index;
            }
        }
        self.first_timestamp = self.first_timestamp.or(detached.first_timestamp);
        self.was_used |= detached.was_used;
        is_rebuilt
    }

    /// Reads and verifies whole batches. Returns them, if there are any, and an offset near the damage that has ended them.
    /// `accept` gets each batch with its position, and can end the read before it. It gets no bytes of a large batch.
    // DIFFERS: Kafka sends a segment's bytes unchecked, so consumers and followers get a damaged batch. Here older records
    // are verified before they are sent.
    pub(crate) fn load(
        &mut self,
        query: &RecordQuery,
        next_base: Offset,
        kept_batch_bytes_max: usize,
        accept: &mut impl FnMut(u64, &BatchHeader, &[u8]) -> bool,
    ) -> io::Result<(Option<ReadPlan>, Option<Offset>)> {
        let mut loaded = (None, None);
        if let Ok(first) = self.locate(query.offset)? {
            loaded = self.load_from(first, query, next_base, kept_batch_bytes_max, accept)?;
            if !matches!(loaded, (None, Some(_))) {
                return Ok(loaded);
            }
        }
        // A damaged header may have claimed the offset, or its length may have led to the segment's end.
        match self.locate_verified(query.offset, next_base)? {
            Ok(first) => self.load_from(first, query, next_base, kept_batch_bytes_max, accept),
            Err(at) => Ok((None, (at < self.size).then_some(query.offset).or(loaded.1))),
        }
    }

    fn load_from(
        &mut self,
        TailBatch { base_offset, at: from, .. }: TailBatch,
        query: &RecordQuery,
        next_base: Offset,
        kept_batch_bytes_max: usize,
        accept: &mut impl FnMut(u64, &BatchHeader, &[u8]) -> bool,
    ) -> io::Result<(Option<ReadPlan>, Option<Offset>)> {
        let (file, mut scanner) = (self.file()?, self.scanner()?);
        let is_kept = query.with_bytes || file.raw_fd().is_none() || !file.knows_memory();
        let bytes_max = if is_kept { KEPT_BYTES_MAX.min(query.bytes_max as usize) } else { query.bytes_max as usize };
        let (from, size) = (u64::from(from), u64::from(self.size));
        let (mut at, mut expected, mut kept, mut damage) = (from, base_offset, Vec::new(), None);
        // The first batch is checked in any case, because its own offset may be the damage.
        while at < size && (at == from || expected < query.upto) {
            let header = scanner.header_at(at)?.filter(|h| h.base_offset >= expected && h.next_offset() <= next_base);
            let Some(header) = header else {
                damage = Some(expected);
                break;
            };
            let end = at + header.size() as u64;
            if at > from && (end - from) as usize > bytes_max {
                break;
            }
            // The checksum does not cover a base offset, so the next batch has to confirm a gap.
            let is_gap = header.base_offset > expected && !header.is_old();
            let goes_back =
                is_gap && scanner.header_at(end)?.is_some_and(|next| next.base_offset < header.next_offset());
            let keeps = (is_kept && header.size() <= kept_batch_bytes_max) || end - from <= u64::from(COPY_BYTES_MAX);
            kept.reserve(if keeps { header.size() } else { 0 });
            let keep = |piece: &[u8]| kept.extend_from_slice(if keeps { piece } else { &[] });
            if goes_back || !scanner.verify(at, &header, keep)? {
                damage = Some(expected);
                break;
            }
            let bytes = if header.size() <= WHOLE_BATCH_BYTES_MAX { scanner.bytes_at(at, header.size())? } else { &[] };
            if header.base_offset >= query.upto || !accept(at, &header, bytes) {
                break;
            }
            (at, expected) = (end, header.next_offset());
        }
        let len = (at - from) as u32;
        kept.truncate(len as usize);
        let loaded = (kept.len() == len as usize).then_some(kept);
        let file = loaded.is_none().then_some(file);
        Ok(((len > 0).then_some(ReadPlan { file, at: from, len, base_offset, loaded }), damage))
    }
}
