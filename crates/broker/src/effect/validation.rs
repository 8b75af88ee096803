//! Validates the batches of a produce request that would take too long on a network thread.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use protocol::PartitionKey;
use protocol::records::{
    BatchSummary, Preparation, Recompression, Rules, Scratch, ValidationError, begin_preparation, finish_preparation,
};
use storage::{OwnedPayload, Payload};

/// A step ends after the batch with which it has done this much work, so that other requests get their turn.
const STEP_BYTES: usize = 8 << 20;

/// The result of [`prepare`](protocol::records::prepare).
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
    /// The batch that the last step has left half compressed.
    current: Option<(PartitionKey, Box<Recompression>)>,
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
            current: None,
            prepared,
            allowance,
            rewritten_bytes: 0,
        }
    }

    pub(crate) fn frame(&self) -> Payload<'_> {
        self.frame.payload()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty() && self.current.is_none()
    }

    /// The memory that it holds between two steps, apart from its frame.
    pub(crate) fn memory(&self) -> usize {
        self.rewritten_bytes + self.current.as_ref().map_or(0, |(_, work)| work.memory())
    }

    /// Makes some progress, and continues while `has_time` returns true. Only a clock can tell how slowly data compresses.
    pub fn step(&mut self, has_time: impl Fn() -> bool) {
        let (mut scratch, mut scanned) = (Scratch::default(), 0);
        scratch.set_allowance(self.allowance);
        loop {
            if let Some((_, work)) = &mut self.current {
                if !work.advance()
                    && let Some((key, work)) = self.current.take()
                {
                    self.add_result(key, finish_preparation(*work).map(Some));
                }
            } else if scanned + (self.allowance - scratch.allowance()) < STEP_BYTES
                && let Some(PendingBatch { key, place, rules, summary }) = self.pending.pop_front()
            {
                scanned += place.len();
                match begin_preparation(&self.frame().slice(place), &rules, summary, &mut scratch) {
                    Ok(Preparation::Recompression(work)) => self.current = Some((key, work)),
                    Ok(Preparation::Done(corrected)) => self.add_result(key, Ok(corrected)),
                    Err(error) => self.add_result(key, Err(error)),
                }
            } else {
                break;
            }
            if !has_time() {
                break;
            }
        }
        self.allowance = scratch.allowance();
    }

    fn add_result(&mut self, key: PartitionKey, result: Result<Option<Vec<u8>>, ValidationError>) {
        self.rewritten_bytes += result.iter().flatten().map(Vec::len).sum::<usize>();
        self.prepared.insert(key, result.map_err(Box::new));
    }
}
