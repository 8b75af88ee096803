//! Answers a replica that repairs itself. Unlike a consumer, it learns where this log's own damage ends, and it gets records
//! above the high watermark and from the quarantine.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::{LeaderEpoch, Offset};

use super::cursor::BatchCursor;
use super::strays::Strays;
use crate::damage::{Hole, HoleKind};
use crate::disk::{DiskRef, OpenMode};
use crate::placeholder::is_thinned;
use crate::quarantine::Entry;
use crate::scan::ReadMode;
use crate::scrub::has_listed_epoch;
use crate::segment::Segment;
use crate::{EpochEnd, EpochEntry, Log};

/// An answer comes from at most this many segments.
const SEGMENTS_MAX: usize = 8;

/// A source's description of its answer to a request for the batches from an offset on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceReport {
    /// If this lies above the requested offset, the answer has no batches: the source cannot tell what belongs below it.
    pub hole_end: Offset,
    /// Below this offset the source's log has no other batches, and no known damage explains that.
    pub end: Offset,
    /// Batches below this offset are committed, and agree with the source's leader epochs.
    pub confirmed_end: Offset,
    pub log_end: Offset,
    /// The batches come from the quarantine or from a damaged part of the log.
    pub is_suspect: bool,
    /// A cleaner may have removed records at the wanted offset.
    pub is_compacted: bool,
    /// The source's broker counts how often a rebuild or the cleaner has replaced segments.
    pub rewrites: u32,
    /// See [`Log::user_deleted_end`]. Earlier releases do not send it.
    pub user_deleted_end: Option<Offset>,
    /// No cleaner that has left gaps in this log has seen records beyond this. An unknown epoch is −1. Earlier releases do not send it.
    pub cleanable_end: Option<EpochEnd>,
}

impl SourceReport {
    /// Whether the answer to a request for this offset has batches, and its source suspects them.
    pub fn has_suspect_batches(&self, offset: Offset) -> bool {
        self.is_suspect && self.hole_end <= offset
    }

    pub fn encode(&self) -> Vec<u8> {
        let offsets = [self.hole_end, self.end, self.confirmed_end].into_iter().flat_map(|end| end.0.to_be_bytes());
        let flags = [self.is_suspect, self.is_compacted].map(u8::from);
        let ends = std::iter::once(self.log_end).chain(self.user_deleted_end).flat_map(|end| end.0.to_be_bytes());
        let mut bytes: Vec<u8> = offsets.chain(flags).chain(self.rewrites.to_be_bytes()).chain(ends).collect();
        if let Some(EpochEnd { epoch, end_offset }) = self.user_deleted_end.and(self.cleanable_end) {
            bytes.extend([end_offset.0, epoch.0.into()].into_iter().flat_map(i64::to_be_bytes));
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<SourceReport> {
        let number = |at: usize| Some(i64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let offset = |at: usize| number(at).map(Offset);
        let (is_suspect, is_compacted) = (*bytes.get(24)? != 0, *bytes.get(25)? != 0);
        Some(SourceReport {
            hole_end: offset(0)?,
            end: offset(8)?,
            confirmed_end: offset(16)?,
            log_end: offset(30)?,
            user_deleted_end: offset(38),
            cleanable_end: offset(46)
                .zip(number(54))
                .map(|(end_offset, epoch)| EpochEnd { epoch: LeaderEpoch(epoch as i32), end_offset }),
            is_suspect,
            is_compacted,
            rewrites: u32::from_be_bytes(*bytes.get(26..)?.first_chunk()?),
        })
    }
}

pub struct SourceAnswer {
    pub batches: Vec<u8>,
    pub report: SourceReport,
    pub log_start: Offset,
    generation: Arc<()>,
}

impl SourceAnswer {
    /// Whether the source has nothing, because its log ends before the requested offset.
    pub fn is_beyond_log(&self) -> bool {
        self.batches.is_empty() && self.report.hole_end > self.report.end && self.report.end >= self.report.log_end
    }
}

/// A worker runs this on detached segments.
pub struct SourceRead {
    disk: DiskRef,
    dir: PathBuf,
    offset: Offset,
    bytes_max: usize,
    /// Each segment with the base offset of the next one.
    segments: Vec<(Box<Segment>, Offset)>,
    written_end: Offset,
    holes: Vec<Hole>,
    epochs: Vec<EpochEntry>,
    strays: Strays,
    answer: SourceAnswer,
}

impl Log {
    pub fn read_for_repair(
        &self,
        (offset, bytes_max): (Offset, usize),
        high_watermark: Offset,
        quarantine: &[Entry],
    ) -> Box<SourceRead> {
        let (written_end, epochs) = (self.written_end(), self.epochs.entries().to_vec());
        let segments = self.segments.range(self.base_of_segment(offset)..).take_while(|(base, _)| **base < written_end);
        let segments = segments.map(|(base, segment)| (segment.detach(offset, None), self.segment_end(*base)));
        // The gaps that the log is fetching in place of its lost end may become a hole.
        let holes: Vec<Hole> =
            self.holes().iter().cloned().chain(self.lost_end.as_ref().and_then(|lost| lost.hole())).collect();
        // The high watermark can be too low after a crash, but a cleaner never reads the active segment.
        let end_offset = high_watermark.max(self.base_of_segment(Offset::MAX));
        let report = SourceReport {
            hole_end: offset,
            end: offset,
            confirmed_end: high_watermark,
            log_end: written_end,
            is_suspect: false,
            is_compacted: self.may_have_gap_before(offset.saturating_add(1)),
            rewrites: 0,
            user_deleted_end: Some(self.user_deleted_end()),
            cleanable_end: Some(EpochEnd {
                epoch: self.epochs.epoch_at(end_offset - 1).unwrap_or(LeaderEpoch::NONE),
                end_offset,
            }),
        };
        // The epochs say nothing about records beyond the log end, so the receiver checks those.
        let known_epochs = if offset < written_end { epochs.clone() } else { Vec::new() };
        Box::new(SourceRead {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            offset,
            bytes_max,
            segments: segments.take(SEGMENTS_MAX).collect(),
            written_end,
            holes,
            epochs,
            strays: Strays::new(self.disk.clone(), quarantine, known_epochs),
            answer: SourceAnswer {
                batches: Vec::new(),
                report,
                log_start: self.log_start,
                generation: self.generation().clone(),
            },
        })
    }

    /// Whether this log reaches all records for which the source's cleaner may have removed earlier values. Otherwise a rebuild would drop
    /// those values without having their replacements, which an unclean election can then take away.
    pub fn covers_compaction_of(&self, source: &SourceReport) -> bool {
        let theirs =
            source.cleanable_end.unwrap_or(EpochEnd { epoch: LeaderEpoch::NONE, end_offset: source.confirmed_end });
        if !theirs.epoch.is_known() || self.epochs.latest().is_none() {
            return theirs.end_offset <= self.next_offset;
        }
        let ours = self.epochs.end_offset_for(theirs.epoch, self.next_offset);
        ours.is_some_and(|ours| ours.epoch == theirs.epoch && ours.end_offset >= theirs.end_offset)
    }

    /// Whether the files were not rewritten while a worker read the answer.
    pub fn still_has_answer(&self, answer: &SourceAnswer) -> bool {
        Arc::ptr_eq(&answer.generation, self.generation())
    }
}

impl SourceRead {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn run(mut self) -> io::Result<SourceAnswer> {
        if self.offset < self.answer.log_start {
            self.answer.report.hole_end = self.answer.log_start;
            return Ok(self.answer);
        }
        let hole_end = match self.segments.is_empty() {
            _ if self.offset >= self.written_end => Some(Offset::MAX),
            true => Some(self.written_end),
            false => match self.read_log(ReadMode::Cache)? {
                // The other replica may give these offsets up, and the disk can be intact below a damaged page.
                Some(_) if self.answer.report.end == self.offset => self.read_log(ReadMode::Disk)?,
                hole_end => hole_end,
            },
        };
        if let Some(hole_end) = hole_end.filter(|_| self.answer.report.end == self.offset) {
            self.read_quarantine(hole_end)?;
        }
        Ok(self.answer)
    }

    /// Returns the end of the hole at which the answer ends, if it ends at one.
    fn read_log(&mut self, mode: ReadMode) -> io::Result<Option<Offset>> {
        let SourceAnswer { batches, report, .. } = &mut self.answer;
        for (segment, segment_end) in &mut self.segments {
            let (at, floor) = start_near(segment, report.end)?;
            let (bytes, offsets) = (at..u64::from(segment.size), floor..*segment_end);
            let mut cursor = match mode {
                ReadMode::Disk => BatchCursor::direct(self.disk.open(segment.path(), OpenMode::Read)?, bytes, offsets),
                _ => BatchCursor::new(segment.file()?, bytes, offsets),
            };
            while report.end < *segment_end {
                if report.end >= self.written_end || batches.len() >= self.bytes_max {
                    return Ok(None);
                }
                let found = cursor.seek(report.end)?;
                let gap = report.end..found.map_or(*segment_end, |found| found.first_offset).min(self.written_end);
                if !gap.is_empty() && cursor.skipped().is_some() {
                    return Ok(Some(gap.end));
                }
                // The part of a gap before its first hole is the cleaner's work.
                let hole_starts = self.holes.iter().filter(|hole| hole.overlaps(&gap)).map(|hole| hole.offsets.start);
                if let Some(start) = hole_starts.min() {
                    report.end = report.end.max(start);
                    return Ok(Some(gap.end));
                }
                report.end = report.end.max(gap.end);
                let Some(found) = found.filter(|found| found.header.next_offset() <= self.written_end) else { break };
                let mut holes =
                    self.holes.iter().filter(|hole| hole.overlaps(&(found.first_offset..found.header.next_offset())));
                let is_suspect = holes.any(|hole| hole.kind != HoleKind::Sparse || is_thinned(&found.header));
                if !batches.is_empty() && is_suspect != report.is_suspect {
                    return Ok(None);
                }
                if is_suspect || !has_listed_epoch(&found.header, &self.epochs) {
                    report.confirmed_end = report.confirmed_end.min(found.first_offset);
                }
                batches.extend_from_slice(cursor.batch(&found)?.bytes);
                (report.end, report.is_suspect) = (found.header.next_offset(), is_suspect);
            }
        }
        Ok(None)
    }

    /// The answer has the batches that follow each other directly, or else says where the next one begins.
    fn read_quarantine(&mut self, hole_end: Offset) -> io::Result<()> {
        let SourceAnswer { batches, report, .. } = &mut self.answer;
        (report.is_suspect, report.confirmed_end) = (true, Offset::NONE);
        while batches.len() < self.bytes_max {
            let floor = if batches.is_empty() { Offset::ZERO } else { report.end };
            match self.strays.find(&(report.end..hole_end), floor)? {
                Some(stray) if stray.1.first_offset <= report.end => {
                    batches.extend_from_slice(self.strays.batch(&stray)?.bytes);
                    report.end = stray.1.header.next_offset();
                }
                _ if !batches.is_empty() => break,
                later => {
                    report.hole_end = later.map_or(hole_end, |(_, found)| found.first_offset);
                    break;
                }
            }
        }
        Ok(())
    }
}

/// The position and offset of a batch that is known to lie at `offset` or directly before it, or else of the segment's first.
fn start_near(segment: &mut Segment, offset: Offset) -> io::Result<(u64, Offset)> {
    let (mut at, mut floor) = (0, segment.base_offset);
    for offset in [offset, offset - 1].into_iter().filter(|offset| *offset > segment.base_offset).collect::<Vec<_>>() {
        let position = segment.position_of(offset)?;
        let header = segment.header_at(position)?;
        if let Some(header) = header.filter(|header| (header.base_offset..header.next_offset()).contains(&offset)) {
            (at, floor) = (position, header.base_offset);
        }
    }
    Ok((u64::from(at), floor))
}
