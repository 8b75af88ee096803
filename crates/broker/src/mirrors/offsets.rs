//! The requests that read and write a group's offsets. Share groups have their own APIs for both.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::*;

use super::requests::{ResponseSlot, check_code};
use crate::links::Outgoing;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct GroupOffset {
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: String,
    /// The records from the offset on that a share group has not completed, or −1.
    pub lag: i64,
}

/// The keys are topic names and partition numbers.
pub(super) type Offsets = BTreeMap<String, BTreeMap<i32, GroupOffset>>;

pub(super) struct Group {
    pub id: String,
    pub is_share: bool,
}

impl Group {
    pub fn read_request(&self) -> Outgoing {
        let group_id = self.id.clone().into();
        if self.is_share {
            let group = DescribeShareGroupOffsetsRequestGroup { group_id, topics: None, ..Default::default() };
            return Outgoing::new(DescribeShareGroupOffsetsRequest { groups: vec![group], ..Default::default() });
        }
        let request = OffsetFetchRequest { group_id, topics: None, ..Default::default() };
        Outgoing::within((OffsetFetchResponse::ERROR_CODE_SINCE, OffsetFetchRequest::GROUPS_SINCE - 1), request)
    }

    pub fn read_result(&self, slot: &ResponseSlot) -> Result<Offsets, String> {
        let mut offsets = Offsets::new();
        let mut add = |topic: &str, partition, code, offset: GroupOffset| {
            if code == 0 && offset.offset >= 0 {
                offsets.entry(topic.to_owned()).or_default().insert(partition, offset);
            }
            if code == ErrorCode::UnknownTopicOrPartition as i16 { Ok(()) } else { check_code(code) }
        };
        let check_group = |code| if code == ErrorCode::GroupIdNotFound as i16 { Ok(()) } else { check_code(code) };
        if self.is_share {
            for group in slot.decode::<DescribeShareGroupOffsetsResponse<'_>>()?.groups {
                check_group(group.error_code)?;
                for (topic, p) in group.topics.iter().flat_map(|t| t.partitions.iter().map(move |p| (t, p))) {
                    let offset =
                        GroupOffset { offset: p.start_offset, leader_epoch: -1, metadata: String::new(), lag: p.lag };
                    add(&topic.topic_name, p.partition_index, p.error_code, offset)?;
                }
            }
        } else {
            let response: OffsetFetchResponse<'_> = slot.decode()?;
            check_group(response.error_code)?;
            for (topic, p) in response.topics.iter().flat_map(|t| t.partitions.iter().map(move |p| (t, p))) {
                let metadata = p.metadata.as_deref().unwrap_or_default().to_owned();
                let offset = GroupOffset {
                    offset: p.committed_offset,
                    leader_epoch: p.committed_leader_epoch,
                    metadata,
                    lag: -1,
                };
                add(&topic.name, p.partition_index, p.error_code, offset)?;
            }
        }
        Ok(offsets)
    }

    /// The coordinator refuses the request if the group has members.
    pub fn write_request(&self, offsets: Offsets) -> Outgoing {
        let group_id = self.id.clone().into();
        if self.is_share {
            let partition = |(partition_index, of): (i32, GroupOffset)| AlterShareGroupOffsetsRequestPartition {
                partition_index,
                start_offset: of.offset,
                ..Default::default()
            };
            let topics = offsets.into_iter().map(|(name, partitions)| AlterShareGroupOffsetsRequestTopic {
                topic_name: name.into(),
                partitions: partitions.into_iter().map(partition).collect(),
                ..Default::default()
            });
            return Outgoing::new(AlterShareGroupOffsetsRequest {
                group_id,
                topics: topics.collect(),
                ..Default::default()
            });
        }
        let partition = |(partition_index, of): (i32, GroupOffset)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: of.offset,
            committed_leader_epoch: of.leader_epoch,
            committed_metadata: Some(of.metadata.into()),
            ..Default::default()
        };
        let topics = offsets.into_iter().map(|(name, partitions)| OffsetCommitRequestTopic {
            name: name.into(),
            partitions: partitions.into_iter().map(partition).collect(),
            ..Default::default()
        });
        let request = OffsetCommitRequest { group_id, topics: topics.collect(), ..Default::default() };
        Outgoing::within((0, OffsetCommitRequestTopic::TOPIC_ID_SINCE - 1), request)
    }

    /// Returns whether the offsets were written. They are not if the group has members.
    pub fn write_result(&self, slot: &ResponseSlot) -> Result<bool, String> {
        let codes: Vec<i16> = if self.is_share {
            let response: AlterShareGroupOffsetsResponse<'_> = slot.decode()?;
            let of_partitions = response.responses.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code);
            std::iter::once(response.error_code).chain(of_partitions).collect()
        } else {
            let response: OffsetCommitResponse<'_> = slot.decode()?;
            response.topics.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code).collect()
        };
        match codes.into_iter().find(|code| *code != 0).map(ErrorCode::from_i16) {
            None => Ok(true),
            Some(ErrorCode::UnknownMemberId | ErrorCode::NonEmptyGroup) => Ok(false),
            Some(code) => Err(code.name().to_owned()),
        }
    }
}
