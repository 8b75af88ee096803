//! Acquisition: which records a fetch gets, in which ranges, and how failing records are isolated.

use std::sync::Arc;

use protocol::Offset;

use super::{AcquisitionLock, InFlight, Member, OffsetRange, RecordState, SharePartition};

/// A response has one contiguous part of the log. It ends before it would carry more than this between two acquired ranges.
const SKIPPED_BYTES_MAX: u32 = 256 << 10;

/// A record batch of the log. If compaction has thinned a batch, each run of its remaining records counts as one, at the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogBatch {
    pub offsets: OffsetRange,
    /// Its position in its segment.
    pub at: u32,
    pub bytes: u32,
    /// It has no records, or it belongs to an aborted transaction and the group reads only committed records.
    pub is_aborted: bool,
    pub is_marker: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct AcquireLimits {
    pub max_records: i64,
    /// The preferred number of records in one acquired range.
    pub batch_size: i64,
    /// `max_records` is a strict limit (KIP-1206). Otherwise whole batches are acquired.
    pub is_record_limit: bool,
    /// The limit of [`SharePartition::reserved_ranges`]. The partition's first record is acquired even beyond it, because its end makes room.
    pub ranges_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcquiredRange {
    pub offsets: OffsetRange,
    pub delivery_count: i16,
}

/// One call of [`SharePartition::acquire`].
struct Acquisition {
    lock: AcquisitionLock,
    limits: AcquireLimits,
    ranges: Vec<AcquiredRange>,
    records: i64,
}

impl Acquisition {
    fn records_left(&self) -> i64 {
        self.limits.max_records - self.records
    }
}

fn overlapping(batches: &[LogBatch], offsets: OffsetRange) -> impl Iterator<Item = &LogBatch> {
    let rest = &batches[batches.partition_point(|batch| batch.offsets.end <= offsets.start)..];
    rest.iter().take_while(move |batch| batch.offsets.start < offsets.end)
}

impl SharePartition {
    /// The offset at which the next acquisition begins, or `None` while too many records are in flight.
    pub fn next_offset(&self) -> Option<Offset> {
        self.ranges.first_available().or((self.room() > 0).then_some(self.in_flight.end))
    }

    /// The number of offsets that may still come in flight.
    fn room(&self) -> i64 {
        self.config.in_flight_max - (self.in_flight.end - self.in_flight.start.max(self.log_start))
    }

    /// Locks records for a member. `batches` is a contiguous part of the log, and the log has no records between
    /// [`SharePartition::next_offset`] and its first batch. The result may be empty although that offset has moved.
    pub fn acquire(
        &mut self,
        member: &Arc<Member>,
        limits: AcquireLimits,
        batches: &[LogBatch],
        now_ms: i64,
    ) -> Vec<AcquiredRange> {
        let mut acquisition =
            Acquisition { lock: self.new_lock(member, now_ms), limits, ranges: Vec::new(), records: 0 };
        while acquisition.records_left() > 0 && self.acquire_next(&mut acquisition, batches) {}
        let mut acquired = self.archive_aborted(acquisition.ranges, batches);
        // DIFFERS: Kafka delivers transaction markers without any record. librdkafka does not acknowledge those, so they hold the start
        // offset until their delivery limit. Zwirn skips them.
        if !acquired.is_empty()
            && acquired.iter().all(|range| overlapping(batches, range.offsets).all(|batch| batch.is_marker))
        {
            acquired.iter().for_each(|range| self.ranges.update(range.offsets, |_| Some(RecordState::Complete)));
            self.advance();
            // The lag counts the markers until a write has passed them. Further batches cause one anyway.
            if batches.last().is_some_and(|last| last.offsets.end <= self.in_flight.end) {
                self.write(Vec::new(), false);
            }
            acquired.clear();
        }
        if !acquired.is_empty() {
            self.maybe_store_start();
        }
        acquired
    }

    /// Acquires or skips the records at the next offset. Returns whether the acquisition may continue.
    fn acquire_next(&mut self, acquisition: &mut Acquisition, batches: &[LogBatch]) -> bool {
        let Some(next) = self.next_offset() else { return false };
        // A redelivery may need no further range.
        let is_redelivery = || self.ranges.within(OffsetRange::new(next, next + 1)).any(|(_, it)| it.batch.is_some());
        let is_full = self.ranges_left(acquisition, next) == 0;
        if is_full && !is_redelivery() {
            return false;
        }
        let from = |offset: Offset| &batches[batches.partition_point(|batch| batch.offsets.end <= offset)..];
        let rest = from(next);
        let (Some(first), Some(last)) = (rest.first(), rest.last()) else { return false };
        if is_full && (first.offsets.start > next || first.is_aborted) {
            return false;
        }
        if first.offsets.start > next {
            self.skip_gap(OffsetRange::new(next, first.offsets.start));
            return true;
        }
        if first.is_aborted {
            self.skip_gap(OffsetRange::new(next, first.offsets.end));
            return true;
        }
        let previous = acquisition.ranges.last().and_then(|range| from(range.offsets.last()).first());
        if previous.is_some_and(|previous| first.at.saturating_sub(previous.at + previous.bytes) > SKIPPED_BYTES_MAX) {
            return false;
        }
        let readable = OffsetRange::new(next, last.offsets.end);
        let found = self.ranges.within(readable).next().map(|(offsets, records)| (offsets, records.batch));
        match found {
            Some((_, Some(batch))) => return self.redeliver(acquisition, batch, readable),
            Some((offsets, None)) => self.acquire_new(acquisition, offsets, acquisition.records_left(), rest),
            None => {
                self.acquire_new(acquisition, readable, acquisition.records_left().min(self.room()), rest);
            }
        }
        true
    }

    /// The number of ranges that an acquisition at this offset may add.
    fn ranges_left(&self, acquisition: &Acquisition, at: Offset) -> i64 {
        let left = acquisition.limits.ranges_max.saturating_sub(self.ranges.weight());
        i64::try_from(left).unwrap_or(i64::MAX).max(i64::from(at == self.in_flight.start))
    }

    /// Completes offsets whose records the log no longer has. A new leader finds the same gap, so nothing is stored.
    pub(super) fn skip_gap(&mut self, gap: OffsetRange) {
        self.ranges.update(gap, |state| (*state == RecordState::Available).then_some(RecordState::Complete));
        self.ranges.set(OffsetRange::new(self.in_flight.end, gap.end), InFlight::undelivered(RecordState::Complete));
        self.in_flight.end = self.in_flight.end.max(gap.end);
        self.advance();
    }

    /// Acquires about `count` of the records in `offsets`, which have no earlier delivery. `batches` begins with their first.
    /// An aborted batch ends them.
    fn acquire_new(&mut self, acquisition: &mut Acquisition, offsets: OffsetRange, count: i64, batches: &[LogBatch]) {
        let offsets = offsets.prefix(self.ranges_left(acquisition, offsets.start));
        let wanted = offsets.prefix(count);
        let (within, later) = batches.split_at(batches.partition_point(|batch| batch.offsets.start < wanted.end));
        // A thinned batch is sent whole, so its other runs are acquired too.
        let last_at = within.last().filter(|_| !acquisition.limits.is_record_limit).map(|last| last.at);
        let runs = later.iter().take_while(|run| Some(run.at) == last_at && run.offsets.start < offsets.end).count();
        let batches = &batches[..within.len() + runs];
        let batches = &batches[..batches.iter().take_while(|batch| !batch.is_aborted).count()];
        let end = batches.last().map_or(wanted.end, |last| last.offsets.end.min(offsets.end));
        self.in_flight.end = self.in_flight.end.max(end);
        let mut batch = OffsetRange::new(offsets.start, end);
        if acquisition.limits.is_record_limit {
            // The rest of the last log batch is in flight too, and stays available.
            self.ranges.set(batch, InFlight { batch: Some(batch), ..InFlight::undelivered(RecordState::Available) });
            return self.lock(acquisition, batch.intersection(wanted), batch, 1);
        }
        for boundary in batches.chunk_by(|a, b| a.at == b.at).map(|runs| runs[0].offsets.start) {
            if boundary - batch.start >= acquisition.limits.batch_size.max(1) {
                let part = OffsetRange::new(batch.start, boundary);
                self.lock(acquisition, part, part, 1);
                batch.start = boundary;
            }
        }
        self.lock(acquisition, batch, batch, 1);
    }

    /// Whether a record has its response to itself in this delivery.
    // DIFFERS: Kafka isolates a share group's last delivery of a record only within its partition, so one bad record can make the group
    // give up on a record of each other partition. In Zwirn, that response has no other record.
    fn is_isolated(&self, delivery_count: i16) -> bool {
        self.config.delivery_limit > 2 && delivery_count >= self.config.delivery_limit
    }

    /// Whether the next acquisition is such a delivery.
    pub fn is_next_isolated(&self) -> bool {
        let next = self.ranges.first_available().and_then(|at| self.ranges.within(OffsetRange::new(at, at + 1)).next());
        next.is_some_and(|(_, records)| self.is_isolated(records.delivery_count.saturating_add(1)))
    }

    /// Acquires the available records of an earlier acquisition's `batch`. Returns whether the acquisition may continue.
    ///
    /// One bad record can crash every consumer that gets it. Records that have used half of their deliveries therefore come
    /// without other batches and in ever smaller parts, and a record's last delivery is alone.
    fn redeliver(&mut self, acquisition: &mut Acquisition, batch: OffsetRange, readable: OffsetRange) -> bool {
        let available = self.ranges.within(batch.intersection(readable));
        let available = available.filter(|(_, records)| records.state == RecordState::Available);
        let available: Vec<_> = available.map(|(offsets, records)| (offsets, records.delivery_count)).collect();
        let throttled_from = ((self.config.delivery_limit + 1) / 2).max(2);
        let is_throttled = available.iter().any(|(_, count)| *count >= throttled_from);
        if is_throttled && acquisition.records > 0 {
            return false;
        }
        let mut records_max =
            if acquisition.limits.is_record_limit { acquisition.limits.max_records } else { i64::MAX };
        for (offsets, count) in available {
            if self.is_isolated(count.saturating_add(1)) {
                records_max = 1;
            } else if count >= throttled_from {
                let halvings = u32::from((count - throttled_from + 1).unsigned_abs());
                records_max = records_max.min(batch.len().checked_shr(halvings).unwrap_or(0).max(1));
            }
            if acquisition.records >= records_max {
                break;
            }
            let wanted = offsets.prefix(records_max - acquisition.records);
            // A whole range has one reserved already.
            let (left, is_whole) =
                (self.ranges_left(acquisition, wanted.start), !self.ranges.is_inside_range(wanted.end));
            let granted = if wanted.len() - i64::from(is_whole) <= left { wanted } else { wanted.prefix(left) };
            if !granted.is_empty() {
                self.lock(acquisition, granted, batch, count.saturating_add(1));
            }
            if granted != wanted {
                return false;
            }
        }
        !is_throttled
    }

    fn lock(&mut self, acquisition: &mut Acquisition, offsets: OffsetRange, batch: OffsetRange, delivery_count: i16) {
        let state = RecordState::Acquired(acquisition.lock.clone());
        self.ranges.set(offsets, InFlight { state, delivery_count, batch: Some(batch) });
        acquisition.records += offsets.len();
        acquisition.ranges.push(AcquiredRange { offsets, delivery_count });
    }

    /// Completes the aborted records among the acquired ones, and returns the others. Nothing is stored, as for a gap. Only a
    /// redelivery has any, after a change of the isolation level.
    fn archive_aborted(&mut self, acquired: Vec<AcquiredRange>, batches: &[LogBatch]) -> Vec<AcquiredRange> {
        let mut kept = Vec::with_capacity(acquired.len());
        for AcquiredRange { mut offsets, delivery_count } in acquired {
            for batch in overlapping(batches, offsets).filter(|batch| batch.is_aborted) {
                let aborted = batch.offsets.intersection(offsets);
                self.ranges.update(aborted, |_| Some(RecordState::Complete));
                kept.push(AcquiredRange { offsets: OffsetRange::new(offsets.start, aborted.start), delivery_count });
                offsets.start = aborted.end;
            }
            kept.push(AcquiredRange { offsets, delivery_count });
        }
        kept.retain(|range| !range.offsets.is_empty());
        self.advance();
        kept
    }
}
