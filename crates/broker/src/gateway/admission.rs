//! Decides whether the node takes a request now. A large request is measured first. It waits while its client holds too much
//! memory, or while other long requests have had their share of the node's time.
//!
//! DIFFERS: Kafka limits only the bytes of a request, and a request can exhaust its heap. Zwirn also limits the elements and the
//! response, and delays clients that hold much memory or time; see docs/limits.md.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;

use chronicle::{EventKind, Repeats};
use locks::Mutex;
use protocol::api::ApiKey;
use protocol::codec::Decode;
use protocol::messages::{DescribeClusterRequest, DescribeConfigsRequest, FetchRequest};
use protocol::request_size::{ElementLimits, RequestSize};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader};
use security::acl::{CLUSTER_NAME, Caller, Operation, ResourceType};

use super::connections::Connection;
use super::flow::DelayedClose;
use super::observations::cut;
use super::request::client_id;
use super::turns::Turns;
use super::{Context, Destination, Gateway, Head};
use crate::apis;
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::limits::{EXPANDED_BYTES_MAX, Limit, SMALL_FRAME_BYTES};
use crate::memory::Use;
use crate::world::World;

/// A request may list each partition of the cluster with its topic, or with three replicas.
const PARTITION_ELEMENTS: usize = 4;
/// A request between nodes may have this many times the bytes, because an envelope holds a whole request.
const NODE_BYTES_FACTOR: usize = 2;
/// The memory that an element takes while its request waits, and the time that it takes in the turns that follow its handler.
const ELEMENT_BYTES: usize = 256;
const ELEMENT_NANOS: u64 = 300;
/// The time to encode, free and send a byte of a response with many small entries.
const RESPONSE_BYTE_NANOS: u64 = 3;
/// A request that takes less memory is never delayed and not counted.
pub(crate) const UNCOUNTED_BYTES: usize = 32 << 10;
/// A request that waits for memory is offered again after this time.
const RETRY_MS: i64 = 20;
/// Requests that have waited long are offered less often, so that they come at about this rate together.
const RETRIES_PER_MS: i64 = 10;
/// A prompt API's request with more elements takes turns with the other long requests.
const PROMPT_ELEMENTS_MAX: usize = 2_000;
/// Shorter requests cannot delay others by more than their turn in the driver's queue.
const NEGLIGIBLE_NANOS: u64 = 100_000;
const CLOSE_DELAY_MS: i64 = 1_000;
const LOG_INTERVAL_MS: i64 = 10_000;

/// A connection's rights, which the driver applies before the node sees its requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionRights {
    pub is_authenticated: bool,
    /// Everything is allowed, or the client was allowed to write all topics of its last produce request.
    pub may_decompress: bool,
    /// Another node uses the connection, so it may draw on the reserve of memory.
    pub is_from_node: bool,
    pub client: ClientKey,
}

/// The result of measuring a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestCost {
    size: RequestSize,
    /// A handler may keep the whole frame, which can be longer than the request. Produce counts it only if it has to wait.
    kept_bytes: usize,
    /// The request must be refused without being decoded.
    pub exceeds: Option<Limit>,
    /// Another node has sent it. It draws on no budget, so that clients cannot stop replication or the quorum.
    is_from_node: bool,
}

impl RequestCost {
    /// A request that `is_from_node` has the larger limits.
    #[inline]
    pub fn of(head: &Head, frame: &[u8], is_from_node: bool, world: &World<'_>) -> Result<RequestCost, DecodeError> {
        if frame.len() <= SMALL_FRAME_BYTES || !head.key.versions().contains(&head.version) {
            return Ok(RequestCost::default());
        }
        let Some(api) = apis::find(head.key) else { return Ok(RequestCost::default()) };
        let body = &frame[head.body_at..];
        let factor = if is_from_node { apis::BETWEEN_NODES } else { api.elements_factor };
        let base = world.config.zwirn_request_max_elements.unsigned_abs() as usize;
        let limits_with = |more: usize| {
            let all = base * factor + more;
            ElementLimits { all, without_numbers: if api.has_many_numbers { base + more } else { all } }
        };
        let mut limits = limits_with(0);
        let mut size = RequestSize::within(head.key, head.version, body, limits)?;
        if size.exceeds(limits).is_some() {
            limits = limits_with(world.image.partition_count() * PARTITION_ELEMENTS);
            size = RequestSize::within(head.key, head.version, body, limits)?;
        }
        let bytes_max = EXPANDED_BYTES_MAX * if is_from_node { NODE_BYTES_FACTOR } else { 1 };
        let too_many_bytes = (size.expanded_bytes > bytes_max).then_some(Limit::ExpandedBytes(bytes_max));
        let exceeds = size.exceeds(limits).map(Limit::Elements).or(too_many_bytes);
        let kept_bytes = if head.key == ApiKey::Produce { 0 } else { frame.len() };
        Ok(RequestCost { size, kept_bytes, exceeds, is_from_node })
    }

    /// Returns `None` for a request that is not prompt or exceeds a limit, after measuring only its beginning.
    #[inline]
    fn of_prompt(head: &Head, frame: &[u8], world: &World<'_>) -> Option<RequestCost> {
        let elements_max = PROMPT_ELEMENTS_MAX.min(world.config.zwirn_request_max_elements.unsigned_abs() as usize);
        let size = RequestSize::of(head.key, head.version, &frame[head.body_at..], elements_max).ok()?;
        let kept_bytes = if head.key == ApiKey::Produce { 0 } else { frame.len() };
        let cost = RequestCost { size, kept_bytes, exceeds: None, is_from_node: false };
        (size.elements <= elements_max && size.expanded_bytes <= EXPANDED_BYTES_MAX).then_some(cost)
    }

    fn bytes(&self) -> usize {
        let is_free = self.exceeds.is_some() || self.is_from_node;
        if is_free { 0 } else { self.size.elements * ELEMENT_BYTES + self.size.expanded_bytes.max(self.kept_bytes) }
    }
}

/// Requests that are not prompt share the node's time with those that are.
#[derive(Default)]
pub(super) struct Admission {
    pub(super) turns: Turns,
    /// The API and the elements of the last request that was admitted, unless it came from a node.
    latest: Option<(ApiKey, usize)>,
    /// The time that its response will take after its handler has returned.
    later_nanos: u64,
    /// The requests that were not admitted, so that they are measured only once, and since when they wait.
    pub(super) delayed: BTreeMap<ConnId, (RequestCost, i64)>,
    /// When each limit was last logged.
    logged: Mutex<Vec<(Limit, i64)>>,
}

fn is_prompt(key: ApiKey, elements: usize) -> bool {
    elements <= PROMPT_ELEMENTS_MAX && apis::find(key).is_some_and(|api| api.is_prompt)
}

/// Whether the request is as cheap as those with which a node asks who listens here (`peers/monitors.rs`).
fn is_identity_check(head: &Head, frame: &[u8]) -> bool {
    let mut body = Reader::new(&frame[head.body_at..]);
    match head.key {
        _ if frame.len() > SMALL_FRAME_BYTES => false,
        ApiKey::DescribeCluster => {
            DescribeClusterRequest::decode(&mut body, head.version).is_ok_and(|request| request.unknown_tags.is_empty())
        }
        ApiKey::DescribeConfigs => DescribeConfigsRequest::decode(&mut body, head.version).is_ok_and(|request| {
            let [resource] = &request.resources[..] else { return false };
            matches!(resource.configuration_keys.as_deref(), Some([_]))
        }),
        _ => false,
    }
}

fn is_follower_fetch(head: &Head, frame: &[u8]) -> bool {
    let decode = || FetchRequest::decode(&mut Reader::new(&frame[head.body_at..]), head.version);
    head.key == ApiKey::Fetch && decode().is_ok_and(|fetch| fetch.replica_id.max(fetch.replica_state.replica_id) >= 0)
}

impl Gateway {
    /// Returns `None` if the request must wait. Its connection is then muted until it should be offered again.
    #[inline]
    pub fn admit_cost(
        &mut self,
        conn: ConnId,
        (head, frame): (&Head, &[u8]),
        world: &World<'_>,
    ) -> Result<Option<RequestCost>, DecodeError> {
        let is_calm = self.admission.turns.is_idle(world.now.mono_ms) && self.admission.delayed.is_empty();
        if is_calm && frame.len() <= SMALL_FRAME_BYTES {
            self.admission.latest = Some((head.key, 0));
            return Ok(Some(RequestCost::default()));
        }
        self.measure_and_admit(conn, (head, frame), world)
    }

    fn measure_and_admit(
        &mut self,
        conn: ConnId,
        (head, frame): (&Head, &[u8]),
        world: &World<'_>,
    ) -> Result<Option<RequestCost>, DecodeError> {
        self.admission.turns.end_follow_up(world.now.mono_ms);
        let Some(connection) = self.connections.get(conn) else { return Ok(Some(RequestCost::default())) };
        let earlier = self.admission.delayed.remove(&conn);
        let is_between_nodes = || apis::find(head.key).is_some_and(|api| api.is_between_nodes(connection.kind));
        let is_from_node =
            || frame.len() > SMALL_FRAME_BYTES && is_between_nodes() && self.has_cluster_action(conn, world);
        let mut cost =
            earlier.map_or_else(|| RequestCost::of(head, frame, is_from_node(), world), |(cost, _)| Ok(cost))?;
        cost.is_from_node |= connection.is_follower() && head.key == ApiKey::Fetch;
        let now_ms = world.now.mono_ms;
        let mut until_ms = now_ms;
        let turns = &self.admission.turns;
        // A peer's probes wait behind its identity check, and a busy client may have that peer's principal and address.
        let delays_probes =
            || connection.claims_to_be_link && is_identity_check(head, frame) && self.has_cluster_action(conn, world);
        if !turns.is_idle(now_ms) && !cost.is_from_node && !delays_probes() {
            let client = connection.client_key();
            if !is_prompt(head.key, cost.size.elements) || turns.is_demoted(client, head.key, now_ms) {
                until_ms = until_ms.max(turns.wait_until_ms(client));
            }
        }
        let lacks_memory = self.lacks_memory(connection, (head, frame), &cost, world);
        if lacks_memory {
            let waited_ms = earlier.map_or(0, |(_, since_ms)| now_ms - since_ms);
            let crowd_ms = self.admission.delayed.len() as i64 / RETRIES_PER_MS;
            until_ms = until_ms.max(now_ms + crowd_ms.min(waited_ms).max(RETRY_MS));
        }
        let is_follower = || self.has_cluster_action(conn, world) && is_follower_fetch(head, frame);
        if until_ms > now_ms && earlier.is_none() && cost.exceeds.is_none() && is_follower() {
            (cost.is_from_node, until_ms) = (true, now_ms);
        }
        if until_ms == now_ms {
            // A refusal does no work for the elements, and a request that skips the pauses starts none.
            let elements = cost.size.elements.min(cost.exceeds.map_or(usize::MAX, |_| PROMPT_ELEMENTS_MAX + 1));
            self.admission.latest = (!cost.is_from_node).then_some((head.key, elements));
            return Ok(Some(cost));
        }
        if lacks_memory && earlier.is_none() {
            self.note_client_id(conn, frame);
            let limit = Limit::Memory(Use::Requests);
            self.report_limit(Some(conn), "delayed a request", limit, world.now);
        }
        self.admission.delayed.insert(conn, (cost, earlier.map_or(now_ms, |(_, since_ms)| since_ms)));
        self.connections.mute(conn, until_ms);
        Ok(None)
    }

    fn lacks_memory(
        &self,
        connection: &Connection,
        (head, frame): (&Head, &[u8]),
        cost: &RequestCost,
        world: &World<'_>,
    ) -> bool {
        let bytes = cost.bytes() + if head.key == ApiKey::Produce { frame.len() } else { 0 };
        let memory = &self.connections.memory;
        bytes > UNCOUNTED_BYTES && memory.total() > 0 && !memory.allows(connection.client_key(), bytes, world.memory)
    }

    /// Returns the cost of a produce or fetch request that [`Gateway::admit_cost`] would neither delay, refuse nor time.
    #[inline]
    pub(super) fn cost_of_traffic(
        &self,
        (conn, connection): (ConnId, &Connection),
        (head, frame): (&Head, &[u8]),
        world: &World<'_>,
    ) -> Option<RequestCost> {
        if self.admission.delayed.contains_key(&conn) {
            return None;
        }
        if frame.len() <= SMALL_FRAME_BYTES {
            return Some(RequestCost::default());
        }
        let is_from_node = connection.is_follower() && head.key == ApiKey::Fetch;
        let cost = match is_from_node {
            true => RequestCost { is_from_node, ..RequestCost::of(head, frame, false, world).ok()? },
            false => RequestCost::of_prompt(head, frame, world)?,
        };
        Some(cost).filter(|cost| cost.exceeds.is_none() && !self.lacks_memory(connection, (head, frame), cost, world))
    }

    pub(super) fn has_cluster_action(&self, conn: ConnId, world: &World<'_>) -> bool {
        let Some(connection) = self.connections.get(conn).filter(|_| self.is_authenticated(conn)) else { return false };
        world.config.authorizer.as_ref().is_none_or(|authorizer| {
            let caller = Caller { principal: connection.principal.clone(), address: connection.peer };
            let judge = authorizer.judge(Some(world.image.acls.index()), &caller);
            judge.decide(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME).is_allowed
        })
    }

    /// Counts the memory of an admitted request until it is answered.
    #[inline]
    pub fn count_cost(&self, cx: &Context, cost: &RequestCost) {
        if cost.bytes() > UNCOUNTED_BYTES
            && let Destination::Client { conn, slot } = cx.reply.to
        {
            self.connections.memory.charge((conn, slot), cx.client_key(), cost.bytes(), cx.reply.key == ApiKey::Fetch);
        }
    }

    /// Counts `bytes` more for a request until it is answered.
    pub fn charge(&self, cx: &Context, bytes: usize) {
        if let Destination::Client { conn, slot } = cx.reply.to
            && bytes > UNCOUNTED_BYTES
        {
            self.connections.memory.charge((conn, slot), cx.client_key(), bytes, false);
        }
    }

    /// Like [`Gateway::charge`], unless the client has used up its share.
    pub fn reserve(&mut self, cx: &Context, bytes: usize, world: &World<'_>) -> Result<(), Limit> {
        if bytes > UNCOUNTED_BYTES && !self.connections.memory.allows(cx.client_key(), bytes, world.memory) {
            return Err(Limit::Memory(Use::Requests));
        }
        self.charge(cx, bytes);
        Ok(())
    }

    /// Adds to the running request's time for a response of about this size, which is encoded after the measurement.
    pub fn count_later_encoding(&mut self, bytes: usize) {
        self.admission.later_nanos = self.admission.latest.map_or(0, |_| bytes as u64 * RESPONSE_BYTE_NANOS);
    }

    /// Counts the time of the request that was admitted last.
    pub(super) fn count_time(&mut self, conn: ConnId, nanos: u64, now: Now) {
        let Some((key, elements)) = self.admission.latest.take() else { return };
        let nanos = nanos.max(elements as u64 * ELEMENT_NANOS) + std::mem::take(&mut self.admission.later_nanos);
        if nanos < NEGLIGIBLE_NANOS {
            return;
        }
        let Some(connection) = self.connections.get_mut(conn).filter(|connection| !connection.is_follower()) else {
            return;
        };
        let (turns, client) = (&mut self.admission.turns, connection.client_key());
        if !is_prompt(key, elements) || turns.demote_if_long(client, key, nanos, now.mono_ms) {
            connection.was_slow |= turns.count(client, nanos, now.mono_ms);
        }
    }

    /// The first delayed request may start the next pause. The client whose last turn is longest ago therefore comes first, and
    /// then its oldest request.
    pub(super) fn take_resumed_in_order(&self) -> Vec<ConnId> {
        let mut resumed = self.connections.resumed.take();
        if !self.admission.delayed.is_empty() {
            resumed.sort_by_cached_key(|conn| {
                let ((_, since_ms), connection) = (self.admission.delayed.get(conn)?, self.connections.get(*conn)?);
                Some((self.admission.turns.turn_ms(connection.client_key()), connection.was_slow, *since_ms))
            });
        }
        resumed
    }

    /// Tells the log and `zwirn why` that a client has reached a limit. `action` is what the node did, such as "closed a connection".
    #[cold]
    pub fn report_limit(&self, conn: Option<ConnId>, action: &str, limit: Limit, now: Now) {
        let Some(connection) = conn.and_then(|conn| self.connections.get(conn)) else { return };
        self.report_limited(
            (&connection.principal.name, connection.peer),
            connection.client_id.clone(),
            action,
            limit,
            now,
        );
    }

    /// Reports the loss of a produce request whose connection has closed.
    pub fn report_dropped(&self, cx: &Context, frame: &[u8], limit: Limit, now: Now) {
        let user = cx.principal.as_ref().map_or("", |principal| &principal.name);
        self.report_limited((user, cx.peer), cut(&client_id(frame)), "dropped records with acks=0", limit, now);
    }

    fn report_limited(&self, (user, peer): (&str, IpAddr), client: String, action: &str, limit: Limit, now: Now) {
        let (user, host) = (security::abbreviate(user).into_owned(), peer.to_string());
        let mut logged = self.admission.logged.lock();
        logged.retain(|(_, at_ms)| now.mono_ms - at_ms < LOG_INTERVAL_MS);
        if logged.iter().all(|(other, _)| *other != limit) {
            logged.push((limit, now.mono_ms));
            tracing::warn!(user, client, host, "the node {action}: {limit}");
        }
        let (action, why) = (action.to_owned(), limit.to_string());
        self.report(EventKind::ClientLimited { user, client, host, action, why, repeats: Repeats::ONCE });
    }

    /// Reports the refusal of a request.
    pub fn report_refusal(&self, cx: &Context, limit: Limit, now: Now) {
        // The connection of a forwarded request is that of a broker.
        let conn = cx.reply.to.conn().filter(|_| cx.reply.to.envelope().is_none());
        self.report_limit(conn, &format!("refused the {} request", cx.reply.key.name()), limit, now);
    }

    /// Reads no further request from the connection, and closes it once the client has had time to get its responses.
    pub fn close_after_refusal(&self, cx: &Context, reason: String, now: Now) {
        if let Some(conn) = cx.reply.to.conn() {
            let close = DelayedClose { reason, answer: None };
            self.connections.mute_and_close(conn, close, now.mono_ms + CLOSE_DELAY_MS);
        }
    }

    pub fn rights_of(&self, conn: ConnId, has_authorizer: bool) -> ConnectionRights {
        self.connections.get(conn).map_or_else(ConnectionRights::default, |connection| ConnectionRights {
            is_authenticated: connection.session.is_none() || self.is_authenticated(conn),
            may_decompress: !has_authorizer || connection.may_produce.load(Relaxed),
            is_from_node: !connection.is_client(),
            client: connection.client_key(),
        })
    }

    /// Notes that the connection's client has sent a request that only nodes may send.
    pub fn note_node(&mut self, to: Destination) {
        if let Some(connection) = to.conn().and_then(|conn| self.connections.get_mut(conn)) {
            connection.is_node = true;
        }
    }

    pub fn waiting_request_bytes(&self) -> usize {
        self.connections.memory.total()
    }
}

impl Context {
    pub fn client_key(&self) -> ClientKey {
        ClientKey::of(self.principal.as_deref(), self.peer)
    }
}
