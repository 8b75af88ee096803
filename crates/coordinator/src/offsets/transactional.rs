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
use super::pending::PendingKey;
use super::{CommittedOffset, OffsetStore, OffsetView, TopicPartition};
use crate::config::GroupConfig;
use crate::context::{Context, OnCommit, Response};
use crate::footprint::ChangedGroups;
use crate::kind::{Committer, GroupKind};
use crate::machine::{Producer, Ticket, Token, VerificationGuard};
use crate::records::Record;

/// Each new offset moves this many of ended transactions, so that those cannot pile up. A load has no timers for that.
const MOVES_PER_OFFSET: usize = 2;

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
                    self.put_pending(producer.id, &group, key, offset, |ticket| cx.has_ended(ticket));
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
        self.pending.withdraw(producer_id, ticket);
        let Some((token, Response::TxnOffsetCommit(mut response))) = response else { return };
        for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.error_code == 0 {
                partition.error_code = code.into();
            }
        }
        cx.respond(token, Response::TxnOffsetCommit(response));
    }

    /// Returns the number of a partition's offsets in open transactions that would stay if this producer added one.
    pub fn open_count(&self, producer_id: i64, group: &str, (topic, partition): (&str, i32), cx: &Context) -> usize {
        let stays = |(id, offset): &(i64, OffsetView<'_>)| {
            self.endings.outcome(*id, offset.written).is_none() && !(*id == producer_id && cx.has_ended(offset.written))
        };
        self.pending.of_partition(group, topic, partition).filter(stays).count()
    }

    /// Adds a transactional offset. It replaces the transaction's earlier ones once `is_committed` says that the log has it.
    pub fn put_pending(
        &mut self,
        producer_id: i64,
        group: &str,
        partition: TopicPartition,
        offset: CommittedOffset,
        is_committed: impl Fn(Ticket) -> bool,
    ) {
        if !self.endings.is_empty() {
            // The offset must not replace one of the producer's previous transaction, and a partition must not collect ended ones.
            let has_ended = |id, written| self.endings.outcome(id, written).is_some();
            self.pending
                .keys_of(group, &partition.0, partition.1, has_ended)
                .into_iter()
                .for_each(|key| self.move_offset(key));
            (0..MOVES_PER_OFFSET).for_each(|_| self.move_next(producer_id));
        }
        let key = PendingKey { producer_id, written: offset.written, group: group.to_owned(), partition };
        self.pending.put(key, offset, is_committed);
    }

    /// Called when a transaction's marker is committed. A duplicate marker can be committed after the producer has
    /// begun its next transaction, so only offsets written before the ticket `before` are affected.
    pub fn end_transaction(&mut self, producer_id: i64, commit: bool, before: Ticket, config: &GroupConfig) {
        if self.pending.first_of(producer_id, Ticket(0)..before).is_some() {
            self.endings.add(producer_id, before, commit && !config.planted.lose_transactional_offsets.is_on());
            self.finish_step(producer_id);
        }
    }

    pub fn continue_endings(&mut self, now: Now) {
        self.endings.tick(now.mono_ms);
        self.finish_step(i64::MIN);
    }

    fn finish_step(&mut self, producer_id: i64) {
        while self.endings.spend() {
            self.move_next(producer_id);
        }
    }

    /// Moves one offset of an ended transaction, or forgets one that has none left. This producer's come first.
    fn move_next(&mut self, producer_id: i64) {
        let Some((producer_id, before)) = self.endings.next(producer_id) else { return };
        match self.pending.first_of(producer_id, Ticket(0)..before) {
            Some(key) => self.move_offset(key),
            None => self.endings.remove(producer_id, before),
        }
    }

    fn move_offset(&mut self, key: PendingKey) {
        let commit = self.endings.outcome(key.producer_id, key.written).expect("its transaction has ended");
        let offset = self.pending.remove(&key);
        self.changed.note(&key.group, offset.record_bytes());
        if commit {
            let (known, (topic, partition)) = (self.committed.entry(key.group).or_default(), key.partition);
            // Transactions can overlap. The offset written last wins, whichever transaction ends first.
            if known.get(&topic, partition).is_none_or(|other| other.written < offset.written) {
                known.put(&topic, partition, Some(offset));
            }
        }
    }

    /// Returns a partition's pending offsets with the outcome of their transactions.
    pub(super) fn pending_outcomes(
        &self,
        group: &str,
        topic: &str,
        partition: i32,
    ) -> impl Iterator<Item = (Option<bool>, OffsetView<'_>)> + use<'_> {
        let all = self.pending.of_partition(group, topic, partition);
        all.map(|(producer_id, offset)| (self.endings.outcome(producer_id, offset.written), offset))
    }

    /// Whether an open transaction has an offset for the partition.
    pub fn is_pending(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.pending_outcomes(group, topic, partition).any(|(outcome, _)| outcome.is_none())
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
