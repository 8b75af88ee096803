//! Decides from the brokers' health reports which brokers are sick. It keeps no history and changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::health::{Observation, Scope, Symptom};
use faults::Fault;
use protocol::NodeId;

/// No broker is sick on the word of fewer brokers.
const WITNESSES_MIN: usize = 2;

/// A part of a broker that other brokers find sick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub broker: NodeId,
    pub scope: Scope,
    pub witnesses: Vec<NodeId>,
    /// The longest time for which a witness has seen the symptom.
    pub for_ms: i64,
}

#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    pub sick: Vec<Finding>,
    /// These brokers have symptoms, but so do their witnesses.
    pub no_worse: Vec<Finding>,
    /// At least one credible witness has a complaint about each of these brokers, so they make bad leaders.
    pub suspects: BTreeSet<NodeId>,
}

/// The brokers that count for a diagnosis.
#[derive(Clone, Copy)]
pub(super) struct Electorate {
    /// The number of active brokers.
    pub brokers: usize,
    /// The number of those that send reports or have not sent a heartbeat yet.
    pub reporters: usize,
    /// A planted fault.
    pub trusts_any_witness: Fault,
}

/// The witnesses of one symptom, each with the time for which it has seen it.
type Witnesses = BTreeMap<NodeId, i64>;

/// `observations` has the current observations of the active brokers, each with its reporter.
pub(super) fn diagnose(observations: &[(NodeId, Observation)], electorate: Electorate) -> Diagnosis {
    let is_of_network = |symptom| matches!(symptom, Symptom::Silent | Symptom::CannotReachReporter);
    let mut unreachable: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (reporter, observation) in observations.iter().filter(|(_, o)| is_of_network(o.symptom)) {
        unreachable.entry(*reporter).or_default().insert(observation.broker);
    }
    // A broker that has lost most of the others is more likely cut off than they are.
    let is_credible = |id: NodeId| {
        electorate.trusts_any_witness.is_on() || 2 * unreachable.get(&id).map_or(0, BTreeSet::len) < electorate.brokers
    };
    let mut credible: BTreeMap<(NodeId, Scope), Witnesses> = BTreeMap::new();
    let mut doubtful: BTreeMap<(NodeId, Scope), Witnesses> = BTreeMap::new();
    for (reporter, observation) in observations {
        let (witnesses, scope) = match observation.symptom {
            Symptom::SlowDisk(directory) => (&mut credible, Scope::Directory(directory)),
            Symptom::SlowDiskLikeOwn => (&mut doubtful, Scope::Directory(Default::default())),
            _ if is_credible(*reporter) => (&mut credible, Scope::All),
            _ => (&mut doubtful, Scope::All),
        };
        witnesses.entry((observation.broker, scope)).or_default().insert(*reporter, observation.for_ms);
    }
    let is_majority = |witnesses: &Witnesses| {
        electorate.trusts_any_witness.is_on()
            || (witnesses.len() >= WITNESSES_MIN && 2 * witnesses.len() >= electorate.reporters)
    };
    let mut sick: Vec<Finding> =
        credible.iter().filter(|(_, w)| is_majority(w)).map(|(at, w)| finding(*at, w)).collect();
    let sick_brokers: BTreeSet<NodeId> = sick.iter().map(|finding| finding.broker).collect();
    for (follower, observation) in observations.iter().filter(|(_, o)| o.symptom == Symptom::Silent) {
        // Only the link between two brokers is broken if both say so and both reach most of the others.
        let (follower, leader) = (*follower, observation.broker);
        let confirmed_ms = credible.get(&(follower, Scope::All)).and_then(|witnesses| witnesses.get(&leader));
        let are_well = is_credible(follower) && !sick_brokers.contains(&follower) && !sick_brokers.contains(&leader);
        if let Some(confirmed_ms) = confirmed_ms.filter(|_| are_well) {
            let witnesses = Witnesses::from([(follower, observation.for_ms), (leader, *confirmed_ms)]);
            sick.push(finding((follower, Scope::Leader(leader)), &witnesses));
        }
    }
    doubtful.retain(|(broker, scope), witnesses| {
        !sick_brokers.contains(broker) && (*scope != Scope::All || witnesses.len() >= WITNESSES_MIN)
    });
    Diagnosis {
        sick,
        no_worse: doubtful.iter().map(|(at, witnesses)| finding(*at, witnesses)).collect(),
        suspects: credible.keys().map(|(broker, _)| *broker).collect(),
    }
}

fn finding((broker, scope): (NodeId, Scope), witnesses: &Witnesses) -> Finding {
    let for_ms = witnesses.values().copied().max().unwrap_or(0);
    Finding { broker, scope, witnesses: witnesses.keys().copied().collect(), for_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sick parts and the brokers that are no worse than others, if each pair's first broker finds the second
    /// one silent.
    fn silent(brokers: usize, pairs: &[(i32, i32)]) -> (Vec<(i32, Scope)>, Vec<i32>) {
        let observe = |broker| Observation { broker, epoch: 0, symptom: Symptom::Silent, for_ms: 1_000 };
        let observations: Vec<_> =
            pairs.iter().map(|(reporter, broker)| (NodeId(*reporter), observe(NodeId(*broker)))).collect();
        let found =
            diagnose(&observations, Electorate { brokers, reporters: brokers, trusts_any_witness: Fault::default() });
        (
            found.sick.iter().map(|f| (f.broker.0, f.scope)).collect(),
            found.no_worse.iter().map(|f| f.broker.0).collect(),
        )
    }

    /// Every broker of one side finds every broker of the other side silent.
    fn split(left: &[i32], right: &[i32]) -> Vec<(i32, i32)> {
        left.iter().flat_map(|a| right.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect()
    }

    #[test]
    fn one_witness_is_not_enough() {
        assert_eq!(silent(3, &[(2, 1)]), (vec![], vec![]));
        assert_eq!(silent(2, &split(&[1], &[2])), (vec![], vec![]));
        assert_eq!(silent(5, &[(2, 1), (3, 1)]), (vec![], vec![]), "two of four are no majority");
    }

    #[test]
    fn the_smaller_side_of_a_split_is_sick() {
        assert_eq!(silent(3, &split(&[1], &[2, 3])).0, [(1, Scope::All)]);
        assert_eq!(silent(5, &split(&[1, 2], &[3, 4, 5])).0, [(1, Scope::All), (2, Scope::All)]);
    }

    #[test]
    fn nobody_is_sick_if_no_side_is_better() {
        assert_eq!(silent(4, &split(&[1, 2], &[3, 4])), (vec![], vec![1, 2, 3, 4]));
        assert_eq!(silent(3, &[(1, 2), (1, 3), (2, 1), (2, 3)]), (vec![], vec![3]), "the third report is late");
    }

    #[test]
    fn a_broken_link_concerns_only_its_ends() {
        assert_eq!(silent(3, &split(&[1], &[2])).0, [(1, Scope::Leader(NodeId(2))), (2, Scope::Leader(NodeId(1)))]);
        assert_eq!(silent(3, &[(1, 2), (1, 3), (2, 1)]).0, [], "broker 1 is cut off, and the third report is late");
    }
}
