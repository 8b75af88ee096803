//! ShareFetch and ShareAcknowledge (KIP-932): validation, authorization and the encoding of responses.

use std::collections::BTreeMap;

use chronicle::queues;
use coordinator::share_partition::{
    AcknowledgeError, AcknowledgeType, Acknowledgement, AcquireLimits, Member, OffsetRange,
};
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::share_fetch_request::FetchPartition;
use protocol::messages::{
    DescribeClusterRequest, DescribeClusterResponse, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
    ShareFetchRequest, ShareFetchResponse, share_acknowledge_response, share_fetch_response,
};
use protocol::wire::{Records, UnknownTags, Uuid};
use protocol::{NodeId, Offset, PartitionKey};
use security::acl::{Operation, ResourceType};

use super::share_groups::{is_enabled, is_valid_member_id};
use super::{Call, Handled};
use crate::authorization::Rights;
use crate::effect::ListenerKind;
use crate::gateway::{Gateway, Reply, RequestFrame, client_id};
use crate::limits::Limit;
use crate::memory::Use;
use crate::replicas::Replicas;
use crate::request_holds::{PartitionRef, RequestHolds};
use crate::share_partitions::{
    CLOSE_EPOCH, Delivery, FetchParams, OPEN_EPOCH, PartitionAcknowledgements, ResponseRoute, SharePartitions,
    ShareRequest, ShareResponse,
};
use crate::topics::{LeaderHint, leader_hint};
use crate::world::World;

/// One request's acknowledgements may change their type this often. That is more than a batch of the default size has records.
const RANGES_MAX: usize = 1 << 20;
/// Operators see this much of a client id.
const CLIENT_ID_CHARS_MAX: usize = 100;
const RECORD_LIMIT_MODE: i8 = 1;

/// An acknowledgement batch of either API: its first offset, its last offset and its types.
type RawBatch<'a> = (i64, i64, &'a [i8]);

/// The components that a ShareFetch request uses.
pub(crate) struct Components<'a> {
    pub shares: &'a mut SharePartitions,
    pub replicas: &'a Replicas,
    pub gateway: &'a mut Gateway,
    pub holds: &'a mut RequestHolds,
}

fn has_memory(
    call: &Call<'_>,
    member: (&str, &str),
    request: &ShareFetchRequest<'_>,
    (shares, replicas): (&SharePartitions, &Replicas),
    gateway: &mut Gateway,
) -> bool {
    let named = partitions_of(request).map(|(key, _)| key);
    let has_memory = shares.has_memory_for(
        member,
        call.cx.client_key(),
        named.map(|key| (key, replicas.get(key).is_some())),
        &call.world,
    );
    if !has_memory {
        gateway.report_refusal(call.cx, Limit::Memory(Use::SharePartitions), call.world.now);
    }
    has_memory
}

fn partitions_of<'a>(
    request: &'a ShareFetchRequest<'_>,
) -> impl Iterator<Item = (PartitionKey, &'a FetchPartition)> + Clone {
    request
        .topics
        .iter()
        .flat_map(|t| t.partitions.iter().map(|p| (PartitionKey::new(t.topic_id, p.partition_index), p)))
}

pub(crate) fn share_fetch(call: &Call<'_>, frame: &[u8], body_at: usize, components: Components<'_>) -> Handled {
    let (Components { shares, replicas, gateway, holds }, rights) = (components, call.rights());
    let request: ShareFetchRequest<'_> = call.decode(frame.get(body_at..).unwrap_or_default())?;
    let (group, member) = match identify(call, &rights, request.group_id.as_deref(), request.member_id.as_deref()) {
        Ok(names) => names,
        Err(code) => return Ok(call.refuse(&request, code)),
    };
    let named = || partitions_of(&request);
    let has_acknowledgements = named().any(|(_, partition)| !partition.acknowledgement_batches.is_empty());
    let epoch = request.share_session_epoch;
    let wants_records = [request.max_bytes, request.min_bytes, request.max_records, request.max_wait_ms] != [0; 4];
    let is_invalid = (request.is_renew_ack && wants_records) || (epoch == OPEN_EPOCH && has_acknowledgements);
    let Some(conn) = call.cx.reply.to.conn().filter(|_| !is_invalid) else {
        return Ok(call.refuse(&request, ErrorCode::InvalidRequest));
    };
    let mut absent = named().map(|(key, _)| key).filter(|key| replicas.get(*key).is_none()).peekable();
    let held = RequestFrame { frame, body_at };
    if absent.peek().is_some()
        && holds.hold_frame_for_logs(call.cx, held, absent.map(PartitionRef::ById), replicas, &call.world)
    {
        return Ok(Reply::Later);
    }
    let fits = epoch < 0 || has_memory(call, (group, member), &request, (shares, replicas), gateway);
    let session = match epoch {
        _ if !fits => Err(ErrorCode::ShareSessionLimitReached),
        OPEN_EPOCH => {
            shares.open_session(group, member_of(call, frame, member), (conn, call.cx.client_key()), &call.world)
        }
        _ => shares.continue_session(group, member, epoch),
    };
    let max_wait_ms = i64::from(request.max_wait_ms.max(0));
    let session = match session {
        Ok(session) => session,
        Err(code @ ErrorCode::ShareSessionLimitReached) => {
            shares.refuse_later(route(call, gateway), code, call.world.now.mono_ms + max_wait_ms);
            return Ok(Reply::Later);
        }
        Err(code) => return Ok(call.refuse(&request, code)),
    };
    let batches = named().filter(|_| has_acknowledgements).map(|(key, partition)| {
        (
            key,
            partition.acknowledgement_batches.iter().map(|b| (b.first_offset, b.last_offset, &b.acknowledge_types[..])),
        )
    });
    let acknowledgements = read_acknowledgements(call, &rights, batches, request.is_renew_ack);
    let max_bytes = request.max_bytes.clamp(0, response_bytes_max(call, gateway));
    let forgotten = request
        .forgotten_topics_data
        .iter()
        .flat_map(|t| t.partitions.iter().map(|index| PartitionKey::new(t.topic_id, *index)));
    let fetch = (epoch != CLOSE_EPOCH).then(|| FetchParams {
        added: named().map(|(key, _)| key).collect(),
        forgotten: forgotten.filter(|_| epoch != OPEN_EPOCH).collect(),
        is_renewal: request.is_renew_ack,
        rights: &rights,
        max_wait_ms,
        min_bytes: u64::from(request.min_bytes.clamp(0, max_bytes).unsigned_abs()),
        max_bytes: max_bytes.unsigned_abs(),
        limits: acquire_limits(&request),
    });
    let (route, closes_session) = (route(call, gateway), epoch == CLOSE_EPOCH);
    shares.submit(ShareRequest { route, session, closes_session, acknowledgements }, fetch, &call.world);
    if let Some(client) = gateway.client_of_first_fetch(call.cx) {
        shares.throttle(conn, call.world.now.mono_ms + gateway.charge_share_fetch(client, 0, call.world.now));
    }
    Ok(Reply::Later)
}

fn member_of(call: &Call<'_>, frame: &[u8], id: &str) -> Member {
    let client = client_id(frame).chars().take(CLIENT_ID_CHARS_MAX).collect();
    Member { id: id.to_owned(), client, host: call.cx.peer.to_string() }
}

fn acquire_limits(request: &ShareFetchRequest<'_>) -> AcquireLimits {
    AcquireLimits {
        max_records: request.max_records.max(0).into(),
        batch_size: request.batch_size.into(),
        is_record_limit: request.share_acquire_mode == RECORD_LIMIT_MODE,
        ranges_max: usize::MAX,
    }
}

/// A response gets the quota of one window, because all workers that share the quota may ask at once.
fn response_bytes_max(call: &Call<'_>, gateway: &Gateway) -> i32 {
    let windows = u64::from((call.world.config.quota_window_num - 1).max(1).unsigned_abs());
    let quota = i32::try_from(gateway.fetch_bytes_max(call.cx.client.as_deref()) / windows).unwrap_or(i32::MAX);
    quota.max(1).min(call.world.config.fetch_max_bytes.max(0))
}

pub(crate) fn share_acknowledge(
    call: &Call<'_>,
    body: &[u8],
    shares: &mut SharePartitions,
    gateway: &mut Gateway,
) -> Handled {
    let (request, rights): (ShareAcknowledgeRequest<'_>, _) = (call.decode(body)?, call.rights());
    let epoch = request.share_session_epoch;
    let names = identify(call, &rights, request.group_id.as_deref(), request.member_id.as_deref());
    let session = match names.and_then(|(group, member)| shares.continue_session(group, member, epoch)) {
        Ok(session) => session,
        Err(code) => return Ok(call.refuse(&request, code)),
    };
    let named = request
        .topics
        .iter()
        .flat_map(|t| t.partitions.iter().map(|p| (PartitionKey::new(t.topic_id, p.partition_index), p)));
    let batches = named.map(|(key, partition)| {
        (
            key,
            partition.acknowledgement_batches.iter().map(|b| (b.first_offset, b.last_offset, &b.acknowledge_types[..])),
        )
    });
    let acknowledgements = read_acknowledgements(call, &rights, batches, request.is_renew_ack);
    let request =
        ShareRequest { route: route(call, gateway), session, closes_session: epoch == CLOSE_EPOCH, acknowledgements };
    shares.submit(request, None, &call.world);
    Ok(Reply::Later)
}

/// Returns the group id and the member id of a request that may proceed.
fn identify<'a>(
    call: &Call<'_>,
    rights: &Rights<'_>,
    group: Option<&'a str>,
    member: Option<&'a str>,
) -> Result<(&'a str, &'a str), ErrorCode> {
    if !is_enabled(call.world.image) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    let group = group.ok_or(ErrorCode::InvalidRequest)?;
    if !rights.may(Operation::Read, ResourceType::Group, group) {
        return Err(ErrorCode::GroupAuthorizationFailed);
    }
    // The key of each partition repeats the id.
    if group.len() > coordinator::ID_BYTES_MAX {
        return Err(ErrorCode::InvalidGroupId);
    }
    let member = member.filter(|id| is_valid_member_id(id));
    Ok((group, member.ok_or(ErrorCode::InvalidRequest)?))
}

fn route(call: &Call<'_>, gateway: &mut Gateway) -> ResponseRoute {
    gateway.note_share_consumer(call.cx.reply.to);
    ResponseRoute { reply: call.cx.reply, listener: call.cx.listener, client: call.cx.client.clone() }
}

/// If a partition is named twice, its last entry counts.
fn read_acknowledgements<'a>(
    call: &Call<'_>,
    rights: &Rights<'_>,
    partitions: impl Iterator<Item = (PartitionKey, impl Iterator<Item = RawBatch<'a>>)>,
    may_renew: bool,
) -> Vec<PartitionAcknowledgements> {
    let check = |key: PartitionKey, acknowledgements: Option<Vec<Acknowledgement>>| {
        let topic = call.world.image.topics.get(&key.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let acknowledgements = acknowledgements.ok_or(ErrorCode::InvalidRequest)?;
        if !rights.may(Operation::Read, ResourceType::Topic, &topic.name) {
            return Err(ErrorCode::TopicAuthorizationFailed);
        }
        topic.partitions.get(&key.partition).map(|_| acknowledgements).ok_or(ErrorCode::UnknownTopicOrPartition)
    };
    let mut ranges_left = RANGES_MAX;
    let all = partitions.map(|(key, batches)| (key, check(key, to_ranges(batches, may_renew, &mut ranges_left))));
    let mut all: Vec<PartitionAcknowledgements> = all.collect::<BTreeMap<_, _>>().into_iter().collect();
    // Kafka lists a partition without acknowledgements only if another one has valid ones.
    if all.iter().flat_map(|(_, result)| result).all(Vec::is_empty) {
        all.retain(|(_, result)| result.is_err());
    }
    all
}

/// Joins the offsets that have the same type. Returns `None` if a batch is malformed, or the request has too many ranges.
fn to_ranges<'a>(
    batches: impl Iterator<Item = RawBatch<'a>>,
    may_renew: bool,
    ranges_left: &mut usize,
) -> Option<Vec<Acknowledgement>> {
    let (mut ranges, mut previous_last) = (Vec::new(), -1);
    for (first, last, types) in batches {
        let has_type_per_offset = last.checked_sub(first) == Some(types.len() as i64 - 1);
        if first > last || first < previous_last || (types.len() != 1 && !has_type_per_offset) {
            return None;
        }
        previous_last = last;
        let mut start = first;
        for run in types.chunk_by(|a, b| a == b) {
            let kind =
                AcknowledgeType::from_code(run[0]).filter(|kind| may_renew || *kind != AcknowledgeType::Renew)?;
            let end = if types.len() == 1 { last.saturating_add(1) } else { start.saturating_add(run.len() as i64) };
            *ranges_left = ranges_left.checked_sub(1)?;
            ranges.push(Acknowledgement { offsets: OffsetRange::new(Offset(start), Offset(end)), kind });
            start = end;
        }
    }
    Some(ranges)
}

pub(crate) fn respond(
    response: ShareResponse,
    world: &World<'_>,
    shares: &mut SharePartitions,
    replicas: &mut Replicas,
    gateway: &mut Gateway,
) -> Reply {
    let acknowledged: Vec<_> =
        response.acknowledgements.iter().map(|(key, result)| (key.topic_id, result.is_err())).collect();
    gateway.count_share_acknowledgements(&acknowledged, world.image);
    match response.route.reply.key {
        ApiKey::ShareFetch => respond_to_fetch(response, world, shares, replicas, gateway),
        _ => respond_to_acknowledge(response, world, gateway),
    }
}

/// The leaders that a response's errors name (KIP-951).
#[derive(Default)]
struct LeaderHints(BTreeMap<NodeId, LeaderHint>);

impl LeaderHints {
    /// Returns the leader's id and epoch, which are 0 in a response without a hint.
    fn add(&mut self, key: PartitionKey, code: ErrorCode, listener: &str, world: &World<'_>) -> (i32, i32) {
        let partition =
            world.image.partition(key.topic_id, key.partition).filter(|_| code == ErrorCode::NotLeaderOrFollower);
        let Some(partition) = partition else { return (0, 0) };
        self.0.extend(leader_hint(world.image, key, listener).map(|hint| (hint.leader, hint)));
        (partition.leader.0, partition.leader_epoch.0)
    }
}

fn by_topic<P>(partitions: impl Iterator<Item = (Uuid, P)>) -> impl Iterator<Item = (Uuid, Vec<P>)> {
    let mut topics: BTreeMap<Uuid, Vec<P>> = BTreeMap::new();
    partitions.for_each(|(topic, partition)| topics.entry(topic).or_default().push(partition));
    topics.into_iter()
}

fn respond_to_acknowledge(response: ShareResponse, world: &World<'_>, gateway: &Gateway) -> Reply {
    use share_acknowledge_response::{LeaderIdAndEpoch, NodeEndpoint, PartitionData, ShareAcknowledgeTopicResponse};
    let (mut hints, listener) = (LeaderHints::default(), gateway.listener_name(response.route.listener, world.config));
    let partitions = response.acknowledgements.into_iter().map(|(key, result)| {
        let AcknowledgeError { code, message } = result.err().unwrap_or(ErrorCode::None.into());
        let (leader_id, leader_epoch) = hints.add(key, code, listener, world);
        let current_leader = LeaderIdAndEpoch { leader_id, leader_epoch, ..Default::default() };
        let (error_code, error_message) = (code.into(), message.map(Into::into));
        (
            key.topic_id,
            PartitionData {
                partition_index: key.partition,
                error_code,
                error_message,
                current_leader,
                ..Default::default()
            },
        )
    });
    let topic = |(topic_id, partitions)| ShareAcknowledgeTopicResponse { topic_id, partitions, ..Default::default() };
    let responses = by_topic(partitions).map(topic).collect();
    let endpoint = |LeaderHint { leader, host, port, rack, .. }| NodeEndpoint {
        node_id: leader.0,
        host: host.into(),
        port,
        rack: rack.map(Into::into),
        ..Default::default()
    };
    response.route.reply.respond(&ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: i32::try_from(response.lock_duration_ms).unwrap_or(i32::MAX),
        responses,
        node_endpoints: hints.0.into_values().map(endpoint).collect(),
        ..Default::default()
    })
}

fn respond_to_fetch(
    response: ShareResponse,
    world: &World<'_>,
    shares: &mut SharePartitions,
    replicas: &mut Replicas,
    gateway: &mut Gateway,
) -> Reply {
    use share_fetch_response::{
        AcquiredRecords, LeaderIdAndEpoch, NodeEndpoint, PartitionData, ShareFetchableTopicResponse,
    };
    let ShareResponse { route, error, lock_duration_ms, throttle_ms, acknowledgements, mut fetched, charge } = response;
    let (mut hints, listener) = (LeaderHints::default(), gateway.listener_name(route.listener, world.config));
    let (mut partitions, mut regions, mut traffic) = (BTreeMap::new(), Vec::new(), Vec::new());
    let empty = |key: PartitionKey| PartitionData {
        partition_index: key.partition,
        records: Records::EMPTY,
        ..Default::default()
    };
    // The regions must be in the order of the response.
    fetched.sort_by_key(|(key, _)| *key);
    for (key, result) in fetched {
        let mut data = empty(key);
        let result = result.and_then(|delivery| {
            let Some(Delivery { acquired, records }) = delivery else { return Ok(()) };
            data.records = replicas.records_of(key, records, &mut regions)?;
            data.acquired_records.extend(acquired.iter().map(|range| AcquiredRecords {
                first_offset: range.offsets.start.0,
                last_offset: range.offsets.last().0,
                delivery_count: range.delivery_count,
                ..Default::default()
            }));
            Ok(())
        });
        let code = result.err().unwrap_or(ErrorCode::None);
        let (leader_id, leader_epoch) = hints.add(key, code, listener, world);
        (data.error_code, data.current_leader) =
            (code.into(), LeaderIdAndEpoch { leader_id, leader_epoch, ..Default::default() });
        traffic.push((key.topic_id, data.records.len(), result.is_err()));
        partitions.insert(key, data);
    }
    for (key, result) in acknowledgements {
        let AcknowledgeError { code, message } = result.err().unwrap_or(ErrorCode::None.into());
        let data = partitions.entry(key).or_insert_with(|| empty(key));
        (data.acknowledge_error_code, data.acknowledge_error_message) = (code.into(), message.map(Into::into));
    }
    gateway.count_share_fetch(&traffic, world.image);
    let bytes = traffic.iter().map(|(_, bytes, _)| *bytes as u64).sum();
    if let Some((client, conn)) = route.client.as_deref().zip(route.reply.to.conn()).filter(|_| bytes > 0) {
        shares.throttle(conn, world.now.mono_ms + gateway.charge_share_fetch(client, bytes, world.now));
    }
    let topic = |(topic_id, partitions)| ShareFetchableTopicResponse { topic_id, partitions, ..Default::default() };
    let endpoint = |LeaderHint { leader, host, port, rack, .. }| NodeEndpoint {
        node_id: leader.0,
        host: host.into(),
        port,
        rack: rack.map(Into::into),
        ..Default::default()
    };
    let response = ShareFetchResponse {
        throttle_time_ms: i32::try_from(throttle_ms).unwrap_or(i32::MAX),
        error_code: error.into(),
        acquisition_lock_timeout_ms: i32::try_from(lock_duration_ms).unwrap_or(i32::MAX),
        responses: by_topic(partitions.into_iter().map(|(key, data)| (key.topic_id, data))).map(topic).collect(),
        node_endpoints: hints.0.into_values().map(endpoint).collect(),
        ..Default::default()
    };
    route.reply.respond_with_regions(&response, regions).with_charge(|_| charge)
}

/// Returns the group whose records in flight the web page asks for, in a tagged field of DescribeCluster.
pub(crate) fn requested_report(call: &Call<'_>, body: &[u8]) -> Option<String> {
    let tags = call.decode::<DescribeClusterRequest>(body).ok()?.unknown_tags;
    let field = tags.get(queues::TAG).filter(|_| call.cx.kind == ListenerKind::Broker)?;
    Some(String::from_utf8_lossy(field).into_owned())
}

/// The report has only what the client may describe.
pub(crate) fn report(call: &Call<'_>, group: &str, shares: &SharePartitions, replicas: &Replicas) -> Handled {
    let rights = call.rights();
    let may_see_group = rights.may(Operation::Describe, ResourceType::Group, group);
    let is_visible = |topic: &str| may_see_group && rights.may_quietly(Operation::Describe, ResourceType::Topic, topic);
    let mut report = shares.report(group, is_visible, replicas, &call.world);
    chronicle::access::Viewer::new(&|permission| super::recording::is_allowed(&rights, permission))
        .redact_queues(group, &mut report);
    let unknown_tags = UnknownTags::one(queues::TAG, &report.encode());
    Ok(call.respond(&DescribeClusterResponse { unknown_tags, ..Default::default() }))
}
