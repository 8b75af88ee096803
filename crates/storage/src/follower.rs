//! Appends batches that a leader has sent, after checking that they continue this log.

use protocol::records::{Batch, BatchHeader, Batches, RecordError};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};

use crate::placeholder::{empty_batch, is_placeholder, is_thinned};
use crate::{AppendError, AppendInfo, Log, Payload, StorageError};

impl Log {
    /// Appends a leader's batches unchanged, and returns their offsets, if any. They must continue
    /// at the log end. An incomplete batch ends the append, as does one with an epoch above
    /// `epoch_max` (KAFKA-18723).
    pub fn append_as_follower<'a>(
        &mut self,
        records: impl Into<Payload<'a>>,
        epoch_max: LeaderEpoch,
        now: Now,
    ) -> Result<Option<AppendInfo>, AppendError> {
        let records: Payload<'_> = records.into();
        let bytes = records.bytes();
        if let Some(rest) = rest_of_placeholder(bytes, self.next_offset) {
            return self.append_as_follower(&rest[..], epoch_max, now);
        }
        let mut run: Vec<BatchHeader> = Vec::new();
        let mut run_len = 0;
        let mut expected = self.begin_within(bytes, now).map_err(AppendError::Storage)?.unwrap_or(self.next_offset);
        let mut max_timestamp = -1;
        let mut failure = None;
        for batch in Batches::new(bytes) {
            let checked = batch.and_then(|b| b.verify_crc().map(|()| b)).map_err(AppendError::Corrupt);
            let header = match checked {
                Ok(batch) => batch.header,
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            };
            if header.partition_leader_epoch > epoch_max {
                failure = run
                    .is_empty()
                    .then_some(AppendError::Corrupt(RecordError::Malformed("a leader epoch above the leader's own")));
                break;
            }
            if header.base_offset < expected {
                failure = Some(AppendError::Unexpected { expected, got: header.base_offset });
                break;
            }
            // A compressed message of format 0 or 1 carries only its last offset.
            if header.base_offset > expected && !header.is_old() {
                let verdict = self.check_jump(&header, expected, &bytes[run_len + header.size()..], run.is_empty());
                if !matches!(verdict, Ok(true)) {
                    failure = verdict.err();
                    break;
                }
            }
            if is_thinned(&header) {
                self.on_gaps_copied(header.next_offset());
            }
            if let Some(lost_end) = &mut self.lost_end {
                lost_end.on_fetched(&header, expected);
            }
            expected = header.next_offset();
            max_timestamp = max_timestamp.max(header.max_timestamp);
            run_len += header.size();
            run.push(header);
        }
        let info = run.first().zip(run.last()).map(|(first, last)| AppendInfo {
            first_offset: first.base_offset,
            last_offset: last.last_offset(),
            log_append_time: -1,
            max_timestamp,
            is_duplicate: false,
        });
        self.adopt_epoch_starts(&run).map_err(|e| AppendError::Storage(self.failed(e)))?;
        self.append_run(&[], records.slice(0..run_len), &run, now).map_err(AppendError::Storage)?;
        match failure {
            Some(error) => Err(error),
            None => Ok(info),
        }
    }

    /// If the leader's log starts in the middle of a batch, it sends the whole batch to a follower
    /// that starts over there, or that has lost everything from there on. This moves the empty log's
    /// segment to the batch's base offset. The log start offset stays.
    fn begin_within(&mut self, bytes: &[u8], now: Now) -> Result<Option<Offset>, StorageError> {
        if self.size > 0 && self.next_offset > self.log_start {
            return Ok(None);
        }
        let Some(Ok(first)) = Batches::new(bytes).next() else { return Ok(None) };
        let base = first.header.base_offset;
        if !(base..first.header.next_offset()).contains(&self.next_offset) || base == self.next_offset {
            return Ok(None);
        }
        if self.size > 0 || self.active().base_offset != base {
            self.begin_segments_at(base, now).map_err(|e| self.failed(e))?;
        }
        Ok(Some(base))
    }

    /// Rule 21: whether a batch that skips offsets may be appended now. `rest` is what follows it in the response.
    // DIFFERS: Kafka's follower accepts any forward jump in the last batch of a response, although no checksum covers a base
    // offset. Here the next batch has to confirm a jump. A last batch that jumps is fetched again as the first one, and if
    // it then comes alone, it is refused where one flipped bit explains the jump and compaction does not.
    fn check_jump(
        &mut self,
        header: &BatchHeader,
        expected: Offset,
        rest: &[u8],
        is_first: bool,
    ) -> Result<bool, AppendError> {
        let is_explained = match rest.first_chunk().map(|offset| Offset(i64::from_be_bytes(*offset))) {
            Some(next_base) => next_base >= header.next_offset(),
            None if !is_first => return Ok(false),
            None if self.may_be_compacted() || self.leaders_compacted_end >= Some(header.base_offset) => true,
            None => is_thinned(header) || (header.base_offset.0 ^ expected.0).count_ones() > 1,
        };
        self.has_copied_gap |= is_explained;
        if is_explained {
            self.on_gaps_copied(header.base_offset);
        }
        is_explained.then_some(true).ok_or(AppendError::Unexpected { expected, got: header.base_offset })
    }
}

/// A follower may end within the leader's placeholder, because it has records of it or has lost fewer offsets.
fn rest_of_placeholder(bytes: &[u8], end: Offset) -> Option<Vec<u8>> {
    let batch = Batch::parse(bytes).ok().filter(|batch| is_placeholder(&batch.header))?;
    let header = &batch.header;
    let is_within = header.base_offset < end && end < header.next_offset() && batch.verify_crc().is_ok();
    is_within.then(|| empty_batch(end..header.next_offset(), header.partition_leader_epoch))
}
