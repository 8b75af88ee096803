//! Moves one member one step from its current tasks towards its target.
//!
//! A member first revokes what it must give up, and keeps its epoch until it has confirmed that. It then gets the
//! target epoch and every target task that is free. A task changes its role within a member without being closed.

use std::collections::BTreeSet;

use super::group::{CurrentAssignment, MemberState, StreamsGroup, StreamsMember};
use super::tasks::{Holding, Role, TaskId, Tasks};
use faults::Fault;

/// The tasks that a heartbeat reports as owned.
pub(super) type OwnedTasks = BTreeSet<(TaskId, Role)>;

pub(super) struct ReconcileStep<'a> {
    pub group: &'a StreamsGroup,
    pub member_id: &'a str,
    pub member: &'a StreamsMember,
    /// `None` if the heartbeat has no task lists.
    pub owned: Option<&'a OwnedTasks>,
    /// A planted fault: an active task does not wait for its previous owner.
    pub share_tasks: Fault,
}

impl ReconcileStep<'_> {
    /// Returns the member's next assignment, or `None` if nothing changes.
    pub fn next(&self) -> Option<CurrentAssignment> {
        let (current, target_epoch) = (&self.member.current, self.group.assignment_epoch);
        let epoch_while_revoking = match current.state {
            MemberState::Stable if current.epoch == target_epoch => return None,
            MemberState::UnrevokedTasks if self.may_still_own(&current.revoking) => return None,
            MemberState::UnrevokedTasks => current.epoch.saturating_add(1),
            MemberState::Stable | MemberState::UnreleasedTasks => current.epoch,
            MemberState::Unknown => target_epoch,
        };
        Some(self.advance(epoch_while_revoking)).filter(|next| next != current)
    }

    fn advance(&self, epoch_while_revoking: i32) -> CurrentAssignment {
        let (current, target_epoch) = (&self.member.current, self.group.assignment_epoch);
        let nothing = Tasks::new();
        let target = self.group.target.get(self.member_id).unwrap_or(&nothing);
        let (mut assigned, mut granted, mut has_unreleased) = (Tasks::new(), Tasks::new(), false);
        let dropped = current.assigned.iter().filter(|(task, _)| !target.contains_key(task));
        let mut revoking: Tasks = dropped.map(|(task, held)| (task.clone(), *held)).collect();
        for (task, &Holding { role, .. }) in target {
            let held = current.assigned.get(task).copied();
            if let Some(held) = held.filter(|held| held.role == role) {
                assigned.insert(task.clone(), held);
                continue;
            }
            let is_free = self.is_free(task, role);
            has_unreleased |= !is_free;
            if role == Role::Active {
                // A standby task keeps running until it is promoted.
                assigned.extend(held.map(|held| (task.clone(), held)));
                granted.extend(is_free.then(|| (task.clone(), Holding { role, since_epoch: target_epoch })));
                continue;
            }
            revoking.extend(held.filter(|held| held.role == Role::Active || !is_free).map(|held| (task.clone(), held)));
            if is_free {
                // A demoted task becomes a standby task at once, so that its state stays open.
                let tasks = if held.is_some() { &mut assigned } else { &mut granted };
                tasks.insert(task.clone(), role.into());
            }
        }
        let previous_epoch = current.epoch;
        if !revoking.is_empty() && self.may_still_own(&revoking) {
            let state = MemberState::UnrevokedTasks;
            return CurrentAssignment { epoch: epoch_while_revoking, previous_epoch, state, assigned, revoking };
        }
        assigned.extend(granted);
        let state = if has_unreleased { MemberState::UnreleasedTasks } else { MemberState::Stable };
        CurrentAssignment { epoch: target_epoch, previous_epoch, state, assigned, revoking: Tasks::new() }
    }

    fn may_still_own(&self, tasks: &Tasks) -> bool {
        self.owned.is_none_or(|owned| tasks.iter().any(|(task, held)| owned.contains(&(task.clone(), held.role))))
    }

    /// A task has one active owner. The members of a process share a state directory, so only one of them can hold the
    /// task in any role.
    fn is_free(&self, task: &TaskId, role: Role) -> bool {
        self.group.holders(task).all(|(id, holder)| {
            let assigned = holder.current.assigned.get(task).filter(|_| id != self.member_id);
            assigned.into_iter().chain(holder.current.revoking.get(task)).all(|held| {
                let is_second_owner = role == Role::Active && held.role == Role::Active && !self.share_tasks.is_on();
                !is_second_owner && holder.info.process != self.member.info.process
            })
        })
    }
}
