//! Tests full and vanishing disks with real file systems. The story mounts small ones in a private namespace.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::cluster::{CLUSTER_ID, Cluster, Plan};
use super::{Env, Side, batches, expect, wait_until, wire};
use crate::missing::Missing;
use crate::ports::free_ports;
use crate::process::Running;

const KAFKA_STORAGE_ERROR: i16 = 56;
const RECOVERED_MAX: Duration = Duration::from_secs(60);

/// A process that holds private mounts. Only processes that enter its namespaces see them.
pub(super) struct Namespace {
    holder: Running,
}

impl Namespace {
    /// Returns `None` if the system does not allow it.
    pub fn with_disk(dir: &Path, megabytes: u32) -> Option<Namespace> {
        let dir = dir.display();
        Namespace::with_mounts(&format!("mount -t tmpfs -o size={megabytes}m tmpfs '{dir}'"), &format!(" {dir} tmpfs "))
    }

    /// Mounts these files over those of the same names in `/etc`.
    pub fn with_files(files: &[PathBuf]) -> Option<Namespace> {
        let name = |file: &PathBuf| file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mounts = files.iter().map(|file| format!("mount --bind '{}' /etc/{}", file.display(), name(file)));
        let last = files.last().map(name)?;
        Namespace::with_mounts(&mounts.collect::<Vec<_>>().join(" && "), &format!(" /etc/{last} "))
    }

    /// `last` appears in the mount table once everything is mounted.
    fn with_mounts(mounts: &str, last: &str) -> Option<Namespace> {
        let script = format!("{mounts} && exec sleep 600");
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script]);
        let holder = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
        let mut namespace = Namespace { holder: Running(holder) };
        let is_mounted = |namespace: &mut Namespace| {
            if namespace.holder.0.try_wait().ok().flatten().is_some() {
                return Err("ended".to_owned());
            }
            let mounts = namespace.run("grep", &[last, "/proc/self/mounts"]);
            expect(mounts, || "not yet".to_owned())
        };
        wait_until(Duration::from_secs(10), "a mount", || is_mounted(&mut namespace)).ok()?;
        Some(namespace)
    }

    pub fn format(&self, env: &Env, cluster: &Cluster, id: i32) -> Result<(), String> {
        let config = cluster.node(id).properties.to_string_lossy().into_owned();
        let formats = ["storage", "format", "--ignore-formatted", "-t", CLUSTER_ID, "-c", &config];
        let is_done = self.run(&env.binary.to_string_lossy(), &formats);
        expect(is_done, || "the small disk cannot be formatted".to_owned())
    }

    /// As [`Cluster::start_with`], inside the namespace.
    pub fn start(&self, env: &Env, cluster: &mut Cluster, id: i32, more: &[&str]) -> Result<(), String> {
        let mut command = self.command(&env.binary.to_string_lossy());
        command.arg("server");
        cluster.start_with(id, command, more)
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        let pid = self.holder.0.id().to_string();
        command.args(["--target", &pid, "--user", "--mount", "--preserve-credentials", program]);
        command
    }

    fn run(&self, program: &str, args: &[&str]) -> bool {
        let mut command = self.command(program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }
}

fn combined(plan: &Plan) -> String {
    let (voters, listeners) = (plan.static_voters(3), plan.combined_listeners());
    format!(
        "process.roles=broker,controller\n{voters}{listeners}replica.lag.time.max.ms=3000\nlog.segment.delete.delay.ms=1000\n\
         log.segment.bytes=1048576\nlog.retention.ms=-1\nmin.insync.replicas=1\n"
    )
}

/// Starts the nodes, the second one inside the namespace. If the others are Apache Kafka, so is the active controller.
fn start(env: &Env, cluster: &mut Cluster, namespace: &Namespace, http: &str, others: Side) -> Result<(), String> {
    for id in [1, 3] {
        cluster.format(env, id, &[])?;
        cluster.start_as(env, others, id)?;
    }
    if others == Side::Kafka {
        cluster.wait_for_brokers(2)?;
    }
    namespace.format(env, cluster, 2)?;
    namespace.start(env, cluster, 2, &["--http-listen", http])?;
    cluster.wait_for_brokers(3).map(drop)
}

pub(super) fn create_on(env: &Env, cluster: &Cluster, topic: &str, assignment: &str) -> Result<(), String> {
    let servers = cluster.bootstrap();
    let line =
        format!("topics --bootstrap-server {servers} --create --topic {topic} --replica-assignment {assignment}");
    env.line(&line)?.good()?;
    cluster.wait_until_served(topic)
}

pub(super) fn produce(cluster: &Cluster, id: i32, topic: &str, bytes: usize) -> Result<i16, String> {
    wire::produce(cluster.node(id).port, topic, &batches::with_value(&vec![b'x'; bytes])).map(|(code, _)| code)
}

fn leads(cluster: &Cluster, topic: &str, id: i32) -> Result<(), String> {
    wait_until(RECOVERED_MAX, &format!("node {id} to lead {topic}"), || {
        let leader = cluster.leader(topic)?;
        expect(leader == id, || format!("{leader} leads"))
    })
    .map(drop)
}

pub fn http_get(address: &str, path: &str) -> Result<String, String> {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address).map_err(|e| format!("{address}: {e}"))?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).map_err(|e| e.to_string())?;
    let mut answer = String::new();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").map_err(|e| e.to_string())?;
    stream.read_to_string(&mut answer).map_err(|e| e.to_string())?;
    Ok(answer)
}

fn second_dir(cluster: &Cluster) -> PathBuf {
    PathBuf::from(format!("{}-more", cluster.node(2).log_dir.display()))
}

pub(super) fn no_user_namespaces() -> Missing {
    Missing::new("this system does not allow mounts in a user namespace")
}

/// A broker's only disk fills up. It refuses records, hands over the replicated partitions and serves reads of the
/// rest. It recovers once a topic is deleted.
pub fn full(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    full_among(env, notes, "disk-full", Side::Zwirn)
}

/// As [`full`], with an Apache Kafka controller that learns from the broker which replicas are lost.
pub fn full_among_jvms(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    full_among(env, notes, "disk-full-kafka", Side::Kafka)
}

fn full_among(env: &Env, notes: &mut Vec<String>, name: &str, others: Side) -> Result<(), String> {
    let mut cluster = Cluster::prepare_as(env, name, &combined)?;
    let small = cluster.node(2).log_dir.clone();
    std::fs::create_dir_all(&small).map_err(|e| e.to_string())?;
    let Some(namespace) = Namespace::with_disk(&small, 48) else {
        env.skip_story(no_user_namespaces());
        cluster.done();
        return Ok(());
    };
    let http = format!("127.0.0.1:{}", free_ports(1)?[0]);
    start(env, &mut cluster, &namespace, &http, others)?;
    create_on(env, &cluster, "hog", "2")?;
    create_on(env, &cluster, "shared", "2:1:3")?;
    leads(&cluster, "hog", 2)?;
    leads(&cluster, "shared", 2)?;
    let mut taken = 0;
    let refusal = loop {
        match produce(&cluster, 2, "hog", 500_000)? {
            0 if taken < 200 => taken += 1,
            code => break code,
        }
    };
    expect(refusal == KAFKA_STORAGE_ERROR && taken > 10, || format!("{refusal} after {taken} batches"))?;
    wait_until(RECOVERED_MAX, "the full node to say so", || {
        let in_sync = http_get(&http, "/readyz/in-sync")?;
        expect(in_sync.contains(" 503 ") && in_sync.contains("no room"), || in_sync)
    })?;
    // Consumers and the operator's deletions have to reach a cluster whose disks are all full.
    let ready = http_get(&http, "/readyz")?;
    expect(ready.contains(" 200 ") && ready.contains("no room"), || ready)?;
    cluster.wait_until_said("the disk is full")?;
    // Replicated partitions continue on other brokers.
    let mut leader = 2;
    wait_until(RECOVERED_MAX, "another leader", || {
        leader = cluster.leader("shared")?;
        expect(leader != 2, || "the full one leads".to_owned())
    })?;
    for _ in 0..10 {
        let code = produce(&cluster, leader, "shared", 500_000)?;
        expect(code == 0, || format!("the leader with room says {code}"))?;
    }
    cluster.wait_for_isr("shared", 2, RECOVERED_MAX)?;
    // Partitions without other replicas can still be read here.
    let servers = cluster.bootstrap();
    let read = format!(
        "console-consumer --bootstrap-server {servers} --topic hog --partition 0 --offset earliest \
         --max-messages {taken} --timeout-ms 20000"
    );
    let read = env.line(&read)?.good()?;
    expect(read.stdout.lines().count() == taken, || read.complaint("all of it should be there"))?;
    notes.push(format!("full after {taken} batches of 500 kB, which can be read; the others go on"));
    // A deletion frees space, and the replica comes back.
    env.line(&format!("topics --bootstrap-server {servers} --delete --topic hog"))?.good()?;
    let took = cluster.wait_for_isr("shared", 3, RECOVERED_MAX)?;
    wait_until(RECOVERED_MAX, "the node to have room", || {
        let in_sync = http_get(&http, "/readyz/in-sync")?;
        expect(in_sync.contains(" 200 "), || in_sync)
    })?;
    notes.push(format!("in sync again {} ms after a topic was deleted", took.as_millis()));
    cluster.stop_all(Duration::from_secs(20))?;
    cluster.done();
    Ok(())
}

/// One of a broker's two disks disappears. Only its partitions go offline, and other brokers lead them. The broker
/// copies them again onto an empty replacement disk.
pub fn gone(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    gone_among(env, notes, "disk-gone", Side::Zwirn)
}

/// As [`gone`], with an Apache Kafka controller that must understand the broker's reports about its directories.
pub fn gone_among_jvms(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    gone_among(env, notes, "disk-gone-kafka", Side::Kafka)
}

fn gone_among(env: &Env, notes: &mut Vec<String>, name: &str, others: Side) -> Result<(), String> {
    let mut cluster = Cluster::prepare_as(env, name, &|plan| {
        let dirs = format!("log.dirs={0},{0}-more\n", plan.log_dir.display());
        combined(plan) + if plan.id == 2 { &dirs } else { "" }
    })?;
    let second = second_dir(&cluster);
    for dir in [&second, &cluster.node(2).log_dir] {
        std::fs::create_dir_all(dir).map_err(|e| e.to_string())?;
    }
    let Some(namespace) = Namespace::with_disk(&second, 64) else {
        env.skip_story(no_user_namespaces());
        cluster.done();
        return Ok(());
    };
    let http = format!("127.0.0.1:{}", free_ports(1)?[0]);
    start(env, &mut cluster, &namespace, &http, others)?;
    for topic in ["here", "there"] {
        create_on(env, &cluster, topic, "2:1:3")?;
        leads(&cluster, topic, 2)?;
    }
    one_in_either(env, &cluster, &second)?;
    for topic in ["here", "there"] {
        expect(produce(&cluster, 2, topic, 1_000)? == 0, || format!("{topic} should take a record"))?;
    }
    // A lazy unmount resembles a failing disk: open files stay open.
    let away = second.to_string_lossy().into_owned();
    expect(namespace.run("umount", &["--lazy", &away]), || "the disk cannot be taken away".to_owned())?;
    let mut taken = 0;
    let refusal = loop {
        match produce(&cluster, 2, "there", 500_000)? {
            0 if taken < 20 => taken += 1,
            code => break code,
        }
    };
    expect(refusal == KAFKA_STORAGE_ERROR, || format!("{refusal} after {taken} batches onto a disk that is gone"))?;
    wait_until(RECOVERED_MAX, "another leader", || {
        let leader = cluster.leader("there")?;
        expect(leader != 2, || "still node 2".to_owned())
    })?;
    cluster.wait_for_isr("there", 2, RECOVERED_MAX)?;
    for _ in 0..5 {
        expect(produce(&cluster, 2, "here", 500_000)? == 0, || "the other disk should serve on".to_owned())?;
    }
    let ready = http_get(&http, "/readyz")?;
    expect(ready.contains("200") && ready.contains("log directories"), || format!("/readyz says {ready}"))?;
    let in_sync = http_get(&http, "/readyz/in-sync")?;
    expect(in_sync.contains(" 503 ") && in_sync.contains("offline"), || format!("/readyz/in-sync says {in_sync}"))?;
    let metrics = http_get(&http, "/metrics")?;
    expect(metrics.contains("zwirn_log_directories_offline 1"), || "no metric says so".to_owned())?;
    cluster.wait_until_said("log directory failed")?;
    cluster.wait_until_said(&away)?;
    notes.push(format!("a disk gone: its replicas led elsewhere after {taken} more batches, the rest serves"));
    replaced(env, &mut cluster, &namespace, &http)?;
    notes.push("the broker recovers with an empty disk".to_owned());
    cluster.stop_all(Duration::from_secs(20))?;
    cluster.done();
    Ok(())
}

/// Puts one of node 2's replicas in each of its directories.
fn one_in_either(env: &Env, cluster: &Cluster, second: &Path) -> Result<(), String> {
    let moves = format!(
        "{{\"version\":1,\"partitions\":[{{\"topic\":\"here\",\"partition\":0,\"replicas\":[2,1,3],\
         \"log_dirs\":[\"{}\",\"any\",\"any\"]}},{{\"topic\":\"there\",\"partition\":0,\"replicas\":[2,1,3],\
         \"log_dirs\":[\"{}\",\"any\",\"any\"]}}]}}",
        cluster.node(2).log_dir.display(),
        second.display()
    );
    let plan = cluster.dir.join("plan.json");
    std::fs::write(&plan, moves).map_err(|e| e.to_string())?;
    let (servers, plan) = (cluster.bootstrap(), plan.to_string_lossy().into_owned());
    let tool = |action: &str| {
        let args = ["reassign-partitions", "--bootstrap-server", &servers, "--reassignment-json-file", &plan, action];
        env.zwirn(&args)?.good()
    };
    tool("--execute")?;
    wait_until(RECOVERED_MAX, "a replica in either directory", || {
        let verified = tool("--verify")?;
        let done = verified.stdout.matches("completed successfully.").count();
        expect(done == 2, || verified.complaint("both should be in their places"))
    })
    .map(drop)
}

/// Replaces the lost disk with an empty one.
fn replaced(env: &Env, cluster: &mut Cluster, namespace: &Namespace, http: &str) -> Result<(), String> {
    let second = second_dir(cluster);
    let away = second.to_string_lossy().into_owned();
    cluster.kill(2)?;
    for entry in std::fs::read_dir(&second).map_err(|e| e.to_string())?.flatten() {
        std::fs::remove_file(entry.path()).map_err(|e| e.to_string())?;
    }
    let options = ["-t", "tmpfs", "-o", "size=64m", "tmpfs", &away];
    expect(namespace.run("mount", &options), || "the new disk cannot be mounted".to_owned())?;
    namespace.format(env, cluster, 2)?;
    namespace.start(env, cluster, 2, &["--http-listen", http])?;
    cluster.wait_for_brokers(3)?;
    for topic in ["here", "there"] {
        cluster.wait_for_isr(topic, 3, RECOVERED_MAX)?;
    }
    wait_until(RECOVERED_MAX, "no directory offline", || {
        let metrics = http_get(http, "/metrics")?;
        expect(metrics.contains("zwirn_log_directories_offline 0"), || "one is".to_owned())
    })
    .map(drop)
}
