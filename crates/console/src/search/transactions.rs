//! The outcome of the transactions that wrote a fetch's batches.

use std::collections::{BTreeMap, BTreeSet};

use protocol::Offset;
use protocol::records::{Batch, Batches, ControlRecordType, Scratch};

/// A marker's record is this small even if its batch claims to be compressed.
const MARKER_BYTES_MAX: usize = 1 << 10;

/// Batches, and what their leader has said about their transactions.
#[derive(Default)]
pub struct FetchedBatches {
    pub bytes: Vec<u8>,
    pub last_stable_offset: i64,
    /// The first offset and the producer of each aborted transaction. Only a `read_committed` fetch lists them.
    pub aborted: Option<Vec<(i64, i64)>>,
}

impl FetchedBatches {
    fn transactional(&self) -> impl Iterator<Item = Batch<'_>> {
        Batches::new(&self.bytes).map_while(Result::ok).filter(|batch| batch.header.is_transactional())
    }

    /// A `read_committed` fetch would tell the outcome of one of the batches.
    pub fn has_stable_transaction(&self) -> bool {
        self.transactional()
            .any(|batch| !batch.header.is_control() && batch.header.base_offset.0 < self.last_stable_offset)
    }

    /// Returns the outcome of the transaction that wrote a batch, by the batch's base offset. A batch from the last stable offset on
    /// is `pending`.
    pub fn outcomes(&self) -> BTreeMap<Offset, &'static str> {
        let mut upcoming = self.aborted.clone().unwrap_or_default();
        upcoming.sort_unstable_by(|a, b| b.cmp(a));
        let (mut aborting, mut outcomes) = (BTreeSet::new(), BTreeMap::new());
        for batch in self.transactional() {
            let header = batch.header;
            while let Some((_, producer)) = upcoming.pop_if(|(first, _)| *first <= header.last_offset().0) {
                aborting.insert(producer);
            }
            let outcome = if header.is_control() {
                if is_abort_marker(&batch) {
                    aborting.remove(&header.producer_id);
                }
                continue;
            } else if header.base_offset.0 >= self.last_stable_offset {
                "pending"
            } else if self.aborted.is_none() {
                "unknown"
            } else if aborting.contains(&header.producer_id) {
                "aborted"
            } else {
                "committed"
            };
            outcomes.insert(header.base_offset, outcome);
        }
        outcomes
    }
}

fn is_abort_marker(batch: &Batch<'_>) -> bool {
    let mut scratch = Scratch::default();
    let record = batch.records_up_to(MARKER_BYTES_MAX, &mut scratch).ok().and_then(|mut records| records.next()?.ok());
    record.and_then(|record| ControlRecordType::parse(record.key?)) == Some(ControlRecordType::Abort)
}
