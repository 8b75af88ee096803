//! Single replicas that are offline while their log directory works. Their files stay untouched.
//!
//! DIFFERS: Kafka takes the whole log directory offline for a missing or unreadable file, and stops if it is the only
//! one. Zwirn takes only the affected replica offline and reports it to the controller as lost.

use std::fmt;

use chronicle::EventKind;
use metadata::image::{self, DIRECTORY_LOST};
use protocol::PartitionKey;
use protocol::wire::Uuid;
use storage::disposal::Deletion;
use storage::{DirKind, StorageError, StrayLog};

use crate::replicas::dirs::OfflineLog;
use crate::replicas::table::availability::{can_report_lost, is_served_elsewhere};
use crate::replicas::{Outcome, Replicas, UnclaimedLog, World, random_uuid};

const REMEDY: &str = "Fix the file and restart this node. If `zwirn why` shows another replica in sync and undamaged, you can move the partition's directory away instead";

/// Random ids never differ in so few bits, but one wrong character in `partition.metadata` changes up to six.
fn is_misspelt(found: Uuid, expected: Uuid) -> bool {
    (u128::from_be_bytes(found.0) ^ u128::from_be_bytes(expected.0)).count_ones() <= 6
}

impl Replicas {
    /// Confines an error to the partition whose file it concerns, and returns whether that was possible.
    pub(in crate::replicas) fn confine_failure(&mut self, dir: usize, error: &StorageError, world: &World<'_>) -> bool {
        let name = error.path.strip_prefix(&self.dirs[dir].path).ok().and_then(|below| below.iter().next());
        let Some((topic, partition, kind)) = name.and_then(|name| storage::parse_partition_dir(name.to_str()?)) else {
            return false;
        };
        let key = world.image.partition_key(&topic, partition);
        let state = key.and_then(|key| world.image.partition(key.topic_id, key.partition));
        let is_removed = state.is_none_or(|state| !state.replicas.contains(&world.config.node_id))
            && key.is_none_or(|key| !self.table.contains(key));
        // A worker may still use a log whose directory its removal has renamed.
        if is_removed && self.was_published && error.error.kind() == std::io::ErrorKind::NotFound {
            return true;
        }
        if !storage::concerns_one_file(&error.error) || !self.dirs[dir].is_healthy() {
            return false;
        }
        match (key.and_then(|key| Some((key, self.table.get_mut(key)?))), kind) {
            (Some((key, replica)), DirKind::Replica | DirKind::Future) if replica.dir() == dir => {
                let log = replica.partition.log_mut();
                if log.forget_missing_segments() || log.explains_error(&error.error) {
                    self.check_damage(key, world);
                } else if can_report_lost(world) || !is_served_elsewhere(key, world) {
                    self.take_offline(key, error, world);
                } else {
                    // The controller elects another replica only if this broker stops.
                    return false;
                }
            }
            (Some((key, _)), DirKind::Future) => {
                tracing::error!(topic, partition, %error, "the copy in another log directory has failed");
                self.cancel_move(key, world);
            }
            _ => tracing::error!(topic, partition, %error, "the files of a log that is not in use cannot be changed"),
        }
        true
    }

    fn take_offline(&mut self, key: PartitionKey, error: &StorageError, world: &World<'_>) {
        let Some(mut replica) = self.detach_replica(key) else { return };
        replica.partition.log_mut().cancel_cleaning();
        let log = replica.partition.log();
        let offline = OfflineLog {
            dir: replica.dir(),
            path: log.dir().to_owned(),
            topic_id: Some(key.topic_id),
            is_future: false,
            log_start: log.start_checkpoint(),
            recovery_point: log.recovery_point(),
        };
        // If this fails, all recorded log ends are discarded.
        let _ = self.dirs[replica.dir()].note_offline_log(key);
        self.add_offline_log((replica.partition.topic.clone(), key.partition), offline, error);
        self.apply_partitions([key], world);
    }

    pub(in crate::replicas) fn add_offline_log(&mut self, name: (String, i32), log: OfflineLog, error: &StorageError) {
        self.report_offline(&name.0, name.1, &format_args!("{error}. {REMEDY}"));
        self.dirs.add_offline_log(name, log);
    }

    fn report_offline(&mut self, topic: &str, partition: i32, error: &dyn fmt::Display) {
        tracing::error!(topic, partition, %error, "the replica is offline, and its files are untouched");
        let (topic, error) = (topic.to_owned(), error.to_string());
        self.outcomes.push(Outcome::Event(EventKind::ReplicaOffline { topic, partition, error }));
    }

    /// Whether a replica without an open log must stay offline instead of starting with an empty one.
    pub(in crate::replicas) fn hold_offline(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> bool {
        let is_found = self.has_found(key, topic, state, world);
        match self.dirs.offline_logs().get(&(topic.to_owned(), key.partition)) {
            Some(log) if !(log.is_future && is_found) => {}
            _ if is_found => return false,
            _ => {
                let Some(doubt) = self.doubt_about_absence(key, topic, state, world) else { return false };
                if !self.table.is_offline(key) {
                    self.report_offline(topic, key.partition, &doubt);
                }
            }
        }
        if can_report_lost(world) && state.directory_of(world.config.node_id) != Some(DIRECTORY_LOST) {
            self.assignments.want(key, DIRECTORY_LOST);
        }
        true
    }

    /// Returns a reason why a log that was not found at startup may still exist.
    fn doubt_about_absence(
        &self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> Option<String> {
        let local = world.config.node_id;
        if can_start_empty(key, state, world) || (self.was_published && !self.table.is_offline(key)) {
            return None;
        }
        // After a crash such a log may be that of a deleted topic, whose directory was not renamed in time. After a restore it
        // may be that of a later topic.
        let mut namesakes = self.unclaimed.named(topic, key.partition).filter(|_| !world.image.is_restoring());
        let is_likely_ours = |found: &&UnclaimedLog| {
            self.dirs[found.dir].was_clean || found.log.topic_id().is_some_and(|id| is_misspelt(id, key.topic_id))
        };
        if let Some(found) = namesakes.find(|found| found.log.end_offset() > 0 && is_likely_ours(found)) {
            return Some(format!(
                "{}/partition.metadata does not name the topic's id {}. Move the directory away if it belongs to another topic of that name, or else correct the file. Then restart this node",
                found.log.dir().display(),
                key.topic_id
            ));
        }
        let mark = self.dirs.unconfirmed_mark()?;
        let assigned = state.directory_of(local);
        let was_here = self.dirs.iter().any(|dir| assigned == Some(dir.id));
        let is_new = state.partition_epoch == 0 && assigned.is_none_or(|id| id.is_reserved());
        (!was_here && !is_new).then(|| {
            format!(
                "its log may be on a disk that is not mounted. Stop this node. Then mount the disk, or delete {} to start with an empty log",
                mark.display()
            )
        })
    }

    /// Frees the names of offline logs that the metadata no longer assigns to this broker.
    pub(in crate::replicas) fn release_offline_logs(&mut self, is_deleted: &dyn Fn(&str) -> bool, world: &World<'_>) {
        let is_released = |(topic, partition): &(String, i32)| {
            let state = world
                .image
                .partition_key(topic, *partition)
                .and_then(|key| world.image.partition(key.topic_id, key.partition));
            is_deleted(topic) || state.is_none_or(|state| !state.replicas.contains(&world.config.node_id))
        };
        for ((topic, partition), log) in self.dirs.take_offline_logs(is_released) {
            if log.topic_id.is_some_and(|id| !world.image.topics.contains_key(&id)) {
                let id = random_uuid(&mut self.rng);
                let _ = self.dirs.delete_log(&log.path, Deletion::TopicDeleted, id, world.now.mono_ms);
            } else {
                let kind = self.rollback.stray_kind(world.image.partition_key(&topic, partition).is_some());
                self.quarantine.stray_topics.insert(log.topic_id.unwrap_or(Uuid::ZERO));
                StrayLog::save_start(self.dirs.disk(), &log.path, log.log_start);
                self.set_dir_aside(&log.path, kind, "the log was offline and is no longer assigned to this broker");
            }
        }
    }
}

/// Whether an empty log is harmless: the replica cannot be elected, and another one has the records.
pub(in crate::replicas) fn can_start_empty(key: PartitionKey, state: &image::Partition, world: &World<'_>) -> bool {
    let local = world.config.node_id;
    !state.isr.contains(&local) && !state.elr.contains(&local) && is_served_elsewhere(key, world)
}
