//! InitProducerId gives a transactional id to a new producer. The bumped epoch fences the previous producer.

use protocol::error::ErrorCode;
use protocol::time::Now;

use super::state::{NO_EPOCH, Transaction, is_exhausted};
use super::{Entry, TransactionResponse, TransactionShard, TransactionState};
use crate::machine::{Producer, Token};

impl TransactionShard {
    /// `expected` is the producer id and epoch that the client already has. A new client has none.
    pub fn init(&mut self, id: &str, timeout_ms: i32, expected: Option<Producer>, token: Token, now: Now) {
        if let Err(code) = self.try_init(id, timeout_ms, expected, token, now) {
            expected.into_iter().for_each(|producer| self.report_refusal(id, producer, code, &[]));
            self.respond(token, TransactionResponse::Init(Err(code)));
        }
    }

    fn try_init(
        &mut self,
        id: &str,
        timeout_ms: i32,
        expected: Option<Producer>,
        token: Token,
        now: Now,
    ) -> Result<(), ErrorCode> {
        if timeout_ms <= 0 || i64::from(timeout_ms) > self.config.timeout_max_ms {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }
        if !self.entries.contains_key(id) {
            let new_id = self.take_id()?;
            let entry = Entry::new(Transaction::new(new_id), self.sender);
            self.charges.replace((self.sender, 0), entry.charge(id));
            self.entries.insert(id.into(), entry);
        }
        let entry = self.entries.get(id).expect("inserted above if it was missing");
        if entry.is_writing() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let current = &entry.current;
        let is_known = |e: Producer| {
            // The last clause covers a client that missed the response with its new producer id.
            current.epoch == NO_EPOCH
                || e.id == current.producer_id
                || (e.id == current.previous_producer_id && is_exhausted(e.epoch))
        };
        let planted = self.config.planted.accept_fenced_producers.is_on();
        if !planted && !expected.is_none_or(is_known) {
            return Err(ErrorCode::ProducerFenced);
        }
        if current.state.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if current.state == TransactionState::Ongoing {
            // No producer gets the fencing epoch. The client retries and gets the next one.
            self.fence_and_abort(id, now)?;
            if expected.is_none() {
                self.report_revocation(id, false, now);
            }
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let mut next = current.next(TransactionState::Empty, now.wall_ms);
        next.timeout_ms = timeout_ms;
        next.start_ms = -1;
        if current.is_epoch_exhausted() && expected.is_none_or(|e| e.epoch == current.epoch) {
            next.last_epoch = if expected.is_some() { current.epoch } else { NO_EPOCH };
            (next.producer_id, next.epoch) = (self.take_id()?, 0);
        } else {
            (next.epoch, next.last_epoch) = bumped_epoch(current, expected)?;
        }
        let producer = Producer { id: next.producer_id, epoch: next.epoch };
        tracing::info!(
            transactional_id = id,
            producer = producer.id,
            epoch = producer.epoch,
            "producer is initialized"
        );
        if expected.is_none() {
            self.report_revocation(id, false, now);
        }
        self.write(id, next, Some((token, TransactionResponse::Init(Ok(producer)))));
        Ok(())
    }

    pub(super) fn take_id(&mut self) -> Result<i64, ErrorCode> {
        self.spare_id.take().ok_or(ErrorCode::CoordinatorLoadInProgress)
    }
}

/// Returns the new epoch and the new `last_epoch` (KIP-360).
fn bumped_epoch(current: &Transaction, expected: Option<Producer>) -> Result<(i16, i16), ErrorCode> {
    if current.is_epoch_exhausted() {
        // The epochs are exhausted, and the client does not have the last one.
        return Err(ErrorCode::ProducerFenced);
    }
    match expected {
        None => Ok((current.epoch + 1, NO_EPOCH)),
        Some(e) if current.epoch == NO_EPOCH || e.epoch == current.epoch => Ok((current.epoch + 1, current.epoch)),
        // This is a retry of a completed request. A new producer in between would have reset `last_epoch` to -1.
        Some(e) if e.epoch == current.last_epoch => Ok((current.epoch, current.last_epoch)),
        Some(_) => Err(ErrorCode::ProducerFenced),
    }
}
