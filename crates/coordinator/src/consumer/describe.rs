//! ConsumerGroupDescribe reports a group's members with their current and target assignments.

use std::collections::BTreeMap;

use protocol::enums::member_type;
use protocol::messages::consumer_group_describe_response::{Assignment, DescribedGroup, Member, TopicPartitions};
use protocol::wire::Uuid;

use super::group::{ConsumerGroup, ConsumerMember};
use crate::cluster::ClusterView;
use crate::config::GroupConfig;
use crate::events::ClientInfo;

impl ConsumerGroup {
    pub fn describe(&self, cluster: &dyn ClusterView, config: &GroupConfig) -> DescribedGroup<'static> {
        let default = config.default_assignor().name();
        let member = |(member_id, member): (&String, &ConsumerMember)| {
            let target = self.target.get(member_id).into_iter().flatten();
            let target = target.map(|(topic, partitions)| (*topic, partitions.iter().copied()));
            describe_member(member_id, member, assignment(target, cluster), cluster)
        };
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state().name().into(),
            group_epoch: self.epoch,
            assignment_epoch: self.assignment_epoch,
            assignor_name: self.preferred_assignor().unwrap_or(default).to_owned().into(),
            members: self.members.iter().map(member).collect(),
            ..Default::default()
        }
    }

    /// Calls `visit` with each topic that a member reads, the member's partitions of it and the member's client.
    pub fn for_each_input(&self, cluster: &dyn ClusterView, mut visit: impl FnMut(&str, &[i32], &ClientInfo)) {
        for member in self.members.values() {
            for topic in current_assignment(member, cluster).topic_partitions {
                visit(&topic.topic_name, &topic.partitions, &member.info.client);
            }
        }
    }
}

fn current_assignment(member: &ConsumerMember, cluster: &dyn ClusterView) -> Assignment<'static> {
    let owned = member.current.assigned.iter().chain(&member.current.revoking);
    assignment(owned.map(|(topic, partitions)| (*topic, partitions.keys().copied())), cluster)
}

fn describe_member(
    id: &str,
    member: &ConsumerMember,
    target: Assignment<'static>,
    cluster: &dyn ClusterView,
) -> Member<'static> {
    let (info, current) = (&member.info, &member.current);
    Member {
        member_id: id.to_owned().into(),
        instance_id: info.instance.clone().map(Into::into),
        rack_id: info.rack.clone().map(Into::into),
        member_epoch: current.epoch,
        client_id: info.client.client_id.clone().into(),
        client_host: info.client.client_host.clone().into(),
        subscribed_topic_names: info.topics.iter().map(|topic| topic.clone().into()).collect(),
        subscribed_topic_regex: Some(info.regex.clone().into()),
        assignment: current_assignment(member, cluster),
        target_assignment: target,
        member_type: if info.classic.is_some() { member_type::CLASSIC } else { member_type::CONSUMER },
        ..Default::default()
    }
}

/// Deleted topics are omitted because they have no name.
fn assignment<I: Iterator<Item = i32>>(
    topics: impl Iterator<Item = (Uuid, I)>,
    cluster: &dyn ClusterView,
) -> Assignment<'static> {
    let mut listed: BTreeMap<Uuid, TopicPartitions<'static>> = BTreeMap::new();
    for (topic_id, partitions) in topics {
        let Some(name) = cluster.topic_name(topic_id) else { continue };
        let topic_name = name.to_owned().into();
        let topic = listed.entry(topic_id).or_insert(TopicPartitions { topic_id, topic_name, ..Default::default() });
        topic.partitions.extend(partitions);
    }
    Assignment { topic_partitions: listed.into_values().collect(), ..Default::default() }
}
