//! Builds the producer state and the indexes of aborted transactions again after a repair, because a start or a truncation
//! may have built them from the damaged bytes.
//!
//! A worker replays the batches from the last snapshot before the repaired offsets, while the log stays in service. It stops
//! at the first later snapshot that agrees with it, unless the log's present state shows traces of the damage: a verification
//! builds that state from the batches alone.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::Offset;
use protocol::time::Now;

use super::STEP_BYTES;
use crate::Log;
use crate::disk::{DiskRef, OpenMode};
use crate::disposal::SideFiles;
use crate::log::StorageError;
use crate::placeholder::is_placeholder;
use crate::producers::ProducerStates;
use crate::scan::Scanner;
use crate::scrub::{DamagedRange, Defect, RangeId};
use crate::segment::file_name;
use crate::snapshots::is_worth_writing;
use crate::txn_index::{self, AbortedTxn};

/// This file has the first repaired offset and the one after the last until the replay ends. Apache Kafka ignores it.
pub(crate) const REPLAY_FILE: &str = "zwirn-pending-replay";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayStep {
    Advanced,
    /// The last appends are not in their file yet.
    Unwritten,
    /// The segment with this base offset has further damage.
    Damaged(Offset),
    /// This damaged range may hold the first batch or the marker of a transaction, so the replay waits for its repair.
    Blocked(RangeId),
    /// The log's state is as good as the batches can make it.
    Unneeded,
    /// The replay has reached the log end.
    Complete,
}

pub(crate) struct PendingReplay {
    /// These offsets were repaired after the producer state was built.
    pub repaired: Range<Offset>,
    /// See [`ReplayStep::Blocked`].
    blocker: Option<RangeId>,
}

/// The segment that the next step reads.
#[derive(Default)]
struct Target {
    base: Offset,
    size: u64,
    /// No write to the file is queued.
    is_written: bool,
    /// The base offset of the next segment, unless this is the active one.
    next_base: Option<Offset>,
    /// The log's present state. Only the step that reaches the end of the segment has it.
    live: Option<ProducerStates>,
    /// The producers in which that state differs from the complete replay.
    wrong: Vec<i64>,
}

pub struct ProducerReplay {
    disk: DiskRef,
    dir: PathBuf,
    generation: Arc<()>,
    repaired: Range<Offset>,
    /// The base offsets at which the replay may begin. The first step empties the list.
    starts: Vec<Offset>,
    /// The offset at which it has begun.
    start: Offset,
    log_start: Offset,
    is_compacted: bool,
    /// The replay passes these ranges unless they concern a transaction. A patch is followed by another replay.
    damaged_ranges: Vec<DamagedRange>,
    passed_ranges: Vec<DamagedRange>,
    /// Producers whose last batch is older than this have expired.
    expired_before_ms: i64,
    /// The offsets from the first placeholder or damaged range that the replay has passed to the last one.
    lost: Option<Range<Offset>>,
    /// The offset at which the last gap between two batches ends.
    gap_end: Offset,
    states: ProducerStates,
    /// The aborted transactions whose markers lie in the target.
    aborts: Vec<AbortedTxn>,
    target: Target,
    at: u64,
}

impl Log {
    pub(crate) fn note_stale_producers(&mut self, repaired: Range<Offset>) {
        let known = self.stale_offsets().unwrap_or(repaired.clone());
        let stale = known.start.min(repaired.start)..known.end.max(repaired.end);
        // A disk that cannot take this file reports that with its next write.
        let _ = self.disk.replace_later(&self.dir.join(REPLAY_FILE), format!("{} {}\n", stale.start, stale.end).into());
        (self.pending_replay, self.dir_is_dirty) = (Some(PendingReplay { repaired: stale, blocker: None }), true);
        self.cancel_cleaning();
    }

    /// Reads the file that an earlier process left. If it is unreadable, the replay covers the whole log.
    pub(crate) fn load_pending_replay(&mut self) {
        let parse = |bytes: Vec<u8>| {
            let (start, end) = std::str::from_utf8(&bytes).ok()?.trim().split_once(' ')?;
            Some(start.parse().ok()?..end.parse().ok()?)
        };
        let stale = self.disk.read_head(&self.dir.join(REPLAY_FILE), 64).ok().and_then(parse);
        self.pending_replay =
            Some(PendingReplay { repaired: stale.unwrap_or(Offset::ZERO..Offset::MAX), blocker: None });
    }

    fn end_replay(&mut self) {
        self.pending_replay = None;
        let _ = self.disk.remove_side_file_later(&self.dir.join(REPLAY_FILE));
    }

    /// Whether the producer state may lack what repaired batches say.
    pub fn has_stale_producers(&self) -> bool {
        self.pending_replay.is_some()
    }

    /// The offsets of those batches.
    pub(crate) fn stale_offsets(&self) -> Option<Range<Offset>> {
        self.pending_replay.as_ref().map(|pending| pending.repaired.clone())
    }

    /// Returns `None` while the log has holes, damage whose extent is not known yet, or a range that blocks the replay.
    pub fn begin_replay(&self, now: Now) -> Option<Box<ProducerReplay>> {
        let PendingReplay { repaired, blocker } = self.pending_replay.as_ref()?;
        let first = self.base_of_segment(repaired.start.max(self.first_segment_base()));
        let is_unrepaired = |id| self.damaged_range(id).is_some();
        if self.damage.is_some() || self.has_suspects() || blocker.is_some_and(is_unrepaired) {
            return None;
        }
        Some(Box::new(ProducerReplay {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            generation: self.generation().clone(),
            repaired: repaired.clone(),
            starts: self.segments.range(..=first).map(|(base, _)| *base).collect(),
            start: first,
            log_start: self.log_start,
            is_compacted: self.is_compacted(),
            damaged_ranges: self.damaged_ranges().cloned().collect(),
            passed_ranges: Vec::new(),
            expired_before_ms: now.wall_ms.saturating_sub(self.config.producer_expiration_ms),
            lost: None,
            gap_end: Offset::ZERO,
            states: ProducerStates::default(),
            aborts: Vec::new(),
            target: Target::default(),
            at: 0,
        }))
    }

    /// Takes the result of a step, and returns whether the replay continues. It does not if it is outdated.
    pub fn continue_replay(&mut self, replay: &mut ProducerReplay, step: ReplayStep) -> Result<bool, StorageError> {
        let is_current = Arc::ptr_eq(&replay.generation, self.generation())
            && self.stale_offsets().as_ref() == Some(&replay.repaired);
        // A producer that has written since the last step may be forgotten by now, and the replay would undo that write.
        let has_same_file = replay.target.live.as_ref().is_none_or(|live| self.producers.has_file_of(live));
        match if step == ReplayStep::Complete && !has_same_file { ReplayStep::Advanced } else { step } {
            _ if !is_current => {}
            ReplayStep::Advanced | ReplayStep::Unwritten => {
                let base = replay.target.base;
                let Some(segment) = self.segments.get(&base) else { return Ok(false) };
                let next_base = Some(self.segment_end(base)).filter(|next| *next < Offset::MAX);
                let size = u64::from(segment.size);
                let is_last_step = size.saturating_sub(replay.at) <= STEP_BYTES;
                let is_written = base < self.first_unsealed() || !self.has_queued_writes();
                let live = is_last_step.then(|| self.producers.clone());
                replay.target = Target { base, size, is_written, next_base, live, wrong: Vec::new() };
                return Ok(true);
            }
            ReplayStep::Damaged(base) => self.note_damage(base, "cannot be replayed"),
            ReplayStep::Blocked(range) => {
                self.pending_replay.iter_mut().for_each(|pending| pending.blocker = Some(range))
            }
            ReplayStep::Unneeded => self.end_replay(),
            ReplayStep::Complete => self.install_replay(replay).map(|()| self.end_replay())?,
        }
        Ok(false)
    }

    fn install_replay(&mut self, replay: &ProducerReplay) -> Result<(), StorageError> {
        let Some(before) = &replay.target.live else { return Ok(()) };
        if self.active().base_offset == replay.target.base {
            self.active_aborts.list.retain(|aborted| aborted.last_offset >= replay.states.end_offset);
            let replayed = replay.aborts.iter().filter(|aborted| aborted.last_offset < replay.states.end_offset);
            self.active_aborts.list.splice(0..0, replayed.copied());
            self.active_aborts.trim();
        }
        if !self.producers.correct(before, &replay.states, &replay.target.wrong) {
            return Ok(());
        }
        // The next start must not load an older snapshot.
        (self.producers.end_offset, self.held_snapshot) = (self.next_offset, None);
        self.write_snapshot(&self.producers)?;
        if self.interim_snapshot != Some(self.next_offset) {
            self.remove_interim_snapshot()?;
        }
        self.interim_snapshot = Some(self.next_offset);
        Ok(())
    }
}

impl ProducerReplay {
    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn run(&mut self) -> io::Result<ReplayStep> {
        if !self.starts.is_empty() {
            self.load_snapshot();
            return Ok(ReplayStep::Advanced);
        }
        let Target { base, size, next_base, .. } = self.target;
        let file = match self.disk.open(&self.dir.join(file_name(base, "log")), OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.target.is_written => {
                return Ok(ReplayStep::Unwritten);
            }
            file => file?,
        };
        if file.len()? < size && !self.target.is_written {
            return Ok(ReplayStep::Unwritten);
        }
        let (mut scanner, stop_at) = (Scanner::new(file, size), size.min(self.at + STEP_BYTES));
        while self.at < stop_at {
            if let Some(range) = self.damaged_range_here() {
                if self.states.open_transactions().next().is_some() {
                    return Ok(ReplayStep::Blocked(range.id()));
                }
                self.at = range.to.at;
                self.note_lost(range.from.offset..range.to.offset);
                self.passed_ranges.push(range);
                continue;
            }
            let header = scanner.header_at(self.at)?.filter(|header| header.next_offset() > self.states.end_offset);
            let header = match header {
                Some(header) if scanner.has_valid_checksum(self.at, &header)? => header,
                // Nothing repairs the batches below the log start.
                _ => match scanner.next_intact(self.at + 1)?.filter(|(_, next)| next.base_offset <= self.log_start) {
                    Some((at, _)) => {
                        self.at = at;
                        continue;
                    }
                    None => return Ok(ReplayStep::Damaged(base)),
                },
            };
            if header.base_offset > self.states.end_offset {
                self.gap_end = header.base_offset;
            }
            if is_placeholder(&header) {
                self.note_lost(header.base_offset..header.next_offset());
            }
            let marker =
                if header.is_control() { Log::marker_of(scanner.bytes_at(self.at, header.size())?) } else { None };
            self.aborts.extend(self.states.update(&header, marker));
            self.states.on_high_watermark(Offset::MAX, Offset::MAX);
            self.at += header.size() as u64;
        }
        if self.at >= size && !self.passed_ranges.is_empty() {
            if let Some(range) = self.range_with_open_transaction() {
                return Ok(ReplayStep::Blocked(range));
            }
            self.keep_stored_aborts()?;
        }
        match next_base {
            _ if self.at < size => Ok(ReplayStep::Advanced),
            Some(next_base) => self.finish_segment(next_base),
            None => self.finish_log(),
        }
    }

    fn finish_log(&mut self) -> io::Result<ReplayStep> {
        let Some(live) = self.whole_live_state()? else { return Ok(ReplayStep::Advanced) };
        self.adopt_lost_batches(&live);
        // The cleaner passes no open transaction.
        if self.is_compacted && self.gap_end > self.start {
            self.states.adopt_as_ended(&live, self.start);
        }
        self.target.wrong = live.wrong_producers(&self.states, self.start);
        Ok(ReplayStep::Complete)
    }

    fn whole_live_state(&self) -> io::Result<Option<ProducerStates>> {
        self.target.live.as_ref().map(ProducerStates::recall_all).transpose()
    }

    fn note_lost(&mut self, offsets: Range<Offset>) {
        self.lost = Some(self.lost.as_ref().map_or(offsets.start, |lost| lost.start)..offsets.end);
    }

    /// A batch with a doubtful leader epoch is intact, so its range does not count.
    fn damaged_range_here(&self) -> Option<DamagedRange> {
        let is_here = |range: &&DamagedRange| {
            let is_intact = range.defect == Defect::LeaderEpoch;
            range.segment == self.target.base && (range.from.at..range.to.at).contains(&self.at) && !is_intact
        };
        self.damaged_ranges.iter().find(is_here).cloned()
    }

    /// A passed range in which a transaction begins that is still open, according to the state that the replay would replace.
    fn range_with_open_transaction(&self) -> Option<RangeId> {
        let stored = self.target.next_base.and_then(|base| ProducerStates::read_snapshot(&*self.disk, &self.dir, base));
        let mut open = stored.iter().chain(&self.target.live).flat_map(ProducerStates::open_transactions);
        let range_at = |first| self.passed_ranges.iter().find(|r| (r.from.offset..r.to.offset).contains(&first));
        open.find_map(|(first, ..)| range_at(first)).map(DamagedRange::id)
    }

    /// Only the index knows the transactions that began in a damaged range.
    fn keep_stored_aborts(&mut self) -> io::Result<()> {
        let mut aborts = txn_index::read(&*self.disk, &self.dir.join(file_name(self.target.base, "txnindex")))?;
        aborts.append(&mut self.aborts);
        aborts.sort_by_key(|aborted| aborted.last_offset);
        aborts.dedup_by_key(|aborted| aborted.last_offset);
        self.aborts = aborts;
        Ok(())
    }

    fn load_snapshot(&mut self) {
        let starts = std::mem::take(&mut self.starts);
        self.states.clear(starts[0]);
        let mut snapshots =
            starts.iter().filter_map(|base| ProducerStates::read_snapshot(&*self.disk, &self.dir, *base));
        // The cleaner may have removed a snapshot's open transaction together with its marker.
        if let Some(states) =
            snapshots.rfind(|states| !self.is_compacted || states.open_transactions().next().is_none())
        {
            self.states = states;
        }
        (self.start, self.target.base) = (self.states.end_offset, self.states.end_offset);
    }

    /// `earlier` may have been built from batches that no longer exist.
    fn adopt_lost_batches(&mut self, earlier: &ProducerStates) {
        self.lost.iter().for_each(|lost| self.states.adopt_lost_batches(earlier, lost));
        // A compacted log can lose a marker unnoticed.
        for (id, _) in earlier.entries().filter(|(_, entry)| entry.current_txn_first_offset.is_none()) {
            self.states.end_without_marker(id, |first| first < self.gap_end);
        }
    }

    fn finish_segment(&mut self, next_base: Offset) -> io::Result<ReplayStep> {
        let index = self.dir.join(file_name(self.target.base, "txnindex"));
        txn_index::replace(&*self.disk, &index, &std::mem::take(&mut self.aborts))?;
        let last_end = std::mem::replace(&mut self.states.end_offset, next_base);
        let stored = ProducerStates::read_snapshot(&*self.disk, &self.dir, next_base);
        if next_base > last_end {
            self.gap_end = next_base;
        }
        stored.iter().for_each(|stored| self.adopt_lost_batches(stored));
        let agrees = stored.is_some_and(|stored| stored.agrees_with(&self.states, self.expired_before_ms));
        let is_right = |live: ProducerStates| live.may_follow(&self.states, &self.repaired, self.expired_before_ms);
        if agrees && next_base >= self.repaired.end && self.whole_live_state()?.is_some_and(is_right) {
            return Ok(ReplayStep::Unneeded);
        }
        let has_file = || self.disk.exists(&self.dir.join(file_name(next_base, "snapshot")));
        if !agrees && (is_worth_writing(&self.states, self.target.size) || has_file()) {
            self.disk
                .stream_atomically(&self.states.snapshot_path(&self.dir), &*self.states.clone().into_snapshot())?;
        }
        (self.target, self.at) = (Target { base: next_base, ..Target::default() }, 0);
        Ok(ReplayStep::Advanced)
    }
}
