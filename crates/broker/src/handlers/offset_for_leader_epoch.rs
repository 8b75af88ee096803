//! OffsetForLeaderEpoch (KIP-101, KIP-320): the end offset of a leader epoch, for consumers and tools.

use protocol::LeaderEpoch;
use protocol::error::ErrorCode;
use protocol::messages::offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult};
use protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::{Call, Handled};
use crate::gateway::Reply;
use crate::replicas::Replicas;
use crate::request_holds::RequestHolds;

pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &Replicas, holds: &mut RequestHolds) -> Handled {
    let mut request: OffsetForLeaderEpochRequest<'_> = call.decode(body)?;
    let rights = call.rights();
    let denied = match rights.may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME) {
        true => Vec::new(),
        false => rights.take_denied(Operation::Describe, ResourceType::Topic, &mut request.topics, |t| &t.topic),
    };
    let named = request.topics.iter().map(|t| (&*t.topic, t.partitions.iter().map(|p| p.partition)));
    if holds.hold_for_logs((call.cx, body), call.absent_replicas(named, replicas), replicas, &call.world) {
        return Ok(Reply::Later);
    }
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let answer = |p: &protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderPartition| {
            let mut out =
                EpochEndOffset { partition: p.partition, leader_epoch: -1, end_offset: -1, ..Default::default() };
            let found = replicas.key_of(&topic.topic, p.partition, call.world.image).and_then(|key| {
                let partition = replicas.get(key).ok_or_else(|| replicas.missing(key, false, call.world.image))?;
                partition.end_offset_for_epoch(LeaderEpoch(p.current_leader_epoch), LeaderEpoch(p.leader_epoch))
            });
            match found {
                Ok(Some(end)) => (out.leader_epoch, out.end_offset) = (end.epoch.0, end.end_offset.0),
                Ok(None) => {}
                Err(code) => out.error_code = code.into(),
            }
            out
        };
        let partitions = topic.partitions.iter().map(answer).collect();
        topics.push(OffsetForLeaderTopicResult {
            topic: topic.topic.clone().into_owned().into(),
            partitions,
            ..Default::default()
        });
    }
    topics.extend(denied.iter().map(|topic| {
        OffsetForLeaderTopicResult {
            topic: topic.topic.clone().into_owned().into(),
            partitions: (topic.partitions.iter())
                .map(|p| EpochEndOffset {
                    partition: p.partition,
                    error_code: ErrorCode::TopicAuthorizationFailed.into(),
                    leader_epoch: -1,
                    end_offset: -1,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }
    }));
    Ok(call.respond(&OffsetForLeaderEpochResponse { topics, ..Default::default() }))
}
