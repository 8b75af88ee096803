//! Computes a member's next step from its current assignment to its target (Kafka's `CurrentAssignmentBuilder`).

use std::collections::BTreeSet;

use faults::Fault;
use protocol::wire::Uuid;

use super::group::{ConsumerGroup, CurrentAssignment, MemberState, OwnedPartitions, Partitions};
use crate::cluster::ClusterView;
use crate::small_map::SmallMap;

/// The inputs of one reconciliation step.
pub(crate) struct ReconcileStep<'a> {
    pub group: &'a ConsumerGroup,
    pub member_id: &'a str,
    pub target_epoch: i32,
    pub target: &'a Partitions,
    pub subscription_changed: bool,
    /// The partitions that the member reports as owned, if its request has them.
    pub owned: Option<&'a Partitions>,
    pub cluster: &'a dyn ClusterView,
    /// See [`crate::PlantedGroupFaults`].
    pub share_partitions: Fault,
}

impl ReconcileStep<'_> {
    /// Returns the member's next assignment, or `None` if nothing changes.
    pub fn next(&self) -> Option<CurrentAssignment> {
        let member = self.group.members.get(self.member_id)?;
        let current = &member.current;
        if !self.subscription_changed && current.is_reconciled_to(self.target_epoch) {
            return None;
        }
        let next = match current.state {
            MemberState::Stable if current.epoch != self.target_epoch => self.advance(current, current.epoch),
            MemberState::Stable if self.subscription_changed => self.drop_unsubscribed(current)?,
            MemberState::Stable => return None,
            MemberState::UnrevokedPartitions if self.still_owns(&current.revoking) => {
                if !self.subscription_changed {
                    return None;
                }
                self.drop_unsubscribed(current)?
            }
            MemberState::UnrevokedPartitions | MemberState::UnreleasedPartitions => {
                self.advance(current, current.epoch)
            }
            // The caller has made sure that such a member owns nothing.
            MemberState::Unknown => self.advance(current, self.target_epoch),
        };
        (next != *current).then_some(next)
    }

    fn is_subscribed(&self, topic: Uuid) -> bool {
        let Some(member) = self.group.members.get(self.member_id) else { return false };
        self.cluster.topic_name(topic).is_some_and(|name| self.group.subscribes(&member.info, name))
    }

    /// A member that does not report its partitions is assumed to still own them.
    fn still_owns(&self, partitions: &OwnedPartitions) -> bool {
        let Some(owned) = self.owned else { return true };
        owned.iter().any(|(topic, owned)| {
            partitions.get(topic).is_some_and(|partitions| owned.iter().any(|p| partitions.contains_key(p)))
        })
    }

    /// Revokes unsubscribed topics at once, without waiting for the next target assignment.
    fn drop_unsubscribed(&self, current: &CurrentAssignment) -> Option<CurrentAssignment> {
        let mut next = current.clone();
        let gone: Vec<Uuid> = current.assigned.keys().copied().filter(|topic| !self.is_subscribed(*topic)).collect();
        if gone.is_empty() {
            return None;
        }
        for topic in gone {
            let partitions = next.assigned.remove(&topic).unwrap_or_default();
            next.revoking
                .get_or_default(topic)
                .extend(partitions.iter().map(|(partition, since)| (*partition, *since)));
        }
        next.previous_epoch = next.epoch;
        if self.still_owns(&next.revoking) {
            next.state = MemberState::UnrevokedPartitions;
        } else {
            next.revoking = current.revoking.clone();
        }
        Some(next)
    }

    fn advance(&self, current: &CurrentAssignment, epoch: i32) -> CurrentAssignment {
        let mut assigned = OwnedPartitions::new();
        let mut revoking = OwnedPartitions::new();
        let mut free: Vec<(Uuid, i32)> = Vec::new();
        let mut waits = false;
        let topics: BTreeSet<Uuid> = self.target.keys().chain(current.assigned.keys()).copied().collect();
        for topic in topics {
            let none = SmallMap::new();
            let owned = current.assigned.get(&topic).unwrap_or(&none);
            let target = self.target.get(&topic).filter(|_| self.is_subscribed(topic));
            for (partition, since) in owned {
                let keeps = target.is_some_and(|target| target.contains(partition));
                let side = if keeps { &mut assigned } else { &mut revoking };
                side.get_or_default(topic).insert(*partition, *since);
            }
            for partition in target.into_iter().flatten().filter(|p| !owned.contains_key(p)) {
                match self.group.owner(topic, *partition) {
                    Some(owner) if owner != self.member_id && !self.share_partitions.is_on() => waits = true,
                    _ => free.push((topic, *partition)),
                }
            }
        }
        if !revoking.is_empty() && self.still_owns(&revoking) {
            // The member must revoke first, and keeps its epoch until it has done so.
            let state = MemberState::UnrevokedPartitions;
            return CurrentAssignment { epoch, previous_epoch: current.epoch, state, assigned, revoking };
        }
        for (topic, partition) in free {
            assigned.get_or_default(topic).insert(partition, self.target_epoch);
        }
        let state = if waits { MemberState::UnreleasedPartitions } else { MemberState::Stable };
        CurrentAssignment {
            epoch: self.target_epoch,
            previous_epoch: current.epoch,
            state,
            assigned,
            revoking: OwnedPartitions::new(),
        }
    }
}
