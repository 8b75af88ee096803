//! TxnOffsetCommit, and the end of a transaction that committed offsets.
//!
//! A fetch of stable offsets is refused as soon as a transactional offset is written, even before it is replicated. The
//! transaction's outcome may already be decided and would overwrite the offset that the fetch returned.

use protocol::error::ErrorCode;
use protocol::messages::txn_offset_commit_request::TxnOffsetCommitRequestTopic;
use protocol::messages::txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic};
use protocol::messages::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::commit::validate_committer;
use super::committed::offset_record;
use super::{CommittedOffset, OffsetStore, TopicPartition};
use crate::config::GroupConfig;
use crate::context::{Context, OnCommit, Response};
use crate::footprint::ChangedGroups;
use crate::kind::{Committer, GroupKind};
use crate::machine::{Producer, Ticket, Token, VerificationGuard};
use crate::records::Record;

impl OffsetStore {
    pub fn commit_in_transaction(
        &mut self,
        (request, version): (&TxnOffsetCommitRequest<'_>, i16),
        topic_of: &dyn Fn(&str, i32) -> Result<Uuid, ErrorCode>,
        group: Option<&dyn GroupKind>,
        guard: VerificationGuard,
        token: Token,
        cx: &mut Context,
        now: Now,
    ) {
        let refused = validate_commit(request, version, topic_of, group).err();
        let group = request.group_id.clone().into_owned();
        let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
        let written = cx.next_ticket();
        // The previous transaction still needs its offsets.
        let may_replace = !self.endings.contains(producer.id);
        let mut records: Vec<Record> = Vec::new();
        let mut response = TxnOffsetCommitResponse::default();
        for topic in &request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for p in &topic.partitions {
                let metadata = p.committed_metadata.as_deref().unwrap_or_default();
                let topic_id = topic_of(&topic.name, p.partition_index);
                let code = match topic_id.err().or(refused) {
                    Some(code) => code,
                    None if cx.config.is_too_long(metadata) => ErrorCode::OffsetMetadataTooLarge,
                    None => ErrorCode::None,
                };
                if code == ErrorCode::None {
                    let offset = CommittedOffset {
                        offset: p.committed_offset,
                        leader_epoch: p.committed_leader_epoch,
                        metadata: metadata.to_owned(),
                        commit_timestamp: now.wall_ms,
                        expire_timestamp: None,
                        topic_id: topic_id.unwrap_or(Uuid::ZERO),
                        written,
                    };
                    let value = offset.to_value();
                    records.push(offset_record(&group, &topic.name, p.partition_index, Some(&value)));
                    let key = (topic.name.clone().into_owned(), p.partition_index);
                    self.changed.note(&group, offset.record_bytes());
                    self.pending.put(producer.id, &group, key, offset, |ticket| may_replace && cx.has_ended(ticket));
                }
                partitions.push(TxnOffsetCommitResponsePartition {
                    partition_index: p.partition_index,
                    error_code: code.into(),
                    ..Default::default()
                });
            }
            let (name, topic_id) = (topic.name.clone().into_owned().into(), topic.topic_id);
            response.topics.push(TxnOffsetCommitResponseTopic { name, topic_id, partitions, ..Default::default() });
        }
        let response = Response::TxnOffsetCommit(response);
        if records.is_empty() {
            return cx.respond(token, response);
        }
        self.start_timeout(cx, now);
        let action = OnCommit::PendingOffsets { producer_id: producer.id, group, response: Some((token, response)) };
        cx.write_in_transaction(producer, guard, records, action);
    }

    /// Called when the log refuses the offsets because their transaction is not open.
    pub fn on_refused(&mut self, ticket: Ticket, action: OnCommit, code: ErrorCode, cx: &mut Context) {
        let OnCommit::PendingOffsets { producer_id, group, response } = action else { return };
        self.changed.note(&group, ChangedGroups::LARGE);
        self.pending.withdraw(producer_id, &group, ticket);
        let Some((token, Response::TxnOffsetCommit(mut response))) = response else { return };
        for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.error_code == 0 {
                partition.error_code = code.into();
            }
        }
        cx.respond(token, Response::TxnOffsetCommit(response));
    }

    /// Adds a transactional offset that was replayed from the log.
    pub fn put_pending(&mut self, producer_id: i64, group: &str, partition: TopicPartition, offset: CommittedOffset) {
        let may_replace = !self.endings.contains(producer_id);
        self.pending.put(producer_id, group, partition, offset, |_| may_replace);
    }

    /// Called when a transaction's marker is committed. A duplicate marker can be committed after the producer has
    /// begun its next transaction, so only offsets written before the ticket `before` are affected.
    pub fn end_transaction(&mut self, producer_id: i64, commit: bool, before: Ticket, config: &GroupConfig) {
        self.endings.add(producer_id, commit && !config.planted.lose_transactional_offsets.is_on(), before);
        self.apply_endings();
    }

    pub fn continue_endings(&mut self, now: Now) {
        self.endings.tick(now.mono_ms);
        self.apply_endings();
    }

    pub fn on_replayed_record(&mut self) {
        self.endings.on_replayed_record();
        self.apply_endings();
    }

    fn apply_endings(&mut self) {
        let OffsetStore { committed, pending, endings, changed, .. } = self;
        endings.run(|producer_id, ending, count_max| {
            let keys = pending.keys_after(producer_id, ending.cursor.as_ref(), count_max);
            let count = keys.len();
            ending.cursor = keys.last().filter(|_| count == count_max).cloned();
            for (group, key) in keys {
                let entry = (key, producer_id);
                let Some(offset) = pending.remove_if(&group, &entry, |ticket| ticket < ending.before) else { continue };
                changed.note(&group, offset.record_bytes());
                if !ending.commit {
                    continue;
                }
                let (known, (topic, partition)) = (committed.entry(group).or_default(), entry.0);
                // Transactions can overlap. The offset written last wins, whichever transaction ends first.
                if known.get(&topic, partition).is_none_or(|other| other.written < offset.written) {
                    known.put(&topic, partition, Some(offset));
                }
            }
            count
        });
    }

    pub fn is_pending(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.pending.has(group, topic, partition)
    }

    pub fn pending_count(&self, group: &str) -> usize {
        self.pending.count_of(group)
    }

    pub fn has_pending(&self, group: &str) -> bool {
        self.pending.has_group(group)
    }
}

/// Validates like OffsetCommit, but accepts a request that identifies no member, because old clients send none.
fn validate_commit(
    request: &TxnOffsetCommitRequest<'_>,
    version: i16,
    topic_of: &dyn Fn(&str, i32) -> Result<Uuid, ErrorCode>,
    group: Option<&dyn GroupKind>,
) -> Result<(), ErrorCode> {
    let committer = Committer {
        member_id: &request.member_id,
        instance: request.group_instance_id.as_deref(),
        epoch: request.generation_id,
        version: None,
    };
    if committer.is_anonymous()
        && !request.group_id.is_empty()
        && group.is_none_or(|group| group.type_name() != crate::SHARE)
    {
        return Ok(());
    }
    let mut partitions = request.topics.iter().flat_map(|topic| {
        let known = |partition| Some((&*topic.name, topic_of(&topic.name, partition).ok()?, partition));
        topic.partitions.iter().filter_map(move |p| known(p.partition_index))
    });
    // KIP-1319 added topic ids and the two more exact errors in the same version.
    let has_exact_errors = version >= TxnOffsetCommitRequestTopic::TOPIC_ID_SINCE;
    match validate_committer(&committer, &mut partitions, group) {
        // A rebalance does not block a transactional commit.
        Err(ErrorCode::RebalanceInProgress) => Ok(()),
        Err(ErrorCode::IllegalGeneration) if group.is_none() && has_exact_errors => Err(ErrorCode::GroupIdNotFound),
        Err(ErrorCode::StaleMemberEpoch) if !has_exact_errors => Err(ErrorCode::IllegalGeneration),
        other => other,
    }
}
