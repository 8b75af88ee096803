//! The share coordinator's uncommitted records and the responses that wait for them. The records of one turn share a
//! batch.

use std::collections::VecDeque;

use protocol::error::ErrorCode;

use super::StateResult;
use crate::machine::{Output, Ticket, Token};
use crate::records::Record;

/// A batch is closed at this size, which leaves room for the largest snapshot below the default `max.message.bytes`.
const BATCH_BYTES_MAX: usize = 256 << 10;

struct HeldResponse {
    ticket: Ticket,
    deadline_ms: i64,
    token: Token,
    result: StateResult,
}

/// Invariants: the tickets and the deadlines of `held` never decrease, and none of those tickets is committed.
#[derive(Default)]
pub(super) struct Writes {
    outputs: Vec<Output<StateResult>>,
    /// The records of the batch that will get `ticket_next`.
    batch: Vec<Record>,
    batch_bytes: usize,
    ticket_next: u64,
    /// All tickets below this one are committed.
    committed_end: u64,
    held: VecDeque<HeldResponse>,
    /// A response has timed out, and no record was committed since.
    pub is_stuck: bool,
}

impl Writes {
    /// Returns the record's size.
    pub fn append(&mut self, record: Record) -> usize {
        let bytes = record.key.len() + record.value.as_ref().map_or(0, Vec::len);
        self.batch_bytes += bytes;
        self.batch.push(record);
        if self.batch_bytes >= BATCH_BYTES_MAX {
            self.close_batch();
        }
        bytes
    }

    fn close_batch(&mut self) {
        if !self.batch.is_empty() {
            self.outputs.push(Output::Write(Ticket(self.ticket_next), std::mem::take(&mut self.batch)));
            (self.ticket_next, self.batch_bytes) = (self.ticket_next + 1, 0);
        }
    }

    pub fn next_ticket(&self) -> Ticket {
        Ticket(self.ticket_next)
    }

    /// The ticket whose commit also commits every record so far, unless they are all committed.
    pub fn last_uncommitted(&self) -> Option<Ticket> {
        let end = self.ticket_next + u64::from(!self.batch.is_empty());
        (self.committed_end < end).then(|| Ticket(end - 1))
    }

    pub fn respond(&mut self, token: Token, result: StateResult) {
        self.outputs.push(Output::Respond(token, result));
    }

    /// Responds once all records so far are committed, because the result may depend on any of them.
    pub fn respond_when_committed(&mut self, token: Token, result: StateResult, deadline_ms: i64) {
        match self.last_uncommitted() {
            Some(ticket) => self.held.push_back(HeldResponse { ticket, deadline_ms, token, result }),
            None => self.respond(token, result),
        }
    }

    pub fn on_committed(&mut self, ticket: Ticket) {
        (self.committed_end, self.is_stuck) = (ticket.0 + 1, false);
        while let Some(held) = self.held.pop_front_if(|held| held.ticket <= ticket) {
            self.respond(held.token, held.result);
        }
    }

    pub fn next_deadline(&self) -> i64 {
        self.held.front().map_or(i64::MAX, |held| held.deadline_ms)
    }

    /// Tells the senders whose records are not committed in time to retry. The records may still be committed.
    pub fn time_out(&mut self, now_ms: i64) {
        while let Some(held) = self.held.pop_front_if(|held| held.deadline_ms <= now_ms) {
            self.is_stuck = true;
            self.respond(held.token, Err(ErrorCode::CoordinatorNotAvailable.into()));
        }
    }

    pub fn take_outputs(&mut self) -> Vec<Output<StateResult>> {
        self.close_batch();
        std::mem::take(&mut self.outputs)
    }

    pub fn check(&self) {
        assert!(self.held.iter().is_sorted_by_key(|held| held.ticket), "responses wait in log order");
        assert!(self.held.iter().all(|held| held.ticket.0 >= self.committed_end), "a response missed its commit");
    }
}
