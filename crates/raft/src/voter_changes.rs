//! Changes of the voter set at run time (KIP-853). The leader handles AddRaftVoter and RemoveRaftVoter one at a time,
//! and an observer can ask to join automatically (KIP-1186).
//!
//! A change is a new VotersRecord, which takes effect when it is appended. The next change must wait until it is
//! committed, so that the majorities of consecutive sets overlap. The checks, their order and their errors match
//! Kafka's `AddVoterHandler` and `RemoveVoterHandler`.

use protocol::enums::kraft_version;
use protocol::error::ErrorCode;
use protocol::messages::{
    AddRaftVoterRequest, AddRaftVoterResponse, ApiVersionsResponse, RemoveRaftVoterRequest, RemoveRaftVoterResponse,
};
use protocol::time::Now;
use protocol::{NodeId, Offset};

use crate::control::ControlRecord;
use crate::effect::{Effect, Request, VoterChangeToken};
use crate::leader::Leader;
use crate::peers::Peer;
use crate::quorum::Quorum;
use crate::requests;
use crate::role::Role;
use crate::types::{Endpoint, Endpoints, KRaftVersions, ReplicaKey};
use crate::voters::{Voter, VoterSet};

/// The maximum number of listeners of a new voter. A controller usually has one or two.
const LISTENERS_MAX: usize = 64;
/// The feature that says which voter set formats a node supports.
const KRAFT_VERSION: &str = "kraft.version";
/// A replica that has not fetched for this long would hold up the high watermark as a voter.
const CAUGHT_UP_WITHIN_MS: i64 = 3_600_000;

/// The result of a change: an error code and an optional message.
pub type ChangeOutcome = (ErrorCode, Option<String>);

/// A voter change in progress at the leader.
#[derive(Clone, Debug)]
pub struct VoterChange {
    /// `None` once the response has been sent.
    token: Option<VoterChangeToken>,
    stage: Stage,
    pub due_ms: i64,
}

#[derive(Clone, Debug)]
enum Stage {
    /// The leader waits for the new voter's supported kraft.version range.
    AwaitingVersions { key: ReplicaKey, endpoints: Endpoints, ack_when_committed: bool },
    /// The new voter set is in the log at this offset.
    Written { offset: Offset },
}

impl Quorum {
    /// The response arrives as [`Effect::VoterChanged`], possibly at once.
    pub fn on_add_raft_voter(&mut self, request: &AddRaftVoterRequest<'_>, token: VoterChangeToken, now: Now) {
        if let Err(outcome) = self.add_voter(request, token, now) {
            self.answer_change(token, outcome);
        }
        self.turn(now);
    }

    /// The response arrives as [`Effect::VoterChanged`], possibly at once.
    pub fn on_remove_raft_voter(&mut self, request: &RemoveRaftVoterRequest<'_>, token: VoterChangeToken, now: Now) {
        if let Err(outcome) = self.remove_voter(request, token, now) {
            self.answer_change(token, outcome);
        }
        self.turn(now);
    }

    fn answer_change(&mut self, token: VoterChangeToken, (error, message): ChangeOutcome) {
        self.effects.push(Effect::VoterChanged { token, error, message });
    }

    fn add_voter(
        &mut self,
        request: &AddRaftVoterRequest<'_>,
        token: VoterChangeToken,
        now: Now,
    ) -> Result<(), ChangeOutcome> {
        self.refuse_change(request.cluster_id.as_deref())?;
        let key = ReplicaKey::new(NodeId(request.voter_id), request.voter_directory_id);
        if !key.id.is_known() || key.directory_id.is_none() || request.listeners.len() > LISTENERS_MAX {
            return Err((ErrorCode::InvalidRequest, Some("the request names no voter with a directory id".to_owned())));
        }
        let mut endpoints = Endpoints::default();
        for listener in &request.listeners {
            endpoints.insert(&listener.name, Endpoint::new(listener.host.clone(), listener.port));
        }
        let listener = &self.cfg.listener_name;
        let Some(endpoint) = endpoints.get(listener).cloned() else {
            let message = format!("the request has no endpoint of the new voter for listener {listener}");
            return Err((ErrorCode::InvalidRequest, Some(message)));
        };
        let voters = self.voters_to_change(now)?;
        if voters.get(key.id).is_some() {
            let message = format!("node {} is a voter already: {}", key.id, keys(voters));
            return Err((ErrorCode::DuplicateVoter, Some(message)));
        }
        if !self.peers.is_ready(key.id) {
            return Err((ErrorCode::RequestTimedOut, Some(format!("{key} has not answered an earlier request yet"))));
        }
        let stage = Stage::AwaitingVersions { key, endpoints, ack_when_committed: request.ack_when_committed };
        self.begin_change(token, stage, now);
        self.send(Peer { id: key.id, endpoint }, Request::ApiVersions(requests::api_versions()), now);
        Ok(())
    }

    fn remove_voter(
        &mut self,
        request: &RemoveRaftVoterRequest<'_>,
        token: VoterChangeToken,
        now: Now,
    ) -> Result<(), ChangeOutcome> {
        self.refuse_change(request.cluster_id.as_deref())?;
        let key = ReplicaKey::new(NodeId(request.voter_id), request.voter_directory_id);
        if !key.id.is_known() || key.directory_id.is_none() {
            return Err((ErrorCode::InvalidRequest, Some("the request names no voter with a directory id".to_owned())));
        }
        let voters = self.voters_to_change(now)?;
        let Some(left) = voters.without(&key) else {
            return Err((ErrorCode::VoterNotFound, Some(format!("{key} is none of the voters {}", keys(voters)))));
        };
        if left.is_empty() {
            // DIFFERS: removing the last voter is refused. Kafka's controller fails on an empty voter set.
            let message = format!("{key} is the last voter; a quorum needs at least one");
            return Err((ErrorCode::InvalidRequest, Some(message)));
        }
        // DIFFERS: a removal is refused if the rest has no running majority, because nothing could be committed or undone after it.
        let is_live = |id: &NodeId| {
            let fetched_ms = self
                .replica(*id)
                .filter(|progress| left.is_voter(&progress.key))
                .and_then(|progress| progress.last_fetch)
                .map(|at| at.mono_ms);
            *id == self.cfg.node_id || fetched_ms.is_some_and(|ms| now.mono_ms - ms <= self.cfg.fetch_timeout_ms)
        };
        let silent: Vec<NodeId> = left.ids().filter(|id| !is_live(id)).collect();
        if left.len() - silent.len() < left.majority() {
            let message = format!(
                "without node {}, the quorum would have no running majority; remove or start {silent:?} first",
                key.id
            );
            return Err((ErrorCode::InvalidRequest, Some(message)));
        }
        let offset = self.append_voters(&left, now);
        self.begin_change(token, Stage::Written { offset }, now);
        // The record may already be committed if the leader is now alone or has removed the voter that was lagging.
        self.maybe_finish_change();
        Ok(())
    }

    /// Checks the cluster id and applies Kafka's `validateLeaderOnlyRequest`.
    fn refuse_change(&self, cluster_id: Option<&str>) -> Result<(), ChangeOutcome> {
        if !self.is_own_cluster(cluster_id) {
            let message = format!("this is cluster {}, not {}", self.cfg.cluster_id, cluster_id.unwrap_or_default());
            return Err((ErrorCode::InconsistentClusterId, Some(message)));
        }
        match self.refuse_leader_request(self.epoch) {
            Some(error) => Err((error, None)),
            None => Ok(()),
        }
    }

    /// Returns the voters if they may be changed now: no other change is in progress, and the last one is committed.
    fn voters_to_change(&mut self, now: Now) -> Result<&VoterSet, ChangeOutcome> {
        self.expire_change(now);
        let Role::Leader(leader) = &self.role else { return Err((ErrorCode::NotLeaderOrFollower, None)) };
        if leader.change.is_some() {
            let message = "another change of the voters is under way; try again".to_owned();
            return Err((ErrorCode::RequestTimedOut, Some(message)));
        }
        // Until we have committed something ourselves, an earlier leader's change of voters may be uncommitted.
        let Some(high_watermark) = leader.high_watermark else {
            let message = "the leader has not committed the beginning of its epoch yet; try again".to_owned();
            return Err((ErrorCode::RequestTimedOut, Some(message)));
        };
        let kraft_version = self.history.kraft_version();
        if kraft_version < kraft_version::DYNAMIC_VOTERS {
            let message = format!("changing the voters requires kraft.version 1, but the level is {kraft_version}");
            return Err((ErrorCode::UnsupportedVersion, Some(message)));
        }
        if self.history.voters_offset().is_none_or(|offset| offset >= high_watermark) {
            let message = "the last change of the voters is not committed yet; try again".to_owned();
            return Err((ErrorCode::RequestTimedOut, Some(message)));
        }
        Ok(self.history.voters())
    }

    /// Returns the offset of the record.
    fn append_voters(&mut self, voters: &VoterSet, now: Now) -> Offset {
        self.append_control(vec![ControlRecord::voters(voters)], now);
        self.log.end().offset - 1
    }

    fn begin_change(&mut self, token: VoterChangeToken, stage: Stage, now: Now) {
        let due_ms = now.mono_ms + self.cfg.request_timeout_ms;
        if let Role::Leader(leader) = &mut self.role {
            leader.change = Some(VoterChange { token: Some(token), stage, due_ms });
        }
    }

    /// Ends the change in progress at any stage and responds to its request.
    pub(crate) fn end_change(&mut self, outcome: ChangeOutcome) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(token) = leader.change.take().and_then(|change| change.token) {
            self.answer_change(token, outcome);
        }
    }

    /// Times out the request. Its record stays in the log and may still be committed.
    pub(crate) fn expire_change(&mut self, now: Now) {
        let is_due = |leader: &Leader| leader.change.as_ref().is_some_and(|change| change.due_ms <= now.mono_ms);
        if matches!(&self.role, Role::Leader(leader) if is_due(leader)) {
            self.end_change((ErrorCode::RequestTimedOut, None));
        }
    }

    /// Completes the change if the high watermark has passed its record. A leader that is no longer a voter then
    /// resigns.
    pub(crate) fn maybe_finish_change(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_committed = match &leader.change {
            Some(VoterChange { stage: Stage::Written { offset }, .. }) => {
                leader.high_watermark.is_some_and(|committed| committed > *offset)
            }
            _ => false,
        };
        if is_committed {
            self.end_change((ErrorCode::None, None));
        }
        let (is_voter, voters_offset) = (self.is_voter(), self.history.voters_offset());
        let Role::Leader(leader) = &mut self.role else { return };
        let is_decided = leader.high_watermark.is_some_and(|hw| voters_offset.is_some_and(|offset| offset < hw));
        if !is_voter && is_decided && !leader.resign_requested {
            tracing::info!(epoch = self.epoch.0, "the leader is no longer a voter and resigns");
            leader.resign_requested = true;
        }
    }

    /// Handles the ApiVersions response of the replica that is being added. `answer` is `None` if the request failed.
    pub(crate) fn on_new_voter_versions(&mut self, from: NodeId, answer: Option<&ApiVersionsResponse<'_>>, now: Now) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(VoterChange { token, stage: Stage::AwaitingVersions { key, endpoints, ack_when_committed }, due_ms }) =
            leader.change.clone()
        else {
            return;
        };
        if key.id != from {
            return;
        }
        let Some(answer) = answer.filter(|answer| answer.error_code == 0) else {
            let message = format!("{key} did not respond to the ApiVersions request");
            return self.end_change((ErrorCode::RequestTimedOut, Some(message)));
        };
        let level = self.history.kraft_version();
        let range = answer.supported_features.iter().find(|feature| feature.name == KRAFT_VERSION);
        let versions = range.map(|range| KRaftVersions { min: range.min_version, max: range.max_version });
        let Some(kraft_versions) = versions.filter(|versions| versions.contains(level)) else {
            let message = format!("{key} does not support kraft.version {level}");
            return self.end_change((ErrorCode::InvalidRequest, Some(message)));
        };
        if !leader.is_observer_caught_up(&key, now) {
            let message = format!("{key} lags behind; it can become a voter once it has fetched everything");
            return self.end_change((ErrorCode::RequestTimedOut, Some(message)));
        }
        let voter = Voter { key, endpoints, kraft_versions };
        let voters = self.history.voters().with(voter);
        let offset = self.append_voters(&voters, now);
        let mut change = VoterChange { token, stage: Stage::Written { offset }, due_ms };
        if !ack_when_committed && let Some(token) = change.token.take() {
            self.answer_change(token, (ErrorCode::None, None));
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.change = Some(change);
        }
        self.maybe_finish_change();
    }

    // The observer's side of automatic joining.

    /// Whether this observer should ask to become a voter.
    pub(crate) fn wants_to_join(&self) -> bool {
        self.cfg.auto_join
            && self.cfg.can_be_voter
            && self.history.kraft_version() >= kraft_version::DYNAMIC_VOTERS
            && !self.is_voter()
    }

    /// Asks the leader to add this node. If the voter set still has the node with an earlier directory id, that entry
    /// is removed first. Like UpdateRaftVoter, the request goes out between two fetches.
    pub(crate) fn maybe_join(&mut self, now: Now) {
        let Some(leader) = self.leader_peer() else { return };
        let Role::Follower(follower) = &mut self.role else { return };
        if now.mono_ms < follower.update_voter_due_ms || !self.peers.is_ready(leader.id) {
            return;
        }
        follower.update_voter_due_ms = now.mono_ms + self.cfg.fetch_timeout_ms;
        let request = match self.history.voters().get(self.cfg.node_id) {
            Some(old) => Request::RemoveRaftVoter(requests::remove_voter(self, old.key)),
            None => Request::AddRaftVoter(requests::add_voter(self)),
        };
        self.send(leader, request, now);
    }

    pub(crate) fn on_joined(&mut self, error: ErrorCode, now: Now) -> bool {
        let timeout_ms = self.cfg.fetch_timeout_ms;
        let Role::Follower(follower) = &mut self.role else { return true };
        follower.update_voter_due_ms = now.mono_ms + timeout_ms;
        match error {
            ErrorCode::None => tracing::info!("the leader accepted a voter change for this node to join the quorum"),
            ErrorCode::RequestTimedOut | ErrorCode::DuplicateVoter | ErrorCode::VoterNotFound => {}
            error => {
                tracing::warn!(error = error.name(), "the leader refused to add this node to the quorum");
                return false;
            }
        }
        true
    }
}

fn keys(voters: &VoterSet) -> String {
    voters.iter().map(|voter| voter.key.to_string()).collect::<Vec<_>>().join(", ")
}

/// Builds the response for an [`Effect::VoterChanged`].
pub fn add_response(error: ErrorCode, message: Option<String>) -> AddRaftVoterResponse<'static> {
    AddRaftVoterResponse { error_code: error.into(), error_message: message.map(Into::into), ..Default::default() }
}

pub fn remove_response(error: ErrorCode, message: Option<String>) -> RemoveRaftVoterResponse<'static> {
    RemoveRaftVoterResponse { error_code: error.into(), error_message: message.map(Into::into), ..Default::default() }
}

impl Leader {
    fn is_observer_caught_up(&self, key: &ReplicaKey, now: Now) -> bool {
        self.observers.get(key).is_some_and(|progress| {
            progress.last_caught_up_ms > 0 && progress.last_fetch_wall_ms() > now.wall_ms - CAUGHT_UP_WITHIN_MS
        })
    }
}
