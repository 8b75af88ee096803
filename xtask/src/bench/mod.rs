//! `cargo xtask bench`: Apache Kafka and Zwirn one after the other, under the same load. `bench` alone measures the main
//! workloads, each of [`SUBJECTS`] measures one subject, and `bench all` measures every table of docs/benchmarks.md.

mod acls;
mod capacity;
mod client;
mod client_timeouts;
mod coordinators;
mod cores;
mod failover;
mod figures;
mod gray;
mod mirror;
mod neighbours;
mod produce;
mod queues;
mod report;
mod scale;
mod search;
mod secured;
mod streams;
mod sustained;
mod threads;
mod tiered;
mod tls_cost;
mod training;
mod warm_up;
mod workloads;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use acceptance::cluster::{Cluster, files_under};
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::process;
use acceptance::testbed::isolation::{is_isolated, run_isolated};
use serde_json::Value;

use report::{Column, Report, Run, Table};
pub use training::train;

/// The JVM options of Apache Kafka are those of its operations guide. The guide's 6 GiB of heap are for
/// a machine with one broker, so each of three brokers gets a third.
const JVM: &[&str] = &[
    "-Xms2g",
    "-Xmx2g",
    "-XX:MetaspaceSize=96m",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:G1HeapRegionSize=16M",
    "-XX:MinMetaspaceFreeRatio=50",
    "-XX:MaxMetaspaceFreeRatio=80",
    "-XX:+ExplicitGCInvokesConcurrent",
];

/// Benchmarks measure the binary that the packages contain.
const PROFILE: &str = "dist";

fn environment(root: &Path) -> Result<Env, String> {
    Env::of_profile(root, PROFILE)
}

/// Waits until the brokers have deleted the last window's logs, and then syncs. Otherwise dirty pages would throttle the next
/// window's writes, and the deletion would take CPU from it.
fn settle(cluster: &Cluster) -> Result<(), String> {
    // By then every broker has heard of the deletion.
    std::thread::sleep(Duration::from_millis(600));
    wait_until(Duration::from_secs(180), "the removal of deleted logs", || {
        let dirs = cluster.nodes.iter().flat_map(|node| std::fs::read_dir(&node.log_dir)).flatten();
        let left = dirs.flatten().filter(|dir| dir.path().to_string_lossy().ends_with("-delete")).count();
        expect(left == 0, || format!("{left} are left"))
    })?;
    process::run(Command::new("sync"))
}

type Subject = fn(&Path, &[&str]) -> Result<Vec<Table>, String>;

const SUBJECTS: &[(&str, Subject)] = &[
    ("acls", acls::run),
    ("capacity", capacity::run),
    ("client-timeouts", client_timeouts::run),
    ("cores", cores::run),
    ("failover", failover::run),
    ("gray", gray::run),
    ("groups", |root, args| coordinators::run(root, "groups", args)),
    ("mirror", mirror::run),
    ("neighbours", neighbours::run),
    ("produce", produce::run),
    ("queues", queues::run),
    ("scale", scale::run),
    ("search", search::run),
    ("secured", secured::run),
    ("streams", streams::run),
    ("sustained", sustained::run),
    ("threads", threads::run),
    ("tiered", tiered::run),
    ("tls", tls_cost::run),
    ("transactions", |root, args| coordinators::run(root, "transactions", args)),
];

/// These commands fill every table of the page.
const PAGE: &[&str] = &[
    "--rounds 5",
    "cores",
    "threads",
    "tls",
    "sustained",
    "sustained --flush --minutes 1",
    "failover",
    "gray",
    "client-timeouts",
    "neighbours --only zwirn",
    "queues",
    "streams",
    "acls",
    "secured",
    "search",
    "tiered",
    "mirror",
    "scale --partitions 1000",
    "scale --only zwirn",
];

/// With `--write` the results go to `docs`, and otherwise to `target/bench`.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let is_published = args.contains(&"--write");
    match args.iter().copied().filter(|arg| *arg != "--write").collect::<Vec<_>>()[..] {
        ["page"] => Report::open(root, true)?.save().map(drop),
        ["all"] => measure_all(root, PAGE, is_published),
        ["all", "--from", subject] => {
            let first = PAGE.iter().position(|command| command.split(' ').next() == Some(subject));
            let first = first.ok_or_else(|| format!("--from {subject}: the page has no such subject"))?;
            measure_all(root, &PAGE[first..], is_published)
        }
        ["all", ..] => Err("usage: cargo xtask bench all [--from SUBJECT] [--write]".to_owned()),
        ref args => measure(root, args, is_published),
    }
}

/// A failure does not stop the later commands, because the whole run takes hours.
fn measure_all(root: &Path, commands: &[&str], is_published: bool) -> Result<(), String> {
    let mut failures = Vec::new();
    for command in commands {
        println!("\nbench {command}");
        if let Err(error) = measure(root, &Vec::from_iter(command.split(' ')), is_published) {
            println!("{error}");
            failures.push(format!("bench {command} failed: {error}"));
        }
    }
    expect(failures.is_empty(), || failures.join("\n"))
}

fn measure(root: &Path, args: &[&str], is_published: bool) -> Result<(), String> {
    let subject = SUBJECTS.iter().find(|(name, _)| args.first() == Some(name));
    if let Some((_, subject)) = subject.filter(|_| is_isolated()) {
        // The process outside reports the results.
        return subject(root, &args[1..]).map(drop);
    }
    let (run, mut report) = (Run::begin(args)?, Report::open(root, is_published)?);
    match subject {
        None => workloads::run(root, args, &run, &mut report)?,
        Some((_, subject)) => {
            for table in subject(root, &args[1..])? {
                println!("\n{}", table.to_text());
                report.results.set_table(&table, &run);
            }
        }
    }
    println!("The results are in {}.", report.save()?.display());
    Ok(())
}

/// Runs the subject again in private namespaces, where it calls `measure`. The table comes back in a file.
fn measure_isolated(
    env: &Env,
    subject: &str,
    args: &[&str],
    measure: impl FnOnce(&mut Table) -> Result<(), String>,
) -> Result<Vec<Table>, String> {
    let path = env.stories.join(format!("bench-{subject}.json"));
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    if is_isolated() {
        let mut table = Table::new(subject);
        measure(&mut table)?;
        let columns = Value::from_iter(table.columns().iter().map(Column::to_json));
        return std::fs::write(&path, columns.to_string()).map_err(failed).map(|()| Vec::new());
    }
    run_isolated(env, &[&["bench", subject], args].concat())?;
    let text = std::fs::read_to_string(&path).map_err(failed)?;
    std::fs::remove_file(&path).map_err(failed)?;
    let columns: Vec<Value> = serde_json::from_str(&text).map_err(|error| failed(error.into()))?;
    Ok(vec![Table::of(subject, columns.iter().filter_map(Column::from_json).collect())])
}

pub struct Options {
    /// The duration of each timed phase of a leg.
    pub seconds: u64,
    pub groups: u64,
    rounds: usize,
    only: Option<String>,
}

impl Options {
    fn parse(args: &[&str], seconds: u64) -> Result<Options, String> {
        let mut options = Options { seconds, groups: 10_000, rounds: 1, only: None };
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            let value = rest.next().ok_or_else(|| format!("{arg} needs a value"))?;
            let number = || value.parse::<u64>().ok().filter(|n| *n > 0).ok_or_else(|| format!("{arg}: {value}?"));
            match *arg {
                "--seconds" => options.seconds = number()?,
                "--groups" => options.groups = number()?,
                "--pairs" => options.rounds = number()? as usize,
                "--only" if ["kafka", "zwirn"].contains(value) => options.only = Some((*value).to_owned()),
                _ => {
                    return Err(format!(
                        "{arg} {value}: unknown; use --seconds N, --pairs N, --groups N or --only kafka|zwirn"
                    ));
                }
            }
        }
        Ok(options)
    }

    /// Runs every leg of every round, with the round's number. The sides take turns to go first.
    fn each_leg(&self, mut leg: impl FnMut(usize, Side) -> Result<(), String>) -> Result<(), String> {
        let mut sides = vec![Side::Kafka, Side::Zwirn];
        sides.retain(|side| self.only.as_deref().is_none_or(|only| only == side.name()));
        for round in 1..=self.rounds {
            sides.iter().try_for_each(|side| leg(round, *side))?;
            sides.reverse();
        }
        Ok(())
    }
}

/// Parses numeric flags and returns the sides to measure: both, or the one named by `--only`.
fn parse_numbers(args: &[&str], usage: &str, known: &mut [(&str, &mut u64)]) -> Result<Vec<Side>, String> {
    let mut sides = vec![Side::Kafka, Side::Zwirn];
    for pair in args.chunks(2) {
        let [name, value] = pair else { return Err(usage.to_owned()) };
        if *name == "--only" {
            sides.retain(|side| side.name() == *value);
            continue;
        }
        let number = value.parse().ok().filter(|n| *n > 0).ok_or_else(|| usage.to_owned())?;
        let (_, place) = known.iter_mut().find(|(known, _)| known == name).ok_or_else(|| usage.to_owned())?;
        **place = number;
    }
    if sides.is_empty() { Err(usage.to_owned()) } else { Ok(sides) }
}

/// Starts a three-node cluster.
fn start(env: &Env, side: Side, settings: &str) -> Result<Cluster, String> {
    let mut cluster = Cluster::prepare(env, &format!("bench-{}", side.name()), settings)?;
    (1..=3).try_for_each(|id| cluster.format_as(env, side, id, &[]))?;
    (1..=3).try_for_each(|id| start_node(&mut cluster, env, side, id))?;
    cluster.wait_for_brokers(3)?;
    Ok(cluster)
}

/// Starts a node. Apache Kafka gets the benchmark's JVM options.
fn start_node(cluster: &mut Cluster, env: &Env, side: Side, id: i32) -> Result<(), String> {
    match (side, &env.kafka) {
        (Side::Kafka, Ok(kafka)) => cluster.start_command(id, kafka.java("kafka.Kafka", JVM)),
        _ => cluster.start_as(env, side, id),
    }
}

/// Removes the cluster's files and syncs, so that its writeback does not slow the next leg.
fn end(cluster: Cluster) -> Result<(), String> {
    cluster.done();
    process::run(Command::new("sync"))
}

/// Evicts a topic's clean pages from the page cache, so that reads go to the disk.
fn forget(cluster: &Cluster, topic: &str) -> Result<(), String> {
    let is_its = |path: &PathBuf| {
        let dir = path.parent().and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned());
        dir.is_some_and(|dir| dir.rsplit_once('-').is_some_and(|(of, _)| of == topic))
    };
    for file in cluster.nodes.iter().flat_map(|node| files_under(&node.log_dir, ".log")).filter(is_its) {
        let forgotten = evict(&file);
        // Retention may have deleted the file already.
        if file.exists() {
            forgotten?;
        }
    }
    Ok(())
}

/// Evicts a file's clean pages from the page cache.
fn evict(file: &Path) -> Result<(), String> {
    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", file.display())).args(["iflag=nocache", "count=0", "status=none"]).stderr(Stdio::null());
    process::run(dd)
}

fn median_of(mut all: Vec<f64>) -> Option<f64> {
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied()
}
