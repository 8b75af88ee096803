//! `cargo xtask bench cores`: one node's throughput on one CPU, on two, and so on. The clients send precompressed
//! batches, which the node has to decompress, so they use little CPU themselves.

use std::path::Path;
use std::process::Command;
use std::thread::available_parallelism;

use acceptance::cluster::{Cluster, Plan};
use acceptance::env::{Env, Side};
use acceptance::process;

use super::figures::{Figure, load, load_program};
use super::warm_up::{Limits, WarmUp};
use super::{JVM, parse_numbers, table};

const USAGE: &str = "usage: cargo xtask bench cores [--seconds N] [--only kafka|zwirn] [--write]";
const LOAD: &str = "--nodes-are brokers --topic cores --replicas 1 --acks 1 --partitions 100 --connections 200 --batch 16384 --codec gzip";

/// One side's throughput in MB/s for each number of CPUs.
pub type Speeds = Vec<(usize, f64)>;

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let numbers: Vec<&str> = args.iter().copied().filter(|arg| *arg != "--write").collect();
    let mut seconds = 10;
    let sides = parse_numbers(&numbers, USAGE, &mut [("--seconds", &mut seconds)])?;
    let env = Env::new(root)?;
    let program = load_program(root)?;
    let all = available_parallelism().map_err(|e| e.to_string())?.get();
    let steps: Vec<usize> = (0..).map(|power| 1 << power).take_while(|cores| *cores <= all).collect();
    let mut legs = Vec::new();
    for side in sides {
        let mut speeds = Speeds::new();
        for cores in &steps {
            let figures = measure(&env, side, &program, *cores, seconds)?;
            let shown: Vec<String> = figures.iter().map(|f| format!("{} {:.1} {}", f.name, f.value, f.unit)).collect();
            println!("{}, {cores} cores: {}", side.name(), shown.join(", "));
            let speed = figures.iter().find(|figure| figure.name == "produced" && figure.unit == "MB/s");
            speeds.push((*cores, speed.ok_or("load did not report its speed")?.value));
        }
        legs.push((side.name(), speeds));
    }
    if args.contains(&"--write") { table::keep(root, |results| results.set_cores(&legs)) } else { Ok(()) }
}

fn measure(env: &Env, side: Side, program: &Path, cores: usize, seconds: u64) -> Result<Vec<Figure>, String> {
    let settings = |plan: &Plan| {
        format!("process.roles=broker,controller\n{}{}", plan.static_voters(1), plan.combined_listeners())
    };
    let mut cluster = Cluster::lay_out(env, &format!("cores-{}", side.name()), 1, &settings)?;
    cluster.format_as(env, side, 1, &[])?;
    let mut node = Command::new("taskset");
    node.args(["--cpu-list", &format!("0-{}", cores - 1)]);
    match (side, &env.kafka) {
        (Side::Kafka, Ok(kafka)) => {
            let java = kafka.java("kafka.Kafka", &JVM);
            node.arg(java.get_program()).args(java.get_args());
        }
        (Side::Kafka, Err(missing)) => return Err(missing.into()),
        (Side::Zwirn, _) => {
            node.arg(&env.binary).arg("server");
        }
    }
    cluster.start_command(1, node)?;
    cluster.wait_for_brokers(1)?;
    let window = || -> Result<Vec<Figure>, String> {
        let mut command = load(program, "produce", &cluster);
        command.args(LOAD.split(' ')).args(["--seconds", &seconds.to_string(), "--warm-up", "2"]);
        process::output(command)?.lines().map(Figure::parse).collect()
    };
    if side == Side::Kafka {
        // The load saturates the node's processors, so the JIT compiler gets only a part of one.
        let limits = Limits { min_seconds: 180, max_seconds: 360 };
        let warm_up = WarmUp::run(limits, seconds, || {
            let cost = window()?.into_iter().find(|figure| figure.name == "CPU of all nodes" && figure.unit == "s/GB");
            Ok(cost.ok_or("load did not report the CPU time")?.value)
        })?;
        println!("kafka, {cores} cores, warm-up: {warm_up}");
    }
    let figures = window()?;
    super::end(cluster)?;
    Ok(figures)
}
