//! The configuration of a quorum member, as plain values.

use std::collections::BTreeMap;

use faults::Fault;
use protocol::NodeId;
use protocol::wire::Uuid;
use storage::LogConfig;

use crate::types::{Endpoint, Endpoints, KRaftVersions, ReplicaKey};

/// The maximum size of a metadata batch. It also limits a fetch response, except for its first batch (Kafka's
/// `KafkaRaftClient.MAX_BATCH_SIZE_BYTES`).
pub const BATCH_BYTES_MAX: usize = 8 << 20;

#[derive(Clone, Debug)]
pub struct QuorumConfig {
    pub node_id: NodeId,
    /// `directory.id` of the directory that holds the metadata log; never zero.
    pub directory_id: Uuid,
    pub cluster_id: String,
    /// The node has the controller role, so it can be or become a voter. A pure broker is always an observer.
    pub can_be_voter: bool,
    /// `controller.quorum.auto.join.enable`: a controller that is not a voter asks to become one (KIP-1186).
    pub auto_join: bool,
    /// `controller.quorum.voters`; empty in a dynamic quorum.
    pub static_voters: BTreeMap<NodeId, Endpoint>,
    /// `controller.quorum.bootstrap.servers`; when empty, the static voters are asked instead.
    pub bootstrap_servers: Vec<Endpoint>,
    /// The listener that replicas use among themselves. It is the first of `controller.listener.names`.
    pub listener_name: String,
    /// Our own controller listeners as advertised; empty for a broker.
    pub listeners: Endpoints,
    pub kraft_versions: KRaftVersions,

    /// `controller.quorum.election.timeout.ms`. A voter waits between one and two times this long before an election.
    pub election_timeout_ms: i64,
    /// `controller.quorum.fetch.timeout.ms`.
    pub fetch_timeout_ms: i64,
    /// `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_max_ms: i64,
    /// `controller.quorum.request.timeout.ms`.
    pub request_timeout_ms: i64,
    /// `controller.quorum.retry.backoff.ms`.
    pub retry_backoff_ms: i64,
    /// How long the leader may hold a fetch while it has no new data.
    pub fetch_max_wait_ms: i32,
    /// `controller.quorum.fetch.max.bytes`.
    pub fetch_max_bytes: i32,
    /// `controller.quorum.fetch.snapshot.max.bytes`.
    pub fetch_snapshot_max_bytes: i32,
    /// `metadata.max.retention.bytes`; negative: no limit.
    pub retention_bytes: i64,
    /// `metadata.max.retention.ms`; negative: no limit.
    pub retention_ms: i64,
    /// Elect a new leader as soon as connections to the old one are refused, see [`crate::Quorum::on_peer_down`].
    pub elect_on_refused: bool,
    pub planted: PlantedFaults,
}

impl QuorumConfig {
    /// Kafka's defaults for everything that has one.
    pub fn new(node_id: NodeId, directory_id: Uuid, cluster_id: impl Into<String>) -> Self {
        Self {
            node_id,
            directory_id,
            cluster_id: cluster_id.into(),
            can_be_voter: false,
            auto_join: false,
            static_voters: BTreeMap::new(),
            bootstrap_servers: Vec::new(),
            listener_name: "CONTROLLER".to_owned(),
            listeners: Endpoints::default(),
            kraft_versions: KRaftVersions::SUPPORTED,
            election_timeout_ms: 1_000,
            fetch_timeout_ms: 2_000,
            election_backoff_max_ms: 1_000,
            request_timeout_ms: 2_000,
            retry_backoff_ms: 20,
            fetch_max_wait_ms: 500,
            fetch_max_bytes: 1 << 20,
            fetch_snapshot_max_bytes: 1 << 20,
            retention_bytes: 100 << 20,
            retention_ms: 7 * 24 * 3_600_000,
            elect_on_refused: true,
            planted: PlantedFaults::default(),
        }
    }

    pub fn key(&self) -> ReplicaKey {
        ReplicaKey::new(self.node_id, self.directory_id)
    }
}

/// Returns the settings of the metadata log from `metadata.log.segment.bytes` and `metadata.log.segment.ms`. Retention
/// is off, because snapshots determine what is deleted (Kafka's `KafkaRaftLog.createLog`).
pub fn metadata_log_config(segment_bytes: u64, segment_ms: i64) -> LogConfig {
    LogConfig { segment_bytes, segment_ms, retention_ms: -1, retention_bytes: -1, ..LogConfig::default() }
}

/// Bugs that the simulator and this crate's tests switch on to prove that a checker detects them. A real node has all
/// of them off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedFaults {
    /// Votes and epochs are not written to disk: a restart forgets them.
    pub vote_not_persisted: Fault,
    /// Votes are granted to candidates whose log is behind.
    pub vote_ignores_log: Fault,
    /// The leader counts what it has written as if it were flushed, and followers acknowledge before the flush.
    pub ack_before_flush: Fault,
    /// One voter fewer than a majority is enough to commit.
    pub commit_without_majority: Fault,
    /// The leader commits entries of earlier epochs before one of its own.
    pub commit_earlier_epochs: Fault,
    /// The leader assumes that a replica which has a record also knows that it is committed.
    pub written_counts_as_known: Fault,
}
