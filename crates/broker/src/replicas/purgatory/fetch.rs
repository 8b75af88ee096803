//! Delayed fetches, indexed by the sessions and partitions whose changes may complete them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::{FetchSession, FetchSessions, Isolation, Reader, SessionId};
use storage::LoadedRecords;

use crate::authorization::{Requester, Rights};
use crate::effect::ConnId;
use crate::gateway::{QuotaClient, ReplyTo};
use crate::world::World;

pub(crate) enum FetchSource {
    Session(SessionId),
    /// A request without a session.
    Own(Box<FetchSession>),
}

impl FetchSource {
    /// Returns `None` if the session was evicted.
    pub fn session<'a>(&'a self, sessions: &'a mut FetchSessions) -> Option<&'a FetchSession> {
        match self {
            FetchSource::Session(id) => sessions.get_mut(*id).map(|session| &*session),
            FetchSource::Own(session) => Some(session),
        }
    }
}

pub(crate) struct FetchWait {
    pub reply: ReplyTo,
    pub source: FetchSource,
    /// The response includes unchanged partitions. This holds for a session's first response and for sessionless
    /// fetches.
    pub is_full: bool,
    pub reader: Reader,
    pub isolation: Isolation,
    /// The consumer's rack, if it may be redirected to a replica in that rack.
    pub rack: Option<String>,
    pub min_bytes: u64,
    pub max_bytes: u32,
    pub listener: Option<usize>,
    pub deadline_ms: i64,
    /// The client to authorize on every read. It is `None` for brokers, which may read everything.
    pub requester: Option<Requester>,
    /// The client whose quota is charged, if quotas are set.
    pub client: Option<Arc<QuotaClient>>,
    /// The results of workers' reads for this fetch.
    pub loaded: BTreeMap<PartitionKey, Result<LoadedRecords, ErrorCode>>,
}

impl FetchWait {
    pub fn rights<'a>(&self, world: &World<'a>) -> Rights<'a> {
        Rights::of(world.image, world.config, self.requester.clone())
    }

    /// Returns 0 for a request without a session.
    pub fn session_id(&self) -> i32 {
        match self.source {
            FetchSource::Session(id) => id.0,
            FetchSource::Own(_) => 0,
        }
    }
}

/// Invariant: `by_session`, `by_partition` and `by_connection` refer only to existing waits.
#[derive(Default)]
pub(crate) struct FetchWaits {
    next: u64,
    waits: BTreeMap<u64, FetchWait>,
    by_session: BTreeMap<SessionId, u64>,
    by_partition: BTreeMap<PartitionKey, BTreeSet<u64>>,
    /// This has the waits with ids below `indexed_end`. Most waits end before anybody asks for a connection's, and never get here.
    by_connection: BTreeSet<(Option<ConnId>, u64)>,
    indexed_end: u64,
    deadlines: BTreeSet<(i64, u64)>,
    /// The fetches that wait for a disk read, with their original deadlines.
    cold: BTreeMap<u64, i64>,
}

impl FetchWaits {
    pub fn len(&self) -> usize {
        self.waits.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &FetchWait> {
        self.waits.values()
    }

    pub fn next_deadline(&self) -> i64 {
        self.deadlines.first().map_or(i64::MAX, |(at, _)| *at)
    }

    pub fn add(&mut self, wait: FetchWait) -> u64 {
        let id = self.next;
        self.next += 1;
        match &wait.source {
            FetchSource::Session(session) => {
                self.by_session.insert(*session, id);
            }
            FetchSource::Own(session) => {
                for key in session.keys() {
                    self.by_partition.entry(key).or_default().insert(id);
                }
            }
        }
        self.deadlines.insert((wait.deadline_ms, id));
        self.waits.insert(id, wait);
        id
    }

    /// Adds a fetch that cannot be evaluated until a disk read completes. It is due at `check_ms` instead of its deadline.
    pub fn add_cold(&mut self, wait: FetchWait, check_ms: i64) -> u64 {
        let deadline_ms = wait.deadline_ms;
        let id = self.add(FetchWait { deadline_ms: check_ms, ..wait });
        self.cold.insert(id, deadline_ms);
        id
    }

    /// Like [`FetchWaits::put_back`], with a new time at which the wait is due.
    pub fn postpone(&mut self, id: u64, wait: FetchWait, check_ms: i64) {
        self.deadlines.remove(&(wait.deadline_ms, id));
        self.deadlines.insert((check_ms, id));
        self.waits.insert(id, FetchWait { deadline_ms: check_ms, ..wait });
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut FetchWait> {
        self.waits.get_mut(&id)
    }

    pub fn is_cold(&self, id: u64) -> bool {
        self.cold.contains_key(&id)
    }

    /// Removes a fetch whose disk read has completed. Returns `None` if it was dropped meanwhile.
    pub fn warmed(&mut self, id: u64) -> Option<FetchWait> {
        let deadline_ms = self.cold.get(&id).copied()?;
        self.remove(id).map(|wait| FetchWait { deadline_ms, ..wait })
    }

    pub fn remove(&mut self, id: u64) -> Option<FetchWait> {
        let wait = self.waits.remove(&id)?;
        self.untrack(id, &wait);
        Some(wait)
    }

    /// Takes a wait out for evaluation. The caller must then call [`FetchWaits::put_back`] or [`FetchWaits::untrack`].
    pub fn take(&mut self, id: u64) -> Option<FetchWait> {
        self.waits.remove(&id)
    }

    pub fn put_back(&mut self, id: u64, wait: FetchWait) {
        self.waits.insert(id, wait);
    }

    pub fn untrack(&mut self, id: u64, wait: &FetchWait) {
        if id < self.indexed_end {
            self.by_connection.remove(&(wait.reply.to.conn(), id));
        }
        self.cold.remove(&id);
        self.deadlines.remove(&(wait.deadline_ms, id));
        match &wait.source {
            FetchSource::Session(session) => {
                if self.by_session.get(session) == Some(&id) {
                    self.by_session.remove(session);
                }
            }
            FetchSource::Own(session) => {
                for key in session.keys() {
                    if let Some(ids) = self.by_partition.get_mut(&key) {
                        ids.remove(&id);
                        if ids.is_empty() {
                            self.by_partition.remove(&key);
                        }
                    }
                }
            }
        }
    }

    pub fn of_session(&self, session: SessionId) -> Option<u64> {
        self.by_session.get(&session).copied()
    }

    /// Marks a partition as changed in the sessionless fetches that wait for it, and adds those to `touched`.
    pub fn touch(&mut self, key: PartitionKey, touched: &mut Vec<u64>) {
        let Some(ids) = self.by_partition.get(&key) else { return };
        for id in ids {
            if let Some(FetchWait { source: FetchSource::Own(session), .. }) = self.waits.get_mut(id) {
                session.touch(key);
            }
            touched.push(*id);
        }
    }

    pub fn due(&self, now: Now) -> Vec<u64> {
        self.deadlines.iter().take_while(|(at, _)| *at <= now.mono_ms).map(|(_, id)| *id).collect()
    }

    pub fn all(&self) -> Vec<u64> {
        self.waits.keys().copied().collect()
    }

    pub fn of_connection(&mut self, conn: ConnId) -> Vec<u64> {
        let new = self.waits.range(std::mem::replace(&mut self.indexed_end, self.next)..);
        self.by_connection.extend(new.map(|(id, wait)| (wait.reply.to.conn(), *id)));
        self.by_connection.range((Some(conn), 0)..=(Some(conn), u64::MAX)).map(|(_, id)| *id).collect()
    }

    pub fn check(&self) {
        let ids = self.by_session.values().chain(self.by_partition.values().flatten()).chain(self.cold.keys());
        let mut ids = ids.chain(self.by_connection.iter().map(|(_, id)| id));
        assert!(ids.all(|id| self.waits.contains_key(id)), "the indexes name only waiting fetches");
        assert_eq!(self.deadlines.len(), self.waits.len(), "each fetch has one deadline");
        let indexed = self.waits.range(..self.indexed_end).count();
        assert_eq!(self.by_connection.len(), indexed, "a closed connection finds its fetches without a scan");
    }

    /// Takes a fetch to answer it now. A fetch that waits for a disk read stays, because the read completes soon.
    pub fn remove_unless_cold(&mut self, id: u64) -> Option<FetchWait> {
        if self.is_cold(id) { None } else { self.remove(id) }
    }
}
