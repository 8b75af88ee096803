//! Keeps the producer ids of all replicas within the node's memory. Ids expire only after `producer.id.expiration.ms`, and a
//! short-lived client takes a new one for each run.
//!
//! When the ledger is nearly full, leaders and followers forget the producers that have been idle longest: a worker moves them to a
//! file, from which a leader recalls one before it judges its batch (`storage/src/producers`). If that is too slow, new producers
//! wait in the partitions that take the most memory. They are refused only after that wait.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use protocol::PartitionKey;
use protocol::records::BatchHeader;
use protocol::time::Now;
use storage::{Log, StorageError};

use crate::effect::{Job, ProducerWork};
use crate::memory::{Memory, Use};
use crate::replicas::upkeep::expiry_clock::ExpiryClock;
use crate::replicas::{LogDirs, Outcome, ReplicaTable, Task, World};

/// A count visits every replica, so it is rare while the producers take less than [`FEW_BYTES`], and frequent while some wait for room.
const RARE_COUNT_MS: i64 = 4_000;
const COUNT_MS: i64 = 1_000;
const FREQUENT_COUNT_MS: i64 = 100;
const FEW_BYTES: usize = 1 << 20;
/// Less than this is not worth a new file.
const FORGOTTEN_BYTES_MIN: usize = 64 << 10;
/// A request is held for no longer than this.
const SLOWED_MS: i64 = 2_000;
/// A directory that has failed to take a file gets the next one after this time.
const RETRY_MS: i64 = 5_000;
/// The recalls that may wait for the disks.
const RECALLS_MAX: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct ProducerMemory {
    /// The memory of all replicas' producers at the last count.
    bytes: usize,
    count_ms: i64,
    /// A partition may run out of room before the next count.
    is_tight: bool,
    /// The partitions in which a new producer waits for room, each with the end of that wait.
    slowed: BTreeMap<PartitionKey, i64>,
    recalls: BTreeSet<(PartitionKey, i64)>,
    /// The directories that take no new file before these times. One that is writing a file has `i64::MAX`.
    busy_dirs: BTreeMap<usize, i64>,
}

impl ProducerMemory {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_tight { self.count_ms } else { i64::MAX }
    }

    /// Whether a batch has to wait for a recall or for room.
    #[inline]
    pub fn delays(&self, log: &Log, batch: &[u8], memory: &Memory) -> bool {
        (log.producers().has_forgotten() && producer_of(batch).is_some_and(|id| log.producers().needs_recall(id)))
            || self.refuses(log, batch, memory)
    }

    /// Whether the batch is a new producer's, for which the log has no room.
    // DIFFERS: Kafka keeps any number of producer ids on its heap (KIP-936 proposes a quota). Zwirn moves idle ones to the disk when its memory
    // is nearly full. A partition that still has no room refuses new ones with KAFKA_STORAGE_ERROR, which all clients retry.
    #[inline]
    pub fn refuses(&self, log: &Log, batch: &[u8], memory: &Memory) -> bool {
        self.is_tight && (fullness(log, memory) >= 100 || !self.has_room(log, memory)) && is_of_new_producer(batch, log)
    }

    fn has_room(&self, log: &Log, memory: &Memory) -> bool {
        memory.room(Use::Producers, self.bytes, log.producer_bytes()) > 0
    }

    /// Whether a delayed batch for this partition should go on waiting.
    pub fn is_awaited(&self, key: PartitionKey) -> bool {
        self.slowed.contains_key(&key) || self.recalls.range((key, i64::MIN)..=(key, i64::MAX)).next().is_some()
    }

    /// Starts the work that the delayed ones among these batches wait for.
    pub(in crate::replicas) fn prepare_for<'a>(
        &mut self,
        batches: impl Iterator<Item = (PartitionKey, &'a [u8])>,
        table: &ReplicaTable,
        dirs: &LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let mut works = BTreeMap::new();
        for (key, batch) in batches {
            let Some(replica) = table.get(key).filter(|replica| replica.partition.is_leader()) else { continue };
            let log = replica.partition.log();
            if self.refuses(log, batch, world.memory) && !self.has_room(log, world.memory) {
                self.slowed.insert(key, world.now.mono_ms + SLOWED_MS);
                self.count_ms = self.count_ms.min(world.now.mono_ms + FREQUENT_COUNT_MS);
            }
            if let Some(recall) = producer_of(batch).and_then(|id| log.producers().begin_recall(id))
                && self.recalls.len() < RECALLS_MAX
                && self.recalls.insert((key, recall.id()))
            {
                work_in(&mut works, replica.dir(), dirs).recalls.push((key, recall));
            }
        }
        run(works, outcomes);
    }

    #[inline]
    pub(in crate::replicas) fn poll(
        &mut self,
        table: &mut ReplicaTable,
        dirs: &LogDirs,
        clock: &ExpiryClock,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        if world.now.mono_ms < self.count_ms {
            return;
        }
        self.count(table, world);
        if !self.slowed.is_empty() || (world.memory.surplus() > 0 && self.bytes >= FORGOTTEN_BYTES_MIN) {
            let transaction_ms_max = world.config.transaction_max_timeout_ms;
            for replica in table.values_mut() {
                replica
                    .partition
                    .log_mut()
                    .shrink_producers(transaction_ms_max, clock.now_for(transaction_ms_max, world.now));
            }
            self.count(table, world);
            self.forget(table, dirs, outcomes, world);
        }
    }

    #[cold]
    fn count(&mut self, table: &ReplicaTable, World { memory, now, .. }: &World<'_>) {
        let mut fullest = 0;
        self.bytes = 0;
        for partition in table.partitions() {
            self.bytes += partition.log().producer_bytes() + partition.log().held_snapshot_bytes();
            fullest = fullest.max(fullness(partition.log(), memory));
        }
        memory.set(Use::Producers, self.bytes);
        self.is_tight = fullest >= 50 || self.bytes >= memory.limit(Use::Producers) / 2;
        let mut slowed = std::mem::take(&mut self.slowed);
        slowed.retain(|key, until_ms| {
            now.mono_ms < *until_ms && table.log(*key).is_some_and(|log| !self.has_room(&log, memory))
        });
        let interval_ms = match self.bytes {
            _ if !slowed.is_empty() => FREQUENT_COUNT_MS,
            FEW_BYTES.. => COUNT_MS,
            _ => RARE_COUNT_MS,
        };
        (self.slowed, self.count_ms) = (slowed, now.mono_ms + interval_ms);
    }

    /// Forgets the ledger's surplus, and at least a quarter of the idle producers, because each new file repeats the previous one.
    #[cold]
    fn forget(&mut self, table: &ReplicaTable, dirs: &LogDirs, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        self.busy_dirs.retain(|_, until_ms| world.now.mono_ms < *until_ms);
        let replicas = || table.iter().filter(|(_, replica)| !self.busy_dirs.contains_key(&replica.dir()));
        let (mut by_age, mut forgotten_count) = (BTreeMap::<i64, usize>::new(), 0);
        for (_, replica) in replicas().filter(|(_, replica)| replica.partition.log().may_forget_producers()) {
            let producers = replica.partition.log().producers();
            producers.idle_blocks().for_each(|(since_ms, bytes)| *by_age.entry(since_ms).or_default() += bytes);
            forgotten_count += producers.forgotten_count();
        }
        // Unless producers wait, a file is repeated only for a gain of about a fortieth of its size.
        let (idle, surplus) = (by_age.values().sum::<usize>(), world.memory.surplus());
        let is_worthwhile = !self.slowed.is_empty() || (surplus > 0 && idle >= forgotten_count / 4);
        if !is_worthwhile || idle < FORGOTTEN_BYTES_MIN {
            return;
        }
        let mut left = surplus.clamp(idle / 4, idle);
        let idle_ms = by_age.into_iter().find_map(|(since_ms, bytes)| {
            left = left.saturating_sub(bytes);
            (left == 0).then_some(since_ms)
        });
        let mut works = BTreeMap::new();
        for (key, replica) in replicas() {
            let log = replica.partition.log();
            if let Some(forgetting) = idle_ms.and_then(|idle_ms| log.begin_forgetting(idle_ms)) {
                work_in(&mut works, replica.dir(), dirs).forgettings.push((*key, forgetting));
            }
        }
        self.busy_dirs.extend(works.keys().map(|dir| (*dir, i64::MAX)));
        run(works, outcomes);
    }

    /// Returns the failures of the logs that cannot recall a producer.
    pub(in crate::replicas) fn on_work_done(
        &mut self,
        dir: usize,
        ProducerWork { root, recalls, forgettings, .. }: ProducerWork,
        result: io::Result<()>,
        table: &mut ReplicaTable,
        now: Now,
    ) -> Vec<StorageError> {
        if let Err(error) = &result {
            tracing::warn!(dir = %root.display(), %error, "idle producers cannot be moved to the disk");
        }
        if !forgettings.is_empty() {
            self.busy_dirs.insert(dir, now.mono_ms + if result.is_ok() { 0 } else { RETRY_MS });
            self.count_ms = now.mono_ms;
        }
        let mut failures = Vec::new();
        // After a failure, the logs that were written keep their old file too, or the disk would hold both.
        for (key, work) in forgettings.into_iter().filter(|_| result.is_ok()) {
            failures.extend(table.partition_mut(key).and_then(|p| p.log_mut().finish_forgetting(work).err()));
        }
        for (key, recall) in recalls {
            self.recalls.remove(&(key, recall.id()));
            failures.extend(table.partition_mut(key).and_then(|p| p.log_mut().finish_recall(recall).err()));
        }
        failures
    }
}

fn work_in<'a>(works: &'a mut BTreeMap<usize, ProducerWork>, dir: usize, dirs: &LogDirs) -> &'a mut ProducerWork {
    works.entry(dir).or_insert_with(|| ProducerWork {
        disk: dirs.disk().clone(),
        root: dirs[dir].path.clone(),
        recalls: Vec::new(),
        forgettings: Vec::new(),
    })
}

fn run(works: BTreeMap<usize, ProducerWork>, outcomes: &mut Vec<Outcome>) {
    let run = |(dir, work)| Outcome::Run(Task::Producers(dir), Job::Producers(Box::new(work)));
    outcomes.extend(works.into_iter().map(run));
}

/// The percentage that a log has of the most producers that it may know, in memory and on disk. A start, a truncation and a repair
/// load all of them, and an upload to remote storage also holds their snapshot.
fn fullness(log: &Log, memory: &Memory) -> usize {
    let uploaded = if log.config().is_tiered { log.producers().snapshot_len() as usize } else { 0 };
    (log.producers().idle_bytes() + uploaded) / (memory.budget().total() / 400)
}

fn producer_of(batch: &[u8]) -> Option<i64> {
    BatchHeader::parse(batch).ok().filter(BatchHeader::has_producer_id).map(|header| header.producer_id)
}

/// Whether the log could accept a later batch of this producer before it, as far as its memory knows.
pub(crate) fn is_of_new_producer(batch: &[u8], log: &Log) -> bool {
    producer_of(batch).is_some_and(|id| log.producers().get(id).is_none() || log.producers().needs_recall(id))
}
