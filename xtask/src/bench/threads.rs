//! `cargo xtask bench threads`: what it costs that threads share one node, and whether their locks are independent.
//!
//! One cluster whose nodes use all processors takes turns with one cluster for each processor, whose nodes have only that one.
//! Both get one load for each processor.

use std::path::Path;
use std::process::Command;
use std::thread::{available_parallelism, scope};
use std::time::Instant;

use acceptance::cluster::{Cluster, Plan};
use acceptance::env::{Env, Side};
use acceptance::ports::free_ports;
use acceptance::process;
use acceptance::stories::http_get;

use super::figures::{Figure, load, load_program};
use super::parse_numbers;
use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench threads [--seconds N] [--rounds N]";
/// Each load's name on the page, its number of replicas and nodes, and its arguments.
const LOADS: [(&str, usize, &str); 3] = [
    ("three replicas, wide", 3, WIDE),
    ("one replica, wide", 1, WIDE),
    ("one replica, 1 KB", 1, "--acks 1 --batch 1000"),
];
const WIDE: &str = "--acks all --readers 2 --width 8 --batch 2500";
const COMMON: &str = "--partitions 96 --connections 48 --warm-up 3";
/// In a fixed order, the connections catch up with each other and then queue for the same few partitions.
const SLEEPING_LOAD: &str = "--replicas 1 --acks 1 --batch 100 --partitions 1000 --connections 256 --order random";
const SLEEPING_THREADS: usize = 32;

/// The pauses of the shared node that had the longest.
#[derive(Default)]
struct Pauses {
    per_second: f64,
    /// Their share of the time.
    share: f64,
    /// The same without the wait for the other threads to stop.
    work_share: f64,
}

struct Subject {
    cluster: Cluster,
    /// The processors of its nodes and its clients, for `taskset`.
    cpus: String,
    http: Vec<String>,
}

/// The sum over the loads of one round.
#[derive(Default)]
struct Window {
    mb_per_second: f64,
    node_cores: f64,
    pauses: Pauses,
}

struct Bench<'a> {
    env: &'a Env,
    program: &'a Path,
    seconds: u64,
    rounds: u64,
    cores: usize,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut seconds, mut rounds) = (4, 5);
    parse_numbers(args, USAGE, &mut [("--seconds", &mut seconds), ("--rounds", &mut rounds)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let cores = available_parallelism().map_err(|e| e.to_string())?.get();
    let bench = Bench { env: &env, program: &program, seconds, rounds, cores };
    let (mut sharing, mut sleeping) = (Table::new("threads"), Table::new("sleeping appends"));
    for (name, nodes, arguments) in LOADS {
        sharing.add(name, bench.compare(name, nodes, arguments)?);
    }
    let (one, many) = (bench.sleeping_rate(1)?, bench.sleeping_rate(SLEEPING_THREADS)?);
    for (head, rate) in [("1 thread".to_owned(), one), (format!("{SLEEPING_THREADS} threads"), many)] {
        sleeping.add(&head, [Figure::more("appends", "1/s", rate), Figure::more("gain", "times", rate / one)]);
    }
    Ok(vec![sharing, sleeping])
}

impl Bench<'_> {
    /// Returns the figures of all rounds.
    fn compare(&self, name: &str, nodes: usize, arguments: &str) -> Result<Vec<Figure>, String> {
        let arguments = format!("{COMMON} --replicas {nodes} {arguments}");
        let shared = [self.start(nodes, 0..self.cores, None)?];
        let independent =
            (0..self.cores).map(|cpu| self.start(nodes, cpu..cpu + 1, None)).collect::<Result<Vec<_>, _>>()?;
        let mut figures = Vec::new();
        for round in 1..=self.rounds {
            let (one, many) = (self.window(&shared, &arguments)?, self.window(&independent, &arguments)?);
            println!(
                "{name}, round {round}: shared {:.0} MB/s on {:.2} cores, {:.2} % paused; independent {:.0} MB/s on {:.2} cores",
                one.mb_per_second,
                one.node_cores,
                one.pauses.share * 100.0,
                many.mb_per_second,
                many.node_cores
            );
            let rate = one.mb_per_second / many.mb_per_second * 100.0;
            figures.extend([
                Figure::more("produced", "MB/s", one.mb_per_second),
                Figure::more("rate against independent nodes", "%", rate),
                Figure::more("bytes for each CPU second against them", "%", rate * many.node_cores / one.node_cores),
                Figure::less("time in pauses", "%", one.pauses.share * 100.0),
                Figure::less("the same without the wait for other threads", "%", one.pauses.work_share * 100.0),
                Figure::less("pauses", "1/s", one.pauses.per_second),
            ]);
        }
        shared.into_iter().chain(independent).try_for_each(|subject| super::end(subject.cluster))?;
        Ok(figures)
    }

    /// Returns the appends a second of one node on which each of them sleeps for 1 ms.
    fn sleeping_rate(&self, threads: usize) -> Result<f64, String> {
        let subject = self.start(1, 0..self.cores, Some(threads))?;
        let figures = self.load(&subject, SLEEPING_LOAD, 0)?;
        super::end(subject.cluster)?;
        Figure::find(&figures, "produced", "records/s")
    }

    fn start(
        &self,
        nodes: usize,
        cpus: std::ops::Range<usize>,
        sleeping_threads: Option<usize>,
    ) -> Result<Subject, String> {
        let threads = sleeping_threads.unwrap_or(cpus.len());
        let cpus = format!("{}-{}", cpus.start, cpus.end - 1);
        let settings = |plan: &Plan| {
            format!(
                "process.roles=broker,controller\nlog.segment.delete.delay.ms=500\nzwirn.network.threads.min={threads}\n\
                 num.replica.fetchers={threads}\nnum.io.threads={threads}\n{}{}",
                plan.static_voters(nodes),
                plan.combined_listeners()
            )
        };
        let mut cluster = Cluster::lay_out(self.env, &format!("threads-{cpus}-{threads}"), nodes, &settings)?;
        let http: Vec<String> = free_ports(nodes)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for (id, address) in (1..).zip(&http) {
            cluster.format_as(self.env, Side::Zwirn, id, &[])?;
            let mut node = pinned(&cpus, &self.env.binary);
            node.arg("server");
            if sleeping_threads.is_some() {
                // A sleeping thread does not look busy, so it would hand nothing over.
                node.env("ZWIRN_SLOW_APPENDS", "1")
                    .envs((threads > 1).then(|| ("ZWIRN_FORCE_THREADS", threads.to_string())));
            }
            cluster.start_with(id, node, &["--http-listen", address])?;
        }
        cluster.wait_for_brokers(nodes)?;
        Ok(Subject { cluster, cpus, http })
    }

    /// Runs one load for each processor, spread over the subjects.
    fn window(&self, subjects: &[Subject], arguments: &str) -> Result<Window, String> {
        let (pauses, outputs) = scope(|scope| {
            let run =
                |number: usize| scope.spawn(move || self.load(&subjects[number % subjects.len()], arguments, number));
            let loads: Vec<_> = (0..self.cores).map(run).collect();
            (
                self.pauses(&subjects[0]),
                loads.into_iter().map(|load| load.join().expect("no load panics")).collect::<Vec<_>>(),
            )
        });
        let mut window = Window { pauses: pauses?, ..Window::default() };
        for figures in outputs {
            let figures = figures?;
            let mb_per_second = Figure::find(&figures, "produced", "MB/s")?;
            window.mb_per_second += mb_per_second;
            // Each load reports the CPU of its whole cluster.
            let cluster_cores = Figure::find(&figures, "CPU of all nodes", "s/GB")? * mb_per_second / 1e3;
            window.node_cores += cluster_cores * subjects.len() as f64 / self.cores as f64;
        }
        subjects.iter().try_for_each(|subject| super::settle(&subject.cluster))?;
        Ok(window)
    }

    /// Samples the nodes after the loads' warm-up and before their end.
    fn pauses(&self, subject: &Subject) -> Result<Pauses, String> {
        let sample_after = |seconds: f64| {
            std::thread::sleep(std::time::Duration::from_secs_f64(seconds));
            subject
                .http
                .iter()
                .map(|address| Ok((pause_counters(address)?, Instant::now())))
                .collect::<Result<Vec<_>, String>>()
        };
        let (before, after) = (sample_after(3.5)?, sample_after(self.seconds as f64 * 0.8)?);
        let of_nodes = before.iter().zip(after).map(|((first, at), (last, until))| {
            let [per_second, share, work_share] =
                std::array::from_fn(|i| (last[i] - first[i]) / (until - *at).as_secs_f64());
            Pauses { per_second, share, work_share }
        });
        Ok(of_nodes.max_by(|a, b| a.share.total_cmp(&b.share)).unwrap_or_default())
    }

    /// Returns the output of `load`.
    fn load(&self, subject: &Subject, arguments: &str, number: usize) -> Result<String, String> {
        let mut command = pinned(&subject.cpus, self.program);
        command.args(load(self.program, "produce", &subject.cluster).get_args()).args(arguments.split(' '));
        command.args(["--topic", &format!("threads-{number}"), "--seconds", &self.seconds.to_string()]);
        process::output(command)
    }
}

/// Under the batch policy, a woken node and a woken client do not preempt each other. Remote ones cannot do so either.
fn pinned(cpus: &str, program: &Path) -> Command {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", cpus, "chrt", "--batch", "0"]).arg(program);
    command
}

/// Returns the counters in the order of the fields of [`Pauses`].
fn pause_counters(http: &str) -> Result<[f64; 3], String> {
    let page = http_get(http, "/metrics")?;
    let counter = |name: &str| {
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.ok_or_else(|| format!("the metrics lack {name}"))
    };
    Ok([
        counter("zwirn_node_pauses_total")?,
        counter("zwirn_node_paused_seconds_total")?,
        counter("zwirn_node_lock_held_seconds_total")?,
    ])
}
