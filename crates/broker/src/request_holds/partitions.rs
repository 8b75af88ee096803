//! Rule 20: a request waits if this broker will be able to serve its partitions in a moment. Produce requests wait while a
//! leadership moves to or from this broker, and while their disk is behind. All requests wait for a topic or partition that was just created.
//!
//! A handler calls in here only after a look-up has failed, and it runs again when the wait is over.
//!
//! DIFFERS: Kafka refuses a produce request that arrives just before the broker becomes the leader. With acks=0 the records
//! are lost, and an idempotent producer gets OUT_OF_ORDER_SEQUENCE_NUMBER for its next batch. Here the request waits.

use std::collections::{BTreeSet, VecDeque};

use protocol::PartitionKey;
use protocol::api::ApiKey;
use protocol::time::Now;

use super::{Condition, RequestHolds};
use crate::effect::{ConnId, ListenerKind};
use crate::gateway::{Context, HeldRequest, RequestFrame};
use crate::memory::Use;
use crate::metadata_barrier::{BARRIER_MS, Ticket};
use crate::replicas::{HoldReason, Replicas};
use crate::world::World;

const HOLD_MS: i64 = 2_000;
/// The wait is shorter when only the client's request suggests that newer metadata exist.
const STALE_METADATA_HOLD_MS: i64 = 250;
/// After a hold that ended in a refusal, the produce requests behind it are refused without another wait for this long.
const EXEMPTION_MS: i64 = 1_000;
/// A request waits for at most this many of its partitions.
const PARTITIONS_MAX: usize = 10_000;
/// Kafka's limit for the length of a topic name.
const TOPIC_NAME_MAX: usize = 249;

/// A partition as a request names it. Partition 0 stands for a whole topic.
pub(crate) enum PartitionRef {
    ById(PartitionKey),
    ByName(String, i32),
}

/// The condition that a request needs for each of its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// The image must contain the partition.
    Metadata,
    /// In addition, a replica that is assigned to this broker must have its log.
    Log,
    /// In addition, a reassignment that adds this broker must have arrived.
    Assignment,
    /// This broker must accept appends.
    Leader { acks: i16 },
}

pub(super) struct PartitionWait {
    need: Need,
    partitions: Vec<PartitionRef>,
    /// The partitions before this index are no longer waited for, so that a turn examines each hold in constant time.
    cursor: usize,
    ticket: Ticket,
    since_ms: i64,
    timeout_ms: i64,
}

/// A connection and a partition. `None` stands for all partitions that the metadata do not show.
type Exemption = (ConnId, Option<PartitionKey>);

/// Invariant: `ends` lists `all` in the order in which they end.
#[derive(Default)]
pub(super) struct Exemptions {
    all: BTreeSet<Exemption>,
    ends: VecDeque<(i64, Exemption)>,
}

impl PartitionRef {
    pub fn named(topic: &str, partition: i32) -> PartitionRef {
        // A longer name never exists. Copying it for each of its partitions would cost far more than the request's size.
        let topic = if topic.len() <= TOPIC_NAME_MAX { topic } else { "" };
        PartitionRef::ByName(topic.to_owned(), partition)
    }

    fn bytes(&self) -> usize {
        match self {
            PartitionRef::ById(_) => size_of::<PartitionRef>(),
            PartitionRef::ByName(topic, _) => size_of::<PartitionRef>() + topic.len(),
        }
    }
}

/// The acknowledgement that a produce request asks for.
#[derive(Clone, Copy)]
pub(crate) struct AckPolicy {
    pub acks: i16,
    pub timeout_ms: i32,
}

impl RequestHolds {
    pub(super) fn producers(&self) -> impl Iterator<Item = (ConnId, &PartitionWait)> {
        self.held.iter().filter_map(|held| match &held.condition {
            Condition::Partitions(wait) => Some((producer_conn(&held.request)?, wait)),
            _ => None,
        })
    }

    /// The connections whose held produce request waits for one of these partitions.
    pub fn producers_of(&self, keys: &BTreeSet<PartitionKey>, world: &World<'_>) -> Vec<ConnId> {
        let is_wanted = |partition: &PartitionRef| known_key(partition, world).is_some_and(|key| keys.contains(&key));
        self.producers().filter(|(_, wait)| wait.partitions.iter().any(is_wanted)).map(|(conn, _)| conn).collect()
    }

    /// Holds a produce request if one of `partitions` is worth waiting for. Returns whether it did.
    #[cold]
    pub fn hold_for_leader(
        &mut self,
        cx: &Context,
        frame: RequestFrame<'_>,
        AckPolicy { acks, timeout_ms }: AckPolicy,
        partitions: impl Iterator<Item = PartitionRef>,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> bool {
        // The timeout has no meaning with acks=0, and some clients leave it at 0.
        let timeout_ms = if acks == 0 { HOLD_MS } else { i64::from(timeout_ms) };
        let Some((conn, wait)) = self.begin(cx, Need::Leader { acks }, timeout_ms, world) else { return false };
        self.exemptions.expire(world.now);
        let limits = partitions.filter_map(|partition| {
            let key = known_key(&partition, world);
            if self.exemptions.all.contains(&(conn, key)) {
                return None;
            }
            key.into_iter().for_each(|key| replicas.check_leader(key, world));
            Some((self.limit_ms(&wait, &partition, replicas, world), partition))
        });
        let limits = worth_waiting(limits);
        self.enqueue(wait, limits, cx, frame, world)
    }

    /// Holds a request if one of `partitions` is unknown here but may be new. Returns whether it did.
    ///
    /// The length of a wait shows whether a topic exists, so all callers leave out the topics that the client may not see.
    // DIFFERS: a Kafka broker refuses requests about a new topic or partition until it has replayed the metadata and created
    // the log. Here the broker first checks with the controller that its metadata are current, and waits for the log.
    #[cold]
    pub fn hold_for_metadata(
        &mut self,
        (cx, body): (&Context, &[u8]),
        partitions: impl IntoIterator<Item = PartitionRef>,
        world: &World<'_>,
    ) -> bool {
        self.hold_for_unknown(cx, RequestFrame::of_body(body), partitions, world)
    }

    /// Holds a request until this broker's metadata are current. Returns whether it did.
    #[cold]
    pub fn hold_for_barrier(&mut self, cx: &Context, frame: RequestFrame<'_>, world: &World<'_>) -> bool {
        // No topic has an empty name.
        self.hold_for_unknown(cx, frame, [PartitionRef::named("", 0)], world)
    }

    fn hold_for_unknown(
        &mut self,
        cx: &Context,
        frame: RequestFrame<'_>,
        partitions: impl IntoIterator<Item = PartitionRef>,
        world: &World<'_>,
    ) -> bool {
        let Some((_, wait)) = self.begin(cx, Need::Metadata, HOLD_MS, world) else { return false };
        let limit_ms @ 1.. = self.barrier_limit_ms(&wait, world) else { return false };
        let unknown = partitions.into_iter().filter(|partition| known_key(partition, world).is_none());
        self.enqueue(wait, worth_waiting(unknown.map(|partition| (limit_ms, partition))), cx, frame, world)
    }

    /// Does the same for a request that reads a log, which also waits while a worker creates that log.
    #[cold]
    pub fn hold_for_logs(
        &mut self,
        (cx, body): (&Context, &[u8]),
        partitions: impl IntoIterator<Item = PartitionRef>,
        replicas: &Replicas,
        world: &World<'_>,
    ) -> bool {
        self.hold_frame_for_logs(cx, RequestFrame::of_body(body), partitions, replicas, world)
    }

    /// Does the same for a handler that also needs the request's header.
    #[cold]
    pub fn hold_frame_for_logs(
        &mut self,
        cx: &Context,
        frame: RequestFrame<'_>,
        partitions: impl IntoIterator<Item = PartitionRef>,
        replicas: &Replicas,
        world: &World<'_>,
    ) -> bool {
        self.hold_for(Need::Log, cx, frame, partitions, replicas, world)
    }

    /// Does the same for a request that may follow a reassignment which adds this broker to a known partition.
    #[cold]
    pub fn hold_for_assignments(
        &mut self,
        (cx, body): (&Context, &[u8]),
        partitions: impl IntoIterator<Item = PartitionRef>,
        replicas: &Replicas,
        world: &World<'_>,
    ) -> bool {
        self.hold_for(Need::Assignment, cx, RequestFrame::of_body(body), partitions, replicas, world)
    }

    fn hold_for(
        &mut self,
        need: Need,
        cx: &Context,
        frame: RequestFrame<'_>,
        partitions: impl IntoIterator<Item = PartitionRef>,
        replicas: &Replicas,
        world: &World<'_>,
    ) -> bool {
        let Some((_, wait)) = self.begin(cx, need, HOLD_MS, world) else { return false };
        let limits = partitions.into_iter().map(|p| (self.limit_ms(&wait, &p, replicas, world), p));
        let limits = worth_waiting(limits);
        self.enqueue(wait, limits, cx, frame, world)
    }

    /// Returns a hold without partitions, or `None` if the request may not wait.
    fn begin(&self, cx: &Context, need: Need, timeout_ms: i64, world: &World<'_>) -> Option<(ConnId, PartitionWait)> {
        let conn =
            cx.reply.to.conn().filter(|_| cx.kind == ListenerKind::Broker && !cx.has_waited && timeout_ms > 0)?;
        let (ticket, since_ms) = (world.barrier.next_ticket(), world.now.mono_ms);
        Some((conn, PartitionWait { need, partitions: Vec::new(), cursor: 0, ticket, since_ms, timeout_ms }))
    }

    /// `limits` pairs each partition with the time for which the request may wait for it.
    fn enqueue(
        &mut self,
        mut wait: PartitionWait,
        limits: Vec<(i64, PartitionRef)>,
        cx: &Context,
        frame: RequestFrame<'_>,
        world: &World<'_>,
    ) -> bool {
        let Some(until_ms) = limits.first().map(|(limit_ms, _)| wait.until_ms(*limit_ms)) else { return false };
        wait.partitions = limits.into_iter().map(|(_, partition)| partition).collect();
        let need = wait.need;
        let is_unknown = |partition| known_key(partition, world).is_none();
        let needs_barrier =
            !world.is_active_controller && (wait.need == Need::Assignment || wait.partitions.iter().any(is_unknown));
        let condition = Condition::Partitions(wait);
        let room = world.memory.room(Use::Holds, self.bytes(), self.pools[condition.pool()].held_by(cx.client_key()));
        if frame.frame.len() > room || !self.hold(cx, frame, condition, until_ms) {
            return false;
        }
        if needs_barrier {
            world.barrier.request();
        }
        // The next check finds out whether the request waits for its disk.
        self.depends_on_traffic |= matches!(need, Need::Leader { .. });
        true
    }

    /// Returns how long after its arrival the request may wait for this partition.
    fn limit_ms(&self, wait: &PartitionWait, partition: &PartitionRef, replicas: &Replicas, world: &World<'_>) -> i64 {
        if !replicas.is_published() {
            return 0;
        }
        let Some(key) = known_key(partition, world) else { return self.barrier_limit_ms(wait, world) };
        match wait.need {
            Need::Leader { acks } => match replicas.hold_reason(key, world) {
                Some(HoldReason::Takeover | HoldReason::Congestion) => HOLD_MS,
                // A producer with acks=0 does not retry, so every request that queues up before a refusal would be lost.
                Some(HoldReason::Handover) if acks != 0 => HOLD_MS,
                Some(HoldReason::StaleMetadata) if !world.is_active_controller => STALE_METADATA_HOLD_MS,
                _ => 0,
            },
            Need::Log | Need::Assignment if replicas.is_creating_log(key, world.image) => HOLD_MS,
            Need::Assignment if replicas.get(key).is_none() => self.barrier_limit_ms(wait, world),
            Need::Metadata | Need::Log | Need::Assignment => 0,
        }
    }

    fn barrier_limit_ms(&self, wait: &PartitionWait, world: &World<'_>) -> i64 {
        match wait.need {
            _ if world.is_current(wait.ticket) => 0,
            _ if world.barrier.is_responsive(world.now) => BARRIER_MS,
            // A refusal may lose records, so a producer waits briefly even without an answer from the controller.
            Need::Leader { .. } => STALE_METADATA_HOLD_MS,
            Need::Metadata | Need::Log | Need::Assignment => 0,
        }
    }

    /// Returns `None` if the request has no reason or no time left to wait.
    pub(super) fn poll_partitions(
        &mut self,
        wait: &mut PartitionWait,
        request: &HeldRequest,
        replicas: &mut Replicas,
        world: &World<'_>,
    ) -> Option<i64> {
        let producer = producer_conn(request);
        while let Some(partition) = wait.partitions.get(wait.cursor) {
            let until_ms = wait.until_ms(self.limit_ms(wait, partition, replicas, world));
            if until_ms > world.now.mono_ms {
                // A finished write ends a congestion, and needs no pause. It may have done so since the check above.
                let key = producer.and_then(|_| known_key(partition, world));
                self.depends_on_traffic |= key
                    .is_some_and(|key| matches!(replicas.hold_reason(key, world), None | Some(HoldReason::Congestion)));
                return Some(until_ms);
            }
            wait.cursor += 1;
        }
        if let Some(conn) = producer {
            let keys = wait.partitions.iter().map(|partition| known_key(partition, world));
            for key in keys.filter(|key| key.is_none_or(|key| replicas.led(key).is_none())) {
                self.exemptions.insert((conn, key), world.now);
            }
        }
        None
    }
}

impl Exemptions {
    fn insert(&mut self, exemption: Exemption, now: Now) {
        if self.all.insert(exemption) {
            self.ends.push_back((now.mono_ms + EXEMPTION_MS, exemption));
        }
    }

    fn expire(&mut self, now: Now) {
        while let Some((_, exemption)) = self.ends.pop_front_if(|(end_ms, _)| *end_ms <= now.mono_ms) {
            self.all.remove(&exemption);
        }
    }

    pub fn check(&self) {
        assert_eq!(self.all.len(), self.ends.len(), "each exemption has its end");
    }
}

impl PartitionWait {
    pub fn bytes(&self) -> usize {
        self.partitions.iter().map(PartitionRef::bytes).sum()
    }

    fn until_ms(&self, limit_ms: i64) -> i64 {
        self.since_ms + limit_ms.min(self.timeout_ms)
    }
}

/// Returns the connection of a produce request. The gateway reads nothing more from it while the request is held.
fn producer_conn(request: &HeldRequest) -> Option<ConnId> {
    request.cx.reply.to.conn().filter(|_| request.cx.reply.key == ApiKey::Produce)
}

fn worth_waiting(limits: impl Iterator<Item = (i64, PartitionRef)>) -> Vec<(i64, PartitionRef)> {
    limits.filter(|(limit_ms, _)| *limit_ms > 0).take(PARTITIONS_MAX).collect()
}

fn known_key(partition: &PartitionRef, world: &World<'_>) -> Option<PartitionKey> {
    let key = match partition {
        PartitionRef::ById(key) => *key,
        PartitionRef::ByName(topic, number) => world.image.partition_key(topic, *number)?,
    };
    world.image.partition(key.topic_id, key.partition).map(|_| key)
}
