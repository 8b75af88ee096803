//! Applies the metadata image to this broker's replicas.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metadata::config::TopicConfig;
use metadata::{ConfigResource, MetadataDelta, image};
use protocol::PartitionKey;
use protocol::wire::Uuid;
use replication::{Partition, PartitionState, Settings};
use storage::disposal::{self, Deletion};
use storage::{Log, LogConfig, StorageError, StrayKind, StrayLog};

use crate::replicas::throttles::ThrottleState;
use crate::replicas::{Outcome, Replica, Replicas, UnclaimedLog, World, random_uuid};
use crate::settings;

impl Replicas {
    /// Creates, updates or removes the replicas of these partitions to match the image.
    pub(in crate::replicas) fn apply_partitions(
        &mut self,
        keys: impl IntoIterator<Item = PartitionKey>,
        world: &World<'_>,
    ) {
        for key in keys {
            let Some(topic) = world.image.topics.get(&key.topic_id) else { continue };
            let Some(state) = topic.partitions.get(&key.partition) else { continue };
            self.handovers.track_leader_change(key, state, &self.table, world, &mut self.purgatory, &mut self.outcomes);
            if self.table.is_lent(key) {
                continue;
            }
            if !state.replicas.contains(&world.config.node_id) {
                self.remove_replica(key, Deletion::Reassigned, world);
            } else if let Err(error) = self.apply_partition(key, &topic.name, state, world) {
                // A replica without a log is offline, whatever the error. One with a log fails with its directory.
                if !self.table.contains(key) {
                    self.table.set_offline(key);
                }
                self.failures.push(error);
            }
        }
    }

    /// Retries the offline replicas. A log that could not be created on a full disk may fit now.
    pub(in crate::replicas) fn reopen_replicas(&mut self, world: &World<'_>) {
        let keys: Vec<PartitionKey> = self.table.offline().collect();
        if !keys.is_empty() {
            self.new.forget();
            self.apply_partitions(keys, world);
            self.make_logs(world);
        }
    }

    /// Applies deletions first, and then the current state of each changed partition.
    pub fn apply_topics(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        self.drop_quarantine_of_deleted_topics(delta, world);
        let deleted = delta
            .topics_deleted
            .iter()
            .flat_map(|(id, topic)| topic.partitions.keys().map(|p| PartitionKey::new(*id, *p)));
        let mut gone: Vec<PartitionKey> = deleted.collect();
        if delta.everything {
            gone.extend(self.table.keys().filter(|key| world.image.partition(key.topic_id, key.partition).is_none()));
        }
        for key in gone {
            self.remove_replica(key, Deletion::TopicDeleted, world);
        }
        // The first delta also contains old deletions.
        let is_news = self.was_published;
        self.release_offline_logs(
            &|name| is_news && delta.topics_deleted.iter().any(|(_, topic)| topic.name == name),
            world,
        );
        self.new.forget();
        self.apply_partitions(self.changed_partitions(delta, world), world);
        self.make_logs(world);
    }

    fn changed_partitions(&self, delta: &MetadataDelta, world: &World<'_>) -> Vec<PartitionKey> {
        if !delta.everything {
            return delta.partitions.iter().copied().collect();
        }
        let of_topic = |(id, topic): (&Uuid, &image::Topic)| {
            let id = *id;
            topic.partitions.keys().map(move |p| PartitionKey::new(id, *p)).collect::<Vec<_>>()
        };
        world.image.topics.iter().flat_map(of_topic).collect()
    }

    fn apply_partition(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let is_new = !self.table.contains(key);
        if is_new {
            if self.may_be_offline(key, topic, state, world) || self.hold_offline(key, topic, state, world) {
                self.table.set_offline(key);
                return Ok(());
            }
            if !self.open_replica(key, topic, state, world)? {
                return Ok(());
            }
            self.table.clear_restrictions(key);
        }
        let local = world.config.node_id;
        self.table.update_refilling(key, state, is_new, local, &self.dirs);
        // With several log directories, the controller does not know which one this broker chose.
        let dir = self.table.directory_to_report(key, &self.dirs).unwrap_or(Uuid::ZERO);
        if state.directory_of(local) != Some(dir) && world.image.metadata_version().has_directories() {
            self.assignments.want(key, dir);
        }
        self.futures.hurry(key, world.now);
        let replica = self.table.get_mut(key).expect("opened above");
        let committed = PartitionState {
            replicas: state.replicas.clone(),
            isr: state.isr.clone(),
            leader: state.has_leader().then_some(state.leader),
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
        };
        let before = replica.partition.followed_leader();
        let isr = replica.partition.state().isr.len();
        let changed = replica.partition.apply(committed, world.now)?;
        if replica.partition.is_leader() && !changed {
            self.isr.count(isr, replica.partition.state().isr.len());
        }
        let followed = replica.partition.followed_leader();
        if changed && followed.is_some() {
            replica.partition.truncate_without_epochs(world.now)?;
        }
        self.purgatory.touch(key);
        if changed {
            self.outcomes.push(Outcome::RoleChanged { topic: topic.to_owned(), partition: key.partition });
        }
        if changed || before != followed {
            if let Some(leader) = before {
                self.fetchers.remove(leader, key);
            }
            if let Some(leader) = followed.filter(|_| self.table.may_fetch(key)) {
                self.fetchers.add(leader, key);
            }
        }
        self.isr.review(key);
        self.check_damage(key, world);
        Ok(())
    }

    /// Returns whether the log is open. If it is not, a worker is creating it.
    fn open_replica(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        world: &World<'_>,
    ) -> Result<bool, StorageError> {
        let topic_config = self.config_of(topic, world);
        let log_config = self.log_config(key, &topic_config, world);
        let (claimed, copy) = self.claim(key, topic, state, world)?;
        let Some(UnclaimedLog { mut log, dir, high_watermark, .. }) = claimed else {
            self.make_log(key, topic, state, log_config, world);
            return Ok(false);
        };
        if log.topic_id().is_none() {
            log.adopt(key.topic_id)?;
        }
        log.update_config(log_config);
        if !self.planted.write_under_lock.is_on() {
            log.defer_writes(self.dirs.writes(dir), key);
        }
        log.check_against_metadata(state.leader_epoch);
        if log.check_for_lost_end(self.unclaimed.is_incomplete(key)) {
            self.checkpoints.hurry(world.now);
        }
        let settings = self.partition_settings(&topic_config, world);
        let partition = Partition::new(key, topic.to_owned(), world.config.node_id, log, high_watermark, settings);
        let throttled = ThrottleState::of(world.image, world.config, topic, key.partition);
        self.table.insert(Replica::new(partition, dir, topic_config, throttled));
        if let Some(copy) = copy {
            self.resume_move(key, copy, state, world);
        }
        Ok(true)
    }

    /// Caches the last configuration, because partitions that arrive or change together usually have the same.
    fn config_of(&mut self, topic: &str, world: &World<'_>) -> Arc<TopicConfig> {
        let (last, own) = (&mut self.new.config, world.image.topic_configs(topic));
        if last.as_ref().is_none_or(|(of_last, _)| of_last.as_ref() != own) {
            *last = Some((own.cloned(), Arc::new(settings::topic_config(world.image, world.config, topic))));
        }
        last.as_ref().expect("set above").1.clone()
    }

    fn log_config(&self, key: PartitionKey, topic: &TopicConfig, world: &World<'_>) -> LogConfig {
        let mut config = settings::log_config(topic, world.config);
        // A follower then also keeps what its leader's retention deletes.
        config.delete &= !self.rollback.holds(key.topic_id);
        if self.planted.ignore_flush_messages.is_on() {
            config.flush_messages = i64::MAX;
        }
        config
    }

    fn partition_settings(&self, topic: &TopicConfig, world: &World<'_>) -> Settings {
        Settings {
            min_insync_replicas: topic.min_insync_replicas,
            lag_time_max_ms: world.config.replica_lag_time_max_ms,
            planted: self.planted.replication,
        }
    }

    pub(in crate::replicas) fn remove_replica(&mut self, key: PartitionKey, reason: Deletion, world: &World<'_>) {
        let Some(replica) = self.detach_replica(key) else {
            // A replica that a worker has is removed when it returns.
            return self.table.clear_restrictions(key);
        };
        let delay_ms = replica.topic_config().file_delete_delay_ms;
        tracing::info!(topic = %replica.partition.topic, partition = key.partition, ?reason, "replica is removed");
        if let Some(future) = replica.future {
            self.delete_log(future.log, reason, delay_ms, world);
        }
        self.delete_log(replica.partition.into_log(), reason, delay_ms, world);
    }

    /// Stops serving the replica and leaves its log on disk.
    pub(in crate::replicas) fn detach_replica(&mut self, key: PartitionKey) -> Option<Replica> {
        let replica = self.table.remove(key)?;
        self.futures.forget(key);
        self.update_damage_report(key);
        self.fetchers.remove_everywhere(key);
        self.purgatory.touch(key);
        self.outcomes
            .push(Outcome::RoleChanged { topic: replica.partition.topic.to_owned(), partition: key.partition });
        Some(replica)
    }

    /// Renames the log's directory now, and removes it after the delay.
    pub(in crate::replicas) fn delete_log(&mut self, mut log: Log, reason: Deletion, delay_ms: i64, world: &World<'_>) {
        log.cancel_cleaning();
        self.dirs.forget_log(&log);
        self.on_quarantined(log.take_quarantined(), world);
        // A new topic with this name must not inherit the log's checkpoint entries.
        self.checkpoints.hurry(world.now);
        let id = random_uuid(&mut self.rng);
        if let Err(error) = self.dirs.delete_log(log.dir(), reason, id, world.now.mono_ms + delay_ms) {
            self.failures.push(StorageError { path: log.dir().to_owned(), error });
        }
    }

    pub(in crate::replicas) fn set_log_aside(&mut self, log: Log, kind: StrayKind, reason: &str) {
        self.dirs.forget_log(&log);
        log.save_start_for_adoption();
        self.quarantine.stray_topics.extend(log.topic_id().or((log.size_bytes() > 0).then_some(Uuid::ZERO)));
        let Some(path) = self.set_dir_aside(log.dir(), kind, reason) else { return };
        let name = path.file_name().and_then(|name| storage::parse_partition_dir(&name.to_string_lossy()));
        if let Some((topic, partition, _)) = name {
            let topic_id = log.topic_id().unwrap_or(Uuid::ZERO);
            let (leader_epoch, bytes) = (log.latest_epoch().unwrap_or(-1), log.size_bytes());
            let is_blank = log.end_offset() == 0;
            self.new.note_stray(
                StrayLog { path, topic, partition, topic_id, leader_epoch, bytes, is_blank, kind },
                self.dirs.disk(),
            );
        }
    }

    /// Returns the directory's new path.
    pub(in crate::replicas) fn set_dir_aside(&mut self, dir: &Path, kind: StrayKind, reason: &str) -> Option<PathBuf> {
        kind.save(self.dirs.disk(), dir);
        let to = disposal::set_aside(&**self.dirs.disk(), dir, random_uuid(&mut self.rng));
        let to = to.map_err(|error| self.failures.push(StorageError { path: dir.to_owned(), error })).ok()?;
        tracing::warn!(dir = %to.display(), reason, "the log is renamed to -stray and kept; delete it if you do not need its records");
        Some(to)
    }

    /// `all` is set if this broker's own settings have changed, or if any setting may have.
    pub fn apply_configs(&mut self, delta: &MetadataDelta, all: bool, world: &World<'_>) {
        let named: BTreeSet<&str> = delta
            .configs
            .iter()
            .filter(|resource| resource.kind == ConfigResource::TOPIC)
            .map(|resource| resource.name.as_str())
            .collect();
        if !all && named.is_empty() {
            return;
        }
        if all {
            self.throttles.update(world.image, world.config);
            self.cleaner.on_config(world.config);
            self.fetchers.on_config(world.config);
        }
        let keys: Vec<PartitionKey> = self
            .table
            .iter()
            .filter(|(_, r)| all || named.contains(r.partition.topic.as_str()))
            .map(|(key, _)| *key)
            .collect();
        self.configure_replicas(keys, world);
    }

    pub(in crate::replicas) fn configure_replicas(
        &mut self,
        keys: impl IntoIterator<Item = PartitionKey>,
        world: &World<'_>,
    ) {
        self.new.config = None;
        keys.into_iter().for_each(|key| self.configure_replica(key, world));
    }

    fn configure_replica(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(topic) = self.get(key).map(|p| p.topic.clone()) else { return };
        let config = self.config_of(&topic, world);
        let log_config = self.log_config(key, &config, world);
        let partition_settings = self.partition_settings(&config, world);
        let throttled = ThrottleState::of(world.image, world.config, &topic, key.partition);
        let Some(replica) = self.table.get_mut(key) else { return };
        replica.configure(config, log_config, partition_settings, throttled);
        self.purgatory.touch(key);
    }

    /// Handles changed broker registrations: leaders re-evaluate the affected ISRs, and fetchers retry at once.
    pub fn apply_brokers(&mut self, delta: &MetadataDelta) {
        if delta.brokers.is_empty() && !delta.everything {
            return;
        }
        self.repairs.hurry();
        self.range_repairs.hurry();
        for id in &delta.brokers {
            self.fetchers.reset_backoff(*id);
        }
        let leaders = self.table.iter().filter(|(_, r)| r.partition.is_leader());
        let keys: Vec<PartitionKey> = leaders
            .filter(|(_, r)| delta.brokers.iter().any(|id| r.partition.is_replica(*id)))
            .map(|(key, _)| *key)
            .collect();
        self.isr.review_all(keys);
        // An inactive broker no longer delays DeleteRecords requests.
        self.purgatory.touch_deletes();
    }

    /// Queues an assignment for each replica that the metadata places in the wrong log directory.
    pub fn find_unassigned(&mut self, world: &World<'_>) {
        if !world.image.metadata_version().has_directories() {
            return;
        }
        let local = world.config.node_id;
        for key in self.table.keys() {
            let Some(dir) = self.table.directory_to_report(*key, &self.dirs) else { continue };
            let known =
                world.image.partition(key.topic_id, key.partition).and_then(|partition| partition.directory_of(local));
            if known.is_some_and(|known| known != dir) {
                self.assignments.want(*key, dir);
            }
        }
    }
}
