//! A mixed cluster and its load. After every step the cluster must be healthy, or the step is a finding.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::logs::{self, Weight};
use super::shape::Shape;
use super::{Ground, RoundResult};
use crate::cluster::Cluster;
use crate::env::{Side, expect, wait_until};
use crate::process::Dialogue;
use crate::secured::Certificates;
use crate::wire;

const ANSWER_MAX: Duration = Duration::from_secs(180);
/// A JVM that shares two cores with others is slow to stop.
const STOP_MAX: Duration = Duration::from_secs(90);

const STOP_ALL_MAX: Duration = Duration::from_secs(20);

/// A topic of the load that is not compacted, moved or tiered.
const PLAIN: &str = "input";
/// The last byte of the first batch's leader epoch, which its checksum does not cover.
const LEADER_EPOCH_END: usize = 15;

/// How a node is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Stop,
    Kill,
}

/// The same seed gives the same steps.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % n as u64) as usize
    }

    pub fn one_of(&mut self, of: &[i32]) -> i32 {
        of[self.below(of.len())]
    }

    pub fn end(&mut self) -> End {
        if self.below(2) == 0 { End::Stop } else { End::Kill }
    }
}

pub struct Field<'a> {
    pub ground: &'a Ground,
    pub shape: Shape,
    pub cluster: Cluster,
    pub random: Random,
    pub told: &'a mut RoundResult,
    load: Dialogue,
    sides: BTreeMap<i32, Side>,
    /// The description of the cluster, which must not depend on the node that responds.
    facts: String,
    /// The log lines of stopped nodes, without numbers, and how often each occurred.
    pub said: BTreeMap<String, u32>,
    started: Instant,
}

impl<'a> Field<'a> {
    /// Starts an Apache Kafka cluster with its topics and its load.
    pub fn begin(
        ground: &'a Ground,
        shape: Shape,
        name: &str,
        seed: u64,
        told: &'a mut RoundResult,
    ) -> Result<Field<'a>, String> {
        let cluster = shape.cluster(ground, &format!("takeover-{name}"))?;
        let mut command = ground.program("Load", "-Xmx512m")?;
        // Kafka 3.9 has the new group protocol only as a preview that is off by default. The tiered round needs the
        // processor time for its own consumers.
        let has_new_groups = ground.kafka.is_at_least(4, 0) && !shape.is_tiered;
        command.arg(cluster.bootstrap()).arg(if has_new_groups { "all" } else { "classic" });
        let client = cluster.dir.join("client.properties");
        if shape.is_secured {
            let text = Certificates::beside(&cluster.node(1).log_dir).client_settings();
            std::fs::write(&client, text).map_err(|e| format!("{}: {e}", client.display()))?;
            command.arg(&client);
        }
        let load = Dialogue::start(command, &cluster.dir.join("load.err"))?;
        let sides = shape.nodes().into_iter().map(|id| (id, Side::Kafka)).collect();
        let random = Random(seed);
        let (facts, said) = (String::new(), BTreeMap::new());
        let started = Instant::now();
        Ok(Field { ground, shape, cluster, random, told, load, sides, facts, said, started })
    }

    /// Starts all nodes and the load.
    pub fn start(&mut self) -> Result<(), String> {
        self.start_all(&[])?;
        self.ask(if self.shape.is_tiered { "topics tiered" } else { "topics" })?;
        if self.shape.is_secured {
            // Creates ACLs, a long-lived delegation token, and a separate user for each client.
            self.ask("guard")?;
        }
        self.ask("start")?;
        self.settle()?;
        self.facts = self.ask("facts")?;
        if !self.ground.is_control {
            let (servers, client) = (self.cluster.bootstrap(), self.cluster.dir.join("client.properties"));
            let client = client.to_string_lossy();
            let mut args = vec!["takeover", "check", "--bootstrap-server", &servers];
            if self.shape.is_secured {
                args.extend(["--command-config", &client]);
            }
            self.ground.env.zwirn(&args)?.good()?;
        }
        self.note("Apache Kafka is under load");
        Ok(())
    }

    pub fn start_all(&mut self, more: &[&str]) -> Result<(), String> {
        for id in self.shape.nodes() {
            self.start_node_with(id, self.side(id), more)?;
        }
        self.shape.nodes().into_iter().try_for_each(|id| self.wait_for_node(id))
    }

    pub fn stop_all(&mut self) -> Result<(), String> {
        // A JVM whose controllers are already gone would wait five minutes for permission to shut down.
        if self.cluster.stop_all(STOP_ALL_MAX).is_err() {
            for id in self.cluster.running() {
                self.cluster.kill(id)?;
            }
        }
        for id in self.shape.nodes() {
            self.read_log(id);
        }
        Ok(())
    }

    pub fn ask(&mut self, line: &str) -> Result<String, String> {
        self.load.ask(line, ANSWER_MAX)
    }

    pub fn note(&self, what: &str) {
        println!("    {:>4.0} s: {what}", self.started.elapsed().as_secs_f64());
    }

    pub fn finding(&mut self, what: String) {
        self.note(&format!("FINDING: {what}"));
        self.told.findings.push(what);
    }

    pub fn side(&self, id: i32) -> Side {
        self.sides.get(&id).copied().unwrap_or(Side::Kafka)
    }

    /// Returns the implementation that really runs, which in a control run is always Apache Kafka.
    fn program_of(&self, id: i32) -> Side {
        if self.ground.is_control { Side::Kafka } else { self.side(id) }
    }

    pub fn brokers(&self) -> Vec<i32> {
        self.shape.nodes().into_iter().filter(|id| self.shape.is_broker(*id)).collect()
    }

    pub fn active_controller(&mut self) -> Result<i32, String> {
        let mut answer = Ok(-1);
        wait_until(Duration::from_secs(30), "an active controller", || {
            answer = self.load.ask("controller", ANSWER_MAX).and_then(|id| id.trim().parse().map_err(|_| id));
            expect(answer.as_ref().is_ok_and(|id| *id > 0), || format!("it is {answer:?}"))
        })?;
        answer
    }

    pub fn start_node(&mut self, id: i32, side: Side) -> Result<(), String> {
        self.start_node_with(id, side, &[])
    }

    fn start_node_with(&mut self, id: i32, side: Side, more: &[&str]) -> Result<(), String> {
        self.sides.insert(id, side);
        let command = match self.program_of(id) {
            Side::Zwirn => self.ground.env.server(Side::Zwirn)?,
            Side::Kafka => self.ground.kafka.server(),
        };
        self.cluster.start_with(id, command, more)
    }

    /// As in docs/takeover.md, the check runs before Zwirn takes over a node.
    pub fn take_over(&mut self, id: i32, side: Side) -> Result<(), String> {
        if side == Side::Zwirn && !self.ground.is_control {
            let properties = self.cluster.node(id).properties.to_string_lossy().into_owned();
            self.ground.env.zwirn(&["takeover", "check", "--config", &properties])?.good()?;
        }
        self.start_node(id, side)
    }

    /// A broker is up when it responds and lists itself, and a controller when it listens.
    pub fn wait_for_node(&mut self, id: i32) -> Result<(), String> {
        let is_broker = self.shape.is_broker(id);
        let running = self.cluster.running();
        wait_until(Duration::from_secs(90), &format!("node {id} to serve"), || {
            expect(running.contains(&id), || "it has ended".to_owned())?;
            if !is_broker {
                return Ok(());
            }
            if self.shape.is_secured {
                // This listener requires a login, so `settle` does the real check.
                return wire::connect(self.cluster.node(id).port).map(drop);
            }
            let brokers = wire::metadata(self.cluster.node(id).port, "no-such-topic")?.brokers;
            expect(brokers.contains(&id), || format!("it sees {brokers:?}"))
        })
        .map(drop)
    }

    pub fn end_node(&mut self, id: i32, end: End) -> Result<(), String> {
        match end {
            End::Stop => self.cluster.stop(id, STOP_MAX).map(drop)?,
            End::Kill => {
                self.told.faults += 1;
                self.cluster.kill(id)?;
            }
        }
        self.read_log(id);
        Ok(())
    }

    fn read_log(&mut self, id: i32) {
        let side = self.program_of(id);
        for line in logs::worth_reading(side, &self.cluster.output_of(id)) {
            *self.said.entry(format!("{side:?}: {line}")).or_default() += 1;
        }
    }

    /// Waits until all ISRs are complete, all brokers are registered, and no voter lags.
    pub fn settle(&mut self) -> Result<(), String> {
        let brokers = self.brokers().len();
        self.ask(&format!("settle {brokers}")).map(drop)
    }

    /// Runs a step while a transaction is open. Afterwards the cluster must be healthy and unchanged.
    pub fn step(&mut self, what: &str, happens: impl FnOnce(&mut Self) -> Result<(), String>) -> Result<(), String> {
        let number = self.told.steps;
        self.told.steps += 1;
        let begun = Instant::now();
        self.ask(&format!("open {}", number % 4))?;
        happens(self).map_err(|why| format!("{what}: {why}"))?;
        self.settle().map_err(|why| format!("{what}: {why}"))?;
        let whole = begun.elapsed().as_secs_f64();
        let end = if number.is_multiple_of(2) { "commit" } else { "abort" };
        self.ask(&format!("close {} {end}", number % 4)).map_err(|why| format!("{what}: {why}"))?;
        let facts = self.ask("facts").map_err(|why| format!("{what}: {why}"))?;
        if facts != self.facts {
            self.finding(format!("{what}: facts differ:\n{}", difference(&self.facts, &facts)));
            self.facts = facts;
        }
        let (leaders, controller) = (self.ask("leaders")?, self.active_controller()?);
        let status = self.ask("status")?;
        let (records, silence) = status.trim().split_once(' ').unwrap_or_default();
        let silence = Duration::from_millis(silence.parse().unwrap_or_default());
        self.told.records = records.parse().unwrap_or_default();
        self.told.silence = self.told.silence.max(silence);
        self.note(&format!(
            "{what}; whole after {whole:.1} s; silence {:.1} s; nodes {} lead, controller {controller}; {}",
            silence.as_secs_f64(),
            leaders.trim(),
            self.shown(),
        ));
        Ok(())
    }

    /// Returns one letter per node for its implementation, such as "KZK".
    fn shown(&self) -> String {
        self.sides.keys().map(|id| if self.program_of(*id) == Side::Zwirn { 'Z' } else { 'K' }).collect()
    }

    /// Stops the load and compares the acknowledged records with those that are read.
    pub fn end(mut self) -> Result<(), String> {
        self.settle()?;
        self.ask("finish")?;
        self.settle()?;
        let verified = self.ask("verify")?;
        self.note(&verified.trim().replace('\n', "; "));
        let (found, remarks) = (self.ask("findings")?, self.ask("remarks")?);
        found.lines().for_each(|line| self.finding(format!("client: {line}")));
        self.told.remarks.extend(remarks.lines().map(|line| format!("client: {line}")));
        self.stop_all()?;
        self.replicas_are_equal()?;
        self.tell_logs();
        if self.told.findings.is_empty() && self.told.complaints.is_empty() {
            self.cluster.done();
        }
        Ok(())
    }

    /// Classifies the nodes' logs. Zwirn's errors and a JVM's fatal errors are findings, and a JVM's other errors are
    /// complaints.
    pub fn tell_logs(&mut self) {
        for (line, times) in std::mem::take(&mut self.said) {
            let told = format!("{times} × {line}");
            match logs::weight(&line) {
                Weight::Finding => self.finding(told),
                Weight::Complaint => self.told.complaints.push(told),
                Weight::Remark => self.told.remarks.push(told),
            }
        }
        let complaints = std::fs::read_to_string(self.cluster.dir.join("load.err")).unwrap_or_default();
        let mut counts = BTreeMap::<String, u32>::new();
        for line in logs::of_clients(&complaints) {
            *counts.entry(line).or_default() += 1;
        }
        self.told.remarks.extend(counts.into_iter().map(|(line, times)| format!("{times} × client's log: {line}")));
    }

    fn compare_replicas(&self) -> Result<String, String> {
        let mut command = self.ground.program("Replicas", "-Xmx1g")?;
        for id in self.shape.nodes() {
            command.args(self.shape.log_dirs(&self.cluster, id));
        }
        Ok(crate::process::finish(command, "", Duration::from_secs(120))?.good()?.stdout)
    }

    fn replicas_are_equal(&mut self) -> Result<(), String> {
        for line in self.compare_replicas()?.lines() {
            match line.strip_prefix("! ") {
                Some(differs) => self.finding(format!("replicas: {differs}")),
                None => self.note(line),
            }
        }
        if self.told.findings.is_empty() { self.damage_is_seen() } else { Ok(()) }
    }

    /// Proves that the comparison works: it flips one bit of a leader epoch, expects a difference, and flips it back.
    fn damage_is_seen(&self) -> Result<(), String> {
        let replica = format!("{PLAIN}-0");
        let dirs = self.shape.nodes().into_iter().flat_map(|id| self.shape.log_dirs(&self.cluster, id));
        let path = dirs.map(|dir| dir.join(&replica).join("00000000000000000000.log")).find(|path| path.exists());
        let path = path.ok_or_else(|| format!("no node has the beginning of {replica}"))?;
        let failed = |e: std::io::Error| format!("{}: {e}", path.display());
        let whole = std::fs::read(&path).map_err(failed)?;
        let mut damaged = whole.clone();
        *damaged.get_mut(LEADER_EPOCH_END).ok_or_else(|| format!("{replica} is empty"))? ^= 1;
        std::fs::write(&path, damaged).map_err(failed)?;
        let compared = self.compare_replicas();
        std::fs::write(&path, whole).map_err(failed)?;
        let is_seen = compared?.lines().any(|line| line.starts_with(&format!("! {replica}: ")));
        expect(is_seen, || format!("a turned bit in {} was not noticed", path.display()))
    }
}

/// Returns the lines that only one of two texts has.
fn difference(before: &str, now: &str) -> String {
    let gone = before.lines().filter(|l| !now.lines().any(|n| n == *l)).map(|l| format!("  - {l}"));
    let new = now.lines().filter(|l| !before.lines().any(|b| b == *l)).map(|l| format!("  + {l}"));
    gone.chain(new).take(20).collect::<Vec<_>>().join("\n")
}
