//! The roles of a replica, each with the state that it needs (Kafka's `QuorumState` and its state classes).

use std::collections::BTreeSet;

use protocol::NodeId;

use crate::election::Tally;
use crate::leader::Leader;
use crate::snapshot::SnapshotPart;
use crate::types::{Endpoints, ReplicaKey};

/// ```text
///                 election timeout            majority promised         majority voted
/// Unattached ───────────────────▶ Prospective ─────────────▶ Candidate ─────────────▶ Leader
///     ▲  └── leader known ──▶ Follower ──fetch timeout──┘▲        └──timeout──┘           │
///     └───────────── higher epoch, from anywhere ────────┘     Resigned ◀── shutdown, no quorum
/// ```
/// An observer is only ever Unattached or Follower.
#[derive(Debug)]
pub enum Role {
    Unattached(Unattached),
    Prospective(Prospective),
    Candidate(Candidate),
    Follower(Follower),
    Leader(Box<Leader>),
    Resigned(Resigned),
}

impl Role {
    pub fn name(&self) -> &'static str {
        match self {
            Role::Unattached(_) => "Unattached",
            Role::Prospective(_) => "Prospective",
            Role::Candidate(_) => "Candidate",
            Role::Follower(_) => "Follower",
            Role::Leader(_) => "Leader",
            Role::Resigned(_) => "Resigned",
        }
    }
}

/// The replica does not know the leader or the leader's endpoint.
#[derive(Debug)]
pub struct Unattached {
    /// The leader's id may be known from disk without its address.
    pub leader: Option<NodeId>,
    pub voted: Option<ReplicaKey>,
    /// `i64::MAX` for observers.
    pub election_due_ms: i64,
}

/// The voter checks whether it could win an election before it disrupts others with a new epoch (KIP-996).
#[derive(Debug)]
pub struct Prospective {
    pub leader: Option<NodeId>,
    pub leader_endpoints: Endpoints,
    pub voted: Option<ReplicaKey>,
    pub tally: Tally,
    pub election_due_ms: i64,
    /// Set if a refused connection started this PreVote. At this time, the voters that still followed the leader are
    /// asked again.
    pub ask_again_due_ms: Option<i64>,
    /// The voters that have refused the connection of a node which founds a cluster.
    pub absent: BTreeSet<NodeId>,
}

/// The voter has voted for itself in a new epoch.
#[derive(Debug)]
pub struct Candidate {
    pub tally: Tally,
    pub election_due_ms: i64,
}

#[derive(Debug)]
pub struct Follower {
    pub leader: NodeId,
    pub leader_endpoints: Endpoints,
    pub voted: Option<ReplicaKey>,
    pub fetch_due_ms: i64,
    /// The leader has sent EndQuorumEpoch. Neither a flush nor a late response postpones `fetch_due_ms` then.
    pub leader_has_resigned: bool,
    pub update_voter_due_ms: i64,
    /// A fetch has succeeded in this epoch. The leader was alive, so this follower rejects PreVotes.
    pub has_fetched: bool,
    /// With kraft.version 0: the leader has received this voter's UpdateRaftVoter.
    pub has_updated_leader: bool,
    pub download: Option<SnapshotPart>,
    pub evidence: Evidence,
    /// Until this time the owner's probes show the leader as silent, see [`crate::Quorum::on_leader_silent`].
    pub silent_until_ms: i64,
}

impl Follower {
    pub fn postpone_fetch_timeout(&mut self, due_ms: i64) {
        if !self.leader_has_resigned {
            self.fetch_due_ms = due_ms;
        }
    }
}

/// The leader's state, as far as connection failures indicate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    None,
    /// The connection broke. The next fetch goes to the leader at once, to test whether it is refused.
    Broken,
    /// The connection was refused or the leader is silent. This voter starts an election at `stand_due_ms`.
    Refused {
        stand_due_ms: i64,
    },
    /// The connection was refused, but the PreVote failed because others still reach the leader. Only the fetch timeout
    /// applies now.
    Disproved,
}

/// The replica has stepped down as leader and may not vote in this epoch.
#[derive(Debug)]
pub struct Resigned {
    pub unacknowledged: BTreeSet<NodeId>,
    pub preferred_successors: Vec<ReplicaKey>,
    pub election_due_ms: i64,
}
