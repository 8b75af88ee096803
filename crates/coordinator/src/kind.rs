//! The contract that every kind of group implements. The shard and the offset store use it wherever the kind does not
//! matter. This file knows no kind.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::cluster::ClusterView;
use crate::consumer::{Refusal, refuse};
use crate::context::Context;
use crate::records::Record;

/// One run of a timer removes at most this many members. It is due again at once for the others.
pub(crate) const FENCED_MAX: usize = 1_000;

/// The sender of an OffsetCommit or a TxnOffsetCommit.
pub(crate) struct Committer<'a> {
    pub member_id: &'a str,
    pub instance: Option<&'a str>,
    /// The generation or member epoch. It is negative if the client is not a member.
    pub epoch: i32,
    /// The OffsetCommit version, or `None` for TxnOffsetCommit.
    pub version: Option<i16>,
}

impl Committer<'_> {
    /// Whether the request identifies no member.
    pub fn is_anonymous(&self) -> bool {
        self.epoch < 0 && self.member_id.is_empty() && self.instance.is_none()
    }
}

/// The time from which `offsets.retention.minutes` counts for a group's offsets.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RetentionStart {
    /// Each offset ages from its own commit.
    Commit,
    /// The offsets age from this wall-clock time, unless their commit is later.
    At(i64),
}

pub(crate) trait GroupKind {
    /// The group type as ListGroups reports it.
    fn type_name(&self) -> &'static str;
    fn protocol_type(&self) -> &str;
    fn state_name(&self) -> &'static str;
    fn member_count(&self) -> usize;
    fn has_member(&self, id: &str) -> bool;
    /// Whether a static member has this instance id.
    fn has_instance(&self, _id: &str) -> bool {
        false
    }
    /// The number of partitions that the members have, as far as the coordinator knows it. Their offsets count before they are committed.
    fn partition_count(&self) -> usize {
        0
    }
    /// An estimate of the group's memory, without its offsets.
    fn bytes(&self) -> usize;
    /// Whether the group is in its empty state. Only an empty group can be deleted.
    fn is_empty(&self) -> bool;
    /// The time for which the group's timer is set, or `i64::MAX`. See [`Context::set_timer`].
    fn wake_ms(&self) -> i64;

    /// Starts the members' sessions and the group's timer once the partition is replayed.
    fn on_loaded(&mut self, cluster: &dyn ClusterView, cx: &mut Context, now: Now);
    /// Called when the group is deleted or converted. It cancels its timer and sends the responses that it holds back.
    fn on_removed(&mut self, cx: &mut Context);
    /// Returns the tombstones that delete the group's own records. The offset store deletes the offsets.
    fn tombstones(&self) -> Vec<Record>;

    /// Checks that the sender may commit offsets for `partitions`, each a topic name, a topic id and an index.
    fn validate_offset_commit(
        &self,
        committer: &Committer<'_>,
        partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>,
    ) -> Result<(), ErrorCode>;
    /// Called when an OffsetCommit is accepted, before its records are written.
    fn on_offset_commit(&mut self, _member_id: &str, _cx: &mut Context, _now: Now) {}
    /// Checks that the sender may fetch offsets. An admin client sends no member id.
    fn validate_offset_fetch(&self, _member_id: Option<&str>, _epoch: i32) -> Result<(), ErrorCode> {
        Ok(())
    }
    /// Checks that the group's state allows OffsetDelete.
    fn validate_offset_delete(&self) -> Result<(), ErrorCode> {
        Ok(())
    }
    /// The topics that members are known to consume. Their offsets neither expire nor can be deleted.
    fn subscribed_topics(&self) -> BTreeSet<&str>;
    /// Whether members may also consume topics that [`GroupKind::subscribed_topics`] does not list.
    fn has_unknown_subscriptions(&self) -> bool {
        false
    }
    /// Returns `None` while the group's offsets cannot expire.
    fn retention_start(&self) -> Option<RetentionStart>;

    /// Asserts the group's invariants.
    fn check(&self);
}

/// The topics of all subscriptions. Most members have the same one, and comparing it is quicker than adding it.
pub(crate) fn union<'a>(subscriptions: impl Iterator<Item = &'a BTreeSet<String>>) -> BTreeSet<&'a str> {
    distinct(subscriptions).into_iter().flatten().map(String::as_str).collect()
}

/// Every change of a group takes time for each name in its distinct subscriptions.
pub(crate) fn check_subscriptions<'a>(
    others: impl Iterator<Item = &'a BTreeSet<String>>,
    new: &'a BTreeSet<String>,
) -> Result<(), Refusal> {
    const NAMES_MAX: usize = 200_000;
    let mut all = distinct(others);
    if all.insert(new) && all.into_iter().map(BTreeSet::len).sum::<usize>() > NAMES_MAX {
        let message = format!("The different subscriptions of the group may name {NAMES_MAX} topics in sum.");
        return refuse(ErrorCode::GroupMaxSizeReached, message);
    }
    Ok(())
}

/// Collecting would sort the duplicates too.
fn distinct<T: Ord>(items: impl Iterator<Item = T>) -> BTreeSet<T> {
    let mut distinct = BTreeSet::new();
    distinct.extend(items);
    distinct
}
