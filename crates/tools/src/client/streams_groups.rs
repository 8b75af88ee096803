//! The admin calls for streams groups.

use std::collections::{BTreeMap, BTreeSet};

use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::streams_group_describe_response::{
    Assignment, DescribedGroup, Member, Subtopology, TaskIds, TaskOffset, TopicInfo, TopologyDescriptionNode,
};
use protocol::messages::{StreamsGroupDescribeRequest, StreamsGroupHeartbeatRequest};
use protocol::wire::Str;

use super::consumer::TopicPartition;
use super::groups::{CoordinatorKind, incomplete, outcome};
use super::{Client, ClientError, Topics};

/// A subtopology id and a partition.
pub type TaskId = (String, i32);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamsGroupDescription {
    pub group_id: String,
    pub state: String,
    pub coordinator: i32,
    pub group_epoch: i32,
    pub assignment_epoch: i32,
    pub topology_epoch: i32,
    /// Brokers before Kafka 4.4 do not name the assignor.
    pub assignor: Option<String>,
    pub subtopologies: Vec<StreamsSubtopology>,
    pub members: Vec<StreamsMember>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamsSubtopology {
    pub id: String,
    pub source_topics: Vec<String>,
    pub repartition_sink_topics: Vec<String>,
    pub repartition_source_topics: Vec<String>,
    pub changelog_topics: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamsMember {
    pub member_id: String,
    pub epoch: i32,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub host: String,
    pub process_id: String,
    pub topology_epoch: i32,
    /// The host and port for interactive queries.
    pub endpoint: Option<(String, u16)>,
    pub is_classic: bool,
    pub assignment: StreamsTasks,
    pub target: StreamsTasks,
    /// For each task with local state, the sum of its changelog offsets, and the sum of the changelogs' end offsets.
    pub task_offsets: Vec<(TaskId, i64)>,
    pub task_end_offsets: Vec<(TaskId, i64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamsTasks {
    pub active: Vec<TaskId>,
    pub standby: Vec<TaskId>,
    pub warmup: Vec<TaskId>,
}

impl StreamsSubtopology {
    /// Returns the source topics and the repartition topics that it reads.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        self.source_topics.iter().chain(&self.repartition_source_topics).map(String::as_str)
    }
}

impl Client {
    /// Returns, for each member, the partitions that its active tasks read.
    // DIFFERS: if the topics of a subtopology have different partition counts, Zwirn's streams-groups tool shows the
    // partitions that exist. Kafka's asks for the others too and fails after its timeout.
    pub fn streams_inputs(&mut self, group: &StreamsGroupDescription) -> Result<Vec<Vec<TopicPartition>>, ClientError> {
        let mut owners: BTreeMap<&str, BTreeSet<(i32, usize)>> = BTreeMap::new();
        for (at, member) in group.members.iter().enumerate() {
            for (id, partition) in &member.assignment.active {
                owners.entry(id).or_default().insert((*partition, at));
            }
        }
        let running = || group.subtopologies.iter().filter_map(|part| Some((part, owners.get(part.id.as_str())?)));
        let topics: BTreeSet<&str> = running().flat_map(|(part, _)| part.inputs()).collect();
        self.refresh("describeTopics", Topics::Named(&Vec::from_iter(topics)), false)?;
        let mut inputs = vec![Vec::new(); group.members.len()];
        for (subtopology, owners) in running() {
            for topic in subtopology.inputs().collect::<BTreeSet<_>>() {
                let existing =
                    owners.iter().take_while(|(partition, _)| self.metadata.partition(topic, *partition).is_some());
                self.admit_copies(topic, existing.clone().count())?;
                existing.for_each(|&(partition, at)| inputs[at].push((topic.to_owned(), partition)));
            }
        }
        Ok(inputs)
    }
}

/// The processor nodes of a topology (KIP-1331). Only a plug-in of an Apache Kafka broker stores them.
pub enum TopologyDescription {
    Available { subtopologies: Vec<(String, Vec<TopologyNode>)>, global_stores: Vec<Vec<TopologyNode>> },
    NotStored,
    Failed,
}

pub struct TopologyNode {
    pub name: String,
    pub kind: i8,
    pub source_topics: Vec<String>,
    pub sink_topic: Option<String>,
    pub stores: Vec<String>,
    pub successors: Vec<String>,
}

impl TopologyNode {
    pub const SOURCE: i8 = 1;
    pub const SINK: i8 = 3;
}

/// The `TopologyDescriptionStatus` of a broker that could not fetch the description.
const DESCRIPTION_FAILED: i8 = 2;

impl Client {
    pub fn describe_streams_group(&mut self, group: &str) -> Result<StreamsGroupDescription, ClientError> {
        self.streams_group_call(group, false, |found, coordinator| {
            let subtopologies = found.topology.iter().flat_map(|topology| topology.subtopologies.iter().flatten());
            StreamsGroupDescription {
                group_id: group.to_owned(),
                state: found.group_state.to_string(),
                coordinator,
                group_epoch: found.group_epoch,
                assignment_epoch: found.assignment_epoch,
                topology_epoch: found.topology.as_ref().map_or(-1, |topology| topology.epoch),
                assignor: found.assignor_name.as_deref().map(str::to_owned),
                subtopologies: subtopologies.map(subtopology).collect(),
                members: found.members.iter().map(member).collect(),
            }
        })
    }

    pub fn streams_topology_description(&mut self, group: &str) -> Result<TopologyDescription, ClientError> {
        self.streams_group_call(group, true, |found, _| match &found.topology_description {
            Some(all) => TopologyDescription::Available {
                subtopologies: (all.subtopologies.iter())
                    .map(|one| (one.subtopology_id.to_string(), one.nodes.iter().map(node).collect()))
                    .collect(),
                global_stores: all
                    .global_stores
                    .iter()
                    .map(|one| vec![node(&one.source), node(&one.processor)])
                    .collect(),
            },
            None if found.topology_description_status == DESCRIPTION_FAILED => TopologyDescription::Failed,
            None => TopologyDescription::NotStored,
        })
    }

    /// `read` gets the described group and its coordinator.
    fn streams_group_call<T>(
        &mut self,
        group: &str,
        with_description: bool,
        read: impl FnOnce(&DescribedGroup<'_>, i32) -> T,
    ) -> Result<T, ClientError> {
        let build = |version: i16| StreamsGroupDescribeRequest {
            group_ids: vec![group.into()],
            include_topology_description: with_description
                && version >= StreamsGroupDescribeRequest::INCLUDE_TOPOLOGY_DESCRIPTION_SINCE,
            ..Default::default()
        };
        let (answer, coordinator) =
            self.coordinator_call("describeStreamsGroups", CoordinatorKind::Group, group, build, |response| {
                response.groups.first().map_or(ErrorCode::None, |group| ErrorCode::from_i16(group.error_code))
            })?;
        let response = answer.get()?;
        let found = response.groups.first().ok_or_else(|| incomplete("StreamsGroupDescribe"))?;
        outcome(found.error_code, found.error_message.as_deref())?;
        for assignment in found.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]) {
            for tasks in
                [&assignment.active_tasks, &assignment.standby_tasks, &assignment.warmup_tasks].into_iter().flatten()
            {
                self.admit_copies(&tasks.subtopology_id, tasks.partitions.len())?;
            }
        }
        Ok(read(found, coordinator))
    }

    /// Sends the heartbeat with which the member would leave.
    pub fn remove_streams_member(&mut self, group: &str, member: &str) -> Result<(), ClientError> {
        let build = |_: i16| StreamsGroupHeartbeatRequest {
            group_id: group.into(),
            member_id: member.into(),
            member_epoch: member_epoch::LEAVE,
            ..Default::default()
        };
        let (answer, _) =
            self.coordinator_call("streamsGroupHeartbeat", CoordinatorKind::Group, group, build, |response| {
                ErrorCode::from_i16(response.error_code)
            })?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())
    }
}

fn node(found: &TopologyDescriptionNode<'_>) -> TopologyNode {
    let names = |names: &[Str<'_>]| names.iter().map(ToString::to_string).collect();
    TopologyNode {
        name: found.name.to_string(),
        kind: found.node_type,
        source_topics: names(&found.source_topics),
        sink_topic: found.sink_topic.as_deref().map(str::to_owned),
        stores: names(&found.stores),
        successors: names(&found.successors),
    }
}

fn subtopology(found: &Subtopology<'_>) -> StreamsSubtopology {
    let names = |topics: &[TopicInfo<'_>]| topics.iter().map(|topic| topic.name.to_string()).collect();
    StreamsSubtopology {
        id: found.subtopology_id.to_string(),
        source_topics: found.source_topics.iter().map(ToString::to_string).collect(),
        repartition_sink_topics: found.repartition_sink_topics.iter().map(ToString::to_string).collect(),
        repartition_source_topics: names(&found.repartition_source_topics),
        changelog_topics: names(&found.state_changelog_topics),
    }
}

fn member(found: &Member<'_>) -> StreamsMember {
    let offsets = |offsets: &[TaskOffset<'_>]| {
        offsets.iter().map(|task| ((task.subtopology_id.to_string(), task.partition), task.offset)).collect()
    };
    StreamsMember {
        member_id: found.member_id.to_string(),
        epoch: found.member_epoch,
        instance_id: found.instance_id.as_deref().map(str::to_owned),
        client_id: found.client_id.to_string(),
        host: found.client_host.to_string(),
        process_id: found.process_id.to_string(),
        topology_epoch: found.topology_epoch,
        endpoint: found.user_endpoint.as_ref().map(|endpoint| (endpoint.host.to_string(), endpoint.port)),
        is_classic: found.is_classic,
        assignment: tasks(&found.assignment),
        target: tasks(&found.target_assignment),
        task_offsets: offsets(&found.task_offsets),
        task_end_offsets: offsets(&found.task_end_offsets),
    }
}

fn tasks(found: &Assignment<'_>) -> StreamsTasks {
    let ids = |lists: &[TaskIds<'_>]| {
        lists.iter().flat_map(|list| list.partitions.iter().map(|p| (list.subtopology_id.to_string(), *p))).collect()
    };
    StreamsTasks {
        active: ids(&found.active_tasks),
        standby: ids(&found.standby_tasks),
        warmup: ids(&found.warmup_tasks),
    }
}
