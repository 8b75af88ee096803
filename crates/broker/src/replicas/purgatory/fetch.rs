//! The waiting fetches and their timers. `fetch/sessions.rs` knows which of them a partition's change concerns.
//!
//! A thread takes a fetch out to check it. If a partition changes meanwhile, that thread learns of it when it puts the fetch back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use locks::Mutex;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use replication::{Isolation, Reader};
use storage::LoadedRecords;

use crate::authorization::{Requester, Rights};
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::fair_queue::FairQueue;
use crate::gateway::{QuotaClient, ReplyTo};
use crate::memory::Charge;
use crate::replicas::FetchSource;
use crate::world::World;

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
    /// The reader has the replica id for debugging, and wants the store's answer instead of the cache's.
    pub is_check: bool,
    /// The reader keeps a copy of the log, so it needs the starts of leader epochs that compaction has hidden.
    pub needs_epochs: bool,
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
    /// This counts the bytes of `loaded` against the client.
    pub charge: Charge,
    /// The number of reads that were repeated because the log had changed meanwhile.
    pub rereads: u8,
}

impl FetchWait {
    /// Brokers have the default key.
    pub fn client_key(&self) -> ClientKey {
        self.requester.as_ref().map(Requester::client_key).unwrap_or_default()
    }

    /// Whether the fetch holds records while its client has no memory for further reads. It has to be answered, or those would wait for it.
    pub fn blocks_own_reads(&self, world: &World<'_>) -> bool {
        self.charge.bytes() > 0 && world.memory.responses().is_used_up(self.client_key(), usize::MAX)
    }

    /// Call this after each change of `loaded`.
    pub fn count_loaded(&mut self, world: &World<'_>) {
        let Some(client) = self.requester.as_ref().map(Requester::client_key) else { return };
        let bytes = self.loaded.values().flatten().map(|records| records.plan.memory()).sum();
        self.charge.set(world.memory, client, bytes);
    }

    pub fn rights<'a>(&self, world: &World<'a>) -> Rights<'a> {
        Rights::of(world.image, world.config, self.requester.clone())
    }
}

struct Entry {
    /// This is `None` while a thread has taken the fetch out.
    wait: Option<FetchWait>,
    conn: Option<ConnId>,
    due_ms: i64,
    /// The fetch waits for a disk read. Only a pause uses it.
    is_cold: bool,
    /// A partition has changed while the fetch was out.
    is_touched: bool,
    /// The fetch's position among those that wait for their check (`fetch/rechecks.rs`).
    postponed_at: Option<u64>,
}

impl Entry {
    fn awaits_change(&self) -> bool {
        !self.is_cold && self.postponed_at.is_none()
    }

    fn take(&mut self) -> Option<FetchWait> {
        self.is_touched = self.wait.is_none();
        self.wait.take()
    }
}

/// Invariant: each entry is in `cold_checks` if it is cold, in `postponed` if it is postponed, and otherwise in `deadlines`.
#[derive(Default)]
struct Registry {
    next: u64,
    entries: BTreeMap<u64, Entry>,
    /// This has the entries with ids below `indexed_end`. Most waits end before anybody asks for a connection's, and never get here.
    by_connection: BTreeSet<(Option<ConnId>, u64)>,
    indexed_end: u64,
    deadlines: BTreeSet<(i64, u64)>,
    cold_checks: BTreeSet<(i64, u64)>,
    postponed: FairQueue<ClientKey>,
}

impl Registry {
    fn timers(&mut self, is_cold: bool) -> &mut BTreeSet<(i64, u64)> {
        if is_cold { &mut self.cold_checks } else { &mut self.deadlines }
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.timers(entry.is_cold).remove(&(entry.due_ms, id));
        if let Some(position) = entry.postponed_at {
            self.postponed.remove(position, id);
        }
        if id < self.indexed_end {
            self.by_connection.remove(&(entry.conn, id));
        }
        Some(entry)
    }
}

fn first_ms(timers: &BTreeSet<(i64, u64)>) -> i64 {
    timers.first().map_or(i64::MAX, |(at_ms, _)| *at_ms)
}

pub(crate) struct FetchWaits {
    registry: Mutex<Registry>,
    /// The first of the registry's deadlines and `resume_ms`, which every turn reads.
    deadline_ms: AtomicI64,
    /// The time of the next check of a postponed fetch, or `i64::MAX` if there is none. It changes under the registry's lock.
    resume_ms: AtomicI64,
}

impl Default for FetchWaits {
    fn default() -> Self {
        FetchWaits { registry: Mutex::default(), deadline_ms: i64::MAX.into(), resume_ms: i64::MAX.into() }
    }
}

impl FetchWaits {
    pub fn len(&self) -> usize {
        self.registry.lock().entries.len()
    }

    pub fn for_each(&self, inspect: impl FnMut(&FetchWait)) {
        self.registry.lock().entries.values().filter_map(|entry| entry.wait.as_ref()).for_each(inspect);
    }

    /// Visits the fetches that wait for a change of their partitions.
    pub fn for_each_warm(&self, inspect: impl FnMut(&FetchWait)) {
        let registry = self.registry.lock();
        registry
            .entries
            .values()
            .filter(|entry| entry.awaits_change())
            .filter_map(|entry| entry.wait.as_ref())
            .for_each(inspect);
    }

    #[inline]
    pub fn next_deadline(&self) -> i64 {
        self.deadline_ms.load(Relaxed)
    }

    pub fn next_cold_check_ms(&self) -> i64 {
        first_ms(&self.registry.lock().cold_checks)
    }

    #[inline]
    fn change<R>(&self, change: impl FnOnce(&mut Registry) -> R) -> R {
        let mut registry = self.registry.lock();
        let result = change(&mut registry);
        if self.resume_ms().is_some() && registry.postponed.is_empty() {
            self.resume_ms.store(i64::MAX, Relaxed);
        }
        let deadline_ms = first_ms(&registry.deadlines).min(self.resume_ms.load(Relaxed));
        if deadline_ms != self.next_deadline() {
            self.deadline_ms.store(deadline_ms, Relaxed);
        }
        result
    }

    /// Returns the id of a new wait, which counts as taken out. A fetch that waits for a disk read is due at `cold_check_ms` instead
    /// of its deadline.
    pub fn begin(&self, wait: &FetchWait, cold_check_ms: Option<i64>) -> u64 {
        let (due_ms, is_cold) = (cold_check_ms.unwrap_or(wait.deadline_ms), cold_check_ms.is_some());
        self.change(|registry| {
            let id = registry.next;
            registry.next += 1;
            registry.timers(is_cold).insert((due_ms, id));
            let conn = wait.reply.to.conn();
            let entry = Entry { wait: None, conn, due_ms, is_cold, is_touched: false, postponed_at: None };
            registry.entries.insert(id, entry);
            id
        })
    }

    /// Takes a fetch out to check it, unless it waits for a disk or another thread has it. The caller must then call
    /// [`FetchWaits::put_back`] or [`FetchWaits::remove`].
    pub fn take(&self, id: u64) -> Option<FetchWait> {
        self.registry.lock().entries.get_mut(&id).filter(|entry| !entry.is_cold)?.take()
    }

    /// Does the same, but leaves a postponed fetch in its queue.
    pub fn take_woken(&self, id: u64) -> Option<FetchWait> {
        self.registry.lock().entries.get_mut(&id).filter(|entry| entry.awaits_change())?.take()
    }

    /// Returns whether the fetch has to be checked again.
    #[must_use]
    pub fn put_back(&self, id: u64, wait: FetchWait) -> bool {
        let mut registry = self.registry.lock();
        let entry = registry.entries.get_mut(&id).expect("only its holder ends a fetch that is out");
        entry.wait = Some(wait);
        std::mem::take(&mut entry.is_touched)
    }

    /// Ends a wait. Outside a pause, the caller must have taken the fetch out.
    pub fn remove(&self, id: u64) -> Option<FetchWait> {
        self.change(|registry| registry.remove(id))?.wait
    }

    /// Takes out a fetch that has reached its deadline. The caller must end or postpone it.
    pub fn take_due(&self, now: Now) -> Option<(u64, FetchWait)> {
        let Registry { entries, deadlines, .. } = &mut *self.registry.lock();
        let mut due = deadlines.iter().take_while(|(at_ms, _)| *at_ms <= now.mono_ms);
        due.find_map(|(_, id)| Some((*id, entries.get_mut(id)?.wait.take()?)))
    }

    /// Puts back a fetch without a check, which it gets in its client's turn. Those turns begin at `resume_ms`.
    #[cold]
    pub fn postpone(&self, id: u64, wait: FetchWait, client: ClientKey, cost: usize, resume_ms: i64) {
        self.change(|registry| {
            let entry = registry.entries.get_mut(&id).expect("only its holder ends a fetch that is out");
            (entry.wait, entry.postponed_at) = (Some(wait), Some(registry.postponed.push(id, client, cost)));
            registry.deadlines.remove(&(entry.due_ms, id));
            self.resume_ms.store(resume_ms, Relaxed);
        });
    }

    /// Returns the time at which the checks of postponed fetches go on, if there are any.
    #[inline]
    pub fn resume_ms(&self) -> Option<i64> {
        Some(self.resume_ms.load(Relaxed)).filter(|at_ms| *at_ms < i64::MAX)
    }

    pub fn resume_at(&self, at_ms: i64) {
        self.change(|_| self.resume_ms.store(at_ms, Relaxed));
    }

    /// Takes out the postponed fetch whose turn it is.
    pub fn take_postponed(&self) -> Option<(u64, FetchWait)> {
        self.change(|Registry { entries, deadlines, postponed, .. }| {
            let id = postponed.pop()?;
            let entry = entries.get_mut(&id)?;
            entry.postponed_at = None;
            deadlines.insert((entry.due_ms, id));
            Some((id, entry.take()?))
        })
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut FetchWait> {
        self.registry.get_mut().entries.get_mut(&id)?.wait.as_mut()
    }

    /// Takes a cold fetch out that is due, and sets its next check.
    pub fn take_cold(&mut self, now: Now, next_check_ms: i64) -> Option<(u64, FetchWait)> {
        let registry = self.registry.get_mut();
        let (_, id) = registry.cold_checks.first().copied().filter(|(at_ms, _)| *at_ms <= now.mono_ms)?;
        registry.cold_checks.pop_first();
        registry.cold_checks.insert((next_check_ms, id));
        let entry = registry.entries.get_mut(&id)?;
        entry.due_ms = next_check_ms;
        Some((id, entry.wait.take()?))
    }

    pub fn all(&mut self) -> Vec<u64> {
        self.registry.get_mut().entries.keys().copied().collect()
    }

    pub fn of_connection(&mut self, conn: ConnId) -> Vec<u64> {
        let Registry { next, entries, by_connection, indexed_end, .. } = self.registry.get_mut();
        let new = entries.range(std::mem::replace(indexed_end, *next)..);
        by_connection.extend(new.map(|(id, entry)| (entry.conn, *id)));
        by_connection.range((Some(conn), 0)..=(Some(conn), u64::MAX)).map(|(_, id)| *id).collect()
    }

    pub fn check(&self) {
        let Registry { entries, by_connection, indexed_end, deadlines, cold_checks, postponed, .. } =
            &*self.registry.lock();
        assert!(entries.values().all(|entry| entry.wait.is_some()), "no fetch is out during a pause");
        assert_eq!(
            deadlines.len() + cold_checks.len() + postponed.len(),
            entries.len(),
            "each fetch has a timer or a turn"
        );
        assert_eq!(self.resume_ms().is_none(), postponed.is_empty());
        assert_eq!(self.next_deadline(), first_ms(deadlines).min(self.resume_ms.load(Relaxed)));
        let indexed = entries.range(..indexed_end).count();
        assert_eq!(by_connection.len(), indexed, "a closed connection finds its fetches without a scan");
    }
}
