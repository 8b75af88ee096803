//! Generates load for a running cluster, such as one started by `cargo xtask bench`. The clients speak the raw protocol
//! so that the brokers are the bottleneck. They act as group members, transactional producers, producers with
//! concurrent readers, share consumers, or idle connections.
//!
//! `load groups|transactions|produce|replay|hold|acls|neighbours|drain|redelivery --nodes ID=HOST:PORT=PID,... [--seconds N]` prints each
//! figure as a tab-separated line: name, unit, `less` or `more` for the better direction, and value. `groups` and
//! `transactions` kill one node at the end.

mod acls;
mod classic;
mod connection;
mod consumer;
mod failover;
mod figures;
mod hold;
mod idempotence;
mod idle;
mod neighbours;
mod nodes;
mod produce;
mod queues;
mod reader;
mod rebalance;
mod replay;
mod stream;
mod target;
mod transactions;

use std::process::ExitCode;
use std::time::Duration;

use nodes::Nodes;
use protocol::records::Compression;

const WHAT: &str = "groups, transactions, produce, replay, hold, acls, neighbours, drain or redelivery?";

/// The message of an error that ends the run.
type Failure = String;

struct Options {
    nodes: Nodes,
    /// The duration of each timed phase.
    time: Duration,
    groups: usize,
    /// The size of the requests of `neighbours`, and a text that selects some of them.
    elements: usize,
    requests: String,
    /// The share group of `hold-records`, which `redelivery` starts.
    group: String,
    load: produce::Load,
    /// Client properties for a cluster that requires authentication.
    configs: Vec<String>,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("load: {message}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[String]) -> Result<(), Failure> {
    let (what, rest) = args.split_first().ok_or(WHAT)?;
    let options = parse(rest)?;
    floor::raise_file_limit().map_err(|e| e.to_string())?;
    if !options.load.is_floor && options.configs.is_empty() {
        options.nodes.wait_ready()?;
    }
    match what.as_str() {
        "acls" => acls::run(&options.nodes, &options.configs, options.load.warm_up),
        "neighbours" => neighbours::run(&options.nodes, options.elements, &options.requests),
        "drain" => queues::drain(&options.nodes, &options.load.topic, options.load.readers, options.time),
        "redelivery" => queues::redelivery(&options.nodes, &options.load.topic),
        "hold-records" => queues::hold(&options.nodes, &options.group, &options.load.topic),
        "groups" => {
            rebalance::run(&options.nodes)?;
            let groups = idle::run(&options.nodes, options.groups, options.time)?;
            failover::run(&options.nodes, &groups)
        }
        "hold" => hold::run(&options.nodes, &options.load.topic, options.load.connections, options.groups),
        "produce" => produce::run(&options.nodes, &options.load, options.time),
        "replay" => replay::run(&options.nodes, &options.load),
        "transactions" => transactions::run(&options.nodes, options.time),
        other => Err(format!("{other}: {WHAT}")),
    }
}

fn parse(args: &[String]) -> Result<Options, Failure> {
    let mut options = Options {
        nodes: Nodes::default(),
        time: Duration::from_secs(10),
        groups: 10_000,
        elements: 20_000,
        requests: String::new(),
        group: String::new(),
        load: Default::default(),
        configs: Vec::new(),
    };
    for pair in args.chunks(2) {
        let [name, value] = pair else { return Err(format!("{} needs a value", pair[0])) };
        let number = || value.parse::<u64>().map_err(|e| format!("{name} {value}: {e}"));
        match name.as_str() {
            "--nodes" => options.nodes = Nodes::parse(value)?,
            "--config" => options.configs.push(value.clone()),
            "--seconds" => options.time = Duration::from_secs(number()?),
            "--groups" => options.groups = number()? as usize,
            "--elements" => options.elements = number()? as usize,
            "--requests" => options.requests = value.clone(),
            "--group" => options.group = value.clone(),
            "--connections" => options.load.connections = number()?.max(1) as usize,
            "--partitions" => options.load.partitions = number()? as i32,
            "--replicas" => options.load.replicas = number()? as i16,
            "--batch" => options.load.batch_bytes = number()? as usize,
            "--width" => options.load.width = number()?.max(1) as usize,
            "--acks" => options.load.acks = if value == "all" { -1 } else { number()? as i16 },
            "--topic" => options.load.topic = value.clone(),
            "--compacted" => options.load.compacted = Some(value.clone()),
            "--times" => options.load.times = number()?.max(1),
            "--codec" => options.load.codec = Compression::parse(value).ok_or_else(|| format!("--codec {value}?"))?,
            "--warm-up" => options.load.warm_up = Duration::from_secs(number()?),
            "--readers" => options.load.readers = number()? as usize,
            "--behind" => options.load.behind = Some(value.clone()),
            "--fill" => options.load.fill_mb = number()?,
            "--order" => options.load.is_random = value == "random",
            "--nodes-are" => options.load.is_floor = value == "floor",
            "--tls-ports" => options.load.tls_ports = value.split(',').filter_map(|port| port.parse().ok()).collect(),
            "--tls-authority" => options.load.tls_authority = value.clone(),
            "--rate" => options.load.mb_per_second = number()? as f64,
            _ => return Err(format!("{name}: unknown")),
        }
    }
    if options.nodes.all.is_empty() {
        return Err("--nodes is missing".to_owned());
    }
    Ok(options)
}
