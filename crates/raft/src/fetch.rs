//! Handles Fetch and FetchSnapshot, with which replicas copy the leader's log.

use protocol::error::ErrorCode;
use protocol::messages::{
    FetchRequest, FetchResponse, FetchSnapshotRequest, FetchSnapshotResponse, fetch_request, fetch_response,
    fetch_snapshot_request, fetch_snapshot_response,
};
use protocol::time::Now;
use protocol::wire::Records;
use protocol::{LeaderEpoch, NodeId, Offset};

use crate::config::BATCH_BYTES_MAX;
use crate::effect::{Effect, FetchToken, RequestContext};
use crate::log::Validity;
use crate::quorum::Quorum;
use crate::role::Role;
use crate::server::single;
use crate::snapshot::BOOTSTRAP_SNAPSHOT_ID;
use crate::types::{Endpoint, METADATA_PARTITION, METADATA_TOPIC, METADATA_TOPIC_ID, OffsetAndEpoch, ReplicaKey};

/// The maximum number of waiting fetches, at about 150 bytes each. Further fetches are answered at once.
const WAITERS_MAX: usize = 10_000;
/// Longest wait that a fetch may ask for.
const WAIT_MS_MAX: i32 = 60_000;

/// A fetch that waits for new data. It keeps the request's fields, because the log is validated again when it
/// completes.
#[derive(Debug)]
pub(crate) struct FetchWaiter {
    fetch: Fetch,
    pub(crate) due_ms: i64,
}

#[derive(Clone, Debug)]
struct Fetch {
    version: i16,
    listener: String,
    replica: ReplicaKey,
    epoch: LeaderEpoch,
    offset: Offset,
    last_epoch: LeaderEpoch,
    /// The replica's high watermark, or `Offset::MAX` if it does not send one (KIP-1166).
    high_watermark: Offset,
    max_bytes: i32,
}

/// The content of a fetch response, apart from the leader information.
#[derive(Debug)]
struct FetchResult {
    error: ErrorCode,
    validity: Validity,
    records: Vec<u8>,
    high_watermark: Option<Offset>,
}

impl FetchResult {
    fn error(error: ErrorCode) -> Self {
        Self { error, validity: Validity::Valid, records: Vec::new(), high_watermark: None }
    }
}

impl Quorum {
    /// Returns `None` if the fetch must wait. Its response then arrives as [`Effect::FetchDone`] with the same token.
    pub fn on_fetch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &FetchRequest<'_>,
        token: FetchToken,
        now: Now,
    ) -> Option<FetchResponse<'static>> {
        let response = self.start_fetch(ctx, request, token, now);
        self.turn(now);
        response
    }

    /// Drops a waiting fetch whose connection has closed.
    pub fn forget_fetch(&mut self, token: FetchToken) {
        self.waiters.remove(&token);
    }

    fn start_fetch(
        &mut self,
        ctx: RequestContext<'_>,
        request: &FetchRequest<'_>,
        token: FetchToken,
        now: Now,
    ) -> Option<FetchResponse<'static>> {
        let top_level = |error: ErrorCode| FetchResponse { error_code: error.into(), ..Default::default() };
        if self.has_failed() {
            return Some(top_level(ErrorCode::UnknownServerError));
        }
        if !self.is_own_cluster(request.cluster_id.as_deref()) {
            return Some(top_level(ErrorCode::InconsistentClusterId));
        }
        let is_ours = |topic: &&fetch_request::FetchTopic<'_>| match ctx.version {
            ..fetch_request::FetchTopic::TOPIC_ID_SINCE => topic.topic == METADATA_TOPIC,
            _ => topic.topic_id == METADATA_TOPIC_ID,
        };
        let partition = single(&request.topics).filter(is_ours).and_then(|topic| single(&topic.partitions));
        let Some(partition) = partition.filter(|p| p.partition == METADATA_PARTITION) else {
            return Some(top_level(ErrorCode::InvalidRequest));
        };
        let fetch = Fetch::new(ctx, request, partition);
        let is_valid = request.max_wait_ms >= 0
            && fetch.offset.is_known()
            && fetch.last_epoch.is_known()
            && fetch.last_epoch <= fetch.epoch;
        if !is_valid {
            return Some(self.fetch_response(&fetch, FetchResult::error(ErrorCode::InvalidRequest)));
        }
        let answer = self.try_fetch(&fetch, Some(now));
        let has_update = answer.error != ErrorCode::None
            || !answer.records.is_empty()
            || answer.validity != Validity::Valid
            // KIP-1166: a replica with an outdated high watermark gets the new one without waiting.
            || fetch.high_watermark < answer.high_watermark.unwrap_or(Offset::NONE);
        if has_update || request.max_wait_ms == 0 || self.waiters.len() >= WAITERS_MAX {
            return Some(self.fetch_response(&fetch, answer));
        }
        let due_ms = now.mono_ms + i64::from(request.max_wait_ms.min(WAIT_MS_MAX));
        self.waiters.insert(token, FetchWaiter { fetch, due_ms });
        None
    }

    /// Answers the waiting fetches that have new data or have timed out. Completing one can advance the high watermark,
    /// which wakes all the others.
    pub(crate) fn answer_fetches(&mut self, now: Now) {
        loop {
            let wake_all = std::mem::take(&mut self.wake_fetches);
            let end = self.log.end().offset;
            let has_update = |waiter: &FetchWaiter| wake_all || waiter.fetch.offset < end;
            let due: Vec<FetchToken> = self
                .waiters
                .iter()
                .filter(|(_, waiter)| has_update(waiter) || waiter.due_ms <= now.mono_ms)
                .map(|(&token, _)| token)
                .collect();
            for token in due {
                let Some(waiter) = self.waiters.remove(&token) else { continue };
                // A timeout is not a sign of life from the replica.
                let alive = has_update(&waiter).then_some(now);
                let answer = self.try_fetch(&waiter.fetch, alive);
                let response = self.fetch_response(&waiter.fetch, answer);
                self.effects.push(Effect::FetchDone { token, response });
            }
            if !self.wake_fetches {
                return;
            }
        }
    }

    /// Builds the result of a fetch (Kafka's `tryCompleteFetchRequest`). If `alive` is set, the fetch also updates the
    /// replica's progress.
    fn try_fetch(&mut self, fetch: &Fetch, alive: Option<Now>) -> FetchResult {
        if let Some(error) = self.refuse_leader_request(fetch.epoch) {
            return FetchResult::error(error);
        }
        let latest = self.log.snapshots.latest().filter(|&id| id != BOOTSTRAP_SNAPSHOT_ID);
        let validity = match latest {
            // An empty replica catches up faster from a snapshot than from the log.
            Some(id) if fetch.offset == Offset::ZERO => Validity::Snapshot(id),
            _ => self.log.validate(OffsetAndEpoch::new(fetch.offset, fetch.last_epoch)),
        };
        let mut records = Vec::new();
        if validity == Validity::Valid {
            let max_bytes = usize::try_from(fetch.max_bytes).unwrap_or(0).min(BATCH_BYTES_MAX);
            // This includes uncommitted records, because they must be replicated before they can be committed.
            match self.log.read(fetch.offset, self.log.end().offset, max_bytes) {
                Ok(bytes) => records = bytes,
                Err(error) => {
                    self.log.on_damage(self.committed.max(fetch.offset + 1), &error);
                    return FetchResult::error(ErrorCode::UnknownServerError);
                }
            }
            if let Some(now) = alive {
                self.on_replica_fetch(fetch, now);
            }
        }
        let high_watermark = self.high_watermark();
        FetchResult { error: ErrorCode::None, validity, records, high_watermark }
    }

    fn on_replica_fetch(&mut self, fetch: &Fetch, now: Now) {
        let log_end = self.log.end().offset;
        // A negative id belongs to a consumer. This node's own id means a misdirected fetch, on which Kafka stops.
        if !fetch.replica.id.is_known() || fetch.replica.id == self.cfg.node_id {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let high_watermark = Some(fetch.high_watermark).filter(|&known| known != Offset::MAX);
        leader.on_high_watermark_known(fetch.replica, fetch.offset, high_watermark, now);
        if leader.on_fetch(fetch.replica, fetch.offset, log_end, &self.cfg, now) {
            self.on_leader_high_watermark();
        }
    }

    fn fetch_response(&mut self, fetch: &Fetch, answer: FetchResult) -> FetchResponse<'static> {
        use fetch_response::{EpochEndOffset, FetchableTopicResponse, LeaderIdAndEpoch, PartitionData, SnapshotId};
        if let (Role::Leader(leader), Some(high_watermark)) = (&mut self.role, answer.high_watermark) {
            leader.on_high_watermark_sent(fetch.replica, high_watermark);
        }
        let mut partition = PartitionData {
            partition_index: METADATA_PARTITION,
            error_code: answer.error.into(),
            high_watermark: answer.high_watermark.unwrap_or(Offset::NONE).0,
            log_start_offset: self.log.start_offset().0,
            current_leader: LeaderIdAndEpoch {
                leader_id: self.election_state().leader.unwrap_or(NodeId::NONE).0,
                leader_epoch: self.epoch.0,
                ..Default::default()
            },
            records: Some(Records::Inline(answer.records.into())),
            ..Default::default()
        };
        match answer.validity {
            Validity::Valid => {}
            Validity::Diverging(end) => {
                partition.diverging_epoch =
                    EpochEndOffset { epoch: end.epoch.0, end_offset: end.offset.0, ..Default::default() };
            }
            Validity::Snapshot(id) => {
                partition.snapshot_id = SnapshotId { end_offset: id.offset.0, epoch: id.epoch.0, ..Default::default() };
            }
        }
        let topic = FetchableTopicResponse {
            topic: METADATA_TOPIC.into(),
            topic_id: METADATA_TOPIC_ID,
            partitions: vec![partition],
            ..Default::default()
        };
        let node = |(node_id, endpoint): (NodeId, Endpoint)| fetch_response::NodeEndpoint {
            node_id: node_id.0,
            host: endpoint.host.into(),
            port: i32::from(endpoint.port),
            ..Default::default()
        };
        let ctx = RequestContext { version: fetch.version, listener: &fetch.listener };
        let node_endpoints =
            self.leader_for(ctx, FetchRequest::QUORUM_LEADER_ENDPOINT_SINCE).map(node).into_iter().collect();
        FetchResponse {
            responses: vec![topic],
            node_endpoints,
            unknown_tags: self.lineage_tags_in::<FetchResponse<'_>>(fetch.version),
            ..Default::default()
        }
    }

    pub fn on_fetch_snapshot(
        &mut self,
        ctx: RequestContext<'_>,
        request: &FetchSnapshotRequest<'_>,
        now: Now,
    ) -> FetchSnapshotResponse<'static> {
        let response = self.fetch_snapshot(ctx, request, now);
        self.turn(now);
        response
    }

    fn fetch_snapshot(
        &mut self,
        ctx: RequestContext<'_>,
        request: &FetchSnapshotRequest<'_>,
        now: Now,
    ) -> FetchSnapshotResponse<'static> {
        let top_level = |error: ErrorCode| FetchSnapshotResponse { error_code: error.into(), ..Default::default() };
        if self.has_failed() {
            return top_level(ErrorCode::UnknownServerError);
        }
        if !self.is_own_cluster(request.cluster_id.as_deref()) {
            return top_level(ErrorCode::InconsistentClusterId);
        }
        let topic = single(&request.topics);
        let Some((topic, partition)) = topic.and_then(|topic| Some((topic, single(&topic.partitions)?))) else {
            return top_level(ErrorCode::InvalidRequest);
        };
        if topic.name != METADATA_TOPIC || partition.partition != METADATA_PARTITION {
            let answer = fetch_snapshot_response::PartitionSnapshot {
                index: partition.partition,
                error_code: ErrorCode::UnknownTopicOrPartition.into(),
                ..Default::default()
            };
            return self.snapshot_response(ctx, topic.name.to_string(), answer);
        }
        let mut answer = self.snapshot_answer(partition, request.max_bytes);
        if answer.error_code == i16::from(ErrorCode::None) {
            let replica = ReplicaKey::new(NodeId(request.replica_id), partition.replica_directory_id);
            if let Role::Leader(leader) = &mut self.role {
                leader.on_voter_alive(replica, &self.cfg, now);
            }
        }
        answer.index = METADATA_PARTITION;
        answer.current_leader = fetch_snapshot_response::LeaderIdAndEpoch {
            leader_id: self.election_state().leader.unwrap_or(NodeId::NONE).0,
            leader_epoch: self.epoch.0,
            ..Default::default()
        };
        self.snapshot_response(ctx, METADATA_TOPIC.to_owned(), answer)
    }

    fn snapshot_answer(
        &mut self,
        partition: &fetch_snapshot_request::PartitionSnapshot,
        max_bytes: i32,
    ) -> fetch_snapshot_response::PartitionSnapshot<'static> {
        let error = |error: ErrorCode| fetch_snapshot_response::PartitionSnapshot {
            error_code: error.into(),
            ..Default::default()
        };
        if let Some(refused) = self.refuse_leader_request(LeaderEpoch(partition.current_leader_epoch)) {
            return error(refused);
        }
        let id = OffsetAndEpoch::from_wire(partition.snapshot_id.end_offset, partition.snapshot_id.epoch);
        // Each voter has its own bootstrap snapshot; its content reaches the others through the log.
        let size = self.log.snapshots.size(id).filter(|_| id != BOOTSTRAP_SNAPSHOT_ID);
        let Some(size) = size else { return error(ErrorCode::SnapshotNotFound) };
        let Some(position) = u64::try_from(partition.position).ok().filter(|&at| at < size) else {
            return error(ErrorCode::PositionOutOfRange);
        };
        // A damaged snapshot is not sent. The replica asks again, and is offered its replacement.
        let is_replaced = self.log.damaged_end.is_some_and(|end| id.offset < end);
        if position == 0
            && (is_replaced
                || self.log.snapshots.read(id).inspect_err(|e| self.log.on_damage(id.offset + 1, e)).is_err())
        {
            return error(ErrorCode::SnapshotNotFound);
        }
        let len = usize::try_from(max_bytes).unwrap_or(0).min(BATCH_BYTES_MAX);
        match self.log.snapshots.read_chunk(id, position, len) {
            Ok(bytes) => fetch_snapshot_response::PartitionSnapshot {
                snapshot_id: fetch_snapshot_response::SnapshotId {
                    end_offset: id.offset.0,
                    epoch: id.epoch.0,
                    ..Default::default()
                },
                size: size as i64,
                position: partition.position,
                unaligned_records: Records::Inline(bytes.into()),
                ..Default::default()
            },
            Err(cause) => {
                tracing::error!(%id, %cause, "cannot read a snapshot");
                error(ErrorCode::UnknownServerError)
            }
        }
    }

    fn snapshot_response(
        &self,
        ctx: RequestContext<'_>,
        name: String,
        partition: fetch_snapshot_response::PartitionSnapshot<'static>,
    ) -> FetchSnapshotResponse<'static> {
        use fetch_snapshot_response::{NodeEndpoint, TopicSnapshot};
        let topic = TopicSnapshot { name: name.into(), partitions: vec![partition], ..Default::default() };
        let node = |(node_id, endpoint): (NodeId, Endpoint)| NodeEndpoint {
            node_id: node_id.0,
            host: endpoint.host.into(),
            port: endpoint.port,
            ..Default::default()
        };
        let node_endpoints =
            self.leader_for(ctx, FetchSnapshotResponse::NODE_ENDPOINTS_SINCE).map(node).into_iter().collect();
        FetchSnapshotResponse { topics: vec![topic], node_endpoints, ..Default::default() }
    }
}

impl Fetch {
    fn new(ctx: RequestContext<'_>, request: &FetchRequest<'_>, partition: &fetch_request::FetchPartition) -> Self {
        let replica_id = if request.replica_id >= 0 { request.replica_id } else { request.replica_state.replica_id };
        Self {
            version: ctx.version,
            listener: ctx.listener.to_owned(),
            replica: ReplicaKey::new(NodeId(replica_id), partition.replica_directory_id),
            epoch: LeaderEpoch(partition.current_leader_epoch),
            offset: Offset(partition.fetch_offset),
            last_epoch: LeaderEpoch(partition.last_fetched_epoch),
            high_watermark: Offset(partition.high_watermark),
            max_bytes: request.max_bytes,
        }
    }
}
