//! Replaces a silent leader before the fetch timeout, on the evidence of the owner's probes.
//!
//! DIFFERS: Kafka's voters wait 2 s for a frozen leader, and its observers then ask a random server. Zwirn's act after a
//! second in which the leader has answered neither a probe nor a fetch. The election starts with a PreVote, so a leader
//! that a majority still reaches is safe.

use protocol::NodeId;
use protocol::time::Now;

use crate::quorum::Quorum;
use crate::role::{Evidence, Role};
use crate::transitions::STAND_STAGGER_MS;
use crate::types::Endpoint;

/// A fetch is overdue this long after the leader should have answered it.
const OVERDUE_MS: i64 = 200;
/// One call of [`Quorum::on_leader_silent`] makes an observer avoid the leader for this long.
const SILENT_MS: i64 = 400;

impl Quorum {
    /// Call this repeatedly while the node `id` does not answer probes. A voter starts an election, and an observer asks
    /// the other bootstrap servers who leads.
    pub fn on_leader_silent(&mut self, id: NodeId, now: Now) {
        let (own, is_voter) = (self.cfg.node_id, self.may_stand());
        let Role::Follower(follower) = &mut self.role else { return };
        let fetched_ms = follower.fetch_due_ms - self.cfg.fetch_timeout_ms;
        if follower.leader != id || now.mono_ms - fetched_ms < i64::from(self.cfg.fetch_max_wait_ms) + OVERDUE_MS {
            return;
        }
        if is_voter && matches!(follower.evidence, Evidence::None | Evidence::Broken) {
            let rank = self.history.voters().ids().filter(|&voter| voter < own && voter != id).count() as i64;
            follower.evidence = Evidence::Refused { stand_due_ms: now.mono_ms + rank * STAND_STAGGER_MS };
            self.silent_voter = Some((id, now.mono_ms + self.cfg.fetch_timeout_ms));
        } else if is_voter {
            return;
        }
        follower.has_fetched = false;
        follower.silent_until_ms = now.mono_ms + SILENT_MS;
        if self.avoided_endpoint(now).is_some() {
            self.peers.abandon(id, now.mono_ms);
        }
        self.turn(now);
    }

    /// Whether this candidate can win only with the vote of the silent leader. Two voters that stood at the same time would
    /// otherwise wait for that vote until their elections time out.
    pub(crate) fn depends_on_silent_voter(&self, now: Now) -> bool {
        let (Role::Candidate(candidate), Some((id, until_ms))) = (&self.role, self.silent_voter) else { return false };
        let mut tally = candidate.tally.clone();
        tally.record(id, false);
        now.mono_ms < until_ms && tally.is_rejected()
    }

    /// The endpoint of a silent leader, if this node is an observer and knows another one.
    pub(crate) fn avoided_endpoint(&self, now: Now) -> Option<Endpoint> {
        let is_silent = matches!(&self.role, Role::Follower(follower) if now.mono_ms < follower.silent_until_ms);
        if !is_silent || self.may_stand() {
            return None;
        }
        self.leader_peer().map(|leader| leader.endpoint).filter(|endpoint| self.peers.has_bootstrap_besides(endpoint))
    }
}
