//! The produce requests that wait for the workers that validate batches. Clients share the workers' time equally, each with one step at a
//! time. A connection has one request here. No request is refused for the memory that others hold.

use std::collections::BTreeMap;

use protocol::PartitionKey;

use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;
use crate::effect::{BatchValidation, ConnId};
use crate::handlers::produce::DeferredProduce;
use crate::memory::Holdings;

/// A client keeps this many orphans that their producers will send again. An orphan is a request whose connection has closed.
const RETRIED_ORPHANS_MAX: usize = 64;
/// All clients together keep this many, because a producer with `acks=0` may close right after it has sent.
const ORPHANS_MAX: usize = 4_096;
/// One turn of the node drops at most this many orphans.
const TURN_DROPS_MAX: usize = 128;
/// The number of workers for requests without a large batch. The others have one worker.
pub const VALIDATION_WORKERS: usize = 2;
/// An ordinary request that holds less than this may continue until the others hold four times their limit.
const LIGHT_BYTES: usize = 1 << 20;
/// The pace at which a client's requests may grow while their logs are congested.
const GROWTH_BYTES_PER_MS: usize = 8 << 10;
const CONGESTION_WAIT_MAX_MS: usize = 2_000;
/// A finished write needs no pause, so the requests that wait for one look again this often.
const CONGESTION_POLL_MS: i64 = 5;

pub(crate) type Validation = (Box<DeferredProduce>, Box<BatchValidation>);

/// Invariant: only a client's first request has begun.
#[derive(Default)]
pub(crate) struct Validations {
    waiting: ClientQueues<Validation>,
    running: Vec<Step>,
    /// The turns on the ordinary workers, and those on the worker for large batches.
    turns: [FairTurns; 2],
    /// Until these times, clients whose requests have grown begin none for a congested log.
    paced_until_ms: BTreeMap<ClientKey, i64>,
    poll_ms: Option<i64>,
    /// The orphans have to be counted again.
    has_grown: bool,
}

#[derive(Clone, Copy)]
struct Step {
    client: ClientKey,
    is_large: bool,
    /// The request's memory before this step.
    memory: usize,
    begin_ms: i64,
}

impl Step {
    fn of(client: ClientKey, work: &BatchValidation, begin_ms: i64) -> Step {
        Step { client, is_large: work.is_large(), memory: work.memory(), begin_ms }
    }

    fn pool(&self) -> usize {
        usize::from(self.is_large)
    }
}

/// Start-time fair queuing: the client that has had the least time is next, and idle time earns no credit.
#[derive(Default)]
struct FairTurns {
    /// The position of the latest turn, in milliseconds of a client's time.
    current: i64,
    /// The clients whose next turn comes after that.
    ahead: BTreeMap<ClientKey, i64>,
}

impl FairTurns {
    fn position(&self, client: ClientKey) -> i64 {
        self.ahead.get(&client).copied().unwrap_or(self.current)
    }

    fn begin(&mut self, client: ClientKey) {
        self.current = self.position(client);
        self.ahead.retain(|_, position| *position > self.current);
    }

    fn end(&mut self, client: ClientKey, took_ms: i64) {
        self.ahead.insert(client, self.current + took_ms.max(1));
    }
}

/// The busy workers of one pool, and the memory of its requests.
#[derive(Default)]
struct PoolLoad {
    busy: usize,
    bytes: usize,
    largest: (usize, ClientKey),
}

impl PoolLoad {
    fn has_worker(&self, step: &Step) -> bool {
        self.busy < if step.is_large { 1 } else { VALIDATION_WORKERS }
    }

    /// The largest request always has memory, so one can always finish. The second ordinary worker has room for another of any size.
    fn has_memory(&self, step: &Step, bytes_max: usize) -> bool {
        let (largest_bytes, largest) = self.largest;
        let rest = self.bytes - largest_bytes;
        match step.memory {
            _ if step.client == largest => true,
            _ if step.is_large => rest <= bytes_max,
            ..LIGHT_BYTES => rest <= 4 * bytes_max,
            own => rest - own <= bytes_max,
        }
    }
}

impl Validations {
    pub fn add(&mut self, validation: Validation) {
        self.waiting.update(validation.0.cx.client_key(), |queue| queue.push_back(validation));
        self.has_grown = true;
    }

    /// Removes orphans until all together take `bytes_max` at most. The clients that have the most lose their newest ones.
    pub fn drop_orphans(&mut self, bytes_max: usize, is_open: impl Fn(ConnId) -> bool) -> Vec<Validation> {
        if !std::mem::take(&mut self.has_grown) {
            return Vec::new();
        }
        let is_orphan = |(request, _): &Validation| !request.cx.reply.to.conn().is_none_or(&is_open);
        let bytes_of = |(_, work): &Validation| work.frame().len().max(bytes_max / ORPHANS_MAX);
        let (mut ledger, mut dropped) = (Holdings::default(), Vec::new());
        let mut retried = BTreeMap::<ClientKey, usize>::new();
        for (client, queue) in self.waiting.iter() {
            for orphan in queue.iter().filter(|validation| is_orphan(validation)) {
                ledger.add(client, bytes_of(orphan));
                *retried.entry(client).or_default() += usize::from(orphan.0.acks != 0);
            }
        }
        // Each drop searches its queue, so the next turn continues.
        while dropped.len() < TURN_DROPS_MAX {
            let crowded = retried.iter().find(|(_, count)| **count > RETRIED_ORPHANS_MAX).map(|(client, _)| *client);
            let largest = || retried.keys().copied().max_by_key(|client| ledger.held_by(*client));
            let Some(client) = crowded.or_else(|| largest().filter(|_| ledger.total() > bytes_max)) else {
                return dropped;
            };
            let is_retried = retried[&client] > 0;
            let orphan = self.waiting.update(client, |queue| {
                let at = queue.iter().rposition(|other| is_orphan(other) && (other.0.acks != 0) == is_retried);
                at.and_then(|at| queue.remove(at)).expect("the client has such an orphan")
            });
            ledger.remove(client, bytes_of(&orphan));
            retried.entry(client).and_modify(|count| *count -= usize::from(is_retried));
            dropped.push(orphan);
        }
        self.has_grown = true;
        dropped
    }

    /// The time at which orphans have to be counted, or [`Validations::begin_step`] may succeed although no step has ended.
    pub fn next_deadline(&self) -> i64 {
        if self.has_grown { i64::MIN } else { self.poll_ms.unwrap_or(i64::MAX) }
    }

    /// Returns a request for a free worker. `bytes_max` limits the memory for each kind of worker, apart from its largest request.
    ///
    /// A small request can grow to many MB, and is appended as soon as it is done. After such a request, its client's next ones
    /// wait while their logs are congested. The client's other connections may pass them.
    pub fn begin_step(
        &mut self,
        bytes_max: usize,
        is_congested: impl Fn(PartitionKey) -> bool,
        now_ms: i64,
    ) -> Option<Validation> {
        self.poll_ms = None;
        self.paced_until_ms.retain(|_, until_ms| *until_ms > now_ms);
        let loads = self.loads();
        let ready = self.waiting.iter_mut().filter_map(|(client, queue)| {
            if self.running.iter().any(|step| step.client == client) {
                return None;
            }
            let is_paced = self.paced_until_ms.contains_key(&client);
            let at = queue.iter_mut().position(|(_, work)| !is_paced || !work.would_add_to_congestion(&is_congested));
            if at != Some(0) {
                self.poll_ms = Some(now_ms + CONGESTION_POLL_MS);
            }
            let work = &queue[at?].1;
            let step = Step::of(client, work, now_ms);
            let load = &loads[step.pool()];
            (load.has_worker(&step) && (work.is_compressing() || load.has_memory(&step, bytes_max)))
                .then_some((at?, step))
        });
        let (at, step) = ready.min_by_key(|(_, step)| self.turns[step.pool()].position(step.client))?;
        self.turns[step.pool()].begin(step.client);
        self.running.push(step);
        self.waiting.update(step.client, |queue| queue.remove(at))
    }

    fn loads(&self) -> [PoolLoad; 2] {
        let mut loads = <[PoolLoad; 2]>::default();
        let firsts = self.waiting.iter().map(|(client, queue)| Step::of(client, &queue[0].1, 0));
        for step in firsts.chain(self.running.iter().copied()) {
            let load = &mut loads[step.pool()];
            load.bytes += step.memory;
            load.largest = load.largest.max((step.memory, step.client));
        }
        self.running.iter().for_each(|step| loads[step.pool()].busy += 1);
        loads
    }

    /// Returns the request if it is done.
    pub fn end_step(&mut self, validation: Validation, now_ms: i64) -> Option<Validation> {
        let client = validation.0.cx.client_key();
        for step in self.running.extract_if(.., |step| step.client == client) {
            self.turns[step.pool()].end(client, now_ms - step.begin_ms);
        }
        self.waiting.end_turn(client);
        if !validation.1.is_done() {
            self.waiting.update(client, |queue| queue.push_front(validation));
            return None;
        }
        if self.running.is_empty() && self.waiting.first().is_none() {
            self.turns = Default::default();
        }
        let pause_ms = (validation.1.growth() / GROWTH_BYTES_PER_MS).min(CONGESTION_WAIT_MAX_MS);
        let until_ms = self.paced_until_ms.entry(client).or_default();
        *until_ms = (now_ms + pause_ms as i64).max(*until_ms);
        Some(validation)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn client(host: u8) -> ClientKey {
        ClientKey::of(None, IpAddr::from([10, 0, 0, host]))
    }

    #[test]
    fn a_client_with_short_steps_gets_as_much_time_as_two_with_long_ones() {
        let (mut turns, step_ms, mut used_ms) = (FairTurns::default(), [1_000, 1_000, 20], [0; 3]);
        while used_ms.iter().sum::<i64>() < 30_000 {
            let next = (0..3).min_by_key(|host| turns.position(client(*host))).unwrap();
            turns.begin(client(next));
            turns.end(client(next), step_ms[usize::from(next)]);
            used_ms[usize::from(next)] += step_ms[usize::from(next)];
        }
        assert!(used_ms.iter().all(|used| (9_000..=11_000).contains(used)), "{used_ms:?}");
    }

    #[test]
    fn the_memory_of_heavy_requests_stops_a_light_one_last() {
        let passes = |others_mib: usize| {
            let load = PoolLoad { busy: 0, bytes: (20 + others_mib) << 20, largest: (20 << 20, client(20)) };
            let step =
                |mib: u8| Step { client: client(mib), is_large: false, memory: usize::from(mib) << 20, begin_ms: 0 };
            [0, 5, 20].map(|mib| load.has_memory(&step(mib), 8 << 20))
        };
        assert_eq!([13, 14, 33].map(passes), [[true; 3], [true, false, true], [false, false, true]]);
    }
}
