//! Collects the offsets of groups and partitions, and decides for each partition whether its lag is known.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::error::ErrorCode;

use crate::client::consumer::{EARLIEST, LATEST, TopicPartition};
use crate::client::groups::{GroupDescription, OFFSETS_TOPIC, lacks_assignments};
use crate::client::lag::{Doubt, Lag, LogRange, NO_OFFSETS, Position, Positions, commits};
use crate::client::visibility::Visibility;
use crate::client::{Client, ClientError, CommitCheck, OffsetQuery, Topics};
use crate::props::Props;

/// A person waits for the answer, and "unknown" is one.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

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

impl PartitionLag {
    pub fn count(&self) -> Option<i64> {
        if let Lag::Known(count) = self.lag { Some(count) } else { None }
    }

    /// Returns why there is no count.
    pub fn reason(&self) -> Option<&'static str> {
        Some(match self.lag {
            Lag::Known(_) => return None,
            Lag::Overtaken { .. } => "records were deleted unread",
            Lag::Unknown(Doubt::MaybeOvertaken) => "records may have been deleted unread",
            Lag::Unknown(Doubt::Unavailable(reason)) => reason,
            Lag::Unknown(Doubt::NoCommit) => "no committed offset",
            Lag::Unknown(Doubt::BeyondEnd) => "the offset is beyond the end of the log",
            Lag::Unknown(Doubt::Truncated) => "the commit refers to records that the log has lost",
        })
    }
}

impl GroupLag {
    pub fn total(&self) -> Option<i64> {
        let is_known = self.gap.is_none() && self.partitions.iter().all(|row| row.count().is_some());
        is_known.then(|| self.known_sum())
    }

    pub fn known_sum(&self) -> i64 {
        self.partitions.iter().filter_map(PartitionLag::count).fold(0, i64::saturating_add)
    }
}

/// A group's state, as its coordinator reports it.
#[derive(Default)]
struct GroupState {
    /// The partitions are still missing.
    summary: GroupLag,
    topics: BTreeSet<String>,
    positions: Positions,
    doubts: BTreeMap<TopicPartition, Doubt>,
    clients: BTreeMap<TopicPartition, Vec<String>>,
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
            Ok(()) if client.may_be_outdated() => {
                state.positions.values_mut().for_each(|position| *position = Position::Unavailable);
                state.summary.gap = Some("its coordinator may be outdated".into());
            }
            Ok(()) if !visibility.has_all_topics => state.summary.gap = Some("ACLs may hide topics from you".into()),
            Ok(()) if state.topics.is_empty() => state.summary.gap = Some("the group has no offsets".into()),
            Ok(()) => {}
        }
        states.push(state);
    }
    // The ends are read after the offsets, so an active group is never ahead of them.
    let ranges = ranges(&mut client, states.iter().flat_map(|state| &state.topics)).map_err(text)?;
    for state in states.iter_mut().filter(|state| state.summary.kind == Some("share") && !state.positions.is_empty()) {
        state.confirm_share_lags(&mut client, &ranges);
    }
    check_commits(&mut client, &mut states, &ranges);
    let groups = states.into_iter().map(|state| state.into_lag(&client, &ranges)).collect();
    Ok(Survey { groups, omissions })
}

fn check_commits(client: &mut Client, states: &mut [GroupState], ranges: &Ranges) {
    let all = states.iter().flat_map(|state| commits(&state.positions));
    let check = CommitCheck::new(&client.metadata, all.filter(|(key, _)| ranges.contains_key(*key)));
    let ends = check.leaders().into_iter().filter_map(|leader| check.ask(client, leader)).flatten().collect();
    for state in states {
        let doubt = |(key, commit)| Some((TopicPartition::clone(key), check.doubt(&ends, key, commit)?));
        state.doubts = commits(&state.positions).filter_map(doubt).collect();
    }
}

fn share_positions(client: &mut Client, group: &str) -> Result<Positions, ClientError> {
    let (offsets, failed) = client.share_offsets_and_failures(group)?;
    let known = offsets.into_iter().map(|(key, found)| {
        let shared = found.start_offset.map(|start_offset| Position::Shared { start_offset, lag: found.lag });
        (key, shared.unwrap_or(Position::Uncommitted))
    });
    Ok(known.chain(failed.into_iter().map(|key| (key, Position::Unavailable))).collect())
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
        self.positions = match self.summary.kind {
            Some("share") => share_positions(client, &name)?,
            _ => client.committed(&name, None)?.into_iter().map(|(key, at)| (key, Position::Committed(at))).collect(),
        };
        self.topics.extend(self.positions.keys().map(|(topic, _)| topic.clone()));
        described
    }

    fn confirm_share_lags(&mut self, client: &mut Client, ranges: &Ranges) {
        let later = share_positions(client, &self.summary.name).unwrap_or_default();
        for (key, position) in &mut self.positions {
            if let Some(range) = ranges.get(key) {
                *position = position.confirmed_by(later.get(key).copied(), *range);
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
                let lag = Lag::Unknown(Doubt::Unavailable(match known.map(|known| known.error) {
                    Some(ErrorCode::TopicAuthorizationFailed) => "you may not describe the topic",
                    _ if client.metadata.is_missing(&topic) => "the topic does not exist",
                    _ => "the topic has no metadata",
                }));
                let (partition, offset, start, end, waiting, clients) = Default::default();
                let row = PartitionLag { topic: topic.clone(), partition, offset, start, end, waiting, lag, clients };
                self.summary.partitions.push(row);
            }
            for partition in partitions {
                let key = (topic.clone(), partition);
                let position = self.positions.get(&key).copied().unwrap_or(Position::Uncommitted);
                let range = ranges.get(&key).copied();
                let lag = match (range, self.doubts.get(&key)) {
                    (Some(_), Some(doubt)) => Lag::Unknown(*doubt),
                    (Some(range), None) => position.lag(range),
                    (None, _) if client.metadata.leader(&topic, partition).is_some() => Lag::Unknown(NO_OFFSETS),
                    (None, _) => Lag::Unknown(Doubt::Unavailable("the partition is offline")),
                };
                self.summary.partitions.push(PartitionLag {
                    topic: topic.clone(),
                    partition: Some(partition),
                    offset: position.offset(),
                    start: range.map(|range| range.start),
                    end: range.map(|range| range.end),
                    waiting: range.map_or(0, |range| range.waiting),
                    lag,
                    clients: self.clients.remove(&key).unwrap_or_default(),
                });
            }
        }
        self.summary
    }
}

/// Returns the start and the end of each partition whose leader reports both.
fn ranges<'a>(client: &mut Client, topics: impl Iterator<Item = &'a String>) -> Result<Ranges, ClientError> {
    let topics = Vec::from_iter(BTreeSet::from_iter(topics.map(String::as_str)));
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
        let range = LogRange::new(*starts.get(&key)?, end, *log_ends.get(&key)?);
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
    let positions = share_positions(client, group)?;
    let ranges = ranges(client, positions.keys().map(|(topic, _)| topic))?;
    let loss = |(key, position): (TopicPartition, Position)| match position.lag(*ranges.get(&key)?) {
        Lag::Overtaken { deleted, .. } => Some((key, deleted)),
        _ => None,
    };
    Ok(positions.into_iter().filter_map(loss).collect())
}
