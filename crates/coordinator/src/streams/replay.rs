//! Decodes the records of streams groups and repairs a group after the replay.

use protocol::codec::Record as _;
use protocol::messages::streams_group_current_member_assignment_value::TaskIds;
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::DecodeError;

use super::changes::Change;
use super::group::{CurrentAssignment, GroupMetadata, MemberInfo, MemberState, StreamsGroup};
use super::tasks::{Holding, Role, Tasks, tasks_of};
use super::topology::Topology;
use crate::cluster::ClusterView;
use crate::events::ClientInfo;
use crate::records::RawRecord;

/// Returns the group id and the change, or `None` for a record of another type.
pub(crate) fn parse_record(record: &RawRecord<'_>) -> Result<Option<(String, Change)>, DecodeError> {
    let (group_id, change) = match record.record_type {
        StreamsGroupMetadataKey::TYPE => {
            let key: StreamsGroupMetadataKey<'_> = record.key()?;
            (key.group_id, Change::Group(record.value()?.as_ref().map(metadata_of)))
        }
        StreamsGroupTopologyKey::TYPE => {
            let key: StreamsGroupTopologyKey<'_> = record.key()?;
            (key.group_id, Change::Topology(record.value()?.as_ref().map(Topology::from_value)))
        }
        StreamsGroupMemberMetadataKey::TYPE => {
            let key: StreamsGroupMemberMetadataKey<'_> = record.key()?;
            (key.group_id, Change::MemberInfo(key.member_id.into_owned(), record.value()?.as_ref().map(info_of)))
        }
        StreamsGroupTargetAssignmentMetadataKey::TYPE => {
            let key: StreamsGroupTargetAssignmentMetadataKey<'_> = record.key()?;
            let value: Option<StreamsGroupTargetAssignmentMetadataValue> = record.value()?;
            (key.group_id, Change::Assignment(value.map(|value| (value.assignment_epoch, value.assignment_timestamp))))
        }
        StreamsGroupTargetAssignmentMemberKey::TYPE => {
            let key: StreamsGroupTargetAssignmentMemberKey<'_> = record.key()?;
            (key.group_id, Change::Target(key.member_id.into_owned(), record.value()?.as_ref().map(target_of)))
        }
        StreamsGroupCurrentMemberAssignmentKey::TYPE => {
            let key: StreamsGroupCurrentMemberAssignmentKey<'_> = record.key()?;
            let current = record.value()?.as_ref().map(current_of);
            (key.group_id, Change::CurrentAssignment(key.member_id.into_owned(), current))
        }
        _ => return Ok(None),
    };
    Ok(Some((group_id.into_owned(), change)))
}

impl StreamsGroup {
    /// Restores the invariants after the replay. Each member gets a full session to find the new coordinator.
    pub(super) fn finish_replay(&mut self, cluster: &dyn ClusterView, now: Now) {
        let session_timeout_ms = cluster.streams_settings(&self.id).session_timeout_ms;
        self.target.retain(|id, _| self.members.contains_key(id.as_str()));
        self.assignment_epoch = self.assignment_epoch.min(self.metadata.epoch);
        for member in self.members.values_mut() {
            member.session_end_ms = now.mono_ms + session_timeout_ms;
            member.restart_revoke_timer(now.mono_ms);
            member.needs_endpoints = true;
            member.has_unconfirmed_tasks = true;
        }
    }
}

fn metadata_of(value: &StreamsGroupMetadataValue<'_>) -> GroupMetadata {
    let configs = value.last_assignment_configs.iter().flatten();
    GroupMetadata {
        epoch: value.epoch,
        metadata_hash: value.metadata_hash,
        validated_topology_epoch: value.validated_topology_epoch,
        assignment_configs: configs.map(|config| (config.key.to_string(), config.value.to_string())).collect(),
        description_epochs: (value.stored_description_topology_epoch, value.failed_description_topology_epoch),
    }
}

fn info_of(value: &StreamsGroupMemberMetadataValue<'_>) -> MemberInfo {
    MemberInfo {
        instance: value.instance_id.as_deref().map(str::to_owned),
        rack: value.rack_id.as_deref().map(str::to_owned),
        client: ClientInfo { client_id: value.client_id.to_string(), client_host: value.client_host.to_string() },
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        topology_epoch: value.topology_epoch,
        process: value.process_id.to_string(),
        endpoint: value.user_endpoint.as_ref().map(|endpoint| (endpoint.host.to_string(), endpoint.port)),
        tags: value.client_tags.iter().map(|tag| (tag.key.to_string(), tag.value.to_string())).collect(),
    }
}

/// If a record lists a task in several roles, the later role in this order wins.
const ROLES: [Role; 3] = [Role::Warmup, Role::Standby, Role::Active];

fn target_of(value: &StreamsGroupTargetAssignmentMemberValue<'_>) -> Tasks {
    let mut tasks = Tasks::new();
    for (role, lists) in ROLES.into_iter().zip([&value.warmup_tasks, &value.standby_tasks, &value.active_tasks]) {
        let listed = lists.iter().flat_map(|list| tasks_of(&list.subtopology_id, &list.partitions));
        tasks.extend(listed.map(|task| (task, role.into())));
    }
    tasks
}

fn current_of(value: &StreamsGroupCurrentMemberAssignmentValue<'_>) -> CurrentAssignment {
    let tasks = |by_role: [&Vec<TaskIds<'_>>; 3]| {
        let mut tasks = Tasks::new();
        for (role, list) in ROLES.into_iter().zip(by_role).flat_map(|(role, all)| all.iter().map(move |l| (role, l))) {
            // Coordinators before Kafka 4.2 wrote no epochs.
            let epochs = list.assignment_epochs.as_ref().filter(|epochs| epochs.len() == list.partitions.len());
            for (at, task) in tasks_of(&list.subtopology_id, &list.partitions).enumerate() {
                let epoch = epochs.and_then(|epochs| epochs.get(at)).copied().unwrap_or(value.member_epoch);
                tasks.insert(task, Holding { role, since_epoch: if role == Role::Active { epoch } else { 0 } });
            }
        }
        tasks
    };
    let known = [MemberState::Stable, MemberState::UnrevokedTasks, MemberState::UnreleasedTasks];
    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: known.into_iter().find(|state| *state as i8 == value.state).unwrap_or(MemberState::Unknown),
        assigned: tasks([&value.warmup_tasks, &value.standby_tasks, &value.active_tasks]),
        revoking: tasks([
            &value.warmup_tasks_pending_revocation,
            &value.standby_tasks_pending_revocation,
            &value.active_tasks_pending_revocation,
        ]),
    }
}
