//! `cargo xtask bench tiered`: one node copies a topic to a file store, and eight consumers read it back while a producer
//! measures its latency. Apache Kafka has Aiven's plugin. Neither side compresses or encrypts.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use acceptance::cluster::{Cluster, files_under};
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::tiered::{self, Store, local_segments};
use acceptance::{process, wire};

use super::client::{self, BATCH_RECORDS, RECORD_BYTES};
use super::figures::Figure;
use super::median_of;
use super::report::Table;
use super::warm_up::{Limits, WarmUp};

const USAGE: &str = "usage: cargo xtask bench tiered [--megabytes N] [--seconds N] [--rounds N] [--warm-up SECONDS] \
    [--only kafka|zwirn]";
const PRODUCED: &str = "produced";
/// Each partition has one consumer.
const PARTITIONS: i32 = 8;
/// The number of segments that each partition copies.
const SEGMENTS: u64 = 8;
/// This is the default of a consumer's `max.partition.fetch.bytes`.
const FETCH_BYTES: i32 = 1 << 20;
const QUOTA_KEY: &str = "remote.log.manager.fetch.max.bytes.per.second";
/// This rate leaves two cores time to spare, although the consumers run on them too.
const QUOTA_MB: u64 = 100;
/// The quota allows a burst at first.
const LEAD_IN: Duration = Duration::from_secs(3);
const WINDOW_SECONDS: u64 = 10;
const LIMIT: Duration = Duration::from_secs(300);
/// The removal of local segments belongs to the cost of copying, so it must not come in a later phase.
const SETTINGS: &str = "log.segment.delete.delay.ms=500\n";
/// Without a chunk cache, the plugin reads a whole chunk of 4 MiB for every fetch.
const PLUGIN_CACHE: &str = "\
    rsm.config.fetch.chunk.cache.class=io.aiven.kafka.tieredstorage.fetch.cache.MemoryChunkCache\n\
    rsm.config.fetch.chunk.cache.size=268435456\n\
    rsm.config.fetch.chunk.cache.prefetch.max.size=16777216\n";

struct Bench<'a> {
    env: &'a Env,
    cluster: Cluster,
    store: Store,
    port: u16,
    /// The number of tiered topics so far. The last one is in use.
    topics: u32,
}

struct Phase {
    producer: Vec<Duration>,
    /// The delays of a thread that only sleeps. The machine causes these, whatever the broker does.
    timer: Vec<Duration>,
    /// The consumers have read this much meanwhile.
    bytes: u64,
}

/// The state that the consumers share.
#[derive(Default)]
struct CatchUp {
    stop: AtomicBool,
    /// The size of the complete batches so far.
    bytes: AtomicU64,
}

impl CatchUp {
    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut megabytes, mut seconds, mut rounds, mut warm_up) = (4_000, 5, 7, Limits::FULL.min_seconds);
    let mut flags = [
        ("--megabytes", &mut megabytes),
        ("--seconds", &mut seconds),
        ("--rounds", &mut rounds),
        ("--warm-up", &mut warm_up),
    ];
    let sides = super::parse_numbers(args, USAGE, &mut flags)?;
    let env = super::environment(root)?;
    let mut table = Table::new("tiered");
    for side in sides {
        let mut bench = Bench::start(&env, side)?;
        let idle_mb = bench.cluster.resident_mb(1).ok_or("the node has no resident memory")?;
        bench.fill(megabytes / 8)?;
        let untiered_mb = bench.peak_resident_mb()?;
        let limits = match side {
            Side::Kafka => Limits { min_seconds: warm_up, max_seconds: 2 * warm_up },
            Side::Zwirn => Limits { min_seconds: 1, max_seconds: 1 },
        };
        let window = WINDOW_SECONDS.min(limits.min_seconds);
        let warmed = WarmUp::run(limits, window, || bench.warm(megabytes / 8, window))?;
        let mut figures = bench.measure(megabytes, Duration::from_secs(seconds), rounds)?;
        figures.push(Figure::less("resident memory after the start", "MB", idle_mb as f64));
        figures.push(Figure::less("resident memory at its peak before any topic is tiered", "MB", untiered_mb));
        figures.push(Figure::less("resident memory at its peak", "MB", bench.peak_resident_mb()?));
        figures.extend((side == Side::Kafka).then(|| warmed.figure()));
        table.add(side.name(), figures);
        super::end(bench.cluster)?;
    }
    Ok(vec![table])
}

fn rate(name: &str, bytes: u64, time: Duration) -> Figure {
    Figure::more(name, "MB/s", bytes as f64 / 1e6 / time.as_secs_f64())
}

impl<'a> Bench<'a> {
    fn start(env: &'a Env, side: Side) -> Result<Bench<'a>, String> {
        let plugin = tiered::plugin_for(env, side)?;
        let mut cluster = Cluster::lay_out(env, &format!("bench-tiered-{}", side.name()), 1, &|plan| {
            let node =
                format!("process.roles=broker,controller\n{}{}", plan.static_voters(1), plan.combined_listeners());
            let (store, cache) = (Store::beside(&plan.log_dir), if plugin.is_some() { PLUGIN_CACHE } else { "" });
            format!(
                "{node}{SETTINGS}{}{cache}{}{}",
                store.settings(plugin.as_deref()),
                tiered::SHORT_INTERVALS,
                tiered::ONE_NODE
            )
        })?;
        cluster.format_as(env, side, 1, &[])?;
        super::start_node(&mut cluster, env, side, 1)?;
        cluster.wait_for_brokers(1)?;
        let (store, port) = (Store::beside(&cluster.node(1).log_dir), cluster.node(1).port);
        let bench = Bench { env, cluster, store, port, topics: 0 };
        bench.tool("topics", &format!("--create --topic {PRODUCED}"))?;
        bench.cluster.wait_until_served(PRODUCED)?;
        Ok(bench)
    }

    /// Repeats every phase on small topics for at least this time. Returns the CPU seconds for each GB that was read back.
    fn warm(&mut self, megabytes: u64, seconds: u64) -> Result<f64, String> {
        let (started, mut cpu, mut bytes) = (Instant::now(), 0.0, 0);
        while started.elapsed().as_secs() < seconds {
            self.fill(megabytes)?;
            self.copy()?;
            let before = self.cpu()?;
            bytes += self.produce_during_catch_up(Duration::ZERO, Duration::from_secs(2))?.bytes;
            cpu += self.cpu()? - before;
            self.tool("topics", &format!("--delete --topic {}", self.topic()))?;
            wait_until(LIMIT, "an empty store", || {
                expect(self.store.objects(&self.topic()).is_empty(), || "it has objects".to_owned())
            })?;
        }
        Ok(cpu / (bytes as f64 / 1e9))
    }

    fn measure(&mut self, megabytes: u64, time: Duration, rounds: u64) -> Result<Vec<Figure>, String> {
        self.fill(megabytes)?;
        let mut figures = self.copy()?;
        self.evict_store()?;
        figures.push(Figure::less("first byte of a cold read, median", "ms", self.cold_reads()?));
        // The machine's noise changes within a minute, so the two phases take turns.
        let (mut quiet, mut paced) = (Vec::new(), Vec::new());
        self.tool("configs", &format!("--alter --broker-defaults --add-config {QUOTA_KEY}={}", QUOTA_MB * 1_000_000))?;
        for round in 1..=rounds {
            self.evict_store()?;
            let phases = (self.measure_latency(time)?, self.produce_during_catch_up(LEAD_IN, time)?);
            let (before, during) = (p99_ms(&phases.0.producer), p99_ms(&phases.1.producer));
            println!(
                "round {round}: a producer's p99 is {before:.2} ms when quiet, and {during:.2} ms under the quota"
            );
            quiet.push(phases.0);
            paced.push(phases.1);
        }
        self.tool("configs", &format!("--alter --broker-defaults --delete-config {QUOTA_KEY}"))?;
        self.evict_store()?;
        let (started, before) = (Instant::now(), self.cpu()?);
        let bytes = self.catch_up()?;
        figures.push(rate("catching up from a cold store", bytes, started.elapsed()));
        figures.push(Figure::less("CPU for catching up", "s/GB", (self.cpu()? - before) / (bytes as f64 / 1e9)));
        self.evict_store()?;
        let busy = vec![self.produce_during_catch_up(Duration::ZERO, time)?];
        for (name, phases) in [("quiet", quiet), ("quota", paced), ("no quota", busy)] {
            for phase in phases {
                figures.push(Figure::less(&format!("{name}: p99 of a producer"), "ms", p99_ms(&phase.producer)));
                figures.push(Figure::less(&format!("{name}: p99 of a bare timer"), "ms", p99_ms(&phase.timer)));
                figures.extend((name != "quiet").then(|| rate(&format!("{name}: catching up"), phase.bytes, time)));
            }
        }
        Ok(figures)
    }

    fn measure_latency(&self, time: Duration) -> Result<Phase, String> {
        std::thread::scope(|scope| {
            let timer = scope.spawn(|| client::repeat(time, || Ok(())));
            let producer = client::produce(self.port, PRODUCED, time)?;
            Ok(Phase { producer, timer: timer.join().expect("the timer does not panic")?, bytes: 0 })
        })
    }

    /// Writes a new topic that is not tiered yet, and waits until it is on the disk.
    fn fill(&mut self, megabytes: u64) -> Result<(), String> {
        self.topics += 1;
        let topic = self.topic();
        let segment_bytes = (megabytes * 1_000_000 / PARTITIONS as u64 / SEGMENTS).max(1 << 20);
        let flags = format!("--partitions {PARTITIONS} --config segment.bytes={segment_bytes}");
        self.tool("topics", &format!("--create --topic {topic} {flags}"))?;
        self.cluster.wait_until_served(&topic)?;
        client::fill(&self.cluster, &topic, (segment_bytes * SEGMENTS).div_ceil(BATCH_RECORDS * RECORD_BYTES as u64))?;
        process::run(Command::new("sync"))
    }

    /// Enables tiering. The rate counts from the first object to the last finished copy. The CPU time counts until the local
    /// segments are gone, so it includes Zwirn's verification of each copy.
    fn copy(&self) -> Result<Vec<Figure>, String> {
        let (topic, node) = (self.topic(), self.cluster.node(1));
        let (mut bytes, mut ends) = (0, Vec::new());
        for partition in 0..PARTITIONS {
            let mut files = files_under(&node.log_dir.join(format!("{topic}-{partition}")), ".log");
            ends.push(
                files.pop().and_then(|active| tiered::first_offset(&active)).ok_or("a partition has no segment")?,
            );
            bytes += files.iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum::<u64>();
        }
        let before = self.cpu()?;
        self.tool(
            "configs",
            &format!("--alter --topic {topic} --add-config remote.storage.enable=true,local.retention.bytes=1"),
        )?;
        wait_until(LIMIT, "the first object", || expect(!self.store.objects(&topic).is_empty(), || "none".to_owned()))?;
        let started = Instant::now();
        for (partition, end) in (0..).zip(&ends) {
            wait_until(LIMIT, "a partition to be copied", || {
                let last = wire::list_offset(self.port, &topic, partition, wire::LATEST_TIERED)?;
                expect(last + 1 == *end, || format!("{topic}-{partition} is copied up to {last} of {end}"))
            })?;
        }
        let time = started.elapsed();
        for partition in 0..PARTITIONS {
            wait_until(LIMIT, "local segments to be deleted", || {
                let left = files_under(&node.log_dir.join(format!("{topic}-{partition}")), ".deleted").len();
                let segments = local_segments(node, &topic, partition);
                expect(segments.len() == 1 && left == 0, || format!("{topic}-{partition} has {segments:?}"))
            })?;
        }
        Ok(vec![
            rate("copying", bytes, time),
            Figure::less("CPU for copying", "s/GB", (self.cpu()? - before) / (bytes as f64 / 1e9)),
        ])
    }

    /// Fetches from the middle of every other segment, which nobody has read before. Returns the median time in milliseconds.
    fn cold_reads(&self) -> Result<f64, String> {
        let (topic, mut stream, mut times) = (self.topic(), client::connect(self.port)?, Vec::new());
        for partition in 0..PARTITIONS {
            for segment in self.store.segments(&topic, partition).iter().step_by(2) {
                let offset = segment.offsets.start.midpoint(segment.offsets.end);
                let (request, started) =
                    (wire::fetch_request(&topic, partition, offset, 500, FETCH_BYTES), Instant::now());
                loop {
                    wire::send(&mut stream, 1, 4, &request)?;
                    stream.peek(&mut [0]).map_err(|e| e.to_string())?;
                    let time = started.elapsed();
                    if !wire::fetched(&wire::receive(&mut stream)?)?.is_empty() {
                        times.push(time.as_secs_f64() * 1e3);
                        break;
                    }
                    expect(time < LIMIT, || format!("{topic}-{partition} returns no records at {offset}"))?;
                }
                // Reading ahead must not delay the next measurement.
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        median_of(times).ok_or_else(|| "the store has no segment".to_owned())
    }

    /// The consumers start again at the end.
    fn produce_during_catch_up(&self, lead_in: Duration, time: Duration) -> Result<Phase, String> {
        let (progress, port, topic) = (&CatchUp::default(), self.port, &self.topic());
        std::thread::scope(|scope| {
            let repeat = move |partition| {
                yield_to_all()?;
                while !progress.stop.load(Ordering::Relaxed) {
                    read_remote(port, topic, partition, progress)?;
                }
                Ok(())
            };
            let consumers: Vec<_> = (0..PARTITIONS).map(|partition| scope.spawn(move || repeat(partition))).collect();
            std::thread::sleep(lead_in);
            let (before, phase) = (progress.bytes(), self.measure_latency(time));
            let bytes = progress.bytes() - before;
            progress.stop.store(true, Ordering::Relaxed);
            join(consumers)?;
            Ok(Phase { bytes, ..phase? })
        })
    }

    /// Reads all remote records once, and returns their size.
    fn catch_up(&self) -> Result<u64, String> {
        let (progress, port, topic) = (&CatchUp::default(), self.port, &self.topic());
        std::thread::scope(|scope| {
            let read = |partition| scope.spawn(move || read_remote(port, topic, partition, progress));
            join((0..PARTITIONS).map(read).collect()).map(|()| progress.bytes())
        })
    }

    fn evict_store(&self) -> Result<(), String> {
        process::run(Command::new("sync"))?;
        self.store.objects(&self.topic()).iter().try_for_each(|object| super::evict(object))
    }

    fn topic(&self) -> String {
        format!("history{}", self.topics)
    }

    fn tool(&self, tool: &str, args: &str) -> Result<(), String> {
        self.env.line(&format!("{tool} --bootstrap-server {} {args}", self.cluster.bootstrap()))?.good().map(drop)
    }

    fn cpu(&self) -> Result<f64, String> {
        self.cluster.cpu_seconds(1).ok_or_else(|| "the node does not run".to_owned())
    }

    fn peak_resident_mb(&self) -> Result<f64, String> {
        let pid = *self.cluster.pids().first().ok_or("the node does not run")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).map_err(|e| e.to_string())?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kb = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        kb.map(|kb| kb / 1024.0).ok_or_else(|| format!("process {pid} reports no peak memory"))
    }
}

/// Lets the calling thread use only the CPU time that nobody else wants, as if it ran on another machine.
fn yield_to_all() -> Result<(), String> {
    let thread = fs::read_link("/proc/thread-self").map_err(|error| error.to_string())?;
    let mut command = Command::new("chrt");
    command.args(["--idle", "--pid", "0"]).arg(thread.file_name().unwrap_or_default());
    process::run(command)
}

fn join(consumers: Vec<std::thread::ScopedJoinHandle<'_, Result<(), String>>>) -> Result<(), String> {
    consumers.into_iter().try_for_each(|consumer| consumer.join().expect("a consumer does not panic"))
}

/// Reads a partition from offset 0 to its local start.
fn read_remote(port: u16, topic: &str, partition: i32, progress: &CatchUp) -> Result<(), String> {
    let end = wire::list_offset(port, topic, partition, wire::EARLIEST_LOCAL)?;
    let (mut stream, mut offset, started) = (client::connect(port)?, 0, Instant::now());
    while offset < end && !progress.stop.load(Ordering::Relaxed) {
        expect(started.elapsed() < LIMIT, || format!("{topic}-{partition} was read only up to {offset} of {end}"))?;
        wire::send(&mut stream, 1, 4, &wire::fetch_request(topic, partition, offset, 500, FETCH_BYTES))?;
        let records = wire::fetched(&wire::receive(&mut stream)?)?;
        let mut rest = &records[..];
        while let Some((base_offset, size)) = first_batch(rest) {
            expect(base_offset == offset, || format!("{topic}-{partition} returned {base_offset} for {offset}"))?;
            (offset, rest) = (offset + BATCH_RECORDS as i64, &rest[size..]);
            progress.bytes.fetch_add(size as u64, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Returns the base offset and the size of the first batch, if it is complete.
fn first_batch(records: &[u8]) -> Option<(i64, usize)> {
    let (base_offset, rest) = records.split_first_chunk()?;
    let size = 12 + u32::from_be_bytes(*rest.first_chunk()?) as usize;
    (size <= records.len()).then_some((i64::from_be_bytes(*base_offset), size))
}

fn p99_ms(latencies: &[Duration]) -> f64 {
    let mut latencies = latencies.to_vec();
    latencies.sort_unstable();
    latencies[(latencies.len() - 1) * 99 / 100].as_secs_f64() * 1e3
}
