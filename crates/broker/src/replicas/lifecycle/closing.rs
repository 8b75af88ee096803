//! Shutdown: workers close the logs, and each directory gets a clean shutdown marker.

use std::io;

use storage::checkpoint::is_full;
use storage::{FlushWork, Log};

use crate::replicas::{FlushOf, Replicas, World};

/// The number of logs in one job. It is small, because a log may have a lot to flush.
const LOGS_PER_WORKER: usize = 8;

impl Replicas {
    /// Stops serving requests and writing to replicas.
    pub fn end_service(&mut self) {
        self.fail_waits();
        self.fetchers.clear();
        self.is_published = false;
    }

    /// Hands all logs to workers. Returns the checkpoints to write once the logs are closed.
    pub fn close_logs(&mut self, world: &World<'_>) -> Vec<(usize, FlushWork)> {
        let dirs: Vec<usize> = self.online_dirs(world.config).collect();
        dirs.iter().for_each(|dir| self.save_scrub_position(*dir));
        let checkpoints = dirs.iter().map(|dir| (*dir, self.last_checkpoints(*dir))).collect();
        let mut logs: Vec<Vec<Log>> = Vec::new();
        logs.resize_with(self.log_dirs.len(), Vec::new);
        for replica in std::mem::take(&mut self.all).into_values() {
            logs[replica.dir].push(replica.partition.into_log());
            if let Some(future) = replica.future {
                logs[future.dir].push(future.log);
            }
        }
        for found in std::mem::take(&mut self.unclaimed).into_values().flatten() {
            logs[found.dir].push(found.log);
        }
        for (dir, logs) in logs.into_iter().enumerate() {
            let mut logs = logs.into_iter().peekable();
            while logs.peek().is_some() {
                let some = logs.by_ref().take(LOGS_PER_WORKER).collect();
                self.flush(FlushOf::Closing(dir), FlushWork::close(self.disk.clone(), some));
            }
        }
        checkpoints
    }

    pub fn write_last_checkpoints(&mut self, checkpoints: Vec<(usize, FlushWork)>) {
        for (dir, work) in checkpoints {
            if self.is_closed_cleanly(dir) {
                self.flush(FlushOf::Closing(dir), work);
            }
        }
    }

    pub(in crate::replicas) fn on_closed(&mut self, dir: usize, result: io::Result<()>, world: &World<'_>) {
        match result {
            Ok(()) => {}
            Err(error) if !is_full(&error) => self.directory_failed(dir, &error, world),
            // The witness stays, as it does after a kill, and shows the next start that no record is missing.
            Err(error) if self.offline.unclosed.insert(dir) => {
                let dir = self.log_dirs[dir].path.display();
                tracing::warn!(%dir, %error, "the directory is not closed cleanly, so the next start recovers its logs");
            }
            Err(_) => {}
        }
    }

    fn is_closed_cleanly(&self, dir: usize) -> bool {
        self.is_online(dir) && !self.offline.unclosed.contains(&dir)
    }

    pub fn write_marks(&mut self, world: &World<'_>) {
        for dir in (0..self.log_dirs.len()).filter(|dir| self.is_closed_cleanly(*dir)).collect::<Vec<_>>() {
            // An offline log was not closed, so the next start has to recover it.
            let unclosed = || self.offline.logs.iter().filter(|(_, log)| log.dir == dir).map(|(name, _)| name);
            let mark = match unclosed().next() {
                None => self.log_dirs[dir].clean_mark(world.broker_epoch()),
                Some(_) => self.log_dirs[dir].partial_mark(world.broker_epoch(), unclosed()),
            };
            self.flush(FlushOf::Mark(dir), FlushWork::replace(self.disk.clone(), vec![mark]));
        }
    }

    pub(in crate::replicas) fn on_marked(&mut self, dir: usize, result: io::Result<()>) {
        match result {
            Ok(()) => self.log_dirs[dir].forget_notes(),
            Err(error) => {
                let dir = self.log_dirs[dir].path.display();
                tracing::error!(%dir, %error, "the clean shutdown marker cannot be written");
            }
        }
    }
}
