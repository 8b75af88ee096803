//! The broker's ledger of quarantined records, and the rules that delete its entries (docs/repair.md).
//!
//! The directories are listed once, at the start. After that the node's thread only looks at memory; workers read and
//! delete the files.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use chronicle::quarantine::{EntryInfo, PAGE_BYTES};
use locks::ReadGuard;
use metadata::MetadataDelta;
use protocol::PartitionKey;
use protocol::wire::Uuid;
use raft::METADATA_TOPIC;
use storage::disposal::{self, Deletion};
use storage::quarantine::{self, Entry, Reason};
use storage::{Log, ReadWork, StrayLog};

use crate::effect::Job;
use crate::gateway::ReplyTo;
use crate::replicas::{Outcome, Replicas, Task, World};
use crate::settings;
use crate::status::QuarantineStatus;

/// This limit per log directory bounds the ledger's memory and the time of its upkeep.
const ENTRIES_MAX: usize = 10_000;
/// Files are deleted in the background, so free space lags behind an eviction. The next eviction waits this long.
const RECLAIM_PAUSE_MS: i64 = 2_000;

/// Invariant: no entry belongs to the metadata log.
#[derive(Default)]
pub(in crate::replicas) struct Ledger {
    /// Each entry by its id, with the index of its log directory.
    entries: BTreeMap<i64, (usize, Entry)>,
    evictions: BTreeMap<Reason, u64>,
    /// The earliest time at which each directory may evict for free space again.
    reclaim_ms: BTreeMap<usize, i64>,
    /// A worker moves a log's kept segments here. It reads them in full, so only one runs at a time.
    is_moving_segments: bool,
    /// A directory could not be listed at the start.
    has_unlisted_directory: bool,
    /// The topics that have a stray log here. An adoption can bring them back, so their entries stay. A zero stands for a log
    /// whose topic is unknown, and keeps all entries.
    pub stray_topics: BTreeSet<Uuid>,
}

impl Ledger {
    pub fn check(&self) {
        assert!(
            self.entries.values().all(|(_, entry)| entry.topic != METADATA_TOPIC),
            "the ledger has only partitions"
        );
    }
}

/// The order of the fields is the order of eviction.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionCandidate {
    /// The entry would still be in the log by this broker's retention. Or the replica is still catching up, so the entry may
    /// hold records that it will never get back.
    is_protected: bool,
    is_serious: bool,
    /// No log has these records any more, whereas a repair has copied those of most damaged entries again.
    is_only_copy: bool,
    time_ms: i64,
    first_offset: i64,
    id: i64,
    bytes: u64,
}

/// FNV-1a, folded to 48 bits so that an operator can type it.
fn entry_id(node: i32, entry: &Entry) -> i64 {
    let text = format!("{node}:{}", entry.path().display());
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    ((hash ^ (hash >> 48)) & 0xffff_ffff_ffff) as i64
}

/// An entry without a topic id belongs to the topic that has its name.
fn partition_key(entry: &Entry, world: &World<'_>) -> PartitionKey {
    let by_name = || world.image.topic_ids.get(&entry.topic).copied().unwrap_or(Uuid::ZERO);
    PartitionKey::new(if entry.topic_id.is_zero() { by_name() } else { entry.topic_id }, entry.partition)
}

/// The image has the full name, which a file's name may lack.
fn topic_name<'a>(entry: &'a Entry, world: &World<'a>) -> &'a str {
    world.image.topics.get(&entry.topic_id).map_or(&entry.topic, |topic| &topic.name)
}

fn is_topic_unknown(entry: &Entry, world: &World<'_>) -> bool {
    !entry.topic_id.is_zero() && !world.image.topics.contains_key(&entry.topic_id)
}

impl Replicas {
    /// Reads the ledger after recovery, and reports the entries that recovery has just made.
    pub(in crate::replicas) fn load_quarantine(&mut self, world: &World<'_>) {
        for dir in self.dirs.online(world.config).collect::<Vec<_>>() {
            let path = &self.dirs[dir].path;
            let entries = quarantine::list(&**self.dirs.disk(), path).unwrap_or_else(|error| {
                tracing::warn!(dir = %path.display(), %error, "the quarantine cannot be listed; its files stay untouched");
                self.quarantine.has_unlisted_directory = true;
                Vec::new()
            });
            for entry in entries {
                let is_new = entry.time_ms >= world.now.wall_ms;
                self.add_to_ledger(entry, is_new, world);
            }
        }
        self.find_strays(world);
    }

    /// Whether a disk may have entries that the ledger lacks.
    pub fn quarantine_lacks_directory(&self, config: &metadata::config::NodeConfig) -> bool {
        let confirmed = self.dirs.online(config).filter(|dir| self.dirs[*dir].unconfirmed_mark().is_none());
        self.quarantine.has_unlisted_directory || confirmed.count() < config.log_dirs.len()
    }

    /// A stray log may lie in another directory than the entries of its topic. While a directory cannot be listed, any topic may
    /// have one.
    fn find_strays(&mut self, world: &World<'_>) {
        let online: Vec<usize> = self.dirs.online(world.config).collect();
        let mut is_complete = online.len() >= world.config.log_dirs.len();
        let mut strays = Vec::new();
        for dir in online {
            strays.extend(
                StrayLog::list(self.dirs.disk(), &self.dirs[dir].path).unwrap_or_else(|error| vec![Err(error)]),
            );
        }
        for stray in strays {
            match stray {
                Ok(stray) => {
                    self.quarantine.stray_topics.insert(stray.topic_id);
                    self.new.note_stray(stray, self.dirs.disk());
                }
                Err(error) => {
                    tracing::error!(%error, "a stray log cannot be read, so no stray of its directory can be adopted; fix it or move it away, and restart");
                    is_complete = false;
                }
            }
        }
        if !is_complete {
            self.quarantine.stray_topics.extend(self.quarantine.entries.values().map(|(_, entry)| entry.topic_id));
        }
    }

    /// Adds entries that a log has made at run time.
    pub(in crate::replicas) fn on_quarantined(&mut self, entries: Vec<Entry>, world: &World<'_>) {
        for entry in entries {
            self.add_to_ledger(entry, true, world);
        }
    }

    fn move_kept_segments(&mut self, world: &World<'_>) {
        if self.quarantine.is_moving_segments {
            return;
        }
        let work = self.table.values_mut().find_map(|replica| replica.partition.log_mut().take_kept_records(world.now));
        self.quarantine.is_moving_segments = work.is_some();
        self.outcomes.extend(work.map(|work| Outcome::Run(Task::QuarantineKept, Job::QuarantineKept(work))));
    }

    pub(in crate::replicas) fn on_kept_segments_moved(&mut self, entries: Vec<Entry>, world: &World<'_>) {
        self.quarantine.is_moving_segments = false;
        self.on_quarantined(entries, world);
        if self.is_published {
            self.move_kept_segments(world);
        }
    }

    fn add_to_ledger(&mut self, entry: Entry, is_new: bool, world: &World<'_>) {
        let Some(dir) = self.dirs.index_of(&entry.log_dir).filter(|_| entry.topic != METADATA_TOPIC) else {
            return;
        };
        let id = entry_id(world.config.node_id, &entry);
        if is_new && !self.quarantine.entries.contains_key(&id) {
            self.outcomes.push(Outcome::Event(EventKind::Quarantined {
                topic: topic_name(&entry, world).to_owned(),
                partition: entry.partition,
                reason: entry.reason.name().to_owned(),
                first_offset: entry.summary.first_offset,
                last_offset: entry.summary.last_offset,
                bytes: entry.bytes as i64,
            }));
        }
        self.quarantine.entries.insert(id, (dir, entry));
    }

    /// The entries of the online directories, starting at an id.
    fn ledger(&self, from_id: i64) -> impl Iterator<Item = (i64, &Entry)> {
        let online = self.quarantine.entries.range(from_id..).filter(|(_, (dir, _))| self.dirs.is_online(*dir));
        online.map(|(id, (_, entry))| (*id, entry))
    }

    /// The entries that clients may ask for, starting at an id. Those of a deleted topic disappear at once, because the
    /// ACLs for its name may already belong to a new topic.
    pub fn quarantined<'a>(&'a self, from_id: i64, world: &'a World<'a>) -> impl Iterator<Item = EntryInfo> {
        self.ledger(from_id).filter(|(_, entry)| !is_topic_unknown(entry, world)).map(|(id, entry)| EntryInfo {
            id,
            broker: world.config.node_id,
            topic: topic_name(entry, world).to_owned(),
            topic_id: entry.topic_id,
            partition: entry.partition,
            reason: entry.reason.name().to_owned(),
            first_offset: entry.summary.first_offset,
            last_offset: entry.summary.last_offset,
            first_epoch: entry.summary.first_epoch,
            last_epoch: entry.summary.last_epoch,
            time_ms: entry.time_ms,
            bytes: entry.bytes,
            log_start: self.local_log_start(entry, world),
        })
    }

    /// The offset below which a user has deleted an entry's records. It is −1 if this broker has no replica of the entry's
    /// partition, or a damaged one: a lost segment moves the log start although no user asked for that.
    fn local_log_start(&self, entry: &Entry, world: &World<'_>) -> i64 {
        let Some(log) = self.intact_log(partition_key(entry, world)) else { return -1 };
        log.requested_start().unwrap_or(if entry.reason == Reason::ExpiredByLeader {
            -1
        } else {
            log.log_start_offset()
        })
    }

    fn intact_log(&self, key: PartitionKey) -> Option<ReadGuard<'_, Log>> {
        self.table.log(key).filter(|log| log.damage().is_none())
    }

    /// The entries from which a repair may take batches that no log has. A compacted log has none, because an entry can hold
    /// values whose tombstones are gone.
    pub(in crate::replicas) fn salvageable_entries(&self, key: PartitionKey) -> Vec<Entry> {
        if self.get(key).is_none_or(|partition| partition.log().may_be_compacted()) {
            return Vec::new();
        }
        let entries = self
            .ledger(0)
            .map(|(_, entry)| entry)
            .filter(|entry| PartitionKey::new(entry.topic_id, entry.partition) == key);
        entries.filter(|entry| !entry.reason.is_routine()).cloned().collect()
    }

    /// Has a worker read one page of an entry that [`Replicas::quarantined`] lists. [`Outcome::QuarantineRead`]
    /// follows.
    pub fn read_quarantined(&mut self, id: i64, position: u64, len: u32, reply: ReplyTo) {
        let (_, entry) = &self.quarantine.entries[&id];
        let at = position.min(entry.bytes);
        let len = (entry.bytes - at).min(len.min(PAGE_BYTES).into()) as usize;
        let work = ReadWork { disk: self.dirs.disk().clone(), path: entry.path(), at, len };
        self.outcomes.push(Outcome::Run(Task::ReadQuarantine(reply), Job::Read(work)));
    }

    pub fn delete_quarantined(&mut self, id: i64, reason: Deletion) -> Option<Entry> {
        let (_, entry) = self.quarantine.entries.remove(&id)?;
        if let Err(error) = disposal::delete_quarantined(&**self.dirs.disk(), &entry, reason) {
            tracing::warn!(file = %entry.path().display(), %error, "a quarantine entry cannot be deleted");
        }
        Some(entry)
    }

    /// Deletes the entries of the topics that are being deleted. An entry without a topic id is matched by name.
    pub(in crate::replicas) fn drop_quarantine_of_deleted_topics(&mut self, delta: &MetadataDelta, world: &World<'_>) {
        for topic in delta.topics_deleted.values() {
            self.quarantine.stray_topics.remove(&topic.id);
            // The first delta replays history: the deleted topic may be a predecessor of the entry's topic.
            let owns_name = self.is_published || !world.image.topic_ids.contains_key(&topic.name);
            let is_named = |entry: &Entry| owns_name && entry.topic_id.is_zero() && entry.topic == topic.name;
            // An adoption may have brought the id back since.
            let owns_id = !world.image.topics.contains_key(&topic.id);
            let named = self.ledger(0).filter(|(_, entry)| (owns_id && entry.topic_id == topic.id) || is_named(entry));
            for id in named.map(|(id, _)| id).collect::<Vec<_>>() {
                self.delete_quarantined(id, Deletion::TopicDeleted);
            }
        }
    }

    /// Applies topic deletion, retention, delete-records and the size limit.
    pub(in crate::replicas) fn maintain_quarantine(&mut self, world: &World<'_>) {
        self.move_kept_segments(world);
        let mut retentions = BTreeMap::new();
        let expired = self.ledger(0).filter_map(|(id, entry)| Some((id, self.expiry(entry, &mut retentions, world)?)));
        for (id, reason) in expired.collect::<Vec<_>>() {
            if let Some(entry) = self.delete_quarantined(id, reason).filter(|entry| !entry.reason.is_routine()) {
                tracing::info!(file = %entry.path().display(), ?reason, "a quarantine entry has expired");
            }
        }
        for dir in self.dirs.online(world.config).collect::<Vec<_>>() {
            self.enforce_quarantine_limit(dir, world);
        }
    }

    /// `retentions` caches each topic's `retention.ms`, or −1 if its records do not expire.
    fn expiry(&self, entry: &Entry, retentions: &mut BTreeMap<Uuid, i64>, world: &World<'_>) -> Option<Deletion> {
        let has_stray = [entry.topic_id, Uuid::ZERO].iter().any(|id| self.quarantine.stray_topics.contains(id));
        let is_adoptable = world.image.is_restoring() || has_stray;
        if is_topic_unknown(entry, world) && !is_adoptable {
            return Some(Deletion::TopicDeleted);
        }
        let PartitionKey { topic_id, .. } = partition_key(entry, world);
        let topic = world.image.topics.get(&topic_id)?;
        let retention_ms = *retentions.entry(topic_id).or_insert_with(|| {
            let config = settings::topic_config(world.image, world.config, &topic.name);
            if config.cleanup_policy.delete && !self.rollback.holds(topic_id) { config.retention_ms } else { -1 }
        });
        let newest_ms = if entry.summary.max_timestamp < 0 { entry.time_ms } else { entry.summary.max_timestamp };
        if retention_ms >= 0 && world.now.wall_ms.saturating_sub(newest_ms) > retention_ms {
            return Some(Deletion::Retention);
        }
        (0..self.local_log_start(entry, world)).contains(&entry.summary.last_offset).then_some(Deletion::BelowLogStart)
    }

    fn enforce_quarantine_limit(&mut self, dir: usize, world: &World<'_>) {
        let mut candidates = self.eviction_order(dir, world);
        // Protected entries do not count, or one large repair would push out everything else.
        candidates.retain(|candidate| !candidate.is_protected);
        let mut bytes: u64 = candidates.iter().map(|candidate| candidate.bytes).sum();
        for (evicted, candidate) in candidates.iter().enumerate() {
            let cause = if bytes > world.config.zwirn_quarantine_max_bytes as u64 {
                "the quarantine exceeded zwirn.quarantine.max.bytes"
            } else if candidates.len() - evicted > ENTRIES_MAX {
                "the quarantine had too many entries"
            } else {
                break;
            };
            bytes -= candidate.bytes;
            self.evict(candidate.id, cause, world);
        }
    }

    /// Evicts entries of a nearly full directory until `wanted` bytes are freed or no entry is left.
    pub(in crate::replicas) fn reclaim_quarantine_space(&mut self, dir: usize, mut wanted: u64, world: &World<'_>) {
        if wanted == 0 || self.quarantine.reclaim_ms.get(&dir).is_some_and(|at_ms| world.now.mono_ms < *at_ms) {
            return;
        }
        self.quarantine.reclaim_ms.insert(dir, world.now.mono_ms + RECLAIM_PAUSE_MS);
        // A rebuild that does not fit frees its space again, so the shortage may be temporary.
        let is_rebuilding =
            self.repairs.keys().any(|key| self.table.get(key).is_some_and(|replica| replica.dir() == dir));
        for candidate in self.eviction_order(dir, world).into_iter().filter(|c| !(is_rebuilding && c.is_serious)) {
            self.evict(candidate.id, "the disk was nearly full", world);
            wanted = wanted.saturating_sub(candidate.bytes);
            if wanted == 0 {
                break;
            }
        }
    }

    fn eviction_order(&self, dir: usize, world: &World<'_>) -> Vec<EvictionCandidate> {
        let in_dir = self.quarantine.entries.iter().filter(|(_, (index, _))| *index == dir);
        let mut candidates: Vec<EvictionCandidate> = in_dir
            .map(|(id, (_, entry))| EvictionCandidate {
                is_protected: entry.reason == Reason::ExpiredByLeader
                    || (!entry.reason.is_routine() && self.is_catching_up(partition_key(entry, world), world)),
                is_serious: !entry.reason.is_routine(),
                is_only_copy: entry.reason == quarantine::Reason::LostByLeader,
                time_ms: entry.time_ms,
                first_offset: entry.summary.first_offset,
                id: *id,
                bytes: entry.bytes,
            })
            .collect();
        candidates.sort_unstable();
        candidates
    }

    fn is_catching_up(&self, key: PartitionKey, world: &World<'_>) -> bool {
        let local = world.config.node_id;
        let Some(state) = world.image.partition(key.topic_id, key.partition) else { return false };
        state.replicas.contains(&local) && (!state.isr.contains(&local) || self.intact_log(key).is_none())
    }

    fn evict(&mut self, id: i64, cause: &str, world: &World<'_>) {
        let Some(entry) = self.delete_quarantined(id, Deletion::QuarantineFull) else { return };
        *self.quarantine.evictions.entry(entry.reason).or_default() += 1;
        if entry.reason.is_routine() {
            return;
        }
        let (topic, partition) = (topic_name(&entry, world).to_owned(), entry.partition);
        let (first_offset, last_offset) = (entry.summary.first_offset, entry.summary.last_offset);
        let (reason, bytes, cause) = (entry.reason.name(), entry.bytes as i64, cause.to_owned());
        tracing::warn!(
            topic,
            partition,
            first_offset,
            last_offset,
            bytes,
            reason,
            cause,
            "quarantined records are evicted"
        );
        let what = EventKind::QuarantineEvicted { topic, partition, first_offset, last_offset, bytes, cause };
        self.outcomes.push(Outcome::Event(what));
    }

    pub(in crate::replicas) fn quarantine_status(&self) -> Vec<QuarantineStatus> {
        let status = |reason: Reason| {
            let sizes = self.ledger(0).filter(|(_, entry)| entry.reason == reason).map(|(_, entry)| entry.bytes);
            let (entries, bytes) = sizes.fold((0, 0), |(count, sum), size| (count + 1, sum + size));
            let evictions = self.quarantine.evictions.get(&reason).copied().unwrap_or(0);
            QuarantineStatus { reason, entries, bytes, evictions }
        };
        Reason::ALL.map(status).into()
    }
}
