//! Replays the metadata log and its snapshots as a starting node would, to learn which features the cluster uses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use metadata::features::{self, KRAFT_VERSION, METADATA_VERSION};
use metadata::{MetadataDelta, MetadataImage, MetadataVersion};
use protocol::codec::decode_all;
use protocol::messages::{KRaftVersionRecord, MetadataRecord, SnapshotHeaderRecord, VotersRecord};
use protocol::records::{Batch, ControlRecordType, Scratch};
use protocol::wire::Uuid;
use protocol::{NodeId, Offset};
use storage::real::RealDisk;
use storage::{Disk, MetaProperties};

use super::NodeSettings;
use super::walk::{self, End, Order};
use super::{BOOTSTRAP_CHECKPOINT, METADATA_DIR, Report, Verdict, topic_id};
use crate::storage::remote::tiered_topics;
use crate::terminal::timestamp;

/// The ZkMigrationStateRecord values for no migration and for a completed one.
const NO_MIGRATION: [i8; 2] = [0, 3];

/// The replayed metadata and the findings of the replay.
pub struct Cluster {
    pub image: MetadataImage,
    /// The offset, epoch and timestamp of the last record in the image.
    last: (i64, i32, i64),
    /// Whether a metadata log exists in addition to the files that `format` wrote.
    pub has_log: bool,
    kraft_version: i16,
    voters: BTreeMap<i32, Uuid>,
    zk_migration: i8,
    /// The features with an unsupported level, and the reason for each.
    not_understood: BTreeMap<String, String>,
    lines: Report,
    /// False if the replay stopped early, so that the image is incomplete.
    is_whole: bool,
}

/// A snapshot's end offset and epoch.
type Id = (i64, i32);

impl Cluster {
    fn new(has_log: bool) -> Cluster {
        Cluster {
            image: MetadataImage::default(),
            last: (-1, -1, -1),
            has_log,
            kraft_version: 0,
            voters: BTreeMap::new(),
            zk_migration: 0,
            not_understood: BTreeMap::new(),
            lines: Report::default(),
            is_whole: true,
        }
    }

    /// Replays one segment, one snapshot or a whole metadata log directory. Fails if it cannot be read.
    pub fn of_path(path: &Path) -> Result<Cluster, String> {
        let mut cluster = Cluster::new(true);
        if path.is_dir() {
            cluster.load(path, false).map_err(|error| error.to_string())?;
        } else if path.extension().is_some_and(|extension| extension == "checkpoint") {
            cluster.snapshot(path).map_err(|error| error.to_string())?;
        } else {
            let (mut held, mut records) = (Vec::new(), 0);
            let end = walk::batches(path, |_, batch| cluster.batch(batch, i64::MIN, &mut held, &mut records));
            match end.map_err(|error| error.to_string())? {
                End::Damaged { at, why } => return Err(format!("position {at}: {why}")),
                End::Whole | End::CutOff { .. } => {}
            }
        }
        match cluster.lines.lines.iter().find(|line| line.verdict == Verdict::Refused) {
            Some(line) => Err(format!("{}: {}", line.what, line.detail)),
            None => Ok(cluster),
        }
    }

    pub fn provenance(&self) -> String {
        let (offset, epoch, time) = self.last;
        let (date, clock) =
            timestamp(time).split_once(' ').map(|(a, b)| (a.to_owned(), b.replace(',', "."))).unwrap_or_default();
        format!("offset {offset}, epoch {epoch}, time {date}T{clock}Z[UTC]")
    }

    /// Returns the directory id with which `node` votes, if the log has a voter set.
    pub fn voter_directory(&self, node: i32) -> Option<Uuid> {
        self.voters.get(&node).copied().filter(|id| !id.is_zero())
    }

    pub fn read(dir: &Path, was_clean: bool) -> Cluster {
        let dir = dir.join(METADATA_DIR);
        let mut cluster = Cluster::new(dir.exists());
        if !cluster.has_log {
            cluster.lines.note("metadata log", "is not there yet: the node has not been started");
            if let Err(error) = cluster.first_features(&dir) {
                cluster.refuse(BOOTSTRAP_CHECKPOINT, error.to_string());
            }
            return cluster;
        }
        match topic_id(&dir) {
            Ok(None) => {}
            Ok(Some(id)) if id == Uuid::ONE => {}
            Ok(Some(id)) => cluster.lines.refuse("metadata log", format!("partition.metadata names topic id {id}")),
            Err(why) => {
                cluster.lines.repair("metadata log", format!("partition.metadata {why}; the start rewrites it"))
            }
        }
        cluster.quorum_state(&dir);
        if let Err(error) = cluster.load(&dir, was_clean).and_then(|()| cluster.first_features(&dir)) {
            cluster.refuse("metadata log", error.to_string());
        }
        cluster
    }

    fn refuse(&mut self, what: impl Into<String>, detail: impl Into<String>) {
        self.is_whole = false;
        self.lines.refuse(what, detail);
    }

    fn quorum_state(&mut self, dir: &Path) {
        const NAME: &str = "quorum-state";
        let Ok(bytes) = std::fs::read(dir.join(NAME)) else {
            return self.lines.note(NAME, "is not there: this node has never voted");
        };
        let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let number = |key: &str| json.get(key).and_then(serde_json::Value::as_i64);
        match (number("data_version"), number("leaderEpoch"), number("votedId")) {
            (Some(0 | 1), Some(epoch), Some(_)) => self.lines.ok(NAME, format!("epoch {epoch}")),
            (Some(version), Some(_), Some(_)) => {
                self.lines.refuse(NAME, format!("its version {version} is not known"));
            }
            _ => self.lines.refuse(NAME, "is damaged: a vote might be given twice; restore the file"),
        }
    }

    /// Before the first leader is elected, a format for a release before 4.4 has its levels only in `bootstrap.checkpoint`.
    fn first_features(&mut self, dir: &Path) -> std::io::Result<()> {
        let path = dir.with_file_name(BOOTSTRAP_CHECKPOINT);
        if self.image.features.is_empty() && path.exists() {
            self.snapshot(&path)?;
        }
        Ok(())
    }

    fn load(&mut self, dir: &Path, was_clean: bool) -> std::io::Result<()> {
        let entries = RealDisk::default().read_dir(dir)?;
        let snapshots: BTreeSet<Id> = entries.iter().filter_map(|entry| snapshot_id(&entry.name)).collect();
        let mut logs: Vec<(i64, String, u64)> = Vec::new();
        for entry in &entries {
            let base = entry.name.strip_suffix(".log").and_then(|stem| stem.parse().ok());
            logs.extend(base.map(|base| (base, entry.name.clone(), entry.len)));
        }
        let start = logs.first().map_or(0, |(base, ..)| *base);
        let mut applied = 0;
        match snapshots.last() {
            Some((offset, epoch)) => {
                self.snapshot(&dir.join(format!("{offset:020}-{epoch:010}.checkpoint")))?;
                applied = *offset;
            }
            None if start > 0 => self.refuse("metadata log", format!("begins at {start}, and there is no snapshot")),
            None => {}
        }
        // The records of snapshot 0-0 only count until the log has its own, which another node may have formatted.
        let formatted =
            (applied == 0).then(|| (std::mem::take(&mut self.image), std::mem::take(&mut self.not_understood)));
        if start > applied {
            self.refuse("metadata log", format!("begins at {start}, the latest snapshot ends at {applied}"));
        }
        let mut order = Order::from(start);
        let mut held = Vec::new();
        let (mut records, count) = (0, logs.len());
        for (i, (base, name, len)) in logs.into_iter().enumerate() {
            if base != order.next() {
                self.refuse(&name, format!("begins at {base}, offset {} is next", order.next()));
            }
            let end = walk::batches(&dir.join(&name), |_, batch| {
                order.follow(&batch.header)?;
                self.batch(batch, applied, &mut held, &mut records)
            })?;
            match end {
                End::Whole => {}
                End::CutOff { at } if i + 1 == count && !was_clean => {
                    self.lines.repair(
                        &name,
                        format!("the last {} bytes are an incomplete batch, which the start truncates", len - at),
                    );
                }
                End::CutOff { at } => self.refuse(&name, format!("ends within a batch at position {at}")),
                End::Damaged { at, why } => self.refuse(&name, format!("position {at} of {len}: {why}")),
            }
        }
        if let Some(formatted) = formatted.filter(|_| self.image.features.is_empty() && self.not_understood.is_empty())
        {
            (self.image, self.not_understood) = formatted;
        }
        if self.is_whole {
            let from =
                snapshots.last().map_or_else(String::new, |(offset, epoch)| format!(", snapshot {offset}-{epoch}"));
            self.lines.ok("metadata log", format!("offsets {start} to {}{from}, {records} records read", order.next()));
        }
        Ok(())
    }

    fn snapshot(&mut self, path: &Path) -> std::io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut ends = (false, false);
        let mut held = Vec::new();
        let mut records = 0;
        let end = walk::batches(path, |_, batch| {
            let kinds = control_records(batch)?;
            ends.0 |= kinds.iter().any(|(kind, _)| *kind == Some(ControlRecordType::SnapshotHeader));
            ends.1 = kinds.iter().any(|(kind, _)| *kind == Some(ControlRecordType::SnapshotFooter));
            self.batch(batch, i64::MIN, &mut held, &mut records)
        })?;
        if let Some((offset, epoch)) = snapshot_id(&name) {
            self.last = (offset - 1, epoch, self.last.2);
        }
        match end {
            End::Whole if ends == (true, true) => {}
            End::Whole | End::CutOff { .. } => self.refuse(name, "is not complete"),
            End::Damaged { at, why } => self.refuse(name, format!("position {at}: {why}")),
        }
        Ok(())
    }

    /// Applies the records from offset `from` on. A metadata transaction is held back until it ends.
    fn batch(&mut self, batch: &Batch<'_>, from: i64, held: &mut Vec<Vec<u8>>, count: &mut u64) -> Result<(), String> {
        if batch.header.is_control() {
            for (kind, value) in control_records(batch)? {
                match kind {
                    None => return Err("a control record of an unknown type".to_owned()),
                    Some(ControlRecordType::KRaftVersion) => {
                        let record: KRaftVersionRecord = decode_all(&value, 0).map_err(|error| error.to_string())?;
                        self.kraft_version = record.kraft_version;
                    }
                    Some(ControlRecordType::KRaftVoters) => {
                        let record: VotersRecord<'_> = decode_all(&value, 0).map_err(|error| error.to_string())?;
                        self.voters = record.voters.iter().map(|v| (v.voter_id, v.voter_directory_id)).collect();
                    }
                    Some(ControlRecordType::SnapshotHeader) => {
                        let record: SnapshotHeaderRecord = decode_all(&value, 0).map_err(|error| error.to_string())?;
                        self.last.2 = record.last_contained_log_timestamp;
                    }
                    Some(_) => {}
                }
            }
            return Ok(());
        }
        let mut scratch = Scratch::default();
        for record in batch.records(&mut scratch).map_err(|error| error.to_string())? {
            let record = record.map_err(|error| error.to_string())?;
            if record.offset.0 < from {
                continue;
            }
            *count += 1;
            if record.offset.0 > self.last.0 {
                self.last = (record.offset.0, batch.header.partition_leader_epoch.0, self.last.2.max(record.timestamp));
            }
            let value = record.value.unwrap_or_default();
            self.record(value, held).map_err(|why| format!("offset {}: {why}", record.offset))?;
        }
        Ok(())
    }

    fn record(&mut self, value: &[u8], held: &mut Vec<Vec<u8>>) -> Result<(), String> {
        let record = MetadataRecord::decode(value).map_err(|error| format!("{}: {error}", describe(value)))?;
        match &record {
            MetadataRecord::BeginTransaction(_) => self.image.in_transaction = true,
            MetadataRecord::AbortTransaction(_) => {
                held.clear();
                self.image.in_transaction = false;
            }
            MetadataRecord::EndTransaction(_) => {
                self.image.in_transaction = false;
                for value in std::mem::take(held) {
                    self.apply(&value)?;
                }
            }
            _ if self.image.in_transaction => held.push(value.to_vec()),
            _ => self.apply(value)?,
        }
        Ok(())
    }

    fn apply(&mut self, value: &[u8]) -> Result<(), String> {
        let record = MetadataRecord::decode(value).map_err(|error| error.to_string())?;
        match &record {
            MetadataRecord::ZkMigrationState(record) => self.zk_migration = record.zk_migration_state,
            // A node stops at this record even if the level is lowered later. The check continues past it.
            MetadataRecord::FeatureLevel(record) => {
                if let Some(why) = features::unsupported_feature_reason(&record.name, record.feature_level) {
                    self.not_understood.insert(record.name.to_string(), why);
                    return Ok(());
                }
            }
            _ => {}
        }
        self.image.apply(&record, &mut MetadataDelta::default()).map_err(|error| error.to_string())
    }

    /// Adds the report lines of the metadata directory.
    pub fn report(&self, settings: NodeSettings<'_>, report: &mut Report) {
        for line in &self.lines.lines {
            report.add(line.what.clone(), line.verdict, line.detail.clone());
        }
        self.report_features(report);
        self.report_topics(settings, report);
        let image = &self.image;
        let is_migrating = image.brokers.values().any(|broker| broker.is_migrating_zk);
        if is_migrating || !NO_MIGRATION.contains(&self.zk_migration) {
            report.refuse("migration", "from ZooKeeper is under way: finish it with Apache Kafka 3.9 first");
        }
        if !image.acls.is_empty() {
            let what = format!("{} ACLs, which apply if authorizer.class.name is set", image.acls.len());
            report.note("access control", what);
        }
        report.note_scram_names(image.scram.keys().map(|(user, _)| user.as_str()));
        let running = image.mirrors.settings.keys().map(String::as_str).filter(|name| image.mirrors.is_running(name));
        BTreeSet::from_iter(running.chain(image.mirrors.any_active())).iter().for_each(|name| report.note_mirror(name));
        if !image.tokens.is_empty() {
            let what = format!("{}, which are valid if delegation.token.secret.key is set", image.tokens.len());
            report.note("delegation tokens", what);
        }
    }

    /// Returns a one-line summary for the log.
    pub fn summary(&self) -> String {
        let level = self.image.features.get(METADATA_VERSION).copied().unwrap_or_default();
        format!(
            "metadata.version {level} ({}), {} topics with {} partitions",
            MetadataVersion(level).name(),
            self.image.topics.len(),
            self.image.partition_count()
        )
    }

    fn report_features(&self, report: &mut Report) {
        for (name, why) in &self.not_understood {
            report.refuse(name, why.clone());
        }
        if self.is_whole && self.image.features.is_empty() {
            report.note("features", "none are finalized yet: the first controller does it");
        }
        let kraft = (KRAFT_VERSION.to_owned(), self.kraft_version);
        for (name, level) in self.image.features.clone().into_iter().chain([kraft]) {
            let range = features::find(&name);
            match range {
                None => report.refuse(name, format!("level {level} of a feature that is not known")),
                Some(range) if level < range.min || level > range.max => {
                    report.refuse(name, format!("level {level}; known are {} to {}", range.min, range.max));
                }
                Some(_) if name == METADATA_VERSION => {
                    report.ok(name, format!("{level} ({})", MetadataVersion(level).name()));
                }
                Some(_) => report.ok(name, level.to_string()),
            }
        }
    }

    fn report_topics(&self, settings: NodeSettings<'_>, report: &mut Report) {
        report.ok("topics", format!("{} with {} partitions", self.image.topics.len(), self.image.partition_count()));
        let tiered = tiered_topics(&self.image);
        match settings {
            _ if tiered.is_empty() => {}
            NodeSettings::Unknown => {
                report.note("tiered topics", format!("{}; give --config to check their remote store", tiered.len()));
            }
            NodeSettings::Valid(config) if config.remote_log_storage_system_enable => {
                report.ok("tiered topics", tiered.len().to_string());
            }
            _ => {
                let what = "has remote.storage.enable=true: without the keys of tiered storage, records in remote storage could not be read";
                tiered.into_iter().for_each(|(topic, _)| report.lose("tiered-topics", topic, what));
            }
        }
    }

    /// Compares a replica's directory with the metadata.
    pub fn compare(&self, topic: &str, partition: i32, node: NodeId, id: Option<Uuid>, dir: &str, report: &mut Report) {
        const UNKNOWN_LOG: &str = "the start renames it to -stray, unless the metadata show the topic's deletion";
        if !self.is_whole || !self.has_log {
            return;
        }
        let Some(known) = self.image.topic(topic) else {
            return report.note(dir, format!("its topic is not in the metadata: {UNKNOWN_LOG}"));
        };
        let is_here = known.partitions.get(&partition).is_some_and(|p| p.replicas.contains(&node));
        if id.is_some_and(|id| id != known.id) {
            report.note(dir, format!("belongs to an earlier topic of that name: {UNKNOWN_LOG}"));
        } else if !is_here {
            report.note(
                dir,
                "this node is no longer one of its replicas: the start deletes it if the partition has moved",
            );
        } else if id.is_none() {
            report.repair(dir, "has no partition.metadata; the start rewrites it");
        }
    }

    /// Reports replicas that the metadata assigns to this directory but are absent. `had` lists those of the last stop.
    pub fn missing(
        &self,
        meta: &MetaProperties,
        found: &BTreeSet<(String, i32)>,
        had: &[(String, i32, Offset)],
        report: &mut Report,
    ) {
        let (Some(node), Some(dir), true) = (meta.node_id, meta.directory_id, self.is_whole) else { return };
        let mut empty: BTreeMap<&str, usize> = BTreeMap::new();
        for topic in self.image.topics.values() {
            for (number, partition) in &topic.partitions {
                let place = partition.replicas.iter().position(|replica| *replica == node);
                let is_here = place.and_then(|i| partition.directories.get(i)) == Some(&dir);
                if !is_here || found.contains(&(topic.name.clone(), *number)) {
                    continue;
                }
                let records =
                    had.iter().find(|(name, p, offset)| *name == topic.name && p == number && *offset > Offset::ZERO);
                match records {
                    Some((.., offset)) => report.refuse(
                        format!("{}-{number}", topic.name),
                        format!("is missing, and held records up to offset {offset}: restore it"),
                    ),
                    None => *empty.entry(&topic.name).or_default() += 1,
                }
            }
        }
        for (topic, count) in empty {
            report.note(topic, format!("{count} replicas that belong here are missing, and begin empty"));
        }
    }
}

/// `%020d-%010d.checkpoint`.
fn snapshot_id(name: &str) -> Option<Id> {
    let (offset, epoch) = name.strip_suffix(".checkpoint").filter(|stem| stem.len() == 31)?.split_once('-')?;
    Some((offset.parse().ok()?, epoch.parse().ok()?))
}

fn control_records(batch: &Batch<'_>) -> Result<Vec<(Option<ControlRecordType>, Vec<u8>)>, String> {
    if !batch.header.is_control() {
        return Ok(Vec::new());
    }
    let mut scratch = Scratch::default();
    let mut kinds = Vec::new();
    for record in batch.records(&mut scratch).map_err(|error| error.to_string())? {
        let record = record.map_err(|error| error.to_string())?;
        let kind = ControlRecordType::parse(record.key.unwrap_or_default());
        kinds.push((kind, record.value.unwrap_or_default().to_vec()));
    }
    Ok(kinds)
}

/// Describes an unreadable record by its type and version, which follow the frame version.
fn describe(value: &[u8]) -> String {
    match value {
        [_, kind @ ..=127, version, ..] => format!("record type {kind}, version {version}"),
        _ => "a record".to_owned(),
    }
}
