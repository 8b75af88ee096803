//! Produce: appends records to the log directly from the request's frame.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::produce_request::TopicProduceData;
use protocol::messages::produce_response::TopicProduceResponse;
use protocol::messages::{ProduceRequest, ProduceResponse};
use protocol::records::{BatchHeader, BatchSummary, ValidationError, prepare};
use protocol::wire::{DecodeError, Uuid};
use protocol::{Offset, PartitionKey};
use replication::{Access, AppendRefused};
use security::acl::{Operation, ResourceType};
use storage::{AppendInfo, AppendOrigin, Payload};

use super::produce_response::{AppendRejection, partition_response, respond};
use super::produce_verification::begin_verifications;
use super::{Call, DataPath};
use crate::authorization::Rights;
use crate::coordinators::{VerificationRequest, VerificationResults};
use crate::effect::{BatchValidation, PendingBatch, PreparedBatch, PreparedBatches};
use crate::gateway::{Context, Gateway, Kind, Reply, place_in};
use crate::limits::{DECOMPRESSED_BYTES_MAX, Limit};
use crate::memory::Use;
use crate::replicas::{AwaitedOffset, ProduceWait, Replicas, ResponsePosition, is_of_new_producer};
use crate::request_holds::{AckPolicy, PartitionRef};
use crate::settings;
use crate::thread_state::{InlineWork, ThreadState};
use crate::topics::{INTERNAL_TOPICS, is_valid_topic_name};

/// A request that needs more work than this, in decompressed bytes, goes to a worker. So does one with more bytes to check.
const INLINE_ALLOWANCE: usize = 3 << 20;
const INLINE_BYTES_MAX: usize = 8 << 20;
/// A response names this many invalid records in all, or it could be a hundred times larger than its request.
const RECORD_ERRORS_MAX: usize = 250;
/// The memory of a partition's result or of a record's error while the response waits.
const RESULT_BYTES: usize = 160;
/// A response with this many results is too small to limit its connection.
const FEW_RESULTS: usize = 3;

/// The position of one partition's records in the frame.
pub(super) struct PartitionRecords {
    pub topic: usize,
    pub partition: i32,
    pub start: usize,
    pub len: usize,
    inspected: Option<BatchSummary>,
    /// The result of [`prepare`], if this broker leads the partition.
    prepared: Option<PreparedBatch>,
}

/// The results of the verifications and validations that a produce request has waited for.
#[derive(Default)]
pub(crate) struct Progress {
    pub verified: VerificationResults,
    pub prepared: PreparedBatches,
}

/// A request whose batches a worker validates.
pub(crate) struct DeferredProduce {
    pub cx: Context,
    pub body_at: usize,
    pub acks: i16,
    pub verified: VerificationResults,
}

pub(super) struct Target {
    pub name: String,
    pub id: Uuid,
    /// Set if no partition of the topic can be written.
    pub error: Option<ErrorCode>,
}

/// A request that is decoded and authorized, and has appended nothing yet.
pub(crate) struct ParsedProduce {
    pub(super) targets: Vec<Target>,
    pub(super) pieces: Vec<PartitionRecords>,
    pub policy: AckPolicy,
    /// This is set if the request's transaction has yet to be verified.
    transactional_id: Option<String>,
    body_at: usize,
}

impl ParsedProduce {
    /// The partitions that may be worth waiting for.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionRef> {
        self.pieces.iter().filter_map(|piece| piece.partition_ref(&self.targets))
    }

    /// The batches that the client may write.
    pub fn batches<'a>(&self, frame: &'a [u8]) -> impl Iterator<Item = (PartitionKey, &'a [u8])> {
        let pieces = self.pieces.iter().filter(|piece| self.targets[piece.topic].error.is_none());
        pieces.map(|p| (PartitionKey::new(self.targets[p.topic].id, p.partition), &frame[p.start..p.start + p.len]))
    }
}

/// The reason why a request continues in a pause. It has appended nothing.
pub(crate) enum Obstacle {
    /// A partition cannot take its batch at the moment. The request is held, or goes on with [`proceed`].
    Leader(Box<ParsedProduce>),
    Verification(Box<VerificationRequest>),
    Validation(Box<DeferredProduce>, Box<BatchValidation>),
}

impl PartitionRecords {
    /// Returns `None` if neither newer metadata nor another leader would change the answer.
    fn partition_ref(&self, targets: &[Target]) -> Option<PartitionRef> {
        let target = targets.get(self.topic)?;
        match target.error {
            None | Some(ErrorCode::UnknownTopicId) => {
                Some(PartitionRef::ById(PartitionKey::new(target.id, self.partition)))
            }
            Some(ErrorCode::UnknownTopicOrPartition) if is_valid_topic_name(&target.name) => {
                Some(PartitionRef::ByName(target.name.clone(), self.partition))
            }
            Some(_) => None,
        }
    }
}

/// Returns the error that fails all partitions, if any. As in Kafka, transactional batches without a transactional id
/// are unauthorized.
fn refuse_all(
    request: &ProduceRequest<'_>,
    pieces: &[PartitionRecords],
    frame: &[u8],
    rights: &Rights<'_>,
) -> Option<ErrorCode> {
    let is_transactional = |piece: &PartitionRecords| {
        let bytes = frame.get(piece.start..piece.start + piece.len).unwrap_or_default();
        BatchHeader::parse(bytes).is_ok_and(|header| header.has_transactional_flag())
    };
    let may_write = |id: &str| rights.may(Operation::Write, ResourceType::TransactionalId, id);
    if pieces.iter().any(is_transactional) && !request.transactional_id.as_deref().is_some_and(may_write) {
        return Some(ErrorCode::TransactionalIdAuthorizationFailed);
    }
    (!matches!(request.acks, -1..=1)).then_some(ErrorCode::InvalidRequiredAcks)
}

/// `progress` is set if the request has waited for the transaction coordinator or for a worker.
pub(crate) fn handle(
    call: &Call<'_>,
    payload: Payload<'_>,
    body_at: usize,
    progress: Option<Progress>,
    path: &mut DataPath<'_>,
) -> Result<Result<Reply, Obstacle>, DecodeError> {
    let (replicas, gateway) = (path.replicas, path.gateway);
    let (frame, rights) = (payload.bytes(), call.rights());
    let body = frame.get(body_at..).unwrap_or_default();
    let request: ProduceRequest<'_> = call.decode(body)?;
    let policy = AckPolicy { acks: request.acks, timeout_ms: request.timeout_ms };
    let (mut targets, pieces) = split(call, &request, frame, &rights, replicas);
    let refused = refuse_all(&request, &pieces, frame, &rights);
    if refused.is_some() {
        targets.iter_mut().for_each(|target| target.error = refused);
    }
    if !rights.are_all() {
        gateway.note_produce(call.cx.reply.to, !targets.is_empty() && targets.iter().all(|t| t.error.is_none()));
    }
    let is_new = progress.is_none() && refused.is_none();
    let is_obstructed = is_new && !accepts_all(call, &targets, &pieces, frame, replicas);
    let transactional_id = request.transactional_id.as_deref().filter(|_| is_new).map(str::to_owned);
    let parsed = ParsedProduce { targets, pieces, policy, transactional_id, body_at };
    Ok(if is_obstructed {
        Err(Obstacle::Leader(Box::new(parsed)))
    } else {
        proceed(call, payload, parsed, progress, path)
    })
}

/// Verifies, validates and appends.
pub(crate) fn proceed(
    call: &Call<'_>,
    payload: Payload<'_>,
    mut request: ParsedProduce,
    progress: Option<Progress>,
    path: &mut DataPath<'_>,
) -> Result<Reply, Obstacle> {
    let frame = payload.bytes();
    // The node keeps the frame while the request waits.
    let kept_bytes = if progress.is_some() { 0 } else { frame.len() };
    let Progress { mut verified, mut prepared } = progress.unwrap_or_default();
    if let Some(id) = &request.transactional_id {
        let begun = begin_verifications(call, id, &request, frame, path.replicas);
        verified = begun.inspect_err(|_| path.gateway.charge(call.cx, kept_bytes)).map_err(Obstacle::Verification)?;
    }
    let pending = prepare_batches(call, &mut request, frame, &mut prepared, path.replicas, path.thread);
    if pending.is_empty() {
        return Ok(append_all(call, request, payload, &verified, path));
    }
    path.gateway.charge(call.cx, kept_bytes);
    for piece in request.pieces {
        let key = PartitionKey::new(request.targets[piece.topic].id, piece.partition);
        prepared.extend(piece.prepared.map(|result| (key, result)));
    }
    let deferred =
        DeferredProduce { cx: call.cx.clone(), body_at: request.body_at, acks: request.policy.acks, verified };
    let work = BatchValidation::new(payload, pending, prepared, DECOMPRESSED_BYTES_MAX);
    Err(Obstacle::Validation(Box::new(deferred), Box::new(work)))
}

/// Validates the batches that the client may write and this broker leads, and returns those that are left for a worker. All of
/// them are validated before the first is appended, because a request cannot wait between two appends.
fn prepare_batches(
    call: &Call<'_>,
    ParsedProduce { targets, pieces, .. }: &mut ParsedProduce,
    frame: &[u8],
    earlier: &mut PreparedBatches,
    replicas: &Replicas,
    ThreadState { scratch, resumed_work, .. }: &mut ThreadState,
) -> Vec<PendingBatch> {
    let batch_of = |piece: &PartitionRecords| {
        let (key, place) =
            (PartitionKey::new(targets[piece.topic].id, piece.partition), piece.start..piece.start + piece.len);
        let rules = settings::produce_rules(&*replicas.led_config(key)?, call.version(), call.world.now);
        Some(PendingBatch { key, place, rules, summary: piece.inspected })
    };
    let (mut pending, work) = (Vec::new(), if call.cx.is_resumed { resumed_work } else { &mut InlineWork::default() });
    scratch.set_allowance(INLINE_ALLOWANCE - work.decompressed_bytes);
    for piece in pieces.iter_mut().filter(|piece| targets[piece.topic].error.is_none()) {
        if let Some(result) = earlier.remove(&PartitionKey::new(targets[piece.topic].id, piece.partition)) {
            piece.prepared = Some(result);
            continue;
        }
        let Some(batch) = batch_of(piece) else { continue };
        work.checked_bytes += piece.len;
        if work.checked_bytes <= INLINE_BYTES_MAX {
            let result = prepare(&frame[batch.place.clone()], &batch.rules, batch.summary, scratch);
            piece.prepared = (result.is_ok() || scratch.allowance() > 0).then(|| result.map_err(Box::new));
        }
        if piece.prepared.is_none() {
            pending.push(batch);
        }
    }
    work.decompressed_bytes = INLINE_ALLOWANCE - scratch.allowance();
    if !pending.is_empty() {
        // A rewritten batch or an error can be much larger than the frame, so the worker produces them again.
        for piece in pieces.iter_mut().filter(|piece| matches!(piece.prepared, Some(Ok(Some(_)) | Err(_)))) {
            piece.prepared = None;
            pending.extend(batch_of(piece));
        }
        // A request's limits refuse its last batches, which must not always be those of the same partitions.
        let first = call.world.now.mono_ms.unsigned_abs() as usize % pending.len();
        pending.rotate_left(first);
    }
    pending
}

fn append_all(
    call: &Call<'_>,
    ParsedProduce { targets, pieces, policy: AckPolicy { acks, timeout_ms }, .. }: ParsedProduce,
    payload: Payload<'_>,
    verified: &VerificationResults,
    path: &mut DataPath<'_>,
) -> Reply {
    let (frame, replicas, gateway) = (payload.bytes(), path.replicas, path.gateway);
    let mut response = empty_response(&targets);
    let (mut waiting, mut failed, mut record_errors, partitions) = (Vec::new(), None, 0, pieces.len());
    for piece in pieces {
        let (target, topic) = (&targets[piece.topic], &mut response.responses[piece.topic]);
        let key = PartitionKey::new(target.id, piece.partition);
        let batch = (payload.slice(piece.start..piece.start + piece.len), piece.prepared);
        let mut result = match target.error {
            Some(code) => Err(code.into()),
            None => append_produced(call, key, batch, acks, verified, path),
        };
        path.thread.traffic.count_produced(
            target.id,
            call.world.image,
            result.as_ref().ok().map(|(info, _)| info),
            piece.len,
        );
        match &mut result {
            Ok(_) if acks == 0 => {}
            Ok((info, _)) => waiting.push(AwaitedOffset {
                key,
                at: ResponsePosition { outer: piece.topic, inner: topic.partition_responses.len() },
                offset: info.last_offset + 1,
            }),
            Err(refused) => {
                failed = failed.or(Some(refused.code));
                if let Some(ValidationError { faults, .. }) = &mut refused.error {
                    *faults = faults.drain(..).take(RECORD_ERRORS_MAX - record_errors).collect::<Box<[_]>>().into();
                    record_errors += faults.len();
                }
                let batch = &frame[piece.start..piece.start + piece.len];
                guard_order(call, (key, batch), refused.code, replicas, gateway);
            }
        }
        topic.partition_responses.push(partition_response(key, result, replicas));
    }
    response.throttle_time_ms = throttle_produce(call, frame.len(), gateway);
    if failed.is_some() || response.throttle_time_ms > 0 {
        super::produce_trouble::report(call, frame, &response, replicas, gateway);
    }
    if acks == 0 {
        // No response can carry the error. A closed connection makes the producer refresh its metadata.
        let close = |code: ErrorCode| Reply::Close(format!("a produce request with acks=0 failed: {}", code.name()));
        return failed.map_or(Reply::Nothing, close);
    }
    if partitions + record_errors > FEW_RESULTS {
        gateway.note_waiting_response(call.cx.reply.to, (partitions + record_errors) * RESULT_BYTES);
    }
    // The request's timeout limits only the wait for followers, so some clients leave it at 0.
    let write_ms = if acks == 1 { call.world.config.request_timeout_ms } else { 1 };
    let deadline_ms = call.world.now.mono_ms + i64::from(timeout_ms).max(write_ms);
    let wait =
        ProduceWait { reply: call.cx.reply, response, listener: call.cx.listener, appended_ms: call.world.now.mono_ms };
    let done = replicas.wait_for_produced(wait, acks == -1, waiting, deadline_ms, &mut path.thread.agenda);
    done.map_or(Reply::Later, |done| respond(done, &call.world, gateway))
}

/// A partition accepts any sequence number from a producer that it does not know. If it refuses such a producer's batch for lack of
/// room, the next batch may fit. The retry of the first would then count as a duplicate, and its records would be lost.
///
/// DIFFERS: Kafka refuses no batch for lack of room. If Zwirn refuses a new producer's batch for that reason,
/// it reads no further request from that connection, and closes it after its responses.
#[cold]
fn guard_order(
    call: &Call<'_>,
    (key, batch): (PartitionKey, &[u8]),
    code: ErrorCode,
    replicas: &Replicas,
    gateway: &Gateway,
) {
    let reason = match (code, replicas.get(key).as_deref()) {
        (ErrorCode::KafkaStorageError, Some(p))
            if replicas.producer_memory.refuses(p.log(), batch, call.world.memory) =>
        {
            let limit = Limit::Memory(Use::Producers);
            gateway.report_refusal(call.cx, limit, call.world.now);
            limit.to_string()
        }
        (ErrorCode::KafkaStorageError, Some(partition)) if is_of_new_producer(batch, partition.log()) => {
            format!("{}-{} has no room for a producer's first batch", partition.topic, key.partition)
        }
        (ErrorCode::LeaderNotAvailable, Some(partition)) if is_of_new_producer(batch, partition.log()) => {
            format!("a switchover delays a producer's first batch for {}-{}", partition.topic, key.partition)
        }
        _ => return,
    };
    gateway.close_after_refusal(call.cx, reason, call.world.now);
}

fn accepts_all(
    call: &Call<'_>,
    targets: &[Target],
    pieces: &[PartitionRecords],
    frame: &[u8],
    replicas: &Replicas,
) -> bool {
    pieces.iter().all(|p| {
        let batch = frame.get(p.start..p.start + p.len).unwrap_or_default();
        let accepts = |t: &Target| replicas.accepts_append(PartitionKey::new(t.id, p.partition), batch, &call.world);
        targets.get(p.topic).is_some_and(accepts)
    })
}

/// Returns the producer's throttle time from the byte and request quotas. This node's own dead letters are not charged.
fn throttle_produce(call: &Call<'_>, frame_bytes: usize, gateway: &Gateway) -> i32 {
    let (Some(client), Some(_)) = (&call.cx.client, &call.cx.principal) else { return 0 };
    let for_bytes = gateway.throttle_bytes(Kind::Produce, call.cx.reply.to, client, frame_bytes as u64, call.world.now);
    for_bytes.max(call.cx.throttle_ms)
}

/// Numbers distinct keys from 0. Most requests have one key, which needs no allocation.
#[derive(Default)]
struct Numbering<K> {
    first: Option<K>,
    others: BTreeMap<K, usize>,
}

impl<K: Ord + Copy> Numbering<K> {
    fn of(&mut self, key: K) -> usize {
        let next = self.others.len() + 1;
        if *self.first.get_or_insert(key) == key { 0 } else { *self.others.entry(key).or_insert(next) }
    }
}

/// Locates each partition's records in the frame and resolves the topics.
fn split(
    call: &Call<'_>,
    request: &ProduceRequest<'_>,
    frame: &[u8],
    rights: &Rights<'_>,
    replicas: &Replicas,
) -> (Vec<Target>, Vec<PartitionRecords>) {
    let by_id = call.version() >= TopicProduceData::TOPIC_ID_SINCE;
    let mut targets: Vec<Target> = Vec::with_capacity(request.topic_data.len());
    let mut pieces = Vec::with_capacity(request.topic_data.iter().map(|data| data.partition_data.len()).sum());
    // Repeated topics are merged. If a partition is named twice, the last batch wins.
    let (mut topic_numbers, mut piece_numbers) = (Numbering::default(), Numbering::default());
    // The response omits a topic without partitions.
    for data in request.topic_data.iter().filter(|data| !data.partition_data.is_empty()) {
        // The id comes first, because glibc's memcmp is slow for the dangling pointers of empty names.
        let topic = topic_numbers.of((data.topic_id, data.name.as_ref()));
        if topic == targets.len() {
            targets.push(target(call, data, by_id, rights, replicas));
        }
        for part in &data.partition_data {
            let bytes = part.records.as_ref().map_or(&[][..], |r| r.bytes());
            let (start, len) = place_in(frame, bytes);
            let inspected = call.cx.inspection.at(start, len);
            let piece = PartitionRecords { topic, partition: part.index, start, len, inspected, prepared: None };
            match pieces.get_mut(piece_numbers.of((topic, part.index))) {
                Some(same) => *same = piece,
                None => pieces.push(piece),
            }
        }
    }
    (targets, pieces)
}

fn target(
    call: &Call<'_>,
    data: &TopicProduceData<'_>,
    by_id: bool,
    rights: &Rights<'_>,
    replicas: &Replicas,
) -> Target {
    let (name, id) = if by_id {
        (call.world.image.topics.get(&data.topic_id).map(|t| t.name.clone()).unwrap_or_default(), Some(data.topic_id))
    } else {
        (data.name.clone().into_owned(), call.world.image.topic_ids.get(data.name.as_ref()).copied())
    };
    let error = match id {
        _ if !replicas.is_published() => Some(ErrorCode::NotLeaderOrFollower),
        Some(_) if by_id && name.is_empty() => Some(ErrorCode::UnknownTopicId),
        _ if !rights.may(Operation::Write, ResourceType::Topic, &name) => Some(ErrorCode::TopicAuthorizationFailed),
        None => Some(ErrorCode::UnknownTopicOrPartition),
        Some(_) if INTERNAL_TOPICS.contains(&name.as_str()) => Some(ErrorCode::InvalidTopicException),
        Some(_) => None,
    };
    Target { name, id: id.unwrap_or(Uuid::ZERO), error }
}

/// Returns where the batch went, and the log start offset.
fn append_produced(
    call: &Call<'_>,
    key: PartitionKey,
    (bytes, prepared): (Payload<'_>, Option<PreparedBatch>),
    acks: i16,
    verified: &VerificationResults,
    DataPath { replicas, thread, .. }: &mut DataPath<'_>,
) -> Result<(AppendInfo, Offset), AppendRejection> {
    if let Some(Err(code)) = verified.partitions.get(&key) {
        return Err(AppendRejection::before_log(*code));
    }
    let by_id = call.version() >= TopicProduceData::TOPIC_ID_SINCE;
    let len = prepared.iter().flatten().flatten().next().map_or(bytes.len(), Vec::len);
    let mut partition = replicas.writable(key, by_id, len, &call.world)?;
    if partition.access() != Access::Writable {
        return Err(AppendRejection::read_only(&partition, &bytes, &call.world));
    }
    let prepared = prepared.ok_or(ErrorCode::NotLeaderOrFollower)?;
    let rewritten = prepared.map_err(|error| AppendRejection { code: error.code, error: Some(*error) })?;
    if replicas.producer_memory.refuses(partition.log(), &bytes, call.world.memory) {
        return Err(AppendRejection::at_limit(Limit::Memory(Use::Producers)));
    }
    let origin = AppendOrigin::Client(verified.for_partition(key));
    match partition.append_as_leader(
        rewritten.as_ref().map_or(bytes, Payload::from),
        origin,
        acks == -1,
        call.world.now,
    ) {
        Ok(info) => {
            let log_start = partition.log().log_start_offset();
            thread.agenda.touch(key);
            thread.on_append.into_iter().for_each(|hook| hook());
            Ok((info, log_start))
        }
        Err(AppendRefused::Code(code)) => Err(code.into()),
        Err(AppendRefused::Storage(error)) => {
            replicas.report_failure(error);
            Err(ErrorCode::KafkaStorageError.into())
        }
    }
}

fn empty_response(targets: &[Target]) -> ProduceResponse<'static> {
    let topic = |t: &Target| TopicProduceResponse { name: t.name.clone().into(), topic_id: t.id, ..Default::default() };
    ProduceResponse { responses: targets.iter().map(topic).collect(), ..Default::default() }
}
