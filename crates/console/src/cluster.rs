//! The cluster overview: the nodes, the active controller and current problems.

use metadata::config::broker_key;
use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::{Client, ConfigDescription, Resource, Topics};

use crate::api::{Result, text};

/// The overview names at most this many unhealthy partitions, and counts the rest.
const NAMED_MAX: usize = 50;

pub fn overview(client: &mut Client) -> Result<Value> {
    let cluster = client.describe_cluster(true).map_err(text)?;
    client.refresh("listTopics", Topics::All, false).map_err(text)?;
    let quorum = client.describe_quorum();
    // A visitor who may not describe the cluster learns nothing about the controller, good or bad.
    let is_controller_down =
        quorum.as_ref().is_err_and(|error| error.code() != Some(ErrorCode::ClusterAuthorizationFailed));
    let quorum = quorum.ok();
    let mut leads = std::collections::BTreeMap::<i32, usize>::new();
    let (mut count, mut offline, mut late) = (0, Vec::new(), Vec::new());
    for (topic, described) in &client.metadata.topics {
        for (number, partition) in &described.partitions {
            count += 1;
            *leads.entry(partition.leader).or_default() += 1;
            if partition.leader < 0 {
                offline.push(format!("{topic}-{number}"));
            } else if partition.isr.len() < partition.replicas.len() {
                late.push(format!("{topic}-{number}"));
            }
        }
    }
    let voters: Vec<i32> = quorum.iter().flat_map(|quorum| quorum.voters.iter().map(|voter| voter.id)).collect();
    let controller = quorum.as_ref().map_or(-1, |quorum| quorum.leader);
    let nodes = cluster.nodes.iter().map(|node| {
        json!({
            "id": node.id,
            "address": format!("{}:{}", node.host, node.port),
            "rack": node.rack,
            "is_away": node.fenced,
            "is_voter": voters.contains(&node.id),
            "is_controller": node.id == controller,
            "leads": leads.get(&node.id).copied().unwrap_or(0),
        })
    });
    let nodes: Vec<Value> = nodes.collect();
    let mut wrong = Vec::new();
    for node in cluster.nodes.iter().filter(|node| node.fenced) {
        wrong.push(format!("Broker {} is away: the controller has fenced it.", node.id));
    }
    if !offline.is_empty() {
        wrong.push(match offline.len() {
            1 => "One partition has no leader: clients cannot read or write it.".to_owned(),
            count => format!("{count} partitions have no leader: clients cannot read or write them."),
        });
    }
    if !late.is_empty() {
        wrong.push(match late.len() {
            1 => "One partition is under-replicated.".to_owned(),
            count => format!("{count} partitions are under-replicated."),
        });
    }
    if is_controller_down {
        wrong.push("No controller answers: nothing can be changed, and no leader can be elected.".to_owned());
    }
    offline.extend(late);
    offline.truncate(NAMED_MAX);
    Ok(json!({
        "id": cluster.id,
        "nodes": nodes,
        "controller": controller,
        "voters": voters,
        "topics": client.metadata.topics.len(),
        "partitions": count,
        "wrong": wrong,
        "partitions_in_trouble": offline,
    }))
}

pub fn configs(client: &mut Client, node: &str) -> Result<Value> {
    let resource = Resource { kind: Resource::BROKER, name: node.to_owned() };
    let configs = client.describe_configs(&resource).map_err(text)?;
    Ok(explained(&configs, &|name| broker_key(name).map(|key| key.meaning())))
}

pub fn explained(configs: &[ConfigDescription], meaning: &dyn Fn(&str) -> Option<String>) -> Value {
    let source = |source: i8| match source {
        1 => "this topic",
        2 => "this broker, at run time",
        3 => "all brokers, at run time",
        4 => "the node's file",
        8 => "this group",
        _ => "default",
    };
    let one = |config: &ConfigDescription| {
        json!({
            "name": config.name,
            "value": config.value,
            "source": source(config.source),
            "is_secret": config.sensitive,
            "meaning": meaning(&config.name),
        })
    };
    Value::Array(configs.iter().map(one).collect())
}
