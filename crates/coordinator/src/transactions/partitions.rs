//! AddPartitionsToTxn and AddOffsetsToTxn add partitions to a transaction before the producer writes to them. Partition
//! leaders also use AddPartitionsToTxn to verify that a partition was added (KIP-890).

use protocol::enums::transaction_version;
use protocol::error::ErrorCode;
use protocol::time::Now;

use super::{TopicPartition, TransactionResponse, TransactionShard, TransactionState};
use crate::machine::{Producer, Token};

/// The maximum time that an addition waits. It equals the default of `add.partitions.to.txn.retry.backoff.max.ms`, for
/// which a partition leader would retry.
const HOLD_MS: i64 = 100;

/// Partitions to add to a transaction. They may have to wait for a state change that is in progress.
#[derive(Debug)]
pub(super) struct Addition {
    producer: Producer,
    partitions: Vec<TopicPartition>,
    client_version: i16,
    pub(super) token: Token,
    until_ms: i64,
}

impl TransactionShard {
    /// `client_version` is the transaction version that the producer uses.
    pub fn add_partitions(
        &mut self,
        id: &str,
        producer: Producer,
        partitions: Vec<TopicPartition>,
        client_version: i16,
        token: Token,
        now: Now,
    ) {
        let addition = Addition { producer, partitions, client_version, token, until_ms: now.mono_ms + HOLD_MS };
        // The busy check precedes the producer check, because the change in progress may assign the id and epoch that
        // the producer already uses.
        let code = match self.entries.get_mut(id) {
            _ if id.is_empty() => ErrorCode::InvalidRequest,
            None => ErrorCode::InvalidProducerIdMapping,
            // DIFFERS: a partition leader's AddPartitionsToTxn waits for a state change that is in progress. Kafka
            // answers CONCURRENT_TRANSACTIONS and the leader retries after 20 ms, so a transaction that spans three
            // leaders pays that delay three times, even on an idle cluster.
            Some(entry) if entry.is_busy() && client_version >= transaction_version::EPOCH_PER_TRANSACTION => {
                entry.change_mut().held.push(addition);
                self.held_due.push_back((now.mono_ms + HOLD_MS, id.to_owned()));
                return;
            }
            Some(entry) if entry.is_busy() => ErrorCode::ConcurrentTransactions,
            Some(_) => return self.add(id, vec![addition], now),
        };
        self.respond(token, TransactionResponse::Added(code));
    }

    /// Applies all valid additions with a single record.
    fn add(&mut self, id: &str, additions: Vec<Addition>, now: Now) {
        let (mut answers, mut added, mut client_version) = (Vec::new(), Vec::new(), 0);
        for addition in additions {
            if let Err(code) = self.check_producer(id, addition.producer) {
                self.report_refusal(id, addition.producer, code, &addition.partitions);
                self.respond(addition.token, TransactionResponse::Added(code));
                continue;
            }
            client_version = addition.client_version;
            added.extend(addition.partitions);
            answers.push((addition.token, TransactionResponse::Added(ErrorCode::None)));
        }
        let Some(current) = self.entries.get(id).map(|entry| &entry.current).filter(|_| !answers.is_empty()) else {
            return;
        };
        if current.state == TransactionState::Ongoing && added.iter().all(|p| current.partitions.contains(p)) {
            return answers.into_iter().for_each(|(token, answer)| self.respond(token, answer));
        }
        let mut next = current.next(TransactionState::Ongoing, now.wall_ms);
        if current.state.is_idle() {
            next.start_ms = now.wall_ms;
        }
        next.client_version = client_version;
        next.partitions.extend(added);
        self.write_and_answer(id, next, answers);
    }

    /// Applies the waiting additions once the state change is complete.
    pub(super) fn release_held(&mut self, id: &str, now: Now) {
        let Some(entry) = self.entries.get_mut(id).filter(|entry| !entry.is_busy()) else { return };
        let held = entry.end_change();
        if !held.is_empty() {
            self.add(id, held, now);
        }
    }

    /// Fails the additions that have waited too long. The client retries them.
    pub(super) fn refuse_held(&mut self, now: Now) {
        while let Some((_, id)) = self.held_due.pop_front_if(|(until_ms, _)| *until_ms <= now.mono_ms) {
            let Some(change) = self.entries.get_mut(id.as_str()).and_then(|it| it.change.as_mut()) else { continue };
            let late: Vec<Addition> = change.held.extract_if(.., |held| held.until_ms <= now.mono_ms).collect();
            for addition in late {
                self.respond(addition.token, TransactionResponse::Added(ErrorCode::ConcurrentTransactions));
            }
        }
    }

    /// Checks that the producer's transaction includes these partitions.
    pub fn verify(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[TopicPartition],
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        if id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        let entry = self.entries.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        self.check_producer(id, producer)?;
        if entry.current.state.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let has = |p: &TopicPartition| match entry.current.partitions.contains(p) {
            true => ErrorCode::None,
            false => ErrorCode::TransactionAbortable,
        };
        Ok(partitions.iter().map(has).collect())
    }

    fn check_producer(&self, id: &str, producer: Producer) -> Result<(), ErrorCode> {
        let current = &self.entries.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?.current;
        if producer.id != current.producer_id {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        if producer.epoch != current.epoch && !self.config.planted.accept_fenced_producers.is_on() {
            return Err(ErrorCode::ProducerFenced);
        }
        Ok(())
    }
}
