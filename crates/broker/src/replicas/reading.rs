//! What a fetch gets: whether there is enough for an answer, and what is read for it.

use metadata::MetadataImage;
use metadata::image::Topic;
use protocol::error::ErrorCode;
use protocol::messages::FetchResponse;
use protocol::messages::fetch_request::FetchTopic;
use protocol::messages::fetch_response::{
    AbortedTransaction, EpochEndOffset, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
};
use protocol::wire::{Records, Uuid};
use replication::{Isolation, Partition, PartitionKey, ReadFailure, ReadRequest, ReadResult, Reader, SessionEntry};
use security::acl::{Operation, ResourceType};

use super::purgatory::{FetchSource, FetchWait};
use super::throttles::Throttles;
use super::{Outcome, Replica, Replicas, World};
use crate::authorization::Rights;
use crate::effect::Region;
use crate::topics::{LeaderHint, leader_hint};

/// Ranges up to this size are copied into the frame: cheaper than a system call of their own.
const COPY_BYTES_MAX: u32 = 16 << 10;

#[derive(Default)]
pub(crate) struct FetchAnswer {
    pub response: FetchResponse<'static>,
    /// Where the bytes of its external records are.
    pub regions: Vec<Region>,
    pub bytes: u64,
    /// For each partition in the answer its topic, its bytes, and whether it has failed.
    pub read: Vec<(Uuid, usize, bool)>,
}

#[derive(Default)]
struct Reading<'l> {
    /// The name of the one that the reader came by.
    listener: &'l str,
    left: u32,
    has_data: bool,
    regions: Vec<Region>,
    topics: Vec<FetchableTopicResponse<'static>>,
    endpoints: Vec<NodeEndpoint<'static>>,
    bytes: u64,
    /// Of `bytes`, those of partitions whose replication is throttled; whether the one just read is such.
    throttled_bytes: u64,
    is_throttled: bool,
    read: Vec<(Uuid, usize, bool)>,
    /// Partitions that have more to say, when their throttle or the size of an answer allows it.
    held_back: Vec<PartitionKey>,
}

impl Reading<'_> {
    fn add_hint(&mut self, hint: Option<LeaderHint>, data: &mut PartitionData<'static>) {
        let Some(hint) = hint else { return };
        data.current_leader =
            LeaderIdAndEpoch { leader_id: hint.leader, leader_epoch: hint.epoch, ..Default::default() };
        if self.endpoints.iter().all(|e| e.node_id != hint.leader) {
            self.endpoints.push(NodeEndpoint {
                node_id: hint.leader,
                host: hint.host.into(),
                port: hint.port,
                rack: hint.rack.map(Into::into),
                ..Default::default()
            });
        }
    }

    fn push(&mut self, key: PartitionKey, data: PartitionData<'static>) {
        match self.topics.last_mut().filter(|t| t.topic_id == key.0) {
            Some(topic) => topic.partitions.push(data),
            None => self.topics.push(FetchableTopicResponse {
                topic_id: key.0,
                partitions: vec![data],
                ..Default::default()
            }),
        }
    }
}

impl Replicas {
    /// Has a fetch wait for data, or gives it back if it is to be answered at once.
    pub fn begin_fetch(&mut self, wait: FetchWait, world: &World<'_>) -> Option<FetchWait> {
        if wait.deadline_ms <= world.now.mono_ms || self.has_enough(&wait, world) {
            return Some(wait);
        }
        self.fetches.add(wait);
        None
    }

    /// A partition that this fetch waits for changed: answers it if that was enough.
    pub(super) fn recheck_fetch(&mut self, id: u64, world: &World<'_>) {
        if self.fetches.is_cold(id) {
            return;
        }
        let Some(wait) = self.fetches.take(id) else { return };
        if self.has_enough(&wait, world) {
            self.fetches.untrack(id, &wait);
            self.outcomes.push(Outcome::Fetch(wait));
        } else {
            self.fetches.put_back(id, wait);
        }
    }

    /// Rule 25: enough bytes, or something that the reader must hear of.
    fn has_enough(&mut self, wait: &FetchWait, world: &World<'_>) -> bool {
        let session = wait.source.session(&mut self.sessions);
        let Some(session) = session else { return true };
        if session.is_empty() || session.missing().next().is_some() {
            return true;
        }
        let mut bytes = 0u64;
        let rights = wait.rights(world);
        for (key, entry) in session.ready() {
            let Some(replica) = self.all.get_mut(&key).filter(|_| may_read(&rights, world, key)) else { return true };
            if is_held_back(replica, wait.reader, &self.throttles) {
                continue;
            }
            if nearer_replica(world.image, world.config.node_id, &replica.partition, &entry, wait).is_some() {
                return true;
            }
            let request = read_request(&entry, wait.isolation, entry.bytes_max, false);
            bytes =
                bytes.saturating_add(replica.partition.readable_bytes(&request, wait.reader, wait.min_bytes.max(1)));
            if bytes >= wait.min_bytes.max(1) {
                return true;
            }
        }
        wait.min_bytes == 0
    }

    /// A follower that asked before this broker knew that it leads need not ask again.
    fn hear_of_follower(&mut self, key: PartitionKey, entry: &SessionEntry, wait: &FetchWait, world: &World<'_>) {
        if let Reader::Follower { id, broker_epoch } = wait.reader
            && self.all.get(&key).is_some_and(|replica| replica.partition.is_position_unknown(id))
        {
            let read = read_request(entry, wait.isolation, 0, false);
            self.note_fetch(key, &read, (id, entry.log_start), broker_epoch, world);
        }
    }

    /// The answer to a fetch, but for what its reader has to wait. `listener` is the name of the one that it came by.
    pub fn read(&mut self, wait: &FetchWait, listener: &str, world: &World<'_>) -> FetchAnswer {
        let mut answer = Reading { listener, left: wait.max_bytes, ..Reading::default() };
        let session_id = wait.session_id();
        let Some(session) = wait.source.session(&mut self.sessions) else {
            // The reader hears of that when it asks again.
            return FetchAnswer { response: FetchResponse { session_id, ..Default::default() }, ..Default::default() };
        };
        let missing: Vec<(String, i32)> = session.missing().map(|(name, p)| (name.to_owned(), p)).collect();
        let ready = session.ready();
        // What does not exist comes last.
        let exists = |(topic, number): &PartitionKey| {
            world.image.topics.get(topic).is_some_and(|topic| topic.partitions.contains_key(number))
        };
        let rights = wait.rights(world);
        let (ready, unknown): (Vec<_>, Vec<_>) = ready.into_iter().partition(|(key, _)| exists(key));
        for (key, entry) in ready.into_iter().chain(unknown) {
            if answer.left == 0 && answer.has_data && !wait.is_full {
                break;
            }
            let may_read = |topic: &Topic| rights.may(Operation::Read, ResourceType::Topic, &topic.name);
            let data = match rights.are_all() || world.image.topics.get(&key.0).is_none_or(may_read) {
                true => self.read_partition(key, &entry, wait, &mut answer, world),
                false => failed(key.1, ErrorCode::TopicAuthorizationFailed),
            };
            if data.error_code == 0 {
                self.hear_of_follower(key, &entry, wait, world);
            }
            let bytes = data.records.as_ref().map_or(0, Records::len);
            let has_records = bytes > 0;
            let has_news = has_records
                || data.error_code != 0
                || data.diverging_epoch.epoch >= 0
                || data.preferred_read_replica >= 0
                || data.high_watermark != entry.sent_high_watermark
                || data.log_start_offset != entry.sent_log_start;
            if let FetchSource::Session(id) = wait.source {
                if let Some(session) = self.sessions.get_mut(id) {
                    session.record_sent(key, data.high_watermark, data.log_start_offset);
                    // What was sent must be there to be sent again, until the reader moves on; errors too.
                    if has_records {
                        session.move_to_back(key);
                    } else if data.error_code == 0 && !answer.held_back.contains(&key) {
                        session.mark_idle(key);
                    }
                }
            }
            if has_news || wait.is_full {
                answer.read.push((key.0, bytes, data.error_code != 0));
                answer.push(key, data);
            }
        }
        let mut topics = std::mem::take(&mut answer.topics);
        if wait.reply.version < FetchTopic::TOPIC_ID_SINCE {
            self.name_topics(wait, &mut topics);
            topics.extend(missing.into_iter().map(|(name, partition)| {
                let code = match rights.may(Operation::Read, ResourceType::Topic, &name) {
                    true => ErrorCode::UnknownTopicOrPartition,
                    false => ErrorCode::TopicAuthorizationFailed,
                };
                let partitions = vec![failed(partition, code)];
                FetchableTopicResponse { topic: name.into(), partitions, ..Default::default() }
            }));
        }
        if answer.throttled_bytes > 0 {
            self.throttles.sent(answer.throttled_bytes, world.now);
        }
        let response =
            FetchResponse { session_id, responses: topics, node_endpoints: answer.endpoints, ..Default::default() };
        FetchAnswer { response, regions: answer.regions, bytes: answer.bytes, read: answer.read }
    }

    fn name_topics(&mut self, wait: &FetchWait, topics: &mut [FetchableTopicResponse<'static>]) {
        let session = wait.source.session(&mut self.sessions);
        for topic in topics {
            let name = session.and_then(|session| session.name_of(topic.topic_id)).unwrap_or_default();
            topic.topic = name.to_owned().into();
            topic.topic_id = Uuid::ZERO;
        }
    }

    fn read_partition(
        &mut self,
        key: PartitionKey,
        entry: &SessionEntry,
        wait: &FetchWait,
        answer: &mut Reading<'_>,
        world: &World<'_>,
    ) -> PartitionData<'static> {
        let by_id = wait.reply.version >= FetchTopic::TOPIC_ID_SINCE;
        let mut nearer = None;
        let outcome = match self.all.get_mut(&key) {
            None => Err(self.missing(key, by_id, world.image)),
            Some(_) if self.repairs.is_withdrawn(key) => Err(ErrorCode::NotLeaderOrFollower),
            Some(replica) => {
                nearer = nearer_replica(world.image, world.config.node_id, &replica.partition, entry, wait);
                let held_back = is_held_back(replica, wait.reader, &self.throttles) || nearer.is_some();
                if held_back {
                    answer.held_back.push(key);
                }
                answer.is_throttled = self.throttles.limits_leader() && replica.throttled.leading;
                let bytes_max = if held_back { 0 } else { entry.bytes_max.min(answer.left) };
                let request = read_request(entry, wait.isolation, bytes_max, !answer.has_data && !held_back);
                let read = replica.partition.read(&request, wait.reader);
                // What did not fit into this answer belongs into the next one, though the reader asks no more for it.
                let is_empty = read.as_ref().is_ok_and(|read| read.plan.is_none() && read.diverging.is_none());
                if is_empty && !held_back && replica.partition.readable_bytes(&request, wait.reader, 1) > 0 {
                    answer.held_back.push(key);
                }
                read.map_err(|error| match error {
                    ReadFailure::Code(code) => code,
                    ReadFailure::Storage(error) => {
                        self.failures.push(error);
                        ErrorCode::KafkaStorageError
                    }
                })
            }
        };
        match outcome {
            Ok(result) => {
                let read = self.partition_data(key.1, result, wait, answer);
                let read = read.map(|data| PartitionData { preferred_read_replica: nearer.unwrap_or(-1), ..data });
                read.unwrap_or_else(|error| {
                    let path = self.get(key).map(|p| p.log().dir().to_owned()).unwrap_or_default();
                    self.failures.push(storage::StorageError { path, error });
                    failed(key.1, ErrorCode::KafkaStorageError)
                })
            }
            Err(mut code) => {
                if code == ErrorCode::CorruptMessage {
                    self.check_damage(key, world);
                    // The reader will get the records from another replica.
                    code = if self.repairs.is_withdrawn(key) { ErrorCode::KafkaStorageError } else { code };
                }
                let mut data = failed(key.1, code);
                if world.image.partition(key.0, key.1).is_some() {
                    // Whatever the reader's isolation: there was a log, and it gave nothing.
                    data.aborted_transactions = None;
                }
                let hinted = matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch);
                if hinted && wait.reply.version >= FetchResponse::NODE_ENDPOINTS_SINCE {
                    answer.add_hint(leader_hint(world.image, key, answer.listener), &mut data);
                }
                data
            }
        }
    }

    fn partition_data(
        &mut self,
        index: i32,
        result: ReadResult,
        wait: &FetchWait,
        answer: &mut Reading<'_>,
    ) -> std::io::Result<PartitionData<'static>> {
        let mut data = PartitionData {
            partition_index: index,
            high_watermark: result.high_watermark,
            last_stable_offset: result.last_stable_offset,
            log_start_offset: result.log_start,
            records: Some(Records::EMPTY),
            ..Default::default()
        };
        if let Some(ends) = result.diverging {
            data.diverging_epoch =
                EpochEndOffset { epoch: ends.epoch, end_offset: ends.end_offset, ..Default::default() };
        }
        data.aborted_transactions = None;
        if wait.isolation == Isolation::Committed {
            let aborted = result.aborted.iter().map(|t| AbortedTransaction {
                producer_id: t.producer_id,
                first_offset: t.first_offset,
                ..Default::default()
            });
            data.aborted_transactions = Some(aborted.collect());
        }
        let Some(plan) = result.plan else { return Ok(data) };
        answer.has_data = true;
        answer.left = answer.left.saturating_sub(plan.len);
        answer.bytes += u64::from(plan.len);
        if answer.is_throttled {
            answer.throttled_bytes += u64::from(plan.len);
        }
        let is_long = plan.len > COPY_BYTES_MAX;
        data.records = Some(match plan.file.as_ref().filter(|file| is_long && file.raw_fd().is_some()) {
            None => Records::Inline(plan.bytes()?.into()),
            Some(file) => {
                let id = answer.regions.len() as u64;
                answer.regions.push(Region { file: file.clone(), at: plan.at, len: plan.len });
                Records::External { len: plan.len, id }
            }
        });
        Ok(data)
    }
}

pub(super) fn may_read(rights: &Rights<'_>, world: &World<'_>, (topic, _): PartitionKey) -> bool {
    let may_read = |topic: &Topic| rights.may_quietly(Operation::Read, ResourceType::Topic, &topic.name);
    rights.are_all() || world.image.topics.get(&topic).is_none_or(may_read)
}

/// KIP-73: a follower that is not in sync gets nothing of a throttled partition while the throttle is exceeded.
pub(super) fn is_held_back(replica: &Replica, reader: Reader, throttles: &Throttles) -> bool {
    let Reader::Follower { id, .. } = reader else { return false };
    throttles.leader_is_exceeded() && replica.throttled.leading && !replica.partition.state().isr.contains(&id)
}

/// Where the consumer should read instead: a replica in its rack, unless this one is there itself.
fn nearer_replica(
    image: &MetadataImage,
    own_id: i32,
    partition: &Partition,
    entry: &SessionEntry,
    wait: &FetchWait,
) -> Option<i32> {
    let rack = wait.rack.as_deref()?;
    let is_near = |id| image.brokers.get(&id).is_some_and(|b| !b.fenced && b.rack.as_deref() == Some(rack));
    if is_near(own_id) { None } else { partition.nearest_follower(entry.offset, is_near) }
}

fn read_request(entry: &SessionEntry, isolation: Isolation, bytes_max: u32, whole_first: bool) -> ReadRequest {
    ReadRequest {
        offset: entry.offset,
        bytes_max,
        whole_first,
        isolation,
        leader_epoch: entry.leader_epoch,
        last_fetched_epoch: entry.last_fetched_epoch,
    }
}

fn failed(index: i32, code: ErrorCode) -> PartitionData<'static> {
    PartitionData {
        partition_index: index,
        error_code: code.into(),
        high_watermark: -1,
        last_stable_offset: -1,
        log_start_offset: -1,
        records: Some(Records::EMPTY),
        ..Default::default()
    }
}
