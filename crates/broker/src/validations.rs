//! The produce requests that wait for the worker that validates batches. Clients take turns, one step at a time, and each client's
//! requests run in order. No request is refused for lack of memory, because the producer's next batch would overtake it.

use std::collections::VecDeque;

use crate::effect::{BatchValidation, ConnId};
use crate::handlers::produce::DeferredProduce;
use crate::limits::ClientKey;

/// Beyond this number of requests, a client loses those whose connections have closed.
const ORPHANS_MAX: usize = 64;

pub(crate) type Validation = (Box<DeferredProduce>, Box<BatchValidation>);

/// Invariant: no client's queue is empty, and only its first request has begun.
#[derive(Default)]
pub(crate) struct Validations {
    clients: VecDeque<(ClientKey, VecDeque<Validation>)>,
    is_running: bool,
}

impl Validations {
    /// Returns the requests that are dropped.
    pub fn add(&mut self, validation: Validation, is_open: impl Fn(ConnId) -> bool) -> Vec<Validation> {
        let queue = self.queue_of(validation.0.cx.client_key());
        queue.push_back(validation);
        if queue.len() <= ORPHANS_MAX {
            return Vec::new();
        }
        let (kept, dropped): (Vec<_>, _) =
            queue.drain(..).partition(|(request, _)| request.cx.reply.to.conn().is_none_or(&is_open));
        *queue = kept.into();
        self.clients.retain(|(_, queue)| !queue.is_empty());
        dropped
    }

    fn queue_of(&mut self, client: ClientKey) -> &mut VecDeque<Validation> {
        let at = self.clients.iter().position(|(other, _)| *other == client).unwrap_or_else(|| {
            self.clients.push_back((client, VecDeque::new()));
            self.clients.len() - 1
        });
        &mut self.clients[at].1
    }

    /// Returns the request for the worker's next step, unless a step is running. The request with the most rewritten bytes
    /// continues alone while those of the others exceed `rewritten_bytes_max`.
    pub fn begin_step(&mut self, rewritten_bytes_max: usize) -> Option<Validation> {
        if self.is_running {
            return None;
        }
        let rewritten = || self.clients.iter().map(|(_, queue)| queue[0].1.rewritten_bytes);
        let (largest, bytes) = rewritten().enumerate().max_by_key(|(_, bytes)| *bytes)?;
        let next = if rewritten().sum::<usize>() - bytes > rewritten_bytes_max { largest } else { 0 };
        let (client, mut queue) = self.clients.remove(next)?;
        let validation = queue.pop_front();
        self.clients.extend(Some((client, queue)).filter(|(_, queue)| !queue.is_empty()));
        self.is_running = true;
        validation
    }

    /// Returns the request if it is done. Its client goes behind those that have arrived during the step.
    pub fn end_step(&mut self, validation: Validation) -> Option<Validation> {
        self.is_running = false;
        let client = validation.0.cx.client_key();
        let own = self.clients.iter().position(|(other, _)| *other == client).and_then(|at| self.clients.remove(at));
        self.clients.extend(own);
        if validation.1.is_done() {
            return Some(validation);
        }
        self.queue_of(client).push_front(validation);
        None
    }
}
