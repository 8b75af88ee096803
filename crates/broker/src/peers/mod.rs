//! This node's view of the other nodes: whether their processes still listen and answer, which addresses are unreachable,
//! and which client requests wait because a leader may just have died.
//!
//! [`Peers`] gets the cluster's state with each call ([`crate::world::World`]) and requests actions as [`Outcome`]s.

mod doubts;
mod monitors;
mod probe;
mod reach;
mod recent_max;
mod silence;

use std::collections::BTreeSet;

use chronicle::EventKind;
use protocol::time::Now;
use protocol::{NodeId, Offset, PartitionKey};

use crate::links::{Failure, Outgoing, Peer};
use crate::world::World;
use monitors::IdentityCheck;
use reach::Reach;

pub(crate) use doubts::Doubt;
pub(crate) use monitors::{Monitors, Target};
pub(crate) use probe::{Answer, Probe};
pub(crate) use recent_max::RecentMax;
pub(crate) use silence::STALL_MS;

/// Identifies a request to another node, and comes back with its response.
pub(crate) enum Question {
    /// A request to whatever listens at a broker's address.
    Identity(Target, IdentityCheck),
    /// The probe with this number.
    Probe(Target, u64),
    /// A request for the cluster id of a controller that rejects this node.
    Cluster { address: String },
}

pub(crate) enum Outcome {
    Ask(Peer, Outgoing, Question),
    /// The address of this node refuses connections.
    Refused(NodeId),
    /// A peer says that this broker has stopped leading these partitions, each at this metadata offset.
    LostLeaderships(Vec<(PartitionKey, Offset)>),
    /// An event for the recorder.
    Event(EventKind),
}

pub(crate) struct Peers {
    cluster_id: String,
    monitors: Monitors,
    reach: Reach,
    /// These brokers have taken over partitions from this one and have not confirmed yet that they lead (rule 20).
    unready_leaders: BTreeSet<NodeId>,
    /// The outcomes that [`Peers::take_outcomes`] has not returned yet.
    outcomes: Vec<Outcome>,
}

impl Peers {
    pub fn new(cluster_id: String) -> Self {
        Self {
            cluster_id,
            monitors: Monitors::default(),
            reach: Reach::default(),
            unready_leaders: BTreeSet::new(),
            outcomes: Vec::new(),
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.monitors.next_deadline()
    }

    /// Sends the requests that are due.
    pub fn tick(&mut self, world: &World<'_>) {
        self.reach.forget_old(world.now);
        self.poll_monitors(world);
    }

    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// `answer` is a version and a body.
    pub fn on_answer(&mut self, question: Question, (version, body): (i16, &[u8]), now: Now) {
        match question {
            Question::Identity(target, check) => self.on_identity_answer(target, check, (version, body), now),
            Question::Probe(target, number) => self.on_probe_answer(target, number, (version, body), now),
            Question::Cluster { address } => self.tell_stranger(&address, Some((version, body))),
        }
    }

    pub fn on_failure(&mut self, question: Question, failure: Failure, now: Now) {
        match question {
            Question::Identity(target, _) => self.on_identity_failure(target, failure, now),
            Question::Probe(target, number) => self.on_probe_failure(target, number, failure, now),
            Question::Cluster { address } => self.tell_stranger(&address, None),
        }
    }

    pub fn monitors(&self) -> &Monitors {
        &self.monitors
    }

    pub fn monitors_mut(&mut self) -> &mut Monitors {
        &mut self.monitors
    }

    pub fn check(&self, world: &World<'_>) {
        self.monitors.check(world);
    }
}
