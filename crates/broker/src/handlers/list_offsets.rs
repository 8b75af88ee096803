//! ListOffsets: offsets by timestamp, and the start and end of a log.

use std::collections::BTreeMap;

use protocol::LeaderEpoch;
use protocol::enums::{isolation_level, list_offsets_timestamp, replica_id};
use protocol::error::ErrorCode;
use protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use protocol::wire::UnknownTags;
use replication::{Isolation, TimestampQuery};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};
use storage::{Log, ReadAnswer, TimestampOffset};

use super::{Call, Handled};
use crate::coordinators::COORDINATOR_TAG;
use crate::gateway::Reply;
use crate::health::Health;
use crate::replicas::{ReadResults, Replicas};
use crate::request_holds::RequestHolds;

// DIFFERS: Kafka requires DESCRIBE on the topic for every ListOffsets request, also from a follower or from a coordinator that computes a
// group's lag. From those, Zwirn accepts CLUSTER_ACTION too, which already allows fetching every record.
fn take_denied<'a>(call: &Call<'_>, request: &mut ListOffsetsRequest<'a>) -> Vec<ListOffsetsTopic<'a>> {
    let rights = call.rights();
    let is_from_node = request.replica_id >= 0 || request.unknown_tags.get(COORDINATOR_TAG).is_some();
    match is_from_node && rights.may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME) {
        true => Vec::new(),
        false => rights.take_denied(Operation::Describe, ResourceType::Topic, &mut request.topics, |t| &t.name),
    }
}

/// `searched` has the results of the searches by timestamp, once workers have run them.
pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    searched: Option<ReadResults>,
    replicas: &mut Replicas,
    holds: &mut RequestHolds,
    health: &Health,
) -> Handled {
    let mut request: ListOffsetsRequest<'_> = call.decode(body)?;
    let denied = take_denied(call, &mut request);
    let named = request.topics.iter().map(|t| (&*t.name, t.partitions.iter().map(|p| p.partition_index)));
    let is_from_coordinator = request.unknown_tags.contains(COORDINATOR_TAG);
    // All groups of a coordinator share one link, so none of their requests waits for a new log.
    if !is_from_coordinator
        && holds.hold_for_logs((call.cx, body), call.absent_replicas(named, replicas), replicas, &call.world)
    {
        return Ok(Reply::Later);
    }
    if searched.is_none() && begin_searches(call, body, &request, replicas) {
        return Ok(Reply::Later);
    }
    let searched = searched.unwrap_or_default();
    let isolation = match (request.replica_id, request.isolation_level) {
        (0.. | replica_id::DEBUGGING, _) => Isolation::LogEnd,
        (_, isolation_level::READ_COMMITTED) => Isolation::Committed,
        _ => Isolation::HighWatermark,
    };
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        let repeated = repeated(topic.partitions.iter().map(|p| p.partition_index).collect());
        partitions.extend(repeated.iter().map(|p| part(*p, call.version(), Err(ErrorCode::InvalidRequest))));
        for p in topic.partitions.iter().filter(|p| repeated.binary_search(&p.partition_index).is_err()) {
            let (id, epoch) = (p.partition_index, LeaderEpoch(p.current_leader_epoch));
            let key = call.world.image.partition_key(&topic.name, id);
            let outcome = match call.version() {
                version if version < first_version_of_timestamp(p.timestamp) => Err(ErrorCode::UnsupportedVersion),
                // DIFFERS: a Kafka leader that cannot read the metadata log reports its old offsets after it was replaced.
                // Zwirn learns of its successor from its peers.
                _ if request.replica_id == replica_id::CONSUMER && key.is_some_and(|key| health.is_replaced(key)) => {
                    Err(ErrorCode::NotLeaderOrFollower)
                }
                _ => offset_for(
                    call,
                    &topic.name,
                    id,
                    p.timestamp,
                    (isolation, epoch),
                    request.replica_id == replica_id::DEBUGGING,
                    (replicas, &searched),
                ),
            };
            let unknown_tags =
                key.and_then(|key| start_tags(p, request.replica_id, replicas.get(key)?.log())).unwrap_or_default();
            partitions.push(ListOffsetsPartitionResponse { unknown_tags, ..part(id, call.version(), outcome) });
        }
        let id = is_from_coordinator.then(|| call.world.image.topic_ids.get(&*topic.name).copied().unwrap_or_default());
        let unknown_tags = id.map(|id| UnknownTags::one(COORDINATOR_TAG, &id.0)).unwrap_or_default();
        topics.push(ListOffsetsTopicResponse {
            name: topic.name.clone().into_owned().into(),
            partitions,
            unknown_tags,
        });
    }
    topics.extend(denied.iter().map(|topic| denial(topic, call.version())));
    Ok(call.respond(&ListOffsetsResponse { topics, ..Default::default() }))
}

/// Explains the log start to a follower, and to a client that asks for that.
fn start_tags(asked: &ListOffsetsPartition, replica_id: i32, log: &Log) -> Option<UnknownTags> {
    let has_tag = asked.unknown_tags.contains(chronicle::LOG_START_TAG);
    let asks_start = (replica_id >= 0 || has_tag) && asked.timestamp == list_offsets_timestamp::EARLIEST;
    asks_start.then(|| crate::replicas::log_start_tags(log, has_tag))
}

fn denial(topic: &ListOffsetsTopic<'_>, version: i16) -> ListOffsetsTopicResponse<'static> {
    let denied =
        topic.partitions.iter().map(|p| part(p.partition_index, version, Err(ErrorCode::TopicAuthorizationFailed)));
    ListOffsetsTopicResponse { name: topic.name.to_string().into(), partitions: denied.collect(), ..Default::default() }
}

/// Whether the request has lookups by timestamp. If so, it is handled again after them.
fn begin_searches(call: &Call<'_>, body: &[u8], request: &ListOffsetsRequest<'_>, replicas: &mut Replicas) -> bool {
    let mut queries = BTreeMap::new();
    for topic in &request.topics {
        let needs_search = |timestamp| timestamp >= 0 || timestamp == list_offsets_timestamp::MAX_TIMESTAMP;
        for p in topic.partitions.iter().filter(|p| needs_search(p.timestamp)) {
            let Some(key) = call.world.image.partition_key(&topic.name, p.partition_index) else { continue };
            if replicas.get(key).is_some() {
                queries.entry(key).or_insert((p.timestamp >= 0).then_some(p.timestamp));
            }
        }
    }
    let has_any = !queries.is_empty();
    if has_any {
        let timeout_ms = match request.timeout_ms {
            1.. => i64::from(request.timeout_ms),
            _ => call.world.config.remote_list_offsets_request_timeout_ms,
        };
        replicas.search_for(queries.into_iter().collect(), call.cx, body, timeout_ms, &call.world);
    }
    has_any
}

fn offset_for(
    call: &Call<'_>,
    topic: &str,
    partition: i32,
    timestamp: i64,
    (isolation, leader_epoch): (Isolation, LeaderEpoch),
    from_any_replica: bool,
    (replicas, searched): (&Replicas, &ReadResults),
) -> Result<Option<TimestampOffset>, ErrorCode> {
    match timestamp {
        // KIP-1005 and KIP-1023: these offsets do not exist without tiered storage.
        -5 | -6 if !call.world.config.remote_log_storage_system_enable => return Ok(None),
        ..-6 => return Err(ErrorCode::UnsupportedVersion),
        _ => {}
    }
    let key = replicas.key_of(topic, partition, call.world.image)?;
    let partition = replicas.get(key).ok_or_else(|| replicas.missing(key, false, call.world.image))?;
    let found = || match searched.get(&key) {
        Some(Ok(ReadAnswer::Offset(found))) => Ok(*found),
        Some(Err(code)) => Err(*code),
        // The replica has appeared, or its files have changed, during the search. The client asks again.
        _ => Err(ErrorCode::OffsetNotAvailable),
    };
    let query = match timestamp {
        -1 => TimestampQuery::Latest,
        -2 => TimestampQuery::Earliest,
        list_offsets_timestamp::MAX_TIMESTAMP => TimestampQuery::MaxTimestamp(found()?),
        -4 => TimestampQuery::EarliestLocal,
        list_offsets_timestamp::LATEST_TIERED => TimestampQuery::LatestTiered,
        list_offsets_timestamp::EARLIEST_PENDING_UPLOAD => TimestampQuery::EarliestPendingUpload,
        _ => TimestampQuery::At(found()?),
    };
    partition.offset_for(query, isolation, leader_epoch, from_any_replica)
}

/// Returns the first version that defines this negative timestamp.
fn first_version_of_timestamp(timestamp: i64) -> i16 {
    match timestamp {
        list_offsets_timestamp::MAX_TIMESTAMP => ListOffsetsRequest::MAX_TIMESTAMP_SINCE,
        list_offsets_timestamp::EARLIEST_LOCAL => ListOffsetsRequest::EARLIEST_LOCAL_SINCE,
        list_offsets_timestamp::LATEST_TIERED => ListOffsetsRequest::LATEST_TIERED_SINCE,
        list_offsets_timestamp::EARLIEST_PENDING_UPLOAD => ListOffsetsRequest::EARLIEST_PENDING_UPLOAD_SINCE,
        _ => 0,
    }
}

/// Returns each partition that is named more than once.
fn repeated(mut partitions: Vec<i32>) -> Vec<i32> {
    partitions.sort_unstable();
    let mut repeated: Vec<i32> = partitions
        .windows(2)
        .filter_map(|pair| (pair.first() == pair.last()).then(|| pair.first().copied())?)
        .collect();
    repeated.dedup();
    repeated
}

fn part(
    partition_index: i32,
    version: i16,
    outcome: Result<Option<TimestampOffset>, ErrorCode>,
) -> ListOffsetsPartitionResponse {
    let none = ListOffsetsPartitionResponse {
        partition_index,
        timestamp: -1,
        offset: -1,
        leader_epoch: -1,
        ..Default::default()
    };
    match outcome {
        Ok(Some(found)) => ListOffsetsPartitionResponse {
            timestamp: found.timestamp,
            offset: found.offset.0,
            leader_epoch: if version >= ListOffsetsPartitionResponse::LEADER_EPOCH_SINCE {
                found.leader_epoch.unwrap_or(LeaderEpoch::NONE).0
            } else {
                -1
            },
            ..none
        },
        Ok(None) => none,
        Err(ErrorCode::OffsetNotAvailable) if version < ListOffsetsRequest::OFFSET_NOT_AVAILABLE_SINCE => {
            ListOffsetsPartitionResponse { error_code: ErrorCode::LeaderNotAvailable.into(), ..none }
        }
        Err(code) => ListOffsetsPartitionResponse { error_code: code.into(), ..none },
    }
}
