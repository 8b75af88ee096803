//! `storage remote verify` reads the segments that `__remote_log_metadata` lists from the store itself, and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use protocol::enums::list_offsets_timestamp::{EARLIEST, EARLIEST_LOCAL, LATEST};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use remote::{Depth, ErrorKind, RemoteSegment, SegmentStore, StoreError};
use serde_json::{Value, json};
use tiering::{Catalog, METADATA_TOPIC, MetadataRecord, SegmentState, metadata_partition};

use super::remote::{location, store_settings};
use super::remote_describe::Selection;
use crate::argparse::{Parsed, Program, append, flag, required, value};
use crate::bootstrap;
use crate::client::consumer::{Consumer, FetchConfig, Message, Reset, TopicPartition};
use crate::client::{Client, Topics};
use crate::progress::Progress;
use crate::terminal::Terminal;

const PROGRAM: Program = Program {
    name: "storage remote verify",
    about: "Reads the remote segments from the store, and reports those that are missing or damaged. It changes nothing, and \
            needs Read on __remote_log_metadata. Exit code: 0 all intact, 1 a finding, 2 unknown.",
    examples: &[
        "zwirn storage remote verify -c server-1.properties",
        "zwirn storage remote verify -c server-1.properties --topic orders --objects-only",
    ],
    options: &[
        required("config", "-c", "A broker's server.properties, which names the store."),
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client."),
        append("topic", "", "Verify only this topic. May be repeated."),
        flag("objects-only", "", "Check that the objects exist and have their length, without reading the batches."),
        flag("json", "", "Print one JSON object per partition."),
    ],
    commands: &[],
};

const FINDING: u8 = 1;
const UNKNOWN: u8 = 2;
/// A leader has this long to answer.
const PATIENCE: Duration = Duration::from_secs(10);
const FETCH_WAIT: Duration = Duration::from_millis(100);
/// The store counts as down after this many segments in a row, because each failure can take a minute.
const OUTAGES_MAX: usize = 3;

#[derive(Default)]
struct Partition {
    name: TopicPartition,
    catalog: Catalog,
    log_start: Offset,
    /// The leader's segments begin here.
    local_start: Offset,
    /// The outcome for each segment that was read.
    results: BTreeMap<Uuid, Result<(), StoreError>>,
    /// Why the offsets are unknown.
    problem: Option<String>,
}

type Partitions = BTreeMap<PartitionKey, Partition>;

struct Finding {
    kind: &'static str,
    segment: Option<Uuid>,
    offsets: Range<Offset>,
    reason: String,
    is_local: bool,
    /// Neither the leader's disk nor an intact segment has these offsets.
    without_copy: Vec<Range<Offset>>,
}

#[derive(Default)]
struct Report {
    intact: usize,
    findings: Vec<Finding>,
    /// The segments that were out of reach.
    unchecked: usize,
    problem: Option<String>,
}

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    match PROGRAM.parse(args, terminal) {
        Ok(parsed) => run(&parsed, terminal).unwrap_or_else(|message| {
            terminal.error(message);
            UNKNOWN
        }),
        Err(0) => 0,
        Err(_) => UNKNOWN,
    }
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let path = parsed.get("config").unwrap_or_default();
    let settings = store_settings(path, &super::load(path)?)?;
    let objects = stores::connect(&settings, &stores::Environment::of_process())?;
    let store = SegmentStore::new(objects, stores::format(&settings)?, 0);
    let mut client = bootstrap::connect(parsed)?;
    let selection = Selection::find(&mut client, parsed.all("topic"))?;
    if selection.topics.is_empty() {
        let none = || "No topic that you may describe has remote.storage.enable=true.".to_owned();
        return Err(selection.warning().unwrap_or_else(none));
    }
    let mut partitions = Partitions::new();
    for (name, topic) in selection.topics.iter().filter_map(|name| client.metadata.topics.get_key_value(name)) {
        for &index in topic.partitions.keys() {
            let partition = Partition { name: (name.clone(), index), ..Default::default() };
            partitions.insert(PartitionKey::new(topic.id, index), partition);
        }
    }
    let mut reader = MetadataReader::new(client, &partitions)?;
    reader.catch_up(&mut partitions)?;
    let depth = if parsed.has("objects-only") { Depth::Objects } else { Depth::Batches };
    read_segments(&store, depth, &mut partitions);
    // A broker records the start of a deletion before it removes an object, so this rules out what retention has deleted since.
    reader.catch_up(&mut partitions)?;

    let mut reports: Vec<_> = partitions.values().map(|partition| (&partition.name, partition.report())).collect();
    reports.sort_by_key(|(name, _)| *name);
    for (name, report) in &reports {
        match parsed.has("json") {
            true => terminal.row(report.to_json(name)),
            false => report.lines().for_each(|line| terminal.row(format_args!("{}-{}: {line}", name.0, name.1))),
        }
    }
    let sum = |count: fn(&Report) -> usize| reports.iter().map(|(_, report)| count(report)).sum::<usize>();
    let (findings, unknown) = (sum(|of| of.findings.len()), sum(|of| of.problem.is_some().into()));
    if !parsed.has("json") {
        let limit = if depth == Depth::Objects { " The batches were not read." } else { "" };
        let (store, intact, all) = (location(&settings), sum(|of| of.intact), reports.len());
        terminal.row(format_args!("The store is {store}.{limit}"));
        terminal.row(format_args!(
            "Intact segments: {intact}. Findings: {findings}. Partitions that could not be checked: {unknown} of {all}."
        ));
    }
    selection.warning().into_iter().for_each(|warning| terminal.error(warning));
    Ok(match (findings, unknown + selection.unread) {
        (0, 0) => 0,
        (0, _) => UNKNOWN,
        _ => FINDING,
    })
}

fn read_segments(store: &SegmentStore, depth: Depth, partitions: &mut Partitions) {
    let total = partitions.values().flat_map(Partition::segments).map(|segment| u64::from(segment.size)).sum();
    let (mut progress, mut done, mut outages) = (Progress::new(), 0u64, Vec::<String>::new());
    for partition in partitions.values_mut() {
        let verify = |segment: &RemoteSegment| {
            progress.update(done, total, || format!("Reading {}-{}", partition.name.0, partition.name.1));
            done += u64::from(segment.size);
            if let Some(outage) = outages.get(OUTAGES_MAX - 1) {
                return (
                    segment.id,
                    Err(StoreError::new(ErrorKind::Unavailable, format!("the store is down: {outage}"))),
                );
            }
            let result = store.verify(segment, depth);
            match &result {
                Err(error) if error.kind == ErrorKind::Unavailable => outages.push(error.message.clone()),
                _ => outages.clear(),
            }
            (segment.id, result)
        };
        partition.results = partition.segments().into_iter().map(verify).collect();
    }
    progress.clear();
}

/// Follows the partitions of `__remote_log_metadata` that describe the selected partitions.
struct MetadataReader {
    consumer: Consumer,
    partition_count: i32,
}

impl MetadataReader {
    fn new(mut client: Client, partitions: &Partitions) -> Result<MetadataReader, String> {
        client.settings.api_timeout = client.settings.api_timeout.min(PATIENCE);
        client.settings.request_timeout = client.settings.request_timeout.min(PATIENCE);
        client.refresh("metadata", Topics::Named(&[METADATA_TOPIC]), false).map_err(unreadable)?;
        let partition_count = match client.metadata.topics.get(METADATA_TOPIC) {
            Some(topic) if !topic.partitions.is_empty() => i32::try_from(topic.partitions.len()).map_err(unreadable)?,
            Some(topic) if !client.metadata.is_missing(METADATA_TOPIC) => return Err(unreadable(topic.error.name())),
            _ => return Err(unreadable("it does not exist")),
        };
        let config = FetchConfig { reset: Reset::Earliest, max_wait: FETCH_WAIT, ..Default::default() };
        let mut consumer = Consumer::new(client, config);
        for key in partitions.keys() {
            consumer.assign(METADATA_TOPIC, metadata_partition(*key, partition_count), None);
        }
        Ok(MetadataReader { consumer, partition_count })
    }

    /// A copy is listed before the local start passes it, and the log start passes it before it is deleted. In this order, a
    /// busy partition therefore shows no gap.
    fn catch_up(&mut self, partitions: &mut Partitions) -> Result<(), String> {
        self.ask_leaders(partitions, EARLIEST_LOCAL, |partition| &mut partition.local_start);
        self.read_to_end(partitions)?;
        self.ask_leaders(partitions, EARLIEST, |partition| &mut partition.log_start);
        for (key, partition) in partitions {
            let id = self.consumer.client.metadata.topics.get(&partition.name.0).map(|topic| topic.id);
            if partition.catalog.is_partition_deleted() || id != Some(key.topic_id) {
                partition.problem = Some("the topic was deleted during the check".to_owned());
            }
        }
        Ok(())
    }

    fn ask_leaders(&mut self, partitions: &mut Partitions, time: i64, field: fn(&mut Partition) -> &mut Offset) {
        let known = partitions.values().filter(|partition| partition.problem.is_none());
        let wanted: Vec<_> = known.map(|partition| (partition.name.clone(), time)).collect();
        let found = self.consumer.client.offsets(&wanted, false);
        for partition in partitions.values_mut().filter(|partition| partition.problem.is_none()) {
            match found.get(&partition.name) {
                Some(Ok(found)) if found.offset >= 0 => *field(partition) = Offset(found.offset),
                Some(Err(error)) => {
                    partition.problem = Some(format!("the leader does not report its offsets: {error}"))
                }
                _ => partition.problem = Some("the leader does not report its offsets".to_owned()),
            }
        }
    }

    fn read_to_end(&mut self, partitions: &mut Partitions) -> Result<(), String> {
        let MetadataReader { consumer, partition_count } = self;
        let wanted: Vec<_> = consumer.assigned().into_iter().map(|key| (key, LATEST)).collect();
        let found = consumer.client.offsets(&wanted, false).into_iter();
        let ends: Result<Vec<_>, _> = found.map(|(key, end)| end.map(|end| (key, end.offset))).collect();
        let ends = ends.map_err(unreadable)?;
        // A record that cannot be decoded lists no segment, which shows as a gap.
        let mut apply = |message: &Message<'_>| {
            if let Some(record) = message.record.value.and_then(MetadataRecord::decode)
                && metadata_partition(record.key(), *partition_count) == message.partition
                && let Some(partition) = partitions.get_mut(&record.key())
            {
                partition.catalog.apply(record);
            }
            true
        };
        let (mut before, mut since) = (BTreeSet::new(), Instant::now());
        loop {
            let positions = ends.iter().map(|(key, end)| (key.1, consumer.position(key), *end));
            let behind: BTreeSet<_> = positions.filter(|(_, at, end)| *at < Some(*end)).collect();
            let Some(&(first, ..)) = behind.first() else { return Ok(()) };
            if behind != before {
                (before, since) = (behind, Instant::now());
            } else if since.elapsed() > PATIENCE {
                return Err(unreadable(format_args!("its partition {first} returns no records")));
            }
            consumer.poll(FETCH_WAIT, &mut apply).map_err(unreadable)?;
        }
    }
}

fn unreadable(why: impl std::fmt::Display) -> String {
    format!("The topic {METADATA_TOPIC} cannot be read: {why}")
}

impl Partition {
    /// The finished segments that end behind the log start, in order.
    fn segments(&self) -> Vec<&RemoteSegment> {
        let finished = self.catalog.segments(SegmentState::CopyFinished).map(|segment| &**segment);
        finished.filter(|of| self.problem.is_none() && of.end > self.log_start).collect()
    }

    fn report(&self) -> Report {
        if self.problem.is_some() {
            return Report { problem: self.problem.clone(), ..Default::default() };
        }
        let (segments, remote) = (self.segments(), self.log_start..self.local_start);
        let intact: Vec<_> = segments.iter().filter(|of| self.results.get(&of.id) == Some(&Ok(()))).collect();
        let intact_spans: Vec<_> =
            intact.iter().flat_map(|segment| epoch_spans(segment).map(|span| (segment.id, span))).collect();
        let mut report = Report { intact: intact.len(), ..Default::default() };
        for segment in &segments {
            let Some(Err(error)) = self.results.get(&segment.id) else { continue };
            if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Damaged) {
                report.unchecked += 1;
                report.problem.get_or_insert_with(|| error.message.clone());
                continue;
            }
            // After an unclean election, the same offsets can hold other records. Only a copy with the same epoch counts.
            let without_copy = epoch_spans(segment).flat_map(|(epoch, offsets)| {
                let copies = intact_spans
                    .iter()
                    .filter(|(id, (of, _))| *of == epoch && !self.catalog.supersedes(segment.id, *id));
                let copies = copies.map(|(_, (_, offsets))| offsets.clone());
                gaps(offsets.start.max(remote.start)..offsets.end.min(remote.end), copies)
            });
            let (offsets, without_copy) =
                (segment.start.max(self.log_start)..segment.end, Vec::from_iter(without_copy));
            if without_copy.is_empty() && self.catalog.is_replaced(segment.id) {
                continue;
            }
            report.findings.push(Finding {
                kind: if error.kind == ErrorKind::NotFound { "missing" } else { "damaged" },
                segment: Some(segment.id),
                reason: error.message.clone(),
                is_local: offsets.start >= self.local_start,
                without_copy,
                offsets,
            });
        }
        let unlisted = gaps(remote, segments.iter().map(|segment| segment.start..segment.end));
        report.findings.extend(unlisted.into_iter().map(|offsets| Finding {
            kind: "unlisted",
            segment: None,
            reason: format!("{METADATA_TOPIC} lists no segment for them, although the store may have one"),
            is_local: false,
            without_copy: vec![offsets.clone()],
            offsets,
        }));
        report.findings.sort_by_key(|finding| finding.offsets.start);
        report
    }
}

fn epoch_spans(segment: &RemoteSegment) -> impl Iterator<Item = (LeaderEpoch, Range<Offset>)> {
    let ends = segment.epochs.iter().skip(1).map(|next| next.start_offset).chain([segment.end]);
    let entries = segment.epochs.iter().zip(ends);
    entries.map(|(entry, end)| (entry.epoch, entry.start_offset.max(segment.start)..end.min(segment.end)))
}

/// Returns the parts of `offsets` that none of the `held` ranges contains.
fn gaps(offsets: Range<Offset>, held: impl Iterator<Item = Range<Offset>>) -> Vec<Range<Offset>> {
    let mut held: Vec<_> = held.filter(|of| of.start.max(offsets.start) < of.end.min(offsets.end)).collect();
    held.sort_by_key(|range| range.start);
    let (mut gaps, mut at) = (Vec::new(), offsets.start);
    for range in held {
        gaps.push(at..range.start);
        at = at.max(range.end);
    }
    gaps.push(at..offsets.end);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

impl Report {
    fn lines(&self) -> impl Iterator<Item = String> {
        let span = |offsets: &Range<Offset>| format!("{} to {}", offsets.start, offsets.end - 1);
        let findings = self.findings.iter().map(move |finding| {
            let copies = match &finding.without_copy[..] {
                [] if finding.is_local => "The leader still has these offsets on its disk".to_owned(),
                [] => "Another intact segment has the offsets that are not on the leader's disk".to_owned(),
                lost => format!(
                    "Offsets {} are not on the leader's disk, and no intact copy was found",
                    lost.iter().map(span).collect::<Vec<_>>().join(", ")
                ),
            };
            let reason = finding.reason.trim_end_matches('.');
            format!("{}: offsets {}: {reason}. {copies}.", finding.kind, span(&finding.offsets))
        });
        findings.chain(self.problem.iter().map(|problem| match self.unchecked {
            0 => format!("unknown: {problem}"),
            count => format!("unknown: {count} of its segments could not be read: {problem}"),
        }))
    }

    fn to_json(&self, (topic, partition): &TopicPartition) -> Value {
        let span = |of: &Range<Offset>| json!({"first_offset": of.start.0, "last_offset": (of.end - 1).0});
        let finding = |finding: &Finding| {
            json!({
                "kind": finding.kind,
                "segment": finding.segment.map(|id| id.to_string()),
                "first_offset": finding.offsets.start.0,
                "last_offset": (finding.offsets.end - 1).0,
                "reason": finding.reason,
                "local": finding.is_local,
                "without_copy": finding.without_copy.iter().map(span).collect::<Value>(),
            })
        };
        let result = match (self.findings.is_empty(), &self.problem) {
            (true, None) => "intact",
            (true, Some(_)) => "unknown",
            (false, _) => "damaged",
        };
        json!({
            "topic": topic,
            "partition": partition,
            "result": result,
            "intact_segments": self.intact,
            "unchecked_segments": self.unchecked,
            "findings": self.findings.iter().map(finding).collect::<Value>(),
            "problem": self.problem,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::NodeId;
    use storage::EpochEntry;

    use super::*;

    fn set_state(partition: &mut Partition, id: Uuid, state: SegmentState) {
        let key = PartitionKey::new(Uuid::ONE, 0);
        partition.catalog.apply(MetadataRecord::Update {
            topic: "t".to_owned(),
            key,
            id,
            custom: None,
            state,
            annotations: Default::default(),
        });
    }

    fn add(partition: &mut Partition, offsets: Range<i64>, epoch: i32, error: Option<ErrorKind>) -> Uuid {
        let (id, start) = (Uuid([partition.results.len() as u8; 16]), Offset(offsets.start));
        partition.catalog.apply(MetadataRecord::CopyStarted(Arc::new(RemoteSegment {
            topic: "t".to_owned(),
            key: PartitionKey::new(Uuid::ONE, 0),
            id,
            start,
            end: Offset(offsets.end),
            broker: NodeId(1),
            copied_ms: 0,
            max_timestamp: 0,
            epochs: vec![EpochEntry { epoch: LeaderEpoch(epoch), start_offset: start }],
            size: 1,
            custom: None,
            may_have_aborts: false,
        })));
        set_state(partition, id, SegmentState::CopyFinished);
        partition.results.insert(id, error.map_or(Ok(()), |kind| Err(StoreError::new(kind, "why"))));
        id
    }

    #[test]
    fn a_copy_needs_the_same_epoch_and_a_deleted_segment_is_no_finding() {
        let mut partition = Partition { log_start: Offset(10), local_start: Offset(35), ..Default::default() };
        let expired = add(&mut partition, 0..20, 1, Some(ErrorKind::NotFound));
        add(&mut partition, 20..40, 1, Some(ErrorKind::Damaged));
        add(&mut partition, 5..25, 1, None);
        add(&mut partition, 25..40, 2, None);
        let lines = |partition: &Partition| partition.report().lines().collect::<Vec<_>>();
        let missing =
            "missing: offsets 10 to 19: why. Another intact segment has the offsets that are not on the leader's disk.";
        let damaged = "damaged: offsets 20 to 39: why. Offsets 25 to 34 are not on the leader's disk, and no intact copy was found.";
        assert_eq!(lines(&partition), [missing, damaged]);
        set_state(&mut partition, expired, SegmentState::DeleteStarted);
        assert_eq!(lines(&partition), [damaged]);
    }
}
