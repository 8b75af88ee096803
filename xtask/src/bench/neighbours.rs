//! `cargo xtask bench neighbours`: what a producer waits while another client sends the most expensive request of each API
//! (`xtask/load/src/neighbours.rs`). Each round has a new node.

use std::path::Path;

use acceptance::cluster::Cluster;
use acceptance::process;

use super::figures::{Figure, load, load_program};
use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench neighbours [--elements N] [--rounds N] [--only kafka|zwirn]";
const GOAL_MS: f64 = 50.0;
/// `load` names the figure of each API like this.
const API_WAIT: &str = "a producer's longest wait during";
const SETTINGS: &str = "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\n\
                        transaction.state.log.min.isr=1\nshare.coordinator.state.topic.replication.factor=1\n\
                        share.coordinator.state.topic.min.isr=1\nmin.insync.replicas=1\ndefault.replication.factor=1\n\
                        group.initial.rebalance.delay.ms=0\nzwirn.memory.max.bytes=1073741824\n\
                        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                        super.users=User:ANONYMOUS\n";

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut elements, mut rounds) = (20_000, 3);
    let sides = super::parse_numbers(args, USAGE, &mut [("--elements", &mut elements), ("--rounds", &mut rounds)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let mut table = Table::new("neighbours");
    for side in (0..rounds).flat_map(|_| sides.iter().copied()) {
        println!("{}:", side.name());
        let mut cluster = Cluster::lay_out(&env, &format!("bench-neighbours-{}", side.name()), 1, &|plan| {
            format!("process.roles=broker,controller\n{}{}{SETTINGS}", plan.static_voters(1), plan.combined_listeners())
        })?;
        cluster.format_as(&env, side, 1, &[])?;
        super::start_node(&mut cluster, &env, side, 1)?;
        cluster.wait_for_brokers(1)?;
        let mut command = load(&program, "neighbours", &cluster);
        command.args(["--elements", &elements.to_string()]);
        let said = process::output(command)?;
        println!("{said}");
        table.add(side.name(), summarize(Figure::parse_all(&said)?));
        super::end(cluster)?;
    }
    Ok(vec![table])
}

/// Replaces the figures of single APIs with a summary.
fn summarize(figures: Vec<Figure>) -> Vec<Figure> {
    let (apis, others): (Vec<_>, Vec<_>) = figures.into_iter().partition(|figure| figure.name.starts_with(API_WAIT));
    let waits = Vec::from_iter(apis.iter().map(|figure| figure.value));
    let missed = waits.iter().filter(|wait| **wait > GOAL_MS).count();
    let summary = [
        Figure::more("APIs", "", waits.len() as f64),
        Figure::less(&format!("APIs that delay the producer by more than {GOAL_MS} ms"), "", missed as f64),
        Figure::less(&format!("{API_WAIT} the worst API"), "ms", waits.iter().copied().fold(0.0, f64::max)),
        Figure::less(&format!("{API_WAIT} the median API"), "ms", super::median_of(waits).unwrap_or_default()),
    ];
    summary.into_iter().chain(others).collect()
}
