//! `cargo xtask clients`: runs unmodified clients in several languages against three nodes, and kills a node meanwhile.
//! The programs in `acceptance/clients` all run the same scenario; see the README there. This module installs their
//! clients, runs the cluster and prints the table.

pub mod install;
pub mod logins;
mod queue;
mod queue_ledger;
mod rows;
mod run;
pub mod streams;

use std::path::Path;
use std::time::Instant;

use crate::env::{Env, Side};
use crate::jars::Kafka;
use crate::missing::Missing;
use crate::stages::{Outcome, Skip};
use install::Installed;
use rows::{ROWS, Row};
use run::{Run, Size};

/// Each program runs the parts that its client supports.
const PARTS: &str = "ledger,consumer,shapes,admin,transactions,streams,streams-group,connect,queue";
/// The clients that CI runs.
const EVERY_TIME: [&str; 3] = ["java", "librdkafka", "franz-go"];

const USAGE: &str = "\
usage: cargo xtask clients [--against zwirn|kafka] [--short] [--parts LIST] [NAME]...
  parts: ledger, consumer (the ledger with group.protocol=consumer), shapes, admin, transactions, streams, connect,
  streams-group (group.protocol=streams), queue (share consumers)";

/// The result of one client.
struct Line<'a> {
    row: &'a Row,
    seconds: f64,
    result: Result<run::Report, Failure>,
}

#[derive(Clone)]
pub enum Failure {
    /// This machine cannot install or run the client.
    Skipped(Missing),
    Failed(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Failed(why)
    }
}

impl From<Missing> for Failure {
    fn from(missing: Missing) -> Failure {
        Failure::Skipped(missing)
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        match failure {
            Failure::Skipped(missing) => missing.into(),
            Failure::Failed(why) => why,
        }
    }
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let mut against = Side::Zwirn;
    let mut size = Size::Long;
    let mut parts = None;
    let mut names = Vec::new();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match *arg {
            "--short" => size = Size::Short,
            "--against" => match rest.next() {
                Some(&"zwirn") => against = Side::Zwirn,
                Some(&"kafka") => against = Side::Kafka,
                _ => return Err(USAGE.to_owned()),
            },
            "--parts" => parts = Some(*rest.next().ok_or(USAGE)?),
            name if !name.starts_with('-') => names.push(name),
            _ => return Err(USAGE.to_owned()),
        }
    }
    let rows = chosen(&names)?;
    let parts = parts.unwrap_or(PARTS);
    let lines = play(root, against, size, parts, &rows)?;
    print_table(&lines);
    match lines.iter().filter(|line| matches!(line.result, Err(Failure::Failed(_)))).count() {
        0 => Ok(()),
        failed => Err(format!("{failed} of {} failed", lines.len())),
    }
}

/// Runs the clients of [`EVERY_TIME`] in their short form.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    stage_of(root, PARTS, &EVERY_TIME)
}

/// Runs the share consumers of the older Java clients.
pub fn older_queues_stage(root: &Path) -> Result<Outcome, String> {
    stage_of(root, "queue", &["java-4.3", "java-4.2"])
}

fn stage_of(root: &Path, parts: &str, names: &[&str]) -> Result<Outcome, String> {
    let lines = play(root, Side::Zwirn, Size::Short, parts, &chosen(names)?)?;
    print_table(&lines);
    outcome(lines.iter().map(|line| (line.row.name, line.in_short(), line.result.as_ref().err())), Vec::new())
}

/// Combines each client's name, summary and failure into the outcome of a stage.
fn outcome<'a>(
    clients: impl Iterator<Item = (&'a str, String, Option<&'a Failure>)>,
    mut skips: Vec<Skip>,
) -> Result<Outcome, String> {
    let (mut summaries, mut has_failed) = (Vec::new(), false);
    for (name, summary, failure) in clients {
        match failure {
            Some(Failure::Skipped(missing)) => skips.push(Skip::new(name, missing.clone())),
            _ => {
                has_failed |= failure.is_some();
                summaries.push(summary);
            }
        }
    }
    let note = summaries.join("; ");
    if has_failed { Err(note) } else { Ok(Outcome::of_parts(note, skips)) }
}

/// Installs one client and returns its program.
pub fn program(root: &Path, env: &Env, name: &str) -> Result<Installed, Failure> {
    let row = ROWS.iter().find(|row| row.name == name);
    row.ok_or_else(|| Failure::Failed("there is no such client".to_owned()))?.install(root, &env.kafka)
}

fn chosen(names: &[&str]) -> Result<Vec<&'static Row>, String> {
    if let Some(unknown) = names.iter().find(|name| ROWS.iter().all(|row| row.name != **name)) {
        let known: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
        return Err(format!("no client is called {unknown}; there are {}\n{USAGE}", known.join(", ")));
    }
    Ok(ROWS.iter().filter(|row| names.is_empty() || names.contains(&row.name)).collect())
}

fn play<'a>(root: &Path, against: Side, size: Size, parts: &str, rows: &[&'a Row]) -> Result<Vec<Line<'a>>, String> {
    // All clients are installed first, so that the cluster does not idle during downloads.
    let kafka = Kafka::get(root);
    let wants_queue = |row: &Row| row.has_queue() && parts.split(',').any(|part| part == "queue");
    let install = |row: &'a Row| (row, row.parts(parts).and_then(|parts| Ok((parts, row.install(root, &kafka)?))));
    let installed: Vec<_> =
        rows.iter().copied().filter(|row| row.parts(parts).is_ok() || !wants_queue(row)).map(install).collect();
    let queues = rows.iter().copied().filter(|row| wants_queue(row)).map(|row| (row, row.install_queue(root, &kafka)));
    let queues: Vec<(&Row, Result<Installed, Failure>)> = queues.collect();
    let env = Env::new(root)?;
    // The cluster starts only if a client can run.
    let can_run = installed.iter().any(|(_, found)| found.is_ok()) || queues.iter().any(|(_, found)| found.is_ok());
    let mut run = can_run.then(|| Run::start(&env, against, size)).transpose()?;
    let mut lines = Vec::new();
    let mut add = |row: &'a Row, started: Instant, result| {
        let line = Line { row, seconds: started.elapsed().as_secs_f64(), result };
        match &line.result {
            Err(Failure::Failed(why)) => println!("    {}: FAILED: {why}", row.name),
            _ => println!("    {}", line.in_short()),
        }
        lines.push(line);
    };
    for (row, installed) in installed {
        let play = |(parts, installed): (String, Installed)| {
            Ok(run.as_mut().expect("a client can run").play(row, &installed, &parts)?)
        };
        add(row, Instant::now(), installed.and_then(play));
    }
    let programs: Vec<_> = queues.iter().filter_map(|(row, found)| Some((row.name, found.as_ref().ok()?))).collect();
    let started = Instant::now();
    let mut reports = match &mut run {
        Some(run) if !programs.is_empty() => run.play_queue(&programs)?.into_iter(),
        _ => Vec::new().into_iter(),
    };
    for (row, installed) in queues {
        add(row, started, installed.and_then(|_| Ok(reports.next().expect("each program has a report")?)));
    }
    if lines.iter().all(|line| !matches!(line.result, Err(Failure::Failed(_)))) {
        run.into_iter().for_each(Run::done);
    }
    Ok(lines)
}

impl Line<'_> {
    fn in_short(&self) -> String {
        let name = self.row.name;
        match &self.result {
            Ok(report) if report.checked.starts_with("queue") => {
                format!("{name} {}: {}", report.version, report.checked)
            }
            Ok(report) => format!("{name} {}: silent for {} ms at most", report.version, report.silence.as_millis()),
            Err(Failure::Skipped(why)) => format!("{name}: skipped: {why}"),
            Err(Failure::Failed(why)) => format!("{name}: FAILED: {}", why.lines().next().unwrap_or_default()),
        }
    }
}

fn print_table(lines: &[Line<'_>]) {
    println!("\n{:<14} {:<10} {:>7} {:>8} {:>9}  what passed", "client", "version", "seconds", "records", "silent ms");
    for line in lines {
        let name = line.row.name;
        match &line.result {
            Ok(report) => {
                let silence = report.silence.as_millis();
                println!(
                    "{name:<14} {:<10} {:>7.1} {:>8} {silence:>9}  {}",
                    report.version, line.seconds, report.records, report.checked
                );
                for why in &report.left_out {
                    println!("{:<52}  not checked: {why}", "");
                }
            }
            Err(Failure::Skipped(why)) => println!("{name:<14} {:<10} skipped: {why}", ""),
            Err(Failure::Failed(why)) => {
                println!(
                    "{name:<14} {:<10} {:>7.1} FAILED: {}",
                    "",
                    line.seconds,
                    why.lines().next().unwrap_or_default()
                );
            }
        }
    }
}
