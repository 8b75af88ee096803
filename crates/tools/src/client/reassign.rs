//! Moving partitions between brokers, and replicas between the directories of a broker.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use protocol::messages::alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};
use protocol::messages::{AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest};

use super::admin::{REQUEST_TIMEOUT_MS, outcome};
use super::consumer::TopicPartition;
use super::{Client, ClientError, Target};

pub type PartitionResult = (TopicPartition, Result<(), ClientError>);

impl Client {
    /// A value of `None` cancels the partition's ongoing reassignment.
    pub fn alter_reassignments(
        &mut self,
        wanted: &BTreeMap<TopicPartition, Option<Vec<i32>>>,
        may_change_factor: bool,
    ) -> Result<Vec<PartitionResult>, ClientError> {
        let build = |version: i16| {
            let mut topics: BTreeMap<&str, Vec<ReassignablePartition>> = BTreeMap::new();
            for ((topic, partition), replicas) in wanted {
                topics.entry(topic).or_default().push(ReassignablePartition {
                    partition_index: *partition,
                    replicas: replicas.clone(),
                    ..Default::default()
                });
            }
            let topics = topics.into_iter().map(|(name, partitions)| ReassignableTopic {
                name: name.into(),
                partitions,
                ..Default::default()
            });
            let has_flag = version >= AlterPartitionReassignmentsRequest::ALLOW_REPLICATION_FACTOR_CHANGE_SINCE;
            AlterPartitionReassignmentsRequest {
                timeout_ms: REQUEST_TIMEOUT_MS,
                allow_replication_factor_change: !has_flag || may_change_factor,
                topics: topics.collect(),
                ..Default::default()
            }
        };
        let answer = self.call("alterPartitionReassignments", Target::Any, build, |response| {
            ErrorCode::from_i16(response.error_code)
        })?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())?;
        let mut out = Vec::new();
        for topic in &response.responses {
            for result in &topic.partitions {
                let key = (topic.name.to_string(), result.partition_index);
                out.push((key, outcome(result.error_code, result.error_message.as_deref())));
            }
        }
        Ok(out)
    }

    /// Moves replicas between the log directories of one broker.
    pub fn alter_replica_log_dirs(
        &mut self,
        broker: i32,
        moves: &[(TopicPartition, String)],
    ) -> Result<Vec<PartitionResult>, ClientError> {
        let build = |_: i16| {
            let mut dirs: BTreeMap<&str, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
            for ((topic, partition), dir) in moves {
                dirs.entry(dir).or_default().entry(topic).or_default().push(*partition);
            }
            let dirs = dirs.into_iter().map(|(path, topics)| AlterReplicaLogDir {
                path: path.into(),
                topics: topics
                    .into_iter()
                    .map(|(name, partitions)| AlterReplicaLogDirTopic {
                        name: name.into(),
                        partitions,
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            });
            AlterReplicaLogDirsRequest { dirs: dirs.collect(), ..Default::default() }
        };
        let answer = self.call("alterReplicaLogDirs", Target::Broker(broker), build, |_| ErrorCode::None)?;
        let response = answer.get()?;
        let mut out = Vec::new();
        for topic in &response.results {
            for result in &topic.partitions {
                let key = (topic.topic_name.to_string(), result.partition_index);
                out.push((key, outcome(result.error_code, None)));
            }
        }
        Ok(out)
    }
}

/// A running reassignment whose cancellation would remove the replicas in `adding`.
pub struct Cancellation<'a> {
    pub replicas: &'a [i32],
    pub isr: &'a [i32],
    pub adding: &'a [i32],
}

impl Cancellation<'_> {
    /// Says what the partition `name` would lose. `min_isr` is `None` if the user may not see that setting.
    pub fn warning(&self, name: &str, min_isr: Option<usize>) -> Option<String> {
        let remaining = |ids: &[i32]| ids.iter().filter(|id| !self.adding.contains(id)).count();
        let (in_sync, replicas) = (remaining(self.isr), remaining(self.replicas));
        if in_sync == 0 {
            return Some(format!("No original replica of {name} is in sync, so its move cannot be cancelled yet."));
        }
        let effect = match min_isr {
            _ if in_sync == self.isr.len() || in_sync == replicas => return None,
            Some(min_isr) if in_sync >= min_isr => "",
            Some(_) => ", so writes with acks=all will fail",
            None => ", so writes with acks=all may fail",
        };
        Some(format!("The cancellation shrinks the ISR of {name} from {} to {in_sync}{effect}.", self.isr.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancellation_that_leaves_too_few_in_sync_replicas_has_a_warning() {
        let warning = |isr: &[i32], min_isr| {
            Cancellation { replicas: &[2, 3, 4, 1], isr, adding: &[3, 4] }.warning("t-0", min_isr).unwrap_or_default()
        };
        assert!(warning(&[2, 3], Some(2)).ends_with("from 2 to 1, so writes with acks=all will fail."));
        assert!(warning(&[2, 3], None).ends_with("may fail.") && warning(&[2, 3], Some(1)).ends_with("to 1."));
        assert!(warning(&[3], Some(1)).contains("cannot be cancelled"));
        assert_eq!([warning(&[1, 2, 3], Some(3)), warning(&[2], Some(2))], ["", ""]);
    }
}
