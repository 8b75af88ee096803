//! Which APIs this node answers: one row each. What stands here works; nothing else is advertised, and a request outside
//! of it is answered as Kafka answers an unsupported version.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::DecodeError;
use security::acl::Operation;

use crate::authorization::{Access, NOT_AUTHORIZED};
use crate::effect::ListenerKind;
use crate::gateway::Context;
use crate::node::Node;

pub(crate) type Handled = Result<(), DecodeError>;

/// What carries a request out, by what it needs to know of it.
#[derive(Clone, Copy)]
enum Handler {
    Body(fn(&mut Node, &Context, &[u8]) -> Handled),
    Timed(fn(&mut Node, &Context, &[u8], Now) -> Handled),
    /// Header and body, and where the body begins.
    Frame(InFrame),
}

type InFrame = fn(&mut Node, &Context, &mut [u8], usize, Now) -> Handled;

struct Api {
    key: ApiKey,
    on: u8,
    access: Access,
    /// Where administrators of the quorum ask, if it differs there.
    access_at_controller: Option<Access>,
    handler: Handler,
    /// What a broker does with a request that only the active controller can carry out (KIP-590).
    hand_over: Option<InFrame>,
    /// Offered only where clients' metrics are taken.
    is_telemetry: bool,
    /// The answer shows the cluster, which a node that has just started does not know yet.
    shows_cluster: bool,
}

impl Api {
    /// Carried out by whatever node it is sent to.
    const fn here(key: ApiKey, on: u8, access: Access, handler: Handler) -> Api {
        let (hand_over, access_at_controller) = (None, None);
        Api { key, on, access, access_at_controller, handler, hand_over, is_telemetry: false, shows_cluster: false }
    }

    /// Carried out by the active controller, to which a broker hands it over; and so it is the controller that looks at
    /// the client's rights.
    const fn there(key: ApiKey, on: u8, access: Access, handler: Handler) -> Api {
        Api { hand_over: Some(Node::hand_over), ..Api::here(key, on, access, handler) }
    }

    /// The broker has a word in it before the controller.
    const fn after(self, hand_over: InFrame) -> Api {
        Api { hand_over: Some(hand_over), ..self }
    }

    const fn at_controller(self, access: Access) -> Api {
        Api { access_at_controller: Some(access), ..self }
    }

    const fn with_telemetry(self) -> Api {
        Api { is_telemetry: true, ..self }
    }

    const fn showing_cluster(self) -> Api {
        Api { shows_cluster: true, ..self }
    }
}

const B: u8 = 1;
const C: u8 = 2;
const BC: u8 = B | C;

const ACT: Access = Access::Cluster(&[Operation::ClusterAction]);
const ALTER: Access = Access::Cluster(&[Operation::Alter]);
const ALTER_OR_ACT: Access = Access::Cluster(&[Operation::Alter, Operation::ClusterAction]);
const ALTER_CONFIGS: Access = Access::Cluster(&[Operation::AlterConfigs]);
const DESCRIBE: Access = Access::Cluster(&[Operation::Describe]);
const DESCRIBE_CONFIGS: Access = Access::Cluster(&[Operation::DescribeConfigs]);

/// In key order. The versions are the codec's stable ones, which are those of Kafka 4.3; how ApiVersions tells them
/// is [`ApiKey::advertised_min`]'s.
#[rustfmt::skip]
static APIS: &[Api] = {
    use Access::{Anybody, Named};
    use Handler::{Body, Frame, Timed};
    &[
        Api::here(ApiKey::Produce, B, Named, Frame(Node::handle_produce)),
        Api::here(ApiKey::Fetch, BC, Named, Timed(Node::handle_fetch)).at_controller(ACT),
        Api::here(ApiKey::ListOffsets, B, Named, Body(Node::handle_list_offsets)),
        Api::here(ApiKey::Metadata, B, Named, Timed(Node::handle_metadata)).showing_cluster(),
        Api::here(ApiKey::OffsetCommit, B, Named, Timed(Node::handle_offset_commit)),
        Api::here(ApiKey::OffsetFetch, B, Named, Timed(Node::handle_offset_fetch)),
        Api::here(ApiKey::FindCoordinator, B, Named, Timed(Node::handle_find_coordinator)).showing_cluster(),
        Api::here(ApiKey::JoinGroup, B, Named, Frame(Node::handle_join_group)),
        Api::here(ApiKey::Heartbeat, B, Named, Timed(Node::handle_heartbeat)),
        Api::here(ApiKey::LeaveGroup, B, Named, Timed(Node::handle_leave_group)),
        Api::here(ApiKey::SyncGroup, B, Named, Timed(Node::handle_sync_group)),
        Api::here(ApiKey::DescribeGroups, B, Named, Timed(Node::handle_describe_groups)),
        Api::here(ApiKey::ListGroups, B, Named, Body(Node::handle_list_groups)).showing_cluster(),
        Api::here(ApiKey::SaslHandshake, BC, Anybody, Timed(Node::handle_sasl_handshake)),
        Api::here(ApiKey::ApiVersions, BC, Anybody, Body(Node::handle_api_versions)),
        Api::there(ApiKey::CreateTopics, BC, Named, Timed(Node::handle_create_topics)),
        Api::there(ApiKey::DeleteTopics, BC, Named, Timed(Node::handle_delete_topics)),
        Api::here(ApiKey::DeleteRecords, B, Named, Timed(Node::handle_delete_records)),
        Api::here(ApiKey::InitProducerId, B, Named, Timed(Node::handle_init_producer_id)),
        Api::here(ApiKey::OffsetForLeaderEpoch, B, Named, Body(Node::handle_offset_for_leader_epoch)),
        Api::here(ApiKey::AddPartitionsToTxn, B, Named, Timed(Node::handle_add_partitions)),
        Api::here(ApiKey::AddOffsetsToTxn, B, Named, Timed(Node::handle_add_offsets)),
        Api::here(ApiKey::EndTxn, B, Named, Timed(Node::handle_end_txn)),
        Api::here(ApiKey::WriteTxnMarkers, B, ALTER_OR_ACT, Timed(Node::handle_write_txn_markers)),
        Api::here(ApiKey::TxnOffsetCommit, B, Named, Timed(Node::handle_txn_offset_commit)),
        Api::here(ApiKey::DescribeAcls, BC, DESCRIBE, Body(Node::handle_describe_acls)),
        Api::there(ApiKey::CreateAcls, BC, ALTER, Timed(Node::handle_create_acls)),
        Api::there(ApiKey::DeleteAcls, BC, ALTER, Timed(Node::handle_delete_acls)),
        Api::here(ApiKey::DescribeConfigs, BC, Named, Body(Node::handle_describe_configs)).showing_cluster(),
        Api::there(ApiKey::AlterConfigs, BC, Named, Timed(Node::handle_alter_configs)).after(Node::check_configs),
        Api::here(ApiKey::AlterReplicaLogDirs, B, ALTER, Timed(Node::handle_alter_replica_log_dirs)),
        Api::here(ApiKey::DescribeLogDirs, B, DESCRIBE, Body(Node::handle_describe_log_dirs)),
        Api::here(ApiKey::SaslAuthenticate, BC, Anybody, Frame(Node::handle_sasl_authenticate)),
        Api::there(ApiKey::CreatePartitions, BC, Named, Timed(Node::handle_create_partitions)),
        Api::there(ApiKey::CreateDelegationToken, BC, Named, Timed(Node::handle_create_delegation_token))
            .after(Node::check_token_request),
        Api::there(ApiKey::RenewDelegationToken, BC, Named, Timed(Node::handle_renew_delegation_token))
            .after(Node::check_token_request),
        Api::there(ApiKey::ExpireDelegationToken, BC, Named, Timed(Node::handle_expire_delegation_token))
            .after(Node::check_token_request),
        Api::here(ApiKey::DescribeDelegationToken, BC, Named, Body(Node::handle_describe_delegation_token)),
        Api::here(ApiKey::DeleteGroups, B, Named, Timed(Node::handle_delete_groups)),
        Api::there(ApiKey::ElectLeaders, BC, ALTER, Timed(Node::handle_elect_leaders)),
        Api::there(ApiKey::IncrementalAlterConfigs, BC, Named, Timed(Node::handle_incremental_alter_configs))
            .after(Node::check_configs),
        Api::there(ApiKey::AlterPartitionReassignments, BC, ALTER, Timed(Node::handle_alter_partition_reassignments)),
        Api::there(ApiKey::ListPartitionReassignments, BC, DESCRIBE, Timed(Node::handle_list_partition_reassignments)),
        Api::here(ApiKey::OffsetDelete, B, Named, Timed(Node::handle_offset_delete)),
        Api::here(ApiKey::DescribeClientQuotas, B, DESCRIBE_CONFIGS, Body(Node::handle_describe_client_quotas)),
        Api::there(ApiKey::AlterClientQuotas, BC, ALTER_CONFIGS, Timed(Node::handle_alter_client_quotas)),
        Api::here(ApiKey::DescribeUserScramCredentials, BC, DESCRIBE, Body(Node::handle_describe_user_scram_credentials)),
        Api::there(ApiKey::AlterUserScramCredentials, BC, ALTER, Timed(Node::handle_alter_user_scram_credentials)),
        Api::here(ApiKey::Vote, C, ACT, Timed(Node::handle_vote)),
        Api::here(ApiKey::BeginQuorumEpoch, C, ACT, Timed(Node::handle_begin_quorum_epoch)),
        Api::here(ApiKey::EndQuorumEpoch, C, ACT, Timed(Node::handle_end_quorum_epoch)),
        Api::there(ApiKey::DescribeQuorum, BC, DESCRIBE, Timed(Node::handle_describe_quorum)),
        Api::here(ApiKey::AlterPartition, C, ACT, Timed(Node::handle_alter_partition)),
        Api::there(ApiKey::UpdateFeatures, BC, ALTER, Timed(Node::handle_update_features)),
        Api::here(ApiKey::Envelope, C, ACT, Timed(Node::handle_envelope)),
        Api::here(ApiKey::FetchSnapshot, C, ACT, Timed(Node::handle_fetch_snapshot)),
        Api::here(ApiKey::DescribeCluster, BC, Named, Timed(Node::handle_describe_cluster))
            .at_controller(ALTER)
            .showing_cluster(),
        Api::here(ApiKey::DescribeProducers, B, Named, Body(Node::handle_describe_producers)),
        Api::here(ApiKey::BrokerRegistration, C, ACT, Timed(Node::handle_broker_registration)),
        Api::here(ApiKey::BrokerHeartbeat, C, ACT, Timed(Node::handle_broker_heartbeat)),
        Api::there(ApiKey::UnregisterBroker, BC, ALTER, Timed(Node::handle_unregister_broker)),
        Api::here(ApiKey::DescribeTransactions, B, Named, Timed(Node::handle_describe_transactions)),
        Api::here(ApiKey::ListTransactions, B, Named, Timed(Node::handle_list_transactions)),
        Api::there(ApiKey::AllocateProducerIds, C, ACT, Timed(Node::handle_allocate_producer_ids)),
        Api::here(ApiKey::ConsumerGroupHeartbeat, B, Named, Frame(Node::handle_consumer_group_heartbeat)),
        Api::here(ApiKey::ConsumerGroupDescribe, B, Named, Timed(Node::handle_consumer_group_describe)),
        Api::here(ApiKey::ControllerRegistration, C, ACT, Timed(Node::handle_controller_registration)),
        Api::here(ApiKey::GetTelemetrySubscriptions, B, Anybody, Frame(Node::handle_get_telemetry_subscriptions))
            .with_telemetry(),
        Api::here(ApiKey::PushTelemetry, B, Anybody, Frame(Node::handle_push_telemetry)).with_telemetry(),
        Api::here(ApiKey::AssignReplicasToDirs, C, ACT, Timed(Node::handle_assign_replicas_to_dirs)),
        Api::here(ApiKey::ListConfigResources, B, DESCRIBE_CONFIGS, Body(Node::handle_list_config_resources)),
        Api::here(ApiKey::DescribeTopicPartitions, B, Named, Body(Node::handle_describe_topic_partitions)).showing_cluster(),
        Api::there(ApiKey::AddRaftVoter, BC, ALTER, Timed(Node::handle_add_raft_voter)),
        Api::there(ApiKey::RemoveRaftVoter, BC, ALTER, Timed(Node::handle_remove_raft_voter)),
        Api::here(ApiKey::UpdateRaftVoter, C, ACT, Timed(Node::handle_update_raft_voter)),
    ]
};

fn find(key: ApiKey) -> Option<&'static Api> {
    APIS.binary_search_by_key(&(key as i16), |api| api.key as i16).ok().map(|at| &APIS[at])
}

/// Whether a broker hands a client's request to the controller.
pub(crate) fn is_for_controller(key: ApiKey) -> bool {
    find(key).is_some_and(|api| api.hand_over.is_some())
}

pub(crate) fn shows_cluster(key: ApiKey) -> bool {
    find(key).is_some_and(|api| api.shows_cluster)
}

/// The versions in which `key` is answered on such a listener.
pub(crate) fn served(key: ApiKey, kind: ListenerKind, offers_telemetry: bool) -> Option<(i16, i16)> {
    let api = find(key)?;
    let listener = match kind {
        ListenerKind::Broker => B,
        ListenerKind::Controller => C,
    };
    let versions = key.versions();
    let is_served = api.on & listener != 0 && (offers_telemetry || !api.is_telemetry);
    is_served.then_some((*versions.start(), *versions.end()))
}

impl Node {
    /// What clients leave to the controller has to be in a version that it understands, too: it may be an older one.
    fn understood(&self, api: (ApiKey, i16, i16), kind: ListenerKind) -> Option<(ApiKey, i16, i16)> {
        let (key, min, max) = api;
        if kind == ListenerKind::Controller || self.active.is_some() || !is_for_controller(key) {
            return Some(api);
        }
        let (theirs_min, theirs_max) = self.links.of_controller(key)?;
        let (min, max) = (min.max(theirs_min), max.min(theirs_max));
        (min <= max).then_some((key, min, max))
    }

    /// What an ApiVersions response of this node lists, in key order.
    pub(crate) fn advertised(&self, kind: ListenerKind) -> Vec<(ApiKey, i16, i16)> {
        let offers_telemetry = self.gateway.offers_telemetry();
        let served = APIS.iter().filter_map(|api| Some((api.key, served(api.key, kind, offers_telemetry)?.1)));
        served.filter_map(|(key, max)| self.understood((key, key.advertised_min(), max), kind)).collect()
    }

    /// The one place that goes from an API key to what carries the request out.
    pub(crate) fn dispatch(&mut self, cx: &Context, frame: &mut [u8], body_at: usize, now: Now) -> Handled {
        let key = cx.reply.key;
        let api = find(key).ok_or(DecodeError::UnknownApiKey(key as i16))?;
        if let Some(hand_over) = api.hand_over.filter(|_| cx.kind == ListenerKind::Broker) {
            return hand_over(self, cx, frame, body_at, now);
        }
        let body = frame.get(body_at..).unwrap_or_default();
        let access = api.access_at_controller.filter(|_| cx.kind == ListenerKind::Controller).unwrap_or(api.access);
        if !self.has_access(cx, access) {
            return self.refuse_any(cx.reply, body, ErrorCode::ClusterAuthorizationFailed, Some(NOT_AUTHORIZED));
        }
        match api.handler {
            Handler::Body(handle) => handle(self, cx, body),
            Handler::Timed(handle) => handle(self, cx, body, now),
            Handler::Frame(handle) => handle(self, cx, frame, body_at, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_agree_with_the_protocol() {
        assert!(APIS.is_sorted_by(|a, b| (a.key as i16) < (b.key as i16)), "found by their keys");
        for api in APIS {
            assert!(api.on & B == 0 || api.key.on_broker(), "{:?} on a broker", api.key);
            assert!(api.on & C == 0 || api.key.on_controller(), "{:?} on a controller", api.key);
            assert!(api.hand_over.is_none() || api.key.is_forwardable(), "{:?} in an envelope", api.key);
        }
    }
}
