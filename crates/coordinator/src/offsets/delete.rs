//! Deletes offsets: on request, after `offsets.retention.minutes`, and together with their topic or group.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use protocol::messages::{OffsetDeleteRequest, OffsetDeleteResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::committed::offset_record;
use super::{CommittedOffset, OffsetStore, TopicPartition, offsets_in, uncommitted_of};
use crate::config::GroupConfig;
use crate::context::{Context, OnCommit, Response};
use crate::events::{ShardEvent, topic_names};
use crate::kind::{GroupKind, RetentionStart};
use crate::machine::{Ticket, Token};
use crate::records::Record;

impl OffsetStore {
    /// Handles OffsetDelete. The offsets of topics that the group consumes are kept.
    pub fn delete(
        &self,
        request: &OffsetDeleteRequest<'_>,
        refused: &dyn Fn(&str, i32) -> Option<ErrorCode>,
        group: Option<&dyn GroupKind>,
        token: Token,
        cx: &mut Context,
    ) {
        let group = group.ok_or(ErrorCode::GroupIdNotFound);
        let group = match group.and_then(|group| group.validate_offset_delete().map(|()| group)) {
            Ok(group) => group,
            Err(code) => {
                let response = OffsetDeleteResponse { error_code: code.into(), ..Default::default() };
                return cx.respond_when_committed(&request.group_id, token, Response::OffsetDelete(response));
            }
        };
        let group_id = request.group_id.clone().into_owned();
        let consumed = group.subscribed_topics();
        let mut existing = self.partitions_to_delete(&group_id, cx);
        let mut records = Vec::new();
        let mut offsets = Vec::new();
        let mut response = OffsetDeleteResponse::default();
        for topic in &request.topics {
            let name = topic.name.clone().into_owned();
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for p in &topic.partitions {
                let code = match refused(&name, p.partition_index) {
                    Some(code) => code,
                    None if group.has_unknown_subscriptions() || consumed.contains(name.as_str()) => {
                        ErrorCode::GroupSubscribedToTopic
                    }
                    None => ErrorCode::None,
                };
                let error_code = code.into();
                partitions.push(OffsetDeleteResponsePartition { partition_index: p.partition_index, error_code });
                if code == ErrorCode::None && existing.remove(&(name.clone(), p.partition_index)) {
                    records.push(offset_record(&group_id, &name, p.partition_index, None));
                    offsets.push((name.clone(), p.partition_index, None));
                }
            }
            response.topics.push(OffsetDeleteResponseTopic { name: name.into(), partitions });
        }
        let response = Response::OffsetDelete(response);
        match records.is_empty() {
            true => cx.respond_when_committed(&group_id, token, response),
            false => {
                cx.write(records, OnCommit::Offsets { group: group_id, offsets, response: Some((token, response)) })
            }
        }
    }

    /// Returns the partitions for which a group has or will have an offset. A deletion must include uncommitted and
    /// pending offsets, or they would reappear.
    fn partitions_to_delete(&self, id: &str, cx: &Context) -> BTreeSet<TopicPartition> {
        let mut partitions = self.pending.partitions_of(id);
        partitions.extend(self.of_group(id).map(|(topic, partition, _)| (topic.to_owned(), partition)));
        partitions.extend(uncommitted_of(id, cx));
        partitions
    }

    /// Returns the tombstones for all offsets of a group.
    pub fn tombstones(&self, id: &str, cx: &Context) -> Vec<Record> {
        let partitions = self.partitions_to_delete(id, cx).into_iter();
        partitions.map(|(topic, partition)| offset_record(id, &topic, partition, None)).collect()
    }

    /// Called when the write `written`, which deletes a group, is committed.
    pub fn delete_group(&mut self, id: &str, written: Ticket) {
        self.committed.remove(id);
        self.pending.delete_group(id, written);
    }

    /// Returns the partitions whose offsets are past their retention, except for topics that the group consumes.
    /// Returns `None` if the group's state does not allow expiry.
    pub fn expired(
        &self,
        id: &str,
        group: &dyn GroupKind,
        config: &GroupConfig,
        now: Now,
    ) -> Option<Vec<TopicPartition>> {
        let start = group.retention_start()?;
        let is_old = |offset: &CommittedOffset| match (offset.expire_timestamp, start) {
            (Some(at_ms), _) => now.wall_ms >= at_ms,
            (None, RetentionStart::At(since_ms)) => now.wall_ms.saturating_sub(since_ms) >= config.retention_ms,
            (None, RetentionStart::Commit) => {
                now.wall_ms.saturating_sub(offset.commit_timestamp) >= config.retention_ms
            }
        };
        let consumed = group.subscribed_topics();
        let expired = self.of_group(id).filter(|(topic, partition, offset)| {
            is_old(offset) && !consumed.contains(*topic) && !self.pending.has(id, topic, *partition)
        });
        Some(expired.map(|(topic, partition, _)| (topic.to_owned(), partition)).collect())
    }

    pub fn delete_topics(&self, topics: &BTreeMap<String, Uuid>, cx: &mut Context) {
        let mut deleted: BTreeMap<String, BTreeSet<TopicPartition>> = BTreeMap::new();
        let committed = self.committed.iter().flat_map(|(group, offsets)| {
            topics.keys().flat_map(move |topic| {
                offsets.of_topic(topic).map(move |(p, offset)| (group.as_str(), (topic.clone(), p), offset))
            })
        });
        for (group, partition, offset) in
            committed.chain(self.pending.iter()).chain(offsets_in(cx.uncommitted_writes()))
        {
            if topics.get(&partition.0).is_some_and(|id| offset.is_of(*id)) {
                deleted.entry(group.to_owned()).or_default().insert(partition);
            }
        }
        for (group, partitions) in deleted {
            cx.report(ShardEvent::OffsetsDropped { group: group.clone(), topics: topic_names(&partitions) });
            write_tombstones(group, partitions.into_iter().collect(), cx);
        }
    }
}

pub(crate) fn write_tombstones(group: String, partitions: Vec<TopicPartition>, cx: &mut Context) {
    if !partitions.is_empty() {
        let records = partitions.iter().map(|(topic, p)| offset_record(&group, topic, *p, None)).collect();
        let offsets = partitions.into_iter().map(|(topic, partition)| (topic, partition, None)).collect();
        cx.write(records, OnCommit::Offsets { group, offsets, response: None });
    }
}
