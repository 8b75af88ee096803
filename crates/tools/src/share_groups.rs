//! `kafka-share-groups`: lists, describes and deletes share groups, and resets and deletes their start offsets.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;

use crate::client::consumer::TopicPartition;
use crate::client::groups::{GroupDescription, GroupListing};
use crate::client::share_groups::require_all;
use crate::client::{Client, ClientError};
use crate::consumer_groups::describe::{assignment_text, coordinator_text, or_missing, unless_too_large};
use crate::consumer_groups::{
    Failure, available, check_preview_options, delete_groups, group_error, names_of, reset, run_command,
};
use crate::groups::{JSON, check_json, print_json};
use crate::java::{hash_order, partition_order};
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};
use crate::terminal::{Terminal, printable};

const ACTIONS: &[&str] = &["list", "describe", "delete", "reset-offsets", "delete-offsets"];
const STATES: &[&str] = &["Empty", "Dead", "Stable"];
const SCOPES: &[&str] = &["all-topics", "from-file", "topic"];
const SCENARIOS: &[&str] = &["from-file", "to-current", "to-datetime", "to-earliest", "to-latest", "to-offset"];

pub(crate) const USAGE: Usage = Usage {
    about: "Lists, describes and deletes share groups, and resets and deletes their start offsets.",
    examples: &[
        "zwirn share-groups --bootstrap-server localhost:9092 --list",
        "zwirn share-groups --bootstrap-server localhost:9092 --describe --group workers",
        "zwirn share-groups --bootstrap-server localhost:9092 --reset-offsets --group workers --topic jobs \
         --to-earliest --execute",
    ],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas. Required."),
        value("command-config", "Properties file for the client."),
        value("timeout", "Milliseconds that a call may take (30000)."),
        flag("list", "List share groups, one name per line."),
        JSON,
        flag("describe", "Show start offsets and lag, or what --members or --state asks for."),
        flag("delete", "Delete groups without members."),
        flag("reset-offsets", "Reset the start offsets of a group without members. Needs --to-… or --from-file."),
        flag("delete-offsets", "Delete a group's state for --topic."),
        value("group", "The group; may be repeated with --describe and --delete."),
        flag("all-groups", "With --describe, --delete: all share groups."),
        value("topic", "With --delete-offsets: a topic. With --reset-offsets: topic, or topic:0,1. May be repeated."),
        flag("all-topics", "With --reset-offsets: all partitions for which the group has state."),
        flag("to-earliest", "Reset to the oldest record."),
        flag("to-latest", "Reset to the end."),
        flag("to-current", "Reset to the start offset, or to the end if there is none."),
        value("to-offset", "Reset to this offset, or to the nearest one that exists."),
        value("to-datetime", "Reset to this time: YYYY-MM-DDTHH:mm:SS.sss, in UTC unless a zone follows."),
        value("from-file", "Reset to the offsets in a CSV file from --export or from a spreadsheet."),
        flag("dry-run", "With --reset-offsets: only show what would be done."),
        flag("execute", "With --reset-offsets: set the start offsets, and forget delivery counts."),
        flag("export", "With --reset-offsets: print the plan as topic,partition,offset for --from-file."),
        flag("offsets", "With --describe: start offsets and lag (default)."),
        flag("members", "With --describe: members."),
        optional("state", "With --describe: the group's state. With --list: show states, or only those given."),
        flag("verbose", "With --describe: more columns."),
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let uncaught = |stop| match stop {
        Stop::Message(text) => Stop::Message(format!("Exception in thread \"main\" {}", jopt_exception(&text))),
        stop => stop,
    };
    match USAGE.parse(args, terminal).map_err(uncaught).and_then(|parsed| check(&parsed).map(|()| parsed)) {
        Ok(parsed) => run_command(&USAGE, "share", &parsed, terminal, run),
        Err(stop) => stop.report(&USAGE, terminal),
    }
}

/// Returns the exception with which Kafka's tool reports this message of its parser.
fn jopt_exception(message: &str) -> String {
    let class = match message {
        _ if message.ends_with("is not a recognized option") => "UnrecognizedOptionException",
        _ if message.starts_with("Found multiple") => "MultipleArgumentsForOptionException",
        _ if message.starts_with("Cannot parse") => "OptionArgumentConversionException",
        _ => "OptionMissingRequiredArgumentException",
    };
    format!("joptsimple.{class}: {message}")
}

fn check(parsed: &Parsed) -> Result<(), Stop> {
    for name in ["members", "offsets", "verbose"] {
        available(parsed, name, &["describe"])?;
    }
    available(parsed, "state", &["describe", "list"])?;
    check_preview_options(parsed)?;
    check_json(parsed)?;
    parsed.require(&["bootstrap-server"])?;
    let count = |names: &[&str]| names.iter().filter(|name| parsed.has(name)).count();
    let list = |names: &[&str]| names.iter().map(|name| format!("[{name}]")).collect::<Vec<_>>().join(", ");
    let one_of = |names: &[&str]| format!("takes one of these options: {}", list(names));
    let refuse = |action: &str, is_wrong: bool, rule: &str| match parsed.has(action) && is_wrong {
        true => Err(Stop::Usage(format!("Option [{action}] {rule}"))),
        false => Ok(()),
    };
    let (groups, views, modes) = (["all-groups", "group"], ["members", "offsets", "state"], ["execute", "dry-run"]);
    refuse("describe", count(&groups) == 0, &one_of(&groups))?;
    refuse("describe", count(&views) > 1, &format!("takes at most one of these options: {}", list(&views)))?;
    refuse("describe", !parsed.all("state").is_empty(), "does not take a value for [state]")?;
    refuse("delete", count(&groups) == 0, "takes the options [group] or [all-groups].")?;
    refuse("delete", count(&groups) == 2, "takes either [group] or [all-groups], not both.")?;
    refuse("delete", count(&["topic", "all-topics"]) > 0, "does not take the options [topic] or [all-topics].")?;
    refuse("delete-offsets", count(&["group", "topic"]) < 2, "takes the following options: [group], [topic]")?;
    if parsed.has("reset-offsets") {
        refuse("reset-offsets", count(&modes) == 2, "only accepts one of [execute] and [dry-run]")?;
        refuse("reset-offsets", count(&modes) == 0, "takes the option: [execute] or [dry-run]")?;
        refuse("reset-offsets", !parsed.has("group"), "takes the option: [group]")?;
        refuse("reset-offsets", count(SCOPES) == 0, &one_of(SCOPES))?;
        parsed.exclude("topic", &["all-topics", "from-file"])?;
        parsed.exclude("all-topics", &["from-file"])?;
        refuse("reset-offsets", count(SCENARIOS) == 0, &one_of(SCENARIOS))?;
        reset::one_scenario(parsed)?;
    }
    parsed.exclude("group", &["all-groups", "list"])?;
    parsed.exclude("topic", &["list", "describe", "delete"])?;
    if count(ACTIONS) != 1 {
        return Err(Stop::Usage(format!("Command must include exactly one action: --{}.", ACTIONS.join(", --"))));
    }
    Ok(())
}

fn run(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    if parsed.has("list") {
        return list(parsed, client, terminal);
    } else if parsed.has("describe") {
        return describe(parsed, client, terminal);
    } else if parsed.has("delete") {
        return delete(parsed, client, terminal);
    }
    let group = parsed.number::<i64>("to-offset").and(parsed.get("group")).map_err(|stop| match stop {
        Stop::Message(text) => Failure::Failed(text.clone(), Some(jopt_exception(&text))),
        stop => Failure::of_stop(stop),
    })?;
    if parsed.has("reset-offsets") {
        return reset_offsets(parsed, group.unwrap_or_default(), client, terminal);
    }
    delete_offsets(group.unwrap_or_default(), parsed.all("topic"), client, terminal)
}

/// Returns the share groups in the order in which Kafka's tool shows them.
fn share_groups(client: &mut Client, states: &[String]) -> Result<Vec<GroupListing>, ClientError> {
    let mut groups = client.list_groups(states, &["Share".to_owned()])?;
    groups.retain(|group| group.kind.eq_ignore_ascii_case("share"));
    hash_order(&mut groups, |group| &group.group_id, false);
    Ok(groups)
}

/// Formats rows whose columns are padded to `widths`. The last column has no width.
fn table(rows: &[Vec<String>], widths: &[usize]) -> String {
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(widths.iter().chain([&0])).map(|(cell, width)| format!("{cell:width$}"));
        printable(cells.collect::<Vec<_>>().join(" "))
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Returns the width of a column that grows with its longest value.
fn width(rows: &[Vec<String>], column: usize, min: usize) -> usize {
    rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default().max(min)
}

fn header(names: &[&str]) -> Vec<Vec<String>> {
    vec![names.iter().map(|name| (*name).to_owned()).collect()]
}

/// Prints a table of `--describe`. The columns in `verbose_only` appear only with `--verbose`.
fn print(
    parsed: &Parsed,
    mut rows: Vec<Vec<String>>,
    mut widths: Vec<usize>,
    verbose_only: std::ops::Range<usize>,
    terminal: &mut Terminal<'_>,
) {
    if !parsed.has("verbose") {
        rows.iter_mut().for_each(|row| drop(row.drain(verbose_only.clone())));
        widths.drain(verbose_only);
    }
    terminal.line(format_args!("\n{}", table(&rows, &widths)));
}

fn list(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    if parsed.has("json") {
        print_json(&share_groups(client, &names_of(parsed, "state", ["state", "states"], STATES)?)?, terminal);
        return Ok(());
    }
    if !parsed.has("state") {
        let groups = share_groups(client, &[]).map_err(Failure::nested)?;
        groups.iter().for_each(|group| terminal.row(&group.group_id));
        return Ok(());
    }
    let states = names_of(parsed, "state", ["state", "states"], STATES)?;
    let mut rows = header(&["GROUP", "STATE"]);
    rows.extend(share_groups(client, &states)?.into_iter().map(|group| vec![group.group_id, group.state]));
    terminal.line(table(&rows, &[width(&rows, 0, 15)]));
    Ok(())
}

fn describe(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let names: BTreeSet<String> = match parsed.has("all-groups") {
        true => share_groups(client, &[]).map_err(Failure::nested)?.into_iter().map(|group| group.group_id).collect(),
        false => parsed.all("group").iter().cloned().collect(),
    };
    let mut groups: Vec<GroupDescription> = Vec::new();
    for name in &names {
        groups.extend(unless_too_large(client.describe_share_group(name), terminal)?);
    }
    let is_complete = groups.len() == names.len();
    for mut group in groups {
        let id = &group.group_id;
        if !parsed.has("members") && !parsed.has("state") {
            describe_offsets(parsed, id, client, terminal).map_err(Failure::nested)?;
            continue;
        }
        match group.state.as_str() {
            "Dead" => group_error(&format!("Share group '{id}' does not exist."), terminal),
            "Empty" => terminal.error(format_args!("\nShare group '{}' has no active members.", printable(id))),
            _ => {}
        }
        if parsed.has("state") {
            let mut rows =
                header(&["GROUP", "COORDINATOR (ID)", "STATE", "GROUP-EPOCH", "ASSIGNMENT-EPOCH", "#MEMBERS"]);
            let (coordinator, count) = (coordinator_text(group.coordinator, client), group.members.len().to_string());
            let (epoch, target) = (or_missing(group.group_epoch), or_missing(group.assignment_epoch));
            rows.push(vec![group.group_id, coordinator, group.state, epoch, target, count]);
            let widths = vec![width(&rows, 0, 15), width(&rows, 1, 25), 15, 12, 17];
            print(parsed, rows, widths, 3..5, terminal);
        } else if !group.members.is_empty() {
            let mut rows =
                header(&["GROUP", "CONSUMER-ID", "HOST", "CLIENT-ID", "#PARTITIONS", "MEMBER-EPOCH", "ASSIGNMENT"]);
            group.members.sort_by(|a, b| a.member_id.cmp(&b.member_id));
            rows.extend(group.members.into_iter().map(|m| {
                let assignment = if m.assignment.is_empty() { String::new() } else { assignment_text(&m.assignment) };
                let count = m.assignment.len().to_string();
                vec![id.clone(), m.member_id, m.host, m.client_id, count, or_missing(m.epoch), assignment]
            }));
            let widths = (0..4).map(|column| width(&rows, column, 15)).chain([12, 13]).collect();
            print(parsed, rows, widths, 5..6, terminal);
        }
    }
    Failure::partial_unless(is_complete)
}

fn describe_offsets(
    parsed: &Parsed,
    group: &str,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), ClientError> {
    let (offsets, failed) = client.share_offsets_and_failures(group)?;
    let result = if parsed.is_native { require_all(&failed) } else { Ok(()) };
    if offsets.is_empty() {
        result?;
        terminal.paragraph(format_args!("Share group '{group}' has no offset information."));
        return Ok(());
    }
    let mut rows = header(&["GROUP", "TOPIC", "PARTITION", "LEADER-EPOCH", "START-OFFSET", "LAG"]);
    rows.extend(offsets.into_iter().map(|((topic, partition), offset)| {
        let (epoch, start) = (or_missing(offset.leader_epoch), or_missing(offset.start_offset));
        vec![group.to_owned(), topic, partition.to_string(), epoch, start, or_missing(offset.lag)]
    }));
    let widths = vec![width(&rows, 0, 15), width(&rows, 1, 15), 10, 13, 13];
    print(parsed, rows, widths, 3..4, terminal);
    result
}

/// DeleteGroups deletes a group of any type, so the tool checks the type first.
fn delete(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let known = share_groups(client, &[]).map_err(Failure::nested)?;
    let groups = match parsed.has("all-groups") {
        true => known.iter().map(|group| group.group_id.clone()).collect(),
        false => parsed.all("group").to_vec(),
    };
    let refuse = |code, message| Err(ClientError::Server { code, message }.exception());
    delete_groups("share", groups, terminal, |id| {
        match known.iter().find(|group| group.group_id == id).map(|group| group.state.as_str()) {
            None => refuse(ErrorCode::GroupIdNotFound, format!("Group '{id}' is not a share group.")),
            Some("Empty") => client.delete_group(id).map_err(|error| error.exception()),
            Some("Dead") => Err(format!("java.lang.IllegalStateException: Share group '{id}' group state is DEAD.")),
            Some(_) => refuse(ErrorCode::NonEmptyGroup, format!("Share group '{id}' is not EMPTY.")),
        }
    })
}

fn delete_offsets(
    group: &str,
    topics: &[String],
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    use ErrorCode::*;
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect::<BTreeSet<_>>().into_iter().collect();
    let results = client
        .delete_share_offsets(group, &topics)
        .unwrap_or_else(|error| topics.iter().map(|topic| ((*topic).to_owned(), Err(error.clone()))).collect());
    if let Some(error) = results.values().find_map(|result| result.as_ref().err()) {
        match error.code() {
            Some(InvalidGroupId | GroupIdNotFound | GroupAuthorizationFailed | NonEmptyGroup) => {
                group_error(&error.to_string(), terminal);
            }
            Some(TopicAuthorizationFailed | UnknownTopicOrPartition) => {}
            _ => group_error(&format!("Encounter some unknown error: {}", error.exception()), terminal),
        }
    }
    let is_complete = results.values().all(Result::is_ok);
    let mut rows = header(&["TOPIC", "STATUS"]);
    rows.extend(results.into_iter().map(|(topic, result)| {
        vec![topic, result.map_or_else(|error| format!("Error: {error}"), |()| "Successful".to_owned())]
    }));
    terminal.line(format_args!("\n{}", table(&rows, &[width(&rows, 0, 15)])));
    Failure::partial_unless(is_complete)
}

fn start_offsets(client: &mut Client, group: &str) -> Result<BTreeMap<TopicPartition, i64>, ClientError> {
    Ok(client.share_offsets(group)?.into_iter().filter_map(|(key, offset)| Some((key, offset.start_offset?))).collect())
}

fn reset_offsets(
    parsed: &Parsed,
    group: &str,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    match client.describe_share_group(group) {
        Ok(described) if matches!(described.state.as_str(), "Empty" | "Dead") => {}
        Ok(_) => return Err(Failure::Refused(format!("Share group '{group}' is not empty."))),
        Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => {
            // The broker refuses the reset of another kind of group, so a dry run must not promise one.
            let mut listed = parsed.is_native.then(|| client.list_groups(&[], &[])).into_iter().flatten().flatten();
            if listed.any(|listed| listed.group_id == group) {
                return Err(Failure::Refused(format!("The group '{group}' is not a share group.")));
            }
        }
        Err(error) => return Err(Failure::Refused(error.to_string())),
    }
    let partitions: Vec<TopicPartition> = match parsed.all("topic") {
        [] => client.share_offsets(group).map_err(Failure::plain)?.into_keys().collect(),
        topics => reset::named_partitions(topics, client)?,
    };
    if parsed.is_native && partitions.is_empty() && !parsed.has("from-file") {
        return Err(Failure::Refused(format!(
            "The share group '{group}' has no offsets, so --all-topics selects nothing."
        )));
    }
    let mut plan = reset::plan(parsed, group, &partitions, start_offsets, client, terminal)?;
    partition_order(&mut plan, |((topic, partition), _)| (topic, *partition));
    if parsed.has("execute") && !plan.is_empty() {
        let results = client.alter_share_offsets(group, &plan.iter().cloned().collect()).map_err(Failure::plain)?;
        let failed = plan.iter().filter_map(|(key, _)| Some((key, results.get(key)?.as_ref().err()?)));
        let (names, errors): (Vec<String>, Vec<&ClientError>) =
            failed.map(|((topic, partition), error)| (format!("{topic}-{partition}"), error)).unzip();
        if let Some(ClientError::Server { code, message }) = errors.first() {
            let names = names.join(", ");
            let message = format!("{message} Failed altering group offsets for the following partitions: [{names}]");
            return Err(Failure::plain(ClientError::Server { code: *code, message }));
        }
    }
    let plans = if plan.is_empty() { vec![] } else { vec![(group.to_owned(), plan)] };
    reset::show(parsed, &plans, terminal);
    Failure::partial_unless(reset::is_file_used(parsed, &plans, terminal))
}
