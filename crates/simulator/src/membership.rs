//! A member of a consumer group or a streams group. It joins, sends heartbeats, revokes partitions and leaves.

pub mod streams;

use std::collections::{BTreeMap, BTreeSet};

use protocol::api::ApiKey;
use protocol::codec::{decode_all, encode_all};
use protocol::error::ErrorCode;
use protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use protocol::messages::consumer_protocol_assignment::TopicPartition;
use protocol::messages::consumer_protocol_subscription as subscription;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::leave_group_request::MemberIdentity;
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, ConsumerProtocolSubscription, HeartbeatRequest,
    JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
};
use protocol::time::Now;

use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, PARTITIONS, Reply, decoded, frame};
use crate::coordinators::{CoordinatorFinder, GROUP, OFFSETS_TOPIC, partition_of};

pub const SESSION_MS: i32 = 3_000;
const REBALANCE_MS: i32 = 2_500;
/// How long the coordinator is sure to wait for a silent member: the shorter of the two timeouts.
const LEASE_MS: i64 = 2_500;
pub const HEARTBEAT_MS: i64 = 400;
const JOIN_VERSION: i16 = 9;
const SYNC_VERSION: i16 = 5;
const HEARTBEAT_VERSION: i16 = 4;
const LEAVE_VERSION: i16 = 5;
const CONSUMER_VERSION: i16 = 1;
const LEAVE_EPOCH: i32 = -1;
const STATIC_LEAVE_EPOCH: i32 = -2;
/// The version that precedes an encoded subscription or assignment.
const PROTOCOL_VERSION: i16 = 1;

/// The member's rebalance protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The classic protocol. The member revokes all its partitions before each rebalance.
    Eager,
    /// The classic protocol. The member revokes only the partitions that move, and then rejoins
    /// (KIP-429).
    Cooperative,
    /// The consumer protocol (KIP-848).
    Consumer,
    /// The consumer protocol with a regular expression as the subscription.
    Pattern,
    /// The streams protocol (KIP-1071).
    Streams,
}

impl Protocol {
    pub fn is_classic(self) -> bool {
        matches!(self, Protocol::Eager | Protocol::Cooperative)
    }

    fn assignor(self) -> &'static str {
        if self == Protocol::Cooperative { "cooperative-sticky" } else { "range" }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Out,
    /// The generation has begun. On the leader this lists all members and the partitions that they
    /// claim to own.
    Joined(Vec<(String, BTreeSet<i32>)>),
    In,
    Leaving,
}

pub struct Membership {
    pub group: String,
    pub topic: &'static str,
    pub protocol: Protocol,
    pub instance: Option<String>,
    /// The member's name for the checkers. It changes with each restart.
    pub owner: String,
    name: String,
    incarnations: usize,
    finder: CoordinatorFinder,
    pub member_id: String,
    /// The member epoch, or the generation in the classic protocol.
    pub epoch: i32,
    phase: Phase,
    pub owned: BTreeSet<i32>,
    /// The target assignment.
    target: BTreeSet<i32>,
    must_rejoin: bool,
    /// The next heartbeat carries all fields, because the coordinator may not know the member's
    /// state.
    sends_all_fields: bool,
    next_heartbeat_ms: i64,
    is_finding_coordinator: bool,
    pub streams: streams::StreamsState,
}

impl Membership {
    pub fn new(name: String, group: &str, topic: &'static str, protocol: Protocol, instance: Option<String>) -> Self {
        let mut member = Membership {
            group: group.to_owned(),
            topic,
            protocol,
            instance,
            owner: String::new(),
            name,
            incarnations: 0,
            finder: CoordinatorFinder::new(group, GROUP),
            member_id: String::new(),
            epoch: -1,
            phase: Phase::Out,
            owned: BTreeSet::new(),
            target: BTreeSet::new(),
            must_rejoin: false,
            sends_all_fields: true,
            next_heartbeat_ms: 0,
            is_finding_coordinator: false,
            streams: Default::default(),
        };
        member.begin_incarnation();
        member
    }

    fn begin_incarnation(&mut self) {
        self.incarnations += 1;
        self.owner = format!("{}.{}", self.name, self.incarnations);
        // In the consumer protocol the member generates its own id.
        self.member_id = if self.protocol.is_classic() { String::new() } else { self.owner.clone() };
        self.epoch = if self.protocol.is_classic() { -1 } else { 0 };
        self.phase = Phase::Out;
        self.must_rejoin = false;
        self.sends_all_fields = true;
    }

    pub fn is_stable(&self) -> bool {
        self.phase == Phase::In && !self.must_rejoin && self.owned == self.target
    }

    /// Whether the member should finish its work, because it has to rejoin or to revoke partitions.
    pub fn must_rebalance(&self) -> bool {
        self.phase == Phase::In && (self.must_rejoin || self.owned.difference(&self.target).next().is_some())
    }

    pub fn coordinator(&self) -> &CoordinatorFinder {
        &self.finder
    }

    pub fn on_error_code(&mut self, code: ErrorCode) {
        self.finder.on_error_code(code);
    }

    /// Simulates a crash. The coordinator is not notified.
    pub fn crash(&mut self, checkers: &mut Checkers) {
        self.release_all(checkers);
        self.finder.forget();
        self.begin_incarnation();
    }

    pub fn leave(&mut self) {
        if self.phase == Phase::In {
            self.phase = Phase::Leaving;
        }
    }

    fn release_all(&mut self, checkers: &mut Checkers) {
        for partition in std::mem::take(&mut self.owned) {
            checkers.groups.on_released(&(self.group.clone(), partition), &self.owner);
        }
        self.target.clear();
        self.streams.standby.clear();
    }

    /// The coordinator has removed the member from the group.
    fn on_removed(&mut self, checkers: &mut Checkers) {
        self.release_all(checkers);
        if self.protocol.is_classic() {
            self.epoch = -1;
            self.member_id.clear();
        } else {
            self.epoch = 0;
        }
        self.phase = Phase::Out;
        self.must_rejoin = false;
        self.sends_all_fields = true;
    }

    /// Returns the member's next request, if one is due. `is_busy` means that its partitions are
    /// being processed.
    pub fn client_request(
        &mut self,
        metadata_cache: &MetadataCache,
        is_busy: bool,
        now: Now,
        checkers: &mut Checkers,
    ) -> Option<ClientRequest> {
        let is_due = now.mono_ms >= self.next_heartbeat_ms;
        let changes = self.must_rebalance() && !is_busy;
        if self.phase == Phase::In && !is_due && !changes {
            return None;
        }
        if matches!(self.phase, Phase::Out | Phase::Leaving) && is_busy {
            return None;
        }
        self.is_finding_coordinator = false;
        let Some(to) = self.finder.to() else {
            self.is_finding_coordinator = true;
            return Some(self.finder.client_request());
        };
        if self.phase == Phase::Leaving {
            self.release_all(checkers);
        }
        let (key, frame) = match self.protocol.is_classic() {
            true => self.classic_request(changes, checkers),
            false if self.protocol == Protocol::Streams => self.streams_heartbeat(changes, checkers),
            false => self.consumer_heartbeat(metadata_cache, changes, checkers),
        };
        let mut client_request = ClientRequest::new(to, key, frame);
        if key == ApiKey::JoinGroup {
            client_request.timeout_ms += i64::from(REBALANCE_MS);
        }
        Some(client_request)
    }

    pub fn next_at_ms(&self) -> i64 {
        self.next_heartbeat_ms
    }

    pub fn on_lost(&mut self) {
        self.sends_all_fields = true;
        self.finder.forget();
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        if self.is_finding_coordinator {
            return self.finder.on_response(reply.frame);
        }
        self.next_heartbeat_ms = reply.now.mono_ms + HEARTBEAT_MS;
        match reply.key {
            ApiKey::ConsumerGroupHeartbeat => self.on_consumer_heartbeat(reply, checkers),
            ApiKey::StreamsGroupHeartbeat => self.on_streams_heartbeat(reply, checkers),
            ApiKey::JoinGroup => self.on_joined(reply, checkers),
            ApiKey::SyncGroup => self.on_synced(reply, checkers),
            ApiKey::Heartbeat => {
                let code = decoded::<HeartbeatRequest<'_>>(reply.frame, HEARTBEAT_VERSION)?.error_code;
                if code == 0 {
                    self.renew_leases(reply, checkers);
                    return Ok(());
                }
                self.on_error(ErrorCode::from_i16(code), checkers)
            }
            ApiKey::LeaveGroup => {
                let response = decoded::<LeaveGroupRequest<'_>>(reply.frame, LEAVE_VERSION)?;
                let code = response.members.first().map_or(response.error_code, |member| member.error_code);
                self.on_left(ErrorCode::from_i16(code), checkers)
            }
            key => Err(format!("unexpected {} response", key.name())),
        }
    }

    fn on_left(&mut self, code: ErrorCode, checkers: &mut Checkers) -> Result<(), String> {
        match code {
            ErrorCode::None | ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId | ErrorCode::GroupIdNotFound => {
                self.release_all(checkers);
                self.begin_incarnation();
                Ok(())
            }
            code => {
                self.finder.on_error_code(code);
                Err(code.to_string())
            }
        }
    }

    fn on_error(&mut self, code: ErrorCode, checkers: &mut Checkers) -> Result<(), String> {
        // The node that refused the request may not have stored its contents.
        self.sends_all_fields = true;
        self.finder.on_error_code(code);
        match code {
            ErrorCode::RebalanceInProgress => self.must_rejoin = true,
            ErrorCode::UnknownMemberId
            | ErrorCode::FencedMemberEpoch
            | ErrorCode::FencedInstanceId
            // The group has become a classic group in the member's absence.
            | ErrorCode::GroupIdNotFound => {
                self.on_removed(checkers);
            }
            // The member keeps its id and loses its partitions.
            ErrorCode::IllegalGeneration => {
                let id = self.member_id.clone();
                self.on_removed(checkers);
                self.member_id = id;
            }
            ErrorCode::CoordinatorLoadInProgress
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::NotCoordinator
            | ErrorCode::UnreleasedInstanceId => {}
            code => checkers.violation(Checker::Groups, format!("{} of {} was refused: {code}", self.owner, self.group)),
        }
        Err(code.to_string())
    }

    /// Whether a response can start a lease. A deposed coordinator that has not noticed yet
    /// guarantees nothing.
    fn is_from_coordinator(&self, reply: &Reply<'_>, checkers: &Checkers) -> bool {
        checkers.leaders.latest(OFFSETS_TOPIC, partition_of(&self.group)) == Some(reply.node)
    }

    /// Renews the member's leases, because the coordinator has reset its timer.
    fn renew_leases(&self, reply: &Reply<'_>, checkers: &mut Checkers) {
        if !self.is_from_coordinator(reply, checkers) {
            return;
        }
        for partition in self.owned.intersection(&self.target) {
            let place = (self.group.clone(), *partition);
            checkers.groups.on_owned(&place, &self.owner, (reply.sent_ms, reply.now.mono_ms), LEASE_MS);
        }
    }

    // The consumer protocol (KIP-848).

    fn consumer_heartbeat(
        &mut self,
        metadata_cache: &MetadataCache,
        revokes: bool,
        checkers: &mut Checkers,
    ) -> (ApiKey, Vec<u8>) {
        let key = ApiKey::ConsumerGroupHeartbeat;
        let mut request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.member_id.as_str().into(),
            member_epoch: self.epoch,
            instance_id: self.instance.as_deref().map(Into::into),
            ..Default::default()
        };
        if self.phase == Phase::Leaving {
            let is_back_soon = self.instance.is_some();
            request.member_epoch = if is_back_soon { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
            let frame = frame(key, CONSUMER_VERSION, &request);
            return (key, frame);
        }
        if revokes {
            for partition in self.owned.difference(&self.target) {
                checkers.groups.on_released(&(self.group.clone(), *partition), &self.owner);
            }
            self.owned = self.target.clone();
        }
        if self.sends_all_fields || revokes || self.epoch == 0 {
            let owned: Vec<i32> = self.owned.iter().copied().collect();
            let topic = TopicPartitions {
                topic_id: metadata_cache.topic_id(self.topic),
                partitions: owned,
                ..Default::default()
            };
            request.topic_partitions = Some(if self.owned.is_empty() { Vec::new() } else { vec![topic] });
        }
        if self.sends_all_fields || self.epoch == 0 {
            request.rebalance_timeout_ms = REBALANCE_MS;
            if self.protocol == Protocol::Pattern {
                let (begin, _) = self.topic.split_at(self.topic.len() - 2);
                request.subscribed_topic_regex = Some(format!("{begin}[a-z]+").into());
            } else {
                request.subscribed_topic_names = Some(vec![self.topic.into()]);
            }
        }
        (key, frame(key, CONSUMER_VERSION, &request))
    }

    fn on_consumer_heartbeat(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<ConsumerGroupHeartbeatRequest<'_>>(reply.frame, CONSUMER_VERSION)?;
        let code = ErrorCode::from_i16(response.error_code);
        if self.phase == Phase::Leaving {
            return self.on_left(code, checkers);
        }
        if code != ErrorCode::None {
            return self.on_error(code, checkers);
        }
        self.epoch = response.member_epoch;
        self.sends_all_fields = false;
        if let Some(assignment) = &response.assignment {
            self.target = assignment.topic_partitions.iter().flat_map(|topic| topic.partitions.clone()).collect();
            if self.owned.is_subset(&self.target) {
                if self.owned != self.target {
                    // Acknowledge the new partitions immediately.
                    self.next_heartbeat_ms = reply.now.mono_ms;
                    self.sends_all_fields = true;
                }
                self.owned = self.target.clone();
            }
        }
        self.phase = Phase::In;
        // Heartbeats do not extend the time that a member has to revoke partitions.
        if self.owned.is_subset(&self.target) {
            self.renew_leases(reply, checkers);
        }
        Ok(())
    }

    // The classic protocol.

    fn classic_request(&mut self, rejoins: bool, checkers: &mut Checkers) -> (ApiKey, Vec<u8>) {
        match &self.phase {
            Phase::In if !rejoins => {
                let request = HeartbeatRequest {
                    group_id: self.group.as_str().into(),
                    generation_id: self.epoch,
                    member_id: self.member_id.as_str().into(),
                    group_instance_id: self.instance.as_deref().map(Into::into),
                    ..Default::default()
                };
                (ApiKey::Heartbeat, frame(ApiKey::Heartbeat, HEARTBEAT_VERSION, &request))
            }
            Phase::Leaving => {
                let member = MemberIdentity {
                    member_id: self.member_id.as_str().into(),
                    group_instance_id: self.instance.as_deref().map(Into::into),
                    ..Default::default()
                };
                let request = LeaveGroupRequest {
                    group_id: self.group.as_str().into(),
                    members: vec![member],
                    ..Default::default()
                };
                (ApiKey::LeaveGroup, frame(ApiKey::LeaveGroup, LEAVE_VERSION, &request))
            }
            Phase::Joined(members) => (ApiKey::SyncGroup, self.sync(members)),
            Phase::In | Phase::Out => {
                if self.protocol == Protocol::Eager {
                    self.release_all(checkers);
                }
                (ApiKey::JoinGroup, self.join())
            }
        }
    }

    fn join(&self) -> Vec<u8> {
        let owned =
            subscription::TopicPartition { topic: self.topic.into(), partitions: self.owned.iter().copied().collect() };
        let subscription = ConsumerProtocolSubscription {
            topics: vec![self.topic.into()],
            owned_partitions: if self.owned.is_empty() { Vec::new() } else { vec![owned] },
            ..Default::default()
        };
        let metadata = versioned(encode_all(&subscription, PROTOCOL_VERSION).expect("a topic's name fits"));
        let protocol = JoinGroupRequestProtocol {
            name: self.protocol.assignor().into(),
            metadata: metadata.into(),
            ..Default::default()
        };
        let request = JoinGroupRequest {
            group_id: self.group.as_str().into(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: REBALANCE_MS,
            member_id: self.member_id.as_str().into(),
            group_instance_id: self.instance.as_deref().map(Into::into),
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        frame(ApiKey::JoinGroup, JOIN_VERSION, &request)
    }

    /// The leader assigns partitions round-robin. A partition that another member still owns stays
    /// unassigned in this generation.
    fn sync(&self, members: &[(String, BTreeSet<i32>)]) -> Vec<u8> {
        let mut shares: BTreeMap<&str, Vec<i32>> = members.iter().map(|(id, _)| (id.as_str(), Vec::new())).collect();
        for (partition, (member, _)) in (0..PARTITIONS).zip(members.iter().cycle()) {
            if members.iter().all(|(other, owned)| other == member || !owned.contains(&partition)) {
                shares.entry(member).or_default().push(partition);
            }
        }
        let assignments = shares.into_iter().map(|(id, partitions)| {
            let topic = TopicPartition { topic: self.topic.into(), partitions };
            let share = ConsumerProtocolAssignment { assigned_partitions: vec![topic], ..Default::default() };
            let assignment = versioned(encode_all(&share, PROTOCOL_VERSION).expect("a topic's name fits"));
            SyncGroupRequestAssignment { member_id: id.into(), assignment: assignment.into(), ..Default::default() }
        });
        let request = SyncGroupRequest {
            group_id: self.group.as_str().into(),
            generation_id: self.epoch,
            member_id: self.member_id.as_str().into(),
            group_instance_id: self.instance.as_deref().map(Into::into),
            protocol_type: Some("consumer".into()),
            protocol_name: Some(self.protocol.assignor().into()),
            assignments: assignments.collect(),
            ..Default::default()
        };
        frame(ApiKey::SyncGroup, SYNC_VERSION, &request)
    }

    fn on_joined(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<JoinGroupRequest<'_>>(reply.frame, JOIN_VERSION)?;
        self.next_heartbeat_ms = reply.now.mono_ms;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::MemberIdRequired => {
                self.member_id = response.member_id.clone().into_owned();
                return Ok(());
            }
            // A member that another instance has replaced, or is replacing, rejoins without an id.
            error => return self.on_error(error, checkers),
        }
        // A static member stays in the group when it misses a generation, whose leader may give its partitions away. A real
        // consumer has dropped them by then, because it has exceeded max.poll.interval.ms.
        if response.generation_id > self.epoch + 1 {
            self.release_all(checkers);
        }
        self.must_rejoin = false;
        self.epoch = response.generation_id;
        self.member_id = response.member_id.clone().into_owned();
        let leads = response.leader == response.member_id && !response.skip_assignment;
        let members = response.members.iter().filter(|_| leads);
        let members = members.map(|m| Ok((m.member_id.clone().into_owned(), owned_in(&m.metadata)?)));
        self.phase = Phase::Joined(members.collect::<Result<_, String>>()?);
        Ok(())
    }

    fn on_synced(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<SyncGroupRequest<'_>>(reply.frame, SYNC_VERSION)?;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            error => {
                self.phase = Phase::Out;
                return self.on_error(error, checkers);
            }
        }
        let bytes = response.assignment.to_vec();
        let owned = match bytes.get(2..) {
            Some(rest) => decode_all::<ConsumerProtocolAssignment<'_>>(rest, PROTOCOL_VERSION)
                .map_err(|error| error.to_string())?
                .assigned_partitions
                .iter()
                .flat_map(|topic| topic.partitions.clone())
                .collect(),
            None => BTreeSet::new(),
        };
        for partition in self.owned.difference(&owned) {
            checkers.groups.on_released(&(self.group.clone(), *partition), &self.owner);
            // The next owner gets the partition after this member has rejoined without it.
            self.must_rejoin = true;
        }
        self.owned = owned;
        self.target = self.owned.clone();
        self.phase = Phase::In;
        self.renew_leases(reply, checkers);
        Ok(())
    }
}

/// Returns the owned partitions that a subscription lists.
fn owned_in(metadata: &[u8]) -> Result<BTreeSet<i32>, String> {
    let Some(body) = metadata.get(2..) else { return Ok(BTreeSet::new()) };
    let subscription: ConsumerProtocolSubscription<'_> =
        decode_all(body, PROTOCOL_VERSION).map_err(|error| error.to_string())?;
    Ok(subscription.owned_partitions.iter().flat_map(|topic| topic.partitions.clone()).collect())
}

fn versioned(body: Vec<u8>) -> Vec<u8> {
    let mut bytes = PROTOCOL_VERSION.to_be_bytes().to_vec();
    bytes.extend(body);
    bytes
}
