//! The cluster state that results from replaying the metadata log, and the changes that a batch of records made.
//!
//! The image changes only through [`MetadataImage::apply`], record by record and identically on every node. An
//! unsupported record is an error, because a node that skipped it would diverge from the others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use protocol::enums::{config_resource_type, leader_recovery_state};
use protocol::messages::*;
use protocol::wire::{DecodeError, Uuid};
use protocol::{LeaderEpoch, NodeId, PartitionKey};

use crate::acls::Acls;
use crate::choosers::Choosers;
use crate::config::is_sensitive_broker_key;
use crate::features::{self, ELR_VERSION, KRAFT_VERSION, METADATA_VERSION, MetadataVersion};
use crate::mirror::Mirrors;

/// The leader id of a partition without a leader.
pub const NO_LEADER: NodeId = NodeId::NONE;
/// The cluster-wide broker configuration has this entry from `zwirn metadata restore` until `resume`.
pub const RESTORE_KEY: &str = "zwirn.restore.in.progress";
/// The leader id in a `PartitionChangeRecord` that keeps the current leader.
pub(crate) const LEADER_UNCHANGED: i32 = -2;

/// This id and the next are placeholders for a replica whose directory the controller does not know (`DirectoryId`).
pub const DIRECTORY_MIGRATING: Uuid = Uuid::reserved(0);
pub const DIRECTORY_UNASSIGNED: Uuid = Uuid::reserved(1);
/// The broker reported the replica as offline.
pub const DIRECTORY_LOST: Uuid = Uuid::reserved(2);

/// A configuration resource. `kind` is a [`config_resource_type`]. A broker resource with an empty name is the
/// cluster-wide default.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigResource {
    pub kind: i8,
    pub name: String,
}

impl ConfigResource {
    pub const TOPIC: i8 = config_resource_type::TOPIC;
    pub const BROKER: i8 = config_resource_type::BROKER;
    pub const GROUP: i8 = config_resource_type::GROUP;
    pub const CLIENT_METRICS: i8 = config_resource_type::CLIENT_METRICS;

    pub fn topic(name: &str) -> Self {
        Self { kind: Self::TOPIC, name: name.to_owned() }
    }

    pub fn broker(id: NodeId) -> Self {
        Self { kind: Self::BROKER, name: id.to_string() }
    }

    pub fn all_brokers() -> Self {
        Self { kind: Self::BROKER, name: String::new() }
    }

    /// Holds what the controller records for itself. No request can name it, and Apache Kafka keeps it as the settings of a broker
    /// that does not exist.
    pub fn cluster_facts() -> Self {
        Self::broker(NodeId::NONE)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub name: String,
    pub host: String,
    pub port: u16,
    pub security_protocol: i16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRegistration {
    pub id: NodeId,
    pub epoch: i64,
    pub incarnation: Uuid,
    pub endpoints: Vec<Endpoint>,
    pub features: Vec<(String, i16, i16)>,
    pub rack: Option<String>,
    pub fenced: bool,
    pub in_controlled_shutdown: bool,
    pub is_migrating_zk: bool,
    pub log_dirs: Vec<Uuid>,
    pub cordoned_log_dirs: Option<Vec<Uuid>>,
}

impl BrokerRegistration {
    pub fn endpoint(&self, listener: &str) -> Option<&Endpoint> {
        self.endpoints.iter().find(|e| e.name.eq_ignore_ascii_case(listener))
    }

    /// An active broker may lead partitions and be in an ISR.
    pub fn is_active(&self) -> bool {
        !self.fenced && !self.in_controlled_shutdown
    }

    /// Whether a replica assigned to this directory is online. An unknown directory counts as online.
    pub fn has_online(&self, directory: Option<Uuid>) -> bool {
        match directory {
            Some(DIRECTORY_LOST) => false,
            Some(id) if !id.is_reserved() => self.log_dirs.is_empty() || self.log_dirs.contains(&id),
            _ => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerRegistration {
    pub id: NodeId,
    pub incarnation: Uuid,
    pub endpoints: Vec<Endpoint>,
    pub features: Vec<(String, i16, i16)>,
    pub zk_migration_ready: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partition {
    pub replicas: Vec<NodeId>,
    pub directories: Vec<Uuid>,
    pub isr: Vec<NodeId>,
    pub elr: Vec<NodeId>,
    pub last_known_elr: Vec<NodeId>,
    pub removing: Vec<NodeId>,
    pub adding: Vec<NodeId>,
    /// [`NO_LEADER`] if there is none.
    pub leader: NodeId,
    pub is_recovering: bool,
    pub leader_epoch: LeaderEpoch,
    pub partition_epoch: i32,
    /// The latest leader epoch that may have begun without some committed records: with an unclean election, or after a time
    /// without a leader. A log that has followed no leader since may have their only copy. Each node derives it from the changes.
    pub doubtful_epoch: LeaderEpoch,
}

impl Partition {
    pub fn has_leader(&self) -> bool {
        self.leader != NO_LEADER
    }

    /// Whether a reassignment is adding or removing replicas (KIP-455).
    pub fn is_reassigning(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }

    /// The directory that the partition's replica on a broker is assigned to.
    pub fn directory_of(&self, broker: NodeId) -> Option<Uuid> {
        let i = self.replicas.iter().position(|r| *r == broker)?;
        self.directories.get(i).copied()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    pub name: String,
    pub id: Uuid,
    /// The boxes save memory, because ascending keys leave the map's nodes half empty.
    pub partitions: BTreeMap<i32, Box<Partition>>,
}

impl Topic {
    /// The partition count as the `i32` that the protocol uses.
    pub fn partition_count(&self) -> i32 {
        i32::try_from(self.partitions.len()).unwrap_or(i32::MAX)
    }
}

/// A quota entity: (type, name) pairs sorted by type. The name `None` is the default entity.
pub type QuotaEntity = Vec<(String, Option<String>)>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct MetadataImage {
    pub features: BTreeMap<String, i16>,
    pub brokers: BTreeMap<NodeId, BrokerRegistration>,
    pub controllers: BTreeMap<NodeId, ControllerRegistration>,
    pub topics: BTreeMap<Uuid, Topic>,
    pub topic_ids: BTreeMap<String, Uuid>,
    /// The topics' names that contain a period, each behind its form with underscores.
    pub dotted_names: BTreeSet<(String, String)>,
    pub configs: BTreeMap<ConfigResource, BTreeMap<String, String>>,
    /// The approximate size of the groups' settings in a snapshot, which repeats a group's id for each key.
    pub group_config_bytes: usize,
    pub choosers: Choosers,
    pub quotas: BTreeMap<QuotaEntity, BTreeMap<String, f64>>,
    pub producer_ids_next: i64,
    pub producer_ids_owner: (NodeId, i64),
    pub acls: Acls,
    pub mirrors: Mirrors,
    pub scram: BTreeMap<(String, i8), UserScramCredentialRecord<'static>>,
    pub tokens: BTreeMap<String, DelegationTokenRecord<'static>>,
    /// The state of a migration from ZooKeeper (`ZkMigrationState`), or 0 if the cluster never had one.
    pub zk_migration: i8,
    /// A metadata transaction (KIP-868) is open. Its records are applied but not yet published.
    pub in_transaction: bool,
}

fn dotted_name(name: &str) -> Option<(String, String)> {
    name.contains('.').then(|| (name.replace('.', "_"), name.to_owned()))
}

/// The changes since the caller last took the delta.
#[derive(Clone, Debug, Default)]
pub struct MetadataDelta {
    pub topics_deleted: BTreeMap<Uuid, Topic>,
    pub topics_created: BTreeSet<Uuid>,
    pub partitions: BTreeSet<PartitionKey>,
    pub brokers: BTreeSet<NodeId>,
    pub configs: BTreeSet<ConfigResource>,
    pub features_changed: bool,
    pub quotas_changed: bool,
    pub acls_changed: bool,
    pub credentials_changed: bool,
    /// The SCRAM credentials that were deleted. They may exist again.
    pub scram_removed: BTreeSet<(String, i8)>,
    pub producer_ids_changed: bool,
    /// A mirror's settings have changed. The state of its topics counts as a change of their partitions.
    pub mirrors_changed: bool,
    /// The number of elections whose new leader was not in the ISR.
    pub unclean_elections: u64,
    pub everything: bool,
}

impl MetadataDelta {
    pub fn concerns_quotas(&self) -> bool {
        self.quotas_changed || self.everything
    }

    pub fn is_empty(&self) -> bool {
        !self.everything
            && !self.features_changed
            && !self.quotas_changed
            && !self.acls_changed
            && !self.credentials_changed
            && !self.producer_ids_changed
            && !self.mirrors_changed
            && self.topics_deleted.is_empty()
            && self.topics_created.is_empty()
            && self.partitions.is_empty()
            && self.brokers.is_empty()
            && self.configs.is_empty()
    }
}

/// A record cannot be applied. The node must stop rather than guess.
#[derive(Debug)]
pub enum ReplayError {
    Decode(DecodeError),
    /// The record refers to something that does not exist.
    Unknown {
        record: &'static str,
        what: String,
    },
    /// The cluster is at a feature level that this release does not support.
    Unsupported(String),
}

impl fmt::Display for ReplayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Decode(error) => write!(f, "metadata record cannot be read: {error}"),
            Self::Unknown { record, what } => write!(f, "{record} names unknown {what}"),
            Self::Unsupported(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for ReplayError {}

impl From<DecodeError> for ReplayError {
    fn from(error: DecodeError) -> Self {
        ReplayError::Decode(error)
    }
}

fn owned(text: &str) -> String {
    text.to_owned()
}

impl MetadataImage {
    pub fn metadata_version(&self) -> MetadataVersion {
        MetadataVersion(self.features.get(METADATA_VERSION).copied().unwrap_or(7))
    }

    /// Returns the reason why this release cannot run in the cluster. Call it after the whole log is replayed.
    pub fn unsupported_cluster_reason(&self) -> Option<String> {
        /// `ZkMigrationState`: PRE_MIGRATION and MIGRATION.
        const MIGRATING: [i8; 2] = [1, 2];
        if MIGRATING.contains(&self.zk_migration) {
            return Some(
                "the cluster is migrating from ZooKeeper: finish the migration with Apache Kafka 3.9 first".to_owned(),
            );
        }
        let lowest = features::find(METADATA_VERSION).map_or(0, |feature| feature.min);
        // Apache Kafka before 3.3 wrote no metadata.version record.
        let level = self.features.get(METADATA_VERSION).copied().unwrap_or(0);
        if level >= lowest || (self.features.is_empty() && self.brokers.is_empty()) {
            return None;
        }
        Some(format!(
            "the cluster is at metadata.version {level}; {} is the lowest supported level: raise it with kafka-features \
             upgrade --release-version 3.9 while the nodes run Apache Kafka 3.9, or likewise with any later release",
            MetadataVersion(lowest).name()
        ))
    }

    /// Returns the finalized level of share.version, or 0.
    pub fn share_version(&self) -> i16 {
        self.features.get(features::SHARE_VERSION).copied().unwrap_or(0)
    }

    /// Returns the finalized level of streams.version, or 0.
    pub fn streams_version(&self) -> i16 {
        self.features.get(features::STREAMS_VERSION).copied().unwrap_or(0)
    }

    /// Whether eligible leader replicas are enabled (KIP-966).
    pub fn elr_is_on(&self) -> bool {
        self.features.get(ELR_VERSION).copied().unwrap_or(0) >= 1
    }

    /// While this holds, no restored partition gets a leader and no broker deletes records.
    pub fn is_restoring(&self) -> bool {
        self.config(&ConfigResource::all_brokers(), RESTORE_KEY) == Some("true")
    }

    /// Whether the image has credentials, delegation tokens or settings that DescribeConfigs hides.
    pub fn has_secrets(&self) -> bool {
        let of_brokers = self.configs.iter().filter(|(resource, _)| resource.kind == ConfigResource::BROKER);
        let of_brokers = of_brokers.filter(|(resource, _)| **resource != ConfigResource::cluster_facts());
        let mut keys = of_brokers.flat_map(|(_, configs)| configs.keys());
        !self.scram.is_empty()
            || !self.tokens.is_empty()
            || self
                .mirrors
                .settings
                .values()
                .flat_map(BTreeMap::keys)
                .any(|key| crate::mirror::settings::is_secret(key))
            || keys.any(|key| key != RESTORE_KEY && is_sensitive_broker_key(key))
    }

    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    /// Returns the key for [`MetadataImage::partition`], if the topic exists.
    pub fn partition_key(&self, topic: &str, partition: i32) -> Option<PartitionKey> {
        Some(PartitionKey::new(*self.topic_ids.get(topic)?, partition))
    }

    pub fn partition(&self, topic: Uuid, partition: i32) -> Option<&Partition> {
        self.topics.get(&topic)?.partitions.get(&partition).map(Box::as_ref)
    }

    pub fn is_active_broker(&self, id: NodeId) -> bool {
        self.brokers.get(&id).is_some_and(BrokerRegistration::is_active)
    }

    pub fn config(&self, resource: &ConfigResource, key: &str) -> Option<&str> {
        self.configs.get(resource)?.get(key).map(String::as_str)
    }

    pub fn topic_configs(&self, name: &str) -> Option<&BTreeMap<String, String>> {
        self.configs.get(&ConfigResource::topic(name))
    }

    /// Whether a topic has `remote.storage.enable=true`, which it cannot inherit, and may have it.
    pub fn is_tiered(&self, topic: &str) -> bool {
        self.is_enabled(topic, "remote.storage.enable") && !crate::is_system_topic(topic)
    }

    /// Whether a topic's own settings have a boolean key with the value true.
    pub fn is_enabled(&self, topic: &str, key: &str) -> bool {
        self.config(&ConfigResource::topic(topic), key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    }

    pub fn partition_count(&self) -> usize {
        self.topics.values().map(|t| t.partitions.len()).sum()
    }

    pub fn apply(&mut self, record: &MetadataRecord<'_>, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        match record {
            MetadataRecord::RegisterBroker(r) => self.register_broker(r, delta),
            MetadataRecord::UnregisterBroker(r) => {
                self.brokers.remove(&NodeId(r.broker_id));
                delta.brokers.insert(NodeId(r.broker_id));
            }
            MetadataRecord::FenceBroker(r) => {
                return self.change_broker("FenceBrokerRecord", NodeId(r.id), delta, |b| b.fenced = true);
            }
            MetadataRecord::UnfenceBroker(r) => {
                return self.change_broker("UnfenceBrokerRecord", NodeId(r.id), delta, |b| b.fenced = false);
            }
            MetadataRecord::BrokerRegistrationChange(r) => {
                return self.change_broker("BrokerRegistrationChangeRecord", NodeId(r.broker_id), delta, |b| {
                    change_registration(b, r)
                });
            }
            MetadataRecord::RegisterController(r) => self.register_controller(r),
            MetadataRecord::UnregisterController(r) => drop(self.controllers.remove(&NodeId(r.controller_id))),
            MetadataRecord::Topic(r) => {
                let topic = Topic { name: owned(&r.name), id: r.topic_id, partitions: BTreeMap::new() };
                self.topic_ids.insert(topic.name.clone(), topic.id);
                self.dotted_names.extend(dotted_name(&topic.name));
                self.topics.insert(topic.id, topic);
                delta.topics_created.insert(r.topic_id);
            }
            MetadataRecord::Partition(r) => return self.set_partition(r, delta),
            MetadataRecord::PartitionChange(r) => return self.change_partition(r, delta),
            MetadataRecord::RemoveTopic(r) => return self.remove_topic(r.topic_id, delta),
            MetadataRecord::Config(r) if self.mirrors.apply(r, &self.topics, delta).is_some() => {}
            MetadataRecord::Config(r) => self.set_config(r, delta),
            MetadataRecord::FeatureLevel(r) => return self.set_feature(r, delta),
            MetadataRecord::ProducerIds(r) => {
                self.producer_ids_next = r.next_producer_id;
                self.producer_ids_owner = (NodeId(r.broker_id), r.broker_epoch);
                delta.producer_ids_changed = true;
            }
            MetadataRecord::ClientQuota(r) => {
                delta.quotas_changed = true;
                self.set_quota(r);
            }
            MetadataRecord::ClearElr(r) => return self.clear_elr(&r.topic_name, delta),
            MetadataRecord::BeginTransaction(_) => self.in_transaction = true,
            MetadataRecord::EndTransaction(_) | MetadataRecord::AbortTransaction(_) => self.in_transaction = false,
            MetadataRecord::ZkMigrationState(r) => self.zk_migration = r.zk_migration_state,
            MetadataRecord::NoOp(_) => {}
            MetadataRecord::AccessControlEntry(r) => {
                delta.acls_changed = true;
                self.acls.insert(r);
            }
            MetadataRecord::RemoveAccessControlEntry(r) => {
                delta.acls_changed = true;
                self.acls.remove(r.id);
                self.mirrors.acls.remove(&r.id);
            }
            other => {
                delta.credentials_changed = true;
                self.apply_security(other, delta);
            }
        }
        Ok(())
    }

    fn apply_security(&mut self, record: &MetadataRecord<'_>, delta: &mut MetadataDelta) {
        match record {
            MetadataRecord::UserScramCredential(r) => {
                let credential = UserScramCredentialRecord {
                    name: owned(&r.name).into(),
                    mechanism: r.mechanism,
                    salt: r.salt.to_vec().into(),
                    stored_key: r.stored_key.to_vec().into(),
                    server_key: r.server_key.to_vec().into(),
                    iterations: r.iterations,
                    ..Default::default()
                };
                self.scram.insert((owned(&r.name), r.mechanism), credential);
            }
            MetadataRecord::RemoveUserScramCredential(r) => {
                let key = (owned(&r.name), r.mechanism);
                self.scram.remove(&key);
                delta.scram_removed.insert(key);
            }
            MetadataRecord::DelegationToken(r) => {
                let token = DelegationTokenRecord {
                    owner: owned(&r.owner).into(),
                    requester: owned(&r.requester).into(),
                    renewers: r.renewers.iter().map(|n| owned(n).into()).collect(),
                    issue_timestamp: r.issue_timestamp,
                    max_timestamp: r.max_timestamp,
                    expiration_timestamp: r.expiration_timestamp,
                    token_id: owned(&r.token_id).into(),
                    unknown_tags: crate::tokens::password_users_in(&r.unknown_tags),
                };
                self.tokens.insert(owned(&r.token_id), token);
            }
            MetadataRecord::RemoveDelegationToken(r) => {
                self.tokens.remove(r.token_id.as_ref());
            }
            other => unreachable!("{} is applied elsewhere", other.name()),
        }
    }

    fn set_feature(&mut self, r: &FeatureLevelRecord<'_>, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        if r.name == KRAFT_VERSION {
            // KAFKA-18979: older controllers wrote this record by mistake. The quorum's control records are
            // authoritative.
            return Ok(());
        }
        if let Some(why) = features::unsupported_feature_reason(&r.name, r.feature_level) {
            return Err(ReplayError::Unsupported(why));
        }
        delta.features_changed = true;
        if r.feature_level == 0 {
            self.features.remove(r.name.as_ref());
        } else {
            self.features.insert(owned(&r.name), r.feature_level);
        }
        Ok(())
    }

    fn register_broker(&mut self, r: &RegisterBrokerRecord<'_>, delta: &mut MetadataDelta) {
        let endpoint = |e: &register_broker_record::BrokerEndpoint<'_>| Endpoint {
            name: owned(&e.name),
            host: owned(&e.host),
            port: e.port,
            security_protocol: e.security_protocol,
        };
        let registration = BrokerRegistration {
            id: NodeId(r.broker_id),
            epoch: r.broker_epoch,
            incarnation: r.incarnation_id,
            endpoints: r.end_points.iter().map(endpoint).collect(),
            features: r
                .features
                .iter()
                .map(|f| (owned(&f.name), f.min_supported_version, f.max_supported_version))
                .collect(),
            rack: r.rack.as_deref().map(owned),
            fenced: r.fenced,
            in_controlled_shutdown: r.in_controlled_shutdown,
            is_migrating_zk: r.is_migrating_zk_broker,
            log_dirs: r.log_dirs.clone(),
            cordoned_log_dirs: r.cordoned_log_dirs.clone(),
        };
        delta.brokers.insert(registration.id);
        self.brokers.insert(registration.id, registration);
    }

    fn change_broker(
        &mut self,
        record: &'static str,
        id: NodeId,
        delta: &mut MetadataDelta,
        change: impl FnOnce(&mut BrokerRegistration),
    ) -> Result<(), ReplayError> {
        let broker = self.brokers.get_mut(&id);
        let broker = broker.ok_or_else(|| ReplayError::Unknown { record, what: format!("broker {id}") })?;
        change(broker);
        delta.brokers.insert(id);
        Ok(())
    }

    fn register_controller(&mut self, r: &RegisterControllerRecord<'_>) {
        let endpoint = |e: &register_controller_record::ControllerEndpoint<'_>| Endpoint {
            name: owned(&e.name),
            host: owned(&e.host),
            port: e.port,
            security_protocol: e.security_protocol,
        };
        let registration = ControllerRegistration {
            id: NodeId(r.controller_id),
            incarnation: r.incarnation_id,
            endpoints: r.end_points.iter().map(endpoint).collect(),
            features: r
                .features
                .iter()
                .map(|f| (owned(&f.name), f.min_supported_version, f.max_supported_version))
                .collect(),
            zk_migration_ready: r.zk_migration_ready,
        };
        self.controllers.insert(registration.id, registration);
    }

    fn topic_mut(&mut self, record: &'static str, id: Uuid) -> Result<&mut Topic, ReplayError> {
        self.topics.get_mut(&id).ok_or_else(|| ReplayError::Unknown { record, what: format!("topic {id}") })
    }

    fn set_partition(&mut self, r: &PartitionRecord, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        let directories = if r.directories.len() == r.replicas.len() {
            r.directories.clone()
        } else {
            vec![Uuid::ZERO; r.replicas.len()]
        };
        let partition = Partition {
            replicas: NodeId::from_wire(&r.replicas),
            directories,
            isr: NodeId::from_wire(&r.isr),
            elr: NodeId::from_wire(r.eligible_leader_replicas.as_deref().unwrap_or_default()),
            last_known_elr: NodeId::from_wire(r.last_known_elr.as_deref().unwrap_or_default()),
            removing: NodeId::from_wire(&r.removing_replicas),
            adding: NodeId::from_wire(&r.adding_replicas),
            leader: NodeId(r.leader),
            is_recovering: r.leader_recovery_state == leader_recovery_state::RECOVERING,
            leader_epoch: LeaderEpoch(r.leader_epoch),
            partition_epoch: r.partition_epoch,
            doubtful_epoch: crate::snapshot::doubtful_epoch(r),
        };
        self.topic_mut("PartitionRecord", r.topic_id)?.partitions.insert(r.partition_id, Box::new(partition));
        delta.partitions.insert(PartitionKey::new(r.topic_id, r.partition_id));
        Ok(())
    }

    fn change_partition(&mut self, r: &PartitionChangeRecord, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        let record = "PartitionChangeRecord";
        let topic = self.topic_mut(record, r.topic_id)?;
        let unknown =
            || ReplayError::Unknown { record, what: format!("partition {} of {}", r.partition_id, r.topic_id) };
        let partition = topic.partitions.get_mut(&r.partition_id).ok_or_else(unknown)?;
        let key = PartitionKey::new(r.topic_id, r.partition_id);
        if r.leader >= 0 {
            // A record does not repeat the recovery state of a partition that is still recovering.
            let stays_recovering = r.leader_recovery_state < 0 && partition.is_recovering;
            let is_unclean = r.leader_recovery_state == leader_recovery_state::RECOVERING
                || (stays_recovering
                    && partition.is_outsider(NodeId(r.leader))
                    && !partition.has_forgotten_leadership());
            delta.unclean_elections += u64::from(is_unclean);
            if is_unclean || !partition.has_leader() {
                partition.doubtful_epoch = partition.leader_epoch + 1;
            }
        }
        partition.merge(r);
        delta.partitions.insert(key);
        Ok(())
    }

    /// Returns a topic whose name differs from `name` at most in periods and underscores, which metric names do not tell apart.
    pub fn colliding_topic(&self, name: &str) -> Option<&str> {
        let from = (name.replace('.', "_"), String::new());
        let dotted = self.dotted_names.range(&from..).next().filter(|(unified, _)| *unified == from.0);
        dotted.map(|(_, name)| name.as_str()).or_else(|| Some(self.topic_ids.get_key_value(&from.0)?.0))
    }

    fn remove_topic(&mut self, id: Uuid, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        let unknown = || ReplayError::Unknown { record: "RemoveTopicRecord", what: format!("topic {id}") };
        let topic = self.topics.remove(&id).ok_or_else(unknown)?;
        self.topic_ids.remove(&topic.name);
        self.mirrors.remove_topic(id);
        self.configs.remove(&ConfigResource::topic(&topic.name));
        if let Some(name) = dotted_name(&topic.name) {
            self.dotted_names.remove(&name);
        }
        for number in topic.partitions.keys() {
            delta.partitions.remove(&PartitionKey::new(id, *number));
        }
        delta.topics_created.remove(&id);
        delta.topics_deleted.insert(id, topic);
        Ok(())
    }

    fn set_config(&mut self, r: &ConfigRecord<'_>, delta: &mut MetadataDelta) {
        let resource = ConfigResource { kind: r.resource_type, name: owned(&r.resource_name) };
        let entries = self.configs.entry(resource.clone()).or_default();
        let old = match &r.value {
            Some(value) => entries.insert(owned(&r.name), owned(value)),
            None => entries.remove(r.name.as_ref()),
        };
        if resource.kind == protocol::enums::config_resource_type::GROUP {
            let bytes =
                |value: Option<&str>| value.map_or(0, |value| 64 + resource.name.len() + r.name.len() + value.len());
            self.group_config_bytes = self.group_config_bytes + bytes(r.value.as_deref()) - bytes(old.as_deref());
        }
        if entries.is_empty() {
            self.configs.remove(&resource);
        }
        self.choosers.apply(r);
        delta.configs.insert(resource);
    }

    fn set_quota(&mut self, r: &ClientQuotaRecord<'_>) {
        // Sorting gives each entity one key, whatever the order of its parts in the record.
        let mut entity: QuotaEntity =
            r.entity.iter().map(|e| (owned(&e.entity_type), e.entity_name.as_deref().map(owned))).collect();
        entity.sort();
        let quotas = self.quotas.entry(entity.clone()).or_default();
        if r.remove {
            quotas.remove(r.key.as_ref());
        } else {
            quotas.insert(owned(&r.key), r.value);
        }
        if quotas.is_empty() {
            self.quotas.remove(&entity);
        }
    }

    fn clear_elr(&mut self, topic: &str, delta: &mut MetadataDelta) -> Result<(), ReplayError> {
        let ids: Vec<Uuid> = if topic.is_empty() {
            self.topics.keys().copied().collect()
        } else {
            let unknown = || ReplayError::Unknown { record: "ClearElrRecord", what: format!("topic {topic}") };
            vec![*self.topic_ids.get(topic).ok_or_else(unknown)?]
        };
        for id in ids {
            let Some(topic) = self.topics.get_mut(&id) else { continue };
            for (number, partition) in &mut topic.partitions {
                if partition.elr.is_empty() && partition.last_known_elr.is_empty() {
                    continue;
                }
                partition.elr.clear();
                partition.last_known_elr.clear();
                partition.partition_epoch += 1;
                delta.partitions.insert(PartitionKey::new(id, *number));
            }
        }
        Ok(())
    }
}

impl Partition {
    /// Whether only an unclean election can make this replica the leader.
    pub fn is_outsider(&self, replica: NodeId) -> bool {
        !self.isr.contains(&replica) && !self.elr.contains(&replica)
    }

    /// Applies a change, like `PartitionRegistration.merge`. Every change bumps the partition epoch. A change that
    /// names a leader also bumps the leader epoch, even if the leader stays the same.
    pub fn merge(&mut self, r: &PartitionChangeRecord) {
        if let Some(replicas) = &r.replicas {
            if replicas.len() != self.directories.len() && r.directories.is_none() {
                self.directories = vec![Uuid::ZERO; replicas.len()];
            }
            self.replicas = NodeId::from_wire(replicas);
        }
        if let Some(directories) = &r.directories {
            self.directories.clone_from(directories);
        }
        if let Some(isr) = &r.isr {
            self.isr = NodeId::from_wire(isr);
        }
        if let Some(elr) = &r.eligible_leader_replicas {
            self.elr = NodeId::from_wire(elr);
        }
        if let Some(elr) = &r.last_known_elr {
            self.last_known_elr = NodeId::from_wire(elr);
        }
        if let Some(removing) = &r.removing_replicas {
            self.removing = NodeId::from_wire(removing);
        }
        if let Some(adding) = &r.adding_replicas {
            self.adding = NodeId::from_wire(adding);
        }
        if r.leader != LEADER_UNCHANGED {
            self.leader = NodeId(r.leader);
            self.leader_epoch += 1;
        }
        if r.leader_recovery_state >= 0 {
            self.is_recovering = r.leader_recovery_state == leader_recovery_state::RECOVERING;
        }
        self.partition_epoch += 1;
    }
}

fn change_registration(broker: &mut BrokerRegistration, r: &BrokerRegistrationChangeRecord) {
    match r.fenced {
        1 => broker.fenced = true,
        -1 => broker.fenced = false,
        _ => {}
    }
    match r.in_controlled_shutdown {
        1 => broker.in_controlled_shutdown = true,
        -1 => broker.in_controlled_shutdown = false,
        _ => {}
    }
    if !r.log_dirs.is_empty() {
        broker.log_dirs.clone_from(&r.log_dirs);
    }
    if r.cordoned_log_dirs.is_some() {
        broker.cordoned_log_dirs.clone_from(&r.cordoned_log_dirs);
    }
}
