//! Connects the transaction shards to the runtime and turns their results into responses.

use std::collections::BTreeMap;

use coordinator::transactions::{
    PlantedTransactionFaults, TRANSACTIONS_TOPIC, TransactionConfig, TransactionResponse, TransactionShard,
};
use coordinator::{Growth, Token, partition_of};
use metadata::config::NodeConfig;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_response::AddPartitionsToTxnResult;
use protocol::messages::{AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest};
use protocol::messages::{AddPartitionsToTxnResponse, EndTxnResponse, InitProducerIdResponse};

use super::Coordinators;
use super::hanging_transactions::HangingQuery;
use super::markers::SentMarkers;
use super::memory::StateKind;
use super::predecessors::Predecessors;
use super::rewrites::RewritePace;
use super::runtime::{Completion, Runtime};
use super::share::{EndOffsetsQuery, StartQuery, UnloadQuery};
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::gateway::ReplyTo;
use crate::links::Failure;
use crate::planted::PlantedRuntimeFaults;
use crate::replicas::Replicas;
use crate::world::World;

const NO_ID: i64 = -1;
const NO_EPOCH: i16 = -1;
/// The feature whose level selects the log format and the protocol of transactions.
const FEATURE: &str = "transaction.version";

/// A request that waits for the transaction coordinator's response.
pub(crate) enum Waiting {
    Init(ReplyTo),
    AddOffsets(ReplyTo),
    End(ReplyTo),
    /// One transaction of an AddPartitionsToTxn.
    Add {
        request: u64,
        index: usize,
    },
}

/// An AddPartitionsToTxn that waits for some of its transactions.
struct PendingAdd {
    reply: ReplyTo,
    results: Vec<AddPartitionsToTxnResult<'static>>,
    left: usize,
}

/// The purpose of a request that the coordinators send to a broker.
pub(crate) enum CoordinatorOp {
    /// A partition leader verifies a transaction with its coordinator.
    Verify(ConnId),
    /// A new transaction coordinator asks whether its predecessor has resigned.
    Predecessor { partition: i32 },
    /// The transaction coordinator sends markers to a partition leader.
    Markers(Vec<SentMarkers>),
    /// A partition leader asks all coordinators about a transaction that may be hanging.
    Hanging(HangingQuery),
    /// A group coordinator asks partition leaders for their end offsets.
    EndOffsets,
    /// The persister sends a request to a share coordinator.
    ShareState(u64),
    /// DescribeShareGroupOffsets needs the end offsets of a leader.
    ShareEndOffsets(EndOffsetsQuery),
    /// A share group that starts at the end of a topic needs the end offsets of a leader.
    ShareStart(StartQuery),
    /// A leader drops the cached state of a share group.
    ShareUnload(UnloadQuery),
    /// A leader reads that state. Nothing waits for it.
    ShareLoad,
}

/// Invariant: a pending AddPartitionsToTxn request waits for exactly `left` transactions.
pub(crate) struct Transactions {
    config: TransactionConfig,
    pub runtime: Runtime<TransactionShard, Waiting>,
    pub(super) predecessors: Predecessors,
    pace: RewritePace,
    version: i16,
    add_next: u64,
    adds: BTreeMap<u64, PendingAdd>,
    /// Whether another broker may have become the coordinator without this one's knowledge.
    may_be_replaced: bool,
}

impl Transactions {
    pub fn new(config: &NodeConfig, planted: PlantedTransactionFaults, runtime: PlantedRuntimeFaults) -> Self {
        let config = TransactionConfig {
            timeout_max_ms: config.transaction_max_timeout_ms,
            abort_check_ms: config.transaction_abort_timed_out_transaction_cleanup_interval_ms,
            expiration_ms: config.transactional_id_expiration_ms,
            expiration_check_ms: config.transaction_remove_expired_transaction_cleanup_interval_ms,
            planted,
        };
        Self {
            config,
            runtime: Runtime::new(runtime),
            predecessors: Predecessors::default(),
            pace: RewritePace::default(),
            version: 0,
            add_next: 0,
            adds: BTreeMap::new(),
            may_be_replaced: false,
        }
    }

    pub fn check(&self) {
        self.runtime.check();
        assert!(self.adds.values().all(|add| add.left > 0), "a finished AddPartitionsToTxn request is answered");
    }
}

impl Coordinators {
    /// The partition that holds a transactional id.
    pub(super) fn transaction_partition(&self, id: &str, world: &World<'_>) -> Result<i32, ErrorCode> {
        let topic = world.image.topic(TRANSACTIONS_TOPIC).ok_or(ErrorCode::NotCoordinator)?;
        Ok(partition_of(id, topic.partition_count()))
    }

    /// Returns a shard and a token for a request whose response arrives as an [`Outcome`]. The shard gets a spare
    /// producer id if one is available.
    pub fn transaction_call(
        &mut self,
        id: &str,
        waiting: Waiting,
        world: &World<'_>,
    ) -> Result<(&mut TransactionShard, Token), ErrorCode> {
        let partition = self.transaction_partition(id, world)?;
        let is_from_producer = matches!(waiting, Waiting::Init(_) | Waiting::End(_));
        let (shard, token) = self.transactions.runtime.call(partition, waiting).map_err(|(_, code)| code)?;
        if is_from_producer {
            shard.claim(id, self.memory.caller.number());
        }
        if shard.wants_id() {
            if let Some(id) = self.producer_ids.take() {
                shard.supply_id(id);
            }
        }
        Ok((shard, token))
    }

    /// Refuses an addition to a transaction whose client has used up its memory or its rate of rewrites. It also refuses a
    /// partition leader while the producer may still be using the previous coordinator.
    pub fn admit_addition(&mut self, id: &str, is_from_leader: bool, world: &World<'_>) -> Result<(), ErrorCode> {
        let partition = self.transaction_partition(id, world)?;
        if is_from_leader && self.transactions.predecessors.is_awaited(partition) {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let Some(shard) = self.transactions.runtime.peek(partition) else { return Ok(()) };
        let (client, size) = (ClientKey::from_number(shard.client_of(id)), shard.partition_count_of(id));
        let has_memory = self.memory.growth_max(client, world.memory) >= Growth::Continues;
        match has_memory && self.transactions.pace.admit(client, size, world.now.mono_ms) {
            true => Ok(()),
            false => Err(ErrorCode::ConcurrentTransactions),
        }
    }

    pub fn transaction_shard(&mut self, id: &str, world: &World<'_>) -> Result<&mut TransactionShard, ErrorCode> {
        let partition = self.transaction_partition(id, world)?;
        self.transactions.runtime.serving(partition)
    }

    /// Returns all transaction shards, or an error if one is still loading.
    pub fn transaction_shards(&self) -> Result<Vec<&TransactionShard>, ErrorCode> {
        self.transactions.runtime.all_serving()
    }

    /// Returns whether it did any work.
    pub(super) fn drive_transactions(&mut self, replicas: &mut Replicas, world: &World<'_>) -> bool {
        let version = world.image.features.get(FEATURE).copied().unwrap_or(0);
        if version != self.transactions.version {
            self.transactions.version = version;
            self.transactions.runtime.shards_mut().for_each(|shard| shard.set_version(version));
        }
        let topic = world.image.topic_ids.get(TRANSACTIONS_TOPIC).copied();
        let config = self.transactions.config;
        let mut make = |epoch: i32| TransactionShard::new(config, epoch, version, world.now);
        let busy = self.transactions.runtime.drive(topic, replicas, &mut make, &(), world.now);
        self.memory.apply(StateKind::Transaction, self.transactions.runtime.take_resizes());
        for event in self.transactions.runtime.take_events() {
            self.outcomes.push(super::Outcome::Event(super::conditions::to_event(event)));
        }
        self.answer_transactions();
        let mut needs_ids = false;
        for (partition, shard) in self.transactions.runtime.take_driven() {
            if shard.needs_id_for_timeout() {
                self.producer_ids.take().into_iter().for_each(|id| shard.supply_id(id));
                needs_ids = true;
            }
            for markers in shard.take_markers() {
                let client = ClientKey::from_number(shard.client_of(&markers.transactional_id));
                self.markers.add(partition, client, markers);
            }
        }
        if needs_ids {
            self.poll_producer_ids(world);
        }
        self.transactions.predecessors.poll(&mut self.outcomes, world);
        self.retry_verifications(world);
        self.poll_hanging_transactions(replicas, world);
        self.send_markers(world) || busy
    }

    pub(super) fn answer_transactions(&mut self) {
        for completion in self.transactions.runtime.take_completions() {
            match completion {
                Completion::Answered(waiting, response) => self.on_transaction_response(waiting, response),
                Completion::Refused(waiting, code) => self.refuse_transaction_request(waiting, code),
            }
        }
    }

    fn on_transaction_response(&mut self, waiting: Waiting, response: TransactionResponse) {
        match (waiting, response) {
            (Waiting::Init(reply), TransactionResponse::Init(Ok(producer))) => {
                let response = InitProducerIdResponse {
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    ..Default::default()
                };
                self.respond(reply, &response);
            }
            (Waiting::End(reply), TransactionResponse::Ended(Ok(next))) => {
                let next = next.filter(|_| reply.version >= EndTxnRequest::TRANSACTION_V2_SINCE);
                let response = EndTxnResponse {
                    producer_id: next.map_or(NO_ID, |p| p.id),
                    producer_epoch: next.map_or(NO_EPOCH, |p| p.epoch),
                    ..Default::default()
                };
                self.respond(reply, &response);
            }
            (waiting, TransactionResponse::Init(Err(code)) | TransactionResponse::Ended(Err(code)))
            | (waiting, TransactionResponse::Added(code)) => self.refuse_transaction_request(waiting, code),
            (_, response) => unreachable!("{response:?} to another request"),
        }
    }

    pub fn set_may_be_replaced(&mut self, may_be_replaced: bool) {
        self.transactions.may_be_replaced = may_be_replaced;
    }

    /// Replaces an error that may come from outdated state.
    // DIFFERS: a Kafka coordinator that is cut off or was frozen denies the transactions that its successor has begun,
    // and their producers fail. Here it makes them look for the coordinator again.
    pub fn unless_outdated(&self, code: ErrorCode) -> ErrorCode {
        match code {
            ErrorCode::InvalidTxnState
            | ErrorCode::TransactionAbortable
            | ErrorCode::ProducerFenced
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::InvalidProducerIdMapping
                if self.transactions.may_be_replaced =>
            {
                ErrorCode::CoordinatorNotAvailable
            }
            code => code,
        }
    }

    /// Sends the request's response with nothing but this error code, which may be NONE.
    pub fn refuse_transaction_request(&mut self, waiting: Waiting, code: ErrorCode) {
        let code = self.unless_outdated(code);
        let reported = |reply: ReplyTo, knows_fenced_from: i16| match code {
            ErrorCode::ProducerFenced if reply.version < knows_fenced_from => ErrorCode::InvalidProducerEpoch,
            code => code,
        };
        match waiting {
            Waiting::Init(reply) => {
                let code = reported(reply, InitProducerIdRequest::PRODUCER_FENCED_SINCE);
                self.refuse(reply, &InitProducerIdRequest::default(), code);
            }
            Waiting::AddOffsets(reply) => {
                let code = reported(reply, AddOffsetsToTxnRequest::PRODUCER_FENCED_SINCE);
                self.refuse(reply, &AddOffsetsToTxnRequest::default(), code);
            }
            Waiting::End(reply) => {
                let code = reported(reply, EndTxnRequest::PRODUCER_FENCED_SINCE);
                self.refuse(reply, &EndTxnRequest::default(), code);
            }
            Waiting::Add { request, index } => self.on_partitions_added(request, index, code),
        }
    }

    /// Starts to collect the response to an AddPartitionsToTxn. `left` of the `results` still wait for their error
    /// code.
    pub fn begin_adding(
        &mut self,
        request: u64,
        reply: ReplyTo,
        results: Vec<AddPartitionsToTxnResult<'static>>,
        left: usize,
    ) {
        self.transactions.adds.insert(request, PendingAdd { reply, results, left });
        if left == 0 {
            self.finish_adding(request);
        }
    }

    pub fn new_adding(&mut self) -> u64 {
        self.transactions.add_next += 1;
        self.transactions.add_next
    }

    fn on_partitions_added(&mut self, request: u64, index: usize, code: ErrorCode) {
        let Some(adding) = self.transactions.adds.get_mut(&request) else { return };
        let reported = match code {
            ErrorCode::ProducerFenced if adding.reply.version < AddPartitionsToTxnRequest::PRODUCER_FENCED_SINCE => {
                ErrorCode::InvalidProducerEpoch
            }
            code => code,
        };
        if let Some(result) = adding.results.get_mut(index) {
            for partition in result.topic_results.iter_mut().flat_map(|topic| &mut topic.results_by_partition) {
                partition.partition_error_code = reported.into();
            }
        }
        adding.left -= 1;
        if adding.left == 0 {
            self.finish_adding(request);
        }
    }

    fn finish_adding(&mut self, request: u64) {
        let Some(PendingAdd { reply, mut results, .. }) = self.transactions.adds.remove(&request) else { return };
        let response = match reply.version < AddPartitionsToTxnRequest::TRANSACTIONS_SINCE {
            true => AddPartitionsToTxnResponse {
                results_by_topic_v3_and_below: results.pop().map(|r| r.topic_results).unwrap_or_default(),
                ..Default::default()
            },
            false => AddPartitionsToTxnResponse { results_by_transaction: results, ..Default::default() },
        };
        self.respond(reply, &response);
    }

    /// Handles the response of a broker, which may be this one.
    pub fn on_answer(
        &mut self,
        op: CoordinatorOp,
        version: i16,
        body: &[u8],
        replicas: &mut Replicas,
        world: &World<'_>,
    ) {
        match op {
            CoordinatorOp::Verify(conn) => self.on_verification_answer(conn, version, body, world),
            CoordinatorOp::Predecessor { partition } => {
                self.transactions.predecessors.on_response(partition, Some((version, body)), world.now)
            }
            CoordinatorOp::Markers(sent) => self.on_markers_answer(sent, version, body, world),
            CoordinatorOp::Hanging(question) => self.on_hanging_answer(question, version, body, replicas, world),
            CoordinatorOp::EndOffsets => self.on_remote_offsets(version, body, world),
            CoordinatorOp::ShareState(id) => self.on_state_response(id, Ok((version, body)), world),
            CoordinatorOp::ShareEndOffsets(query) => self.on_share_end_offsets(&query, Ok((version, body)), world),
            CoordinatorOp::ShareStart(query) => self.on_share_start(&query, Some((version, body)), world),
            CoordinatorOp::ShareUnload(query) => self.on_share_unloaded(query, None, world),
            CoordinatorOp::ShareLoad => {}
        }
    }

    pub fn on_failure(&mut self, op: CoordinatorOp, failure: Failure, world: &World<'_>) {
        match op {
            CoordinatorOp::Verify(conn) => self.on_verification_failure(conn, failure, world),
            CoordinatorOp::Predecessor { partition } => {
                self.transactions.predecessors.on_response(partition, None, world.now)
            }
            CoordinatorOp::Markers(sent) => self.on_markers_failure(sent, failure, world),
            CoordinatorOp::Hanging(question) => self.on_hanging_failure(&question),
            // The next poll asks again.
            CoordinatorOp::EndOffsets => {}
            CoordinatorOp::ShareState(id) => self.on_state_response(id, Err(failure), world),
            CoordinatorOp::ShareEndOffsets(query) => self.on_share_end_offsets(&query, Err(failure), world),
            CoordinatorOp::ShareStart(query) => self.on_share_start(&query, None, world),
            CoordinatorOp::ShareUnload(query) => self.on_share_unloaded(query, Some(failure), world),
            CoordinatorOp::ShareLoad => {}
        }
    }
}
