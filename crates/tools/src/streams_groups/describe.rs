//! `--describe` prints a streams group's lag, members, state or processor topology.

use std::collections::BTreeMap;

use crate::client::consumer::{EARLIEST, LATEST, TopicPartition};
use crate::client::streams_groups::{StreamsGroupDescription, StreamsTasks, TopologyDescription, TopologyNode};
use crate::client::{Client, ClientError};
use crate::consumer_groups::describe::{or_missing, unless_too_large};
use crate::consumer_groups::group_error;
use crate::java::partition_order;
use crate::jopt::Parsed;
use crate::terminal::Terminal;

/// Returns the exit code.
pub fn run(
    parsed: &Parsed,
    groups: &[String],
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<u8, ClientError> {
    let (verbose, mut code) = (parsed.has("verbose"), 0);
    for group in groups {
        if parsed.has("topology") {
            code |= topology(group, client.streams_topology_description(group)?, terminal);
            continue;
        }
        let Some(group) = unless_too_large(client.describe_streams_group(group), terminal)? else {
            code = 1;
            continue;
        };
        if parsed.has("state") {
            state(&group, verbose, client, terminal);
        } else if group.members.is_empty() {
            // As in Kafka, the other views of an empty group are blank.
        } else if parsed.has("members") {
            members(&group, verbose, terminal);
        } else {
            offsets(&group, verbose, client, terminal)?;
        }
    }
    Ok(code)
}

/// Each column has a title and a minimum width. A column with a width grows to its longest cell.
pub fn print_table(columns: &[(&str, usize)], rows: Vec<Vec<String>>, terminal: &mut Terminal<'_>) {
    let longest = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
    let widths = columns.iter().enumerate().map(|(at, (_, min))| if *min == 0 { 0 } else { longest(at).max(*min) });
    let widths: Vec<usize> = widths.collect();
    let titles: Vec<String> = columns.iter().map(|(title, _)| (*title).to_owned()).collect();
    for row in [&titles].into_iter().chain(&rows) {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        terminal.row(cells.collect::<Vec<_>>().join(" "));
    }
}

fn state(group: &StreamsGroupDescription, verbose: bool, client: &Client, terminal: &mut Terminal<'_>) {
    if group.state == "Empty" {
        group_error(&format!("Streams group '{}' has no active members.", group.group_id), terminal);
    }
    let address = client.metadata.brokers.get(&group.coordinator).map(|broker| broker.address.to_string());
    let coordinator = format!("{} ({})", or_missing(address), group.coordinator);
    let mut columns = vec![("GROUP", 15), ("COORDINATOR (ID)", 25), ("ASSIGNOR", 15), ("STATE", 25)];
    let mut row =
        vec![group.group_id.clone(), coordinator, group.assignor.clone().unwrap_or_default(), group.state.clone()];
    if verbose {
        columns.extend([("GROUP-EPOCH", 15), ("TARGET-ASSIGNMENT-EPOCH", 25)]);
        row.extend([group.group_epoch.to_string(), group.assignment_epoch.to_string()]);
    }
    columns.push(("#MEMBERS", 0));
    row.push(group.members.len().to_string());
    print_table(&columns, vec![row], terminal);
}

fn members(group: &StreamsGroupDescription, verbose: bool, terminal: &mut Terminal<'_>) {
    let mut columns = vec![("GROUP", 15)];
    match verbose {
        // Kafka's format has no space after the 15 characters of the topology epoch.
        true => columns.extend([
            ("TARGET-ASSIGNMENT-EPOCH", 25),
            ("TOPOLOGY-EPOCH", 14),
            ("MEMBER", 15),
            ("MEMBER-PROTOCOL", 15),
            ("MEMBER-EPOCH", 15),
        ]),
        false => columns.push(("MEMBER", 15)),
    }
    columns.extend([("PROCESS", 15), ("CLIENT-ID", 15), ("ASSIGNMENTS", 0)]);
    let rows = group.members.iter().map(|member| {
        let (mut row, mut tasks) = (vec![group.group_id.clone()], tasks_text(&member.assignment, ""));
        if verbose {
            let protocol = if member.is_classic { "classic" } else { "streams" };
            row.extend([group.assignment_epoch.to_string(), group.topology_epoch.to_string()]);
            row.extend([member.member_id.clone(), protocol.to_owned(), member.epoch.to_string()]);
            tasks += &tasks_text(&member.target, "TARGET-");
        } else {
            row.push(member.member_id.clone());
        }
        row.extend([member.process_id.clone(), member.client_id.clone(), tasks]);
        row
    });
    print_table(&columns, rows.collect(), terminal);
}

/// Returns text such as `ACTIVE: 0:[0,1]; 1:[0]; STANDBY: 1:[1]; `.
fn tasks_text(tasks: &StreamsTasks, prefix: &str) -> String {
    let mut text = String::new();
    for (role, tasks) in [("ACTIVE", &tasks.active), ("STANDBY", &tasks.standby), ("WARMUP", &tasks.warmup)] {
        if !tasks.is_empty() {
            text += &format!("{prefix}{role}: ");
        }
        for tasks in tasks.chunk_by(|a, b| a.0 == b.0) {
            let partitions: Vec<String> = tasks.iter().map(|(_, partition)| partition.to_string()).collect();
            text += &format!("{}:[{}]; ", tasks[0].0, partitions.join(","));
        }
    }
    text
}

fn offsets(
    group: &StreamsGroupDescription,
    verbose: bool,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), ClientError> {
    let mut partitions = client.streams_inputs(group)?.concat();
    partitions.sort();
    partitions.dedup();
    partition_order(&mut partitions, |(topic, partition)| (topic, *partition));
    let mut offsets_at = |timestamp: i64| -> Result<BTreeMap<TopicPartition, i64>, ClientError> {
        let wanted: Vec<(TopicPartition, i64)> = partitions.iter().map(|key| (key.clone(), timestamp)).collect();
        client.offsets(&wanted, false).into_iter().map(|(key, found)| Ok((key, found?.offset))).collect()
    };
    let (starts, ends) = (offsets_at(EARLIEST)?, offsets_at(LATEST)?);
    let committed = client.committed(&group.group_id, None)?;
    let mut columns = vec![("GROUP", 15), ("TOPIC", 15), ("PARTITION", 10)];
    if verbose {
        columns.extend([("CURRENT-OFFSET", 15), ("LEADER-EPOCH", 15), ("LOG-END-OFFSET", 15)]);
    }
    columns.push(("OFFSET-LAG", if verbose { 15 } else { 0 }));
    let rows = partitions.iter().filter_map(|key| {
        let (commit, start, end) = (committed.get(key), *starts.get(key)?, *ends.get(key)?);
        let mut row = vec![group.group_id.clone(), key.0.clone(), key.1.to_string()];
        if verbose {
            let leader_epoch = commit.map(|commit| commit.leader_epoch).filter(|epoch| *epoch >= 0);
            row.extend([or_missing(commit.map(|commit| commit.offset)), or_missing(leader_epoch), end.to_string()]);
        }
        row.push(end.saturating_sub(commit.map_or(start, |commit| commit.offset)).to_string());
        Some(row)
    });
    print_table(&columns, rows.collect(), terminal);
    Ok(())
}

/// Prints the description in the format of `Topology.describe()`. Returns the exit code.
fn topology(group: &str, description: TopologyDescription, terminal: &mut Terminal<'_>) -> u8 {
    let error = match description {
        TopologyDescription::Available { subtopologies, global_stores } => {
            let ids = subtopologies.len()..;
            let global = ids
                .zip(global_stores)
                .map(|(id, nodes)| (format!("{id} for global store (will not generate tasks)"), nodes));
            terminal.row("Topologies:");
            for (title, nodes) in subtopologies.into_iter().chain(global) {
                terminal.row(format_args!("   Sub-topology: {title}"));
                let lines = nodes.iter().flat_map(|node| node_lines(node, &nodes));
                lines.for_each(|line| terminal.row(format_args!("    {line}")));
                terminal.row("");
            }
            terminal.row("");
            return 0;
        }
        TopologyDescription::NotStored => format!("No topology description is stored for streams group '{group}'."),
        TopologyDescription::Failed => format!(
            "The broker failed to fetch the topology description for streams group '{group}'. See the broker logs for details."
        ),
    };
    group_error(&error, terminal);
    1
}

fn node_lines(node: &TopologyNode, all: &[TopologyNode]) -> Vec<String> {
    let sorted = |mut names: Vec<&str>, if_empty: &str| {
        names.sort_unstable();
        if names.is_empty() { if_empty.to_owned() } else { names.join(", ") }
    };
    let list = |names: &[String], if_empty| sorted(names.iter().map(String::as_str).collect(), if_empty);
    let before = all.iter().filter(|other| other.successors.contains(&node.name)).map(|other| other.name.as_str());
    let (name, before, after) = (&node.name, sorted(before.collect(), "none"), list(&node.successors, "none"));
    let (before, after) = (format!("  <-- {before}"), format!("  --> {after}"));
    match node.kind {
        TopologyNode::SOURCE => vec![format!("Source: {name} (topics: [{}])", list(&node.source_topics, "")), after],
        TopologyNode::SINK => {
            vec![format!("Sink: {name} (topic: {})", node.sink_topic.as_deref().unwrap_or("null")), before]
        }
        _ => vec![format!("Processor: {name} (stores: [{}])", list(&node.stores, "")), after, before],
    }
}
