//! Incremental fetch sessions (KIP-227), and the index of the sessions and fetches that each partition's changes concern.
//!
//! Each session has its own lock. A thread may lock the index while it holds a session, and never holds the cache with either.

use std::collections::BTreeSet;
use std::sync::Arc;

use locks::{Mutex, Striped};
use metadata::config::NodeConfig;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::FetchTopic;
use protocol::{NodeId, PartitionKey};
use replication::{FetchSession, MISSING_MAX, SessionCache, SessionId, SessionOwner};
use rustc_hash::FxHashMap;
use security::Principal;

use super::session_update::{self, Membership, TopicNames};
use crate::authorization::Rights;
use crate::gateway::Context;
use crate::limits::{CLIENT_SESSION_BYTES_MAX, Limit};
use crate::memory::Use;
use crate::world::World;

pub(crate) struct CachedSession {
    id: SessionId,
    owner: SessionOwner,
    principal: Option<Arc<Principal>>,
    state: Mutex<SessionState>,
}

/// Invariant: the index lists the session under each of its partitions, until it is closed.
struct SessionState {
    session: FetchSession,
    /// The id of the fetch that waits in it.
    waiting: Option<u64>,
    is_closed: bool,
}

impl SessionState {
    /// Whether the session still belongs to the request after which it expects `next_epoch`.
    fn serves(&self, next_epoch: i32) -> bool {
        !self.is_closed && self.session.next_epoch() == next_epoch
    }
}

/// The partitions that a fetch reads.
pub(crate) enum FetchSource {
    Session {
        cached: Arc<CachedSession>,
        next_epoch: i32,
    },
    /// A request without a session.
    Own(Box<FetchSession>),
}

impl FetchSource {
    /// Returns 0 for a request without a session.
    pub fn session_id(&self) -> i32 {
        match self {
            FetchSource::Session { cached, .. } => cached.id.0,
            FetchSource::Own(_) => 0,
        }
    }

    /// Returns `None` if the session was closed, or a later request has taken it over.
    #[inline]
    pub fn inspect<R>(&self, inspect: impl FnOnce(&FetchSession) -> R) -> Option<R> {
        match self {
            FetchSource::Session { cached, next_epoch } => {
                Some(cached.state.lock()).filter(|state| state.serves(*next_epoch)).map(|state| inspect(&state.session))
            }
            FetchSource::Own(session) => Some(inspect(session)),
        }
    }

    /// Changes the session for the requests that follow, if there will be any.
    #[inline]
    pub fn update(&self, update: impl FnOnce(&mut FetchSession)) {
        if let FetchSource::Session { cached, next_epoch } = self
            && let Some(mut state) = Some(cached.state.lock()).filter(|state| state.serves(*next_epoch))
        {
            update(&mut state.session);
        }
    }
}

#[derive(Default)]
struct Watchers {
    sessions: Vec<Arc<CachedSession>>,
    /// The waiting fetches without a session.
    fetches: BTreeSet<u64>,
}

/// The waiting fetches that changes of partitions concern.
#[derive(Default)]
pub(crate) struct Wakeups {
    pub fetches: Vec<u64>,
    /// [`Sessions::touch`] reuses this memory.
    sessions: Vec<Arc<CachedSession>>,
}

/// A waiting fetch whose session has ended, and the error that it gets.
pub(crate) type Orphan = (u64, ErrorCode);

pub(crate) struct Sessions {
    cache: Mutex<SessionCache<Arc<CachedSession>>>,
    index: Striped<FxHashMap<PartitionKey, Watchers>>,
    /// The time at which the wait of each follower's latest fetch ends. With several fetchers another wait may end later, so the
    /// follower can look overdue too early, but never too late.
    fetch_ends_ms: Mutex<FxHashMap<NodeId, i64>>,
}

impl Sessions {
    pub fn new(config: &NodeConfig, rng: fastrand::Rng) -> Sessions {
        let slots_max = config.max_incremental_fetch_session_cache_slots.max(0) as usize;
        Sessions {
            cache: Mutex::new(SessionCache::new(slots_max, rng)),
            index: Striped::default(),
            fetch_ends_ms: Mutex::default(),
        }
    }

    pub fn on_follower_fetch(&self, follower: NodeId, end_ms: i64) {
        self.fetch_ends_ms.lock().insert(follower, end_ms);
    }

    pub fn fetch_end_ms(&self, follower: NodeId) -> Option<i64> {
        self.fetch_ends_ms.lock().get(&follower).copied()
    }

    /// The number of sessions, and the sum of their partition counts.
    pub fn counts(&self) -> (usize, usize) {
        self.cache.lock().counts()
    }

    pub fn consumer_bytes(&self) -> usize {
        self.cache.lock().consumer_bytes()
    }

    /// Rule 24: finds or creates the request's session and applies the request to it. The flag says whether the response is a full one.
    pub fn begin(
        &self,
        request: &FetchRequest<'_>,
        cx: &Context,
        owner: SessionOwner,
        world: &World<'_>,
        orphans: &mut Vec<Orphan>,
    ) -> Result<(FetchSource, bool), ErrorCode> {
        let by_id = cx.reply.version >= FetchTopic::TOPIC_ID_SINCE;
        let names = (!by_id).then(|| {
            let requester = cx.requester().filter(|_| owner != SessionOwner::Follower);
            TopicNames { image: world.image, rights: Rights::of(world.image, world.config, requester) }
        });
        // DIFFERS: Kafka lets any client that knows a fetch session's id continue or close it. Zwirn lets only its user.
        let find = || {
            let cached = self.cache.lock().resume(SessionId(request.session_id), world.now).cloned();
            cached
                .filter(|it| it.principal == cx.principal && (it.owner != SessionOwner::Follower || it.owner == owner))
        };
        if request.session_epoch > 0 {
            return self.resume(
                find().ok_or(ErrorCode::FetchSessionIdNotFound)?,
                request,
                names.as_ref(),
                world,
                orphans,
            );
        }
        if request.session_id != 0 && find().is_some() {
            self.close(SessionId(request.session_id), orphans);
        }
        let mut session = Box::new(FetchSession::new(by_id));
        session_update::add_partitions(&mut session, request, names.as_ref(), &mut |_, _| {});
        let is_wanted = request.session_epoch == 0 && !session.is_empty();
        Ok((if is_wanted { self.open(session, owner, cx, world, orphans) } else { FetchSource::Own(session) }, true))
    }

    fn resume(
        &self,
        cached: Arc<CachedSession>,
        request: &FetchRequest<'_>,
        names: Option<&TopicNames<'_>>,
        world: &World<'_>,
        orphans: &mut Vec<Orphan>,
    ) -> Result<(FetchSource, bool), ErrorCode> {
        let (id, by_id) = (cached.id, names.is_none());
        let mut state =
            Some(cached.state.lock()).filter(|state| !state.is_closed).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        state.session.resume(request.session_epoch, by_id)?;
        // A fetch that still waits has arrived on another connection, and its client has abandoned it.
        orphans.extend(state.waiting.take().map(|fetch| (fetch, ErrorCode::InvalidFetchSessionEpoch)));
        let before = state.session.size();
        let mut reindex = |key, membership| self.reindex(key, &cached, membership);
        session_update::apply(&mut state.session, request, names, &mut reindex);
        let (size, next_epoch) = (state.session.size(), state.session.next_epoch());
        let is_checked = cached.owner != SessionOwner::Follower && size.bytes > before.bytes;
        let is_refused = is_checked && has_too_many_missing(&state.session, world);
        drop(state);
        if size != before {
            self.cache.lock().resize(id, size);
        }
        if is_refused || (is_checked && !self.make_room(cached.owner, 0, world, orphans)) {
            self.close(id, orphans);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        if size.bytes == 0 {
            // Kafka closes an empty session, and its clients expect that.
            self.close(id, orphans);
            return Ok((FetchSource::Own(Box::new(FetchSession::new(by_id))), true));
        }
        Ok((FetchSource::Session { cached, next_epoch }, false))
    }

    fn open(
        &self,
        session: Box<FetchSession>,
        owner: SessionOwner,
        cx: &Context,
        world: &World<'_>,
        orphans: &mut Vec<Orphan>,
    ) -> FetchSource {
        let (size, next_epoch) = (session.size(), session.next_epoch());
        if owner != SessionOwner::Follower
            && (has_too_many_missing(&session, world) || !self.make_room(owner, size.bytes, world, orphans))
        {
            return FetchSource::Own(session);
        }
        let mut cache = self.cache.lock();
        let Some(id) = cache.free_slot(owner, world.now) else { return FetchSource::Own(session) };
        let state = Mutex::new(SessionState { session: *session, waiting: None, is_closed: false });
        let cached = Arc::new(CachedSession { id, owner, principal: cx.principal.clone(), state });
        cache.insert(id, cached.clone(), owner, size, world.now);
        let evicted = cache.take_evicted();
        drop(cache);
        evicted.iter().for_each(|evicted| self.retire(evicted, orphans));
        if let Some(state) = Some(cached.state.lock()).filter(|state| !state.is_closed) {
            state.session.keys().for_each(|key| self.reindex(key, &cached, Membership::Joined));
        }
        FetchSource::Session { cached, next_epoch }
    }

    /// Whether a client may keep its sessions and add `bytes`. Idle sessions of any client make room.
    fn make_room(&self, owner: SessionOwner, bytes: usize, world: &World<'_>, orphans: &mut Vec<Orphan>) -> bool {
        let SessionOwner::Consumer(client) = owner else { return true };
        let mut cache = self.cache.lock();
        let fits = cache.make_room(client, |own, total| may_add(bytes, own, total, world), world.now);
        let evicted = cache.take_evicted();
        drop(cache);
        evicted.iter().for_each(|evicted| self.retire(evicted, orphans));
        fits
    }

    fn close(&self, id: SessionId, orphans: &mut Vec<Orphan>) {
        let closed = self.cache.lock().close(id);
        closed.iter().for_each(|closed| self.retire(closed, orphans));
    }

    /// Ends a session that has left the cache.
    fn retire(&self, cached: &Arc<CachedSession>, orphans: &mut Vec<Orphan>) {
        let mut state = cached.state.lock();
        state.is_closed = true;
        state.session.keys().for_each(|key| self.reindex(key, cached, Membership::Left));
        // A fetch that still refers to the session must not keep its memory.
        state.session = FetchSession::new(true);
        orphans.extend(state.waiting.take().map(|fetch| (fetch, ErrorCode::FetchSessionIdNotFound)));
    }

    /// The limit that keeps a consumer's new session out of the cache. A consumer without a session sends full requests.
    pub fn exceeded_limit(&self, session: &FetchSession, client: u64, world: &World<'_>) -> Option<Limit> {
        if has_too_many_missing(session, world) {
            return Some(Limit::MissingPartitions(MISSING_MAX));
        }
        let (own, total) = self.cache.lock().bytes_of(client);
        (!may_add(session.bytes(), own, total, world)).then_some(Limit::Memory(Use::Sessions))
    }

    /// The id of the fetch that waits in a session.
    pub fn waiting_in(&self, id: SessionId, world: &World<'_>) -> Option<u64> {
        let cached = self.cache.lock().resume(id, world.now).cloned()?;
        cached.state.lock().waiting
    }

    fn reindex(&self, key: PartitionKey, cached: &Arc<CachedSession>, membership: Membership) {
        self.change_watchers(key, |watchers| match membership {
            Membership::Joined => watchers.sessions.push(cached.clone()),
            Membership::Left => watchers.sessions.retain(|other| !Arc::ptr_eq(other, cached)),
        });
    }

    fn change_watchers(&self, key: PartitionKey, change: impl FnOnce(&mut Watchers)) {
        let mut stripe = self.index.lock(key);
        let watchers = stripe.entry(key).or_default();
        change(watchers);
        if watchers.sessions.is_empty() && watchers.fetches.is_empty() {
            stripe.remove(&key);
        }
    }

    /// Makes changes of its partitions wake the fetch `id`. `seen` is the session's count of changes when the fetch was planned.
    /// Returns whether another thread may have changed a partition since.
    #[must_use]
    pub fn watch(&self, id: u64, source: &FetchSource, seen: u64) -> bool {
        match source {
            FetchSource::Session { cached, next_epoch } => {
                let Some(mut state) = Some(cached.state.lock()).filter(|state| state.serves(*next_epoch)) else {
                    return true;
                };
                state.waiting = Some(id);
                state.session.changes() != seen
            }
            FetchSource::Own(session) => {
                session.keys().for_each(|key| self.change_watchers(key, |watchers| _ = watchers.fetches.insert(id)));
                true
            }
        }
    }

    pub fn unwatch(&self, id: u64, source: &FetchSource) {
        match source {
            FetchSource::Session { cached, .. } => _ = cached.state.lock().waiting.take_if(|waiting| *waiting == id),
            FetchSource::Own(session) => {
                session.keys().for_each(|key| self.change_watchers(key, |watchers| _ = watchers.fetches.remove(&id)));
            }
        }
    }

    /// Marks a partition as changed in the sessions that contain it, and notes the fetches that wait for it.
    #[inline]
    pub fn touch(&self, key: PartitionKey, wakeups: &mut Wakeups) {
        if let Some(watchers) = self.index.lock(key).get(&key) {
            wakeups.sessions.extend_from_slice(&watchers.sessions);
            wakeups.fetches.extend(&watchers.fetches);
        }
        for cached in wakeups.sessions.drain(..) {
            let mut state = cached.state.lock();
            state.session.touch(key);
            wakeups.fetches.extend(state.waiting);
        }
    }
}

/// Whether a client that has `own` of the sessions' `total` bytes may keep them and add `more`. A consumer works without a session,
/// so sessions take no memory that other state is short of.
fn may_add(more: usize, own: usize, total: usize, world: &World<'_>) -> bool {
    let is_spared = own + more <= world.memory.budget().buffer() / 8 || world.memory.surplus() == 0;
    own + more <= CLIENT_SESSION_BYTES_MAX && more <= world.memory.room(Use::Sessions, total, own) && is_spared
}

fn has_too_many_missing(session: &FetchSession, world: &World<'_>) -> bool {
    session.has_too_many_missing(|key| world.image.partition(key.topic_id, key.partition).is_some())
}
