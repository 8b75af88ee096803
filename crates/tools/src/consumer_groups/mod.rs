//! `kafka-consumer-groups`: lists, describes and deletes groups of consumers, resets and deletes offsets.
//!
//! As in Kafka, a failure that the cluster reports is printed on stdout, and the script exits with 0. The tools for
//! the other types of group use the public functions of these modules.

pub mod describe;
pub mod plan_file;
mod regex;
pub mod reset;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::client::consumer::TopicPartition;
use crate::client::groups::GroupListing;
use crate::client::{Client, ClientError};
use crate::groups::{JSON, capital, check_json, connect, print_json};
use crate::invocation::TOLERATED_FAILURE;
use crate::java::{self, hash_order};
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};
use crate::terminal::{Terminal, printable};

const ACTIONS: &[&str] = &["list", "describe", "delete", "reset-offsets", "delete-offsets", "validate-regex"];

pub(crate) const USAGE: Usage = Usage {
    about: "Lists, describes and deletes consumer groups, and resets and deletes their offsets.",
    examples: &[
        "zwirn consumer-groups --bootstrap-server localhost:9092 --list",
        "zwirn consumer-groups --bootstrap-server localhost:9092 --describe --group billing",
        "zwirn consumer-groups --bootstrap-server localhost:9092 --reset-offsets --group billing --topic orders \
         --by-duration PT1H --dry-run",
    ],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas. Required."),
        value("command-config", "Properties file for the client."),
        value("timeout", "Milliseconds that a call may take (30000)."),
        flag("list", "List groups, one name per line."),
        JSON,
        flag("describe", "Show offsets and lag, or what --members or --state asks for."),
        flag("delete", "Delete groups without members."),
        flag(
            "reset-offsets",
            "Reset the offsets of a group without members. Needs --to-…, --shift-by, --by-duration or --from-file.",
        ),
        flag("delete-offsets", "Delete a group's offsets for --topic."),
        value("validate-regex", "Check whether a subscription's regular expression (RE2) is valid."),
        value("group", "The group; may be repeated."),
        flag("all-groups", "All groups."),
        value("topic", "With --reset-offsets, --delete-offsets: topic, or topic:0,1 for partitions; may be repeated."),
        flag("all-topics", "With --reset-offsets: all partitions for which the group has offsets."),
        flag("to-earliest", "Reset to the oldest record."),
        flag("to-latest", "Reset to the end."),
        flag("to-current", "Reset to the committed offset, or to the end if there is none."),
        value("to-offset", "Reset to this offset, or to the nearest one that exists."),
        value("shift-by", "Shift the committed offset by this number, which may be negative."),
        value("by-duration", "Reset to this long before now: PnDTnHnMnS, such as P1DT12H."),
        value("to-datetime", "Reset to this time: YYYY-MM-DDTHH:mm:SS.sss, in UTC unless a zone follows."),
        value("from-file", "Reset to the offsets in a CSV file from --export or from a spreadsheet."),
        flag("dry-run", "With --reset-offsets: only show what would be done (default)."),
        flag("execute", "With --reset-offsets: commit the new offsets."),
        flag("export", "With --reset-offsets: print the plan as topic,partition,offset for --from-file."),
        flag("offsets", "With --describe: offsets and lag (default)."),
        flag("members", "With --describe: members."),
        optional("state", "With --describe: the group's state. With --list: show states, or only those given."),
        optional("type", "With --list: show types, or only those given (classic, consumer)."),
        flag("verbose", "With --describe: more columns."),
    ],
};

/// An error that ends the tool.
#[derive(Debug)]
pub enum Failure {
    /// A usage error found after parsing. The help text follows, and the exit code is 1.
    Usage(String),
    /// A message on stderr without the help text. The exit code is 1.
    Refused(String),
    /// The message, and the exception text if it differs.
    Failed(String, Option<String>),
    /// A part of the command has failed, and the output already says so.
    Partial,
}

impl Failure {
    pub fn partial_unless(is_complete: bool) -> Result<(), Failure> {
        if is_complete { Ok(()) } else { Err(Failure::Partial) }
    }

    pub fn plain(error: ClientError) -> Failure {
        Failure::Failed(error.to_string(), Some(error.exception()))
    }

    /// Formats the error as Kafka's tool shows one wrapped in an ExecutionException.
    pub fn wrapped(error: ClientError) -> Failure {
        let exception = error.exception();
        Failure::Failed(exception.clone(), Some(format!("java.util.concurrent.ExecutionException: {exception}")))
    }

    /// Like `wrapped`, with a RuntimeException around it.
    pub fn nested(error: ClientError) -> Failure {
        let exception = format!("java.util.concurrent.ExecutionException: {}", error.exception());
        Failure::Failed(exception.clone(), Some(format!("java.lang.RuntimeException: {exception}")))
    }

    /// Prints the failure and returns the exit code. `kind` names the type of group.
    pub fn report(self, usage: &Usage, kind: &str, terminal: &mut Terminal<'_>) -> u8 {
        match self {
            Failure::Usage(text) => Stop::Usage(text).report(usage, terminal),
            Failure::Refused(text) => Stop::Message(text).report(usage, terminal),
            Failure::Failed(message, exception) => {
                group_error(&format!("Executing {kind} group command failed due to {message}"), terminal);
                terminal.error(printable(exception.unwrap_or(message)));
                TOLERATED_FAILURE
            }
            Failure::Partial => TOLERATED_FAILURE,
        }
    }

    pub fn of_stop(stop: Stop) -> Failure {
        match stop {
            Stop::Usage(text) | Stop::Message(text) => Failure::Usage(text),
            Stop::Exit(code) => Failure::Failed(format!("exit {code}"), None),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::wrapped(error)
    }
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let checked = USAGE.parse_with_help(args, terminal).and_then(|parsed| {
        check(&parsed, terminal)?;
        one_action(&parsed, ACTIONS)?;
        Ok(parsed)
    });
    let parsed = match checked {
        Ok(parsed) => parsed,
        Err(stop) => return stop.report(&USAGE, terminal),
    };
    if let Some(regex) = parsed.all("validate-regex").first() {
        regex::validate(regex, terminal);
        return 0;
    }
    run_command(&USAGE, "consumer", &parsed, terminal, run)
}

/// Runs `command` with an admin client and returns the exit code. `kind` names the type of group in errors.
pub fn run_command(
    usage: &Usage,
    kind: &str,
    parsed: &Parsed,
    terminal: &mut Terminal<'_>,
    command: fn(&Parsed, &mut Client, &mut Terminal<'_>) -> Result<(), Failure>,
) -> u8 {
    match connect_with_timeout(parsed) {
        Ok(mut client) => {
            let result = command(parsed, &mut client, terminal);
            let result = result.and_then(|()| {
                Failure::partial_unless(!crate::groups::has_unlisted_groups(parsed, &mut client, terminal))
            });
            result.map_or_else(|e| e.report(usage, kind, terminal), |()| 0)
        }
        Err(stop) => stop.report(usage, terminal),
    }
}

/// Returns an admin client whose calls end after `--timeout`.
pub fn connect_with_timeout(parsed: &Parsed) -> Result<Client, Stop> {
    let mut client = connect(parsed)?;
    client.settings.api_timeout = Duration::from_millis(parsed.number("timeout")?.unwrap_or(30_000));
    Ok(client)
}

/// Prints an error to stdout in this tool's format.
pub fn group_error(text: &str, terminal: &mut Terminal<'_>) {
    terminal.paragraph(format_args!("Error: {text}"));
}

pub fn one_action(parsed: &Parsed, actions: &[&str]) -> Result<(), Stop> {
    if actions.iter().filter(|action| parsed.has(action)).count() == 1 {
        return Ok(());
    }
    let all: Vec<String> = actions.iter().map(|action| format!("--{action}")).collect();
    Err(Stop::Usage(format!("Command must include exactly one action: {}", all.join(", "))))
}

fn check(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), Stop> {
    for name in ["members", "offsets", "verbose"] {
        available(parsed, name, &["describe"])?;
    }
    available(parsed, "state", &["describe", "list"])?;
    available(parsed, "type", &["list"])?;
    check_preview_options(parsed)?;
    check_json(parsed)?;
    if !parsed.has("validate-regex") {
        parsed.require(&["bootstrap-server"])?;
    }
    for action in ["describe", "delete"] {
        if parsed.has(action) && !parsed.has("group") && !parsed.has("all-groups") {
            return Err(Stop::Usage(format!("Option [{action}] takes one of these options: [group], [all-groups]")));
        }
    }
    let views = ["members", "offsets", "state"].iter().filter(|view| parsed.has(view)).count();
    if parsed.has("describe") && views > 1 {
        let text = "Option [describe] takes at most one of these options: [members], [offsets], [state]";
        return Err(Stop::Usage(text.to_owned()));
    }
    if parsed.has("describe") && !parsed.all("state").is_empty() {
        return Err(Stop::Usage("Option [describe] does not take a value for [state]".to_owned()));
    }
    if parsed.has("delete") && parsed.has("topic") {
        let text = "The consumer does not support topic-specific offset deletion from a consumer group.";
        return Err(Stop::Usage(text.to_owned()));
    }
    if parsed.has("delete-offsets") {
        if !parsed.has("group") || !parsed.has("topic") {
            let text = "Option [delete-offsets] takes the following options: [group], [topic]";
            return Err(Stop::Usage(text.to_owned()));
        }
        parsed.get("group")?;
    }
    if parsed.has("reset-offsets") {
        reset::check(parsed, terminal)?;
    }
    if parsed.is_native {
        parsed.exclude("topic", &["all-topics"])?;
    }
    parsed.exclude("group", &["all-groups", "list"])?;
    parsed.exclude("topic", &["list", "describe"])
}

/// Refuses the options of a preview with a deletion, which would ignore them.
pub fn check_preview_options(parsed: &Parsed) -> Result<(), Stop> {
    let mut previews = ["dry-run", "export"].into_iter().filter(|_| parsed.is_native);
    previews.try_for_each(|preview| parsed.exclude(preview, &["delete", "delete-offsets"]))
}

/// Rejects the option `name` unless one of the options `with` is given too.
pub fn available(parsed: &Parsed, name: &str, with: &[&str]) -> Result<(), Stop> {
    if !parsed.has(name) || with.iter().any(|other| parsed.has(other)) {
        return Ok(());
    }
    Err(Stop::Message(format!(
        "Exception in thread \"main\" joptsimple.UnavailableOptionException: Option(s) [{name}] are unavailable given \
         other options on the command line"
    )))
}

fn run(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    if parsed.has("list") {
        return list(parsed, client, terminal);
    }
    let groups = if parsed.has("all-groups") {
        let all = consumers(client, &[], &[]).map_err(Failure::nested)?;
        all.into_iter().map(|group| group.group_id).collect()
    } else {
        parsed.all("group").to_vec()
    };
    if parsed.is_native && !parsed.has("all-groups") && (parsed.has("delete") || parsed.has("reset-offsets")) {
        // DeleteGroups deletes a group of any type, and a reset would take a share group for a new group.
        if let Some(group) = groups.iter().find(|group| client.describe_share_group(group).is_ok()) {
            group_error(
                &format!("'{group}' is a share group, so nothing was changed. Use zwirn share-groups."),
                terminal,
            );
            return Err(Failure::Partial);
        }
    }
    if parsed.has("describe") {
        describe::run(parsed, &groups, client, terminal)
    } else if parsed.has("delete") {
        delete_groups("consumer", groups, terminal, |group| {
            client.delete_group(group).map_err(|error| error.exception())
        })
    } else if parsed.has("reset-offsets") {
        reset::run(parsed, &groups, client, terminal)
    } else {
        delete_offsets(&groups[0], parsed.all("topic"), client, terminal)
    }
}

/// Groups of consumers, of either protocol, in the order in which Kafka's tool shows them.
fn consumers(client: &mut Client, states: &[String], types: &[String]) -> Result<Vec<GroupListing>, ClientError> {
    let mut groups = client.list_groups(states, types)?;
    groups.retain(|group| matches!(group.protocol_type.as_str(), "consumer" | ""));
    hash_order(&mut groups, |group| &group.group_id, false);
    Ok(groups)
}

const STATES: &[&str] =
    &["PreparingRebalance", "CompletingRebalance", "Stable", "Dead", "Empty", "Assigning", "Reconciling"];
const TYPES: &[&str] = &["Classic", "Consumer"];

/// Parses a case-insensitive list of names and returns their canonical spelling.
pub fn names_of(parsed: &Parsed, option: &str, what: [&str; 2], known: &[&str]) -> Result<Vec<String>, Failure> {
    let Some(text) = parsed.get(option).map_err(Failure::of_stop)?.filter(|text| !text.is_empty()) else {
        return Ok(vec![]);
    };
    let find = |name: &str| known.iter().find(|known| known.eq_ignore_ascii_case(name.trim()));
    let found: Option<Vec<String>> =
        java::split(text, ',').map(|name| find(name).map(|name| (*name).to_owned())).collect();
    let [list, valid] = what;
    found
        .ok_or_else(|| Failure::Usage(format!("Invalid {list} list '{text}'. Valid {valid} are: {}", known.join(", "))))
}

fn list(parsed: &Parsed, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    let types = names_of(parsed, "type", ["types", "types"], TYPES)?;
    let states = names_of(parsed, "state", ["state", "states"], STATES)?;
    let groups = consumers(client, &states, &types)?;
    if parsed.has("json") {
        print_json(&groups, terminal);
        return Ok(());
    }
    let (with_type, with_state) = (parsed.has("type"), parsed.has("state"));
    if !with_type && !with_state {
        groups.iter().for_each(|group| terminal.row(&group.group_id));
        return Ok(());
    }
    let width = groups.iter().map(|group| group.group_id.len()).max().unwrap_or_default().max(15) + 10;
    let mut row = |group: &str, kind: &str, state: &str| {
        let mut line = format!("{group:width$}");
        for (shown, text) in [(with_type, kind), (with_state, state)] {
            if shown {
                line.push_str(&format!(" {text:20}"));
            }
        }
        terminal.row(line);
    };
    row("GROUP", "TYPE", "STATE");
    for group in &groups {
        row(&group.group_id, &capital(&group.kind), &group.state);
    }
    Ok(())
}

/// Calls `delete` for each group and prints the results. An error is the text of an exception.
pub fn delete_groups(
    kind: &str,
    mut groups: Vec<String>,
    terminal: &mut Terminal<'_>,
    mut delete: impl FnMut(&str) -> Result<(), String>,
) -> Result<(), Failure> {
    let mut named = BTreeSet::new();
    groups.retain(|group| named.insert(group.clone()));
    hash_order(&mut groups, |group| group, false);
    let (mut done, mut failed) = (vec![], vec![]);
    for group in groups {
        match delete(&group) {
            Ok(()) => done.push(format!("'{group}'")),
            Err(exception) => failed.push((group, exception)),
        }
    }
    let done = done.join(", ");
    if failed.is_empty() {
        terminal.row(format_args!("Deletion of requested {kind} groups ({done}) was successful."));
        return Ok(());
    }
    terminal.paragraph(format_args!("Error: Deletion of some {kind} groups failed:"));
    for (group, exception) in failed {
        terminal.row(format_args!("* Group '{group}' could not be deleted due to: {exception}"));
    }
    if !done.is_empty() {
        terminal.paragraph(format_args!("These {kind} groups were deleted successfully: {done}"));
    }
    Err(Failure::Partial)
}

/// `topic`, or `topic:0,1`.
pub fn partitions_of(text: &str) -> Result<(&str, Option<Vec<i32>>), Stop> {
    if !text.contains(':') {
        return Ok((text, None));
    }
    let parts: Vec<&str> = text.split(':').collect();
    let &[topic, list] = &parts[..] else {
        return Err(Stop::Usage(format!("Invalid topic arg '{text}', expected topic name and partitions")));
    };
    let mut partitions = Vec::new();
    for part in java::split(list, ',') {
        let bad = || Stop::Usage(format!("Invalid partition '{part}' specified in topic arg '{text}''"));
        partitions.push(part.parse().map_err(|_| bad())?);
    }
    Ok((topic, Some(partitions)))
}

pub fn delete_offsets(
    group: &str,
    topics: &[String],
    client: &mut Client,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let mut wanted: Vec<TopicPartition> = vec![];
    let mut unknown: Vec<(String, ClientError)> = vec![];
    for text in topics {
        let (topic, partitions) = partitions_of(text).map_err(Failure::of_stop)?;
        match partitions.map_or_else(|| reset::existing(topic, client), Ok) {
            Ok(partitions) => wanted.extend(partitions.into_iter().map(|p| (topic.to_owned(), p))),
            Err(error) => unknown.push((topic.to_owned(), error)),
        }
    }
    wanted.sort();
    wanted.dedup();
    let results = client.delete_offsets(group, &wanted);
    match &results {
        Ok(results) if results.values().all(Result::is_ok) => {
            terminal.row(format_args!("Request succeeded for deleting offsets from group {group}."));
        }
        Ok(_) => terminal.paragraph("Error: Encountered some partition-level error, see the follow-up details."),
        Err(error) => terminal.paragraph(format_args!("Error: {error}")),
    }
    let names = wanted.iter().map(|key| &key.0).chain(unknown.iter().map(|(topic, _)| topic));
    let width = names.map(String::len).max().unwrap_or_default().max(15);
    terminal.paragraph(format_args!("{:width$} {:10} {:15}", "TOPIC", "PARTITION", "STATUS"));
    for (topic, error) in &unknown {
        terminal.row(format_args!("{topic:width$} {:10} Error: {}", "-", error.exception()));
    }
    for key in &wanted {
        let status = match &results {
            Ok(results) => results.get(key).and_then(|result| result.as_ref().err()),
            Err(error) => Some(error),
        };
        let status = status.map_or("Successful".to_owned(), |error| format!("Error: {}", error.exception()));
        terminal.row(format_args!("{:width$} {:<10} {status:15}", key.0, key.1));
    }
    Failure::partial_unless(unknown.is_empty() && results.is_ok_and(|results| results.values().all(Result::is_ok)))
}
