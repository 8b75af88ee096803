//! Topic names, and DeleteTopics (`ControllerApis.deleteTopics`).

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::delete_topics_response::DeletableTopicResult;
use protocol::messages::*;
use protocol::wire::Uuid;

use super::activation::config_record;
use super::{
    ApiError, Controller, ControllerResult, MutationQuota, RECORDS_MAX_PER_OPERATION, Record, outcome, own, refused,
};
use crate::ConfigResource;
use crate::deleted_topics::facts_of_deletions;

pub(super) const CLUSTER_METADATA_TOPIC: &str = "__cluster_metadata";
/// A partition's directory name is the topic name, `-` and the partition number, and must fit in 255 bytes.
const NAME_BYTES_MAX: usize = 249;

// DIFFERS: Kafka lets a topic grow until a partition's directory name exceeds 255 bytes, and that log directory then fails. Zwirn refuses
// such partitions.
pub(super) fn check_partition_count(name: &str, count: usize) -> Result<(), ApiError> {
    let digits = (NAME_BYTES_MAX + 5).saturating_sub(name.len());
    let max = 10_usize.saturating_pow(digits as u32);
    let why = || format!("A topic whose name has {} characters can have at most {max} partitions.", name.len());
    if count <= max { Ok(()) } else { Err(ApiError::new(ErrorCode::InvalidPartitions, why())) }
}

/// `Topic.validate`.
pub(super) fn validate_topic_name(name: &str) -> Result<(), ApiError> {
    match topic_name_error(name) {
        None => Ok(()),
        Some(why) => Err(ApiError::new(ErrorCode::InvalidTopicException, why)),
    }
}

/// Returns the reason why a name is invalid. The text matches Kafka's because tools print it.
pub fn topic_name_error(name: &str) -> Option<String> {
    let is_legal = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-');
    let why = if name.is_empty() {
        "the empty string is not allowed".to_owned()
    } else if name == "." || name == ".." {
        format!("'{name}' is not allowed")
    } else if name.len() > NAME_BYTES_MAX && name.encode_utf16().count() > NAME_BYTES_MAX {
        format!("the length of '{name}' is longer than the max allowed length {NAME_BYTES_MAX}")
    } else if !name.bytes().all(is_legal) {
        format!("'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' and '-'")
    } else {
        return None;
    };
    Some(format!("Topic name is invalid: {why}"))
}

/// A topic as a request identifies it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TopicRef {
    Id(Uuid),
    Name(String),
}

impl Controller {
    pub fn delete_topics(
        &mut self,
        request: &DeleteTopicsRequest<'_>,
        version: i16,
        quota: &mut MutationQuota,
    ) -> ControllerResult<DeleteTopicsResponse<'static>> {
        if !self.settings.node.delete_topic_enable {
            return refused(deletion_is_disabled(request, version));
        }
        let mut requested: Vec<TopicRef> =
            request.topic_names.iter().map(|n| TopicRef::Name(n.clone().into_owned())).collect();
        let mut responses = Vec::new();
        let invalid = |why: &str| Err(ApiError::new(ErrorCode::InvalidRequest, why));
        for topic in &request.topics {
            match (&topic.name, topic.topic_id.is_zero()) {
                (None, true) => {
                    responses.push(topic_result(
                        None,
                        Uuid::ZERO,
                        invalid("Neither topic name nor id were specified."),
                    ));
                }
                (None, false) => requested.push(TopicRef::Id(topic.topic_id)),
                (Some(name), true) => requested.push(TopicRef::Name(name.clone().into_owned())),
                (Some(name), false) => {
                    let why = "You may not specify both topic name and topic id.";
                    responses.push(topic_result(Some(name), topic.topic_id, invalid(why)));
                }
            }
        }
        let (requested, repeated) = split_repeated(requested);
        for topic_ref in repeated {
            responses.push(match topic_ref {
                TopicRef::Name(name) => topic_result(Some(&name), Uuid::ZERO, invalid("Duplicate topic name.")),
                TopicRef::Id(id) => topic_result(None, id, invalid("Duplicate topic id.")),
            });
        }
        let (topics, refusals) = self.resolve_topics(requested);
        responses.extend(refusals);
        let mut deleted = Vec::new();
        for (id, name) in topics {
            let result = if deleted.len() >= RECORDS_MAX_PER_OPERATION {
                Err(ApiError::new(ErrorCode::PolicyViolation, "the request deletes too many topics at once"))
            } else {
                let partitions = self.image.topics.get(&id).map_or(0, |topic| topic.partitions.len());
                quota.take(partitions).map(|()| deleted.push(id))
            };
            responses.push(topic_result(Some(&name), id, result));
        }
        let records = self.emit(self.deletion_records(&deleted));
        let throttle_time_ms = quota.throttle_ms();
        ControllerResult {
            records,
            response: DeleteTopicsResponse { throttle_time_ms, responses, ..Default::default() },
        }
    }

    fn deletion_records(&self, topics: &[Uuid]) -> Vec<Record> {
        let remove = |id: &Uuid| MetadataRecord::RemoveTopic(RemoveTopicRecord { topic_id: *id, ..Default::default() });
        let (resource, facts) = (ConfigResource::cluster_facts(), facts_of_deletions(&self.image, topics));
        let facts = facts.iter().map(|(key, value)| config_record(&resource, key, value.as_deref()));
        topics.iter().map(remove).chain(facts).collect()
    }

    /// Resolves the requested topics, and returns errors for the unknown ones. A topic that is requested both by name
    /// and by id is not deleted.
    fn resolve_topics(&self, requested: Vec<TopicRef>) -> (BTreeMap<Uuid, String>, Vec<DeletableTopicResult<'static>>) {
        let mut topics = BTreeMap::new();
        let mut refusals = Vec::new();
        for topic_ref in requested {
            match topic_ref {
                TopicRef::Id(id) => match self.image.topics.get(&id) {
                    Some(topic) => drop(topics.insert(id, topic.name.clone())),
                    None => {
                        let why = ApiError::new(ErrorCode::UnknownTopicId, "This server does not host this topic ID.");
                        refusals.push(topic_result(None, id, Err(why)));
                    }
                },
                TopicRef::Name(name) => match self.image.topic_ids.get(&name) {
                    None => {
                        let why = "This server does not host this topic-partition.";
                        let why = ApiError::new(ErrorCode::UnknownTopicOrPartition, why);
                        refusals.push(topic_result(Some(&name), Uuid::ZERO, Err(why)));
                    }
                    Some(id) if topics.contains_key(id) => {
                        topics.remove(id);
                        let why = "The provided topic name maps to an ID that was already supplied.";
                        let why = Err(ApiError::new(ErrorCode::InvalidRequest, why));
                        refusals.push(topic_result(Some(&name), *id, why));
                    }
                    Some(id) => drop(topics.insert(*id, name)),
                },
            }
        }
        (topics, refusals)
    }
}

/// Returns the same error for every topic, so that the response does not reveal which topics exist.
fn deletion_is_disabled(request: &DeleteTopicsRequest<'_>, version: i16) -> DeleteTopicsResponse<'static> {
    let knows_code = version >= DeleteTopicsRequest::TOPIC_DELETION_DISABLED_SINCE;
    let error = if knows_code { ErrorCode::TopicDeletionDisabled } else { ErrorCode::InvalidRequest };
    let names = request.topic_names.iter().map(|name| topic_result(Some(name), Uuid::ZERO, Err(error.into())));
    let topics = request.topics.iter().map(|t| topic_result(t.name.as_deref(), t.topic_id, Err(error.into())));
    DeleteTopicsResponse { responses: names.chain(topics).collect(), ..Default::default() }
}

/// Splits the topics into unique and repeated ones. Ids sort before names.
fn split_repeated(mut requested: Vec<TopicRef>) -> (Vec<TopicRef>, Vec<TopicRef>) {
    requested.sort();
    let (mut unique, mut repeated) = (Vec::new(), Vec::new());
    for same in requested.chunk_by(|a, b| a == b) {
        match same {
            [one] => unique.push(one.clone()),
            [one, ..] => repeated.push(one.clone()),
            [] => {}
        }
    }
    (unique, repeated)
}

fn topic_result(name: Option<&str>, topic_id: Uuid, result: Result<(), ApiError>) -> DeletableTopicResult<'static> {
    let (error_code, error_message) = outcome(result);
    DeletableTopicResult { name: name.map(own), topic_id, error_code, error_message, ..Default::default() }
}
