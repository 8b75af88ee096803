//! OffsetCommit, and the timeout of `offsets.commit.timeout.ms` that it shares with TxnOffsetCommit.

use protocol::error::ErrorCode;
use protocol::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use protocol::messages::{OffsetCommitRequest, OffsetCommitResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::OffsetStore;
use super::committed::{CommittedOffset, offset_record};
use crate::context::{Context, OnCommit, Response};
use crate::kind::{Committer, GroupKind};
use crate::machine::{Ticket, Token};

/// The retention time that selects the broker's setting.
const DEFAULT_RETENTION: i64 = -1;

/// A topic of an OffsetCommit request. The caller has resolved both its name and its id.
pub struct OffsetTopic {
    pub name: String,
    pub id: Uuid,
    /// How many partitions the topic has.
    pub partitions: i32,
    /// If set, this error rejects all offsets of the topic.
    pub error: Option<ErrorCode>,
}

impl OffsetTopic {
    /// Whether the partition exists and the client may access it.
    pub(crate) fn has(&self, partition: i32) -> bool {
        self.error.is_none() && (0..self.partitions).contains(&partition)
    }
}

impl OffsetStore {
    pub fn commit(
        &mut self,
        request: &OffsetCommitRequest<'_>,
        version: i16,
        topics: &[OffsetTopic],
        group: Option<&mut (dyn GroupKind + 'static)>,
        token: Token,
        cx: &mut Context,
        now: Now,
    ) {
        let group_id = request.group_id.clone().into_owned();
        let refused = validate_commit(request, version, topics, group.as_deref()).err();
        let written = cx.next_ticket();
        let mut offsets = Vec::new();
        let mut records = Vec::new();
        let mut response = OffsetCommitResponse::default();
        for (requested, topic) in request.topics.iter().zip(topics) {
            let mut partitions = Vec::with_capacity(requested.partitions.len());
            for p in &requested.partitions {
                let metadata = p.committed_metadata.as_deref().unwrap_or_default();
                let code = match topic.error.or(refused) {
                    _ if topic.error.is_none() && !topic.has(p.partition_index) => ErrorCode::UnknownTopicOrPartition,
                    Some(code) => code,
                    None if cx.config.is_too_long(metadata) => ErrorCode::OffsetMetadataTooLarge,
                    None => ErrorCode::None,
                };
                if code == ErrorCode::None {
                    let committed = CommittedOffset {
                        expire_timestamp: expires_at(request.retention_time_ms, now),
                        topic_id: topic.id,
                        offset: p.committed_offset,
                        leader_epoch: p.committed_leader_epoch,
                        metadata: metadata.to_owned(),
                        commit_timestamp: now.wall_ms,
                        written,
                    };
                    let value = committed.to_value();
                    records.push(offset_record(&group_id, &topic.name, p.partition_index, Some(&value)));
                    offsets.push((topic.name.clone(), p.partition_index, Some(committed)));
                }
                partitions.push(OffsetCommitResponsePartition {
                    partition_index: p.partition_index,
                    error_code: code.into(),
                    ..Default::default()
                });
            }
            if partitions.is_empty() {
                continue;
            }
            response.topics.push(OffsetCommitResponseTopic {
                name: requested.name.clone().into_owned().into(),
                topic_id: requested.topic_id,
                partitions,
                ..Default::default()
            });
        }
        let response = Response::OffsetCommit(response);
        if records.is_empty() {
            return cx.respond(token, response);
        }
        if let Some(group) = group {
            group.on_offset_commit(&request.member_id, cx, now);
        }
        let mut response = Some((token, response));
        if let Some((token, response)) = response.take_if(|_| cx.config.planted.answer_commits_early.is_on()) {
            cx.respond(token, response);
        }
        self.start_timeout(cx, now);
        cx.write(records, OnCommit::Offsets { group: group_id, offsets, response });
    }

    /// Starts the timeout for the next write, which must be an offset commit.
    pub(super) fn start_timeout(&mut self, cx: &Context, now: Now) {
        let due_ms = now.mono_ms.saturating_add(cx.config.commit_timeout_ms);
        self.timeouts.push_back((due_ms, cx.next_ticket()));
    }

    /// Cancels the timeouts of all writes up to and including `committed`.
    pub fn cancel_timeouts(&mut self, committed: Ticket) {
        while self.timeouts.pop_front_if(|(_, ticket)| *ticket <= committed).is_some() {}
    }

    pub fn next_deadline(&self) -> i64 {
        self.timeouts.front().map_or(i64::MAX, |(due_ms, _)| *due_ms).min(self.endings.next_deadline())
    }

    pub fn time_out_commits(&mut self, cx: &mut Context, now: Now) {
        while let Some((_, ticket)) = self.timeouts.pop_front_if(|(due_ms, _)| *due_ms <= now.mono_ms) {
            fail_commit(ticket, cx);
        }
    }
}

fn validate_commit(
    request: &OffsetCommitRequest<'_>,
    version: i16,
    topics: &[OffsetTopic],
    group: Option<&dyn GroupKind>,
) -> Result<(), ErrorCode> {
    let committer = Committer {
        member_id: &request.member_id,
        instance: request.group_instance_id.as_deref(),
        epoch: request.generation_id_or_member_epoch,
        version: Some(version),
    };
    let mut partitions = request.topics.iter().zip(topics).flat_map(|(requested, topic)| {
        let known = requested.partitions.iter().map(|p| p.partition_index).filter(|p| topic.has(*p));
        known.map(|partition| (topic.name.as_str(), topic.id, partition))
    });
    validate_committer(&committer, &mut partitions, group)
}

/// If the group does not exist, only a client without a generation may commit. Its commit creates the group.
pub(super) fn validate_committer(
    committer: &Committer<'_>,
    partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>,
    group: Option<&dyn GroupKind>,
) -> Result<(), ErrorCode> {
    match group {
        Some(group) => group.validate_offset_commit(committer, partitions),
        None if committer.epoch < 0 => Ok(()),
        None if committer.version >= Some(OffsetCommitRequest::GROUP_ID_NOT_FOUND_SINCE) => {
            Err(ErrorCode::GroupIdNotFound)
        }
        None => Err(ErrorCode::IllegalGeneration),
    }
}

/// Fails a commit that is not replicated in time. The client finds the coordinator again and retries. Offsets that were
/// written still take effect once they are replicated.
pub(crate) fn fail_commit(ticket: Ticket, cx: &mut Context) {
    let waiting = match cx.uncommitted_write(ticket) {
        Some(OnCommit::Offsets { response, .. } | OnCommit::PendingOffsets { response, .. }) => response.take(),
        _ => None,
    };
    let Some((token, mut response)) = waiting else { return };
    let code = ErrorCode::CoordinatorNotAvailable.into();
    match &mut response {
        Response::OffsetCommit(response) => {
            response.topics.iter_mut().flat_map(|topic| &mut topic.partitions).for_each(|p| p.error_code = code);
        }
        Response::TxnOffsetCommit(response) => {
            response.topics.iter_mut().flat_map(|topic| &mut topic.partitions).for_each(|p| p.error_code = code);
        }
        other => unreachable!("not a response to an offset commit: {other:?}"),
    }
    cx.respond(token, response);
}

fn expires_at(retention_time_ms: i64, now: Now) -> Option<i64> {
    (retention_time_ms != DEFAULT_RETENTION).then(|| now.wall_ms.saturating_add(retention_time_ms))
}
