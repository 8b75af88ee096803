//! Consumer lag in records and in time. The lag in time is the age of the oldest record that a group has not committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use protocol::wire::Uuid;
use tools::client::consumer::TopicPartition;
use tools::client::lag::{Doubt, Lag, LogRange, NO_OFFSETS, Positions, commits};
use tools::client::{CommitCheck, Topics};

use crate::api::{Result, Session};
use crate::group_offsets::{Group, load_offsets};
use crate::load::Survey;
use crate::offsets;
use crate::search::ReadError;

/// One query reads at most this many records for their timestamps, in at most this time. A live view keeps the timestamps,
/// so its next query reads others.
const READS_MAX: usize = 100;
const READ_TIME: Duration = Duration::from_secs(1);
/// Transaction markers may precede the next record. The lookup reads past this many batches.
const BATCHES_MAX: usize = 4;
/// A timestamp that is further ahead of this node's clock shows a wrong clock, so the record's age is unknown.
const CLOCK_SKEW_MS: i64 = 2_000;

/// The first record at or after an offset, by topic id, partition and offset.
pub type TimestampCache = BTreeMap<(Uuid, i32, i64), NextRecord>;

#[derive(Clone, Copy)]
pub struct NextRecord {
    timestamp: i64,
    /// Compaction has removed earlier records.
    follows_gap: bool,
}

pub struct PartitionLag {
    pub log: Option<LogRange>,
    /// The lag with its deleted offsets, or the API's name for the reason why it is unknown.
    pub records: std::result::Result<i64, &'static str>,
    /// This is unknown if the record cannot be read or lies in the future, or if the query has read its share of records.
    pub ms: Option<i64>,
    /// The oldest records of the lag are deleted, and their age is unknown.
    has_lost_records: bool,
}

impl PartitionLag {
    fn new(lag: Lag, log: Option<LogRange>) -> PartitionLag {
        let records = match lag {
            Lag::Known(records) => Ok(records),
            Lag::Overtaken { deleted, left } => Ok(deleted.saturating_add(left)),
            Lag::Unknown(Doubt::Unavailable(_)) => Err("unavailable"),
            Lag::Unknown(Doubt::NoCommit) => Err("no-commit"),
            Lag::Unknown(Doubt::BeyondEnd) => Err("beyond-end"),
            Lag::Unknown(Doubt::MaybeOvertaken) => Err("maybe-deleted"),
            Lag::Unknown(Doubt::Truncated) => Err("truncated"),
        };
        let (ms, has_lost_records) = ((records == Ok(0)).then_some(0), matches!(lag, Lag::Overtaken { .. }));
        PartitionLag { log, records, ms, has_lost_records }
    }

    /// Whether `ms` may be too low.
    pub fn is_ms_partial(&self) -> bool {
        self.ms.is_none() || self.has_lost_records
    }

    /// Returns the offsets of the lag that can be read. The stored start offset of a share group may still point at a finished
    /// record, so it is not used here.
    fn unread(&self) -> Option<Range<i64>> {
        let (records, log) = self.records.ok().zip(self.log)?;
        Some(log.end.saturating_sub(records - log.waiting).max(log.start)..log.end).filter(|unread| !unread.is_empty())
    }
}

#[derive(Default)]
pub struct GroupLag {
    pub partitions: BTreeMap<TopicPartition, PartitionLag>,
    /// The totals lack a partition, so they are lower bounds.
    pub is_partial: bool,
    has_topics: bool,
}

impl GroupLag {
    pub fn records(&self) -> Option<i64> {
        let sum = self.partitions.values().filter_map(|lag| lag.records.ok()).reduce(i64::saturating_add);
        sum.or((self.has_topics && !self.is_partial).then_some(0))
    }

    /// A group that has or may have lag has no time until that of a lagging partition is known.
    pub fn ms(&self) -> Option<i64> {
        if self.records()? == 0 && !self.is_partial {
            return Some(0);
        }
        self.partitions.values().filter(|lag| lag.records != Ok(0)).filter_map(|lag| lag.ms).max()
    }

    pub fn is_ms_partial(&self) -> bool {
        self.is_partial || self.partitions.values().any(PartitionLag::is_ms_partial)
    }
}

/// Returns the lag of each group, in the same order. Every partition of a group's topics counts, with or without a position.
pub fn measure(session: &mut Session, groups: &[Group]) -> Result<Vec<GroupLag>> {
    let topics: BTreeSet<&str> = groups.iter().flat_map(|group| &group.topics).map(String::as_str).collect();
    session.client.refresh("describeTopics", Topics::Named(&Vec::from_iter(topics.iter().copied())), false)?;
    let logs = offsets::bounds_and_waiting(session, topics.iter().copied());
    let later = share_lags(session, groups);
    let doubts = doubtful_commits(session, groups, |key| logs.contains_key(key));
    // These partitions have had records or may have had some. A topic that the visitor may not describe has no entry.
    let may_have_records = |key: &TopicPartition| logs.get(key).is_none_or(|log| log.end > 0 || log.waiting > 0);
    let mut occupied: BTreeMap<&str, Vec<TopicPartition>> = BTreeMap::new();
    for name in topics {
        if let Some(topic) = session.client.metadata.topics.get(name).filter(|topic| !topic.partitions.is_empty()) {
            let keys = topic.partitions.keys().map(|partition| (name.to_owned(), *partition));
            occupied.insert(name, keys.filter(may_have_records).collect());
        }
    }
    let (mut lags, mut reads) = (Vec::new(), Vec::new());
    for (index, group) in groups.iter().enumerate() {
        let is_covered = |topic: &String| {
            occupied.get(topic.as_str()).is_some_and(|keys| keys.iter().all(|key| group.positions.contains_key(key)))
        };
        let is_partial = group.lacks_offsets || group.lacks_topics || !group.topics.iter().all(is_covered);
        let mut lag = GroupLag { is_partial, has_topics: !group.topics.is_empty(), ..Default::default() };
        let mut behind = Vec::new();
        for (key, position) in &group.positions {
            let log = logs.get(key).copied();
            let later = later.get(&group.name).and_then(|positions| positions.get(key)).copied();
            let found = log.map_or(Lag::Unknown(NO_OFFSETS), |log| position.confirmed_by(later, log).lag(log));
            let found = match doubts.get(&(index, key)) {
                Some(doubt) if !matches!(found, Lag::Unknown(_)) => PartitionLag::new(Lag::Unknown(*doubt), log),
                _ => PartitionLag::new(found, log),
            };
            behind.extend(found.records.ok().zip(found.unread()).map(|(records, unread)| (-records, key, unread)));
            lag.is_partial |= found.records.is_err();
            lag.partitions.insert(key.clone(), found);
        }
        // Each group's worst partition is read before any group's second worst.
        behind.sort_by_key(|(records, ..)| *records);
        reads.extend(
            behind
                .into_iter()
                .enumerate()
                .map(|(rank, (records, key, offsets))| ((rank, records), index, key, offsets)),
        );
        lags.push(lag);
    }
    reads.sort_by_key(|(order, ..)| *order);
    let mut lookup = TimestampLookup::new(session);
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    for (_, group, key, offsets) in reads {
        if let Some(lag) = lags[group].partitions.get_mut(key)
            && let Some(next) = lookup.next_record(key, offsets, now_ms)
        {
            lag.ms = (0..=now_ms + CLOCK_SKEW_MS).contains(&next.timestamp).then(|| (now_ms - next.timestamp).max(0));
            lag.has_lost_records |= next.follows_gap;
        }
    }
    Ok(lags)
}

/// Returns the reasons why commits give no lag, by the group's index and the partition. The client's metadata must have the topics.
pub fn doubtful_commits<'a>(
    session: &mut Session,
    groups: &'a [Group],
    is_wanted: impl Fn(&TopicPartition) -> bool,
) -> BTreeMap<(usize, &'a TopicPartition), Doubt> {
    let commits = groups.iter().enumerate().flat_map(|(index, group)| {
        commits(&group.positions).filter(|(key, _)| is_wanted(key)).map(move |(key, commit)| (index, key, commit))
    });
    let check = CommitCheck::new(&session.client.metadata, commits.clone().map(|(_, key, commit)| (key, commit)));
    let ends = session.ask_each(&check.leaders(), offsets::TIMEOUT, |client, node| check.ask(client, node));
    let ends = ends.into_values().flatten().collect();
    commits.filter_map(|(index, key, commit)| Some(((index, key), check.doubt(&ends, key, commit)?))).collect()
}

/// Asks for the positions of share groups again, for [`tools::client::lag::Position::confirmed_by`].
fn share_lags(session: &mut Session, groups: &[Group]) -> BTreeMap<String, Positions> {
    let shared = || groups.iter().filter(|group| group.is_share() && !group.positions.is_empty());
    let nodes = Vec::from_iter(BTreeSet::from_iter(shared().map(|group| group.coordinator)));
    let found = session.ask_each(&nodes, offsets::TIMEOUT, |client, node| {
        let own = shared().filter(|group| group.coordinator == node);
        let mut again = Vec::from_iter(own.map(|group| Group::new(&group.name, "", &group.kind, node)));
        load_offsets(client, node, &mut again);
        Some(again)
    });
    found.into_values().flatten().map(|group| (group.name, group.positions)).collect()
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

    /// Returns the first record among `offsets`. If they hold none, a record of this moment stands in.
    fn next_record(
        &mut self,
        (topic, partition): &TopicPartition,
        offsets: Range<i64>,
        now_ms: i64,
    ) -> Option<NextRecord> {
        let session = &mut *self.session;
        let key = (session.client.metadata.topics.get(topic)?.id, *partition, offsets.start);
        let mut found = session.timestamps.get(&key).or(self.previous.get(&key)).copied();
        let (mut reader, _) = session.read(topic);
        let (mut next, reads_max) = (offsets.start, READS_MAX.min(self.reads + BATCHES_MAX));
        // The record has this offset unless compaction has left a gap.
        let mut expected = offsets.start;
        while found.is_none() && next < offsets.end {
            if self.reads >= reads_max || Instant::now() >= self.deadline || self.denied.contains(&key.0) {
                return None;
            }
            self.reads += 1;
            let read = reader.read_batch(*partition, next..offsets.end, |record| {
                found
                    .get_or_insert(NextRecord { timestamp: record.timestamp, follows_gap: record.offset.0 > expected });
                Ok(0)
            });
            if let Err(ReadError::Denied(_)) = read {
                self.denied.insert(key.0);
            }
            let progress = read.ok()?;
            (next, expected) = (progress.next_offset, expected + progress.markers);
        }
        session.timestamps.extend(found.map(|found| (key, found)));
        found.or(Some(NextRecord { timestamp: now_ms, follows_gap: expected < offsets.end }))
    }
}

/// Returns each group's recent lag from its coordinator, oldest sample first. `topic` limits it to one topic.
pub fn trends(survey: &Survey, topic: Option<&str>) -> BTreeMap<String, Vec<i64>> {
    let mut trends: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    let histories = survey.reports.values().flat_map(|report| &report.lags);
    for history in histories.filter(|history| topic.is_none_or(|topic| topic == history.topic)) {
        // The histories of a group's topics end at the same time, but may have begun at different times.
        let (sum, mut other) = (trends.entry(history.group.clone()).or_default(), history.samples.clone());
        if other.len() > sum.len() {
            std::mem::swap(sum, &mut other);
        }
        sum.iter_mut().rev().zip(other.iter().rev()).for_each(|(sum, lag)| *sum = sum.saturating_add(*lag));
    }
    trends
}
