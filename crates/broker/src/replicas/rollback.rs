//! Protects the logs of a broker that starts without a copy of the metadata, and so cannot tell whether the controllers were
//! restored or formatted (docs/disasters.md).
//!
//! Each log directory remembers its topics' retention in a file. After such a start, the broker describes its logs to the
//! controller, and deletes no records of a topic whose retention has become shorter.
//!
//! DIFFERS: a Kafka broker applies whatever retention a restored controller has.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use metadata::MetadataDelta;
use metadata::config::TopicConfig;
use metadata::controller::{LogInventory, LogSummary};
use protocol::wire::Uuid;

use super::{Replicas, World};

/// A line has a topic id, the three fields of [`Retention`], and [`HELD`] if that applies. Apache Kafka ignores the file.
const FILE: &str = "zwirn-retention";
const FILE_BYTES_MAX: usize = 64 << 20;
const HELD: &str = "held";
/// This line says that the broker has lost its metadata, and has not registered since.
const UNCONFIRMED: &str = "unconfirmed";

/// The settings that delete a topic's records. A limit that does not apply is `i64::MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Retention {
    ms: i64,
    bytes: i64,
    compacts: bool,
}

impl Retention {
    pub fn of(config: &TopicConfig) -> Retention {
        let limit = |value: i64| if config.cleanup_policy.delete && value >= 0 { value } else { i64::MAX };
        Retention {
            ms: limit(config.retention_ms),
            bytes: limit(config.retention_bytes),
            compacts: config.cleanup_policy.compact,
        }
    }

    fn deletes_more_than(self, other: Retention) -> bool {
        self.ms < other.ms || self.bytes < other.bytes || (self.compacts && !other.compacts)
    }
}

#[derive(Default)]
pub(super) struct RollbackGuard {
    /// The stored settings. They are present from a start without metadata until the first publication.
    before: Option<BTreeMap<Uuid, Retention>>,
    /// The topics that lose no records for as long as they have these settings.
    held: BTreeMap<Uuid, Retention>,
}

impl RollbackGuard {
    pub fn holds(&self, topic: Uuid) -> bool {
        self.held.contains_key(&topic)
    }

    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    pub fn on_topics_deleted(&mut self, delta: &MetadataDelta) {
        self.held.retain(|topic, _| !delta.topics_deleted.contains_key(topic));
    }

    /// Any change of the settings is the operator's decision.
    pub fn on_config(&mut self, topic: Uuid, config: &TopicConfig) {
        if self.held.get(&topic).is_some_and(|held| *held != Retention::of(config)) {
            self.held.remove(&topic);
        }
    }
}

fn parse_line(line: &str) -> Option<(Uuid, Retention, bool)> {
    let mut words = line.split(' ');
    let (topic, ms, bytes) = (Uuid::parse(words.next()?)?, words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some((topic, Retention { ms, bytes, compacts: words.next()?.parse().ok()? }, words.next() == Some(HELD)))
}

impl Replicas {
    /// Call this once the logs are loaded.
    pub fn load_retention(&mut self, has_metadata: bool, world: &World<'_>) {
        let paths: Vec<PathBuf> =
            self.online_dirs(world.config).map(|index| self.log_dirs[index].path.join(FILE)).collect();
        let read = |path: &Path| {
            String::from_utf8_lossy(&self.disk.read_head(path, FILE_BYTES_MAX).unwrap_or_default()).into_owned()
        };
        let texts: Vec<String> = paths.iter().map(|path| read(path)).collect();
        let lines = || texts.iter().flat_map(|text| text.lines());
        let stored = || lines().filter_map(parse_line);
        self.rollback.held =
            stored().filter_map(|(topic, retention, is_held)| is_held.then_some((topic, retention))).collect();
        let is_marked = lines().any(|line| line == UNCONFIRMED);
        if self.unclaimed.is_empty() || (has_metadata && !is_marked) {
            return;
        }
        tracing::warn!(
            "this broker has logs but no copy of the metadata, so it cannot tell whether the controllers have lost any"
        );
        self.rollback.before = Some(stored().map(|(topic, retention, _)| (topic, retention)).collect());
        for (path, text) in paths.iter().zip(&texts).filter(|_| !is_marked) {
            // A disk that cannot take this change reports that with its next write.
            let _ = self.disk.write_atomically(path, format!("{UNCONFIRMED}\n{text}").as_bytes());
        }
    }

    /// Describes the logs for the registration, if the broker has started without metadata.
    pub fn log_inventory(&self) -> Option<LogInventory> {
        self.rollback.before.as_ref()?;
        let logs =
            self.unclaimed.iter().flat_map(|((_, number), found)| found.iter().map(|found| (*number, &found.log)));
        let summaries = logs.filter_map(|(number, log)| {
            Some(LogSummary {
                partition: (log.topic_id()?, number),
                leader_epoch: log.latest_epoch().unwrap_or(-1),
                producer_id: log.producers().entries().keys().next_back().copied().unwrap_or(-1),
            })
        });
        Some(LogInventory(summaries.collect()))
    }

    /// Call this at the first publication.
    pub(super) fn hold_shortened_retention(&mut self) {
        let before = self.rollback.before.take().unwrap_or_default();
        let mut held = BTreeMap::new();
        for ((topic, _), replica) in &self.all {
            let retention = Retention::of(&replica.topic_config);
            let is_shorter = before.get(topic).is_some_and(|before| retention.deletes_more_than(*before));
            if is_shorter || self.rollback.held.get(topic) == Some(&retention) {
                held.insert(*topic, retention);
            }
        }
        self.rollback.held = held;
    }

    /// Names the topics whose retention is paused.
    pub(super) fn report_held_retention(&self, world: &World<'_>) {
        for topic in self.rollback.held.keys().filter_map(|id| world.image.topics.get(id)) {
            tracing::error!(
                topic = %topic.name,
                "the topic's retention and compaction are paused, because its settings delete more than those that this broker had before it lost its metadata. Change retention.ms, retention.bytes or cleanup.policy; see docs/disasters.md"
            );
        }
    }

    /// The topics of a directory with their settings, for its checkpoints. They are unknown before the first publication.
    pub(super) fn retention_in(&self, dir: usize) -> Option<BTreeMap<Uuid, (Retention, bool)>> {
        let replicas = self.all.iter().filter(|(_, replica)| replica.dir == dir);
        let topics = replicas
            .map(|((topic, _), replica)| (*topic, (Retention::of(&replica.topic_config), self.rollback.holds(*topic))));
        self.was_published.then(|| topics.collect())
    }

    pub(super) fn retention_file(&self, dir: usize) -> Option<(PathBuf, Vec<u8>)> {
        let mut text = String::new();
        for (topic, (Retention { ms, bytes, compacts }, is_held)) in self.retention_in(dir)? {
            let _ = writeln!(text, "{topic} {ms} {bytes} {compacts} {}", if is_held { HELD } else { "applied" });
        }
        Some((self.log_dirs[dir].path.join(FILE), text.into_bytes()))
    }
}
