//! The group and offset APIs. Each request goes to its group's shard, or gets an error that makes the client look up
//! the coordinator.

use std::collections::BTreeSet;

use coordinator::{CLASSIC, CONSUMER, ClientInfo, GroupShard, ID_BYTES_MAX, OffsetTopic, partition_of};
use protocol::PartitionKey;
use protocol::codec::{Message, encode_all};
use protocol::enums::{coordinator_type, group_version, member_type};
use protocol::error::ErrorCode;
use protocol::header::decode_request_header;
use protocol::messages::consumer_group_describe_response::{DescribedGroup, Member};
use protocol::messages::describe_groups_response::DescribedGroupMember;
use protocol::messages::find_coordinator_response::Coordinator;
use protocol::messages::list_groups_response::ListedGroup;
use protocol::messages::offset_commit_request::OffsetCommitRequestTopic;
use protocol::messages::*;
use protocol::wire::{DecodeError, Reader};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::lists::Results;
use super::offset_topics::OffsetTopics;
use super::{Call, Handled, share_groups};
use crate::authorization::NOT_AUTHORIZED;
use crate::auto_topic_creation::AutoTopicCreation;
use crate::coordinators::{ClientClusterView, Coordinators, OffsetChange, Prerequisite};
use crate::gateway::{Context, Gateway, Reply, RequestFrame};
use crate::limits::DESCRIBED_BYTES_MAX;
use crate::replicas::Replicas;
use crate::request_holds::{PartitionRef, RequestHolds};
use crate::topics::{coordinator_topic, leader_hint};

const NOT_AVAILABLE: &str = "the coordinator's partition has no leader yet";
const WAITING_KEYS_MAX: usize = 2_000;
/// Each description of a group searches its members' protocols. Real members offer a few.
const PROTOCOLS_MAX: usize = 1_000;

fn may_be_member(call: &Call<'_>, group: &str) -> bool {
    call.authorize(Operation::Read, ResourceType::Group, group)
}

pub(crate) fn join_group(call: &Call<'_>, frame: &[u8], body_at: usize, coordinators: &mut Coordinators) -> Handled {
    let body = frame.get(body_at..).unwrap_or_default();
    let request: JoinGroupRequest<'_> = call.decode(body)?;
    let client = client_info(call.cx, frame)?;
    if !may_be_member(call, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let has_long_instance = request.group_instance_id.as_ref().is_some_and(|id| id.len() > ID_BYTES_MAX);
    if request.protocols.len() > PROTOCOLS_MAX || has_long_instance || request.protocol_type.len() > ID_BYTES_MAX {
        return Ok(call.refuse(&request, ErrorCode::InvalidRequest));
    }
    // The coordinator makes a member id from a client id or an instance id, and a UUID.
    if request.member_id.len() > 2 * ID_BYTES_MAX {
        return Ok(call.refuse(&request, ErrorCode::UnknownMemberId));
    }
    let (world, body) = (call.world, empty_body::<JoinGroupRequest<'_>>(call));
    // A classic member of a consumer group refreshes the other members' regular expressions.
    let facts = ClientClusterView::new(world, call.cx.requester());
    match coordinators.member_call(&request.group_id, call.cx.reply, &body, &world) {
        Ok((shard, token)) => shard.join(&request, call.version(), client, &facts, token, call.world.now),
        Err(code) => return Ok(call.refuse(&request, code)),
    }
    coordinators.match_regexes(&request.group_id, call.cx, &world);
    Ok(Reply::Later)
}

/// JoinGroup and SyncGroup can wait for minutes after their connection has closed, and their refusals repeat nothing of the body.
fn empty_body<R: Message + Default>(call: &Call<'_>) -> Vec<u8> {
    encode_all(&R::default(), call.version()).expect("every version holds the defaults")
}

pub(crate) fn sync_group(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators) -> Handled {
    let request: SyncGroupRequest<'_> = call.decode(body)?;
    let has_protocol = request.protocol_type.is_some() && request.protocol_name.is_some();
    if call.version() >= SyncGroupRequest::PROTOCOL_TYPE_SINCE && !has_protocol {
        return Ok(call.refuse(&request, ErrorCode::InconsistentGroupProtocol));
    }
    if !may_be_member(call, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let (world, body) = (call.world, empty_body::<SyncGroupRequest<'_>>(call));
    match coordinators.member_call(&request.group_id, call.cx.reply, &body, &world) {
        Ok((shard, token)) => shard.sync(&request, &world, token, call.world.now),
        Err(code) => return Ok(call.refuse(&request, code)),
    }
    Ok(Reply::Later)
}

pub(crate) fn heartbeat(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators) -> Handled {
    let request: HeartbeatRequest<'_> = call.decode(body)?;
    let may_be_member = may_be_member(call, &request.group_id);
    let code = match coordinators.group_shard(&request.group_id, &call.world) {
        _ if !may_be_member => ErrorCode::GroupAuthorizationFailed,
        _ if request.group_id.is_empty() => ErrorCode::InvalidGroupId,
        Ok(shard) => shard.heartbeat(&request, &call.world, call.world.now),
        Err(code) => code,
    };
    Ok(call.respond(&HeartbeatResponse { error_code: code.into(), ..Default::default() }))
}

pub(crate) fn leave_group(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let request: LeaveGroupRequest<'_> = call.decode(body)?;
    if !may_be_member(call, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let world = call.world;
    match coordinators.member_call(&request.group_id, call.cx.reply, body, &world) {
        Ok((shard, token)) => shard.leave(&request, call.version(), &world, token, call.world.now),
        Err(code) => return Ok(call.refuse(&request, code)),
    }
    // A consumer leaves alone, and only an admin client removes several members.
    let (member, reason) =
        request.members.first().map_or((&request.member_id, None), |m| (&m.member_id, m.reason.as_deref()));
    gateway.note_departure(call.cx, &request.group_id, member, reason, world.now);
    Ok(Reply::Later)
}

pub(crate) fn delete_groups(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators) -> Handled {
    let request: DeleteGroupsRequest<'_> = call.decode(body)?;
    let mut names = distinct(&request.groups_names);
    let denied = call.rights().take_denied(Operation::Delete, ResourceType::Group, &mut names, |name| name);
    coordinators.delete_groups(call.cx, names, denied, &call.world);
    Ok(Reply::Later)
}

pub(crate) fn find_coordinator(
    call: &Call<'_>,
    body: &[u8],
    holds: &mut RequestHolds,
    gateway: &Gateway,
    topic_creation: &mut AutoTopicCreation,
) -> Handled {
    let request: FindCoordinatorRequest<'_> = call.decode(body)?;
    let keys = match call.version() < FindCoordinatorRequest::COORDINATOR_KEYS_SINCE {
        true => std::slice::from_ref(&request.key),
        false => &request.coordinator_keys[..],
    };
    let mut find = |key: &str| coordinator_of(call, key, request.key_type, gateway, topic_creation);
    // A longer list does not wait for coordinators. Its client asks again for the missing ones.
    if keys.len() > WAITING_KEYS_MAX || call.cx.slice_of.is_some() {
        return Ok(call.respond_with_list(keys, &FindCoordinatorResponse::default(), |key, results| {
            find(key).write(&mut results.in_order, call.version());
        }));
    }
    let mut found: Vec<Coordinator<'_>> = keys.iter().map(|key| find(key)).collect();
    let nobody = found.iter().filter(|found| found.error_code == ErrorCode::CoordinatorNotAvailable as i16);
    let nobody: Vec<String> = nobody.map(|found| found.key.clone().into()).collect();
    if let Some(topic) = coordinator_topic(request.key_type).filter(|_| !nobody.is_empty())
        && holds.hold_for_coordinator(
            call.cx,
            RequestFrame::of_body(body),
            Prerequisite::Coordinators(topic, nobody),
            &call.world,
        )
    {
        return Ok(Reply::Later);
    }
    if call.version() < FindCoordinatorRequest::COORDINATOR_KEYS_SINCE {
        let found = found.remove(0);
        let response = FindCoordinatorResponse {
            error_code: found.error_code,
            error_message: found
                .error_message
                .filter(|_| call.version() >= FindCoordinatorResponse::ERROR_MESSAGE_SINCE),
            node_id: found.node_id,
            host: found.host,
            port: found.port,
            ..Default::default()
        };
        return Ok(call.respond(&response));
    }
    Ok(call.respond(&FindCoordinatorResponse { coordinators: found, ..Default::default() }))
}

fn coordinator_of(
    call: &Call<'_>,
    key: &str,
    key_type: i8,
    gateway: &Gateway,
    topic_creation: &mut AutoTopicCreation,
) -> Coordinator<'static> {
    let failed = |code: ErrorCode, message: &'static str| Coordinator {
        key: key.to_owned().into(),
        node_id: -1,
        port: -1,
        error_code: code.into(),
        error_message: Some(message.into()),
        ..Default::default()
    };
    let denied = match key_type {
        coordinator_type::GROUP if !call.authorize(Operation::Describe, ResourceType::Group, key) => {
            Some(ErrorCode::GroupAuthorizationFailed)
        }
        coordinator_type::TRANSACTION if !call.authorize(Operation::Describe, ResourceType::TransactionalId, key) => {
            Some(ErrorCode::TransactionalIdAuthorizationFailed)
        }
        _ => None,
    };
    if let Some(code) = denied {
        let is_batched = call.version() >= FindCoordinatorRequest::COORDINATOR_KEYS_SINCE;
        return failed(code, if is_batched { "" } else { NOT_AUTHORIZED });
    }
    let Some(name) = coordinator_topic(key_type) else {
        return failed(ErrorCode::InvalidRequest, "there is no coordinator of this type here");
    };
    let share_key = match (key_type == coordinator_type::SHARE).then(|| share_groups::coordinator_key(call, key)) {
        Some(Err((code, message))) => return failed(code, message),
        share_key => share_key.and_then(Result::ok),
    };
    let Some(topic) = call.world.image.topic(name) else {
        topic_creation.request(vec![name.to_owned()], call.world.config);
        return failed(ErrorCode::CoordinatorNotAvailable, NOT_AVAILABLE);
    };
    let partition = partition_of(share_key.as_deref().unwrap_or(key), topic.partition_count());
    match leader_hint(
        call.world.image,
        PartitionKey::new(topic.id, partition),
        gateway.listener_name(call.cx.listener, call.world.config),
    ) {
        None => failed(ErrorCode::CoordinatorNotAvailable, NOT_AVAILABLE),
        Some(leader) => Coordinator {
            key: key.to_owned().into(),
            node_id: leader.leader.0,
            host: leader.host.into(),
            port: leader.port,
            ..Default::default()
        },
    }
}

pub(crate) fn offset_commit(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
    holds: &mut RequestHolds,
) -> Handled {
    let mut request: OffsetCommitRequest<'_> = call.decode(body)?;
    if !may_be_member(call, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let rights = call.rights();
    let by_id = call.version() >= OffsetCommitRequestTopic::TOPIC_ID_SINCE;
    let denied = |name: &str| {
        let may_read = rights.may(Operation::Read, ResourceType::Topic, name);
        (!may_read).then_some(ErrorCode::TopicAuthorizationFailed)
    };
    let resolve = |topic: &offset_commit_request::OffsetCommitRequestTopic<'_>| {
        let known = match by_id {
            true => call.world.image.topics.get(&topic.topic_id),
            false => call.world.image.topic(&topic.name),
        };
        match known {
            Some(known) => OffsetTopic {
                name: known.name.clone(),
                id: known.id,
                partitions: known.partition_count(),
                error: denied(&known.name),
            },
            None => OffsetTopic {
                name: topic.name.clone().into_owned(),
                id: topic.topic_id,
                partitions: 0,
                error: match by_id {
                    true => Some(ErrorCode::UnknownTopicId),
                    false => denied(&topic.name).or(Some(ErrorCode::UnknownTopicOrPartition)),
                },
            },
        }
    };
    let topics: Vec<OffsetTopic> = request.topics.iter().map(resolve).collect();
    let mut unknown = Vec::new();
    for (asked, known) in request.topics.iter().zip(&topics) {
        let last = asked.partitions.iter().map(|p| p.partition_index).max().unwrap_or(-1);
        if last >= known.partitions && known.error != Some(ErrorCode::TopicAuthorizationFailed) {
            unknown.push(if by_id {
                PartitionRef::ById(PartitionKey::new(known.id, last))
            } else {
                PartitionRef::named(&known.name, last)
            });
        }
    }
    if !unknown.is_empty() && holds.hold_for_metadata((call.cx, body), unknown, &call.world) {
        return Ok(Reply::Later);
    }
    let (shard, token) = match coordinators.group_call(&request.group_id, call.cx.reply, body, &call.world) {
        Ok(found) => found,
        Err(code) => return Ok(call.refuse(&request, code)),
    };
    super::mirrors::lower_to_cuts(call, &mut request, &topics);
    shard.commit_offsets(&request, call.version(), &topics, token, call.world.now);
    if request.generation_id_or_member_epoch < 0
        && gateway.may_be_reset(call.cx, &request.group_id)
        && let Some(change) = offset_reset(call, (&request, &topics), shard, gateway)
    {
        coordinators.track_change(token, change);
    }
    Ok(Reply::Later)
}

/// Returns the change that a commit from outside the group makes, unless a consumer seems to have sent it. The shard has the old
/// offsets until the new ones are replicated.
#[cold]
fn offset_reset(
    call: &Call<'_>,
    (request, topics): (&OffsetCommitRequest<'_>, &[OffsetTopic]),
    shard: &GroupShard,
    gateway: &mut Gateway,
) -> Option<Box<OffsetChange>> {
    let change = OffsetChange::of_commit(request, topics, shard, call.cx.requester_name());
    let has_leader_epoch =
        request.topics.iter().flat_map(|topic| &topic.partitions).any(|p| p.committed_leader_epoch >= 0);
    gateway.is_reset(call.cx, change.is_rewind, has_leader_epoch).then_some(change)
}

pub(crate) fn offset_delete(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    holds: &mut RequestHolds,
) -> Handled {
    let request: OffsetDeleteRequest<'_> = call.decode(body)?;
    let rights = call.rights();
    if !rights.may(Operation::Delete, ResourceType::Group, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let topics = OffsetTopics::of(call, request.topics.iter().map(|topic| &*topic.name), false);
    let partitions = request.topics.iter().flat_map(|t| t.partitions.iter().map(|p| (&*t.name, p.partition_index)));
    let unknown = partitions.filter_map(|(topic, partition)| topics.unknown(topic, partition));
    if holds.hold_for_metadata((call.cx, body), unknown, &call.world) {
        return Ok(Reply::Later);
    }
    let refused = |topic: &str, partition: i32| topics.id_of(topic, partition).err();
    let world = call.world;
    match coordinators.member_call(&request.group_id, call.cx.reply, body, &world) {
        Ok((shard, token)) => {
            let change = OffsetChange::of_offset_delete(&request, shard, call.cx.requester_name());
            shard.delete_offsets(&request, &refused, token);
            coordinators.track_change(token, change);
        }
        Err(code) => return Ok(call.refuse(&request, code)),
    }
    Ok(Reply::Later)
}

pub(crate) fn list_groups(call: &Call<'_>, body: &[u8], coordinators: &Coordinators, gateway: &Gateway) -> Handled {
    let request: ListGroupsRequest<'_> = call.decode(body)?;
    // DIFFERS: the state filter of ListGroups matches a streams group that is not ready by `NotReady` and by `not_ready`.
    // Kafka matches only the second, although its admin client sends the first.
    let lowercase = |filter: &[protocol::wire::Str<'_>]| -> BTreeSet<String> {
        let names = filter.iter().map(|name| name.to_ascii_lowercase());
        names.map(|name| if name == "not_ready" { "notready".to_owned() } else { name }).collect()
    };
    let (states, types) = (lowercase(&request.states_filter), lowercase(&request.types_filter));
    let asks_for =
        |filter: &BTreeSet<String>, value: &str| filter.is_empty() || filter.contains(&value.to_ascii_lowercase());
    let response = match coordinators.group_shards() {
        Err(code) => ListGroupsResponse { error_code: code.into(), ..Default::default() },
        Ok(shards) => {
            let groups = shards.into_iter().flat_map(|shard| shard.list());
            let wanted = groups.filter(|g| asks_for(&states, g.state) && asks_for(&types, g.kind));
            let version = call.version();
            let rights = call.rights();
            let sees_all = rights.may_quietly(Operation::Describe, ResourceType::Cluster, CLUSTER_NAME);
            let sees = |group: &str| rights.may_quietly(Operation::Describe, ResourceType::Group, group);
            let wanted = wanted.filter(|g| sees_all || sees(&g.group));
            let groups = wanted.map(|g| ListedGroup {
                group_id: g.group.into(),
                protocol_type: g.protocol_type.into(),
                group_state: if version >= ListedGroup::GROUP_STATE_SINCE { g.state.into() } else { "".into() },
                group_type: if version >= ListedGroup::GROUP_TYPE_SINCE { g.kind.into() } else { "".into() },
                ..Default::default()
            });
            ListGroupsResponse { groups: groups.collect(), ..Default::default() }
        }
    };
    let bytes = response.groups.iter().map(|group| 32 + group.group_id.len() + group.protocol_type.len()).sum();
    Ok(call.admit_listing(bytes, gateway).map_or_else(|code| call.refuse(&request, code), |()| call.respond(&response)))
}

pub(crate) fn consumer_group_heartbeat(
    call: &Call<'_>,
    frame: &[u8],
    body_at: usize,
    replicas: &Replicas,
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let body = frame.get(body_at..).unwrap_or_default();
    let request: ConsumerGroupHeartbeatRequest<'_> = call.decode(body)?;
    let client = client_info(call.cx, frame)?;
    if let Err(code) = has_consumer_groups(call, replicas) {
        return Ok(call.refuse(&request, code));
    }
    if !may_be_member(call, &request.group_id) {
        return Ok(call.refuse(&request, ErrorCode::GroupAuthorizationFailed));
    }
    let rights = call.rights();
    let may_see = |name: &protocol::wire::Str<'_>| rights.may(Operation::Describe, ResourceType::Topic, name);
    if !request.subscribed_topic_names.iter().flatten().all(may_see) {
        let error_code = ErrorCode::TopicAuthorizationFailed.into();
        return Ok(call.respond(&ConsumerGroupHeartbeatResponse { error_code, ..Default::default() }));
    }
    let world = call.world;
    match coordinators.group_call(&request.group_id, call.cx.reply, body, &world) {
        Ok((shard, token)) => {
            // A regular expression matches only the topics that the client may describe.
            let facts = ClientClusterView::new(world, call.cx.requester());
            shard.consumer_heartbeat(&request, call.version(), client, &facts, token, call.world.now);
            coordinators.match_regexes(&request.group_id, call.cx, &world);
            if request.member_epoch == protocol::enums::member_epoch::LEAVE {
                gateway.note_departure(call.cx, &request.group_id, &request.member_id, None, world.now);
            }
        }
        Err(code) => return Ok(call.refuse(&request, code)),
    }
    Ok(Reply::Later)
}

/// UNSUPPORTED_VERSION is fatal to a consumer, so a node that has just started must not return it before it knows the
/// cluster's feature levels.
fn has_consumer_groups(call: &Call<'_>, replicas: &Replicas) -> Result<(), ErrorCode> {
    if !replicas.is_published() {
        return Err(ErrorCode::NotCoordinator);
    }
    let is_enabled = call.world.config.group_coordinator_rebalance_protocols.iter().any(|name| name == CONSUMER);
    let level = call.world.image.features.get("group.version").copied().unwrap_or(0);
    if is_enabled && level >= group_version::CONSUMER_GROUPS { Ok(()) } else { Err(ErrorCode::UnsupportedVersion) }
}

/// Returns the shard of a group that is about to be described, and counts that work even if the result is withheld. `kind` is the
/// type of group that the API describes.
// DIFFERS: a group whose members take more than 1/16 of the memory budget, or 64 MiB, is not described. Kafka describes any group.
pub(super) fn shard_to_describe<'a>(
    call: &Call<'_>,
    (kind, group): (&str, &str),
    coordinators: &'a mut Coordinators,
    results: &mut Results,
) -> Result<&'a GroupShard, (ErrorCode, Option<String>)> {
    let shard = coordinators.group_shard(group, &call.world).map_err(|code| (code, None))?;
    let (bytes, bytes_max) =
        (shard.member_bytes(kind, group), call.world.memory.budget().buffer().min(DESCRIBED_BYTES_MAX));
    if bytes > bytes_max {
        let why = format!(
            "The members of group {} take over {} MiB, which is too much to describe.",
            security::abbreviate(group),
            bytes_max >> 20
        );
        return Err((ErrorCode::InvalidRequest, Some(why)));
    }
    // A classic group's description is never withheld, and has all that was copied for it.
    if kind != CLASSIC {
        results.hidden_work += bytes;
    }
    Ok(shard)
}

pub(crate) fn consumer_group_describe(
    call: &Call<'_>,
    body: &[u8],
    replicas: &Replicas,
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let request: ConsumerGroupDescribeRequest<'_> = call.decode(body)?;
    gateway.note_group_description(call.cx);
    let are_known = has_consumer_groups(call, replicas);
    let world = call.world;
    let rights = call.rights();
    Ok(call.respond_with_list(&request.group_ids, &ConsumerGroupDescribeResponse::default(), |name, results| {
        let failed = |code: ErrorCode, message: Option<String>| DescribedGroup {
            group_id: name.clone().into_owned().into(),
            error_code: code.into(),
            error_message: message.map(Into::into),
            ..Default::default()
        };
        let is_denied = are_known.is_ok() && !rights.may(Operation::Describe, ResourceType::Group, name);
        let admitted = if is_denied { Err(ErrorCode::GroupAuthorizationFailed) } else { are_known };
        let found = admitted
            .map_err(|code| (code, None))
            .and_then(|()| shard_to_describe(call, (CONSUMER, name), coordinators, results));
        let mut described = match found {
            _ if name.is_empty() && admitted.is_ok() => failed(ErrorCode::InvalidGroupId, None),
            Err((code, message)) => failed(code, message),
            Ok(shard) => shard.describe_consumer(name, &world).unwrap_or_else(|| {
                let message = match shard.has_group(name) {
                    true => format!("Group {name} is not a consumer group."),
                    false => format!("Group {name} not found."),
                };
                failed(ErrorCode::GroupIdNotFound, Some(message))
            }),
        };
        if call.version() < Member::MEMBER_TYPE_SINCE {
            described.members.iter_mut().for_each(|member| member.member_type = member_type::UNKNOWN);
        }
        let assignments = described.members.iter().flat_map(|m| [&m.assignment, &m.target_assignment]);
        let topics: BTreeSet<&str> =
            assignments.flat_map(|a| &a.topic_partitions).map(|topic| topic.topic_name.as_ref()).collect();
        if !topics.iter().all(|topic| rights.may(Operation::Describe, ResourceType::Topic, topic)) {
            let why = "the group consumes topics that the client may not describe";
            described = failed(ErrorCode::TopicAuthorizationFailed, Some(why.to_owned()));
        }
        let is_told = request.include_authorized_operations && described.error_code == 0;
        described.authorized_operations = match is_told {
            true => rights.operations(ResourceType::Group, name),
            false => super::OPERATIONS_NOT_ASKED,
        };
        described.write(&mut results.in_order, call.version());
    }))
}

pub(crate) fn describe_groups(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let request: DescribeGroupsRequest<'_> = call.decode(body)?;
    gateway.note_group_description(call.cx);
    let version = call.version();
    let rights = call.rights();
    Ok(call.respond_with_list(&request.groups, &DescribeGroupsResponse::default(), |name, results| {
        let found = match rights.may(Operation::Describe, ResourceType::Group, name) {
            true => shard_to_describe(call, (CLASSIC, name), coordinators, results),
            false => Err((ErrorCode::GroupAuthorizationFailed, None)),
        };
        let mut described = match found {
            Ok(shard) => {
                let mut described = shard.describe(name);
                let missing = match (shard.is_classic_group(name), shard.has_group(name)) {
                    (true, _) => None,
                    (false, true) => Some(format!("Group {name} is not a classic group.")),
                    (false, false) => Some(format!("Group {name} not found.")),
                };
                if let Some(message) = missing.filter(|_| version >= DescribeGroupsRequest::GROUP_ID_NOT_FOUND_SINCE) {
                    described.error_code = ErrorCode::GroupIdNotFound.into();
                    described.error_message = Some(message.into());
                }
                described
            }
            Err((code, message)) => describe_groups_response::DescribedGroup {
                error_code: code.into(),
                error_message: message
                    .filter(|_| version >= DescribeGroupsRequest::GROUP_ID_NOT_FOUND_SINCE)
                    .map(Into::into),
                group_id: name.clone().into_owned().into(),
                ..Default::default()
            },
        };
        if version < DescribedGroupMember::GROUP_INSTANCE_ID_SINCE {
            described.members.iter_mut().for_each(|m| m.group_instance_id = None);
        }
        let is_told = request.include_authorized_operations && described.error_code == 0;
        described.authorized_operations = match is_told {
            true => rights.operations(ResourceType::Group, name),
            false => super::OPERATIONS_NOT_ASKED,
        };
        described.write(&mut results.in_order, version);
    }))
}

/// Removes duplicate names and keeps the request's order.
fn distinct(names: &[protocol::wire::Str<'_>]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.iter().map(|name| &**name).filter(|name| seen.insert(*name)).map(str::to_owned).collect()
}

/// Identifies the sender of a request.
pub(super) fn client_info(cx: &Context, frame: &[u8]) -> Result<ClientInfo, DecodeError> {
    let client_id = decode_request_header(&mut Reader::new(frame))?.client_id.unwrap_or_default();
    Ok(ClientInfo {
        client_id: client_id[..client_id.floor_char_boundary(ID_BYTES_MAX)].to_owned(),
        client_host: format!("/{}", cx.peer),
    })
}
