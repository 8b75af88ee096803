//! Producer ids for idempotent producers. The broker gets blocks of 1,000 ids from the controller and hands them out
//! one by one (Kafka's `RPCProducerIdManager`). It requests the next block before the current one runs out.

use std::collections::VecDeque;

use metadata::controller::PRODUCER_ID_JUMP;
use protocol::error::ErrorCode;
use protocol::messages::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse, InitProducerIdRequest, InitProducerIdResponse,
};

use super::{Coordinators, Outcome};
use crate::gateway::ReplyTo;
use crate::world::{State, World};

/// The maximum number of requests that wait for a block. Further clients get a retriable error.
const WAITING_MAX: usize = 10_000;
/// The next block is requested once this many ids of the current block are used.
const PREFETCH_AT: i64 = 900;

#[derive(Debug, Default)]
pub(crate) struct ProducerIds {
    next: i64,
    end: i64,
    /// The prefetched block.
    spare: Option<(i64, i64)>,
    is_requested: bool,
    waiting: VecDeque<ReplyTo>,
}

impl ProducerIds {
    /// Takes an id if one is available.
    pub fn take(&mut self) -> Option<i64> {
        if self.next == self.end {
            (self.next, self.end) = self.spare.take()?;
        }
        let id = self.next;
        self.next += 1;
        Some(id)
    }

    pub fn has_some(&self) -> bool {
        self.next != self.end || self.spare.is_some()
    }

    fn wants_block(&self) -> bool {
        let used_up = self.end - self.next <= 1_000 - PREFETCH_AT;
        !self.is_requested && self.spare.is_none() && used_up
    }

    fn add_block(&mut self, first: i64, len: i64) {
        let block = (first, first.saturating_add(len));
        if self.next == self.end {
            (self.next, self.end) = block;
        } else {
            self.spare = Some(block);
        }
    }

    /// Queues a request until a block arrives. Returns false if the queue is full.
    fn wait(&mut self, reply: ReplyTo) -> bool {
        let has_capacity = self.waiting.len() < WAITING_MAX;
        if has_capacity {
            self.waiting.push_back(reply);
        }
        has_capacity
    }

    fn take_waiting(&mut self) -> VecDeque<ReplyTo> {
        std::mem::take(&mut self.waiting)
    }
}

impl Coordinators {
    /// Handles InitProducerId without a transactional id. The response may have to wait for a block.
    pub fn init_idempotent_producer(&mut self, reply: ReplyTo, world: &World<'_>) {
        match self.producer_ids.take() {
            Some(id) => self.grant_producer_id(reply, id),
            None if self.producer_ids.wait(reply) => {}
            None => self.refuse_producer_id(reply, ErrorCode::CoordinatorLoadInProgress),
        }
        self.poll_producer_ids(world);
    }

    /// Drops the blocks from before a jump of the controller's counter, because lost metadata may have handed them out too.
    pub fn drop_outdated_producer_ids(&mut self, controller_next: i64) {
        let (ids, floor) = (&mut self.producer_ids, controller_next.saturating_sub(PRODUCER_ID_JUMP));
        ids.spare.take_if(|(first, _)| *first < floor);
        if ids.next < floor {
            ids.next = ids.end;
        }
        self.transactions.runtime.for_each_loaded(|shard| shard.drop_id_below(floor));
    }

    fn grant_producer_id(&mut self, reply: ReplyTo, producer_id: i64) {
        self.respond(reply, &InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() });
    }

    fn refuse_producer_id(&mut self, reply: ReplyTo, code: ErrorCode) {
        self.refuse(reply, &InitProducerIdRequest::default(), code);
    }

    /// Prefetches the next block. The first block is requested only on demand, so a broker without producers holds none
    /// and the first producer of a cluster gets id 0, as in Kafka.
    pub fn poll_producer_ids(&mut self, world: &World<'_>) {
        let Some(broker) = world.broker else { return };
        if broker.state != State::Running {
            // Otherwise these requests would wait until the next producer triggers a poll.
            return self.refuse_waiting_producers();
        }
        if !self.producer_ids.wants_block() {
            return;
        }
        self.producer_ids.is_requested = true;
        self.outcomes.push(Outcome::AllocateProducerIds(AllocateProducerIdsRequest {
            broker_id: world.config.node_id.0,
            broker_epoch: broker.epoch,
            ..Default::default()
        }));
    }

    pub fn on_producer_ids(&mut self, response: &AllocateProducerIdsResponse) {
        let code = ErrorCode::from_i16(response.error_code);
        if code != ErrorCode::None || response.producer_id_len <= 0 {
            tracing::debug!(error = code.name(), "no block of producer ids");
            return self.on_producer_ids_failed();
        }
        self.producer_ids.is_requested = false;
        self.producer_ids.add_block(response.producer_id_start, i64::from(response.producer_id_len));
        for reply in self.producer_ids.take_waiting() {
            match self.producer_ids.take() {
                Some(id) => self.grant_producer_id(reply, id),
                None => self.refuse_producer_id(reply, ErrorCode::CoordinatorLoadInProgress),
            }
        }
    }

    /// Waiting producers get a retriable error. The broker requests a block again when one of them retries.
    pub fn on_producer_ids_failed(&mut self) {
        self.producer_ids.is_requested = false;
        self.refuse_waiting_producers();
    }

    fn refuse_waiting_producers(&mut self) {
        for reply in self.producer_ids.take_waiting() {
            self.refuse_producer_id(reply, ErrorCode::CoordinatorLoadInProgress);
        }
    }
}
