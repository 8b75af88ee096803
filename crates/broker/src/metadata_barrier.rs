//! A read barrier on the metadata log. It tells a topic or a setting that this broker has not heard of yet from one that does not exist.
//!
//! The broker asks the active controller for its high watermark with DescribeQuorum, which Apache Kafka answers too. Once
//! the broker has applied the log up to there, its image contains everything that a client could have seen before the query.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use protocol::Offset;
use protocol::error::ErrorCode;
use protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use protocol::messages::{DescribeQuorumRequest, DescribeQuorumResponse};
use protocol::time::Now;

/// No request waits longer for a barrier. While a slower barrier is pending, new requests do not wait at all.
pub(crate) const BARRIER_MS: i64 = 500;
const FAILURE_BACKOFF_MS: i64 = 100;
/// Each refusal is a line in the controller's audit log.
const DENIAL_BACKOFF_MS: i64 = 600_000;

/// The number of the barrier that a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Querying {
        since_ms: i64,
    },
    CatchingUp {
        since_ms: i64,
        offset: Offset,
    },
    BackingOff {
        until_ms: i64,
        is_denied: bool,
    },
}

/// Components take and request tickets through the `World`, and the node sends the queries.
///
/// Invariants: `passed <= started`; at most one query is in flight, and it belongs to `started`.
#[derive(Default)]
pub(crate) struct MetadataBarrier {
    state: State,
    /// The highest ticket that was requested.
    wanted: AtomicU64,
    started: Ticket,
    passed: Ticket,
}

impl MetadataBarrier {
    /// A query that is in flight may predate what the client has seen, so the ticket is always for the next one.
    pub fn next_ticket(&self) -> Ticket {
        Ticket(self.started.0 + 1)
    }

    /// Makes the node send another query, which serves all tickets so far. A query that fails is not repeated.
    pub fn request(&self) {
        self.wanted.store(self.next_ticket().0, Relaxed);
    }

    fn is_wanted(&self) -> bool {
        self.wanted.load(Relaxed) > self.started.0
    }

    /// Returns whether the controller has refused the last query for lack of rights.
    pub fn is_denied(&self) -> bool {
        matches!(self.state, State::BackingOff { is_denied: true, .. })
    }

    pub fn has_passed(&self, ticket: Ticket) -> bool {
        self.passed >= ticket
    }

    /// Returns whether a barrier can be expected to pass soon.
    pub fn is_responsive(&self, now: Now) -> bool {
        match self.state {
            State::Idle => true,
            State::Querying { since_ms } | State::CatchingUp { since_ms, .. } => now.mono_ms < since_ms + BARRIER_MS,
            State::BackingOff { until_ms, .. } => until_ms <= now.mono_ms,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        match self.state {
            State::Idle if self.is_wanted() => i64::MIN,
            State::BackingOff { until_ms, .. } if self.is_wanted() => until_ms,
            _ => i64::MAX,
        }
    }

    /// `applied` is the offset of the last record in the image.
    pub fn advance(&mut self, applied: Offset, now: Now) {
        match self.state {
            State::CatchingUp { offset, .. } if offset <= applied => {
                (self.state, self.passed) = (State::Idle, self.started);
            }
            State::BackingOff { until_ms, .. } if until_ms <= now.mono_ms => self.state = State::Idle,
            _ => {}
        }
    }

    /// Returns a query for the active controller if one is due.
    pub fn poll_query(&mut self, now: Now) -> Option<DescribeQuorumRequest<'static>> {
        if self.state != State::Idle || !self.is_wanted() {
            return None;
        }
        (self.state, self.started) = (State::Querying { since_ms: now.mono_ms }, self.next_ticket());
        let partitions = vec![PartitionData::default()];
        let topic = TopicData { topic_name: raft::METADATA_TOPIC.into(), partitions, ..Default::default() };
        Some(DescribeQuorumRequest { topics: vec![topic], ..Default::default() })
    }

    pub fn on_response(&mut self, response: Option<&DescribeQuorumResponse<'_>>, now: Now) {
        let State::Querying { since_ms } = self.state else { return };
        let is_denied = response.is_some_and(|r| r.error_code == ErrorCode::ClusterAuthorizationFailed as i16);
        let partition = response.and_then(|response| response.topics.first()?.partitions.first());
        // A new controller has no high watermark until it has committed a record.
        self.state = match partition.filter(|partition| partition.error_code == 0 && partition.high_watermark >= 0) {
            Some(partition) => State::CatchingUp { since_ms, offset: Offset(partition.high_watermark) - 1 },
            None if is_denied => State::BackingOff { until_ms: now.mono_ms + DENIAL_BACKOFF_MS, is_denied },
            None => State::BackingOff { until_ms: now.mono_ms + FAILURE_BACKOFF_MS, is_denied },
        };
    }
}

#[cfg(test)]
mod tests {
    use protocol::messages::describe_quorum_response as response;

    use super::*;

    fn at(mono_ms: i64) -> Now {
        Now { mono_ms, wall_ms: 0 }
    }

    fn enqueue(barrier: &mut MetadataBarrier) -> Ticket {
        barrier.request();
        barrier.next_ticket()
    }

    #[test]
    fn a_ticket_passes_only_with_a_query_that_was_sent_after_it() {
        let mut barrier = MetadataBarrier::default();
        assert!(barrier.poll_query(at(0)).is_none());
        let first = enqueue(&mut barrier);
        assert!(barrier.poll_query(at(0)).is_some());
        let second = enqueue(&mut barrier);
        assert!(barrier.poll_query(at(1)).is_none(), "one query is in flight");
        let partitions = vec![response::PartitionData { high_watermark: 10, ..Default::default() }];
        let topics = vec![response::TopicData { partitions, ..Default::default() }];
        barrier.on_response(Some(&DescribeQuorumResponse { topics, ..Default::default() }), at(2));
        barrier.advance(Offset(8), at(2));
        assert!(!barrier.has_passed(first));
        barrier.advance(Offset(9), at(3));
        assert!(barrier.has_passed(first) && !barrier.has_passed(second));
        assert!(barrier.poll_query(at(3)).is_some());
    }

    #[test]
    fn a_silent_or_refusing_controller_makes_the_barrier_unresponsive() {
        let mut barrier = MetadataBarrier::default();
        enqueue(&mut barrier);
        barrier.poll_query(at(0));
        assert!(barrier.is_responsive(at(BARRIER_MS - 1)) && !barrier.is_responsive(at(BARRIER_MS)));
        let error_code = ErrorCode::ClusterAuthorizationFailed.into();
        barrier.on_response(Some(&DescribeQuorumResponse { error_code, ..Default::default() }), at(0));
        assert!(!barrier.is_responsive(at(DENIAL_BACKOFF_MS - 1)) && barrier.is_responsive(at(DENIAL_BACKOFF_MS)));
    }
}
