//! The APIs of streams groups (KIP-1071).

use std::collections::BTreeSet;

use coordinator::{STREAMS, StreamsHeartbeat};
use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::streams_group_describe_response::DescribedGroup;
use protocol::messages::*;
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::groups::{client_info, shard_to_describe};
use super::{Call, Handled};
use crate::auto_topic_creation::{Creator, StreamsTopicCreation};
use crate::coordinators::Coordinators;
use crate::gateway::{Gateway, Reply, client_id};
use crate::replicas::Replicas;
use crate::topics::{INTERNAL_TOPICS, is_valid_topic_name};

/// The `TopologyDescriptionStatus` of a group without a stored description.
const DESCRIPTION_NOT_STORED: i8 = 1;
/// A message lists topic names up to this length.
const NAMES_BYTES_MAX: usize = 10_000;

/// Lists the topics of the subtopologies of a heartbeat or of a description. Their types differ.
macro_rules! topics_of {
    ($subtopologies:expr) => {
        $subtopologies.flat_map(|subtopology| {
            let internal = subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics);
            let names = subtopology.source_topics.iter().chain(&subtopology.repartition_sink_topics);
            names.chain(internal.map(|topic| &topic.name)).map(|name| &**name)
        })
    };
}

/// UNSUPPORTED_VERSION is fatal to an application, so a node that has just started must not return it before it knows
/// the cluster's feature levels.
fn has_streams_groups(call: &Call<'_>, replicas: &Replicas) -> Result<(), ErrorCode> {
    if !replicas.is_published() {
        return Err(ErrorCode::NotCoordinator);
    }
    let is_enabled = call.world.config.group_coordinator_rebalance_protocols.iter().any(|name| name == STREAMS);
    let level = call.world.image.streams_version();
    if is_enabled && level >= metadata::features::STREAMS_GROUPS { Ok(()) } else { Err(ErrorCode::UnsupportedVersion) }
}

fn admit_member(call: &Call<'_>, group: &str, replicas: &Replicas) -> Result<(), ErrorCode> {
    has_streams_groups(call, replicas)?;
    let may_read = call.authorize(Operation::Read, ResourceType::Group, group);
    if may_read { Ok(()) } else { Err(ErrorCode::GroupAuthorizationFailed) }
}

pub(crate) fn heartbeat(
    call: &Call<'_>,
    frame: &[u8],
    body_at: usize,
    replicas: &Replicas,
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
    topic_creation: &mut StreamsTopicCreation,
) -> Handled {
    let body = frame.get(body_at..).unwrap_or_default();
    let request: StreamsGroupHeartbeatRequest<'_> = call.decode(body)?;
    let client = client_info(call.cx, frame)?;
    if let Err(code) = admit_member(call, &request.group_id, replicas) {
        return Ok(call.refuse(&request, code));
    }
    if let Err((code, message)) = check_topics(call, &request, coordinators) {
        let (error_code, error_message) = (code.into(), message.map(Into::into));
        return Ok(call.respond(&StreamsGroupHeartbeatResponse { error_code, error_message, ..Default::default() }));
    }
    let world = call.world;
    let (shard, token) = match coordinators.group_call(&request.group_id, call.cx.reply, body, &world) {
        Ok(found) => found,
        Err(code) => return Ok(call.refuse(&request, code)),
    };
    let create_topics = &mut |topics: &[CreatableTopic<'static>], retry_ms| {
        let requester = Creator::of(call.cx, &client_id(frame));
        denied_creations(call, topics).or_else(|| topic_creation.request(topics, requester, retry_ms, world.now))
    };
    let heartbeat =
        StreamsHeartbeat { request: &request, version: call.version(), size: body.len(), client, create_topics };
    let (is_rebalance, response_bytes) = shard.streams_heartbeat(heartbeat, &world, token, world.now);
    coordinators.streams_rebalances += u64::from(is_rebalance);
    gateway.count_later_encoding(response_bytes);
    if request.member_epoch == member_epoch::LEAVE {
        gateway.note_departure(call.cx, &request.group_id, &request.member_id, None, world.now);
    }
    Ok(Reply::Later)
}

/// The topics of a topology must have legal names, and the member must be allowed to describe them.
fn check_topics(
    call: &Call<'_>,
    request: &StreamsGroupHeartbeatRequest<'_>,
    coordinators: &mut Coordinators,
) -> Result<(), (ErrorCode, Option<String>)> {
    let is_leaving = request.member_epoch < 0;
    if request.topology.is_none() && (is_leaving || call.world.config.authorizer.is_none()) {
        return Ok(());
    }
    let (mut distinct, sent) = (BTreeSet::new(), request.topology.iter().flat_map(|topology| &topology.subtopologies));
    let topics: Vec<&str> = topics_of!(sent).filter(|name| distinct.insert(*name)).collect();
    let invalid = |message: String| Err((ErrorCode::StreamsInvalidTopology, Some(message)));
    if let Some(names) = joined(topics.iter().copied().filter(|name| INTERNAL_TOPICS.contains(name)), ",") {
        return invalid(format!("Use of Kafka internal topics {names} in a Kafka Streams topology is prohibited."));
    }
    if let Some(names) = joined(topics.iter().copied().filter(|name| !is_valid_topic_name(name)), ",") {
        return invalid(format!("Topic names {names} are not valid topic names."));
    }
    let rights = call.rights();
    // DIFFERS: each heartbeat of a streams group needs the right to describe the topics of the group's topology,
    // because the responses name them. Kafka checks only the topology in the request.
    let shard = coordinators.group_shard(&request.group_id, &call.world);
    let stored = shard.map(|shard| shard.streams_topics(&request.group_id)).unwrap_or_default();
    let mut named = topics.iter().chain(stored.iter().filter(|name| !distinct.contains(*name)));
    let may_see = named.all(|name| rights.may(Operation::Describe, ResourceType::Topic, name));
    if may_see { Ok(()) } else { Err((ErrorCode::TopicAuthorizationFailed, None)) }
}

/// Returns a sentence that names the topics which the member may not create.
fn denied_creations(call: &Call<'_>, topics: &[CreatableTopic<'_>]) -> Option<String> {
    let rights = call.rights();
    if rights.may_quietly(Operation::Create, ResourceType::Cluster, CLUSTER_NAME) {
        return None;
    }
    let names = topics.iter().map(|topic| topic.name.as_ref());
    let denied = joined(names.filter(|name| !rights.may(Operation::Create, ResourceType::Topic, name)), ", ")?;
    Some(format!("Unauthorized to CREATE on topics {denied}."))
}

/// Returns `None` if there are no names.
fn joined<'a>(mut names: impl Iterator<Item = &'a str>, separator: &str) -> Option<String> {
    let mut text = names.next()?.to_owned();
    while let Some(name) = names.next().filter(|_| text.len() < NAMES_BYTES_MAX) {
        text.extend([separator, name]);
    }
    text.truncate(text.floor_char_boundary(NAMES_BYTES_MAX));
    Some(text)
}

pub(crate) fn describe(
    call: &Call<'_>,
    body: &[u8],
    replicas: &Replicas,
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let request: StreamsGroupDescribeRequest<'_> = call.decode(body)?;
    gateway.note_group_description(call.cx);
    let (is_known, rights, world) = (has_streams_groups(call, replicas), call.rights(), call.world);
    let failed = |name: &str, code: ErrorCode, message: Option<String>| DescribedGroup {
        group_id: name.to_owned().into(),
        error_code: code.into(),
        error_message: message.map(Into::into),
        ..Default::default()
    };
    let may_see = |group: &DescribedGroup<'_>| {
        let subtopologies = group.topology.iter().flat_map(|topology| topology.subtopologies.iter().flatten());
        topics_of!(subtopologies).all(|topic| rights.may(Operation::Describe, ResourceType::Topic, topic))
    };
    Ok(call.respond_with_list(&request.group_ids, &StreamsGroupDescribeResponse::default(), |name, results| {
        // As in Kafka, the denied groups come first.
        if is_known.is_ok() && !rights.may(Operation::Describe, ResourceType::Group, name) {
            let denied = failed(name, ErrorCode::GroupAuthorizationFailed, None);
            return denied.write(&mut results.in_order, call.version());
        }
        let found = match is_known
            .map_err(|code| (code, None))
            .and_then(|()| shard_to_describe(call, (STREAMS, name), coordinators, results))
        {
            _ if name.is_empty() && is_known.is_ok() => Err((ErrorCode::InvalidGroupId, None)),
            Err(refusal) => Err(refusal),
            Ok(shard) => shard.describe_streams(name, &world).ok_or_else(|| {
                let problem = if shard.has_group(name) { "is not a streams group" } else { "not found" };
                (ErrorCode::GroupIdNotFound, Some(format!("Group {name} {problem}.")))
            }),
        };
        let group = match found {
            Err((code, message)) => failed(name, code, message),
            Ok(group) if !may_see(&group) => {
                let message = "The described group uses topics that the client is not authorized to describe.";
                failed(name, ErrorCode::TopicAuthorizationFailed, Some(message.to_owned()))
            }
            Ok(mut group) => {
                if request.include_authorized_operations {
                    group.authorized_operations = rights.operations(ResourceType::Group, name);
                }
                if request.include_topology_description {
                    group.topology_description_status = DESCRIPTION_NOT_STORED;
                }
                group
            }
        };
        group.write(&mut results.last, call.version());
    }))
}

// DIFFERS: Zwirn stores no topology descriptions (KIP-1331) and answers like Kafka without a plug-in. Kafka can load a
// Java class that stores them.
pub(crate) fn update_topology_description(call: &Call<'_>, body: &[u8], replicas: &Replicas) -> Handled {
    let request: StreamsGroupTopologyDescriptionUpdateRequest<'_> = call.decode(body)?;
    if let Err(code) = admit_member(call, &request.group_id, replicas) {
        return Ok(call.refuse(&request, code));
    }
    Ok(call.respond(&StreamsGroupTopologyDescriptionUpdateResponse {
        error_code: ErrorCode::UnsupportedVersion.into(),
        error_message: Some("The broker has no streams group topology description plugin configured.".into()),
        ..Default::default()
    }))
}
