//! Consumer lag in records and in time. The lag in time is the age of the oldest record that a group has not committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use chronicle::load::WITH_LAGS;
use protocol::enums::list_offsets_timestamp::{EARLIEST, LATEST};
use protocol::wire::Uuid;
use tools::client::Topics;
use tools::client::consumer::TopicPartition;

use crate::api::{Result, Session};
use crate::search::ReadError;
use crate::{load, offsets};

/// One query reads at most this many records for their timestamps, in at most this time. A live view keeps the timestamps,
/// so its next query reads others.
const READS_MAX: usize = 100;
const READ_TIME: Duration = Duration::from_secs(1);
/// Transaction markers may precede the next record. The lookup reads past this many batches.
const BATCHES_MAX: usize = 4;

/// Where a group stands in each partition.
pub type Positions = BTreeMap<TopicPartition, Position>;
/// The timestamp of the first record at or after an offset, by topic id, partition and offset.
pub type TimestampCache = BTreeMap<(Uuid, i32, i64), i64>;

#[derive(Clone, Copy)]
pub enum Position {
    Committed(i64),
    /// A share group may have finished records above its start offset, so its coordinator computes the lag.
    Shared {
        start_offset: i64,
        lag: Option<i64>,
    },
}

impl Position {
    pub fn offset(self) -> i64 {
        let (Position::Committed(offset) | Position::Shared { start_offset: offset, .. }) = self;
        offset
    }

    fn lag(self, end: Option<i64>) -> Option<i64> {
        match self {
            Position::Committed(offset) => end.map(|end| end.saturating_sub(offset).max(0)),
            Position::Shared { lag, .. } => lag,
        }
    }
}

#[derive(Clone, Copy, Default)]
pub struct PartitionLag {
    pub end: Option<i64>,
    pub records: Option<i64>,
    /// This is unknown if the visitor may not read the topic, or if the query has read its share of records.
    pub ms: Option<i64>,
}

#[derive(Default)]
pub struct GroupLag(pub BTreeMap<TopicPartition, PartitionLag>);

impl GroupLag {
    pub fn records(&self) -> Option<i64> {
        self.0.values().filter_map(|lag| lag.records).reduce(i64::saturating_add)
    }

    /// A group with lag has no time until that of a lagging partition is known.
    pub fn ms(&self) -> Option<i64> {
        let is_behind = self.records()? > 0;
        self.0.values().filter(|lag| !is_behind || lag.records != Some(0)).filter_map(|lag| lag.ms).max()
    }

    /// Whether a partition is missing from the totals.
    pub fn is_partial(&self) -> bool {
        self.0.values().any(|lag| lag.records.is_none())
    }
}

/// Returns the lag of each group, in the same order.
pub fn measure(session: &mut Session, groups: &[&Positions]) -> Result<Vec<GroupLag>> {
    let partitions: BTreeSet<&TopicPartition> = groups.iter().flat_map(|positions| positions.keys()).collect();
    let topics: BTreeSet<&str> = partitions.iter().map(|(topic, _)| topic.as_str()).collect();
    session.client.refresh("describeTopics", Topics::Named(&Vec::from_iter(topics)), false)?;
    let starts = offsets::look_up(&mut session.client, partitions.iter().copied().cloned(), EARLIEST);
    let ends = offsets::look_up(&mut session.client, partitions.into_iter().cloned(), LATEST);
    let (mut lags, mut reads) = (Vec::new(), Vec::new());
    for (group, positions) in groups.iter().enumerate() {
        let (mut lag, mut behind) = (GroupLag::default(), Vec::new());
        for (key, position) in *positions {
            let end = ends.get(key).copied();
            let records = position.lag(end);
            lag.0.insert(key.clone(), PartitionLag { end, records, ms: records.filter(|records| *records == 0) });
            if let Some((records @ 1.., end)) = records.zip(end) {
                // The stored start offset of a share group may still point at a finished record, so it is not used here.
                let next = end.saturating_sub(records).max(starts.get(key).copied().unwrap_or(0));
                behind.push((-records, key, next..end));
            }
        }
        // Each group's worst partition is read before any group's second worst.
        behind.sort_by_key(|(records, ..)| *records);
        reads.extend(
            behind
                .into_iter()
                .enumerate()
                .map(|(rank, (records, key, offsets))| ((rank, records), group, key, offsets)),
        );
        lags.push(lag);
    }
    reads.sort_by_key(|(order, ..)| *order);
    let mut lookup = TimestampLookup::new(session);
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    for (_, group, key, offsets) in reads {
        if let Some(lag) = lags[group].0.get_mut(key) {
            lag.ms = lookup.age_ms(key, offsets, now_ms);
        }
    }
    Ok(lags)
}

struct TimestampLookup<'a> {
    session: &'a mut Session,
    /// The previous query's timestamps. Those that this query does not need are dropped with it.
    previous: TimestampCache,
    denied: BTreeSet<Uuid>,
    reads: usize,
    deadline: Instant,
}

impl TimestampLookup<'_> {
    fn new(session: &mut Session) -> TimestampLookup<'_> {
        let previous = std::mem::take(&mut session.timestamps);
        TimestampLookup { session, previous, denied: BTreeSet::new(), reads: 0, deadline: Instant::now() + READ_TIME }
    }

    /// Returns the age of the first record among `offsets`, or 0 if they hold no record.
    fn age_ms(
        &mut self,
        (topic, partition): &TopicPartition,
        offsets: std::ops::Range<i64>,
        now_ms: i64,
    ) -> Option<i64> {
        let session = &mut *self.session;
        let key = (session.client.metadata.topics.get(topic)?.id, *partition, offsets.start);
        let mut timestamp = session.timestamps.get(&key).or(self.previous.get(&key)).copied();
        let (mut reader, _) = session.read(topic);
        let (mut next, reads_max) = (offsets.start, READS_MAX.min(self.reads + BATCHES_MAX));
        while timestamp.is_none() && next < offsets.end {
            if self.reads >= reads_max || Instant::now() >= self.deadline || self.denied.contains(&key.0) {
                return None;
            }
            self.reads += 1;
            let read = reader.read_batch(*partition, next..offsets.end, |record| {
                timestamp.get_or_insert(record.timestamp);
                Ok(0)
            });
            if let Err(ReadError::Denied(_)) = read {
                self.denied.insert(key.0);
            }
            next = read.ok()?;
        }
        let Some(timestamp) = timestamp else { return Some(0) };
        session.timestamps.insert(key, timestamp);
        (timestamp >= 0).then(|| (now_ms - timestamp).max(0))
    }
}

/// Returns each group's recent lag from its coordinator, oldest sample first. `topic` limits it to one topic.
pub fn trends(session: &mut Session, topic: Option<&str>) -> Result<BTreeMap<String, Vec<i64>>> {
    let mut trends: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    let histories = load::reports(session, WITH_LAGS)?.into_values().flat_map(|report| report.lags);
    for history in histories.filter(|history| topic.is_none_or(|topic| topic == history.topic)) {
        // The histories of a group's topics end at the same time, but may have begun at different times.
        let (sum, mut other) = (trends.entry(history.group).or_default(), history.samples);
        if other.len() > sum.len() {
            std::mem::swap(sum, &mut other);
        }
        sum.iter_mut().rev().zip(other.iter().rev()).for_each(|(sum, lag)| *sum = sum.saturating_add(*lag));
    }
    Ok(trends)
}
