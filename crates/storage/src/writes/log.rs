//! The log's view of its write queue: how far the files reach, and which segments are still being sealed.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};

use protocol::time::Now;
use protocol::{Offset, PartitionKey};

use super::{DirectoryWrites, Status, Write, lock};
use crate::Log;
use crate::disposal::Deletion;
use crate::log::StorageError;

/// A roll has few bytes and takes long, and a producer can cause one with each batch. It waits while more than these are queued.
const QUEUED_ROLLS_MAX: u64 = 16;

/// The parts of a log that exist only in memory so far.
#[derive(Default)]
pub(crate) struct Unwritten {
    /// The offset of the first record that is not in its file.
    from: Option<Offset>,
    /// The base offsets of the segments that are being sealed, each with a flag that the queue sets afterwards.
    rolls: VecDeque<(Offset, Arc<OnceLock<()>>)>,
    /// Segments below the log start offset are deleted once they are sealed and their successor exists.
    pub deletion: Option<(Deletion, Now)>,
    /// The last attempt to write has failed.
    is_blocked: bool,
}

impl Log {
    /// From now on appends are queued. The directory's [`WriteOutput`](super::WriteOutput) names this log by `key`.
    pub fn defer_writes(&mut self, directory: &Arc<DirectoryWrites>, key: PartitionKey) {
        self.writes.owner.get_or_init(|| (directory.clone(), key));
        self.writes.set_deferred(true);
    }

    /// The offset below which all records are in their files. Only those may be read or acknowledged.
    pub fn written_end(&self) -> Offset {
        self.unwritten.from.unwrap_or(self.next_offset)
    }

    pub fn has_unwritten_records(&self) -> bool {
        self.unwritten.from.is_some()
    }

    /// Whether any write is waiting or running.
    pub fn has_queued_writes(&self) -> bool {
        self.unwritten.from.is_some() || self.is_rolling() || lock(&self.writes.state).status != Status::Idle
    }

    /// Whether a write has failed and holds up the later ones.
    pub fn has_blocked_writes(&self) -> bool {
        self.unwritten.is_blocked
    }

    /// Whether the log's or the directory's queue is this many times as long as producers should make it.
    pub fn is_congested(&self, times: u64) -> bool {
        self.is_congested_beyond(times, 0)
    }

    /// Does the same, and allows the directory's queue `more_bytes`.
    #[inline]
    pub fn is_congested_beyond(&self, times: u64, more_bytes: u64) -> bool {
        let is_full =
            |directory: &DirectoryWrites| directory.queued_bytes() > times * directory.congested_bytes + more_bytes;
        self.unwritten.rolls.len() as u64 > times * QUEUED_ROLLS_MAX
            || self.writes.owner.get().is_some_and(|(directory, _)| is_full(directory))
    }

    /// Whether the files of a new segment, or the end of its predecessor's, are still queued.
    pub fn is_rolling(&self) -> bool {
        !self.unwritten.rolls.is_empty()
    }

    /// The base offset of the first segment whose files may still change. Earlier ones may be renamed.
    pub(crate) fn first_unsealed(&self) -> Offset {
        let active = self.segments.keys().next_back().copied().unwrap_or(self.log_start);
        self.unwritten.rolls.iter().map(|(base, _)| *base).fold(active, Offset::min)
    }

    /// The records from `from` to the log end have been submitted.
    pub(crate) fn on_appended(&mut self, from: Offset) {
        if self.writes.is_deferred() {
            self.unwritten.from.get_or_insert(from);
            self.writes.mark_end(self.next_offset);
        }
    }

    /// The writes that seal this segment and create the next one have been submitted.
    pub(crate) fn on_rolled(&mut self, sealed: Offset) -> io::Result<()> {
        let done = Arc::new(OnceLock::new());
        self.unwritten.rolls.push_back((sealed, done.clone()));
        self.writes.submit(Write::RollDone(done))?;
        self.finish_rolls()
    }

    /// Takes note of the writes that have run since the last call.
    pub fn on_written(&mut self) -> Result<(), StorageError> {
        let mut state = lock(&self.writes.state);
        self.unwritten.is_blocked = state.status == Status::Blocked;
        if let Some(reached) = state.reached.take() {
            self.unwritten.from = (reached < self.next_offset).then_some(reached);
        }
        drop(state);
        let written_end = self.written_end();
        self.active().trim_tail(written_end);
        if self.is_rolling() { self.finish_rolls().map_err(|e| self.failed(e)) } else { Ok(()) }
    }

    fn finish_rolls(&mut self) -> io::Result<()> {
        while let Some((sealed, _)) = self.unwritten.rolls.pop_front_if(|(_, done)| done.get().is_some()) {
            let active = self.active().base_offset;
            self.segments.get_mut(&sealed).filter(|_| sealed < active).into_iter().for_each(|segment| segment.retire());
            // The segment that was just sealed stays open for its flush, until it is idle or the next one is sealed.
            self.segments.range_mut(..sealed).next_back().map_or(Ok(()), |(_, segment)| segment.close_later())?;
        }
        self.unwritten.deletion.take().map_or(Ok(()), |(reason, now)| self.delete_hidden_segments(reason, now))
    }

    /// Runs the queued writes on the calling thread.
    pub(crate) fn finish_writes(&mut self) -> Result<(), StorageError> {
        self.writes.run().map_err(|e| self.failed(e))?;
        self.on_written()
    }

    /// Runs a change that reads what it has written. It first waits for the queued writes.
    pub(crate) fn write_directly<T>(
        &mut self,
        change: impl FnOnce(&mut Log) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.finish_writes()?;
        let was_deferred = self.writes.set_deferred(false);
        let result = change(self);
        self.writes.set_deferred(was_deferred);
        result
    }

    /// Drops the queued writes of a log that is given up. Later changes of its directory wait for a running one.
    pub fn cancel_writes(&mut self) {
        let Some((directory, _)) = self.writes.owner.get() else { return };
        lock(&self.writes.state).status = Status::Cancelled;
        let files = self.segments.values().map(|segment| segment.shared_file().clone()).collect();
        directory.lane.await_writes(&self.dir, self.writes.clone(), files);
    }
}
