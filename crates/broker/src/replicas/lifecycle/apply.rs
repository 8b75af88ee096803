//! Loads this broker's logs, applies the metadata image to them, and puts logs into service when workers have created or truncated them.

use std::collections::BTreeSet;

use metadata::config::{NodeConfig, TopicConfig};
use metadata::mirror::{Mirrors, TopicState};
use metadata::{ConfigResource, MetadataDelta, image};
use protocol::wire::{UnknownTags, Uuid};
use protocol::{Offset, PartitionKey};
use replication::{Access, Partition, PartitionState, Settings};
use storage::checkpoint::is_full;
use storage::disposal::Deletion;
use storage::{Log, LogConfig, NewLog, RemoteState, StorageError, StrayKind, Truncation, TruncationWork};

use super::new_replicas::Placement;
use super::removal::Proofs;
use super::{found_logs, lifecycle_context, offline_logs, removal};
use crate::gateway::ReplyTo;
use crate::replicas::following::truncation::{self, TruncationResult};
use crate::replicas::table::PendingTruncation;
use crate::replicas::{Outcome, Replica, Replicas, UnclaimedLog, World};
use crate::settings;

impl Replicas {
    /// A directory whose logs cannot be opened goes offline. The node fails to start if it is the last directory or
    /// holds the metadata log.
    pub fn load_all_logs(&mut self, world: &World<'_>) -> Result<(), StorageError> {
        for index in 0..self.dirs.len() {
            let Err(error) = self.unclaimed.load_checked(index, &mut self.dirs, &mut self.outcomes, world) else {
                continue;
            };
            self.dirs[index].restore_clean_mark();
            let is_metadata = self.dirs[index].path == world.config.metadata_log_dir;
            if is_metadata || self.dirs.online(world.config).all(|other| other == index) {
                self.dirs.restore_clean_marks();
                return Err(error);
            }
            self.directory_failed(index, &error, world);
        }
        let found = || self.unclaimed.values();
        let bytes: u64 = found().map(|u| u.log.size_bytes()).sum();
        tracing::info!(logs = found().count(), bytes, "logs are loaded");
        self.repair.ledger_mut().load(&self.dirs, &mut self.new, &mut self.outcomes, world);
        self.upkeep.scrub_mut().load(&self.dirs);
        Ok(())
    }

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
                self.remove_replica(key, Some(state), world);
            } else if let Err(error) = self.apply_partition(key, &topic.name, state, world) {
                // A replica without a log is offline, whatever the error. One with a log fails with its directory.
                if !self.table.contains(key) {
                    self.table.set_offline(key);
                }
                self.failures.push(error);
            }
        }
    }

    /// Retries the offline replicas. A log that a full disk has refused or closed may fit now.
    pub(in crate::replicas) fn reopen_replicas(&mut self, world: &World<'_>) {
        let keys: Vec<PartitionKey> = self.table.offline().collect();
        if !keys.is_empty() {
            self.new.forget();
            offline_logs::reopen_logs(&mut self.new, &self.dirs, world);
            self.apply_partitions(keys, world);
            self.make_logs(world);
        }
    }

    /// Applies deletions first, and then the current state of each changed partition.
    pub fn apply_topics(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        self.repair.ledger_mut().drop_deleted_topics(delta, &self.dirs, self.service, world);
        let deleted = delta
            .topics_deleted
            .iter()
            .flat_map(|(id, topic)| topic.partitions.keys().map(|p| PartitionKey::new(*id, *p)));
        let mut gone: Vec<PartitionKey> = deleted.collect();
        if delta.everything {
            gone.extend(self.table.keys().filter(|key| world.image.partition(key.topic_id, key.partition).is_none()));
        }
        for key in gone {
            self.remove_replica(key, None, world);
        }
        let proofs = Proofs::new(delta, self.service, self.upkeep.rollback(), world);
        offline_logs::release_offline_logs(&proofs, &mut self.new, &mut lifecycle_context!(self), world);
        removal::remove_found_logs(&proofs, &mut self.unclaimed, &mut self.new, &mut lifecycle_context!(self), world);
        self.new.forget();
        let changed = self.changed_partitions(delta, world);
        // Under an outdated `min.insync.replicas`, a smaller ISR would let the high watermark pass the members of the ELR.
        if delta.everything || !delta.configs.is_empty() {
            self.new.forget_config();
            for key in &changed {
                let Some(partition) = self.table.partition_mut(*key) else { continue };
                let minimum = self.new.config_of(&partition.topic, key.partition, world).0.min_insync_replicas;
                partition.raise_min_isr(minimum, world.image.spares_small_partitions(&partition.topic));
            }
        }
        self.apply_partitions(changed, world);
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
            if offline_logs::may_be_offline(key, topic, state, &self.table, &self.dirs, &self.unclaimed, world)
                || offline_logs::hold_offline(
                    key,
                    topic,
                    state,
                    &self.unclaimed,
                    self.service,
                    &mut lifecycle_context!(self),
                    world,
                )
            {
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
        let before = replica.partition.upstream();
        let access = access(key, &world.image.mirrors);
        let has_new_access = !is_new && access != replica.partition.access();
        replica.partition.set_access(access);
        let isr = replica.partition.state().isr.len();
        let changed = replica.partition.apply(committed_state(state), world.now)?;
        if replica.partition.is_leader() && !changed {
            self.isr.count(isr, replica.partition.state().isr.len());
        }
        let followed = replica.partition.upstream();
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
        if has_new_access {
            self.repair.hurry();
            self.configure_replicas([key], world);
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
        let (topic_config, throttled) = self.new.config_of(topic, key.partition, world);
        let log_config = self.log_config(key, &topic_config, world);
        let (claimed, copy) =
            self.unclaimed.claim(key, topic, state, &mut self.new, &mut lifecycle_context!(self), world)?;
        let Some(UnclaimedLog { mut log, dir, high_watermark, was_closed, .. }) = claimed else {
            let placement = Placement { table: &self.table, dirs: &self.dirs, service: self.service };
            self.new.make_log(key, topic, state, log_config, &mut self.futures, placement, world);
            return Ok(false);
        };
        if log.topic_id().is_none() {
            log.adopt(key.topic_id)?;
        }
        log.update_config(log_config);
        if !was_closed && topic_config.flush_messages.min(topic_config.flush_ms) < i64::MAX {
            log.distrust_recovery_point();
        }
        if !self.planted.write_under_lock.is_on() {
            log.defer_writes(self.dirs.writes(dir), key);
        }
        log.check_against_metadata(state.leader_epoch);
        if log.check_for_lost_end(self.unclaimed.is_incomplete(key)) {
            self.upkeep.hurry_checkpoints(world.now);
        }
        let settings = self.partition_settings(topic, &topic_config, world);
        let partition = Partition::new(key, topic.to_owned(), world.config.node_id, log, high_watermark, settings);
        self.table.insert(Replica::new(partition, dir, topic_config, throttled));
        if let Some(copy) = copy {
            let result = self.futures.resume_move(key, copy, state, &mut lifecycle_context!(self), world);
            self.handle_failures(result.err(), world);
        }
        Ok(true)
    }

    fn log_config(&self, key: PartitionKey, topic: &TopicConfig, world: &World<'_>) -> LogConfig {
        let mut config = settings::log_config(topic, world.config);
        config.is_retention_paused = self.upkeep.rollback().holds(key.topic_id);
        config.delete &= !config.is_retention_paused;
        config.delete &=
            !world.image.mirrors.copied_settings(key.topic_id).is_some_and(|copied| copied.follows_log_start());
        // DIFFERS: Kafka expires records with old timestamps as soon as they are written. In a new cluster whose brokers have the
        // built-in retention, they stay for a week unless their topic's retention is shorter.
        config.ages_from_append =
            world.image.has_safe_defaults() && world.config.cluster_defaults.has_builtin_retention;
        config.is_mirrored = world.image.mirrors.topics.contains_key(&key.topic_id);
        config.may_drop_remote_head &= !world.image.is_restoring();
        if self.planted.ignore_flush_messages.is_on() {
            config.flush_messages = i64::MAX;
        }
        config
    }

    fn partition_settings(&self, name: &str, topic: &TopicConfig, world: &World<'_>) -> Settings {
        Settings {
            min_insync_replicas: topic.min_insync_replicas,
            spares_small: world.image.spares_small_partitions(name),
            lag_time_max_ms: world.config.replica_lag_time_max_ms,
            planted: self.planted.replication,
        }
    }

    /// `state` is the partition after its move, or `None` if its topic was deleted.
    fn remove_replica(&mut self, key: PartitionKey, state: Option<&image::Partition>, world: &World<'_>) {
        let Some(replica) = self.detach_replica(key) else {
            // A replica that a worker has is removed when it returns.
            return self.table.clear_restrictions(key);
        };
        let reason = if state.is_some() { Deletion::Reassigned } else { Deletion::TopicDeleted };
        let delay_ms = replica.topic_config().file_delete_delay_ms;
        tracing::info!(topic = %replica.partition.topic, partition = key.partition, ?reason, "replica is removed");
        if let Some(future) = replica.future {
            self.delete_log(future.log, reason, delay_ms, world);
        }
        let tail = state.and_then(|state| replica.partition.unconfirmed_tail(&state.replicas, state.doubtful_epoch));
        let log = replica.partition.into_log();
        match tail {
            Some(tail) => removal::retire_log(log, tail, delay_ms, &mut lifecycle_context!(self), world),
            None => self.delete_log(log, reason, delay_ms, world),
        }
    }

    /// Stops serving the replica and leaves its log on disk.
    pub(in crate::replicas) fn detach_replica(&mut self, key: PartitionKey) -> Option<Replica> {
        let replica = self.table.remove(key)?;
        self.futures.forget(key);
        self.repair.update_damage_report(key, &self.table, &mut self.outcomes);
        self.fetchers.remove_everywhere(key);
        self.purgatory.touch(key);
        self.outcomes
            .push(Outcome::RoleChanged { topic: replica.partition.topic.to_owned(), partition: key.partition });
        Some(replica)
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
            self.upkeep.on_config(world.config);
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

    fn configure_replicas(&mut self, keys: impl IntoIterator<Item = PartitionKey>, world: &World<'_>) {
        self.new.forget_config();
        keys.into_iter().for_each(|key| self.configure_replica(key, world));
    }

    fn configure_replica(&mut self, key: PartitionKey, world: &World<'_>) {
        let Some(topic) = self.get(key).map(|p| p.topic.clone()) else { return };
        let (config, throttled) = self.new.config_of(&topic, key.partition, world);
        let log_config = self.log_config(key, &config, world);
        let partition_settings = self.partition_settings(&topic, &config, world);
        let Some(replica) = self.table.get_mut(key) else { return };
        replica.configure(config, log_config, partition_settings, throttled);
        if replica.partition.is_leader_pending() && !replica.partition.log().config().uses_remote_storage() {
            self.begin_leading(key, None, world);
        }
        self.purgatory.touch(key);
    }

    /// Handles changed broker registrations: leaders re-evaluate the affected ISRs, and fetchers retry at once.
    pub fn apply_brokers(&mut self, delta: &MetadataDelta) {
        if delta.brokers.is_empty() && !delta.everything {
            return;
        }
        self.repair.hurry();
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

    #[cold]
    pub(in crate::replicas) fn follow_pause(&mut self, topic: Uuid, tags: &UnknownTags, world: &World<'_>) {
        if self.upkeep.rollback_mut().adopt_pause(topic, tags, world) {
            self.upkeep.hurry_checkpoints(world.now);
            let keys: Vec<_> = self.table.of_topic(topic).map(|replica| replica.partition.key).collect();
            self.configure_replicas(keys, world);
        }
    }

    fn delete_log(&mut self, log: Log, reason: Deletion, delay_ms: i64, world: &World<'_>) {
        removal::delete_log(log, reason, delay_ms, &mut lifecycle_context!(self), world)
    }

    pub fn find_unassigned(&mut self, world: &World<'_>) {
        self.assignments.find_unassigned(&self.table, &self.dirs, world)
    }

    pub(in crate::replicas) fn logs_made(&mut self, made: Vec<(NewLog, Result<Log, StorageError>)>, world: &World<'_>) {
        // The node is stopping. The next start finds the empty logs.
        if !self.service.is_published() {
            return;
        }
        for (new, log) in made {
            self.log_made(new, log, world);
        }
        self.make_logs(world);
    }

    fn log_made(&mut self, new: NewLog, log: Result<Log, StorageError>, world: &World<'_>) {
        let name = (new.topic, new.partition);
        let Some(dir) = self.new.release_name(&name) else { return };
        let key = PartitionKey::new(new.topic_id, new.partition);
        let local = world.config.node_id;
        let is_wanted = world.image.partition(key.topic_id, key.partition).is_some_and(|p| p.replicas.contains(&local));
        match log {
            _ if !self.dirs.is_online(dir) => {}
            log if new.stored.is_some() => {
                offline_logs::on_reopened(&name, log, &mut self.unclaimed, &mut lifecycle_context!(self), world)
            }
            Ok(mut log) if is_wanted => {
                self.new.forget_stray(key);
                self.on_quarantined(log.take_quarantined(), world);
                let found = UnclaimedLog { log, dir, high_watermark: Offset::ZERO, is_future: false, was_closed: true };
                self.unclaimed.add(name.clone(), found);
            }
            Ok(log) if log.size_bytes() > 0 => removal::set_log_aside(
                log,
                StrayKind::Other,
                "the metadata no longer assigns the adopted log to this broker",
                &mut self.new,
                &mut lifecycle_context!(self),
            ),
            Ok(log) if world.image.topics.contains_key(&key.topic_id) => {
                self.delete_log(log, Deletion::Reassigned, 0, world)
            }
            Ok(log) => self.delete_log(log, Deletion::TopicDeleted, 0, world),
            // A controller of Apache Kafka can assign such a partition, and some file systems allow only shorter names.
            Err(error) if error.error.kind() == std::io::ErrorKind::InvalidFilename => {
                tracing::error!(%error, "the replica stays offline, because the file system refuses its name; delete its topic");
                if is_wanted {
                    return self.table.set_offline(key);
                }
            }
            Err(error) => {
                if is_wanted && is_full(&error.error) {
                    self.table.set_without_space(key);
                    self.outcomes.push(Outcome::ReportChanged);
                } else if is_wanted {
                    self.table.set_offline(key);
                }
                return self.storage_failed(error, world);
            }
        }
        // The name may belong to a new topic by now.
        if let Some(key) = world.image.partition_key(&name.0, name.1) {
            self.apply_partitions([key], world);
        }
    }

    pub fn truncate(&mut self, key: PartitionKey, truncation: Truncation, world: &World<'_>) {
        if self.repair.is_patching(key) {
            return;
        }
        let finished = truncation::begin(
            key,
            truncation,
            &mut self.table,
            &mut self.fetchers,
            &mut self.new,
            &mut self.outcomes,
            world,
        );
        if let Some((work, before)) = finished {
            self.finish_truncation(key, *work, &before, world);
        }
    }

    /// Lets a [pending leader](Partition::is_leader_pending) lead, with its blank log or behind remote storage.
    pub fn begin_leading(&mut self, key: PartitionKey, remote: Option<RemoteState>, world: &World<'_>) {
        match remote {
            Some(state) => self.truncate(key, Truncation::SkipToRemoteEnd(state.into()), world),
            None => self.table.partition_mut(key).into_iter().for_each(Partition::accept_blank_log),
        }
        // A log that a worker has is applied when it returns.
        self.apply_partitions(self.get(key).map(|_| key), world);
    }

    fn finish_truncation(
        &mut self,
        key: PartitionKey,
        work: TruncationWork,
        before: &PendingTruncation,
        world: &World<'_>,
    ) {
        let TruncationResult { end_offset, entries, failure } =
            truncation::finish(key, work, before, &mut self.table, &mut self.fetchers, &mut self.outcomes);
        self.handle_failures(failure, world);
        self.on_quarantined(entries, world);
        self.purgatory.touch(key);
        if end_offset < before.recovery_point {
            // The recovery point on disk is too high now.
            self.upkeep.hurry_checkpoints(world.now);
        }
    }

    /// Puts the replica back into service, and applies what has happened to it meanwhile.
    pub(in crate::replicas) fn on_truncated(&mut self, key: PartitionKey, work: TruncationWork, world: &World<'_>) {
        let before = self.table.take_back(key);
        let replica = self.table.get_mut(key).expect("it is back");
        let (name, dir) = ((replica.partition.topic.clone(), key.partition), replica.dir());
        self.new.release_name(&name);
        self.upkeep.resume_checkpoints(dir, world.now);
        let leader = replica.partition.followed_leader();
        self.fetchers.sync(key, &self.table);
        if let Some(leader) = leader {
            self.fetchers.back_off(leader, key, world.now.mono_ms + world.config.replica_fetch_backoff_ms);
        }
        self.finish_truncation(key, work, &before, world);
        if let Some((upto, result)) = before.flushed {
            self.on_partition_flushed(key, upto, result, world);
        }
        if !self.dirs.is_online(dir) {
            self.detach_replica(key);
            self.table.set_offline(key);
        }
        if !self.service.is_published() {
            return;
        }
        if world.image.partition(key.topic_id, key.partition).is_none() {
            self.remove_replica(key, None, world);
        }
        self.configure_replicas([key], world);
        self.apply_partitions(world.image.partition_key(&name.0, name.1), world);
        self.make_logs(world);
    }

    pub(in crate::replicas) fn report_directory(&mut self, key: PartitionKey) {
        self.assignments.report_directory(key, &self.table, &self.dirs)
    }

    pub fn list_strays(&mut self, reply: ReplyTo, config: &NodeConfig) -> Result<(), String> {
        found_logs::list_strays(reply, config, &self.dirs, &mut self.outcomes)
    }

    fn make_logs(&mut self, world: &World<'_>) {
        self.new.make_logs(&self.dirs, &mut self.outcomes, world)
    }
}

fn access(key: PartitionKey, mirrors: &Mirrors) -> Access {
    match mirrors.topics.get(&key.topic_id).map(|topic| topic.state) {
        Some(TopicState::Mirroring | TopicState::Paused) => Access::Mirror,
        _ if mirrors.fences.contains_key(&key.topic_id) => Access::Fenced,
        _ if mirrors.owner_of(key).is_some() => Access::Promoting,
        _ => Access::Writable,
    }
}

fn committed_state(state: &image::Partition) -> PartitionState {
    PartitionState {
        replicas: state.replicas.clone(),
        isr: state.isr.clone(),
        elr: state.elr.clone(),
        adding: state.adding.clone(),
        leader: state.has_leader().then_some(state.leader),
        leader_epoch: state.leader_epoch,
        partition_epoch: state.partition_epoch,
    }
}
