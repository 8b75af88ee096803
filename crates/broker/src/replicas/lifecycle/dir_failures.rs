//! Log directory failures (KIP-112, KIP-858). The replicas of a failed directory answer KAFKA_STORAGE_ERROR, and the
//! other directories keep serving. The next heartbeat reports the failure, and the controller updates leaders and ISRs.
//! The node stops if it loses the metadata log or its last directory. A full directory stays online, and its replicas take no records.
//!
//! DIFFERS: a Kafka broker stops if it cannot report a failed log directory to the controller within
//! `log.dir.failure.timeout.ms`. Zwirn keeps serving from its other directories. A broker that cannot reach the
//! controller for that long is fenced anyway, so other brokers lead the failed partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use chronicle::EventKind;
use protocol::PartitionKey;
use storage::checkpoint::{has_too_many_files, is_full};
use storage::{DirKind, StorageError, Swap};

use super::{lifecycle_context, offline_logs};
use crate::replicas::dirs::OfflineLog;
use crate::replicas::table::availability::{can_report_lost, is_served_elsewhere};
use crate::replicas::{Outcome, Replicas, World};

impl Replicas {
    /// A replica's log could not be read or written.
    pub fn storage_failed(&mut self, error: StorageError, world: &World<'_>) {
        if has_too_many_files(&error.error) {
            return self.dirs.notice_too_many_files(&error, world.now, &mut self.outcomes);
        }
        if is_full(&error.error) {
            self.dirs.found_full(&error.path);
            return self.dirs.notice_full(&error, world.now);
        }
        match self.dirs.index_of(&error.path) {
            Some(index) if self.confine_failure(index, &error, world) => {}
            Some(index) => self.directory_failed(index, &error, world),
            None => self.fail(format!("log.dirs: {error}")),
        }
    }

    pub(in crate::replicas) fn directory_failed(&mut self, index: usize, why: &dyn fmt::Display, world: &World<'_>) {
        if !self.dirs.is_online(index) {
            return;
        }
        self.dirs[index].forget_notes();
        let (path, id) = (self.dirs[index].path.clone(), self.dirs[index].id);
        let is_last = self.dirs.online(world.config).all(|other| other == index);
        // Before metadata.version 3.7 a broker cannot report which of its replicas are offline.
        let can_tell = !self.service.is_published() || world.image.metadata_version().has_directories();
        if path == world.config.metadata_log_dir || is_last || !can_tell || self.service.has_failed() {
            return self.fail(format!("log.dirs: {}: {why}", path.display()));
        }
        let lost: Vec<PartitionKey> =
            self.table.iter().filter(|(_, r)| r.dir() == index).map(|(key, _)| *key).collect();
        tracing::error!(
            dir = %path.display(), %why, replicas = lost.len(),
            "log directory failed and is offline; the others keep serving. Repair or replace it, then restart this node"
        );
        let dir = path.display().to_string();
        self.outcomes.push(Outcome::Event(EventKind::DirectoryFailed { dir, error: why.to_string() }));
        self.dirs.set_failed(index);
        for key in &lost {
            if let Some(replica) = self.detach_replica(*key)
                && let Some(original) = self.dirs.original_of(&replica)
            {
                self.dirs.add_offline_log((replica.partition.topic.clone(), key.partition), original);
            }
            self.table.set_offline(*key);
        }
        self.futures.drop_moves_into(index, &mut self.table, &self.dirs, &mut self.assignments);
        self.unclaimed.drop_dir(index);
        self.outcomes.push(Outcome::DirectoryFailed(id));
        // The controller handles the replicas that it has assigned to this directory. The others are reported here.
        let local = world.config.node_id;
        for key in lost {
            let known = world.image.partition(key.topic_id, key.partition).and_then(|p| p.directory_of(local));
            if known != Some(id) {
                self.assignments.want(key, id);
            }
        }
    }

    /// The backlog may have deleted files.
    pub fn on_backlog_done(&mut self) {
        if self.service.is_published() {
            self.dirs.measure_short_dirs();
        }
    }

    pub(in crate::replicas) fn on_space_measured(&mut self, index: usize, world: &World<'_>) {
        if self.service.is_published() && self.dirs.is_online(index) {
            self.repair.reclaim_quarantine_space(
                index,
                self.dirs.space().shortfall(index),
                &self.table,
                &self.dirs,
                &mut self.outcomes,
                world,
            );
            self.update_full_replicas(world);
        }
    }

    /// Rule 26: finds the replicas in full directories. They take no records, and the heartbeats ask for them to leave the ISR.
    fn update_full_replicas(&mut self, world: &World<'_>) {
        let Some(dirs) = self.dirs.review_full_dirs(world.config, &mut self.outcomes) else { return };
        // Any other controller takes a single replica out of the ISR only if it is lost, and leaves the decision to the broker.
        let uses_lost = self.repair.are_reports_ignored() && can_report_lost(world);
        let in_full = self.table.iter().chain(self.table.lent()).filter(|(_, replica)| dirs.contains(&replica.dir()));
        let in_full: Vec<_> = in_full.map(|(key, replica)| (*key, self.dirs.may_use_reserve(&replica))).collect();
        let refusing = in_full.iter().filter(|(_, uses_reserve)| !uses_reserve);
        let full: BTreeMap<PartitionKey, bool> =
            refusing.map(|(key, _)| (*key, uses_lost && is_served_elsewhere(*key, world))).collect();
        // Apache Kafka leaders keep waiting for a recently in-sync replica unless its broker is fenced. A fence is also the only
        // request that such a controller understands before metadata.version 3.7. It must not cost any partition its leader.
        let needs_fence = in_full.len() >= self.table.len() || (self.repair.are_reports_ignored() && !uses_lost);
        let wants_fence =
            !full.is_empty() && needs_fence && self.table.keys().all(|key| is_served_elsewhere(*key, world));
        self.outcomes.push(Outcome::WantsFence(wants_fence));
        if self.set_full_replicas(full) {
            self.outcomes.push(Outcome::ReportChanged);
        }
    }

    /// Replaces the set of full replicas, and returns whether it has other members now. The values say which are to be
    /// reported as lost.
    fn set_full_replicas(&mut self, full: BTreeMap<PartitionKey, bool>) -> bool {
        let before = self.table.replace_full(full.clone());
        let mut has_changed = false;
        for key in before.keys().chain(full.keys()).copied().collect::<BTreeSet<_>>() {
            let (old, new) = (before.get(&key).copied(), full.get(&key).copied());
            has_changed |= old.is_some() != new.is_some();
            if old != new {
                // The leader's session has to learn the replica's new limit of bytes.
                self.fetchers.remove_everywhere(key);
                self.fetchers.sync(key, &self.table);
            }
            if old.unwrap_or(false) != new.unwrap_or(false) {
                self.report_directory(key);
            }
        }
        has_changed
    }

    pub(in crate::replicas) fn handle_failures(
        &mut self,
        errors: impl IntoIterator<Item = StorageError>,
        world: &World<'_>,
    ) {
        for error in errors {
            self.storage_failed(error, world);
        }
    }

    pub(in crate::replicas) fn on_closed(&mut self, dir: usize, result: io::Result<()>, world: &World<'_>) {
        match result {
            Ok(()) => {}
            Err(error) if !is_full(&error) => self.directory_failed(dir, &error, world),
            Err(error) => self.dirs.set_unclosed(dir, &error),
        }
    }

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
        if is_removed && self.service.was_published() && error.error.kind() == std::io::ErrorKind::NotFound {
            return true;
        }
        if !storage::concerns_one_file(&error.error) || !self.dirs[dir].is_healthy() {
            return false;
        }
        match (key.and_then(|key| Some((key, self.table.get_mut(key)?))), kind) {
            (Some((key, replica)), DirKind::Replica | DirKind::Future) if replica.dir() == dir => {
                let log = replica.partition.log_mut();
                // After a failed swap, the log's files are not missing but have another name.
                let has_its_name = !log.swap().is_some_and(Swap::has_failed);
                if has_its_name && (log.forget_missing_segments() || log.explains_error(&error.error)) {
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
                self.futures.cancel_move(key, &mut lifecycle_context!(self), world);
            }
            _ => {
                tracing::error!(topic, partition, %error, "the files of a log that is not in use cannot be changed");
                // The log may have kept the partition's name. A new one in another directory would give a start two to choose from.
                if kind == DirKind::Replica && state.is_some() && error.error.kind() != io::ErrorKind::NotFound {
                    self.futures.prefer(&topic, partition, dir);
                }
            }
        }
        true
    }

    fn take_offline(&mut self, key: PartitionKey, error: &StorageError, world: &World<'_>) {
        let Some(mut replica) = self.detach_replica(key) else { return };
        replica.partition.log_mut().cancel_cleaning();
        let log = replica.partition.log();
        let offline = self.dirs.original_of(&replica).unwrap_or_else(|| OfflineLog {
            dir: replica.dir(),
            path: log.dir().to_owned(),
            topic_id: Some(key.topic_id),
            is_future: false,
            // Deleted segments may have kept their names.
            log_start: log.start_checkpoint().or(Some(log.log_start_offset()).filter(|start| start.0 > 0)),
            recovery_point: log.recovery_point(),
            retry_ms: None,
        });
        let cause = log.swap().and_then(Swap::failure).map(|error| StorageError { path: log.dir().to_owned(), error });
        // If this fails, all recorded log ends are discarded.
        let _ = self.dirs[replica.dir()].note_offline_log(key);
        offline_logs::add_offline_log(
            (replica.partition.topic.clone(), key.partition),
            offline,
            cause.as_ref().unwrap_or(error),
            &mut self.dirs,
            &mut self.outcomes,
        );
        self.apply_partitions([key], world);
    }
}
