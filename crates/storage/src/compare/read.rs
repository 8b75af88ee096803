//! Computes a digest from a log's segments on a worker. Like the scrub, it adds no records to the page cache.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::Offset;
use protocol::records::{Batch, Scratch};

use super::digest::{Digest, DigestBuilder, DigestQuery};
use super::messages::DigestRefusal;
use crate::Log;
use crate::aborts::AbortSearch;
use crate::disk::{DiskRef, OpenMode};
use crate::scan::{ReadMode, Scanner};
use crate::scrub::FILE_COST_BYTES;
use crate::segment::Segment;

/// A read ends with the batch that reaches this size.
const READ_BYTES: u64 = 4 << 20;
/// A larger batch is read only if a header follows it, because a damaged length can ask for the whole file.
const UNCONFIRMED_BYTES_MAX: usize = 4 << 20;

pub struct DigestRead {
    disk: DiskRef,
    dir: PathBuf,
    /// See [`Log::generation`].
    generation: Arc<()>,
    /// Detached segments, each with the offset at which it ends.
    segments: Vec<(Box<Segment>, Offset)>,
    /// The base offset of the active segment, if it has unflushed records. A direct read would block its appends.
    growing_segment: Option<Offset>,
    /// The first transactional batch takes this. The read then ends with that batch's segment at the latest.
    aborts: Option<AbortSearch>,
    builder: DigestBuilder,
    from: Offset,
    until: Offset,
    has_failed: bool,
}

impl DigestRead {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn run(&mut self) {
        let (mut budget, mut scratch) = (READ_BYTES, Scratch::default());
        let segments = std::mem::take(&mut self.segments);
        for (mut segment, end) in segments {
            match self.read_segment(&mut segment, end, &mut budget, &mut scratch) {
                Ok(true) if self.aborts.is_none() => return self.builder.skip_to(end),
                Ok(true) => self.builder.skip_to(end),
                Ok(false) => return,
                Err(_) => return self.has_failed = true,
            }
        }
    }

    /// Returns whether the read has reached the segment's end.
    fn read_segment(
        &mut self,
        segment: &mut Segment,
        end: Offset,
        budget: &mut u64,
        scratch: &mut Scratch,
    ) -> io::Result<bool> {
        let damaged = || io::Error::from(io::ErrorKind::InvalidData);
        let (offset, size) = (self.builder.next_offset(), u64::from(segment.size));
        if size == 0 {
            return Ok(true);
        }
        // If damage hides the offset, the read begins at the segment's start and fails or makes no progress.
        let mut at = if offset > segment.base_offset { u64::from(segment.cut_position(offset)?) } else { 0 };
        let file = self.disk.open(segment.path(), OpenMode::Read)?;
        let is_growing = self.growing_segment == Some(segment.base_offset);
        let mut scanner =
            Scanner::with_mode(file, size, if is_growing { ReadMode::Cache } else { ReadMode::CacheOrDisk });
        let mut stop_at = size;
        while at < stop_at && *budget > 0 && !self.builder.is_full() {
            let is_in_segment = |base: Offset, next: Offset| base >= segment.base_offset && next <= end;
            let header = scanner.header_at(at)?.filter(|h| is_in_segment(h.base_offset, h.next_offset()));
            let header = header.ok_or_else(damaged)?;
            let after = at + header.size() as u64;
            let (is_large, is_gap) =
                (header.size() > UNCONFIRMED_BYTES_MAX, header.base_offset > self.builder.next_offset());
            // The checksum covers neither the length nor the base offset, so the next batch has to confirm them.
            if (is_large || is_gap) && after < size {
                if scanner.header_at(after)?.map_or(is_large, |next| next.base_offset < header.next_offset()) {
                    return Err(damaged());
                }
            }
            if let Some(search) = self.aborts.take_if(|_| header.is_transactional()) {
                stop_at =
                    self.find_aborts(search, &mut scanner, (segment.base_offset, end), at..size.min(at + *budget))?;
                continue;
            }
            let batch = Batch::parse(scanner.bytes_at(at, header.size())?).map_err(|_| damaged())?;
            self.builder.add(&batch, scratch).map_err(|_| damaged())?;
            (at, *budget) = (after, budget.saturating_sub(header.size() as u64));
        }
        Ok(at == size && !self.builder.is_full())
    }

    /// Tells the builder which transactions of the batches that begin in `bytes` are aborted, as a consumer would learn it.
    /// Returns the position up to which that is known.
    fn find_aborts(
        &mut self,
        mut search: AbortSearch,
        scanner: &mut Scanner,
        (base, end): (Offset, Offset),
        bytes: Range<u64>,
    ) -> io::Result<u64> {
        let (mut at, until) = (bytes.start, self.until.min(end));
        while let Some(header) = scanner.header_at(at)?.filter(|header| at < bytes.end && header.base_offset < until) {
            if !scanner.has_valid_checksum(at, &header)? {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if !search.note(at, &header, scanner.bytes_at(at, header.size())?) {
                break;
            }
            at += header.size() as u64;
        }
        let aborts = search.finish(&*self.disk, base, self.builder.next_offset()..until)?;
        self.builder.set_aborted(aborts.list.iter().map(|txn| (txn.first_offset, txn.producer_id)));
        Ok(aborts.limit.map_or(at, |(limit, _)| limit))
    }
}

impl Log {
    /// Whether the log knows of damage, or suspects some. Its differences from other replicas are then no news.
    pub fn knows_of_damage(&self) -> bool {
        self.damage().is_some() || self.damaged_ranges().next().is_some() || self.has_suspects()
    }

    pub fn plan_digest(&self, query: DigestQuery, high_watermark: Offset) -> Result<DigestRead, DigestRefusal> {
        if self.knows_of_damage() {
            return Err(DigestRefusal::Damaged);
        }
        let stable = self.last_stable_offset(high_watermark.min(self.written_end()));
        let mut builder = DigestBuilder::new(query, self.log_start, stable);
        builder.skip_to(self.first_segment_base());
        let (offset, mut segments, mut bytes) = (builder.next_offset(), Vec::new(), 0);
        let first = self.base_of_segment(offset);
        for (&base, segment) in self.segments.range(first..).take_while(|(base, _)| **base < query.until.min(stable)) {
            if bytes >= READ_BYTES || builder.is_full() {
                break;
            }
            segments.push((segment.detach(offset, None), self.segment_end(base).min(self.next_offset)));
            bytes += FILE_COST_BYTES + if base < offset { 0 } else { u64::from(segment.size) };
        }
        Ok(DigestRead {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            generation: self.generation().clone(),
            segments,
            growing_segment: (self.recovery_point < self.next_offset).then(|| self.base_of_segment(self.next_offset)),
            aborts: Some(self.abort_search(first)),
            builder,
            from: query.from,
            until: query.until.min(stable),
            has_failed: false,
        })
    }

    /// Takes the result of a read that a worker has run.
    pub fn finish_digest(&self, read: DigestRead) -> Result<Digest, DigestRefusal> {
        let mut digest = read.builder.finish();
        // Retention may have deleted a file or a transaction index during the read.
        let is_cut = self.log_start > digest.log_start && self.log_start > read.from;
        digest.log_start = self.log_start;
        digest.was_cleaned |= self.cleaned_upto().is_some();
        match () {
            _ if is_cut || !Arc::ptr_eq(&read.generation, self.generation()) => Err(DigestRefusal::NotReady),
            _ if read.has_failed || self.knows_of_damage() => Err(DigestRefusal::Damaged),
            _ if digest.next_offset <= read.from => Err(DigestRefusal::NotReady),
            _ => Ok(digest),
        }
    }
}
