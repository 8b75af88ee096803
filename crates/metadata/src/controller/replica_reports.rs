//! Acts on the damaged and full replicas that brokers list in their heartbeats (rules 23 and 26).
//!
//! Each heartbeat replaces the broker's previous report, so a condition that has passed needs no request of its own. The
//! reports are not in the metadata log; a new controller receives them with the next heartbeats.
//!
//! DIFFERS: a Kafka controller does not learn that a log is damaged. A Zwirn controller moves the leadership to an undamaged
//! replica, and keeps the replicas that a reassignment would remove until a remaining replica is undamaged.

use std::collections::{BTreeMap, BTreeSet};

use protocol::messages::{BrokerHeartbeatRequest, MetadataRecord};
use protocol::wire::{UnknownTags, Uuid};
use protocol::{NodeId, PartitionKey};

use super::partition_change::{Election, PartitionChange};
use super::{Controller, Record};
use crate::image::Partition;

/// A tagged field of BrokerHeartbeat, which Kafka ignores. The request holds a [`ReplicaReport`], and the response holds
/// [`DamagedPeers`].
const REPLICA_REPORT_TAG: u32 = 0x5a5a;
/// An entry has a topic id, a partition, and a condition or a broker.
const ENTRY_BYTES: usize = 24;
/// Further entries of a response are ignored.
const PEERS_MAX: usize = 100_000;

/// A condition that makes a replica a worse leader, from the mildest to the worst. The numbers are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impairment {
    /// The log has damaged ranges that may be repaired in place.
    DamagedRanges = 1,
    /// The replica's directory is full, and the replica asks to leave the ISR.
    FullDisk = 2,
    /// The log lacks records and has to be rebuilt.
    DamagedLog = 3,
    /// A compacted log fetches its lost end again, and may need a rebuild afterwards. This matters only for reassignments.
    Refetching = 4,
}

impl Impairment {
    const WORST_FIRST: [Impairment; 3] = [Impairment::DamagedLog, Impairment::FullDisk, Impairment::DamagedRanges];
}

/// A broker's impaired replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport(pub BTreeSet<(PartitionKey, Impairment)>);

impl ReplicaReport {
    /// Appends the report to a heartbeat's other tagged fields, whose tags are lower.
    pub fn add_to(&self, tags: UnknownTags) -> UnknownTags {
        tags.and(REPLICA_REPORT_TAG, &encode(self.0.iter().map(|(key, impairment)| (*key, *impairment as i32))))
    }

    fn partitions_with(&self, wanted: Impairment) -> impl Iterator<Item = PartitionKey> {
        self.0.iter().filter(move |(_, impairment)| *impairment == wanted).map(|(key, _)| *key)
    }
}

/// The damaged replicas of the partitions that a broker hosts, as partition and broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DamagedPeers(pub BTreeSet<(PartitionKey, NodeId)>);

impl DamagedPeers {
    /// Reads a heartbeat response. Returns `None` if the controller ignores replica reports.
    pub fn decode(tags: &UnknownTags) -> Option<DamagedPeers> {
        Some(DamagedPeers(entries(tags)?.take(PEERS_MAX).map(|(key, broker)| (key, NodeId(broker))).collect()))
    }
}

fn encode(entries: impl Iterator<Item = (PartitionKey, i32)>) -> Vec<u8> {
    let entry = |(key, value): (PartitionKey, i32)| {
        key.topic_id.0.into_iter().chain(key.partition.to_be_bytes()).chain(value.to_be_bytes())
    };
    entries.flat_map(entry).collect()
}

fn entries(tags: &UnknownTags) -> Option<impl Iterator<Item = (PartitionKey, i32)>> {
    let bytes = tags.get(REPLICA_REPORT_TAG)?;
    Some(bytes.chunks(ENTRY_BYTES).filter_map(|entry| {
        let int = |at: usize| Some(i32::from_be_bytes(*entry.get(at..)?.first_chunk()?));
        Some((PartitionKey::new(Uuid(*entry.first_chunk()?), int(16)?), int(20)?))
    }))
}

/// A broker's latest report. It is empty for a broker that runs Apache Kafka.
#[derive(Default)]
struct StoredReport {
    report: ReplicaReport,
    wants_fence: bool,
    /// The sequence numbers of the broker's latest heartbeat and of the one before it.
    heartbeat: u64,
    previous_heartbeat: u64,
    /// The sequence number of the latest heartbeat that listed another full replica or began to ask for a fence.
    full_heartbeat: u64,
}

#[derive(Default)]
pub(super) struct ReplicaReports {
    brokers: BTreeMap<NodeId, StoredReport>,
    /// The heartbeats of all brokers are numbered in their order of arrival, starting with 1.
    sequence: u64,
}

impl ReplicaReports {
    /// Returns whether the report differs from the previous one.
    fn store(&mut self, broker: NodeId, report: ReplicaReport, wants_fence: bool) -> bool {
        self.sequence += 1;
        let is_first = !self.is_known(broker);
        let stored = self.brokers.entry(broker).or_default();
        let has_changed = is_first || stored.report != report;
        let is_newly_full = report.0.difference(&stored.report.0).any(|(_, kind)| *kind == Impairment::FullDisk);
        if is_newly_full || (wants_fence && !stored.wants_fence) {
            stored.full_heartbeat = self.sequence;
        }
        stored.previous_heartbeat = std::mem::replace(&mut stored.heartbeat, self.sequence);
        (stored.report, stored.wants_fence) = (report, wants_fence);
        has_changed
    }

    pub fn forget(&mut self, broker: NodeId) {
        self.brokers.remove(&broker);
    }

    /// Whether the broker has sent a heartbeat to this controller since it opened its replicas.
    pub fn is_known(&self, broker: NodeId) -> bool {
        self.brokers.contains_key(&broker)
    }

    /// Whether a heartbeat of `broker` has arrived after `full` reported its full disk.
    fn has_heartbeat_after(&self, broker: NodeId, full: NodeId) -> bool {
        let both = self.brokers.get(&broker).zip(self.brokers.get(&full));
        both.is_some_and(|(stored, full)| stored.heartbeat > full.full_heartbeat)
    }

    /// The other brokers that have reported a full disk between this broker's last two heartbeats.
    fn newly_full(&self, broker: NodeId) -> Vec<NodeId> {
        let Some(own) = self.brokers.get(&broker) else { return Vec::new() };
        let others = self.brokers.iter().filter(|(id, _)| **id != broker);
        others.filter(|(_, other)| other.full_heartbeat > own.previous_heartbeat).map(|(id, _)| *id).collect()
    }

    pub fn has(&self, broker: NodeId, key: PartitionKey, impairment: Impairment) -> bool {
        self.brokers.get(&broker).is_some_and(|stored| stored.report.0.contains(&(key, impairment)))
    }

    pub fn is_damaged(&self, broker: NodeId, key: PartitionKey) -> bool {
        self.has(broker, key, Impairment::DamagedLog) || self.has(broker, key, Impairment::DamagedRanges)
    }

    /// Whether the replica has not reported yet, or may be about to report damage.
    pub fn is_undecided(&self, broker: NodeId, key: PartitionKey) -> bool {
        !self.is_known(broker) || self.has(broker, key, Impairment::Refetching)
    }

    /// Elections prefer the replica with the least result.
    pub fn worst(&self, broker: NodeId, key: PartitionKey) -> Option<Impairment> {
        Impairment::WORST_FIRST.into_iter().find(|impairment| self.has(broker, key, *impairment))
    }
}

impl Controller {
    /// Stores a heartbeat's report, and returns whether it differs from the previous one. It keeps only the broker's own
    /// replicas, so the image bounds its size.
    pub(super) fn store_replica_report(&mut self, request: &BrokerHeartbeatRequest) -> bool {
        let broker = NodeId(request.broker_id);
        // A starting broker has not opened its replicas yet, so its empty report does not show that they are undamaged.
        if request.current_metadata_offset < request.broker_epoch {
            return false;
        }
        let check = |(key, code): (PartitionKey, i32)| {
            self.image.partition(key.topic_id, key.partition).filter(|p| p.replicas.contains(&broker))?;
            let mut known = Impairment::WORST_FIRST.into_iter().chain([Impairment::Refetching]);
            Some((key, known.find(|known| *known as i32 == code)?))
        };
        let report = ReplicaReport(entries(&request.unknown_tags).into_iter().flatten().filter_map(check).collect());
        self.reports.store(broker, report, request.want_fence)
    }

    /// Appends [`DamagedPeers`] to the tagged fields of the response, if the heartbeat had a report.
    pub(super) fn add_damaged_peers(&self, request: &BrokerHeartbeatRequest, tags: UnknownTags) -> UnknownTags {
        if entries(&request.unknown_tags).is_none() {
            return tags;
        }
        let damaged = self.reports.brokers.iter().flat_map(|(broker, stored)| {
            let entries = stored
                .report
                .0
                .iter()
                .filter(|(_, kind)| matches!(kind, Impairment::DamagedRanges | Impairment::DamagedLog));
            entries.map(|(key, _)| (*key, broker.0))
        });
        let is_hosted = |key: &PartitionKey| {
            self.image
                .partition(key.topic_id, key.partition)
                .is_some_and(|p| p.replicas.contains(&NodeId(request.broker_id)))
        };
        tags.and(REPLICA_REPORT_TAG, &encode(damaged.filter(|(key, _)| is_hosted(key)).take(PEERS_MAX)))
    }

    /// Carries out what the broker's stored report calls for. Each step sees the records of the one before.
    pub(super) fn act_on_replica_report(&mut self, broker: NodeId, has_changed: bool) -> Vec<Vec<u8>> {
        let mut encoded = self.emit(self.full_disk_records(broker));
        for full in self.reports.newly_full(broker) {
            encoded.extend(self.emit(self.full_disk_records(full)));
        }
        encoded.extend(self.emit(self.damaged_leader_records(broker)));
        if has_changed {
            encoded.extend(self.emit(self.reassignment_records(broker)));
        }
        encoded
    }

    fn reported(&self, broker: NodeId, impairment: Impairment) -> impl Iterator<Item = (Uuid, i32, &Partition)> {
        let stored = self.reports.brokers.get(&broker);
        let keys = stored.into_iter().flat_map(move |stored| stored.report.partitions_with(impairment));
        keys.filter_map(|key| Some((key.topic_id, key.partition, self.image.partition(key.topic_id, key.partition)?)))
    }

    /// Rule 26: whether the partition does without this replica. A damaged log is no substitute for an undamaged one.
    fn has_substitute(&self, broker: NodeId, change: &PartitionChange<'_>) -> bool {
        let has = |replica: NodeId, impairment| self.reports.has(replica, change.key(), impairment);
        // A frozen broker keeps its session for a while, so only a later heartbeat shows that the substitute runs. A fenced
        // broker has already stepped back, and a new controller leaves it fenced.
        let is_fenced = self.image.brokers.get(&broker).is_some_and(|b| b.fenced);
        let is_alive = |other: &NodeId| is_fenced || self.reports.has_heartbeat_after(*other, broker);
        change.successors(broker).filter(is_alive).any(|other| {
            let is_worse = has(other, Impairment::DamagedLog) && !has(broker, Impairment::DamagedLog);
            // A full follower is about to leave the ISR, so moving the leadership to it gains nothing.
            let is_no_gain = change.is_leader(broker) && has(other, Impairment::FullDisk);
            !is_worse && !is_no_gain
        })
    }

    /// Rule 26: removes the broker's full replicas from the ISRs that do without them. They have lost nothing, so they
    /// enter the ELR like any other replica that falls behind.
    fn full_disk_records(&self, broker: NodeId) -> Vec<Record> {
        let in_sync = self.reported(broker, Impairment::FullDisk).filter(|(.., p)| p.isr.contains(&broker));
        let granted = self.changes(in_sync).filter(|change| self.has_substitute(broker, change));
        let records = granted.filter_map(|mut change| {
            change.isr.retain(|r| *r != broker);
            change.fenced = Some(broker);
            online_election(change)
        });
        records.collect()
    }

    /// Rule 23: moves leaderships away from the broker's damaged logs. They stay in the ISR.
    fn damaged_leader_records(&self, broker: NodeId) -> Vec<Record> {
        let led = self.reported(broker, Impairment::DamagedLog).filter(|(.., p)| p.leader == broker);
        let records = self.changes(led).filter_map(|mut change| {
            let key = change.key();
            let is_better =
                |r: &NodeId| self.reports.is_known(*r) && !self.reports.has(*r, key, Impairment::DamagedLog);
            let better: Vec<NodeId> = change.successors(broker).filter(is_better).collect();
            if better.is_empty() {
                return None;
            }
            change.unfit = change.isr.iter().copied().filter(|r| !better.contains(r)).collect();
            change.fenced = Some(broker);
            tracing::warn!(topic = %self.image.topics[&key.topic_id].name, partition = key.partition, broker = broker.0, "the leader's log is damaged, so another in-sync replica takes over");
            online_election(change)
        });
        records.collect()
    }

    /// Completes the reassignments that waited for the broker's report, for the end of its damage or for its unregistration.
    pub(super) fn reassignment_records(&self, broker: NodeId) -> Vec<Record> {
        let waiting = self.partitions(|p| !p.removing.is_empty() && p.has_leader() && p.replicas.contains(&broker));
        self.changes(waiting).filter_map(online_election).collect()
    }

    /// Rule 26: whether the controller follows a heartbeat's `want_fence`. A Zwirn broker sets it for a full disk.
    ///
    /// DIFFERS: a Kafka controller fences every broker that asks for it. A Zwirn controller does not fence a Zwirn broker
    /// that has the last replica that can serve a partition.
    pub(super) fn grants_fence(&self, request: &BrokerHeartbeatRequest) -> bool {
        let broker = NodeId(request.broker_id);
        if !request.want_fence || self.recovery.runs_kafka(broker) {
            return request.want_fence;
        }
        let hosted = || self.partitions(|p| p.replicas.contains(&broker));
        // A broker with a report leaves the ISRs one by one. It needs the fence only because a leader that runs Apache
        // Kafka waits for a recently in-sync follower unless that is fenced.
        let is_useful = entries(&request.unknown_tags).is_none()
            || hosted().any(|(.., p)| p.isr.iter().any(|r| self.recovery.runs_kafka(*r)));
        is_useful && self.changes(hosted()).all(|change| self.has_substitute(broker, &change))
    }
}

fn online_election(mut change: PartitionChange<'_>) -> Option<Record> {
    change.election = Election::Online;
    change.build().map(MetadataRecord::PartitionChange)
}
