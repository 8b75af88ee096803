//! StreamsGroupDescribe reports a group's topology and its members with their current and target tasks.

use protocol::messages::streams_group_describe_response::{
    self as response, Assignment, DescribedGroup, Endpoint, KeyValue, Member, Subtopology, TaskOffset, TopicInfo,
};
use protocol::messages::streams_group_topology_value as stored;
use protocol::wire::Str;

use super::assignor;
use super::group::{StreamsGroup, StreamsMember};
use super::tasks::{Role, TaskOffsets, Tasks, task_ids, task_lists};
use super::topology::Topology;
use crate::cluster::ClusterView;
use crate::events::ClientInfo;
use crate::kind::GroupKind;

impl StreamsGroup {
    pub fn describe(&self, cluster: &dyn ClusterView) -> DescribedGroup<'static> {
        let members = self.members.iter().map(|(id, member)| describe_member(id, member, self.target.get(&**id)));
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state_name().into(),
            group_epoch: self.metadata.epoch,
            assignment_epoch: self.assignment_epoch,
            topology: self.topology.as_ref().map(|topology| self.describe_topology(topology, cluster)),
            members: members.collect(),
            assignor_name: Some(assignor::NAME.into()),
            ..Default::default()
        }
    }

    /// The internal topics of a ready topology have their actual partition counts, and others those that the member sent.
    fn describe_topology(&self, topology: &Topology, cluster: &dyn ClusterView) -> response::Topology<'static> {
        let topic_info = |topic: &stored::TopicInfo<'static>| {
            let actual = self.layout().and_then(|_| cluster.partition_count(cluster.topic_id(&topic.name)?));
            TopicInfo {
                name: topic.name.clone(),
                partitions: actual.unwrap_or(topic.partitions),
                replication_factor: topic.replication_factor,
                topic_configs: topic.topic_configs.iter().map(|config| key_value(&config.key, &config.value)).collect(),
                ..Default::default()
            }
        };
        let topic_infos = |topics: &[stored::TopicInfo<'static>]| {
            let mut infos: Vec<TopicInfo<'static>> = topics.iter().map(topic_info).collect();
            infos.sort_by(|a, b| a.name.cmp(&b.name));
            infos
        };
        let sorted = |names: &[Str<'static>]| {
            let mut names = names.to_vec();
            names.sort();
            names.dedup();
            names
        };
        let subtopologies = topology.by_id().into_values().map(|subtopology| Subtopology {
            subtopology_id: subtopology.subtopology_id.clone(),
            source_topics: sorted(&subtopology.source_topics),
            repartition_sink_topics: sorted(&subtopology.repartition_sink_topics),
            state_changelog_topics: topic_infos(&subtopology.state_changelog_topics),
            repartition_source_topics: topic_infos(&subtopology.repartition_source_topics),
            ..Default::default()
        });
        response::Topology { epoch: topology.epoch, subtopologies: Some(subtopologies.collect()), ..Default::default() }
    }

    /// Calls `visit` with each topic that an active task reads, the task's partitions and its owner.
    pub fn for_each_input(&self, cluster: &dyn ClusterView, mut visit: impl FnMut(&str, &[i32], &ClientInfo)) {
        let counts = self.topology.as_ref().map(|topology| topology.input_counts(cluster)).unwrap_or_default();
        for member in self.members.values() {
            for list in task_lists(&member.current.assigned, Role::Active) {
                list.inputs(&counts).for_each(|(topic, partitions)| visit(topic, partitions, &member.info.client));
            }
        }
    }
}

fn describe_member(id: &str, member: &StreamsMember, target: Option<&Tasks>) -> Member<'static> {
    let info = &member.info;
    let endpoint = info.endpoint.clone();
    Member {
        member_id: id.to_owned().into(),
        member_epoch: member.current.epoch,
        instance_id: info.instance.clone().map(Into::into),
        rack_id: info.rack.clone().map(Into::into),
        client_id: info.client.client_id.clone().into(),
        client_host: info.client.client_host.clone().into(),
        topology_epoch: info.topology_epoch,
        process_id: info.process.clone().into(),
        user_endpoint: endpoint.map(|(host, port)| Endpoint { host: host.into(), port, ..Default::default() }),
        client_tags: info.tags.iter().map(|(key, value)| key_value(key, value)).collect(),
        task_offsets: task_offsets(&member.task_offsets),
        task_end_offsets: task_offsets(&member.task_end_offsets),
        assignment: assignment(&member.current.assigned),
        target_assignment: target.map(assignment).unwrap_or_default(),
        ..Default::default()
    }
}

fn key_value(key: &str, value: &str) -> KeyValue<'static> {
    KeyValue { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn task_offsets(offsets: &TaskOffsets) -> Vec<TaskOffset<'static>> {
    let listed = offsets.iter().map(|(task, &offset)| TaskOffset {
        subtopology_id: task.subtopology.to_string().into(),
        partition: task.partition,
        offset,
        ..Default::default()
    });
    listed.collect()
}

fn assignment(tasks: &Tasks) -> Assignment<'static> {
    let ids = |role| task_ids!(response::TaskIds, tasks, role);
    Assignment {
        active_tasks: ids(Role::Active),
        standby_tasks: ids(Role::Standby),
        warmup_tasks: ids(Role::Warmup),
        ..Default::default()
    }
}
