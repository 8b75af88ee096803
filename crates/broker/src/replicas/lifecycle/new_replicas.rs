//! Replicas whose logs do not exist yet. Workers create the logs, and requests wait for them in `request_holds`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use chronicle::disasters::StrayInfo;
use metadata::config::TopicConfig;
use metadata::{MetadataImage, image};
use protocol::PartitionKey;
use protocol::wire::Uuid;
use storage::{DiskRef, LogConfig, NewLog, NewLogs, StrayKind, StrayLog};

use super::future_replicas::FutureReplicas;
use super::offline_logs::can_start_empty;
use crate::effect::Job;
use crate::gateway::ReplyTo;
use crate::replicas::dirs::LogName;
use crate::replicas::throttles::{ThrottleState, ThrottledPartitions};
use crate::replicas::{LogDirs, Outcome, Replica, ReplicaTable, ServiceState, Task, World};
use crate::settings;

/// The number of logs in one job. It is small, so that the first of thousands of logs can be used soon.
const LOGS_PER_WORKER: usize = 32;

/// Invariant: every name in `being_created` has its log in `wanted` or with a worker.
#[derive(Default)]
pub(in crate::replicas) struct NewReplicas {
    wanted: Vec<NewLog>,
    /// The chosen directory, by topic and partition.
    being_created: BTreeMap<LogName, usize>,
    /// Each partition's most complete stray log that is not outdated.
    strays: BTreeMap<PartitionKey, StrayLog>,
    /// The strays that have no topic id, by topic and partition.
    strays_without_id: BTreeMap<LogName, PathBuf>,
    /// The outdated strays, until the metadata prove what has happened to their partitions.
    outdated: Vec<StrayLog>,
    /// These include the strays that no adoption would open.
    strays_with_records: BTreeSet<PathBuf>,
    /// The number of replicas in each directory. It is computed only when a directory has to be chosen.
    counts: Vec<usize>,
    config: Option<CachedConfig>,
}

/// The own settings of the topic that was configured last, and what results from them.
struct CachedConfig {
    topic: String,
    own: Option<BTreeMap<String, String>>,
    /// Another topic with these settings gets the same result. The brokers' own topics have exceptions.
    is_shared: bool,
    config: Arc<TopicConfig>,
    throttled: ThrottledPartitions,
}

/// The parts of the replicas that decide the directory of a new log.
pub(in crate::replicas) struct Placement<'a> {
    pub table: &'a ReplicaTable,
    pub dirs: &'a LogDirs,
    pub service: ServiceState,
}

impl NewReplicas {
    /// No log with this name is created until [`NewReplicas::release_name`].
    pub fn reserve_name(&mut self, name: LogName, dir: usize) {
        self.being_created.insert(name, dir);
    }

    /// Returns the directory that the name was reserved in.
    pub fn release_name(&mut self, name: &LogName) -> Option<usize> {
        self.being_created.remove(name)
    }

    pub fn forget_stray(&mut self, key: PartitionKey) {
        if let Some(stray) = self.strays.remove(&key) {
            self.strays_with_records.remove(&stray.path);
        }
    }

    pub fn forget_config(&mut self) {
        self.config = None;
    }

    pub fn note_stray(&mut self, stray: StrayLog, disk: &DiskRef) {
        let key = PartitionKey::new(stray.topic_id, stray.partition);
        self.strays_with_records.extend((stray.bytes > 0).then(|| stray.path.clone()));
        if stray.topic_id == Uuid::ZERO {
            self.strays_without_id.extend((stray.bytes > 0).then_some(((stray.topic, stray.partition), stray.path)));
        } else if stray.kind == StrayKind::Outdated {
            self.outdated.push(stray);
        } else if stray.replaces(self.strays.get(&key), disk) {
            self.strays.insert(key, stray);
        }
    }

    /// Forgets and returns the outdated strays for which `judge` has a verdict.
    pub fn take_outdated<T>(&mut self, judge: impl Fn(&StrayLog) -> Option<T>) -> Vec<(StrayLog, T)> {
        let mut judged = Vec::new();
        for stray in std::mem::take(&mut self.outdated) {
            let Some(verdict) = judge(&stray) else {
                self.outdated.push(stray);
                continue;
            };
            self.strays_with_records.remove(&stray.path);
            judged.push((stray, verdict));
        }
        judged
    }

    /// An operator may have changed the directories since the start, and adopts what this list shows.
    pub fn on_strays_listed(&mut self, best: impl Iterator<Item = StrayLog>) {
        let (without_id, known): (Vec<_>, Vec<_>) = best.partition(|stray| stray.topic_id == Uuid::ZERO);
        self.outdated.retain(|outdated| known.iter().all(|stray| stray.path != outdated.path));
        self.strays.extend(known.into_iter().map(|stray| (PartitionKey::new(stray.topic_id, stray.partition), stray)));
        self.strays_without_id =
            without_id.into_iter().map(|stray| ((stray.topic, stray.partition), stray.path)).collect();
    }

    pub fn note_unreadable_stray(&mut self, path: PathBuf) {
        self.strays_with_records.insert(path);
    }

    pub fn strays_with_records(&self) -> impl Iterator<Item = &PathBuf> {
        self.strays_with_records.iter()
    }

    pub fn strays(&self) -> impl Iterator<Item = &StrayLog> {
        self.strays.values()
    }

    /// Clears the caches after a metadata change.
    pub fn forget(&mut self) {
        self.counts.clear();
        self.config = None;
    }

    pub fn is_creating_log(&self, key: PartitionKey, image: &MetadataImage) -> bool {
        image
            .topics
            .get(&key.topic_id)
            .is_some_and(|topic| self.being_created.contains_key(&(topic.name.clone(), key.partition)))
    }

    /// Returns the topic and partition of each log that a worker is creating.
    pub fn logs_being_created(&self) -> impl Iterator<Item = (&str, i32)> {
        self.being_created.keys().map(|(topic, partition)| (topic.as_str(), *partition))
    }

    /// Queues the log's creation; the partition is applied again once the log exists. If a log for an earlier topic
    /// with the same name is being created, that one finishes first.
    pub fn make_log(
        &mut self,
        key: PartitionKey,
        topic: &str,
        state: &image::Partition,
        config: LogConfig,
        futures: &mut FutureReplicas,
        placement: Placement<'_>,
        world: &World<'_>,
    ) {
        let Placement { table, dirs, service } = placement;
        let name = (topic.to_owned(), key.partition);
        if self.being_created.contains_key(&name) {
            return;
        }
        let stray_dir = self.stray_to_open(key, state, dirs, service, world);
        if let (None, Some(stray)) = (stray_dir, self.strays_without_id.get(&name)) {
            warn_of_stray(stray);
        }
        let dir = stray_dir.unwrap_or_else(|| {
            self.choose_dir(futures.take_preferred(topic, key.partition), state, table, dirs, world)
        });
        // An adoption, a restore and a recovery leave the partition like this.
        let adopts = state.has_forgotten_leadership() || stray_dir.is_some();
        let parent = dirs[dir].path.clone();
        let new = NewLog {
            parent,
            topic: topic.to_owned(),
            partition: key.partition,
            topic_id: key.topic_id,
            config,
            adopts,
            stored: None,
        };
        self.queue(new, dir);
    }

    /// Does nothing while a worker has a log with that name.
    pub fn queue(&mut self, new: NewLog, dir: usize) {
        if let Entry::Vacant(name) = self.being_created.entry((new.topic.clone(), new.partition)) {
            name.insert(dir);
            self.wanted.push(new);
        }
    }

    /// Returns the directory of the stray log that becomes the replica. Metadata that has come back counts on an orphaned log, but a
    /// new partition or replica does not.
    fn stray_to_open(
        &mut self,
        key: PartitionKey,
        state: &image::Partition,
        dirs: &LogDirs,
        service: ServiceState,
        world: &World<'_>,
    ) -> Option<usize> {
        let stray = self.strays.get(&key)?;
        // At a start, a replica that is being added may already have been in sync, and so may have the last copy.
        let is_added = state.adding.contains(&world.config.node_id);
        let is_new = state.partition_epoch == 0
            || state.was_added_after(stray.leader_epoch)
            || (is_added && (service.was_published() || can_start_empty(key, state, world)));
        if state.has_forgotten_leadership() || (stray.kind == StrayKind::Orphaned && !is_new) {
            return dirs.online(world.config).find(|dir| stray.path.parent() == Some(&dirs[*dir].path));
        }
        if stray.bytes > 0 {
            warn_of_stray(&stray.path);
        }
        StrayKind::Other.save(dirs.disk(), &stray.path);
        None
    }

    /// Chooses the preferred directory, else the one that the controller assigned, else the one with the fewest
    /// replicas among those with free space.
    fn choose_dir(
        &mut self,
        preferred: Option<usize>,
        state: &image::Partition,
        table: &ReplicaTable,
        dirs: &LogDirs,
        world: &World<'_>,
    ) -> usize {
        let preferred = preferred.filter(|index| dirs.is_online(*index));
        let assigned = state.directory_of(world.config.node_id);
        let known = assigned.and_then(|id| dirs.online(world.config).find(|index| dirs[*index].id == id));
        if let Some(index) = preferred.or(known) {
            return index;
        }
        // All directories may have been cordoned since the controller placed the replica here.
        let is_open = |index: &usize| !world.config.is_cordoned(&dirs[*index].path);
        let mut open: Vec<usize> = dirs.online(world.config).filter(is_open).collect();
        if open.is_empty() {
            open = dirs.online(world.config).collect();
        }
        if open.len() > 1 && self.counts.is_empty() {
            self.counts = self.count_replicas(table, dirs);
        }
        let counts = &mut self.counts;
        let index = open
            .into_iter()
            .min_by_key(|index| (dirs.space().is_full(*index), counts.get(*index).copied()))
            .unwrap_or(0);
        if let Some(count) = counts.get_mut(index) {
            *count += 1;
        }
        index
    }

    fn count_replicas(&self, table: &ReplicaTable, dirs: &LogDirs) -> Vec<usize> {
        let mut counts = vec![0; dirs.len()];
        let of_replica = |replica: &Replica| [Some(replica.dir()), replica.future.as_ref().map(|future| future.dir)];
        let there = table.values().flat_map(|replica| of_replica(&replica)).flatten();
        for dir in there.chain(self.being_created.values().copied()) {
            counts[dir] += 1;
        }
        counts
    }

    /// Hands the queued logs to workers.
    pub fn make_logs(&mut self, dirs: &LogDirs, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        self.wanted.sort_by(|a, b| a.parent.cmp(&b.parent));
        let mut wanted = std::mem::take(&mut self.wanted).into_iter().peekable();
        while let Some(dir) = wanted.peek().map(|new| new.parent.clone()) {
            let logs = std::iter::from_fn(|| wanted.next_if(|new| new.parent == dir)).take(LOGS_PER_WORKER).collect();
            let work = Box::new(NewLogs::new(dirs.disk().clone(), logs, world.now));
            outcomes.push(Outcome::Run(Task::CreateLogs, Job::CreateLogs(work)));
        }
    }

    /// Caches the last configuration, because partitions that arrive or change together usually have the same.
    pub fn config_of(&mut self, topic: &str, partition: i32, world: &World<'_>) -> (Arc<TopicConfig>, ThrottleState) {
        if self.config.as_ref().is_none_or(|last| last.topic != topic) {
            let (own, is_shared) = (world.image.topic_configs(topic), !metadata::is_system_topic(topic));
            self.config = Some(match self.config.take() {
                Some(last) if last.own.as_ref() == own && is_shared && last.is_shared => {
                    CachedConfig { topic: topic.to_owned(), ..last }
                }
                _ => CachedConfig {
                    topic: topic.to_owned(),
                    own: own.cloned(),
                    is_shared,
                    config: Arc::new(settings::topic_config(world.image, world.config, topic)),
                    throttled: ThrottledPartitions::of(own, world.config.node_id),
                },
            });
        }
        let last = self.config.as_ref().expect("it was just set");
        (last.config.clone(), last.throttled.state_of(partition))
    }

    pub fn report_strays(
        &mut self,
        reply: ReplyTo,
        ids: &[Uuid],
        result: io::Result<Vec<(usize, StrayLog)>>,
        outcomes: &mut Vec<Outcome>,
    ) {
        self.on_strays_listed(result.iter().flatten().map(|(_, stray)| stray.clone()));
        let describe = |(dir, StrayLog { topic, topic_id, partition, leader_epoch, bytes, .. }): (usize, StrayLog)| {
            StrayInfo { topic, topic_id, partition, directory: ids[dir], leader_epoch: leader_epoch.0, bytes }
        };
        outcomes.push(Outcome::Strays(reply, result.map(|strays| strays.into_iter().map(describe).collect())));
    }
}

fn warn_of_stray(path: &Path) {
    tracing::warn!(stray = %path.display(), "the replica starts empty beside a stray log of its partition; if no other replica has those records, see docs/disasters.md");
}
