//! `cargo xtask bench cores`: one node's throughput on one CPU, on two, and so on.
//! The clients send precompressed batches, which the node has to decompress, so they use little CPU themselves.

use std::path::Path;
use std::process::Command;
use std::thread::available_parallelism;

use acceptance::cluster::{Cluster, Plan};
use acceptance::env::{Env, Side};
use acceptance::process;

use super::figures::{Figure, load, load_program};
use super::report::Table;
use super::warm_up::{Limits, WarmUp};
use super::{JVM, median_of, parse_numbers};

const USAGE: &str = "usage: cargo xtask bench cores [--seconds N] [--rounds N] [--only kafka|zwirn]";
const LOAD: &str =
    "--nodes-are brokers --topic cores --replicas 1 --acks 1 --partitions 100 --connections 200 --warm-up 2";
const COMPRESSED: &str = "--batch 16384 --codec gzip";

struct Bench<'a> {
    env: &'a Env,
    program: &'a Path,
    seconds: u64,
    rounds: u64,
    all_cores: usize,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut seconds, mut rounds) = (5, 5);
    let sides = parse_numbers(args, USAGE, &mut [("--seconds", &mut seconds), ("--rounds", &mut rounds)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let all_cores = available_parallelism().map_err(|e| e.to_string())?.get();
    let bench = Bench { env: &env, program: &program, seconds, rounds, all_cores };
    let mut table = Table::new("cores");
    for side in sides {
        table.add(side.name(), bench.measure(side)?);
    }
    Ok(vec![table])
}

impl Bench<'_> {
    /// Starts a node for each number of CPUs. They take turns, so that a change in the machine's speed affects all of them.
    fn measure(&self, side: Side) -> Result<Vec<Figure>, String> {
        let mut nodes = Vec::new();
        for cores in (0..).map(|power| 1 << power).take_while(|cores| *cores <= self.all_cores) {
            let cluster = self.start(side, cores)?;
            if side == Side::Kafka {
                // The load saturates the node's processors, so the JIT compiler gets only a part of one.
                let limits = Limits { min_seconds: 180, max_seconds: 360 };
                let window = || Figure::find(&self.window(&cluster)?, "CPU of all nodes", "s/GB");
                println!("kafka, {cores} cores, warm-up: {}", WarmUp::run(limits, self.seconds, window)?);
            }
            nodes.push((cores, cluster, Vec::new()));
        }
        for _ in 0..self.rounds {
            for (.., cluster, windows) in &mut nodes {
                windows.push(self.window(cluster)?);
            }
        }
        let (mut figures, mut speed_of_one) = (Vec::new(), None);
        for (cores, cluster, windows) in nodes {
            let median = |name: &str, unit: &str| {
                let all = windows.iter().map(|figures| Figure::find(figures, name, unit)).collect::<Result<_, _>>()?;
                median_of(all).ok_or_else(|| USAGE.to_owned())
            };
            let mb_per_second = median("produced", "MB/s")?;
            let used_by_clients = median("CPU of the client", "s/GB")? * mb_per_second / 1e3;
            let client_cores = (used_by_clients - (self.all_cores - cores) as f64).max(0.0);
            super::end(cluster)?;
            let name = if cores == 1 { "1 processor".to_owned() } else { format!("{cores} processors") };
            figures.push(Figure::more(&name, "MB/s", mb_per_second));
            let speed = mb_per_second * cores as f64 / (cores as f64 - client_cores);
            let gain = speed / *speed_of_one.get_or_insert(speed);
            if cores > 1 {
                figures.push(Figure::less(&format!("{name}: used by the clients"), "processors", client_cores));
                figures.push(Figure::more(&format!("{name}: gain without the clients' share"), "times", gain));
            }
        }
        Ok(figures)
    }

    fn start(&self, side: Side, cores: usize) -> Result<Cluster, String> {
        let settings = |plan: &Plan| {
            format!(
                "process.roles=broker,controller\nlog.segment.delete.delay.ms=500\nzwirn.network.threads.min={cores}\n{}{}",
                plan.static_voters(1),
                plan.combined_listeners()
            )
        };
        let mut cluster = Cluster::lay_out(self.env, &format!("cores-{}-{cores}", side.name()), 1, &settings)?;
        cluster.format_as(self.env, side, 1, &[])?;
        let mut node = Command::new("taskset");
        node.args(["--cpu-list", &format!("0-{}", cores - 1)]);
        match (side, &self.env.kafka) {
            (Side::Kafka, Ok(kafka)) => {
                let java = kafka.java("kafka.Kafka", JVM);
                node.arg(java.get_program()).args(java.get_args());
                cluster.start_command(1, node)?;
            }
            (Side::Kafka, Err(missing)) => return Err(missing.into()),
            (Side::Zwirn, _) => {
                node.arg(&self.env.binary).arg("server");
                cluster.start_command(1, node)?;
            }
        }
        cluster.wait_for_brokers(1)?;
        Ok(cluster)
    }

    /// Returns the output of `load`.
    fn window(&self, cluster: &Cluster) -> Result<String, String> {
        // A client with the usual priority would preempt the holder of a lock, which a remote one cannot do.
        let mut command = Command::new("chrt");
        command.args(["--idle", "0"]).arg(self.program).args(load(self.program, "produce", cluster).get_args());
        command.args(LOAD.split(' ')).args(COMPRESSED.split(' ')).args(["--seconds", &self.seconds.to_string()]);
        let figures = process::output(command)?;
        super::settle(cluster)?;
        Ok(figures)
    }
}
