//! AlterReplicaLogDirs (KIP-113): replicas of this broker go to other directories of it.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use protocol::messages::{AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse};

use super::{Call, Handled};
use crate::replicas::Replicas;

pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &mut Replicas) -> Handled {
    let request: AlterReplicaLogDirsRequest<'_> = call.decode(body)?;
    // Of a replica that is named twice the last directory counts.
    let mut wanted: BTreeMap<(&str, i32), &str> = BTreeMap::new();
    for dir in &request.dirs {
        for topic in &dir.topics {
            wanted.extend(topic.partitions.iter().map(|partition| ((&*topic.name, *partition), &*dir.path)));
        }
    }
    let mut results: Vec<AlterReplicaLogDirTopicResult> = Vec::new();
    for ((topic, partition), path) in wanted {
        let code = replicas.alter_log_dir(topic, partition, path, &call.world);
        if code != ErrorCode::None {
            tracing::info!(topic, partition, path, error = code.name(), "the replica does not move");
        }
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
