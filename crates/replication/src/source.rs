//! The leader of a mirror's partition. It fetches from another cluster as a follower does, and leads its own replicas as usual.
//!
//! The source is a stranger that may have been restored, replaced or truncated since the last response. Each [`SourceFetch`] therefore
//! begins with the last local batch, and appends nothing until the source has sent the same one.

use protocol::error::ErrorCode;
use protocol::records::{BatchHeader, Batches};
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::placeholder::is_thinned;
use storage::{AppendError, AppendOrigin, EpochEnd, LeaderStart, Payload, StorageError};

use crate::FetchPosition;
use crate::partition::{FollowerAppend, Partition, Role};

/// The leader stops fetching while its followers lack this much, or a first copy would push them out of the ISR.
const UNREPLICATED_BYTES_MAX: u64 = 32 << 20;
const LAG_SAMPLES_MAX: usize = 32;
/// A fetch without a usable response for this long has stalled, as with a full disk or a frozen process.
const STALL_MS: i64 = 5_000;

/// The write access to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Writable,
    /// A switchover has stopped the producers. Coordinators may still end transactions.
    Fenced,
    /// The log has only the source's batches and leader epochs.
    Mirror,
    /// The leader is ending the source's transactions.
    Promoting,
}

/// Why a fetch from the source has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Halt {
    Unreachable,
    Refused(ErrorCode),
    /// The source has another leader epoch, or nothing, from this offset on.
    Diverged(Offset),
    /// The source has other records in the place of the last local batch.
    OtherRecords,
    /// The source has a gap in that place.
    LastBatchCleaned,
    /// The source's cleaner has removed records that the copy has never seen, and they may have been tombstones or markers.
    MissedTombstones,
    /// The cleaner has removed such records, and [`SourceFetch::delete_retention_ms`] is unknown.
    NeedsDeleteRetention,
    BadBatch(String),
}

/// Remembers since when the copy has lacked each of the source's offsets.
#[derive(Clone, Debug)]
pub struct LagClock {
    /// Each entry has a high watermark of the source, and the time of the oldest record between the previous one and it.
    samples: Vec<(Offset, i64)>,
    /// The records that the next response shows may be this old.
    absent_since_ms: Option<i64>,
    answered_ms: Option<i64>,
    /// The start and the end of a stall. It counts for another [`STALL_MS`], because the first response may have waited in the socket.
    stall: Option<(i64, i64)>,
}

impl LagClock {
    pub fn absent_since(ms: i64) -> Self {
        LagClock { samples: Vec::new(), absent_since_ms: Some(ms), answered_ms: None, stall: None }
    }

    /// The source has last answered at this time.
    pub fn interrupt(&mut self, answered_ms: i64) {
        self.absent_since_ms.get_or_insert(self.stall.map_or(answered_ms, |(start_ms, _)| start_ms));
    }

    /// A response has had the partition, or has shown that the source had nothing new.
    pub fn on_answer(&mut self, ms: i64) {
        let ms = self.answered_ms.map_or(ms, |last_ms| ms.max(last_ms));
        match self.answered_ms.replace(ms) {
            Some(last_ms) if ms - last_ms > STALL_MS => self.stall = Some((last_ms, ms)),
            _ => self.stall = self.stall.filter(|(_, end_ms)| ms - end_ms <= STALL_MS),
        }
    }

    fn observe(&mut self, source_end: Offset, committed: Offset, now: Now) {
        self.samples.retain(|(end, _)| *end > committed);
        self.samples.iter_mut().for_each(|(end, _)| *end = source_end.min(*end));
        self.on_answer(now.mono_ms);
        let since_ms = self.absent_since_ms.take().or(self.stall.map(|(start_ms, _)| start_ms)).unwrap_or(now.mono_ms);
        if source_end <= self.samples.last().map_or(committed, |(end, _)| *end) {
            return;
        }
        self.samples.push((source_end, since_ms));
        if self.samples.len() > LAG_SAMPLES_MAX {
            // The two neighbours that span the shortest time become one.
            let span = |at: &usize| self.samples[at + 1].1 - self.samples[at - 1].1;
            let at = (1..LAG_SAMPLES_MAX).min_by_key(span).expect("the range is not empty");
            self.samples[at - 1].0 = self.samples.remove(at).0;
        }
    }

    /// How long the record at this offset has been missing.
    pub fn lag_ms(&self, offset: Offset, now: Now) -> i64 {
        let sample = self.samples.iter().find(|(end, _)| *end > offset).map(|(_, ms)| *ms);
        sample.or(self.absent_since_ms).map_or(0, |ms| now.mono_ms.saturating_sub(ms).max(0))
    }
}

/// One uninterrupted run of fetches from one leader epoch of the source.
#[derive(Clone, Debug)]
pub struct SourceFetch {
    /// The number under which the fetchers know the source's broker. It is below −1.
    pub broker: NodeId,
    pub leader_epoch: LeaderEpoch,
    /// The last local batch, until the source has confirmed it.
    pub unconfirmed: Option<BatchHeader>,
    /// The operator has accepted [`Halt::MissedTombstones`]. That lasts until this fetch has caught up or stalls.
    pub may_miss_tombstones: bool,
    /// The source's own `delete.retention.ms`. The copy's may be outdated or local.
    pub delete_retention_ms: Option<i64>,
    pub follows_log_start: bool,
    /// The source's high watermark and the time, as of the last response that had this partition.
    pub last_answer: Option<(Offset, i64)>,
    pub lag: LagClock,
}

/// Whether two headers belong to the same batch, although a cleaner may have rewritten either.
pub fn is_same_batch(ours: &BatchHeader, theirs: &BatchHeader) -> bool {
    let origin = |h: &BatchHeader| (h.base_offset, h.last_offset_delta, h.producer_id, h.base_sequence);
    let is_rewritten = |h: &BatchHeader| is_thinned(h) || h.delete_horizon_ms().is_some();
    // A cleaner never raises the highest timestamp of a complete batch.
    let is_later = |a: &BatchHeader, b: &BatchHeader| !is_thinned(b) && (0..a.max_timestamp).contains(&b.max_timestamp);
    origin(ours) == origin(theirs)
        && !is_later(ours, theirs)
        && !is_later(theirs, ours)
        && (ours.crc == theirs.crc || is_rewritten(ours) || is_rewritten(theirs))
}

fn has_cleaned_offsets(records: &[u8], mut expected: Offset) -> bool {
    let mut headers = Batches::new(records).map_while(Result::ok).map(|batch| batch.header);
    headers.any(|h| std::mem::replace(&mut expected, h.next_offset()) < h.base_offset && !h.is_old() || is_thinned(&h))
}

impl Partition {
    pub fn access(&self) -> Access {
        self.access
    }

    #[cold]
    pub(crate) fn check_access(&self, batch: &[u8], origin: AppendOrigin) -> Result<(), ErrorCode> {
        match (self.access, origin) {
            (Access::Writable, _) | (Access::Promoting, AppendOrigin::Internal) => Ok(()),
            (Access::Fenced, AppendOrigin::Marker { .. }) if self.needs_marker(batch) => Ok(()),
            // With this error a coordinator ends its transaction without the partition.
            (_, AppendOrigin::Marker { .. }) => Err(ErrorCode::UnsupportedForMessageFormat),
            _ => Err(ErrorCode::PolicyViolation),
        }
    }

    /// A refused producer aborts and tries again, and its markers must not keep the log from ending. An earlier marker counts only once
    /// it is committed.
    fn needs_marker(&self, batch: &[u8]) -> bool {
        let producer = BatchHeader::parse(batch).ok().map(|header| header.producer_id);
        self.high_watermark < self.log.end_offset()
            || self.log.has_stale_producers()
            || self.log.producers().open_transactions().any(|(_, id, _)| Some(id) == producer)
    }

    /// Call this before [`Partition::apply`] with the same metadata.
    pub fn set_access(&mut self, access: Access) {
        self.access = access;
        if access != Access::Mirror {
            self.replace_source(None);
        }
    }

    #[inline]
    pub fn source(&self) -> Option<&SourceFetch> {
        if let Role::Leader(leader) = &self.role { leader.source.as_deref() } else { None }
    }

    /// Only a leader has a source. A new leader epoch drops it.
    pub fn replace_source(&mut self, source: Option<Box<SourceFetch>>) -> Option<Box<SourceFetch>> {
        let Role::Leader(leader) = &mut self.role else { return None };
        self.leader_log_start = LeaderStart::requested(Offset::NONE);
        std::mem::replace(&mut leader.source, source)
    }

    pub fn source_mut(&mut self) -> Option<&mut SourceFetch> {
        if let Role::Leader(leader) = &mut self.role { leader.source.as_deref_mut() } else { None }
    }

    /// The broker from which this replica fetches: its leader, or the source's.
    #[inline]
    pub fn upstream(&self) -> Option<NodeId> {
        self.followed_leader().or_else(|| self.source().map(|source| source.broker))
    }

    #[inline]
    pub fn upstream_position(&self) -> FetchPosition {
        let (offset, log_start, last_epoch) = self.fetch_position();
        let Some(source) = self.source() else {
            return FetchPosition { offset, log_start, last_epoch, leader_epoch: self.leader_epoch() };
        };
        // A source that does not serve the last batch gets the log end, so that it names a divergence within that batch.
        let rereads = source.unconfirmed.is_some() && source.last_answer.is_none_or(|(end, _)| end >= offset);
        let offset = offset - i64::from(rereads);
        FetchPosition { offset, log_start: Offset::NONE, last_epoch, leader_epoch: source.leader_epoch }
    }

    /// Returns the part of a source's response that continues this log.
    pub fn accept_from_source<'a>(
        &mut self,
        records: &'a [u8],
        source_end: Offset,
        now: Now,
    ) -> Result<&'a [u8], Halt> {
        let (asked, end, config) = (self.upstream_position().offset, self.log.end_offset(), self.log.config());
        let Role::Leader(leader) = &mut self.role else { return Ok(&[]) };
        let Some(source) = &mut leader.source else { return Ok(&[]) };
        source.may_miss_tombstones &=
            source.last_answer.is_none_or(|(known_end, ms)| known_end > end && now.mono_ms - ms <= STALL_MS);
        // The records that have come since a response which left some behind may be as old as that response.
        if let Some((known_end, ms)) = source.last_answer.replace((source_end, now.mono_ms))
            && known_end > end
        {
            source.lag.interrupt(ms);
        }
        let mut rest = records;
        if let Some(ours) = &source.unconfirmed {
            let Some(first) = Batches::new(records).next().filter(|_| asked < end) else { return Ok(&[]) };
            let theirs = first.map_err(|error| Halt::BadBatch(error.to_string()))?.header;
            if theirs.base_offset >= end {
                return Err(Halt::LastBatchCleaned);
            } else if theirs.partition_leader_epoch > ours.partition_leader_epoch {
                return Err(Halt::Diverged(ours.base_offset.min(theirs.base_offset)));
            } else if is_same_batch(ours, &theirs) {
                rest = &records[theirs.size()..];
            } else {
                return Err(Halt::OtherRecords);
            }
            source.unconfirmed = None;
        }
        source.lag.observe(source_end, self.high_watermark, now);
        let lag_ms = source.lag.lag_ms(end, now);
        let is_overdue = lag_ms > source.delete_retention_ms.map_or(0, |ms| ms.min(config.delete_retention_ms));
        if is_overdue && !source.may_miss_tombstones && self.log.size_bytes() > 0 && has_cleaned_offsets(rest, end) {
            return Err(source.delete_retention_ms.map_or(Halt::NeedsDeleteRetention, |_| Halt::MissedTombstones));
        }
        Ok(rest)
    }

    /// Appends what [`Partition::accept_from_source`] has returned.
    pub fn append_from_source(
        &mut self,
        records: Payload<'_>,
        source_start: Offset,
        now: Now,
    ) -> Result<FollowerAppend, AppendError> {
        let Some(source) = self.source().filter(|source| source.unconfirmed.is_none()) else {
            return Ok(FollowerAppend::default());
        };
        let epoch_max = source.leader_epoch.min(self.leader_epoch());
        if source.follows_log_start {
            self.leader_log_start = LeaderStart::requested(source_start);
        }
        self.before_append(now);
        self.log.expect_cleaned_gaps();
        let appended = self.log.append_as_follower(records, epoch_max, now)?.is_some();
        let high_watermark_moved = self.maybe_advance();
        let log_start_moved = self.follow_log_start(now).map_err(AppendError::Storage)?;
        Ok(FollowerAppend { appended, high_watermark_moved, log_start_moved, log_start_held: false })
    }

    /// Whether the leader should let its followers catch up before it fetches more.
    pub fn is_far_ahead(&self) -> bool {
        let (from, upto) = (self.high_watermark, self.log.written_end());
        from < upto
            && !self.is_under_min_isr()
            && self.log.bytes_from(from, upto, None, UNREPLICATED_BYTES_MAX) >= UNREPLICATED_BYTES_MAX
    }

    /// The lowest log end among the followers in the ISR. It is `None` unless all of them have shown that their logs are prefixes of this one.
    pub fn agreed_end(&self) -> Option<Offset> {
        let mut followers = self.state.isr.iter().filter(|id| **id != self.local);
        followers.try_fold(self.log.written_end(), |end, id| Some(end.min(self.follower_offsets(*id)?.end)))
    }

    /// Whether a follower in the ISR may still have records that this leader has truncated. Its election would bring them back.
    pub fn has_unreplicated_truncation(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.has_truncated) && self.agreed_end().is_none()
    }

    /// A leader's own epoch begins in its log as soon as the log is no longer a copy.
    pub(crate) fn begin_own_epoch(&mut self) -> Result<(), StorageError> {
        if self.access == Access::Mirror { Ok(()) } else { self.log.assign_epoch_start(self.state.leader_epoch) }
    }

    /// A copy lacks its leader's epoch, so a follower or a consumer may know a later one than the log. That epoch has no records here.
    #[cold]
    pub(crate) fn end_of_later_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        let is_later = self.access == Access::Mirror && epoch.is_known() && epoch <= self.state.leader_epoch;
        is_later
            .then(|| EpochEnd { epoch: self.log.latest_epoch().unwrap_or(epoch), end_offset: self.log.end_offset() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_as_lag_even_after_a_stale_response_but_idleness_does_not() {
        let at = |mono_ms| Now { mono_ms, wall_ms: 0 };
        for (is_idle, expected_ms) in [(false, 60_010), (true, 0)] {
            let mut clock = LagClock::absent_since(0);
            clock.observe(Offset(1), Offset(1), at(0));
            (1..60).filter(|_| is_idle).for_each(|second| clock.on_answer(second * 1_000));
            clock.observe(Offset(1), Offset(1), at(60_000));
            clock.observe(Offset(9), Offset(1), at(60_010));
            assert_eq!(clock.lag_ms(Offset(1), at(60_010)), expected_ms);
        }
    }

    #[test]
    fn the_lag_counts_from_the_last_contact_and_never_looks_shorter_than_it_is() {
        let at = |mono_ms| Now { mono_ms, wall_ms: 0 };
        let mut clock = LagClock::absent_since(-5_000);
        (1..=1_000).for_each(|n| clock.observe(Offset(n), Offset::ZERO, at(n * 10)));
        assert_eq!(clock.lag_ms(Offset::ZERO, at(10_000)), 15_000);
        assert!((4_990..5_600).contains(&clock.lag_ms(Offset(500), at(10_000))));
        assert_eq!(clock.lag_ms(Offset(1_000), at(20_000)), 0);
        clock.interrupt(20_000);
        clock.observe(Offset(1_001), Offset(1_000), at(90_000));
        assert_eq!(clock.lag_ms(Offset(1_000), at(90_000)), 70_000);
    }
}
