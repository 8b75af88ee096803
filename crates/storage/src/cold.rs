//! Reads of data that is not in the page cache. A thread that must not block has a worker run them
//! first, and then finds the same bytes in the cache.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchHeader, HEADER_LEN};

use crate::Log;
use crate::disk::{DiskRef, OpenMode};
use crate::index::{Index, Position};
use crate::log::ReadPlan;
use crate::retention::AgeCheck;
use crate::segment::{Segment, file_name};

/// Data this close to the end of a segment is assumed to be cached if its first byte is.
const RECENT_BYTES: u32 = 4 << 20;
const STEP_BYTES: usize = 256 << 10;
/// The distance that a read may have to scan from an index entry to its batch.
const SEARCH_BYTES: u32 = 64 << 10;

/// A read for a thread that may block.
pub enum ReadWork {
    Bytes(ReadPlan),
    /// A range of a file that is not open yet.
    File {
        disk: DiskRef,
        path: PathBuf,
        at: u64,
        len: usize,
    },
    /// Loads data into the page cache and returns no bytes. Errors are ignored, because the real
    /// read meets them again.
    Warm(Vec<ColdRead>),
}

impl ReadWork {
    /// A path on the disk that the work uses, if it is known.
    pub fn path(&self) -> Option<&Path> {
        match self {
            ReadWork::Bytes(_) => None,
            ReadWork::File { path, .. } => Some(path),
            ReadWork::Warm(reads) => {
                let read = reads.first()?;
                read.files.first().or(read.records.first().map(|records| &records.path)).map(PathBuf::as_path)
            }
        }
    }

    pub fn run(self) -> io::Result<Vec<u8>> {
        match self {
            ReadWork::Bytes(plan) => plan.bytes(),
            ReadWork::File { disk, path, at, len } => {
                let mut bytes = vec![0; len];
                let read = disk.open(&path, OpenMode::Read)?.read_at(&mut bytes, at)?;
                bytes.truncate(read);
                Ok(bytes)
            }
            ReadWork::Warm(reads) => {
                for read in reads {
                    let _ = read.run();
                }
                Ok(Vec::new())
            }
        }
    }
}

/// The data that one read needs and that may not be cached.
pub struct ColdRead {
    disk: DiskRef,
    /// Small files that are read completely.
    files: Vec<PathBuf>,
    records: Vec<ColdRecords>,
    age: Option<Arc<AgeCheck>>,
}

struct ColdRecords {
    path: PathBuf,
    /// The start position, or the index in which to look it up.
    from: Result<u32, Index<Position>>,
    offset: i64,
    len: u32,
}

impl ColdRead {
    pub(crate) fn of_age(disk: DiskRef, time_index: PathBuf, check: Arc<AgeCheck>) -> ColdRead {
        ColdRead { disk, files: vec![time_index], records: Vec::new(), age: Some(check) }
    }

    fn run(self) -> io::Result<()> {
        if let Some(check) = &self.age {
            check.run(&*self.disk)?;
        }
        for path in self.files.iter().filter(|path| self.disk.exists(path)) {
            self.disk.read(path)?;
        }
        self.records.into_iter().try_for_each(|records| records.run(&self.disk))
    }
}

impl ColdRecords {
    fn run(self, disk: &DiskRef) -> io::Result<()> {
        let file = disk.open(&self.path, OpenMode::Read)?;
        let from = self.from.unwrap_or_else(|mut index| if index.load(&**disk) { index.floor(self.offset) } else { 0 });
        let mut at = u64::from(from);
        let mut len = u64::from(self.len);
        let mut header = [0; HEADER_LEN];
        while file.read_at(&mut header, at)? == HEADER_LEN {
            let Ok(batch) = BatchHeader::parse(&header) else { return Ok(()) };
            if batch.last_offset() >= self.offset {
                len = len.max(batch.size() as u64);
                break;
            }
            at += batch.size() as u64;
        }
        let mut chunk = vec![0; STEP_BYTES];
        while len > 0 {
            let wanted = usize::try_from(len).map_or(STEP_BYTES, |len| len.min(STEP_BYTES));
            match file.read_at(&mut chunk[..wanted], at)? {
                0 => break,
                n => (at, len) = (at + n as u64, len.saturating_sub(n as u64)),
            }
        }
        Ok(())
    }
}

impl Segment {
    fn cold_records(&self, offset: i64, bytes_max: u32) -> Option<ColdRecords> {
        let from = match self.known_position(offset) {
            // After a reboot even the end of the log may be uncached.
            Some(at) if self.size.saturating_sub(at) <= RECENT_BYTES && self.has_in_memory(at) => return None,
            Some(at) => Ok(at),
            None if self.index.is_loaded() => Ok(self.index.floor(offset)),
            None => Err(self.index.unread()),
        };
        let len = bytes_max.min(self.size);
        if let (Ok(from), Some(file)) = (&from, self.opened()) {
            let upto = from.saturating_add(len.saturating_add(SEARCH_BYTES)).min(self.size);
            if file.is_in_memory(u64::from(*from), u64::from(upto.saturating_sub(*from))) {
                return None;
            }
        }
        Some(ColdRecords { path: self.path().to_owned(), from, offset, len })
    }

    fn has_in_memory(&self, at: u32) -> bool {
        self.opened().is_some_and(|file| file.is_in_memory(u64::from(at), 1))
    }

    /// Whether the search for an offset may have to continue in the next segment.
    fn may_end_below(&self, offset: i64) -> bool {
        match self.known_position(offset) {
            Some(at) => at == self.size,
            None => !self.index.is_loaded() || self.index.last().is_none_or(|last| last.offset < offset),
        }
    }
}

impl Log {
    /// The uncached data that [`Log::read`] needs for an offset and, with `with_aborted`, that
    /// [`Log::aborted_transactions`] needs.
    pub fn cold_read(&self, offset: i64, bytes_max: u32, with_aborted: bool) -> Option<ColdRead> {
        if offset < self.log_start || offset >= self.written_end() {
            return None;
        }
        let mut records = Vec::new();
        let first = self.segments.range(..=offset).next_back().map_or(i64::MIN, |(base, _)| *base);
        let with_records =
            self.segments.range(first..).filter(|(base, segment)| segment.size > 0 && **base < self.written_end());
        for (base, segment) in with_records.take(2) {
            records.extend(segment.cold_records(offset.max(*base), bytes_max));
            if !segment.may_end_below(offset) {
                break;
            }
        }
        let files = if with_aborted { vec![self.dir.join(file_name(first, "txnindex"))] } else { Vec::new() };
        (!records.is_empty()).then(|| ColdRead { disk: self.disk.clone(), files, records, age: None })
    }

    /// The time indexes that a search for this timestamp may need and that are not loaded yet.
    pub fn cold_times(&self, timestamp: Option<i64>) -> Option<ColdRead> {
        let reaches_timestamp =
            |s: &&Segment| s.max_timestamp.zip(timestamp).is_some_and(|(max, at)| max.timestamp >= at);
        let target = self.segments.values().find(reaches_timestamp).filter(|segment| !segment.time_index.is_loaded());
        let unread = self.segments.values().filter(|segment| !segment.knows_largest_timestamp()).chain(target);
        let files: Vec<PathBuf> = unread.map(|s| self.dir.join(file_name(s.base_offset, "timeindex"))).collect();
        (!files.is_empty()).then(|| ColdRead { disk: self.disk.clone(), files, records: Vec::new(), age: None })
    }

    /// The uncached data that [`Log::offset_for_timestamp`] needs once the time indexes are loaded
    /// or, without a timestamp, that [`Log::offset_of_max_timestamp`] needs.
    pub fn cold_at_timestamp(&mut self, timestamp: Option<i64>) -> Option<ColdRead> {
        let Some(timestamp) = timestamp else {
            let latest = self.latest_stamp()?;
            return self.cold_read(latest.offset, 0, false);
        };
        let reaches_timestamp =
            |segment: &mut Segment| segment.largest_timestamp().is_some_and(|max| max.timestamp >= timestamp);
        let segment = self.segments.values_mut().find_map(|segment| reaches_timestamp(segment).then_some(segment))?;
        segment.load_time_index().ok()?;
        let from = segment.time_index.floor(timestamp).unwrap_or(segment.base_offset);
        self.cold_read(from, SEARCH_BYTES, false)
    }
}
