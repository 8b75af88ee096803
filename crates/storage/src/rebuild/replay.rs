//! Builds the producer state and the indexes of aborted transactions again after a repair, because a start or a truncation
//! may have built them from the damaged bytes.
//!
//! A worker replays the batches from the last snapshot before the repaired offsets, while the log stays in service. It stops
//! at the first later snapshot that agrees with it, because everything behind that one was built from a correct state.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::time::Now;

use super::STEP_BYTES;
use crate::Log;
use crate::disk::{DiskRef, OpenMode};
use crate::log::StorageError;
use crate::producers::ProducerStates;
use crate::scan::Scanner;
use crate::segment::file_name;
use crate::txn_index::{self, AbortedTxn};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayStep {
    Advanced,
    /// The last appends are not in their file yet.
    Unwritten,
    /// The segment with this base offset has further damage.
    Damaged(i64),
    /// The log's state is as good as the batches can make it.
    Unneeded,
    /// The replay has reached the log end.
    Complete,
}

/// The segment that the next step reads.
#[derive(Default)]
struct Target {
    base: i64,
    size: u64,
    /// No write to the file is queued.
    is_written: bool,
    /// The base offset of the next segment, unless this is the active one.
    next_base: Option<i64>,
    /// The log's state at the end of the active segment.
    live: Option<ProducerStates>,
}

pub struct ProducerReplay {
    disk: DiskRef,
    dir: PathBuf,
    generation: Arc<()>,
    repaired: Range<i64>,
    /// The base offsets at which the replay may begin. The first step empties the list.
    starts: Vec<i64>,
    /// The offset at which it has begun.
    start: i64,
    /// Producers whose last batch is older than this have expired.
    expired_before_ms: i64,
    losses: Vec<Range<i64>>,
    states: ProducerStates,
    /// The aborted transactions whose markers lie in the target.
    aborts: Vec<AbortedTxn>,
    target: Target,
    at: u64,
}

impl Log {
    pub fn note_stale_producers(&mut self, repaired: Range<i64>) {
        let known = self.stale_producers.take().unwrap_or(repaired.clone());
        self.stale_producers = Some(known.start.min(repaired.start)..known.end.max(repaired.end));
        self.cancel_cleaning();
    }

    /// Whether the producer state may lack what repaired batches say.
    pub fn has_stale_producers(&self) -> bool {
        self.stale_producers.is_some()
    }

    /// Returns `None` while the replay would meet known damage.
    pub fn begin_replay(&self, now: Now) -> Option<Box<ProducerReplay>> {
        let repaired = self.stale_producers.clone()?;
        let first = self.base_of_segment(repaired.start);
        if self.damage.is_some() || self.has_suspects() || self.withholds_ranges_from(first) {
            return None;
        }
        Some(Box::new(ProducerReplay {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            generation: self.generation().clone(),
            repaired,
            starts: self.segments.range(..=first).map(|(base, _)| *base).collect(),
            start: first,
            expired_before_ms: now.wall_ms.saturating_sub(self.config.producer_expiration_ms),
            losses: self.losses.clone(),
            states: ProducerStates::default(),
            aborts: Vec::new(),
            target: Target::default(),
            at: 0,
        }))
    }

    /// Takes the result of a step, and returns whether the replay continues. It does not if it is outdated.
    pub fn continue_replay(&mut self, replay: &mut ProducerReplay, step: ReplayStep) -> Result<bool, StorageError> {
        let is_current = Arc::ptr_eq(&replay.generation, self.generation())
            && self.stale_producers.as_ref() == Some(&replay.repaired);
        match step {
            _ if !is_current => {}
            ReplayStep::Advanced | ReplayStep::Unwritten => {
                let base = replay.target.base;
                let Some(segment) = self.segments.get(&base) else { return Ok(false) };
                let next_base = Some(self.segment_end(base)).filter(|next| *next < i64::MAX);
                let size = u64::from(segment.size);
                let is_last_step = next_base.is_none() && size.saturating_sub(replay.at) <= STEP_BYTES;
                let is_written = base < self.first_unsealed() || !self.has_queued_writes();
                replay.target =
                    Target { base, size, is_written, next_base, live: is_last_step.then(|| self.producers.clone()) };
                return Ok(true);
            }
            ReplayStep::Damaged(base) => self.note_damage(base, "cannot be replayed"),
            ReplayStep::Unneeded => self.stale_producers = None,
            ReplayStep::Complete => self.install_replay(replay)?,
        }
        Ok(false)
    }

    fn install_replay(&mut self, replay: &ProducerReplay) -> Result<(), StorageError> {
        self.stale_producers = None;
        let Some(before) = &replay.target.live else { return Ok(()) };
        if self.active().base_offset == replay.target.base {
            self.active_aborts.list.retain(|aborted| aborted.last_offset >= replay.states.end_offset);
            self.active_aborts.list.splice(0..0, replay.aborts.iter().copied());
        }
        if !self.producers.correct(before, &replay.states, replay.start) {
            return Ok(());
        }
        // The next start must not load an older snapshot.
        (self.producers.end_offset, self.earlier_producers) = (self.next_offset, None);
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
            let header = scanner.header_at(self.at)?.filter(|header| header.next_offset() > self.states.end_offset);
            let Some(header) = header else { return Ok(ReplayStep::Damaged(base)) };
            if !scanner.has_valid_checksum(self.at, &header)? {
                return Ok(ReplayStep::Damaged(base));
            }
            // A marker that every replica has lost would leave its transaction open.
            let is_gap = header.base_offset > self.states.end_offset.max(self.repaired.end) && !header.is_old();
            let is_loss =
                self.losses.iter().any(|lost| lost.start < header.base_offset && lost.end >= self.states.end_offset);
            if (is_gap || is_loss) && self.states.open_transactions().next().is_some() {
                return Ok(ReplayStep::Unneeded);
            }
            let marker =
                if header.is_control() { Log::marker_of(scanner.bytes_at(self.at, header.size())?) } else { None };
            self.aborts.extend(self.states.update(&header, marker));
            self.states.on_high_watermark(i64::MAX);
            self.at += header.size() as u64;
        }
        match next_base {
            _ if self.at < size => Ok(ReplayStep::Advanced),
            Some(next_base) => self.finish_segment(next_base),
            None if self.target.live.is_some() => Ok(ReplayStep::Complete),
            None => Ok(ReplayStep::Advanced),
        }
    }

    fn snapshot_at(&self, offset: i64) -> Option<ProducerStates> {
        ProducerStates::read_snapshot(&*self.disk, &self.dir.join(file_name(offset, "snapshot")), offset)
    }

    fn load_snapshot(&mut self) {
        let starts = std::mem::take(&mut self.starts);
        self.states.clear(starts[0]);
        if let Some(states) = starts.iter().rev().find_map(|base| self.snapshot_at(*base)) {
            self.states = states;
        }
        (self.start, self.target.base) = (self.states.end_offset, self.states.end_offset);
    }

    fn finish_segment(&mut self, next_base: i64) -> io::Result<ReplayStep> {
        let index = self.dir.join(file_name(self.target.base, "txnindex"));
        // The index alone knows the aborted transactions whose markers are lost.
        if self.losses.iter().any(|lost| lost.start < next_base && lost.end > self.target.base) {
            return Ok(ReplayStep::Unneeded);
        }
        txn_index::replace(&*self.disk, &index, &std::mem::take(&mut self.aborts))?;
        self.states.end_offset = next_base;
        let stored = self.snapshot_at(next_base);
        let agrees = stored.is_some_and(|stored| stored.agrees_with(&self.states, self.expired_before_ms));
        if agrees && next_base >= self.repaired.end {
            return Ok(ReplayStep::Unneeded);
        }
        if !agrees {
            let (path, bytes) = self.states.snapshot(&self.dir);
            self.disk.write_atomically(&path, &bytes)?;
        }
        (self.target, self.at) = (Target { base: next_base, ..Target::default() }, 0);
        Ok(ReplayStep::Advanced)
    }
}
