//! Shutdown: workers close the logs, and each directory gets a clean shutdown marker.

use std::io;

use protocol::time::Now;
use storage::checkpoint::is_full;
use storage::{FlushWork, Log};

use crate::replicas::{FlushOf, Replicas, World};

/// The number of logs in one job. It is small, because a log may have a lot to flush.
const LOGS_PER_WORKER: usize = 8;

impl Replicas {
    pub fn begin_drain(&mut self, now: Now) {
        self.handovers.begin_drain(&self.table, now);
    }

    pub fn poll_drain(&mut self) -> bool {
        self.handovers.poll_drain(&self.table)
    }

    pub fn has_unresolved_batches(&self) -> bool {
        self.handovers.has_unresolved_batches(&self.purgatory)
    }

    /// Stops serving requests and writing to replicas.
    pub fn end_service(&mut self) {
        self.fail_waits();
        self.fetchers.clear();
        self.is_published = false;
    }

    /// Hands all logs to workers. Returns the checkpoints to write once the logs are closed.
    pub fn close_logs(&mut self, world: &World<'_>) -> Vec<(usize, FlushWork)> {
        let dirs: Vec<usize> = self.dirs.online(world.config).collect();
        for dir in &dirs {
            if self.scrub.note_position(*dir, &self.table) {
                self.save_scrub(*dir);
            }
        }
        let checkpoints = dirs.iter().map(|dir| (*dir, self.last_checkpoints(*dir))).collect();
        let mut logs: Vec<Vec<Log>> = Vec::new();
        logs.resize_with(self.dirs.len(), Vec::new);
        for replica in self.table.take_all() {
            logs[replica.dir()].push(replica.partition.into_log());
            if let Some(future) = replica.future {
                logs[future.dir].push(future.log);
            }
        }
        for found in self.unclaimed.take_all().into_values().flatten() {
            logs[found.dir].push(found.log);
        }
        for (dir, logs) in logs.into_iter().enumerate() {
            let mut logs = logs.into_iter().peekable();
            while logs.peek().is_some() {
                let some = logs.by_ref().take(LOGS_PER_WORKER).collect();
                self.flush(FlushOf::Closing(dir), FlushWork::close(self.dirs.disk().clone(), some));
            }
        }
        checkpoints
    }

    pub fn write_last_checkpoints(&mut self, checkpoints: Vec<(usize, FlushWork)>) {
        for (dir, work) in checkpoints {
            if self.dirs.is_closed_cleanly(dir) {
                self.flush(FlushOf::Closing(dir), work);
            }
        }
    }

    pub(in crate::replicas) fn on_closed(&mut self, dir: usize, result: io::Result<()>, world: &World<'_>) {
        match result {
            Ok(()) => {}
            Err(error) if !is_full(&error) => self.directory_failed(dir, &error, world),
            Err(error) => self.dirs.set_unclosed(dir, &error),
        }
    }

    pub fn write_marks(&mut self, world: &World<'_>) {
        for dir in (0..self.dirs.len()).filter(|dir| self.dirs.is_closed_cleanly(*dir)).collect::<Vec<_>>() {
            self.flush(FlushOf::Mark(dir), self.dirs.shutdown_mark(dir, world.broker_epoch()));
        }
    }
}
