//! Creates a hanging transaction that no coordinator knows. The partition's Zwirn leader must report it after asking
//! both Zwirn and Apache Kafka coordinators, and the documented command must end it.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::Dialogue;
use super::{Env, Side, expect, wait_until};

/// `__transaction_state` has one partition per broker, so that each is a coordinator.
const SETTINGS: &str = "offsets.topic.num.partitions=1\ntransaction.state.log.num.partitions=3\n\
    transaction.abort.timed.out.transaction.cleanup.interval.ms=500\n";
/// After the nodes' restart, a transaction older than twice this age is suspect.
const SHORT: &str = "transaction.max.timeout.ms=2000\n";
const TOPIC: &str = "held";
const STATE: &str = "__transaction_state";
/// The node that is Apache Kafka.
const JVM: i32 = 3;

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::prepare(env, "hanging-transactions", SETTINGS)?;
    (1..=3).try_for_each(|id| cluster.format(env, id, &[]))?;
    start(env, &mut cluster)?;
    let servers = cluster.bootstrap();
    env.line(&format!("topics --bootstrap-server {servers} --create --topic {TOPIC} --replica-assignment 1:2"))?
        .good()?;
    let mut client = client(env, &cluster)?;
    client.ask(&format!("begin lost {TOPIC} 60000"), Duration::from_secs(60))?;
    (1..=3).try_for_each(|id| cluster.kill(id))?;
    drop(client);
    forget(&cluster)?;

    start(env, &mut cluster)?;
    let servers = cluster.bootstrap();
    cluster.wait_for_isr(STATE, 3, Duration::from_secs(40))?;
    let all = "--election-type preferred --all-topic-partitions";
    env.line(&format!("leader-election --bootstrap-server {servers} {all}"))?.good()?;
    let coordinators: BTreeSet<i32> = cluster.metadata(STATE)?.partitions.iter().map(|p| p.leader).collect();
    expect(coordinators.contains(&JVM), || format!("nodes {coordinators:?} coordinate, and no JVM"))?;
    env.zwirn_with_input(
        &["console-producer", "--bootstrap-server", &servers, "--topic", TOPIC, "--sync"],
        "behind\n",
    )?
    .good()?;
    let args = ["console-consumer", "--bootstrap-server", &servers, "--topic", TOPIC, "--partition", "0"];
    let committed = "--offset earliest --isolation-level read_committed --max-messages 1 --timeout-ms 1000";
    let committed: Vec<&str> = committed.split(' ').collect();
    let read = || env.zwirn(&[&args[..], &committed].concat()).map(|output| output.stdout);
    wait_until(Duration::from_secs(60), "the leader's report", || {
        cluster.wait_until_said("a hanging transaction blocks")
    })?;
    expect(read()?.is_empty(), || "the transaction should stay open".to_owned())?;
    env.line(&format!(
        "transactions --bootstrap-server {servers} abort --topic {TOPIC} --partition 0 --start-offset 0"
    ))?
    .good()?;
    let took = wait_until(Duration::from_secs(60), "the end of the hanging transaction", || {
        let said = read()?;
        expect(said.contains("behind"), || format!("read: {said:?}"))
    })?;
    notes.push(format!(
        "a JVM among the coordinators; the record behind it was read {:.1} s after the abort",
        took.as_secs_f64()
    ));
    cluster.done();
    Ok(())
}

fn start(env: &Env, cluster: &mut Cluster) -> Result<(), String> {
    cluster.start_as(env, Side::Kafka, JVM)?;
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    cluster.wait_for_brokers(3).map(drop)
}

fn client(env: &Env, cluster: &Cluster) -> Result<Dialogue, String> {
    let kafka = env.kafka.as_ref().map_err(String::from)?;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/TransactionClient.java");
    let mut command = kafka.java_source(&source, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m"]);
    command.arg(cluster.bootstrap());
    Dialogue::start(command, &cluster.dir.join("client.err"))
}

/// This deletes every replica of the coordinators' state.
fn forget(cluster: &Cluster) -> Result<(), String> {
    for node in &cluster.nodes {
        let failed = |e: std::io::Error| format!("{}: {e}", node.log_dir.display());
        for partition in 0..3 {
            fs::remove_dir_all(node.log_dir.join(format!("{STATE}-{partition}"))).map_err(failed)?;
        }
        let mut file = OpenOptions::new().append(true).open(&node.properties).map_err(failed)?;
        file.write_all(SHORT.as_bytes()).map_err(failed)?;
    }
    Ok(())
}
