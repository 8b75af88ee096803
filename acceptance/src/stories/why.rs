//! Tests the answers to an operator's questions: why is the cluster in this state, and may I restart that node? Three
//! nodes go through several faults, and the tools must name each one.

use std::time::Duration;

use super::disks::http_get;
use super::{Env, expect, wait_until};
use crate::cluster::Cluster;
use crate::ports::free_ports;

const SOON: Duration = Duration::from_secs(20);

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::start(env, "why", "broker.session.timeout.ms=3000\nmin.insync.replicas=2\n")?;
    cluster.create_topic(env, "orders", 3, &[])?;
    let servers = cluster.bootstrap();
    let why = |what: &str| env.line(&format!("why {what} --last 500 --bootstrap-server {servers}"))?.good();
    let tells = |what: &str, wanted: &str| wait_until(SOON, wanted, || why(what)?.has(wanted).map(drop)).map(drop);
    let can_stop = |id: i32| env.line(&format!("can-stop {id} --bootstrap-server {servers}"));
    wait_until(SOON, "all nodes to be in touch", || can_stop(1)?.code_is(0).map(drop))?;

    cluster.kill(2)?;
    tells("orders", "broker 2 was fenced: its process had ended")?;
    why("orders")?.has("Node 2 does not answer")?;
    wait_until(SOON, "node 1 to be needed", || {
        can_stop(1)?.code_is(1)?.has("under min.insync.replicas")?.has("bring broker 2 back").map(drop)
    })?;
    // The node's own HTTP endpoint gives the same answer.
    let http = format!("127.0.0.1:{}", free_ports(1)?[0]);
    cluster.start_node_with(2, &["--http-listen", &http])?;
    cluster.wait_for_isr("orders", 3, SOON)?;
    wait_until(SOON, "/can-stop", || {
        let answer = http_get(&http, "/can-stop")?;
        expect(answer.contains("200 OK") && answer.contains("yes: node 2"), || answer)
    })?;
    tells("--broker 2", "node 2 started; its previous process was killed")?;

    cluster.freeze(3, true)?;
    let frozen = tells("orders", "broker 3 was fenced: the controller had received no heartbeat from it for");
    cluster.freeze(3, false)?;
    frozen?;
    tells("orders", "its process or machine was paused for")?;
    cluster.wait_for_isr("orders", 3, SOON)?;

    let group = "console-consumer --topic orders --group readers --timeout-ms 4000";
    env.line(&format!("{group} --bootstrap-server {servers}"))?;
    tells("--group readers", "client console-consumer at 127.0.0.1 left")?;

    // The history survives a restart of all nodes.
    cluster.stop_all(SOON)?;
    (1..=3).try_for_each(|id| cluster.start_node(id))?;
    cluster.wait_for_brokers(3)?;
    tells("orders", "broker 2 was fenced: its process had ended")?;
    tells("orders", "node 3 was told to stop")?;
    let lines = env.line(&format!("why orders --json --last 500 --bootstrap-server {servers}"))?.good()?.stdout;
    notes.push(format!("{} sentences about one topic", lines.lines().count()));
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}
