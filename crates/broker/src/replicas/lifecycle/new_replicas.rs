//! Replicas whose logs do not exist yet. Workers create the logs, and requests wait for them in `request_holds`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metadata::config::TopicConfig;
use metadata::{MetadataImage, image};
use protocol::PartitionKey;
use protocol::wire::Uuid;
use storage::checkpoint::is_full;
use storage::disposal::Deletion;
use storage::{DiskRef, Log, LogConfig, NewLog, NewLogs, StorageError, StrayKind, StrayLog};

use super::offline_logs::can_start_empty;
use crate::effect::Job;
use crate::replicas::{Outcome, Replica, Replicas, Task, UnclaimedLog, World};

/// The number of logs in one job. It is small, so that the first of thousands of logs can be used soon.
const LOGS_PER_WORKER: usize = 32;

/// Invariant: every name in `being_created` has its log in `wanted` or with a worker.
#[derive(Default)]
pub(crate) struct NewReplicas {
    wanted: Vec<NewLog>,
    /// The chosen directory, by topic and partition.
    being_created: BTreeMap<(String, i32), usize>,
    /// Each partition's most complete stray log that is not outdated.
    strays: BTreeMap<PartitionKey, StrayLog>,
    /// The strays that have no topic id, by topic and partition.
    strays_without_id: BTreeMap<(String, i32), PathBuf>,
    /// The number of replicas in each directory. It is computed only when a directory has to be chosen.
    counts: Vec<usize>,
    /// The own settings of the topic that was configured last, and the configuration that results from them.
    pub config: Option<(Option<BTreeMap<String, String>>, Arc<TopicConfig>)>,
}

impl NewReplicas {
    /// No log with this name is created until [`NewReplicas::release_name`].
    pub fn reserve_name(&mut self, name: (String, i32), dir: usize) {
        self.being_created.insert(name, dir);
    }

    pub fn release_name(&mut self, name: &(String, i32)) {
        self.being_created.remove(name);
    }

    pub fn note_stray(&mut self, stray: StrayLog, disk: &DiskRef) {
        let key = PartitionKey::new(stray.topic_id, stray.partition);
        if stray.topic_id == Uuid::ZERO {
            self.strays_without_id.extend((stray.bytes > 0).then_some(((stray.topic, stray.partition), stray.path)));
        } else if stray.replaces(self.strays.get(&key), disk) {
            self.strays.insert(key, stray);
        }
    }

    /// An operator may have changed the directories since the start, and adopts what this list shows.
    pub fn on_strays_listed(&mut self, best: impl Iterator<Item = StrayLog>) {
        let (without_id, known): (Vec<_>, Vec<_>) = best.partition(|stray| stray.topic_id == Uuid::ZERO);
        self.strays.extend(known.into_iter().map(|stray| (PartitionKey::new(stray.topic_id, stray.partition), stray)));
        self.strays_without_id =
            without_id.into_iter().map(|stray| ((stray.topic, stray.partition), stray.path)).collect();
    }

    pub fn strays(&self) -> impl Iterator<Item = &StrayLog> {
        self.strays.values()
    }

    /// Clears the caches after a metadata change.
    pub fn forget(&mut self) {
        self.counts.clear();
        self.config = None;
    }
}

fn warn_of_stray(path: &Path) {
    tracing::warn!(stray = %path.display(), "the replica starts empty beside a stray log of its partition; if no other replica has those records, see docs/disasters.md");
}

impl Replicas {
    pub fn is_creating_log(&self, key: PartitionKey, image: &MetadataImage) -> bool {
        image
            .topics
            .get(&key.topic_id)
            .is_some_and(|topic| self.new.being_created.contains_key(&(topic.name.clone(), key.partition)))
    }

    /// Returns the topic and partition of each log that a worker is creating.
    pub fn logs_being_created(&self) -> impl Iterator<Item = (&str, i32)> {
        self.new.being_created.keys().map(|(topic, partition)| (topic.as_str(), *partition))
    }

    /// Queues the log's creation; the partition is applied again once the log exists. If a log for an earlier topic
    /// with the same name is being created, that one finishes first.
    pub(in crate::replicas) fn make_log(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        config: LogConfig,
        world: &World<'_>,
    ) {
        let name = (topic.to_owned(), key.partition);
        if self.new.being_created.contains_key(&name) {
            return;
        }
        let stray_dir = self.stray_to_open(key, state, world);
        if let (None, Some(stray)) = (stray_dir, self.new.strays_without_id.get(&name)) {
            warn_of_stray(stray);
        }
        let dir = stray_dir.unwrap_or_else(|| self.choose_dir(topic, key.partition, state, world));
        self.new.being_created.insert(name, dir);
        // An adoption, a restore and a recovery leave the partition like this.
        let adopts = state.has_forgotten_leadership() || stray_dir.is_some();
        let parent = self.dirs[dir].path.clone();
        let new = NewLog {
            parent,
            topic: topic.to_owned(),
            partition: key.partition,
            topic_id: key.topic_id,
            config,
            adopts,
        };
        self.new.wanted.push(new);
    }

    /// Returns the directory of the stray log that becomes the replica. Metadata that has come back counts on an orphaned log, but a
    /// new partition or replica does not.
    fn stray_to_open(&mut self, key: PartitionKey, state: &image::Partition, world: &World<'_>) -> Option<usize> {
        let stray = self.new.strays.get(&key)?;
        // At a start, a replica that is being added may already have been in sync, and so may have the last copy.
        let is_added = state.adding.contains(&world.config.node_id);
        let is_new = state.partition_epoch == 0
            || state.was_added_after(stray.leader_epoch)
            || (is_added && (self.was_published || can_start_empty(key, state, world)));
        if state.has_forgotten_leadership() || (stray.kind == StrayKind::Orphaned && !is_new) {
            return self.dirs.online(world.config).find(|dir| stray.path.parent() == Some(&self.dirs[*dir].path));
        }
        if stray.bytes > 0 {
            warn_of_stray(&stray.path);
        }
        StrayKind::Other.save(self.dirs.disk(), &stray.path);
        None
    }

    /// Chooses the preferred directory, else the one that the controller assigned, else the one with the fewest
    /// replicas among those with free space.
    fn choose_dir(&mut self, topic: &str, partition: i32, state: &image::Partition, world: &World<'_>) -> usize {
        let preferred = self.futures.take_preferred(topic, partition).filter(|index| self.dirs.is_online(*index));
        let assigned = state.directory_of(world.config.node_id);
        let known = assigned.and_then(|id| self.dirs.online(world.config).find(|index| self.dirs[*index].id == id));
        // A mount would hide the only copy. A tool that prefers a directory cannot see that.
        let is_sole = state.replicas.len() <= state.removing.len() + 1;
        let is_safe = |index: &usize| !is_sole || self.dirs[*index].unconfirmed_mark().is_none();
        if let Some(index) = preferred.filter(is_safe).or(known) {
            return index;
        }
        // All directories may have been cordoned since the controller placed the replica here.
        let is_open = |index: &usize| !world.config.is_cordoned(&self.dirs[*index].path);
        let mut open: Vec<usize> = self.dirs.online(world.config).filter(is_open).collect();
        if open.is_empty() {
            open = self.dirs.online(world.config).collect();
        }
        let is_confirmed = |index: &usize| is_safe(index) && !self.dirs.space().is_full(*index);
        if is_sole && open.iter().any(is_confirmed) {
            open.retain(is_confirmed);
        }
        if open.len() > 1 && self.new.counts.is_empty() {
            self.new.counts = self.count_replicas();
        }
        let counts = &mut self.new.counts;
        let index = open
            .into_iter()
            .min_by_key(|index| (self.dirs.space().is_full(*index), counts.get(*index).copied()))
            .unwrap_or(0);
        if let Some(count) = counts.get_mut(index) {
            *count += 1;
        }
        index
    }

    fn count_replicas(&self) -> Vec<usize> {
        let mut counts = vec![0; self.dirs.len()];
        let of_replica = |replica: &Replica| [Some(replica.dir()), replica.future.as_ref().map(|future| future.dir)];
        let there = self.table.values().flat_map(|replica| of_replica(&replica)).flatten();
        for dir in there.chain(self.new.being_created.values().copied()) {
            counts[dir] += 1;
        }
        counts
    }

    /// Hands the queued logs to workers.
    pub(in crate::replicas) fn make_logs(&mut self, world: &World<'_>) {
        self.new.wanted.sort_by(|a, b| a.parent.cmp(&b.parent));
        let mut wanted = std::mem::take(&mut self.new.wanted).into_iter().peekable();
        while let Some(dir) = wanted.peek().map(|new| new.parent.clone()) {
            let logs = std::iter::from_fn(|| wanted.next_if(|new| new.parent == dir)).take(LOGS_PER_WORKER).collect();
            let work = Box::new(NewLogs::new(self.dirs.disk().clone(), logs, world.now));
            self.outcomes.push(Outcome::Run(Task::CreateLogs, Job::CreateLogs(work)));
        }
    }

    pub(in crate::replicas) fn logs_made(&mut self, made: Vec<(NewLog, Result<Log, StorageError>)>, world: &World<'_>) {
        // The node is stopping. The next start finds the empty logs.
        if !self.is_published {
            return;
        }
        for (new, log) in made {
            self.log_made(new, log, world);
        }
        self.make_logs(world);
    }

    fn log_made(&mut self, new: NewLog, log: Result<Log, StorageError>, world: &World<'_>) {
        let name = (new.topic, new.partition);
        let Some(dir) = self.new.being_created.remove(&name) else { return };
        let key = PartitionKey::new(new.topic_id, new.partition);
        let local = world.config.node_id;
        let is_wanted = world.image.partition(key.topic_id, key.partition).is_some_and(|p| p.replicas.contains(&local));
        match log {
            _ if !self.dirs.is_online(dir) => {}
            Ok(mut log) if is_wanted => {
                self.new.strays.remove(&key);
                self.on_quarantined(log.take_quarantined(), world);
                let found = UnclaimedLog { log, dir, high_watermark: 0, is_future: false };
                self.unclaimed.add(name.clone(), found);
            }
            Ok(log) if log.size_bytes() > 0 => self.set_log_aside(
                log,
                StrayKind::Other,
                "the metadata no longer assigns the adopted log to this broker",
            ),
            Ok(log) if world.image.topics.contains_key(&key.topic_id) => {
                self.delete_log(log, Deletion::Reassigned, 0, world)
            }
            Ok(log) => self.delete_log(log, Deletion::TopicDeleted, 0, world),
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
}
