//! Unclean recovery (KIP-966): the election for a partition in which no replica is known to be complete.
//!
//! DIFFERS: Kafka elects the last leader as soon as it returns, even with an empty disk, and the other replicas truncate
//! their logs to match. Here brokers report the log ends of leaderless partitions, and the most complete log wins.

use std::collections::BTreeMap;

use protocol::messages::{BrokerHeartbeatRequest, MetadataRecord};
use protocol::time::Now;
use protocol::wire::{UnknownTags, Uuid};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};

use super::completeness::IncompleteReplicas;
use super::partition_change::Election;
use super::{Controller, Record};
use crate::image::Partition;

/// A tagged field of BrokerHeartbeat that holds [`LogEndReport`]s. Zwirn always sends it, and Kafka ignores it.
const LOG_ENDS_TAG: u32 = 0x5a57;
/// This field has each report's `deleted_end`, in the same order. Earlier releases lack it.
const DELETED_ENDS_TAG: u32 = 0x5a56;
const REPORT_BYTES: usize = 36;
/// After an unclean shutdown, the last leader waits this long for absent replicas.
pub(super) const RECOVERY_TIMEOUT_MS: i64 = 5 * 60_000;
/// The interval at which the controller logs the elections that still wait, and the most that it names each time.
const REMINDER_MS: i64 = 60_000;
const REMINDERS_MAX: usize = 10;

/// The greater of two log ends belongs to the more complete log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The latest leader epoch in the log, or −1.
    pub epoch: LeaderEpoch,
    pub offset: Offset,
}

/// A broker's log end for a leaderless partition. The log cannot grow while `leader_epoch` lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEndReport {
    pub partition: PartitionKey,
    pub leader_epoch: LeaderEpoch,
    pub end: LogEnd,
    /// Users have deleted the records below this offset.
    pub deleted_end: Offset,
}

impl LogEndReport {
    /// Returns the tagged fields of a heartbeat that carries these reports.
    pub fn encode_all(reports: impl IntoIterator<Item = LogEndReport>) -> UnknownTags {
        let (mut bytes, mut deleted_ends) = (Vec::new(), Vec::new());
        for LogEndReport { partition: key, leader_epoch, end, deleted_end } in reports {
            deleted_ends.extend(deleted_end.0.to_be_bytes());
            bytes.extend(key.topic_id.0);
            bytes.extend([key.partition, leader_epoch.0, end.epoch.0].into_iter().flat_map(i32::to_be_bytes));
            bytes.extend(end.offset.0.to_be_bytes());
        }
        UnknownTags::one(DELETED_ENDS_TAG, &deleted_ends).and(LOG_ENDS_TAG, &bytes)
    }

    /// Returns `None` if the sender runs Apache Kafka.
    fn decode_all(tags: &UnknownTags) -> Option<impl Iterator<Item = LogEndReport>> {
        let deleted_ends = tags.get(DELETED_ENDS_TAG).unwrap_or_default().as_chunks().0.iter();
        let deleted_ends = deleted_ends.map(|bytes| i64::from_be_bytes(*bytes)).chain(std::iter::repeat(0)).map(Offset);
        Some(tags.get(LOG_ENDS_TAG)?.chunks(REPORT_BYTES).zip(deleted_ends).filter_map(LogEndReport::decode))
    }

    fn decode((bytes, deleted_end): (&[u8], Offset)) -> Option<LogEndReport> {
        let int = |at: usize| Some(i32::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let offset = Offset(i64::from_be_bytes(*bytes.get(28..)?.first_chunk()?));
        let end =
            LogEnd { epoch: if offset > Offset::ZERO { LeaderEpoch(int(24)?) } else { LeaderEpoch::NONE }, offset };
        Some(LogEndReport {
            partition: PartitionKey::new(Uuid(*bytes.first_chunk()?), int(16)?),
            leader_epoch: LeaderEpoch(int(20)?),
            end,
            deleted_end,
        })
    }
}

struct StoredReport {
    report: LogEndReport,
    first_ms: i64,
    latest_ms: i64,
}

/// The state of an available replica's log as the controller knows it, from the least to the most promising.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LogState {
    Empty,
    /// A later heartbeat will bring the report.
    Pending,
    /// The broker runs Apache Kafka and sends no reports.
    Unknown,
    EndsAt(LogEnd),
}

/// The replicas among which an unclean recovery chooses.
pub(super) struct Candidates {
    /// These replicas can lead now. They are in assignment order.
    pub available: Vec<NodeId>,
    /// These replicas report damage.
    pub damaged: Vec<NodeId>,
    /// A registered broker has a replica that is not available.
    pub is_any_absent: bool,
    /// `None` if the last leader is unknown or its log was replaced.
    pub last_leader: Option<NodeId>,
}

/// This state is not in the metadata log. A new controller receives the reports with the next heartbeats.
#[derive(Default)]
pub(super) struct UncleanRecovery {
    /// The reports in each broker's latest heartbeat, or `None` if it lacked the tagged field.
    reports: BTreeMap<NodeId, Option<BTreeMap<PartitionKey, StoredReport>>>,
    /// The replicas that may have lost records before each broker's last registration.
    incomplete: BTreeMap<NodeId, IncompleteReplicas>,
    /// Without ELR the last ISR member stays in the ISR after an unclean shutdown. The value is the leader epoch in which
    /// that happened.
    suspect_isrs: BTreeMap<PartitionKey, LeaderEpoch>,
    reminder_at_ms: i64,
}

impl UncleanRecovery {
    pub fn is_isr_suspect(&self, key: PartitionKey, partition: &Partition) -> bool {
        self.suspect_isrs.get(&key) == Some(&partition.leader_epoch)
    }

    /// Whether the broker's latest heartbeat lacked the field that Zwirn always sends.
    pub fn runs_kafka(&self, broker: NodeId) -> bool {
        matches!(self.reports.get(&broker), Some(None))
    }

    pub fn forget_report(&mut self, broker: NodeId, key: PartitionKey) {
        if let Some(Some(reports)) = self.reports.get_mut(&broker) {
            reports.remove(&key);
        }
    }

    fn report(&self, broker: NodeId, key: PartitionKey, leader_epoch: LeaderEpoch) -> Option<&StoredReport> {
        self.reports.get(&broker)?.as_ref()?.get(&key).filter(|stored| stored.report.leader_epoch == leader_epoch)
    }

    fn log_state(&self, broker: NodeId, key: PartitionKey, leader_epoch: LeaderEpoch) -> LogState {
        match self.report(broker, key, leader_epoch) {
            Some(stored) if stored.report.end.offset > Offset::ZERO => LogState::EndsAt(stored.report.end),
            Some(_) => LogState::Empty,
            None if self.runs_kafka(broker) => LogState::Unknown,
            None => LogState::Pending,
        }
    }

    /// Rule 17: returns whether the controller knows enough to elect [`UncleanRecovery::best`] without an operator.
    pub fn can_decide(&self, key: PartitionKey, leader_epoch: LeaderEpoch, candidates: &Candidates) -> bool {
        let Candidates { available, is_any_absent, last_leader, .. } = candidates;
        let state = |broker: &NodeId| self.log_state(*broker, key, leader_epoch);
        let count = |wanted: LogState| available.iter().filter(|r| state(r) == wanted).count();
        let has_all = !is_any_absent && (available.len() == 1 || !self.awaits_report(key, leader_epoch, candidates));
        let Some(last) = last_leader else {
            return has_all && (count(LogState::Unknown) == 0 || available.len() - count(LogState::Empty) == 1);
        };
        let waited_ms = self.report(*last, key, leader_epoch).map_or(0, |r| r.latest_ms - r.first_ms);
        available.contains(last) && (has_all || state(last) == LogState::Unknown || waited_ms >= RECOVERY_TIMEOUT_MS)
    }

    /// Whether an available replica has yet to report its log.
    pub fn awaits_report(
        &self,
        key: PartitionKey,
        leader_epoch: LeaderEpoch,
        Candidates { available, .. }: &Candidates,
    ) -> bool {
        available.iter().any(|r| self.log_state(*r, key, leader_epoch) == LogState::Pending)
    }

    /// Returns the available replica with the most complete log. The last leader loses only to a log that is known to
    /// be better.
    pub fn best(&self, key: PartitionKey, leader_epoch: LeaderEpoch, candidates: &Candidates) -> Option<NodeId> {
        let state = |broker: NodeId| self.log_state(broker, key, leader_epoch);
        let last = candidates.last_leader.filter(|last| candidates.available.contains(last));
        let may_win = |broker: &NodeId| match (last.map(state), state(*broker)) {
            (None | Some(LogState::Empty), _) => true,
            // A shorter log with a later epoch ends in records that were never committed.
            (Some(LogState::EndsAt(of_last)), LogState::EndsAt(end)) => end.offset >= of_last.offset,
            _ => Some(*broker) == last,
        };
        let rank = |broker: &NodeId| {
            // Of two logs with the same end, the one that was shut down uncleanly may be damaged further down.
            let is_unclean = self.incomplete.get(broker).is_some_and(|replicas| replicas.contains(key));
            let is_intact = matches!(state(*broker), LogState::EndsAt(_)) && !is_unclean;
            // A replica that has missed a deletion would bring its records back.
            let deleted_end = self.report(*broker, key, leader_epoch).map(|stored| stored.report.deleted_end);
            (state(*broker), !candidates.damaged.contains(broker), is_intact, deleted_end, Some(*broker) == last)
        };
        candidates.available.iter().copied().rev().filter(may_win).max_by_key(rank)
    }
}

impl Controller {
    /// The image shows that the broker's registration was replaced or removed.
    pub(super) fn note_restart(&mut self, broker: NodeId, incomplete: IncompleteReplicas) {
        self.reports.forget(broker);
        let (image, recovery) = (&self.image, &mut self.recovery);
        recovery.reports.remove(&broker);
        recovery.suspect_isrs.retain(|key, epoch| {
            image.partition(key.topic_id, key.partition).is_some_and(|p| p.leader_epoch == *epoch)
        });
        if incomplete.is_empty() {
            recovery.incomplete.remove(&broker);
            return;
        }
        for topic in image.topics.values() {
            let suspects = topic.partitions.iter().filter(|(_, p)| p.isr == [broker] && p.replicas.len() > 1);
            let suspects = suspects.map(|(number, p)| (PartitionKey::new(topic.id, *number), p.leader_epoch));
            recovery.suspect_isrs.extend(suspects.filter(|(key, _)| incomplete.contains(*key)));
        }
        recovery.incomplete.insert(broker, incomplete);
    }

    /// Returns the partitions that have a running replica, but no leader because none is known to be complete.
    fn recovery_waits(&self) -> BTreeMap<PartitionKey, &Partition> {
        let reported = self.recovery.reports.values().flatten().flat_map(BTreeMap::keys);
        let waiting = reported.filter_map(|key| {
            let p = self.image.partition(key.topic_id, key.partition).filter(|p| !p.has_leader())?;
            ((p.isr.is_empty() && p.elr.is_empty()) || self.recovery.is_isr_suspect(*key, p)).then_some((*key, p))
        });
        waiting.collect()
    }

    /// The number of partitions whose unclean recovery waits.
    pub fn partitions_awaiting_recovery(&self) -> usize {
        self.recovery_waits().len()
    }

    /// Some of these waits end only when an operator acts, so the controller keeps reporting them.
    pub(super) fn log_recovery_waits(&mut self, now: Now) {
        if now.mono_ms < self.recovery.reminder_at_ms {
            return;
        }
        self.recovery.reminder_at_ms = now.mono_ms + REMINDER_MS;
        if self.image.is_restoring() {
            return tracing::warn!(
                "the metadata was restored, so partitions have no leader until you run `zwirn metadata resume`; see docs/disasters.md"
            );
        }
        let waits = self.recovery_waits();
        for (key, p) in waits.iter().take(REMINDERS_MAX) {
            let has_report = |r: &NodeId| self.recovery.report(*r, *key, p.leader_epoch).is_some();
            let awaited: Vec<NodeId> =
                p.replicas.iter().copied().filter(|r| !self.image.is_active_broker(*r) || !has_report(r)).collect();
            tracing::error!(
                topic = %self.image.topics[&key.topic_id].name, partition = key.partition, ?awaited, waiting_partitions = waits.len(),
                "the partition has no leader, because no replica is known to be complete. Bring the awaited replicas back, or run an unclean election and accept the loss of records that only they have"
            );
        }
    }

    /// Stores a heartbeat's reports. Returns whether it is the first heartbeat of this incarnation to this controller.
    pub(super) fn store_log_ends(&mut self, request: &BrokerHeartbeatRequest, now: Now) -> bool {
        let broker = NodeId(request.broker_id);
        let store = |report: LogEndReport| {
            let key = report.partition;
            let partition =
                self.image.partition(key.topic_id, key.partition).filter(|p| p.leader_epoch == report.leader_epoch)?;
            let before = self.recovery.report(broker, key, report.leader_epoch);
            if before.is_none()
                && partition.isr.is_empty()
                && partition.elr.is_empty()
                && partition.replicas.len() > 1
                && !self.image.is_restoring()
            {
                let topic = &self.image.topics.get(&key.topic_id)?.name;
                tracing::info!(%topic, partition = key.partition, broker = broker.0, log_end = report.end.offset.0, replicas = ?partition.replicas, "no replica is known to be complete; the election waits for the log ends of all replicas");
            }
            let first_ms = before.map_or(now.mono_ms, |stored| stored.first_ms);
            Some((key, StoredReport { report, first_ms, latest_ms: now.mono_ms }))
        };
        let reports = LogEndReport::decode_all(&request.unknown_tags).map(|all| all.filter_map(store).collect());
        self.recovery.reports.insert(broker, reports).is_none()
    }

    /// Returns the elections that a broker's latest heartbeat makes possible. The first heartbeat concerns all of its
    /// partitions, because it shows whether the broker sends reports at all.
    pub(super) fn recovery_elections(&self, broker: NodeId, is_first: bool) -> Vec<Record> {
        let keys: Vec<PartitionKey> = match is_first {
            true => self
                .partitions(|p| !p.has_leader())
                .map(|(topic, number, _)| PartitionKey::new(topic, number))
                .collect(),
            false => self.recovery.reports.get(&broker).into_iter().flatten().flatten().map(|(key, _)| *key).collect(),
        };
        let elect = |key: PartitionKey| {
            let partition = self.image.partition(key.topic_id, key.partition).filter(|p| !p.has_leader())?;
            let mut change = self.change(key.topic_id, key.partition, partition);
            // Without a last leader, an unclean election has waited for these reports too.
            if !(partition.isr.is_empty() && partition.elr.is_empty() && partition.last_known_elr.is_empty()) {
                change.election = Election::Online;
            }
            change.build().map(MetadataRecord::PartitionChange)
        };
        keys.into_iter().filter_map(elect).collect()
    }
}
