//! Leader handover (rules 18 to 20): a producer gets no error for a batch that stays in the log. docs/guarantees.md has the limits.
//!
//! DIFFERS: a Kafka leader that is replaced answers every waiting produce request with NOT_LEADER_OR_FOLLOWER, although
//! the successor usually has the batch. The retry stores it twice if the producer is not idempotent or bumps its epoch.
//! In Zwirn, a stopping leader drains its partitions first, and a replaced leader asks its successor which batches it
//! has committed.
//!
//! The question is a probe: a Fetch request for an offset beyond every log. Zwirn and Apache Kafka both answer it with
//! a diverging epoch (rule 12) and the high watermark. They send no records and do not count it as a follower's
//! progress.

use std::collections::{BTreeMap, BTreeSet};

use metadata::image;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic, ReplicaState};
use protocol::messages::fetch_response::PartitionData;
use protocol::messages::{FetchRequest, FetchResponse};
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use replication::Partition;

use crate::health::PeerHealth;
use crate::links::Purpose;
use crate::replicas::outcome::broker_peer;
use crate::replicas::{Outcome, PeerRequest, Purgatory, ReplicaTable, World};

/// A leader check ends after this time. It covers a JVM follower that backs off for a second before it fetches again.
pub(crate) const LEADER_CHECK_MS: i64 = 5_000;
const PROBE_BACKOFF_MIN_MS: i64 = 2;
const PROBE_BACKOFF_MAX_MS: i64 = 100;
/// A stopping leader appends again after this time if the controller has not moved its partitions.
const PAUSE_MS: i64 = 2_000;

/// Invariant: this broker leads no partition in `checks`.
#[derive(Default)]
pub(in crate::replicas) struct Handovers {
    checks: BTreeMap<PartitionKey, LeaderCheck>,
    /// Probes to these brokers are in flight.
    in_flight: BTreeSet<ProbeTarget>,
    /// No check needs attention before this time. It is `None` only if there are no checks.
    due_ms: Option<i64>,
    /// A stopping leader holds produce requests until this time.
    pause_until_ms: Option<i64>,
    /// The log ends at the start of the pause that are not committed yet.
    drain_offsets: Vec<(PartitionKey, Offset)>,
}

/// A check that the leader in the metadata really leads.
struct LeaderCheck {
    leader: NodeId,
    leader_epoch: LeaderEpoch,
    /// The epoch of the last record in the local log, if this broker was the leader.
    last_epoch: Option<LeaderEpoch>,
    is_confirmed: bool,
    since_ms: i64,
    probe_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProbeTarget {
    leader: NodeId,
    /// A replica probes as a follower, which needs no topic ACL. A removed replica can only probe as a consumer.
    as_follower: bool,
}

/// A probe in flight, with the leader epoch and the record epoch that it names for each partition.
pub(crate) struct Probe {
    target: ProbeTarget,
    epochs: BTreeMap<PartitionKey, (LeaderEpoch, LeaderEpoch)>,
}

/// Why a produce request for a partition should wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// This broker is giving up the leadership, or its successor is not ready.
    Handover,
    /// This broker leads once it has created the log, or it is checking whether the leader has resigned.
    Takeover,
    /// The metadata show no such partition or no leader, but the client may have newer metadata.
    StaleMetadata,
    /// The log's directory has too much to write, or the log is about to move to another one.
    Congestion,
}

impl LeaderCheck {
    fn new(state: &image::Partition, last_epoch: Option<LeaderEpoch>, now: Now) -> Self {
        let (leader, leader_epoch) = (state.leader, state.leader_epoch);
        Self { leader, leader_epoch, last_epoch, is_confirmed: false, since_ms: now.mono_ms, probe_ms: now.mono_ms }
    }

    fn epochs(&self) -> (LeaderEpoch, LeaderEpoch) {
        (self.leader_epoch, self.last_epoch.unwrap_or(self.leader_epoch))
    }
}

impl Handovers {
    pub fn next_deadline(&self) -> i64 {
        self.due_ms.unwrap_or(i64::MAX)
    }

    /// Looks at all checks in the next turn.
    pub fn hurry(&mut self) {
        self.due_ms = self.due_ms.map(|_| i64::MIN);
    }

    /// Returns whether another broker's answer decides the partition's waiting produce requests.
    pub fn is_checking(&self, key: PartitionKey) -> bool {
        self.checks.contains_key(&key)
    }

    pub fn check(&self, is_leader: impl Fn(PartitionKey) -> bool) {
        assert!(!self.checks.keys().copied().any(is_leader), "a broker checks only other leaders");
        assert!(self.checks.is_empty() || self.due_ms.is_some(), "each check has a deadline");
    }

    pub fn is_draining(&self) -> bool {
        self.pause_until_ms.is_some()
    }

    /// Rule 18: pauses appends by producers, so that the followers can catch up.
    pub fn begin_drain(&mut self, table: &ReplicaTable, now: Now) {
        self.pause_until_ms = Some(now.mono_ms + PAUSE_MS);
        self.drain_offsets = table.leaders().map(|(key, p)| (key, p.log().end_offset())).collect();
    }

    /// Returns whether every batch from before the pause is written, and is committed or cannot be committed by this broker.
    pub fn poll_drain(&mut self, table: &ReplicaTable) -> bool {
        self.drain_offsets.retain(|(key, end)| {
            let can_commit = |p: &Partition| p.is_replicated(*end).is_none() && !p.is_under_min_isr();
            table.partition(*key).is_some_and(|p| p.flush_outcome(*end).is_none() || can_commit(&p))
        });
        self.drain_offsets.is_empty()
    }

    /// Returns whether a producer waits for a successor's answer or for this broker's. A full disk ends the wait for the latter.
    pub fn has_unresolved_batches(&self, table: &ReplicaTable, purgatory: &Purgatory) -> bool {
        let can_answer = |p: &Partition| p.answers_producers() && !p.log().has_blocked_writes();
        let own = table.iter().filter(|(_, replica)| can_answer(&replica.partition)).map(|(key, _)| key);
        self.checks.keys().chain(own).any(|key| purgatory.has_waiting_produces(*key))
    }

    pub fn hold_reason(&self, key: PartitionKey, table: &ReplicaTable, world: &World<'_>) -> Option<HoldReason> {
        if table.absence(key) == ErrorCode::KafkaStorageError {
            return None;
        }
        let pause_until_ms = self.pause_until_ms;
        if table.partition(key).is_some_and(|p| p.is_leader()) {
            if table.get(key).is_some_and(|replica| replica.is_congested()) {
                return Some(HoldReason::Congestion);
            }
            let is_paused = pause_until_ms.is_some_and(|until_ms| world.now.mono_ms < until_ms);
            return is_paused.then_some(HoldReason::Handover);
        }
        if let Some(check) = self.checks.get(&key) {
            let reason = if check.last_epoch.is_some() { HoldReason::Handover } else { HoldReason::Takeover };
            return (!check.is_confirmed).then_some(reason);
        }
        let local = world.config.node_id;
        let is_eligible = |state: &image::Partition| state.isr.contains(&local) || state.elr.contains(&local);
        match world.image.partition(key.topic_id, key.partition) {
            _ if pause_until_ms.is_some() => None,
            Some(state) if state.leader == local => Some(HoldReason::Takeover),
            Some(state) if state.has_leader() || !is_eligible(state) => None,
            _ => Some(HoldReason::StaleMetadata),
        }
    }

    /// A producer has written to a follower. The leader's answer shows which of the two has stale metadata.
    pub fn check_leader(&mut self, key: PartitionKey, table: &ReplicaTable, world: &World<'_>) {
        let Some(leader) = table.partition(key).and_then(|partition| partition.followed_leader()) else { return };
        let Some(state) = world.image.partition(key.topic_id, key.partition).filter(|state| state.leader == leader)
        else {
            return;
        };
        if self.pause_until_ms.is_none() && !self.is_checking(key) {
            self.checks.insert(key, LeaderCheck::new(state, None, world.now));
            self.due_ms = Some(world.now.mono_ms);
        }
    }

    /// Must be called before `state` is applied to the replica, which may truncate or remove its log.
    pub fn track_leader_change(
        &mut self,
        key: PartitionKey,
        state: &image::Partition,
        table: &ReplicaTable,
        world: &World<'_>,
        purgatory: &mut Purgatory,
        outcomes: &mut Vec<Outcome>,
    ) {
        let is_led_elsewhere = state.has_leader() && state.leader != world.config.node_id;
        if let Some(check) = self.checks.get_mut(&key) {
            if !is_led_elsewhere {
                self.end_leader_check(key, purgatory, outcomes);
            } else if state.leader_epoch != check.leader_epoch {
                *check =
                    LeaderCheck { since_ms: check.since_ms, ..LeaderCheck::new(state, check.last_epoch, world.now) };
            }
        } else {
            let is_replaced = |p: &Partition| p.is_leader() && p.leader_epoch() < state.leader_epoch;
            let Some(partition) = table.partition(key).filter(|p| is_led_elsewhere && is_replaced(p)) else { return };
            let log = partition.log();
            let last_epoch = log.epochs().epoch_at(log.end_offset() - 1).filter(|epoch| epoch.is_known());
            let last_epoch = last_epoch.unwrap_or(partition.leader_epoch());
            // The high watermark may have moved earlier in this turn.
            purgatory.settle_produces(key, table.partition(key).as_deref().ok_or(table.absence(key)), false, outcomes);
            self.checks.insert(key, LeaderCheck::new(state, Some(last_epoch), world.now));
        }
        self.due_ms = Some(world.now.mono_ms);
    }

    fn end_leader_check(&mut self, key: PartitionKey, purgatory: &mut Purgatory, outcomes: &mut Vec<Outcome>) {
        self.checks.remove(&key);
        purgatory.resolve_produces(key, outcomes, |_| Some(ErrorCode::NotLeaderOrFollower));
    }

    pub fn end_leader_checks(&mut self, purgatory: &mut Purgatory, outcomes: &mut Vec<Outcome>) {
        while let Some(key) = self.checks.keys().next().copied() {
            self.end_leader_check(key, purgatory, outcomes);
        }
        self.due_ms = None;
        outcomes.push(Outcome::UnreadyLeaders(BTreeSet::new()));
    }

    #[inline]
    pub fn poll(
        &mut self,
        peers: &PeerHealth,
        world: &World<'_>,
        purgatory: &mut Purgatory,
        outcomes: &mut Vec<Outcome>,
    ) {
        if self.due_ms.is_some_and(|due_ms| due_ms <= world.now.mono_ms) {
            self.drive_leader_checks(peers, world, purgatory, outcomes);
        }
    }

    #[cold]
    fn drive_leader_checks(
        &mut self,
        peers: &PeerHealth,
        world: &World<'_>,
        purgatory: &mut Purgatory,
        outcomes: &mut Vec<Outcome>,
    ) {
        let now_ms = world.now.mono_ms;
        let mut probes: BTreeMap<ProbeTarget, BTreeMap<PartitionKey, (LeaderEpoch, LeaderEpoch)>> = BTreeMap::new();
        let (mut expired, mut due_ms) = (Vec::new(), i64::MAX);
        for (key, check) in &self.checks {
            // A leader that does not answer this broker cannot confirm anything.
            let deadline_ms = check.since_ms + if peers.silent.contains(&check.leader) { 0 } else { LEADER_CHECK_MS };
            let Some(state) = world.image.partition(key.topic_id, key.partition).filter(|_| now_ms < deadline_ms)
            else {
                expired.push(*key);
                continue;
            };
            due_ms = due_ms.min(deadline_ms);
            let target =
                ProbeTarget { leader: check.leader, as_follower: state.replicas.contains(&world.config.node_id) };
            if check.probe_ms > now_ms {
                due_ms = due_ms.min(check.probe_ms);
            } else if !self.in_flight.contains(&target) {
                probes.entry(target).or_default().insert(*key, check.epochs());
            }
        }
        expired.into_iter().for_each(|key| self.end_leader_check(key, purgatory, outcomes));
        for (target, epochs) in probes {
            self.send_probe(Probe { target, epochs }, world, purgatory, outcomes);
        }
        let checks = &self.checks;
        self.due_ms = (!checks.is_empty()).then_some(due_ms);
        let unready = checks.values().filter(|check| check.last_epoch.is_some() && !check.is_confirmed);
        outcomes.push(Outcome::UnreadyLeaders(unready.map(|check| check.leader).collect()));
    }

    fn send_probe(&mut self, probe: Probe, world: &World<'_>, purgatory: &mut Purgatory, outcomes: &mut Vec<Outcome>) {
        let Some(peer) = broker_peer(probe.target.leader, Purpose::Handover, world) else {
            return probe.epochs.into_keys().for_each(|key| self.end_leader_check(key, purgatory, outcomes));
        };
        let mut request = FetchRequest { replica_id: -1, session_epoch: -1, max_bytes: 1, ..Default::default() };
        if probe.target.as_follower {
            let (replica_id, replica_epoch) = (world.config.node_id.0, world.broker_epoch());
            request.replica_state = ReplicaState { replica_id, replica_epoch, ..Default::default() };
        }
        for (&PartitionKey { topic_id, partition }, &(current_leader_epoch, last_fetched_epoch)) in &probe.epochs {
            let fetch_offset = i64::MAX;
            let partition = FetchPartition {
                partition,
                current_leader_epoch: current_leader_epoch.0,
                fetch_offset,
                last_fetched_epoch: last_fetched_epoch.0,
                ..Default::default()
            };
            match request.topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
                Some(topic) => topic.partitions.push(partition),
                None => request.topics.push(FetchTopic { topic_id, partitions: vec![partition], ..Default::default() }),
            }
        }
        self.in_flight.insert(probe.target);
        outcomes.push(Outcome::Send(PeerRequest::Probe { probe: Box::new(probe), peer, request }));
    }

    /// `answer` is the version and body of the response, or `None` if the request failed.
    pub fn on_probe_result(
        &mut self,
        probe: &Probe,
        answer: Option<(i16, &[u8])>,
        now: Now,
        purgatory: &mut Purgatory,
        outcomes: &mut Vec<Outcome>,
    ) {
        self.in_flight.remove(&probe.target);
        self.due_ms = Some(now.mono_ms);
        let response: Option<FetchResponse<'_>> = answer.and_then(|(version, body)| decode_all(body, version).ok());
        let topics = response.iter().flat_map(|response| &response.responses);
        let parts: BTreeMap<PartitionKey, _> = topics
            .flat_map(|t| t.partitions.iter().map(|p| (PartitionKey::new(t.topic_id, p.partition_index), p)))
            .collect();
        for (key, epochs) in &probe.epochs {
            let Some(check) = self.checks.get_mut(key).filter(|c| c.epochs() == *epochs) else { continue };
            let backoff_ms = ((now.mono_ms - check.since_ms) / 4).clamp(PROBE_BACKOFF_MIN_MS, PROBE_BACKOFF_MAX_MS);
            check.probe_ms = now.mono_ms + backoff_ms;
            let Some(part) = parts.get(key) else { continue };
            tracing::debug!(topic = %key.topic_id, partition = key.partition, leader = check.leader.0, error = part.error_code, epoch = part.diverging_epoch.epoch, epoch_end = part.diverging_epoch.end_offset, high_watermark = part.high_watermark, "the leader answered a probe");
            match ErrorCode::from_i16(part.error_code) {
                ErrorCode::None => {
                    check.is_confirmed = true;
                    purgatory.resolve_produces(*key, outcomes, |end| batch_result(end, epochs.1, part));
                    if !purgatory.has_waiting_produces(*key) {
                        self.end_leader_check(*key, purgatory, outcomes);
                    }
                }
                ErrorCode::TopicAuthorizationFailed | ErrorCode::OffsetOutOfRange => {
                    self.end_leader_check(*key, purgatory, outcomes)
                }
                _ => {}
            }
        }
    }
}

/// Rule 19: returns the result for a batch that ends at `end`, or `None` while the successor has yet to commit it.
fn batch_result(end: Offset, last_epoch: LeaderEpoch, successor: &PartitionData<'_>) -> Option<ErrorCode> {
    let shared = &successor.diverging_epoch;
    // A leader places the end of an epoch that it has no records of at its log start, which proves nothing.
    if LeaderEpoch(shared.epoch) != last_epoch
        || Offset(shared.end_offset) < end
        || shared.end_offset <= successor.log_start_offset
    {
        return Some(ErrorCode::NotLeaderOrFollower);
    }
    (Offset(successor.high_watermark) >= end).then_some(ErrorCode::None)
}

#[cfg(test)]
mod tests {
    use protocol::messages::fetch_response::EpochEndOffset;

    use super::*;

    #[test]
    fn only_a_batch_that_the_successor_has_committed_is_acknowledged() {
        let result = |epoch, end_offset, log_start_offset, high_watermark| {
            let diverging_epoch = EpochEndOffset { epoch, end_offset, ..Default::default() };
            batch_result(
                Offset(10),
                LeaderEpoch(3),
                &PartitionData { diverging_epoch, log_start_offset, high_watermark, ..Default::default() },
            )
        };
        assert_eq!(result(3, 10, 0, 10), Some(ErrorCode::None));
        assert_eq!(result(3, 10, 0, 9), None);
        for refused in [result(3, 9, 0, 20), result(2, 10, 0, 20), result(3, 15, 15, 20), result(-1, -1, 0, 20)] {
            assert_eq!(refused, Some(ErrorCode::NotLeaderOrFollower));
        }
    }
}
