//! Writes the new segments of a rebuild beside the old ones.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::records::{Batch, BatchHeader};

use crate::disk::{DiskRef, OpenMode};
use crate::disposal::SideFiles;
use crate::index::Stamp;
use crate::segment::{REBUILT, REBUILT_SUFFIXES, Segment, file_name};
use crate::writes::WriteQueue;
use crate::{EpochEntry, LogConfig};

const BUFFER_BYTES: usize = 1 << 20;

pub(super) struct NewSegment {
    pub base: Offset,
    pub size: u64,
    pub max_timestamp: Option<Stamp>,
    /// The bytes that come unchanged from the old segment with the same base offset.
    pub own_bytes: u64,
    /// It equals the old segment, and its files were removed again.
    pub is_unchanged: bool,
}

/// Invariant: each old segment has a new one with the same base offset, unless a new batch spans that offset.
pub(super) struct Output {
    disk: DiskRef,
    dir: PathBuf,
    config: LogConfig,
    /// The base offsets of the old segments that have not been reached.
    old_bases: VecDeque<Offset>,
    /// The last one is open while there is a `writer`.
    pub segments: Vec<NewSegment>,
    writer: Option<Box<Segment>>,
    buffer: Vec<u8>,
    headers: Vec<BatchHeader>,
    /// The first segment begins here even if its first batch begins later, so that the log keeps its start.
    start: Offset,
    /// No further batch may begin below this offset.
    pub end: Offset,
    /// The end of the last gap between the batches.
    pub gap_end: Option<Offset>,
    pub last: Option<BatchHeader>,
    pub records: i64,
    /// The offsets at which the batches change their leader epoch.
    pub epochs: Vec<EpochEntry>,
}

impl Output {
    pub fn new(
        disk: DiskRef,
        dir: &Path,
        config: &LogConfig,
        old_bases: VecDeque<Offset>,
        (start, end): (Offset, Offset),
    ) -> Output {
        // A full time index would lose its last entry, which holds the segment's largest timestamp.
        let index_bytes = config.index_bytes.saturating_mul(2).saturating_add(64);
        Output {
            disk,
            dir: dir.to_owned(),
            config: LogConfig { index_bytes, ..config.clone() },
            old_bases,
            segments: Vec::new(),
            writer: None,
            buffer: Vec::new(),
            headers: Vec::new(),
            start,
            end,
            gap_end: None,
            last: None,
            records: 0,
            epochs: Vec::new(),
        }
    }

    /// `home` is the base offset of the old segment that has the very same batch, if one does.
    pub fn append(&mut self, batch: &Batch<'_>, first_offset: Offset, home: Option<Offset>) -> io::Result<()> {
        let header = batch.header;
        let is_before_old =
            self.old_bases.front().is_some_and(|base| (self.start + 1..=header.base_offset).contains(base));
        if self.segments.is_empty() && is_before_old && self.end < self.start.max(Offset(1)) {
            // Compaction or a loss has left nothing of the log's first segment.
            self.begin_segment(self.start)?;
        }
        self.pass_old_bases(header.base_offset)?;
        let open = self.segments.last().filter(|_| self.writer.is_some());
        let needs_roll = open.is_none_or(|open| {
            let size = open.size + batch.bytes.len() as u64;
            let is_old = home == Some(open.base) && open.size == open.own_bytes;
            let is_full = open.size > 0 && !is_old && size > self.config.segment_bytes.min(i32::MAX as u64);
            is_full || header.last_offset() - open.base > i64::from(i32::MAX)
        });
        if needs_roll {
            // After a power loss, a gap between two segments looks like lost data.
            let base = if self.last.is_some() { self.end } else { self.start.min(first_offset) };
            let is_free = self.segments.last().is_none_or(|last| last.base < base);
            let is_in_reach = header.last_offset() - base <= i64::from(i32::MAX);
            self.begin_segment(if is_free && is_in_reach { base } else { first_offset })?;
        }
        let open = self.segments.last_mut().expect("begun above");
        open.size += batch.bytes.len() as u64;
        open.own_bytes += if home == Some(open.base) { batch.bytes.len() as u64 } else { 0 };
        self.buffer.extend_from_slice(batch.bytes);
        self.headers.push(header);
        self.records += i64::from(header.records_count);
        if self.epochs.last().is_none_or(|last| last.epoch < header.partition_leader_epoch) {
            self.epochs.push(EpochEntry { epoch: header.partition_leader_epoch, start_offset: first_offset });
        }
        if first_offset > self.end {
            self.gap_end = Some(first_offset);
        }
        (self.end, self.last) = (header.next_offset(), Some(header));
        if self.buffer.len() >= BUFFER_BYTES { self.write() } else { Ok(()) }
    }

    fn pass_old_bases(&mut self, upto: Offset) -> io::Result<()> {
        while let Some(base) = self.old_bases.pop_front_if(|base| *base <= upto) {
            if self.last.is_none() || base >= self.end {
                self.begin_segment(base)?;
            }
        }
        Ok(())
    }

    fn begin_segment(&mut self, base: Offset) -> io::Result<()> {
        self.seal()?;
        // An abandoned rebuild may have left files.
        self.remove_files(base)?;
        let writes = WriteQueue::new(self.disk.clone());
        self.writer = Some(Segment::create_as(&writes, &self.dir, base, REBUILT, &self.config, 0)?);
        self.segments.push(NewSegment { base, size: 0, max_timestamp: None, own_bytes: 0, is_unchanged: false });
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        if let Some(writer) = self.writer.as_mut().filter(|_| !self.headers.is_empty()) {
            writer.append((&[], (&self.buffer).into()), &self.headers, &self.config)?;
        }
        self.buffer.clear();
        self.headers.clear();
        Ok(())
    }

    fn seal(&mut self) -> io::Result<()> {
        self.write()?;
        let (Some(mut writer), Some(segment)) = (self.writer.take(), self.segments.last_mut()) else { return Ok(()) };
        segment.max_timestamp = writer.max_timestamp;
        writer.seal()
    }

    fn files(&self, base: Offset) -> [PathBuf; REBUILT_SUFFIXES.len()] {
        REBUILT_SUFFIXES.map(|suffix| self.dir.join(file_name(base, suffix) + REBUILT))
    }

    fn remove_files(&self, base: Offset) -> io::Result<()> {
        self.files(base).iter().try_for_each(|path| self.disk.remove_side_file(path))
    }

    /// Removes the sealed segments that equal their old ones. `old_bytes` returns the size that such a segment has.
    pub fn drop_unchanged(&mut self, old_bytes: impl Fn(Offset) -> Option<u64>) -> io::Result<()> {
        for index in 0..self.segments.len() - usize::from(self.writer.is_some()) {
            let NewSegment { base, size, own_bytes, is_unchanged, .. } = self.segments[index];
            if !is_unchanged && size == own_bytes && old_bytes(base) == Some(size) {
                self.remove_files(base)?;
                self.segments[index].is_unchanged = true;
            }
        }
        Ok(())
    }

    /// Seals the last segment. An old segment from which no batch is left gets an empty one.
    pub fn finish(&mut self) -> io::Result<()> {
        self.pass_old_bases(Offset::MAX)?;
        self.seal()
    }

    pub fn sync(&self) -> io::Result<()> {
        let changed = self.segments.iter().filter(|segment| !segment.is_unchanged);
        let mut files = changed.flat_map(|segment| self.files(segment.base));
        files.try_for_each(|path| self.disk.open(&path, OpenMode::ReadWrite)?.sync())
    }
}
