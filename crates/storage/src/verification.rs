//! KIP-890: a batch can open a transaction in a log only after the transaction coordinator has
//! verified it. This module tracks the verifications in progress, and the broker sends the
//! requests.
//!
//! Without verification, a delayed batch could arrive after its transaction has ended and open a
//! hanging transaction, which no coordinator knows or would ever end.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::records::BatchHeader;

/// A rejected verification stays until it expires, because it keeps the producer's batches in order. Those of offset commits have no
/// sequence, so the older ones are dropped beyond this number.
const UNORDERED_MAX: usize = 4_000;
/// The memory of a verification in a map whose nodes are half full.
const PENDING_BYTES: usize = 80;

/// Identifies one verification. A guard is valid only until its transaction opens or ends. With the
/// producer id alone, a late response could open the producer's next transaction without
/// verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guard(pub u64);

/// A transactional batch's proof that it may open a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// `transaction.partition.verification.enable` is off.
    Off,
    /// The transaction is expected to be open in this log already.
    Open,
    Verified(Guard),
}

#[derive(Clone, Debug)]
struct PendingVerification {
    guard: Guard,
    epoch: i16,
    /// Batches may be reordered while one waits for verification. The one with the lowest sequence
    /// must be appended first.
    lowest_sequence: i32,
    /// The client uses transaction version 2, in which every transaction has its own epoch.
    has_own_epoch: bool,
    since_ms: i64,
}

/// The verifications in progress, by producer id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verifications {
    pending: BTreeMap<i64, PendingVerification>,
    next: u64,
}

impl Verifications {
    pub fn begin(&mut self, producer: (i64, i16), sequence: i32, has_own_epoch: bool, now_ms: i64) -> Guard {
        let (id, epoch) = producer;
        if self.pending.len() > UNORDERED_MAX
            && self.next.is_multiple_of(UNORDERED_MAX as u64 / 2)
            && !self.pending.contains_key(&id)
        {
            let oldest = self.next - UNORDERED_MAX as u64 / 2;
            self.pending.retain(|_, pending| pending.lowest_sequence >= 0 || pending.guard.0 > oldest);
        }
        let next = &mut self.next;
        let pending = self.pending.entry(id).or_insert_with(|| {
            *next += 1;
            PendingVerification {
                guard: Guard(*next),
                epoch,
                lowest_sequence: sequence,
                has_own_epoch,
                since_ms: now_ms,
            }
        });
        if epoch > pending.epoch || (epoch == pending.epoch && sequence < pending.lowest_sequence) {
            (pending.epoch, pending.lowest_sequence) = (epoch, sequence);
        }
        pending.guard
    }

    pub fn memory_bytes(&self) -> usize {
        self.pending.len() * PENDING_BYTES
    }

    pub fn allows(&self, producer_id: i64, verification: Verification) -> bool {
        match verification {
            Verification::Off => true,
            Verification::Open => false,
            Verification::Verified(guard) => {
                self.pending.get(&producer_id).is_some_and(|pending| pending.guard == guard)
            }
        }
    }

    /// `is_new` means that the log has no batch of this producer.
    pub fn check_sequence(&self, header: &BatchHeader, is_new: bool) -> Result<(), ErrorCode> {
        let Some(pending) = self.pending.get(&header.producer_id) else { return Ok(()) };
        let starts_late = pending.has_own_epoch && is_new && header.base_sequence != 0;
        if starts_late || header.base_sequence > pending.lowest_sequence {
            return Err(ErrorCode::OutOfOrderSequenceNumber);
        }
        Ok(())
    }

    /// Ends a verification, because an appended batch has opened or ended its transaction. The
    /// exception is a version 2 marker with the epoch that is being verified: it belongs to the
    /// previous transaction.
    pub fn settle(&mut self, header: &BatchHeader) {
        let Some(pending) = self.pending.get(&header.producer_id) else { return };
        let is_for_next_transaction =
            pending.has_own_epoch && header.is_control() && header.producer_epoch == pending.epoch;
        if !is_for_next_transaction {
            self.pending.remove(&header.producer_id);
        }
    }

    pub fn expire(&mut self, now_ms: i64, expiration_ms: i64) {
        self.pending.retain(|_, pending| now_ms - pending.since_ms < expiration_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invented_ids_of_offset_commits_are_forgotten() {
        let mut verifications = Verifications::default();
        let ordered = verifications.begin((0, 0), 0, true, 0);
        let last = (1..50_000).map(|id| verifications.begin((id, 0), -1, true, 0)).max_by_key(|guard| guard.0).unwrap();
        assert!(verifications.pending.len() <= 2 * UNORDERED_MAX);
        assert!(
            verifications.allows(0, Verification::Verified(ordered))
                && verifications.allows(49_999, Verification::Verified(last))
        );
    }
}
