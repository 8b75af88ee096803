//! EndTxn, and the aborts that the coordinator starts itself when it fences a producer or a transaction times out.

use protocol::enums::transaction_version;
use protocol::error::ErrorCode;
use protocol::time::Now;

use super::state::{NO_EPOCH, NO_ID, Transaction, is_exhausted};
use super::{CHECK_PAUSE_MS, CHECK_WORK_MAX, Entry, TransactionResponse, TransactionShard, TransactionState};
use crate::machine::{Producer, Token};

/// How the producer epoch of a request relates to the stored one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestEpoch {
    /// The request has the current epoch.
    Current,
    /// The request has the epoch from before the last transaction ended. The producer missed the response and retries.
    Retry,
}

impl TransactionShard {
    /// Handles EndTxn. `client_version` is the transaction version that the producer uses.
    pub fn end(&mut self, id: &str, producer: Producer, commit: bool, client_version: i16, token: Token, now: Now) {
        let outcome = match client_version >= transaction_version::EPOCH_PER_TRANSACTION {
            true => self.end_with_new_epoch(id, producer, commit, token, now),
            false => self.end_with_same_epoch(id, producer, commit, token, now),
        };
        match outcome {
            Ok(None) => {}
            Ok(Some(answer)) => self.respond(token, TransactionResponse::Ended(Ok(answer))),
            Err(code) => {
                self.report_refusal(id, producer, code, &[]);
                self.respond(token, TransactionResponse::Ended(Err(code)));
            }
        }
    }

    fn entry_for_end(&self, id: &str) -> Result<&Entry, ErrorCode> {
        if id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        self.entries.get(id).map(|entry| &**entry).ok_or(ErrorCode::InvalidProducerIdMapping)
    }

    /// Handles transaction versions 0 and 1. Returns `Ok(Some)` for a retry of a completed request, and `Ok(None)` if
    /// the response follows the write.
    fn end_with_same_epoch(
        &mut self,
        id: &str,
        producer: Producer,
        commit: bool,
        token: Token,
        now: Now,
    ) -> Result<Option<Option<Producer>>, ErrorCode> {
        let entry = self.entry_for_end(id)?;
        let current = &entry.current;
        if producer.id != current.producer_id {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        if producer.epoch != current.epoch && !self.config.planted.accept_fenced_producers.is_on() {
            return Err(ErrorCode::ProducerFenced);
        }
        if entry.is_busy() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        match current.state {
            TransactionState::Ongoing => {
                let mut next = current.next(prepare_state(commit), now.wall_ms);
                next.client_version = 0;
                next.next_producer_id = NO_ID;
                self.write(id, next, Some((token, TransactionResponse::Ended(Ok(None)))));
                Ok(None)
            }
            TransactionState::CompleteCommit if commit => Ok(Some(None)),
            TransactionState::CompleteAbort if !commit => Ok(Some(None)),
            state => Err(invalid_state(id, state, commit)),
        }
    }

    /// Handles transaction version 2. Every EndTxn bumps the epoch, so the epoch of a request identifies its
    /// transaction.
    fn end_with_new_epoch(
        &mut self,
        id: &str,
        producer: Producer,
        commit: bool,
        token: Token,
        now: Now,
    ) -> Result<Option<Option<Producer>>, ErrorCode> {
        let entry = self.entry_for_end(id)?;
        let current = &entry.current;
        if entry.is_busy() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        // The producer missed the response to an EndTxn that exhausted its epochs.
        let overflowed =
            current.previous_producer_id == producer.id && is_exhausted(producer.epoch) && current.epoch == 0;
        if producer.id != current.producer_id && !overflowed {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        let request_epoch = match current.state {
            _ if producer.epoch == current.epoch && !overflowed => RequestEpoch::Current,
            TransactionState::CompleteCommit | TransactionState::CompleteAbort
                if overflowed || current.epoch == producer.epoch.wrapping_add(1) =>
            {
                RequestEpoch::Retry
            }
            _ if self.config.planted.accept_fenced_producers.is_on() => RequestEpoch::Current,
            _ => return Err(ErrorCode::ProducerFenced),
        };
        match (current.state, request_epoch, commit) {
            (TransactionState::Ongoing, ..) => {}
            (TransactionState::CompleteCommit, RequestEpoch::Retry, true)
            | (TransactionState::CompleteAbort, RequestEpoch::Retry, false) => {
                return Ok(Some(Some(Producer { id: current.producer_id, epoch: current.epoch })));
            }
            // Aborting an empty transaction also bumps the epoch, so that a delayed request cannot start the
            // transaction later.
            (_, RequestEpoch::Current, false) => {}
            (state, ..) => return Err(invalid_state(id, state, commit)),
        }
        let next = self.prepare_with_new_epoch(id, commit, now)?;
        let after = next.completed(now.wall_ms);
        let answer = Producer { id: after.producer_id, epoch: after.epoch };
        self.write(id, next, Some((token, TransactionResponse::Ended(Ok(Some(answer))))));
        Ok(None)
    }

    fn prepare_with_new_epoch(&mut self, id: &str, commit: bool, now: Now) -> Result<Transaction, ErrorCode> {
        let current = &self.entries.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?.current;
        let mut next = current.next(prepare_state(commit), now.wall_ms);
        if current.state.is_idle() {
            next.start_ms = now.wall_ms;
        }
        next.last_epoch = current.epoch;
        // Only the coordinator uses the highest epoch, and only once.
        next.epoch = current.epoch.saturating_add(1);
        next.client_version = transaction_version::EPOCH_PER_TRANSACTION;
        let exhausted = current.is_epoch_exhausted();
        next.next_producer_id = if exhausted { self.take_id()? } else { NO_ID };
        Ok(next)
    }

    /// Aborts an open transaction with a bumped epoch, which fences its producer.
    pub(super) fn fence_and_abort(&mut self, id: &str, now: Now) -> Result<(), ErrorCode> {
        let next = match self.version >= transaction_version::EPOCH_PER_TRANSACTION {
            true => self.prepare_with_new_epoch(id, false, now)?,
            false => {
                let current = &self.entries.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?.current;
                let mut next = current.next(TransactionState::PrepareAbort, now.wall_ms);
                next.epoch = current.epoch.saturating_add(1);
                next.last_epoch = NO_EPOCH;
                next.next_producer_id = NO_ID;
                next.client_version = 0;
                next
            }
        };
        self.write(id, next, None);
        Ok(())
    }

    /// A two-phase-commit transaction (KIP-939) never times out. Its timeout is `i32::MAX`.
    pub(super) fn abort_timed_out(&mut self, now: Now) {
        let is_late = |e: &Entry| {
            let (start_ms, timeout_ms) = (e.current.start_ms, e.current.timeout_ms);
            !e.is_writing() && timeout_ms != i32::MAX && start_ms.saturating_add(i64::from(timeout_ms)) < now.wall_ms
        };
        let late = self.ongoing.iter().filter(|id| self.entries.get(id.as_str()).is_some_and(|entry| is_late(entry)));
        self.has_unaborted = false;
        let mut partitions = 0;
        let late = Vec::from_iter(late.cloned());
        for id in late {
            if partitions >= CHECK_WORK_MAX {
                self.abort_due_ms = now.mono_ms + CHECK_PAUSE_MS;
                return;
            }
            match self.fence_and_abort(&id, now) {
                Ok(()) => {
                    tracing::info!(transactional_id = id, "transaction timed out and is aborted");
                    self.report_revocation(&id, true, now);
                    partitions += 1 + self.entries[id.as_str()].current.partitions.len();
                }
                // No spare producer id is available. The next check tries again.
                Err(_) => self.has_unaborted = true,
            }
        }
    }
}

fn prepare_state(commit: bool) -> TransactionState {
    if commit { TransactionState::PrepareCommit } else { TransactionState::PrepareAbort }
}

fn invalid_state(id: &str, state: TransactionState, commit: bool) -> ErrorCode {
    tracing::debug!(
        transactional_id = id,
        state = state.name(),
        commit,
        "EndTxn is not valid in this transaction state"
    );
    ErrorCode::InvalidTxnState
}
