//! Runs `zwirn mirror recover` after unclean elections on the source. No group may keep an offset beyond the cut.

use super::{Endpoint, LIMIT, SETTINGS, TOPIC, eventually};
use crate::batch::Batch;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect};
use crate::wire;

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let mut source = Cluster::serving(env, Side::Zwirn, "mirror-recovery-a", 3, &|_| SETTINGS.to_owned())?;
    let mut destination = Cluster::start_second(env, "mirror-recovery-b", 3, SETTINGS)?;
    let (a, b) = (Endpoint::new(env, &source), Endpoint::new(env, &destination));
    a.run(&format!("topics --create --topic {TOPIC} --replica-assignment 2:3 --config min.insync.replicas=1"))?;
    source.wait_for_isr(TOPIC, 2, LIMIT)?;
    b.run("topics --create --topic __consumer_offsets --replica-assignment 1 --config cleanup.policy=compact")?;
    b.run(&format!("mirror create dr --from {}", a.servers))?;
    let wait_for_end = |end: i64| b.wait_for(&format!("get-offsets --topic {TOPIC}"), &format!("{TOPIC}:0:{end}\n"));

    // The copy gets broker 2's records. Broker 3 has only the first of them, and then a leader epoch that the copy lacks, so
    // the copy needs two truncations.
    write(&mut source, 2, 1)?;
    source.kill(3)?;
    write(&mut source, 2, 1)?;
    wait_for_end(2)?;
    b.run("mirror pause dr")?;
    hand_over(&mut source, &a, 2, 3)?;
    write(&mut source, 3, 2)?;
    hand_over(&mut source, &a, 3, 2)?;
    write(&mut source, 2, 2)?;
    b.run("mirror resume dr")?;
    wait_for_end(4)?;
    let reset = format!("consumer-groups --group local --reset-offsets --topic {TOPIC} --to-latest --execute");
    eventually(&reset, || b.run(&reset))?;
    hand_over(&mut source, &a, 2, 3)?;
    b.wait_for_state(TOPIC, "FAILED")?;

    let replicas = destination.metadata(TOPIC)?.partitions.remove(0).replicas;
    let follower = replicas.into_iter().rfind(|id| *id != 1).ok_or("the copy has one replica")?;
    destination.kill(follower)?;
    let isr_size = destination.metadata(TOPIC)?.partitions[0].replicas.len();
    destination.wait_for_isr(TOPIC, isr_size - 1, LIMIT)?;
    b.wait_for_state(TOPIC, "FAILED")?;
    b.expect_refusal("mirror recover dr", "is not in sync")?;
    destination.start_node(follower)?;
    destination.wait_for_isr(TOPIC, isr_size, LIMIT)?;

    // The coordinator is offline, and the copy has no replica on its broker.
    let plan = format!(r#"{{"partitions":[{{"topic":"{TOPIC}","partition":0,"replicas":[2,3]}}]}}"#);
    let plan = super::write(destination.dir.join("plan.json"), &plan)?;
    b.run(&format!("reassign-partitions --execute --reassignment-json-file {plan}"))?;
    b.wait_for("reassign-partitions --list", "No partition reassignments")?;
    destination.kill(1)?;
    destination.wait_for_brokers(2)?;
    b.wait_for_state(TOPIC, "FAILED")?;
    b.expect_refusal("mirror recover dr", "may have no leader")?;
    destination.start_node(1)?;

    eventually("the recovery", || b.run("mirror recover dr")?.has("from offset 2 on")?.has("from offset 1 on"))?;
    wait_for_end(3)?;
    b.run("lag local")?.has("is 2.")?;
    source.done();
    destination.done();
    Ok(())
}

fn write(cluster: &mut Cluster, leader: i32, count: usize) -> Result<(), String> {
    let running = cluster.running();
    eventually(&format!("node {leader} to lead"), || {
        let partition = cluster.metadata(TOPIC)?.partitions.remove(0);
        let is_settled = partition.isr.iter().all(|id| running.contains(id));
        expect(partition.leader == leader && is_settled, || format!("the ISR is {:?}", partition.isr))
    })?;
    (0..count).try_for_each(|_| {
        eventually("a write", || {
            let (code, _) = wire::produce(cluster.node(leader).port, TOPIC, &Batch::good().bytes())?;
            expect(code == 0, || format!("the node answers with error {code}"))
        })
    })
}

/// Replaces the only running replica with the other one, in an unclean election.
fn hand_over(cluster: &mut Cluster, endpoint: &Endpoint<'_>, from: i32, to: i32) -> Result<(), String> {
    cluster.kill(from)?;
    cluster.start_node(to)?;
    eventually(&format!("the election of node {to}"), || {
        endpoint.try_run(&format!("leader-election --election-type unclean --topic {TOPIC} --partition 0"))?;
        let leader = cluster.leader(TOPIC)?;
        expect(leader == to, || format!("node {leader} leads"))
    })
}
