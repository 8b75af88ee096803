//! The logs that wait for a worker to move their last records to the quarantine. A worker may have to read a whole log, so each
//! log directory has one at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use protocol::time::Now;
use storage::disposal::MovedLog;

use crate::effect::Job;
use crate::replicas::{Outcome, Task};

pub(in crate::replicas) struct WaitingLog {
    pub log: Box<MovedLog>,
    /// The topic's `file.delete.delay.ms`.
    pub delay_ms: i64,
    pub due_ms: i64,
}

#[derive(Default)]
pub(in crate::replicas) struct MovedLogs {
    /// The logs by the index of their directory.
    waiting: BTreeMap<usize, VecDeque<WaitingLog>>,
    running: BTreeSet<usize>,
}

impl MovedLogs {
    pub fn add(&mut self, dir: usize, log: WaitingLog) {
        self.waiting.entry(dir).or_default().push_back(log);
    }

    pub fn on_done(&mut self, dir: usize) {
        self.running.remove(&dir);
    }

    pub fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn drop_dir(&mut self, dir: usize) {
        self.waiting.remove(&dir);
    }

    pub(super) fn poll(&mut self, outcomes: &mut Vec<Outcome>, now: Now) {
        for (&dir, queue) in &mut self.waiting {
            let is_ready = |next: &mut WaitingLog| !self.running.contains(&dir) && next.due_ms <= now.mono_ms;
            if let Some(WaitingLog { mut log, delay_ms, .. }) = queue.pop_front_if(is_ready) {
                log.now = now;
                self.running.insert(dir);
                outcomes.push(Outcome::Run(Task::QuarantineMoved { dir, delay_ms }, Job::QuarantineMoved(log)));
            }
        }
    }
}
