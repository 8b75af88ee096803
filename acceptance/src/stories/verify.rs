//! A replica of a compacted topic silently loses a segment. `zwirn verify` and the scrub name it, and the remedy works.

use std::fs;
use std::time::Duration;

use super::{Env, expect, wait_until};
use crate::cluster::{Cluster, files_under};

const SOON: Duration = Duration::from_secs(60);

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::lay_out(env, "verify", 3, &|plan| {
        let (voters, listeners) = (plan.static_voters(3), plan.combined_listeners());
        format!("process.roles=broker,controller\n{voters}{listeners}zwirn.scrub.interval.ms=1000\n")
    })?;
    for id in 1..=3 {
        cluster.format(env, id, &[])?;
        cluster.start_node(id)?;
    }
    cluster.wait_for_brokers(3)?;
    let server = format!("127.0.0.1:{}", cluster.node(1).port);
    let run = |line: &str, input: &str| {
        env.zwirn_with_input(&line.split(' ').chain(["--bootstrap-server", &server]).collect::<Vec<_>>(), input)
    };
    let verify = |code: i32, text: &str| {
        let output = run("verify --topic users", "")?.has(text)?;
        expect(output.code == Some(code), || format!("verify should exit with {code}: {}", output.stdout))
    };
    let configs = "--config segment.bytes=1048576 --config cleanup.policy=compact";
    run(&format!("topics --create --topic users --replica-assignment 1:2:3 {configs}"), "")?.good()?;
    cluster.wait_for_isr("users", 3, SOON)?;
    let lines: String = (0..700).map(|number| format!("{number}\t{number:>5000}\n")).collect();
    run("console-producer --topic users --reader-property parse.key=true", &lines)?.good()?;
    verify(0, "The replicas of 1 partition hold the same committed records")?;

    cluster.stop(3, SOON)?;
    verify(2, "users-0: unknown: broker 3 was not compared at offsets 0 to 699")?;

    let dir = cluster.node(3).log_dir.join("users-0");
    let mut segments = files_under(&dir, ".log");
    segments.sort();
    let second = segments.get(1).ok_or("the replica has one segment")?;
    for extension in ["log", "index", "timeindex", "snapshot"] {
        let _ = fs::remove_file(second.with_extension(extension));
    }
    cluster.start_node(3)?;
    cluster.wait_for_isr("users", 3, SOON)?;
    verify(1, "users-0: different: broker 3 lacks the last value of")?;
    wait_until(SOON, "the scrub's finding", || {
        run("why users", "")?.has("broker 3 lacks the last value of").map(drop)
    })?;

    cluster.stop(3, SOON)?;
    fs::write(dir.join("zwirn-damage"), "").map_err(|error| error.to_string())?;
    cluster.start_node(3)?;
    wait_until(SOON, "equal replicas", || verify(0, "hold the same committed records"))?;
    cluster.wait_until_said("the replicas have the same committed records again")?;
    cluster.done();
    Ok(())
}
