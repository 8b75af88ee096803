//! Single replicas that are offline while their log directory works. Their files stay untouched, except that a log which a
//! full disk has closed is recovered once there is space.
//!
//! DIFFERS: Kafka takes the whole log directory offline for a missing or unreadable file, and stops if it is the only
//! one. Zwirn takes only the affected replica offline and reports it to the controller as lost.

use std::fmt;

use chronicle::EventKind;
use metadata::image::{self, DIRECTORY_LOST};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use storage::disposal::Deletion;
use storage::free_space::was_caused_by_full_disk;
use storage::quarantine::Reason;
use storage::{Evidence, Log, NewLog, OpenOptions, StorageError, StrayLog};

use super::new_replicas::NewReplicas;
use super::removal::{Fate, Proofs};
use super::{LifecycleContext, removal};
use crate::replicas::dirs::{LogName, OfflineLog};
use crate::replicas::table::availability::{can_report_lost, is_served_elsewhere};
use crate::replicas::{LogDirs, Outcome, ReplicaTable, ServiceState, UnclaimedLog, UnclaimedLogs, World};
use crate::settings;

const REMEDY: &str = "Fix the file and restart this node. If `zwirn why` shows another replica in sync and undamaged, you can move the partition's directory away instead";

/// A recovery reads the unflushed part of the log, so one that still finds no space is repeated only after this time.
const REOPEN_BACKOFF_MS: i64 = 15_000;

/// Random ids never differ in so few bits, but one wrong character in `partition.metadata` changes up to six.
fn is_misspelt(found: Uuid, expected: Uuid) -> bool {
    (u128::from_be_bytes(found.0) ^ u128::from_be_bytes(expected.0)).count_ones() <= 6
}

pub(in crate::replicas) fn add_offline_log(
    name: LogName,
    mut log: OfflineLog,
    error: &StorageError,
    dirs: &mut LogDirs,
    outcomes: &mut Vec<Outcome>,
) {
    log.retry_ms = (was_caused_by_full_disk(&error.error) && !log.is_future).then_some(i64::MIN);
    match log.retry_ms {
        Some(_) => {
            tracing::warn!(topic = name.0, partition = name.1, %error, "the replica is offline until its disk has space")
        }
        None => report_offline(&name.0, name.1, &format_args!("{error}. {REMEDY}"), outcomes),
    }
    dirs.add_offline_log(name, log);
}

/// Queues the recovery of the logs that a full disk has closed. The controller must first know that such a replica is lost, so
/// that it does not go on in its old role.
pub(in crate::replicas) fn reopen_logs(new_replicas: &mut NewReplicas, dirs: &LogDirs, world: &World<'_>) {
    for ((topic, partition), log) in dirs.offline_logs() {
        let Some(key) = world.image.partition_key(topic, *partition) else { continue };
        let is_lost = |state: &image::Partition| state.directory_of(world.config.node_id) == Some(DIRECTORY_LOST);
        if log.retry_ms.is_none_or(|due_ms| world.now.mono_ms < due_ms)
            || (can_report_lost(world) && !world.image.partition(key.topic_id, key.partition).is_some_and(is_lost))
            || !dirs.is_online(log.dir)
            || dirs.space().is_exhausted(log.dir)
        {
            continue;
        }
        let options = OpenOptions {
            topic_id: None,
            evidence: Evidence::Unknown,
            recovery_point: log.recovery_point,
            log_start_offset: log.log_start.unwrap_or(Offset::NONE),
            epochs_checksum: None,
            now: world.now,
        };
        let new = NewLog {
            parent: dirs[log.dir].path.clone(),
            topic: topic.clone(),
            partition: *partition,
            topic_id: key.topic_id,
            config: settings::log_config(&settings::topic_config(world.image, world.config, ""), world.config),
            adopts: false,
            stored: Some(options),
        };
        dirs.backlog().allow_recovery(&log.path);
        new_replicas.queue(new, log.dir);
    }
}

/// A worker has ended a recovery of [`reopen_logs`].
pub(in crate::replicas) fn on_reopened(
    name: &LogName,
    result: Result<Log, StorageError>,
    unclaimed: &mut UnclaimedLogs,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    // The replica may have been removed meanwhile.
    let Some(offline) = cx.dirs.offline_log_mut(name) else { return };
    let dir = offline.dir;
    match result {
        Err(error) if was_caused_by_full_disk(&error.error) => {
            offline.retry_ms = Some(world.now.mono_ms + REOPEN_BACKOFF_MS);
            cx.dirs.notice_full(&error, world.now);
        }
        Err(error) => {
            offline.retry_ms = None;
            report_offline(&name.0, name.1, &format_args!("{error}. {REMEDY}"), cx.outcomes);
        }
        Ok(mut log) => {
            tracing::info!(topic = name.0, partition = name.1, "the disk has space, and the replica is online again");
            cx.dirs.take_offline_logs(|other, _| other == name);
            cx.ledger.on_quarantined(log.take_quarantined(), cx.dirs, cx.outcomes, world);
            cx.upkeep.hurry_checkpoints(world.now);
            let found = UnclaimedLog { log, dir, high_watermark: Offset::ZERO, is_future: false, was_closed: false };
            unclaimed.add(name.clone(), found);
        }
    }
}

fn report_offline(topic: &str, partition: i32, error: &dyn fmt::Display, outcomes: &mut Vec<Outcome>) {
    tracing::error!(topic, partition, %error, "the replica is offline, and its files are untouched");
    let (topic, error) = (topic.to_owned(), error.to_string());
    outcomes.push(Outcome::Event(EventKind::ReplicaOffline { topic, partition, error }));
}

/// Whether a replica without an open log must stay offline instead of starting with an empty one.
pub(in crate::replicas) fn hold_offline(
    key: PartitionKey,
    topic: &str,
    state: &image::Partition,
    unclaimed: &UnclaimedLogs,
    service: ServiceState,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) -> bool {
    let is_found = unclaimed.has_found(key, topic, state, cx.dirs, world);
    match cx.dirs.offline_logs().get(&(topic.to_owned(), key.partition)) {
        Some(log) if !(log.is_future && is_found) => {}
        _ if is_found => return false,
        _ => {
            let Some(doubt) = doubt_about_absence(key, topic, state, cx.table, cx.dirs, unclaimed, service, world)
            else {
                return false;
            };
            if !cx.table.is_offline(key) {
                report_offline(topic, key.partition, &doubt, cx.outcomes);
            }
        }
    }
    if can_report_lost(world) && state.directory_of(world.config.node_id) != Some(DIRECTORY_LOST) {
        cx.assignments.want(key, DIRECTORY_LOST);
    }
    true
}

/// Returns a reason why a log that was not found at startup may still exist.
fn doubt_about_absence(
    key: PartitionKey,
    topic: &str,
    state: &image::Partition,
    table: &ReplicaTable,
    dirs: &LogDirs,
    unclaimed: &UnclaimedLogs,
    service: ServiceState,
    world: &World<'_>,
) -> Option<String> {
    if can_start_empty(key, state, world) || (service.was_published() && !table.is_offline(key)) {
        return None;
    }
    // After a crash such a log may be that of a deleted topic, whose directory was not renamed in time. After a restore it
    // may be that of a later topic.
    let mut namesakes = unclaimed.named(topic, key.partition).filter(|_| !world.image.is_restoring());
    let is_likely_ours = |found: &&UnclaimedLog| {
        dirs[found.dir].was_clean || found.log.topic_id().is_some_and(|id| is_misspelt(id, key.topic_id))
    };
    let found = namesakes.find(|found| found.log.end_offset() > Offset::ZERO && is_likely_ours(found))?;
    if found.is_future && found.log.topic_id() == Some(key.topic_id) {
        return Some(format!(
            "only {} is left, the copy of an unfinished move. Mount the disk with the original, or rename the copy to {topic}-{} and accept that it may be incomplete. Then restart this node",
            found.log.dir().display(),
            key.partition
        ));
    }
    Some(format!(
        "{}/partition.metadata does not name the topic's id {}. Move the directory away if it belongs to another topic of that name, or else correct the file. Then restart this node",
        found.log.dir().display(),
        key.topic_id
    ))
}

/// Frees the names of offline logs that the metadata no longer assigns to this broker.
pub(in crate::replicas) fn release_offline_logs(
    proofs: &Proofs<'_>,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) {
    let fate =
        |partition, log: &OfflineLog| proofs.fate(PartitionKey::new(log.topic_id?, partition), LeaderEpoch::NONE);
    let is_released = |(topic, partition): &LogName, log: &OfflineLog| {
        let state = world
            .image
            .partition_key(topic, *partition)
            .and_then(|key| world.image.partition(key.topic_id, key.partition));
        proofs.frees_name(topic)
            || matches!(fate(*partition, log), Some(Fate::Deleted))
            || state.is_none_or(|state| !state.replicas.contains(&world.config.node_id))
    };
    for ((_, partition), log) in cx.dirs.take_offline_logs(is_released) {
        match (fate(partition, &log), log.topic_id) {
            (Some(Fate::Deleted), _) => removal::delete_dir(&log.path, Deletion::TopicDeleted, 0, cx, world),
            (Some(Fate::Moved(_)), Some(id)) => {
                removal::retire_dir(&log.path, id, (Offset::ZERO, Reason::Damaged), 0, cx, world)
            }
            _ => {
                cx.ledger.add_stray_topic(log.topic_id.unwrap_or(Uuid::ZERO));
                StrayLog::save_start(cx.dirs.disk(), &log.path, log.log_start);
                let reason = "the log was offline and is no longer assigned to this broker";
                removal::set_dir_aside(&log.path, cx.upkeep.rollback().stray_kind(), reason, cx)
                    .into_iter()
                    .for_each(|path| new_replicas.note_unreadable_stray(path));
            }
        }
    }
}

/// Returns whether a replica's log may be in an offline directory. Such a replica must not start empty in another
/// directory, because it could be elected on the strength of the lost log.
pub(in crate::replicas) fn may_be_offline(
    key: PartitionKey,
    topic: &str,
    state: &image::Partition,
    table: &ReplicaTable,
    dirs: &LogDirs,
    unclaimed: &UnclaimedLogs,
    world: &World<'_>,
) -> bool {
    if dirs.offline_count() == 0 || unclaimed.has_found(key, topic, state, dirs, world) {
        return false;
    }
    let local = world.config.node_id;
    match state.directory_of(local).filter(|id| !id.is_reserved()) {
        Some(id) => dirs.online(world.config).all(|index| dirs[index].id != id),
        // Its directory is unknown. It may be the last good copy, unless the partition was only just created.
        None => !can_start_empty(key, state, world) && (table.is_offline(key) || state.partition_epoch > 0),
    }
}

/// Whether an empty log is harmless: the replica cannot be elected, and another one has the records.
pub(in crate::replicas) fn can_start_empty(key: PartitionKey, state: &image::Partition, world: &World<'_>) -> bool {
    let local = world.config.node_id;
    !state.isr.contains(&local) && !state.elr.contains(&local) && is_served_elsewhere(key, world)
}
