//! Assigns replicas to log directories and handles directory failures (KIP-858, KIP-1066).

use protocol::error::ErrorCode;
use protocol::messages::assign_replicas_to_dirs_response::{DirectoryData, PartitionData, TopicData};
use protocol::messages::*;
use protocol::wire::Uuid;
use protocol::{NodeId, PartitionKey};

use super::{Controller, ControllerResult, Record, refused};
use crate::image::DIRECTORY_LOST;

impl Controller {
    pub fn assign_replicas_to_dirs(
        &mut self,
        request: &AssignReplicasToDirsRequest,
    ) -> ControllerResult<AssignReplicasToDirsResponse> {
        let broker = NodeId(request.broker_id);
        if !self.image.metadata_version().has_directories() {
            let error_code = ErrorCode::UnsupportedVersion as i16;
            return refused(AssignReplicasToDirsResponse { error_code, ..Default::default() });
        }
        if let Err(error) = self.check_broker_epoch(broker, request.broker_epoch) {
            return refused(AssignReplicasToDirsResponse { error_code: error.code(), ..Default::default() });
        }
        let mut records = Vec::new();
        let mut directories = Vec::with_capacity(request.directories.len());
        for directory in &request.directories {
            let mut result = DirectoryData { id: directory.id, ..Default::default() };
            for topic in &directory.topics {
                let mut partitions = Vec::with_capacity(topic.partitions.len());
                for partition in &topic.partitions {
                    let number = partition.partition_index;
                    self.recovery.forget_report(broker, PartitionKey::new(topic.topic_id, number));
                    let assigned = self.assign_replica(broker, directory.id, topic.topic_id, number);
                    let error_code = match assigned {
                        Ok(record) => {
                            records.extend(self.emit(record.into_iter().collect()));
                            0
                        }
                        Err(error) => error as i16,
                    };
                    partitions.push(PartitionData { partition_index: number, error_code, ..Default::default() });
                }
                result.topics.push(TopicData { topic_id: topic.topic_id, partitions, ..Default::default() });
            }
            directories.push(result);
        }
        ControllerResult { records, response: AssignReplicasToDirsResponse { directories, ..Default::default() } }
    }

    fn assign_replica(
        &self,
        broker: NodeId,
        directory: Uuid,
        topic: Uuid,
        number: i32,
    ) -> Result<Option<Record>, ErrorCode> {
        let found = self.image.topics.get(&topic).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = found.partitions.get(&number).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        if !partition.replicas.contains(&broker) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let mut change = self.change(topic, number, partition);
        change.directory = Some((broker, directory));
        let registration = &self.image.brokers[&broker];
        if !registration.has_online(Some(directory)) {
            change.isr.retain(|r| *r != broker);
            // A failed directory may return intact. A replica that is reported as lost may be damaged.
            change.unclean = (directory == DIRECTORY_LOST).then_some(broker);
        } else if !registration.has_online(partition.directory_of(broker)) {
            // DIFFERS: Kafka keeps a replica eligible when it moves out of a missing directory. The broker had no log to
            // copy from, so the replica may lead with an empty one.
            change.replace_log(broker);
        }
        Ok(change.build().map(MetadataRecord::PartitionChange))
    }

    /// Returns the records for the failed and cordoned directories that a heartbeat reports.
    pub(super) fn directory_changes(&self, request: &BrokerHeartbeatRequest) -> Vec<Record> {
        let broker = NodeId(request.broker_id);
        let level = self.image.metadata_version();
        let Some(registration) = self.image.brokers.get(&broker) else { return Vec::new() };
        let mut records = Vec::new();
        let is_offline = |dir: &&Uuid| request.offline_log_dirs.contains(dir);
        let failed: Vec<Uuid> = registration.log_dirs.iter().filter(is_offline).copied().collect();
        if level.has_directories() && !failed.is_empty() {
            let online = registration.log_dirs.iter().filter(|dir| !is_offline(dir)).copied().collect();
            tracing::warn!(broker = broker.0, directories = ?failed, "log directories failed");
            records.extend(self.replicas_offline(broker, &failed));
            records.extend(self.registration_change(broker, |r| r.log_dirs = online));
        }
        if let Some(cordoned) = request.cordoned_log_dirs.as_ref().filter(|_| level.has_cordoned_directories()) {
            let sorted = |dirs: &[Uuid]| {
                let mut dirs = dirs.to_vec();
                dirs.sort();
                dirs
            };
            let is_same = registration.cordoned_log_dirs.as_ref().is_some_and(|d| sorted(d) == sorted(cordoned));
            if !is_same {
                records.extend(self.registration_change(broker, |r| r.cordoned_log_dirs = Some(cordoned.clone())));
            }
        }
        records
    }
}
