//! Runs whose nodes have small disks, which their metadata logs share. Another program fills the disks among the other faults.
//! Afterwards the topics fill them while the store is away, and writes have to resume after a remedy that frees no byte of that program.

use std::path::Path;

use storage::Disk;

use super::operator::Operator;
use super::{TOPICS, requests};
use crate::checkers::Checker;
use crate::client::{PARTITIONS, Role};
use crate::simulation::{NODES, RECOVERY_MS};
use crate::world::World;

pub const DISK_BYTES: u64 = 8 << 20;
const RESERVE_BYTES: u64 = DISK_BYTES / 100;
/// A directory counts as full until twice its reserve is free, so a remedy has to free more than that.
const BACKLOG_BYTES: u64 = 3 * RESERVE_BYTES;
const BALLAST: &str = "/ballast";

/// The other program takes all but this many bytes.
pub fn fill(world: &mut World, id: i32, left: u64) {
    let disk = world.hosts[&id].disk.clone();
    _ = disk.remove_file(Path::new(BALLAST));
    let (free, _) = disk.space(Path::new(BALLAST)).expect("memory");
    disk.allocate(Path::new(BALLAST), free.saturating_sub(left)).expect("memory");
    world.note(&format!("the disk of {id} has {left} free bytes"));
}

pub fn fill_or_free(world: &mut World, id: i32) {
    match world.rng.u32(0..4) {
        0 => fill(world, id, 0),
        1 => {
            let left = world.rng.u64(0..RESERVE_BYTES * 3 / 2);
            fill(world, id, left)
        }
        _ => free_all(world),
    }
}

pub fn free_all(world: &mut World) {
    let freed = world.hosts.values().filter(|host| host.disk.remove_file(Path::new(BALLAST)).is_ok()).count();
    if freed > 0 {
        world.note("the disks have space");
    }
}

fn is_full(world: &World, id: i32) -> Option<bool> {
    Some(world.hosts[&id].node.as_ref()?.status().broker?.dirs.iter().any(|dir| dir.is_full))
}

fn tiered_bytes(world: &World, id: i32) -> u64 {
    let brokers = world.hosts[&id].node.iter().filter_map(|node| node.status().broker);
    brokers
        .flat_map(|broker| broker.partitions)
        .filter(|of| TOPICS.contains(&of.topic.as_str()))
        .map(|of| of.size_bytes)
        .sum()
}

fn stop_reassigner(world: &mut World, is_stopped: bool) {
    for client in &mut world.clients {
        if let Role::Reassigner(reassigner) = &mut client.role {
            reassigner.is_stopped = is_stopped;
        }
    }
}

impl Operator<'_> {
    /// Begins and ends with a cluster without faults.
    pub(super) fn heal_full_disks(&mut self) {
        stop_reassigner(self.world, true);
        self.create_archive();
        self.expect("the cluster recovers", RECOVERY_MS, |this| this.faults.are_all_recovered(this.world));
        self.store().fault = remote::mem::FaultMode::Unavailable;
        self.expect("the segments pile up", 5 * RECOVERY_MS, |this| {
            (1..=NODES).all(|id| tiered_bytes(this.world, id) >= BACKLOG_BYTES)
        });
        let (node, remedy) = (self.world.rng.i32(1..=NODES), self.world.rng.u32(0..3));
        let full: Vec<i32> = (1..=NODES).filter(|id| *id == node || remedy == 0).collect();
        full.iter().for_each(|id| fill(self.world, *id, RESERVE_BYTES + 5_000));
        self.expect("the disks fill up", RECOVERY_MS, |this| {
            full.iter().all(|id| is_full(this.world, *id) == Some(true))
        });
        self.wait(3_000);
        for id in &full {
            if self.world.rng.bool() {
                self.world.kill(*id);
                self.world.restore(*id);
            }
        }
        match remedy {
            0 | 1 => self.heal_store(),
            _ => self.drain(node),
        }
        self.expect("the remedy frees the disks", RECOVERY_MS, |this| {
            (1..=NODES).all(|id| is_full(this.world, id) == Some(false))
        });
        let ends = |world: &World| Vec::from_iter((0..PARTITIONS).map(|of| world.checkers.acknowledged.end_of(of)));
        let before = ends(self.world);
        self.expect("writes resume", RECOVERY_MS, |this| {
            ends(this.world).iter().zip(&before).all(|(end, was)| end > was)
        });
        self.heal();
        self.create_archive();
        stop_reassigner(self.world, false);
    }

    fn drain(&mut self, node: i32) {
        self.expect("the drain ends", RECOVERY_MS, |this| {
            let mut all = TOPICS.into_iter().flat_map(|topic| (0..PARTITIONS).map(move |number| (topic, number)));
            let is_there =
                |of: &_| this.partition(*of).is_some_and(|state| state.replicas.iter().any(|id| id.0 == node));
            let Some(partition) = all.find(is_there) else { return true };
            let others = (1..=NODES).filter(|id| *id != node).collect();
            this.send(format!("take {partition:?} from {node}"), requests::reassign(partition, others));
            false
        });
    }

    fn expect(&mut self, what: &str, ms: i64, attempt: impl FnMut(&mut Self) -> bool) {
        if !self.try_for(ms, attempt) && self.world.checkers.violations.is_empty() {
            self.world.checkers.violation(Checker::FullDisks, format!("expected within {ms} ms: {what}"));
        }
        self.world.note(what);
    }
}
