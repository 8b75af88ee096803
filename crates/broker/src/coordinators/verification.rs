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
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::links::{Failure, Outgoing};
use crate::memory::Holdings;
use crate::world::World;

/// All clients share the link to a coordinator. A client begins no verification while those of its closed connections take this much.
const ORPHAN_BYTES_MAX: usize = 256 << 10;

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

impl VerificationRequest {
    fn bytes(&self) -> usize {
        1024 + self.transactional_id.len() + self.partitions.iter().map(|(topic, _)| 64 + topic.len()).sum::<usize>()
    }
}

/// Invariant: `orphan_bytes` counts the `pending` entries that are in `orphans`.
#[derive(Default)]
pub(crate) struct Verification {
    pending: BTreeMap<ConnId, VerificationRequest>,
    retries: BTreeSet<(i64, ConnId)>,
    /// The clients of the verifications whose connections have closed.
    orphans: BTreeMap<ConnId, ClientKey>,
    orphan_bytes: Holdings,
}

impl Verification {
    pub fn next_deadline(&self) -> i64 {
        self.retries.first().map_or(i64::MAX, |(at, _)| *at)
    }
}

impl Coordinators {
    pub fn verify(&mut self, verification: VerificationRequest, client: ClientKey, world: &World<'_>) {
        let conn = verification.conn;
        self.verification.pending.insert(conn, verification);
        match self.verification.orphan_bytes.held_by(client) {
            ..ORPHAN_BYTES_MAX => self.send_verification(conn, world),
            _ => self.fail_verification(conn, ErrorCode::CoordinatorLoadInProgress, world),
        }
    }

    /// The connection has closed. Its verification, if any, counts for the client until it ends.
    pub fn abandon_verification(&mut self, conn: ConnId, client: ClientKey) {
        if let Some(verification) = self.verification.pending.get_mut(&conn) {
            verification.give_up_ms = i64::MIN;
            self.verification.orphans.insert(conn, client);
            self.verification.orphan_bytes.add(client, verification.bytes());
        }
    }

    pub(super) fn retry_verifications(&mut self, world: &World<'_>) {
        while let Some((at, conn)) = self.verification.retries.first().copied() {
            if at > world.now.mono_ms {
                return;
            }
            self.verification.retries.remove(&(at, conn));
            self.send_verification(conn, world);
        }
    }

    fn send_verification(&mut self, conn: ConnId, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&conn) else { return };
        let topic = world.image.topic(coordinator::transactions::TRANSACTIONS_TOPIC);
        let partition = self.transaction_partition(&verification.transactional_id, world).ok();
        let state = topic.zip(partition).and_then(|(topic, partition)| topic.partitions.get(&partition));
        let Some(leader) = state.filter(|state| state.has_leader()).map(|state| state.leader) else {
            return self.fail_verification(conn, ErrorCode::CoordinatorNotAvailable, world);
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
        self.ask_broker(leader, CoordinatorOp::Verify(conn), Outgoing::within((4, 5), request));
    }

    pub(super) fn on_verification_answer(&mut self, conn: ConnId, version: i16, body: &[u8], world: &World<'_>) {
        let response: AddPartitionsToTxnResponse<'_> = match decode_all(body, version) {
            Ok(response) => response,
            Err(error) => {
                tracing::error!(%error, "cannot decode an AddPartitionsToTxn response");
                return self.fail_verification(conn, ErrorCode::NetworkException, world);
            }
        };
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::ClusterAuthorizationFailed => {
                return self.fail_verification(conn, ErrorCode::InvalidTxnState, world);
            }
            code => return self.fail_verification(conn, code, world),
        }
        let Some(verification) = self.verification.pending.get(&conn) else { return };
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
        self.finish_verification(conn, errors, world);
    }

    pub(super) fn on_verification_failure(&mut self, conn: ConnId, failure: Failure, world: &World<'_>) {
        match failure {
            // An old broker does not support verification, so the write proceeds as it did before KIP-890.
            Failure::UnsupportedVersion => self.finish_verification(conn, BTreeMap::new(), world),
            _ => self.fail_verification(conn, ErrorCode::NetworkException, world),
        }
    }

    fn fail_verification(&mut self, conn: ConnId, code: ErrorCode, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&conn) else { return };
        let errors = verification.partitions.iter().map(|partition| (partition.clone(), code)).collect();
        self.finish_verification(conn, errors, world);
    }

    fn finish_verification(&mut self, conn: ConnId, errors: BTreeMap<TopicPartition, ErrorCode>, world: &World<'_>) {
        let Some(verification) = self.verification.pending.get(&conn) else { return };
        let is_ending = errors.values().any(|code| *code == ErrorCode::ConcurrentTransactions);
        if verification.support.adds && is_ending && world.now.mono_ms < verification.give_up_ms {
            // The client's retry backoff would be longer than the previous transaction needs to complete.
            let at = world.now.mono_ms + world.config.add_partitions_to_txn_retry_backoff_ms;
            self.verification.retries.insert((at, conn));
            return;
        }
        let Some(verification) = self.verification.pending.remove(&conn) else { return };
        if let Some(client) = self.verification.orphans.remove(&conn) {
            return self.verification.orphan_bytes.remove(client, verification.bytes());
        }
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
