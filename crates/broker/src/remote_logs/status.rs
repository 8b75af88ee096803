//! Reports on tiered storage for `zwirn why`, the log, the page and the metrics. It changes nothing but its own samples.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use chronicle::load::{RemoteLoad, TieredLoad};
use chronicle::tiering::{COPY, Cause, DELETE, READ, RESTORE, VERIFY, error_parts, fills_disk, log_lines};
use chronicle::{EventKind, Query, STALLED_MS};
use metadata::MetadataImage;
use protocol::{NodeId, Offset, PartitionKey};
use remote::{ErrorKind, RemoteSegment, StoreError};
use tiering::{Amount, Duty, SegmentState, Summary, Task};

use super::counters::RECENT_MS;
use super::{Entry, LOG_AGAIN_MS, RemoteLogs};
use crate::replicas::Replicas;
use crate::status::{DiskSamples, LedSegments, TieredTopicStatus, TieringStatus};
use crate::world::World;

const SAMPLE_MS: i64 = 10_000;
/// A cached block stays at least this long after its last use, which is a consumer's default `max.poll.interval.ms`.
const CACHE_SWEEP_MS: i64 = 300_000;
/// A store may be unavailable for this long without a report. Its other faults do not pass by themselves.
const BLIP_MS: i64 = 5_000;
/// Reading a partition's metadata from the start normally takes less.
const LOADING_MS: i64 = 60_000;
/// An overdue segment is reported if no copy has finished for this long, plus two rounds of the tasks.
const OVERDUE_MS: i64 = 5 * 60_000;
/// The quota is judged by the backlogs of the last minute.
const QUOTA_SAMPLES: usize = 7;
/// A response has at most this many conditions.
const CONDITIONS_MAX: usize = 1_000;
/// One lost segment must not pass for a store that is out of reach.
const SAMPLED_PARTITIONS: usize = 3;

/// A partition's state at its last visit.
#[derive(Default)]
pub(super) struct Observation {
    /// It is `None` without a tiered replica, and while the catalog is not loaded.
    summary: Option<Summary>,
    waits_for: Option<Task>,
    loading_since_ms: Option<i64>,
    /// The replica has been a pending leader since then.
    pending_since_ms: Option<i64>,
    /// An overdue segment has existed since then, and no copy has finished.
    overdue_since_ms: Option<i64>,
}

pub(super) fn observe(entry: &mut Entry, duty: &Duty<'_>, waits_for: Option<Task>, world: &World<'_>) {
    let (before, now_ms) = (std::mem::take(&mut entry.observation), world.now.mono_ms);
    let is_pending = matches!(duty, Duty::Replica(replica) if replica.pending_epoch.is_some());
    let summary = match duty {
        Duty::Replica(replica) if entry.is_loaded && !is_pending => {
            Some(entry.state.summary(replica, world.now.wall_ms))
        }
        _ => None,
    };
    let copied_end = |summary: &Option<Summary>| summary.as_ref().map(|summary| summary.copied_end);
    let overdue_since_ms = before.overdue_since_ms.filter(|_| copied_end(&before.summary) == copied_end(&summary));
    entry.observation = Observation {
        waits_for,
        loading_since_ms: (!entry.is_loaded).then(|| before.loading_since_ms.unwrap_or(now_ms)),
        pending_since_ms: is_pending.then(|| before.pending_since_ms.unwrap_or(now_ms)),
        overdue_since_ms: summary.as_ref().filter(|of| of.is_overdue).map(|_| overdue_since_ms.unwrap_or(now_ms)),
        summary,
    };
}

#[derive(Default)]
pub(super) struct Monitor {
    sample_ms: i64,
    /// When the store next drops the unused entries of its cache.
    sweep_ms: i64,
    /// The free space since the copies got stuck. Earlier samples would hide the growth.
    disks: DiskSamples,
    /// The due bytes at the last samples, while copies wait for the quota.
    backlogs: VecDeque<u64>,
    throttled_since_ms: i64,
    was_throttled: bool,
    /// The causes that the log has named, and when it last did.
    logged: BTreeMap<Cause, i64>,
    problems: BTreeMap<Cause, usize>,
    stuck_replicas: usize,
}

struct Problem {
    cause: Cause,
    key: PartitionKey,
    tasks: i32,
    ms: i64,
    error: String,
    bytes: i64,
    offsets: Vec<i64>,
}

impl Problem {
    fn new(cause: Cause, key: PartitionKey, tasks: i32, ms: i64, error: impl ToString) -> Problem {
        Problem { cause, key, tasks, ms, error: error.to_string(), bytes: 0, offsets: Vec::new() }
    }
}

/// Returns `None` unless the error concerns the store as a whole.
pub(super) fn store_cause(error: &StoreError) -> Option<Cause> {
    match error.kind {
        ErrorKind::Denied => Some(Cause::Denied),
        ErrorKind::Full => Some(Cause::Full),
        ErrorKind::Unavailable => Some(Cause::Unavailable),
        ErrorKind::NotFound | ErrorKind::Damaged | ErrorKind::Unsupported | ErrorKind::Source => None,
    }
}

/// The cause of a failed read if the store is not to blame.
fn read_cause(error: &StoreError) -> Cause {
    if error.kind == ErrorKind::Unsupported { Cause::Unsupported } else { Cause::Unreadable }
}

/// Returns a task's bit, and the cause of its failures if the store is not to blame.
fn describe_task(task: Task) -> (i32, Cause) {
    match task {
        Task::Copy => (COPY, Cause::Uncopied),
        Task::Verify => (VERIFY, Cause::Unverified),
        Task::Find => (COPY | DELETE, Cause::WrongStore),
        Task::Delete => (DELETE, Cause::Undeleted),
    }
}

/// The replicas of tiered topics on a broker that has no store.
fn replicas_without_store(world: &World<'_>) -> Vec<Problem> {
    let topics = world.image.topics.values().filter(|topic| world.image.is_tiered(&topic.name));
    let keys = topics.flat_map(|topic| {
        let here = topic.partitions.iter().filter(|(_, state)| state.replicas.contains(&world.config.node_id));
        here.map(|(index, _)| PartitionKey::new(topic.id, *index))
    });
    keys.map(|key| Problem::new(Cause::NoStore, key, 0, 0, "")).collect()
}

impl RemoteLogs {
    /// While the store hangs, no verification fails. The replicas that wait for it must survive a reassignment all the same.
    pub fn protect_stalled_replicas(&self, replicas: &mut Replicas, now: protocol::time::Now) {
        if self.counters.slow_jobs(now.mono_ms).next().is_none() {
            return;
        }
        for (key, entry) in self.partitions.iter() {
            let is_waiting = entry.state.running_task().is_some() || entry.observation.waits_for == Some(Task::Verify);
            replicas.get_mut(*key).into_iter().for_each(|partition| partition.may_have_last_copy |= is_waiting);
        }
    }

    /// Returns the newest remote segment of a few of the partitions that `node` has too.
    pub fn segments_shared_with(&self, node: NodeId, image: &MetadataImage) -> Vec<Arc<RemoteSegment>> {
        let is_shared = |key: &PartitionKey| {
            image.partition(key.topic_id, key.partition).is_some_and(|partition| partition.replicas.contains(&node))
        };
        let catalogs = self.partitions.iter().filter(|(key, _)| is_shared(key)).map(|(_, entry)| entry.state.catalog());
        let newest =
            catalogs.filter_map(|catalog| catalog.segments(SegmentState::CopyFinished).max_by_key(|of| of.end));
        newest.take(SAMPLED_PARTITIONS).cloned().collect()
    }

    fn problems(&self, replicas: &Replicas, world: &World<'_>) -> Vec<Problem> {
        if self.store.is_none() {
            return replicas_without_store(world);
        }
        let now_ms = world.now.mono_ms;
        let slow = self.counters.slow_jobs(now_ms);
        let mut all: Vec<Problem> = slow.map(|(key, task, ms)| Problem::new(Cause::Slow, key, task, ms, "")).collect();
        let slow_tasks = all.iter().fold(0, |tasks, problem| tasks | problem.tasks);
        let quota_ms = self.monitor.quota_wait_ms(now_ms);
        for (key, entry) in &self.partitions {
            self.add_failures(*key, entry, replicas, world, &mut all);
            // Verifications and deletions share their workers.
            let pool = |task| if task == Task::Copy { COPY } else { VERIFY | DELETE };
            if let Some(task) = entry.observation.waits_for.filter(|task| slow_tasks & pool(*task) != 0) {
                all.push(Problem::new(Cause::Slow, *key, describe_task(task).0, 0, ""));
            }
            let Some(summary) = entry.observation.summary.as_ref().filter(|_| entry.was_leader && !entry.is_stale)
            else {
                continue;
            };
            if let Some(ms) = quota_ms.filter(|_| summary.due.segments > 0) {
                let bytes = world.config.remote_log_manager_copy_max_bytes_per_second;
                all.push(Problem { bytes, ..Problem::new(Cause::Quota, *key, COPY, ms, "") });
            }
            if let Some(missing) = &summary.missing {
                let offsets = vec![missing.start.0, missing.end.0 - 1];
                all.push(Problem { offsets, ..Problem::new(Cause::Missing, *key, READ, 0, "") });
            }
            if summary.unused.segments > 0 {
                all.push(Problem { bytes: summary.unused.bytes as i64, ..Problem::new(Cause::Unused, *key, 0, 0, "") });
            }
        }
        all.extend(replicas.untiered_remote_heads().map(|key| Problem::new(Cause::Untiered, key, READ, 0, "")));
        if !all.iter().any(|problem| fills_disk(problem.tasks)) {
            let patience_ms =
                world.config.remote_log_manager_task_interval_ms.saturating_mul(2).saturating_add(OVERDUE_MS);
            all.extend(self.partitions.iter().filter_map(|(key, entry)| {
                let ms = now_ms - entry.observation.overdue_since_ms?;
                (ms >= patience_ms).then(|| Problem::new(Cause::Overdue, *key, COPY, ms, ""))
            }));
        }
        all
    }

    fn add_failures(
        &self,
        key: PartitionKey,
        entry: &Entry,
        replicas: &Replicas,
        world: &World<'_>,
        all: &mut Vec<Problem>,
    ) {
        let now_ms = world.now.mono_ms;
        let mut add =
            |cause, tasks, ms, error: &dyn std::fmt::Display| all.push(Problem::new(cause, key, tasks, ms, error));
        let failed = self.metadata.failure_of(key).map(|failure| (now_ms - failure.since_ms, &*failure.why));
        let loading = entry.observation.loading_since_ms.map(|since_ms| (now_ms - since_ms, "it is still being read"));
        // An election makes the metadata unavailable for a moment.
        if let Some((ms, why)) =
            failed.filter(|(ms, _)| *ms >= STALLED_MS).or(loading.filter(|(ms, _)| *ms >= LOADING_MS))
        {
            add(Cause::Metadata, COPY | DELETE | if entry.is_loaded { 0 } else { READ }, ms, &why);
        }
        let pending_ms = entry.observation.pending_since_ms.map(|since_ms| now_ms - since_ms);
        if let Some(ms) = pending_ms.filter(|ms| *ms >= STALLED_MS) {
            add(Cause::Leaderless, 0, ms, &"");
        }
        for (task, trouble) in entry.state.troubles() {
            let (task, own_cause) =
                if pending_ms.is_some() { (RESTORE, read_cause(&trouble.error)) } else { describe_task(task) };
            let ms = now_ms - trouble.since_ms;
            match store_cause(&trouble.error).unwrap_or(own_cause) {
                Cause::Unavailable | Cause::WrongStore if ms < BLIP_MS => {}
                cause => add(cause, task, ms, &trouble.error),
            }
        }
        let Some(partition) = replicas.get(key) else { return };
        if let Some(failure) = self.counters.read_failures.get(&key) {
            let is_recent = now_ms - failure.last_ms < RECENT_MS;
            let is_wanted = |offset: Offset| partition.log().remote_head().contains(&offset);
            let cause = match store_cause(&failure.error) {
                Some(Cause::Unavailable) if failure.last_ms - failure.since_ms < BLIP_MS => None,
                Some(cause) => is_recent.then_some(cause),
                None => failure.offset.map_or(is_recent, is_wanted).then(|| read_cause(&failure.error)),
            };
            cause.into_iter().for_each(|cause| add(cause, READ, now_ms - failure.since_ms, &failure.error));
        }
        let is_behind = partition.followed_leader().is_some() && !partition.state().isr.contains(&world.config.node_id);
        if let Some(failure) =
            entry.restore_failure.as_ref().filter(|of| is_behind && now_ms - of.since_ms >= STALLED_MS)
        {
            add(Cause::Follower, RESTORE, now_ms - failure.since_ms, &failure.why);
        }
    }

    /// The cluster's metadata lack a deleted topic whose segments remain.
    fn topic_of<'a>(&'a self, key: PartitionKey, image: &'a MetadataImage) -> Option<&'a str> {
        let topic = image.topics.get(&key.topic_id).map(|topic| topic.name.as_str());
        topic.or_else(|| self.partitions.get(&key)?.state.catalog().topic())
    }

    pub fn conditions(&self, query: &Query, replicas: &Replicas, world: &World<'_>) -> Vec<EventKind> {
        self.events(&self.problems(replicas, world), query, replicas, world)
    }

    /// Joins the problems of each topic and cause. Those with offsets stay apart.
    fn events(&self, problems: &[Problem], query: &Query, replicas: &Replicas, world: &World<'_>) -> Vec<EventKind> {
        let mut groups: BTreeMap<(Cause, &str, Option<i32>), Vec<&Problem>> = BTreeMap::new();
        for problem in problems {
            if let Some(topic) = self.topic_of(problem.key, world.image).filter(|topic| query.has_topic(topic)) {
                let partition = problem.offsets.first().map(|_| problem.key.partition);
                groups.entry((problem.cause, topic, partition)).or_default().push(problem);
            }
        }
        let event = |((cause, topic, _), group): (&(Cause, &str, _), &Vec<&Problem>)| {
            let partitions = Vec::from_iter(group.iter().map(|of| of.key.partition).collect::<BTreeSet<i32>>());
            let oldest = group.iter().max_by_key(|problem| problem.ms).expect("no group is empty");
            EventKind::RemoteTrouble {
                cause: cause.name().to_owned(),
                topic: (*topic).to_owned(),
                count: partitions.len() as i32,
                partitions,
                tasks: group.iter().fold(0, |tasks, problem| tasks | problem.tasks),
                ms: oldest.ms,
                error: error_parts(&oldest.error),
                bytes: if *cause == Cause::Unused { group.iter().map(|of| of.bytes).sum() } else { oldest.bytes },
                offsets: oldest.offsets.clone(),
            }
        };
        let mut events: Vec<EventKind> = groups.iter().map(event).take(CONDITIONS_MAX).collect();
        events.extend((groups.len() > CONDITIONS_MAX).then_some(EventKind::ReportTruncated { has_more_groups: false }));
        events.extend(problems.iter().any(|problem| fills_disk(problem.tasks)).then(|| self.backlog(replicas, world)));
        events
    }

    /// Describes the disk that fills up first, or else the one with the least free space.
    fn backlog(&self, replicas: &Replicas, world: &World<'_>) -> EventKind {
        let (mut due, mut unknown) = (Amount::default(), 0);
        for (key, entry) in &self.partitions {
            entry.observation.summary.iter().for_each(|summary| due.add(summary.due));
            unknown += i32::from(!entry.is_loaded && replicas.contains(*key));
        }
        let dirs = replicas.dirs().measured_dirs(world.config).into_iter().map(|dir| {
            let (growth, measured_ms) = self.monitor.disks.growth(&dir.path);
            let seconds = if growth > 0.0 { (dir.free_bytes as f64 / growth) as u64 } else { u64::MAX };
            (seconds, dir.free_bytes as i64, dir.path.display().to_string(), growth.ceil() as i64, measured_ms)
        });
        let (_, free_bytes, dir, growth, measured_ms) = dirs.min().unwrap_or_default();
        let (segments, bytes) = (due.segments as i64, due.bytes as i64);
        EventKind::RemoteBacklog { segments, bytes, unknown, dir, free_bytes, growth, measured_ms }
    }

    /// Takes a sample and writes the log if that is due. Returns the time of the next sample.
    pub(super) fn poll_monitor(&mut self, replicas: &Replicas, world: &World<'_>) -> i64 {
        let now_ms = world.now.mono_ms;
        self.monitor.was_throttled |= self.steps.is_throttled();
        if now_ms < self.monitor.sample_ms {
            return self.monitor.sample_ms;
        }
        self.counters.forget(|key| self.partitions.contains_key(key), |id| world.image.topics.contains_key(id));
        if now_ms >= self.monitor.sweep_ms {
            self.monitor.sweep_ms = now_ms + CACHE_SWEEP_MS;
            self.store.iter().for_each(|store| store.drop_unused());
        }
        let summaries =
            self.partitions.values().filter(|of| of.was_leader).filter_map(|of| of.observation.summary.as_ref());
        self.monitor.sample_quota(summaries.map(|summary| summary.due.bytes).sum(), now_ms);
        let problems = self.problems(replicas, world);
        self.monitor.count(&problems);
        match self.monitor.stuck_replicas {
            0 => self.monitor.disks = DiskSamples::default(),
            _ => self.monitor.disks.add(replicas.dirs().measured_dirs(world.config), now_ms),
        }
        let events = self.events(&problems, &Query::default(), replicas, world);
        self.monitor.log(log_lines(world.config.node_id.0, &events), now_ms);
        self.monitor.sample_ms = now_ms + SAMPLE_MS;
        self.monitor.sample_ms
    }

    /// The causes that the page's overview shows.
    pub fn alarming_causes(&self, replicas: &Replicas, world: &World<'_>) -> Vec<String> {
        let causes: BTreeSet<Cause> = self.problems(replicas, world).iter().map(|problem| problem.cause).collect();
        causes.into_iter().filter(|cause| *cause != Cause::Unused).map(|cause| cause.name().to_owned()).collect()
    }

    /// Describes the tiered partitions that this broker leads.
    pub fn led_partitions(&self, replicas: &Replicas) -> impl Iterator<Item = TieredLoad> {
        self.partitions.iter().filter_map(|(key, entry)| {
            let partition = replicas.get(*key).filter(|of| of.is_leader() && of.log().config().is_tiered)?;
            let remote = entry.observation.summary.as_ref().map(|summary| RemoteLoad {
                segments: summary.remote.segments as i64,
                bytes: summary.remote.bytes as i64,
                uncopied_bytes: summary.uncopied.bytes as i64,
                unused_bytes: summary.unused.bytes as i64,
            });
            let (local_start, local_bytes) = (partition.log().local_start().0, partition.log().size_bytes() as i64);
            Some(TieredLoad { topic: entry.topic.clone(), partition: key.partition, local_start, local_bytes, remote })
        })
    }

    /// Returns `None` on a broker without tiered storage.
    pub fn status(&self, replicas: &Replicas) -> Option<TieringStatus> {
        let store = self.store.as_ref()?.counts();
        let mut topics: BTreeMap<String, TieredTopicStatus> = BTreeMap::new();
        for (key, entry) in &self.partitions {
            let Some(partition) = replicas.get(*key).filter(|of| of.log().config().is_tiered) else { continue };
            let topic = topics.entry(entry.topic.clone()).or_insert_with(|| TieredTopicStatus {
                traffic: self.counters.topics.get(&key.topic_id).copied().unwrap_or_default(),
                local_bytes: 0,
                led: Some(LedSegments::default()),
            });
            topic.local_bytes += partition.log().size_bytes();
            match (&mut topic.led, &entry.observation.summary) {
                _ if !partition.is_leader() => {}
                (Some(led), Some(summary)) => {
                    led.remote.add(summary.remote);
                    led.uncopied.add(summary.uncopied);
                    led.to_delete.add(summary.to_delete);
                    led.unused.add(summary.unused);
                    led.listed += entry.state.catalog().len() as u64;
                }
                (led, _) => *led = None,
            }
        }
        let causes = Cause::ALL.into_iter().filter(|(cause, _)| *cause != Cause::NoStore);
        Some(TieringStatus {
            traffic: self.counters.total,
            topics,
            store,
            waiting_reads: self.reads.waiting_fetches(),
            read_ms: self.counters.read_ms.clone(),
            problems: causes
                .map(|(cause, name)| (name, self.monitor.problems.get(&cause).copied().unwrap_or(0)))
                .collect(),
            stuck_replicas: self.monitor.stuck_replicas,
        })
    }
}

impl Monitor {
    fn sample_quota(&mut self, due_bytes: u64, now_ms: i64) {
        if !std::mem::take(&mut self.was_throttled) || due_bytes == 0 {
            return self.backlogs.clear();
        }
        if self.backlogs.is_empty() {
            self.throttled_since_ms = now_ms;
        } else if self.backlogs.len() == QUOTA_SAMPLES {
            self.backlogs.pop_front();
        }
        self.backlogs.push_back(due_bytes);
    }

    /// The time for which copies have waited for the quota, if their backlog does not shrink.
    fn quota_wait_ms(&self, now_ms: i64) -> Option<i64> {
        let is_behind = self.backlogs.len() == QUOTA_SAMPLES && self.backlogs.back() >= self.backlogs.front();
        is_behind.then_some(now_ms - self.throttled_since_ms)
    }

    fn count(&mut self, problems: &[Problem]) {
        let replicas: BTreeSet<_> = problems.iter().map(|problem| (problem.cause, problem.key)).collect();
        self.problems.clear();
        replicas.into_iter().for_each(|(cause, _)| *self.problems.entry(cause).or_default() += 1);
        let stuck = problems.iter().filter(|problem| fills_disk(problem.tasks));
        self.stuck_replicas = stuck.map(|problem| problem.key).collect::<BTreeSet<_>>().len();
    }

    /// Logs each cause once a minute. Unused segments can stay for good, so they are logged once.
    fn log(&mut self, lines: Vec<(Cause, String)>, now_ms: i64) {
        for (cause, _) in self.logged.extract_if(.., |cause, _| lines.iter().all(|(other, _)| other != cause)) {
            tracing::info!(cause = cause.name(), "a problem of tiered storage has ended");
        }
        for (cause, line) in lines {
            match (cause, self.logged.get(&cause)) {
                (Cause::Unused, Some(_)) => continue,
                (_, Some(logged_ms)) if now_ms - logged_ms < LOG_AGAIN_MS => continue,
                (Cause::Unused | Cause::Slow | Cause::Quota | Cause::Overdue, _) => {
                    tracing::warn!(cause = cause.name(), "{line}");
                }
                _ => tracing::error!(cause = cause.name(), "{line}"),
            }
            self.logged.insert(cause, now_ms);
        }
    }
}
