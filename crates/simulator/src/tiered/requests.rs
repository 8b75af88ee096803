//! An operator's requests. The caller looks at the cluster to learn whether they had an effect.

use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::enums::config_resource_type;
use protocol::messages::*;
use protocol::wire::Uuid;

use super::ARCHIVE;
use crate::client::{ClientRequest, PARTITIONS, To, frame};

const TIMEOUT_MS: i32 = 1_000;

#[derive(Clone, Copy)]
pub enum Election {
    Preferred = 0,
    Unclean = 1,
}

fn request(to: To, key: ApiKey, version: i16, message: &impl Message) -> ClientRequest {
    ClientRequest::new(to, key, frame(key, version, message))
}

pub fn create_archive(replication_factor: i16, configs: &[(&'static str, String)]) -> ClientRequest {
    use create_topics_request::{CreatableTopic, CreatableTopicConfig};
    let configs = configs.iter().map(|(name, value)| CreatableTopicConfig {
        name: (*name).into(),
        value: Some(value.into()),
        ..Default::default()
    });
    let (name, configs) = (ARCHIVE.into(), configs.collect());
    let topics =
        vec![CreatableTopic { name, num_partitions: PARTITIONS, replication_factor, configs, ..Default::default() }];
    let message = CreateTopicsRequest { topics, timeout_ms: TIMEOUT_MS, ..Default::default() };
    request(To::AnyNode, ApiKey::CreateTopics, 7, &message)
}

pub fn delete_topic(topic_id: Uuid) -> ClientRequest {
    let topics = vec![delete_topics_request::DeleteTopicState { topic_id, ..Default::default() }];
    let message = DeleteTopicsRequest { topics, timeout_ms: TIMEOUT_MS, ..Default::default() };
    request(To::AnyNode, ApiKey::DeleteTopics, 6, &message)
}

/// Takes [`ARCHIVE`] out of tiered storage with the deletion of its remote records, or makes it tiered again.
pub fn set_tiered(is_tiered: bool) -> ClientRequest {
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
    let config = |(name, value): (&'static str, bool)| AlterableConfig {
        name: name.into(),
        value: Some(value.to_string().into()),
        ..Default::default()
    };
    let resources = vec![AlterConfigsResource {
        resource_type: config_resource_type::TOPIC,
        resource_name: ARCHIVE.into(),
        configs: [("remote.storage.enable", is_tiered), ("remote.log.delete.on.disable", !is_tiered)]
            .map(config)
            .into(),
        ..Default::default()
    }];
    let message = IncrementalAlterConfigsRequest { resources, ..Default::default() };
    request(To::AnyNode, ApiKey::IncrementalAlterConfigs, 1, &message)
}

pub fn delete_records(leader: i32, partition_index: i32, offset: i64) -> ClientRequest {
    use delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
    let partitions = vec![DeleteRecordsPartition { partition_index, offset, ..Default::default() }];
    let topics = vec![DeleteRecordsTopic { name: ARCHIVE.into(), partitions, ..Default::default() }];
    let message = DeleteRecordsRequest { topics, timeout_ms: TIMEOUT_MS, ..Default::default() };
    request(To::Node(leader), ApiKey::DeleteRecords, 2, &message)
}

pub fn reassign((topic, partition_index): (&str, i32), replicas: Vec<i32>) -> ClientRequest {
    use alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
    let partitions = vec![ReassignablePartition { partition_index, replicas: Some(replicas), ..Default::default() }];
    let topics = vec![ReassignableTopic { name: topic.into(), partitions, ..Default::default() }];
    let message = AlterPartitionReassignmentsRequest { topics, timeout_ms: TIMEOUT_MS, ..Default::default() };
    request(To::AnyNode, ApiKey::AlterPartitionReassignments, 1, &message)
}

pub fn elect((topic, partition): (&str, i32), election: Election) -> ClientRequest {
    let topic = elect_leaders_request::TopicPartitions {
        topic: topic.into(),
        partitions: vec![partition],
        ..Default::default()
    };
    let message = ElectLeadersRequest {
        election_type: election as i8,
        topic_partitions: Some(vec![topic]),
        ..Default::default()
    };
    request(To::AnyNode, ApiKey::ElectLeaders, 2, &message)
}

pub fn move_replica(node: i32, (topic, partition): (&str, i32), dir: &str) -> ClientRequest {
    use alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};
    let topics =
        vec![AlterReplicaLogDirTopic { name: topic.into(), partitions: vec![partition], ..Default::default() }];
    let dirs = vec![AlterReplicaLogDir { path: dir.into(), topics, ..Default::default() }];
    request(To::Node(node), ApiKey::AlterReplicaLogDirs, 2, &AlterReplicaLogDirsRequest { dirs, ..Default::default() })
}
