//! Role changes and each role's timed work (Kafka's `QuorumState` and the `poll…` methods of `KafkaRaftClient`).

use std::collections::BTreeSet;

use protocol::enums::kraft_version;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::control;
use crate::effect::{Effect, Request};
use crate::election::Tally;
use crate::leader::Leader;
use crate::peers::Peer;
use crate::quorum::Quorum;
use crate::requests;
use crate::role::{Candidate, Evidence, Prospective, Resigned, Role, Unattached};
use crate::types::{Endpoint, Endpoints, ReplicaKey};

/// Voters that lose the leader at the same moment start their elections this far apart, in id order, to avoid a split
/// vote. The delay exceeds one round trip and two small fsyncs.
pub(crate) const STAND_STAGGER_MS: i64 = 50;
/// After this many epochs without a leader the stagger has not separated the candidates, and their random timeouts take over.
const STAGGERED_EPOCHS_MAX: i32 = 4;
/// After granting a PreVote, a voter gives the candidate this long to win before it starts its own election.
const PROMISE_HOLD_MS: i64 = 200;
/// The delay before a PreVote is repeated to voters that had not yet noticed the leader's failure. It ends before they
/// start their own elections.
const ASK_AGAIN_MS: i64 = 10;

impl Quorum {
    /// Runs the current role's due work. Returns true if the role changed, in which case more work may be due.
    pub(crate) fn step(&mut self, now: Now) -> bool {
        if self.maybe_finish_shutdown(now) {
            return false;
        }
        match &self.role {
            Role::Unattached(_) => self.step_unattached(now),
            Role::Prospective(_) => self.step_prospective(now),
            Role::Candidate(_) => self.step_candidate(now),
            Role::Follower(_) => self.step_follower(now),
            Role::Leader(_) => self.step_leader(now),
            Role::Resigned(_) => self.step_resigned(now),
        }
    }

    fn is_shutting_down(&self) -> bool {
        self.shutdown_due_ms.is_some()
    }

    /// Completes the shutdown if there is a successor, none is needed, or the timeout has passed (Kafka's
    /// `maybeCompleteShutdown`).
    fn maybe_finish_shutdown(&mut self, now: Now) -> bool {
        let Some(due) = self.shutdown_due_ms else { return false };
        let leader = self.leader_and_epoch().leader;
        let has_remote_leader = leader.is_some_and(|id| id != self.cfg.node_id);
        if !self.is_voter() || self.is_only_voter() || has_remote_leader || now.mono_ms >= due {
            tracing::info!(leader = leader.map(|id| id.0), epoch = self.epoch.0, "the quorum member has shut down");
            self.is_stopped = true;
        }
        self.is_stopped
    }

    fn step_unattached(&mut self, now: Now) -> bool {
        let may_stand = self.may_stand();
        let Role::Unattached(unattached) = &mut self.role else { return false };
        let is_due = now.mono_ms >= unattached.election_due_ms;
        if !may_stand {
            unattached.election_due_ms = i64::MAX;
        } else {
            if self.is_shutting_down() {
                return false;
            }
            if is_due {
                self.become_prospective(false, now);
                return true;
            }
        }
        self.fetch_from_any(now);
        false
    }

    fn step_prospective(&mut self, now: Now) -> bool {
        let (shutting_down, may_stand) = (self.is_shutting_down(), self.may_stand());
        let Role::Prospective(prospective) = &mut self.role else { return false };
        if !may_stand || (!shutting_down && now.mono_ms >= prospective.election_due_ms) {
            // A founder has waited in vain for the voters that it did not need.
            if may_stand && prospective.tally.is_granted() {
                self.become_candidate(now);
            } else {
                self.on_pre_vote_lost(now);
            }
            return true;
        }
        if prospective.ask_again_due_ms.is_some_and(|due| due <= now.mono_ms) {
            prospective.ask_again_due_ms = Some(now.mono_ms + ASK_AGAIN_MS);
            prospective.tally.forget_rejections();
        }
        self.ask_for_votes(true, now);
        false
    }

    fn step_candidate(&mut self, now: Now) -> bool {
        let Role::Candidate(candidate) = &self.role else { return false };
        if !self.is_shutting_down() && now.mono_ms >= candidate.election_due_ms {
            tracing::info!(epoch = self.epoch.0, "the election was not won in time");
            self.become_prospective(false, now);
            return true;
        }
        self.ask_for_votes(false, now);
        false
    }

    fn ask_for_votes(&mut self, pre_vote: bool, now: Now) {
        let tally = match &self.role {
            Role::Prospective(r) => &r.tally,
            Role::Candidate(r) => &r.tally,
            _ => return,
        };
        if tally.is_rejected() {
            return;
        }
        for voter in tally.unrecorded().collect::<Vec<ReplicaKey>>() {
            let request = |q: &Quorum| Request::Vote(requests::vote(q, voter, pre_vote));
            match self.other_address_of(voter.id, now) {
                Some(endpoint) => self.send(Peer { id: voter.id, endpoint }, request(self), now),
                None => self.send_to_voter(voter.id, request, now),
            }
        }
    }

    /// Returns a bootstrap server at which to look for a voter that does not answer at its recorded address.
    fn other_address_of(&mut self, id: NodeId, now: Now) -> Option<Endpoint> {
        if self.history.kraft_version() < kraft_version::DYNAMIC_VOTERS || !self.peers.is_ready(id) {
            return None;
        }
        let (servers, listener) = (&self.cfg.bootstrap_servers, &self.cfg.listener_name);
        let is_unlisted = self.history.voters().endpoint(id, listener).is_some_and(|known| !servers.contains(known));
        if is_unlisted && self.high_watermark.is_none() {
            self.voter_search.begin(id);
        }
        let others: Vec<&Endpoint> =
            servers.iter().filter(|server| Some(*server) != self.cfg.listeners.get(listener)).collect();
        self.voter_search.next_address(id, &others, now.mono_ms)
    }

    /// Builds and sends a request if the voter is ready for one.
    fn send_to_voter(&mut self, id: NodeId, request: impl FnOnce(&Quorum) -> Request, now: Now) {
        if !self.peers.is_ready(id) {
            return;
        }
        let Some(endpoint) = self.history.voters().endpoint(id, &self.cfg.listener_name).cloned() else {
            tracing::debug!(
                voter = id.0,
                listener = self.cfg.listener_name,
                "voter without an endpoint on this listener"
            );
            return;
        };
        let request = request(self);
        self.send(Peer { id, endpoint }, request, now);
    }

    fn step_follower(&mut self, now: Now) -> bool {
        let (may_stand, may_ask) = (self.may_stand(), self.may_acknowledge_log());
        let Role::Follower(follower) = &mut self.role else { return false };
        if may_stand {
            let refused =
                matches!(follower.evidence, Evidence::Refused { stand_due_ms } if stand_due_ms <= now.mono_ms);
            // A follower that cannot fetch because its own disk is busy must not blame the leader for the silence.
            if refused || (may_ask && now.mono_ms >= follower.fetch_due_ms) {
                tracing::info!(
                    leader = follower.leader.0,
                    epoch = self.epoch.0,
                    refused,
                    "lost contact with the leader"
                );
                let (leader, epoch) = (follower.leader, self.epoch);
                let is_refused = refused && follower.silent_until_ms == i64::MIN;
                self.effects.push(Effect::LeaderLost { leader, epoch, is_refused });
                self.become_prospective(refused, now);
                return true;
            }
            self.maybe_update_voter(now);
        } else if self.wants_to_join() {
            self.maybe_join(now);
        }
        self.fetch_as_follower(now);
        false
    }

    /// Whether the leader needs this voter's endpoints. With kraft.version 1, it does if the log has outdated ones.
    /// With kraft.version 0, each leader is told once.
    fn should_update_voter(&self) -> bool {
        let Role::Follower(follower) = &self.role else { return false };
        if self.history.kraft_version() >= kraft_version::DYNAMIC_VOTERS {
            self.history.voters().needs_update(&self.own_voter())
        } else {
            !follower.has_updated_leader
        }
    }

    /// A fetch is almost always in flight. The update then goes out after its response and before the next fetch.
    fn maybe_update_voter(&mut self, now: Now) {
        let should_update = self.should_update_voter();
        let Some(leader) = self.leader_peer() else { return };
        let Role::Follower(follower) = &mut self.role else { return };
        if now.mono_ms < follower.update_voter_due_ms || (should_update && !self.peers.is_ready(leader.id)) {
            return;
        }
        follower.update_voter_due_ms = now.mono_ms + self.cfg.fetch_timeout_ms;
        if should_update {
            let request = Request::UpdateRaftVoter(requests::update_voter(self));
            self.send(leader, request, now);
        }
    }

    pub(crate) fn leader_peer(&self) -> Option<Peer> {
        let Role::Follower(follower) = &self.role else { return None };
        let endpoint = follower.leader_endpoints.get(&self.cfg.listener_name)?.clone();
        Some(Peer { id: follower.leader, endpoint })
    }

    /// Fetches from the leader. While the leader is in backoff, asks a bootstrap server who leads.
    fn fetch_as_follower(&mut self, now: Now) {
        let Some(leader) = self.leader_peer() else { return };
        if self.avoided_endpoint(now).is_some() || self.peers.is_backing_off(leader.id) {
            self.fetch_from_any(now);
        } else if !self.peers.has_any_in_flight() {
            let Role::Follower(follower) = &self.role else { return };
            let request = match &follower.download {
                Some(part) => Request::FetchSnapshot(requests::fetch_snapshot(self, part.id(), part.size())),
                None if self.may_acknowledge_log() => self.next_fetch(now),
                None => return,
            };
            self.send(leader, request, now);
        }
    }

    fn fetch_from_any(&mut self, now: Now) {
        if !self.may_acknowledge_log() {
            return;
        }
        let avoided = self.avoided_endpoint(now);
        if let Some(peer) = self.peers.ready_bootstrap(avoided.as_ref(), &mut self.rng) {
            let request = self.next_fetch(now);
            self.send(peer, request, now);
        }
    }

    fn step_leader(&mut self, now: Now) -> bool {
        self.expire_change(now);
        let period_ms = self.cfg.fetch_timeout_ms / 2;
        let end = self.log.end().offset;
        let shutting_down = self.is_shutting_down();
        let Role::Leader(leader) = &mut self.role else { return false };
        // DIFFERS: a quorum leader that shuts down waits briefly until another voter has its whole log. Kafka resigns
        // at once. If its last record has reached no voter, it rejects the PreVotes of its own preferred successors,
        // and the quorum has no leader for half a second.
        let hands_over = shutting_down && (now.mono_ms >= self.hand_over_due_ms || leader.has_successor(end));
        if hands_over || leader.resign_requested || leader.has_lost_quorum(now) {
            self.become_resigned(now);
            return true;
        }
        if now.mono_ms >= leader.begin_epoch_due_ms {
            leader.begin_epoch_due_ms = now.mono_ms + period_ms;
            for voter in leader.silent_voters(period_ms, now) {
                let request = |q: &Quorum| Request::BeginQuorumEpoch(requests::begin_quorum_epoch(q, voter));
                self.send_to_voter(voter.id, request, now);
            }
        }
        false
    }

    fn step_resigned(&mut self, now: Now) -> bool {
        let shutting_down = self.is_shutting_down();
        let Role::Resigned(resigned) = &self.role else { return false };
        if !shutting_down && now.mono_ms >= resigned.election_due_ms {
            // The epoch is bumped because this node cannot follow itself in the epoch from which it resigned.
            self.become_unattached(self.epoch + 1, None, now);
            return true;
        }
        for id in resigned.unacknowledged.iter().copied().collect::<Vec<NodeId>>() {
            self.send_to_voter(id, |q| Request::EndQuorumEpoch(requests::end_quorum_epoch(q)), now);
        }
        false
    }

    // Role changes.

    /// Switches the role and persists it. The old role's requests are dropped, and waiting fetches are answered in the
    /// same turn.
    pub(crate) fn set_role(&mut self, epoch: LeaderEpoch, role: Role) {
        assert!(epoch >= self.epoch, "from epoch {} back to {epoch}", self.epoch);
        self.end_change((ErrorCode::NotLeaderOrFollower, None));
        let from = self.role.name();
        let old_high_watermark = self.high_watermark();
        let old = std::mem::replace(&mut self.role, role);
        if let Role::Follower(follower) = old
            && let Some(part) = follower.download
        {
            part.discard();
        }
        self.high_watermark = old_high_watermark;
        self.epoch = epoch;
        self.wake_fetches = true;
        self.peers.reset_all();
        self.persist();
        let state = self.election_state();
        let voted = state.voted.map(|voter| voter.id.0);
        tracing::info!(
            from,
            to = self.role.name(),
            epoch = epoch.0,
            leader = state.leader.map(|id| id.0),
            voted,
            "quorum role"
        );
    }

    pub(crate) fn become_unattached(&mut self, epoch: LeaderEpoch, leader: Option<NodeId>, now: Now) {
        // The election timer keeps running. Otherwise a candidate with a stale log could keep all other voters from
        // starting an election.
        let election_due_ms = match &self.role {
            _ if !self.may_stand() => i64::MAX,
            Role::Candidate(r) => r.election_due_ms,
            Role::Unattached(r) => r.election_due_ms,
            Role::Prospective(r) if !r.tally.is_rejected() => r.election_due_ms,
            Role::Resigned(r) => r.election_due_ms,
            _ => i64::MIN,
        };
        let is_over = election_due_ms == i64::MIN || election_due_ms <= now.mono_ms;
        let election_due_ms = if is_over { self.election_due(now) } else { election_due_ms };
        // A vote stays valid within its epoch.
        let voted = if epoch == self.epoch { self.election_state().voted } else { None };
        self.set_role(epoch, Role::Unattached(Unattached { leader, voted, election_due_ms }));
    }

    pub(crate) fn become_follower(&mut self, epoch: LeaderEpoch, leader: NodeId, endpoints: Endpoints, now: Now) {
        assert_ne!(leader, self.cfg.node_id, "a follower of itself");
        let voted = if epoch == self.epoch { self.election_state().voted } else { None };
        self.guards.has_seen_history = true;
        let follower = self.new_follower(leader, endpoints, voted, now);
        self.set_role(epoch, Role::Follower(follower));
    }

    /// `refused` means that the leader's endpoint refused the connection. A sole voter also comes here from Resigned
    /// and moves to the next epoch at once.
    pub(crate) fn become_prospective(&mut self, refused: bool, now: Now) {
        assert!(self.is_voter(), "an observer stands for election");
        let state = self.election_state();
        let prospective = Prospective {
            leader: state.leader,
            leader_endpoints: self.leader_endpoints().clone(),
            voted: state.voted,
            tally: Tally::new(self.history.voters(), self.cfg.node_id),
            election_due_ms: now.mono_ms + self.election_timeout(),
            ask_again_due_ms: refused.then_some(now.mono_ms + ASK_AGAIN_MS),
            absent: BTreeSet::new(),
        };
        let is_granted = prospective.tally.is_granted();
        self.set_role(self.epoch, Role::Prospective(prospective));
        if is_granted {
            self.become_candidate(now);
        }
    }

    pub(crate) fn become_candidate(&mut self, now: Now) {
        assert!(matches!(self.role, Role::Prospective(_)) && self.is_voter());
        if self.log.end().offset == Offset::ZERO {
            self.close_gap();
        }
        let tally = Tally::new(self.history.voters(), self.cfg.node_id);
        let is_granted = tally.is_granted();
        let election_due_ms = now.mono_ms + self.election_timeout();
        self.set_role(self.epoch + 1, Role::Candidate(Candidate { tally, election_due_ms }));
        if is_granted {
            self.become_leader(now);
        }
    }

    pub(crate) fn become_leader(&mut self, now: Now) {
        let Role::Candidate(candidate) = &self.role else { panic!("only a candidate becomes leader") };
        assert!(candidate.tally.is_granted());
        let granting: Vec<NodeId> = candidate.tally.granting().map(|key| key.id).collect();
        self.close_gap();
        self.voter_search.on_leader_found();
        let start = self.log.end().offset;
        let (voters, kraft_version) = (self.history.voters(), self.history.kraft_version());
        let leader = Leader::new(self.own_voter(), voters, kraft_version, start, &self.cfg, now);
        self.set_role(self.epoch, Role::Leader(Box::new(leader)));
        if self.has_failed() {
            return;
        }
        // An epoch without records also needs an entry, because a follower may ask where it ended.
        if let Err(error) = self.log.assign_epoch_start(self.epoch) {
            return self.fail(format!("cannot begin an epoch in the metadata log: {error}"));
        }
        let records = self.start_of_epoch_records(&granting);
        self.append_control(records, now);
    }

    /// Builds a leader's first batch. Its LeaderChange record allows earlier records to be committed. The voter set
    /// follows if the log does not have it yet or has outdated information about this node.
    fn start_of_epoch_records(&self, granting: &[NodeId]) -> Vec<control::ControlRecord> {
        let voters = self.history.voters();
        let ids: Vec<NodeId> = voters.ids().collect();
        let mut records = vec![control::ControlRecord::leader_change(self.cfg.node_id, &ids, granting)];
        let kraft_version = self.history.kraft_version();
        if kraft_version >= kraft_version::DYNAMIC_VOTERS {
            let own = self.own_voter();
            let only_in_bootstrap = self.history.voters_offset() == Some(Offset(-1));
            if only_in_bootstrap || voters.needs_update(&own) {
                let updated = voters.updated(own).expect("a leader is a voter when it begins");
                records.push(control::ControlRecord::kraft_version(kraft_version));
                records.push(control::ControlRecord::voters(&updated));
            }
        }
        records
    }

    pub(crate) fn become_resigned(&mut self, now: Now) {
        let Role::Leader(leader) = &self.role else { panic!("only a leader resigns") };
        let preferred_successors = leader.preferred_successors();
        let unacknowledged = self.history.voters().ids().filter(|&id| id != self.cfg.node_id).collect();
        let election_due_ms = now.mono_ms + self.election_timeout();
        let resigned = Resigned { unacknowledged, preferred_successors, election_due_ms };
        self.set_role(self.epoch, Role::Resigned(resigned));
    }

    /// Too few votes are left to win the election.
    ///
    /// DIFFERS: a candidate that can no longer win retries after a short delay that depends on its id. No candidate can
    /// win a split vote, so they take turns. Kafka waits for the rest of the election timeout, which leaves the cluster
    /// without a controller for one or two seconds.
    pub(crate) fn on_vote_lost(&mut self, now: Now) {
        let own = self.cfg.node_id;
        let rank = self.history.voters().ids().filter(|&voter| voter <= own).count() as i64;
        let Role::Candidate(candidate) = &mut self.role else { return };
        if self.epoch - self.log.last_epoch() <= STAGGERED_EPOCHS_MAX {
            candidate.election_due_ms = candidate.election_due_ms.min(now.mono_ms + rank * STAND_STAGGER_MS);
        }
        tracing::info!(epoch = self.epoch.0, "too few votes are left to win the election");
    }

    /// Called when too many voters still reach the leader, or the PreVote timed out.
    pub(crate) fn on_pre_vote_lost(&mut self, now: Now) {
        let Role::Prospective(prospective) = &self.role else { return };
        let (leader, endpoints) = (prospective.leader, prospective.leader_endpoints.clone());
        let was_refused = prospective.ask_again_due_ms.is_some();
        match leader {
            Some(leader) if endpoints.get(&self.cfg.listener_name).is_some() => {
                self.become_follower(self.epoch, leader, endpoints, now);
                if let Role::Follower(follower) = &mut self.role {
                    follower.evidence = if was_refused { Evidence::Disproved } else { Evidence::None };
                }
            }
            _ => self.become_unattached(self.epoch, leader, now),
        }
    }

    // Leader failure detection from connection errors.

    /// Called when the connection to a peer breaks or cannot be opened. `refused` means that the peer's host refused
    /// it. Failed requests are also reported through [`Quorum::on_response`].
    ///
    /// DIFFERS: voters detect a killed quorum leader within milliseconds, because its host closes its sockets and
    /// refuses new connections. A voter whose connection broke reconnects at once. If that is refused, it asks for
    /// PreVotes and grants those of others. As with any PreVote, a leader that a majority still reaches is safe
    /// (KIP-996). Kafka waits for the fetch timeout of 2 s.
    pub fn on_peer_down(&mut self, id: NodeId, refused: bool, now: Now) {
        self.on_connection_failed(id, refused, now);
        self.turn(now);
    }

    pub(crate) fn on_connection_failed(&mut self, id: NodeId, refused: bool, now: Now) {
        let own = self.cfg.node_id;
        let is_voter = self.may_stand();
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.leader != id || !self.cfg.elect_on_refused {
            return;
        }
        if !is_voter {
            follower.has_fetched &= !refused;
            return;
        }
        match (follower.evidence, refused) {
            (Evidence::None, false) => {
                follower.evidence = Evidence::Broken;
                self.peers.reset(id);
            }
            (Evidence::None | Evidence::Broken, true) => {
                let rank = self.history.voters().ids().filter(|&voter| voter < own && voter != id).count() as i64;
                follower.evidence = Evidence::Refused { stand_due_ms: now.mono_ms + rank * STAND_STAGGER_MS };
                follower.has_fetched = false;
            }
            _ => {}
        }
    }

    /// Delays this voter's own election after it has granted a PreVote.
    pub(crate) fn delay_own_election(&mut self, now: Now) {
        if let Role::Follower(follower) = &mut self.role
            && let Evidence::Refused { stand_due_ms } = &mut follower.evidence
        {
            *stand_due_ms = (*stand_due_ms).max(now.mono_ms + PROMISE_HOLD_MS);
        }
    }
}
