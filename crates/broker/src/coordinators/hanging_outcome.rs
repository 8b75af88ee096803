//! Decides how a hanging transaction ends, from what its coordinator still knows about the producer.
//!
//! A transaction that no coordinator lists has either never been ended, or this log has lost its marker. In the second case it
//! may be committed in other partitions, and an abort here would tear it apart.

use coordinator::transactions::TransactionState;

/// In a DescribeTransactions request this field asks for more. In each state of the response it says whether the producer's last
/// transaction had an epoch of its own (transaction version 2). Apache Kafka ignores it.
pub(crate) const OWN_EPOCH_TAG: u32 = chronicle::TAG + 10;
/// A producer gets a new id after this epoch, and ListTransactions no longer finds the old one.
const LAST_EPOCH: i16 = i16::MAX - 1;

/// A coordinator's present state of a producer id.
#[derive(Clone, Copy)]
pub(super) struct CoordinatorState {
    pub state: Option<TransactionState>,
    pub epoch: i16,
    pub has_own_epoch: bool,
}

/// What the partition's leader knows about a transaction that no coordinator lists.
#[derive(Clone, Copy)]
pub(super) struct LogEvidence {
    pub epoch: i16,
    /// This leader has appended all of its batches, so no marker can have been lost.
    pub began_under_this_leader: bool,
    /// Its last batch is older than `transactional.id.expiration.ms`.
    pub may_have_expired: bool,
}

/// Returns whether to commit, or `None` if the transaction may have been committed and nothing shows that it was.
pub(super) fn outcome(log: LogEvidence, coordinator: Option<CoordinatorState>) -> Option<bool> {
    use TransactionState::*;
    if log.began_under_this_leader {
        return Some(false);
    }
    let Some(CoordinatorState { state, epoch, has_own_epoch }) = coordinator else {
        return (!log.may_have_expired && log.epoch < LAST_EPOCH).then_some(false);
    };
    let is_last_one = has_own_epoch && i32::from(epoch) == i32::from(log.epoch) + 1;
    match state? {
        CompleteCommit | PrepareCommit if is_last_one => Some(true),
        // An abort proves nothing, because the coordinator also bumps the epoch if it aborts for an older client.
        // In the next three cases it has ended no transaction of this epoch.
        Empty if epoch == log.epoch => Some(false),
        CompleteCommit | CompleteAbort if has_own_epoch && epoch == log.epoch => Some(false),
        _ if epoch < log.epoch => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::TransactionState::*;
    use super::*;

    #[test]
    fn a_transaction_is_aborted_only_if_no_coordinator_can_have_committed_it() {
        let log = LogEvidence { epoch: 5, began_under_this_leader: false, may_have_expired: false };
        let of = |state, epoch, has_own_epoch| {
            outcome(log, Some(CoordinatorState { state: Some(state), epoch, has_own_epoch }))
        };
        // With a shared epoch, the coordinator's last transaction may be a later one.
        assert_eq!(
            [of(CompleteCommit, 5, false), of(CompleteAbort, 5, false), of(CompleteCommit, 6, false)],
            [None; 3]
        );
        assert_eq!([of(CompleteAbort, 6, true), of(Ongoing, 6, true), of(Empty, 6, false)], [None; 3]);
        assert_eq!([of(CompleteCommit, 4, false), of(Empty, 5, false), of(CompleteCommit, 5, true)], [Some(false); 3]);
        assert_eq!(outcome(LogEvidence { may_have_expired: true, ..log }, None), None);
        assert_eq!(outcome(LogEvidence { epoch: LAST_EPOCH, ..log }, None), None);
    }
}
