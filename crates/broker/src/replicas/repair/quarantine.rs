//! The broker's ledger of quarantined records, and the rules that delete its entries (docs/repair.md).
//!
//! The directories are listed once, at the start. After that the node's thread only looks at memory; workers read and
//! delete the files.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::EventKind;
use chronicle::quarantine::{EntryInfo, PAGE_BYTES};
use locks::ReadGuard;
use metadata::MetadataDelta;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};
use raft::METADATA_TOPIC;
use storage::disposal::{self, Deletion};
use storage::quarantine::{self, Entry, Reason};
use storage::{Log, ReadWork, StrayLog};

use super::rebuilds::Rebuilds;
use crate::effect::Job;
use crate::gateway::ReplyTo;
use crate::replicas::lifecycle::new_replicas::NewReplicas;
use crate::replicas::upkeep::expiry_clock::ExpiryClock;
use crate::replicas::upkeep::rollback::RollbackGuard;
use crate::replicas::{LogDirs, Outcome, ReplicaTable, ServiceState, Task, World};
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
    /// A directory could not be listed at the start.
    has_unlisted_directory: bool,
    /// The topics that have a stray log here. An adoption can bring them back, so their entries stay. A zero stands for a log
    /// whose topic is unknown, and keeps all entries.
    stray_topics: BTreeSet<Uuid>,
}

impl Ledger {
    pub fn stray_topics(&self) -> &BTreeSet<Uuid> {
        &self.stray_topics
    }

    pub fn add_stray_topic(&mut self, topic: Uuid) {
        self.stray_topics.insert(topic);
    }

    pub fn check(&self) {
        assert!(
            self.entries.values().all(|(_, entry)| entry.topic != METADATA_TOPIC),
            "the ledger has only partitions"
        );
    }

    /// Reads the ledger after recovery, and reports the entries that recovery has just made.
    pub fn load(
        &mut self,
        dirs: &LogDirs,
        new_replicas: &mut NewReplicas,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        for dir in dirs.online(world.config).collect::<Vec<_>>() {
            let path = &dirs[dir].path;
            let entries = quarantine::list(&**dirs.disk(), path).unwrap_or_else(|error| {
                tracing::warn!(dir = %path.display(), %error, "the quarantine cannot be listed; its files stay untouched");
                self.has_unlisted_directory = true;
                Vec::new()
            });
            for entry in entries {
                let is_new = entry.time_ms >= world.now.wall_ms;
                self.add(entry, is_new, dirs, outcomes, world);
            }
        }
        self.find_strays(dirs, new_replicas, world);
    }

    /// Whether a disk may have entries that the ledger lacks.
    pub fn lacks_directory(&self, config: &metadata::config::NodeConfig, dirs: &LogDirs) -> bool {
        self.has_unlisted_directory || dirs.online(config).count() < config.log_dirs.len()
    }

    /// A stray log may lie in another directory than the entries of its topic. While a directory cannot be listed, any topic may
    /// have one.
    fn find_strays(&mut self, dirs: &LogDirs, new_replicas: &mut NewReplicas, world: &World<'_>) {
        let online: Vec<usize> = dirs.online(world.config).collect();
        let mut is_complete = online.len() >= world.config.log_dirs.len();
        let mut strays = Vec::new();
        for dir in online {
            let found = StrayLog::list(dirs.disk(), &dirs[dir].path).unwrap_or_else(|error| vec![Err(error)]);
            if found.iter().any(Result::is_err) {
                new_replicas.note_unreadable_stray(dirs[dir].path.join("*-stray"));
            }
            strays.extend(found);
        }
        for stray in strays {
            match stray {
                Ok(stray) => {
                    self.stray_topics.insert(stray.topic_id);
                    new_replicas.note_stray(stray, dirs.disk());
                }
                Err(error) => {
                    tracing::error!(%error, "a stray log cannot be read, so no stray of its directory can be adopted; fix it or move it away, and restart");
                    is_complete = false;
                }
            }
        }
        if !is_complete {
            self.stray_topics.extend(self.entries.values().map(|(_, entry)| entry.topic_id));
        }
    }

    /// Adds entries that a log has made at run time.
    pub fn on_quarantined(
        &mut self,
        entries: Vec<Entry>,
        dirs: &LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        for entry in entries {
            self.add(entry, true, dirs, outcomes, world);
        }
    }

    fn add(&mut self, entry: Entry, is_new: bool, dirs: &LogDirs, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        let Some(dir) = dirs.index_of(&entry.log_dir).filter(|_| entry.topic != METADATA_TOPIC) else {
            return;
        };
        let id = entry_id(world.config.node_id, &entry);
        if is_new && !self.entries.contains_key(&id) {
            outcomes.push(Outcome::Event(EventKind::Quarantined {
                topic: topic_name(&entry, world).to_owned(),
                partition: entry.partition,
                reason: entry.reason.name().to_owned(),
                first_offset: entry.summary.first_offset.0,
                last_offset: entry.summary.last_offset.0,
                bytes: entry.bytes as i64,
            }));
        }
        self.entries.insert(id, (dir, entry));
    }

    /// The entries of the online directories, starting at an id.
    fn online_entries(&self, from_id: i64, dirs: &LogDirs) -> impl Iterator<Item = (i64, &Entry)> {
        let online = self.entries.range(from_id..).filter(|(_, (dir, _))| dirs.is_online(*dir));
        online.map(|(id, (_, entry))| (*id, entry))
    }

    /// The entries that clients may ask for, starting at an id. Those of a deleted topic disappear at once, because the
    /// ACLs for its name may already belong to a new topic.
    pub fn list<'a>(
        &'a self,
        from_id: i64,
        table: &ReplicaTable,
        dirs: &LogDirs,
        world: &'a World<'a>,
    ) -> impl Iterator<Item = EntryInfo> {
        self.online_entries(from_id, dirs).filter(|(_, entry)| !is_topic_unknown(entry, world)).map(|(id, entry)| {
            EntryInfo {
                id,
                broker: world.config.node_id.0,
                topic: topic_name(entry, world).to_owned(),
                topic_id: entry.topic_id,
                partition: entry.partition,
                reason: entry.reason.name().to_owned(),
                first_offset: entry.summary.first_offset.0,
                last_offset: entry.summary.last_offset.0,
                first_epoch: entry.summary.first_epoch.0,
                last_epoch: entry.summary.last_epoch.0,
                time_ms: entry.time_ms,
                bytes: entry.bytes,
                log_start: local_log_start(entry, table, world).0,
            }
        })
    }

    /// The entries from which a repair may take batches that no log has. A compacted log has none, because an entry can hold
    /// values whose tombstones are gone.
    pub fn salvageable_entries(&self, key: PartitionKey, table: &ReplicaTable, dirs: &LogDirs) -> Vec<Entry> {
        if table.partition(key).is_none_or(|partition| partition.log().may_be_compacted()) {
            return Vec::new();
        }
        let entries = self
            .online_entries(0, dirs)
            .map(|(_, entry)| entry)
            .filter(|entry| PartitionKey::new(entry.topic_id, entry.partition) == key);
        entries.filter(|entry| !entry.reason.is_routine()).cloned().collect()
    }

    /// Has a worker read one page of an entry that [`Ledger::list`] lists. [`Outcome::QuarantineRead`]
    /// follows.
    pub fn read_page(
        &self,
        id: i64,
        position: u64,
        len: u32,
        reply: ReplyTo,
        dirs: &LogDirs,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (_, entry) = &self.entries[&id];
        let at = position.min(entry.bytes);
        let len = (entry.bytes - at).min(len.min(PAGE_BYTES).into()) as usize;
        let work = ReadWork { disk: dirs.disk().clone(), path: entry.path(), at, len };
        outcomes.push(Outcome::Run(Task::ReadQuarantine(reply), Job::Read(work)));
    }

    pub fn delete(&mut self, id: i64, reason: Deletion, dirs: &LogDirs) -> Option<Entry> {
        let (_, entry) = self.entries.remove(&id)?;
        if let Err(error) = disposal::delete_quarantined(&**dirs.disk(), &entry, reason) {
            tracing::warn!(file = %entry.path().display(), %error, "a quarantine entry cannot be deleted");
        }
        Some(entry)
    }

    /// Deletes the entries of the topics that are being deleted. An entry without a topic id is matched by name.
    pub fn drop_deleted_topics(
        &mut self,
        delta: &MetadataDelta,
        dirs: &LogDirs,
        service: ServiceState,
        world: &World<'_>,
    ) {
        for topic in delta.topics_deleted.values() {
            self.stray_topics.remove(&topic.id);
            // The first delta replays history: the deleted topic may be a predecessor of the entry's topic.
            let owns_name = service.is_published() || !world.image.topic_ids.contains_key(&topic.name);
            let is_named = |entry: &Entry| owns_name && entry.topic_id.is_zero() && entry.topic == topic.name;
            // An adoption may have brought the id back since.
            let owns_id = !world.image.topics.contains_key(&topic.id);
            let named = self
                .online_entries(0, dirs)
                .filter(|(_, entry)| (owns_id && entry.topic_id == topic.id) || is_named(entry));
            for id in named.map(|(id, _)| id).collect::<Vec<_>>() {
                self.delete(id, Deletion::TopicDeleted, dirs);
            }
        }
    }

    /// Applies topic deletion, retention, delete-records and the size limit.
    pub fn maintain(
        &mut self,
        table: &ReplicaTable,
        dirs: &LogDirs,
        rollback: &RollbackGuard,
        clock: &ExpiryClock,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let mut retentions = BTreeMap::new();
        let expired = self
            .online_entries(0, dirs)
            .filter_map(|(id, entry)| Some((id, self.expiry(entry, &mut retentions, table, rollback, clock, world)?)));
        for (id, reason) in expired.collect::<Vec<_>>() {
            if let Some(entry) = self.delete(id, reason, dirs).filter(|entry| !entry.reason.is_routine()) {
                tracing::info!(file = %entry.path().display(), ?reason, "a quarantine entry has expired");
            }
        }
        for dir in dirs.online(world.config).collect::<Vec<_>>() {
            self.enforce_limit(dir, table, dirs, outcomes, world);
        }
    }

    /// `retentions` caches each topic's `retention.ms`, or −1 if its records do not expire.
    fn expiry(
        &self,
        entry: &Entry,
        retentions: &mut BTreeMap<Uuid, i64>,
        table: &ReplicaTable,
        rollback: &RollbackGuard,
        clock: &ExpiryClock,
        world: &World<'_>,
    ) -> Option<Deletion> {
        let has_stray = [entry.topic_id, Uuid::ZERO].iter().any(|id| self.stray_topics.contains(id));
        let is_adoptable = world.image.is_restoring() || has_stray;
        if is_topic_unknown(entry, world) && !is_adoptable {
            return Some(Deletion::TopicDeleted);
        }
        let PartitionKey { topic_id, .. } = partition_key(entry, world);
        let topic = world.image.topics.get(&topic_id)?;
        let retention_ms = *retentions.entry(topic_id).or_insert_with(|| {
            let config = settings::topic_config(world.image, world.config, &topic.name);
            if config.cleanup_policy.delete && !rollback.holds(topic_id) { config.retention_ms } else { -1 }
        });
        let newest_ms = if entry.summary.max_timestamp < 0 || awaits_replay(entry, world) {
            entry.time_ms
        } else {
            entry.summary.max_timestamp
        };
        if retention_ms >= 0 && clock.now_for(retention_ms, world.now).wall_ms.saturating_sub(newest_ms) > retention_ms
        {
            return Some(Deletion::Retention);
        }
        (Offset::ZERO..local_log_start(entry, table, world))
            .contains(&entry.summary.last_offset)
            .then_some(Deletion::BelowLogStart)
    }

    fn enforce_limit(
        &mut self,
        dir: usize,
        table: &ReplicaTable,
        dirs: &LogDirs,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        let mut candidates = self.eviction_order(dir, table, world);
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
            self.evict(candidate.id, cause, dirs, outcomes, world);
        }
    }

    /// Evicts entries of a nearly full directory until `wanted` bytes are freed or no entry is left.
    pub fn reclaim_space(
        &mut self,
        dir: usize,
        mut wanted: u64,
        table: &ReplicaTable,
        dirs: &LogDirs,
        rebuilds: &Rebuilds,
        outcomes: &mut Vec<Outcome>,
        world: &World<'_>,
    ) {
        if wanted == 0 || self.reclaim_ms.get(&dir).is_some_and(|at_ms| world.now.mono_ms < *at_ms) {
            return;
        }
        self.reclaim_ms.insert(dir, world.now.mono_ms + RECLAIM_PAUSE_MS);
        // A rebuild that does not fit frees its space again, so the shortage may be temporary.
        let is_rebuilding = rebuilds.keys().any(|key| table.get(key).is_some_and(|replica| replica.dir() == dir));
        for candidate in self.eviction_order(dir, table, world).into_iter().filter(|c| !(is_rebuilding && c.is_serious))
        {
            self.evict(candidate.id, "the disk was nearly full", dirs, outcomes, world);
            wanted = wanted.saturating_sub(candidate.bytes);
            if wanted == 0 {
                break;
            }
        }
    }

    fn eviction_order(&self, dir: usize, table: &ReplicaTable, world: &World<'_>) -> Vec<EvictionCandidate> {
        let in_dir = self.entries.iter().filter(|(_, (index, _))| *index == dir);
        let mut candidates: Vec<EvictionCandidate> = in_dir
            .map(|(id, (_, entry))| EvictionCandidate {
                is_protected: matches!(entry.reason, Reason::ExpiredByLeader | Reason::Moved)
                    || awaits_replay(entry, world)
                    || (!entry.reason.is_routine() && is_catching_up(partition_key(entry, world), table, world)),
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

    fn evict(&mut self, id: i64, cause: &str, dirs: &LogDirs, outcomes: &mut Vec<Outcome>, world: &World<'_>) {
        let Some(entry) = self.delete(id, Deletion::QuarantineFull, dirs) else { return };
        *self.evictions.entry(entry.reason).or_default() += 1;
        if entry.reason.is_routine() {
            return;
        }
        let (topic, partition) = (topic_name(&entry, world).to_owned(), entry.partition);
        let (first_offset, last_offset) = (entry.summary.first_offset.0, entry.summary.last_offset.0);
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
        outcomes.push(Outcome::Event(what));
    }

    pub fn status(&self, dirs: &LogDirs) -> Vec<QuarantineStatus> {
        let status = |reason: Reason| {
            let sizes =
                self.online_entries(0, dirs).filter(|(_, entry)| entry.reason == reason).map(|(_, entry)| entry.bytes);
            let (entries, bytes) = sizes.fold((0, 0), |(count, sum), size| (count + 1, sum + size));
            let evictions = self.evictions.get(&reason).copied().unwrap_or(0);
            QuarantineStatus { reason, entries, bytes, evictions }
        };
        Reason::ALL.map(status).into()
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
    first_offset: Offset,
    id: i64,
    bytes: u64,
}

/// FNV-1a, folded to 48 bits so that an operator can type it.
fn entry_id(node: NodeId, entry: &Entry) -> i64 {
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

/// Whether a failback or a mirror's recovery has made the entry. Its offsets belong to another history than the source's log start.
fn awaits_replay(entry: &Entry, world: &World<'_>) -> bool {
    entry.reason == Reason::LostByLeader && world.image.mirrors.topics.contains_key(&entry.topic_id)
}

/// The offset below which a user has deleted an entry's records. It is −1 if this broker has no replica of the entry's
/// partition, or a damaged one: a lost segment moves the log start although no user asked for that.
fn local_log_start(entry: &Entry, table: &ReplicaTable, world: &World<'_>) -> Offset {
    let Some(log) = intact_log(partition_key(entry, world), table).filter(|_| !awaits_replay(entry, world)) else {
        return Offset::NONE;
    };
    log.requested_start().unwrap_or(if matches!(entry.reason, Reason::ExpiredByLeader | Reason::Moved) {
        Offset::NONE
    } else {
        log.log_start_offset()
    })
}

fn intact_log(key: PartitionKey, table: &ReplicaTable) -> Option<ReadGuard<'_, Log>> {
    table.log(key).filter(|log| log.damage().is_none())
}

fn is_catching_up(key: PartitionKey, table: &ReplicaTable, world: &World<'_>) -> bool {
    let local = world.config.node_id;
    let Some(state) = world.image.partition(key.topic_id, key.partition) else { return false };
    state.replicas.contains(&local) && (!state.isr.contains(&local) || intact_log(key, table).is_none())
}

#[cfg(test)]
mod tests {
    use metadata::MetadataImage;

    use super::*;
    use crate::replicas::tests::{config, key, log_dirs, world};

    fn entry(reason: Reason, time_ms: i64) -> Entry {
        Entry {
            log_dir: "/a".into(),
            topic: "t".to_owned(),
            partition: 0,
            topic_id: key(0).topic_id,
            reason,
            summary: storage::scan::Summary::EMPTY,
            time_ms,
            bytes: 100,
        }
    }

    #[test]
    fn a_full_disk_evicts_the_only_copy_last_and_pauses_between_evictions() {
        let (image, config, dirs, table) = (MetadataImage::default(), config(""), log_dirs(), ReplicaTable::default());
        let (mut ledger, mut outcomes) = (Ledger::default(), Vec::new());
        let entries = vec![entry(Reason::LostByLeader, 1), entry(Reason::Damaged, 2), entry(Reason::Diverged, 3)];
        ledger.on_quarantined(entries, &dirs, &mut outcomes, &world(&image, &config, 0));
        for (ms, kept) in [(0, vec![1, 2]), (RECLAIM_PAUSE_MS - 1, vec![1, 2]), (RECLAIM_PAUSE_MS, vec![1])] {
            ledger.reclaim_space(
                0,
                100,
                &table,
                &dirs,
                &Rebuilds::default(),
                &mut outcomes,
                &world(&image, &config, ms),
            );
            let times: BTreeSet<i64> = ledger.online_entries(0, &dirs).map(|(_, entry)| entry.time_ms).collect();
            assert_eq!(Vec::from_iter(times), kept, "at {ms}");
        }
    }

    #[test]
    fn the_entry_of_an_unknown_topic_stays_only_if_a_stray_log_may_bring_the_topic_back() {
        let (image, config, dirs) = (MetadataImage::default(), config(""), log_dirs());
        let world = world(&image, &config, 0);
        for (stray, kept) in [(key(0).topic_id, 1), (Uuid::ZERO, 1), (Uuid([9; 16]), 0)] {
            let (mut ledger, mut outcomes) = (Ledger::default(), Vec::new());
            ledger.add_stray_topic(stray);
            ledger.on_quarantined(vec![entry(Reason::Damaged, 1)], &dirs, &mut outcomes, &world);
            ledger.maintain(
                &ReplicaTable::default(),
                &dirs,
                &RollbackGuard::default(),
                &ExpiryClock::default(),
                &mut outcomes,
                &world,
            );
            assert_eq!(ledger.entries.len(), kept, "with a stray of {stray}");
        }
    }
}
