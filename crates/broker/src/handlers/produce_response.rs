//! Builds the response to a produce request.

use protocol::error::ErrorCode;
use protocol::messages::ProduceResponse;
use protocol::messages::produce_request::TopicProduceData;
use protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse,
};
use protocol::records::{BatchHeader, ValidationError};
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use replication::{Access, Partition};
use storage::AppendInfo;

use crate::gateway::{Gateway, Reply};
use crate::limits::Limit;
use crate::replicas::{ProduceWait, Replicas};
use crate::topics::leader_hint;
use crate::world::World;

pub(super) struct AppendRejection {
    pub code: ErrorCode,
    pub error: Option<ValidationError>,
}

impl AppendRejection {
    /// Kafka returns the log start offset if the log itself rejected the batch, except with these errors
    /// (`ReplicaManager.appendToLocalLog`).
    fn reached_log(&self) -> bool {
        let is_told = !matches!(
            self.code,
            ErrorCode::UnknownTopicOrPartition
                | ErrorCode::UnknownTopicId
                | ErrorCode::NotLeaderOrFollower
                | ErrorCode::MessageTooLarge
                | ErrorCode::RecordListTooLarge
                | ErrorCode::CorruptMessage
                | ErrorCode::KafkaStorageError
                | ErrorCode::InvalidRequiredAcks
                | ErrorCode::TransactionalIdAuthorizationFailed
                | ErrorCode::TopicAuthorizationFailed
                | ErrorCode::InvalidTopicException
        );
        is_told && self.error.as_ref().is_none_or(|error| !error.is_request_level)
    }

    /// librdkafka would fail its records after THROTTLING_QUOTA_EXCEEDED.
    pub fn at_limit(limit: Limit) -> Self {
        AppendRejection::with_message(ErrorCode::KafkaStorageError, limit.to_string())
    }

    /// A producer may wait for a switchover, which can be canceled. An open transaction would delay it, so its producer has to abort.
    #[cold]
    pub fn read_only(partition: &Partition, batch: &[u8], world: &World<'_>) -> Self {
        let is_transactional = BatchHeader::parse(batch).is_ok_and(|header| header.is_transactional());
        let (code, state) = match partition.access() {
            Access::Fenced if is_transactional => (ErrorCode::PolicyViolation, "is moving it to another cluster"),
            Access::Fenced => (ErrorCode::LeaderNotAvailable, "is moving it to another cluster"),
            Access::Promoting => (ErrorCode::LeaderNotAvailable, "has not finished its failover"),
            _ => (ErrorCode::PolicyViolation, "copies it from another cluster"),
        };
        let (topic, mirror) = (&partition.topic, world.image.mirrors.owner_of(partition.key).unwrap_or_default());
        AppendRejection::with_message(
            code,
            format!("The topic {topic} is read-only, because the mirror {mirror} {state}."),
        )
    }

    fn with_message(code: ErrorCode, message: String) -> Self {
        let message = Some(message);
        AppendRejection {
            code,
            error: Some(ValidationError { code, message, faults: Vec::new(), is_request_level: true }),
        }
    }

    pub fn before_log(code: ErrorCode) -> Self {
        let error = ValidationError { code, message: None, faults: Vec::new(), is_request_level: true };
        AppendRejection { code, error: Some(error) }
    }
}

impl From<ErrorCode> for AppendRejection {
    fn from(code: ErrorCode) -> Self {
        AppendRejection { code, error: None }
    }
}

pub(super) fn partition_response(
    key: PartitionKey,
    result: Result<(AppendInfo, Offset), AppendRejection>,
    replicas: &Replicas,
) -> PartitionProduceResponse<'static> {
    match result {
        Ok((info, log_start_offset)) => PartitionProduceResponse {
            index: key.partition,
            base_offset: info.first_offset.0,
            log_append_time_ms: info.log_append_time,
            log_start_offset: log_start_offset.0,
            ..Default::default()
        },
        Err(refused) => {
            let partition = replicas.get(key).filter(|_| refused.reached_log());
            refused_part(key.partition, refused, partition.map_or(Offset::NONE, |p| p.log().log_start_offset()))
        }
    }
}

/// Builds the response, with the new leaders' addresses where the producer asked the wrong broker.
pub(crate) fn respond(wait: ProduceWait, world: &World<'_>, gateway: &Gateway) -> Reply {
    let ProduceWait { reply, listener, mut response, .. } = wait;
    if reply.version >= ProduceResponse::NODE_ENDPOINTS_SINCE {
        let mut endpoints: Vec<NodeEndpoint<'static>> = Vec::new();
        for topic in &mut response.responses {
            let id = world.image.topic_ids.get(topic.name.as_ref()).copied().unwrap_or(topic.topic_id);
            for part in &mut topic.partition_responses {
                if part.error_code != ErrorCode::NotLeaderOrFollower as i16 {
                    continue;
                }
                let Some(hint) = leader_hint(
                    world.image,
                    PartitionKey::new(id, part.index),
                    gateway.listener_name(listener, world.config),
                ) else {
                    continue;
                };
                part.current_leader =
                    LeaderIdAndEpoch { leader_id: hint.leader.0, leader_epoch: hint.epoch.0, ..Default::default() };
                if endpoints.iter().all(|e| e.node_id != hint.leader.0) {
                    endpoints.push(NodeEndpoint {
                        node_id: hint.leader.0,
                        host: hint.host.into(),
                        port: hint.port,
                        rack: hint.rack.map(Into::into),
                        ..Default::default()
                    });
                }
            }
        }
        response.node_endpoints = endpoints;
    }
    let by_id = reply.version >= TopicProduceData::TOPIC_ID_SINCE;
    for topic in &mut response.responses {
        if by_id {
            topic.name = "".into();
        } else {
            topic.topic_id = Uuid::ZERO;
        }
    }
    reply.respond(&response)
}

fn refused_part(index: i32, refused: AppendRejection, log_start_offset: Offset) -> PartitionProduceResponse<'static> {
    let mut part = PartitionProduceResponse {
        index,
        error_code: refused.code.into(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: log_start_offset.0,
        ..Default::default()
    };
    if let Some(error) = refused.error {
        part.error_message = error.message.map(Into::into);
        part.record_errors = error
            .faults
            .into_iter()
            .map(|fault| BatchIndexAndErrorMessage {
                batch_index: fault.index,
                batch_index_error_message: Some(fault.message.into()),
                ..Default::default()
            })
            .collect();
    }
    part
}
