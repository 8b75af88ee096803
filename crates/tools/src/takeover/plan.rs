//! Prints the order of the roll, and the commands for each node.

use super::running::Facts;
use crate::terminal::Terminal;

/// Orders the standby controllers first, then the active controller, then the brokers. The quorum then changes its
/// leader only once, and to a node that has already been replaced.
pub fn of_cluster(facts: &Facts, servers: &str, terminal: &mut Terminal<'_>) {
    let leader = facts.quorum.leader;
    let mut voters: Vec<i32> = facts.quorum.voters.iter().map(|voter| voter.id).collect();
    voters.sort_by_key(|id| (*id == leader, *id));
    let brokers = facts.brokers.keys().filter(|id| !voters.contains(id));
    let order: Vec<i32> = voters.iter().chain(brokers).copied().collect();
    terminal.line("The order, one node at a time:");
    for (i, id) in order.iter().enumerate() {
        let role = match (*id == leader, voters.contains(id), facts.brokers.contains_key(id)) {
            (true, _, _) => "active controller, therefore the last of the controllers",
            (_, true, true) => "controller and broker",
            (_, true, false) => "controller",
            _ => "broker",
        };
        terminal.line(format_args!("  {}. node {id}: {role}", i + 1));
    }
    terminal.line("For each of them:");
    steps("SERVER.PROPERTIES", terminal);
    terminal.line("Before the next one, and before the way back:");
    terminal.line(format_args!(
        "  zwirn topics --bootstrap-server {servers} --describe --under-replicated-partitions   (prints nothing)"
    ));
    terminal
        .line(format_args!("  zwirn metadata-quorum --bootstrap-server {servers} describe --replication   (no lag)"));
    terminal.line("");
}

pub fn of_node(properties: &str, terminal: &mut Terminal<'_>) {
    terminal.line("The way there and back:");
    steps(properties, terminal);
    terminal.line("");
}

fn steps(properties: &str, terminal: &mut Terminal<'_>) {
    terminal.line("  stop     SIGTERM to Apache Kafka (kafka-server-stop.sh), and wait until its process is gone");
    terminal.line(format_args!("  check    zwirn takeover check --config {properties}"));
    terminal.line(format_args!("  start    zwirn server {properties}"));
    terminal.line(format_args!("  back     SIGTERM to zwirn, wait, then kafka-server-start.sh {properties}"));
}
