//! The memory of share sessions, cached share partitions and their records in flight.
//!
//! An acknowledgement can give each record a range of its own, so a fetch reserves one for each record that it hands out. A client that is
//! short of memory gets fewer records, and no acknowledgement is refused. A group's partitions count for each client that has a session in it.

use std::collections::VecDeque;

use chronicle::queues::DeadLetter;
use coordinator::share_partition::{RANGES_MAX, SharePartition};
use protocol::PartitionKey;

use super::fetch::FetchPartition;
use super::sessions::{Group, Session};
use super::{CacheKey, GroupId, Outcome, SessionRef, SharePartitions};
use crate::client_key::ClientKey;
use crate::limits::Limit;
use crate::memory::Use;
use crate::world::World;

/// The memory of a group without its name, and of a session with its member's names.
const GROUP_BYTES: usize = 3072;
const SESSION_BYTES: usize = 1536;
/// The memory of a partition in a session, which includes its entries in a waiting fetch and among the waiters.
const LISTED_BYTES: usize = 128 + size_of::<FetchPartition>();
/// The memory of a cached share partition with [`INCLUDED_RANGES`], and of each further range.
const CACHED_BYTES: usize = 2048;
const RANGE_BYTES: usize = 160;
const INCLUDED_RANGES: usize = 8;
/// A partition's own write tells for this long whether its share coordinator is crowded. After that, the latest write of any partition
/// that has met a crowded one decides, for [`CROWDED_MS`].
const OWN_WRITE_MS: i64 = 1_000;
const CROWDED_MS: i64 = 60_000;
/// A partition remembers this many of the failures that the page shows.
pub(super) const FAILURES_MAX: usize = 20;

pub(super) fn failure_bytes(failures: &VecDeque<DeadLetter>) -> usize {
    let text_bytes = |failure: &DeadLetter| failure.client.len() + failure.host.len() + failure.topic.len();
    failures.iter().map(|failure| size_of::<DeadLetter>() + text_bytes(failure)).sum()
}

/// The bytes that a client may add.
#[derive(Clone, Copy, Default)]
struct Room {
    for_ranges: usize,
    /// The client's ranges do not count against this, so that the records which it holds do not keep it from its other partitions.
    for_sessions: usize,
}

/// The remaining memory of one request. It is computed on first use, because that scans all sessions.
pub(super) struct Allowance<'a> {
    session: &'a SessionRef,
    room: Option<Room>,
}

impl Allowance<'_> {
    pub fn of(session: &SessionRef) -> Allowance<'_> {
        Allowance { session, room: None }
    }

    fn room(&mut self, shares: &SharePartitions, world: &World<'_>) -> &mut Room {
        let of_session = || shares.session(self.session).map(|session| shares.room(session.client, world));
        self.room.get_or_insert_with(|| of_session().unwrap_or_default())
    }

    /// The number of ranges that a partition may reserve.
    // DIFFERS: a Kafka leader hands out whole batches whatever their ranges may come to take. Zwirn's hands out fewer records while it or
    // the share coordinator is short of memory, and at most 20,000 of one partition.
    pub fn ranges_max(&mut self, key: CacheKey, shares: &SharePartitions, world: &World<'_>) -> usize {
        let (cached, now_ms) = (&shares.partitions[&key], world.now.mono_ms);
        let is_crowded = match cached.crowding {
            Some((at_ms, is_crowded)) if now_ms - at_ms < OWN_WRITE_MS => is_crowded,
            _ => shares.crowded_ms.is_some_and(|at_ms| now_ms - at_ms < CROWDED_MS),
        };
        let extra =
            if is_crowded { 0 } else { cached.extra_ranges + self.room(shares, world).for_ranges / RANGE_BYTES };
        RANGES_MAX.min(INCLUDED_RANGES + extra)
    }

    pub fn take_ranges(&mut self, count: usize) {
        self.room.iter_mut().for_each(|room| room.for_ranges = room.for_ranges.saturating_sub(count * RANGE_BYTES));
    }

    /// Returns whether the group may load another partition, and counts it if so.
    pub fn add_partition(&mut self, shares: &mut SharePartitions, world: &World<'_>) -> bool {
        let needed = CACHED_BYTES + shares.groups[&self.session.group].name.len();
        let bytes = &mut self.room(shares, world).for_sessions;
        let fits = bytes.checked_sub(needed).map(|left| *bytes = left).is_some();
        if !fits {
            self.report("left partitions out of a share fetch", shares);
        }
        fits
    }

    pub fn report(&self, action: &'static str, shares: &mut SharePartitions) {
        let limit = Limit::Memory(Use::SharePartitions);
        let conn = shares.session(self.session).map(|session| session.conn);
        if !matches!(shares.outcomes.last(), Some(Outcome::Limited { conn: last, .. }) if *last == conn) {
            shares.outcomes.push(Outcome::Limited { conn, action, limit });
        }
    }
}

impl Group {
    /// The memory of the group, of the selected sessions, and of the cached partitions.
    fn bytes(&self, is_selected: impl Fn(&Session) -> bool) -> usize {
        let session_bytes =
            |it: &Session| SESSION_BYTES + it.partitions.len().max(it.acquired_from.len()) * LISTED_BYTES;
        let sessions: usize = self.sessions.values().filter(|it| is_selected(it)).map(session_bytes).sum();
        let partitions = self.partitions.len() * (CACHED_BYTES + self.name.len()) + self.extra_ranges * RANGE_BYTES;
        GROUP_BYTES + self.name.len() + sessions + partitions + self.failure_bytes
    }
}

impl SharePartitions {
    pub fn memory_bytes(&self) -> usize {
        self.groups.values().map(|group| group.bytes(|_| true)).sum()
    }

    fn room(&self, client: ClientKey, world: &World<'_>) -> Room {
        let (total, is_own) = (self.memory_bytes(), |session: &Session| session.client == client);
        let (mut own, mut ranges) = (0, 0);
        for group in self.groups.values().filter(|group| group.sessions.values().any(is_own)) {
            (own, ranges) = (own + group.bytes(is_own), ranges + group.extra_ranges);
        }
        let room = |own| world.memory.room(Use::SharePartitions, total, own);
        Room { for_ranges: room(own), for_sessions: room(own - ranges * RANGE_BYTES) }
    }

    /// Whether there is room for the member's group and session, and for those of `named` that the session lacks. Each comes with
    /// whether this broker has it.
    pub fn has_memory_for(
        &self,
        (name, member): (&str, &str),
        client: ClientKey,
        named: impl Iterator<Item = (PartitionKey, bool)>,
        world: &World<'_>,
    ) -> bool {
        let group = self.group_ids.get(name).and_then(|id| self.groups.get(id));
        let session = group.and_then(|group| group.sessions.get(member));
        let new = named.filter(|(key, _)| session.is_none_or(|session| !session.partitions.contains_key(key)));
        let is_cached = |key: &PartitionKey| group.is_some_and(|group| group.partitions.contains(key));
        // A fetch in a session may carry acknowledgements, so it goes on even if its new partitions cannot be loaded yet.
        let cached_bytes = |(key, is_local): (PartitionKey, bool)| {
            if session.is_none() && is_local && !is_cached(&key) { CACHED_BYTES + name.len() } else { 0 }
        };
        let more = new.map(|partition| LISTED_BYTES + cached_bytes(partition)).sum::<usize>()
            + group.map_or(GROUP_BYTES + name.len(), |_| 0)
            + session.map_or(SESSION_BYTES, |_| 0);
        more == 0 || more <= self.room(client, world).for_sessions
    }

    /// Whether a group may load a partition with this many stored ranges. One without a session loads it for its start offset or its dead letters.
    pub(super) fn admit_stored_ranges(&mut self, id: GroupId, count: usize, world: &World<'_>) -> bool {
        let group = &self.groups[&id];
        let session = group.sessions.values().next();
        let client = session.map_or_else(ClientKey::default, |session| session.client);
        let fits =
            count <= INCLUDED_RANGES || (count - INCLUDED_RANGES) * RANGE_BYTES <= self.room(client, world).for_ranges;
        if let Some(session) = session.filter(|_| !fits) {
            let (conn, action) = (Some(session.conn), "left partitions out of a share fetch");
            self.outcomes.push(Outcome::Limited { conn, action, limit: Limit::Memory(Use::SharePartitions) });
        }
        fits
    }

    pub(super) fn note_crowding(&mut self, key: CacheKey, is_crowded: bool, world: &World<'_>) {
        self.partitions.entry(key).and_modify(|cached| cached.crowding = Some((world.now.mono_ms, is_crowded)));
        self.crowded_ms = is_crowded.then_some(world.now.mono_ms).or(self.crowded_ms);
    }

    /// Remembers a partition's latest failure. While memory is short, it has to replace older ones.
    pub(super) fn remember_failure(&mut self, key: CacheKey, failure: DeadLetter, world: &World<'_>) {
        let Some(failures) = self.partitions.get_mut(&key).map(|cached| &mut cached.failures) else { return };
        let before = failure_bytes(failures);
        let bytes_max = if world.memory.surplus() > 0 { before } else { usize::MAX };
        failures.push_back(failure);
        while failures.len() > FAILURES_MAX || failure_bytes(failures) > bytes_max {
            failures.pop_front();
        }
        failures.shrink_to_fit();
        let after = failure_bytes(failures);
        self.groups.entry(key.1).and_modify(|group| group.failure_bytes = group.failure_bytes + after - before);
    }

    pub(super) fn reserved_ranges(&self, key: CacheKey) -> usize {
        self.partitions.get(&key).and_then(|cached| cached.state()).map_or(0, SharePartition::reserved_ranges)
    }

    /// Updates the group's sum after a change of the partition.
    pub(super) fn count_ranges(&mut self, key: CacheKey) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let extra = cached.state().map_or(0, |state| state.reserved_ranges().saturating_sub(INCLUDED_RANGES));
        let before = std::mem::replace(&mut cached.extra_ranges, extra);
        if extra != before {
            self.groups.entry(key.1).and_modify(|group| group.extra_ranges = group.extra_ranges + extra - before);
        }
    }
}
