//! The leader's side of fetch sessions (KIP-227), in which requests and responses list only the
//! partitions that have changed.
//!
//! A session tracks which of its partitions may have changed (`ready`), so the cost of a fetch
//! depends on those and not on the session's size.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::fetcher::next_epoch;

/// A session that is idle for this long may be evicted
/// (`min.incremental.fetch.session.eviction.ms`).
const EVICTION_MS: i64 = 120_000;

/// The maximum number of partitions that do not exist in a consumer's session. Every response reports them again.
pub const MISSING_MAX: usize = 1_000;
/// No topic has a longer name.
const NAME_BYTES_MAX: usize = 249;
/// The memory of a partition in a session's maps and in the index of sessions.
const PARTITION_BYTES: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub i32);

/// The fetch parameters that the reader last sent for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionEntry {
    pub offset: i64,
    pub log_start: i64,
    pub bytes_max: u32,
    pub leader_epoch: i32,
    pub last_fetched_epoch: i32,
    /// The values in the last response, or −1 before the first one.
    pub sent_high_watermark: i64,
    pub sent_log_start: i64,
    pub sent_requested_start: i64,
}

impl SessionEntry {
    /// The high watermark, the log start and the requested start.
    pub fn sent(&self) -> [i64; 3] {
        [self.sent_high_watermark, self.sent_log_start, self.sent_requested_start]
    }

    fn set_sent(&mut self, sent: [i64; 3]) {
        [self.sent_high_watermark, self.sent_log_start, self.sent_requested_start] = sent;
    }

    /// Compares the fetch parameters, and ignores the `sent_*` fields.
    fn has_same_parameters(&self, other: &SessionEntry) -> bool {
        (self.offset, self.log_start, self.bytes_max, self.leader_epoch, self.last_fetched_epoch)
            == (other.offset, other.log_start, other.bytes_max, other.leader_epoch, other.last_fetched_epoch)
    }
}

#[derive(Debug)]
pub struct FetchSession {
    pub is_follower: bool,
    pub uses_topic_ids: bool,
    /// It identifies the client that has opened the session.
    pub client: u64,
    epoch_next: i32,
    last_used_ms: i64,
    /// Each partition with its rank. Fetches read partitions in the order of their ranks.
    partitions: BTreeMap<PartitionKey, (u64, SessionEntry)>,
    /// The partitions that may have changed, by rank. Those with an unknown topic id stay here,
    /// because every response reports their error.
    ready: BTreeMap<u64, PartitionKey>,
    rank_next: u64,
    /// In a session without topic ids, the name by which each topic was requested.
    names: BTreeMap<Uuid, String>,
    /// In a session without topic ids, the partitions of topics that do not exist.
    missing: BTreeMap<(String, i32), SessionEntry>,
    /// The length of all names in `names` and `missing`.
    name_bytes: usize,
}

impl FetchSession {
    pub fn new(is_follower: bool, uses_topic_ids: bool) -> Self {
        Self {
            is_follower,
            uses_topic_ids,
            client: 0,
            epoch_next: 1,
            last_used_ms: 0,
            partitions: BTreeMap::new(),
            ready: BTreeMap::new(),
            rank_next: 0,
            names: BTreeMap::new(),
            missing: BTreeMap::new(),
            name_bytes: 0,
        }
    }

    /// Adds or updates a partition, and returns whether it is new.
    pub fn put(&mut self, key: PartitionKey, entry: SessionEntry) -> bool {
        match self.partitions.get_mut(&key) {
            Some((rank, known)) => {
                if !known.has_same_parameters(&entry) {
                    // A reader that has moved back or changed its leader epoch has discarded the
                    // last response. A truncation of an epoch without records moves back only its last epoch.
                    let was_processed = entry.offset >= known.offset
                        && entry.last_fetched_epoch >= known.last_fetched_epoch
                        && entry.leader_epoch == known.leader_epoch;
                    let sent = if was_processed { known.sent() } else { [-1; 3] };
                    *known = entry;
                    known.set_sent(sent);
                }
                self.ready.insert(*rank, key);
                false
            }
            None => {
                let rank = self.next_rank();
                self.ready.insert(rank, key);
                self.partitions.insert(key, (rank, entry)).is_none()
            }
        }
    }

    fn is_idle(&self, now: Now) -> bool {
        now.mono_ms - self.last_used_ms > EVICTION_MS
    }

    fn next_rank(&mut self) -> u64 {
        self.rank_next += 1;
        self.rank_next
    }

    pub fn forget(&mut self, key: PartitionKey) {
        if let Some((rank, _)) = self.partitions.remove(&key) {
            self.ready.remove(&rank);
        }
        if !self.uses_topic_ids && self.partitions.range(PartitionKey::topic_range(key.topic_id)).next().is_none() {
            self.take_name(key.topic_id);
        }
    }

    fn take_name(&mut self, topic: Uuid) -> Option<String> {
        self.names.remove(&topic).inspect(|name| self.name_bytes -= name.len())
    }

    pub fn entry(&self, key: PartitionKey) -> Option<&SessionEntry> {
        self.partitions.get(&key).map(|(_, entry)| entry)
    }

    pub fn keys(&self) -> impl Iterator<Item = PartitionKey> + '_ {
        self.partitions.keys().copied()
    }

    pub fn len(&self) -> usize {
        self.partitions.len() + self.missing.len()
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty() && self.missing.is_empty()
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.len() * PARTITION_BYTES + self.name_bytes
    }

    /// Marks a partition as changed, so that the next fetch reads it.
    pub fn touch(&mut self, key: PartitionKey) {
        if let Some((rank, _)) = self.partitions.get(&key) {
            self.ready.insert(*rank, key);
        }
    }

    /// The partitions that may have changed, in the order in which to read them.
    pub fn ready(&self) -> Vec<(PartitionKey, SessionEntry)> {
        self.ready.values().filter_map(|key| Some((*key, self.partitions.get(key)?.1))).collect()
    }

    /// Marks a partition as having nothing to report until it changes or is requested again.
    pub fn mark_idle(&mut self, key: PartitionKey) {
        if let Some((rank, _)) = self.partitions.get(&key) {
            self.ready.remove(rank);
        }
    }

    pub fn record_sent(&mut self, key: PartitionKey, sent: [i64; 3]) {
        if let Some((_, entry)) = self.partitions.get_mut(&key) {
            entry.set_sent(sent);
        }
    }

    /// Moves a partition that returned data to the back of the order, so that it does not starve
    /// the others.
    pub fn move_to_back(&mut self, key: PartitionKey) {
        let to = self.next_rank();
        let Some((rank, _)) = self.partitions.get_mut(&key) else { return };
        let was_ready = self.ready.remove(rank).is_some();
        *rank = to;
        if was_ready {
            self.ready.insert(to, key);
        }
    }

    /// Records the name by which a topic was requested. The name outlives the topic's deletion, and goes with its last
    /// partition.
    pub fn name(&mut self, topic: Uuid, name: &str) {
        self.names.entry(topic).or_insert_with(|| {
            self.name_bytes += name.len();
            name.to_owned()
        });
    }

    pub fn name_of(&self, topic: Uuid) -> Option<&str> {
        self.names.get(&topic).map(String::as_str)
    }

    /// The session's topics and the names by which they were requested.
    pub fn names(&self) -> impl Iterator<Item = (Uuid, &str)> {
        self.names.iter().map(|(id, name)| (*id, name.as_str()))
    }

    /// Adds a partition of an unknown topic, unless the session already has [`MISSING_MAX`] of
    /// them.
    pub fn put_missing(&mut self, name: &str, partition: i32, entry: SessionEntry) {
        if self.missing.len() < MISSING_MAX && self.missing.insert((name.to_owned(), partition), entry).is_none() {
            self.name_bytes += name.len();
        }
    }

    pub fn forget_missing(&mut self, name: &str, partition: i32) -> Option<SessionEntry> {
        self.missing.remove(&(name.to_owned(), partition)).inspect(|_| self.name_bytes -= name.len())
    }

    pub fn missing(&self) -> impl Iterator<Item = (&str, i32)> {
        self.missing.keys().map(|(name, partition)| (name.as_str(), *partition))
    }

    /// Whether it has over [`MISSING_MAX`] partitions that do not exist, or a name that no topic can have.
    // DIFFERS: A Kafka fetch session keeps any number of partitions that do not exist. Zwirn gives a consumer with more than 1,000 no
    // session, and closes one that grows beyond that.
    pub fn has_too_many_missing(&self, exists: impl Fn(PartitionKey) -> bool) -> bool {
        // A partition with an error is always ready.
        let (unknown, room) = (self.ready.values().filter(|key| !exists(**key)), MISSING_MAX - self.missing.len());
        (self.ready.len() > room && unknown.count() > room)
            || self.missing().any(|(name, _)| name.len() > NAME_BYTES_MAX)
    }

    /// Moves the partitions of a deleted topic to `missing`, and returns their keys.
    fn on_topic_deleted(&mut self, topic: Uuid) -> Vec<PartitionKey> {
        let Some(name) = self.take_name(topic) else { return Vec::new() };
        let of_topic = self.partitions.range(PartitionKey::topic_range(topic));
        let lost: Vec<(PartitionKey, SessionEntry)> = of_topic.map(|(key, (_, entry))| (*key, *entry)).collect();
        for (key, entry) in &lost {
            self.forget(*key);
            self.put_missing(&name, key.partition, *entry);
        }
        lost.into_iter().map(|(key, _)| key).collect()
    }
}

/// All sessions of a broker. There are at most `max.incremental.fetch.session.cache.slots`.
pub struct FetchSessions {
    slots_max: usize,
    sessions: BTreeMap<SessionId, FetchSession>,
    /// Each list is sorted.
    by_partition: BTreeMap<PartitionKey, Vec<SessionId>>,
    /// The number of consumers' sessions, by client.
    counts: BTreeMap<u64, usize>,
    evicted: Vec<SessionId>,
}

impl FetchSessions {
    pub fn new(slots_max: usize) -> Self {
        let (sessions, by_partition, counts, evicted) = Default::default();
        Self { slots_max, sessions, by_partition, counts, evicted }
    }

    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// The sum of the partition counts of all sessions.
    pub fn partitions(&self) -> usize {
        self.sessions.values().map(FetchSession::len).sum()
    }

    /// The memory of the sessions of consumers.
    pub fn consumer_bytes(&self) -> usize {
        self.sessions.values().filter(|session| !session.is_follower).map(FetchSession::bytes).sum()
    }

    /// The memory of one client's sessions, and that of all consumers' sessions.
    pub fn bytes_of(&self, client: u64) -> (usize, usize) {
        let consumers = self.sessions.values().filter(|session| !session.is_follower);
        consumers.fold((0, 0), |(own, total), session| {
            (own + if session.client == client { session.bytes() } else { 0 }, total + session.bytes())
        })
    }

    /// Evicts consumers' idle sessions, oldest first, until `fits` accepts the result of [`FetchSessions::bytes_of`]. Returns whether
    /// it does.
    pub fn make_room(&mut self, client: u64, fits: impl Fn(usize, usize) -> bool, now: Now) -> bool {
        let (mut own, mut total) = self.bytes_of(client);
        if fits(own, total) {
            return true;
        }
        let idle = self.sessions.iter().filter(|(_, session)| !session.is_follower && session.is_idle(now));
        let mut idle: Vec<(i64, SessionId)> = idle.map(|(id, session)| (session.last_used_ms, *id)).collect();
        idle.sort_unstable();
        idle.into_iter().filter_map(|(_, id)| self.evict(id)).any(|session| {
            own -= if session.client == client { session.bytes() } else { 0 };
            total -= session.bytes();
            fits(own, total)
        })
    }

    /// Stores a session and returns its id, or returns the session if all slots are in use.
    /// `random` is called until it yields a free id.
    pub fn open(
        &mut self,
        mut session: FetchSession,
        mut random: impl FnMut() -> i32,
        now: Now,
    ) -> Result<SessionId, Box<FetchSession>> {
        if self.sessions.len() >= self.slots_max && self.victim(&session, now).and_then(|id| self.evict(id)).is_none() {
            return Err(Box::new(session));
        }
        let id = loop {
            let id = SessionId(random() & i32::MAX);
            if id.0 != 0 && !self.sessions.contains_key(&id) {
                break id;
            }
        };
        session.last_used_ms = now.mono_ms;
        for key in session.keys() {
            self.subscribe(key, id);
        }
        if !session.is_follower {
            *self.counts.entry(session.client).or_default() += 1;
        }
        self.sessions.insert(id, session);
        Ok(id)
    }

    /// Rule 24: chooses the session that gives up its slot. That is an idle one or, in favour of a follower, a consumer's.
    // DIFFERS: One client can take all of Kafka's `max.incremental.fetch.session.cache.slots`. In Zwirn, a consumer gets a slot of the
    // client with the most sessions, if that has at least two more than its own client.
    fn victim(&self, new: &FetchSession, now: Now) -> Option<SessionId> {
        let oldest = |is_candidate: &dyn Fn(&FetchSession) -> bool| {
            let candidates = self.sessions.iter().filter(|(_, session)| is_candidate(session));
            candidates.min_by_key(|(_, session)| session.last_used_ms).map(|(id, _)| *id)
        };
        oldest(&|session| session.is_idle(now)).or_else(|| {
            let (largest, count) = self.counts.iter().max_by_key(|(_, count)| **count)?;
            let may_evict = new.is_follower || *count > self.counts.get(&new.client).map_or(1, |own| own + 1);
            may_evict.then(|| oldest(&|session| !session.is_follower && session.client == *largest))?
        })
    }

    fn evict(&mut self, id: SessionId) -> Option<FetchSession> {
        self.evicted.push(id);
        self.close(id)
    }

    /// Returns a session that was evicted, once. Nothing wakes a fetch that waits in it any more.
    pub fn pop_evicted(&mut self) -> Option<SessionId> {
        self.evicted.pop()
    }

    pub fn close(&mut self, id: SessionId) -> Option<FetchSession> {
        let session = self.sessions.remove(&id)?;
        for key in session.keys() {
            self.unsubscribe(key, id);
        }
        if let Some(count) = self.counts.get_mut(&session.client).filter(|_| !session.is_follower) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&session.client);
            }
        }
        Some(session)
    }

    fn subscribe(&mut self, key: PartitionKey, id: SessionId) {
        let ids = self.by_partition.entry(key).or_default();
        ids.insert(ids.partition_point(|other| *other < id), id);
    }

    fn unsubscribe(&mut self, key: PartitionKey, id: SessionId) {
        if let Some(ids) = self.by_partition.get_mut(&key) {
            if let Ok(at) = ids.binary_search(&id) {
                ids.remove(at);
            }
            if ids.is_empty() {
                self.by_partition.remove(&key);
            }
        }
    }

    pub fn get_mut(&mut self, id: SessionId) -> Option<&mut FetchSession> {
        self.sessions.get_mut(&id)
    }

    /// Finds the session of an incremental fetch and advances its epoch.
    pub fn resume(
        &mut self,
        id: SessionId,
        epoch: i32,
        uses_topic_ids: bool,
        now: Now,
    ) -> Result<&mut FetchSession, ErrorCode> {
        let session = self.sessions.get_mut(&id).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.epoch_next != epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if session.uses_topic_ids != uses_topic_ids {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        session.epoch_next = next_epoch(epoch);
        session.last_used_ms = now.mono_ms;
        Ok(session)
    }

    pub fn put(&mut self, id: SessionId, key: PartitionKey, entry: SessionEntry) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if session.put(key, entry) {
            self.subscribe(key, id);
        }
    }

    /// Handles the deletion of a topic in a session without topic ids.
    pub fn on_topic_deleted(&mut self, id: SessionId, topic: Uuid) {
        let lost = self.sessions.get_mut(&id).map(|session| session.on_topic_deleted(topic)).unwrap_or_default();
        for key in lost {
            self.unsubscribe(key, id);
        }
    }

    pub fn forget(&mut self, id: SessionId, key: PartitionKey) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.forget(key);
            self.unsubscribe(key, id);
        }
    }

    /// Marks a partition as changed, and returns the sessions that contain it.
    pub fn touch(&mut self, key: PartitionKey) -> &[SessionId] {
        let ids = self.by_partition.get(&key).map_or(&[][..], Vec::as_slice);
        for id in ids {
            if let Some(session) = self.sessions.get_mut(id) {
                session.touch(key);
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: Uuid = Uuid([1; 16]);
    const ENTRY: SessionEntry = SessionEntry {
        offset: 0,
        log_start: 0,
        bytes_max: 1,
        leader_epoch: 0,
        last_fetched_epoch: -1,
        sent_high_watermark: -1,
        sent_log_start: -1,
        sent_requested_start: -1,
    };

    #[test]
    fn clients_end_up_with_equal_parts_of_the_slots() {
        let (mut sessions, mut next_id) = (FetchSessions::new(6), 0);
        let mut open_all = |client: u64| {
            let open = |_: &i32| {
                next_id += 1;
                let session = FetchSession { client, ..FetchSession::new(false, true) };
                sessions.open(session, || next_id, Now { mono_ms: 0, wall_ms: 0 }).is_ok()
            };
            (0..10).filter(open).count()
        };
        assert_eq!([1, 2, 3, 1, 2].map(&mut open_all), [6, 3, 2, 0, 0]);
    }

    #[test]
    fn a_name_counts_as_memory_and_goes_with_its_last_partition() {
        let mut session = FetchSession::new(false, false);
        (0..2).for_each(|partition| _ = session.put(PartitionKey::new(TOPIC, partition), ENTRY));
        session.name(TOPIC, "orders");
        session.forget(PartitionKey::new(TOPIC, 0));
        assert_eq!((session.name_of(TOPIC), session.bytes()), (Some("orders"), PARTITION_BYTES + 6));
        session.forget(PartitionKey::new(TOPIC, 1));
        assert_eq!((session.names().count(), session.bytes()), (0, 0));
    }
}
