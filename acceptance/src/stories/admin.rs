//! Calls every method of Kafka's Admin client (`acceptance/java/AdminCalls.java`) against Apache Kafka and against
//! Zwirn, and compares the results line by line.

use std::path::Path;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::finish;
use super::{Env, Side, expect};

/// These methods need features that Zwirn lacks. Their results are printed but not compared.
const NOT_OFFERED: &[&str] = &[
    "describeShareGroups",
    "listShareGroupOffsets",
    "deleteShareGroupOffsets",
    "alterShareGroupOffsets",
    "describeStreamsGroups",
    "deleteStreamsGroups",
];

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
    let mut left_out = Vec::new();
    for ((call, theirs), (same, ours)) in of_kafka.iter().zip(&of_zwirn) {
        expect(call == same, || format!("{call} of Kafka, {same} of Zwirn"))?;
        let method = call.split(' ').next().unwrap_or_default();
        if theirs == ours {
            continue;
        }
        if NOT_OFFERED.contains(&method) {
            left_out.push((method, format!("{call}: {ours}")));
        } else {
            different.push(format!("{call}\n  Kafka: {theirs}\n  Zwirn: {ours}"));
        }
    }
    expect(different.is_empty(), || different.join("\n"))?;
    // A method that no longer differs must leave the list of exceptions.
    for method in NOT_OFFERED {
        let differs = left_out.iter().any(|(of, _)| of == method);
        expect(differs, || format!("{method} does not differ any more: take it out of NOT_OFFERED"))?;
    }
    let same = of_kafka.len() - left_out.len();
    for (_, call) in &left_out {
        notes.push(format!("not offered: {call}"));
    }
    notes.push(format!("{same} of {} calls of the Admin client have Apache Kafka's result", of_kafka.len()));
    Ok(())
}
