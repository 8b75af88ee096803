//! Finds other brokers for replicas that have to leave theirs: those of a drained or lost broker, or of a failed directory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use protocol::NodeId;

use super::{Layout, Obstacle, PartitionState, Plan, Planner, RackSpread};

/// The replicas that a plan replaces.
#[derive(Clone, Debug, Default)]
pub struct Departures {
    /// All replicas of these brokers leave.
    pub brokers: BTreeSet<NodeId>,
    /// The offline replicas of these brokers leave.
    pub failed_dirs: BTreeSet<NodeId>,
    /// A partition may end up less spread over racks than it is.
    pub ignores_racks: bool,
}

impl Departures {
    /// Returns the brokers that have to give up their replica of the partition.
    pub fn of(&self, partition: &super::PartitionState) -> Vec<NodeId> {
        let is_failed = |id: &NodeId| self.failed_dirs.contains(id) && partition.offline.contains(id);
        partition.replicas.iter().copied().filter(|id| self.brokers.contains(id) || is_failed(id)).collect()
    }
}

impl Layout {
    /// Whether the loss of racks costs the partition no more replicas on the brokers `to` than now, whether or not those count that
    /// are dead or out of sync.
    pub fn keeps_spread(&self, partition: &PartitionState, to: &[NodeId]) -> bool {
        let current = [&partition.replicas[..], &partition.removing].concat();
        // A move ends only when its new replicas are in sync.
        let lags = |id: &NodeId| current.contains(id) && !partition.isr.contains(id) && !partition.adding.contains(id);
        let spreads = |replicas: &[NodeId]| {
            let [all, live] = self.spreads(partition, replicas);
            let [_, in_sync] =
                self.spreads(partition, &Vec::from_iter(replicas.iter().copied().filter(|id| !lags(id))));
            [all, live, in_sync]
        };
        let after = spreads(to);
        // A running move has not removed its old replicas yet, so those that are in sync still protect the partition.
        let old = Vec::from_iter(partition.isr.iter().copied().filter(|id| !partition.adding.contains(id)));
        let lowers_factor = old.len() > to.len();
        after.iter().zip(&spreads(&partition.replicas)).all(|(after, before)| after.is_as_safe_as(before))
            && (partition.removing.is_empty() || lowers_factor || after[2].is_as_safe_as(&self.spread(old)))
    }

    /// Returns the spread of all replicas, and that of the live ones.
    fn spreads(&self, partition: &PartitionState, replicas: &[NodeId]) -> [RackSpread; 2] {
        let is_live = |id: &NodeId| self.is_alive(*id) && !partition.offline.contains(id);
        [self.spread(replicas.iter().copied()), self.spread(replicas.iter().copied().filter(is_live))]
    }

    pub(super) fn spread(&self, replicas: impl IntoIterator<Item = NodeId>) -> RackSpread {
        RackSpread::of(replicas.into_iter().map(|id| self.brokers.get(&id)?.rack.as_deref()).collect())
    }

    /// Plans to move all replicas off the `leaving` brokers. The partitions that move also replace their offline replicas, if they can.
    pub fn drain(&self, leaving: &BTreeSet<NodeId>, keeps_racks: bool) -> Plan {
        self.replace(
            &Departures { brokers: leaving.clone(), ignores_racks: !keeps_racks, ..Departures::default() },
            true,
        )
    }

    /// With `heals_others`, a partition that moves anyway also replaces its other offline replicas, if it can.
    pub fn replace(&self, departures: &Departures, heals_others: bool) -> Plan {
        let mut planner = Planner::new(self);
        planner.rooms.retain(|id, _| !departures.brokers.contains(id));
        let obstacles = planner.replace_all(departures, heals_others);
        let has_new_leader =
            |index: &usize| planner.replicas[*index].first() != self.partitions[*index].replicas.first();
        planner.spread_leaders(&(0..self.partitions.len()).filter(has_new_leader).collect());
        Plan { obstacles, ..planner.finish() }
    }
}

impl Planner<'_> {
    pub(super) fn replace_all(&mut self, departures: &Departures, heals_others: bool) -> BTreeMap<usize, Obstacle> {
        let partitions = &self.layout.partitions;
        let mut affected: Vec<(usize, Vec<NodeId>)> = partitions.iter().map(|p| departures.of(p)).enumerate().collect();
        affected.retain(|(_, old)| !old.is_empty());
        // Large partitions are the hardest to place.
        affected.sort_by_key(|(index, _)| Reverse(partitions[*index].bytes));
        let mut obstacles = BTreeMap::new();
        for (index, old) in affected {
            let partition = &partitions[index];
            let all =
                partition.replicas.iter().copied().filter(|id| old.contains(id) || partition.offline.contains(id));
            let all: Vec<NodeId> = all.collect();
            let is_healed = heals_others && all != old && self.replace(index, &all, departures.ignores_racks).is_ok();
            if !is_healed && let Err(obstacle) = self.replace(index, &old, departures.ignores_racks) {
                obstacles.insert(index, obstacle);
            }
        }
        obstacles
    }

    /// Replaces all `old` replicas of a partition, or none.
    fn replace(&mut self, index: usize, old: &[NodeId], ignores_racks: bool) -> Result<(), Obstacle> {
        let (layout, partition) = (self.layout, &self.layout.partitions[index]);
        let kept: Vec<NodeId> = partition.replicas.iter().copied().filter(|id| !old.contains(id)).collect();
        // A reassignment that is to keep a dead replica may never end, so it is redirected.
        let is_stuck = old.iter().any(|id| !layout.is_alive(*id) || partition.offline.contains(id));
        if partition.leader.is_none() {
            return Err(Obstacle::NoLeader);
        } else if partition.is_reassigning() && !is_stuck {
            return Err(Obstacle::Reassigning);
        } else if let Some(id) = kept.iter().find(|id| !layout.brokers.contains_key(id)) {
            return Err(Obstacle::Unregistered(*id));
        }
        let is_safe = |all: &Vec<NodeId>| ignores_racks || layout.keeps_spread(partition, all);
        let safe = |needs_room| {
            [false, true]
                .into_iter()
                .find_map(|by_live| self.complete(index, kept.clone(), needs_room, by_live).filter(is_safe))
        };
        match safe(true) {
            Some(all) => old.iter().zip(&all[kept.len()..]).for_each(|(from, to)| self.relocate(index, *from, *to)),
            None if safe(false).is_some() => return Err(Obstacle::NoRoom),
            None if self.complete(index, kept.clone(), false, false).is_some() => return Err(Obstacle::NoRack),
            None => return Err(Obstacle::NoBroker),
        }
        Ok(())
    }

    /// Adds the brokers that spread the partition best, and among them the least loaded, until it has its replication factor again.
    /// With `by_live`, the spread of the live replicas counts before that of all.
    fn complete(
        &self,
        index: usize,
        mut replicas: Vec<NodeId>,
        needs_room: bool,
        by_live: bool,
    ) -> Option<Vec<NodeId>> {
        let partition = &self.layout.partitions[index];
        while replicas.len() < partition.replicas.len() {
            let is_taken =
                |id: &NodeId| [&replicas, &partition.replicas, &partition.offline].iter().any(|ids| ids.contains(id));
            let candidates = self.rooms.keys().copied().filter(|id| !is_taken(id));
            let rank = |id: &NodeId| {
                let mut spreads = self.layout.spreads(partition, &[&replicas[..], &[*id]].concat());
                spreads.rotate_left(usize::from(by_live));
                (spreads, (!self.has_copy(index, *id), self.load(*id), self.topic_count(index, *id)))
            };
            replicas.push(candidates.filter(|id| !needs_room || self.fits(index, *id)).min_by_key(rank)?);
        }
        Some(replicas)
    }
}
