//! The admin calls that go to a group coordinator (the consumer group parts of Kafka's `KafkaAdminClient`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use protocol::api::ApiKey;
use protocol::codec::{Request, decode_all};
use protocol::enums::{coordinator_type, member_type};
use protocol::error::ErrorCode;
use protocol::messages::consumer_protocol_assignment::TopicPartition as AssignedTopic;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use protocol::messages::*;
use protocol::wire::Str;

use super::consumer::TopicPartition;
use super::metadata::{Broker, Topics};
use super::transactions::TRANSACTION_TOPIC;
use super::visibility::ask_gaps;
use super::{Address, Answer, Client, ClientError, Target};

pub const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Whether a group in this state may have members whose topics no description shows yet.
pub fn lacks_assignments(state: &str) -> bool {
    state.ends_with("Rebalance") || state == "Assigning"
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupListing {
    pub group_id: String,
    pub protocol_type: String,
    pub state: String,
    pub kind: String,
}

const TOPIC_NAME_BYTES_MAX: usize = 249;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupDescription {
    pub group_id: String,
    pub state: String,
    pub assignor: String,
    pub coordinator: i32,
    pub group_epoch: Option<i32>,
    pub assignment_epoch: Option<i32>,
    pub members: Vec<GroupMember>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMember {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub host: String,
    pub epoch: Option<i32>,
    pub assignment: Vec<TopicPartition>,
    pub target: Vec<TopicPartition>,
    /// A topic can be subscribed long before it is assigned.
    pub subscription: Vec<String>,
    /// Whether the member uses the consumer protocol, in a group that may also have classic members.
    pub upgraded: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    pub offset: i64,
    pub leader_epoch: i32,
}

impl From<i64> for Committed {
    fn from(offset: i64) -> Committed {
        Committed { offset, leader_epoch: -1 }
    }
}

/// The identity in an offset commit. The default is anonymous, for a group without members.
#[derive(Clone, Debug)]
pub struct Committer<'a> {
    pub generation: i32,
    pub member_id: &'a str,
    pub instance_id: Option<&'a str>,
}

impl Default for Committer<'_> {
    fn default() -> Self {
        Committer { generation: -1, member_id: "", instance_id: None }
    }
}

/// The key type of FindCoordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum CoordinatorKind {
    Group = coordinator_type::GROUP,
    Transaction = coordinator_type::TRANSACTION,
}

pub type PerPartition = BTreeMap<TopicPartition, Result<(), ClientError>>;

pub(super) fn incomplete(what: &str) -> ClientError {
    ClientError::Malformed(format!("the answer to {what} has no result"))
}

pub(super) fn outcome(code: i16, message: Option<&str>) -> Result<(), ClientError> {
    match ErrorCode::from_i16(code) {
        ErrorCode::None => Ok(()),
        code => Err(ClientError::server(code, message.filter(|text| !text.is_empty()).or(words(code)))),
    }
}

/// The messages that scripts expect for error codes that these APIs send without text.
fn words(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::GroupIdNotFound => "The group id does not exist.",
        ErrorCode::NonEmptyGroup => "The group is not empty.",
        ErrorCode::InvalidGroupId => "The group id is invalid.",
        _ => return None,
    })
}

impl Client {
    /// Finds the coordinator of a group or transactional id, without retries, and records its address.
    pub fn find_coordinator(&mut self, kind: CoordinatorKind, key: &str) -> Result<i32, ClientError> {
        let answer = self.once(Target::Any, |version| FindCoordinatorRequest {
            key: if version < FindCoordinatorRequest::COORDINATOR_KEYS_SINCE { key.into() } else { "".into() },
            key_type: kind as i8,
            coordinator_keys: if version < FindCoordinatorRequest::COORDINATOR_KEYS_SINCE {
                vec![]
            } else {
                vec![key.into()]
            },
            ..Default::default()
        })?;
        let response = answer.get()?;
        let (code, message, id, host, port) = match response.coordinators.first() {
            Some(c) => (c.error_code, c.error_message.as_deref(), c.node_id, &c.host, c.port),
            None => {
                let message = response.error_message.as_deref();
                (response.error_code, message, response.node_id, &response.host, response.port)
            }
        };
        outcome(code, message)?;
        let port = u16::try_from(port).map_err(|_| incomplete("FindCoordinator"))?;
        let address = Address { host: host.clone().into_owned(), port };
        self.metadata.brokers.entry(id).or_insert(Broker { address, rack: None });
        Ok(id)
    }

    pub(super) fn group_call<R: Request>(
        &mut self,
        name: &str,
        group: &str,
        build: impl Fn(i16) -> R,
        verdict: impl Fn(&R::Response<'_>) -> ErrorCode,
    ) -> Result<(Answer<R>, i32), ClientError> {
        self.coordinator_call(name, CoordinatorKind::Group, group, build, verdict)
    }

    /// Sends a request to the coordinator and finds the coordinator again if it has moved.
    pub fn coordinator_call<R: Request>(
        &mut self,
        name: &str,
        kind: CoordinatorKind,
        key: &str,
        build: impl Fn(i16) -> R,
        verdict: impl Fn(&R::Response<'_>) -> ErrorCode,
    ) -> Result<(Answer<R>, i32), ClientError> {
        let deadline = Instant::now() + self.settings.api_timeout;
        let mut found = false;
        loop {
            let attempt = self.find_coordinator(kind, key).and_then(|node| {
                found = true;
                Ok((self.once(Target::Broker(node), &build)?, node))
            });
            let error = match attempt {
                Ok((answer, node)) => {
                    let code = verdict(&answer.get()?);
                    if !code.is_retriable() {
                        return Ok((answer, node));
                    }
                    ClientError::server(code, None)
                }
                Err(error) => error,
            };
            // The tools of Kafka print this message. A client without warnings, such as the page's, keeps the plain one.
            if let (Some(code @ ErrorCode::GroupAuthorizationFailed), Some(_)) = (error.code(), &self.settings.warn_as)
            {
                let key = format!("CoordinatorKey(idValue='{key}', type=GROUP)");
                let message =
                    format!("FindCoordinator request for groupId `{key}` failed due to authorization failure");
                return Err(ClientError::Server { code, message });
            }
            if !error.is_transient() {
                return Err(error);
            }
            if Instant::now() >= deadline {
                let text = match found {
                    true => format!("Timed out waiting to send the call. Call: {name} ({error})"),
                    false => format!("Timed out waiting for a node assignment. Call: findCoordinator ({error})"),
                };
                return Err(ClientError::Timeout(text));
            }
            std::thread::sleep(self.settings.retry_backoff);
        }
    }

    /// Counts the partitions of a coordinator's topic that have no leader. No broker lists their groups or transactions.
    pub fn offline_coordinators(&mut self, topic: &str) -> Result<usize, ClientError> {
        self.refresh("describeTopics", Topics::Named(&[topic]), false)?;
        let partitions = self.metadata.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.keys());
        Ok(partitions.filter(|partition| self.metadata.leader(topic, **partition).is_none()).count())
    }

    /// Whether a coordinator is offline, or may be. Only Zwirn tells a user who may not describe the coordinators' topic.
    pub fn may_have_offline_coordinators(&mut self, kind: CoordinatorKind) -> Result<bool, ClientError> {
        let topic = if kind == CoordinatorKind::Group { OFFSETS_TOPIC } else { TRANSACTION_TOPIC };
        let offline = self.offline_coordinators(topic)?;
        if self.metadata.topics.get(topic).is_none_or(|topic| topic.error != ErrorCode::TopicAuthorizationFailed) {
            return Ok(offline > 0);
        }
        match ask_gaps(self)? {
            Some(gaps) if kind == CoordinatorKind::Group => Ok(gaps.has_offline_groups),
            Some(gaps) => Ok(gaps.has_offline_transactions),
            None => Ok(self.describe_cluster(true)?.nodes.iter().any(|node| node.fenced)),
        }
    }

    /// Lists the groups of all brokers. The client applies the filters that a broker does not support.
    pub fn list_groups(&mut self, states: &[String], types: &[String]) -> Result<Vec<GroupListing>, ClientError> {
        let mut out = self.list_on_coordinators("listGroups", OFFSETS_TOPIC, |client, node| {
            let build = |version: i16| ListGroupsRequest {
                states_filter: if version >= ListGroupsRequest::STATES_FILTER_SINCE {
                    states.iter().map(|s| s.as_str().into()).collect()
                } else {
                    vec![]
                },
                types_filter: if version >= ListGroupsRequest::TYPES_FILTER_SINCE {
                    types.iter().map(|s| s.as_str().into()).collect()
                } else {
                    vec![]
                },
                ..Default::default()
            };
            let answer = client
                .call("listGroups", Target::Broker(node), build, |response| ErrorCode::from_i16(response.error_code))?;
            let response = answer.get()?;
            outcome(response.error_code, None)?;
            let listed = response.groups.iter().map(|group| GroupListing {
                group_id: group.group_id.to_string(),
                protocol_type: group.protocol_type.to_string(),
                state: group.group_state.to_string(),
                kind: group.group_type.to_string(),
            });
            Ok(listed.collect())
        })?;
        let allowed = |filter: &[String], value: &str| {
            filter.is_empty() || value.is_empty() || filter.iter().any(|f| f.eq_ignore_ascii_case(value))
        };
        out.retain(|group| allowed(states, &group.state) && allowed(types, &group.kind));
        Ok(out)
    }

    /// Uses ConsumerGroupDescribe for consumer-protocol groups (KIP-848) and DescribeGroups for all others.
    pub fn describe_group(&mut self, group: &str) -> Result<GroupDescription, ClientError> {
        let mut not_found = None;
        if self.supports(ApiKey::ConsumerGroupDescribe)? {
            match self.describe_consumer_group(group) {
                Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => not_found = Some(error),
                Err(ClientError::Unsupported(_) | ClientError::Server { code: ErrorCode::UnsupportedVersion, .. }) => {}
                result => return result,
            }
        }
        // The first error says "not a consumer group" about a group of another type, which is the better message.
        self.describe_classic_group(group)
            .map_err(|error| not_found.filter(|first| first.code() == error.code()).unwrap_or(error))
    }

    fn describe_consumer_group(&mut self, group: &str) -> Result<GroupDescription, ClientError> {
        let build = |_: i16| ConsumerGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        let (answer, coordinator) = self.group_call("describeConsumerGroups", group, build, |response| {
            response.groups.first().map_or(ErrorCode::None, |group| ErrorCode::from_i16(group.error_code))
        })?;
        let response = answer.get()?;
        let found = response.groups.first().ok_or_else(|| incomplete("ConsumerGroupDescribe"))?;
        outcome(found.error_code, found.error_message.as_deref())?;
        let assignments = found.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
        for topic in assignments.flat_map(|assignment| &assignment.topic_partitions) {
            self.admit_copies(&topic.topic_name, topic.partitions.len())?;
        }
        let partitions = |assignment: &consumer_group_describe_response::Assignment<'_>| {
            let topics = assignment.topic_partitions.iter();
            topics.flat_map(|t| t.partitions.iter().map(|p| (t.topic_name.to_string(), *p))).collect::<Vec<_>>()
        };
        Ok(GroupDescription {
            group_id: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: found.assignor_name.to_string(),
            coordinator,
            group_epoch: Some(found.group_epoch),
            assignment_epoch: Some(found.assignment_epoch),
            members: found
                .members
                .iter()
                .map(|member| GroupMember {
                    member_id: member.member_id.to_string(),
                    instance_id: member.instance_id.as_deref().map(str::to_owned),
                    client_id: member.client_id.to_string(),
                    host: member.client_host.to_string(),
                    epoch: Some(member.member_epoch),
                    assignment: partitions(&member.assignment),
                    target: partitions(&member.target_assignment),
                    subscription: member.subscribed_topic_names.iter().map(Str::to_string).collect(),
                    upgraded: (member.member_type >= 0).then_some(member.member_type == member_type::CONSUMER),
                })
                .collect(),
        })
    }

    /// Tells the meter of a copy of the topic's name for each partition. A group's members decide how many there are.
    pub(super) fn admit_copies(&self, topic: &str, partitions: usize) -> Result<(), ClientError> {
        let Some(meter) = &self.settings.meter else { return Ok(()) };
        let bytes = partitions * (size_of::<TopicPartition>() + topic.len());
        meter.admit(ApiKey::DescribeGroups, bytes).map_err(ClientError::OverBudget)
    }

    fn describe_classic_group(&mut self, group: &str) -> Result<GroupDescription, ClientError> {
        let build = |_: i16| DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() };
        let (answer, coordinator) = self.group_call("describeConsumerGroups", group, build, |response| {
            response.groups.first().map_or(ErrorCode::None, |group| ErrorCode::from_i16(group.error_code))
        })?;
        let response = answer.get()?;
        let found = response.groups.first().ok_or_else(|| incomplete("DescribeGroups"))?;
        outcome(found.error_code, found.error_message.as_deref())?;
        for topic in found.members.iter().flat_map(|member| assigned_topics(&member.member_assignment)) {
            self.admit_copies(&topic.topic, topic.partitions.len())?;
        }
        Ok(GroupDescription {
            group_id: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: found.protocol_data.to_string(),
            coordinator,
            group_epoch: None,
            assignment_epoch: None,
            members: found
                .members
                .iter()
                .map(|member| GroupMember {
                    member_id: member.member_id.to_string(),
                    instance_id: member.group_instance_id.as_deref().map(str::to_owned),
                    client_id: member.client_id.to_string(),
                    host: member.client_host.to_string(),
                    assignment: decode_assignment(&member.member_assignment),
                    subscription: if found.protocol_type == "consumer" {
                        subscribed_topics(&member.member_metadata)
                    } else {
                        Vec::new()
                    },
                    ..Default::default()
                })
                .collect(),
        })
    }

    /// Returns the committed offsets of the partitions in `only`, or of all partitions.
    pub fn committed(
        &mut self,
        group: &str,
        only: Option<&[TopicPartition]>,
    ) -> Result<BTreeMap<TopicPartition, Committed>, ClientError> {
        self.fetch_offsets(group, only, false, committed_of)
    }

    /// Whether an open transaction has sent offsets for any of these partitions.
    pub fn has_pending_offsets(&mut self, group: &str, keys: &[TopicPartition]) -> Result<bool, ClientError> {
        self.fetch_offsets(group, Some(keys), true, |response| {
            let old = response.topics.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code);
            let new = response.groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
            Ok(old
                .chain(new.map(|p| p.error_code))
                .any(|code| ErrorCode::from_i16(code) == ErrorCode::UnstableOffsetCommit))
        })
    }

    fn fetch_offsets<T>(
        &mut self,
        group: &str,
        only: Option<&[TopicPartition]>,
        require_stable: bool,
        read: impl FnOnce(&OffsetFetchResponse<'_>) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let grouped = only.map(|keys| by_topic(keys.iter().map(|key| (key, key.1))));
        let build = |version: i16| {
            use offset_fetch_request::{OffsetFetchRequestTopic, OffsetFetchRequestTopics};
            let group_id = group.into();
            if version < OffsetFetchRequest::GROUPS_SINCE {
                let topics = grouped.as_ref().map(|topics| {
                    let topic = |(name, partitions): (&String, &Vec<i32>)| OffsetFetchRequestTopic {
                        name: name.clone().into(),
                        partition_indexes: partitions.clone(),
                        ..Default::default()
                    };
                    topics.iter().map(topic).collect()
                });
                return OffsetFetchRequest { group_id, topics, require_stable, ..Default::default() };
            }
            let topics = grouped.as_ref().map(|topics| {
                let topic = |(name, partitions): (&String, &Vec<i32>)| OffsetFetchRequestTopics {
                    name: name.clone().into(),
                    partition_indexes: partitions.clone(),
                    ..Default::default()
                };
                topics.iter().map(topic).collect()
            });
            let groups = vec![OffsetFetchRequestGroup { group_id, topics, ..Default::default() }];
            OffsetFetchRequest { groups, require_stable, ..Default::default() }
        };
        let (answer, _) = self.group_call("listConsumerGroupOffsets", group, build, |response| {
            let code = response.groups.first().map_or(response.error_code, |group| group.error_code);
            ErrorCode::from_i16(code)
        })?;
        read(&answer.get()?)
    }

    /// Commits offsets as a member or anonymously.
    pub fn commit(
        &mut self,
        group: &str,
        by: &Committer<'_>,
        offsets: &BTreeMap<TopicPartition, impl Copy + Into<Committed>>,
    ) -> Result<PerPartition, ClientError> {
        let topics = by_topic(offsets.iter().map(|(key, offset)| (key, (key.1, (*offset).into()))));
        let build = |_: i16| OffsetCommitRequest {
            group_id: group.into(),
            generation_id_or_member_epoch: by.generation,
            member_id: by.member_id.into(),
            group_instance_id: by.instance_id.map(Into::into),
            topics: topics
                .iter()
                .map(|(name, partitions)| OffsetCommitRequestTopic {
                    name: name.as_str().into(),
                    partitions: partitions
                        .iter()
                        .map(|(partition, committed): &(i32, Committed)| OffsetCommitRequestPartition {
                            partition_index: *partition,
                            committed_offset: committed.offset,
                            committed_leader_epoch: committed.leader_epoch,
                            committed_metadata: Some("".into()),
                            ..Default::default()
                        })
                        .collect(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let (answer, _) = self.group_call("alterConsumerGroupOffsets", group, build, |response| {
            let codes = response.topics.iter().flat_map(|topic| topic.partitions.iter().map(|p| p.error_code));
            let mut moved = codes.map(ErrorCode::from_i16).filter(|code| {
                matches!(
                    code,
                    ErrorCode::NotCoordinator
                        | ErrorCode::CoordinatorNotAvailable
                        | ErrorCode::CoordinatorLoadInProgress
                )
            });
            moved.next().unwrap_or(ErrorCode::None)
        })?;
        let response = answer.get()?;
        let mut out = PerPartition::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                let key = (topic.name.to_string(), partition.partition_index);
                out.insert(key, outcome(partition.error_code, None));
            }
        }
        Ok(out)
    }

    /// Deletes committed offsets. The outer error applies to the whole group.
    pub fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Result<PerPartition, ClientError> {
        let topics = by_topic(partitions.iter().map(|key| (key, key.1)));
        let build = |_: i16| OffsetDeleteRequest {
            group_id: group.into(),
            topics: topics
                .iter()
                .map(|(name, partitions)| OffsetDeleteRequestTopic {
                    name: name.as_str().into(),
                    partitions: partitions
                        .iter()
                        .map(|p| OffsetDeleteRequestPartition { partition_index: *p })
                        .collect(),
                })
                .collect(),
        };
        let (answer, _) = self.group_call("deleteConsumerGroupOffsets", group, build, |response| {
            ErrorCode::from_i16(response.error_code)
        })?;
        let response = answer.get()?;
        outcome(response.error_code, None)?;
        let mut out = PerPartition::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                let key = (topic.name.to_string(), partition.partition_index);
                out.insert(key, outcome(partition.error_code, None));
            }
        }
        Ok(out)
    }

    /// Makes a member of a classic group leave.
    pub fn remove_member(&mut self, group: &str, member: &str, instance: Option<&str>) -> Result<(), ClientError> {
        let build = |version: i16| {
            let request = LeaveGroupRequest { group_id: group.into(), ..Default::default() };
            if version < LeaveGroupRequest::MEMBERS_SINCE {
                return LeaveGroupRequest { member_id: member.into(), ..request };
            }
            let (member_id, group_instance_id) = (member.into(), instance.map(Into::into));
            let identity = leave_group_request::MemberIdentity { member_id, group_instance_id, ..Default::default() };
            LeaveGroupRequest { members: vec![identity], ..request }
        };
        let (answer, _) = self.group_call("leaveGroup", group, build, |r| ErrorCode::from_i16(r.error_code))?;
        let response = answer.get()?;
        outcome(response.members.first().map_or(response.error_code, |member| member.error_code), None)
    }

    pub fn delete_group(&mut self, group: &str) -> Result<(), ClientError> {
        let build = |_: i16| DeleteGroupsRequest { groups_names: vec![group.into()], ..Default::default() };
        let (answer, _) = self.group_call("deleteConsumerGroups", group, build, |response| {
            response.results.first().map_or(ErrorCode::None, |result| ErrorCode::from_i16(result.error_code))
        })?;
        let response = answer.get()?;
        let result = response.results.first().ok_or_else(|| incomplete("DeleteGroups"))?;
        outcome(result.error_code, result.error_message.as_deref())
    }
}

pub(super) fn by_topic<'a, T>(items: impl Iterator<Item = (&'a TopicPartition, T)>) -> BTreeMap<String, Vec<T>> {
    let mut out: BTreeMap<String, Vec<T>> = BTreeMap::new();
    for (key, item) in items {
        out.entry(key.0.clone()).or_default().push(item);
    }
    out
}

fn committed_of(response: &OffsetFetchResponse<'_>) -> Result<BTreeMap<TopicPartition, Committed>, ClientError> {
    let mut found: Vec<(TopicPartition, i16, Committed)> = Vec::new();
    match response.groups.first() {
        Some(group) => {
            outcome(group.error_code, None)?;
            for topic in &group.topics {
                for p in &topic.partitions {
                    let committed = Committed { offset: p.committed_offset, leader_epoch: p.committed_leader_epoch };
                    found.push(((topic.name.to_string(), p.partition_index), p.error_code, committed));
                }
            }
        }
        None => {
            outcome(response.error_code, None)?;
            for topic in &response.topics {
                for p in &topic.partitions {
                    let committed = Committed { offset: p.committed_offset, leader_epoch: p.committed_leader_epoch };
                    found.push(((topic.name.to_string(), p.partition_index), p.error_code, committed));
                }
            }
        }
    }
    let mut out = BTreeMap::new();
    for (key, code, committed) in found {
        if code == ErrorCode::UnknownTopicOrPartition as i16 {
            continue;
        }
        outcome(code, None)?;
        if committed.offset >= 0 {
            out.insert(key, committed);
        }
    }
    Ok(out)
}

/// Decodes a classic member's metadata. Undecodable bytes yield no topics.
pub fn subscribed_topics(bytes: &[u8]) -> Vec<String> {
    let newest = *<ConsumerProtocolSubscription<'_> as protocol::codec::Message>::VERSIONS.end();
    let decoded = versioned(bytes)
        .and_then(|(version, body)| decode_all::<ConsumerProtocolSubscription<'_>>(body, version.min(newest)).ok());
    let topics = decoded.into_iter().flat_map(|subscription| subscription.topics);
    let mut seen = BTreeSet::new();
    let distinct = topics.filter(|topic| topic.len() <= TOPIC_NAME_BYTES_MAX && seen.insert(topic.clone()));
    distinct.map(|topic| topic.into_owned()).collect()
}

/// Decodes a member's assignment: a two-byte version, then the message. Undecodable bytes yield no partitions, since a
/// group may use any format.
pub fn assigned_topics(bytes: &[u8]) -> Vec<AssignedTopic<'_>> {
    let newest = *<ConsumerProtocolAssignment<'_> as protocol::codec::Message>::VERSIONS.end();
    let decoded =
        versioned(bytes).map(|(version, body)| decode_all::<ConsumerProtocolAssignment<'_>>(body, version.min(newest)));
    let mut topics = decoded.and_then(Result::ok).unwrap_or_default().assigned_partitions;
    topics.retain(|topic| !topic.partitions.is_empty() && topic.topic.len() <= TOPIC_NAME_BYTES_MAX);
    topics
}

/// Like [`assigned_topics`], but with a copy of the topic's name for each partition.
pub fn decode_assignment(bytes: &[u8]) -> Vec<TopicPartition> {
    let topics = assigned_topics(bytes);
    topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic.to_string(), *partition)))
        .collect()
}

/// Both messages begin with their list of topics. An entry of two bytes decodes to dozens, so an absurd count makes them undecodable.
fn versioned(bytes: &[u8]) -> Option<(i16, &[u8])> {
    let version = i16::from_be_bytes(*bytes.first_chunk::<2>()?);
    const TOPICS_MAX: i32 = 100_000;
    let topics = i32::from_be_bytes(*bytes[2..].first_chunk()?);
    (version >= 0 && topics <= TOPICS_MAX).then_some((version, &bytes[2..]))
}
