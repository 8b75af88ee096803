//! Consumer lag in records and in time. The lag in time is the age of the oldest record that a group has not committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use protocol::wire::Uuid;
use tools::client::consumer::TopicPartition;
use tools::client::groups::Committed;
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

/// Where a group stands in each partition.
pub type Positions = BTreeMap<TopicPartition, Position>;
/// The timestamp of the first record at or after an offset, by topic id, partition and offset.
pub type TimestampCache = BTreeMap<(Uuid, i32, i64), i64>;

#[derive(Clone, Copy)]
pub enum Position {
    Committed(Committed),
    /// A share group may have finished records above its start offset, so its coordinator computes the lag.
    Shared {
        start_offset: i64,
        lag: Option<i64>,
    },
    /// The group has no offset here. Its reset policy decides where it starts, and its members may have read further.
    Uncommitted,
    /// The coordinator has returned an error for the partition.
    Unavailable,
}

impl Position {
    pub fn offset(self) -> Option<i64> {
        match self {
            Position::Committed(Committed { offset, .. }) | Position::Shared { start_offset: offset, .. } => {
                Some(offset)
            }
            Position::Uncommitted | Position::Unavailable => None,
        }
    }

    /// Returns the lag, or why it is unknown. `log` has the partition's offsets if its leader has answered.
    fn lag(self, log: Option<&Range<i64>>) -> std::result::Result<i64, &'static str> {
        match (self, log) {
            (Position::Unavailable | Position::Shared { lag: None, .. }, _) | (_, None) => Err("unavailable"),
            (Position::Shared { lag: Some(lag), .. }, _) => Ok(lag),
            (Position::Committed(commit), Some(log)) if commit.offset > log.end => Err("beyond-end"),
            (Position::Committed(commit), Some(log)) => Ok(log.end - commit.offset),
            (Position::Uncommitted, Some(log)) if log.is_empty() => Ok(0),
            (Position::Uncommitted, _) => Err("no-commit"),
        }
    }
}

pub struct PartitionLag {
    pub log: Option<Range<i64>>,
    pub records: std::result::Result<i64, &'static str>,
    /// These records lie beyond `log` until the followers have them. `records` includes them.
    pub waiting: i64,
    /// This is unknown if the visitor may not read the topic, or if the query has read its share of records.
    pub ms: Option<i64>,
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
}

/// Returns the lag of each group, in the same order. Every partition of a group's topics counts, with or without a position.
pub fn measure(session: &mut Session, groups: &[Group]) -> Result<Vec<GroupLag>> {
    let topics: BTreeSet<&str> = groups.iter().flat_map(|group| &group.topics).map(String::as_str).collect();
    session.client.refresh("describeTopics", Topics::Named(&Vec::from_iter(topics.iter().copied())), false)?;
    let logs = offsets::bounds_and_waiting(session, topics.iter().copied());
    let later = share_lags(session, groups);
    let truncated = doubtful_commits(session, groups, |key| logs.contains_key(key));
    // These partitions have records or may have some. A topic that the visitor may not describe has no entry.
    let may_have_records =
        |key: &TopicPartition| logs.get(key).is_none_or(|(log, waiting)| !log.is_empty() || *waiting > 0);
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
            let (log, waiting) = logs.get(key).cloned().unzip();
            let (records, waiting) = (position.lag(log.as_ref()), waiting.unwrap_or(0));
            if let (Ok(records @ 1..), Some(log)) = (records, &log) {
                // The stored start offset of a share group may still point at a finished record, so it is not used here.
                let unread = log.end.saturating_sub(records).max(log.start)..log.end;
                // The age of deleted records is unknown.
                behind.extend((!unread.is_empty()).then_some((-records, key, unread)));
            }
            let records = match position {
                _ if records.is_ok() && truncated.contains_key(&(index, key)) => Err(truncated[&(index, key)]),
                Position::Uncommitted if waiting > 0 => Err("no-commit"),
                Position::Shared { .. } => records.and_then(|records| {
                    let position = later.get(&group.name).and_then(|positions| positions.get(key));
                    let later = position.unwrap_or(&Position::Unavailable).lag(log.as_ref())?;
                    Ok(later.max(records.saturating_add(waiting)))
                }),
                _ => records.map(|records| records.saturating_add(waiting)),
            };
            lag.is_partial |= records.is_err();
            let ms = (records == Ok(0)).then_some(0);
            lag.partitions.insert(key.clone(), PartitionLag { log, records, waiting, ms });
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
        if let Some(lag) = lags[group].partitions.get_mut(key) {
            lag.ms = lookup.age_ms(key, offsets, now_ms);
        }
    }
    Ok(lags)
}

/// Returns the reasons why commits give no lag, by the group's index and the partition. The client's metadata must have the topics.
pub fn doubtful_commits<'a>(
    session: &mut Session,
    groups: &'a [Group],
    is_wanted: impl Fn(&TopicPartition) -> bool,
) -> BTreeMap<(usize, &'a TopicPartition), &'static str> {
    let positions =
        groups.iter().enumerate().flat_map(|(index, group)| group.positions.iter().map(move |one| (index, one)));
    let commits = positions.filter_map(|(index, (key, position))| match position {
        Position::Committed(commit) if is_wanted(key) => Some((index, key, *commit)),
        _ => None,
    });
    let check = CommitCheck::new(&session.client.metadata, commits.clone().map(|(_, key, commit)| (key, commit)));
    let ends = session.ask_each(&check.leaders(), offsets::TIMEOUT, |client, node| check.ask(client, node));
    let ends = ends.into_values().flatten().collect();
    let reason = |(index, key, commit)| match check.is_truncated(&ends, key, commit) {
        Some(is_truncated) => is_truncated.then_some(((index, key), "truncated")),
        None => Some(((index, key), "unavailable")),
    };
    commits.filter_map(reason).collect()
}

/// Asks for the positions of share groups again. The first answer lacks the records that were committed between it and the lookup
/// of the partitions' ends.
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

    /// Returns the age of the first record among `offsets`, or 0 if they hold no record.
    fn age_ms(&mut self, (topic, partition): &TopicPartition, offsets: Range<i64>, now_ms: i64) -> Option<i64> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_is_zero_only_if_the_position_and_the_log_are_known() {
        let shared = Position::Shared { start_offset: 5, lag: Some(0) };
        for position in [Position::Committed(9.into()), shared, Position::Uncommitted] {
            assert_eq!(position.lag(None), Err("unavailable"));
        }
        assert_eq!(Position::Unavailable.lag(Some(&(0..0))), Err("unavailable"));
        assert_eq!([3..9, 9..9].map(|log| Position::Uncommitted.lag(Some(&log))), [Err("no-commit"), Ok(0)]);
        assert_eq!(
            [4i64, 9, 10].map(|at| Position::Committed(at.into()).lag(Some(&(3..9)))),
            [Ok(5), Ok(0), Err("beyond-end")]
        );
    }
}
