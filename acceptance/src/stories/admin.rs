//! Calls every method of Kafka's Admin client (`acceptance/java/AdminCalls.java`) against Apache Kafka and against
//! Zwirn, and compares the results line by line.

use std::path::Path;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::finish;
use super::{Env, Side, expect};

const SETTINGS: &str = "\
    offsets.topic.num.partitions=1\n\
    transaction.state.log.num.partitions=1\n\
    share.coordinator.state.topic.replication.factor=1\n\
    share.coordinator.state.topic.min.isr=1\n\
    share.coordinator.state.topic.num.partitions=1\n\
    group.initial.rebalance.delay.ms=0\n";

/// Returns each call's result line, keyed by the call.
fn calls(env: &Env, side: Side) -> Result<Vec<(String, String)>, String> {
    let cluster = Cluster::serving(env, side, &format!("admin-{}", side.name()), 1, &|_| SETTINGS.to_owned())?;
    let kafka = env.kafka.as_ref().map_err(String::from)?;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/AdminCalls.java");
    let mut command = kafka.java_source(&source, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx384m"]);
    command.arg(cluster.bootstrap());
    let output = finish(command, "", Duration::from_secs(400))?.good()?.has("forgotten: []")?;
    cluster.done();
    let lines = output.stdout.lines().filter_map(|line| line.split_once(": "));
    Ok(lines.map(|(call, result)| (call.to_owned(), result.to_owned())).collect())
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let (of_kafka, of_zwirn) = (calls(env, Side::Kafka)?, calls(env, Side::Zwirn)?);
    let mut different = Vec::new();
    for ((call, theirs), (same, ours)) in of_kafka.iter().zip(&of_zwirn) {
        expect(call == same, || format!("{call} of Kafka, {same} of Zwirn"))?;
        if theirs != ours {
            different.push(format!("{call}\n  Kafka: {theirs}\n  Zwirn: {ours}"));
        }
    }
    expect(different.is_empty(), || different.join("\n"))?;
    notes.push(format!("{} calls of the Admin client have Apache Kafka's result", of_kafka.len()));
    Ok(())
}
