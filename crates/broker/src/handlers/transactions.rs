//! The transaction APIs: InitProducerId with a transactional id, adding partitions and offsets, EndTxn, and the admin
//! requests.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use coordinator::transactions::{ListFilter, TopicPartition, TransactionState};
use coordinator::{OFFSETS_TOPIC, Producer};
use metadata::controller::topic_name_error;
use protocol::Offset;
use protocol::enums::transaction_version;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction};
use protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult,
};
use protocol::messages::describe_producers_response::{PartitionResponse, ProducerState, TopicResponse};
use protocol::messages::*;
use security::acl::{CLUSTER_NAME, Operation, ResourceType};
use storage::{ProducerEntry, ProducerStates};

use super::lists::ITEM_BYTES;
use super::{Call, Handled};
use crate::authorization::{NOT_AUTHORIZED, Rights};
use crate::coordinators::{Coordinators, OWN_EPOCH_TAG, UNFILTERED_TAG, Waiting};
use crate::effect::PatternMatch;
use crate::gateway::{Gateway, Reply, ReplyTo};
use crate::replicas::Replicas;
use crate::request_holds::{PartitionRef, RequestHolds};
use crate::topics::INTERNAL_TOPICS;
use protocol::wire::{DecodeError, UnknownTags};

/// Tools print this message.
const NO_SUCH_TOPIC: &str = "This server does not host this topic-partition.";

pub(crate) fn add_partitions(
    call: &Call<'_>,
    body: &[u8],
    replicas: &Replicas,
    coordinators: &mut Coordinators,
    holds: &mut RequestHolds,
) -> Handled {
    let request: AddPartitionsToTxnRequest<'_> = call.decode(body)?;
    let transactions = match call.version() < AddPartitionsToTxnRequest::TRANSACTIONS_SINCE {
        true => vec![AddPartitionsToTxnTransaction {
            transactional_id: request.v3_and_below_transactional_id,
            producer_id: request.v3_and_below_producer_id,
            producer_epoch: request.v3_and_below_producer_epoch,
            topics: request.v3_and_below_topics,
            ..Default::default()
        }],
        false => request.transactions,
    };
    let is_broker = call.version() >= AddPartitionsToTxnRequest::TRANSACTIONS_SINCE;
    if is_broker && !call.authorize_cluster(Operation::ClusterAction) {
        return call.refuse_raw(body, ErrorCode::ClusterAuthorizationFailed, None);
    }
    let unknown = unknown_partitions(call, &transactions, is_broker);
    if !unknown.is_empty() && holds.hold_for_metadata((call.cx, body), unknown, &call.world) {
        return Ok(Reply::Later);
    }
    let id = coordinators.new_adding();
    let mut results = Vec::with_capacity(transactions.len());
    let mut calls = Vec::new();
    for (index, transaction) in transactions.iter().enumerate() {
        let mut result = result_of(transaction);
        let is_denied = !is_broker && refuse_denied_partitions(call, &mut result);
        if is_denied || refuse_unknown_partitions(call, &mut result, replicas) {
            results.push(result);
            continue;
        }
        if transaction.verify_only {
            verify_partitions(call, transaction, &mut result, coordinators);
        } else {
            calls.push((index, transaction));
        }
        results.push(result);
    }
    // A call completes at the end of the turn at the earliest, so the request is registered by then.
    let left = calls.len();
    coordinators.begin_adding(id, call.cx.reply, results, left);
    let version = if call.version() < AddPartitionsToTxnRequest::TRANSACTIONS_SINCE {
        transaction_version::ORIGINAL
    } else {
        transaction_version::EPOCH_PER_TRANSACTION
    };
    for (index, transaction) in calls {
        let producer = Producer { id: transaction.producer_id, epoch: transaction.producer_epoch };
        let name = transaction.transactional_id.as_ref();
        let waiting = || Waiting::Add { request: id, index };
        let admitted = coordinators.admit_addition(name, is_broker, &call.world);
        match admitted.and_then(|()| coordinators.transaction_call(name, waiting(), &call.world)) {
            Ok((shard, token)) => {
                let partitions = partitions_of(&transaction.topics);
                shard.add_partitions(name, producer, partitions, version, token, call.world.now);
            }
            Err(code) => coordinators.refuse_transaction_request(waiting(), code),
        }
    }
    Ok(Reply::Later)
}

/// Returns the highest partition of each topic if this broker does not know it and the client may write to the topic.
fn unknown_partitions(
    call: &Call<'_>,
    transactions: &[AddPartitionsToTxnTransaction<'_>],
    is_broker: bool,
) -> Vec<PartitionRef> {
    let mut unknown = Vec::new();
    for topic in transactions.iter().flat_map(|transaction| &transaction.topics) {
        let count = call.world.image.topic(&topic.name).map_or(0, |known| known.partition_count());
        let Some(last) = topic.partitions.iter().max().filter(|last| **last >= count) else { continue };
        if is_broker || call.rights().may_quietly(Operation::Write, ResourceType::Topic, &topic.name) {
            unknown.push(PartitionRef::named(&topic.name, *last));
        }
    }
    unknown
}

/// Rejects unauthorized topics, and internal topics, which only brokers write. One such partition fails all of them.
fn refuse_denied_partitions(call: &Call<'_>, result: &mut AddPartitionsToTxnResult<'_>) -> bool {
    let rights = call.rights();
    let may_write = rights.may(Operation::Write, ResourceType::TransactionalId, &result.transactional_id);
    let mut is_refused = !may_write;
    for topic in &mut result.topic_results {
        let is_open = !INTERNAL_TOPICS.contains(&topic.name.as_ref())
            && (!may_write || rights.may(Operation::Write, ResourceType::Topic, &topic.name));
        is_refused |= !is_open;
        for p in &mut topic.results_by_partition {
            let exists = call
                .world
                .image
                .partition_key(&topic.name, p.partition_index)
                .is_some_and(|key| call.world.image.partition(key.topic_id, key.partition).is_some());
            let code = match is_open {
                _ if !may_write => ErrorCode::TransactionalIdAuthorizationFailed,
                false => ErrorCode::TopicAuthorizationFailed,
                true if exists => ErrorCode::OperationNotAttempted,
                true => ErrorCode::UnknownTopicOrPartition,
            };
            p.partition_error_code = code.into();
        }
    }
    is_refused
}

/// Fails all partitions of the transaction if one does not exist, and returns whether it did. A node that has just
/// started does not know which partitions exist, and is not a coordinator yet.
fn refuse_unknown_partitions(call: &Call<'_>, result: &mut AddPartitionsToTxnResult<'_>, replicas: &Replicas) -> bool {
    let exists = |topic: &str, partition: i32| {
        let topic = call.world.image.topic(topic);
        !replicas.is_published() || topic.is_some_and(|topic| topic.partitions.contains_key(&partition))
    };
    let mut is_refused = false;
    for topic in &mut result.topic_results {
        for p in &mut topic.results_by_partition {
            let known = exists(&topic.name, p.partition_index);
            is_refused |= !known;
            p.partition_error_code = match known {
                true => ErrorCode::OperationNotAttempted.into(),
                false => ErrorCode::UnknownTopicOrPartition.into(),
            };
        }
    }
    is_refused
}

fn verify_partitions(
    call: &Call<'_>,
    transaction: &AddPartitionsToTxnTransaction<'_>,
    result: &mut AddPartitionsToTxnResult<'_>,
    coordinators: &mut Coordinators,
) {
    let producer = Producer { id: transaction.producer_id, epoch: transaction.producer_epoch };
    let id = transaction.transactional_id.as_ref();
    let partitions = partitions_of(&transaction.topics);
    let outcome =
        coordinators.transaction_shard(id, &call.world).and_then(|shard| shard.verify(id, producer, &partitions));
    let codes = outcome.unwrap_or_else(|code| vec![code; partitions.len()]);
    let places = result.topic_results.iter_mut().flat_map(|topic| &mut topic.results_by_partition);
    for (place, code) in places.zip(codes) {
        place.partition_error_code = coordinators.unless_outdated(code).into();
    }
}

pub(crate) fn add_offsets(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Handled {
    let request: AddOffsetsToTxnRequest<'_> = call.decode(body)?;
    let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let id = request.transactional_id.as_ref();
    let rights = call.rights();
    let denied = match rights.may(Operation::Write, ResourceType::TransactionalId, id) {
        false => Some(ErrorCode::TransactionalIdAuthorizationFailed),
        true if rights.may(Operation::Read, ResourceType::Group, &request.group_id) => None,
        true => Some(ErrorCode::GroupAuthorizationFailed),
    };
    if let Some(code) = denied {
        return Ok(call.refuse(&request, code));
    }
    gateway.offsets_added(call.cx, call.world.now);
    let partition = coordinators.group_partition(&request.group_id, &call.world);
    match coordinators.transaction_call(id, Waiting::AddOffsets(call.cx.reply), &call.world) {
        Ok((shard, token)) => {
            let partitions = vec![(OFFSETS_TOPIC.to_owned(), partition)];
            // With transaction version 2, the group coordinator adds this partition instead.
            shard.add_partitions(id, producer, partitions, 0, token, call.world.now);
        }
        Err(code) => coordinators.refuse_transaction_request(Waiting::AddOffsets(call.cx.reply), code),
    }
    Ok(Reply::Later)
}

pub(crate) fn end_txn(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators, gateway: &mut Gateway) -> Handled {
    let request: EndTxnRequest<'_> = call.decode(body)?;
    gateway.transaction_ends(call.cx);
    let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let id = request.transactional_id.as_ref();
    if !call.authorize(Operation::Write, ResourceType::TransactionalId, id) {
        return Ok(call.refuse(&request, ErrorCode::TransactionalIdAuthorizationFailed));
    }
    let version = if call.version() < EndTxnRequest::TRANSACTION_V2_SINCE {
        transaction_version::ORIGINAL
    } else {
        transaction_version::EPOCH_PER_TRANSACTION
    };
    match coordinators.transaction_call(id, Waiting::End(call.cx.reply), &call.world) {
        Ok((shard, token)) => shard.end(id, producer, request.committed, version, token, call.world.now),
        Err(code) => coordinators.refuse_transaction_request(Waiting::End(call.cx.reply), code),
    }
    coordinators.poll_producer_ids(&call.world);
    Ok(Reply::Later)
}

/// Returns the rights that filter the response, and its tags. A broker may read the coordinators' logs anyway.
fn rights_to_describe<'a>(call: &Call<'a>, asked: &UnknownTags) -> (Rights<'a>, UnknownTags) {
    let rights = call.rights();
    let is_asked = asked.iter().any(|(tag, _)| tag == UNFILTERED_TAG);
    match is_asked && rights.may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME) {
        true => (Rights::of(call.world.image, call.world.config, None), UnknownTags::one(UNFILTERED_TAG, &[])),
        false => (rights, UnknownTags::default()),
    }
}

pub(crate) fn describe_transactions(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators) -> Handled {
    let request: DescribeTransactionsRequest<'_> = call.decode(body)?;
    let (rights, unknown_tags) = rights_to_describe(call, &request.unknown_tags);
    let mut describe = |id: &protocol::wire::Str<'_>, hidden_work: &mut usize| {
        let refused = |code: ErrorCode| describe_transactions_response::TransactionState {
            transactional_id: id.clone().into_owned().into(),
            error_code: code.into(),
            ..Default::default()
        };
        let world = call.world;
        if !rights.may(Operation::Describe, ResourceType::TransactionalId, id) {
            return refused(ErrorCode::TransactionalIdAuthorizationFailed);
        }
        let mut described = match coordinators.transaction_shard(id, &world) {
            _ if id.is_empty() => refused(ErrorCode::InvalidRequest),
            Ok(shard) if request.unknown_tags.contains(OWN_EPOCH_TAG) => {
                let unknown_tags = UnknownTags::one(OWN_EPOCH_TAG, &[u8::from(shard.has_epoch_per_transaction(id))]);
                describe_transactions_response::TransactionState { unknown_tags, ..shard.describe(id) }
            }
            Ok(shard) => shard.describe(id),
            Err(code) => refused(code),
        };
        *hidden_work += described.topics.iter().map(|topic| ITEM_BYTES + 16 * topic.partitions.len()).sum::<usize>();
        rights.take_denied(Operation::Describe, ResourceType::Topic, &mut described.topics, |topic| &topic.topic);
        described
    };
    let empty = DescribeTransactionsResponse { unknown_tags, ..Default::default() };
    Ok(call.respond_with_list(&request.transactional_ids, &empty, |id, results| {
        describe(id, &mut results.hidden_work).write(&mut results.in_order, call.version());
    }))
}

/// A response to ListTransactions, while a worker matches its ids against the request's pattern.
pub(crate) struct UnfilteredList {
    pub to: ReplyTo,
    response: ListTransactionsResponse<'static>,
}

impl UnfilteredList {
    pub fn respond(mut self, matching: Option<Vec<String>>) -> Reply {
        let Some(matching) = matching.map(BTreeSet::from_iter) else {
            let error_code = ErrorCode::InvalidRegularExpression.into();
            return self.to.respond(&ListTransactionsResponse { error_code, ..Default::default() });
        };
        self.response.transaction_states.retain(|listed| matching.contains(&*listed.transactional_id));
        self.to.respond(&self.response)
    }
}

/// The response, or the work that must precede it.
type Listing = Result<Reply, (Box<UnfilteredList>, Box<PatternMatch>)>;

pub(crate) fn list_transactions(
    call: &Call<'_>,
    body: &[u8],
    coordinators: &Coordinators,
    gateway: &mut Gateway,
) -> Result<Listing, DecodeError> {
    let request: ListTransactionsRequest<'_> = call.decode(body)?;
    let is_known = |name: &&protocol::wire::Str<'_>| TransactionState::NAMES.contains(&name.as_ref());
    let (known, unknown): (Vec<_>, Vec<_>) = request.state_filters.iter().partition(is_known);
    let states: Vec<TransactionState> =
        BTreeSet::from_iter(known).into_iter().filter_map(|name| TransactionState::from_name(name)).collect();
    let filter = ListFilter {
        producer_ids: request.producer_id_filters.iter().copied().collect(),
        states: if request.state_filters.is_empty() { None } else { Some(&states) },
        longer_than_ms: request.duration_filter,
    };
    let shards = match coordinators.transaction_shards() {
        Ok(shards) => shards,
        Err(code) => return Ok(Ok(call.refuse(&request, code))),
    };
    let (rights, unknown_tags) = rights_to_describe(call, &request.unknown_tags);
    let is_seen = |id: &str| rights.may_quietly(Operation::Describe, ResourceType::TransactionalId, id);
    let listed = shards.into_iter().flat_map(|shard| shard.list(&filter, call.world.now));
    let listed = Vec::from_iter(listed.filter(|listed| is_seen(&listed.transactional_id)));
    let unknown_state_filters = unknown.iter().map(|name| name.to_string().into()).collect();
    let empty = ListTransactionsResponse { unknown_state_filters, unknown_tags, ..Default::default() };
    let bytes: usize = listed.iter().map(|listed| 32 + listed.transactional_id.len()).sum();
    let Some(pattern) = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty()) else {
        return Ok(Ok(match call.admit_listing(bytes, gateway) {
            Ok(()) => call.respond(&ListTransactionsResponse { transaction_states: listed, ..empty }),
            Err(code) => call.refuse(&request, code),
        }));
    };
    if let Err(limit) = gateway.reserve(call.cx, 2 * bytes + 64 * listed.len(), &call.world) {
        gateway.report_refusal(call.cx, limit, call.world.now);
        return Ok(Ok(call.refuse(&request, ErrorCode::CoordinatorLoadInProgress)));
    }
    let ids = listed.iter().map(|listed| listed.transactional_id.to_string()).collect();
    let owned = listed.into_iter().map(|listed| list_transactions_response::TransactionState {
        transactional_id: listed.transactional_id.into_owned().into(),
        producer_id: listed.producer_id,
        transaction_state: listed.transaction_state.into_owned().into(),
        ..Default::default()
    });
    let response = ListTransactionsResponse { transaction_states: owned.collect(), ..empty };
    Ok(Err((Box::new(UnfilteredList { to: call.cx.reply, response }), PatternMatch::new(pattern, ids))))
}

/// The memory of a producer in a response that is being built.
const LISTED_PRODUCER_BYTES: usize = 128;

/// `room` is the number of producers without an open transaction that the response may still list.
// DIFFERS: Kafka's DescribeProducers lists every producer that has not expired. Zwirn lists all with an open transaction, and the highest
// 130,000 or more of the others that a topic has in memory.
fn listed_producers(producers: &ProducerStates, room: &Cell<usize>) -> BTreeMap<i64, ProducerEntry> {
    let mut listed = BTreeMap::from_iter(producers.highest(room.get()));
    room.set(room.get() - listed.len());
    listed.extend(producers.open_transactions().map(|(_, id, entry)| (id, entry.clone())));
    listed
}

pub(crate) fn describe_producers(
    call: &Call<'_>,
    body: &[u8],
    replicas: &Replicas,
    holds: &mut RequestHolds,
) -> Handled {
    let request: DescribeProducersRequest<'_> = call.decode(body)?;
    let rights = call.rights();
    let allowed = request.topics.iter().filter(|t| rights.may_quietly(Operation::Read, ResourceType::Topic, &t.name));
    let named = allowed.map(|t| (&*t.name, t.partition_indexes.iter().copied()));
    if holds.hold_for_logs((call.cx, body), call.absent_replicas(named, replicas), replicas, &call.world) {
        return Ok(Reply::Later);
    }
    let room = Cell::new(0);
    let describe = |topic: &str, partition: i32, may_read: bool| {
        let key = call.world.image.partition_key(topic, partition).filter(|_| may_read);
        let found = key.and_then(|key| replicas.get(key));
        let log = found.as_ref().map(|found| found.log());
        let (code, message) = match (key, log) {
            (None, _) => match topic_name_error(topic) {
                Some(why) => (ErrorCode::InvalidTopicException, Some(why)),
                None if !may_read => (ErrorCode::TopicAuthorizationFailed, Some(NOT_AUTHORIZED.to_owned())),
                None if !replicas.is_published() => (ErrorCode::NotLeaderOrFollower, None),
                None => (ErrorCode::UnknownTopicOrPartition, Some(NO_SUCH_TOPIC.to_owned())),
            },
            (Some(key), None) => (replicas.missing(key, false, call.world.image), None),
            (Some(_), Some(_)) => (ErrorCode::None, None),
        };
        let entries = log.into_iter().flat_map(|log| listed_producers(log.producers(), &room));
        let active_producers = entries.map(|(id, entry)| ProducerState {
            producer_id: id,
            producer_epoch: i32::from(entry.epoch),
            last_sequence: entry.last_sequence(),
            last_timestamp: entry.last_timestamp,
            coordinator_epoch: entry.coordinator_epoch,
            current_txn_start_offset: entry.current_txn_first_offset.unwrap_or(Offset::NONE).0,
            ..Default::default()
        });
        PartitionResponse {
            partition_index: partition,
            error_code: code.into(),
            error_message: message.map(Into::into),
            active_producers: active_producers.collect(),
            ..Default::default()
        }
    };
    Ok(call.respond_with_list(&request.topics, &DescribeProducersResponse::default(), |topic, results| {
        let may_read = rights.may(Operation::Read, ResourceType::Topic, &topic.name);
        room.set(call.world.memory.budget().buffer() / LISTED_PRODUCER_BYTES);
        // DIFFERS: DescribeProducers describes a partition once even if a topic's list repeats it. Kafka repeats it.
        let mut seen = BTreeSet::new();
        let distinct = topic.partition_indexes.iter().filter(|partition| seen.insert(**partition));
        let partitions = distinct.map(|partition| describe(&topic.name, *partition, may_read)).collect();
        let result = TopicResponse { name: (*topic.name).into(), partitions, ..Default::default() };
        result.write(&mut results.in_order, call.version());
    }))
}

fn partitions_of(topics: &[AddPartitionsToTxnTopic<'_>]) -> Vec<TopicPartition> {
    let of_topic = |topic: &AddPartitionsToTxnTopic<'_>| {
        let name = topic.name.clone().into_owned();
        topic.partitions.iter().map(move |partition| (name.clone(), *partition)).collect::<Vec<_>>()
    };
    topics.iter().flat_map(of_topic).collect()
}

/// Builds a result with an entry for each of the transaction's partitions.
fn result_of(transaction: &AddPartitionsToTxnTransaction<'_>) -> AddPartitionsToTxnResult<'static> {
    let topics = transaction.topics.iter().map(|topic| AddPartitionsToTxnTopicResult {
        name: topic.name.clone().into_owned().into(),
        results_by_partition: topic
            .partitions
            .iter()
            .map(|p| AddPartitionsToTxnPartitionResult { partition_index: *p, ..Default::default() })
            .collect(),
        ..Default::default()
    });
    AddPartitionsToTxnResult {
        transactional_id: transaction.transactional_id.clone().into_owned().into(),
        topic_results: topics.collect(),
        ..Default::default()
    }
}
