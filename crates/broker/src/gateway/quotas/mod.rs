//! Client quotas (KIP-13, KIP-55, KIP-124, KIP-219, KIP-599, KIP-612): usage, limits and throttling.
//!
//! A response is never delayed. It carries the throttle time, and the connection is muted for that long. If the
//! metadata has no quotas, the only cost is the check of a flag.

mod limits;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use chronicle::{EventKind, Repeats};
use locks::Mutex;
use metadata::MetadataImage;
use metadata::config::NodeConfig;
use metadata::controller::{Bucket, MutationQuota};
use metadata::quotas::*;
use protocol::api::ApiKey;
use protocol::time::Now;
use security::Principal;

use super::flow::DelayedClose;
use super::request::client_id;
use super::{Context, Destination, Gateway};
use crate::effect::{ConnId, Effect};
use crate::rate::{Rate, Window};
use crate::topics::is_valid_topic_name;
use crate::world::World;
pub(super) use limits::shortened;
use limits::{Limits, Scope};

/// The user and client id that a request is charged to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuotaClient {
    user: String,
    /// The client id.
    id: String,
}

/// The quota state of one connection. It is used only while quotas exist.
#[derive(Default)]
pub(super) struct QuotaUse {
    /// The sender of the last request.
    client: Option<Arc<QuotaClient>>,
    /// Whether a consumer has sent a Fetch and a ShareFetch.
    has_fetched: [bool; 2],
}

/// The limit on tracked rates of one kind. Idle rates are evicted first. Beyond the limit, the further clients of a user with many
/// share one rate, so inventing client ids gains nothing and costs other users nothing.
const SENSORS_MAX: usize = 10_000;
/// A full map is searched for idle entries at most this often.
const SWEEP_MS: i64 = 1_000;

/// The report of a delay names at most this many topics.
const TOPICS_NAMED_MAX: usize = 12;

/// The longest throttle time for byte rates. `quota.window.size.seconds` bounds the throttle times for request time and
/// connection rate.
const WAIT_MAX_MS: i64 = i32::MAX as i64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Produce,
    Fetch,
    Request,
}

/// The limits of one quota key and the measured rates.
struct Meter<K> {
    limits: Limits,
    rates: Mutex<Sensors<K, Rate>>,
}

impl<K> Default for Meter<K> {
    fn default() -> Self {
        Self { limits: Limits::default(), rates: Mutex::default() }
    }
}

/// The tracked rates or buckets of one kind.
struct Sensors<K, V> {
    all: BTreeMap<K, V>,
    /// The idle ones are not looked for again before this time.
    next_sweep_ms: i64,
}

impl<K, V> Default for Sensors<K, V> {
    fn default() -> Self {
        Sensors { all: BTreeMap::new(), next_sweep_ms: i64::MIN }
    }
}

impl<K: Ord, V> Sensors<K, V> {
    /// Returns whether `key` is tracked or there is room for it, after evicting the idle entries.
    fn has_room(&mut self, key: &K, now_ms: i64, mut is_idle: impl FnMut(&mut V) -> bool) -> bool {
        if self.all.len() < SENSORS_MAX || self.all.contains_key(key) {
            return true;
        }
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_MS;
            self.all.retain(|_, value| !is_idle(value));
        }
        self.all.len() < SENSORS_MAX
    }
}

impl<V> Sensors<Scope, V> {
    /// Returns the key under which a scope of `user` is tracked.
    fn tracked(&mut self, scope: Scope, user: &str, now_ms: i64, is_idle: impl FnMut(&mut V) -> bool) -> Scope {
        let fits = self.has_room(&scope, now_ms, is_idle)
            || (self.all.len() < 2 * SENSORS_MAX && scope.is_of_small_user(&self.all));
        if fits { scope } else { Scope::overflow_of(user) }
    }
}

pub(crate) struct Quotas {
    window: Window,
    mutation_window: Window,
    produce: Meter<Scope>,
    fetch: Meter<Scope>,
    request: Meter<Scope>,
    /// When each scope's share fetches are paid for, in milliseconds.
    share_debts: Sensors<Scope, f64>,
    mutation_limits: Limits,
    mutations: Sensors<Scope, Bucket>,
    connection_limits: BTreeMap<Option<IpAddr>, f64>,
    connections: Sensors<IpAddr, Rate>,
    /// Whether any user or client quota exists.
    is_on: bool,
}

impl Quotas {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            window: Window::new(config.quota_window_num, config.quota_window_size_seconds),
            mutation_window: Window::new(
                config.controller_quota_window_num,
                config.controller_quota_window_size_seconds,
            ),
            produce: Meter::default(),
            fetch: Meter::default(),
            request: Meter::default(),
            share_debts: Sensors::default(),
            mutation_limits: Limits::default(),
            mutations: Sensors::default(),
            connection_limits: BTreeMap::new(),
            connections: Sensors::default(),
            is_on: false,
        }
    }

    /// Reloads the limits after the quotas in the metadata have changed.
    pub fn update(&mut self, image: &MetadataImage) {
        self.produce.limits = Limits::of_key(&image.quotas, PRODUCER_BYTE_RATE);
        self.fetch.limits = Limits::of_key(&image.quotas, CONSUMER_BYTE_RATE);
        self.share_debts.all.clear();
        self.request.limits = Limits::of_key(&image.quotas, REQUEST_PERCENTAGE);
        self.mutation_limits = Limits::of_key(&image.quotas, CONTROLLER_MUTATION_RATE);
        for meter in [&mut self.produce, &mut self.fetch, &mut self.request] {
            if meter.limits.is_empty() {
                meter.rates.get_mut().all.clear();
            }
        }
        // A bucket's size derives from its rate, so no bucket outlives the last limit.
        self.mutations.all.retain(|_, _| !self.mutation_limits.is_empty());
        let of_ip = |(kind, name): &(String, Option<String>)| {
            (kind == IP).then(|| name.as_deref().map(str::parse).transpose().ok()).flatten()
        };
        let limits = image.quotas.iter().filter_map(|(entity, values)| {
            let [part] = entity.as_slice() else { return None };
            Some((of_ip(part)?, *values.get(CONNECTION_CREATION_RATE)?))
        });
        self.connection_limits = limits.collect();
        if self.connection_limits.is_empty() {
            self.connections.all.clear();
        }
        let users = [&self.produce.limits, &self.fetch.limits, &self.request.limits, &self.mutation_limits];
        self.is_on = users.iter().any(|limits| !limits.is_empty());
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn limits_requests(&self) -> bool {
        !self.request.limits.is_empty()
    }

    fn meter(&self, kind: Kind) -> &Meter<Scope> {
        match kind {
            Kind::Produce => &self.produce,
            Kind::Fetch => &self.fetch,
            Kind::Request => &self.request,
        }
    }

    /// Records `value` for the client and returns its throttle time.
    fn record(&self, kind: Kind, client: &QuotaClient, value: f64, now: Now) -> i64 {
        let window = self.window;
        let meter = self.meter(kind);
        let Some((limit, scope)) = meter.limits.resolve(&client.user, &client.id) else { return 0 };
        let mut rates = meter.rates.lock();
        let scope = rates.tracked(scope, &client.user, now.mono_ms, |rate| rate.is_quiet(now.mono_ms));
        let rate = rates.all.entry(scope).or_insert_with(|| Rate::new(window));
        if value > 0.0 {
            rate.record(value, now.mono_ms);
        }
        let wait_ms = rate.wait_ms(limit, now.mono_ms);
        // The request quota throttles for at most one window. A byte quota throttles for the whole excess.
        let wait_max_ms = if kind == Kind::Request { window.size_ms } else { WAIT_MAX_MS };
        wait_ms.min(wait_max_ms)
    }

    /// Returns the time until the scope's share fetches are paid for. A rate forgets an excess after its windows, so many
    /// consumers that each wait longer would together exceed their quota for good.
    fn add_share_debt(&mut self, client: &QuotaClient, bytes: u64, now: Now) -> i64 {
        let Some((limit, scope)) = self.fetch.limits.resolve(&client.user, &client.id) else { return 0 };
        let idle_ms = now.mono_ms as f64 - self.window.whole_seconds() * 1000.0;
        let scope = self.share_debts.tracked(scope, &client.user, now.mono_ms, |paid_ms| *paid_ms <= idle_ms);
        let paid_ms = self.share_debts.all.entry(scope).or_insert(idle_ms);
        *paid_ms = paid_ms.max(idle_ms) + bytes as f64 * 1000.0 / limit;
        ((*paid_ms - now.mono_ms as f64) as i64).clamp(0, WAIT_MAX_MS)
    }

    /// The largest fetch response that fits the consumer's quota. A larger one would always be throttled.
    pub fn fetch_bytes_max(&self, client: Option<&QuotaClient>) -> u64 {
        let limit = client.and_then(|client| self.fetch.limits.resolve(&client.user, &client.id));
        limit.map_or(u64::MAX, |(limit, _)| (limit * self.window.whole_seconds()) as u64)
    }

    /// Returns the sender's remaining controller mutation quota. The caller gives it back after the operation.
    pub fn lend_mutations(&self, cx: &Context, now: Now) -> MutationQuota {
        let strict_from = match cx.reply.key {
            ApiKey::CreateTopics => 6,
            ApiKey::DeleteTopics => 5,
            ApiKey::CreatePartitions => 3,
            _ => return MutationQuota::unlimited(),
        };
        let found = cx.client.as_deref().and_then(|c| self.mutation_limits.resolve(&c.user, &c.id));
        let Some((rate, scope)) = found else { return MutationQuota::unlimited() };
        let burst = self.mutation_window.samples as f64 * self.mutation_window.size_ms as f64 / 1000.0 * rate;
        let fresh = Bucket::full(rate, burst, now.mono_ms);
        let overflow = || {
            self.mutations
                .all
                .get(&Scope::overflow_of(&cx.client.as_deref()?.user))
                .filter(|_| self.mutations.all.len() >= SENSORS_MAX)
        };
        let bucket =
            self.mutations.all.get(&scope).or_else(overflow).map_or(fresh, |kept| Bucket { rate, burst, ..*kept });
        MutationQuota::limited(bucket, cx.reply.version >= strict_from, now.mono_ms)
    }

    pub fn give_back(&mut self, cx: &Context, quota: &MutationQuota) {
        let Some(bucket) = quota.bucket() else { return };
        let Some(client) = cx.client.as_deref() else { return };
        let Some((_, scope)) = self.mutation_limits.resolve(&client.user, &client.id) else { return };
        let key = self.mutations.tracked(scope, &client.user, bucket.updated_ms, |kept| {
            kept.refill(bucket.updated_ms);
            kept.tokens >= kept.burst
        });
        self.mutations.all.insert(key, bucket);
    }

    /// Records a new connection and returns its throttle time.
    fn connected(&mut self, peer: IpAddr, now: Now) -> i64 {
        let limits = &self.connection_limits;
        let Some(limit) = limits.get(&Some(peer)).or_else(|| limits.get(&None)).copied() else { return 0 };
        let is_tracked = self.connections.has_room(&peer, now.mono_ms, |rate| rate.is_quiet(now.mono_ms));
        let key = if is_tracked { peer } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
        let rate = self.connections.all.entry(key).or_insert_with(|| Rate::new(self.window));
        rate.record(1.0, now.mono_ms);
        let wait_ms = rate.wait_ms(limit, now.mono_ms).min(self.window.size_ms);
        if wait_ms > 0 {
            // A rejected connection does not count against the quota.
            rate.record(-1.0, now.mono_ms);
        }
        wait_ms
    }
}

impl Gateway {
    /// Records the thread time of the connection's last request.
    ///
    /// DIFFERS: for the `request_percentage` quota, Kafka measures a request before it responds. Zwirn knows the time
    /// only afterwards and throttles the client's next request.
    pub fn request_took(&mut self, conn: ConnId, nanos: u64, now: Now) {
        self.count_time(conn, nanos, now);
        self.charge_time(conn, nanos, now);
    }

    /// Does the same for a request of [`Gateway::admit_traffic`], which only its quota counts.
    #[inline]
    pub fn charge_time(&self, conn: ConnId, nanos: u64, now: Now) {
        if !self.quotas.limits_requests() {
            return;
        }
        let Some(connection) = self.connections.get(conn).filter(|c| !c.is_follower()) else { return };
        let Some(client) = connection.quota.lock().client.clone() else { return };
        // The unit is one percent of a thread's second.
        let share = nanos as f64 * 100.0 / 1e9;
        self.quotas.record(Kind::Request, &client, share, now);
    }

    /// Identifies a request's sender if quotas exist. This node's own requests count as the anonymous user.
    pub(super) fn quota_client(&self, frame: &[u8], principal: Option<&Principal>) -> Option<Arc<QuotaClient>> {
        let user = || principal.map_or_else(|| Principal::anonymous().name, |principal| principal.name.clone());
        self.quotas.is_on().then(|| Arc::new(QuotaClient { user: user(), id: shortened(client_id(frame)) }))
    }

    /// Returns whether the connection comes from a node, and if so ends the charging of its time.
    // DIFFERS: Kafka charges a broker's dead letters to the client quotas of the brokers' user. Zwirn's nodes have no quotas, because a
    // throttle would lose the dead letters of all groups.
    pub(super) fn exempt_node(&self, conn: ConnId, world: &World<'_>) -> bool {
        let is_node = self.connections.get(conn).is_some_and(|connection| {
            (connection.is_node || connection.claims_to_be_link) && self.has_cluster_action(conn, world)
        });
        self.connections
            .get(conn)
            .filter(|_| is_node)
            .into_iter()
            .for_each(|connection| connection.quota.lock().client = None);
        is_node
    }

    /// Returns the throttle time from the request quota and mutes the connection for that long.
    pub(super) fn throttle_request(&self, conn: ConnId, client: &Arc<QuotaClient>, now: Now) -> i32 {
        let Some(connection) = self.connections.get(conn) else { return 0 };
        connection.quota.lock().client = Some(client.clone());
        if connection.is_follower() || !self.quotas.limits_requests() {
            return 0;
        }
        let wait_ms = self.quotas.record(Kind::Request, client, 0.0, now);
        self.report_delay(Kind::Request, client, wait_ms);
        self.mute(conn, wait_ms, now)
    }

    /// Records produced or fetched bytes, mutes the connection if they exceed the quota, and returns the throttle time.
    pub fn throttle_bytes(&self, kind: Kind, to: Destination, client: &QuotaClient, bytes: u64, now: Now) -> i32 {
        let wait_ms = self.quotas.record(kind, client, bytes as f64, now);
        self.report_delay(kind, client, wait_ms);
        to.conn().map_or(0, |conn| self.mute(conn, wait_ms, now))
    }

    /// Returns the client if this is its connection's first fetch of this API under a quota. Connecting again must not end a throttle.
    pub fn client_of_first_fetch<'a>(&self, cx: &'a Context) -> Option<&'a QuotaClient> {
        let client = cx.client.as_deref()?;
        let connection = self.connections.get(cx.reply.to.conn()?)?;
        let has_fetched = &mut connection.quota.lock().has_fetched[usize::from(cx.reply.key == ApiKey::ShareFetch)];
        (!std::mem::replace(has_fetched, true)).then_some(client)
    }

    /// Records the bytes of a ShareFetch response, and returns the throttle time that the caller has to enforce.
    pub fn charge_share_fetch(&mut self, client: &QuotaClient, bytes: u64, now: Now) -> i64 {
        let wait_ms = self.quotas.record(Kind::Fetch, client, bytes as f64, now);
        let wait_ms = wait_ms.max(self.quotas.add_share_debt(client, bytes, now));
        self.report_delay(Kind::Fetch, client, wait_ms);
        wait_ms
    }

    fn report_delay(&self, kind: Kind, client: &QuotaClient, ms_max: i64) {
        if ms_max > 0 {
            let quota = match kind {
                Kind::Produce => "produce",
                Kind::Fetch => "fetch",
                Kind::Request => "request time",
            };
            let (user, client, quota) = (client.user.clone(), client.id.clone(), quota.to_owned());
            self.report(EventKind::Throttled {
                user,
                client,
                quota,
                ms_max,
                topics: Vec::new(),
                repeats: Repeats::ONCE,
            });
        }
    }

    /// Adds the topics of the current request to the reports of its delay. Both its quotas may have delayed it.
    #[cold]
    pub fn name_throttled_topics<'a>(
        &self,
        sender: Option<&QuotaClient>,
        names: impl Iterator<Item = &'a str> + Clone,
    ) {
        for event in self.observations.events.lock().iter_mut().rev().take(2) {
            if let EventKind::Throttled { user, client, topics, .. } = event
                && topics.is_empty()
                && sender.is_some_and(|sender| sender.user == *user && sender.id == *client)
            {
                topics.extend(
                    names.clone().filter(|name| is_valid_topic_name(name)).take(TOPICS_NAMED_MAX).map(str::to_owned),
                );
            }
        }
    }

    /// The largest fetch response that fits the consumer's quota. A larger one would always be throttled.
    pub fn fetch_bytes_max(&self, client: Option<&QuotaClient>) -> u64 {
        self.quotas.fetch_bytes_max(client)
    }

    /// Returns the sender's remaining controller mutation quota. The caller gives it back after the operation.
    pub fn lend_mutations(&self, cx: &Context, now: Now) -> MutationQuota {
        self.quotas.lend_mutations(cx, now)
    }

    pub fn give_back_mutations(&mut self, cx: &Context, quota: &MutationQuota, now: Now) {
        self.quotas.give_back(cx, quota);
        if let Destination::Client { conn, .. } = cx.reply.to {
            self.mute(conn, i64::from(quota.throttle_ms()), now);
        }
    }

    /// Mutes the connection for `wait_ms` and returns the throttle time for the response.
    pub fn mute(&self, conn: ConnId, wait_ms: i64, now: Now) -> i32 {
        if wait_ms > 0 {
            self.connections.mute(conn, now.mono_ms.saturating_add(wait_ms));
        }
        i32::try_from(wait_ms).unwrap_or(i32::MAX)
    }

    /// Rejects a connection whose address exceeds `connection_creation_rate`. The connection is never read, and its
    /// close is delayed so that the client does not retry at once.
    pub(super) fn throttle_connection(&mut self, conn: ConnId, peer: IpAddr, now: Now) {
        let wait_ms = self.quotas.connected(peer, now);
        if wait_ms > 0 {
            tracing::debug!(%peer, wait_ms, "too many new connections from this address");
            let delayed_close =
                DelayedClose { reason: "connection_creation_rate is exceeded".to_owned(), answer: None };
            self.connections.mute_and_close(conn, delayed_close, now.mono_ms + wait_ms);
        }
    }

    /// Unmutes the connections whose time is up, and closes those with a pending close.
    pub fn end_throttles(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.admission.turns.on_node_turn(now.mono_ms);
        while let Some((conn, DelayedClose { reason, answer })) = self.connections.unmute(now.mono_ms) {
            if let Some((slot, frame)) = answer {
                self.connections.answer(conn, slot, Some(frame), |effect| effects.push(effect));
            }
            self.close(conn, reason, effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_map_is_searched_once_a_second() {
        let mut sensors = Sensors { all: (0..SENSORS_MAX).map(|key| (key, ())).collect(), ..Sensors::default() };
        let mut visits = 0;
        for now_ms in 0..SWEEP_MS {
            assert!(!sensors.has_room(&SENSORS_MAX, now_ms, |()| {
                visits += 1;
                false
            }));
        }
        assert_eq!(visits, SENSORS_MAX);
        assert!(sensors.has_room(&SENSORS_MAX, SWEEP_MS, |()| true));
    }
}
