//! The state of a classic group: its members, its generation and its phase.

use std::collections::{BTreeMap, BTreeSet};

use protocol::error::ErrorCode;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::{JoinGroupRequest, SyncGroupRequest};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::cluster::ClusterView;
use crate::context::Context;
use crate::embedded_protocol::{CONSUMER_PROTOCOL, read_assignment, read_subscription};
use crate::events::{ClientInfo, RebalanceEvent};
use crate::footprint::{of_client, of_protocols, of_texts};
use crate::machine::Token;
use crate::small_map::SmallMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

impl GroupState {
    /// The name that ListGroups and DescribeGroups report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub instance: Option<String>,
    pub client: ClientInfo,
    pub rebalance_timeout_ms: i64,
    pub session_timeout_ms: i64,
    /// The supported protocols with their metadata, in order of preference.
    pub protocols: Vec<(String, Vec<u8>)>,
    pub assignment: Vec<u8>,
    pub awaiting_join: Option<Token>,
    pub awaiting_sync: Option<Token>,
    /// The member has not been part of a generation yet.
    pub is_new: bool,
    pub session_end_ms: i64,
}

/// The maximum time that a new member waits for its first generation. Its connection may be gone, and the client may
/// have rejoined many times under other ids.
pub(crate) const NEW_MEMBER_TIMEOUT_MS: i64 = 5 * 60_000;

/// One record holds all members of a group and their assignments, and it must fit a segment.
pub(crate) const MEMBERS_BYTES_MAX: usize = 32 << 20;
/// The subscriptions of a group with more topics count as unknown, so its offsets stay while it has members.
// DIFFERS: the offsets of a classic group whose members subscribe to more than 10,000 topics neither expire nor can be deleted while it
// has members. Kafka keeps only those of the subscribed topics.
pub(super) const CONSUMED_TOPICS_MAX: usize = 10_000;

impl Member {
    /// An upper bound on its part of the group's record, without the assignment.
    pub fn record_bytes(&self, id: &str) -> usize {
        id.len() + of_texts([&self.instance]) + of_client(&self.client) + of_protocols(&self.protocols)
    }

    pub fn metadata(&self, protocol: &str) -> Vec<u8> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, data)| data.clone()).unwrap_or_default()
    }

    /// Whether the member waits for a JoinGroup or SyncGroup response. It cannot send heartbeats meanwhile.
    pub fn is_waiting(&self) -> bool {
        !self.is_new && (self.awaiting_join.is_some() || self.awaiting_sync.is_some())
    }

    pub fn touch(&mut self, now: Now) {
        self.session_end_ms = now.mono_ms + self.session_timeout_ms;
    }
}

/// Invariants: the leader of a stable group is a member; `static_members` and `unsynced` refer only to members; an
/// empty group has no members; in `Stable`, every member has its assignment.
#[derive(Clone, Debug)]
pub(crate) struct ClassicGroup {
    pub id: String,
    pub state: GroupState,
    pub protocol_type: Option<String>,
    pub protocol: Option<String>,
    /// The topics that the members of the current generation subscribe to. It is `None` before the first generation, if
    /// the members are not consumers, or if a subscription cannot be parsed.
    pub consumed: Option<BTreeSet<String>>,
    pub generation: i32,
    pub leader: Option<String>,
    pub members: SmallMap<String, Member>,
    /// Instance id → member id (KIP-345).
    pub static_members: BTreeMap<String, String>,
    /// Member ids that were handed out but not yet used to join, with their deadlines (KIP-394).
    pub pending: BTreeMap<String, i64>,
    /// The deadline of the current join phase.
    pub join_end_ms: i64,
    /// Members of this generation that have not sent SyncGroup yet. Their deadline is `sync_end_ms`.
    pub unsynced: BTreeSet<String>,
    pub sync_end_ms: i64,
    /// While a previously empty group waits for more members, the latest time at which the initial delay ends.
    pub initial_until_ms: Option<i64>,
    /// A member has joined since the initial delay was last started or extended.
    pub joined_since: bool,
    /// The assignment of this generation is being written.
    pub is_writing: bool,
    /// See [`ClassicGroup::record_before_rebalance`].
    pub rebalances_on_load: bool,
    /// The generation comes from the log. The previous coordinator may have announced later ones, without their assignments.
    pub is_loaded: bool,
    /// The time of the last state change. Records written before Kafka 2.1 do not have it.
    pub state_since_ms: Option<i64>,
    /// The number of members that support each protocol.
    protocol_counts: SmallMap<String, usize>,
    /// The number of members that wait for their JoinGroup response.
    joined: usize,
    /// The sum of [`Member::record_bytes`].
    members_bytes: usize,
    /// The time of the group's timer. It is never later than any of the group's deadlines.
    pub wake_ms: i64,
}

impl ClassicGroup {
    pub fn new(id: &str, now: Now) -> Self {
        Self {
            id: id.to_owned(),
            state: GroupState::Empty,
            protocol_type: None,
            protocol: None,
            consumed: None,
            generation: 0,
            leader: None,
            members: SmallMap::new(),
            static_members: BTreeMap::new(),
            pending: BTreeMap::new(),
            join_end_ms: i64::MAX,
            unsynced: BTreeSet::new(),
            sync_end_ms: i64::MAX,
            initial_until_ms: None,
            joined_since: false,
            is_writing: false,
            rebalances_on_load: false,
            is_loaded: false,
            state_since_ms: Some(now.wall_ms),
            protocol_counts: SmallMap::new(),
            joined: 0,
            members_bytes: 0,
            wake_ms: i64::MAX,
        }
    }

    pub fn set_state(&mut self, state: GroupState, now: Now) {
        self.state = state;
        self.state_since_ms = Some(now.wall_ms);
    }

    pub fn rebalance_timeout_ms(&self) -> i64 {
        self.members.values().map(|m| m.rebalance_timeout_ms).max().unwrap_or(0)
    }

    pub fn joined(&self) -> usize {
        self.joined
    }

    pub fn members_bytes(&self) -> usize {
        self.members_bytes
    }

    /// Whether a member joins again with no more than the group has for it.
    pub fn has_room_for_join(&self, request: &JoinGroupRequest<'_>) -> bool {
        let instance = request.group_instance_id.as_deref();
        let id = instance.and_then(|id| self.static_members.get(id)).map_or(&*request.member_id, String::as_str);
        self.members.get(id).is_some_and(|member| {
            let is_no_larger = |(new, (name, metadata)): (&JoinGroupRequestProtocol<'_>, &(String, Vec<u8>))| {
                *new.name == **name && new.metadata.len() <= metadata.len()
            };
            member.instance.as_deref() == instance
                && request.protocols.len() <= member.protocols.len()
                && request.protocols.iter().zip(&member.protocols).all(is_no_larger)
        })
    }

    /// Whether the new assignments are no larger than the current ones.
    pub fn has_room_for_sync(&self, request: &SyncGroupRequest<'_>) -> bool {
        let new = || request.assignments.iter().map(|given| &given.assignment[..]);
        new().map(<[u8]>::len).sum::<usize>() <= self.members.values().map(|member| member.assignment.len()).sum()
            && self.partitions_in(new()) <= self.partitions_in(self.members.values().map(|it| &it.assignment[..]))
    }

    /// The number of partitions in these assignments, or 0 if the members are not consumers.
    pub fn partitions_in<'a>(&self, assignments: impl Iterator<Item = &'a [u8]>) -> usize {
        let assignments = assignments.filter(|_| self.has_consumer_protocol()).filter_map(read_assignment);
        assignments.flat_map(|it| it.assigned_partitions).map(|topic| topic.partitions.len()).sum()
    }

    pub fn all_joined(&self) -> bool {
        self.pending.is_empty() && self.joined == self.members.len()
    }

    fn is_supported_by_all(&self, protocol: &str) -> bool {
        self.protocol_counts.get(protocol) == Some(&self.members.len())
    }

    /// Whether a joining member offers at least one protocol that all current members support.
    pub fn supports(&self, protocol_type: &str, protocols: &[(String, Vec<u8>)]) -> bool {
        if self.members.is_empty() {
            return !protocol_type.is_empty() && !protocols.is_empty();
        }
        let same_type = self.protocol_type.as_deref() == Some(protocol_type);
        same_type && protocols.iter().any(|(name, _)| self.is_supported_by_all(name))
    }

    /// Among the protocols that all members support, selects the one that most members prefer.
    pub fn select_protocol(&self) -> Option<String> {
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            if let Some((name, _)) = member.protocols.iter().find(|(name, _)| self.is_supported_by_all(name)) {
                *votes.entry(name).or_default() += 1;
            }
        }
        votes.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name.to_owned())
    }

    fn count(&mut self, protocols: &[(String, Vec<u8>)], is_added: bool) {
        let mut names: Vec<&String> = protocols.iter().map(|(name, _)| name).collect();
        // A member that lists a protocol twice counts once.
        names.sort_unstable();
        names.dedup();
        for name in names {
            if is_added {
                *self.protocol_counts.get_or_default(name.clone()) += 1;
            } else if let Some(count) = self.protocol_counts.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    self.protocol_counts.remove(name);
                }
            }
        }
    }

    /// Adds or replaces a member and returns the replaced one.
    pub fn add_member(&mut self, id: String, member: Member) -> Option<Member> {
        if let Some(instance) = &member.instance {
            self.static_members.insert(instance.clone(), id.clone());
        }
        self.leader.get_or_insert_with(|| id.clone());
        self.joined += usize::from(member.awaiting_join.is_some());
        self.count(&member.protocols, true);
        self.members_bytes += member.record_bytes(&id);
        self.members_bytes -= self.members.get(&id).map_or(0, |before| before.record_bytes(&id));
        let before = self.members.insert(id, member);
        if let Some(before) = &before {
            self.joined -= usize::from(before.awaiting_join.is_some());
            self.count(&before.protocols, false);
        }
        before
    }

    /// Takes the JoinGroup requests that wait for this generation, and restarts all sessions.
    pub fn take_joins(&mut self, now: Now) -> Vec<(String, Token)> {
        self.joined = 0;
        let waiting = self.members.iter_mut().filter_map(|(id, member)| {
            member.touch(now);
            member.is_new = false;
            Some((id.clone(), member.awaiting_join.take()?))
        });
        waiting.collect()
    }

    /// Stops a member from waiting for the next generation.
    pub fn take_join(&mut self, id: &str) {
        let waited = self.members.get_mut(id).and_then(|member| member.awaiting_join.take());
        self.joined -= usize::from(waited.is_some());
    }

    pub fn assignments(&self) -> BTreeMap<String, Vec<u8>> {
        self.members.iter().map(|(id, member)| (id.clone(), member.assignment.clone())).collect()
    }

    pub fn remove_member(&mut self, id: &str) -> Option<Member> {
        let member = self.members.remove(id)?;
        self.unsynced.remove(id);
        self.members_bytes -= member.record_bytes(id);
        self.joined -= usize::from(member.awaiting_join.is_some());
        self.count(&member.protocols, false);
        if let Some(instance) = &member.instance {
            if self.static_members.get(instance).map(String::as_str) == Some(id) {
                self.static_members.remove(instance);
            }
        }
        if self.leader.as_deref() == Some(id) {
            self.leader = self.members.keys().next().cloned();
        }
        Some(member)
    }

    /// Checks that a request comes from a member of the current generation.
    pub fn check_member(&self, id: &str, instance: Option<&str>, generation: i32) -> Result<(), ErrorCode> {
        if let Some(instance) = instance {
            match self.static_members.get(instance) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(known) if known != id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if !self.members.contains_key(id) {
            return Err(ErrorCode::UnknownMemberId);
        }
        // DIFFERS: A classic member whose generation was lost with its coordinator is told to rejoin. Kafka answers with
        // ILLEGAL_GENERATION, so that a cooperative member drops its partitions without a commit.
        if generation > self.generation && self.is_loaded {
            return Err(ErrorCode::RebalanceInProgress);
        }
        if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        Ok(())
    }

    /// Whether the member came from the previous generation with these partitions. No other member gets them in this one (KIP-429).
    pub fn has_kept(&self, id: &str, partitions: &mut dyn Iterator<Item = (&str, Uuid, i32)>) -> bool {
        let protocol = self.protocol.as_deref().filter(|_| self.has_consumer_protocol());
        let metadata = self.members.get(id).zip(protocol).map(|(member, name)| member.metadata(name));
        let Some((_, joined)) = metadata.as_deref().and_then(read_subscription) else { return false };
        let topics = joined.owned_partitions.iter();
        let owned = BTreeSet::from_iter(topics.flat_map(|t| t.partitions.iter().map(|index| (&*t.topic, *index))));
        let mut wanted = partitions.map(|(topic, _, index)| (topic, index));
        joined.generation_id == self.generation - 1 && !owned.is_empty() && wanted.all(|key| owned.contains(&key))
    }

    pub fn has_consumer_protocol(&self) -> bool {
        self.protocol_type.as_deref() == Some(CONSUMER_PROTOCOL)
    }

    /// Parses the members' subscriptions. This runs once per generation, so a member that joins the next generation has
    /// no effect yet.
    pub fn update_consumed_topics(&mut self) {
        self.consumed = self.read_consumed();
    }

    /// Whether the assignments omit a partition of a topic that a member subscribes to now. It is false if they cannot be parsed.
    pub fn has_unassigned_partitions(&self, cluster: &dyn ClusterView) -> bool {
        let count_of = |name: &str| cluster.partition_count(cluster.topic_id(name)?);
        let mut unassigned: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
        let topics = self.read_consumed();
        for name in topics.iter().flatten() {
            unassigned.extend(count_of(name).map(|count| (name.as_str(), (0..count).collect())));
        }
        for member in self.members.values().filter(|member| !member.assignment.is_empty()) {
            let Some(assignment) = read_assignment(&member.assignment) else { return false };
            for topic in &assignment.assigned_partitions {
                if let Some(partitions) = unassigned.get_mut(&*topic.topic) {
                    topic.partitions.iter().for_each(|partition| _ = partitions.remove(partition));
                }
            }
        }
        unassigned.values().any(|partitions| !partitions.is_empty())
    }

    fn read_consumed(&self) -> Option<BTreeSet<String>> {
        if !self.has_consumer_protocol() {
            return None;
        }
        let protocol = self.protocol.clone().unwrap_or_default();
        const LOOKUPS_MAX: usize = 1_000_000;
        let (mut topics, mut lookups_left) = (BTreeSet::new(), LOOKUPS_MAX);
        for member in self.members.values() {
            let metadata = member.metadata(&protocol);
            let (_, subscription) = read_subscription(&metadata)?;
            lookups_left = lookups_left.checked_sub(subscription.topics.len())?;
            for topic in &subscription.topics {
                if !topics.contains(&**topic) && topics.insert(topic.to_string()) && topics.len() > CONSUMED_TOPICS_MAX
                {
                    return None;
                }
            }
        }
        Some(topics)
    }

    /// Records that a member caused a rebalance. Call it while the member is still in the group.
    pub fn report_rebalance(&self, member_id: &str, cause: &'static str, cx: &mut Context) {
        let Some(member) = self.members.get(member_id) else { return };
        cx.report_rebalance(RebalanceEvent {
            group: self.id.clone(),
            generation: self.generation,
            member: member_id.to_owned(),
            client: member.client.clone(),
            cause,
            poll_interval_ms: member.rebalance_timeout_ms,
        });
    }

    /// Makes the group's timer fire no later than `at_ms`.
    pub fn set_timer(&mut self, at_ms: i64, cx: &mut Context) {
        cx.set_timer(&self.id, &mut self.wake_ms, at_ms);
    }

    pub fn next_deadline(&self) -> i64 {
        let sessions = self.members.values().filter(|m| !m.is_waiting()).map(|m| m.session_end_ms);
        let phases = [self.join_end_ms, self.sync_end_ms];
        sessions.chain(self.pending.values().copied()).chain(phases).min().unwrap_or(i64::MAX)
    }

    pub fn check_invariants(&self) {
        assert!(self.wake_ms <= self.next_deadline(), "the timer would miss a deadline");
        assert_eq!(self.joined, self.members.values().filter(|m| m.awaiting_join.is_some()).count());
        assert_eq!(self.members_bytes, self.members.iter().map(|(id, m)| m.record_bytes(id)).sum::<usize>());
        assert!(self.state != GroupState::Empty || self.members.is_empty(), "an empty group has members");
        assert!(self.unsynced.iter().all(|id| self.members.contains_key(id)), "a SyncGroup is due from a non-member");
        for (instance, id) in &self.static_members {
            let member = self.members.get(id).expect("a static member is a member");
            assert_eq!(member.instance.as_ref(), Some(instance));
        }
        if let (GroupState::Stable, Some(leader)) = (self.state, &self.leader) {
            assert!(self.members.contains_key(leader), "the leader is a member");
        }
    }
}
