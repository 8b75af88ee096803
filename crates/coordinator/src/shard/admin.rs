//! The admin requests that list, describe and delete groups, and the summaries that metrics use.

use protocol::error::ErrorCode;
use protocol::messages::{consumer_group_describe_response, describe_groups_response};

use super::{GroupShard, write_deletion};
use crate::cluster::ClusterView;
use crate::context::{OnCommit, Response};
use crate::group::Group;
use crate::machine::Token;
use crate::offsets::{OffsetStore, OffsetView};

/// A group as ListGroups shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupListing {
    pub group: String,
    pub protocol_type: String,
    pub state: &'static str,
    /// The group type, such as `classic`.
    pub kind: &'static str,
}

/// One group of [`GroupShard::summaries`].
pub struct GroupSummary<'a> {
    pub group: &'a str,
    pub kind: &'static str,
    pub state: &'static str,
    pub members: usize,
    offsets: &'a OffsetStore,
}

impl GroupSummary<'_> {
    /// Returns the committed offsets with their topics and partitions. Those of a large transaction can be missing for seconds.
    pub fn offsets(&self) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> {
        self.offsets.of_group(self.group)
    }

    /// Returns the topics with committed offsets.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.offsets.topics_of(self.group)
    }
}

impl GroupShard {
    pub fn list(&self) -> Vec<GroupListing> {
        let listed = Self::sorted_groups(&self.groups).into_iter().map(|(id, group)| GroupListing {
            group: id.to_owned(),
            protocol_type: group.protocol_type().to_owned(),
            state: group.state_name(),
            kind: group.type_name(),
        });
        listed.collect()
    }

    /// Returns each group's state, size and committed offsets, for monitoring.
    pub fn summaries(&self) -> impl Iterator<Item = GroupSummary<'_>> {
        Self::sorted_groups(&self.groups).into_iter().map(|(id, group)| self.summarize(id, group))
    }

    pub fn summary(&self, id: &str) -> Option<GroupSummary<'_>> {
        self.groups.get_key_value(id).map(|(id, group)| self.summarize(id, group))
    }

    fn summarize<'a>(&'a self, id: &'a str, group: &Group) -> GroupSummary<'a> {
        let (kind, state, members) = (group.type_name(), group.state_name(), group.member_count());
        GroupSummary { group: id, kind, state, members, offsets: &self.offsets }
    }

    pub fn has_group(&self, id: &str) -> bool {
        self.groups.contains_key(id)
    }

    pub fn is_classic_group(&self, id: &str) -> bool {
        matches!(self.groups.get(id), Some(Group::Classic(_)))
    }

    /// Handles DescribeGroups, which reports anything but a classic group as dead.
    pub fn describe(&self, id: &str) -> describe_groups_response::DescribedGroup<'static> {
        match self.groups.get(id) {
            Some(Group::Classic(group)) => group.describe(),
            _ => describe_groups_response::DescribedGroup {
                group_id: id.to_owned().into(),
                group_state: "Dead".into(),
                ..Default::default()
            },
        }
    }

    /// Handles ConsumerGroupDescribe. Returns `None` if the group does not exist or is of another kind.
    pub fn describe_consumer(
        &self,
        id: &str,
        cluster: &dyn ClusterView,
    ) -> Option<consumer_group_describe_response::DescribedGroup<'static>> {
        let Group::Consumer(group) = self.groups.get(id)? else { return None };
        Some(group.describe(cluster, &self.cx.config))
    }

    /// Whether the group's latest write deletes it and is not committed yet.
    pub fn is_deleting(&self, id: &str) -> bool {
        matches!(self.cx.writes_of(id).next_back(), Some((_, OnCommit::DeleteGroup { .. })))
    }

    /// Nobody joins meanwhile. The group's new records would lack the earlier ones, or outlive the group, and Kafka could not load them.
    pub(super) fn has_uncommitted_deletion(&self, id: &str) -> bool {
        self.cx.writes_of(id).any(|(_, write)| matches!(write, OnCommit::DeleteGroup { .. }))
    }

    /// Whether the group does not exist, and no uncommitted write could change that.
    pub fn lacks_group(&self, id: &str) -> bool {
        !self.has_group(id) && self.cx.writes_of(id).next().is_none()
    }

    /// Handles one group of a DeleteGroups request. The group must be empty.
    pub fn delete(&mut self, id: &str, cluster: &dyn ClusterView, token: Token) {
        let is_under_way = self.is_deleting(id);
        let code = match self.groups.get_mut(id) {
            None => ErrorCode::GroupIdNotFound,
            Some(group) if !group.is_empty() => ErrorCode::NonEmptyGroup,
            Some(Group::Share(_)) if !self.cx.sender.may_operate => ErrorCode::CoordinatorLoadInProgress,
            Some(Group::Share(group)) => {
                let progress = group.delete(cluster, &mut self.cx);
                return self.advance(id, progress, Some(token));
            }
            Some(_) if is_under_way => ErrorCode::None,
            Some(group) => {
                let response = Some((token, Response::Deleted(ErrorCode::None)));
                return write_deletion(id, group, &self.offsets, response, &mut self.cx);
            }
        };
        self.cx.respond_when_committed(id, token, Response::Deleted(code));
    }
}
