//! A share partition (KIP-932): the delivery state that a partition's leader keeps for one share group.
//!
//! [`SharePartition`] hands out records under locks and applies their acknowledgements. It reads no log and sends no
//! request: its owner passes in the log's batches and carries out the [`Output`]s. Acquisitions are never stored, so the
//! next leader delivers the records in flight again. An acknowledgement takes effect when its write is committed.

mod acknowledge;
mod acquire;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::share_state::{StateBatch, StateWrite, StoredState};
use faults::Fault;
use protocol::{LeaderEpoch, Offset};
use ranges::InFlightRanges;

pub use acknowledge::{AcknowledgeError, AcknowledgeType, Acknowledgement};
pub use acquire::{AcquireLimits, AcquiredRange, LogBatch};
pub use ranges::{AcquisitionLock, InFlight, Member, OffsetRange, RecordState};

/// The group's settings that a share partition uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryConfig {
    pub lock_duration_ms: i64,
    pub delivery_limit: i16,
    /// No new records are acquired while the end offset is this far ahead of the start offset.
    pub in_flight_max: i64,
    pub allows_renewal: bool,
    pub has_dead_letter_topic: bool,
}

/// Bugs that the simulator plants to prove that its checkers work. All are off in a real node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedSharePartitionFaults {
    /// A failed write of an acknowledgement counts as a success.
    pub ignore_write_errors: Fault,
    /// Loading treats the offsets between two stored ranges as complete.
    pub skip_stored_gaps: Fault,
    /// Locks expire after half of their duration.
    pub expire_locks_early: Fault,
    /// Records at the delivery limit are archived without a dead letter.
    pub skip_dead_letters: Fault,
    /// A fetch never waits for a partition whose records a worker has to read while another one has records.
    pub pass_over_cold_partitions: Fault,
}

/// The states that the share coordinator stores, with their codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    Available = 0,
    Acquired = 1,
    Acknowledged = 2,
    Archiving = 3,
    Archived = 4,
}

impl DeliveryState {
    fn from_code(code: i8) -> Option<DeliveryState> {
        use DeliveryState::*;
        [Available, Acquired, Acknowledged, Archiving, Archived].into_iter().find(|state| *state as i8 == code)
    }

    fn in_memory(self) -> RecordState {
        match self {
            DeliveryState::Available | DeliveryState::Acquired => RecordState::Available,
            DeliveryState::Archiving => RecordState::Archiving,
            DeliveryState::Acknowledged | DeliveryState::Archived => RecordState::Complete,
        }
    }
}

/// Why records were not accepted. All causes but the first give up on a record only at the delivery limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    Rejected,
    Released,
    LockExpired,
    SessionClosed,
}

/// Records that were never accepted and are not delivered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRecords {
    pub offsets: OffsetRange,
    pub delivery_count: i16,
    pub cause: FailureCause,
    /// Their last holder. It is `None` for dead letters that an earlier leader has left unfinished.
    pub member: Option<Arc<Member>>,
    /// They stay in flight until the owner calls [`SharePartition::archive`].
    pub is_dead_letter: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(u64);

#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// The owner stores this and then calls [`SharePartition::on_written`].
    Write(WriteId, StateWrite),
    Failed(FailedRecords),
    LockExpired(OffsetRange, Arc<Member>),
}

/// The limit of [`SharePartition::reserved_ranges`]. Every write takes time for all ranges of its partition. This is twice the most locks
/// that a group can configure.
pub const RANGES_MAX: usize = 20_000;
/// A write with up to this many ranges stores them as Kafka does.
const UNJOINED_BATCHES_MAX: usize = 8;

/// One range's change of its stored state.
struct Transition {
    offsets: OffsetRange,
    delivery_count: i16,
    to: DeliveryState,
    /// This is set if the group gives up on the records.
    failure: Option<(FailureCause, Arc<Member>)>,
}

struct PendingWrite {
    transitions: Vec<Transition>,
    /// The transitions take effect only if the write succeeds. Other writes follow a change in memory.
    is_acknowledgement: bool,
}

/// Invariants: `ranges` covers exactly `in_flight`, and its first record is not complete; no lock expires before
/// `next_expiry_ms`; each acknowledging record belongs to a pending write.
pub struct SharePartition {
    config: DeliveryConfig,
    planted: PlantedSharePartitionFaults,
    state_epoch: i32,
    /// The epoch in which the state was read, which its writes keep.
    leader_epoch: LeaderEpoch,
    /// The partition's current leader epoch.
    log_epoch: LeaderEpoch,
    /// The start offset, and the first offset that was never acquired.
    in_flight: OffsetRange,
    /// The offsets below this one are deleted, and do not count as in flight.
    log_start: Offset,
    /// This is false while the start offset only follows from `share.auto.offset.reset`.
    is_start_stored: bool,
    ranges: InFlightRanges,
    next_expiry_ms: i64,
    next_write: u64,
    writes: BTreeMap<WriteId, PendingWrite>,
    outputs: Vec<Output>,
}

impl SharePartition {
    /// `start_offset` is the stored one, or the result of `share.auto.offset.reset`. Returns `None` if the stored ranges
    /// are malformed.
    pub fn load(
        stored: &StoredState,
        start_offset: Offset,
        leader_epoch: LeaderEpoch,
        config: DeliveryConfig,
        planted: PlantedSharePartitionFaults,
    ) -> Option<SharePartition> {
        let mut partition = SharePartition {
            config,
            planted,
            state_epoch: stored.state_epoch,
            leader_epoch,
            log_epoch: leader_epoch,
            in_flight: OffsetRange::new(start_offset, start_offset),
            log_start: Offset::ZERO,
            is_start_stored: stored.start_offset.is_known(),
            ranges: InFlightRanges::default(),
            next_expiry_ms: i64::MAX,
            next_write: 0,
            writes: BTreeMap::new(),
            outputs: Vec::new(),
        };
        for batch in stored.batches.iter().filter(|batch| batch.last_offset >= start_offset) {
            partition.load_batch(batch)?;
        }
        partition.advance();
        partition.maybe_store_start();
        Some(partition)
    }

    /// Stores the result of `share.auto.offset.reset`, unless a write has done that or is about to.
    // DIFFERS: Kafka stores the result of `share.auto.offset.reset` with the first acknowledgement. With `latest`, a group therefore
    // skips the records that a quiet partition gets while its consumers restart or its leader moves. Zwirn stores it at the first fetch.
    pub fn maybe_store_start(&mut self) {
        if !self.is_start_stored {
            self.ensure_write();
        }
    }

    /// Begins a write that changes no record, unless a write is pending.
    pub fn ensure_write(&mut self) {
        if self.writes.is_empty() {
            self.write(Vec::new(), false);
        }
    }

    fn load_batch(&mut self, batch: &StateBatch) -> Option<()> {
        let offsets = OffsetRange::new(batch.first_offset.max(self.in_flight.start), batch.last_offset.checked_add(1)?);
        if offsets.is_empty() || offsets.start < self.in_flight.end {
            return None;
        }
        // The records between two stored ranges were acquired, or do not exist.
        let between =
            if self.planted.skip_stored_gaps.is_on() { RecordState::Complete } else { RecordState::Available };
        self.ranges.set(OffsetRange::new(self.in_flight.end, offsets.start), InFlight::undelivered(between));
        let (state, delivery_count) = (DeliveryState::from_code(batch.delivery_state)?, batch.delivery_count.max(0));
        if state == DeliveryState::Archiving {
            // The cause is not stored.
            let is_at_limit = delivery_count >= self.config.delivery_limit;
            let cause = if is_at_limit { FailureCause::Released } else { FailureCause::Rejected };
            let failed = FailedRecords { offsets, delivery_count, cause, member: None, is_dead_letter: true };
            self.outputs.push(Output::Failed(failed));
        }
        self.ranges.set(offsets, InFlight { state: state.in_memory(), delivery_count, batch: Some(offsets) });
        self.in_flight.end = offsets.end;
        Some(())
    }

    /// The owner calls this before it passes in the records of that epoch.
    pub fn set_log_epoch(&mut self, epoch: LeaderEpoch) {
        self.log_epoch = epoch;
    }

    /// Existing locks keep their duration.
    pub fn configure(&mut self, config: DeliveryConfig) {
        self.config = config;
    }

    pub fn in_flight(&self) -> OffsetRange {
        self.in_flight
    }

    pub fn ranges(&self) -> impl Iterator<Item = (OffsetRange, &InFlight)> {
        self.ranges.iter()
    }

    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// The number of ranges that it has at most, however the members acknowledge the records that they hold.
    pub fn reserved_ranges(&self) -> usize {
        self.ranges.weight()
    }

    pub fn is_holder(&self, member: &str) -> bool {
        self.ranges.iter().any(|(_, records)| match &records.state {
            RecordState::Acquired(lock) | RecordState::Acknowledging { lock, .. } => lock.member.id == member,
            _ => false,
        })
    }

    pub fn has_pending_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// The time at which [`SharePartition::expire_locks`] is due.
    pub fn next_deadline(&self) -> i64 {
        self.next_expiry_ms
    }

    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Completes the records below the log start offset, except those that a member holds or that wait for their dead letters.
    pub fn skip_deleted(&mut self, log_start: Offset) {
        self.log_start = log_start;
        self.skip_gap(OffsetRange::new(self.in_flight.start, log_start));
    }

    /// Completes dead letters that were written, or whose group no longer has a dead-letter topic.
    pub fn archive(&mut self, dead_letters: impl IntoIterator<Item = (OffsetRange, i16)>) {
        let mut transitions = Vec::new();
        for (offsets, delivery_count) in dead_letters {
            self.ranges.update(offsets, |state| (*state == RecordState::Archiving).then_some(RecordState::Complete));
            transitions.push(Transition { offsets, delivery_count, to: DeliveryState::Archived, failure: None });
        }
        self.write(transitions, false);
        self.advance();
    }

    /// Takes the result of an [`Output::Write`]. Returns whether an acknowledgement may be answered with success.
    pub fn on_written(&mut self, id: WriteId, is_committed: bool) -> bool {
        let Some(PendingWrite { transitions, is_acknowledgement }) = self.writes.remove(&id) else {
            return false;
        };
        let is_committed = is_committed || self.planted.ignore_write_errors.is_on();
        self.is_start_stored |= is_committed;
        for Transition { offsets, delivery_count, to, failure } in transitions {
            if is_acknowledgement && !is_committed {
                self.roll_back(offsets);
                continue;
            }
            if is_acknowledgement {
                self.ranges.update(offsets, |state| {
                    matches!(state, RecordState::Acknowledging { .. }).then(|| to.in_memory())
                });
            }
            if let Some((cause, member)) = failure {
                let (member, is_dead_letter) = (Some(member), to == DeliveryState::Archiving);
                self.outputs.push(Output::Failed(FailedRecords {
                    offsets,
                    delivery_count,
                    cause,
                    member,
                    is_dead_letter,
                }));
            }
        }
        self.advance();
        is_committed
    }

    fn roll_back(&mut self, offsets: OffsetRange) {
        self.ranges.update(offsets, |state| match state {
            RecordState::Acknowledging { lock, .. } => Some(RecordState::Acquired(lock.clone())),
            _ => None,
        });
        self.next_expiry_ms = self.next_expiry_ms.min(self.earliest_expiry_ms(offsets));
    }

    fn earliest_expiry_ms(&self, offsets: OffsetRange) -> i64 {
        let expiries = self.ranges.within(offsets).filter_map(|(_, records)| match &records.state {
            RecordState::Acquired(lock) => Some(lock.expires_ms),
            _ => None,
        });
        expiries.min().unwrap_or(i64::MAX)
    }

    fn new_lock(&mut self, member: &Arc<Member>, now_ms: i64) -> AcquisitionLock {
        let divisor = if self.planted.expire_locks_early.is_on() { 2 } else { 1 };
        let expires_ms = now_ms + self.config.lock_duration_ms / divisor;
        self.next_expiry_ms = self.next_expiry_ms.min(expires_ms);
        AcquisitionLock { member: member.clone(), expires_ms }
    }

    // DIFFERS: Kafka stores a range for each transaction marker between accepted records, and for the records between two of them.
    // Zwirn joins the finished ranges of a long write, so that they take no memory at the share coordinator.
    fn stored_batches(&self, transitions: &[Transition]) -> Vec<StateBatch> {
        let mut batches: Vec<StateBatch> = Vec::new();
        let mut finished_end = None;
        for &Transition { offsets, delivery_count, to, .. } in transitions {
            let is_finished = to.in_memory() == RecordState::Complete && transitions.len() > UNJOINED_BATCHES_MAX;
            let continues = |end: Offset| {
                let mut between = self.ranges.within(OffsetRange::new(end, offsets.start));
                is_finished
                    && end <= offsets.start
                    && between.all(|(_, records)| records.state == RecordState::Complete)
            };
            match batches.last_mut().filter(|_| finished_end.is_some_and(continues)) {
                Some(last) => {
                    (last.last_offset, last.delivery_count) = (offsets.last(), last.delivery_count.max(delivery_count))
                }
                None => batches.push(StateBatch {
                    first_offset: offsets.start,
                    last_offset: offsets.last(),
                    delivery_state: to as i8,
                    delivery_count,
                }),
            }
            finished_end = is_finished.then_some(offsets.end);
        }
        batches
    }

    /// As in Kafka, a write has the start offset from before its transitions move it.
    fn write(&mut self, transitions: Vec<Transition>, is_acknowledgement: bool) -> WriteId {
        let write = StateWrite {
            state_epoch: self.state_epoch,
            leader_epoch: self.leader_epoch,
            log_epoch: self.log_epoch,
            start_offset: self.in_flight.start,
            delivery_complete_count: i32::try_from(self.ranges.complete()).unwrap_or(i32::MAX),
            batches: self.stored_batches(&transitions),
        };
        self.next_write += 1;
        let id = WriteId(self.next_write);
        self.writes.insert(id, PendingWrite { transitions, is_acknowledgement });
        self.outputs.push(Output::Write(id, write));
        id
    }

    /// Moves the start offset past the complete records.
    fn advance(&mut self) {
        let unfinished = self.ranges.iter().find(|(_, records)| records.state != RecordState::Complete);
        self.move_start(unfinished.map_or(self.in_flight.end, |(offsets, _)| offsets.start));
    }

    fn move_start(&mut self, start: Offset) {
        self.ranges.remove_below(start);
        self.in_flight = OffsetRange::new(self.in_flight.start.max(start), self.in_flight.end.max(start));
    }

    pub fn check(&self) {
        self.ranges.check(self.in_flight);
        assert!(self.ranges.iter().next().is_none_or(|(_, first)| first.state != RecordState::Complete));
        assert!(self.next_expiry_ms <= self.earliest_expiry_ms(self.in_flight), "every lock has its timer");
        let is_acknowledging =
            |(_, records): (_, &InFlight)| matches!(records.state, RecordState::Acknowledging { .. });
        assert!(self.has_pending_writes() || !self.ranges.iter().any(is_acknowledging));
    }
}
