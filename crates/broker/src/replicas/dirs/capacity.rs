//! Measures what the controller needs to know before it recreates the replicas of a lost broker.

use metadata::controller::CapacityReport;
use metadata::planner::{DirSpace, FREE_PERCENT_MIN, Room};

use crate::replicas::{Replicas, World};

impl Replicas {
    /// Uses the last measurement of each disk, so a heartbeat never waits for one.
    pub fn capacity_report(&self, world: &World<'_>) -> CapacityReport {
        let space = |index: usize| {
            let status = self.space.status(index, &self.log_dirs[index].path);
            let (name, device) = (self.log_dirs[index].id, self.space.device(index));
            DirSpace { name, free: status.free_bytes, total: status.total_bytes, device }
        };
        let open =
            self.online_dirs(world.config).filter(|index| !world.config.is_cordoned(&self.log_dirs[*index].path));
        let (room, dirs) = Room::of_dirs(open.map(space).collect(), FREE_PERCENT_MIN);
        let affected = self.leaders().filter(|(_, p)| p.state().isr.len() < p.state().replicas.len());
        let sizes = affected.map(|(key, partition)| (key, partition.log().size_bytes()));
        CapacityReport::new(room, dirs.iter().map(|of_disk| of_disk[0]).collect(), sizes.collect())
    }

    /// Returns the file system of the log directory with this path.
    pub fn device_of(&self, path: &str) -> Option<u64> {
        self.space.device(self.log_dirs.iter().position(|dir| dir.path.as_os_str() == path)?)
    }
}
