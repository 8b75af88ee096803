//! Looks up and authorizes each topic of a TxnOffsetCommit or OffsetDelete request once.

use std::collections::BTreeMap;

use metadata::image::Topic;
use protocol::error::ErrorCode;
use protocol::wire::Uuid;
use security::acl::{Operation, ResourceType};

use super::Call;
use crate::request_holds::PartitionRef;

pub(super) struct OffsetTopics<'a>(BTreeMap<&'a str, Result<&'a Topic, ErrorCode>>);

impl<'a> OffsetTopics<'a> {
    /// In a request with topic ids, the empty name stands for an unknown id.
    pub fn of(call: &Call<'a>, names: impl Iterator<Item = &'a str>, has_ids: bool) -> OffsetTopics<'a> {
        let (rights, image) = (call.rights(), call.world.image);
        let look_up = |name: &str| match name {
            "" if has_ids => Err(ErrorCode::UnknownTopicId),
            _ if !rights.may(Operation::Read, ResourceType::Topic, name) => Err(ErrorCode::TopicAuthorizationFailed),
            _ => image.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition),
        };
        OffsetTopics(names.map(|name| (name, look_up(name))).collect())
    }

    /// Returns the topic's id if the partition exists and the client may read it.
    pub fn id_of(&self, topic: &str, partition: i32) -> Result<Uuid, ErrorCode> {
        let unknown = ErrorCode::UnknownTopicOrPartition;
        let topic = (*self.0.get(topic).ok_or(unknown)?)?;
        topic.partitions.contains_key(&partition).then_some(topic.id).ok_or(unknown)
    }

    /// Returns the partition if newer metadata may contain it.
    pub fn unknown(&self, topic: &str, partition: i32) -> Option<PartitionRef> {
        let is_unknown = self.id_of(topic, partition) == Err(ErrorCode::UnknownTopicOrPartition);
        is_unknown.then(|| PartitionRef::named(topic, partition))
    }
}
