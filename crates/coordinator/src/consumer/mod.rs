//! Groups of the consumer protocol (KIP-848): members send heartbeats, and the coordinator assigns partitions.
//!
//! A group has three kinds of epoch. The *group epoch* increases whenever the group needs a new assignment. The
//! *assignment epoch* is the group epoch for which the target assignment was computed. A *member epoch* is the
//! assignment epoch that a member has reached. To advance, a member revokes the partitions that are no longer in its
//! target (`reconcile`). A partition moves to its next owner only after the previous owner has confirmed the
//! revocation.
//!
//! Start with [`group::ConsumerGroup`], then `heartbeat`.

mod changes;
mod classic_members;
mod describe;
mod fence;
mod group;
mod heartbeat;
mod migrate;
mod reconcile;
mod regex;
mod replay;
mod resolve;
mod subscriptions;

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::OffsetCommitRequest;
use protocol::time::Now;
use protocol::wire::Uuid;

use self::changes::Changes;
pub(crate) use self::changes::{Change, partitions_of};
pub(crate) use self::group::ConsumerGroup;
pub use self::group::{ConsumerGroupState, Partitions};
pub(crate) use self::heartbeat::{NO_PARTITIONS, Refusal, refuse, validate_heartbeat};
#[cfg(test)]
pub(crate) use self::migrate::assignment_bytes;
pub use self::regex::Pattern;
pub(crate) use self::replay::parse_record;
pub use self::resolve::RegexQuery;
use self::resolve::SlowRegex;
use crate::cluster::ClusterView;
use crate::context::Context;
use crate::embedded_protocol::CONSUMER_PROTOCOL;
use crate::footprint::{of_client, of_named, of_names, of_nested, of_protocols, of_set, of_small, of_text, of_texts};
use crate::kind::{Committer, GroupKind, RetentionStart, union};
use crate::records::Record;
use crate::small_map::SmallMap;

/// The group type of consumer groups.
pub const CONSUMER: &str = "consumer";
/// The least that a partition takes in a target, in a current assignment and in the index of owners.
const PARTITION_BYTES: usize = 32;

/// The memory of a member's partitions of one topic, in its current assignment and in the index of owners.
fn of_owned(partitions: usize) -> usize {
    2 * size_of::<(Uuid, SmallMap<i32, i32>)>()
        + SmallMap::<i32, i32>::bytes_for(partitions)
        + SmallMap::<i32, usize>::bytes_for(partitions)
}

impl GroupKind for ConsumerGroup {
    fn type_name(&self) -> &'static str {
        CONSUMER
    }

    fn protocol_type(&self) -> &str {
        CONSUMER_PROTOCOL
    }

    fn state_name(&self) -> &'static str {
        self.state().name()
    }

    fn has_member(&self, id: &str) -> bool {
        self.members.contains_key(id)
    }

    fn has_instance(&self, id: &str) -> bool {
        self.static_members.contains_key(id)
    }

    fn partition_count(&self) -> usize {
        self.partition_count
    }

    fn bytes(&self) -> usize {
        let of_partitions = self.members.iter().map(|(id, member)| {
            let owned = member.current.assigned.values().chain(member.current.revoking.values());
            // A target counts before the member has reached it. The index of owners has one more copy of the member's id.
            let target = self.target.get(id).into_iter().flatten().map(|(_, partitions)| of_owned(partitions.len()));
            owned.map(|owned| of_owned(owned.len())).sum::<usize>().max(target.sum()) + 48 + of_text(id)
        });
        let of_partitions = of_partitions.sum::<usize>() + of_small(&self.target, |target| of_nested(target, of_set));
        let of_members = of_small(&self.members, |member| {
            let info = &member.info;
            let of_classic = info.classic.as_ref().map_or(0, |classic| of_protocols(&classic.protocols));
            let of_strings = of_text(&info.regex) + of_texts([&info.instance, &info.rack]) + of_client(&info.client);
            of_classic + of_strings + of_names(&info.topics)
        });
        of_members
            + of_partitions.max(self.partition_count * PARTITION_BYTES)
            + of_named(&self.static_members, String::len)
            + of_named(&self.regexes, |regex| of_names(&regex.topics))
            + of_named(&self.slow_regexes, SlowRegex::bytes)
    }

    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    fn wake_ms(&self) -> i64 {
        self.wake_ms
    }

    fn on_loaded(&mut self, cluster: &dyn ClusterView, cx: &mut Context, now: Now) {
        self.finish_replay(cluster, now);
        self.set_timer(self.next_deadline(), cx);
    }

    fn on_removed(&mut self, cx: &mut Context) {
        cx.cancel_timer(&self.id, &mut self.wake_ms);
    }

    fn tombstones(&self) -> Vec<Record> {
        let mut changes = Changes::new(&self.id);
        changes.tombstones(self);
        changes.records
    }

    /// A member may commit with its current epoch. It may use an older epoch for partitions that it has owned since
    /// that epoch (KIP-1251).
    fn validate_offset_commit(
        &self,
        committer: &Committer<'_>,
        partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>,
    ) -> Result<(), ErrorCode> {
        let Committer { member_id, epoch, version, .. } = *committer;
        if epoch < 0 && self.members.is_empty() {
            return Ok(());
        }
        let member = self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?;
        let is_classic = member.info.classic.is_some();
        if !is_classic && version.is_some_and(|version| version < OffsetCommitRequest::MEMBER_EPOCH_SINCE) {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let stale = if is_classic { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch };
        match epoch.cmp(&member.current.epoch) {
            std::cmp::Ordering::Equal => return Ok(()),
            std::cmp::Ordering::Greater => return Err(stale),
            std::cmp::Ordering::Less => {}
        }
        for (_, topic, partition) in partitions {
            if member.current.epoch_of(topic, partition).is_none_or(|since| epoch < since) {
                return Err(stale);
            }
        }
        Ok(())
    }

    fn validate_offset_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = member_id.and_then(|id| self.members.get(id)).ok_or(ErrorCode::UnknownMemberId)?;
        match member.info.classic {
            _ if epoch == member.current.epoch => Ok(()),
            Some(_) => Err(ErrorCode::IllegalGeneration),
            None => Err(ErrorCode::StaleMemberEpoch),
        }
    }

    fn subscribed_topics(&self) -> BTreeSet<&str> {
        let infos = || self.members.values().map(|member| &member.info);
        let regexes = BTreeSet::from_iter(infos().map(|info| &info.regex));
        let matched = regexes.into_iter().filter_map(|regex| Some(&self.regexes.get(regex)?.topics));
        union(infos().map(|info| &info.topics).chain(matched))
    }

    fn retention_start(&self) -> Option<RetentionStart> {
        Some(self.departure_ms.filter(|_| self.is_empty()).map_or(RetentionStart::Commit, RetentionStart::At))
    }

    fn check(&self) {
        self.check_invariants();
    }
}
