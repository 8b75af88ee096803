//! Groups of every type: their members, assignments and lag.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chronicle::load::LAG_PERIOD_MS;
use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::error::ErrorCode;
use protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use protocol::messages::{ListGroupsRequest, OffsetFetchRequest};
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::groups::GroupDescription;
use tools::client::share_groups::{ShareOffset, ShareOffsets};
use tools::client::streams_groups::StreamsGroupDescription;
use tools::client::{Client, ClientError, Target, Topics};

use crate::api::{ApiError, Result, Session};
use crate::lag::{Position, Positions};
use crate::request::Request;
use crate::topics::require_topic;
use crate::{lag, offsets, share_groups, streams_groups};

const GROUPS_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 2_000;
/// One OffsetFetch request names this many groups, so that it occupies the coordinator only briefly.
const GROUPS_AT_ONCE: usize = 200;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

struct Group {
    name: String,
    state: String,
    kind: String,
    positions: Positions,
    /// The offsets of a share group are missing because its coordinator did not return them in time.
    is_partial: bool,
}

impl Group {
    fn is_share(&self) -> bool {
        self.kind.eq_ignore_ascii_case("share")
    }
}

/// The type of a group, with the details that only this type has.
pub enum GroupType {
    Consumer,
    Share,
    Streams(StreamsGroupDescription),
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
        groups.iter_mut().for_each(|group| group.positions.retain(|(name, _), _| name == topic));
        groups.retain(|group| !group.positions.is_empty());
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
            let mut positions = Positions::new();
            for topic in
                response.groups.iter().filter(|found| found.group_id == group.group_id).flat_map(|found| &found.topics)
            {
                let known = topic.partitions.iter().filter(|p| p.error_code == 0 && p.committed_offset >= 0);
                positions.extend(
                    known.map(|p| {
                        ((topic.name.to_string(), p.partition_index), Position::Committed(p.committed_offset))
                    }),
                );
            }
            let [name, state, kind] =
                [&group.group_id, &group.group_state, &group.group_type].map(|text| text.to_string());
            groups.push(Group { name, state, kind, positions, is_partial: false });
        }
    }
    let mut shared: Vec<&mut Group> = groups.iter_mut().filter(|group| group.is_share()).collect();
    let mut is_answering = true;
    for groups in shared.chunks_mut(GROUPS_AT_ONCE) {
        // The coordinator waits for the partitions' leaders, so a dead one can make this request time out.
        let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
        let found = is_answering.then(|| client.share_offsets_at(node, &names).ok()).flatten();
        is_answering = found.is_some();
        for group in groups {
            let offsets = found.as_ref().and_then(|found| found.get(&group.name));
            (group.positions, group.is_partial) = (offsets.map(share_positions).unwrap_or_default(), offsets.is_none());
        }
    }
    Some(groups)
}

fn share_positions(offsets: &ShareOffsets) -> Positions {
    let position =
        |offset: &ShareOffset| Some(Position::Shared { start_offset: offset.start_offset?, lag: offset.lag });
    offsets.iter().filter_map(|(key, offset)| Some((key.clone(), position(offset)?))).collect()
}

/// Lists the groups, those with the largest lag first.
pub fn list(session: &mut Session, request: &Request) -> Result<Value> {
    let topic = request.text("topic");
    let (mut groups, missing) = all_groups(session, topic)?;
    groups.retain(|group| group.name.contains(request.text("q").unwrap_or_default()));
    let lags = lag::measure(session, &groups.iter().map(|group| &group.positions).collect::<Vec<_>>())?;
    let trends = lag::trends(session, topic)?;
    let mut rows: Vec<(&Group, lag::GroupLag)> = groups.iter().zip(lags).collect();
    rows.sort_by_cached_key(|(_, lag)| Reverse(lag.records()));
    let row = |(group, lag): &(&Group, lag::GroupLag)| {
        let mut topics: Vec<&String> = group.positions.keys().map(|(topic, _)| topic).collect();
        topics.dedup();
        json!({
            "name": group.name,
            "state": group.state,
            "kind": group.kind,
            "topics": topics,
            "lag": lag.records(),
            "lag_ms": lag.ms(),
            "is_partial": group.is_partial || lag.is_partial(),
            "trend": trends.get(&group.name),
        })
    };
    let rows: Vec<Value> = rows.iter().take(GROUPS_MAX).map(row).collect();
    Ok(json!({ "count": groups.len(), "groups": rows, "trend_period_ms": LAG_PERIOD_MS, "missing": missing }))
}

/// Lists a topic's groups. With a partition, each has its offset there. With an offset too, each share group has the state of
/// that record.
pub fn readers(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    let (groups, missing) = all_groups(session, Some(topic))?;
    let key = request.number("partition").map(|partition| (topic.to_owned(), partition));
    let shared: Vec<&str> = groups.iter().filter(|group| group.is_share()).map(|group| group.name.as_str()).collect();
    let offset: Option<i64> = request.number("offset");
    let states =
        key.as_ref().zip(offset).map(|(key, offset)| share_groups::record_states(session, &shared, key, offset));
    let row = |group: &Group| {
        let position = key.as_ref().and_then(|key| group.positions.get(key)).copied();
        let stored = position.zip(offset).and_then(|(position, offset)| match position {
            Position::Shared { start_offset, lag } if offset < start_offset || lag == Some(0) => {
                Some(json!({ "state": "finished" }))
            }
            _ => None,
        });
        let record = states.as_ref().and_then(|states| states.get(&group.name)).or(stored.as_ref());
        json!({ "name": group.name, "kind": group.kind, "committed": position.map(Position::offset), "record": record })
    };
    let rows: Vec<Value> = groups.iter().take(GROUPS_MAX).map(row).collect();
    Ok(json!({ "count": groups.len(), "groups": rows, "missing": missing }))
}

/// Describes a group of any type. Each type has its own request, which does not find the groups of the others.
pub fn find(
    client: &mut Client,
    group: &str,
) -> std::result::Result<Option<(GroupDescription, GroupType)>, ClientError> {
    for attempt in 0..3 {
        let found = match attempt {
            0 => client.describe_group(group).map(|found| (found, GroupType::Consumer)),
            1 => client.describe_share_group(group).map(|found| (found, GroupType::Share)),
            _ => client
                .describe_streams_group(group)
                .map(|found| (streams_groups::as_consumers(&found), GroupType::Streams(found))),
        };
        match found {
            Ok((described, _)) if described.state == "Dead" => {}
            Err(ClientError::Unsupported(_)) => {}
            Err(error) if matches!(error.code(), Some(ErrorCode::GroupIdNotFound | ErrorCode::UnsupportedVersion)) => {}
            found => return found.map(Some),
        }
    }
    Ok(None)
}

pub fn describe(session: &mut Session, group: &str) -> Result<Value> {
    let found = find(&mut session.client, group)?;
    let (described, kind) = found.ok_or_else(|| ApiError::not_found(format!("the group {group} does not exist")))?;
    let mut assigned: BTreeSet<TopicPartition> = described.members.iter().flat_map(|m| m.assignment.clone()).collect();
    let positions = if let GroupType::Share = kind {
        let offsets = session.client.share_offsets(group)?;
        assigned.extend(offsets.keys().cloned());
        share_positions(&offsets)
    } else {
        let commits = session.client.committed(group, None)?;
        commits.into_iter().map(|(key, committed)| (key, Position::Committed(committed.offset))).collect()
    };
    let mut json = describe_lag(session, &described, &positions, &assigned)?;
    json["kind"] = match &kind {
        GroupType::Consumer if described.group_epoch.is_none() => "classic",
        GroupType::Consumer => "consumer",
        GroupType::Share => "share",
        GroupType::Streams(_) => "streams",
    }
    .into();
    match kind {
        GroupType::Consumer => {}
        GroupType::Share => json["share"] = share_groups::deliveries(session, group, assigned.iter()),
        GroupType::Streams(streams) => json["streams"] = streams_groups::describe(&mut session.client, &streams)?,
    }
    Ok(json)
}

/// Returns the fields that all types of group have. The `assigned` partitions appear even without a position.
fn describe_lag(
    session: &mut Session,
    described: &GroupDescription,
    positions: &Positions,
    assigned: &BTreeSet<TopicPartition>,
) -> Result<Value> {
    let mut lag = lag::measure(session, &[positions])?.pop().unwrap_or_default();
    let (records, ms, is_partial) = (lag.records(), lag.ms(), lag.is_partial());
    let mut owners: BTreeMap<&TopicPartition, Vec<&str>> = BTreeMap::new();
    for member in &described.members {
        member.assignment.iter().for_each(|key| owners.entry(key).or_default().push(&member.member_id));
    }
    let uncommitted: Vec<TopicPartition> =
        assigned.iter().filter(|key| !positions.contains_key(key)).cloned().collect();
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
            "committed": positions.get(key).map(|position| position.offset()),
            "end": lag.end,
            "lag": lag.records,
            "lag_ms": lag.ms,
            "owner": owners.get(key).and_then(|owners| owners.first()),
            "owner_count": owners.get(key).map_or(0, Vec::len),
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
        "trend": lag::trends(session, None)?.get(&described.group_id),
        "trend_period_ms": LAG_PERIOD_MS,
    }))
}
