//! Streams groups (KIP-1071): the members of a Kafka Streams application send its topology and heartbeats, and the
//! coordinator assigns tasks.
//!
//! A task is one partition number of one subtopology. It has one active owner, and other processes may keep copies of
//! its state as standby tasks. The group, assignment and member epochs work as in consumer groups. A group is ready
//! once all topics of its topology exist with matching partition counts (`configure`); until then nothing is assigned.
//!
//! Start with [`group::StreamsGroup`], then `heartbeat`.

mod assignor;
mod changes;
mod configure;
mod describe;
mod fence;
mod group;
mod heartbeat;
mod reconcile;
mod replay;
mod response;
mod settings;
mod tasks;
mod topology;
mod validate;

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::OffsetCommitRequest;
use protocol::time::Now;
use protocol::wire::Uuid;

pub(crate) use self::changes::Change;
pub(crate) use self::group::StreamsGroup;
pub use self::heartbeat::{CreateInternalTopics, StreamsHeartbeat};
pub(crate) use self::replay::parse_record;
pub(crate) use self::response::bounded;
pub use self::settings::StreamsSettings;
use self::tasks::{Role, TaskId, TaskOffsets};
pub(crate) use self::validate::validate_heartbeat;
use crate::cluster::ClusterView;
use crate::context::Context;
use crate::footprint::{of_client, of_map, of_named, of_texts};
use crate::kind::{Committer, GroupKind, RetentionStart};
use crate::records::Record;

/// The group type and the protocol type of streams groups.
pub const STREAMS: &str = "streams";

impl GroupKind for StreamsGroup {
    fn type_name(&self) -> &'static str {
        STREAMS
    }

    fn protocol_type(&self) -> &str {
        STREAMS
    }

    fn state_name(&self) -> &'static str {
        let epoch = self.assignment_epoch;
        if self.members.is_empty() {
            "Empty"
        } else if self.topology.as_ref().is_none_or(|topology| topology.epoch != self.metadata.validated_topology_epoch)
        {
            "NotReady"
        } else if self.metadata.epoch > epoch {
            "Assigning"
        } else if self.members.values().all(|member| member.current.is_reconciled_to(epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    fn has_member(&self, id: &str) -> bool {
        self.members.contains_key(id)
    }

    fn has_instance(&self, id: &str) -> bool {
        self.static_members.contains_key(id)
    }

    fn bytes(&self) -> usize {
        let of_offsets = |offsets: &TaskOffsets| {
            of_map(offsets) + offsets.keys().map(|task| 32 + task.subtopology.len()).sum::<usize>()
        };
        let of_members = self.members.iter().map(|(id, member)| {
            let (info, current) = (&member.info, &member.current);
            let endpoint = info.endpoint.as_ref().map_or(0, |(host, _)| host.len());
            let of_strings =
                of_texts([&info.instance, &info.rack]) + of_client(&info.client) + info.process.len() + endpoint;
            // The index of holders has an entry of about twice the size for each task. A target counts before the member has reached it.
            let of_target = self.target.get(&**id).map_or(0, of_map);
            let of_tasks = 3 * of_target.max(of_map(&current.assigned) + of_map(&current.revoking));
            2 * id.len()
                + of_strings
                + of_named(&info.tags, String::len)
                + of_tasks
                + of_offsets(&member.task_offsets)
                + of_offsets(&member.task_end_offsets)
        });
        of_members.sum::<usize>()
            + of_map(&self.members)
            + self.metadata.assignment_configs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
            + of_texts([&self.obstacle, &self.shutdown_requester])
            + of_named(&self.target, of_map)
            + of_named(&self.static_members, String::len)
            + self.topology.as_ref().map_or(0, topology::Topology::bytes)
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

    /// Only an empty group is deleted, so no member has records. Kafka's replay requires this order.
    fn tombstones(&self) -> Vec<Record> {
        let changes = [Change::Assignment(None), Change::Group(None), Change::Topology(None)];
        changes.iter().map(|change| change.to_record(&self.id)).collect()
    }

    /// A member may commit with its current epoch. It may use an older epoch for the input of active tasks that it has
    /// owned since that epoch.
    fn validate_offset_commit(
        &self,
        committer: &Committer<'_>,
        partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>,
    ) -> Result<(), ErrorCode> {
        let Committer { member_id, epoch, version, .. } = *committer;
        if epoch < 0 && self.members.is_empty() {
            return Ok(());
        }
        let current = &self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?.current;
        if version.is_some_and(|version| version < OffsetCommitRequest::MEMBER_EPOCH_SINCE) {
            return Err(ErrorCode::UnsupportedVersion);
        }
        match epoch.cmp(&current.epoch) {
            std::cmp::Ordering::Equal => return Ok(()),
            std::cmp::Ordering::Greater => return Err(ErrorCode::StaleMemberEpoch),
            std::cmp::Ordering::Less => {}
        }
        for (topic, _, partition) in partitions {
            let subtopology = self.topology.as_ref().and_then(|topology| topology.readers.get(topic));
            let task = TaskId { subtopology: subtopology.ok_or(ErrorCode::StaleMemberEpoch)?.clone(), partition };
            let mut held = [&current.assigned, &current.revoking].into_iter().filter_map(|tasks| tasks.get(&task));
            if !held.any(|held| held.role == Role::Active && held.since_epoch <= epoch) {
                return Err(ErrorCode::StaleMemberEpoch);
            }
        }
        Ok(())
    }

    fn validate_offset_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = member_id.and_then(|id| self.members.get(id)).ok_or(ErrorCode::UnknownMemberId)?;
        if epoch == member.current.epoch { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) }
    }

    fn subscribed_topics(&self) -> BTreeSet<&str> {
        let topology = self.topology.iter().filter(|_| !self.members.is_empty());
        topology.flat_map(|topology| topology.readers.keys().map(String::as_str)).collect()
    }

    fn retention_start(&self) -> Option<RetentionStart> {
        Some(self.departure_ms.filter(|_| self.is_empty()).map_or(RetentionStart::Commit, RetentionStart::At))
    }

    fn check(&self) {
        self.check_invariants();
    }
}
