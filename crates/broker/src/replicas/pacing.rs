//! Paces the copies of reassignments by the latency of this broker's producers.
//!
//! One budget covers the copies that this broker sends and those that it receives. Its rate halves while producers wait
//! much longer than they did without copies, and grows while they do not. Only a new replica that is below the high
//! watermark is paced, so pacing cannot delay a replica that an acknowledgement waits for.
//!
//! DIFFERS: Kafka copies a reassigned replica at full speed unless the operator sets a throttle. Zwirn also slows the
//! copy while it delays producers, unless `zwirn.copy.pacing.enable` is false.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use chronicle::EventKind;
use locks::{Guard, Mutex};
use metadata::config::NodeConfig;
use protocol::{NodeId, Offset, PartitionKey};
use replication::{Partition, Reader};

use super::throttles::RECHECK_MS;
use super::{Outcome, Purgatory, World};
use crate::status::CopyStatus;

/// The rate is adjusted at most this often.
const WINDOW_MS: i64 = 250;
/// A window without a produce request ends after this time.
const IDLE_WINDOW_MS: i64 = 2_000;
/// Producers count as delayed if their mean latency exceeds the baseline by half of it plus this.
const SLACK_MS: f64 = 1.0;
/// A longer wait has another cause, such as a frozen follower, and must not dominate the mean.
const SAMPLE_MAX_MS: i64 = 1_000;
/// The first rate is this multiple of the minimum if the broker has producers.
const START_FACTOR: f64 = 4.0;
/// The copies to or from a broker never pause for longer than this.
const HOLD_MAX_MS: i64 = 5_000;
/// An unused budget accumulates for this long.
const BURST_MS: f64 = 100.0;
/// A copy without a fetch for this long has ended.
const EXPIRY_MS: i64 = 2 * HOLD_MAX_MS;
/// The recorder gets at most one event in this time.
const EVENT_INTERVAL_MS: i64 = 600_000;

/// One fetch of a copy.
#[derive(Clone, Copy)]
pub(super) struct Chunk {
    pub offset: Offset,
    /// The leader's high watermark.
    pub end: Offset,
    pub bytes: usize,
}

/// The times that produce requests have waited for their followers or their flush.
#[derive(Default)]
pub(crate) struct LatencySum {
    requests: u32,
    sum_ms: i64,
}

impl LatencySum {
    pub fn add(&mut self, ms: i64) {
        self.requests += 1;
        self.sum_ms += ms.min(SAMPLE_MAX_MS);
    }

    pub fn append(&mut self, other: &mut LatencySum) {
        let LatencySum { requests, sum_ms } = std::mem::take(other);
        (self.requests, self.sum_ms) = (self.requests + requests, self.sum_ms + sum_ms);
    }
}

#[derive(Default)]
pub(crate) struct Pacer {
    budget: Mutex<CopyBudget>,
    /// While this is false, the budget holds nothing back and traffic does not lock it.
    is_active: AtomicBool,
}

#[derive(Default)]
struct CopyBudget {
    /// The limit in bytes per second, or `None` without one.
    limit: Option<f64>,
    /// The bytes that may be copied now. Copies pause while this is negative.
    budget: f64,
    is_holding: bool,
    refilled_ms: i64,
    /// The last chunk of each copy and its time, by the other broker and the partition.
    copies: BTreeMap<(NodeId, PartitionKey), (Chunk, i64)>,
    paused: BTreeSet<PartitionKey>,
    /// The partitions whose fetches the current hold has delayed. A copy can be among them before its first chunk.
    withheld: BTreeSet<PartitionKey>,
    /// The time of the last chunk to or from each broker.
    served_ms: BTreeMap<NodeId, i64>,
    /// The producers' mean latency without copies.
    baseline_ms: Option<f64>,
    has_producers: bool,
    window: Window,
    event_ms: Option<i64>,
    status: CopyStatus,
}

#[derive(Default)]
struct Window {
    start_ms: i64,
    latency: LatencySum,
    copied_bytes: usize,
    was_held: bool,
}

impl Pacer {
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    #[inline]
    fn active(&self) -> Option<Guard<'_, CopyBudget>> {
        self.is_active().then(|| self.budget.lock())
    }

    fn activate(&self) -> Guard<'_, CopyBudget> {
        self.is_active.store(true, Relaxed);
        self.budget.lock()
    }

    /// Whether the copies to or from a broker must pause.
    #[inline]
    pub fn holds(&self, peer: NodeId, now_ms: i64) -> bool {
        self.active().is_some_and(|budget| budget.holds(peer, now_ms))
    }

    /// Whether a leader must withhold the records that a reader asks for at an offset.
    #[inline]
    pub fn holds_fetch(&self, partition: &Partition, reader: Reader, offset: Offset, world: &World<'_>) -> bool {
        self.is_active()
            && copier(partition, reader, offset, world)
                .is_some_and(|id| self.withhold(id, partition.key, world.now.mono_ms))
    }

    #[cold]
    fn withhold(&self, peer: NodeId, key: PartitionKey, now_ms: i64) -> bool {
        let mut budget = self.budget.lock();
        let holds = budget.holds(peer, now_ms);
        budget.withheld.extend(holds.then_some(key));
        holds
    }

    /// Counts the records that a leader has read for a fetch.
    #[inline]
    pub fn on_sent(&self, partition: &Partition, reader: Reader, offset: Offset, bytes: usize, world: &World<'_>) {
        if let Some(id) = copier(partition, reader, offset, world).filter(|_| bytes > 0) {
            let chunk = Chunk { offset, end: partition.high_watermark(), bytes };
            self.activate().on_chunk(id, partition.key, chunk, world.config, world.now.mono_ms);
        }
    }

    /// Counts the records that a follower has appended, and returns how long it should pause the partition.
    pub(super) fn on_received(&self, partition: &Partition, chunk: Chunk, world: &World<'_>) -> i64 {
        if let Some(mut budget) = self.active() {
            budget.paused.remove(&partition.key);
        }
        let is_copy = partition.log().end_offset() < chunk.end && is_copy(partition, world.config.node_id, world);
        let Some(leader) = partition.leader().filter(|_| is_copy && chunk.bytes > 0) else { return 0 };
        let mut budget = self.activate();
        budget.on_chunk(leader, partition.key, chunk, world.config, world.now.mono_ms);
        if !budget.is_holding {
            return 0;
        }
        budget.paused.insert(partition.key);
        (budget.next_deadline() - world.now.mono_ms).clamp(1, RECHECK_MS)
    }

    /// Whether this broker has paused the fetching of its own new replica.
    pub fn is_paused(&self, key: PartitionKey) -> bool {
        self.active().is_some_and(|budget| budget.paused.contains(&key))
    }

    #[inline]
    pub fn next_deadline(&self) -> i64 {
        self.active().map_or(i64::MAX, |budget| budget.next_deadline())
    }

    pub fn status(&self) -> CopyStatus {
        let budget = self.budget.lock();
        CopyStatus { limit: budget.limit.map(|limit| limit as u64), ..budget.status }
    }

    pub(super) fn poll(
        &mut self,
        latency: &mut LatencySum,
        purgatory: &mut Purgatory,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (budget, now_ms) = (self.budget.get_mut(), world.now.mono_ms);
        budget.window.latency.append(latency);
        if budget.is_window_over(now_ms) {
            outcomes.extend(budget.end_window(rate_min(world.config), now_ms).map(Outcome::Event));
        }
        if budget.is_holding || !budget.copies.is_empty() {
            budget.refill(now_ms);
        }
        if !budget.is_holding && !budget.withheld.is_empty() {
            purgatory.touch_all(std::mem::take(&mut budget.withheld));
        }
        *self.is_active.get_mut() = budget.is_holding || !budget.copies.is_empty();
    }
}

impl CopyBudget {
    fn holds(&self, peer: NodeId, now_ms: i64) -> bool {
        self.is_holding && self.served_ms.get(&peer).is_some_and(|at_ms| now_ms - at_ms < HOLD_MAX_MS)
    }

    fn on_chunk(&mut self, peer: NodeId, key: PartitionKey, chunk: Chunk, config: &NodeConfig, now_ms: i64) {
        if self.copies.is_empty() {
            self.limit = self.has_producers.then(|| START_FACTOR * rate_min(config));
            (self.budget, self.refilled_ms) = (0.0, now_ms);
        }
        // The records that were produced since the last chunk are free. The limit therefore applies to the backlog, and a
        // copy catches up however fast its partition grows.
        if let Some((last, _)) = self.copies.insert((peer, key), (chunk, now_ms))
            && chunk.offset > last.offset
        {
            let bytes_per_offset = last.bytes as f64 / (chunk.offset - last.offset) as f64;
            self.budget += chunk.end.saturating_since(last.end).max(0) as f64 * bytes_per_offset;
        }
        self.served_ms.insert(peer, now_ms);
        self.window.copied_bytes += chunk.bytes;
        self.status.bytes += chunk.bytes as u64;
        let Some(limit) = self.limit else { return self.budget = 0.0 };
        self.budget = (self.budget - chunk.bytes as f64).max(-limit * HOLD_MAX_MS as f64 / 1_000.0);
        self.is_holding = self.budget < 0.0;
        self.window.was_held |= self.is_holding;
    }

    fn refill(&mut self, now_ms: i64) {
        let elapsed_ms = (now_ms - std::mem::replace(&mut self.refilled_ms, now_ms)) as f64;
        self.budget = match self.limit {
            Some(limit) => {
                (self.budget + limit * elapsed_ms / 1_000.0).min(limit * BURST_MS / 1_000.0).max(self.budget)
            }
            None => 0.0,
        };
        self.is_holding = self.budget < 0.0;
    }

    fn is_window_over(&self, now_ms: i64) -> bool {
        now_ms - self.window.start_ms >= if self.window.latency.requests > 0 { WINDOW_MS } else { IDLE_WINDOW_MS }
    }

    /// Adjusts the baseline or the limit, and returns an event if the limit has fallen to the minimum.
    fn end_window(&mut self, rate_min: f64, now_ms: i64) -> Option<EventKind> {
        let window = std::mem::replace(&mut self.window, Window { start_ms: now_ms, ..Window::default() });
        self.copies.retain(|_, (_, at_ms)| now_ms - *at_ms < EXPIRY_MS);
        self.served_ms.retain(|_, at_ms| now_ms - *at_ms < EXPIRY_MS);
        self.has_producers = window.latency.requests > 0;
        let is_copying = window.copied_bytes > 0 || self.is_holding;
        let was_held = window.was_held || self.is_holding;
        if self.copies.is_empty() {
            self.limit = None;
            self.paused.clear();
        }
        if !self.has_producers {
            self.limit = self.limit.map(|limit| if was_held { limit * 4.0 } else { limit });
            return None;
        }
        let latency_ms = window.latency.sum_ms as f64 / f64::from(window.latency.requests);
        // Latency that remains at the minimum rate has another cause, so it counts towards the baseline.
        let is_at_minimum = self.limit.is_some_and(|limit| limit <= rate_min);
        if !is_copying || is_at_minimum {
            self.baseline_ms = Some(self.baseline_ms.map_or(latency_ms, |old| old + (latency_ms - old) / 20.0));
        }
        let baseline_ms = self.baseline_ms.unwrap_or(0.0);
        if !is_copying || latency_ms <= baseline_ms * 1.5 + SLACK_MS {
            self.limit = self.limit.map(|limit| if was_held { limit * 1.2 } else { limit });
            return None;
        }
        let rate = window.copied_bytes as f64 * 1_000.0 / (now_ms - window.start_ms) as f64;
        let limit = (self.limit.filter(|_| was_held).unwrap_or(rate) / 2.0).max(rate_min);
        self.limit = Some(limit);
        self.status.slowdowns += 1;
        let is_news = is_at_minimum && self.event_ms.is_none_or(|at_ms| now_ms - at_ms >= EVENT_INTERVAL_MS);
        is_news.then(|| {
            self.event_ms = Some(now_ms);
            let (latency_ms, baseline_ms) = (latency_ms.ceil() as i64, baseline_ms as i64);
            EventKind::CopiesSlowed { bytes_per_second: limit as i64, latency_ms, baseline_ms }
        })
    }

    fn next_deadline(&self) -> i64 {
        match self.limit.filter(|_| self.is_holding) {
            Some(limit) => self.refilled_ms + ((-self.budget * 1_000.0 / limit).ceil() as i64).clamp(1, WINDOW_MS),
            None => i64::MAX,
        }
    }
}

fn rate_min(config: &NodeConfig) -> f64 {
    config.zwirn_copy_pacing_min_bytes_per_second as f64
}

/// Returns the reader of a fetch at an offset if it is a copy.
#[inline]
fn copier(partition: &Partition, reader: Reader, offset: Offset, world: &World<'_>) -> Option<NodeId> {
    let Reader::Follower { id, .. } = reader else { return None };
    (offset < partition.high_watermark() && is_copy(partition, id, world)).then_some(id)
}

/// Whether a replica that is behind may be paced. A partition below `min.insync.replicas` refuses writes, so its copy runs
/// at full speed.
fn is_copy(partition: &Partition, replica: NodeId, world: &World<'_>) -> bool {
    let isr = &partition.state().isr;
    !isr.contains(&replica)
        && world.config.zwirn_copy_pacing_enable
        && isr.len() >= partition.effective_min_isr()
        && world
            .image
            .partition(partition.key.topic_id, partition.key.partition)
            .is_some_and(|p| p.adding.contains(&replica))
}

#[cfg(test)]
mod tests {
    use protocol::wire::Uuid;

    use super::*;
    use crate::replicas::tests::{config, key, world};

    const MB: i64 = 1 << 20;

    /// Copies a partition for a minute over a link of 1 MB per millisecond, after ten seconds without a copy. An offset is
    /// a byte, and the partition grows by `growth` MB/s. `latency` maps the copied MB/s to the producers' milliseconds.
    /// Returns the MB/s by which the backlog shrank.
    fn copy(growth: i64, latency: impl Fn(i64) -> Option<i64>) -> i64 {
        let text = "process.roles=broker\nnode.id=1\ncontroller.listener.names=C\ncontroller.quorum.voters=2@h:1\n\
                    listeners=PLAINTEXT://h:2\nlistener.security.protocol.map=PLAINTEXT:PLAINTEXT,C:PLAINTEXT\n";
        let (config, _) = NodeConfig::from_text(text, "test", &[]).unwrap();
        let (mut pacer, mut offsets) = (CopyBudget::default(), vec![0; 250]);
        for now_ms in -10_000..60_000 {
            let offset = offsets[offsets.len() - 1];
            if let Some(ms) = latency((offset - offsets[offsets.len() - 250]) * 4 / MB) {
                pacer.window.latency.add(ms);
            }
            pacer.window.start_ms = pacer.window.start_ms.min(now_ms);
            if pacer.is_window_over(now_ms) {
                pacer.end_window(rate_min(&config), now_ms);
            }
            pacer.refill(now_ms);
            let is_sent = now_ms >= 0 && !pacer.holds(NodeId(2), now_ms);
            if is_sent {
                let end = Offset(100_000 * MB + growth * MB * now_ms / 1_000);
                let chunk = Chunk { offset: Offset(offset), end, bytes: MB as usize };
                pacer.on_chunk(NodeId(2), PartitionKey::new(Uuid::ZERO, 0), chunk, &config, now_ms);
            }
            offsets.push(offset + if is_sent { MB } else { 0 });
        }
        offsets[offsets.len() - 1] / MB / 60 - growth
    }

    #[test]
    fn the_end_of_a_hold_wakes_a_copy_that_has_had_no_chunk_yet() {
        let (image, config) = (metadata::MetadataImage::default(), config(""));
        let (mut pacer, mut purgatory) = (Pacer::default(), Purgatory::default());
        pacer.activate().has_producers = true;
        pacer.activate().on_chunk(NodeId(2), key(0), Chunk { offset: Offset(0), end: Offset(9), bytes: 1 }, &config, 0);
        assert!(pacer.withhold(NodeId(2), key(1), 0));
        pacer.poll(&mut LatencySum::default(), &mut purgatory, &world(&image, &config, 100), &mut Vec::new());
        assert_eq!(purgatory.take_touched(), [key(1)]);
    }

    #[test]
    fn the_rate_settles_below_what_delays_producers() {
        let rate = copy(0, |rate| Some(if rate > 100 { 30 } else { 2 }));
        assert!((40..=110).contains(&rate), "{rate}");
    }

    #[test]
    fn a_copy_that_delays_nobody_runs_at_full_speed() {
        assert_eq!(copy(0, |_| None), 1_000);
        assert!(copy(0, |_| Some(60)) > 850);
    }

    #[test]
    fn a_copy_gains_on_a_partition_that_grows_faster_than_the_limit() {
        let rate = copy(50, |rate| Some(1 + rate * rate / 10));
        assert!((3..25).contains(&rate), "{rate}");
    }
}
