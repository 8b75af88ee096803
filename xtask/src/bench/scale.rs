//! `cargo xtask bench scale`: three nodes with many partitions, connections and groups. It measures creation time, idle
//! CPU and memory, failover after a kill, the start of one node, and a rolling restart.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::process::Running;

use super::figures::{Figure, load, load_program};
use super::report::Table;

const USAGE: &str =
    "usage: cargo xtask bench scale [--partitions N] [--connections N] [--groups N] [--only kafka|zwirn]";
const SETTINGS: &str = "min.insync.replicas=2\ndefault.replication.factor=3\nauto.create.topics.enable=false\n";
/// Apache Kafka's controller accepts at most 10,000 records at once.
const TOPIC_PARTITIONS: u64 = 1_000;
/// A step that takes longer fails. A failure of Apache Kafka leaves its later cells empty.
const STEP_MAX: Duration = Duration::from_secs(600);
const REST: Duration = Duration::from_secs(10);

struct Leg<'a> {
    env: &'a Env,
    side: Side,
    cluster: Cluster,
    /// The topics with their partition counts.
    topics: Vec<(String, u64)>,
    figures: Vec<Figure>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut partitions, mut connections, mut groups) = (10_000, 5_000, 1_000);
    let known =
        &mut [("--partitions", &mut partitions), ("--connections", &mut connections), ("--groups", &mut groups)];
    let sides = super::parse_numbers(args, USAGE, known)?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let mut table = Table::new("scale");
    for side in sides {
        println!("{}: {partitions} partitions, {connections} connections, {groups} groups", side.name());
        let topics = (0..partitions.div_ceil(TOPIC_PARTITIONS))
            .map(|i| (format!("many-{i}"), TOPIC_PARTITIONS.min(partitions - i * TOPIC_PARTITIONS)))
            .collect();
        let mut leg = Leg { env: &env, side, cluster: super::start(&env, side, SETTINGS)?, topics, figures: vec![] };
        match leg.measure(&program, partitions, connections, groups) {
            Err(why) if side == Side::Kafka => println!("    {why}\n    the run ends here for Apache Kafka"),
            result => result?,
        }
        table.add(&format!("{}, {partitions} partitions", side.name()), leg.figures);
        super::end(leg.cluster)?;
    }
    Ok(vec![table])
}

impl Leg<'_> {
    fn measure(&mut self, program: &Path, partitions: u64, connections: u64, groups: u64) -> Result<(), String> {
        let empty_mb = self.memory_mb()?;
        let start = Instant::now();
        self.create()?;
        self.add("partitions created: until all replicas have their logs", "s", start.elapsed().as_secs_f64());
        let cpu = self.cpu_at_rest()?;
        self.add("partitions at rest: CPU of a node", "% of a core", cpu);
        let memory_mb = self.memory_mb()?;
        self.add("partitions at rest: memory of the largest node", "MB", memory_mb);
        self.add("partitions at rest: memory of a replica", "KB", (memory_mb - empty_mb) * 1e3 / partitions as f64);
        let _clients = self.hold(program, connections, groups)?;
        let cpu = self.cpu_at_rest()?;
        self.add("with connections and groups: CPU of a node", "% of a core", cpu);
        let memory_mb = self.memory_mb()?;
        self.add("with connections and groups: memory of the largest node", "MB", memory_mb);
        let controller = self.controller()?;
        self.kill("a broker", if controller == 1 { 2 } else { 1 })?;
        self.kill("the active controller", controller)?;
        self.restart_all()?;
        let known =
            self.env.line(&format!("consumer-groups --bootstrap-server {} --list", self.cluster.bootstrap()))?;
        let count = known.good()?.stdout.lines().count() as u64;
        expect(count == groups, || format!("{count} groups are left of {groups}"))
    }

    fn add(&mut self, name: &str, unit: &str, value: f64) {
        println!("    {name:<70} {value:>9.2} {unit}");
        self.figures.push(Figure::less(name, unit, value));
    }

    fn create(&self) -> Result<(), String> {
        let servers = self.cluster.bootstrap();
        for (topic, partitions) in &self.topics {
            let what = format!("--create --topic {topic} --partitions {partitions} --replication-factor 3");
            self.env.line(&format!("topics --bootstrap-server {servers} {what}"))?.good()?;
        }
        // The metadata lists new replicas in the ISR before their logs exist.
        wait_until(STEP_MAX, "logs on every node", || {
            let wanted: u64 = self.topics.iter().map(|(_, partitions)| partitions).sum();
            for node in &self.cluster.nodes {
                let entries = std::fs::read_dir(&node.log_dir).map_err(|e| e.to_string())?.flatten();
                let logs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("many-")).count();
                expect(logs as u64 == wanted, || format!("node {} has {logs} of {wanted}", node.id))?;
            }
            Ok(())
        })
        .map(drop)
    }

    /// Waits until every partition has a full ISR.
    fn in_sync(&self) -> Result<(), String> {
        self.topics.iter().try_for_each(|(topic, _)| self.cluster.wait_for_isr(topic, 3, STEP_MAX).map(drop))
    }

    /// Returns the resident memory of the largest node.
    fn memory_mb(&self) -> Result<f64, String> {
        let all = self.cluster.nodes.iter().filter_map(|node| self.cluster.resident_mb(node.id));
        all.max().map(|mb| mb as f64).ok_or_else(|| "no node runs".to_owned())
    }

    /// Returns the nodes' mean idle CPU use, in percent of a core.
    fn cpu_at_rest(&self) -> Result<f64, String> {
        let used = || -> Result<f64, String> {
            let all: Option<f64> = self.cluster.nodes.iter().map(|node| self.cluster.cpu_seconds(node.id)).sum();
            all.ok_or_else(|| "a node has ended".to_owned())
        };
        // Work caused by the last change has to finish first.
        std::thread::sleep(REST / 2);
        let (start, before) = (Instant::now(), used()?);
        std::thread::sleep(REST);
        Ok((used()? - before) / self.cluster.nodes.len() as f64 / start.elapsed().as_secs_f64() * 100.0)
    }

    /// Starts idle clients, which run until the returned value is dropped.
    fn hold(&mut self, program: &Path, connections: u64, groups: u64) -> Result<Running, String> {
        let mut command = load(program, "hold", &self.cluster);
        command.args(["--topic", &self.topics[0].0, "--groups", &groups.to_string()]);
        command.args(["--connections", &connections.to_string()]);
        let (log, (sender, lines)) = (self.cluster.dir.join("load.err"), mpsc::channel());
        let (running, _) = Running::heard(command, &log, move |line| drop(sender.send(line)))?;
        for _ in 0..2 {
            let said = |_| format!("load: {}", std::fs::read_to_string(&log).unwrap_or_default());
            let figure = Figure::parse(&lines.recv_timeout(STEP_MAX).map_err(said)?)?;
            self.add(&figure.name, &figure.unit, figure.value);
        }
        Ok(running)
    }

    fn controller(&self) -> Result<i32, String> {
        let servers = self.cluster.bootstrap();
        let said = self.env.line(&format!("metadata-quorum --bootstrap-server {servers} describe --status"))?.good()?;
        let id = said.stdout.lines().find_map(|line| line.strip_prefix("LeaderId:")?.trim().parse().ok());
        id.ok_or_else(|| format!("metadata-quorum has said:\n{}", said.stdout))
    }

    fn kill(&mut self, who: &str, id: i32) -> Result<(), String> {
        let start = Instant::now();
        self.cluster.kill(id)?;
        for (topic, _) in &self.topics {
            wait_until(STEP_MAX, "living leaders", || {
                let partitions = self.cluster.metadata(topic)?.partitions;
                let left = partitions.iter().filter(|p| p.leader == id || p.leader < 0).count();
                expect(left == 0 && !partitions.is_empty(), || format!("{left} partitions of {topic} have none"))
            })?;
        }
        self.add(&format!("{who} killed: until every partition has a leader"), "s", start.elapsed().as_secs_f64());
        let start = Instant::now();
        super::start_node(&mut self.cluster, self.env, self.side, id)?;
        self.in_sync()?;
        self.add(&format!("{who} started again: until all are in sync"), "s", start.elapsed().as_secs_f64());
        Ok(())
    }

    /// Performs a rolling restart. Each node stops after the previous one has caught up.
    fn restart_all(&mut self) -> Result<(), String> {
        let (begun, mut longest) = (Instant::now(), Duration::ZERO);
        for id in 1..=3 {
            self.cluster.stop(id, STEP_MAX)?;
            let start = Instant::now();
            super::start_node(&mut self.cluster, self.env, self.side, id)?;
            self.in_sync()?;
            longest = longest.max(start.elapsed());
        }
        self.add("rolling restart: all three", "s", begun.elapsed().as_secs_f64());
        self.add("rolling restart: longest start until all are in sync", "s", longest.as_secs_f64());
        Ok(())
    }
}
