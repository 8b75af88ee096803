//! The topic that a replay writes to. Once the entries are purged, it has the only copy of their records.

use crate::argparse::Parsed;
use crate::client::{Client, NewTopic, Topics};
use crate::terminal::Terminal;

/// Creates the target if it is missing, and refuses one that a single disk could lose.
pub fn prepare(
    client: &mut Client,
    (source, target): (&str, &str),
    parsed: &Parsed,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let brokers = client.describe_cluster(true).map_err(|error| error.to_string())?.nodes;
    let shape = |topic: &str| {
        let partitions = &client.metadata.topics.get(topic)?.partitions;
        Some((partitions.len(), partitions.values().map(|partition| partition.replicas.len()).min()?))
    };
    let (partitions, of_source) = shape(source).unwrap_or((1, 1));
    let existing = shape(target).map(|(_, replicas)| replicas);
    let live = brokers.iter().filter(|broker| !broker.fenced).count();
    let replicas = existing.unwrap_or(of_source.max(3).min(live));
    if replicas < 2 && brokers.len() > 1 && !parsed.has("allow-one-replica") {
        return Err(format!(
            "{target} would keep the records on one broker. Choose a topic with more replicas or a new name while two brokers are \
             up, or pass --allow-one-replica"
        ));
    } else if replicas < 2 {
        terminal.error(format_args!("Warning: {target} has one replica. Export the entries before you purge them."));
    }
    if existing.is_some() {
        return Ok(());
    }
    let shape = format!("{target} with {partitions} partitions, {replicas} replicas and no retention limit");
    if parsed.has("dry-run") {
        terminal.line(format_args!("Would create {shape}."));
        return Ok(());
    }
    // The records keep their old timestamps, which the cluster's defaults might refuse or expire at once.
    let configs = [
        ("cleanup.policy", "delete"),
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
        ("message.timestamp.before.max.ms", "9223372036854775807"),
    ];
    let topic = NewTopic {
        name: target.to_owned(),
        partitions: partitions as i32,
        replication_factor: replicas as i16,
        assignment: Vec::new(),
        configs: configs.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
    };
    client.create_topic(&topic).map_err(|error| format!("{target} cannot be created: {error}"))?;
    terminal.line(format_args!("Created {shape}."));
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
