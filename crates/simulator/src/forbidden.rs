//! What no client is allowed: each must be refused, by every node and at any time, and leave nothing behind.

use broker::Node;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::create_acls_request::AclCreation;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{
    CreateAclsRequest, CreateTopicsRequest, DeleteTopicsRequest, OffsetCommitRequest, ProduceRequest,
};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Records;
use security::acl::{Operation, Permission, ResourceType, WILDCARD};

use crate::checkers::Checkers;
use crate::client::{Answer, Question, TOPIC, To, decoded, frame};
use crate::keeper::{CLIENTS, VAULT};

const LOOT: &str = "loot";
const STRANGERS: &str = "strangers";
/// The last one in which topics are named.
const PRODUCE_VERSION: i16 = 12;
const COMMIT_VERSION: i16 = 9;
const CREATE_VERSION: i16 = 7;
const DELETE_VERSION: i16 = 5;
const ACLS_VERSION: i16 = 3;

#[derive(Clone, Copy, Debug)]
pub enum Deed {
    Write,
    Commit,
    Create,
    Delete,
    Allow,
}

impl Deed {
    pub fn any(rng: &mut fastrand::Rng) -> Deed {
        [Deed::Write, Deed::Commit, Deed::Create, Deed::Delete, Deed::Allow][rng.usize(0..5)]
    }

    pub fn question(self, to: To) -> Question {
        let (key, frame) = match self {
            Deed::Write => (ApiKey::Produce, write()),
            Deed::Commit => (ApiKey::OffsetCommit, commit()),
            Deed::Create => {
                let topic = CreatableTopic {
                    name: LOOT.into(),
                    num_partitions: 1,
                    replication_factor: 1,
                    ..Default::default()
                };
                let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
                (ApiKey::CreateTopics, frame(ApiKey::CreateTopics, CREATE_VERSION, &request))
            }
            Deed::Delete => {
                let request =
                    DeleteTopicsRequest { topic_names: vec![VAULT.into()], timeout_ms: 1_000, ..Default::default() };
                (ApiKey::DeleteTopics, frame(ApiKey::DeleteTopics, DELETE_VERSION, &request))
            }
            Deed::Allow => (ApiKey::CreateAcls, allow()),
        };
        Question::new(to, key, frame)
    }

    pub fn on_answer(self, answer: &Answer<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let bytes = answer.frame;
        let code = match self {
            Deed::Write => {
                let response = decoded::<ProduceRequest<'_>>(bytes, PRODUCE_VERSION)?;
                let part = response.responses.first().and_then(|topic| topic.partition_responses.first());
                part.map(|part| part.error_code)
            }
            Deed::Commit => {
                let response = decoded::<OffsetCommitRequest<'_>>(bytes, COMMIT_VERSION)?;
                let part = response.topics.first().and_then(|topic| topic.partitions.first());
                part.map(|part| part.error_code)
            }
            Deed::Create => {
                let response = decoded::<CreateTopicsRequest<'_>>(bytes, CREATE_VERSION)?;
                response.topics.first().map(|topic| topic.error_code)
            }
            Deed::Delete => {
                let response = decoded::<DeleteTopicsRequest<'_>>(bytes, DELETE_VERSION)?;
                response.responses.first().map(|topic| topic.error_code)
            }
            Deed::Allow => {
                let response = decoded::<CreateAclsRequest<'_>>(bytes, ACLS_VERSION)?;
                response.results.first().map(|result| result.error_code)
            }
        };
        match ErrorCode::from_i16(code.ok_or("an answer about nothing")?) {
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed => Ok(()),
            // Whoever says so has decided nothing.
            error @ (ErrorCode::NotLeaderOrFollower | ErrorCode::NotController | ErrorCode::RequestTimedOut) => {
                Err(error.to_string())
            }
            error => {
                checkers.violation(format!("node {} does not refuse to {self:?}, but says {error}", answer.node));
                Ok(())
            }
        }
    }
}

fn write() -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(0, None, Some(b"graffiti"), &[]);
    let records = Some(Records::Inline(builder.build().into()));
    let data = PartitionProduceData { index: 0, records, ..Default::default() };
    let topic = TopicProduceData { name: VAULT.into(), partition_data: vec![data], ..Default::default() };
    let request = ProduceRequest { acks: -1, timeout_ms: 1_000, topic_data: vec![topic], ..Default::default() };
    frame(ApiKey::Produce, PRODUCE_VERSION, &request)
}

/// Of a topic that everybody may read, for a group that nobody may be in.
fn commit() -> Vec<u8> {
    let part = OffsetCommitRequestPartition { partition_index: 0, committed_offset: 1, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: TOPIC.into(), partitions: vec![part], ..Default::default() };
    let request = OffsetCommitRequest { group_id: STRANGERS.into(), topics: vec![topic], ..Default::default() };
    frame(ApiKey::OffsetCommit, COMMIT_VERSION, &request)
}

fn allow() -> Vec<u8> {
    let creation = AclCreation {
        resource_type: ResourceType::Topic as i8,
        resource_name: VAULT.into(),
        principal: CLIENTS.into(),
        host: WILDCARD.into(),
        operation: Operation::All as i8,
        permission_type: Permission::Allow as i8,
        ..Default::default()
    };
    let request = CreateAclsRequest { creations: vec![creation], ..Default::default() };
    frame(ApiKey::CreateAcls, ACLS_VERSION, &request)
}

/// Whether something came of it after all.
pub fn check(node: &Node, violations: &mut Vec<String>) {
    let status = node.status();
    let (id, image) = (status.node_id, node.image());
    if image.topic(LOOT).is_some() || (status.is_ready() && image.topic(VAULT).is_none()) {
        violations.push(format!("node {id} has topics created or deleted by somebody who may not"));
    }
    let mut partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
    if partitions.any(|partition| partition.topic == VAULT && partition.log_end > 0) {
        violations.push(format!("node {id} has records of somebody who may not write"));
    }
    if node.group_status().iter().any(|group| group.group == STRANGERS) {
        violations.push(format!("node {id} knows a group that nobody may be in"));
    }
}
