//! The replica fetchers (`ReplicaFetcherManager`). This broker has up to `num.replica.fetchers` for each leader that it follows. Each
//! has its own link, its own fetch session and one fetch in flight.

use std::collections::BTreeMap;

use locks::{Guard, Mutex};
use metadata::config::NodeConfig;
use protocol::error::ErrorCode;
use protocol::{NodeId, Offset, PartitionKey};
use replication::{Fetcher, Halt, Limits, Partition, SourceFetch};

use super::responses::ask_offset;
use super::sources::{AHEAD_BACKOFF_MS, SourceBroker, SourceBrokers, SourceRoute, is_source};
use crate::limits::{fetchers_per_leader, fetchers_per_source_broker};
use crate::links::{Failure, Peer, Purpose};
use crate::replicas::outcome::{broker_peer, replica_fetch};
use crate::replicas::pacing::Pacer;
use crate::replicas::throttles::{RECHECK_MS, Throttles};
use crate::replicas::{Outcome, PeerRequest, ReplicaTable, World};

/// A leader that refuses connections is down or starting. A metadata update will show which.
const REFUSED_BACKOFF_MS: i64 = 50;
/// A follower checks this often whether its lowered log start is on disk.
const PENDING_START_BACKOFF_MS: i64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetcherId {
    pub leader: NodeId,
    index: u8,
}

impl FetcherId {
    /// A broker often leads every n-th partition of a topic, so the remainder of the partition's number would leave fetchers idle.
    /// Fibonacci hashing spreads such sequences, and the random topic id gives each topic another start.
    fn by_hash(leader: NodeId, key: PartitionKey, per_leader: u32) -> Self {
        let per_leader = if is_source(leader) { fetchers_per_source_broker(per_leader) } else { per_leader };
        let hash = (u128::from_le_bytes(key.topic_id.0) as u32)
            .wrapping_add(key.partition.unsigned_abs().wrapping_mul(0x9e37_79b9));
        Self { leader, index: ((u64::from(hash) * u64::from(per_leader)) >> 32) as u8 }
    }

    pub fn peer(self, world: &World<'_>) -> Option<Peer> {
        broker_peer(self.leader, Purpose::Replication(self.index), world)
    }
}

/// The parts of the replicas that decide what a fetcher asks for.
#[derive(Clone, Copy)]
pub(in crate::replicas) struct FetchInputs<'a> {
    pub table: &'a ReplicaTable,
    pub throttles: &'a Throttles,
    pub pacer: &'a Pacer,
}

/// Each fetcher has its own lock. Its holder locks replicas, so the holder of a replica must not lock a fetcher.
///
/// Invariant: a follower that may fetch is in exactly one fetcher, the one that [`Fetchers::id_of`] names.
pub(in crate::replicas) struct Fetchers {
    local: NodeId,
    per_leader: u32,
    all: BTreeMap<FetcherId, Mutex<Fetcher>>,
    /// After a change of `per_leader`, a partition stays with its old fetcher until the fetch in flight has ended. Otherwise the
    /// leader could get its positions in the wrong order over two links, and keep the older one.
    moving: BTreeMap<PartitionKey, FetcherId>,
    sources: SourceBrokers,
}

impl Fetchers {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            local: config.node_id,
            per_leader: fetchers_per_leader(config),
            all: BTreeMap::new(),
            moving: BTreeMap::new(),
            sources: SourceBrokers::default(),
        }
    }

    pub fn on_config(&mut self, config: &NodeConfig) {
        let per_leader = fetchers_per_leader(config);
        if std::mem::replace(&mut self.per_leader, per_leader) != per_leader {
            let placed =
                self.all.iter_mut().flat_map(|(id, fetcher)| fetcher.get_mut().partitions().map(|key| (key, *id)));
            self.moving = placed.filter(|(key, id)| FetcherId::by_hash(id.leader, *key, per_leader) != *id).collect();
        }
    }

    #[cold]
    fn finish_moves(&mut self) {
        let is_idle = |_: &PartitionKey, id: &mut FetcherId| {
            !self.all.get(id).is_some_and(|fetcher| fetcher.lock().is_in_flight())
        };
        for (key, old) in self.moving.extract_if(.., is_idle).collect::<Vec<_>>() {
            self.all.entry(old).and_modify(|fetcher| fetcher.get_mut().remove(key));
            self.add(old.leader, key);
        }
    }

    #[inline]
    pub fn id_of(&self, leader: NodeId, key: PartitionKey) -> FetcherId {
        let old = self.moving.get(&key).copied().filter(|id| id.leader == leader);
        old.unwrap_or_else(|| FetcherId::by_hash(leader, key, self.per_leader))
    }

    #[inline]
    fn fetcher_of(&mut self, leader: NodeId, key: PartitionKey) -> Option<&mut Fetcher> {
        self.all.get_mut(&self.id_of(leader, key)).map(Mutex::get_mut)
    }

    /// Adds a partition, or ends its backoff.
    pub fn add(&mut self, leader: NodeId, key: PartitionKey) {
        self.all
            .entry(self.id_of(leader, key))
            .or_insert_with(|| Mutex::new(Fetcher::new(self.local)))
            .get_mut()
            .add(key);
    }

    /// Like [`Fetchers::add`], but it starts no fetcher, because the broker may be stopping.
    pub fn resume(&mut self, leader: NodeId, key: PartitionKey) {
        if let Some(fetcher) = self.fetcher_of(leader, key) {
            fetcher.add(key);
        }
    }

    pub fn back_off(&mut self, leader: NodeId, key: PartitionKey, until_ms: i64) {
        if let Some(fetcher) = self.fetcher_of(leader, key) {
            fetcher.back_off(key, until_ms);
        }
    }

    pub fn remove(&mut self, leader: NodeId, key: PartitionKey) {
        if let Some(fetcher) = self.fetcher_of(leader, key) {
            fetcher.remove(key);
        }
        self.moving.remove(&key);
    }

    pub fn remove_everywhere(&mut self, key: PartitionKey) {
        self.all.values_mut().for_each(|fetcher| fetcher.get_mut().remove(key));
        self.moving.remove(&key);
    }

    /// Adds a follower to its fetcher or removes it, as its availability requires.
    pub fn sync(&mut self, key: PartitionKey, table: &ReplicaTable) {
        let Some(leader) = table.partition(key).and_then(|partition| partition.upstream()) else { return };
        if table.may_fetch(key) { self.add(leader, key) } else { self.remove(leader, key) }
    }

    /// Lets the leader of a mirror fetch.
    pub fn attach_source(
        &mut self,
        key: PartitionKey,
        route: SourceRoute,
        fetch: SourceFetch,
        table: &mut ReplicaTable,
    ) {
        self.detach_source(key, table);
        let Some(name) = table.partition(key).map(|partition| partition.topic.clone()) else { return };
        let is_used = |topic| {
            table.of_topic(topic).next().is_some()
                || table.lent().any(|(key, _)| key.topic_id == topic)
                || self.all.values().any(|fetcher| fetcher.lock().has_to_forget(topic))
        };
        let broker = self.sources.add(route, key.topic_id, &name, is_used);
        let partition = table.partition_mut(key).expect("it had a name");
        partition.replace_source(Some(Box::new(SourceFetch { broker, ..fetch })));
        self.sync(key, table);
        self.fetcher_of(broker, key).into_iter().for_each(Fetcher::renew_session);
    }

    pub fn detach_source(&mut self, key: PartitionKey, table: &mut ReplicaTable) {
        if let Some(fetch) = table.partition_mut(key).and_then(|partition| partition.replace_source(None)) {
            self.remove(fetch.broker, key);
        }
    }

    #[inline]
    pub(super) fn source(&self, id: FetcherId) -> Option<&SourceBroker> {
        self.sources.get(id.leader)
    }

    pub fn source_answer(&self, key: PartitionKey, table: &ReplicaTable) -> Option<(Offset, i64)> {
        let answer =
            |fetch: &SourceFetch| Some((fetch.broker, fetch.last_answer.filter(|_| fetch.unconfirmed.is_none())?));
        let (broker, (end, ms)) = table.partition(key)?.source().and_then(answer)?;
        let of_session = self.lock(self.id_of(broker, key)).and_then(|fetcher| fetcher.answered_ms(key));
        Some((end, of_session.map_or(ms, |session_ms| ms.max(session_ms))))
    }

    /// Returns a follower's fetcher if the follower can acknowledge all that it has, and so may fetch again.
    #[inline]
    pub fn waiting_for(&self, partition: &Partition) -> Option<FetcherId> {
        let leader = partition.upstream()?;
        (partition.log().ackable_end() == partition.log().end_offset()).then(|| self.id_of(leader, partition.key))
    }

    #[inline]
    pub fn on_ackable(&self, id: FetcherId, key: PartitionKey) {
        self.lock(id).into_iter().for_each(|mut fetcher| fetcher.on_written(key));
    }

    /// Whether a follower's fetcher still waits for writes that have ended.
    pub fn has_overlooked(&self, partition: &Partition) -> bool {
        self.waiting_for(partition)
            .and_then(|id| self.lock(id))
            .is_some_and(|fetcher| fetcher.awaits_write(partition.key))
    }

    #[inline]
    pub fn lock(&self, id: FetcherId) -> Option<Guard<'_, Fetcher>> {
        self.all.get(&id).map(Mutex::lock)
    }

    /// Ends the backoff of all fetchers of a leader.
    pub fn reset_backoff(&mut self, leader: NodeId) {
        let ids = FetcherId { leader, index: 0 }..=FetcherId { leader, index: u8::MAX };
        self.all.range_mut(ids).for_each(|(_, fetcher)| fetcher.get_mut().reset_backoff());
    }

    pub fn drop_unused(&mut self) {
        self.all.retain(|_, fetcher| !fetcher.get_mut().is_empty() || fetcher.get_mut().is_in_flight());
    }

    pub fn clear(&mut self) {
        self.all.clear();
        self.moving.clear();
    }

    /// Whether partitions are changing their fetcher.
    pub fn has_moves(&self) -> bool {
        !self.moving.is_empty()
    }

    #[inline]
    pub fn next_deadline(&self) -> i64 {
        self.all.values().map(|fetcher| fetcher.lock().next_deadline()).fold(i64::MAX, i64::min)
    }

    /// Sends the fetches that are due. All fetchers share the throttle and the pacer's budget.
    pub fn poll(&mut self, limits: FetchInputs<'_>, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        if !self.moving.is_empty() {
            self.finish_moves();
        }
        for (id, fetcher) in &mut self.all {
            if fetcher.get_mut().next_deadline() <= world.now.mono_ms {
                send_fetch(*id, fetcher.get_mut(), self.sources.get(id.leader), limits, world, outcomes);
            }
        }
    }

    /// Sends a fetcher's next fetch if it is due, and returns when to look again. Returns `None` if only [`Fetchers::poll`] can
    /// continue.
    #[inline]
    pub fn poll_one(
        &self,
        id: FetcherId,
        limits: FetchInputs<'_>,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> Option<i64> {
        let Some(mut fetcher) = self.lock(id) else { return Some(i64::MAX) };
        if fetcher.next_deadline() <= world.now.mono_ms {
            if fetcher.is_in_flight() || !self.moving.is_empty() {
                return None;
            }
            send_fetch(id, &mut fetcher, self.source(id), limits, world, outcomes);
        }
        Some(fetcher.next_deadline())
    }

    pub fn on_failure(&mut self, id: FetcherId, failure: Failure, world: &World<'_>, outcomes: &mut Vec<Outcome>) {
        let Some(fetcher) = self.all.get_mut(&id).map(Mutex::get_mut) else { return };
        let wait_ms = match failure {
            Failure::Refused | Failure::Disconnected => REFUSED_BACKOFF_MS,
            Failure::TimedOut | Failure::UnsupportedVersion => world.config.replica_fetch_backoff_ms,
        };
        tracing::debug!(leader = id.leader.0, ?failure, "fetch failed");
        fetcher.on_failure(world.now.mono_ms + wait_ms);
        // Another cluster, or a restored one, may answer the next connection.
        if is_source(id.leader) {
            let is_old = failure == Failure::UnsupportedVersion;
            let halt = if is_old { Halt::Refused(ErrorCode::UnsupportedVersion) } else { Halt::Unreachable };
            outcomes.extend(fetcher.partitions().map(|key| Outcome::SourceHalted(key, halt.clone())));
        }
    }

    pub fn check(&self, table: &ReplicaTable) {
        for (id, fetcher) in &self.all {
            let fetcher = fetcher.lock();
            let follows = |key| table.partition(key).is_some_and(|partition| partition.upstream() == Some(id.leader));
            assert!(fetcher.partitions().all(follows), "a fetcher has only the followers of its leader");
            assert!(fetcher.partitions().all(|key| self.id_of(id.leader, key) == *id), "a follower has one fetcher");
        }
        let followers = table.iter().filter(|(key, r)| r.partition.upstream().is_some() && table.may_fetch(**key));
        let fetched: usize = self.all.values().map(|fetcher| fetcher.lock().partitions().count()).sum();
        assert_eq!(fetched, followers.count(), "each follower that may fetch is in a fetcher");
    }
}

// DIFFERS: In Kafka, each fetcher may ask for `replica.fetch.response.max.bytes`. Here the fetchers of one leader divide that,
// down to `replica.fetch.max.bytes` each, so that a follower which catches up does not take the leader's memory for responses.
#[inline]
fn leader_limits(config: &NodeConfig) -> Limits {
    let response_bytes = config.replica_fetch_response_max_bytes;
    let share = response_bytes / fetchers_per_leader(config) as i32;
    Limits {
        min_bytes: config.replica_fetch_min_bytes,
        max_wait_ms: i32::try_from(config.replica_fetch_wait_max_ms).unwrap_or(i32::MAX),
        // A limit of 0 would tell the leader that the disk is full.
        partition_max_bytes: config.replica_fetch_max_bytes.max(1),
        response_max_bytes: share.max(config.replica_fetch_max_bytes).min(response_bytes),
    }
}

/// A full replica would drop the records. The leader still sends one batch in each response.
#[cold]
fn ask_only_for_offsets(request: &mut protocol::messages::FetchRequest<'_>, table: &ReplicaTable) {
    for topic in &mut request.topics {
        let topic_id = topic.topic_id;
        let full = topic.partitions.iter_mut().filter(|of| table.is_full(PartitionKey::new(topic_id, of.partition)));
        full.for_each(|partition| partition.partition_max_bytes = 0);
    }
}

fn send_fetch(
    id: FetcherId,
    fetcher: &mut Fetcher,
    source: Option<&SourceBroker>,
    FetchInputs { table, throttles, pacer }: FetchInputs<'_>,
    world: &World<'_>,
    outcomes: &mut Vec<Outcome>,
) {
    let peer = match source {
        Some(source) => Some(Peer { purpose: Purpose::SourceFetch(id.index), ..source.peer.clone() }),
        None => id.peer(world),
    };
    let broker_epoch = world.broker_epoch();
    let Some(peer) = peer else {
        return fetcher.on_failure(world.now.mono_ms + REFUSED_BACKOFF_MS);
    };
    let mut limits = leader_limits(world.config);
    if let Some(source) = source {
        limits = source.limits;
        let waits =
            |key| table.get(key).is_some_and(|replica| replica.is_congested() || replica.partition.is_far_ahead());
        fetcher.extend_backoff(&waits, world.now, world.now.mono_ms + AHEAD_BACKOFF_MS);
    } else if throttles.follower_is_exceeded(world.now) {
        let waits = |key: PartitionKey| table.get(key).is_some_and(|replica| replica.throttled().waits);
        fetcher.extend_backoff(&waits, world.now, world.now.mono_ms + RECHECK_MS);
    }
    if pacer.holds(id.leader, world.now.mono_ms) {
        fetcher.extend_backoff(&|key| pacer.is_paused(key), world.now, world.now.mono_ms + RECHECK_MS);
    }
    let is_unwritten = |key| table.get(key).is_some_and(|r| r.partition.log().has_unwritten_records());
    // A fetch from a source acknowledges nothing, so it need not wait for the disk.
    if source.is_none() && fetcher.waits_for_writes(&is_unwritten, world.now) {
        return;
    }
    let mut position = |key: PartitionKey| {
        let partition = table.partition(key).ok_or(i64::MAX)?;
        if partition.must_ask_start() {
            outcomes.push(ask_offset(&partition, id.leader, peer.clone(), true, world));
            return Err(world.now.mono_ms + world.config.request_timeout_ms);
        }
        if partition.log().has_pending_start() {
            drop(partition);
            table.visit(key).into_iter().for_each(|mut replica| _ = replica.partition.log_mut().poll_lowered_start());
            return Err(world.now.mono_ms + PENDING_START_BACKOFF_MS);
        }
        let may_fetch = partition.log().ackable_end() >= partition.log().end_offset() || source.is_some();
        may_fetch.then(|| partition.upstream_position()).ok_or(i64::MAX)
    };
    let encode = |request| match source {
        Some(source) => source.translate_request(request),
        None => replica_fetch(request, world.image),
    };
    if let Some(request) = fetcher.wake_up_request(broker_epoch) {
        outcomes.push(Outcome::Send(PeerRequest::WakeUpFetch { peer, request: encode(request) }));
    } else if let Some(mut request) = fetcher.next_request(&limits, broker_epoch, &mut position, world.now) {
        if let Some(source) = source {
            fetcher.pace_source_request(&mut request, source.interval_ms, world.now);
        } else if table.has_full() {
            ask_only_for_offsets(&mut request, table);
        }
        outcomes.push(Outcome::Send(PeerRequest::Fetch { fetcher: id, peer, request: encode(request) }));
    }
}

#[cfg(test)]
mod tests {
    use protocol::LeaderEpoch;
    use replication::FetchPosition;

    use super::*;
    use crate::replicas::tests::{at, config, key};

    fn following(partitions: i32, settings: &str) -> Fetchers {
        let mut fetchers = Fetchers::new(&config(settings));
        (0..partitions).for_each(|partition| fetchers.add(NodeId(2), key(partition)));
        fetchers
    }

    fn layout(fetchers: &Fetchers) -> Vec<Vec<i32>> {
        fetchers.all.values().map(|fetcher| fetcher.lock().partitions().map(|key| key.partition).collect()).collect()
    }

    #[test]
    fn a_leaders_share_of_a_topic_is_spread_over_a_bounded_number_of_fetchers() {
        assert_eq!(layout(&following(320, "num.replica.fetchers=1000")).len(), 32);
        for brokers in 1..=6 {
            let mut sizes = [0; 4];
            (0..40).for_each(|n| sizes[usize::from(FetcherId::by_hash(NodeId(2), key(n * brokers), 4).index)] += 1);
            assert!(sizes.iter().all(|size| (7..=13).contains(size)), "{brokers} brokers: {sizes:?}");
        }
    }

    #[test]
    fn a_partition_changes_its_fetcher_only_between_two_fetches() {
        let mut fetchers = following(4, "");
        let limits = Limits { min_bytes: 1, max_wait_ms: 500, partition_max_bytes: 1, response_max_bytes: 1 };
        let mut position = |_| {
            Ok(FetchPosition {
                offset: Offset::ZERO,
                log_start: Offset::ZERO,
                last_epoch: LeaderEpoch::ZERO,
                leader_epoch: LeaderEpoch::ZERO,
            })
        };
        fetchers.fetcher_of(NodeId(2), key(0)).expect("it exists").next_request(&limits, 0, &mut position, at(0));
        fetchers.on_config(&config("num.replica.fetchers=2"));
        fetchers.finish_moves();
        fetchers.add(NodeId(2), key(1));
        fetchers.remove(NodeId(2), key(3));
        assert_eq!(layout(&fetchers), [[0, 1, 2]]);
        fetchers.fetcher_of(NodeId(2), key(0)).expect("it exists").on_failure(0);
        fetchers.finish_moves();
        assert_eq!(layout(&fetchers), [vec![0, 2], vec![1]]);
    }
}
