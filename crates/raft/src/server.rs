//! Handles the election requests Vote, BeginQuorumEpoch and EndQuorumEpoch.
//!
//! The checks, their order and the error codes match Kafka's `KafkaRaftClient.handle…Request`. A Java peer treats
//! INVALID_REQUEST as a bug and stops, so a well-formed request must never get that error.

use protocol::error::ErrorCode;
use protocol::messages::{
    BeginQuorumEpochRequest, BeginQuorumEpochResponse, EndQuorumEpochRequest, EndQuorumEpochResponse, VoteRequest,
    VoteResponse, begin_quorum_epoch_response, end_quorum_epoch_response, vote_response,
};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::effect::RequestContext;
use crate::election::{Ballot, can_grant_unattached, successor_backoff_ms};
use crate::quorum::Quorum;
use crate::role::Role;
use crate::types::{Endpoint, Endpoints, METADATA_PARTITION, METADATA_TOPIC, OffsetAndEpoch, ReplicaKey};

/// Returns the only element of `items`. The schemas allow several topics and partitions, but there is only one log.
pub(crate) fn single<T>(items: &[T]) -> Option<&T> {
    match items {
        [item] => Some(item),
        _ => None,
    }
}

impl Quorum {
    pub fn on_vote(&mut self, ctx: RequestContext<'_>, request: &VoteRequest<'_>, now: Now) -> VoteResponse<'static> {
        let response = self.vote(ctx, request, now);
        self.turn(now);
        if self.has_failed() {
            // A vote that could not be persisted must not be sent.
            return VoteResponse { error_code: ErrorCode::UnknownServerError.into(), ..Default::default() };
        }
        response
    }

    fn vote(&mut self, ctx: RequestContext<'_>, request: &VoteRequest<'_>, now: Now) -> VoteResponse<'static> {
        let top_level = |error: ErrorCode| VoteResponse { error_code: error.into(), ..Default::default() };
        if !self.is_own_cluster(request.cluster_id.as_deref()) {
            return top_level(ErrorCode::InconsistentClusterId);
        }
        let topic = single(&request.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return top_level(ErrorCode::InvalidRequest);
        };
        // A candidate has bumped its epoch and a Prospective has not, so only a PreVote can have records of the
        // request's epoch.
        let (candidate, epoch) = (NodeId(partition.replica_id), LeaderEpoch(partition.replica_epoch));
        let end = OffsetAndEpoch::from_wire(partition.last_offset, partition.last_offset_epoch);
        let is_illegal_epoch = if partition.pre_vote { end.epoch > epoch } else { end.epoch >= epoch };
        if !end.offset.is_known() || !end.epoch.is_known() || is_illegal_epoch {
            return self.vote_response(ctx, ErrorCode::InvalidRequest, false);
        }
        if self.refuses_history(&request.unknown_tags, now) || self.is_superseded_by(&request.unknown_tags) {
            return self.vote_response(ctx, ErrorCode::None, false);
        }
        self.guards.has_seen_history |= end.offset > Offset::ZERO && self.memory.gap.is_some();
        if let Some(error) = self.refuse_voter_request(candidate, epoch) {
            return self.vote_response(ctx, error, false);
        }
        if epoch > self.epoch {
            self.become_unattached(epoch, None, now);
        }
        if !self.is_addressee(NodeId(request.voter_id), partition.voter_directory_id) {
            return self.vote_response(ctx, ErrorCode::InvalidVoterKey, false);
        }
        let ballot = Ballot {
            candidate: ReplicaKey::new(candidate, partition.replica_directory_id),
            pre_vote: partition.pre_vote,
            log_is_up_to_date: end >= self.log.end() || self.cfg.planted.vote_ignores_log.is_on(),
        };
        let granted = self.may_vote() && self.can_grant(&ballot, now);
        if granted && ballot.pre_vote {
            self.delay_own_election(now);
        } else if granted {
            if end.offset == Offset::ZERO {
                self.close_gap();
            }
            self.give_vote(ballot.candidate, now);
        }
        tracing::info!(candidate = %ballot.candidate, epoch = epoch.0, pre_vote = ballot.pre_vote, granted, "vote");
        self.vote_response(ctx, ErrorCode::None, granted)
    }

    fn can_grant(&self, ballot: &Ballot, now: Now) -> bool {
        match &self.role {
            Role::Unattached(r) => can_grant_unattached(r.leader, r.voted, ballot),
            Role::Prospective(r) => can_grant_unattached(r.leader, r.voted, ballot),
            // DIFFERS: a follower grants a PreVote once its fetch timeout has passed, even as an observer. Kafka's
            // observer stays with a leader that is long gone. If it is a voter but does not know that yet, the election
            // may lack exactly its PreVote.
            Role::Follower(r) => {
                let hears_leader = r.has_fetched && now.mono_ms < r.fetch_due_ms;
                ballot.pre_vote && !hears_leader && ballot.log_is_up_to_date
            }
            Role::Candidate(_) | Role::Resigned(_) => ballot.pre_vote && ballot.log_is_up_to_date,
            Role::Leader(_) => false,
        }
    }

    /// Persists the vote and gives the candidate a full election timeout to win, because its log is at least as
    /// complete as ours.
    fn give_vote(&mut self, candidate: ReplicaKey, now: Now) {
        let due = now.mono_ms + self.election_timeout();
        let is_voter = self.may_stand();
        let (voted, election_due_ms) = match &mut self.role {
            Role::Unattached(r) => (&mut r.voted, &mut r.election_due_ms),
            Role::Prospective(r) => (&mut r.voted, &mut r.election_due_ms),
            _ => panic!("only a replica without a leader votes"),
        };
        if voted.is_none() {
            *voted = Some(candidate);
            *election_due_ms = if is_voter { due } else { i64::MAX };
            self.persist();
        }
    }

    fn vote_response(&self, ctx: RequestContext<'_>, error: ErrorCode, vote_granted: bool) -> VoteResponse<'static> {
        let leader = self.election_state().leader;
        let partition = vote_response::PartitionData {
            partition_index: METADATA_PARTITION,
            error_code: error.into(),
            leader_id: leader.unwrap_or(NodeId::NONE).0,
            leader_epoch: self.epoch.0,
            vote_granted,
            ..Default::default()
        };
        let topic = vote_response::TopicData {
            topic_name: METADATA_TOPIC.into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let node = |(node_id, endpoint): (NodeId, Endpoint)| vote_response::NodeEndpoint {
            node_id: node_id.0,
            host: endpoint.host.into(),
            port: endpoint.port,
            ..Default::default()
        };
        let node_endpoints = self.leader_for(ctx, VoteResponse::NODE_ENDPOINTS_SINCE).map(node).into_iter().collect();
        VoteResponse { topics: vec![topic], node_endpoints, unknown_tags: self.lineage_tags(), ..Default::default() }
    }

    pub fn on_begin_quorum_epoch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &BeginQuorumEpochRequest<'_>,
        now: Now,
    ) -> BeginQuorumEpochResponse<'static> {
        let response = self.begin_quorum_epoch(ctx, request, now);
        self.turn(now);
        if self.has_failed() {
            return BeginQuorumEpochResponse { error_code: ErrorCode::UnknownServerError.into(), ..Default::default() };
        }
        response
    }

    fn begin_quorum_epoch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &BeginQuorumEpochRequest<'_>,
        now: Now,
    ) -> BeginQuorumEpochResponse<'static> {
        let top_level = |error: ErrorCode| BeginQuorumEpochResponse { error_code: error.into(), ..Default::default() };
        if !self.is_own_cluster(request.cluster_id.as_deref()) {
            return top_level(ErrorCode::InconsistentClusterId);
        }
        let topic = single(&request.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return top_level(ErrorCode::InvalidRequest);
        };
        let (leader, epoch) = (NodeId(partition.leader_id), LeaderEpoch(partition.leader_epoch));
        let other_history = self.refuses_history(&request.unknown_tags, now).then_some(ErrorCode::InvalidVoterKey);
        if let Some(error) = other_history.or_else(|| self.refuse_voter_request(leader, epoch)) {
            return self.begin_response(ctx, error);
        }
        let mut endpoints = Endpoints::default();
        for endpoint in &request.leader_endpoints {
            endpoints.insert(&endpoint.name, Endpoint::new(endpoint.host.clone(), endpoint.port));
        }
        self.maybe_transition(Some(leader), epoch, endpoints, now);
        let is_addressee = self.is_addressee(NodeId(request.voter_id), partition.voter_directory_id);
        self.begin_response(ctx, if is_addressee { ErrorCode::None } else { ErrorCode::InvalidVoterKey })
    }

    fn begin_response(&self, ctx: RequestContext<'_>, error: ErrorCode) -> BeginQuorumEpochResponse<'static> {
        use begin_quorum_epoch_response::{NodeEndpoint, PartitionData, TopicData};
        let partition = PartitionData {
            partition_index: METADATA_PARTITION,
            error_code: error.into(),
            leader_id: self.election_state().leader.unwrap_or(NodeId::NONE).0,
            leader_epoch: self.epoch.0,
            ..Default::default()
        };
        let topic = TopicData { topic_name: METADATA_TOPIC.into(), partitions: vec![partition], ..Default::default() };
        let node = |(node_id, endpoint): (NodeId, Endpoint)| NodeEndpoint {
            node_id: node_id.0,
            host: endpoint.host.into(),
            port: endpoint.port,
            ..Default::default()
        };
        let node_endpoints =
            self.leader_for(ctx, BeginQuorumEpochResponse::NODE_ENDPOINTS_SINCE).map(node).into_iter().collect();
        BeginQuorumEpochResponse {
            topics: vec![topic],
            node_endpoints,
            unknown_tags: self.lineage_tags_in::<BeginQuorumEpochResponse<'_>>(ctx.version),
            ..Default::default()
        }
    }

    pub fn on_end_quorum_epoch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &EndQuorumEpochRequest<'_>,
        now: Now,
    ) -> EndQuorumEpochResponse<'static> {
        let response = self.end_quorum_epoch(ctx, request, now);
        self.turn(now);
        if self.has_failed() {
            return EndQuorumEpochResponse { error_code: ErrorCode::UnknownServerError.into(), ..Default::default() };
        }
        response
    }

    fn end_quorum_epoch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &EndQuorumEpochRequest<'_>,
        now: Now,
    ) -> EndQuorumEpochResponse<'static> {
        let top_level = |error: ErrorCode| EndQuorumEpochResponse { error_code: error.into(), ..Default::default() };
        if !self.is_own_cluster(request.cluster_id.as_deref()) {
            return top_level(ErrorCode::InconsistentClusterId);
        }
        let topic = single(&request.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return top_level(ErrorCode::InvalidRequest);
        };
        let (leader, epoch) = (NodeId(partition.leader_id), LeaderEpoch(partition.leader_epoch));
        let other_history = self.refuses_history(&request.unknown_tags, now).then_some(ErrorCode::InvalidVoterKey);
        if let Some(error) = other_history.or_else(|| self.refuse_voter_request(leader, epoch)) {
            return self.end_response(ctx, error);
        }
        let mut endpoints = Endpoints::default();
        for endpoint in &request.leader_endpoints {
            endpoints.insert(&endpoint.name, Endpoint::new(endpoint.host.clone(), endpoint.port));
        }
        self.maybe_transition(Some(leader), epoch, endpoints, now);
        // Version 0 has ids only.
        let successors: Vec<ReplicaKey> = if partition.preferred_candidates.is_empty() {
            partition.preferred_successors.iter().map(|&id| ReplicaKey { id: NodeId(id), directory_id: None }).collect()
        } else {
            let key = |c: &protocol::messages::end_quorum_epoch_request::ReplicaInfo| {
                ReplicaKey::new(NodeId(c.candidate_id), c.candidate_directory_id)
            };
            partition.preferred_candidates.iter().map(key).collect()
        };
        let own = self.cfg.key();
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == leader
        {
            let position = successors.iter().position(|key| key.admits(&own)).unwrap_or(successors.len());
            let wait = successor_backoff_ms(position, successors.len(), self.cfg.election_backoff_max_ms);
            (follower.fetch_due_ms, follower.leader_has_resigned) = (now.mono_ms + wait, true);
        }
        self.end_response(ctx, ErrorCode::None)
    }

    fn end_response(&self, ctx: RequestContext<'_>, error: ErrorCode) -> EndQuorumEpochResponse<'static> {
        use end_quorum_epoch_response::{NodeEndpoint, PartitionData, TopicData};
        let partition = PartitionData {
            partition_index: METADATA_PARTITION,
            error_code: error.into(),
            leader_id: self.election_state().leader.unwrap_or(NodeId::NONE).0,
            leader_epoch: self.epoch.0,
            ..Default::default()
        };
        let topic = TopicData { topic_name: METADATA_TOPIC.into(), partitions: vec![partition], ..Default::default() };
        let node = |(node_id, endpoint): (NodeId, Endpoint)| NodeEndpoint {
            node_id: node_id.0,
            host: endpoint.host.into(),
            port: endpoint.port,
            ..Default::default()
        };
        let node_endpoints =
            self.leader_for(ctx, EndQuorumEpochResponse::NODE_ENDPOINTS_SINCE).map(node).into_iter().collect();
        let unknown_tags = self.lineage_tags_in::<EndQuorumEpochResponse<'_>>(ctx.version);
        EndQuorumEpochResponse { topics: vec![topic], node_endpoints, unknown_tags, ..Default::default() }
    }

    // Checks and views that the requests share.

    /// A request without a cluster id is accepted.
    pub(crate) fn is_own_cluster(&self, cluster_id: Option<&str>) -> bool {
        cluster_id.is_none_or(|id| id == self.cfg.cluster_id)
    }

    /// `validateVoterOnlyRequest`.
    fn refuse_voter_request(&self, replica_id: NodeId, epoch: LeaderEpoch) -> Option<ErrorCode> {
        if epoch < self.epoch {
            Some(ErrorCode::FencedLeaderEpoch)
        } else if !replica_id.is_known() {
            Some(ErrorCode::InvalidRequest)
        } else {
            None
        }
    }

    /// `validateLeaderOnlyRequest`.
    pub(crate) fn refuse_leader_request(&self, epoch: LeaderEpoch) -> Option<ErrorCode> {
        if epoch < self.epoch {
            Some(ErrorCode::FencedLeaderEpoch)
        } else if epoch > self.epoch {
            Some(ErrorCode::UnknownLeaderEpoch)
        } else if !self.is_leader() {
            Some(ErrorCode::NotLeaderOrFollower)
        } else if self.is_stopped {
            Some(ErrorCode::BrokerNotAvailable)
        } else {
            None
        }
    }

    /// Whether the request is addressed to this replica. Older versions name no recipient.
    fn is_addressee(&self, voter_id: NodeId, voter_directory_id: Uuid) -> bool {
        !voter_id.is_known() || ReplicaKey::new(voter_id, voter_directory_id).admits(&self.cfg.key())
    }

    /// Returns the leader's endpoint on the listener that received the request, if the request version is at least
    /// `since`.
    pub(crate) fn leader_for(&self, ctx: RequestContext<'_>, since: i16) -> Option<(NodeId, Endpoint)> {
        let leader = self.election_state().leader.filter(|_| ctx.version >= since)?;
        Some((leader, self.leader_endpoints().get(ctx.listener)?.clone()))
    }

    /// Changes the role if a message reveals a new leader or epoch (Kafka's `maybeTransition`). If the message has no
    /// endpoints, those of the voter set are used.
    pub(crate) fn maybe_transition(
        &mut self,
        leader: Option<NodeId>,
        epoch: LeaderEpoch,
        endpoints: Endpoints,
        now: Now,
    ) {
        let known = self.leader_and_epoch().leader;
        if leader == Some(self.cfg.node_id) {
            if !self.is_leader() {
                // Kafka stops here. The case is harmless when a former leader restarts with an empty disk.
                tracing::debug!(
                    epoch = epoch.0,
                    own_epoch = self.epoch.0,
                    "a peer names this node as the leader, but it is not"
                );
            }
            return;
        }
        if epoch == self.epoch && leader.is_some() && known.is_some() && leader != known {
            // Two leaders in one epoch mean that a node lost its election state. Kafka stops; this node keeps the
            // leader that it knows.
            tracing::error!(epoch = epoch.0, ?leader, ?known, "a second leader in the same epoch is ignored");
            return;
        }
        let Some(leader) = leader else {
            if epoch > self.epoch {
                self.become_unattached(epoch, None, now);
            }
            return;
        };
        let endpoints = if endpoints.is_empty() { self.history.voters().endpoints(leader) } else { endpoints };
        let is_reachable = endpoints.get(&self.cfg.listener_name).is_some();
        let is_news = known.is_none() || endpoints.len() > self.leader_endpoints().len();
        if epoch > self.epoch && !is_reachable {
            self.become_unattached(epoch, Some(leader), now);
        } else if is_reachable && (epoch > self.epoch || (epoch == self.epoch && is_news)) {
            self.become_follower(epoch, leader, endpoints, now);
        }
    }
}
