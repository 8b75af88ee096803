//! The topic list, and each partition's leader, followers and log end offsets.

use std::collections::BTreeMap;
use std::time::Duration;

use metadata::config::topic_key;
use protocol::enums::list_offsets_timestamp::LATEST;
use protocol::enums::replica_id;
use protocol::messages::ListOffsetsRequest;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use serde_json::{Value, json};
use tools::client::{Client, PartitionDescription, Resource, Settings, Target, Topics};

use crate::api::{Result, Session, text};
use crate::cluster::explained;
use crate::request::Request;

const TOPICS_MAX: usize = 1_000;
/// One response has at most this many partitions.
const PARTITIONS_MAX: usize = 200;
/// A stalled node must not delay the other nodes' offsets for long.
const NODE_TIMEOUT: Duration = Duration::from_millis(800);

pub fn list(client: &mut Client, request: &Request) -> Result<Value> {
    client.refresh("listTopics", Topics::All, false).map_err(text)?;
    let wanted = request.text("q").unwrap_or_default();
    let fitting = client.metadata.topics.iter().filter(|(name, _)| name.contains(wanted));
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
    let described = session.client.describe_by_metadata(&[topic.to_owned()]).map_err(text)?.pop();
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
    for id in by_node.keys() {
        let client = session.node_clients.entry(*id).or_insert_with(|| {
            let settings =
                Settings { connect_timeout: NODE_TIMEOUT, request_timeout: NODE_TIMEOUT, ..known.settings.clone() };
            Client::new(settings)
        });
        client.metadata.brokers.clone_from(&known.metadata.brokers);
    }
    std::thread::scope(|scope| {
        let asked = session.node_clients.iter_mut().filter_map(|(node, client)| {
            let numbers = by_node.get(node)?;
            Some(scope.spawn(|| ends_of(client, *node, topic, numbers)))
        });
        let asked: Vec<_> = asked.collect();
        asked.into_iter().filter_map(|told| told.join().ok().flatten()).flatten().collect()
    })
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
    let resource = Resource { kind: Resource::TOPIC, name: topic.to_owned() };
    let configs = client.describe_configs(&resource).map_err(text)?;
    Ok(explained(&configs, &|name| topic_key(name).map(|key| key.meaning())))
}
