//! A share group moves from Apache Kafka to Zwirn and back while records are in flight. Its partition and its coordinators
//! move separately, so each implementation's leader also works with the other's share coordinator. The client
//! (`acceptance/java/ShareClient.java`) fails if a record comes again after its acknowledgement, or never comes.

use std::path::Path;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::Dialogue;
use super::{Env, Side};

const ZWIRN: i32 = 1;
const KAFKA: i32 = 2;
const SETTINGS: &str = "\
    offsets.topic.num.partitions=1\n\
    share.coordinator.state.topic.num.partitions=1\n\
    share.coordinator.state.topic.min.isr=1\n\
    group.share.min.heartbeat.interval.ms=200\n\
    group.share.heartbeat.interval.ms=200\n\
    group.share.assignment.interval.ms=0\n";
const COORDINATORS: &str = "__share_group_state __consumer_offsets dlq.jobs";

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let kafka = env.kafka.as_ref().map_err(String::from)?;
    let mut cluster = Cluster::lay_out(env, "share-move", 2, &|plan| {
        let role = match plan.id as i32 {
            ZWIRN => format!("process.roles=broker,controller\n{}", plan.combined_listeners()),
            _ => format!("process.roles=broker\nlisteners=PLAINTEXT://127.0.0.1:{}\n", plan.client_port()),
        };
        format!("{role}{}{SETTINGS}", plan.static_voters(1))
    })?;
    for (id, side) in [(ZWIRN, Side::Zwirn), (KAFKA, Side::Kafka)] {
        cluster.format(env, id, &[])?;
        cluster.start_as(env, side, id)?;
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/ShareClient.java");
    let mut command = kafka.java_source(&source, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m"]);
    command.arg(cluster.bootstrap());
    let mut client = Dialogue::start(command, &cluster.dir.join("client.err"))?;
    let mut ask = |line: &str| client.ask(line, Duration::from_secs(240));
    cluster.wait_for_brokers(2)?;
    ask("set-up")?;
    for (broker, topics) in
        [(KAFKA, COORDINATORS), (ZWIRN, "jobs"), (ZWIRN, COORDINATORS), (KAFKA, "jobs"), (KAFKA, COORDINATORS)]
    {
        ask(&format!("lead {broker} {topics}"))?;
        ask("work").map_err(|why| format!("after broker {broker} took over {topics}: {why}"))?;
    }
    cluster.kill(KAFKA)?;
    notes.push(ask("finish")?.trim().to_owned());
    cluster.done();
    Ok(())
}
