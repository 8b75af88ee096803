//! Lists this broker's damaged and full replicas for its heartbeats (rules 23 and 26). The controller decides what follows.

use std::collections::BTreeMap;

use metadata::controller::{Impairment, ReplicaReport};
use replication::PartitionKey;

use super::{Outcome, Replicas};

/// The kind of damage of each damaged replica.
#[derive(Default)]
pub(super) struct DamageList(BTreeMap<PartitionKey, Impairment>);

impl Replicas {
    /// Call this whenever a log's damage or damaged ranges may have appeared or ended. A change hurries the next heartbeat.
    pub(super) fn update_damage_report(&mut self, key: PartitionKey) {
        let before = match self.damage_of(key) {
            Some(kind) => self.damage_list.0.insert(key, kind),
            None => self.damage_list.0.remove(&key),
        };
        if before.as_ref() != self.damage_list.0.get(&key) {
            self.outcomes.push(Outcome::ReportChanged);
        }
    }

    fn damage_of(&self, key: PartitionKey) -> Option<Impairment> {
        match self.get(key).map(|partition| partition.log()) {
            Some(log) if log.damage().is_some() => Some(Impairment::DamagedLog),
            Some(log) => log.damaged_ranges().next().map(|_| Impairment::DamagedRanges),
            // A worker has the log, so the last result stands.
            None if self.truncating.contains_key(&key) => self.damage_list.0.get(&key).copied(),
            None => None,
        }
    }

    /// Checks each listed replica again, because retention or a truncation may have removed its damage.
    pub(super) fn damage_reports(&self) -> impl Iterator<Item = (PartitionKey, Impairment)> {
        self.damage_list.0.keys().filter_map(|key| Some((*key, self.damage_of(*key)?)))
    }

    pub fn replica_report(&self) -> ReplicaReport {
        let full = self.restrictions.full().map(|key| (key, Impairment::FullDisk));
        // After a restart, a damaged range is only a suspect segment until the scrub has read it again.
        let suspects = self.all.iter().filter(|(_, replica)| replica.partition.log().has_suspects());
        let suspects = suspects.map(|(key, _)| (*key, Impairment::DamagedRanges));
        ReplicaReport(self.damage_reports().chain(suspects).chain(full).collect())
    }
}
