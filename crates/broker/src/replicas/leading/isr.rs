//! Proposes ISR changes for the partitions that this broker leads, and applies the controller's responses.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use metadata::config::NodeConfig;
use metadata::controller::ISR_RETRY_TAG;
use metadata::image::BrokerRegistration;
use protocol::error::ErrorCode;
use protocol::messages::{AlterPartitionRequest, AlterPartitionResponse, alter_partition_request};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{LeaderEpoch, NodeId, PartitionKey};
use replication::{AlterOutcome, IsrChange, LaggingFollower, Partition};

use crate::health::PeerHealth;
use crate::replicas::fetch::sessions::Sessions;
use crate::replicas::health::is_kept_out;
use crate::replicas::periodic::Periodic;
use crate::replicas::{Outcome, PeerRequest, Purgatory, ReplicaTable, World};
use crate::status::IsrChanges;

/// A follower that the controller found ineligible is considered again after this time.
const REFUSAL_RETRY_MS: i64 = 500;

fn fell_behind(partition: &Partition, partition_epoch: i32, lagging: &LaggingFollower) -> EventKind {
    EventKind::FellBehind {
        topic: partition.topic.clone(),
        partition: partition.key.partition,
        partition_epoch,
        follower: lagging.id.0,
        missing_records: lagging.log_end.map_or(-1, |log_end| lagging.leader_end - log_end),
        behind_ms: lagging.behind_ms,
        last_fetch_ms: lagging.last_fetch_ms.unwrap_or(-1),
    }
}

fn proposal(partition_index: i32, change: &IsrChange) -> alter_partition_request::PartitionData {
    let isr = change.isr.iter().map(|(broker_id, broker_epoch)| alter_partition_request::BrokerState {
        broker_id: broker_id.0,
        broker_epoch: *broker_epoch,
        ..Default::default()
    });
    alter_partition_request::PartitionData {
        partition_index,
        leader_epoch: change.leader_epoch.0,
        new_isr_with_epochs: isr.collect(),
        partition_epoch: change.partition_epoch,
        unknown_tags: if change.is_retry { UnknownTags::one(ISR_RETRY_TAG, &[]) } else { UnknownTags::default() },
        ..Default::default()
    }
}

pub(in crate::replicas) struct IsrUpdates {
    /// Led partitions whose ISR may need to change.
    candidates: BTreeSet<PartitionKey>,
    /// The partitions for which the controller has refused a follower. The reason may be about to pass, and an idle partition
    /// gets no fetch that would make its leader ask again.
    refused: BTreeSet<PartitionKey>,
    refused_due_ms: i64,
    lag_check: Periodic,
    counts: IsrChanges,
}

impl IsrUpdates {
    pub fn new(config: &NodeConfig, now: Now) -> Self {
        let check_ms = config.replica_lag_time_max_ms / 2;
        Self {
            candidates: BTreeSet::new(),
            refused: BTreeSet::new(),
            refused_due_ms: 0,
            lag_check: Periodic::new(check_ms, check_ms, now),
            counts: IsrChanges::default(),
        }
    }

    /// Makes the next poll check whether the partition's ISR has to change.
    pub fn review(&mut self, key: PartitionKey) {
        self.candidates.insert(key);
    }

    pub fn review_all(&mut self, keys: impl IntoIterator<Item = PartitionKey>) {
        self.candidates.extend(keys);
    }

    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Counts a change that has arrived with the metadata.
    pub fn count(&mut self, size_before: usize, size: usize) {
        self.counts.count(size_before, size);
    }

    pub fn counts(&self) -> IsrChanges {
        self.counts
    }

    pub fn next_deadline(&self) -> i64 {
        self.lag_check.due_ms().min(self.refused_deadline())
    }

    fn refused_deadline(&self) -> i64 {
        if self.refused.is_empty() { i64::MAX } else { self.refused_due_ms }
    }

    /// The earliest time at which a partition repeats a failed request.
    pub fn next_retry_ms(&self, table: &ReplicaTable) -> i64 {
        self.candidates
            .iter()
            .filter_map(|key| table.partition(*key))
            .map(|partition| partition.isr_retry_ms())
            .fold(i64::MAX, i64::min)
    }

    /// Rules 6 and 8: collects the pending ISR changes and sends them in one AlterPartition request.
    pub fn poll(
        &mut self,
        table: &mut ReplicaTable,
        sessions: &Sessions,
        peers: &PeerHealth,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> bool {
        if self.lag_check.is_due(world.now) {
            self.review_all(table.leaders().map(|(key, _)| key));
        }
        if world.now.mono_ms >= self.refused_deadline() {
            self.retry_refused_followers(table, sessions, world);
        }
        if self.candidates.is_empty() {
            return false;
        }
        let image = world.image;
        let mut topics: Vec<alter_partition_request::TopicData> = Vec::new();
        let mut asked = Vec::new();
        for key in std::mem::take(&mut self.candidates) {
            let Some(replica) = table.get_mut(key) else { continue };
            let state = image.partition(key.topic_id, key.partition);
            // A replica in a failed directory looks in sync as of its last fetch, but it will not fetch again.
            let serves =
                |b: &&BrokerRegistration| b.is_active() && b.has_online(state.and_then(|p| p.directory_of(b.id)));
            let min_isr = replica.partition.effective_min_isr();
            let is_welcome = |b: &&BrokerRegistration| !state.is_some_and(|p| is_kept_out(peers, b.id, p, min_isr));
            let broker_epoch = |id: NodeId| image.brokers.get(&id).filter(serves).filter(is_welcome).map(|b| b.epoch);
            let is_offline = |id: NodeId| {
                image.brokers.get(&id).is_some_and(|b| !b.has_online(state.and_then(|p| p.directory_of(id))))
            };
            if replica.partition.discard_stale_positions(is_offline, world.now) {
                // An incremental fetch omits an idle partition. The session's next response restores the position.
                sessions.touch(key, &mut Default::default());
            }
            let Some(change) = replica.partition.poll_isr(&broker_epoch, world.now) else {
                if replica.partition.isr_retry_ms() < i64::MAX {
                    self.candidates.insert(key);
                }
                continue;
            };
            asked.push((key, change.partition_epoch));
            for lagging in &change.lagging {
                let what = fell_behind(&replica.partition, change.partition_epoch, lagging);
                outcomes.push(Outcome::Event(what));
            }
            let partition = proposal(key.partition, &change);
            match topics.last_mut().filter(|t| t.topic_id == key.topic_id) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(alter_partition_request::TopicData {
                    topic_id: key.topic_id,
                    partitions: vec![partition],
                    ..Default::default()
                }),
            }
        }
        if asked.is_empty() {
            return false;
        }
        let request = AlterPartitionRequest {
            broker_id: world.config.node_id.0,
            broker_epoch: world.broker_epoch(),
            topics,
            ..Default::default()
        };
        outcomes.push(Outcome::Send(PeerRequest::AlterPartition(asked, request)));
        true
    }

    /// Discards the positions of the followers outside the ISR. Only those that still fetch get one again and are proposed.
    fn retry_refused_followers(&mut self, table: &mut ReplicaTable, sessions: &Sessions, world: &World<'_>) {
        for key in std::mem::take(&mut self.refused) {
            if table.partition_mut(key).is_some_and(|partition| partition.discard_stale_positions(|_| true, world.now))
            {
                sessions.touch(key, &mut Default::default());
            }
        }
    }

    /// `response` is `None` if the request has failed.
    pub fn on_response(
        &mut self,
        asked: &[(PartitionKey, i32)],
        response: Option<&AlterPartitionResponse>,
        table: &mut ReplicaTable,
        purgatory: &mut Purgatory,
        world: &World<'_>,
    ) {
        let top = response.map_or(ErrorCode::None, |response| ErrorCode::from_i16(response.error_code));
        if top != ErrorCode::None {
            tracing::debug!(error = top.name(), "AlterPartition refused as a whole");
        }
        let answers: BTreeMap<PartitionKey, _> = response
            .filter(|_| top == ErrorCode::None)
            .into_iter()
            .flat_map(|response| &response.topics)
            .flat_map(|t| t.partitions.iter().map(|p| (PartitionKey::new(t.topic_id, p.partition_index), p)))
            .collect();
        for &(key, partition_epoch) in asked {
            let outcome = match answers.get(&key) {
                Some(p) if p.error_code == 0 => AlterOutcome::Altered {
                    leader: NodeId(p.leader_id),
                    leader_epoch: LeaderEpoch(p.leader_epoch),
                    isr: NodeId::from_wire(&p.isr),
                    partition_epoch: p.partition_epoch,
                },
                Some(p) => AlterOutcome::Refused(ErrorCode::from_i16(p.error_code)),
                None => AlterOutcome::Lost,
            };
            let Some(replica) = table.get_mut(key) else { continue };
            let isr = replica.partition.state().isr.len();
            if matches!(outcome, AlterOutcome::Refused(ErrorCode::IneligibleReplica)) {
                self.refused_due_ms = self.refused_deadline().min(world.now.mono_ms + REFUSAL_RETRY_MS);
                self.refused.insert(key);
            }
            if replica.partition.on_altered(partition_epoch, outcome, world.now) {
                purgatory.touch(key);
            }
            self.counts.count(isr, replica.partition.state().isr.len());
            self.candidates.insert(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas::tests::{append, at, config, key, table, world};

    #[test]
    fn lagging_followers_leave_in_one_request_which_is_repeated_after_a_failure() {
        let (image, config) = (Default::default(), config("replica.lag.time.max.ms=1000"));
        let (mut isr, mut table) = (IsrUpdates::new(&config, at(0)), table(&config, &[&[1, 2], &[1], &[1, 3]]));
        let poll = |isr: &mut IsrUpdates, table: &mut ReplicaTable, ms| {
            let (world, mut outcomes) = (world(&image, &config, ms), Vec::new());
            isr.poll(
                table,
                &Sessions::new(world.config, fastrand::Rng::with_seed(0)),
                &PeerHealth::default(),
                &world,
                &mut outcomes,
            );
            match outcomes.pop() {
                Some(Outcome::Send(PeerRequest::AlterPartition(asked, _))) => asked,
                _ => Vec::new(),
            }
        };
        for partition in 0..3 {
            append(&mut table, partition);
        }
        let both = [(key(0), 0), (key(2), 0)];
        assert_eq!([900, 1_400, 1_900].map(|ms| poll(&mut isr, &mut table, ms)), [&[][..], &both, &[]]);
        isr.on_response(&both, None, &mut table, &mut Purgatory::default(), &world(&image, &config, 1_900));
        let retry_ms = isr.next_retry_ms(&table);
        assert!(retry_ms < i64::MAX);
        assert_eq!(poll(&mut isr, &mut table, retry_ms), both);
    }
}
