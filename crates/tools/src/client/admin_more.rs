//! More calls of Kafka's admin client: configurations, features, elections, directories, deletion of records.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::enums::{config_operation, config_resource_type, election_type, upgrade_type};
use protocol::error::ErrorCode;
use protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use protocol::messages::update_features_request::FeatureUpdateKey;
use protocol::messages::*;

use super::admin::{REQUEST_TIMEOUT_MS, incomplete, outcome};
use super::consumer::TopicPartition;
use super::metadata::Broker;
use super::{Address, Client, ClientError, ClusterNode, Target};

/// A configuration resource. `kind` is the protocol's resource type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    pub kind: i8,
    pub name: String,
}

impl Resource {
    pub const TOPIC: i8 = config_resource_type::TOPIC;
    pub const BROKER: i8 = config_resource_type::BROKER;
    pub const BROKER_LOGGER: i8 = config_resource_type::BROKER_LOGGER;
    pub const CLIENT_METRICS: i8 = config_resource_type::CLIENT_METRICS;
    pub const GROUP: i8 = config_resource_type::GROUP;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigDescription {
    pub name: String,
    pub value: Option<String>,
    pub source: i8,
    pub sensitive: bool,
    /// Source, name and value.
    pub synonyms: Vec<(i8, String, Option<String>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Election {
    Preferred = election_type::PREFERRED,
    Unclean = election_type::UNCLEAN,
}

pub type ElectionResult = (TopicPartition, Result<(), ClientError>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Upgrade {
    Upgrade = upgrade_type::UPGRADE,
    SafeDowngrade = upgrade_type::SAFE_DOWNGRADE,
    UnsafeDowngrade = upgrade_type::UNSAFE_DOWNGRADE,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureUpdate {
    pub name: String,
    pub level: i16,
    pub upgrade: Upgrade,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureLevels {
    /// The lowest and highest supported level of each feature.
    pub supported: BTreeMap<String, (i16, i16)>,
    pub finalized: BTreeMap<String, i16>,
    pub epoch: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDir {
    pub path: String,
    pub error: Option<ErrorCode>,
    /// Topic, partition, size, lag, and whether it is a future replica.
    pub replicas: Vec<(String, i32, i64, i64, bool)>,
}

impl Client {
    /// Discovers the addresses of the brokers or controllers and returns their ids.
    pub fn learn_nodes(&mut self) -> Result<Vec<i32>, ClientError> {
        let nodes = self.describe_cluster(false)?.nodes;
        Ok(self.learn(&nodes))
    }

    pub(crate) fn learn(&mut self, nodes: &[ClusterNode]) -> Vec<i32> {
        for node in nodes {
            let Ok(port) = u16::try_from(node.port) else { continue };
            let address = Address { host: node.host.clone(), port };
            self.metadata.brokers.insert(node.id, Broker { address, rack: node.rack.clone() });
        }
        let mut ids: Vec<i32> = nodes.iter().map(|node| node.id).collect();
        ids.sort_unstable();
        ids
    }

    /// Requests about a broker's configuration or loggers go to that broker. Any node serves the other resources.
    fn owner_of(&mut self, resource: &Resource) -> Result<Target, ClientError> {
        let is_own = [Resource::BROKER, Resource::BROKER_LOGGER].contains(&resource.kind);
        match resource.name.parse() {
            Ok(id) if is_own => {
                self.learn_nodes()?;
                Ok(Target::Broker(id))
            }
            _ => Ok(Target::Any),
        }
    }

    pub fn describe_configs(&mut self, resource: &Resource) -> Result<Vec<ConfigDescription>, ClientError> {
        let target = self.owner_of(resource)?;
        self.describe_configs_at(target, resource)
    }

    /// Returns `None` if the user may not describe the topic's settings, or no broker answers.
    pub fn cleanup_policy(&mut self, topic: &str) -> Option<String> {
        let configs = self.describe_configs(&Resource { kind: Resource::TOPIC, name: topic.to_owned() }).ok()?;
        configs.into_iter().find(|config| config.name == "cleanup.policy")?.value
    }

    pub fn may_be_compacted(&mut self, topic: &str) -> bool {
        self.cleanup_policy(topic).is_none_or(|policy| policy.contains("compact"))
    }

    /// Asks each unfenced broker with a replica of the topic, because their defaults may differ. A silent broker has no entries. The
    /// client must have the topic's metadata.
    pub fn topic_configs_by_broker(&mut self, topic: &str) -> Result<Vec<(i32, Vec<ConfigDescription>)>, ClientError> {
        let partitions = self.metadata.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.values());
        let replicas = partitions.flat_map(|partition| &partition.replicas).copied();
        let brokers: std::collections::BTreeSet<i32> =
            replicas.filter(|id| self.metadata.brokers.contains_key(id)).collect();
        let resource = Resource { kind: Resource::TOPIC, name: topic.to_owned() };
        let describe = |id| match self.describe_configs_at(Target::Broker(id), &resource) {
            Err(error) if error.is_transient() => Ok((id, Vec::new())),
            configs => Ok((id, configs?)),
        };
        brokers.into_iter().map(describe).collect()
    }

    fn describe_configs_at(
        &mut self,
        target: Target,
        resource: &Resource,
    ) -> Result<Vec<ConfigDescription>, ClientError> {
        let build = |_: i16| DescribeConfigsRequest {
            resources: vec![DescribeConfigsResource {
                resource_type: resource.kind,
                resource_name: resource.name.as_str().into(),
                configuration_keys: None,
                ..Default::default()
            }],
            include_synonyms: true,
            ..Default::default()
        };
        let answer = self.call("describeConfigs", target, build, |_| ErrorCode::None)?;
        let response = answer.get()?;
        let result = response.results.first().ok_or_else(|| incomplete("DescribeConfigs"))?;
        outcome(result.error_code, result.error_message.as_deref())?;
        let text = |value: &Option<protocol::wire::Str<'_>>| value.as_deref().map(str::to_owned);
        let entries = result.configs.iter().map(|config| ConfigDescription {
            name: config.name.to_string(),
            value: text(&config.value),
            source: config.config_source,
            sensitive: config.is_sensitive,
            synonyms: config.synonyms.iter().map(|s| (s.source, s.name.to_string(), text(&s.value))).collect(),
        });
        Ok(entries.collect())
    }

    /// Deletes some keys and sets others, as one change.
    pub fn alter_configs(
        &mut self,
        resource: &Resource,
        delete: &[String],
        set: &[(String, String)],
    ) -> Result<(), ClientError> {
        let deletions = delete.iter().map(|name| (name.as_str(), config_operation::DELETE, ""));
        let settings = set.iter().map(|(name, value)| (name.as_str(), config_operation::SET, value.as_str()));
        self.change_configs(resource, &deletions.chain(settings).collect::<Vec<_>>())
    }

    /// Each change has a key, an operation and a value.
    pub fn change_configs(&mut self, resource: &Resource, changes: &[(&str, i8, &str)]) -> Result<(), ClientError> {
        let build = |_: i16| IncrementalAlterConfigsRequest {
            resources: vec![AlterConfigsResource {
                resource_type: resource.kind,
                resource_name: resource.name.as_str().into(),
                configs: changes
                    .iter()
                    .map(|(name, operation, value)| AlterableConfig {
                        name: (*name).into(),
                        config_operation: *operation,
                        value: Some((*value).into()),
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            }],
            ..Default::default()
        };
        // Kafka's brokers reject changes meant for another broker. If that broker is offline, any node is asked.
        let target = match self.owner_of(resource)? {
            Target::Broker(id) if !self.metadata.brokers.contains_key(&id) => Target::Any,
            target => target,
        };
        let answer = self.call("incrementalAlterConfigs", target, build, |response| {
            // A missing topic is not retried.
            match response.responses.first().map_or(ErrorCode::None, |r| ErrorCode::from_i16(r.error_code)) {
                ErrorCode::UnknownTopicOrPartition => ErrorCode::None,
                code => code,
            }
        })?;
        let response = answer.get()?;
        let result = response.responses.first().ok_or_else(|| incomplete("IncrementalAlterConfigs"))?;
        outcome(result.error_code, result.error_message.as_deref())
    }

    /// Names of the resources of one kind that have configurations.
    pub fn config_resources(&mut self, kind: i8) -> Result<Vec<String>, ClientError> {
        let build = |_: i16| ListConfigResourcesRequest { resource_types: vec![kind], ..Default::default() };
        let answer =
            self.call("listConfigResources", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let of_kind = response.config_resources.iter().filter(|r| r.resource_type == kind);
        Ok(of_kind.map(|r| r.resource_name.to_string()).collect())
    }

    /// Returns the ids of all groups. The list is empty if they lack ListGroups.
    pub fn group_ids(&mut self) -> Result<Vec<String>, ClientError> {
        if !self.supports(ApiKey::ListGroups)? {
            return Ok(vec![]);
        }
        Ok(self.list_groups(&[], &[])?.into_iter().map(|group| group.group_id).collect())
    }

    /// Returns the feature levels that `node` reports, or any node if it is `None`.
    pub fn describe_features(&mut self, node: Option<i32>) -> Result<FeatureLevels, ClientError> {
        let target = match node {
            Some(id) => {
                self.learn_nodes()?;
                Target::Broker(id)
            }
            None => Target::Any,
        };
        let build = |_: i16| ApiVersionsRequest {
            client_software_name: "zwirn".into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let answer =
            self.call("describeFeatures", target, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let supported = response.supported_features.iter();
        let finalized = response.finalized_features.iter();
        Ok(FeatureLevels {
            supported: supported.map(|f| (f.name.to_string(), (f.min_version, f.max_version))).collect(),
            finalized: finalized.map(|f| (f.name.to_string(), f.max_version_level)).collect(),
            epoch: (response.finalized_features_epoch >= 0).then_some(response.finalized_features_epoch),
        })
    }

    /// The updates are atomic, so one error applies to all of them.
    pub fn update_features(&mut self, updates: &[FeatureUpdate], dry_run: bool) -> Result<(), ClientError> {
        let build = |version: i16| FeatureUpdates { updates, dry_run, version }.request();
        let answer =
            self.call("updateFeatures", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())?;
        let failed = response.results.iter().find(|result| result.error_code != 0);
        failed.map_or(Ok(()), |result| outcome(result.error_code, result.error_message.as_deref()))
    }

    /// `None`: every partition that needs an election.
    pub fn elect_leaders(
        &mut self,
        election: Election,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<ElectionResult>, ClientError> {
        let build = |_: i16| ElectLeadersRequest {
            election_type: election as i8,
            topic_partitions: partitions.map(|partitions| {
                let mut topics: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
                for (topic, partition) in partitions {
                    topics.entry(topic).or_default().push(*partition);
                }
                let topics = topics.into_iter().map(|(topic, partitions)| elect_leaders_request::TopicPartitions {
                    topic: topic.into(),
                    partitions,
                    ..Default::default()
                });
                topics.collect()
            }),
            timeout_ms: REQUEST_TIMEOUT_MS,
            ..Default::default()
        };
        let answer =
            self.call("electLeaders", Target::Any, build, |response| ErrorCode::from_i16(response.error_code))?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let mut out = Vec::new();
        for topic in &response.replica_election_results {
            for result in &topic.partition_result {
                let key = (topic.topic.to_string(), result.partition_id);
                out.push((key, outcome(result.error_code, result.error_message.as_deref())));
            }
        }
        Ok(out)
    }

    pub fn describe_log_dirs(&mut self, broker: i32) -> Result<Vec<LogDir>, ClientError> {
        let build = |_: i16| DescribeLogDirsRequest { topics: None, ..Default::default() };
        let answer = self.call("describeLogDirs", Target::Broker(broker), build, |response| {
            ErrorCode::from_i16(response.error_code)
        })?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let dirs = response.results.iter().map(|dir| LogDir {
            path: dir.log_dir.to_string(),
            error: Some(ErrorCode::from_i16(dir.error_code)).filter(|code| *code != ErrorCode::None),
            replicas: dir
                .topics
                .iter()
                .flat_map(|topic| {
                    topic.partitions.iter().map(|p| {
                        let name = topic.name.to_string();
                        (name, p.partition_index, p.partition_size, p.offset_lag, p.is_future_key)
                    })
                })
                .collect(),
        });
        Ok(dirs.collect())
    }

    /// Deletes records on the leader and returns the new low watermark. `offset` −1 means the high watermark.
    pub fn delete_records(&mut self, topic: &str, partition: i32, offset: i64) -> Result<i64, ClientError> {
        let leader = self.metadata.leader(topic, partition);
        let leader = leader.ok_or_else(|| {
            let known = self.metadata.partition(topic, partition).is_some();
            let code = if known { ErrorCode::LeaderNotAvailable } else { ErrorCode::UnknownTopicOrPartition };
            ClientError::server(code, None)
        })?;
        let build = |_: i16| DeleteRecordsRequest {
            topics: vec![DeleteRecordsTopic {
                name: topic.into(),
                partitions: vec![DeleteRecordsPartition { partition_index: partition, offset, ..Default::default() }],
                ..Default::default()
            }],
            timeout_ms: REQUEST_TIMEOUT_MS,
            ..Default::default()
        };
        let answer = self.once(Target::Broker(leader), build)?;
        let response = answer.get()?;
        let result = response.topics.first().and_then(|topic| topic.partitions.first());
        let result = result.ok_or_else(|| incomplete("DeleteRecords"))?;
        outcome(result.error_code, None)?;
        Ok(result.low_watermark)
    }
}

struct FeatureUpdates<'a> {
    updates: &'a [FeatureUpdate],
    dry_run: bool,
    version: i16,
}

impl<'a> FeatureUpdates<'a> {
    fn request(&self) -> UpdateFeaturesRequest<'a> {
        let update = |update: &'a FeatureUpdate| FeatureUpdateKey {
            feature: update.name.as_str().into(),
            max_version_level: update.level,
            // Version 0 has only the `allow_downgrade` flag.
            allow_downgrade: self.version < FeatureUpdateKey::UPGRADE_TYPE_SINCE && update.upgrade != Upgrade::Upgrade,
            upgrade_type: update.upgrade as i8,
            ..Default::default()
        };
        UpdateFeaturesRequest {
            timeout_ms: REQUEST_TIMEOUT_MS,
            feature_updates: self.updates.iter().map(update).collect(),
            validate_only: self.dry_run,
            ..Default::default()
        }
    }
}
