//! DescribeTopicPartitions (KIP-966): topics page by page, with eligible leader replicas.

use metadata::image::Topic;
use protocol::NodeId;
use protocol::error::ErrorCode;
use protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use protocol::messages::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
use security::acl::{Operation, ResourceType};

use super::metadata::{leader_on, offline_replicas};
use super::{Call, Handled};
use crate::authorization::Rights;
use crate::gateway::{Gateway, Reply};
use crate::request_holds::{PartitionRef, RequestHolds};
use crate::topics::{INTERNAL_TOPICS, is_valid_topic_name};

pub(crate) fn handle(call: &Call<'_>, body: &[u8], gateway: &Gateway, holds: &mut RequestHolds) -> Handled {
    let request: DescribeTopicPartitionsRequest<'_> = call.decode(body)?;
    let listener = gateway.listener_name(call.cx.listener, call.world.config).to_owned();
    let mut names: Vec<String> = match request.topics.is_empty() {
        true => call.world.image.topic_ids.keys().cloned().collect(),
        false => request.topics.iter().map(|t| t.name.clone().into_owned()).collect(),
    };
    names.sort();
    names.dedup();
    let (first_topic, mut first_partition) =
        request.cursor.as_ref().map_or(("", 0), |c| (c.topic_name.as_ref(), c.partition_index));
    let is_foreign = request.cursor.is_some() && !request.topics.is_empty() && !names.iter().any(|n| n == first_topic);
    if is_foreign || first_partition < 0 {
        // The cursor does not belong to this list of topics.
        return Ok(call.refuse(&request, ErrorCode::InvalidRequest));
    }
    names.retain(|name| name.as_str() >= first_topic);
    let rights = call.rights();
    let denied = match request.topics.is_empty() {
        true => {
            names.retain(|name| rights.may_quietly(Operation::Describe, ResourceType::Topic, name));
            Vec::new()
        }
        false => rights.take_denied(Operation::Describe, ResourceType::Topic, &mut names, |name| name),
    };
    if names.first().is_none_or(|name| name != first_topic) {
        first_partition = 0;
    }
    let limit_max = call.world.config.max_request_partition_size_limit.max(1);
    let mut remaining = request.response_partition_limit.clamp(1, limit_max) as usize;
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names {
        if remaining == 0 {
            response.next_cursor = Some(Cursor { topic_name: name.into(), partition_index: 0, ..Default::default() });
            break;
        }
        let Some(topic) = call.world.image.topic(&name) else {
            response.topics.push(unknown_topic(name, &rights));
            continue;
        };
        let (described, next) =
            describe_page(call, topic, &listener, std::mem::take(&mut first_partition), remaining, &rights);
        remaining -= described.partitions.len();
        response.topics.push(described);
        if let Some(partition_index) = next {
            response.next_cursor = Some(Cursor { topic_name: name.into(), partition_index, ..Default::default() });
            break;
        }
    }
    let unknown = response.topics.iter().filter(|t| t.error_code == ErrorCode::UnknownTopicOrPartition as i16);
    let unknown = unknown.filter_map(|topic| Some(PartitionRef::named(topic.name.as_deref()?, 0)));
    if holds.hold_for_metadata((call.cx, body), unknown, &call.world) {
        return Ok(Reply::Later);
    }
    response.topics.extend(denied.into_iter().map(|name| DescribeTopicPartitionsResponseTopic {
        error_code: ErrorCode::TopicAuthorizationFailed.into(),
        name: Some(name.into()),
        ..Default::default()
    }));
    Ok(call.respond(&response))
}

/// Describes up to `remaining` partitions, starting at `first`. Also returns the next partition if more follow.
fn describe_page(
    call: &Call<'_>,
    topic: &Topic,
    listener: &str,
    first: i32,
    remaining: usize,
    rights: &Rights<'_>,
) -> (DescribeTopicPartitionsResponseTopic<'static>, Option<i32>) {
    let mut rest = topic.partitions.range(first..);
    let page = rest.by_ref().take(remaining).map(|(number, p)| {
        let (error, leader_id) = leader_on(call, p, listener);
        DescribeTopicPartitionsResponsePartition {
            error_code: error.into(),
            partition_index: *number,
            leader_id: leader_id.0,
            leader_epoch: p.leader_epoch.0,
            replica_nodes: NodeId::to_wire(&p.replicas),
            isr_nodes: NodeId::to_wire(&p.isr),
            eligible_leader_replicas: Some(NodeId::to_wire(&p.elr)),
            last_known_elr: Some(NodeId::to_wire(&p.last_known_elr)),
            offline_replicas: offline_replicas(call, p, listener),
            ..Default::default()
        }
    });
    let partitions = page.collect();
    let described = DescribeTopicPartitionsResponseTopic {
        name: Some(topic.name.clone().into()),
        topic_id: topic.id,
        is_internal: INTERNAL_TOPICS.contains(&topic.name.as_str()),
        partitions,
        topic_authorized_operations: rights.operations(ResourceType::Topic, &topic.name),
        ..Default::default()
    };
    (described, rest.next().map(|(number, _)| *number))
}

fn unknown_topic(name: String, rights: &Rights<'_>) -> DescribeTopicPartitionsResponseTopic<'static> {
    let code =
        if is_valid_topic_name(&name) { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::InvalidTopicException };
    DescribeTopicPartitionsResponseTopic {
        error_code: code.into(),
        is_internal: INTERNAL_TOPICS.contains(&name.as_str()),
        topic_authorized_operations: rights.operations(ResourceType::Topic, &name),
        name: Some(name.into()),
        ..Default::default()
    }
}
