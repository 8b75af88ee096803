//! `cargo xtask chaos` runs real processes under combinations of faults, and checks them against an independent ledger.
//! CONTRIBUTING.md describes the faults and the checks.
//!
//! A seed fixes a round's faults and their times. The timing of the processes varies between runs.

mod faults;
mod history;
mod round;
mod schedule;
mod soak;
mod tenants;
mod transactions;
mod usage;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::env::{Env, FORCED_THREADS, Side, expect};
use crate::stages::Outcome;
use crate::testbed::admin::Admin;
use crate::testbed::isolation::{check_prerequisites, is_isolated, run_isolated};
use crate::testbed::workload::Workload;
use crate::testbed::{NodeOptions, Testbed, unix_time};
use round::{HISTORY_FILE, Round};
use schedule::{KINDS, Kind, Schedule};
use transactions::COORDINATOR_PARTITIONS;

const USAGE: &str = "\
usage: cargo xtask chaos [--minutes M] [--seed N] [--against zwirn|kafka] [--faults NAME,...] [--without NAME,...]
                         [--history DIR]
       cargo xtask chaos --soak MINUTES [--seed N] [--faults NAME,...] [--without NAME,...]
       cargo xtask chaos --self-test [--against zwirn|kafka]";
/// Each finding keeps a directory.
const FINDINGS_MAX: usize = 10;

struct Options {
    /// Without a duration, one round runs.
    duration: Option<Duration>,
    /// One round lasts this long.
    soak: Option<Duration>,
    seed: u64,
    side: Side,
    kinds: Vec<Kind>,
    is_self_test: bool,
    /// Each round's history is copied to this directory.
    history_dir: Option<PathBuf>,
    /// The flags that a repetition of a round needs besides its seed.
    repeat_flags: String,
}

#[derive(Default)]
struct Totals {
    faults: BTreeMap<Kind, usize>,
    records: i64,
    /// The numbers of committed, aborted and unknown transactions.
    transactions: [usize; 3],
    corrupt_responses: usize,
    longest_healing: Duration,
}

impl Totals {
    fn add_records(&mut self, workload: &Workload) {
        let ledger = workload.ledger();
        self.records += ledger.acknowledged();
        self.corrupt_responses += ledger.corrupt_responses;
    }

    fn print(&self, side: Side, what: &str, started: Instant, findings: usize) {
        let faults: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{count} {}", kind.name())).collect();
        println!("faults: {}", faults.join(", "));
        let [committed, aborted, unknown] = self.transactions;
        println!("transactions: {committed} committed, {aborted} aborted, {unknown} unknown");
        println!(
            "{}: {what} in {:.1} min, {} faults, {} acknowledged records, {} responses with a flipped bit, \
             healed within {:.1} s, {findings} findings",
            side.name(),
            started.elapsed().as_secs_f64() / 60.0,
            self.faults.values().sum::<usize>(),
            self.records,
            self.corrupt_responses,
            self.longest_healing.as_secs_f64(),
        );
    }
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let options = parse(args)?;
    if !is_isolated() {
        if let Err(missing) = check_prerequisites() {
            println!("chaos is skipped: {}", String::from(missing));
            return Ok(());
        }
        let env = Env::new(root)?;
        env.server(options.side)?;
        return run_isolated(&env, &[&["chaos"], args].concat());
    }
    let (env, admin) = (Env::new(root)?, Admin::new(root)?);
    match options.soak {
        Some(duration) => soak::run(&env, &admin, &options, duration),
        None if options.is_self_test => self_test(&env, &admin, &options),
        None => run_rounds(&env, &admin, &options),
    }
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = check_prerequisites() {
        return Ok(Outcome::Skipped(missing));
    }
    run(root, &["--self-test"])?;
    run(root, &["--seed", "1", "--minutes", "8"]).map(Outcome::from)
}

fn parse(mut args: &[&str]) -> Result<Options, String> {
    let mut options = Options {
        duration: None,
        soak: None,
        seed: unix_time().as_secs() % 1_000_000 * 1_000,
        side: Side::Zwirn,
        kinds: KINDS.map(|(kind, _)| kind).to_vec(),
        is_self_test: false,
        history_dir: None,
        repeat_flags: String::new(),
    };
    while let Some(&flag) = args.split_off_first() {
        if flag == "--self-test" {
            options.is_self_test = true;
            continue;
        }
        let value = *args.split_off_first().ok_or(USAGE)?;
        match (flag, value, value.parse::<u64>()) {
            ("--minutes", _, Ok(minutes @ 1..=100_000)) => options.duration = Some(Duration::from_secs(60 * minutes)),
            ("--soak", _, Ok(minutes @ 2..=10_000)) => options.soak = Some(Duration::from_secs(60 * minutes)),
            ("--seed", _, Ok(seed)) => options.seed = seed,
            ("--against", "zwirn", _) => options.side = Side::Zwirn,
            ("--against", "kafka", _) => options.side = Side::Kafka,
            ("--history", ..) => options.history_dir = Some(PathBuf::from(value)),
            ("--faults" | "--without", ..) => {
                let named = value.split(',').map(parse_kind).collect::<Result<Vec<_>, _>>()?;
                options.kinds.retain(|kind| named.contains(kind) == (flag == "--faults"));
            }
            _ => return Err(USAGE.to_owned()),
        }
        if !matches!(flag, "--minutes" | "--seed" | "--history") {
            options.repeat_flags += &format!(" {flag} {value}");
        }
    }
    let has_flags_of_rounds = options.duration.is_some()
        || options.history_dir.is_some()
        || options.side == Side::Kafka
        || options.is_self_test;
    expect(options.soak.is_none() || !has_flags_of_rounds, || USAGE.to_owned())?;
    expect(!options.kinds.is_empty(), || "the flags leave no fault to inject".to_owned()).map(|()| options)
}

fn parse_kind(name: &str) -> Result<Kind, String> {
    let kind = KINDS.iter().find(|(_, known)| *known == name).map(|(kind, _)| *kind);
    kind.ok_or_else(|| format!("no fault is called {name}; there are {}", KINDS.map(|(_, name)| name).join(", ")))
}

/// The seed modulo 4 selects blackouts and bit flips, so every third seed meets both.
fn forces_threads(side: Side, seed: u64) -> bool {
    side == Side::Zwirn && seed.is_multiple_of(3)
}

fn start_round<'a>(
    env: &'a Env,
    admin: &'a Admin,
    side: Side,
    seed: u64,
    schedule: &'a Schedule,
    more_settings: &str,
) -> Result<Round<'a>, String> {
    let name = format!("chaos-{seed}");
    let mut settings = format!(
        "offsets.topic.num.partitions={COORDINATOR_PARTITIONS}\n\
         transaction.state.log.num.partitions={COORDINATOR_PARTITIONS}\n{more_settings}"
    );
    // The internal topics must survive a blackout too.
    if schedule.flushes_each_record {
        settings += "log.flush.interval.messages=1\n";
    }
    let faulty = &schedule.nodes_with_faulty_disks;
    let options = NodeOptions { settings, variables: if forces_threads(side, seed) { FORCED_THREADS } else { &[] } };
    let testbed = Testbed::start_with(env, side, &name, faulty, round::POLL_INTERVAL, options)?;
    let mut text = String::new();
    for (number, faults) in (1..).zip(&schedule.episodes) {
        for fault in faults {
            let _ = writeln!(text, "episode {number}, after {:.1} s: {fault}", fault.start.as_secs_f64());
        }
    }
    std::fs::write(testbed.dir.join("schedule.txt"), text).map_err(|e| format!("{}: {e}", testbed.dir.display()))?;
    Ok(Round { testbed, admin, schedule, seed })
}

fn run_rounds(env: &Env, admin: &Admin, options: &Options) -> Result<(), String> {
    let (started, mut totals, mut rounds, mut findings) = (Instant::now(), Totals::default(), 0, Vec::new());
    let deadline = options.duration.map(|duration| started + duration);
    if let Some(dir) = &options.history_dir {
        std::fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    }
    while rounds == 0 || deadline.is_some_and(|deadline| Instant::now() < deadline) && findings.len() < FINDINGS_MAX {
        let seed = options.seed.wrapping_add(rounds);
        let schedule = Schedule::new(seed, &options.kinds);
        let threads = if forces_threads(options.side, seed) { ", with forced threads" } else { "" };
        println!("seed {seed}{threads}{}", if schedule.flushes_each_record { ", with flush.messages=1" } else { "" });
        let round = start_round(env, admin, options.side, seed, &schedule, "")?;
        rounds += 1;
        let result = round.run(deadline, &mut totals, &mut || Ok(()));
        let copied = options.history_dir.as_ref().map_or(Ok(()), |dir| {
            let copy = dir.join(format!("history-{seed}.edn"));
            let copied = std::fs::copy(round.testbed.dir.join(HISTORY_FILE), &copy);
            copied.map(drop).map_err(|e| format!("{}: {e}", copy.display()))
        });
        let Err(finding) = result.and(copied) else {
            round.testbed.remove();
            continue;
        };
        round.testbed.note(&format!("finding: {finding}"));
        println!("FINDING in seed {seed}: {finding}");
        println!(
            "    The disks, the nodes' output, schedule.txt, timeline.txt and {HISTORY_FILE} are in {}",
            round.testbed.dir.display()
        );
        let (binary, flags) = (env.binary.display(), &options.repeat_flags);
        println!("    To repeat the round: ZWIRN_BINARY={binary} cargo xtask chaos --seed {seed}{flags}");
        findings.push(seed);
    }
    totals.print(options.side, &format!("{rounds} rounds"), started, findings.len());
    expect(findings.is_empty(), || format!("these seeds have findings: {findings:?}"))
}

/// All machines lose power although the topics do not flush. That loses acknowledged records, and the ledger must say so.
fn self_test(env: &Env, admin: &Admin, options: &Options) -> Result<(), String> {
    let schedule = Schedule { flushes_each_record: false, ..Schedule::new(options.seed, &[Kind::Blackout]) };
    let round = start_round(env, admin, options.side, options.seed, &schedule, "")?;
    match round.run(None, &mut Totals::default(), &mut || Ok(())) {
        Err(finding) if finding.contains("records are lost") => {
            println!("The ledger has detected the loss: {finding}");
            round.testbed.remove();
            Ok(())
        }
        result => Err(format!("the ledger has not detected a loss in {}: {result:?}", round.testbed.dir.display())),
    }
}
