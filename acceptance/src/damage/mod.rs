//! `cargo xtask damage` runs a seeded sample of the damage matrix with real processes, next to Apache Kafka.
//!
//! In each round Zwirn writes many small topics and stops, and each partition of one node, the victim, gets one damage. Even
//! seeds also damage one of the log directory's own files. Both brokers start on identical copies and run retention,
//! compaction and a reassignment.
//!
//! Zwirn must serve every acknowledged record that was intact on some disk, quarantine it, or leave it untouched and log an
//! error. It must serve the record if Kafka does, or if the damage only concerns a cache.
//!
//! A seed fixes the stop and the choice of damage. Timestamps, topic ids and the timing of elections vary between runs.

mod client;
mod files;
mod records;
mod round;
mod verdict;
mod workload;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::conversations;
use crate::env::{Env, expect};
use crate::stages::Outcome;
use client::{TIMEOUT, join};
use files::{Damage, VOLUME};
use records::Records;
use round::{Exclusions, Round, Stop};
use verdict::{Fate, Observation};

const USAGE: &str = "usage: cargo xtask damage [--seed N] [--rounds N]";
/// This node is also a broker, and leads the partitions that the victim follows.
const CONTROLLER: i32 = 1;
const VICTIM: i32 = 2;
/// This node follows the victim.
const PEER: i32 = 3;
const DATA_DIRS: [&str; 4] = ["node-1", "node-2", "node-3", VOLUME];

struct Options {
    seeds: Vec<u64>,
    /// The number of damaged partitions in a round.
    partitions: usize,
    with_kafka: bool,
    /// A violation is reported once it has lasted this long.
    patience: Duration,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (mut seed, mut rounds) = (None, None);
    for pair in args.chunks(2) {
        match (pair[0], pair.get(1).and_then(|text| text.parse::<u64>().ok())) {
            ("--seed", Some(number)) => seed = Some(number),
            ("--rounds", Some(number @ 1..=100_000)) => rounds = Some(number),
            _ => return Err(USAGE.to_owned()),
        }
    }
    // Three consecutive seeds cover the three ways to stop.
    let rounds = rounds.unwrap_or(if seed.is_some() { 1 } else { 3 });
    let seeds = (0..rounds).map(|round| seed.unwrap_or(1).wrapping_add(round)).collect();
    let env = Env::new(root)?;
    if let Err(reason) = &env.kafka {
        println!("The comparison with Apache Kafka is skipped: {reason}");
    }
    let options = Options { seeds, partitions: 144, with_kafka: env.kafka.is_ok(), patience: Duration::from_secs(8) };
    run_rounds(root, &env, &options).map(|summary| println!("{summary}"))
}

/// The stage leaves Kafka out, because its restarts take minutes and what it serves depends on the timing of elections.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    let options = Options { seeds: vec![2, 3], partitions: 36, with_kafka: false, patience: TIMEOUT / 4 };
    run_rounds(root, &Env::new(root)?, &options).map(Outcome::Note)
}

fn run_rounds(root: &Path, env: &Env, options: &Options) -> Result<String, String> {
    let schema = conversations::schema(root)?;
    let mut runner = Runner { options, totals: BTreeMap::new(), failures: 0 };
    for &seed in &options.seeds {
        let failures_before = runner.failures;
        if let Err(error) = runner.run_round(Round::new(env, &schema, seed, options.partitions)) {
            println!("FAILED seed {seed}: {error}");
            runner.failures += 1;
        }
        if runner.failures > failures_before {
            let binary = std::env::var("ZWIRN_BINARY").map(|path| format!("ZWIRN_BINARY={path} ")).unwrap_or_default();
            println!("To repeat the round: {binary}cargo xtask damage --seed {seed}");
        }
    }
    println!("{:<14}{}", "intact records", join(Fate::ALL, |fate| format!("{:>16}", fate.name())));
    for (row, counts) in &runner.totals {
        println!("{row:<14}{}", join(counts, |count| format!("{count:>16}")));
    }
    let summary =
        format!("{} damaged partitions, {} failures", options.seeds.len() * options.partitions, runner.failures);
    expect(runner.failures == 0, || summary.clone()).map(|()| summary)
}

struct Runner<'a> {
    options: &'a Options,
    /// Each row of the table counts the records of the damaged partitions by their fate.
    totals: BTreeMap<&'static str, [usize; Fate::ALL.len()]>,
    failures: usize,
}

impl Runner<'_> {
    fn run_round(&mut self, mut round: Round<'_>) -> Result<(), String> {
        let mut source = round.prepare()?;
        println!("seed {}: stop {:?}, log directory: {}", round.seed, round.stop, describe(&round.dir_damage));
        let (failures_before, mut kafka) = (self.failures, None);
        if self.options.with_kafka {
            let (observation, exclusions) = round.run_kafka(&source)?;
            println!("    {} damages stop Kafka's broker, and are undone in its copy:", exclusions.len());
            println!("        {}", join(&exclusions, String::clone));
            self.count("Apache Kafka", &round, &observation);
            match round.dir_damage.as_ref().map(Damage::entry).filter(|entry| exclusions.contains(*entry)) {
                Some(entry) => {
                    println!("    Zwirn runs next to Kafka without the damage to {entry}, then alone with it");
                    self.check_copy(&round, &source, &[entry.to_owned()].into(), Some(&observation))?;
                }
                None => kafka = Some(observation),
            }
        }
        match round.stop {
            Stop::PowerLoss => self.check_copy(&round, &source, &Exclusions::new(), kafka.as_ref())?,
            _ => self.check(&round, &mut source, kafka.as_ref())?,
        }
        if self.failures == failures_before {
            source.done();
        }
        Ok(())
    }

    fn check_copy(
        &mut self,
        round: &Round<'_>,
        source: &Cluster,
        exclusions: &Exclusions,
        kafka: Option<&Observation>,
    ) -> Result<(), String> {
        let mut copy = round.copy(source, if kafka.is_some() { "zwirn" } else { "zwirn-alone" }, exclusions)?;
        let failures_before = self.failures;
        self.check(round, &mut copy, kafka)?;
        if self.failures == failures_before {
            copy.done();
        }
        Ok(())
    }

    fn check(&mut self, round: &Round<'_>, cluster: &mut Cluster, kafka: Option<&Observation>) -> Result<(), String> {
        let harmless =
            round.cases.iter().filter(|case| case.damage.iter().chain(&round.dir_damage).all(Damage::is_harmless));
        let mut expected: Records = harmless.flat_map(|case| case.required.clone()).collect();
        expected.extend(kafka.iter().flat_map(|kafka| kafka.served.clone()));
        let zwirn = round.run_zwirn(cluster, &expected, self.options.patience)?;
        self.count(if kafka.is_some() { "Zwirn" } else { "Zwirn alone" }, round, &zwirn);
        if let Some(message) = &zwirn.exit_message {
            println!("    Zwirn's damaged node has exited: {message}");
        }
        for case in &round.cases {
            let Some(violation) = zwirn.violation(case, &expected) else { continue };
            self.failures += 1;
            let damage = case.damage.as_ref().map_or(format!("{} undamaged", case.topic), Damage::to_string);
            println!(
                "FAILED seed {} {:?} {:?} {:?} {damage}: {violation}",
                round.seed, round.stop, case.content, case.role
            );
            for (name, observation) in [("Zwirn", &zwirn)].into_iter().chain(kafka.map(|kafka| ("Kafka", kafka))) {
                println!("    {name}: {}", observation.describe(case));
                for line in observation.log.iter().filter(|line| line.contains(&case.topic)).take(4) {
                    println!("        {:.360}", line.replace(&*cluster.dir.to_string_lossy(), "."));
                }
            }
        }
        Ok(())
    }

    fn count(&mut self, row: &'static str, round: &Round<'_>, observation: &Observation) {
        let counts = self.totals.entry(row).or_default();
        for case in round.cases.iter().filter(|case| case.damage.is_some()) {
            case.required.iter().for_each(|record| counts[observation.fate(case, record) as usize] += 1);
        }
    }
}

fn describe(damage: &Option<Damage>) -> String {
    damage.as_ref().map_or("undamaged".to_owned(), Damage::to_string)
}
