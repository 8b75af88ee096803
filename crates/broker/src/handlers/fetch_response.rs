//! Encodes what the replicas have read for a fetch.

use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::messages::FetchResponse;
use protocol::messages::fetch_response::{
    AbortedTransaction, EpochEndOffset, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
};
use protocol::wire::{Records, Uuid};
use protocol::{NodeId, PartitionKey};
use replication::{Isolation, Reader};

use super::DataPath;
use crate::gateway::{Gateway, Kind, Reply};
use crate::replicas::{FetchWait, PartitionRead, ReadyFetch, Replicas};
use crate::topics::leader_hint;
use crate::world::World;

/// Reads the available records and builds the fetch's response.
///
/// DIFFERS: Kafka withholds a fetch response that would exceed the quota and reads it again when the client returns. Zwirn sends it
/// and mutes the connection until the client is within its quota.
pub(crate) fn respond(
    mut fetch: ReadyFetch,
    world: &World<'_>,
    DataPath { replicas, gateway, thread }: &mut DataPath<'_>,
) -> Reply {
    let by_follower = matches!(fetch.wait.reader, Reader::Follower { .. });
    if !by_follower {
        // One append can end the waits of many consumers. The loaded records have their memory already.
        let room = world.memory.responses().room(|| fetch.wait.client_key());
        let loaded_bytes = u32::try_from(fetch.wait.charge.bytes()).unwrap_or(u32::MAX);
        fetch.wait.max_bytes = fetch.wait.max_bytes.min(room.max(loaded_bytes));
    }
    let result = replicas.read(&mut fetch, &mut thread.agenda, world);
    let wait = &fetch.wait;
    let mut response = FetchResponse { session_id: wait.source.session_id(), ..Default::default() };
    let mut last_topic = None;
    for (key, read) in result.partitions {
        let bytes = read.as_ref().map_or(0, |read| read.records.len());
        thread.traffic.count_fetched(key.topic_id, world.image, by_follower, (bytes, read.is_err()));
        let data = match read {
            Ok(read) => partition_data(key.partition, read, wait.isolation, wait.reply.version),
            Err(code @ ErrorCode::OffsetMovedToTieredStorage) => moved_to_remote(key, code, replicas),
            Err(code) => failed_read(key, code, (wait, gateway), &mut response.node_endpoints, world),
        };
        match response.responses.last_mut().filter(|_| last_topic == Some(key.topic_id)) {
            Some(topic) => topic.partitions.push(data),
            None => response.responses.push(match result.names.get(&key.topic_id) {
                Some(name) => topic_response(name.clone(), Uuid::ZERO, data),
                None => topic_response(String::new(), key.topic_id, data),
            }),
        }
        last_topic = Some(key.topic_id);
    }
    let unknown = result.unknown.into_iter();
    response.responses.extend(unknown.map(|(name, index, code)| topic_response(name, Uuid::ZERO, failed(index, code))));
    if let Some(client) = wait.client.as_ref().filter(|_| !by_follower) {
        response.throttle_time_ms = gateway.throttle_bytes(Kind::Fetch, wait.reply.to, client, result.bytes, world.now);
        if response.throttle_time_ms > 0 {
            let name = |topic: &FetchableTopicResponse<'_>| {
                world.image.topics.get(&topic.topic_id).or(world.image.topic(&topic.topic))
            };
            gateway.name_throttled_topics(
                Some(client),
                response.responses.iter().filter_map(name).map(|topic| &*topic.name),
            );
        }
    }
    let reply = wait.reply.respond_with_regions(&response, result.regions);
    if by_follower {
        reply
    } else {
        reply.with_charge(|frame| world.memory.responses().charge(|| wait.client_key(), frame.memory()))
    }
}

fn topic_response(name: String, topic_id: Uuid, first: PartitionData<'static>) -> FetchableTopicResponse<'static> {
    FetchableTopicResponse { topic: name.into(), topic_id, partitions: vec![first], ..Default::default() }
}

fn partition_data(
    partition_index: i32,
    read: PartitionRead,
    isolation: Isolation,
    version: i16,
) -> PartitionData<'static> {
    let aborted = read.state.aborted.iter().map(|transaction| AbortedTransaction {
        producer_id: transaction.producer_id,
        first_offset: transaction.first_offset.0,
        ..Default::default()
    });
    let diverging = read.state.diverging;
    let diverging =
        diverging.map(|end| EpochEndOffset { epoch: end.epoch.0, end_offset: end.end_offset.0, ..Default::default() });
    PartitionData {
        partition_index,
        high_watermark: read.state.high_watermark.0,
        last_stable_offset: read.state.last_stable_offset.0,
        log_start_offset: read.state.log_start.0,
        diverging_epoch: diverging.unwrap_or_default(),
        aborted_transactions: (isolation == Isolation::Committed).then(|| aborted.collect()),
        preferred_read_replica: read.preferred_replica.unwrap_or(NodeId::NONE).0,
        records: Some(read.records),
        unknown_tags: if version < FetchResponse::FLEXIBLE_FROM { Default::default() } else { read.tags },
        ..Default::default()
    }
}

/// The error names the new leader if the reader has asked the wrong broker (KIP-951).
fn failed_read(
    key: PartitionKey,
    code: ErrorCode,
    (wait, gateway): (&FetchWait, &Gateway),
    endpoints: &mut Vec<NodeEndpoint<'static>>,
    world: &World<'_>,
) -> PartitionData<'static> {
    let mut data = failed(key.partition, code);
    if code != ErrorCode::TopicAuthorizationFailed && world.image.partition(key.topic_id, key.partition).is_some() {
        // Kafka sends null for an error of the log, and an empty list for an earlier refusal.
        data.aborted_transactions = None;
    }
    if matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch)
        && wait.reply.version >= FetchResponse::NODE_ENDPOINTS_SINCE
        && let Some(hint) = leader_hint(world.image, key, gateway.listener_name(wait.listener, world.config))
    {
        data.current_leader =
            LeaderIdAndEpoch { leader_id: hint.leader.0, leader_epoch: hint.epoch.0, ..Default::default() };
        if endpoints.iter().all(|endpoint| endpoint.node_id != hint.leader.0) {
            let (host, rack) = (hint.host.into(), hint.rack.map(Into::into));
            endpoints.push(NodeEndpoint { node_id: hint.leader.0, host, port: hint.port, rack, ..Default::default() });
        }
    }
    data
}

/// An Apache Kafka follower takes its log start from this response.
#[cold]
fn moved_to_remote(key: PartitionKey, code: ErrorCode, replicas: &Replicas) -> PartitionData<'static> {
    let Some(partition) = replicas.get(key) else { return failed(key.partition, ErrorCode::NotLeaderOrFollower) };
    PartitionData {
        high_watermark: partition.high_watermark().0,
        log_start_offset: partition.log().log_start_offset().0,
        aborted_transactions: None,
        ..failed(key.partition, code)
    }
}

pub(super) fn failed(partition_index: i32, code: ErrorCode) -> PartitionData<'static> {
    PartitionData {
        partition_index,
        error_code: code.into(),
        high_watermark: -1,
        last_stable_offset: -1,
        log_start_offset: -1,
        records: Some(Records::EMPTY),
        ..Default::default()
    }
}
