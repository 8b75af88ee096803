//! Measures what the controller needs to know before it recreates the replicas of a lost broker.

use metadata::controller::CapacityReport;
use metadata::planner::{FREE_PERCENT_MIN, Room};

use super::{Replicas, World};

impl Replicas {
    /// Uses the last measurement of each disk, so a heartbeat never waits for one.
    pub fn capacity_report(&self, world: &World<'_>) -> CapacityReport {
        let dirs = self.online_dirs(world.config).map(|index| self.space.status(index, &self.log_dirs[index].path));
        let open = dirs.filter(|dir| !world.config.is_cordoned(&dir.path));
        let spaces: Vec<(u64, u64)> = open.map(|dir| (dir.free_bytes, dir.total_bytes)).collect();
        let is_absent = |id: &i32| world.image.brokers.get(id).is_none_or(|broker| broker.fenced);
        let shrunk = self.leaders().filter(|(_, p)| p.state().isr.len() < p.state().replicas.len());
        let affected = shrunk.filter(|(_, p)| p.state().replicas.iter().any(is_absent));
        let sizes = affected.map(|(key, partition)| (key, partition.log().size_bytes()));
        CapacityReport::new(Room::of_dirs(&spaces, FREE_PERCENT_MIN), sizes.collect())
    }
}
