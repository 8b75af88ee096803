//! Each change to a group's persistent state is one record. Request handlers and the replay apply changes through the
//! same code, so a new coordinator rebuilds exactly the state that the old one had.

use protocol::messages::streams_group_current_member_assignment_value::TaskIds;
use protocol::messages::streams_group_member_metadata_value::{Endpoint, KeyValue};
use protocol::messages::streams_group_metadata_value::LastAssignmentConfig;
use protocol::messages::*;

use super::group::{CurrentAssignment, GroupMetadata, MemberInfo, StreamsGroup};
use super::tasks::{Role, Tasks, task_ids, task_lists};
use super::topology::Topology;
use crate::records::{Record, record};

/// A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    /// The tombstone deletes the group.
    Group(Option<GroupMetadata>),
    Topology(Option<Topology>),
    MemberInfo(String, Option<MemberInfo>),
    /// The assignment epoch and the time of the assignment.
    Assignment(Option<(i32, i64)>),
    Target(String, Option<Tasks>),
    CurrentAssignment(String, Option<CurrentAssignment>),
}

impl StreamsGroup {
    /// Applies a change and adds its record.
    pub(super) fn make(&mut self, change: Change, records: &mut Vec<Record>) {
        records.push(change.to_record(&self.id));
        self.apply(change);
    }

    /// Deletes a member's records in the order that Kafka's replay requires.
    pub(super) fn drop_member(&mut self, id: &str, records: &mut Vec<Record>) {
        self.make(Change::CurrentAssignment(id.to_owned(), None), records);
        self.make(Change::Target(id.to_owned(), None), records);
        self.make(Change::MemberInfo(id.to_owned(), None), records);
    }

    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Group(Some(metadata)) => self.metadata = metadata,
            // The shard removes a deleted group from its map.
            Change::Group(None) => {}
            Change::Topology(topology) => self.topology = topology,
            Change::MemberInfo(id, Some(info)) => self.set_info(&id, info),
            Change::MemberInfo(id, None) => self.remove_member(&id),
            Change::Assignment(assignment) => {
                (self.assignment_epoch, self.assigned_at_ms) = assignment.unwrap_or((-1, 0));
            }
            Change::Target(id, Some(target)) => drop(self.target.insert(id, target)),
            Change::Target(id, None) => drop(self.target.remove(&id)),
            Change::CurrentAssignment(id, Some(current)) => self.set_current(&id, current),
            Change::CurrentAssignment(id, None) => {
                if self.members.contains_key(id.as_str()) {
                    self.set_current(&id, CurrentAssignment::default());
                }
            }
        }
    }
}

impl Change {
    pub fn is_tombstone(&self) -> bool {
        matches!(
            self,
            Change::Group(None)
                | Change::Topology(None)
                | Change::MemberInfo(_, None)
                | Change::Assignment(None)
                | Change::Target(_, None)
                | Change::CurrentAssignment(_, None)
        )
    }

    pub(super) fn to_record(&self, group: &str) -> Record {
        let group_id = group.into();
        match self {
            Change::Group(metadata) => {
                record(&StreamsGroupMetadataKey { group_id }, metadata.as_ref().map(metadata_value).as_ref(), 0)
            }
            Change::Topology(topology) => {
                record(&StreamsGroupTopologyKey { group_id }, topology.as_ref().map(Topology::to_value).as_ref(), 0)
            }
            Change::MemberInfo(id, info) => {
                let key = StreamsGroupMemberMetadataKey { group_id, member_id: id.into() };
                record(&key, info.as_ref().map(info_value).as_ref(), 0)
            }
            Change::Assignment(value) => {
                let value =
                    value.map(|(assignment_epoch, assignment_timestamp)| StreamsGroupTargetAssignmentMetadataValue {
                        assignment_epoch,
                        assignment_timestamp,
                        ..Default::default()
                    });
                record(&StreamsGroupTargetAssignmentMetadataKey { group_id }, value.as_ref(), 0)
            }
            Change::Target(id, target) => {
                let key = StreamsGroupTargetAssignmentMemberKey { group_id, member_id: id.into() };
                record(&key, target.as_ref().map(target_value).as_ref(), 0)
            }
            Change::CurrentAssignment(id, current) => {
                let key = StreamsGroupCurrentMemberAssignmentKey { group_id, member_id: id.into() };
                record(&key, current.as_ref().map(current_value).as_ref(), 0)
            }
        }
    }
}

fn metadata_value(metadata: &GroupMetadata) -> StreamsGroupMetadataValue<'_> {
    let configs = metadata.assignment_configs.iter();
    let configs =
        configs.map(|(key, value)| LastAssignmentConfig { key: key.into(), value: value.into(), ..Default::default() });
    StreamsGroupMetadataValue {
        epoch: metadata.epoch,
        metadata_hash: metadata.metadata_hash,
        validated_topology_epoch: metadata.validated_topology_epoch,
        last_assignment_configs: Some(configs.collect()),
        stored_description_topology_epoch: metadata.description_epochs.0,
        failed_description_topology_epoch: metadata.description_epochs.1,
        ..Default::default()
    }
}

fn info_value(info: &MemberInfo) -> StreamsGroupMemberMetadataValue<'_> {
    let tags =
        info.tags.iter().map(|(key, value)| KeyValue { key: key.into(), value: value.into(), ..Default::default() });
    let endpoint = info.endpoint.as_ref();
    StreamsGroupMemberMetadataValue {
        instance_id: info.instance.as_deref().map(Into::into),
        rack_id: info.rack.as_deref().map(Into::into),
        client_id: info.client.client_id.as_str().into(),
        client_host: info.client.client_host.as_str().into(),
        rebalance_timeout_ms: info.rebalance_timeout_ms,
        topology_epoch: info.topology_epoch,
        process_id: info.process.as_str().into(),
        user_endpoint: endpoint.map(|(host, port)| Endpoint { host: host.into(), port: *port, ..Default::default() }),
        client_tags: tags.collect(),
        ..Default::default()
    }
}

fn target_value(target: &Tasks) -> StreamsGroupTargetAssignmentMemberValue<'static> {
    let ids = |role| task_ids!(streams_group_target_assignment_member_value::TaskIds, target, role);
    StreamsGroupTargetAssignmentMemberValue {
        active_tasks: ids(Role::Active),
        standby_tasks: ids(Role::Standby),
        warmup_tasks: ids(Role::Warmup),
        ..Default::default()
    }
}

fn current_value(current: &CurrentAssignment) -> StreamsGroupCurrentMemberAssignmentValue<'_> {
    fn ids(tasks: &Tasks, role: Role) -> Vec<TaskIds<'_>> {
        let ids = task_lists(tasks, role).into_iter().map(|list| TaskIds {
            subtopology_id: list.subtopology.into(),
            partitions: list.partitions,
            assignment_epochs: (role == Role::Active).then_some(list.epochs),
            ..Default::default()
        });
        ids.collect()
    }
    StreamsGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        state: current.state as i8,
        active_tasks: ids(&current.assigned, Role::Active),
        standby_tasks: ids(&current.assigned, Role::Standby),
        warmup_tasks: ids(&current.assigned, Role::Warmup),
        active_tasks_pending_revocation: ids(&current.revoking, Role::Active),
        standby_tasks_pending_revocation: ids(&current.revoking, Role::Standby),
        warmup_tasks_pending_revocation: ids(&current.revoking, Role::Warmup),
        ..Default::default()
    }
}
