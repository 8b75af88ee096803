//! Removes the logs that no replica needs.
//!
//! A log is deleted only if the metadata prove that its topic was deleted or that its partition has moved. A moved log may have the
//! only copy of acknowledged records, so those go to the quarantine first. Meanwhile the log is an outdated stray, and a start that
//! finds such a stray quarantines all of it. Any other log is renamed to `-stray` and waits for the operator.
//!
//! DIFFERS: Kafka deletes a moved log with the records that no other replica has, and keeps as a stray every log that was deleted
//! or moved while its broker was down. Zwirn quarantines those records, and deletes the log in both cases.

use std::io;
use std::path::{Path, PathBuf};

use chronicle::EventKind;
use metadata::{MetadataDelta, MetadataImage, image};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use storage::checkpoint::is_full;
use storage::disposal::{self, Deletion, MovedLog, UnconfirmedTail};
use storage::quarantine::{Entry, Reason};
use storage::{Log, StorageError, StrayKind, StrayLog};

use super::LifecycleContext;
use super::new_replicas::NewReplicas;
use crate::replicas::dirs::WaitingLog;
use crate::replicas::upkeep::rollback::RollbackGuard;
use crate::replicas::{Outcome, ServiceState, UnclaimedLog, UnclaimedLogs, World, random_uuid};

/// A log whose records found no room in the quarantine waits this long for the next attempt.
const RETRY_MS: i64 = 5_000;

pub(in crate::replicas) enum Fate<'a> {
    Deleted,
    /// The partition has this state now. It may have returned to this broker.
    Moved(&'a image::Partition),
}

/// Decides from the metadata whether a log without an open replica was deleted or reassigned.
pub(in crate::replicas) struct Proofs<'a> {
    image: &'a MetadataImage,
    delta: &'a MetadataDelta,
    /// The first delta also contains old deletions.
    is_news: bool,
    is_trusted: bool,
}

impl<'a> Proofs<'a> {
    pub fn new(delta: &'a MetadataDelta, service: ServiceState, rollback: &RollbackGuard, world: &World<'a>) -> Self {
        Proofs { image: world.image, delta, is_news: service.was_published(), is_trusted: rollback.trusts_metadata() }
    }

    /// Whether a topic with this name has just been deleted.
    pub fn frees_name(&self, name: &str) -> bool {
        self.is_news && self.delta.topics_deleted.values().any(|topic| topic.name == name)
    }

    /// The caller checks that the partition has left the log. A log with a later epoch than the partition's shows older metadata.
    pub fn fate(&self, key: PartitionKey, log_epoch: LeaderEpoch) -> Option<Fate<'a>> {
        if self.image.topics.contains_key(&key.topic_id) {
            let state = self.image.partition(key.topic_id, key.partition)?;
            return (self.is_trusted && log_epoch <= state.leader_epoch).then_some(Fate::Moved(state));
        }
        let is_replayed = self.delta.topics_deleted.contains_key(&key.topic_id);
        let is_recorded = is_replayed || metadata::is_topic_deleted(self.image, key.topic_id);
        ((self.is_news && is_replayed) || (self.is_trusted && is_recorded)).then_some(Fate::Deleted)
    }
}

/// Removes the logs and the outdated strays that the start has found, as far as their fates are proven.
pub(in crate::replicas) fn remove_found_logs(
    proofs: &Proofs<'_>,
    unclaimed: &mut UnclaimedLogs,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    for (name, found) in unclaimed.take_all() {
        for found in found {
            let epoch = found.log.latest_epoch().unwrap_or(LeaderEpoch::NONE);
            let (reason, tail) =
                match found.log.topic_id().and_then(|id| proofs.fate(PartitionKey::new(id, name.1), epoch)) {
                    Some(Fate::Deleted) => (Deletion::TopicDeleted, None),
                    Some(Fate::Moved(state)) if !state.replicas.contains(&world.config.node_id) => {
                        (Deletion::Reassigned, unconfirmed_tail(&found, epoch, state))
                    }
                    _ => {
                        unclaimed.add(name.clone(), found);
                        continue;
                    }
                };
            tracing::info!(topic = name.0, partition = name.1, ?reason, "the log of a former replica is removed");
            match tail {
                Some(tail) => retire_log(found.log, tail, 0, cx, world),
                None => delete_log(found.log, reason, 0, cx, world),
            }
        }
    }
    let fate = |stray: &StrayLog| proofs.fate(PartitionKey::new(stray.topic_id, stray.partition), stray.leader_epoch);
    for (stray, fate) in new_replicas.take_outdated(fate) {
        match fate {
            Fate::Deleted => delete_dir(&stray.path, Deletion::TopicDeleted, 0, cx, world),
            Fate::Moved(_) => queue_tail(stray.path, stray.topic_id, (Offset::ZERO, Reason::Moved), 0, cx, world),
        }
    }
}

/// Like [`replication::Partition::unconfirmed_tail`], from what the disk says.
fn unconfirmed_tail(found: &UnclaimedLog, epoch: LeaderEpoch, state: &image::Partition) -> Option<UnconfirmedTail> {
    let tail = match epoch < state.doubtful_epoch {
        true => (Offset::ZERO, Reason::Moved),
        false => (found.high_watermark, Reason::Diverged),
    };
    (found.log.size_bytes() > 0 && tail.0 < found.log.end_offset()).then_some(tail)
}

/// Renames the log's directory now, and removes it after the delay.
pub(in crate::replicas) fn delete_log(
    mut log: Log,
    reason: Deletion,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    give_up(&mut log, cx, world);
    delete_dir(log.dir(), reason, delay_ms, cx, world);
}

pub(in crate::replicas) fn delete_dir(
    dir: &Path,
    reason: Deletion,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    // The next round of checkpoints schedules the removal.
    cx.upkeep.hurry_checkpoints(world.now);
    let id = random_uuid(cx.rng);
    if let Err(error) = cx.dirs.delete_log(dir, reason, id, world.now.mono_ms.saturating_add(delay_ms)) {
        cx.failures.push(StorageError { path: dir.to_owned(), error });
    }
}

fn give_up(log: &mut Log, cx: &mut LifecycleContext<'_>, world: &World<'_>) {
    log.cancel_cleaning();
    cx.dirs.forget_log(log);
    cx.ledger.on_quarantined(log.take_quarantined(), cx.dirs, cx.outcomes, world);
    // A new log with this name must not inherit the checkpoint entries.
    cx.upkeep.hurry_checkpoints(world.now);
}

/// Deletes a moved log once the quarantine has its tail.
pub(in crate::replicas) fn retire_log(
    mut log: Log,
    tail: UnconfirmedTail,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    give_up(&mut log, cx, world);
    retire_dir(log.dir(), log.topic_id().unwrap_or(Uuid::ZERO), tail, delay_ms, cx, world);
}

pub(in crate::replicas) fn retire_dir(
    dir: &Path,
    topic_id: Uuid,
    tail: UnconfirmedTail,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    if let Some(path) = rename_to_stray(dir, StrayKind::Outdated, cx) {
        queue_tail(path, topic_id, tail, delay_ms, cx, world);
    }
}

fn queue_tail(
    path: PathBuf,
    topic_id: Uuid,
    tail: UnconfirmedTail,
    delay_ms: i64,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    let Some(dir) = cx.dirs.index_of(&path).filter(|dir| cx.dirs.is_online(*dir)) else { return };
    let log = Box::new(MovedLog { disk: cx.dirs.disk().clone(), dir: path, topic_id, tail, now: world.now });
    cx.dirs.moved_logs_mut().add(dir, WaitingLog { log, delay_ms, due_ms: i64::MIN });
    cx.dirs.poll_moved_logs(cx.outcomes, world.now);
}

/// A worker has ended the job of [`retire_dir`].
pub(in crate::replicas) fn on_tail_quarantined(
    log: Box<MovedLog>,
    result: io::Result<Vec<Entry>>,
    dir: usize,
    delay_ms: i64,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    cx.dirs.moved_logs_mut().on_done(dir);
    match result {
        _ if !cx.dirs.is_online(dir) => {}
        Ok(entries) => {
            cx.ledger.on_quarantined(entries, cx.dirs, cx.outcomes, world);
            delete_dir(&log.dir, Deletion::Reassigned, delay_ms, cx, world);
        }
        Err(error) if is_full(&error) => {
            cx.dirs.moved_logs_mut().add(dir, WaitingLog { log, delay_ms, due_ms: world.now.mono_ms + RETRY_MS });
        }
        Err(error) => {
            tracing::warn!(dir = %log.dir.display(), %error, "the moved log stays, because its records cannot go to the quarantine; the next start tries again");
            let name = log.dir.file_name().and_then(|name| storage::parse_partition_dir(name.to_str()?));
            cx.outcomes
                .extend(name.map(|(topic, partition, _)| Outcome::Event(EventKind::OldLogKept { topic, partition })));
            cx.failures.push(StorageError { path: log.dir.clone(), error });
            new_replicas.note_unreadable_stray(log.dir);
        }
    }
}

pub(in crate::replicas) fn set_log_aside(
    log: Log,
    kind: StrayKind,
    reason: &str,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
) {
    cx.dirs.forget_log(&log);
    log.save_start_for_adoption();
    if let Some(topic) = log.topic_id().or((log.size_bytes() > 0).then_some(Uuid::ZERO)) {
        cx.ledger.add_stray_topic(topic);
    }
    let Some(path) = set_dir_aside(log.dir(), kind, reason, cx) else { return };
    let name = path.file_name().and_then(|name| storage::parse_partition_dir(&name.to_string_lossy()));
    if let Some((topic, partition, _)) = name {
        let topic_id = log.topic_id().unwrap_or(Uuid::ZERO);
        let (leader_epoch, bytes) = (log.latest_epoch().unwrap_or(LeaderEpoch::NONE), log.size_bytes());
        let is_blank = log.end_offset() == Offset::ZERO;
        new_replicas.note_stray(
            StrayLog { path, topic, partition, topic_id, leader_epoch, bytes, is_blank, kind },
            cx.dirs.disk(),
        );
    }
}

/// Returns the directory's new path.
pub(in crate::replicas) fn set_dir_aside(
    dir: &Path,
    kind: StrayKind,
    reason: &str,
    cx: &mut LifecycleContext<'_>,
) -> Option<PathBuf> {
    let to = rename_to_stray(dir, kind, cx)?;
    tracing::warn!(dir = %to.display(), reason, "the log is renamed to -stray and kept; delete it if you do not need its records");
    Some(to)
}

fn rename_to_stray(dir: &Path, kind: StrayKind, cx: &mut LifecycleContext<'_>) -> Option<PathBuf> {
    kind.save(cx.dirs.disk(), dir);
    let to = disposal::set_aside(&**cx.dirs.disk(), dir, random_uuid(cx.rng));
    to.map_err(|error| cx.failures.push(StorageError { path: dir.to_owned(), error })).ok()
}
