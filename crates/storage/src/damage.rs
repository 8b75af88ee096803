//! A log's record of its own damage.
//!
//! Evidence of damage never deletes anything. It tells the broker that this replica should not lead, and from which offset
//! it should copy the records again. A false suspicion therefore costs time only. Damage that leaves a segment's layout
//! intact is repaired in place instead; see [`crate::scrub`].

use std::io;

use crate::Log;
use crate::disposal::SideFiles;
use crate::log::StorageError;
use crate::segment::file_name;

/// This file keeps the damage across restarts until the replica is complete again. Apache Kafka ignores it.
pub(crate) const DAMAGE_FILE: &str = "zwirn-damage";
const DAMAGE_FILE_BYTES_MAX: usize = 4096;

/// A range of offsets in which records may be missing or wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The base offset of a segment, or the log's start.
    pub from: i64,
    /// The damage no longer matters once the log starts here.
    pub until: i64,
    /// A sentence for the operator that names the file.
    pub problem: String,
}

impl Damage {
    fn format(&self) -> Vec<u8> {
        format!("{} {} {}\n", self.from, self.until, self.problem).into_bytes()
    }

    fn parse(bytes: &[u8]) -> Option<Damage> {
        let mut words = std::str::from_utf8(bytes).ok()?.lines().next()?.splitn(3, ' ');
        let (from, until) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some(Damage { from, until, problem: words.next()?.to_owned() })
    }
}

impl Log {
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Whether recovery found that records are gone which this log once had.
    pub fn has_lost_records(&self) -> bool {
        self.has_lost_records
    }

    /// Notes damage in the segment that holds an offset. `what` completes a sentence about its file.
    pub(crate) fn note_damaged_segment(&mut self, offset: i64, what: &str) {
        let from = self.base_of_segment(offset);
        let problem = format!("{} {what}", self.segment_path(from).display());
        self.add_damage(Damage { from, until: self.segment_end(from), problem });
    }

    /// Notes that the segment with this base offset is gone.
    pub(crate) fn note_missing_segment(&mut self, base: i64) {
        let from = self.segments.range(..base).next_back().map_or(base, |(before, _)| *before);
        let problem = format!("{} is missing", self.dir.join(file_name(base, "log")).display());
        self.add_damage(Damage { from, until: self.segment_end(base), problem });
    }

    pub(crate) fn add_damage(&mut self, new: Damage) {
        let merged = match self.damage.clone() {
            Some(known) => Damage { from: known.from.min(new.from), until: known.until.max(new.until), ..known },
            None => new,
        };
        if self.damage.as_ref() != Some(&merged) {
            // A disk that cannot take this file reports that with its next write.
            let _ = self.disk.replace_later(&self.dir.join(DAMAGE_FILE), merged.format());
            self.dir_is_dirty = true;
            self.damage = Some(merged);
        }
    }

    /// Reads the file that an earlier process left. If it is unreadable, the whole log is suspect.
    pub(crate) fn load_damage(&mut self) {
        let path = self.dir.join(DAMAGE_FILE);
        let known = self.disk.read_head(&path, DAMAGE_FILE_BYTES_MAX).ok().and_then(|bytes| Damage::parse(&bytes));
        let problem = format!("{} reports earlier damage", path.display());
        self.damage = known.or(Some(Damage { from: 0, until: i64::MAX, problem }));
    }

    /// Accepts the log as it is, because it has been repaired or no other replica exists to repair
    /// it from.
    pub fn clear_damage(&mut self) -> Result<(), StorageError> {
        if self.damage.take().is_none() {
            return Ok(());
        }
        self.log_start = self.log_start.max(self.first_segment_base());
        self.epochs.truncate_from_start(self.log_start).map_err(|e| self.failed(e))?;
        self.disk.remove_side_file_later(&self.dir.join(DAMAGE_FILE)).map_err(|e| self.failed(e))
    }

    /// Finishes the checks of recovery once the topic's configuration is set and the partition's leader epoch is known.
    pub fn check_against_metadata(&mut self, leader_epoch: i32) {
        let gaps = std::mem::take(&mut self.gaps);
        if !self.config.compact && self.cleaned_upto.is_none() {
            let start = self.log_start;
            for (base, gap) in gaps.into_iter().filter(|(_, gap)| gap.end > start) {
                self.note_damaged_segment(
                    base,
                    &format!("is not followed by offsets {} to {}", gap.start, gap.end - 1),
                );
            }
        }
        let from_the_future = self.epochs.entries().iter().find(|entry| entry.epoch > leader_epoch).copied();
        if let Some(entry) = from_the_future {
            self.epochs.forget_from(entry.start_offset);
            let what = format!("has leader epoch {}, but the partition is at epoch {leader_epoch}", entry.epoch);
            self.note_damaged_segment(entry.start_offset, &what);
        }
    }

    /// The offset at which the batches from a segment on first skip an offset, go back to an earlier epoch, or end.
    pub fn contiguous_end(&mut self, from: i64) -> io::Result<i64> {
        let (mut end, mut epoch) = (from, -1);
        for (_, segment) in self.segments.range_mut(from..) {
            let (mut scanner, mut at) = (segment.scanner()?, 0);
            while let Some(header) = scanner.header_at(at)? {
                if header.base_offset != end || header.partition_leader_epoch < epoch {
                    return Ok(end);
                }
                (at, end, epoch) = (at + header.size() as u64, header.next_offset(), header.partition_leader_epoch);
            }
        }
        Ok(end)
    }

    /// Continues without sealed segments that were deleted externally, and returns whether there
    /// were any. A link whose target is missing is kept, because its volume may come back.
    pub fn forget_missing_segments(&mut self) -> bool {
        let is_gone = |path| !self.disk.exists(path) && !self.disk.is_link(path);
        let created = self.segments.range(..=self.first_unsealed()).map(|(_, segment)| segment);
        let missing: Vec<i64> = created.filter(|s| is_gone(s.path())).map(|s| s.base_offset).collect();
        if missing.is_empty() || missing.last() == Some(&self.first_unsealed()) {
            return false;
        }
        self.cancel_cleaning();
        for base in missing {
            self.size -= self.segments.remove(&base).map_or(0, |segment| u64::from(segment.size));
            self.note_missing_segment(base);
        }
        true
    }
}

/// Whether an error is about one file or name, and says nothing about the health of the disk.
pub fn concerns_one_file(error: &io::Error) -> bool {
    use io::ErrorKind::*;
    matches!(error.kind(), NotFound | PermissionDenied | InvalidData | IsADirectory | NotADirectory | AlreadyExists)
}
