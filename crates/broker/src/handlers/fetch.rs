//! Fetch: consumers and followers, with sessions (KIP-227), long polls, and file ranges instead of copies.

use metadata::config::RACK_AWARE_SELECTOR;
use protocol::enums::{isolation_level, replica_id};
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::FetchTopic;
use protocol::messages::fetch_response::FetchableTopicResponse;
use protocol::messages::{FetchRequest, FetchResponse};
use protocol::wire::DecodeError;
use protocol::{NodeId, PartitionKey};
use replication::{FetchSession, Isolation, Reader, SessionId};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::fetch_response::{failed, respond};
use super::{Call, DataPath, Handled};
use crate::gateway::{Gateway, Kind, Reply};
use crate::replicas::{EPOCHS_TAG, FetchSource, FetchWait, Outcome, REPAIR_REPLICA_ID, Replicas};
use crate::request_holds::{PartitionRef, RequestHolds};

/// Returns `None` if the request needs [`handle_in_pause`].
pub(crate) fn handle(call: &Call<'_>, body: &[u8], path: &mut DataPath<'_>) -> Result<Option<Reply>, DecodeError> {
    let request: FetchRequest<'_> = call.decode(body)?;
    if is_unusual(call, &request, path.replicas) {
        return Ok(None);
    }
    serve(call, &request, path).map(Some)
}

/// Serves a repair, or holds a consumer that asks for a new partition. Returns `None` if the request needs [`handle_as_usual`].
#[cold]
pub(crate) fn handle_in_pause(
    call: &Call<'_>,
    body: &[u8],
    replicas: &mut Replicas,
    holds: &mut RequestHolds,
) -> Result<Option<Reply>, DecodeError> {
    let request: FetchRequest<'_> = call.decode(body)?;
    let repair =
        is_repair(call, &request).then(|| replicas.serve_repair(&request, call.cx.reply, &call.world)).flatten();
    if repair.is_some() || has_all_replicas(call, &request, replicas) {
        return Ok(repair);
    }
    Ok(hold(call, body, &request, replicas, holds).then_some(Reply::Later))
}

#[cold]
pub(crate) fn handle_as_usual(call: &Call<'_>, body: &[u8], path: &mut DataPath<'_>) -> Handled {
    serve(call, &call.decode(body)?, path)
}

/// A follower does not wait for one new partition, because that would delay the replication of all others.
fn is_unusual(call: &Call<'_>, request: &FetchRequest<'_>, replicas: &Replicas) -> bool {
    let reader = reader_of(request, call.version());
    matches!(reader, Reader::Consumer { .. })
        && isolation_of(request, reader).is_some()
        && (is_repair(call, request) || !has_all_replicas(call, request, replicas))
}

fn serve(call: &Call<'_>, request: &FetchRequest<'_>, path: &mut DataPath<'_>) -> Handled {
    let (replicas, gateway, reader) = (path.replicas, path.gateway, reader_of(request, call.version()));
    let Some(isolation) = isolation_of(request, reader) else {
        return Ok(call.refuse(request, ErrorCode::UnknownServerError));
    };
    let is_follower = matches!(reader, Reader::Follower { .. });
    if is_follower && !call.authorize_cluster(Operation::ClusterAction) {
        return refuse_follower(call, request);
    }
    if !is_follower && let Some(reply) = throttle_new_connection(call, request, gateway) {
        return Ok(reply);
    }
    if request.session_epoch <= 0
        && request.session_id != 0
        && let Some(waiting) = replicas.take_fetch_in(SessionId(request.session_id), &call.world)
    {
        // The client closes the session from another connection. The session's delayed fetch gets a normal response.
        let response = Outcome::Respond(waiting.reply, respond(waiting.into(), &call.world, path));
        path.thread.agenda.outcomes.push(response);
    }
    let (source, is_full) = match replicas.fetch_source(request, reader, call.cx, &call.world) {
        Ok(source) => source,
        Err(code) => return Ok(call.respond(&FetchResponse { error_code: code.into(), ..Default::default() })),
    };
    if let (FetchSource::Own(session), 0, false) = (&source, request.session_epoch, is_follower) {
        report_lost_session(call, session, replicas, gateway);
    }
    if is_follower {
        replicas.note_follower(request, reader, &mut path.thread.agenda, &call.world);
        gateway.note_follower(call.cx.reply.to);
    }
    let max_bytes = if is_follower { request.max_bytes } else { consumer_bytes_max(call, request, gateway) }.max(0);
    let wait = FetchWait {
        reply: call.cx.reply,
        source,
        is_full,
        reader,
        isolation,
        rack: rack_of(call, request, reader),
        is_check: request.replica_state.replica_id == replica_id::DEBUGGING,
        needs_epochs: is_follower || request.unknown_tags.contains(EPOCHS_TAG),
        min_bytes: u64::from(request.min_bytes.clamp(0, max_bytes.max(1)).unsigned_abs()),
        max_bytes: max_bytes.unsigned_abs(),
        listener: call.cx.listener,
        deadline_ms: call.world.now.mono_ms + i64::from(request.max_wait_ms.max(0)),
        requester: call.cx.requester().filter(|_| !is_follower && !is_repair(call, request)),
        client: call.cx.client.clone(),
        loaded: Default::default(),
        charge: Default::default(),
        rereads: 0,
    };
    let ready = replicas.begin_fetch(wait, &mut path.thread.agenda, &call.world);
    Ok(ready.map_or(Reply::Later, |fetch| respond(fetch, &call.world, path)))
}

/// Returns an empty response if the client is over its quota. A session from another connection ends.
fn throttle_new_connection(call: &Call<'_>, request: &FetchRequest<'_>, gateway: &Gateway) -> Option<Reply> {
    let client = gateway.client_of_first_fetch(call.cx)?;
    let throttle_time_ms = gateway.throttle_bytes(Kind::Fetch, call.cx.reply.to, client, 0, call.world.now);
    let code = if request.session_epoch > 0 { ErrorCode::FetchSessionIdNotFound } else { ErrorCode::None };
    let response = FetchResponse { throttle_time_ms, error_code: code.into(), ..Default::default() };
    (throttle_time_ms > 0).then(|| call.respond(&response))
}

fn consumer_bytes_max(call: &Call<'_>, request: &FetchRequest<'_>, gateway: &Gateway) -> i32 {
    let quota = i32::try_from(gateway.fetch_bytes_max(call.cx.client.as_deref())).unwrap_or(i32::MAX);
    let room = call.world.memory.responses().room(|| call.cx.client_key());
    request.max_bytes.min(quota).min(i32::try_from(room).unwrap_or(i32::MAX)).min(call.world.config.fetch_max_bytes)
}

/// A consumer has asked for a session and got none.
#[cold]
fn report_lost_session(call: &Call<'_>, session: &FetchSession, replicas: &Replicas, gateway: &Gateway) {
    let limit = replicas.sessions().exceeded_limit(session, call.cx.client_key().number(), &call.world);
    if let Some(limit) = limit.filter(|_| !session.is_empty()) {
        gateway.report_limit(call.cx.reply.to.conn(), "did not keep the fetch session", limit, call.world.now);
    }
}

fn isolation_of(request: &FetchRequest<'_>, reader: Reader) -> Option<Isolation> {
    match (reader, request.isolation_level) {
        (Reader::Follower { .. }, _) => Some(Isolation::LogEnd),
        (_, 0) => Some(Isolation::HighWatermark),
        (_, isolation_level::READ_COMMITTED) => Some(Isolation::Committed),
        _ => None,
    }
}

fn reader_of(request: &FetchRequest<'_>, version: i16) -> Reader {
    let (replica_id, broker_epoch) = match version {
        ..FetchRequest::REPLICA_STATE_SINCE => (request.replica_id, -1),
        _ => (request.replica_state.replica_id, request.replica_state.replica_epoch),
    };
    match NodeId(replica_id) {
        id if id.is_known() => Reader::Follower { id, broker_epoch },
        _ => Reader::Consumer { from_any_replica: version >= FetchRequest::FOLLOWER_FETCHING_SINCE },
    }
}

/// A broker that repairs its replica reads as a consumer, because followers answer only those.
// DIFFERS: Kafka requires Read on the topic for replica id −2. Zwirn also accepts ClusterAction, which lets a follower read
// every topic anyway.
fn is_repair(call: &Call<'_>, request: &FetchRequest<'_>) -> bool {
    request.replica_state.replica_id == REPAIR_REPLICA_ID
        && call.rights().may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME)
}

fn has_all_replicas(call: &Call<'_>, request: &FetchRequest<'_>, replicas: &Replicas) -> bool {
    let by_id = call.version() >= FetchTopic::TOPIC_ID_SINCE;
    request.topics.iter().all(|topic| {
        let id = if by_id { Some(&topic.topic_id) } else { call.world.image.topic_ids.get(&*topic.topic) };
        id.is_some_and(|id| topic.partitions.iter().all(|p| replicas.contains(PartitionKey::new(*id, p.partition))))
    })
}

#[cold]
fn hold(
    call: &Call<'_>,
    body: &[u8],
    request: &FetchRequest<'_>,
    replicas: &Replicas,
    holds: &mut RequestHolds,
) -> bool {
    let (by_id, rights) = (call.version() >= FetchTopic::TOPIC_ID_SINCE, call.rights());
    let visible =
        request.topics.iter().filter(|t| by_id || rights.may_quietly(Operation::Read, ResourceType::Topic, &t.topic));
    let partitions = visible.flat_map(|topic| {
        topic.partitions.iter().map(move |p| match by_id {
            true => PartitionRef::ById(PartitionKey::new(topic.topic_id, p.partition)),
            false => PartitionRef::named(&topic.topic, p.partition),
        })
    });
    holds.hold_for_logs((call.cx, body), partitions, replicas, &call.world)
}

/// Rejects a follower fetch from a client that is not authorized as a broker.
fn refuse_follower(call: &Call<'_>, request: &FetchRequest<'_>) -> Handled {
    let responses = request.topics.iter().map(|topic| FetchableTopicResponse {
        topic: topic.topic.clone().into_owned().into(),
        topic_id: topic.topic_id,
        partitions: topic.partitions.iter().map(|p| failed(p.partition, ErrorCode::TopicAuthorizationFailed)).collect(),
        ..Default::default()
    });
    let response = FetchResponse { responses: responses.collect(), ..Default::default() };
    Ok(call.respond(&response))
}

fn rack_of(call: &Call<'_>, request: &FetchRequest<'_>, reader: Reader) -> Option<String> {
    let is_aware = call.world.config.replica_selector_class.as_deref() == Some(RACK_AWARE_SELECTOR);
    let may_move = reader == Reader::Consumer { from_any_replica: true };
    (is_aware && may_move && !request.rack_id.is_empty()).then(|| request.rack_id.clone().into_owned())
}
