//! The state of tiered storage, for the metrics.

use std::collections::BTreeMap;

use remote::RequestCounts;
use tiering::Amount;

use super::RecentValues;

/// Tiered storage on one broker. The sizes are those of the partitions' last visits.
#[derive(Clone, Debug, Default)]
pub struct TieringStatus {
    pub traffic: RemoteTraffic,
    pub topics: BTreeMap<String, TieredTopicStatus>,
    pub store: RequestCounts,
    pub waiting_reads: usize,
    pub read_ms: RecentValues,
    /// The name of each cause, and the replicas that had it at the last sample.
    pub problems: Vec<(&'static str, usize)>,
    /// The replicas whose problem keeps segments on the local disk.
    pub stuck_replicas: usize,
}

#[derive(Clone, Debug, Default)]
pub struct TieredTopicStatus {
    pub traffic: RemoteTraffic,
    /// The size of all replicas on this broker.
    pub local_bytes: u64,
    /// The sums over the partitions that this broker leads. It is `None` while the metadata of one of them are not loaded.
    pub led: Option<LedSegments>,
}

/// See [`tiering::Summary`] for the amounts.
#[derive(Clone, Copy, Debug, Default)]
pub struct LedSegments {
    pub remote: Amount,
    pub uncopied: Amount,
    pub to_delete: Amount,
    pub unused: Amount,
    /// The segments in `__remote_log_metadata`, in any state.
    pub listed: u64,
}

/// The jobs of one kind that have ended. A deletion counts once for each segment, as in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    pub requests: u64,
    pub errors: u64,
    /// The segments that were copied, or the records that were read.
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteTraffic {
    pub copies: JobCounts,
    pub fetches: JobCounts,
    pub deletions: JobCounts,
    pub restores: JobCounts,
}
