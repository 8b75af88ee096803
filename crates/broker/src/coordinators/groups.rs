//! Connects the group shards to the runtime and turns their results into responses.

use std::collections::BTreeMap;

use coordinator::{Assignor, GroupConfig, GroupShard, MigrationPolicy, OFFSETS_TOPIC, PlantedGroupFaults};
use coordinator::{ID_BYTES_MAX, RegexQuery, Response, Sender, Token, partition_of};
use metadata::MetadataDelta;
use metadata::config::NodeConfig;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::delete_groups_response::DeletableGroupResult;
use protocol::messages::{
    DeleteGroupsResponse, JoinGroupResponse, SyncGroupResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use protocol::records::Compression;
use protocol::wire::Uuid;

use super::conditions::to_event;
use super::memory::StateKind;
use super::runtime::{Completion, Runtime};
use super::{Coordinators, OffsetChange, Outcome};
use crate::gateway::{Context, ReplyTo, UNCOUNTED_BYTES};
use crate::planted::PlantedRuntimeFaults;
use crate::replicas::Replicas;
use crate::world::World;

/// A small request can write a large record or get a large assignment. A client must retry while this much of them waits for replication.
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// One DeleteGroups request deletes groups until they had this many offsets. The client retries the others.
const DELETED_OFFSETS_MAX: usize = 20_000;

pub(crate) struct Waiting {
    reply: ReplyTo,
    /// The request body. An error response repeats parts of it.
    body: Vec<u8>,
    /// For one group of a DeleteGroups request: the id of the request and the group's index in it.
    delete: Option<(u64, usize)>,
    /// The offsets that an operator's request replaces.
    pub(super) change: Option<Box<OffsetChange>>,
}

struct PendingDelete {
    reply: ReplyTo,
    results: Vec<DeletableGroupResult<'static>>,
    left: usize,
}

/// Invariant: a pending DeleteGroups request waits for exactly `left` groups.
pub(crate) struct Groups {
    config: GroupConfig,
    pub runtime: Runtime<GroupShard, Waiting>,
    /// `group.share.initialize.retry.interval.ms`
    pub share_initialize_retry_ms: i64,
    delete_next: u64,
    deletes: BTreeMap<u64, PendingDelete>,
}

impl Groups {
    pub fn new(config: &NodeConfig, planted: PlantedGroupFaults, runtime: PlantedRuntimeFaults) -> Self {
        let mut runtime = Runtime::new(runtime);
        let codec = i8::try_from(config.offsets_topic_compression_codec).unwrap_or(0);
        runtime.compression = Compression::from_id(codec).unwrap_or(Compression::None);
        let share_initialize_retry_ms = config.group_share_initialize_retry_interval_ms;
        let config = GroupConfig {
            session_timeout_min_ms: config.group_min_session_timeout_ms,
            session_timeout_max_ms: config.group_max_session_timeout_ms,
            initial_rebalance_delay_ms: config.group_initial_rebalance_delay_ms,
            size_max: usize::try_from(config.group_max_size).unwrap_or(usize::MAX),
            metadata_units_max: usize::try_from(config.offset_metadata_max_bytes).unwrap_or(0),
            commit_timeout_ms: config.offsets_commit_timeout_ms,
            retention_ms: i64::from(config.offsets_retention_minutes).saturating_mul(60_000),
            retention_check_ms: config.offsets_retention_check_interval_ms.max(1),
            consumer_size_max: usize::try_from(config.group_consumer_max_size).unwrap_or(usize::MAX),
            streams_size_max: usize::try_from(config.group_streams_max_size).unwrap_or(usize::MAX),
            assignors: assignors(&config.group_consumer_assignors),
            migration: MigrationPolicy::from_name(&config.group_consumer_migration_policy)
                .unwrap_or(MigrationPolicy::Bidirectional),
            regex_refresh_ms: config.group_consumer_regex_refresh_interval_ms,
            share_size_max: usize::try_from(config.group_share_max_size).unwrap_or(usize::MAX),
            planted,
        };
        Self { config, runtime, share_initialize_retry_ms, delete_next: 0, deletes: BTreeMap::new() }
    }

    pub fn check(&self) {
        self.runtime.check();
        assert!(self.deletes.values().all(|delete| delete.left > 0), "a finished DeleteGroups request is answered");
    }
}

/// Resolves the built-in assignors by short name or by Kafka's class name. Custom Java classes are not supported.
fn assignors(names: &[String]) -> [Option<Assignor>; 2] {
    let short = |name: &str| match name.rsplit('.').next().unwrap_or(name) {
        "UniformAssignor" => Some(Assignor::Uniform),
        "RangeAssignor" => Some(Assignor::Range),
        name => Assignor::from_name(name),
    };
    let mut known = names.iter().filter_map(|name| {
        let assignor = short(name);
        if assignor.is_none() {
            tracing::warn!(name, "group.consumer.assignors: ignoring an unknown assignor");
        }
        assignor
    });
    [known.next(), known.next()]
}

impl Coordinators {
    /// Returns the partition that holds a group. The topic need not exist yet, because a transaction can add the group
    /// before any client has looked for its coordinator.
    pub fn group_partition(&self, group: &str, world: &World<'_>) -> i32 {
        let topic = world.image.topic(OFFSETS_TOPIC);
        let known = topic.map(|topic| topic.partition_count());
        partition_of(group, known.unwrap_or(world.config.offsets_topic_num_partitions))
    }

    pub fn group_shard(&mut self, group: &str, world: &World<'_>) -> Result<&mut GroupShard, ErrorCode> {
        let partition = self.group_partition(group, world);
        self.groups.runtime.serving(partition)
    }

    /// Returns all group shards, or an error if one is still loading.
    pub fn group_shards(&self) -> Result<Vec<&GroupShard>, ErrorCode> {
        self.groups.runtime.all_serving()
    }

    pub fn serving_groups(&self) -> impl Iterator<Item = &GroupShard> {
        self.groups.runtime.loaded_shards()
    }

    /// Returns a shard and a token for a request whose response arrives as an [`Outcome`].
    pub fn group_call(
        &mut self,
        group: &str,
        reply: ReplyTo,
        body: &[u8],
        world: &World<'_>,
    ) -> Result<(&mut GroupShard, Token), ErrorCode> {
        let partition = self.group_partition(group, world);
        if group.len() > ID_BYTES_MAX && !self.groups.runtime.serving(partition)?.has_group(group) {
            return Err(ErrorCode::InvalidGroupId);
        }
        let sender = self.note_group_call(partition);
        // A refusal of these two would begin another rebalance or delay one, so they have a reserve.
        let has_reserve = matches!(reply.key, ApiKey::SyncGroup | ApiKey::LeaveGroup);
        if self.uncommitted_bytes_of(sender) > UNCOMMITTED_BYTES_MAX * if has_reserve { 4 } else { 1 } {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let waiting = Waiting { reply, body: body.to_vec(), delete: None, change: None };
        let (shard, token) = self.groups.runtime.call(partition, waiting).map_err(|(_, code)| code)?;
        // The gateway counts larger requests by itself.
        shard.set_sender(Sender { request_bytes: body.len().min(UNCOUNTED_BYTES), ..sender });
        Ok((shard, token))
    }

    fn uncommitted_bytes_of(&self, sender: Sender) -> usize {
        self.serving_groups().map(|shard| shard.uncommitted_bytes_of(sender.key)).sum()
    }

    /// Works like [`Coordinators::group_call`], but rejects an empty group id. Only offset requests may use one.
    pub fn member_call(
        &mut self,
        group: &str,
        reply: ReplyTo,
        body: &[u8],
        world: &World<'_>,
    ) -> Result<(&mut GroupShard, Token), ErrorCode> {
        if group.is_empty() {
            return Err(ErrorCode::InvalidGroupId);
        }
        self.group_call(group, reply, body, world)
    }

    /// Has the change recorded for `zwirn why` when the request with this token ends.
    pub fn track_change(&mut self, token: Token, change: Box<OffsetChange>) {
        if let Some(waiting) = self.groups.runtime.waiter_mut(token) {
            waiting.change = Some(change);
        }
    }

    /// Applies the current value of `transaction.partition.verification.enable`.
    pub fn set_verifies(&mut self, verifies: bool) {
        self.groups.runtime.verifies = verifies;
    }

    /// Tells the shards about created, deleted or changed topics.
    pub fn on_topics_changed(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        let has_new = delta.everything || !delta.topics_created.is_empty();
        let changed =
            has_new || !(delta.topics_deleted.is_empty() && delta.partitions.is_empty() && delta.brokers.is_empty());
        if !changed {
            return;
        }
        self.on_share_topics_changed(delta, world);
        let deleted: BTreeMap<String, Uuid> =
            delta.topics_deleted.iter().map(|(id, topic)| (topic.name.clone(), *id)).collect();
        self.groups.runtime.for_each_loaded(|shard| {
            shard.on_topics_changed(has_new, world);
            if !deleted.is_empty() {
                shard.on_topics_deleted(&deleted);
            }
        });
    }

    /// Handles DeleteGroups. The groups in `denied` get an authorization error in the same response.
    pub fn delete_groups(&mut self, cx: &Context, names: Vec<String>, denied: Vec<String>, world: &World<'_>) {
        let (reply, by) = (cx.reply, cx.requester_name());
        let id = self.groups.delete_next;
        self.groups.delete_next += 1;
        let mut results = Vec::with_capacity(names.len());
        let (mut sender, mut left) = (self.sender(), 0);
        let (mut must_wait, mut has_changed, mut offsets) = (false, true, 0);
        for (index, name) in names.into_iter().enumerate() {
            let partition = self.group_partition(&name, world);
            // Both checks visit all shards.
            if std::mem::take(&mut has_changed) {
                sender.may_operate = sender.may_operate && self.has_share_room(sender.key);
                must_wait = self.uncommitted_bytes_of(sender) > UNCOMMITTED_BYTES_MAX;
            }
            let shard = self.groups.runtime.peek(partition);
            let code = if must_wait || offsets >= DELETED_OFFSETS_MAX {
                ErrorCode::CoordinatorLoadInProgress
            } else if shard.is_some_and(|shard| shard.lacks_group(&name)) {
                ErrorCode::GroupIdNotFound
            } else {
                let change = shard.and_then(|shard| OffsetChange::of_group_deletion(&name, shard, &by));
                offsets += change.as_ref().map_or(0, |change| change.partition_count());
                offsets += shard.map_or(0, |shard| shard.pending_offset_count(&name));
                let waiting = Waiting { reply, body: Vec::new(), delete: Some((id, index)), change };
                match self.groups.runtime.call(partition, waiting) {
                    Ok((shard, token)) => {
                        shard.set_sender(sender);
                        has_changed = shard.has_group(&name);
                        shard.delete(&name, world, token);
                        left += 1;
                        ErrorCode::None
                    }
                    Err((_, code)) => code,
                }
            };
            results.push(DeletableGroupResult { group_id: name.into(), error_code: code.into(), ..Default::default() });
        }
        results.extend(denied.into_iter().map(|name| DeletableGroupResult {
            group_id: name.into(),
            error_code: ErrorCode::GroupAuthorizationFailed.into(),
            ..Default::default()
        }));
        if left == 0 {
            return self.respond(reply, &DeleteGroupsResponse { results, ..Default::default() });
        }
        self.groups.deletes.insert(id, PendingDelete { reply, results, left });
    }

    /// Returns whether it did any work.
    pub(super) fn drive_groups(&mut self, replicas: &mut Replicas, world: &World<'_>) -> bool {
        let topic = world.image.topic_ids.get(OFFSETS_TOPIC).copied();
        // Offsets stay for as much longer as this broker's clock may be ahead.
        let retention_ms = i64::from(world.config.offsets_retention_minutes) * 60_000;
        let retention_ms =
            retention_ms + world.now.wall_ms - replicas.expiry_clock().now_for(retention_ms, world.now).wall_ms;
        if std::mem::replace(&mut self.groups.config.retention_ms, retention_ms) != retention_ms {
            self.groups.runtime.shards_mut().for_each(|shard| shard.set_offsets_retention(retention_ms));
        }
        self.maybe_shed_overdue_offsets(world);
        let (config, rng) = (self.groups.config, &mut self.rng);
        let mut make = |_epoch: i32| GroupShard::new(config, rng.u64(..), world.now);
        let busy = self.groups.runtime.drive(topic, replicas, &mut make, world, world.now);
        while let Some(partition) = self.groups.runtime.take_loaded() {
            let was_deleted = |id| metadata::is_topic_deleted(world.image, id);
            self.groups
                .runtime
                .serving(partition)
                .into_iter()
                .for_each(|shard| shard.forget_deleted_topics(was_deleted));
        }
        let events = self.groups.runtime.take_events().into_iter();
        self.outcomes.extend(events.map(|event| Outcome::Event(to_event(event))));
        self.memory.apply(StateKind::Group, self.groups.runtime.take_resizes());
        self.answer_groups(world);
        busy
    }

    /// Hands the worker the regular expressions that the request has found due. They match only the topics that its client may describe.
    pub fn match_regexes(&mut self, group: &str, cx: &Context, world: &World<'_>) {
        for query in self.group_shard(group, world).map(GroupShard::take_regex_queries).unwrap_or_default() {
            self.outcomes.push(Outcome::MatchRegex(Box::new(query), cx.requester()));
        }
    }

    pub fn on_regex_matched(&mut self, query: &RegexQuery, topics: Option<Vec<String>>, world: &World<'_>) {
        if let Ok(shard) = self.group_shard(&query.group, world) {
            shard.on_regex_matched(query, topics);
        }
    }

    pub fn on_regex_dropped(&mut self, query: &RegexQuery, world: &World<'_>) {
        if let Ok(shard) = self.group_shard(&query.group, world) {
            shard.on_regex_dropped(query);
        }
    }

    pub(super) fn answer_groups(&mut self, world: &World<'_>) {
        for completion in self.groups.runtime.take_completions() {
            match completion {
                Completion::Answered(waiting, response) => self.on_group_response(waiting, response, world),
                Completion::Refused(waiting, code) => self.refuse_waiting(waiting, code),
            }
        }
    }

    pub(super) fn refuse_waiting(&mut self, waiting: Waiting, code: ErrorCode) {
        if let Some(change) = waiting.change {
            self.outcomes.extend(change.into_events(false).into_iter().map(Outcome::Event));
        }
        match waiting.delete {
            Some(place) => self.on_group_deleted(place, code),
            None => self.outcomes.push(Outcome::Refuse(waiting.reply, waiting.body, code)),
        }
    }

    fn on_group_response(&mut self, mut waiting: Waiting, response: Response, world: &World<'_>) {
        let reply = waiting.reply;
        if let Some(change) = waiting.change.take_if(|_| !matches!(response, Response::ShareOperation(_))) {
            self.outcomes.extend(change.on_response(&response).into_iter().map(Outcome::Event));
        }
        match response {
            Response::Join(mut response) => {
                if reply.version < JoinGroupResponse::PROTOCOL_NAME_NULLABLE_SINCE {
                    response.protocol_name.get_or_insert("".into());
                    response.protocol_type = None;
                }
                self.respond(reply, &response);
            }
            Response::Sync(mut response) => {
                if reply.version < SyncGroupResponse::PROTOCOL_TYPE_SINCE {
                    response.protocol_type = None;
                    response.protocol_name = None;
                }
                self.respond(reply, &response);
            }
            Response::Leave(response) => self.respond(reply, &response),
            Response::OffsetCommit(response) => self.respond(reply, &response),
            Response::OffsetDelete(response) => self.respond(reply, &response),
            Response::TxnOffsetCommit(response) => self.respond(reply, &for_version(reply.version, response)),
            Response::ConsumerHeartbeat(response) => self.respond(reply, &response),
            Response::StreamsHeartbeat(response) => self.respond(reply, &*response),
            Response::Deleted(code) => {
                if let Some(place) = waiting.delete {
                    self.on_group_deleted(place, code);
                }
            }
            Response::ShareHeartbeat(heartbeat) => self.on_share_heartbeat(reply, *heartbeat, world),
            Response::AlterShareOffsets(response) => self.respond(reply, &response),
            Response::DeleteShareOffsets(response) => self.respond(reply, &response),
            Response::ShareOperation(operation) => self.start_operation(*operation, Some(waiting)),
        }
    }

    fn on_group_deleted(&mut self, (id, index): (u64, usize), code: ErrorCode) {
        let Some(deleting) = self.groups.deletes.get_mut(&id) else { return };
        if let Some(result) = deleting.results.get_mut(index) {
            result.error_code = code.into();
        }
        deleting.left -= 1;
        if deleting.left == 0 {
            let Some(done) = self.groups.deletes.remove(&id) else { return };
            self.respond(done.reply, &DeleteGroupsResponse { results: done.results, ..Default::default() });
        }
    }
}

/// Adapts a TxnOffsetCommit response to the error codes that clients of this version understand (KAFKA-7296).
pub(crate) fn for_version(version: i16, mut response: TxnOffsetCommitResponse<'_>) -> TxnOffsetCommitResponse<'_> {
    if version < TxnOffsetCommitRequest::COORDINATOR_LOAD_IN_PROGRESS_SINCE {
        for p in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if p.error_code == ErrorCode::CoordinatorLoadInProgress as i16 {
                p.error_code = ErrorCode::CoordinatorNotAvailable.into();
            }
        }
    }
    response
}
