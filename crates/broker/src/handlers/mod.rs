//! One file per API, or per family of them. Each turns a request into calls of the machines and their outcome into an
//! answer; none decides anything that two APIs would have to agree on.

mod alter_configs;
mod alter_log_dirs;
mod api_versions;
mod controller;
mod delete_records;
mod describe_client_quotas;
mod describe_cluster;
mod describe_configs;
mod describe_log_dirs;
mod envelope;
mod fetch;
mod groups;
mod init_producer_id;
mod list_offsets;
mod metadata;
mod offset_fetch;
mod offset_for_leader_epoch;
pub(crate) mod produce;
mod quarantine;
mod quorum;
mod sasl;
mod security;
mod telemetry;
mod tokens;
mod topic_changes;
mod topic_partitions;
mod transactions;
mod txn_markers;
mod txn_offsets;

pub(crate) use alter_configs::{Openings, SettledConfigs};

use ::metadata::MetadataImage;
use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use replication::PartitionKey;

use crate::node::Node;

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

impl Node {
    pub(crate) fn topic_key(&self, topic: &str, partition: i32) -> Option<PartitionKey> {
        self.image.partition_key(topic, partition)
    }

    /// Whether the cluster, not only this broker, has such a partition.
    pub(crate) fn exists(&self, topic: Uuid, partition: i32) -> bool {
        self.image.partition(topic, partition).is_some()
    }

    pub(crate) fn listener_name(&self, listener: Option<usize>) -> &str {
        self.gateway.listener(listener).unwrap_or(&self.config.inter_broker_listener_name)
    }

    /// Why a partition is not served here: it leads elsewhere, or it does not exist.
    pub(crate) fn missing(&self, key: PartitionKey, by_id: bool) -> ErrorCode {
        self.replicas.missing(key, by_id, &self.image)
    }

    pub(crate) fn leader_hint(&self, key: PartitionKey, listener: Option<usize>) -> Option<LeaderHint> {
        leader_hint(&self.image, key, self.listener_name(listener))
    }
}

/// Stands for the operations that a client may do if it has not asked for them (KIP-430).
pub(crate) const OPERATIONS_NOT_ASKED: i32 = i32::MIN;
