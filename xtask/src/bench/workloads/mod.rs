//! `cargo xtask bench [NAME…]` measures the main table. Apache Kafka, Zwirn and the floor take turns with the same
//! workloads, so that a change in the machine's speed affects all of them.

mod catalog;
mod subject;

use std::path::Path;

use super::figures;
use super::report::{Report, Results, Run, workload_figures};
use super::warm_up::Limits;
pub use catalog::{Figure, WORKLOADS, Workload};
pub use subject::Peer;
use subject::Subject;

const USAGE: &str = "usage: cargo xtask bench [NAME]... [--quick] [--rounds N] [--seconds N] [--partitions N]";
/// Apache Kafka repeats this many windows of a workload in which it has missed the rate. The others repeat none.
const KAFKA_REPEATS: u32 = 2;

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
}

fn names() -> String {
    WORKLOADS.iter().map(|workload| workload.name).collect::<Vec<_>>().join(", ")
}

pub fn run(root: &Path, args: &[&str], run: &Run, report: &mut Report) -> Result<(), String> {
    let options = parse(args)?;
    let is_chosen = |w: &&Workload| options.names.is_empty() || options.names.iter().any(|name| name == w.name);
    let chosen: Vec<&Workload> = WORKLOADS.iter().filter(is_chosen).collect();
    let env = super::environment(root)?;
    let programs = figures::programs(root)?;
    super::produce::touch_memory(4 << 30);
    let mut peers = vec![Peer::Kafka, Peer::Zwirn, Peer::Floor];
    if let Err(missing) = &env.kafka {
        println!("without Apache Kafka: {missing}");
        peers.retain(|peer| *peer != Peer::Kafka);
    }
    let start = |peer: &Peer| Subject::start(&env, &programs, *peer);
    let mut subjects = peers.iter().map(start).collect::<Result<Vec<_>, _>>()?;
    if let Some(kafka) = subjects.iter_mut().find(|subject| subject.peer == Peer::Kafka) {
        kafka.preheat(options.scale.jvm_preheat)?;
    }
    for workload in chosen {
        report.results.begin(workload, run);
        measure(workload, &mut subjects, &options.scale, &mut report.results)
            .map_err(|e| format!("{}: {e}", workload.name))?;
        // A later failure keeps these figures.
        report.save()?;
    }
    subjects.into_iter().try_for_each(Subject::end)?;
    println!("\n{}", workload_figures(&report.results));
    Ok(())
}

/// Measures all rounds of a workload. Apache Kafka is the first subject, if it takes part.
fn measure(workload: &Workload, all: &mut [Subject<'_>], scale: &Scale, results: &mut Results) -> Result<(), String> {
    let mut subjects: Vec<_> = all.iter_mut().filter(|one| one.peer != Peer::Floor || workload.has_floor()).collect();
    let mut rate = workload.rate;
    for subject in &mut subjects {
        workload.create_topic(subject)?;
        for warm_up in workload.warm_up(subject, scale, rate)? {
            note_warm_up(workload, warm_up.to_string(), results);
        }
    }
    if !workload.is_interleaved() {
        // Apache Kafka comes last, because its idle partitions would take CPU from Zwirn's rounds.
        for subject in subjects.iter_mut().rev() {
            for figures in workload.run_all_rounds(subject, scale)? {
                record(workload, subject.peer, figures.into_iter().map(Some).collect(), results);
            }
        }
        return Ok(());
    }
    let mut repeats = 0;
    for round in 0..scale.rounds {
        for subject in &mut subjects {
            let mut figures = workload.run_round(subject, scale, rate)?;
            while subject.peer == Peer::Kafka && figures.contains(&None) {
                match rate.filter(|rate| round == 0 && *rate > 1) {
                    _ if repeats < KAFKA_REPEATS => repeats += 1,
                    // Ratios need a rate that both sides sustain.
                    Some(too_high) => (rate, repeats) = (Some(too_high / 2), 0),
                    None => break,
                }
                figures = workload.run_round(subject, scale, rate)?;
            }
            record(workload, subject.peer, figures, results);
        }
    }
    if repeats > 0 {
        note_warm_up(workload, format!("repeated rounds: {repeats}"), results);
    }
    results.set_rate(workload.name, rate);
    subjects.into_iter().try_for_each(|subject| workload.delete_topic(subject))
}

fn note_warm_up(workload: &Workload, text: String, results: &mut Results) {
    println!("{:<12} kafka  {text}", workload.name);
    results.add_warm_up(workload.name, text);
}

fn record(workload: &Workload, peer: Peer, values: Vec<Option<f64>>, results: &mut Results) {
    for (figure, value) in workload.figures.iter().zip(values) {
        let shown = value.map_or_else(|| "too slow".to_owned(), |value| format!("{value:.2}"));
        println!("{:<12} {:<6} {:<45} {shown:>10} {}", workload.name, peer.name(), figure.what, figure.unit);
        results.add(workload.name, figure, peer, value);
    }
}

fn parse(args: &[&str]) -> Result<Options, String> {
    let full = Scale {
        rounds: 3,
        seconds: 6,
        jvm_preheat: 120,
        jvm_warm_up: Limits::FULL,
        cold_mb: 8_000,
        partitions: 10_000,
    };
    let quick =
        Scale { rounds: 1, seconds: 3, jvm_preheat: 30, jvm_warm_up: Limits::QUICK, cold_mb: 1_000, partitions: 1_000 };
    let mut options = Options { names: Vec::new(), scale: full };
    if args.contains(&"--quick") {
        options.scale = quick;
    }
    let mut rest = args.iter().filter(|arg| **arg != "--quick");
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
