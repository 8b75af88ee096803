//! AlterReplicaLogDirs (KIP-113): moves replicas between this broker's log directories.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use protocol::messages::{AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse};

use super::{Call, Handled};
use crate::gateway::Reply;
use crate::replicas::Replicas;
use crate::request_holds::{PartitionRef, RequestHolds};

/// The limit on logged refusals per request.
const LOGGED_MAX: usize = 100;

pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &mut Replicas, holds: &mut RequestHolds) -> Handled {
    let request: AlterReplicaLogDirsRequest<'_> = call.decode(body)?;
    // If a replica is named twice, the last directory wins.
    let mut wanted: BTreeMap<(&str, i32), &str> = BTreeMap::new();
    for dir in &request.dirs {
        for topic in &dir.topics {
            wanted.extend(topic.partitions.iter().map(|partition| ((&*topic.name, *partition), &*dir.path)));
        }
    }
    let alter = |((topic, partition), path)| {
        (topic, partition, path, replicas.alter_log_dir(topic, partition, path, &call.world))
    };
    let outcomes: Vec<(&str, i32, &str, ErrorCode)> = wanted.into_iter().map(alter).collect();
    // The first attempt has noted the directory for a replica that is yet to come, and repeating it is harmless.
    let is_absent = |code| matches!(code, ErrorCode::ReplicaNotAvailable | ErrorCode::UnknownTopicOrPartition);
    let absent = outcomes.iter().filter(|(.., code)| is_absent(*code));
    let absent = absent.map(|(topic, partition, ..)| PartitionRef::named(topic, *partition));
    if holds.hold_for_assignments((call.cx, body), absent, replicas, &call.world) {
        return Ok(Reply::Later);
    }
    let mut results: Vec<AlterReplicaLogDirTopicResult> = Vec::new();
    for (topic, partition, path, code) in outcomes.iter().filter(|(.., code)| *code != ErrorCode::None).take(LOGGED_MAX)
    {
        tracing::info!(topic, partition, path, error = code.name(), "the replica cannot be moved");
    }
    for (topic, partition, _, code) in outcomes {
        let result = AlterReplicaLogDirPartitionResult {
            partition_index: partition,
            error_code: code.into(),
            ..Default::default()
        };
        match results.last_mut().filter(|last| last.topic_name == topic) {
            Some(last) => last.partitions.push(result),
            None => results.push(AlterReplicaLogDirTopicResult {
                topic_name: topic.to_owned().into(),
                partitions: vec![result],
                ..Default::default()
            }),
        }
    }
    Ok(call.respond(&AlterReplicaLogDirsResponse { results, ..Default::default() }))
}
