//! The transactions whose marker is committed, and whose offsets are still among the pending ones. One transaction can have millions, so
//! they move in steps. Readers look up their outcome here meanwhile, and see all of them at once.

use std::collections::BTreeMap;

use crate::machine::Ticket;

/// This many offsets move in each millisecond. All shards of a broker can take their steps in the same turn.
const STEP_OFFSETS: usize = 256;

#[derive(Default)]
pub(super) struct Endings {
    /// Whether a transaction has committed, by its producer id and the first ticket behind its marker.
    outcomes: BTreeMap<(i64, Ticket), bool>,
    /// The offsets of the current step so far.
    spent: usize,
    next_step_ms: i64,
}

impl Endings {
    pub fn is_empty(&self) -> bool {
        self.outcomes.is_empty()
    }

    /// The first marker behind a write decides it.
    pub fn add(&mut self, producer_id: i64, before: Ticket, commit: bool) {
        self.outcomes.entry((producer_id, before)).or_insert(commit);
    }

    pub fn remove(&mut self, producer_id: i64, before: Ticket) {
        self.outcomes.remove(&(producer_id, before));
    }

    /// Returns whether the transaction of a write has committed, or `None` if it is open.
    pub fn outcome(&self, producer_id: i64, written: Ticket) -> Option<bool> {
        let mut later = self.outcomes.range((producer_id, Ticket(written.0 + 1))..=(producer_id, Ticket(u64::MAX)));
        later.next().map(|(_, commit)| *commit)
    }

    /// Returns the oldest transaction of this producer, or else of another.
    pub fn next(&self, producer_id: i64) -> Option<(i64, Ticket)> {
        self.outcomes.range((producer_id, Ticket(0))..).chain(&self.outcomes).next().map(|(key, _)| *key)
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_empty() { i64::MAX } else { self.next_step_ms }
    }

    /// Begins the next step if it is due.
    pub fn tick(&mut self, now_ms: i64) {
        if self.next_deadline() <= now_ms {
            (self.spent, self.next_step_ms) = (0, now_ms + 1);
        }
    }

    /// Returns whether the current step has room for one more offset, and counts it.
    pub fn spend(&mut self) -> bool {
        let has_room = !self.is_empty() && self.spent < STEP_OFFSETS;
        self.spent += usize::from(has_room);
        has_room
    }
}
