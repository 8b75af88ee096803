//! Migrates from the oldest supported source, which runs with ZooKeeper. Its fetches have no topic ids, so they do not
//! reveal that a topic was created again.

use super::{
    Clients, Endpoint, LIMIT, SETTINGS, TOPIC, client_jars, eventually, jars, log_bytes, wait_for_equal_logs, write,
};
use crate::batch::{Batch, record};
use crate::cluster::Cluster;
use crate::env::{Env, expect};
use crate::jars::Kafka;
use crate::process::Follower;
use crate::wire;

const VERSION: &str = "2.8.2";
const RECREATED: &str = "recreated";

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let Some((client_jars, kafka)) = client_jars(env).zip(jars(env, "kafka_2.13", VERSION)) else { return Ok(()) };
    let (mut source, zookeeper) = start_source(env, &kafka)?;
    let mut clients = Clients::start(&client_jars, &source.dir)?;
    let settings = format!("{SETTINGS}default.replication.factor=3\n");
    let destination = Cluster::start_second(env, "mirror-zookeeper-b", 3, &settings)?;
    let (old, new) = (Endpoint::new(env, &source), Endpoint::new(env, &destination));
    source.wait_for_brokers(1)?;
    [TOPIC, RECREATED].iter().try_for_each(|topic| old.create_topic(topic))?;
    produce(&source, "first", 5)?;
    clients.connect(&old)?.run(&["start"])?;
    new.run(&format!("mirror create dr --from {}", old.servers))?;
    new.wait_for_state(TOPIC, "MIRRORING")?;

    // The clients stop, because a slow restart would exceed their timeouts.
    clients.run(&["work", "stop"])?;
    source.stop(1, LIMIT)?;
    new.wait_for("mirror describe dr", "unknown")?;
    source.start_command(1, kafka.server())?;
    source.wait_for_brokers(1)?;
    clients.run(&["start"])?;
    recreate_topic(env, &source, &destination)?;
    clients.run(&["work", "stop"])?;
    wait_for_equal_logs(&source, &destination, TOPIC)?;
    clients.wait_for_equal("offsets", &old, &new)?;

    new.run("verify --mirror dr")?;
    new.run("mirror switchover dr")?;
    notes.push(format!("Apache Kafka {VERSION}: {}", clients.connect(&new)?.run(&["start", "stop", "check"])?));
    drop(zookeeper);
    source.done();
    destination.done();
    Ok(())
}

/// Starts ZooKeeper on the node's controller port, and then the broker.
fn start_source(env: &Env, kafka: &Kafka) -> Result<(Cluster, Follower), String> {
    let mut cluster = Cluster::lay_out(env, "mirror-zookeeper-a", 1, &|_| String::new())?;
    cluster.nodes[0].is_broker = true;
    let (node, data) = (cluster.node(1), cluster.dir.join("zookeeper"));
    let port = node.controller_port;
    let settings = format!(
        "dataDir={}\nclientPortAddress=127.0.0.1\nclientPort={port}\nadmin.enableServer=false\n",
        data.display()
    );
    let mut command = kafka.tool("org.apache.zookeeper.server.ZooKeeperServerMain");
    command.arg(write(data.with_extension("properties"), &settings)?);
    let zookeeper = Follower::start(command, &data.with_extension("err"))?;
    let settings = format!(
        "broker.id=1\nlog.dirs={}\nlisteners=PLAINTEXT://127.0.0.1:{}\nzookeeper.connect=127.0.0.1:{port}\n\
         zookeeper.connection.timeout.ms=90000\noffsets.topic.replication.factor=1\n\
         transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n{SETTINGS}",
        node.log_dir.display(),
        node.port
    );
    write(node.properties.clone(), &settings)?;
    cluster.start_command(1, kafka.server())?;
    Ok((cluster, zookeeper))
}

/// The new topic is longer than the copy, so a fetch at the copy's end would succeed.
fn recreate_topic(env: &Env, source: &Cluster, destination: &Cluster) -> Result<(), String> {
    let (old, new) = (Endpoint::new(env, source), Endpoint::new(env, destination));
    produce(source, "first", 5)?;
    wait_for_equal_logs(source, destination, RECREATED)?;
    let copies = || Vec::from_iter(destination.nodes.iter().map(|node| log_bytes(&node.log_dir, RECREATED, 0)));
    let (before, delete) = (copies(), format!("topics --delete --topic {RECREATED}"));
    old.run(&delete)?;
    eventually("the new topic", || old.run(&format!("topics --create --topic {RECREATED} --partitions 3")))?;
    produce(source, "other", 30)?;
    new.wait_for("mirror describe dr --failed", "a new topic of this name")?;
    new.wait_for_state(RECREATED, "FAILED")?;
    new.wait_for_state(TOPIC, "MIRRORING")?;
    expect(copies() == before, || "the copy of the deleted topic has changed".to_owned())?;
    new.run(&delete)?;
    wait_for_equal_logs(source, destination, RECREATED)
}

fn produce(source: &Cluster, value: &str, count: usize) -> Result<(), String> {
    let now_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    let records = record(0, 0, None, Some(value.as_bytes()));
    let batch = Batch { records, base_timestamp: now_ms, max_timestamp: now_ms, ..Batch::good() }.bytes();
    let send = || {
        let (code, _) = wire::produce(source.node(1).port, RECREATED, &batch)?;
        expect(code == 0, || format!("error {code}"))
    };
    (0..count).try_for_each(|_| eventually("a write to the source", send))
}
