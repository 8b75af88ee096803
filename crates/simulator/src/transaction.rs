//! A transactional producer that runs one transaction at a time, like Kafka's clients. It speaks
//! either the old protocol or transaction version 2, in which leaders add partitions and every
//! transaction has its own epoch.

use std::collections::{BTreeMap, VecDeque};

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};
use protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProduceRequest,
    TxnOffsetCommitRequest,
};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::time::Now;
use protocol::wire::Records;

use crate::checkers::transactions::{ProducerIncarnation, TransactionNumber};
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, Reply, To, decoded, frame};
use crate::coordinators::{CoordinatorFinder, GROUP, TRANSACTION};

pub const TIMEOUT_MS: i32 = 5_000;
/// How long a batch is retried (`delivery.timeout.ms`).
const DELIVERY_MS: i64 = 2_500;
const INIT_VERSION: i16 = 5;
const ADD_VERSION: i16 = 3;
const ADD_OFFSETS_VERSION: i16 = 3;

/// The request versions that belong to a transaction version.
struct Versions {
    produce: i16,
    offsets: i16,
    end: i16,
}

const OLD: Versions = Versions { produce: 11, offsets: 3, end: 3 };
const NEW: Versions = Versions { produce: 13, offsets: 5, end: 5 };

/// Offsets that a member of a group commits in a transaction.
#[derive(Clone, Debug)]
pub struct Offsets {
    /// The committing member's name for the checkers.
    pub owner: String,
    pub group: String,
    pub epoch: i32,
    pub member_id: String,
    pub instance: Option<String>,
    pub topic: &'static str,
    pub partition: i32,
    pub offset: i64,
}

#[derive(Clone, Debug)]
pub enum Step {
    /// Before transaction version 2 the producer adds partitions itself.
    Add(Vec<(&'static str, i32)>),
    AddOffsets(String),
    Produce {
        topic: &'static str,
        partition: i32,
        values: Vec<String>,
    },
    Offsets(Offsets),
    End {
        commit: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    Aborted,
    /// The producer was fenced, so it does not know the transaction's outcome.
    Lost,
}

/// The kind of request that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InFlight {
    Coordinator,
    GroupCoordinator,
    Init,
    Step,
}

struct OpenTransaction {
    number: TransactionNumber,
    steps: VecDeque<Step>,
    /// When the step was first sent.
    since_ms: Option<i64>,
    /// When the offsets were first sent.
    offsets_since_ms: i64,
    offsets: Option<Offsets>,
}

pub struct TransactionalProducer {
    pub id: String,
    /// Distinguishes this producer from others with the same transactional id.
    incarnation: ProducerIncarnation,
    uses_new_protocol: bool,
    versions: &'static Versions,
    finder: CoordinatorFinder,
    group_finder: CoordinatorFinder,
    identity: Option<(i64, i16)>,
    /// The producer id and epoch with which it requests an epoch bump (KIP-360).
    expected: Option<(i64, i16)>,
    sequences: BTreeMap<(&'static str, i32), i32>,
    open: Option<OpenTransaction>,
    in_flight: InFlight,
}

impl TransactionalProducer {
    pub fn new(id: String, uses_new_protocol: bool, group: &str) -> Self {
        TransactionalProducer {
            finder: CoordinatorFinder::new(&id, TRANSACTION),
            group_finder: CoordinatorFinder::new(group, GROUP),
            id,
            incarnation: ProducerIncarnation::default(),
            uses_new_protocol,
            versions: if uses_new_protocol { &NEW } else { &OLD },
            identity: None,
            expected: None,
            sequences: BTreeMap::new(),
            open: None,
            in_flight: InFlight::Init,
        }
    }

    /// The transactional id and the incarnation that will run the next transaction.
    pub fn incarnation(&self) -> (&str, ProducerIncarnation) {
        (&self.id, self.incarnation)
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub fn is_idle(&self) -> bool {
        self.identity.is_some() && self.open.is_none()
    }

    /// Whether the commit is the only remaining step.
    pub fn is_at_end(&self) -> bool {
        matches!(self.step(), Some(Step::End { commit: true }))
    }

    /// Begins a transaction with these steps. The last step must end it.
    pub fn begin(&mut self, number: TransactionNumber, steps: Vec<Step>) {
        let mut all = VecDeque::new();
        if !self.uses_new_protocol {
            let mut partitions: Vec<(&'static str, i32)> = Vec::new();
            for step in &steps {
                match step {
                    Step::Produce { topic, partition, .. } if !partitions.contains(&(*topic, *partition)) => {
                        partitions.push((topic, *partition));
                    }
                    Step::Offsets(offsets) => all.push_back(Step::AddOffsets(offsets.group.clone())),
                    _ => {}
                }
            }
            all.push_front(Step::Add(partitions));
        }
        all.extend(steps);
        self.open = Some(OpenTransaction { number, steps: all, since_ms: None, offsets_since_ms: 0, offsets: None });
    }

    /// Simulates a restart, which abandons the open transaction.
    pub fn abandon(&mut self, checkers: &mut Checkers) {
        if let Some(open) = self.open.take() {
            checkers.transactions.on_abandoned(open.number);
        }
        self.identity = None;
        self.expected = None;
        self.finder.forget();
        self.group_finder.forget();
    }

    /// Returns the next request, or `None` if the producer is ready to begin a transaction.
    pub fn client_request(
        &mut self,
        metadata_cache: &MetadataCache,
        now: Now,
        checkers: &mut Checkers,
    ) -> Option<ClientRequest> {
        let Some(to) = self.finder.to() else {
            self.in_flight = InFlight::Coordinator;
            return Some(self.finder.client_request());
        };
        let Some(identity) = self.identity else {
            self.in_flight = InFlight::Init;
            checkers.transactions.on_init_sent(&self.id);
            return Some(self.init(to));
        };
        let open = self.open.as_mut()?;
        let step = open.steps.front().expect("the end is the last step").clone();
        self.in_flight = InFlight::Step;
        open.since_ms.get_or_insert(now.mono_ms);
        let (id, versions) = (self.id.as_str(), self.versions);
        Some(match step {
            Step::Add(partitions) => add_partitions(to, id, identity, &partitions),
            Step::AddOffsets(group) => add_offsets(to, id, identity, &group),
            Step::Produce { topic, partition, values } => {
                let sequence = self.sequences.get(&(topic, partition)).copied().unwrap_or(0);
                produce(metadata_cache, id, identity, versions.produce, (topic, partition), sequence, &values)
            }
            Step::Offsets(offsets) => {
                let Some(to) = self.group_finder.to() else {
                    self.in_flight = InFlight::GroupCoordinator;
                    return Some(self.group_finder.client_request());
                };
                open.offsets_since_ms = open.since_ms.unwrap_or(now.mono_ms);
                open.offsets = Some(offsets.clone());
                commit_offsets(to, id, identity, versions.offsets, &offsets)
            }
            Step::End { commit } => {
                checkers.transactions.on_end_sent(open.number, commit);
                end(to, id, identity, versions.end, commit)
            }
        })
    }

    fn init(&self, to: To) -> ClientRequest {
        let (producer_id, producer_epoch) = self.expected.unwrap_or((-1, -1));
        let request = InitProducerIdRequest {
            transactional_id: Some(self.id.as_str().into()),
            transaction_timeout_ms: TIMEOUT_MS,
            producer_id,
            producer_epoch,
            ..Default::default()
        };
        ClientRequest::new(to, ApiKey::InitProducerId, frame(ApiKey::InitProducerId, INIT_VERSION, &request))
    }

    /// The request got no response. It is retried, a batch only until its delivery timeout.
    pub fn on_lost(&mut self, now: Now) {
        match self.in_flight {
            InFlight::Step if matches!(self.step(), Some(Step::Produce { .. })) => {
                let open = self.open.as_mut().expect("it has a step");
                if open.since_ms.is_some_and(|since_ms| now.mono_ms - since_ms > DELIVERY_MS) {
                    open.steps = VecDeque::from([Step::End { commit: false }]);
                    open.since_ms = None;
                    self.expected = self.identity.filter(|_| !self.uses_new_protocol);
                }
            }
            InFlight::Step if matches!(self.step(), Some(Step::Offsets(_))) => self.group_finder.forget(),
            _ => self.finder.forget(),
        }
    }

    fn step(&self) -> Option<&Step> {
        self.open.as_ref().and_then(|open| open.steps.front())
    }

    /// Returns `Err` if the client should back off, and `Some` when the transaction has ended.
    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<Option<Outcome>, String> {
        match self.in_flight {
            InFlight::Coordinator => self.finder.on_response(reply.frame).map(|()| None),
            InFlight::GroupCoordinator => self.group_finder.on_response(reply.frame).map(|()| None),
            InFlight::Init => self.on_initialized(reply.frame, checkers).map(|()| None),
            InFlight::Step => self.on_step(reply, checkers),
        }
    }

    fn on_initialized(&mut self, frame: &[u8], checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<InitProducerIdRequest<'_>>(frame, INIT_VERSION)?;
        checkers.transactions.on_init_answered(&self.id);
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {
                let identity = (response.producer_id, response.producer_epoch);
                self.incarnation = checkers.transactions.on_initialized(&self.id, identity);
                self.identity = Some(identity);
                self.expected = None;
                self.sequences.clear();
                Ok(())
            }
            error => {
                self.finder.on_error_code(error);
                if matches!(error, ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch) {
                    self.expected = None;
                }
                Err(error.to_string())
            }
        }
    }

    fn on_step(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<Option<Outcome>, String> {
        let Some(open) = self.open.as_mut() else {
            return Err("a response arrived without an open transaction".to_owned());
        };
        let step = open.steps.front().expect("the end is the last step").clone();
        let (code, result) = read(&step, reply.frame, self.versions)?;
        match code {
            ErrorCode::None => {}
            ErrorCode::DuplicateSequenceNumber if matches!(step, Step::Produce { .. }) => {}
            code => return self.on_refused(&step, code, checkers),
        }
        open.since_ms = None;
        open.steps.pop_front();
        match step {
            Step::Produce { topic, partition, values } => {
                *self.sequences.entry((topic, partition)).or_insert(0) += values.len() as i32;
                checkers.transactions.on_produced(open.number, topic, partition, result.offset);
                Ok(None)
            }
            Step::End { commit } => {
                let outcome = if commit { Outcome::Committed } else { Outcome::Aborted };
                checkers.transactions.on_ended(open.number, commit);
                let open = self.open.take();
                if let Some((open, offsets)) = open.and_then(|mut o| o.offsets.take().map(|offsets| (o, offsets))) {
                    if commit {
                        let place = (offsets.group, offsets.partition);
                        let times = (open.offsets_since_ms, reply.now.mono_ms);
                        checkers.groups.on_committed(place, &offsets.owner, offsets.offset, times);
                    }
                }
                if let Some(next) = result.producer.filter(|_| self.uses_new_protocol) {
                    self.identity = Some(next);
                    self.sequences.clear();
                }
                Ok(Some(outcome))
            }
            _ => Ok(None),
        }
    }

    /// Handles an error, which is retriable, requires an abort, or means that the producer was
    /// fenced.
    fn on_refused(&mut self, step: &Step, code: ErrorCode, checkers: &mut Checkers) -> Result<Option<Outcome>, String> {
        match step {
            Step::Offsets(_) => self.group_finder.on_error_code(code),
            Step::Produce { .. } => {}
            _ => self.finder.on_error_code(code),
        }
        let is_retriable = code.is_retriable() || matches!(code, ErrorCode::CoordinatorLoadInProgress);
        let open = self.open.as_mut().expect("the caller has checked it");
        let number = open.number;
        if is_retriable {
            return Err(code.to_string());
        }
        let is_end = matches!(step, Step::End { .. });
        let is_fenced = matches!(code, ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch);
        let is_of_group = matches!(step, Step::Offsets(_))
            && matches!(
                code,
                ErrorCode::IllegalGeneration
                    | ErrorCode::UnknownMemberId
                    | ErrorCode::FencedInstanceId
                    | ErrorCode::StaleMemberEpoch
            );
        if !is_fenced && !is_of_group && checkers.transactions.is_surely_open(number) {
            checkers.violation(
                Checker::Transactions,
                format!("{number:?} of {} is open, but {step:?} was refused: {code}", self.id),
            );
        }
        if is_fenced || is_end {
            checkers.transactions.on_abandoned(number);
            self.open = None;
            self.identity = None;
            return Ok(Some(Outcome::Lost));
        }
        open.since_ms = None;
        open.steps = VecDeque::from([Step::End { commit: false }]);
        if !self.uses_new_protocol {
            // A batch may still be in flight, and it must not become part of the next transaction.
            self.expected = self.identity;
        }
        Err(code.to_string())
    }

    /// After an abort, a client of the old protocol bumps its epoch.
    pub fn renew(&mut self) {
        if self.expected.is_some() {
            self.identity = None;
        }
    }

    /// Replaces the remaining steps with an abort, unless a step is in progress.
    pub fn abort(&mut self) {
        if let Some(open) = &mut self.open {
            let is_ending = matches!(open.steps.front(), Some(Step::End { .. }));
            if !is_ending && open.since_ms.is_none() {
                open.steps = VecDeque::from([Step::End { commit: false }]);
            }
        }
    }
}

#[derive(Default)]
struct StepResult {
    offset: i64,
    producer: Option<(i64, i16)>,
}

fn read(step: &Step, frame: &[u8], versions: &Versions) -> Result<(ErrorCode, StepResult), String> {
    let mut result = StepResult::default();
    let code = match step {
        Step::Add(_) => {
            let response = decoded::<AddPartitionsToTxnRequest<'_>>(frame, ADD_VERSION)?;
            let parts = response.results_by_topic_v3_and_below.iter().flat_map(|topic| &topic.results_by_partition);
            let mut codes = parts.map(|p| p.partition_error_code).filter(|code| *code != 0);
            // Partitions that were not attempted hide the real error of another partition.
            let code = codes.clone().find(|code| ErrorCode::from_i16(*code) != ErrorCode::OperationNotAttempted);
            code.or(codes.next()).unwrap_or(0)
        }
        Step::AddOffsets(_) => decoded::<AddOffsetsToTxnRequest<'_>>(frame, ADD_OFFSETS_VERSION)?.error_code,
        Step::Produce { .. } => {
            let response = decoded::<ProduceRequest<'_>>(frame, versions.produce)?;
            let part = response.responses.first().and_then(|topic| topic.partition_responses.first());
            let part = part.ok_or("the response lacks the partition")?;
            result.offset = part.base_offset;
            part.error_code
        }
        Step::Offsets(_) => {
            let response = decoded::<TxnOffsetCommitRequest<'_>>(frame, versions.offsets)?;
            let part = response.topics.first().and_then(|topic| topic.partitions.first());
            part.ok_or("the response lacks the partition")?.error_code
        }
        Step::End { .. } => {
            let response = decoded::<EndTxnRequest<'_>>(frame, versions.end)?;
            result.producer = Some((response.producer_id, response.producer_epoch));
            response.error_code
        }
    };
    Ok((ErrorCode::from_i16(code), result))
}

fn add_partitions(to: To, id: &str, (pid, epoch): (i64, i16), partitions: &[(&'static str, i32)]) -> ClientRequest {
    let mut topics: Vec<AddPartitionsToTxnTopic<'_>> = Vec::new();
    for (name, partition) in partitions {
        match topics.iter_mut().find(|topic| topic.name == *name) {
            Some(topic) => topic.partitions.push(*partition),
            None => topics.push(AddPartitionsToTxnTopic {
                name: (*name).into(),
                partitions: vec![*partition],
                ..Default::default()
            }),
        }
    }
    let request = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: id.into(),
        v3_and_below_producer_id: pid,
        v3_and_below_producer_epoch: epoch,
        v3_and_below_topics: topics,
        ..Default::default()
    };
    ClientRequest::new(to, ApiKey::AddPartitionsToTxn, frame(ApiKey::AddPartitionsToTxn, ADD_VERSION, &request))
}

fn add_offsets(to: To, id: &str, (producer_id, producer_epoch): (i64, i16), group: &str) -> ClientRequest {
    let request = AddOffsetsToTxnRequest {
        transactional_id: id.into(),
        producer_id,
        producer_epoch,
        group_id: group.into(),
        ..Default::default()
    };
    ClientRequest::new(to, ApiKey::AddOffsetsToTxn, frame(ApiKey::AddOffsetsToTxn, ADD_OFFSETS_VERSION, &request))
}

fn produce(
    metadata_cache: &MetadataCache,
    id: &str,
    (producer_id, producer_epoch): (i64, i16),
    version: i16,
    (topic, partition): (&'static str, i32),
    base_sequence: i32,
    values: &[String],
) -> ClientRequest {
    let spec = BatchSpec { producer_id, producer_epoch, base_sequence, transactional: true, ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    for value in values {
        builder.append(1_700_000_000_000, None, Some(value.as_bytes()), &[]);
    }
    let data = PartitionProduceData {
        index: partition,
        records: Some(Records::Inline(builder.build().into())),
        ..Default::default()
    };
    let topic_data = vec![TopicProduceData {
        name: topic.into(),
        topic_id: metadata_cache.topic_id(topic),
        partition_data: vec![data],
        ..Default::default()
    }];
    let request = ProduceRequest {
        transactional_id: Some(id.into()),
        acks: -1,
        timeout_ms: 1_000,
        topic_data,
        ..Default::default()
    };
    ClientRequest::new(To::Leader(topic, partition), ApiKey::Produce, frame(ApiKey::Produce, version, &request))
}

fn commit_offsets(
    to: To,
    id: &str,
    (producer_id, producer_epoch): (i64, i16),
    version: i16,
    offsets: &Offsets,
) -> ClientRequest {
    let partition = TxnOffsetCommitRequestPartition {
        partition_index: offsets.partition,
        committed_offset: offsets.offset,
        ..Default::default()
    };
    let topics = vec![TxnOffsetCommitRequestTopic {
        name: offsets.topic.into(),
        partitions: vec![partition],
        ..Default::default()
    }];
    let request = TxnOffsetCommitRequest {
        transactional_id: id.into(),
        group_id: offsets.group.as_str().into(),
        producer_id,
        producer_epoch,
        generation_id: offsets.epoch,
        member_id: offsets.member_id.as_str().into(),
        group_instance_id: offsets.instance.as_deref().map(Into::into),
        topics,
        ..Default::default()
    };
    ClientRequest::new(to, ApiKey::TxnOffsetCommit, frame(ApiKey::TxnOffsetCommit, version, &request))
}

fn end(to: To, id: &str, (producer_id, producer_epoch): (i64, i16), version: i16, committed: bool) -> ClientRequest {
    let request =
        EndTxnRequest { transactional_id: id.into(), producer_id, producer_epoch, committed, ..Default::default() };
    ClientRequest::new(to, ApiKey::EndTxn, frame(ApiKey::EndTxn, version, &request))
}
