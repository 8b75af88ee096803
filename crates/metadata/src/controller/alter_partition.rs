//! ISR changes that partition leaders request (`ReplicationControlManager.alterPartition`; KIP-497, KIP-841, KIP-903).

use protocol::enums::leader_recovery_state::{RECOVERED, RECOVERING};
use protocol::error::ErrorCode;
use protocol::messages::alter_partition_request::{BrokerState, PartitionData as Proposal};
use protocol::messages::alter_partition_response::{PartitionData, TopicData};
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, PartitionKey};

use super::{Controller, ControllerResult, Impairment, refused};
use crate::image::Partition;

/// This field marks a change whose earlier request has had no definite answer.
pub const ISR_RETRY_TAG: u32 = 0x5a57;

impl Controller {
    pub fn alter_partition(
        &mut self,
        request: &AlterPartitionRequest,
        version: i16,
        now: Now,
    ) -> ControllerResult<AlterPartitionResponse> {
        self.note_time(now);
        let broker = NodeId(request.broker_id);
        if let Err(error) = self.check_broker_epoch(broker, request.broker_epoch) {
            return refused(AlterPartitionResponse { error_code: error.code(), ..Default::default() });
        }
        let mut records = Vec::new();
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let mut result = TopicData { topic_id: topic.topic_id, ..Default::default() };
            for proposal in &topic.partitions {
                // Older versions send no broker epochs. An epoch of -1 is not checked.
                let has_epochs = version >= Proposal::NEW_ISR_WITH_EPOCHS_SINCE;
                let isr =
                    if has_epochs { proposal.new_isr_with_epochs.clone() } else { without_epochs(&proposal.new_isr) };
                let (data, record) = self.alter_one(broker, topic.topic_id, proposal, &isr);
                if let Some(record) = record {
                    // A request may name a partition twice, and the second change must see the first.
                    records.extend(self.emit(vec![MetadataRecord::PartitionChange(record)]));
                }
                result.partitions.push(data);
            }
            topics.push(result);
        }
        ControllerResult { records, response: AlterPartitionResponse { topics, ..Default::default() } }
    }

    fn alter_one(
        &self,
        broker: NodeId,
        topic: Uuid,
        proposal: &Proposal,
        isr: &[BrokerState],
    ) -> (PartitionData, Option<PartitionChangeRecord>) {
        let number = proposal.partition_index;
        let refusal = |error: ErrorCode| {
            tracing::info!(%topic, partition = number, broker = broker.0, error = error.name(), "AlterPartition refused");
            // DIFFERS: when Zwirn refuses a retried ISR change as ineligible, it raises the partition epoch. The leader stops waiting for
            // the follower, so the first request must not take effect later.
            let is_fencing =
                error == ErrorCode::IneligibleReplica && proposal.unknown_tags.get(ISR_RETRY_TAG).is_some();
            let record = is_fencing.then(|| PartitionChangeRecord {
                topic_id: topic,
                partition_id: number,
                ..Default::default()
            });
            (PartitionData { partition_index: number, error_code: error as i16, ..Default::default() }, record)
        };
        let Some(found) = self.image.topics.get(&topic) else { return refusal(ErrorCode::UnknownTopicId) };
        let Some(partition) = found.partitions.get(&number) else {
            return refusal(ErrorCode::UnknownTopicOrPartition);
        };
        if let Err(error) = self.check_alteration(broker, partition, proposal, isr) {
            return refusal(error);
        }
        // The last fetch of a follower with a full disk may still be waiting at its leader.
        let is_full = |id: NodeId| self.reports.has(id, PartitionKey::new(topic, number), Impairment::FullDisk);
        let mut joining = isr.iter().map(|r| NodeId(r.broker_id)).filter(|id| !partition.isr.contains(id));
        if joining.any(|id| is_full(id) || self.is_kept_out(id, topic, partition)) {
            return refusal(ErrorCode::IneligibleReplica);
        }
        let mut change = self.change(topic, number, partition);
        change.isr = isr.iter().map(|r| NodeId(r.broker_id)).collect();
        change.is_recovering = proposal.leader_recovery_state == RECOVERING;
        let mut after = partition.clone();
        let record = change.build();
        if let Some(record) = &record {
            after.merge(record);
            if after.leader != broker {
                // The change completed a reassignment that removed the leader. The error tells it so, although its
                // request took effect.
                let error_code = ErrorCode::NewLeaderElected as i16;
                let data = PartitionData { partition_index: number, error_code, ..Default::default() };
                return (data, Some(record.clone()));
            }
        }
        let data = PartitionData {
            partition_index: number,
            error_code: 0,
            leader_id: after.leader.0,
            leader_epoch: after.leader_epoch.0,
            isr: NodeId::to_wire(&after.isr),
            leader_recovery_state: i8::from(after.is_recovering),
            partition_epoch: after.partition_epoch,
            ..Default::default()
        };
        (data, record)
    }

    /// `validateAlterPartitionData`. The order decides which error a leader sees.
    fn check_alteration(
        &self,
        broker: NodeId,
        partition: &Partition,
        proposal: &Proposal,
        isr: &[BrokerState],
    ) -> Result<(), ErrorCode> {
        let leader_epoch = LeaderEpoch(proposal.leader_epoch);
        // If the leader has newer epochs than this controller, this controller is no longer the active one.
        if leader_epoch > partition.leader_epoch || proposal.partition_epoch > partition.partition_epoch {
            return Err(ErrorCode::NotController);
        }
        if leader_epoch < partition.leader_epoch {
            return Err(ErrorCode::FencedLeaderEpoch);
        }
        if broker != partition.leader {
            return Err(ErrorCode::InvalidRequest);
        }
        if proposal.partition_epoch < partition.partition_epoch {
            return Err(ErrorCode::InvalidUpdateVersion);
        }
        let is_replica = |r: &BrokerState| partition.replicas.contains(&NodeId(r.broker_id));
        let is_repeated = |(i, r): (usize, &BrokerState)| isr[..i].iter().any(|s| s.broker_id == r.broker_id);
        let has_leader = isr.iter().any(|r| NodeId(r.broker_id) == partition.leader);
        if isr.is_empty() || !has_leader || !isr.iter().all(is_replica) || isr.iter().enumerate().any(is_repeated) {
            return Err(ErrorCode::InvalidRequest);
        }
        let is_recovering = match proposal.leader_recovery_state {
            RECOVERED => false,
            RECOVERING => true,
            _ => return Err(ErrorCode::InvalidRequest),
        };
        // KIP-704: a recovering leader must be the only ISR member, and only an unclean election starts a recovery.
        if is_recovering && (isr.len() > 1 || !partition.is_recovering) {
            return Err(ErrorCode::InvalidRequest);
        }
        let is_eligible = |r: &BrokerState| {
            let registration = self.image.brokers.get(&NodeId(r.broker_id));
            // DIFFERS: Kafka lets a replica join the ISR while its directory is offline or lost. Zwirn answers
            // INELIGIBLE_REPLICA.
            let is_member = partition.isr.contains(&NodeId(r.broker_id));
            let registration = registration.filter(|b| is_member || b.has_online(partition.directory_of(b.id)));
            registration.is_some_and(|b| b.is_active() && (r.broker_epoch == -1 || r.broker_epoch == b.epoch))
        };
        if isr.iter().all(is_eligible) { Ok(()) } else { Err(ErrorCode::IneligibleReplica) }
    }
}

fn without_epochs(isr: &[i32]) -> Vec<BrokerState> {
    isr.iter().map(|id| BrokerState { broker_id: *id, broker_epoch: -1, ..Default::default() }).collect()
}
