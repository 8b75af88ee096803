//! The assignor `simple`. It gives every partition to the same number of members, which is the smallest that leaves no
//! member idle, and keeps as much of the previous assignment as it can.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use protocol::wire::Uuid;

use crate::assignor::PAIRS_MAX;
use crate::consumer::Partitions;

pub(super) const SIMPLE: &str = "simple";

pub(crate) struct Subscriber<'a> {
    pub topics: BTreeSet<Uuid>,
    pub previous: &'a Partitions,
}

type Partition = (Uuid, i32);

/// Returns the members' assignments in their order. If the subscriptions differ, each topic is assigned by itself.
pub(crate) fn assign(members: &[Subscriber<'_>], assignable: &Partitions) -> Vec<Partitions> {
    let flatten = |(topic, partitions): (&Uuid, &BTreeSet<i32>)| -> Vec<Partition> {
        partitions.iter().map(|partition| (*topic, *partition)).collect()
    };
    let mut pools: Vec<Vec<Partition>> = assignable.iter().map(flatten).collect();
    let are_alike = members.iter().all(|member| assignable.keys().all(|topic| member.topics.contains(topic)));
    if are_alike {
        pools = vec![pools.concat()];
    }
    let mut assigned = vec![Partitions::new(); members.len()];
    let is_large = !are_alike && members.iter().map(|member| member.topics.len()).sum::<usize>() > PAIRS_MAX;
    for (number, pool) in pools.into_iter().enumerate() {
        let Some((topic, _)) = pool.first() else { continue };
        let mut subscribers: Vec<usize> = (0..members.len()).filter(|at| members[*at].topics.contains(topic)).collect();
        // DIFFERS: If the members of a share group have different subscriptions with over 100,000 topics in sum, those with many
        // topics take turns with them. Kafka gives every member a partition of each of its topics.
        if is_large {
            let topics_max = PAIRS_MAX / members.len();
            let (step, mut turn) = ((subscribers.len() / pool.len()).min(topics_max).max(1), number);
            subscribers.retain(|at| {
                turn += 1;
                let topics = &members[*at].topics;
                let would_be_idle = assigned[*at].is_empty() && topics.last() == Some(topic);
                turn % step == 0 || topics.len() <= topics_max || would_be_idle
            });
        }
        let previous: Vec<&Partitions> = subscribers.iter().map(|at| members[*at].previous).collect();
        for (at, partitions) in subscribers.into_iter().zip(distribute(&pool, &previous)) {
            for (topic, partition) in partitions {
                assigned[at].entry(topic).or_default().insert(partition);
            }
        }
    }
    assigned
}

/// Distributes a sorted pool of partitions over members that subscribe to all of them. Every partition gets a member, and
/// every member a partition.
fn distribute(pool: &[Partition], previous: &[&Partitions]) -> Vec<BTreeSet<Partition>> {
    let members = previous.len();
    if members == 0 {
        return Vec::new();
    }
    let sharing = members.div_ceil(pool.len());
    let mut vacancies: BTreeMap<Partition, usize> = pool.iter().map(|partition| (*partition, sharing)).collect();
    let still_assignable = |held: &&Partitions| -> Vec<Partition> {
        let held = held
            .range(pool[0].0..=pool[pool.len() - 1].0)
            .flat_map(|(topic, partitions)| partitions.iter().map(|partition| (*topic, *partition)));
        held.filter(|partition| vacancies.contains_key(partition)).collect()
    };
    let held: Vec<Vec<Partition>> = previous.iter().map(still_assignable).collect();
    // The members that hold the most get the larger quotas, so that fewer partitions move.
    let mut order: Vec<usize> = (0..members).collect();
    order.sort_by_key(|at| Reverse(held[*at].len()));
    let places = sharing * pool.len();
    let mut assigned = vec![BTreeSet::new(); members];
    let mut unfilled = VecDeque::new();
    for (rank, at) in order.into_iter().enumerate() {
        let quota = places / members + usize::from(rank < places % members);
        for partition in &held[at] {
            if let Some(left) = vacancies.get_mut(partition).filter(|left| **left > 0 && assigned[at].len() < quota) {
                *left -= 1;
                assigned[at].insert(*partition);
            }
        }
        if assigned[at].len() < quota {
            unfilled.push_back((at, quota));
        }
    }
    for (partition, mut left) in vacancies {
        // A place stays vacant if all members below their quota already hold the partition.
        for _ in 0..unfilled.len() {
            let Some((at, quota)) = unfilled.pop_front_if(|_| left > 0) else { break };
            left -= usize::from(assigned[at].insert(partition));
            if assigned[at].len() < quota {
                unfilled.push_back((at, quota));
            }
        }
    }
    assigned
}
