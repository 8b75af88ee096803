//! Requests of `zwirn why` for the recorder's events and the node's conditions, and the announcements of other nodes.
//!
//! The tool asks in a tagged field, [`chronicle::TAG`], of standard requests. Each node answers DescribeCluster itself, and brokers
//! forward DescribeQuorum to the active controller. So one broker's address and the tool's usual login suffice, wherever the
//! controllers listen. No API is advertised for it, and Apache Kafka ignores the field. The HTTP endpoint would not do: it is off
//! by default, usually listens on loopback, and has no login.

use chronicle::access::{Permission, Viewer};
use chronicle::{ANNOUNCEMENT_TAG, Event, EventKind, Query};
use protocol::NodeId;
use protocol::api::ApiKey;
use protocol::messages::{DescribeClusterRequest, DescribeQuorumRequest};
use protocol::wire::{DecodeError, UnknownTags};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::Call;
use crate::authorization::Rights;
use crate::auto_topic_creation::AutoTopicCreation;
use crate::coordinators::Coordinators;
use crate::gateway::Gateway;
use crate::mirrors::Mirrors;
use crate::peers::Peers;
use crate::quorum::MetadataQuorum;
use crate::recorder::Recorder;
use crate::remote_logs::RemoteLogs;
use crate::replicas::Replicas;
use crate::share_partitions::SharePartitions;
use crate::world::World;

/// The components that know what is wrong now.
pub(crate) struct ConditionSources<'a> {
    pub quorum: &'a MetadataQuorum,
    pub peers: &'a Peers,
    pub replicas: &'a Replicas,
    pub coordinators: &'a Coordinators,
    pub shares: &'a SharePartitions,
    pub gateway: &'a Gateway,
    pub topic_creation: &'a AutoTopicCreation,
    pub remote_logs: &'a RemoteLogs,
    pub mirrors: &'a Mirrors,
}

impl ConditionSources<'_> {
    pub fn conditions(&self, query: &Query, world: &World<'_>) -> Vec<EventKind> {
        let raft = self.quorum.raft();
        let voters: Vec<NodeId> = raft.voters().ids().collect();
        let voters_down: Vec<NodeId> =
            voters.iter().copied().filter(|id| self.peers.is_refused_by_voter(*id, raft)).collect();
        // A voter remembers its leader while it tries to replace it.
        let follows = |id: &NodeId| {
            !voters_down.contains(id) && (!raft.is_voter() || matches!(raft.role_name(), "Follower" | "Leader"))
        };
        let controller = raft
            .leader_and_epoch()
            .leader
            .filter(|id| !world.has_lost_controller() && follows(id))
            .unwrap_or(NodeId::NONE);
        let fenced = world.image.brokers.values().filter(|broker| broker.fenced).map(|broker| broker.id.0).collect();
        let mut out = vec![EventKind::Membership {
            controller: controller.0,
            voters: NodeId::to_wire(&voters),
            voters_down: NodeId::to_wire(&voters_down),
            fenced,
        }];
        out.extend(self.replicas.conditions(query, world));
        self.mirrors.add_conditions(&mut out, query, self.replicas, world);
        out.extend(self.remote_logs.conditions(query, self.replicas, world));
        out.extend(self.coordinators.conditions(query, world));
        out.extend(self.shares.conditions(query, self.replicas, world));
        out.extend(self.topic_creation.conditions(query, world));
        out.extend(self.gateway.stranded_clients(world));
        let missing = self.gateway.missing_listeners(world).into_iter();
        out.extend(missing.map(|(broker, listener)| EventKind::ListenerMissing { broker, listener }));
        out
    }
}

/// Handles the tagged fields of DescribeCluster or DescribeQuorum, and returns those of the response. A client that may not
/// describe the cluster gets an empty field, and others get what `chronicle::access` allows them.
pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    sources: &ConditionSources<'_>,
    recorder: &mut Recorder,
) -> Result<UnknownTags, DecodeError> {
    let tags = match call.cx.reply.key {
        ApiKey::DescribeCluster => call.decode::<DescribeClusterRequest>(body)?.unknown_tags,
        _ => call.decode::<DescribeQuorumRequest<'_>>(body)?.unknown_tags,
    };
    if let Some(announcement) = tags.get(ANNOUNCEMENT_TAG).and_then(|bytes| read_announcement(call, bytes)) {
        recorder.record(announcement, call.world.offset, call.world.now);
    }
    let Some(mut query) = tags.get(chronicle::TAG).map(Query::decode) else { return Ok(UnknownTags::default()) };
    if !call.authorize_cluster(Operation::Describe) {
        return Ok(UnknownTags::one(chronicle::TAG, &[]));
    }
    let (rights, world) = (call.rights(), &call.world);
    let is_allowed = |permission: Permission<'_>| is_allowed(&rights, permission);
    let mut viewer = Viewer::new(&is_allowed);
    // No topic has an empty name, so the answer cannot reveal whether a denied topic exists.
    query.topics.iter_mut().filter(|topic| !viewer.may(&[Permission::DescribeTopic(topic)])).for_each(String::clear);
    let mut report = recorder.report(&query, sources.conditions(&query, world), world.offset, world.now);
    if !rights.is_super_user() {
        let now = |kind| Event { seq: i64::MAX, at_ms: world.now.wall_ms, offset: world.offset.0, kind };
        let events: Vec<Vec<u8>> = viewer.filter(chronicle::decode(&report), now).iter().map(Event::to_bytes).collect();
        report = chronicle::encode(events.iter().map(Vec::as_slice));
    }
    let value = [&world.config.node_id.0.to_be_bytes()[..], &report].concat();
    Ok(UnknownTags::one(chronicle::TAG, &value))
}

/// Only a node may announce an event. The event is encoded again, which bounds its size.
fn read_announcement(call: &Call<'_>, bytes: &[u8]) -> Option<EventKind> {
    let (node, event) = bytes.split_first_chunk()?;
    call.rights().may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME).then_some(())?;
    let event = Event::from_bytes(event).ok()?.filter(|event| Recorder::is_announced(&event.kind))?;
    Some(EventKind::Announced { node: i32::from_be_bytes(*node), event: event.to_bytes() })
}

/// Whether the caller has a permission that an event needs. A denial is not logged, because the caller did not ask for the resource.
pub(super) fn is_allowed(rights: &Rights<'_>, permission: Permission<'_>) -> bool {
    let (operation, kind, name) = match permission {
        Permission::DescribeTopic(name) => (Operation::Describe, ResourceType::Topic, name),
        Permission::ReadTopic(name) => (Operation::Read, ResourceType::Topic, name),
        Permission::DescribeTopicConfigs(name) => (Operation::DescribeConfigs, ResourceType::Topic, name),
        Permission::DescribeGroup(name) => (Operation::Describe, ResourceType::Group, name),
        Permission::DescribeGroupConfigs(name) => (Operation::DescribeConfigs, ResourceType::Group, name),
        Permission::DescribeTransactionalId(name) => (Operation::Describe, ResourceType::TransactionalId, name),
        Permission::DescribeClusterConfigs => (Operation::DescribeConfigs, ResourceType::Cluster, CLUSTER_NAME),
        Permission::SuperUser => return rights.is_super_user(),
    };
    rights.may_quietly(operation, kind, name)
}
