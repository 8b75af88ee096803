//! Takes over a cluster of an older Apache Kafka node by node, under load and at its old metadata version. The tools of
//! both implementations then raise the version, nodes of both kinds come and go, and the older Kafka takes the cluster
//! back.

use std::time::Duration;

use super::cluster::{CLUSTER_ID, Cluster};
use super::process::finish;
use super::swap::{End, NODES, Swap, dynamic_quorum, end_mixed, replace_next, replace_one};
use super::swap::{dice, static_voters};
use super::{Env, Side, expect};
use crate::jars::Kafka;

pub struct Older<'a> {
    pub kafka: Kafka,
    /// The metadata version of the format, such as `3.5`. The default is that of the Kafka release.
    pub release: Option<&'a str>,
}

impl Older<'_> {
    fn tool(&self, class: &str, args: &[&str]) -> Result<String, String> {
        let mut command = self.kafka.java(class, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m"]);
        command.args(args);
        finish(command, "", Duration::from_secs(90))?.good().map(|output| output.stdout)
    }

    /// Returns `4.0` for `4.0.2`.
    fn line(&self) -> String {
        self.kafka.version().split('.').take(2).collect::<Vec<_>>().join(".")
    }
}

pub fn story(env: &Env, older: &Older<'_>, seed: u64, steps: u32, notes: &mut Vec<String>) -> Result<(), String> {
    let mut random = dice(seed);
    // Before 3.9 quorums were static.
    let is_dynamic = older.release.is_none() && (random(2) == 0);
    let version = older.kafka.version().to_owned();
    notes.push(format!("seed {seed}: {version}, {} voters", if is_dynamic { "dynamic" } else { "static" }));
    let cluster = formatted(env, older, is_dynamic)?;
    let mut swap = Swap::against(env, &older.kafka, cluster)?;
    swap.start_all(Side::Kafka)?;
    // Three JVMs take long to start at once.
    NODES.iter().try_for_each(|id| swap.wait_for_node(*id).map(drop))?;
    swap.cluster.wait_for_brokers(3)?;
    swap.ask("topics")?;
    swap.ask("flow 200")?;
    // If a leader dies before its followers know a producer, the order of that producer's first batches is lost.
    swap.ask("send 20")?;
    swap.ask("check")?;
    let level = features(env, &swap)?;
    notes.push(level.lines().map(str::trim).collect::<Vec<_>>().join("; "));
    for side in [Side::Zwirn, Side::Kafka] {
        for i in 0..NODES.len() {
            let end = if random(2) == 0 { End::Stop } else { End::Kill };
            replace_next(&mut swap, side, end, notes)?;
            coordinators(&mut swap)?;
            jvms_are_content(&swap)?;
            if older.release.is_none() {
                expect(features(env, &swap)? == level, || "the cluster's levels have changed".to_owned())?;
            } else if i == 1 {
                raise(env, older, &mut swap, side, notes)?;
            }
        }
    }
    for _ in 0..steps {
        let id = 1 + random(3) as i32;
        let side = if random(2) == 0 { Side::Zwirn } else { Side::Kafka };
        let end = if random(2) == 0 { End::Stop } else { End::Kill };
        replace_one(&mut swap, id, side, end, notes)?;
        coordinators(&mut swap)?;
        jvms_are_content(&swap)?;
    }
    end_mixed(swap, notes)
}

/// Each implementation's coordinators continue with what the other's wrote.
fn coordinators(swap: &mut Swap<'_>) -> Result<(), String> {
    let round = swap.round;
    if round > 1 {
        swap.ask(&format!("committed {}", round - 1))?;
    }
    swap.ask(&format!("commit {round}"))?;
    // There are two ids, so every other round meets the transactions of an earlier one.
    swap.ask(&format!("transactions {}", round % 2)).map(drop)
}

fn formatted(env: &Env, older: &Older<'_>, is_dynamic: bool) -> Result<Cluster, String> {
    let name = format!("older-{}", older.kafka.version());
    let cluster = Cluster::prepare_as(env, &name, if is_dynamic { &dynamic_quorum } else { &static_voters })?;
    let voters = cluster.initial_controllers();
    for id in NODES {
        let config = cluster.node(id).properties.to_string_lossy().into_owned();
        let mut args = vec!["format", "-t", CLUSTER_ID, "-c", &config];
        args.extend(older.release.iter().flat_map(|release| ["--release-version", release]));
        if is_dynamic {
            args.extend(["--initial-controllers", &voters]);
        }
        older.tool("kafka.tools.StorageTool", &args)?;
    }
    Ok(cluster)
}

/// Returns the finalized feature levels, as Zwirn's tool prints them.
fn features(env: &Env, swap: &Swap<'_>) -> Result<String, String> {
    let output = env.zwirn(&["features", "--bootstrap-server", &swap.cluster.bootstrap(), "describe"])?;
    let finalized = |line: &str| {
        let name = line.strip_prefix("Feature:")?.split_whitespace().next()?;
        let level = line.split("FinalizedVersionLevel:").nth(1)?.split_whitespace().next()?;
        // The responding node lists every feature that it supports, finalized or not.
        (level != "0").then(|| format!("{name}={level}\n"))
    };
    Ok(output.good()?.stdout.lines().filter_map(finalized).collect())
}

/// Zwirn's tool raises the version a little, and then the older Kafka's tool raises it to its own release.
fn raise(env: &Env, older: &Older<'_>, swap: &mut Swap<'_>, side: Side, notes: &mut Vec<String>) -> Result<(), String> {
    let servers = swap.cluster.bootstrap();
    let before = features(env, swap)?;
    if side == Side::Zwirn {
        let to = "3.8";
        env.zwirn(&["features", "--bootstrap-server", &servers, "upgrade", "--metadata", to])?.good()?;
    } else {
        // The release includes kraft.version, which static voters cannot have. Kafka refuses it, or writes it where it
        // has no effect (KAFKA-18979).
        let args = ["--bootstrap-server", &servers, "upgrade", "--release-version", &older.line()];
        if let Err(why) = older.tool("org.apache.kafka.tools.FeatureCommand", &args) {
            notes.push(format!("      {}", why.lines().last().unwrap_or_default()));
        }
        let args = ["--bootstrap-server", &servers, "upgrade", "--metadata", &older.line()];
        older.tool("org.apache.kafka.tools.FeatureCommand", &args)?;
    }
    let after = features(env, swap)?;
    expect(before != after, || format!("the levels are as before: {before}"))?;
    // The log has no new record types between the two levels, so a downgrade works. The level is then raised again. The
    // last levels of 4.3 and 4.4 add records, so they cannot be lowered.
    let lower = [("3.9", "3.8-IV0"), ("4.0", "4.0-IV2"), ("4.1", "4.1-IV0"), ("4.2", "4.2-IV0")];
    if let Some((_, lower)) = lower.into_iter().find(|(line, _)| side == Side::Kafka && *line == older.line()) {
        env.zwirn(&["features", "--bootstrap-server", &servers, "downgrade", "--metadata", lower])?.good()?;
        let args = ["--bootstrap-server", &servers, "upgrade", "--metadata", &older.line()];
        older.tool("org.apache.kafka.tools.FeatureCommand", &args)?;
        expect(after == features(env, swap)?, || "down and up again is not the same".to_owned())?;
    }
    notes.push(format!("      raised: {}", after.lines().collect::<Vec<_>>().join("; ")));
    Ok(())
}

/// An error in the log of a Kafka node with Zwirn peers counts as Zwirn's fault, unless it is listed here.
fn jvms_are_content(swap: &Swap<'_>) -> Result<(), String> {
    for (id, side) in NODES.iter().zip(swap.sides) {
        if side == Side::Zwirn {
            continue;
        }
        let says = swap.cluster.output_of(*id);
        let mut lines = says.lines().peekable();
        while let Some(line) = lines.next() {
            let is_loud = line.contains(" ERROR ") || line.contains(" FATAL ");
            let cause = lines.peek().copied().unwrap_or_default();
            if is_loud && !is_usual(line, cause) {
                return Err(format!("node {id} of Kafka complains: {line}\n{cause}"));
            }
        }
    }
    Ok(())
}

/// Apache Kafka also logs these in a cluster of its own.
fn is_usual(line: &str, cause: &str) -> bool {
    // Kafka logs this for every partition that is added to a topic.
    let is_added = line.contains("Expected partition") && line.ends_with("(state.change.logger)");
    // Kafka logs these for a request during a controller change, and for batches that follow one sent to the previous
    // leader. The client checks what became of those.
    is_added || ["NotControllerException", "OutOfOrderSequenceException"].iter().any(|name| cause.contains(name))
}
