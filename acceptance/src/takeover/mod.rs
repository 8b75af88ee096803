//! `cargo xtask takeover`: turns a live Apache Kafka cluster into a Zwirn cluster and back, node by node, on the same
//! directories and properties files. Clients of every kind run meanwhile (`acceptance/java/takeover`), and nodes are
//! stopped, killed and frozen. At the end it compares an independent ledger with what consumers see, and the replicas
//! with each other.
//!
//! `rounds` defines the scenarios, `field` performs their steps, `faults` has the rarer steps, `tiered` those with
//! remote storage, and `shape` lays out the cluster.

mod faults;
mod field;
mod logs;
mod rounds;
mod shape;
mod tiered;

pub(crate) use field::Random;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::env::Env;
use crate::jars::{KAFKA_VERSION, Kafka, PREVIOUS_KAFKA_VERSION};
use crate::missing::require;
use crate::process;
use crate::stages::Outcome;
use rounds::Round;

/// The programs that a run needs.
struct Ground {
    env: Env,
    /// The nodes' Kafka version. The clients always have the newest.
    kafka: Kafka,
    classes: PathBuf,
    /// In a control run Apache Kafka also takes Zwirn's part, so every finding is Kafka's own.
    is_control: bool,
}

impl Ground {
    fn new(root: &Path, version: &str, is_control: bool) -> Result<Ground, String> {
        let env = Env::new(root)?;
        let client = env.kafka.as_ref().map_err(String::from)?;
        // Stages with different versions run at the same time.
        let classes = process::target_dir(root).join(format!("takeover-classes-{version}"));
        compile(root, client.libs(), &classes)?;
        let kafka = Kafka::of_version(root, version)?;
        Ok(Ground { env, kafka, classes, is_control })
    }

    /// Returns the command for one of our Java programs, with Kafka's jars on the class path.
    fn program(&self, class: &str, heap: &str) -> Result<Command, String> {
        let kafka = self.env.kafka.as_ref().map_err(String::from)?;
        let options = ["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", heap];
        Ok(kafka.java_among(&self.classes, class, &options))
    }
}

fn compile(root: &Path, libs: &Path, classes: &Path) -> Result<(), String> {
    std::fs::create_dir_all(classes).map_err(|e| format!("{}: {e}", classes.display()))?;
    let mut javac = Command::new("javac");
    javac.args(["-proc:none", "-nowarn", "-Xlint:none", "-cp"]).arg(libs.join("*")).arg("-d").arg(classes);
    for name in ["Load", "Operator", "Verify", "Replicas", "Rereader"] {
        javac.arg(root.join(format!("acceptance/java/takeover/{name}.java")));
    }
    process::output(javac).map(drop)
}

/// The result of a round.
struct RoundResult {
    round: String,
    version: String,
    seed: u64,
    steps: u32,
    faults: u32,
    records: u64,
    silence: Duration,
    took: Duration,
    findings: Vec<String>,
    /// Errors in the JVMs' logs that are not explained yet.
    complaints: Vec<String>,
    /// Log lines of nodes and clients that are worth reading but are not faults.
    remarks: Vec<String>,
}

struct Options {
    versions: Vec<String>,
    minutes: u64,
    seed: u64,
    only: Vec<String>,
    is_control: bool,
}

fn options(args: &[&str]) -> Result<Options, String> {
    let mut options = Options {
        versions: vec![KAFKA_VERSION.to_owned()],
        minutes: 3,
        seed: u64::from(std::process::id()),
        only: Vec::new(),
        is_control: false,
    };
    let usage = "usage: cargo xtask takeover [--versions X,…] [--minutes M] [--seed N] [--only ROUND]... [--control]\n\
                 --control: Apache Kafka plays both parts, to see what it says and does by itself";
    let mut rest = args.iter();
    while let Some(&flag) = rest.next() {
        if flag == "--control" {
            options.is_control = true;
            continue;
        }
        let value = rest.next().ok_or(usage)?;
        let number = || value.parse::<u64>().map_err(|e| format!("{flag} {value}: {e}"));
        match flag {
            "--versions" => options.versions = value.split(',').map(str::to_owned).collect(),
            "--minutes" => options.minutes = number()?,
            "--seed" => options.seed = number()?,
            "--only" => options.only.push((*value).to_owned()),
            _ => return Err(usage.to_owned()),
        }
    }
    Ok(options)
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let options = options(args)?;
    let mut told = Vec::new();
    for version in &options.versions {
        let ground = Ground::new(root, version, options.is_control)?;
        for round in Round::all(options.minutes) {
            let is_selected = options.only.is_empty() || options.only.iter().any(|only| only == round.name);
            if is_selected && round.supports(&ground.kafka) {
                told.push(play(&ground, &round, options.seed));
            }
        }
    }
    table(&told);
    let bad = told.iter().filter(|t| !t.findings.is_empty() || !t.complaints.is_empty()).count();
    match (told.len(), bad) {
        (0, _) => Err(format!("no round is called {}", options.only.join(", "))),
        (_, 0) => Ok(()),
        (all, bad) => Err(format!("{bad} of {all} rounds found something")),
    }
}

/// Takes over one node and hands it back, with a kill in between. A busy JVM logs harmless errors in ever new forms, so
/// this stage only prints them. The long rounds require an explanation. The nodes run the previous release of Kafka,
/// because the stories `voters`, `kraft-version` and `takeover-check` use the current one.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = Kafka::get(root).and_then(|_| Kafka::of_version(root, PREVIOUS_KAFKA_VERSION)) {
        return Ok(Outcome::Skipped(missing));
    }
    let ground = Ground::new(root, PREVIOUS_KAFKA_VERSION, false)?;
    play_stage(&ground, &Round::short())
}

/// Takes over a cluster with tiered storage and hands it back.
pub fn tiered_stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = require(&["openssl"]).and_then(|()| Kafka::get(root)?.aiven_plugin()) {
        return Ok(Outcome::Skipped(missing));
    }
    play_stage(&Ground::new(root, KAFKA_VERSION, false)?, &Round::tiered())
}

fn play_stage(ground: &Ground, round: &Round) -> Result<Outcome, String> {
    let told = play(ground, round, 1);
    if !told.findings.is_empty() {
        let first = &told.findings[..told.findings.len().min(3)];
        return Err(format!("{} findings: {}", told.findings.len(), first.join("; ")));
    }
    Ok(Outcome::Note(format!(
        "{} records, longest silence {:.1} s, {} steps",
        told.records,
        told.silence.as_secs_f64(),
        told.steps
    )))
}

fn play(ground: &Ground, round: &Round, seed: u64) -> RoundResult {
    println!("=== {} of Apache Kafka {}, seed {seed}", round.name, ground.kafka.version());
    let started = Instant::now();
    let mut told = RoundResult {
        round: round.name.to_owned(),
        version: ground.kafka.version().to_owned(),
        seed,
        steps: 0,
        faults: 0,
        records: 0,
        silence: Duration::ZERO,
        took: Duration::ZERO,
        findings: Vec::new(),
        complaints: Vec::new(),
        remarks: Vec::new(),
    };
    round.play(ground, seed, &mut told);
    told.took = started.elapsed();
    told.remarks.iter().for_each(|line| println!("    . {line}"));
    told.complaints.iter().for_each(|line| println!("    ? {line}"));
    told.findings.iter().for_each(|line| println!("    ! {line}"));
    told
}

fn table(told: &[RoundResult]) {
    println!(
        "\n{:<22} {:>7} {:>8} {:>5} {:>6} {:>8} {:>9} {:>7} {:>8}",
        "round", "kafka", "seed", "steps", "faults", "records", "silence", "took", "findings"
    );
    for t in told {
        println!(
            "{:<22} {:>7} {:>8} {:>5} {:>6} {:>8} {:>7.1} s {:>5.0} s {:>8}",
            t.round,
            t.version,
            t.seed,
            t.steps,
            t.faults,
            t.records,
            t.silence.as_secs_f64(),
            t.took.as_secs_f64(),
            t.findings.len() + t.complaints.len()
        );
        t.findings.iter().chain(&t.complaints).take(5).for_each(|finding| println!("      {finding}"));
    }
}
