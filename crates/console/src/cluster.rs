//! The cluster overview: the nodes, the active controller and current problems.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::config::broker_key;
use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::{Client, Cluster, ConfigDescription, Quorum, Resource};

use crate::api::{Result, Session};
use crate::load::Survey;
use crate::mirrors::{self, MirrorHealth};
use crate::offsets::with_timeout;
use crate::situation::{ClusterState, remote_headline};
use crate::topics::refresh_all;

/// The overview names at most this many unhealthy partitions, and counts the rest.
const NAMED_MAX: usize = 50;
/// An election takes less than this, so it raises no alarm.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Voters fetch twice a second. One that is this far behind the others counts as down.
const VOTER_SILENCE_MS: i64 = 10_000;

pub fn overview(session: &mut Session) -> Result<Value> {
    let quorum = with_timeout(&mut session.client, QUORUM_TIMEOUT, Client::describe_quorum);
    // A visitor who may not describe the cluster learns nothing about the controller, good or bad.
    let is_controller_down =
        quorum.as_ref().is_err_and(|error| error.code() != Some(ErrorCode::ClusterAuthorizationFailed));
    let quorum = quorum.ok();
    let survey = Survey::take(session)?;
    let mirrors = mirrors::health(session, &survey)?;
    let cluster = session.client.describe_cluster(true)?;
    refresh_all(&mut session.client)?;
    let situation = situation(session, &cluster, &survey, &mirrors, quorum.as_ref(), is_controller_down);
    let client = &session.client;
    let mut leads = BTreeMap::<i32, usize>::new();
    let (mut count, mut offline, mut late) = (0, Vec::new(), Vec::new());
    for (topic, described) in &client.metadata.topics {
        for (number, partition) in &described.partitions {
            count += 1;
            *leads.entry(partition.leader).or_default() += 1;
            if partition.leader < 0 || survey.silent.contains(&partition.leader) {
                offline.push(format!("{topic}-{number}"));
            } else if partition.isr.iter().filter(|id| !survey.silent.contains(id)).count() < partition.replicas.len() {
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
            "is_silent": !node.fenced && survey.silent.contains(&node.id),
            "is_voter": voters.contains(&node.id),
            "is_controller": node.id == controller,
            "leads": leads.get(&node.id).copied().unwrap_or(0),
        })
    });
    let nodes: Vec<Value> = nodes.collect();
    let wrong = [problems(&cluster, &survey, &offline, &late, is_controller_down), mirrors.headlines].concat();
    let unknown = [
        (quorum.is_none() && !is_controller_down)
            .then_some("This user may not describe the cluster, so the state of the controllers and disks is unknown."),
        survey
            .has_hidden_topics()
            .then_some("This user may not describe every topic, so the state of the others is unknown."),
        mirrors.is_unknown.then_some("The state of the mirrors is unknown."),
    ];
    let unlisted = |id| format!("Broker {id} has no address on the page's listener, so its state is unknown.");
    let unknown =
        Vec::from_iter(unknown.into_iter().flatten().map(str::to_owned).chain(cluster.unlisted.keys().map(unlisted)));
    offline.extend(late);
    offline.truncate(NAMED_MAX);
    let damaged = survey.damaged().into_iter().map(|(topic, number)| format!("{topic}-{number}"));
    offline.extend(damaged.filter(|name| !offline.contains(name)).collect::<Vec<_>>());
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
        "unknown": unknown,
    }))
}

fn situation(
    session: &mut Session,
    cluster: &Cluster,
    survey: &Survey,
    mirrors: &MirrorHealth,
    quorum: Option<&Quorum>,
    is_controller_down: bool,
) -> Option<Value> {
    let down = cluster.nodes.iter().filter(|node| node.fenced || survey.silent.contains(&node.id));
    // Without a controller, nobody fences a dead broker.
    let unfenced = down.clone().filter(|node| !node.fenced && !is_controller_down).map(|node| node.id).collect();
    let mut voters = BTreeMap::new();
    if let Some(quorum) = quorum {
        let latest_ms = quorum.voters.iter().map(|voter| voter.last_fetch_ms).max().unwrap_or(0);
        let is_up = |id, fetch_ms: i64| id == quorum.leader || latest_ms.saturating_sub(fetch_ms) <= VOTER_SILENCE_MS;
        voters.extend(quorum.voters.iter().map(|voter| (voter.id, is_up(voter.id, voter.last_fetch_ms))));
    }
    let mut state = ClusterState {
        down: down.map(|node| (node.id, node.host.clone())).collect(),
        unfenced,
        full: full_disks(survey),
        failed_disks: failed_disks(survey),
        hidden_records: survey.hidden_records(),
        missing_topics: survey.missing_topics(),
        lacks_listener: survey.lacks_listener(),
        damaged: survey.damaged(),
        remote_problems: survey.remote_problems(),
        mirrors: mirrors.clone(),
        min_isr: BTreeMap::new(),
        has_hidden_topics: survey.has_hidden_topics(),
        is_controller_down,
        voters,
    };
    // A healthy cluster is spared the request for every topic's configuration.
    state.statement(&session.client.metadata)?;
    let names: Vec<String> = session.client.metadata.topics.keys().cloned().collect();
    state.min_isr = session.client.min_isr(&names).unwrap_or_default();
    state.statement(&session.client.metadata)
}

fn full_disks(survey: &Survey) -> BTreeSet<i32> {
    survey.reports.iter().filter(|(_, report)| report.dirs.iter().any(|dir| dir.is_full)).map(|(id, _)| *id).collect()
}

fn failed_disks(survey: &Survey) -> BTreeSet<i32> {
    survey.reports.iter().filter(|(_, report)| report.has_failed_dir).map(|(id, _)| *id).collect()
}

fn problems(
    cluster: &Cluster,
    survey: &Survey,
    offline: &[String],
    late: &[String],
    is_controller_down: bool,
) -> Vec<String> {
    let mut wrong = Vec::new();
    for node in &cluster.nodes {
        if node.fenced {
            wrong.push(format!("Broker {} is away: the controller has fenced it.", node.id));
        } else if survey.silent.contains(&node.id) {
            wrong.push(format!("Broker {} does not answer.", node.id));
        }
    }
    wrong.extend(full_disks(survey).iter().map(|id| format!("A disk of broker {id} is full.")));
    wrong.extend(failed_disks(survey).iter().map(|id| format!("A log directory of broker {id} has failed.")));
    if !offline.is_empty() {
        wrong.push(match offline.len() {
            1 => "One partition has no leader that answers: clients cannot read or write it.".to_owned(),
            count => format!("{count} partitions have no leader that answers: clients cannot read or write them."),
        });
    }
    if !late.is_empty() {
        wrong.push(match late.len() {
            1 => "One partition is under-replicated.".to_owned(),
            count => format!("{count} partitions are under-replicated."),
        });
    }
    wrong.extend(match survey.damaged().len() {
        0 => None,
        1 => Some("One partition has a damaged replica.".to_owned()),
        count => Some(format!("{count} partitions have a damaged replica.")),
    });
    wrong.extend(survey.hidden_records().into_iter().map(|(_, sentence)| sentence));
    wrong.extend(survey.missing_topics());
    wrong.extend(survey.remote_problems().into_iter().map(|(cause, id)| remote_headline(cause, id)));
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
