//! Writes a share partition's dead letters to its group's dead-letter topic (KIP-1191), one batch at a time.
//!
//! The records are stored as archiving before this begins and as archived after it ends, so a new leader writes the unfinished
//! ones again. They hold the start offset back meanwhile.
//!
//! No failure ends a dead letter. The broker repeats the read of its original and its write until they succeed, the original is deleted,
//! or the group no longer names a dead-letter topic. All groups' requests to one broker share a connection, so a slow follower there delays
//! them all.
//!
//! DIFFERS: Kafka gives up on a dead letter after five attempts, and at once after most errors, such as NOT_ENOUGH_REPLICAS or a missing
//! topic. Zwirn keeps it, and the partition pauses once its records in flight have reached their limit.

use std::collections::BTreeMap;

use coordinator::share_partition::{FailedRecords, OffsetRange};
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{ProduceRequest, ProduceResponse};
use protocol::wire::Records;
use protocol::{Offset, PartitionKey};
use storage::{LoadedRecords, ReadAnswer, RecordQuery};

use super::dead_letter_budget::Tier;
use super::dead_letter_records::{self, DeadLetters, Format, Originals};
use super::dead_letter_topic::Target;
use super::{CacheKey, OperationKind, Outcome, SharePartitions};
use crate::client_key::ClientKey;
use crate::effect::EncodedDeadLetters;
use crate::replicas::{ReadQuery, Replicas};
use crate::settings::topic_config;
use crate::world::World;

const TOPIC_REMOVED: &str = "errors.deadletterqueue.topic.name was removed before they were written";
const LACKS_RIGHTS: &str = "only their headers were written. To copy keys and values, set both errors.deadletterqueue keys of the \
                            group again, as a user who may read the source and write to the dead-letter topic";
const BACKOFF_MIN_MS: i64 = 50;
const BACKOFF_MAX_MS: i64 = 2_000;
pub(crate) const PRODUCE_TIMEOUT_MS: i32 = 20_000;
const READ_BYTES: u32 = 1 << 20;

#[derive(Default)]
enum Step {
    #[default]
    Idle,
    /// The share partition waits for memory.
    Waiting(Tier),
    Reading(Tier),
    /// A worker encodes the first of the dead letters that begin at these offsets.
    Encoding {
        starts: Vec<Offset>,
        target: Target,
        may_have_copies: bool,
    },
    /// A produce request settles these offsets with `count` records.
    Producing {
        letters: Vec<DeadLetters>,
        count: i32,
        may_have_copies: bool,
    },
    Backoff {
        until_ms: i64,
    },
}

/// The leader has refused a batch for its content. The limits apply only to that batch's offsets.
#[derive(Clone, Copy)]
struct Refusal {
    offsets: OffsetRange,
    count_max: i32,
    may_copy: bool,
}

#[derive(Default)]
pub(super) struct DeadLetterQueue {
    /// The dead letters that no request carries, by their first offset.
    letters: BTreeMap<Offset, DeadLetters>,
    step: Step,
    /// Why the latest write has failed or could not begin.
    obstacle: Option<String>,
    /// The latest read has returned no original.
    is_unreadable: bool,
    /// The latest dead letters got no copies, because their choosers lack a right.
    pub lacks_rights: bool,
    /// The latest pause. It doubles until a batch is settled.
    backoff_ms: i64,
    refusal: Option<Refusal>,
    /// The size of the latest batch that has exceeded its reservation, as after a topic's limit was lowered.
    large_batch_bytes: usize,
}

impl DeadLetterQueue {
    pub fn is_empty(&self) -> bool {
        self.letters.is_empty() && !matches!(self.step, Step::Producing { .. })
    }

    pub fn is_waiting(&self) -> bool {
        matches!(self.step, Step::Waiting(_))
    }

    pub fn next_deadline(&self) -> i64 {
        if let Step::Backoff { until_ms } = self.step { until_ms } else { i64::MAX }
    }

    pub fn push(&mut self, &FailedRecords { offsets, delivery_count, cause, .. }: &FailedRecords) {
        self.letters.insert(offsets.start, DeadLetters { offsets, delivery_count, cause });
    }

    /// The offsets from the first dead letter to the last.
    fn span(&self) -> Option<OffsetRange> {
        let (first, last) = self.letters.values().next().zip(self.letters.values().next_back())?;
        Some(OffsetRange::new(first.offsets.start, last.offsets.end))
    }

    fn back_off(&mut self, now_ms: i64) {
        self.backoff_ms = (2 * self.backoff_ms).clamp(BACKOFF_MIN_MS, BACKOFF_MAX_MS);
        self.step = Step::Backoff { until_ms: now_ms + self.backoff_ms };
    }

    /// The reason that `zwirn why` gives for the delay.
    pub fn obstacle(&self) -> Option<&str> {
        let unreadable = self.is_unreadable.then_some("the original record cannot be read");
        let is_remote = matches!(self.step, Step::Waiting(Tier::Remote) | Step::Reading(Tier::Remote));
        let remote = is_remote.then_some("it waits for the original record from remote storage");
        unreadable.or(self.obstacle.as_deref()).or(remote).filter(|_| !self.is_empty())
    }

    fn take_below(&mut self, end: Offset) -> Vec<DeadLetters> {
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

impl SharePartitions {
    /// Lines up for the next write if none is under way.
    pub(super) fn poll_dead_letters(&mut self, key: CacheKey, world: &World<'_>) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let queue = &mut cached.dead_letters;
        if queue.next_deadline() <= world.now.mono_ms {
            queue.step = Step::Idle;
        }
        if matches!(queue.step, Step::Idle) && !queue.letters.is_empty() {
            queue.step = Step::Waiting(Tier::Local);
            let client = cached.client;
            self.dead_letter_budget.wait(Tier::Local, client, key, self.read_reservation(key, world));
        }
    }

    /// The memory that a share partition's next read and its dead letters may take.
    fn read_reservation(&self, key: CacheKey, world: &World<'_>) -> usize {
        let cached = &self.partitions[&key];
        let batch_bytes_max = |topic: &str| topic_config(world.image, world.config, topic).max_message_bytes;
        let limit =
            batch_bytes_max(&cached.topic).max(batch_bytes_max(&self.groups[&key.1].settings.dead_letter_topic));
        (limit.unsigned_abs().max(READ_BYTES) as usize).max(cached.dead_letters.large_batch_bytes)
    }

    pub fn dead_letter_bytes(&self) -> usize {
        self.dead_letter_budget.bytes()
    }

    /// Begins the reads that there is memory for, and the next encoding.
    pub(super) fn admit_dead_letters(&mut self, replicas: &mut Replicas, world: &World<'_>) {
        while let Some((tier, key)) = self.dead_letter_budget.admit() {
            self.read_originals(key, tier, replicas, world);
        }
        while let Some((id, work)) = self.dead_letter_budget.begin_encoding() {
            match self.is_wanted(&self.operations[&id]) {
                true => self.outcomes.push(Outcome::Encode { id, work }),
                false => _ = self.finish_operation(id),
            }
        }
    }

    /// Ends a queue's step.
    fn finish_step(&mut self, key: CacheKey) -> Option<(Step, &mut DeadLetterQueue)> {
        let queue = &mut self.partitions.get_mut(&key)?.dead_letters;
        self.due.insert(key);
        Some((std::mem::take(&mut queue.step), queue))
    }

    /// Without a target, the queue waits. It drops its dead letters only if the group no longer wants any.
    fn target_or_wait(&mut self, key: CacheKey, world: &World<'_>) -> Option<Target> {
        if self.groups.get(&key.1)?.settings.dead_letter_topic.is_empty() {
            let all = self.partitions.get_mut(&key)?.dead_letters.take_below(Offset::MAX);
            self.report_lost_dead_letters(key, &all, TOPIC_REMOVED);
            self.archive(key, &all);
            return None;
        }
        self.dead_letter_target(key, world).map_err(|obstacle| self.on_obstacle(key, obstacle, world)).ok()
    }

    /// A group that copies nothing reads the log too, because only the log says which offsets have records.
    fn read_originals(&mut self, key: CacheKey, admitted: Tier, replicas: &mut Replicas, world: &World<'_>) {
        self.finish_step(key);
        if self.target_or_wait(key, world).is_none() {
            return;
        }
        let bytes = self.read_reservation(key, world);
        let (Some(cached), Some(partition)) = (self.partitions.get_mut(&key), replicas.get_mut(key.0)) else { return };
        let (client, queue, log) = (cached.client, &mut cached.dead_letters, partition.log());
        let Some(OffsetRange { start: offset, end }) = queue.span() else { return };
        let tier = if log.remote_head().contains(&offset) { Tier::Remote } else { Tier::Local };
        if (admitted, tier) == (Tier::Local, Tier::Remote) {
            queue.step = Step::Waiting(Tier::Remote);
            return self.dead_letter_budget.wait(Tier::Remote, client, key, bytes);
        }
        // A read returns nothing if a compaction has removed its whole range. Only the next batch proves that.
        let upto = if queue.is_unreadable { Offset::MAX } else { end };
        let query = RecordQuery { offset, upto, bytes_max: READ_BYTES, with_aborted: false, with_bytes: true };
        let Some(query) = ReadQuery::of(log, query, |read| read.with_batches_up_to(bytes)) else {
            let end = if offset < log.log_start_offset() { log.log_start_offset() } else { end };
            queue.is_unreadable = false;
            return self.encode_dead_letters(key, Originals::Unavailable { end }, world);
        };
        queue.step = Step::Reading(tier);
        // The read holds memory that all groups share, so it must not wait behind a client's fetches.
        let read = (OperationKind::ReadDeadLetters(offset), query);
        let id = self.begin_read(key, read, ClientKey::DEAD_LETTERS, replicas, world);
        self.dead_letter_budget.reserve_in(admitted, client, id, bytes);
    }

    /// `offset` is where the read began.
    pub(super) fn on_dead_letters_read(
        &mut self,
        (key, offset): (CacheKey, Offset),
        result: Result<ReadAnswer, ErrorCode>,
        world: &World<'_>,
    ) {
        let Some((Step::Reading(_), queue)) = self.finish_step(key) else { return };
        if queue.letters.keys().next() != Some(&offset) {
            // An earlier dead letter has arrived meanwhile.
            return;
        }
        let log = match result {
            Ok(ReadAnswer::Records(LoadedRecords { plan, .. }))
                if plan.loaded.is_none() && plan.len as usize > queue.large_batch_bytes =>
            {
                // The read is repeated with a reservation of that size.
                queue.large_batch_bytes = plan.len as usize;
                return;
            }
            Ok(ReadAnswer::Records(records)) => records.plan.loaded,
            _ => None,
        };
        // The log may have changed under the read, a repair may restore the records, or remote storage may return.
        let log = log.filter(|log| !log.is_empty());
        queue.is_unreadable = log.is_none();
        match log {
            Some(log) => self.encode_dead_letters(key, Originals::Batches(log), world),
            None => queue.back_off(world.now.mono_ms),
        }
    }

    /// A worker does it, because one original batch can decompress to 100 MiB.
    fn encode_dead_letters(&mut self, key: CacheKey, originals: Originals, world: &World<'_>) {
        let Some(target) = self.target_or_wait(key, world) else { return };
        let may_copy = matches!(originals, Originals::Batches(_)) && self.may_copy_records(key, world);
        let (Some(cached), Some(group)) = (self.partitions.get_mut(&key), self.groups.get(&key.1)) else { return };
        let queue = &mut cached.dead_letters;
        let Some(first) = queue.span().map(|span| span.start) else { return };
        let refusal = queue.refusal.filter(|refusal| (refusal.offsets.start..refusal.offsets.end).contains(&first));
        let format = Format {
            group: group.name.clone(),
            topic: cached.topic.clone(),
            partition: key.0.partition,
            now_ms: world.now.wall_ms,
            copies: may_copy && refusal.is_none_or(|refusal| refusal.may_copy),
            needs_keys: target.is_compacted,
            bytes_max: target.bytes_max,
            count_max: refusal.map_or(i32::MAX, |refusal| refusal.count_max),
        };
        let log_bytes = if let Originals::Batches(log) = &originals { log.len() } else { 0 };
        let (client, bytes, letters) = (cached.client, log_bytes + target.bytes_max, queue.letters.clone());
        queue.step =
            Step::Encoding { starts: letters.keys().copied().collect(), target, may_have_copies: format.copies };
        let id = self.begin_operation(key, OperationKind::EncodeDeadLetters);
        let work = Box::new(move || dead_letter_records::encode(&letters, &originals, &format));
        self.dead_letter_budget.reserve(client, id, bytes);
        self.dead_letter_budget.add_encoding(client, id, work);
    }

    pub fn on_dead_letters_encoded(&mut self, id: u64, encoded: EncodedDeadLetters) {
        let EncodedDeadLetters { bytes, count, end, decoded_bytes } = encoded;
        self.dead_letter_budget.count_encoding(id, decoded_bytes + bytes.len());
        let Some((key, _)) = self.finish_operation(id) else { return };
        let Some((Step::Encoding { starts, target, may_have_copies }, _)) = self.finish_step(key) else { return };
        let (Some(cached), Some(group)) = (self.partitions.get_mut(&key), self.groups.get(&key.1)) else { return };
        // A log that no longer parses must not stop the queue.
        let (client, queue, end) = (cached.client, &mut cached.dead_letters, end.max(starts[0] + 1));
        if !queue.letters.range(..end).map(|(start, _)| start).eq(starts.iter().take_while(|start| **start < end)) {
            // The batch lacks a dead letter that has arrived meanwhile.
            return;
        }
        let letters = queue.take_below(end);
        if count == 0 {
            return self.archive(key, &letters);
        }
        queue.step = Step::Producing { letters, count, may_have_copies };
        let (PartitionKey { topic_id, partition: index }, size) = (target.partition, bytes.len());
        let data = PartitionProduceData { index, records: Some(Records::Inline(bytes.into())), ..Default::default() };
        let name = group.settings.dead_letter_topic.clone().into();
        let topic = TopicProduceData { name, topic_id, partition_data: vec![data], ..Default::default() };
        let request =
            ProduceRequest { acks: -1, timeout_ms: PRODUCE_TIMEOUT_MS, topic_data: vec![topic], ..Default::default() };
        self.group_metrics(key.1).dead_letter_requests += 1;
        let id = self.begin_operation(key, OperationKind::ProduceDeadLetters);
        self.dead_letter_budget.reserve(client, id, size);
        self.outcomes.push(Outcome::Produce { id, broker: target.leader, partition: target.partition, request });
    }

    /// `response` is the version and the body, or `None` if the request was lost.
    pub fn on_dead_letters_produced(&mut self, id: u64, response: Option<(i16, &[u8])>, world: &World<'_>) {
        let Some((key, _)) = self.finish_operation(id) else { return };
        let Some((Step::Producing { letters, count, may_have_copies }, queue)) = self.finish_step(key) else { return };
        let response = response.and_then(|(version, body)| decode_all::<ProduceResponse<'_>>(body, version).ok());
        let code =
            response.and_then(|response| Some(response.responses.first()?.partition_responses.first()?.error_code));
        let obstacle = match code.map(ErrorCode::from_i16) {
            Some(ErrorCode::None) => {
                self.group_metrics(key.1).dead_letters += u64::from(count.unsigned_abs());
                if self.partitions.get(&key).is_some_and(|cached| cached.dead_letters.lacks_rights) {
                    self.report_lost_dead_letters(key, &letters, LACKS_RIGHTS);
                }
                return self.archive(key, &letters);
            }
            // The leader has other settings than this broker assumes. Ever smaller batches isolate the record that it
            // refuses, which then goes without its key and value.
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge | ErrorCode::InvalidRecord)
                if count > 1 || may_have_copies =>
            {
                let offsets = OffsetRange::new(letters[0].offsets.start, letters[letters.len() - 1].offsets.end);
                queue.refusal = Some(Refusal { offsets, count_max: (count / 2).max(1), may_copy: count > 1 });
                return queue.put_back(letters);
            }
            None => "its leader does not answer".to_owned(),
            Some(code) => format!("its leader answers {}", code.name()),
        };
        queue.put_back(letters);
        self.group_metrics(key.1).dead_letter_failures += 1;
        self.on_obstacle(key, obstacle, world);
    }

    fn on_obstacle(&mut self, key: CacheKey, obstacle: String, world: &World<'_>) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let queue = &mut cached.dead_letters;
        let was_brief = queue.backoff_ms < BACKOFF_MAX_MS;
        queue.back_off(world.now.mono_ms);
        if was_brief && queue.backoff_ms == BACKOFF_MAX_MS {
            let (group, topic, partition) = (&*self.groups[&key.1].name, &*cached.topic, key.0.partition);
            tracing::warn!(group, topic, partition, obstacle, "dead letters wait for their topic");
        }
        queue.obstacle = Some(obstacle);
    }

    fn archive(&mut self, key: CacheKey, letters: &[DeadLetters]) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let queue = &mut cached.dead_letters;
        (queue.obstacle, queue.is_unreadable, queue.backoff_ms) = (None, false, 0);
        if let Some(state) = cached.state_mut() {
            state.archive(letters.iter().map(|one| (one.offsets, one.delivery_count)));
        }
    }
}
