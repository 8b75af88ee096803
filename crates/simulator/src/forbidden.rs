//! Operations that no client is authorized for. Every node must refuse them at all times, and they
//! must have no effect.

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

use crate::acl_admin::{CLIENTS, HIDDEN_TOPIC};
use crate::checkers::{Checker, Checkers, Violations};
use crate::client::{ClientRequest, Reply, TOPIC, To, decoded, frame};

const FORBIDDEN_TOPIC: &str = "loot";
const FORBIDDEN_GROUP: &str = "strangers";
/// The last version that identifies topics by name.
const PRODUCE_VERSION: i16 = 12;
const COMMIT_VERSION: i16 = 9;
const CREATE_VERSION: i16 = 7;
const DELETE_VERSION: i16 = 5;
const ACLS_VERSION: i16 = 3;

#[derive(Clone, Copy, Debug)]
pub enum ForbiddenOperation {
    Write,
    Commit,
    Create,
    Delete,
    Allow,
}

impl ForbiddenOperation {
    pub fn any(rng: &mut fastrand::Rng) -> ForbiddenOperation {
        [
            ForbiddenOperation::Write,
            ForbiddenOperation::Commit,
            ForbiddenOperation::Create,
            ForbiddenOperation::Delete,
            ForbiddenOperation::Allow,
        ][rng.usize(0..5)]
    }

    pub fn client_request(self, to: To) -> ClientRequest {
        let (key, frame) = match self {
            ForbiddenOperation::Write => (ApiKey::Produce, write()),
            ForbiddenOperation::Commit => (ApiKey::OffsetCommit, commit()),
            ForbiddenOperation::Create => {
                let topic = CreatableTopic {
                    name: FORBIDDEN_TOPIC.into(),
                    num_partitions: 1,
                    replication_factor: 1,
                    ..Default::default()
                };
                let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
                (ApiKey::CreateTopics, frame(ApiKey::CreateTopics, CREATE_VERSION, &request))
            }
            ForbiddenOperation::Delete => {
                let request = DeleteTopicsRequest {
                    topic_names: vec![HIDDEN_TOPIC.into()],
                    timeout_ms: 1_000,
                    ..Default::default()
                };
                (ApiKey::DeleteTopics, frame(ApiKey::DeleteTopics, DELETE_VERSION, &request))
            }
            ForbiddenOperation::Allow => (ApiKey::CreateAcls, allow()),
        };
        ClientRequest::new(to, key, frame)
    }

    pub fn on_response(self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let bytes = reply.frame;
        let code = match self {
            ForbiddenOperation::Write => {
                let response = decoded::<ProduceRequest<'_>>(bytes, PRODUCE_VERSION)?;
                let part = response.responses.first().and_then(|topic| topic.partition_responses.first());
                part.map(|part| part.error_code)
            }
            ForbiddenOperation::Commit => {
                let response = decoded::<OffsetCommitRequest<'_>>(bytes, COMMIT_VERSION)?;
                let part = response.topics.first().and_then(|topic| topic.partitions.first());
                part.map(|part| part.error_code)
            }
            ForbiddenOperation::Create => {
                let response = decoded::<CreateTopicsRequest<'_>>(bytes, CREATE_VERSION)?;
                response.topics.first().map(|topic| topic.error_code)
            }
            ForbiddenOperation::Delete => {
                let response = decoded::<DeleteTopicsRequest<'_>>(bytes, DELETE_VERSION)?;
                response.responses.first().map(|topic| topic.error_code)
            }
            ForbiddenOperation::Allow => {
                let response = decoded::<CreateAclsRequest<'_>>(bytes, ACLS_VERSION)?;
                response.results.first().map(|result| result.error_code)
            }
        };
        match ErrorCode::from_i16(code.ok_or("the response is empty")?) {
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed => Ok(()),
            // These errors are not authorization decisions.
            error @ (ErrorCode::NotLeaderOrFollower | ErrorCode::NotController | ErrorCode::RequestTimedOut) => {
                Err(error.to_string())
            }
            error => {
                checkers.violation(
                    Checker::Acls,
                    format!("node {} answered the forbidden operation {self:?} with {error}", reply.node),
                );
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
    let topic = TopicProduceData { name: HIDDEN_TOPIC.into(), partition_data: vec![data], ..Default::default() };
    let request = ProduceRequest { acks: -1, timeout_ms: 1_000, topic_data: vec![topic], ..Default::default() };
    frame(ApiKey::Produce, PRODUCE_VERSION, &request)
}

/// Commits an offset of a readable topic for a group that no client may use.
fn commit() -> Vec<u8> {
    let part = OffsetCommitRequestPartition { partition_index: 0, committed_offset: 1, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: TOPIC.into(), partitions: vec![part], ..Default::default() };
    let request = OffsetCommitRequest { group_id: FORBIDDEN_GROUP.into(), topics: vec![topic], ..Default::default() };
    frame(ApiKey::OffsetCommit, COMMIT_VERSION, &request)
}

fn allow() -> Vec<u8> {
    let creation = AclCreation {
        resource_type: ResourceType::Topic as i8,
        resource_name: HIDDEN_TOPIC.into(),
        principal: CLIENTS.into(),
        host: WILDCARD.into(),
        operation: Operation::All as i8,
        permission_type: Permission::Allow as i8,
        ..Default::default()
    };
    let request = CreateAclsRequest { creations: vec![creation], ..Default::default() };
    frame(ApiKey::CreateAcls, ACLS_VERSION, &request)
}

/// Checks that no forbidden operation has had an effect.
pub fn check(node: &Node, violations: &mut Violations) {
    let status = node.status();
    let (id, image) = (status.node_id, node.image());
    if image.topic(FORBIDDEN_TOPIC).is_some() || (status.is_ready() && image.topic(HIDDEN_TOPIC).is_none()) {
        violations.report(Checker::Acls, format!("node {id} let an unauthorized client create or delete a topic"));
    }
    let mut partitions = status.broker.iter().flat_map(|broker| &broker.partitions);
    if partitions.any(|partition| partition.topic == HIDDEN_TOPIC && partition.log_end > 0) {
        violations.report(Checker::Acls, format!("node {id} has records from an unauthorized client"));
    }
    if node.group_status().iter().any(|group| group.group == FORBIDDEN_GROUP) {
        violations.report(Checker::Acls, format!("node {id} has a group that no client is authorized for"));
    }
}
