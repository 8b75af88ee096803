//! Shutdown: workers close the logs, and each directory gets a clean shutdown marker.

use storage::{FlushWork, Log};

use crate::replicas::{FlushOf, LogDirs, Outcome, ReplicaTable, UnclaimedLogs, World};

/// The number of logs in one job. It is small, because a log may have a lot to flush.
const LOGS_PER_WORKER: usize = 8;

pub(in crate::replicas) fn write_last_checkpoints(
    checkpoints: Vec<(usize, FlushWork)>,
    dirs: &LogDirs,
    outcomes: &mut Vec<Outcome>,
) {
    for (dir, work) in checkpoints {
        if dirs.is_closed_cleanly(dir) {
            outcomes.push(Outcome::flush(FlushOf::Closing(dir), work));
        }
    }
}

pub(in crate::replicas) fn write_marks(dirs: &LogDirs, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
    for dir in (0..dirs.len()).filter(|dir| dirs.is_closed_cleanly(*dir)).collect::<Vec<_>>() {
        outcomes.push(Outcome::flush(FlushOf::Mark(dir), dirs.shutdown_mark(dir, world.broker_epoch())));
    }
}

/// Hands all current, future and unclaimed logs to workers.
pub(in crate::replicas) fn close_all(
    table: &mut ReplicaTable,
    dirs: &LogDirs,
    unclaimed: &mut UnclaimedLogs,
    outcomes: &mut Vec<Outcome>,
) {
    let mut logs: Vec<Vec<Log>> = Vec::new();
    logs.resize_with(dirs.len(), Vec::new);
    for replica in table.take_all() {
        logs[replica.dir()].push(replica.partition.into_log());
        if let Some(future) = replica.future {
            logs[future.dir].push(future.log);
        }
    }
    for found in unclaimed.take_all().into_values().flatten() {
        logs[found.dir].push(found.log);
    }
    for (dir, logs) in logs.into_iter().enumerate() {
        let mut logs = logs.into_iter().peekable();
        while logs.peek().is_some() {
            let some = logs.by_ref().take(LOGS_PER_WORKER).collect();
            outcomes.push(Outcome::flush(FlushOf::Closing(dir), FlushWork::close(dirs.disk().clone(), some)));
        }
    }
}
