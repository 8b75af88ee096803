//! OffsetFetch: early versions ask for one group, later ones for several, and the newest identify topics by id.

use std::collections::BTreeSet;

use coordinator::{GroupShard, OffsetView};
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use protocol::messages::{OffsetFetchRequest, OffsetFetchResponse};
use protocol::wire::Uuid;
use security::acl::{Operation, ResourceType};

use super::lists::ITEM_BYTES;
use super::{Call, Handled};
use crate::coordinators::Coordinators;
use crate::gateway::Reply;
use crate::request_holds::{PartitionRef, RequestHolds};

const REPEATED_METADATA_MAX: usize = 64;

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    holds: &mut RequestHolds,
) -> Handled {
    let request: OffsetFetchRequest<'_> = call.decode(body)?;
    let version = call.version();
    let topics = request.groups.iter().flat_map(|group| group.topics.iter().flatten());
    let topics = topics.map(|topic| PartitionRef::ById(PartitionKey::new(topic.topic_id, 0)));
    if version >= OffsetFetchRequestTopics::TOPIC_ID_SINCE
        && holds.hold_for_metadata((call.cx, body), topics, &call.world)
    {
        return Ok(Reply::Later);
    }
    if version >= OffsetFetchRequest::GROUPS_SINCE {
        let stable = request.require_stable;
        return Ok(call.respond_with_list(&request.groups, &OffsetFetchResponse::default(), |group, results| {
            results.hidden_work += group.topics.iter().flatten().map(|t| t.partition_indexes.len()).sum::<usize>();
            let found = fetch_group(call, group, stable, coordinators);
            if group.topics.is_none()
                && found.error_code == 0
                && let Ok(shard) = coordinators.group_shard(&group.group_id, &call.world)
            {
                results.hidden_work += ITEM_BYTES * shard.stored_offset_count(&group.group_id);
            }
            found.write(&mut results.in_order, version);
        }));
    }
    let topics = request.topics.as_ref().map(|topics| {
        let topic =
            |t: &protocol::messages::offset_fetch_request::OffsetFetchRequestTopic<'_>| OffsetFetchRequestTopics {
                name: t.name.clone().into_owned().into(),
                partition_indexes: t.partition_indexes.clone(),
                ..Default::default()
            };
        topics.iter().map(topic).collect()
    });
    let asked =
        OffsetFetchRequestGroup { group_id: request.group_id.clone(), topics, member_epoch: -1, ..Default::default() };
    let found = fetch_group(call, &asked, request.require_stable, coordinators);
    let partition = |p: OffsetFetchResponsePartitions<'static>| OffsetFetchResponsePartition {
        partition_index: p.partition_index,
        committed_offset: p.committed_offset,
        committed_leader_epoch: if version >= OffsetFetchResponsePartition::COMMITTED_LEADER_EPOCH_SINCE {
            p.committed_leader_epoch
        } else {
            -1
        },
        metadata: p.metadata,
        error_code: p.error_code,
        ..Default::default()
    };
    let topic = |t: OffsetFetchResponseTopics<'static>| OffsetFetchResponseTopic {
        name: t.name,
        partitions: t.partitions.into_iter().map(partition).collect(),
        ..Default::default()
    };
    let response = OffsetFetchResponse {
        error_code: if version >= OffsetFetchResponse::ERROR_CODE_SINCE { found.error_code } else { 0 },
        topics: found.topics.into_iter().map(topic).collect(),
        ..Default::default()
    };
    Ok(call.respond(&response))
}

/// With `require_stable`, an offset with a pending transactional commit is an error (KIP-447).
fn fetch_group(
    call: &Call<'_>,
    asked: &OffsetFetchRequestGroup<'_>,
    require_stable: bool,
    coordinators: &mut Coordinators,
) -> OffsetFetchResponseGroup<'static> {
    let version = call.version();
    let is_denied = !call.authorize(Operation::Describe, ResourceType::Group, &asked.group_id);
    let group = asked.group_id.clone().into_owned();
    let checked = coordinators.group_shard(&group, &call.world).and_then(|shard| {
        let member = asked.member_id.as_deref().filter(|_| version >= OffsetFetchRequestGroup::MEMBER_EPOCH_SINCE);
        let epoch = if version >= OffsetFetchRequestGroup::MEMBER_EPOCH_SINCE { asked.member_epoch } else { -1 };
        shard.check_fetch(&group, member, epoch).map(|()| &*shard)
    });
    let checked = if is_denied { Err(ErrorCode::GroupAuthorizationFailed) } else { checked };
    let (error, topics) = match checked {
        Err(code) if version >= OffsetFetchResponse::ERROR_CODE_SINCE => (code, Vec::new()),
        Err(code) => (code, asked.topics.as_ref().map(|t| failed_topics(t, code)).unwrap_or_default()),
        Ok(shard) => {
            let topics = match &asked.topics {
                Some(topics) => {
                    let mut described = BTreeSet::new();
                    let found =
                        topics.iter().map(|t| fetch_topic(call, &group, t, (require_stable, &mut described), shard));
                    let (known, unknown): (Vec<_>, Vec<_>) = found.partition(|t| t.0);
                    known.into_iter().chain(unknown).map(|t| t.1).collect()
                }
                None => fetch_all(call, &group, require_stable, shard),
            };
            (ErrorCode::None, topics)
        }
    };
    OffsetFetchResponseGroup { group_id: group.into(), topics, error_code: error.into(), ..Default::default() }
}

/// Returns whether the topic is known, and its committed offsets. Known topics come first in the response.
fn fetch_topic(
    call: &Call<'_>,
    group: &str,
    asked: &OffsetFetchRequestTopics<'_>,
    (require_stable, described): (bool, &mut BTreeSet<(String, i32)>),
    shard: &GroupShard,
) -> (bool, OffsetFetchResponseTopics<'static>) {
    let version = call.version();
    let name = match version {
        OffsetFetchRequestTopics::TOPIC_ID_SINCE.. => {
            call.world.image.topics.get(&asked.topic_id).map(|t| t.name.clone())
        }
        _ => Some(asked.name.clone().into_owned()),
    };
    let Some(name) = name else {
        return (false, failed_topic(asked, ErrorCode::UnknownTopicId));
    };
    if !call.authorize(Operation::Describe, ResourceType::Topic, &name) {
        return (false, failed_topic(asked, ErrorCode::TopicAuthorizationFailed));
    }
    // DIFFERS: Kafka compares the topic's id only if the request has one. A group whose coordinator has missed the deletion of a
    // topic then skips the first records of a new topic with that name.
    let topic_id = call.world.image.topic_ids.get(&name).copied().unwrap_or_default();
    let of_topic = |p: &i32| match shard.offset(group, &name, *p).filter(|offset| offset.is_of(topic_id)) {
        _ if require_stable && shard.is_unstable(group, &name, *p) => Some(unstable(*p)),
        // DIFFERS: OffsetFetch returns an offset with long metadata once, even if the request repeats its partition. Kafka
        // repeats it, so that 4 bytes of the request cost 4 KiB.
        Some(offset) if offset.metadata.len() > REPEATED_METADATA_MAX && !described.insert((name.clone(), *p)) => None,
        offset => Some(found(*p, offset)),
    };
    let partitions = asked.partition_indexes.iter().filter_map(of_topic).collect();
    let topic = OffsetFetchResponseTopics {
        name: if version >= OffsetFetchRequestTopics::TOPIC_ID_SINCE { "".into() } else { name.into() },
        topic_id: asked.topic_id,
        partitions,
        ..Default::default()
    };
    (true, topic)
}

/// Returns all committed offsets of the group. Versions with topic ids omit deleted topics.
fn fetch_all(
    call: &Call<'_>,
    group: &str,
    require_stable: bool,
    shard: &GroupShard,
) -> Vec<OffsetFetchResponseTopics<'static>> {
    let version = call.version();
    let offsets = shard.offsets_of(group).map(|(topic, partition, offset)| {
        let is_unstable = require_stable && shard.is_unstable(group, topic, partition);
        (topic, offset.topic_id, if is_unstable { unstable(partition) } else { found(partition, Some(offset)) })
    });
    let mut offsets: Vec<_> = offsets.collect();
    call.rights().take_denied(Operation::Describe, ResourceType::Topic, &mut offsets, |(topic, ..)| topic);
    let mut topics: Vec<(&str, OffsetFetchResponseTopics<'static>)> = Vec::new();
    for (name, topic_id, part) in offsets {
        let id = call.world.image.topic_ids.get(name).copied();
        let is_of = |id: Uuid| topic_id.is_zero() || topic_id == id;
        if !id.map_or(version < OffsetFetchRequestTopics::TOPIC_ID_SINCE, is_of) {
            continue;
        }
        if let Some((_, topic)) = topics.last_mut().filter(|(known, _)| *known == name) {
            topic.partitions.push(part);
            continue;
        }
        let topic = OffsetFetchResponseTopics {
            name: if version >= OffsetFetchRequestTopics::TOPIC_ID_SINCE { "".into() } else { name.to_owned().into() },
            topic_id: if version >= OffsetFetchRequestTopics::TOPIC_ID_SINCE {
                id.unwrap_or_default()
            } else {
                Uuid::ZERO
            },
            partitions: vec![part],
            ..Default::default()
        };
        topics.push((name, topic));
    }
    topics.into_iter().map(|(_, topic)| topic).collect()
}

fn found(partition_index: i32, offset: Option<OffsetView<'_>>) -> OffsetFetchResponsePartitions<'static> {
    match offset {
        Some(offset) => OffsetFetchResponsePartitions {
            partition_index,
            committed_offset: offset.offset,
            committed_leader_epoch: offset.leader_epoch,
            metadata: Some(offset.metadata.to_owned().into()),
            ..Default::default()
        },
        None => OffsetFetchResponsePartitions {
            partition_index,
            committed_offset: -1,
            committed_leader_epoch: -1,
            metadata: Some("".into()),
            ..Default::default()
        },
    }
}

fn unstable(partition_index: i32) -> OffsetFetchResponsePartitions<'static> {
    OffsetFetchResponsePartitions { error_code: ErrorCode::UnstableOffsetCommit.into(), ..found(partition_index, None) }
}

fn failed_topics(topics: &[OffsetFetchRequestTopics<'_>], code: ErrorCode) -> Vec<OffsetFetchResponseTopics<'static>> {
    topics.iter().map(|t| failed_topic(t, code)).collect()
}

fn failed_topic(topic: &OffsetFetchRequestTopics<'_>, code: ErrorCode) -> OffsetFetchResponseTopics<'static> {
    let partition = |p: &i32| OffsetFetchResponsePartitions { error_code: code.into(), ..found(*p, None) };
    OffsetFetchResponseTopics {
        name: topic.name.clone().into_owned().into(),
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.iter().map(partition).collect(),
        ..Default::default()
    }
}
