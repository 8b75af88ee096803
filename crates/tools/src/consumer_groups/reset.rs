//! `--reset-offsets` plans new offsets for an empty group, and prints, exports or commits them.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;

use super::describe::unless_too_large;
use super::plan_file::{self, Plan};
use super::{Failure, group_error, partitions_of};
use crate::client::consumer::{EARLIEST, LATEST, TopicPartition};
use crate::client::groups::Committer;
use crate::client::{Client, ClientError, Topics};
use crate::dates;
use crate::java::{hash_order, partition_order};
use crate::jopt::{Parsed, Stop};
use crate::terminal::{Terminal, printable, wall_ms};

const CLASS: &str = "org.apache.kafka.tools.GroupOffsetsResetter";
const UNKNOWN_TOPIC: &str = "This server does not host this topic-partition.";

/// In the order in which Kafka's tool names them when none is given.
pub const SCENARIOS: &[&str] =
    &["from-file", "shift-by", "to-offset", "to-earliest", "to-current", "to-latest", "by-duration", "to-datetime"];

const NO_ACTION: &str = "WARN: No action will be performed as the --execute option is missing. In version 5.0, this \
                         command will require either --dry-run or --execute to be specified. You should add the \
                         --dry-run option explicitly if you are scripting this command and want to keep the current \
                         default behavior without prompting.";

/// Returns the offsets at which a group stands: its committed offsets, or the start offsets of a share group.
pub type CurrentOffsets = fn(&mut Client, &str) -> Result<BTreeMap<TopicPartition, i64>, ClientError>;

pub fn committed_offsets(client: &mut Client, group: &str) -> Result<BTreeMap<TopicPartition, i64>, ClientError> {
    Ok(client.committed(group, None)?.into_iter().map(|(key, committed)| (key, committed.offset)).collect())
}

pub fn check(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), Stop> {
    if parsed.has("dry-run") && parsed.has("execute") {
        let text = "Option [reset-offsets] only accepts one of [execute] and [dry-run]";
        return Err(Stop::Usage(text.to_owned()));
    }
    if !parsed.has("dry-run") && !parsed.has("execute") {
        terminal.error(NO_ACTION);
    }
    if !parsed.has("group") && !parsed.has("all-groups") {
        let text = "Option [reset-offsets] takes one of these options: [group], [all-groups]";
        return Err(Stop::Usage(text.to_owned()));
    }
    one_scenario(parsed)?;
    for name in ["to-offset", "shift-by"] {
        parsed.number::<i64>(name)?;
    }
    Ok(())
}

/// Refuses more than one scenario.
pub fn one_scenario(parsed: &Parsed) -> Result<(), Stop> {
    for scenario in SCENARIOS {
        let others: Vec<&str> = SCENARIOS.iter().copied().filter(|other| other != scenario).collect();
        parsed.exclude(scenario, &others)?;
    }
    Ok(())
}

pub fn run(
    parsed: &Parsed,
    groups: &[String],
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let mut plans: Vec<(String, Plan)> = Vec::new();
    let mut is_complete = true;
    for group in groups {
        if plans.iter().any(|(known, _)| known == group) {
            continue;
        }
        let state = match unless_too_large(client.describe_group(group), terminal) {
            Ok(Some(described)) => described.state,
            Ok(None) => {
                is_complete = false;
                continue;
            }
            Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => "Dead".to_owned(),
            Err(error) => return Err(Failure::nested(error)),
        };
        let plan = match state.as_str() {
            "Empty" | "Dead" => ordered_plan(parsed, group, client, terminal)?,
            _ => {
                group_error(
                    &format!(
                        "Assignments can only be reset if the group '{group}' is inactive, but the current state is \
                         {state}."
                    ),
                    terminal,
                );
                is_complete = false;
                vec![]
            }
        };
        if parsed.is_native && state == "Dead" && plan.is_empty() && !parsed.has("from-file") {
            group_error(&format!("The group '{group}' does not exist, so --all-topics selects nothing."), terminal);
            is_complete = false;
        }
        plans.push((group.clone(), plan));
    }
    let committed = commit_all(parsed, &mut plans, client);
    hash_order(&mut plans, |(group, _)| group, false);
    if committed.is_ok() || !plans.is_empty() {
        show(parsed, &plans, terminal);
    }
    committed?;
    Failure::partial_unless(is_file_used(parsed, &plans, terminal) && is_complete)
}

/// Returns false if `--from-file` has no rows for a group that `--group` names, or for any group at all, or if it has
/// rows for a group that `--all-groups` does not find.
pub fn is_file_used(parsed: &Parsed, plans: &[(String, Plan)], terminal: &mut Terminal<'_>) -> bool {
    let path = parsed.all("from-file").first().filter(|_| parsed.has("all-groups"));
    let named = path.and_then(|path| from_file(path, parsed).ok()).unwrap_or_default();
    let is_planned = |name: &String| plans.iter().any(|(group, _)| group == name || printable(group) == *name);
    let missing: Vec<String> = named.into_keys().filter(|name| !is_planned(name)).collect();
    if !missing.is_empty() {
        let text = format!(
            "The rows of these groups are ignored because they are not listed; name them with --group: {}",
            missing.join(", ")
        );
        terminal.log("WARN", &printable(text), CLASS);
        return false;
    }
    let used = plans.iter().filter(|(_, plan)| !plan.is_empty()).count();
    !parsed.has("from-file") || (used > 0 && (used == plans.len() || parsed.has("all-groups")))
}

/// Prints the plans as a table, or as CSV with `--export`.
pub fn show(parsed: &Parsed, plans: &[(String, Plan)], terminal: &mut Terminal<'_>) {
    if parsed.has("export") {
        terminal.line(plan_file::format(plans, parsed.all("group").len() == 1));
    } else {
        print(plans, terminal);
    }
}

/// Commits the plans unless it is a dry run. After a failure, only the committed ones remain.
// DIFFERS: Kafka's group tools commit each group's offsets before they plan the next, and show none after a failure. Zwirn's plan all first.
pub fn commit_all(parsed: &Parsed, plans: &mut Vec<(String, Plan)>, client: &mut Client) -> Result<(), Failure> {
    for at in (0..plans.len()).filter(|_| parsed.has("execute")) {
        commit(&plans[at].0, &plans[at].1, client).inspect_err(|_| plans.truncate(at))?;
    }
    Ok(())
}

fn ordered_plan(
    parsed: &Parsed,
    group: &str,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<Plan, Failure> {
    let partitions = scope(parsed, group, client)?;
    let mut plan = plan(parsed, group, &partitions, committed_offsets, client, terminal)?;
    partition_order(&mut plan, |((topic, partition), _)| (topic, *partition));
    Ok(plan)
}

pub fn commit(group: &str, plan: &Plan, client: &mut Client) -> Result<(), Failure> {
    if !plan.is_empty() {
        let offsets: BTreeMap<TopicPartition, i64> = plan.iter().cloned().collect();
        let results = client.commit(group, &Committer::default(), &offsets).map_err(Failure::plain)?;
        let failed: Vec<String> = results
            .iter()
            .filter(|(_, result)| result.is_err())
            .map(|(key, _)| format!("{}-{}", key.0, key.1))
            .collect();
        if let Some(code) = results.values().find_map(|result| result.as_ref().err()?.code()) {
            let list = failed.join(", ");
            let text = format!("Failed altering consumer group offsets for the following partitions: [{list}]");
            return Err(Failure::plain(ClientError::Server { code, message: text }));
        }
    }
    Ok(())
}

/// Returns the partitions that the options select.
fn scope(parsed: &Parsed, group: &str, client: &mut Client) -> Result<Vec<TopicPartition>, Failure> {
    if parsed.has("all-topics") {
        return Ok(client.committed(group, None).map_err(Failure::nested)?.into_keys().collect());
    }
    if !parsed.has("topic") && !parsed.has("from-file") {
        let text = "One of the reset scopes should be defined: --all-topics, --topic.";
        return Err(Failure::Usage(text.to_owned()));
    }
    named_partitions(parsed.all("topic"), client)
}

/// Returns the partitions that values such as `topic` and `topic:0,1` name.
pub fn named_partitions(topics: &[String], client: &mut Client) -> Result<Vec<TopicPartition>, Failure> {
    let mut out = Vec::new();
    for text in topics {
        match partitions_of(text).map_err(Failure::of_stop)? {
            (topic, Some(partitions)) => out.extend(partitions.into_iter().map(|p| (topic.to_owned(), p))),
            (topic, None) => {
                let known = existing(topic, client).map_err(Failure::plain)?;
                out.extend(known.into_iter().map(|partition| (topic.to_owned(), partition)));
            }
        }
    }
    out.sort();
    out.dedup();
    Ok(out)
}

/// A topic's partitions; a topic that is not there is an error.
pub fn existing(topic: &str, client: &mut Client) -> Result<Vec<i32>, ClientError> {
    client.refresh("describeTopics", Topics::Named(&[topic]), false)?;
    match client.metadata.topics.get(topic) {
        Some(found) if found.error == ErrorCode::None => Ok(found.partitions.keys().copied().collect()),
        Some(found) => {
            let text = if found.error == ErrorCode::UnknownTopicOrPartition { Some(UNKNOWN_TOPIC) } else { None };
            Err(ClientError::server(found.error, text))
        }
        None => Err(ClientError::server(ErrorCode::UnknownTopicOrPartition, Some(UNKNOWN_TOPIC))),
    }
}

/// A row with a mistyped group would otherwise drop out of the plan unnoticed. Only the first `--group` warns.
fn warn_of_unused_groups(plans: &BTreeMap<String, Plan>, group: &str, groups: &[String], terminal: &mut Terminal<'_>) {
    let unused: Vec<&str> = plans
        .keys()
        .filter(|name| !groups.iter().any(|group| group == *name || printable(group) == **name))
        .map(String::as_str)
        .collect();
    if !unused.is_empty() && groups.first().is_some_and(|first| first == group) {
        let text =
            format!("The rows of these groups are ignored because --group does not name them: {}", unused.join(", "));
        terminal.log("WARN", &printable(text), CLASS);
    }
}

// DIFFERS: if an offset reset plan names a topic that does not exist, Kafka's consumer-groups tool retries until its
// timeout and does not name the topic. Zwirn's fails immediately and names it.
fn check_topics(partitions: &[TopicPartition], path: &str, client: &mut Client) -> Result<(), Failure> {
    let mut topics: Vec<&str> = partitions.iter().map(|(topic, _)| topic.as_str()).collect();
    topics.sort_unstable();
    topics.dedup();
    client.refresh("describeTopics", Topics::Named(&topics), false).map_err(Failure::nested)?;
    topics.retain(|topic| client.metadata.is_missing(topic));
    if topics.is_empty() {
        return Ok(());
    }
    let message = format!("The topics \"{}\" in {path} do not exist", topics.join(","));
    Err(Failure::plain(ClientError::Server { code: ErrorCode::UnknownTopicOrPartition, message }))
}

/// Every partition has to exist and to have a leader before anything is changed.
pub fn all_valid(partitions: &[TopicPartition], client: &mut Client) -> Result<(), Failure> {
    let mut topics: Vec<&str> = partitions.iter().map(|(topic, _)| topic.as_str()).collect();
    topics.sort_unstable();
    topics.dedup();
    let mut known = BTreeMap::new();
    for topic in topics {
        known.insert(topic, existing(topic, client).map_err(Failure::nested)?);
    }
    let list = |wrong: Vec<&TopicPartition>| -> Option<String> {
        let names: Vec<String> = wrong.into_iter().map(|(topic, partition)| format!("{topic}-{partition}")).collect();
        (!names.is_empty()).then(|| names.join(","))
    };
    let missing = partitions.iter().filter(|(topic, p)| known.get(topic.as_str()).is_none_or(|all| !all.contains(p)));
    if let Some(list) = list(missing.collect()) {
        let message = format!("The partitions \"{list}\" do not exist");
        return Err(Failure::plain(ClientError::Server { code: ErrorCode::UnknownTopicOrPartition, message }));
    }
    let leaderless = partitions.iter().filter(|(topic, p)| client.metadata.leader(topic, *p).is_none());
    if let Some(list) = list(leaderless.collect()) {
        let message = format!("The partitions \"{list}\" have no leader");
        return Err(Failure::plain(ClientError::Server { code: ErrorCode::LeaderNotAvailable, message }));
    }
    Ok(())
}

/// Computes the new offsets for the scenario on the command line.
pub fn plan(
    parsed: &Parsed,
    group: &str,
    partitions: &[TopicPartition],
    current: CurrentOffsets,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<Plan, Failure> {
    all_valid(partitions, client)?;
    let of_stop = Failure::of_stop;
    if let Some(offset) = parsed.number::<i64>("to-offset").map_err(of_stop)? {
        let wanted = partitions.iter().map(|key| (key.clone(), offset)).collect();
        return in_range(wanted, client, terminal);
    }
    if parsed.has("to-earliest") {
        return offsets(partitions, EARLIEST, client);
    }
    if parsed.has("to-latest") {
        return offsets(partitions, LATEST, client);
    }
    if let Some(by) = parsed.number::<i64>("shift-by").map_err(of_stop)? {
        let committed = current(client, group).map_err(Failure::nested)?;
        let mut wanted = Vec::new();
        for key in partitions {
            let Some(found) = committed.get(key) else {
                return Err(Failure::Usage(format!(
                    "Cannot shift offset for partition {}-{} since there is no current committed offset",
                    key.0, key.1
                )));
            };
            wanted.push((key.clone(), found.saturating_add(by)));
        }
        return in_range(wanted, client, terminal);
    }
    if let Some(text) = parsed.get("to-datetime").map_err(of_stop)? {
        let failed = |why| Failure::Failed(format!("java.text.ParseException: {why}"), None);
        return at_time(parsed, partitions, dates::parse_moment(text).map_err(failed)?, client, terminal);
    }
    if let Some(text) = parsed.get("by-duration").map_err(of_stop)? {
        let by = metadata::config::parse_duration_ms(text)
            .ok_or_else(|| Failure::Failed("Text cannot be parsed to a Duration".to_owned(), None))?;
        return at_time(parsed, partitions, wall_ms().saturating_sub(by), client, terminal);
    }
    if let Some(path) = parsed.get("from-file").map_err(of_stop)? {
        return plan_from_file((path, parsed), group, partitions, client, terminal);
    }
    if parsed.has("to-current") {
        let committed = current(client, group).map_err(Failure::nested)?;
        let (with, without): (Vec<_>, Vec<_>) = partitions.iter().cloned().partition(|key| committed.contains_key(key));
        let mut plan: Plan = with.into_iter().map(|key| (key.clone(), committed[&key])).collect();
        plan.extend(offsets(&without, LATEST, client)?);
        return Ok(plan);
    }
    let all: Vec<String> = SCENARIOS.iter().map(|name| format!("[{name}]")).collect();
    let text = format!("Option '[reset-offsets]' requires one of the following scenarios: [{}]", all.join(", "));
    Err(Failure::Usage(text))
}

/// If options name topics, `partitions` has theirs in order.
fn plan_from_file(
    (path, parsed): (&str, &Parsed),
    group: &str,
    partitions: &[TopicPartition],
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<Plan, Failure> {
    let all = from_file(path, parsed)?;
    warn_of_unused_groups(&all, group, parsed.all("group"), terminal);
    // An exported plan has the printable form of each group id.
    let Some(wanted) = all.get(group).or_else(|| all.get(&printable(group))) else {
        group_error(&format!("No reset plan for group {group} found."), terminal);
        return Ok(vec![]);
    };
    let named: Vec<TopicPartition> = wanted.iter().map(|(key, _)| key.clone()).collect();
    let is_limited = parsed.is_native && (parsed.has("topic") || parsed.has("input-topic"));
    if let Some((topic, partition)) = named.iter().find(|key| is_limited && partitions.binary_search(key).is_err()) {
        return Err(Failure::Usage(format!(
            "{path} has a row for {topic}-{partition}, which the other options do not select."
        )));
    }
    check_topics(&named, path, client)?;
    all_valid(&named, client)?;
    in_range(wanted.clone(), client, terminal)
}

pub fn offsets(partitions: &[TopicPartition], timestamp: i64, client: &mut Client) -> Result<Plan, Failure> {
    let wanted: Vec<(TopicPartition, i64)> = partitions.iter().map(|key| (key.clone(), timestamp)).collect();
    let mut out = Vec::new();
    for (key, result) in client.offsets(&wanted, false) {
        out.push((key, result.map_err(Failure::nested)?.offset));
    }
    Ok(out)
}

/// Finds the first offset at or after `timestamp`. A partition without one is reset to its end.
fn at_time(
    parsed: &Parsed,
    partitions: &[TopicPartition],
    timestamp: i64,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<Plan, Failure> {
    let found = offsets(partitions, timestamp, client)?;
    let (mut plan, mut later): (Plan, Plan) = found.into_iter().partition(|(_, offset)| *offset >= 0);
    partition_order(&mut later, |((topic, partition), _)| (topic, *partition));
    for ((topic, partition), _) in &later {
        let text =
            format!("Warn: Partition {partition} from topic {topic} is empty. Falling back to latest known offset.");
        // An export must stay a plan that `--from-file` reads.
        if parsed.is_native && parsed.has("export") { terminal.error(text) } else { terminal.paragraph(text) }
    }
    let later: Vec<TopicPartition> = later.into_iter().map(|(key, _)| key).collect();
    plan.extend(offsets(&later, LATEST, client)?);
    Ok(plan)
}

/// Clamps each offset to its partition's range.
fn in_range(mut wanted: Plan, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<Plan, Failure> {
    partition_order(&mut wanted, |((topic, partition), _)| (topic, *partition));
    let keys: Vec<TopicPartition> = wanted.iter().map(|(key, _)| key.clone()).collect();
    let first: BTreeMap<TopicPartition, i64> = offsets(&keys, EARLIEST, client)?.into_iter().collect();
    let end: BTreeMap<TopicPartition, i64> = offsets(&keys, LATEST, client)?.into_iter().collect();
    let mut out = Vec::new();
    for (key, offset) in wanted {
        let (first, end) = (first.get(&key).copied().unwrap_or(0), end.get(&key).copied().unwrap_or(i64::MAX));
        let (side, name, nearest) = match offset {
            _ if offset > end => ("higher", "latest", end),
            _ if offset < first => ("lower", "earliest", first),
            _ => {
                out.push((key, offset));
                continue;
            }
        };
        let text = format!(
            "New offset ({offset}) is {side} than {name} offset for topic partition {}-{}. Value will be set to {nearest}.",
            key.0, key.1
        );
        terminal.log("WARN", &printable(text), CLASS);
        out.push((key, nearest));
    }
    Ok(out)
}

/// Lines `topic,partition,offset` of the one group that is given, or `group,topic,partition,offset`.
fn from_file(path: &str, parsed: &Parsed) -> Result<BTreeMap<String, Plan>, Failure> {
    let failed = |text: String| {
        let exception = format!("java.lang.RuntimeException: {text}");
        Failure::Failed(text, Some(exception))
    };
    let text = crate::files::read_text(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => failed(format!("java.io.IOException: Unable to read file {path}")),
        _ => failed(format!("java.io.IOException: {path}: {error}")),
    })?;
    plan_file::parse(&text, parsed.all("group"), parsed.is_native).map_err(failed)
}

fn print(plans: &[(String, Plan)], terminal: &mut Terminal<'_>) {
    let wide = plans.iter().map(|(group, _)| group.len()).max().unwrap_or_default().max(15);
    let topics = plans.iter().flat_map(|(_, plan)| plan.iter().map(|((topic, _), _)| topic.len()));
    let wider = topics.max().unwrap_or_default().max(15);
    terminal.row("");
    if !plans.is_empty() {
        terminal.row(format_args!("{:wide$} {:wider$} {:10} NEW-OFFSET", "GROUP", "TOPIC", "PARTITION"));
    }
    for (group, plan) in plans {
        for ((topic, partition), offset) in plan {
            terminal.row(format_args!("{group:wide$} {topic:wider$} {partition:<10} {offset}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_table() {
        let zero = |partition| (("t-one".to_owned(), partition), 0);
        let mut rows: Plan = (0..4).map(zero).collect();
        partition_order(&mut rows, |((topic, partition), _)| (topic, *partition));
        let (mut out, mut err) = (Vec::new(), Vec::new());
        print(&[("g-cli".to_owned(), rows)], &mut Terminal { out: &mut out, err: &mut err });
        let text = String::from_utf8(out).unwrap();
        assert!(include_str!("../../tests/golden/consumer-groups-reset-dry-run.txt").contains(&text), "{text}");
    }
}
