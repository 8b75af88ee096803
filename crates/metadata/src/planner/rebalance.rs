//! Spreads replicas over the brokers that take replicas: first over racks, then by size. Large replicas move first, because
//! that takes fewer moves, and each replica has a least weight, so that empty partitions are spread too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use protocol::NodeId;

use super::{Departures, Layout, Plan, Planner, TOLERANCE_PERCENT};

impl Layout {
    /// Plans new replicas for those of failed directories, and an even spread of replicas and preferred leaders. It leaves alone
    /// the cordoned brokers, and the other partitions that are being reassigned or have a replica out of sync.
    pub fn rebalance(&self) -> Plan {
        let mut planner = Planner::new(self);
        let failed = Departures { failed_dirs: self.brokers.keys().copied().collect(), ..Departures::default() };
        let obstacles = planner.replace_all(&failed, false);
        let is_settled = |index: &usize| {
            let partition = &self.partitions[*index];
            !partition.is_reassigning() && partition.replicas.iter().all(|id| partition.isr.contains(id))
        };
        let movable: BTreeSet<usize> = (0..self.partitions.len()).filter(is_settled).collect();
        for index in &movable {
            while planner.improve_racks(*index) {}
        }
        planner.spread_load(&movable);
        planner.spread_leaders(&movable);
        Plan { obstacles, ..planner.finish() }
    }
}

impl Planner<'_> {
    /// Whether the broker can receive a replica of the partition. A broker never gets back what the plan took from it.
    fn may_receive(&self, index: usize, broker: NodeId) -> bool {
        !self.replicas[index].contains(&broker)
            && !self.layout.partitions[index].replicas.contains(&broker)
            && self.fits(index, broker)
    }

    /// Moves a replica out of a rack that has more than its share, and returns whether that was possible.
    fn improve_racks(&mut self, index: usize) -> bool {
        let replicas = &self.replicas[index];
        let before = self.layout.spread(replicas.iter().copied());
        let has_rack = |id: &&NodeId| self.layout.brokers[id].rack.is_some();
        if before.0.first() == Some(&1) || !self.rooms.keys().any(|id| has_rack(&id)) {
            return false;
        }
        // A broker without a rack keeps its replicas, because its true rack may be the right one.
        let sources = replicas.iter().filter(|id| self.rooms.contains_key(id)).filter(has_rack);
        let pairs = sources.flat_map(|from| self.rooms.keys().map(|to| (*from, *to)));
        let useful = pairs.filter(|(from, to)| {
            let is_better = |after: super::RackSpread| after != before && after.is_as_safe_as(&before);
            self.may_receive(index, *to) && is_better(self.spread_after(index, *from, *to))
        });
        let best = useful.min_by_key(|(from, to)| (self.load(*to), Reverse(self.load(*from))));
        best.map(|(from, to)| self.relocate(index, from, to)).is_some()
    }

    /// Moves replicas from the fullest to the emptiest brokers. Each replica moves at most once.
    fn spread_load(&mut self, movable: &BTreeSet<usize>) {
        let mut unmoved: BTreeMap<NodeId, BTreeSet<usize>> =
            self.rooms.keys().map(|id| (*id, BTreeSet::new())).collect();
        for index in movable {
            for id in self.replicas[*index].iter().filter(|id| self.layout.partitions[*index].replicas.contains(id)) {
                unmoved.entry(*id).or_default().insert(*index);
            }
        }
        let mut brokers: Vec<NodeId> = self.rooms.keys().copied().collect();
        let mean =
            brokers.iter().fold(0u64, |sum, id| sum.saturating_add(self.load(*id))) / brokers.len().max(1) as u64;
        // A pair without a useful move is skipped until no other pair has one either.
        let (mut exhausted, mut has_moved) = (BTreeSet::new(), false);
        loop {
            brokers.sort_by_key(|id| self.load(*id));
            let mut pairs = brokers.iter().rev().flat_map(|from| brokers.iter().map(move |to| (*from, *to)));
            let is_uneven = |from, to| self.load(from).saturating_sub(self.load(to)) > mean / 100 * TOLERANCE_PERCENT;
            match pairs.find(|(from, to)| is_uneven(*from, *to) && !exhausted.contains(&(*from, *to))) {
                Some((from, to)) => match self.best_move(&unmoved[&from], (from, to), mean) {
                    Some(index) => {
                        self.relocate(index, from, to);
                        unmoved.entry(from).or_default().remove(&index);
                        has_moved = true;
                    }
                    None => exhausted.extend([(from, to)]),
                },
                None if std::mem::take(&mut has_moved) => exhausted.clear(),
                None => return,
            }
        }
    }

    /// Chooses the replica whose weight best brings one of the two brokers to the mean. Among similar weights it prefers
    /// the topic that is spread worst.
    fn best_move(&self, candidates: &BTreeSet<usize>, (from, to): (NodeId, NodeId), mean: u64) -> Option<usize> {
        let gap = self.load(from) - self.load(to);
        let ideal = self.load(from).saturating_sub(mean).min(mean.saturating_sub(self.load(to))).max(gap / 4).max(1);
        let is_same_rack = self.layout.brokers[&from].rack == self.layout.brokers[&to].rack;
        let is_useful = |index: &usize| {
            let keeps_racks = || {
                self.spread_after(*index, from, to)
                    .is_as_safe_as(&self.layout.spread(self.replicas[*index].iter().copied()))
            };
            // A heavier replica would mostly move the imbalance to the other broker.
            self.weight(*index) <= gap / 4 * 3 && self.may_receive(*index, to) && (is_same_rack || keeps_racks())
        };
        candidates.iter().copied().filter(is_useful).min_by_key(|index| {
            let weight = self.weight(*index);
            let mismatch = (weight.max(ideal) / weight.min(ideal)).ilog2();
            (mismatch, self.topic_count(*index, to) - self.topic_count(*index, from), weight.abs_diff(ideal))
        })
    }
}
