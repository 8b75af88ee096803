//! The topic list, and each partition's leader, followers and log end offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use metadata::config::topic_key;
use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::consumer::TopicPartition;
use tools::client::{Client, ClientError, OffsetQuery, Partition, PartitionDescription, Resource, Topic, Topics};

use crate::api::{ApiError, Result, Session};
use crate::cluster::explained;
use crate::load::Survey;
use crate::offsets::{self, with_timeout};
use crate::request::Request;

pub const TOPICS_MAX: usize = 1_000;
/// One response has at most this many partitions.
const PARTITIONS_MAX: usize = 200;
/// One response counts the records of at most this many partitions.
const COUNTED_PARTITIONS_MAX: usize = 10_000;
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
/// is still copying is left out, so that a move does not look like a failure, unless writes may have to wait for it.
pub fn refresh_all(client: &mut Client) -> Result<()> {
    client.metadata.topics.clear();
    client.refresh("listTopics", Topics::All, false)?;
    if !client.metadata.topics.values().any(is_degraded) {
        return Ok(());
    }
    let moving = with_timeout(client, MOVES_TIMEOUT, Client::reassignments).unwrap_or_default();
    let mut topics: Vec<String> = moving.keys().map(|(topic, _)| topic.clone()).collect();
    topics.dedup();
    let min_isr = client.min_isr(&topics).unwrap_or_default();
    for ((topic, number), moves) in moving {
        if let Some(p) = client.metadata.topics.get_mut(&topic).and_then(|topic| topic.partitions.get_mut(&number))
            && min_isr.get(&topic).is_some_and(|min| p.isr.len() >= *min)
        {
            p.replicas.retain(|id| p.isr.contains(id) || !moves.adding.contains(id));
        }
    }
    Ok(())
}

fn is_degraded(topic: &Topic) -> bool {
    topic.partitions.values().any(|p| p.leader < 0 || p.isr.len() < p.replicas.len())
}

pub fn list(session: &mut Session, request: &Request) -> Result<Value> {
    let survey = Survey::take(session)?;
    refresh_all(&mut session.client)?;
    // A leader that has not answered is not asked again.
    session.client.metadata.brokers.retain(|id, _| !survey.silent.contains(id));
    let is_silent = |p: &&Partition| survey.silent.contains(&p.leader);
    let is_late = |p: &&Partition| {
        p.leader >= 0
            && !is_silent(p)
            && p.isr.iter().filter(|id| !survey.silent.contains(id)).count() < p.replicas.len()
    };
    let is_affected = |topic: &Topic| topic.partitions.values().any(|p| p.leader < 0 || is_silent(&p) || is_late(&p));
    let (wanted, only_degraded) = (request.text("q").unwrap_or_default(), request.flag("degraded"));
    let topics = session.client.metadata.topics.iter();
    let damaged: BTreeSet<String> = survey.damaged().into_iter().map(|(topic, _)| topic).collect();
    let fitting = topics.filter(|(name, topic)| {
        name.contains(wanted) && (!only_degraded || is_affected(topic) || damaged.contains(*name))
    });
    let count = fitting.clone().count();
    let names: Vec<String> = fitting.take(TOPICS_MAX).map(|(name, _)| name.clone()).collect();
    let bounds = countable_bounds(session, &names);
    let topics = names.iter().map(|name| {
        let topic = &session.client.metadata.topics[name];
        let partitions = topic.partitions.values();
        let (records, is_partial) = record_count(&bounds, name, topic.partitions.len());
        json!({
            "name": name,
            "partitions": topic.partitions.len(),
            "replicas": partitions.clone().next().map_or(0, |p| p.replicas.len()),
            "offline": partitions.clone().filter(|p| p.leader < 0).count(),
            "silent": partitions.clone().filter(is_silent).count(),
            "late": partitions.filter(is_late).count(),
            "is_internal": topic.internal,
            "records": records,
            "is_partial": is_partial,
        })
    });
    let topics = session.memory.collect_rows(topics);
    Ok(json!({ "count": count, "topics": topics, "has_hidden_topics": survey.has_hidden_topics() }))
}

type Bounds = BTreeMap<TopicPartition, Range<i64>>;

fn countable_bounds(session: &mut Session, names: &[String]) -> Bounds {
    let mut room = COUNTED_PARTITIONS_MAX;
    let fits = |name: &&str| {
        let count = session.client.metadata.topics.get(*name).map_or(0, |topic| topic.partitions.len());
        room.checked_sub(count).map(|left| room = left).is_some()
    };
    let names: Vec<&str> = names.iter().map(String::as_str).filter(fits).collect();
    offsets::bounds(session, names, NODE_TIMEOUT)
}

/// Returns the number of offsets in a topic, and whether partitions are missing from it.
fn record_count(bounds: &Bounds, topic: &str, partitions: usize) -> (Option<i64>, bool) {
    let known = bounds.range((topic.to_owned(), 0)..=(topic.to_owned(), i32::MAX));
    let counts = known.map(|(_, offsets)| offsets.end - offsets.start);
    (counts.clone().reduce(i64::saturating_add), counts.count() < partitions)
}

pub fn replicas(session: &mut Session, topic: &str, request: &Request) -> Result<Value> {
    require_topic(&mut session.client, topic)?;
    let described = session.client.describe_by_metadata(&[topic.to_owned()])?.pop();
    let described = described.ok_or_else(|| format!("there is no topic {topic}"))?;
    let from = request.number("from").unwrap_or(0usize);
    let count = described.partitions.len();
    let shown: Vec<PartitionDescription> = described.partitions.into_iter().skip(from).take(PARTITIONS_MAX).collect();
    let ends = ends(session, topic, &shown);
    let bounds = countable_bounds(session, &[topic.to_owned()]);
    let (records, is_partial) = record_count(&bounds, topic, count);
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
        let offsets = bounds.get(&(topic.to_owned(), partition.partition));
        json!({
            "partition": partition.partition,
            "leader": partition.leader,
            "epoch": partition.leader_epoch,
            "replicas": replicas,
            "start": offsets.map(|offsets| offsets.start),
            "end": offsets.map(|offsets| offsets.end),
        })
    });
    let partitions = session.memory.collect_rows(partitions);
    Ok(json!({
        "name": topic,
        "count": count,
        "from": from,
        "partitions": partitions,
        "records": records,
        "is_partial": is_partial,
    }))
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
    let ends = session.ask_each(&nodes, NODE_TIMEOUT, |client, node| {
        OffsetQuery { node, partitions: [(topic, by_node[&node].clone())].into() }.log_ends(client)
    });
    let by_replica = |(node, ends): (i32, BTreeMap<TopicPartition, i64>)| {
        ends.into_iter().map(move |((_, partition), end)| ((node, partition), end))
    };
    ends.into_iter().flat_map(by_replica).collect()
}

pub fn configs(client: &mut Client, topic: &str) -> Result<Value> {
    require_topic(client, topic)?;
    let resource = Resource { kind: Resource::TOPIC, name: topic.to_owned() };
    let configs = client.describe_configs(&resource)?;
    Ok(explained(&configs, &|name| topic_key(name).map(|key| key.meaning())))
}
