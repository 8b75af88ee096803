//! A snapshot of a node's state for health and readiness checks, metrics and the simulator's checkers.

mod disk_samples;
mod tiering;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use metadata::mirror::MirrorReport;
use protocol::wire::Uuid;

use crate::links::QuorumChannel;
use crate::world::State;
pub(crate) use disk_samples::{DiskSamples, push};
pub use tiering::{JobCounts, LedSegments, RemoteTraffic, TieredTopicStatus, TieringStatus};

#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub memory: Vec<crate::memory::MemoryShare>,
    pub node_id: i32,
    /// `None` on a node that is only a controller.
    pub broker: Option<BrokerStatus>,
    pub quorum: QuorumStatus,
    /// Whether this node is the active controller. Winning the election is not enough: it must have activated.
    pub active_controller: bool,
    pub replacement: metadata::controller::ReplacementStatus,
    /// Partitions whose unclean recovery waits. Only the active controller counts them.
    pub partitions_awaiting_recovery: usize,
    /// Last offset of the metadata log that this node has applied and published; −1 before the first.
    pub metadata_offset: i64,
    pub connections: usize,
    pub health: HealthStatus,
    /// Other brokers may have taken over this one's partitions and groups, so its ends and commits may be outdated.
    pub may_be_replaced: bool,
    /// The reports have only the partitions that this broker leads, and no settings or cuts.
    pub mirrors: BTreeMap<String, MirrorReport>,
}

/// The state of self-healing. The counters start with the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct HealthStatus {
    /// This broker's heartbeats get no response.
    pub has_lost_controller: bool,
    /// This broker's metadata, or the newer ones of a peer, show it as fenced.
    pub is_fenced: bool,
    /// This broker turns clients away, because its ACLs and credentials may be outdated.
    pub has_outdated_access: bool,
    /// Other brokers that this broker finds silent or slow.
    pub suspected_brokers: usize,
    /// Brokers that an evacuation keeps out of ISRs.
    pub evacuated_brokers: usize,
    /// These four count the decisions of this node as the active controller.
    pub evacuations: u64,
    pub evacuations_withheld: u64,
    pub leaders_moved: u64,
    pub isr_evictions: u64,
    /// Connections of clients that waited in vain.
    pub connections_closed: u64,
}

#[derive(Clone, Debug)]
pub struct BrokerStatus {
    pub state: State,
    pub epoch: i64,
    pub partitions: Vec<PartitionStatus>,
    pub cleaner: CleanerStatus,
    pub copies: CopyStatus,
    pub quarantine: Vec<QuarantineStatus>,
    pub scrub: ScrubStatus,
    pub isr_changes: IsrChanges,
    /// Directories of `log.dirs` that failed or could not be opened.
    pub offline_dirs: usize,
    /// Replicas that are in offline directories or could not be opened.
    pub offline_replicas: usize,
    /// Replicas that wait for a repair or are being repaired.
    pub damaged_replicas: usize,
    pub topics_with_paused_retention: usize,
    /// Internal topics that cannot be created, with the reason: groups or transactions do not work without them.
    pub topics_waited_for: Vec<(String, String)>,
    /// The group epochs that heartbeats of streams groups have bumped.
    pub streams_rebalances: u64,
    /// Directories that take no new replicas.
    pub cordoned_dirs: usize,
    /// The online directories.
    pub dirs: Vec<DirStatus>,
    pub waiting: Waiting,
    pub fetch_sessions: usize,
    pub fetch_session_partitions: usize,
    pub shares: ShareStatus,
    /// `None` without tiered storage.
    pub tiering: Option<TieringStatus>,
}

/// The share sessions and share partitions of a partition leader.
#[derive(Clone, Debug, Default)]
pub struct ShareStatus {
    pub sessions: usize,
    pub session_partitions: usize,
    /// Sessions that ended because their connection closed.
    pub session_evictions: u64,
    pub waiting_fetches: usize,
    /// The records that were accepted, released, rejected and renewed.
    pub acknowledged: [u64; 4],
    pub load_ms: RecentValues,
    pub dead_letters_lost: u64,
    pub groups: BTreeMap<Arc<str>, ShareGroupMetrics>,
    pub partitions: Vec<SharePartitionStatus>,
}

#[derive(Clone, Debug, Default)]
pub struct ShareGroupMetrics {
    /// The percentage of a fetch's partitions that were loaded and had room for more records in flight.
    pub fetch_ratio: RecentValues,
    pub dead_letters: u64,
    pub dead_letter_requests: u64,
    pub dead_letter_failures: u64,
}

#[derive(Clone, Debug)]
pub struct SharePartitionStatus {
    pub group: Arc<str>,
    pub topic: String,
    pub partition: i32,
    pub in_flight_records: i64,
    pub in_flight_ranges: usize,
    /// The records whose lock has expired.
    pub lock_timeouts: u64,
    /// The sizes of the ranges that were acquired for the first time.
    pub acquired_sizes: RecentValues,
}

/// The latest values of a series.
#[derive(Clone, Debug, Default)]
pub struct RecentValues {
    /// This includes the values that are no longer kept.
    pub count: u64,
    values: VecDeque<i64>,
}

impl RecentValues {
    const KEPT: usize = 64;

    pub(crate) fn add(&mut self, value: i64) {
        if self.values.len() == Self::KEPT {
            self.values.pop_front();
        }
        self.values.push_back(value);
        self.count += 1;
    }

    /// Returns `None` if there are no values.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut sorted = Vec::from(self.values.clone());
        sorted.sort_unstable();
        sorted.get(((sorted.len() as f64 * share).ceil() as usize).saturating_sub(1)).map(|value| *value as f64)
    }
}

/// Requests that wait for followers, records or a disk (`DelayedOperationPurgatory`).
#[derive(Clone, Copy, Debug, Default)]
pub struct Waiting {
    pub produces: usize,
    pub fetches: usize,
    pub deletes: usize,
}

#[derive(Clone, Debug)]
pub struct DirStatus {
    pub path: PathBuf,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// Whether the broker rejects produced records for this directory.
    pub is_full: bool,
}

/// ISR changes since startup in the partitions that this broker led.
#[derive(Clone, Copy, Debug, Default)]
pub struct IsrChanges {
    pub shrinks: u64,
    pub expands: u64,
}

impl IsrChanges {
    /// Counts a change from the ISR's sizes before and after it.
    pub(crate) fn count(&mut self, before: usize, after: usize) {
        self.shrinks += u64::from(after < before);
        self.expands += u64::from(after > before);
    }
}

/// The quarantine's entries of one reason.
#[derive(Clone, Copy, Debug)]
pub struct QuarantineStatus {
    pub reason: storage::quarantine::Reason,
    pub entries: u64,
    pub bytes: u64,
    /// Entries that were deleted to free space since the start.
    pub evictions: u64,
}

/// The scrub's statistics since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubStatus {
    pub bytes: u64,
    /// Finished passes, each over one log directory.
    pub passes: u64,
    /// The duration of the slowest directory's last pass, or of its current one if that is longer already.
    pub pass_ms_max: i64,
    pub read_errors: u64,
    pub ranges_found: u64,
    pub ranges_repaired: u64,
    /// Ranges of offsets that a rebuild has found on no replica.
    pub ranges_lost: u64,
    pub ranges_in_doubt: u64,
    /// Ranges that wait for a repair.
    pub damaged_ranges: usize,
    /// Finished comparisons of a partition's replicas.
    pub comparisons: u64,
    /// Partitions whose replicas differed in this broker's last comparison.
    pub divergent_partitions: usize,
}

/// The paced copies that this broker has sent and received since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyStatus {
    pub bytes: u64,
    /// The current limit in bytes per second, if there is one.
    pub limit: Option<u64>,
    /// How often delayed producers have lowered the limit or kept it at the minimum.
    pub slowdowns: u64,
}

/// The log cleaner's statistics since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct CleanerStatus {
    pub passes: u64,
    pub failures: u64,
    /// Logs that are left alone for a while, because their last pass failed.
    pub resting: usize,
    /// The dirty percentage of the dirtiest waiting log at the cleaner's last scan.
    pub dirty_percent_max: u32,
    pub bytes_read: u64,
    pub bytes_written: u64,
    pub pass_ms_max: i64,
}

#[derive(Clone, Debug)]
pub struct QuorumStatus {
    pub leader: Option<i32>,
    pub epoch: i32,
    /// −1 while unknown.
    pub high_watermark: i64,
    pub log_end: i64,
    /// The epoch of the last record.
    pub log_end_epoch: i32,
    pub is_leader: bool,
    /// `current-state` of Kafka's `raft-metrics`, capitalized.
    pub role: &'static str,
    pub vote: Option<i32>,
    pub voters: usize,
    pub channel: QuorumChannel,
    pub commit_latency: LatencySample,
    pub election_latency: LatencySample,
}

/// The durations that were recorded in a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencySample {
    pub count: u64,
    pub sum_ms: i64,
    pub max_ms: i64,
}

/// A group that this broker coordinates.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    pub group: String,
    pub members: usize,
    pub topics: Vec<TopicOffsets>,
}

#[derive(Clone, Debug, Default)]
pub struct GroupCounts {
    /// The kind is the group type, such as `consumer`.
    pub by_kind_and_state: BTreeMap<(&'static str, &'static str), usize>,
    pub offsets: usize,
}

impl GroupCounts {
    pub fn count(&self, is_counted: impl Fn(&'static str, &'static str) -> bool) -> usize {
        let counted = self.by_kind_and_state.iter().filter(|((kind, state), _)| is_counted(kind, state));
        counted.map(|(_, count)| count).sum()
    }
}

#[derive(Clone, Debug)]
pub struct TopicOffsets {
    pub topic: String,
    /// The partition, the group's committed offset, and the partition's end offset if this broker knows it.
    pub partitions: Vec<(i32, i64, Option<i64>)>,
}

/// The counters of the share coordinator and of share groups, since the node started.
#[derive(Clone, Debug, Default)]
pub struct ShareCoordinatorStatus {
    /// The group epochs that heartbeats of share groups have bumped.
    pub rebalances: u64,
    /// The share partitions in WriteShareGroupState requests.
    pub writes: u64,
    /// The recent durations of those requests.
    pub write_latency: LatencySample,
    /// The offset to which each partition of `__share_group_state` was last pruned.
    pub pruned_offsets: BTreeMap<i32, i64>,
}

/// Cluster-wide counts from the metadata (Kafka's `KafkaController` metrics).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    pub topics: usize,
    pub partitions: usize,
    /// Partitions without a leader.
    pub offline_partitions: usize,
    /// Partitions whose leader is not the preferred replica.
    pub imbalanced_partitions: usize,
    pub reassigning_partitions: usize,
    pub active_brokers: usize,
    pub fenced_brokers: usize,
    /// Unclean elections, as far back as the metadata log goes.
    pub unclean_elections: u64,
}

#[derive(Clone, Debug)]
pub struct PartitionStatus {
    pub topic: String,
    pub topic_id: Uuid,
    pub partition: i32,
    pub leader: Option<i32>,
    pub leader_epoch: i32,
    pub is_leader: bool,
    /// The ISR that the controller has committed, as the leader sees it.
    pub isr: Vec<i32>,
    pub replicas: usize,
    /// Whether the preferred replica is the leader.
    pub is_preferred: bool,
    pub under_min_isr: bool,
    pub at_min_isr: bool,
    pub high_watermark: i64,
    pub log_end: i64,
    pub log_start: i64,
    pub size_bytes: u64,
    pub segments: usize,
    pub last_stable_offset: i64,
    /// A follower's lag in records at the leader's last fetch response.
    pub behind: Option<i64>,
}

impl BrokerStatus {
    /// Whether all directories reject produced records.
    pub fn is_full(&self) -> bool {
        !self.dirs.is_empty() && self.dirs.iter().all(|dir| dir.is_full)
    }
}

impl NodeStatus {
    /// Whether a broker that has served clients was fenced since, and cannot return because no controller answers it.
    pub fn is_fenced_and_cut_off(&self) -> bool {
        let has_served = self.broker.as_ref().is_some_and(|broker| broker.state == State::Running);
        has_served && self.health.has_lost_controller && self.health.is_fenced
    }

    /// Whether the node serves all requests: a broker is unfenced, and a controller knows the quorum leader.
    pub fn is_ready(&self) -> bool {
        match &self.broker {
            Some(broker) => {
                broker.state == State::Running && !self.is_fenced_and_cut_off() && !self.health.has_outdated_access
            }
            None => self.quorum.leader.is_some() && self.quorum.high_watermark >= 0,
        }
    }
}
