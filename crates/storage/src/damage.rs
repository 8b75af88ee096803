//! A log's record of its own damage.
//!
//! Evidence of damage never deletes anything. It tells readers where they must not skip offsets, and the broker which
//! segments it should [rebuild](crate::rebuild). A false suspicion therefore costs time only. Damage that leaves a segment's
//! layout intact is repaired in place instead; see [`crate::scrub`].

use std::io;
use std::ops::Range;

use protocol::{LeaderEpoch, Offset};

use crate::Log;
use crate::disposal::SideFiles;
use crate::log::StorageError;
use crate::rebuild::PeerMarker;
use crate::segment::{SWAP, file_name};

/// This file keeps the damage across restarts until the replica is complete again. Apache Kafka ignores it.
pub(crate) const DAMAGE_FILE: &str = "zwirn-damage";
const DAMAGE_FILE_BYTES_MAX: usize = 64 << 10;
/// More holes than this are merged into one.
const HOLES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoleKind {
    /// No segment has bytes for these offsets, and the next segment begins where they end.
    Gap,
    /// Records are missing or unreadable here.
    Missing,
    /// The batches may be wrong or incomplete.
    Suspect,
    /// The batches are right, but a cleaner may have removed others in favour of records that the log has truncated.
    Sparse,
    /// Nothing shows whether these offsets before the first segment were deleted or lost. If no replica has them, the log
    /// starts behind them.
    Unconfirmed,
    /// Every replica has answered that it lacks these offsets. After a restart they are asked again.
    Lost,
}

impl HoleKind {
    /// Whether the log may well have all records of such a hole.
    pub fn is_suspicion(self) -> bool {
        matches!(self, HoleKind::Suspect | HoleKind::Sparse)
    }
}

/// Offsets for which another replica knows better than this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hole {
    pub offsets: Range<Offset>,
    pub kind: HoleKind,
}

impl Hole {
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.offsets.start.max(offsets.start) < self.offsets.end.min(offsets.end)
    }
}

/// The part of a log in which records may be missing or wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The base offset of the first segment concerned, or the log's start.
    pub from: Offset,
    /// The base offset of the first segment behind the damage.
    pub until: Offset,
    /// A sentence for the operator that names the file.
    pub problem: String,
    /// They are sorted by their first offsets, and may overlap.
    pub(crate) holes: Vec<Hole>,
    /// The markers with which other replicas have ended transactions among the lost offsets.
    pub(crate) peer_markers: Vec<PeerMarker>,
}

impl Damage {
    /// Whether records may be missing or wrong at any of these offsets.
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.holes.iter().any(|hole| hole.overlaps(offsets))
    }

    fn suspect(offsets: Range<Offset>, problem: String) -> Damage {
        Damage {
            from: offsets.start,
            until: offsets.end,
            problem,
            holes: vec![Hole { offsets, kind: HoleKind::Suspect }],
            peer_markers: Vec::new(),
        }
    }

    /// The first line has `from`, `until` and `problem`, and each further line has a hole.
    pub(crate) fn format(&self) -> Vec<u8> {
        let line = |Hole { offsets, kind }: &Hole| {
            let kind = match kind {
                HoleKind::Suspect => "suspect",
                HoleKind::Sparse => "sparse",
                HoleKind::Unconfirmed => "unconfirmed",
                HoleKind::Gap | HoleKind::Missing | HoleKind::Lost => "missing",
            };
            format!("{} {} {kind}\n", offsets.start, offsets.end)
        };
        let holes: String = self.holes.iter().map(line).collect();
        format!("{} {} {}\n{holes}", self.from, self.until, self.problem.replace('\n', " ")).into_bytes()
    }

    /// The segments may have changed since the file was written, so no hole is taken for a [`HoleKind::Gap`].
    fn parse(bytes: &[u8]) -> Option<Damage> {
        fn fields(line: &str) -> Option<(Range<Offset>, &str)> {
            let mut words = line.splitn(3, ' ');
            Some((words.next()?.parse().ok()?..words.next()?.parse().ok()?, words.next()?))
        }
        let mut lines = std::str::from_utf8(bytes).ok()?.lines().map(fields);
        let (offsets, problem) = lines.next()??;
        let hole = |(offsets, kind)| Hole {
            offsets,
            kind: match kind {
                "missing" => HoleKind::Missing,
                "unconfirmed" => HoleKind::Unconfirmed,
                "sparse" => HoleKind::Sparse,
                _ => HoleKind::Suspect,
            },
        };
        let mut holes: Vec<Hole> = lines.map(|line| line.map(hole)).collect::<Option<_>>()?;
        holes.sort_by_key(|hole| hole.offsets.start);
        let whole = Damage::suspect(offsets, problem.to_owned());
        Some(if holes.is_empty() { whole } else { Damage { holes, ..whole } })
    }

    fn merge(&mut self, new: Damage) {
        (self.from, self.until) = (self.from.min(new.from), self.until.max(new.until));
        for hole in new.holes {
            if !self.holes.contains(&hole) {
                self.holes.push(hole);
            }
        }
        self.holes.sort_by_key(|hole| hole.offsets.start);
        if self.holes.len() > HOLES_MAX {
            self.holes = vec![Hole { offsets: self.from..self.until, kind: HoleKind::Suspect }];
        }
    }
}

impl Log {
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    pub(crate) fn holes(&self) -> &[Hole] {
        self.damage.as_ref().map_or(&[], |damage| &damage.holes)
    }

    /// The first offset from this one on whose batch may be wrong.
    #[inline]
    pub fn next_suspect_offset(&self, from: Offset) -> Option<Offset> {
        let is_ahead = |hole: &&Hole| hole.kind.is_suspicion() && hole.offsets.end > from;
        self.holes().iter().find(is_ahead).map(|hole| hole.offsets.start.max(from))
    }

    /// Whether this offset lies in known damage that only a repair can make readable.
    #[inline]
    pub fn is_unreadable_at(&self, offset: Offset) -> bool {
        self.holes().iter().any(|hole| !hole.kind.is_suspicion() && hole.offsets.contains(&offset))
            || self.withheld_ranges().any(|range| (range.from.offset..range.to.offset).contains(&offset))
    }

    /// The offsets among which a gap is damage and not the cleaner's work.
    pub(crate) fn missing_offsets(&self) -> Vec<Range<Offset>> {
        self.holes().iter().map(|hole| hole.offsets.clone()).collect()
    }

    /// Whether recovery found that the log may end elsewhere than it did. Such a replica must not be elected.
    pub fn has_lost_records(&self) -> bool {
        self.has_lost_records
    }

    /// Notes damage in the segment that holds an offset. `what` completes a sentence about its file.
    pub(crate) fn note_damaged_segment(&mut self, offset: Offset, what: &str) {
        let base = self.base_of_segment(offset);
        self.note_hole(base..self.segment_end(base), HoleKind::Suspect, what);
    }

    /// `what` completes a sentence about the file of the segment in which the hole begins.
    pub(crate) fn note_hole(&mut self, offsets: Range<Offset>, kind: HoleKind, what: &str) {
        let problem = format!("{} {what}", self.segment_path(self.base_of_segment(offsets.start)).display());
        self.add_hole(Hole { offsets, kind }, problem);
    }

    /// Notes that the batches of a segment end at `offsets.start`, and that the next one has `offsets.end`.
    pub(crate) fn note_skipped_offsets(&mut self, offsets: Range<Offset>, what: &str) {
        let kind = if self.segments.contains_key(&offsets.end) { HoleKind::Gap } else { HoleKind::Missing };
        self.note_hole(offsets, kind, what);
    }

    /// Notes that the segment with this base offset is gone.
    pub(crate) fn note_missing_segment(&mut self, base: Offset) {
        let problem = format!("{} is missing", self.dir.join(file_name(base, "log")).display());
        self.add_hole(Hole { offsets: base..self.segment_end(base), kind: HoleKind::Gap }, problem);
    }

    pub(crate) fn add_hole(&mut self, hole: Hole, problem: String) {
        let from = self.base_of_segment(hole.offsets.start).min(hole.offsets.start);
        let until = self.segment_end(hole.offsets.end.saturating_sub(1).max(from));
        self.add_damage(Damage { from, until, problem, holes: vec![hole], peer_markers: Vec::new() });
    }

    pub(crate) fn add_damage(&mut self, new: Damage) {
        let mut merged = self.damage.clone().unwrap_or_else(|| new.clone());
        merged.merge(new);
        self.set_damage(Some(merged));
    }

    fn set_damage(&mut self, damage: Option<Damage>) {
        if self.damage == damage {
            return;
        }
        let path = self.dir.join(DAMAGE_FILE);
        // A disk that cannot take this change reports that with its next write.
        let _ = match &damage {
            Some(damage) => self.disk.replace_later(&path, damage.format()),
            None => self.disk.remove_side_file_later(&path),
        };
        (self.damage, self.dir_is_dirty) = (damage, true);
    }

    /// Recovery asks this before it removes the signs of damage, which a full disk may leave as its only record.
    pub(crate) fn is_damage_stored(&self) -> bool {
        let stored = || self.disk.read_head(&self.dir.join(DAMAGE_FILE), DAMAGE_FILE_BYTES_MAX).ok();
        self.damage.as_ref().is_none_or(|damage| stored() == Some(damage.format()))
    }

    /// Call this for damage that the next start would miss, or take for a torn write.
    pub(crate) fn sync_damage(&self) -> io::Result<()> {
        self.disk.sync_file_later(&self.dir.join(DAMAGE_FILE))?;
        self.disk.sync_dir(&self.dir)
    }

    /// Reads the file that an earlier process left. Returns false if it is empty, which is how an operator asks for a rebuild. If it
    /// is unreadable, the whole log is suspect.
    pub(crate) fn load_damage(&mut self) -> bool {
        match self.disk.read_head(&self.dir.join(DAMAGE_FILE), DAMAGE_FILE_BYTES_MAX) {
            Ok(bytes) if bytes.trim_ascii().is_empty() => return false,
            bytes => self.damage = bytes.ok().and_then(|bytes| Damage::parse(&bytes)),
        }
        if self.damage.is_none() {
            self.suspect_whole_log();
        }
        true
    }

    /// An empty or unreadable file stands for this damage, unless recovery has found more and replaced it.
    pub(crate) fn suspect_whole_log(&mut self) {
        let problem = format!("{} marks the whole log as suspect", self.dir.join(DAMAGE_FILE).display());
        let whole = Damage::suspect(Offset::ZERO..Offset::MAX, problem);
        match self.damage {
            Some(_) => self.add_damage(whole),
            None => self.damage = Some(whole),
        }
    }

    /// Forgets the damage that lies outside the log, because its records were deleted or truncated.
    pub fn trim_damage(&mut self) {
        let (start, end) = (self.log_start, self.next_offset);
        self.retain_holes(|hole| {
            if hole.offsets.end > end && hole.kind == HoleKind::Gap {
                hole.kind = HoleKind::Missing;
            }
            hole.offsets = hole.offsets.start.max(start)..hole.offsets.end.min(end);
            !hole.offsets.is_empty()
        });
    }

    /// Replaces the holes among these offsets with the ranges that a rebuild has found on no replica.
    pub(crate) fn replace_holes(
        &mut self,
        offsets: &Range<Offset>,
        lost: &[Range<Offset>],
        peer_markers: &[PeerMarker],
    ) {
        let Some(mut damage) = self.damage.clone() else { return };
        damage.holes.retain(|hole| hole.offsets.start < offsets.start || hole.offsets.end > offsets.end);
        damage.peer_markers.retain(|marker| !offsets.contains(&marker.offset));
        damage.peer_markers.extend(peer_markers);
        let holes = lost.iter().map(|offsets| Hole { offsets: offsets.clone(), kind: HoleKind::Lost }).collect();
        damage.merge(Damage { holes, ..damage.clone() });
        self.set_damage(Some(damage).filter(|damage| !damage.holes.is_empty()));
    }

    fn retain_holes(&mut self, keep: impl FnMut(&mut Hole) -> bool) {
        let Some(mut damage) = self.damage.clone() else { return };
        damage.holes.retain_mut(keep);
        self.set_damage(Some(damage).filter(|damage| !damage.holes.is_empty()));
    }

    /// Accepts the log as it is.
    pub fn clear_damage(&mut self) -> Result<(), StorageError> {
        if self.damage.is_none() {
            return Ok(());
        }
        self.set_damage(None);
        self.start_at_first_segment().map_err(|e| self.failed(e))
    }

    /// Gives up the offsets for which the log has kept its start although their segments were lost.
    pub(crate) fn start_at_first_segment(&mut self) -> io::Result<()> {
        self.move_local_start(self.log_start.max(self.first_segment_base()))
    }

    /// Finishes the checks of recovery once the topic's configuration is set and the partition's leader epoch is known.
    pub fn check_against_metadata(&mut self, leader_epoch: LeaderEpoch) {
        self.recover_remote_head();
        let gaps = std::mem::take(&mut self.gaps);
        let has_leftovers = std::mem::take(&mut self.has_deletion_leftovers);
        if has_leftovers && self.config.compact && !self.config.delete {
            self.retain_holes(|hole| {
                hole.kind = if hole.kind == HoleKind::Unconfirmed { HoleKind::Gap } else { hole.kind };
                true
            });
        }
        if has_leftovers && !self.is_compacted() {
            // A disk that cannot take this change reports that with its next write.
            let _ = self.start_at_first_segment();
            self.trim_damage();
        }
        self.review_compacted_end();
        for gap in gaps {
            if gap.end > self.log_start && !self.may_have_gap_before(gap.end) {
                let what = format!("is not followed by offsets {} to {}", gap.start, gap.end - 1);
                self.note_skipped_offsets(gap, &what);
            }
        }
        let from_the_future = self.epochs.entries().iter().find(|entry| entry.epoch > leader_epoch).copied();
        if let Some(entry) = from_the_future {
            self.epochs.forget_from(entry.start_offset);
            let what = format!("has leader epoch {}, but the partition is at epoch {leader_epoch}", entry.epoch);
            self.note_hole(entry.start_offset..self.next_offset, HoleKind::Suspect, &what);
        }
    }

    /// Whether the topic is compacted, or this log was.
    pub(crate) fn is_compacted(&self) -> bool {
        self.config.compact || self.cleaned_upto.is_some()
    }

    /// The offset at which the batches from a segment on first skip an offset, go back to an earlier epoch, or end.
    pub fn contiguous_end(&mut self, from: Offset) -> io::Result<Offset> {
        let (mut end, mut epoch) = (from, LeaderEpoch::NONE);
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
        let missing: Vec<Offset> = created.filter(|s| is_gone(s.path())).map(|s| s.base_offset).collect();
        if missing.is_empty() || missing.last() == Some(&self.first_unsealed()) {
            return false;
        }
        // The rename of a compacted segment has failed. Its records are in that file, and the next start gives it its name.
        if missing.iter().any(|base| self.disk.exists(&self.dir.join(file_name(*base, "log") + SWAP))) {
            return false;
        }
        self.cancel_cleaning();
        for base in missing {
            self.size -= self.segments.remove(&base).map_or(0, |segment| u64::from(segment.size));
            self.note_missing_segment(base);
        }
        true
    }

    /// Whether a segment that is already known to be missing explains an error. Several reads can fail before the first error is handled.
    pub fn explains_error(&self, error: &io::Error) -> bool {
        let mut created = self.segments.range(..=self.first_unsealed());
        error.kind() == io::ErrorKind::NotFound
            && self.holes().iter().any(|hole| hole.kind == HoleKind::Gap)
            && created.all(|(_, segment)| self.disk.exists(segment.path()))
    }
}

/// Whether an error is about one file or name, and says nothing about the health of the disk.
pub fn concerns_one_file(error: &io::Error) -> bool {
    use io::ErrorKind::*;
    matches!(error.kind(), NotFound | PermissionDenied | InvalidData | IsADirectory | NotADirectory | AlreadyExists)
}
