//! Verifies a part of a segment file on a worker, and bounds each damaged range by the intact batches around it.
//!
//! A batch's checksum covers neither its base offset, its length nor its leader epoch. A wrong length fails the checksum
//! anyway. A wrong base offset makes the batch overlap a neighbour, unless it lands in a gap that compaction has left.
//! Leader epochs are compared with the log's epoch cache.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchHeader, crc32c};

use crate::EpochEntry;
use crate::disk::{DiskRef, OpenMode};
use crate::scan::{ReadMode, Scanner};

/// A repair holds its range in memory. A larger range is fetched again with the rest of the log.
pub const RANGE_BYTES_MAX: u64 = 64 << 20;
/// A larger batch is read only if a header follows it, because a damaged length can ask for the whole file.
const UNCONFIRMED_BYTES_MAX: usize = 4 << 20;
/// The search for the next intact batch ends after this many false headers. A record's value can hold any number of them.
const FALSE_HEADERS_MAX: u32 = 64;
/// A check ends early after this many findings.
const FINDINGS_MAX: usize = 64;

/// A place between two batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// The position in the segment file.
    pub at: u64,
    /// The batches before it have lower offsets, and those behind it do not.
    pub offset: i64,
}

impl Boundary {
    pub(super) fn start_of(segment: i64) -> Boundary {
        Boundary { at: 0, offset: segment }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    Header,
    Checksum,
    Offset,
    LeaderEpoch,
}

impl Defect {
    pub fn describe(self) -> &'static str {
        match self {
            Defect::Header => "a batch header is malformed or missing",
            Defect::Checksum => "a batch fails its checksum",
            Defect::Offset => "a batch's offsets overlap those of its neighbour",
            Defect::LeaderEpoch => "a batch's leader epoch contradicts leader-epoch-checkpoint",
        }
    }
}

/// The base offset of a range's segment, and the range's position in it.
pub type RangeId = (i64, u64);

#[derive(Clone, Debug)]
pub struct DamagedRange {
    /// The base offset of the segment.
    pub segment: i64,
    pub from: Boundary,
    pub to: Boundary,
    pub defect: Defect,
    /// The CRC of the damaged bytes. A patch overwrites only what still has it.
    pub(crate) fingerprint: u32,
    pub(crate) mode: ReadMode,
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
    pub(super) segment: i64,
    pub(super) from: Boundary,
    /// No batch reaches beyond this.
    pub(super) end: Boundary,
    /// The check ends with the batch that reaches this position or this offset.
    pub(super) stop_at: u64,
    pub(super) stop_offset: i64,
    pub(super) high_watermark: i64,
    pub(super) epochs: Vec<EpochEntry>,
    pub(super) mode: ReadMode,
    pub(super) is_suspect: bool,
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
    pub fn segment(&self) -> i64 {
        self.check.segment
    }
}

/// The result of looking at one batch.
enum Verdict {
    Intact(BatchHeader),
    /// The next intact batch probably begins at the position, if there is one.
    Damaged(Defect, Option<u64>),
}

impl SegmentCheck {
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn run(self) -> CheckResult {
        let (mut reached, mut ranges) = (self.from, Vec::new());
        let error = self.walk(&mut reached, &mut ranges).err();
        CheckResult { check: self, reached, ranges, error }
    }

    fn walk(&self, here: &mut Boundary, ranges: &mut Vec<DamagedRange>) -> io::Result<()> {
        let file = self.disk.open(&self.path, OpenMode::Read)?;
        let mut scanner = Scanner::with_mode(file.clone(), self.end.at, self.mode);
        while here.at < self.stop_at && here.offset < self.stop_offset && ranges.len() < FINDINGS_MAX {
            let (defect, to) = match self.inspect(&mut scanner, *here)? {
                Verdict::Intact(header) => {
                    let after = Boundary { at: here.at + header.size() as u64, offset: header.next_offset() };
                    if has_listed_epoch(&header, &self.epochs) {
                        *here = after;
                        continue;
                    }
                    (Defect::LeaderEpoch, after)
                }
                Verdict::Damaged(defect, hint) => (defect, self.find_end(&mut scanner, *here, hint, file.len()?)?),
            };
            // Bytes above the high watermark may not be in the file yet.
            if to.offset <= self.high_watermark {
                let len = Some(to.at - here.at).filter(|len| *len <= RANGE_BYTES_MAX).unwrap_or(0);
                let fingerprint = crc32c(scanner.bytes_at(here.at, len as usize)?);
                ranges.push(DamagedRange {
                    segment: self.segment,
                    from: *here,
                    to,
                    defect,
                    fingerprint,
                    mode: self.mode,
                });
            }
            *here = to;
        }
        Ok(())
    }

    fn inspect(&self, scanner: &mut Scanner, here: Boundary) -> io::Result<Verdict> {
        let Some(header) = scanner.header_at(here.at)? else { return Ok(Verdict::Damaged(Defect::Header, None)) };
        let after = here.at + header.size() as u64;
        if header.size() > UNCONFIRMED_BYTES_MAX && after < self.end.at && scanner.header_at(after)?.is_none() {
            return Ok(Verdict::Damaged(Defect::Header, None));
        }
        if !scanner.has_valid_checksum(here.at, &header)? {
            return Ok(Verdict::Damaged(Defect::Checksum, Some(after)));
        }
        if header.base_offset < here.offset || header.next_offset() > self.end.offset {
            return Ok(Verdict::Damaged(Defect::Offset, Some(after)));
        }
        if header.base_offset > here.offset
            && let Some(next) = scanner.header_at(after)?.filter(|next| next.base_offset < header.next_offset())
        {
            // Behind a real gap, either of the two overlapping batches may be the damaged one.
            let has_no_gap = next.base_offset == here.offset + (header.next_offset() - header.base_offset);
            return Ok(Verdict::Damaged(Defect::Offset, Some(after + if has_no_gap { 0 } else { next.size() as u64 })));
        }
        Ok(Verdict::Intact(header))
    }

    /// Finds the first intact batch behind the damage at `from`, or returns the end.
    fn find_end(&self, scanner: &mut Scanner, from: Boundary, hint: Option<u64>, len: u64) -> io::Result<Boundary> {
        let search = from.at + 1..self.end.at.min(len).min(from.at + RANGE_BYTES_MAX);
        let mut false_headers = 0;
        for at in hint.into_iter().chain(search) {
            if at == self.end.at || false_headers == FALSE_HEADERS_MAX {
                break;
            }
            let is_plausible =
                |header: &BatchHeader| header.base_offset > from.offset && header.next_offset() <= self.end.offset;
            // Almost any run of small numbers looks like a message of format 0 or 1.
            let has_format = |header: &BatchHeader| !header.is_old() || Some(at) == hint;
            let Some(header) = scanner.header_at(at)?.filter(is_plausible).filter(has_format) else { continue };
            let after = at + header.size() as u64;
            let is_continued = after == self.end.at
                || scanner.header_at(after)?.is_some_and(|next| next.base_offset >= header.next_offset());
            if is_continued && scanner.has_valid_checksum(at, &header)? {
                return Ok(Boundary { at, offset: header.base_offset });
            }
            false_headers += 1;
        }
        Ok(self.end)
    }
}

/// Batches below the first entry, and messages of formats 0 and 1, have no epoch to compare.
pub(super) fn has_listed_epoch(header: &BatchHeader, epochs: &[EpochEntry]) -> bool {
    let listed = epochs[..epochs.partition_point(|entry| entry.start_offset <= header.last_offset())].last();
    header.is_old() || listed.is_none_or(|entry| entry.epoch == header.partition_leader_epoch)
}
