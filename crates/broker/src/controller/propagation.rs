//! Holds the response to a change of ACLs, SCRAM users or tokens until all brokers know the change. An operator who revokes a
//! permission can then rely on it everywhere.

use metadata::MetadataImage;
use protocol::time::Now;

use crate::gateway::ReplyTo;
use crate::quorum::MetadataQuorum;

/// The longest that a hung broker delays a response. It then delays no other until it fetches again.
const WAIT_MS: i64 = 1_000;

/// A response whose records are committed, but may not be replayed on all brokers yet.
struct PendingResponse {
    offset: i64,
    until_ms: i64,
    reply: ReplyTo,
    answer: Vec<u8>,
}

/// The active controller's responses that wait for the brokers, in log order.
#[derive(Default)]
pub(super) struct Propagation(Vec<PendingResponse>);

impl Propagation {
    pub fn await_brokers(&mut self, offset: i64, reply: ReplyTo, answer: Vec<u8>, now: Now) {
        self.0.push(PendingResponse { offset, until_ms: now.mono_ms + WAIT_MS, reply, answer });
    }

    pub fn next_deadline(&self) -> i64 {
        self.0.first().map_or(i64::MAX, |first| first.until_ms)
    }

    /// Removes and returns the responses that can be sent now.
    pub fn take_due(&mut self, quorum: &MetadataQuorum, image: &MetadataImage, now: Now) -> Vec<(ReplyTo, Vec<u8>)> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let upto = known_to_all(quorum, image, now);
        let due = self.0.extract_if(.., |waiting| waiting.offset < upto || waiting.until_ms <= now.mono_ms);
        due.map(|waiting| (waiting.reply, waiting.answer)).collect()
    }

    /// Drops all responses, because a former controller cannot track the brokers. The requests are retried on the next
    /// controller, which waits for all brokers.
    pub fn take_all(&mut self) -> impl Iterator<Item = ReplyTo> {
        std::mem::take(&mut self.0).into_iter().map(|waiting| waiting.reply)
    }
}

/// Returns the offset below which all live brokers know every record to be committed. A Zwirn broker fetches again only
/// after it has replayed them; a Kafka broker is about to replay them then.
fn known_to_all(quorum: &MetadataQuorum, image: &MetadataImage, now: Now) -> i64 {
    let raft = quorum.raft();
    let others = image.brokers.values().filter(|broker| !broker.fenced && broker.id != raft.config().node_id);
    let heard = others.filter_map(|broker| match raft.replica(broker.id) {
        Some(replica) if replica.last_fetch.is_some_and(|at| now.mono_ms - at.mono_ms >= WAIT_MS) => None,
        replica => Some(replica.map_or(-1, |replica| replica.heard)),
    });
    heard.min().unwrap_or(i64::MAX)
}
