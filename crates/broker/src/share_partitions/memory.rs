//! The memory of share sessions, cached share partitions and their records in flight.
//!
//! A group may hold four times what remains free, and all groups of a client 16 times. A group's partitions count for each client
//! that has a session in it. A client with little memory has a reserve beyond the limit.

use std::collections::VecDeque;

use chronicle::queues::DeadLetter;
use coordinator::share_partition::SharePartition;
use protocol::PartitionKey;

use super::fetch::FetchPartition;
use super::sessions::{Group, Session};
use super::{CacheKey, GroupId, Outcome, SessionRef, SharePartitions};
use crate::limits::{ClientKey, Limit};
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
/// Every write takes time for all ranges of its partition. This is twice the most locks that a group can configure.
const RANGES_MAX: usize = 20_000;
/// A partition remembers this many of the failures that the page shows.
pub(super) const FAILURES_MAX: usize = 20;
/// Nothing refuses a failure, so all partitions' failures together grow only to this fraction of the share.
const FAILURES_SHARE_DIVISOR: usize = 8;

fn failure_bytes(failures: &VecDeque<DeadLetter>) -> usize {
    let text_bytes = |failure: &DeadLetter| failure.client.len() + failure.host.len() + failure.topic.len();
    failures.iter().map(|failure| size_of::<DeadLetter>() + text_bytes(failure)).sum()
}

/// The remaining memory budget of one request. It is computed on first use, because that scans all sessions.
pub(super) struct Allowance<'a> {
    session: &'a SessionRef,
    bytes: Option<usize>,
}

impl Allowance<'_> {
    pub fn of(session: &SessionRef) -> Allowance<'_> {
        Allowance { session, bytes: None }
    }

    fn bytes(&mut self, shares: &SharePartitions, world: &World<'_>) -> &mut usize {
        self.bytes.get_or_insert_with(|| {
            let (group, limit) = (shares.groups.get(&self.session.group), world.memory.limit(Use::SharePartitions));
            shares.session(self.session).map_or(0, |session| shares.room(group, session.client, limit))
        })
    }

    /// The number of ranges that a partition may have.
    pub fn ranges_max(&mut self, key: CacheKey, shares: &SharePartitions, world: &World<'_>) -> usize {
        let extra = shares.partitions.get(&key).map_or(0, |cached| cached.extra_ranges);
        RANGES_MAX.min(INCLUDED_RANGES + extra + *self.bytes(shares, world) / RANGE_BYTES)
    }

    pub fn take_ranges(&mut self, count: usize) {
        self.bytes = self.bytes.map(|bytes| bytes.saturating_sub(count * RANGE_BYTES));
    }

    /// Returns whether a partition may add `count` ranges, and counts them if so.
    pub fn add_ranges(&mut self, key: CacheKey, count: usize, shares: &mut SharePartitions, world: &World<'_>) -> bool {
        let after = shares.range_count(key) + count;
        let fits = count == 0 || after <= INCLUDED_RANGES || after <= self.ranges_max(key, shares, world);
        if fits {
            self.take_ranges(count)
        } else {
            self.report("refused acknowledgements", shares, world)
        }
        fits
    }

    /// Returns whether the group may load another partition, and counts it if so.
    pub fn add_partition(&mut self, shares: &mut SharePartitions, world: &World<'_>) -> bool {
        let needed = CACHED_BYTES + shares.groups[&self.session.group].name.len();
        let bytes = self.bytes(shares, world);
        let fits = bytes.checked_sub(needed).map(|left| *bytes = left).is_some();
        if !fits {
            self.report("left partitions out of a share fetch", shares, world);
        }
        fits
    }

    pub fn report(&self, action: &'static str, shares: &mut SharePartitions, world: &World<'_>) {
        let limit = Limit::SharePartitions(world.memory.limit(Use::SharePartitions));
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

    /// Returns the bytes that a client may add to a group.
    fn room(&self, group: Option<&Group>, client: ClientKey, limit: usize) -> usize {
        let (total, is_own) = (self.memory_bytes(), |session: &Session| session.client == client);
        let own_groups = self.groups.values().filter(|group| group.sessions.values().any(is_own));
        let own: usize = own_groups.map(|group| group.bytes(is_own)).sum();
        let room = |held: usize, factor: usize| {
            limit.saturating_sub(total).saturating_mul(factor).saturating_sub(held) / (factor + 1)
        };
        let reserve = (limit / 16).saturating_sub(own).min((limit + limit / 2).saturating_sub(total));
        room(group.map_or(0, |group| group.bytes(|_| true)), 4).min(room(own, 16)).max(reserve)
    }

    /// Whether `limit` has room for the member's group and session, and for those of `named` that the session lacks. Each comes with
    /// whether this broker has it.
    pub fn has_memory_for(
        &self,
        (name, member): (&str, &str),
        client: ClientKey,
        named: impl Iterator<Item = (PartitionKey, bool)>,
        limit: usize,
    ) -> bool {
        let group = self.group_ids.get(name).and_then(|id| self.groups.get(id));
        let session = group.and_then(|group| group.sessions.get(member));
        let new = named.filter(|(key, _)| session.is_none_or(|session| !session.partitions.contains_key(key)));
        let is_cached = |key: &PartitionKey| group.is_some_and(|group| group.partitions.contains(key));
        let cached_bytes = |(key, is_local): (PartitionKey, bool)| {
            if is_local && !is_cached(&key) { CACHED_BYTES + name.len() } else { 0 }
        };
        let more = new.map(|partition| LISTED_BYTES + cached_bytes(partition)).sum::<usize>()
            + group.map_or(GROUP_BYTES + name.len(), |_| 0)
            + session.map_or(SESSION_BYTES, |_| 0);
        more == 0 || more <= self.room(group, client, limit)
    }

    /// Whether a group may load a partition with this many stored ranges. One without a session loads it for its start offset or its dead letters.
    pub(super) fn admit_stored_ranges(&mut self, id: GroupId, count: usize, world: &World<'_>) -> bool {
        let group = &self.groups[&id];
        let session = group.sessions.values().next();
        let client = session.map_or_else(ClientKey::default, |session| session.client);
        let limit = world.memory.limit(Use::SharePartitions);
        let fits = count <= INCLUDED_RANGES
            || (count - INCLUDED_RANGES) * RANGE_BYTES <= self.room(Some(group), client, limit);
        if let Some(session) = session.filter(|_| !fits) {
            let (conn, action) = (Some(session.conn), "left partitions out of a share fetch");
            self.outcomes.push(Outcome::Limited { conn, action, limit: Limit::SharePartitions(limit) });
        }
        fits
    }

    /// Remembers a partition's latest failure. Once the failures have used up their memory, it has to replace older ones.
    pub(super) fn remember_failure(&mut self, key: CacheKey, failure: DeadLetter, world: &World<'_>) {
        let Some(failures) = self.partitions.get_mut(&key).map(|cached| &mut cached.failures) else { return };
        let limit = world.memory.limit(Use::SharePartitions) / FAILURES_SHARE_DIVISOR;
        let before = failure_bytes(failures);
        let bytes_max = before + limit.saturating_sub(self.failure_bytes);
        failures.push_back(failure);
        while failures.len() > FAILURES_MAX || failure_bytes(failures) > bytes_max {
            failures.pop_front();
        }
        failures.shrink_to_fit();
        let after = failure_bytes(failures);
        self.count_failures(key.1, before, after);
    }

    pub(super) fn forget_failures(&mut self, group: GroupId, failures: &VecDeque<DeadLetter>) {
        self.count_failures(group, failure_bytes(failures), 0);
    }

    fn count_failures(&mut self, group: GroupId, before: usize, after: usize) {
        self.failure_bytes = self.failure_bytes + after - before;
        self.groups.entry(group).and_modify(|group| group.failure_bytes = group.failure_bytes + after - before);
    }

    pub(super) fn range_count(&self, key: CacheKey) -> usize {
        self.partitions.get(&key).and_then(|cached| cached.state()).map_or(0, SharePartition::range_count)
    }

    /// Updates the group's sum after a change of the partition.
    pub(super) fn count_ranges(&mut self, key: CacheKey) {
        let Some(cached) = self.partitions.get_mut(&key) else { return };
        let extra = cached.state().map_or(0, |state| state.range_count().saturating_sub(INCLUDED_RANGES));
        let before = std::mem::replace(&mut cached.extra_ranges, extra);
        if extra != before {
            self.groups.entry(key.1).and_modify(|group| group.extra_ranges = group.extra_ranges + extra - before);
        }
    }
}
