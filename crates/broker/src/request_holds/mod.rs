//! Owns the requests whose handlers run later, with their memory and their deadlines. Other components only say when a hold ends.
//!
//! A request waits either for a [`Condition`], which the node checks in each full turn, or for the result of work that was started
//! for its connection: a token's credential or a transaction's verification.

mod late;
mod partitions;

use std::collections::{BTreeMap, BTreeSet};

use protocol::api::ApiKey;

use crate::client_key::ClientKey;
use crate::coordinators::{Coordinators, PREREQUISITE_WAIT_MS, Prerequisite};
use crate::effect::ConnId;
use crate::gateway::{Context, Gateway, HeldRequest, RequestFrame};
use crate::memory::Holdings;
use crate::peers::{Doubt, Peers};
use crate::replicas::Replicas;
use crate::world::World;
use late::LateRequests;
use partitions::{Exemptions, PartitionWait};

pub(crate) use partitions::{AckPolicy, PartitionRef};

/// A turn releases no further produce request of a client once it has released this much.
const TURN_PRODUCE_BYTES: usize = 512 << 10;
/// Each full turn checks every hold, so the pools have fixed limits. Only those for partitions have records.
const POOL_BYTES_MAX: usize = 5 << 20;
const PARTITIONS_POOL_BYTES_MAX: usize = 80 << 20;

enum Condition {
    /// This broker has not joined the cluster yet.
    Startup,
    /// A leader that the response would name may have died.
    Doubt(Doubt),
    Coordinator(Prerequisite),
    Partitions(PartitionWait),
}

impl Condition {
    /// Each condition has its own pool, so that the produce requests of a failover cannot displace its metadata requests.
    fn pool(&self) -> usize {
        match self {
            Condition::Startup => 0,
            Condition::Doubt(_) => 1,
            Condition::Coordinator(_) => 2,
            Condition::Partitions(_) => 3,
        }
    }
}

struct Hold {
    request: HeldRequest,
    condition: Condition,
    /// The condition is checked at this time even if nothing has happened.
    deadline_ms: i64,
    /// The request only waits for its client's turn.
    is_over: bool,
    bytes: usize,
}

/// Invariants: a connection has at most one request that waits for a leader; `pools` count the bytes of `held`.
#[derive(Default)]
pub(crate) struct RequestHolds {
    /// The oldest comes first. These outlast their connections, because a producer with acks=0 may close right after it has sent.
    held: Vec<Hold>,
    pools: [Holdings; 4],
    /// These need no deadline, because the work always has a result. Their connections are not read meanwhile.
    awaiting_result: BTreeMap<ConnId, HeldRequest>,
    /// The clients that have had their turn in this turn of the node.
    served: BTreeSet<ClientKey>,
    /// The bytes of each client's produce requests that this turn has released.
    produced: BTreeMap<ClientKey, usize>,
    depends_on_traffic: bool,
    exemptions: Exemptions,
    late: LateRequests,
}

impl RequestHolds {
    pub fn bytes(&self) -> usize {
        self.pools.iter().map(Holdings::total).sum()
    }

    pub fn next_deadline(&self) -> i64 {
        self.held.iter().map(|hold| hold.deadline_ms).min().unwrap_or(i64::MAX)
    }

    /// Whether [`RequestHolds::release`] has anything to check.
    pub fn has_conditions(&self) -> bool {
        !self.held.is_empty()
    }

    /// Whether traffic may end a hold. All other holds end in a pause or at a deadline, so they allow short turns.
    #[inline]
    pub fn depends_on_traffic(&self) -> bool {
        self.depends_on_traffic
    }

    /// Returns `false` if the request's client has used up its share.
    fn hold(&mut self, cx: &Context, frame: RequestFrame<'_>, condition: Condition, deadline_ms: i64) -> bool {
        let pool = condition.pool();
        let (bytes, bytes_max) = match &condition {
            Condition::Partitions(wait) => (frame.frame.len() + wait.bytes(), PARTITIONS_POOL_BYTES_MAX),
            _ => (frame.frame.len(), POOL_BYTES_MAX),
        };
        if !self.pools[pool].allows(cx.client_key(), bytes, bytes_max) {
            return false;
        }
        self.pools[pool].add(cx.client_key(), bytes);
        let mut request = HeldRequest::new(cx, frame);
        // The flag keeps the handler from holding the request again after its deadline.
        request.cx.has_waited |= matches!(condition, Condition::Coordinator(_) | Condition::Partitions(_));
        self.held.push(Hold { request, condition, deadline_ms, is_over: false, bytes });
        true
    }

    /// Holds a request for which [`Gateway::is_early`] is true. Returns whether it did.
    pub fn hold_for_startup(&mut self, cx: &Context, frame: RequestFrame<'_>) -> bool {
        self.hold(cx, frame, Condition::Startup, i64::MAX)
    }

    /// Returns whether it held the request.
    pub fn hold_in_doubt(&mut self, cx: &Context, frame: RequestFrame<'_>, doubt: Doubt) -> bool {
        let deadline_ms = doubt.deadline_ms();
        self.hold(cx, frame, Condition::Doubt(doubt), deadline_ms)
    }

    /// Returns whether it held the request.
    pub fn hold_for_coordinator(
        &mut self,
        cx: &Context,
        frame: RequestFrame<'_>,
        missing: Prerequisite,
        world: &World<'_>,
    ) -> bool {
        !cx.has_waited
            && self.hold(cx, frame, Condition::Coordinator(missing), world.now.mono_ms + PREREQUISITE_WAIT_MS)
    }

    /// Holds a request until the work that the caller starts for `conn` has a result.
    pub fn hold_for_result(&mut self, conn: ConnId, cx: &Context, frame: RequestFrame<'_>) {
        let earlier = self.awaiting_result.insert(conn, HeldRequest::new(cx, frame));
        debug_assert!(earlier.is_none(), "a connection is not read while its request awaits a result");
    }

    /// Returns the connection's request that awaits a result. Either the result has arrived, or the connection has closed.
    pub fn take(&mut self, conn: ConnId) -> Option<HeldRequest> {
        self.awaiting_result.remove(&conn)
    }

    /// The client has closed the connection, and the driver still has requests of it.
    pub fn on_hung_up(&mut self, conn: ConnId, client: ClientKey) {
        self.late.on_closed(conn, client);
    }

    /// The connection has ended. Only a request that is held here can still be handled.
    pub fn on_closed(&mut self, conn: ConnId) {
        match self.held.iter().find(|hold| hold.request.cx.reply.to.conn() == Some(conn)) {
            Some(hold) => self.late.on_closed(conn, hold.request.cx.client_key()),
            None => self.late.forget(conn),
        }
    }

    /// Returns false if the request's connection is closed and its client has sent a later request on the same subject (`late.rs`).
    #[inline]
    pub fn admit(&mut self, cx: &Context, body: &[u8]) -> bool {
        self.late.admit(cx, body)
    }

    /// Returns the logins that no longer wait for a credential.
    pub fn release_logins(&mut self, gateway: &Gateway) -> Vec<HeldRequest> {
        let ready = self.awaiting_result.extract_if(.., |conn, HeldRequest { cx, .. }| {
            cx.reply.key == ApiKey::SaslAuthenticate && !gateway.awaits_credential(cx.peer, *conn)
        });
        ready.map(|(_, request)| request).collect()
    }

    /// Returns the requests that are no longer early. Call it as soon as an image is published, so that no request overtakes them.
    pub fn release_early(&mut self, gateway: &Gateway, world: &World<'_>) -> Vec<HeldRequest> {
        self.release_if(|_, hold| {
            matches!(hold.condition, Condition::Startup) && !gateway.is_early(&hold.request.cx, Some(world.image))
        })
    }

    pub fn begin_turn(&mut self) {
        self.served.clear();
        self.produced.clear();
    }

    /// Returns the requests that have no reason or no time left to wait. The gateway does not time their handlers, so a client gets one
    /// in each turn of the node, besides [`TURN_PRODUCE_BYTES`] of produce requests.
    #[cold]
    pub fn release(
        &mut self,
        peers: &Peers,
        replicas: &mut Replicas,
        coordinators: &Coordinators,
        world: &World<'_>,
    ) -> Vec<HeldRequest> {
        self.depends_on_traffic = false;
        self.release_if(|holds, Hold { request, condition, deadline_ms, is_over, bytes }| {
            let until_ms = match condition {
                _ if *is_over => None,
                Condition::Startup => Some(*deadline_ms),
                Condition::Doubt(doubt) => peers.poll_doubt(doubt, request, world),
                Condition::Coordinator(missing) => coordinators.is_missing(missing, world).then_some(*deadline_ms),
                Condition::Partitions(wait) => holds.poll_partitions(wait, request, replicas, world),
            };
            *deadline_ms = until_ms.unwrap_or(i64::MIN);
            *is_over = *deadline_ms <= world.now.mono_ms;
            *is_over && holds.take_turn(&request.cx, *bytes)
        })
    }

    fn take_turn(&mut self, cx: &Context, bytes: usize) -> bool {
        if cx.reply.key != ApiKey::Produce {
            return self.served.insert(cx.client_key());
        }
        let produced = self.produced.entry(cx.client_key()).or_default();
        std::mem::replace(produced, *produced + bytes) < TURN_PRODUCE_BYTES
    }

    fn release_if(&mut self, mut is_over: impl FnMut(&mut Self, &mut Hold) -> bool) -> Vec<HeldRequest> {
        let mut held = std::mem::take(&mut self.held);
        let released: Vec<Hold> = held.extract_if(.., |hold| is_over(self, hold)).collect();
        self.held = held;
        for hold in &released {
            self.pools[hold.condition.pool()].remove(hold.request.cx.client_key(), hold.bytes);
        }
        released.into_iter().map(|hold| hold.request).collect()
    }

    pub fn check(&self) {
        let mut producers = BTreeSet::new();
        assert!(
            self.producers().all(|(conn, _)| producers.insert(conn)),
            "a connection has at most one held produce request"
        );
        let bytes: usize = self.held.iter().map(|hold| hold.bytes).sum();
        assert_eq!(self.pools.iter().map(Holdings::total).sum::<usize>(), bytes, "the pools count the held bytes");
        self.exemptions.check();
        self.late.check();
    }
}
