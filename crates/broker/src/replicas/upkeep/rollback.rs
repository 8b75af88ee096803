//! Protects the logs from the retention of metadata that may have gone backwards (docs/disasters.md).
//!
//! Each log directory remembers its topics' retention in a file. After a restore, or a start with a copy of the metadata that is
//! missing, or older than that file or of another history, the broker deletes no records of a topic whose retention has become
//! shorter. Its followers adopt that pause. During a restore it deletes none at all.
//!
//! DIFFERS: a Kafka broker applies whatever retention a restored controller has.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use metadata::MetadataDelta;
use metadata::config::{NodeConfig, TopicConfig};
use metadata::controller::{LogInventory, LogSummary};
use protocol::records::crc32c;
use protocol::wire::{UnknownTags, Uuid};
use protocol::{LeaderEpoch, Offset, PartitionKey};
use storage::{RETENTION_FILE, UNCONFIRMED_LINE};

use super::checkpoints::CheckpointWriter;
use crate::replicas::lifecycle::new_replicas::NewReplicas;
use crate::replicas::repair::quarantine::Ledger;
use crate::replicas::{LogDirs, ReplicaTable, ServiceState, UnclaimedLogs, World};
use crate::settings;

const FILE_BYTES_MAX: usize = 64 << 20;
/// This damaged line stands for a file that cannot be read.
const UNREADABLE: &str = "unreadable\n";
/// This file is not empty while [`RETENTION_FILE`] has a pause or may lead to one. Without it, damage there needs no remedy.
const PAUSE_FILE: &str = "zwirn-retention-paused";
/// A line of the file has a topic id, the four fields of [`Retention`], a [`LineKind`] and their checksum. The last lines have these prefixes and the fields of [`RollbackGuard::applied`].
const OFFSET_PREFIX: &str = "offset ";
const TIME_PREFIX: &str = "time ";
/// This field of a partition in a fetch response has the settings under which the leader has paused retention.
const PAUSE_TAG: u32 = chronicle::TAG + 14;

/// The settings that delete a topic's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::replicas) struct Retention {
    ms: i64,
    bytes: i64,
    deletes: bool,
    compacts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::replicas) enum LineKind {
    Applied,
    /// See [`RollbackGuard::held`].
    Held,
    /// See [`RollbackGuard::missing`].
    Missing,
}

impl LineKind {
    fn name(self) -> &'static str {
        match self {
            LineKind::Applied => "applied",
            LineKind::Held => "held",
            LineKind::Missing => "missing",
        }
    }
}

impl Retention {
    const UNLIMITED: Retention = Retention { ms: -1, bytes: -1, deletes: false, compacts: false };

    fn of(config: &TopicConfig) -> Retention {
        let (deletes, compacts) = (config.cleanup_policy.delete, config.cleanup_policy.compact);
        Retention { ms: config.retention_ms, bytes: config.retention_bytes, deletes, compacts }
    }

    fn in_image(topic: Uuid, world: &World<'_>) -> Option<Retention> {
        let name = &world.image.topics.get(&topic)?.name;
        Some(Retention::of(&settings::topic_config(world.image, world.config, name)))
    }

    fn limits(self) -> [i64; 2] {
        [self.ms, self.bytes].map(|limit| if self.deletes && limit >= 0 { limit } else { i64::MAX })
    }

    fn deletes_more_than(self, other: Retention) -> bool {
        self.limits().iter().zip(other.limits()).any(|(ours, theirs)| *ours < theirs)
            || (self.compacts && !other.compacts)
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.ms, self.bytes, self.deletes, self.compacts)
    }
}

#[derive(Default)]
pub(in crate::replicas) struct RollbackGuard {
    /// The stored settings. They are present from the start until the first publication outside a restore.
    before: Option<BTreeMap<Uuid, Retention>>,
    /// The metadata offset at which this broker last applied a change, and the append time of that batch.
    applied: (Offset, Option<i64>),
    has_lost_metadata: bool,
    is_restoring: bool,
    /// The start has found a [`PAUSE_FILE`] that is not empty.
    had_pause: bool,
    /// The topics that lose no records for as long as they have these settings.
    held: BTreeMap<Uuid, Retention>,
    /// The settings from before a loss of metadata, until the metadata assign the topic to this broker again.
    missing: BTreeMap<Uuid, Retention>,
}

impl RollbackGuard {
    pub fn holds(&self, topic: Uuid) -> bool {
        self.is_restoring || self.held.contains_key(&topic) || self.missing.contains_key(&topic)
    }

    /// Whether the metadata continue those under which the logs were written. Other metadata prove nothing about a log.
    pub fn trusts_metadata(&self) -> bool {
        !self.has_lost_metadata && !self.is_restoring
    }

    /// The kind of a log that the metadata do not explain.
    pub fn stray_kind(&self) -> storage::StrayKind {
        if self.trusts_metadata() { storage::StrayKind::Other } else { storage::StrayKind::Orphaned }
    }

    /// Tells a follower of the topic's pause, if it has one.
    #[inline]
    pub fn add_pause_tag(&self, topic: Uuid, tags: UnknownTags) -> UnknownTags {
        match self.held.get(&topic) {
            Some(held) => tags.and(PAUSE_TAG, held.to_string().as_bytes()),
            None => tags,
        }
    }

    /// Whether a leader's tags tell of a pause that this broker does not have.
    #[inline]
    pub fn is_new_pause(&self, topic: Uuid, tags: &UnknownTags) -> bool {
        !tags.is_empty() && tags.get(PAUSE_TAG).is_some() && !self.held.contains_key(&topic)
    }

    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Call this once the logs are loaded. `has_history` checks a stored [`RollbackGuard::applied`] against this node's metadata log.
    pub fn load(
        &mut self,
        config: &NodeConfig,
        mut has_history: impl FnMut(Offset, Option<i64>) -> bool,
        dirs: &LogDirs,
        unclaimed: &UnclaimedLogs,
        new_replicas: &NewReplicas,
        ledger: &Ledger,
    ) {
        let paths: Vec<PathBuf> = dirs.online(config).map(|index| dirs[index].path.join(RETENTION_FILE)).collect();
        let read = |path: &Path| match dirs.disk().read_head(path, FILE_BYTES_MAX) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(_) => UNREADABLE.to_owned(),
        };
        let texts: Vec<String> = paths.iter().map(|path| read(path)).collect();
        let lines = || texts.iter().flat_map(|text| text.lines());
        let stored =
            |kind| lines().filter_map(parse_line).filter(move |line| line.2 == kind).map(|line| (line.0, line.1));
        self.held = stored(LineKind::Held).collect();
        // The settings from before a pause are unknown.
        let before_pause = stored(LineKind::Held).map(|(topic, _)| (topic, Retention::UNLIMITED));
        let found = unclaimed.values().filter_map(|found| found.log.topic_id());
        let topics: BTreeSet<Uuid> = found.chain(ledger.stray_topics().iter().copied()).collect();
        // So are those whose lines are damaged.
        let had_pause = paths.iter().any(|path| !read(&path.with_file_name(PAUSE_FILE)).is_empty());
        let is_damaged = |text: &String| {
            let has_end = text.lines().any(|line| line.starts_with(OFFSET_PREFIX));
            let is_expected = had_pause || text.lines().any(|line| line != UNCONFIRMED_LINE);
            !text.lines().all(is_valid_line) || (is_expected && !has_end)
        };
        let mut unknown: BTreeMap<Uuid, Retention> = BTreeMap::new();
        for (path, _) in paths.iter().zip(&texts).filter(|(_, text)| is_damaged(text)) {
            tracing::warn!(file = %path.display(), "the file is damaged; if the metadata was lost or restored, retention pauses for the topics that it no longer lists");
            unknown.extend(topics.iter().map(|topic| (*topic, Retention::UNLIMITED)));
        }
        lines().filter_map(parse_line).for_each(|(topic, ..)| _ = unknown.remove(&topic));
        self.before = Some(unknown.clone().into_iter().chain(stored(LineKind::Applied)).chain(before_pause).collect());
        // The topic ids of offline logs and of some strays are unknown.
        let may_be_here =
            |topic: &Uuid| topics.contains(topic) || topics.contains(&Uuid::ZERO) || !dirs.offline_logs().is_empty();
        self.missing = stored(LineKind::Missing).filter(|(topic, _)| may_be_here(topic)).collect();
        self.missing.extend(unknown.into_iter().filter(|_| had_pause));
        self.had_pause = had_pause;
        let is_marked = lines().any(|line| line == UNCONFIRMED_LINE);
        let field = |text: &str, prefix| text.lines().find_map(|line| line.strip_prefix(prefix)?.parse::<i64>().ok());
        let is_current = !is_marked
            && texts.iter().all(|text| {
                has_history(field(text, OFFSET_PREFIX).map_or(Offset::ZERO, Offset), field(text, TIME_PREFIX))
            });
        if is_current
            || (unclaimed.is_empty() && dirs.offline_logs().is_empty() && new_replicas.strays().next().is_none())
        {
            return;
        }
        self.on_metadata_lost(is_marked, config, dirs);
    }

    /// Makes the next start treat the metadata as lost, unless this process compares the settings first.
    pub fn mark_metadata_unconfirmed(&mut self, config: &NodeConfig, dirs: &LogDirs) {
        self.before.get_or_insert_default();
        for index in dirs.online(config) {
            let path = dirs[index].path.join(RETENTION_FILE);
            let stored = match dirs.disk().read_head(&path, FILE_BYTES_MAX) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => UNREADABLE.into(),
                stored => stored.unwrap_or_default(),
            };
            // A disk that cannot take this change reports that with its next write.
            let _ = dirs.disk().write_atomically(&path, &[UNCONFIRMED_LINE.as_bytes(), b"\n", &stored].concat());
        }
    }

    /// The metadata offset of the last change that the replicas have applied.
    pub fn applied_offset(&self) -> Offset {
        self.applied.0
    }

    /// Describes the logs for the registration, if the broker has started without a current copy of the metadata.
    pub fn log_inventory(
        &self,
        unclaimed: &UnclaimedLogs,
        new_replicas: &NewReplicas,
        service: ServiceState,
    ) -> Option<LogInventory> {
        let logs = unclaimed.iter().map(|((_, number), found)| (*number, &found.log));
        let summaries = logs.filter_map(|(number, log)| {
            Some(LogSummary {
                partition: PartitionKey::new(log.topic_id()?, number),
                leader_epoch: log.latest_epoch().unwrap_or(LeaderEpoch::NONE),
                producer_id: log.producers().highest_id().unwrap_or(-1),
            })
        });
        if !self.has_lost_metadata || service.was_published() {
            return None;
        }
        let mut summaries: Vec<LogSummary> = summaries.collect();
        let known: BTreeSet<_> = summaries.iter().map(|log| log.partition).collect();
        let strays = new_replicas.strays().map(|stray| LogSummary {
            partition: PartitionKey::new(stray.topic_id, stray.partition),
            leader_epoch: stray.leader_epoch,
            producer_id: -1,
        });
        summaries.extend(strays.filter(|stray| !known.contains(&stray.partition)));
        Some(LogInventory(summaries))
    }

    /// Call this before the replicas apply a delta. `time` is the append time of the delta's last batch.
    pub fn review_retention(
        &mut self,
        delta: &MetadataDelta,
        time: Option<i64>,
        checkpoints: &mut CheckpointWriter,
        service: ServiceState,
        world: &World<'_>,
    ) {
        let was_restoring = std::mem::replace(&mut self.is_restoring, world.image.is_restoring());
        // A registration may change the cluster's defaults, which is no decision about this topic.
        if !delta.everything && !delta.brokers.is_empty() && delta.configs.is_empty() {
            self.held.iter_mut().for_each(|(topic, held)| *held = Retention::in_image(*topic, world).unwrap_or(*held));
        }
        // Any change of the settings is the operator's decision.
        if delta.everything || !delta.configs.is_empty() || !delta.topics_deleted.is_empty() {
            self.held.retain(|topic, held| Retention::in_image(*topic, world) == Some(*held));
            if service.was_published() {
                checkpoints.hurry(world.now);
            }
        }
        self.applied = (world.offset, time);
        if self.is_restoring {
            return;
        }
        if let Some(before) = self.before.take().filter(|_| was_restoring || self.has_lost_metadata) {
            self.missing.extend(before);
        }
        let is_here = |topic: &Uuid| {
            let mut partitions = world.image.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.values());
            partitions.any(|partition| partition.replicas.contains(&world.config.node_id))
        };
        let held_before = self.held.len();
        for (topic, before) in self.missing.extract_if(.., |topic, _| is_here(topic)) {
            let stricter = Retention::in_image(topic, world).filter(|now| now.deletes_more_than(before));
            self.held.extend(stricter.map(|now| (topic, now)));
        }
        if self.held.len() > held_before {
            self.report_held_retention(world);
        }
    }

    /// A new or emptied replica remembers no settings, and would delete the records that its leader keeps.
    /// Returns whether the pause is new.
    pub fn adopt_pause(&mut self, topic: Uuid, tags: &UnknownTags, world: &World<'_>) -> bool {
        let Some(held) = tags.get(PAUSE_TAG).filter(|_| !self.held.contains_key(&topic)) else { return false };
        // Other settings mean that the operator has ended the pause.
        let Some(now) = Retention::in_image(topic, world).filter(|now| now.to_string().as_bytes() == held) else {
            return false;
        };
        self.held.insert(topic, now);
        true
    }

    /// Names the topics whose retention is paused.
    pub fn report_held_retention(&self, world: &World<'_>) {
        for topic in self.held.keys().filter_map(|id| world.image.topics.get(id)) {
            tracing::error!(
                topic = %topic.name,
                "the topic's retention and compaction are paused, because its settings delete more than those that this broker or its leader remembers. Change retention.ms, retention.bytes or cleanup.policy; see docs/disasters.md"
            );
        }
    }

    /// The topics of a directory with their settings, for its checkpoints. The stored ones stay until they are reviewed.
    /// A topic can be listed several times, and its last entry counts.
    fn retention_in(
        &self,
        dir: usize,
        table: &ReplicaTable,
        service: ServiceState,
    ) -> Option<impl Iterator<Item = (Uuid, (Retention, LineKind))>> {
        let kind = |topic| if self.held.contains_key(&topic) { LineKind::Held } else { LineKind::Applied };
        let replicas = table.iter().filter(move |(_, replica)| replica.dir() == dir);
        let topics = replicas
            .map(move |(key, replica)| (key.topic_id, (Retention::of(replica.topic_config()), kind(key.topic_id))));
        let offline = table.offline().filter_map(|key| self.held.get_key_value(&key.topic_id));
        let topics = offline.map(|(topic, held)| (*topic, (*held, LineKind::Held))).chain(topics);
        let missing = self.missing.iter().map(|(topic, before)| (*topic, (*before, LineKind::Missing)));
        (service.was_published() && self.before.is_none()).then(|| topics.chain(missing))
    }

    /// The directory's [`RETENTION_FILE`], and its [`PAUSE_FILE`] if it has ever needed one.
    pub fn retention_files(
        &self,
        dir: usize,
        table: &ReplicaTable,
        dirs: &LogDirs,
        checkpoints: &CheckpointWriter,
        service: ServiceState,
    ) -> Vec<(PathBuf, Vec<u8>)> {
        let Some(topics) = self.retention_in(dir, table, service).map(BTreeMap::from_iter) else { return Vec::new() };
        let is_paused = topics.values().any(|(_, kind)| *kind != LineKind::Applied);
        let mut text = String::new();
        for (topic, (retention, kind)) in topics {
            let _ = writeln!(text, "{}", format_line(topic, retention, kind));
        }
        let (offset, time) = self.applied;
        let _ = writeln!(text, "{OFFSET_PREFIX}{offset}");
        text.extend(time.map(|time| format!("{TIME_PREFIX}{time}\n")));
        let [path, pause_path] = [RETENTION_FILE, PAUSE_FILE].map(|name| dirs[dir].path.join(name));
        let has_pause_file = is_paused || self.had_pause || checkpoints.has_written(&pause_path);
        let pause = has_pause_file.then(|| (pause_path, if is_paused { b"paused\n".to_vec() } else { Vec::new() }));
        pause.into_iter().chain([(path, text.into_bytes())]).collect()
    }

    fn on_metadata_lost(&mut self, is_marked: bool, config: &NodeConfig, dirs: &LogDirs) {
        tracing::warn!(
            "this broker's copy of the metadata is missing or older than its logs, or has another history, so the broker cannot tell whether the controllers have lost any"
        );
        self.has_lost_metadata = true;
        if !is_marked {
            self.mark_metadata_unconfirmed(config, dirs);
        }
    }

    /// Covers everything in [`RollbackGuard::retention_files`].
    pub fn retention_hash(&self, index: usize, table: &ReplicaTable, service: ServiceState) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.retention_in(index, table, service)
            .map(|topics| topics.for_each(|topic| topic.hash(&mut hasher)))
            .hash(&mut hasher);
        self.applied.hash(&mut hasher);
        hasher.finish()
    }
}

fn parse_line(line: &str) -> Option<(Uuid, Retention, LineKind)> {
    let mut words = line.split(' ');
    let (topic, ms, bytes) = (Uuid::parse(words.next()?)?, words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let (deletes, compacts) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let word = words.next()?;
    let kind = [LineKind::Applied, LineKind::Held, LineKind::Missing].into_iter().find(|kind| kind.name() == word)?;
    let retention = Retention { ms, bytes, deletes, compacts };
    // Earlier versions wrote no checksum.
    (words.next().is_none() || format_line(topic, retention, kind) == line).then_some((topic, retention, kind))
}

fn format_line(topic: Uuid, retention: Retention, kind: LineKind) -> String {
    let fields = format!("{topic} {retention} {}", kind.name());
    format!("{fields} {:08x}", crc32c(fields.as_bytes()))
}

fn is_valid_line(line: &str) -> bool {
    line == UNCONFIRMED_LINE
        || line.starts_with(OFFSET_PREFIX)
        || line.starts_with(TIME_PREFIX)
        || parse_line(line).is_some()
}
