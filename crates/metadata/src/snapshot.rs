//! Converts the image to records, in the order in which Kafka's `MetadataImage.write` puts them into a snapshot.
//! Applying them to an empty image reproduces this one.

use protocol::messages::client_quota_record::EntityData;
use protocol::messages::register_broker_record::{BrokerEndpoint, BrokerFeature};
use protocol::messages::register_controller_record::{ControllerEndpoint, ControllerFeature};
use protocol::messages::*;
use protocol::wire::{EncodeError, UnknownTags, Uuid};
use protocol::{LeaderEpoch, NodeId};

use crate::features::METADATA_VERSION;
use crate::image::{BrokerRegistration, ControllerRegistration, MetadataImage, Partition};

type Record = MetadataRecord<'static>;

impl MetadataImage {
    /// Returns the encoded records. It must not be called inside a metadata transaction. It fails if the image holds
    /// state that its `metadata.version` cannot express, which no controller produces.
    pub fn to_records(&self) -> Result<Vec<Vec<u8>>, EncodeError> {
        assert!(!self.in_transaction, "a snapshot must not contain part of a transaction");
        let mut records = Vec::new();
        self.feature_records(&mut records);
        if self.zk_migration != 0 && self.metadata_version().has_migration_state() {
            // An Apache Kafka 3.9 controller that still has migration settings needs to see that the migration ended.
            let state = ZkMigrationStateRecord { zk_migration_state: self.zk_migration, ..Default::default() };
            records.push(MetadataRecord::ZkMigrationState(state));
        }
        records.extend(self.brokers.values().map(broker_record));
        records.extend(self.controllers.values().map(controller_record));
        for topic in self.topics.values() {
            records.push(MetadataRecord::Topic(TopicRecord {
                name: topic.name.clone().into(),
                topic_id: topic.id,
                ..Default::default()
            }));
            records.extend(topic.partitions.iter().map(|(number, p)| partition_record(topic.id, *number, p)));
        }
        self.config_records(&mut records);
        records.extend(self.mirrors.records());
        if self.producer_ids_next > 0 {
            let (NodeId(broker_id), broker_epoch) = self.producer_ids_owner;
            records.push(MetadataRecord::ProducerIds(ProducerIdsRecord {
                broker_id,
                broker_epoch,
                next_producer_id: self.producer_ids_next,
                ..Default::default()
            }));
        }
        records.extend(self.acls.records().map(MetadataRecord::AccessControlEntry));
        records.extend(self.scram.values().cloned().map(MetadataRecord::UserScramCredential));
        records.extend(self.tokens.values().cloned().map(MetadataRecord::DelegationToken));
        let level = self.metadata_version();
        records.into_iter().map(|r| r.encode(crate::controller::record_version(&r, level))).collect()
    }

    /// metadata.version comes first, because it determines the versions of all other records.
    fn feature_records(&self, records: &mut Vec<Record>) {
        let first = self.features.get_key_value(METADATA_VERSION);
        let others = self.features.iter().filter(|(name, _)| *name != METADATA_VERSION);
        for (name, level) in first.into_iter().chain(others) {
            let record = FeatureLevelRecord { name: name.clone().into(), feature_level: *level, ..Default::default() };
            records.push(MetadataRecord::FeatureLevel(record));
        }
    }

    fn config_records(&self, records: &mut Vec<Record>) {
        for (resource, entries) in &self.configs {
            for (name, value) in entries {
                records.push(MetadataRecord::Config(ConfigRecord {
                    resource_type: resource.kind,
                    resource_name: resource.name.clone().into(),
                    name: name.clone().into(),
                    value: Some(value.clone().into()),
                    unknown_tags: self.choosers.tags_of(resource, name),
                }));
            }
        }
        for (entity, quotas) in &self.quotas {
            for (key, value) in quotas {
                let entity = entity.iter().map(|(kind, name)| EntityData {
                    entity_type: kind.clone().into(),
                    entity_name: name.clone().map(Into::into),
                    ..Default::default()
                });
                records.push(MetadataRecord::ClientQuota(ClientQuotaRecord {
                    entity: entity.collect(),
                    key: key.clone().into(),
                    value: *value,
                    remove: false,
                    ..Default::default()
                }));
            }
        }
    }
}

fn broker_record(broker: &BrokerRegistration) -> Record {
    let end_points = broker.endpoints.iter().map(|e| BrokerEndpoint {
        name: e.name.clone().into(),
        host: e.host.clone().into(),
        port: e.port,
        security_protocol: e.security_protocol,
        ..Default::default()
    });
    let features = broker.features.iter().map(|(name, min, max)| BrokerFeature {
        name: name.clone().into(),
        min_supported_version: *min,
        max_supported_version: *max,
        ..Default::default()
    });
    MetadataRecord::RegisterBroker(RegisterBrokerRecord {
        broker_id: broker.id.0,
        is_migrating_zk_broker: broker.is_migrating_zk,
        incarnation_id: broker.incarnation,
        broker_epoch: broker.epoch,
        end_points: end_points.collect(),
        features: features.collect(),
        rack: broker.rack.clone().map(Into::into),
        fenced: broker.fenced,
        in_controlled_shutdown: broker.in_controlled_shutdown,
        log_dirs: broker.log_dirs.clone(),
        cordoned_log_dirs: broker.cordoned_log_dirs.clone(),
        ..Default::default()
    })
}

fn controller_record(controller: &ControllerRegistration) -> Record {
    let end_points = controller.endpoints.iter().map(|e| ControllerEndpoint {
        name: e.name.clone().into(),
        host: e.host.clone().into(),
        port: e.port,
        security_protocol: e.security_protocol,
        ..Default::default()
    });
    let features = controller.features.iter().map(|(name, min, max)| ControllerFeature {
        name: name.clone().into(),
        min_supported_version: *min,
        max_supported_version: *max,
        ..Default::default()
    });
    MetadataRecord::RegisterController(RegisterControllerRecord {
        controller_id: controller.id.0,
        incarnation_id: controller.incarnation,
        zk_migration_ready: controller.zk_migration_ready,
        end_points: end_points.collect(),
        features: features.collect(),
        ..Default::default()
    })
}

pub(crate) fn partition_record(topic_id: Uuid, number: i32, p: &Partition) -> Record {
    let some = |list: &Vec<NodeId>| (!list.is_empty()).then(|| NodeId::to_wire(list));
    // The ids are all zero if the partition was written at a level without directories.
    let has_directories = p.directories.iter().any(|id| !id.is_zero());
    let mut record = PartitionRecord {
        partition_id: number,
        topic_id,
        replicas: NodeId::to_wire(&p.replicas),
        isr: NodeId::to_wire(&p.isr),
        removing_replicas: NodeId::to_wire(&p.removing),
        adding_replicas: NodeId::to_wire(&p.adding),
        leader: p.leader.0,
        leader_recovery_state: i8::from(p.is_recovering),
        leader_epoch: p.leader_epoch.0,
        partition_epoch: p.partition_epoch,
        directories: if has_directories { p.directories.clone() } else { Vec::new() },
        eligible_leader_replicas: some(&p.elr),
        last_known_elr: some(&p.last_known_elr),
        ..Default::default()
    };
    if doubtful_epoch(&record) != p.doubtful_epoch {
        record.unknown_tags = UnknownTags::one(DOUBTFUL_EPOCH_TAG, &p.doubtful_epoch.0.to_be_bytes());
    }
    MetadataRecord::Partition(record)
}

/// This field of a PartitionRecord has the [`Partition::doubtful_epoch`]. Apache Kafka ignores it, and leaves it out of its snapshots.
const DOUBTFUL_EPOCH_TAG: u32 = 0x5a57;

/// Without the field, any election of the partition may have been unclean, unless the partition is new.
pub(crate) fn doubtful_epoch(record: &PartitionRecord) -> LeaderEpoch {
    match record.unknown_tags.get(DOUBTFUL_EPOCH_TAG).and_then(|bytes| bytes.first_chunk()) {
        Some(bytes) => LeaderEpoch(i32::from_be_bytes(*bytes)),
        None if record.partition_epoch == 0 => LeaderEpoch::NONE,
        None => LeaderEpoch(record.leader_epoch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Topic;
    use crate::image::{ConfigResource, MetadataDelta};

    #[test]
    fn an_image_survives_its_snapshot() {
        let mut image = MetadataImage::default();
        image.features.insert(METADATA_VERSION.to_owned(), 30);
        image.features.insert("group.version".to_owned(), 1);
        image.zk_migration = 3;
        let id = Uuid::from_random([7; 16]);
        let partition = Partition {
            replicas: NodeId::from_wire(&[1, 2, 3]),
            directories: vec![Uuid::from_random([1; 16]); 3],
            isr: vec![NodeId(1)],
            elr: vec![NodeId(2)],
            last_known_elr: vec![],
            removing: vec![NodeId(3)],
            adding: vec![],
            leader: NodeId(1),
            is_recovering: true,
            leader_epoch: LeaderEpoch(4),
            partition_epoch: 9,
            doubtful_epoch: LeaderEpoch(2),
        };
        image.topic_ids.insert("t".to_owned(), id);
        let topic = Topic { name: "t".to_owned(), id, partitions: [(0, Box::new(partition))].into() };
        image.topics.insert(id, topic);
        image.configs.insert(ConfigResource::topic("t"), [("retention.ms".to_owned(), "1".to_owned())].into());
        image.quotas.insert(vec![("user".to_owned(), None)], [("producer_byte_rate".to_owned(), 5.0)].into());
        image.producer_ids_next = 1_000;
        image.producer_ids_owner = (NodeId(2), 17);
        image.brokers.insert(
            NodeId(1),
            BrokerRegistration {
                id: NodeId(1),
                epoch: 5,
                incarnation: Uuid::from_random([9; 16]),
                endpoints: Vec::new(),
                features: vec![(METADATA_VERSION.to_owned(), 7, 30)],
                rack: Some("r".to_owned()),
                fenced: true,
                in_controlled_shutdown: false,
                is_migrating_zk: false,
                log_dirs: vec![Uuid::from_random([1; 16])],
                cordoned_log_dirs: None,
            },
        );
        let mut again = MetadataImage::default();
        for value in image.to_records().expect("the latest level can express the image") {
            let record = MetadataRecord::decode(&value).expect("own records decode");
            again.apply(&record, &mut MetadataDelta::default()).expect("own records apply");
        }
        assert_eq!(again, image);
    }
}
