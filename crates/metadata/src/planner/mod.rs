//! Plans replica moves for `zwirn drain`, `zwirn rebalance` and the controller's automatic replacement.
//!
//! A plan is a pure function of a [`Layout`]. It keeps every replication factor and never counts on the space that its
//! own moves will free, so its moves can run in any order.

mod leaders;
mod rebalance;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

/// Moves leave this share of a disk free by default.
pub const FREE_PERCENT_MIN: u64 = 10;
/// An empty replica weighs at least this much, so that replicas are also spread by number.
const EMPTY_REPLICA_BYTES: u64 = 1 << 20;

/// The space that a broker has for new replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    pub total: u64,
    /// The limit for one replica, which has to fit into one directory.
    pub per_replica: u64,
}

impl Room {
    /// The broker does not report its free space.
    pub const UNKNOWN: Room = Room { total: u64::MAX, per_replica: u64::MAX };

    /// Takes the free bytes and the size of each directory that accepts replicas. A broker chooses the directory by its
    /// number of replicas, so the fullest one sets the limit for all.
    pub fn of_dirs(dirs: &[(u64, u64)], free_percent_min: u64) -> Room {
        let spare = dirs.iter().map(|(free, size)| free.saturating_sub((size / 100).saturating_mul(free_percent_min)));
        let per_replica = spare.min().unwrap_or(0);
        // Directories with equal figures probably share a file system.
        let disks = dirs.iter().collect::<BTreeSet<_>>().len() as u64;
        Room { total: per_replica.saturating_mul(disks), per_replica }
    }

    pub fn fits(self, bytes: u64) -> bool {
        bytes < self.total.min(self.per_replica)
    }

    pub fn take(&mut self, bytes: u64) {
        self.total = self.total.saturating_sub(bytes);
    }
}

#[derive(Clone, Debug)]
pub struct BrokerState {
    pub rack: Option<String>,
    pub is_alive: bool,
    /// `None` if the broker takes no replicas, because it is down or has no online directory without a cordon.
    pub room: Option<Room>,
}

#[derive(Clone, Debug, Default)]
pub struct PartitionState {
    pub topic: String,
    pub number: i32,
    /// The replicas once a running reassignment has completed.
    pub replicas: Vec<i32>,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
    pub isr: Vec<i32>,
    pub leader: Option<i32>,
    pub bytes: u64,
}

impl PartitionState {
    pub fn is_reassigning(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }

    pub fn name(&self) -> String {
        format!("{}-{}", self.topic, self.number)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The registered brokers.
    pub brokers: BTreeMap<i32, BrokerState>,
    pub partitions: Vec<PartitionState>,
}

/// The reason why a partition cannot leave a broker now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// There is nothing to copy from.
    NoLeader,
    /// Another reassignment has to end first.
    Reassigning,
    /// The partition also has a replica on this unregistered broker, and the controller refuses such an assignment.
    Unregistered(i32),
    /// Every broker that takes replicas already has one.
    NoBroker,
    /// The partition would span fewer racks than before.
    NoRack,
    NoRoom,
}

/// A plan refers to partitions by their index in the layout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The new replicas of each partition that changes, with the preferred leader first.
    pub moves: BTreeMap<usize, Vec<i32>>,
    pub obstacles: BTreeMap<usize, Obstacle>,
}

impl Layout {
    pub fn is_alive(&self, broker: i32) -> bool {
        self.brokers.get(&broker).is_some_and(|broker| broker.is_alive)
    }

    /// Plans to move all replicas off the `leaving` brokers.
    pub fn drain(&self, leaving: &BTreeSet<i32>, keeps_racks: bool) -> Plan {
        let mut planner = Planner::new(self);
        planner.rooms.retain(|id, _| !leaving.contains(id));
        let mut affected: Vec<usize> = (0..self.partitions.len()).collect();
        affected.retain(|index| self.partitions[*index].replicas.iter().any(|id| leaving.contains(id)));
        // Large partitions are the hardest to place.
        affected.sort_by_key(|index| std::cmp::Reverse(self.partitions[*index].bytes));
        let mut obstacles = BTreeMap::new();
        for index in affected {
            if let Err(obstacle) = planner.drain(index, leaving, keeps_racks) {
                obstacles.insert(index, obstacle);
            }
        }
        Plan { obstacles, ..planner.finish() }
    }
}

/// The layout with the moves that were planned so far.
struct Planner<'a> {
    layout: &'a Layout,
    replicas: Vec<Vec<i32>>,
    /// The remaining room of the brokers that take replicas.
    rooms: BTreeMap<i32, Room>,
    /// The sum of the weights of each broker's replicas.
    loads: BTreeMap<i32, u64>,
    topic_replicas: BTreeMap<(&'a str, i32), i64>,
    empty_weight: u64,
}

impl<'a> Planner<'a> {
    fn new(layout: &'a Layout) -> Self {
        let bytes = layout.partitions.iter().fold(0u64, |sum, partition| sum.saturating_add(partition.bytes));
        let mut planner = Planner {
            layout,
            replicas: layout.partitions.iter().map(|partition| partition.replicas.clone()).collect(),
            rooms: layout.brokers.iter().filter_map(|(id, broker)| Some((*id, broker.room?))).collect(),
            loads: BTreeMap::new(),
            topic_replicas: BTreeMap::new(),
            empty_weight: (bytes / layout.partitions.len().max(1) as u64 / 4).max(EMPTY_REPLICA_BYTES),
        };
        for (index, partition) in layout.partitions.iter().enumerate() {
            partition.replicas.iter().for_each(|id| planner.count(index, *id, 1));
            partition.adding.iter().for_each(|id| planner.reserve(index, *id));
        }
        planner
    }

    fn weight(&self, index: usize) -> u64 {
        // Sizes come from other nodes. The bound keeps all sums and products far from an overflow.
        self.layout.partitions[index].bytes.saturating_add(self.empty_weight).min(1 << 46)
    }

    fn load(&self, broker: i32) -> u64 {
        self.loads.get(&broker).copied().unwrap_or(0)
    }

    fn topic_count(&self, index: usize, broker: i32) -> i64 {
        self.topic_replicas.get(&(self.layout.partitions[index].topic.as_str(), broker)).copied().unwrap_or(0)
    }

    /// Counts a replica in (`sign` 1) or out (−1).
    fn count(&mut self, index: usize, broker: i32, sign: i64) {
        self.loads.insert(broker, self.load(broker).saturating_add_signed(sign * self.weight(index) as i64));
        *self.topic_replicas.entry((&self.layout.partitions[index].topic, broker)).or_default() += sign;
    }

    fn reserve(&mut self, index: usize, broker: i32) {
        if let Some(room) = self.rooms.get_mut(&broker) {
            room.take(self.layout.partitions[index].bytes);
        }
    }

    fn fits(&self, index: usize, broker: i32) -> bool {
        self.rooms.get(&broker).is_some_and(|room| room.fits(self.layout.partitions[index].bytes))
    }

    /// Brokers without a rack count as one rack.
    fn racks(&self, replicas: impl IntoIterator<Item = i32>) -> usize {
        let known = replicas.into_iter().filter_map(|id| self.layout.brokers.get(&id));
        known.map(|broker| &broker.rack).collect::<BTreeSet<_>>().len()
    }

    fn racks_after(&self, index: usize, from: i32, to: i32) -> usize {
        self.racks(self.replicas[index].iter().map(|id| if *id == from { to } else { *id }))
    }

    /// The new replica takes the old one's position, and with it the role of preferred leader.
    fn relocate(&mut self, index: usize, from: i32, to: i32) {
        self.replicas[index].iter_mut().filter(|id| **id == from).for_each(|id| *id = to);
        self.count(index, from, -1);
        self.count(index, to, 1);
        self.reserve(index, to);
    }

    /// Replaces all leaving replicas of a partition, or none.
    fn drain(&mut self, index: usize, leaving: &BTreeSet<i32>, keeps_racks: bool) -> Result<(), Obstacle> {
        let (layout, partition) = (self.layout, &self.layout.partitions[index]);
        let (old, mut new): (Vec<i32>, Vec<i32>) = partition.replicas.iter().partition(|id| leaving.contains(id));
        // A reassignment to a dead broker would never end, so it is redirected.
        let is_stuck = partition.adding.iter().any(|id| old.contains(id) && !layout.is_alive(*id));
        if partition.leader.is_none() {
            return Err(Obstacle::NoLeader);
        } else if partition.is_reassigning() && !is_stuck {
            return Err(Obstacle::Reassigning);
        } else if let Some(id) = new.iter().find(|id| !layout.brokers.contains_key(id)) {
            return Err(Obstacle::Unregistered(*id));
        }
        let kept = new.len();
        let racks_min = if keeps_racks { self.racks(partition.replicas.iter().copied()) } else { 0 };
        for still_to_place in (0..old.len()).rev() {
            let racks_with = |id: i32| self.racks(new.iter().copied().chain([id]));
            let mut candidates: Vec<i32> = self.rooms.keys().copied().filter(|id| !new.contains(id)).collect();
            if candidates.len() <= still_to_place {
                return Err(Obstacle::NoBroker);
            }
            candidates.retain(|id| racks_with(*id) + still_to_place >= racks_min);
            let obstacle = if candidates.is_empty() { Obstacle::NoRack } else { Obstacle::NoRoom };
            candidates.retain(|id| self.fits(index, *id));
            let rank = |id: &i32| (std::cmp::Reverse(racks_with(*id)), self.load(*id), self.topic_count(index, *id));
            let best = candidates.into_iter().min_by_key(rank).ok_or(obstacle)?;
            new.push(best);
        }
        old.into_iter().zip(&new[kept..]).for_each(|(from, to)| self.relocate(index, from, *to));
        Ok(())
    }

    fn finish(self) -> Plan {
        let all = self.replicas.into_iter().enumerate();
        let moves = all.filter(|(index, replicas)| *replicas != self.layout.partitions[*index].replicas);
        Plan { moves: moves.collect(), obstacles: BTreeMap::new() }
    }
}
