//! Collects the offsets of groups and partitions, and decides for each partition whether its lag is known.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::error::ErrorCode;

use crate::client::consumer::{EARLIEST, LATEST, TopicPartition};
use crate::client::groups::{Committed, GroupDescription, OFFSETS_TOPIC, lacks_assignments};
use crate::client::visibility::Visibility;
use crate::client::{Client, ClientError, CommitCheck, OffsetQuery, Topics};
use crate::props::Props;

/// A person waits for the answer, and "unknown" is one.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

const COORDINATOR_ERROR: &str = "the coordinator reports an error";
const NO_OFFSETS: &str = "the leader reports no offsets";

pub struct Survey {
    pub groups: Vec<GroupLag>,
    /// The reasons why groups may be missing from the list.
    pub omissions: Vec<String>,
}

#[derive(Default)]
pub struct GroupLag {
    pub name: String,
    pub kind: Option<&'static str>,
    pub state: Option<String>,
    pub members: Option<usize>,
    pub partitions: Vec<PartitionLag>,
    /// The reason why `partitions` may be incomplete.
    pub gap: Option<String>,
}

pub struct PartitionLag {
    pub topic: String,
    /// The partitions of a hidden topic are unknown.
    pub partition: Option<i32>,
    /// The committed offset, or the start offset of a share group.
    pub offset: Option<i64>,
    pub start: Option<i64>,
    pub end: Option<i64>,
    /// These records lie beyond `end` until the followers have them. The lag includes them.
    pub waiting: i64,
    pub lag: Lag,
    pub clients: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    Known(i64),
    /// The log starts after the group's offset.
    Overtaken {
        deleted: i64,
        left: i64,
    },
    Unknown(&'static str),
}

impl Lag {
    fn of(position: Option<Position>, range: Result<LogRange, &'static str>) -> Lag {
        let LogRange { start, end, waiting } = match range {
            Ok(range) => range,
            Err(reason) => return Lag::Unknown(reason),
        };
        let with_waiting = |count: i64| count.saturating_add(waiting);
        match position {
            // The partition has never had a record.
            None if end == 0 && waiting == 0 => Lag::Known(0),
            None => Lag::Unknown("no committed offset"),
            Some(at) if at.offset > end => Lag::Unknown("the offset is beyond the end of the log"),
            // A share group's stored start offset can lie before records that it has finished.
            Some(Position { share_lag: Some(Lag::Known(0)), .. }) => Lag::Known(waiting),
            Some(at) if at.offset < start => match (at.share_lag, (end - start).max(0)) {
                (None, left) => Lag::Overtaken { deleted: start - at.offset, left: with_waiting(left) },
                (Some(Lag::Known(count)), left) if count > left => {
                    Lag::Overtaken { deleted: count - left, left: with_waiting(left) }
                }
                _ => Lag::Unknown("records may have been deleted unread"),
            },
            Some(Position { share_lag: Some(Lag::Known(count)), .. }) => Lag::Known(with_waiting(count)),
            Some(Position { share_lag: Some(lag), .. }) => lag,
            Some(at) => Lag::Known(with_waiting(end - at.offset)),
        }
    }

    pub fn count(self) -> Option<i64> {
        if let Lag::Known(count) = self { Some(count) } else { None }
    }

    pub fn reason(self) -> Option<&'static str> {
        match self {
            Lag::Known(_) => None,
            Lag::Overtaken { .. } => Some("records were deleted unread"),
            Lag::Unknown(reason) => Some(reason),
        }
    }
}

impl GroupLag {
    pub fn total(&self) -> Option<i64> {
        let is_known = self.gap.is_none() && self.partitions.iter().all(|row| row.lag.count().is_some());
        is_known.then(|| self.known_sum())
    }

    pub fn known_sum(&self) -> i64 {
        self.partitions.iter().filter_map(|row| row.lag.count()).fold(0, i64::saturating_add)
    }
}

#[derive(Clone, Copy)]
struct Position {
    offset: i64,
    /// A share group acknowledges records out of order, so only its coordinator knows the lag.
    share_lag: Option<Lag>,
}

/// A group's state, as its coordinator reports it.
#[derive(Default)]
struct GroupState {
    /// The partitions are still missing.
    summary: GroupLag,
    topics: BTreeSet<String>,
    positions: BTreeMap<TopicPartition, Position>,
    commits: BTreeMap<TopicPartition, Committed>,
    /// The reasons why the lag of these partitions is unknown.
    failed: BTreeMap<TopicPartition, &'static str>,
    clients: BTreeMap<TopicPartition, Vec<String>>,
}

#[derive(Clone, Copy)]
struct LogRange {
    start: i64,
    /// The high watermark.
    end: i64,
    waiting: i64,
}

type Ranges = BTreeMap<TopicPartition, LogRange>;

/// Surveys the named groups, or all if `named` is empty.
pub fn run(mut client: Client, props: &Props, named: &[String]) -> Result<Survey, String> {
    client.settings.warn_as = None;
    if props.get("default.api.timeout.ms").is_none() {
        client.settings.api_timeout = CALL_TIMEOUT;
    }
    client.settings.request_timeout = client.settings.request_timeout.min(client.settings.api_timeout);
    client.settings.connect_timeout = client.settings.connect_timeout.min(client.settings.api_timeout);
    let text = |error: ClientError| error.to_string();
    let visibility = Visibility::ask(&mut client).map_err(text)?;
    let (names, omissions) = match named {
        [] => list(&mut client, &visibility).map_err(|error| format!("The groups cannot be listed: {error}"))?,
        named => (named.iter().cloned().collect(), Vec::new()),
    };
    let mut states = Vec::new();
    for name in names {
        let mut state = GroupState { summary: GroupLag { name, ..GroupLag::default() }, ..GroupState::default() };
        match state.read(&mut client) {
            Err(error) if is_not_found(&error) && named.is_empty() => continue,
            Err(error) if is_not_found(&error) => return Err(format!("There is no group {}.", state.summary.name)),
            Err(error) => state.summary.gap = Some(error.to_string().trim_end_matches('.').to_owned()),
            Ok(()) if !visibility.has_all_topics => state.summary.gap = Some("ACLs may hide topics from you".into()),
            Ok(()) if state.topics.is_empty() => state.summary.gap = Some("the group has no offsets".into()),
            Ok(()) => {}
        }
        states.push(state);
    }
    // The ends are read after the offsets, so an active group is never ahead of them.
    let ranges = ranges(&mut client, &states).map_err(text)?;
    for state in states.iter_mut().filter(|state| state.summary.kind == Some("share") && !state.positions.is_empty()) {
        state.confirm_share_lags(&mut client, &ranges);
    }
    check_commits(&mut client, &mut states, &ranges);
    let groups = states.into_iter().map(|state| state.into_lag(&client, &ranges)).collect();
    Ok(Survey { groups, omissions })
}

fn check_commits(client: &mut Client, states: &mut [GroupState], ranges: &Ranges) {
    let commits = states.iter().flat_map(|state| &state.commits).filter(|(key, _)| ranges.contains_key(*key));
    let check = CommitCheck::new(&client.metadata, commits.map(|(key, commit)| (key, *commit)));
    let ends = check.leaders().into_iter().filter_map(|leader| check.ask(client, leader)).flatten().collect();
    for state in states {
        for (key, commit) in &state.commits {
            let reason = match check.is_truncated(&ends, key, *commit) {
                Some(false) => continue,
                Some(true) => "the commit refers to records that the log has lost",
                None => NO_OFFSETS,
            };
            state.failed.insert(key.clone(), reason);
        }
    }
}

fn is_not_found(error: &ClientError) -> bool {
    error.code() == Some(ErrorCode::GroupIdNotFound)
}

/// Returns the groups that read topics, and the reasons why some may be missing.
fn list(client: &mut Client, visibility: &Visibility) -> Result<(BTreeSet<String>, Vec<String>), ClientError> {
    // Kafka Connect and others use classic groups only for membership.
    let reads_topics = |protocol: &str| matches!(protocol, "" | "consumer" | "share" | "streams");
    let groups = client.list_groups(&[], &[])?.into_iter().filter(|group| reads_topics(&group.protocol_type));
    let names = groups.map(|group| group.group_id).collect();
    let offline = client.offline_coordinators(OFFSETS_TOPIC)?;
    let mut omissions = Vec::new();
    if offline > 0 {
        omissions
            .push(format!("Groups may be missing: {OFFSETS_TOPIC} has no leader for {offline} of its partitions."));
    }
    if client.metadata.topics.get(OFFSETS_TOPIC).is_some_and(|topic| topic.error == ErrorCode::TopicAuthorizationFailed)
    {
        omissions
            .push(format!("Groups may be missing if a coordinator is down: you may not describe {OFFSETS_TOPIC}."));
    }
    if !visibility.has_all_groups {
        omissions.push("Groups may be missing: you lack the permission Describe on the cluster.".to_owned());
    }
    Ok((names, omissions))
}

impl GroupState {
    /// Reads the offsets even if the members are hidden, which they are if one of them reads a hidden topic.
    fn read(&mut self, client: &mut Client) -> Result<(), ClientError> {
        let name = self.summary.name.clone();
        let described = self.describe(&name, client);
        if described.as_ref().is_err_and(|error| error.code() != Some(ErrorCode::TopicAuthorizationFailed)) {
            return described;
        }
        if self.summary.kind == Some("share") {
            self.read_share_offsets(client, &name)?;
        } else {
            for (key, committed) in client.committed(&name, None)? {
                self.topics.insert(key.0.clone());
                self.positions.insert(key.clone(), Position { offset: committed.offset, share_lag: None });
                self.commits.insert(key, committed);
            }
        }
        described
    }

    fn read_share_offsets(&mut self, client: &mut Client, group: &str) -> Result<(), ClientError> {
        let (offsets, failed) = client.share_offsets_and_failures(group)?;
        self.topics.extend(failed.iter().map(|(topic, _)| topic.clone()));
        self.failed.extend(failed.into_iter().map(|key| (key, COORDINATOR_ERROR)));
        for (key, found) in offsets {
            self.topics.insert(key.0.clone());
            let share_lag = Some(found.lag.map_or(Lag::Unknown("the coordinator reports no lag"), Lag::Known));
            self.positions.extend(found.start_offset.map(|offset| (key, Position { offset, share_lag })));
        }
        Ok(())
    }

    /// Records that were committed after the coordinator's answer and before `ranges` were read count in neither. A second answer has them.
    fn confirm_share_lags(&mut self, client: &mut Client, ranges: &Ranges) {
        let (later, _) = client.share_offsets_and_failures(&self.summary.name).unwrap_or_default();
        for (key, position) in &mut self.positions {
            let (Some(Lag::Known(count)), Some(range)) = (&mut position.share_lag, ranges.get(key)) else { continue };
            match later.get(key).and_then(|offset| offset.lag) {
                Some(lag) => *count = (*count).max((lag - range.waiting).min(range.end - range.start)),
                None => drop(self.failed.insert(key.clone(), COORDINATOR_ERROR)),
            }
        }
    }

    /// Each type of group has its own request, which answers "not found" for the other types.
    fn describe(&mut self, name: &str, client: &mut Client) -> Result<(), ClientError> {
        let is_other_type = |error: &ClientError| is_not_found(error) || error.is_unsupported_version();
        match client.describe_group(name) {
            Ok(group) if group.state != "Dead" => {
                self.add_members(if group.group_epoch.is_some() { "consumer" } else { "classic" }, group);
                return Ok(());
            }
            Err(error) if !is_other_type(&error) => return Err(error),
            _ => {}
        }
        match client.describe_share_group(name) {
            Ok(group) => {
                self.add_members("share", group);
                return Ok(());
            }
            Err(error) if !is_other_type(&error) => {
                self.summary.kind = Some("share");
                return Err(error);
            }
            Err(_) => {}
        }
        let not_found =
            |error| if is_other_type(&error) { ClientError::server(ErrorCode::GroupIdNotFound, None) } else { error };
        let group = client.describe_streams_group(name).map_err(not_found)?;
        for (member, inputs) in group.members.iter().zip(client.streams_inputs(&group)?) {
            self.assign(&member.client_id, inputs);
        }
        for subtopology in &group.subtopologies {
            self.topics.extend(subtopology.inputs().map(str::to_owned));
        }
        self.summarize("streams", group.state, group.members.len());
        Ok(())
    }

    fn add_members(&mut self, kind: &'static str, group: GroupDescription) {
        if lacks_assignments(&group.state) {
            self.summary.gap = Some("the group is rebalancing, and may read further topics".to_owned());
        }
        self.summarize(kind, group.state, group.members.len());
        for member in group.members {
            self.topics.extend(member.target.into_iter().map(|(topic, _)| topic).chain(member.subscription));
            self.assign(&member.client_id, member.assignment);
        }
    }

    fn summarize(&mut self, kind: &'static str, state: String, members: usize) {
        (self.summary.kind, self.summary.state, self.summary.members) = (Some(kind), Some(state), Some(members));
    }

    fn assign(&mut self, client_id: &str, partitions: Vec<TopicPartition>) {
        for key in partitions {
            self.topics.insert(key.0.clone());
            self.clients.entry(key).or_default().push(client_id.to_owned());
        }
    }

    /// Every partition of a topic gets a row, because one without a commit has a lag too.
    fn into_lag(mut self, client: &Client, ranges: &Ranges) -> GroupLag {
        for topic in self.topics {
            let known = client.metadata.topics.get(&topic);
            let partitions: Vec<i32> = known.into_iter().flat_map(|known| known.partitions.keys().copied()).collect();
            if partitions.is_empty() {
                let lag = Lag::Unknown(match known.map(|known| known.error) {
                    Some(ErrorCode::TopicAuthorizationFailed) => "you may not describe the topic",
                    _ if client.metadata.is_missing(&topic) => "the topic does not exist",
                    _ => "the topic has no metadata",
                });
                let (partition, offset, start, end, waiting, clients) = Default::default();
                let row = PartitionLag { topic: topic.clone(), partition, offset, start, end, waiting, lag, clients };
                self.summary.partitions.push(row);
            }
            for partition in partitions {
                let key = (topic.clone(), partition);
                let (position, range) = (self.positions.get(&key).copied(), ranges.get(&key).copied());
                let has_leader = client.metadata.leader(&topic, partition).is_some();
                let why = if has_leader { NO_OFFSETS } else { "the partition is offline" };
                self.summary.partitions.push(PartitionLag {
                    topic: topic.clone(),
                    partition: Some(partition),
                    offset: position.map(|position| position.offset),
                    start: range.map(|range| range.start),
                    end: range.map(|range| range.end),
                    waiting: range.map_or(0, |range| range.waiting),
                    lag: match (range, self.failed.get(&key)) {
                        (Some(_), Some(reason)) => Lag::Unknown(reason),
                        _ => Lag::of(position, range.ok_or(why)),
                    },
                    clients: self.clients.remove(&key).unwrap_or_default(),
                });
            }
        }
        self.summary
    }
}

/// Returns the start and the end of each partition whose leader reports both.
fn ranges(client: &mut Client, states: &[GroupState]) -> Result<Ranges, ClientError> {
    let topics: BTreeSet<&str> = states.iter().flat_map(|state| &state.topics).map(String::as_str).collect();
    let topics: Vec<&str> = topics.into_iter().collect();
    client.refresh("describeTopics", Topics::Named(&topics), false)?;
    let mut wanted = Vec::new();
    for topic in topics {
        let partitions = client.metadata.topics.get(topic).into_iter().flat_map(|known| known.partitions.keys());
        let online = partitions.filter(|partition| client.metadata.leader(topic, **partition).is_some());
        wanted.extend(online.map(|partition| (topic.to_owned(), *partition)));
    }
    let starts = offsets(client, wanted, EARLIEST);
    let queries = OffsetQuery::by_leader(&client.metadata, starts.keys().map(|(topic, number)| (&**topic, *number)));
    let log_ends: BTreeMap<_, _> = queries.values().filter_map(|query| query.log_ends(client)).flatten().collect();
    let range = |(key, end): (TopicPartition, i64)| {
        let range = LogRange { start: *starts.get(&key)?, end, waiting: (log_ends.get(&key)? - end).max(0) };
        Some((key, range))
    };
    Ok(offsets(client, log_ends.keys().cloned().collect(), LATEST).into_iter().filter_map(range).collect())
}

fn offsets(client: &mut Client, keys: Vec<TopicPartition>, timestamp: i64) -> BTreeMap<TopicPartition, i64> {
    let wanted: Vec<(TopicPartition, i64)> = keys.into_iter().map(|key| (key, timestamp)).collect();
    let found = client.offsets(&wanted, false).into_iter().filter_map(|(key, found)| Some((key, found.ok()?.offset)));
    found.filter(|(_, offset)| *offset >= 0).collect()
}

/// Returns the partitions in which a share group has lost unfinished records, with a lower bound of their number. The group's
/// leaders notice that only when a member fetches.
pub fn share_losses(client: &mut Client, group: &str) -> Result<Vec<(TopicPartition, i64)>, ClientError> {
    let mut state = GroupState::default();
    state.read_share_offsets(client, group)?;
    let ranges = ranges(client, std::slice::from_ref(&state))?;
    let loss = |(key, position): (TopicPartition, Position)| match Lag::of(Some(position), Ok(*ranges.get(&key)?)) {
        Lag::Overtaken { deleted, .. } => Some((key, deleted)),
        _ => None,
    };
    Ok(state.positions.into_iter().filter_map(loss).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_is_known_only_inside_the_log() {
        let log = |start, end| Ok(LogRange { start, end, waiting: 0 });
        let at = |offset| Some(Position { offset, share_lag: None });
        assert_eq!(Lag::of(at(7), log(5, 10)), Lag::Known(3));
        assert_eq!(Lag::of(None, log(0, 0)), Lag::Known(0));
        assert_eq!(Lag::of(at(2), log(10, 10)), Lag::Overtaken { deleted: 8, left: 0 });
        let shared = Some(Position { offset: 7, share_lag: Some(Lag::Known(1)) });
        assert_eq!(Lag::of(shared, log(5, 10)), Lag::Known(1));
        // Ten records after the stored start offset are finished.
        let stale = Some(Position { offset: 0, share_lag: Some(Lag::Known(10)) });
        assert_eq!(Lag::of(stale, log(18, 20)), Lag::Overtaken { deleted: 8, left: 2 });
        assert!(matches!(Lag::of(stale, log(10, 20)), Lag::Unknown(_)));
        for (position, range) in [(None, log(10, 10)), (at(11), log(5, 10)), (at(7), Err("offline")), (shared, Err(""))]
        {
            assert_eq!(Lag::of(position, range).count(), None);
        }
    }

    #[test]
    fn a_lag_includes_the_records_that_wait_for_followers() {
        let log = |end| Ok(LogRange { start: 0, end, waiting: 5 });
        for share_lag in [None, Some(Lag::Known(0))] {
            assert_eq!(Lag::of(Some(Position { offset: 7, share_lag }), log(7)), Lag::Known(5));
        }
        assert_eq!(Lag::of(None, log(0)).count(), None);
    }
}
