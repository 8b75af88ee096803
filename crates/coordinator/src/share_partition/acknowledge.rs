//! The end of a delivery: an acknowledgement, an expired lock or a closed session.

use std::sync::Arc;

use protocol::error::ErrorCode;

use super::{
    AcquisitionLock, DeliveryState, FailureCause, InFlight, Member, OffsetRange, Output, RecordState, SharePartition,
    Transition, WriteId,
};

/// The discriminants are the wire codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcknowledgeType {
    /// The offset has no record for the application: it was compacted away, or is a transaction marker.
    Gap = 0,
    Accept = 1,
    Release = 2,
    Reject = 3,
    /// The member needs more time (KIP-1222).
    Renew = 4,
}

impl AcknowledgeType {
    pub fn from_code(code: i8) -> Option<AcknowledgeType> {
        use AcknowledgeType::*;
        [Gap, Accept, Release, Reject, Renew].into_iter().find(|kind| *kind as i8 == code)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub offsets: OffsetRange,
    pub kind: AcknowledgeType,
}

/// Applications see the message in their exception, so it is Kafka's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcknowledgeError {
    pub code: ErrorCode,
    pub message: Option<&'static str>,
}

impl AcknowledgeError {
    pub const NOT_IN_FLIGHT: AcknowledgeError =
        invalid_state("Batch record not found. The request batch offsets are not found in the cache.");
}

impl From<ErrorCode> for AcknowledgeError {
    fn from(code: ErrorCode) -> AcknowledgeError {
        AcknowledgeError { code, message: None }
    }
}

const fn invalid_state(message: &'static str) -> AcknowledgeError {
    AcknowledgeError { code: ErrorCode::InvalidRecordState, message: Some(message) }
}

impl SharePartition {
    /// Applies all acknowledgements or none. They must be sorted by offset. Returns the write that the response waits for.
    pub fn acknowledge(
        &mut self,
        member: &Arc<Member>,
        acknowledgements: &[Acknowledgement],
        now_ms: i64,
    ) -> Result<Option<WriteId>, AcknowledgeError> {
        self.validate(member, acknowledgements)?;
        let mut transitions = Vec::new();
        for Acknowledgement { offsets, kind } in acknowledgements {
            let parts: Vec<_> = self.ranges.within(*offsets).map(|(part, records)| (part, records.clone())).collect();
            for (offsets, records) in parts {
                let (RecordState::Acquired(lock), delivery_count) = (&records.state, records.delivery_count) else {
                    continue;
                };
                let complete = |to| Transition { offsets, delivery_count, to, failure: None };
                let transition = match kind {
                    AcknowledgeType::Gap => complete(DeliveryState::Archived),
                    AcknowledgeType::Accept => complete(DeliveryState::Acknowledged),
                    AcknowledgeType::Release => self.failure(offsets, delivery_count, FailureCause::Released, member),
                    AcknowledgeType::Reject => self.failure(offsets, delivery_count, FailureCause::Rejected, member),
                    AcknowledgeType::Renew => {
                        let renewed = RecordState::Acquired(self.new_lock(member, now_ms));
                        self.ranges.set(offsets, records.with_state(renewed));
                        continue;
                    }
                };
                let completes = transition.to.in_memory() == RecordState::Complete;
                self.ranges
                    .set(offsets, records.with_state(RecordState::Acknowledging { lock: lock.clone(), completes }));
                transitions.push(transition);
            }
        }
        Ok((!transitions.is_empty()).then(|| self.write(transitions, true)))
    }

    fn validate(&self, member: &Member, acknowledgements: &[Acknowledgement]) -> Result<(), AcknowledgeError> {
        let mut acknowledged_end = self.in_flight.start;
        // Nobody holds the records below the start offset, and the group may have given up on them.
        // DIFFERS: Kafka confirms every acknowledgement below the start offset, such as the accept of a record whose last lock has
        // expired. Zwirn confirms an accept, a reject or a renewal only to the record's holder.
        let needs_lock = |one: &Acknowledgement| !matches!(one.kind, AcknowledgeType::Release | AcknowledgeType::Gap);
        if acknowledgements.iter().any(|one| one.offsets.start < self.in_flight.start && needs_lock(one)) {
            return Err(invalid_state("The offset cannot be acknowledged. The offset is not acquired."));
        }
        for acknowledgement in acknowledgements.iter().filter(|one| one.offsets.end > self.in_flight.start) {
            let offsets = acknowledgement.offsets;
            if self.in_flight.is_empty() {
                return Err(AcknowledgeError::NOT_IN_FLIGHT);
            }
            if offsets.end > self.in_flight.end {
                let message = match offsets.start >= self.in_flight.end {
                    true => "Batch record not found. The first offset in request is past acquired records.",
                    false => "Batch record not found. The last offset in request is past acquired records.",
                };
                return Err(AcknowledgeError { code: ErrorCode::InvalidRequest, message: Some(message) });
            }
            if offsets.start.max(self.in_flight.start) < acknowledged_end {
                return Err(invalid_state("The offset cannot be acknowledged. The offset is not acquired."));
            }
            for (part, records) in self.ranges.within(offsets) {
                self.check_holder(member, part, records)?;
            }
            if acknowledgement.kind != AcknowledgeType::Renew {
                acknowledged_end = offsets.end;
            } else if !self.config.allows_renewal {
                return Err(invalid_state("Renewing acquisition locks is not enabled for the group."));
            }
        }
        Ok(())
    }

    fn check_holder(&self, member: &Member, offsets: OffsetRange, records: &InFlight) -> Result<(), AcknowledgeError> {
        let is_uniform = || self.ranges.within(records.batch.unwrap_or(offsets)).count() == 1;
        Err(invalid_state(match &records.state {
            RecordState::Acquired(lock) if lock.member.id == member.id => return Ok(()),
            RecordState::Acquired(_) if is_uniform() => "Member is not the owner of batch record",
            RecordState::Acquired(_) => "Member is not the owner of offset",
            _ if is_uniform() => "The batch cannot be acknowledged. The batch is not in the acquired state.",
            _ => "The offset cannot be acknowledged. The offset is not acquired.",
        }))
    }

    /// Returns the transition after a delivery that was not accepted.
    fn failure(
        &self,
        offsets: OffsetRange,
        delivery_count: i16,
        cause: FailureCause,
        member: &Arc<Member>,
    ) -> Transition {
        if cause != FailureCause::Rejected && delivery_count < self.config.delivery_limit {
            return Transition { offsets, delivery_count, to: DeliveryState::Available, failure: None };
        }
        let is_skipped = self.planted.skip_dead_letters.is_on() && cause != FailureCause::Rejected;
        let is_dead_letter = self.config.has_dead_letter_topic && !is_skipped;
        let to = if is_dead_letter { DeliveryState::Archiving } else { DeliveryState::Archived };
        Transition { offsets, delivery_count, to, failure: Some((cause, member.clone())) }
    }

    pub fn expire_locks(&mut self, now_ms: i64) {
        if self.next_expiry_ms <= now_ms {
            self.release(FailureCause::LockExpired, |lock| lock.expires_ms <= now_ms);
            self.next_expiry_ms = self.earliest_expiry_ms(self.in_flight);
        }
    }

    /// Releases the records of the members whose sessions have ended.
    pub fn release_members(&mut self, has_left: impl Fn(&str) -> bool) {
        self.release(FailureCause::SessionClosed, |lock| has_left(&lock.member.id));
    }

    /// The records are available at once. A lost write only costs a delivery count.
    fn release(&mut self, cause: FailureCause, is_released: impl Fn(&AcquisitionLock) -> bool) {
        let mut transitions = Vec::new();
        for (offsets, records) in self.ranges.iter() {
            if let RecordState::Acquired(lock) = &records.state
                && is_released(lock)
            {
                transitions.push(self.failure(offsets, records.delivery_count, cause, &lock.member));
                if cause == FailureCause::LockExpired {
                    self.outputs.push(Output::LockExpired(offsets, lock.member.clone()));
                }
            }
        }
        if transitions.is_empty() {
            return;
        }
        for transition in &transitions {
            self.ranges.update(transition.offsets, |_| Some(transition.to.in_memory()));
        }
        self.write(transitions, false);
        self.advance();
    }
}
