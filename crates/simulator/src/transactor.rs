//! A client that writes to several partitions in transactions, and commits or aborts them. It
//! sometimes crashes in the middle, and may share its transactional id with another client.

use protocol::time::Now;

use crate::checkers::Checkers;
use crate::client::{ClientRequest, LEDGER, MetadataCache, PARTITIONS, Reply};
use crate::transaction::{Outcome, Step, TIMEOUT_MS, TransactionalProducer};

const PAUSE_MS: i64 = 120;
/// The longest wait before a fenced producer takes its id back.
const FENCED_BACKOFF_MS: i64 = 2_500;
/// The producer crashes at one in this many steps.
const CRASH_ONE_IN: u32 = 60;

pub struct Transactor {
    name: usize,
    producer: TransactionalProducer,
    next_at_ms: i64,
    rng: fastrand::Rng,
    /// If set, the client begins no new transactions.
    pub is_draining: bool,
}

impl Transactor {
    pub fn new(name: usize, id: String, uses_new_protocol: bool, seed: u64) -> Self {
        Transactor {
            name,
            producer: TransactionalProducer::new(id, uses_new_protocol, ""),
            next_at_ms: 0,
            rng: fastrand::Rng::with_seed(seed),
            is_draining: false,
        }
    }

    pub fn is_done(&self) -> bool {
        self.is_draining && !self.producer.is_open()
    }

    pub fn next_request(
        &mut self,
        metadata_cache: &MetadataCache,
        now: Now,
        checkers: &mut Checkers,
    ) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        if !self.is_draining && self.rng.u32(0..CRASH_ONE_IN) == 0 {
            self.producer.abandon(checkers);
        }
        if self.is_done() {
            return Err(now.mono_ms + 1_000);
        }
        if self.producer.is_idle() {
            self.begin(now, checkers);
        }
        let client_request = self.producer.client_request(metadata_cache, now, checkers);
        client_request.ok_or(now.mono_ms + 1)
    }

    fn begin(&mut self, now: Now, checkers: &mut Checkers) {
        let mut records = Vec::new();
        let batches = self.rng.usize(1..4);
        let partitions: Vec<i32> = (0..batches).map(|_| self.rng.i32(0..PARTITIONS)).collect();
        let counts: Vec<usize> = (0..batches).map(|_| self.rng.usize(1..3)).collect();
        for (partition, count) in partitions.iter().zip(&counts) {
            records.extend((0..*count).map(|_| ((LEDGER, *partition), self.name.to_string())));
        }
        let times = (now.mono_ms, i64::from(TIMEOUT_MS));
        let (number, planned) = checkers.transactions.begin(self.producer.incarnation(), self.name, times, &records);
        let mut values = planned.into_iter().map(|(_, value)| value);
        let mut steps = Vec::new();
        for (partition, count) in partitions.iter().zip(&counts) {
            let values = values.by_ref().take(*count).collect();
            steps.push(Step::Produce { topic: LEDGER, partition: *partition, values });
        }
        steps.push(Step::End { commit: self.rng.u32(0..4) > 0 });
        self.producer.begin(number, steps);
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let outcome = self.producer.on_response(reply, checkers)?;
        let pause_ms = match outcome {
            Some(Outcome::Lost) => FENCED_BACKOFF_MS,
            Some(Outcome::Aborted) => {
                self.producer.renew();
                PAUSE_MS
            }
            Some(Outcome::Committed) => PAUSE_MS,
            // Sometimes the next step comes only after the transaction has timed out.
            None if !self.is_draining && self.rng.u32(0..150) == 0 => i64::from(TIMEOUT_MS) + 1_500,
            None => 10,
        };
        self.next_at_ms = reply.now.mono_ms + self.rng.i64(0..pause_ms);
        Ok(())
    }

    pub fn on_lost(&mut self, now: Now) {
        self.producer.on_lost(now);
    }
}
