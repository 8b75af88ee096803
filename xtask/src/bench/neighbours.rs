//! `cargo xtask bench neighbours`: what a producer waits while another client sends the most expensive request of each API
//! (`xtask/load/src/neighbours.rs`). Each round has a new node. A request costs the same in every round, so the
//! medians keep its wait and drop the machine's own stalls.

use std::path::Path;

use acceptance::cluster::Cluster;
use acceptance::process;

use super::figures::{Figure, load, load_program, print_table};

const USAGE: &str = "bench neighbours [--elements N] [--rounds N] [--only kafka|zwirn]";
const SETTINGS: &str = "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\n\
                        transaction.state.log.min.isr=1\nshare.coordinator.state.topic.replication.factor=1\n\
                        share.coordinator.state.topic.min.isr=1\nmin.insync.replicas=1\ndefault.replication.factor=1\n\
                        group.initial.rebalance.delay.ms=0\nzwirn.memory.max.bytes=1073741824\n\
                        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                        super.users=User:ANONYMOUS\n";

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (mut elements, mut rounds) = (20_000, 3);
    let sides = super::parse_numbers(args, USAGE, &mut [("--elements", &mut elements), ("--rounds", &mut rounds)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let mut legs = Vec::new();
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
        legs.push((side.name(), said.lines().map(Figure::parse).collect::<Result<Vec<_>, _>>()?));
        super::end(cluster)?;
    }
    print_table(&legs);
    Ok(())
}
