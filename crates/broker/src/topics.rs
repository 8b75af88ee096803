//! Facts about topics and partitions that several components and handlers share.

use coordinator::OFFSETS_TOPIC;
use coordinator::share_state::SHARE_STATE_TOPIC;
use coordinator::transactions::TRANSACTIONS_TOPIC;
use metadata::MetadataImage;
use protocol::enums::coordinator_type;
use protocol::{LeaderEpoch, NodeId, PartitionKey};

/// The longest topic name (`Topic.validate`).
const TOPIC_NAME_MAX: usize = 249;

pub(crate) use metadata::INTERNAL_TOPICS;

/// Returns the internal topic of a FindCoordinator key type.
pub(crate) fn coordinator_topic(key_type: i8) -> Option<&'static str> {
    match key_type {
        coordinator_type::GROUP => Some(OFFSETS_TOPIC),
        coordinator_type::TRANSACTION => Some(TRANSACTIONS_TOPIC),
        coordinator_type::SHARE => Some(SHARE_STATE_TOPIC),
        _ => None,
    }
}

/// Where a leader can be found, for the hint in an error (KIP-951).
pub(crate) struct LeaderHint {
    pub leader: NodeId,
    pub epoch: LeaderEpoch,
    pub host: String,
    pub port: i32,
    pub rack: Option<String>,
}

pub(crate) fn leader_hint(image: &MetadataImage, key: PartitionKey, listener: &str) -> Option<LeaderHint> {
    let partition = image.partition(key.topic_id, key.partition)?;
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
