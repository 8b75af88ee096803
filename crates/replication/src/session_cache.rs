//! Decides which fetch sessions a broker keeps. The cache knows each session's owner and size, and has a handle `H` to its content.

use std::collections::BTreeMap;

use protocol::time::Now;

/// A session that is idle for this long may be evicted
/// (`min.incremental.fetch.session.eviction.ms`).
const EVICTION_MS: i64 = 120_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub i32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionOwner {
    Follower,
    /// The number identifies the client.
    Consumer(u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionSize {
    pub partitions: usize,
    pub bytes: usize,
}

struct CachedSession<H> {
    handle: H,
    owner: SessionOwner,
    size: SessionSize,
    last_used_ms: i64,
}

impl<H> CachedSession<H> {
    fn is_idle(&self, now: Now) -> bool {
        now.mono_ms - self.last_used_ms > EVICTION_MS
    }
}

/// There are at most `max.incremental.fetch.session.cache.slots` sessions. Invariant: `consumers` has the sums over `sessions`.
pub struct SessionCache<H> {
    slots_max: usize,
    sessions: BTreeMap<SessionId, CachedSession<H>>,
    /// The number and the bytes of each client's sessions.
    consumers: BTreeMap<u64, (usize, usize)>,
    consumer_bytes: usize,
    evicted: Vec<H>,
    rng: fastrand::Rng,
}

impl<H> SessionCache<H> {
    pub fn new(slots_max: usize, rng: fastrand::Rng) -> Self {
        let (sessions, consumers, evicted) = Default::default();
        Self { slots_max, sessions, consumers, consumer_bytes: 0, evicted, rng }
    }

    /// The number of sessions, and the sum of their partition counts.
    pub fn counts(&self) -> (usize, usize) {
        (self.sessions.len(), self.sessions.values().map(|session| session.size.partitions).sum())
    }

    /// The memory of the sessions of consumers.
    pub fn consumer_bytes(&self) -> usize {
        self.consumer_bytes
    }

    /// The memory of one client's sessions, and that of all consumers' sessions.
    pub fn bytes_of(&self, client: u64) -> (usize, usize) {
        (self.consumers.get(&client).map_or(0, |(_, bytes)| *bytes), self.consumer_bytes)
    }

    /// Evicts consumers' idle sessions, oldest first, until `fits` accepts the result of [`SessionCache::bytes_of`]. Returns whether
    /// it does.
    pub fn make_room(&mut self, client: u64, fits: impl Fn(usize, usize) -> bool, now: Now) -> bool {
        let has_room = |cache: &Self| {
            let (own, total) = cache.bytes_of(client);
            fits(own, total)
        };
        if has_room(self) {
            return true;
        }
        let idle =
            self.sessions.iter().filter(|(_, session)| session.owner != SessionOwner::Follower && session.is_idle(now));
        let mut idle: Vec<(i64, SessionId)> = idle.map(|(id, session)| (session.last_used_ms, *id)).collect();
        idle.sort_unstable();
        idle.into_iter().any(|(_, id)| {
            self.evict(id);
            has_room(self)
        })
    }

    /// Returns the id for a new session, and evicts another one if necessary. Returns `None` if all slots are in use.
    pub fn free_slot(&mut self, owner: SessionOwner, now: Now) -> Option<SessionId> {
        if self.sessions.len() >= self.slots_max {
            self.evict(self.victim(owner, now)?);
        }
        let mut ids = std::iter::repeat_with(|| SessionId(self.rng.i32(1..)));
        ids.find(|id| !self.sessions.contains_key(id))
    }

    /// `id` comes from [`SessionCache::free_slot`].
    pub fn insert(&mut self, id: SessionId, handle: H, owner: SessionOwner, size: SessionSize, now: Now) {
        if let SessionOwner::Consumer(client) = owner {
            self.consumers.entry(client).or_default().0 += 1;
        }
        self.sessions
            .insert(id, CachedSession { handle, owner, size: SessionSize::default(), last_used_ms: now.mono_ms });
        self.resize(id, size);
    }

    /// Returns the session's owner, or `None` if it has been closed.
    pub fn resize(&mut self, id: SessionId, size: SessionSize) -> Option<SessionOwner> {
        let session = self.sessions.get_mut(&id)?;
        let before = std::mem::replace(&mut session.size, size);
        if let SessionOwner::Consumer(client) = session.owner {
            self.consumers.entry(client).and_modify(|(_, bytes)| *bytes = *bytes + size.bytes - before.bytes);
            self.consumer_bytes = self.consumer_bytes + size.bytes - before.bytes;
        }
        Some(session.owner)
    }

    /// Rule 24: chooses the session that gives up its slot. That is an idle one or, in favour of a follower, a consumer's.
    // DIFFERS: One client can take all of Kafka's `max.incremental.fetch.session.cache.slots`. In Zwirn, a consumer gets a slot of the
    // client with the most sessions, if that has at least two more than its own client.
    fn victim(&self, new: SessionOwner, now: Now) -> Option<SessionId> {
        let oldest = |is_candidate: &dyn Fn(&CachedSession<H>) -> bool| {
            let candidates = self.sessions.iter().filter(|(_, session)| is_candidate(session));
            candidates.min_by_key(|(_, session)| session.last_used_ms).map(|(id, _)| *id)
        };
        oldest(&|session| session.is_idle(now)).or_else(|| {
            let (largest, (count, _)) = self.consumers.iter().max_by_key(|(_, (count, _))| *count)?;
            let may_evict = match new {
                SessionOwner::Follower => true,
                SessionOwner::Consumer(client) => *count > self.consumers.get(&client).map_or(1, |(own, _)| own + 1),
            };
            may_evict.then(|| oldest(&|session| session.owner == SessionOwner::Consumer(*largest)))?
        })
    }

    fn evict(&mut self, id: SessionId) {
        let handle = self.close(id);
        self.evicted.extend(handle);
    }

    /// Returns the sessions that were evicted since the last call.
    pub fn take_evicted(&mut self) -> Vec<H> {
        std::mem::take(&mut self.evicted)
    }

    pub fn close(&mut self, id: SessionId) -> Option<H> {
        if let SessionOwner::Consumer(client) = self.resize(id, SessionSize::default())?
            && let Some((count, _)) = self.consumers.get_mut(&client)
        {
            *count -= 1;
            if *count == 0 {
                self.consumers.remove(&client);
            }
        }
        self.sessions.remove(&id).map(|session| session.handle)
    }

    /// Finds the session of an incremental fetch.
    pub fn resume(&mut self, id: SessionId, now: Now) -> Option<&H> {
        let session = self.sessions.get_mut(&id)?;
        session.last_used_ms = now.mono_ms;
        Some(&session.handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_evicts_a_consumer_and_no_consumer_evicts_a_follower() {
        let (mut cache, now) = (SessionCache::new(1, fastrand::Rng::with_seed(1)), Now::default());
        let open =
            |owner| cache.free_slot(owner, now).map(|id| cache.insert(id, (), owner, SessionSize::default(), now));
        let owners = [SessionOwner::Consumer(1), SessionOwner::Follower, SessionOwner::Consumer(1)];
        assert_eq!(owners.map(open), [Some(()), Some(()), None]);
    }

    #[test]
    fn clients_end_up_with_equal_parts_of_the_slots_and_the_memory() {
        let (mut cache, now) = (SessionCache::new(6, fastrand::Rng::with_seed(1)), Now::default());
        let mut open_all = |client: u64| {
            let (owner, size) = (SessionOwner::Consumer(client), SessionSize { partitions: 1, bytes: 10 });
            (0..10)
                .filter_map(|_| cache.free_slot(owner, now).map(|id| cache.insert(id, client, owner, size, now)))
                .count()
        };
        assert_eq!([1, 2, 3, 1, 2].map(&mut open_all), [6, 3, 2, 0, 0]);
        assert_eq!([1, 2, 3].map(|client| cache.bytes_of(client)), [(20, 60); 3]);
        assert_eq!(cache.take_evicted().len(), 5);
    }
}
