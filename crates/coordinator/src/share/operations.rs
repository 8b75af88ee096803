//! Creates, resets and deletes a group's state at the share coordinators.
//!
//! Each change has three steps. The group records its intention and returns a [`StateOperation`]. After the commit, the
//! broker sends the operation's requests. It passes the results to [`ShareGroup::finish`], which records them. In a group
//! with a dead-letter topic, a reset or a deletion first reads all its partitions, so that an unwritten dead letter refuses the whole.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::alter_share_group_offsets_request::AlterShareGroupOffsetsRequestTopic;
use protocol::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use protocol::messages::*;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};

use super::group::{ShareGroup, StatePartitions};
use super::load::LoadGuard;
use super::records::Change;
use crate::cluster::ClusterView;
use crate::context::{Context, Response};
use crate::kind::GroupKind;
use crate::share_state::{HAS_DEAD_LETTERS, StateRequest, error_message};

/// Requests to the share coordinators on behalf of one group.
#[derive(Clone, Debug, PartialEq)]
pub struct StateOperation {
    pub group: String,
    pub requests: BTreeMap<PartitionKey, StateRequest>,
    pub topic_names: BTreeMap<Uuid, String>,
    /// The broker adds the requests that fail.
    pub failures: BTreeMap<PartitionKey, ErrorCode>,
    /// The requests reset or delete state that the partitions' leaders may have in memory.
    pub replaces_state: bool,
    pub(crate) id: Uuid,
    purpose: Purpose,
    load: LoadGuard,
}

/// The responses hold the results so far. An item without an error waits for the operation.
#[derive(Clone, Debug, PartialEq)]
enum Purpose {
    Subscribe,
    AlterOffsets(AlterShareGroupOffsetsResponse<'static>),
    DeleteOffsets(DeleteShareGroupOffsetsResponse<'static>),
    DeleteGroup,
    /// It looks for dead letters before the operation with this purpose. The offsets are those of a reset.
    Check(Box<Purpose>, BTreeMap<PartitionKey, Offset>),
}

/// The shard's next action after a step of an operation.
pub(crate) enum Progress {
    Respond(Response),
    /// The group has no state left, so the shard can delete it.
    DeleteGroup,
    Nothing,
}

impl StateOperation {
    fn failure_of(&self, topic: Uuid) -> Option<ErrorCode> {
        self.failures.range(PartitionKey::topic_range(topic)).next().map(|(_, code)| *code)
    }
}

impl ShareGroup {
    /// Returns the subscribed topics that the group's record does not mention. A subscription is stored together with the initialization
    /// of its topics, so these were created after it.
    ///
    /// DIFFERS: if a topic is created, or created again, after a share group has subscribed to it, Kafka skips the jobs that
    /// arrive before the first fetch. Zwirn starts at the topic's beginning.
    pub(super) fn find_newer_topics(&self, cluster: &dyn ClusterView) -> Vec<Uuid> {
        let subscribed = self.subscribed_topics().into_iter().filter_map(|name| cluster.topic_id(name));
        subscribed.filter(|topic| !self.partitions.mentions(*topic)).collect()
    }

    pub(super) fn add_newer_topics(&mut self, topics: Vec<Uuid>) {
        if !topics.is_empty() {
            let mut next = self.partitions.clone();
            next.newer_topics.extend(topics);
            self.set_partitions(next);
        }
    }

    /// Returns whether the start of each topic of a member is stored, or `None` while that is under way.
    pub fn has_stored_starts(&self, member: &str, cluster: &dyn ClusterView) -> Option<bool> {
        let Some(member) = self.members.get(member) else { return Some(false) };
        let mut topics = member.info.topics.iter().filter_map(|name| cluster.topic_id(name));
        match topics.find(|topic| !self.partitions.starts_at_beginning(*topic)) {
            Some(topic) if self.initializers.range(PartitionKey::topic_range(topic)).next().is_some() => None,
            open => Some(open.is_none()),
        }
    }

    /// Starts to initialize the subscribed partitions that have no state yet.
    pub(super) fn initialize_subscribed(
        &mut self,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Option<StateOperation> {
        let mut offsets = BTreeMap::new();
        for topic in self.subscribed_topics().into_iter().filter_map(|name| cluster.topic_id(name)) {
            // DIFFERS: if a share group's first initialization of a topic is interrupted, Kafka 4.4.0 repeats it with
            // the start offset 0. Zwirn still applies `share.auto.offset.reset`.
            let start_offset = if self.partitions.starts_at_beginning(topic) { Offset::ZERO } else { Offset::NONE };
            let partitions =
                (0..cluster.partition_count(topic).unwrap_or(0)).map(|partition| PartitionKey::new(topic, partition));
            let is_missing = |key: &PartitionKey| {
                !self.partitions.initialized.has(key.topic_id, key.partition) && !self.initializers.contains_key(key)
            };
            offsets.extend(partitions.filter(is_missing).map(|key| (key, start_offset)));
        }
        (!offsets.is_empty()).then(|| self.begin_initialization(offsets, Purpose::Subscribe, cluster, cx))
    }

    /// Handles AlterShareGroupOffsets for an empty group. `may_read` authorizes a topic.
    pub fn alter_offsets(
        &mut self,
        request: &AlterShareGroupOffsetsRequest<'_>,
        may_read: &dyn Fn(&str) -> bool,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        let mut offsets = BTreeMap::new();
        let topics = request.topics.iter().map(|topic| validate_altered(topic, may_read, cluster, &mut offsets));
        let mut topics: Vec<_> = topics.collect();
        topics.sort_by_key(|(is_accepted, _)| *is_accepted);
        let responses = topics.into_iter().map(|(_, topic)| topic).collect();
        let response = AlterShareGroupOffsetsResponse { responses, ..Default::default() };
        if offsets.is_empty() {
            return Progress::Respond(Response::AlterShareOffsets(response));
        }
        self.check_first(offsets, Purpose::AlterOffsets(response), cluster, cx)
    }

    /// `offsets` has all partitions that the purpose changes.
    fn check_first(
        &mut self,
        offsets: BTreeMap<PartitionKey, Offset>,
        purpose: Purpose,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        if !cluster.has_dead_letter_topic(&self.id) {
            return self.replace_state(offsets, purpose, cluster, cx);
        }
        let requests = offsets.keys().map(|key| (*key, StateRequest::ReadSummary)).collect();
        let check = self.begin(requests, Purpose::Check(Box::new(purpose), offsets), false, cluster, cx);
        Progress::Respond(Response::ShareOperation(Box::new(check)))
    }

    fn replace_state(
        &mut self,
        offsets: BTreeMap<PartitionKey, Offset>,
        purpose: Purpose,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        if !matches!(purpose, Purpose::AlterOffsets(_)) {
            return self.begin_deletion(offsets.into_keys(), purpose, cluster, cx);
        }
        // DIFFERS: AlterShareGroupOffsets raises the group epoch if it resets existing state, so that the new state
        // epoch fences a leader that still has the old state (KAFKA-20910). Kafka 4.4.0 keeps the epoch.
        self.must_fence |= offsets.keys().any(|key| {
            self.partitions.initialized.has(key.topic_id, key.partition)
                || self.partitions.initializing.has(key.topic_id, key.partition)
        });
        let operation = self.begin_initialization(offsets, purpose, cluster, cx);
        self.write(cx);
        Progress::Respond(Response::ShareOperation(Box::new(operation)))
    }

    /// The state epoch is the group epoch.
    fn begin_initialization(
        &mut self,
        offsets: BTreeMap<PartitionKey, Offset>,
        purpose: Purpose,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> StateOperation {
        if std::mem::take(&mut self.must_fence) {
            self.bump_epoch(self.metadata_hash);
        }
        let StatePartitions { initializing, initialized, deleting, .. } = &self.partitions;
        let replaces_state = offsets
            .keys()
            .any(|key| initialized.has(key.topic_id, key.partition) || deleting.contains_key(&key.topic_id));
        let request = |(key, start_offset): (&PartitionKey, &Offset)| {
            let is_repeated = purpose == Purpose::Subscribe && initializing.has(key.topic_id, key.partition);
            let (state_epoch, after_epoch) = (self.epoch, LeaderEpoch::NONE);
            (*key, StateRequest::Initialize { state_epoch, start_offset: *start_offset, after_epoch, is_repeated })
        };
        let (requests, mut next) = (offsets.iter().map(request).collect(), self.partitions.clone());
        for key in offsets.keys() {
            next.initializing.insert(key.topic_id, cluster.topic_name(key.topic_id).unwrap_or_default(), key.partition);
            next.deleting.remove(&key.topic_id);
        }
        self.set_partitions(next);
        let operation = self.begin(requests, purpose, replaces_state, cluster, cx);
        self.initializers.extend(operation.requests.keys().map(|key| (*key, operation.id)));
        operation
    }

    /// Handles DeleteShareGroupOffsets for an empty group. `may_read` authorizes a topic.
    pub fn delete_offsets(
        &mut self,
        request: &DeleteShareGroupOffsetsRequest<'_>,
        may_read: &dyn Fn(&str) -> bool,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        let has_state = |id| self.partitions.initialized.has_topic(id) || self.partitions.deleting.contains_key(&id);
        let (mut responses, mut topics) = (Vec::new(), BTreeSet::new());
        for name in request.topics.iter().map(|topic| topic.topic_name.as_ref()) {
            let (topic_id, code, message) = match cluster.topic_id(name) {
                _ if !may_read(name) => (Uuid::ZERO, ErrorCode::TopicAuthorizationFailed, None),
                Some(id) if has_state(id) => (id, ErrorCode::None, None),
                Some(_) => {
                    (Uuid::ZERO, ErrorCode::UnknownTopicOrPartition, Some("There is no offset information to delete."))
                }
                None => (Uuid::ZERO, ErrorCode::UnknownTopicOrPartition, None),
            };
            if code != ErrorCode::None || topics.insert(topic_id) {
                responses.push(DeleteShareGroupOffsetsResponseTopic {
                    topic_name: name.to_owned().into(),
                    topic_id,
                    error_code: code.into(),
                    error_message: message.or(error_message(code)).map(Into::into),
                    ..Default::default()
                });
            }
        }
        // Kafka lists the denied topics first and the unknown ones last.
        let denied = ErrorCode::TopicAuthorizationFailed as i16;
        responses.sort_by_key(|topic| (topic.error_code != denied, topic.error_code));
        let response = DeleteShareGroupOffsetsResponse { responses, ..Default::default() };
        match topics.is_empty() {
            true => Progress::Respond(Response::DeleteShareOffsets(response)),
            false => self.check_first(all_partitions(topics, cluster), Purpose::DeleteOffsets(response), cluster, cx),
        }
    }

    /// Handles DeleteGroups for an empty group.
    pub fn delete(&mut self, cluster: &dyn ClusterView, cx: &mut Context) -> Progress {
        let StatePartitions { initializing, initialized, deleting, .. } = &self.partitions;
        let topics = initializing.0.keys().chain(initialized.0.keys()).chain(deleting.keys()).copied();
        // The share coordinators delete the state of deleted topics by themselves.
        let topics: BTreeSet<Uuid> = topics.filter(|topic| cluster.topic_name(*topic).is_some()).collect();
        match topics.is_empty() {
            true => Progress::DeleteGroup,
            false => self.check_first(all_partitions(topics, cluster), Purpose::DeleteGroup, cluster, cx),
        }
    }

    fn begin_deletion(
        &mut self,
        partitions: impl Iterator<Item = PartitionKey>,
        purpose: Purpose,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        let (mut next, requests) =
            (self.partitions.clone(), BTreeMap::from_iter(partitions.map(|key| (key, StateRequest::Delete))));
        for topic in BTreeSet::from_iter(requests.keys().map(|key| key.topic_id)) {
            next.initializing.0.remove(&topic);
            next.initialized.0.remove(&topic);
            next.newer_topics.remove(&topic);
            next.deleting.insert(topic, cluster.topic_name(topic).unwrap_or_default().to_owned());
        }
        self.set_partitions(next);
        self.write(cx);
        Progress::Respond(Response::ShareOperation(Box::new(self.begin(requests, purpose, true, cluster, cx))))
    }

    fn begin(
        &mut self,
        requests: BTreeMap<PartitionKey, StateRequest>,
        purpose: Purpose,
        replaces_state: bool,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> StateOperation {
        let id = cx.random_id();
        self.operations.insert(id);
        let topics: BTreeSet<Uuid> = requests.keys().map(|key| key.topic_id).collect();
        let topic_names =
            topics.into_iter().filter_map(|topic| Some((topic, cluster.topic_name(topic)?.to_owned()))).collect();
        StateOperation {
            group: self.id.clone(),
            load: cx.share_load.add(cx.sender.key, requests.len()),
            requests,
            topic_names,
            failures: BTreeMap::new(),
            replaces_state,
            id,
            purpose,
        }
    }

    /// Records the results of an operation whose requests have all ended.
    pub fn finish(&mut self, mut operation: StateOperation, cluster: &dyn ClusterView, cx: &mut Context) -> Progress {
        self.operations.remove(&operation.id);
        self.record_results(&operation, cluster);
        self.write(cx);
        let purpose = std::mem::replace(&mut operation.purpose, Purpose::Subscribe);
        self.conclude(purpose, operation, cluster, cx)
    }

    fn conclude(
        &mut self,
        purpose: Purpose,
        mut operation: StateOperation,
        cluster: &dyn ClusterView,
        cx: &mut Context,
    ) -> Progress {
        match purpose {
            Purpose::Check(purpose, offsets) => {
                let joined = (!self.is_empty()).then_some(ErrorCode::NonEmptyGroup);
                let Some(code) = operation.failures.values().next().copied().or(joined) else {
                    return self.replace_state(offsets, *purpose, cluster, cx);
                };
                operation.failures = offsets.into_keys().map(|key| (key, code)).collect();
                self.conclude(*purpose, operation, cluster, cx)
            }
            Purpose::Subscribe => {
                if let Some(code) = operation.failures.values().next() {
                    let error = code.name();
                    tracing::warn!(group = self.id, error, "share partitions cannot be initialized; retrying");
                }
                Progress::Nothing
            }
            Purpose::AlterOffsets(mut response) => {
                for topic in &mut response.responses {
                    for partition in &mut topic.partitions {
                        if let Some(code) =
                            operation.failures.get(&PartitionKey::new(topic.topic_id, partition.partition_index))
                        {
                            partition.error_code = for_client(*code).into();
                            partition.error_message = error_message(*code).map(Into::into);
                        }
                    }
                }
                Progress::Respond(Response::AlterShareOffsets(response))
            }
            Purpose::DeleteOffsets(mut response) => {
                for topic in &mut response.responses {
                    if let Some(code) = operation.failure_of(topic.topic_id) {
                        (topic.error_code, topic.error_message) =
                            (for_client(code).into(), error_message(code).map(Into::into));
                    }
                }
                Progress::Respond(Response::DeleteShareOffsets(response))
            }
            Purpose::DeleteGroup => match operation.failures.values().next() {
                Some(code) => Progress::Respond(Response::Deleted(for_client(*code))),
                None if !self.is_empty() => Progress::Respond(Response::Deleted(ErrorCode::NonEmptyGroup)),
                // Another request may have created state in the meantime.
                None => self.delete(cluster, cx),
            },
        }
    }

    fn record_results(&mut self, operation: &StateOperation, cluster: &dyn ClusterView) {
        let mut next = self.partitions.clone();
        for (key, request) in &operation.requests {
            let is_topic_done = operation.failure_of(key.topic_id).is_none();
            if *request == StateRequest::Delete && is_topic_done {
                next.deleting.remove(&key.topic_id);
            }
            if self.initializers.get(key) != Some(&operation.id) {
                continue;
            }
            self.initializers.remove(key);
            // A new subscription succeeds for a whole topic, because the others would count as added partitions. A
            // partition that fails stays initializing: its state may exist, and a deletion must find it.
            let is_done = match operation.purpose {
                Purpose::Subscribe => is_topic_done,
                _ => !operation.failures.contains_key(key),
            };
            if let Some(name) = cluster.topic_name(key.topic_id).filter(|_| is_done) {
                next.initializing.remove(key.topic_id, key.partition);
                next.initialized.insert(key.topic_id, name, key.partition);
                next.newer_topics.remove(&key.topic_id);
            } else {
                (self.must_fence, self.checked_topics_version) = (true, None);
            }
        }
        self.set_partitions(next);
    }

    /// The topics that have state, or are getting or losing it.
    pub fn topic_ids(&self) -> Vec<Uuid> {
        let StatePartitions { initializing, initialized, deleting, .. } = &self.partitions;
        initializing.0.keys().chain(initialized.0.keys()).chain(deleting.keys()).copied().collect()
    }

    /// Forgets deleted topics. The share coordinators delete their state by themselves.
    pub fn on_topics_deleted(&mut self, topics: &BTreeSet<Uuid>, cx: &mut Context) {
        let mut next = self.partitions.clone();
        next.initializing.0.retain(|topic, _| !topics.contains(topic));
        next.initialized.0.retain(|topic, _| !topics.contains(topic));
        next.deleting.retain(|topic, _| !topics.contains(topic));
        next.newer_topics.retain(|topic| !topics.contains(topic));
        self.set_partitions(next);
        self.write(cx);
    }

    fn set_partitions(&mut self, next: StatePartitions) {
        if next != self.partitions {
            self.change(Change::StatePartitions(Some(next)));
        }
    }
}

/// The record has no partitions for a topic that is being deleted, so a deletion covers all of them.
fn all_partitions(topics: BTreeSet<Uuid>, cluster: &dyn ClusterView) -> BTreeMap<PartitionKey, Offset> {
    let of_topic = |topic| (0..cluster.partition_count(topic).unwrap_or(0)).map(move |at| PartitionKey::new(topic, at));
    topics.into_iter().flat_map(of_topic).map(|key| (key, Offset::NONE)).collect()
}

/// The leader is writing the dead letters, so the client may try again.
fn for_client(code: ErrorCode) -> ErrorCode {
    if code == HAS_DEAD_LETTERS { ErrorCode::CoordinatorNotAvailable } else { code }
}

/// Adds the topic's valid partitions to `offsets`. Returns whether the topic is accepted, and its part of the response.
fn validate_altered(
    topic: &AlterShareGroupOffsetsRequestTopic<'_>,
    may_read: &dyn Fn(&str) -> bool,
    cluster: &dyn ClusterView,
    offsets: &mut BTreeMap<PartitionKey, Offset>,
) -> (bool, AlterShareGroupOffsetsResponseTopic<'static>) {
    let is_allowed = may_read(&topic.topic_name);
    let known = cluster.topic_id(&topic.topic_name).filter(|_| is_allowed);
    let (topic_id, count) = known.map_or((Uuid::ZERO, 0), |id| (id, cluster.partition_count(id).unwrap_or(0)));
    let partitions = topic.partitions.iter().map(|partition| {
        let partition_index = partition.partition_index;
        let code = match partition_index {
            _ if !is_allowed => ErrorCode::TopicAuthorizationFailed,
            ..0 if known.is_some() => ErrorCode::InvalidRequest,
            _ if !(0..count).contains(&partition_index) => ErrorCode::UnknownTopicOrPartition,
            _ => {
                offsets.insert(PartitionKey::new(topic_id, partition_index), Offset(partition.start_offset));
                ErrorCode::None
            }
        };
        let (error_code, error_message) = (code.into(), error_message(code).map(Into::into));
        AlterShareGroupOffsetsResponsePartition { partition_index, error_code, error_message, ..Default::default() }
    });
    let (topic_name, partitions) = (topic.topic_name.to_string().into(), partitions.collect());
    let response = AlterShareGroupOffsetsResponseTopic { topic_name, topic_id, partitions, ..Default::default() };
    (known.is_some(), response)
}
