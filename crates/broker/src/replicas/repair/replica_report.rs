//! Lists this broker's damaged and full replicas for its heartbeats (rules 23 and 26). The controller decides what follows.

use std::collections::BTreeMap;

use metadata::controller::{DamagedPeers, Impairment, ReplicaReport};
use protocol::PartitionKey;

use crate::replicas::{Outcome, ReplicaTable};

#[derive(Default)]
pub(in crate::replicas) struct DamageList {
    /// The kind of damage of each of this broker's damaged replicas.
    local: BTreeMap<PartitionKey, Impairment>,
    peers: DamagedPeers,
    /// The controller runs Apache Kafka or an earlier release.
    are_reports_ignored: bool,
}

impl DamageList {
    pub fn are_reports_ignored(&self) -> bool {
        self.are_reports_ignored
    }

    /// The damaged replicas of this broker's partitions, as of the controller's last heartbeat response.
    pub fn damaged_peers(&self) -> &DamagedPeers {
        &self.peers
    }

    /// `None` means that the controller ignores replica reports.
    pub fn set_damaged_peers(&mut self, peers: Option<DamagedPeers>) {
        self.are_reports_ignored = peers.is_none();
        self.peers = peers.unwrap_or_default();
    }

    /// Call this whenever a log's damage or damaged ranges may have appeared or ended. A change hurries the next heartbeat.
    pub fn update(&mut self, key: PartitionKey, table: &ReplicaTable, outcomes: &mut Vec<Outcome>) {
        let before = match self.damage_of(key, table) {
            Some(kind) => self.local.insert(key, kind),
            None => self.local.remove(&key),
        };
        if before.as_ref() != self.local.get(&key) {
            outcomes.push(Outcome::ReportChanged);
        }
    }

    fn damage_of(&self, key: PartitionKey, table: &ReplicaTable) -> Option<Impairment> {
        match table.log(key) {
            Some(log) if log.damage().is_some() => Some(Impairment::DamagedLog),
            Some(log) => {
                let has_ranges = log.damaged_ranges().next().is_some() || log.unreadable_segments().next().is_some();
                has_ranges.then_some(Impairment::DamagedRanges)
            }
            // A worker has the log, so the last result stands.
            None if table.is_lent(key) => self.local.get(&key).copied(),
            None => None,
        }
    }

    /// Checks each listed replica again, because retention or a truncation may have removed its damage.
    pub fn damage_reports(&self, table: &ReplicaTable) -> impl Iterator<Item = (PartitionKey, Impairment)> {
        // A compacted log needs a rebuild after a truncation, and the report of that moves the leadership.
        let is_due = |key: &&PartitionKey| table.partition(**key).is_none_or(|p| !p.has_unreplicated_truncation());
        self.local.keys().filter(is_due).filter_map(|key| Some((*key, self.damage_of(*key, table)?)))
    }

    pub fn replica_report(&self, table: &ReplicaTable) -> ReplicaReport {
        let full = table.full().map(|key| (key, Impairment::FullDisk));
        let of_logs = table.iter().flat_map(|(key, replica)| {
            let log = replica.partition.log();
            // After a restart, a damaged range is only a suspect segment until the scrub has read it again.
            let suspect = log.has_suspects().then_some((*key, Impairment::DamagedRanges));
            suspect.into_iter().chain(log.is_refetching().then_some((*key, Impairment::Refetching)))
        });
        ReplicaReport(self.damage_reports(table).chain(of_logs).chain(full).collect())
    }
}
