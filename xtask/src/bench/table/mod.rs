//! `cargo xtask bench [NAME…]` generates the benchmark page. Apache Kafka, Zwirn and the floor run the same workloads,
//! one cluster at a time.

mod page;
mod plot;
mod results;
mod subject;
mod workloads;

use std::path::{Path, PathBuf};

use acceptance::env::Env;
use acceptance::process::target_dir;

use super::figures;
use super::warm_up::Limits;
pub use results::{Kills, Results};
use subject::{Peer, Subject};
use workloads::{WORKLOADS, Workload};

const USAGE: &str = "\
usage: cargo xtask bench [NAME]... [--quick] [--rounds N] [--seconds N] [--partitions N] [--write]
       cargo xtask bench page      regenerates docs/benchmarks.md from the stored figures";
/// The durations and sizes of a run.
pub struct Scale {
    rounds: usize,
    /// The duration of each measurement.
    seconds: u64,
    /// A new Apache Kafka cluster first gets small requests for this many seconds.
    jvm_preheat: u64,
    /// Apache Kafka then warms up on each workload within these limits.
    jvm_warm_up: Limits,
    /// The size of the cold topic that is read while producers run.
    cold_mb: u64,
    /// The partition count of the many-partitions workload.
    partitions: u32,
}

struct Options {
    names: Vec<String>,
    scale: Scale,
    /// Whether to update the page in docs.
    is_written: bool,
}

fn names() -> String {
    WORKLOADS.iter().map(|workload| workload.name).collect::<Vec<_>>().join(", ")
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    if args == ["page"] {
        // Renders the page from the figures in docs/benchmarks.json.
        let dir = root.join("docs");
        return write(&dir, &Results::read(&dir));
    }
    let options = parse(args)?;
    let is_chosen = |w: &&Workload| options.names.is_empty() || options.names.iter().any(|name| name == w.name);
    let chosen: Vec<&Workload> = WORKLOADS.iter().filter(is_chosen).collect();
    let env = Env::new(root)?;
    let programs = figures::programs(root)?;
    let dir = if options.is_written { root.join("docs") } else { target_dir(root).join("bench") };
    let command = format!("cargo xtask bench {}", args.join(" ")).trim_end().replace(" --write", "");
    let mut results = Results::read(&dir);
    results.begin(&chosen, &command)?;
    super::produce::touch_memory(4 << 30);
    let mut peers = vec![Peer::Kafka, Peer::Zwirn, Peer::Floor];
    if let Err(missing) = &env.kafka {
        println!("without Apache Kafka: {missing}");
        peers.retain(|peer| *peer != Peer::Kafka);
    }
    let (repeatable, others): (Vec<&Workload>, Vec<_>) = chosen.iter().partition(|workload| workload.is_repeatable());
    let scale = &options.scale;
    let mut clusters = vec![(&repeatable, scale.rounds)];
    clusters.extend(std::iter::repeat_n((&others, 1), scale.rounds));
    for (workloads, rounds) in clusters {
        for peer in &peers {
            let measured = measure(&env, &programs, *peer, workloads, rounds, scale, &mut results);
            // A failure keeps the figures that were measured before it.
            write(&dir, &results)?;
            measured?;
        }
    }
    println!("\n{}", page::table(&results));
    println!("{}", dir.join("benchmarks.md").display());
    Ok(())
}

/// Adds another benchmark's results to the page in docs.
pub fn keep(root: &Path, found: impl FnOnce(&mut Results) -> Result<(), String>) -> Result<(), String> {
    let dir = root.join("docs");
    let mut results = Results::read(&dir);
    found(&mut results)?;
    write(&dir, &results)
}

/// Starts one cluster and measures each workload on it `rounds` times.
fn measure(
    env: &Env,
    programs: &Path,
    peer: Peer,
    chosen: &[&Workload],
    rounds: usize,
    scale: &Scale,
    results: &mut Results,
) -> Result<(), String> {
    let chosen: Vec<&&Workload> =
        chosen.iter().filter(|workload| peer != Peer::Floor || workload.has_floor()).collect();
    if chosen.is_empty() {
        return Ok(());
    }
    println!("{}", peer.name());
    let mut subject = Subject::start(env, programs, peer)?;
    if peer == Peer::Kafka {
        subject.preheat(scale.jvm_preheat)?;
    }
    for workload in chosen {
        let failed = |e: String| format!("{}: {e}", workload.name);
        let mut rate = results.rate(workload.name).or(workload.rate);
        for warm_up in workload.warm_up(&subject, scale, rate).map_err(failed)? {
            println!("    {:<12} warm-up: {warm_up}", workload.name);
            results.add_warm_up(workload.name, &warm_up);
        }
        for _ in 0..rounds {
            let mut figures = workload.run(&mut subject, scale, rate).map_err(failed)?;
            if results.rate(workload.name).is_none() {
                // Ratios need a rate that both sides sustain. The first side measured sets it for all.
                while let Some(less) = rate.map(|rate| rate / 2).filter(|rate| *rate > 0 && figures.contains(&None)) {
                    rate = Some(less);
                    figures = workload.run(&mut subject, scale, rate).map_err(failed)?;
                }
                results.set_rate(workload.name, rate);
            }
            for (figure, value) in workload.figures.iter().zip(figures) {
                let shown = value.map_or_else(|| "too slow".to_owned(), |value| format!("{value:.2}"));
                println!("    {:<12} {:<45} {shown:>10} {}", workload.name, figure.what, figure.unit);
                results.add(workload.name, figure, peer, value);
            }
        }
    }
    subject.end()
}

fn write(dir: &Path, results: &Results) -> Result<(), String> {
    std::fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let files = [
        ("benchmarks.json", results.to_json()),
        ("benchmarks.md", page::page(results)),
        ("benchmarks-kafka.svg", plot::beside_kafka(results)),
        ("benchmarks-floor.svg", plot::beside_floor(results)),
    ];
    for (name, text) in files {
        let path: PathBuf = dir.join(name);
        std::fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display()))?;
    }
    Ok(())
}

fn parse(args: &[&str]) -> Result<Options, String> {
    let full = Scale {
        rounds: 3,
        seconds: 10,
        jvm_preheat: 120,
        jvm_warm_up: Limits::FULL,
        cold_mb: 8_000,
        partitions: 10_000,
    };
    let quick =
        Scale { rounds: 1, seconds: 3, jvm_preheat: 30, jvm_warm_up: Limits::QUICK, cold_mb: 1_000, partitions: 1_000 };
    let mut options = Options { names: Vec::new(), scale: full, is_written: args.contains(&"--write") };
    if args.contains(&"--quick") {
        options.scale = quick;
    }
    let mut rest = args.iter().filter(|arg| !["--quick", "--write"].contains(*arg));
    while let Some(arg) = rest.next() {
        let mut number = || rest.next().and_then(|n| n.parse::<u32>().ok()).filter(|n| *n > 0).ok_or(USAGE);
        match *arg {
            "--rounds" => options.scale.rounds = number()? as usize,
            "--seconds" => options.scale.seconds = u64::from(number()?),
            "--partitions" => options.scale.partitions = number()?,
            name if WORKLOADS.iter().any(|workload| workload.name == name) => options.names.push(name.to_owned()),
            other => return Err(format!("{other}: unknown. {USAGE}\nworkloads: {}", names())),
        }
    }
    Ok(options)
}
