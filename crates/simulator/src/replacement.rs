//! Runs with five nodes whose controller replaces absent brokers. Producers and consumers work throughout. A broker is
//! gone for good, returns during its replacement, is away only briefly, or is gone together with another one.

use std::ops::Range;

use broker::Node;
use metadata::image::Partition;
use protocol::NodeId;

use crate::checkers::Checker;
use crate::checkers::replacements::Replacements;
use crate::client::{Role, TOPIC};
use crate::simulation::RECOVERY_MS;
use crate::world::World;

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 9_000_000..10_000_000;
pub const NODES: i32 = 5;
const DELAY_MS: i64 = 12_000;
const STEP_MS: i64 = 20;

struct Run<'a> {
    world: &'a mut World,
    checker: Replacements,
}

/// Returns the lines that a run adds to each node's configuration.
pub fn settings(seed: u64) -> String {
    if SEEDS.contains(&seed) { format!("zwirn.replacement.delay.ms={DELAY_MS}\n") } else { String::new() }
}

/// Injects the faults into a cluster that acknowledges records, and checks the outcome.
pub fn run(world: &mut World, seed: u64) {
    let mut run = Run { world, checker: Replacements::default() };
    run.wait_until("all replicas are in sync", |run| run.is_healthy(None));
    let Some(mut replicas) = run.partitions().first().map(|partition| partition.replicas.clone()) else { return };
    run.world.rng.shuffle(&mut replicas);
    let (victim, other) = (replicas[0].0, replicas[1].0);
    run.take_down(victim);
    let is_gone_for_good = match seed % 4 {
        0 => {
            run.maybe_restart_controller();
            true
        }
        1 => {
            // Slow disks stretch the copies, so that the broker returns in the middle.
            let usual = std::mem::replace(&mut run.world.flush_ms, (50, 200));
            run.wait_until("the replacement begins", |run| run.checker.count > 0);
            run.bring_up(victim);
            run.maybe_restart_controller();
            run.world.flush_ms = usual;
            false
        }
        2 => {
            // Several absences that are shorter than the delay add up to more.
            for _ in 0..4 {
                run.wait_for(DELAY_MS / 2);
                run.bring_up(victim);
                run.wait_until("the broker is back in sync", |run| run.is_healthy(None));
                run.take_down(victim);
            }
            run.bring_up(victim);
            false
        }
        _ => {
            run.take_down(other);
            run.wait_for(2 * DELAY_MS);
            run.bring_up(other);
            true
        }
    };
    run.wait_until("every partition has three live replicas in sync", |run| {
        run.is_healthy(is_gone_for_good.then_some(victim))
    });
    run.finish();
}

impl Run<'_> {
    /// Returns the partitions as the node with the newest metadata knows them.
    fn partitions(&self) -> Vec<Partition> {
        let nodes = self.world.hosts.values().filter_map(|host| host.node.as_ref());
        let topic = nodes.max_by_key(|node| node.status().metadata_offset).and_then(|node| node.image().topic(TOPIC));
        topic.into_iter().flat_map(|topic| topic.partitions.values().map(|p| (**p).clone())).collect()
    }

    fn is_healthy(&self, without: Option<i32>) -> bool {
        let is_up = |NodeId(id): &NodeId| {
            Some(*id) != without && self.world.hosts[id].node.as_ref().is_some_and(|n| n.status().is_ready())
        };
        self.partitions().iter().all(|p| !p.is_reassigning() && p.isr.len() == 3 && p.replicas.iter().all(is_up))
    }

    fn take_down(&mut self, id: i32) {
        self.checker.on_down(id, self.world.now.mono_ms);
        // Only one host loses power at a time, because two may lose acknowledged records.
        let is_first = self.world.hosts.values().all(|host| host.node.is_some());
        if is_first && self.world.rng.bool() { self.world.cut_power(id) } else { self.world.kill(id) }
    }

    fn bring_up(&mut self, id: i32) {
        self.checker.on_up(id, self.world.now.mono_ms);
        self.world.hosts.get_mut(&id).expect("a known host").is_powered = true;
        self.world.start(id);
    }

    /// Kills the active controller around the first reassignment, in half of the runs.
    fn maybe_restart_controller(&mut self) {
        self.wait_until("the replacement begins", |run| run.checker.count > 0);
        let pause_ms = self.world.rng.i64(0..60);
        self.wait_for(pause_ms);
        let mut statuses = self.world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status);
        if let Some(id) = statuses.find(|status| status.active_controller).map(|status| status.node_id)
            && self.world.rng.bool()
        {
            self.world.kill(id);
            self.world.start(id);
        }
    }

    fn wait_for(&mut self, ms: i64) {
        let until_ms = self.world.now.mono_ms + ms;
        self.wait_until("time passes", |run| run.world.now.mono_ms >= until_ms);
    }

    fn wait_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let until_ms = self.world.now.mono_ms + DELAY_MS + RECOVERY_MS;
        while self.world.checkers.violations.is_empty() && !holds(self) {
            let world = &mut *self.world;
            if world.now.mono_ms >= until_ms {
                return world.checkers.violation(Checker::Liveness, format!("it never happens that {what}"));
            }
            world.run_until(world.now.mono_ms + STEP_MS);
            for node in world.hosts.values().filter_map(|host| host.node.as_ref()) {
                self.checker.check(node.image(), (DELAY_MS, world.now.mono_ms), &mut world.checkers.violations);
            }
        }
    }

    /// Stops the producers, and checks every acknowledged record and every replica.
    fn finish(&mut self) {
        for client in &mut self.world.clients {
            if let Role::Producer(producer) = &mut client.role {
                producer.is_draining = true;
            }
        }
        self.world.wake_clients();
        self.wait_until("all records are acknowledged and read", |run| {
            run.world.clients.iter().all(|client| match &client.role {
                Role::Producer(producer) => producer.is_done(),
                Role::Consumer(consumer) => {
                    consumer.position >= run.world.checkers.acknowledged.end_of(consumer.partition)
                }
                _ => true,
            })
        });
        if self.world.checkers.violations.is_empty() {
            self.world.check_disks();
            self.world.checkers.acknowledged.finish(&mut self.world.checkers.violations);
        }
    }
}
