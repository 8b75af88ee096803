//! The quorum faults: a kind of quorum × a fault in the metadata directory of one or two nodes × the order of stops and starts.
//!
//! Nodes 1 and 2 are brokers, and the voters are nodes 3 to 5 or node 3 alone. The [`judge`] watches every node from the damage
//! on. A case passes if each of its findings belongs to one of the documented [`limits`].
//!
//! A name such as `Dynamic3 Trimmed Leader:NewDisk+Broker:OlderCopy Lagging Kill:` has the [`Quorum`], the [`LogShape`], each
//! victim's [`Role`] and [`Fault`], the [`Schedule`], and the way in which the nodes stop.

mod case;
mod faults;
mod judge;
mod limits;

use std::cell::LazyCell;
use std::fmt;

use super::Cases;
use super::rig::Stop;
use case::Fixture;
use faults::Fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quorum {
    Static1,
    Dynamic1,
    Static3,
    Dynamic3,
}

impl Quorum {
    fn has_one_voter(self) -> bool {
        matches!(self, Quorum::Static1 | Quorum::Dynamic1)
    }

    fn is_dynamic(self) -> bool {
        matches!(self, Quorum::Dynamic1 | Quorum::Dynamic3)
    }

    fn voters(self) -> &'static [i32] {
        if self.has_one_voter() { &[3] } else { &[3, 4, 5] }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogShape {
    /// The log starts at offset 0, so it can replace any snapshot.
    Whole,
    /// Retention has left one snapshot, and deleted the log before it.
    Trimmed,
}

/// A node's role when the last changes are committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    /// This voter misses the last changes under [`Schedule::Lagging`].
    OtherFollower,
    Broker,
    OtherBroker,
}

impl Role {
    fn is_voter(self) -> bool {
        !matches!(self, Role::Broker | Role::OtherBroker)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Schedule {
    /// Only the victims restart.
    Running,
    /// All nodes stop, and then start together.
    Restart,
    /// All nodes stop. The victims start with a voter that has missed the last changes, and the other nodes start later.
    Lagging,
    /// All nodes stop. The only voter starts, and its log outgrows the brokers' copies before they start. Offsets and epochs
    /// can then agree although the histories differ.
    Overtaking,
}

#[derive(Clone)]
struct Case {
    quorum: Quorum,
    shape: LogShape,
    faults: Vec<(Role, Fault)>,
    schedule: Schedule,
    stop: Stop,
}

impl Case {
    /// The number of voters with a fault of which this holds.
    fn voters_with(&self, holds: impl Fn(Fault) -> bool) -> usize {
        self.faults.iter().filter(|(role, fault)| role.is_voter() && holds(*fault)).count()
    }

    /// Whether the voters that have lost no records are a majority.
    fn has_intact_majority(&self) -> bool {
        2 * self.voters_with(|fault| fault.loses_records(self.shape)) < self.quorum.voters().len()
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.faults.iter().map(|(role, fault)| format!("{role:?}:{fault:?}")).collect();
        write!(f, "{:?} {:?} {} {:?} {:?}:", self.quorum, self.shape, faults.join("+"), self.schedule, self.stop)
    }
}

/// Every fault in every role, and every two faults in every two roles.
fn fault_sets(quorum: Quorum) -> Vec<Vec<(Role, Fault)>> {
    use Role::*;
    let singles = [Leader, Follower, Broker].into_iter().flat_map(|role| Fault::ALL.map(|fault| vec![(role, fault)]));
    let mut sets: Vec<_> = singles.collect();
    for (first, second) in [(Leader, Follower), (Follower, OtherFollower), (Leader, Broker), (Broker, OtherBroker)] {
        for fault in Fault::ALL {
            sets.extend(Fault::ALL.map(|other| vec![(first, fault), (second, other)]));
        }
    }
    sets.retain(|set| !quorum.has_one_voter() || set.iter().all(|(role, _)| *role != Follower));
    sets
}

pub fn run(cases: &mut Cases<'_>) {
    for quorum in [Quorum::Static1, Quorum::Dynamic1, Quorum::Static3, Quorum::Dynamic3] {
        let schedules = [Schedule::Running, Schedule::Restart, Schedule::Lagging];
        let schedules = &schedules[..if quorum.has_one_voter() { 2 } else { 3 }];
        for shape in [LogShape::Whole, LogShape::Trimmed] {
            let fixture = LazyCell::new(|| Fixture::new(quorum, shape));
            let mut rng = fastrand::Rng::with_seed(2 * quorum as u64 + shape as u64);
            let mut offer = |faults: &[(Role, Fault)], schedule: Schedule, stop: Stop| {
                let case = Case { quorum, shape, faults: faults.to_vec(), schedule, stop };
                let name = case.to_string();
                cases(&name, &|| limits::check(&case, fixture.run(&case)));
                if let Some((_, checks)) = limits::EXAMPLES.iter().find(|(example, _)| *example == name) {
                    cases(&format!("limit {name}"), &|| limits::check_example(checks, &fixture.run(&case)));
                }
            };
            for faults in fault_sets(quorum) {
                for &schedule in schedules {
                    // A single fault runs with every kind of stop, and a pair with one.
                    let drawn = Stop::ALL[rng.usize(..Stop::ALL.len())];
                    let stops = Stop::ALL.into_iter().filter(|stop| faults.len() == 1 || *stop == drawn);
                    stops.for_each(|stop| offer(&faults, schedule, stop));
                }
            }
            for stop in Stop::ALL.into_iter().filter(|_| quorum.has_one_voter()) {
                offer(&[(Role::Leader, Fault::OlderCopy)], Schedule::Overtaking, stop);
            }
        }
    }
}
