//! The `POST` and `DELETE` routes of `/api/v1`. The cluster's own checks and ACLs apply. A request that loses records
//! must repeat the topic's name as confirmation.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use serde_json::{Map, Value, json};
use tools::client::consumer::{EARLIEST, LATEST, TopicPartition};
use tools::client::groups::Committer;
use tools::client::{Client, ClientError, Election, NewTopic, Resource, Topics};

use crate::api::parts;
use crate::groups::{self, GroupType};
use crate::request::Request;
use crate::response::Response;

/// An error message names at most this many partitions.
const NAMED_MAX: usize = 20;

/// An HTTP status and a message.
struct ActionError(&'static str, String);

type ActionResult = Result<Option<Value>, ActionError>;

impl From<String> for ActionError {
    fn from(why: String) -> ActionError {
        ActionError("400 Bad Request", why)
    }
}

impl From<&str> for ActionError {
    fn from(why: &str) -> ActionError {
        why.to_owned().into()
    }
}

impl From<ClientError> for ActionError {
    fn from(error: ClientError) -> ActionError {
        let status = match error.code() {
            Some(
                ErrorCode::TopicAuthorizationFailed
                | ErrorCode::GroupAuthorizationFailed
                | ErrorCode::ClusterAuthorizationFailed,
            ) => "403 Forbidden",
            Some(_) => "409 Conflict",
            None => "502 Bad Gateway",
        };
        ActionError(status, error.to_string())
    }
}

pub fn respond(client: &mut Client, path: &str, request: &Request) -> Response {
    match act(client, path, request) {
        Ok(Some(done)) => Response::json(done),
        Ok(None) => Response::error("404 Not Found", "this route does not exist; docs/page.md lists the routes"),
        Err(ActionError(status, why)) => Response::error(status, &why),
    }
}

/// Returns `None` for an unknown route.
fn act(client: &mut Client, path: &str, request: &Request) -> ActionResult {
    let parts = parts(path)?;
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let wanted = request.json()?;
    let wanted = wanted.as_object().ok_or("the body is not a JSON object")?;
    match (request.method.as_str(), &parts[..]) {
        ("POST", ["topics"]) => client.create_topic(&new_topic(wanted)?)?,
        ("POST", ["topics", topic, "partitions"]) => {
            client.create_partitions(topic, number(wanted, "count")?.ok_or("count is missing")?, None)?;
        }
        ("POST", ["topics", topic, "configs"]) => configure(client, topic, wanted)?,
        ("POST", ["topics", topic, "replicas"]) => move_replicas(client, topic, wanted)?,
        ("POST", ["topics", topic, "leaders"]) => elect(client, topic, request, wanted)?,
        ("DELETE", ["topics", topic]) => {
            confirm(request, topic, "this deletes the topic's records")?;
            client.delete_topic(topic)?;
        }
        ("POST", ["groups", group, "offsets"]) => return reset(client, group, wanted).map(Some),
        _ => return Ok(None),
    }
    Ok(Some(json!({})))
}

fn confirm(request: &Request, name: &str, what: &str) -> Result<(), ActionError> {
    match request.text("confirm") == Some(name) {
        true => Ok(()),
        false => Err(format!("{what}: confirm={name} has to be among the parameters").into()),
    }
}

fn number<T: TryFrom<i64>>(wanted: &Map<String, Value>, name: &str) -> Result<Option<T>, ActionError> {
    let Some(value) = wanted.get(name).filter(|value| !value.is_null()) else { return Ok(None) };
    let number = value.as_i64().and_then(|number| T::try_from(number).ok());
    number.map(Some).ok_or_else(|| format!("{name} is not an integer in the allowed range").into())
}

fn ids(value: &Value) -> Option<Vec<i32>> {
    value.as_array()?.iter().map(|id| i32::try_from(id.as_i64()?).ok()).collect()
}

fn new_topic(wanted: &Map<String, Value>) -> Result<NewTopic, ActionError> {
    let mut configs = Vec::new();
    for (key, value) in wanted.get("configs").and_then(Value::as_object).into_iter().flatten() {
        configs.push((
            key.clone(),
            value.as_str().ok_or_else(|| format!("the value of {key} is not a string"))?.to_owned(),
        ));
    }
    Ok(NewTopic {
        name: wanted.get("name").and_then(Value::as_str).ok_or("name is missing")?.to_owned(),
        partitions: number(wanted, "partitions")?.unwrap_or(-1),
        replication_factor: number(wanted, "replicas")?.unwrap_or(-1),
        assignment: Vec::new(),
        configs,
    })
}

/// `null` restores a key's default.
fn configure(client: &mut Client, topic: &str, wanted: &Map<String, Value>) -> Result<(), ActionError> {
    let (mut delete, mut set) = (Vec::new(), Vec::new());
    for (key, value) in wanted {
        match value {
            Value::Null => delete.push(key.clone()),
            Value::String(value) => set.push((key.clone(), value.clone())),
            _ => return Err(format!("the value of {key} is neither a string nor null").into()),
        }
    }
    if wanted.is_empty() {
        return Err("the body names no key".into());
    }
    Ok(client.alter_configs(&Resource { kind: Resource::TOPIC, name: topic.to_owned() }, &delete, &set)?)
}

fn partitions_of(client: &mut Client, topic: &str) -> Result<Vec<i32>, ActionError> {
    client.refresh("describeTopics", Topics::Named(&[topic]), false)?;
    let found = client.metadata.topics.get(topic).filter(|found| found.error == ErrorCode::None);
    let found = found.ok_or_else(|| ActionError("404 Not Found", format!("there is no topic {topic}")))?;
    Ok(found.partitions.keys().copied().collect())
}

/// Returns the partitions that `partitions` lists, or all.
fn chosen(client: &mut Client, topic: &str, wanted: &Map<String, Value>) -> Result<Vec<i32>, ActionError> {
    let there = partitions_of(client, topic)?;
    let Some(some) = wanted.get("partitions").filter(|some| !some.is_null()) else { return Ok(there) };
    let some = ids(some).ok_or("partitions is not a list of numbers")?;
    match some.iter().find(|number| !there.contains(number)) {
        Some(number) => Err(ActionError("404 Not Found", format!("there is no partition {topic}-{number}"))),
        None => Ok(some),
    }
}

/// `partitions` gives the replicas of single partitions, and `null` cancels a reassignment. `brokers` applies to all
/// partitions, whose leaders rotate through the list.
fn move_replicas(client: &mut Client, topic: &str, wanted: &Map<String, Value>) -> Result<(), ActionError> {
    let mut moves: BTreeMap<TopicPartition, Option<Vec<i32>>> = BTreeMap::new();
    if let Some(brokers) = wanted.get("brokers") {
        let brokers = ids(brokers).filter(|ids| !ids.is_empty()).ok_or("brokers is not a list of numbers")?;
        for partition in partitions_of(client, topic)? {
            let mut replicas = brokers.clone();
            replicas.rotate_left(partition as usize % brokers.len());
            moves.insert((topic.to_owned(), partition), Some(replicas));
        }
    }
    for (partition, brokers) in wanted.get("partitions").and_then(Value::as_object).into_iter().flatten() {
        let number = partition.parse().map_err(|_| format!("{partition} is not a partition number"))?;
        let brokers = match brokers {
            Value::Null => None,
            some => Some(ids(some).ok_or_else(|| format!("partition {partition} needs a list of brokers"))?),
        };
        moves.insert((topic.to_owned(), number), brokers);
    }
    if moves.is_empty() {
        return Err("the body needs partitions or brokers".into());
    }
    check_results(client.alter_reassignments(&moves, true)?)
}

fn elect(client: &mut Client, topic: &str, request: &Request, wanted: &Map<String, Value>) -> Result<(), ActionError> {
    let is_unclean = wanted.get("unclean").is_some_and(|value| *value == Value::Bool(true));
    if is_unclean {
        confirm(request, topic, "an unclean election may lose records")?;
    }
    let partitions = chosen(client, topic, wanted)?;
    let partitions: Vec<TopicPartition> = partitions.into_iter().map(|number| (topic.to_owned(), number)).collect();
    let election = if is_unclean { Election::Unclean } else { Election::Preferred };
    let results = client.elect_leaders(election, Some(&partitions))?;
    // A partition that already has the wanted leader is not an error.
    let is_needless = |result: &Result<(), ClientError>| {
        result.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::ElectionNotNeeded))
    };
    check_results(results.into_iter().filter(|(_, result)| !is_needless(result)))
}

fn check_results(
    results: impl IntoIterator<Item = (TopicPartition, Result<(), ClientError>)>,
) -> Result<(), ActionError> {
    let failed = results
        .into_iter()
        .filter_map(|((topic, partition), result)| result.err().map(|error| format!("{topic}-{partition}: {error}")));
    let failed: Vec<String> = failed.take(NAMED_MAX).collect();
    if failed.is_empty() { Ok(()) } else { Err(ActionError("409 Conflict", failed.join("; "))) }
}

/// Resets offsets as `--reset-offsets` of the group tools does. The group must be empty, because members would
/// overwrite the new offsets.
fn reset(client: &mut Client, group: &str, wanted: &Map<String, Value>) -> Result<Value, ActionError> {
    let topic = wanted.get("topic").and_then(Value::as_str).ok_or("topic is missing")?;
    let partitions = chosen(client, topic, wanted)?;
    let (offset, time): (Option<i64>, Option<i64>) = (number(wanted, "offset")?, number(wanted, "time")?);
    let time = match (wanted.get("to").and_then(Value::as_str), time) {
        (Some("earliest"), _) => EARLIEST,
        (Some("latest"), _) => LATEST,
        (None, Some(time)) if time >= 0 => time,
        (None, None) if offset.is_some() => LATEST,
        _ => return Err("the body needs to (earliest or latest), offset, or time (in ms)".into()),
    };
    let found = groups::find(client, group)?;
    if let Some((described, _)) = found.as_ref().filter(|(described, _)| described.state != "Empty") {
        let why = format!("group {group} has {} members; stop them first", described.members.len());
        return Err(ActionError("409 Conflict", why));
    }
    let mut offsets = ends(client, topic, &partitions, LATEST)?;
    if let Some(offset) = offset {
        let starts = ends(client, topic, &partitions, EARLIEST)?;
        for (key, end) in &mut offsets {
            let start = starts.get(key).copied().unwrap_or(0);
            *end = offset.clamp(start.min(*end), *end);
        }
    } else if time != LATEST {
        // A partition without a record at or after that time keeps its end offset.
        let found = ends(client, topic, &partitions, time)?;
        offsets.extend(found.into_iter().filter(|(_, offset)| *offset >= 0));
    }
    check_results(match found {
        Some((_, GroupType::Share)) => client.alter_share_offsets(group, &offsets)?,
        _ => client.commit(group, &Committer::default(), &offsets)?,
    })?;
    let done = offsets.iter().map(|((_, partition), offset)| (partition.to_string(), json!(offset)));
    Ok(json!({ "topic": topic, "offsets": done.collect::<Map<String, Value>>() }))
}

fn ends(
    client: &mut Client,
    topic: &str,
    partitions: &[i32],
    time: i64,
) -> Result<BTreeMap<TopicPartition, i64>, ActionError> {
    let wanted: Vec<(TopicPartition, i64)> = partitions.iter().map(|p| ((topic.to_owned(), *p), time)).collect();
    let mut out = BTreeMap::new();
    for (key, found) in client.offsets(&wanted, false) {
        out.insert(key, found?.offset);
    }
    Ok(out)
}
