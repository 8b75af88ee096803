//! Validates the batches of a produce request that would take too long on a network thread.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::records::{
    BatchHeader, BatchSummary, DECOMPRESSED_BYTES_MAX, Preparation, Recompression, Rules, Scratch, ValidationError,
    begin_preparation, finish_preparation,
};
use storage::{OwnedPayload, Payload};

/// A step ends after the batch with which it has done this much work, so that other requests get their turn.
const STEP_BYTES: usize = 8 << 20;
/// A batch that needs more work than this is large, and so is one that has to take turns in `storage`. It can take a second and 100 MiB, so only one worker handles such batches.
const LARGE_BYTES: usize = 32 << 20;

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

impl PendingBatch {
    fn changes_codec(&self, frame: &[u8]) -> bool {
        let own = || BatchHeader::parse(&frame[self.place.clone()]).and_then(|header| header.compression());
        self.rules.compression.is_some_and(|wanted| own().is_ok_and(|own| own != wanted))
    }
}

pub struct BatchValidation {
    frame: OwnedPayload,
    batches: Vec<PendingBatch>,
    /// The number of those that have begun.
    position: usize,
    /// The batch that the last step has left half compressed.
    current: Option<(PartitionKey, Box<Recompression>)>,
    is_large: bool,
    /// The partition that was congested at the last check.
    congested: Option<PartitionKey>,
    has_begun: bool,
    pub(crate) prepared: PreparedBatches,
    /// See [`Scratch::set_allowance`].
    pub(crate) allowance: usize,
    full_allowance: usize,
    /// The bytes of the batches that the steps have rewritten.
    pub(crate) rewritten_bytes: usize,
    /// A step does not pause the compression of a large batch that holds more than this, because other threads unpack theirs meanwhile.
    pub(crate) paused_bytes_max: usize,
}

impl BatchValidation {
    pub(crate) fn new(
        frame: Payload<'_>,
        batches: Vec<PendingBatch>,
        prepared: PreparedBatches,
        allowance: usize,
    ) -> Self {
        BatchValidation {
            frame: OwnedPayload::of(frame),
            batches,
            position: 0,
            current: None,
            is_large: false,
            congested: None,
            has_begun: false,
            prepared,
            allowance,
            full_allowance: allowance,
            rewritten_bytes: 0,
            paused_bytes_max: usize::MAX,
        }
    }

    pub(crate) fn frame(&self) -> Payload<'_> {
        self.frame.payload()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.position == self.batches.len() && self.current.is_none()
    }

    /// The memory that it holds between two steps, apart from its frame.
    pub(crate) fn memory(&self) -> usize {
        self.rewritten_bytes + self.current.as_ref().map_or(0, |(_, work)| work.memory())
    }

    /// The bytes by which the rewritten batches exceed the whole request.
    pub(crate) fn growth(&self) -> usize {
        self.rewritten_bytes.saturating_sub(self.frame().bytes().len())
    }

    /// Whether it has not begun, and will rewrite a batch for a congested log. Repeated calls are cheap while the result is true.
    pub(crate) fn would_add_to_congestion(&mut self, is_congested: impl Fn(PartitionKey) -> bool) -> bool {
        if self.has_begun {
            return false;
        }
        let frame = self.frame.payload();
        let rewritten = self.batches.iter().filter(|batch| batch.changes_codec(&frame));
        let mut keys = self.congested.into_iter().chain(rewritten.map(|batch| batch.key));
        self.congested = keys.find(|key| is_congested(*key));
        self.congested.is_some()
    }

    /// Whether it has met a large batch.
    pub fn is_large(&self) -> bool {
        self.is_large
    }

    /// Whether the next step only continues a compression, which frees memory.
    pub(crate) fn is_compressing(&self) -> bool {
        self.current.is_some()
    }

    /// Makes some progress, and continues while `has_time` returns true. Only a clock can tell how slowly data compresses.
    pub fn step(&mut self, has_time: impl Fn() -> bool) {
        self.has_begun = true;
        let _turn = self.is_large.then(storage::large_batch_turn);
        let mut scratch =
            Scratch::with_room_for(if self.is_large { DECOMPRESSED_BYTES_MAX } else { storage::ORDINARY_BATCH_BYTES });
        let mut work_left = if self.is_compressing() { 0 } else { STEP_BYTES };
        loop {
            if let Some((key, mut recompression)) = self.current.take() {
                match recompression.advance() {
                    true => self.current = Some((key, recompression)),
                    false => self.add_result(key, finish_preparation(*recompression).map(Some)),
                }
            } else if work_left > 0
                && let Some(work) = self.begin_batch(&mut scratch)
            {
                work_left = work_left.saturating_sub(work);
            } else {
                return;
            }
            let held = self.current.as_ref().map_or(0, |(_, work)| work.memory());
            if !has_time() && (!self.is_large || held <= self.paused_bytes_max) {
                return;
            }
        }
    }

    /// Returns the work that the next batch has taken, or `None` if none is left or the request has to change its worker.
    fn begin_batch(&mut self, scratch: &mut Scratch) -> Option<usize> {
        let PendingBatch { key, place, rules, summary } = self.batches.get(self.position)?;
        let (key, len) = (*key, place.len());
        let allowance = if self.is_large { self.allowance } else { self.allowance.min(LARGE_BYTES) };
        scratch.set_allowance(allowance);
        let result = (self.is_large || len <= LARGE_BYTES)
            .then(|| begin_preparation(&self.frame().slice(place.clone()), rules, *summary, scratch))
            .filter(|_| scratch.allowance() > 0 || allowance == self.allowance);
        let Some(result) = result else {
            self.restart_as_large();
            return None;
        };
        match result {
            Ok(Preparation::Recompression(recompression)) => self.current = Some((key, recompression)),
            Ok(Preparation::Done(corrected)) => self.add_result(key, Ok(corrected)),
            // Earlier batches have used a part of the allowance, so this one may fit into the producer's next request.
            Err(error) if scratch.allowance() == 0 && self.allowance < self.full_allowance => {
                self.add_result(key, Err(ValidationError { code: ErrorCode::KafkaStorageError, ..error }))
            }
            Err(error) => self.add_result(key, Err(error)),
        }
        self.position += 1;
        let spent = allowance - scratch.allowance();
        self.allowance -= spent;
        Some(len + spent)
    }

    /// Any number of requests can wait for the worker for large batches, so they hold nothing meanwhile.
    fn restart_as_large(&mut self) {
        self.batches.iter().for_each(|batch| _ = self.prepared.remove(&batch.key));
        (self.is_large, self.position, self.rewritten_bytes, self.allowance) = (true, 0, 0, self.full_allowance);
    }

    fn add_result(&mut self, key: PartitionKey, result: Result<Option<Vec<u8>>, ValidationError>) {
        self.rewritten_bytes += result.iter().flatten().map(Vec::len).sum::<usize>();
        self.prepared.insert(key, result.map_err(Box::new));
    }
}

#[cfg(test)]
mod tests {
    use protocol::records::{Batch, BatchBuilder, BatchSpec, Compression};
    use protocol::wire::Uuid;

    use super::*;

    /// Returns the validation of a zstd batch for a topic with this codec.
    fn validation(value_bytes: usize, codec: Compression) -> BatchValidation {
        let mut builder = BatchBuilder::new(BatchSpec { compression: Compression::Zstd, ..Default::default() });
        builder.append(0, None, Some(&vec![0; value_bytes]), &[]);
        let (bytes, key) = (builder.build(), PartitionKey::new(Uuid::ZERO, 0));
        let rules = Rules {
            produce_version: 12,
            message_bytes_max: 1 << 20,
            decompressed_bytes_max: usize::MAX,
            compacted: false,
            create_time: false,
            timestamp_before_max_ms: 0,
            timestamp_after_max_ms: 0,
            now_ms: 0,
            compression: Some(codec),
            level: None,
        };
        let pending = vec![PendingBatch { key, place: 0..bytes.len(), rules, summary: None }];
        BatchValidation::new((&bytes).into(), pending, BTreeMap::new(), 1 << 30)
    }

    /// Returns whether it is large after each of its shortest steps, and the codec of the result.
    fn steps(value_bytes: usize) -> (Vec<bool>, Compression) {
        let (mut work, mut steps) = (validation(value_bytes, Compression::Snappy), Vec::new());
        while !work.is_done() {
            work.step(|| false);
            steps.push(work.is_large());
            assert!(!work.is_compressing() || work.memory() > value_bytes);
        }
        let batch = work.prepared.into_values().next().expect("a result").expect("valid").expect("rewritten");
        (steps, Batch::parse(&batch).and_then(|batch| batch.header.compression()).expect("a batch"))
    }

    #[test]
    fn a_compression_continues_in_later_steps_and_a_large_batch_changes_its_worker() {
        assert_eq!(steps(150_000), (vec![false; 4], Compression::Snappy));
        assert_eq!(steps((9 << 20) - 100), (vec![true; 146], Compression::Snappy));
    }

    #[test]
    fn a_request_holds_no_memory_when_it_turns_out_to_be_large() {
        let (small, large) = (validation(150_000, Compression::Snappy), validation(9 << 20, Compression::Snappy));
        let frame = [small.frame().bytes(), large.frame().bytes()].concat();
        let (at, rules) = (small.frame().bytes().len(), small.batches[0].rules);
        let batch = |id, place| PendingBatch { key: PartitionKey::new(Uuid::ZERO, id), place, rules, summary: None };
        let batches = vec![batch(0, 0..at), batch(1, at..frame.len())];
        let mut work = BatchValidation::new((&frame).into(), batches, BTreeMap::new(), 1 << 30);
        work.step(|| true);
        assert!(work.is_large() && work.memory() == 0 && work.prepared.is_empty());
        while !work.is_done() {
            work.step(|| true);
        }
        assert_eq!(work.prepared.values().filter(|batch| matches!(batch, Ok(Some(_)))).count(), 2);
    }

    #[test]
    fn only_a_change_of_the_codec_waits_for_a_congested_log_and_only_before_its_first_step() {
        assert!(!validation(150_000, Compression::Zstd).would_add_to_congestion(|_| true));
        let mut work = validation(150_000, Compression::Snappy);
        assert!(work.would_add_to_congestion(|_| true));
        work.step(|| false);
        assert!(!work.would_add_to_congestion(|_| true));
    }
}
