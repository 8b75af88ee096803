//! The failures of a partition's tasks, and the pauses after them.

use std::collections::BTreeMap;

use remote::StoreError;

use crate::job::is_loss;

/// Each task has its own pauses, so that one that keeps failing does not stop the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    Copy,
    Verify,
    /// A leader makes sure that its store is the one with the partition's segments.
    Find,
    Delete,
}

/// `remote.log.manager.task.retry.*`
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    pub backoff_ms: i64,
    pub backoff_max_ms: i64,
    pub jitter: f64,
}

#[derive(Clone, Debug)]
pub struct Trouble {
    pub error: StoreError,
    /// The first failure since the task last succeeded.
    pub since_ms: i64,
    pub failures: u32,
    retry_ms: i64,
    /// Each failure since then has been a missing or damaged object.
    loss_since_ms: Option<i64>,
}

#[derive(Default)]
pub(crate) struct Troubles(BTreeMap<Task, Trouble>);

impl Troubles {
    pub fn on_failure(&mut self, task: Task, error: StoreError, policy: RetryPolicy, random: f64, now_ms: i64) {
        let (since_ms, failures) = self.0.get(&task).map_or((now_ms, 0), |known| (known.since_ms, known.failures));
        let pause_ms = policy.backoff_ms.saturating_mul(1 << failures.min(30)).min(policy.backoff_max_ms);
        let pause_ms = (pause_ms as f64 * (1.0 + policy.jitter.clamp(0.0, 0.5) * (2.0 * random - 1.0))) as i64;
        let retry_ms = now_ms.saturating_add(pause_ms.max(1));
        let loss_since_ms =
            is_loss(&error).then(|| self.0.get(&task).and_then(|known| known.loss_since_ms).unwrap_or(now_ms));
        self.0.insert(task, Trouble { error, since_ms, failures: failures.saturating_add(1), retry_ms, loss_since_ms });
    }

    /// The task has succeeded, or has nothing left to do.
    pub fn clear(&mut self, task: Task) {
        self.0.remove(&task);
    }

    pub fn is_paused(&self, task: Task, now_ms: i64) -> bool {
        self.0.get(&task).is_some_and(|trouble| now_ms < trouble.retry_ms)
    }

    pub fn has_loss_lasted(&self, task: Task, ms: i64, now_ms: i64) -> bool {
        self.0.get(&task).and_then(|trouble| trouble.loss_since_ms).is_some_and(|since_ms| now_ms - since_ms >= ms)
    }

    pub fn next_retry_ms(&self, now_ms: i64) -> Option<i64> {
        self.0.values().map(|trouble| trouble.retry_ms).filter(|retry_ms| *retry_ms > now_ms).min()
    }

    pub fn iter(&self) -> impl Iterator<Item = (Task, &Trouble)> {
        self.0.iter().map(|(task, trouble)| (*task, trouble))
    }
}
