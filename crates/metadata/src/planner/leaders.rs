//! Spreads preferred leaders by reordering replicas, which copies nothing. It evens out each topic's leaders first, then the number of
//! all leaders, and then their weight. No step undoes an earlier one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use protocol::NodeId;

use super::{Planner, TOLERANCE_PERCENT};

/// An exchange considers this many partitions of each of its two brokers.
const EXCHANGE_CANDIDATES: usize = 32;

/// The preferred leaders of some partitions, and the ways in which they can change.
struct Leaders<'p, 'a> {
    planner: &'p mut Planner<'a>,
    /// The number and the weight of the partitions that each broker leads. Only brokers that take replicas are listed.
    counts: BTreeMap<NodeId, usize>,
    weights: BTreeMap<NodeId, u64>,
    by_topic: BTreeMap<(&'a str, NodeId), usize>,
    /// For each broker and each other broker, the partitions whose leadership the first can pass to the second.
    handovers: BTreeMap<(NodeId, NodeId), BTreeSet<usize>>,
}

impl Planner<'_> {
    pub(super) fn spread_leaders(&mut self, movable: &BTreeSet<usize>) {
        let mut topics: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, partition) in self.layout.partitions.iter().enumerate() {
            topics.entry(&partition.topic).or_default().push(index);
        }
        for partitions in topics.into_values().filter(|all| all.len() > 1 && all.iter().any(|p| movable.contains(p))) {
            Leaders::new(self, partitions, movable).even_out_counts();
        }
        let all = (0..self.replicas.len()).collect();
        let mut leaders = Leaders::new(self, all, movable);
        leaders.even_out_counts();
        while let Some(exchange) = leaders.next_exchange() {
            exchange.into_iter().for_each(|(index, to)| leaders.pass(index, to));
        }
    }
}

impl<'p, 'a> Leaders<'p, 'a> {
    fn new(planner: &'p mut Planner<'a>, partitions: Vec<usize>, movable: &BTreeSet<usize>) -> Self {
        let counts = planner.rooms.keys().map(|id| (*id, 0)).collect();
        let weights = planner.rooms.keys().map(|id| (*id, 0)).collect();
        let mut leaders = Leaders { planner, counts, weights, by_topic: BTreeMap::new(), handovers: BTreeMap::new() };
        for index in partitions {
            leaders.count(index, 1, movable.contains(&index));
        }
        leaders
    }

    fn topic(&self, index: usize) -> &'a str {
        &self.planner.layout.partitions[index].topic
    }

    /// Counts a partition in (`sign` 1) or out (−1).
    fn count(&mut self, index: usize, sign: isize, is_movable: bool) {
        let Some((&leader, followers)) = self.planner.replicas[index].split_first() else { return };
        let weight = sign as i64 * self.planner.weight(index) as i64;
        self.counts.entry(leader).and_modify(|count| *count = count.saturating_add_signed(sign));
        self.weights.entry(leader).and_modify(|sum| *sum = sum.saturating_add_signed(weight));
        let of_topic = self.by_topic.entry((self.topic(index), leader)).or_default();
        *of_topic = of_topic.saturating_add_signed(sign);
        for follower in followers.iter().filter(|id| is_movable && self.counts.contains_key(id)) {
            let partitions = self.handovers.entry((leader, *follower)).or_default();
            _ = if sign > 0 { partitions.insert(index) } else { partitions.remove(&index) };
        }
    }

    fn pass(&mut self, index: usize, to: NodeId) {
        self.count(index, -1, true);
        self.planner.replicas[index].sort_by_key(|id| *id != to);
        self.count(index, 1, true);
    }

    /// Whether the handover leaves the partition's topic at least as even as it is.
    fn keeps_topic_even(&self, index: usize, (from, to): (NodeId, NodeId)) -> bool {
        let led = |id: NodeId| self.by_topic.get(&(self.topic(index), id)).copied().unwrap_or(0);
        led(from) > led(to)
    }

    /// Returns a partition that can pass between the two brokers as one step of a chain.
    fn step(&self, pair: (NodeId, NodeId)) -> Option<usize> {
        // Within one topic, the chain as a whole evens it out.
        let topics = self.by_topic.first_key_value().zip(self.by_topic.last_key_value());
        let is_one_topic = topics.is_some_and(|(((first, _), _), ((last, _), _))| first == last);
        self.handovers.get(&pair)?.iter().copied().find(|index| is_one_topic || self.keeps_topic_even(*index, pair))
    }

    fn even_out_counts(&mut self) {
        while let Some(chain) = self.next_chain() {
            chain.into_iter().for_each(|(index, to)| self.pass(index, to));
        }
    }

    /// Finds the shortest chain of handovers from a broker to one that leads at least two partitions fewer. Two brokers
    /// without a common partition need a third in between.
    fn next_chain(&self) -> Option<Vec<(usize, NodeId)>> {
        let (counts, fewest) = (&self.counts, *self.counts.values().min()?);
        let mut busiest: Vec<NodeId> = counts.keys().copied().filter(|id| counts[id] >= fewest + 2).collect();
        busiest.sort_by_key(|id| Reverse(counts[id]));
        busiest.into_iter().find_map(|start| {
            let (mut steps, mut queue) = (BTreeMap::new(), VecDeque::from([start]));
            while let Some(from) = queue.pop_front() {
                for to in counts.keys().copied().filter(|to| *to != start) {
                    if !steps.contains_key(&to)
                        && let Some(index) = self.step((from, to))
                    {
                        steps.insert(to, (from, index));
                        queue.push_back(to);
                    }
                }
            }
            let end = steps.keys().copied().min_by_key(|id| (counts[id], steps[id].0 != start));
            let end = end.filter(|end| counts[end] + 2 <= counts[&start])?;
            let brokers = std::iter::successors(Some(end), |to| Some(steps[to].0).filter(|from| *from != start));
            Some(brokers.map(|to| (steps[&to].1, to)).collect())
        })
    }

    /// Finds two brokers whose weights come closer if they exchange a heavy partition for a light one.
    fn next_exchange(&self) -> Option<[(usize, NodeId); 2]> {
        let mut brokers: Vec<NodeId> = self.weights.keys().copied().collect();
        brokers.sort_by_key(|id| self.weights[id]);
        let mean =
            self.weights.values().fold(0u64, |sum, weight| sum.saturating_add(*weight)) / brokers.len().max(1) as u64;
        let mut pairs = brokers.iter().rev().flat_map(|from| brokers.iter().map(move |to| (*from, *to)));
        pairs.find_map(|(from, to)| {
            let gap = self.weights[&from]
                .checked_sub(self.weights[&to])
                .filter(|gap| *gap > mean / 100 * TOLERANCE_PERCENT)?;
            let by_weight = |pair| {
                let all = self.handovers.get(&pair).into_iter().flatten();
                let mut all: Vec<(u64, usize)> = all.map(|index| (self.planner.weight(*index), *index)).collect();
                all.sort_unstable();
                all
            };
            let (heavy, light) = (by_weight((from, to)), by_weight((to, from)));
            let heavy = heavy.iter().rev().take(EXCHANGE_CANDIDATES);
            let all = heavy.flat_map(|heavy| light.iter().take(EXCHANGE_CANDIDATES).map(move |light| (*heavy, *light)));
            let useful = all.filter(|&((more, given), (less, taken))| {
                let keeps_topics = self.topic(given) == self.topic(taken)
                    || (self.keeps_topic_even(given, (from, to)) && self.keeps_topic_even(taken, (to, from)));
                (gap / 100 + 1..gap).contains(&more.saturating_sub(less)) && keeps_topics
            });
            let ((_, given), (_, taken)) =
                useful.min_by_key(|((more, _), (less, _))| (more - less).abs_diff(gap / 2))?;
            Some([(given, to), (taken, from)])
        })
    }
}
