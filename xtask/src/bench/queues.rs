//! `cargo xtask bench queues`: share consumers drain a backlog of 1,000-byte records, and take over the records of a
//! killed and of a frozen consumer.

use std::path::Path;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::process;

use super::figures::{Figure, load, load_program};
use super::report::Table;
use super::warm_up::{Limits, WarmUp};

const USAGE: &str =
    "usage: cargo xtask bench queues [--seconds N] [--backlog MB] [--warm-up SECONDS] [--only kafka|zwirn]";
/// The heartbeat and assignment intervals only shorten the pauses between two measurements.
pub const SETTINGS: &str = "auto.create.topics.enable=false\ngroup.share.assignment.interval.ms=0\n\
                        group.share.min.heartbeat.interval.ms=1000\ngroup.share.heartbeat.interval.ms=1000\n";
const PARTITIONS: [u32; 2] = [1, 12];
const CONSUMERS: [u32; 3] = [1, 10, 100];
const WINDOW_SECONDS: u64 = 10;

struct Bench<'a> {
    program: &'a Path,
    cluster: Cluster,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut seconds, mut backlog_mb, mut warm_up) = (5, 1_000, Limits::FULL.min_seconds);
    let mut numbers = [("--seconds", &mut seconds), ("--backlog", &mut backlog_mb), ("--warm-up", &mut warm_up)];
    let sides = super::parse_numbers(args, USAGE, &mut numbers)?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let mut table = Table::new("queues");
    for side in sides {
        let bench = Bench { program: &program, cluster: super::start(&env, side, SETTINGS)? };
        bench.fill(&env, backlog_mb)?;
        // Zwirn needs only its internal topics, which one window creates.
        let limits = match side {
            Side::Kafka => Limits { min_seconds: warm_up, max_seconds: warm_up * 2 },
            Side::Zwirn => Limits { min_seconds: 1, max_seconds: 1 },
        };
        let window = WINDOW_SECONDS.min(limits.min_seconds);
        let warmed = WarmUp::run(limits, window, || Ok(bench.drain(12, 10, window)?.last().ok_or("no figure")?.value))?;
        if side == Side::Kafka {
            println!("kafka's warm-up: {warmed}");
        }
        let mut figures = Vec::new();
        for (partitions, consumers) in PARTITIONS.into_iter().flat_map(|p| CONSUMERS.map(|consumers| (p, consumers))) {
            figures.extend(bench.drain(partitions, consumers, seconds)?);
        }
        figures.extend(bench.load("redelivery", "--topic held")?);
        figures.extend((side == Side::Kafka).then(|| warmed.figure()));
        table.add(side.name(), figures);
        super::end(bench.cluster)?;
    }
    Ok(vec![table])
}

impl Bench<'_> {
    fn load(&self, what: &str, args: &str) -> Result<Vec<Figure>, String> {
        let mut command = load(self.program, what, &self.cluster);
        command.args(args.split(' '));
        Figure::parse_all(&process::output(command)?)
    }

    /// The backlogs have one replica, because consumers read only from leaders. The share state has three.
    fn fill(&self, env: &Env, megabytes: u64) -> Result<(), String> {
        for partitions in PARTITIONS {
            let topic = format!("--topic jobs-{partitions} --partitions {partitions} --replicas 1");
            self.load(
                "produce",
                &format!("{topic} --connections {partitions} --warm-up 1 --seconds 600 --fill {megabytes}"),
            )?;
        }
        self.cluster.create_topic(env, "held", 1, &[])?;
        let producer = ["console-producer", "--bootstrap-server", &self.cluster.bootstrap(), "--topic", "held"];
        env.zwirn_with_input(&producer, &"job\n".repeat(100))?.good()?;
        process::run(std::process::Command::new("sync"))
    }

    fn drain(&self, partitions: u32, consumers: u32, seconds: u64) -> Result<Vec<Figure>, String> {
        let mut figures =
            self.load("drain", &format!("--topic jobs-{partitions} --readers {consumers} --seconds {seconds}"))?;
        let count = |count: u32, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
        for figure in &mut figures {
            figure.name =
                format!("{}, {}: {}", count(partitions, "partition"), count(consumers, "consumer"), figure.name);
        }
        Ok(figures)
    }
}
