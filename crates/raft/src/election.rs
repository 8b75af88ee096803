//! The persistent election state, vote counting, and the rules for granting a vote.

use std::collections::BTreeMap;

use protocol::{LeaderEpoch, NodeId};

use crate::types::ReplicaKey;
use crate::voters::VoterSet;

/// The durable part of a replica's state: its epoch, its leader and its vote. It is on disk before any message that
/// depends on it leaves the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElectionState {
    pub epoch: LeaderEpoch,
    pub leader: Option<NodeId>,
    pub voted: Option<ReplicaKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    Unrecorded,
    Granted,
    Rejected,
}

/// The votes of one election or one PreVote round (Kafka's `EpochElection`).
#[derive(Clone, Debug)]
pub struct Tally(BTreeMap<NodeId, (ReplicaKey, Vote)>);

impl Tally {
    /// Starts with our own vote, granted.
    pub fn new(voters: &VoterSet, own_id: NodeId) -> Self {
        let mut tally = Self(voters.iter().map(|voter| (voter.key.id, (voter.key, Vote::Unrecorded))).collect());
        tally.record(own_id, true);
        tally
    }

    /// Votes from nodes that are not voters are ignored.
    pub fn record(&mut self, id: NodeId, granted: bool) {
        if let Some((_, vote)) = self.0.get_mut(&id) {
            *vote = if granted { Vote::Granted } else { Vote::Rejected };
        }
    }

    /// Allows the voters that rejected to be asked again.
    pub fn forget_rejections(&mut self) {
        for (_, vote) in self.0.values_mut() {
            if *vote == Vote::Rejected {
                *vote = Vote::Unrecorded;
            }
        }
    }

    pub fn is_granted(&self) -> bool {
        self.count(Vote::Granted) >= self.majority()
    }

    /// Whether a majority has become impossible.
    pub fn is_rejected(&self) -> bool {
        self.count(Vote::Granted) + self.count(Vote::Unrecorded) < self.majority()
    }

    pub fn unrecorded(&self) -> impl Iterator<Item = ReplicaKey> {
        self.of(Vote::Unrecorded)
    }

    pub fn granting(&self) -> impl Iterator<Item = ReplicaKey> {
        self.of(Vote::Granted)
    }

    fn of(&self, wanted: Vote) -> impl Iterator<Item = ReplicaKey> {
        self.0.values().filter(move |(_, vote)| *vote == wanted).map(|(key, _)| *key)
    }

    fn count(&self, wanted: Vote) -> usize {
        self.of(wanted).count()
    }

    fn majority(&self) -> usize {
        self.0.len() / 2 + 1
    }
}

/// A Vote or PreVote (KIP-996) request as the voter sees it.
#[derive(Clone, Copy, Debug)]
pub struct Ballot {
    pub candidate: ReplicaKey,
    pub pre_vote: bool,
    /// The candidate's log ends no earlier than ours.
    pub log_is_up_to_date: bool,
}

/// Whether an Unattached or Prospective replica grants a vote.
pub fn can_grant_unattached(leader: Option<NodeId>, voted: Option<ReplicaKey>, ballot: &Ballot) -> bool {
    if ballot.pre_vote {
        return ballot.log_is_up_to_date;
    }
    match (voted, leader) {
        // The response may have been lost, so the same candidate gets the same answer again.
        (Some(voted), _) => voted.admits(&ballot.candidate),
        // This epoch already has a leader and must not get a second one.
        (None, Some(_)) => false,
        (None, None) => ballot.log_is_up_to_date,
    }
}

/// Returns how long a follower waits to start an election after its leader resigned. The first preferred successor does
/// not wait, and later ones wait exponentially longer, so that the most complete log wins (Kafka's
/// `KafkaRaftClient.strictExponentialElectionBackoffMs`).
pub fn successor_backoff_ms(position: usize, successors: usize, backoff_max_ms: i64) -> i64 {
    if position == 0 {
        return 0;
    }
    if position >= successors {
        return backoff_max_ms;
    }
    // The shifts are bounded to avoid overflow. Beyond 62 successors, the backoff no longer distinguishes them.
    let base = backoff_max_ms >> (successors - 1).min(62);
    let shift = (position - 1).min(62) as u32;
    base.checked_mul(1i64.checked_shl(shift).unwrap_or(i64::MAX)).unwrap_or(i64::MAX).min(backoff_max_ms)
}
