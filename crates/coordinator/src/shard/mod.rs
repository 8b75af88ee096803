//! One partition of `__consumer_offsets`: its groups, their offsets and the uncommitted writes.
//!
//! The shard finds, creates, converts and deletes groups. The protocol logic is in each kind's module. Only `requests`,
//! `share`, `replay` and the Describe calls in `admin` choose between kinds.

mod admin;
mod deleted_topics;
mod growth;
mod offsets;
mod positions;
mod replay;
mod requests;
mod share;
mod streams;

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::time::Now;

pub use self::admin::{GroupListing, GroupSummary};
use self::deleted_topics::TopicSweep;
pub use self::growth::{Forecast, Growth};
use crate::classic::ClassicGroup;
use crate::cluster::ClusterView;
use crate::config::GroupConfig;
use crate::consumer::RegexQuery;
use crate::context::{Context, OnCommit, Response, Sender};
use crate::events::ShardEvent;
use crate::footprint::{ChangedGroups, Charge, Measurements, NOBODY, entry_bytes, of_text};
use crate::group::Group;
use crate::machine::{Output, Shard, Ticket, Token};
use crate::offsets::{ExpiryPass, OffsetStore};
use crate::records::{Record, ReplayError};

/// Work on a group counts as at least this size.
const GROUP_BYTES: usize = 512;
/// A timer takes time in proportion to its group. After groups of this size in one tick, the others wait for a
/// millisecond, and another one for each [`PAUSE_BYTES_PER_MS`].
const TICK_BYTES: usize = 64 << 10;
const PAUSE_BYTES_PER_MS: usize = 1 << 20;

/// The work of an expiry or a sweep in a group of this size. Looking costs much less than deleting.
fn upkeep_bytes(group_bytes: usize, has_deleted: bool) -> usize {
    (group_bytes / if has_deleted { 1 } else { 8 }).max(GROUP_BYTES)
}

/// Invariant: the context's timers are exactly the groups' `wake_ms`. The groups, the offset store
/// and the context state their own invariants.
pub struct GroupShard {
    groups: BTreeMap<String, Group>,
    offsets: OffsetStore,
    cx: Context,
    retention_due_ms: i64,
    expiry: ExpiryPass,
    sweep: TopicSweep,
    /// Whether the latest step of upkeep was one of the sweep.
    has_swept: bool,
    /// The next step of upkeep waits for this write, so that a slow follower cannot make many of them commit at once.
    upkeep_write: Option<Ticket>,
    paused_until_ms: i64,
    /// The groups with a replayed change above the high watermark. Offset commits do not count.
    changed_groups: BTreeSet<String>,
    measurements: Measurements,
}

impl GroupShard {
    pub fn new(config: GroupConfig, seed: u64, now: Now) -> Self {
        Self {
            groups: BTreeMap::new(),
            offsets: OffsetStore::default(),
            cx: Context::new(config, seed),
            retention_due_ms: now.mono_ms.saturating_add(config.retention_check_ms),
            expiry: ExpiryPass::default(),
            sweep: TopicSweep::default(),
            has_swept: false,
            upkeep_write: None,
            paused_until_ms: i64::MIN,
            changed_groups: BTreeSet::new(),
            measurements: Measurements::default(),
        }
    }

    /// Called when topics are created or deleted, gain partitions or move to other racks.
    pub fn on_topics_changed(&mut self, has_new: bool, cluster: &dyn ClusterView) {
        self.cx.topics_version += 1;
        if has_new {
            self.cx.new_topics_version = cluster.version();
        }
    }

    /// Names the client of the next request.
    pub fn set_sender(&mut self, sender: Sender) {
        self.measure_changes(self.cx.sender.key);
        self.cx.sender = sender;
    }

    /// Measures the groups that have changed since the last call. Those that have grown now count for `client`.
    #[inline]
    fn measure_changes(&mut self, client: u64) {
        if self.cx.changed.is_empty() && self.offsets.changed.is_empty() {
            return;
        }
        let GroupShard { groups, offsets, cx, measurements, .. } = self;
        let of_members = cx.changed.take().into_iter().map(|(id, bytes)| {
            let is_empty = groups.get(&id).is_none_or(|group| group.is_empty());
            (id, if is_empty { ChangedGroups::LARGE } else { bytes })
        });
        for (id, bytes) in of_members.chain(offsets.changed.take()) {
            measurements.update(&id, client, bytes, || measure(&id, groups.get(&id), offsets));
        }
    }

    /// The bytes of the large writes that a client has caused and that are not committed yet.
    pub fn uncommitted_bytes_of(&self, sender: u64) -> usize {
        self.cx.uncommitted_bytes_of(sender)
    }

    /// The partitions of a client's operations at the share coordinators.
    pub fn share_load_of(&self, sender: u64) -> usize {
        self.cx.share_load.of(sender)
    }

    pub fn take_regex_queries(&mut self) -> Vec<RegexQuery> {
        std::mem::take(&mut self.cx.regex_queries)
    }

    /// `topics` is `None` if the worker has given up. The group's next heartbeat applies the result.
    pub fn on_regex_matched(&mut self, query: &RegexQuery, topics: Option<Vec<String>>) {
        if let Some(Group::Consumer(group)) = self.groups.get_mut(&query.group) {
            group.on_regex_matched(query, topics);
        }
    }

    /// The query was not run. The group's next heartbeat asks again.
    pub fn on_regex_dropped(&mut self, query: &RegexQuery) {
        if let Some(Group::Consumer(group)) = self.groups.get_mut(&query.group) {
            group.slow_regexes.remove(&query.regex);
            group.checked_topics_version = None;
        }
    }

    #[cfg(test)]
    pub(crate) fn group(&self, id: &str) -> Option<&Group> {
        self.groups.get(id)
    }

    /// Offsets always belong to a group. Without members, that is an empty classic group.
    fn ensure_group(&mut self, id: &str, now: Now) {
        if !self.groups.contains_key(id) {
            self.groups.insert(id.to_owned(), Group::Classic(Box::new(ClassicGroup::new(id, now))));
            self.cx.changed.note(id, ChangedGroups::LARGE);
        }
    }

    /// Returns all groups, ordered by type and then by id.
    fn sorted_groups(groups: &BTreeMap<String, Group>) -> Vec<(&str, &Group)> {
        let mut sorted: Vec<(&str, &Group)> = groups.iter().map(|(id, group)| (id.as_str(), group)).collect();
        sorted.sort_by_key(|(_, group)| group.type_name());
        sorted
    }

    /// Runs the action of a committed write and returns the response that waited for it.
    fn apply(&mut self, action: OnCommit, ticket: Ticket, now: Now) -> Option<(Token, Response)> {
        match action {
            OnCommit::Group { response, .. } => response,
            OnCommit::Assign { group, generation, assignments } => {
                self.cx.changed.note(&group, assignments.values().map(Vec::len).sum());
                if let Some(Group::Classic(group)) = self.groups.get_mut(&group) {
                    group.on_assignments_committed(generation, assignments, &mut self.cx, now);
                }
                None
            }
            OnCommit::PendingOffsets { group, response, .. } => {
                self.ensure_group(&group, now);
                response
            }
            OnCommit::Offsets { group, offsets, response } => {
                if self.offsets.apply(&group, offsets, ticket) {
                    self.ensure_group(&group, now);
                }
                response
            }
            OnCommit::DeleteGroup { group: id, response } => {
                // A member may have joined since the tombstones were written.
                if let Some(group) = self.groups.get_mut(&id).filter(|group| group.is_empty()) {
                    group.on_removed(&mut self.cx);
                    self.groups.remove(&id);
                }
                self.offsets.delete_group(&id, ticket);
                self.cx.changed.note(&id, ChangedGroups::LARGE);
                response
            }
        }
    }
}

/// Returns the memory of a group's members, with its entries in the shard's maps, and that of its offsets.
fn measure(id: &str, group: Option<&Group>, offsets: &OffsetStore) -> (usize, usize) {
    let Some(group) = group else { return (0, offsets.bytes_of(id, 0)) };
    let of_timer = if group.is_empty() { 0 } else { entry_bytes::<i64, String>() + of_text(id) };
    let of_entries = entry_bytes::<String, Group>() + Measurements::ENTRY_BYTES + 2 * of_text(id) + of_timer;
    (of_entries + group.bytes(), offsets.bytes_of(id, group.partition_count()))
}

/// Writes the tombstones of an empty group and its offsets. The group is removed when they are committed.
fn write_deletion(
    id: &str,
    group: &Group,
    offsets: &OffsetStore,
    response: Option<(Token, Response)>,
    cx: &mut Context,
) {
    let mut records: Vec<Record> = offsets.tombstones(id, cx);
    records.extend(group.tombstones());
    cx.write(records, OnCommit::DeleteGroup { group: id.to_owned(), response });
}

impl Shard for GroupShard {
    type Response = Response;
    type World<'a> = dyn ClusterView + 'a;
    const TOPIC: &'static str = crate::OFFSETS_TOPIC;
    const BASE_SEQUENCE: i32 = 0;
    // DIFFERS: A group coordinator of Kafka that takes over below `min.insync.replicas` answers from its high watermark, which can
    // lack acknowledged offsets. Here it answers from its whole log, which can have a commit that has timed out.
    const SERVES_UNCOMMITTED_LOG: bool = true;

    fn replay(
        &mut self,
        producer_id: Option<i64>,
        key: &[u8],
        value: Option<&[u8]>,
        now: Now,
    ) -> Result<(), ReplayError> {
        match (producer_id, value) {
            (Some(producer_id), Some(value)) => self.replay_transactional(producer_id, key, value, now),
            _ => self.replay_record(key, value, now),
        }?;
        // `on_loaded` measures all groups, so the load keeps no list of them.
        (self.cx.changed, self.offsets.changed) = Default::default();
        Ok(())
    }

    fn on_replayed(&mut self, key: &[u8], written_ms: i64) {
        let _ = self.replay_departure(key, written_ms);
    }

    fn on_uncommitted(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.changed_groups.extend(replay::changed_group(key, value).ok().flatten());
    }

    fn inherit_writes(&mut self) -> Vec<Ticket> {
        let groups = std::mem::take(&mut self.changed_groups).into_iter();
        groups.map(|group| self.cx.await_write(OnCommit::Group { group, response: None })).collect()
    }

    fn next_ticket(&self) -> Ticket {
        self.cx.next_ticket()
    }

    fn on_transaction_end(&mut self, producer_id: i64, commit: bool, before: Ticket) {
        self.offsets.end_transaction(producer_id, commit, before, &self.cx.config);
    }

    fn on_loaded(&mut self, cluster: &(dyn ClusterView + '_), now: Now) {
        // If the tombstone of a group's record follows its offsets in the log, only the offsets are left.
        for id in Vec::from_iter(self.offsets.group_ids().filter(|id| !self.groups.contains_key(*id)).cloned()) {
            self.ensure_group(&id, now);
        }
        self.cx.new_topics_version = cluster.version();
        for (id, group) in &mut self.groups {
            group.on_loaded(cluster, &mut self.cx, now);
            self.measurements.update(id, NOBODY, ChangedGroups::LARGE, || measure(id, Some(group), &self.offsets));
        }
    }

    fn on_committed(&mut self, ticket: Ticket, now: Now) {
        self.measure_changes(self.cx.sender.key);
        if let Some((writer, action)) = self.cx.take_write(ticket) {
            if let Some((token, response)) = self.apply(action, ticket, now) {
                self.cx.respond(token, response);
            }
            self.measure_changes(writer);
        }
        self.offsets.cancel_timeouts(ticket);
        self.cx.release_deferred(ticket);
    }

    fn on_refused(&mut self, ticket: Ticket, code: ErrorCode) {
        if let Some((_, action)) = self.cx.take_write(ticket) {
            self.offsets.on_refused(ticket, action, code, &mut self.cx);
        }
    }

    fn withdraw(&mut self, ticket: Ticket, _now: Now) -> bool {
        let is_commit = matches!(
            self.cx.uncommitted_write(ticket),
            Some(
                OnCommit::PendingOffsets { .. }
                    | OnCommit::Offsets { response: Some((_, Response::OffsetCommit(_))), .. }
            )
        );
        if is_commit {
            crate::offsets::fail_commit(ticket, &mut self.cx);
            self.on_refused(ticket, ErrorCode::CoordinatorNotAvailable);
        }
        is_commit
    }

    fn take_outputs(&mut self) -> Vec<Output<Response>> {
        self.cx.take_outputs()
    }

    fn take_events(&mut self) -> Vec<ShardEvent> {
        self.cx.take_events()
    }

    fn take_charges(&mut self) -> Vec<Charge> {
        // The runtime calls this after each request.
        self.set_sender(Sender::NOBODY);
        self.measurements.charges.take()
    }

    fn next_deadline(&self) -> i64 {
        self.cx.next_timer_ms().max(self.paused_until_ms).min(self.offsets.next_deadline())
    }

    /// Times out offset commits, sessions and rebalances.
    fn tick(&mut self, cluster: &(dyn ClusterView + '_), now: Now) {
        self.offsets.time_out_commits(&mut self.cx, now);
        self.offsets.continue_endings(now);
        if now.mono_ms < self.paused_until_ms {
            return;
        }
        self.set_sender(Sender::NOBODY);
        self.cx.share_load.prune();
        let mut spent = 0;
        while spent < TICK_BYTES
            && let Some(id) = self.cx.take_due_timer(now)
        {
            spent += self.measurements.bytes_of(&id).max(GROUP_BYTES);
            if let Some(group) = self.groups.get_mut(&id) {
                let members = group.member_count();
                group.on_timer(cluster, &mut self.cx, now);
                let has_lost_members = group.member_count() != members || group.is_empty();
                self.cx.changed.note(&id, if has_lost_members { ChangedGroups::LARGE } else { 1 });
            }
        }
        if spent >= TICK_BYTES {
            self.paused_until_ms = now.mono_ms + 1 + (spent / PAUSE_BYTES_PER_MS) as i64;
        }
    }

    fn upkeep_deadline(&self) -> i64 {
        match self.upkeep_write.is_some_and(|ticket| !self.cx.has_ended(ticket)) {
            true => i64::MAX,
            false => self.sweep.next_deadline().min(self.retention_due_ms),
        }
    }

    /// Removes the offsets of deleted topics, or expires old ones. The two alternate while both are due.
    fn run_upkeep(&mut self, cluster: &(dyn ClusterView + '_), now: Now) -> usize {
        self.set_sender(Sender::NOBODY);
        let first = self.cx.next_ticket();
        let expires = self.has_swept && self.retention_due_ms <= now.mono_ms;
        self.has_swept = !expires && self.sweep.next_deadline() <= now.mono_ms;
        let spent = match self.has_swept {
            true => self.sweep.step(&mut self.groups, &self.offsets, &self.measurements, &mut self.cx, now.mono_ms),
            false => self.expire_offsets(cluster, now),
        };
        self.await_upkeep_writes(first);
        spent
    }

    fn check(&self) {
        self.groups.values().for_each(|group| group.check());
        self.cx.check_timers(self.groups.iter().map(|(id, group)| (group.wake_ms(), id.as_str())));
        self.offsets.check();
        self.cx.check();
    }
}
