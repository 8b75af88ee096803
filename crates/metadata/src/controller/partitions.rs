//! The placement and records of new partitions, and CreatePartitions.

use protocol::enums::leader_recovery_state;
use protocol::error::ErrorCode;
use protocol::messages::create_partitions_request::CreatePartitionsTopic;
use protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use protocol::messages::*;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, PartitionKey};

use super::partition_change::default_directory;
use super::placement::{Placer, usable_brokers};
use super::{ApiError, Controller, ControllerResult, MutationQuota, RECORDS_MAX_PER_OPERATION, Record, outcome, own};
use crate::REMOTE_METADATA_TOPIC;

impl Controller {
    /// Returns the replicas of each new partition, or the reason why they cannot be placed.
    pub(super) fn place(&mut self, partitions: usize, replication_factor: i32) -> Result<Vec<Vec<NodeId>>, String> {
        let usable = usable_brokers(&self.image, |broker| self.sessions.is_shutting_down(broker));
        let mut placer = Placer::new(usable, &mut self.rng);
        if let Some(why) = placer.refusal(replication_factor) {
            return Err(why);
        }
        let placed: Vec<Vec<NodeId>> =
            (0..partitions).map(|_| placer.place(replication_factor as usize, &mut self.rng)).collect();
        if placed.iter().any(|replicas| !replicas.iter().any(|r| self.image.is_active_broker(*r))) {
            return Err("All brokers are currently fenced or in controlled shutdown.".to_owned());
        }
        Ok(placed)
    }

    /// Builds the record of a new partition. Its ISR is the active replicas, and the first of them leads.
    pub(super) fn partition_record(
        &self,
        PartitionKey { topic_id: topic, partition: number }: PartitionKey,
        replicas: &[NodeId],
        leader_epoch: LeaderEpoch,
    ) -> Result<Record, ApiError> {
        let isr: Vec<NodeId> = replicas.iter().copied().filter(|r| self.image.is_active_broker(*r)).collect();
        let Some(leader) = isr.first().copied() else {
            let why = format!(
                "All brokers specified in the manual partition assignment for partition {number} are fenced or in \
                 controlled shutdown."
            );
            return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, why));
        };
        let mut directories: Vec<Uuid> = Vec::new();
        if self.image.metadata_version().has_directories() {
            directories = replicas.iter().map(|r| default_directory(&self.image, *r)).collect();
        }
        Ok(MetadataRecord::Partition(PartitionRecord {
            partition_id: number,
            topic_id: topic,
            replicas: NodeId::to_wire(replicas),
            isr: NodeId::to_wire(&isr),
            leader: leader.0,
            leader_recovery_state: leader_recovery_state::RECOVERED,
            leader_epoch: leader_epoch.0,
            partition_epoch: 0,
            directories,
            ..Default::default()
        }))
    }

    /// `validateManualPartitionAssignment`. `current` holds the brokers that have the partition already.
    // DIFFERS: Kafka 4.4 refuses every assignment that names a broker whose log directories are all cordoned. Zwirn
    // accepts that broker if it has the partition already, so that a drain does not block moves of the other replicas.
    pub(super) fn check_manual_assignment(
        &self,
        replicas: &[NodeId],
        current: &[NodeId],
        replication_factor: Option<usize>,
    ) -> Result<(), ApiError> {
        let invalid = |why: String| Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, why));
        if replicas.is_empty() {
            return invalid("The manual partition assignment includes an empty replica list.".to_owned());
        }
        let mut sorted = replicas.to_vec();
        sorted.sort_unstable();
        for (i, broker) in sorted.iter().enumerate() {
            let Some(registration) = self.image.brokers.get(broker) else {
                return invalid(format!(
                    "The manual partition assignment includes broker {broker}, but no such broker is registered."
                ));
            };
            if !super::placement::has_uncordoned_dir(registration) && !current.contains(broker) {
                return invalid(format!(
                    "The manual partition assignment includes broker {broker}, but all its log directories are cordoned."
                ));
            }
            if i > 0 && sorted[i - 1] == *broker {
                return invalid(format!(
                    "The manual partition assignment includes the broker {broker} more than once."
                ));
            }
        }
        match replication_factor {
            Some(expected) if expected != replicas.len() => invalid(format!(
                "a partition is assigned to {} replica(s), but the previous partitions to {expected}",
                replicas.len()
            )),
            _ => Ok(()),
        }
    }

    pub fn create_partitions(
        &mut self,
        request: &CreatePartitionsRequest<'_>,
        quota: &mut MutationQuota,
    ) -> ControllerResult<CreatePartitionsResponse<'static>> {
        let mut records: Vec<Record> = Vec::new();
        let mut results = Vec::with_capacity(request.topics.len());
        let is_excessive = self.additional_partitions(request) > RECORDS_MAX_PER_OPERATION;
        let repeated = super::configs::repeated(request.topics.iter().map(|topic| &*topic.name).collect());
        let mut answered = std::collections::BTreeSet::new();
        for topic in request.topics.iter().filter(|topic| answered.insert(&*topic.name)) {
            let created = if repeated.contains(&*topic.name) {
                Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
            } else if is_excessive {
                let why = "Excessively large number of additional partitions per request.";
                Err(ApiError::new(ErrorCode::PolicyViolation, why))
            } else if topic.name == REMOTE_METADATA_TOPIC {
                // DIFFERS: Kafka adds partitions to `__remote_log_metadata`. Its brokers then no longer start, or no longer find the
                // records of their remote segments. Zwirn refuses that.
                let why = "The brokers find the metadata of remote segments by the number of this topic's partitions.";
                Err(ApiError::new(ErrorCode::InvalidRequest, why))
            } else {
                self.new_partitions(topic, quota)
            };
            let (error_code, error_message) = outcome(created.map(|new| records.extend(new)));
            let name = own(&topic.name);
            results.push(CreatePartitionsTopicResult { name, error_code, error_message, ..Default::default() });
        }
        let records = if request.validate_only { Vec::new() } else { self.emit(records) };
        let throttle_time_ms = quota.throttle_ms();
        ControllerResult {
            records,
            response: CreatePartitionsResponse { throttle_time_ms, results, ..Default::default() },
        }
    }

    /// Returns the number of partitions that a request would add. A repeated topic adds none.
    fn additional_partitions(&self, request: &CreatePartitionsRequest<'_>) -> usize {
        let repeated = super::configs::repeated(request.topics.iter().map(|topic| topic.name.as_ref()).collect());
        let additional =
            request.topics.iter().filter(|topic| !repeated.contains(topic.name.as_ref())).filter_map(|wanted| {
                usize::try_from(wanted.count).ok()?.checked_sub(self.image.topic(&wanted.name)?.partitions.len())
            });
        additional.sum()
    }

    fn new_partitions(
        &mut self,
        wanted: &CreatePartitionsTopic<'_>,
        quota: &mut MutationQuota,
    ) -> Result<Vec<Record>, ApiError> {
        let topic = self.image.topic(&wanted.name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let (id, leader_epoch) = (topic.id, topic.first_leader_epoch());
        let existing = topic.partitions.len();
        let count = usize::try_from(wanted.count).unwrap_or(0);
        if count == existing {
            let why = format!("Topic already has {existing} partition(s).");
            return Err(ApiError::new(ErrorCode::InvalidPartitions, why));
        }
        if count < existing {
            let why = format!(
                "The topic {} currently has {existing} partition(s); {} would not be an increase.",
                wanted.name, wanted.count
            );
            return Err(ApiError::new(ErrorCode::InvalidPartitions, why));
        }
        // DIFFERS: Kafka adds partitions to a coordinator's topic, after which most groups and producers lose their state.
        if crate::INTERNAL_TOPICS.contains(&topic.name.as_str()) {
            let why = format!(
                "{} cannot get more partitions, because their number decides where its state is stored.",
                topic.name
            );
            return Err(ApiError::new(ErrorCode::InvalidTopicException, why));
        }
        if let Some(mirror) = self.image.mirrors.owner_of_topic(id) {
            let why = format!("The topic {} is read-only, because it belongs to the mirror {mirror}.", topic.name);
            return Err(ApiError::new(ErrorCode::PolicyViolation, why));
        }
        self.refuse_during_restore()?;
        super::topics::check_partition_count(&topic.name, count)?;
        let additional = count - existing;
        let factor = topic.partitions.values().next().map_or(1, |p| p.replicas.len());
        let assignments = match &wanted.assignments {
            Some(manual) if manual.len() != additional => {
                let why = format!(
                    "Attempted to add {additional} additional partition(s), but only {} assignment(s) were specified.",
                    manual.len()
                );
                return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, why));
            }
            Some(manual) => {
                let assignments: Vec<_> = manual.iter().map(|a| NodeId::from_wire(&a.broker_ids)).collect();
                for replicas in &assignments {
                    self.check_manual_assignment(replicas, &[], Some(factor))?;
                }
                assignments
            }
            None => {
                let placed = self.place(additional, factor as i32);
                placed.map_err(|why| ApiError::new(ErrorCode::InvalidReplicationFactor, why))?
            }
        };
        quota.take(additional)?;
        let numbered = assignments.into_iter().enumerate();
        numbered
            .map(|(i, replicas)| {
                self.partition_record(PartitionKey::new(id, (existing + i) as i32), &replicas, leader_epoch)
            })
            .collect()
    }
}
