//! `kafka-streams-groups`: lists, describes and deletes streams groups, and resets and deletes their offsets.
//!
//! Unlike `consumer-groups`, it exits with 1 if a call fails.

mod describe;
pub(crate) mod internal_topics;

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;

use crate::client::consumer::TopicPartition;
use crate::client::groups::GroupListing;
use crate::client::{Client, ClientError};
use crate::consumer_groups::plan_file::Plan;
use crate::consumer_groups::{self, Failure, available, check_preview_options, group_error, names_of, reset};
use crate::groups::{JSON, check_json, print_json};
use crate::invocation::TOLERATED_FAILURE;
use crate::java::{hash_order, partition_order};
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};
use crate::terminal::Terminal;

const ACTIONS: [&str; 5] = ["list", "describe", "delete", "reset-offsets", "delete-offsets"];
const VIEWS: [&str; 4] = ["members", "offsets", "state", "topology"];
const STATES: &[&str] = &["Stable", "Dead", "Empty", "Assigning", "Reconciling", "NotReady"];

pub(crate) const USAGE: Usage = Usage {
    about: "Lists, describes and deletes the groups of Kafka Streams applications with group.protocol=streams, and \
            resets and deletes their offsets.",
    examples: &[
        "zwirn streams-groups --bootstrap-server localhost:9092 --list --state",
        "zwirn streams-groups --bootstrap-server localhost:9092 --describe --group word-count --members",
        "zwirn streams-groups --bootstrap-server localhost:9092 --reset-offsets --group word-count --all-input-topics \
         --to-earliest --delete-all-internal-topics --execute",
    ],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas. Required."),
        value("command-config", "Properties file for the client."),
        value("timeout", "Milliseconds that a call may take (30000)."),
        flag("list", "List streams groups, one name per line."),
        JSON,
        flag("describe", "Show the lag, or what --members, --state or --topology asks for."),
        flag("delete", "Delete groups without members."),
        flag(
            "reset-offsets",
            "Reset the offsets of a group without members. Needs --to-…, --shift-by, --by-duration or --from-file, and \
             --dry-run or --execute.",
        ),
        flag("delete-offsets", "Delete a group's offsets for --input-topic or --all-input-topics."),
        value("group", "The group, which is the application.id; may be repeated."),
        flag("all-groups", "All streams groups."),
        value("input-topic", "With --reset-offsets, --delete-offsets: topic, or topic:0,1; may be repeated."),
        flag("all-input-topics", "With --reset-offsets, --delete-offsets: all source topics that have offsets."),
        flag("to-earliest", "Reset to the oldest record."),
        flag("to-latest", "Reset to the end."),
        flag("to-current", "Reset to the committed offset, or to the end if there is none."),
        value("to-offset", "Reset to this offset, or to the nearest one that exists."),
        value("shift-by", "Shift the committed offset by this number, which may be negative."),
        value("by-duration", "Reset to this long before now: PnDTnHnMnS, such as P1DT12H."),
        value("to-datetime", "Reset to this time: YYYY-MM-DDTHH:mm:SS.sss, in UTC unless a zone follows."),
        value("from-file", "Reset to the offsets in a CSV file from --export or from a spreadsheet."),
        flag("dry-run", "With --reset-offsets: only show what would be done."),
        flag("execute", "With --reset-offsets: commit the new offsets."),
        flag("export", "With --reset-offsets: print the plan as topic,partition,offset for --from-file."),
        value("delete-internal-topic", "With --reset-offsets --execute: also delete this topic; may be repeated."),
        flag(
            "delete-all-internal-topics",
            "With --delete, or --reset-offsets --execute: also delete the repartition and changelog topics.",
        ),
        flag("offsets", "With --describe: the lag of the active tasks' partitions (default)."),
        flag("members", "With --describe: members and their tasks."),
        flag("topology", "With --describe: the processor nodes, if a plug-in of an Apache Kafka broker stores them."),
        optional("state", "With --describe: the group's state. With --list: show states, or only those given."),
        flag("verbose", "With --describe: more columns."),
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let connected = USAGE.parse(args, terminal).and_then(|parsed| {
        check(&parsed)?;
        Ok((consumer_groups::connect_with_timeout(&parsed)?, parsed))
    });
    let (mut client, parsed) = match connected {
        Ok(connected) => connected,
        Err(stop) => return stop.report(&USAGE, terminal),
    };
    let result = run(&parsed, &mut client, terminal);
    let result =
        result.and_then(|code| match code == 0 && crate::groups::has_unlisted_groups(&parsed, &mut client, terminal) {
            true => Err(Failure::Partial),
            false => Ok(code),
        });
    result.unwrap_or_else(|failure| match failure {
        Failure::Partial => TOLERATED_FAILURE,
        // Unlike the other group tools of Kafka, this one exits with 1.
        failure => failure.report(&USAGE, "streams", terminal).min(1),
    })
}

fn check(parsed: &Parsed) -> Result<(), Stop> {
    let needs = ["members", "offsets", "topology", "verbose"].map(|name| (name, &["describe"][..]));
    if let Some((name, _)) = needs
        .into_iter()
        .chain([("state", &["describe", "list"][..])])
        .find(|(name, with)| available(parsed, name, with).is_err())
    {
        return Err(Stop::Message(format!(
            "Option(s) [{name}] are unavailable given other options on the command line"
        )));
    }
    check_json(parsed)?;
    parsed.require(&["bootstrap-server"])?;
    let has = |name: &str| parsed.has(name);
    let has_groups = has("group") || has("all-groups");
    let has_topics = has("input-topic") || has("all-input-topics");
    let (resets, deletes_all) = (has("reset-offsets"), has("delete-all-internal-topics"));
    let needs_groups = |action: &str| format!("Option [{action}] takes one of these options: [all-groups], [group]");
    let problem = match () {
        () if has("describe") && !has_groups => needs_groups("describe"),
        () if has("describe") && VIEWS.into_iter().filter(|view| has(view)).count() > 1 => {
            "Option [describe] takes at most one of these options: [members], [offsets], [state], [topology]".into()
        }
        () if has("describe") && !parsed.all("state").is_empty() => {
            "Option [describe] does not take a value for [state]".into()
        }
        () if has("delete") && !has_groups => needs_groups("delete"),
        () if has("delete") && has_topics => {
            "Kafka Streams does not support topic-specific offset deletion from a streams group.".into()
        }
        () if has("delete-offsets") && !(has_topics && has("group")) => {
            "Option [delete-offsets] takes the [group] and one of these options: [all-input-topics], [input-topic]"
                .into()
        }
        () if has("delete-offsets") && parsed.all("group").len() > 1 => format!(
            "Option [delete-offsets] supports only one [group] at a time, but found: [{}]",
            parsed.all("group").join(", ")
        ),
        () if resets && has("dry-run") && has("execute") => {
            "Option [reset-offsets] only accepts one of [execute] and [dry-run]".into()
        }
        () if resets && !has("dry-run") && !has("execute") => {
            "Option [reset-offsets] takes the option: [execute] or [dry-run]".into()
        }
        () if resets && !has_groups => needs_groups("reset-offsets"),
        () if deletes_all && !resets && !has("delete") => {
            "Option [delete-all-internal-topics] takes one of these options: [delete], [reset-offsets]".into()
        }
        () if deletes_all && resets && !has("execute") => {
            "Option [delete-all-internal-topics] takes [execute] when [reset-offsets] is used.".into()
        }
        () if !deletes_all && has("delete-internal-topic") && !(resets && has("execute")) => {
            "Option [delete-internal-topic] takes [reset-offsets] when [execute] is used.".into()
        }
        () if !resets && (has("dry-run") || has("execute")) => {
            "Only Option [reset-offsets] accepts [execute] or [dry-run]".into()
        }
        () => return check_combinations(parsed),
    };
    Err(Stop::Usage(problem))
}

fn check_combinations(parsed: &Parsed) -> Result<(), Stop> {
    reset::one_scenario(parsed)?;
    parsed.exclude("group", &["all-groups", "list"])?;
    if parsed.is_native && !parsed.has("from-file") {
        parsed.exclude("input-topic", &["all-input-topics"])?;
    }
    check_preview_options(parsed)?;
    parsed.exclude("input-topic", &["list", "describe", "delete"])?;
    if ACTIONS.iter().filter(|action| parsed.has(action)).count() == 1 {
        return Ok(());
    }
    let actions = "--list, --describe, --delete, --reset-offsets, or --delete-offsets";
    Err(Stop::Usage(format!("Command must include exactly one action: {actions}.")))
}

/// Returns the exit code.
fn run(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<u8, Failure> {
    if parsed.has("list") {
        return list(parsed, client, terminal).map(|()| 0);
    }
    let groups = match parsed.has("all-groups") {
        true => listings(client, &[]).map_err(Failure::nested)?.into_iter().map(|group| group.group_id).collect(),
        false => parsed.all("group").to_vec(),
    };
    if parsed.has("describe") {
        return Ok(describe::run(parsed, &groups, client, terminal)?);
    } else if parsed.has("delete") {
        delete(parsed, distinct(groups), client, terminal)?;
    } else if parsed.has("reset-offsets") {
        reset_offsets(parsed, distinct(groups), client, terminal)?;
    } else if parsed.has("all-input-topics") {
        let partitions = input_partitions(&groups[0], client).map_err(Failure::nested)?;
        let named: Vec<String> = partitions.iter().map(|(topic, partition)| format!("{topic}:{partition}")).collect();
        consumer_groups::delete_offsets(&groups[0], &named, client, terminal)?;
    } else {
        consumer_groups::delete_offsets(&groups[0], parsed.all("input-topic"), client, terminal)?;
    }
    Ok(0)
}

/// Returns each group once, in the order in which Kafka's tool reports them.
fn distinct(mut groups: Vec<String>) -> Vec<String> {
    let mut named = BTreeSet::new();
    groups.retain(|group| named.insert(group.clone()));
    hash_order(&mut groups, |group| group, false);
    groups
}

/// The state filter is applied here, because Kafka's brokers do not match the name `NotReady`.
fn listings(client: &mut Client, states: &[String]) -> Result<Vec<GroupListing>, ClientError> {
    let mut groups = client.list_groups(&[], &["Streams".to_owned()])?;
    groups.retain(|group| !group.kind.is_empty() && (states.is_empty() || states.contains(&group.state)));
    hash_order(&mut groups, |group| &group.group_id, false);
    Ok(groups)
}

fn list(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let groups = listings(client, &names_of(parsed, "state", ["state", "states"], STATES)?)?;
    if parsed.has("json") {
        print_json(&groups, terminal);
        return Ok(());
    }
    if !parsed.has("state") {
        groups.iter().for_each(|group| terminal.row(&group.group_id));
        return Ok(());
    }
    let rows = groups.into_iter().map(|group| vec![group.group_id, group.state]);
    describe::print_table(&[("GROUP", 15), ("STATE", 0)], rows.collect(), terminal);
    Ok(())
}

fn delete(
    parsed: &Parsed,
    groups: Vec<String>,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let listed = listings(client, &[]).map_err(Failure::nested)?;
    let (mut deleted, mut failed) = (Vec::new(), Vec::new());
    let mut internal: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for group in &groups {
        let result = match listed.iter().find(|listing| listing.group_id == *group) {
            None => Err(format!(
                "java.lang.IllegalArgumentException: Group '{group}' does not exist or is not a streams group."
            )),
            Some(listing) if listing.state != "Empty" => Err(format!(
                "org.apache.kafka.common.errors.GroupNotEmptyException: Streams group '{group}' is not EMPTY."
            )),
            Some(_) => {
                // The topology is deleted with the group.
                if parsed.has("delete-all-internal-topics") {
                    internal.insert(group, internal_topics::of_group(group, client, terminal)?);
                }
                client.delete_group(group).map_err(|error| error.exception())
            }
        };
        match result {
            Ok(()) => deleted.push(group.as_str()),
            Err(exception) => failed.push((group, exception)),
        }
    }
    internal.retain(|group, topics| deleted.contains(&group.as_str()) && !topics.is_empty());
    let mut undeleted = Vec::new();
    for (group, topics) in &internal {
        let errors = internal_topics::delete(topics, client);
        errors.iter().for_each(|(topic, _)| terminal.row(format_args!("Failed to delete internal topic: {topic}")));
        undeleted.extend(errors.first().map(|(_, error)| (group, error.exception())));
    }
    let is_complete = failed.is_empty() && undeleted.is_empty();
    let names = deleted.join("', '");
    if failed.is_empty() {
        terminal.row(format_args!("Deletion of requested streams groups ('{names}') was successful."));
    } else {
        group_error("Deletion of some streams groups failed:", terminal);
        for (group, exception) in failed {
            terminal.row(format_args!("* Group '{group}' could not be deleted due to: {exception}"));
        }
        if !deleted.is_empty() {
            terminal.paragraph(format_args!("These streams groups were deleted successfully: '{names}'."));
        }
    }
    if !undeleted.is_empty() {
        terminal.row("Deletion of some associated internal topics failed:");
        for (group, exception) in undeleted {
            terminal.row(format_args!(
                "* Internal topics of the streams group '{group}' could not be deleted due to: {exception}"
            ));
        }
    } else if !internal.is_empty() {
        deleted.retain(|group| internal.keys().any(|with_topics| with_topics == group));
        let names = deleted.join("', '");
        terminal.row(format_args!(
            "Deletion of associated internal topics of the streams groups ('{names}') was successful."
        ));
    }
    Failure::partial_unless(is_complete)
}

/// Returns the partitions of the topology's source topics for which the group has offsets.
fn input_partitions(group: &str, client: &mut Client) -> Result<Vec<TopicPartition>, ClientError> {
    let subtopologies = client.describe_streams_group(group)?.subtopologies;
    let is_source = |(topic, _): &TopicPartition| subtopologies.iter().any(|one| one.source_topics.contains(topic));
    Ok(client.committed(group, None)?.into_keys().filter(is_source).collect())
}

fn reset_offsets(
    parsed: &Parsed,
    groups: Vec<String>,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let mut plans: Vec<(String, Plan)> = Vec::new();
    let (mut reset_groups, mut is_complete) = (Vec::new(), true);
    for group in groups {
        let state = match client.describe_streams_group(&group) {
            Ok(described) => Some(described.state),
            Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => None,
            Err(error) => return Err(Failure::nested(error)),
        };
        if let Some(state) = state.as_ref().filter(|state| !matches!(state.as_str(), "Empty" | "Dead")) {
            let text = format!(
                "Assignments can only be reset if the group '{group}' is inactive, but the current state is {state}."
            );
            group_error(&text, terminal);
            is_complete = false;
            plans.push((group, Plan::new()));
            continue;
        }
        let partitions = reset_scope(parsed, &group, client, terminal)?;
        let mut plan = reset::plan(parsed, &group, &partitions, reset::committed_offsets, client, terminal)?;
        partition_order(&mut plan, |((topic, partition), _)| (topic, *partition));
        let is_refused = partitions.is_empty() && parsed.has("input-topic");
        is_complete &= !is_refused;
        // DIFFERS: Kafka's streams-groups tool deletes the internal topics although it has refused the reset. Zwirn's keeps them.
        if state.is_some() && parsed.has("execute") && !(is_refused || (plan.is_empty() && parsed.has("from-file"))) {
            reset_groups.push(group.clone());
        }
        plans.push((group, plan));
    }
    let committed = reset::commit_all(parsed, &mut plans, client);
    if committed.is_err() && plans.is_empty() {
        return committed;
    }
    for group in reset_groups.iter().filter(|group| plans.iter().any(|(done, _)| done == *group)) {
        is_complete &= internal_topics::delete_after_reset(parsed, group, client, terminal)?;
    }
    let result =
        committed.and_then(|()| Failure::partial_unless(reset::is_file_used(parsed, &plans, terminal) && is_complete));
    if parsed.has("export") {
        reset::show(parsed, &plans, terminal);
        return result;
    }
    terminal.row("");
    let mut row = |group: &str, topic: &str, partition: &str, offset: &str| {
        terminal.row(format_args!("{group:30} {topic:30} {partition:10} {offset:15}"));
    };
    if !plans.is_empty() {
        row("GROUP", "TOPIC", "PARTITION", "NEW-OFFSET");
    }
    for (group, plan) in &plans {
        plan.iter().for_each(|((topic, p), offset)| row(group, topic, &p.to_string(), &offset.to_string()));
    }
    result
}

/// Returns the partitions that the options select. The group must have offsets for all that are named.
fn reset_scope(
    parsed: &Parsed,
    group: &str,
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<Vec<TopicPartition>, Failure> {
    if parsed.has("all-input-topics") {
        return input_partitions(group, client).map_err(Failure::nested);
    }
    if !parsed.has("input-topic") && !parsed.has("from-file") {
        let text = "One of the reset scopes should be defined: --all-input-topics, --input-topic.";
        return Err(Failure::Usage(text.to_owned()));
    }
    let partitions = reset::named_partitions(parsed.all("input-topic"), client)?;
    reset::all_valid(&partitions, client)?;
    let committed = client.committed(group, None).map_err(Failure::nested)?;
    if partitions.iter().all(|key| committed.contains_key(key)) {
        return Ok(partitions);
    }
    group_error(&format!("One or more topics are not part of the group '{group}'."), terminal);
    Ok(Vec::new())
}
