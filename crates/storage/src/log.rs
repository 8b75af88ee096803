//! A replica's log: a sequence of segments, of which the last takes appends.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use protocol::error::ErrorCode;
use protocol::records::{
    Batch, BatchHeader, ControlRecordType, HEADER_LEN, RecordError, Scratch, TimestampType, set_base_offset,
    set_log_append_time, set_partition_leader_epoch,
};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset};

use crate::aborts::{ActiveAborts, ColdAborts};
use crate::checkpoint::is_full;
use crate::cold::LoadedRecords;
use crate::damage::Damage;
use crate::disk::{DiskRef, FileRef};
use crate::disposal::{PendingDeletion, TailCut};
use crate::epochs::LeaderEpochs;
use crate::flush::FlushProgress;
use crate::producers::{ProducerEntry, ProducerStates, SequenceCheck};
use crate::quarantine::Entry;
use crate::rebuild::PendingReplay;
use crate::scrub::ScrubState;
use crate::segment::{Segment, file_name};
use crate::snapshots::{HeldSnapshot, SkippedSnapshots};
use crate::txn_index::AbortedTxn;
use crate::verification::{Guard, Verification, Verifications};
use crate::writes::{Unwritten, Write, WriteQueue};
use crate::{LogConfig, Payload};

/// A disk failure or an unusable file, which needs an operator's attention.
#[derive(Debug)]
pub struct StorageError {
    pub path: PathBuf,
    pub error: io::Error,
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, error) = (self.path.display().to_string(), self.error.to_string());
        if error.starts_with(&path) { f.write_str(&error) } else { write!(f, "{path}: {error}") }
    }
}

impl std::error::Error for StorageError {}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        io::Error::new(error.error.kind(), error)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOrigin {
    /// A producer's batch. Its sequence is checked, and it can open a transaction only after
    /// verification.
    Client(Verification),
    /// A transactional offset commit. It is checked like a producer's batch, except for the
    /// sequence.
    Offsets(Verification),
    /// A transaction marker from a coordinator that uses this transaction version.
    Marker { transaction_version: i16 },
    /// A coordinator's or the quorum's own records.
    Internal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendInfo {
    pub first_offset: Offset,
    pub last_offset: Offset,
    /// This is set with `LogAppendTime` and for duplicates, and is −1 otherwise.
    pub log_append_time: i64,
    pub max_timestamp: i64,
    /// The batch was already in the log. The offsets are those of the original.
    pub is_duplicate: bool,
}

#[derive(Debug)]
pub enum AppendError {
    /// The batch is rejected, and the producer gets this error.
    Refused(ErrorCode),
    /// A leader's batch does not continue this log.
    Unexpected {
        expected: Offset,
        got: Offset,
    },
    Corrupt(RecordError),
    Storage(StorageError),
}

impl fmt::Display for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(code) => write!(f, "{code}"),
            Self::Unexpected { expected, got } => write!(f, "batch at offset {got} where {expected} was expected"),
            Self::Corrupt(error) => write!(f, "{error}"),
            Self::Storage(error) => write!(f, "{error}"),
        }
    }
}

/// A byte range of a segment file. If there is nothing to read, `len` is 0.
#[derive(Clone)]
pub struct ReadPlan {
    /// This is `None` if the plan is empty or has its bytes.
    pub file: Option<FileRef>,
    pub at: u64,
    pub len: u32,
    /// The base offset of the first batch.
    pub base_offset: Offset,
    /// The bytes, if a worker has kept them.
    pub loaded: Option<Vec<u8>>,
}

impl ReadPlan {
    /// The bytes that a response holds in memory for these records.
    pub fn memory(&self) -> usize {
        if self.loaded.is_some() || self.len <= crate::COPY_BYTES_MAX { self.len as usize } else { 0 }
    }

    pub fn bytes(self) -> io::Result<Vec<u8>> {
        if let Some(bytes) = self.loaded {
            return Ok(bytes);
        }
        let Some(file) = &self.file else { return Ok(Vec::new()) };
        let mut out = vec![0; self.len as usize];
        let n = file.read_at(&mut out, self.at)?;
        out.truncate(n);
        Ok(out)
    }
}

#[derive(Debug)]
pub enum OutOfRange {
    /// The offset is below the log start or beyond the log end.
    OffsetOutOfRange,
    /// The segment has no valid batch at this place. The disk works, so other offsets and
    /// partitions can be read.
    Damaged,
    Storage(StorageError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampOffset {
    pub timestamp: i64,
    pub offset: Offset,
    pub leader_epoch: Option<LeaderEpoch>,
}

/// Invariants, see [`Log::check`]: segments are in order of their base offsets and do not overlap; the last one is
/// active; `log_start <= next_offset`; `recovery_point <= next_offset`.
pub struct Log {
    pub(crate) disk: DiskRef,
    pub(crate) writes: Arc<WriteQueue>,
    pub(crate) unwritten: Unwritten,
    pub(crate) dir: PathBuf,
    pub(crate) config: LogConfig,
    pub(crate) segments: BTreeMap<Offset, Box<Segment>>,
    pub(crate) epochs: LeaderEpochs,
    pub(crate) producers: ProducerStates,
    pub(crate) verifications: Verifications,
    pub(crate) topic_id: Option<Uuid>,
    /// This is the [local start](Log::local_start).
    pub(crate) log_start: Offset,
    pub(crate) next_offset: Offset,
    pub(crate) recovery_point: Offset,
    /// The directory has unsynced entries.
    pub(crate) dir_is_dirty: bool,
    /// The log has never had a record. If a power loss takes its files, an empty log is created
    /// again.
    pub(crate) is_blank: bool,
    /// The files that were renamed to `.deleted`, each with the time at which to remove it.
    pub(crate) pending_deletions: Vec<(i64, PendingDeletion)>,
    /// The parent directory has been synced since this log added an entry to it.
    pub(crate) is_parent_synced: bool,
    /// The first segment that was cut or sealed since the last flush. The recovery point says nothing about its length and
    /// its indexes.
    pub(crate) unsynced_from: Option<Offset>,
    /// Segments that have an `.unflushed` file.
    pub(crate) unflushed_marks: Vec<Offset>,
    /// Bytes appended since the last flush began.
    pub(crate) unflushed_bytes: u64,
    /// The active segment's indexes have changed since the log was opened.
    pub(crate) was_written: bool,
    /// Aborted transactions that a full disk has kept out of their index so far.
    pub(crate) unwritten_aborts: Vec<AbortedTxn>,
    pub(crate) active_aborts: ActiveAborts,
    pub(crate) cold_aborts: ColdAborts,
    pub(crate) damage: Option<Damage>,
    pub(crate) scrub: ScrubState,
    pub(crate) has_lost_records: bool,
    pub(crate) ends_before_recovery_point: bool,
    /// The range reaches from the [plausible end](Log::plausible_end) to the end offset that recovery has read.
    pub(crate) raised_end: Option<Range<Offset>>,
    pub(crate) lost_end: Option<Box<crate::lost_end::LostEnd>>,
    /// See [`Log::requested_start`].
    pub(crate) requested_start: Option<Offset>,
    /// Recovery has found `.deleted` segments for the [unconfirmed offsets](Log::unconfirmed_offsets).
    pub(crate) has_deletion_leftovers: bool,
    pub(crate) pending_replay: Option<PendingReplay>,
    /// Missing offsets that recovery found, until the topic's cleanup policy is known.
    pub(crate) gaps: Vec<Range<Offset>>,
    /// The leader has sent a gap that the next batch confirmed, so the log was compacted at some time.
    pub(crate) has_copied_gap: bool,
    pub(crate) compacted_end: Option<Offset>,
    pub(crate) leaders_compacted_end: Option<Offset>,
    /// The records below this offset come from an adopted stray log, and any of them may be committed.
    pub(crate) adopted_end: Offset,
    pub(crate) prepared_cut: Option<Arc<TailCut>>,
    /// Quarantine files that the next flush covers.
    pub(crate) unsynced_copies: Vec<PathBuf>,
    pub(crate) quarantined: Vec<Entry>,
    pub(crate) flushing: FlushProgress,
    pub(crate) size: u64,
    pub(crate) sealed_index_bytes: usize,
    /// The log's size at the last producer snapshot, and the offset of the last interim snapshot,
    /// which belongs to no segment.
    pub(crate) snapshot_bytes: u64,
    pub(crate) interim_snapshot: Option<Offset>,
    pub(crate) skipped_snapshots: SkippedSnapshots,
    pub(crate) held_snapshot: Option<Box<HeldSnapshot>>,
    /// The cleaner's last pass has compacted everything below this offset.
    pub(crate) cleaned_upto: Option<Offset>,
    /// The cancellation flag of the running cleaner pass.
    pub(crate) cleaning: Option<Arc<AtomicBool>>,
}

impl Log {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn topic_id(&self) -> Option<Uuid> {
        self.topic_id
    }

    pub fn config(&self) -> &LogConfig {
        &self.config
    }

    /// The offset of the next record. See also [`Log::written_end`].
    pub fn end_offset(&self) -> Offset {
        self.next_offset
    }

    pub fn recovery_point(&self) -> Offset {
        self.recovery_point
    }

    pub fn size_bytes(&self) -> u64 {
        self.size
    }

    /// The base offset of the oldest segment.
    pub fn first_segment_base(&self) -> Offset {
        self.segments.keys().next().copied().unwrap_or(self.log_start)
    }

    /// The wall-clock time of the last append, unless the log is empty.
    pub fn modified_ms(&self) -> Option<i64> {
        self.segments.values().rfind(|segment| segment.size > 0).map(|segment| segment.modified_ms)
    }

    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    pub fn epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    /// The latest leader epoch, even if it has no records yet, or `None` if the log has none.
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.epochs.latest().map(|e| e.epoch)
    }

    pub fn producers(&self) -> &ProducerStates {
        &self.producers
    }

    /// The lower of the first unstable offset and the high watermark.
    pub fn last_stable_offset(&self, high_watermark: Offset) -> Offset {
        // The first records of an open transaction may already be deleted.
        let first = self.producers.first_unstable_offset().map(|first| first.max(self.log_start));
        first.map_or(high_watermark, |first| first.min(high_watermark))
    }

    /// Ends the open transactions whose records are all deleted. A mirror's source may have forgotten them, and then sends no marker.
    pub fn end_deleted_transactions(&mut self) {
        let begun = self.producers.open_transactions().take_while(|(first, ..)| *first < self.log_start);
        let deleted =
            begun.filter(|(.., open)| open.batches.back().is_some_and(|last| last.last_offset < self.log_start));
        for id in Vec::from_iter(deleted.map(|(_, id, _)| id)) {
            self.producers.end_without_marker(id, |_| true);
        }
    }

    pub fn on_high_watermark(&mut self, high_watermark: Offset) {
        self.producers.on_high_watermark(high_watermark, self.next_offset);
    }

    pub(crate) fn failed(&self, error: io::Error) -> StorageError {
        StorageError { path: self.dir.clone(), error }
    }

    pub(crate) fn active(&mut self) -> &mut Segment {
        self.segments.last_entry().expect("a log has a segment").into_mut()
    }

    /// Records the start of a new leader's epoch, even if the leader will write nothing.
    pub fn assign_epoch_start(&mut self, epoch: LeaderEpoch) -> Result<(), StorageError> {
        self.abandon_cut();
        let next = self.next_offset;
        self.epochs.assign(epoch, next).map_err(|e| self.failed(e))
    }

    /// Appends one validated batch. This checks the producer's sequence, and writes the bytes behind a new offset and
    /// epoch without re-encoding them.
    pub fn append_as_leader<'a>(
        &mut self,
        batch: impl Into<Payload<'a>>,
        leader_epoch: LeaderEpoch,
        origin: AppendOrigin,
        now: Now,
    ) -> Result<AppendInfo, AppendError> {
        let batch: Payload<'_> = batch.into();
        let header = BatchHeader::parse(&batch).map_err(AppendError::Corrupt)?;
        assert_eq!(header.size(), batch.len(), "one whole batch is appended at a time");
        if matches!(origin, AppendOrigin::Client(_)) && batch.len() as u64 > self.config.segment_bytes {
            return Err(AppendError::Refused(ErrorCode::RecordListTooLarge));
        }
        if origin != AppendOrigin::Internal && header.has_producer_id() {
            match self.check_producer(&header, &batch, origin).map_err(AppendError::Refused)? {
                SequenceCheck::Next => {}
                SequenceCheck::Duplicate(original) => {
                    return Ok(AppendInfo {
                        first_offset: original.first_offset(),
                        last_offset: original.last_offset,
                        // Kafka returns the original batch's timestamp regardless of
                        // `message.timestamp.type`.
                        log_append_time: original.timestamp,
                        max_timestamp: original.timestamp,
                        is_duplicate: true,
                    });
                }
            }
        }
        let (mut batch, mut log_append_time, mut restamped) = (batch, -1, Vec::new());
        if self.config.timestamp_type == TimestampType::LogAppendTime && !header.is_control() {
            restamped.extend_from_slice(&batch);
            set_log_append_time(&mut restamped, now.wall_ms);
            (batch, log_append_time) = (Payload::from(&restamped), now.wall_ms);
        }
        let mut head: [u8; HEADER_LEN] = *batch.first_chunk().ok_or(AppendError::Refused(ErrorCode::CorruptMessage))?;
        set_base_offset(&mut head, self.next_offset);
        set_partition_leader_epoch(&mut head, leader_epoch);
        let header = BatchHeader::parse(&head).map_err(AppendError::Corrupt)?;
        self.append_run(&head, batch, &[header], now).map_err(AppendError::Storage)?;
        Ok(AppendInfo {
            first_offset: header.base_offset,
            last_offset: header.last_offset(),
            log_append_time,
            max_timestamp: header.max_timestamp,
            is_duplicate: false,
        })
    }

    /// Checks a batch against the state of its producer.
    fn check_producer(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        origin: AppendOrigin,
    ) -> Result<SequenceCheck, ErrorCode> {
        let (verification, has_sequence) = match origin {
            AppendOrigin::Internal => return Ok(SequenceCheck::Next),
            AppendOrigin::Marker { transaction_version } => {
                let (_, coordinator_epoch) = Log::marker_of(batch).ok_or(ErrorCode::CorruptMessage)?;
                self.producers.check_marker(header, coordinator_epoch, transaction_version)?;
                return Ok(SequenceCheck::Next);
            }
            AppendOrigin::Client(verification) => (verification, true),
            AppendOrigin::Offsets(verification) => (verification, false),
        };
        // The broker recalls a producer before it appends, so this needs a disk that is slow.
        if has_sequence && self.producers.needs_recall(header.producer_id) {
            return Err(ErrorCode::KafkaStorageError);
        }
        let entry = self.producers.get(header.producer_id).unwrap_or(Cow::Owned(ProducerEntry::UNKNOWN));
        if let Some(original) = entry.find_duplicate(header).filter(|_| has_sequence) {
            return Ok(SequenceCheck::Duplicate(original));
        }
        entry.check_epoch(header.producer_epoch)?;
        let is_open = entry.has_open_transaction(header.producer_epoch);
        if header.is_transactional() && !is_open && !self.verifications.allows(header.producer_id, verification) {
            return Err(ErrorCode::InvalidTxnState);
        }
        if has_sequence {
            self.verifications.check_sequence(header, entry.batches.is_empty())?;
            entry.check_sequence(header, self.log_start)?;
        }
        entry.check_transaction(header)?;
        Ok(SequenceCheck::Next)
    }

    /// The memory of the producers, with those that wait for a verification or have failed it.
    #[inline]
    pub fn producer_bytes(&self) -> usize {
        self.producers.memory_bytes() + self.verifications.memory_bytes()
    }

    /// Prepares the append of a transactional batch. Returns `None` if its transaction is already
    /// open in this log. Otherwise the caller must verify it with the coordinator and pass the
    /// guard to the append. `has_own_epoch` means transaction version 2.
    pub fn begin_verification(
        &mut self,
        producer: (i64, i16),
        sequence: i32,
        has_own_epoch: bool,
        now: Now,
    ) -> Result<Option<Guard>, ErrorCode> {
        let entry = self.producers.get(producer.0).unwrap_or(Cow::Owned(ProducerEntry::UNKNOWN));
        entry.check_epoch(producer.1)?;
        if entry.has_open_transaction(producer.1) {
            return Ok(None);
        }
        Ok(Some(self.verifications.begin(producer, sequence, has_own_epoch, now.wall_ms)))
    }

    /// Writes batches whose offsets and epochs are final, and rolls segments as needed. `head` replaces the first bytes
    /// of a single batch.
    pub(crate) fn append_run(
        &mut self,
        head: &[u8],
        bytes: Payload<'_>,
        batches: &[BatchHeader],
        now: Now,
    ) -> Result<(), StorageError> {
        let mut first = 0;
        let mut from = 0;
        let mut at = 0;
        let mut pending = 0u64;
        for (i, header) in batches.iter().enumerate() {
            if self.needs_roll(header, pending, now) {
                self.write_run(head, bytes.slice(from..at), &batches[first..i], now)?;
                (first, from, pending) = (i, at, 0);
                // The leader's cleaner leaves gaps. The new segment begins at the log end and not
                // after the gap, because after a power loss a gap between segments looks like lost
                // data.
                let is_addressable = header.last_offset() - self.next_offset <= i64::from(i32::MAX);
                self.roll_for_append(if is_addressable { self.next_offset } else { header.base_offset }, now)?;
            }
            at += header.size();
            pending += header.size() as u64;
        }
        self.write_run(head, bytes.slice(from..at), &batches[first..], now)
    }

    fn write_run(
        &mut self,
        head: &[u8],
        bytes: Payload<'_>,
        batches: &[BatchHeader],
        now: Now,
    ) -> Result<(), StorageError> {
        let Some(last) = batches.last() else { return Ok(()) };
        let next_offset = last.next_offset();
        assert!(next_offset > self.next_offset, "{}: an append does not advance the log end", self.dir.display());
        let config = self.config.clone();
        (self.is_blank, self.was_written) = (false, true);
        let segment = self.active();
        segment.modified_ms = now.wall_ms;
        let written = segment.append((head, bytes.slice(head.len()..bytes.len())), batches, &config);
        written.map_err(|e| self.failed(e))?;
        self.size += bytes.len() as u64;
        self.unflushed_bytes += bytes.len() as u64;
        let from = std::mem::replace(&mut self.next_offset, next_offset);
        self.producers.appended_ms = now.mono_ms;
        let mut at = 0;
        for header in batches {
            let epoch = header.partition_leader_epoch;
            let noted = match header.is_old() {
                false => self.epochs.assign(epoch, header.base_offset.max(self.log_start)),
                // These epochs were adopted for later batches of this append.
                true if self
                    .epochs
                    .entries()
                    .first()
                    .is_some_and(|first| first.start_offset > header.last_offset()) =>
                {
                    Ok(())
                }
                // After a message without a leader epoch, only the high watermark is a reliable
                // truncation point.
                true => self.epochs.truncate_all(),
            };
            noted.map_err(|e| self.failed(e))?;
            let batch = bytes.get(at..at + header.size()).unwrap_or_default();
            self.note_producer(header, batch).map_err(|e| self.failed(e))?;
            at += header.size();
        }
        self.producers.end_offset = next_offset;
        self.on_appended(from);
        Ok(())
    }

    /// Updates the producer state and, for an abort marker, the segment's transaction index.
    pub(crate) fn note_producer(&mut self, header: &BatchHeader, batch: &[u8]) -> io::Result<()> {
        if !header.has_producer_id() {
            return Ok(());
        }
        if header.is_transactional() {
            self.verifications.settle(header);
        }
        let marker = if header.is_control() { Log::marker_of(batch) } else { None };
        self.producers.update(header, marker).map_or(Ok(()), |aborted| self.note_abort(aborted))
    }

    pub(crate) fn note_abort(&mut self, aborted: AbortedTxn) -> io::Result<()> {
        self.unwritten_aborts.push(aborted);
        self.active_aborts.list.push(aborted);
        self.active_aborts.trim();
        // The marker is in the segment already, so a full disk must not fail its append.
        self.write_aborts().or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
    }

    /// This must precede every producer snapshot, because recovery rediscovers only the aborts
    /// after the snapshot.
    pub(crate) fn write_aborts(&mut self) -> io::Result<()> {
        while let Some(aborted) = self.unwritten_aborts.first() {
            let base = self.segments.range(..=aborted.last_offset).next_back().map_or(self.log_start, |(b, _)| *b);
            self.writes.submit(Write::Abort { path: self.dir.join(file_name(base, "txnindex")), txn: *aborted })?;
            self.unwritten_aborts.remove(0);
        }
        Ok(())
    }

    pub fn marker_of(batch: &[u8]) -> Option<(ControlRecordType, i32)> {
        let batch = Batch::parse(batch).ok()?;
        let mut scratch = Scratch::default();
        let record = batch.records(&mut scratch).ok()?.next()?.ok()?;
        let kind = ControlRecordType::parse(record.key?)?;
        let epoch = record.value?.get(2..6)?.first_chunk().map(|b| i32::from_be_bytes(*b))?;
        matches!(kind, ControlRecordType::Abort | ControlRecordType::Commit).then_some((kind, epoch))
    }

    fn needs_roll(&mut self, header: &BatchHeader, pending: u64, now: Now) -> bool {
        let config = self.config.clone();
        let segment = self.active();
        let size = u64::from(segment.size) + pending;
        let is_out_of_reach = header.last_offset() - segment.base_offset > i64::from(i32::MAX);
        if size == 0 || is_out_of_reach {
            return is_out_of_reach;
        }
        let waited = match segment.first_timestamp {
            Some(first) if first >= 0 => header.max_timestamp.saturating_sub(first),
            _ => now.wall_ms - segment.created_ms,
        };
        size + header.size() as u64 > config.segment_bytes
            || waited > config.segment_ms_max() - segment.roll_jitter_ms(&config)
            || segment.index.is_full()
            || segment.time_index.is_nearly_full()
    }

    /// Seals the active segment and starts the next one, with a producer snapshot.
    pub fn roll(&mut self, base_offset: Offset, now: Now) -> Result<(), StorageError> {
        self.start_segment(base_offset, true, now)
    }

    /// A producer's timestamps can cause a roll for each batch, so the snapshot may be skipped.
    #[cold]
    fn roll_for_append(&mut self, base_offset: Offset, now: Now) -> Result<(), StorageError> {
        let with_snapshot = self.is_roll_snapshot_due();
        self.start_segment(base_offset, with_snapshot, now)
    }

    fn start_segment(&mut self, base_offset: Offset, with_snapshot: bool, now: Now) -> Result<(), StorageError> {
        if self.active().base_offset == base_offset {
            return Ok(());
        }
        self.write_aborts().and_then(|()| self.before_roll(base_offset)).map_err(|e| self.failed(e))?;
        self.producers.end_offset = self.next_offset.max(base_offset);
        if with_snapshot {
            self.write_snapshot(&self.producers)?;
        }
        let (sealed, sealed_bytes) = (self.active().base_offset, self.active().size);
        self.active().seal().map_err(|e| self.failed(e))?;
        let segment = Segment::create(&self.writes, &self.dir, base_offset, &self.config, now.wall_ms);
        let segment = segment.map_err(|e| self.failed(e))?;
        self.segments.insert(base_offset, segment);
        self.active_aborts.clear();
        self.dir_is_dirty = true;
        self.on_rolled(sealed).map_err(|e| self.failed(e))?;
        if with_snapshot {
            return self.on_roll_snapshot(base_offset);
        }
        self.skipped_snapshots.add(sealed_bytes);
        Ok(())
    }

    /// Plans a read from one segment. A read at the end of a sealed segment continues in the next one. This reads headers
    /// from the disk unless [`Log::is_hot`].
    pub fn read(
        &mut self,
        offset: Offset,
        bytes_max: u32,
        whole_first: bool,
        upto: Option<Offset>,
    ) -> Result<ReadPlan, OutOfRange> {
        if offset < self.log_start || offset > self.next_offset {
            return Err(OutOfRange::OffsetOutOfRange);
        }
        let written_end = self.written_end();
        let upto =
            if written_end < self.next_offset { Some(upto.unwrap_or(Offset::MAX).min(written_end)) } else { upto };
        if offset < upto.unwrap_or(Offset::MAX).min(written_end) {
            let mut from = self.segments.range(..=offset).next_back().map_or(Offset::MIN, |(base, _)| *base);
            loop {
                let mut rest = self.segments.range_mut(from..);
                let Some((&base, segment)) = rest.next().filter(|(base, _)| **base < written_end) else { break };
                let next = rest.next().map_or(Offset::MAX, |(base, _)| *base);
                // No bound needs to be located if the whole segment is readable. A damaged segment
                // may overlap the next one, though.
                let upto = upto.filter(|upto| *upto < next).or(self.damage.as_ref().map(|_| next));
                match segment.read(offset, bytes_max, whole_first, upto, next) {
                    Ok(Some(plan)) => return self.withhold_damage(base, offset, plan),
                    Ok(None) => from = next,
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                        self.note_damage(base, &format!("is damaged near offset {offset}"));
                        return Err(OutOfRange::Damaged);
                    }
                    Err(error) => return Err(OutOfRange::Storage(self.failed(error))),
                }
            }
        }
        let at = u64::from(self.active().size);
        Ok(ReadPlan { file: None, at, len: 0, base_offset: self.next_offset, loaded: None })
    }

    /// Counts the bytes between `offset` and `upto` for a delayed fetch, until there are `enough`. It reads nothing, so it
    /// may count too many for an old offset, unless a worker has `loaded` the records there. Records in many segments
    /// always count as enough, so that a count is cheap. A read returns those of one segment anyway.
    pub fn bytes_from(&self, offset: Offset, upto: Offset, loaded: Option<&LoadedRecords>, enough: u64) -> u64 {
        const SEGMENTS_MAX: usize = 4;
        let holding = || self.segments.range(..=offset).next_back().map_or(Offset::MIN, |(base, _)| *base);
        let (first, mut at) = loaded.map_or_else(|| (holding(), None), |l| (l.segment, Some(l.plan.at as u32)));
        let mut total = 0;
        for (counted, (base, segment)) in self.segments.range(first..upto.max(first)).enumerate() {
            if counted >= SEGMENTS_MAX && total > 0 {
                return enough;
            }
            let from_at = at.take().or((*base >= offset).then_some(0));
            total += u64::from(segment.bytes_between((offset, from_at), upto));
            if total >= enough {
                break;
            }
        }
        total
    }

    /// The base offset of the segment after the one that contains `offset`, or `Offset::MAX`.
    pub fn segment_end(&self, offset: Offset) -> Offset {
        self.segments.range(offset.saturating_add(1)..).next().map_or(Offset::MAX, |(base, _)| *base)
    }

    pub fn check(&self) {
        assert!(self.log_start <= self.next_offset, "{}: the log start is beyond the log end", self.dir.display());
        assert!(
            self.recovery_point <= self.next_offset,
            "{}: the recovery point is beyond the log end",
            self.dir.display()
        );
        let last = self.segments.keys().next_back().copied().unwrap_or(Offset::MAX);
        assert!(last <= self.next_offset, "{}: a segment begins beyond the end", self.dir.display());
    }

    pub(crate) fn new(disk: DiskRef, dir: PathBuf, config: LogConfig, epochs: LeaderEpochs) -> Log {
        Log {
            writes: WriteQueue::new(disk.clone()),
            unwritten: Unwritten::default(),
            active_aborts: ActiveAborts::default(),
            cold_aborts: ColdAborts::default(),
            disk,
            dir,
            config,
            segments: BTreeMap::new(),
            epochs,
            producers: ProducerStates::default(),
            verifications: Verifications::default(),
            topic_id: None,
            log_start: Offset::ZERO,
            next_offset: Offset::ZERO,
            recovery_point: Offset::ZERO,
            dir_is_dirty: true,
            is_blank: false,
            pending_deletions: Vec::new(),
            is_parent_synced: false,
            unsynced_from: None,
            unflushed_marks: Vec::new(),
            unflushed_bytes: 0,
            was_written: false,
            unwritten_aborts: Vec::new(),
            damage: None,
            scrub: ScrubState::default(),
            has_lost_records: false,
            ends_before_recovery_point: false,
            raised_end: None,
            lost_end: None,
            requested_start: None,
            has_deletion_leftovers: false,
            pending_replay: None,
            gaps: Vec::new(),
            has_copied_gap: false,
            compacted_end: None,
            leaders_compacted_end: None,
            adopted_end: Offset::ZERO,
            prepared_cut: None,
            unsynced_copies: Vec::new(),
            quarantined: Vec::new(),
            flushing: FlushProgress::default(),
            size: 0,
            sealed_index_bytes: 0,
            snapshot_bytes: 0,
            interim_snapshot: None,
            skipped_snapshots: SkippedSnapshots::default(),
            held_snapshot: None,
            cleaned_upto: None,
            cleaning: None,
        }
    }
}
