//! Log directory failures (KIP-112, KIP-858). The replicas of a failed directory answer KAFKA_STORAGE_ERROR, and the
//! other directories keep serving. The next heartbeat reports the failure, and the controller updates leaders and ISRs.
//! The node stops if it loses the metadata log or its last directory.
//!
//! DIFFERS: a Kafka broker stops if it cannot report a failed log directory to the controller within
//! `log.dir.failure.timeout.ms`. Zwirn keeps serving from its other directories. A broker that cannot reach the
//! controller for that long is fenced anyway, so other brokers lead the failed partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use chronicle::EventKind;
use metadata::config::NodeConfig;
use metadata::image;
use replication::PartitionKey;
use storage::StorageError;
use storage::checkpoint::{has_too_many_files, is_full};

use super::offline_logs::{OfflineLog, can_start_empty};
use crate::replicas::{Outcome, Replicas, World};

/// The directories and logs that cannot be used. Their replicas are `Availability::Offline`.
///
/// Invariant: no replica of `Replicas::all` is in a `failed` directory.
#[derive(Default)]
pub(in crate::replicas) struct Offline {
    /// The indexes of the directories that have failed at run time or while their logs were loaded.
    pub failed: BTreeSet<usize>,
    /// Configured directories that could not be opened at startup.
    pub missing: Vec<PathBuf>,
    /// Logs that are offline in a working directory, by topic and partition.
    pub logs: BTreeMap<(String, i32), OfflineLog>,
    /// The directories that were too full for the last writes of a shutdown.
    pub unclosed: BTreeSet<usize>,
}

impl Offline {
    pub fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.missing.is_empty()
    }
}

impl Replicas {
    /// A replica's log could not be read or written.
    pub fn storage_failed(&mut self, error: StorageError, world: &World<'_>) {
        if has_too_many_files(&error.error) {
            return self.notice_too_many_files(&error, world);
        }
        if is_full(&error.error) {
            self.found_full(&error.path);
            return self.notice_full(&error, world);
        }
        match self.directory_of_path(&error.path) {
            Some(index) if self.confine_failure(index, &error, world) => {}
            Some(index) => self.directory_failed(index, &error, world),
            None => self.fail(format!("log.dirs: {error}")),
        }
    }

    pub(in crate::replicas) fn directory_of_path(&self, path: &Path) -> Option<usize> {
        let within = self.log_dirs.iter().enumerate().filter(|(_, dir)| path.starts_with(&dir.path));
        within.max_by_key(|(_, dir)| dir.path.as_os_str().len()).map(|(index, _)| index)
    }

    pub(in crate::replicas) fn is_online(&self, index: usize) -> bool {
        !self.offline.failed.contains(&index)
    }

    pub fn offline_dir_count(&self) -> usize {
        self.offline.failed.len() + self.offline.missing.len()
    }

    /// Returns the working directories that can hold replicas.
    pub(in crate::replicas) fn online_dirs(&self, config: &NodeConfig) -> impl Iterator<Item = usize> + Clone {
        let serves = |index: &usize| self.is_online(*index) && config.log_dirs.contains(&self.log_dirs[*index].path);
        (0..self.log_dirs.len()).filter(serves)
    }

    pub(in crate::replicas) fn directory_failed(&mut self, index: usize, why: &dyn fmt::Display, world: &World<'_>) {
        if !self.is_online(index) {
            return;
        }
        self.log_dirs[index].forget_notes();
        let (path, id) = (self.log_dirs[index].path.clone(), self.log_dirs[index].id);
        let is_last = self.online_dirs(world.config).all(|other| other == index);
        // Before metadata.version 3.7 a broker cannot report which of its replicas are offline.
        let can_tell = !self.is_published || world.image.metadata_version().has_directories();
        if path == world.config.metadata_log_dir || is_last || !can_tell || self.has_failed {
            return self.fail(format!("log.dirs: {}: {why}", path.display()));
        }
        let lost: Vec<PartitionKey> = self.all.iter().filter(|(_, r)| r.dir == index).map(|(key, _)| *key).collect();
        tracing::error!(
            dir = %path.display(), %why, replicas = lost.len(),
            "log directory failed and is offline; the others keep serving. Repair or replace it, then restart this node"
        );
        let dir = path.display().to_string();
        self.outcomes.push(Outcome::Event(EventKind::DirectoryFailed { dir, error: why.to_string() }));
        self.offline.failed.insert(index);
        for key in &lost {
            self.detach_replica(*key);
            self.restrictions.set_offline(*key);
        }
        self.drop_moves_into(index);
        self.unclaimed.retain(|_, found| {
            found.retain(|unclaimed| unclaimed.dir != index);
            !found.is_empty()
        });
        self.pending_deletions.retain(|(_, pending)| !pending.path().starts_with(&path));
        self.outcomes.push(Outcome::DirectoryFailed(id));
        // The controller handles the replicas that it has assigned to this directory. The others are reported here.
        let local = world.config.node_id;
        for key in lost {
            let known = world.image.partition(key.0, key.1).and_then(|p| p.directory_of(local));
            if known != Some(id) {
                self.assignments.want(key, id);
            }
        }
    }

    /// Returns whether a replica's log may be in an offline directory. Such a replica must not start empty in another
    /// directory, because it could be elected on the strength of the lost log.
    pub(in crate::replicas) fn may_be_offline(
        &self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> bool {
        if self.offline.is_empty() || self.has_found(key, topic, state, world) {
            return false;
        }
        let local = world.config.node_id;
        match state.directory_of(local).filter(|id| !id.is_reserved()) {
            Some(id) => self.online_dirs(world.config).all(|index| self.log_dirs[index].id != id),
            // Its directory is unknown. It may be the last good copy, unless the partition was only just created.
            None => !can_start_empty(key, state, world) && (self.is_offline(key) || state.partition_epoch > 0),
        }
    }
}
