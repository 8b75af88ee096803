//! Produce: records go from the frame they came in straight to the log.

use std::collections::BTreeMap;

use coordinator::Producer;
use protocol::error::ErrorCode;
use protocol::messages::produce_request::TopicProduceData;
use protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, TopicProduceResponse,
};
use protocol::messages::{ProduceRequest, ProduceResponse};
use protocol::records::{
    Batch, BatchHeader, BatchSummary, ValidationError, check_size, recompress, set_create_time, validate,
};
use protocol::time::Now;
use protocol::wire::{DecodeError, Uuid};
use replication::{AppendRefused, PartitionKey};
use security::acl::{Operation, ResourceType};
use storage::{AppendInfo, AppendOrigin};

use super::INTERNAL_TOPICS;
use super::metadata::is_valid_topic_name;
use crate::api::Handled;
use crate::authorization::Rights;
use crate::coordinators::{Asker, HeldFrame, HeldProduce, Support, VerificationRequest, Verified};
use crate::effect::ConnId;
use crate::gateway::{Context, Kind, ReplyTo};
use crate::node::Node;
use crate::produce_holds::PartitionRef;
use crate::replicas::ProduceWait;
use crate::settings;
use crate::world::world;

/// From here on topics go by id (KIP-516).
const TOPIC_IDS_FROM: i16 = 13;
/// From here on partitions are added to their transaction by the leader (transaction version 2).
const ADDS_FROM: i16 = 12;
/// From here on clients know TRANSACTION_ABORTABLE.
const ABORTABLE_FROM: i16 = 11;
/// From here on an error names the new leader (KIP-951).
const LEADER_HINTS_FROM: i16 = 10;

/// One partition's records: where they are in the frame.
struct Piece {
    topic: usize,
    partition: i32,
    start: usize,
    len: usize,
    inspected: Option<BatchSummary>,
}

/// What has to be asked before a transactional request is carried out.
struct Unverified {
    conn: ConnId,
    question: VerificationRequest,
    verified: Verified,
    keys: Vec<PartitionKey>,
}

struct Target {
    name: String,
    id: Uuid,
    /// Set if no partition of the topic can be written.
    error: Option<ErrorCode>,
}

impl Piece {
    /// Returns `None` if neither newer metadata nor another leader would change the answer.
    fn partition_ref(&self, targets: &[Target]) -> Option<PartitionRef> {
        let target = targets.get(self.topic)?;
        match target.error {
            None | Some(ErrorCode::UnknownTopicId) => Some(PartitionRef::ById((target.id, self.partition))),
            Some(ErrorCode::UnknownTopicOrPartition) if is_valid_topic_name(&target.name) => {
                Some(PartitionRef::ByName(target.name.clone(), self.partition))
            }
            Some(_) => None,
        }
    }
}

struct Refused {
    code: ErrorCode,
    error: Option<ValidationError>,
}

impl Refused {
    /// Kafka tells where the log begins if the log, and not something before it, refused the batch; but not with these
    /// errors (`ReplicaManager.appendToLocalLog`).
    fn reached_log(&self) -> bool {
        let is_told = !matches!(
            self.code,
            ErrorCode::UnknownTopicOrPartition
                | ErrorCode::UnknownTopicId
                | ErrorCode::NotLeaderOrFollower
                | ErrorCode::MessageTooLarge
                | ErrorCode::RecordListTooLarge
                | ErrorCode::CorruptMessage
                | ErrorCode::KafkaStorageError
                | ErrorCode::InvalidRequiredAcks
                | ErrorCode::TransactionalIdAuthorizationFailed
                | ErrorCode::TopicAuthorizationFailed
                | ErrorCode::InvalidTopicException
        );
        is_told && self.error.as_ref().is_none_or(|error| !error.is_request_level)
    }
}

impl Refused {
    fn before_log(code: ErrorCode) -> Self {
        let error = ValidationError { code, message: None, faults: Vec::new(), is_request_level: true };
        Refused { code, error: Some(error) }
    }
}

/// What no partition can be written for. Kafka counts a transaction without a name as one that nobody may write.
fn refuse_all(request: &ProduceRequest<'_>, pieces: &[Piece], frame: &[u8], rights: &Rights<'_>) -> Option<ErrorCode> {
    let is_transactional = |piece: &Piece| {
        let bytes = frame.get(piece.start..piece.start + piece.len).unwrap_or_default();
        BatchHeader::parse(bytes).is_ok_and(|header| header.has_producer_id() && header.is_transactional())
    };
    let may_write = |id: &str| rights.may(Operation::Write, ResourceType::TransactionalId, id);
    if pieces.iter().any(is_transactional) && !request.transactional_id.as_deref().is_some_and(may_write) {
        return Some(ErrorCode::TransactionalIdAuthorizationFailed);
    }
    (!matches!(request.acks, -1..=1)).then_some(ErrorCode::InvalidRequiredAcks)
}

impl From<ErrorCode> for Refused {
    fn from(code: ErrorCode) -> Self {
        Refused { code, error: None }
    }
}

impl Node {
    pub(crate) fn handle_produce(&mut self, cx: &Context, frame: &mut [u8], body_at: usize, now: Now) -> Handled {
        self.produce(cx, frame, body_at, None, now)
    }

    /// `verified` is what the transaction's coordinator said, if it has been asked.
    pub(crate) fn produce(
        &mut self,
        cx: &Context,
        frame: &mut [u8],
        body_at: usize,
        verified: Option<Verified>,
        now: Now,
    ) -> Result<(), DecodeError> {
        let request: ProduceRequest<'_> = cx.decode(frame.get(body_at..).unwrap_or_default())?;
        let (acks, timeout_ms) = (request.acks, request.timeout_ms);
        let (targets, pieces) = self.split(cx, &request, frame);
        let refused = refuse_all(&request, &pieces, frame, &self.rights(cx));
        let is_unverified = verified.is_none() && refused.is_none();
        if is_unverified && !self.accepts_all(&targets, &pieces) {
            let partitions = pieces.iter().filter_map(|piece| piece.partition_ref(&targets));
            if self.hold_for_leader(cx, (frame, body_at), (acks, timeout_ms), partitions, now) {
                return Ok(());
            }
        }
        let transactional_id = request.transactional_id.filter(|_| is_unverified).map(|id| id.into_owned());
        let verified = match transactional_id {
            Some(id) => match self.begin_verifications(cx, &id, &targets, &pieces, frame, now) {
                Ok(verified) => verified,
                Err(asked) => {
                    self.hold_produce(HeldFrame { cx: cx.clone(), frame: frame.to_vec(), body_at }, *asked, now);
                    return Ok(());
                }
            },
            None => verified.unwrap_or_default(),
        };
        let mut response = empty_response(&targets);
        let mut waiting = Vec::new();
        let mut failed = None;
        for piece in &pieces {
            let Some(target) = targets.get(piece.topic) else { continue };
            let key = (target.id, piece.partition);
            let bytes = frame.get_mut(piece.start..piece.start + piece.len).unwrap_or_default();
            let outcome = match refused.or(target.error) {
                Some(code) => Err(code.into()),
                None => self.append_produced(key, (bytes, piece.inspected), (cx.reply.version, acks), &verified, now),
            };
            self.gateway.count_produced(target.id, &self.image, outcome.as_ref().ok().map(|(info, _)| info), piece.len);
            let Some(topic) = response.responses.get_mut(piece.topic) else { continue };
            let part = match outcome {
                Ok((info, log_start)) => {
                    if acks != 0 {
                        waiting.push((key, (piece.topic, topic.partition_responses.len()), info.last_offset + 1));
                    }
                    PartitionProduceResponse {
                        index: piece.partition,
                        base_offset: info.first_offset,
                        log_append_time_ms: info.log_append_time,
                        log_start_offset: log_start,
                        ..Default::default()
                    }
                }
                Err(refused) => {
                    failed.get_or_insert(refused.code);
                    let log_start = self.replicas.get(key).filter(|_| refused.reached_log());
                    let log_start = log_start.map_or(-1, |p| p.log().log_start_offset());
                    refused_part(piece.partition, refused, log_start)
                }
            };
            topic.partition_responses.push(part);
        }
        response.throttle_time_ms = self.throttle_produce(cx, frame.len(), now);
        self.finish_produce(cx, acks, response, waiting, failed, timeout_ms, now);
        Ok(())
    }

    fn accepts_all(&self, targets: &[Target], pieces: &[Piece]) -> bool {
        pieces.iter().all(|p| targets.get(p.topic).is_some_and(|t| self.replicas.accepts_appends((t.id, p.partition))))
    }

    /// What the producer has to wait, because of its bytes or of the time that its requests took.
    fn throttle_produce(&mut self, cx: &Context, frame_bytes: usize, now: Now) -> i32 {
        let Some(client) = &cx.client else { return 0 };
        let for_bytes = self.gateway.throttle_bytes(Kind::Produce, cx.reply.to, client, frame_bytes as u64, now);
        for_bytes.max(cx.throttle_ms)
    }

    #[allow(clippy::too_many_arguments)] // One call; a struct would only name them twice.
    fn finish_produce(
        &mut self,
        cx: &Context,
        acks: i16,
        response: ProduceResponse<'static>,
        waiting: Vec<(PartitionKey, (usize, usize), i64)>,
        failed: Option<ErrorCode>,
        timeout_ms: i32,
        now: Now,
    ) {
        if acks == 0 {
            // There is no answer to say it in: a closed connection makes the producer look at its metadata.
            if let Some(code) = failed {
                return self.hang_up(cx.reply, format!("a produce request with acks=0 failed: {}", code.name()));
            }
            return self.gateway.answer_nothing(cx.reply.to, &mut self.effects);
        }
        let deadline_ms = now.mono_ms + i64::from(timeout_ms.max(0));
        let wait = ProduceWait { reply: cx.reply, response, listener: cx.listener };
        if let Some(done) = self.replicas.wait_for_produced(wait, acks == -1, waiting, deadline_ms) {
            self.respond_produce(done.reply, done.listener, done.response);
        }
    }

    /// Which of a transactional request's partitions are open to its producer; or the question to ask first.
    fn begin_verifications(
        &mut self,
        cx: &Context,
        transactional_id: &str,
        targets: &[Target],
        pieces: &[Piece],
        frame: &[u8],
        now: Now,
    ) -> Result<Verified, Box<Unverified>> {
        let version = cx.reply.version;
        let support = Support { adds: version >= ADDS_FROM, knows_abortable: version >= ABORTABLE_FROM };
        let is_off = !settings::verifies_transactions(&self.image, &self.config);
        let mut verified = Verified { is_off, ..Default::default() };
        let Some(conn) = cx.reply.to.conn().filter(|_| support.adds || !is_off) else { return Ok(verified) };
        let mut producer = None;
        let (mut keys, mut partitions) = (Vec::new(), Vec::new());
        for piece in pieces {
            let Some(target) = targets.get(piece.topic).filter(|target| target.error.is_none()) else { continue };
            let key = (target.id, piece.partition);
            let bytes = frame.get(piece.start..piece.start + piece.len).unwrap_or_default();
            // What is no batch is refused later.
            let Ok(header) = BatchHeader::parse(bytes) else { continue };
            if !header.has_producer_id() || !header.is_transactional() {
                continue;
            }
            let of_batch = (header.producer_id, header.producer_epoch);
            if *producer.get_or_insert(of_batch) != of_batch {
                verified.partitions.insert(key, Err(ErrorCode::InvalidProducerIdMapping));
                continue;
            }
            let Some(partition) = self.replicas.get_mut(key) else { continue };
            match partition.begin_verification(of_batch, header.base_sequence, support.adds, now) {
                Ok(None) => {}
                Ok(Some(guard)) => {
                    verified.partitions.insert(key, Ok(guard));
                    keys.push(key);
                    partitions.push((target.name.clone(), piece.partition));
                }
                Err(code) => {
                    verified.partitions.insert(key, Err(code));
                }
            }
        }
        let Some((id, epoch)) = producer.filter(|_| !keys.is_empty()) else { return Ok(verified) };
        let question = VerificationRequest {
            transactional_id: transactional_id.to_owned(),
            producer: Producer { id, epoch },
            support,
            partitions,
            asker: Asker::Produce(conn),
            give_up_ms: now.mono_ms + self.config.add_partitions_to_txn_retry_backoff_max_ms,
        };
        Err(Box::new(Unverified { conn, question, verified, keys }))
    }

    fn hold_produce(&mut self, request: HeldFrame, asked: Unverified, now: Now) {
        let Unverified { conn, question, verified, keys } = asked;
        self.gateway.hold_back(conn, true);
        let held = HeldProduce { conn, request, verified, keys };
        self.coordinators.verify_produce(held, question, &world!(self, now));
    }

    /// The coordinator has answered: the request is carried out, and its connection is read on.
    pub(crate) fn resume_produce(&mut self, held: HeldProduce, now: Now) {
        self.gateway.hold_back(held.conn, false);
        let HeldFrame { cx, mut frame, body_at } = held.request;
        if let Err(error) = self.produce(&cx, &mut frame, body_at, Some(held.verified), now) {
            self.close_connection(held.conn, format!("Produce request: {error}"));
        }
    }

    /// Where each partition's records are, and which topics they are for.
    fn split(&self, cx: &Context, request: &ProduceRequest<'_>, frame: &[u8]) -> (Vec<Target>, Vec<Piece>) {
        let by_id = cx.reply.version >= TOPIC_IDS_FROM;
        let rights = self.rights(cx);
        let mut targets: Vec<Target> = Vec::with_capacity(request.topic_data.len());
        let mut pieces: Vec<Piece> = Vec::new();
        // A topic that is named twice is one; of a partition that is named twice, the last batch counts.
        let mut topics_at: BTreeMap<(&str, Uuid), usize> = BTreeMap::new();
        let mut pieces_at: BTreeMap<(usize, i32), usize> = BTreeMap::new();
        // A topic without partitions has no place in the answer.
        for data in request.topic_data.iter().filter(|data| !data.partition_data.is_empty()) {
            let topic = *topics_at.entry((data.name.as_ref(), data.topic_id)).or_insert_with(|| {
                targets.push(self.target(data, by_id, &rights));
                targets.len() - 1
            });
            for part in &data.partition_data {
                let bytes = part.records.as_ref().map_or(&[][..], |r| r.bytes());
                let (start, len) = place_in(frame, bytes);
                let inspected = cx.inspection.at(start, len);
                let piece = Piece { topic, partition: part.index, start, len, inspected };
                let at = *pieces_at.entry((topic, part.index)).or_insert(pieces.len());
                match pieces.get_mut(at) {
                    Some(same) => *same = piece,
                    None => pieces.push(piece),
                }
            }
        }
        (targets, pieces)
    }

    fn target(&self, data: &TopicProduceData<'_>, by_id: bool, rights: &Rights<'_>) -> Target {
        let (name, id) = if by_id {
            (self.image.topics.get(&data.topic_id).map(|t| t.name.clone()).unwrap_or_default(), Some(data.topic_id))
        } else {
            (data.name.clone().into_owned(), self.image.topic_ids.get(data.name.as_ref()).copied())
        };
        let error = match id {
            _ if !self.replicas.is_published() => Some(ErrorCode::NotLeaderOrFollower),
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
        &mut self,
        key: PartitionKey,
        (bytes, inspected): (&mut [u8], Option<BatchSummary>),
        (version, acks): (i16, i16),
        verified: &Verified,
        now: Now,
    ) -> Result<(AppendInfo, i64), Refused> {
        if let Some(Err(code)) = verified.partitions.get(&key) {
            return Err(Refused::before_log(*code));
        }
        let by_id = version >= TOPIC_IDS_FROM;
        let (partition, config) = self.replicas.writable(key, by_id, bytes.len(), &world!(self, now))?;
        let rules = settings::produce_rules(config, version, now);
        let scratch = &mut self.scratch;
        let refused = |error: ValidationError| Refused { code: error.code, error: Some(error) };
        let validated = validate(bytes, &rules, inspected, scratch).map_err(refused)?;
        if let Some(max_timestamp) = validated.max_timestamp {
            set_create_time(bytes, max_timestamp);
        }
        let origin = AppendOrigin::Client(verified.shown(key));
        let appended = match validated.recompress {
            None => partition.append_as_leader(bytes, origin, acks == -1, now),
            Some(codec) => {
                let batch = Batch::parse(bytes).map_err(|_| ErrorCode::CorruptMessage)?;
                let mut other =
                    recompress(&batch, codec, rules.level, scratch).map_err(|_| ErrorCode::CorruptMessage)?;
                check_size(other.len(), &rules).map_err(refused)?;
                partition.append_as_leader(&mut other, origin, acks == -1, now)
            }
        };
        match appended {
            Ok(info) => {
                let log_start = partition.log().log_start_offset();
                self.replicas.touch(key);
                Ok((info, log_start))
            }
            Err(AppendRefused::Code(code)) => Err(code.into()),
            Err(AppendRefused::Storage(error)) => {
                self.replicas.storage_failed(error, &world!(self, now));
                Err(ErrorCode::KafkaStorageError.into())
            }
        }
    }

    /// Sends an answer, with the new leaders' addresses where the producer asked the wrong broker.
    pub(crate) fn respond_produce(
        &mut self,
        reply: ReplyTo,
        listener: Option<usize>,
        mut response: ProduceResponse<'static>,
    ) {
        if reply.version >= LEADER_HINTS_FROM {
            let mut endpoints: Vec<NodeEndpoint<'static>> = Vec::new();
            for topic in &mut response.responses {
                let id = self.image.topic_ids.get(topic.name.as_ref()).copied().unwrap_or(topic.topic_id);
                for part in &mut topic.partition_responses {
                    if part.error_code != ErrorCode::NotLeaderOrFollower as i16 {
                        continue;
                    }
                    let Some(hint) = self.leader_hint((id, part.index), listener) else { continue };
                    part.current_leader =
                        LeaderIdAndEpoch { leader_id: hint.leader, leader_epoch: hint.epoch, ..Default::default() };
                    if endpoints.iter().all(|e| e.node_id != hint.leader) {
                        endpoints.push(NodeEndpoint {
                            node_id: hint.leader,
                            host: hint.host.into(),
                            port: hint.port,
                            rack: hint.rack.map(Into::into),
                            ..Default::default()
                        });
                    }
                }
            }
            response.node_endpoints = endpoints;
        }
        let by_id = reply.version >= TOPIC_IDS_FROM;
        for topic in &mut response.responses {
            if by_id {
                topic.name = "".into();
            } else {
                topic.topic_id = Uuid::ZERO;
            }
        }
        self.respond(reply, &response);
    }
}

/// Offset and length of `part` within `whole`, of which it is a slice; nothing else if it is not.
pub(crate) fn place_in(whole: &[u8], part: &[u8]) -> (usize, usize) {
    let start = (part.as_ptr() as usize).wrapping_sub(whole.as_ptr() as usize);
    if !part.is_empty() && start.checked_add(part.len()).is_some_and(|end| end <= whole.len()) {
        (start, part.len())
    } else {
        (0, 0)
    }
}

fn empty_response(targets: &[Target]) -> ProduceResponse<'static> {
    let topic = |t: &Target| TopicProduceResponse { name: t.name.clone().into(), topic_id: t.id, ..Default::default() };
    ProduceResponse { responses: targets.iter().map(topic).collect(), ..Default::default() }
}

fn refused_part(index: i32, refused: Refused, log_start_offset: i64) -> PartitionProduceResponse<'static> {
    let mut part = PartitionProduceResponse {
        index,
        error_code: refused.code.into(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset,
        ..Default::default()
    };
    if let Some(error) = refused.error {
        part.error_message = error.message.map(Into::into);
        part.record_errors = error
            .faults
            .into_iter()
            .map(|fault| BatchIndexAndErrorMessage {
                batch_index: fault.index,
                batch_index_error_message: Some(fault.message.into()),
                ..Default::default()
            })
            .collect();
    }
    part
}
