//! Holds the response to a change of ACLs, SCRAM users or tokens until all brokers know the change. An operator who revokes a
//! permission can then rely on it everywhere.

use metadata::MetadataImage;
use protocol::time::Now;

use crate::gateway::ReplyTo;
use crate::quorum::MetadataQuorum;

/// A broker that hangs holds an answer up for no longer, and after that none until it fetches again.
const WAIT_MS: i64 = 1_000;

/// An answer whose records are committed, and not yet known to be replayed everywhere.
struct PendingResponse {
    offset: i64,
    until_ms: i64,
    reply: ReplyTo,
    answer: Vec<u8>,
}

/// Answers of the active controller that wait for the brokers, in log order.
#[derive(Default)]
pub(super) struct Propagation(Vec<PendingResponse>);

impl Propagation {
    pub fn await_brokers(&mut self, offset: i64, reply: ReplyTo, answer: Vec<u8>, now: Now) {
        self.0.push(PendingResponse { offset, until_ms: now.mono_ms + WAIT_MS, reply, answer });
    }

    pub fn next_deadline(&self) -> i64 {
        self.0.first().map_or(i64::MAX, |first| first.until_ms)
    }

    /// What may leave now.
    pub fn take_due(&mut self, quorum: &MetadataQuorum, image: &MetadataImage, now: Now) -> Vec<(ReplyTo, Vec<u8>)> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let upto = known_to_all(quorum, image, now);
        let due = self.0.extract_if(.., |waiting| waiting.offset < upto || waiting.until_ms <= now.mono_ms);
        due.map(|waiting| (waiting.reply, waiting.answer)).collect()
    }

    /// This is the controller no more, and cannot know who hears of what: the next one is asked, and waits for all brokers.
    pub fn take_all(&mut self) -> impl Iterator<Item = ReplyTo> {
        std::mem::take(&mut self.0).into_iter().map(|waiting| waiting.reply)
    }
}

/// All brokers that are alive know that everything below this offset is committed. One of ours asks for more when it has
/// replayed that; one of Apache Kafka is then about to.
fn known_to_all(quorum: &MetadataQuorum, image: &MetadataImage, now: Now) -> i64 {
    let raft = quorum.raft();
    let others = image.brokers.values().filter(|broker| !broker.fenced && broker.id != raft.config().node_id);
    let heard = others.filter_map(|broker| match raft.replica(broker.id) {
        Some(replica) if replica.last_fetch.is_some_and(|at| now.mono_ms - at.mono_ms >= WAIT_MS) => None,
        replica => Some(replica.map_or(-1, |replica| replica.heard)),
    });
    heard.min().unwrap_or(i64::MAX)
}
