//! The cluster overview: the nodes, the active controller and current problems.

use std::collections::BTreeMap;
use std::time::Duration;

use metadata::config::broker_key;
use protocol::error::ErrorCode;
use protocol::messages::DescribeClusterRequest;
use serde_json::{Value, json};
use tools::client::{Client, Cluster, ConfigDescription, Quorum, Resource, Target};

use crate::api::{Result, Session};
use crate::offsets::with_timeout;
use crate::situation::ClusterState;
use crate::topics::refresh_all;

/// The overview names at most this many unhealthy partitions, and counts the rest.
const NAMED_MAX: usize = 50;
/// An election takes less than this, so it raises no alarm.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Voters fetch twice a second. One that is this far behind the others counts as down.
const VOTER_SILENCE_MS: i64 = 10_000;

pub fn overview(session: &mut Session) -> Result<Value> {
    let quorum = with_timeout(&mut session.client, QUORUM_TIMEOUT, Client::describe_quorum);
    // A visitor who may not describe the cluster learns nothing about the controller, good or bad.
    let is_controller_down =
        quorum.as_ref().is_err_and(|error| error.code() != Some(ErrorCode::ClusterAuthorizationFailed));
    let quorum = quorum.ok();
    let cluster = session.client.describe_cluster(true)?;
    refresh_all(&mut session.client)?;
    let situation = situation(session, &cluster, quorum.as_ref(), is_controller_down);
    let client = &session.client;
    let mut leads = BTreeMap::<i32, usize>::new();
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
    let wrong = problems(&cluster, &offline, &late, is_controller_down);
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
        "situation": situation,
    }))
}

fn situation(
    session: &mut Session,
    cluster: &Cluster,
    quorum: Option<&Quorum>,
    is_controller_down: bool,
) -> Option<Value> {
    let mut up: Vec<i32> = cluster.nodes.iter().filter(|node| !node.fenced).map(|node| node.id).collect();
    // Only a controller fences dead brokers. Without one, the metadata still list them.
    if is_controller_down {
        let probe = |client: &mut Client, id| {
            client.once(Target::Broker(id), |_| DescribeClusterRequest::default()).ok().map(drop)
        };
        up = session.ask_each(&up, PROBE_TIMEOUT, probe).into_keys().collect();
    }
    let down = cluster.nodes.iter().filter(|node| !up.contains(&node.id)).map(|node| (node.id, node.host.clone()));
    let mut voters = BTreeMap::new();
    if let Some(quorum) = quorum {
        let latest_ms = quorum.voters.iter().map(|voter| voter.last_fetch_ms).max().unwrap_or(0);
        let is_up = |id, fetch_ms: i64| id == quorum.leader || latest_ms.saturating_sub(fetch_ms) <= VOTER_SILENCE_MS;
        voters.extend(quorum.voters.iter().map(|voter| (voter.id, is_up(voter.id, voter.last_fetch_ms))));
    }
    let metadata = &session.client.metadata;
    let state = ClusterState { metadata, down: down.collect(), min_isr: BTreeMap::new(), is_controller_down, voters };
    // A healthy cluster is spared the request for every topic's configuration.
    state.statement()?;
    let (ClusterState { down, voters, .. }, names) = (state, metadata.topics.keys().cloned().collect::<Vec<_>>());
    let min_isr = session.client.min_isr(&names).unwrap_or_default();
    ClusterState { metadata: &session.client.metadata, down, min_isr, is_controller_down, voters }.statement()
}

fn problems(cluster: &Cluster, offline: &[String], late: &[String], is_controller_down: bool) -> Vec<String> {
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
    wrong
}

pub fn configs(client: &mut Client, node: &str) -> Result<Value> {
    let resource = Resource { kind: Resource::BROKER, name: node.to_owned() };
    let configs = client.describe_configs(&resource)?;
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
