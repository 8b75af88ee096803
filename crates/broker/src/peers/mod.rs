//! This node's view of the other nodes: whether the brokers' processes still listen, which addresses are unreachable,
//! and which client requests wait because a leader may just have died.
//!
//! [`Peers`] gets the cluster's state with each call ([`crate::world::World`]) and requests actions as [`Outcome`]s.

mod doubts;
mod reach;
mod watches;

use std::collections::BTreeSet;

use chronicle::EventKind;
use protocol::time::Now;

use crate::effect::ConnId;
use crate::links::{Failure, Outgoing, Peer};
use crate::world::World;
use reach::Reach;
use watches::{WatchQuestion, Watches};

pub(crate) use doubts::Doubt;

/// Identifies a request to another node, and comes back with its response.
pub(crate) enum Question {
    /// A request to whatever listens at a broker's address.
    Watch { broker: i32, epoch: i64, question: WatchQuestion },
    /// A request for the cluster id of a controller that rejects this node.
    Cluster { address: String },
}

pub(crate) enum Outcome {
    Ask(Peer, Outgoing, Question),
    /// The address of this node refuses connections.
    Refused(i32),
    /// An event for the recorder.
    Event(EventKind),
}

pub(crate) struct Peers {
    cluster_id: String,
    watches: Watches,
    reach: Reach,
    /// These brokers have taken over partitions from this one and have not confirmed yet that they lead (rule 20).
    unready_leaders: BTreeSet<i32>,
    /// The outcomes that [`Peers::take_outcomes`] has not returned yet.
    outcomes: Vec<Outcome>,
}

impl Peers {
    pub fn new(cluster_id: String) -> Self {
        Self {
            cluster_id,
            watches: Watches::default(),
            reach: Reach::default(),
            unready_leaders: BTreeSet::new(),
            outcomes: Vec::new(),
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.watches.next_deadline()
    }

    /// Sends the requests that are due.
    pub fn tick(&mut self, now: Now) {
        self.reach.forget_old(now);
        self.poll_watches(now);
    }

    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// `answer` is a version and a body.
    pub fn on_answer(&mut self, question: Question, (version, body): (i16, &[u8]), now: Now) {
        match question {
            Question::Watch { broker, epoch, question } => {
                self.on_watch_answer((broker, epoch), question, (version, body), now)
            }
            Question::Cluster { address } => self.tell_stranger(&address, Some((version, body))),
        }
    }

    pub fn on_failure(&mut self, question: Question, failure: Failure, now: Now) {
        match question {
            Question::Watch { broker, epoch, question } => {
                self.on_watch_failure((broker, epoch), question, failure, now)
            }
            Question::Cluster { address } => self.tell_stranger(&address, None),
        }
    }

    /// The broker has sent a request, so a refusal at its address does not mean that it has died.
    pub fn on_broker_spoke(&mut self, broker: i32, now: Now) {
        self.watches.spoke(broker, now);
    }

    /// Whether the process of this registration is known to have exited within the last `within_ms`.
    pub fn is_gone(&self, broker: i32, epoch: i64, within_ms: i64, now: Now) -> bool {
        self.watches.is_gone(broker, epoch, within_ms, now)
    }

    /// Whether this client's metadata still lists a fenced broker, which it does once.
    pub fn lists_once_more(&mut self, broker: i32, client: ConnId, now: Now) -> bool {
        self.watches.lists_once_more(broker, client, now)
    }

    pub fn check(&self, world: &World<'_>) {
        self.watches.check(world);
    }
}
