//! Decides when a log writes producer snapshots.
//!
//! A roll writes one, and an interim snapshot bounds the replay within a segment. A snapshot grows with the number of producers,
//! so a large one waits until the log has appended as many bytes as it has.

use protocol::Offset;
use protocol::time::Now;

use crate::Log;
use crate::disposal::SideFiles;
use crate::log::StorageError;
use crate::producers::ProducerStates;
use crate::segment::file_name;
use crate::writes::Write;

/// An interim producer snapshot is written after this many appended bytes. That bounds the replay
/// after a crash.
const INTERIM_SNAPSHOT_BYTES: u64 = 16 << 20;
/// A snapshot up to this size costs no more than the other files of a segment.
const SMALL_SNAPSHOT_BYTES: u64 = 16 << 10;
/// Clients give up on a batch sooner than this; `delivery.timeout.ms` defaults to two minutes in Java and to five in librdkafka.
const HOLD_MS: i64 = 6 * 60_000;

/// An interim snapshot stays in memory until the next one is taken, or for [`HOLD_MS`]. A snapshot keeps one batch per producer,
/// and a replay keeps five, so recovery should replay the batches that an active producer may still retry.
pub(crate) struct HeldSnapshot {
    producers: ProducerStates,
    due_ms: i64,
}

/// The rolls since the last one that wrote a snapshot.
#[derive(Default)]
pub(crate) struct SkippedSnapshots {
    /// The size of the segments that they have sealed.
    sealed_bytes: u64,
    /// The next poll writes one snapshot for all of them, because retention and the cleaner may remove their batches.
    needs_substitute: bool,
    /// The offset of the last such snapshot.
    substitute: Option<Offset>,
}

impl SkippedSnapshots {
    pub fn add(&mut self, sealed_bytes: u32) {
        self.sealed_bytes += u64::from(sealed_bytes);
        self.needs_substitute = true;
    }
}

/// Whether a snapshot is worth writing if it saves the replay of `log_bytes`.
pub(crate) fn is_worth_writing(producers: &ProducerStates, log_bytes: u64) -> bool {
    producers.snapshot_len() <= log_bytes.max(SMALL_SNAPSHOT_BYTES)
}

impl Log {
    pub(crate) fn write_snapshot(&self, producers: &ProducerStates) -> Result<(), StorageError> {
        let (path, memory_bytes) = (producers.snapshot_path(&self.dir), producers.copy_bytes());
        let content = producers.clone().into_snapshot();
        self.writes.submit(Write::Snapshot { path, content, memory_bytes }).map_err(|e| self.failed(e))
    }

    // DIFFERS: Kafka writes a producer snapshot at every roll. Here a roll skips one that exceeds both 16 KiB and the segments since
    // the last one, and a single snapshot at the log end replaces the skipped ones at the next checkpoint. A tiered log skips
    // none, because Apache Kafka could not copy such a segment.
    pub(crate) fn is_roll_snapshot_due(&mut self) -> bool {
        let log_bytes = self.skipped_snapshots.sealed_bytes + u64::from(self.active().size);
        is_worth_writing(&self.producers, log_bytes) || self.config.is_tiered
    }

    /// A roll has written the snapshot at this offset, which makes the ones that belong to no roll obsolete.
    pub(crate) fn on_roll_snapshot(&mut self, offset: Offset) -> Result<(), StorageError> {
        (self.snapshot_bytes, self.held_snapshot) = (self.size, None);
        let substitute = std::mem::take(&mut self.skipped_snapshots).substitute;
        substitute.filter(|old| *old != offset).map_or(Ok(()), |old| self.remove_snapshot(old))?;
        self.remove_interim_snapshot()
    }

    /// Writes the snapshots that are due.
    pub(crate) fn poll_snapshots(&mut self, now: Now) -> Result<(), StorageError> {
        // Snapshots must not pile up behind a write that has failed.
        if self.skipped_snapshots.needs_substitute && !self.has_blocked_writes() {
            self.write_substitute_snapshot()?;
        }
        if self.held_snapshot.as_ref().is_some_and(|held| held.due_ms <= now.mono_ms) {
            self.write_held_snapshot()?;
        }
        self.maybe_take_interim_snapshot(now)
    }

    fn write_substitute_snapshot(&mut self) -> Result<(), StorageError> {
        self.write_aborts().map_err(|e| self.failed(e))?;
        self.producers.end_offset = self.next_offset;
        self.write_snapshot(&self.producers)?;
        self.skipped_snapshots.needs_substitute = false;
        let previous = self.skipped_snapshots.substitute.replace(self.next_offset);
        previous.filter(|old| *old != self.next_offset).map_or(Ok(()), |old| self.remove_snapshot(old))
    }

    /// If enough was appended, takes an interim producer snapshot and writes the pending index entries,
    /// which shortens recovery.
    fn maybe_take_interim_snapshot(&mut self, now: Now) -> Result<(), StorageError> {
        // Retention shrinks the log, so progress counts from the smaller size.
        self.snapshot_bytes = self.snapshot_bytes.min(self.size);
        let appended = self.size - self.snapshot_bytes;
        if appended < INTERIM_SNAPSHOT_BYTES || !is_worth_writing(&self.producers, appended) {
            return Ok(());
        }
        self.write_aborts().map_err(|e| self.failed(e))?;
        let writes = self.writes.clone();
        let segment = self.active();
        let written = segment.time_index.write(&writes).and_then(|()| segment.index.write(&writes));
        written.map_err(|e| self.failed(e))?;
        self.snapshot_bytes = self.size;
        self.producers.end_offset = self.next_offset;
        self.write_held_snapshot()?;
        let mut producers = self.producers.clone();
        producers.pack_all();
        self.held_snapshot = Some(Box::new(HeldSnapshot { producers, due_ms: now.mono_ms + HOLD_MS }));
        Ok(())
    }

    pub(crate) fn write_held_snapshot(&mut self) -> Result<(), StorageError> {
        let held = self.held_snapshot.take().map(|held| held.producers);
        let Some(producers) = held.filter(|held| held.end_offset >= self.log_start) else { return Ok(()) };
        self.write_snapshot(&producers)?;
        self.remove_interim_snapshot()?;
        self.interim_snapshot = Some(producers.end_offset);
        Ok(())
    }

    /// The memory of the interim snapshot that is not written yet. It may be the last user of any of its blocks.
    pub fn held_snapshot_bytes(&self) -> usize {
        self.held_snapshot.as_ref().map_or(0, |held| held.producers.memory_bytes())
    }

    pub(crate) fn remove_interim_snapshot(&mut self) -> Result<(), StorageError> {
        let interim = self.interim_snapshot.take().filter(|offset| !self.segments.contains_key(offset));
        interim.map_or(Ok(()), |offset| self.remove_snapshot(offset))
    }

    fn remove_snapshot(&self, offset: Offset) -> Result<(), StorageError> {
        let path = self.dir.join(file_name(offset, "snapshot"));
        self.disk.remove_side_file_later(&path).map_err(|e| self.failed(e))
    }
}
