//! Rule 20: produce requests wait while the leadership of one of their partitions moves to or from this broker.
//!
//! DIFFERS: Kafka refuses a produce request that arrives just before the broker becomes the leader. With acks=0 the records
//! are lost, and an idempotent producer gets OUT_OF_ORDER_SEQUENCE_NUMBER for its next batch. Here the request waits.

use std::collections::{BTreeSet, VecDeque};

use protocol::time::Now;
use replication::PartitionKey;

use crate::effect::ConnId;
use crate::gateway::{Context, HeldRequest};
use crate::node::Node;
use crate::replicas::HoldReason;
use crate::world::world;

const HOLD_MS: i64 = 2_000;
/// The wait is shorter when only the client's request suggests that newer metadata exist.
const STALE_METADATA_HOLD_MS: i64 = 250;
/// After a hold that ended in a refusal, the requests queued behind it are refused without another wait for this long.
const EXEMPTION_MS: i64 = 1_000;
/// A request that would exceed this total is handled at once.
const HELD_BYTES_MAX: usize = 64 << 20;
/// A request waits for at most this many of its partitions, which bounds the work of each turn.
const PARTITIONS_MAX: usize = 64;

/// A partition as a produce request names it.
pub(crate) enum PartitionRef {
    ById(PartitionKey),
    /// This broker does not know the topic's id yet.
    ByName(String, i32),
}

struct Hold {
    conn: ConnId,
    partitions: Vec<PartitionRef>,
    acks: i16,
    since_ms: i64,
    timeout_ms: i64,
}

/// A connection and a partition. `None` stands for all partitions that the metadata do not show.
type Exemption = (ConnId, Option<PartitionKey>);

/// Invariants: a connection has at most one held request; `bytes` is the size of the held frames; `exemption_ends` lists
/// `exemptions` in the order in which they end.
#[derive(Default)]
pub(crate) struct ProduceHolds {
    held: Vec<(Hold, HeldRequest)>,
    bytes: usize,
    deadline_ms: Option<i64>,
    exemptions: BTreeSet<Exemption>,
    exemption_ends: VecDeque<(i64, Exemption)>,
}

impl ProduceHolds {
    pub fn next_deadline(&self) -> i64 {
        self.deadline_ms.unwrap_or(i64::MAX)
    }

    fn push(&mut self, hold: Hold, request: HeldRequest, until_ms: i64) {
        self.bytes += request.frame.len();
        self.deadline_ms = Some(self.next_deadline().min(until_ms));
        self.held.push((hold, request));
    }

    fn exempt(&mut self, exemption: Exemption, now: Now) {
        if self.exemptions.insert(exemption) {
            self.exemption_ends.push_back((now.mono_ms + EXEMPTION_MS, exemption));
        }
    }

    fn expire_exemptions(&mut self, now: Now) {
        while let Some((_, exemption)) = self.exemption_ends.pop_front_if(|(end_ms, _)| *end_ms <= now.mono_ms) {
            self.exemptions.remove(&exemption);
        }
    }
}

impl Node {
    /// Holds the request, and the requests behind it, if one of `partitions` is worth waiting for. Returns whether it did.
    #[cold]
    pub(crate) fn hold_for_leader(
        &mut self,
        cx: &Context,
        (frame, body_at): (&[u8], usize),
        (acks, timeout_ms): (i16, i32),
        partitions: impl Iterator<Item = PartitionRef>,
        now: Now,
    ) -> bool {
        let has_room = self.produce_holds.bytes + frame.len() <= HELD_BYTES_MAX;
        let Some(conn) = cx.reply.to.conn().filter(|_| has_room && !cx.has_waited) else { return false };
        self.produce_holds.expire_exemptions(now);
        // The timeout has no meaning with acks=0, and some clients leave it at 0.
        let timeout_ms = if acks == 0 { HOLD_MS } else { i64::from(timeout_ms) };
        let mut hold = Hold { conn, partitions: Vec::new(), acks, since_ms: now.mono_ms, timeout_ms };
        for partition in partitions {
            let key = self.known_key(&partition);
            if self.produce_holds.exemptions.contains(&(conn, key)) {
                continue;
            }
            if let Some(key) = key {
                self.replicas.check_leader(key, &world!(self, now));
            }
            if self.hold_limit_ms(&partition, acks, now) > 0 {
                hold.partitions.push(partition);
            }
            if hold.partitions.len() == PARTITIONS_MAX {
                break;
            }
        }
        let Some(until_ms) = self.hold_deadline(&hold, now) else { return false };
        self.gateway.hold_back(conn, true);
        let request = HeldRequest::new(&Context { has_waited: true, ..cx.clone() }, (frame, body_at));
        self.produce_holds.push(hold, request, until_ms);
        true
    }

    fn known_key(&self, partition: &PartitionRef) -> Option<PartitionKey> {
        let key = match partition {
            PartitionRef::ById(key) => *key,
            PartitionRef::ByName(topic, number) => self.topic_key(topic, *number)?,
        };
        self.exists(key.0, key.1).then_some(key)
    }

    fn hold_limit_ms(&self, partition: &PartitionRef, acks: i16, now: Now) -> i64 {
        let reason = match self.known_key(partition) {
            Some(key) => self.replicas.hold_reason(key, &world!(self, now)),
            None => self.replicas.is_published().then_some(HoldReason::StaleMetadata),
        };
        match reason {
            Some(HoldReason::Takeover) => HOLD_MS,
            // A producer with acks=0 does not retry, so every request that queues up before a refusal would be lost.
            Some(HoldReason::Handover) if acks != 0 => HOLD_MS,
            // No client has newer metadata than the active controller.
            Some(HoldReason::StaleMetadata) if self.active.is_none() => STALE_METADATA_HOLD_MS,
            _ => 0,
        }
    }

    /// Returns `None` if the request has no reason or no time left to wait.
    fn hold_deadline(&self, hold: &Hold, now: Now) -> Option<i64> {
        let limits = hold.partitions.iter().map(|partition| self.hold_limit_ms(partition, hold.acks, now));
        limits.map(|limit_ms| hold.since_ms + limit_ms.min(hold.timeout_ms)).find(|until_ms| *until_ms > now.mono_ms)
    }

    /// Handles the requests whose wait is over. Returns whether there were any.
    #[inline]
    pub(crate) fn poll_produce_holds(&mut self, now: Now) -> bool {
        !self.produce_holds.held.is_empty() && self.release_produce_holds(now)
    }

    #[cold]
    fn release_produce_holds(&mut self, now: Now) -> bool {
        let mut released = Vec::new();
        (self.produce_holds.bytes, self.produce_holds.deadline_ms) = (0, None);
        for (hold, request) in std::mem::take(&mut self.produce_holds.held) {
            if let Some(until_ms) = self.hold_deadline(&hold, now) {
                self.produce_holds.push(hold, request, until_ms);
                continue;
            }
            for partition in &hold.partitions {
                let key = self.known_key(partition);
                if key.is_none_or(|key| self.replicas.led(key).is_none()) {
                    self.produce_holds.exempt((hold.conn, key), now);
                }
            }
            self.gateway.hold_back(hold.conn, false);
            released.push(request);
        }
        self.handle_held(released, now)
    }
}
