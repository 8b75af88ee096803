//! Moves replicas between a broker's directories with Zwirn's and Apache Kafka's tool: under load, throttled,
//! cancelled, and with a broker killed meanwhile. One implementation also finishes a move that the other began.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cluster::Cluster;
use super::reassign::{Tool, write_plan};
use super::{Env, Side, expect, swap, wait_until};

const TOPIC: &str = "shelved";
const PARTITIONS: usize = 4;
const ARRIVED_MAX: Duration = Duration::from_secs(60);
const SETTINGS: &str = "log.segment.delete.delay.ms=1000\nlog.segment.bytes=4194304\n";

/// The key is the partition and the broker.
type Places = BTreeMap<(usize, i32), PathBuf>;

/// Each node has two directories, which are formatted together.
fn dirs_of(cluster: &Cluster, id: i32) -> [PathBuf; 2] {
    let first = cluster.node(id).log_dir.clone();
    let second = PathBuf::from(format!("{}-more", first.display()));
    [first, second]
}

fn two_dirs(log_dir: &Path) -> String {
    format!("log.dirs={0},{0}-more\n", log_dir.display())
}

/// Returns the replicas' directories once each replica has exactly one. A log is created shortly after its topic is
/// known.
fn places(cluster: &Cluster, brokers: &[i32]) -> Result<Places, String> {
    let mut found = Places::new();
    wait_until(Duration::from_secs(20), "every replica to have its place", || {
        found = look(cluster, brokers)?;
        Ok(())
    })?;
    Ok(found)
}

/// Waits until the disks show the replicas in these places. A broker renames the directories in the background, after it
/// has reported the move.
fn await_places(cluster: &Cluster, wanted: &Places) -> Result<(), String> {
    let brokers: Vec<i32> = wanted.keys().map(|(_, id)| *id).collect();
    wait_until(ARRIVED_MAX, "the disks to show the move", || {
        let found = look(cluster, &brokers)?;
        expect(found == *wanted, || format!("the replicas are in {found:?}, not {wanted:?}"))
    })
    .map(drop)
}

/// Reads the replicas' places from the disks.
fn look(cluster: &Cluster, brokers: &[i32]) -> Result<Places, String> {
    let mut found = Places::new();
    for partition in 0..PARTITIONS {
        for id in brokers {
            let name = format!("{TOPIC}-{partition}");
            let here: Vec<PathBuf> = dirs_of(cluster, *id).into_iter().filter(|dir| dir.join(&name).is_dir()).collect();
            match &here[..] {
                [dir] => drop(found.insert((partition, *id), dir.clone())),
                others => return Err(format!("node {id} has {name} in {others:?}")),
            }
        }
    }
    Ok(found)
}

/// Maps every replica to its broker's other directory.
fn turned(cluster: &Cluster, places: &Places) -> Places {
    let other = |id: i32, dir: &PathBuf| {
        let [first, second] = dirs_of(cluster, id);
        if *dir == first { second } else { first }
    };
    places.iter().map(|((partition, id), dir)| ((*partition, *id), other(*id, dir))).collect()
}

/// Writes a plan that keeps the replicas on their brokers and keeps the leaders.
fn plan(cluster: &Cluster, path: &Path, places: &Places) -> Result<String, String> {
    let mut partitions = Vec::new();
    for partition in cluster.metadata(TOPIC)?.partitions {
        let number = partition.index as usize;
        let ids: Vec<String> = partition.replicas.iter().map(i32::to_string).collect();
        let dirs: Vec<String> =
            partition.replicas.iter().map(|id| format!("{:?}", places[&(number, *id)].display().to_string())).collect();
        let (ids, dirs) = (ids.join(","), dirs.join(","));
        partitions.push(format!(
            "{{\"topic\":\"{TOPIC}\",\"partition\":{number},\"replicas\":[{ids}],\"log_dirs\":[{dirs}]}}"
        ));
    }
    write_plan(path, &partitions)
}

/// Moves replicas with Zwirn's or Kafka's tool.
struct Mover<'a>(Tool<'a>);

impl Mover<'_> {
    fn begin(&self, servers: &str, plan: &str, more: &[&str]) -> Result<(), String> {
        let execute = ["--execute", "--reassignment-json-file", plan];
        let begun = self.0.run(servers, &[&execute[..], more].concat())?.good()?;
        begun.has("Successfully started moving log directory").map(drop)
    }

    fn arrived(&self, servers: &str, plan: &str, replicas: usize) -> Result<Duration, String> {
        wait_until(ARRIVED_MAX, "every replica to arrive", || {
            let verified = self.0.run(servers, &["--verify", "--reassignment-json-file", plan])?.good()?;
            let done = verified.stdout.matches("completed successfully.").count();
            expect(done == replicas, || verified.complaint(&format!("{replicas} replicas should have arrived")))
        })
    }

    fn carry_out(&self, cluster: &Cluster, plan: &str, wanted: &Places, more: &[&str]) -> Result<Duration, String> {
        let servers = cluster.bootstrap();
        self.begin(&servers, plan, more)?;
        let took = self.arrived(&servers, plan, wanted.len())?;
        await_places(cluster, wanted)?;
        Ok(took)
    }
}

/// Checks that no move is in progress and no old copy remains.
fn is_tidy(cluster: &Cluster, brokers: &[i32]) -> Result<(), String> {
    wait_until(ARRIVED_MAX, "old directories to go", || {
        for dir in brokers.iter().flat_map(|id| dirs_of(cluster, *id)) {
            for entry in fs::read_dir(&dir).map_err(|e| e.to_string())?.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let is_left = ["-future", "-delete", "-stray"].iter().any(|tail| name.ends_with(tail));
                expect(!is_left, || format!("{} is left", dir.join(&name).display()))?;
            }
        }
        Ok(())
    })
    .map(drop)
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::prepare_as(env, "move-dirs", &|plan| {
        let (voters, listeners) = (plan.static_voters(3), plan.combined_listeners());
        format!("process.roles=broker,controller\n{voters}{listeners}{SETTINGS}{}", two_dirs(&plan.log_dir))
    })?;
    for id in swap::NODES {
        cluster.format(env, id, &[])?;
    }
    for id in swap::NODES {
        cluster.start_node(id)?;
    }
    cluster.wait_for_brokers(3)?;
    cluster.create_topic(env, TOPIC, PARTITIONS as u32, &[])?;
    let servers = cluster.bootstrap();
    let (ours, kafkas) = (Mover(Tool { env, is_kafkas: false }), Mover(Tool { env, is_kafkas: true }));
    let path = cluster.dir.join("plan.json");
    let records = 200_000u64;
    let producer = {
        let (zwirn, servers) = (env.binary.clone(), servers.clone());
        std::thread::spawn(move || {
            let args = format!(
                "producer-perf-test --topic {TOPIC} --num-records {records} --record-size 500 --throughput 15000 \
                 --producer-props bootstrap.servers={servers} acks=all"
            );
            std::process::Command::new(zwirn).args(args.split_whitespace()).output()
        })
    };
    // A throttle lets the first megabytes pass, so each partition needs more.
    wait_until(ARRIVED_MAX, "5 MB in each partition", || {
        let ends = end_offsets(env, &cluster)?;
        expect(ends.iter().all(|end| *end >= 10_000), || format!("the partitions end at {ends:?}"))
    })?;
    let home = places(&cluster, &swap::NODES)?;
    let away = turned(&cluster, &home);
    let ms = ours.carry_out(&cluster, &plan(&cluster, &path, &away)?, &away, &[])?.as_millis();
    notes.push(format!("{} replicas moved by our tool under load: {ms} ms", away.len()));
    let ms = kafkas.carry_out(&cluster, &plan(&cluster, &path, &home)?, &home, &[])?.as_millis();
    notes.push(format!("and back by Kafka's: {ms} ms"));
    // The throttle leaves time to inspect and cancel the move.
    let wanted = plan(&cluster, &path, &away)?;
    ours.begin(&servers, &wanted, &["--replica-alter-log-dirs-throttle", "1000"])?;
    let listed = kafkas.0.run(&servers, &["--verify", "--reassignment-json-file", &wanted])?.good()?;
    listed.has("is still in progress.")?;
    let described = env.kafka_line("LogDirsCommand", &format!("--bootstrap-server {servers} --describe"))?.good()?;
    described.has("\"isFuture\":true")?;
    kafkas.0.run(&servers, &["--cancel", "--reassignment-json-file", &wanted])?.good()?;
    is_tidy(&cluster, &swap::NODES)?;
    expect(places(&cluster, &swap::NODES)? == home, || "a move that was taken back has moved something".to_owned())?;
    // The move runs again, and a broker is killed meanwhile.
    ours.begin(&servers, &wanted, &["--replica-alter-log-dirs-throttle", "2000000"])?;
    std::thread::sleep(Duration::from_millis(500));
    cluster.kill(2)?;
    cluster.start_node(2)?;
    cluster.wait_for_brokers(3)?;
    ours.begin(&servers, &wanted, &["--replica-alter-log-dirs-throttle", "200000000", "--additional"])?;
    let ms = ours.arrived(&servers, &wanted, away.len())?.as_millis();
    await_places(&cluster, &away)?;
    notes.push(format!("once more, a broker killed in the middle: {ms} ms after the throttle was lifted"));
    let sent = producer.join().map_err(|_| "the producer's thread panicked")?.map_err(|e| e.to_string())?;
    let said = String::from_utf8_lossy(&sent.stdout).into_owned();
    expect(said.contains(&format!("{records} records sent")), || format!("the producer says {said}"))?;
    cluster.wait_for_isr(TOPIC, 3, Duration::from_secs(20))?;
    let total = count(env, &cluster)?;
    expect(total == records, || format!("{total} records are there, {records} were sent"))?;
    notes.push(format!("{records} records sent meanwhile, {records} in the topic"));
    is_tidy(&cluster, &swap::NODES)?;
    cluster.stop_all(Duration::from_secs(20))?;
    cluster.done();
    Ok(())
}

fn count(env: &Env, cluster: &Cluster) -> Result<u64, String> {
    Ok(end_offsets(env, cluster)?.iter().sum())
}

fn end_offsets(env: &Env, cluster: &Cluster) -> Result<Vec<u64>, String> {
    let servers = cluster.bootstrap();
    let offsets = env.zwirn(&["get-offsets", "--bootstrap-server", &servers, "--topic", TOPIC])?.good()?;
    Ok(offsets.stdout.lines().filter_map(|line| line.rsplit(':').next()?.parse().ok()).collect())
}

/// Kills a node while its replicas move, and has the other implementation finish the move.
pub fn swapped(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::prepare_as(env, "move-dirs-swap", &|plan| {
        let (voters, listeners) = (plan.static_voters(1), plan.combined_listeners());
        let replicas = "offsets.topic.replication.factor=1\n";
        format!("process.roles=broker,controller\n{voters}{listeners}{replicas}{SETTINGS}{}", two_dirs(&plan.log_dir))
    })?;
    cluster.format(env, 1, &[])?;
    cluster.start_node(1)?;
    cluster.wait_for_brokers(1)?;
    let servers = cluster.bootstrap();
    let create = format!("topics --bootstrap-server {servers} --create --topic {TOPIC} --partitions {PARTITIONS}");
    env.line(&create)?.good()?;
    let records = 40_000;
    env.line(&format!(
        "producer-perf-test --topic {TOPIC} --num-records {records} --record-size 500 --throughput -1 \
         --producer-props bootstrap.servers={servers} acks=all"
    ))?
    .good()?;
    let ours = Mover(Tool { env, is_kafkas: false });
    let path = cluster.dir.join("plan.json");
    let mut expected = places(&cluster, &[1])?;
    for by_kafka in [true, false] {
        expected = turned(&cluster, &expected);
        let wanted = plan(&cluster, &path, &expected)?;
        ours.begin(&servers, &wanted, &["--replica-alter-log-dirs-throttle", "1000000"])?;
        std::thread::sleep(Duration::from_millis(1_500));
        cluster.kill(1)?;
        match by_kafka {
            true => cluster.start_as(env, Side::Kafka, 1)?,
            false => cluster.start_node(1)?,
        }
        cluster.wait_for_brokers(1)?;
        let lift = ["--execute", "--additional", "--reassignment-json-file", &wanted];
        ours.0.run(&servers, &[&lift[..], &["--replica-alter-log-dirs-throttle", "200000000"]].concat())?.good()?;
        let ms = ours.arrived(&servers, &wanted, expected.len())?.as_millis();
        await_places(&cluster, &expected)?;
        let total = count(env, &cluster)?;
        expect(total == records, || format!("{total} records are there, {records} were sent"))?;
        let (from, to) = if by_kafka { ("Zwirn", "Kafka") } else { ("Kafka", "Zwirn") };
        notes.push(format!("moves begun by {from}, killed, and finished by {to}: {ms} ms"));
    }
    is_tidy(&cluster, &[1])?;
    cluster.stop_all(Duration::from_secs(20))?;
    cluster.done();
    Ok(())
}
