//! Turns the members' subscriptions into the input of an assignor. Thousands of members can share one regular expression that
//! matches thousands of topics, so nothing here takes time for each pair of them.

use std::collections::{BTreeMap, BTreeSet};

use protocol::wire::Uuid;

use super::group::ConsumerGroup;
use crate::assignor::{Assignor, PAIRS_MAX};
use crate::cluster::ClusterView;

/// In a group with more than [`PAIRS_MAX`] pairs, `uniform` chooses among this many members for each partition of a topic.
const CANDIDATES_PER_PARTITION: usize = 4;

pub(super) struct Subscriptions {
    /// The partition count of each subscribed topic that exists.
    pub counts: BTreeMap<Uuid, i32>,
    /// The topics that each member may get, or one set for all members.
    topics: Vec<BTreeSet<Uuid>>,
}

impl Subscriptions {
    pub fn of(group: &ConsumerGroup, assignor: Assignor, cluster: &dyn ClusterView) -> Subscriptions {
        let lists = topic_lists(group);
        let mut subscribers: BTreeMap<&str, Vec<&[usize]>> = BTreeMap::new();
        for (names, members) in &lists {
            names.iter().for_each(|name| subscribers.entry(name).or_default().push(members));
        }
        let existing = subscribers.into_iter().filter_map(|(name, lists)| Some((cluster.topic_id(name)?, lists)));
        let subscribers = Vec::from_iter(existing);
        let counts = subscribers.iter().map(|(topic, _)| (*topic, cluster.partition_count(*topic).unwrap_or(0)));
        let counts = BTreeMap::from_iter(counts);
        if assignor == Assignor::Uniform && lists.iter().all(|(_, members)| members.len() == group.members.len()) {
            return Subscriptions { topics: vec![counts.keys().copied().collect()], counts };
        }
        let count = |lists: &[&[usize]]| lists.iter().map(|members| members.len()).sum::<usize>();
        let is_large = subscribers.iter().map(|(_, lists)| count(lists)).sum::<usize>() > PAIRS_MAX;
        let (mut topics, mut turn) = (vec![BTreeSet::new(); group.members.len()], 0);
        let order = range_order(group);
        for (topic, lists) in &subscribers {
            let (all, partitions) = (lists.iter().copied().flatten(), counts[topic].unsigned_abs() as usize);
            let candidates: Vec<&usize> = match assignor {
                // Only the first subscribers get a partition.
                Assignor::Range => {
                    let first = lists.iter().flat_map(|members| members.iter().take(partitions));
                    BTreeSet::from_iter(first).into_iter().take(partitions).collect()
                }
                // DIFFERS: If the members of a consumer group have different subscriptions with over 100,000 topics in sum, `uniform`
                // offers each topic to its owners and to four members for each partition. Kafka compares all its subscribers.
                Assignor::Uniform if is_large => {
                    let rotated = all.clone().skip(turn % count(lists)).chain(all);
                    rotated.take(count(lists).min(CANDIDATES_PER_PARTITION * partitions)).collect()
                }
                Assignor::Uniform => all.collect(),
            };
            turn += partitions;
            candidates.into_iter().for_each(|rank| _ = topics[order[*rank]].insert(*topic));
        }
        for ((id, member), topics) in group.members.iter().zip(&mut topics).filter(|_| assignor == Assignor::Uniform) {
            let is_subscribed =
                |topic: &&Uuid| cluster.topic_name(**topic).is_some_and(|name| group.subscribes(&member.info, name));
            topics.extend(group.target.get(id).into_iter().flat_map(BTreeMap::keys).filter(is_subscribed));
        }
        Subscriptions { counts, topics }
    }

    /// `member` is the member's position in the group.
    pub fn topics_of(&self, member: usize) -> &BTreeSet<Uuid> {
        self.topics.get(member).unwrap_or(&self.topics[0])
    }
}

/// The members' positions, in the order in which `range` gives them partitions.
fn range_order(group: &ConsumerGroup) -> Vec<usize> {
    let mut members = Vec::from_iter(group.members.values().map(|member| &member.info.instance).enumerate());
    members.sort_by_key(|(_, instance)| (instance.is_none(), *instance));
    members.into_iter().map(|(at, _)| at).collect()
}

/// Each distinct list of names and the matches of each regular expression, with the ranks of its members in [`range_order`].
fn topic_lists(group: &ConsumerGroup) -> Vec<(&BTreeSet<String>, Vec<usize>)> {
    let infos = Vec::from_iter(group.members.values().map(|member| &member.info));
    let (mut named, mut matched) = (BTreeMap::<_, Vec<usize>>::new(), BTreeMap::<_, Vec<usize>>::new());
    for (rank, at) in range_order(group).into_iter().enumerate() {
        named.entry(&infos[at].topics).or_default().push(rank);
        matched.entry(&infos[at].regex).or_default().push(rank);
    }
    let matched = matched.into_iter().filter_map(|(regex, members)| Some((&group.regexes.get(regex)?.topics, members)));
    named.into_iter().chain(matched).collect()
}

#[cfg(test)]
mod tests {
    use super::super::NO_PARTITIONS;
    use super::super::group::{MemberInfo, ResolvedRegex};
    use super::*;
    use crate::tests::TestCluster;
    use crate::{MemberSpec, Partitions};

    fn assign<'a>(
        group: &'a ConsumerGroup,
        assignor: Assignor,
        counts: &BTreeMap<Uuid, i32>,
        topics: impl Fn(usize) -> &'a BTreeSet<Uuid>,
    ) -> BTreeMap<String, Partitions> {
        let members = group.members.iter().enumerate().map(|(at, (id, member))| MemberSpec {
            id,
            instance: member.info.instance.as_deref(),
            topics: topics(at),
            assigned: group.target.get(id).unwrap_or(&NO_PARTITIONS),
        });
        assignor.assign(&Vec::from_iter(members), counts)
    }

    #[test]
    fn a_sample_of_a_large_group_gives_the_same_ranges_and_a_stable_balance() {
        let (mut cluster, mut group) = (TestCluster::default(), ConsumerGroup::new("g"));
        let all = BTreeSet::from_iter((1..=250).map(|n| cluster.put(n, &format!("t{n}"), 1 + i32::from(n % 9))));
        let topics = cluster.topic_names().map(str::to_owned).collect();
        group.regexes.insert(".*".to_owned(), ResolvedRegex { topics, ..Default::default() });
        for number in 0..500 {
            let (topics, instance) =
                ([format!("t{}", number % 7)].into(), (number % 99 == 1).then(|| format!("i{}", 900 - number)));
            group.set_info(
                &format!("m{number}"),
                MemberInfo { topics, instance, regex: ".*".to_owned(), ..Default::default() },
            );
        }
        let sampled = |group: &ConsumerGroup, assignor| {
            let sample = Subscriptions::of(group, assignor, &cluster);
            assert!(sample.topics.iter().map(BTreeSet::len).sum::<usize>() < 10_000);
            (assign(group, assignor, &sample.counts, |at| sample.topics_of(at)), sample.counts)
        };
        let (ranges, counts) = sampled(&group, Assignor::Range);
        assert_eq!(ranges, assign(&group, Assignor::Range, &counts, |_| &all));
        group.target = sampled(&group, Assignor::Uniform).0.into_iter().collect();
        let loads = Vec::from_iter(group.target.values().map(|own| own.values().flatten().count() as i32));
        assert_eq!(loads.iter().sum::<i32>(), counts.values().sum::<i32>());
        assert!(loads.iter().all(|load| (1..=4).contains(load)), "{loads:?}");
        assert!(sampled(&group, Assignor::Uniform).0.iter().eq(&group.target));
    }
}
