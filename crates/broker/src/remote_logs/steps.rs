//! Asks the tiered partitions for their steps and carries them out. It shares the workers and the copy quota among them.

use std::collections::{BTreeSet, VecDeque};

use metadata::config::{NodeConfig, TopicConfig};
use protocol::PartitionKey;
use protocol::time::Now;
use protocol::wire::Uuid;
use remote::{ErrorKind, StoreError};
use storage::{Log, StorageError};
use tiering::{Context, Duty, Job, JobResult, Limits, PlantedFaults, Policy, Replica, RetryPolicy, Step, Task};

use super::metadata_topic::MetadataTopic;
use super::{Entry, JobOf, Outcome, Partitions, status, tracked_topic};
use crate::memory::MemoryBudget;
use crate::rate::{Rate, Window};
use crate::replicas::Replicas;
use crate::world::World;

/// These task intervals are ten minutes by default.
const GRACE_INTERVALS: i64 = 20;
/// One turn visits this many partitions.
const VISITS_MAX: usize = 32;
/// A visit ends after this many steps, and the partition queues up again.
const STEPS_MAX: usize = 16;
/// An upload holds about two parts of an object in memory.
const COPY_BYTES: usize = 16 << 20;
/// The broker remembers this many deleted topics.
const DELETED_TOPICS_MAX: usize = 10_000;

/// The other parts that a step uses.
pub(super) struct Parts<'a> {
    pub partitions: &'a mut Partitions,
    pub metadata: &'a mut MetadataTopic,
    pub replicas: &'a mut Replicas,
    pub outcomes: &'a mut Vec<Outcome>,
}

/// The workers for copies, or those for verifications and deletions.
#[derive(Default)]
struct Pool {
    users: BTreeSet<PartitionKey>,
    waiting: VecDeque<PartitionKey>,
    /// It has the same keys.
    waiting_keys: BTreeSet<PartitionKey>,
}

impl Pool {
    /// Partitions get the free workers in the order in which they have asked.
    fn admits(&self, key: PartitionKey, size: usize) -> bool {
        let free = size.saturating_sub(self.users.len());
        self.waiting.len() < free || self.waiting.iter().take(free).any(|waiting| *waiting == key)
    }

    fn update(&mut self, key: PartitionKey, is_using: bool, is_waiting: bool) {
        _ = if is_using { self.users.insert(key) } else { self.users.remove(&key) };
        if is_waiting && self.waiting_keys.insert(key) {
            self.waiting.push_back(key);
        } else if !is_waiting && self.waiting_keys.remove(&key) {
            let at = self.waiting.iter().position(|waiting| *waiting == key).expect("both have the same keys");
            self.waiting.remove(at);
        }
    }

    fn next_users(&self, size: usize) -> impl Iterator<Item = PartitionKey> {
        self.waiting.iter().take(size.saturating_sub(self.users.len())).copied()
    }
}

pub(super) struct Steps {
    /// The partitions to visit.
    ready: BTreeSet<PartitionKey>,
    /// The last visited partition. The next turn continues behind it.
    cursor: PartitionKey,
    retries: BTreeSet<(i64, PartitionKey)>,
    round_ms: i64,
    /// An active segment is rolled for local retention only at `log.retention.check.interval.ms`, or old timestamps would roll each batch.
    retention_ms: i64,
    may_roll: BTreeSet<PartitionKey>,
    copiers: Pool,
    maintainers: Pool,
    quota: Rate,
    throttled_until_ms: Option<i64>,
    /// Only the deletion of a topic lets its objects go. An id that the metadata merely lack may be that of a new or a lost topic.
    deleted_topics: BTreeSet<Uuid>,
    /// The same topics, oldest first.
    deletion_order: VecDeque<Uuid>,
    /// A deleted partition's leader goes first. The leader of its metadata looks for what remains at these times.
    sweeps: VecDeque<(i64, PartitionKey)>,
    planted: PlantedFaults,
    rng: fastrand::Rng,
}

impl Steps {
    pub fn new(config: &NodeConfig, rng: fastrand::Rng, planted: PlantedFaults, now: Now) -> Steps {
        let (samples, seconds) =
            (config.remote_log_manager_copy_quota_window_num, config.remote_log_manager_copy_quota_window_size_seconds);
        Steps {
            ready: BTreeSet::new(),
            cursor: PartitionKey::default(),
            retries: BTreeSet::new(),
            round_ms: now.mono_ms,
            retention_ms: now.mono_ms.saturating_add(config.log_initial_task_delay_ms),
            may_roll: BTreeSet::new(),
            copiers: Pool::default(),
            maintainers: Pool::default(),
            quota: Rate::over_elapsed(Window::new(samples, seconds)),
            throttled_until_ms: None,
            deleted_topics: BTreeSet::new(),
            deletion_order: VecDeque::new(),
            sweeps: VecDeque::new(),
            planted,
            rng,
        }
    }

    pub fn is_throttled(&self) -> bool {
        self.throttled_until_ms.is_some()
    }

    pub fn wake(&mut self, key: PartitionKey) {
        self.ready.insert(key);
    }

    pub fn on_topic_deleted(&mut self, key: PartitionKey, world: &World<'_>) {
        self.deletion_order.extend(self.deleted_topics.insert(key.topic_id).then_some(key.topic_id));
        if let Some(oldest) = self.deletion_order.pop_front_if(|_| self.deleted_topics.len() > DELETED_TOPICS_MAX) {
            self.deleted_topics.remove(&oldest);
        }
        self.sweep_later(key, world);
    }

    fn sweep_later(&mut self, key: PartitionKey, world: &World<'_>) {
        self.sweeps
            .push_back((world.now.mono_ms.saturating_add(world.config.remote_log_manager_task_interval_ms), key));
    }

    pub fn next_deadline(&self) -> i64 {
        let timers = [
            self.retries.first().map(|retry| retry.0),
            self.sweeps.front().map(|sweep| sweep.0),
            self.throttled_until_ms,
        ];
        let at_ms = timers.into_iter().flatten().fold(self.round_ms.min(self.retention_ms), i64::min);
        if self.ready.is_empty() { at_ms } else { i64::MIN }
    }

    pub fn poll(&mut self, parts: &mut Parts<'_>, world: &World<'_>) {
        let (config, now_ms) = (world.config, world.now.mono_ms);
        if self.round_ms <= now_ms {
            self.round_ms = now_ms.saturating_add(config.remote_log_manager_task_interval_ms);
            parts.metadata.refresh_all();
            self.ready.extend(parts.partitions.keys());
        }
        if self.retention_ms <= now_ms {
            self.retention_ms = now_ms.saturating_add(config.log_retention_check_interval_ms);
            self.may_roll = parts.partitions.keys().copied().collect();
            self.ready.extend(parts.partitions.keys());
        }
        while let Some((_, key)) = self.sweeps.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            parts.metadata.sweep(key);
        }
        let due = self.retries.extract_if(..(now_ms + 1, PartitionKey::default()), |_| true);
        self.ready.extend(due.map(|(_, key)| key));
        self.throttled_until_ms.take_if(|until_ms| *until_ms <= now_ms);
        for _ in 0..VISITS_MAX {
            self.wake_next_users(world);
            let later = self.ready.range(self.cursor..).find(|key| **key != self.cursor);
            let Some(key) = later.or(self.ready.first()).copied() else { break };
            self.ready.remove(&key);
            self.cursor = key;
            self.visit(key, parts, world);
        }
    }

    fn wake_next_users(&mut self, world: &World<'_>) {
        let copiers = self.copiers(world);
        self.ready.extend(self.copiers.next_users(copiers));
        self.ready
            .extend(self.maintainers.next_users(world.config.remote_log_manager_expiration_thread_pool_size as usize));
    }

    /// The number of copies that may run now.
    fn copiers(&mut self, world: &World<'_>) -> usize {
        let (config, now_ms) = (world.config, world.now.mono_ms);
        let wait_ms = self.quota.wait_ms(config.remote_log_manager_copy_max_bytes_per_second as f64, now_ms);
        if wait_ms > 0 {
            self.throttled_until_ms = Some(now_ms + wait_ms.min(1_000));
            return 0;
        }
        (config.remote_log_manager_copier_thread_pool_size as usize)
            .min(MemoryBudget::of(config).buffer() / COPY_BYTES)
            .max(1)
    }

    fn context(&mut self, key: PartitionKey, world: &World<'_>) -> Context<'_> {
        let (config, now, copiers) = (world.config, world.now, self.copiers(world));
        let heard_ms = world.broker.map_or(i64::MIN, |broker| broker.heard_ms);
        Context {
            broker: config.node_id,
            now,
            may_delete: heard_ms >= now.mono_ms - config.broker_session_timeout_ms && !world.image.is_restoring(),
            may_copy: self.copiers.admits(key, copiers),
            may_maintain: self.maintainers.admits(key, config.remote_log_manager_expiration_thread_pool_size as usize),
            may_roll: self.may_roll.contains(&key),
            custom_bytes_max: config.remote_log_metadata_custom_metadata_max_bytes as usize,
            retry: RetryPolicy {
                backoff_ms: config.remote_log_manager_task_retry_backoff_ms,
                backoff_max_ms: config.remote_log_manager_task_retry_backoff_max_ms,
                jitter: config.remote_log_manager_task_retry_jitter,
            },
            grace_ms: grace_ms(config),
            leader_wait_ms: config.remote_log_manager_task_interval_ms.saturating_mul(2),
            planted: self.planted,
            rng: &mut self.rng,
        }
    }

    fn duty<'a>(&self, key: PartitionKey, is_janitor: bool, replicas: &'a mut Replicas, world: &World<'_>) -> Duty<'a> {
        let retention_now_ms = replicas.retention_now(key, world.now).wall_ms;
        match replicas.partition_and_config(key).map(|(partition, config)| (&*partition, config)) {
            _ if is_janitor => Duty::TopicDeleted,
            Some((partition, config)) if partition.log().config().is_tiered => Duty::Replica(Replica {
                topic: &partition.topic,
                log: partition.log(),
                is_leader: partition.is_leader(),
                has_heard_leader: partition.leader_high_watermark().is_known(),
                leader_log_start: partition.leader_log_start(),
                pending_epoch: partition.is_leader_pending().then(|| partition.leader_epoch()),
                high_watermark: partition.high_watermark(),
                last_stable_offset: partition.last_stable_offset(),
                policy: policy(config, partition.log()),
                retention_now_ms,
            }),
            // The log's own setting is off while its retention is paused.
            Some((partition, config)) if config.remote_log_delete_on_disable && partition.is_leader() => {
                if config.cleanup_policy.delete && !partition.log().config().delete { Duty::None } else { Duty::Purge }
            }
            _ => Duty::None,
        }
    }

    /// Whether this broker deletes the objects of a partition whose topic is gone.
    fn is_janitor(&self, key: PartitionKey, entry: &Entry, metadata: &MetadataTopic, world: &World<'_>) -> bool {
        let is_deleted = self.deleted_topics.contains(&key.topic_id) || entry.state.catalog().is_partition_deleted();
        is_deleted
            && !world.image.topics.contains_key(&key.topic_id)
            && (entry.was_leader || (entry.is_orphan && metadata.leads_for(key)))
    }

    fn visit(&mut self, key: PartitionKey, parts: &mut Parts<'_>, world: &World<'_>) {
        let is_pending = parts.replicas.get(key).is_some_and(|partition| partition.is_leader_pending());
        if is_pending && parts.metadata.is_absent(parts.replicas) {
            parts.replicas.begin_leading(key, None, world);
        }
        let mut waits_for = None;
        for count in 1..=STEPS_MAX {
            let Some(entry) = parts.partitions.get_mut(&key).filter(|entry| entry.is_current()) else {
                break;
            };
            let is_janitor = self.is_janitor(key, entry, parts.metadata, world);
            let duty = self.duty(key, is_janitor, parts.replicas, world);
            match entry.state.next_step(key, &duty, &mut self.context(key, world)) {
                Some(Step::Wait(task)) => waits_for = Some(task),
                Some(step) => {
                    self.carry_out(key, step, parts, world);
                    self.ready.extend((count == STEPS_MAX).then_some(key));
                    continue;
                }
                None => {}
            }
            break;
        }
        self.end_visit(key, waits_for, parts, world);
    }

    fn end_visit(&mut self, key: PartitionKey, waits_for: Option<Task>, parts: &mut Parts<'_>, world: &World<'_>) {
        let running = parts.partitions.get(&key).and_then(|entry| entry.state.running_task());
        let [uses_copier, wants_copier] = [running, waits_for].map(|task| task == Some(Task::Copy));
        self.copiers.update(key, uses_copier, wants_copier);
        self.maintainers.update(key, running.is_some() && !uses_copier, waits_for.is_some() && !wants_copier);
        if running.is_none() {
            self.may_roll.remove(&key);
        }
        let Some(entry) = parts.partitions.get_mut(&key) else { return };
        self.retries.extend(entry.state.next_retry_ms(world.now).map(|at_ms| (at_ms, key)));
        let duty = self.duty(key, false, parts.replicas, world);
        status::observe(entry, &duty, waits_for, world);
        if let Some(partition) = parts.replicas.get_mut(key) {
            let copied_end = entry.is_loaded.then(|| entry.state.remote().copied_end(partition.log()));
            partition.set_copied_end(copied_end);
            partition.may_have_last_copy = entry.state.may_have_last_copy(partition.log());
        }
        let (is_janitor, catalog) = (self.is_janitor(key, entry, parts.metadata, world), entry.state.catalog());
        let may_have_work = (is_janitor || entry.is_orphan) && !entry.is_loaded || (is_janitor && !catalog.is_empty());
        if tracked_topic(key, world).is_some() || may_have_work || !entry.state.is_finished() {
            return;
        }
        if let Some(topic) = catalog
            .topic()
            .filter(|_| entry.is_orphan && !is_janitor && !world.image.topics.contains_key(&key.topic_id))
        {
            let (topic_id, partition, segments) = (key.topic_id, key.partition, catalog.len());
            tracing::warn!(topic, %topic_id, partition, segments, "remote segments are kept, because the cluster lacks their topic but no broker has recorded its deletion; if you have deleted the topic, remove its folder TOPIC-TOPIC_ID from the store");
        }
        // A sweep that the deletion has overtaken has seen only a part of the records, and a sweep passes over a replica that still has a job.
        let was_replica = !entry.is_orphan && self.deleted_topics.contains(&key.topic_id);
        if (entry.is_orphan && entry.has_deleted) || (was_replica && !catalog.is_empty()) {
            self.sweep_later(key, world);
        }
        parts.partitions.remove(&key);
        parts.metadata.leave(key);
    }

    fn carry_out(&mut self, key: PartitionKey, step: Step, parts: &mut Parts<'_>, world: &World<'_>) {
        let now = world.now;
        let mut change =
            |change: &dyn Fn(&mut Log) -> Result<(), StorageError>| parts.replicas.change_log(key, change, world);
        match step {
            Step::Run(job) => {
                if let Job::Upload(segment, _) = &job {
                    let (topic, first_offset, last_offset) = (&segment.topic, segment.start.0, segment.end.0 - 1);
                    tracing::info!(topic, partition = key.partition, first_offset, last_offset, id = %segment.id, "the broker uploads a segment");
                    self.quota.record(f64::from(segment.size), now.mono_ms);
                }
                parts.outcomes.push(Outcome::Run(JobOf::Step(key), job));
            }
            Step::Publish(records) => parts.metadata.publish(key, &records, world),
            Step::Wait(_) => {}
            Step::MoveStart(offset) => {
                change(&|log| {
                    tracing::info!(dir = %log.dir().display(), log_start = offset.0, "remote records have expired");
                    log.expire_remote_head(offset)
                });
                parts.replicas.follow_log_start(key, world);
            }
            Step::AdoptEpochs { epochs, end } => change(&|log| {
                tracing::warn!(dir = %log.dir().display(), end = end.0, "the log takes its lost or damaged leader epochs from the remote segments");
                log.adopt_remote_epochs(&epochs, end)
            }),
            Step::ConfirmHistory => change(&|log| {
                log.confirm_history();
                Ok(())
            }),
            Step::Reclaim(from) => change(&|log| {
                log.reclaim_remote_head(from);
                Ok(())
            }),
            Step::Offload(end) => change(&|log| {
                tracing::info!(dir = %log.dir().display(), local_start = end.0, "local segments are deleted, because remote storage has them");
                log.offload(end, now)
            }),
            Step::Roll => {
                self.may_roll.remove(&key);
                change(&|log| log.roll(log.end_offset(), now))
            }
            Step::KeepSnapshot(offset, bytes) => {
                if let Some(partition) = parts.replicas.get_mut(key) {
                    partition.log_mut().keep_snapshot(offset, bytes);
                }
            }
            Step::ReportLostSnapshot(offset, error) => change(&|log| {
                tracing::warn!(dir = %log.dir().display(), offset = offset.0, %error, "the producer snapshot at the new local start is lost, so this replica may accept the retries of earlier producers");
                Ok(())
            }),
            Step::Lead(remote) => {
                if let Some((state, partition)) = remote.as_ref().zip(parts.replicas.get(key)) {
                    tracing::warn!(
                        topic = partition.topic,
                        partition = key.partition,
                        offset = state.end.0,
                        "the new leader has lost its log or a part of it, and continues behind remote storage"
                    );
                }
                parts.replicas.begin_leading(key, remote, world);
            }
            Step::CheckSegment(offset) => change(&|log| {
                if !log.forget_missing_segments() {
                    log.note_damage(offset, "cannot be copied to remote storage");
                }
                Ok(())
            }),
        }
    }

    pub fn on_job_done(&mut self, key: PartitionKey, result: JobResult, parts: &mut Parts<'_>, world: &World<'_>) {
        let entry = parts.partitions.get_mut(&key).expect("a partition stays while its job runs");
        let is_janitor = self.is_janitor(key, entry, parts.metadata, world);
        entry.has_deleted |= is_janitor;
        // A replacement usually ends the trouble before the monitor's next sample.
        if let JobResult::Status(Err(error @ StoreError { kind: ErrorKind::Damaged | ErrorKind::NotFound, .. })) =
            &result
            && entry.state.running_task() == Some(Task::Verify)
            && entry.state.troubles().all(|(task, _)| task != Task::Verify)
        {
            tracing::warn!(topic = entry.topic, partition = key.partition, %error, "a remote copy is missing or damaged, and has to be replaced; check the store");
        }
        let duty = self.duty(key, is_janitor, parts.replicas, world);
        for step in entry.state.on_job_done(result, &duty, &mut self.context(key, world)) {
            self.carry_out(key, step, parts, world);
        }
        self.wake(key);
    }
}

/// See [`Context::grace_ms`].
pub(super) fn grace_ms(config: &NodeConfig) -> i64 {
    config.remote_log_manager_task_interval_ms.saturating_mul(GRACE_INTERVALS)
}

fn policy(config: &TopicConfig, log: &Log) -> Policy {
    let or = |value: i64, unset: i64, default: i64| if value == unset { default } else { value };
    let local_ms = or(config.local_retention_ms, -2, config.retention_ms);
    let local_bytes = or(config.local_retention_bytes, -2, config.retention_bytes);
    let total = Limits::of(config.retention_ms, config.retention_bytes);
    Policy {
        copies: !config.remote_log_copy_disable && !config.cleanup_policy.compact,
        total: if log.config().delete { total } else { Limits::default() },
        local: Limits::of(local_ms, local_bytes),
        copy_lag: Limits::of(
            or(config.remote_copy_lag_ms, -1, local_ms),
            or(config.remote_copy_lag_bytes, -1, local_bytes),
        ),
    }
}
