//! A bit flips in a sealed segment of each replica, and the brokers repair it without a restart or a new leader.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use super::{Env, Side, expect, wait_until};
use crate::cluster::{Cluster, files_under};

const SOON: Duration = Duration::from_secs(60);
const SEGMENT: &str = "00000000000000000000.log";
const RECORDS: usize = 300;

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let (cluster, lines) = filled(env, "scrub", Side::Zwirn)?;
    let intact = fs::read(cluster.node(1).log_dir.join("orders-0").join(SEGMENT)).map_err(|e| e.to_string())?;
    // These are the first batch's leader epoch, a record in the middle, and the last record.
    let places = [(1, 15), (2, intact.len() / 2), (3, intact.len() - 2)];
    repair(env, &cluster, &places, &intact)?;
    let consume = format!("console-consumer --topic orders --partition 0 --offset 0 --max-messages {RECORDS}");
    expect(run(env, &cluster, &consume, "")? == lines, || "the consumer got other records".to_owned())?;
    cluster.done();
    Ok(())
}

/// The only intact copies are on a follower and on the leader that run Apache Kafka.
pub fn among_jvms(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let (mut cluster, lines) = filled(env, "scrub-kafka", Side::Kafka)?;
    let path = |id| cluster.node(id).log_dir.join("orders-0").join(SEGMENT);
    let intact = fs::read(path(1)).map_err(|e| e.to_string())?;
    let (first, second) = (100, intact.len() - 2);
    flip(&path(2), first)?;
    flip(&path(3), second)?;
    repair(env, &cluster, &[(1, first)], &intact)?;
    repair(env, &cluster, &[(1, second)], &intact)?;
    rebuild_ahead_of_follower(env, &mut cluster, &lines)?;
    cluster.done();
    Ok(())
}

/// A follower waits at the suspect segments of its leader. If it runs Apache Kafka, it cannot say that it lacks their offsets.
fn rebuild_ahead_of_follower(env: &Env, cluster: &mut Cluster, lines: &str) -> Result<(), String> {
    run(env, cluster, "topics --create --topic ahead --replica-assignment 1:3", "")?;
    cluster.wait_for_isr("ahead", 2, SOON)?;
    cluster.stop(3, SOON)?;
    run(env, cluster, "console-producer --topic ahead", lines)?;
    cluster.stop(1, SOON)?;
    fs::write(cluster.node(1).log_dir.join("ahead-0/zwirn-damage"), "").map_err(|e| e.to_string())?;
    cluster.start_node(1)?;
    cluster.start_as(env, Side::Kafka, 3)?;
    cluster.wait_for_isr("ahead", 2, SOON)?;
    let read = |id| fs::read(cluster.node(id).log_dir.join("ahead-0").join(SEGMENT)).map_err(|e| e.to_string());
    let copy = read(3)?;
    expect(copy.len() > lines.len() && copy == read(1)?, || "the follower lacks records".to_owned())
}

/// Node 1 runs Zwirn. Returns the cluster and the records of its topic.
fn filled(env: &Env, name: &str, others: Side) -> Result<(Cluster, String), String> {
    let mut cluster = Cluster::lay_out(env, name, 3, &|plan| {
        let (voters, listeners) = (plan.static_voters(3), plan.combined_listeners());
        format!("process.roles=broker,controller\n{voters}{listeners}zwirn.scrub.interval.ms=1000\n")
    })?;
    for (id, side) in [(1, Side::Zwirn), (2, others), (3, others)] {
        cluster.format_as(env, others, id, &[])?;
        cluster.start_as(env, side, id)?;
    }
    cluster.wait_for_brokers(3)?;
    run(env, &cluster, "topics --create --topic orders --replica-assignment 2:1:3 --config segment.bytes=1048576", "")?;
    cluster.wait_for_isr("orders", 3, SOON)?;
    let lines: String = (0..RECORDS).map(|number| format!("{number:>5000}\n")).collect();
    run(env, &cluster, "console-producer --topic orders", &lines)?;
    wait_until(SOON, "sealed segments", || {
        let has_rolled = |id| files_under(&cluster.node(id).log_dir.join("orders-0"), ".log").len() > 1;
        expect((1..=3).all(has_rolled), || "a replica has one segment".to_owned())
    })?;
    Ok((cluster, lines))
}

/// Flips a bit at each node's place, and waits until its segment is intact and `why` explains that.
fn repair(env: &Env, cluster: &Cluster, places: &[(i32, usize)], intact: &[u8]) -> Result<(), String> {
    let path = |id| cluster.node(id).log_dir.join("orders-0").join(SEGMENT);
    places.iter().try_for_each(|(id, at)| flip(&path(*id), *at))?;
    for (id, _) in places {
        wait_until(SOON, &format!("the repair on node {id}"), || {
            expect(fs::read(path(*id)).is_ok_and(|bytes| bytes == intact), || "the segment is damaged".to_owned())?;
            let why = run(env, cluster, "why orders", "")?;
            expect(why.contains(&format!("broker {id} repaired offset")), || why)
        })?;
        let sizes = files_under(&cluster.node(*id).log_dir, ".records").into_iter().flat_map(fs::metadata);
        let kept: u64 = sizes.map(|file| file.len()).sum();
        expect((1..intact.len() as u64 / 4).contains(&kept), || format!("node {id} has quarantined {kept} bytes"))?;
    }
    Ok(())
}

fn flip(path: &Path, at: usize) -> Result<(), String> {
    let flipped = OpenOptions::new().read(true).write(true).open(path).and_then(|file| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at as u64)?;
        file.write_all_at(&[byte[0] ^ 4], at as u64)
    });
    flipped.map_err(|error| format!("{}: {error}", path.display()))
}

fn run(env: &Env, cluster: &Cluster, line: &str, input: &str) -> Result<String, String> {
    let server = format!("127.0.0.1:{}", cluster.node(1).port);
    let args: Vec<&str> = line.split(' ').chain(["--bootstrap-server", &server]).collect();
    Ok(env.zwirn_with_input(&args, input)?.good()?.stdout)
}
