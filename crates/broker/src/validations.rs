//! The produce requests that wait for the worker that validates batches. Clients take turns, one step at a time, and each client's
//! requests run in order. No request is refused for lack of memory, because the producer's next batch would overtake it.

use std::collections::VecDeque;

use crate::client_queues::ClientQueues;
use crate::effect::{BatchValidation, ConnId};
use crate::handlers::produce::DeferredProduce;

/// Beyond this number of requests, a client loses those whose connections have closed.
const ORPHANS_MAX: usize = 64;

pub(crate) type Validation = (Box<DeferredProduce>, Box<BatchValidation>);

/// Invariant: only a client's first request has begun.
#[derive(Default)]
pub(crate) struct Validations {
    waiting: ClientQueues<Validation>,
    is_running: bool,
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

    /// Returns the request for the worker's next step, unless a step is running. The request with the most memory
    /// continues alone while the others hold more than `bytes_max`.
    pub fn begin_step(&mut self, bytes_max: usize) -> Option<Validation> {
        let next = self.waiting.first().filter(|_| !self.is_running)?;
        let held = || self.waiting.iter().map(|(client, queue)| (queue[0].1.memory(), client));
        let (most, largest) = held().max()?;
        let others = held().map(|(bytes, _)| bytes).sum::<usize>() - most;
        self.is_running = true;
        self.waiting.update(if others > bytes_max { largest } else { next }, VecDeque::pop_front)
    }

    /// Returns the request if it is done. Its client goes behind those that have arrived during the step.
    pub fn end_step(&mut self, validation: Validation) -> Option<Validation> {
        self.is_running = false;
        let client = validation.0.cx.client_key();
        self.waiting.end_turn(client);
        if validation.1.is_done() {
            return Some(validation);
        }
        self.waiting.update(client, |queue| queue.push_front(validation));
        None
    }
}
