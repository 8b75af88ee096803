//! A cluster of real nodes on a seeded network, disk and clock, in one thread.
//!
//! `--seed N` replays one life bit for bit; `--seeds N` runs many, each in a process of its own, so that an assertion
//! which stops a node stops only that life; `--mutation NAME` plants a fault and wants it noticed.

mod causes;
mod checkers;
mod client;
mod consumer;
mod coordinators;
mod creator;
mod durability;
mod faults;
mod forbidden;
mod hot_paths;
mod keeper;
mod life;
mod membership;
mod mutations;
mod network;
mod plan;
mod producer;
mod reader;
mod reassigner;
mod trace;
mod transaction;
mod transactor;
mod visitor;
mod worker;
mod world;

use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::PlantedFaults;

use crate::durability::Suite;
use crate::mutations::MUTATIONS;

const USAGE: &str = "\
usage: simulator --seed N [--print]    one life, its digest and what is wrong with it
       simulator --seeds N [--from M]  the lives of N seeds; names those that fail
       simulator --mutation NAME       plants a fault (with --seed N: in that life) and wants it noticed
       simulator --mutations           all of them, one after the other
       simulator --causes              lets one thing go wrong at a time, and wants it named by what the nodes remember
       simulator --damage-matrix       damages every kind of file in every way, and looks for each record afterwards
       simulator --crash-points        crashes a broker after each file operation of rolls, truncations and the like
       simulator --histories N         mixes an operator's actions with crashes and damage, for N seeds
                 [--case TEXT]         only the cases of these three whose names contain TEXT (--print shows the log)
                 [--one-in N]          only a sample of them, drawn with the seed --from
       simulator --hot-path NAME       the same requests again and again, for counting instructions";

#[derive(Default)]
struct Options {
    seed: Option<u64>,
    seeds: Option<u64>,
    from: u64,
    mutation: Option<String>,
    all_mutations: bool,
    causes: bool,
    suite: Option<Suite>,
    case: String,
    one_in: u64,
    hot_path: Option<String>,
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
        (Some(seed), _, mutation) => one(*seed, mutation.as_deref(), options.is_printed),
        (None, Some(seeds), None) => many(options.from, *seeds),
        (None, None, Some(name)) => is_noticed(name),
        (None, None, None) if options.causes => causes::are_named(options.is_printed),
        (None, None, None) if options.all_mutations => {
            let missed = MUTATIONS.iter().filter(|mutation| !is_noticed(mutation.name)).count();
            println!("{} of {} planted faults were noticed", MUTATIONS.len() - missed, MUTATIONS.len());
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
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{text} is no number"));
        match arg.as_str() {
            "--seed" => options.seed = Some(number(value()?)?),
            "--seeds" => options.seeds = Some(number(value()?)?),
            "--from" => options.from = number(value()?)?,
            "--mutations" => options.all_mutations = true,
            "--causes" => options.causes = true,
            "--damage-matrix" => options.suite = Some(Suite::DamageMatrix),
            "--crash-points" => options.suite = Some(Suite::CrashPoints),
            "--histories" => options.suite = Some(Suite::Histories(number(value()?)?)),
            "--one-in" => options.one_in = number(value()?)?.max(1),
            "--case" => options.case = value()?,
            "--print" => options.is_printed = true,
            "--hot-path" => options.hot_path = Some(value()?),
            "--mutation" => {
                let name = value()?;
                let known = || MUTATIONS.iter().map(|mutation| mutation.name).collect::<Vec<_>>().join(", ");
                mutations::find(&name).ok_or_else(|| format!("there is no mutation {name}, but {}", known()))?;
                options.mutation = Some(name);
            }
            _ => return Err(format!("{arg} is unknown")),
        }
    }
    Ok(options)
}

fn one(seed: u64, mutation: Option<&str>, is_printed: bool) -> bool {
    if is_printed {
        // The nodes' own words, between the events; the wall clock has no place there.
        tracing_subscriber::fmt().without_time().with_target(false).with_writer(std::io::stderr).init();
    }
    let mut planted = PlantedFaults::default();
    if let Some(mutation) = mutation.and_then(mutations::find) {
        (mutation.plant)(&mut planted);
    }
    let outcome = life::live(seed, planted, is_printed);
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
        outcome.violations.len()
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
        durability::run(suite, &mut |name, case| {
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

/// A life in a process of its own.
struct Run {
    seed: u64,
    child: Child,
}

fn spawn(seed: u64, mutation: Option<&str>) -> Run {
    let this = std::env::current_exe().expect("the system knows what it runs");
    let mut command = Command::new(this);
    command.args(["--seed", &seed.to_string()]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    if let Some(name) = mutation {
        command.args(["--mutation", name]);
    }
    Run { seed, child: command.spawn().expect("this program can run itself") }
}

/// Whether the life went well, and the first line about it: a violation, an assertion's message, or the summary.
fn wait(run: Run) -> (u64, bool, String) {
    let output = run.child.wait_with_output().expect("the child is ours");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut line = text.lines().next().unwrap_or_default().to_owned();
    if line.is_empty() {
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let said: Vec<&str> = text.lines().filter(|line| !line.is_empty()).take(3).collect();
        line = format!("seed {}: {}", run.seed, said.join(" "));
    }
    (run.seed, output.status.success(), line)
}

/// Runs seeds on all cores, in order of their numbers, until `stop` says so about one that has ended.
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

fn many(from: u64, count: u64) -> bool {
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
        println!("again: cargo run --release -p simulator -- --seed {seed}");
    }
    failed.is_empty()
}

fn is_noticed(name: &str) -> bool {
    let mutation = mutations::find(name).expect("checked when it was read");
    let mut noticed = None;
    let mut tried = 0;
    run_seeds(mutation.lives(), Some(name), |seed, passed, line| {
        tried += usize::from(noticed.is_none());
        if !passed && noticed.is_none() {
            noticed = Some((seed, line.to_owned()));
        }
        !passed
    });
    match &noticed {
        Some((seed, line)) => println!("{name}: noticed by life {tried} of {}, seed {seed}: {line}", mutation.seeds),
        None => println!("{name}: NOT noticed in {} lives", mutation.seeds),
    }
    noticed.is_some()
}

fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}
