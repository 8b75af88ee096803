//! Validates the batches of a produce request that would take too long on a network thread.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use protocol::PartitionKey;
use protocol::records::{BatchSummary, Rules, Scratch, ValidationError, prepare};
use storage::{OwnedPayload, Payload};

/// A step ends after the batch with which it has done this much work, so that other requests get their turn.
const STEP_BYTES: usize = 8 << 20;

/// The result of [`prepare`].
pub(crate) type PreparedBatch = Result<Option<Vec<u8>>, Box<ValidationError>>;
pub(crate) type PreparedBatches = BTreeMap<PartitionKey, PreparedBatch>;

pub(crate) struct PendingBatch {
    pub key: PartitionKey,
    /// The batch's place in the frame.
    pub place: Range<usize>,
    pub rules: Rules,
    pub summary: Option<BatchSummary>,
}

pub struct BatchValidation {
    frame: OwnedPayload,
    pending: VecDeque<PendingBatch>,
    pub(crate) prepared: PreparedBatches,
    /// See [`Scratch::set_allowance`].
    pub(crate) allowance: usize,
    /// The bytes of the batches that the steps have rewritten.
    pub(crate) rewritten_bytes: usize,
}

impl BatchValidation {
    pub(crate) fn new(
        frame: Payload<'_>,
        pending: Vec<PendingBatch>,
        prepared: PreparedBatches,
        allowance: usize,
    ) -> Self {
        BatchValidation {
            frame: OwnedPayload::of(frame),
            pending: pending.into(),
            prepared,
            allowance,
            rewritten_bytes: 0,
        }
    }

    pub(crate) fn frame(&self) -> Payload<'_> {
        self.frame.payload()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn step(&mut self) {
        let (mut scratch, mut scanned) = (Scratch::default(), 0);
        scratch.set_allowance(self.allowance);
        while scanned + (self.allowance - scratch.allowance()) < STEP_BYTES
            && let Some(PendingBatch { key, place, rules, summary }) = self.pending.pop_front()
        {
            scanned += place.len();
            let result = prepare(&self.frame().slice(place), &rules, summary, &mut scratch);
            self.rewritten_bytes += result.iter().flatten().map(Vec::len).sum::<usize>();
            self.prepared.insert(key, result.map_err(Box::new));
        }
        self.allowance = scratch.allowance();
    }
}
