//! Metadata: brokers, topics and leaders. The request can also create missing topics (`auto.create.topics.enable`).

use std::collections::BTreeSet;

use metadata::image::{Partition, Topic};
use protocol::error::ErrorCode;
use protocol::messages::metadata_request::MetadataRequestTopic;
use protocol::messages::metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic};
use protocol::messages::{MetadataRequest, MetadataResponse};
use protocol::wire::Uuid;
use protocol::{NodeId, PartitionKey};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::{Call, Handled, OPERATIONS_NOT_ASKED};
use crate::authorization::{Rights, is_denial};
use crate::auto_topic_creation::{AutoTopicCreation, Creator};
use crate::gateway::{Gateway, Reply};
use crate::health::Health;
use crate::peers::Peers;
use crate::registration::lifecycle::State;
use crate::request_holds::{PartitionRef, RequestHolds};
use crate::topics::{INTERNAL_TOPICS, is_valid_topic_name};

/// The other brokers' liveness, which the metadata do not have.
pub(crate) struct BrokerStates<'a> {
    pub peers: &'a mut Peers,
    pub health: &'a Health,
}

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    states: BrokerStates<'_>,
    topic_creation: &mut AutoTopicCreation,
    rng: &mut fastrand::Rng,
    holds: &mut RequestHolds,
) -> Handled {
    let request: MetadataRequest<'_> = call.decode(body)?;
    let version = call.version();
    let listener = gateway.listener_name(call.cx.listener, call.world.config).to_owned();
    if version < MetadataRequest::LOOKUP_BY_TOPIC_ID_SINCE
        && request.topics.iter().flatten().any(|t| t.name.is_none() || !t.topic_id.is_zero())
    {
        return Ok(call.refuse(&request, ErrorCode::InvalidRequest));
    }
    let mut missing = Vec::new();
    let rights = call.rights();
    let mut topics = match &request.topics {
        // Version 0 has no null, so an empty list asks for all topics.
        None => all_topics(call, &listener, &rights),
        Some(names) if names.is_empty() && version < MetadataRequest::TOPICS_NULLABLE_SINCE => {
            all_topics(call, &listener, &rights)
        }
        Some(asked) => topics_asked_for(call, asked, &listener, &rights, &mut missing),
    };
    if topics.iter().any(|topic| topic.error_code != 0)
        && holds.hold_for_metadata((call.cx, body), topics.iter().filter_map(unknown_topic), &call.world)
    {
        return Ok(Reply::Later);
    }
    let creates = request.allow_auto_topic_creation && call.world.config.auto_create_topics_enable;
    if creates {
        refuse_to_create(&mut topics, &mut missing, &rights);
    }
    if request.include_topic_authorized_operations {
        for topic in topics.iter_mut().filter(|topic| !is_denial(topic.error_code)) {
            let operations = |name: &str| rights.operations(ResourceType::Topic, name);
            topic.topic_authorized_operations = topic.name.as_deref().map_or(OPERATIONS_NOT_ASKED, operations);
        }
    }
    let cluster_authorized_operations = match request.include_cluster_authorized_operations {
        true => rights.cluster_operations(),
        false => OPERATIONS_NOT_ASKED,
    };
    if version < MetadataResponseTopic::TOPIC_ID_SINCE {
        topics.iter_mut().for_each(|t| t.topic_id = Uuid::ZERO);
    }
    adapt_to_old_clients(call, &mut topics, version, &listener);
    if creates && !missing.is_empty() {
        let client_id = call.cx.reply.to.conn().and_then(|conn| gateway.client_of(conn)).map_or("", |(id, _)| id);
        topic_creation.request_as(Creator::of(call.cx, client_id), missing, call.world.config);
    }
    let controller_id = random_broker(call, rng, |id| !states.health.is_deserted(id)).0;
    let response = MetadataResponse {
        brokers: metadata_brokers(call, &listener, !topics.is_empty(), gateway, states),
        cluster_id: (version >= MetadataResponse::CLUSTER_ID_SINCE).then(|| call.cluster_id.to_owned().into()),
        controller_id,
        topics,
        cluster_authorized_operations,
        ..Default::default()
    };
    Ok(call.respond(&response))
}

/// Adapts the response to the early versions of the API.
fn adapt_to_old_clients(call: &Call<'_>, topics: &mut [MetadataResponseTopic<'_>], version: i16, listener: &str) {
    if version >= MetadataRequest::LISTENER_NOT_FOUND_SINCE {
        return;
    }
    let is_reachable = |id: &i32| {
        let broker = call.world.image.brokers.get(&NodeId(*id));
        broker.is_some_and(|broker| !broker.fenced && broker.endpoint(listener).is_some())
    };
    for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if partition.error_code == ErrorCode::ListenerNotFound as i16 {
            partition.error_code = ErrorCode::LeaderNotAvailable.into();
        }
        // These clients look up each replica in the broker list and expect to find it.
        if version < MetadataRequest::UNAVAILABLE_REPLICAS_SINCE {
            let listed = partition.replica_nodes.len() + partition.isr_nodes.len();
            partition.replica_nodes.retain(is_reachable);
            partition.isr_nodes.retain(is_reachable);
            let is_less = partition.replica_nodes.len() + partition.isr_nodes.len() < listed;
            if is_less && partition.error_code == 0 {
                partition.error_code = ErrorCode::ReplicaNotAvailable.into();
            }
        }
    }
}

/// DIFFERS: Kafka omits a fenced broker from Metadata responses at once. Zwirn lists a broker that it found dead once
/// more to each librdkafka client. If librdkafka learns of the broker's removal and of the new leader together, it
/// first tears down its state for the old broker, which takes a second. Other clients may connect to any listed broker,
/// so they do not get the entry. A broker that librdkafka should drop is never listed to it (`gateway/stuck_clients.rs`).
fn metadata_brokers(
    call: &Call<'_>,
    listener: &str,
    has_topics: bool,
    gateway: &Gateway,
    BrokerStates { peers, health }: BrokerStates<'_>,
) -> Vec<MetadataResponseBroker<'static>> {
    let librdkafka = call.cx.reply.to.conn().filter(|conn| gateway.is_librdkafka(*conn));
    let mut lists_once_more = |id: NodeId| {
        has_topics && librdkafka.is_some_and(|conn| peers.monitors_mut().lists_once_more(id, conn, call.world.now))
    };
    let brokers = &call.world.image.brokers;
    // The last broker lists itself while it stops. After an empty list, librdkafka may never connect again.
    let is_stopping = call.world.broker.is_some_and(|own| matches!(own.state, State::ShuttingDown | State::Released));
    let last = (is_stopping && brokers.values().all(|broker| broker.fenced)).then_some(call.world.config.node_id);
    brokers
        .values()
        .filter(|broker| librdkafka.is_none() || !health.is_deserted(broker.id))
        .filter(|broker| !broker.fenced || Some(broker.id) == last || lists_once_more(broker.id))
        .filter_map(|broker| {
            let endpoint = broker.endpoint(listener)?;
            Some(MetadataResponseBroker {
                node_id: broker.id.0,
                host: endpoint.host.clone().into(),
                port: i32::from(endpoint.port),
                rack: broker.rack.clone().map(Into::into),
                ..Default::default()
            })
        })
        .collect()
}

/// With KRaft, clients cannot reach the controller, but every broker forwards to it. The response names a random broker
/// to spread the load.
pub(super) fn random_broker(call: &Call<'_>, rng: &mut fastrand::Rng, is_fit: impl Fn(NodeId) -> bool) -> NodeId {
    let alive: Vec<NodeId> =
        call.world.image.brokers.values().filter(|b| !b.fenced && is_fit(b.id)).map(|b| b.id).collect();
    if alive.is_empty() {
        return NodeId::NONE;
    }
    let pick = rng.usize(..alive.len());
    alive.get(pick).copied().unwrap_or(NodeId::NONE)
}

fn all_topics(call: &Call<'_>, listener: &str, rights: &Rights<'_>) -> Vec<MetadataResponseTopic<'static>> {
    let may_see = |name: &str| rights.may_quietly(Operation::Describe, ResourceType::Topic, name);
    let ids = call.world.image.topic_ids.iter().filter(|(name, _)| may_see(name)).map(|(_, id)| id);
    let names = ids.filter_map(|id| call.world.image.topics.get(id));
    names.map(|topic| describe_topic(call, topic, listener)).collect()
}

/// Returns the requested topics without duplicates. If any topic is given by id, all names are ignored.
fn topics_asked_for(
    call: &Call<'_>,
    asked: &[MetadataRequestTopic<'_>],
    listener: &str,
    rights: &Rights<'_>,
    missing: &mut Vec<String>,
) -> Vec<MetadataResponseTopic<'static>> {
    let ids: BTreeSet<Uuid> = asked.iter().map(|t| t.topic_id).filter(|id| !id.is_zero()).collect();
    if !ids.is_empty() {
        return ids.into_iter().map(|id| topic_by_id(call, id, listener, rights)).collect();
    }
    let mut seen = BTreeSet::new();
    let mut topics = Vec::with_capacity(asked.len());
    for topic in asked {
        match topic.name.as_deref() {
            Some(name) if !seen.insert(name) => {}
            Some(name) if rights.may(Operation::Describe, ResourceType::Topic, name) => {
                topics.push(topic_by_name(call, name, listener, missing));
            }
            Some(name) => topics.push(hidden(Some(name), Uuid::ZERO)),
            None => topics.push(topic_by_id(call, topic.topic_id, listener, rights)),
        }
    }
    topics
}

fn topic_by_name(
    call: &Call<'_>,
    name: &str,
    listener: &str,
    missing: &mut Vec<String>,
) -> MetadataResponseTopic<'static> {
    if let Some(topic) = call.world.image.topic(name) {
        return describe_topic(call, topic, listener);
    }
    let error = if is_valid_topic_name(name) {
        missing.push(name.to_owned());
        ErrorCode::UnknownTopicOrPartition
    } else {
        ErrorCode::InvalidTopicException
    };
    MetadataResponseTopic {
        error_code: error.into(),
        name: Some(name.to_owned().into()),
        is_internal: INTERNAL_TOPICS.contains(&name),
        ..Default::default()
    }
}

fn topic_by_id(call: &Call<'_>, id: Uuid, listener: &str, rights: &Rights<'_>) -> MetadataResponseTopic<'static> {
    match call.world.image.topics.get(&id) {
        Some(topic) if !rights.may(Operation::Describe, ResourceType::Topic, &topic.name) => hidden(None, id),
        Some(topic) => describe_topic(call, topic, listener),
        None => MetadataResponseTopic {
            error_code: ErrorCode::UnknownTopicId.into(),
            name: None,
            topic_id: id,
            ..Default::default()
        },
    }
}

fn describe_topic(call: &Call<'_>, topic: &Topic, listener: &str) -> MetadataResponseTopic<'static> {
    let partitions = topic.partitions.iter().map(|(number, p)| {
        let (error, leader_id) = leader_on(call, p, listener);
        MetadataResponsePartition {
            error_code: error.into(),
            partition_index: *number,
            leader_id: leader_id.0,
            leader_epoch: p.leader_epoch.0,
            replica_nodes: NodeId::to_wire(&p.replicas),
            isr_nodes: NodeId::to_wire(&p.isr),
            offline_replicas: offline_replicas(call, p, listener),
            ..Default::default()
        }
    });
    MetadataResponseTopic {
        name: Some(topic.name.clone().into()),
        topic_id: topic.id,
        is_internal: INTERNAL_TOPICS.contains(&topic.name.as_str()),
        partitions: partitions.collect(),
        ..Default::default()
    }
}

/// Returns the partition's leader as the clients of this listener see it.
pub(super) fn leader_on(call: &Call<'_>, partition: &Partition, listener: &str) -> (ErrorCode, NodeId) {
    match call.world.image.brokers.get(&partition.leader).filter(|b| !b.fenced) {
        None => (ErrorCode::LeaderNotAvailable, NodeId::NONE),
        Some(broker) if broker.endpoint(listener).is_none() => (ErrorCode::ListenerNotFound, NodeId::NONE),
        Some(broker) => (ErrorCode::None, broker.id),
    }
}

pub(super) fn offline_replicas(call: &Call<'_>, partition: &Partition, listener: &str) -> Vec<i32> {
    let is_online = |id: &NodeId| {
        let broker = call.world.image.brokers.get(id).filter(|b| !b.fenced && b.endpoint(listener).is_some());
        broker.is_some_and(|b| b.has_online(partition.directory_of(*id)))
    };
    partition.replicas.iter().filter(|id| !is_online(id)).map(|id| id.0).collect()
}

/// The entry for a topic that the client may not describe. It does not reveal whether the topic exists.
fn hidden(name: Option<&str>, topic_id: Uuid) -> MetadataResponseTopic<'static> {
    let name = name.map(|name| name.to_owned().into());
    let error_code = ErrorCode::TopicAuthorizationFailed.into();
    MetadataResponseTopic { error_code, name, topic_id, ..Default::default() }
}

/// Keeps in `missing` only the topics that the client may create, and sets an error for the others.
fn refuse_to_create(topics: &mut [MetadataResponseTopic<'_>], missing: &mut Vec<String>, rights: &Rights<'_>) {
    if rights.may_quietly(Operation::Create, ResourceType::Cluster, CLUSTER_NAME) {
        return;
    }
    let denied = rights.take_denied(Operation::Create, ResourceType::Topic, missing, |name| name);
    let denied: BTreeSet<&str> = denied.iter().map(String::as_str).collect();
    for topic in topics.iter_mut().filter(|t| t.name.as_deref().is_some_and(|name| denied.contains(name))) {
        topic.error_code = ErrorCode::TopicAuthorizationFailed.into();
    }
}

fn unknown_topic(topic: &MetadataResponseTopic<'_>) -> Option<PartitionRef> {
    match ErrorCode::from_i16(topic.error_code) {
        ErrorCode::UnknownTopicOrPartition => Some(PartitionRef::named(topic.name.as_deref()?, 0)),
        ErrorCode::UnknownTopicId => Some(PartitionRef::ById(PartitionKey::new(topic.topic_id, 0))),
        _ => None,
    }
}
