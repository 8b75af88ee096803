//! Each change to a group's persistent state is one record. Request handlers and the replay apply changes through the
//! same code, so a new coordinator rebuilds exactly the state that the old one had.

use protocol::enums::member_epoch;
use protocol::messages::consumer_group_current_member_assignment_value::TopicPartitions;
use protocol::messages::consumer_group_member_metadata_value::{ClassicMemberMetadata, ClassicProtocol};
use protocol::messages::consumer_group_target_assignment_member_value::TopicPartition;
use protocol::messages::*;

use super::group::{ConsumerGroup, CurrentAssignment, MemberInfo, OwnedPartitions, Partitions, ResolvedRegex};
use crate::context::Context;
use crate::records::{Record, record};
use crate::small_map::SmallMap;

/// A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    /// The group epoch and the metadata hash. The tombstone deletes the group.
    Group(Option<(i32, i64)>),
    /// The PartitionMetadata record of coordinators before Kafka 4.1. Only its presence matters.
    OldMetadata(bool),
    MemberInfo(String, Option<MemberInfo>),
    /// The assignment epoch and the time of the assignment.
    Assignment(Option<(i32, i64)>),
    Target(String, Option<Partitions>),
    CurrentAssignment(String, Option<CurrentAssignment>),
    Regex(String, Option<ResolvedRegex>),
}

/// Records of one group, in the order in which their changes were made.
pub(crate) struct Changes {
    group_id: String,
    pub records: Vec<Record>,
}

impl Changes {
    pub fn new(group_id: &str) -> Self {
        Self { group_id: group_id.to_owned(), records: Vec::new() }
    }

    /// Applies a change to the group and adds its record.
    pub fn make(&mut self, group: &mut ConsumerGroup, change: Change) {
        self.records.push(change.to_record(&self.group_id));
        group.apply(change);
    }

    /// Writes the records, if there are any.
    pub fn write(self, cx: &mut Context) {
        if !self.records.is_empty() {
            cx.write_group(&self.group_id, self.records);
        }
    }

    /// Adds a record without applying it.
    pub fn add(&mut self, change: &Change) {
        self.records.push(change.to_record(&self.group_id));
    }

    /// Deletes a member's records in the order that Kafka's replay requires.
    pub fn drop_member(&mut self, group: &mut ConsumerGroup, id: &str) {
        self.make(group, Change::CurrentAssignment(id.to_owned(), None));
        self.make(group, Change::Target(id.to_owned(), None));
        self.make(group, Change::MemberInfo(id.to_owned(), None));
    }

    /// Deletes all records of a group in the order that Kafka's replay requires.
    pub fn tombstones(&mut self, group: &ConsumerGroup) {
        for id in group.members.keys() {
            self.add(&Change::CurrentAssignment(id.clone(), None));
        }
        for id in group.members.keys() {
            self.add(&Change::Target(id.clone(), None));
        }
        self.add(&Change::Assignment(None));
        for id in group.members.keys() {
            self.add(&Change::MemberInfo(id.clone(), None));
        }
        for regex in group.regexes.keys() {
            self.add(&Change::Regex(regex.clone(), None));
        }
        self.add(&Change::OldMetadata(false));
        self.add(&Change::Group(None));
    }

    /// Adds all records of a group that was converted from a classic group.
    pub fn add_group(&mut self, group: &ConsumerGroup) {
        for (id, member) in &group.members {
            self.add(&Change::MemberInfo(id.clone(), Some(member.info.clone())));
        }
        self.add(&Change::Group(Some((group.epoch, group.metadata_hash))));
        for (id, target) in &group.target {
            self.add(&Change::Target(id.clone(), Some(target.clone())));
        }
        self.add(&Change::Assignment(Some((group.assignment_epoch, group.assigned_at_ms))));
        for (id, member) in &group.members {
            self.add(&Change::CurrentAssignment(id.clone(), Some(member.current.clone())));
        }
    }
}

impl ConsumerGroup {
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Group(Some((epoch, hash))) => {
                self.epoch = epoch;
                self.metadata_hash = hash;
            }
            // The shard removes a deleted group from its map.
            Change::Group(None) => {}
            Change::OldMetadata(is_present) => self.has_old_metadata = is_present,
            Change::MemberInfo(id, Some(info)) => self.set_info(&id, info),
            Change::MemberInfo(id, None) => self.remove_member(&id),
            Change::Assignment(assignment) => {
                (self.assignment_epoch, self.assigned_at_ms) = assignment.unwrap_or((-1, 0));
            }
            Change::Target(id, Some(target)) => {
                self.target.insert(id, target);
            }
            Change::Target(id, None) => {
                self.target.remove(&id);
            }
            Change::CurrentAssignment(id, Some(current)) => self.set_current(&id, current),
            Change::CurrentAssignment(id, None) => {
                if self.members.contains_key(&id) {
                    let gone = CurrentAssignment {
                        epoch: member_epoch::LEAVE,
                        previous_epoch: member_epoch::LEAVE,
                        ..CurrentAssignment::default()
                    };
                    self.set_current(&id, gone);
                }
            }
            Change::Regex(regex, Some(resolved)) => {
                self.regexes.insert(regex, resolved);
            }
            Change::Regex(regex, None) => {
                self.regexes.remove(&regex);
            }
        }
    }
}

impl Change {
    pub fn is_tombstone(&self) -> bool {
        match self {
            Change::Group(value) => value.is_none(),
            Change::OldMetadata(is_present) => !is_present,
            Change::MemberInfo(_, value) => value.is_none(),
            Change::Assignment(value) => value.is_none(),
            Change::Target(_, value) => value.is_none(),
            Change::CurrentAssignment(_, value) => value.is_none(),
            Change::Regex(_, value) => value.is_none(),
        }
    }

    fn to_record(&self, group: &str) -> Record {
        match self {
            Change::Group(value) => {
                let value = value.map(|(epoch, metadata_hash)| ConsumerGroupMetadataValue {
                    epoch,
                    metadata_hash,
                    ..Default::default()
                });
                record(&ConsumerGroupMetadataKey { group_id: group.into() }, value.as_ref(), 0)
            }
            Change::OldMetadata(_) => {
                let key = ConsumerGroupPartitionMetadataKey { group_id: group.into() };
                record(&key, None::<&ConsumerGroupPartitionMetadataValue<'_>>, 0)
            }
            Change::MemberInfo(id, info) => {
                let key = ConsumerGroupMemberMetadataKey { group_id: group.into(), member_id: id.as_str().into() };
                record(&key, info.as_ref().map(info_value).as_ref(), 0)
            }
            Change::Assignment(value) => {
                let value =
                    value.map(|(assignment_epoch, assignment_timestamp)| ConsumerGroupTargetAssignmentMetadataValue {
                        assignment_epoch,
                        assignment_timestamp,
                        ..Default::default()
                    });
                record(&ConsumerGroupTargetAssignmentMetadataKey { group_id: group.into() }, value.as_ref(), 0)
            }
            Change::Target(id, target) => {
                let key =
                    ConsumerGroupTargetAssignmentMemberKey { group_id: group.into(), member_id: id.as_str().into() };
                let value = target.as_ref().map(|target| ConsumerGroupTargetAssignmentMemberValue {
                    topic_partitions: target
                        .iter()
                        .map(|(topic, partitions)| TopicPartition {
                            topic_id: *topic,
                            partitions: partitions.iter().copied().collect(),
                            ..Default::default()
                        })
                        .collect(),
                    ..Default::default()
                });
                record(&key, value.as_ref(), 0)
            }
            Change::CurrentAssignment(id, current) => {
                let key =
                    ConsumerGroupCurrentMemberAssignmentKey { group_id: group.into(), member_id: id.as_str().into() };
                record(&key, current.as_ref().map(current_value).as_ref(), 0)
            }
            Change::Regex(regex, resolved) => {
                let key = ConsumerGroupRegularExpressionKey {
                    group_id: group.into(),
                    regular_expression: regex.as_str().into(),
                };
                let value = resolved.as_ref().map(|resolved| ConsumerGroupRegularExpressionValue {
                    topics: resolved.topics.iter().map(|topic| topic.as_str().into()).collect(),
                    version: resolved.version,
                    timestamp: resolved.resolved_at_ms,
                    ..Default::default()
                });
                record(&key, value.as_ref(), 0)
            }
        }
    }
}

fn info_value(info: &MemberInfo) -> ConsumerGroupMemberMetadataValue<'_> {
    ConsumerGroupMemberMetadataValue {
        instance_id: info.instance.as_deref().map(Into::into),
        rack_id: info.rack.as_deref().map(Into::into),
        client_id: info.client.client_id.as_str().into(),
        client_host: info.client.client_host.as_str().into(),
        subscribed_topic_names: info.topics.iter().map(|topic| topic.as_str().into()).collect(),
        subscribed_topic_regex: Some(info.regex.as_str().into()),
        rebalance_timeout_ms: info.rebalance_timeout_ms,
        server_assignor: info.assignor.as_deref().map(Into::into),
        classic_member_metadata: info.classic.as_ref().map(|classic| ClassicMemberMetadata {
            session_timeout_ms: classic.session_timeout_ms,
            supported_protocols: classic
                .protocols
                .iter()
                .map(|(name, metadata)| ClassicProtocol {
                    name: name.as_str().into(),
                    metadata: metadata.as_slice().into(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn current_value(current: &CurrentAssignment) -> ConsumerGroupCurrentMemberAssignmentValue {
    let partitions = |owned: &OwnedPartitions| {
        let topic = |(topic, partitions): (&_, &SmallMap<i32, i32>)| TopicPartitions {
            topic_id: *topic,
            partitions: partitions.keys().copied().collect(),
            assignment_epochs: Some(partitions.values().copied().collect()),
            ..Default::default()
        };
        owned.iter().map(topic).collect()
    };
    ConsumerGroupCurrentMemberAssignmentValue {
        member_epoch: current.epoch,
        previous_member_epoch: current.previous_epoch,
        state: current.state.to_i8(),
        assigned_partitions: partitions(&current.assigned),
        partitions_pending_revocation: partitions(&current.revoking),
        ..Default::default()
    }
}

/// Collects the partitions that a request or a record lists, without duplicates.
pub(crate) fn partitions_of<'a>(listed: impl Iterator<Item = (protocol::wire::Uuid, &'a [i32])>) -> Partitions {
    let mut partitions = Partitions::new();
    for (topic, listed) in listed {
        if !listed.is_empty() {
            partitions.entry(topic).or_default().extend(listed);
        }
    }
    partitions
}
