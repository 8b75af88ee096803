//! A follower takes over its leader's log start, and keeps the records whose deletion nothing explains.
//!
//! DIFFERS: A Kafka follower deletes whatever lies below its leader's log start, so one broker with a wrong clock or a shorter
//! retention deletes the records on all replicas. Here a follower quarantines the records that neither delete-records nor its own
//! retention would delete.

use std::io;

use protocol::Offset;
use protocol::time::Now;

use crate::Log;
use crate::checkpoint::read_offset;
use crate::disposal::{Deletion, HiddenRecords, KeptRecords};
use crate::log::StorageError;
use crate::quarantine::Reason;

/// This file has the [requested start](Log::requested_start) as a decimal number. Apache Kafka ignores it.
pub(crate) const REQUESTED_START_FILE: &str = "zwirn-requested-start";
/// A leader's clock may be this far ahead.
const CLOCK_SKEW_MS: i64 = 60_000;

/// A leader's log start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderStart {
    pub offset: Offset,
    /// Users have deleted the records below this offset, and the leader's retention has deleted the others.
    pub requested: Offset,
    /// The size in bytes that the leader's size retention counts, or 0 if it is unknown.
    pub size: u64,
}

/// A timestamp lies between these two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeBounds {
    pub low: i64,
    pub high: i64,
}

impl Default for TimeBounds {
    fn default() -> TimeBounds {
        TimeBounds { low: i64::MIN, high: i64::MAX }
    }
}

impl LeaderStart {
    /// A start for which no follower keeps anything.
    pub const fn requested(offset: Offset) -> LeaderStart {
        LeaderStart { offset, requested: offset, size: 0 }
    }

    pub const fn unrequested(offset: Offset) -> LeaderStart {
        LeaderStart { offset, requested: Offset::NONE, size: 0 }
    }

    /// The value of the tagged field that accompanies the offset.
    pub fn to_tag(self) -> Vec<u8> {
        [self.requested.0.to_be_bytes(), self.size.to_be_bytes()].concat()
    }

    pub fn from_tag(offset: Offset, tag: &[u8]) -> Option<LeaderStart> {
        let (requested, rest) = tag.split_first_chunk()?;
        let size = rest.first_chunk().map_or(0, |size| u64::from_be_bytes(*size));
        Some(LeaderStart { offset, requested: Offset(i64::from_be_bytes(*requested)), size })
    }
}

impl Log {
    /// The offset up to which delete-records has moved the log start. It is `None` until retention moves the start too.
    #[inline]
    pub fn requested_start(&self) -> Option<Offset> {
        self.requested_start.map(|requested| requested.min(self.log_start_offset()))
    }

    /// Users have deleted the records below this offset.
    pub fn user_deleted_end(&self) -> Offset {
        self.requested_start().unwrap_or(self.log_start_offset())
    }

    /// Returns `None` if delete-records alone explains the start. A compacted log's present size explains nothing, because its
    /// cleaner may be behind. Nor does the local size of a tiered log.
    pub fn start_as_leader(&self) -> Option<LeaderStart> {
        let requested = self.requested_start()?;
        let size = if self.config.compact || self.config.is_tiered { self.size_at_start } else { self.counted_size() };
        Some(LeaderStart { offset: self.log_start_offset(), requested, size })
    }

    /// Call this before the log start moves.
    pub(crate) fn note_new_start(&mut self, start: LeaderStart) {
        if start.offset > self.log_start_offset() {
            self.size_at_start = start.size;
        }
        let requested = self.user_deleted_end().max(start.requested.min(start.offset));
        if self.requested_start.is_some() || requested < start.offset {
            self.set_requested_start(requested);
        }
    }

    pub(crate) fn set_requested_start(&mut self, offset: Offset) {
        if self.requested_start.replace(offset) != Some(offset) {
            self.save_requested_start();
        }
    }

    pub(crate) fn save_requested_start(&self) {
        if let Some(offset) = self.requested_start {
            // A disk that cannot take this change reports that with its next write.
            let _ = self.disk.replace_later(&self.dir.join(REQUESTED_START_FILE), format!("{offset}\n").into_bytes());
        }
    }

    /// An unreadable file explains no deletion.
    pub(crate) fn load_requested_start(&mut self) {
        self.requested_start =
            Some(read_offset(&*self.disk, &self.dir.join(REQUESTED_START_FILE)).unwrap_or(Offset::ZERO));
    }

    /// Takes note of a delete-records call that has not moved the leader's start, because retention had already passed its offset. A
    /// log that has lost its own value gets it back here.
    pub fn follow_requested_start(&mut self, offset: Offset) {
        if self.requested_start.map_or(offset < self.log_start, |known| known < offset) {
            self.set_requested_start(offset);
        }
    }

    /// Moves the log start to the leader's, or to the log end if that is lower.
    pub fn follow_start(&mut self, start: LeaderStart, now: Now) -> Result<(), StorageError> {
        self.note_new_start(start);
        if self.size_limit().is_some_and(|limit| start.size >= limit) {
            self.surplus_end = self.surplus_end.max(start.offset);
        }
        let offset = start.offset.min(self.next_offset);
        if offset <= self.log_start_offset() {
            return Ok(());
        }
        // The records are judged by the current retention, which may soon be longer again.
        if offset > start.requested.max(self.surplus_end).max(self.log_start) {
            let from = self.unjudged_start.map_or(self.log_start, |(from, _)| from);
            self.unjudged_start = Some((from, self.lenient_cutoff_ms(now)));
        }
        if start.requested < offset && offset == self.next_offset && self.active().size > 0 {
            self.roll(offset, now)?;
        }
        self.delete_below(offset, Deletion::BelowLogStart, now)
    }

    /// Whether the first segment, which lies below the log start, may have records that this replica's retention would keep. If
    /// its age is not in memory, the worker decides.
    pub(crate) fn keeps_first_segment(&mut self, now: Now) -> bool {
        let base = self.first_segment_base();
        let is_requested = self.requested_start().is_none_or(|requested| self.segment_end(base) <= requested);
        let own_limit = self.size_limit().filter(|_| !self.config.compact);
        let is_surplus = self.segment_end(base) <= self.surplus_end
            || own_limit.is_some_and(|limit| self.counted_size() - self.counted_size_of(base) >= limit);
        !(is_requested || is_surplus) && self.is_younger_than(base, self.lenient_cutoff_ms(now))
    }

    /// The part of another replica's log start that counts as a deletion. If this log has records below it that its own retention
    /// keeps, that replica's settings or clock may be wrong, and only what users have deleted counts.
    pub fn explained_start(&mut self, start: Offset, user_deleted_end: Option<Offset>, now: Now) -> Offset {
        // A Zwirn broker names its local start, below which remote storage should have the records.
        if let Some(requested) = user_deleted_end.filter(|_| self.config.is_tiered) {
            return requested.min(start);
        }
        let Some(requested) = user_deleted_end.filter(|_| self.size_limit().is_none()) else { return start };
        let cutoff_ms = self.lenient_cutoff_ms(now);
        let from = self.base_of_segment(requested.max(self.log_start));
        let below: Vec<Offset> = self
            .segments
            .range(from..)
            .map(|(base, _)| *base)
            .take_while(|base| self.segment_end(*base) <= start)
            .collect();
        let is_kept = below.iter().any(|base| self.is_younger_than(*base, cutoff_ms));
        if is_kept { requested.min(start) } else { start }
    }

    /// Bounds the largest timestamp of the records below `end`. It reads no file, so the bounds differ if `end` lies inside a segment.
    pub fn latest_ms_below(&self, end: Offset) -> TimeBounds {
        let (mut low, mut high) = (i64::MIN, i64::MIN);
        let segments = self.segments.range(self.base_of_segment(self.log_start)..);
        for (base, segment) in segments.take_while(|(base, _)| **base < end).filter(|(_, it)| it.size > 0) {
            let latest_ms = segment.max_timestamp.map_or(segment.modified_ms, |latest| latest.timestamp);
            let known_ms = match self.segment_end(*base).min(self.next_offset) <= end {
                true => Some(latest_ms),
                false => segment.time_index.last_below(end).map(|stamp| stamp.timestamp).max(segment.first_timestamp),
            };
            (low, high) = (low.max(known_ms.unwrap_or(low)), high.max(latest_ms));
        }
        TimeBounds { low, high }
    }

    /// Whether `offset` lies inside a segment whose first timestamp is not in memory. Retention reads that of the oldest segment.
    pub fn splits_unread_segment(&self, offset: Offset) -> bool {
        let last = self.segments.range(..offset).next_back();
        last.is_some_and(|(base, it)| offset < self.segment_end(*base) && it.size > 0 && it.first_timestamp.is_none())
    }

    /// Whether this replica's retention keeps some of the records below `end`, whose largest timestamp is `latest_ms`. The replicas
    /// of a tiered topic agree on their retention, and the sizes of compacted logs cannot be compared.
    pub fn keeps_records_below(&self, end: Offset, latest_ms: i64, now: Now) -> bool {
        if end <= self.log_start || !self.config.delete || self.config.is_tiered {
            return false;
        }
        let size_above = || {
            let segments = self.segments.range(self.base_of_segment(end)..).filter(|_| end < self.next_offset);
            segments.map(|(_, segment)| u64::from(segment.size.saturating_sub(segment.index.floor(end)))).sum::<u64>()
        };
        let is_surplus = self.size_limit().is_some_and(|limit| self.config.compact || size_above() >= limit);
        !is_surplus && latest_ms > i64::MIN && latest_ms >= self.lenient_cutoff_ms(now)
    }

    /// It reads no file, so a segment whose largest timestamp is not in memory has the age of its last write.
    fn is_younger_than(&mut self, base: Offset, cutoff_ms: i64) -> bool {
        let segment = self.segments.get_mut(&base).expect("a base offset of this log");
        let latest_ms = if segment.knows_largest_timestamp() { segment.latest_ms() } else { segment.modified_ms };
        segment.size > 0 && latest_ms >= cutoff_ms
    }

    fn lenient_cutoff_ms(&self, now: Now) -> i64 {
        self.retention_cutoff_ms(now).map_or(i64::MIN, |ms| ms.saturating_add(CLOCK_SKEW_MS))
    }

    /// Returns the work that brings kept records to the quarantine, if the log start has passed any since the last call.
    pub fn take_kept_records(&mut self, now: Now) -> Option<Box<KeptRecords>> {
        let hidden = self.take_hidden_records();
        (std::mem::take(&mut self.has_kept_segments) || hidden.is_some()).then(|| {
            Box::new(KeptRecords {
                disk: self.disk.clone(),
                dir: self.dir.clone(),
                template: self.quarantine_template(Reason::ExpiredByLeader, now),
                cutoff_ms: self.lenient_cutoff_ms(now),
                hidden,
            })
        })
    }

    fn take_hidden_records(&mut self) -> Option<HiddenRecords> {
        let (from, cutoff_ms) = self.unjudged_start.take()?;
        let base = self.base_of_segment(self.log_start);
        let offsets = from.max(base).max(self.requested_start()?)..self.log_start;
        let segment = self.segments.get(&base).filter(|_| !offsets.is_empty())?;
        let first =
            segment.time_index.floor_entry(cutoff_ms).map_or(Offset::ZERO, |entry| entry.offset).max(offsets.start);
        Some(HiddenRecords { segment: segment.detach(first, Some(cutoff_ms)), offsets, cutoff_ms })
    }

    pub(crate) fn keep_segment(&mut self, base: Offset) -> io::Result<()> {
        self.has_kept_segments = true;
        crate::disposal::keep_segment(&*self.disk, &self.dir, base)
    }
}
