//! Decodes the records of consumer groups and repairs a group after the replay.

use protocol::codec::Record as _;
use protocol::messages::consumer_group_current_member_assignment_value::TopicPartitions;
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::DecodeError;

use super::changes::{Change, partitions_of};
use super::group::{
    ClassicMemberInfo, ConsumerGroup, CurrentAssignment, MemberInfo, MemberState, OwnedPartitions, ResolvedRegex,
};
use crate::cluster::ClusterView;
use crate::events::ClientInfo;
use crate::records::RawRecord;

/// Returns the group id and the change, or `None` for a record of another type.
pub(crate) fn parse_record(record: &RawRecord<'_>) -> Result<Option<(String, Change)>, DecodeError> {
    Ok(Some(match record.record_type {
        ConsumerGroupMetadataKey::TYPE => {
            let key: ConsumerGroupMetadataKey<'_> = record.key()?;
            let value: Option<ConsumerGroupMetadataValue> = record.value()?;
            (key.group_id.into_owned(), Change::Group(value.map(|value| (value.epoch, value.metadata_hash))))
        }
        ConsumerGroupPartitionMetadataKey::TYPE => {
            let key: ConsumerGroupPartitionMetadataKey<'_> = record.key()?;
            (key.group_id.into_owned(), Change::OldMetadata(record.has_value()))
        }
        ConsumerGroupMemberMetadataKey::TYPE => {
            let key: ConsumerGroupMemberMetadataKey<'_> = record.key()?;
            let value: Option<ConsumerGroupMemberMetadataValue<'_>> = record.value()?;
            (key.group_id.into_owned(), Change::MemberInfo(key.member_id.into_owned(), value.as_ref().map(info_of)))
        }
        ConsumerGroupTargetAssignmentMetadataKey::TYPE => {
            let key: ConsumerGroupTargetAssignmentMetadataKey<'_> = record.key()?;
            let value: Option<ConsumerGroupTargetAssignmentMetadataValue> = record.value()?;
            let value = value.map(|value| (value.assignment_epoch, value.assignment_timestamp));
            (key.group_id.into_owned(), Change::Assignment(value))
        }
        ConsumerGroupTargetAssignmentMemberKey::TYPE => {
            let key: ConsumerGroupTargetAssignmentMemberKey<'_> = record.key()?;
            let value: Option<ConsumerGroupTargetAssignmentMemberValue> = record.value()?;
            (key.group_id.into_owned(), Change::Target(key.member_id.into_owned(), value.as_ref().map(target_of)))
        }
        ConsumerGroupCurrentMemberAssignmentKey::TYPE => {
            let key: ConsumerGroupCurrentMemberAssignmentKey<'_> = record.key()?;
            let value: Option<ConsumerGroupCurrentMemberAssignmentValue> = record.value()?;
            (
                key.group_id.into_owned(),
                Change::CurrentAssignment(key.member_id.into_owned(), value.as_ref().map(current_of)),
            )
        }
        ConsumerGroupRegularExpressionKey::TYPE => {
            let key: ConsumerGroupRegularExpressionKey<'_> = record.key()?;
            let value: Option<ConsumerGroupRegularExpressionValue<'_>> = record.value()?;
            let change = Change::Regex(key.regular_expression.into_owned(), value.as_ref().map(resolved_of));
            (key.group_id.into_owned(), change)
        }
        _ => return Ok(None),
    }))
}

impl ConsumerGroup {
    /// Restores the invariants after the replay. Each member gets a full session to find the new coordinator.
    pub(super) fn finish_replay(&mut self, cluster: &dyn ClusterView, now: Now) {
        let session_timeout_ms = cluster.group_settings(&self.id).session_timeout_ms;
        // A log that ends between the tombstones of a member and of its group leaves targets without members.
        self.target.retain(|id, _| self.members.contains_key(id));
        self.assignment_epoch = self.assignment_epoch.min(self.epoch);
        self.drop_duplicate_owners();
        self.count_partitions();
        for member in self.members.values_mut() {
            let classic = member.info.classic.as_ref().map(|classic| i64::from(classic.session_timeout_ms));
            member.session_end_ms = now.mono_ms + classic.unwrap_or(session_timeout_ms);
            let waits = member.current.state == MemberState::UnrevokedPartitions && classic.is_none();
            let until = now.mono_ms + i64::from(member.info.rebalance_timeout_ms.max(0));
            member.revoke_until = waits.then_some((until, member.current.epoch));
        }
    }
}

fn info_of(value: &ConsumerGroupMemberMetadataValue<'_>) -> MemberInfo {
    MemberInfo {
        instance: value.instance_id.as_ref().map(|id| id.clone().into_owned()),
        rack: value.rack_id.as_ref().map(|id| id.clone().into_owned()),
        client: ClientInfo {
            client_id: value.client_id.clone().into_owned(),
            client_host: value.client_host.clone().into_owned(),
        },
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        topics: value.subscribed_topic_names.iter().map(|topic| topic.clone().into_owned()).collect(),
        regex: value.subscribed_topic_regex.clone().unwrap_or_default().into_owned(),
        assignor: value.server_assignor.as_ref().map(|name| name.clone().into_owned()),
        classic: value.classic_member_metadata.as_ref().map(|classic| ClassicMemberInfo {
            session_timeout_ms: classic.session_timeout_ms,
            protocols: classic
                .supported_protocols
                .iter()
                .map(|p| (p.name.clone().into_owned(), p.metadata.to_vec()))
                .collect(),
        }),
    }
}

fn current_of(value: &ConsumerGroupCurrentMemberAssignmentValue) -> CurrentAssignment {
    let owned = |listed: &[TopicPartitions]| {
        let mut owned = OwnedPartitions::new();
        for topic in listed {
            // Coordinators before Kafka 4.3 wrote no epochs.
            let epochs = topic.assignment_epochs.as_ref().filter(|epochs| epochs.len() == topic.partitions.len());
            let partitions = owned.get_or_default(topic.topic_id);
            for (at, partition) in topic.partitions.iter().enumerate() {
                let epoch = epochs.and_then(|epochs| epochs.get(at)).copied();
                partitions.insert(*partition, epoch.unwrap_or(value.member_epoch.max(0)));
            }
        }
        owned
    };
    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: MemberState::from_i8(value.state),
        assigned: owned(&value.assigned_partitions),
        revoking: owned(&value.partitions_pending_revocation),
    }
}

fn target_of(value: &ConsumerGroupTargetAssignmentMemberValue) -> super::group::Partitions {
    partitions_of(value.topic_partitions.iter().map(|t| (t.topic_id, t.partitions.as_slice())))
}

fn resolved_of(value: &ConsumerGroupRegularExpressionValue<'_>) -> ResolvedRegex {
    ResolvedRegex {
        topics: value.topics.iter().map(|topic| topic.clone().into_owned()).collect(),
        version: value.version,
        resolved_at_ms: value.timestamp,
    }
}
