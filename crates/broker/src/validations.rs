//! The produce requests that wait for the workers that validate batches. Clients take turns, each with one step at a time. A connection
//! has one request here. No request is refused for lack of memory, because the producer's next batch would overtake it.

use protocol::PartitionKey;

use crate::client_queues::ClientQueues;
use crate::effect::{BatchValidation, ConnId};
use crate::handlers::produce::DeferredProduce;
use crate::limits::ClientKey;

/// Beyond this number of requests, a client loses those whose connections have closed.
const ORPHANS_MAX: usize = 64;
/// The number of workers for requests without a large batch. The others have one worker.
pub const VALIDATION_WORKERS: usize = 2;
/// The first of a client's requests for a congested log begins after this time. The next one then waits as long.
const CONGESTION_WAIT_MS: i64 = 2_000;
/// A finished write needs no pause, so those requests look again this often.
const CONGESTION_POLL_MS: i64 = 5;

pub(crate) type Validation = (Box<DeferredProduce>, Box<BatchValidation>);

/// Invariant: only a client's first request has begun.
#[derive(Default)]
pub(crate) struct Validations {
    waiting: ClientQueues<Validation>,
    running: Vec<RunningStep>,
    poll_ms: Option<i64>,
}

struct RunningStep {
    client: ClientKey,
    is_large: bool,
    /// The request's memory before this step.
    memory: usize,
}

impl Validations {
    /// Returns the requests that are dropped.
    pub fn add(&mut self, validation: Validation, is_open: impl Fn(ConnId) -> bool) -> Vec<Validation> {
        self.waiting.update(validation.0.cx.client_key(), |queue| {
            queue.push_back(validation);
            if queue.len() <= ORPHANS_MAX {
                return Vec::new();
            }
            let (kept, dropped): (Vec<_>, _) =
                queue.drain(..).partition(|(request, _)| request.cx.reply.to.conn().is_none_or(&is_open));
            *queue = kept.into();
            dropped
        })
    }

    /// The time at which [`Validations::begin_step`] may succeed although no step has ended.
    pub fn next_deadline(&self) -> i64 {
        self.poll_ms.unwrap_or(i64::MAX)
    }

    /// Returns a request for a free worker. While the others hold more than `bytes_max`, only the request with the most memory
    /// may begin a further batch.
    pub fn begin_step(
        &mut self,
        bytes_max: usize,
        is_congested: impl Fn(PartitionKey) -> bool,
        now_ms: i64,
    ) -> Option<Validation> {
        self.poll_ms = None;
        let firsts = self.waiting.iter().map(|(client, queue)| (queue[0].1.memory(), client));
        let held = Vec::from_iter(firsts.chain(self.running.iter().map(|step| (step.memory, step.client))));
        let (most, largest) = *held.iter().max()?;
        let has_room = held.iter().map(|(bytes, _)| bytes).sum::<usize>() - most <= bytes_max;
        for (_, client) in held {
            if self.running.iter().any(|step| step.client == client) {
                continue;
            }
            let Some((at, step, is_compressing)) = self.next_of(client, &is_congested, now_ms) else { continue };
            let busy = self.running.iter().filter(|other| other.is_large == step.is_large).count();
            let workers = if step.is_large { 1 } else { VALIDATION_WORKERS };
            if busy < workers && (has_room || client == largest || is_compressing) {
                self.running.push(step);
                return self.waiting.update(client, |queue| queue.remove(at));
            }
        }
        None
    }

    /// Returns the position of the client's next request, its step, and whether that continues a compression.
    ///
    /// A small request can grow to many MB, and is appended as soon as it is done. It therefore does not begin while one of its logs
    /// is congested. The client's other connections may pass it.
    fn next_of(
        &mut self,
        client: ClientKey,
        is_congested: &impl Fn(PartitionKey) -> bool,
        now_ms: i64,
    ) -> Option<(usize, RunningStep, bool)> {
        self.waiting.update(client, |queue| {
            let mut is_first = true;
            let at = queue.iter_mut().position(|(_, work)| {
                if !work.would_add_to_congestion(is_congested) {
                    return true;
                }
                self.poll_ms = Some(now_ms + CONGESTION_POLL_MS);
                std::mem::take(&mut is_first)
                    && now_ms - *work.waits_since_ms.get_or_insert(now_ms) >= CONGESTION_WAIT_MS
            })?;
            let work = &queue[at].1;
            Some((at, RunningStep { client, is_large: work.is_large(), memory: work.memory() }, work.is_compressing()))
        })
    }

    /// Returns the request if it is done. Its client goes behind those that have arrived during the step.
    pub fn end_step(&mut self, validation: Validation) -> Option<Validation> {
        let client = validation.0.cx.client_key();
        self.running.retain(|step| step.client != client);
        self.waiting.end_turn(client);
        if validation.1.is_done() {
            return Some(validation);
        }
        self.waiting.update(client, |queue| queue.push_front(validation));
        None
    }
}
