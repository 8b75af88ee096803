//! `cargo xtask bench sustained`: a long run under constant load, with rolls, retention, compaction, the scrub and metadata
//! snapshots. Groups read the end of the log, and a consumer reads it from the beginning. Latency and memory must not grow.
//! The run ends with a `kill -9` of all nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use acceptance::batch::Batch;
use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::process::{self, Running};
use acceptance::wire;

use super::figures::{Figure, load, load_program};
use super::median_of;
use super::report::Table;
use super::warm_up::{Limits, WarmUp};

const USAGE: &str = "usage: cargo xtask bench sustained [--minutes N] [--flush] [--only kafka|zwirn]";
/// These settings make retention, compaction and snapshots run within the first minutes.
const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\nauto.create.topics.enable=false\n\
                        log.retention.check.interval.ms=10000\nlog.segment.delete.delay.ms=1000\n\
                        log.cleaner.backoff.ms=5000\nmetadata.log.max.snapshot.interval.ms=60000\n";
const STREAM: &str = "stream";
const PARTITIONS: u32 = 6;
const STREAM_CONFIG: [&str; 4] = ["--config", "segment.bytes=268435456", "--config", "retention.bytes=268435456"];
const COMPACTED: &str = "compacted";
const COMPACTED_CONFIG: [&str; 4] = ["--config", "cleanup.policy=compact", "--config", "segment.bytes=16777216"];
/// The compacted topic gets a ninth of this rate, which leaves 30 MB/s for the other.
const LOAD: &str = "--connections 6 --batch 50000 --rate 34";
const WINDOW_SECONDS: u64 = 30;
const GROUPS: usize = 2;
const REPLAY_MB_PER_SECOND: &str = "60";
/// A replay begins at most this often, because one of a short log ends at once.
const REPLAY_INTERVAL: Duration = Duration::from_secs(15);

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut minutes, flushes) = (15, args.contains(&"--flush"));
    let numbers: Vec<&str> = args.iter().copied().filter(|arg| *arg != "--flush").collect();
    let sides = super::parse_numbers(&numbers, USAGE, &mut [("--minutes", &mut minutes)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let settings = format!("{SETTINGS}{}", if flushes { "log.flush.interval.messages=1\n" } else { "" });
    let mut table = Table::new("sustained");
    for side in sides {
        let mut leg = Leg { env: &env, program: &program, side, cluster: super::start(&env, side, &settings)? };
        leg.warm_up()?;
        let head = format!("{}{}", side.name(), if flushes { " `--flush`" } else { "" });
        table.add(&head, [Figure::more("duration", "minutes", minutes as f64)]);
        table.add(&head, leg.measure(minutes * 60 / WINDOW_SECONDS)?);
        let restart = leg.crash()?.as_secs_f64();
        table.add(&head, [Figure::less("from a start after kill -9 until writes succeed", "s", restart)]);
        super::end(leg.cluster)?;
    }
    Ok(vec![table])
}

struct Leg<'a> {
    env: &'a Env,
    program: &'a Path,
    side: Side,
    cluster: Cluster,
}

struct Window {
    mb_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    cpu_s_per_gb: f64,
    /// The resident memory of the largest node.
    memory_mb: f64,
}

impl Leg<'_> {
    fn load(&self, what: &str, flags: &str) -> Command {
        let mut command = load(self.program, what, &self.cluster);
        command.args(["--partitions", &PARTITIONS.to_string()]).args(flags.split(' '));
        command
    }

    fn warm_up(&self) -> Result<(), String> {
        if self.side == Side::Kafka {
            let warm_up = WarmUp::run(Limits::FULL, WINDOW_SECONDS, || {
                let flags = format!("{LOAD} --readers {GROUPS} --seconds {WINDOW_SECONDS}");
                let output = process::output(self.load("produce", &flags))?;
                super::settle(&self.cluster)?;
                Figure::find(&output, "CPU of all nodes", "s/GB")
            })?;
            println!("kafka: {warm_up}");
        }
        Ok(())
    }

    /// The producers follow no change of leader, so an evacuation of a broker fails the run.
    fn measure(&self, window_count: u64) -> Result<Vec<Figure>, String> {
        self.cluster.create_topic(self.env, STREAM, PARTITIONS, &STREAM_CONFIG)?;
        self.cluster.create_topic(self.env, COMPACTED, 1, &COMPACTED_CONFIG)?;
        let _groups = (0..GROUPS).map(|i| self.consumer(&format!("group-{i}"))).collect::<Result<Vec<_>, _>>()?;
        let flags = format!(
            "{LOAD} --topic {STREAM} --compacted {COMPACTED} --warm-up 8 --seconds {WINDOW_SECONDS} --times {window_count}"
        );
        let (log, (sender, lines)) = (self.cluster.dir.join("load.err"), mpsc::channel());
        let (_producers, _) = Running::heard(self.load("produce", &flags), &log, move |line| drop(sender.send(line)))?;
        let (mut replay, mut replay_began) = (self.replay()?, Instant::now());
        let (mut windows, mut output) = (Vec::new(), String::new());
        println!("{}\nsecond  MB/s  p50, ms  p99, ms  CPU, s/GB  memory, MB", self.side.name());
        loop {
            match lines.recv_timeout(Duration::from_secs(1)) {
                Ok(line) => output += &(line + "\n"),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
            if let Some(status) = replay.0.try_wait().map_err(|e| e.to_string())?
                && replay_began.elapsed() >= REPLAY_INTERVAL
            {
                expect(status.success(), || "the consumer of old records has failed".to_owned())?;
                (replay, replay_began) = (self.replay()?, Instant::now());
            }
            // This figure is the last one of each window.
            if Figure::find(&output, "acknowledged p99", "ms").is_ok() {
                windows.push(self.window(windows.len() as u64 + 1, &std::mem::take(&mut output))?);
            }
        }
        let failure = || std::fs::read_to_string(&log).unwrap_or_default();
        expect(windows.len() as u64 == window_count, failure)?;
        let all = |value: fn(&Window) -> f64| windows.iter().map(value);
        let median = |value| median_of(all(value).collect()).unwrap_or(f64::NAN);
        let mut figures = vec![
            Figure::more("rate of the median half minute", "MB/s", median(|w| w.mb_per_second)),
            Figure::less("p50 of the median half minute", "ms", median(|w| w.p50_ms)),
            Figure::less("p99 of the first half minute", "ms", windows[0].p99_ms),
            Figure::less("p99 of the median half minute", "ms", median(|w| w.p99_ms)),
            Figure::less("p99 of the worst half minute", "ms", all(|w| w.p99_ms).fold(0.0, f64::max)),
        ];
        figures.extend(Figure::parse_all(&output)?);
        figures.extend([
            Figure::less("CPU of all nodes", "s/GB", all(|w| w.cpu_s_per_gb).sum::<f64>() / window_count as f64),
            Figure::less("most memory of a node", "MB", all(|w| w.memory_mb).fold(0.0, f64::max)),
            Figure::less("uncommitted by the slower group at the end", "records", self.lag()? as f64),
        ]);
        Ok(figures)
    }

    fn window(&self, number: u64, output: &str) -> Result<Window, String> {
        let value = |name, unit| Figure::find(output, name, unit);
        let (p50_ms, p99_ms) = (value("acknowledged p50", "ms")?, value("acknowledged p99", "ms")?);
        let (rate, cpu_s_per_gb) = (value("produced", "MB/s")?, value("CPU of all nodes", "s/GB")?);
        let memory_mb = (1..=3).filter_map(|id| self.cluster.resident_mb(id)).max().unwrap_or(0) as f64;
        let second = number * WINDOW_SECONDS;
        println!("{second:>6}{rate:>6.1}{p50_ms:>9.2}{p99_ms:>9.2}{cpu_s_per_gb:>11.1}{memory_mb:>12}");
        Ok(Window { mb_per_second: rate, p50_ms, p99_ms, cpu_s_per_gb, memory_mb })
    }

    fn replay(&self) -> Result<Running, String> {
        spawn(self.load("replay", &format!("--topic {STREAM} --rate {REPLAY_MB_PER_SECOND}")))
    }

    fn consumer(&self, group: &str) -> Result<Running, String> {
        let mut command = Command::new(&self.env.binary);
        command.args(["consumer-perf-test", "--bootstrap-server", &self.cluster.bootstrap(), "--topic", STREAM]);
        command.args(["--group", group, "--num-records", "1000000000000", "--timeout", "60000"]);
        command.args(["--command-property", "auto.commit.interval.ms=1000"]);
        spawn(command)
    }

    /// Returns the largest lag of any group. All groups must exist.
    fn lag(&self) -> Result<u64, String> {
        let what = format!("consumer-groups --bootstrap-server {} --describe --all-groups", self.cluster.bootstrap());
        let output = self.env.line(&what)?.good()?;
        let mut lags: BTreeMap<&str, u64> = BTreeMap::new();
        for line in output.stdout.lines().filter(|line| line.starts_with("group-")) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let lag = fields.get(5).and_then(|lag| lag.parse::<u64>().ok());
            *lags.entry(fields[0]).or_default() += lag.ok_or_else(|| format!("no lag: {line}"))?;
        }
        expect(lags.len() == GROUPS, || format!("{} of {GROUPS} groups are there", lags.len()))?;
        Ok(lags.into_values().max().unwrap_or(0))
    }

    /// Kills all nodes, and returns the time from their start until every partition has acknowledged a record.
    fn crash(&mut self) -> Result<Duration, String> {
        (1..=3).try_for_each(|id| self.cluster.kill(id))?;
        let began = Instant::now();
        (1..=3).try_for_each(|id| super::start_node(&mut self.cluster, self.env, self.side, id))?;
        wait_until(Duration::from_secs(300), "writes to succeed", || {
            let partitions = self.cluster.metadata(STREAM)?.partitions;
            expect(!partitions.is_empty(), || format!("{STREAM} is unknown"))?;
            partitions.iter().try_for_each(|partition| {
                expect(partition.leader > 0, || format!("partition {} has no leader", partition.index))?;
                let request = wire::produce_request(STREAM, partition.index, &Batch::good().bytes());
                let (code, _) =
                    wire::produced(&wire::request(self.cluster.node(partition.leader).port, 0, 8, &request)?)?;
                expect(code == 0, || format!("partition {} answers with error {code}", partition.index))
            })
        })?;
        Ok(began.elapsed())
    }
}

fn spawn(mut command: Command) -> Result<Running, String> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    child.map(Running).map_err(|e| format!("{}: {e}", command.get_program().display()))
}
