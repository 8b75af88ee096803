//! `cargo xtask bench groups` and `bench transactions`: the coordinators' cost and latency under load from
//! `xtask/load`, which kills a coordinator at the end of each leg.

use std::path::Path;

use acceptance::env::{Env, Side};
use acceptance::process;

use super::Options;
use super::figures::{Figure, load, load_program};
use super::report::Table;

/// Sessions may be as short as the classic default minimum. The initial rebalance delay and the assignment interval are
/// off because they would dominate the measurement.
pub const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\noffsets.topic.replication.factor=3\n\
                        transaction.state.log.replication.factor=3\ntransaction.state.log.min.isr=2\n\
                        auto.create.topics.enable=false\ngroup.initial.rebalance.delay.ms=0\n\
                        group.consumer.assignment.interval.ms=0\n\
                        group.consumer.min.session.timeout.ms=6000\ngroup.consumer.session.timeout.ms=300000\n\
                        group.consumer.max.session.timeout.ms=300000\n";

pub fn run(root: &Path, what: &str, args: &[&str]) -> Result<Vec<Table>, String> {
    let options = Options::parse(args, 10)?;
    let env = super::environment(root)?;
    let program = load_program(root)?;
    let mut table = Table::new(what);
    options.each_leg(|round, side| {
        println!("round {round} {}", side.name());
        table.add(side.name(), measure(&env, &program, what, side, &options)?);
        Ok(())
    })?;
    Ok(vec![table])
}

fn measure(env: &Env, program: &Path, what: &str, side: Side, options: &Options) -> Result<Vec<Figure>, String> {
    let cluster = super::start(env, side, SETTINGS)?;
    let mut command = load(program, what, &cluster);
    command.args(["--seconds", &options.seconds.to_string()]);
    command.args(["--groups", &options.groups.to_string()]);
    let text = process::output(command)?;
    super::end(cluster)?;
    Figure::parse_all(&text)
}
