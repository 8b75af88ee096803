//! Truncations of followers' logs. A worker gets the whole log, and the replica is out of service until it returns.

use std::io;

use chronicle::EventKind;
use protocol::{NodeId, Offset, PartitionKey};
use storage::quarantine::{Entry, Reason};
use storage::{StorageError, Truncation, TruncationWork};

use super::fetchers::Fetchers;
use crate::effect::Job;
use crate::replicas::lifecycle::new_replicas::NewReplicas;
use crate::replicas::table::PendingTruncation;
use crate::replicas::{FlushOf, Outcome, ReplicaTable, ServiceState, Task, World};

#[must_use]
pub(in crate::replicas) struct TruncationResult {
    pub end_offset: Offset,
    /// The truncation has made these quarantine entries.
    pub entries: Vec<Entry>,
    pub failure: Option<StorageError>,
}

/// Begins to truncate a follower's log. The follower fetches again afterwards. If a worker has to fill the quarantine
/// first, the follower asks its leader again, and the answer leads here once more.
/// Returns a truncation that has run without a worker, which the caller has to finish.
pub(in crate::replicas) fn begin(
    key: PartitionKey,
    truncation: Truncation,
    table: &mut ReplicaTable,
    fetchers: &mut Fetchers,
    new_replicas: &mut NewReplicas,
    outcomes: &mut Vec<Outcome>,
    world: &World<'_>,
) -> Option<(Box<TruncationWork>, PendingTruncation)> {
    let replica = table.get_mut(key).filter(|replica| !replica.is_quarantining())?;
    let log = replica.partition.log_mut();
    let before = PendingTruncation {
        truncation: truncation.clone(),
        end: log.end_offset(),
        recovery_point: log.recovery_point(),
        epoch: log.latest_epoch(),
        flushed: None,
    };
    let mut work = log.begin_truncation(truncation.clone(), world.now);
    // Dropping an epoch without records needs no disk. The work of a move must find its replica at any time.
    let is_immediate = matches!(truncation, Truncation::To(to, _) if to >= before.end) || replica.future.is_some();
    if is_immediate {
        work.run();
        return Some((work, before));
    }
    fetchers.remove_everywhere(key);
    // A new topic with this name has to wait for the log's directory.
    new_replicas.reserve_name((replica.partition.topic.clone(), key.partition), replica.dir());
    table.lend(key, before);
    outcomes.push(Outcome::Run(Task::Truncate(key), Job::Truncate(work)));
    None
}

pub(in crate::replicas) fn finish(
    key: PartitionKey,
    work: TruncationWork,
    before: &PendingTruncation,
    table: &mut ReplicaTable,
    fetchers: &mut Fetchers,
    outcomes: &mut Vec<Outcome>,
) -> TruncationResult {
    let replica = table.get_mut(key).expect("the caller has it");
    let reason = if let Truncation::To(_, reason) = before.truncation { Some(reason) } else { None };
    let result = replica.partition.log_mut().end_truncation(work);
    let entries = replica.partition.log_mut().take_quarantined();
    let (from, to) = (before.end, replica.partition.log().end_offset());
    let has_moved = to != from || replica.partition.log().latest_epoch() != before.epoch;
    replica.partition.on_truncated(reason == Some(Reason::LostByLeader) && to < from);
    let is_repeated = replica.note_truncation(from, to);
    let follows_leader = matches!(before.truncation, Truncation::To(..) | Truncation::StartOver(_));
    if to != from && reason != Some(Reason::Damaged) && follows_leader {
        let (topic, leader) = (replica.partition.topic.clone(), replica.partition.leader().unwrap_or(NodeId::NONE));
        outcomes.push(Outcome::Event(EventKind::Truncated {
            topic,
            partition: key.partition,
            from: from.0,
            to: to.0,
            leader: leader.0,
        }));
    }
    let mut failure = None;
    match result {
        Ok(Some(work)) => {
            replica.set_quarantining(true);
            outcomes.push(Outcome::flush(FlushOf::Quarantine(key, replica.incarnation()), work));
        }
        // An immediate fetch would get the same response if nothing, or the same records as before, was truncated.
        Ok(None) if has_moved && !is_repeated => fetchers.sync(key, table),
        Ok(None) => {}
        Err(error) => failure = Some(error),
    }
    TruncationResult { end_offset: to, entries, failure }
}

/// A worker has filled the quarantine. Returns whether the caller has to check the log for damage.
pub(in crate::replicas) fn on_prepared(
    key: PartitionKey,
    result: io::Result<()>,
    table: &mut ReplicaTable,
    fetchers: &mut Fetchers,
    service: ServiceState,
    failures: &mut Vec<StorageError>,
) -> bool {
    let Some(replica) = table.get_mut(key).filter(|_| service.is_published()) else { return false };
    replica.set_quarantining(false);
    let log = replica.partition.log_mut();
    match result {
        Ok(()) => fetchers.sync(key, table),
        // Retention or compaction may have removed a segment meanwhile. The follower tries again after its backoff.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if !log.forget_missing_segments() {
                return false;
            }
        }
        Err(error) => {
            failures.push(StorageError { path: log.dir().to_owned(), error });
            return false;
        }
    }
    true
}
