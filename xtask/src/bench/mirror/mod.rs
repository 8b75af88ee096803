//! `cargo xtask bench mirror`: MirrorMaker 2 and a mirror copy the same load between two Zwirn nodes, directly and over a
//! slow link. docs/benchmarks.md has the method.

mod load;
mod mirror_maker;
mod proxy;
mod switchover;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::ports::free_ports;
use acceptance::process::{self, Running};

use self::load::Load;
use self::proxy::DelayProxy;
use super::figures::Figure;
use super::report::Table;
use super::warm_up::{Limits, WarmUp};

const USAGE: &str =
    "usage: cargo xtask bench mirror [--rate MB] [--backlog MB] [--seconds N] [--warm-up SECONDS] [--only kafka|zwirn]";
const TOPIC: &str = "mirrored";
const PARTITIONS: i32 = 6;
const LIMIT: Duration = Duration::from_secs(120);
const ROUND_TRIP: Duration = Duration::from_millis(100);
const SETTINGS: &str = "auto.create.topics.enable=false\ngroup.initial.rebalance.delay.ms=0\n";

struct Options {
    mb_per_second: u64,
    backlog_mb: u64,
    seconds: u64,
    warm_up_seconds: u64,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let mut options = Options { mb_per_second: 50, backlog_mb: 1_500, seconds: 10, warm_up_seconds: 60 };
    let mut flags = [
        ("--rate", &mut options.mb_per_second),
        ("--backlog", &mut options.backlog_mb),
        ("--seconds", &mut options.seconds),
        ("--warm-up", &mut options.warm_up_seconds),
    ];
    let sides = super::parse_numbers(args, USAGE, &mut flags)?;
    let (env, mut table) = (super::environment(root)?, Table::new("mirror"));
    for side in &sides {
        let copier = if *side == Side::Kafka { "MirrorMaker" } else { "mirror" };
        for (link, is_delayed) in [("direct", false), ("100 ms", true)] {
            let head = format!("{copier}, {link}");
            println!("{head}");
            let leg = Leg::start(root, &env, *side, is_delayed)?;
            table.add(&head, leg.measure(&env, &options)?);
            drop(leg.mirror_maker);
            [leg.destination, leg.source].into_iter().try_for_each(super::end)?;
        }
    }
    if sides.contains(&Side::Zwirn) {
        table.add("mirror, direct", switchover::measure(&env)?);
    }
    Ok(vec![table])
}

fn tool(env: &Env, cluster: &Cluster, line: &str) -> Result<(), String> {
    env.line(&format!("{line} --bootstrap-server {}", cluster.bootstrap()))?.good().map(drop)
}

/// Runs a thread for each partition.
fn each_partition<T: Send>(work: impl Fn(i32) -> Result<T, String> + Sync) -> Result<Vec<T>, String> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..PARTITIONS).map(|partition| scope.spawn(move || work(partition))));
        threads.into_iter().map(|thread| thread.join().expect("a client does not panic")).collect()
    })
}

struct Leg {
    mirror_maker: Option<Running>,
    source: Cluster,
    destination: Cluster,
    _proxy: DelayProxy,
}

impl Leg {
    fn start(root: &Path, env: &Env, side: Side, is_delayed: bool) -> Result<Leg, String> {
        let ports = free_ports(2)?;
        let (front, back) = (ports[0], ports[1]);
        let proxy = DelayProxy::start(front, back, ROUND_TRIP / 2)?;
        let source = Cluster::serving(env, Side::Zwirn, "bench-mirror-a", 1, &|plan| {
            let (local, controller) =
                (format!("PLAINTEXT://127.0.0.1:{}", plan.client_port()), plan.controller_port(1));
            format!(
                "listeners={local},REMOTE://127.0.0.1:{back},CONTROLLER://127.0.0.1:{controller}\n\
                 advertised.listeners={local},REMOTE://127.0.0.1:{front}\n\
                 listener.security.protocol.map=PLAINTEXT:PLAINTEXT,REMOTE:PLAINTEXT,CONTROLLER:PLAINTEXT\n{SETTINGS}"
            )
        })?;
        let destination = Cluster::start_second(env, "bench-mirror-b", 1, SETTINGS)?;
        tool(env, &source, &format!("topics --create --topic {TOPIC} --partitions {PARTITIONS}"))?;
        source.wait_until_served(TOPIC)?;
        let from = if is_delayed { format!("127.0.0.1:{front}") } else { source.bootstrap() };
        let mirror_maker = match side {
            Side::Kafka => Some(mirror_maker::start(root, &from, &destination)?),
            Side::Zwirn => tool(env, &destination, &format!("mirror create dr --from {from}")).map(|()| None)?,
        };
        Ok(Leg { mirror_maker, source, destination, _proxy: proxy })
    }

    fn measure(&self, env: &Env, options: &Options) -> Result<Vec<Figure>, String> {
        let load = Load::new(&self.source, &self.destination, options.mb_per_second, options.seconds);
        super::client::fill(&self.source, TOPIC, 1)?;
        load.wait_for_copy()?;
        let limits = match self.mirror_maker {
            Some(_) => Limits { min_seconds: options.warm_up_seconds, max_seconds: options.warm_up_seconds * 3 / 2 },
            None => Limits { min_seconds: 1, max_seconds: 1 },
        };
        let warm_up = WarmUp::run(limits, options.seconds, || Ok(self.cpu_per_gb(&load)?.iter().sum()))?;
        if self.mirror_maker.is_some() {
            println!("    warm-up: {warm_up}");
        }
        let [source, destination, mirror_maker] = self.cpu_per_gb(&load)?;
        let memory: u64 = self.pids()[1..].iter().flatten().filter_map(|pid| process::resident_mb(*pid)).sum();
        let lags = load.lags()?;
        let lag_ms = |share: f64| lags[((lags.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e3;
        let top_rate = load.drain_rate(options.backlog_mb, |is_paused| self.set_paused(env, is_paused))?;
        let mut figures = vec![
            Figure::less("CPU of the destination and MirrorMaker", "s/GB", destination + mirror_maker),
            Figure::less("CPU of the destination alone", "s/GB", destination),
            Figure::less("CPU of the source, with the producers' requests", "s/GB", source),
            Figure::less("resident memory of the destination and MirrorMaker", "MB", memory as f64),
            Figure::less("lag p50", "ms", lag_ms(0.5)),
            Figure::less("lag p99", "ms", lag_ms(0.99)),
            Figure::more("top rate", "MB/s", top_rate),
        ];
        figures.extend(self.mirror_maker.is_some().then(|| warm_up.figure()));
        Ok(figures)
    }

    /// Returns the process ids of the source, the destination and MirrorMaker.
    fn pids(&self) -> [Option<u32>; 3] {
        [self.source.pids().pop(), self.destination.pids().pop(), self.mirror_maker.as_ref().map(|java| java.0.id())]
    }

    /// Runs a window without consumers, and returns the cost for each of [`Leg::pids`].
    fn cpu_per_gb(&self, load: &Load<'_>) -> Result<[f64; 3], String> {
        let sample = || self.pids().map(|pid| pid.and_then(process::cpu_seconds).unwrap_or(0.0));
        let (before, megabytes, after) = (sample(), load.run_window()?, sample());
        process::run(Command::new("sync"))?;
        Ok(std::array::from_fn(|i| (after[i] - before[i]) * 1e3 / megabytes))
    }

    fn set_paused(&self, env: &Env, is_paused: bool) -> Result<(), String> {
        let Some(java) = &self.mirror_maker else {
            return tool(env, &self.destination, if is_paused { "mirror pause dr" } else { "mirror resume dr" });
        };
        let mut kill = Command::new("kill");
        kill.arg(if is_paused { "-STOP" } else { "-CONT" }).arg(java.0.id().to_string());
        process::run(kill)
    }
}
