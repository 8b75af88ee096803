//! Reads a metadata directory without changing it, and finds how much of it is intact.
//!
//! The state of a node is its newest intact snapshot and the batches that follow it without a gap. A start uses the survey to
//! tell damage from an interrupted write, and `zwirn metadata recover` to compare the copies of several nodes.

use std::io;
use std::path::{Path, PathBuf};

use protocol::records::{Batch, LOG_OVERHEAD};
use protocol::{LeaderEpoch, Offset};
use storage::scan::Scanner;
use storage::{Disk, Evidence, OpenMode};

use crate::config::BATCH_BYTES_MAX;
use crate::types::OffsetAndEpoch;
use crate::{control, snapshot, state_file};

const MAGIC_AT: usize = 16;
const SECTOR_BYTES: u64 = 512;
/// A voter flushes at once, so a power failure cannot have torn a batch that is this much older than the last one.
const UNFLUSHED_MS_MAX: i64 = 60_000;

#[derive(Clone, Debug)]
pub struct SegmentFile {
    pub base: Offset,
    pub path: PathBuf,
    pub len: u64,
}

/// The place at which the intact batches behind the snapshot end.
#[derive(Debug)]
pub struct TailDamage {
    /// A sentence that names the file.
    problem: String,
    /// The bytes look like an unfinished write, which a crash explains.
    is_short: bool,
    /// Only the log's last minute is concerned, and the bytes look like pages that never reached the disk.
    is_unwritten: bool,
}

impl TailDamage {
    /// Whether the way in which the last run ended explains the damage. Such records were never acknowledged.
    fn is_torn_write(&self, evidence: Evidence) -> bool {
        match evidence {
            Evidence::CleanShutdown => false,
            Evidence::SameBoot => self.is_short,
            Evidence::Unknown => self.is_short || self.is_unwritten,
        }
    }
}

#[derive(Debug, Default)]
pub struct Survey {
    /// The newest intact snapshot.
    pub snapshot: Option<OffsetAndEpoch>,
    /// The newer snapshots, each with a sentence about its damage.
    pub damaged_snapshots: Vec<(OffsetAndEpoch, String)>,
    pub segments: Vec<SegmentFile>,
    /// The end of the snapshot and of the intact batches that follow it.
    pub end: OffsetAndEpoch,
    /// The segment and position of the first of these batches.
    pub resume: Option<(usize, u64)>,
    /// A sentence about damage that the snapshot covers.
    pub head_damage: Option<String>,
    pub tail_damage: Option<TailDamage>,
}

/// The state of the walk through the segments.
struct Walk {
    next: Offset,
    epoch: LeaderEpoch,
    /// The end of the intact batches before the last one, if that is a control batch.
    before_control: Option<OffsetAndEpoch>,
    /// The last batch begins the epoch of a quorum's only voter.
    is_self_election: bool,
    /// The damage since the last intact batch.
    pending: Option<TailDamage>,
    /// The timestamp of the first intact batch behind the tail's damage.
    resumed_ms: Option<i64>,
}

impl Survey {
    /// `visit` gets the snapshot's batches and then those of the log that follow it, even behind damage. Its last argument is
    /// true for a snapshot's batch.
    pub fn of(
        disk: &dyn Disk,
        dir: &Path,
        visit: &mut dyn FnMut(&Batch<'_>, &Survey, bool) -> io::Result<()>,
    ) -> io::Result<Survey> {
        let (mut survey, mut snapshots) = (Survey::default(), Vec::new());
        for entry in disk.read_dir(dir)? {
            snapshots.extend(snapshot::id_of(&entry.name));
            if let Some(base) = entry.name.strip_suffix(".log").and_then(|stem| stem.parse().ok()) {
                survey.segments.push(SegmentFile { base, path: dir.join(&entry.name), len: entry.len });
            }
        }
        survey.segments.sort_by_key(|segment| segment.base);
        snapshots.sort();
        while let Some(id) = snapshots.pop().filter(|_| survey.snapshot.is_none()) {
            let path = dir.join(snapshot::file_name(id));
            let bytes = disk.read(&path)?;
            match snapshot::verify(&bytes, id) {
                Ok(batches) => {
                    (survey.snapshot, survey.end) = (Some(id), id);
                    batches.iter().try_for_each(|batch| visit(batch, &survey, true))?;
                }
                Err(why) => survey.damaged_snapshots.push((id, format!("{} {why}", path.display()))),
            }
        }
        let mut walk = Walk {
            next: survey.start(),
            epoch: LeaderEpoch::ZERO,
            before_control: None,
            is_self_election: false,
            pending: None,
            resumed_ms: None,
        };
        walk.next = survey.segments.first().map_or(walk.next, |first| first.base.min(walk.next));
        for index in 0..survey.segments.len() {
            survey.walk_segment(disk, index, &mut walk, visit)?;
        }
        // No later batch confirms the epoch of a control batch at the end, but the node has stored its epoch before it. Only
        // a voter that elects itself appends that batch first.
        let state = disk.read(&dir.join(state_file::FILE_NAME)).ok().and_then(|bytes| state_file::parse(&bytes).ok());
        let is_unreached = |before: &OffsetAndEpoch| {
            let reached = |stored: LeaderEpoch| stored.max(before.epoch).saturating_add(walk.is_self_election.into());
            state.is_some_and(|state| reached(state.epoch) < survey.end.epoch)
        };
        if let Some(end) = walk.before_control.filter(is_unreached) {
            let problem = format!(
                "{} has a batch of epoch {}, which this node has never reached",
                dir.display(),
                survey.end.epoch
            );
            (survey.end, survey.tail_damage) =
                (end, Some(TailDamage { problem, is_short: false, is_unwritten: false }));
        }
        survey.tail_damage = survey.tail_damage.or(walk.pending);
        Ok(survey)
    }

    /// A sentence about damage that may have taken committed records.
    pub fn loss(&self, evidence: Evidence) -> Option<String> {
        // The log replaces a damaged bootstrap snapshot once it has a record.
        let snapshot = self.damaged_snapshots.first().filter(|(id, _)| id.offset.max(Offset(1)) > self.end.offset);
        let tail = self.tail_damage.as_ref().filter(|damage| !damage.is_torn_write(evidence));
        snapshot.map(|(_, problem)| problem).or(tail.map(|damage| &damage.problem)).cloned()
    }

    /// The offset at which the snapshot ends.
    pub fn start(&self) -> Offset {
        self.snapshot.map_or(Offset::ZERO, |id| id.offset)
    }

    fn walk_segment(
        &mut self,
        disk: &dyn Disk,
        index: usize,
        walk: &mut Walk,
        visit: &mut dyn FnMut(&Batch<'_>, &Survey, bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let SegmentFile { base, path, len } = self.segments[index].clone();
        let (mut scanner, mut at) = (Scanner::new(disk.open(&path, OpenMode::Read)?, len), 0);
        // A roll that has failed leaves an empty segment, and further batches may have gone to the one before.
        if base != walk.next && (len > 0 || base > walk.next) {
            let problem = format!("{} does not continue the metadata at offset {}", path.display(), walk.next);
            let damage = TailDamage { problem, is_short: false, is_unwritten: index > 0 && base > walk.next };
            self.on_resumed(walk.pending.take().unwrap_or(damage), base);
            (walk.next, walk.epoch) = (base, LeaderEpoch::ZERO);
        }
        while at < len {
            let found = scanner.next_intact(at)?;
            let until = found.map_or(len, |(position, _)| position);
            if found.is_none() && scanner.is_zero_from(at)? {
                break;
            }
            let problem = || format!("{} is damaged at position {at}, offset {}", path.display(), walk.next);
            if until > at && walk.pending.is_none() {
                let is_short = found.is_none() && index + 1 == self.segments.len() && is_short(&mut scanner, at)?;
                let is_unwritten =
                    has_empty_sector(&mut scanner, at..until)? || (until == len && scanner.header_at(at)?.is_none());
                walk.pending = Some(TailDamage { problem: problem(), is_short, is_unwritten });
            }
            let Some((_, header)) = found else { break };
            // No checksum covers the offset and the epoch.
            let follows = header.base_offset == walk.next || (walk.pending.is_some() && header.base_offset > walk.next);
            // A leader begins its epoch with a control batch.
            let may_rise = header.is_control() || walk.epoch == LeaderEpoch::ZERO || walk.pending.is_some();
            let epoch = header.partition_leader_epoch;
            if follows && (epoch == walk.epoch || (epoch > walk.epoch && may_rise)) {
                let batch = Batch::parse(scanner.bytes_at(until, header.size())?).map_err(io::Error::other)?;
                self.on_batch(&batch, (index, until), walk);
                if header.base_offset >= self.start() {
                    visit(&batch, self, false)?;
                }
            } else {
                // The wrong epoch may be that of the control batch before this one.
                if let Some(end) = walk.before_control.filter(|_| follows && self.tail_damage.is_none()) {
                    self.end = end;
                }
                walk.pending.get_or_insert(TailDamage { problem: problem(), is_short: false, is_unwritten: false });
                walk.epoch = LeaderEpoch::ZERO;
            }
            at = until + header.size() as u64;
        }
        Ok(())
    }

    /// The log goes on at this offset behind the damage.
    fn on_resumed(&mut self, damage: TailDamage, offset: Offset) {
        match offset <= self.start() && self.resume.is_none() {
            true => _ = self.head_damage.get_or_insert(damage.problem),
            false => _ = self.tail_damage.get_or_insert(TailDamage { is_short: false, ..damage }),
        }
    }

    fn on_batch(&mut self, batch: &Batch<'_>, place: (usize, u64), walk: &mut Walk) {
        let header = &batch.header;
        if let Some(damage) = walk.pending.take() {
            self.on_resumed(damage, header.base_offset);
        }
        (walk.next, walk.epoch) = (header.next_offset(), header.partition_leader_epoch);
        if let Some(damage) = &mut self.tail_damage {
            let since_ms = *walk.resumed_ms.get_or_insert(header.max_timestamp);
            damage.is_unwritten &= header.max_timestamp.saturating_sub(since_ms) <= UNFLUSHED_MS_MAX;
        } else if header.base_offset == self.end.offset {
            walk.before_control = header.is_control().then_some(self.end);
            walk.is_self_election = header.is_control() && control::is_self_election(batch);
            self.end = OffsetAndEpoch::new(walk.next, walk.epoch);
            self.resume.get_or_insert(place);
        }
    }
}

/// Whether the file ends within the batch at this position. A whole batch whose length or magic byte is damaged does not count.
fn is_short(scanner: &mut Scanner, at: u64) -> io::Result<bool> {
    if let Some(header) = scanner.header_at(at)? {
        // A preallocated file has zeros there.
        return scanner.is_zero_from(at + header.size() as u64 - 8);
    }
    let mut rest = scanner.bytes_at(at, BATCH_BYTES_MAX)?.to_vec();
    let len = (rest.len().saturating_sub(LOG_OVERHEAD) as i32).to_be_bytes();
    let Some(field) = rest.get_mut(LOG_OVERHEAD - len.len()..LOG_OVERHEAD) else { return Ok(true) };
    field.copy_from_slice(&len);
    rest.get_mut(MAGIC_AT).into_iter().for_each(|magic| *magic = 2);
    Ok(!Batch::parse(&rest).is_ok_and(|batch| batch.verify_crc().is_ok()))
}

/// Whether the part of some sector that lies among these bytes is all zeros.
fn has_empty_sector(scanner: &mut Scanner, bytes: std::ops::Range<u64>) -> io::Result<bool> {
    let mut at = bytes.start;
    while at < bytes.end {
        let end = (at + 1).next_multiple_of(SECTOR_BYTES).min(bytes.end);
        // A few zeros at either end belong to any batch.
        if end - at > 8 && scanner.bytes_at(at, (end - at) as usize)?.iter().all(|byte| *byte == 0) {
            return Ok(true);
        }
        at = end;
    }
    Ok(false)
}
