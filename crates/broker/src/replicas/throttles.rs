//! Replication throttles (KIP-73) limit how fast followers catch up, on both the leader and the follower. In-sync
//! replicas are never throttled, so that a throttle cannot shrink an ISR.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use locks::Mutex;
use metadata::MetadataImage;
use metadata::config::NodeConfig;
use protocol::NodeId;
use protocol::time::Now;

use crate::rate::{Rate, Window};
use crate::settings::dynamic_configs;

pub(super) const LEADER_RATE: &str = "leader.replication.throttled.rate";
pub(super) const FOLLOWER_RATE: &str = "follower.replication.throttled.rate";
pub(super) const DIR_RATE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
const LEADER_REPLICAS: &str = "leader.replication.throttled.replicas";
const FOLLOWER_REPLICAS: &str = "follower.replication.throttled.replicas";

/// The longest time that a follower pauses a throttled partition before it checks the rate again.
pub(crate) const RECHECK_MS: i64 = 100;

/// Whether a replica is throttled as a leader and as a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ThrottleState {
    pub leading: bool,
    pub following: bool,
    /// The follower is behind and has paused fetching until the rate allows more. A configuration change resets this.
    pub waits: bool,
}

/// The partitions of a topic that this broker throttles as a leader and as a follower. `None` stands for all of them.
pub(crate) struct ThrottledPartitions([Option<BTreeSet<i32>>; 2]);

impl ThrottledPartitions {
    pub fn of(configs: Option<&BTreeMap<String, String>>, broker: NodeId) -> Self {
        let list = |key: &str| configs.and_then(|configs| configs.get(key)).map_or("", String::as_str);
        Self([LEADER_REPLICAS, FOLLOWER_REPLICAS].map(|key| partitions_in(list(key), broker)))
    }

    pub fn state_of(&self, partition: i32) -> ThrottleState {
        let [leading, following] = self.0.each_ref().map(|set| set.as_ref().is_none_or(|set| set.contains(&partition)));
        ThrottleState { leading, following, waits: false }
    }
}

/// The list is `*` or has `partition:broker` pairs.
fn partitions_in(list: &str, broker: NodeId) -> Option<BTreeSet<i32>> {
    let ours =
        list.split(',').filter_map(|entry| entry.split_once(':')).filter(|(_, b)| b.trim().parse() == Ok(broker));
    (list.trim() != "*").then(|| ours.filter_map(|(partition, _)| partition.trim().parse().ok()).collect())
}

/// The limit and the measured rate of one throttle.
struct Side {
    /// `None` without a limit.
    limit: Option<f64>,
    rate: Mutex<Rate>,
}

impl Side {
    fn wait_ms(&self, now: Now) -> i64 {
        self.limit.map_or(0, |limit| self.rate.lock().wait_ms(limit.max(f64::MIN_POSITIVE), now.mono_ms))
    }

    fn record(&self, bytes: u64, now: Now) {
        if self.limit.is_some() {
            self.rate.lock().record(bytes as f64, now.mono_ms);
        }
    }
}

pub(crate) struct Throttles {
    leader: Side,
    follower: Side,
    /// The throttle for moves between this broker's log directories (KIP-113).
    dirs: Side,
    /// This is cached as of the last event, because some of its readers have no clock.
    leader_is_exceeded: AtomicBool,
}

impl Throttles {
    pub fn new(config: &NodeConfig) -> Self {
        let window = Window::new(config.replication_quota_window_num, config.replication_quota_window_size_seconds);
        let of_dirs = Window::new(
            config.alter_log_dirs_replication_quota_window_num,
            config.alter_log_dirs_replication_quota_window_size_seconds,
        );
        let side = |window| Side { limit: None, rate: Mutex::new(Rate::over_elapsed(window)) };
        Self {
            leader: side(window),
            follower: side(window),
            dirs: side(of_dirs),
            leader_is_exceeded: AtomicBool::new(false),
        }
    }

    /// Reads the rates from the dynamic configuration only. This broker's value overrides the cluster default.
    pub fn update(&mut self, image: &MetadataImage, node: &NodeConfig) {
        let dynamic = dynamic_configs(image, node);
        let read = |key: &str| {
            let value = dynamic.get(key)?.trim().parse::<i64>().ok()?;
            (value < i64::MAX).then_some(value.max(0) as f64)
        };
        self.leader.limit = read(LEADER_RATE);
        self.follower.limit = read(FOLLOWER_RATE);
        self.dirs.limit = read(DIR_RATE);
        *self.leader_is_exceeded.get_mut() &= self.leader.limit.is_some();
    }

    /// Brings `leader_is_exceeded` up to date.
    pub fn refresh(&self, now: Now) {
        if self.leader.limit.is_some() {
            self.leader_is_exceeded.store(self.leader.wait_ms(now) > 0, Relaxed);
        }
    }

    pub fn limits_leaders(&self) -> bool {
        self.leader.limit.is_some()
    }

    pub fn leader_is_exceeded(&self) -> bool {
        self.leader_is_exceeded.load(Relaxed)
    }

    pub fn sent(&self, bytes: u64, now: Now) {
        self.leader.record(bytes, now);
        self.refresh(now);
    }

    /// Records the bytes that a follower received, and returns how long it should pause.
    pub fn received(&self, bytes: usize, now: Now) -> i64 {
        self.follower.record(bytes as u64, now);
        self.follower.wait_ms(now).min(RECHECK_MS)
    }

    /// Returns whether paused followers must keep waiting.
    pub fn follower_is_exceeded(&self, now: Now) -> bool {
        self.follower.wait_ms(now) > 0
    }

    /// Records bytes copied between log directories.
    pub fn copied(&mut self, bytes: usize, now: Now) {
        self.dirs.record(bytes as u64, now);
    }

    /// Returns how long copying between log directories should pause before the rate is checked again.
    pub fn copy_wait_ms(&mut self, now: Now) -> i64 {
        self.dirs.wait_ms(now).min(RECHECK_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_replicas() {
        let names_replica = |list: &str, partition, broker| {
            let configs = BTreeMap::from([(LEADER_REPLICAS.to_owned(), list.to_owned())]);
            ThrottledPartitions::of(Some(&configs), broker).state_of(partition).leading
        };
        assert!(names_replica("*", 3, NodeId(1)));
        assert!(names_replica("0:1, 3:1", 3, NodeId(1)));
        assert!(!names_replica("3:2,1:3", 3, NodeId(1)));
        assert!(!names_replica("", 0, NodeId(0)));
    }
}
