//! One simulation run: clients start working, faults are injected for 30 s, and then the cluster
//! must recover fully.

use std::collections::BTreeMap;

use broker::{Node, PlantedFaults};

use crate::bit_flips;
use crate::checkers::{Checker, Violations};
use crate::client::{Client, PARTITIONS, Role, TOPIC};
use crate::drills;
use crate::faults::Faults;
use crate::late_messages;
use crate::membership::{Protocol, streams};
use crate::mutations::Mutation;
use crate::plan::{LOOP_GROUP, Plan};
use crate::replacement;
use crate::share;
use crate::tiered::{self, ARCHIVE};
use crate::world::World;

pub const NODES: i32 = 3;
pub const FAULTS_MS: i64 = 30_000;
/// The time that the cluster has to recover after the last fault.
pub const RECOVERY_MS: i64 = 60_000;
const STARTUP_MS: i64 = 20_000;
const STEADY_MS: i64 = 5_000;
const CHECK_INTERVAL_MS: i64 = 500;

pub struct Outcome {
    pub violations: Violations,
    pub digest: u64,
    pub events: u64,
    pub acknowledged: usize,
    pub metadata_batches: usize,
    pub transactions: usize,
    pub commits: usize,
    pub sim_ms: i64,
}

pub fn run(seed: u64, mutation: Option<&Mutation>, is_printed: bool) -> Outcome {
    let mut planted = PlantedFaults::default();
    if let Some(mutation) = mutation {
        (mutation.plant)(&mut planted);
    }
    let plan = Plan::of(seed);
    let nodes = if plan.replaces_brokers() { replacement::NODES } else { NODES };
    let mut world = World::new(seed, nodes, planted);
    (world.trace.is_printed, world.has_threads) = (is_printed, plan.has_threads());
    world.checkers.violations.ignore(mutation.map_or(&[], |mutation| mutation.ignored));
    world.net.delay_ms = (0, 1 + world.rng.i64(0..15));
    world.flush_ms = (0, 1 + world.rng.i64(0..15));
    for id in 1..=nodes {
        world.start(id);
    }
    world.net.delay_ms = plan.latency_ms().unwrap_or(world.net.delay_ms);
    world.checkers.acknowledged.is_compacted = plan.is_compacted;
    world.checkers.replicas.is_compacted = plan.is_compacted;
    world.checkers.candidates.is_enabled = plan.has_late_messages();
    plan.populate(&mut world);
    if !plan.has_records {
        // Very slow disks expose code that does not wait for a flush.
        world.flush_ms = (0, 1 + world.rng.i64(0..200));
    }
    let start = world.now.mono_ms;
    begin(&mut world);
    if plan.latency_ms().is_some() {
        check_latency_is_tolerated(&mut world);
    }
    if let Some(pace) = plan.backlog_pace() {
        share::work_on_backlog(&mut world, seed, pace);
    }
    if plan.replaces_brokers() {
        replacement::run(&mut world, seed)
    } else if let Some(scenario) = plan.tiered() {
        tiered::run(&mut world, &plan, scenario)
    } else if plan.has_late_messages() {
        late_messages::run(&mut world, &plan)
    } else {
        inject_and_recover(&mut world, &plan)
    }
    if world.checkers.violations.is_empty() && plan.has_records && !plan.replaces_brokers() && plan.tiered().is_none() {
        bit_flips::flip_and_wait(&mut world, &plan);
        world.check_disks();
    }
    let recordings: Vec<_> = world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::recording).collect();
    world.checkers.evacuations.check_evictions(&recordings, &mut world.checkers.violations);
    if !world.checkers.violations.is_empty() {
        world.print_statuses();
    }
    Outcome {
        digest: world.trace.digest(),
        events: world.trace.events,
        acknowledged: acknowledged(&world),
        metadata_batches: world.checkers.quorum.count(),
        transactions: world.checkers.transactions.committed(),
        commits: world.checkers.groups.commits + world.checkers.share.completed(),
        sim_ms: world.now.mono_ms - start,
        violations: world.checkers.violations,
    }
}

fn inject_and_recover(world: &mut World, plan: &Plan) {
    if let Some(drill) = plan.drill() {
        drills::run(world, drill);
    }
    // A transactional loop is slower than the producers, so a longer run leaves it more to catch up with.
    let recovery_ms = if plan.drill().is_some() { 2 * RECOVERY_MS } else { RECOVERY_MS };
    let mut faults = Faults::new(plan);
    let until = world.now.mono_ms + FAULTS_MS;
    while world.now.mono_ms < until && world.checkers.violations.is_empty() {
        let pause = world.rng.i64(20..CHECK_INTERVAL_MS * 2);
        world.run_until((world.now.mono_ms + pause).min(until));
        world.check_disks();
        // Faults overlap now and then, but mostly one ends before the next begins.
        if faults.count(world) > 0 && world.rng.u32(0..5) < 2 {
            faults.heal_some(world);
        } else {
            faults.inject(world);
        }
    }
    if world.checkers.violations.is_empty() {
        faults.heal(world);
        recover(world, recovery_ms);
    }
}

/// Runs until the ACL admin has created the ACLs that the other clients need.
pub fn wait_for_acls(world: &mut World) {
    let until = world.now.mono_ms + STARTUP_MS;
    let is_set_up = |client: &Client| matches!(&client.role, Role::AclAdmin(acl_admin) if acl_admin.is_set_up());
    while !world.clients.iter().any(is_set_up) && world.checkers.violations.is_empty() {
        if world.now.mono_ms >= until {
            return world
                .checkers
                .violation(Checker::Liveness, format!("{STARTUP_MS} ms after the start the ACLs are not set up"));
        }
        world.run_until(world.now.mono_ms + 10);
    }
}

/// Runs without faults until the cluster has created its topic and acknowledges records.
pub fn begin(world: &mut World) {
    let until = world.now.mono_ms + STARTUP_MS;
    while acknowledged(world) < 10 && world.checkers.violations.is_empty() {
        if world.now.mono_ms >= until {
            return world
                .checkers
                .violation(Checker::Liveness, format!("{STARTUP_MS} ms after the start no write is acknowledged"));
        }
        world.run_until(world.now.mono_ms + 100);
    }
}

/// Checks that network latency alone makes no node drop a connection, even while topics are
/// created.
fn check_latency_is_tolerated(world: &mut World) {
    let before = world.disconnects;
    world.run_until(world.now.mono_ms + STEADY_MS);
    if world.disconnects > before {
        world.checkers.violation(
            Checker::Liveness,
            format!("{} connections were dropped without a fault", world.disconnects - before),
        );
    }
}

/// Runs without faults until all writes are acknowledged, all records are read and all replicas are
/// in sync.
pub fn recover(world: &mut World, recovery_ms: i64) {
    let until = world.now.mono_ms + recovery_ms;
    for client in &mut world.clients {
        match &mut client.role {
            Role::Producer(producer) => producer.is_draining = true,
            Role::Creator(creator) => creator.is_draining = true,
            Role::Reassigner(reassigner) => reassigner.is_draining = true,
            Role::Transactor(transactor) => transactor.is_draining = true,
            Role::Worker(worker) => worker.is_draining = true,
            Role::AclAdmin(acl_admin) => acl_admin.is_draining = true,
            Role::Share(client) => client.drain(),
            Role::Tiered(client) => client.drain(),
            Role::Consumer(_) | Role::Reader(_) | Role::AclProbe(_) | Role::FlipReader(_) | Role::ConfigChanger(_) => {}
        }
    }
    world.wake_clients();
    while let Some(missing) = find_unfinished(world) {
        if world.now.mono_ms >= until {
            world.checkers.violation(Checker::Liveness, format!("{recovery_ms} ms after the last fault: {missing}"));
            return;
        }
        world.run_until(world.now.mono_ms + CHECK_INTERVAL_MS);
        world.forget_repaired_flips();
        if !world.checkers.violations.is_empty() {
            return;
        }
    }
    world.check_disks();
    let violations = &mut world.checkers.violations;
    world.checkers.acknowledged.finish(violations);
    world.checkers.transactions.finish();
    world.checkers.share.finish();
    world.checkers.collect();
    if world.checkers.acknowledged.is_compacted {
        world.check_compaction();
    }
}

fn find_unfinished(world: &World) -> Option<String> {
    if let Some(flip) = world.checkers.scrub.flips.first() {
        return Some(format!(
            "offset {} of partition {} on node {} is not repaired",
            flip.offset, flip.partition, flip.node
        ));
    }
    for (i, client) in world.clients.iter().enumerate() {
        match &client.role {
            Role::Creator(creator) => {
                let has = |topic: &String| world.hosts.values().all(|host| host.has_topic(topic));
                if let Some(missing) = creator.created.iter().find(|topic| !has(topic)) {
                    return Some(format!("{missing} was created and is missing"));
                }
                if !creator.is_done() {
                    return Some("the topic was not created".to_owned());
                }
            }
            Role::Reassigner(reassigner) if !reassigner.is_done() => {
                return Some("not every partition was reassigned to all nodes".to_owned());
            }
            Role::Producer(producer) if !producer.is_done() => {
                return Some(format!("producer {i} has no response for its last batch"));
            }
            Role::Consumer(consumer) => {
                let readable =
                    world.checkers.high_watermark.highest(TOPIC, consumer.partition).max(consumer.high_watermark);
                let end = world.checkers.acknowledged.end_of(consumer.partition).max(readable);
                if consumer.position < end {
                    return Some(format!("consumer {i} is at {} of {end}", consumer.position));
                }
            }
            Role::Transactor(transactor) if !transactor.is_done() => {
                return Some(format!("client {i} has an open transaction"));
            }
            Role::AclAdmin(acl_admin) => {
                let since_ms = acl_admin.done_ms.unwrap_or(i64::MAX);
                if let Some(difference) = world.checkers.acls.find_disagreement(NODES, since_ms) {
                    return Some(difference);
                }
            }
            _ => {}
        }
    }
    find_unfinished_group(world).or_else(|| share::find_unfinished(world)).or_else(|| find_unfinished_node(world))
}

/// Returns a problem unless every partition has one owner and the loops have processed all their
/// input.
fn find_unfinished_group(world: &World) -> Option<String> {
    let mut owners: BTreeMap<&str, Vec<(i32, &str)>> = BTreeMap::new();
    for client in &world.clients {
        let Role::Worker(worker) = &client.role else { continue };
        let member = &worker.membership;
        if !member.is_stable() {
            return Some(format!("{} is not in its group", member.owner));
        }
        let owned = owners.entry(&member.group).or_default();
        owned.extend(member.owned.iter().map(|partition| (*partition, member.owner.as_str())));
        for partition in member.owned.iter().filter(|_| member.group == LOOP_GROUP) {
            let end = world.checkers.acknowledged.end_of(*partition);
            let (at, done) = (worker.position(*partition), world.checkers.pipeline.done(*partition));
            if at.is_none_or(|at| at < end) || done < end {
                return Some(format!("the loop is at {at:?} of {end} in partition {partition}, with {done} results"));
            }
        }
    }
    for (group, mut owned) in owners {
        owned.sort_unstable();
        if owned.iter().map(|(partition, _)| *partition).ne(0..PARTITIONS) {
            return Some(format!("the partitions of {group} belong to {owned:?}"));
        }
    }
    let members = world.clients.iter().filter_map(|client| match &client.role {
        Role::Worker(worker) if worker.membership.protocol == Protocol::Streams => Some(&worker.membership),
        _ => None,
    });
    streams::find_unfinished(&members.collect::<Vec<_>>())
}

fn find_unfinished_node(world: &World) -> Option<String> {
    let mut ends = BTreeMap::new();
    for (id, host) in &world.hosts {
        let Some(node) = &host.node else { return Some(format!("node {id} is down")) };
        if let Some(path) = world.checkers.strays.find(&host.disk) {
            return Some(format!("node {id} keeps {path}"));
        }
        let status = node.status();
        if !status.is_ready() {
            return Some(format!("node {id} is not ready: {:?}", status.broker.map(|broker| broker.state)));
        }
        for partition in status.broker.iter().flat_map(|broker| &broker.partitions) {
            let name = format!("{}-{}", partition.topic, partition.partition);
            let seen = (partition.log_end, partition.high_watermark);
            let known = *ends.entry(name.clone()).or_insert(seen);
            if known != seen || partition.log_end != partition.high_watermark {
                return Some(format!("replicas of {name} differ: {known:?} and, on node {id}, {seen:?}"));
            }
            let replicas = if partition.topic == ARCHIVE { partition.replicas } else { NODES as usize };
            if partition.is_leader && partition.isr.len() != replicas {
                return Some(format!("the ISR of {name} is {:?}", partition.isr));
            }
        }
    }
    find_unfinished_reader(world, &ends)
}

/// `ends` has the log end of each partition, which is its high watermark.
fn find_unfinished_reader(world: &World, ends: &BTreeMap<String, (i64, i64)>) -> Option<String> {
    world.clients.iter().find_map(|client| {
        let Role::Reader(reader) = &client.role else { return None };
        let name = format!("{}-{}", reader.topic, reader.partition);
        let (at, stable) = (reader.position, reader.last_stable_offset);
        let (end, _) = ends.get(&name)?;
        (at.min(stable) < *end)
            .then(|| format!("the reader of {name} is at {at} of {end}, of which {stable} are known to be stable"))
    })
}

/// The number of acknowledged records or, in a run without records, of created topics.
fn acknowledged(world: &World) -> usize {
    let topics = world.clients.iter().map(|client| match &client.role {
        Role::Creator(creator) if creator.named.is_empty() => creator.created.len(),
        _ => 0,
    });
    world.checkers.acknowledged.count() + topics.sum::<usize>()
}
