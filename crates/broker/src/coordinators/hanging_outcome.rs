//! Decides how a hanging transaction ends, from what its coordinator still knows about the producer.
//!
//! A transaction that no coordinator lists has either never been ended, or this log has lost its marker. In the second case it
//! may be committed in other partitions, and an abort here would tear it apart.

use coordinator::transactions::TransactionState;

/// In a DescribeTransactions request this field asks for more. In each state of the response it says whether the producer's last
/// transaction had an epoch of its own (transaction version 2). Apache Kafka ignores it.
pub(crate) const OWN_EPOCH_TAG: u32 = chronicle::TAG + 10;
/// In a ListTransactions or DescribeTransactions request this field asks the coordinator to hide nothing from a caller with ClusterAction.
/// In the response it confirms that.
pub(crate) const UNFILTERED_TAG: u32 = chronicle::TAG + 16;

/// A coordinator's present state of a producer id.
#[derive(Clone, Copy)]
pub(super) struct CoordinatorState {
    pub state: Option<TransactionState>,
    pub epoch: i16,
    pub has_own_epoch: bool,
}

/// The partition leader's own evidence about a transaction that no coordinator lists.
#[derive(Clone, Copy)]
pub(super) struct LogEvidence {
    pub epoch: i16,
    /// This leader has appended all of its batches, so no marker can have been lost.
    pub began_under_this_leader: bool,
}

/// Returns whether to commit, or `None` if the transaction may have been committed and nothing shows that it was.
pub(super) fn outcome(log: LogEvidence, coordinator: Option<CoordinatorState>) -> Option<bool> {
    use TransactionState::*;
    if log.began_under_this_leader {
        return Some(false);
    }
    // An unknown producer id proves nothing. It may have expired, or its producer may have used up its epochs.
    let CoordinatorState { state, epoch, has_own_epoch } = coordinator?;
    let is_last_one = has_own_epoch && i32::from(epoch) == i32::from(log.epoch) + 1;
    // An abort proves nothing, because the coordinator also bumps the epoch if it aborts for an older client. Neither does an earlier
    // state, because the failure that took the marker may have taken the end of the coordinator's log too.
    (is_last_one && matches!(state?, CompleteCommit | PrepareCommit)).then_some(true)
}

#[cfg(test)]
mod tests {
    use super::TransactionState::*;
    use super::*;

    #[test]
    fn a_transaction_is_aborted_only_if_no_coordinator_can_have_committed_it() {
        let log = LogEvidence { epoch: 5, began_under_this_leader: false };
        let of = |state, epoch, has_own_epoch| {
            outcome(log, Some(CoordinatorState { state: Some(state), epoch, has_own_epoch }))
        };
        // With a shared epoch, the coordinator's last transaction may be a later one.
        assert_eq!(
            [of(CompleteCommit, 5, false), of(CompleteAbort, 5, false), of(CompleteCommit, 6, false)],
            [None; 3]
        );
        assert_eq!([of(CompleteAbort, 6, true), of(Ongoing, 6, true), of(Empty, 6, false)], [None; 3]);
        assert_eq!([of(CompleteCommit, 4, false), of(Empty, 5, false), of(CompleteCommit, 5, true)], [None; 3]);
        assert_eq!(of(CompleteCommit, 6, true), Some(true));
        assert_eq!(outcome(log, None), None);
    }
}
