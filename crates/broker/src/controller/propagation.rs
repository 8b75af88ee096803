//! Holds the response to a change of ACLs, SCRAM users or tokens until all brokers know the change. An operator who revokes a
//! permission can then rely on it everywhere.

use std::collections::BTreeMap;

use metadata::MetadataImage;
use protocol::time::Now;
use protocol::{NodeId, Offset};

use crate::gateway::ReplyTo;
use crate::quorum::MetadataQuorum;

/// The longest that a hung broker delays a response. It then delays no other until it fetches again.
const WAIT_MS: i64 = 1_000;
/// A wait counts in steps of at most this length, so that a stall of the controller does not use it up.
const STEP_MS: i64 = 100;

/// A response whose records are committed, but may not be replayed on all brokers yet.
struct PendingResponse {
    offset: Offset,
    left_ms: i64,
    counted_ms: i64,
    reply: ReplyTo,
    answer: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Propagation {
    /// The active controller's responses that wait for the brokers, in log order.
    pending: Vec<PendingResponse>,
    /// The brokers that a response has waited for in vain, each with the time of its last fetch.
    hung: BTreeMap<NodeId, Option<i64>>,
}

/// A broker's progress in the metadata log.
struct BrokerProgress {
    id: NodeId,
    /// It knows every record below this offset to be committed. A Zwirn broker fetches again only after it has replayed
    /// them; a Kafka broker is about to replay them then.
    known: Offset,
    last_fetch_ms: Option<i64>,
}

impl Propagation {
    pub fn await_brokers(&mut self, offset: Offset, reply: ReplyTo, answer: Vec<u8>, now: Now) {
        self.pending.push(PendingResponse { offset, left_ms: WAIT_MS, counted_ms: now.mono_ms, reply, answer });
    }

    pub fn next_deadline(&self) -> i64 {
        self.pending.first().map_or(i64::MAX, |first| first.counted_ms + first.left_ms.min(STEP_MS))
    }

    /// Removes and returns the responses that can be sent now.
    pub fn take_due(&mut self, quorum: &MetadataQuorum, image: &MetadataImage, now: Now) -> Vec<(ReplyTo, Vec<u8>)> {
        if self.pending.is_empty() {
            return Vec::new();
        }
        let mut brokers = other_brokers(quorum, image);
        for waiting in &mut self.pending {
            waiting.left_ms -= (now.mono_ms - waiting.counted_ms).min(STEP_MS);
            waiting.counted_ms = now.mono_ms;
            let late = brokers.iter().filter(|broker| waiting.left_ms <= 0 && broker.known <= waiting.offset);
            self.hung.extend(late.map(|broker| (broker.id, broker.last_fetch_ms)));
        }
        brokers.retain(|broker| self.hung.get(&broker.id) != Some(&broker.last_fetch_ms));
        let known = brokers.iter().map(|broker| broker.known).min().unwrap_or(Offset::MAX);
        let due = self.pending.extract_if(.., |waiting| waiting.offset < known);
        due.map(|waiting| (waiting.reply, waiting.answer)).collect()
    }

    /// Drops all responses, because a former controller cannot track the brokers. The requests are retried on the next
    /// controller, which waits for all brokers.
    pub fn take_all(&mut self) -> impl Iterator<Item = ReplyTo> {
        std::mem::take(&mut self.pending).into_iter().map(|waiting| waiting.reply)
    }
}

fn other_brokers(quorum: &MetadataQuorum, image: &MetadataImage) -> Vec<BrokerProgress> {
    let raft = quorum.raft();
    let progress = |id: NodeId| {
        let replica = raft.replica(id);
        let last_fetch_ms = replica.and_then(|replica| replica.last_fetch).map(|at| at.mono_ms);
        BrokerProgress { id, known: replica.map_or(Offset::NONE, |replica| replica.heard), last_fetch_ms }
    };
    let others = image.brokers.values().filter(|broker| !broker.fenced && broker.id != raft.config().node_id);
    others.map(|broker| progress(broker.id)).collect()
}
