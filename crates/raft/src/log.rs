//! The metadata log and its snapshots, built on [`storage::Log`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use protocol::records::{Batch, BatchHeader, Batches, set_base_offset, set_partition_leader_epoch};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use storage::disposal::{self, Deletion};
use storage::quarantine::{self, Reason};
use storage::{
    AppendError, AppendOrigin, DirectoryWrites, DiskRef, EpochEnd, Evidence, FlushWork, Log, LogConfig, OpenOptions,
    OutOfRange,
};

use crate::config::{BATCH_BYTES_MAX, QuorumConfig};
use crate::control;
use crate::lineage::Lineage;
use crate::recent::RecentBatches;
use crate::records::check_fetched;
use crate::scrub::{FileCheck, FileEnd};
use crate::snapshot::{BOOTSTRAP_SNAPSHOT_ID, Snapshots};
use crate::types::{METADATA_TOPIC_ID, OffsetAndEpoch};
use crate::voters::VoterHistory;

/// The metadata log keeps this many routine entries in the quarantine. Others stay until an operator deletes them.
const ROUTINE_ENTRIES_MAX: usize = 16;

/// How a replica's log relates to ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    Valid,
    /// The logs diverge. This is the largest end that they may have in common.
    Diverging(OffsetAndEpoch),
    /// The replica's log ends before ours starts, so it needs this snapshot.
    Snapshot(OffsetAndEpoch),
}

/// Invariants: if the log does not start at 0, there is a snapshot at or beyond its start; `flushing` ≤ end.
pub struct MetadataLog {
    disk: DiskRef,
    log: Log,
    recent: RecentBatches,
    /// This log's routine entries in the quarantine, oldest first.
    quarantined: Vec<quarantine::Entry>,
    pub snapshots: Snapshots,
    /// The offset and checksum of the first batch after the format or the latest recovery, if this process has seen it.
    first_batch: Option<(Offset, u32)>,
    /// The offset up to which the running flush makes the log durable. Truncation lowers it.
    flushing: Option<Offset>,
    /// A batch or a snapshot below this offset is damaged, so the log should start at a newer snapshot.
    pub damaged_end: Option<Offset>,
    /// The files below this offset have bytes that must not stay on the disk, so the log should start at a newer snapshot too.
    pub purged_end: Option<Offset>,
}

impl MetadataLog {
    /// As in Kafka, the log starts at its first segment. It has no checkpoints, so all of it is verified unless
    /// `evidence` allows less. A damaged log is cut at `intact_end`.
    pub fn open(
        disk: DiskRef,
        dir: &Path,
        config: LogConfig,
        (evidence, intact_end): (Evidence, Option<Offset>),
        now: Now,
    ) -> io::Result<Self> {
        let evidence = intact_end.map_or(evidence, |_| Evidence::Unknown);
        let options = OpenOptions {
            topic_id: Some(METADATA_TOPIC_ID),
            evidence,
            recovery_point: Offset::ZERO,
            log_start_offset: Offset::NONE,
            epochs_checksum: None,
            now,
        };
        let quarantined = quarantine::list(&*disk, dir.parent().unwrap_or(dir))?;
        let mut log = Log::open(disk.clone(), dir, config, &options)?;
        log.exempt_from_scrub();
        if log.topic_id() != Some(METADATA_TOPIC_ID) {
            let reason = format!("{}: partition.metadata names the topic id of another topic", dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let snapshots = Snapshots::open(disk.clone(), dir, log.first_segment_base())?;
        let mut out = Self {
            disk,
            log,
            recent: RecentBatches::default(),
            quarantined,
            snapshots,
            first_batch: None,
            flushing: None,
            damaged_end: None,
            purged_end: None,
        };
        out.end_at_damage(intact_end, now)?;
        // The node may have crashed between downloading a snapshot and truncating the log.
        out.restart_at_latest_snapshot(now)?;
        out.trim_quarantine()?;
        let first = out.read(out.snapshots.lineage.recovered_start(), out.log.end_offset(), 1).unwrap_or_default();
        out.note_first_batch(&first);
        Ok(out)
    }

    fn note_first_batch(&mut self, batches: &[u8]) {
        let start = self.snapshots.lineage.recovered_start();
        let first = BatchHeader::parse(batches).ok().filter(|header| header.base_offset == start);
        self.first_batch = first.map(|header| (start, header.crc)).or(self.first_batch);
    }

    /// Several leaders may write a first batch, so only the committed one counts.
    pub fn lineage(&self, committed: Offset) -> Lineage {
        let mut lineage = self.snapshots.lineage.clone();
        lineage.ids.extend(self.first_batch.filter(|(offset, _)| *offset < committed));
        lineage
    }

    /// The metadata log cannot have holes. [`crate::salvage`] has decided that it may end at its first one.
    fn end_at_damage(&mut self, intact_end: Option<Offset>, now: Now) -> io::Result<()> {
        // The snapshots show where this log has to start.
        self.log.confirm_start(Offset::MAX, now)?;
        self.log.check_against_metadata(LeaderEpoch::MAX);
        if let Some(intact_end) = intact_end {
            let end = self.log.contiguous_end(self.log.first_segment_base())?.min(intact_end);
            self.log.prepare_truncation(end, Reason::Damaged, now)?.map_or(Ok(()), |work| work.run())?;
            self.log.truncate_to(end, Reason::Damaged, now)?;
        }
        Ok(self.log.clear_damage()?)
    }

    /// Notes damage that a running node has met. Its state in memory is intact, and a new snapshot replaces the bytes.
    pub fn on_damage(&mut self, end: Offset, error: &io::Error) {
        if self.damaged_end.is_none() {
            tracing::error!(%error, "the metadata on disk cannot be read; this node writes a new snapshot. Check the disk");
        }
        self.damaged_end = self.damaged_end.max(Some(end));
    }

    /// Returns a check for each snapshot and each segment with committed records, or none while a repair is under way.
    pub fn file_checks(&self, committed: Offset) -> Vec<FileCheck> {
        let check = |path, first, end| FileCheck::new(self.disk.clone(), path, first, end);
        let end = committed.min(self.log.written_end());
        let bases =
            std::iter::successors(Some(self.log.first_segment_base()), |base| Some(self.log.segment_end(*base)));
        let segments = bases.take_while(|base| *base < end).map(|base| {
            let end = FileEnd::Offset(self.log.segment_end(base).min(end), self.log.epochs().entries().to_vec());
            check(self.log.dir().join(format!("{base:020}.log")), base, end)
        });
        let snapshots =
            self.snapshots.iter().map(|(id, size)| check(self.snapshots.path(id), Offset::ZERO, FileEnd::Bytes(size)));
        segments.chain(snapshots).filter(|_| self.damaged_end.is_none()).collect()
    }

    /// Rolls the log, so that the next snapshot replaces all of the present files. They are intact unless `damage` is given.
    pub fn replace_all_files(&mut self, damage: Option<&io::Error>, now: Now) -> io::Result<()> {
        let end = self.log.end_offset();
        let files_end = end.max(self.snapshots.latest().map_or(Offset::ZERO, |id| id.offset + 1));
        match damage {
            Some(damage) => self.on_damage(files_end, damage),
            None => self.purged_end = Some(files_end),
        }
        Ok(self.log.roll(end, now)?)
    }

    /// Whether a snapshot that ends at this offset would replace damaged or purged files.
    pub fn needs_snapshot(&self, offset: Offset) -> bool {
        [self.damaged_end, self.purged_end].into_iter().flatten().any(|end| end <= offset)
    }

    /// Registers a snapshot of this node's state.
    pub fn add_snapshot(&mut self, id: OffsetAndEpoch, size: u64, now: Now) -> io::Result<()> {
        self.snapshots.add(id, size);
        if self.needs_snapshot(id.offset) && self.snapshots.read(id).is_ok() {
            self.damaged_end.take_if(|end| *end <= id.offset);
            self.purged_end.take_if(|end| *end <= id.offset);
            self.log.set_log_start(id.offset, now)?;
            self.snapshots.remove_before(id, self.delete_due_ms(now))?;
        }
        Ok(())
    }

    fn trim_quarantine(&mut self) -> io::Result<()> {
        self.quarantined.extend(self.log.take_quarantined());
        self.quarantined.retain(|entry| entry.topic_id == METADATA_TOPIC_ID && entry.reason.is_routine());
        let mut excess = self.quarantined.drain(..self.quarantined.len().saturating_sub(ROUTINE_ENTRIES_MAX));
        excess.try_for_each(|entry| disposal::delete_quarantined(&*self.disk, &entry, Deletion::QuarantineFull))
    }

    pub fn defer_writes(&mut self, directory: &Arc<DirectoryWrites>) {
        self.log.defer_writes(directory, PartitionKey::new(METADATA_TOPIC_ID, 0));
    }

    pub fn on_written(&mut self) -> io::Result<()> {
        Ok(self.log.on_written()?)
    }

    pub fn start_offset(&self) -> Offset {
        self.log.log_start_offset()
    }

    pub fn end(&self) -> OffsetAndEpoch {
        OffsetAndEpoch::new(self.log.end_offset(), self.last_epoch())
    }

    /// Returns the epoch of the last record. For an empty log, it returns the snapshot's epoch or 0.
    pub fn last_epoch(&self) -> LeaderEpoch {
        let of_snapshot = || self.snapshots.latest().filter(|id| id.offset == self.log.end_offset());
        self.log.latest_epoch().or_else(|| of_snapshot().map(|id| id.epoch)).unwrap_or(LeaderEpoch::ZERO)
    }

    /// The epoch of the record at this offset, or -1 if only a snapshot has it.
    pub fn epoch_at(&self, offset: Offset) -> LeaderEpoch {
        self.log.epochs().epoch_at(offset).unwrap_or(LeaderEpoch::NONE)
    }

    /// The largest epoch not above `epoch`, and where it ends.
    fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> OffsetAndEpoch {
        let Some(EpochEnd { epoch: found, end_offset: offset }) =
            self.log.epochs().end_offset_for(epoch, self.log.end_offset())
        else {
            return self.end();
        };
        match self.snapshots.earliest() {
            // The epoch ends where the log starts, so the snapshot at that offset has the preceding epoch.
            Some(id) if id.offset == offset && found == epoch => id,
            _ => OffsetAndEpoch::new(offset, found),
        }
    }

    /// Whether a log that ends with `end` is a prefix of ours (`RaftLog.validateOffsetAndEpoch`).
    pub fn validate(&self, end: OffsetAndEpoch) -> Validity {
        let start = self.start_offset();
        if start == Offset::ZERO && end.offset == Offset::ZERO {
            return Validity::Valid;
        }
        if let (Some(earliest), Some(latest)) = (self.snapshots.earliest(), self.snapshots.latest()) {
            let is_before = end.offset < start
                || (end.offset == start && end.epoch != earliest.epoch)
                || end.epoch < earliest.epoch;
            if is_before {
                return Validity::Snapshot(latest);
            }
        }
        let ours = self.end_offset_for_epoch(end.epoch);
        if ours.epoch != end.epoch || ours.offset < end.offset { Validity::Diverging(ours) } else { Validity::Valid }
    }

    /// Returns the offset up to which our log may match the leader's, given the diverging epoch and offset that the
    /// leader sent.
    pub fn common_end(&self, end: OffsetAndEpoch) -> Offset {
        if end.epoch == LeaderEpoch::ZERO {
            return end.offset.min(self.log.end_offset());
        }
        let ours = self.end_offset_for_epoch(end.epoch);
        if ours.epoch == end.epoch { ours.offset.min(end.offset) } else { ours.offset }
    }

    pub fn truncate_to(&mut self, offset: Offset, now: Now) -> io::Result<()> {
        let is_shortened = offset < self.log.end_offset();
        self.log.truncate_to(offset, Reason::Diverged, now)?;
        if is_shortened {
            self.recent = RecentBatches::default();
        }
        self.trim_quarantine()?;
        let end = self.log.end_offset();
        self.first_batch = self.first_batch.filter(|(offset, _)| *offset < end);
        self.flushing = self.flushing.map(|upto| upto.min(end));
        Ok(())
    }

    /// Restarts the log at the end of the latest snapshot, unless the log reaches that end.
    // DIFFERS: Kafka keeps a metadata log that has a later epoch than a downloaded snapshot, even if the log ends before the
    // snapshot. Here the snapshot replaces such a log, whose last records come from a leader that committed nothing.
    pub fn restart_at_latest_snapshot(&mut self, now: Now) -> io::Result<()> {
        let Some(id) = self.snapshots.latest() else { return Ok(()) };
        let end = OffsetAndEpoch::new(self.log.end_offset(), self.log.latest_epoch().unwrap_or(LeaderEpoch::ZERO));
        if id == end || (id.offset < end.offset && id.epoch <= end.epoch) {
            return Ok(());
        }
        (self.recent, self.first_batch) = (RecentBatches::default(), None);
        self.log.truncate_fully_and_start_at(id.offset, now)?;
        self.flushing = self.flushing.map(|upto| upto.min(id.offset));
        self.snapshots.remove_before(id, self.delete_due_ms(now))?;
        Ok(())
    }

    fn delete_due_ms(&self, now: Now) -> i64 {
        now.mono_ms.saturating_add(self.log.config().file_delete_delay_ms)
    }

    pub fn assign_epoch_start(&mut self, epoch: LeaderEpoch) -> io::Result<()> {
        Ok(self.log.assign_epoch_start(epoch)?)
    }

    /// Appends one batch of `epoch` at the end of the log.
    pub fn append_as_leader(&mut self, mut batch: Vec<u8>, epoch: LeaderEpoch, now: Now) -> io::Result<()> {
        set_base_offset(&mut batch, self.log.end_offset());
        set_partition_leader_epoch(&mut batch, epoch);
        self.log.append_as_leader(&batch, epoch, AppendOrigin::Internal, now).map_err(not_appended)?;
        self.note_first_batch(&batch);
        self.recent.push(&batch, self.log.written_end());
        Ok(())
    }

    /// Appends the valid prefix of the records. The inner error describes the first invalid batch.
    pub fn append_as_follower(
        &mut self,
        records: &[u8],
        epoch: LeaderEpoch,
        now: Now,
    ) -> io::Result<Result<(), String>> {
        let (good, fault) = check_fetched(records, self.log.end_offset(), epoch);
        let good = records.get(..good).unwrap_or_default();
        self.log.append_as_follower(good, epoch, now).map_err(not_appended)?;
        self.note_first_batch(good);
        self.recent.push(good, self.log.written_end());
        Ok(fault.map_or(Ok(()), Err))
    }

    /// Reads whole batches, from the one that contains `from` up to `to`. Returns at least one batch and at most about
    /// `bytes_max` bytes.
    pub fn read(&mut self, from: Offset, to: Offset, bytes_max: usize) -> io::Result<Vec<u8>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(bytes) = self.recent.read(from, to, bytes_max).filter(|_| from >= self.start_offset()) {
            return Ok(bytes);
        }
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        let mut bytes = self.log.read(from, bytes_max, true, Some(to)).map_err(not_read)?.bytes()?;
        let mut next = None;
        let is_intact = |batch: &Batch<'_>| {
            let expected = next.replace(batch.header.next_offset());
            batch.verify_crc().is_ok()
                && expected.map_or(batch.header.base_offset <= from, |at| at == batch.header.base_offset)
        };
        let intact =
            Batches::new(&bytes).map_while(Result::ok).take_while(is_intact).map(|batch| batch.bytes.len()).sum();
        if intact == 0 && !bytes.is_empty() {
            return Err(not_read(OutOfRange::Damaged));
        }
        bytes.truncate(intact);
        Ok(bytes)
    }

    /// Whether a batch ends right before `offset`.
    pub fn is_batch_start(&mut self, offset: Offset) -> io::Result<bool> {
        if offset >= self.log.end_offset() {
            return Ok(offset == self.log.end_offset());
        }
        if let Some(base_offset) = self.recent.base_of(offset) {
            return Ok(base_offset == offset);
        }
        Ok(self.log.read(offset, 1, true, None).map_err(not_read)?.base_offset == offset)
    }

    /// Updates `history` to the end of the log, starting at `from` or else from scratch at the latest snapshot.
    pub fn load_history(&mut self, history: &mut VoterHistory, from: Option<Offset>) -> io::Result<()> {
        let mut next = match (from, self.snapshots.latest()) {
            (Some(from), _) => from,
            (None, None) => {
                history.clear();
                self.start_offset()
            }
            (None, Some(id)) => {
                history.clear();
                control::replay(&self.snapshots.read(id)?, Some(id.offset - 1), history)?;
                id.offset
            }
        };
        let end = self.log.end_offset();
        while next < end {
            let bytes = self.read(next, end, BATCH_BYTES_MAX)?;
            control::replay(&bytes, None, history)?;
            let Some(last) = Batches::new(&bytes).last() else { break };
            next = last.map_err(crate::records::damaged)?.header.next_offset();
        }
        Ok(())
    }

    // Flushing.

    /// Returns the offset below which the log is known to be on disk.
    pub fn flushed(&self) -> Offset {
        self.log.recovery_point().max(self.log.log_start_offset())
    }

    pub fn is_flushed(&self) -> bool {
        self.flushed() >= self.log.end_offset()
    }

    pub fn begin_flush(&mut self) -> io::Result<Option<FlushWork>> {
        if self.flushing.is_some() || self.flushed() >= self.log.written_end() {
            return Ok(None);
        }
        let work = self.log.begin_flush();
        self.flushing = work.as_ref().map(|work| work.upto);
        Ok(work)
    }

    pub fn on_flushed(&mut self) {
        let upto = self.flushing.take().expect("a flush was under way");
        self.log.on_flushed(upto);
    }

    pub fn on_high_watermark(&mut self, high_watermark: Offset) {
        self.log.on_high_watermark(high_watermark);
    }

    pub fn delete_due_files(&mut self, now: Now) -> io::Result<()> {
        Ok(self.log.poll(now)?)
    }

    // Retention.

    /// Deletes the oldest snapshots, and the log before the next one, while the total size or age exceeds the retention
    /// limits (Kafka's `KafkaRaftLog.maybeClean`). The latest snapshot is always kept. Returns whether anything was
    /// deleted.
    pub fn clean(&mut self, cfg: &QuorumConfig, now: Now) -> io::Result<bool> {
        let mut cleaned = false;
        let ids: Vec<(OffsetAndEpoch, u64)> = self.snapshots.iter().collect();
        let mut total: u64 = ids.iter().map(|(_, size)| size).sum();
        for pair in ids.windows(2) {
            let &[(id, size), (next, _)] = pair else { break };
            let too_large = u64::try_from(cfg.retention_bytes).is_ok_and(|max| self.log.size_bytes() + total > max);
            // The bootstrap snapshot has no age of its own.
            if !too_large && !self.is_too_old(if id == BOOTSTRAP_SNAPSHOT_ID { next } else { id }, cfg, now) {
                break;
            }
            // The latest snapshot will be the only copy of what is deleted here.
            let (latest, _) = ids[ids.len() - 1];
            if !cleaned && let Err(error) = self.snapshots.read(latest) {
                self.on_damage(latest.offset + 1, &error);
                break;
            }
            // Only committed records may be deleted, and a snapshot covers only committed records.
            self.log.set_log_start(next.offset, now)?;
            self.snapshots.remove_before(next, self.delete_due_ms(now))?;
            total -= size;
            cleaned = true;
        }
        Ok(cleaned)
    }

    fn is_too_old(&self, id: OffsetAndEpoch, cfg: &QuorumConfig, now: Now) -> bool {
        let has_expired = |timestamp| now.wall_ms.saturating_sub(timestamp) > cfg.retention_ms;
        cfg.retention_ms >= 0 && self.snapshots.timestamp(id).is_some_and(has_expired)
    }
}

/// Only a storage error is expected here. Any other error is a bug in this crate.
fn not_appended(error: AppendError) -> io::Error {
    match error {
        AppendError::Storage(error) => error.into(),
        other => io::Error::other(other.to_string()),
    }
}

fn not_read(error: OutOfRange) -> io::Error {
    match error {
        OutOfRange::Storage(error) => error.into(),
        OutOfRange::Damaged => io::Error::new(io::ErrorKind::InvalidData, "the metadata log is damaged"),
        OutOfRange::OffsetOutOfRange => {
            io::Error::new(io::ErrorKind::InvalidInput, "offset is not in the metadata log")
        }
    }
}
