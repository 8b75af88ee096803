//! Spreads preferred leaders by reordering replicas, which copies nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Planner;

/// For each broker and each other broker, the partitions whose leadership the first can pass to the second.
type Handovers = BTreeMap<i32, BTreeMap<i32, BTreeSet<usize>>>;

impl Planner<'_> {
    /// Evens out the number of preferred leaders as far as the replicas allow.
    pub(super) fn spread_leaders(&mut self, movable: &[usize]) {
        let mut counts: BTreeMap<i32, usize> = self.rooms.keys().map(|id| (*id, 0)).collect();
        let mut by_topic: BTreeMap<(&str, i32), i64> = BTreeMap::new();
        let partitions = &self.layout.partitions;
        for (partition, replicas) in partitions.iter().zip(&self.replicas) {
            let Some(leader) = replicas.first() else { continue };
            counts.entry(*leader).and_modify(|count| *count += 1);
            *by_topic.entry((&partition.topic, *leader)).or_default() += 1;
        }
        let mut handovers = Handovers::new();
        movable.iter().for_each(|index| self.list_handovers(*index, true, &mut handovers));
        while let Some(steps) = next_chain(&counts, &handovers) {
            for (from, to) in steps {
                let led = |index: usize, id: i32| by_topic.get(&(&*partitions[index].topic, id)).copied().unwrap_or(0);
                let candidates = handovers[&from][&to].iter().copied();
                let index = candidates.max_by_key(|index| led(*index, from) - led(*index, to));
                let index = index.expect("a chain passes each broker once, so its steps keep their partitions");
                self.list_handovers(index, false, &mut handovers);
                self.replicas[index].sort_by_key(|id| *id != to);
                self.list_handovers(index, true, &mut handovers);
                for (id, change) in [(from, -1), (to, 1)] {
                    counts.entry(id).and_modify(|count| *count = count.saturating_add_signed(change));
                    *by_topic.entry((&partitions[index].topic, id)).or_default() += change as i64;
                }
            }
        }
    }

    /// Adds the handovers that a partition allows, or removes them.
    fn list_handovers(&self, index: usize, is_listed: bool, handovers: &mut Handovers) {
        let Some((leader, followers)) = self.replicas[index].split_first() else { return };
        for follower in followers.iter().filter(|id| self.rooms.contains_key(id)) {
            let partitions = handovers.entry(*leader).or_default().entry(*follower).or_default();
            match is_listed {
                true => partitions.insert(index),
                false => partitions.remove(&index),
            };
        }
    }
}

/// Finds the shortest chain of handovers from a broker to one that leads at least two partitions fewer. Two brokers
/// without a common partition need a third in between.
fn next_chain(counts: &BTreeMap<i32, usize>, handovers: &Handovers) -> Option<Vec<(i32, i32)>> {
    let mut busiest: Vec<i32> = counts.keys().copied().collect();
    busiest.sort_by_key(|id| Reverse(counts[id]));
    busiest.into_iter().find_map(|start| {
        let (mut predecessors, mut queue) = (BTreeMap::from([(start, start)]), VecDeque::from([start]));
        while let Some(from) = queue.pop_front() {
            for (to, partitions) in handovers.get(&from).into_iter().flatten() {
                if !partitions.is_empty() && !predecessors.contains_key(to) {
                    predecessors.insert(*to, from);
                    queue.push_back(*to);
                }
            }
        }
        let mut to = predecessors.keys().copied().min_by_key(|id| (counts[id], predecessors[id] != start))?;
        if counts[&to] + 2 > counts[&start] {
            return None;
        }
        let mut steps = Vec::new();
        while to != start {
            steps.push((predecessors[&to], to));
            to = predecessors[&to];
        }
        Some(steps)
    })
}
