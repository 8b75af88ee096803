//! A slow or throttled worker with a group and a topic of its own. It runs before the faults begin, so every partition must get its
//! turn and no record may come twice.
//!
//! One partition gets a record before each poll. The others have a backlog in closed segments: one of small batches, and one of
//! batches that exceed a fetch's byte limit.

use std::collections::BTreeMap;

use coordinator::share_partition::AcknowledgeType;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use protocol::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::share_acknowledge_request::{AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch};
use protocol::messages::share_fetch_request::{FetchPartition, FetchTopic};
use protocol::messages::{
    AlterShareGroupOffsetsRequest, CreateTopicsRequest, ProduceRequest, ShareAcknowledgeRequest, ShareFetchRequest,
};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::wire::{Records, Uuid};

use super::{Pace, frame_of};
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, Reply, To, accept, decoded};
use crate::coordinators::{self, CoordinatorFinder};
use crate::simulation::NODES;

/// The name of the topic, the group, the member and the client.
pub const BACKLOG: &str = "backlog";
const LIVE_PARTITION: i32 = 0;
const FETCH_BYTES_MAX: i32 = 4_000;
/// The batch count and the value size that each partition begins with.
const CONTENTS: [(usize, usize); 3] = [(1, 10), (40, 200), (8, 6_000)];
const POLLS: usize = 7;
const SHARE_VERSION: i16 = 2;
const PRODUCE_VERSION: i16 = 13;
const CREATE_VERSION: i16 = 7;

enum Step {
    CreateTopic,
    CreateGroup,
    Produce { partition: i32, bytes: usize },
    Fetch,
    Acknowledge(Vec<AcknowledgePartition>),
}

pub struct BacklogWorker {
    /// The next step is the last one.
    steps: Vec<Step>,
    coordinator: CoordinatorFinder,
    session_epoch: i32,
    max_records: i32,
    pause_ms: i64,
    next_at_ms: i64,
}

impl BacklogWorker {
    pub fn new(pace: Pace, seed: u64) -> Self {
        let mut steps = vec![Step::CreateTopic, Step::CreateGroup];
        for (partition, (count, bytes)) in (0..).zip(CONTENTS) {
            steps.extend((0..count).map(|_| Step::Produce { partition, bytes }));
        }
        steps.extend((0..POLLS).flat_map(|_| [Step::Produce { partition: LIVE_PARTITION, bytes: 10 }, Step::Fetch]));
        steps.reverse();
        // A leader keeps what it has read ahead for 5 s.
        let pause_ms = if pace == Pace::Slow { 5_500 } else { 1_200 };
        // A small fetch waits for one partition's lease at a time, which gives a cold read time to end. A large one renews them all at once.
        let max_records = if pace == Pace::Slow && seed % 8 < 4 { 100 } else { 4 };
        let coordinator = CoordinatorFinder::new(BACKLOG, coordinators::GROUP);
        BacklogWorker { steps, coordinator, session_epoch: 0, max_records, pause_ms, next_at_ms: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.steps.is_empty()
    }

    pub fn has_topic(&self) -> bool {
        !matches!(self.steps.last(), Some(Step::CreateTopic))
    }

    pub fn next_request(&mut self, metadata_cache: &MetadataCache, now: Now) -> Result<ClientRequest, i64> {
        let Some(step) = self.steps.last() else { return Err(now.mono_ms + 60_000) };
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        let (topic_id, leader) = (metadata_cache.topic_id(BACKLOG), To::Leader(BACKLOG, 0));
        let (to, key, frame) = match step {
            Step::CreateTopic => (To::AnyNode, ApiKey::CreateTopics, create_topic_frame()),
            Step::CreateGroup => match self.coordinator.to() {
                Some(to) => (to, ApiKey::AlterShareGroupOffsets, create_group_frame()),
                None => return Ok(self.coordinator.client_request()),
            },
            Step::Produce { partition, bytes } => {
                (leader, ApiKey::Produce, produce_frame((topic_id, *partition), *bytes, now))
            }
            Step::Fetch => (leader, ApiKey::ShareFetch, fetch_frame(topic_id, self.session_epoch, self.max_records)),
            Step::Acknowledge(partitions) => {
                let request = ShareAcknowledgeRequest {
                    group_id: Some(BACKLOG.into()),
                    member_id: Some(BACKLOG.into()),
                    share_session_epoch: self.session_epoch,
                    topics: vec![AcknowledgeTopic { topic_id, partitions: partitions.clone(), ..Default::default() }],
                    ..Default::default()
                };
                let key = ApiKey::ShareAcknowledge;
                (leader, key, frame_of(BACKLOG, key, SHARE_VERSION, &request))
            }
        };
        Ok(ClientRequest { timeout_ms: 30_000, ..ClientRequest::new(to, key, frame) })
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        match reply.key {
            ApiKey::FindCoordinator => return self.coordinator.on_response(reply.frame),
            ApiKey::ShareFetch => return self.on_fetched(reply, checkers),
            ApiKey::CreateTopics => {
                let response = decoded::<CreateTopicsRequest<'_>>(reply.frame, CREATE_VERSION)?;
                let code = response.topics[0].error_code;
                accept(if code == ErrorCode::TopicAlreadyExists as i16 { 0 } else { code })?;
                self.steps.pop();
                // An error makes the client ask for the new topic's metadata.
                return Err("a new topic".to_owned());
            }
            ApiKey::AlterShareGroupOffsets => {
                let response = decoded::<AlterShareGroupOffsetsRequest<'_>>(reply.frame, 0)?;
                self.coordinator.on_error_code(ErrorCode::from_i16(response.error_code));
                accept(response.error_code)?;
                response.responses[0].partitions.iter().try_for_each(|partition| accept(partition.error_code))?;
            }
            ApiKey::Produce => {
                let response = decoded::<ProduceRequest<'_>>(reply.frame, PRODUCE_VERSION)?;
                let part = &response.responses[0].partition_responses[0];
                accept(part.error_code)?;
                checkers.starvation.on_produced(part.index, part.base_offset + 1);
            }
            _ => {
                let response = decoded::<ShareAcknowledgeRequest<'_>>(reply.frame, SHARE_VERSION)?;
                let codes = response.responses.iter().flat_map(|topic| &topic.partitions).map(|part| part.error_code);
                if let Err(error) = codes.chain([response.error_code]).try_for_each(accept) {
                    checkers.violation(Checker::Share, format!("an acknowledgement that was sent at once got {error}"));
                }
                self.session_epoch += 1;
                self.next_at_ms = reply.now.mono_ms + self.pause_ms;
            }
        }
        self.steps.pop();
        Ok(())
    }

    fn on_fetched(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<ShareFetchRequest<'_>>(reply.frame, SHARE_VERSION)?;
        accept(response.error_code)?;
        self.session_epoch += 1;
        let (mut ends, mut acknowledgements) = (BTreeMap::new(), Vec::new());
        for part in response.responses.iter().flat_map(|topic| &topic.partitions) {
            let Some((first, last)) = part.acquired_records.first().zip(part.acquired_records.last()) else { continue };
            ends.insert(part.partition_index, last.last_offset + 1);
            let batch = AcknowledgementBatch {
                first_offset: first.first_offset,
                last_offset: last.last_offset,
                acknowledge_types: vec![AcknowledgeType::Accept as i8],
                ..Default::default()
            };
            let (partition_index, acknowledgement_batches) = (part.partition_index, vec![batch]);
            acknowledgements.push(AcknowledgePartition {
                partition_index,
                acknowledgement_batches,
                ..Default::default()
            });
        }
        // Like Kafka's Java client, the worker sends nothing during a throttle time.
        self.next_at_ms = reply.now.mono_ms + i64::from(response.throttle_time_ms);
        if !ends.is_empty() {
            checkers.starvation.on_delivered(&ends, &mut checkers.violations);
            self.steps.pop();
            self.steps.push(Step::Acknowledge(acknowledgements));
        }
        Ok(())
    }
}

/// All partitions have the same leader.
fn create_topic_frame() -> Vec<u8> {
    let broker_ids: Vec<i32> = (1..=NODES).collect();
    let assign = |partition_index| CreatableReplicaAssignment {
        partition_index,
        broker_ids: broker_ids.clone(),
        ..Default::default()
    };
    let config = CreatableTopicConfig {
        name: "internal.segment.bytes".into(),
        value: Some("7000".into()),
        ..Default::default()
    };
    let topic = CreatableTopic {
        name: BACKLOG.into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: (0..CONTENTS.len() as i32).map(assign).collect(),
        configs: vec![config],
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
    frame_of(BACKLOG, ApiKey::CreateTopics, CREATE_VERSION, &request)
}

/// The group gets its state with its start offsets. A leader does not check membership, so the worker sends no heartbeats.
fn create_group_frame() -> Vec<u8> {
    let partition = |partition_index| AlterShareGroupOffsetsRequestPartition { partition_index, ..Default::default() };
    let partitions = (0..CONTENTS.len() as i32).map(partition).collect();
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: BACKLOG.into(), partitions, ..Default::default() }];
    let request = AlterShareGroupOffsetsRequest { group_id: BACKLOG.into(), topics, ..Default::default() };
    frame_of(BACKLOG, ApiKey::AlterShareGroupOffsets, 0, &request)
}

fn produce_frame((topic_id, index): (Uuid, i32), bytes: usize, now: Now) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(now.wall_ms, None, Some(&vec![b'x'; bytes]), &[]);
    let data =
        PartitionProduceData { index, records: Some(Records::Inline(builder.build().into())), ..Default::default() };
    let topic = TopicProduceData { topic_id, partition_data: vec![data], ..Default::default() };
    let request = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() };
    frame_of(BACKLOG, ApiKey::Produce, PRODUCE_VERSION, &request)
}

fn fetch_frame(topic_id: Uuid, share_session_epoch: i32, max_records: i32) -> Vec<u8> {
    let partitions =
        (0..CONTENTS.len() as i32).map(|partition_index| FetchPartition { partition_index, ..Default::default() });
    let request = ShareFetchRequest {
        group_id: Some(BACKLOG.into()),
        member_id: Some(BACKLOG.into()),
        share_session_epoch,
        max_wait_ms: 500,
        min_bytes: 1,
        max_bytes: FETCH_BYTES_MAX,
        max_records,
        batch_size: 4,
        topics: vec![FetchTopic { topic_id, partitions: partitions.collect(), ..Default::default() }],
        ..Default::default()
    };
    frame_of(BACKLOG, ApiKey::ShareFetch, SHARE_VERSION, &request)
}
