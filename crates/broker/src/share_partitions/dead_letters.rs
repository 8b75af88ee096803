//! Writes a share partition's dead letters to its group's dead-letter topic (KIP-1191), one batch at a time.
//!
//! The records are stored as archiving before this begins and as archived after it ends, so a new leader writes the unfinished
//! ones again. They hold the start offset back meanwhile.
//!
//! DIFFERS: Kafka gives up on a dead letter after five attempts, and at once after most errors, such as NOT_ENOUGH_REPLICAS.
//! Zwirn retries every error that can pass for two minutes, and `zwirn why` names the offsets that it gave up on.

use std::collections::BTreeMap;

use coordinator::share_partition::{FailedRecords, OffsetRange};
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{ProduceRequest, ProduceResponse};
use protocol::records::Scratch;
use protocol::wire::Records;
use replication::PartitionKey;
use storage::{ReadAnswer, RecordQuery};

use super::dead_letter_records::{self, DeadLetters, Origin, Originals};
use super::{CacheKey, OperationKind, Outcome, SharePartitions};
use crate::replicas::{Reader, Replicas};
use crate::settings::topic_config;
use crate::topics::is_valid_topic_name;
use crate::world::World;

/// Once writes have failed for this long, each dead letter gets one attempt until a write succeeds again.
const PATIENCE_MS: i64 = 120_000;
const BACKOFF_MIN_MS: i64 = 50;
const BACKOFF_MAX_MS: i64 = 2_000;
/// A failure after a pause of this length begins a new outage.
const OUTAGE_GAP_MS: i64 = 600_000;
pub(crate) const PRODUCE_TIMEOUT_MS: i32 = 20_000;
/// The limits on one batch, unless a single record needs more, and on one read of original records.
const BATCH_BYTES_MAX: usize = 8 << 20;
const BATCH_BYTES_MIN: usize = 1 << 10;
const READ_BYTES: u32 = 1 << 20;

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    Reading,
    /// A produce request of this many bytes carries these dead letters.
    Producing(Vec<DeadLetters>, usize),
    Backoff {
        until_ms: i64,
    },
}

/// A series of failed attempts.
pub(super) struct Outage {
    pub since_ms: i64,
    latest_ms: i64,
    pub reason: String,
}

#[derive(Default)]
pub(super) struct DeadLetterQueue {
    /// The dead letters that no request carries, by their first offset.
    letters: BTreeMap<i64, DeadLetters>,
    step: Step,
    pub outage: Option<Outage>,
    /// The topic's leader has a lower limit than this broker assumes, and has refused twice this size.
    bytes_max: Option<usize>,
}

impl DeadLetterQueue {
    pub fn is_empty(&self) -> bool {
        self.letters.is_empty() && !matches!(self.step, Step::Producing(..))
    }

    pub fn next_deadline(&self) -> i64 {
        if let Step::Backoff { until_ms } = self.step { until_ms } else { i64::MAX }
    }

    pub fn push(&mut self, &FailedRecords { offsets, delivery_count, cause, .. }: &FailedRecords) {
        self.letters.insert(offsets.start, DeadLetters { offsets, delivery_count, cause });
    }

    fn take_below(&mut self, end: i64) -> Vec<DeadLetters> {
        let rest = self.letters.split_off(&end);
        let mut taken: Vec<DeadLetters> = std::mem::replace(&mut self.letters, rest).into_values().collect();
        if let Some(last) = taken.last_mut().filter(|last| last.offsets.end > end) {
            self.letters.insert(end, DeadLetters { offsets: OffsetRange::new(end, last.offsets.end), ..*last });
            last.offsets.end = end;
        }
        taken
    }

    fn put_back(&mut self, letters: Vec<DeadLetters>) {
        self.letters.extend(letters.into_iter().map(|one| (one.offsets.start, one)));
    }
}

struct Target {
    partition: PartitionKey,
    leader: i32,
    bytes_max: usize,
}

/// Why dead letters cannot be written. The text is a clause for `zwirn why`.
enum Obstacle {
    /// Only an operator can remove it.
    Permanent(String),
    Transient(String),
}

impl SharePartitions {
    /// Finds the dead-letter partition, and asks for its topic if that is missing.
    fn dead_letter_target(&mut self, key: CacheKey, world: &World<'_>) -> Result<Target, Obstacle> {
        let (name, config) = (&self.groups[&key.1].settings.dead_letter_topic, world.config);
        let permanent = |reason: &str| Err(Obstacle::Permanent(reason.to_owned()));
        let prefix = &config.errors_deadletterqueue_topic_name_prefix;
        if name.starts_with("__") || !is_valid_topic_name(name) {
            return permanent("errors.deadletterqueue.topic.name of the group is not a valid topic name");
        }
        if !name.starts_with(prefix) {
            return permanent(&format!(
                "its name does not start with {prefix} (errors.deadletterqueue.topic.name.prefix)"
            ));
        }
        let Some((id, topic)) = world.image.topic_ids.get(name).zip(world.image.topic(name)) else {
            if !config.errors_deadletterqueue_auto_create_topics_enable {
                return permanent("it does not exist, and errors.deadletterqueue.auto.create.topics.enable is false");
            }
            self.outcomes.push(Outcome::CreateDeadLetterTopic(name.clone()));
            return Err(Obstacle::Transient("the controller has not created it".to_owned()));
        };
        let settings = topic_config(world.image, config, name);
        if !settings.errors_deadletterqueue_group_enable {
            return permanent("it does not have errors.deadletterqueue.group.enable=true");
        }
        let index = key.0.1 % topic.partition_count().max(1);
        let partition = topic.partitions.get(&index).filter(|partition| partition.has_leader());
        let leader =
            partition.ok_or_else(|| Obstacle::Transient(format!("its partition {index} has no leader")))?.leader;
        let bytes_max = usize::try_from(settings.max_message_bytes).unwrap_or(0);
        Ok(Target { partition: (*id, index), leader, bytes_max })
    }

    /// Begins the next write if none is under way.
    pub(super) fn poll_dead_letters(&mut self, key: CacheKey, replicas: &mut Replicas, world: &World<'_>) {
        let Some(queue) = self.partitions.get_mut(&key).map(|cached| &mut cached.dead_letters) else { return };
        if queue.next_deadline() <= world.now.mono_ms {
            queue.step = Step::Idle;
        }
        let bounds = queue.letters.values().next().zip(queue.letters.values().next_back());
        let (Step::Idle, Some((first, last))) = (&queue.step, bounds) else { return };
        let (offset, upto) = (first.offsets.start, last.offsets.end);
        let log = replicas.get(key.0).map(|partition| partition.log());
        let Some(log) = log.filter(|_| self.groups[&key.1].settings.copies_dead_letters) else {
            return self.produce_dead_letters(key, |_, _| Originals::none(i64::MAX), world);
        };
        let query = RecordQuery { offset, upto, bytes_max: READ_BYTES, with_aborted: false, with_bytes: true };
        let Some(read) = log.cold_read(query) else {
            let end = if offset < log.log_start_offset() { log.log_start_offset() } else { i64::MAX };
            return self.produce_dead_letters(key, |_, _| Originals::none(end), world);
        };
        queue.step = Step::Reading;
        let id = self.begin_operation(key, OperationKind::ReadDeadLetters(offset));
        replicas.read_for(vec![(key.0, read)], Reader::SharePartition(id), world.now);
    }

    /// `offset` is where the read began.
    pub(super) fn on_dead_letters_read(
        &mut self,
        (key, offset): (CacheKey, i64),
        result: Result<ReadAnswer, ErrorCode>,
        scratch: &mut Scratch,
        world: &World<'_>,
    ) {
        self.due.insert(key);
        let Some(queue) = self.partitions.get_mut(&key).map(|cached| &mut cached.dead_letters) else { return };
        queue.step = Step::Idle;
        if queue.letters.keys().next() != Some(&offset) {
            // An earlier dead letter has arrived meanwhile.
            return;
        }
        let is_patient =
            queue.outage.as_ref().is_none_or(|outage| world.now.mono_ms - outage.since_ms < PATIENCE_MS / 2);
        let log = match result {
            Ok(ReadAnswer::Records(records)) => records.plan.loaded,
            // The records are being repaired, or another leader has to copy them.
            Err(code @ (ErrorCode::KafkaStorageError | ErrorCode::NotLeaderOrFollower)) if is_patient => {
                let reason = format!("the original record cannot be read ({})", code.name());
                return self.on_dead_letters_failed(key, Vec::new(), Obstacle::Transient(reason), world);
            }
            _ => None,
        };
        let first_end = queue.letters[&offset].offsets.end;
        let copy = |letters: &BTreeMap<i64, DeadLetters>, bytes_max| match log {
            Some(log) => Originals::copy(&log, letters, bytes_max, scratch),
            None => Originals::none(first_end),
        };
        self.produce_dead_letters(key, copy, world);
    }

    fn produce_dead_letters(
        &mut self,
        key: CacheKey,
        originals: impl FnOnce(&BTreeMap<i64, DeadLetters>, usize) -> Originals,
        world: &World<'_>,
    ) {
        let target = match self.dead_letter_target(key, world) {
            Ok(target) => target,
            Err(obstacle) => {
                let all = self.partitions.get_mut(&key).map(|cached| cached.dead_letters.take_below(i64::MAX));
                return self.on_dead_letters_failed(key, all.unwrap_or_default(), obstacle, world);
            }
        };
        let (Some(cached), Some(group)) = (self.partitions.get_mut(&key), self.groups.get(&key.1)) else { return };
        let queue = &mut cached.dead_letters;
        let bytes_max = target.bytes_max.min(queue.bytes_max.unwrap_or(BATCH_BYTES_MAX));
        let origin = Origin { group: &group.name, topic: &cached.topic, partition: key.0.1 };
        let originals = originals(&queue.letters, bytes_max);
        let (batch, end) =
            dead_letter_records::encode(&queue.letters, &originals, &origin, bytes_max, world.now.wall_ms);
        queue.step = Step::Producing(queue.take_below(end), batch.len());
        let (topic_id, index) = target.partition;
        let data = PartitionProduceData { index, records: Some(Records::Inline(batch.into())), ..Default::default() };
        let name = group.settings.dead_letter_topic.clone().into();
        let topic = TopicProduceData { name, topic_id, partition_data: vec![data], ..Default::default() };
        let request =
            ProduceRequest { acks: -1, timeout_ms: PRODUCE_TIMEOUT_MS, topic_data: vec![topic], ..Default::default() };
        self.group_metrics(key.1).dead_letter_requests += 1;
        let id = self.begin_operation(key, OperationKind::ProduceDeadLetters);
        self.outcomes.push(Outcome::Produce { id, broker: target.leader, request });
    }

    /// `response` is the version and the body, or `None` if the request was lost.
    pub fn on_dead_letters_produced(&mut self, id: u64, response: Option<(i16, &[u8])>, world: &World<'_>) {
        let Some((key, _)) = self.finish_operation(id) else { return };
        let Some(queue) = self.partitions.get_mut(&key).map(|cached| &mut cached.dead_letters) else { return };
        let Step::Producing(letters, bytes) = std::mem::take(&mut queue.step) else { return };
        self.due.insert(key);
        let response = response.and_then(|(version, body)| decode_all::<ProduceResponse<'_>>(body, version).ok());
        let code =
            response.and_then(|response| Some(response.responses.first()?.partition_responses.first()?.error_code));
        let obstacle = match code.map(ErrorCode::from_i16) {
            Some(ErrorCode::None) => {
                queue.outage = None;
                let count: i64 = letters.iter().map(|one| one.offsets.len()).sum();
                self.group_metrics(key.1).dead_letters += count.unsigned_abs();
                return self.archive(key, &letters);
            }
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge)
                if bytes > BATCH_BYTES_MIN && queue.bytes_max != Some(BATCH_BYTES_MIN) =>
            {
                queue.bytes_max = Some((bytes.min(queue.bytes_max.unwrap_or(bytes)) / 2).max(BATCH_BYTES_MIN));
                return queue.put_back(letters);
            }
            None => Obstacle::Transient("its leader does not answer".to_owned()),
            Some(code) if code.is_retriable() => Obstacle::Transient(format!("its leader answers {}", code.name())),
            Some(code) => Obstacle::Permanent(format!("its leader answers {}", code.name())),
        };
        self.group_metrics(key.1).dead_letter_failures += 1;
        self.on_dead_letters_failed(key, letters, obstacle, world);
    }

    fn on_dead_letters_failed(
        &mut self,
        key: CacheKey,
        letters: Vec<DeadLetters>,
        obstacle: Obstacle,
        world: &World<'_>,
    ) {
        let Some(queue) = self.partitions.get_mut(&key).map(|cached| &mut cached.dead_letters) else { return };
        let now_ms = world.now.mono_ms;
        let reason = match obstacle {
            Obstacle::Permanent(reason) => reason,
            Obstacle::Transient(reason) => {
                let ongoing = queue.outage.take().filter(|outage| now_ms - outage.latest_ms < OUTAGE_GAP_MS);
                let since_ms = ongoing.map_or(now_ms, |outage| outage.since_ms);
                queue.outage = Some(Outage { since_ms, latest_ms: now_ms, reason: reason.clone() });
                if now_ms - since_ms < PATIENCE_MS {
                    queue.step =
                        Step::Backoff { until_ms: now_ms + (now_ms - since_ms).clamp(BACKOFF_MIN_MS, BACKOFF_MAX_MS) };
                    return queue.put_back(letters);
                }
                reason
            }
        };
        self.report_lost_dead_letters(key, &letters, &reason);
        self.archive(key, &letters);
    }

    fn archive(&mut self, key: CacheKey, letters: &[DeadLetters]) {
        if let Some(state) = self.partitions.get_mut(&key).and_then(|cached| cached.state_mut()) {
            state.archive(letters.iter().map(|one| (one.offsets, one.delivery_count)));
        }
    }
}
