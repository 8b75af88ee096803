//! The other nodes as they are seen from here: whether the brokers' processes still listen, which addresses cannot be
//! reached, and clients' questions about leaders that may just have ended.
//!
//! [`Peers`] is given the cluster with each call ([`crate::world::World`]), and says what it wants done ([`Outcome`]).

mod doubts;
mod reach;
mod watches;

use chronicle::What;
use protocol::time::Now;

use crate::effect::ConnId;
use crate::links::{Failure, Outgoing, Peer};
use crate::world::World;
use doubts::Doubts;
use reach::Reach;
use watches::{WatchQuestion, Watches};

/// What is asked of another node, and comes back with its answer.
pub(crate) enum Question {
    /// Of what listens at a broker's address.
    Watch { broker: i32, epoch: i64, question: WatchQuestion },
    /// Of a controller that refuses us: which cluster is yours?
    Cluster { address: String },
}

pub(crate) enum Outcome {
    Ask(Peer, Outgoing, Question),
    /// The address of this node refuses connections.
    Refused(i32),
    /// For the recorder.
    Noted(What),
}

pub(crate) struct Peers {
    cluster_id: String,
    watches: Watches,
    reach: Reach,
    doubts: Doubts,
    /// What is wanted of the node, for [`Peers::take_outcomes`].
    outcomes: Vec<Outcome>,
}

impl Peers {
    pub fn new(cluster_id: String) -> Self {
        Self {
            cluster_id,
            watches: Watches::default(),
            reach: Reach::default(),
            doubts: Doubts::default(),
            outcomes: Vec::new(),
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.watches.next_deadline().min(self.doubts.next_deadline())
    }

    /// Asks what is due.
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

    /// The broker has spoken: if its address refuses, that says nothing of the broker.
    pub fn on_broker_spoke(&mut self, broker: i32, now: Now) {
        self.watches.spoke(broker, now);
    }

    /// The process of this registration has ended, as far as can be known from here, and not longer ago than that.
    pub fn is_gone(&self, broker: i32, epoch: i64, within_ms: i64, now: Now) -> bool {
        self.watches.is_gone(broker, epoch, within_ms, now)
    }

    /// Whether this client is still told of a broker that was fenced: once.
    pub fn lists_once_more(&mut self, broker: i32, client: ConnId, now: Now) -> bool {
        self.watches.lists_once_more(broker, client, now)
    }

    pub fn check(&self, world: &World<'_>) {
        self.watches.check(world);
        self.doubts.check();
    }
}
