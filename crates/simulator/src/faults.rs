//! Fault injection: processes, hosts, disks and connections fail, alone or together.

use std::collections::BTreeSet;

use broker::{Node, NodeStatus, PartitionStatus};

use crate::bit_flips;
use crate::client::{PARTITIONS, TOPIC};
use crate::durability::damage::{Damage, damages_of, is_segment};
use crate::network::{CLIENTS, Impairment};
use crate::plan::Plan;
use crate::simulation::NODES;
use crate::tiered::ARCHIVE;
use crate::world::{World, partition_dir};

/// A node whose shutdown takes longer than a random part of this time is killed.
const STOP_MS: i64 = 5_000;

/// Tracks the current faults and decides which ones may follow.
///
/// A record that is acknowledged with acks=all is in the page cache of every in-sync replica, and
/// may be on no disk. As with Kafka, it survives the power loss of one host but not of several at
/// once. While `protects_records` is set, no second host loses power until the first has recovered.
/// It is not set in runs that write no records or flush every record. Metadata is on a majority of
/// disks before it is acknowledged, so it survives any power loss.
///
/// Runs with reassignments have no power loss. A removed replica deletes its copy, and the
/// controller may not know yet that a remaining replica has lost its own.
pub struct Faults {
    plan: Plan,
    protects_records: bool,
    never_loses_power: bool,
    /// A node that lost unsynced writes and may not have replicated them again yet.
    damaged: Option<i32>,
}

impl Faults {
    pub fn new(plan: &Plan) -> Self {
        Self {
            plan: *plan,
            protects_records: plan.has_records && !plan.is_flushed,
            never_loses_power: plan.reassignments,
            damaged: None,
        }
    }

    pub fn inject(&mut self, world: &mut World) {
        if self.damaged.is_some_and(|id| has_recovered(world, id)) {
            self.damaged = None;
        }
        let id = world.rng.i32(1..=NODES);
        let other = world.rng.i32(0..=NODES);
        if world.rng.u32(0..4) == 0 {
            self.flip_bits(world, id);
        }
        match world.rng.u32(0..23) {
            0..=1 => world.kill(id),
            2 => self.kill_leader(world),
            3 => self.cut_power(world, id),
            12 if !self.protects_records => {
                // A whole rack loses power.
                for id in 1..=NODES {
                    if world.rng.u32(0..3) > 0 {
                        self.cut_power(world, id);
                    }
                }
            }
            12..=13 => self.kill_two_leaders(world),
            14 => self.flap(world),
            4..=5 if id != other => {
                world.net.cut(id, other);
                world.note(&format!("cut {id} {other}"));
            }
            // The node loses a random set of its links to the clients and the other nodes.
            6 => {
                for machine in CLIENTS..=NODES {
                    if machine != id && (machine == CLIENTS) == world.rng.bool() {
                        world.net.cut(id, machine);
                    }
                }
                world.note(&format!("isolate {id}"));
            }
            7 => world.pause(id, true),
            8..=10 => world.break_connection(),
            11 => self.kill_all(world),
            16 => {
                let ms = [3, 50, 2_000, 5_000][world.rng.usize(0..4)];
                world.hosts.get_mut(&id).expect("a known host").slow_disk_ms = Some(ms);
                world.note(&format!("the disk of {id} takes {ms} ms"));
            }
            15 if id != other => self.kill_with_messages_in_flight(world, id, other),
            17 => self.stop(world, id),
            18 => damage_cache(world, id),
            19 => self.delete_segment(world, id),
            20..=21 => impair_network(world, id),
            22 => {
                let ms = world.rng.i64(500..2_500);
                world.hosts.values_mut().for_each(|host| host.slow_disk_ms = Some(ms));
                world.note(&format!("all disks take {ms} ms"));
            }
            _ => {}
        }
    }

    /// The number of current faults.
    pub fn count(&self, world: &World) -> usize {
        world.hosts.values().filter(|host| host.is_impaired()).count() + usize::from(!world.net.is_fully_connected())
    }

    pub fn heal_some(&mut self, world: &mut World) {
        if world.rng.bool() {
            world.net.heal();
            world.note("heal");
        }
        for id in 1..=NODES {
            if world.rng.u32(0..3) > 0 {
                world.restore(id);
            }
        }
    }

    fn cut_power(&mut self, world: &mut World, id: i32) {
        if !self.never_loses_power && world.hosts[&id].is_powered && (self.damaged.is_none() || !self.protects_records)
        {
            self.damaged = Some(id);
            world.cut_power(id);
        }
    }

    /// A cleanup job deletes a segment of a stopped node. Like a power failure, that may hit only one node at a time.
    fn delete_segment(&mut self, world: &mut World, id: i32) {
        if self.never_loses_power
            || !self.protects_records
            || self.damaged.is_some()
            || !(1..=NODES).all(|id| has_recovered(world, id))
        {
            return;
        }
        world.kill(id);
        let (disk, dir) = (world.hosts[&id].disk.clone(), partition_dir(&world.hosts[&id].disk, TOPIC, 0));
        let segments: Vec<_> =
            disk.paths().into_iter().filter(|path| path.parent() == dir.as_deref() && is_segment(path)).collect();
        if let Some(path) = world.rng.choice(segments) {
            world.note(&format!("delete {} of {id}", path.display()));
            Damage::Missing.apply(&disk, &path);
            world.checkers.remote_logs.damaged_nodes.insert(id);
            self.damaged = Some(id);
        }
    }

    /// Kills a node and gives it empty disks, under the same conditions. Returns whether it has.
    pub fn replace_disks(&mut self, world: &mut World, id: i32) -> bool {
        let is_safe = !self.never_loses_power && self.are_all_recovered(world);
        if is_safe {
            world.kill(id);
            world.replace_log_dirs(id);
            self.damaged = Some(id);
        }
        is_safe
    }

    pub fn are_all_recovered(&self, world: &World) -> bool {
        (1..=NODES).all(|id| has_recovered(world, id))
    }

    /// A start cuts a log at unflushed damage, so a flipped bit counts as a power loss if further faults follow it.
    fn flip_bits(&mut self, world: &mut World, id: i32) {
        // The readers of a tiered run would get the damaged batch before the scrub has seen it.
        if !self.plan.has_records
            || self.plan.tiered().is_some()
            || self.damaged.is_some()
            || !(1..=NODES).all(|id| has_recovered(world, id))
        {
            return;
        }
        if self.protects_records && !self.never_loses_power && world.rng.u32(0..3) > 0 {
            self.damaged = bit_flips::flip_one(world, &self.plan, id).then_some(id);
        } else if self.count(world) == 0 {
            bit_flips::flip_and_wait(world, &self.plan);
        }
    }

    /// Shuts a node down, and kills it if that takes too long. After a clean shutdown all its data
    /// is on disk, so its host may lose power regardless of other faults.
    fn stop(&self, world: &mut World, id: i32) {
        if world.hosts[&id].node.is_none() {
            return;
        }
        world.stop(id);
        let until = world.now.mono_ms + world.rng.i64(0..STOP_MS);
        while world.hosts[&id].node.is_some() {
            if world.now.mono_ms >= until || !world.checkers.violations.is_empty() {
                return world.kill(id);
            }
            world.run_until(world.now.mono_ms + 1);
        }
        if world.rng.bool() {
            world.cut_power(id);
        }
    }

    /// Kills a leader, kills its successor right after the election, and then restarts the first.
    fn kill_two_leaders(&self, world: &mut World) {
        let Some(first) = any_leader(world) else { return };
        world.kill(first);
        let until = world.now.mono_ms + 3_000;
        while world.now.mono_ms < until && world.checkers.violations.is_empty() {
            world.run_until(world.now.mono_ms + 1);
            if let Some(second) = any_leader(world) {
                let wait = world.rng.i64(0..20);
                world.run_until(world.now.mono_ms + wait);
                world.kill(second);
                world.restore(first);
                return;
            }
        }
    }

    /// Kills and restarts nodes in quick succession, while the cluster still reacts to the previous
    /// restart.
    fn flap(&self, world: &mut World) {
        for _ in 0..8 {
            let id = world.rng.i32(1..=NODES);
            world.kill(id);
            world.restore(id);
            let wait = world.rng.i64(0..60);
            world.run_until(world.now.mono_ms + wait);
        }
    }

    /// Makes the messages of a process arrive long after it was killed.
    fn kill_with_messages_in_flight(&self, world: &mut World, id: i32, other: i32) {
        world.net.cut(id, other);
        world.note(&format!("cut {id} {other}"));
        let wait = world.rng.i64(50..1_500);
        world.run_until(world.now.mono_ms + wait);
        world.kill(id);
        world.restore(id);
    }

    fn kill_leader(&self, world: &mut World) {
        if let Some(id) = any_leader(world) {
            world.kill(id);
        }
    }

    fn kill_all(&self, world: &mut World) {
        for id in 1..=NODES {
            world.kill(id);
        }
    }

    pub fn heal(&mut self, world: &mut World) {
        world.net.heal();
        world.note("all faults end");
        for id in 1..=NODES {
            world.restore(id);
        }
    }
}

/// Gives a node a network fault that leaves some of its traffic intact.
fn impair_network(world: &mut World, id: i32) {
    let (kind, since_ms) = (world.rng.u32(0..6), world.now.mono_ms);
    let spared = world.rng.i32(0..=2 * NODES);
    let peers = (1..=NODES).filter(|peer| *peer != id && *peer != spared);
    let impairments: Vec<Impairment> = match kind {
        0 => peers.map(|peer| Impairment::OneWay { from: id, to: peer }).collect(),
        1 => peers.map(|peer| Impairment::OneWay { from: peer, to: id }).collect(),
        2 => peers.map(|peer| Impairment::BrokerPort { from: id, to: peer }).collect(),
        3 => peers.map(|peer| Impairment::BrokerPort { from: peer, to: id }).collect(),
        4 => {
            let (cut_ms, up_ms) = (world.rng.i64(100..2_000), world.rng.i64(100..1_000));
            vec![Impairment::Flapping { machine: id, since_ms, cut_ms, up_ms }]
        }
        _ => vec![Impairment::Loss { machine: id, percent: world.rng.u32(5..50) }],
    };
    world.note(&format!("{impairments:?}"));
    world.net.impairments.extend(impairments);
}

/// Kills a node and damages one of its indexes, snapshots or checkpoints. That may happen to any
/// number of nodes.
fn damage_cache(world: &mut World, id: i32) {
    world.kill(id);
    let disk = world.hosts[&id].disk.clone();
    let kind = [".index", ".timeindex", ".snapshot", "-epoch-checkpoint", "-offset-checkpoint"][world.rng.usize(0..5)];
    let caches: Vec<_> = disk.paths().into_iter().filter(|path| path.to_string_lossy().ends_with(kind)).collect();
    let Some(path) = world.rng.choice(caches) else { return };
    let mut damages = damages_of(&disk, &path);
    damages.retain(|(name, damage)| !damage.is_temporary() && !name.starts_with("flipped"));
    let (name, damage) = world.rng.choice(damages).expect("anything can be missing");
    world.note(&format!("{} of {id} is {name}", path.display()));
    damage.apply(&disk, &path);
}

/// Whether a node has all records again and the leaders of all partitions have it in their ISRs.
/// ISR membership alone proves nothing, because it may date from before the loss.
fn has_recovered(world: &World, id: i32) -> bool {
    let statuses: Vec<_> = world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status).collect();
    let partitions = |status: &NodeStatus| -> Vec<PartitionStatus> {
        // An archive with fewer replicas is allowed to lose records.
        let all = status.broker.iter().flat_map(|broker| broker.partitions.clone());
        all.filter(|of| of.topic != ARCHIVE || of.replicas == NODES as usize).collect()
    };
    let Some(own) = statuses.iter().find(|status| status.node_id == id && status.is_ready()).map(partitions) else {
        return false;
    };
    let is_damaged = |status: &NodeStatus| status.broker.as_ref().is_some_and(|broker| broker.damaged_replicas > 0);
    if statuses.iter().any(is_damaged) || !world.checkers.scrub.flips.is_empty() {
        return false;
    }
    let mut led = BTreeSet::new();
    for theirs in statuses.iter().flat_map(partitions) {
        let ours = own.iter().find(|p| p.topic == theirs.topic && p.partition == theirs.partition);
        if ours.is_none_or(|ours| ours.log_end < theirs.log_end) {
            return false;
        }
        if theirs.is_leader {
            if !theirs.isr.contains(&id) {
                return false;
            }
            led.insert((theirs.topic, theirs.partition));
        }
    }
    let end = |topic: &str, number: i32| {
        own.iter().find(|p| p.topic == topic && p.partition == number).map_or(-1, |p| p.log_end)
    };
    let has_all = world.checkers.high_watermark.all().all(|(topic, partition, seen)| end(topic, partition) >= seen);
    // Without a leader it is unknown which records a partition has.
    let are_led = own.iter().all(|p| led.contains(&(p.topic.clone(), p.partition)));
    has_all && are_led && led.len() >= usize::try_from(PARTITIONS).unwrap_or(0)
}

/// The leader of some partition or, if there is none, of the quorum.
fn any_leader(world: &World) -> Option<i32> {
    let statuses: Vec<NodeStatus> =
        world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status).collect();
    let leads = |status: &&NodeStatus| {
        status.broker.as_ref().is_some_and(|broker| broker.partitions.iter().any(|partition| partition.is_leader))
    };
    let leader = statuses.iter().find(leads).or_else(|| statuses.iter().find(|status| status.quorum.is_leader));
    leader.map(|status| status.node_id)
}
