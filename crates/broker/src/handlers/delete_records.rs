//! DeleteRecords (KIP-107): the leader advances its log start offset, and the followers adopt it.

use chronicle::EventKind;
use chronicle::changes::{OffsetMove, columns};
use protocol::error::ErrorCode;
use protocol::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use protocol::{Offset, PartitionKey};
use security::acl::{Operation, ResourceType};

use super::{Call, Handled};
use crate::gateway::{Gateway, Reply};
use crate::replicas::{AwaitedOffset, DeleteWait, NO_LOW_WATERMARK, Replicas, ResponsePosition};
use crate::request_holds::RequestHolds;
use crate::topics::INTERNAL_TOPICS;

/// The offset that requests deletion up to the high watermark.
const TO_HIGH_WATERMARK: Offset = Offset(-1);

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    replicas: &mut Replicas,
    gateway: &mut Gateway,
    holds: &mut RequestHolds,
) -> Handled {
    let request: DeleteRecordsRequest<'_> = call.decode(body)?;
    let rights = call.rights();
    let allowed = request.topics.iter().filter(|t| rights.may_quietly(Operation::Delete, ResourceType::Topic, &t.name));
    let named = allowed.map(|t| (&*t.name, t.partitions.iter().map(|p| p.partition_index)));
    if holds.hold_for_logs((call.cx, body), call.absent_replicas(named, replicas), replicas, &call.world) {
        return Ok(Reply::Later);
    }
    let mut topics = Vec::with_capacity(request.topics.len());
    let mut waiting = Vec::new();
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        let mut moves = Vec::new();
        let is_allowed = call.authorize(Operation::Delete, ResourceType::Topic, &topic.name);
        for wanted in &topic.partitions {
            let index = wanted.partition_index;
            let at = ResponsePosition { outer: topics.len(), inner: partitions.len() };
            let deleted = match is_allowed {
                true => delete_records(call, &topic.name, index, Offset(wanted.offset), replicas, &mut moves),
                false => Err(ErrorCode::TopicAuthorizationFailed),
            };
            let (low_watermark, code) = match deleted {
                Ok((key, offset, low)) if low < offset => {
                    waiting.push(AwaitedOffset { key, at, offset });
                    (low.0, ErrorCode::RequestTimedOut)
                }
                Ok((_, _, low)) => (low.0, ErrorCode::None),
                Err(code) => (NO_LOW_WATERMARK, code),
            };
            partitions.push(DeleteRecordsPartitionResult {
                partition_index: index,
                low_watermark,
                error_code: code.into(),
                ..Default::default()
            });
        }
        record(call, &topic.name, &moves, gateway);
        let name = topic.name.clone().into_owned().into();
        topics.push(DeleteRecordsTopicResult { name, partitions, ..Default::default() });
    }
    let response = DeleteRecordsResponse { topics, ..Default::default() };
    if waiting.is_empty() {
        return Ok(call.respond(&response));
    }
    let deadline_ms = call.world.now.mono_ms + i64::from(request.timeout_ms.max(0));
    replicas.wait_for_deleted(DeleteWait { reply: call.cx.reply, response }, &waiting, deadline_ms);
    Ok(Reply::Later)
}

/// Records the deletion for `zwirn why`. Kafka Streams purges its repartition topics every 30 s, which would evict operators' changes.
fn record(call: &Call<'_>, topic: &str, moves: &[OffsetMove], gateway: &mut Gateway) {
    let client = call.cx.reply.to.conn().and_then(|conn| gateway.client_of(conn));
    if topic.ends_with("-repartition") && client.is_some_and(|(id, _)| id.ends_with("-admin")) {
        return;
    }
    for (partitions, before, after) in columns(moves) {
        let (topic, by) = (topic.to_owned(), call.cx.requester_name());
        gateway.report(EventKind::RecordsDeleted { topic, partitions, before, after, by });
    }
}

/// Returns the partition, its new log start offset and its current low watermark (`Partition.deleteRecordsOnLeader`).
fn delete_records(
    call: &Call<'_>,
    topic: &str,
    partition: i32,
    offset: Offset,
    replicas: &mut Replicas,
    moves: &mut Vec<OffsetMove>,
) -> Result<(PartitionKey, Offset, Offset), ErrorCode> {
    let key = replicas.key_of(topic, partition, call.world.image)?;
    if INTERNAL_TOPICS.contains(&topic) {
        return Err(ErrorCode::InvalidTopicException);
    }
    let missing = replicas.missing(key, false, call.world.image);
    if replicas.get(key).is_none() {
        return Err(missing);
    }
    let (partition, config) = replicas.led(key).ok_or(ErrorCode::NotLeaderOrFollower)?;
    let policy = config.cleanup_policy;
    if (policy.compact && !policy.delete) || partition.access() != replication::Access::Writable {
        return Err(ErrorCode::PolicyViolation);
    }
    let high_watermark = partition.high_watermark();
    let offset = if offset == TO_HIGH_WATERMARK { high_watermark } else { offset };
    if !(Offset::ZERO..=high_watermark).contains(&offset) {
        return Err(ErrorCode::OffsetOutOfRange);
    }
    let old_start = partition.log().log_start_offset();
    if let Err(error) = partition.log_mut().set_log_start(offset, call.world.now) {
        replicas.storage_failed(error, &call.world);
        return Err(ErrorCode::KafkaStorageError);
    }
    if offset > old_start {
        tracing::info!(topic, partition = key.partition, offset = offset.0, "records are deleted");
        moves.push((key.partition, old_start.0, offset.0));
    }
    replicas.touch(key);
    replicas.on_log_start_moved(key, call.world.now);
    Ok((key, offset, replicas.low_watermark(key, &call.world)?))
}
