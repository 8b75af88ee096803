//! `cargo xtask bench sustained`: a long run under constant load. 50 producers write to one topic with size-based
//! retention and to one compacted topic. Ten groups tail the first, and successive consumers read it from the
//! beginning, from disk. Latency and memory must not grow.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use acceptance::cluster::{Cluster, files_under};
use acceptance::env::{Env, expect};
use acceptance::process::Running;

use super::figures::{Figure, load, load_program};
use super::table;

const USAGE: &str = "usage: cargo xtask bench sustained [--minutes N] [--only kafka|zwirn] [--write]";
/// These settings make retention and compaction run within the first minutes.
const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\nauto.create.topics.enable=false\n\
                        log.retention.check.interval.ms=10000\nlog.segment.delete.delay.ms=1000\n\
                        log.cleaner.backoff.ms=5000\n";
const STREAM: &str = "stream";
const STREAM_PARTITIONS: u32 = 12;
const STREAM_CONFIG: [&str; 4] = ["--config", "segment.bytes=33554432", "--config", "retention.bytes=268435456"];
const COMPACTED: &str = "compacted";
const COMPACTED_PARTITIONS: u32 = 3;
const COMPACTED_CONFIG: [&str; 6] = [
    "--config",
    "cleanup.policy=compact",
    "--config",
    "segment.bytes=16777216",
    "--config",
    "min.cleanable.dirty.ratio=0.1",
];
/// 10 MB/s of records of 1 KB.
const LOAD: &str = "--connections 50 --batch 16384 --rate 10 --seconds 60 --warm-up 5";
const GROUPS: usize = 10;
/// The number of records that each catch-up consumer reads.
const BEHIND_RECORDS: &str = "1000000";

/// The measurements of one minute.
struct Minute {
    records_per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// Records that the slowest group has not committed.
    lag: u64,
    /// The resident memory of each node.
    rss_mb: Vec<u64>,
    disk_gb: f64,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let mut minutes = 30;
    let numbers: Vec<&str> = args.iter().copied().filter(|arg| *arg != "--write").collect();
    let sides = super::parse_numbers(&numbers, USAGE, &mut [("--minutes", &mut minutes)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    for side in sides {
        let cluster = super::start(&env, side, SETTINGS)?;
        cluster.create_topic(&env, STREAM, STREAM_PARTITIONS, &STREAM_CONFIG)?;
        cluster.create_topic(&env, COMPACTED, COMPACTED_PARTITIONS, &COMPACTED_CONFIG)?;
        println!(
            "{}\nminute  records/s  acknowledged p50, p99    lag  RSS of the nodes  on disk  read again",
            side.name()
        );
        let all = measure(&env, &cluster, &program, minutes)?;
        super::end(cluster)?;
        // The first minute includes the startup.
        let (Some(second), Some(last)) = (all.get(1), all.last().filter(|_| all.len() > 2)) else {
            println!("too short for a verdict");
            continue;
        };
        let told = [("minute 2", second.told()), ("the last minute", last.told())];
        told.iter().for_each(|(when, told)| println!("{}, {when}: {told}", side.name()));
        if args.contains(&"--write") {
            table::keep(root, |results| results.set_sustained(side.name(), minutes, &told))?;
        }
    }
    Ok(())
}

fn measure(env: &Env, cluster: &Cluster, program: &Path, minutes: u64) -> Result<Vec<Minute>, String> {
    let mut producers = load(program, "produce", cluster);
    producers.args(["--topic", STREAM, "--compacted", COMPACTED, "--partitions", &STREAM_PARTITIONS.to_string()]);
    producers.args(LOAD.split(' ')).args(["--times", &minutes.to_string()]);
    let (log, (sender, lines)) = (cluster.dir.join("load.err"), mpsc::channel());
    let (_producers, _) = Running::heard(producers, &log, move |line| drop(sender.send(line)))?;
    let groups = (0..GROUPS).map(|i| consumer(env, cluster, &format!("group-{i}"), "1000000000000"));
    let _groups = groups.collect::<Result<Vec<_>, _>>()?;
    let (mut behind, mut begun) = (consumer(env, cluster, "behind-0", BEHIND_RECORDS)?, 0);
    let mut all: Vec<Minute> = Vec::new();
    let mut figures = Vec::new();
    while (all.len() as u64) < minutes {
        match lines.recv_timeout(Duration::from_secs(1)) {
            Ok(line) => figures.push(Figure::parse(&line)?),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                return Err(format!("load: {}", std::fs::read_to_string(&log).unwrap_or_default()));
            }
        }
        if behind.0.try_wait().map_err(|e| e.to_string())?.is_some() {
            begun += 1;
            super::forget(cluster, STREAM)?;
            behind = consumer(env, cluster, &format!("behind-{begun}"), BEHIND_RECORDS)?;
        }
        // This figure is the last one of each minute.
        if figures.last().is_some_and(|figure: &Figure| figure.name == "acknowledged p99") {
            let minute = Minute::of(env, cluster, &std::mem::take(&mut figures))?;
            println!("{:>6}  {}  {begun:>10}", all.len() + 1, minute.shown());
            all.push(minute);
        }
    }
    Ok(all)
}

/// Starts a consumer that reads `records` records from the earliest offset.
fn consumer(env: &Env, cluster: &Cluster, group: &str, records: &str) -> Result<Running, String> {
    let mut command = Command::new(&env.binary);
    command.args(["consumer-perf-test", "--bootstrap-server", &cluster.bootstrap(), "--topic", STREAM]);
    command.args(["--group", group, "--num-records", records, "--timeout", "60000"]);
    command.args(["--command-property", "auto.commit.interval.ms=1000"]);
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    child.map(Running).map_err(|e| format!("{}: {e}", env.binary.display()))
}

impl Minute {
    fn of(env: &Env, cluster: &Cluster, figures: &[Figure]) -> Result<Minute, String> {
        let value = |name: &str, unit: &str| {
            let found = figures.iter().find(|figure| figure.name == name && figure.unit == unit);
            found.map(|figure| figure.value).ok_or_else(|| format!("load did not report {name}"))
        };
        let files = cluster.nodes.iter().flat_map(|node| files_under(&node.log_dir, ""));
        // Indexes are sparse files, so blocks are counted instead of lengths.
        let blocks: u64 = files.filter_map(|file| file.metadata().ok()).map(|meta| meta.blocks()).sum();
        Ok(Minute {
            records_per_s: value("produced", "records/s")?,
            p50_ms: value("acknowledged p50", "ms")?,
            p99_ms: value("acknowledged p99", "ms")?,
            lag: lag(env, cluster)?,
            rss_mb: cluster.nodes.iter().filter_map(|node| cluster.resident_mb(node.id)).collect(),
            disk_gb: blocks as f64 * 512.0 / 1e9,
        })
    }

    /// Formats the figures that must not grow.
    fn told(&self) -> String {
        let largest = self.rss_mb.iter().max().copied().unwrap_or(0);
        format!("acknowledged p50 {:.2} ms, p99 {:.2} ms, {largest} MB of memory", self.p50_ms, self.p99_ms)
    }

    fn shown(&self) -> String {
        let rss: Vec<String> = self.rss_mb.iter().map(u64::to_string).collect();
        format!(
            "{:>9.0}  {:>8.2} ms, {:>6.2} ms  {:>7}  {:>13} MB  {:>4.1} GB",
            self.records_per_s,
            self.p50_ms,
            self.p99_ms,
            self.lag,
            rss.join(" "),
            self.disk_gb
        )
    }
}

/// Returns the largest lag of any group. All groups must exist.
fn lag(env: &Env, cluster: &Cluster) -> Result<u64, String> {
    let what = format!("consumer-groups --bootstrap-server {} --describe --all-groups", cluster.bootstrap());
    let said = env.line(&what)?.good()?;
    let mut lags: BTreeMap<&str, u64> = BTreeMap::new();
    for line in said.stdout.lines().filter(|line| line.starts_with("group-")) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let lag = fields.get(5).and_then(|lag| lag.parse::<u64>().ok());
        *lags.entry(fields[0]).or_default() += lag.ok_or_else(|| format!("no lag: {line}"))?;
    }
    expect(lags.len() == GROUPS, || format!("{} of {GROUPS} groups are there", lags.len()))?;
    Ok(lags.into_values().max().unwrap_or(0))
}
