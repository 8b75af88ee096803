//! `zwirn metadata adopt`: gives logs that brokers have renamed to `-stray` a place in the metadata again.
//!
//! The partitions start without a leader. Each broker then opens its stray log instead of an empty one, and the unclean recovery
//! elects the most complete log.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::{MetadataRecord, TopicRecord};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader, UnknownTags, Uuid, Writer};
use protocol::{LeaderEpoch, NodeId};

use super::activation::config_record;
use super::{ApiError, Controller, RECORDS_MAX_PER_OPERATION, Record, own};
use crate::image::{ConfigResource, DIRECTORY_UNASSIGNED, Partition};
use crate::snapshot::partition_record;

/// A tagged field of a topic in CreateTopics. The topic asks for 0 partitions, so that Apache Kafka refuses it.
const ADOPTION_TAG: u32 = 0x5a57;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptedPartition {
    pub number: i32,
    /// The latest leader epoch in any of the logs.
    pub leader_epoch: LeaderEpoch,
    /// The brokers, each with the directory that has its log.
    pub holders: Vec<(NodeId, Uuid)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adoption {
    pub topic_id: Uuid,
    /// In ascending order.
    pub partitions: Vec<AdoptedPartition>,
}

impl Adoption {
    pub fn to_tags(&self) -> UnknownTags {
        let mut w = Writer::new();
        w.uuid(self.topic_id);
        w.length(true, Some(self.partitions.len()));
        for partition in &self.partitions {
            w.i32(partition.number);
            w.i32(partition.leader_epoch.0);
            w.length(true, Some(partition.holders.len()));
            for (broker, directory) in &partition.holders {
                w.i32(broker.0);
                w.uuid(*directory);
            }
        }
        UnknownTags::one(ADOPTION_TAG, &w.finish_inline().unwrap_or_default())
    }

    pub fn is_requested(topic: &CreatableTopic<'_>) -> bool {
        topic.unknown_tags.contains(ADOPTION_TAG)
    }

    fn decode(tags: &UnknownTags) -> Result<Adoption, DecodeError> {
        let r = &mut Reader::new(tags.get(ADOPTION_TAG).unwrap_or_default());
        let partition = |r: &mut Reader<'_>| {
            let (number, leader_epoch) = (r.i32()?, LeaderEpoch(r.i32()?));
            Ok(AdoptedPartition {
                number,
                leader_epoch,
                holders: r.array(true, 20, |r| Ok((NodeId(r.i32()?), r.uuid()?)))?,
            })
        };
        Ok(Adoption { topic_id: r.uuid()?, partitions: r.array(true, 29, partition)? })
    }
}

impl Controller {
    /// Creates the topic with its old id, or extends the topic that has this id. No replica is removed.
    pub(super) fn adoption_records(&self, topic: &CreatableTopic<'_>, now: Now) -> Result<Vec<Record>, ApiError> {
        let invalid = |why: &str| ApiError::new(ErrorCode::InvalidRequest, why);
        let Adoption { topic_id, partitions } =
            Adoption::decode(&topic.unknown_tags).map_err(|_| invalid("the adoption is malformed"))?;
        let existing = self.image.topics.get(&topic_id);
        let mut records = Vec::new();
        match existing {
            Some(existing) if existing.name != topic.name => return Err(invalid("another topic has this id")),
            Some(_) => {}
            None if topic_id.is_reserved() || partitions.is_empty() => return Err(invalid("the adoption is empty")),
            None => {
                self.check_new_name(&topic.name)?;
                records.push(MetadataRecord::Topic(TopicRecord {
                    name: own(&topic.name),
                    topic_id,
                    ..Default::default()
                }));
                let (resource, configs) = (ConfigResource::topic(&topic.name), self.creation_configs(topic)?);
                records.extend(configs.iter().map(|(name, value)| config_record(&resource, name, Some(value))));
            }
        }
        // The logs have producer ids that these metadata may not have handed out yet.
        let holder = partitions.iter().flat_map(|partition| &partition.holders).next();
        records.extend(holder.map(|(broker, _)| self.producer_id_jump(*broker, 0, now)));
        if records.len() + partitions.len() > RECORDS_MAX_PER_OPERATION {
            return Err(invalid("the adoption has too many partitions"));
        }
        let (mut count, mut previous) = (existing.map_or(0, |topic| topic.partition_count()), -1);
        for AdoptedPartition { number, leader_epoch, mut holders } in partitions {
            if !(std::mem::replace(&mut previous, number) + 1..=count).contains(&number) {
                return Err(invalid("the partitions must ascend and leave no gap"));
            }
            count = count.max(number + 1);
            let brokers: BTreeSet<NodeId> = holders.iter().map(|(broker, _)| *broker).collect();
            if brokers.is_empty() || brokers.len() < holders.len() || leader_epoch >= LeaderEpoch(i32::MAX / 2) {
                return Err(invalid("a partition has no broker, one broker twice, or a damaged leader epoch"));
            }
            for (broker, directory) in &mut holders {
                let registered = self.image.brokers.get(broker).ok_or_else(|| invalid("a broker is not registered"))?;
                if !self.image.metadata_version().has_directories() {
                    *directory = Uuid::ZERO;
                } else if !registered.log_dirs.contains(directory) {
                    *directory = DIRECTORY_UNASSIGNED;
                }
            }
            let mut partition = self.image.partition(topic_id, number).map_or_else(Partition::default, Clone::clone);
            partition.await_recovery(leader_epoch, &holders);
            records.push(partition_record(topic_id, number, &partition));
        }
        tracing::warn!(topic = %topic.name, %topic_id, "stray logs are adopted");
        Ok(records)
    }
}
