//! Collects the facts of a running cluster. `judge` evaluates them.

use std::collections::BTreeMap;
use std::fmt;

use metadata::mirror::{Query, TopicReport};
use protocol::error::ErrorCode;
use security::acl::AclFilter;

use crate::client::groups::GroupListing;
use crate::client::{
    Client, ClientError, Cluster, ConfigDescription, ConfigEntry, FeatureLevels, LogDir, Quorum, Resource,
    TopicDescription,
};
use crate::mirror::{is_copy, try_fetch_report};

/// The number of topics in one request.
const TOPICS_PER_REQUEST: usize = 500;

/// The cluster's responses.
pub struct Facts {
    pub cluster: Cluster,
    pub quorum: Quorum,
    /// The facts of each live broker.
    pub brokers: BTreeMap<i32, BrokerFacts>,
    pub topics: Vec<TopicDescription>,
    pub topic_configs: BTreeMap<String, Vec<ConfigEntry>>,
    /// The number of partitions that are being reassigned.
    pub moving: usize,
    pub groups: Vec<GroupListing>,
    pub acls: usize,
    pub scram_users: Vec<String>,
    pub metric_subscriptions: usize,
    /// The mirrors that run or keep a topic read-only.
    pub mirrors: Vec<String>,
    /// The requests that failed, each with its error.
    pub unanswered: Vec<(&'static str, String)>,
}

#[derive(Default)]
pub struct BrokerFacts {
    pub features: FeatureLevels,
    pub configs: Vec<ConfigDescription>,
    pub log_dirs: Vec<LogDir>,
}

/// A failure of an essential request ends the check. Other failures are recorded, and the check continues.
pub fn ask(client: &mut Client) -> Result<Facts, ClientError> {
    let cluster = client.describe_cluster(true)?;
    let quorum = client.describe_quorum()?;
    let unlisted =
        cluster.unlisted.keys().next().map(|id| format!("broker {id} has no address on this tool's listener"));
    let mut unanswered = Vec::from_iter(unlisted.map(|why| ("brokers", why)));
    let mut brokers = BTreeMap::new();
    for node in cluster.nodes.iter().filter(|node| !node.fenced) {
        let features = client.describe_features(Some(node.id))?;
        let resource = Resource { kind: Resource::BROKER, name: node.id.to_string() };
        let configs = keep(&mut unanswered, "keys of brokers", client.describe_configs(&resource));
        let log_dirs = keep(&mut unanswered, "log directories", client.describe_log_dirs(node.id));
        brokers.insert(node.id, BrokerFacts { features, configs, log_dirs });
    }
    let names: Vec<String> = client.topic_names()?.into_keys().collect();
    let topics = client.describe_topics(&names, 2_000)?;
    let mut topic_configs = BTreeMap::new();
    for names in names.chunks(TOPICS_PER_REQUEST) {
        topic_configs.extend(keep(&mut unanswered, "keys of topics", client.topic_configs(names)));
    }
    let moving = keep(&mut unanswered, "reassignments", client.reassignments()).len();
    let groups = keep(&mut unanswered, "groups", client.list_groups(&[], &[]));
    let acls = keep(&mut unanswered, "access control", acls(client));
    // The names only lead to a note, and a cluster below metadata.version 3.5 has no SCRAM.
    let scram_users = client.describe_scram(&[]).unwrap_or_default().into_iter().map(|(user, _)| user).collect();
    // Brokers before 3.7 have none.
    let metric_subscriptions = client.config_resources(Resource::CLIENT_METRICS).map_or(0, |names| names.len());
    Ok(Facts {
        cluster,
        quorum,
        brokers,
        topics,
        topic_configs,
        moving,
        groups,
        acls,
        scram_users,
        metric_subscriptions,
        mirrors: keep(&mut unanswered, "mirrors", active_mirrors(client)),
        unanswered,
    })
}

fn keep<T: Default, E: fmt::Display>(
    unanswered: &mut Vec<(&'static str, String)>,
    what: &'static str,
    answer: Result<T, E>,
) -> T {
    answer.unwrap_or_else(|error| {
        if !unanswered.iter().any(|(other, _)| *other == what) {
            unanswered.push((what, error.to_string()));
        }
        T::default()
    })
}

fn active_mirrors(client: &mut Client) -> Result<Vec<String>, String> {
    let is_read_only = |t: &TopicReport| is_copy(t) || t.is_fenced || t.cuts.values().any(|cut| !cut.is_complete);
    let mut mirrors = try_fetch_report(client, &Query::default())?.unwrap_or_default().mirrors;
    mirrors.retain(|_, mirror| mirror.is_running || mirror.topics.values().any(is_read_only));
    Ok(mirrors.into_keys().collect())
}

/// Counts the ACLs. A cluster without an authorizer has none.
fn acls(client: &mut Client) -> Result<usize, ClientError> {
    match client.describe_acls(&AclFilter::ALL) {
        Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => Ok(0),
        acls => Ok(acls?.len()),
    }
}
