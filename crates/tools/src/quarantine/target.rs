//! The topic that a replay writes to. Once the entries are purged, it has the only copy of their records.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use chronicle::quarantine::EntryInfo;
use protocol::error::ErrorCode;

use super::output::count;
use crate::argparse::Parsed;
use crate::client::{Client, ConfigDescription, NewTopic, Topics};
use crate::terminal::{Terminal, wall_ms};

/// An operator needs this long to use replayed records.
const RETENTION_LEFT_MS_MIN: i64 = 3_600_000;

/// Warns of settings under which an existing target may drop records. Returns the timestamp below which retention is about to delete them.
pub fn check_retention(client: &mut Client, target: &str, terminal: &mut Terminal<'_>) -> Option<i64> {
    let (mut risks, mut shortest_ms) = (BTreeSet::new(), None::<i64>);
    for settings in replica_settings(client, target) {
        let value = |key: &str| settings.iter().find(|config| config.name == key)?.value.as_deref();
        let Some(policy) = value("cleanup.policy") else {
            risks.insert("may delete the records soon, and its settings cannot be read");
            continue;
        };
        let limit =
            |key: &str| value(key)?.parse::<i64>().ok().filter(|limit| *limit >= 0 && policy.contains("delete"));
        risks
            .extend(policy.contains("compact").then_some("is compacted, so it keeps only the last record of each key"));
        risks.extend(limit("retention.bytes").map(|_| "has retention.bytes, so it may delete the records soon"));
        let retention_ms = limit("retention.ms").filter(|_| value("message.timestamp.type") == Some("CreateTime"));
        shortest_ms = shortest_ms.into_iter().chain(retention_ms).min();
    }
    for risk in risks {
        terminal.error(format_args!("Warning: {target} {risk}. Export the entries before you purge them."));
    }
    shortest_ms.map(|ms| wall_ms().saturating_sub(ms - RETENTION_LEFT_MS_MIN.min(ms / 2)))
}

/// Returns the topic's settings on each broker with a replica. Settings that cannot be read are an empty list.
pub fn replica_settings(client: &mut Client, topic: &str) -> Vec<Vec<ConfigDescription>> {
    match client.topic_configs_by_broker(topic) {
        Ok(all) if !all.is_empty() => all.into_iter().map(|(_, settings)| settings).collect(),
        _ => vec![Vec::new()],
    }
}

/// Whether there are `lost-by-leader` entries and their topic is known to be compacted.
pub fn has_compacted_entries(client: &mut Client, entries: &[EntryInfo]) -> bool {
    let compacts = |config: &ConfigDescription| {
        config.name == "cleanup.policy" && config.value.as_ref().is_some_and(|policy| policy.contains("compact"))
    };
    entries.iter().any(super::is_lost_by_leader)
        && replica_settings(client, &entries[0].topic).iter().flatten().any(compacts)
}

/// Returns a topic's number of partitions, and their lowest number of replicas.
pub fn shape(client: &Client, topic: &str) -> Option<(usize, usize)> {
    let partitions = &client.metadata.topics.get(topic)?.partitions;
    Some((partitions.len(), partitions.values().map(|partition| partition.replicas.len()).min()?))
}

/// Creates the target if it is missing, and refuses one that a single disk could lose. `source` is the shape of the entries' topic.
pub fn prepare(
    client: &mut Client,
    source: Option<(usize, usize)>,
    target: &str,
    parsed: &Parsed,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let cluster = client.describe_cluster(true).map_err(|error| error.to_string())?;
    let fences = Vec::from_iter(cluster.nodes.iter().map(|node| node.fenced).chain(cluster.unlisted.into_values()));
    let (partitions, of_source) = source.unwrap_or((1, 1));
    let existing = shape(client, target).map(|(_, replicas)| replicas);
    let live = fences.iter().filter(|is_fenced| !**is_fenced).count();
    let least = if fences.len() > 1 && !parsed.has("allow-one-replica") { 2 } else { 1 };
    let is_dry_run = parsed.has("dry-run");
    let replicas = match existing {
        Some(replicas) => Some(replicas).filter(|replicas| *replicas >= least),
        None => create(client, target, partitions, least..=of_source.max(3).min(live), is_dry_run)?,
    };
    let replicas = replicas.ok_or_else(|| {
        format!(
            "{target} would keep the records on one broker. Choose a topic with more replicas, or a new name while two brokers take \
             replicas, or pass --allow-one-replica"
        )
    })?;
    if replicas < 2 {
        terminal.error(format_args!("Warning: {target} has one replica. Export the entries before you purge them."));
    }
    if existing.is_some() {
        return Ok(());
    }
    let (partitions, replicas) =
        (count(partitions as u64, "partition", "partitions"), count(replicas as u64, "replica", "replicas"));
    if is_dry_run {
        terminal
            .line(format_args!("Would create {target} with {partitions}, at most {replicas} and no retention limit."));
        return Ok(());
    }
    terminal.line(format_args!("Created {target} with {partitions}, {replicas} and no retention limit."));
    // The records keep their partitions only if the client knows the new topic's.
    for _ in 0..100 {
        client.refresh("metadata", Topics::Named(&[target]), false).map_err(|error| error.to_string())?;
        if client.metadata.partition(target, 0).is_some() {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    Err(format!("{target} does not appear in the metadata. Run the command again"))
}

/// Creates the topic with as many of `replicas` as the brokers without a cordon allow, and returns that number.
fn create(
    client: &mut Client,
    name: &str,
    partitions: usize,
    replicas: RangeInclusive<usize>,
    is_dry_run: bool,
) -> Result<Option<usize>, String> {
    // The records keep their timestamps and sizes, which the cluster's defaults might replace, refuse or expire at once.
    let configs = [
        ("cleanup.policy", "delete"),
        ("max.message.bytes", "104857600"),
        ("message.timestamp.before.max.ms", "9223372036854775807"),
        ("message.timestamp.type", "CreateTime"),
        ("retention.bytes", "-1"),
        ("retention.ms", "-1"),
    ];
    for replicas in replicas.rev() {
        let topic = NewTopic {
            name: name.to_owned(),
            partitions: partitions as i32,
            replication_factor: replicas as i16,
            assignment: Vec::new(),
            configs: configs.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        };
        match if is_dry_run { Ok(()) } else { client.create_topic(&topic) } {
            Ok(()) => return Ok(Some(replicas)),
            Err(error) if error.code() == Some(ErrorCode::InvalidReplicationFactor) => {}
            Err(error) => return Err(format!("{name} cannot be created: {error}")),
        }
    }
    Ok(None)
}
