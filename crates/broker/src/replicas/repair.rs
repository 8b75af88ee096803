//! Replicas whose logs are damaged or incomplete (rule 22).

use chronicle::EventKind;
use replication::PartitionKey;

use super::{Outcome, Replicas, World};

impl Replicas {
    /// The number of replicas that wait for either kind of repair.
    pub(super) fn damaged_replicas(&self) -> usize {
        self.damage_reports().count()
    }

    /// Reports a replica to the operator and the controller, if its log knows of damage.
    pub(super) fn check_damage(&mut self, key: PartitionKey, _world: &World<'_>) {
        self.update_damage_report(key);
        let Some(replica) = self.all.get_mut(&key) else { return };
        if replica.partition.log().has_suspects() {
            self.scrub.add_suspect(key);
        }
        let Some(damage) = replica.partition.log().damage() else { return };
        if replica.reported_damage.replace(damage.from) != Some(damage.from) {
            let (topic, partition, problem) = (replica.partition.topic.clone(), key.1, damage.problem.clone());
            tracing::error!(topic, partition, problem, "the replica is damaged; it serves what is intact");
            self.outcomes.push(Outcome::Event(EventKind::ReplicaDamaged { topic, partition, problem }));
        }
    }

    /// A partition with one replica has nothing to repair it from.
    pub(super) fn accept_if_sole(&mut self, key: PartitionKey, _world: &World<'_>) {
        let sole = self.get_mut(key).filter(|partition| partition.state().replicas.len() == 1);
        let failure = sole.and_then(|partition| partition.clear_damage().err());
        self.failures.extend(failure);
        self.update_damage_report(key);
    }
}
