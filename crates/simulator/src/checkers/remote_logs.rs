//! Checks tiered partitions against the batches that the replicas, the store and the readers have shown. No replica has a gap between
//! the store and its segments, and no record is hidden or deleted unless the retention or a user's request explains it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broker::{Node, PartitionStatus};
use protocol::records::Batches;
use protocol::wire::Uuid;
use remote::mem::MemoryStore;
use storage::mem::MemDisk;
use tiering::{METADATA_TOPIC, MetadataRecord, SegmentState};

use super::history::{BatchId, History, Observation, Retention};
use super::{Checker, Violations};
use crate::tiered::{ARCHIVE, TOPICS};
use crate::world::{first_segment_base, partition_dir};

const OBJECTS: [&str; 3] = ["indexes", "log", "rsm-manifest"];

/// A segment that has all its objects.
struct StoredSegment {
    offsets: Range<i64>,
    batches: Vec<BatchId>,
}

#[derive(Default)]
pub struct RemoteLogs {
    /// The settings of [`ARCHIVE`]. The other topics keep all records.
    pub retention: Retention,
    pub has_unclean_elections: bool,
    /// The deletion of these topics was requested.
    pub deleted_topics: BTreeSet<Uuid>,
    /// These nodes have lost a segment to a fault, so they have a gap until they are repaired.
    pub damaged_nodes: BTreeSet<i32>,
    /// Some node may still act on the request to take [`ARCHIVE`] out of tiered storage.
    pub is_purging: bool,
    /// The metadata offset from which the topic is tiered again.
    purge_end: Option<i64>,
    /// The partitions by their folders in the store.
    histories: BTreeMap<String, History>,
    /// The segments by their keys without the ending.
    stored: BTreeMap<String, StoredSegment>,
    /// The key and the state of each segment in `__remote_log_metadata`.
    listed: BTreeMap<Uuid, (String, SegmentState)>,
    /// The segments whose copy was finished at some time.
    finished: BTreeSet<String>,
    metadata_positions: BTreeMap<i32, i64>,
}

fn folder(topic: &str, id: Uuid, partition: i32) -> String {
    format!("{topic}-{id}/{partition}")
}

fn folder_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn segment_of(key: &str) -> &str {
    key.rsplit_once('.').map_or(key, |(segment, _)| segment)
}

fn segments_in<'a>(
    stored: &'a BTreeMap<String, StoredSegment>,
    folder: &'a str,
) -> impl Iterator<Item = &'a StoredSegment> {
    let from = stored.range(folder.to_owned()..);
    from.take_while(move |(key, _)| folder_of(key) == folder).map(|(_, segment)| segment)
}

impl RemoteLogs {
    pub fn history(&mut self, topic: &str, id: Uuid, partition: i32) -> &mut History {
        let new = || match topic {
            ARCHIVE => History::new(id, self.retention, self.has_unclean_elections),
            _ => History::new(id, Retention::Unlimited, false),
        };
        self.histories.entry(folder(topic, id, partition)).or_insert_with(new)
    }

    /// The offset from which a partition's records must exist.
    pub fn required_start(&self, of: &PartitionStatus) -> i64 {
        self.histories.get(&folder(&of.topic, of.topic_id, of.partition)).map_or(0, History::required_start)
    }

    pub fn check(
        &mut self,
        nodes: &[(&Node, &MemDisk)],
        store: &MemoryStore,
        now_ms: i64,
        violations: &mut Violations,
    ) {
        let mut replicas = Vec::new();
        for (node, disk) in nodes {
            let status = node.status();
            for partition in status.broker.into_iter().flat_map(|broker| broker.partitions) {
                if TOPICS.contains(&partition.topic.as_str()) {
                    let local_start = self.read_replica(status.node_id, &partition, disk, violations);
                    replicas.push((status.node_id, partition, local_start));
                } else if partition.topic == METADATA_TOPIC && partition.is_leader {
                    self.read_metadata(&partition, disk);
                }
            }
        }
        let deleted = self.read_store(store, violations);
        self.follow_purge(nodes);
        for (folder, history) in &mut self.histories {
            history.is_deleted = self.deleted_topics.contains(&history.topic_id);
            history.check(now_ms, |checker, what| violations.report(checker, format!("{folder}: {what}")));
        }
        for (key, segment) in deleted.iter().filter(|(key, _)| self.finished.contains(key)) {
            self.check_deletion(key, segment, now_ms, violations);
        }
        for (id, partition, local_start) in replicas {
            self.check_head(id, &partition, local_start, violations);
        }
    }

    /// Returns the base offset of the first segment.
    fn read_replica(
        &mut self,
        id: i32,
        of: &PartitionStatus,
        disk: &MemDisk,
        violations: &mut Violations,
    ) -> Option<i64> {
        let dir = partition_dir(disk, &of.topic, of.partition)?;
        let history = self.history(&of.topic, of.topic_id, of.partition);
        let committed_end = if of.isr.contains(&id) { of.high_watermark } else { 0 };
        let segments = disk.files_with(&dir, ".log");
        // A slow disk still has segments that the log has deleted.
        let written = segments.iter().rev().take(of.segments).map(|bytes| bytes.len() as u64).sum();
        history.unwritten_bytes = history.unwritten_bytes.max(of.size_bytes.saturating_sub(written));
        for bytes in segments {
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                // A power loss can tear a batch that no reader gets.
                if batch.header.next_offset().0 <= committed_end {
                    history.on_committed(&batch, &format_args!("node {id}"), violations);
                } else {
                    history.on_uncommitted(&batch);
                }
            }
        }
        if of.is_leader {
            history.observe(Observation::Hidden { end: of.log_start, by: format!("the log start of leader {id}") });
        }
        let local_start = first_segment_base(disk, &dir)?;
        // A segment may be copied and purged between two checks.
        history.copied_end = history.copied_end.max(local_start);
        Some(local_start)
    }

    fn read_metadata(&mut self, of: &PartitionStatus, disk: &MemDisk) {
        let position = self.metadata_positions.entry(of.partition).or_default();
        let dir = partition_dir(disk, &of.topic, of.partition).filter(|_| *position < of.high_watermark);
        let (mut scratch, mut records) = (Default::default(), Vec::new());
        for bytes in dir.iter().flat_map(|dir| disk.files_with(dir, ".log")) {
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                if batch.header.base_offset.0 == *position && *position < of.high_watermark {
                    *position = batch.header.next_offset().0;
                    let all = batch.records(&mut scratch).expect("a committed batch is intact");
                    records.extend(all.flatten().filter_map(|record| MetadataRecord::decode(record.value?)));
                }
            }
        }
        records.into_iter().for_each(|record| self.apply(record));
    }

    fn apply(&mut self, record: MetadataRecord) {
        match record {
            MetadataRecord::CopyStarted(of) => {
                let key =
                    format!("{}/{:020}-{}", folder(&of.topic, of.key.topic_id, of.key.partition), of.start.0, of.id);
                self.listed.entry(of.id).or_insert((key, SegmentState::CopyStarted));
            }
            // Only Apache Kafka deletes such a copy before it expires.
            MetadataRecord::Update { annotations, .. } if annotations.is_replaced => {}
            MetadataRecord::Update { id, state: new, .. } => {
                let Some((key, state)) = self.listed.get_mut(&id).filter(|(_, state)| (*state as u8) < new as u8)
                else {
                    return;
                };
                match new {
                    SegmentState::DeleteFinished if *state != SegmentState::DeleteStarted => return,
                    SegmentState::DeleteFinished => return drop(self.listed.remove(&id)),
                    SegmentState::CopyFinished => _ = self.finished.insert(key.clone()),
                    _ => {}
                }
                *state = new;
            }
            MetadataRecord::PartitionDeleted { .. } => {}
        }
    }

    /// Returns the segments that have lost an object since the last call.
    fn read_store(&mut self, store: &MemoryStore, violations: &mut Violations) -> Vec<(String, StoredSegment)> {
        let keys = store.keys();
        let groups = keys.chunk_by(|a, b| segment_of(a) == segment_of(b));
        let complete: BTreeSet<&str> =
            groups.filter(|of| of.len() == OBJECTS.len()).map(|of| segment_of(&of[0])).collect();
        for key in &complete {
            let Some(history) = self.histories.get_mut(folder_of(key)).filter(|_| !self.stored.contains_key(*key))
            else {
                continue;
            };
            let bytes = store.object(&format!("{key}.log")).expect("it was listed");
            let (mut batches, mut end) = (Vec::new(), 0);
            for batch in Batches::new(&bytes).map_while(Result::ok) {
                batches.push(history.on_committed(&batch, &"the store", violations));
                end = batch.header.next_offset().0;
            }
            history.copied_end = history.copied_end.max(end);
            let start = batches.first().map_or(end, |batch| batch.base);
            self.stored.insert((*key).to_owned(), StoredSegment { offsets: start..end, batches });
        }
        self.stored.extract_if(.., |key, _| !complete.contains(key.as_str())).collect()
    }

    /// The operator reports this too, because it may enable tiering again, or all nodes may restart, before the next check.
    pub fn on_untiered(&mut self) {
        (self.is_purging, self.purge_end) = (true, None);
    }

    /// A topic that leaves tiered storage gives up all records that the store has until every node knows that it is tiered again.
    fn follow_purge(&mut self, nodes: &[(&Node, &MemDisk)]) {
        let offset = |node: &Node| node.status().metadata_offset;
        let newest = nodes.iter().map(|(node, _)| *node).max_by_key(|node| offset(node));
        if let Some(newest) = newest.filter(|node| node.image().topic(ARCHIVE).is_some()) {
            if !crate::tiered::is_tiered(newest.image()) {
                self.on_untiered();
            } else if self.is_purging && self.purge_end.is_none() {
                self.purge_end = Some(offset(newest));
            }
        }
        for (_, history) in self.histories.iter_mut().filter(|(of, _)| self.is_purging && of.starts_with(ARCHIVE)) {
            history.on_delete_records(history.copied_end);
        }
        let is_known_to_all = |end: &i64| {
            nodes.len() == crate::simulation::NODES as usize && nodes.iter().all(|(node, _)| offset(node) >= *end)
        };
        if self.purge_end.take_if(|end| is_known_to_all(end)).is_some() {
            self.is_purging = false;
        }
    }

    fn check_deletion(&self, key: &str, segment: &StoredSegment, now_ms: i64, violations: &mut Violations) {
        let history = &self.histories[folder_of(key)];
        let has_copy = |id: &BatchId| segments_in(&self.stored, folder_of(key)).any(|other| other.batches.contains(id));
        if let Some(lost) = segment.batches.iter().find(|id| !history.may_be_gone(**id, now_ms) && !has_copy(id)) {
            let what = format!(
                "{key} was deleted, although offset {} of epoch {} is within its retention",
                lost.base, lost.epoch
            );
            violations.report(Checker::RemoteRetention, what);
        }
    }

    fn check_head(&self, id: i32, of: &PartitionStatus, local_start: Option<i64>, violations: &mut Violations) {
        let folder = folder(&of.topic, of.topic_id, of.partition);
        let Some(local_start) = local_start.filter(|_| !self.damaged_nodes.contains(&id)) else { return };
        let mut covered = of.log_start.max(self.histories[&folder].required_start());
        // The keys sort by the first offset.
        for StoredSegment { offsets, .. } in segments_in(&self.stored, &folder) {
            covered = if offsets.start <= covered { covered.max(offsets.end) } else { covered };
        }
        if covered < local_start {
            let what = format!(
                "{folder}: the segments of node {id} begin at {local_start}, and the store lacks offset {covered}"
            );
            violations.report(Checker::RemoteLogs, what);
        }
    }

    /// Returns an object or an entry of the metadata that has to go. `starts` has the log start of each tiered partition, or `None` if
    /// the partition may keep segments of another history.
    pub fn find_leftover(
        &self,
        store: &MemoryStore,
        forgotten: &BTreeSet<Uuid>,
        starts: &[(&PartitionStatus, Option<i64>)],
    ) -> Option<String> {
        let starts: BTreeMap<String, Option<i64>> =
            starts.iter().map(|(of, start)| (folder(&of.topic, of.topic_id, of.partition), *start)).collect();
        for (key, state) in self.listed.values() {
            let is_used = |start: &Option<i64>| self.stored.get(key).is_some_and(|of| Some(of.offsets.end) > *start);
            let may_stay = match state {
                SegmentState::CopyFinished => starts.get(folder_of(key)).is_some_and(is_used),
                SegmentState::CopyStarted => starts.get(folder_of(key)) == Some(&None),
                _ => false,
            };
            if !may_stay {
                let (end, start) = (self.stored.get(key).map(|of| of.offsets.end), starts.get(folder_of(key)));
                return Some(format!(
                    "{key} is still listed as {state:?}; it ends at {end:?}, and the log starts at {start:?}"
                ));
            }
        }
        let listed: BTreeSet<&str> = self.listed.values().map(|(key, _)| key.as_str()).collect();
        let is_forgotten = |key: &str| forgotten.iter().any(|id| segment_of(key).ends_with(&id.to_string()));
        let orphan = store.keys().into_iter().find(|key| !listed.contains(segment_of(key)) && !is_forgotten(key));
        orphan.map(|key| format!("the store keeps {key}, which {METADATA_TOPIC} does not list"))
    }
}
