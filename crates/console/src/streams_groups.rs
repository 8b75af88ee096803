//! The topology and the tasks of streams groups.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tools::client::groups::{GroupDescription, GroupMember};
use tools::client::streams_groups::{StreamsGroupDescription, StreamsMember, TaskId};
use tools::client::{Client, ClientError, Topics};

use crate::api::{Result, Session};

const TASKS_MAX: usize = 2_000;

/// Returns the group as one of consumers, in which a member owns the input partitions of its active tasks.
pub fn as_consumers(
    client: &mut Client,
    group: &StreamsGroupDescription,
) -> std::result::Result<GroupDescription, ClientError> {
    let member = |(member, assignment): (&StreamsMember, _)| GroupMember {
        member_id: member.member_id.clone(),
        instance_id: member.instance_id.clone(),
        client_id: member.client_id.clone(),
        host: member.host.clone(),
        assignment,
        ..Default::default()
    };
    Ok(GroupDescription {
        group_id: group.group_id.clone(),
        state: group.state.clone(),
        assignor: group.assignor.clone().unwrap_or_default(),
        coordinator: group.coordinator,
        members: group.members.iter().zip(client.streams_inputs(group)?).map(member).collect(),
        ..Default::default()
    })
}

/// The members that have a task, by role.
#[derive(Default)]
struct Owners<'a> {
    active: Option<&'a StreamsMember>,
    standby: Vec<&'a StreamsMember>,
    /// The member that will run the task after the rebalance.
    target: Option<&'a StreamsMember>,
}

fn tasks(group: &StreamsGroupDescription) -> BTreeMap<&TaskId, Owners<'_>> {
    let mut tasks: BTreeMap<&TaskId, Owners<'_>> = BTreeMap::new();
    for member in &group.members {
        member.assignment.active.iter().for_each(|task| tasks.entry(task).or_default().active = Some(member));
        member.target.active.iter().for_each(|task| tasks.entry(task).or_default().target = Some(member));
        let standby = member.assignment.standby.iter().chain(&member.assignment.warmup);
        standby.for_each(|task| tasks.entry(task).or_default().standby.push(member));
    }
    tasks
}

/// Returns how many changelog records a member's copy of a task lacks, if the member reports that.
fn changelog_lag(member: &StreamsMember, task: &TaskId) -> Option<i64> {
    let find = |offsets: &[(TaskId, i64)]| {
        offsets
            .iter()
            .find(|(other, _)| other == task)
            .map(|(_, offset)| *offset)
            .filter(|offset| (0..i64::MAX).contains(offset))
    };
    Some((find(&member.task_end_offsets)? - find(&member.task_offsets)?).max(0))
}

pub fn describe(Session { client, memory, .. }: &mut Session, group: &StreamsGroupDescription) -> Result<Value> {
    let needed =
        group.subtopologies.iter().flat_map(|s| [&s.source_topics, &s.repartition_source_topics, &s.changelog_topics]);
    let mut missing: Vec<&str> = needed.flatten().map(String::as_str).collect::<BTreeSet<_>>().into_iter().collect();
    client.refresh("describeTopics", Topics::Named(&missing), false)?;
    missing.retain(|topic| client.metadata.is_missing(topic));
    let subtopologies = group.subtopologies.iter().map(|s| {
        json!({
            "id": s.id,
            "sources": s.source_topics,
            "repartition_sources": s.repartition_source_topics,
            "repartition_sinks": s.repartition_sink_topics,
            "changelogs": s.changelog_topics,
        })
    });
    let members = group.members.iter().map(|member| {
        json!({
            "id": member.member_id,
            "process": member.process_id,
            "endpoint": member.endpoint.as_ref().map(|(host, port)| format!("{host}:{port}")),
            "has_stale_topology": member.topology_epoch < group.topology_epoch,
        })
    });
    let tasks = tasks(group);
    let rows = tasks.iter().take(TASKS_MAX).map(|(task, owners)| {
        let copy = |member: &StreamsMember| json!({ "member": member.member_id, "changelog_lag": changelog_lag(member, task) });
        json!({
            "subtopology": task.0,
            "partition": task.1,
            "active": owners.active.map(copy),
            "standby": owners.standby.iter().copied().map(copy).collect::<Vec<_>>(),
            "target": owners.target.map(|member| &member.member_id),
        })
    });
    let mut json = json!({ "missing_topics": missing, "task_count": tasks.len() });
    json["subtopologies"] = memory.collect_rows(subtopologies);
    json["members"] = memory.collect_rows(members);
    json["tasks"] = memory.collect_rows(rows);
    Ok(json)
}
