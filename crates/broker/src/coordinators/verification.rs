//! Transaction verification (KIP-890). Before a transaction first writes to a partition, the leader asks the
//! coordinator whether the partition is part of the transaction. With transaction version 2, it asks the coordinator to
//! add the partition. The write waits for the response, and the broker stops reading its connection, so that a
//! producer's batches stay in order.

use std::collections::{BTreeMap, BTreeSet};

use coordinator::Producer;
use coordinator::transactions::TopicPartition;
use protocol::PartitionKey;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction};
use protocol::messages::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use storage::{Guard, Verification as LogVerification};

use super::transactions::CoordinatorOp;
use super::{Coordinators, Outcome};
use crate::effect::ConnId;
use crate::links::{Failure, Outgoing};
use crate::world::World;

/// The transaction features that a client supports, derived from its request version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionSupport {
    /// Leaders add partitions to the transaction, and each transaction has its own epoch.
    pub adds: bool,
    /// The client understands TRANSACTION_ABORTABLE.
    pub knows_abortable: bool,
}

/// The write that needs the verification.
pub(crate) enum PendingWrite {
    /// `keys` are in the order of [`VerificationRequest::partitions`].
    Produce {
        verified: VerificationResults,
        keys: Vec<PartitionKey>,
    },
    Offsets(Guard),
}

pub(crate) struct VerificationRequest {
    /// The connection whose request is held meanwhile.
    pub conn: ConnId,
    pub transactional_id: String,
    pub producer: Producer,
    pub support: TransactionSupport,
    pub partitions: Vec<TopicPartition>,
    pub write: PendingWrite,
    /// Until this time, the leader retries while the producer's previous transaction is still completing.
    pub give_up_ms: i64,
}

/// The verification results for a transactional produce request. A partition is not listed if its log already has the
/// transaction open, or if it needs no verification.
#[derive(Default)]
pub(crate) struct VerificationResults {
    pub is_off: bool,
    pub partitions: BTreeMap<PartitionKey, Result<Guard, ErrorCode>>,
}

impl VerificationResults {
    pub fn for_partition(&self, key: PartitionKey) -> LogVerification {
        match self.partitions.get(&key) {
            _ if self.is_off => LogVerification::Off,
            Some(Ok(guard)) => LogVerification::Verified(*guard),
            _ => LogVerification::Open,
        }
    }
}

#[derive(Default)]
pub(crate) struct Verification {
    next: u64,
    pending: BTreeMap<u64, VerificationRequest>,
    retries: BTreeSet<(i64, u64)>,
}

impl Verification {
    pub fn next_deadline(&self) -> i64 {
        self.retries.first().map_or(i64::MAX, |(at, _)| *at)
    }
}

impl Coordinators {
    pub fn verify(&mut self, verification: VerificationRequest, world: &World<'_>) {
        let id = self.verification.next;
        self.verification.next += 1;
        self.verification.pending.insert(id, verification);
        self.send_verification(id, world);
    }

    pub(super) fn retry_verifications(&mut self, world: &World<'_>) {
        while let Some((at, id)) = self.verification.retries.first().copied() {
            if at > world.now.mono_ms {
                return;
            }
            self.verification.retries.remove(&(at, id));
            self.send_verification(id, world);
        }
    }

    fn send_verification(&mut self, id: u64, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&id) else { return };
        let topic = world.image.topic(coordinator::transactions::TRANSACTIONS_TOPIC);
        let partition = self.transaction_partition(&verification.transactional_id, world).ok();
        let state = topic.zip(partition).and_then(|(topic, partition)| topic.partitions.get(&partition));
        let Some(leader) = state.filter(|state| state.has_leader()).map(|state| state.leader) else {
            return self.fail_verification(id, ErrorCode::CoordinatorNotAvailable, world);
        };
        let mut topics: Vec<AddPartitionsToTxnTopic<'static>> = Vec::new();
        let mut positions = BTreeMap::new();
        for (topic, partition) in &verification.partitions {
            let count = topics.len();
            match topics.get_mut(*positions.entry(topic).or_insert(count)) {
                Some(known) => known.partitions.push(*partition),
                None => topics.push(AddPartitionsToTxnTopic {
                    name: topic.clone().into(),
                    partitions: vec![*partition],
                    ..Default::default()
                }),
            }
        }
        let transaction = AddPartitionsToTxnTransaction {
            transactional_id: verification.transactional_id.clone().into(),
            producer_id: verification.producer.id,
            producer_epoch: verification.producer.epoch,
            verify_only: !verification.support.adds,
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
                tracing::error!(%error, "cannot decode an AddPartitionsToTxn response");
                return self.fail_verification(id, ErrorCode::NetworkException, world);
            }
        };
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::ClusterAuthorizationFailed => {
                return self.fail_verification(id, ErrorCode::InvalidTxnState, world);
            }
            code => return self.fail_verification(id, code, world),
        }
        let Some(verification) = self.verification.pending.get(&id) else { return };
        // A partition that the response omits is not verified.
        let mut errors =
            BTreeMap::from_iter(verification.partitions.iter().map(|key| (key.clone(), ErrorCode::NetworkException)));
        for topic in response.results_by_transaction.iter().flat_map(|result| &result.topic_results) {
            for p in &topic.results_by_partition {
                let code = match ErrorCode::from_i16(p.partition_error_code) {
                    ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
                    ErrorCode::TransactionAbortable if !verification.support.knows_abortable => {
                        ErrorCode::InvalidTxnState
                    }
                    code => code,
                };
                errors.insert((topic.name.clone().into_owned(), p.partition_index), code);
            }
        }
        errors.retain(|_, code| *code != ErrorCode::None);
        self.finish_verification(id, errors, world);
    }

    pub(super) fn on_verification_failure(&mut self, id: u64, failure: Failure, world: &World<'_>) {
        match failure {
            // An old broker does not support verification, so the write proceeds as it did before KIP-890.
            Failure::UnsupportedVersion => self.finish_verification(id, BTreeMap::new(), world),
            _ => self.fail_verification(id, ErrorCode::NetworkException, world),
        }
    }

    fn fail_verification(&mut self, id: u64, code: ErrorCode, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&id) else { return };
        let errors = verification.partitions.iter().map(|partition| (partition.clone(), code)).collect();
        self.finish_verification(id, errors, world);
    }

    fn finish_verification(&mut self, id: u64, errors: BTreeMap<TopicPartition, ErrorCode>, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&id) else { return };
        let is_ending = errors.values().any(|code| *code == ErrorCode::ConcurrentTransactions);
        if verification.support.adds && is_ending && world.now.mono_ms < verification.give_up_ms {
            // The client's retry backoff would be longer than the previous transaction needs to complete.
            let at = world.now.mono_ms + world.config.add_partitions_to_txn_retry_backoff_ms;
            self.verification.retries.insert((at, id));
            return;
        }
        let Some(verification) = self.verification.pending.remove(&id) else { return };
        self.outcomes.push(match verification.write {
            PendingWrite::Produce { mut verified, keys } => {
                for (key, partition) in keys.into_iter().zip(&verification.partitions) {
                    if let Some(code) = errors.get(partition) {
                        verified.partitions.insert(key, Err(as_produce_error(*code, verification.support)));
                    }
                }
                Outcome::ProduceVerified(verification.conn, verified)
            }
            PendingWrite::Offsets(guard) => {
                Outcome::OffsetsVerified(verification.conn, errors.into_values().next().map_or(Ok(guard), Err))
            }
        });
    }
}

/// Maps coordinator errors that a producer would not retry to one that it does retry.
fn as_produce_error(code: ErrorCode, support: TransactionSupport) -> ErrorCode {
    match code {
        ErrorCode::NetworkException
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        ErrorCode::ConcurrentTransactions if !support.adds => ErrorCode::NotEnoughReplicas,
        code => code,
    }
}
