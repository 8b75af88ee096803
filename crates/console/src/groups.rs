//! Consumer groups: their members, assignments and lag.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use chronicle::load::LAG_PERIOD_MS;
use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::error::ErrorCode;
use protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use protocol::messages::{ListGroupsRequest, OffsetFetchRequest};
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::{Client, Target, Topics};

use crate::api::{ApiError, Result, Session};
use crate::request::Request;
use crate::topics::require_topic;
use crate::{lag, offsets};

const GROUPS_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 2_000;
/// One OffsetFetch request names this many groups, so that it occupies the coordinator only briefly.
const GROUPS_AT_ONCE: usize = 200;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

struct Group {
    name: String,
    state: String,
    kind: String,
    commits: lag::Commits,
}

/// Returns the groups, and the brokers whose groups are missing. With a topic, only its groups and offsets remain.
fn all_groups(session: &mut Session, topic: Option<&str>) -> Result<(Vec<Group>, Vec<i32>)> {
    match topic {
        Some(topic) => drop(require_topic(&mut session.client, topic)?),
        None => session.client.refresh("listGroups", Topics::None, false)?,
    }
    let mut nodes: Vec<i32> = session.client.metadata.brokers.keys().copied().collect();
    let by_node = session.ask_each(&nodes, NODE_TIMEOUT, coordinated_groups);
    nodes.retain(|node| !by_node.contains_key(node));
    let mut groups: Vec<Group> = by_node.into_values().flatten().collect();
    if let Some(topic) = topic {
        groups.iter_mut().for_each(|group| group.commits.retain(|(name, _), _| name == topic));
        groups.retain(|group| !group.commits.is_empty());
    }
    groups.sort_by(|a, b| a.name.cmp(&b.name));
    groups.dedup_by(|a, b| a.name == b.name);
    Ok((groups, nodes))
}

fn coordinated_groups(client: &mut Client, node: i32) -> Option<Vec<Group>> {
    let answer = client.once(Target::Broker(node), |_| ListGroupsRequest::default()).ok()?;
    let listing = answer.get().ok().filter(|listing| listing.error_code == 0)?;
    let mut groups = Vec::new();
    for listed in listing.groups.chunks(GROUPS_AT_ONCE) {
        let wanted = listed.iter().map(|group| OffsetFetchRequestGroup {
            group_id: group.group_id.clone(),
            topics: None,
            ..Default::default()
        });
        let build = |_: i16| OffsetFetchRequest { groups: wanted.clone().collect(), ..Default::default() };
        let answer = client.once(Target::Broker(node), build).ok()?;
        let response = answer.get().ok()?;
        for group in listed {
            let mut commits = lag::Commits::new();
            for topic in
                response.groups.iter().filter(|found| found.group_id == group.group_id).flat_map(|found| &found.topics)
            {
                let known = topic.partitions.iter().filter(|p| p.error_code == 0 && p.committed_offset >= 0);
                commits.extend(known.map(|p| ((topic.name.to_string(), p.partition_index), p.committed_offset)));
            }
            let [name, state, kind] =
                [&group.group_id, &group.group_state, &group.group_type].map(|text| text.to_string());
            groups.push(Group { name, state, kind, commits });
        }
    }
    Some(groups)
}

/// Lists the groups, those with the largest lag first.
pub fn list(session: &mut Session, request: &Request) -> Result<Value> {
    let topic = request.text("topic");
    let (mut groups, missing) = all_groups(session, topic)?;
    groups.retain(|group| group.name.contains(request.text("q").unwrap_or_default()));
    let lags = lag::measure(session, &groups.iter().map(|group| &group.commits).collect::<Vec<_>>())?;
    let trends = lag::trends(session, topic)?;
    let mut rows: Vec<(&Group, lag::GroupLag)> = groups.iter().zip(lags).collect();
    rows.sort_by_cached_key(|(_, lag)| Reverse(lag.records()));
    let row = |(group, lag): &(&Group, lag::GroupLag)| {
        let mut topics: Vec<&String> = group.commits.keys().map(|(topic, _)| topic).collect();
        topics.dedup();
        json!({
            "name": group.name,
            "state": group.state,
            "kind": group.kind,
            "topics": topics,
            "lag": lag.records(),
            "lag_ms": lag.ms(),
            "is_partial": lag.is_partial(),
            "trend": trends.get(&group.name),
        })
    };
    let rows: Vec<Value> = rows.iter().take(GROUPS_MAX).map(row).collect();
    Ok(json!({ "count": groups.len(), "groups": rows, "trend_period_ms": LAG_PERIOD_MS, "missing": missing }))
}

/// Lists a topic's groups. With a partition, each has its committed offset there.
pub fn readers(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    let (groups, missing) = all_groups(session, Some(topic))?;
    let key = request.number("partition").map(|partition| (topic.to_owned(), partition));
    let row =
        |group: &Group| json!({ "name": group.name, "committed": key.as_ref().and_then(|key| group.commits.get(key)) });
    let rows: Vec<Value> = groups.iter().take(GROUPS_MAX).map(row).collect();
    Ok(json!({ "count": groups.len(), "groups": rows, "missing": missing }))
}

pub fn describe(session: &mut Session, group: &str) -> Result<Value> {
    let described = match session.client.describe_group(group) {
        Ok(described) if described.state != "Dead" => described,
        Err(error) if error.code() != Some(ErrorCode::GroupIdNotFound) => return Err(error.into()),
        _ => return Err(ApiError::not_found(format!("the group {group} does not exist"))),
    };
    let commits = session.client.committed(group, None)?;
    let commits: lag::Commits = commits.into_iter().map(|(key, committed)| (key, committed.offset)).collect();
    let mut lag = lag::measure(session, &[&commits])?.pop().unwrap_or_default();
    let (records, ms, is_partial) = (lag.records(), lag.ms(), lag.is_partial());
    let mut owners: BTreeMap<&TopicPartition, &str> = BTreeMap::new();
    for member in &described.members {
        owners.extend(member.assignment.iter().map(|partition| (partition, member.member_id.as_str())));
    }
    let uncommitted: Vec<TopicPartition> =
        owners.keys().copied().filter(|key| !commits.contains_key(key)).cloned().collect();
    let mut topics: Vec<&str> = uncommitted.iter().map(|(topic, _)| topic.as_str()).collect();
    topics.dedup();
    session.client.refresh("describeTopics", Topics::Named(&topics), false)?;
    let ends = offsets::look_up(&mut session.client, uncommitted.iter().cloned(), LATEST);
    for key in uncommitted {
        lag.0.insert(key.clone(), lag::PartitionLag { end: ends.get(&key).copied(), ..Default::default() });
    }
    let partitions = lag.0.iter().take(PARTITIONS_MAX).map(|(key, lag)| {
        json!({
            "topic": key.0,
            "partition": key.1,
            "committed": commits.get(key),
            "end": lag.end,
            "lag": lag.records,
            "lag_ms": lag.ms,
            "owner": owners.get(key),
        })
    });
    let members = described.members.iter().map(|member| {
        json!({
            "id": member.member_id,
            "instance": member.instance_id,
            "client": member.client_id,
            "host": member.host,
            "partitions": member.assignment.len(),
        })
    });
    Ok(json!({
        "name": described.group_id,
        "state": described.state,
        "coordinator": described.coordinator,
        "assignor": described.assignor,
        "members": members.collect::<Vec<_>>(),
        "partitions": partitions.collect::<Vec<_>>(),
        "lag": records,
        "lag_ms": ms,
        "is_partial": is_partial,
        "trend": lag::trends(session, None)?.get(group),
        "trend_period_ms": LAG_PERIOD_MS,
    }))
}
