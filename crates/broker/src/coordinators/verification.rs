//! Before a transaction writes to a partition for the first time the partition's leader asks the coordinator (KIP-890):
//! whether the partition is part of the transaction, or, where clients leave it to the leader (transaction version 2), to
//! make it part of it. The request that wants to write waits meanwhile, and its connection is not read on: a producer's
//! batches must not overtake each other.

use std::collections::{BTreeMap, BTreeSet};

use coordinator::Producer;
use coordinator::transactions::TopicPartition;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction};
use protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use replication::PartitionKey;
use storage::{Guard, Verification as Shown};

use super::transactions::CoordinatorOp;
use super::{Coordinators, Outcome};
use crate::effect::ConnId;
use crate::gateway::Context;
use crate::links::{Failure, Outgoing};
use crate::world::World;

/// What a client's request supports of transactions, by its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Support {
    /// Partitions are added by their leaders, and each transaction has its own epoch.
    pub adds: bool,
    /// The client understands TRANSACTION_ABORTABLE.
    pub knows_abortable: bool,
}

/// What goes on with the answer.
pub(crate) enum Asker {
    Produce(ConnId),
    Offsets { cx: Box<Context>, body: Vec<u8>, guard: Guard },
}

pub(crate) struct VerificationRequest {
    pub transactional_id: String,
    pub producer: Producer,
    pub support: Support,
    pub partitions: Vec<TopicPartition>,
    pub asker: Asker,
    /// Until then a transaction whose predecessor is just ending is asked about again.
    pub give_up_ms: i64,
}

/// A produce request as it came.
pub(crate) struct HeldFrame {
    pub cx: Context,
    pub frame: Vec<u8>,
    pub body_at: usize,
}

/// What is known of the partitions that a produce request writes to in a transaction. Those that are not named here have
/// the transaction open in their log, or none.
#[derive(Default)]
pub(crate) struct Verified {
    pub is_off: bool,
    pub partitions: BTreeMap<PartitionKey, Result<Guard, ErrorCode>>,
}

impl Verified {
    pub fn shown(&self, key: PartitionKey) -> Shown {
        match self.partitions.get(&key) {
            _ if self.is_off => Shown::Off,
            Some(Ok(guard)) => Shown::Verified(*guard),
            _ => Shown::Open,
        }
    }
}

/// A produce request that waits for the coordinator, and everything behind it on its connection with it.
pub(crate) struct HeldProduce {
    pub conn: ConnId,
    pub request: HeldFrame,
    pub verified: Verified,
    pub keys: Vec<PartitionKey>,
}

/// Invariant: each connection in `produces` has one question.
#[derive(Default)]
pub(crate) struct Verification {
    next: u64,
    questions: BTreeMap<u64, VerificationRequest>,
    retries: BTreeSet<(i64, u64)>,
    produces: BTreeMap<ConnId, HeldProduce>,
}

impl Verification {
    pub fn next_deadline(&self) -> i64 {
        self.retries.first().map_or(i64::MAX, |(at, _)| *at)
    }

    pub fn forget_connection(&mut self, conn: ConnId) {
        self.produces.remove(&conn);
    }
}

impl Coordinators {
    /// The produce request of a connection waits for the answer.
    pub fn verify_produce(&mut self, held: HeldProduce, question: VerificationRequest, world: &World<'_>) {
        self.verification.produces.insert(held.conn, held);
        self.verify(question, world);
    }

    pub fn verify(&mut self, question: VerificationRequest, world: &World<'_>) {
        let id = self.verification.next;
        self.verification.next += 1;
        self.verification.questions.insert(id, question);
        self.send_question(id, world);
    }

    pub(super) fn retry_questions(&mut self, world: &World<'_>) {
        while let Some((at, id)) = self.verification.retries.first().copied() {
            if at > world.now.mono_ms {
                return;
            }
            self.verification.retries.remove(&(at, id));
            self.send_question(id, world);
        }
    }

    fn send_question(&mut self, id: u64, world: &World<'_>) {
        let Some(question) = self.verification.questions.get(&id) else { return };
        let topic = world.image.topic(coordinator::transactions::TRANSACTIONS_TOPIC);
        let partition = self.transaction_partition(&question.transactional_id, world).ok();
        let state = topic.zip(partition).and_then(|(topic, partition)| topic.partitions.get(&partition));
        let Some(leader) = state.filter(|state| state.has_leader()).map(|state| state.leader) else {
            return self.fail_question(id, ErrorCode::CoordinatorNotAvailable, world);
        };
        let mut topics: Vec<AddPartitionsToTxnTopic<'static>> = Vec::new();
        for (topic, partition) in &question.partitions {
            match topics.iter_mut().find(|t| t.name == topic.as_str()) {
                Some(known) => known.partitions.push(*partition),
                None => topics.push(AddPartitionsToTxnTopic {
                    name: topic.clone().into(),
                    partitions: vec![*partition],
                    ..Default::default()
                }),
            }
        }
        let transaction = AddPartitionsToTxnTransaction {
            transactional_id: question.transactional_id.clone().into(),
            producer_id: question.producer.id,
            producer_epoch: question.producer.epoch,
            verify_only: !question.support.adds,
            topics,
            ..Default::default()
        };
        let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };
        self.ask_broker(leader, CoordinatorOp::Verify(id), Outgoing::within((4, 5), request));
    }

    pub(super) fn on_verification_answer(&mut self, id: u64, version: i16, body: &[u8], world: &World<'_>) {
        let response: AddPartitionsToTxnResponse<'_> = match decode_all(body, version) {
            Ok(response) => response,
            Err(error) => {
                tracing::error!(%error, "an answer to AddPartitionsToTxn cannot be read");
                return self.fail_question(id, ErrorCode::NetworkException, world);
            }
        };
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::ClusterAuthorizationFailed => return self.fail_question(id, ErrorCode::InvalidTxnState, world),
            code => return self.fail_question(id, code, world),
        }
        let Some(question) = self.verification.questions.get(&id) else { return };
        let mut errors = BTreeMap::new();
        for topic in response.results_by_transaction.iter().flat_map(|result| &result.topic_results) {
            for p in &topic.results_by_partition {
                let code = match ErrorCode::from_i16(p.partition_error_code) {
                    ErrorCode::None => continue,
                    ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
                    ErrorCode::TransactionAbortable if !question.support.knows_abortable => ErrorCode::InvalidTxnState,
                    code => code,
                };
                errors.insert((topic.name.clone().into_owned(), p.partition_index), code);
            }
        }
        self.finish_question(id, errors, world);
    }

    pub(super) fn on_verification_failure(&mut self, id: u64, failure: Failure, world: &World<'_>) {
        match failure {
            // An old broker cannot be asked; the write goes on as it did before KIP-890.
            Failure::UnsupportedVersion => self.finish_question(id, BTreeMap::new(), world),
            _ => self.fail_question(id, ErrorCode::NetworkException, world),
        }
    }

    fn fail_question(&mut self, id: u64, code: ErrorCode, world: &World<'_>) {
        let Some(question) = self.verification.questions.get(&id) else { return };
        let errors = question.partitions.iter().map(|partition| (partition.clone(), code)).collect();
        self.finish_question(id, errors, world);
    }

    fn finish_question(&mut self, id: u64, errors: BTreeMap<TopicPartition, ErrorCode>, world: &World<'_>) {
        let Some(question) = self.verification.questions.get(&id) else { return };
        let is_ending = errors.values().any(|code| *code == ErrorCode::ConcurrentTransactions);
        if question.support.adds && is_ending && world.now.mono_ms < question.give_up_ms {
            // The client would wait longer than the end of the transaction before takes.
            let at = world.now.mono_ms + world.config.add_partitions_to_txn_retry_backoff_ms;
            self.verification.retries.insert((at, id));
            return;
        }
        let Some(question) = self.verification.questions.remove(&id) else { return };
        match question.asker {
            Asker::Produce(conn) => self.resume_produce(conn, &question.partitions, &errors, question.support),
            Asker::Offsets { cx, body, guard } => {
                let verified = errors.into_values().next().map_or(Ok(guard), Err);
                self.outcomes.push(Outcome::CommitOffsets { cx, body, verified });
            }
        }
    }

    fn resume_produce(
        &mut self,
        conn: ConnId,
        asked: &[TopicPartition],
        errors: &BTreeMap<TopicPartition, ErrorCode>,
        support: Support,
    ) {
        let Some(mut held) = self.verification.produces.remove(&conn) else { return };
        for (key, partition) in held.keys.iter().zip(asked) {
            if let Some(code) = errors.get(partition) {
                held.verified.partitions.insert(*key, Err(as_produce_error(*code, support)));
            }
        }
        self.outcomes.push(Outcome::Produce(held));
    }
}

/// Errors of a coordinator that producers would not take for passing ones become one that they do.
fn as_produce_error(code: ErrorCode, support: Support) -> ErrorCode {
    match code {
        ErrorCode::NetworkException
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        ErrorCode::ConcurrentTransactions if !support.adds => ErrorCode::NotEnoughReplicas,
        code => code,
    }
}
