//! The offset requests. The group decides whether a request is allowed, and the offset store carries it out.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::{OffsetCommitRequest, OffsetDeleteRequest, TxnOffsetCommitRequest};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::{GroupShard, TICK_BYTES, upkeep_bytes, write_deletion};
use crate::cluster::ClusterView;
use crate::context::OnCommit;
use crate::group::Group;
use crate::machine::{Ticket, Token, VerificationGuard};
use crate::offsets::{self, DeletedTopics, OffsetTopic, OffsetView};

impl GroupShard {
    pub fn set_offsets_retention(&mut self, retention_ms: i64) {
        self.cx.config.retention_ms = retention_ms;
    }

    /// Handles OffsetCommit. `topics` has one entry for each topic of the request.
    pub fn commit_offsets(
        &mut self,
        request: &OffsetCommitRequest<'_>,
        version: i16,
        topics: &[OffsetTopic],
        token: Token,
        now: Now,
    ) {
        let group = self.groups.get_mut(request.group_id.as_ref()).map(|group| &mut **group);
        self.offsets.commit(request, version, topics, group, token, &mut self.cx, now);
    }

    /// Handles a TxnOffsetCommit of the given version, whose topics have names. `topic_of` returns the topic id of a
    /// partition, or the error to report for it.
    pub fn commit_in_transaction(
        &mut self,
        request: (&TxnOffsetCommitRequest<'_>, i16),
        topic_of: &dyn Fn(&str, i32) -> Result<Uuid, ErrorCode>,
        guard: VerificationGuard,
        token: Token,
        now: Now,
    ) {
        let group = self.groups.get(request.0.group_id.as_ref()).map(|group| &**group);
        self.offsets.commit_in_transaction(request, topic_of, group, guard, token, &mut self.cx, now);
    }

    /// Checks that a member may fetch the group's offsets in this epoch. An admin client sends no member id.
    pub fn check_fetch(&self, group: &str, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        self.groups.get(group).map_or(Ok(()), |group| group.validate_offset_fetch(member_id, epoch))
    }

    pub fn offset(&self, group: &str, topic: &str, partition: i32) -> Option<OffsetView<'_>> {
        self.offsets.get(group, topic, partition).filter(|offset| !self.sweep.removes(topic, offset))
    }

    /// Returns all offsets of a group, ordered by topic and partition.
    pub fn offsets_of(&self, group: &str) -> impl Iterator<Item = (&str, i32, OffsetView<'_>)> + use<'_> {
        self.offsets.all_of(group).filter(|(topic, _, offset)| !self.sweep.removes(topic, offset))
    }

    /// The number of committed offsets of all groups.
    pub fn offset_count(&self) -> usize {
        self.offsets.count()
    }

    /// Whether an open transaction may still change this offset.
    pub fn is_unstable(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.offsets.is_pending(group, topic, partition) && !self.cx.config.planted.return_unstable_offsets.is_on()
    }

    /// The number of a group's committed and pending offsets, which is the work of [`GroupShard::offsets_of`].
    pub fn stored_offset_count(&self, group: &str) -> usize {
        self.offsets.stored_count(group)
    }

    /// The number of a partition's offsets in open transactions, except those that this producer's next one replaces.
    pub fn open_offset_count(&self, producer_id: i64, group: &str, partition: (&str, i32)) -> usize {
        self.offsets.open_count(producer_id, group, partition, &self.cx)
    }

    /// The number of a group's offsets in open transactions, and in ended ones that have not moved yet.
    pub fn pending_offset_count(&self, group: &str) -> usize {
        self.offsets.pending_count(group)
    }

    /// Handles OffsetDelete (KIP-496). `refused` returns the error for a partition that is unknown or not authorized.
    pub fn delete_offsets(
        &mut self,
        request: &OffsetDeleteRequest<'_>,
        refused: &dyn Fn(&str, i32) -> Option<ErrorCode>,
        token: Token,
    ) {
        let group = self.groups.get(request.group_id.as_ref()).map(|group| &**group);
        self.offsets.delete(request, refused, group, token, &mut self.cx);
    }

    /// Deletes the offsets of deleted topics, including those of open transactions and of share groups.
    pub fn on_topics_deleted(&mut self, topics: &BTreeMap<String, Uuid>) {
        let topics = DeletedTopics { names: topics.keys().cloned().collect(), ids: topics.values().copied().collect() };
        // A group exists only once its first offsets are committed, and the pass may have ended by then.
        let first = self.cx.next_ticket();
        let writers = self.cx.uncommitted_writes().map(OnCommit::group);
        for id in BTreeSet::from_iter(writers.filter(|id| !self.has_group(id)).map(str::to_owned)) {
            self.offsets.delete_topics(&id, &topics, &mut self.cx);
        }
        self.await_upkeep_writes(first);
        self.sweep.add(topics);
    }

    /// Makes the share groups forget the topics that were deleted before the shard had loaded. Offsets expire by themselves.
    pub fn forget_deleted_topics(&mut self, was_deleted: impl Fn(Uuid) -> bool) {
        let of_group = |group: &Group| if let Group::Share(group) = group { group.topic_ids() } else { Vec::new() };
        let mut ids: BTreeSet<Uuid> = self.groups.values().flat_map(of_group).collect();
        ids.retain(|id| was_deleted(*id));
        self.sweep.add(DeletedTopics { names: BTreeSet::new(), ids });
    }

    /// The next step of upkeep waits for the writes from `first` on.
    pub(super) fn await_upkeep_writes(&mut self, first: Ticket) {
        let next = self.cx.next_ticket();
        self.upkeep_write = (next != first).then(|| Ticket(next.0 - 1)).or(self.upkeep_write);
    }

    pub fn overdue_offset_bytes(&self) -> usize {
        self.expiry.overdue_bytes()
    }

    /// Frees memory by expiring the oldest of the offsets that have stayed beyond `offsets.retention.minutes`.
    pub fn shed_overdue_offsets(&mut self, now: Now) {
        if self.expiry.shed() {
            self.retention_due_ms = now.mono_ms;
        }
    }

    /// Deletes the offsets that are past their retention. An empty group is deleted together with its last offsets.
    /// Returns its work in bytes. The next call continues if that reaches [`TICK_BYTES`].
    pub(super) fn expire_offsets(&mut self, cluster: &dyn ClusterView, now: Now) -> usize {
        let (from, mut spent) = (std::mem::take(&mut self.expiry.next_group), 0);
        for (id, group) in self.groups.range(from..) {
            if spent >= TICK_BYTES {
                self.expiry.next_group.clone_from(id);
                return spent;
            }
            let bytes = self.measurements.bytes_of(id);
            spent += upkeep_bytes(bytes, false);
            // An uncommitted write may renew or delete a group's offsets, so that group waits for the next check.
            if self.cx.writes_of(id).next().is_some() {
                continue;
            }
            if self.offsets.add_topic_ids(id, cluster, &mut self.cx) {
                spent += upkeep_bytes(bytes, true);
                continue;
            }
            let (retention_ms, of_group) = (self.cx.config.retention_ms, (id.as_str(), &**group as _, bytes));
            let Some(expired) = self.expiry.expired(of_group, &self.offsets, cluster, retention_ms, now.wall_ms) else {
                continue;
            };
            spent += if expired.is_empty() { 0 } else { upkeep_bytes(bytes, true) };
            let all = self.offsets.of_group(id).count();
            if expired.len() == all && group.is_empty() && !self.offsets.has_pending(id) {
                tracing::info!(
                    group = id,
                    offsets = all,
                    "group is deleted: its offsets are older than offsets.retention.minutes"
                );
                write_deletion(id, group, &self.offsets, None, &mut self.cx);
            } else {
                offsets::write_tombstones(id.to_owned(), expired, &mut self.cx);
            }
        }
        self.expiry = self.expiry.next();
        self.retention_due_ms = now.mono_ms.saturating_add(self.cx.config.retention_check_ms);
        spent
    }
}
