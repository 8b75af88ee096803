//! Checks a StreamsGroupHeartbeat before it changes anything, and extracts what the member reports.

use std::collections::BTreeMap;

use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::StreamsGroupHeartbeatRequest;
use protocol::messages::streams_group_heartbeat_request::{self as request, TaskIds, TaskOffset};

use super::configure::{TASKS_MAX, TaskLayout};
use super::group::{CurrentAssignment, MemberInfo, MemberState, StreamsGroup, StreamsMember};
use super::reconcile::OwnedTasks;
use super::tasks::{Role, TaskId, TaskOffsets, tasks_of};
use super::topology::{Topology, internal_topics};
use crate::config::GroupConfig;
use crate::consumer::{Refusal, refuse};
use crate::events::ClientInfo;

// DIFFERS: a streams heartbeat may have 8 MiB, a subtopology id 255 bytes, a member's client tags 64 KiB, and its lists
// of tasks or task offsets 100,000 entries. Kafka limits only the size of the request and of the records that it writes.
const HEARTBEAT_BYTES_MAX: usize = 8 << 20;
const SUBTOPOLOGY_ID_BYTES_MAX: usize = 255;
// DIFFERS: the host of an endpoint has at most 255 bytes, because every member gets all hosts. Kafka allows 32,767.
const HOST_BYTES_MAX: usize = 255;
const TAGS_BYTES_MAX: usize = 64 << 10;

fn invalid<T>(message: impl Into<String>) -> Result<T, Refusal> {
    refuse(ErrorCode::InvalidRequest, message)
}

/// Runs the checks that do not depend on the group. `size` is the length of the encoded request.
pub(crate) fn validate_heartbeat(request: &StreamsGroupHeartbeatRequest<'_>, size: usize) -> Result<(), Refusal> {
    let subtopologies = || request.topology.iter().flat_map(|topology| &topology.subtopologies);
    if subtopologies().any(|subtopology| !subtopology.source_topic_regex.is_empty()) {
        return invalid("Regular expressions for source topics are not supported yet.");
    }
    let ids =
        [Some(&request.member_id), Some(&request.group_id), request.instance_id.as_ref(), request.rack_id.as_ref()];
    for (name, id) in ["MemberId", "GroupId", "InstanceId", "RackId"].into_iter().zip(ids) {
        if id.is_some_and(|id| id.trim().is_empty()) {
            return invalid(format!("{name} can't be empty."));
        }
    }
    let lists = task_lists(request);
    match request.member_epoch {
        0 if request.rebalance_timeout_ms == -1 => {
            return invalid("RebalanceTimeoutMs must be provided in first request.");
        }
        0 => {
            if let Some((role, _)) = lists.iter().find(|(_, list)| list.is_none_or(|list| !list.is_empty())) {
                return invalid(format!("{role:?}Tasks must be empty when (re-)joining."));
            }
            match &request.topology {
                Some(topology) => validate_changelogs(topology)?,
                None => return invalid("Topology must be non-null when (re-)joining."),
            }
        }
        member_epoch::LEAVE_STATIC if request.instance_id.is_none() => return invalid("InstanceId can't be null."),
        epoch @ ..member_epoch::LEAVE_STATIC => {
            return invalid(format!("MemberEpoch is {epoch}, but must be greater than or equal to -2."));
        }
        _ => {}
    }
    if lists.iter().any(|(_, list)| list.is_some()) && lists.iter().any(|(_, list)| list.is_none()) {
        return invalid("If one task-type is non-null, all must be non-null.");
    }
    if request.member_epoch != 0 && request.topology.is_some() {
        return invalid("Topology can only be provided when (re-)joining.");
    }
    validate_sizes(request, size)
}

fn task_lists<'a, 'r>(request: &'a StreamsGroupHeartbeatRequest<'r>) -> [(Role, Option<&'a [TaskIds<'r>]>); 3] {
    [
        (Role::Active, request.active_tasks.as_deref()),
        (Role::Standby, request.standby_tasks.as_deref()),
        (Role::Warmup, request.warmup_tasks.as_deref()),
    ]
}

fn validate_changelogs(topology: &request::Topology<'_>) -> Result<(), Refusal> {
    let mut changelogs = topology.subtopologies.iter().flat_map(|subtopology| &subtopology.state_changelog_topics);
    let Some(topic) = changelogs.find(|topic| topic.partitions != 0) else { return Ok(()) };
    let (name, count) = (&topic.name, topic.partitions);
    let message = format!("Changelog topic {name} must have an undefined partition count, but it is set to {count}.");
    refuse(ErrorCode::StreamsInvalidTopology, message)
}

fn validate_sizes(request: &StreamsGroupHeartbeatRequest<'_>, size: usize) -> Result<(), Refusal> {
    if crate::joins_with_long_id(request.member_epoch, &request.member_id, request.instance_id.as_deref()) {
        return invalid(crate::LONG_ID);
    }
    if size > HEARTBEAT_BYTES_MAX {
        return invalid(format!("The heartbeat has {size} bytes. The limit is {HEARTBEAT_BYTES_MAX}."));
    }
    let lists = || task_lists(request).into_iter().flat_map(|(_, list)| list.unwrap_or_default());
    let offsets = [&request.task_offsets, &request.task_end_offsets].map(|list| list.as_deref().unwrap_or_default());
    let tasks: usize = lists().map(|list| list.partitions.len()).sum();
    if tasks > TASKS_MAX || offsets.iter().any(|list| list.len() > TASKS_MAX) {
        return invalid(format!("The heartbeat reports more than {TASKS_MAX} tasks."));
    }
    let subtopologies = request.topology.iter().flat_map(|topology| &topology.subtopologies);
    let mut ids = (subtopologies.map(|subtopology| &subtopology.subtopology_id))
        .chain(lists().map(|list| &list.subtopology_id))
        .chain(offsets.into_iter().flatten().map(|offset| &offset.subtopology_id));
    if ids.any(|id| id.len() > SUBTOPOLOGY_ID_BYTES_MAX) {
        return invalid(format!("A subtopology id is longer than {SUBTOPOLOGY_ID_BYTES_MAX} bytes."));
    }
    if request.user_endpoint.as_ref().is_some_and(|endpoint| endpoint.host.len() > HOST_BYTES_MAX) {
        return invalid(format!("The endpoint's host is longer than {HOST_BYTES_MAX} bytes."));
    }
    let tags = request.client_tags.iter().flatten().map(|tag| tag.key.len() + tag.value.len());
    if tags.sum::<usize>() > TAGS_BYTES_MAX {
        return invalid(format!("The client tags are longer than {TAGS_BYTES_MAX} bytes."));
    }
    Ok(())
}

// DIFFERS: a topology with a negative epoch or partition count, a duplicate subtopology id, internal topic or topic
// config, or a copartition index out of range gets STREAMS_INVALID_TOPOLOGY with the reason. Duplicate client tags get
// INVALID_REQUEST. Kafka answers UNKNOWN_SERVER_ERROR.
fn validate_structure(topology: &Topology) -> Result<(), Refusal> {
    let invalid = |message: String| refuse(ErrorCode::StreamsInvalidTopology, message);
    if topology.epoch < 0 {
        return invalid("The topology epoch is negative.".to_owned());
    }
    if has_duplicates(topology.subtopologies.iter().map(|subtopology| &subtopology.subtopology_id)) {
        return invalid("Two subtopologies have the same id.".to_owned());
    }
    for subtopology in &topology.subtopologies {
        let id = &subtopology.subtopology_id;
        if has_duplicates(internal_topics(subtopology).map(|topic| &topic.name)) {
            return invalid(format!("Subtopology {id} names an internal topic twice."));
        }
        for topic in internal_topics(subtopology) {
            if topic.partitions < 0 || has_duplicates(topic.topic_configs.iter().map(|config| &config.key)) {
                return invalid(format!("Topic {} has a negative partition count or a duplicate config.", topic.name));
            }
        }
        let are_within = |indexes: &[i16], len: usize| indexes.iter().all(|at| (*at as usize) < len);
        let is_valid = subtopology.copartition_groups.iter().all(|group| {
            are_within(&group.source_topics, subtopology.source_topics.len())
                && are_within(&group.repartition_source_topics, subtopology.repartition_source_topics.len())
        });
        if !is_valid {
            return invalid(format!("A copartition group of subtopology {id} has an index out of range."));
        }
    }
    Ok(())
}

fn has_duplicates<T: Ord>(items: impl Iterator<Item = T>) -> bool {
    let mut items: Vec<T> = items.collect();
    items.sort();
    items.windows(2).any(|pair| pair[0] == pair[1])
}

/// The state that a validated heartbeat reports.
pub(super) struct MemberUpdate {
    /// The id of the static member that the sender replaces.
    pub replaces: Option<String>,
    pub info: MemberInfo,
    pub owned: Option<OwnedTasks>,
    pub task_offsets: Option<TaskOffsets>,
    pub task_end_offsets: Option<TaskOffsets>,
}

impl StreamsGroup {
    /// Identifies the sender of a heartbeat with a non-negative epoch, and checks that the group accepts it.
    pub(super) fn validate_member(
        &self,
        request: &StreamsGroupHeartbeatRequest<'_>,
        client: &ClientInfo,
        config: &GroupConfig,
    ) -> Result<MemberUpdate, Refusal> {
        let (id, instance) = (request.member_id.as_ref(), request.instance_id.as_deref());
        let owned: Option<OwnedTasks> = request.active_tasks.is_some().then(|| {
            let lists = task_lists(request)
                .into_iter()
                .flat_map(|(role, all)| all.into_iter().flatten().map(move |l| (role, l)));
            lists
                .flat_map(|(role, list)| tasks_of(&list.subtopology_id, &list.partitions).map(move |t| (t, role)))
                .collect()
        });
        let mut replaces = None;
        let known = if request.member_epoch != 0 {
            let member = self.sender(request)?;
            check_epoch(&member.current, request.member_epoch, owned.as_ref())?;
            Some(member)
        } else if let Some((old_id, old)) = instance.and_then(|instance| self.static_member(instance)) {
            if old.current.epoch != member_epoch::LEAVE_STATIC {
                let message = format!(
                    "Static member {id} with instance id {} cannot join the group because the instance id is owned by \
                     {old_id} member.",
                    instance.unwrap_or_default()
                );
                return refuse(ErrorCode::UnreleasedInstanceId, message);
            }
            replaces = Some(old_id.to_owned());
            Some(old)
        } else {
            self.members.get(id)
        };
        let max = config.streams_size_max;
        if known.is_none() && self.members.len() >= max {
            let message = format!("The streams group has reached its maximum capacity of {max} members.");
            return refuse(ErrorCode::GroupMaxSizeReached, message);
        }
        let is_unknown = known.is_some_and(|member| member.current.state == MemberState::Unknown);
        if is_unknown && owned.as_ref().is_none_or(|owned| !owned.is_empty()) {
            return refuse(ErrorCode::FencedMemberEpoch, "The member must abandon all its tasks and rejoin.");
        }
        Ok(MemberUpdate {
            replaces,
            info: updated(known.map(|member| member.info.clone()).unwrap_or_default(), request, client)?,
            owned,
            task_offsets: request.task_offsets.as_deref().map(offsets_of).transpose()?,
            task_end_offsets: request.task_end_offsets.as_deref().map(offsets_of).transpose()?,
        })
    }

    /// Finds the member that sent a heartbeat other than a join.
    pub(super) fn sender(&self, request: &StreamsGroupHeartbeatRequest<'_>) -> Result<&StreamsMember, Refusal> {
        let id = request.member_id.as_ref();
        let Some(instance) = request.instance_id.as_deref() else {
            let unknown =
                || Refusal(ErrorCode::UnknownMemberId, format!("Member {id} is not a member of group {}.", self.id));
            return self.members.get(id).ok_or_else(unknown);
        };
        match self.static_member(instance) {
            None => refuse(ErrorCode::UnknownMemberId, format!("Instance id {instance} is unknown.")),
            Some((known, member)) if known == id => Ok(member),
            Some((known, _)) => {
                let message = format!("Static member {id} with instance id {instance} was fenced by member {known}.");
                refuse(ErrorCode::FencedInstanceId, message)
            }
        }
    }

    /// Returns the heartbeat's topology if the group has none yet. A member with an older topology may join.
    pub(super) fn validate_topology(&self, sent: Option<&request::Topology<'_>>) -> Result<Option<Topology>, Refusal> {
        let Some(sent) = sent.map(Topology::from_request) else {
            return match self.topology {
                Some(_) => Ok(None),
                None => refuse(ErrorCode::FencedMemberEpoch, "The group has no topology. The member must rejoin."),
            };
        };
        validate_structure(&sent)?;
        match &self.topology {
            None => Ok(Some(sent)),
            Some(own) if own.epoch > sent.epoch || own.is_same(&sent) => Ok(None),
            Some(_) => invalid("Topology updates are not supported yet."),
        }
    }
}

/// The tasks that a member reports must exist in the topology.
pub(super) fn validate_owned(request: &StreamsGroupHeartbeatRequest<'_>, layout: &TaskLayout) -> Result<(), Refusal> {
    for list in task_lists(request).into_iter().flat_map(|(_, list)| list.unwrap_or_default()) {
        let id = list.subtopology_id.as_ref();
        let Some(count) = layout.subtopologies.get(id).map(|tasks| tasks.count) else {
            return invalid(format!("Subtopology {id} does not exist in the topology."));
        };
        if let Some(task) = list.partitions.iter().find(|partition| !(0..count).contains(partition)) {
            return invalid(format!(
                "Task {task} for subtopology {id} is invalid. Number of tasks for this subtopology: {count}"
            ));
        }
    }
    Ok(())
}

/// A member may send its previous epoch if it missed a response, provided that it owns only tasks that are still
/// assigned to it.
fn check_epoch(current: &CurrentAssignment, epoch: i32, owned: Option<&OwnedTasks>) -> Result<(), Refusal> {
    let known = current.epoch;
    let is_assigned = |(task, role): &(TaskId, Role)| current.assigned.get(task).is_some_and(|held| held.role == *role);
    let missed_response = epoch < known && epoch == current.previous_epoch;
    if epoch == known || (missed_response && owned.is_some_and(|owned| owned.iter().all(is_assigned))) {
        return Ok(());
    }
    let side = if epoch > known { "greater" } else { "smaller" };
    let message = format!(
        "The streams group member has a {side} member epoch ({epoch}) than the one known by the group coordinator \
         ({known}). The member must abandon all its partitions and rejoin."
    );
    refuse(ErrorCode::FencedMemberEpoch, message)
}

/// Fields that the heartbeat omits keep their values, except that a join without an endpoint removes it.
fn updated(
    mut info: MemberInfo,
    request: &StreamsGroupHeartbeatRequest<'_>,
    client: &ClientInfo,
) -> Result<MemberInfo, Refusal> {
    info.instance = request.instance_id.as_deref().map(str::to_owned).or(info.instance);
    info.rack = request.rack_id.as_deref().map(str::to_owned).or(info.rack);
    info.process = request.process_id.as_deref().map_or(info.process, str::to_owned);
    info.topology_epoch = request.topology.as_ref().map_or(info.topology_epoch, |topology| topology.epoch);
    info.client.clone_from(client);
    if request.rebalance_timeout_ms != -1 {
        info.rebalance_timeout_ms = request.rebalance_timeout_ms;
    }
    if request.member_epoch == 0 || request.user_endpoint.is_some() {
        info.endpoint = request.user_endpoint.as_ref().map(|endpoint| (endpoint.host.to_string(), endpoint.port));
    }
    if let Some(tags) = &request.client_tags {
        info.tags = tags.iter().map(|tag| (tag.key.to_string(), tag.value.to_string())).collect();
        if info.tags.len() < tags.len() {
            return invalid("ClientTags contains a key twice.");
        }
    }
    Ok(info)
}

fn offsets_of(listed: &[TaskOffset<'_>]) -> Result<TaskOffsets, Refusal> {
    let mut offsets = BTreeMap::new();
    for TaskOffset { subtopology_id: id, partition, offset, .. } in listed {
        if offsets.insert(TaskId { subtopology: id.as_ref().into(), partition: *partition }, *offset).is_some() {
            return invalid(format!(
                "Task offsets contain a duplicate entry for subtopology {id} and partition {partition}."
            ));
        }
    }
    Ok(offsets)
}
