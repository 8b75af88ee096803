//! The transactions whose marker is committed, and whose offsets are not all applied yet. One transaction can have millions, so
//! they are applied in steps. The others stay pending meanwhile, as if the marker had come later.
//!
//! DIFFERS: Kafka applies all offsets of a transaction at once. Zwirn applies 256 in each millisecond, and a reader that does not ask
//! for stable offsets can see a part of them.

use std::collections::{BTreeMap, VecDeque};

use super::GroupPartition;
use crate::machine::Ticket;

/// All shards of a broker can take their steps in the same turn.
const STEP_OFFSETS: usize = 256;
/// Producers take turns after this many offsets.
const TURN_OFFSETS: usize = 32;
/// A load has no timers, so each replayed record allows this many offsets instead.
const OFFSETS_PER_RECORD: usize = 2;

pub(super) struct Ending {
    pub commit: bool,
    /// Later writes belong to the producer's next transaction.
    pub before: Ticket,
    /// The group and the partition that were looked at last.
    pub cursor: Option<GroupPartition>,
}

/// Invariant: `order` lists each key of `by_producer` once, and no producer's queue is empty.
#[derive(Default)]
pub(super) struct Endings {
    by_producer: BTreeMap<i64, VecDeque<Ending>>,
    order: VecDeque<i64>,
    /// The offsets of the current step so far.
    spent: usize,
    next_step_ms: i64,
}

impl Endings {
    pub fn add(&mut self, producer_id: i64, commit: bool, before: Ticket) {
        let queue = self.by_producer.entry(producer_id).or_default();
        self.order.extend(queue.is_empty().then_some(producer_id));
        queue.push_back(Ending { commit, before, cursor: None });
    }

    pub fn contains(&self, producer_id: i64) -> bool {
        self.by_producer.contains_key(&producer_id)
    }

    pub fn next_deadline(&self) -> i64 {
        if self.order.is_empty() { i64::MAX } else { self.next_step_ms }
    }

    /// Begins the next step if it is due.
    pub fn tick(&mut self, now_ms: i64) {
        if self.next_deadline() <= now_ms {
            (self.spent, self.next_step_ms) = (0, now_ms + 1);
        }
    }

    pub fn on_replayed_record(&mut self) {
        self.spent = self.spent.saturating_sub(OFFSETS_PER_RECORD);
    }

    /// Uses the rest of the step. `apply` looks at up to the given number of a transaction's offsets, and returns how many there were.
    pub fn run(&mut self, mut apply: impl FnMut(i64, &mut Ending, usize) -> usize) {
        while self.spent < STEP_OFFSETS
            && let Some(producer_id) = self.order.pop_front()
        {
            let queue = self.by_producer.get_mut(&producer_id).expect("the order lists it");
            let count = apply(producer_id, &mut queue[0], TURN_OFFSETS);
            self.spent += count;
            queue.pop_front_if(|_| count < TURN_OFFSETS);
            match queue.is_empty() {
                true => _ = self.by_producer.remove(&producer_id),
                false => self.order.push_back(producer_id),
            }
        }
    }
}
