//! The topic list, and each partition's leader, followers and log end offsets.

use std::collections::BTreeMap;
use std::time::Duration;

use metadata::config::topic_key;
use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::enums::replica_id;
use protocol::error::ErrorCode;
use protocol::messages::ListOffsetsRequest;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use serde_json::{Value, json};
use tools::client::{Client, ClientError, PartitionDescription, Resource, Target, Topic, Topics};

use crate::api::{ApiError, Result, Session};
use crate::cluster::explained;
use crate::offsets::with_timeout;
use crate::request::Request;

pub const TOPICS_MAX: usize = 1_000;
/// One response has at most this many partitions.
const PARTITIONS_MAX: usize = 200;
/// A stalled node must not delay the other nodes' offsets for long.
const NODE_TIMEOUT: Duration = Duration::from_millis(800);
/// The request for reassignments needs a controller, which may be down.
const MOVES_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a topic's current metadata, or the reason why the visitor cannot see it.
pub fn require_topic<'a>(client: &'a mut Client, name: &str) -> Result<&'a Topic> {
    client.refresh("describeTopics", Topics::Named(&[name]), false)?;
    match client.metadata.topics.get(name).filter(|_| !client.metadata.is_missing(name)) {
        None => Err(ApiError::not_found(format!("the topic {name} does not exist"))),
        Some(topic) if topic.error == ErrorCode::TopicAuthorizationFailed => {
            Err(ApiError::forbidden(format!("this user may not describe the topic {name}")))
        }
        Some(topic) if topic.error != ErrorCode::None => Err(ClientError::server(topic.error, None).into()),
        Some(topic) => Ok(topic),
    }
}

/// Replaces the client's metadata, because a live view would otherwise keep deleted topics. A replica that a reassignment
/// is still copying is left out, so that a move does not look like a failure.
pub fn refresh_all(client: &mut Client) -> Result<()> {
    client.metadata.topics.clear();
    client.refresh("listTopics", Topics::All, false)?;
    if !client.metadata.topics.values().any(is_degraded) {
        return Ok(());
    }
    for ((topic, number), moves) in with_timeout(client, MOVES_TIMEOUT, Client::reassignments).unwrap_or_default() {
        if let Some(p) = client.metadata.topics.get_mut(&topic).and_then(|topic| topic.partitions.get_mut(&number)) {
            p.replicas.retain(|id| p.isr.contains(id) || !moves.adding.contains(id));
        }
    }
    Ok(())
}

fn is_degraded(topic: &Topic) -> bool {
    topic.partitions.values().any(|p| p.leader < 0 || p.isr.len() < p.replicas.len())
}

pub fn list(client: &mut Client, request: &Request) -> Result<Value> {
    refresh_all(client)?;
    let (wanted, only_degraded) = (request.text("q").unwrap_or_default(), request.text("degraded").is_some());
    let fitting = client
        .metadata
        .topics
        .iter()
        .filter(|(name, topic)| name.contains(wanted) && (!only_degraded || is_degraded(topic)));
    let count = fitting.clone().count();
    let topics = fitting.take(TOPICS_MAX).map(|(name, topic)| {
        let partitions = topic.partitions.values();
        json!({
            "name": name,
            "partitions": topic.partitions.len(),
            "replicas": partitions.clone().next().map_or(0, |p| p.replicas.len()),
            "offline": partitions.clone().filter(|p| p.leader < 0).count(),
            "late": partitions.filter(|p| p.leader >= 0 && p.isr.len() < p.replicas.len()).count(),
            "is_internal": topic.internal,
        })
    });
    let topics: Vec<Value> = topics.collect();
    Ok(json!({ "count": count, "topics": topics }))
}

pub fn replicas(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    require_topic(&mut session.client, topic)?;
    let described = session.client.describe_by_metadata(&[topic.to_owned()])?.pop();
    let described = described.ok_or_else(|| format!("there is no topic {topic}"))?;
    let from = request.number("from").unwrap_or(0usize);
    let count = described.partitions.len();
    let shown: Vec<PartitionDescription> = described.partitions.into_iter().skip(from).take(PARTITIONS_MAX).collect();
    let ends = ends(session, topic, &shown);
    let partitions = shown.iter().map(|partition| {
        let replica = |id: &i32| {
            json!({
                "node": id,
                "end": ends.get(&(*id, partition.partition)),
                "is_in_sync": partition.isr.contains(id),
                "is_leader": partition.leader == *id,
            })
        };
        let replicas: Vec<Value> = partition.replicas.iter().map(replica).collect();
        json!({ "partition": partition.partition, "leader": partition.leader, "epoch": partition.leader_epoch, "replicas": replicas })
    });
    let partitions: Vec<Value> = partitions.collect();
    Ok(json!({ "name": topic, "count": count, "from": from, "partitions": partitions }))
}

/// Asks each broker for its replicas' log end offsets, keyed by node and partition. An unreachable broker has no
/// entries.
fn ends(session: &mut Session, topic: &str, partitions: &[PartitionDescription]) -> BTreeMap<(i32, i32), i64> {
    let known = &session.client;
    let mut by_node: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for partition in partitions {
        for id in partition.replicas.iter().filter(|id| known.metadata.brokers.contains_key(id)) {
            by_node.entry(*id).or_default().push(partition.partition);
        }
    }
    let nodes: Vec<i32> = by_node.keys().copied().collect();
    let ends = session.ask_each(&nodes, NODE_TIMEOUT, |client, node| ends_of(client, node, topic, &by_node[&node]));
    ends.into_values().flatten().collect()
}

fn ends_of(client: &mut Client, node: i32, topic: &str, numbers: &[i32]) -> Option<Vec<((i32, i32), i64)>> {
    let partition =
        |number: &i32| ListOffsetsPartition { partition_index: *number, timestamp: LATEST, ..Default::default() };
    let build = |_: i16| {
        let partitions = numbers.iter().map(partition).collect();
        let topic = ListOffsetsTopic { name: topic.to_owned().into(), partitions, ..Default::default() };
        ListOffsetsRequest { replica_id: replica_id::DEBUGGING, topics: vec![topic], ..Default::default() }
    };
    let answer = client.once(Target::Broker(node), build).ok()?;
    let response = answer.get().ok()?;
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    let known = partitions.filter(|partition| partition.error_code == 0 && partition.offset >= 0);
    Some(known.map(|partition| ((node, partition.partition_index), partition.offset)).collect())
}

pub fn configs(client: &mut Client, topic: &str) -> Result<Value> {
    require_topic(client, topic)?;
    let resource = Resource { kind: Resource::TOPIC, name: topic.to_owned() };
    let configs = client.describe_configs(&resource)?;
    Ok(explained(&configs, &|name| topic_key(name).map(|key| key.meaning())))
}
