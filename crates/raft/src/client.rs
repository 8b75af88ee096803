//! Handles the responses to this node's requests.

use protocol::error::ErrorCode;
use protocol::messages::{
    BeginQuorumEpochResponse, EndQuorumEpochResponse, FetchResponse, FetchSnapshotResponse, UpdateRaftVoterResponse,
    VoteResponse, fetch_response, fetch_snapshot_response,
};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{LeaderEpoch, NodeId, Offset};
use storage::free_space::is_out_of_space;

use crate::control;
use crate::effect::{Failure, Response};
use crate::peers::RequestToken;
use crate::quorum::Quorum;
use crate::role::Role;
use crate::server::single;
use crate::state_machine::FrozenSnapshot;
use crate::types::{Endpoint, Endpoints, METADATA_PARTITION, METADATA_TOPIC, METADATA_TOPIC_ID, OffsetAndEpoch};

/// Whether the next request to the peer may be sent at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerAction {
    Ready,
    BackOff,
    /// The peer denied authorization.
    Denied,
}

/// The fields that all quorum responses share.
struct ResponseStatus {
    error: ErrorCode,
    leader: Option<NodeId>,
    epoch: LeaderEpoch,
    endpoints: Endpoints,
}

impl Quorum {
    /// Handles a response or a failed request. Responses to abandoned requests are ignored.
    pub fn on_response(&mut self, token: RequestToken, result: Result<Response<'_>, Failure>, now: Now) {
        if self.is_stopped || self.has_failed() {
            return;
        }
        let Some(from) = self.peers.awaiting(token) else {
            tracing::trace!(?token, "late answer");
            return self.turn(now);
        };
        let action = match result {
            Ok(response) => self.handle(from, response, now),
            Err(failure) => self.on_failure(from, token, failure, now),
        };
        match action {
            PeerAction::Denied => self.peers.on_denied(token, now.mono_ms),
            _ => self.peers.on_result(token, action == PeerAction::Ready, now.mono_ms),
        }
        self.turn(now);
    }

    fn on_failure(&mut self, from: NodeId, token: RequestToken, failure: Failure, now: Now) -> PeerAction {
        tracing::debug!(peer = from.0, ?failure, "request failed");
        // If this was the ApiVersions request to a new voter, the voter change fails.
        self.on_new_voter_versions(from, None, now);
        if failure == Failure::UnsupportedVersion && matches!(self.role, Role::Prospective(_)) {
            // The voter does not support PreVote, so the election proceeds as before KIP-996.
            self.become_candidate(now);
            return PeerAction::Ready;
        }
        if matches!(self.role, Role::Prospective(_)) && !self.is_founding() {
            self.voter_search.on_failure(from, now.mono_ms);
        }
        if failure == Failure::Refused && matches!(self.role, Role::Prospective(_)) && self.is_founding() {
            self.on_founder_absent(from, now);
        } else if failure == Failure::Refused && matches!(self.role, Role::Candidate(_)) {
            // A node that is down cannot grant its vote.
            self.count_vote(from, false, now);
        }
        if matches!(failure, Failure::Disconnected | Failure::Refused) {
            self.peers.on_result(token, false, now.mono_ms);
            self.on_connection_failed(from, failure == Failure::Refused, now);
        }
        PeerAction::BackOff
    }

    fn handle(&mut self, from: NodeId, response: Response<'_>, now: Now) -> PeerAction {
        let tags = match &response {
            Response::Vote(response) => &response.unknown_tags,
            Response::BeginQuorumEpoch(response) => &response.unknown_tags,
            Response::EndQuorumEpoch(response) => &response.unknown_tags,
            Response::Fetch(response) => &response.unknown_tags,
            _ => &UnknownTags::default(),
        };
        if self.refuses_history(tags, now) {
            self.count_vote(from, false, now);
            return PeerAction::BackOff;
        }
        self.stop_if_superseded(tags);
        match response {
            _ if self.has_failed() => PeerAction::BackOff,
            Response::Vote(response) => self.on_vote_response(from, &response, now),
            Response::BeginQuorumEpoch(response) => self.on_begin_response(&response, now),
            Response::EndQuorumEpoch(response) => self.on_end_response(from, &response, now),
            Response::Fetch(response) => self.on_fetch_response(&response, now),
            Response::FetchSnapshot(response) => self.on_fetch_snapshot_response(&response, now),
            Response::UpdateRaftVoter(response) => self.on_update_voter_response(&response, now),
            Response::AddRaftVoter(response) => self.on_join_response(response.error_code, now),
            Response::RemoveRaftVoter(response) => self.on_join_response(response.error_code, now),
            Response::ApiVersions(response) => {
                self.on_new_voter_versions(from, Some(&response), now);
                PeerAction::Ready
            }
        }
    }

    /// Handles the epoch and leader of a response (Kafka's `maybeHandleCommonResponse`). Returns `None` if the caller
    /// should process the rest.
    fn handle_common(&mut self, status: ResponseStatus, now: Now) -> Option<PeerAction> {
        let ResponseStatus { error, leader, epoch, endpoints } = status;
        // A node that has led had records, even if its directory is empty now.
        self.guards.has_seen_history |= leader == Some(self.cfg.node_id);
        let stale_request = matches!(error, ErrorCode::FencedLeaderEpoch | ErrorCode::NotLeaderOrFollower);
        // DIFFERS: a quorum member backs off after a response that told it nothing new, or that came from a different
        // voter than it addressed. Kafka retries at once, as fast as the network allows.
        if epoch < self.epoch || error == ErrorCode::UnknownLeaderEpoch {
            leader.into_iter().for_each(|leader| self.on_outdated_leader(leader, epoch, now));
            return Some(PeerAction::BackOff);
        }
        let before = (self.epoch, self.role.name());
        if epoch > self.epoch || stale_request {
            self.maybe_transition(leader, epoch, endpoints, now);
            let learnt = before != (self.epoch, self.role.name());
            return Some(if learnt { PeerAction::Ready } else { PeerAction::BackOff });
        }
        // A node that has lost files may know the leader without its address, or may have led this epoch itself.
        let seeks_leader = self.leader_and_epoch().leader.is_none() || matches!(self.role, Role::Unattached(_));
        if seeks_leader && leader.is_some_and(|leader| leader != self.cfg.node_id) {
            // An observer may find the leader and get its first records in the same answer.
            self.maybe_transition(leader, epoch, endpoints, now);
            return match self.role {
                Role::Follower(_) => (error != ErrorCode::None).then_some(PeerAction::Ready),
                _ => Some(PeerAction::BackOff),
            };
        }
        match error {
            ErrorCode::BrokerNotAvailable | ErrorCode::InvalidVoterKey => Some(PeerAction::BackOff),
            _ => None,
        }
    }

    fn unexpected(&self, error: ErrorCode, api: &str) -> PeerAction {
        if error == ErrorCode::InconsistentClusterId {
            // The owner logs this with both cluster ids.
            tracing::debug!(api, "the peer belongs to another cluster");
            return PeerAction::BackOff;
        }
        // Kafka stops on INVALID_REQUEST and CLUSTER_AUTHORIZATION_FAILED. An operator can fix the latter while the
        // node runs, and the owner reports it.
        if error == ErrorCode::ClusterAuthorizationFailed {
            return PeerAction::Denied;
        }
        tracing::error!(error = error.name(), api, "unexpected error in a response of the quorum");
        PeerAction::BackOff
    }

    fn on_vote_response(&mut self, from: NodeId, response: &VoteResponse<'_>, now: Now) -> PeerAction {
        let top = ErrorCode::from_i16(response.error_code);
        if top == ErrorCode::UnsupportedVersion && matches!(self.role, Role::Prospective(_)) {
            self.become_candidate(now);
            return PeerAction::Ready;
        }
        if top != ErrorCode::None {
            return self.unexpected(top, "Vote");
        }
        let topic = single(&response.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return PeerAction::BackOff;
        };
        let error = ErrorCode::from_i16(partition.error_code);
        if error == ErrorCode::InvalidVoterKey {
            self.voter_search.begin(from);
        }
        let leader = leader_id(partition.leader_id);
        let nodes = response.node_endpoints.iter().map(|n| (n.node_id, n.host.as_ref(), i32::from(n.port)));
        let endpoints = self.endpoints_of(leader, nodes);
        let epoch = LeaderEpoch(partition.leader_epoch);
        if let Some(action) = self.handle_common(ResponseStatus { error, leader, epoch, endpoints }, now) {
            return action;
        }
        if error != ErrorCode::None {
            return self.unexpected(error, "Vote");
        }
        self.voter_search.on_answer(from);
        // Only a voter with records rejects the PreVote of an empty one.
        self.guards.has_seen_history |= !partition.vote_granted && matches!(self.role, Role::Prospective(_));
        self.count_vote(from, partition.vote_granted, now);
        PeerAction::Ready
    }

    /// A VoteResponse does not say whether it answers a PreVote. That is safe because a role change drops all pending
    /// requests.
    fn count_vote(&mut self, from: NodeId, granted: bool, now: Now) {
        let (is_founding, may_stand) = (self.is_founding(), self.may_stand());
        match &mut self.role {
            Role::Prospective(prospective) => {
                prospective.tally.record(from, granted);
                // Two voters with new disks must not overrule a third that has records.
                let has_all = prospective.tally.unrecorded().all(|voter| prospective.absent.contains(&voter.id));
                if prospective.tally.is_granted() && may_stand && (has_all || !is_founding) {
                    self.become_candidate(now);
                } else if prospective.tally.is_rejected() {
                    self.on_pre_vote_lost(now);
                }
            }
            Role::Candidate(candidate) => {
                candidate.tally.record(from, granted);
                if candidate.tally.is_granted() {
                    self.become_leader(now);
                } else if candidate.tally.is_rejected() || self.depends_on_silent_voter(now) {
                    self.on_vote_lost(now);
                }
            }
            _ => {}
        }
    }

    /// A voter that has not started yet does not delay a new cluster.
    fn on_founder_absent(&mut self, id: NodeId, now: Now) {
        if let Role::Prospective(prospective) = &mut self.role {
            prospective.absent.insert(id);
        }
        self.count_vote(self.cfg.node_id, true, now);
    }

    fn on_begin_response(&mut self, response: &BeginQuorumEpochResponse<'_>, now: Now) -> PeerAction {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            return self.unexpected(top, "BeginQuorumEpoch");
        }
        let topic = single(&response.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return PeerAction::BackOff;
        };
        let error = ErrorCode::from_i16(partition.error_code);
        let leader = leader_id(partition.leader_id);
        let nodes = response.node_endpoints.iter().map(|n| (n.node_id, n.host.as_ref(), i32::from(n.port)));
        let endpoints = self.endpoints_of(leader, nodes);
        let epoch = LeaderEpoch(partition.leader_epoch);
        if let Some(action) = self.handle_common(ResponseStatus { error, leader, epoch, endpoints }, now) {
            return action;
        }
        match error {
            ErrorCode::None => PeerAction::Ready,
            error => self.unexpected(error, "BeginQuorumEpoch"),
        }
    }

    fn on_end_response(&mut self, from: NodeId, response: &EndQuorumEpochResponse<'_>, now: Now) -> PeerAction {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            return self.unexpected(top, "EndQuorumEpoch");
        }
        let topic = single(&response.topics).filter(|topic| topic.topic_name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return PeerAction::BackOff;
        };
        let error = ErrorCode::from_i16(partition.error_code);
        let leader = leader_id(partition.leader_id);
        let nodes = response.node_endpoints.iter().map(|n| (n.node_id, n.host.as_ref(), i32::from(n.port)));
        let endpoints = self.endpoints_of(leader, nodes);
        let epoch = LeaderEpoch(partition.leader_epoch);
        if let Some(action) = self.handle_common(ResponseStatus { error, leader, epoch, endpoints }, now) {
            return action;
        }
        if error != ErrorCode::None {
            return self.unexpected(error, "EndQuorumEpoch");
        }
        if let Role::Resigned(resigned) = &mut self.role {
            resigned.unacknowledged.remove(&from);
        }
        PeerAction::Ready
    }

    fn on_fetch_response(&mut self, response: &FetchResponse<'_>, now: Now) -> PeerAction {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            return self.unexpected(top, "Fetch");
        }
        let is_ours = |topic: &&fetch_response::FetchableTopicResponse<'_>| {
            topic.topic_id == METADATA_TOPIC_ID || topic.topic == METADATA_TOPIC
        };
        let topic = single(&response.responses).filter(is_ours);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition_index == METADATA_PARTITION) else {
            return PeerAction::BackOff;
        };
        let error = ErrorCode::from_i16(partition.error_code);
        let leader = leader_id(partition.current_leader.leader_id);
        let nodes = response.node_endpoints.iter().map(|n| (n.node_id, n.host.as_ref(), n.port));
        let endpoints = self.endpoints_of(leader, nodes);
        let epoch = LeaderEpoch(partition.current_leader.leader_epoch);
        if let Some(action) = self.handle_common(ResponseStatus { error, leader, epoch, endpoints }, now) {
            return action;
        }
        if error != ErrorCode::None {
            return self.unexpected(error, "Fetch");
        }
        if !matches!(self.role, Role::Follower(_)) {
            return PeerAction::Ready;
        }
        match self.take_fetched(partition, now) {
            Ok(action) => {
                if action == PeerAction::Ready {
                    self.guards.on_contact(self.epoch, now);
                    self.on_fetch_success(now);
                }
                action
            }
            // A truncation or a download could not begin, and the leader repeats its answer.
            Err(error) if is_out_of_space(&error) => PeerAction::BackOff,
            Err(error) => {
                self.fail(format!("cannot write the metadata log: {error}"));
                PeerAction::BackOff
            }
        }
    }

    fn take_fetched(&mut self, partition: &fetch_response::PartitionData<'_>, now: Now) -> std::io::Result<PeerAction> {
        if self.on_compared(partition) {
            return Ok(PeerAction::Ready);
        }
        let diverging = &partition.diverging_epoch;
        let snapshot = &partition.snapshot_id;
        if diverging.epoch >= 0 {
            let end = OffsetAndEpoch::from_wire(diverging.end_offset, diverging.epoch);
            return self.truncate_diverged(end, now);
        }
        if snapshot.epoch >= 0 || snapshot.end_offset >= 0 {
            let id = OffsetAndEpoch::from_wire(snapshot.end_offset, snapshot.epoch);
            if !id.epoch.is_known() || !id.offset.is_known() {
                tracing::error!(%id, "the leader names an impossible snapshot");
                return Ok(PeerAction::BackOff);
            }
            // A snapshot that contains this node's committed records has neither a lower offset nor a lower epoch.
            let committed = self.memory.committed;
            if id.offset < committed || id.epoch < self.log.epoch_at(committed - 1) {
                self.on_other_history(&format!(
                    "goes on from a snapshot at offset {} in epoch {}",
                    id.offset, id.epoch
                ));
                return Ok(PeerAction::BackOff);
            }
            return self.begin_download(id);
        }
        let records = partition.records.as_ref().map_or(&[][..], |records| records.bytes());
        let fetched_from = self.log.end().offset;
        if !records.is_empty() && !self.append_as_follower(records, now)? {
            return Ok(PeerAction::BackOff);
        }
        let high_watermark = Offset(partition.high_watermark);
        self.on_follower_high_watermark(high_watermark);
        // The log is flushed before each fetch, so it has these records on disk.
        if (Offset::ZERO..=fetched_from).contains(&high_watermark) && self.memory.gap.is_some() {
            self.close_gap();
        }
        Ok(PeerAction::Ready)
    }

    fn on_fetch_success(&mut self, now: Now) {
        self.voter_search.on_leader_found();
        let timeout_ms = self.cfg.fetch_timeout_ms;
        if let Role::Follower(follower) = &mut self.role {
            follower.postpone_fetch_timeout(now.mono_ms + timeout_ms);
            follower.has_fetched = true;
            follower.evidence = crate::role::Evidence::None;
            follower.silent_until_ms = i64::MIN;
        }
    }

    /// Truncates a log that has diverged from the leader's, to the last offset at which they may still match.
    fn truncate_diverged(&mut self, end: OffsetAndEpoch, now: Now) -> std::io::Result<PeerAction> {
        let to = self.log.common_end(end);
        if to < self.committed.max(self.memory.committed) {
            self.on_other_history(&format!("differs from offset {to} on"));
            return Ok(PeerAction::BackOff);
        }
        // The truncation would run the directory's backlog while it holds the node. The leader repeats its answer.
        if self.memory.has_pending_sync() {
            return Ok(PeerAction::BackOff);
        }
        self.log.truncate_to(to, now)?;
        self.history.truncate_new(to);
        tracing::info!(to = to.0, leader_end = %end, "metadata log truncated to agree with the leader's");
        Ok(PeerAction::Ready)
    }

    fn begin_download(&mut self, id: OffsetAndEpoch) -> std::io::Result<PeerAction> {
        if self.log.snapshots.contains(id) {
            tracing::info!(%id, "the leader offers a snapshot that is here already");
            return Ok(PeerAction::BackOff);
        }
        let part = self.log.snapshots.begin(id)?;
        if let Role::Follower(follower) = &mut self.role {
            tracing::info!(%id, leader = follower.leader.0, "downloading a snapshot");
            if let Some(old) = follower.download.replace(part) {
                old.discard();
            }
        }
        Ok(PeerAction::Ready)
    }

    /// False if the leader sent something that cannot be appended.
    fn append_as_follower(&mut self, records: &[u8], now: Now) -> std::io::Result<bool> {
        let from = self.log.end().offset;
        if let Err(reason) = self.log.append_as_follower(records, self.epoch, now)? {
            tracing::error!(reason, from = from.0, "the leader sent records that do not continue the local log");
            if self.log.end().offset == from {
                return Ok(false);
            }
        }
        self.log.load_history(&mut self.history, Some(from))?;
        Ok(true)
    }

    fn on_follower_high_watermark(&mut self, leader_high_watermark: Offset) {
        if !leader_high_watermark.is_known() {
            return;
        }
        let high_watermark = leader_high_watermark.min(self.log.end().offset);
        if self.high_watermark.is_some_and(|known| known > high_watermark) {
            tracing::error!(
                known = self.high_watermark.map(|known| known.0),
                high_watermark = high_watermark.0,
                "the leader's high watermark went back"
            );
            return;
        }
        self.high_watermark = Some(high_watermark);
    }

    fn on_fetch_snapshot_response(&mut self, response: &FetchSnapshotResponse<'_>, now: Now) -> PeerAction {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            return self.unexpected(top, "FetchSnapshot");
        }
        let topic = single(&response.topics).filter(|topic| topic.name == METADATA_TOPIC);
        let partition = topic.and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.index == METADATA_PARTITION) else { return PeerAction::BackOff };
        let error = ErrorCode::from_i16(partition.error_code);
        let leader = leader_id(partition.current_leader.leader_id);
        let nodes = response.node_endpoints.iter().map(|n| (n.node_id, n.host.as_ref(), i32::from(n.port)));
        let endpoints = self.endpoints_of(leader, nodes);
        let epoch = LeaderEpoch(partition.current_leader.leader_epoch);
        if let Some(action) = self.handle_common(ResponseStatus { error, leader, epoch, endpoints }, now) {
            return action;
        }
        let Role::Follower(follower) = &mut self.role else { return PeerAction::Ready };
        let id = OffsetAndEpoch::from_wire(partition.snapshot_id.end_offset, partition.snapshot_id.epoch);
        let is_gone = error == ErrorCode::SnapshotNotFound || !id.offset.is_known() || !id.epoch.is_known();
        if is_gone || error != ErrorCode::None {
            // The leader has a newer snapshot by now, and the next fetch returns its id.
            if let Some(part) = follower.download.take() {
                tracing::info!(id = %part.id(), error = error.name(), "the leader cannot serve the snapshot");
                part.discard();
            }
            if !is_gone {
                return self.unexpected(error, "FetchSnapshot");
            }
            self.on_fetch_success(now);
            return PeerAction::Ready;
        }
        let is_next = |part: &crate::snapshot::SnapshotPart| {
            part.id() == id && i64::try_from(part.size()) == Ok(partition.position)
        };
        if !follower.download.as_ref().is_some_and(is_next) {
            tracing::error!(%id, position = partition.position, "the leader sent a snapshot chunk that was not requested");
            return PeerAction::BackOff;
        }
        match self.take_chunk(partition) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                tracing::error!(%id, %error, "the leader has sent a damaged snapshot; this node asks again");
                return PeerAction::Denied;
            }
            Err(error) if is_out_of_space(&error) => {
                tracing::error!(%id, %error, "the disk has no space for the leader's snapshot; this node asks again");
                if let Role::Follower(follower) = &mut self.role {
                    follower.download.take().into_iter().for_each(|part| part.discard());
                }
                return PeerAction::Denied;
            }
            Err(error) => {
                self.fail(format!("cannot install a snapshot: {error}"));
                return PeerAction::BackOff;
            }
        }
        self.on_fetch_success(now);
        PeerAction::Ready
    }

    /// Appends a chunk to the snapshot. The last chunk completes it.
    fn take_chunk(&mut self, partition: &fetch_snapshot_response::PartitionSnapshot<'_>) -> std::io::Result<()> {
        let Role::Follower(follower) = &mut self.role else { return Ok(()) };
        let Some(part) = &mut follower.download else { return Ok(()) };
        part.append(partition.unaligned_records.bytes())?;
        if i64::try_from(part.size()) != Ok(partition.size) {
            return Ok(());
        }
        if let Some(part) = follower.download.take() {
            let lineage = match part.read() {
                Ok(bytes) => control::snapshot_lineage(&bytes),
                Err(error) => {
                    part.discard();
                    return Err(error);
                }
            };
            if let Some(range) = lineage.gap_at(self.memory.changed_end - 1) {
                part.discard();
                self.on_other_history(&format!("was recovered from a copy that ends at offset {}", range.start));
                return Ok(());
            }
            self.downloaded = Some(FrozenSnapshot { id: part.id(), size: part.size(), work: part.freeze()? });
        }
        Ok(())
    }

    /// Restarts the log at the end of a downloaded snapshot that is now on disk.
    pub(crate) fn install_snapshot(&mut self, id: OffsetAndEpoch, size: u64, now: Now) -> std::io::Result<()> {
        self.log.snapshots.add(id, size);
        self.log.restart_at_latest_snapshot(now)?;
        self.log.load_history(&mut self.history, None)?;
        self.on_follower_high_watermark(id.offset);
        tracing::info!(%id, size, "snapshot downloaded; the log restarts at its end");
        Ok(())
    }

    fn on_update_voter_response(&mut self, response: &UpdateRaftVoterResponse<'_>, now: Now) -> PeerAction {
        let error = ErrorCode::from_i16(response.error_code);
        let current = &response.current_leader;
        let leader = leader_id(current.leader_id);
        let nodes = [(current.leader_id, current.host.as_ref(), current.port)];
        let endpoints = self.endpoints_of(leader, nodes.into_iter().filter(|(_, host, _)| !host.is_empty()));
        let status = ResponseStatus { error, leader, epoch: LeaderEpoch(current.leader_epoch), endpoints };
        if let Some(action) = self.handle_common(status, now) {
            return action;
        }
        if !matches!(error, ErrorCode::None | ErrorCode::UnsupportedVersion) {
            return self.unexpected(error, "UpdateRaftVoter");
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.has_updated_leader = true;
            self.on_fetch_success(now);
        }
        PeerAction::Ready
    }

    fn on_join_response(&mut self, error: i16, now: Now) -> PeerAction {
        match self.on_joined(ErrorCode::from_i16(error), now) {
            true => PeerAction::Ready,
            false => PeerAction::BackOff,
        }
    }

    /// Finds the leader's endpoint in a response and stores it under this node's listener name.
    fn endpoints_of<'n>(
        &self,
        leader: Option<NodeId>,
        mut nodes: impl Iterator<Item = (i32, &'n str, i32)>,
    ) -> Endpoints {
        let found = leader.and_then(|leader| nodes.find(|(id, _, _)| NodeId(*id) == leader));
        match found.and_then(|(_, host, port)| Some((host, u16::try_from(port).ok()?))) {
            Some((host, port)) => Endpoints::one(&self.cfg.listener_name, Endpoint::new(host, port)),
            None => Endpoints::default(),
        }
    }
}

fn leader_id(id: i32) -> Option<NodeId> {
    (id >= 0).then_some(NodeId(id))
}
