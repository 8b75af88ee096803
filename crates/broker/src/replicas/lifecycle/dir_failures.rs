//! Log directory failures (KIP-112, KIP-858). The replicas of a failed directory answer KAFKA_STORAGE_ERROR, and the
//! other directories keep serving. The next heartbeat reports the failure, and the controller updates leaders and ISRs.
//! The node stops if it loses the metadata log or its last directory. A full directory stays online, and its replicas stop fetching.
//!
//! DIFFERS: a Kafka broker stops if it cannot report a failed log directory to the controller within
//! `log.dir.failure.timeout.ms`. Zwirn keeps serving from its other directories. A broker that cannot reach the
//! controller for that long is fenced anyway, so other brokers lead the failed partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use chronicle::EventKind;
use metadata::image;
use protocol::PartitionKey;
use storage::StorageError;
use storage::checkpoint::{has_too_many_files, is_full};

use super::offline_logs::can_start_empty;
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
        let can_tell = !self.is_published || world.image.metadata_version().has_directories();
        if path == world.config.metadata_log_dir || is_last || !can_tell || self.has_failed {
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
            self.detach_replica(*key);
            self.table.set_offline(*key);
        }
        self.drop_moves_into(index);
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

    /// Returns whether a replica's log may be in an offline directory. Such a replica must not start empty in another
    /// directory, because it could be elected on the strength of the lost log.
    pub(in crate::replicas) fn may_be_offline(
        &self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> bool {
        if self.dirs.offline_count() == 0 || self.has_found(key, topic, state, world) {
            return false;
        }
        let local = world.config.node_id;
        match state.directory_of(local).filter(|id| !id.is_reserved()) {
            Some(id) => self.dirs.online(world.config).all(|index| self.dirs[index].id != id),
            // Its directory is unknown. It may be the last good copy, unless the partition was only just created.
            None => !can_start_empty(key, state, world) && (self.table.is_offline(key) || state.partition_epoch > 0),
        }
    }

    /// The backlog may have deleted files.
    pub fn on_backlog_done(&mut self) {
        if self.is_published {
            self.dirs.measure_short_dirs();
        }
    }

    pub(in crate::replicas) fn on_space_measured(&mut self, index: usize, world: &World<'_>) {
        if self.is_published && self.dirs.is_online(index) {
            self.reclaim_quarantine_space(index, self.dirs.space().shortfall(index), world);
            self.update_full_replicas(world);
        }
    }

    /// Rule 26: finds the replicas in full directories. They stop fetching, and the heartbeats ask for them to leave the ISR.
    fn update_full_replicas(&mut self, world: &World<'_>) {
        let Some(dirs) = self.dirs.review_full_dirs(world.config, &mut self.outcomes) else { return };
        // Any other controller takes a single replica out of the ISR only if it is lost, and leaves the decision to the broker.
        let uses_lost = self.damage_list.are_reports_ignored() && can_report_lost(world);
        let in_full = self.table.iter().chain(self.table.lent()).filter(|(_, replica)| dirs.contains(&replica.dir()));
        let full: BTreeMap<PartitionKey, bool> =
            in_full.map(|(key, _)| (*key, uses_lost && is_served_elsewhere(*key, world))).collect();
        // Apache Kafka leaders keep waiting for a recently in-sync replica unless its broker is fenced. A fence is also the only
        // request that such a controller understands before metadata.version 3.7. It must not cost any partition its leader.
        let needs_fence = full.len() >= self.table.len() || (self.damage_list.are_reports_ignored() && !uses_lost);
        let wants_fence =
            !full.is_empty() && needs_fence && self.table.keys().all(|key| is_served_elsewhere(*key, world));
        self.outcomes.push(Outcome::WantsFence(wants_fence));
        if self.set_full_replicas(full) {
            self.outcomes.push(Outcome::ReportChanged);
        }
    }

    pub(in crate::replicas) fn report_directory(&mut self, key: PartitionKey) {
        if let Some(dir) = self.table.directory_to_report(key, &self.dirs) {
            self.assignments.want(key, dir);
        }
    }

    /// Replaces the set of full replicas, and returns whether it has other members now. The values say which are to be
    /// reported as lost.
    fn set_full_replicas(&mut self, full: BTreeMap<PartitionKey, bool>) -> bool {
        let before = self.table.replace_full(full.clone());
        let mut has_changed = false;
        for key in before.keys().chain(full.keys()).copied().collect::<BTreeSet<_>>() {
            let (old, new) = (before.get(&key).copied(), full.get(&key).copied());
            if old.is_some() != new.is_some() {
                has_changed = true;
                self.fetchers.sync(key, &self.table);
            }
            if old.unwrap_or(false) != new.unwrap_or(false) {
                self.report_directory(key);
            }
        }
        has_changed
    }

    pub(in crate::replicas) fn handle_failures(&mut self, errors: Vec<StorageError>, world: &World<'_>) {
        for error in errors {
            self.storage_failed(error, world);
        }
    }
}
