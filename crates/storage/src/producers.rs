//! A log's producer state: sequence numbers for idempotence (KIP-98), open transactions for the
//! last stable offset, and the `.snapshot` files that make both quick to load.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};

use protocol::Offset;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::producer_snapshot::ProducerSnapshot;
use protocol::records::{BatchHeader, ControlRecordType, crc32c, sequence_after};
use protocol::wire::Reader;

use crate::disk::Disk;
use crate::promotion::is_producer_reset;
use crate::segment::file_name;
use crate::txn_index::AbortedTxn;

/// The number of batches per producer whose retries are recognised. Clients keep at most this many
/// in flight.
const BATCHES_KEPT: usize = 5;
const SNAPSHOT_VERSION: i16 = 1;
const SNAPSHOT_HEADER_BYTES: u64 = 10;
const SNAPSHOT_ENTRY_BYTES: u64 = 46;
const NO_SEQUENCE: i32 = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducedBatch {
    pub last_sequence: i32,
    pub last_offset: Offset,
    pub offset_delta: i32,
    pub timestamp: i64,
}

impl ProducedBatch {
    fn of(header: &BatchHeader) -> Self {
        ProducedBatch {
            last_sequence: header.last_sequence(),
            last_offset: header.last_offset(),
            offset_delta: header.last_offset_delta,
            timestamp: header.max_timestamp,
        }
    }

    pub fn first_offset(&self) -> Offset {
        self.last_offset - i64::from(self.offset_delta)
    }

    fn first_sequence(&self) -> i32 {
        let first = i64::from(self.last_sequence) - i64::from(self.offset_delta);
        (if first < 0 { first + i64::from(i32::MAX) + 1 } else { first }) as i32
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerEntry {
    pub epoch: i16,
    pub batches: VecDeque<ProducedBatch>,
    pub coordinator_epoch: i32,
    pub last_timestamp: i64,
    pub current_txn_first_offset: Option<Offset>,
}

impl ProducerEntry {
    fn new() -> Self {
        Self {
            epoch: -1,
            batches: VecDeque::new(),
            coordinator_epoch: -1,
            last_timestamp: -1,
            current_txn_first_offset: None,
        }
    }

    /// The fields that a snapshot keeps and that decide the producer's next append.
    fn position(&self) -> (i16, Option<(i32, Offset)>, Option<Offset>) {
        let last = self.batches.back().map(|batch| (batch.last_sequence, batch.last_offset));
        (self.epoch, last, self.current_txn_first_offset)
    }

    /// The epoch and the offset of its last batch, which only grow.
    fn progress(&self) -> (i16, Option<Offset>) {
        (self.epoch, self.batches.back().map(|batch| batch.last_offset))
    }

    pub fn last_sequence(&self) -> i32 {
        self.batches.back().map_or(NO_SEQUENCE, |b| b.last_sequence)
    }
}

/// The result of checking a producer's batch before it is appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    Next,
    /// The batch is a retry of this one.
    Duplicate(ProducedBatch),
}

#[derive(Clone, Debug, Default)]
pub struct ProducerStates {
    entries: BTreeMap<i64, ProducerEntry>,
    /// The producer id of each open transaction, by first offset.
    ongoing: BTreeMap<Offset, i64>,
    /// The marker offset of each ended transaction whose marker is not below the high watermark, by
    /// first offset.
    unreplicated: BTreeMap<Offset, Offset>,
    /// The state covers all batches below this offset.
    pub end_offset: Offset,
}

impl ProducerStates {
    pub fn entries(&self) -> &BTreeMap<i64, ProducerEntry> {
        &self.entries
    }

    /// Returns the original batch if this is a retry of one of the producer's last few.
    pub fn find_duplicate(&self, header: &BatchHeader) -> Option<ProducedBatch> {
        let entry = self.entries.get(&header.producer_id).filter(|e| e.epoch == header.producer_epoch)?;
        let same = |b: &&ProducedBatch| {
            b.first_sequence() == header.base_sequence && b.last_sequence == header.last_sequence()
        };
        entry.batches.iter().find(same).copied()
    }

    pub fn check_epoch(&self, (id, epoch): (i64, i16)) -> Result<(), ErrorCode> {
        let known = self.entries.get(&id).map_or(-1, |entry| entry.epoch);
        if epoch < known { Err(ErrorCode::InvalidProducerEpoch) } else { Ok(()) }
    }

    /// Checks the sequence of a batch that is not a duplicate against its producer's last batch
    /// (`ProducerAppendInfo`).
    // DIFFERS: if only a producer's last transaction marker has survived deletion, a new Kafka replica expects sequence 0
    // and fails the producer with OUT_OF_ORDER_SEQUENCE_NUMBER. Here its sequence counts as unknown, as without the marker.
    pub fn check_sequence(&self, header: &BatchHeader, log_start_offset: Offset) -> Result<(), ErrorCode> {
        let Some(entry) = self.entries.get(&header.producer_id).filter(|entry| entry.epoch >= 0) else {
            // KIP-360: retention may have deleted this producer's batches, so any sequence is accepted.
            return Ok(());
        };
        let is_expected = match entry.batches.back() {
            _ if header.producer_epoch != entry.epoch => header.base_sequence == 0,
            Some(last) => header.base_sequence == sequence_after(last.last_sequence, 1),
            None => header.base_sequence == 0 || log_start_offset > Offset::ZERO,
        };
        if is_expected { Ok(()) } else { Err(ErrorCode::OutOfOrderSequenceNumber) }
    }

    /// A producer with an open transaction may write only transactional batches.
    pub fn check_transaction(&self, header: &BatchHeader) -> Result<(), ErrorCode> {
        let is_open = self.entries.get(&header.producer_id).is_some_and(|e| e.current_txn_first_offset.is_some());
        if is_open && !header.is_transactional() { Err(ErrorCode::InvalidTxnState) } else { Ok(()) }
    }

    /// KIP-890, KIP-1228: in transaction version 2 a marker must have a higher epoch than its
    /// batches, so that a late marker cannot end the next transaction. A repeated marker is
    /// accepted once its transaction has ended, because a coordinator retries until it gets a
    /// response. A marker from a deposed coordinator is fenced.
    pub fn check_marker(
        &self,
        header: &BatchHeader,
        coordinator_epoch: i32,
        transaction_version: i16,
    ) -> Result<(), ErrorCode> {
        let Some(entry) = self.entries.get(&header.producer_id) else { return Ok(()) };
        let is_fresh = match transaction_version {
            2.. => header.producer_epoch > entry.epoch,
            _ => header.producer_epoch >= entry.epoch,
        };
        let is_retry = header.producer_epoch == entry.epoch
            && (entry.current_txn_first_offset.is_none() || header.producer_epoch == i16::MAX);
        if !is_fresh && !is_retry {
            return Err(ErrorCode::InvalidProducerEpoch);
        }
        if coordinator_epoch < entry.coordinator_epoch {
            return Err(ErrorCode::TransactionCoordinatorFenced);
        }
        Ok(())
    }

    pub fn has_open_transaction(&self, (id, epoch): (i64, i16)) -> bool {
        self.entries.get(&id).is_some_and(|e| e.current_txn_first_offset.is_some() && e.epoch == epoch)
    }

    /// Whether the log knows no batch of this producer.
    pub fn is_new(&self, id: i64) -> bool {
        self.entries.get(&id).is_none_or(|e| e.batches.is_empty())
    }

    /// The first offset, producer id and producer state of each open transaction.
    pub fn open_transactions(&self) -> impl Iterator<Item = (Offset, i64, &ProducerEntry)> {
        self.ongoing.iter().filter_map(|(first, id)| Some((*first, *id, self.entries.get(id)?)))
    }

    /// Applies a batch that is in the log. For a control batch, `marker` is its type and
    /// coordinator epoch. Returns the transaction that the batch aborts, if any.
    pub fn update(&mut self, header: &BatchHeader, marker: Option<(ControlRecordType, i32)>) -> Option<AbortedTxn> {
        self.end_offset = self.end_offset.max(header.next_offset());
        if !header.has_producer_id() {
            return None;
        }
        if is_producer_reset(header) {
            self.entries.retain(|_, entry| entry.current_txn_first_offset.is_some());
        }
        let entry = self.entries.entry(header.producer_id).or_insert_with(ProducerEntry::new);
        if header.producer_epoch != entry.epoch {
            entry.epoch = header.producer_epoch;
            entry.batches.clear();
        }
        if header.is_control() {
            let (kind, coordinator_epoch) = marker?;
            entry.coordinator_epoch = coordinator_epoch;
            entry.last_timestamp = header.max_timestamp;
            let first_offset = entry.current_txn_first_offset.take()?;
            self.ongoing.remove(&first_offset);
            self.unreplicated.insert(first_offset, header.last_offset());
            return (kind == ControlRecordType::Abort).then(|| AbortedTxn {
                producer_id: header.producer_id,
                first_offset,
                last_offset: header.last_offset(),
                last_stable_offset: self.ongoing.keys().next().copied().unwrap_or(header.next_offset()),
            });
        }
        entry.last_timestamp = header.max_timestamp;
        if header.records_count > 0 || header.base_sequence >= 0 {
            if entry.batches.len() == BATCHES_KEPT {
                entry.batches.pop_front();
            }
            entry.batches.push_back(ProducedBatch::of(header));
        }
        if header.is_transactional() && entry.current_txn_first_offset.is_none() {
            entry.current_txn_first_offset = Some(header.base_offset);
            self.ongoing.insert(header.base_offset, header.producer_id);
        }
        None
    }

    /// Ends a producer's open transaction, whose marker is missing, if `has_ended` accepts its first offset.
    pub(crate) fn end_without_marker(&mut self, id: i64, has_ended: impl FnOnce(Offset) -> bool) -> bool {
        let entry = self.entries.get_mut(&id);
        let first = entry.and_then(|entry| entry.current_txn_first_offset.take_if(|first| has_ended(*first)));
        first.is_some_and(|first| self.ongoing.remove(&first).is_some())
    }

    /// Whether [`ProducerStates::restore_batches`] could still add a batch for any producer.
    pub fn lacks_batches(&self) -> bool {
        let mut incomplete = self.entries.values().filter(|entry| entry.batches.len() < BATCHES_KEPT);
        incomplete.any(|entry| entry.batches.front().is_some_and(|oldest| oldest.first_sequence() != 0))
    }

    /// Restores the batches that a snapshot omits, which directly precede each producer's oldest
    /// known batch. `headers` must be in log order.
    pub fn restore_batches(&mut self, headers: &[BatchHeader]) {
        for header in headers.iter().rev().filter(|h| h.has_producer_id() && !h.is_control()) {
            let Some(entry) = self.entries.get_mut(&header.producer_id) else { continue };
            let is_before = |oldest: &ProducedBatch| {
                header.last_offset() < oldest.first_offset()
                    && sequence_after(header.last_sequence(), 1) == oldest.first_sequence()
            };
            let fits = entry.epoch == header.producer_epoch && entry.batches.len() < BATCHES_KEPT;
            if fits && entry.batches.front().is_some_and(is_before) {
                entry.batches.push_front(ProducedBatch::of(header));
            }
        }
    }

    /// The first offset of the oldest transaction that is open or whose marker is not replicated
    /// yet.
    pub fn first_unstable_offset(&self) -> Option<Offset> {
        let ongoing = self.ongoing.keys().next().copied();
        let ended = self.unreplicated.keys().next().copied();
        [ongoing, ended].into_iter().flatten().min()
    }

    /// The offset of the first marker that is not known to be replicated.
    pub fn first_unreplicated_marker(&self) -> Option<Offset> {
        self.unreplicated.values().min().copied()
    }

    pub fn on_high_watermark(&mut self, high_watermark: Offset, log_end: Offset) {
        if !self.unreplicated.is_empty() {
            self.unreplicated.retain(|_, marker| {
                // A start may have read a marker whose offset a flipped bit has raised.
                *marker = (*marker).min(log_end - 1);
                *marker >= high_watermark
            });
        }
    }

    /// Removes producers that have been idle for `expiration_ms` and have no open transaction.
    pub fn expire(&mut self, now_ms: i64, expiration_ms: i64) {
        self.entries.retain(|_, e| {
            e.current_txn_first_offset.is_some() || now_ms.saturating_sub(e.last_timestamp) < expiration_ms
        });
    }

    /// Whether both states have the same producers in the same places, apart from those that have expired.
    pub(crate) fn agrees_with(&self, other: &ProducerStates, expired_before_ms: i64) -> bool {
        let is_in = |states: &ProducerStates, (id, entry): (&i64, &ProducerEntry)| match states.entries.get(id) {
            Some(theirs) => theirs.position() == entry.position(),
            None => entry.current_txn_first_offset.is_none() && entry.last_timestamp < expired_before_ms,
        };
        self.entries.iter().all(|entry| is_in(other, entry)) && other.entries.iter().all(|entry| is_in(self, entry))
    }

    /// Whether later batches can have turned `earlier` into this state, although it may have missed those of `repaired`.
    pub(crate) fn may_follow(
        &self,
        earlier: &ProducerStates,
        repaired: &Range<Offset>,
        expired_before_ms: i64,
    ) -> bool {
        let is_reached = |(id, entry): (&i64, &ProducerEntry)| match self.entries.get(id) {
            Some(ours) => ours.progress() >= entry.progress(),
            None => entry.last_timestamp < expired_before_ms,
        };
        let was_open = |(first, id): (&Offset, &i64)| earlier.ongoing.get(first) == Some(id);
        earlier.entries.iter().all(is_reached)
            && self.ongoing.range(..earlier.end_offset).all(was_open)
            && !earlier.ongoing.keys().any(|first| repaired.contains(first))
    }

    /// Takes the epochs and sequences that only `earlier` knows, because it was built while the lost batches existed.
    pub(crate) fn adopt_lost_batches(&mut self, earlier: &ProducerStates, lost: &Range<Offset>) {
        for (id, theirs) in &earlier.entries {
            let (ours, (_, last_offset)) = (self.entries.get(id), theirs.progress());
            let is_ahead = ours.is_none_or(|ours| ours.progress() < theirs.progress());
            if is_ahead && last_offset.is_none_or(|offset| lost.contains(&offset)) {
                let current_txn_first_offset = ours.and_then(|ours| ours.current_txn_first_offset);
                self.entries.insert(*id, ProducerEntry { current_txn_first_offset, ..theirs.clone() });
            }
        }
    }

    /// Takes the open transactions of another state at the same offset, if this one lacks their producers or their first batches.
    pub(crate) fn adopt_open_transactions(&mut self, other: &ProducerStates) {
        for (first, id, theirs) in other.open_transactions() {
            let ours = self.entries.entry(id).or_insert_with(|| theirs.clone());
            if let Some(own) = ours.current_txn_first_offset.as_mut().filter(|own| **own >= first) {
                self.ongoing.remove(&std::mem::replace(own, first));
                self.ongoing.insert(first, id);
            }
        }
    }

    /// Takes the producers that only `earlier` knows and whose transaction there began below `offset`, without that transaction.
    pub(crate) fn adopt_as_ended(&mut self, earlier: &ProducerStates, offset: Offset) {
        for (_, id, entry) in earlier.open_transactions().take_while(|(first, ..)| *first < offset) {
            self.entries.entry(id).or_insert_with(|| ProducerEntry { current_txn_first_offset: None, ..entry.clone() });
        }
    }

    /// Adopts what a replay of the batches from `replayed_from` on has found. `before` is this state at the replay's end;
    /// a producer that has written since then keeps its entry. Returns whether anything has changed.
    pub(crate) fn correct(
        &mut self,
        before: &ProducerStates,
        replayed: &ProducerStates,
        replayed_from: Offset,
    ) -> bool {
        let mut has_changed = false;
        for id in before.entries.keys().chain(replayed.entries.keys()) {
            let (old, new) = (before.entries.get(id), replayed.entries.get(id));
            let is_wrong = match (old, new) {
                (Some(old), Some(new)) => old.position() != new.position() || old.batches.len() < new.batches.len(),
                // A damaged header has invented the producer, unless its batches lie before the replay.
                (Some(old), None) => old.batches.back().is_some_and(|last| last.last_offset >= replayed_from),
                (None, _) => true,
            };
            if is_wrong && self.entries.get(id) == old {
                self.ongoing.retain(|_, producer| producer != id);
                self.ongoing.extend(new.and_then(|new| new.current_txn_first_offset).map(|first| (first, *id)));
                self.entries.remove(id);
                self.entries.extend(new.map(|new| (*id, new.clone())));
                has_changed = true;
            }
        }
        has_changed
    }

    pub fn clear(&mut self, end_offset: Offset) {
        *self = ProducerStates { end_offset, ..ProducerStates::default() };
    }

    pub(crate) fn snapshot_len(&self) -> u64 {
        SNAPSHOT_HEADER_BYTES + self.entries.len() as u64 * SNAPSHOT_ENTRY_BYTES
    }

    /// The path and content of `<end offset>.snapshot`, which holds only the last batch of each producer.
    pub fn snapshot(&self, dir: &Path) -> (PathBuf, Vec<u8>) {
        // One request can roll many partitions, so this fills a single buffer instead of building a `ProducerSnapshot`.
        let mut bytes = Vec::with_capacity(self.snapshot_len() as usize);
        bytes.extend_from_slice(&SNAPSHOT_VERSION.to_be_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&(self.entries.len() as i32).to_be_bytes());
        for (id, entry) in &self.entries {
            let last = entry.batches.back();
            bytes.extend_from_slice(&id.to_be_bytes());
            bytes.extend_from_slice(&entry.epoch.to_be_bytes());
            bytes.extend_from_slice(&last.map_or(NO_SEQUENCE, |batch| batch.last_sequence).to_be_bytes());
            bytes.extend_from_slice(&last.map_or(Offset::NONE, |batch| batch.last_offset).0.to_be_bytes());
            bytes.extend_from_slice(&last.map_or(0, |batch| batch.offset_delta).to_be_bytes());
            bytes.extend_from_slice(&entry.last_timestamp.to_be_bytes());
            bytes.extend_from_slice(&entry.coordinator_epoch.to_be_bytes());
            bytes.extend_from_slice(&entry.current_txn_first_offset.unwrap_or(Offset::NONE).0.to_be_bytes());
        }
        let crc = crc32c(&bytes[6..]);
        bytes[2..6].copy_from_slice(&crc.to_be_bytes());
        (dir.join(file_name(self.end_offset, "snapshot")), bytes)
    }

    /// Reads a log's snapshot at an offset. Returns `None` if it is missing or damaged.
    pub fn read_snapshot(disk: &dyn Disk, dir: &Path, end_offset: Offset) -> Option<ProducerStates> {
        ProducerStates::parse_snapshot(&disk.read(&dir.join(file_name(end_offset, "snapshot"))).ok()?, end_offset)
    }

    pub fn parse_snapshot(bytes: &[u8], end_offset: Offset) -> Option<ProducerStates> {
        let mut r = Reader::new(bytes);
        if r.i16().ok()? != SNAPSHOT_VERSION {
            return None;
        }
        let body = bytes.get(2..)?;
        let snapshot: ProducerSnapshot = decode_all(body, SNAPSHOT_VERSION).ok()?;
        if snapshot.crc != crc32c(body.get(4..)?) {
            return None;
        }
        let mut states = ProducerStates { end_offset, ..ProducerStates::default() };
        for e in snapshot.producer_entries {
            let batch = ProducedBatch {
                last_sequence: e.last_sequence,
                last_offset: Offset(e.last_offset),
                offset_delta: e.offset_delta,
                timestamp: e.timestamp,
            };
            let txn = (e.current_txn_first_offset >= 0).then_some(Offset(e.current_txn_first_offset));
            if let Some(first) = txn {
                states.ongoing.insert(first, e.producer_id);
            }
            let entry = ProducerEntry {
                epoch: e.epoch,
                batches: if e.last_offset >= 0 { VecDeque::from([batch]) } else { VecDeque::new() },
                coordinator_epoch: e.coordinator_epoch,
                last_timestamp: e.timestamp,
                current_txn_first_offset: txn,
            };
            states.entries.insert(e.producer_id, entry);
        }
        Some(states)
    }
}

#[cfg(test)]
mod tests {
    use protocol::records::{BatchBuilder, BatchSpec, end_txn_marker};

    use super::*;

    fn batch(producer_epoch: i16, base_sequence: i32) -> BatchHeader {
        let spec = BatchSpec { producer_id: 7, producer_epoch, base_sequence, ..Default::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(0, None, Some(b"v"), &[]);
        BatchHeader::parse(&builder.build()).expect("a valid batch")
    }

    #[test]
    fn a_marker_whose_batches_were_deleted_does_not_reset_the_sequence() {
        let refused = Err(ErrorCode::OutOfOrderSequenceNumber);
        let marker = end_txn_marker(7, 0, ControlRecordType::Commit, 0, 0);
        let mut states = ProducerStates::default();
        states.update(&BatchHeader::parse(&marker).expect("a valid batch"), Some((ControlRecordType::Commit, 0)));
        assert_eq!(states.check_sequence(&batch(0, 10), Offset(11)), Ok(()));
        assert_eq!(states.check_sequence(&batch(0, 10), Offset::ZERO), refused, "a complete log proves a gap");
        assert_eq!(states.check_sequence(&batch(1, 10), Offset(11)), refused, "a new epoch starts at 0");
        states.update(&batch(0, 10), None);
        assert_eq!(states.check_sequence(&batch(0, 11), Offset(11)), Ok(()));
        assert_eq!(states.check_sequence(&batch(0, 12), Offset(11)), refused);
    }
}
