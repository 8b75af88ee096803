//! The test harness, and tests of classic groups, observed through the responses to their members.

use protocol::error::ErrorCode;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use protocol::messages::*;
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::*;

mod assignors;
mod cluster;
mod consumer;
mod expiry;
mod fuzzer;
mod large;
mod share;
mod streams;

pub(crate) use cluster::TestCluster;

struct Harness {
    shard: GroupShard,
    config: GroupConfig,
    cluster: TestCluster,
    now: Now,
    token: u64,
    rebalance_timeout_ms: i32,
    /// Everything that was committed, for a second coordinator to replay.
    log: Vec<Record>,
    answers: Vec<(Token, Response)>,
}

fn harness() -> Harness {
    harness_with(GroupConfig { initial_rebalance_delay_ms: 100, ..GroupConfig::default() })
}

fn harness_with(config: GroupConfig) -> Harness {
    let now = Now { mono_ms: 1_000, wall_ms: 1_700_000_000_000 };
    let cluster = TestCluster::default();
    Harness {
        shard: GroupShard::new(config, 1, now),
        config,
        cluster,
        now,
        token: 0,
        rebalance_timeout_ms: 5_000,
        log: Vec::new(),
        answers: Vec::new(),
    }
}

impl Harness {
    /// Commits all writes at once and collects the responses.
    fn settle(&mut self) {
        loop {
            self.shard.check();
            let outputs = self.shard.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                match output {
                    Output::Respond(token, response) => self.answers.push((token, response)),
                    Output::WriteInTransaction(..) => unreachable!("these tests use no transactions"),
                    Output::Write(ticket, records) => {
                        self.log.extend(records);
                        self.shard.on_committed(ticket, self.now);
                    }
                }
            }
        }
    }

    fn advance(&mut self, ms: i64) {
        self.now.mono_ms += ms;
        self.now.wall_ms += ms;
        self.shard.tick(&self.cluster, self.now);
        if self.shard.upkeep_deadline() <= self.now.mono_ms {
            self.shard.run_upkeep(&self.cluster, self.now);
        }
        self.settle();
    }

    /// Replaces the coordinator with one that replays the committed records.
    fn fail_over(&mut self) {
        let mut next = GroupShard::new(self.config, 2, self.now);
        for record in &self.log {
            next.replay(None, &record.key, record.value.as_deref(), self.now).expect("own records");
            next.on_replayed(&record.key, self.now.wall_ms);
        }
        // Loading takes longer than any session. That must not expire the members.
        self.now.mono_ms += 60_000;
        next.on_loaded(&self.cluster, self.now);
        next.tick(&self.cluster, self.now);
        next.check();
        self.shard = next;
    }

    fn answer(&mut self, token: Token) -> Option<Response> {
        let at = self.answers.iter().position(|(t, _)| *t == token)?;
        Some(self.answers.remove(at).1)
    }

    fn group(&self, id: &str) -> &crate::classic::ClassicGroup {
        match self.shard.group(id) {
            Some(crate::group::Group::Classic(group)) => group,
            _ => panic!("{id} is not a classic group"),
        }
    }

    fn leave(&mut self, members: &[&str]) -> Vec<ErrorCode> {
        let identity = |id: &&str| leave_group_request::MemberIdentity {
            member_id: (*id).to_owned().into(),
            ..Default::default()
        };
        let members = members.iter().map(identity).collect();
        let request = LeaveGroupRequest { group_id: "g".into(), members, ..Default::default() };
        self.token += 1;
        self.shard.leave(&request, 5, &self.cluster, Token(self.token), self.now);
        self.settle();
        match self.answer(Token(self.token)) {
            Some(Response::Leave(r)) => r.members.iter().map(|m| ErrorCode::from_i16(m.error_code)).collect(),
            other => panic!("no answer to a leave: {other:?}"),
        }
    }

    fn join(&mut self, member: &str, instance: Option<&str>) -> Token {
        self.join_as(member, instance, 9, 1)
    }

    fn join_as(&mut self, member: &str, instance: Option<&str>, version: i16, metadata: u8) -> Token {
        self.join_with_metadata(member, instance, version, &[metadata])
    }

    fn join_with_metadata(&mut self, member: &str, instance: Option<&str>, version: i16, metadata: &[u8]) -> Token {
        let metadata = metadata.to_vec().into();
        let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata, ..Default::default() };
        let request = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            member_id: member.to_owned().into(),
            group_instance_id: instance.map(|i| i.to_owned().into()),
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        self.token += 1;
        let client = ClientInfo { client_id: "c".to_owned(), client_host: "/127.0.0.1".to_owned() };
        self.shard.join(&request, version, client, &self.cluster, Token(self.token), self.now);
        self.settle();
        Token(self.token)
    }

    fn joined(&mut self, token: Token) -> JoinGroupResponse<'static> {
        match self.answer(token) {
            Some(Response::Join(response)) => response,
            other => panic!("no answer to a join: {other:?}"),
        }
    }

    /// Works like [`Harness::join_new_member`], but skips the invariant checks after each step.
    fn join_without_checks(&mut self) -> (String, Token) {
        let protocol =
            JoinGroupRequestProtocol { name: "range".into(), metadata: vec![1].into(), ..Default::default() };
        let mut request = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        let mut last = Token(0);
        for _ in 0..2 {
            self.token += 1;
            last = Token(self.token);
            self.shard.join(&request, 9, ClientInfo::default(), &self.cluster, last, self.now);
            for output in self.shard.take_outputs() {
                match output {
                    Output::Respond(_, Response::Join(response)) => request.member_id = response.member_id,
                    // The group's first record.
                    Output::Write(ticket, _) => self.shard.on_committed(ticket, self.now),
                    other => panic!("expected only member ids, got {other:?}"),
                }
            }
        }
        (request.member_id.into_owned(), last)
    }

    /// Gets a member id and joins with it.
    fn join_new_member(&mut self) -> (String, Token) {
        let token = self.join("", None);
        let response = self.joined(token);
        assert_eq!(response.error_code, ErrorCode::MemberIdRequired as i16);
        let id = response.member_id.into_owned();
        let token = self.join(&id, None);
        (id, token)
    }

    fn sync(&mut self, member: &str, generation: i32, assignments: &[(&str, u8)]) -> Token {
        let assignments = assignments.iter().map(|(id, byte)| SyncGroupRequestAssignment {
            member_id: (*id).to_owned().into(),
            assignment: vec![*byte].into(),
            ..Default::default()
        });
        let request = SyncGroupRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.to_owned().into(),
            assignments: assignments.collect(),
            ..Default::default()
        };
        self.token += 1;
        self.shard.sync(&request, &self.cluster, Token(self.token), self.now);
        self.settle();
        Token(self.token)
    }

    fn synced(&mut self, token: Token) -> (ErrorCode, Vec<u8>) {
        match self.answer(token) {
            Some(Response::Sync(response)) => (ErrorCode::from_i16(response.error_code), response.assignment.to_vec()),
            other => panic!("no answer to a sync: {other:?}"),
        }
    }

    fn heartbeat(&mut self, member: &str, generation: i32) -> ErrorCode {
        let request = HeartbeatRequest {
            group_id: "g".into(),
            generation_id: generation,
            member_id: member.to_owned().into(),
            ..Default::default()
        };
        self.shard.heartbeat(&request, &self.cluster, self.now)
    }

    fn commit(&mut self, member: &str, generation: i32, offset: i64) -> ErrorCode {
        let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
        self.commit_request(OffsetCommitRequest {
            generation_id_or_member_epoch: generation,
            member_id: member.to_owned().into(),
            topics: vec![OffsetCommitRequestTopic { partitions: vec![partition], ..Default::default() }],
            ..Default::default()
        })
    }

    /// Commits as a consumer that is not a member.
    fn commit_with(&mut self, partition_index: i32, metadata: String, retention_time_ms: i64) -> ErrorCode {
        let committed_metadata = Some(metadata.into());
        let partition = OffsetCommitRequestPartition { partition_index, committed_metadata, ..Default::default() };
        self.commit_request(OffsetCommitRequest {
            generation_id_or_member_epoch: -1,
            retention_time_ms,
            topics: vec![OffsetCommitRequestTopic { partitions: vec![partition], ..Default::default() }],
            ..Default::default()
        })
    }

    fn commit_request(&mut self, mut request: OffsetCommitRequest<'static>) -> ErrorCode {
        request.group_id = "g".into();
        self.token += 1;
        let topics = [OffsetTopic { name: "t".to_owned(), id: Uuid::ZERO, partitions: 9, error: None }];
        self.shard.commit_offsets(&request, 9, &topics, Token(self.token), self.now);
        self.settle();
        match self.answer(Token(self.token)) {
            Some(Response::OffsetCommit(r)) => ErrorCode::from_i16(r.topics[0].partitions[0].error_code),
            other => panic!("no answer to a commit: {other:?}"),
        }
    }
}

/// The metadata of this test's members is not a valid subscription.
#[test]
fn offsets_of_consumers_with_an_unreadable_subscription_are_not_deleted() {
    let mut b = harness();
    let (one, join) = b.join_new_member();
    b.advance(100);
    b.advance(100);
    b.joined(join);
    b.sync(&one, 1, &[(&one, 1)]);
    assert_eq!(b.commit(&one, 1, 42), ErrorCode::None);
    let partitions = vec![offset_delete_request::OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![offset_delete_request::OffsetDeleteRequestTopic { name: "t".into(), partitions }];
    b.shard.delete_offsets(&OffsetDeleteRequest { group_id: "g".into(), topics }, &|_, _| None, Token(0));
    b.settle();
    let Some(Response::OffsetDelete(response)) = b.answer(Token(0)) else { panic!("no answer") };
    assert_eq!(response.topics[0].partitions[0].error_code, ErrorCode::GroupSubscribedToTopic as i16);
}

/// A member that joins the next generation does not consume anything yet.
#[test]
fn offset_deletion_checks_the_subscriptions_of_the_current_generation() {
    let of = |topic: u8| [0, 0, 0, 0, 0, 1, 0, 1, topic, 0, 0, 0, 0];
    let mut b = harness();
    let first = b.join_with_metadata("", None, 3, &of(b't'));
    b.advance(100);
    b.advance(100);
    let one = b.joined(first).member_id.into_owned();
    b.sync(&one, 1, &[(&one, 1)]);
    b.join_with_metadata("", None, 3, &of(b'u'));
    let topic = |name: &'static str| offset_delete_request::OffsetDeleteRequestTopic {
        name: name.into(),
        partitions: vec![offset_delete_request::OffsetDeleteRequestPartition { partition_index: 0 }],
    };
    let request = OffsetDeleteRequest { group_id: "g".into(), topics: vec![topic("t"), topic("u")] };
    b.shard.delete_offsets(&request, &|_, _| None, Token(0));
    b.settle();
    let Some(Response::OffsetDelete(response)) = b.answer(Token(0)) else { panic!("no answer") };
    let codes: Vec<i16> = response.topics.iter().map(|topic| topic.partitions[0].error_code).collect();
    assert_eq!(codes, [ErrorCode::GroupSubscribedToTopic as i16, ErrorCode::None as i16]);
}

#[test]
fn two_members_share_a_group_and_one_dies() {
    let mut b = harness();
    let (one, join_one) = b.join_new_member();
    assert!(b.answer(join_one).is_none(), "an empty group waits for more members");
    let (two, join_two) = b.join_new_member();
    b.advance(100);
    b.advance(100);
    let (first, second) = (b.joined(join_one), b.joined(join_two));
    assert_eq!((first.generation_id, second.generation_id), (1, 1));
    assert_eq!(first.leader, one);
    assert_eq!((first.members.len(), second.members.len()), (2, 0), "only the leader gets the member list");
    let waiting = b.sync(&two, 1, &[]);
    assert!(b.answer(waiting).is_none(), "the leader has not assigned yet");
    let leader = b.sync(&one, 1, &[(&one, 1), (&two, 2)]);
    assert_eq!(b.synced(leader), (ErrorCode::None, vec![1]));
    assert_eq!(b.synced(waiting), (ErrorCode::None, vec![2]));
    assert_eq!(b.commit(&two, 1, 42), ErrorCode::None);
    assert_eq!(b.commit(&two, 0, 43), ErrorCode::IllegalGeneration);
    assert_eq!(b.commit("nobody", 1, 43), ErrorCode::UnknownMemberId);
    // The second member stops sending heartbeats. The first one is told to rejoin and is then alone.
    for _ in 0..4 {
        b.advance(3_000);
        b.heartbeat(&one, 1);
    }
    assert_eq!(b.heartbeat(&one, 1), ErrorCode::RebalanceInProgress);
    assert_eq!(b.heartbeat(&two, 1), ErrorCode::UnknownMemberId);
    let again = b.join(&one, None);
    let alone = b.joined(again);
    assert_eq!((alone.generation_id, alone.members.len()), (2, 1));
    assert_eq!(b.shard.offset("g", "t", 0).map(|o| o.offset), Some(42));
}

#[test]
fn a_member_that_waited_long_for_its_assignment_has_time_to_rejoin() {
    let mut b = Harness { rebalance_timeout_ms: 60_000, ..harness() };
    let ((one, _), (two, _)) = (b.join_new_member(), b.join_new_member());
    b.advance(100);
    b.advance(100);
    let waiting = b.sync(&two, 1, &[]);
    // The leader stays alive for longer than a session, but never assigns.
    for _ in 0..4 {
        b.advance(3_000);
        b.heartbeat(&one, 1);
    }
    b.join_new_member();
    assert_eq!(b.synced(waiting).0, ErrorCode::RebalanceInProgress);
    b.advance(1);
    assert_eq!(b.heartbeat(&two, 1), ErrorCode::RebalanceInProgress, "it is still a member");
}

#[test]
fn a_new_coordinator_continues_where_the_old_one_stopped() {
    let mut b = harness();
    let (one, join_one) = b.join_new_member();
    b.advance(100);
    b.advance(100);
    assert_eq!(b.joined(join_one).generation_id, 1);
    let sync = b.sync(&one, 1, &[(&one, 7)]);
    assert_eq!(b.synced(sync).0, ErrorCode::None);
    assert_eq!(b.commit(&one, 1, 5), ErrorCode::None);
    b.fail_over();
    let mut next = b;
    assert_eq!(next.heartbeat(&one, 1), ErrorCode::None);
    assert_eq!(next.shard.offset("g", "t", 0).map(|o| o.offset), Some(5));
    let sync = next.sync(&one, 1, &[]);
    assert_eq!(next.synced(sync), (ErrorCode::None, vec![7]));
    next.shard.delete("g", &next.cluster, Token(900));
    next.settle();
    assert_eq!(next.answer(Token(900)), Some(Response::Deleted(ErrorCode::NonEmptyGroup)));
}

/// Java clients send different metadata after every restart. The test covers leaders, followers and both old and new
/// request versions.
#[test]
fn a_static_member_comes_back_without_a_rebalance() {
    let mut b = harness();
    let joins = [b.join("", Some("one")), b.join("", Some("two"))];
    b.advance(100);
    b.advance(100);
    let mut ids = joins.map(|token| b.joined(token).member_id.into_owned());
    let syncs = [b.sync(&ids[1], 1, &[]), b.sync(&ids[0], 1, &[(&ids[0], 1), (&ids[1], 2)])];
    syncs.into_iter().for_each(|sync| assert_eq!(b.synced(sync).0, ErrorCode::None));
    for (at, instance, version) in [(0, "one", 9), (1, "two", 9), (0, "one", 5), (1, "two", 5)] {
        let leads_before = b.group("g").leader.as_deref() == Some(ids[at].as_str());
        let join = b.join_as("", Some(instance), version, version as u8);
        let back = b.joined(join);
        assert_eq!((back.error_code, back.generation_id), (0, 1));
        let old = std::mem::replace(&mut ids[at], back.member_id.clone().into_owned());
        assert_eq!(b.heartbeat(&old, 1), ErrorCode::UnknownMemberId);
        // An older client would compute a new assignment if it saw itself as the leader.
        assert_eq!(
            (back.skip_assignment, back.leader == back.member_id),
            match version {
                9 => (leads_before, leads_before),
                _ => (false, false),
            }
        );
        let sync = b.sync(&ids[at], 1, &[]);
        assert_eq!(b.synced(sync), (ErrorCode::None, vec![at as u8 + 1]));
        assert_eq!(b.heartbeat(&ids[1 - at], 1), ErrorCode::None, "the other one notices nothing");
    }
    b.fail_over();
    let sync = b.sync(&ids[1], 1, &[]);
    assert_eq!(b.synced(sync), (ErrorCode::None, vec![2]), "its new id is in the log");
}

#[test]
fn a_static_member_that_rejoins_without_its_instance_id_stays_static() {
    let mut b = harness();
    let join = b.join("", Some("one"));
    b.advance(100);
    b.advance(100);
    let id = b.joined(join).member_id.into_owned();
    let join = b.join_as(&id, None, 9, 2);
    assert_eq!(b.joined(join).members[0].group_instance_id.as_deref(), Some("one"));
    assert_eq!(b.leave(&[&id]), [ErrorCode::None]);
    // Leaving has released the instance id.
    let join = b.join("", Some("one"));
    b.advance(100);
    b.advance(100);
    assert_eq!(b.joined(join).error_code, 0);
}

/// A generation that nobody joined would make the member lose the offsets that it is about to commit.
#[test]
fn a_rebalance_waits_for_a_busy_static_member() {
    let mut b = harness();
    let joins = [b.join("", Some("busy")), b.join("", Some("other"))];
    b.advance(100);
    b.advance(100);
    let [busy, other] = joins.map(|token| b.joined(token).member_id.into_owned());
    b.sync(&busy, 1, &[]);
    b.sync(&other, 1, &[]);
    assert_eq!(b.leave(&[&other]), [ErrorCode::None]);
    // This exceeds the member's rebalance timeout but not its session timeout.
    b.advance(6_000);
    assert_eq!(b.commit(&busy, 1, 5), ErrorCode::None);
    let join = b.join(&busy, Some("busy"));
    assert_eq!(b.joined(join).generation_id, 2);
}

/// The group removes a member that joins but never syncs, even though its session is still alive.
#[test]
fn a_member_that_never_syncs_is_removed() {
    let mut b = harness();
    let (one, join_one) = b.join_new_member();
    let (two, join_two) = b.join_new_member();
    b.advance(100);
    b.advance(100);
    assert_eq!((b.joined(join_one).generation_id, b.joined(join_two).generation_id), (1, 1));
    let sync = b.sync(&one, 1, &[(&one, 1), (&two, 2)]);
    assert_eq!(b.synced(sync).0, ErrorCode::None);
    b.advance(4_000);
    assert_eq!((b.heartbeat(&one, 1), b.heartbeat(&two, 1)), (ErrorCode::None, ErrorCode::None));
    b.advance(1_000);
    assert_eq!(
        (b.heartbeat(&one, 1), b.heartbeat(&two, 1)),
        (ErrorCode::RebalanceInProgress, ErrorCode::UnknownMemberId)
    );
}

#[test]
fn members_that_leave_together_cost_one_rebalance() {
    let mut b = harness();
    let members = [b.join_new_member(), b.join_new_member(), b.join_new_member()];
    b.advance(100);
    b.advance(100);
    let [one, two, three] = members.map(|(id, token)| {
        b.joined(token);
        id
    });
    let again = [b.join_as(&two, None, 9, 2), b.join_as(&three, None, 9, 2)];
    assert_eq!(b.leave(&[&one, &two, "nobody"]), [ErrorCode::None, ErrorCode::None, ErrorCode::UnknownMemberId]);
    assert_eq!(b.joined(again[0]).error_code, ErrorCode::UnknownMemberId as i16);
    assert_eq!(b.joined(again[1]).generation_id, 2);
}

/// `offset.metadata.max.bytes` counts UTF-16 code units, as in Java. A retention time in the request overrides the
/// broker's.
#[test]
fn commits_of_old_clients_expire_after_the_requested_retention() {
    let mut b = harness();
    assert_eq!(b.commit_with(0, "\u{e9}".repeat(4_096), 900_000), ErrorCode::None);
    assert_eq!(b.commit_with(1, "\u{e9}".repeat(4_097), -1), ErrorCode::OffsetMetadataTooLarge);
    assert_eq!(b.commit_with(1, "\u{1f600}".repeat(2_049), -1), ErrorCode::OffsetMetadataTooLarge);
    assert_eq!(b.commit_with(1, "\u{1f600}".repeat(2_048), -1), ErrorCode::None);
    b.fail_over();
    b.advance(600_000);
    assert!(b.shard.offset("g", "t", 0).is_some());
    b.advance(600_000);
    assert_eq!((b.shard.offset("g", "t", 0), b.shard.offsets_of("g").count()), (None, 1));
    b.advance(b.config.retention_ms);
    assert!(!b.shard.has_group("g"));
}

#[test]
fn groups_map_to_the_same_partitions_as_in_kafka() {
    // Utils.abs(groupId.hashCode) % 50 of a running broker.
    assert_eq!(partition_of("", 50), 0);
    assert_eq!(partition_of("console-consumer", 50), java_hash("console-consumer") % 50);
    assert_eq!(partition_of("polygenelubricants", 50), 0, "a hash of Integer.MIN_VALUE counts as 0");
}

#[test]
fn a_rebalance_of_ten_thousand_members_answers_each_member_once() {
    let mut b = harness();
    let joins: Vec<(String, Token)> = (0..10_000).map(|_| b.join_without_checks()).collect();
    b.advance(100);
    b.advance(100);
    let leader = b.joined(joins[0].1);
    assert_eq!(leader.generation_id, 1);
    let all = leader.members.len() + usize::from(leader.members.is_empty());
    assert!(all == 10_000 || leader.leader != joins[0].0, "the leader gets all members");
    assert_eq!(b.answers.len(), 9_999, "everybody is answered once");
    // No timer fires before the earliest possible deadline.
    assert!(b.shard.next_deadline() > b.now.mono_ms + 4_000);
}

fn java_hash(text: &str) -> i32 {
    let hash = text.bytes().fold(0i64, |hash, b| (hash * 31 + i64::from(b)) & 0xffff_ffff) as u32 as i32;
    hash.abs()
}

#[test]
fn timers_of_many_groups_take_several_ticks() {
    let mut h = harness();
    for number in 0..1_000 {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: format!("g{number}").into(),
            ..consumer::Client::new("m", &["t"]).request()
        };
        h.shard.consumer_heartbeat(&request, 1, ClientInfo::default(), &h.cluster, Token(number), h.now);
    }
    h.settle();
    let live = |h: &Harness| h.shard.summaries().filter(|group| group.members > 0).count();
    h.advance(60_000);
    assert!((1..1_000).contains(&live(&h)) && h.shard.next_deadline() > h.now.mono_ms);
    (0..25).for_each(|_| h.advance(1));
    assert_eq!(live(&h), 0);
}

#[test]
fn the_members_of_a_classic_group_fit_one_record() {
    let mut h = harness();
    let metadata = vec![0; 20 << 20];
    let [first, second] = ["a", "b"].map(|instance| h.join_with_metadata("", Some(instance), 9, &metadata));
    assert_eq!(h.joined(second).error_code, ErrorCode::GroupMaxSizeReached as i16);
    h.advance(100);
    h.advance(100);
    assert_eq!(h.joined(first).error_code, 0);
    let restarted = h.join_with_metadata("", Some("a"), 9, &metadata);
    assert_eq!(h.joined(restarted).error_code, 0);
}

#[test]
fn a_new_member_waits_for_a_long_rebalance_no_longer_than_five_minutes() {
    let mut h = harness_with(GroupConfig { initial_rebalance_delay_ms: 900_000, ..GroupConfig::default() });
    let token = h.join_as("", None, 3, 1);
    h.advance(300_000);
    assert_eq!(h.joined(token).error_code, ErrorCode::UnknownMemberId as i16);
}
