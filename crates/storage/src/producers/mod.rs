//! A log's producer state: sequence numbers for idempotence (KIP-98), and open transactions for the last stable offset.
//!
//! A producer is *active* while it writes or has an open transaction, [packed] once it is idle, and [forgotten] when the node needs the
//! memory. That changes only what it costs to find the producer, so replicas need not agree on it.

mod file;
mod forgotten;
mod packed;

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use protocol::Offset;
use protocol::error::ErrorCode;
use protocol::records::{BatchHeader, ControlRecordType, sequence_after};

use crate::promotion::is_producer_reset;
use crate::txn_index::AbortedTxn;
use forgotten::Forgotten;
pub use forgotten::{Forgetting, ForgottenFile, Recall};
use packed::Packed;

/// The number of batches per producer whose retries are recognised. Clients keep at most this many
/// in flight.
const BATCHES_KEPT: usize = 5;
const NO_SEQUENCE: i32 = -1;
/// The memory of an active producer: its batches, and its place in a map whose nodes are half full.
const ACTIVE_BYTES: usize = 320;
/// Idle producers are packed after this many new ones, or after a quarter of the active ones. A log whose producers stay the same
/// therefore packs none while it appends.
const NEW_PER_PACKING: usize = 8;
/// Beyond this many active producers, one that wakes up counts as new, or millions that write twice would all stay active.
const MANY_ACTIVE: usize = 1 << 16;
/// A worker that fills a state packs this many producers at a time.
const PACKING_STEP: usize = 8192;

/// A producer id and its state.
pub type Producer = (i64, ProducerEntry);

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
    /// The state of a producer that has written nothing.
    pub const UNKNOWN: ProducerEntry = ProducerEntry {
        epoch: -1,
        batches: VecDeque::new(),
        coordinator_epoch: -1,
        last_timestamp: -1,
        current_txn_first_offset: None,
    };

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

    /// Whether this batch of the same epoch is the one before the oldest known batch, and there is room for it.
    fn lacks(&self, batch: &ProducedBatch) -> bool {
        let is_next = |oldest: &ProducedBatch| {
            batch.last_offset < oldest.first_offset()
                && sequence_after(batch.last_sequence, 1) == oldest.first_sequence()
        };
        self.batches.len() < BATCHES_KEPT && self.batches.front().is_some_and(is_next)
    }

    /// Adds what this entry would have if it had continued `older`.
    fn complete_from(mut self, older: &ProducerEntry) -> ProducerEntry {
        for batch in older.batches.iter().rev() {
            if self.epoch == older.epoch && (self.batches.is_empty() || self.lacks(batch)) {
                self.batches.push_front(*batch);
            }
        }
        if self.coordinator_epoch == -1 {
            self.coordinator_epoch = older.coordinator_epoch;
        }
        self
    }

    /// Returns the original batch if this is a retry of one of the producer's last few.
    pub fn find_duplicate(&self, header: &BatchHeader) -> Option<ProducedBatch> {
        let same = |b: &&ProducedBatch| {
            b.first_sequence() == header.base_sequence && b.last_sequence == header.last_sequence()
        };
        self.batches.iter().find(same).copied().filter(|_| self.epoch == header.producer_epoch)
    }

    pub fn check_epoch(&self, epoch: i16) -> Result<(), ErrorCode> {
        if epoch < self.epoch { Err(ErrorCode::InvalidProducerEpoch) } else { Ok(()) }
    }

    /// Checks the sequence of a batch that is not a duplicate against its producer's last batch
    /// (`ProducerAppendInfo`).
    // DIFFERS: if only a producer's last transaction marker has survived deletion, a new Kafka replica expects sequence 0
    // and fails the producer with OUT_OF_ORDER_SEQUENCE_NUMBER. Here its sequence counts as unknown, as without the marker.
    pub fn check_sequence(&self, header: &BatchHeader, log_start_offset: Offset) -> Result<(), ErrorCode> {
        let is_expected = match self.batches.back() {
            // KIP-360: retention may have deleted an unknown producer's batches, so any sequence is accepted.
            _ if self.epoch < 0 => true,
            _ if header.producer_epoch != self.epoch => header.base_sequence == 0,
            Some(last) => header.base_sequence == sequence_after(last.last_sequence, 1),
            None => header.base_sequence == 0 || log_start_offset > Offset::ZERO,
        };
        if is_expected { Ok(()) } else { Err(ErrorCode::OutOfOrderSequenceNumber) }
    }

    /// A producer with an open transaction may write only transactional batches.
    pub fn check_transaction(&self, header: &BatchHeader) -> Result<(), ErrorCode> {
        let is_open = self.current_txn_first_offset.is_some();
        if is_open && !header.is_transactional() { Err(ErrorCode::InvalidTxnState) } else { Ok(()) }
    }

    pub fn has_open_transaction(&self, epoch: i16) -> bool {
        self.current_txn_first_offset.is_some() && self.epoch == epoch
    }
}

/// The result of checking a producer's batch before it is appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    Next,
    /// The batch is a retry of this one.
    Duplicate(ProducedBatch),
}

#[derive(Clone)]
struct Active {
    entry: ProducerEntry,
    /// The next packing clears this, and the one after it takes the producer.
    has_written: bool,
}

/// Invariants: no id is both active and packed; every producer with an open transaction is active.
#[derive(Clone, Default)]
pub struct ProducerStates {
    active: BTreeMap<i64, Active>,
    packed: Packed,
    forgotten: Option<Box<Forgotten>>,
    /// The number of new producers since the last packing.
    new_count: usize,
    /// The monotonic time of the log's last append. Idleness is measured by it, because timestamps are the clients'.
    pub(crate) appended_ms: i64,
    /// The producer id of each open transaction, by first offset.
    ongoing: BTreeMap<Offset, i64>,
    /// The marker offset of each ended transaction whose marker is not below the high watermark, by
    /// first offset.
    unreplicated: BTreeMap<Offset, Offset>,
    /// The state covers all batches below this offset.
    pub end_offset: Offset,
}

impl ProducerStates {
    /// The number of producers in memory.
    fn len(&self) -> usize {
        self.active.len() + self.packed.len()
    }

    /// Returns what the memory knows of a producer. See [`ProducerStates::needs_recall`].
    #[inline]
    pub fn get(&self, id: i64) -> Option<Cow<'_, ProducerEntry>> {
        match self.active.get(&id) {
            Some(active) => Some(Cow::Borrowed(&active.entry)),
            None => self.packed.get(id).map(Cow::Owned),
        }
    }

    /// The producers in memory, in the order of their ids.
    pub fn entries(&self) -> impl Iterator<Item = Producer> {
        interleave(self.active.iter().map(|(id, active)| (*id, active.entry.clone())), self.packed.iter(), i64::lt)
    }

    /// The `count` producers in memory with the highest ids, in descending order.
    pub fn highest(&self, count: usize) -> impl Iterator<Item = Producer> {
        let packed = self.packed.blocks().iter().rev().flat_map(|b| Vec::from_iter(b.producers()).into_iter().rev());
        interleave(self.active.iter().rev().map(|(id, active)| (*id, active.entry.clone())), packed, i64::gt)
            .take(count)
    }

    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.copy_bytes() + self.packed.block_bytes()
    }

    /// The memory that a clone adds.
    #[inline]
    pub(crate) fn copy_bytes(&self) -> usize {
        let forgotten = self.forgotten.as_ref().map_or(0, |forgotten| forgotten.memory_bytes());
        self.active.len() * ACTIVE_BYTES + self.packed.list_bytes() + forgotten
    }

    /// Packs the producers that have not written since the last call, and have no open transaction.
    #[cold]
    pub fn pack_idle(&mut self) {
        let is_idle = |_: &i64, active: &mut Active| {
            !std::mem::take(&mut active.has_written) && active.entry.current_txn_first_offset.is_none()
        };
        let idle = Vec::from_iter(self.active.extract_if(.., is_idle).map(|(id, active)| (id, active.entry)));
        self.packed.insert(idle, self.appended_ms);
        self.new_count = 0;
        // An emptied map keeps its root.
        if self.active.is_empty() {
            self.active = BTreeMap::new();
        }
    }

    pub(crate) fn pack_all(&mut self) {
        self.active.values_mut().for_each(|active| active.has_written = false);
        self.pack_idle();
    }

    /// Adds or replaces producers, with their open transactions.
    fn extend(&mut self, mut producers: Vec<Producer>) {
        let is_active =
            |(id, entry): &mut Producer| entry.current_txn_first_offset.is_some() || self.active.contains_key(id);
        let active = Vec::from_iter(producers.extract_if(.., is_active));
        self.packed.insert(producers, self.appended_ms);
        active.into_iter().for_each(|(id, entry)| self.set(id, Some(entry)));
    }

    /// Replaces or removes what the memory knows of a producer, with its open transaction.
    fn set(&mut self, id: i64, entry: Option<ProducerEntry>) {
        self.packed.remove(id);
        if let Some(first) = self.active.remove(&id).and_then(|old| old.entry.current_txn_first_offset) {
            self.ongoing.remove(&first);
        }
        if let Some(entry) = entry {
            self.ongoing.extend(entry.current_txn_first_offset.map(|first| (first, id)));
            self.active.insert(id, Active { entry, has_written: true });
        }
    }

    /// Returns a copy that has the forgotten producers in memory. This reads the disk.
    pub(crate) fn recall_all(&self) -> io::Result<ProducerStates> {
        if !self.has_forgotten() {
            return Ok(self.clone());
        }
        let (mut whole, mut pending) = (ProducerStates { end_offset: self.end_offset, ..Self::default() }, Vec::new());
        self.visit_all(|producer| {
            pending.push(producer);
            if pending.len() == PACKING_STEP {
                whole.extend(std::mem::take(&mut pending));
            }
            Ok(())
        })?;
        whole.extend(pending);
        Ok(whole)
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
        let Some(entry) = self.get(header.producer_id) else { return Ok(()) };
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

    pub fn open_transaction_start(&self, id: i64) -> Option<Offset> {
        self.active.get(&id)?.entry.current_txn_first_offset
    }

    /// The first offset, producer id and producer state of each open transaction.
    pub fn open_transactions(&self) -> impl Iterator<Item = (Offset, i64, &ProducerEntry)> {
        self.ongoing.iter().filter_map(|(first, id)| Some((*first, *id, &self.active.get(id)?.entry)))
    }

    /// Applies a batch that is in the log. For a control batch, `marker` is its type and
    /// coordinator epoch. Returns the transaction that the batch aborts, if any.
    pub fn update(&mut self, header: &BatchHeader, marker: Option<(ControlRecordType, i32)>) -> Option<AbortedTxn> {
        self.end_offset = self.end_offset.max(header.next_offset());
        if !header.has_producer_id() {
            return None;
        }
        if is_producer_reset(header) {
            self.active.retain(|_, active| active.entry.current_txn_first_offset.is_some());
            (self.packed, self.forgotten) = (Packed::default(), None);
        }
        if self.new_count >= NEW_PER_PACKING && self.new_count >= self.active.len() / 4 {
            self.pack_idle();
        }
        let active_count = self.active.len();
        let Active { entry, has_written } = match self.active.entry(header.producer_id) {
            Entry::Occupied(active) => active.into_mut(),
            Entry::Vacant(place) => {
                let packed = self.packed.remove(header.producer_id);
                self.new_count += usize::from(packed.is_none() || active_count >= MANY_ACTIVE);
                place.insert(Active { entry: packed.unwrap_or(ProducerEntry::UNKNOWN), has_written: true })
            }
        };
        *has_written = true;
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
        let entry = self.active.get_mut(&id).map(|active| &mut active.entry);
        let first = entry.and_then(|entry| entry.current_txn_first_offset.take_if(|first| has_ended(*first)));
        first.is_some_and(|first| self.ongoing.remove(&first).is_some())
    }

    /// Whether [`ProducerStates::restore_batches`] could still add a batch for any producer.
    pub fn lacks_batches(&self) -> bool {
        let mut incomplete = self.entries().filter(|(_, entry)| entry.batches.len() < BATCHES_KEPT);
        incomplete.any(|(_, entry)| entry.batches.front().is_some_and(|oldest| oldest.first_sequence() != 0))
    }

    /// Restores the batches that a snapshot omits, which directly precede each producer's oldest
    /// known batch. `headers` must be in log order.
    pub fn restore_batches(&mut self, headers: &[BatchHeader]) {
        for header in headers.iter().rev().filter(|h| h.has_producer_id() && !h.is_control()) {
            let (id, batch) = (header.producer_id, ProducedBatch::of(header));
            if let Some(entry) = self.get(id).filter(|e| e.epoch == header.producer_epoch && e.lacks(&batch)) {
                let mut entry = entry.into_owned();
                entry.batches.push_front(batch);
                self.set(id, Some(entry));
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

    /// Removes the producers whose last timestamp is below `before_ms` and that have no open transaction.
    pub fn expire(&mut self, before_ms: i64) {
        self.forgotten = self.forgotten.take().and_then(|forgotten| forgotten.expire(before_ms)).map(Box::new);
        // The file may have an earlier state of this producer with a later timestamp, which must not come back.
        let must_stay = |id: i64| self.forgotten.as_ref().is_some_and(|forgotten| forgotten.covers(id));
        self.active.retain(|id, Active { entry, .. }| {
            entry.current_txn_first_offset.is_some() || entry.last_timestamp >= before_ms || must_stay(*id)
        });
        self.packed.expire(before_ms, must_stay);
    }

    /// Whether both states have the same producers in the same places, apart from those that have expired. Like the other
    /// comparisons, it needs states that have [forgotten nothing](ProducerStates::recall_all).
    pub(crate) fn agrees_with(&self, other: &ProducerStates, expired_before_ms: i64) -> bool {
        assert!(!self.has_forgotten() && !other.has_forgotten(), "a forgotten producer would look lost");
        let is_in = |states: &ProducerStates, (id, entry): Producer| match states.get(id) {
            Some(theirs) => theirs.position() == entry.position(),
            None => entry.current_txn_first_offset.is_none() && entry.last_timestamp < expired_before_ms,
        };
        self.entries().all(|entry| is_in(other, entry)) && other.entries().all(|entry| is_in(self, entry))
    }

    /// Whether later batches can have turned `earlier` into this state, although it may have missed those of `repaired`.
    pub(crate) fn may_follow(
        &self,
        earlier: &ProducerStates,
        repaired: &Range<Offset>,
        expired_before_ms: i64,
    ) -> bool {
        assert!(!self.has_forgotten() && !earlier.has_forgotten(), "a forgotten producer would look lost");
        let is_reached = |(id, entry): Producer| match self.get(id) {
            Some(ours) => ours.progress() >= entry.progress(),
            None => entry.last_timestamp < expired_before_ms,
        };
        let was_open = |(first, id): (&Offset, &i64)| earlier.ongoing.get(first) == Some(id);
        earlier.entries().all(is_reached)
            && self.ongoing.range(..earlier.end_offset).all(was_open)
            && !earlier.ongoing.keys().any(|first| repaired.contains(first))
    }

    /// Takes the epochs and sequences that only `earlier` knows, because it was built while the lost batches existed.
    pub(crate) fn adopt_lost_batches(&mut self, earlier: &ProducerStates, lost: &Range<Offset>) {
        for (id, theirs) in earlier.entries() {
            let (ours, (_, last_offset)) = (self.get(id), theirs.progress());
            let is_ahead = ours.is_none_or(|ours| ours.progress() < theirs.progress());
            if is_ahead && last_offset.is_none_or(|offset| lost.contains(&offset)) {
                self.extend(vec![(
                    id,
                    ProducerEntry { current_txn_first_offset: self.open_transaction_start(id), ..theirs },
                )]);
            }
        }
    }

    /// Takes the open transactions of another state at the same offset, if this one lacks their producers or their first batches.
    pub(crate) fn adopt_open_transactions(&mut self, other: &ProducerStates) {
        for (first, id, theirs) in other.open_transactions() {
            let ours = self.get(id).map_or_else(|| theirs.clone(), Cow::into_owned);
            if ours.current_txn_first_offset.is_some_and(|own| own >= first) {
                self.set(id, Some(ProducerEntry { current_txn_first_offset: Some(first), ..ours }));
            }
        }
    }

    /// Takes the producers that only `earlier` knows and whose transaction there began below `offset`, without that transaction.
    pub(crate) fn adopt_as_ended(&mut self, earlier: &ProducerStates, offset: Offset) {
        for (_, id, entry) in earlier.open_transactions().take_while(|(first, ..)| *first < offset) {
            if self.get(id).is_none() {
                self.set(id, Some(ProducerEntry { current_txn_first_offset: None, ..entry.clone() }));
            }
        }
    }

    /// The producers that a replay of the batches from `replayed_from` on has found to be wrong or missing in this state.
    pub(crate) fn wrong_producers(&self, replayed: &ProducerStates, replayed_from: Offset) -> Vec<i64> {
        assert!(!self.has_forgotten(), "a forgotten producer would look lost");
        let is_wrong = |(id, old): &Producer| match replayed.get(*id) {
            Some(new) => old.position() != new.position() || old.batches.len() < new.batches.len(),
            // A damaged header has invented the producer, unless its batches lie before the replay.
            None => old.batches.back().is_some_and(|last| last.last_offset >= replayed_from),
        };
        let missing = replayed.entries().filter(|(id, _)| self.get(*id).is_none());
        self.entries().filter(is_wrong).chain(missing).map(|(id, _)| id).collect()
    }

    /// Takes the `wrong` producers from a replay. `before` is this state at the replay's end; a producer that has written since
    /// then keeps its entry. Returns whether anything has changed.
    pub(crate) fn correct(&mut self, before: &ProducerStates, replayed: &ProducerStates, wrong: &[i64]) -> bool {
        let mut has_changed = false;
        for ids in wrong.chunks(PACKING_STEP) {
            let mut corrected = Vec::new();
            for id in ids.iter().copied() {
                if self.get(id) == before.get(id) {
                    self.set(id, None);
                    corrected.extend(replayed.get(id).map(|entry| (id, entry.into_owned())));
                    has_changed = true;
                }
            }
            self.extend(corrected);
        }
        has_changed
    }

    pub fn clear(&mut self, end_offset: Offset) {
        *self = ProducerStates { end_offset, ..ProducerStates::default() };
    }
}

/// Merges two lists whose ids are distinct, and in the order of `precedes`.
fn interleave(
    one: impl Iterator<Item = Producer>,
    other: impl Iterator<Item = Producer>,
    precedes: fn(&i64, &i64) -> bool,
) -> impl Iterator<Item = Producer> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || {
        one.next_if(|(id, _)| other.peek().is_none_or(|(next, _)| precedes(id, next))).or_else(|| other.next())
    })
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
        assert_eq!(states.get(7).unwrap().check_sequence(&batch(0, 10), Offset(11)), Ok(()));
        assert_eq!(
            states.get(7).unwrap().check_sequence(&batch(0, 10), Offset::ZERO),
            refused,
            "a complete log proves a gap"
        );
        assert_eq!(
            states.get(7).unwrap().check_sequence(&batch(1, 10), Offset(11)),
            refused,
            "a new epoch starts at 0"
        );
        states.update(&batch(0, 10), None);
        assert_eq!(states.get(7).unwrap().check_sequence(&batch(0, 11), Offset(11)), Ok(()));
        assert_eq!(states.get(7).unwrap().check_sequence(&batch(0, 12), Offset(11)), refused);
    }
}
