//! The `sticky` assignor. A task stays where it runs, or moves to where its state is, while that member is below its
//! quota. The remaining tasks go to the process with the fewest tasks per member. A process never holds a task twice.
//!
//! Kafka breaks ties by the order of its hash maps, and this assignor by process id and member id.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::configure::TaskLayout;
use super::tasks::{Role, TaskId, TaskOffsets, Tasks};

pub(super) const NAME: &str = "sticky";
/// If the members report state for more tasks than this in sum, each counts with an equal part. The other tasks may restore their state.
const TASK_OFFSETS_MAX: usize = 100_000;

pub(super) struct MemberSpec<'a> {
    pub process: &'a str,
    pub assigned: &'a Tasks,
    pub task_offsets: &'a TaskOffsets,
}

/// Returns the target of each member, in the order of `members`.
pub(super) fn assign(members: &[MemberSpec<'_>], layout: &TaskLayout, standby_replicas: usize) -> Vec<Tasks> {
    let history = TaskHistory::new(members);
    let mut all = Vec::new();
    for (id, tasks) in &layout.subtopologies {
        all.extend(
            (0..tasks.count).map(|partition| (TaskId { subtopology: id.clone(), partition }, tasks.is_stateful)),
        );
    }
    // The passes that keep tasks in place go by partition, so that a member keeps some tasks of each subtopology.
    all.sort_by_key(|(task, _)| task.partition);
    let stateful: Vec<&TaskId> = all.iter().filter(|(_, is_stateful)| *is_stateful).map(|(task, _)| task).collect();
    let mut placement = Placement::new(members, all.len(), stateful.len().saturating_mul(standby_replicas));
    placement.assign_active(all.iter().map(|(task, _)| task).collect(), &history);
    placement.assign_standby(&stateful, standby_replicas, &history);
    placement.targets
}

/// Where the tasks and their state are now. Members are indexes.
struct TaskHistory<'a> {
    active: BTreeMap<&'a TaskId, usize>,
    /// The standby owners come first, then the members that only report state on disk. More state comes first in both.
    with_state: BTreeMap<&'a TaskId, Vec<usize>>,
}

impl<'a> TaskHistory<'a> {
    fn new(members: &[MemberSpec<'a>]) -> Self {
        let mut active = BTreeMap::new();
        let mut ranked = Vec::new();
        let is_large = members.iter().map(|member| member.task_offsets.len()).sum::<usize>() > TASK_OFFSETS_MAX;
        let offsets_max = if is_large { TASK_OFFSETS_MAX / members.len() } else { usize::MAX };
        for (at, member) in members.iter().enumerate() {
            let is_standby = |task| member.assigned.get(task).is_some_and(|holding| holding.role == Role::Standby);
            for (task, holding) in member.assigned {
                if holding.role == Role::Active {
                    active.insert(task, at);
                } else if holding.role == Role::Standby {
                    ranked.push((false, Reverse(member.task_offsets.get(task).copied().unwrap_or(0)), at, task));
                }
            }
            let on_disk = member.task_offsets.iter().take(offsets_max).filter(|(task, _)| !is_standby(task));
            ranked.extend(on_disk.map(|(task, offset)| (true, Reverse(*offset), at, task)));
        }
        ranked.sort_by_key(|(is_on_disk, offset, ..)| (*is_on_disk, *offset));
        let mut with_state: BTreeMap<&TaskId, Vec<usize>> = BTreeMap::new();
        ranked.into_iter().for_each(|(.., member, task)| with_state.entry(task).or_default().push(member));
        Self { active, with_state }
    }

    fn members_with_state(&self, task: &TaskId) -> impl Iterator<Item = usize> {
        self.with_state.get(task).into_iter().flatten().copied()
    }
}

/// The number of tasks that a member should get. It shrinks as members fill up, which spreads the remainder.
struct Quota {
    tasks: usize,
    members: usize,
}

impl Quota {
    fn per_member(&self) -> usize {
        if self.members == 0 { 0 } else { self.tasks.div_ceil(self.members) }
    }

    /// Called when a member has received its `count`th task.
    fn on_assigned(&mut self, count: usize) {
        if count == self.per_member() {
            self.members -= 1;
            self.tasks -= count;
        }
    }
}

#[derive(Default)]
struct Process<'a> {
    /// The task count and the index of each member.
    members: BTreeSet<(usize, usize)>,
    tasks: BTreeSet<&'a TaskId>,
}

impl Process<'_> {
    /// Tasks per member. The bits of a non-negative float sort like its value.
    fn load(&self) -> u64 {
        (self.tasks.len() as f64 / self.members.len() as f64).to_bits()
    }
}

/// Invariant: `by_load` has the current load and the index of every process.
struct Placement<'a> {
    targets: Vec<Tasks>,
    process_of: Vec<usize>,
    processes: Vec<Process<'a>>,
    by_load: BTreeSet<(u64, usize)>,
    active_quota: Quota,
    total_quota: Quota,
}

impl<'a> Placement<'a> {
    fn new(members: &[MemberSpec<'_>], active: usize, standby: usize) -> Self {
        let mut by_id: BTreeMap<&str, Process<'_>> = BTreeMap::new();
        for (at, member) in members.iter().enumerate() {
            by_id.entry(member.process).or_default().members.insert((0, at));
        }
        let processes: Vec<Process<'_>> = by_id.into_values().collect();
        let mut process_of = vec![0; members.len()];
        for (at, process) in processes.iter().enumerate() {
            process.members.iter().for_each(|(_, member)| process_of[*member] = at);
        }
        Self {
            targets: vec![Tasks::new(); members.len()],
            process_of,
            by_load: processes.iter().enumerate().map(|(at, process)| (process.load(), at)).collect(),
            processes,
            active_quota: Quota { tasks: active, members: members.len() },
            total_quota: Quota { tasks: active.saturating_add(standby), members: members.len() },
        }
    }

    fn assign_active(&mut self, mut tasks: Vec<&'a TaskId>, history: &TaskHistory<'_>) {
        tasks.retain(|task| !self.give_within_quota(history.active.get(task).copied(), task, Role::Active));
        tasks.retain(|task| !self.give_within_quota(self.best_with_state(task, history), task, Role::Active));
        tasks.sort_unstable();
        for task in tasks {
            self.give_to_least_loaded(task, Role::Active);
        }
    }

    fn assign_standby(&mut self, tasks: &[&'a TaskId], replicas: usize, history: &TaskHistory<'_>) {
        let replicas = replicas.min(self.processes.len().saturating_sub(1));
        let mut unplaced = Vec::new();
        for &task in tasks.iter().rev() {
            let mut left = replicas;
            while left > 0
                && (self.give_within_quota(history.active.get(task).copied(), task, Role::Standby)
                    || self.give_within_quota(self.best_with_state(task, history), task, Role::Standby))
            {
                left -= 1;
            }
            unplaced.extend(std::iter::repeat_n(task, left));
        }
        unplaced.sort_unstable();
        for task in unplaced.into_iter().rev() {
            self.give_to_least_loaded(task, Role::Standby);
        }
    }

    /// A member with less state wins only if both it and its process have less load.
    fn best_with_state(&self, task: &TaskId, history: &TaskHistory<'_>) -> Option<usize> {
        let process = |member: usize| &self.processes[self.process_of[member]];
        let eligible = history.members_with_state(task).filter(|member| !process(*member).tasks.contains(task));
        eligible.reduce(|best, other| {
            let has_fewer_tasks = self.targets[other].len() < self.targets[best].len();
            if has_fewer_tasks && process(other).load() < process(best).load() { other } else { best }
        })
    }

    /// Returns whether the member got the task.
    fn give_within_quota(&mut self, member: Option<usize>, task: &'a TaskId, role: Role) -> bool {
        let Some(member) = member else { return false };
        let quota = if role == Role::Active { &self.active_quota } else { &self.total_quota };
        let fits = self.targets[member].len() < quota.per_member()
            && !self.processes[self.process_of[member]].tasks.contains(task);
        if fits {
            self.give(member, task, role);
        }
        fits
    }

    fn give_to_least_loaded(&mut self, task: &'a TaskId, role: Role) {
        let mut processes = self.by_load.iter().map(|(_, at)| &self.processes[*at]);
        let process = processes.find(|process| !process.tasks.contains(task));
        if let Some(&(_, member)) = process.and_then(|process| process.members.first()) {
            self.give(member, task, role);
        }
    }

    fn give(&mut self, member: usize, task: &'a TaskId, role: Role) {
        let at = self.process_of[member];
        let (process, target) = (&mut self.processes[at], &mut self.targets[member]);
        self.by_load.remove(&(process.load(), at));
        process.members.remove(&(target.len(), member));
        target.insert(task.clone(), role.into());
        process.tasks.insert(task);
        process.members.insert((target.len(), member));
        self.by_load.insert((process.load(), at));
        if role == Role::Active {
            self.active_quota.on_assigned(target.len());
        }
        self.total_quota.on_assigned(target.len());
    }
}
