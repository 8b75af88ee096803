//! The cluster metadata that the group coordinator needs: topics, racks and group configurations. Each call passes it
//! in, so the coordinator holds no copy that could become stale.

use std::collections::BTreeSet;

use protocol::LeaderEpoch;
use protocol::wire::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::streams::StreamsSettings;

/// The cluster according to the broker's current metadata.
pub trait ClusterView {
    /// Increases with every metadata change.
    fn version(&self) -> i64;
    fn topic_id(&self, name: &str) -> Option<Uuid>;
    fn topic_name(&self, id: Uuid) -> Option<&str>;
    fn partition_count(&self, id: Uuid) -> Option<i32>;
    fn leader_epoch(&self, id: Uuid, partition: i32) -> Option<LeaderEpoch>;
    /// The racks of a partition's replicas. Brokers without a rack are skipped.
    fn partition_racks(&self, id: Uuid, partition: i32) -> Vec<&str>;
    fn topic_names(&self) -> Box<dyn Iterator<Item = &str> + '_>;
    fn group_settings(&self, group: &str) -> GroupSettings;
    /// The same settings for a share group, whose keys begin with `share.`.
    fn share_settings(&self, group: &str) -> GroupSettings;
    fn streams_settings(&self, group: &str) -> StreamsSettings;
    fn has_dead_letter_topic(&self, _group: &str) -> bool {
        false
    }
    /// How long a topic's offsets stay after `offsets.retention.minutes` has passed.
    fn offset_extension_ms(&self, _topic: &str) -> i64 {
        0
    }
}

/// The settings that can be configured per group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// `consumer.session.timeout.ms`
    pub session_timeout_ms: i64,
    /// `consumer.heartbeat.interval.ms`
    pub heartbeat_interval_ms: i32,
    /// `consumer.assignment.interval.ms`: the minimum time between two assignments.
    pub assignment_interval_ms: i64,
}

impl Default for GroupSettings {
    /// Kafka's defaults.
    fn default() -> Self {
        Self { session_timeout_ms: 45_000, heartbeat_interval_ms: 5_000, assignment_interval_ms: 1_000 }
    }
}

/// The first byte of the input to a topic's hash.
const HASH_FORMAT: u8 = 0;

/// Hashes all metadata that an assignment depends on. A group needs a new assignment when the hash changes. The hash is
/// stored in the log and compared by other brokers, so it must match Kafka's `Utils.computeGroupHash`.
pub(crate) fn metadata_hash(topics: &BTreeSet<&str>, cluster: &dyn ClusterView) -> i64 {
    let mut hashes = Vec::new();
    for name in topics {
        if let Some(id) = cluster.topic_id(name) {
            hashes.extend_from_slice(&topic_hash(name, id, cluster).to_le_bytes());
        }
    }
    if hashes.is_empty() { 0 } else { xxh3_64(&hashes) as i64 }
}

/// Numbers are encoded little-endian. Strings are encoded as UTF-16, followed by their length.
fn topic_hash(name: &str, id: Uuid, cluster: &dyn ClusterView) -> u64 {
    let count = cluster.partition_count(id).unwrap_or(0);
    let mut bytes = vec![HASH_FORMAT];
    let number = u128::from_be_bytes(id.0);
    bytes.extend_from_slice(&((number >> 64) as u64).to_le_bytes());
    bytes.extend_from_slice(&(number as u64).to_le_bytes());
    put_text(&mut bytes, name);
    bytes.extend_from_slice(&count.to_le_bytes());
    for partition in 0..count {
        bytes.extend_from_slice(&partition.to_le_bytes());
        let mut racks = cluster.partition_racks(id, partition);
        racks.sort_unstable();
        for rack in racks {
            bytes.extend_from_slice(&(rack.encode_utf16().count() as i32).to_le_bytes());
            put_text(&mut bytes, rack);
        }
    }
    xxh3_64(&bytes)
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    let mut units = 0i32;
    for unit in text.encode_utf16() {
        bytes.extend_from_slice(&unit.to_le_bytes());
        units += 1;
    }
    bytes.extend_from_slice(&units.to_le_bytes());
}
