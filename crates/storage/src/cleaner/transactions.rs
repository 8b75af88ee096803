//! Tracks the ongoing transactions while the cleaner reads a log from its start
//! (`CleanedTransactionMetadata`).

use std::collections::{BTreeMap, BTreeSet};

use protocol::Offset;
use protocol::records::{BatchHeader, ControlRecordType};

use crate::txn_index::AbortedTxn;

struct Ongoing {
    txn: AbortedTxn,
    /// Some of its data is still in the log.
    has_data: bool,
}

/// The state of the transaction that a marker ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// No data of the transaction remains, so the marker can be removed after its delete horizon.
    pub is_orphan: bool,
    /// An aborted transaction that still had data. The new segment's index must list it.
    pub aborted: Option<AbortedTxn>,
}

#[derive(Default)]
pub struct Transactions {
    /// Sorted by first offset, in descending order.
    aborted: Vec<AbortedTxn>,
    ongoing_aborted: BTreeMap<i64, Ongoing>,
    ongoing_committed: BTreeSet<i64>,
}

impl Transactions {
    pub fn new(mut aborted: Vec<AbortedTxn>) -> Transactions {
        aborted.sort_by_key(|txn| std::cmp::Reverse(txn.first_offset));
        Transactions { aborted, ..Transactions::default() }
    }

    fn begin_up_to(&mut self, offset: Offset) {
        while let Some(txn) = self.aborted.pop_if(|txn| txn.first_offset <= offset) {
            self.ongoing_aborted.entry(txn.producer_id).or_insert(Ongoing { txn, has_data: false });
        }
    }

    /// Whether a data batch belongs to an aborted transaction.
    pub fn on_data(&mut self, header: &BatchHeader) -> bool {
        self.begin_up_to(header.last_offset());
        if !header.is_transactional() {
            return false;
        }
        match self.ongoing_aborted.get_mut(&header.producer_id) {
            Some(ongoing) => {
                ongoing.has_data = true;
                true
            }
            None => {
                self.ongoing_committed.insert(header.producer_id);
                false
            }
        }
    }

    /// Processes a control batch. `kind` is `None` if an earlier pass has removed its record.
    pub fn on_marker(&mut self, header: &BatchHeader, kind: Option<ControlRecordType>) -> Marker {
        self.begin_up_to(header.last_offset());
        let (is_orphan, aborted) = match kind {
            Some(ControlRecordType::Abort) => {
                let ended = self.ongoing_aborted.remove(&header.producer_id).filter(|ongoing| ongoing.has_data);
                (ended.is_none(), ended.map(|ongoing| ongoing.txn))
            }
            Some(ControlRecordType::Commit) => (!self.ongoing_committed.remove(&header.producer_id), None),
            Some(_) => (false, None),
            None => (true, None),
        };
        Marker { is_orphan, aborted }
    }
}
