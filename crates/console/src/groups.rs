//! Groups of every type: their members, assignments and lag.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use chronicle::load::{LAG_PERIOD_MS, WITH_GAPS, WITH_LAGS};
use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::groups::{GroupDescription, lacks_assignments};
use tools::client::lag::Position;
use tools::client::streams_groups::StreamsGroupDescription;
use tools::client::{Client, ClientError, Topics};

use crate::api::{ApiError, Result, Session};
use crate::group_offsets::{Group, coordinated_groups, load_offsets};
use crate::lag::GroupLag;
use crate::load::Survey;
use crate::request::Request;
use crate::topics::require_topic;
use crate::{lag, offsets, share_groups, streams_groups};

const GROUPS_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 2_000;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The type of a group, with the details that only this type has.
pub enum GroupType {
    Consumer,
    Share,
    Streams(StreamsGroupDescription),
}

impl GroupType {
    pub fn name(&self, described: &GroupDescription) -> &'static str {
        match self {
            GroupType::Consumer if described.group_epoch.is_none() => "classic",
            GroupType::Consumer => "consumer",
            GroupType::Share => "share",
            GroupType::Streams(_) => "streams",
        }
    }
}

struct Listing {
    groups: Vec<Group>,
    /// The brokers that have not listed their groups.
    missing: Vec<i32>,
    /// One sentence for each reason why groups may be missing.
    unknown: Vec<String>,
}

/// Returns the groups whose names contain `part`. With a topic, only its groups and offsets remain.
fn all_groups(session: &mut Session, survey: &Survey, topic: Option<&str>, part: &str) -> Result<Listing> {
    if let Some(topic) = topic {
        require_topic(&mut session.client, topic)?;
    }
    let mut missing: Vec<i32> = session.client.metadata.brokers.keys().copied().collect();
    let answering: Vec<i32> = missing.iter().copied().filter(|node| !survey.silent.contains(node)).collect();
    session.memory.tolerate_unknown_groups();
    let by_node = session.ask_each(&answering, NODE_TIMEOUT, |client, node| coordinated_groups(client, node, part));
    missing.retain(|node| !by_node.contains_key(node));
    let mut groups: Vec<Group> = by_node.into_values().flatten().collect();
    let mut unknown: Vec<String> =
        missing.iter().map(|node| format!("Broker {node} did not list its groups.")).collect();
    if survey.gaps().any(|gaps| gaps.has_offline_groups) {
        unknown.push(
            "A partition of __consumer_offsets has no leader that the page can reach, so its groups are missing."
                .to_owned(),
        );
    }
    if survey.gaps().any(|gaps| gaps.has_hidden_groups) {
        unknown.push("This user may not describe every group, so some are missing.".to_owned());
    }
    if let Some(topic) = topic {
        if groups.iter().any(|group| (group.lacks_offsets || group.lacks_topics) && !group.topics.contains(topic)) {
            unknown
                .push("The offsets or members of some groups are unknown, so they may read this topic too.".to_owned());
        }
        groups.retain(|group| group.topics.contains(topic));
        for group in &mut groups {
            group.positions.retain(|(name, _), _| name == topic);
            (group.topics, group.lacks_topics) = ([topic.to_owned()].into(), false);
        }
    } else {
        groups.iter_mut().for_each(|group| group.lacks_topics |= survey.may_hide_topics_of(group));
    }
    groups.sort_by(|a, b| a.name.cmp(&b.name));
    groups.dedup_by(|a, b| a.name == b.name);
    Ok(Listing { groups, missing, unknown })
}

/// Returns the fields that a row of the list and a group's description share.
fn summary(group: &Group, lag: &GroupLag, trends: &BTreeMap<String, Vec<i64>>) -> Value {
    json!({
        "name": group.name,
        "state": group.state,
        "kind": group.kind,
        "topics": group.topics,
        "lag": lag.records(),
        "lag_ms": lag.ms(),
        "is_partial": lag.is_partial,
        "is_lag_ms_partial": lag.is_ms_partial(),
        // The samples omit what is unknown, so they would look steady.
        "trend": trends.get(&group.name).filter(|_| !lag.is_partial),
    })
}

/// Lists the groups, those with the largest lag first. An unknown lag comes before none.
pub fn list(session: &mut Session, request: &Request) -> Result<Value> {
    let (topic, survey) = (request.text("topic"), Survey::with(session, WITH_LAGS | WITH_GAPS)?);
    let part = request.text("q").unwrap_or_default();
    let Listing { groups, missing, mut unknown } = all_groups(session, &survey, topic, part)?;
    let mut rows: Vec<(&Group, GroupLag)> = groups.iter().zip(lag::measure(session, &groups)?).collect();
    rows.sort_by_cached_key(|(_, lag)| Reverse((lag.records().unwrap_or(0), lag.is_partial, lag.records())));
    let omitted = rows.iter().skip(GROUPS_MAX).filter(|(_, lag)| lag.is_partial).count();
    if omitted > 0 {
        unknown.push(format!(
            "The list omits groups whose lag is unknown and may be larger: {omitted}. A search by name finds them."
        ));
    }
    let trends = lag::trends(&survey, topic);
    let rows =
        session.memory.collect_rows(rows.iter().take(GROUPS_MAX).map(|(group, lag)| summary(group, lag, &trends)));
    Ok(json!({
        "count": groups.len(),
        "groups": rows,
        "trend_period_ms": LAG_PERIOD_MS,
        "missing": missing,
        "unknown": unknown,
    }))
}

/// Lists a topic's groups. With a partition, each has its offset there. With an offset too, each share group has the state of
/// that record.
pub fn readers(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    let survey = Survey::take(session)?;
    let Listing { groups, missing, unknown } = all_groups(session, &survey, Some(topic), "")?;
    let key = request.number("partition").map(|partition| (topic.to_owned(), partition));
    let shared: Vec<&str> = groups.iter().filter(|group| group.is_share()).map(|group| group.name.as_str()).collect();
    let offset: Option<i64> = request.number("offset");
    let states =
        key.as_ref().zip(offset).map(|(key, offset)| share_groups::record_states(session, &shared, key, offset));
    if key.is_some() {
        session.client.refresh("describeTopics", Topics::Named(&[topic]), false)?;
    }
    let doubtful = lag::doubtful_commits(session, &groups, |other| Some(other) == key.as_ref());
    let end = offsets::look_up(&mut session.client, key.clone(), LATEST).into_values().next();
    let row = |(index, group): (usize, &Group)| {
        let position = key.as_ref().and_then(|key| group.positions.get(key)).copied();
        let is_doubtful = key.as_ref().is_some_and(|key| doubtful.contains_key(&(index, key)))
            || matches!(position, Some(Position::Committed(commit)) if end.is_none_or(|end| commit.offset > end));
        let stored = position.zip(offset).and_then(|(position, offset)| match position {
            Position::Shared { start_offset, lag } if offset < start_offset || lag == Some(0) => {
                Some(json!({ "state": "finished" }))
            }
            _ => None,
        });
        let record = states.as_ref().and_then(|states| states.get(&group.name)).or(stored.as_ref());
        json!({
            "name": group.name,
            "kind": group.kind,
            "committed": position.and_then(Position::offset),
            "is_unknown": is_doubtful || group.lacks_offsets || matches!(position, Some(Position::Unavailable)),
            "record": record,
        })
    };
    let rows = session.memory.collect_rows(groups.iter().take(GROUPS_MAX).enumerate().map(row));
    Ok(json!({ "count": groups.len(), "groups": rows, "missing": missing, "unknown": unknown }))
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
                .and_then(|found| Ok((streams_groups::as_consumers(client, &found)?, GroupType::Streams(found)))),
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

pub fn describe(session: &mut Session, name: &str) -> Result<Value> {
    let found = find(&mut session.client, name)?;
    let (described, kind) = found.ok_or_else(|| ApiError::not_found(format!("the group {name} does not exist")))?;
    let mut groups = [Group::new(name, &described.state, kind.name(&described), described.coordinator)];
    load_offsets(&mut session.client, described.coordinator, &mut groups);
    let survey = Survey::with(session, WITH_LAGS | WITH_GAPS)?;
    let [group] = &mut groups;
    let has_hidden_topics = survey.may_hide_topics_of(group);
    group.lacks_topics = has_hidden_topics || lacks_assignments(&group.state);
    add_uncommitted(&mut session.client, group, &described, &kind)?;
    let (lag, [group]) = (lag::measure(session, &groups)?.pop().unwrap_or_default(), &groups);
    let mut json = summary(group, &lag, &lag::trends(&survey, None));
    let members = described.members.iter().map(|member| {
        json!({
            "id": member.member_id,
            "instance": member.instance_id,
            "client": member.client_id,
            "host": member.host,
            "partitions": member.assignment.len(),
        })
    });
    json["members"] = session.memory.collect_rows(members);
    json["partitions"] = partitions_json(session, group, &described, &lag);
    (json["coordinator"], json["assignor"]) = (described.coordinator.into(), described.assignor.as_str().into());
    (json["trend_period_ms"], json["partition_count"]) = (LAG_PERIOD_MS.into(), lag.partitions.len().into());
    let unknown = [
        group.lacks_offsets.then_some("The coordinator did not return the group's offsets."),
        has_hidden_topics.then_some("The lag leaves out the topics that this user may not describe."),
    ];
    json["unknown"] = unknown.into_iter().flatten().collect();
    match kind {
        GroupType::Consumer => {}
        GroupType::Share => json["share"] = share_groups::deliveries(session, name, group.positions.keys()),
        GroupType::Streams(streams) => json["streams"] = streams_groups::describe(session, &streams)?,
    }
    Ok(json)
}

/// Gives a position to every assigned partition, and to the other partitions of the group's topics.
fn add_uncommitted(
    client: &mut Client,
    group: &mut Group,
    described: &GroupDescription,
    kind: &GroupType,
) -> Result<()> {
    let assigned = described.members.iter().flat_map(|member| member.assignment.iter().chain(&member.target));
    group.topics.extend(assigned.clone().map(|(topic, _)| topic.clone()));
    group.topics.extend(described.members.iter().flat_map(|member| member.subscription.clone()));
    if let GroupType::Streams(streams) = kind {
        group.topics.extend(streams.subtopologies.iter().flat_map(|part| part.inputs()).map(str::to_owned));
    }
    let names: Vec<&str> = group.topics.iter().map(String::as_str).collect();
    client.refresh("describeTopics", Topics::Named(&names), false)?;
    let topics = names.iter().filter_map(|name| client.metadata.topics.get_key_value(*name));
    let all = topics.flat_map(|(name, topic)| topic.partitions.keys().map(|partition| (name.clone(), *partition)));
    let position = if group.lacks_offsets { Position::Unavailable } else { Position::Uncommitted };
    for key in all.chain(assigned.cloned()) {
        group.positions.entry(key).or_insert(position);
    }
    Ok(())
}

fn partitions_json(session: &Session, group: &Group, described: &GroupDescription, lag: &GroupLag) -> Value {
    let mut owners: BTreeMap<&TopicPartition, Vec<&str>> = BTreeMap::new();
    for member in &described.members {
        member.assignment.iter().for_each(|key| owners.entry(key).or_default().push(&member.member_id));
    }
    let partitions = lag.partitions.iter().take(PARTITIONS_MAX).map(|(key, lag)| {
        json!({
            "topic": key.0,
            "partition": key.1,
            "committed": group.positions.get(key).and_then(|position| position.offset()),
            "start": lag.log.map(|log| log.start),
            "end": lag.log.map(|log| log.end),
            "lag": lag.records.ok(),
            "waiting": lag.log.map_or(0, |log| log.waiting),
            "lag_ms": lag.ms,
            "is_lag_ms_partial": lag.is_ms_partial(),
            "unknown": lag.records.err(),
            "owner": owners.get(key).and_then(|owners| owners.first()),
            "owner_count": owners.get(key).map_or(0, Vec::len),
        })
    });
    session.memory.collect_rows(partitions)
}
