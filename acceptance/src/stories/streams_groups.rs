//! The coordinator of a running Kafka Streams application moves between an Apache Kafka node and a Zwirn node. Each
//! loads the records of the other without a rebalance, and every record is counted once.

use std::path::Path;
use std::time::Duration;

use crate::clients::Failure;
use crate::clients::streams::{Application, GROUP, GroupState, Instance, TASKS, group_state};
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect, wait_until};

const SETTINGS: &str = "offsets.topic.num.partitions=1\ntransaction.state.log.num.partitions=3\n\
                        auto.leader.rebalance.enable=false\ngroup.streams.num.standby.replicas=1\n\
                        group.streams.heartbeat.interval.ms=500\ngroup.streams.min.heartbeat.interval.ms=500\n\
                        group.streams.session.timeout.ms=15000\ngroup.streams.min.session.timeout.ms=15000\n";
const JVM: i32 = 1;
const ZWIRN: i32 = 2;
const LIMIT: Duration = Duration::from_secs(60);

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let application = match Application::install(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), env) {
        Ok(application) => application,
        Err(Failure::Failed(why)) => return Err(why),
        Err(Failure::Skipped(missing)) => {
            env.skip_story(missing);
            return Ok(());
        }
    };
    let mut cluster = Cluster::prepare(env, "streams-groups", SETTINGS)?;
    for id in 1..=3 {
        cluster.format(env, id, &[])?;
        cluster.start_as(env, if id == JVM { Side::Kafka } else { Side::Zwirn }, id)?;
    }
    cluster.wait_for_brokers(3)?;
    application.create_topics(env, &cluster)?;
    let mut first = application.start(&cluster, 1)?;
    first.wait_for_tasks(TASKS, 0)?;
    first.start_load()?;

    // Each coordinator in turn admits an instance, and the other loads those records.
    for (writer, reader) in [(JVM, ZWIRN), (ZWIRN, JVM)] {
        move_coordinator(env, &cluster, writer)?;
        let mut second = application.start(&cluster, 2)?;
        second.wait_for_tasks(TASKS / 2, TASKS / 2)?;
        first.wait_for_tasks(TASKS / 2, TASKS / 2)?;
        move_without_rebalance(env, &cluster, reader, &mut first)?;
        second.close()?;
        first.wait_for_tasks(TASKS, 0)?;
        move_without_rebalance(env, &cluster, writer, &mut first)?;
    }

    first.close()?;
    wait_for_state(env, &cluster, "Empty")?;
    let tool = format!("streams-groups --bootstrap-server {}", cluster.bootstrap());
    env.line(&format!("{tool} --delete --group {GROUP}"))?.has("was successful")?;
    // Kafka's replay fails if the tombstones are in another order.
    elect(env, &cluster, JVM)?;
    // Kafka describes the state at the high watermark, which a new leader learns from its followers' next fetches.
    wait_until(LIMIT, "the deletion's replay", || {
        env.line(&format!("{tool} --describe --group {GROUP}"))?.has(&format!("Group {GROUP} not found.")).map(drop)
    })?;
    notes.push("four moves without a rebalance".to_owned());
    cluster.done();
    Ok(())
}

fn wait_for_state(env: &Env, cluster: &Cluster, state: &str) -> Result<GroupState, String> {
    wait_until(LIMIT, state, || {
        let group = group_state(env, cluster)?;
        expect(group.state == state, || format!("{group:?}"))
    })?;
    group_state(env, cluster)
}

fn move_without_rebalance(env: &Env, cluster: &Cluster, to: i32, instance: &mut Instance) -> Result<(), String> {
    let before = wait_for_state(env, cluster, "Stable")?;
    move_coordinator(env, cluster, to)?;
    // The coordinator compares its topics and settings with the stored ones at the first heartbeat.
    std::thread::sleep(Duration::from_secs(2));
    instance.wait_until_all_tasks_work()?;
    let after = group_state(env, cluster)?;
    expect(after == GroupState { coordinator: to, ..before }, || format!("the move to node {to} left {after:?}"))
}

fn move_coordinator(env: &Env, cluster: &Cluster, to: i32) -> Result<(), String> {
    elect(env, cluster, to)?;
    wait_until(LIMIT, "the new coordinator", || {
        let group = group_state(env, cluster)?;
        expect(group.coordinator == to, || format!("{group:?}"))
    })
    .map(drop)
}

/// Makes a node the leader of the only partition of `__consumer_offsets`.
fn elect(env: &Env, cluster: &Cluster, leader: i32) -> Result<(), String> {
    let replicas = [leader, JVM + ZWIRN - leader, 3];
    let (plan, servers) = (cluster.dir.join("plan.json"), cluster.bootstrap());
    let text = format!(
        r#"{{"version":1,"partitions":[{{"topic":"__consumer_offsets","partition":0,"replicas":{replicas:?}}}]}}"#
    );
    std::fs::write(&plan, text).map_err(|e| format!("{}: {e}", plan.display()))?;
    let reassign = format!("reassign-partitions --bootstrap-server {servers} --execute --reassignment-json-file");
    env.line(&format!("{reassign} {}", plan.display()))?.good()?;
    let election = "--election-type preferred --topic __consumer_offsets --partition 0";
    wait_until(LIMIT, "the preferred leader", || {
        env.line(&format!("leader-election --bootstrap-server {servers} {election}"))?;
        expect(cluster.leader("__consumer_offsets")? == leader, || format!("node {leader} does not lead"))
    })
    .map(drop)
}
