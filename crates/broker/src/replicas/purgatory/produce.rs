//! Delayed writes. Produce requests with acks=all and transaction markers wait for the high watermark. Produce requests
//! with acks=1 wait for the leader's write, or its flush.

use protocol::error::ErrorCode;
use protocol::messages::{ProduceResponse, WriteTxnMarkersResponse};
use protocol::time::Now;
use protocol::{Offset, PartitionKey};
use replication::Partition;

use super::{AwaitedOffset, Delayed, Purgatory, ResponsePosition};
use crate::effect::ConnId;
use crate::gateway::ReplyTo;
use crate::replicas::{Agenda, Outcome, ReplicaTable};

pub(crate) struct ProduceWait {
    pub reply: ReplyTo,
    pub response: ProduceResponse<'static>,
    pub listener: Option<usize>,
    /// The time of the append.
    pub appended_ms: i64,
}

impl Delayed for ProduceWait {
    type End = ErrorCode;

    fn end(&mut self, at: ResponsePosition, code: ErrorCode) {
        if code == ErrorCode::None {
            return;
        }
        let part =
            self.response.responses.get_mut(at.outer).and_then(|topic| topic.partition_responses.get_mut(at.inner));
        let part = part.expect("a wait names parts of its own response");
        part.error_code = code.into();
        part.base_offset = -1;
        part.log_append_time_ms = -1;
        part.log_start_offset = -1;
    }

    fn time_out(&mut self, at: ResponsePosition) {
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
    fn end(&mut self, ResponsePosition { outer: marker, inner: place }: ResponsePosition, code: ErrorCode) {
        if code == ErrorCode::None {
            return;
        }
        let marker = self.response.markers.get_mut(marker).expect("a wait names parts of its own response");
        let mut places = marker.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        places.nth(place).expect("a wait names parts of its own response").error_code = code.into();
    }

    fn time_out(&mut self, at: ResponsePosition) {
        self.end(at, ErrorCode::RequestTimedOut);
    }
}

impl Purgatory {
    /// Delays a produce request until it is replicated or written. Returns the request if it is already complete, as it
    /// is with a duplicate batch.
    #[inline]
    pub fn wait_for_produced(
        &self,
        wait: ProduceWait,
        for_followers: bool,
        mut waiting: Vec<AwaitedOffset>,
        deadline_ms: i64,
        table: &ReplicaTable,
        agenda: &mut Agenda,
    ) -> Option<ProduceWait> {
        let (is_there, waits): (fn(&Partition, Offset) -> _, _) = match for_followers {
            true => (Partition::is_replicated, &self.produces),
            false => (Partition::flush_outcome, &self.flushed_produces),
        };
        waiting.retain(|part| {
            table.partition(part.key).is_none_or(|p| is_there(&p, part.offset) != Some(ErrorCode::None))
        });
        if waiting.is_empty() {
            return Some(wait);
        }
        agenda.touched.extend(waiting.iter().map(|part| part.key));
        waits.add(wait, &waiting, deadline_ms);
        None
    }

    /// Delays transaction markers in the same way.
    pub fn wait_for_marked(
        &mut self,
        wait: MarkerWait,
        mut waiting: Vec<AwaitedOffset>,
        deadline_ms: i64,
        table: &ReplicaTable,
    ) -> Option<MarkerWait> {
        waiting.retain(|part| {
            table.partition(part.key).is_none_or(|p| p.is_replicated(part.offset) != Some(ErrorCode::None))
        });
        if waiting.is_empty() {
            return Some(wait);
        }
        self.markers.add(wait, &waiting, deadline_ms);
        None
    }

    pub fn expire_produces(&mut self, now: Now, outcomes: &mut Vec<Outcome>) {
        for waits in [&mut self.produces, &mut self.flushed_produces] {
            waits.expire(now, |wait| outcomes.push(Outcome::ProduceDone(wait)));
        }
        self.markers.expire(now, |wait| outcomes.push(Outcome::MarkersDone(wait)));
    }

    /// Releases the responses whose last batch this partition has now written or replicated. `partition` has the error if this
    /// broker has no such replica. During a handover, the successor decides the result of the produce requests (rule 19).
    #[inline]
    pub fn settle_produces(
        &self,
        key: PartitionKey,
        partition: Result<&Partition, ErrorCode>,
        is_in_handover: bool,
        outcomes: &mut Vec<Outcome>,
    ) {
        let replicated = |end: Offset| partition.map_or_else(Some, |partition| partition.is_replicated(end));
        self.markers.settle(key, replicated, |wait| outcomes.push(Outcome::MarkersDone(wait)));
        if is_in_handover {
            return;
        }
        let flushed = |end: Offset| partition.map_or_else(Some, |partition| partition.flush_outcome(end));
        self.produces.settle(key, replicated, |wait| outcomes.push(Outcome::ProduceDone(wait)));
        self.flushed_produces.settle(key, flushed, |wait| outcomes.push(Outcome::ProduceDone(wait)));
    }

    /// Whether a request still waits for the partition although its result is known.
    pub fn has_overdue_produce(&self, partition: &Partition) -> bool {
        let (key, mut is_overdue) = (partition.key, false);
        self.markers.for_each_of(key, |_, end| is_overdue |= partition.is_replicated(end).is_some());
        self.produces.for_each_of(key, |_, end| is_overdue |= partition.is_replicated(end).is_some());
        self.flushed_produces.for_each_of(key, |_, end| is_overdue |= partition.flush_outcome(end).is_some());
        is_overdue
    }

    pub fn has_waiting_produces(&self, key: PartitionKey) -> bool {
        self.produces.is_awaited(key) || self.flushed_produces.is_awaited(key)
    }

    /// Ends the wait of each batch for whose end offset `result` returns a code.
    pub fn resolve_produces(
        &self,
        key: PartitionKey,
        outcomes: &mut Vec<Outcome>,
        result: impl Fn(Offset) -> Option<ErrorCode>,
    ) {
        for waits in [&self.flushed_produces, &self.produces] {
            waits.settle(key, &result, |wait| outcomes.push(Outcome::ProduceDone(wait)));
        }
    }

    /// Ends a partition's produce requests and markers, because this broker no longer leads it.
    pub fn fail_produces(&mut self, key: PartitionKey, outcomes: &mut Vec<Outcome>) {
        let result = |_| Some(ErrorCode::NotLeaderOrFollower);
        self.resolve_produces(key, outcomes, result);
        self.markers.settle(key, result, |wait| outcomes.push(Outcome::MarkersDone(wait)));
    }

    /// The connections on which a produce request waits for this partition.
    pub fn producers_of(&self, key: PartitionKey) -> Vec<ConnId> {
        let mut producers = Vec::new();
        for waits in [&self.produces, &self.flushed_produces] {
            waits.for_each_of(key, |wait, _| producers.extend(wait.reply.to.conn()));
        }
        producers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::{Destination, LocalId};
    use crate::replicas::tests::{append, at, config, key, table};
    use protocol::api::ApiKey;
    use protocol::messages::produce_response::TopicProduceResponse;

    /// A request with acks=all waits until 100 ms for the first record of two partitions. The second has a silent follower.
    fn waiting_request() -> Purgatory {
        let (purgatory, mut table) = (Purgatory::default(), table(&config(""), &[&[1], &[1, 2]]));
        let reply = ReplyTo { to: Destination::Local(LocalId(0)), key: ApiKey::Produce, version: 9, correlation_id: 0 };
        let topic = TopicProduceResponse { partition_responses: vec![Default::default(); 2], ..Default::default() };
        let response = ProduceResponse { responses: vec![topic], ..Default::default() };
        let parts = [0, 1].map(|index| AwaitedOffset {
            key: key(index as i32),
            at: ResponsePosition { outer: 0, inner: index },
            offset: Offset(1),
        });
        let wait = ProduceWait { reply, response, listener: None, appended_ms: 0 };
        let (mut agenda, mut outcomes) = (Agenda::default(), Vec::new());
        assert!(purgatory.wait_for_produced(wait, true, parts.into(), 100, &table, &mut agenda).is_none());
        for key in agenda.touched {
            purgatory.settle_produces(key, Ok(&append(&mut table, key.partition).partition), false, &mut outcomes);
        }
        assert!(outcomes.is_empty());
        purgatory
    }

    fn codes(outcomes: &[Outcome]) -> Vec<ErrorCode> {
        let [Outcome::ProduceDone(wait)] = outcomes else { panic!("there is not exactly one response") };
        wait.response.responses[0].partition_responses.iter().map(|part| ErrorCode::from_i16(part.error_code)).collect()
    }

    #[test]
    fn only_the_unreplicated_partition_times_out() {
        let (mut purgatory, mut outcomes) = (waiting_request(), Vec::new());
        purgatory.expire_produces(at(100), &mut outcomes);
        purgatory.fail_produces(key(1), &mut outcomes);
        assert_eq!(codes(&outcomes), [ErrorCode::None, ErrorCode::RequestTimedOut]);
    }

    #[test]
    fn an_offline_replica_fails_its_batch_unless_a_successor_is_being_asked() {
        let (purgatory, mut outcomes) = (waiting_request(), Vec::new());
        purgatory.settle_produces(key(1), Err(ErrorCode::KafkaStorageError), true, &mut outcomes);
        assert!(outcomes.is_empty());
        purgatory.settle_produces(key(1), Err(ErrorCode::KafkaStorageError), false, &mut outcomes);
        assert_eq!(codes(&outcomes), [ErrorCode::None, ErrorCode::KafkaStorageError]);
        assert_eq!(purgatory.next_deadline(), i64::MAX);
    }
}
