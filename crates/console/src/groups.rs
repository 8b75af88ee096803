//! Consumer groups: their members, assignments and lag.

use std::collections::BTreeMap;

use protocol::enums::list_offsets_timestamp::LATEST;
use serde_json::{Value, json};
use tools::client::Client;
use tools::client::consumer::TopicPartition;

use crate::api::{Result, text};

const GROUPS_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 2_000;

pub fn list(client: &mut Client) -> Result<Value> {
    let mut groups = client.list_groups(&[], &[]).map_err(text)?;
    groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    let count = groups.len();
    let groups: Vec<Value> = groups
        .iter()
        .take(GROUPS_MAX)
        .map(|group| json!({ "name": group.group_id, "state": group.state, "kind": group.kind }))
        .collect();
    Ok(json!({ "count": count, "groups": groups }))
}

pub fn describe(client: &mut Client, group: &str) -> Result<Value> {
    let described = client.describe_group(group).map_err(text)?;
    let committed = client.committed(group, None).map_err(text)?;
    let mut owners: BTreeMap<&TopicPartition, &str> = BTreeMap::new();
    for member in &described.members {
        owners.extend(member.assignment.iter().map(|partition| (partition, member.member_id.as_str())));
    }
    let mut partitions: Vec<TopicPartition> = committed.keys().chain(owners.keys().copied()).cloned().collect();
    partitions.sort();
    partitions.dedup();
    partitions.truncate(PARTITIONS_MAX);
    let wanted: Vec<(TopicPartition, i64)> = partitions.iter().map(|partition| (partition.clone(), LATEST)).collect();
    let ends = client.offsets(&wanted, false);
    let partitions = partitions.iter().map(|partition| {
        let at = committed.get(partition).map(|committed| committed.offset);
        let end = ends.get(partition).and_then(|end| end.as_ref().ok()).map(|end| end.offset);
        json!({
            "topic": partition.0,
            "partition": partition.1,
            "committed": at,
            "end": end,
            "lag": at.zip(end).map(|(at, end)| (end - at).max(0)),
            "owner": owners.get(partition),
        })
    });
    let partitions: Vec<Value> = partitions.collect();
    let members = described.members.iter().map(|member| {
        json!({
            "id": member.member_id,
            "instance": member.instance_id,
            "client": member.client_id,
            "host": member.host,
            "partitions": member.assignment.len(),
        })
    });
    let members: Vec<Value> = members.collect();
    Ok(json!({
        "name": described.group_id,
        "state": described.state,
        "coordinator": described.coordinator,
        "assignor": described.assignor,
        "members": members,
        "partitions": partitions,
    }))
}
