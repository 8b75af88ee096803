//! The uniform assignor for members with different subscriptions. It gives each unassigned partition to the least
//! loaded subscriber, starting with the most constrained topics. It then moves partitions to less loaded subscribers
//! while that improves the balance.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use protocol::wire::Uuid;

use super::MemberSpec;
use crate::consumer::Partitions;

/// Overlapping subscriptions can take many rounds to converge. Each round removes only a part of the remaining
/// imbalance.
const ROUNDS_MAX: usize = 16;

struct Balance {
    /// The subscribers of each topic, as indexes into the member list.
    subscribers: BTreeMap<Uuid, Vec<usize>>,
    /// The owner of each partition, by topic.
    owners: BTreeMap<Uuid, Vec<Option<usize>>>,
    /// The number of partitions that each member owns.
    load: Vec<usize>,
}

pub(super) fn assign(members: &[MemberSpec<'_>], counts: &BTreeMap<Uuid, i32>) -> BTreeMap<String, Partitions> {
    let mut balance = Balance::new(members, counts);
    let mut topics: Vec<Uuid> = balance.subscribers.keys().copied().collect();
    // Topics with the most partitions per subscriber come first, then those with fewer subscribers.
    // Cross-multiplication keeps the comparison in integers.
    topics.sort_by(|one, other| {
        let of = |topic: &Uuid| {
            let partitions = balance.owners.get(topic).map_or(0, Vec::len) as u64;
            (partitions, balance.subscribers.get(topic).map_or(1, Vec::len).max(1) as u64)
        };
        let ((partitions, subscribers), (other_partitions, other_subscribers)) = (of(one), of(other));
        let by_density = Reverse(partitions * other_subscribers).cmp(&Reverse(other_partitions * subscribers));
        by_density.then(subscribers.cmp(&other_subscribers))
    });
    for topic in &topics {
        balance.assign_rest(*topic);
    }
    for _ in 0..ROUNDS_MAX {
        let mut moved = false;
        for topic in &topics {
            moved |= balance.level(*topic);
        }
        if !moved {
            break;
        }
    }
    balance.into_assignments(members)
}

impl Balance {
    fn new(members: &[MemberSpec<'_>], counts: &BTreeMap<Uuid, i32>) -> Self {
        let mut balance =
            Balance { subscribers: BTreeMap::new(), owners: BTreeMap::new(), load: vec![0; members.len()] };
        for (at, member) in members.iter().enumerate() {
            for topic in member.topics {
                balance.subscribers.entry(*topic).or_default().push(at);
                let count = usize::try_from(counts.get(topic).copied().unwrap_or(0)).unwrap_or(0);
                balance.owners.entry(*topic).or_insert_with(|| vec![None; count]);
            }
        }
        for (at, member) in members.iter().enumerate() {
            for (topic, partitions) in member.assigned.iter().filter(|(topic, _)| member.topics.contains(topic)) {
                let Some(owners) = balance.owners.get_mut(topic) else { continue };
                for partition in partitions {
                    let slot = usize::try_from(*partition).ok().and_then(|partition| owners.get_mut(partition));
                    if let Some(slot @ None) = slot {
                        *slot = Some(at);
                        if let Some(load) = balance.load.get_mut(at) {
                            *load += 1;
                        }
                    }
                }
            }
        }
        balance
    }

    fn load(&self, member: usize) -> usize {
        self.load.get(member).copied().unwrap_or(0)
    }

    fn give(&mut self, topic: Uuid, partition: usize, member: usize) {
        let slot = self.owners.get_mut(&topic).and_then(|owners| owners.get_mut(partition));
        let Some(slot) = slot else { return };
        if let Some(load) = slot.and_then(|before| self.load.get_mut(before)) {
            *load -= 1;
        }
        *slot = Some(member);
        if let Some(load) = self.load.get_mut(member) {
            *load += 1;
        }
    }

    /// Returns the subscribers of a topic, least loaded first. The position in this list breaks later ties.
    fn subscribers_by_load(&self, topic: Uuid) -> Vec<usize> {
        let mut subscribers = self.subscribers.get(&topic).cloned().unwrap_or_default();
        subscribers.sort_by_key(|member| (self.load(*member), *member));
        subscribers
    }

    /// Returns each member's load with its position in `members`.
    fn loads(&self, members: &[usize]) -> BTreeSet<(usize, usize)> {
        members.iter().enumerate().map(|(place, member)| (self.load(*member), place)).collect()
    }

    fn assign_rest(&mut self, topic: Uuid) {
        let subscribers = self.subscribers_by_load(topic);
        let mut loads = self.loads(&subscribers);
        let owners = self.owners.get(&topic).into_iter().flatten().enumerate();
        let free: Vec<usize> = owners.filter(|(_, owner)| owner.is_none()).map(|(partition, _)| partition).collect();
        for partition in free {
            let Some((load, place)) = loads.pop_first() else { return };
            self.give(topic, partition, subscribers[place]);
            loads.insert((load + 1, place));
        }
    }

    /// Moves partitions of one topic until its subscribers' loads differ by at most one, or no move is left. Returns
    /// whether it moved any.
    fn level(&mut self, topic: Uuid) -> bool {
        let mut subscribers = self.subscribers_by_load(topic);
        let mut loads = self.loads(&subscribers);
        let mut owned: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (partition, owner) in self.owners.get(&topic).into_iter().flatten().enumerate() {
            if let Some(owner) = owner {
                owned.entry(*owner).or_default().push(partition);
            }
        }
        let mut moved = false;
        while let (Some((least, to)), Some((most, from))) = (loads.first().copied(), loads.last().copied()) {
            if most <= least + 1 {
                break;
            }
            loads.remove(&(most, from));
            if let Some(partition) = owned.get_mut(&subscribers[from]).and_then(Vec::pop) {
                self.give(topic, partition, subscribers[to]);
                moved = true;
                loads.remove(&(least, to));
                loads.extend([(most - 1, from), (least + 1, to)]);
                continue;
            }
            // This member has no partition of the topic. The last subscriber takes its position, as in Kafka.
            subscribers.swap_remove(from);
            if let Some(member) = subscribers.get(from) {
                let load = self.load(*member);
                loads.remove(&(load, subscribers.len()));
                loads.insert((load, from));
            }
        }
        moved
    }

    fn into_assignments(self, members: &[MemberSpec<'_>]) -> BTreeMap<String, Partitions> {
        let mut assigned: BTreeMap<String, Partitions> = BTreeMap::new();
        for (topic, owners) in self.owners {
            for (partition, owner) in owners.into_iter().enumerate() {
                if let Some(member) = owner.and_then(|at| members.get(at)) {
                    let partitions = assigned.entry(member.id.to_owned()).or_default();
                    partitions.entry(topic).or_default().insert(partition as i32);
                }
            }
        }
        assigned
    }
}
