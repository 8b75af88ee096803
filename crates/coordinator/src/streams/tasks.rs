//! Task ids, the roles in which members hold tasks, and the lists of tasks in requests and records.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Tasks are ordered by subtopology, then by partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    pub subtopology: Arc<str>,
    pub partition: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Active,
    Standby,
    /// The protocol and the records have this role, but no assignor of Kafka 4.4 or Zwirn uses it.
    Warmup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    pub role: Role,
    /// The assignment epoch in which a member received an active task. It is 0 for other roles and in a target.
    pub since_epoch: i32,
}

impl From<Role> for Holding {
    fn from(role: Role) -> Self {
        Holding { role, since_epoch: 0 }
    }
}

/// A member has each task in at most one role.
pub(crate) type Tasks = BTreeMap<TaskId, Holding>;

/// The sum of a task's changelog offsets, which measures how much of its state a member has on disk.
pub(crate) type TaskOffsets = BTreeMap<TaskId, i64>;

/// The tasks of one subtopology in one role, as requests and records list them.
pub(crate) struct TaskList<'a> {
    pub subtopology: &'a str,
    pub partitions: Vec<i32>,
    pub epochs: Vec<i32>,
}

impl TaskList<'_> {
    /// Returns the partitions that these tasks read of each topic in `counts`, which `Topology::input_counts` returns.
    pub fn inputs<'t>(&self, counts: &BTreeMap<&str, Vec<(&'t str, i32)>>) -> impl Iterator<Item = (&'t str, &[i32])> {
        let topics = counts.get(self.subtopology).into_iter().flatten();
        let read = topics.filter(|(_, count)| self.partitions[0] < *count);
        read.map(|&(topic, count)| (topic, &self.partitions[..self.partitions.partition_point(|p| *p < count)]))
    }
}

pub(crate) fn task_lists(tasks: &Tasks, role: Role) -> Vec<TaskList<'_>> {
    let mut lists: Vec<TaskList<'_>> = Vec::new();
    for (task, holding) in tasks.iter().filter(|(_, holding)| holding.role == role) {
        match lists.last_mut().filter(|list| *list.subtopology == *task.subtopology) {
            Some(list) => {
                list.partitions.push(task.partition);
                list.epochs.push(holding.since_epoch);
            }
            None => lists.push(TaskList {
                subtopology: &task.subtopology,
                partitions: vec![task.partition],
                epochs: vec![holding.since_epoch],
            }),
        }
    }
    lists
}

/// Lists the tasks of one role as the `TaskIds` of a message. Each message has its own type of that name.
macro_rules! task_ids {
    ($type:path, $tasks:expr, $role:expr) => {{
        use $type as TaskIds;
        let lists = $crate::streams::tasks::task_lists($tasks, $role).into_iter();
        let ids = lists.map(|list| TaskIds {
            subtopology_id: list.subtopology.to_owned().into(),
            partitions: list.partitions,
            ..Default::default()
        });
        ids.collect::<Vec<_>>()
    }};
}
pub(crate) use task_ids;

/// Returns the tasks of a subtopology. They share one copy of its id.
pub(crate) fn tasks_of<'a>(subtopology: &str, partitions: &'a [i32]) -> impl Iterator<Item = TaskId> + use<'a> {
    let subtopology: Arc<str> = subtopology.into();
    partitions.iter().map(move |&partition| TaskId { subtopology: subtopology.clone(), partition })
}
