//! Deletes offsets: on request, and together with their topic or group.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use protocol::messages::{OffsetDeleteRequest, OffsetDeleteResponse};
use protocol::wire::Uuid;

use super::committed::offset_record;
use super::{CommittedOffset, OffsetStore, OffsetView, TopicPartition, uncommitted_of};
use crate::cluster::ClusterView;
use crate::context::{Context, OnCommit, Response};
use crate::events::{ShardEvent, topic_names};
use crate::kind::GroupKind;
use crate::machine::{Ticket, Token};
use crate::records::Record;

#[derive(Default)]
pub(crate) struct DeletedTopics {
    pub names: BTreeSet<String>,
    pub ids: BTreeSet<Uuid>,
}

impl DeletedTopics {
    /// An offset without a topic id matches too.
    pub fn has_id(&self, offset: &OffsetView<'_>) -> bool {
        offset.topic_id.is_zero() || self.ids.contains(&offset.topic_id)
    }
}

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

    /// Returns the offsets that a group has or will have. A deletion must include uncommitted and pending offsets, or they would
    /// reappear.
    fn present_and_future<'a>(
        &'a self,
        id: &'a str,
        cx: &'a Context,
    ) -> impl Iterator<Item = (&'a str, i32, OffsetView<'a>)> {
        self.of_group(id).chain(self.pending.of_group(id)).chain(uncommitted_of(id, cx))
    }

    fn partitions_to_delete(&self, id: &str, cx: &Context) -> BTreeSet<TopicPartition> {
        self.present_and_future(id, cx).map(|(topic, partition, _)| (topic.to_owned(), partition)).collect()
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

    /// Writes the offsets that have no topic id again with that of their topic, so that no later topic of that name inherits them.
    /// The group must have no uncommitted offsets. Returns whether it has written any.
    pub fn add_topic_ids(&self, group: &str, cluster: &dyn ClusterView, cx: &mut Context) -> bool {
        let (written, mut records, mut offsets) = (cx.next_ticket(), Vec::new(), Vec::new());
        for (topic, partition, offset) in self.of_group(group).filter(|(.., offset)| offset.topic_id.is_zero()) {
            // The new record would win over the offset of an open transaction.
            if let Some(topic_id) = cluster.topic_id(topic).filter(|_| !self.pending.has(group, topic, partition)) {
                let offset = CommittedOffset { topic_id, written, ..offset.with_metadata(offset.metadata.to_owned()) };
                records.push(offset_record(group, topic, partition, Some(&offset.to_value())));
                offsets.push((topic.to_owned(), partition, Some(offset)));
            }
        }
        let has_any = !records.is_empty();
        if has_any {
            cx.write(records, OnCommit::Offsets { group: group.to_owned(), offsets, response: None });
        }
        has_any
    }

    /// A partition is left alone if the group already has an offset for a new topic with the same name. Returns whether that has spared an old
    /// offset, which is left over if the new one's transaction aborts.
    pub fn delete_topics(&self, group: &str, topics: &DeletedTopics, cx: &mut Context) -> bool {
        let (mut deleted, mut renewed) = (BTreeSet::new(), BTreeSet::new());
        for (topic, partition, offset) in
            self.present_and_future(group, cx).filter(|(topic, ..)| topics.names.contains(*topic))
        {
            if topics.has_id(&offset) { &mut deleted } else { &mut renewed }.insert((topic.to_owned(), partition));
        }
        let has_spared = !deleted.is_disjoint(&renewed);
        deleted.retain(|partition| !renewed.contains(partition));
        if !deleted.is_empty() {
            cx.report(ShardEvent::OffsetsDropped { group: group.to_owned(), topics: topic_names(&deleted) });
            write_tombstones(group.to_owned(), deleted.into_iter().collect(), cx);
        }
        has_spared
    }
}

pub(crate) fn write_tombstones(group: String, partitions: Vec<TopicPartition>, cx: &mut Context) {
    if !partitions.is_empty() {
        let records = partitions.iter().map(|(topic, p)| offset_record(&group, topic, *p, None)).collect();
        let offsets = partitions.into_iter().map(|(topic, partition)| (topic, partition, None)).collect();
        cx.write(records, OnCommit::Offsets { group, offsets, response: None });
    }
}
