//! Runs the disaster drill of docs/mirroring.md under load, with the commands that the page has. The source dies with
//! records that the mirror lacks. A committed and an aborted transaction straddle the cut, and a third stays open.

use std::process::Command;
use std::time::Duration;

use super::{Clients, Endpoint, LIMIT, PARTITIONS, SETTINGS, TOPIC, client_jars, eventually, root};
use crate::cluster::Cluster;
use crate::env::{Env, expect};
use crate::{process, wire};

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let Some(jars) = client_jars(env) else { return Ok(()) };
    let [create, failover, failback, switchover] = code_blocks()?;
    let settings = format!("{SETTINGS}min.insync.replicas=2\n");
    let mut source = Cluster::start(env, "mirror-drill-a", &settings)?;
    let mut clients = Clients::start(&jars, &source.dir)?;
    let destination = Cluster::start_second(env, "mirror-drill-b", 3, &settings)?;
    let (a, b) = (Endpoint::new(env, &source), Endpoint::new(env, &destination));
    source.create_topic(env, TOPIC, PARTITIONS, &[])?;
    clients.connect(&a)?.run(&["start"])?;

    run_block(&create, &a, &b)?;
    wait_for_offsets(&mut clients, &b)?;
    clients.connect(&a)?.run(&["begin committed", "begin aborted"])?;
    let wanted = end_offsets(&source)?;
    eventually("the copy of the open transactions", || {
        let found = end_offsets(&destination)?;
        expect(found.iter().zip(&wanted).all(|(found, wanted)| found >= wanted), || format!("{found:?} of {wanted:?}"))
    })?;
    b.run("mirror pause dr")?;
    b.wait_for_state(TOPIC, "PAUSED")?;
    clients.run(&["commit committed", "abort aborted", "work", "begin open"])?;
    (1..=3).try_for_each(|id| source.kill(id))?;
    clients.run(&["kill"])?;
    b.run("mirror resume dr")?;

    run_block(&failover, &a, &b)?;
    let missing = clients.connect(&b)?.run(&["missing"])?;
    let count = |prefix: &str| missing.lines().filter(|value| value.starts_with(prefix)).count();
    let has_lag = count("committed") == 2 * PARTITIONS as usize && count("idempotent") > 0;
    expect(has_lag, || format!("the failover should lose the lag and a whole transaction, but lost {missing:?}"))?;
    clients.run(&["start"])?;

    (1..=3).try_for_each(|id| source.start_node(id))?;
    source.wait_for_brokers(3)?;
    std::thread::scope(|scope| {
        let commands = scope.spawn(|| run_block(&failback, &a, &b));
        // The failback waits for the open transactions, which would otherwise time out only after a minute.
        std::thread::sleep(Duration::from_secs(1));
        clients.connect(&a)?.run(&["fence open", "fence load"])?;
        commands.join().expect("the commands do not panic")
    })?;
    clients.run(&["work"])?;

    run_block(&switchover, &a, &b)?;
    let result = clients.connect(&a)?.run(&["kill", "start", "stop", "check"])?;
    eventually("the ledger's records in the copy", || clients.connect(&b)?.run(&["check"]))?;
    notes.push(format!("{result}, {} of them through the replay", count("")));
    source.done();
    destination.done();
    Ok(())
}

fn code_blocks() -> Result<[String; 4], String> {
    let page = std::fs::read_to_string(root().join("docs/mirroring.md")).map_err(|e| format!("mirroring.md: {e}"))?;
    let section = page.split("\n## ").find(|section| section.starts_with("A disaster drill")).unwrap_or_default();
    let blocks = Vec::from_iter(section.split("```").skip(1).step_by(2).map(str::to_owned));
    blocks.try_into().map_err(|_| "the drill in docs/mirroring.md should have four code blocks".to_owned())
}

/// Runs each line once in a shell. Every command must succeed.
fn run_block(block: &str, a: &Endpoint<'_>, b: &Endpoint<'_>) -> Result<(), String> {
    for line in block.lines().skip(1) {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("zwirn() {{ exec \"$ZWIRN_BINARY\" \"$@\"; }}; {line}"));
        shell.env("ZWIRN_BINARY", &a.env.binary).env("A", &a.servers).env("B", &b.servers);
        let output = process::finish(shell, "", 2 * LIMIT)?.good()?;
        println!("    $ {line}");
        output.stdout.lines().chain(output.stderr.lines()).for_each(|line| println!("    {line}"));
    }
    Ok(())
}

/// Waits until the mirror has updated the running group's offsets.
fn wait_for_offsets(clients: &mut Clients, to: &Endpoint<'_>) -> Result<(), String> {
    let before = clients.connect(to)?.run(&["offsets"])?;
    eventually("a copy of the group's offsets", || {
        let now = clients.run(&["offsets"])?;
        expect(now != before && now.lines().count() == PARTITIONS as usize, || now)
    })
}

fn end_offsets(cluster: &Cluster) -> Result<Vec<i64>, String> {
    let end = |partition| {
        let found = cluster.nodes.iter().find_map(|node| wire::end_offset(node.port, TOPIC, partition).ok());
        found.ok_or_else(|| format!("{TOPIC}-{partition} has no leader"))
    };
    (0..PARTITIONS as i32).map(end).collect()
}
