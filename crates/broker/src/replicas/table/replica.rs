//! One replica: its partition, its directory, its settings and the state of its flushes.

use std::sync::Arc;

use metadata::config::TopicConfig;
use protocol::time::Now;
use protocol::{NodeId, Offset};
use replication::{Partition, Settings};
use storage::{FlushWork, Log, LogConfig};

use crate::replicas::lifecycle::future_replicas::FutureReplica;
use crate::replicas::throttles::ThrottleState;
use crate::status::PartitionStatus;

/// Tells apart the replicas that one partition has had on this broker, such as before and after a reassignment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Incarnation(pub(super) u64);

/// A replica on this broker. `partition` and `future` are state machines of their own, which callers drive directly.
pub(in crate::replicas) struct Replica {
    pub partition: Partition,
    /// The table sets it.
    pub(super) incarnation: Incarnation,
    /// Index into the node's log directories.
    dir: usize,
    topic_config: Arc<TopicConfig>,
    throttled: ThrottleState,
    /// The lag in records as of the last fetch response.
    behind: i64,
    /// The copy in the target directory, while the replica is being moved.
    pub future: Option<Box<FutureReplica>>,
    /// The segment count when the last flush began.
    flushed_segments: usize,
    is_flushing: bool,
    /// `flush.ms` counts from this time, at which the log got unflushed records.
    unflushed_since_ms: Option<i64>,
    /// A worker copies the end of its log to the quarantine.
    is_quarantining: bool,
    /// The log's end before and after the last truncation that a leader asked for.
    last_truncation: (Offset, Offset),
    /// How often a rebuild or the cleaner has replaced segments of its log.
    rewrites: u32,
    /// The last samples of the high watermark, oldest first.
    watermarks: [Offset; 3],
}

impl Replica {
    pub fn new(partition: Partition, dir: usize, topic_config: Arc<TopicConfig>, throttled: ThrottleState) -> Self {
        let flushed_segments = partition.log().segment_count();
        Self {
            partition,
            incarnation: Incarnation::default(),
            dir,
            topic_config,
            throttled,
            behind: 0,
            future: None,
            flushed_segments,
            is_flushing: false,
            unflushed_since_ms: None,
            is_quarantining: false,
            last_truncation: (Offset::NONE, Offset::NONE),
            rewrites: 0,
            watermarks: Default::default(),
        }
    }

    /// Returns its current or future log in a directory.
    pub fn log_in(&self, dir: usize) -> Option<&Log> {
        match &self.future {
            _ if self.dir == dir => Some(self.partition.log()),
            Some(future) if future.dir == dir => Some(&future.log),
            _ => None,
        }
    }

    /// Whether appends should wait, because the disk is behind or the replica is about to change its directory.
    pub fn is_congested(&self) -> bool {
        self.partition.log().is_congested(1) || self.future.as_ref().is_some_and(|future| future.pauses_appends())
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    pub fn dir(&self) -> usize {
        self.dir
    }

    /// The future replica in this directory has taken the log's place.
    pub fn on_moved(&mut self, dir: usize) {
        self.dir = dir;
    }

    pub fn topic_config(&self) -> &TopicConfig {
        &self.topic_config
    }

    pub fn partition_and_config(&mut self) -> (&mut Partition, &TopicConfig) {
        (&mut self.partition, &self.topic_config)
    }

    pub fn configure(&mut self, topic: Arc<TopicConfig>, log: LogConfig, settings: Settings, throttled: ThrottleState) {
        if let Some(future) = &mut self.future {
            future.log.update_config(log.clone());
        }
        self.partition.log_mut().change_config(log);
        // This comes second, because a higher `flush.messages` can release the high watermark.
        self.partition.set_settings(settings);
        self.topic_config = topic;
        self.throttled = throttled;
    }

    pub fn throttled(&self) -> ThrottleState {
        self.throttled
    }

    /// Records a follower's lag after a fetch, and returns whether it has caught up.
    pub fn update_lag(&mut self, leader_high_watermark: Offset, is_throttled: bool) -> bool {
        self.behind = leader_high_watermark.saturating_since(self.partition.log().end_offset()).max(0);
        self.throttled.waits = is_throttled && self.behind > 0;
        self.behind == 0
    }

    /// Whether the log has rolled a segment since its last flush, or has reached `flush.messages`.
    #[inline]
    pub fn wants_flush(&mut self) -> bool {
        let segments = self.partition.log().segment_count();
        // Retention lowers the count, and the next roll is measured from there.
        self.flushed_segments = self.flushed_segments.min(segments);
        segments > self.flushed_segments || self.partition.log().needs_flush()
    }

    /// Whether [`Replica::wants_flush`] or [`Replica::start_flush_timer`] would change something now.
    #[inline]
    pub fn needs_flush_schedule(&self) -> bool {
        let log = self.partition.log();
        let is_wanted = log.segment_count() != self.flushed_segments || log.needs_flush();
        (is_wanted && !self.is_flushing && !log.is_rolling()) || self.lacks_flush_timer()
    }

    #[inline]
    fn lacks_flush_timer(&self) -> bool {
        let log = self.partition.log();
        self.topic_config.flush_ms != i64::MAX
            && self.unflushed_since_ms.is_none()
            && log.synced_end() < log.end_offset()
    }

    #[inline]
    pub fn start_flush_timer(&mut self, now: Now) {
        // DIFFERS: Kafka enforces a topic's `flush.ms` only if `log.flush.scheduler.interval.ms` is also set. Zwirn
        // always enforces it.
        if self.lacks_flush_timer() {
            self.unflushed_since_ms = Some(now.mono_ms);
        }
    }

    /// The time at which the current `flush.ms` requires a flush.
    #[inline]
    pub fn flush_due_ms(&self) -> Option<i64> {
        Some(self.unflushed_since_ms?.saturating_add(self.topic_config.flush_ms)).filter(|due_ms| *due_ms < i64::MAX)
    }

    pub fn on_flush_timer(&mut self) {
        self.unflushed_since_ms = None;
    }

    pub fn is_flushing(&self) -> bool {
        self.is_flushing
    }

    pub fn begin_flush(&mut self) -> Option<FlushWork> {
        self.flushed_segments = self.partition.log().segment_count();
        let work = self.partition.log_mut().begin_flush()?;
        self.is_flushing = true;
        Some(work)
    }

    pub fn on_flushed(&mut self, upto: Offset) {
        self.is_flushing = false;
        self.partition.on_flushed(upto);
    }

    pub fn is_quarantining(&self) -> bool {
        self.is_quarantining
    }

    pub fn set_quarantining(&mut self, is_quarantining: bool) {
        self.is_quarantining = is_quarantining;
    }

    /// Returns whether the last truncation removed the same offsets.
    pub fn note_truncation(&mut self, from: Offset, to: Offset) -> bool {
        to != from && std::mem::replace(&mut self.last_truncation, (from, to)) == (from, to)
    }

    pub fn rewrites(&self) -> u32 {
        self.rewrites
    }

    pub fn on_rewritten(&mut self, is_changed: bool) {
        self.rewrites = self.rewrites.wrapping_add(u32::from(is_changed));
    }

    pub fn sample_high_watermark(&mut self) {
        let [_, older, newer] = self.watermarks;
        self.watermarks = [older, newer, self.partition.high_watermark()];
    }

    /// The oldest sample comes first. Records below it have been readable for a while.
    pub fn watermark_samples(&self) -> [Offset; 3] {
        self.watermarks
    }

    pub fn status(&self) -> PartitionStatus {
        let p = &self.partition;
        PartitionStatus {
            topic: p.topic.clone(),
            topic_id: p.key.topic_id,
            partition: p.key.partition,
            leader: p.leader().map(|id| id.0),
            leader_epoch: p.leader_epoch().0,
            is_leader: p.is_leader(),
            isr: NodeId::to_wire(&p.state().isr),
            replicas: p.state().replicas.len(),
            is_preferred: p.leader().is_some() && p.state().replicas.first().copied() == p.leader(),
            under_min_isr: p.is_under_min_isr(),
            at_min_isr: p.state().isr.len() == p.effective_min_isr(),
            high_watermark: p.high_watermark().0,
            log_end: p.log().written_end().0,
            log_start: p.log().log_start_offset().0,
            size_bytes: p.log().size_bytes(),
            segments: p.log().segment_count(),
            last_stable_offset: p.last_stable_offset().0,
            behind: p.followed_leader().map(|_| self.behind),
        }
    }

    pub fn check(&self) {
        self.partition.check();
        self.partition.log().check();
        let marker = self.partition.log().producers().first_unreplicated_marker();
        assert!(
            marker.is_none_or(|marker| marker >= self.partition.high_watermark()),
            "a replicated marker ends its transaction"
        );
    }
}
