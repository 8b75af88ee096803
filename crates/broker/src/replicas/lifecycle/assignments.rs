//! Reports each replica's log directory to the controller if the metadata names another one or none (KIP-858,
//! `AssignmentsManager`). An assignment is retried until the controller accepts it.

use std::collections::BTreeMap;

use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::assign_replicas_to_dirs_request::{DirectoryData, PartitionData, TopicData};
use protocol::messages::{AssignReplicasToDirsRequest, AssignReplicasToDirsResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::replicas::{LogDirs, Outcome, PeerRequest, ReplicaTable, World};

/// `AssignReplicasToDirsRequest.MAX_ASSIGNMENTS_PER_REQUEST`
const PER_REQUEST_MAX: usize = 2_250;
const NO_DIRS_RETRY_MS: i64 = 1_000;
const BACKOFF_MIN_MS: i64 = 100;
const BACKOFF_MAX_MS: i64 = 10_000;

/// Invariant: at most one request is in flight.
#[derive(Default)]
pub(in crate::replicas) struct Assignments {
    wanted: BTreeMap<PartitionKey, Uuid>,
    in_flight: bool,
    failures: u32,
    retry_ms: i64,
}

impl Assignments {
    pub fn want(&mut self, key: PartitionKey, dir: Uuid) {
        self.wanted.insert(key, dir);
    }

    pub fn next_deadline(&self) -> i64 {
        if self.in_flight || self.wanted.is_empty() { i64::MAX } else { self.retry_ms }
    }

    fn ended(&mut self, has_failed: bool, now: Now) {
        self.in_flight = false;
        self.failures = if has_failed { self.failures + 1 } else { 0 };
        let backoff_ms = (BACKOFF_MIN_MS << self.failures.saturating_sub(1).min(16)).min(BACKOFF_MAX_MS);
        self.retry_ms = now.mono_ms + if has_failed { backoff_ms } else { 0 };
    }

    /// Returns whether a request was sent.
    pub fn poll(&mut self, world: &World<'_>, outcomes: &mut Vec<Outcome>) -> bool {
        if world.now.mono_ms < self.next_deadline() {
            return false;
        }
        let (image, local) = (world.image, world.config.node_id);
        self.wanted.retain(|key, dir| {
            let partition = image.partition(key.topic_id, key.partition).filter(|p| p.replicas.contains(&local));
            partition.is_some_and(|p| p.directory_of(local) != Some(*dir))
        });
        let asked: Vec<(PartitionKey, Uuid)> =
            self.wanted.iter().take(PER_REQUEST_MAX).map(|(key, dir)| (*key, *dir)).collect();
        if asked.is_empty() {
            return false;
        }
        // The controller rejects assignments from a broker that registered without directories.
        if image.brokers.get(&local).is_none_or(|own| own.log_dirs.is_empty()) {
            self.retry_ms = world.now.mono_ms + NO_DIRS_RETRY_MS;
            return false;
        }
        let request = AssignReplicasToDirsRequest {
            broker_id: local.0,
            broker_epoch: world.broker_epoch(),
            directories: by_directory(&asked),
            ..Default::default()
        };
        self.in_flight = true;
        outcomes.push(Outcome::Send(PeerRequest::AssignReplicasToDirs(asked, request)));
        true
    }

    pub fn on_response(
        &mut self,
        asked: &[(PartitionKey, Uuid)],
        response: &AssignReplicasToDirsResponse,
        world: &World<'_>,
    ) {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            tracing::warn!(
                error = top.name(),
                replicas = asked.len(),
                "the controller rejected the AssignReplicasToDirs request"
            );
            return self.ended(true, world.now);
        }
        let mut answers: BTreeMap<(PartitionKey, Uuid), i16> = BTreeMap::new();
        for directory in &response.directories {
            for topic in &directory.topics {
                for partition in &topic.partitions {
                    let key = PartitionKey::new(topic.topic_id, partition.partition_index);
                    answers.insert((key, directory.id), partition.error_code);
                }
            }
        }
        let mut refused = 0;
        for (key, dir) in asked {
            match answers.get(&(*key, *dir)) {
                // The replica may have been assigned to another directory since the request was sent.
                Some(0) if self.wanted.get(key) == Some(dir) => drop(self.wanted.remove(key)),
                Some(0) => {}
                Some(_) | None => refused += 1,
            }
        }
        if refused > 0 {
            tracing::debug!(refused, "the controller rejected some directory assignments");
        }
        self.ended(refused > 0, world.now);
    }

    pub fn on_failure(&mut self, world: &World<'_>) {
        self.ended(true, world.now);
    }

    /// Queues an assignment for each replica that the metadata places in the wrong log directory.
    pub fn find_unassigned(&mut self, table: &ReplicaTable, dirs: &LogDirs, world: &World<'_>) {
        if !world.image.metadata_version().has_directories() {
            return;
        }
        let local = world.config.node_id;
        for key in table.keys() {
            let Some(dir) = table.directory_to_report(*key, dirs) else { continue };
            let known =
                world.image.partition(key.topic_id, key.partition).and_then(|partition| partition.directory_of(local));
            if known.is_some_and(|known| known != dir) {
                self.want(*key, dir);
            }
        }
    }

    pub fn report_directory(&mut self, key: PartitionKey, table: &ReplicaTable, dirs: &LogDirs) {
        if let Some(dir) = table.directory_to_report(key, dirs) {
            self.want(key, dir);
        }
    }
}

fn by_directory(asked: &[(PartitionKey, Uuid)]) -> Vec<DirectoryData> {
    let mut directories: BTreeMap<Uuid, BTreeMap<Uuid, Vec<PartitionData>>> = BTreeMap::new();
    for (PartitionKey { topic_id: topic, partition }, dir) in asked {
        let partition = PartitionData { partition_index: *partition, ..Default::default() };
        directories.entry(*dir).or_default().entry(*topic).or_default().push(partition);
    }
    let of_topic =
        |(topic_id, partitions): (Uuid, Vec<PartitionData>)| TopicData { topic_id, partitions, ..Default::default() };
    let of_dir = |(id, topics): (Uuid, BTreeMap<Uuid, Vec<PartitionData>>)| DirectoryData {
        id,
        topics: topics.into_iter().map(of_topic).collect(),
        ..Default::default()
    };
    directories.into_iter().map(of_dir).collect()
}
