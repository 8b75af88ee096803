//! Loads the logs on disk at startup and matches them to the metadata image. Each log turns out to be a replica, a
//! future replica or a stray.

use std::path::PathBuf;

use metadata::config::NodeConfig;
use metadata::image;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use storage::checkpoint::has_too_many_files;
use storage::disposal::Deletion;
use storage::{DirKind, Log, StorageError, StrayKind};

use super::new_replicas::NewReplicas;
use super::{LifecycleContext, offline_logs, removal};
use crate::effect::Job;
use crate::gateway::ReplyTo;
use crate::replicas::dirs::{LogName, OfflineLog};
use crate::replicas::table::availability::is_served_elsewhere;
use crate::replicas::{LogDirs, Outcome, Task, UnclaimedLog, UnclaimedLogs, World};
use crate::settings;

/// A log as its directory and the checkpoints describe it.
struct StoredLog {
    dir: usize,
    path: PathBuf,
    is_future: bool,
    /// The last process has closed the log, so its recovery point is its end.
    was_closed: bool,
    recovery_point: Offset,
    log_start: Option<Offset>,
    cleaned_upto: Option<Offset>,
    high_watermark: Offset,
}

impl UnclaimedLogs {
    /// Loads a directory's logs and checks that they contain everything that the last process wrote since the machine
    /// booted. If one does not, the directory is recovered as after a power loss.
    pub fn load_checked(
        &mut self,
        index: usize,
        dirs: &mut LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let note = dirs[index].same_boot.clone();
        self.load_logs(index, dirs, outcomes, world)?;
        let missing = |logs: &Self| note.as_ref().map_or(Vec::new(), |note| note.missing(&logs.log_ends_in(index)));
        let keys = missing(self);
        let Some(PartitionKey { topic_id: topic, partition }) = keys.first() else { return Ok(()) };
        let dir = &mut dirs[index];
        tracing::warn!(dir = %dir.path.display(), %topic, partition, logs = keys.len(), "written records may be missing; the log was offline or has been restored from an older copy");
        dir.on_records_lost();
        self.note_incomplete(keys);
        if dir.was_clean {
            return Ok(());
        }
        self.drop_dir(index);
        self.load_logs(index, dirs, outcomes, world)?;
        let keys = missing(self);
        self.note_incomplete(keys);
        Ok(())
    }

    /// Notes that one log may lack acknowledged records (rule 16).
    fn on_records_lost(&mut self, index: usize, name: LogName, dirs: &mut LogDirs) {
        dirs[index].on_records_lost();
        self.note_incomplete_name(name);
    }

    /// Records this start in each directory. If that fails, the next start treats a crash as possible data loss.
    pub fn note_start(&mut self, incarnation: Uuid, dirs: &mut LogDirs) {
        for index in 0..dirs.len() {
            if !dirs.is_online(index) {
                continue;
            }
            let logs = self.log_ends_in(index);
            let dir = &mut dirs[index];
            if let Err(error) = dir.note_start(incarnation, logs) {
                tracing::warn!(dir = %dir.path.display(), %error, "the start cannot be recorded in the log directory");
            }
        }
    }

    /// Recovers every log of a directory. The logs stay unclaimed until the image is published.
    fn load_logs(
        &mut self,
        index: usize,
        dirs: &mut LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) -> Result<(), StorageError> {
        let log_config = settings::log_config(&settings::topic_config(world.image, world.config, ""), world.config);
        let dir = &dirs[index];
        let (root, evidence, unclosed) = (dir.path.clone(), dir.evidence(), dir.unclosed_logs.clone());
        let was_closed = dir.was_clean || unclosed.is_some(); // Each recovery point is then the end of its log.
        let (checkpoints, has_recovery_points) = dir.read_checkpoints();
        // Zwirn and Kafka write the recovery points before the mark, even without logs. Only they show which logs existed.
        // The file is replaced atomically, so an unreadable one shows that more than a crash has changed the directory.
        if !has_recovery_points
            && (was_closed || dir.has_recovery_points_file())
            && world.config.log_dirs.contains(&root)
        {
            tracing::warn!(dir = %root.display(), "recovery-point-offset-checkpoint is missing or unreadable, so all replicas of the directory count as incomplete");
            dirs[index].set_outdated();
        }
        let mut expected = checkpoints.recovery_points.clone();
        let listed = dirs[index].partitions().map_err(|error| StorageError { path: root.clone(), error })?;
        let (mut logs, mut names) = (Vec::new(), Vec::new());
        for (name, (topic, partition, kind)) in listed {
            let path = root.join(&name);
            dirs.resume_deletion(&path, world.now);
            if !matches!(kind, DirKind::Replica | DirKind::Future) || topic == "__cluster_metadata" {
                continue;
            }
            let (id, is_future) = ((topic, partition), kind == DirKind::Future);
            let recovery_point =
                expected.remove(&id).unwrap_or(if has_recovery_points { Offset::ZERO } else { Offset::NONE });
            let evidence = if is_future { evidence } else { dirs[index].evidence_of(&path, partition) };
            logs.push((path, checkpoints.open_options(&id, evidence, recovery_point, world.now)));
            names.push((id, is_future));
        }
        let threads = world.config.num_recovery_threads_per_data_dir as usize;
        let producer_bytes_max = world.memory.budget().total() / 4 / dirs.len();
        let opened = Log::open_all(dirs.disk(), &logs, &log_config, threads, producer_bytes_max);
        for (((id, is_future), (path, options)), result) in names.into_iter().zip(logs).zip(opened) {
            let stored = StoredLog {
                dir: index,
                path,
                is_future,
                was_closed,
                recovery_point: options.recovery_point,
                log_start: checkpoints.log_starts.get(&id).copied(),
                cleaned_upto: checkpoints.cleaned.get(&id).copied(),
                high_watermark: checkpoints.high_watermarks.get(&id).copied().unwrap_or(Offset::ZERO),
            };
            self.on_log_opened(id, stored, result, dirs, outcomes)?;
        }
        for ((topic, partition), _) in expected.into_iter().filter(|(_, end)| was_closed && *end > Offset::ZERO) {
            tracing::warn!(dir = %root.display(), topic, partition, "a log that had records at the clean shutdown is gone");
            self.on_records_lost(index, (topic, partition), dirs);
        }
        unclosed.into_iter().flatten().for_each(|name| self.on_records_lost(index, name, dirs));
        Ok(())
    }

    /// Returns whether the replica's log was found at startup.
    pub fn has_found(
        &self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        dirs: &LogDirs,
        world: &World<'_>,
    ) -> bool {
        let is_ours = |found: &UnclaimedLog| found.log.topic_id().is_none_or(|id| id == key.topic_id);
        let serves =
            |found: &UnclaimedLog| is_ours(found) && (!found.is_future || is_abandoned(found, state, dirs, world));
        self.named(topic, key.partition).any(serves)
    }

    /// Takes the replica's log and its future log from the unclaimed logs.
    pub fn claim(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        new_replicas: &mut NewReplicas,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) -> Result<(Option<UnclaimedLog>, Option<UnclaimedLog>), StorageError> {
        let found = self.take(topic, key.partition);
        let (ours, others): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|found| found.log.topic_id().is_none_or(|id| id == key.topic_id));
        // A log of an earlier topic with the same name is set aside and never reused.
        for other in others {
            if other.log.size_bytes() > 0 && ours.is_empty() && !is_served_elsewhere(key, world) {
                tracing::error!(
                    topic, partition = key.partition, file = %other.log.dir().join("partition.metadata").display(), topic_id = %key.topic_id,
                    "the file names another topic id, so the replica starts empty. Unless the topic was recreated, stop the node, correct the file and rename the -stray directory back"
                );
            }
            removal::set_log_aside(
                other.log,
                cx.upkeep.rollback().stray_kind(),
                "its partition.metadata names another topic id",
                new_replicas,
                cx,
            );
        }
        let (mut copies, mut logs): (Vec<_>, Vec<_>) = ours.into_iter().partition(|found| found.is_future);
        let assigned = state.directory_of(world.config.node_id);
        sort_by_completeness(&mut logs, assigned, cx.dirs);
        let mut log = logs.pop();
        for other in logs {
            removal::set_log_aside(
                other.log,
                StrayKind::Other,
                "the replica exists in two log directories",
                new_replicas,
                cx,
            );
        }
        if log.is_none() {
            let abandoned = copies.iter().position(|found| is_abandoned(found, state, cx.dirs, world));
            if let Some(mut found) = abandoned.map(|at| copies.remove(at)) {
                tracing::info!(topic, partition = key.partition, dir = %found.log.dir().display(), "the future replica of an interrupted move is promoted");
                let to = cx.dirs[found.dir].path.join(storage::partition_dir(topic, key.partition));
                found.log.rename_to(&to)?;
                log = Some(found);
            }
        }
        if let Some(found) = &mut log {
            // An operator can rename such a copy too.
            found.log.take_noted_remote_head()?;
            found.log.recover_remote_head();
        }
        for copy in &mut copies {
            copy.log.update_config(settings::log_config(
                &settings::topic_config(world.image, world.config, topic),
                world.config,
            ));
            copy.log.check_against_metadata(state.leader_epoch);
        }
        let copy = choose_copy(log.as_ref(), copies, new_replicas, cx, world);
        Ok((log, copy))
    }

    /// Renames the logs that the caught-up image neither assigns to this broker nor explains. Like Kafka, it keeps them on disk,
    /// because the metadata may be wrong. Logs with the name of an offline replica stay untouched.
    pub fn set_strays_aside(
        &mut self,
        new_replicas: &mut NewReplicas,
        cx: &mut LifecycleContext<'_>,
        world: &World<'_>,
    ) {
        for ((topic, partition), found) in self.take_all() {
            let is_intact = |log: &Log| log.damage().is_none() && !log.has_lost_records();
            let originals = found.iter().filter(|found| !found.is_future && is_intact(&found.log));
            let originals: Vec<_> =
                originals.filter_map(|found| Some((found.log.topic_id()?, found.log.end_offset()))).collect();
            for unclaimed in found {
                let key = world.image.partition_key(&topic, partition);
                let log = &unclaimed.log;
                let covers = |(id, end): &(Uuid, Offset)| {
                    log.topic_id() == Some(*id) && (log.end_offset() <= *end || !is_intact(log))
                };
                let is_copy = unclaimed.is_future && originals.iter().any(covers);
                let kind = if is_copy { StrayKind::Outdated } else { cx.upkeep.rollback().stray_kind() };
                match key.is_some_and(|key| cx.table.is_offline(key)) {
                    true => self.add((topic.clone(), partition), unclaimed),
                    false => removal::set_log_aside(
                        unclaimed.log,
                        kind,
                        "the metadata does not assign it to this broker",
                        new_replicas,
                        cx,
                    ),
                }
            }
        }
    }

    /// Keeps a log as unclaimed or as offline. Returns an error that concerns the whole directory.
    fn on_log_opened(
        &mut self,
        id: LogName,
        stored: StoredLog,
        result: Result<Box<Log>, StorageError>,
        dirs: &mut LogDirs,
        outcomes: &mut Vec<Outcome>,
    ) -> Result<(), StorageError> {
        let StoredLog { dir: index, path, is_future, was_closed, recovery_point, log_start, .. } = stored;
        match result {
            Ok(mut log) => {
                // A start can load a directory twice. A log that lacked space the first time must not be opened once more.
                dirs.take_offline_logs(|_, offline| offline.path == path && offline.retry_ms.is_some());
                // A log without a topic id may be an earlier topic's.
                let is_foreign = log.topic_id().is_none() && log.size_bytes() > 0;
                if is_foreign || log.has_lost_records() || (was_closed && log.end_offset() < recovery_point) {
                    self.on_records_lost(index, id.clone(), dirs);
                }
                // The ledger is read from the directory once all logs are open.
                log.take_quarantined();
                log.set_cleaned_upto(stored.cleaned_upto);
                let found = UnclaimedLog {
                    log: *log,
                    dir: index,
                    high_watermark: stored.high_watermark,
                    is_future,
                    was_closed: stored.was_closed,
                };
                self.add(id, found);
            }
            Err(error) if has_too_many_files(&error.error) || !dirs[index].is_healthy() => {
                return Err(error);
            }
            Err(error) => {
                let (topic_id, retry_ms) = (storage::read_topic_id(&**dirs.disk(), &path).ok().flatten(), None);
                let log = OfflineLog { dir: index, path, topic_id, is_future, log_start, recovery_point, retry_ms };
                self.on_records_lost(index, id.clone(), dirs);
                offline_logs::add_offline_log(id, log, &error, dirs, outcomes);
            }
        }
        Ok(())
    }
}

/// Returns whether a future log must become the replica when no current log exists. That happens if the process
/// died between the two renames, or if Apache Kafka died after the controller had accepted the move.
fn is_abandoned(found: &UnclaimedLog, state: &image::Partition, dirs: &LogDirs, world: &World<'_>) -> bool {
    let is_assigned = state.directory_of(world.config.node_id) == Some(dirs[found.dir].id);
    found.is_future && (is_assigned || !world.image.metadata_version().has_directories())
}

/// DIFFERS: Kafka refuses to start if a replica exists in two log directories, which can happen when a directory
/// fails during a move or was not mounted for a while. Zwirn uses the most complete log, by leader epoch and then by
/// length. It renames the other log to `-stray` and keeps it.
fn sort_by_completeness(logs: &mut [UnclaimedLog], assigned: Option<Uuid>, dirs: &LogDirs) {
    logs.sort_by_key(|UnclaimedLog { log, dir, .. }| {
        (log.end_offset() > Offset::ZERO, log.latest_epoch(), log.end_offset(), assigned == Some(dirs[*dir].id))
    });
}

/// Has a worker describe the stray logs. [`Outcome::Strays`] follows. A list without an offline directory would mislead.
pub(in crate::replicas) fn list_strays(
    reply: ReplyTo,
    config: &NodeConfig,
    dirs: &LogDirs,
    outcomes: &mut Vec<Outcome>,
) -> Result<(), String> {
    let online = dirs.online(config).map(|index| (dirs[index].id, dirs[index].path.clone()));
    let (ids, paths): (Vec<_>, Vec<_>) = online.unzip();
    if let Some(offline) = config.log_dirs.iter().find(|dir| !paths.contains(dir)) {
        return Err(format!("the log directory {} is offline", offline.display()));
    }
    outcomes.push(Outcome::Run(Task::ListStrays(reply, ids), Job::ListStrays(dirs.disk().clone(), paths)));
    Ok(())
}

/// Returns the future log whose move can resume, and removes the others.
fn choose_copy(
    log: Option<&UnclaimedLog>,
    mut copies: Vec<UnclaimedLog>,
    new_replicas: &mut NewReplicas,
    cx: &mut LifecycleContext<'_>,
    world: &World<'_>,
) -> Option<UnclaimedLog> {
    let at = log
        .filter(|log| log.log.damage().is_none())
        .and_then(|log| copies.iter().position(|copy| copy.dir != log.dir && copy.log.damage().is_none()));
    let copy = at.map(|at| copies.swap_remove(at));
    for other in copies {
        let is_complete =
            |log: &UnclaimedLog| log.log.damage().is_none() && log.log.end_offset() >= other.log.end_offset();
        match log.is_some_and(is_complete) {
            true => removal::delete_log(other.log, Deletion::Duplicate, 0, cx, world),
            false => removal::set_log_aside(
                other.log,
                StrayKind::Other,
                "this copy may have records that the replica lacks",
                new_replicas,
                cx,
            ),
        }
    }
    copy
}
