//! Raises kraft.version in a running mixed cluster, with either implementation as leader and with either tool. The
//! static quorum must then allow adding and removing voters.

use std::time::Duration;

use super::cluster::{Cluster, Plan};
use super::voters::{add_args, change, directory_of, ids, remove_args, voters};
use super::{Env, Side, expect, wait_until};

/// The directory id that is shown for a voter without one.
const NO_DIRECTORY: &str = "AAAAAAAAAAAAAAAAAAAAAA";

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = prepare(env, "kraft-version")?;
    // Two nodes elect a leader before the third starts.
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    cluster.wait_for_brokers(2)?;
    cluster.start_as(env, Side::Kafka, 3)?;
    raised(env, &mut cluster, "Zwirn in office", |servers| {
        let line = format!("--bootstrap-server {servers} upgrade --release-version 4.4");
        env.kafka_line("FeatureCommand", &line)?.good()?.has("kraft.version was upgraded to 1.").map(drop)
    })?;
    // Removing and adding the JVM works only in a dynamic quorum.
    let jvm = directory_of(&voters(env, &cluster)?, 3)?;
    change(env, &cluster, "a voter to go", &remove_args(&cluster, 3, &jvm), "Removed KRaft controller 3")?;
    change(env, &cluster, "it to come back", &add_args(&cluster, 3), "Added controller 3 with directory id")?;
    quiet(&cluster, &[3])?;
    end(cluster, &[3])?;

    let mut cluster = prepare(env, "kraft-version-kafka")?;
    cluster.start_as(env, Side::Kafka, 1)?;
    cluster.start_as(env, Side::Kafka, 2)?;
    cluster.wait_for_brokers(2)?;
    cluster.start_node(3)?;
    raised(env, &mut cluster, "Apache Kafka in office", |servers| {
        let args = ["features", "--bootstrap-server", servers, "upgrade", "--feature", "kraft.version=1"];
        env.zwirn(&args)?.good()?.has("kraft.version was upgraded to 1.").map(drop)
    })?;
    // The voter set in the log wins, even for a voter that starts with the old file.
    cluster.stop(3, Duration::from_secs(30))?;
    cluster.start_node(3)?;
    cluster.wait_for_brokers(3)?;
    let all = voters(env, &cluster)?;
    expect(ids(&all) == [1, 2, 3], || format!("three voters, not {all:?}"))?;
    let ours = directory_of(&all, 3)?;
    change(env, &cluster, "a voter to go", &remove_args(&cluster, 3, &ours), "Removed KRaft controller 3")?;
    change(env, &cluster, "it to come back", &add_args(&cluster, 3), "Added controller 3 with directory id")?;
    quiet(&cluster, &[1, 2])?;
    end(cluster, &[1, 2])?;
    notes.push(
        "raised by either tool with either implementation as leader; voters removed and added afterwards".to_owned(),
    );
    Ok(())
}

fn prepare(env: &Env, name: &str) -> Result<Cluster, String> {
    let cluster = Cluster::prepare_as(env, name, &static_voters)?;
    for id in 1..=3 {
        cluster.format(env, id, &[])?;
    }
    Ok(cluster)
}

fn static_voters(plan: &Plan) -> String {
    format!("process.roles=broker,controller\n{}{}", plan.static_voters(3), plan.combined_listeners())
}

/// This succeeds once every voter has reported to the leader, a few seconds after it connected.
fn raised(
    env: &Env,
    cluster: &mut Cluster,
    who: &str,
    raise: impl Fn(&str) -> Result<(), String>,
) -> Result<(), String> {
    cluster.wait_for_brokers(3)?;
    let before = voters(env, cluster)?;
    expect(before.iter().all(|(_, directory)| directory == NO_DIRECTORY), || format!("{who}: static, not {before:?}"))?;
    let servers = cluster.bootstrap();
    wait_until(Duration::from_secs(40), &format!("{who}: kraft.version to be raised"), || raise(&servers))?;
    let after = voters(env, cluster)?;
    let is_dynamic = ids(&after) == [1, 2, 3] && after.iter().all(|(_, directory)| directory != NO_DIRECTORY);
    expect(is_dynamic, || format!("{who}: three voters with directories, not {after:?}"))?;
    // Each node must report the new version.
    for id in 1..=3 {
        let own = format!("127.0.0.1:{}", cluster.node(id).port);
        wait_until(Duration::from_secs(20), &format!("{who}: node {id} to say it"), || {
            let said = env.zwirn(&["features", "--bootstrap-server", &own, "describe"])?.good()?;
            let line = said.stdout.lines().find(|line| line.contains("kraft.version")).unwrap_or_default();
            expect(line.contains("FinalizedVersionLevel: 1"), || format!("it says {line}"))
        })?;
    }
    Ok(())
}

/// The JVM must not have logged an error.
fn quiet(cluster: &Cluster, jvms: &[i32]) -> Result<(), String> {
    for id in jvms {
        let says = cluster.output_of(*id);
        // A leader without a majority refuses, so the request is retried. Apache Kafka calls its own response
        // unexpected.
        let is_known = |line: &&str| line.contains("REQUEST_TIMED_OUT in UPDATE_RAFT_VOTER");
        let is_loud = |line: &&str| line.contains("] ERROR ") || line.contains("] FATAL ");
        let loud = says.lines().find(|line| is_loud(line) && !is_known(line));
        expect(loud.is_none(), || format!("node {id} complains: {}", loud.unwrap_or_default()))?;
    }
    Ok(())
}

/// A JVM without a quorum takes minutes to exit, so the JVMs stop first.
fn end(mut cluster: Cluster, jvms: &[i32]) -> Result<(), String> {
    for id in jvms {
        cluster.stop(*id, Duration::from_secs(60))?;
    }
    cluster.stop_all(Duration::from_secs(60))?;
    cluster.done();
    Ok(())
}
