//! `cargo xtask bench produce`: runs Kafka's own `kafka-producer-perf-test` against both sides, first at a rate that
//! both sustain and then at full speed.

use std::fs;
use std::path::Path;
use std::time::Instant;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::jars::Kafka;
use acceptance::process;

use super::Options;
use super::figures::Figure;
use super::report::Table;

const TOPIC: &str = "bench";
const PARTITIONS: u32 = 3;
const RECORD_BYTES: u64 = 1_000;
/// A rate in records per second that both sides sustain.
const FIXED_RATE: u64 = 20_000;
/// The estimated top rate of the slower side. It sizes the full-speed legs to about the requested duration.
const TOP_RATE_GUESS: u64 = 60_000;
const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\n\
                        auto.create.topics.enable=false\n";

/// The rate and the latencies from the last line of `kafka-producer-perf-test`.
#[derive(Default)]
struct Summary {
    mb_per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let options = Options::parse(args, 20)?;
    let env = super::environment(root)?;
    let kafka = env.kafka.as_ref().map_err(|missing| format!("the load generator is Apache Kafka's: {missing}"))?;
    let mut table = Table::new("produce");
    options.each_leg(|round, side| {
        println!("round {round} {}", side.name());
        table.add(side.name(), measure(&env, side, kafka, options.seconds)?);
        Ok(())
    })?;
    Ok(vec![table])
}

fn measure(env: &Env, side: Side, kafka: &Kafka, seconds: u64) -> Result<Vec<Figure>, String> {
    let cluster = super::start(env, side, SETTINGS)?;
    create_topic(kafka, &cluster.bootstrap())?;
    // Both get the same warm-up; a JVM needs it.
    produce(kafka, &cluster, FIXED_RATE * seconds, Some(FIXED_RATE))?;
    let mut out = Vec::new();
    let loads = [("fixed", FIXED_RATE * seconds, Some(FIXED_RATE)), ("top", TOP_RATE_GUESS * seconds, None)];
    for (load, records, rate) in loads {
        touch_memory(3 * records * RECORD_BYTES + (1 << 30));
        let before = cpu_seconds(&cluster)?;
        let summary = produce(kafka, &cluster, records, rate)?;
        let cpu = (cpu_seconds(&cluster)? - before) / ((records * RECORD_BYTES) as f64 / 1e9);
        out.extend([
            Figure::more(&format!("{load}: produced"), "MB/s", summary.mb_per_s),
            Figure::less(&format!("{load}: CPU of all nodes"), "s/GB", cpu),
            Figure::less(&format!("{load}: acknowledged p50"), "ms", summary.p50_ms),
            Figure::less(&format!("{load}: acknowledged p99"), "ms", summary.p99_ms),
            Figure::less(&format!("{load}: memory of the largest node"), "MB", rss_mb_max(&cluster)?),
        ]);
    }
    super::end(cluster)?;
    Ok(out)
}

fn create_topic(kafka: &Kafka, bootstrap: &str) -> Result<(), String> {
    let mut command = kafka.tool("org.apache.kafka.tools.TopicCommand");
    command.args(["--bootstrap-server", bootstrap, "--create", "--topic", TOPIC, "--replication-factor", "3"]);
    command.args(["--partitions", &PARTITIONS.to_string()]);
    process::output(command).map(drop)
}

fn produce(kafka: &Kafka, cluster: &Cluster, records: u64, rate: Option<u64>) -> Result<Summary, String> {
    let mut command = kafka.java("org.apache.kafka.tools.ProducerPerformance", &["-Xms512m", "-Xmx512m"]);
    command.args(["--topic", TOPIC, "--num-records", &records.to_string()]);
    command.args(["--record-size", &RECORD_BYTES.to_string()]);
    command.args(["--throughput", &rate.map_or("-1".to_owned(), |rate| rate.to_string())]);
    command.args(["--producer-props", "acks=all", "batch.size=131072", "linger.ms=5"]);
    command.arg(format!("bootstrap.servers={}", cluster.bootstrap()));
    let text = process::output(command)?;
    let last = text.lines().rev().find(|line| line.contains("99th")).unwrap_or_default();
    parse_result(last, records).ok_or_else(|| format!("kafka-producer-perf-test has said:\n{text}"))
}

/// `400000 records sent, 19993.0 records/sec (19.07 MB/sec), 3.55 ms avg latency, 401.00 ms max latency, 2 ms 50th,
/// 7 ms 95th, 46 ms 99th, 99 ms 99.9th.`
fn parse_result(line: &str, records: u64) -> Option<Summary> {
    let mut summary = Summary::default();
    let sent: u64 = line.split(' ').next()?.parse().ok()?;
    for part in line.split(", ") {
        let number = || part.split(' ').next()?.parse::<f64>().ok();
        if part.contains("records/sec") {
            summary.mb_per_s = number()? * RECORD_BYTES as f64 / 1e6;
        } else if part.ends_with(" 50th") {
            summary.p50_ms = number()?;
        } else if part.ends_with(" 99th") {
            summary.p99_ms = number()?;
        }
    }
    (sent == records).then_some(summary)
}

/// Touches and frees memory, because a virtual machine's first touch of a page would dominate the measurement.
pub fn touch_memory(bytes: u64) {
    let available = fs::read_to_string("/proc/meminfo").ok().and_then(|text| field_kb(&text, "MemAvailable:"));
    let bytes = bytes.min(available.unwrap_or(0) * 1024 / 10 * 7);
    let start = Instant::now();
    let mut pages = vec![0u8; bytes as usize];
    pages.iter_mut().step_by(4096).for_each(|byte| *byte = 1);
    std::hint::black_box(&pages);
    println!("    touched {} MB in {:.1} s", bytes / 1_000_000, start.elapsed().as_secs_f64());
}

/// User and system time of the nodes so far.
fn cpu_seconds(cluster: &Cluster) -> Result<f64, String> {
    let all: Option<f64> = cluster.nodes.iter().map(|node| cluster.cpu_seconds(node.id)).sum();
    all.ok_or_else(|| "a node has ended".to_owned())
}

fn rss_mb_max(cluster: &Cluster) -> Result<f64, String> {
    let mut max = 0;
    for pid in cluster.pids() {
        let path = format!("/proc/{pid}/status");
        let text = fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
        max = max.max(field_kb(&text, "VmRSS:").unwrap_or(0));
    }
    Ok(max as f64 * 1024.0 / 1e6)
}

fn field_kb(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}
