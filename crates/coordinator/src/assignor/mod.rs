//! The server-side assignors of consumer groups (KIP-848). They are pure functions of the members, their subscriptions
//! and the previous assignment. As in Kafka 4.4, neither assignor considers racks.

mod balance;
mod range;
mod uniform;

use std::collections::{BTreeMap, BTreeSet};

use protocol::wire::Uuid;

use crate::consumer::Partitions;

/// If subscriptions differ, an assignment takes time for each pair of a member and a topic. Beyond this many, it uses a sample.
pub(crate) const PAIRS_MAX: usize = 100_000;

/// An assignor's input for one member.
#[derive(Clone, Debug)]
pub struct MemberSpec<'a> {
    pub id: &'a str,
    pub instance: Option<&'a str>,
    /// The subscribed topics that exist.
    pub topics: &'a BTreeSet<Uuid>,
    /// The member's previous target assignment.
    pub assigned: &'a Partitions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignor {
    /// Balances the load first, and then moves as few partitions as possible.
    Uniform,
    /// Assigns contiguous ranges, so that topics with the same partition count are co-partitioned.
    Range,
}

impl Assignor {
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "uniform" => Some(Self::Uniform),
            "range" => Some(Self::Range),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns an assignment for every member. `counts` has the partition count of every subscribed topic.
    pub fn assign(self, members: &[MemberSpec<'_>], counts: &BTreeMap<Uuid, i32>) -> BTreeMap<String, Partitions> {
        let alike = members.windows(2).all(|pair| match pair {
            [one, other] => std::ptr::eq(one.topics, other.topics) || one.topics == other.topics,
            _ => true,
        });
        let mut assigned = match self {
            Self::Range => range::assign(members, counts),
            Self::Uniform if alike => uniform::assign(members, counts),
            Self::Uniform => balance::assign(members, counts),
        };
        for member in members {
            assigned.entry(member.id.to_owned()).or_default();
        }
        assigned
    }
}
