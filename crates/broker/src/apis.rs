//! The table of the APIs that this node serves. An API without a row is not advertised, and a request for it gets the answer that
//! Kafka gives to an unsupported version. `node::dispatch` maps each row to its handler.

use protocol::api::ApiKey;
use security::acl::Operation;

use crate::effect::ListenerKind;

/// The permission that a request needs before its handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Every client that has reached the listener may send it.
    Anybody,
    /// The client needs one of these operations on the cluster.
    Cluster(&'static [Operation]),
    /// The handler authorizes each resource that the request names.
    Named,
}

pub(crate) struct Api {
    key: ApiKey,
    listeners: u8,
    access: Access,
    /// The permission on a controller listener, if it differs.
    controller_access: Option<Access>,
    /// Only the active controller can carry it out, so a broker forwards it (KIP-590) and the controller authorizes it.
    pub is_forwarded: bool,
    /// The node offers it only if it accepts clients' metrics.
    is_telemetry: bool,
    /// The response describes the cluster, which a node that has just started does not know yet.
    needs_metadata: bool,
    /// Records, group membership or the cluster depend on it, so a small request never waits behind long ones.
    pub is_prompt: bool,
    /// A request may have this many times `zwirn.request.max.elements`.
    pub elements_factor: usize,
    /// Only the elements that consist of numbers may use that factor.
    pub has_many_numbers: bool,
    /// Its handler answers with `respond_with_list`.
    pub is_sliced: bool,
}

/// The response is built in slices, and lists things of which a cluster can have more than partitions.
const SLICED: usize = 10;
/// Most elements are single numbers: the acknowledgement of a record, or the partition of a task.
const NUMBERS: usize = 6;
/// The controller accepts up to 10,000 new partitions, and a request may assign several replicas to each.
const ASSIGNMENTS: usize = 3;
/// A refusal of a request between nodes would stop replication, so their limit lies far above the need.
pub(crate) const BETWEEN_NODES: usize = 20;

impl Api {
    const fn local(key: ApiKey, listeners: u8, access: Access) -> Api {
        Api {
            key,
            listeners,
            access,
            controller_access: None,
            is_forwarded: false,
            is_telemetry: false,
            needs_metadata: false,
            elements_factor: 1,
            has_many_numbers: false,
            is_sliced: false,
            is_prompt: matches!(access, Access::Cluster([.., Operation::ClusterAction])),
        }
    }

    const fn forwarded(key: ApiKey, listeners: u8, access: Access) -> Api {
        Api { is_forwarded: true, ..Api::local(key, listeners, access) }
    }

    const fn at_controller(self, access: Access) -> Api {
        Api { controller_access: Some(access), ..self }
    }

    const fn telemetry(self) -> Api {
        Api { is_telemetry: true, ..self }
    }

    const fn needs_metadata(self) -> Api {
        Api { needs_metadata: true, ..self }
    }

    const fn elements(self, elements_factor: usize) -> Api {
        Api { elements_factor, ..self }
    }

    const fn numbers(self, elements_factor: usize) -> Api {
        Api { elements_factor, has_many_numbers: true, ..self }
    }

    const fn sliced(self) -> Api {
        Api { elements_factor: SLICED, is_sliced: true, ..self }
    }

    const fn prompt(self) -> Api {
        Api { is_prompt: true, ..self }
    }

    /// Whether it needs the permission that only nodes have.
    pub fn is_between_nodes(&self, kind: ListenerKind) -> bool {
        matches!(self.access(kind), Access::Cluster([.., Operation::ClusterAction]))
    }

    pub fn access(&self, kind: ListenerKind) -> Access {
        self.controller_access.filter(|_| kind == ListenerKind::Controller).unwrap_or(self.access)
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

/// The rows are in key order. Each API is served in the codec's stable versions, which are those of Kafka 4.4.
#[rustfmt::skip]
static APIS: &[Api] = {
    use Access::{Anybody, Named};
    &[
        Api::local(ApiKey::Produce, B, Named).prompt(),
        Api::local(ApiKey::Fetch, BC, Named).at_controller(ACT).prompt(),
        Api::local(ApiKey::ListOffsets, B, Named),
        Api::local(ApiKey::Metadata, B, Named).needs_metadata(),
        Api::local(ApiKey::OffsetCommit, B, Named).prompt(),
        Api::local(ApiKey::OffsetFetch, B, Named),
        Api::local(ApiKey::FindCoordinator, B, Named).needs_metadata().sliced(),
        Api::local(ApiKey::JoinGroup, B, Named),
        Api::local(ApiKey::Heartbeat, B, Named).prompt(),
        Api::local(ApiKey::LeaveGroup, B, Named),
        Api::local(ApiKey::SyncGroup, B, Named),
        Api::local(ApiKey::DescribeGroups, B, Named).sliced(),
        Api::local(ApiKey::ListGroups, B, Named).needs_metadata(),
        Api::local(ApiKey::SaslHandshake, BC, Anybody).prompt(),
        Api::local(ApiKey::ApiVersions, BC, Anybody).prompt(),
        Api::forwarded(ApiKey::CreateTopics, BC, Named).elements(ASSIGNMENTS),
        Api::forwarded(ApiKey::DeleteTopics, BC, Named),
        Api::local(ApiKey::DeleteRecords, B, Named),
        Api::local(ApiKey::InitProducerId, B, Named),
        Api::local(ApiKey::OffsetForLeaderEpoch, B, Named).prompt(),
        Api::local(ApiKey::AddPartitionsToTxn, B, Named).prompt(),
        Api::local(ApiKey::AddOffsetsToTxn, B, Named).prompt(),
        Api::local(ApiKey::EndTxn, B, Named).prompt(),
        Api::local(ApiKey::WriteTxnMarkers, B, ALTER_OR_ACT),
        Api::local(ApiKey::TxnOffsetCommit, B, Named).prompt(),
        Api::local(ApiKey::DescribeAcls, BC, DESCRIBE),
        Api::forwarded(ApiKey::CreateAcls, BC, ALTER),
        Api::forwarded(ApiKey::DeleteAcls, BC, ALTER),
        Api::local(ApiKey::DescribeConfigs, BC, Named).needs_metadata().sliced(),
        Api::forwarded(ApiKey::AlterConfigs, BC, Named),
        Api::local(ApiKey::AlterReplicaLogDirs, B, ALTER),
        Api::local(ApiKey::DescribeLogDirs, B, DESCRIBE),
        Api::local(ApiKey::SaslAuthenticate, BC, Anybody).prompt(),
        Api::forwarded(ApiKey::CreatePartitions, BC, Named).numbers(ASSIGNMENTS),
        Api::forwarded(ApiKey::CreateDelegationToken, BC, Named),
        Api::forwarded(ApiKey::RenewDelegationToken, BC, Named),
        Api::forwarded(ApiKey::ExpireDelegationToken, BC, Named),
        Api::local(ApiKey::DescribeDelegationToken, BC, Named).needs_metadata(),
        Api::local(ApiKey::DeleteGroups, B, Named),
        Api::forwarded(ApiKey::ElectLeaders, BC, ALTER),
        Api::forwarded(ApiKey::IncrementalAlterConfigs, BC, Named),
        Api::forwarded(ApiKey::AlterPartitionReassignments, BC, ALTER),
        Api::forwarded(ApiKey::ListPartitionReassignments, BC, DESCRIBE),
        Api::local(ApiKey::OffsetDelete, B, Named),
        Api::local(ApiKey::DescribeClientQuotas, B, DESCRIBE_CONFIGS).needs_metadata(),
        Api::forwarded(ApiKey::AlterClientQuotas, BC, ALTER_CONFIGS),
        Api::local(ApiKey::DescribeUserScramCredentials, BC, DESCRIBE).needs_metadata(),
        Api::forwarded(ApiKey::AlterUserScramCredentials, BC, ALTER),
        Api::local(ApiKey::Vote, C, ACT),
        Api::local(ApiKey::BeginQuorumEpoch, C, ACT),
        Api::local(ApiKey::EndQuorumEpoch, C, ACT),
        Api::forwarded(ApiKey::DescribeQuorum, BC, DESCRIBE),
        Api::local(ApiKey::AlterPartition, C, ACT),
        Api::forwarded(ApiKey::UpdateFeatures, BC, ALTER),
        Api::local(ApiKey::Envelope, C, ACT),
        Api::local(ApiKey::FetchSnapshot, C, ACT),
        Api::local(ApiKey::DescribeCluster, BC, Named).at_controller(ALTER).needs_metadata(),
        Api::local(ApiKey::DescribeProducers, B, Named),
        Api::local(ApiKey::BrokerRegistration, C, ACT),
        Api::local(ApiKey::BrokerHeartbeat, C, ACT),
        Api::forwarded(ApiKey::UnregisterBroker, BC, ALTER),
        Api::local(ApiKey::DescribeTransactions, B, Named).sliced(),
        Api::local(ApiKey::ListTransactions, B, Named),
        Api::forwarded(ApiKey::AllocateProducerIds, C, ACT),
        Api::local(ApiKey::ConsumerGroupHeartbeat, B, Named).prompt(),
        Api::local(ApiKey::ConsumerGroupDescribe, B, Named).sliced(),
        Api::local(ApiKey::ControllerRegistration, C, ACT),
        Api::local(ApiKey::GetTelemetrySubscriptions, B, Anybody).telemetry(),
        Api::local(ApiKey::PushTelemetry, B, Anybody).telemetry(),
        Api::local(ApiKey::AssignReplicasToDirs, C, ACT),
        Api::local(ApiKey::ListConfigResources, B, DESCRIBE_CONFIGS).needs_metadata(),
        Api::local(ApiKey::DescribeTopicPartitions, B, Named).needs_metadata(),
        Api::local(ApiKey::ShareGroupHeartbeat, B, Named).prompt(),
        Api::local(ApiKey::ShareGroupDescribe, B, Named).sliced(),
        Api::local(ApiKey::ShareFetch, B, Named).needs_metadata().prompt().numbers(NUMBERS),
        Api::local(ApiKey::ShareAcknowledge, B, Named).needs_metadata().prompt().numbers(NUMBERS),
        Api::forwarded(ApiKey::AddRaftVoter, BC, ALTER),
        Api::forwarded(ApiKey::RemoveRaftVoter, BC, ALTER),
        Api::local(ApiKey::UpdateRaftVoter, C, ACT),
        Api::local(ApiKey::InitializeShareGroupState, B, ACT),
        Api::local(ApiKey::ReadShareGroupState, B, ACT),
        Api::local(ApiKey::WriteShareGroupState, B, ACT),
        Api::local(ApiKey::DeleteShareGroupState, B, ACT),
        Api::local(ApiKey::ReadShareGroupStateSummary, B, ACT),
        Api::local(ApiKey::StreamsGroupHeartbeat, B, Named).prompt().numbers(NUMBERS),
        Api::local(ApiKey::StreamsGroupDescribe, B, Named).sliced(),
        Api::local(ApiKey::DescribeShareGroupOffsets, B, Named),
        Api::local(ApiKey::AlterShareGroupOffsets, B, Named),
        Api::local(ApiKey::DeleteShareGroupOffsets, B, Named),
        Api::local(ApiKey::StreamsGroupTopologyDescriptionUpdate, B, Named),
        Api::forwarded(ApiKey::UnregisterController, BC, ALTER),
    ]
};

pub(crate) fn find(key: ApiKey) -> Option<&'static Api> {
    /// The row of each key. Keys without one point beyond the table.
    static ROWS: [u8; 128] = {
        let (mut rows, mut at) = ([u8::MAX; 128], 0);
        while at < APIS.len() {
            rows[APIS[at].key as usize] = at as u8;
            at += 1;
        }
        rows
    };
    APIS.get(usize::from(*ROWS.get(key as usize)?))
}

pub(crate) fn is_forwarded(key: ApiKey) -> bool {
    find(key).is_some_and(|api| api.is_forwarded)
}

pub(crate) fn needs_metadata(key: ApiKey) -> bool {
    find(key).is_some_and(|api| api.needs_metadata)
}

/// Whether the controller's response waits until all brokers know the change.
// DIFFERS: Kafka's other brokers apply a change of ACLs or credentials in their own time, and may admit a client whose
// permission was revoked. Zwirn responds once all of them know it.
pub(crate) fn waits_for_brokers(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::CreateAcls
            | ApiKey::DeleteAcls
            | ApiKey::AlterUserScramCredentials
            | ApiKey::CreateDelegationToken
            | ApiKey::RenewDelegationToken
            | ApiKey::ExpireDelegationToken
    )
}

/// Returns the range of versions in which such a listener serves the API.
pub(crate) fn served(key: ApiKey, kind: ListenerKind, offers_telemetry: bool) -> Option<(i16, i16)> {
    let api = find(key)?;
    let listener = match kind {
        ListenerKind::Broker => B,
        ListenerKind::Controller => C,
    };
    let versions = key.versions();
    let is_served = api.listeners & listener != 0 && (offers_telemetry || !api.is_telemetry);
    is_served.then_some((*versions.start(), *versions.end()))
}

/// Returns the range of versions in which the active controller serves an API.
pub(crate) type ControllerVersions<'a> = &'a dyn Fn(ApiKey) -> Option<(i16, i16)>;

/// The entries of an ApiVersions response. A broker offers a forwarded API only in versions that the controller, which may be
/// older, also serves.
pub(crate) fn advertised(
    kind: ListenerKind,
    offers_telemetry: bool,
    of_controller: ControllerVersions<'_>,
) -> impl Iterator<Item = (ApiKey, i16, i16)> {
    APIS.iter().filter_map(move |api| {
        let (mut min, mut max) = (api.key.advertised_min(), served(api.key, kind, offers_telemetry)?.1);
        if api.is_forwarded && kind == ListenerKind::Broker {
            let (controller_min, controller_max) = of_controller(api.key)?;
            (min, max) = (min.max(controller_min), max.min(controller_max));
        }
        (min <= max).then_some((api.key, min, max))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_agree_with_the_protocol() {
        assert!(APIS.is_sorted_by(|a, b| (a.key as i16) < (b.key as i16)), "ApiVersions lists them in this order");
        for api in APIS {
            assert!(api.listeners & B == 0 || api.key.on_broker(), "{:?} on a broker", api.key);
            assert!(api.listeners & C == 0 || api.key.on_controller(), "{:?} on a controller", api.key);
            assert!(!api.is_forwarded || api.key.is_forwardable(), "{:?} in an envelope", api.key);
        }
    }
}
