//! Groups of the classic protocol. Members join a generation, the leader among them computes the assignment, and the
//! coordinator distributes it.
//!
//! Start with [`ClassicGroup`], then read `join`, `sync` and `leave`.

mod group;
mod join;
mod leave;
mod records;
mod sync;

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use protocol::time::Now;
use protocol::wire::Uuid;

pub use self::group::GroupState;
pub(crate) use self::group::{ClassicGroup, MEMBERS_BYTES_MAX, Member};
pub(crate) use self::join::{JoinError, refuse_join, validate_join};
pub(crate) use self::leave::LeavingMember;
pub(crate) use self::records::parse_record;
pub(crate) use self::sync::refuse_sync;
use crate::cluster::ClusterView;
use crate::context::Context;
use crate::footprint::{allocated, of_client, of_named, of_names, of_protocols, of_small, of_texts};
use crate::kind::{Committer, GroupKind, RetentionStart};
use crate::records::Record;

/// The group type of classic groups.
pub const CLASSIC: &str = "classic";

impl ClassicGroup {
    /// Expires sessions and ends the join or sync phase if its deadline has passed.
    pub fn on_timer(&mut self, cx: &mut Context, now: Now) {
        self.wake_ms = i64::MAX;
        self.expire_members(cx, now);
        if now.mono_ms >= self.sync_end_ms {
            self.expire_sync(cx, now);
        }
        if now.mono_ms >= self.join_end_ms {
            self.expire_join(cx, now);
        }
        self.set_timer(self.next_deadline(), cx);
    }

    pub fn describe(&self) -> DescribedGroup<'static> {
        let protocol = self.protocol.clone().filter(|_| self.state == GroupState::Stable).unwrap_or_default();
        let members = self.members.iter().map(|(id, m)| DescribedGroupMember {
            member_id: id.clone().into(),
            group_instance_id: m.instance.clone().map(Into::into),
            client_id: m.client.client_id.clone().into(),
            client_host: m.client.client_host.clone().into(),
            member_metadata: m.metadata(&protocol).into(),
            member_assignment: m.assignment.clone().into(),
            ..Default::default()
        });
        DescribedGroup {
            group_id: self.id.clone().into(),
            group_state: self.state.name().into(),
            protocol_type: self.protocol_type.clone().unwrap_or_default().into(),
            members: members.collect(),
            protocol_data: protocol.into(),
            ..Default::default()
        }
    }
}

impl GroupKind for ClassicGroup {
    fn type_name(&self) -> &'static str {
        CLASSIC
    }

    fn protocol_type(&self) -> &str {
        self.protocol_type.as_deref().unwrap_or_default()
    }

    fn state_name(&self) -> &'static str {
        self.state.name()
    }

    fn has_member(&self, id: &str) -> bool {
        self.members.contains_key(id) || self.pending.contains_key(id)
    }

    fn has_instance(&self, id: &str) -> bool {
        self.static_members.contains_key(id)
    }

    fn partition_count(&self) -> usize {
        self.partitions_in(self.members.values().map(|member| &member.assignment[..]))
    }

    fn bytes(&self) -> usize {
        // The indexes of static members and of protocols repeat the names.
        let of_members = of_small(&self.members, |member| {
            let names: usize = member.protocols.iter().map(|(name, _)| name.len() + 64).sum();
            2 * of_texts([&member.instance])
                + of_client(&member.client)
                + of_protocols(&member.protocols)
                + names
                + allocated(member.assignment.len())
        });
        // A timer can end the join phase, so the set of topics is counted before it is built.
        let listed: usize =
            self.members.values().flat_map(|it| &it.protocols).map(|(_, metadata)| metadata.len()).sum();
        let next_consumed = listed + (16 * listed).min(64 * group::CONSUMED_TOPICS_MAX);
        of_members
            + of_names(&self.unsynced)
            + of_named(&self.static_members, String::len)
            + of_named(&self.pending, |_| 0)
            + self.consumed.as_ref().map_or(0, of_names).max(next_consumed * usize::from(self.has_consumer_protocol()))
            + of_texts([&self.protocol_type, &self.protocol, &self.leader])
    }

    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn is_empty(&self) -> bool {
        self.state == GroupState::Empty
    }

    fn wake_ms(&self) -> i64 {
        self.wake_ms
    }

    fn on_loaded(&mut self, _: &dyn ClusterView, cx: &mut Context, now: Now) {
        // Sessions restart here because the shard accepts no heartbeats while it loads.
        self.members.values_mut().for_each(|member| member.touch(now));
        self.set_timer(self.next_deadline(), cx);
        if std::mem::take(&mut self.rebalances_on_load) || self.members.len() > cx.config.size_max {
            self.prepare_rebalance(cx, now);
        }
    }

    /// Tells waiting members to rejoin. They then find the group that replaces this one.
    fn on_removed(&mut self, cx: &mut Context) {
        cx.cancel_timer(&self.id, &mut self.wake_ms);
        for (id, member) in self.members.iter_mut() {
            if let Some(token) = member.awaiting_join.take() {
                refuse_join(token, ErrorCode::RebalanceInProgress, id.clone(), cx);
            }
            if let Some(token) = member.awaiting_sync.take() {
                refuse_sync(token, ErrorCode::RebalanceInProgress, cx);
            }
        }
    }

    /// A group that has only offsets also needs the tombstone. Kafka's coordinator creates a classic group when it
    /// replays the offsets, and would keep that group after they are deleted.
    fn tombstones(&self) -> Vec<Record> {
        vec![records::group_record(&self.id, None)]
    }

    /// Members of the current generation may commit. Any client may commit to an empty group.
    fn validate_offset_commit(
        &self,
        committer: &Committer<'_>,
        partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>,
    ) -> Result<(), ErrorCode> {
        if committer.epoch < 0 && self.state == GroupState::Empty {
            return Ok(());
        }
        if committer.is_anonymous() {
            return Err(ErrorCode::UnknownMemberId);
        }
        // DIFFERS: A cooperative member can commit during a rebalance for the partitions that it has kept. Kafka refuses that, and
        // librdkafka answers ILLEGAL_GENERATION by dropping all its partitions, whose records are then read again.
        let refusal = match self.check_member(committer.member_id, committer.instance, committer.epoch) {
            Ok(()) if self.state == GroupState::CompletingRebalance => ErrorCode::RebalanceInProgress,
            Err(code @ ErrorCode::IllegalGeneration) if committer.epoch == self.generation - 1 => code,
            result => return result,
        };
        if self.has_kept(committer.member_id, partitions) { Ok(()) } else { Err(refusal) }
    }

    /// A commit counts as a heartbeat.
    fn on_offset_commit(&mut self, member_id: &str, cx: &mut Context, now: Now) {
        if let Some(member) = self.members.get_mut(member_id) {
            member.touch(now);
            let at_ms = member.session_end_ms;
            self.set_timer(at_ms, cx);
        }
    }

    /// The coordinator cannot tell which offsets are in use if the members are not consumers.
    fn validate_offset_delete(&self) -> Result<(), ErrorCode> {
        if self.is_empty() || self.has_consumer_protocol() { Ok(()) } else { Err(ErrorCode::NonEmptyGroup) }
    }

    fn subscribed_topics(&self) -> BTreeSet<&str> {
        self.consumed.iter().flatten().map(String::as_str).collect()
    }

    fn has_unknown_subscriptions(&self) -> bool {
        self.has_consumer_protocol() && self.consumed.is_none()
    }

    fn retention_start(&self) -> Option<RetentionStart> {
        match self.state {
            GroupState::Empty if self.protocol_type.is_some() => {
                Some(self.state_since_ms.map_or(RetentionStart::Commit, RetentionStart::At))
            }
            GroupState::Empty => Some(RetentionStart::Commit),
            GroupState::Stable => self.consumed.as_ref().map(|_| RetentionStart::Commit),
            GroupState::PreparingRebalance | GroupState::CompletingRebalance => None,
        }
    }

    fn check(&self) {
        self.check_invariants();
    }
}
