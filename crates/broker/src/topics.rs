//! Facts about topics and partitions that several components and handlers share.

use metadata::MetadataImage;
use replication::PartitionKey;

/// The longest topic name (`Topic.validate`).
const TOPIC_NAME_MAX: usize = 249;

/// Topics that only the broker itself writes.
pub(crate) const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Where a leader can be found, for the hint in an error (KIP-951).
pub(crate) struct LeaderHint {
    pub leader: i32,
    pub epoch: i32,
    pub host: String,
    pub port: i32,
    pub rack: Option<String>,
}

pub(crate) fn leader_hint(image: &MetadataImage, key: PartitionKey, listener: &str) -> Option<LeaderHint> {
    let partition = image.partition(key.0, key.1)?;
    let broker = image.brokers.get(&partition.leader)?;
    let endpoint = broker.endpoint(listener)?;
    Some(LeaderHint {
        leader: partition.leader,
        epoch: partition.leader_epoch,
        host: endpoint.host.clone(),
        port: i32::from(endpoint.port),
        rack: broker.rack.clone(),
    })
}

/// `Topic.isValid`
pub(crate) fn is_valid_topic_name(name: &str) -> bool {
    let is_legal = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-');
    !name.is_empty() && name != "." && name != ".." && name.len() <= TOPIC_NAME_MAX && name.bytes().all(is_legal)
}
