//! TxnOffsetCommit: offsets that take effect when their transaction commits.

use std::collections::BTreeSet;

use coordinator::{OFFSETS_TOPIC, Producer, VerificationGuard};
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::TxnOffsetCommitRequest;
use protocol::messages::txn_offset_commit_request::TxnOffsetCommitRequestTopic;
use protocol::refusal::Refuse;
use protocol::wire::DecodeError;
use security::acl::{Operation, ResourceType};
use storage::Guard;

use super::offset_topics::OffsetTopics;
use super::{Call, Handled};
use crate::coordinators::{
    Coordinators, PendingWrite, TransactionSupport, VerificationRequest, txn_offset_commit_for_version,
};
use crate::gateway::{Gateway, Reply, RequestFrame};
use crate::limits::Limit;
use crate::replicas::Replicas;
use crate::request_holds::{PartitionRef, RequestHolds};

const NO_SEQUENCE: i32 = -1;
const PARTITION_OFFSETS_MAX: usize = 100;

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    replicas: &mut Replicas,
    coordinators: &mut Coordinators,
    gateway: &Gateway,
    holds: &mut RequestHolds,
) -> Handled {
    let request = decode_with_names(call, body)?;
    let support = TransactionSupport {
        adds: call.version() >= TxnOffsetCommitRequest::TRANSACTION_V2_SINCE,
        knows_abortable: call.version() >= TxnOffsetCommitRequest::TRANSACTION_ABORTABLE_SINCE,
    };
    let rights = call.rights();
    let denied = if !rights.may(Operation::Write, ResourceType::TransactionalId, &request.transactional_id) {
        Some(ErrorCode::TransactionalIdAuthorizationFailed)
    } else {
        let may_read = rights.may(Operation::Read, ResourceType::Group, &request.group_id);
        (!may_read).then_some(ErrorCode::GroupAuthorizationFailed)
    };
    if let Some(code) = denied.or((!replicas.is_published()).then_some(ErrorCode::NotCoordinator)) {
        return Ok(refuse(call, &request, code));
    }
    if let Some(refusal) = refuse_at_limit(call, &request, coordinators, gateway) {
        return Ok(refusal);
    }
    let topics = topics_of(call, &request);
    let partitions = partitions_of(&request);
    let failed = partitions.clone().filter(|(topic, partition)| topics.id_of(topic, *partition).is_err()).count();
    let unknown = partitions.clone().filter_map(|(topic, partition)| topics.unknown(topic, partition));
    let unknown_ids = request.topics.iter().filter(|topic| topic.name.is_empty() && !topic.topic_id.is_zero());
    let unknown = unknown.chain(unknown_ids.map(|topic| PartitionRef::ById(PartitionKey::new(topic.topic_id, 0))));
    if failed > 0 && holds.hold_for_metadata((call.cx, body), unknown, &call.world) {
        return Ok(Reply::Later);
    }
    if failed > 0 && failed == partitions.count() {
        // There is nothing to ask a coordinator about.
        let mut response = request.refusal(call.version(), ErrorCode::UnknownTopicOrPartition, None);
        for topic in &mut response.topics {
            for p in &mut topic.partitions {
                p.error_code = topics.id_of(&topic.name, p.partition_index).map_or_else(i16::from, |_| p.error_code);
            }
        }
        return Ok(call.respond(&response));
    }
    match begin_txn_offsets(call, &request, support, replicas, coordinators) {
        Err(code) => Ok(refuse(call, &request, code)),
        Ok(None) => Ok(commit_txn_offsets(call, body, (&request, &topics), VerificationGuard(None), coordinators)),
        Ok(Some((partition, guard))) => {
            let Some(conn) = call.cx.reply.to.conn() else {
                return Ok(refuse(call, &request, ErrorCode::InvalidRequest));
            };
            holds.hold_for_result(conn, call.cx, RequestFrame::of_body(body));
            let question = VerificationRequest {
                conn,
                transactional_id: request.transactional_id.clone().into_owned(),
                producer: Producer { id: request.producer_id, epoch: request.producer_epoch },
                support,
                partitions: vec![(OFFSETS_TOPIC.to_owned(), partition)],
                write: PendingWrite::Offsets(guard),
                // The client retries a retriable error itself, so the broker does not.
                give_up_ms: i64::MIN,
            };
            coordinators.verify(question, call.cx.client_key(), &call.world);
            Ok(Reply::Later)
        }
    }
}

/// Measuring or deleting a group takes one step for all its offsets, and a read visits all pending ones of its partition.
// DIFFERS: Kafka accepts any number of a group's offsets in open transactions. Zwirn accepts 100 for a partition, and 20,000 more in all
// than twice the cluster's partitions.
fn refuse_at_limit(
    call: &Call<'_>,
    request: &TxnOffsetCommitRequest<'_>,
    coordinators: &mut Coordinators,
    gateway: &Gateway,
) -> Option<Reply> {
    let (group, base) = (&*request.group_id, call.world.config.zwirn_request_max_elements.unsigned_abs() as usize);
    let shard = coordinators.group_shard(group, &call.world).ok()?;
    let count = Some(shard.pending_offset_count(group)).filter(|count| *count >= PARTITION_OFFSETS_MAX)?;
    // A transaction that commits a partition again keeps two offsets for it.
    let max = (count >= base).then(|| base + 2 * call.world.image.partition_count());
    let is_full = |partition| shard.open_offset_count(request.producer_id, group, partition) >= PARTITION_OFFSETS_MAX;
    let limit = match max.filter(|max| count >= *max) {
        Some(max) => Limit::PendingOffsets(max),
        None => BTreeSet::from_iter(partitions_of(request))
            .into_iter()
            .any(is_full)
            .then_some(Limit::PendingPartitionOffsets(PARTITION_OFFSETS_MAX))?,
    };
    gateway.report_refusal(call.cx, limit, call.world.now);
    // Clients retry after this error, until another transaction ends or their own times out.
    Some(refuse(call, request, ErrorCode::CoordinatorLoadInProgress))
}

fn partitions_of<'a>(request: &'a TxnOffsetCommitRequest<'_>) -> impl Iterator<Item = (&'a str, i32)> + Clone {
    request.topics.iter().flat_map(|t| t.partitions.iter().map(|p| (&*t.name, p.partition_index)))
}

/// Gives each topic of a request with topic ids its name. A topic with an unknown id keeps the empty name. It also applies a failback's cuts.
fn decode_with_names<'b>(call: &Call<'_>, body: &'b [u8]) -> Result<TxnOffsetCommitRequest<'b>, DecodeError> {
    let mut request: TxnOffsetCommitRequest<'_> = call.decode(body)?;
    for topic in &mut request.topics {
        if let Some(known) = call.world.image.topics.get(&topic.topic_id) {
            topic.name = known.name.clone().into();
        }
        for p in topic.partitions.iter_mut().take_while(|_| !call.world.image.mirrors.cuts.is_empty()) {
            let Some(key) = call.world.image.partition_key(&topic.name, p.partition_index) else { continue };
            super::mirrors::lower_to_cut(call, key, &mut p.committed_offset, &mut p.committed_leader_epoch);
        }
    }
    Ok(request)
}

/// Returns the partition and guard to verify with the transaction coordinator, if verification is needed.
fn begin_txn_offsets(
    call: &Call<'_>,
    request: &TxnOffsetCommitRequest<'_>,
    support: TransactionSupport,
    replicas: &mut Replicas,
    coordinators: &mut Coordinators,
) -> Result<Option<(i32, Guard)>, ErrorCode> {
    if request.group_id.is_empty() {
        return Err(ErrorCode::InvalidGroupId);
    }
    let world = call.world;
    let partition = coordinators.group_partition(&request.group_id, &world);
    coordinators.group_shard(&request.group_id, &world)?;
    let verifies = call.world.config.transaction_partition_verification_enable;
    coordinators.set_verifies(verifies);
    if !support.adds && !verifies {
        return Ok(None);
    }
    let key = call.world.image.partition_key(OFFSETS_TOPIC, partition).ok_or(ErrorCode::NotCoordinator)?;
    let replica = replicas.get_mut(key).ok_or(ErrorCode::NotCoordinator)?;
    let producer = (request.producer_id, request.producer_epoch);
    match replica.begin_verification(producer, NO_SEQUENCE, support.adds, call.world.now) {
        Ok(guard) => Ok(guard.map(|guard| (partition, guard))),
        Err(ErrorCode::NotLeaderOrFollower) => Err(ErrorCode::NotCoordinator),
        Err(code) => Err(code),
    }
}

/// Continues the commit after the transaction coordinator has responded.
pub(crate) fn resume(
    call: &Call<'_>,
    body: &[u8],
    outcome: Result<Guard, ErrorCode>,
    coordinators: &mut Coordinators,
    gateway: &Gateway,
) -> Handled {
    let request = decode_with_names(call, body)?;
    Ok(match outcome {
        // Other requests have passed the first check meanwhile.
        Ok(_) if let Some(refusal) = refuse_at_limit(call, &request, coordinators, gateway) => refusal,
        Ok(guard) => {
            let topics = topics_of(call, &request);
            commit_txn_offsets(call, body, (&request, &topics), VerificationGuard(Some(guard.0)), coordinators)
        }
        // Clients retry on this error without looking for another group coordinator.
        Err(ErrorCode::NetworkException) => refuse(call, &request, ErrorCode::CoordinatorLoadInProgress),
        Err(code) => refuse(call, &request, code),
    })
}

fn commit_txn_offsets(
    call: &Call<'_>,
    body: &[u8],
    (request, topics): (&TxnOffsetCommitRequest<'_>, &OffsetTopics<'_>),
    proof: VerificationGuard,
    coordinators: &mut Coordinators,
) -> Reply {
    let topic_of = |topic: &str, partition: i32| topics.id_of(topic, partition);
    match coordinators.group_call(&request.group_id, call.cx.reply, body, &call.world) {
        Ok((shard, token)) => {
            shard.commit_in_transaction((request, call.version()), &topic_of, proof, token, call.world.now)
        }
        Err(code) => return refuse(call, request, code),
    }
    Reply::Later
}

fn topics_of<'a>(call: &Call<'a>, request: &'a TxnOffsetCommitRequest<'_>) -> OffsetTopics<'a> {
    let has_ids = call.version() >= TxnOffsetCommitRequestTopic::TOPIC_ID_SINCE;
    OffsetTopics::of(call, request.topics.iter().map(|topic| &*topic.name), has_ids)
}

fn refuse(call: &Call<'_>, request: &TxnOffsetCommitRequest<'_>, code: ErrorCode) -> Reply {
    call.respond(&txn_offset_commit_for_version(call.version(), request.refusal(call.version(), code, None)))
}
