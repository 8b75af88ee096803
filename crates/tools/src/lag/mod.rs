//! `zwirn lag` shows how far groups of every type are behind. [`survey`] asks the cluster, and this file prints the result.

mod survey;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::argparse::{Parsed, Program, flag, value};
use crate::bootstrap;
use crate::client::lag::Lag;
use crate::terminal::{Terminal, printable};
use crate::why::named;
pub(crate) use survey::share_losses;
use survey::{GroupLag, PartitionLag};

pub(crate) const PROGRAM: Program = Program {
    name: "lag",
    about: "Shows the lag of every group, or of each partition of one group. Exit code: 0 if every lag is known, 2 if one \
            is unknown, 1 after an error.",
    examples: &["zwirn lag", "zwirn lag billing", "zwirn lag --json"],
    options: &[
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client."),
        value("group", "", "A consumer, share or streams group; the option name may be omitted. May be repeated."),
        flag("json", "", "Print one JSON object per group. An unknown lag is null."),
    ],
    commands: &[],
};

const UNKNOWN: u8 = 2;

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    match PROGRAM.parse(&named(args, &PROGRAM, "--group"), terminal) {
        Ok(parsed) => run(&parsed, terminal).unwrap_or_else(|message| {
            terminal.error(printable(message));
            1
        }),
        Err(code) => code,
    }
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let props = bootstrap::properties(parsed)?;
    let survey = survey::run(bootstrap::connect_with(parsed, &props)?, &props, parsed.all("group"))?;
    if parsed.has("json") {
        survey.groups.iter().for_each(|group| terminal.row(to_json(group)));
    } else if parsed.has("group") {
        survey.groups.iter().for_each(|group| print_partitions(group, terminal));
    } else if !survey.groups.is_empty() {
        print_groups(&survey.groups, terminal);
    } else if survey.omissions.is_empty() {
        terminal.line("There are no groups.");
    }
    survey.omissions.iter().for_each(|line| terminal.error(line));
    let is_known = survey.omissions.is_empty() && survey.groups.iter().all(|group| group.total().is_some());
    Ok(if is_known { 0 } else { UNKNOWN })
}

fn total_text(group: &GroupLag) -> String {
    match (group.total(), group.known_sum()) {
        (Some(total), _) => total.to_string(),
        (None, 0) => "unknown".to_owned(),
        (None, sum) => format!("at least {sum}"),
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns the reasons why the total is unknown.
fn reasons(group: &GroupLag) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in group.partitions.iter().filter_map(PartitionLag::reason) {
        *counts.entry(reason).or_default() += 1;
    }
    let all = group.partitions.len();
    let counts = counts.into_iter().map(|(reason, count)| format!("{reason} ({count} of {all} partitions)"));
    group.gap.iter().cloned().chain(counts).collect()
}

fn print_groups(groups: &[GroupLag], terminal: &mut Terminal<'_>) {
    let row = |group: &GroupLag| {
        let (kind, state) = (or_dash(group.kind), or_dash(group.state.as_ref()));
        vec![group.name.clone(), kind, state, or_dash(group.members), total_text(group), reasons(group).join("; ")]
    };
    print_table(&["GROUP", "TYPE", "STATE", "MEMBERS", "LAG", "NOTE"], groups.iter().map(row), terminal);
}

fn print_partitions(group: &GroupLag, terminal: &mut Terminal<'_>) {
    let about = group.kind.zip(group.state.as_ref()).map(|(kind, state)| format!(" ({kind}, {state})"));
    let gap = group.gap.as_ref().map(|gap| format!(": {gap}")).unwrap_or_default();
    let (name, total) = (&group.name, total_text(group));
    terminal.row(format_args!("The lag of {name}{} is {total}{gap}.", about.unwrap_or_default()));
    let row = |row: &PartitionLag| {
        let lag = row.count().map_or_else(|| "unknown".to_owned(), |lag| lag.to_string());
        let note = match row.lag {
            Lag::Overtaken { deleted, left } => format!("{deleted} offsets were deleted unread, and {left} remain"),
            Lag::Known(_) if row.waiting > 0 => format!("{} of them are not replicated yet", row.waiting),
            _ => row.reason().unwrap_or_default().to_owned(),
        };
        let (partition, clients) = (or_dash(row.partition), Some(row.clients.join(",")).filter(|all| !all.is_empty()));
        vec![row.topic.clone(), partition, or_dash(row.offset), or_dash(row.end), lag, or_dash(clients), note]
    };
    if !group.partitions.is_empty() {
        let header = ["TOPIC", "PARTITION", "OFFSET", "END", "LAG", "CLIENT", "NOTE"];
        print_table(&header, group.partitions.iter().map(row), terminal);
    }
}

pub(crate) fn print_table(header: &[&str], rows: impl Iterator<Item = Vec<String>>, terminal: &mut Terminal<'_>) {
    /// One long name must not pad every row.
    const WIDTH_MAX: usize = 60;
    let header: Vec<String> = header.iter().map(|title| (*title).to_owned()).collect();
    let rows: Vec<Vec<String>> =
        [header].into_iter().chain(rows.map(|row| row.iter().map(printable).collect())).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0).min(WIDTH_MAX);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    for row in &rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        terminal.row(cells.join("  ").trim_end());
    }
}

fn to_json(group: &GroupLag) -> Value {
    let partition = |row: &PartitionLag| {
        json!({
            "topic": row.topic,
            "partition": row.partition,
            "offset": row.offset,
            "start": row.start,
            "end": row.end,
            "lag": row.count(),
            "waiting": row.waiting,
            "unknown": row.reason(),
            "clients": row.clients,
        })
    };
    json!({
        "group": group.name,
        "type": group.kind,
        "state": group.state,
        "members": group.members,
        "lag": group.total(),
        "lag_at_least": group.known_sum(),
        "unknown": reasons(group),
        "partitions": group.partitions.iter().map(partition).collect::<Vec<_>>(),
    })
}
