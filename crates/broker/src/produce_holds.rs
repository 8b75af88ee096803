//! Rule 20: produce requests wait while the leadership of one of their partitions moves to or from this broker.
//!
//! DIFFERS: Kafka refuses a produce request that arrives just before the broker becomes the leader. With acks=0 the records
//! are lost, and an idempotent producer gets OUT_OF_ORDER_SEQUENCE_NUMBER for its next batch. Here the request waits.

use std::collections::{BTreeSet, VecDeque};

use protocol::time::Now;
use replication::PartitionKey;

use crate::effect::ConnId;
use crate::gateway::{Context, HeldRequest};
use crate::replicas::{HoldReason, Replicas};
use crate::world::World;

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

    /// Holds the request if one of `partitions` is worth waiting for. Returns whether it did.
    #[cold]
    pub fn hold(
        &mut self,
        cx: &Context,
        ((frame, body_at), (acks, timeout_ms)): ((&[u8], usize), (i16, i32)),
        partitions: impl Iterator<Item = PartitionRef>,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> bool {
        let now = world.now;
        let has_room = self.bytes + frame.len() <= HELD_BYTES_MAX;
        let Some(conn) = cx.reply.to.conn().filter(|_| has_room && !cx.has_waited) else { return false };
        self.expire_exemptions(now);
        // The timeout has no meaning with acks=0, and some clients leave it at 0.
        let timeout_ms = if acks == 0 { HOLD_MS } else { i64::from(timeout_ms) };
        let mut hold = Hold { conn, partitions: Vec::new(), acks, since_ms: now.mono_ms, timeout_ms };
        for partition in partitions {
            let key = known_key(&partition, world);
            if self.exemptions.contains(&(conn, key)) {
                continue;
            }
            if let Some(key) = key {
                replicas.check_leader(key, world);
            }
            if hold_limit_ms(&partition, acks, replicas, world) > 0 {
                hold.partitions.push(partition);
            }
            if hold.partitions.len() == PARTITIONS_MAX {
                break;
            }
        }
        let Some(until_ms) = hold_deadline(&hold, replicas, world) else { return false };
        let request = HeldRequest::new(&Context { has_waited: true, ..cx.clone() }, (frame, body_at));
        self.push(hold, request, until_ms);
        true
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the requests whose wait is over.
    #[cold]
    pub fn release(&mut self, replicas: &mut Replicas, world: &World<'_>) -> Vec<HeldRequest> {
        let now = world.now;
        let mut released = Vec::new();
        (self.bytes, self.deadline_ms) = (0, None);
        for (hold, request) in std::mem::take(&mut self.held) {
            if let Some(until_ms) = hold_deadline(&hold, replicas, world) {
                self.push(hold, request, until_ms);
                continue;
            }
            for partition in &hold.partitions {
                let key = known_key(partition, world);
                if key.is_none_or(|key| replicas.led(key).is_none()) {
                    self.exempt((hold.conn, key), now);
                }
            }
            released.push(request);
        }
        released
    }

    pub fn check(&self) {
        let connections: BTreeSet<ConnId> = self.held.iter().map(|(hold, _)| hold.conn).collect();
        assert_eq!(connections.len(), self.held.len(), "a connection has at most one held request");
        assert_eq!(self.bytes, self.held.iter().map(|(_, request)| request.frame.len()).sum::<usize>());
        assert_eq!(self.exemptions.len(), self.exemption_ends.len(), "each exemption has its end");
    }
}

fn known_key(partition: &PartitionRef, world: &World<'_>) -> Option<PartitionKey> {
    let key = match partition {
        PartitionRef::ById(key) => *key,
        PartitionRef::ByName(topic, number) => world.image.partition_key(topic, *number)?,
    };
    world.image.partition(key.0, key.1).map(|_| key)
}

fn hold_limit_ms(partition: &PartitionRef, acks: i16, replicas: &Replicas, world: &World<'_>) -> i64 {
    let reason = match known_key(partition, world) {
        Some(key) => replicas.hold_reason(key, world),
        None => replicas.is_published().then_some(HoldReason::StaleMetadata),
    };
    match reason {
        Some(HoldReason::Takeover) => HOLD_MS,
        // A producer with acks=0 does not retry, so every request that queues up before a refusal would be lost.
        Some(HoldReason::Handover) if acks != 0 => HOLD_MS,
        // No client has newer metadata than the active controller.
        Some(HoldReason::StaleMetadata) if !world.is_active_controller => STALE_METADATA_HOLD_MS,
        _ => 0,
    }
}

/// Returns `None` if the request has no reason or no time left to wait.
fn hold_deadline(hold: &Hold, replicas: &Replicas, world: &World<'_>) -> Option<i64> {
    let limits = hold.partitions.iter().map(|partition| hold_limit_ms(partition, hold.acks, replicas, world));
    limits.map(|limit_ms| hold.since_ms + limit_ms.min(hold.timeout_ms)).find(|until_ms| *until_ms > world.now.mono_ms)
}
