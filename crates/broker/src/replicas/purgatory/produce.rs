//! Delayed writes. Produce requests with acks=all and transaction markers wait for the high watermark. Produce requests
//! with acks=1 wait for the leader's write, or its flush.

use protocol::error::ErrorCode;
use protocol::messages::{ProduceResponse, WriteTxnMarkersResponse};
use replication::{Partition, PartitionKey};

use super::Delayed;
use crate::gateway::ReplyTo;
use crate::replicas::{Outcome, Replicas};
use crate::world::World;

pub(crate) struct ProduceWait {
    pub reply: ReplyTo,
    pub response: ProduceResponse<'static>,
    pub listener: Option<usize>,
    /// The time of the append.
    pub appended_ms: i64,
}

impl Delayed for ProduceWait {
    type End = ErrorCode;

    fn end(&mut self, at: (usize, usize), code: ErrorCode) {
        if code == ErrorCode::None {
            return;
        }
        let part = self.response.responses.get_mut(at.0).and_then(|topic| topic.partition_responses.get_mut(at.1));
        let part = part.expect("a wait names parts of its own response");
        part.error_code = code.into();
        part.base_offset = -1;
        part.log_append_time_ms = -1;
        part.log_start_offset = -1;
    }

    fn time_out(&mut self, at: (usize, usize)) {
        self.end(at, ErrorCode::RequestTimedOut);
    }
}

/// A WriteTxnMarkers request whose markers are appended and wait for replication.
pub(crate) struct MarkerWait {
    pub reply: ReplyTo,
    pub response: WriteTxnMarkersResponse<'static>,
}

impl Delayed for MarkerWait {
    type End = ErrorCode;

    /// The position is the marker's index and the partition's index across all of that marker's topics.
    fn end(&mut self, (marker, place): (usize, usize), code: ErrorCode) {
        if code == ErrorCode::None {
            return;
        }
        let marker = self.response.markers.get_mut(marker).expect("a wait names parts of its own response");
        let mut places = marker.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        places.nth(place).expect("a wait names parts of its own response").error_code = code.into();
    }

    fn time_out(&mut self, at: (usize, usize)) {
        self.end(at, ErrorCode::RequestTimedOut);
    }
}

/// The waiting partitions of a request, each with its position in the response and the offset that completes it.
type Waiting = Vec<(PartitionKey, (usize, usize), i64)>;

impl Replicas {
    /// Delays a produce request until it is replicated or written. Returns the request if it is already complete, as it
    /// is with a duplicate batch.
    pub fn wait_for_produced(
        &mut self,
        wait: ProduceWait,
        for_followers: bool,
        mut waiting: Waiting,
        deadline_ms: i64,
    ) -> Option<ProduceWait> {
        let (is_there, waits): (fn(&Partition, i64) -> _, _) = match for_followers {
            true => (Partition::is_replicated, &mut self.produces),
            false => (Partition::flush_outcome, &mut self.flushed_produces),
        };
        let all = &self.all;
        waiting
            .retain(|(key, _, end)| all.get(key).is_none_or(|r| is_there(&r.partition, *end) != Some(ErrorCode::None)));
        if waiting.is_empty() {
            return Some(wait);
        }
        self.touched.extend(waiting.iter().map(|(key, ..)| *key));
        waits.add(wait, &waiting, deadline_ms);
        None
    }

    /// Delays transaction markers in the same way.
    pub fn wait_for_marked(&mut self, wait: MarkerWait, mut waiting: Waiting, deadline_ms: i64) -> Option<MarkerWait> {
        waiting.retain(|(key, _, end)| self.get(*key).is_none_or(|p| p.is_replicated(*end) != Some(ErrorCode::None)));
        if waiting.is_empty() {
            return Some(wait);
        }
        self.markers.add(wait, &waiting, deadline_ms);
        None
    }

    pub(in crate::replicas) fn expire_produces(&mut self, world: &World<'_>) {
        let unflushed = self.flushed_produces.expire(world.now);
        for wait in self.produces.expire(world.now).into_iter().chain(unflushed) {
            self.outcomes.push(Outcome::ProduceDone(wait));
        }
        for wait in self.markers.expire(world.now) {
            self.outcomes.push(Outcome::MarkersDone(wait));
        }
    }

    pub(in crate::replicas) fn settle_produces(&mut self, key: PartitionKey) {
        if !self.has_waiting_produces(key) && !self.markers.is_awaited(key) {
            return;
        }
        let partition = self.all.get(&key).map(|r| &r.partition);
        let absence = self.absence(key);
        let outcome = |end: i64| match partition {
            Some(partition) => partition.is_replicated(end),
            None => Some(absence),
        };
        for wait in self.markers.settle(key, outcome) {
            self.outcomes.push(Outcome::MarkersDone(wait));
        }
        if self.handovers.is_checking(key) {
            return;
        }
        let produces = self.produces.settle(key, outcome);
        let flushed = self.flushed_produces.settle(key, |end| match partition {
            Some(partition) => partition.flush_outcome(end),
            None => Some(absence),
        });
        for wait in produces.into_iter().chain(flushed) {
            self.outcomes.push(Outcome::ProduceDone(wait));
        }
    }

    pub(in crate::replicas) fn has_waiting_produces(&self, key: PartitionKey) -> bool {
        self.produces.is_awaited(key) || self.flushed_produces.is_awaited(key)
    }

    /// Ends the wait of each batch for whose end offset `result` returns a code.
    pub(in crate::replicas) fn resolve_produces(
        &mut self,
        key: PartitionKey,
        result: impl Fn(i64) -> Option<ErrorCode>,
    ) {
        for waits in [&mut self.flushed_produces, &mut self.produces] {
            self.outcomes.extend(waits.settle(key, &result).into_iter().map(Outcome::ProduceDone));
        }
    }

    /// Ends all waiting requests, because this broker no longer leads any partition.
    pub(in crate::replicas) fn fail_waits(&mut self) {
        self.end_leader_checks();
        let keys: Vec<PartitionKey> = self.all.keys().copied().collect();
        for key in keys {
            self.resolve_produces(key, |_| Some(ErrorCode::NotLeaderOrFollower));
            for wait in self.markers.settle(key, |_| Some(ErrorCode::NotLeaderOrFollower)) {
                self.outcomes.push(Outcome::MarkersDone(wait));
            }
        }
        self.fail_deletes();
        self.end_all_fetches();
    }
}
