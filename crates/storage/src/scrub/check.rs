//! Verifies a part of a segment file on a worker, and bounds each damaged range by the intact batches around it.
//!
//! The page cache can have a page intact that the disk has damaged, and the reverse. Only the disk decides what is damaged.
//!
//! A batch's checksum does not cover its leader epoch, which is therefore compared with the log's epoch cache.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchHeader, crc32c};
use protocol::{LeaderEpoch, Offset};

use super::times::TimeCheck;
use crate::EpochEntry;
use crate::disk::{DiskRef, OpenMode};
use crate::scan::{ReadMode, Scanner, Step};

/// A repair holds its range in memory. A larger range is fetched again with the rest of the log.
pub const RANGE_BYTES_MAX: u64 = 64 << 20;
/// A check ends early after this many findings.
const FINDINGS_MAX: usize = 64;

/// A place between two batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// The position in the segment file.
    pub at: u64,
    /// The batches before it have lower offsets, and those behind it do not.
    pub offset: Offset,
}

impl Boundary {
    pub(crate) fn start_of(segment: Offset) -> Boundary {
        Boundary { at: 0, offset: segment }
    }

    /// The other end of the batch that begins here.
    pub(crate) fn after(self, header: &BatchHeader) -> Boundary {
        Boundary { at: self.at + header.size() as u64, offset: header.next_offset() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    Header,
    Checksum,
    Offset,
    LeaderEpoch,
    /// The error may pass, so the records do not count as damaged. Only a patch uses such a range.
    Unreadable,
}

impl Defect {
    pub fn describe(self) -> &'static str {
        match self {
            Defect::Header => "a batch header is malformed or missing",
            Defect::Checksum => "a batch fails its checksum",
            Defect::Offset => "a batch's offsets overlap those of its neighbour",
            Defect::LeaderEpoch => "a batch's leader epoch contradicts leader-epoch-checkpoint",
            Defect::Unreadable => "the disk cannot read a sector",
        }
    }
}

/// The base offset of a range's segment, and the range's position in it.
pub type RangeId = (Offset, u64);

#[derive(Clone, Debug)]
pub struct DamagedRange {
    /// The base offset of the segment.
    pub segment: Offset,
    pub from: Boundary,
    pub to: Boundary,
    pub defect: Defect,
    /// The CRC of the damaged bytes on the disk. A patch overwrites only what still has it.
    pub(crate) fingerprint: u32,
}

impl DamagedRange {
    pub fn id(&self) -> RangeId {
        (self.segment, self.from.at)
    }

    pub fn bytes(&self) -> u64 {
        self.to.at - self.from.at
    }

    pub fn is_same(&self, other: &DamagedRange) -> bool {
        (self.from, self.to, self.fingerprint) == (other.from, other.to, other.fingerprint)
    }
}

pub struct SegmentCheck {
    pub(super) disk: DiskRef,
    pub(super) path: PathBuf,
    pub(super) generation: Arc<()>,
    pub(super) segment: Offset,
    pub(super) from: Boundary,
    /// No batch reaches beyond this.
    pub(super) end: Boundary,
    /// The check ends with the batch that reaches this position or this offset.
    pub(super) stop_at: u64,
    pub(super) stop_offset: Offset,
    pub(super) high_watermark: Offset,
    pub(super) epochs: Vec<EpochEntry>,
    /// The mode of the reads up to the first defect.
    pub(super) mode: ReadMode,
    pub(super) is_suspect: bool,
    pub(super) times: Option<TimeCheck>,
}

pub struct CheckResult {
    pub(super) check: SegmentCheck,
    pub(super) reached: Boundary,
    pub(super) ranges: Vec<DamagedRange>,
    pub(super) error: Option<io::Error>,
}

impl CheckResult {
    pub fn bytes(&self) -> u64 {
        self.reached.at - self.check.from.at
    }

    /// The base offset of the segment.
    pub fn segment(&self) -> Offset {
        self.check.segment
    }
}

impl SegmentCheck {
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn run(mut self) -> CheckResult {
        let (mut reached, mut ranges) = (self.from, Vec::new());
        let error = self.walk(&mut reached, &mut ranges).err();
        if let Some(times) = self.times.as_mut().filter(|_| reached.at == self.end.at) {
            times.load_if_wrong(&*self.disk);
        }
        CheckResult { check: self, reached, ranges, error }
    }

    fn walk(&mut self, here: &mut Boundary, ranges: &mut Vec<DamagedRange>) -> io::Result<()> {
        let file = self.disk.open(&self.path, OpenMode::Read)?;
        let (mut mode, mut read_error) = (self.mode, None);
        let mut scanner = Scanner::with_mode(file.clone(), self.end.at, mode);
        while here.at < self.stop_at && here.offset < self.stop_offset && ranges.len() < FINDINGS_MAX {
            let (defect, to) = match scanner.step(*here, self.end.offset) {
                Ok(Step::Intact(header)) => {
                    let after = here.after(&header);
                    if has_listed_epoch(&header, &self.epochs) {
                        self.times.iter_mut().for_each(|times| times.latest.note(&header, here.offset..after.offset));
                        *here = after;
                        continue;
                    }
                    (Defect::LeaderEpoch, after)
                }
                Ok(Step::Damaged(defect, to)) => (defect, to),
                Err(error) if mode == ReadMode::Salvage => return Err(error),
                Err(error) => {
                    (mode, read_error) = (ReadMode::Salvage, Some(error));
                    scanner = Scanner::with_mode(file.clone(), self.end.at, mode);
                    continue;
                }
            };
            if matches!(mode, ReadMode::Cache | ReadMode::CacheOrDisk) {
                mode = ReadMode::Disk;
                scanner = Scanner::with_mode(file.clone(), self.end.at, mode);
                continue;
            }
            self.times = None;
            let error = read_error.take_if(|_| scanner.has_replaced(here.at..to.at));
            let defect = if error.is_some() { Defect::Unreadable } else { defect };
            // Bytes above the high watermark may not be in the file yet.
            if to.offset <= self.high_watermark {
                let len = Some(to.at - here.at).filter(|len| *len <= RANGE_BYTES_MAX).unwrap_or(0);
                let fingerprint = crc32c(scanner.bytes_at(here.at, len as usize)?);
                ranges.push(DamagedRange { segment: self.segment, from: *here, to, defect, fingerprint });
            }
            *here = to;
            error.map_or(Ok(()), Err)?;
        }
        if self.is_suspect && ranges.is_empty() {
            // The reader that has failed may have met a damaged page of the cache.
            file.drop_cache();
        }
        Ok(())
    }
}

/// Batches below the first entry, and messages of formats 0 and 1, have no epoch to compare.
pub(crate) fn listed_epoch(header: &BatchHeader, epochs: &[EpochEntry]) -> Option<LeaderEpoch> {
    let listed = epochs[..epochs.partition_point(|entry| entry.start_offset <= header.last_offset())].last();
    listed.filter(|_| !header.is_old()).map(|entry| entry.epoch)
}

pub(crate) fn has_listed_epoch(header: &BatchHeader, epochs: &[EpochEntry]) -> bool {
    listed_epoch(header, epochs).is_none_or(|epoch| epoch == header.partition_leader_epoch)
}
