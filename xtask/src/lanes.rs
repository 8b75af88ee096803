//! Runs stages in parallel, each in a child process. A stage's output is printed in one piece when the stage has ended.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, pipe};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use acceptance::stages::Stage;

use crate::report::Report;
use crate::turns::Turns;

/// The subcommand that runs one stage in a child process.
pub const CHILD_COMMAND: &str = "run-stage";
/// The child prints its [`Report`] as JSON after this prefix.
const REPORT_PREFIX: &str = "stage-report: ";
/// With more waiting stages at a time, they miss their own timeouts on two CPUs.
const WAITING_LANES: usize = 2;

/// The CPU-bound stages, and those that mostly wait for processes.
pub type Queues = [Vec<Stage>; 2];

/// Runs a stage in this process and prints its line of the table.
pub fn run_here(root: &Path, stage: &Stage) -> Report {
    let report = measure(root, stage);
    println!("{}", report.line());
    report
}

pub fn run_as_child(root: &Path, stage: &Stage) {
    println!("\n{REPORT_PREFIX}{}", measure(root, stage).to_json());
}

fn measure(root: &Path, stage: &Stage) -> Report {
    println!("=== {}", stage.name);
    let start = Instant::now();
    let result = stage.run(root);
    if let Err(message) = &result {
        println!("{message}");
    }
    Report::new(stage.name, timing(start, &cpu_seconds()), result)
}

/// Runs one round of stages after the other, and prints the table. A failure does not stop the other stages, so that one run shows
/// every failure. The children get `args`, the options of `cargo xtask test`.
pub fn run(rounds: Vec<Queues>, args: &[&str], turns: &Turns) -> Vec<Report> {
    let start = Instant::now();
    let names: Vec<&str> = rounds.iter().flatten().flatten().map(|stage| stage.name).collect();
    let reports = Mutex::new(BTreeMap::new());
    for round in rounds {
        let queues = Mutex::new(round.map(VecDeque::from));
        std::thread::scope(|scope| {
            for lane in 0..=WAITING_LANES {
                let (queues, reports) = (&queues, &reports);
                scope.spawn(move || {
                    while let Some((stage, is_low_priority)) = next(queues, lane == 0) {
                        let report = turns.take(stage.name, || run_in_child(stage.name, args, is_low_priority));
                        reports.lock().unwrap_or_else(PoisonError::into_inner).insert(stage.name, report);
                    }
                });
            }
        });
    }
    let mut reports = reports.into_inner().unwrap_or_else(PoisonError::into_inner);
    let reports: Vec<Report> = names.iter().map(|name| reports.remove(name).expect("every stage has run")).collect();
    println!("\n{:<28} {:>8} {:>8}", "stage", "seconds", "of cpu");
    reports.iter().for_each(|report| println!("{}", report.line()));
    println!("{:<28} {}", "all", timing(start, &cpu_seconds()));
    reports
}

/// Returns a lane's next stage, and whether it runs at low priority. CPU-bound stages do, because the other stages wait
/// for processes that must answer in time.
fn next(queues: &Mutex<[VecDeque<Stage>; 2]>, prefers_computing: bool) -> Option<(Stage, bool)> {
    let [computing, waiting] = &mut *queues.lock().unwrap_or_else(PoisonError::into_inner);
    let mut low = || computing.pop_front().map(|stage| (stage, true));
    let mut normal = || waiting.pop_front().map(|stage| (stage, false));
    if prefers_computing { low().or_else(normal) } else { normal().or_else(low) }
}

fn run_in_child(name: &str, args: &[&str], is_low_priority: bool) -> Report {
    let start = Instant::now();
    let (has_exited_cleanly, text) = output_of(name, args, is_low_priority).unwrap_or_else(|error| (false, error));
    let (output, rest) = text.rsplit_once(REPORT_PREFIX).unwrap_or((&text, ""));
    let report = rest.lines().next().filter(|_| has_exited_cleanly).and_then(Report::from_json);
    // A stage that panics prints no report.
    let report = report.unwrap_or_else(|| {
        let last = output.trim_end().lines().next_back().unwrap_or_default();
        Report::new(name, timing(start, ""), Err(last.to_owned()))
    });
    println!("{}\n{}\n", output.trim_end(), report.line());
    report
}

/// Returns whether the child exited with 0, and everything it printed.
fn output_of(name: &str, args: &[&str], is_low_priority: bool) -> Result<(bool, String), String> {
    let failed = |e: std::io::Error| format!("{name}: {e}");
    let program = std::env::current_exe().map_err(failed)?;
    let mut command = if is_low_priority { Command::new("nice") } else { Command::new(&program) };
    if is_low_priority {
        command.arg(&program);
    }
    let (mut reader, writer) = pipe().map_err(failed)?;
    command.args([CHILD_COMMAND, name]).args(args).stdin(Stdio::null());
    command.stdout(writer.try_clone().map_err(failed)?).stderr(writer);
    let mut child = command.spawn().map_err(failed)?;
    // The command holds the write ends of the pipe, so the read below would never end.
    drop(command);
    let mut text = Vec::new();
    reader.read_to_end(&mut text).map_err(failed)?;
    let status = child.wait().map_err(failed)?;
    Ok((status.success(), String::from_utf8_lossy(&text).into_owned()))
}

fn timing(start: Instant, cpu: &str) -> String {
    format!("{:>8.1} {cpu:>8}", start.elapsed().as_secs_f64())
}

/// The CPU time of this process and of the descendants that have ended.
fn cpu_seconds() -> String {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: Option<u64> = fields.skip(11).take(4).map(|field| field.parse::<u64>().ok()).sum();
    // The unit of these fields is 10 ms on every Linux that matters.
    ticks.map(|ticks| format!("{:.1}", ticks as f64 / 100.0)).unwrap_or_default()
}
