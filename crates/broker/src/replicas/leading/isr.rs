//! Proposes ISR changes for the partitions that this broker leads, and applies the controller's responses.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use metadata::image::BrokerRegistration;
use protocol::error::ErrorCode;
use protocol::messages::{AlterPartitionRequest, AlterPartitionResponse, alter_partition_request};
use replication::{AlterOutcome, IsrChange, LaggingFollower, Partition, PartitionKey};

use crate::replicas::health::is_kept_out;
use crate::replicas::{Outcome, PeerRequest, Replicas, World};

/// A follower that the controller found ineligible is considered again after this time.
const REFUSAL_RETRY_MS: i64 = 500;

/// The partitions for which the controller has refused a follower. The reason may be about to pass, and an idle partition
/// gets no fetch that would make its leader ask again.
#[derive(Default)]
pub(in crate::replicas) struct Refusals {
    keys: BTreeSet<PartitionKey>,
    due_ms: i64,
}

impl Refusals {
    pub fn next_deadline(&self) -> i64 {
        if self.keys.is_empty() { i64::MAX } else { self.due_ms }
    }
}

fn fell_behind(partition: &Partition, partition_epoch: i32, lagging: &LaggingFollower) -> EventKind {
    EventKind::FellBehind {
        topic: partition.topic.clone(),
        partition: partition.key.1,
        partition_epoch,
        follower: lagging.id,
        missing_records: lagging.log_end.map_or(-1, |log_end| lagging.leader_end - log_end),
        behind_ms: lagging.behind_ms,
        last_fetch_ms: lagging.last_fetch_ms.unwrap_or(-1),
    }
}

fn proposal(partition_index: i32, change: &IsrChange) -> alter_partition_request::PartitionData {
    let isr = change.isr.iter().map(|(broker_id, broker_epoch)| alter_partition_request::BrokerState {
        broker_id: *broker_id,
        broker_epoch: *broker_epoch,
        ..Default::default()
    });
    alter_partition_request::PartitionData {
        partition_index,
        leader_epoch: change.leader_epoch,
        new_isr_with_epochs: isr.collect(),
        partition_epoch: change.partition_epoch,
        ..Default::default()
    }
}

impl Replicas {
    /// Rules 6 and 8: collects the pending ISR changes and sends them in one AlterPartition request.
    pub(in crate::replicas) fn poll_isr_changes(&mut self, world: &World<'_>) -> bool {
        if self.isr_check.is_due(world.now) {
            let leaders = self.all.iter().filter(|(_, r)| r.partition.is_leader()).map(|(key, _)| *key);
            self.isr_candidates.extend(leaders.collect::<Vec<_>>());
        }
        if world.now.mono_ms >= self.isr_refusals.next_deadline() {
            self.retry_refused_followers(world);
        }
        if self.isr_candidates.is_empty() {
            return false;
        }
        let image = world.image;
        let mut topics: Vec<alter_partition_request::TopicData> = Vec::new();
        let mut asked = Vec::new();
        for key in std::mem::take(&mut self.isr_candidates) {
            let Some(replica) = self.all.get_mut(&key) else { continue };
            let state = image.partition(key.0, key.1);
            // A replica in a failed directory looks in sync as of its last fetch, but it will not fetch again.
            let serves =
                |b: &&BrokerRegistration| b.is_active() && b.has_online(state.and_then(|p| p.directory_of(b.id)));
            let min_isr = replica.partition.effective_min_isr();
            let is_welcome =
                |b: &&BrokerRegistration| !state.is_some_and(|p| is_kept_out(&self.peers, b.id, p, min_isr));
            let broker_epoch = |id: i32| image.brokers.get(&id).filter(serves).filter(is_welcome).map(|b| b.epoch);
            let is_offline =
                |id: i32| image.brokers.get(&id).is_some_and(|b| !b.has_online(state.and_then(|p| p.directory_of(id))));
            if replica.partition.discard_stale_positions(is_offline, world.now) {
                // An incremental fetch omits an idle partition. The session's next response restores the position.
                self.sessions.touch(key);
            }
            let Some(change) = replica.partition.poll_isr(&broker_epoch, world.now) else {
                if replica.partition.isr_retry_ms() < i64::MAX {
                    self.isr_candidates.insert(key);
                }
                continue;
            };
            asked.push((key, change.partition_epoch));
            for lagging in &change.lagging {
                let what = fell_behind(&replica.partition, change.partition_epoch, lagging);
                self.outcomes.push(Outcome::Event(what));
            }
            let partition = proposal(key.1, &change);
            match topics.last_mut().filter(|t| t.topic_id == key.0) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(alter_partition_request::TopicData {
                    topic_id: key.0,
                    partitions: vec![partition],
                    ..Default::default()
                }),
            }
        }
        if asked.is_empty() {
            return false;
        }
        let request = AlterPartitionRequest {
            broker_id: world.config.node_id,
            broker_epoch: world.broker_epoch(),
            topics,
            ..Default::default()
        };
        self.outcomes.push(Outcome::Send(PeerRequest::AlterPartition(asked, request)));
        true
    }

    /// Discards the positions of the followers outside the ISR. Only those that still fetch get one again and are proposed.
    fn retry_refused_followers(&mut self, world: &World<'_>) {
        for key in std::mem::take(&mut self.isr_refusals.keys) {
            if self.get_mut(key).is_some_and(|partition| partition.discard_stale_positions(|_| true, world.now)) {
                self.sessions.touch(key);
            }
        }
    }

    pub fn on_partitions_altered(
        &mut self,
        asked: &[(PartitionKey, i32)],
        response: &AlterPartitionResponse,
        world: &World<'_>,
    ) {
        let top = ErrorCode::from_i16(response.error_code);
        if top != ErrorCode::None {
            tracing::debug!(error = top.name(), "AlterPartition refused as a whole");
            return self.on_alter_partition_failed(asked, world);
        }
        let answers: BTreeMap<PartitionKey, _> = response
            .topics
            .iter()
            .flat_map(|t| t.partitions.iter().map(|p| ((t.topic_id, p.partition_index), p)))
            .collect();
        for (key, partition_epoch) in asked {
            let outcome = match answers.get(key) {
                Some(p) if p.error_code == 0 => AlterOutcome::Altered {
                    leader: p.leader_id,
                    leader_epoch: p.leader_epoch,
                    isr: p.isr.clone(),
                    partition_epoch: p.partition_epoch,
                },
                Some(p) => AlterOutcome::Refused(ErrorCode::from_i16(p.error_code)),
                None => AlterOutcome::Lost,
            };
            self.finish_alter(*key, *partition_epoch, outcome, world);
        }
    }

    pub fn on_alter_partition_failed(&mut self, asked: &[(PartitionKey, i32)], world: &World<'_>) {
        for (key, partition_epoch) in asked {
            self.finish_alter(*key, *partition_epoch, AlterOutcome::Lost, world);
        }
    }

    fn finish_alter(&mut self, key: PartitionKey, partition_epoch: i32, outcome: AlterOutcome, world: &World<'_>) {
        let Some(replica) = self.all.get_mut(&key) else { return };
        let isr = replica.partition.state().isr.len();
        if matches!(outcome, AlterOutcome::Refused(ErrorCode::IneligibleReplica)) {
            self.isr_refusals.due_ms = self.isr_refusals.next_deadline().min(world.now.mono_ms + REFUSAL_RETRY_MS);
            self.isr_refusals.keys.insert(key);
        }
        if replica.partition.on_altered(partition_epoch, outcome, world.now) {
            self.touched.push(key);
        }
        self.isr_changes.count(isr, replica.partition.state().isr.len());
        self.isr_candidates.insert(key);
    }
}
