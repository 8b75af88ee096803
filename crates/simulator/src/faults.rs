//! What goes wrong in a life: processes, machines and connections that break, one at a time or several.

use std::collections::BTreeSet;

use broker::{Node, NodeStatus, PartitionStatus};

use crate::client::{PARTITIONS, TOPIC};
use crate::durability::damage::{Damage, damages_of, is_segment};
use crate::life::NODES;
use crate::network::CLIENTS;
use crate::plan::Plan;
use crate::world::World;

/// After this long at most a node that is to stop is killed.
const STOP_MS: i64 = 5_000;

/// What is wrong at the moment, and what may go wrong next.
///
/// Records that are acknowledged by acks=all are in the page caches of all in-sync replicas and need not be on any
/// disk: as with Kafka, one machine that loses power costs nothing, and several at once may. So no other loses power
/// before the first one is whole again.
/// Metadata is on the disks of a majority before anybody is told: there any machine may lose power at any time, and
/// `spares_records` is off in lives that have no records to lose, and in those that flush each of them.
/// Where partitions move none does: a replica that is told to go takes its copy with it, while the controller does not
/// know yet that another one, on which it counts, has lost its own.
pub struct Faults {
    spares_records: bool,
    has_power: bool,
    /// Lost unsynced writes, and may not have got them back from others yet.
    damaged: Option<i32>,
}

impl Faults {
    pub fn new(plan: &Plan) -> Self {
        Self { spares_records: plan.has_records && !plan.is_flushed, has_power: plan.moves, damaged: None }
    }

    pub fn inflict(&mut self, world: &mut World) {
        if self.damaged.is_some_and(|id| is_whole(world, id)) {
            self.damaged = None;
        }
        let id = world.rng.i32(1..=NODES);
        let other = world.rng.i32(0..=NODES);
        match world.rng.u32(0..20) {
            0..=1 => world.kill(id),
            2 => self.kill_leader(world),
            3 => self.cut_power(world, id),
            12 if !self.spares_records => {
                // A rack.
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
            // A node that sees the clients and nobody else, or the other way round.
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
                let ms = [3, 50, 5_000][world.rng.usize(0..3)];
                world.hosts.get_mut(&id).expect("a host of this world").slow_disk_ms = Some(ms);
                world.note(&format!("the disk of {id} takes {ms} ms"));
            }
            15 if id != other => self.kill_with_words_under_way(world, id, other),
            17 => self.stop(world, id),
            18 => damage_cache(world, id),
            19 => self.delete_segment(world, id),
            _ => {}
        }
    }

    /// How much is wrong right now.
    pub fn troubles(&self, world: &World) -> usize {
        world.hosts.values().filter(|host| host.is_impaired()).count() + usize::from(!world.net.is_whole())
    }

    pub fn relieve(&mut self, world: &mut World) {
        if world.rng.bool() {
            world.net.heal();
            world.note("heal");
        }
        for id in 1..=NODES {
            if world.rng.u32(0..3) > 0 {
                self.bring_back(world, id);
            }
        }
    }

    fn cut_power(&mut self, world: &mut World, id: i32) {
        if !self.has_power && world.hosts[&id].is_powered && (self.damaged.is_none() || !self.spares_records) {
            self.damaged = Some(id);
            world.cut_power(id);
        }
    }

    /// A cleanup job deletes a segment of a stopped node. Like a power failure, that may hit only one node at a time.
    fn delete_segment(&mut self, world: &mut World, id: i32) {
        if self.has_power
            || !self.spares_records
            || self.damaged.is_some()
            || !(1..=NODES).all(|id| is_whole(world, id))
        {
            return;
        }
        world.kill(id);
        let (disk, dir) = (world.hosts[&id].disk.clone(), format!("/data/{TOPIC}-0"));
        let segments: Vec<_> =
            disk.paths().into_iter().filter(|path| path.starts_with(&dir) && is_segment(path)).collect();
        if let Some(path) = world.rng.choice(segments) {
            world.note(&format!("delete {} of {id}", path.display()));
            Damage::Missing.apply(&disk, &path);
            self.damaged = Some(id);
        }
    }

    /// A node stops in order, or is killed because that takes too long. What was closed in order is all on the disk: its
    /// machine may lose power whatever is wrong elsewhere.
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

    /// A leader dies, and its successor as soon as it has taken over; then the first one is back.
    fn kill_two_leaders(&self, world: &mut World) {
        let Some(first) = leader_of_some(world) else { return };
        world.kill(first);
        let until = world.now.mono_ms + 3_000;
        while world.now.mono_ms < until && world.checkers.violations.is_empty() {
            world.run_until(world.now.mono_ms + 1);
            if let Some(second) = leader_of_some(world) {
                let wait = world.rng.i64(0..20);
                world.run_until(world.now.mono_ms + wait);
                world.kill(second);
                self.bring_back(world, first);
                return;
            }
        }
    }

    /// Processes that die and are started again at once, in the middle of whatever that sets off.
    fn flap(&self, world: &mut World) {
        for _ in 0..8 {
            let id = world.rng.i32(1..=NODES);
            world.kill(id);
            self.bring_back(world, id);
            let wait = world.rng.i64(0..60);
            world.run_until(world.now.mono_ms + wait);
        }
    }

    /// What a process has sent arrives long after it is gone.
    fn kill_with_words_under_way(&self, world: &mut World, id: i32, other: i32) {
        world.net.cut(id, other);
        world.note(&format!("cut {id} {other}"));
        let wait = world.rng.i64(50..1_500);
        world.run_until(world.now.mono_ms + wait);
        world.kill(id);
        self.bring_back(world, id);
    }

    fn kill_leader(&self, world: &mut World) {
        if let Some(id) = leader_of_some(world) {
            world.kill(id);
        }
    }

    fn kill_all(&self, world: &mut World) {
        for id in 1..=NODES {
            world.kill(id);
        }
    }

    fn bring_back(&self, world: &mut World, id: i32) {
        let host = world.hosts.get_mut(&id).expect("a host of this world");
        host.is_powered = true;
        host.slow_disk_ms = None;
        if host.is_paused {
            world.pause(id, false);
        }
        world.start(id);
    }

    pub fn heal(&mut self, world: &mut World) {
        world.net.heal();
        world.note("peace");
        for id in 1..=NODES {
            self.bring_back(world, id);
        }
    }
}

/// A node is killed, and one of its indexes, snapshots or checkpoints is lost. That may happen to any number of nodes.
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

/// Whether a node has everything again, is in sync in all partitions, and is known to be by those who lead them. That
/// it still stands in an ISR proves nothing: it may stand there from before.
fn is_whole(world: &World, id: i32) -> bool {
    let statuses: Vec<_> = world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status).collect();
    let partitions = |status: &NodeStatus| -> Vec<PartitionStatus> {
        status.broker.iter().flat_map(|broker| broker.partitions.clone()).collect()
    };
    let Some(own) = statuses.iter().find(|status| status.node_id == id && status.is_ready()).map(partitions) else {
        return false;
    };
    if statuses.iter().any(|status| status.broker.as_ref().is_some_and(|broker| broker.damaged_replicas > 0)) {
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
    // Where nobody leads, nobody can say what is there.
    let are_led = own.iter().all(|p| led.contains(&(p.topic.clone(), p.partition)));
    has_all && are_led && led.len() >= usize::try_from(PARTITIONS).unwrap_or(0)
}

/// A node that leads a partition, or, where there is none, the quorum.
fn leader_of_some(world: &World) -> Option<i32> {
    let statuses: Vec<NodeStatus> =
        world.hosts.values().filter_map(|host| host.node.as_ref()).map(Node::status).collect();
    let leads = |status: &&NodeStatus| {
        status.broker.as_ref().is_some_and(|broker| broker.partitions.iter().any(|partition| partition.is_leader))
    };
    let leader = statuses.iter().find(leads).or_else(|| statuses.iter().find(|status| status.quorum.is_leader));
    leader.map(|status| status.node_id)
}
