//! Deterministic simulation: real nodes run in one thread on a seeded network, disk and clock.
//!
//! `--seed N` replays one run exactly. `--seeds N` starts each of many runs in its own process, so
//! that a failed assertion ends only that run. `--mutation NAME` enables a deliberate bug, which the
//! checker that it names must detect.

mod acl_admin;
mod acl_probe;
mod bit_flips;
mod causes;
mod checkers;
mod client;
mod config_changer;
mod consumer;
mod coordinators;
mod creator;
mod drills;
mod durability;
mod extreme_requests;
mod faults;
mod forbidden;
mod hot_paths;
mod late_messages;
mod membership;
mod mutations;
mod network;
mod plan;
mod producer;
mod reader;
mod reassigner;
mod replacement;
mod share;
mod simulation;
mod tiered;
mod trace;
mod transaction;
mod transactor;
mod worker;
mod world;

use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::checkers::Checker;
use crate::durability::Suite;
use crate::mutations::MUTATIONS;

const USAGE: &str = "\
usage: simulator --seed N [--print]    runs one seed and prints its digest and violations
       simulator --seeds N [--from M]  runs N seeds and lists those that fail
                 [--workload NAME]     takes them from the runs of one workload: streams, share, replacement, tiered, small-disks or late-messages
       simulator --mutation NAME       enables a deliberate bug and expects its checker to report it (with --seed N: in that run)
       simulator --mutations           does that for every mutation
       simulator --causes              injects faults, alone and in pairs, and expects `zwirn why` to explain them
       simulator --damage-matrix       damages every kind of file in every way, and looks for each record afterwards
       simulator --damage-pairs        damages two replicas, and compares what clients see on each replica with a model
       simulator --quorum-faults       loses, restores and damages the metadata of one or two nodes
       simulator --crash-points        crashes a broker at each file operation, or fails that operation, in rolls, truncations and the like
       simulator --histories N         mixes an operator's actions with crashes and damage, for N seeds
       simulator --unclean N           mixes compaction with unclean elections, lag and damage, for N seeds
       simulator --tiered-damage N     damages the local segments and the remote copies of a tiered topic, for N seeds
       simulator --mirrors N           mirrors between two faulty clusters: named cases, and N seeds from --from, or only --seed
                 [--case TEXT]         only the cases of these eight whose names contain TEXT (--print shows the log)
                 [--one-in N]          only a sample of them, drawn with the seed --from
       simulator --hot-path NAME       sends a fixed series of requests, for counting instructions
       simulator --extreme-requests TEXT   does the same with the most expensive requests whose description contains TEXT";

#[derive(Default)]
struct Options {
    seed: Option<u64>,
    seeds: Option<u64>,
    from: u64,
    /// The first seed of the workload.
    workload: Option<u64>,
    mutation: Option<String>,
    all_mutations: bool,
    causes: bool,
    suite: Option<Suite>,
    case: String,
    one_in: u64,
    hot_path: Option<String>,
    extreme_requests: Option<String>,
    is_printed: bool,
}

fn main() -> ExitCode {
    let options = match parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if let Some(only) = &options.extreme_requests {
        extreme_requests::run(only);
        return ExitCode::SUCCESS;
    }
    if let Some(name) = &options.hot_path {
        return hot_paths::run(name).map_or_else(
            |message| {
                eprintln!("{message}");
                ExitCode::FAILURE
            },
            |()| ExitCode::SUCCESS,
        );
    }
    let passed = match (&options.seed, &options.seeds, &options.mutation) {
        _ if let Some(suite) = options.suite => run_suite(suite, &options),
        (Some(seed), _, mutation) => run_one(*seed, mutation.as_deref(), options.is_printed),
        (None, Some(seeds), None) => {
            run_many(options.workload.map_or(options.from, |first| first + options.from - 1), *seeds)
        }
        (None, None, Some(name)) => is_detected(name),
        (None, None, None) if options.causes => causes::run_all(&options.case, options.is_printed),
        (None, None, None) if options.all_mutations => {
            let missed = MUTATIONS.iter().filter(|mutation| !is_detected(mutation.name)).count();
            println!("{} of {} mutations were detected", MUTATIONS.len() - missed, MUTATIONS.len());
            missed == 0
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options { from: 1, one_in: 1, ..Options::default() };
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{text} is not a number"));
        match arg.as_str() {
            "--seed" => options.seed = Some(number(value()?)?),
            "--seeds" => options.seeds = Some(number(value()?)?),
            "--from" => options.from = number(value()?)?,
            "--workload" => {
                options.workload = Some(match value()?.as_str() {
                    "streams" => membership::streams::SEEDS.start,
                    "share" => share::SEEDS.start,
                    "replacement" => replacement::SEEDS.start,
                    "tiered" => tiered::SEEDS.start,
                    "small-disks" => tiered::SMALL_DISK_SEEDS.start,
                    "late-messages" => late_messages::SEEDS.start,
                    other => {
                        return Err(format!(
                            "unknown workload {other}; the workloads are streams, share, replacement, tiered, small-disks and late-messages"
                        ));
                    }
                });
            }
            "--mutations" => options.all_mutations = true,
            "--causes" => options.causes = true,
            "--damage-matrix" => options.suite = Some(Suite::DamageMatrix),
            "--damage-pairs" => options.suite = Some(Suite::DamagePairs),
            "--quorum-faults" => options.suite = Some(Suite::QuorumFaults),
            "--crash-points" => options.suite = Some(Suite::CrashPoints),
            "--histories" => options.suite = Some(Suite::Histories(number(value()?)?)),
            "--unclean" => options.suite = Some(Suite::UncleanElections(number(value()?)?)),
            "--tiered-damage" => options.suite = Some(Suite::TieredDamage(number(value()?)?)),
            "--mirrors" => options.suite = Some(Suite::Mirrors(number(value()?)?)),
            "--one-in" => options.one_in = number(value()?)?.max(1),
            "--case" => options.case = value()?,
            "--print" => options.is_printed = true,
            "--extreme-requests" => options.extreme_requests = Some(value()?),
            "--hot-path" => options.hot_path = Some(value()?),
            "--mutation" => {
                let name = value()?;
                let known = || MUTATIONS.iter().map(|mutation| mutation.name).collect::<Vec<_>>().join(", ");
                mutations::find(&name)
                    .ok_or_else(|| format!("unknown mutation {name}; the mutations are {}", known()))?;
                options.mutation = Some(name);
            }
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    if options.workload.is_some() && (options.seeds.is_none() || options.seed.is_some() || options.from == 0) {
        return Err("--workload needs --seeds, and counts --from from 1".to_owned());
    }
    if let (Some(Suite::Mirrors(_)), Some(seed)) = (options.suite, options.seed) {
        (options.suite, options.from, options.case) = (Some(Suite::Mirrors(1)), seed, format!("seed {seed}:"));
    }
    Ok(options)
}

fn run_one(seed: u64, mutation: Option<&str>, is_printed: bool) -> bool {
    if is_printed {
        // Print the nodes' logs between the events, without the real time.
        tracing_subscriber::fmt().without_time().with_target(false).with_writer(std::io::stderr).init();
    }
    let outcome = simulation::run(seed, mutation.and_then(mutations::find), is_printed);
    for violation in outcome.violations.iter().take(10) {
        println!("seed {seed}: {violation}");
    }
    println!(
        "seed {seed}: digest {:016x}, {} events in {} ms, {} records, {} transactions and {} offsets acknowledged, {} metadata batches, {} violations",
        outcome.digest,
        outcome.events,
        outcome.sim_ms,
        outcome.acknowledged,
        outcome.transactions,
        outcome.commits,
        outcome.metadata_batches,
        outcome.violations.iter().count()
    );
    outcome.violations.is_empty()
}

/// Spreads the cases of a suite over all cores.
fn run_suite(suite: Suite, options: &Options) -> bool {
    let start = Instant::now();
    let threads = if options.is_printed { 1 } else { std::thread::available_parallelism().map_or(1, |n| n.get()) };
    let running = Arc::new(Mutex::new(vec![String::new(); threads]));
    let (names, default_hook) = (running.clone(), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        eprintln!("running: {:?}", names.lock().expect("not poisoned"));
    }));
    let share = |thread: usize| {
        let (mut number, mut run, mut failed) = (0, 0, 0);
        durability::run(suite, options.from, &mut |name, case| {
            number += 1;
            let is_sampled = fastrand::Rng::with_seed(number as u64 + (options.from << 32)).u64(0..options.one_in) == 0;
            if number % threads == thread && is_sampled && name.contains(&options.case) {
                name.clone_into(&mut running.lock().expect("not poisoned")[thread]);
                let log = || tracing_subscriber::fmt().without_time().with_target(false).finish();
                let _printing = options.is_printed.then(|| tracing::subscriber::set_default(log()));
                run += 1;
                if let Err(problem) = case() {
                    println!("{name} {problem}");
                    failed += 1;
                }
            }
        });
        (run, failed)
    };
    let (run, failed) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|thread| scope.spawn(move || share(thread))).collect();
        let counts = threads.into_iter().map(|thread| thread.join().expect("no case panics"));
        counts.fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1))
    });
    println!("{run} cases in {:.1} s, {failed} failed", seconds(start.elapsed()));
    run > 0 && failed == 0
}

/// A run in a child process.
struct Run {
    seed: u64,
    child: Child,
}

fn spawn(seed: u64, mutation: Option<&str>) -> Run {
    let this = std::env::current_exe().expect("the path of this program is known");
    let mut command = Command::new(this);
    command.args(["--seed", &seed.to_string()]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    if let Some(name) = mutation {
        command.args(["--mutation", name]);
    }
    Run { seed, child: command.spawn().expect("this program can run itself") }
}

/// Returns the seed, whether the run passed, and its first line of output: a violation, a panic
/// message or the summary.
fn wait(run: Run) -> (u64, bool, String) {
    let output = run.child.wait_with_output().expect("the child process can be awaited");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut line = text.lines().next().unwrap_or_default().to_owned();
    if line.is_empty() {
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).take(3).collect();
        let tag = if text.contains("panicked at") { Checker::Invariant.tag() } else { String::new() };
        line = format!("seed {}: {tag} {}", run.seed, lines.join(" "));
    }
    (run.seed, output.status.success(), line)
}

/// Runs seeds in order on all cores, until `stop` returns true for a finished run.
fn run_seeds(
    mut seeds: impl Iterator<Item = u64>,
    mutation: Option<&str>,
    mut stop: impl FnMut(u64, bool, &str) -> bool,
) {
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
    let mut running: Vec<Run> = Vec::new();
    let mut is_stopped = false;
    loop {
        while running.len() < cores && !is_stopped {
            let Some(seed) = seeds.next() else { break };
            running.push(spawn(seed, mutation));
        }
        if running.is_empty() {
            return;
        }
        let run = running.remove(0);
        let (seed, passed, line) = wait(run);
        is_stopped |= stop(seed, passed, &line);
    }
}

fn run_many(from: u64, count: u64) -> bool {
    let start = Instant::now();
    let mut failed = Vec::new();
    run_seeds(from..from + count, None, |seed, passed, line| {
        if !passed {
            println!("{line}");
            failed.push(seed);
        }
        false
    });
    println!("{count} seeds in {:.1} s, {} failed {failed:?}", seconds(start.elapsed()), failed.len());
    if let Some(seed) = failed.first() {
        println!("to reproduce: cargo run --release -p simulator -- --seed {seed}");
    }
    failed.is_empty()
}

/// A run ends at its first violation, so one that another checker reports proves nothing, and the search goes on.
fn is_detected(name: &str) -> bool {
    let mutation = mutations::find(name).expect("the name was checked while parsing");
    let (mut tried, mut is_detected) = (0, false);
    run_seeds(mutation.candidate_seeds(), Some(name), |_, passed, line| {
        tried += 1;
        if !passed && !is_detected {
            is_detected = mutation.checkers.iter().any(|checker| line.contains(&checker.tag()));
            let verdict = if is_detected { "detected" } else { "another checker fired" };
            println!("{name}: {verdict} in run {tried} of {}, {line}", mutation.seeds);
        }
        is_detected
    });
    if !is_detected {
        println!("{name}: NOT detected by {:?} in {} runs", mutation.checkers, mutation.seeds);
    }
    is_detected
}

fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}
