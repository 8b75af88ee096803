//! `cargo xtask bench gray`: what gray failures cost. In a gray failure a broker is frozen, cut off or has a bad disk,
//! but its process does not end. The producer follows a new leader at once, so the figures are the cluster's own.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use acceptance::cluster::files_under;
use acceptance::env::{Env, Side, expect, wait_until};
use acceptance::testbed::admin::Admin;
use acceptance::testbed::disk::DiskMode;
use acceptance::testbed::isolation::check_prerequisites;
use acceptance::testbed::network::both_ways;
use acceptance::testbed::workload::Workload;
use acceptance::testbed::{PATIENCE, Testbed, VOTERS};

use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench gray [FAULT]... [--rounds N] [--only kafka|zwirn]";
/// This broker is not a controller, and its disks can fail.
const BROKER: i32 = 4;
/// The second disk does not hold the metadata log.
const DATA_DISK: usize = 1;
/// The interval of both the metadata requests and the writes.
const INTERVAL: Duration = Duration::from_millis(50);
const WARM_UP: Duration = Duration::from_secs(2);
/// This is longer than `replica.lag.time.max.ms` (30 s), which Apache Kafka checks every 15 s.
const OBSERVATION: Duration = Duration::from_secs(50);
/// This is more than twice the session timeout of 9 s.
const DISK_OBSERVATION: Duration = Duration::from_secs(20);
const REPAIR_OBSERVATION: Duration = Duration::from_secs(30);

struct Row {
    name: &'static str,
    fault: &'static str,
    measure: fn(&Trial<'_>) -> Result<String, String>,
}

const ROWS: [Row; 8] = [
    Row { name: "frozen-follower", fault: "A follower freezes", measure: frozen_follower },
    Row { name: "frozen-leader", fault: "The leader freezes", measure: frozen_leader },
    Row { name: "vanished-host", fault: "The host of the leader and the controller vanishes", measure: vanished_host },
    Row { name: "cut-leader", fault: "The leader reaches the controller but not its followers", measure: cut_leader },
    Row { name: "slow-write", fault: "One write to one of the leader's two disks takes 8 s", measure: slow_write },
    Row { name: "slow-disk", fault: "The leader's disk takes 2 s for each write", measure: slow_disk },
    Row { name: "hung-disk", fault: "The leader's disk hangs", measure: hung_disk },
    Row { name: "bit-flip", fault: "A bit flips in a sealed segment of the leader", measure: bit_flip },
];

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (names, flags) = args.split_at(args.iter().position(|arg| arg.starts_with('-')).unwrap_or(args.len()));
    let mut rounds = 1;
    let sides = super::parse_numbers(flags, USAGE, &mut [("--rounds", &mut rounds)])?;
    let rows: Vec<&Row> = ROWS.iter().filter(|row| names.is_empty() || names.contains(&row.name)).collect();
    expect(rows.len() >= names.len(), || format!("{USAGE}\nThe faults are {}.", ROWS.map(|row| row.name).join(", ")))?;
    check_prerequisites().map_err(|missing| format!("the benchmark cannot run: {}", String::from(missing)))?;
    let env = super::environment(root)?;
    sides.iter().try_for_each(|side| env.server(*side).map(drop))?;
    super::measure_isolated(&env, "gray", args, |table| {
        let admin = Admin::new(root)?;
        for side in (0..rounds).flat_map(|_| &sides) {
            for (row, result) in rows.iter().zip(measure(&env, &admin, *side, &rows)?) {
                table.add_text(side.name(), row.fault, &result);
            }
        }
        Ok(())
    })
}

/// Zwirn remembers which brokers were sick, so it gets a new cluster for each row. Apache Kafka starts slowly and keeps
/// its cluster, which is healthy again before each row.
fn measure(env: &Env, admin: &Admin, side: Side, rows: &[&Row]) -> Result<Vec<String>, String> {
    let mut results = Vec::new();
    for rows in rows.chunks(if side == Side::Zwirn { 1 } else { rows.len() }) {
        let testbed = Testbed::start(env, side, "gray", &[BROKER], INTERVAL)?;
        for row in rows {
            let failed = |error| format!("{}, in {}: {error}", row.name, testbed.dir.display());
            testbed.wait_until_healthy().map_err(failed)?;
            testbed.note(&format!("row {}", row.name));
            let trial = Trial { testbed: &testbed, admin, topic: row.name, controller: admin.active_controller()? };
            let result = (row.measure)(&trial).map_err(failed)?;
            println!("{}: {}: {result}", side.name(), row.name);
            results.push(result);
        }
        testbed.remove();
    }
    Ok(results)
}

struct Trial<'a> {
    testbed: &'a Testbed<'a>,
    admin: &'a Admin,
    topic: &'static str,
    controller: i32,
}

/// The times count from the start of the fault, and are those of the slowest partition.
struct Observation {
    duration: Duration,
    /// The first acknowledgement of a batch that was created during the fault.
    first_write: Option<Duration>,
    new_leader: Option<Duration>,
    /// How often the faulty node has returned to the ISR.
    rejoins: usize,
}

impl Trial<'_> {
    /// Returns the voters that are not the active controller.
    fn standbys(&self) -> [i32; 2] {
        let mut others = VOTERS.into_iter().filter(|id| *id != self.controller);
        std::array::from_fn(|_| others.next().expect("there are three voters"))
    }

    /// Creates the topic, and starts a producer on each partition.
    fn produce(&self, assignment: &[[i32; 3]], configs: &[(&str, u32)]) -> Result<Vec<Workload>, String> {
        self.admin.create_topic(self.topic, assignment, configs)?;
        let start = |index| Workload::produce(&self.testbed.monitor, self.topic, index, INTERVAL);
        let workloads: Vec<Workload> = (0..assignment.len() as i32).map(start).collect();
        for workload in &workloads {
            wait_until(PATIENCE, "the first write", || {
                let ledger = workload.ledger();
                expect(ledger.acknowledged() > 0, || ledger.last_error.clone())
            })?;
        }
        sleep(WARM_UP);
        self.testbed.wait_until_healthy()?;
        for (workload, replicas) in workloads.iter().zip(assignment) {
            let leader = self.testbed.monitor.leader(workload.name());
            expect(leader == Some(replicas[0]), || format!("{} has moved before the fault", workload.name()))?;
        }
        self.testbed.note("the fault begins");
        Ok(workloads)
    }

    /// Starts a producer on one partition, whose followers are the standby controllers.
    fn produce_at(&self, leader: i32, configs: &[(&str, u32)]) -> Result<Vec<Workload>, String> {
        let [first, second] = self.standbys();
        self.produce(&[[leader, first, second]], configs)
    }

    /// Starts producers on ten partitions that [`BROKER`] leads. Returns those on its data disk, and the others.
    fn produce_on_both_disks(&self) -> Result<(Vec<Workload>, Vec<Workload>), String> {
        let ([first, second], dir) = (self.standbys(), &self.testbed.disks(BROKER)[DATA_DISK].backing);
        let workloads = self.produce(&[[BROKER, first, second]; 10], &[])?;
        let (on_disk, others): (Vec<_>, Vec<_>) = workloads.into_iter().partition(|w| dir.join(w.name()).exists());
        expect(!on_disk.is_empty() && !others.is_empty(), || "all replicas are on one disk".to_owned())?;
        Ok((on_disk, others))
    }

    fn set_data_disk(&self, mode: DiskMode) {
        self.testbed.disks(BROKER)[DATA_DISK].set_mode(mode);
    }

    /// Watches partitions from the start of a node's fault until the limit, or until `is_done` holds.
    fn observe(
        &self,
        workloads: &[Workload],
        node: i32,
        limit: Duration,
        is_done: fn(&Observation) -> bool,
    ) -> Result<Observation, String> {
        let (started, mut was_in_sync) = (Instant::now(), true);
        let mut seen = Observation { duration: Duration::ZERO, first_write: None, new_leader: None, rejoins: 0 };
        // A write in the first moment of a fault may still succeed, so that moment does not count.
        let first_write = |workload: &Workload| {
            let acknowledgements = &workload.ledger().acknowledgements;
            let before = acknowledgements.partition_point(|ack| ack.batch_created < started + INTERVAL / 2);
            acknowledgements.get(before).map(|ack| ack.received - started)
        };
        while !is_done(&seen) && seen.duration < limit {
            sleep(INTERVAL / 2);
            seen.duration = started.elapsed();
            let states = workloads.iter().map(|workload| self.testbed.monitor.partition(workload.name()));
            if let Some(states) = states.collect::<Option<Vec<_>>>() {
                if states.iter().all(|state| state.leader > 0 && state.leader != node) {
                    seen.new_leader.get_or_insert(seen.duration);
                }
                let is_in_sync = states.iter().any(|state| state.isr.contains(&node));
                seen.rejoins += usize::from(is_in_sync && !was_in_sync);
                was_in_sync = is_in_sync;
            }
            seen.first_write = workloads.iter().try_fold(Duration::ZERO, |last, w| Some(last.max(first_write(w)?)));
        }
        workloads.iter().find_map(|workload| workload.ledger().violation.clone()).map_or(Ok(seen), Err)
    }
}

impl Observation {
    fn has_resumed(&self) -> bool {
        self.first_write.is_some()
    }

    fn has_failed_over(&self) -> bool {
        self.has_resumed() && self.new_leader.is_some()
    }

    fn leader(&self) -> String {
        match self.new_leader {
            Some(after) => format!("new leader after {:.1} s", after.as_secs_f64()),
            None => format!("no new leader in {} s", self.duration.as_secs()),
        }
    }

    fn writes(&self) -> String {
        match self.first_write {
            Some(after) => format!("writes stall {:.1} s", after.as_secs_f64()),
            None => format!("no writes in {} s", self.duration.as_secs()),
        }
    }

    fn failover(&self) -> String {
        format!("{}; {}", self.leader(), self.writes())
    }
}

fn frozen_follower(trial: &Trial<'_>) -> Result<String, String> {
    let [leader, follower] = trial.standbys();
    let workloads = trial.produce(&[[leader, follower, BROKER]], &[])?;
    trial.testbed.freeze(BROKER, true);
    let observation = trial.observe(&workloads, BROKER, OBSERVATION, Observation::has_resumed)?;
    trial.testbed.freeze(BROKER, false);
    Ok(observation.writes())
}

fn frozen_leader(trial: &Trial<'_>) -> Result<String, String> {
    let workloads = trial.produce_at(BROKER, &[])?;
    trial.testbed.freeze(BROKER, true);
    let observation = trial.observe(&workloads, BROKER, OBSERVATION, Observation::has_failed_over)?;
    trial.testbed.freeze(BROKER, false);
    Ok(observation.failover())
}

fn vanished_host(trial: &Trial<'_>) -> Result<String, String> {
    let (workloads, host) = (trial.produce_at(trial.controller, &[])?, trial.controller);
    expect(trial.admin.active_controller()? == host, || "the controller has changed before the fault".to_owned())?;
    // The filters are installed one after another. The freeze gives the fault one starting point.
    trial.testbed.freeze(host, true);
    let (cut, observation) = std::thread::scope(|scope| {
        let cut = scope.spawn(|| trial.testbed.network.isolate(host));
        let observation = trial.observe(&workloads, host, OBSERVATION, Observation::has_failed_over);
        (cut.join().expect("the cut does not panic"), observation)
    });
    cut?.end()?;
    trial.testbed.freeze(host, false);
    Ok(observation?.failover())
}

fn cut_leader(trial: &Trial<'_>) -> Result<String, String> {
    let workloads = trial.produce_at(BROKER, &[])?;
    // The leader's own filter stops all replication, so the fault starts with it.
    let (inbound, outbound): (Vec<_>, Vec<_>) =
        both_ways(BROKER, &trial.standbys()).iter().partition(|(_, to)| *to == BROKER);
    let inbound = trial.testbed.network.drop_packets(&inbound, 100)?;
    let (outbound, observation) = std::thread::scope(|scope| {
        let cut = scope.spawn(|| trial.testbed.network.drop_packets(&outbound, 100));
        let observation = trial.observe(&workloads, BROKER, OBSERVATION, Observation::has_failed_over);
        (cut.join().expect("the cut does not panic"), observation)
    });
    inbound.end()?;
    outbound?.end()?;
    Ok(observation?.failover())
}

fn slow_write(trial: &Trial<'_>) -> Result<String, String> {
    const DELAY: Duration = Duration::from_secs(8);
    let ((_slow, others), started) = (trial.produce_on_both_disks()?, Instant::now());
    trial.set_data_disk(DiskMode::OneSlowWrite(DELAY));
    sleep(DELAY + WARM_UP / 2);
    let mode = trial.testbed.disks(BROKER)[DATA_DISK].set_mode(DiskMode::Healthy);
    expect(mode == DiskMode::Healthy, || "the node has written no segment".to_owned())?;
    let resumed = trial.observe(&others, BROKER, OBSERVATION, Observation::has_resumed)?.has_resumed();
    expect(resumed, || "the other disk takes no writes".to_owned())?;
    let acknowledgements = others.iter().flat_map(|workload| workload.ledger().acknowledgements.clone());
    let affected = acknowledgements.filter(|ack| ack.received > started);
    let longest = affected.map(|ack| ack.received - ack.batch_created).max().unwrap_or_default();
    Ok(format!("writes to the other disk wait up to {:.2} s", longest.as_secs_f64()))
}

fn slow_disk(trial: &Trial<'_>) -> Result<String, String> {
    let (workloads, _others) = trial.produce_on_both_disks()?;
    trial.set_data_disk(DiskMode::Slow(Duration::from_secs(2)));
    let observation = trial.observe(&workloads, BROKER, DISK_OBSERVATION, |_| false)?;
    trial.set_data_disk(DiskMode::Healthy);
    let (leader, seconds) = (observation.leader(), observation.duration.as_secs());
    Ok(match (observation.new_leader, observation.rejoins) {
        (None, _) => leader,
        (_, 0) => format!("{leader}; the node stays out of the ISR for the {seconds} s observed"),
        (_, rejoins) => format!("{leader}; the node flaps (returns to the ISR in {seconds} s: {rejoins})"),
    })
}

fn hung_disk(trial: &Trial<'_>) -> Result<String, String> {
    let (workloads, _others) = trial.produce_on_both_disks()?;
    trial.set_data_disk(DiskMode::Hung);
    let observation = trial.observe(&workloads, BROKER, DISK_OBSERVATION, Observation::has_failed_over)?;
    trial.set_data_disk(DiskMode::Healthy);
    Ok(observation.failover())
}

/// The leader has ordinary directories. The segment is evicted from the page cache, and a consumer reads it every 250 ms.
fn bit_flip(trial: &Trial<'_>) -> Result<String, String> {
    /// This byte belongs to the value of the segment's first record.
    const POSITION: u64 = 70;
    let leader = trial.controller;
    let workload = trial.produce_at(leader, &[("internal.segment.bytes", 4_096)])?.remove(0);
    let (disk, dir) = trial.testbed.replica(leader, workload.name()).ok_or("the leader has no replica")?;
    wait_until(PATIENCE, "sealed segments", || expect(files_under(&dir, ".log").len() > 2, String::new))?;
    let (end, started) = (workload.ledger().acknowledged(), Instant::now());
    disk.flip_bit(&files_under(&dir, ".log")[0], POSITION, 0).map_err(|e| e.to_string())?;
    let repair = wait_until(REPAIR_OBSERVATION, "a repair", || {
        sleep(5 * INTERVAL);
        let next = workload.fetch(0)?;
        let (_, dir) = trial.testbed.replica(leader, workload.name()).ok_or("the replica is gone")?;
        workload.ledger().check_replica(&dir, end)?;
        expect(next > 0, String::new)
    });
    let readers = if workload.ledger().corrupt_responses > 0 { "readers get it" } else { "no reader gets it" };
    Ok(match repair {
        Ok(_) => format!("{readers}; repaired after {:.1} s", started.elapsed().as_secs_f64()),
        Err(_) => format!("{readers}; not repaired in {} s", REPAIR_OBSERVATION.as_secs()),
    })
}
