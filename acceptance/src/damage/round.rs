//! Prepares a damaged cluster, and runs either broker on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use super::client::{Client, TIMEOUT, join};
use super::files::{self, Damage, Injector, VOLUME};
use super::records::Records;
use super::verdict::{Observation, stored};
use super::workload::{self, CONTROLS, Case, Role};
use super::{CONTROLLER, DATA_DIRS, PEER, VICTIM};
use crate::cluster::{Cluster, files_under};
use crate::conversations::codec::Schema;
use crate::env::{Env, Side, expect, wait_until};
use crate::process::finish;
use crate::takeover::Random;
use crate::wire;

/// Retention and compaction are off until a topic enables them. The workload writes its own transaction markers.
const SETTINGS: &str = "\
    log.retention.ms=-1\nlog.cleaner.min.cleanable.ratio=1\ntransaction.partition.verification.enable=false\n\
    log.initial.task.delay.ms=1000\nlog.retention.check.interval.ms=300\nlog.cleaner.backoff.ms=200\n\
    log.cleaner.dedupe.buffer.size=2097152\nlog.segment.delete.delay.ms=100\n\
    log.index.interval.bytes=200\nlog.index.size.max.bytes=4096\nauto.leader.rebalance.enable=false\n\
    replica.fetch.backoff.ms=200\nreplica.fetch.wait.max.ms=100\nbroker.heartbeat.interval.ms=300\n";
/// The copy of the victim's log directory from just before the damage.
const UNDAMAGED: &str = "undamaged";
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Clean,
    Kill,
    /// The nodes are killed and start on copies of their directories, so Zwirn cannot tell that the machine stayed up.
    PowerLoss,
}

/// Entries of the victim's log directory whose damage is undone in a copy.
pub type Exclusions = BTreeSet<String>;

pub struct Round<'a> {
    env: &'a Env,
    schema: &'a Schema,
    pub seed: u64,
    pub stop: Stop,
    pub cases: Vec<Case>,
    /// The damage to one of the log directory's own files.
    pub dir_damage: Option<Damage>,
}

impl<'a> Round<'a> {
    pub fn new(env: &'a Env, schema: &'a Schema, seed: u64, partitions: usize) -> Round<'a> {
        let stop = [Stop::PowerLoss, Stop::Clean, Stop::Kill][(seed % 3) as usize];
        Round { env, schema, seed, stop, cases: (0..CONTROLS + partitions).map(Case::new).collect(), dir_damage: None }
    }

    fn lay_out(&self, name: &str) -> Result<Cluster, String> {
        Cluster::prepare_as(self.env, &format!("damage-{}-{name}", self.seed), &|plan| {
            let roles = match plan.id as i32 {
                CONTROLLER => format!("broker,controller\n{}", plan.combined_listeners()),
                _ => format!("broker\nlisteners=PLAINTEXT://127.0.0.1:{}\n", plan.client_port()),
            };
            // Kafka lets a killed broker register again only after its session has expired.
            let session = if name == "kafka" { "broker.session.timeout.ms=4000\n" } else { "" };
            format!("process.roles={roles}{}{SETTINGS}{session}", plan.static_voters(1))
        })
    }

    /// Returns the stopped and damaged cluster.
    pub fn prepare(&mut self) -> Result<Cluster, String> {
        let mut cluster = self.lay_out("source")?;
        for id in [CONTROLLER, VICTIM, PEER] {
            cluster.format(self.env, id, &[])?;
            cluster.start_node(id)?;
        }
        cluster.wait_for_brokers(3)?;
        let (client, backup) = (Client::new(self.schema, &cluster), cluster.dir.join("older"));
        workload::fill(&mut cluster, &client, &mut self.cases, &backup)?;
        // Both orders keep the victim's role in each partition.
        match self.stop {
            Stop::Clean => {
                [PEER, VICTIM, CONTROLLER].into_iter().try_for_each(|id| cluster.stop(id, TIMEOUT).map(drop))?
            }
            _ => [CONTROLLER, VICTIM, PEER].into_iter().try_for_each(|id| cluster.kill(id))?,
        }
        let written = stored(&cluster, ".log");
        for case in &self.cases {
            expect(case.required.is_subset(&written), || format!("{} lost records before any damage", case.topic))?;
        }
        self.inject(&cluster, &backup)?;
        let intact = stored(&cluster, ".log");
        self.cases.iter_mut().for_each(|case| case.required.retain(|record| intact.contains(record)));
        Ok(cluster)
    }

    fn inject(&mut self, cluster: &Cluster, backup: &Path) -> Result<(), String> {
        let log_dir = &cluster.node(VICTIM).log_dir;
        files::copy(log_dir, &cluster.dir.join(UNDAMAGED))?;
        fs::create_dir(cluster.dir.join(VOLUME)).map_err(|e| e.to_string())?;
        // Each partition has its own generator, so that its files do not affect the choices for the others.
        let mut seeds = Random(self.seed);
        let mut injector = || Injector { log_dir, backup, random: Random(seeds.below(1 << 31) as u64) };
        if self.seed.is_multiple_of(2) {
            self.dir_damage = Some(injector().inject(None, &cluster.node(PEER).log_dir)?);
        }
        for (index, case) in self.cases.iter_mut().enumerate().skip(CONTROLS) {
            // The donor has the same content and another role.
            let donor = log_dir.join(Case::new((index + 4) % CONTROLS).dir_name());
            case.damage = Some(injector().inject(Some(&case.dir_name()), &donor)?);
        }
        Ok(())
    }

    pub fn copy(&self, source: &Cluster, name: &str, exclusions: &Exclusions) -> Result<Cluster, String> {
        let copy = self.lay_out(name)?;
        DATA_DIRS.iter().try_for_each(|dir| files::copy(&source.dir.join(dir), &copy.dir.join(dir)))?;
        for entry in exclusions {
            files::copy(&source.dir.join(UNDAMAGED).join(entry), &copy.node(VICTIM).log_dir.join(entry))?;
        }
        Ok(copy)
    }

    fn damages_named_in(&self, text: &str) -> Exclusions {
        let damages = self.cases.iter().flat_map(|case| &case.damage).chain(&self.dir_damage);
        damages.map(|damage| damage.entry().to_owned()).filter(|entry| text.contains(entry)).collect()
    }

    /// Finds in one JVM the damages that Kafka cannot load. A broker would report only one for each start.
    fn probe_kafka(&self, source: &Cluster, exclusions: &Exclusions) -> Result<Exclusions, String> {
        let scratch = self.copy(source, "probe", exclusions)?;
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/LoadLogs.java");
        let mut command = self.env.kafka_command(&program.to_string_lossy(), &[])?;
        command.arg(&scratch.node(VICTIM).log_dir);
        let found = self.damages_named_in(&finish(command, "", TIMEOUT)?.good()?.stdout);
        scratch.done();
        match &self.dir_damage {
            // The checkpoints decide how much of each partition Kafka reads.
            Some(damage) if exclusions.is_empty() && found.contains(damage.entry()) => {
                self.probe_kafka(source, &[damage.entry().to_owned()].into())
            }
            _ => Ok(&found | exclusions),
        }
    }

    /// Runs Kafka without the damages that stop the whole broker, and returns those too.
    pub fn run_kafka(&self, source: &Cluster) -> Result<(Observation, Exclusions), String> {
        let mut exclusions = self.probe_kafka(source, &Exclusions::new())?;
        loop {
            let mut cluster = self.copy(source, "kafka", &exclusions)?;
            let (client, mut observation) = (Client::new(self.schema, &cluster), Observation::default());
            let result = self.exercise(&mut cluster, Side::Kafka);
            if !has_failed(&mut cluster, Side::Kafka) {
                result?;
                // The second pass covers partitions whose leader changed during the first.
                (0..2).try_for_each(|_| observation.update(&mut cluster, &client, &self.cases))?;
            }
            if !has_failed(&mut cluster, Side::Kafka) {
                // With the victim down, Kafka serves a partition only if it has another replica.
                let is_down = |case: &&Case| case.role == Role::Sole && exclusions.contains(&case.dir_name());
                self.cases.iter().filter(is_down).for_each(|case| observation.mark_refused(case));
                cluster.done();
                return Ok((observation, exclusions));
            }
            let errors = join(&cluster.nodes, |node| fatal_errors(&cluster.output_of(node.id)));
            let mut culprits = &self.damages_named_in(&errors) - &exclusions;
            if culprits.is_empty() {
                culprits.extend(self.dir_damage.iter().map(|damage| damage.entry().to_owned()));
            }
            expect(!culprits.is_subset(&exclusions), || format!("Kafka stopped for an unknown reason: {errors}"))?;
            println!("    Kafka stopped, and starts again without the damage to {}", join(&culprits, String::clone));
            exclusions.extend(culprits);
            cluster.done();
        }
    }

    /// Runs Zwirn, and reads again while the invariant does not hold, because a repair may still be in progress.
    pub fn run_zwirn(
        &self,
        cluster: &mut Cluster,
        expected: &Records,
        patience: Duration,
    ) -> Result<Observation, String> {
        self.exercise(cluster, Side::Zwirn)?;
        let (client, mut observation) = (Client::new(self.schema, cluster), Observation::default());
        let started = Instant::now();
        loop {
            let is_last = started.elapsed() > patience;
            observation.update(cluster, &client, &self.cases)?;
            if is_last || self.cases.iter().all(|case| observation.violation(case, expected).is_none()) {
                cluster.running().into_iter().try_for_each(|id| cluster.kill(id))?;
                return Ok(observation);
            }
            std::thread::sleep(QUIET_PERIOD);
        }
    }

    /// Starts the victim before its follower, and runs retention, compaction and a reassignment. No consumer reads
    /// meanwhile, so these are the first to meet the damage. The undamaged topics show that each step has happened.
    fn exercise(&self, cluster: &mut Cluster, side: Side) -> Result<(), String> {
        let (client, controls) = (Client::new(self.schema, cluster), &self.cases[..CONTROLS]);
        let check_served = |case: &Case, node| wire::end_offset(client.port(node)?, &case.topic, 0).map(drop);
        [CONTROLLER, VICTIM].into_iter().try_for_each(|id| cluster.start_as(self.env, side, id))?;
        wait_unless_down(cluster, side, "the victim's start", || check_served(&controls[0], VICTIM))?;
        cluster.start_as(self.env, side, PEER)?;
        wait_until(TIMEOUT, "the start of the other nodes", || {
            [CONTROLLER, PEER].into_iter().try_for_each(|id| client.send(id, "Metadata", 4, "Topics:[]").map(drop))
        })?;
        workload::set_cleanup(&client, self.cases.iter(), true)?;
        let log_dir = cluster.node(VICTIM).log_dir.clone();
        // A wrong cleaner checkpoint may postpone compaction. In Kafka, one bad log can stop the cleanup of others.
        let may_stall =
            side == Side::Kafka || self.dir_damage.iter().any(|damage| damage.entry().starts_with("cleaner"));
        let check_cleaned = || controls.iter().try_for_each(|case| case.check_cleaned(&log_dir));
        let started = Instant::now();
        wait_unless_down(cluster, side, "the cleanup", || match check_cleaned() {
            Err(reason) if may_stall && started.elapsed() > 4 * QUIET_PERIOD => {
                println!("    {}: {reason}", side.name());
                Ok(())
            }
            result => result,
        })?;
        settle(|| (files_under(&log_dir, ".log"), client.partitions()));
        let topics = join(&self.cases, |case| {
            format!("{{Name:{} Partitions:[{{Replicas:[{}]}}]}}", case.topic, case.role.reassignment_target())
        });
        client.call(CONTROLLER, "AlterPartitionReassignments", 0, &format!("TimeoutMs:60000 Topics:[{topics}]"))?;
        wait_unless_down(cluster, side, "the reassignment", || {
            controls.iter().try_for_each(|case| check_served(case, case.role.reassignment_target()))
        })?;
        settle(|| client.partitions());
        Ok(())
    }
}

/// Returns whether the damage has disabled a whole node.
fn has_failed(cluster: &mut Cluster, side: Side) -> bool {
    let has_fatal_error = |id| side == Side::Kafka && !fatal_errors(&cluster.output_of(id)).is_empty();
    [CONTROLLER, VICTIM, PEER].into_iter().any(has_fatal_error) || !cluster.running().contains(&VICTIM)
}

/// Waits for a condition that needs the victim. After a failure of the node, only a run of Zwirn continues.
fn wait_unless_down(
    cluster: &mut Cluster,
    side: Side,
    what: &str,
    check: impl Fn() -> Result<(), String>,
) -> Result<(), String> {
    wait_until(TIMEOUT, &format!("{}: {what}", side.name()), || {
        std::thread::sleep(Duration::from_millis(150));
        if has_failed(cluster, side) { Ok(()) } else { check() }
    })?;
    expect(side == Side::Zwirn || !has_failed(cluster, side), || "a node of Kafka has failed".to_owned())
}

/// Waits until a state stops changing. Damaged partitions may never finish a step, so nothing is asserted.
fn settle<T: PartialEq>(sample: impl Fn() -> T) {
    let (started, mut changed, mut last) = (Instant::now(), Instant::now(), sample());
    while changed.elapsed() < QUIET_PERIOD && started.elapsed() < 8 * QUIET_PERIOD {
        std::thread::sleep(QUIET_PERIOD / 6);
        let current = sample();
        if current != last {
            (changed, last) = (Instant::now(), current);
        }
    }
}

/// Returns the first entry of Kafka's log that reports a failed directory, start or metadata update, without its stack frames.
fn fatal_errors(log: &str) -> String {
    let marks = ["LogDirFailureChannel)", "fatal", "Fatal", "during logs loading", "publishing fault"];
    let entry = log.split("\n[").find(|entry| marks.iter().any(|mark| entry.contains(mark))).unwrap_or_default();
    join(entry.lines().filter(|line| !line.starts_with('\t')), str::to_owned)
}
