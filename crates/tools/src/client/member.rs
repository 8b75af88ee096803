//! A member of a consumer group of the classic protocol, eager rebalances with the range assignor (Kafka's
//! `ConsumerCoordinator`). It runs in its owner's thread: [`ClassicMember::turn`] is called between fetches, sends what is due
//! and never waits long, so that signals and timeouts are noticed during a rebalance too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use protocol::codec::{Message, Request, encode_all};
use protocol::error::ErrorCode;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::leave_group_request::MemberIdentity;
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use protocol::messages::*;

use super::consumer::{Consumer, Reset, TopicPartition};
use super::groups::{Committer, CoordinatorKind, decode_assignment, subscribed_topics};
use super::metadata::Topics;
use super::range::{Subscriber, assign};
use super::{Answer, ClientError, Connection};

const PROTOCOL_TYPE: &str = "consumer";
const ASSIGNOR: &str = "range";
/// How long one turn waits for a JoinGroup or SyncGroup response, which the slowest member can delay.
const WAIT: Duration = Duration::from_millis(100);
/// The timeout for requests that the coordinator answers immediately.
const ANSWER: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub group: String,
    /// The group's id is generated, so nobody else reads the member's partitions during a rebalance.
    pub is_only_member: bool,
    pub instance_id: Option<String>,
    pub session_timeout_ms: i32,
    pub rebalance_timeout_ms: i32,
    pub heartbeat: Duration,
    /// How often offsets are committed; `None` if never.
    pub auto_commit: Option<Duration>,
    /// `group.protocol=consumer` (KIP-848): see [`super::new_member`].
    pub new_protocol: bool,
    /// The server-side assignor of the consumer protocol. The coordinator chooses one if this is `None`.
    pub remote_assignor: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unjoined,
    /// A JoinGroup request of this version is in flight.
    Joining(i16),
    Syncing(i16),
    Stable,
}

pub struct ClassicMember {
    config: MemberConfig,
    /// A separate connection to the coordinator, because a pending JoinGroup would block fetches behind it.
    connection: Option<Connection>,
    member_id: String,
    generation: i32,
    state: State,
    topics: BTreeSet<String>,
    /// If this member is the group leader: the assigned topics, with their partition counts at assignment time.
    led: Option<BTreeMap<String, usize>>,
    next_attempt: Instant,
    next_heartbeat: Instant,
    next_commit: Instant,
    /// A heartbeat between two turns has failed.
    has_unhandled_error: bool,
}

impl ClassicMember {
    /// The `group.instance.id`, for a request whose version has the field.
    fn instance_id(&self, has_field: bool) -> Option<protocol::wire::Str<'static>> {
        self.config.instance_id.clone().filter(|_| has_field).map(Into::into)
    }

    pub fn new(config: MemberConfig) -> ClassicMember {
        let now = Instant::now();
        ClassicMember {
            config,
            connection: None,
            member_id: String::new(),
            generation: -1,
            state: State::Unjoined,
            topics: BTreeSet::new(),
            led: None,
            next_attempt: now,
            next_heartbeat: now,
            next_commit: now,
            has_unhandled_error: false,
        }
    }

    /// Sets the subscription. A change triggers a rebalance.
    pub fn subscribe(&mut self, topics: BTreeSet<String>, consumer: &mut Consumer) {
        if topics != self.topics {
            self.topics = topics;
            if self.state == State::Stable {
                self.rejoin(consumer);
            }
        }
    }

    /// Returns the topics whose metadata this member must track as the group leader.
    pub fn watched(&self) -> impl Iterator<Item = &str> {
        self.led.iter().flat_map(|led| led.keys().map(String::as_str))
    }

    /// The group leader triggers a rebalance when a topic's partition count has changed.
    pub fn check_partitions(&mut self, consumer: &mut Consumer) {
        let Some(led) = &self.led else { return };
        let changed = led.iter().any(|(topic, count)| partition_count(consumer, topic) != *count);
        if changed && self.state == State::Stable {
            self.rejoin(consumer);
        }
    }

    /// Advances the membership and returns whether the assigned partitions may be fetched.
    pub fn turn(&mut self, consumer: &mut Consumer) -> Result<bool, ClientError> {
        if Instant::now() < self.next_attempt {
            std::thread::sleep(WAIT.min(self.next_attempt - Instant::now()));
            return Ok(false);
        }
        let result = match self.state {
            State::Unjoined => self.send_join(consumer),
            State::Joining(version) => self.await_join(version, consumer),
            State::Syncing(version) => self.await_sync(version, consumer),
            State::Stable => self.keep_alive(consumer),
        };
        match result {
            Ok(()) => {}
            Err(ClientError::Network(_)) => {
                self.connection = None;
                self.again();
                if self.state != State::Stable {
                    self.state = State::Unjoined;
                }
            }
            Err(error) => self.on_error(error, consumer)?,
        }
        Ok(self.state == State::Stable)
    }

    fn again(&mut self) {
        self.next_attempt = Instant::now() + WAIT;
    }

    /// Recovers from a retriable coordinator error and returns any other.
    fn on_error(&mut self, error: ClientError, consumer: &mut Consumer) -> Result<(), ClientError> {
        match error.code() {
            Some(ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable) => {
                self.connection = None;
                self.again();
                if self.state != State::Stable {
                    self.state = State::Unjoined;
                }
            }
            Some(ErrorCode::CoordinatorLoadInProgress) => {
                self.again();
                if self.state != State::Stable {
                    self.state = State::Unjoined;
                }
            }
            Some(ErrorCode::RebalanceInProgress) => self.rejoin(consumer),
            Some(ErrorCode::UnknownMemberId | ErrorCode::IllegalGeneration) => {
                // The partitions may already belong to other members, so their positions are discarded.
                if error.code() == Some(ErrorCode::UnknownMemberId) {
                    self.member_id.clear();
                }
                self.generation = -1;
                consumer.unassign_all();
                self.state = State::Unjoined;
            }
            _ => return Err(error),
        }
        Ok(())
    }

    /// An eager rebalance commits the positions and revokes all partitions before it rejoins.
    fn rejoin(&mut self, consumer: &mut Consumer) {
        self.auto_commit(consumer);
        consumer.unassign_all();
        self.led = None;
        self.state = State::Unjoined;
    }

    fn connection(&mut self, consumer: &mut Consumer) -> Result<&mut Connection, ClientError> {
        if self.connection.as_ref().is_none_or(Connection::is_over) {
            let client = &mut consumer.client;
            let id = client.find_coordinator(CoordinatorKind::Group, &self.config.group)?;
            let address = client.metadata.brokers.get(&id).map(|broker| broker.address.clone());
            let address = address.ok_or_else(|| ClientError::Network(format!("broker {id} is not in the cluster")))?;
            let settings = &client.settings;
            let timeout = settings.connect_timeout;
            self.connection = Some(Connection::open(&address, &settings.client_id, timeout, &settings.security)?);
        }
        self.connection.as_mut().ok_or_else(|| ClientError::Network("no connection".to_owned()))
    }

    fn send<R: Request>(
        &mut self,
        consumer: &mut Consumer,
        build: impl Fn(&ClassicMember, i16) -> R,
    ) -> Result<i16, ClientError> {
        let version = self.connection(consumer)?.versions.common(R::KEY)?;
        let request = build(self, version);
        self.connection(consumer)?.send(version, &request)?;
        Ok(version)
    }

    /// Returns the response if it has arrived.
    fn received<R: Request>(&mut self, version: i16) -> Result<Option<Answer<R>>, ClientError> {
        let lost = || ClientError::Network("the connection to the coordinator is gone".to_owned());
        let connection = self.connection.as_mut().ok_or_else(lost)?;
        if !connection.readable(WAIT)? {
            return Ok(None);
        }
        let frame = connection.receive(Instant::now() + ANSWER)?;
        Answer::new(frame, version).map(Some)
    }

    fn send_join(&mut self, consumer: &mut Consumer) -> Result<(), ClientError> {
        let subscription = ConsumerProtocolSubscription {
            topics: self.topics.iter().map(|topic| topic.as_str().into()).collect(),
            generation_id: self.generation,
            ..Default::default()
        };
        let metadata = encode_versioned(&subscription)?;
        let version = self.send(consumer, |member, version| JoinGroupRequest {
            group_id: member.config.group.clone().into(),
            session_timeout_ms: member.config.session_timeout_ms,
            rebalance_timeout_ms: if version >= JoinGroupRequest::REBALANCE_TIMEOUT_MS_SINCE {
                member.config.rebalance_timeout_ms
            } else {
                -1
            },
            member_id: member.member_id.clone().into(),
            group_instance_id: member.instance_id(version >= JoinGroupRequest::GROUP_INSTANCE_ID_SINCE),
            protocol_type: PROTOCOL_TYPE.into(),
            protocols: vec![JoinGroupRequestProtocol {
                name: ASSIGNOR.into(),
                metadata: metadata.clone().into(),
                ..Default::default()
            }],
            ..Default::default()
        })?;
        self.state = State::Joining(version);
        Ok(())
    }

    fn await_join(&mut self, version: i16, consumer: &mut Consumer) -> Result<(), ClientError> {
        let Some(answer) = self.received::<JoinGroupRequest<'_>>(version)? else { return Ok(()) };
        let response = answer.get()?;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            // KIP-394: the first response carries the member id, with which the member joins again.
            ErrorCode::MemberIdRequired => {
                self.member_id = response.member_id.to_string();
                self.state = State::Unjoined;
                return Ok(());
            }
            code => {
                self.state = State::Unjoined;
                return Err(ClientError::server(code, None));
            }
        }
        self.member_id = response.member_id.to_string();
        self.generation = response.generation_id;
        let assignments = if response.leader == response.member_id && !response.skip_assignment {
            self.assignments(&response, consumer)?
        } else {
            vec![]
        };
        let protocol = response.protocol_name.as_deref().unwrap_or(ASSIGNOR).to_owned();
        let version = self.send(consumer, |member, version| SyncGroupRequest {
            group_id: member.config.group.clone().into(),
            generation_id: member.generation,
            member_id: member.member_id.clone().into(),
            group_instance_id: member.instance_id(version >= SyncGroupRequest::GROUP_INSTANCE_ID_SINCE),
            protocol_type: (version >= SyncGroupRequest::PROTOCOL_TYPE_SINCE).then(|| PROTOCOL_TYPE.into()),
            protocol_name: (version >= SyncGroupRequest::PROTOCOL_NAME_SINCE).then(|| protocol.clone().into()),
            assignments: assignments
                .iter()
                .map(|(member, bytes)| SyncGroupRequestAssignment {
                    member_id: member.clone().into(),
                    assignment: bytes.clone().into(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        })?;
        self.state = State::Syncing(version);
        Ok(())
    }

    /// Computes the group's assignment on the leader.
    fn assignments(
        &mut self,
        response: &JoinGroupResponse<'_>,
        consumer: &mut Consumer,
    ) -> Result<Vec<(String, Vec<u8>)>, ClientError> {
        let members: Vec<Subscriber> = response
            .members
            .iter()
            .map(|member| Subscriber {
                member_id: member.member_id.to_string(),
                instance_id: member.group_instance_id.as_deref().map(str::to_owned),
                topics: subscribed_topics(&member.metadata),
            })
            .collect();
        let topics: BTreeSet<&str> = members.iter().flat_map(|m| m.topics.iter().map(String::as_str)).collect();
        let names: Vec<&str> = topics.into_iter().collect();
        consumer.client.refresh("metadata", Topics::Named(&names), false)?;
        let counts: BTreeMap<String, usize> =
            names.iter().map(|name| ((*name).to_owned(), partition_count(consumer, name))).collect();
        let assigned = assign(members, &counts);
        self.led = Some(counts);
        assigned
            .into_iter()
            .map(|(member, partitions)| {
                let mut message = ConsumerProtocolAssignment::default();
                for (topic, partition) in partitions {
                    use consumer_protocol_assignment::TopicPartition;
                    match message.assigned_partitions.last_mut() {
                        Some(last) if last.topic == topic.as_str() => last.partitions.push(partition),
                        _ => message
                            .assigned_partitions
                            .push(TopicPartition { topic: topic.into(), partitions: vec![partition] }),
                    }
                }
                Ok((member, encode_versioned(&message)?))
            })
            .collect()
    }

    fn await_sync(&mut self, version: i16, consumer: &mut Consumer) -> Result<(), ClientError> {
        let Some(answer) = self.received::<SyncGroupRequest<'_>>(version)? else { return Ok(()) };
        let response = answer.get()?;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            code => {
                self.state = State::Unjoined;
                return Err(ClientError::server(code, None));
            }
        }
        let assigned = decode_assignment(&response.assignment);
        take_over(&self.config, &assigned, consumer)?;
        self.state = State::Stable;
        let now = Instant::now();
        self.next_heartbeat = now + self.config.heartbeat;
        self.next_commit = now + self.config.auto_commit.unwrap_or_default();
        Ok(())
    }

    fn keep_alive(&mut self, consumer: &mut Consumer) -> Result<(), ClientError> {
        let now = Instant::now();
        if self.config.auto_commit.is_some() && now >= self.next_commit {
            self.auto_commit(consumer);
        }
        if std::mem::take(&mut self.has_unhandled_error) {
            self.next_heartbeat = now;
        }
        self.maybe_heartbeat(consumer)
    }

    /// Sends a heartbeat if one is due, and neither commits nor joins. The next turn meets an error again.
    pub fn keep_session(&mut self, consumer: &mut Consumer) {
        if self.state == State::Stable
            && let Err(error) = self.maybe_heartbeat(consumer)
        {
            self.has_unhandled_error = true;
            if error.code() != Some(ErrorCode::RebalanceInProgress) {
                self.connection = None;
            }
        }
    }

    pub fn is_joining(&self) -> bool {
        self.state != State::Stable
    }

    fn maybe_heartbeat(&mut self, consumer: &mut Consumer) -> Result<(), ClientError> {
        let now = Instant::now();
        if now < self.next_heartbeat {
            return Ok(());
        }
        self.next_heartbeat = now + self.config.heartbeat;
        let version = self.send(consumer, |member, version| HeartbeatRequest {
            group_id: member.config.group.clone().into(),
            generation_id: member.generation,
            member_id: member.member_id.clone().into(),
            group_instance_id: member.instance_id(version >= HeartbeatRequest::GROUP_INSTANCE_ID_SINCE),
            ..Default::default()
        })?;
        let frame = self.connection(consumer)?.receive(now + ANSWER)?;
        let answer = Answer::<HeartbeatRequest<'_>>::new(frame, version)?;
        match ErrorCode::from_i16(answer.get()?.error_code) {
            ErrorCode::None => Ok(()),
            code => Err(ClientError::server(code, None)),
        }
    }

    pub fn committer(&self) -> Committer<'_> {
        Committer {
            generation: self.generation,
            member_id: &self.member_id,
            instance_id: self.config.instance_id.as_deref(),
        }
    }

    fn auto_commit(&mut self, consumer: &mut Consumer) {
        let Some(interval) = self.config.auto_commit else { return };
        self.next_commit = Instant::now() + interval;
        if self.generation >= 0 {
            commit_read(&self.config.group, &self.committer(), consumer);
        }
    }

    /// Commits and leaves the group, so that the others need not wait for the session timeout. A static member stays.
    pub fn leave(&mut self, consumer: &mut Consumer) {
        consumer.client.settings.api_timeout = consumer.client.settings.api_timeout.min(ANSWER);
        if self.state == State::Stable {
            self.auto_commit(consumer);
        } else {
            // A JoinGroup or SyncGroup may be pending and would block this connection.
            self.connection = None;
        }
        if self.member_id.is_empty() || self.config.instance_id.is_some() {
            return;
        }
        let sent = self.send(consumer, |member, version| {
            let identity = MemberIdentity {
                member_id: member.member_id.clone().into(),
                reason: (version >= MemberIdentity::REASON_SINCE).then(|| "the consumer is being closed".into()),
                ..Default::default()
            };
            LeaveGroupRequest {
                group_id: member.config.group.clone().into(),
                member_id: if version < LeaveGroupRequest::MEMBERS_SINCE {
                    member.member_id.clone().into()
                } else {
                    "".into()
                },
                members: if version < LeaveGroupRequest::MEMBERS_SINCE { vec![] } else { vec![identity] },
                ..Default::default()
            }
        });
        // The response is ignored, since the member is closing anyway.
        if sent.is_ok()
            && let Ok(connection) = self.connection(consumer)
        {
            let _ = connection.receive(Instant::now() + ANSWER);
        }
        self.member_id.clear();
        self.state = State::Unjoined;
    }
}

/// Assigns the partitions at the group's committed offsets.
// DIFFERS: a console consumer without a group continues at its own positions after a rebalance. Kafka's applies auto.offset.reset
// again, and so skips or repeats records.
pub fn take_over(
    config: &MemberConfig,
    assigned: &[TopicPartition],
    consumer: &mut Consumer,
) -> Result<(), ClientError> {
    if assigned.is_empty() {
        return Ok(());
    }
    let names: BTreeSet<&str> = assigned.iter().map(|key| key.0.as_str()).collect();
    let names: Vec<&str> = names.into_iter().collect();
    consumer.client.refresh("metadata", Topics::Named(&names), false)?;
    let committed = consumer.client.committed(&config.group, Some(assigned))?;
    consumer.restart_replaced_topics();
    for key in assigned {
        match (consumer.take_revoked(key).filter(|_| config.is_only_member), committed.get(key)) {
            (None, Some(committed)) => consumer.assign_committed(key, *committed),
            (None, None) if consumer.reset() == Reset::None && !consumer.is_replaced(&key.0) => {
                let message = format!("Undefined offset with no reset policy for partitions: [{}-{}]", key.0, key.1);
                return Err(ClientError::Server { code: ErrorCode::OffsetOutOfRange, message });
            }
            (own, _) => consumer.assign(&key.0, key.1, own),
        }
    }
    Ok(())
}

/// Commits the current positions. A failure is only a warning, as in Kafka: the next commit retries, and at worst
/// records are read again after a crash.
pub fn commit_read(group: &str, by: &Committer<'_>, consumer: &mut Consumer) {
    let offsets = consumer.positions_to_commit();
    if offsets.is_empty() {
        return;
    }
    let failed = match consumer.client.commit(group, by, &offsets) {
        Ok(results) => results.into_values().find_map(Result::err),
        Err(error) => Some(error),
    };
    if let Some(error) = failed.filter(|error| error.code() != Some(ErrorCode::RebalanceInProgress)) {
        consumer.client.warn(&format!("Auto-commit of offsets failed: {error}"));
    }
}

fn partition_count(consumer: &Consumer, topic: &str) -> usize {
    let known = consumer.client.metadata.topics.get(topic).filter(|known| known.error == ErrorCode::None);
    known.map_or(0, |known| known.partitions.len())
}

fn encode_versioned<M: Message>(message: &M) -> Result<Vec<u8>, ClientError> {
    let version = *M::VERSIONS.end();
    let body = encode_all(message, version).map_err(|error| ClientError::Encode(error.to_string()))?;
    Ok([&version.to_be_bytes()[..], &body].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_and_assignments_survive_the_wire() {
        let subscription = ConsumerProtocolSubscription { topics: vec!["a".into(), "b".into()], ..Default::default() };
        assert_eq!(subscribed_topics(&encode_versioned(&subscription).unwrap()), ["a", "b"]);
        use consumer_protocol_assignment::TopicPartition;
        let message = ConsumerProtocolAssignment {
            assigned_partitions: vec![TopicPartition { topic: "a".into(), partitions: vec![0, 2] }],
            ..Default::default()
        };
        let bytes = encode_versioned(&message).unwrap();
        assert_eq!(decode_assignment(&bytes), [("a".to_owned(), 0), ("a".to_owned(), 2)]);
        let assigned_partitions = vec![TopicPartition { topic: "a".repeat(250).into(), partitions: vec![0] }];
        let illegal = ConsumerProtocolAssignment { assigned_partitions, ..Default::default() };
        assert!(decode_assignment(&encode_versioned(&illegal).unwrap()).is_empty());
        assert!(decode_assignment(&bytes[..5]).is_empty() && subscribed_topics(&[0xff, 0xff, 0]).is_empty());
    }
}
